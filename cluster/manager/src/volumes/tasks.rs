//! What an operation does to services and tasks: stops them, and switches them to the destination.

use std::collections::BTreeMap;

use skep_cluster_api::{ObjectKind, StoreAction, VolumeOperation, VolumeOperationKind};
use skep_cluster_model::{MONITOR_DEFAULT_NS, Node, NodeId, SlotState, Task, TaskState};
use skep_cluster_store::{View, remove, update};

use super::copies::{CopyEdits, set_volume_nodes};
use super::data;
use crate::orchestrator::{replace_task, shutdown_task_action};
use crate::reconciler::IdSource;

/// The tasks that mount the operation's volumes on its nodes.
pub(super) fn affected_tasks<'a>(view: &'a View, operation: &VolumeOperation) -> Vec<&'a Task> {
    operation.nodes().flat_map(|node| view.tasks_using_volumes(&operation.volumes, node)).collect()
}

/// Returns the next groups of store actions for stopping the tasks that use the volumes of `operation`. The result is empty once all those
/// tasks are marked for shutdown. The scheduler keeps their replacement tasks pending in the meantime.
pub(super) fn stop_tasks(
    view: &View,
    operation: &VolumeOperation,
    now_ns: i64,
    ids: IdSource<'_>,
) -> Vec<Vec<StoreAction>> {
    let mut action_groups = BTreeMap::new();
    for task in affected_tasks(view, operation) {
        let Some(service) = view.services().get(&task.service_id).filter(|service| !service.pending_delete) else {
            continue;
        };
        if !task.is_desired_to_run() || !task.is_on_its_node() || task.job_iteration.is_some() {
            continue;
        }
        let shares_replica_slot =
            |other: &Task| other.id != task.id && other.is_desired_to_run() && other.task_slot() == task.task_slot();
        let has_sibling = view.tasks_of_service(&service.id).any(|other| shares_replica_slot(other));
        action_groups.entry((&service.id, task.task_slot())).or_insert_with(|| match has_sibling {
            true => vec![shutdown_task_action(task, now_ns)],
            false => replace_task(view, service, task, now_ns, ids),
        });
    }
    action_groups.into_values().collect()
}

/// The store actions that reassign the source node's replica slots to the destination node. They must be committed in one transaction with
/// the operation's next phase.
pub(super) fn switch_to_destination(view: &View, operation: &VolumeOperation, destination: &Node) -> Vec<StoreAction> {
    let volume_names = view.connected_volumes(&operation.volumes, &operation.source);
    let mounting_slots = view.volume_users(&volume_names, &operation.source);
    let mut actions = set_volume_nodes(
        mounting_slots.iter().copied().filter(|(service, _)| service.has_volume_affinity()),
        &destination.id,
    );
    for (service, slot) in mounting_slots.iter().filter(|(_, slot)| *slot != 0) {
        // Clear the preferred node of the replica's unassigned tasks. The write also increments each task's version, so a concurrent
        // scheduler decision to place it on the volume's old node fails to commit.
        let pending_tasks = view.unassigned_tasks().filter(|task| task.service_id == service.id && task.slot == *slot);
        actions.extend(pending_tasks.map(|task| update(Task { preferred_node: NodeId::default(), ..task.clone() })));
    }
    let mut copy_edits = CopyEdits::new(view);
    for name in &volume_names {
        actions.extend(data::record_switch(view, operation, name));
        let source_copy = view.volume_copy(name, &operation.source);
        let destination_copy = copy_edits.on_node(name, destination);
        destination_copy.slots.extend(source_copy.iter().flat_map(|source_copy| &source_copy.slots).cloned());
        // If the restore did not include this volume, mark it as unconfirmed on the destination node. The replica's task then waits until
        // the volume exists there.
        destination_copy.is_unconfirmed = !operation.volumes.contains(name);
        match source_copy {
            Some(source_copy) if operation.kind() == VolumeOperationKind::Move => {
                actions.push(remove(ObjectKind::VolumeCopy, &source_copy.id))
            }
            Some(source_copy) => copy_edits.existing(source_copy).slots.clear(),
            None => {}
        }
    }
    actions.extend(copy_edits.into_actions());
    actions
}

/// Whether the tasks on the destination of a move show that the moved data works.
pub(super) enum Verdict {
    /// The tasks are running, and will have outlasted their monitor period at this time.
    ProvedAt(i64),
    Starting,
    /// The move cannot be verified, because the services have no task to run.
    Untested,
    Failed(String),
}

pub(super) fn judge_moved_tasks(view: &View, operation: &VolumeOperation) -> Verdict {
    let mounting_slots = view.volume_users(&operation.volumes, &operation.destination);
    let (mut monitor_end_ns, mut is_starting) = (mounting_slots.is_empty().then_some(i64::MIN), false);
    for (service, slot) in mounting_slots.into_iter().filter(|(_, slot)| *slot != 0) {
        let tasks = view
            .tasks_of_service(&service.id)
            .filter(|task| task.slot == slot && task.desired_state < TaskState::Remove);
        let Some(task) = tasks.max_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key())) else { continue };
        let is_at_destination = task.node_id == operation.destination.as_str();
        let has_failed = is_at_destination && matches!(task.state(), TaskState::Failed | TaskState::Rejected);
        if task.is_running_as_desired() && is_at_destination {
            let monitor_ns = service.spec.update.and_then(|config| config.monitor_ns).unwrap_or(MONITOR_DEFAULT_NS);
            monitor_end_ns = monitor_end_ns.max(Some(task.status.running_at_ns.saturating_add(monitor_ns)));
        } else if SlotState::of(task, &[], task.applied_at_ns()).is_crash_loop()
            || has_failed && !task.is_desired_to_run()
        {
            let (slot, node) = (task.slot_name(), view.node_name(&operation.destination));
            return Verdict::Failed(format!(
                "{slot} does not stay running on {node}: see `skep service ps {}`",
                service.name()
            ));
        } else {
            is_starting |= task.is_desired_to_run();
        }
    }
    if is_starting { Verdict::Starting } else { monitor_end_ns.map_or(Verdict::Untested, Verdict::ProvedAt) }
}
