//! Announces a manager's new address to disconnected nodes, which would otherwise retry the old one forever if they
//! know no other manager.
//!
//! Invariant: **a node accepts a new address only from a manager that it knows, and only for that manager**. It learns
//! the other managers in a session.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use skep_cluster_api::moves_client::MovesClient;
use skep_cluster_api::moves_server::{Moves, MovesServer};
use skep_cluster_api::{ManagerPeer, TellAddressRequest, TellAddressResponse};
use skep_cluster_model::error::format_error_chain;
use skep_cluster_model::{NODE_PORT, Node, NodeId, NodeRole, NodeState};
use skep_cluster_store::Store;
use skep_cluster_transport::{self as transport, Caller};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::ActiveNode;
use crate::node::MemberAddresses;
use crate::node::addresses::address_behind_nat;

/// Pause between attempts to announce this manager's new address, in milliseconds before the timing scale factor is applied.
const PAUSE_MS: u64 = 1000;
/// Backoff limit while the same nodes do not respond: one of them may be switched on months later.
const PAUSE_MAX_MS: u64 = 30_000;
/// Maximum number of nodes called concurrently.
const CALLS_MAX: usize = 32;

impl ActiveNode {
    /// The current addresses of this node and of its peers.
    pub(in crate::node) fn member_addresses(&self) -> Option<MemberAddresses> {
        let node_state = self.state().clone();
        let parse_ip = |text: &str| text.parse().ok().or_else(|| Some(text.parse::<SocketAddr>().ok()?.ip()));
        let managers = self.managers.known_managers();
        let mut peer_ips: BTreeSet<IpAddr> = managers.iter().filter_map(|manager| parse_ip(&manager.addr)).collect();
        let manager = self.manager.borrow().clone();
        if let Some(manager) = manager {
            for node in manager.raft().view().nodes().values() {
                peer_ips.extend([node.data_path_addr.as_str(), &node.status.addr].into_iter().filter_map(parse_ip));
            }
        }
        let (advertise_ip, data_path_ip) =
            (parse_ip(&node_state.advertise_addr)?, parse_ip(&node_state.data_path_addr)?);
        peer_ips.retain(|peer| ![advertise_ip, data_path_ip].contains(peer));
        let listen_addr: SocketAddr = node_state.listen_addr.parse().ok()?;
        let to_local_address = |ip, was_local| if was_local { ip } else { address_behind_nat(ip, listen_addr.ip()) };
        let manager = SocketAddr::new(to_local_address(advertise_ip, node_state.own.advertise), listen_addr.port());
        Some(MemberAddresses {
            data_path: to_local_address(data_path_ip, node_state.own.data_path),
            manager: (self.role() == NodeRole::Manager).then_some(manager),
            node_port: NODE_PORT,
            peers: peer_ips,
            has_session: self.session.borrow().is_some(),
        })
    }

    /// The service that receives managers' new addresses.
    pub(super) fn address_change_routes(self: &Arc<Self>) -> Routes {
        Routes::new(MovesServer::from_arc(Arc::clone(self)))
    }

    /// If this manager's address has ever changed, sends it once to every disconnected node.
    pub(super) async fn announce_new_address(&self, stop: CancellationToken) {
        if self.state().has_moved {
            stop.run_until_cancelled(self.run_address_announcements()).await;
        }
    }

    async fn run_address_announcements(&self) {
        let (mut notified_nodes, mut previously_disconnected, mut pause_ms) =
            (BTreeSet::from([self.identity().node_id]), Vec::new(), PAUSE_MS);
        loop {
            let disconnected_nodes = self.disconnected_nodes(&notified_nodes);
            pause_ms = if !disconnected_nodes.is_empty() && disconnected_nodes == previously_disconnected {
                (pause_ms * 2).min(PAUSE_MAX_MS)
            } else {
                PAUSE_MS
            };
            let announce_futures =
                stream::iter(disconnected_nodes.clone()).map(|(node, address)| self.announce_address_to(node, address));
            notified_nodes
                .extend(announce_futures.buffer_unordered(CALLS_MAX).collect::<Vec<_>>().await.into_iter().flatten());
            previously_disconnected = disconnected_nodes;
            self.clock().sleep(self.config.timing.scaled_millis(pause_ms)).await;
        }
    }

