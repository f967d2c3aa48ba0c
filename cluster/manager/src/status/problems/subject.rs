//! One service as its checks see it: its tasks, its failures, and what keeps a task from starting.

use std::cell::OnceCell;

use skep_cluster_api::{ServiceCheck, ServiceOutcome};
use skep_cluster_model::{Node, Service, Task, TaskState};
use skep_common::duration::SECOND_NS;

use super::failures::Failures;
use super::remedy::Remedy;
use super::{Context, OVERDUE_NS, Object, describe_duration};
use crate::orchestrator::slots::task_may_still_run;
use crate::releases::verdict::{check_with_dependencies, waits_for_volume_operation};

/// How long a node may take for one step of a task, such as its pull, if the service sets no progress deadline.
const STEP_NS: i64 = 1800 * SECOND_NS;

/// A service that is being checked for problems.
pub(super) struct Subject<'a> {
    pub context: Context<'a>,
    pub service: &'a Service,
    /// The service's tasks, excluding those of removed slots.
    pub tasks: Vec<&'a Task>,
    pub failures: Failures<'a>,
    verdict: OnceCell<ServiceCheck>,
    has_stopping_task: OnceCell<bool>,
}

impl<'a> Subject<'a> {
    pub(super) fn new(context: Context<'a>, service: &'a Service) -> Self {
        let tasks = context.view.tasks_of_service(&service.id).map(|task| &**task);
        let tasks: Vec<&Task> = tasks.filter(|task| task.desired_state != TaskState::Remove).collect();
        let failures = Failures::new(context, service, &tasks);
        Self { context, service, tasks, failures, verdict: OnceCell::new(), has_stopping_task: OnceCell::new() }
    }

    /// Whether a rollback has restored this job without running it.
    pub(super) fn is_run_skipped(&self) -> bool {
        self.verdict();
        self.verdict.get().is_some_and(|check| check.is_run_skipped)
    }

    /// The outcome that a deploy waiting for this service would report, and the reason.
    pub(super) fn verdict(&self) -> (ServiceOutcome, &str) {
        let Context { view, now_ns, .. } = self.context;
        let service_check =
            self.verdict.get_or_init(|| check_with_dependencies(view, self.service, u64::MAX, now_ns).check);
        (service_check.outcome(), service_check.detail.as_ref().map_or("", |detail| &detail.cause))
    }

    /// The service's newest task that has failed.
    pub(super) fn failed_task(&self) -> Option<&'a Task> {
        self.tasks.iter().copied().filter(|task| task.has_failed()).max_by_key(|task| task.created_at_version)
    }

    /// The service, with the log of its last failure.
    pub(super) fn failing_object(&self) -> Object<'a> {
        Object::service(self.service).with_log_of(self.failed_task())
    }

    /// Where the user finds why tasks fail.
    pub(super) fn diagnosis(&self) -> String {
        let has_log = self.failed_task().is_some_and(Task::has_started);
        let command = if has_log { "logs" } else { "ps --no-trunc" };
        format!("remove the cause that `skep service {command} {}` shows", self.service.name())
    }

    pub(super) fn remedy(&self) -> Remedy {
        self.context.service_remedy(self.service, &self.diagnosis())
    }

    /// The node that is down, drained or paused, and that a task without a node waits for: the one that has its data, or else the one
    /// on which its slot ran last.
    pub(super) fn awaited_node(&self, task: &Task) -> Option<&'a Node> {
        let view = self.context.view;
        let slot_tasks = self.tasks.iter().filter(|it| it.task_slot() == task.task_slot() && !it.node_id.is_empty());
        let last_node = slot_tasks.max_by_key(|it| it.created_at_version).and_then(|it| view.node_of(it));
        let last_node = last_node.filter(|node| task.spec.constraint_filter()(node)).map(|node| node.id.as_str());
        let home = self.service.node_holding_slot_volumes(task.slot).or(last_node)?;
        self.context.absent_node(home).filter(|_| task.node_id.is_empty())
    }

    /// Why a task that should start does not; `None` while it is still making progress.
    pub(super) fn obstacle(&self, task: &Task) -> Option<String> {
        if !task.is_desired_to_run() || task.state() >= TaskState::Running {
            return None;
        }
        if !task.waits_for.is_empty() {
            let (outcome, cause) = self.verdict();
            return matches!(outcome, ServiceOutcome::Stalled | ServiceOutcome::Failed).then(|| cause.to_owned());
        }
        if waits_for_volume_operation(self.context.view, task) {
            return None;
        }
        if !task.status.err.is_empty() {
            return (task.state() >= TaskState::Assigned || !self.has_stopping_task()).then(|| task.status.err.clone());
        }
        let waited_ns = self.context.age_ns(task.last_progress_ns()?);
        (waited_ns > self.step_limit_ns(task)).then(|| {
            let state = task.state().as_str_name().trim_start_matches("TASK_STATE_").to_lowercase();
            format!("task {} has been {state} for {}", task.id, describe_duration(waited_ns))
        })
    }

    /// Whether a task is stopping and still within its time limit. It may hold resources that a new task needs.
    fn has_stopping_task(&self) -> bool {
        let view = self.context.view;
        *self.has_stopping_task.get_or_init(|| {
            view.tasks_of_service(&self.service.id).any(|task| {
                let stop_ns = task.spec.stop_grace_period_ns().saturating_add(task.spec.connection_drain_timeout_ns());
                !task.is_desired_to_run()
                    && task_may_still_run(view, task)
                    && self.context.age_ns(task.meta.updated_at_ns) < stop_ns.saturating_add(OVERDUE_NS)
            })
        })
    }

    fn step_limit_ns(&self, task: &Task) -> i64 {
        let health_ns = task.spec.container.health_check.as_ref().map_or(0, |check| {
            check.start_period_ns.saturating_add(check.interval_ns.saturating_mul(check.retries.max(1).into()))
        });
        match self.service.spec.update.map_or(0, |config| config.progress_deadline_ns) {
            deadline_ns @ 1.. => deadline_ns,
            _ if task.state() <= TaskState::Assigned => OVERDUE_NS,
            _ => STEP_NS.saturating_add(health_ns),
        }
    }

    /// Returns a message that explains why the service lacks tasks that it has needed since `since_ns`, such as an allocation error.
    /// Returns `None` if it is too early to report, because the orchestrator may still create them.
    pub(super) fn missing_tasks_cause(&self, since_ns: i64) -> Option<String> {
        if !self.service.allocation_error.is_empty() {
            return Some(self.service.allocation_error.clone());
        }
        let is_late = self.context.age_ns(since_ns.max(self.service.meta.updated_at_ns)) > OVERDUE_NS;
        (is_late && self.context.view.release_hold_reason(self.service).is_none())
            .then(|| "the leader has not created its tasks".to_owned())
    }
}
