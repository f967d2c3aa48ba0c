//! Connection draining: determines when a stopping task receives no new connections. Each node acknowledges the
//! assignment sets it has applied, and the task's node is notified once all affected nodes have.
//!
//! 1. The task is marked as stopping in the store, which changes the tables of its networks.
//! 2. Each node on those networks updates its load balancer, and acknowledges with the `Applied` call.
//! 3. The leader answers the `Drained` call of the task's node once all those nodes have acknowledged, or the wait has timed out.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::join_all;
use skep_cluster_model::{NodeId, Task};
use tokio::sync::watch;

use super::Shared;
use super::tables::Table;

/// The maximum number of unacknowledged assignment sets tracked per node. Further sets are merged into the last one.
const PENDING_SETS_MAX: usize = 256;
/// How often, in milliseconds, the leader checks whether a disconnected node that runs the HTTP proxy has reconnected.
const SESSION_POLL_MS: u64 = 100;

/// Tracks how much of the network state that the leader sent to a node has been applied there.
#[derive(Debug, Default)]
pub(super) struct ApplyProgress {
    /// The version of the network tables up to which all changes have been sent to the node.
    sent_version: u64,
    /// The assignment messages that the node has not yet acknowledged, oldest first. Each entry holds the value of `sent_version` before
    /// the message was sent, and the message's sequence number.
    pending: VecDeque<(u64, u64)>,
    /// Whether the node is considered hung: waiting for it to acknowledge a network update timed out, and it has acknowledged nothing
    /// since.
    hangs: bool,
}

impl ApplyProgress {
    /// Records that the node was sent all network changes up to store version `version`. `set_number` is the sequence number of the
    /// assignment message that the node must acknowledge, or `None` if its networks did not change.
    pub(super) fn record_sent(&mut self, version: u64, set_number: Option<u64>) {
        if let Some(set_number) = set_number {
            let is_full = self.pending.len() >= PENDING_SETS_MAX;
            match self.pending.back_mut().filter(|_| is_full) {
                Some(last_pending) => last_pending.1 = set_number,
                None => self.pending.push_back((self.sent_version, set_number)),
            }
        }
        self.sent_version = version;
    }

    /// Records that the node has applied this assignment set and all earlier ones.
    pub(super) fn record_applied(&mut self, set_number: u64) {
        self.hangs = false;
        while self.pending.front().is_some_and(|(_, oldest_set)| *oldest_set <= set_number) {
            self.pending.pop_front();
        }
    }

    /// Whether the node has applied, or at least been sent, the network tables of store version `version`.
    fn has_applied_version(&self, version: u64) -> bool {
        self.sent_version >= version
            && self.pending.front().is_none_or(|(applied_version, _)| *applied_version >= version)
    }
}

/// Waits for a node to apply `version` of the network tables, and returns whether it did so in time. A busy node takes seconds. A hung node
/// delays only the first task that stops.
async fn wait_for_applied_version(
    progress: &watch::Sender<ApplyProgress>,
    version: u64,
    timeout: impl Future<Output = ()>,
) -> bool {
    let mut receiver = progress.subscribe();
    let applied_or_hung = async {
        receiver
            .wait_for(|node_progress| node_progress.hangs || node_progress.has_applied_version(version))
            .await
            .is_ok()
    };
    tokio::select! {
        biased;
        _ = applied_or_hung => {}
        () = timeout => {
            // Mark the node as hung only if it has unacknowledged assignment messages. Only an acknowledgement clears the flag, so it would
            // otherwise stay set.
            progress.send_modify(|progress| progress.hangs = !progress.pending.is_empty());
        }
    }
    progress.borrow().has_applied_version(version)
}

impl Shared {
    /// Waits until every connected node has stopped routing new connections to `task`, which must already be marked as stopping in the
    /// store. Returns true if this could not be confirmed, because a node sends no acknowledgements or timed out.
    pub(super) async fn wait_for_task_drained(&self, task: &Arc<Task>) -> bool {
        let is_unconfirmed = self.stop.run_until_cancelled(self.wait_for_acknowledgements(task)).await;
        // Losing leadership ends every session, although the nodes may still route to the task.
        is_unconfirmed.unwrap_or(true) || self.stop.is_cancelled()
    }

