//! The `Connectivity` service: the leader connects back to a node, and that node's agent connects to its peers.
//!
//! Invariant: **the leader probes only the address that the caller has registered**, never one from the request.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use skep_cluster_api::connectivity_client::ConnectivityClient;
use skep_cluster_api::connectivity_server::{Connectivity, ConnectivityServer};
use skep_cluster_api::{ProbeCallerRequest, ProbeCallerResponse, ProbedNode};
use skep_cluster_model::{DATA_PATH_PORT_DEFAULT, Node, NodeRole, NodeState};
use skep_cluster_store::raft::RaftNode;
use skep_cluster_store::{Store, View};
use skep_cluster_transport::{Caller, ConnectionKind};
use tonic::{Request, Response, Status};

use super::ActiveNode;
use crate::node::manager::ManagerDeps;
use crate::node::node_link::NodeDialer;

/// How many nodes besides the leader are probed, so that a join costs the same in a large swarm.
const SAMPLE_SIZE: usize = 8;
/// How many times the UDP probe that tests a node's VXLAN port is sent. The probe is repeated because a datagram may be lost.
const MARKER_COPIES: usize = 3;

#[tonic::async_trait]
impl Connectivity for ActiveNode {
    async fn probe_caller(
        &self,
        request: Request<ProbeCallerRequest>,
    ) -> Result<Response<ProbeCallerResponse>, Status> {
        let request = request.into_inner();
        let channel = self.managers.current_manager_channel(ConnectionKind::Calls).await;
        let mut client = ConnectivityClient::new(channel.map_err(|error| Status::unavailable(error.to_string()))?);
        let response = self.clock().timeout(self.config.timing.request_timeout(), client.probe_caller(request)).await;
        let mut response = response
            .map_err(|_| {
                Status::unavailable(
                    "no manager responded in time: run `skep node ls` on a manager, and check port 2377/tcp",
                )
            })??
            .into_inner();
        response.advertise_addr.clone_from(&self.state().advertise_addr);
        let dialer = self.node_dialer();
        let mut peer_probes = Vec::new();
        for peer in response.leader.iter_mut().chain(&mut response.others) {
            peer_probes.push(probe_node_port(&dialer, peer, request.timeout_ms));
        }
        join_all(peer_probes).await;
        Ok(Response::new(response))
    }
}

/// The leader's side of the `Connectivity` service, which connects back to the calling node.
pub(in crate::node) struct LeaderProbe {
    raft: Arc<RaftNode>,
    dialer: NodeDialer,
    leader_id: String,
}

impl LeaderProbe {
    pub(in crate::node) fn server(raft: &Arc<RaftNode>, deps: &ManagerDeps) -> ConnectivityServer<Self> {
        let clock = deps.env.clock.clone();
        let dialer = NodeDialer { tls: deps.tls.clone(), timing: deps.timing, clock };
        ConnectivityServer::new(Self { raft: raft.clone(), dialer, leader_id: deps.state.node_id.clone() })
    }

    fn is_reachable_voter(&self, node: &Node) -> bool {
        let voter = self.raft.members().into_iter().find(|member| member.voter && node.id == member.node_id);
        let is_reachable = |raft_id| raft_id == self.raft.id() || self.raft.is_member_reachable(raft_id);
        node.manager_status.is_some() && voter.is_some_and(|voter| is_reachable(voter.raft_id))
    }

