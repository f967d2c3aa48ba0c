//! Which of a service's mounts have data that the swarm must keep it with, and who may write to that at the same time.

use std::collections::BTreeMap;

use super::volume::{is_persistent, source_name};
use super::{Mode, Mount, Node, Service, ServiceSpec, Task, TaskSpec, UpdateOrder};

/// The label, on a volume or a service, that says how its data differs from one set of files with one writer.
pub const DATA_LABEL: &str = "skep.data";

/// A value of [`DATA_LABEL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataLabel {
    /// A cache, which does not affect where a task runs.
    Disposable,
    /// Several writers on one copy are intended.
    Shared,
    /// Each node has a copy of its own.
    Separate,
}

impl DataLabel {
    pub fn parse(value: &str) -> Option<Self> {
        match value {
            "disposable" => Some(Self::Disposable),
            "shared" => Some(Self::Shared),
            "separate" => Some(Self::Separate),
            _ => None,
        }
    }

    /// The value among these labels.
    pub fn of(labels: &BTreeMap<String, String>) -> Option<Self> {
        Self::parse(labels.get(DATA_LABEL)?)
    }
}

/// A local volume or a host directory that a slot mounts, and that is not disposable.
#[derive(Debug, Clone, PartialEq)]
pub struct DataSource<'a> {
    pub name: String,
    pub target: &'a str,
    pub is_writable: bool,
    pub label: Option<DataLabel>,
    /// Whether the name has a template for the node.
    pub depends_on_node: bool,
}

impl Service {
    fn is_affinity_off(&self, spec: &ServiceSpec) -> bool {
        let is_requested = || spec.volume_affinity || spec.move_volumes_on_drain || !spec.backups.is_empty();
        spec.no_volume_affinity || self.no_default_volume_affinity && !is_requested()
    }

    /// Whether the service, or the swarm's default, asks for Docker's placement.
    pub fn ignores_data(&self) -> bool {
        self.is_affinity_off(&self.spec)
    }

    fn label_with(&self, spec: &ServiceSpec, mount: Option<&Mount>) -> Option<DataLabel> {
        let labels = mount.map(|mount| &mount.volume_labels).into_iter();
        match self.is_affinity_off(spec) {
            true => Some(DataLabel::Disposable),
            false => labels.chain([&spec.annotations.labels, &spec.task.container.labels]).find_map(DataLabel::of),
        }
    }

    /// The label of a mount, which may be a task's, or else that of the service.
    pub fn data_label(&self, mount: Option<&Mount>) -> Option<DataLabel> {
        self.label_with(&self.spec, mount)
    }

    /// Whether the service's anonymous volumes go with their containers.
    pub fn is_disposable(&self) -> bool {
        self.data_label(None) == Some(DataLabel::Disposable)
    }

