//! Adjusts a restored snapshot of the swarm, whose picture of the volumes may be out of date.

use super::history::remove_operation;
use super::phases::failed;
use super::role::suspend_writes;
use crate::api::{ObjectKind, StoreAction, VolumeCopy, VolumeOperation};
use crate::model::{Cluster, TaskState};
use crate::store::{LEVEL, View, remove, update};

/// Makes tasks wait until their nodes confirm the volumes, ends the operations without deleting any copy, and suspends all writes to
/// repositories and alert targets.
pub(crate) fn distrust_saved_volumes(view: &View, now_ns: i64) -> Vec<StoreAction> {
    let mark_unconfirmed = |copy: &VolumeCopy| update(VolumeCopy { is_unconfirmed: true, ..copy.clone() });
    let mut actions: Vec<_> = view.volume_copies().values().map(|copy| mark_unconfirmed(copy)).collect();
    // Raise the schema level, because a snapshot of release 0.2.0 has a level without records. This is safe since there is no other
    // manager.
    actions.extend(view.cluster().map(|cluster| update(Cluster { level: LEVEL, ..Cluster::clone(cluster) })));
    actions.push(suspend_writes(view));
    actions.extend(view.pause_alert_targets(|_| true));
    for operation in view.operations() {
        let keep_source = |operation| update(VolumeOperation { keeps_source: true, ..operation });
        if operation.has_ended() {
            actions.push(keep_source(operation.clone()));
        } else if operation.cleanup_nodes.is_empty() {
            actions.extend(remove_operation(view, &operation.id));
        } else {
            actions.push(keep_source(failed(operation, "the swarm was restored from a snapshot".to_owned(), now_ns)));
        }
    }
    // These tasks are already scheduled, and would create their volumes on a reinstalled node.
    let starting_tasks = view.tasks().values().filter(|task| {
        let has_affinity = view.services().get(&task.service_id).is_some_and(|service| service.has_volume_affinity());
        has_affinity && task.is_on_its_node() && task.state() < TaskState::Running
    });
    actions.extend(starting_tasks.map(|task| remove(ObjectKind::Task, task.id.as_str())));
    actions
}
