//! The scheduler's per-node accounting of resources, tasks, host ports and failures, updated with each task that it
//! places.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use skep_cluster_model::{FreeResources, Node, NodeId, PortProtocol, ServiceId, Task, TaskState};
use skep_cluster_store::{View, ViewChanges};
use skep_common::duration::SECOND_NS;

/// The scheduler ranks a node last once this many tasks of the same service version have failed on it within [`FAILURE_WINDOW_NS`]. The
/// value matches the task history, which keeps four terminated tasks per replica besides the live one.
pub(crate) const FAILURES_MAX: usize = 4;
/// How long a task failure counts against a node.
pub(crate) const FAILURE_WINDOW_NS: i64 = 300 * SECOND_NS;

/// The scheduler's state for one node.
#[derive(Debug)]
pub(crate) struct NodeInfo {
    /// The committed node object.
    pub node: Arc<Node>,
    /// The node's total resources minus the reserved ones.
    pub available: FreeResources,
    /// The number of tasks that are desired to run.
    pub tasks: usize,
    /// Task counts by service. Never iterated, but looked up on every node for every service being placed.
    by_service: HashMap<ServiceId, usize>,
    /// Per service, the tasks that are moving away (and stay if that fails) or whose capacity is reserved.
    pub leaving: BTreeMap<ServiceId, usize>,
    /// Host-mode ports in use: (protocol, port).
    pub host_ports: BTreeSet<(PortProtocol, u32)>,
    /// Recent failures by (service, version).
    pub failures: BTreeMap<(ServiceId, u64), usize>,
}

impl NodeInfo {
    /// Whether the node accepts new tasks at all.
    pub(crate) fn is_ready(&self) -> bool {
        self.node.may_take_tasks()
    }

    /// Whether this version of the service keeps failing on the node.
    pub(crate) fn has_repeated_service_failures(&self, service: &ServiceId, version: u64) -> bool {
        self.failures.get(&(service.clone(), version)).is_some_and(|count| *count >= FAILURES_MAX)
    }

    /// Whether a task of any of the services is desired to run on the node.
    pub(crate) fn runs_any_service_of(&self, services: &[ServiceId]) -> bool {
        services.iter().any(|service| self.service_task_count(service) > 0)
    }

    /// The number of the service's tasks that are desired to run on the node.
    pub(crate) fn service_task_count(&self, service: &str) -> usize {
        self.by_service.get(service).copied().unwrap_or(0)
    }

    /// The service's task count, including tasks that are moving away.
    pub(crate) fn tasks_including_leaving(&self, service: &str) -> usize {
        self.service_task_count(service) + self.leaving.get(service).copied().unwrap_or(0)
    }

    /// Removes a task that is moving off this node from the node's task counts. The task's resource reservations still count as used.
    pub(crate) fn mark_task_leaving(&mut self, task: &Task) {
        self.tasks = self.tasks.saturating_sub(1);
        if let Some(count) = self.by_service.get_mut(&task.service_id) {
            *count = count.saturating_sub(1);
        }
        *self.leaving.entry(task.service_id.clone()).or_default() += 1;
    }

    /// Reserves the capacity of an ended or stopping task for its replacement.
    pub(super) fn reserve_for_successor(&mut self, task: &Task) {
        if task.state() > TaskState::Running {
            self.available.reserve_for_task(task);
            self.host_ports.extend(task.host_ports());
        }
        *self.leaving.entry(task.service_id.clone()).or_default() += 1;
    }

    /// Reverses [`Self::account_for_task`] for a running task.
    pub(super) fn disregard_task(&mut self, task: &Task) {
        self.available.release_from_task(task);
        task.host_ports().for_each(|port| _ = self.host_ports.remove(&port));
        if !task.is_moving_to_other_node() {
            self.mark_task_leaving(task);
        }
        self.leaving.entry(task.service_id.clone()).and_modify(|count| *count = count.saturating_sub(1));
    }

    /// Accounts for a task that is on the node or was just assigned to it.
    pub(crate) fn account_for_task(&mut self, task: &Task) {
        if task.state() > TaskState::Running {
            return;
        }
        self.available.reserve_for_task(task);
        self.host_ports.extend(task.host_ports());
        if task.is_desired_to_run() && !task.is_moving_to_other_node() {
            self.tasks += 1;
            *self.by_service.entry(task.service_id.clone()).or_default() += 1;
        } else if task.is_desired_to_run() {
            *self.leaving.entry(task.service_id.clone()).or_default() += 1;
        }
    }
}

