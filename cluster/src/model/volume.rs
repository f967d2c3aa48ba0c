//! Rules about named volumes, their copies on nodes, and the operations on them.

use std::borrow::Cow;

use skep_common::template;

use super::{Mount, Node, Schedule, Service, Task, TaskSpec};
use crate::api::{BackupPolicy, MountType, VolumeCopy, VolumeOperation, VolumeOperationKind, VolumePhase};

impl TaskSpec {
    /// The mounts of named volumes that are on the node's own disk, and that a later task can mount again.
    pub fn data_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.container.mounts.iter().filter(|mount| {
            let is_per_task = || [".Task.ID", ".Task.Name"].iter().any(|field| mount.source.contains(field));
            mount.r#type() == MountType::Volume
                && !mount.source.is_empty()
                && matches!(mount.volume_driver.as_str(), "" | "local")
                && !["type", "device"].iter().any(|option| mount.volume_driver_options.contains_key(*option))
                && !is_per_task()
        })
    }
}

impl Task {
    /// The volume that a mount source names on `node`; `None` if its template is invalid.
    pub(crate) fn volume_name<'a>(&self, source: &'a str, node: Option<&Node>) -> Option<Cow<'a, str>> {
        if !source.contains("{{") {
            return Some(source.into());
        }
        let placed = Self {
            service_id: self.service_id.clone(),
            service_annotations: self.service_annotations.clone(),
            slot: self.slot,
            node_id: node.map(|node| node.id.clone()).unwrap_or_default(),
            ..Self::default()
        };
        let architecture = node.and_then(Node::platform).map_or("", |platform| &platform.architecture);
        let facts = placed.template_facts(node.map_or("", Node::hostname), architecture);
        template::compile_verbatim(source).and_then(|template| template.render(&facts)).ok().map(Cow::Owned)
    }

    /// The names of its data volumes on `node`.
    pub(crate) fn volume_names(&self, node: Option<&Node>) -> Vec<String> {
        self.spec.data_mounts().filter_map(|mount| self.volume_name(&mount.source, node)).map(Cow::into_owned).collect()
    }

    /// Its slot, as [`VolumeCopy::slots`] names it.
    pub(crate) fn slot_name(&self) -> String {
        format!("{}.{}", self.service_annotations.name, self.slot)
    }
}

impl Service {
    /// An unstored task of a slot with the current spec, for expanding templates and checking placement.
    pub(crate) fn sample_task(&self, slot: u64) -> Task {
        Task {
            service_id: self.id.clone(),
            service_annotations: self.spec.annotations.clone(),
            spec: self.spec.task.clone(),
            spec_version: self.spec_version,
            endpoint: self.endpoint.clone().unwrap_or_default(),
            slot,
            ..Task::default()
        }
    }
}

impl BackupPolicy {
    pub(crate) fn cron_schedule(&self) -> Schedule {
        Schedule { cron: self.schedule.clone(), time_zone: self.time_zone.clone(), ..Schedule::default() }
    }
}

impl VolumeCopy {
    pub(crate) fn id_of(name: &str, node_id: &str) -> String {
        format!("{name}@{node_id}")
    }

    pub(crate) fn on_node(name: &str, node: &Node) -> Self {
        Self {
            id: Self::id_of(name, &node.id),
            name: name.to_owned(),
            node_id: node.id.to_string(),
            hostname: node.hostname().to_owned(),
            ..Self::default()
        }
    }

    /// Its slots as service name and number.
    pub(crate) fn parsed_slots(&self) -> impl Iterator<Item = (&str, u64)> {
        self.slots.iter().filter_map(|slot| {
            let (service, number) = slot.rsplit_once('.')?;
            Some((service, number.parse().ok()?))
        })
    }

    /// The [`VolumeOperation::series`] of its backups.
    pub fn series(&self) -> String {
        match self.parsed_slots().map(|(_, number)| number).min() {
            None => format!("host-{}", self.hostname),
            Some(0) => format!("node-{}", self.hostname),
            Some(number) => format!("slot-{number}"),
        }
    }
}

impl VolumeOperation {
    /// Whether it is complete or has failed. Nodes may still have to clean up.
    pub fn has_ended(&self) -> bool {
        self.phase() >= VolumePhase::Complete
    }

    /// The name of its backup target; empty for a move.
    pub fn target(&self) -> &str {
        self.backup.as_ref().map_or("", |policy| &policy.target)
    }

    /// Whether it saves a volume or the swarm's state.
    pub fn is_backup(&self) -> bool {
        matches!(self.kind(), VolumeOperationKind::Backup | VolumeOperationKind::SwarmBackup)
    }

    /// Equal for the successive runs of one backup.
    pub fn history_key(&self) -> (VolumeOperationKind, &[String], &str, &str) {
        (self.kind(), &self.volumes, &self.series, self.target())
    }

    /// What it does, as a noun.
    pub fn kind_name(&self) -> &'static str {
        match self.kind() {
            VolumeOperationKind::Move => "move",
            VolumeOperationKind::Backup => "backup",
            VolumeOperationKind::Restore => "restore",
            VolumeOperationKind::SwarmBackup => "swarm backup",
            VolumeOperationKind::Prune => "prune",
        }
    }

    /// Its phase in lower case.
    pub fn phase_name(&self) -> String {
        self.phase().as_str_name().trim_start_matches("VOLUME_PHASE_").to_ascii_lowercase()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.phase() != VolumePhase::Scheduled && !self.has_ended()
    }

    /// Whether a cron schedule has created it.
    pub(crate) fn is_recurring(&self) -> bool {
        self.backup.as_ref().is_some_and(|policy| !policy.schedule.is_empty())
    }

    /// Whether tasks that use its volumes must stay stopped.
    pub(crate) fn holds_tasks(&self) -> bool {
        matches!(self.phase(), VolumePhase::Stopping | VolumePhase::Finalizing)
    }

    /// A restore in this phase may have replaced the volume already, so it must go on.
    pub(crate) fn is_installing_restore(&self) -> bool {
        self.kind() == VolumeOperationKind::Restore && self.phase() == VolumePhase::Finalizing
    }

    /// The nodes whose tasks it affects.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &str> {
        [self.source.as_str(), &self.destination].into_iter().filter(|node| !node.is_empty())
    }

    /// The nodes that execute its steps. The source of a restore is a lost node.
    pub(crate) fn working_nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes().filter(|node| self.kind() != VolumeOperationKind::Restore || *node == self.destination)
    }

    pub(crate) fn has_any_volume(&self, names: &[String]) -> bool {
        self.volumes.iter().any(|name| names.contains(name))
    }

    pub(crate) fn add_note(&mut self, note: &str) {
        if !self.note.contains(note) {
            self.note = if self.note.is_empty() { note.to_owned() } else { format!("{}; {note}", self.note) };
        }
    }
}
