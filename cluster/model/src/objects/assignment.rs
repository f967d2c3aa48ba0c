//! Assignments: the tasks, networks and secrets sent to a node. The dispatcher sends deltas, and the agent applies
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::keyed_map::{Keyed, KeyedSet};
use skep_routes::config::Entry;

use super::{AssignedBlob, Balance, BlobId, NetworkId, NodeId, PortConfig, ServiceId, Task, TaskId};

/// A network that a node must set up.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AssignedNetwork {
    /// The network ID.
    pub id: NetworkId,
    /// The network name.
    pub name: String,
    /// The subnet in CIDR notation.
    pub subnet: String,
    /// The containers' gateway address, without prefix length.
    pub gateway: String,
    /// VXLAN id.
    pub vni: u32,
    /// Whether this is the ingress (routing mesh) network.
    pub ingress: bool,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Network driver options.
    pub driver_options: BTreeMap<String, String>,
    /// The address of the node's load balancer, without prefix length.
    pub lb_address: String,
    /// "" for an overlay; otherwise a node-local driver.
    pub driver: String,
    /// For a node-local driver, the node's network from which the configuration is taken.
    pub config_from: String,
    /// The IPv6 subnet; "" if IPv6 is disabled.
    pub ipv6_subnet: String,
    /// Additional subnets, each as its gateway address with prefix length.
    pub more_subnets: Vec<String>,
}

/// An address on a network, and its owner.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkEndpoint {
    /// The network that the endpoint is on.
    pub network_id: NetworkId,
    /// The IP address, without prefix length.
    pub address: String,
    /// The node that hosts the endpoint.
    pub node_id: NodeId,
    /// The VXLAN (data path) address of the endpoint's node.
    pub node_addr: String,
    /// The service of the task that has this address. Empty for load balancers and standalone containers.
    pub service_id: ServiceId,
    /// The task that has this address. Empty for load balancers and standalone containers.
    pub task_id: TaskId,
    /// Whether the endpoint is included in load balancing and the service's DNS records.
    pub serving: bool,
    /// The endpoint still responds, but receives no new connections.
    pub draining: bool,
    /// DNS names specific to this endpoint: the container name and a standalone container's aliases.
    pub names: Vec<String>,
    /// On the ingress network, the task's port for each target port of routes; see [`NetworkEndpoint::route_port`].
    pub route_ports: BTreeMap<u32, u32>,
}

impl Keyed for NetworkEndpoint {
    type Key = (NetworkId, Arc<str>);

    fn key(&self) -> Self::Key {
        (self.network_id.clone(), self.address.as_str().into())
    }
}

/// A service's name, virtual IP and ports on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkService {
    /// The network ID.
    pub network_id: NetworkId,
    /// The service ID.
    pub service_id: ServiceId,
    /// The service name.
    pub name: String,
    /// The virtual IP; "" if the name resolves to the tasks' addresses.
    pub vip: String,
    /// Additional DNS names.
    pub aliases: Vec<String>,
    /// Routing mesh ports; set only on the ingress network.
    pub ports: Vec<PortConfig>,
    /// How new connections are balanced across tasks.
    pub balance: Balance,
    /// How long an idle connection stays bound to its task; 0: as long as the kernel tracks it.
    pub idle_timeout_ns: i64,
}

impl Keyed for NetworkService {
    type Key = (NetworkId, ServiceId);

    fn key(&self) -> Self::Key {
        (self.network_id.clone(), self.service_id.clone())
    }
}

/// All swarm network state that a node must apply.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NetworkTables {
    /// UDP port of VXLAN.
    pub data_path_port: u32,
    /// Routing mesh clients keep their source addresses: every node's tasks can route replies to them.
    pub keeps_source: bool,
    /// The underlay MTU between all nodes, in bytes; 0 if unknown.
    pub underlay_mtu: u32,
    /// No node is behind NAT: each has the address by which the others know it.
    pub untranslated: bool,
    /// The node is to test ESP with its peers. This is not stored.
    pub probes_esp: bool,
    /// Networks that have a task, a container or (ingress) a published port here.
    pub networks: Vec<AssignedNetwork>,
    /// All endpoints on the networks assigned to the node. Unchanged entries are shared with the previous tables.
    pub endpoints: KeyedSet<NetworkEndpoint>,
    /// The services on the networks assigned to the node. Unchanged entries are shared with the previous tables.
    pub services: KeyedSet<NetworkService>,
}

