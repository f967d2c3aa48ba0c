//! Service start order: admits a spec when its `--after` conditions are met, and decides what runs until then.
//!
//! **Invariant:** no task starts with a spec that is not admitted. A running service continues with its previous spec, and never waits to
//! replace a task. For any other service, tasks are prepared but held back from starting.

use skep_cluster_api::StoreAction;
use skep_cluster_model::{
    Dependency, Mode, Phase, Service, Task, TaskReason, TaskState, UPDATE_IN_PROGRESS, UpdateDetails,
    UpdateFailureAction, UpdateState, UpdateStatus,
};
use skep_cluster_store::{AdmissionState, View};

use super::conditions::{
    ANY_VERSION, CANNOT_START, Condition, check_dependency, find_dependency, is_rolled_back_since, rollback_cause,
};
use super::{Context, update};

/// Which of a service's tasks may start in this reconciliation pass, given its `--after` dependencies.
#[derive(Debug, Default)]
pub(super) struct StartOrder {
    /// A copy of the service with its previous spec. New tasks are created from it while the current spec waits for its `--after`
    /// dependencies.
    pub stand_in: Option<Service>,
    /// Why the service's new tasks must wait before they start.
    pub hold_reason: Option<(TaskReason, String)>,
    /// The store action that records that the spec's `--after` conditions were met, so that it may run.
    pub admission: Option<StoreAction>,
    /// The service with a new update status.
    pub changed: Option<Service>,
}

impl StartOrder {
    pub(super) fn for_service(context: &Context<'_>, service: &Service) -> Self {
        let view = context.view;
        let admission_state = view.admission(service);
        if admission_state == AdmissionState::Admitted {
            return Self::admitted(view, service);
        }
        let keeps_previous = admission_state == AdmissionState::Withheld && keeps_previous_spec(view, service);
        let is_rolling_update = keeps_previous && !service.spec.mode.is_job();
        if is_rolling_update && service.phase() == Phase::Paused && !continues_later(service) {
            return Self::withheld(view, service, None);
        }
        let release_hold = (admission_state == AdmissionState::Never).then(|| view.release_hold_reason(service));
        let condition = match (check_all_dependencies(view, service, is_rolling_update), release_hold.flatten()) {
            (Condition::Met, Some(reason)) => Condition::Waiting(reason.to_owned()),
            (condition, _) => condition,
        };
        match condition {
            Condition::Met => Self::admitted(view, service),
            Condition::Waiting(reason) if is_rolling_update => {
                Self::withheld(view, service, Some(with_waiting_status(context, service, &reason)))
            }
            Condition::Failed(cause) if is_rolling_update => {
                Self::withheld(view, service, Some(with_failed_status(context, service, &cause)))
            }
            _ if keeps_previous => Self::withheld(view, service, None),
            condition => Self { hold_reason: to_hold_reason(condition), ..Self::default() },
        }
    }

    fn admitted(view: &View, service: &Service) -> Self {
        let needs_record =
            !service.spec.after.is_empty() && !service.is_one_time_job() && view.current_admission(service).is_none();
        Self {
            stand_in: None,
            hold_reason: fresh_start_hold_reason(view, service),
            admission: needs_record.then(|| view.admit_spec(service)),
            changed: without_dependency_status(service),
        }
    }

    fn withheld(view: &View, service: &Service, updated_service: Option<Service>) -> Self {
        let admitted_service = view.admitted_service(service).into_owned();
        Self {
            hold_reason: fresh_start_hold_reason(view, &admitted_service),
            stand_in: Some(admitted_service),
            admission: None,
            changed: updated_service.filter(|updated_service| updated_service.update_status != service.update_status),
        }
    }

    /// Makes a new task wait if its service has an unmet dependency.
    pub(super) fn hold_task_for_dependencies(&self, task: Task) -> Task {
        match &self.hold_reason {
            Some((reason, text)) => Task { desired_state: TaskState::Ready, ..task }.with_waits_for(*reason, text),
            None => task,
        }
    }
}

