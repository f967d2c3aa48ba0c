//! Batches updates of node objects, so that many at once, as after a leader change, are committed together.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use skep_cluster_model::{Node, NodeCondition, NodeId, NodeState};
use skep_cluster_store::{ProposeError, Store, TRANSACTION_ACTIONS_MAX, batch_into_transactions, update};
use tokio::sync::{Notify, oneshot};

type Change = Box<dyn Fn(&mut Node) + Send + Sync>;

struct Request {
    nodes: Vec<NodeId>,
    change: Change,
    reply: oneshot::Sender<Result<(), ProposeError>>,
}

/// Node changes queued until earlier ones are committed.
#[derive(Default)]
pub(super) struct NodeChanges {
    /// The queued node updates; `None` once the commit loop has stopped.
    waiting: Mutex<Option<Vec<Request>>>,
    arrived: Notify,
}

fn not_leader_error() -> ProposeError {
    ProposeError::NotLeader { leader: None }
}

impl NodeChanges {
    /// Creates an empty queue.
    pub(super) fn new() -> Self {
        Self { waiting: Mutex::new(Some(Vec::new())), arrived: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<Request>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `update_node` to those of the nodes that exist, and waits for the commit. `update_node` may be called several
    /// times.
    ///
    /// # Errors
    /// If this manager cannot commit now.
    pub(super) async fn update_nodes(
        &self,
        nodes: Vec<NodeId>,
        update_node: impl Fn(&mut Node) + Send + Sync + 'static,
    ) -> Result<(), ProposeError> {
        let (reply, commit_receiver) = oneshot::channel();
        self.lock().as_mut().ok_or_else(not_leader_error)?.push(Request {
            nodes,
            change: Box::new(update_node),
            reply,
        });
        self.arrived.notify_one();
        commit_receiver.await.unwrap_or_else(|_| Err(not_leader_error()))
    }

    /// Commits queued changes for as long as it is polled.
    pub(super) async fn run_commit_loop(&self, store: &dyn Store) {
        loop {
            let pending_updates = self.lock().as_mut().map(std::mem::take).unwrap_or_default();
            if pending_updates.is_empty() {
                self.arrived.notified().await;
                continue;
            }
            let errors_by_node = commit_node_changes(store, &pending_updates).await;
            for Request { nodes, reply, .. } in pending_updates {
                let error = nodes.iter().find_map(|id| errors_by_node.get(id)).cloned();
                // A caller that no longer listens will retry.
                let _ = reply.send(error.map_or(Ok(()), Err));
            }
        }
    }

    /// Rejects pending and future changes.
    pub(super) fn close(&self) {
        *self.lock() = None;
    }
}

/// Commits as many changes as possible; returns the errors of the rest, by node.
async fn commit_node_changes(store: &dyn Store, requests: &[Request]) -> BTreeMap<NodeId, ProposeError> {
    let mut pending_changes: BTreeMap<&NodeId, Vec<&Change>> = BTreeMap::new();
    for request in requests {
        request.nodes.iter().for_each(|id| pending_changes.entry(id).or_default().push(&request.change));
    }
    let mut errors_by_node = BTreeMap::new();
    loop {
        let view = store.view();
        let changed_nodes = pending_changes.iter().filter_map(|(id, changes)| {
            let stored_node = view.nodes().get(*id)?;
            let mut node = Node::clone(stored_node);
            changes.iter().for_each(|change| change(&mut node));
            (node != **stored_node).then_some((*id, node))
        });
        let (ids, changed_nodes): (Vec<&NodeId>, Vec<Node>) = changed_nodes.unzip();
        let action_groups = changed_nodes.into_iter().map(|node| vec![update(node)]);
        let Some(transaction) = batch_into_transactions(action_groups, TRANSACTION_ACTIONS_MAX).into_iter().next()
        else {
            return errors_by_node;
        };
        let ids = ids.into_iter().take(transaction.units);
        match store.propose(transaction.actions).await {
            Ok(_) => ids.for_each(|id| _ = pending_changes.remove(id)),
            Err(ProposeError::Conflict(_)) => {}
            Err(error @ (ProposeError::TooLarge { .. } | ProposeError::NotYet(_))) if transaction.units == 1 => {
                for id in ids {
                    pending_changes.remove(id);
                    errors_by_node.insert(id.clone(), error.clone());
                }
            }
            Err(error) => {
                errors_by_node.extend(pending_changes.into_keys().map(|id| (id.clone(), error.clone())));
                return errors_by_node;
            }
        }
    }
}

/// Sets a node's state. If the state changes, also records the time, in nanoseconds since the epoch.
pub(super) fn set_node_state(node: &mut Node, state: NodeState, condition: NodeCondition, message: &str, now_ns: i64) {
    if node.status.state != state {
        node.status.since_ns = now_ns;
    }
    node.status.state = state;
    node.set_condition(condition, message);
}

/// The condition and the status message of a node that reports `error`.
pub(super) fn reported_condition(condition: Option<i32>, error: &str) -> (NodeCondition, String) {
    let message = Node::disk_error_message(error);
    let condition = match condition.map(NodeCondition::try_from) {
        _ if message.is_empty() => NodeCondition::Normal,
        Some(Ok(NodeCondition::NetworkError)) => NodeCondition::NetworkError,
        _ => NodeCondition::DiskError,
    };
    (condition, message)
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use skep_cluster_store::create;
    use skep_cluster_store::testing::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn concurrent_node_updates_are_batched_into_few_raft_entries() {
        let store = MemoryStore::new();
        let ids: Vec<NodeId> = (0..1000).map(|number| format!("node{number}").into()).collect();
        for part in ids.chunks(200) {
            let nodes = part.iter().map(|id| create(Node { id: id.clone(), ..Node::default() }));
            store.propose(nodes.collect()).await.unwrap();
        }
        let before = store.view().version();
        let changes = NodeChanges::new();
        let register = |id: &NodeId| {
            changes.update_nodes(vec![id.clone()], |node| {
                set_node_state(node, NodeState::Ready, NodeCondition::Normal, "", 7)
            })
        };
        let registered = join_all(ids.iter().map(register));
        tokio::select! {
            () = changes.run_commit_loop(&store) => {}
            answers = registered => assert!(answers.iter().all(Result::is_ok)),
        }
        let view = store.view();
        assert!(view.nodes().values().all(|node| node.status.state == NodeState::Ready));
        assert!(view.version() - before <= 6, "{} entries", view.version() - before);
        changes.close();
        let refused = register(&ids[0]).await.unwrap_err();
        assert!(matches!(refused, ProposeError::NotLeader { .. }));
    }
}
