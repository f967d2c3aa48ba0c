//! Reconciles one slot: restarts ended tasks according to the restart policy, reschedules tasks whose node is lost,
//! drained or unsuitable, releases waiting tasks, and replaces the tasks that an update chose.
//!
//! **Invariant:** a replacement task stays READY until the old one has stopped, unless the update order is start-first,
//! the old task's node is drained, or its state is unknown (node down, or no report for
//! [`super::slots::STOP_WAIT_NS`]).

use skep_cluster_api::StoreAction;
use skep_cluster_model::{
    NodeAvailability, Phase, RestartCondition, Service, Task, TaskReason, TaskState, constraints, updated_in_place,
};
use skep_cluster_store::update;

use super::drain::{self, DisruptionBudget};
use super::order::StartOrder;
use super::single::{self, Occupant};
use super::slots::{Slot, task_may_still_run};
use super::task::{create_task_action, new_task_for_slot};
use super::update::is_update_deferred;
use super::{Context, relocate, shutdown_task_action, succession};
use crate::reconciler::{Decision, IdSource};

/// The reason shown for a task whose update is deferred.
const UPDATE_DEFERRED_REASON: &str = "is updated when its node takes tasks again";

/// Restarts of the slot that count against the policy's limit at the time when `task` ended. Backoff time is excluded from the window, or a
/// task that always fails would never reach the limit.
fn restarts_within_window(task: &Task) -> Vec<i64> {
    let policy = task.spec.restart_policy();
    let mut window_start_ns = if policy.window_ns > 0 { task.applied_at_ns() - policy.window_ns } else { i64::MIN };
    let failure_counts = (0..=task.failures).rev().chain(std::iter::repeat(0));
    let recent_restarts =
        task.restarts_ns.iter().rev().zip(failure_counts).filter_map(|(&restart_ns, failure_count)| {
            window_start_ns = window_start_ns
                .saturating_sub(policy.backoff_after_failures(failure_count) - policy.backoff_after_failures(0));
            (restart_ns >= window_start_ns).then_some(restart_ns)
        });
    let mut counted_restarts: Vec<i64> = recent_restarts.collect();
    counted_restarts.reverse();
    counted_restarts
}

/// Whether replacing the task counts against the restart policy's limit. It does not if the task lost its node, or its node lost the
/// managers.
fn counts_as_restart_attempt(task: &Task) -> bool {
    task.state() > TaskState::Running && !task.was_ended_by_platform()
}

/// Whether the policy lets a task that ended (or lost its node) be replaced. The result does not depend on the time.
pub(crate) fn restart_policy_allows_restart(task: &Task) -> bool {
    let policy = task.spec.restart_policy();
    match policy.condition {
        RestartCondition::None => return false,
        RestartCondition::OnFailure if task.state() == TaskState::Complete => return false,
        _ if task.has_completed() => return false,
        _ => {}
    }
    !counts_as_restart_attempt(task)
        || policy.max_attempts == 0
        || (restarts_within_window(task).len() as u64) < policy.max_attempts
}

/// Why a task that has not ended cannot stay where it is.
pub(crate) fn eviction_reason(context: &Context<'_>, task: &Task) -> Option<&'static str> {
    if task.node_id.is_empty() {
        return None;
    }
    let Some(node) = context.view.nodes().get(&task.node_id) else { return Some("its node was removed") };
    if node.is_down() {
        return Some("its node is down");
    }
    if node.is_unready() && task.state() < TaskState::Running && restart_policy_allows_restart(task) {
        let service = context.view.services().get(&task.service_id);
        if service.is_some_and(|service| service.required_node_for_slot(&task.task_slot()).is_none()) {
            return Some(match node.has_network_error() {
                true => "its node cannot change its networks",
                false => "its node cannot write",
            });
        }
    }
    match node.spec.availability {
        NodeAvailability::Drain => return Some("its node is drained"),
        NodeAvailability::Pause => return None,
        NodeAvailability::Active => {}
    }
    let rules = &task.spec.placement.constraints;
    if !rules.is_empty() && constraints::parse(rules).is_ok_and(|rules| !rules.iter().all(|r| r.matches(node))) {
        return Some("its node no longer meets the constraints");
    }
    context.over_capacity.is_task_over_capacity(task).then_some("its node no longer has the reserved resources")
}

/// Results of the service-level planning that concern one slot.
#[derive(Debug, Clone, Copy)]
pub(super) struct SlotInputs<'a> {
    /// The rolling update has selected this slot for replacement.
    pub replace: bool,
    /// If a previous task of the slot is stopping, how long that may take, in nanoseconds.
    pub stopping_ns: Option<i64>,
    /// The dependencies that new tasks wait for.
    pub order: &'a StartOrder,
    /// An earlier task that must end first, for a `--single` service.
    pub occupant: Option<&'a Occupant>,
}

