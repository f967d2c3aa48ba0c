//! Scheduled (cron) jobs. The time of the next run is committed together with the start of the last, so a new leader
//! neither skips nor repeats a run. A run that could not start in time is recorded as missed.

use skep_common::duration::SECOND_NS;

use super::{Context, task};
use crate::api::StoreAction;
use crate::model::calendar::Calendar;
use crate::model::{Overlap, Service, Task, TaskSlot, TaskState};
use crate::reconciler::{Decision, IdSource};
use crate::store::update;

/// The most that a run may start late, for example after a leader failure. Beyond that it is missed.
const START_DEADLINE_NS: i64 = 300 * SECOND_NS;
/// A larger skew between two managers' clocks means that one of them is wrong.
const CLOCK_ERROR_MAX_NS: i64 = 3600 * SECOND_NS;
/// Pause before this leader tries again to read its time zones.
const RETRY_NS: i64 = 60 * SECOND_NS;

/// Starts a scheduled service's due run. Returns false if none is due.
pub(crate) fn start_due_run(
    context: &Context<'_>,
    service: &Service,
    ids: IdSource<'_>,
    decision: &mut Decision,
) -> bool {
    let (Some(schedule), Some(status)) = (&service.spec.schedule, service.job_status) else { return false };
    let now_ns = context.now_ns;
    let planned_ns = status.next_execution_ns;
    // What was planned by a clock that went wrong is wrong, too, whether or not that has started a run.
    let is_wrong = status.last_execution_ns.max(service.meta.updated_at_ns) > now_ns + CLOCK_ERROR_MAX_NS;
    if now_ns < planned_ns && !is_wrong {
        decision.schedule_wakeup(planned_ns);
        return false;
    }
    let calendar = match Calendar::new(schedule) {
        Ok(calendar) => calendar,
        Err(error) => {
            tracing::error!(service = service.name(), %error, "cannot compute the time of the next run");
            decision.schedule_wakeup(now_ns + RETRY_NS);
            return false;
        }
    };
    let due =
        DueRuns::compute(&calendar, if is_wrong { calendar.next_run_after(now_ns) } else { Some(planned_ns) }, now_ns);
    let mut started = service.clone();
    let mut unit = Vec::new();
    let mut miss = |due_ns: i64, until_ns: i64, reason: &str| {
        let has_more = calendar.next_run_after(due_ns).is_some_and(|next| next < until_ns);
        let more =
            if has_more { format!(", and each time before {}", calendar.format_time(until_ns)) } else { String::new() };
        let reason = format!("due at {}{more}: {reason}", calendar.format_time(due_ns));
        unit.push(create_missed_run_task(context, service, due_ns, &reason, &mut *ids));
    };
    if !is_wrong && due.run != Some(planned_ns) {
        miss(planned_ns, due.run.unwrap_or(now_ns), "no manager led the swarm to start it");
    }
    match due.run {
        Some(due_ns) if schedule.overlap == Overlap::Forbid && context.view.has_job_run_in_progress(service) => {
            miss(due_ns, due_ns, "the last run was not over");
        }
        Some(_) => started.start_job(now_ns),
        None => {}
    }
    let status = started.job_status.get_or_insert_default();
    status.next_execution_ns = due.next;
    status.last_execution_ns = status.last_execution_ns.min(now_ns);
    unit.insert(0, update(started));
    decision.changes.push(unit);
    true
}

/// The runs of a schedule that are due at a given time.
#[derive(Debug, PartialEq, Eq)]
struct DueRuns {
    /// The scheduled time of the run to start.
    run: Option<i64>,
    /// The next scheduled time in the future.
    next: i64,
}

impl DueRuns {
    /// `first` is the earliest scheduled time not yet processed.
    fn compute(calendar: &Calendar, first: Option<i64>, now_ns: i64) -> Self {
        let in_time = now_ns - START_DEADLINE_NS;
        let mut next = first.filter(|first| *first > in_time).or_else(|| calendar.next_run_after(in_time));
        let mut run = None;
        while let Some(time) = next.filter(|time| *time <= now_ns) {
            run = Some(time);
            next = calendar.next_run_after(time);
        }
        Self { run, next: next.unwrap_or(i64::MAX) }
    }
}

/// Records a missed run as a task that has already ended.
fn create_missed_run_task(
    context: &Context<'_>,
    service: &Service,
    due_ns: i64,
    reason: &str,
    ids: IdSource<'_>,
) -> StoreAction {
    let mut trace = task::new_task_for_slot(context, service, &TaskSlot::Slot(1), false, ids);
    trace.job_iteration = None;
    trace.desired_state = TaskState::Shutdown;
    trace.status.state = TaskState::Missed;
    trace.status.timestamp_ns = due_ns;
    trace.status.message = "missed".into();
    reason.clone_into(&mut trace.status.err);
    task::create_task_action(trace)
}

/// Marks as missed a task that was still unassigned when the next run was due.
pub(crate) fn mark_task_missed(task: &Task, now_ns: i64) -> StoreAction {
    let mut missed = task.with_later_state(TaskState::Missed, "missed", now_ns).unwrap_or_else(|| task.clone());
    let reason = if task.status.err.is_empty() { "no suitable node" } else { &task.status.err };
    missed.status.err = format!("not started before the next run was due: {reason}");
    missed.desired_state = TaskState::Shutdown;
    update(missed)
}