/// Returns whether the service keeps running its previous spec while the new spec waits for its `--after` dependencies. It does not if the
/// user has scaled the service to zero (for example, for a migration) or has forced a scheduled job to run with the new spec.
fn keeps_previous_spec(view: &View, service: &Service) -> bool {
    if service.spec.schedule.is_none() {
        return service.dependency_wait().is_some()
            || service.phase() == Phase::Paused
            || !is_scaled_to_zero(view, service);
    }
    let force_update_count = service.spec.task.force_update;
    let is_forced_update = service
        .previous_spec
        .as_ref()
        .is_some_and(|previous_spec| previous_spec.task.force_update < force_update_count);
    // Detect whether the job run that a forced update triggered is over. It is over if a task was created after the update but belongs to
    // an earlier run than the current one.
    let is_earlier_run = |task: &Task| {
        task.created_at_version >= service.spec_version
            && task.job_iteration.is_some()
            && task.job_iteration != service.job_iteration()
    };
    !is_forced_update || view.tasks_of_service(&service.id).any(|task| is_earlier_run(task))
}

/// Whether a replicated service has zero replicas, or has started no task since it was scaled up from zero.
fn is_scaled_to_zero(view: &View, service: &Service) -> bool {
    let Mode::Replicated(replicas) = service.spec.mode else { return false };
    service.effective_replicas(replicas) == 0
        || view.admitted_tasks(service).all(|task| task.desired_state == TaskState::Remove)
}

/// Returns the unmet `--after` dependency, if any, as the reason to delay a scheduled job run or a scale-up from zero. These start new
/// tasks instead of replacing running ones, so dependencies are checked again even if they were met before. Dependencies on one-time jobs
/// are skipped, because such a job's current run may belong to a later version.
fn fresh_start_hold_reason(view: &View, service: &Service) -> Option<(TaskReason, String)> {
    let is_scaled_up = || {
        service.phase() == Phase::Idle
            && is_scaled_to_zero(view, service)
            && view.current_admission(service).is_none_or(|record| !record.is_rollback)
    };
    if service.spec.after.is_empty() || service.spec.schedule.is_none() && !is_scaled_up() {
        return None;
    }
    let should_check_dependency = |dependency: &&Dependency| {
        find_dependency(view, dependency).is_none_or(|required_service| !required_service.is_one_time_job())
    };
    service
        .spec
        .after
        .iter()
        .filter(should_check_dependency)
        .find_map(|dependency| to_hold_reason(check_dependency(view, dependency, ANY_VERSION)))
}

fn to_hold_reason(condition: Condition) -> Option<(TaskReason, String)> {
    match condition {
        Condition::Met => None,
        Condition::Waiting(text) => Some((TaskReason::DependencyPending, text)),
        Condition::Failed(cause) => Some((TaskReason::DependencyFailed, format!("{CANNOT_START}{cause}"))),
    }
}

/// Returns the first failed dependency condition, or else the first unmet one. Only a rolling update waits for a dependency's canary to be
/// promoted.
fn check_all_dependencies(view: &View, service: &Service, is_rolling_update: bool) -> Condition {
    if let Some(required_service) = find_rolled_back_dependency(view, service) {
        return Condition::Failed(rollback_cause(required_service));
    }
    let mut overall_condition = Condition::Met;
    for dependency in followed_dependencies(view, service) {
        let required_service = find_dependency(view, dependency);
        let accepts_old = !is_rolling_update
            && required_service.is_some_and(|required_service| required_service.unpromoted_canary_count().is_some());
        let since_version = if accepts_old { ANY_VERSION } else { service.update_start_spec_version() };
        match check_dependency(view, dependency, since_version) {
            Condition::Met => {}
            failed_condition @ Condition::Failed(_) => return failed_condition,
            unmet_condition => {
                match required_service.and_then(|required_service| inherited_failure(view, required_service)) {
                    Some(cause) => return Condition::Failed(cause.to_owned()),
                    None if overall_condition == Condition::Met => overall_condition = unmet_condition,
                    None => {}
                }
            }
        }
    }
    overall_condition
}

/// The dependencies that the service's new spec waits for, and fails with. If the update only gives secrets new values, these are the
/// running services that get them too. Otherwise, an unrelated failure would put a retired secret back.
fn followed_dependencies<'a>(view: &'a View, service: &'a Service) -> impl Iterator<Item = &'a Dependency> {
    let rotated_ids = rotated_secrets(service).filter(|_| view.admission(service) == AdmissionState::Withheld);
    service.spec.after.iter().filter(move |dependency| {
        let (Some(ids), Some(required)) = (&rotated_ids, find_dependency(view, dependency)) else { return true };
        !required.spec.mode.is_job() && required.spec.task.container.secrets.iter().any(|it| ids.contains(&&it.blob_id))
    })
}

