//! A service's tasks by slot: a number for replicated services, a node for global ones.

use std::collections::BTreeMap;

use skep_cluster_model::{Service, Task, TaskSlot, TaskState};
use skep_cluster_store::View;
use skep_common::duration::SECOND_NS;

/// How long a replacement waits for the old task to stop, at least.
pub(crate) const STOP_WAIT_NS: i64 = 60 * SECOND_NS;
/// Time that a stop may take beyond the task's own timeouts: for all load balancers to drop it, and for the forced
/// kill.
const STOP_MARGIN_NS: i64 = 35 * SECOND_NS;

/// The active and terminated tasks of one slot.
#[derive(Debug, Clone)]
pub(crate) struct Slot<'a> {
    /// The slot's identifier.
    pub id: TaskSlot,
    /// The tasks of this replica slot, excluding those marked for removal; never empty. They are sorted oldest first, except that among the
    /// tasks that should run, those with the current service spec come last.
    pub tasks: Vec<&'a Task>,
}

impl<'a> Slot<'a> {
    /// Returns this replica's tasks that should be running or are about to start. While one task is replacing another, the task that will
    /// be kept comes last.
    pub(crate) fn active_tasks(&self) -> impl DoubleEndedIterator<Item = &'a Task> + '_ {
        self.tasks.iter().copied().filter(|t| t.is_desired_to_run())
    }

    /// The slot's current task: the last active one, otherwise the newest.
    pub(crate) fn current_task(&self) -> Option<&'a Task> {
        self.active_tasks().next_back().or_else(|| self.tasks.last().copied())
    }

    /// Groups the tasks by job iteration, earliest first, preceded by tasks without an iteration.
    pub(crate) fn split_by_iteration(self) -> Vec<Self> {
        let mut tasks_by_iteration: BTreeMap<Option<u64>, Vec<&'a Task>> = BTreeMap::new();
        for task in self.tasks {
            tasks_by_iteration.entry(task.job_iteration).or_default().push(task);
        }
        tasks_by_iteration.into_values().map(|tasks| Self { id: self.id.clone(), tasks }).collect()
    }

    /// Returns whether this replica's task is pending because no node can run it, and the replica has no previous node to return to. That
    /// is, it never ran, or its last node no longer accepts tasks.
    pub(crate) fn is_unschedulable(&self, view: &View) -> bool {
        let has_scheduling_error = |task: &Task| task.state() == TaskState::Pending && !task.status.err.is_empty();
        let last_node = self.tasks.iter().rfind(|task| task.has_started()).and_then(|task| view.node_of(task));
        self.current_task().is_some_and(has_scheduling_error) && last_node.is_none_or(|node| !node.may_take_tasks())
    }

    /// Whether the slot has a task that is running and desired to run.
    pub(crate) fn has_running_task(&self) -> bool {
        self.active_tasks().any(|t| t.state() == TaskState::Running)
    }
}

/// A service's slots, sorted by slot identifier.
pub(crate) fn service_slots<'a>(view: &'a View, service: &Service) -> Vec<Slot<'a>> {
    let mut tasks_by_slot: BTreeMap<TaskSlot, Vec<&'a Task>> = BTreeMap::new();
    for task in view.tasks_of_service(&service.id).filter(|t| t.desired_state < TaskState::Remove) {
        tasks_by_slot.entry(task.task_slot()).or_default().push(task);
    }
    let is_up_to_date = |task: &Task| !view.is_task_outdated(service, task);
    tasks_by_slot
        .into_iter()
        .map(|(slot_id, mut tasks)| {
            tasks.sort_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()));
            if tasks.iter().filter(|task| task.is_desired_to_run()).count() > 1 {
                // In a rollback, a task from before the update sorts as newer than one that the update created.
                tasks.sort_by_cached_key(|task| task.is_desired_to_run() && is_up_to_date(task));
            }
            Slot { id: slot_id, tasks }
        })
        .collect()
}

/// Whether the task's container may be running, as far as the managers know: the task is on a reachable node and has not ended.
pub(crate) fn task_may_still_run(view: &View, task: &Task) -> bool {
    task.is_on_its_node() && view.nodes().get(&task.node_id).is_some_and(|node| !node.is_down())
}

/// The service's slots that have a stopping task, with the nanoseconds that the stop may take. Includes scaled-down
/// slots, which may be needed again.
pub(crate) fn stopping_slots(view: &View, service: &Service) -> BTreeMap<TaskSlot, i64> {
    let mut stop_timeouts = BTreeMap::new();
    for task in view.tasks_of_service(&service.id).filter(|t| !t.is_desired_to_run() && task_may_still_run(view, t)) {
        let longest_stop_ns = task.spec.connection_drain_timeout_ns().saturating_add(task.spec.stop_grace_period_ns());
        // If the task writes to its node's disk, wait for it to stop without a
        // timeout. Its replacement must not write to the same files concurrently. A hung node does not block forever, because it is
        // eventually marked down.
        let writes_guarded_data = service.writes_local_data(task);
        let stop_wait_ns = if writes_guarded_data {
            i64::MAX
        } else {
            STOP_WAIT_NS.max(longest_stop_ns.saturating_add(STOP_MARGIN_NS))
        };
        let longest_stop_ns = stop_timeouts.entry(task.task_slot()).or_insert(stop_wait_ns);
        *longest_stop_ns = stop_wait_ns.max(*longest_stop_ns);
    }
    stop_timeouts
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Node, TaskSpec, TaskStatus};
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn replacement_task_waits_for_the_connection_drain_time_of_the_old_task() {
        let wait = |drain_seconds: i64| {
            let spec = TaskSpec { stop_drain_ns: Some(drain_seconds * SECOND_NS), ..TaskSpec::default() };
            let task = Task {
                id: "t".into(),
                service_id: "s".into(),
                node_id: "n".into(),
                spec,
                status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
                desired_state: TaskState::Shutdown,
                ..Task::default()
            };
            let mut view = View::default();
            let actions = vec![create(Node { id: "n".into(), ..Node::default() }), create(task)];
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
            let stopping = stopping_slots(&view, &Service { id: "s".into(), ..Service::default() });
            stopping.into_values().map(|wait| wait / SECOND_NS).collect::<Vec<_>>()
        };
        assert_eq!((wait(5), wait(600)), (vec![60], vec![645]));
        assert!(
            STOP_MARGIN_NS
                > skep_common::duration::nanoseconds(skep_cluster_model::timing::Timing::default().drain_timeout())
        );
    }
}
