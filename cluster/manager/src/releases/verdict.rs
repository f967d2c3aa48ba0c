//! Judges whether a service has converged, is working towards that, is stalled or has failed. This module does no I/O.
//!
//! A slow service is not stalled, because a pull, a running job or a health check's start period may take any time. A service is stalled
//! when a task is blocked or keeps failing, and no other task is making progress.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{ReleaseFailure, ReleaseFailureKind, ServiceCheck, ServiceOutcome};
use skep_cluster_model::{
    Blob, CRASH_LOOP_FAILURES, HISTORY_DEFAULT, Mode, Node, PROGRESS_TIMEOUT_DEFAULT_NS, RestartCondition, Service,
    ServiceTasks, SlotState, Task, TaskReason, TaskSlot, TaskState, UpdateState, updated_in_place,
};
use skep_cluster_store::{AdmissionState, View};
use skep_common::duration::SECOND_NS;

use super::in_place::{followed_blobs, received_at_ns, watch_period_ns};
use crate::orchestrator::conditions::{Condition, check_dependency};
use crate::orchestrator::slots::task_may_still_run;

/// How long a task is watched after a change in place, and how long its node may take to confirm the change without a stall.
const IN_PLACE_REPORT_NS: i64 = 3 * SECOND_NS;
/// How long a task with the restart policy `on-failure` is expected to end, if its predecessor has.
const RETRIED_RUN_WAIT_NS: i64 = 30 * SECOND_NS;

const REPEATED_EXITS: &str =
    "its task exits with 0 at once, and is restarted. If it is meant to keep running, give it a health check";

/// Whether a service has converged, is progressing, is stalled or has failed at one moment.
#[derive(Debug, Clone)]
pub struct Verdict {
    pub check: ServiceCheck,
    /// The time, in nanoseconds since the epoch, at which to check the service again even if the store has not changed, because a waiting
    /// period ends then.
    pub recheck_at_ns: Option<i64>,
}

/// Checks whether a service has converged. A rollback that began after the spec version `applied_version` counts as a failure once it has
/// ended.
pub fn check_service(view: &View, service: &Service, applied_version: u64, now_ns: i64) -> Verdict {
    let mut convergence_checker = Judge::new(view, service, now_ns);
    let Finding { outcome, kind, cause, task } = convergence_checker.judge_service(applied_version);
    let failure_detail = ReleaseFailure {
        kind: kind.into(),
        service: service.name().to_owned(),
        service_id: service.id.to_string(),
        task_id: task.map(|task| task.id.to_string()).unwrap_or_default(),
        cause,
    };
    let (service_id, progress) = (service.id.to_string(), convergence_checker.settled as u64);
    let service_check = ServiceCheck {
        service_id,
        outcome: outcome.into(),
        detail: Some(failure_detail),
        progress,
        is_spec_withheld: view.admission(service) == AdmissionState::Withheld,
        is_run_skipped: view.is_job_run_skipped(service),
    };
    Verdict { check: service_check, recheck_at_ns: convergence_checker.recheck_at_ns }
}

