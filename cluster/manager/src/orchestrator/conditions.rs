//! Decides whether an `--after` condition is met, may still be met, or has failed.

use std::collections::BTreeSet;

use skep_cluster_model::{
    Dependency, DependencyCondition, Mode, Phase, RestartCondition, Service, Task, TaskSlot, TaskState,
    UpdateFailureAction, UpdateState, updated_in_place,
};
use skep_cluster_store::View;

use super::global::{constraints_allow_slot, is_slot_filled};
use super::slots::{Slot, service_slots, task_may_still_run};

/// A sentinel for the `since_version` parameter: the `--after` condition may be met by tasks of any spec version of the required service,
/// including outdated ones.
pub(crate) const ANY_VERSION: u64 = u64::MAX;

/// The prefix of the wait reason of a task whose dependency has failed. The cause follows it.
pub(crate) const CANNOT_START: &str = "cannot start because ";

/// Whether a service's `--after` dependency is met, may still be met, or has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Condition {
    Met,
    /// The condition is not met yet. Holds the reason, such as "waits for service db to be healthy".
    Waiting(String),
    /// The dependency has failed. Holds the cause, such as "service db was rolled back".
    Failed(String),
}

/// Checks a dependency for a change that was requested at the store version `since_version`. Only the version of the
/// dependency that was being deployed then, or a later one, meets the condition.
pub(crate) fn check_dependency(view: &View, dependency: &Dependency, since_version: u64) -> Condition {
    let (name, condition) = (&dependency.service, dependency.condition());
    let Some(service) = find_dependency(view, dependency) else {
        return Condition::Waiting(format!("waits for service {name}, which does not exist"));
    };
    if is_rolled_back_since(service, since_version) {
        return Condition::Failed(rollback_cause(service));
    }
    let only_new = since_version != ANY_VERSION
        && match service.phase() {
            Phase::Idle => service.update_status.is_none(),
            Phase::Active { .. } => true,
            Phase::Paused => service.meta.version > since_version,
        };
    let ready_slot_ids = ready_slots(view, service, condition, only_new);
    if has_enough_slots(view, service, condition, &ready_slot_ids) {
        return match only_new && may_yet_roll_back(view, service, condition) {
            true => Condition::Waiting(format!("waits for service {name} to finish its update")),
            false => Condition::Met,
        };
    }
    if only_new && matches!(service.update_state(), UpdateState::Paused | UpdateState::RollbackPaused) {
        return Condition::Failed(format!("the update of service {name} is paused"));
    }
    if let Some(task) = find_final_failure(view, service, &ready_slot_ids) {
        return Condition::Failed(match task.status.err.as_str() {
            "" => format!("service {name} has stopped and is not restarted"),
            error => format!("service {name} has failed: {error}"),
        });
    }
    let goal_verb = match condition {
        DependencyCondition::Started => "start",
        DependencyCondition::Healthy => "be healthy",
        DependencyCondition::Completed => "complete",
    };
    Condition::Waiting(format!("waits for service {name} to {goal_verb}"))
}

/// The service that a dependency names, unless it is being removed.
pub(super) fn find_dependency<'a>(view: &'a View, dependency: &Dependency) -> Option<&'a Service> {
    view.services_named(&dependency.service).find(|service| !service.pending_delete).map(AsRef::as_ref)
}

pub(super) fn is_rolled_back_since(service: &Service, since_version: u64) -> bool {
    service.has_rollback_status() && service.update_start_spec_version() > since_version
}

pub(super) fn rollback_cause(service: &Service) -> String {
    format!("service {} was rolled back", service.name())
}

/// Returns whether a dependency's update could still be rolled back by a failure during its monitor period, although all its new tasks run.
/// If the condition only requires a start, this is false until the tasks are healthy. Their health may depend on the service that is
/// waiting for them.
fn may_yet_roll_back(view: &View, service: &Service, condition: DependencyCondition) -> bool {
    let healthy_condition = DependencyCondition::Healthy;
    service.update_state() == UpdateState::Updating
        && service.spec.update.is_some_and(|config| config.failure_action == UpdateFailureAction::Rollback)
        && (condition == healthy_condition
            || service.spec.task.restart_policy().condition == RestartCondition::Any
                && has_enough_slots(
                    view,
                    service,
                    healthy_condition,
                    &ready_slots(view, service, healthy_condition, true),
                ))
}

