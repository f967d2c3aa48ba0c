//! Problems of jobs, and of the runs of cron jobs.

use std::collections::BTreeSet;

use skep_cluster_api::{JobRun, ServiceOutcome};
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{Service, Task, TaskState};
use skep_cluster_store::runs::list_job_runs;
use skep_common::duration::SECOND_NS;

use super::evaluation::stack_of;
use super::remedy::{describe_wait, node_remedy};
use super::subject::Subject;
use super::summary::{State, Summary};
use super::{Context, Evaluation, OVERDUE_NS, Object, describe_duration};

/// A cron job has failed when this many runs in a row were stopped, as when each hangs until the next replaces it.
const STOPPED_RUNS_LIMIT: usize = 3;
/// A cron job is hung when this many runs have started since the last result, and are still running.
const UNFINISHED_RUNS_LIMIT: usize = 4;
/// How long to wait for a replacement run after a job's run was stopped, before reporting that run as interrupted.
const NEXT_RUN_GRACE_NS: i64 = 10 * SECOND_NS;
/// A run that is shorter than this may always cause the next to be skipped.
const OVERLAP_GRACE_NS: i64 = 120 * SECOND_NS;
/// How long a new job may keep failing and retrying.
const RETRY_GRACE_NS: i64 = 120 * SECOND_NS;

pub(super) fn check(service_context: &Subject<'_>, evaluation: &mut Evaluation) -> Summary {
    let (service, affected_object) = (service_context.service, Object::service(service_context.service));
    let is_cron = service.spec.schedule.is_some();
    let active_tasks =
        || service_context.tasks.iter().copied().filter(|task| task.is_desired_to_run() && !task.has_completed());
    let job_failure =
        if is_cron { check_runs(service_context, evaluation) } else { check_outcome(service_context, evaluation) };
    // A job with a limited number of attempts counts as failed only after its last attempt.
    let retries_forever = |task: &&Task| task.spec.restart.is_none_or(|it| it.max_attempts == 0 || it.window_ns > 0);
    // A new job may wait for its database in this way.
    let is_past_its_start = service_context.context.age_ns(service.meta.created_at_ns) > RETRY_GRACE_NS;
    let find_crash_loop = || {
        active_tasks()
            .filter(|task| is_past_its_start && retries_forever(task))
            .find_map(|task| service_context.failures.crash_loop(service_context.context, task))
    };
    if let Some((cause, since_ns)) = job_failure.or_else(|| Some((find_crash_loop()?, 0))) {
        let repair =
            format!("{}, and run `skep service update --force {}`", service_context.diagnosis(), service.name());
        // The last change of a job that is in no stack is usually its next run, and no version to go back from.
        let remedy = match stack_of(service) {
            "" => repair.into(),
            _ => service_context.context.service_remedy(service, &repair),
        };
        evaluation.add(Kind::JobFailed, service_context.failing_object(), &cause, remedy).since_ns = since_ns;
        return Summary::new(State::Failed, &cause);
    }
    let blocking_cause = match (active_tasks().next(), service_context.verdict()) {
        (Some(_), _) => active_tasks()
            .find_map(|task| service_context.obstacle(task).or_else(|| describe_hang(service_context, task))),
        (None, _) if is_cron => return Summary::new(State::Scheduled, &describe_schedule(service)),
        (None, _) if service_context.is_run_skipped() => {
            return Summary::new(State::Stopped, "a rollback does not run it");
        }
        (None, (ServiceOutcome::Converged, _)) => return Summary::new(State::Completed, ""),
        (None, (ServiceOutcome::Stalled, cause)) => Some(cause.to_owned()),
        (None, _) => service_context.missing_tasks_cause(last_change_ns(service_context)),
    };
    if let Some(cause) = &blocking_cause {
        match active_tasks().find_map(|task| service_context.awaited_node(task)) {
            Some(node) => {
                let problem = evaluation.add(Kind::JobWaiting, affected_object, describe_wait(node), node_remedy(node));
                problem.caused_by_node = node.id.to_string();
            }
            None => {
                let object = affected_object.with_log_of(active_tasks().next());
                evaluation.add(Kind::JobWaiting, object, cause, service_context.diagnosis());
            }
        }
    }
    let state = if active_tasks().any(Task::is_running_as_desired) { State::Running } else { State::Starting };
    Summary::new(state, &blocking_cause.unwrap_or_default())
}

