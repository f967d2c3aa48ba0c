//! Tracks the writer ID that identifies this swarm in backup repositories, and whether the swarm may write to them. This matters because a
//! swarm restored from a snapshot uses the same repositories as the original swarm.

use skep_cluster_api::{BackupRole, BackupWriter, OperationPurpose, StoreAction, VolumeOperation};
use skep_cluster_model::error::Error;
use skep_cluster_store::View;

const ROLE_KEY: &str = "swarm";
pub(crate) const UNDECIDED: &str = "this swarm was restored from a snapshot, and writes to no repository yet: run `skep backup resume \
     --replace-original` if the original is gone, or `skep backup resume --drill` if it still runs";

pub(crate) fn backup_role(view: &View) -> BackupRole {
    view.record::<BackupRole>(ROLE_KEY).cloned().unwrap_or_else(|| {
        let id = view.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default();
        BackupRole { writer: Some(BackupWriter { id, ..BackupWriter::default() }), ..BackupRole::default() }
    })
}

/// Whether this swarm comes from a saved or recovered state, which may be older than the disks.
pub(super) fn was_restored(view: &View) -> bool {
    view.record::<BackupRole>(ROLE_KEY).is_some()
}

/// Whether this swarm may prune and repair its repositories.
pub(super) fn maintains_repositories(view: &View) -> bool {
    let role = backup_role(view);
    !role.is_undecided && !role.writer.is_some_and(|backup_writer| backup_writer.is_drill)
}

/// The reason why the operation must not write to its repository, if any.
pub(super) fn write_refusal(view: &View, operation: &VolumeOperation) -> Option<String> {
    let is_prune = operation.purpose() == OperationPurpose::Prune;
    if !is_prune && !operation.is_backup() || maintains_repositories(view) {
        None
    } else if backup_role(view).is_undecided {
        Some(UNDECIDED.to_owned())
    } else {
        is_prune.then(|| {
            "this swarm is a drill, which deletes nothing of the original's: prune from the original".to_owned()
        })
    }
}

/// The store action that keeps a restored swarm from writing to its backup repositories.
pub(super) fn suspend_writes(view: &View) -> StoreAction {
    let writer = backup_role(view).writer;
    view.put_record(ROLE_KEY, BackupRole { original: writer.clone(), writer, is_undecided: true, is_recovered: false })
}

/// Returns the store action that gives the swarm a new ID for writing to backup repositories after it is recovered from a single manager.
/// That manager's disk may be a clone, so the original swarm may still use the old ID. Backups continue to run.
pub fn separate_writer(view: &View, new_id: String) -> Option<StoreAction> {
    let role = backup_role(view);
    let mut original_writer = role.writer.filter(|_| maintains_repositories(view))?;
    // If the swarm was recovered before and the operator has not confirmed that recovery yet, carry the earlier backup writer IDs forward.
    // One request to resume backups then covers all the recoveries.
    if let Some(earlier_writer) = role.original.filter(|_| role.is_recovered) {
        original_writer.predecessors = earlier_writer.predecessors.into_iter().chain([earlier_writer.id]).collect();
    }
    let new_backup_writer = Some(descendant(original_writer.clone(), new_id));
    Some(view.put_record(
        ROLE_KEY,
        BackupRole {
            writer: new_backup_writer,
            original: Some(original_writer),
            is_undecided: false,
            is_recovered: true,
        },
    ))
}

fn descendant(parent: BackupWriter, writer_id: String) -> BackupWriter {
    BackupWriter {
        id: writer_id,
        ancestors: parent.ancestors.into_iter().chain([parent.id]).collect(),
        ..BackupWriter::default()
    }
}

/// The action that stores the operator's decision to resume backups; `None` if it is stored already. A later decision may replace it.
pub(crate) fn resume_writes(view: &View, is_drill: bool, new_id: String) -> Result<Option<StoreAction>, Error> {
    let BackupRole {
        writer: Some(current_writer),
        original: Some(original_writer),
        is_undecided: awaits_operator_decision,
        is_recovered,
    } = backup_role(view)
    else {
        return Err(Error::conflict(
            "this swarm was neither restored from a snapshot nor recovered, so its backups are not suspended",
        ));
    };
    if !awaits_operator_decision && !is_recovered && current_writer.is_drill == is_drill {
        return Ok(None);
    }
    let mut previous_writer_ids = Vec::new();
    if !is_drill {
        previous_writer_ids.extend(original_writer.predecessors.iter().chain([&original_writer.id]).cloned());
        previous_writer_ids.extend((!is_recovered).then(|| current_writer.id.clone()));
        previous_writer_ids.dedup();
    }
    // A swarm recovered from one manager already received a new backup writer ID, so it keeps that ID and continues its snapshot sequences.
    // A swarm restored from a snapshot, or one used for a disaster recovery drill, gets a new ID here.
    let writer = if is_recovered && !is_drill { current_writer } else { descendant(current_writer, new_id) };
    let writer = Some(BackupWriter { predecessors: previous_writer_ids, is_drill, ..writer });
    Ok(Some(view.put_record(
        ROLE_KEY,
        BackupRole { writer, original: Some(original_writer), is_undecided: false, is_recovered: false },
    )))
}
