//! The executor interface between the swarm and one host's containers and networks. The agent calls these traits, never
//! the kernel.
//!
//! Implemented in `skep-engine` over the `runtime`, `net` and `image` crates, and by `sim::Machine` under test.

mod images;
mod upgrade;
mod volumes;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite};

pub use images::{Effort, ImagePeer, ImagePeers, ImageShelf, ImageSources};
pub use upgrade::Upgrader;
pub use volumes::{VolumeHost, VolumeSource};

use crate::model::{
    AssignedBlob, ContainerStatus, LogLine, LogOptions, NetworkId, NetworkKey, NetworkReport, NetworkTables,
    NodeDescription, NodeId, PortConfig, Task, TaskId, TunnelEnd,
};

/// Why an executor could not do what a task asked.
#[derive(Debug, thiserror::Error)]
pub enum ExecutorError {
    /// Trying again may help (registry slow, network not there yet): the task stays in its state.
    #[error("{0}")]
    Temporary(String),
    /// It will not help: the task is REJECTED (before it was started) or FAILED.
    #[error("{0}")]
    Fatal(String),
}

impl ExecutorError {
    /// Whether the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Temporary(_))
    }
}

/// All that this node has to carry of the swarm's networks. Always the whole of it: what is not in it goes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeNetwork {
    /// This node.
    pub node_id: NodeId,
    /// Address to which the other nodes send VXLAN to us.
    pub data_path_addr: String,
    /// What it carries.
    pub tables: NetworkTables,
    /// Of encrypted overlays, oldest first: it sends with the last but one, and understands all. None: it does not know them
    /// now, and goes on with those that it had. **They are written to no disk.**
    pub keys: Vec<NetworkKey>,
}

/// How far a node's networks are made as described.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkConfigResult {
    /// The networks that are not there, by id, and why: they are tried again. All others are there, or never will be,
    /// which a task is told when it wants to join.
    pub missing: BTreeMap<NetworkId, String>,
    /// Why something has to be tried again: a network that is missing, or one that could not be changed.
    pub trouble: Option<String>,
    /// So much was not as described, and had to be made, changed or removed.
    pub changes: usize,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `NetworkConfigResult`")]
pub type Configured = NetworkConfigResult;

/// The observed state of a task's container.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ContainerObservation {
    /// The container exists.
    pub exists: bool,
    /// Its process runs.
    pub running: bool,
    /// It was started at least once (so that not running means that it has ended).
    pub started: bool,
    /// With a health check: its last verdict, `None` while there is none yet or there is no check.
    pub healthy: Option<bool>,
    /// The container defines a health check.
    pub has_health_check: bool,
    /// Id, pid and exit code.
    pub container: ContainerStatus,
    /// Host-mode ports as bound.
    pub ports: Vec<PortConfig>,
    /// What ended it, where more than the exit code is known ("out of memory").
    pub error: Option<String>,
    /// Its processes are frozen.
    pub paused: bool,
    /// What its last health check printed, as one short line.
    pub health_output: String,
    /// Its `post_start` hooks have not run yet, or have failed.
    pub hooks_left: bool,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `ContainerObservation`")]
pub type Observed = ContainerObservation;

/// What a task's container uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Time for which it has used processors since it was started, nanoseconds.
    pub cpu_ns: u64,
    /// Memory that could not be taken from it, bytes.
    pub memory_bytes: u64,
    /// What came over its networks since it was started.
    pub received_bytes: u64,
    /// What went out.
    pub sent_bytes: u64,
    /// What it has read from disks since it was started.
    pub read_bytes: u64,
    /// What it has written to them.
    pub written_bytes: u64,
}

impl Usage {
    /// What was used since `before`, and the memory that is in use now.
    pub(crate) fn usage_since(&self, before: &Self) -> Self {
        Self {
            cpu_ns: self.cpu_ns.saturating_sub(before.cpu_ns),
            memory_bytes: self.memory_bytes,
            received_bytes: self.received_bytes.saturating_sub(before.received_bytes),
            sent_bytes: self.sent_bytes.saturating_sub(before.sent_bytes),
            read_bytes: self.read_bytes.saturating_sub(before.read_bytes),
            written_bytes: self.written_bytes.saturating_sub(before.written_bytes),
        }
    }