fn describe_schedule(service: &Service) -> String {
    let cron = service.spec.schedule.as_ref().map_or("", |schedule| &schedule.cron);
    let next_ns = service.job_status.map(|status| status.next_execution_ns).filter(|next_ns| *next_ns != 0);
    let next = next_ns.and_then(|next_ns| jiff::Timestamp::from_nanosecond(next_ns.into()).ok());
    format!("schedule {cron}{}", next.map(|time| format!(", next run at {time:.0}")).unwrap_or_default())
}

/// Describes a task that has run ten times as long as the longest completed run or, if there is none, beyond the threshold.
fn describe_hang(subject: &Subject<'_>, task: &Task) -> Option<String> {
    let completed = subject.tasks.iter().filter(|other| other.has_completed() && other.spec == task.spec);
    let usual_ns = completed.map(|other| other.run_time_ns()).max();
    let limit_ns = usual_ns.map_or(subject.context.view.problem_threshold_ns(Kind::JobWaiting), |usual_ns| {
        usual_ns.saturating_mul(10).saturating_add(OVERDUE_NS)
    });
    let run_ns = subject.context.age_ns(task.status.running_at_ns);
    let usual =
        usual_ns.map(|it| format!(", and earlier ones took {} at most", describe_duration(it))).unwrap_or_default();
    (task.is_running_as_desired() && run_ns > limit_ns)
        .then(|| format!("its task has run for {}{usual}", describe_duration(run_ns)))
}

fn last_change_ns(service_context: &Subject<'_>) -> i64 {
    service_context.tasks.iter().map(|task| task.applied_at_ns()).max().unwrap_or(0)
}

/// Why and when a job without a schedule has failed.
fn check_outcome(service_context: &Subject<'_>, evaluation: &mut Evaluation) -> Option<(String, i64)> {
    let (outcome, cause) = service_context.verdict();
    if outcome != ServiceOutcome::Converged {
        evaluation.mark_unknown(Kind::JobFailed, &service_context.service.id);
    }
    (outcome == ServiceOutcome::Failed).then(|| (cause.to_owned(), last_change_ns(service_context)))
}

/// Whether unfinished runs are accumulating. Runs may overlap by design, so the oldest must also have taken twice as long as any completed
/// run.
fn are_runs_piling_up(service_context: &Subject<'_>, runs: &[JobRun]) -> bool {
    let runs_in_state = |state: TaskState| runs.iter().filter(move |run| run.state() == state);
    let last_result_ns =
        runs_in_state(TaskState::Complete).chain(runs_in_state(TaskState::Failed)).map(|run| run.ended_ns).max();
    let longest_ns = runs_in_state(TaskState::Complete).map(|run| run.ended_ns.saturating_sub(run.started_ns)).max();
    let running_tasks = service_context.tasks.iter().filter(|task| task.is_running_as_desired());
    let iterations = BTreeSet::from_iter(running_tasks.map(|task| task.job_iteration));
    let unfinished_runs = Vec::from_iter(
        runs.iter().filter(|run| Some(run.started_ns) > last_result_ns && iterations.contains(&run.iteration)),
    );
    unfinished_runs.len() >= UNFINISHED_RUNS_LIMIT
        && unfinished_runs.iter().any(|run| Some(service_context.context.age_ns(run.started_ns) / 2) > longest_ns)
}

/// Whether a run was skipped for one that was still running, and has taken no longer than the job's runs may.
fn gave_way_to_usual_run(context: Context<'_>, skipped: &JobRun, runs: &[JobRun]) -> bool {
    let earlier = || runs.iter().filter(|run| run.started_ns < skipped.started_ns && run.state() != TaskState::Missed);
    let end_ns = |run: &JobRun| if run.state() == TaskState::Running { context.now_ns } else { run.ended_ns };
    let duration_ns = |run: &JobRun| end_ns(run).saturating_sub(run.started_ns);
    let usual_ns = earlier().skip(1).filter(|run| run.state() == TaskState::Complete).map(duration_ns).max();
    let limit_ns = usual_ns.unwrap_or(0).saturating_mul(2).max(OVERLAP_GRACE_NS);
    earlier().next().is_some_and(|run| end_ns(run) >= skipped.started_ns && duration_ns(run) < limit_ns)
}

