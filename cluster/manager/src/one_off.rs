//! One-off tasks (`service run`): jobs with a single task that lives as long as its client's tunnel.
//!
//! The node starts the container when the client has attached, and stops it when the tunnel closes. The client then removes the
//! job. If the client has died, the leader does.

use skep_cluster_model::one_off::is_one_off;
use skep_cluster_model::{Service, TaskState};
use skep_cluster_store::{View, update};
use skep_common::duration::SECOND_NS;

use crate::reconciler::{Decision, IdSource, Reconciler};

/// How long a client has to read why its task ended.
const ENDED_GRACE_NS: i64 = 10 * SECOND_NS;
/// How long a one-off task may be unable to start before its job is removed. A connected client gives up earlier.
const BLOCKED_GRACE_NS: i64 = 120 * SECOND_NS;
const CLOCK_ERROR_NS: i64 = 5 * BLOCKED_GRACE_NS;

/// Removes the one-off jobs that their clients have left behind.
pub(crate) struct OneOffReaper;

impl Reconciler for OneOffReaper {
    fn name(&self) -> &'static str {
        "one-off"
    }

    fn decide(&mut self, view: &View, now_ns: i64, _: IdSource<'_>) -> Decision {
        let mut decision = Decision::default();
        let jobs = view.services().values().filter(|service| service.spec.mode.is_job() && !service.pending_delete);
        for job in jobs.filter(|job| is_one_off(&job.spec.annotations)) {
            match removal_time_ns(view, job) {
                // No grace period is that long, so a removal time that far in the future comes from a clock that was ahead.
                Some(time_ns) if time_ns <= now_ns || time_ns > now_ns.saturating_add(CLOCK_ERROR_NS) => {
                    decision.push_action(update(Service { pending_delete: true, ..Service::clone(job) }));
                }
                Some(time_ns) => decision.schedule_wakeup(time_ns),
                None => {}
            }
        }
        decision
    }
}

/// When the job is to be removed. `None` while a node is pulling the image or running the task, because the node itself ends a task that
/// has no client.
fn removal_time_ns(view: &View, job: &Service) -> Option<i64> {
    let Some(task) = view.tasks_of_service(&job.id).max_by_key(|task| task.created_at_version) else {
        return Some(job.meta.created_at_ns.saturating_add(BLOCKED_GRACE_NS));
    };
    let grace_ns = match task.state() {
        state if state > TaskState::Running || !task.is_desired_to_run() => ENDED_GRACE_NS,
        TaskState::Running => return None,
        state if state >= TaskState::Assigned && task.status.err.is_empty() => return None,
        _ => BLOCKED_GRACE_NS,
    };
    Some(task.applied_at_ns().max(job.meta.created_at_ns).saturating_add(grace_ns))
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::one_off::LABEL;
    use skep_cluster_model::{Mode, ReplicatedJob, Task};
    use skep_cluster_store::create;

    use super::*;

    /// Whether the job is removed after a second, a minute and an hour.
    fn removals(label: &str, state: TaskState, desired_state: TaskState, error: &str) -> [bool; 3] {
        let mut job = Service { id: "job".into(), ..Service::default() };
        job.spec.mode = Mode::ReplicatedJob(ReplicatedJob::default());
        job.spec.annotations.labels.insert(label.into(), "web".into());
        let mut task = Task { id: "task".into(), service_id: job.id.clone(), desired_state, ..Task::default() };
        (task.status.state, task.status.err) = (state, error.into());
        let (mut view, actions) = (View::default(), vec![create(job), create(task)]);
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1).unwrap();
        [1, 60, 3600]
            .map(|seconds| !OneOffReaper.decide(&view, seconds * SECOND_NS, &mut String::new).changes.is_empty())
    }

    #[test]
    fn reaper_removes_one_off_job_whose_creation_time_is_far_in_the_future() {
        let mut job = Service { id: "job".into(), ..Service::default() };
        job.spec.mode = Mode::ReplicatedJob(ReplicatedJob::default());
        job.spec.annotations.labels.insert(LABEL.into(), "web".into());
        let (mut view, actions, time_ns) = (View::default(), vec![create(job)], 3600 * SECOND_NS);
        view.apply_transaction(&StoreTransaction { actions, time_ns, ..Default::default() }, 1).unwrap();
        let removed = |now_ns| OneOffReaper.decide(&view, now_ns, &mut String::new).changes.len();
        assert_eq!([time_ns - SECOND_NS, SECOND_NS].map(removed), [0, 1]);
    }

    #[test]
    fn only_ended_or_blocked_one_off_jobs_are_removed() {
        use TaskState::{Complete, Pending, Preparing, Running, Shutdown};
        assert_eq!(removals(LABEL, Complete, Running, ""), [false, true, true]);
        assert_eq!(removals(LABEL, Running, Shutdown, ""), [false, true, true]);
        assert_eq!(removals(LABEL, Pending, Running, "no suitable node"), [false, false, true]);
        assert_eq!(removals(LABEL, Preparing, Running, "volume was not found"), [false, false, true]);
        assert_eq!(removals(LABEL, Preparing, Running, ""), [false; 3]);
        assert_eq!(removals(LABEL, Running, Running, ""), [false; 3]);
        assert_eq!(removals("other", Complete, Running, ""), [false; 3]);
    }
}