/// The IDs of the secrets whose versions the service's update changes, if it changes nothing else in its tasks.
fn rotated_secrets(service: &Service) -> Option<Vec<&String>> {
    let (mut previous, mut rotated_ids) = (service.previous_spec.as_ref()?.task.clone(), Vec::new());
    for (old, new) in previous.container.secrets.iter_mut().zip(&service.spec.task.container.secrets) {
        if old.version != new.version {
            (old.version, old.in_place) = (new.version, new.in_place);
            rotated_ids.push(&new.blob_id);
        }
    }
    (!rotated_ids.is_empty() && previous == service.spec.task).then_some(rotated_ids)
}

/// Returns an `--after` dependency of `service` that has been rolled back since the current update of `service` started, if there is one.
fn find_rolled_back_dependency<'a>(view: &'a View, service: &Service) -> Option<&'a Service> {
    let since_version = service.update_start_spec_version();
    followed_dependencies(view, service).filter_map(|dependency| find_dependency(view, dependency)).find(
        |required_service| {
            is_rolled_back_since(required_service, since_version)
                || view.current_admission(required_service).is_some_and(|admission_record| {
                    admission_record.is_rollback && admission_record.spec_version > since_version
                })
        },
    )
}

/// The cause for which the tasks of a dependency cannot start, if one of its own dependencies has failed.
fn inherited_failure<'a>(view: &'a View, dependency: &'a Service) -> Option<&'a str> {
    let tasks = view.tasks_of_service(&dependency.id).filter(|task| task.is_desired_to_run());
    let mut current_tasks = tasks
        .filter(|task| task.job_iteration == dependency.job_iteration() && !view.is_task_outdated(dependency, task));
    let held_task = current_tasks.find(|task| task.waits_for_reason() == Some(TaskReason::DependencyFailed))?;
    Some(held_task.waits_for.trim_start_matches(CANNOT_START))
}

fn continues_later(service: &Service) -> bool {
    service.update_details().is_some_and(|details| details.resumes_by_itself)
}

/// Returns the service's `UpdateStatus` if an update is unfinished. Otherwise returns a new status whose start time is now.
fn current_status(context: &Context<'_>, service: &Service) -> UpdateStatus {
    service.update_status.clone().filter(|_| service.phase() != Phase::Idle).unwrap_or_else(|| UpdateStatus {
        started_at_ns: context.now_ns,
        since_version: service.spec_version,
        ..UpdateStatus::default()
    })
}

fn with_waiting_status(context: &Context<'_>, service: &Service, reason: &str) -> Service {
    let message = format!("{UPDATE_IN_PROGRESS}: {reason}");
    let details = UpdateDetails { dependency_wait: Some(reason.to_owned()), ..UpdateDetails::default() };
    let status = UpdateStatus { state: UpdateState::Updating, message, details, ..current_status(context, service) };
    Service { update_status: Some(status), ..service.clone() }
}

/// Returns the service with its update rolled back or paused because an `--after` dependency failed. The update is paused even with
/// `--update-failure-action continue`, because the new spec must not run without its dependency.
fn with_failed_status(context: &Context<'_>, service: &Service, cause: &str) -> Service {
    if service.spec.update.is_some_and(|config| config.failure_action == UpdateFailureAction::Rollback) {
        return update::start_automatic_rollback(context, service.clone(), &format!("because {cause}"), None);
    }
    let resumes_by_itself = find_rolled_back_dependency(context.view, service).is_none();
    let remedy =
        if resumes_by_itself { "It continues when that service recovers" } else { "`service update` resumes it" };
    let message = format!("update paused because {cause}. {remedy}, and `service rollback` cancels it");
    let details = UpdateDetails { resumes_by_itself, ..UpdateDetails::default() };
    let status = UpdateStatus { state: UpdateState::Paused, message, details, ..current_status(context, service) };
    Service { update_status: Some(status), ..service.clone() }
}

/// The service with its update resumed, if its status still shows the update as blocked by a dependency.
fn without_dependency_status(service: &Service) -> Option<Service> {
    let is_blocked = continues_later(service) || service.dependency_wait().is_some();
    let status =
        service.update_status.as_ref().filter(|_| is_blocked)?.clone().in_progress(service.has_rollback_status());
    Some(Service { update_status: Some(status), ..service.clone() })
}