/// Whether the job run was stopped by something other than a service update, for example by draining its node.
fn was_interrupted(subject: &Subject<'_>, run: &JobRun) -> bool {
    let mut tasks = subject.tasks.iter().filter(|task| task.job_iteration == run.iteration);
    run.state() == TaskState::Shutdown
        && subject.context.age_ns(run.ended_ns) >= NEXT_RUN_GRACE_NS
        && tasks.all(|task| task.state() > TaskState::Running && task.spec_version == subject.service.spec_version)
}

/// Reports a skipped or interrupted run. Returns why and when the last run with a result has failed.
fn check_runs(service_context: &Subject<'_>, evaluation: &mut Evaluation) -> Option<(String, i64)> {
    let (context, affected_object) = (service_context.context, Object::service(service_context.service));
    let runs = list_job_runs(context.view, service_context.service);
    let remedy = || {
        format!(
            "let the run end that `skep service ps --no-trunc {}` shows; `--overlap replace` stops a run that hangs",
            service_context.service.name()
        )
    };
    let due_ns = service_context.service.job_status.map_or(0, |status| status.next_execution_ns);
    if due_ns != 0 && context.now_ns.saturating_sub(due_ns) > OVERDUE_NS {
        evaluation
            .add(Kind::JobMissed, affected_object, "the leader has not started a run that is due", remedy())
            .since_ns = due_ns;
    }
    match runs.iter().find(|run| run.state() != TaskState::Running) {
        Some(run) if run.state() == TaskState::Missed && !gave_way_to_usual_run(context, run, &runs) => {
            evaluation
                .add(Kind::JobMissed, affected_object, format!("a run was skipped: {}", run.err), remedy())
                .since_ns = run.started_ns;
        }
        Some(run) if runs.first() == Some(run) && was_interrupted(service_context, run) => {
            let remedy = format!("run `skep service update --force {}`", service_context.service.name());
            let task = service_context.tasks.iter().find(|task| task.job_iteration == run.iteration);
            let drained = task.and_then(|task| context.view.node_of(task)).filter(|node| !node.may_keep_tasks());
            let problem = evaluation.add(
                Kind::JobMissed,
                affected_object,
                "the last run was stopped before it completed",
                remedy,
            );
            (problem.since_ns, problem.caused_by_node) =
                (run.ended_ns, drained.map(|it| it.id.to_string()).unwrap_or_default());
        }
        Some(_) => {}
        None => evaluation.mark_unknown(Kind::JobMissed, affected_object.id),
    }
    let runs_without_result =
        runs.iter().take_while(|run| !matches!(run.state(), TaskState::Complete | TaskState::Failed));
    if runs_without_result.filter(|run| run.state() == TaskState::Shutdown).count() >= STOPPED_RUNS_LIMIT {
        return Some((format!("the last {STOPPED_RUNS_LIMIT} runs were stopped before they completed"), 0));
    }
    if are_runs_piling_up(service_context, &runs) {
        return Some((format!("its runs pile up: {UNFINISHED_RUNS_LIMIT} or more are running, and none ends"), 0));
    }
    let Some(last_finished_run) =
        runs.iter().find(|run| matches!(run.state(), TaskState::Complete | TaskState::Failed))
    else {
        evaluation.mark_unknown(Kind::JobFailed, affected_object.id);
        return None;
    };
    // Fall back to the tasks' errors, because a run whose task was rejected has no error of its own.
    let tasks = service_context.tasks.iter().filter(|task| task.job_iteration == last_finished_run.iteration);
    let mut errors = std::iter::once(&last_finished_run.err).chain(tasks.map(|task| &task.status.err));
    let error = errors.find(|error| !error.is_empty()).map_or("its task gave no reason", String::as_str);
    (last_finished_run.state() == TaskState::Failed)
        .then(|| (format!("the last run failed: {error}"), last_finished_run.ended_ns))
}
