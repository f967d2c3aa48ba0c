//! The service object: the user's spec, its update status, and the endpoint that the allocator assigned.

use std::collections::BTreeMap;

use super::{
    Annotations, Autoscale, AutoscaleStatus, Balance, Dependency, EndpointMode, JobStatus, Meta, NetworkId, Overlap,
    Phase, PortProtocol, PublishMode, Rebalance, ReplicatedJob, RoutePort, ServiceId, TaskSpec, UpdateConfig,
    UpdateFailureAction, UpdateState, blob_references,
};

/// Maximum size of a service spec, in bytes: every change writes it to the Raft log, and each task has a copy.
pub const SPEC_BYTES_MAX: u64 = 512 << 10;

/// The service mode, which determines the number of tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A given number of tasks, on any nodes.
    Replicated(u64),
    /// One task on every node.
    Global,
    /// A given number of tasks that run to completion, on any nodes.
    ReplicatedJob(ReplicatedJob),
    /// One task per node that runs to completion.
    GlobalJob,
}

impl Mode {
    /// Whether every node gets a task.
    pub fn is_global(&self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }

    /// Whether tasks run to completion.
    pub fn is_job(&self) -> bool {
        matches!(self, Self::ReplicatedJob(_) | Self::GlobalJob)
    }
}

impl Default for Mode {
    fn default() -> Self {
        Self::Replicated(1)
    }
}

/// A published port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortConfig {
    /// The port's name.
    pub name: String,
    /// The transport protocol.
    pub protocol: PortProtocol,
    /// The port in the container.
    pub target_port: u32,
    /// The published port; 0: assigned automatically.
    pub published_port: u32,
    /// Whether the port is published on the routing mesh or only on the task's node.
    pub publish_mode: PublishMode,
    /// Source NAT: clients appear to come from the node that received the connection.
    pub masquerade: bool,
    /// The host address on which the port is published; "": all.
    pub host_ip: String,
}

impl PortConfig {
    /// Whether both have the same published port, regardless of address and publish mode.
    pub fn is_same_port(&self, other: &Self) -> bool {
        (self.published_port, self.protocol) == (other.published_port, other.protocol)
    }

    /// Whether the port is published on the routing mesh.
    pub fn is_ingress(&self) -> bool {
        self.publish_mode == PublishMode::Ingress
    }
}

/// How clients reach a service.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EndpointSpec {
    /// How the service name is resolved.
    pub mode: EndpointMode,
    /// Ingress and host-mode ports.
    pub ports: Vec<PortConfig>,
    /// How new connections are balanced across tasks.
    pub balance: Balance,
    /// How long an idle connection stays bound to its task; 0: as long as the nodes' kernels track it.
    pub idle_timeout_ns: i64,
}

impl EndpointSpec {
    /// The fixed host ports that each task binds: (protocol, port).
    pub fn host_ports(&self) -> impl Iterator<Item = (PortProtocol, u32)> + '_ {
        host_ports(&self.ports)
    }
}

/// The fixed host ports among these ports: (protocol, port).
pub(super) fn host_ports(ports: &[PortConfig]) -> impl Iterator<Item = (PortProtocol, u32)> + '_ {
    let is_fixed_host_port = |port: &&PortConfig| port.publish_mode == PublishMode::Host && port.published_port != 0;
    ports.iter().filter(is_fixed_host_port).map(|port| (port.protocol, port.published_port))
}

/// A service's virtual IP on a network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct VirtualIp {
    /// The network ID.
    pub network_id: NetworkId,
    /// The address, with prefix length.
    pub address: String,
}

/// The ports and virtual IPs allocated to a service.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Endpoint {
    /// How the service name is resolved.
    pub mode: EndpointMode,
    /// The requested ports, with published port numbers filled in.
    pub ports: Vec<PortConfig>,
    /// One virtual IP on each network that needs one.
    pub virtual_ips: Vec<VirtualIp>,
    /// The container ports that proxies connect to, in ascending order. An outdated task keeps those of its own spec.
    pub route_ports: Vec<RoutePort>,
}

impl Endpoint {
    /// Whether a task with this endpoint joins the ingress network.
    pub fn needs_ingress_network(&self) -> bool {
        !self.route_ports.is_empty() || self.ports.iter().any(PortConfig::is_ingress)
    }

    /// The virtual address on a network, with prefix length.
    pub fn virtual_ip_on(&self, network_id: &str) -> Option<&str> {
        self.virtual_ips.iter().find(|vip| vip.network_id == *network_id).map(|vip| vip.address.as_str())
    }
}

/// A job's cron schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Schedule {
    /// Minute, hour, day of month, month, day of week.
    pub cron: String,
    /// An IANA time zone name; "": UTC.
    pub time_zone: String,
    /// The policy for a run that is still active when the next is due.
    pub overlap: Overlap,
    /// Number of runs retained in addition to the latest; `None`: the per-slot task history limit.
    pub history: Option<u64>,
}

