//! The swarm's domain model and its shared rules: task and node states, slots, dirty checks, update status,
//! constraints, subnets and assignments.
//!
//! Logic shared by the reconcilers and the agent belongs in this module, because they must not import each other. The module does not
//! access the store, the clock or the network. The protobuf types of [`crate::api`] are converted to model types once, on receipt (see
//! `convert`). Protobuf types are used directly only if they are plain values without optional fields, or host or container data that is
//! only passed through.

mod assignment;
mod attachment;
mod authority;
mod autoscale;
pub(crate) mod calendar;
mod cluster;
pub mod constraints;
mod convergence;
mod convert;
mod data;
mod ids;
mod log;
mod network;
mod node;
pub(crate) mod one_off;
mod option_secret;
mod proxy;
mod resources;
mod secret;
mod service;
mod slot_state;
pub(crate) mod subnet;
mod task;
mod task_diff;
mod task_reason;
mod template;
mod tunnel;
mod update;
mod volume;

pub(crate) use self::data::DataSource;
pub use self::data::{DATA_LABEL, DataLabel};
pub(crate) use self::secret::{Blob, RESTART, is_in_place_on_change};
pub use self::secret::{BlobReferenceError, blob_references, check_blob_references};
pub(crate) use self::task_diff::NOT_ADJUSTED;
pub use self::task_diff::{is_dirty, within_new_limit};
pub(crate) use self::task_diff::{is_on_ingress_network, ports_match, requires_replacement, updated_in_place};
pub(crate) use self::task_reason::TaskReport;
pub use self::task_reason::{TaskCause, TaskReason};
pub(crate) use self::volume::source_name;
pub use self::volume::{bound_device, is_directory};
pub use crate::api::{
    AcmeChallenge, Annotations, AssignedBlob, Balance, BlobKind, BlobReference, ContainerHealth, ContainerSpec,
    ContainerStatus, Dependency, DependencyCondition, Device, HealthCheck, Hook, JobStatus, ListenedPort, Mount,
    NetworkKey, NetworkReport, NodeAvailability, NodeDescription, Overlap, Platform, PortProtocol, ProxySpec,
    PublishMode, ReplicatedJob, ResourceUnits, Resources, RoutePort, TaskState, Ulimit, UpdateState,
};
pub(crate) use crate::api::{
    Affinity, Autoscale, AutoscaleStatus, BlobVersion, ClusterSpec, EndpointMode, IpamConfig, LimitedToken, LogDriver,
    ManagerStatus, Meta, NodeAuthority, NodeRole, NodeState, Placement, PlacementStrategy, Reachability, Rebalance,
    RestartCondition, RootCa, UpdateFailureAction, UpdateOrder,
};
pub(crate) use crate::api::{NodeCondition, UpdateDetails};
pub use assignment::{AssignedNetwork, NetworkEndpoint, NetworkService, NetworkTables};
pub(crate) use assignment::{Assignment, AssignmentKey, Assignments, Batch, Change};
pub(crate) use attachment::Attachment;
pub(crate) use autoscale::Load;
pub(crate) use cluster::{
    Cluster, DATA_PATH_PORT_DEFAULT, HEARTBEAT_DEFAULT, HISTORY_DEFAULT, NODE_PORT, check_heartbeat_period,
};
pub use convergence::{LOOPBACK_ONLY, PORT_REFUSED, PROGRESS_TIMEOUT_DEFAULT_NS, ServiceTasks, StallTimer};
pub(crate) use ids::{AttachmentId, BlobId, ClusterId, ServiceId};
pub use ids::{NetworkId, NodeId, TaskId};
pub(crate) use log::{BrokerRequest, LogBatch, TaskLine};
pub use log::{LogLine, LogOptions, LogStream};
pub(crate) use network::ENCRYPTED;
pub(crate) use network::{Network, NetworkSpec, parse_vxlan_id_option};
pub use network::{PREDEFINED_NETWORKS, VXLAN_OPTION, has_public_address, is_encrypted};
pub use node::Node;
pub(crate) use node::{NodeAttachment, NodeSpec, NodeStatus, is_usable_data_path_address};
pub(crate) use option_secret::{OptionSecret, check_may_leave_managers};
pub(crate) use proxy::proxy_node_filter;
pub use proxy::{ProxyEntries, dialled_port};
pub(crate) use resources::{FreeResources, ResourceKind};
pub use service::{Endpoint, Mode, PortConfig, SPEC_BYTES_MAX, Schedule, Service};
pub(crate) use service::{EndpointSpec, ServiceSpec, UpdateStatus, VirtualIp};
pub use slot_state::SlotState;
pub(crate) use slot_state::{CRASH_LOOP_FAILURES, CRASH_LOOP_WINDOW_NS, SHORT_RUN_NS};
pub use task::{
    GRACE_DEFAULT_NS, NetworkAttachment, NetworkAttachmentSpec, RESTART_DELAY_DEFAULT_NS, RESTART_DELAY_MAX_DEFAULT_NS,
    Task, TaskSlot, TaskSpec,
};
pub(crate) use task::{PortStatus, ResourceRequirements, RestartPolicy, TaskStatus};
pub use tunnel::{TunnelEnd, TunnelProgram};
pub use update::{MONITOR_DEFAULT_NS, UpdateConfig};
pub(crate) use update::{Phase, UPDATE_IN_PROGRESS};
