//! Assignments: the tasks, networks and secrets sent to a node. The dispatcher sends deltas, and the agent applies
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::keyed_map::{Keyed, KeyedSet};

use super::{AssignedBlob, Balance, BlobId, NetworkId, NodeId, PortConfig, ServiceId, Task, TaskId};

/// A network that a node has to carry.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AssignedNetwork {
    /// Which.
    pub id: NetworkId,
    /// As the user calls it.
    pub name: String,
    /// With prefix length.
    pub subnet: String,
    /// The containers' way out; without prefix length.
    pub gateway: String,
    /// VXLAN id.
    pub vni: u32,
    /// It is the network of the routing mesh.
    pub ingress: bool,
    /// Without a way to the outside.
    pub internal: bool,
    /// For the driver.
    pub driver_options: BTreeMap<String, String>,
    /// Of the node's own load balancer, without prefix length.
    pub lb_address: String,
    /// "" for an overlay; else it works within the node.
    pub driver: String,
    /// The node's network whose settings it has then.
    pub config_from: String,
    /// "" without IPv6.
    pub ipv6_subnet: String,
    /// Further subnets: of each the gateway, with prefix length.
    pub more_subnets: Vec<String>,
}

/// An address on a network, and its owner.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkEndpoint {
    /// Where.
    pub network_id: NetworkId,
    /// Without prefix length.
    pub address: String,
    /// Whose machine it is on.
    pub node_id: NodeId,
    /// Where that machine takes VXLAN.
    pub node_addr: String,
    /// Empty for load balancers and for single containers.
    pub service_id: ServiceId,
    /// Empty for load balancers and for single containers.
    pub task_id: TaskId,
    /// It takes part in load balancing and in the service's names.
    pub serving: bool,
    /// It answers, but new connections go elsewhere.
    pub draining: bool,
    /// Names of this endpoint alone: the container's, and the aliases of a single container.
    pub names: Vec<String>,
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
    /// Where.
    pub network_id: NetworkId,
    /// Which.
    pub service_id: ServiceId,
    /// As the user calls it.
    pub name: String,
    /// Its virtual address; "" where its name is answered for by its tasks' own.
    pub vip: String,
    /// Further names.
    pub aliases: Vec<String>,
    /// Those of the routing mesh, on the network of the routing mesh.
    pub ports: Vec<PortConfig>,
    /// Which of its tasks a new connection goes to.
    pub balance: Balance,
    /// How long a connection without traffic keeps its task; 0: for as long as the kernel knows it.
    pub idle_timeout_ns: i64,
}

impl Keyed for NetworkService {
    type Key = (NetworkId, ServiceId);

    fn key(&self) -> Self::Key {
        (self.network_id.clone(), self.service_id.clone())
    }
}

/// All that a node has to carry of the swarm's networks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NetworkTables {
    /// UDP port of VXLAN.
    pub data_path_port: u32,
    /// Routing mesh clients keep their source addresses: every node's tasks can route replies to them.
    pub keeps_source: bool,
    /// Octets of a packet that gets from every node to every other; 0: not known.
    pub underlay_mtu: u32,
    /// Every node has the address that the others know it by.
    pub untranslated: bool,
    /// Networks that have a task, a container or (ingress) a published port here.
    pub networks: Vec<AssignedNetwork>,
    /// All addresses on those networks. Unchanged entries are shared with the previous tables.
    pub endpoints: KeyedSet<NetworkEndpoint>,
    /// The services on those networks, shared likewise.
    pub services: KeyedSet<NetworkService>,
}

/// One entry. Shared: the leader sends most of them to many nodes, and remembers for each what it sent.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Assignment {
    /// To run.
    Task(Arc<Task>),
    /// To carry.
    Network(Arc<AssignedNetwork>),
    /// To know.
    Endpoint(Arc<NetworkEndpoint>),
    /// To know.
    Service(Arc<NetworkService>),
    /// To hand to tasks.
    Blob(Arc<AssignedBlob>),
}

/// Identifies an assignment within a node's set. What networks are like comes first, then what runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AssignmentKey {
    /// By id.
    Network(NetworkId),
    /// By network and service.
    Service(NetworkId, ServiceId),
    /// By network and address.
    Endpoint(NetworkId, String),
    /// By id.
    Task(TaskId),
    /// By id and version.
    Blob(BlobId, u64),
}

impl Assignment {
    /// What identifies it.
    pub(crate) fn key(&self) -> AssignmentKey {
        match self {
            Self::Task(task) => AssignmentKey::Task(task.id.clone()),
            Self::Network(network) => AssignmentKey::Network(network.id.clone()),
            Self::Endpoint(endpoint) => AssignmentKey::Endpoint(endpoint.network_id.clone(), endpoint.address.clone()),
            Self::Service(service) => AssignmentKey::Service(service.network_id.clone(), service.service_id.clone()),
            Self::Blob(blob) => AssignmentKey::Blob(blob.id.as_str().into(), blob.version),
        }
    }

    /// Whether it tells the node the same.
    pub(crate) fn has_same_content(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Task(one), Self::Task(other)) => {
                Arc::ptr_eq(one, other) || one.assignment_fields() == other.assignment_fields()
            }
            (Self::Network(one), Self::Network(other)) => Arc::ptr_eq(one, other) || one == other,
            (Self::Endpoint(one), Self::Endpoint(other)) => Arc::ptr_eq(one, other) || one == other,
            (Self::Service(one), Self::Service(other)) => Arc::ptr_eq(one, other) || one == other,
            // A version never changes.
            (Self::Blob(one), Self::Blob(other)) => (&one.id, one.number) == (&other.id, other.number),
            _ => false,
        }
    }
}

/// A node's assignments.
pub(crate) type Assignments = BTreeMap<AssignmentKey, Assignment>;

/// From one set of a node to the next.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Change {
    /// It is new, or differs.
    Put(Assignment),
    /// It is gone.
    Remove(AssignmentKey),
}

impl Change {
    /// Whether it is about what the node's networks are like, and not about what runs there.
    pub(crate) fn affects_networks(&self) -> bool {
        match self {
            Self::Put(assignment) => !matches!(assignment, Assignment::Task(_) | Assignment::Blob(_)),
            Self::Remove(key) => !matches!(key, AssignmentKey::Task(_) | AssignmentKey::Blob(..)),
        }
    }
}

/// What is sent to a node at once.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Batch {
    /// It is the whole set; what is not in it goes.
    pub complete: bool,
    /// The set on which it fits, if it is not complete.
    pub applies_to: String,
    /// The set that results.
    pub results_in: String,
    /// What differs.
    pub changes: Vec<Change>,
}