    fn written_mounts_with<'a>(&'a self, spec: &'a ServiceSpec, task: &'a TaskSpec) -> impl Iterator<Item = &'a Mount> {
        let mounts = task.container.mounts.iter().filter(|mount| !mount.read_only && is_persistent(mount));
        mounts.filter(move |mount| self.label_with(spec, Some(mount)) != Some(DataLabel::Disposable))
    }

    /// The writable mounts of the service's spec, or of a task's, that are not disposable, on storage of any kind.
    pub fn written_mounts<'a>(&'a self, task: &'a TaskSpec) -> impl Iterator<Item = &'a Mount> {
        self.written_mounts_with(&self.spec, task)
    }

    /// Whether the service may write data that its next tasks need.
    pub fn guards_data(&self) -> bool {
        self.written_mounts(&self.spec.task).next().is_some() || !self.image_volumes.is_empty()
    }

    /// Whether a slot is pinned to its node once it has data on a local disk there.
    pub fn has_volume_affinity(&self) -> bool {
        self.has_volume_affinity_with(&self.spec)
    }

    /// Whether the service would have volume affinity with `spec`.
    pub fn has_volume_affinity_with(&self, spec: &ServiceSpec) -> bool {
        matches!(spec.mode, Mode::Replicated(_))
            && (self.written_mounts_with(spec, &spec.task).next().is_some() || !self.image_volumes.is_empty())
    }

    /// The node to which a slot is pinned.
    pub fn node_holding_slot_volumes(&self, slot: u64) -> Option<&str> {
        self.volume_nodes.get(&slot).map(String::as_str).filter(|_| self.has_volume_affinity())
    }

    /// The sources of a slot on `node` if the service has this spec.
    pub fn data_sources_with<'a>(
        &'a self,
        spec: &'a ServiceSpec,
        slot: u64,
        node: Option<&Node>,
    ) -> Vec<DataSource<'a>> {
        let of_mount = |mount: &'a Mount| {
            let source = source_name(mount)?;
            let (depends_on_node, label) = (source.contains(".Node"), self.label_with(spec, Some(mount)));
            let name = self.expand_source(source, slot, node)?.into_owned();
            Some(DataSource { name, target: &mount.target, is_writable: !mount.read_only, label, depends_on_node })
        };
        let of_image =
            |(name, target)| DataSource { name, target, is_writable: true, label: None, depends_on_node: false };
        let sources = spec.task.container.mounts.iter().filter_map(of_mount);
        sources
            .filter(|it| it.label != Some(DataLabel::Disposable))
            .chain(self.image_volume_names(slot).map(of_image))
            .collect()
    }

    pub fn data_sources(&self, slot: u64, node: Option<&Node>) -> Vec<DataSource<'_>> {
        self.data_sources_with(&self.spec, slot, node)
    }

    /// Whether one of the service's tasks may write to its node's disk. Until the node has said what the mounts are, any of them may.
    pub fn writes_local_data(&self, task: &Task) -> bool {
        let is_local = |mount: &Mount| match task.mounted_data() {
            Some(data) => data.local.contains(&mount.target),
            None => source_name(mount).is_some(),
        };
        self.written_mounts(&task.spec).any(is_local) || !self.image_volumes.is_empty()
    }

    /// Whether a task's successor must not start beside it, even with `start-first`, because the image declares a mount as a `VOLUME`.
    pub fn needs_sole_access(&self, task: &Task) -> bool {
        let is_declared = |mount: &Mount| match task.mounted_data() {
            Some(data) => data.declared.contains(&mount.target),
            None => task.spec.data_mounts().any(|it| it == mount),
        };
        self.written_mounts(&task.spec)
            .any(|it| is_declared(it) && self.data_label(Some(it)) != Some(DataLabel::Shared))
            || task.mounted_data().is_some_and(|data| !data.written.is_empty())
    }

    /// The mounts on shared storage that a task must have to itself, if it is the service's only replica.
    pub fn lone_mounts<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = &'a Mount> {
        let starts_first = self.spec.update.is_some_and(|config| config.order == UpdateOrder::StartFirst);
        let data = task.mounted_data().filter(|_| self.most_replicas() == 1 && !self.spec.no_single);
        self.written_mounts(&task.spec).filter(move |mount| {
            data.is_some_and(|data| {
                data.shared.contains(&mount.target) && (!starts_first || data.declared.contains(&mount.target))
            }) && self.data_label(Some(mount)) != Some(DataLabel::Shared)
        })
    }

    /// The number of replicas that the service has or may scale to; 0 unless it is replicated.
    pub fn most_replicas(&self) -> u64 {
        self.spec.autoscale.as_ref().map_or(self.replica_count(), |limits| limits.max_replicas)
    }

    /// The mount of the service's spec that writes to the same files as another service's mount, unless it is meant to.
    pub fn find_rival_mount(&self, other: &Mount) -> Option<&Mount> {
        let device = |mount: &Mount| {
            ["device", "o"].map(|name| mount.volume_driver_options.get(name).cloned().unwrap_or_default())
        };
        let has_same_files = |mount: &Mount| match (source_name(mount), source_name(other)) {
            (Some(name), Some(other_name)) => name == other_name && !name.contains(".Service"),
            _ => mount.source == other.source || device(mount) == device(other) && !device(mount)[0].is_empty(),
        };
        self.written_mounts(&self.spec.task).find(|mount| {
            has_same_files(mount)
                && mount.volume_subpath == other.volume_subpath
                && self.data_label(Some(mount)) != Some(DataLabel::Shared)
        })
    }
}
