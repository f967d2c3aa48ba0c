//! Helper methods for the protobuf types `VolumeCopy` (a volume's data on one node) and `VolumeOperation` (such as a move, backup or
//! restore).

use crate::{VolumeCopy, VolumeOperation, VolumeOperationKind, VolumePhase};

/// What a [`VolumeOperation`] does.
///
/// This enum exists because no variants can be added to [`VolumeOperationKind`]. A backup check or verification is therefore stored with
/// the prune kind, and the operation's `series` field holds the [name](Self::name) of its real purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationPurpose {
    /// Moves volumes to another node.
    Move,
    /// Backs up volumes.
    Backup,
    /// Restores volumes.
    Restore,
    /// Backs up the swarm's state.
    SwarmBackup,
    /// Deletes unreferenced data from a repository.
    Prune,
    /// Looks for missing and damaged objects in a repository.
    Check,
    /// Restores snapshots into scratch volumes, and runs a command on them.
    Verify,
}

impl OperationPurpose {
    /// The name shown in lists and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Move => "move",
            Self::Backup => "backup",
            Self::Restore => "restore",
            Self::SwarmBackup => "swarm backup",
            Self::Prune => "prune",
            Self::Check => "check",
            Self::Verify => "verify",
        }
    }
}

impl VolumeCopy {
    /// The ID of the copy of a volume on a node.
    pub fn id_of(name: &str, node_id: &str) -> String {
        format!("{name}@{node_id}")
    }

    /// The task slots of this volume copy, each parsed into service name and slot number.
    pub fn parsed_slots(&self) -> impl Iterator<Item = (&str, u64)> {
        self.slots.iter().filter_map(|slot| {
            let (service, number) = slot.rsplit_once('.')?;
            Some((service, number.parse().ok()?))
        })
    }

    /// Returns the name under which this volume's backups are grouped ([`VolumeOperation::series`]). It is `slot-N` for the lowest replica
    /// slot that uses the volume, `node-HOSTNAME` for slot 0, or `host-HOSTNAME` if no slot uses it.
    pub fn series(&self) -> String {
        match self.parsed_slots().map(|(_, number)| number).min() {
            None => format!("host-{}", self.hostname),
            Some(0) => format!("node-{}", self.hostname),
            Some(number) => format!("slot-{number}"),
        }
    }
}

impl VolumeOperation {
    /// Creates an operation with this purpose and all other fields empty.
    pub fn with_purpose(purpose: OperationPurpose) -> Self {
        let (operation_kind, series_name) = match purpose {
            OperationPurpose::Move => (VolumeOperationKind::Move, ""),
            OperationPurpose::Backup => (VolumeOperationKind::Backup, ""),
            OperationPurpose::Restore => (VolumeOperationKind::Restore, ""),
            OperationPurpose::SwarmBackup => (VolumeOperationKind::SwarmBackup, ""),
            OperationPurpose::Prune => (VolumeOperationKind::Prune, ""),
            OperationPurpose::Check | OperationPurpose::Verify => (VolumeOperationKind::Prune, purpose.name()),
        };
        Self { kind: operation_kind.into(), series: series_name.to_owned(), ..Self::default() }
    }

    /// Returns what this volume operation does. Prefer this to `kind`, which reports backup checks and verifications as prunes.
    pub fn purpose(&self) -> OperationPurpose {
        match self.kind() {
            VolumeOperationKind::Move => OperationPurpose::Move,
            VolumeOperationKind::Backup => OperationPurpose::Backup,
            VolumeOperationKind::Restore => OperationPurpose::Restore,
            VolumeOperationKind::SwarmBackup => OperationPurpose::SwarmBackup,
            VolumeOperationKind::Prune => [OperationPurpose::Check, OperationPurpose::Verify]
                .into_iter()
                .find(|purpose| purpose.name() == self.series)
                .unwrap_or(OperationPurpose::Prune),
        }
    }

    /// Whether the operation has completed or failed. Nodes may still have to clean up.
    pub fn has_ended(&self) -> bool {
        self.phase() >= VolumePhase::Complete
    }

    /// The name of the operation's backup target; empty for a move.
    pub fn target(&self) -> &str {
        self.backup.as_ref().map_or("", |policy| &policy.target)
    }

    /// Whether the operation is a backup, either of a volume or of the swarm's state.
    pub fn is_backup(&self) -> bool {
        matches!(self.kind(), VolumeOperationKind::Backup | VolumeOperationKind::SwarmBackup)
    }

    /// The kind of the operation, as a noun.
    pub fn kind_name(&self) -> &'static str {
        self.purpose().name()
    }

    /// The name of the current phase, in lower case.
    pub fn phase_name(&self) -> String {
        self.phase().as_str_name().trim_start_matches("VOLUME_PHASE_").to_ascii_lowercase()
    }

    /// Whether the operation has started and not ended.
    pub fn is_running(&self) -> bool {
        self.phase() != VolumePhase::Scheduled && !self.has_ended()
    }

    /// Whether a schedule created this operation.
    pub fn is_recurring(&self) -> bool {
        self.backup.as_ref().is_some_and(|policy| !policy.schedule.is_empty())
    }

    /// Whether tasks that use the operation's volumes must stay stopped.
    pub fn holds_tasks(&self) -> bool {
        matches!(self.phase(), VolumePhase::Stopping | VolumePhase::Finalizing)
    }

    /// Whether this is a restore in its install phase. It may have replaced the volume already, so it must run to completion.
    pub fn is_installing_restore(&self) -> bool {
        self.kind() == VolumeOperationKind::Restore && self.phase() == VolumePhase::Finalizing
    }

    /// The nodes whose tasks the operation affects.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        [self.source.as_str(), &self.destination].into_iter().filter(|node| !node.is_empty())
    }

    /// The nodes that execute the operation's steps. The source node of a restore is excluded, because it is a lost node.
    pub fn working_nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes().filter(|node| self.kind() != VolumeOperationKind::Restore || *node == self.destination)
    }

    /// Whether the operation affects one of these volumes.
    pub fn has_any_volume(&self, names: &[String]) -> bool {
        self.volumes.iter().any(|name| names.contains(name))
    }

    /// Appends to the operation's note, unless the text is there already.
    pub fn add_note(&mut self, note: &str) {
        if !self.note.contains(note) {
            self.note = if self.note.is_empty() { note.to_owned() } else { format!("{}; {note}", self.note) };
        }
    }
}

impl crate::KeptVolumes {
    /// Why no prune may remove this node's volume, if it is protected.
    pub fn reason_to_keep(&self, name: &str) -> Option<String> {
        self.names.iter().find(|(pattern, _)| matches_volume_pattern(pattern, name)).map(|(_, reason)| reason.clone())
    }
}

/// Whether a volume's name matches a pattern, in which one `*` stands for any text.
pub fn matches_volume_pattern(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((prefix, suffix)) => name.strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix)),
        None => pattern == name,
    }
}
