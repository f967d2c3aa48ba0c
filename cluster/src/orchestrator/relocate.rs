//! Moves a running task to another node: creates a replacement there, and stops the old task once that runs. The
//! scheduler chooses the node.

use super::task::{create, new};
use super::update::deadline_ns;
use super::{Context, shut_down};
use crate::api::StoreAction;
use crate::model::{NodeId, Phase, Service, Task, TaskSlot, TaskState};
use crate::reconciler::{Decision, IdSource};
use crate::store::update;

/// The changes of a slot whose `newest` task is not lost, if it is moving: `older` are the other active ones.
pub(super) fn plan_move(
    context: &Context<'_>,
    service: &Service,
    place: &TaskSlot,
    newest: &Task,
    older: &[&Task],
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> Option<Vec<StoreAction>> {
    let is_coming = newest.node_id.is_empty() && !newest.preferred_node.is_empty();
    // The scheduler has a reason against that node, or there is no address left.
    let is_refused = is_coming && newest.state() < TaskState::Assigned && !newest.status.err.is_empty();
    if older.is_empty() && is_refused {
        // Nothing runs in its place: any node will do.
        return Some(vec![update(Task { preferred_node: NodeId::default(), ..newest.clone() })]);
    }
    if older.is_empty() && newest.is_leaving() && newest.is_up() && service.phase() == Phase::Idle {
        let mut task = new(context, service, place, false, ids);
        task.preferred_node.clone_from(&newest.preferred_node);
        task.restarts_ns.clone_from(&newest.restarts_ns);
        return Some(vec![create(task)]);
    }
    let deadline = service.spec.update.and_then(|config| deadline_ns(newest, &config));
    let deadline = deadline.filter(|_| older.iter().any(|task| task.is_leaving()));
    let is_late = deadline.is_some_and(|at| at <= context.now_ns);
    deadline.into_iter().filter(|_| !is_late).for_each(|at| decision.wake(at));
    (is_refused || is_late).then(|| abort_move(context, newest, older))
}

/// Ends the newest of a slot's tasks, and keeps the older ones where they are.
pub(super) fn abort_move(context: &Context<'_>, newest: &Task, older: &[&Task]) -> Vec<StoreAction> {
    let stays = |task: &&&Task| task.is_leaving();
    let stays = older
        .iter()
        .filter(stays)
        .map(|task| update(Task { preferred_node: task.node_id.clone(), ..Task::clone(task) }));
    std::iter::once(shut_down(newest, context.now_ns)).chain(stays).collect()
}
