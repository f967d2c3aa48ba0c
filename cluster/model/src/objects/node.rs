//! The node object: a host in the swarm, with its spec and status.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use skep_common::error::NODE_UNREADY_PREFIX;

use super::{
    Annotations, ManagerStatus, Meta, NetworkId, NetworkReport, NodeAuthority, NodeAvailability, NodeCondition,
    NodeDescription, NodeId, NodeRole, NodeState, Platform, PortProtocol, Resources,
};

/// The desired configuration of a node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeSpec {
    /// The node's labels.
    pub annotations: Annotations,
    /// The desired role; [`Node::role`] converges to it.
    pub desired_role: NodeRole,
    /// The node's availability for scheduling.
    pub availability: NodeAvailability,
    /// What a drain does with a task that cannot run elsewhere.
    pub drain_mode: skep_cluster_api::DrainMode,
}

/// A node's liveness, as seen by the leader.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeStatus {
    /// The node's state.
    pub state: NodeState,
    /// A human-readable explanation of why the node is in its current state.
    pub message: String,
    /// The address from which the node connected to the manager; empty if it never did.
    pub addr: String,
    /// When this state began, nanoseconds since the epoch (leader's clock).
    pub since_ns: i64,
    /// What `message` describes.
    pub condition: NodeCondition,
}

/// The address of a node's load balancer on a network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeAttachment {
    /// The network ID.
    pub network_id: NetworkId,
    /// The address, with prefix length.
    pub address: String,
}

/// A node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Node {
    /// The node ID.
    pub id: NodeId,
    /// Common object metadata.
    pub meta: Meta,
    /// The desired configuration.
    pub spec: NodeSpec,
    /// The description that the node reports; `None` before it first registered.
    pub description: Option<NodeDescription>,
    /// The node's liveness status.
    pub status: NodeStatus,
    /// The role that the node's certificate currently grants.
    pub role: NodeRole,
    /// Set if the node is a Raft member.
    pub manager_status: Option<ManagerStatus>,
    /// The addresses of the node's load balancer.
    pub attachments: Vec<NodeAttachment>,
    /// Address (no port) to which the other nodes send VXLAN.
    pub data_path_addr: String,
    /// Which root CA signed the node's certificate, and which roots the node trusts. `None` until the node reports them.
    pub authority: Option<NodeAuthority>,
    /// Problems that affect swarm networks on this node; `None` if there never were any.
    pub network_report: Option<NetworkReport>,
}

impl Node {
    /// The status message of a node that has left the swarm.
    pub const LEFT_MESSAGE: &str = "the node left the swarm";
    /// The status message of a manager whose agent has announced a restart.
    pub const RESTARTING_MESSAGE: &str = "its agent stops to start again";
    /// The text after `NODE_UNREADY_PREFIX` if the cause is the node's networks rather than its disk.
    pub const NETWORK_ERROR_PREFIX: &str = "cannot change its networks: ";

    pub fn condition(&self) -> NodeCondition {
        self.status.condition
    }

    pub fn set_condition(&mut self, condition: NodeCondition, message: &str) {
        self.status.condition = condition;
        message.clone_into(&mut self.status.message);
    }

    /// The status message of a live node that reports why it is unready. Sanitized and truncated, since every manager
    /// stores it and terminals print it.
    pub fn disk_error_message(disk_error: &str) -> String {
        let sanitized_error: String =
            disk_error.chars().filter(|character| !character.is_control()).take(400).collect();
        if sanitized_error.is_empty() { sanitized_error } else { format!("{}{sanitized_error}", NODE_UNREADY_PREFIX) }
    }

    /// Whether the node cannot write to its disk or cannot change its networks. Running tasks may continue, but none can start.
    pub fn is_unready(&self) -> bool {
        matches!(self.condition(), NodeCondition::DiskError | NodeCondition::NetworkError)
    }

    /// Why the node can start no task although its agent is connected.
    pub fn unready_reason(&self) -> Option<&str> {
        self.is_unready().then(|| self.status.message.trim_start_matches(NODE_UNREADY_PREFIX))
    }

    /// Whether the node is unready because it cannot change its networks.
    pub fn has_network_error(&self) -> bool {
        self.condition() == NodeCondition::NetworkError
    }

