//! The swarm's domain model and its shared rules: task and node states, slots, dirty checks, update status,
//! constraints, subnets and assignments.
//!
//! Logic shared by the reconcilers and the agent belongs in this module, because they must not import each other. The module does not
//! access the store, the clock or the network. The protobuf types of [`skep_cluster_api`] are converted to model types once, on receipt (see
//! `convert`). Protobuf types are used directly only if they are plain values without optional fields, or host or container data that is
//! only passed through.

mod assignment;
mod attachment;
mod authority;
mod autoscale;
pub mod calendar;
mod cluster;
pub mod constraints;
mod convergence;
mod convert;
mod data;
mod ids;
mod log;
mod network;
mod node;
pub mod one_off;
mod option_secret;
mod proxy;
mod resources;
mod secret;
mod service;
mod slot_state;
pub mod subnet;
mod task;
mod task_diff;
mod task_reason;
mod template;
pub mod tunnel;
mod update;
mod volume;

pub use skep_cluster_api::{
    AcmeChallenge, Affinity, Annotations, AssignedBlob, Autoscale, AutoscaleStatus, Balance, BlobKind, BlobReference,
    BlobVersion, ClusterSpec, ContainerHealth, ContainerSpec, ContainerStatus, Dependency, DependencyCondition, Device,
    EndpointMode, HealthCheck, Hook, IpamConfig, JobStatus, LimitedToken, ListenedPort, LogDriver, ManagerStatus, Meta,
    Mount, NetworkKey, NetworkReport, NodeAuthority, NodeAvailability, NodeCondition, NodeDescription, NodeRole,
    NodeState, Overlap, Placement, PlacementStrategy, Platform, PortProtocol, ProxySpec, PublishMode, Reachability,
    Rebalance, ReplicatedJob, ResourceUnits, Resources, RestartCondition, RootCa, RoutePort, TaskState, Ulimit,
    UpdateDetails, UpdateFailureAction, UpdateOrder, UpdateState,
};

pub use self::data::{DATA_LABEL, DataLabel, DataSource};
pub use self::secret::{
    Blob, BlobReferenceError, RESTART, blob_references, check_blob_references, is_in_place_on_change,
};
pub use self::task_diff::{
    NOT_ADJUSTED, is_dirty, is_on_ingress_network, ports_match, requires_replacement, updated_in_place,
    within_new_limit,
};
pub use self::task_reason::{TaskCause, TaskReason, TaskReport};
pub use self::volume::{bound_device, is_directory, source_name};
pub use assignment::{
    AssignedNetwork, Assignment, AssignmentKey, Assignments, Batch, Change, NetworkEndpoint, NetworkService,
    NetworkTables,
};
pub use attachment::Attachment;
pub use autoscale::Load;
pub use cluster::{
    Cluster, DATA_PATH_PORT_DEFAULT, HEARTBEAT_DEFAULT, HISTORY_DEFAULT, NODE_PORT, check_heartbeat_period,
};
pub use convergence::{LOOPBACK_ONLY, PORT_REFUSED, PROGRESS_TIMEOUT_DEFAULT_NS, ServiceTasks, StallTimer};
pub use ids::{AttachmentId, BlobId, ClusterId, NetworkId, NodeId, ServiceId, TaskId};
pub use log::{BrokerRequest, LogBatch, LogLine, LogOptions, LogStream, TaskLine};
pub use network::{
    ENCRYPTED, Network, NetworkSpec, PREDEFINED_NETWORKS, VXLAN_OPTION, has_public_address, is_encrypted,
    parse_vxlan_id_option,
};
pub use node::{Node, NodeAttachment, NodeSpec, NodeStatus, is_usable_data_path_address};
pub use option_secret::{OptionSecret, check_may_leave_managers};
pub use proxy::{ProxyEntries, dialled_port, proxy_node_filter};
pub use resources::{FreeResources, ResourceKind};
pub use service::{
    Endpoint, EndpointSpec, Mode, PortConfig, SPEC_BYTES_MAX, Schedule, Service, ServiceSpec, UpdateStatus, VirtualIp,
};
pub use slot_state::{CRASH_LOOP_FAILURES, CRASH_LOOP_WINDOW_NS, SHORT_RUN_NS, SlotState};
pub use task::{
    GRACE_DEFAULT_NS, NetworkAttachment, NetworkAttachmentSpec, PortStatus, RESTART_DELAY_DEFAULT_NS,
    RESTART_DELAY_MAX_DEFAULT_NS, ResourceRequirements, RestartPolicy, Task, TaskSlot, TaskSpec, TaskStatus,
};
pub use tunnel::{TunnelEnd, TunnelProgram};
pub use update::{MONITOR_DEFAULT_NS, Phase, UPDATE_IN_PROGRESS, UpdateConfig};
