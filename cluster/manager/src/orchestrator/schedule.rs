//! Scheduled (cron) jobs. The time of the next run is committed together with the start of the last, so a new leader
//! neither skips nor repeats a run. A run that could not start in time is recorded as missed.

use skep_cluster_api::StoreAction;
use skep_cluster_model::calendar::timetable::{RECHECK_NS, Timetable};
use skep_cluster_model::{Overlap, Service, Task, TaskSlot, TaskState};
use skep_cluster_store::update;
use skep_common::duration::SECOND_NS;

use super::{Context, task};
use crate::reconciler::{Decision, IdSource};

/// The most that a run may start late, for example after a leader failure. Beyond that it is missed.
const START_DEADLINE_NS: i64 = 300 * SECOND_NS;
/// The largest clock skew between managers for which a scheduled job run is never repeated after a leader change. A larger difference is
/// treated as a wrong clock.
const CLOCK_ERROR_MAX_NS: i64 = 3600 * SECOND_NS;

/// Starts a scheduled service's due run. Returns false if none is due.
pub(crate) fn start_due_run(
    context: &Context<'_>,
    service: &Service,
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> bool {
    // Missed runs are recorded as tasks, in the same transaction as the next run time, so that a new leader neither repeats nor loses them.
    let (Some(schedule), Some(status)) = (&service.spec.schedule, service.job_status) else { return false };
    let now_ns = context.now_ns;
    let planned_ns = status.next_execution_ns;
    let recheck_ns = now_ns.saturating_add(RECHECK_NS);
    let timetable = match Timetable::from_schedule(schedule) {
        Ok(timetable) => timetable,
        Err(error) => {
            tracing::error!(service = service.name(), %error, "cannot compute the time of the next run");
            decision.schedule_wakeup(recheck_ns);
            return false;
        }
    };
    if now_ns < planned_ns
        && !timetable.skips_runs(planned_ns, now_ns, CLOCK_ERROR_MAX_NS)
        && status.last_execution_ns <= now_ns + CLOCK_ERROR_MAX_NS
    {
        decision.schedule_wakeup(planned_ns.min(recheck_ns));
        return false;
    }
    let due_run = timetable.last_due_run(planned_ns, now_ns, START_DEADLINE_NS);
    let mut updated_service = service.clone();
    let mut actions = Vec::new();
    let mut record_missed_run = |due_ns: i64, until_ns: i64, reason: &str| {
        let missed_multiple_runs = timetable.next_run_after(due_ns) < until_ns;
        let more_suffix = if missed_multiple_runs {
            format!(", and each time before {}", timetable.format_time(until_ns))
        } else {
            String::new()
        };
        let reason = format!("due at {}{more_suffix}: {reason}", timetable.format_time(due_ns));
        actions.push(create_missed_run_task(context, service, due_ns, &reason, &mut *ids));
    };
    if planned_ns <= now_ns && due_run != Some(planned_ns) {
        record_missed_run(planned_ns, due_run.unwrap_or(now_ns), "no manager led the swarm to start it");
    }
    match due_run {
        Some(due_ns) if schedule.overlap == Overlap::Forbid && context.view.has_job_run_in_progress(service) => {
            record_missed_run(due_ns, due_ns, "the last run was not over");
        }
        Some(_) => updated_service.start_job(now_ns),
        None => {}
    }
    let status = updated_service.job_status.get_or_insert_default();
    status.next_execution_ns = timetable.next_run_after(now_ns);
    status.last_execution_ns = status.last_execution_ns.min(now_ns);
    actions.insert(0, update(updated_service));
    decision.changes.push(actions);
    true
}

/// Records a missed run as a task that has already ended.
fn create_missed_run_task(
    context: &Context<'_>,
    service: &Service,
    due_ns: i64,
    reason: &str,
    ids: IdSource<'_>,
) -> StoreAction {
    let mut missed_task = task::new_task_for_slot(context, service, &TaskSlot::Slot(1), false, ids);
    missed_task.job_iteration = None;
    missed_task.desired_state = TaskState::Shutdown;
    missed_task.status.state = TaskState::Missed;
    missed_task.status.timestamp_ns = due_ns;
    missed_task.status.message = "missed".into();
    reason.clone_into(&mut missed_task.status.err);
    task::create_task_action(missed_task)
}

/// Marks as missed a task that was still unassigned when the next run was due.
pub(crate) fn mark_task_missed(task: &Task, now_ns: i64) -> StoreAction {
    let mut missed_task = task.with_later_state(TaskState::Missed, "missed", now_ns).unwrap_or_else(|| task.clone());
    let reason = if task.status.err.is_empty() { "no suitable node" } else { &task.status.err };
    missed_task.status.err = format!("not started before the next run was due: {reason}");
    missed_task.desired_state = TaskState::Shutdown;
    update(missed_task)
}
