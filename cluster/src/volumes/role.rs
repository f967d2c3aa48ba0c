//! Under which ID this swarm writes to its repositories, and whether it may. A restored swarm shares them with its original.

use super::sets::supports_data_ids;
use crate::api::{BackupRole, BackupWriter, OperationPurpose, StoreAction, VolumeOperation};
use crate::error::Error;
use crate::store::View;

const ROLE_KEY: &str = "swarm";
pub(super) const UNDECIDED: &str = "this swarm was restored from a snapshot, and writes to no repository yet: run `skep backup resume \
     --replace-original` if the original is gone, or `skep backup resume --drill` if it still runs";

pub(crate) fn backup_role(view: &View) -> BackupRole {
    view.record::<BackupRole>(ROLE_KEY).cloned().unwrap_or_else(|| {
        let id = view.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default();
        BackupRole { writer: Some(BackupWriter { id, ..BackupWriter::default() }), ..BackupRole::default() }
    })
}

/// Whether this swarm may prune and repair its repositories.
pub(super) fn maintains_repositories(view: &View) -> bool {
    let role = backup_role(view);
    !role.is_undecided && !role.writer.is_some_and(|writer| writer.is_drill)
}

/// Why the operation must not write to its repository.
pub(super) fn write_refusal(view: &View, operation: &VolumeOperation) -> Option<String> {
    let is_prune = operation.purpose() == OperationPurpose::Prune;
    if !is_prune && !operation.is_backup() || maintains_repositories(view) {
        None
    } else if backup_role(view).is_undecided {
        Some(UNDECIDED.to_owned())
    } else if is_prune {
        Some("this swarm is a drill, which deletes nothing of the original's: prune from the original".to_owned())
    } else {
        let node = view.node_name(&operation.source);
        (!supports_data_ids(view, &operation.source))
            .then(|| format!("node {node} runs a release that cannot mark its snapshots as a drill's: upgrade it"))
    }
}

/// The change that keeps a restored swarm from writing.
pub(super) fn suspend_writes(view: &View) -> StoreAction {
    let writer = backup_role(view).writer;
    view.put_record(ROLE_KEY, BackupRole { original: writer.clone(), writer, is_undecided: true })
}

/// The change that stores the operator's decision; none if it is stored already. A later decision may replace it.
pub(crate) fn resume_writes(view: &View, is_drill: bool, new_id: String) -> Result<Option<StoreAction>, Error> {
    let BackupRole { writer: Some(current), original: Some(original), is_undecided } = backup_role(view) else {
        return Err(Error::conflict("this swarm was not restored from a snapshot, so its backups are not suspended"));
    };
    if !is_undecided && current.is_drill == is_drill {
        return Ok(None);
    }
    let mut predecessors = Vec::new();
    if !is_drill {
        predecessors.extend(original.predecessors.iter().chain([&original.id, &current.id]).cloned());
        predecessors.dedup();
    }
    let ancestors = current.ancestors.into_iter().chain([current.id]).collect();
    let writer = Some(BackupWriter { id: new_id, predecessors, ancestors, is_drill });
    Ok(Some(view.put_record(ROLE_KEY, BackupRole { writer, original: Some(original), is_undecided: false })))
}