    /// The node's hostname; empty until it first registers.
    pub fn hostname(&self) -> &str {
        self.description.as_ref().map_or("", |description| &description.hostname)
    }

    /// Whether the node has ever registered. An interrupted `join` may leave a node that has a certificate but no host.
    pub fn has_registered(&self) -> bool {
        self.description.is_some() || self.status.since_ns != 0
    }

    pub fn is_drained(&self) -> bool {
        self.spec.availability == NodeAvailability::Drain
    }

    /// Whether new tasks may be scheduled on the node.
    pub fn may_take_tasks(&self) -> bool {
        self.status.state == NodeState::Ready
            && self.spec.availability == NodeAvailability::Active
            && !self.is_unready()
    }

    /// Whether existing tasks may stay on this node.
    pub fn may_keep_tasks(&self) -> bool {
        !self.is_down() && self.spec.availability != NodeAvailability::Drain
    }

    /// Whether the node is known to be down.
    pub fn is_down(&self) -> bool {
        self.status.state == NodeState::Down
    }

    /// Whether the node has announced that it is leaving the swarm. Such a node never returns with the same ID.
    pub fn has_left(&self) -> bool {
        self.is_down() && self.condition() == NodeCondition::Left
    }

    /// The host's resources; `None` until the node first registers.
    pub fn resources(&self) -> Option<&Resources> {
        self.description.as_ref()?.resources.as_ref()
    }

    /// The host's platform; `None` until the node first registers.
    pub fn platform(&self) -> Option<&Platform> {
        self.description.as_ref()?.platform.as_ref()
    }

    /// Whether the node's host has a device of this name.
    pub fn has_device(&self, name: &str) -> bool {
        self.description.as_ref().is_some_and(|description| description.devices.iter().any(|device| device == name))
    }

    /// Whether `report` equals the stored network report.
    pub fn has_same_network_report(&self, report: &NetworkReport) -> bool {
        self.network_report
            .as_ref()
            .map_or(*report == NetworkReport::default(), |stored_report| stored_report == report)
    }

    /// Whether a host process listens on this port for external clients. The node excludes such ports from the routing
    /// mesh.
    pub fn has_host_listener_on_port(&self, protocol: PortProtocol, port: u32) -> bool {
        let mut listened = self.network_report.iter().flat_map(|report| &report.listened);
        listened.any(|listened| (listened.protocol(), listened.port) == (protocol, port))
    }

    /// Whether the node has failed to set up an assigned network.
    pub fn has_network_failure(&self, network: &str) -> bool {
        self.network_report.as_ref().is_some_and(|report| report.failures.contains_key(network))
    }

    /// The value of a user-defined node label.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.spec.annotations.labels.get(name).map(String::as_str)
    }

    /// The value of an engine label reported by the host.
    pub(crate) fn engine_label(&self, name: &str) -> Option<&str> {
        self.description.as_ref()?.engine_labels.get(name).map(String::as_str)
    }

    /// The address to display for a node that connects from `source_ip`. For a manager that connects to itself over
    /// loopback, its advertised address.
    pub fn display_address(&self, source_ip: IpAddr) -> IpAddr {
        let advertised_addr = self.manager_status.as_ref().and_then(|status| status.addr.parse::<SocketAddr>().ok());
        advertised_addr
            .map(|addr| addr.ip())
            .filter(|ip| source_ip.is_loopback() && !ip.is_loopback())
            .unwrap_or(source_ip)
    }

    /// The address to which other nodes send VXLAN traffic. `None` if there is no usable one, because one node's wrong address must not
    /// stop the other nodes' data planes.
    pub fn data_path(&self) -> Option<&str> {
        let addr = if self.data_path_addr.is_empty() { &self.status.addr } else { &self.data_path_addr };
        is_usable_data_path_address(addr).then_some(addr)
    }
}

/// Whether other nodes could send VXLAN traffic to this address.
pub fn is_usable_data_path_address(addr: &str) -> bool {
    let is_unusable = |addr: Ipv4Addr| addr.is_unspecified() || addr.is_multicast() || addr.is_broadcast();
    addr.parse().is_ok_and(|addr| !is_unusable(addr))
}
