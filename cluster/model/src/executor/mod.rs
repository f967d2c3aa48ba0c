//! The executor interface between the swarm and one host's containers and networks. The agent calls these traits, never
//! the kernel.
//!
//! Implemented in `skep-worker` over the `runtime`, `net` and `image` crates, and by `sim::Machine` under test.

mod acme;
mod dns;
mod images;
mod upgrade;
mod volumes;
mod webhook;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
pub use skep_cluster_api::{FoundVolume, KeptVolumes, ReportVolumesRequest};
use tokio::io::{AsyncRead, AsyncWrite};

pub use crate::ProxyEntries;
use crate::{
    AssignedBlob, ContainerStatus, LogLine, LogOptions, NetworkId, NetworkKey, NetworkReport, NetworkTables,
    NodeDescription, NodeId, PortConfig, Task, TaskCause, TaskId, TunnelEnd,
};
pub use acme::*;
pub use dns::{DnsClient, DnsTiming};
pub use images::{Effort, ImagePeer, ImagePeers, ImageShelf, ImageSources};
pub use upgrade::{AGENT_PID_KEY, Rollback, Upgrader};
pub use volumes::{VolumeHost, VolumeSource};
pub use webhook::{WebhookRequest, WebhookResponse, WebhookSender};

/// Why an executor operation for a task failed.
#[derive(Debug, thiserror::Error)]
pub enum ExecutorError {
    /// Trying again may help (registry slow, network not there yet): the task stays in its state.
    #[error("{0}")]
    Temporary(String),
    /// A retry will not help: the task is REJECTED (before it was started) or FAILED.
    #[error("{0}")]
    Fatal(String),
}

impl ExecutorError {
    /// Whether the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Temporary(_))
    }
}

/// This node's desired swarm network state. Always complete: anything omitted is removed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeNetwork {
    /// This node's ID.
    pub node_id: NodeId,
    /// The address to which other nodes send VXLAN packets for this node.
    pub data_path_addr: String,
    /// The node's network tables.
    pub tables: NetworkTables,
    /// The keys of encrypted overlays, oldest first: the node encrypts with the second newest and decrypts with all. If
    /// empty, they are currently unknown and the node keeps its previous ones. **Never written to disk.**
    pub keys: Vec<NetworkKey>,
    /// The HTTP proxy's configuration. `None` while it is unknown: a running proxy stays as it is. Without a `Settings`
    /// entry, the node has no proxy. A backend's port is
    /// [`NetworkEndpoint::route_port`](crate::NetworkEndpoint::route_port). **Never written to disk.**
    pub proxy: Option<ProxyEntries>,
}

/// A fault that a node has found. The leader lists it as a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The kind of problem.
    pub kind: crate::problem_kind::Kind,
    /// A task's ID for the kinds `Port` and `OutOfMemory`, and the peer's node ID for `Tunnel`. Otherwise the
    /// finding is about the node, and this is empty.
    pub subject: String,
    /// What is wrong.
    pub cause: String,
    /// What to do; may be empty if there is a subject.
    pub remedy: String,
    /// For an event, how long ago it happened.
    pub age: Duration,
}

impl Finding {
    /// A finding about a subject, without a remedy or an age.
    pub fn new(kind: crate::problem_kind::Kind, subject: &str, cause: String) -> Self {
        Self { kind, subject: subject.to_owned(), cause, remedy: String::new(), age: Duration::ZERO }
    }
}

/// The result of configuring a node's networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkConfigResult {
    /// The networks that are not set up, by ID, with the reason; they are retried. All others are set up or have failed
    /// permanently, which is reported to a task that tries to join.
    pub missing: BTreeMap<NetworkId, String>,
    /// Why a retry is needed: a network is missing, or could not be changed.
    pub trouble: Option<String>,
    /// The number of network objects that had to be created, changed or removed.
    pub changes: usize,
}