/// Computes the changes for a slot that is kept.
pub(super) fn reconcile_slot(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    inputs: SlotInputs<'_>,
    budget: &mut DisruptionBudget,
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> Vec<StoreAction> {
    let active_tasks: Vec<&Task> = slot.active_tasks().collect();
    if inputs.replace {
        return succession::begin(context, service, slot, inputs.order, ids);
    }
    if let Some(actions) = discard_outdated_held_tasks(context, service, slot, inputs.order, ids)
        .or_else(|| succession::restore_previous_version(context, service, slot, ids))
    {
        return actions;
    }
    let Some((newest_task, older_tasks)) = active_tasks.split_last() else {
        return restart_ended_slot_if_due(context, service, slot, ids);
    };
    let ended_or_evicted = |task: &Task| task.state() > TaskState::Running || drain::must_evict_task_now(context, task);
    let shutdown_all =
        |tasks: &[&Task]| tasks.iter().map(|t| shutdown_task_action(t, context.now_ns)).collect::<Vec<_>>();
    if ended_or_evicted(newest_task) {
        // Start-first: keep the older task that still runs instead of its failed replacement.
        if older_tasks.iter().any(|t| !ended_or_evicted(t)) {
            return relocate::abort_task_move(context, newest_task, older_tasks);
        }
        return restart_lost_tasks(context, service, slot, newest_task, ids, decision);
    }
    if !older_tasks.is_empty() && newest_task.state() == TaskState::Running {
        let update_end_ns = succession::probation_end_ns(context, service, slot);
        let Some(end_ns) = update_end_ns.or_else(|| succession::drain_probation_end_ns(context, service, slot)) else {
            return shutdown_all(older_tasks);
        };
        decision.schedule_wakeup(end_ns);
        return Vec::new();
    }
    if older_tasks.iter().any(|task| needs_old_spec_replacement(context, service, task, newest_task)) {
        return shutdown_all(&[newest_task]);
    }
    let lost_tasks: Vec<&Task> = older_tasks.iter().copied().filter(|t| ended_or_evicted(t)).collect();
    if !lost_tasks.is_empty() {
        return shutdown_all(&lost_tasks);
    }
    if drain::is_moving_off_drained_node(context, newest_task) {
        return drain::move_off_drained_node(context, service, slot, newest_task, budget, ids, decision);
    }
    let is_unschedulable = newest_task.state() < TaskState::Assigned && !newest_task.status.err.is_empty();
    // A replacement that only lacks an address can get that of the old task.
    let mut may_stop = |task| {
        drain::may_stop(context, task) || newest_task.state() == TaskState::New && budget.try_reserve_task_stop()
    };
    if is_unschedulable && older_tasks.iter().any(|t| drain::is_moving_off_drained_node(context, t) && may_stop(t)) {
        return shutdown_all(older_tasks);
    }
    if let Some(actions) = drain::report_address_shortage(context, newest_task, older_tasks) {
        return actions;
    }
    if is_unschedulable
        && !older_tasks.is_empty()
        && older_tasks.iter().all(|task| can_cancel_replacement(context, service, task, newest_task))
    {
        return shutdown_all(&[newest_task]);
    }
    if let Some(actions) = relocate::plan_task_move(context, service, &slot.id, newest_task, older_tasks, ids, decision)
    {
        return actions;
    }
    if let Some(actions) = succession::advance(context, service, newest_task, older_tasks) {
        return actions;
    }
    if newest_task.state() == TaskState::Ready
        && newest_task.spec.single
        && !older_tasks.is_empty()
        && inputs.order.hold_reason.is_none()
    {
        // The slot's old and new task both existed before the service was made `--single`, so stop the old one now.
        return shutdown_all(older_tasks);
    }
    if newest_task.desired_state == TaskState::Ready {
        return release_waiting_task(context, newest_task, inputs, decision).into_iter().collect();
    }
    let awaits_deferred_update =
        is_update_deferred(context, service, slot) && context.view.is_task_outdated(service, newest_task);
    drain::set_stay_reason(
        newest_task,
        TaskReason::UpdateDeferred,
        if awaits_deferred_update { UPDATE_DEFERRED_REASON } else { "" },
    )
}

/// Handles a replica whose tasks have all exited or must be evicted from their node. Shuts those tasks down, and creates a replacement if
/// the restart policy allows it.
fn restart_lost_tasks(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    newest_task: &Task,
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> Vec<StoreAction> {
    // A task that failed during its restart delay (for example, on a missing image) is not replaced until that delay has passed.
    if newest_task.state() > TaskState::Running && context.now_ns < newest_task.not_before_ns {
        decision.schedule_wakeup(newest_task.not_before_ns);
        return Vec::new();
    }
    let mut actions: Vec<_> = slot.active_tasks().map(|t| shutdown_task_action(t, context.now_ns)).collect();
    if restart_policy_allows_restart(newest_task) {
        actions.push(create_task_action(new_replacement_task(context, service, slot, newest_task, ids)));
    }
    actions
}

/// Shuts down tasks of an outdated spec that are still waiting for `--after` conditions. Refills the slot if that empties it.
fn discard_outdated_held_tasks(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    start_order: &StartOrder,
    ids: IdSource<'_>,
) -> Option<Vec<StoreAction>> {
    let is_obsolete = |task: &&Task| !task.waits_for.is_empty() && context.view.is_task_outdated(service, task);
    let obsolete_tasks = slot.active_tasks().filter(is_obsolete);
    let actions: Vec<_> = obsolete_tasks.map(|task| shutdown_task_action(task, context.now_ns)).collect();
    match actions.len() {
        0 => None,
        discarded_count if discarded_count < slot.active_tasks().count() => Some(actions),
        _ => Some(succession::begin(context, service, slot, start_order, ids)),
    }
}

/// Returns whether `task` must be replaced by a task with the same, pre-update spec. This is the case if it has exited or must leave its
/// node while a rolling update is paused, and the update failed to start its `successor`.
fn needs_old_spec_replacement(context: &Context<'_>, service: &Service, task: &Task, successor: &Task) -> bool {
    let is_outdated = |task| context.view.is_task_outdated(service, task);
    let ended_or_evicted = || task.state() > TaskState::Running || eviction_reason(context, task).is_some();
    // Compare spec versions to tell whether the rolling update created `successor`. `is_outdated` alone is not enough, because on some
    // nodes a task with the old spec also counts as up to date.
    let is_from_update = || successor.spec_version != task.spec_version && !is_outdated(successor);
    service.phase() == Phase::Paused
        && is_outdated(task)
        && is_from_update()
        && ended_or_evicted()
        && restart_policy_allows_restart(task)
}

/// Whether a running task no longer needs its `successor`, for example because its node is no longer drained.
fn can_cancel_replacement(context: &Context<'_>, service: &Service, task: &Task, successor: &Task) -> bool {
    let has_acceptable_spec = !context.view.is_task_outdated(service, task)
        || task.spec == successor.spec && service.is_rollout_paused_or_canary();
    has_acceptable_spec
        && task.is_running_as_desired()
        && !task.is_moving_to_other_node()
        && eviction_reason(context, task).is_none()
}

/// Applies in-place changes to the last task of a slot that has ended for good. Creates a new task if the restart
/// policy now asks for one, or if the old one may have failed for lack of resources that it now has.
fn restart_ended_slot_if_due(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    ids: IdSource<'_>,
) -> Vec<StoreAction> {
    let Some(last_task) = slot.current_task().filter(|_| !service.spec.mode.is_job()) else { return Vec::new() };
    let updated_task = updated_in_place(service, last_task, context.view.node_of(last_task));
    let Some(updated_task) = updated_task.filter(|_| !context.view.is_task_outdated(service, last_task)) else {
        return Vec::new();
    };
    let has_failed = matches!(last_task.state(), TaskState::Failed | TaskState::Rejected);
    let is_restart_due = restart_policy_allows_restart(&updated_task) && !restart_policy_allows_restart(last_task)
        || has_failed && updated_task.spec.resources != last_task.spec.resources;
    let create_action =
        is_restart_due.then(|| create_task_action(new_replacement_task(context, service, slot, &updated_task, ids)));
    std::iter::once(update(updated_task)).chain(create_action).collect()
}

/// Creates the replacement for `old_task`. It starts after a delay if `old_task` failed, and only once the slot's other tasks
/// have stopped.
pub(super) fn new_replacement_task(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    old_task: &Task,
    ids: IdSource<'_>,
) -> Task {
    let is_relocation = old_task.state() <= TaskState::Running || old_task.state() == TaskState::Orphaned;
    let mut task = new_task_for_slot(context, service, &slot.id, true, ids);
    task.job_iteration = old_task.job_iteration;
    if service.is_rollout_paused_or_canary() && context.view.is_task_outdated(service, old_task) {
        // Keep the old spec, so that restarts do not advance a paused or canary update.
        task.spec.clone_from(&old_task.spec);
        task.spec_version = old_task.spec_version;
        task.endpoint.clone_from(&old_task.endpoint);
    }
    // Compare specs, not versions: changing the replica count also creates a new version.
    let has_same_spec = task.spec == old_task.spec;
    task.failures = if has_same_spec { old_task.consecutive_failure_count() } else { 0 };
    let policy = task.spec.restart_policy();
    let restart_delay_ns = if is_relocation { 0 } else { policy.backoff_after_failures(task.failures) };
    if restart_delay_ns > 0 {
        task.not_before_ns = context.now_ns.saturating_add(restart_delay_ns);
    } else if !slot.tasks.iter().any(|t| task_may_still_run(context.view, t)) {
        task.desired_state = TaskState::Running;
    }
    // If the old task was still waiting to start, its replacement waits for the same reason.
    if let Some(reason) = old_task.waits_for_reason() {
        task = task.with_waits_for(reason, &old_task.waits_for);
    }
    if !task.waits_for.is_empty() || task.spec.single || single::may_have_occupant(context.view, service) {
        task.desired_state = TaskState::Ready;
    }
    if policy.max_attempts > 0 && has_same_spec {
        // The restart times may have been recorded by a leader whose clock is ahead.
        task.restarts_ns =
            restarts_within_window(old_task).into_iter().map(|restart_ns| restart_ns.min(context.now_ns)).collect();
        if counts_as_restart_attempt(old_task) {
            task.restarts_ns.push(context.now_ns);
        }
    }
    task
}

/// Releases a waiting task once its delay is over, its predecessors have stopped or timed out, and its service's
/// dependencies are met.
fn release_waiting_task(
    context: &Context<'_>,
    task: &Task,
    SlotInputs { stopping_ns, order: start_order, occupant, .. }: SlotInputs<'_>,
    decision: &mut Decision,
) -> Option<StoreAction> {
    if let Some((reason, text)) = start_order.hold_reason.as_ref().filter(|_| !task.waits_for.is_empty()) {
        return (*text != task.waits_for).then(|| update(task.clone().with_waits_for(*reason, text)));
    }
    if let Some(Occupant { until_ns, reason }) = occupant {
        if *until_ns < i64::MAX {
            decision.schedule_wakeup(*until_ns);
        }
        return (*reason != task.waits_out)
            .then(|| update(task.clone().with_waits_out(TaskReason::PreviousTask, reason)));
    }
    let stop_deadline_ns = stopping_ns.map_or(0, |stop_wait_ns| task.waits_since_ns().saturating_add(stop_wait_ns));
    let release_at_ns = task.not_before_ns.max(stop_deadline_ns);
    if context.now_ns < release_at_ns {
        if release_at_ns < i64::MAX {
            decision.schedule_wakeup(release_at_ns);
        }
        return None;
    }
    let desired_state = TaskState::Running;
    Some(update(Task { desired_state, waiting_since_ns: context.now_ns, ..task.clone() }.without_waits()))
}