    fn describe(&self, view: &View, node: &Node) -> ProbeCallerResponse {
        let ingress_network = view.networks().values().find(|network| network.spec.ingress && !network.pending_delete);
        let ingress_error =
            ingress_network.and_then(|network| node.network_report.as_ref()?.failures.get(network.id.as_str()));
        let port = view.cluster().map(|cluster| cluster.data_path_port).filter(|port| *port != 0);
        let other_nodes = view.nodes().values().filter(|other| other.id != node.id && other.id != self.leader_id);
        // A host that has rejoined may still be listed as ready under its former ID.
        let ready_nodes =
            other_nodes.filter(|other| other.status.state == NodeState::Ready && other.data_path() != node.data_path());
        ProbeCallerResponse {
            leader: view.node(&self.leader_id).filter(|leader| leader.id != node.id).map(to_probed),
            others: ready_nodes.take(SAMPLE_SIZE).map(|other| to_probed(other)).collect(),
            data_path_port: port.unwrap_or(DATA_PATH_PORT_DEFAULT),
            has_ingress_network: ingress_network.is_some(),
            ingress_error: ingress_error.cloned().unwrap_or_default(),
            is_ready: node.status.state == NodeState::Ready,
            is_manager: node.role == NodeRole::Manager,
            is_reachable_voter: self.is_reachable_voter(node),
            unlock_version: view.cluster().map_or(0, |cluster| cluster.unlock_version),
            encryption_obstacle: view
                .awaits_encryption()
                .then(|| view.encryption_obstacle().unwrap_or_else(|| "the swarm is switching".to_owned())),
            is_encrypted: ingress_network.is_some_and(|network| network.is_encrypted()),
            ..ProbeCallerResponse::default()
        }
    }
}

#[tonic::async_trait]
impl Connectivity for LeaderProbe {
    async fn probe_caller(
        &self,
        request: Request<ProbeCallerRequest>,
    ) -> Result<Response<ProbeCallerResponse>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let caller = caller.ok_or_else(|| Status::unauthenticated("the caller has no certificate"))?;
        let ProbeCallerRequest { timeout_ms, marker: probe_marker } = request.into_inner();
        let view = self.raft.view();
        let node =
            view.node(&caller.node_id).ok_or_else(|| Status::not_found("the caller is not a node of this swarm"))?;
        let (mut response, mut probed_node) = (self.describe(&view, node), to_probed(node));
        if let Some(leader) = response.leader.as_ref().filter(|_| probe_marker != 0) {
            // Ignore a send failure. The calling node then reports that the marker datagram did not arrive.
            send_marker(probe_marker, &leader.data_path_addr, &probed_node.data_path_addr, response.data_path_port);
        }
        if response.leader.is_some() {
            probe_node_port(&self.dialer, &mut probed_node, timeout_ms).await;
        }
        response.caller = Some(probed_node);
        response.source_addr = caller.addr.map(|addr| addr.ip().to_canonical().to_string()).unwrap_or_default();
        Ok(Response::new(response))
    }
}

fn to_probed(node: &Node) -> ProbedNode {
    ProbedNode {
        id: node.id.to_string(),
        hostname: node.hostname().to_owned(),
        data_path_addr: node.data_path().unwrap_or_default().to_owned(),
        node_port_error: String::new(),
    }
}

async fn probe_node_port(dialer: &NodeDialer, node: &mut ProbedNode, timeout_ms: u32) {
    let connect_attempt = dialer.connect(&node.id, &node.data_path_addr);
    let result = dialer.clock.timeout(Duration::from_millis(timeout_ms.into()), connect_attempt).await;
    node.node_port_error = match result {
        Ok(Ok(_)) => String::new(),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => "the connection timed out".to_owned(),
    };
}

/// Sends a UDP probe containing `marker` to a node's VXLAN port. The probe is sent from `source_ip`, or from any local address if
/// `source_ip` belongs to a NAT router. Its eight bytes are too short to be mistaken for a VXLAN frame.
fn send_marker(marker: u64, source_ip: &str, destination: &str, port: u32) -> Option<()> {
    let (source_ip, destination) =
        (source_ip.parse::<Ipv4Addr>().ok()?, (destination.parse::<Ipv4Addr>().ok()?, u16::try_from(port).ok()?));
    let socket = UdpSocket::bind((source_ip, 0)).or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).ok()?;
    socket.set_nonblocking(true).ok()?;
    (0..MARKER_COPIES).try_for_each(|_| socket.send_to(&marker.to_be_bytes(), destination).ok().map(drop))
}
