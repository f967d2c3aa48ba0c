//! Moves a running task to another node: creates a replacement there, and stops the old task once that runs. The
//! scheduler chooses the node.

use skep_cluster_api::StoreAction;
use skep_cluster_model::{NodeId, Phase, Service, Task, TaskSlot, TaskState};
use skep_cluster_store::update;

use super::task::{create_task_action, new_task_for_slot};
use super::update::task_progress_deadline_ns;
use super::{Context, shutdown_task_action};
use crate::reconciler::{Decision, IdSource};

/// Plans the changes for a slot that is moving to another node and whose `newest_task` is not lost. `older_tasks` are the slot's other
/// active tasks.
pub(super) fn plan_task_move(
    context: &Context<'_>,
    service: &Service,
    slot_id: &TaskSlot,
    newest_task: &Task,
    older_tasks: &[&Task],
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> Option<Vec<StoreAction>> {
    let is_pending_move = newest_task.node_id.is_empty() && !newest_task.preferred_node.is_empty();
    // The scheduler has rejected the preferred node, or no address is free.
    let is_unschedulable =
        is_pending_move && newest_task.state() < TaskState::Assigned && !newest_task.status.err.is_empty();
    if older_tasks.is_empty() && is_unschedulable {
        // No older task runs in the slot, so accept any node.
        return Some(vec![update(Task { preferred_node: NodeId::default(), ..newest_task.clone() })]);
    }
    if older_tasks.is_empty()
        && newest_task.is_moving_to_other_node()
        && newest_task.is_running_as_desired()
        && service.phase() == Phase::Idle
    {
        let mut task = new_task_for_slot(context, service, slot_id, false, ids);
        task.preferred_node.clone_from(&newest_task.preferred_node);
        task.restarts_ns.clone_from(&newest_task.restarts_ns);
        return Some(vec![create_task_action(task)]);
    }
    let deadline = service.spec.update.and_then(|config| task_progress_deadline_ns(newest_task, &config));
    let deadline = deadline.filter(|_| older_tasks.iter().any(|task| task.is_moving_to_other_node()));
    let has_timed_out = deadline.is_some_and(|deadline_ns| deadline_ns <= context.now_ns);
    deadline.into_iter().filter(|_| !has_timed_out).for_each(|deadline_ns| decision.schedule_wakeup(deadline_ns));
    (is_unschedulable || has_timed_out).then(|| abort_task_move(context, newest_task, older_tasks))
}

/// Cancels moving a replica to another node. Returns store actions that stop the replacement, `newest_task`, and keep `older_tasks` on
/// their current nodes.
pub(super) fn abort_task_move(
    reconcile_context: &Context<'_>,
    newest_task: &Task,
    older_tasks: &[&Task],
) -> Vec<StoreAction> {
    let is_moving = |task: &&&Task| task.is_moving_to_other_node();
    let moving_tasks = older_tasks
        .iter()
        .filter(is_moving)
        .map(|task| update(Task { preferred_node: task.node_id.clone(), ..Task::clone(task) }));
    std::iter::once(shutdown_task_action(newest_task, reconcile_context.now_ns)).chain(moving_tasks).collect()
}
