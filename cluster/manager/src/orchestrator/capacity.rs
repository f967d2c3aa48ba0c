//! Finds tasks to evict because their node no longer has the resources that they reserve.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_cluster_model::{FreeResources, NodeId, ServiceId, Task, TaskId};
use skep_cluster_store::View;

/// The tasks over capacity, by node.
#[derive(Debug, Default)]
pub(crate) struct OverCapacity(BTreeMap<NodeId, BTreeMap<TaskId, ServiceId>>);

impl OverCapacity {
    /// Whether the task's node lacks the resources that it reserves.
    pub(super) fn is_task_over_capacity(&self, task: &Task) -> bool {
        self.0.get(&task.node_id).is_some_and(|tasks| tasks.contains_key(&task.id))
    }

    /// Rechecks these nodes (`None`: all), and returns the services whose tasks went over capacity or fit again.
    pub(super) fn recheck_node_capacity(
        &mut self,
        view: &View,
        nodes: Option<&BTreeSet<NodeId>>,
    ) -> BTreeSet<ServiceId> {
        let Some(nodes) = nodes else {
            let tasks_by_node = view.nodes().keys().map(|node| (node.clone(), tasks_over_capacity(view, node)));
            self.0 = tasks_by_node.filter(|(_, tasks)| !tasks.is_empty()).collect();
            return BTreeSet::new();
        };
        let mut services = BTreeSet::new();
        for node in nodes {
            let current_excess = tasks_over_capacity(view, node);
            let previous_excess = if current_excess.is_empty() {
                self.0.remove(node)
            } else {
                self.0.insert(node.clone(), current_excess.clone())
            };
            let previous_excess = previous_excess.unwrap_or_default();
            let eviction_status_changed = |(task, _): &(&TaskId, &ServiceId)| {
                previous_excess.contains_key(*task) != current_excess.contains_key(*task)
            };
            services.extend(
                previous_excess
                    .iter()
                    .chain(&current_excess)
                    .filter(eviction_status_changed)
                    .map(|(_, service)| service.clone()),
            );
        }
        services
    }
}

/// The tasks that no longer fit; the oldest are kept. A global task still waiting for its node uses none of its
/// resources.
fn tasks_over_capacity(view: &View, node: &NodeId) -> BTreeMap<TaskId, ServiceId> {
    let mut evicted_tasks = BTreeMap::new();
    let Some(total_resources) = view.nodes().get(node).and_then(|node| node.resources()) else { return evicted_tasks };
    // A task that waits for its predecessor gets that one's resources.
    let active_tasks = || {
        view.tasks_of_node(node)
            .filter(|t| t.is_desired_to_run() && t.is_on_its_node() && !t.waits_only_for_predecessor())
    };
    let mut free_resources = FreeResources::from_total(total_resources);
    let mut task_fits_node = |task: &Arc<Task>| {
        let has_capacity = free_resources.has_capacity_for(task);
        free_resources.reserve_for_task(task);
        has_capacity
    };
    if active_tasks().all(&mut task_fits_node) {
        return evicted_tasks;
    }
    let mut active_tasks: Vec<_> = active_tasks().collect();
    active_tasks.sort_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()));
    let mut free_resources = FreeResources::from_total(total_resources);
    for task in active_tasks {
        if free_resources.has_capacity_for(task) {
            free_resources.reserve_for_task(task);
        } else {
            evicted_tasks.insert(task.id.clone(), task.service_id.clone());
        }
    }
    evicted_tasks
}