/// The desired configuration of a service.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceSpec {
    /// The service's name and labels.
    pub annotations: Annotations,
    /// The task template.
    pub task: TaskSpec,
    /// The service mode and task count.
    pub mode: Mode,
    /// The update configuration; `None` if unspecified.
    pub update: Option<UpdateConfig>,
    /// The rollback configuration; `None` if unspecified.
    pub rollback: Option<UpdateConfig>,
    /// How clients reach the service.
    pub endpoint: EndpointSpec,
    /// The cron schedule of a replicated job.
    pub schedule: Option<Schedule>,
    /// Autoscaling limits; `None` disables autoscaling.
    pub autoscale: Option<Autoscale>,
    /// Periodically move tasks to the nodes where new ones would be scheduled.
    pub rebalance: bool,
    /// How many tasks are rebalanced at a time; 0 means one.
    pub rebalance_parallelism: u64,
    /// Dependencies that must be met before the service's tasks start.
    pub after: Vec<Dependency>,
    /// Volume affinity was turned on explicitly, so the swarm's default does not turn it off.
    pub volume_affinity: bool,
    /// How an Engine API client wrote this spec. It has no effect, and managers do not read it.
    pub request_form: String,
    /// Volume affinity was turned off, which makes all the service's data disposable.
    pub no_volume_affinity: bool,
    /// `single` was turned off explicitly, so shared storage does not imply it.
    pub no_single: bool,
    /// Whether draining a node moves the volumes of this service's slots to another node.
    pub move_volumes_on_drain: bool,
    /// Scheduled backups of the service's volumes.
    pub backups: Vec<skep_cluster_api::BackupPolicy>,
    /// HTTP routes, each in the syntax of `--route`.
    pub routes: Vec<String>,
}

impl ServiceSpec {
    /// Whether two specs are equal apart from how they were written.
    pub fn has_same_settings(&self, other: &Self) -> bool {
        *self == Self { request_form: self.request_form.clone(), ..other.clone() }
    }
}

/// The status of the last update.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct UpdateStatus {
    /// The update's state.
    pub state: UpdateState,
    /// When the update started, in nanoseconds since the epoch (leader's clock).
    pub started_at_ns: i64,
    /// When the update completed, in nanoseconds since the epoch (leader's clock); 0 while it is in progress.
    pub completed_at_ns: i64,
    /// Why the update is in its current state.
    pub message: String,
    /// Tasks created for this or a later spec version belong to the update; 0 if an older release started it.
    pub since_version: u64,
    /// The update no longer waits for canary promotion.
    pub promoted: bool,
    /// What `message` describes.
    pub details: super::UpdateDetails,
}

/// A service.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Service {
    /// The service ID.
    pub id: ServiceId,
    /// Common object metadata.
    pub meta: Meta,
    /// The desired configuration.
    pub spec: ServiceSpec,
    /// Raft index at which the specification was last changed.
    pub spec_version: u64,
    /// The previous spec.
    pub previous_spec: Option<ServiceSpec>,
    /// Raft index of the previous spec.
    pub previous_spec_version: u64,
    /// The allocated ports and virtual IPs; `None` until allocated.
    pub endpoint: Option<Endpoint>,
    /// The status of the last update; `None` if there was none.
    pub update_status: Option<UpdateStatus>,
    /// `service rm` was requested. The service is deleted once its tasks have stopped.
    pub pending_delete: bool,
    /// Why allocation failed; "" if it succeeded.
    pub allocation_error: String,
    /// How many times a job was started, and when; `None` for other services.
    pub job_status: Option<JobStatus>,
    /// The replica count that the autoscaler chose; `None` until the load has been measured.
    pub autoscale: Option<AutoscaleStatus>,
    /// The last rebalance request.
    pub rebalance: Option<Rebalance>,
    /// With volume affinity, the ID of the node that holds each slot's volumes.
    pub volume_nodes: BTreeMap<u64, String>,
    /// The slots in `volume_nodes`, most recently used first; empty while that equals numeric order.
    pub volume_order: Vec<u64>,
    /// A copy of the swarm's setting.
    pub no_default_volume_affinity: bool,
    /// The paths of the anonymous volumes to which the service's only replica has written.
    pub image_volumes: Vec<String>,
    /// The host name of each slot that has been pinned.
    pub host_names: BTreeMap<u64, String>,
}

impl Service {
    /// The service name.
    pub fn name(&self) -> &str {
        &self.spec.annotations.name
    }

    /// Whether the service's tasks join the network.
    pub fn is_attached_to_network(&self, network_id: &str) -> bool {
        self.spec.task.networks.iter().any(|network| network.target == *network_id)
    }

