//! The names of a task's volumes and host directories, and their copies on nodes. A directory's name is its path.

use std::borrow::Cow;
use std::collections::BTreeMap;

use skep_cluster_api::{BackupPolicy, MountType, MountedData, VolumeCopy};
use skep_common::mount_point::normalised;
use skep_common::names::image_volume_name;
use skep_common::template;

use super::{Mode, Mount, Node, Schedule, Service, Task, TaskSpec};

/// Whether the name of a copy is that of a host directory, and not of a volume.
pub fn is_directory(name: &str) -> bool {
    name.starts_with('/')
}

/// The host directory that a volume with these driver options binds.
pub fn bound_device(options: &BTreeMap<String, String>) -> Option<&str> {
    let is_bind = options.get("o")?.split(',').any(|option| matches!(option, "bind" | "rbind"));
    options.get("device").map(String::as_str).filter(|device| is_bind && is_directory(device))
}

/// Whether a later task mounts the same files.
pub(super) fn is_persistent(mount: &Mount) -> bool {
    matches!(mount.r#type(), MountType::Bind | MountType::Volume)
        && !mount.source.is_empty()
        && ![".Task.ID", ".Task.Name"].iter().any(|field| mount.source.contains(field))
}

fn is_local_volume(mount: &Mount) -> bool {
    let has_option = |name: &&str| mount.volume_driver_options.get(*name).is_some_and(|value| !value.is_empty());
    mount.r#type() == MountType::Volume
        && is_persistent(mount)
        && matches!(mount.volume_driver.as_str(), "" | "local")
        && !["type", "device"].iter().any(has_option)
}

/// The name of a mount's local volume or host directory, which may be a template.
pub fn source_name(mount: &Mount) -> Option<Cow<'_, str>> {
    if is_local_volume(mount) {
        return Some(mount.source.as_str().into());
    }
    let path =
        if mount.r#type() == MountType::Bind { &mount.source } else { bound_device(&mount.volume_driver_options)? };
    (is_persistent(mount) && is_directory(path)).then(|| normalised(path).into())
}

impl TaskSpec {
    /// The last part of the image's name, without its version.
    pub fn image_name(&self) -> &str {
        let name = self.container.image.split('@').next().unwrap_or_default();
        name.rsplit('/').next().and_then(|last| last.split(':').next()).unwrap_or_default()
    }

    /// The mounts of named volumes that are on the node's own disk, and that a later task can mount again.
    pub fn data_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.container.mounts.iter().filter(|mount| is_local_volume(mount))
    }

    /// The mounts of which the swarm records copies, each with its source: local volumes, and writable host directories.
    pub fn recorded_mounts(&self) -> impl Iterator<Item = (&Mount, Cow<'_, str>)> {
        let mounts = self.container.mounts.iter().filter_map(|mount| Some((mount, source_name(mount)?)));
        mounts.filter(|(mount, source)| !mount.read_only || !is_directory(source))
    }
}

