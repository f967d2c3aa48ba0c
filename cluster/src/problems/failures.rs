//! Tasks that have failed recently: crash loops, and kills for lack of memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools;
use skep_common::duration::SECOND_NS;
use skep_common::human::binary_size;

use super::{Context, Evaluation, Kind, Object};
use crate::model::{RestartCondition, Service, ServiceId, Task, TaskSlot, TaskSpec, TaskState};
use crate::store::View;

/// The time in which failures count towards a crash loop.
const WINDOW_NS: i64 = 600 * SECOND_NS;
/// A crash loop has ended when a task has run twice as long as any failed one, and this much longer.
const RECOVERY_NS: i64 = 60 * SECOND_NS;
/// A task that ends sooner than this is assumed to have done no work.
pub(super) const SHORT_RUN_NS: i64 = 10 * SECOND_NS;
/// A service that exits with 0 and has a longer restart delay than this is treated as a periodic job, not as failing.
const TIMER_DELAY_NS: i64 = 30 * SECOND_NS;

/// The failed tasks that this leader has seen. They are kept here because the task history limit may remove them from the store.
#[derive(Debug, Clone, Default)]
pub(crate) struct FailureLog {
    tasks: BTreeMap<ServiceId, BTreeMap<TaskSlot, Vec<Arc<Task>>>>,
    /// The version of the last view that was processed.
    version: Option<u64>,
}

impl FailureLog {
    /// Records the tasks that have failed since the previous call. For each service replica, the log retains enough failures to detect a
    /// crash loop, plus the last out-of-memory kill.
    pub(super) fn record(&mut self, view: &View) {
        let changes = self.version.replace(view.version()).and_then(|version| view.objects_changed_since(version));
        let changed_tasks: Vec<&Arc<Task>> = match changes {
            Some(changes) => changes.tasks.iter().filter_map(|id| view.tasks().get(id)).collect(),
            None => view.tasks().values().collect(),
        };
        for task in changed_tasks.into_iter().filter(|task| has_failed(task)) {
            let slot = self.tasks.entry(task.service_id.clone()).or_default().entry(task.task_slot()).or_default();
            slot.retain(|other| other.id != task.id);
            slot.push(task.clone());
            slot.sort_by_key(|task| Reverse(task.made_at_version));
            let last_oom = slot.iter().position(|task| is_oom_kill(task));
            let limit = Kind::CrashLoop.threshold(view);
            let retained_failures =
                slot.drain(..).enumerate().filter(|(index, _)| (*index as u64) < limit || Some(*index) == last_oom);
            *slot = retained_failures.map(|(_, task)| task).collect();
        }
    }

    /// Drops the failures that no longer count towards a problem.
    pub(super) fn expire(&mut self, view: &View, now_ns: i64) {
        let limit_ns = WINDOW_NS.max(Kind::OutOfMemory.threshold_ns(view)).unsigned_abs();
        self.tasks.retain(|id, failures_by_slot| {
            failures_by_slot.retain(|_, tasks| {
                tasks.retain(|task| task.applied_at_ns().abs_diff(now_ns) < limit_ns);
                !tasks.is_empty()
            });
            !failures_by_slot.is_empty() && view.services().contains_key(id)
        });
    }
}

/// Whether the task ended by its own fault. That includes a server that exits with 0 as soon as it starts.
pub(super) fn has_failed(task: &Task) -> bool {
    if task.state() != TaskState::Complete {
        return task.has_exited() && !task.was_ended_by_platform();
    }
    let policy = task.spec.restart_policy();
    task.job_iteration.is_none()
        && policy.condition == RestartCondition::Any
        && policy.backoff_after_failures(0) < TIMER_DELAY_NS
        && run_time_ns(task) < SHORT_RUN_NS
}

fn is_oom_kill(task: &Task) -> bool {
    task.status.container.as_ref().is_some_and(|container| container.oom_killed)
}

fn run_time_ns(task: &Task) -> i64 {
    if task.status.running_at_ns == 0 { 0 } else { task.applied_at_ns().saturating_sub(task.status.running_at_ns) }
}

/// The failed tasks of one service by slot, oldest first.
pub(super) struct Failures<'a>(BTreeMap<TaskSlot, Vec<&'a Task>>);

