//! Replicated and global jobs: tasks that run to completion once, either a total number with a concurrency limit or one
//! on every node.
//!
//! Each run of a job is an iteration with its own tasks. Tasks of earlier iterations stop (or continue, if scheduled
//! runs may overlap) and become history. A slot is complete when one of its tasks succeeds. A failed task is retried
//! according to the restart policy; without a retry, the slot stays empty and the job incomplete.

use std::collections::BTreeSet;

use skep_cluster_api::StoreAction;
use skep_cluster_model::{Mode, Node, Service, Task, TaskSlot, TaskState, constraints};

use super::slots::{self, Slot};
use super::{Context, Plan, global, replicated, schedule, shutdown_task_action};

/// Plans the task slots of a job service. It keeps the tasks that are still in progress and adds new ones up to the job's concurrency
/// limit.
pub(crate) fn plan_job_slots<'a>(context: &Context<'_>, service: &Service, slots: Vec<Slot<'a>>) -> Plan<'a> {
    let rules = constraints::parse_stored_constraints(&service.spec.task.placement.constraints);
    let meets_constraints = |node: &Node| rules.iter().all(|rule| rule.matches(node));
    let mut slot_plan = Plan::default();
    let Some(iteration) = service.job_iteration() else { return slot_plan };
    let mut started_slots = BTreeSet::new();
    let mut active_count = 0;
    for slot in slots.into_iter().flat_map(Slot::split_by_iteration) {
        let is_placeable = match &slot.id {
            TaskSlot::Slot(_) => true,
            TaskSlot::Node(id) => match context.view.nodes().get(id) {
                Some(node) => node.may_keep_tasks() && meets_constraints(node),
                None => {
                    slot_plan.stop.extend(replicated::remove_slot_tasks(&slot));
                    continue;
                }
            },
        };
        if slot.tasks.iter().any(|task| task.job_iteration != Some(iteration)) {
            plan_earlier_iteration(context, service, slot, &mut slot_plan);
        } else if slot.tasks.iter().any(|task| task.has_completed()) {
            // Stop any retry in this slot. A node that was considered down may have completed the task after all, which makes the retry
            // unnecessary.
            slot_plan.stop.extend(shutdown_actions(context, slot.active_tasks().filter(|task| !task.has_completed())));
            started_slots.insert(slot.id);
        } else if !is_placeable {
            slot_plan.stop.extend(shutdown_actions(context, slot.active_tasks()));
        } else if matches!(slot.id, TaskSlot::Slot(_)) || global::is_slot_filled(&slot) {
            started_slots.insert(slot.id.clone());
            if slot.active_tasks().next().is_some() {
                active_count += 1;
                slot_plan.retained.push(slot);
            }
        }
    }
    let is_slot_free = |slot_id: &TaskSlot| !started_slots.contains(slot_id);
    slot_plan.create = match service.spec.mode {
        _ if context.view.is_job_run_skipped(service) => Vec::new(),
        Mode::ReplicatedJob(job) => {
            let completions = service.job_status.map_or(0, |status| status.completions);
            // A scheduled run starts all its tasks at once.
            let concurrency = if service.spec.schedule.is_some() { completions } else { job.max_concurrent };
            let free_slots = (1..=completions).map(TaskSlot::Slot).filter(is_slot_free);
            free_slots.take(usize::try_from(concurrency).unwrap_or(usize::MAX).saturating_sub(active_count)).collect()
        }
        _ => {
            let eligible_nodes =
                context.view.nodes().values().filter(|node| node.may_take_tasks() && meets_constraints(node));
            eligible_nodes.map(|node| TaskSlot::Node(node.id.clone())).filter(is_slot_free).collect()
        }
    };
    slot_plan
}

/// Plans a task slot from an earlier run of a job: stops its tasks, or lets them finish if runs may overlap.
fn plan_earlier_iteration<'a>(context: &Context<'_>, service: &Service, slot: Slot<'a>, slot_plan: &mut Plan<'a>) {
    let is_scheduled = service.spec.schedule.is_some();
    // Stop a task of an earlier job run if it is waiting to retry and has no attempt limit. Such tasks would accumulate with every run, so
    // the current run takes the place of the retry.
    let retries_forever = |task: &Task| {
        task.failures > 0 && task.desired_state == TaskState::Ready && task.spec.restart_policy().max_attempts == 0
    };
    // Also stop an earlier job run that is still waiting for an `--after` dependency. Otherwise each new run would add more waiting tasks.
    let is_slot_finished = slot.tasks.iter().any(|task| task.has_completed())
        || slot.active_tasks().any(|task| retries_forever(task) || !task.waits_for.is_empty());
    let may_continue = service.allows_overlapping_runs() && !is_slot_finished;
    let missed_scheduled_run = |task: &&Task| {
        is_scheduled
            && task.state() < TaskState::Assigned
            && !(may_continue && task.status.err.is_empty())
            && !retries_forever(task)
    };
    let (late_tasks, other_tasks): (Vec<&Task>, Vec<&Task>) = slot.active_tasks().partition(missed_scheduled_run);
    slot_plan.stop.extend(late_tasks.iter().map(|task| vec![schedule::mark_task_missed(task, context.now_ns)]));
    match may_continue {
        true if late_tasks.is_empty() && !other_tasks.is_empty() => slot_plan.retained.push(slot),
        true => {}
        false => slot_plan.stop.extend(shutdown_actions(context, other_tasks)),
    }
}

/// The slots in which a task of an earlier iteration may still run: a new task there must wait for it to end.
pub(super) fn slots_still_running(context: &Context<'_>, service: &Service) -> BTreeSet<TaskSlot> {
    if !service.spec.mode.is_job() || service.allows_overlapping_runs() {
        return BTreeSet::new();
    }
    let tasks = context.view.tasks_of_service(&service.id);
    tasks.filter(|task| slots::task_may_still_run(context.view, task)).map(|task| task.task_slot()).collect()
}

/// The changes that shut down those of `tasks` that are still desired.
fn shutdown_actions<'a>(context: &Context<'_>, tasks: impl IntoIterator<Item = &'a Task>) -> Vec<Vec<StoreAction>> {
    let active_tasks = tasks.into_iter().filter(|task| task.is_desired_to_run());
    active_tasks.map(|task| vec![shutdown_task_action(task, context.now_ns)]).collect()
}
