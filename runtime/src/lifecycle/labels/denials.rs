//! Explains which mounts SELinux denies to a container. The container itself sees only "Permission denied".

use std::path::Path;

use super::host_paths::is_safe_to_relabel;
use crate::docker_paths::Source;
use crate::kernel::selinux::{self, FileAccess};
use crate::records::config::{ContainerRecord, MountPoint, MountType};
use crate::runtime::Runtime;

impl Runtime {
    /// A message with a remedy for each mount that SELinux denies to a container that has been started.
    pub fn selinux_denials(&self, record: &ContainerRecord) -> Vec<String> {
        self.explain_denied_mounts(record, |_| true)
    }

    /// As [`Self::selinux_denials`], before the start: omits the mounts that the start will label.
    pub fn expected_selinux_denials(&self, record: &ContainerRecord) -> Vec<String> {
        self.explain_denied_mounts(record, |kind| matches!(kind, MountType::Bind { relabel, .. } if relabel.is_empty()))
    }

    fn explain_denied_mounts(&self, record: &ContainerRecord, should_check: fn(&MountType) -> bool) -> Vec<String> {
        let mount_points: Vec<&MountPoint> =
            record.mounts.iter().filter(|mount_point| should_check(&mount_point.kind)).collect();
        if mount_points.is_empty() {
            return Vec::new();
        }
        let Ok(Some((process_label, _))) = self.effective_selinux_labels(record) else { return Vec::new() };
        mount_points
            .into_iter()
            .filter_map(|mount_point| self.explain_denial(record, &process_label, mount_point))
            .collect()
    }

    fn explain_denial(
        &self,
        record: &ContainerRecord,
        process_label: &str,
        mount_point: &MountPoint,
    ) -> Option<String> {
        let (name, path, supports_relabel) = match &mount_point.kind {
            MountType::Bind { source, relabel, .. } => {
                let (path, supports_relabel) = match self.roots().resolve_bind_source(source, mount_point.read_only) {
                    Source::Host => (source.clone(), relabel != "z"),
                    Source::Data(path) => (path, false),
                    Source::ApiSocket => (self.container_paths(&record.id).api_socket(), false),
                };
                (source.display().to_string(), path, supports_relabel)
            }
            MountType::Volume { name, .. } => (format!("volume {name}"), self.volume_directory(name)?, false),
            MountType::Image { .. } | MountType::Tmpfs { .. } => return None,
        };
        let access = FileAccess::query(process_label, &path)?;
        if !access.is_enforced || access.is_sufficient(mount_point.read_only) {
            return None;
        }
        let mut remedies = Vec::from_iter(access.can_read.then_some("mount it read-only"));
        remedies.extend(self.label_remedy(record, &path, &access.label, supports_relabel));
        remedies.push("use --security-opt label=disable (security_opt in a Compose file)");
        let action = if access.can_read { "writing" } else { "access" };
        Some(format!(
            "SELinux denies {action} to {name}, which is labelled {}: {}",
            access.label,
            remedies.join(", or ")
        ))
    }

    /// Advice for resolving an SELinux denial on `path` that keeps the container confined, if there is any.
    fn label_remedy(
        &self,
        record: &ContainerRecord,
        path: &Path,
        label: &str,
        supports_relabel: bool,
    ) -> Option<&'static str> {
        match selinux::type_of(label) {
            "nfs_t" => Some("run `setsebool -P virt_use_nfs on`"),
            "cifs_t" => Some("run `setsebool -P virt_use_samba on`"),
            _ if !supports_relabel || !is_safe_to_relabel(self.roots(), path) => None,
            _ if record.is_task() => Some("relabel it with relabel=shared in --mount (:z in a stack file)"),
            _ => Some("relabel it with -v SOURCE:TARGET:z"),
        }
    }
}
