//! Live resource usage of the swarm's tasks. While a client is subscribed, nodes report it every two seconds. It is
//! never stored.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skep_cluster_api::TaskUsage;
use skep_cluster_model::{NodeId, TaskId};
use skep_cluster_store::View;
use tokio::sync::watch;

/// Task resource usage, by node.
pub(crate) type UsageByNode = BTreeMap<NodeId, BTreeMap<TaskId, TaskUsage>>;

/// Passes the task usage that nodes report to the subscribed clients. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct UsageHub(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The number of subscribers.
    lookers: watch::Sender<usize>,
    reports: Mutex<UsageByNode>,
}

/// A subscription, which ends when it is dropped.
#[derive(Debug)]
pub struct UsageSubscription(UsageHub);

/// Keeps only a node's reports about its own tasks.
pub(crate) fn filter_usage_by_node(
    view: &View,
    node: &NodeId,
    reported_usage: Vec<TaskUsage>,
) -> impl Iterator<Item = (TaskId, TaskUsage)> {
    let is_task_on_node =
        move |usage: &TaskUsage| view.tasks().get(usage.task_id.as_str()).is_some_and(|t| t.node_id == *node);
    reported_usage.into_iter().filter(is_task_on_node).map(|usage| (TaskId::from(usage.task_id.as_str()), usage))
}

impl UsageHub {
    /// Adds a subscriber.
    pub fn subscribe(&self) -> UsageSubscription {
        self.0.lookers.send_if_modified(|subscriber_count| {
            *subscriber_count += 1;
            *subscriber_count == 1
        });
        UsageSubscription(self.clone())
    }

    /// The number of subscribers. Signals only when the first arrives and the last leaves.
    pub(crate) fn watch_subscriber_count(&self) -> watch::Receiver<usize> {
        self.0.lookers.subscribe()
    }

    /// Stores a node's complete report of its own tasks.
    pub(crate) fn store_node_report(&self, view: &View, node: &NodeId, reported_usage: Vec<TaskUsage>) {
        let node_usage = filter_usage_by_node(view, node, reported_usage).collect();
        let mut reports = self.latest_reports();
        if *self.0.lookers.borrow() > 0 {
            reports.insert(node.clone(), node_usage);
        }
    }

    fn latest_reports(&self) -> MutexGuard<'_, UsageByNode> {
        self.0.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UsageSubscription {
    /// The latest task usage report of each node.
    pub fn latest_reports(&self) -> MutexGuard<'_, UsageByNode> {
        self.0.latest_reports()
    }
}

impl Drop for UsageSubscription {
    fn drop(&mut self) {
        let mut reports = self.0.latest_reports();
        let was_last_subscriber = self.0.0.lookers.send_if_modified(|count| {
            *count -= 1;
            *count == 0
        });
        if was_last_subscriber {
            reports.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::Task;
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn task_usage_is_stored_only_while_a_client_subscribes_and_only_from_the_node_of_the_task() {
        let mut view = View::default();
        let task = |id: &str, node: &str| create(Task { id: id.into(), node_id: node.into(), ..Task::default() });
        let actions = vec![task("a", "n1"), task("b", "n2")];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let usage = |id: &str| TaskUsage { task_id: id.into(), memory_bytes: 7, ..TaskUsage::default() };
        let (hub, node) = (UsageHub::default(), NodeId::from("n1"));
        let mut watched = hub.watch_subscriber_count();
        hub.store_node_report(&view, &node, vec![usage("a")]);
        let (first, second) = (hub.subscribe(), hub.subscribe());
        assert!(
            first.latest_reports().is_empty() && watched.has_changed().unwrap() && *watched.borrow_and_update() == 2
        );
        hub.store_node_report(&view, &node, vec![usage("a"), usage("b"), usage("gone")]);
        assert_eq!(first.latest_reports()["n1"].keys().map(TaskId::as_str).collect::<Vec<_>>(), ["a"]);
        drop(first);
        assert!(!watched.has_changed().unwrap() && !second.latest_reports().is_empty());
        drop(second);
        assert!(watched.has_changed().unwrap() && hub.latest_reports().is_empty());
    }
}
