//! Duplicate node detection: distinguishes a clone of a node's host from a node whose address has changed, whose old
//! session does not stay alive.

use std::net::{IpAddr, SocketAddr};

use skep_cluster_transport::Caller;
use tonic::Status;

use super::Shared;

/// When a node registers from a new IP address, the leader checks at this interval whether its session from the old address has ended. The
/// interval is much shorter than the time that a node has to reconnect. In milliseconds, before `scaled_millis` is applied.
const POLL_INTERVAL_MS: u64 = 100;
/// How long past the keepalive timeout the leader waits for a node's old session to end before rejecting the new one as a duplicate. The
/// total wait stays below the agent's response timeout. In milliseconds, before `scaled_millis` is applied.
const MARGIN_MS: u64 = 500;

impl Shared {
    /// Waits until the node has no session from another address. A node that has moved waits here: if rejected, it
    /// might retry only after it has been marked down.
    ///
    /// # Errors
    /// Fails if the same node ID still has a session from another IP address after keepalives would have closed a dead connection. Two
    /// hosts are then using that node ID.
    pub(super) async fn reject_duplicate_node(&self, caller: &Caller) -> Result<(), Status> {
        let (clock, timing) = (&self.env.clock, self.timing);
        let deadline = clock.instant()
            + timing.keepalive_interval()
            + timing.keepalive_timeout()
            + timing.scaled_millis(MARGIN_MS);
        while let Some(addr) = self.conflicting_session_address(caller) {
            if clock.instant() >= deadline {
                return Err(Status::already_exists(format!(
                    "this node is also connected from {addr}: on the machine that is a copy, stop the agent and delete \
                     its swarm directory"
                )));
            }
            clock.sleep(timing.scaled_millis(POLL_INTERVAL_MS)).await;
        }
        Ok(())
    }

    /// The address of a conflicting session, if any. A manager that calls from its Raft address counts as the original node, even if its
    /// clone registered first.
    fn conflicting_session_address(&self, caller: &Caller) -> Option<String> {
        let view = self.store.view();
        let node = view.nodes().get(&caller.node_id)?;
        let ip = caller.addr?.ip().to_canonical();
        let source_address = node.display_address(ip);
        let raft_address = node.manager_status.as_ref().and_then(|status| status.addr.parse::<SocketAddr>().ok());
        let is_known_address = node.status.addr.parse::<IpAddr>().ok() == Some(source_address)
            || raft_address.is_some_and(|addr| addr.ip() == source_address);
        (!is_known_address && self.sessions.has_session_elsewhere(&node.id, ip)).then(|| node.status.addr.clone())
    }
}
