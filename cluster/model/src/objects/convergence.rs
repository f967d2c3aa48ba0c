//! Which tasks decide whether a service has converged, and how long it has been stalled. The leader and waiting clients
//! share these rules.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{ServiceCheck, ServiceOutcome};
use skep_common::duration::SECOND_NS;

use super::{
    MONITOR_DEFAULT_NS, Mode, NOT_ADJUSTED, Node, RestartCondition, Service, Task, TaskReason, TaskSlot, TaskState,
    is_dirty,
};

/// The default limit on time without progress. A new task also has this long to listen on the port of a route.
pub const PROGRESS_TIMEOUT_DEFAULT_NS: i64 = 300 * SECOND_NS;

/// The warning that a port tunnel sends if the task's server listens only on loopback, where the HTTP proxy cannot reach it. The text is
/// part of the protocol.
pub const LOOPBACK_ONLY: &str = "listens only on the loopback address";

/// The exit code with which an executor reports that a container has refused the connection of a port tunnel. Clients see 1.
pub const PORT_REFUSED: i32 = 111;

/// A service with its tasks and their nodes.
#[derive(Debug)]
pub struct ServiceTasks<'a> {
    service: &'a Service,
    tasks: Vec<(&'a Task, Option<&'a Node>)>,
}

impl<'a> ServiceTasks<'a> {
    /// Groups a service with its tasks and their nodes. `tasks` must contain every task of the service, including those that have
    /// terminated.
    pub fn new(service: &'a Service, tasks: impl Iterator<Item = (&'a Task, Option<&'a Node>)>) -> Self {
        Self { service, tasks: tasks.collect() }
    }