    /// The current spec, plus the previous spec while tasks may still be created from it, which is when the update is waiting or would be
    /// rolled back on failure.
    fn specs_in_use(&self) -> impl Iterator<Item = &ServiceSpec> {
        let rolls_back_on_failure =
            self.spec.update.is_some_and(|config| config.failure_action == UpdateFailureAction::Rollback);
        let may_use_previous = self.unpromoted_canary_count().is_some()
            || self.update_state() == UpdateState::Paused
            || self.update_state() == UpdateState::Updating && !self.spec.after.is_empty();
        self.previous_spec
            .iter()
            .filter(move |_| (rolls_back_on_failure || may_use_previous) && self.phase() != Phase::Idle)
            .chain([&self.spec])
    }

    /// Whether the service's tasks attach to the network, or may again before its update completes.
    pub fn needs_network(&self, network_id: &str) -> bool {
        self.specs_in_use().flat_map(|spec| &spec.task.networks).any(|network| network.target == *network_id)
    }

    /// Whether the service's tasks need the ingress network, or may again before its update completes.
    pub fn needs_ingress_network(&self) -> bool {
        !self.route_ports().is_empty()
            || self.specs_in_use().flat_map(|spec| &spec.endpoint.ports).any(PortConfig::is_ingress)
    }

    /// Whether the service's tasks need the secret or config, or will if its update is rolled back.
    pub fn uses_secret_or_config(&self, id: &str) -> bool {
        let rollback_spec = self.previous_spec.iter().filter(|_| self.phase() != Phase::Idle);
        let mut containers = rollback_spec.chain([&self.spec]).map(|spec| &spec.task.container);
        containers.any(|container| blob_references(container).any(|(_, reference)| reference.blob_id == id))
    }

    /// Whether the service's tasks pull with these registry credentials, or will if its update is rolled back.
    pub fn uses_registry_login(&self, id: &str) -> bool {
        self.previous_spec.iter().chain([&self.spec]).any(|spec| spec.task.container.registry_login == id)
    }

    /// The current iteration, if this is a job that has been started.
    pub fn job_iteration(&self) -> Option<u64> {
        let status = self.job_status.filter(|status| status.last_execution_ns != 0)?;
        self.spec.mode.is_job().then_some(status.iteration)
    }

    /// Starts a new iteration of a job, with its own tasks. `now_ns` is in nanoseconds since the epoch.
    pub fn start_job(&mut self, now_ns: i64) {
        let iteration = self.job_iteration().map_or(0, |last_iteration| last_iteration + 1);
        let status = self.job_status.get_or_insert_default();
        (status.iteration, status.last_execution_ns) = (iteration, now_ns);
        if let Mode::ReplicatedJob(job) = self.spec.mode {
            status.completions = job.total_completions;
        }
    }

    /// Whether a job's earlier iterations keep running alongside the current one.
    pub fn allows_overlapping_runs(&self) -> bool {
        self.spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap == Overlap::Allow)
    }

    /// The routing mesh ports that the spec requests.
    pub fn ingress_ports(&self) -> impl Iterator<Item = &PortConfig> {
        self.spec.endpoint.ports.iter().filter(|port| port.is_ingress())
    }

    /// The allocated ports; empty until allocated.
    pub fn allocated_ports(&self) -> &[PortConfig] {
        self.endpoint.as_ref().map_or(&[], |endpoint| &endpoint.ports)
    }

    /// The requested and the allocated ports.
    pub fn ports(&self) -> impl Iterator<Item = &PortConfig> {
        self.spec.endpoint.ports.iter().chain(self.allocated_ports())
    }

    /// This service's port that conflicts with another service's `port`. Two host-mode ports do not conflict: the
    /// scheduler keeps them on different nodes.
    pub fn conflicting_port(&self, port: &PortConfig) -> Option<&PortConfig> {
        let is_conflicting = |existing_port: &&PortConfig| {
            existing_port.is_same_port(port) && (existing_port.is_ingress() || port.is_ingress())
        };
        self.ports().find(is_conflicting).filter(|_| port.published_port != 0 && !self.pending_delete)
    }

    /// The allocated virtual IPs; empty until allocated.
    pub fn virtual_ips(&self) -> &[VirtualIp] {
        self.endpoint.as_ref().map_or(&[], |endpoint| &endpoint.virtual_ips)
    }

    /// The state of the service's last update.
    pub fn update_state(&self) -> UpdateState {
        self.update_status.as_ref().map_or(UpdateState::Unknown, |status| status.state)
    }

    /// The first spec version whose tasks belong to the update. Timestamps are not used because leaders' clocks differ.
    pub fn update_start_spec_version(&self) -> u64 {
        let start_version = self.update_status.as_ref().map_or(0, |status| status.since_version);
        if start_version == 0 { self.spec_version } else { start_version }
    }
}

impl Service {
    /// Whether the service is a job without a schedule.
    pub fn is_one_time_job(&self) -> bool {
        self.spec.mode.is_job() && self.spec.schedule.is_none()
    }

    /// Whether the service's spec is the result of a rollback, according to its update status.
    pub fn has_rollback_status(&self) -> bool {
        use UpdateState::{RollbackCompleted, RollbackPaused, RollbackStarted};
        matches!(self.update_state(), RollbackStarted | RollbackPaused | RollbackCompleted)
    }
}
