//! Problems of service updates and stack releases.

use skep_cluster_api::{Release, ReleaseFailure, ReleaseStage, ReleaseState, ServiceOutcome};
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{TaskReason, UpdateState, UpdateStatus};

use super::evaluation::stack_of;
use super::remedy::node_remedy;
use super::subject::Subject;
use super::{Context, Evaluation, Object};
use crate::releases::history::is_stack_removed;

const RELEASE_IDLE_NS: i64 = 30 * skep_common::duration::SECOND_NS;

pub(super) fn check_service(checked_service: &Subject<'_>, evaluation: &mut Evaluation) {
    let (service, name, problem_object) =
        (checked_service.service, checked_service.service.name(), Object::service(checked_service.service));
    let failing_object = checked_service.failing_object();
    if let Some(task) = checked_service.tasks.iter().find(|it| {
        it.is_running_as_desired()
            && matches!(it.error_reason(), Some(TaskReason::SettingsNotUpdated | TaskReason::FilesNotUpdated))
    }) {
        evaluation.add(
            Kind::UpdateFailed,
            problem_object,
            format!("task {}: {}", task.id, task.status.err),
            checked_service.remedy(),
        );
    }
    let Some(status) = &service.update_status else { return };
    if service.phase().is_active() {
        evaluation.mark_unknown(Kind::UpdateFailed, problem_object.id);
        let (outcome, cause) = checked_service.verdict();
        let stall_cause = (outcome == ServiceOutcome::Stalled).then(|| cause.to_owned());
        if let Some(cause) =
            stall_cause.or_else(|| checked_service.tasks.iter().find_map(|task| checked_service.obstacle(task)))
        {
            let awaited_node = checked_service.tasks.iter().find_map(|task| checked_service.awaited_node(task));
            let remedy = awaited_node.map_or_else(|| checked_service.remedy(), |node| node_remedy(node).into());
            evaluation.add(Kind::UpdateWaiting, failing_object, cause, remedy).caused_by_node =
                awaited_node.map(|node| node.id.to_string()).unwrap_or_default();
        }
    }
    let (problem_kind, remedy) = match status.state {
        UpdateState::Paused | UpdateState::RollbackPaused => (Kind::UpdateFailed, checked_service.remedy()),
        UpdateState::RollbackStarted | UpdateState::RollbackCompleted if is_open_rollback(checked_service, status) => {
            let remedy = match checked_service.context.view.latest_release(stack_of(service)) {
                Some(release) if release.failure.is_some() => checked_service.context.release_remedy(release),
                _ => format!("to keep the version that runs again, run `skep service update {name}`").into(),
            };
            (Kind::UpdateFailed, remedy)
        }
        UpdateState::Canary
            if checked_service.context.age_ns(status.started_at_ns)
                >= checked_service.context.view.problem_threshold_ns(Kind::UpdateWaiting) =>
        {
            (
                Kind::UpdateWaiting,
                format!("check the canary, and run `skep service promote {name}`; `service abort` undoes it").into(),
            )
        }
        _ => return,
    };
    evaluation.add(problem_kind, failing_object, &status.message, remedy).since_ns = status.started_at_ns;
}

/// Whether the rollback was automatic, and no release of the service's stack has succeeded since.
fn is_open_rollback(checked_service: &Subject<'_>, status: &UpdateStatus) -> bool {
    let releases = checked_service.context.view.releases_of(stack_of(checked_service.service));
    status.details.rollback_cause.is_some()
        && !releases.iter().any(|stack_release| {
            stack_release.state() == ReleaseState::Succeeded && stack_release.started_at_ns > status.started_at_ns
        })
}

/// Reports a release whose remaining steps wait while none of its services is changing.
fn check_waiting_release(context: Context<'_>, release: &Release, evaluation: &mut Evaluation) {
    let in_stage = |stage| release.services.iter().find(|entry| entry.stage() == stage);
    // A job that hangs is a problem of its own.
    let runs_job = release.services.iter().any(|it| context.view.running_job_tasks(&it.service_id).next().is_some());
    let is_idle = !runs_job && in_stage(ReleaseStage::Applied).or(in_stage(ReleaseStage::Canary)).is_none();
    let is_old = context.age_ns(release.started_at_ns) > RELEASE_IDLE_NS;
    if let Some(entry) = in_stage(ReleaseStage::Waiting).filter(|_| is_idle && is_old) {
        let cause = format!("release {} does not continue: {} {}", release.number, entry.name, entry.message);
        let remedy = format!("repair what it waits for, which `skep stack ps {}` shows", release.stack);
        evaluation.add(Kind::UpdateWaiting, Object::stack(&release.stack), cause, remedy);
    }
}

pub(super) fn check_releases(context: Context<'_>, evaluation: &mut Evaluation) {
    let describe_failure = |failure: &ReleaseFailure| match failure.service.as_str() {
        "" => failure.cause.clone(),
        service => format!("{service}: {}", failure.cause),
    };
    for release in context.view.latest_releases() {
        let stack = &release.stack;
        let outcome = match release.state() {
            ReleaseState::Succeeded | ReleaseState::Superseded => continue,
            ReleaseState::Running => {
                evaluation.mark_unknown(Kind::ReleaseFailed, stack);
                check_waiting_release(context, release, evaluation);
                continue;
            }
            _ if is_stack_removed(context.view, release) => continue,
            ReleaseState::Failed => "failed",
            ReleaseState::RollingBack => "failed, and is being rolled back",
            ReleaseState::RolledBack => "failed, and was rolled back",
        };
        let mut cause = format!("release {} {outcome}", release.number);
        cause.extend(release.failure.iter().map(|failure| format!(": {}", describe_failure(failure))));
        cause.extend(
            release.rollback_failure.iter().map(|it| format!("; its rollback failed too: {}", describe_failure(it))),
        );
        let service = release.failure.as_ref().and_then(|it| context.view.services().get(it.service_id.as_str()));
        let service = service.map(AsRef::as_ref).filter(|service| stack_of(service) == stack);
        let object = Object::stack(stack).of_service(service);
        let problem = evaluation.add(Kind::ReleaseFailed, object, cause, context.release_remedy(release));
        problem.since_ns = release.ended_at_ns;
        // The task may have been removed with its release, but its node keeps the log.
        problem.task_id = release.failure.as_ref().map(|failure| failure.task_id.clone()).unwrap_or_default();
    }
}