    /// The current task of each slot: among up-to-date tasks, the one with the lowest desired state, then the newest.
    pub fn newest_per_slot(&self) -> BTreeMap<TaskSlot, &'a Task> {
        let service = self.service;
        let rank_task = |task: &'a Task| (Reverse(task.desired_state as i32), task.creation_order_key());
        let mut newest_by_slot: BTreeMap<TaskSlot, &Task> = BTreeMap::new();
        for &(task, node) in &self.tasks {
            // On a drained node, a task runs until its replacement does.
            let runs_until_replaced = task.slot > 0 && task.is_running_as_desired();
            // On a paused node, a global service gets no replacement for an ended task.
            let gets_no_replacement =
                |node: &Node| task.slot == 0 && !task.is_desired_to_run() && !node.may_take_tasks();
            let keeps_task = |node: &Node| {
                node.may_keep_tasks() && !gets_no_replacement(node) || runs_until_replaced && !node.is_down()
            };
            let keeps_slot = || task.slot > 0 && self.is_finished_without_restart(task);
            let has_lost_node = !task.node_id.is_empty() && !node.is_some_and(keeps_task) && !keeps_slot();
            let is_skipped_by_update =
                runs_until_replaced && node.is_some_and(|node| service.update_skips_slot(&task.task_slot(), node));
            if has_lost_node
                || task.desired_state == TaskState::Remove
                || is_dirty(service, task, node) && !is_skipped_by_update
            {
                continue;
            }
            if newest_by_slot.get(&task.task_slot()).is_none_or(|slot_task| rank_task(slot_task) <= rank_task(task)) {
                newest_by_slot.insert(task.task_slot(), task);
            }
        }
        // Until a slot's next run begins, the run that has done its work stands for it.
        for &(task, _) in self.tasks.iter().filter(|(task, _)| task.has_done_its_work()) {
            let is_next_run = |next: &&mut &Task| {
                next.desired_state == TaskState::Ready && next.failures == 0 && next.spec == task.spec
            };
            newest_by_slot.get_mut(&task.task_slot()).filter(is_next_run).into_iter().for_each(|next| *next = task);
        }
        // Skip a node that no longer meets a global service's constraints: it has only old tasks from the task history.
        newest_by_slot
            .retain(|_, task| task.slot > 0 || task.is_desired_to_run() || self.is_finished_without_restart(task));
        newest_by_slot
    }

    /// The task of each slot in a job's current run: the one that completed, or else the newest.
    pub fn job_tasks(&self) -> BTreeMap<TaskSlot, &'a Task> {
        let rank_task = |task: &Task| (task.has_completed(), task.created_at_version, task.meta.created_at_ns);
        let mut tasks_by_slot: BTreeMap<TaskSlot, (&Task, Option<&Node>)> = BTreeMap::new();
        for &(task, node) in self.tasks.iter().filter(|(task, _)| task.job_iteration == self.service.job_iteration()) {
            if tasks_by_slot.get(&task.task_slot()).is_none_or(|(slot_task, _)| rank_task(slot_task) < rank_task(task))
            {
                tasks_by_slot.insert(task.task_slot(), (task, node));
            }
        }
        // A global job does not wait for a node that has become unavailable.
        tasks_by_slot.retain(|_, (task, node)| {
            task.slot > 0 || node.is_some_and(Node::may_take_tasks) || task.is_desired_to_run() || task.has_exited()
        });
        tasks_by_slot.into_iter().map(|(slot, (task, _))| (slot, task)).collect()
    }

    /// Returns the current and desired replica counts if the service is scaling up while a canary update awaits promotion. Old-version
    /// tasks that keep failing count as current replicas, because the update may be their fix.
    pub fn canary_scale_progress(&self) -> Option<(usize, usize)> {
        let Mode::Replicated(replicas) = self.service.spec.mode else { return None };
        let expected_count = usize::try_from(self.service.effective_replicas(replicas)).unwrap_or(usize::MAX);
        let fills_slot = |task: &&Task| {
            let is_starting = task.state() < TaskState::Running && task.created_at_version >= self.service.spec_version;
            task.desired_state != TaskState::Remove && !is_starting
        };
        let filled_slots: BTreeSet<_> =
            self.tasks.iter().map(|(task, _)| *task).filter(fills_slot).map(Task::task_slot).collect();
        (filled_slots.len() < expected_count).then_some((filled_slots.len(), expected_count))
    }

    /// Whether an update had to skip every task.
    pub fn are_all_outdated(&self) -> bool {
        let newest_by_slot = self.newest_per_slot();
        if !newest_by_slot.is_empty() {
            let is_newest_task =
                |task: &Task| newest_by_slot.get(&task.task_slot()).is_some_and(|slot_task| slot_task.id == task.id);
            return self.tasks.iter().all(|&(task, node)| !is_newest_task(task) || is_dirty(self.service, task, node));
        }
        // `newest_per_slot` omits the tasks of a global service that the update skipped because their node accepts no tasks, so check those
        // tasks separately.
        let global_tasks = || self.tasks.iter().filter(|(task, _)| task.slot == 0 && task.is_desired_to_run());
        global_tasks().next().is_some()
            && global_tasks()
                .all(|(task, node)| node.is_some_and(|it| self.service.update_skips_slot(&task.task_slot(), it)))
    }

    /// Whether the task has done its work, or has ended by itself or with its node and its restart policy will not replace it.
    pub fn is_finished_without_restart(&self, task: &Task) -> bool {
        let policy = task.spec.restart;
        let has_restart_limit = policy.is_some_and(|restart_policy| {
            restart_policy.condition != RestartCondition::Any || restart_policy.max_attempts > 0
        });
        let runs_once =
            task.slot > 0 && policy.is_some_and(|restart_policy| restart_policy.condition == RestartCondition::None);
        // A task that lacks the service's current settings may still be retried.
        (runs_once || task.has_exited())
            && !task.is_desired_to_run()
            && (has_restart_limit || task.has_done_its_work())
            && task.spec == self.service.spec.task
    }

    /// The failure of a service that will make no further progress, with the task that shows it.
    pub fn final_failure(&self) -> Option<(String, Option<&'a Task>)> {
        if self.are_all_outdated() {
            return Some(("no task is updated until its node takes tasks again: see `skep node ls`".into(), None));
        }
        if let Some((task, node)) = self.tasks.iter().find_map(|&(task, node)| {
            let node = node.filter(|it| !it.is_down() && !it.may_take_tasks())?;
            (task.is_running_as_desired() && is_dirty(self.service, task, Some(node))).then_some((task, node))
        }) {
            let (id, host) = (&task.id, node.hostname());
            return Some((
                format!("task {id} keeps its old version, because {host} takes no new tasks: see `skep node ls`"),
                None,
            ));
        }
        self.newest_per_slot().into_values().find_map(|task| {
            let (id, reason) = (&task.id, task.end_reason());
            let cause = if let Some(TaskReason::SettingsNotUpdated | TaskReason::FilesNotUpdated) = task.error_reason()
            {
                let reason = reason.trim_start_matches(NOT_ADJUSTED);
                format!("task {id} still runs with its old settings: {reason}; change that, or roll it back")
            } else if !task.has_done_its_work() && self.is_finished_without_restart(task) {
                format!("task {id} has failed, and its restart policy does not restart it: {reason}")
            } else {
                return None;
            };
            Some((cause, Some(task)))
        })
    }
}

