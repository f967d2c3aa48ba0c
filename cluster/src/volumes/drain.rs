//! `--volume-on-drain move`: starts the moves of slots whose node is drained, one for each service at a time.

use skep_common::duration::SECOND_NS;

use super::requests::plan_move;
use crate::api::{VolumeOperation, VolumeOperationKind, VolumePhase};
use crate::model::{Node, NodeAvailability, Service, Task, TaskReason};
use crate::reconciler::{Decision, IdSource};
use crate::scheduler::nodes_for_slots;
use crate::store::{View, create, update};

const RETRY_DELAY_NS: i64 = 60 * SECOND_NS;

/// Starts at most one move, because services may share volumes. Running tasks that cannot move yet are updated with the reason.
pub(super) fn move_off_drained_nodes(
    view: &View,
    services: &[&Service],
    now_ns: i64,
    ids: IdSource<'_>,
    decision: &mut Decision,
) {
    for service in services.iter().filter(|service| service.spec.move_volumes_on_drain) {
        for task in view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run()) {
            let pinned_node = service.node_holding_slot_volumes(task.slot).and_then(|node| view.node(node));
            let Some(pinned_node) =
                pinned_node.filter(|node| node.spec.availability == NodeAvailability::Drain && !node.is_down())
            else {
                continue;
            };
            match plan_drain_move(view, service, task.slot, pinned_node, now_ns, decision) {
                Ok(operation) => return decision.push_action(create(VolumeOperation { id: ids(), ..operation })),
                Err((reason, blocking_message)) => {
                    let stay_reason = format!("stays on its drained node: {blocking_message}");
                    if task.is_running_as_desired() && task.node_id == pinned_node.id && task.waits_out != stay_reason {
                        decision.push_action(update(Task::clone(task).with_waits_out(reason, &stay_reason)));
                    }
                }
            }
        }
    }
}

/// Plans the move of a slot's volumes off a drained node, or says why no move starts now.
fn plan_drain_move(
    view: &View,
    service: &Service,
    slot: u64,
    source_node: &Node,
    now_ns: i64,
    decision: &mut Decision,
) -> Result<VolumeOperation, (TaskReason, String)> {
    let waiting_reason = |text: String| (TaskReason::VolumeOperation, text);
    let blocked_reason = |text: String| (TaskReason::DrainBlocked, text);
    let names = view.connected_volumes(&service.sample_task(slot).volume_names(Some(source_node)), &source_node.id);
    let move_operations = || view.operations().filter(|operation| operation.kind() == VolumeOperationKind::Move);
    let slot_moves = || {
        move_operations()
            .filter(|operation| source_node.id == operation.source.as_str() && operation.has_any_volume(&names))
    };
    if let Some(active_move) = slot_moves().find(|operation| !operation.has_ended()) {
        return Err(waiting_reason(format!(
            "its volumes are being copied to {}",
            view.node_name(&active_move.destination)
        )));
    }
    let last_failed_move = slot_moves()
        .max_by_key(|operation| operation.ended_ns)
        .filter(|last_move| last_move.phase() == VolumePhase::Failed);
    if let Some(last_failed_move) =
        last_failed_move.filter(|last_failed_move| now_ns < last_failed_move.ended_ns.saturating_add(RETRY_DELAY_NS))
    {
        decision.schedule_wakeup(last_failed_move.ended_ns.saturating_add(RETRY_DELAY_NS));
        return Err(blocked_reason(format!(
            "the move of its volumes failed, and will be retried: {}",
            last_failed_move.error
        )));
    }
    if move_operations().any(|operation| !operation.has_ended() && operation.service == service.name()) {
        return Err(waiting_reason("another slot of the service is moving".to_owned()));
    }
    let can_receive_volumes = |node: &Node| names.iter().all(|name| view.volume_copy(name, &node.id).is_none());
    let mut nodes = nodes_for_slots(view, &view.volume_users(&names, &source_node.id), can_receive_volumes, now_ns)
        .map_err(|reason| blocked_reason(format!("no node without a volume of the same name can run {reason}")))?;
    // Prefer nodes on which this move has not failed, and then those with the fewest incoming moves.
    nodes.sort_by_cached_key(|node| {
        let targets_node = |operation: &&VolumeOperation| *node == operation.destination.as_str();
        let last_failure_ns = slot_moves()
            .filter(targets_node)
            .filter(|volume_operation| volume_operation.phase() == VolumePhase::Failed)
            .map(|volume_operation| volume_operation.ended_ns)
            .max();
        (
            last_failure_ns,
            move_operations().filter(targets_node).filter(|volume_operation| !volume_operation.has_ended()).count(),
        )
    });
    let (destination_node, name) = nodes
        .first()
        .and_then(|node| view.node(node))
        .zip(names.first())
        .ok_or_else(|| blocked_reason("no node can take its volumes".to_owned()))?;
    let operation = plan_move(view, name, &source_node.id, destination_node, false, now_ns)
        .map_err(|error| blocked_reason(error.to_string()))?;
    Ok(VolumeOperation { is_for_drain: true, service: service.name().to_owned(), ..operation })
}