/// Like [`check_service`], but a wait for dependencies is a stall if none of them is making progress.
pub fn check_with_dependencies(view: &View, service: &Service, applied_version: u64, now_ns: i64) -> Verdict {
    let mut verdict = check_service(view, service, applied_version, now_ns);
    if verdict.check.outcome() != ServiceOutcome::WaitingForDependency {
        return verdict;
    }
    let (mut pending_dependencies, mut visited_ids, mut blocking_failure) =
        (Vec::from_iter(&service.spec.after), BTreeSet::new(), None);
    while let Some(dependency) = pending_dependencies.pop() {
        let Some(required_service) = view.existing_service(&dependency.service).filter(|it| visited_ids.insert(&it.id))
        else {
            continue;
        };
        let Verdict { check, recheck_at_ns } =
            check_service(view, required_service, required_service.spec_version, now_ns);
        verdict.recheck_at_ns = verdict.recheck_at_ns.into_iter().chain(recheck_at_ns).min();
        verdict.check.progress += check.progress;
        match check.outcome() {
            ServiceOutcome::Working | ServiceOutcome::Canary => return verdict,
            ServiceOutcome::Converged if required_service.spec.schedule.is_some() => return verdict,
            ServiceOutcome::Converged => {}
            ServiceOutcome::WaitingForDependency => pending_dependencies.extend(&required_service.spec.after),
            ServiceOutcome::Stalled | ServiceOutcome::Failed => blocking_failure = check.detail,
        }
    }
    verdict.check.set_outcome(ServiceOutcome::Stalled);
    if let (Some(detail), Some(blocking_failure)) = (&mut verdict.check.detail, blocking_failure) {
        detail.cause = format!("{}; service {}: {}", detail.cause, blocking_failure.service, blocking_failure.cause);
        detail.task_id = blocking_failure.task_id;
    }
    verdict
}

/// The convergence state of a slot, or of a whole service.
struct Finding<'a> {
    outcome: ServiceOutcome,
    kind: ReleaseFailureKind,
    cause: String,
    /// The task whose log shows why the service has not converged, or why it was rolled back.
    task: Option<&'a Task>,
}

impl<'a> Finding<'a> {
    fn new(outcome: ServiceOutcome, cause: impl Into<String>, task: Option<&'a Task>) -> Self {
        Self { outcome, kind: ReleaseFailureKind::NoProgress, cause: cause.into(), task }
    }

    fn failed(kind: ReleaseFailureKind, cause: impl Into<String>, task: Option<&'a Task>) -> Self {
        Self { kind, ..Self::new(ServiceOutcome::Failed, cause, task) }
    }

    fn converged() -> Self {
        Self::new(ServiceOutcome::Converged, "", None)
    }
}

struct Judge<'a> {
    view: &'a View,
    service: &'a Service,
    tasks: ServiceTasks<'a>,
    tasks_by_slot: BTreeMap<TaskSlot, Vec<&'a Task>>,
    now_ns: i64,
    /// The number of task slots whose task is stable, or has ended and gets no replacement.
    settled: usize,
    recheck_at_ns: Option<i64>,
}

impl<'a> Judge<'a> {
    fn new(view: &'a View, service: &'a Service, now_ns: i64) -> Self {
        let all_tasks = || view.tasks_of_service(&service.id).map(|task| &**task);
        let mut tasks_by_slot: BTreeMap<TaskSlot, Vec<&Task>> = BTreeMap::new();
        for task in all_tasks() {
            tasks_by_slot.entry(task.task_slot()).or_default().push(task);
        }
        let tasks = ServiceTasks::new(service, all_tasks().map(|task| (task, view.node_of(task))));
        Self { view, service, tasks, tasks_by_slot, now_ns, settled: 0, recheck_at_ns: None }
    }