/// The observed state of a task's container.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ContainerObservation {
    /// The container exists.
    pub exists: bool,
    /// The container's process is running.
    pub running: bool,
    /// The container was started at least once (so not running means that it has exited).
    pub started: bool,
    /// The last result of the container's health check. `None` if there is no result yet or no health check.
    pub healthy: Option<bool>,
    /// The container defines a health check.
    pub has_health_check: bool,
    /// The container's ID, PID and exit code.
    pub container: ContainerStatus,
    /// Host-mode ports as bound.
    pub ports: Vec<PortConfig>,
    /// Why the container exited, if more than the exit code is known ("out of memory").
    pub error: Option<String>,
    /// The container's processes are frozen.
    pub paused: bool,
    /// The output of the container's last health check, as one short line.
    pub health_output: String,
    /// The container's `post_start` hooks have not run yet, or have failed.
    pub hooks_left: bool,
}

/// The resource usage of a task's container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time since the container started, in nanoseconds.
    pub cpu_ns: u64,
    /// Unreclaimable memory, in bytes.
    pub memory_bytes: u64,
    /// Network bytes received since the container started.
    pub received_bytes: u64,
    /// Network bytes sent.
    pub sent_bytes: u64,
    /// Bytes read from disk since the container started.
    pub read_bytes: u64,
    /// Bytes written to disk.
    pub written_bytes: u64,
}

impl Usage {
    /// Returns the resource usage since `previous_usage`, with the current memory usage.
    pub fn usage_since(&self, previous_usage: &Self) -> Self {
        Self {
            cpu_ns: self.cpu_ns.saturating_sub(previous_usage.cpu_ns),
            memory_bytes: self.memory_bytes,
            received_bytes: self.received_bytes.saturating_sub(previous_usage.received_bytes),
            sent_bytes: self.sent_bytes.saturating_sub(previous_usage.sent_bytes),
            read_bytes: self.read_bytes.saturating_sub(previous_usage.read_bytes),
            written_bytes: self.written_bytes.saturating_sub(previous_usage.written_bytes),
        }
    }

    /// The sum of two usages.
    pub fn saturating_sum(&self, other: &Self) -> Self {
        Self {
            cpu_ns: self.cpu_ns.saturating_add(other.cpu_ns),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            received_bytes: self.received_bytes.saturating_add(other.received_bytes),
            sent_bytes: self.sent_bytes.saturating_add(other.sent_bytes),
            read_bytes: self.read_bytes.saturating_add(other.read_bytes),
            written_bytes: self.written_bytes.saturating_add(other.written_bytes),
        }
    }
}

/// A bidirectional byte stream whose directions close independently.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The opened target of a tunnel in a container. Dropping it closes the stream and hangs up on a process that was
/// started for it.
pub struct OpenedTunnel {
    /// The byte stream to and from the tunnel's target in the container.
    pub stream: Box<dyn Duplex>,
    /// The attached process, if any.
    pub program: Option<Arc<dyn Attended>>,
    /// The process has a terminal.
    pub terminal: bool,
    /// The process accepts input.
    pub takes_input: bool,
    /// Warnings from starting the process.
    pub warnings: Vec<String>,
}

/// A process in a container with a client attached.
#[async_trait]
pub trait Attended: Send + Sync {
    /// Sends the process a signal; does nothing if it has exited.
    async fn signal(&self, number: i32);
}

/// Why a tunnel into a container cannot be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TunnelOpenError {
    /// The message, in Docker's wording.
    pub message: String,
    /// Docker's exit code.
    pub exit_code: i32,
}

