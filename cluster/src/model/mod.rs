//! The swarm's nouns and what is true of them, wherever it is asked: the states of tasks and nodes, the place that a
//! task fills, whether it is as its service wants it, how an update stands, constraints, subnets, assignments.
//!
//! Everybody who decides over the swarm or carries it out imports this, and none of them another: a rule that two of
//! them need belongs here. Pure: no store, no clock, no wire. The generated types of [`crate::api`] are converted once,
//! where they come in (`convert`); those of them that are values without optional parts, and what is told of a machine
//! or a container and is only passed on, are the model's own.

mod assignment;
mod attachment;
mod authority;
mod autoscale;
pub(crate) mod calendar;
mod cluster;
pub mod constraints;
mod convert;
mod ids;
mod log;
mod network;
mod network_key;
mod node;
mod resources;
mod secret;
mod service;
pub(crate) mod subnet;
mod task;
mod task_diff;
mod template;
mod tunnel;
mod update;

pub(crate) use self::secret::{Blob, RESTART, is_way_to_tell};
pub use self::secret::{BlobReferenceError, blob_references, check_blob_references};
pub use self::task_diff::{NOT_ADJUSTED, is_dirty, within_new_limit};
pub(crate) use self::task_diff::{ports_fit, renewed, replaces};
pub(crate) use crate::api::{
    Affinity, Autoscale, AutoscaleStatus, BlobVersion, ClusterSpec, EndpointMode, IpamConfig, LimitedToken, LogDriver,
    ManagerStatus, Meta, NodeAuthority, NodeRole, NodeState, Placement, PlacementStrategy, Reachability, Rebalance,
    RestartCondition, RootCa, UpdateFailureAction, UpdateOrder,
};
pub use crate::api::{
    Annotations, AssignedBlob, Balance, BlobKind, BlobReference, ContainerHealth, ContainerSpec, ContainerStatus,
    Dependency, DependencyCondition, Device, HealthCheck, Hook, JobStatus, ListenedPort, Mount, NetworkKey,
    NetworkReport, NodeAvailability, NodeDescription, Overlap, Platform, PortProtocol, PublishMode, ReplicatedJob,
    ResourceUnits, Resources, TaskState, Ulimit, UpdateState,
};
pub use assignment::{AssignedNetwork, NetworkEndpoint, NetworkService, NetworkTables};
pub(crate) use assignment::{Assignment, AssignmentKey, Assignments, Batch, Change};
pub(crate) use attachment::Attachment;
pub(crate) use autoscale::Load;
pub(crate) use cluster::{
    Cluster, DATA_PATH_PORT_DEFAULT, HEARTBEAT_DEFAULT, HISTORY_DEFAULT, NODE_PORT, check_heartbeat,
};
pub(crate) use ids::{AttachmentId, BlobId, ClusterId, ServiceId};
pub use ids::{NetworkId, NodeId, TaskId};
pub(crate) use log::{LogAnswer, LogOrder, TaskLine};
pub use log::{LogLine, LogOptions, LogStream};
pub(crate) use network::{Network, NetworkSpec, chosen_vni};
pub use network::{PREDEFINED_NETWORKS, is_encrypted};
pub use node::Node;
pub(crate) use node::{NodeAttachment, NodeSpec, NodeStatus, is_data_path};
pub(crate) use resources::{Free, Kind};
pub use service::{Endpoint, Mode, PortConfig, SPEC_BYTES_MAX, Schedule, Service};
pub(crate) use service::{EndpointSpec, ServiceSpec, UpdateStatus, VirtualIp};
pub use task::{
    GRACE_DEFAULT_NS, NetworkAttachment, NetworkAttachmentSpec, Place, RESTART_DELAY_DEFAULT_NS,
    RESTART_DELAY_MAX_DEFAULT_NS, Task, TaskSpec,
};
pub(crate) use task::{PortStatus, ResourceRequirements, RestartPolicy, TaskStatus};
pub use tunnel::{TunnelEnd, TunnelProgram};
pub use update::{MONITOR_DEFAULT_NS, UpdateConfig};
pub(crate) use update::{Phase, UPDATE_IN_PROGRESS};