/// One object assigned to a node. Objects are shared, because the leader sends most of them to many nodes and remembers what it sent to
/// each.
#[derive(Debug, Clone, PartialEq)]
pub enum Assignment {
    /// A task to run.
    Task(Arc<Task>),
    /// A network to set up.
    Network(Arc<AssignedNetwork>),
    /// An endpoint on one of the node's networks.
    Endpoint(Arc<NetworkEndpoint>),
    /// A service on one of the node's networks.
    Service(Arc<NetworkService>),
    /// A secret or config for the node's tasks.
    Blob(Arc<AssignedBlob>),
    /// One entry of the HTTP reverse proxy's configuration, such as the routes of one service.
    Proxy(Arc<Entry>),
}

/// Identifies an assignment within a node's set. Network state sorts before workloads.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AssignmentKey {
    /// A network, by ID.
    Network(NetworkId),
    /// A service, by network ID and service ID.
    Service(NetworkId, ServiceId),
    /// An endpoint, by network ID and address.
    Endpoint(NetworkId, String),
    /// A task, by ID.
    Task(TaskId),
    /// A secret or config, by ID and version.
    Blob(BlobId, u64),
    /// A part of the proxy's configuration, by [`Entry::key`].
    Proxy(String),
}

impl Assignment {
    /// The key that identifies this assignment.
    pub fn key(&self) -> AssignmentKey {
        match self {
            Self::Task(task) => AssignmentKey::Task(task.id.clone()),
            Self::Network(network) => AssignmentKey::Network(network.id.clone()),
            Self::Endpoint(endpoint) => AssignmentKey::Endpoint(endpoint.network_id.clone(), endpoint.address.clone()),
            Self::Service(service) => AssignmentKey::Service(service.network_id.clone(), service.service_id.clone()),
            Self::Blob(blob) => AssignmentKey::Blob(blob.id.as_str().into(), blob.version),
            Self::Proxy(entry) => AssignmentKey::Proxy(entry.key()),
        }
    }

    /// Whether both assignments are equivalent for the node.
    pub fn has_same_content(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Task(this), Self::Task(other)) => {
                Arc::ptr_eq(this, other) || this.assignment_fields() == other.assignment_fields()
            }
            (Self::Network(this), Self::Network(other)) => Arc::ptr_eq(this, other) || this == other,
            (Self::Endpoint(this), Self::Endpoint(other)) => Arc::ptr_eq(this, other) || this == other,
            (Self::Service(this), Self::Service(other)) => Arc::ptr_eq(this, other) || this == other,
            (Self::Proxy(this), Self::Proxy(other)) => Arc::ptr_eq(this, other) || this == other,
            // A version of a secret or config is immutable.
            (Self::Blob(this), Self::Blob(other)) => (&this.id, this.number) == (&other.id, other.number),
            _ => false,
        }
    }
}

/// A node's assignments.
pub type Assignments = BTreeMap<AssignmentKey, Assignment>;

/// A change to a node's assignment set.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// An assignment was added or changed.
    Put(Assignment),
    /// An assignment was removed.
    Remove(AssignmentKey),
}

impl Change {
    /// Whether the change concerns the node's network state rather than its workloads.
    pub fn affects_networks(&self) -> bool {
        match self {
            Self::Put(assignment) => !matches!(assignment, Assignment::Task(_) | Assignment::Blob(_)),
            Self::Remove(key) => !matches!(key, AssignmentKey::Task(_) | AssignmentKey::Blob(..)),
        }
    }
}

/// A batch of assignment changes sent to a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Batch {
    /// The batch is the full set; assignments missing from it are removed.
    pub complete: bool,
    /// For an incremental batch, the ID of the assignment set that it applies to.
    pub applies_to: String,
    /// Identifies the assignment set after these changes.
    pub results_in: String,
    /// The assignment changes.
    pub changes: Vec<Change>,
}