/// The agent's interface to its host.
#[async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Describes the node to the managers; overlay packets arrive at `data_path_addr`.
    async fn describe(&self, data_path_addr: &str) -> Result<NodeDescription, ExecutorError>;

    /// Reconciles the data plane with the description. Idempotent; called on every change, never concurrently. Also
    /// called every ten seconds with the same state, to repair outside changes.
    ///
    /// A network that fails does not block the others, and is reported in the result. An error applies to all networks.
    async fn configure_network(&self, network: &NodeNetwork) -> Result<NetworkConfigResult, ExecutorError>;

    /// Problems with the swarm's networks on this host. May change at any time; sent with the next heartbeat.
    async fn network_report(&self) -> NetworkReport {
        NetworkReport::default()
    }

    /// Returns when the network report has changes that should not wait for the next heartbeat. Cancel safe.
    async fn network_news(&self) {
        std::future::pending().await
    }

    /// Measures the host's disks, tunnels and routes. The agent fills in the rest of the report. This is called every ten seconds, and must
    /// return even if a disk hangs. Once it returns `None`, it is not called again.
    async fn measure_health(&self) -> Option<skep_cluster_api::NodeHealth> {
        None
    }

    /// The host's CPU demand, in quarters of its CPUs.
    fn busy_quarters(&self) -> u32 {
        0
    }

    /// The handle of a task's container, whether or not it exists yet.
    fn controller(&self, task: &Arc<Task>) -> Arc<dyn Controller>;

    /// The resource usage of these tasks' containers, omitting those that are not running.
    async fn usage(&self, _tasks: Vec<Arc<Task>>) -> Vec<(Arc<Task>, Usage)> {
        Vec::new()
    }

    /// IDs of the tasks with a container on this host, in any state. A starting agent adopts or removes them.
    async fn present_tasks(&self) -> Result<Vec<TaskId>, ExecutorError>;

    /// The images that this host shares with other nodes; `None` if it shares none.
    fn shelf(&self) -> Option<Arc<dyn ImageShelf>> {
        None
    }

    /// Sets the peers that are asked for a task's image before a registry.
    fn meet(&self, _peers: Arc<dyn ImagePeers>) {}

    /// The interface for replacing the agent's binary; `None` if managers cannot upgrade it.
    fn upgrader(&self) -> Option<Arc<dyn Upgrader>> {
        None
    }

    /// The node's volumes; `None` if they cannot be moved or backed up.
    fn volume_host(&self) -> Option<Arc<dyn VolumeHost>> {
        None
    }

    /// The client with which a leader orders certificates; `None` if it cannot.
    fn acme_client(&self) -> Option<Arc<dyn AcmeClient>> {
        None
    }

    /// The client with which a leader publishes the records of DNS-01 challenges; `None` if it cannot.
    fn dns_client(&self) -> Option<Arc<dyn DnsClient>> {
        None
    }

    /// The client with which a leader sends alerts; `None` if it cannot.
    fn webhook_sender(&self) -> Option<Arc<dyn WebhookSender>> {
        None
    }

    /// Reports disk usage or prunes, for a manager. The request and the response are the engine's JSON.
    async fn maintain(&self, _request: Vec<u8>) -> Result<Vec<u8>, ExecutorError> {
        Err(ExecutorError::Fatal("this node does not support remote maintenance".to_owned()))
    }

    /// Searches this node's logs, including those of removed tasks, in time order. With `options.follow`, follows the matching
    /// lines of `tasks` instead. An empty batch shows progress, and an error does not end the stream. `None` if it cannot search.
    fn search_logs(
        &self,
        _search: &skep_cluster_api::LogSearch,
        _tasks: &[Arc<Task>],
        _options: &LogOptions,
    ) -> Option<BoxStream<'static, Result<Vec<skep_cluster_api::LogMessage>, ExecutorError>>> {
        None
    }

    /// Resolves the name of a host outside the swarm.
    async fn look_up(&self, name: &str) -> Result<Vec<IpAddr>, ExecutorError>;

    /// Diagnoses the host's networking and returns the findings as JSON. With `repair`, also fixes them.
    async fn examine_network(&self, _repair: bool) -> Result<Vec<u8>, ExecutorError> {
        Ok(b"[]".to_vec())
    }

    /// Checks the host, these tasks and the requests to the proxy. It is called after each [`Executor::measure_health`], and may repeat
    /// earlier results. `None` if there are none yet.
    async fn find_problems(&self, _tasks: Vec<Arc<Task>>) -> Option<Vec<Finding>> {
        None
    }

    /// Whether the host is shutting down, so that its containers are about to stop.
    async fn is_host_stopping(&self) -> bool {
        false
    }

    /// Runs the `pre_stop` hooks of all tasks before the host's shutdown stops their containers.
    async fn prepare_host_stop(&self) {}

    /// Called when the node becomes part of a swarm, possibly after an earlier [`Executor::leave`].
    fn enter(&self) {}

    /// The node left the swarm: remove all task containers and the whole data plane.
    async fn leave(&self) -> Result<(), ExecutorError>;
}

