//! Classifies a slot as starting, running, in a crash loop or finished. Deploys, drains, volume moves and `status` all use this rule.

use itertools::Itertools;
use skep_common::duration::SECOND_NS;

use super::{RestartCondition, Task, TaskState};

/// A slot is in a crash loop after this many failures, in a row or within [`CRASH_LOOP_WINDOW_NS`].
pub const CRASH_LOOP_FAILURES: u64 = 3;
pub const CRASH_LOOP_WINDOW_NS: i64 = 3600 * SECOND_NS;
/// A task that ends sooner than this is assumed to have done no work.
pub const SHORT_RUN_NS: i64 = 10 * SECOND_NS;
/// A service that exits with 0 and has a longer restart delay than this is treated as a periodic job, not as failing.
const TIMER_DELAY_NS: i64 = 30 * SECOND_NS;

/// What a slot of a service or job is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotState {
    /// The task does not run yet, or has yet to outlast the tasks that failed in a row before it.
    Starting,
    /// The task runs.
    Running,
    /// The slot's tasks keep failing.
    CrashLoop {
        /// The task runs, and has outlasted the one before it, unless that ran for 30 seconds or exited with 0.
        is_serving: bool,
    },
    /// The task has ended, and none replaces it.
    Finished,
}

impl SlotState {
    /// Classifies the slot whose current task is `task`. `slot_tasks` are the known tasks of that slot, including ended ones.
    pub fn of(task: &Task, slot_tasks: &[&Task], now_ns: i64) -> Self {
        Self::with_threshold(task, slot_tasks, now_ns, CRASH_LOOP_FAILURES)
    }

    /// As [`Self::of`], with the number of failures at which an operator wants a crash loop reported.
    pub fn with_threshold(task: &Task, slot_tasks: &[&Task], now_ns: i64, threshold: u64) -> Self {
        // A start-first update tries again beside the old task, whatever the restart policy says.
        let is_beside_old_task = slot_tasks.iter().any(|other| other.is_desired_to_run() && !other.has_spec_of(task));
        if task.has_completed() || !task.is_desired_to_run() && !is_beside_old_task {
            return Self::Finished;
        }
        let is_job = task.job_iteration.is_some();
        let mut attempts = task.failed_attempts(slot_tasks);
        // However long a job has run, its failure has achieved nothing.
        attempts.retain(|it| is_job || it.applied_at_ns().abs_diff(now_ns) < CRASH_LOOP_WINDOW_NS.unsigned_abs());
        let runs = attempts.iter().map(|it| it.applied_at_ns().saturating_sub(it.attempt_start_ns()).max(0));
        let last_run_ns = runs.clone().next_back().unwrap_or(0);
        // How long a task ran before the first failure says nothing about the rhythm of the failures.
        let longest_run_ns = runs.skip(1).max().unwrap_or(last_run_ns);
        let has_outlasted = |run_ns: i64| {
            task.desired_state == TaskState::Running
                && task.state() <= TaskState::Running
                && now_ns.abs_diff(task.attempt_start_ns())
                    >= run_ns.saturating_mul(2).saturating_add(SHORT_RUN_NS).unsigned_abs()
        };
        // A task that was moved to another node inherits the failure count, but has no restart delay.
        let was_moved = task.not_before_ns == 0 && task.spec.restart_policy().backoff_after_failures(0) > 0;
        let is_retrying = |run_ns| !has_outlasted(run_ns) && (!was_moved || is_beside_old_task);
        let in_a_row = u64::from(task.consecutive_failure_count());
        let is_serving = task.is_running_as_desired() && !(is_retrying(last_run_ns) && in_a_row > 1);
        if is_retrying(longest_run_ns) && in_a_row.max(attempts.len() as u64) >= threshold {
            return Self::CrashLoop { is_serving };
        }
        if is_serving { Self::Running } else { Self::Starting }
    }

    /// Whether a deploy or a drain may count the slot as running, once its monitor period has passed.
    pub fn is_serving(self) -> bool {
        matches!(self, Self::Running | Self::CrashLoop { is_serving: true })
    }

    /// Whether the slot's tasks keep failing.
    pub fn is_crash_loop(self) -> bool {
        matches!(self, Self::CrashLoop { .. })
    }
}

impl Task {
    /// Whether the task ended by its own fault. That includes a server that exits with 0 as soon as it starts.
    pub fn has_failed(&self) -> bool {
        if self.state() != TaskState::Complete {
            return self.has_exited() && !self.was_ended_by_platform();
        }
        let policy = self.spec.restart_policy();
        self.job_iteration.is_none()
            && policy.condition == RestartCondition::Any
            && policy.backoff_after_failures(0) < TIMER_DELAY_NS
            && self.run_time_ns() < SHORT_RUN_NS
    }

