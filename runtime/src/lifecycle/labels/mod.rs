//! SELinux labels of a container and its files.

mod denials;
mod host_paths;

use std::io;
use std::path::{Path, PathBuf};

use crate::docker_paths::Source;
use crate::error::{Error, Result};
use crate::kernel::filesystem::is_mount_point;
use crate::kernel::selinux::{self, FileAccess, Labels, Options};
use crate::launch::Launch;
use crate::records::config::{ContainerRecord, MountType};
use crate::records::resolve;
use crate::records::volume_options::VolumeMountSource;
use crate::runtime::Runtime;

const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";

impl Runtime {
    /// The labels of a container's processes and files: those that it runs with, or else those that a start would give it.
    pub(crate) fn effective_selinux_labels(&self, record: &ContainerRecord) -> Result<Option<(String, String)>> {
        if !selinux::is_in_runtime_domain() {
            return Ok(None);
        }
        Ok(match Launch::load_if_exists(&self.container_paths(&record.id)) {
            Ok(Some(Launch { container, .. })) => {
                (!container.label.is_empty()).then_some((container.label, container.rootfs.label))
            }
            _ => self.selinux_labels(record)?.map(|labels| (labels.process, labels.files)),
        })
    }

    /// The labels for a container's next start; `None` if it is not confined.
    pub(super) fn selinux_labels(&self, record: &ContainerRecord) -> Result<Option<Labels>> {
        if record.config.privileged || !selinux::is_in_runtime_domain() {
            return Ok(None);
        }
        let mut options = resolve::parse_security_options(&record.config)?.selinux;
        if options == Options::default() {
            options = self.options_for_shared_namespaces(record)?;
        }
        Ok(selinux::container_labels(&category_seed(record), &options))
    }

    /// Processes can use a shared PID or IPC namespace only if they have the same label.
    fn options_for_shared_namespaces(&self, record: &ContainerRecord) -> Result<Options> {
        let namespace_modes = [&record.config.pid_mode, &record.config.ipc_mode];
        if namespace_modes.iter().any(|mode| *mode == "host") {
            return Ok(Options { disable: true, ..Options::default() });
        }
        let namespace_owner = namespace_modes.iter().find_map(|mode| mode.strip_prefix("container:"));
        // If the container that owns the namespace is missing or not running, `start` reports that.
        let Some(namespace_owner) = namespace_owner.and_then(|name| self.resolve(name).ok()) else {
            return Ok(Options::default());
        };
        let launch_config = Launch::load_if_exists(&self.container_paths(&namespace_owner))?;
        Ok(launch_config
            .map(|launch_config| Options::from_process_label(&launch_config.container.label))
            .unwrap_or_default())
    }

