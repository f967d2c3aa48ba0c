//! Adjusts the cluster state after the swarm is restored from a snapshot. The snapshot's records of volume locations and operations may no
//! longer match the nodes.

use skep_cluster_api::{ObjectKind, StoreAction, VolumeCopy, VolumeOperation};
use skep_cluster_model::TaskState;
use skep_cluster_store::{View, remove, update};

use super::history::remove_operation;
use super::phases::failed;
use super::role::suspend_writes;

/// Returns the store actions to apply after the swarm is restored from a snapshot. They make tasks wait until their nodes confirm that the
/// volumes exist, and end unfinished volume operations without deleting any volume. They also suspend writes to backup repositories and
/// alert notifications.
pub fn distrust_saved_volumes(view: &View, now_ns: i64) -> Vec<StoreAction> {
    let mark_unconfirmed = |copy: &VolumeCopy| update(VolumeCopy { is_unconfirmed: true, ..copy.clone() });
    let mut actions: Vec<_> = view.volume_copies().values().map(|copy| mark_unconfirmed(copy)).collect();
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
    // Remove tasks with volume affinity that are assigned to a node but not running yet. If that node has been reinstalled, starting them
    // would create empty volumes.
    let starting_tasks = view.tasks().values().filter(|task| {
        let has_affinity = view.services().get(&task.service_id).is_some_and(|service| service.has_volume_affinity());
        has_affinity && task.is_on_its_node() && task.state() < TaskState::Running
    });
    actions.extend(starting_tasks.map(|task| remove(ObjectKind::Task, task.id.as_str())));
    actions
}
