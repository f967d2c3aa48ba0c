//! Service start order: the new tasks of a service wait until the services that it depends on are ready.
//!
//! **Only new tasks wait.** The replacement of a task that was already released starts as usual, so a service that has
//! been up recovers without its dependencies. No running task is stopped for this: an update leaves it alone while its
//! replacement would have to wait.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use super::slots::{Slot, task_may_still_run};
use super::{Context, restart};
use crate::model::{
    Dependency, DependencyCondition, Mode, Node, Phase, RestartCondition, Service, Task, TaskSlot, TaskState,
    UpdateState, UpdateStatus, constraints,
};

/// The prefix of every dependency wait reason.
const WAIT_REASON_PREFIX: &str = "waits for service";

/// The unmet dependency of a service, computed lazily.
#[derive(Debug)]
pub(super) struct StartOrder<'a> {
    context: &'a Context<'a>,
    service: &'a Service,
    reason: OnceCell<Option<String>>,
}

impl<'a> StartOrder<'a> {
    /// Creates the start order for one service.
    pub(super) fn for_service(context: &'a Context<'a>, service: &'a Service) -> Self {
        Self { context, service, reason: OnceCell::new() }
    }

    /// Describes the service that must start first, if any.
    pub(super) fn dependency_wait_reason(&self) -> Option<&str> {
        let after = &self.service.spec.after;
        self.reason
            .get_or_init(|| after.iter().find_map(|before| unmet_dependency_reason(self.context, self.service, before)))
            .as_deref()
    }

    /// Makes a new task wait if its service has an unmet dependency.
    pub(super) fn hold_task_for_dependencies(&self, task: Task) -> Task {
        match self.dependency_wait_reason() {
            Some(reason) => Task { waits_for: reason.to_owned(), desired_state: TaskState::Ready, ..task },
            None => task,
        }
    }

    /// Removes from the slots chosen for an update those whose running task would be stopped first. Returns the service
    /// if its update message changes.
    pub(super) fn defer_stop_first_updates(
        &self,
        chosen: &mut BTreeSet<TaskSlot>,
        slots: &[Slot<'_>],
    ) -> Option<Service> {
        let before = chosen.len();
        if before > 0 && self.dependency_wait_reason().is_some() {
            let is_stopped_first = |slot| {
                Slot::has_running_task(slot) && !restart::uses_start_first_order(self.context, self.service, slot)
            };
            for slot in slots {
                if chosen.contains(&slot.place) && is_stopped_first(slot) {
                    chosen.remove(&slot.place);
                }
            }
        }
        let status = self.service.update_status.as_ref().filter(|_| self.service.phase().is_active())?;
        let said = status
            .message
            .split_once(&format!(": {WAIT_REASON_PREFIX}"))
            .map_or(status.message.as_str(), |(said, _)| said);
        let message = match self.dependency_wait_reason() {
            Some(reason) if chosen.len() < before => format!("{said}: {reason}"),
            Some(_) => return None,
            None => said.to_owned(),
        };
        let update_status = Some(UpdateStatus { message, ..status.clone() });
        (update_status != self.service.update_status).then(|| Service { update_status, ..self.service.clone() })
    }
}

/// Describes why a dependency is not met, if it is not.
fn unmet_dependency_reason(context: &Context<'_>, dependent: &Service, before: &Dependency) -> Option<String> {
    let name = &before.service;
    let Some(service) = context.service_named(name) else {
        return Some(format!("{WAIT_REASON_PREFIX} {name}, which does not exist"));
    };
    let what = match before.condition() {
        DependencyCondition::Started => "start",
        DependencyCondition::Healthy => "be healthy",
        DependencyCondition::Completed => "complete",
    };
    let is_met =
        meets_dependency_condition(context, service, before.condition(), is_updated_in_same_deploy(service, dependent));
    (!is_met).then(|| format!("{WAIT_REASON_PREFIX} {name} to {what}"))
}

/// Whether the update of `dependent` began while an update of `service` was unfinished, as in a single deploy. The old
/// tasks of `service` then do not meet the condition.
fn is_updated_in_same_deploy(service: &Service, dependent: &Service) -> bool {
    let is_unfinished = match service.phase() {
        Phase::Idle => service.update_status.is_none(),
        Phase::Active { .. } => true,
        Phase::Paused => service.meta.version > dependent.spec_version,
    };
    is_unfinished && dependent.update_state() == UpdateState::Updating && service.spec_version < dependent.spec_version
}

/// Whether every desired slot of the service has a task that meets `condition`.
fn meets_dependency_condition(
    context: &Context<'_>,
    service: &Service,
    condition: DependencyCondition,
    only_new: bool,
) -> bool {
    let iteration = service.job_iteration();
    if service.spec.mode.is_job() && iteration.is_none() {
        return false;
    }
    let is_done = condition == DependencyCondition::Completed;
    let live = context.view.tasks_of_service(&service.id).filter(|task| task.state() <= TaskState::Running);
    let followed: BTreeSet<TaskSlot> = live.map(|task| task.task_slot()).collect();
    let has_one_try = service.spec.task.restart.is_some_and(|policy| policy.condition == RestartCondition::None);
    let has_run = |task: &Task| task.state() == TaskState::Complete || has_one_try && task.state() == TaskState::Failed;
    let awaits_update = |task: &Task| {
        let is_passed_over =
            context.view.node_of(task).is_some_and(|node| service.update_skips_slot(&task.task_slot(), node));
        task.is_desired_to_run() && context.view.is_task_outdated(service, task) && !is_passed_over
    };
    let counts = |task: &Task| match condition {
        _ if task.has_completed() => true,
        _ if only_new && awaits_update(task) => false,
        // What runs once would never be seen starting again.
        DependencyCondition::Started if has_run(task) => !followed.contains(&task.task_slot()),
        DependencyCondition::Started => {
            task.is_running_as_desired() || task.is_desired_to_run() && task.awaits_first_health_check()
        }
        DependencyCondition::Healthy => task.is_running_as_desired(),
        DependencyCondition::Completed => false,
    };
    let tasks = context.view.tasks_of_service(&service.id);
    let tasks = tasks.filter(|task| task.job_iteration == iteration && counts(task));
    let places: BTreeSet<TaskSlot> = tasks.map(|task| task.task_slot()).collect();
    let filled = places.len() as u64;
    match service.spec.mode {
        Mode::Replicated(replicas) => filled >= service.effective_replicas(replicas),
        Mode::ReplicatedJob(job) => {
            let completions = service.job_status.map_or(0, |status| status.completions);
            filled >= if is_done { completions } else { completions.min(job.max_concurrent) }
        }
        Mode::Global | Mode::GlobalJob => {
            let rules = constraints::parse_stored_constraints(&service.spec.task.placement.constraints);
            let is_meant =
                |node: &&std::sync::Arc<Node>| node.may_take_tasks() && rules.iter().all(|rule| rule.matches(node));
            let meant = context.view.nodes().values().filter(is_meant).map(|node| TaskSlot::Node(node.id.clone()));
            // A node that is paused goes on with what it has begun.
            let begun = context.view.tasks_of_service(&service.id).filter(|task| {
                task.job_iteration == iteration && task.is_desired_to_run() && task_may_still_run(context.view, task)
            });
            filled > 0 && meant.chain(begun.map(|task| task.task_slot())).all(|place| places.contains(&place))
        }
    }
}