    /// Labels the files of a starting container: its directory, so that new files there inherit the label, its layers, its
    /// mounted volumes, and bind sources marked private (`Z`) or shared (`z`).
    pub(super) fn label_files(&self, record: &ContainerRecord, labels: &Labels) -> Result<()> {
        let directory = self.container_paths(&record.id).directory;
        selinux::set_file_label(&directory, &labels.shared).map_err(Error::file_error("label", &directory))?;
        self.label_layers(record, labels)?;
        for mount_point in &record.mounts {
            match &mount_point.kind {
                MountType::Volume { name, .. } => self.label_volume(name, mount_point.read_only, labels),
                MountType::Bind { source, .. } if record.config.build_step.is_some() => {
                    selinux::relabel_unless_labelled(source, &labels.shared)
                        .map_err(Error::file_error("label", source))?
                }
                MountType::Bind { source, relabel, .. } if matches!(relabel.as_str(), "z" | "Z") => {
                    let label = if relabel == "Z" { &labels.files } else { &labels.shared };
                    match self.label_bind_source(source, mount_point.read_only, label) {
                        // Docker ignores the relabel option in a stack, so working stack files may set it on paths such as
                        // `/etc/localtime`.
                        Err(error) if record.is_task() || has_fixed_labels(&error) => log_failure(source, &error),
                        result => result.map_err(Error::file_error("label", source))?,
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Labels the container's layers. When a program is mapped into memory, the kernel also checks the label of the underlying file below
    /// the overlay.
    fn label_layers(&self, record: &ContainerRecord, labels: &Labels) -> Result<()> {
        let rootfs = self.build_rootfs_config(record)?;
        let mut layers: Vec<_> = rootfs.lower.iter().map(|name| rootfs.lower_base.join(name)).collect();
        for mount_point in &record.mounts {
            if let MountType::Image { id, .. } = &mount_point.kind {
                let image = self.image_layers_by_id(id)?;
                layers.extend(image.names.iter().map(|name| image.base.join(name)));
            }
        }
        // Relabel the container's writable layer too, because an earlier run may have used a different SELinux label or none.
        let upper_layer = (rootfs.upper, &labels.files);
        layers.into_iter().map(|layer| (layer, &labels.read_only)).chain([upper_layer]).try_for_each(
            |(layer, label)| {
                selinux::relabel_unless_labelled(&layer, label).map_err(Error::file_error("label", &layer))
            },
        )
    }

    fn label_bind_source(&self, source: &Path, read_only: bool, label: &str) -> io::Result<()> {
        // skep manages the labels of its socket and its data.
        if self.roots().resolve_bind_source(source, read_only) != Source::Host {
            return Ok(());
        }
        if host_paths::is_protected(self.roots(), source) {
            return Err(io::Error::other(format!(
                "SELinux relabeling of {} is not allowed: remove the option z or Z, and use --security-opt label=disable if \
                 access is then denied",
                source.display()
            )));
        }
        selinux::relabel_recursively(source, label)
    }

    /// Relabels a volume that the container could not use otherwise. If that fails, the start reports the denial.
    fn label_volume(&self, name: &str, read_only: bool, labels: &Labels) {
        let Some(path) = self.volume_directory(name) else { return };
        if selinux::file_label(&path).as_ref() == Some(&labels.shared)
            || FileAccess::query(&labels.process, &path).is_some_and(|access| access.is_sufficient(read_only))
        {
            return;
        }
        let is_plain_directory = path == self.volumes().data(name) && !path.is_symlink() && !is_mount_point(&path);
        if (is_plain_directory || host_paths::is_safe_to_relabel(self.roots(), &path))
            && let Err(error) = selinux::relabel_recursively(&path, &labels.shared)
        {
            log_failure(&path, &error);
        }
    }

    /// The directory with a volume's files; `None` while its file system is not mounted.
    fn volume_directory(&self, name: &str) -> Option<PathBuf> {
        let volume = self.volumes().get(name).ok()?;
        match VolumeMountSource::from_options(&volume.options).ok()? {
            Some(source) if source.is_host_bind() => Some(source.device.into()),
            Some(_) if !is_mount_point(&volume.mountpoint) => None,
            _ => Some(volume.mountpoint),
        }
    }
}

/// The hexadecimal digits that determine a container's SELinux categories. The tasks of a service with a `Z` mount share their categories,
/// because each new task would otherwise relabel the files and lock the running tasks out.
fn category_seed(record: &ContainerRecord) -> String {
    let has_private_label = |kind: &MountType| matches!(kind, MountType::Bind { relabel, .. } if relabel == "Z");
    match record.config.labels.get(SERVICE_ID_LABEL) {
        Some(service)
            if record.is_task() && record.mounts.iter().any(|mount_point| has_private_label(&mount_point.kind)) =>
        {
            // FNV-1a, which does not change between releases.
            let fnv_step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
            format!("{:08x}", service.bytes().fold(0x811c_9dc5, fnv_step))
        }
        _ => record.id.clone(),
    }
}

/// Whether the error means that the file system is read-only or stores no SELinux labels, like NFS and vfat.
fn has_fixed_labels(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EROFS))
}

fn log_failure(path: &Path, error: &io::Error) {
    tracing::warn!(path = %path.display(), %error, "cannot relabel a mount for SELinux");
}