/// All nodes, with the tasks that they have.
#[derive(Debug, Default)]
pub(crate) struct NodeInfoCache {
    nodes: BTreeMap<NodeId, NodeInfo>,
    /// The nodes whose cached state is stale; `None`: all.
    stale: Option<BTreeSet<NodeId>>,
}

impl NodeInfoCache {
    /// Marks the nodes that changed since the last call as stale.
    pub(super) fn mark_changed_nodes_stale(&mut self, changes: Option<ViewChanges>) {
        self.stale = self.stale.take().zip(changes).map(|(mut stale_nodes, changes)| {
            stale_nodes.extend(changes.nodes);
            stale_nodes
        });
    }

    /// Invalidates the cached scheduling data of these nodes. The data includes tentative task assignments, which might never be committed
    /// to the store.
    pub(super) fn mark_nodes_stale(&mut self, nodes: BTreeSet<NodeId>) {
        if let Some(stale_nodes) = &mut self.stale {
            stale_nodes.extend(nodes);
        }
    }

    /// Recomputes the cached `NodeInfo` of each invalidated node from `view`, and returns the whole cache. The caller's changes to an entry
    /// persist until that node is invalidated again.
    pub(super) fn refresh_stale_nodes(&mut self, view: &View, now_ns: i64) -> &mut BTreeMap<NodeId, NodeInfo> {
        match self.stale.replace(BTreeSet::new()) {
            None => self.nodes = collect_node_infos(view, now_ns),
            Some(mut stale_nodes) => {
                // Always recompute nodes with recent task failures, because a failure stops counting after `FAILURE_WINDOW_NS` even if
                // nothing in the store changes.
                let nodes_with_failures = self.nodes.values().filter(|info| !info.failures.is_empty());
                stale_nodes.extend(nodes_with_failures.map(|info| info.node.id.clone()));
                for id in stale_nodes {
                    match view.nodes().get(&id) {
                        Some(node) => self.nodes.insert(id, compute_node_info(view, node, now_ns)),
                        None => self.nodes.remove(&id),
                    };
                }
            }
        }
        &mut self.nodes
    }
}

/// All nodes by id, with the tasks that they have.
pub(crate) fn collect_node_infos(view: &View, now_ns: i64) -> BTreeMap<NodeId, NodeInfo> {
    view.nodes().values().map(|node| (node.id.clone(), compute_node_info(view, node, now_ns))).collect()
}

fn compute_node_info(view: &View, node: &Arc<Node>, now_ns: i64) -> NodeInfo {
    let free_resources = node.resources().map(FreeResources::from_total).unwrap_or_default();
    let mut info = NodeInfo {
        node: node.clone(),
        available: free_resources,
        tasks: 0,
        by_service: HashMap::new(),
        leaving: BTreeMap::new(),
        host_ports: BTreeSet::new(),
        failures: BTreeMap::new(),
    };
    for task in view.tasks_of_node(&node.id) {
        // A global task names its node before it is placed.
        if task.state() >= TaskState::Assigned {
            info.account_for_task(task);
        }
        // The orchestrator has not decided yet whether this task gets a successor.
        if task.state() > TaskState::Running && task.is_desired_to_run() && task.keeps_reservation_for_successor() {
            info.reserve_for_successor(task);
        }
        let has_failed = matches!(task.state(), TaskState::Failed | TaskState::Rejected);
        // Use the absolute difference, so that a failure which a wrong clock dated far in the future does not keep counting until that
        // date.
        if has_failed && task.applied_at_ns().abs_diff(now_ns) < FAILURE_WINDOW_NS.unsigned_abs() {
            *info.failures.entry((task.service_id.clone(), task.spec_version)).or_default() += 1;
        }
    }
    info
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn scheduler_counts_only_recent_task_failures_against_a_node() {
        let time_ns = 10 * FAILURE_WINDOW_NS;
        let mut task = Task { id: "t".into(), node_id: "n".into(), ..Task::default() };
        (task.status.state, task.status.applied_at_ns) = (TaskState::Failed, time_ns);
        let (mut view, actions) =
            (View::default(), vec![create(Node { id: "n".into(), ..Node::default() }), create(task)]);
        view.apply_transaction(&StoreTransaction { actions, time_ns, ..Default::default() }, 1).unwrap();
        let failures = |now_ns| collect_node_infos(&view, now_ns)["n"].failures.len();
        assert_eq!([1, time_ns, 2 * time_ns].map(failures), [0, 1, 0]);
    }
}