    /// The nodes that have no session and are not in `notified_nodes`, with their last known addresses.
    fn disconnected_nodes(&self, notified_nodes: &BTreeSet<NodeId>) -> Vec<(NodeId, SocketAddr)> {
        let Some(view) = self.manager.borrow().as_ref().map(|manager| manager.raft().view()) else { return Vec::new() };
        let is_disconnected = |node: &Node| node.status.state != NodeState::Ready && !node.has_left();
        let nodes = view.nodes().values().filter(|node| is_disconnected(node) && !notified_nodes.contains(&node.id));
        nodes
            .filter_map(|node| Some((node.id.clone(), SocketAddr::new(node.data_path()?.parse().ok()?, NODE_PORT))))
            .collect()
    }

    /// Sends this manager's address to a node. Returns the node's ID if the node now knows the address.
    async fn announce_address_to(&self, node: NodeId, address: SocketAddr) -> Option<NodeId> {
        let (timing, request) = (self.config.timing, TellAddressRequest { addr: self.state().advertise_addr.clone() });
        let announce_future = async {
            let channel = transport::channel_to_node(address, &node, &self.tls, timing)
                .await
                .map_err(|error| format_error_chain(&error))?;
            MovesClient::new(channel).tell_address(request).await.map_err(|status| transport::describe_status(&status))
        };
        match self
            .clock()
            .timeout(timing.connect_timeout(), announce_future)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.to_string()))
        {
            Ok(_) => Some(node),
            Err(reason) => {
                tracing::debug!(node.id = %node, addr = %address, reason, "cannot announce this manager's address to the node");
                None
            }
        }
    }
}

#[tonic::async_trait]
impl Moves for ActiveNode {
    async fn tell_address(
        &self,
        request: Request<TellAddressRequest>,
    ) -> Result<Response<TellAddressResponse>, Status> {
        let caller = request.extensions().get::<transport::Peer>().and_then(|peer| peer.caller.as_ref());
        let (current_managers, addr) = (self.managers.known_managers(), &request.get_ref().addr);
        let managers = with_updated_manager_address(&current_managers, caller, addr)?;
        if managers != current_managers {
            tracing::info!(addr, "a manager has a new address");
            // Also put the new manager addresses into the cached `SessionMessage`. That message is applied repeatedly, and would otherwise
            // restore the old addresses.
            self.session.send_modify(|last_message| {
                last_message.iter_mut().for_each(|last_message| last_message.managers.clone_from(&managers))
            });
            self.update_managers(managers).map_err(|error| Status::unavailable(format_error_chain(&error)))?;
        }
        Ok(Response::new(TellAddressResponse {}))
    }
}

/// A copy of `current_managers` with the address of `caller` set to `addr`.
fn with_updated_manager_address(
    current_managers: &[ManagerPeer],
    caller: Option<&Caller>,
    addr: &str,
) -> Result<Vec<ManagerPeer>, Status> {
    let id = caller.filter(|caller| caller.role == NodeRole::Manager).map(|caller| caller.node_id.as_str());
    let mut managers = current_managers.to_vec();
    let moved_manager = managers.iter_mut().find(|manager| Some(manager.node_id.as_str()) == id);
    let moved_manager =
        moved_manager.ok_or_else(|| Status::permission_denied("this node does not know the caller as a manager"))?;
    transport::parse_address(addr, skep_cluster_transport::DEFAULT_PORT)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    addr.clone_into(&mut moved_manager.addr);
    Ok(managers)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn address_announcement_is_accepted_only_from_known_manager_for_itself() {
        let peer = |id: &str, addr: &str| ManagerPeer { node_id: id.to_owned(), addr: addr.to_owned() };
        let managers = [peer("a", "10.0.0.1:2377"), peer("b", "10.0.0.2:2377"), peer("", "10.0.0.3:2377")];
        let announce = |identity: Option<(&str, NodeRole)>, addr| {
            let caller =
                identity.map(|(id, role)| Caller { node_id: id.into(), role, cluster_id: String::new(), addr: None });
            with_updated_manager_address(&managers, caller.as_ref(), addr).map_err(|status| status.code())
        };
        let (manager, new) = (Some(("b", NodeRole::Manager)), "10.0.0.9:2377");
        assert_eq!(announce(manager, new), Ok(vec![managers[0].clone(), peer("b", new), managers[2].clone()]));
        assert_eq!(announce(manager, "no where"), Err(Code::InvalidArgument));
        for other in [None, Some(("b", NodeRole::Worker)), Some(("c", NodeRole::Manager))] {
            assert_eq!(announce(other, new), Err(Code::PermissionDenied), "{other:?}");
        }
    }
}