    async fn wait_for_acknowledgements(&self, task: &Task) -> bool {
        let version = self.store.view().version();
        let mut tables_receiver = self.tables.subscribe();
        let Ok(tables) =
            tables_receiver.wait_for(|tables| tables.view().version() >= version).await.map(|tables| tables.clone())
        else {
            return true;
        };
        let (mut balancer_waits, mut proxy_acks) = (Vec::new(), Vec::new());
        for network in &task.networks {
            let Some(version) = tables.network_table(&network.network_id).map(Table::version) else { continue };
            for node in tables.view().nodes_of_network(&network.network_id) {
                if !task.endpoint.route_ports.is_empty() && tables.proxy_nodes().contains(&node.id) {
                    proxy_acks.push(self.wait_for_proxy(&node.id, version));
                    continue;
                }
                let Some(session) = self.sessions.session_of(&node.id) else { continue };
                let wait_for_ack = async move {
                    let timeout = self.env.clock.sleep(self.timing.drain_timeout()).map(|()| {
                        tracing::warn!(node.id = %node.id, "timed out waiting for the node to update its load \
                         balancer; it may still send connections to stopping tasks");
                    });
                    tokio::select! {
                        wait_for_ack = wait_for_applied_version(&session.progress, version, timeout) => wait_for_ack,
                        () = session.ended.cancelled() => true,
                    }
                };
                balancer_waits.push(wait_for_ack);
            }
        }
        let (balancer_acks, proxy_acks) = tokio::join!(join_all(balancer_waits), join_all(proxy_acks));
        balancer_acks.contains(&false) || proxy_acks.contains(&false)
    }

    /// Waits until a node that runs the HTTP proxy has applied the configuration of store version `version`, or is marked as down. Returns
    /// false on timeout. The wait continues if the node disconnects, because its proxy keeps serving while the agent restarts or searches
    /// for a new leader.
    pub(super) async fn wait_for_proxy(&self, node: &NodeId, version: u64) -> bool {
        let clock = &self.env.clock;
        let mut timeout = std::pin::pin!(clock.sleep(self.timing.drain_timeout()).map(|()| {
            tracing::warn!(node.id = %node, "timed out waiting for the node to update its proxy");
        }));
        while self.store.view().node(node).is_some_and(|node| !node.is_down()) {
            // Cancel safe: all arms only wait.
            if let Some(session) = self.sessions.session_of(node) {
                tokio::select! {
                applied = wait_for_applied_version(&session.progress, version, timeout.as_mut()) => return applied,
                () = session.ended.cancelled() => {}
                }
            }
            tokio::select! {
            () = timeout.as_mut() => return false,
            () = clock.sleep(self.timing.scaled_millis(SESSION_POLL_MS)) => {}
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_applied_version_is_true_only_after_node_acks_all_updates_up_to_it() {
        let mut node = ApplyProgress::default();
        node.record_sent(10, Some(1));
        assert!(!node.has_applied_version(10));
        node.record_applied(1);
        assert!(node.has_applied_version(10) && !node.has_applied_version(11));
        // A version that affects only other nodes needs no acknowledgement.
        node.record_sent(12, None);
        assert!(node.has_applied_version(12));
        node.record_sent(15, Some(3));
        node.record_sent(18, Some(4));
        assert!(node.has_applied_version(12) && !node.has_applied_version(13));
        node.record_applied(3);
        assert!(node.has_applied_version(15) && !node.has_applied_version(16));
        node.record_applied(4);
        assert!(node.has_applied_version(18));
    }

    #[test]
    fn task_drain_stops_waiting_for_timed_out_node_until_its_next_ack() {
        let node = watch::Sender::new(ApplyProgress::default());
        let at_once = |version| wait_for_applied_version(&node, version, std::future::pending()).now_or_never();
        node.send_modify(|node| (1..=2).for_each(|version| node.record_sent(version, Some(version))));
        assert_eq!(at_once(1), None);
        assert_eq!(wait_for_applied_version(&node, 1, async {}).now_or_never(), Some(false));
        assert_eq!(at_once(2), Some(false));
        node.send_modify(|node| node.record_applied(1));
        assert_eq!([at_once(1), at_once(2)], [Some(true), None]);
    }

    #[test]
    fn dispatcher_bounds_pending_acks() {
        let mut stuck = ApplyProgress::default();
        for version in 1..10_000 {
            stuck.record_sent(version, Some(version));
        }
        assert!(stuck.pending.len() <= PENDING_SETS_MAX && !stuck.has_applied_version(9_000));
        stuck.record_applied(9_999);
        assert!(stuck.has_applied_version(9_999));
    }
}
