//! Limits how long a node retries the start of a task that another node could run.

use std::time::{Duration, Instant};

use skep_cluster_model::{RestartCondition, Task, TaskState, data_guard};

const RETRY_TIME: Duration = Duration::from_secs(300);
/// The minimum number of attempts before a task fails, so that a slow pull that is interrupted once or twice can continue.
const ATTEMPTS_MIN: u32 = 5;

/// The task state in which the attempts fail, the time of the first failure, and the number of failed attempts.
#[derive(Debug, Default)]
pub(super) struct RetryLimit(Option<(TaskState, Instant, u32)>);

impl RetryLimit {
    /// Counts a failed attempt. Returns whether the task should fail, so that the managers replace it.
    pub(super) fn is_exceeded(&mut self, task: &Task, now: Instant) -> bool {
        let current_failures = self.0.filter(|(state, ..)| *state == task.state());
        let (state, first_failure_at, attempts) = current_failures.unwrap_or((task.state(), now, 0));
        let attempts = attempts.saturating_add(1);
        self.0 = Some((state, first_failure_at, attempts));
        attempts >= ATTEMPTS_MIN && now >= first_failure_at + RETRY_TIME && state < TaskState::Running && can_move(task)
    }
}

/// Whether the task is sure to be replaced, and is tied to this node neither as a global task nor by its data.
fn can_move(task: &Task) -> bool {
    let policy = task.spec.restart_policy();
    task.slot != 0
        && policy.condition != RestartCondition::None
        && policy.max_attempts == 0
        && data_guard::expectations(task).is_ok_and(|volumes| volumes.is_empty())
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::RestartPolicy;

    use super::*;

    /// After how many minutes a task that fails once in `step` minutes is given up.
    fn minutes_until_given_up(task: &Task, step: usize) -> Option<u64> {
        let (mut limit, start) = (RetryLimit::default(), Instant::now());
        (0..100).step_by(step).find(|minutes| limit.is_exceeded(task, start + Duration::from_secs(minutes * 60)))
    }

    #[test]
    fn start_retries_are_limited_only_for_reschedulable_tasks() {
        let task = Task { slot: 1, ..Task::default() };
        assert_eq!((minutes_until_given_up(&task, 1), minutes_until_given_up(&task, 10)), (Some(5), Some(40)));
        let changes: [fn(&mut Task); 5] = [
            |task| task.slot = 0,
            |task| task.status.state = TaskState::Running,
            |task| task.spec.restart = Some(RestartPolicy { max_attempts: 3, ..task.spec.restart_policy() }),
            |task| {
                let condition = RestartCondition::None;
                task.spec.restart = Some(RestartPolicy { condition, ..task.spec.restart_policy() });
            },
            |task| task.status.details.expected_data = [("data".to_owned(), Default::default())].into(),
        ];
        for change in changes {
            let mut task = task.clone();
            change(&mut task);
            assert_eq!(minutes_until_given_up(&task, 1), None, "{task:?}");
        }
    }
}