    /// What two use together.
    pub(crate) fn saturating_sum(&self, other: &Self) -> Self {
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

/// Bytes in both directions, each of which ends by itself.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The opened target of a tunnel in a container. Dropping it closes the stream and hangs up on a process that was
/// started for it.
pub struct OpenedTunnel {
    /// What is sent there and comes from there.
    pub stream: Box<dyn Duplex>,
    /// The program at its end, where there is one.
    pub program: Option<Arc<dyn Attended>>,
    /// The program has a terminal.
    pub terminal: bool,
    /// It reads what is sent.
    pub takes_input: bool,
    /// What the user should know about the start.
    pub warnings: Vec<String>,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `OpenedTunnel`")]
pub type Opened = OpenedTunnel;

/// A process in a container with a client attached.
#[async_trait]
pub trait Attended: Send + Sync {
    /// Sends it a signal. One that has ended does not need it.
    async fn signal(&self, number: i32);
}

/// Why something in a container cannot be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TunnelOpenError {
    /// In docker's words.
    pub message: String,
    /// Docker's exit code.
    pub exit_code: i32,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `TunnelOpenError`")]
pub type CannotOpen = TunnelOpenError;

/// One machine, as the agent uses it.
#[async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Describes the node to the managers; overlay packets arrive at `data_path_addr`.
    async fn describe(&self, data_path_addr: &str) -> Result<NodeDescription, ExecutorError>;

    /// Makes the data plane as described. Called again with every change, never concurrently. Idempotent. Every ten seconds it
    /// is called with the same once more, and is to put right what others have changed.
    ///
    /// A network that cannot be made stops no other: it is told in the result. An error concerns all of them.
    async fn configure_network(&self, network: &NodeNetwork) -> Result<NetworkConfigResult, ExecutorError>;

    /// Problems with the swarm's networks on this host. May change at any time; sent with the next heartbeat.
    async fn network_report(&self) -> NetworkReport {
        NetworkReport::default()
    }

    /// Returns when that report has news that should not wait for the next heartbeat. Cancel safe.
    async fn network_news(&self) {
        std::future::pending().await
    }

    /// The host's CPU demand, in quarters of its CPUs.
    fn busy_quarters(&self) -> u32 {
        0
    }

    /// The handle of a task's container, whether or not it exists yet.
    fn controller(&self, task: &Arc<Task>) -> Arc<dyn Controller>;

    /// What the containers of these tasks use, but for those that do not run.
    async fn usage(&self, _tasks: Vec<Arc<Task>>) -> Vec<(Arc<Task>, Usage)> {
        Vec::new()
    }

    /// Ids of the tasks whose containers are on this machine, in whatever state: an agent that starts adopts or removes them.
    async fn present_tasks(&self) -> Result<Vec<TaskId>, ExecutorError>;

    /// What the other nodes may have of this machine's images; `None`: nothing.
    fn shelf(&self) -> Option<Arc<dyn ImageShelf>> {
        None
    }

    /// Sets the peers that are asked for a task's image before a registry.
    fn meet(&self, _peers: Arc<dyn ImagePeers>) {}

    /// The agent's binary; `None` if managers cannot upgrade it.
    fn upgrader(&self) -> Option<Arc<dyn Upgrader>> {
        None
    }

    /// The node's volumes; `None` if they cannot be moved or backed up.
    fn volume_host(&self) -> Option<Arc<dyn VolumeHost>> {
        None
    }

    /// Reports disk usage or prunes, for a manager. The request and the response are the engine's JSON.
    async fn maintain(&self, _request: Vec<u8>) -> Result<Vec<u8>, ExecutorError> {
        Err(ExecutorError::Fatal("this node does not support remote maintenance".to_owned()))
    }

    /// The addresses of a host that is no part of the swarm.
    async fn look_up(&self, name: &str) -> Result<Vec<IpAddr>, ExecutorError>;

    /// What is wrong with the machine's network, as JSON; with `repair`, what is not as it should be is put right.
    async fn examine_network(&self, _repair: bool) -> Result<Vec<u8>, ExecutorError> {
        Ok(b"[]".to_vec())
    }

    /// The node takes part in a swarm from now on, maybe after [`Executor::leave`].
    fn enter(&self) {}

    /// The node left the swarm: remove all task containers and the whole data plane.
    async fn leave(&self) -> Result<(), ExecutorError>;
}

/// One task's container. Every method is idempotent, and may be called by a new agent for a container that an earlier one made.
#[async_trait]
pub trait Controller: Send + Sync {
    /// Pulls the image, makes volumes and the container. `registry_auth` is docker's `X-Registry-Auth`, or empty: **that is
    /// written to no disk.**
    async fn prepare(&self, registry_auth: &str) -> Result<(), ExecutorError>;

    /// Brings the container to what can be changed of it while it runs, as `task` has it now: limits, published ports of
    /// the routing mesh, and no lease where it needs none any more. Nothing where there is no container, or where it has all of that.
    /// The ports need the mesh's network to have been configured.
    async fn adjust(&self, task: &Task) -> Result<(), ExecutorError>;

    /// Starts the container; returns when its process runs (healthy or not). It is handed what its secrets and configs
    /// hold, in the order of [`blob_references`](crate::model::blob_references): **that is written to no disk.**
    /// With a `lease` it stops by itself as after [`Controller::lease`].
    async fn start(&self, blobs: &[Arc<AssignedBlob>], lease: Option<Duration>) -> Result<(), ExecutorError>;

    /// Runs the service's `post_start` hooks in the started container. **No hook runs twice**, even under another
    /// agent: a repeated call returns the earlier outcome.
    async fn post_start(&self) -> Result<(), ExecutorError> {
        Ok(())
    }

    /// Makes the running container stop after `left`, even without the agent, unless the lease is renewed.
    async fn lease(&self, left: Duration) -> Result<(), ExecutorError>;

    /// Changes what the files of a running container hold, in the same order, and sends its program the signal of each that
    /// is not as it was. Asked for twice, nothing more happens.
    async fn refresh(&self, blobs: &[Arc<AssignedBlob>]) -> Result<(), ExecutorError>;

    /// How the container stands now.
    async fn observe(&self) -> Result<ContainerObservation, ExecutorError>;

    /// How many connections others have to the container's servers; 0 if it does not run.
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