    fn all_tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.view.tasks_of_service(&self.service.id).map(|task| &**task)
    }

    fn update_message(&self) -> &'a str {
        self.service.update_status.as_ref().map_or("", |status| &status.message)
    }

    fn task_that_ended_update(&self) -> Option<&'a Task> {
        self.view.tasks().get(self.service.update_details()?.failed_task_id.as_deref()?).map(|task| &**task)
    }

    fn judge_service(&mut self, applied_version: u64) -> Finding<'a> {
        let service = self.service;
        if self.view.current_admission(service).is_some_and(|record| record.is_data_restored) {
            return Finding::failed(ReleaseFailureKind::JobFailed, "its data was restored since it ran", None);
        }
        if service.spec.schedule.is_some() || self.view.is_job_run_skipped(service) {
            return Finding::converged();
        }
        if let Some(blocked_task) = self.all_tasks().find(|it| it.is_desired_to_run() && self.has_failed_dependency(it))
        {
            return Finding::failed(ReleaseFailureKind::TasksFailed, &blocked_task.waits_for, None);
        }
        if service.spec.mode.is_job() {
            return self.judge_job();
        }
        let (message, failed_task) = (self.update_message(), self.task_that_ended_update());
        let is_rolled_back = service.update_start_spec_version() > applied_version;
        match service.update_state() {
            UpdateState::Paused => {
                Finding::failed(ReleaseFailureKind::Paused, format!("service update paused: {message}"), failed_task)
            }
            UpdateState::RollbackPaused => {
                Finding::failed(ReleaseFailureKind::Paused, format!("service rollback paused: {message}"), failed_task)
            }
            UpdateState::RollbackCompleted if is_rolled_back => {
                Finding::failed(ReleaseFailureKind::RolledBack, message, failed_task)
            }
            UpdateState::RollbackStarted if is_rolled_back => {
                let finding = self.judge_replicas();
                Finding { cause: format!("{message}; {}", finding.cause), ..finding }
            }
            UpdateState::Canary if self.tasks.canary_scale_progress().is_none() => {
                Finding::new(ServiceOutcome::Canary, message, None)
            }
            UpdateState::Canary => {
                let finding = self.judge_slots(self.all_tasks().filter(|task| task.is_desired_to_run()));
                finding.unwrap_or_else(|| self.judge_missing_tasks())
            }
            _ => self.judge_replicas(),
        }
    }

    /// Whether the task is held by a dependency that has failed, and has not been retried since.
    fn has_failed_dependency(&self, task: &Task) -> bool {
        task.waits_for_reason() == Some(TaskReason::DependencyFailed)
            && self
                .service
                .spec
                .after
                .iter()
                .any(|dependency| matches!(check_dependency(self.view, dependency, 0), Condition::Failed(_)))
    }

    fn judge_replicas(&mut self) -> Finding<'a> {
        let newest_tasks = self.tasks.newest_per_slot();
        let retried_tasks = self.failed_beside_old_tasks(&newest_tasks);
        if let Some(finding) = self.judge_slots(newest_tasks.values().copied().chain(retried_tasks)) {
            return finding;
        }
        let all_tasks_skipped = newest_tasks.is_empty() && self.tasks.are_all_outdated();
        if self.service.phase().is_active() || !self.has_all_slots(&newest_tasks) && !all_tasks_skipped {
            return self.judge_missing_tasks();
        }
        if self.service.spec.mode == Mode::Replicated(0)
            && self.all_tasks().any(|task| task_may_still_run(self.view, task))
        {
            return Finding::new(ServiceOutcome::Working, "waiting for its tasks to stop", None);
        }
        match self.tasks.final_failure() {
            Some((cause, task)) => Finding::failed(ReleaseFailureKind::TasksFailed, cause, task),
            None => {
                let is_repeated = |task: &&Task| task.has_done_its_work() && task.has_failed();
                let cause = if newest_tasks.values().any(is_repeated) { REPEATED_EXITS } else { "" };
                Finding::new(ServiceOutcome::Converged, cause, self.task_that_ended_update())
            }
        }
    }

    /// For a global service with a start-first update, returns the most recent failed task on each node that has no up-to-date task.
    fn failed_beside_old_tasks(&self, newest_tasks: &BTreeMap<TaskSlot, &Task>) -> Vec<&'a Task> {
        if self.service.spec.mode != Mode::Global {
            return Vec::new();
        }
        let slots = self.eligible_node_slots().into_iter().filter(|slot| !newest_tasks.contains_key(slot));
        let last_attempts = slots.filter_map(|slot| {
            self.tasks_by_slot
                .get(&slot)?
                .iter()
                .copied()
                .filter(|it| exited_by_itself(it))
                .max_by_key(|it| it.creation_order_key())
        });
        last_attempts.filter(|task| !self.view.is_task_outdated(self.service, task)).collect()
    }

    fn judge_job(&mut self) -> Finding<'a> {
        let tasks = self.tasks.job_tasks();
        if let Some(finding) = self.judge_slots(tasks.values().copied()) {
            return finding;
        }
        let incomplete_tasks: Vec<&Task> = tasks.values().copied().filter(|task| !task.has_completed()).collect();
        // In a global job, a task that was merely stopped has not failed, because its node gets a new task.
        let failed_task = incomplete_tasks.iter().copied().find(|task| task.slot > 0 || task.has_exited());
        match (self.has_all_slots(&tasks), failed_task) {
            (true, Some(task)) => {
                let (incomplete_count, total_count, reason) = (incomplete_tasks.len(), tasks.len(), task.end_reason());
                let failure_message =
                    format!("the job failed: {incomplete_count} out of {total_count} tasks did not complete: {reason}");
                Finding::failed(ReleaseFailureKind::JobFailed, failure_message, Some(task))
            }
            (true, None) if incomplete_tasks.is_empty() => Finding::converged(),
            _ => self.judge_missing_tasks(),
        }
    }

    fn has_all_slots(&self, tasks: &BTreeMap<TaskSlot, &Task>) -> bool {
        match self.service.spec.mode {
            Mode::Replicated(replicas) => tasks.len() as u64 == self.service.effective_replicas(replicas),
            Mode::ReplicatedJob(job) => tasks.len() as u64 >= job.total_completions,
            Mode::Global | Mode::GlobalJob => {
                !tasks.is_empty() && self.eligible_node_slots().iter().all(|slot| tasks.contains_key(slot))
            }
        }
    }

    /// The slots that a global service or job should fill.
    fn eligible_node_slots(&self) -> Vec<TaskSlot> {
        let meets_constraints = self.service.spec.task.constraint_filter();
        let nodes = self.view.nodes().values().filter(|node| node.may_take_tasks() && meets_constraints(node));
        nodes.map(|node| TaskSlot::Node(node.id.clone())).collect()
    }

    /// Evaluates a service whose up-to-date tasks have all settled, but which has fewer such tasks than it needs.
    fn judge_missing_tasks(&self) -> Finding<'a> {
        let service = self.service;
        let is_updating = service.phase().is_active();
        let is_global = matches!(service.spec.mode, Mode::Global | Mode::GlobalJob);
        let (service_outcome, cause) = match service.dependency_wait() {
            Some(reason) => (ServiceOutcome::WaitingForDependency, reason),
            _ if !service.allocation_error.is_empty() => (ServiceOutcome::Stalled, service.allocation_error.as_str()),
            _ if is_global && self.eligible_node_slots().is_empty() => {
                (ServiceOutcome::Stalled, "no active node meets its constraints: see `skep node ls`")
            }
            _ if is_updating => (ServiceOutcome::Working, "replacing tasks"),
            _ => (ServiceOutcome::Working, "waiting for new tasks"),
        };
        Finding::new(service_outcome, cause, None)
    }

    /// Checks the current task of each slot; `None` if all have converged. The slot in the worst state gives the reported cause.
    fn judge_slots(&mut self, tasks: impl Iterator<Item = &'a Task>) -> Option<Finding<'a>> {
        let mut slot_findings = Vec::new();
        for task in tasks {
            match self.is_settled(task) {
                true => self.settled += 1,
                false => slot_findings.push(self.judge_task(task)),
            }
        }
        // A stopping task counts as progress, because it may hold resources that a new task needs.
        let is_working = slot_findings.iter().any(|finding| finding.outcome == ServiceOutcome::Working)
            || self.all_tasks().any(|task| !task.is_desired_to_run() && task_may_still_run(self.view, task));
        let worst_finding = slot_findings.into_iter().min_by_key(|finding| {
            let state = finding.task.filter(|task| !task.has_exited()).map(Task::state);
            (finding.outcome != ServiceOutcome::Stalled, state)
        })?;
        Some(if is_working { Finding { outcome: ServiceOutcome::Working, ..worst_finding } } else { worst_finding })
    }

    /// Whether the task is stable, or has ended and gets no replacement.
    fn is_settled(&mut self, task: &'a Task) -> bool {
        let service = self.service;
        if service.spec.mode.is_job() {
            // A replacement task is created in the same commit that marks the failed task as no longer desired to run.
            return task.has_completed() || !task.is_desired_to_run();
        }
        if !task.is_running_as_desired() {
            // A start-first update tries again, whatever the restart policy says.
            let is_retried = service.phase().is_active() && !task.has_done_its_work();
            return self.tasks.is_finished_without_restart(task) && !is_retried;
        }
        let is_rollback =
            matches!(service.update_state(), UpdateState::RollbackStarted | UpdateState::RollbackCompleted);
        let monitor_ns = service.monitor_period_ns(is_rollback);
        let changed_at_ns = task.meta.updated_at_ns.min(service.meta.updated_at_ns);
        self.slot_state(task).is_serving()
            && self.has_elapsed(task.status.running_at_ns, monitor_ns)
            && !self.is_about_to_end(task)
            && self.has_elapsed(changed_at_ns, monitor_ns.min(IN_PLACE_REPORT_NS))
            && !self.awaits_limits(task)
            && followed_blobs(self.view, &service.spec).all(|blob| self.has_withstood(task, blob))
            && updated_in_place(service, task, self.view.node_of(task)).is_none()
    }

    /// Whether a running task is expected to end, as a migration does, because the last one in its slot has done its work and was not
    /// restarted. Its exit code decides then. The wait is limited, because the program may have become a server.
    fn is_about_to_end(&mut self, task: &Task) -> bool {
        let wait_ns = match task.spec.restart.map(|policy| policy.condition) {
            Some(RestartCondition::None) => PROGRESS_TIMEOUT_DEFAULT_NS,
            // Workers have this policy too, and one of them may have exited with 0 by mistake.
            Some(RestartCondition::OnFailure) => RETRIED_RUN_WAIT_NS,
            _ => return false,
        };
        let is_telling = |it: &&&Task| it.has_done_its_work() || it.state() == TaskState::Shutdown && it.has_started();
        let last_run = self.slot_tasks(task).iter().filter(is_telling).max_by_key(|it| it.creation_order_key());
        last_run.is_some_and(|it| it.has_done_its_work()) && !self.has_elapsed(task.status.running_at_ns, wait_ns)
    }

    /// Whether a running task's node has neither confirmed nor refused its limits.
    fn awaits_limits(&self, task: &Task) -> bool {
        has_other_limits(task)
            && task.error_reason() != Some(TaskReason::SettingsNotUpdated)
            && self.view.node_of(task).is_some_and(|node| !node.is_down())
    }

    /// Whether a running task has the current content of a secret or config, and has been watched since it got that in place.
    fn has_withstood(&mut self, task: &Task, blob: &Blob) -> bool {
        match received_at_ns(task, blob) {
            // A release names such a task as an exception.
            None => self.view.node_of(task).is_none_or(Node::is_down),
            Some(_) if blob.meta.updated_at_ns <= task.status.running_at_ns => true,
            Some(received_ns) => self.has_elapsed(received_ns, watch_period_ns(self.service, task)),
        }
    }

    fn judge_task(&mut self, task: &'a Task) -> Finding<'a> {
        let error = task.status.err.as_str();
        if task.is_desired_to_run() && !task.waits_for.is_empty() {
            return Finding::new(ServiceOutcome::WaitingForDependency, &task.waits_for, None);
        }
        if task.state() < TaskState::Running && !error.is_empty() {
            let awaits_volume_operation = waits_for_volume_operation(self.view, task);
            return Finding::new(
                if awaits_volume_operation { ServiceOutcome::Working } else { ServiceOutcome::Stalled },
                error,
                None,
            );
        }
        let mut blobs = followed_blobs(self.view, &self.service.spec).filter(|_| task.is_running_as_desired());
        let unconfirmed = blobs
            .find(|blob| received_at_ns(task, blob).is_none())
            .map(|blob| (format!("{} {}", blob.kind, blob.name()), blob.meta.updated_at_ns))
            .or_else(|| self.awaits_limits(task).then(|| ("limits".to_owned(), self.service.meta.updated_at_ns)));
        if let Some((change, since_ns)) = unconfirmed {
            let cause = format!("node {} has not applied the new {change}", self.view.node_name(&task.node_id));
            let cause = if error.is_empty() { cause } else { format!("{cause}: {error}") };
            let is_late = self.has_elapsed(since_ns, IN_PLACE_REPORT_NS);
            return Finding::new(if is_late { ServiceOutcome::Stalled } else { ServiceOutcome::Working }, cause, None);
        }
        // The service has returned to the spec of this ended task, and the slot's next attempt has yet to be created.
        let has_replaced_it =
            |other: &&Task| other.creation_order_key() > task.creation_order_key() && other.spec != task.spec;
        if !task.is_desired_to_run() && self.slot_tasks(task).iter().any(has_replaced_it) {
            return Finding::new(ServiceOutcome::Working, "replacing tasks", None);
        }
        let mut failed_tasks = Vec::from_iter(task.attempts(self.slot_tasks(task)).filter(|it| exited_by_itself(it)));
        if failed_tasks.last().is_some_and(|last_run| last_run.has_done_its_work()) {
            // Its next run is under way.
            self.has_elapsed(self.now_ns, SECOND_NS);
            return Finding::new(ServiceOutcome::Working, describe_activity(task), Some(task));
        }
        failed_tasks.retain(|it| !it.has_done_its_work());
        let reason = failed_tasks.last().map_or("see `skep service events`", |last_failure| last_failure.end_reason());
        if self.restarts_endlessly(task, failed_tasks.len()) {
            let cause = format!("its tasks keep failing: {reason}");
            let crash_loop = Finding::new(ServiceOutcome::Stalled, cause, failed_tasks.last().copied());
            return Finding { kind: ReleaseFailureKind::TasksFailed, ..crash_loop };
        }
        // A task that is only watched for new content has long recovered from the failures before it.
        let is_stable = task.is_running_as_desired()
            && self.has_elapsed(task.status.running_at_ns, self.service.monitor_period_ns(false));
        match failed_tasks.last().filter(|_| !is_stable || !self.slot_state(task).is_serving()) {
            Some(last_failure) => {
                Finding::new(ServiceOutcome::Working, format!("a task has failed: {reason}"), Some(last_failure))
            }
            None => Finding::new(ServiceOutcome::Working, describe_activity(task), Some(task)),
        }
    }

    fn slot_tasks(&self, task: &Task) -> &[&'a Task] {
        self.tasks_by_slot.get(&task.task_slot()).map_or(&[], Vec::as_slice)
    }

    fn slot_state(&mut self, task: &Task) -> SlotState {
        let state = SlotState::of(task, self.slot_tasks(task), self.now_ns);
        // A slot recovers as time passes, without a change in the store.
        if state.is_crash_loop() || task.is_running_as_desired() && !state.is_serving() {
            self.has_elapsed(self.now_ns, SECOND_NS);
        }
        state
    }

    /// Whether the slot's restarts count as time without progress.
    fn restarts_endlessly(&mut self, task: &Task, exit_count: usize) -> bool {
        let policy = task.spec.restart_policy();
        if self.service.spec.mode.is_job() && policy.max_attempts > 0 && policy.window_ns == 0 {
            return false;
        }
        // The wait must also end if the exits are no failures, or if the task history is too short to show a crash loop.
        let history_limit = self.view.cluster().map_or(HISTORY_DEFAULT, |cluster| cluster.history_limit());
        let retained_count = u64::try_from(history_limit).map_or(u64::MAX, |limit| limit.saturating_sub(1));
        let awaits_restart = task.has_exited() || task.desired_state == TaskState::Ready && task.not_before_ns != 0;
        self.slot_state(task).is_crash_loop()
            || awaits_restart && exit_count as u64 >= retained_count.min(CRASH_LOOP_FAILURES)
    }

    /// Whether `period_ns` has passed since `since_ns`. If not, schedules another check for the end of the period. A `since_ns` that is a
    /// full period or more in the future indicates a wrong clock, and counts as elapsed.
    fn has_elapsed(&mut self, since_ns: i64, period_ns: i64) -> bool {
        let period_elapsed = self.now_ns.saturating_sub(since_ns).saturating_abs() >= period_ns;
        if !period_elapsed {
            self.recheck_at_ns = self.recheck_at_ns.into_iter().chain([since_ns.saturating_add(period_ns)]).min();
        }
        period_elapsed
    }
}

/// Names the running tasks of a service that do not have its spec, such as those on a paused node, and those on a node that cannot get the
/// secrets and configs which have changed in place since `since_ns`.
pub(super) fn describe_other_versions(view: &View, service: &Service, since_ns: i64) -> Option<String> {
    const NAMED_MAX: usize = 5;
    let describe = |task: &Task| {
        let reason = match view.node_of(task)? {
            node if node.is_down() => ", which is down",
            // It gets no more requests, and ends within its grace period.
            _ if !task.is_desired_to_run() => return None,
            node if !node.may_take_tasks() => ", which takes no new tasks",
            _ => "",
        };
        Some(format!("{} (on {}{reason})", task.slot_name(), view.node_name(&task.node_id)))
    };
    let has_new_content = followed_blobs(view, &service.spec).any(|blob| blob.meta.updated_at_ns >= since_ns);
    let is_outdated = |task: &Task| {
        view.is_task_outdated(service, task)
            || has_other_limits(task)
            || followed_blobs(view, &service.spec).any(|blob| received_at_ns(task, blob).is_none())
            || has_new_content && view.node_of(task).is_some_and(|node| node.is_down())
    };
    let tasks = view.tasks_of_service(&service.id).filter(|it| it.state() == TaskState::Running && is_outdated(it));
    let mut names = Vec::from_iter(tasks.filter_map(|task| describe(task)));
    if let count @ 1.. = names.len().saturating_sub(NAMED_MAX) {
        names.splice(NAMED_MAX.., [format!("and {count} more")]);
    }
    (!names.is_empty()).then(|| format!("another version still runs in {}", names.join(", ")))
}

/// Whether a task runs, and its node has last confirmed limits that are not those of its spec.
fn has_other_limits(task: &Task) -> bool {
    let applied = &task.status.details.applied_limits;
    task.is_running_as_desired() && !applied.is_empty() && *applied != task.spec.resources.limits_key()
}

pub(super) fn exited_by_itself(task: &Task) -> bool {
    task.has_exited() && !task.was_ended_by_platform()
}

pub(crate) fn waits_for_volume_operation(view: &View, task: &Task) -> bool {
    view.operations()
        .filter(|operation| operation.holds_tasks())
        .any(|operation| operation.nodes().any(|node| operation.has_any_volume(&task.volume_names(view.node(node)))))
}

fn describe_activity(task: &Task) -> &str {
    match task.state() {
        TaskState::Running if task.job_iteration.is_some() => "the job is running",
        TaskState::Running => "verifying that tasks are stable",
        _ if !task.waits_out.is_empty() => &task.waits_out,
        _ if task.awaits_first_health_check() => "a task has started, but is not healthy yet",
        TaskState::Preparing => "preparing a task's image and container",
        TaskState::Ready if task.desired_state == TaskState::Ready => "waiting for an old task to stop",
        _ => "starting tasks",
    }
}