    /// For how long an ended task was running.
    pub fn run_time_ns(&self) -> i64 {
        if self.status.running_at_ns == 0 { 0 } else { self.applied_at_ns().saturating_sub(self.status.running_at_ns) }
    }

    /// Those of `slot_tasks` that have this task's spec and job run, oldest first. A spec that returns after another one begins anew,
    /// because what made it fail may have been repaired meanwhile.
    pub fn attempts<'a>(&self, slot_tasks: &[&'a Self]) -> impl Iterator<Item = &'a Self> {
        let is_same_work = |other: &&Self| other.job_iteration == self.job_iteration && other.has_spec_of(self);
        let earlier = slot_tasks.iter().filter(|other| other.creation_order_key() < self.creation_order_key());
        let last_other_spec = earlier.filter(|other| !other.has_spec_of(self)).map(|it| it.creation_order_key()).max();
        let attempts = slot_tasks.iter().copied().filter(|other| Some(other.creation_order_key()) > last_other_spec);
        attempts.filter(is_same_work).sorted_by_key(|other| other.creation_order_key())
    }

    /// Comparing specs is slow, and most slots have only one task.
    fn has_spec_of(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || self.spec == other.spec
    }

    pub fn failed_attempts<'a>(&self, slot_tasks: &[&'a Self]) -> Vec<&'a Self> {
        self.attempts(slot_tasks).filter(|other| other.has_failed()).collect()
    }

    /// When the task began to run or, until then, was allowed to start.
    fn attempt_start_ns(&self) -> i64 {
        match self.status.running_at_ns {
            0 => self.waits_since_ns().max(self.not_before_ns),
            running_at_ns => running_at_ns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The state of a slot whose tasks have failed after `runs` seconds each, and whose current task has run for `uptime`.
    fn state_after(runs: &[i64], uptime: i64, job_iteration: Option<u64>) -> SlotState {
        let mut task = Task { desired_state: TaskState::Running, job_iteration, ..Task::default() };
        (task.status.state, task.status.running_at_ns) = (TaskState::Running, SECOND_NS);
        let mut history = Vec::new();
        for seconds in runs {
            let end_ns = task.status.running_at_ns + seconds * SECOND_NS;
            let failed = task.with_later_state(TaskState::Failed, "failed", end_ns).unwrap();
            (task.failures, task.not_before_ns) = (failed.consecutive_failure_count(), end_ns);
            (task.status.running_at_ns, task.created_at_version) = (end_ns, task.created_at_version + 1);
            history.push(Task { desired_state: TaskState::Shutdown, ..failed });
        }
        SlotState::of(&task, &Vec::from_iter(&history), task.status.running_at_ns + uptime * SECOND_NS)
    }

    #[test]
    fn slot_is_in_a_crash_loop_from_its_third_failure_until_a_task_outlasts_the_others() {
        for (runs, uptime, expected) in [
            (&[][..], 0, SlotState::Running),
            (&[1], 0, SlotState::Running),
            (&[1, 1], 11, SlotState::Starting),
            (&[1, 1, 1], 11, SlotState::CrashLoop { is_serving: false }),
            (&[1, 1, 1], 12, SlotState::Running),
            (&[86_400, 1, 1], 12, SlotState::Running),
            (&[100, 100, 100], 209, SlotState::CrashLoop { is_serving: true }),
            (&[100, 100, 100], 210, SlotState::Running),
            (&[400, 400, 400], 1, SlotState::CrashLoop { is_serving: true }),
            (&[3, 170, 3], 169, SlotState::CrashLoop { is_serving: true }),
            (&[3, 170, 3], 350, SlotState::Running),
            (&[2000, 2000, 2000], 1, SlotState::Running),
        ] {
            assert_eq!(state_after(runs, uptime, None), expected, "{runs:?}, then {uptime}");
        }
    }

    #[test]
    fn every_failed_attempt_of_a_job_counts_however_long_it_took() {
        assert!(state_after(&[400, 400, 400], 1, Some(1)).is_crash_loop());
    }

    #[test]
    fn moved_task_is_not_in_a_crash_loop_and_a_stopped_one_is_finished() {
        let moved = Task { desired_state: TaskState::Ready, failures: 9, ..Task::default() };
        assert_eq!(SlotState::of(&moved, &[], 0), SlotState::Starting);
        let stopped = Task { desired_state: TaskState::Shutdown, not_before_ns: 1, ..moved };
        assert_eq!(SlotState::of(&stopped, &[], 0), SlotState::Finished);
    }
}
