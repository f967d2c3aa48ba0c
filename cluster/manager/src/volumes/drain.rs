//! The slots that are pinned to a drained node. Their tasks keep running, unless they have no files or their volumes are to be moved.

use skep_cluster_api::{DrainMode, VolumeOperation, VolumeOperationKind, VolumePhase};
use skep_cluster_model::data_guard::subject;
use skep_cluster_model::{Node, Service, Task, TaskReason, is_directory};
use skep_cluster_store::{View, create, update};
use skep_common::duration::SECOND_NS;

use super::requests::{find_missing_directory, plan_move};
use crate::orchestrator::replace_task;
use crate::reconciler::{Decision, IdSource};
use crate::scheduler::nodes_for_slots;
use crate::volumes::inventory::{Displaced, Inventory};

const RETRY_DELAY_NS: i64 = 60 * SECOND_NS;

/// Starts at most one move or replacement, because services may share volumes. Running tasks that stay are updated with the reason.
pub(super) fn vacate_drained_nodes(
    view: &View,
    inventory: &Inventory,
    displaced: &[Displaced<'_>],
    now_ns: i64,
    ids: IdSource<'_>,
    decision: &mut Decision,
) {
    for slot in displaced.iter().filter(|it| it.node.is_drained()) {
        let Displaced { service, task, node, .. } = *slot;
        let moves = service.spec.move_volumes_on_drain || node.spec.drain_mode == DrainMode::MoveVolumes;
        if !moves && (!task.is_on_its_node() || node.spec.drain_mode == DrainMode::Stop) {
            continue;
        }
        let (Some(is_empty), names) = (slot.is_empty(view, inventory), slot.names(view)) else { continue };
        let (reason, text) = if moves && names.iter().any(|name| !is_directory(name)) {
            match plan_drain_move(view, inventory, slot, now_ns, decision) {
                Ok(operation) => return decision.push_action(create(VolumeOperation { id: ids(), ..operation })),
                Err(obstacle) => obstacle,
            }
        } else if !is_empty {
            let subjects =
                names.iter().filter(|name| view.volume_copy(name, &node.id).is_none_or(|it| view.is_guarded(it)));
            let subjects = subjects.map(|name| subject(name)).reduce(|all, next| format!("{all}, {next}"));
            (
                TaskReason::DrainBlocked,
                format!("its files are there, in {}", subjects.as_deref().unwrap_or("a volume on a disk of its own")),
            )
        } else if let Err(reason) = nodes_for_slots(view, &view.volume_users(&names, &node.id), |_| true, now_ns) {
            (TaskReason::DrainBlocked, format!("no other node can run {reason}"))
        } else if task.is_on_its_node() && may_interrupt(view, service, task) {
            return decision.changes.push(replace_task(view, service, task, now_ns, ids));
        } else {
            continue;
        };
        let text = format!("stays on its drained node: {text}");
        if task.is_on_its_node() && task.waits_out != text {
            decision.push_action(update(task.clone().with_waits_out(reason, &text)));
        }
    }
}

/// Whether all other replicas run, and the service allows one to be missing.
fn may_interrupt(view: &View, service: &Service, task: &Task) -> bool {
    let mut others = view.tasks_of_service(&service.id).filter(|it| it.is_desired_to_run() && it.id != task.id);
    others.all(|it| it.is_running_as_desired())
        && service.spec.update.and_then(|config| config.max_unavailable) != Some(0)
}

/// Plans the move of a slot's volumes off a drained node, or says why no move starts now.
fn plan_drain_move(
    view: &View,
    inventory: &Inventory,
    slot: &Displaced<'_>,
    now_ns: i64,
    decision: &mut Decision,
) -> Result<VolumeOperation, (TaskReason, String)> {
    let (service, source_node) = (slot.service, slot.node);
    let waiting_reason = |text: String| (TaskReason::VolumeOperation, text);
    let blocked_reason = |text: String| (TaskReason::DrainBlocked, text);
    let mut names = slot.names(view);
    names.retain(|name| !is_directory(name));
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
    let obstacles =
        Vec::from_iter(nodes.iter().map(|node| find_missing_directory(view, inventory, &names, &source_node.id, node)));
    if let Some(Some(obstacle)) = obstacles.first().filter(|_| obstacles.iter().all(Option::is_some)) {
        return Err(blocked_reason(obstacle.clone()));
    }
    nodes = nodes.into_iter().zip(obstacles).filter(|(_, obstacle)| obstacle.is_none()).map(|(node, _)| node).collect();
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
