//! The autoscaler: nodes report the resource usage of autoscaled tasks in their heartbeats, and the leader periodically
//! adjusts replica counts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skep_cluster_api::TaskUsage;
use skep_cluster_model::{Load, Mode, NodeId, Service, TaskId};
use skep_cluster_store::{ProposeError, ServiceGroup, View, update};

use super::Shared;
use crate::usage::filter_usage_by_node;

/// The number of heartbeat periods between two evaluations of the autoscaler.
const HEARTBEATS_PER_EVALUATION: u32 = 3;

/// The newest sample of each task reported since the last evaluation.
#[derive(Debug, Default)]
pub(super) struct Usages(Mutex<BTreeMap<TaskId, TaskUsage>>);

impl Usages {
    /// Records the usage that a node reports for its own tasks.
    pub(super) fn record(&self, view: &View, node: &NodeId, reported_usages: Vec<TaskUsage>) {
        if reported_usages.is_empty() {
            return;
        }
        let node_usage = filter_usage_by_node(view, node, reported_usages);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(node_usage);
    }

    fn take(&self) -> BTreeMap<TaskId, TaskUsage> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Each node's last reported CPU load, in quarters of its CPUs. Reading does not copy the map, because it is read for every service with
/// tasks to schedule.
#[derive(Debug, Default)]
pub(super) struct Loads(Mutex<Arc<BTreeMap<NodeId, u32>>>);

impl Loads {
    pub(super) fn record(&self, view: &View, node: &NodeId, busy_cpu_quarters: u32) {
        let mut loads_guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let node_loads = Arc::make_mut(&mut loads_guard);
        node_loads.insert(node.clone(), busy_cpu_quarters);
        if node_loads.len() > view.nodes().len() {
            node_loads.retain(|node, _| view.nodes().contains_key(node));
        }
    }

    pub(super) fn snapshot(&self) -> Arc<BTreeMap<NodeId, u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The tasks whose usage the node must report.
pub(super) fn autoscaled_task_ids(view: &View, node: &NodeId) -> Vec<String> {
    let is_autoscaled = |id: &str| view.services().get(id).is_some_and(|service| service.spec.autoscale.is_some());
    if view.services_in_group(&ServiceGroup::Autoscaled).next().is_none() {
        return Vec::new();
    }
    let tasks = view.tasks_of_node(node).filter(|task| task.is_running_as_desired() && is_autoscaled(&task.service_id));
    tasks.map(|task| task.id.to_string()).collect()
}

impl Shared {
    /// Scales autoscaled services to their load, until this manager loses leadership.
    pub(super) async fn run_autoscaler(&self) {
        loop {
            let interval: Duration = self.heartbeat_period() * HEARTBEATS_PER_EVALUATION;
            self.env.clock.sleep(interval).await;
            let task_usages = self.usages.take();
            if task_usages.is_empty() {
                continue;
            }
            let view = self.store.view();
            for scaled_service in compute_autoscaled_services(&view, &task_usages, self.env.clock.now_ns()) {
                let id = scaled_service.id.clone();
                match self.store.propose(vec![update(scaled_service)]).await {
                    // On a conflict, a concurrent change of the service takes precedence; the autoscaler evaluates it again soon.
                    Ok(_) | Err(ProposeError::Conflict(_)) => {}
                    Err(error) => {
                        tracing::warn!(
                            service.id = %id, error = skep_cluster_model::error::format_error_chain(&error),
                            "cannot commit the autoscaler's new replica count"
                        );
                    }
                }
            }
        }
    }
}

fn compute_autoscaled_services(view: &View, usages: &BTreeMap<TaskId, TaskUsage>, now_ns: i64) -> Vec<Service> {
    let autoscale_service = |service: &Service| {
        let Mode::Replicated(replicas) = service.spec.mode else { return None };
        let tasks = view.tasks_of_service(&service.id).filter(|task| task.is_running_as_desired());
        let to_load = |usage: &TaskUsage, task| Load::from_usage(task, usage.nano_cpus, usage.memory_bytes);
        let task_loads: Vec<Load> = tasks.filter_map(|task| Some(to_load(usages.get(&task.id)?, task))).collect();
        let autoscale_status =
            service.next_autoscale_status(replicas, Load::average(&task_loads)?, task_loads.len() as u64, now_ns)?;
        Some(Service { autoscale: Some(autoscale_status), ..service.clone() })
    };
    let services = view.services_in_group(&ServiceGroup::Autoscaled).filter(|s| !s.pending_delete);
    services.filter_map(|service| autoscale_service(service)).collect()
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::Node;
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn dispatcher_ignores_the_cpu_load_reported_by_a_removed_node() {
        let mut view = View::default();
        let actions = vec![create(Node { id: "n".into(), ..Node::default() })];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let loads = Loads::default();
        for node in ["gone", "n"] {
            loads.record(&view, &node.into(), 2);
        }
        assert_eq!(*loads.snapshot(), BTreeMap::from([("n".into(), 2)]));
    }
}
