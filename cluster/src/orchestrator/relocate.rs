//! Moves a running task to another node: creates a replacement there, and stops the old task once that runs. The
//! scheduler chooses the node.

use super::task::{create_task_action, new_task_for_slot};
use super::update::task_progress_deadline_ns;
use super::{Context, shutdown_task_action};
use crate::api::StoreAction;
use crate::model::{NodeId, Phase, Service, Task, TaskSlot, TaskState};
use crate::reconciler::{Decision, IdSource};
use crate::store::update;

/// Plans the changes for a moving slot whose `newest` task is not lost. `older` are its other active tasks.
pub(super) fn plan_task_move(
    context: &Context<'_>,
    service: &Service,
    slot_id: &TaskSlot,
    newest: &Task,
    older: &[&Task],
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> Option<Vec<StoreAction>> {
    let is_pending_move = newest.node_id.is_empty() && !newest.preferred_node.is_empty();
    // The scheduler has rejected the preferred node, or no address is free.
    let is_unschedulable = is_pending_move && newest.state() < TaskState::Assigned && !newest.status.err.is_empty();
    if older.is_empty() && is_unschedulable {
        // No older task runs in the slot, so accept any node.
        return Some(vec![update(Task { preferred_node: NodeId::default(), ..newest.clone() })]);
    }
    if older.is_empty()
        && newest.is_moving_to_other_node()
        && newest.is_running_as_desired()
        && service.phase() == Phase::Idle
    {
        let mut task = new_task_for_slot(context, service, slot_id, false, ids);
        task.preferred_node.clone_from(&newest.preferred_node);
        task.restarts_ns.clone_from(&newest.restarts_ns);
        return Some(vec![create_task_action(task)]);
    }
    let deadline = service.spec.update.and_then(|config| task_progress_deadline_ns(newest, &config));
    let deadline = deadline.filter(|_| older.iter().any(|task| task.is_moving_to_other_node()));
    let has_timed_out = deadline.is_some_and(|at| at <= context.now_ns);
    deadline.into_iter().filter(|_| !has_timed_out).for_each(|at| decision.schedule_wakeup(at));
    (is_unschedulable || has_timed_out).then(|| abort_task_move(context, newest, older))
}

/// Ends the newest of a slot's tasks, and keeps the older ones where they are.
pub(super) fn abort_task_move(context: &Context<'_>, newest: &Task, older: &[&Task]) -> Vec<StoreAction> {
    let moving = |task: &&&Task| task.is_moving_to_other_node();
    let moving = older
        .iter()
        .filter(moving)
        .map(|task| update(Task { preferred_node: task.node_id.clone(), ..Task::clone(task) }));
    std::iter::once(shutdown_task_action(newest, context.now_ns)).chain(moving).collect()
}
