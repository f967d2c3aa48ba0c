//! Node drain: tasks on a drained node are started elsewhere first, then stopped.
//!
//! **Invariant:** a drain never makes more of a service's tasks unavailable at once than the service allows, whatever
//! happened to the others. A task that must not run twice counts as unavailable.
//!
//! **A drain stops no task that cannot run elsewhere**, unless the node's drain mode says so. The volume reconciler handles pinned slots.

use skep_cluster_api::{DrainMode, StoreAction};
use skep_cluster_model::{Service, Task, TaskReason, TaskState};
use skep_cluster_store::update;
use skep_common::duration::SECOND_NS;

use super::restart::{eviction_reason, new_replacement_task, restart_policy_allows_restart};
use super::slots::Slot;
use super::task::create_task_action;
use super::{Context, shutdown_task_action};
use crate::reconciler::{Decision, IdSource};
use crate::scheduler::nodes_for_slots;

/// Default number of a service's tasks that may be unavailable while nodes are drained.
const MAX_UNAVAILABLE_DEFAULT: u64 = 1;

/// How often a task that found no room elsewhere looks again.
const RECHECK_NS: i64 = 5 * SECOND_NS;

/// The reason shown for a task that can never move off its drained node.
const STAYS_NO_OVERLAP: &str =
    "stays on its drained node: it may not run twice, and with --max-unavailable 0 not be missing";
const STAYS_NO_RESTART: &str = "stays on its drained node: its restart policy allows no replacement";
const STAYS_REPLACEMENTS_FAILED: &str =
    "stays on its drained node: those that were to follow it have failed; `service update --force` tries again";
const STAYS_NO_ADDRESS: &str = "stays on its drained node: the next task has no address, and no more may be missing; free \
                       addresses, or raise --max-unavailable";

/// Whether the task runs on a drained node, and goes on running there until it can move.
pub(super) fn is_moving_off_drained_node(context: &Context<'_>, task: &Task) -> bool {
    let Some(node) = context.view.node_of(task).filter(|node| !node.is_down() && node.is_drained()) else {
        return false;
    };
    let Some(service) = context.view.services().get(&task.service_id) else { return false };
    let has_data = service.writes_local_data(task);
    let is_running = task.is_running_as_desired()
        || has_data && task.has_started() && task.is_on_its_node() && task.is_desired_to_run();
    // Another job starts again elsewhere.
    let can_only_stay = !restart_policy_allows_restart(task) || has_data && !service.spec.move_volumes_on_drain;
    is_running
        && (task.job_iteration.is_none() || has_data)
        && !(can_only_stay && node.spec.drain_mode == DrainMode::Stop)
}

/// Whether the operator has asked for the tasks of this task's node to be stopped if they cannot move.
pub(super) fn may_stop(context: &Context<'_>, task: &Task) -> bool {
    context.view.node_of(task).is_some_and(|node| node.spec.drain_mode == DrainMode::Stop)
}

/// Whether the slot has a task on a drained node, and no other node has room for the next one.
pub(super) fn has_nowhere_to_go(context: &Context<'_>, service: &Service, slot: &Slot<'_>) -> bool {
    slot.active_tasks().any(|task| {
        is_moving_off_drained_node(context, task)
            && nodes_for_slots(context.view, &[(service, task.slot)], |_| true, context.now_ns).is_err()
    })
}

fn max_unavailable(service: &Service) -> u64 {
    service.spec.update.and_then(|config| config.max_unavailable).unwrap_or(MAX_UNAVAILABLE_DEFAULT)
}

/// Whether a live task must be evicted without waiting for its replacement to run.
pub(super) fn must_evict_task_now(context: &Context<'_>, task: &Task) -> bool {
    eviction_reason(context, task).is_some() && !is_moving_off_drained_node(context, task)
}

/// How many more of a service's tasks a drain may disrupt in this pass.
#[derive(Debug)]
pub(super) struct DisruptionBudget {
    /// How many more of the service's task slots may start moving off drained nodes.
    moves: usize,
    /// The number of running tasks that may still be stopped before their replacements run.
    stops: usize,
    /// Whether the service allows at least one unavailable replica, so that a node drain may stop a task before its replacement runs.
    allows_stops: bool,
}

