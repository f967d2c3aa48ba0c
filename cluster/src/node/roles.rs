//! Reconciles each node's role with its desired role (promotion and demotion). Runs on the leader.
//!
//! Promotion sets the role first; the node then renews its certificate and asks to join Raft. Demotion removes it from
//! Raft first, then sets the role.

use std::sync::Arc;

use skep_cluster_model::env::Clock;
use skep_cluster_model::timing::{STORE_POLL_MIN_INTERVAL, Timing};
use skep_cluster_model::{Node, NodeRole};
use skep_cluster_store::raft::RaftNode;
use skep_cluster_store::{ProposeError, Store, update};
use tokio_util::sync::CancellationToken;

/// Reconciles node roles until `stop_token`.
pub(super) async fn run_role_reconciler(
    raft: Arc<RaftNode>,
    timing: Timing,
    clock: Arc<dyn Clock>,
    stop_token: CancellationToken,
) {
    let mut view_updates = raft.watch();
    loop {
        let nodes: Vec<Arc<Node>> = view_updates.borrow_and_update().nodes().values().cloned().collect();
        let mut role_change_failed = false;
        for node in nodes.iter().filter(|node| node.role != node.spec.desired_role) {
            if let Err(reason) = reconcile_node_role(&raft, node).await {
                tracing::warn!(node = %node.id, reason, "cannot change the node's role yet");
                role_change_failed = true;
            }
            if stop_token.is_cancelled() {
                return;
            }
        }
        clock.sleep(STORE_POLL_MIN_INTERVAL).await;
        // Cancel safe: all arms only wait.
        tokio::select! {
            () = stop_token.cancelled() => return,
            changed = view_updates.changed() => if changed.is_err() { return },
            () = clock.sleep(timing.scaled_millis(2000)), if role_change_failed => {}
        }
        // Back off, so that a failing change is not retried on every heartbeat recorded in the store.
        if role_change_failed {
            clock.sleep(timing.scaled_millis(500)).await;
        }
    }
}

async fn reconcile_node_role(raft: &RaftNode, node: &Node) -> Result<(), String> {
    if node.spec.desired_role == NodeRole::Worker {
        let is_local =
            raft.members().iter().any(|raft_member| raft_member.raft_id == raft.id() && node.id == raft_member.node_id);
        if is_local {
            // Hand over the leadership, so that the next leader demotes this manager.
            return raft.transfer_leadership().await.map_err(|error| error.to_string());
        }
        raft.remove_node(&node.id).await.map_err(|error| error.to_string())?;
    }
    commit_desired_role(raft, &node.id).await
}

async fn commit_desired_role(raft: &RaftNode, id: &str) -> Result<(), String> {
    loop {
        let Some(mut node) = raft.view().nodes().get(id).map(|node| Node::clone(node)) else { return Ok(()) };
        let role = node.spec.desired_role;
        if node.role == role {
            return Ok(());
        }
        node.role = role;
        match raft.propose(vec![update(node)]).await {
            Ok(_) => {
                tracing::info!(node = id, role = role.as_str_name(), "changed the node's role");
                return Ok(());
            }
            Err(ProposeError::Conflict(_)) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
}