impl Task {
    /// The volume that a mount source names on `node`; `None` if its template is invalid.
    pub fn volume_name<'a>(&self, source: &'a str, node: Option<&Node>) -> Option<Cow<'a, str>> {
        if !source.contains("{{") {
            return Some(source.into());
        }
        let placed_task = Self {
            service_id: self.service_id.clone(),
            service_annotations: self.service_annotations.clone(),
            slot: self.slot,
            node_id: node.map(|node| node.id.clone()).unwrap_or_default(),
            ..Self::default()
        };
        let architecture = node.and_then(Node::platform).map_or("", |platform| &platform.architecture);
        let template_values = placed_task.template_facts(node.map_or("", Node::hostname), architecture);
        template::compile_verbatim(source).and_then(|template| template.render(&template_values)).ok().map(Cow::Owned)
    }

    fn names_of(&self, node: Option<&Node>, is_wanted: impl Fn(&Mount) -> bool) -> Vec<String> {
        let sources = self.spec.recorded_mounts().filter(|(mount, _)| is_wanted(mount));
        let names = sources.filter_map(|(_, source)| self.volume_name(&source, node).map(Cow::into_owned));
        names.chain(self.image_volumes.iter().map(|target| image_volume_name(&self.slot_name(), target))).collect()
    }

    /// The names of the task's local volumes and writable host directories on `node`.
    pub fn volume_names(&self, node: Option<&Node>) -> Vec<String> {
        self.names_of(node, |_| true)
    }

    /// Those of [`Self::volume_names`] that the task can write to.
    pub fn writable_volume_names(&self, node: Option<&Node>) -> Vec<String> {
        self.names_of(node, |mount| !mount.read_only)
    }

    /// What the node has found at the mounts of the task's container; `None` until it has said so.
    pub fn mounted_data(&self) -> Option<&MountedData> {
        self.status.container.as_ref()?.data.as_ref()
    }

    /// Whether this task and `other` would write to the same volume if both ran on `node`.
    pub fn shares_writable_volume(&self, other: &Self, node: Option<&Node>) -> bool {
        let volume_names = self.writable_volume_names(node);
        !volume_names.is_empty() && other.writable_volume_names(node).iter().any(|name| volume_names.contains(name))
    }

    /// The task's slot, such as `db.1`.
    pub fn slot_name(&self) -> String {
        format!("{}.{}", self.service_annotations.name, self.slot)
    }
}

impl Service {
    /// The number of replicas; 0 unless the service is replicated.
    pub fn replica_count(&self) -> u64 {
        if let Mode::Replicated(replicas) = self.spec.mode { self.effective_replicas(replicas) } else { 0 }
    }

    /// The name that a mount's source has for a slot on `node`; `None` if its template is invalid.
    pub fn expand_source<'a>(&self, source: Cow<'a, str>, slot: u64, node: Option<&Node>) -> Option<Cow<'a, str>> {
        if !source.contains("{{") {
            return Some(source);
        }
        let task = Task {
            service_id: self.id.clone(),
            service_annotations: self.spec.annotations.clone(),
            slot,
            ..Task::default()
        };
        Some(task.volume_name(&source, node)?.into_owned().into())
    }

    /// The names of a slot's anonymous volumes, each with its path.
    pub(crate) fn image_volume_names(&self, slot: u64) -> impl Iterator<Item = (String, &str)> {
        self.image_volumes
            .iter()
            .map(move |target| (image_volume_name(&format!("{}.{slot}", self.name()), target), target.as_str()))
    }

    /// Whether the swarm records where the service has its volumes and directories.
    pub fn has_volumes(&self) -> bool {
        self.spec.task.recorded_mounts().next().is_some() || !self.image_volumes.is_empty()
    }

    /// Whether a slot mounts this volume or directory on `node` if it has the task spec `spec`.
    pub fn mounts_volume(&self, spec: &TaskSpec, slot: u64, name: &str, node: Option<&Node>) -> bool {
        spec.recorded_mounts().any(|(_, source)| self.expand_source(source, slot, node).is_some_and(|it| it == name))
            || self.image_volume_names(slot).any(|(it, _)| it == name)
    }

    /// Builds a hypothetical task for a slot from the current spec, for expanding templates and checking placement. It is not stored.
    pub fn sample_task(&self, slot: u64) -> Task {
        Task {
            service_id: self.id.clone(),
            service_annotations: self.spec.annotations.clone(),
            spec: self.spec.task.clone(),
            spec_version: self.spec_version,
            endpoint: self.endpoint.clone().unwrap_or_default(),
            image_volumes: self.image_volumes.clone(),
            slot,
            ..Task::default()
        }
    }
}

impl Schedule {
    pub fn of_backup(policy: &BackupPolicy) -> Self {
        Self { cron: policy.schedule.clone(), time_zone: policy.time_zone.clone(), ..Self::default() }
    }
}

impl Node {
    /// Builds the record of a volume's copy on this node, without storing it.
    pub fn new_volume_copy(&self, name: &str) -> VolumeCopy {
        VolumeCopy {
            id: VolumeCopy::id_of(name, &self.id),
            name: name.to_owned(),
            node_id: self.id.to_string(),
            hostname: self.hostname().to_owned(),
            ..VolumeCopy::default()
        }
    }
}
