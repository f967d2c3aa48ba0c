//! Finds tasks to evict because their node no longer has the resources that they reserve.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::model::{FreeResources, NodeId, ServiceId, Task, TaskId};
use crate::store::View;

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
            let tasks = view.nodes().keys().map(|node| (node.clone(), tasks_over_capacity(view, node)));
            self.0 = tasks.filter(|(_, tasks)| !tasks.is_empty()).collect();
            return BTreeSet::new();
        };
        let mut services = BTreeSet::new();
        for node in nodes {
            let current = tasks_over_capacity(view, node);
            let previous =
                if current.is_empty() { self.0.remove(node) } else { self.0.insert(node.clone(), current.clone()) };
            let previous = previous.unwrap_or_default();
            let has_changed =
                |(task, _): &(&TaskId, &ServiceId)| previous.contains_key(*task) != current.contains_key(*task);
            services.extend(previous.iter().chain(&current).filter(has_changed).map(|(_, service)| service.clone()));
        }
        services
    }
}

/// The tasks that no longer fit; the oldest are kept. A global task still waiting for its node uses none of its
/// resources.
fn tasks_over_capacity(view: &View, node: &NodeId) -> BTreeMap<TaskId, ServiceId> {
    let mut evicted = BTreeMap::new();
    let Some(total) = view.nodes().get(node).and_then(|node| node.resources()) else { return evicted };
    let tasks = || view.tasks_of_node(node).filter(|t| t.is_desired_to_run() && t.is_on_its_node());
    let mut free = FreeResources::from_total(total);
    let mut fits = |task: &Arc<Task>| {
        let fits = free.has_capacity_for(task);
        free.reserve_for_task(task);
        fits
    };
    if tasks().all(&mut fits) {
        return evicted;
    }
    let mut tasks: Vec<_> = tasks().collect();
    tasks.sort_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()));
    let mut free = FreeResources::from_total(total);
    for task in tasks {
        if free.has_capacity_for(task) {
            free.reserve_for_task(task);
        } else {
            evicted.insert(task.id.clone(), task.service_id.clone());
        }
    }
    evicted
}