impl Service {
    /// How long a task must run before it counts as stable, in nanoseconds.
    pub fn monitor_period_ns(&self, is_rollback: bool) -> i64 {
        let config = if is_rollback { self.spec.rollback } else { self.spec.update };
        config.and_then(|config| config.monitor_ns).filter(|period| *period > 0).unwrap_or(MONITOR_DEFAULT_NS)
    }
}

impl Task {
    /// Whether the task ended on its own, without being stopped.
    pub fn has_exited(&self) -> bool {
        matches!(self.state(), TaskState::Complete | TaskState::Failed | TaskState::Rejected)
    }

    /// Why an ended task no longer runs.
    pub fn end_reason(&self) -> &str {
        match self.status.err.as_str() {
            "" if self.state() == TaskState::Complete => "it exited with 0",
            "" => "it had to leave its node",
            error => error,
        }
    }
}

/// Accumulates the time for which a service has been stalled since its last progress. Activity without progress pauses the timer but does
/// not reset it, so a crash loop eventually reaches any limit.
#[derive(Debug, Clone, Default)]
pub struct StallTimer {
    best_progress: u64,
    stalled_ns: i64,
    /// The time of the last convergence check, if it found the service stalled.
    stalled_at_ns: Option<i64>,
}

impl StallTimer {
    /// Records a convergence check at the monotonic time `now_ns`. Returns the nanoseconds for which the service has made no progress, or 0
    /// if it is not stalled now.
    pub fn observe(&mut self, check: &ServiceCheck, now_ns: i64) -> i64 {
        let elapsed_ns = self.stalled_at_ns.take().map_or(0, |since_ns| now_ns.saturating_sub(since_ns).max(0));
        self.stalled_ns = self.stalled_ns.saturating_add(elapsed_ns);
        if check.progress > self.best_progress {
            (self.best_progress, self.stalled_ns) = (check.progress, 0);
        }
        if check.outcome() != ServiceOutcome::Stalled {
            return 0;
        }
        self.stalled_at_ns = Some(now_ns);
        self.stalled_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_timer_counts_only_time_service_is_stalled_and_resets_on_progress() {
        use ServiceOutcome::{Stalled, Working};
        let mut timer = StallTimer::default();
        for (now_ns, outcome, progress, expected) in [
            (10, Stalled, 1, 0),
            (15, Working, 1, 0),
            (100, Stalled, 0, 5),
            (102, Stalled, 1, 7),
            (110, Stalled, 2, 0),
            (111, Stalled, 2, 1),
        ] {
            let check = ServiceCheck { outcome: outcome.into(), progress, ..ServiceCheck::default() };
            assert_eq!(timer.observe(&check, now_ns), expected, "at {now_ns}");
        }
    }
}