impl<'a> Failures<'a> {
    pub(super) fn new(context: Context<'a>, service: &Service, tasks: &[&'a Task]) -> Self {
        let recorded_failures = context
            .reports
            .failures
            .tasks
            .get(&service.id)
            .into_iter()
            .flat_map(|failures_by_slot| failures_by_slot.values().flatten());
        let removed_tasks =
            recorded_failures.map(|task| &**task).filter(|task| !context.view.tasks().contains_key(&task.id));
        let failed_tasks = tasks.iter().copied().filter(|task| has_failed(task)).chain(removed_tasks);
        let mut failures_by_slot: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for task in failed_tasks.sorted_by_key(|task| task.creation_order_key()) {
            failures_by_slot.entry(task.task_slot()).or_default().push(task);
        }
        Self(failures_by_slot)
    }

    /// The failed attempts to run this task in its slot, oldest first.
    fn attempts(&self, task: &Task) -> impl DoubleEndedIterator<Item = &'a Task> {
        let failed_tasks = self.0.get(&task.task_slot()).into_iter().flatten().copied();
        failed_tasks
            .filter(|failed_task| failed_task.job_iteration == task.job_iteration && failed_task.spec == task.spec)
    }

    pub(super) fn last_reason(&self, task: &Task) -> &'a str {
        self.attempts(task).next_back().map_or("the task history no longer has the reason", Task::end_reason)
    }

    /// Describes the crash loop that a slot's current task is in, if it is in one.
    pub(super) fn crash_loop(&self, check_context: Context<'_>, task: &Task) -> Option<String> {
        if !task.is_desired_to_run() || task.has_completed() {
            return None;
        }
        // `task.failures` alone is not enough: a task inherits that count when it is moved or restarted after a reboot, however old the
        // failures are.
        let last_failure = self.attempts(task).next_back()?;
        let was_moved = task.not_before_ns == 0 && task.spec.restart_policy().backoff_after_failures(task.failures) > 0;
        if was_moved || task.meta.created_at_ns.saturating_sub(last_failure.applied_at_ns()) > WINDOW_NS {
            return None;
        }
        let recent_failures = self
            .attempts(task)
            .filter(|attempt| check_context.age_ns(attempt.applied_at_ns()) < WINDOW_NS)
            .collect_vec();
        // The task's stored failure count also covers restart delays that are too long for the crash loop's time window.
        let count = (recent_failures.len() as u64).max(task.failures.into());
        let longest_ns = recent_failures.iter().map(|task| run_time_ns(task)).max().unwrap_or(0);
        let has_recovered = task.state() == TaskState::Running
            && check_context.age_ns(task.status.running_at_ns)
                >= longest_ns.saturating_mul(2).saturating_add(RECOVERY_NS);
        (!has_recovered && count >= Kind::CrashLoop.threshold(check_context.view))
            .then(|| format!("its tasks keep failing: {}", last_failure.end_reason()))
    }

    pub(super) fn check_memory(&self, context: Context<'_>, service: &Service, evaluation: &mut Evaluation) {
        let memory_limit_of = |spec: &TaskSpec| spec.resources.limits.memory_bytes;
        let oom_kills = self.0.values().flatten().filter(|task| {
            is_oom_kill(task)
                && memory_limit_of(&task.spec) == memory_limit_of(&service.spec.task)
                && context.age_ns(task.applied_at_ns()) < Kind::OutOfMemory.threshold_ns(context.view)
        });
        let Some(task) = oom_kills.max_by_key(|task| task.applied_at_ns()) else { return };
        let (name, node) = (service.name(), context.view.node_name(&task.node_id));
        #[allow(clippy::cast_precision_loss)]
        let (cause, remedy) = match memory_limit_of(&task.spec) {
            0 => (
                format!("a task was killed because {node} ran out of memory"),
                format!(
                    "see `skep node top`, and reserve memory with `skep service update --reserve-memory SIZE {name}`"
                ),
            ),
            limit_bytes => (
                format!("a task on {node} ran out of memory, with a limit of {}", binary_size(limit_bytes as f64)),
                format!("make it use less, or run `skep service update --limit-memory SIZE {name}`"),
            ),
        };
        evaluation.add(Kind::OutOfMemory, Object::service(service), cause, remedy).since_ns = task.applied_at_ns();
    }
}
