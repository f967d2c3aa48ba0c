//! Node drain: tasks on a drained node are started elsewhere first, then stopped.
//!
//! **Invariant:** a drain never makes more of a service's tasks unavailable at once than the service allows, whatever
//! happened to the others. A task that finds no capacity elsewhere, or must not run twice, counts as unavailable. A
//! task that is allowed on no other node is stopped, unless none may be unavailable.

use super::restart::{must_move, replacement, wants_restart};
use super::slots::Slot;
use super::task::create;
use super::{Context, shut_down};
use crate::api::StoreAction;
use crate::model::{Node, NodeAvailability, Service, Task, TaskState, constraints};
use crate::reconciler::IdSource;
use crate::store::update;

/// Tasks of a service that may be missing while nodes are drained, where it does not say.
const MAX_UNAVAILABLE_DEFAULT: u64 = 1;

/// Why a task stays for good.
const HELD: &str = "stays on its drained node: it may not run twice, and with --max-unavailable 0 not be missing";
const UNRELIEVED: &str =
    "stays on its drained node: those that were to follow it have failed; `service update --force` tries again";
const CRAMPED: &str = "stays on its drained node: the next task has no address, and no more may be missing; free \
                       addresses, or raise --max-unavailable";

fn is_drained(node: &Node) -> bool {
    node.spec.availability == NodeAvailability::Drain
}

/// Whether the task runs on a node that is being drained, and is to run on elsewhere.
pub(super) fn is_leaving(context: &Context<'_>, task: &Task) -> bool {
    let nodes = context.view.nodes();
    let is_there = || nodes.get(&task.node_id).is_some_and(|node| !node.is_down() && is_drained(node));
    let service = || context.view.services().get(&task.service_id);
    let may_be_elsewhere = || {
        service().is_none_or(|service| service.volume_node(task.slot).is_none()) && is_admitted_elsewhere(context, task)
    };
    let may_not_be_missing = || service().is_some_and(|service| max_unavailable(service) == 0);
    // Job tasks run only once, so they are not moved.
    let goes_on = task.job_iteration.is_none() && task.is_up() && is_there() && wants_restart(task);
    goes_on && (may_not_be_missing() || may_be_elsewhere())
}

fn is_admitted_elsewhere(context: &Context<'_>, task: &Task) -> bool {
    let rules = constraints::parse(&task.spec.placement.constraints).unwrap_or_default();
    // One that is down now may be back before long.
    context.view.nodes().values().any(|node| !is_drained(node) && rules.iter().all(|rule| rule.matches(node)))
}

fn max_unavailable(service: &Service) -> u64 {
    service.spec.update.and_then(|config| config.max_unavailable).unwrap_or(MAX_UNAVAILABLE_DEFAULT)
}

/// Whether a task that has not ended cannot be left where it is until another one runs.
pub(super) fn must_stop(context: &Context<'_>, task: &Task) -> bool {
    must_move(context, task).is_some() && !is_leaving(context, task)
}

/// How many more of a service's tasks a drain may disrupt in this pass.
#[derive(Debug)]
pub(super) struct Budget {
    /// Slots that may begin to move.
    moves: usize,
    /// Running tasks that may be stopped before another one runs.
    stops: usize,
    /// Whether any stop is allowed when no task is unavailable.
    allows_stops: bool,
}

impl Budget {
    /// Of a service with these slots, and `vacant` ones that are yet to be filled.
    pub(super) fn of(context: &Context<'_>, service: &Service, slots: &[Slot<'_>], vacant: usize) -> Self {
        let allowed = usize::try_from(max_unavailable(service)).unwrap_or(usize::MAX);
        let moving = |slot: &&Slot<'_>| slot.active().rev().skip(1).any(|task| is_leaving(context, task));
        let missing = vacant + slots.iter().filter(|slot| !slot.is_running()).count();
        Self {
            moves: allowed.max(1).saturating_sub(slots.iter().filter(moving).count()),
            stops: allowed.saturating_sub(missing),
            allows_stops: allowed > 0,
        }
    }

    /// Whether one more slot may begin to move.
    pub(super) fn move_one(&mut self) -> bool {
        take(&mut self.moves)
    }

    /// Whether one more task may be stopped although no other runs in its place.
    pub(super) fn stop_one(&mut self) -> bool {
        take(&mut self.stops)
    }
}

/// Creates a replacement for a task on a drained node. The old task keeps running until the new one runs.
pub(super) fn leave(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    task: &Task,
    budget: &mut Budget,
    ids: IdSource<'_>,
) -> Vec<StoreAction> {
    if task.spec.never_overlaps() {
        if !budget.stop_one() {
            return says(task, if budget.allows_stops { "" } else { HELD });
        }
        return vec![shut_down(task, context.now_ns), create(replacement(context, service, slot, task, ids))];
    }
    // The last attempt to replace it may have failed.
    let tried =
        slot.tasks.iter().copied().filter(|other| other.age() > task.age()).max_by(|a, b| a.age().cmp(&b.age()));
    let is_old = |task: &Task| context.view.is_dirty(service, task);
    let before = tried
        .filter(|tried| matches!(tried.state(), TaskState::Failed | TaskState::Rejected))
        // A failed task of a held-back update is not a replacement for the one on this node.
        .filter(|tried| !service.holds_back() || is_old(tried) == is_old(task))
        .unwrap_or(task);
    if !wants_restart(before) {
        return says(task, UNRELIEVED);
    }
    if !budget.move_one() {
        return Vec::new();
    }
    let mut next = replacement(context, service, slot, before, ids);
    if next.not_before_ns == 0 && next.waits_for.is_empty() {
        next.desired_state = TaskState::Running;
    }
    vec![create(next)]
}

/// Sets the reason on tasks that cannot move because their `successor` waits for addresses: it needs two on a node that
/// is new to the network, and a stopped task frees only one.
pub(super) fn tell_cramped(context: &Context<'_>, successor: &Task, older: &[&Task]) -> Option<Vec<StoreAction>> {
    let waits = successor.state() == TaskState::New && !successor.status.err.is_empty();
    let concerned = older.iter().filter(|task| (waits || task.waits_out == CRAMPED) && is_leaving(context, task));
    let unit: Vec<_> = concerned.flat_map(|task| says(task, if waits { CRAMPED } else { "" })).collect();
    (!unit.is_empty()).then_some(unit)
}

/// Sets or clears the reason why a running task is still on its node.
pub(super) fn says(task: &Task, reason: &str) -> Vec<StoreAction> {
    let differs = task.waits_out != reason;
    differs.then(|| update(Task { waits_out: reason.to_owned(), ..task.clone() })).into_iter().collect()
}

fn take(left: &mut usize) -> bool {
    let any = *left > 0;
    *left = left.saturating_sub(1);
    any
}