/// One task's container. Every method is idempotent, and may be called by a new agent for a container that an earlier agent created.
#[async_trait]
pub trait Controller: Send + Sync {
    /// Pulls the image, and creates volumes and the container. `registry_auth` is Docker's `X-Registry-Auth`, or empty;
    /// **it is never written to disk.**
    async fn prepare(&self, registry_auth: &str) -> Result<(), ExecutorError>;

    /// Updates the running container in place to match `task`: limits, routing mesh ports, and removal of a lease that
    /// is no longer needed. Does nothing if the container is missing or up to date. The ports require the ingress
    /// network to be configured.
    async fn adjust(&self, task: &Task) -> Result<(), ExecutorError>;

    /// Starts the container; returns when its process is running, healthy or not. Takes the contents of its secrets and
    /// configs in the order of [`blob_references`](crate::blob_references); **they are never written to disk.**
    /// With a `lease_duration`, it stops by itself as after [`Controller::lease`].
    async fn start(&self, secrets: &[Arc<AssignedBlob>], lease_duration: Option<Duration>)
    -> Result<(), ExecutorError>;

    /// The cause of the error that [`Controller::prepare`] or [`Controller::start`] has just returned. `None` if it is only known that the
    /// container did not start.
    fn take_failure_cause(&self) -> Option<TaskCause> {
        None
    }

    /// Runs the service's `post_start` hooks in the started container. **No hook runs twice**, even under another
    /// agent: a repeated call returns the earlier outcome.
    async fn post_start(&self) -> Result<(), ExecutorError> {
        Ok(())
    }

    /// Makes the running container stop after `lease_duration`, even without the agent, unless the lease is renewed.
    async fn lease(&self, lease_duration: Duration) -> Result<(), ExecutorError>;

    /// Updates a running container's secret and config files, given in the same order as for `start`, and sends its
    /// process the signal of each one that changed. Idempotent.
    async fn refresh(&self, secrets: &[Arc<AssignedBlob>]) -> Result<(), ExecutorError>;

    /// The container's current state.
    async fn observe(&self) -> Result<ContainerObservation, ExecutorError>;

    /// The number of inbound connections to the container; 0 if it is not running.
    async fn connections(&self) -> Result<usize, ExecutorError> {
        Ok(0)
    }

    /// Stops forwarding new connections to the container's published host ports; established ones stay.
    async fn close_ports(&self) -> Result<(), ExecutorError> {
        Ok(())
    }

    /// Returns at the next change of what [`Controller::observe`] reports (exit, health). May return early.
    async fn changed(&self);

    /// Runs the `pre_stop` hooks, sends the stop signal, waits for the grace period, then kills. Returns when the
    /// process has ended.
    async fn shutdown(&self) -> Result<(), ExecutorError>;

    /// Removes the container with its writable layer and anonymous volumes.
    async fn remove(&self) -> Result<(), ExecutorError>;

    /// Opens a tunnel target in the running container for a client at a manager.
    async fn open(&self, end: &TunnelEnd) -> Result<OpenedTunnel, TunnelOpenError>;

    /// The container's output, oldest first.
    fn logs(&self, options: &LogOptions) -> BoxStream<'static, Result<LogLine, ExecutorError>>;
}