/// The slots with a task that meets `condition`. With `only_new`, tasks that an update will replace do not count.
fn ready_slots(view: &View, service: &Service, condition: DependencyCondition, only_new: bool) -> BTreeSet<TaskSlot> {
    let service_tasks = || view.tasks_of_service(&service.id);
    let live_slots: BTreeSet<TaskSlot> =
        service_tasks().filter(|task| task.state() <= TaskState::Running).map(|task| task.task_slot()).collect();
    let has_one_try = service.spec.task.restart.is_some_and(|policy| policy.condition == RestartCondition::None);
    let has_run = |task: &Task| task.state() == TaskState::Complete || has_one_try && task.state() == TaskState::Failed;
    let has_new_run = service_tasks().any(|task| has_run(task) && !view.is_task_outdated(service, task));
    let awaits_update = |task: &Task| {
        let update_skips_task =
            view.node_of(task).is_some_and(|node| service.update_skips_slot(&task.task_slot(), node));
        // A paused update never replaces the other ended tasks, so do not wait for that. For a service whose tasks run once, the update is
        // paused as soon as the first new task ends.
        let update_will_replace = task.is_desired_to_run() || service.phase() != Phase::Paused || !has_new_run;
        task.job_iteration.is_none()
            && update_will_replace
            && !update_skips_task
            && view.is_task_outdated(service, task)
    };
    let meets_condition = |task: &Task| match condition {
        _ if task.has_completed() => true,
        _ if only_new && awaits_update(task) => false,
        // A task that runs only once counts as started after it has ended, because it will never start again.
        DependencyCondition::Started if has_run(task) => !live_slots.contains(&task.task_slot()),
        DependencyCondition::Started => {
            task.is_running_as_desired() || task.is_desired_to_run() && task.awaits_first_health_check()
        }
        DependencyCondition::Healthy => task.is_running_as_desired(),
        DependencyCondition::Completed => false,
    };
    let current_tasks = service_tasks().filter(|task| task.job_iteration == service.job_iteration());
    current_tasks.filter(|task| meets_condition(task)).map(|task| task.task_slot()).collect()
}

/// Whether every desired slot of the service is in `ready_slots`.
fn has_enough_slots(
    view: &View,
    service: &Service,
    condition: DependencyCondition,
    ready_slots: &BTreeSet<TaskSlot>,
) -> bool {
    let (iteration, ready_count) = (service.job_iteration(), ready_slots.len() as u64);
    match service.spec.mode {
        mode if mode.is_job() && iteration.is_none() => false,
        _ if view.is_job_run_skipped(service) => true,
        Mode::Replicated(replicas) => ready_count >= service.effective_replicas(replicas),
        Mode::ReplicatedJob(job) => {
            let total_completions = service.job_status.map_or(0, |status| status.completions);
            ready_count
                >= if condition == DependencyCondition::Completed {
                    total_completions
                } else {
                    total_completions.min(job.max_concurrent)
                }
        }
        Mode::Global | Mode::GlobalJob => {
            let meets_constraints = service.spec.task.constraint_filter();
            let nodes = view.nodes().values().filter(|node| node.may_take_tasks() && meets_constraints(node));
            // A paused node finishes the tasks that it has started.
            let started_tasks = view.tasks_of_service(&service.id).filter(|task| {
                task.job_iteration == iteration && task.is_desired_to_run() && task_may_still_run(view, task)
            });
            let mut required_slots =
                nodes.map(|node| TaskSlot::Node(node.id.clone())).chain(started_tasks.map(|it| it.task_slot()));
            ready_count > 0 && required_slots.all(|slot| ready_slots.contains(&slot))
        }
    }
}

/// The last task of a desired slot that is not in `ready_slots`, and that no restart, update or scheduled run will fill.
fn find_final_failure<'a>(view: &'a View, service: &Service, ready_slots: &BTreeSet<TaskSlot>) -> Option<&'a Task> {
    if service.spec.schedule.is_some() {
        return None;
    }
    let stays_empty = |replica_slot: &Slot<'_>| match &replica_slot.id {
        TaskSlot::Slot(_) => true,
        TaskSlot::Node(id) => {
            view.nodes().get(id).is_some_and(|node| node.may_take_tasks())
                && constraints_allow_slot(view, service, &replica_slot.id)
                && is_slot_filled(replica_slot)
        }
    };
    let is_current = |task: &Task| match service.job_iteration() {
        Some(iteration) => task.job_iteration == Some(iteration),
        // A task's failure is not final if the service spec has changed since. Even a change that needs no task replacement, such as a
        // higher memory limit, causes the failed replica to be restarted.
        None => !view.is_task_outdated(service, task) && updated_in_place(service, task, view.node_of(task)).is_none(),
    };
    let slots = service_slots(view, service).into_iter().flat_map(Slot::split_by_iteration);
    let unfilled_slots =
        slots.filter(|replica_slot| !ready_slots.contains(&replica_slot.id) && stays_empty(replica_slot));
    unfilled_slots
        .filter_map(|replica_slot| replica_slot.current_task())
        .find(|task| !task.is_desired_to_run() && is_current(task))
}