impl DisruptionBudget {
    /// Computes how many of the service's tasks a node drain may move or stop at once. `slots` are the existing replicas, and
    /// `vacant_count` is the number of replicas that have no task.
    pub(super) fn for_service(
        context: &Context<'_>,
        service: &Service,
        slots: &[Slot<'_>],
        vacant_count: usize,
    ) -> Self {
        let unavailable_limit = usize::try_from(max_unavailable(service)).unwrap_or(usize::MAX);
        let is_leaving_node =
            |slot: &&Slot<'_>| slot.active_tasks().rev().skip(1).any(|task| is_moving_off_drained_node(context, task));
        let unavailable_count = vacant_count + slots.iter().filter(|slot| !slot.has_running_task()).count();
        Self {
            moves: unavailable_limit.max(1).saturating_sub(slots.iter().filter(is_leaving_node).count()),
            stops: unavailable_limit.saturating_sub(unavailable_count),
            allows_stops: unavailable_limit > 0,
        }
    }

    /// Takes one move from the disruption budget. Returns whether another task slot may start moving off its drained node.
    pub(super) fn try_reserve_task_move(&mut self) -> bool {
        try_decrement(&mut self.moves)
    }

    /// Whether one more task may be stopped before its replacement runs.
    pub(super) fn try_reserve_task_stop(&mut self) -> bool {
        try_decrement(&mut self.stops)
    }
}

/// Creates a replacement for a task on a drained node. The old task keeps running until the new one runs.
pub(super) fn move_off_drained_node(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    task: &Task,
    budget: &mut DisruptionBudget,
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> Vec<StoreAction> {
    if service.node_holding_slot_volumes(task.slot).is_some() || task.job_iteration.is_some() {
        return Vec::new();
    } else if !restart_policy_allows_restart(task) {
        return set_stay_reason(task, TaskReason::DrainBlocked, STAYS_NO_RESTART);
    }
    if task.spec.requires_stop_before_replacement() {
        if !may_stop(context, task)
            && let Err(reason) = nodes_for_slots(context.view, &[(service, task.slot)], |_| true, context.now_ns)
        {
            // The end of another service's task does not trigger reconciliation of this one.
            decision.schedule_wakeup(context.now_ns.saturating_add(RECHECK_NS));
            return set_stay_reason(
                task,
                TaskReason::DrainBlocked,
                &format!("stays on its drained node: no other node can run {reason}"),
            );
        }
        if !budget.try_reserve_task_stop() && !may_stop(context, task) {
            return set_stay_reason(
                task,
                TaskReason::DrainBlocked,
                if budget.allows_stops { "" } else { STAYS_NO_OVERLAP },
            );
        }
        return vec![
            shutdown_task_action(task, context.now_ns),
            create_task_action(new_replacement_task(context, service, slot, task, ids)),
        ];
    }
    // The last attempt to replace this task may have failed.
    let last_attempt = slot
        .tasks
        .iter()
        .copied()
        .filter(|other_task| other_task.creation_order_key() > task.creation_order_key())
        .max_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()));
    let is_outdated = |task: &Task| context.view.is_task_outdated(service, task);
    let predecessor = last_attempt
        .filter(|last_attempt| matches!(last_attempt.state(), TaskState::Failed | TaskState::Rejected))
        // While an update is paused or in its canary phase, ignore failed tasks from the other spec version. They belong to the update and
        // are not attempts to replace the task on the drained node.
        .filter(|last_attempt| !service.is_rollout_paused_or_canary() || is_outdated(last_attempt) == is_outdated(task))
        .unwrap_or(task);
    if !restart_policy_allows_restart(predecessor) {
        return match may_stop(context, task) {
            true => vec![shutdown_task_action(task, context.now_ns)],
            false => set_stay_reason(task, TaskReason::DrainBlocked, STAYS_REPLACEMENTS_FAILED),
        };
    }
    if !budget.try_reserve_task_move() {
        return Vec::new();
    }
    let mut replacement = new_replacement_task(context, service, slot, predecessor, ids);
    if replacement.not_before_ns == 0 && replacement.waits_for.is_empty() {
        replacement.desired_state = TaskState::Running;
    }
    vec![create_task_action(replacement)]
}

/// Records on `older_tasks` that they cannot leave the drained node because their replacement, `successor`, is waiting for IP addresses.
/// Stopping an old task first would not be enough. It frees one address, but a replacement on a node that is not on the network yet needs
/// two.
pub(super) fn report_address_shortage(
    context: &Context<'_>,
    successor: &Task,
    older_tasks: &[&Task],
) -> Option<Vec<StoreAction>> {
    let awaits_address = successor.state() == TaskState::New && !successor.status.err.is_empty();
    let affected_tasks = older_tasks.iter().filter(|task| {
        (awaits_address || task.waits_out_reason() == Some(TaskReason::NoAddress))
            && is_moving_off_drained_node(context, task)
    });
    let actions: Vec<_> = affected_tasks
        .flat_map(|task| {
            set_stay_reason(task, TaskReason::NoAddress, if awaits_address { STAYS_NO_ADDRESS } else { "" })
        })
        .collect();
    (!actions.is_empty()).then_some(actions)
}

/// Sets or clears the reason why a running task is still on its node.
pub(super) fn set_stay_reason(task: &Task, reason: TaskReason, text: &str) -> Vec<StoreAction> {
    let reason_changed = task.waits_out != text;
    reason_changed.then(|| update(task.clone().with_waits_out(reason, text))).into_iter().collect()
}

fn try_decrement(remaining: &mut usize) -> bool {
    let was_nonzero = *remaining > 0;
    *remaining = remaining.saturating_sub(1);
    was_nonzero
}
