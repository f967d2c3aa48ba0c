//! The swarm agent process of a host. It is idle until asked to create or join a swarm, then runs as a worker and, if
//! it has the role, as a manager.
//!
//! `ROOT/swarm/` appears and disappears atomically: it is created and removed under another name. `ROOT/swarm.lock` is held by the single
//! agent that a root may have.

mod active;
mod addresses;
mod admission;
mod bootstrap;
mod health;
mod keys;
mod layout;
mod leader_proxy;
mod local;
mod lock;
mod manager;
mod node_link;
mod restore;
mod roles;
mod setup;
#[cfg(any(test, feature = "testing"))]
mod sim_manager;
mod state;
mod task_group;

pub use self::health::{MemberAddresses, Vitals};
#[cfg(any(test, feature = "testing"))]
pub use self::sim_manager::{SimManager, SimManagerHost, bootstrap_managers};
use std::path::PathBuf;
use std::sync::Arc;

use skep_cluster_api::{LeaveResponse, UnlockResponse};
use skep_cluster_manager::ca::ExternalCaClient;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::executor::Executor;
use skep_cluster_model::timing::Timing;
use skep_cluster_store::backup::UpgradeSnapshots;
use skep_cluster_transport::Tls;
use skep_cluster_transport::pki::UnlockKey;
use skep_common::ErrorKind;
use skep_common::files::FileError;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use active::ActiveNode;
use layout::Layout;
pub use layout::is_joined;
use local::{Command, LocalService, SwarmStatus};
use state::NodeFiles;
use task_group::TaskGroup;

/// The configuration of a host's agent.
#[derive(Clone)]
pub struct NodeConfig {
    /// The persistent data directory; the node's state is in its `swarm/`.
    pub root: PathBuf,
    /// The runtime directory; sockets and pid files are in its `swarm/`.
    pub run_root: PathBuf,
    /// Runs tasks on the host.
    pub executor: Arc<dyn Executor>,
    /// Exit if no swarm is created or joined within 15 seconds, so that an interrupted `swarm init` leaves nothing
    /// behind.
    pub idle_exit: bool,
    /// Keep running after leaving a swarm, ready for the next one.
    pub stays: bool,
    /// The timeouts and intervals that the agent uses.
    pub timing: Timing,
    /// The clock and random number generator.
    pub env: AgentEnv,
    /// Exposes the node's health to other components.
    pub vitals: Vitals,
}

impl NodeConfig {
    /// The client for external certificate authorities. It presents this node's certificate, if there is one.
    fn external_ca_client(&self, tls: Option<Arc<Tls>>) -> ExternalCaClient {
        let clock = self.env.clock.clone();
        ExternalCaClient { tls, executor: self.executor.clone(), timing: self.timing, clock }
    }
}

/// Why the agent exited or a request failed.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Another agent is using the same root directory.
    #[error("another agent is running for {root}{}", .pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default())]
    Running {
        /// The root directory.
        root: PathBuf,
        /// The other agent's PID, if known.
        pid: Option<i32>,
    },
    /// A file of the node could not be read or written.
    #[error("cannot {action} {path}")]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// One of the node's files is corrupt.
    #[error(
        "{path} is damaged: {reason}; put back a good copy and restart the agent, or leave the swarm with --force and \
         join it again. On the only manager, leaving erases the swarm, so copy its directory first"
    )]
    Damaged {
        /// The file's path.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The manager's keys are encrypted (`--autolock`). The message matches Docker's.
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"skep swarm unlock\" to unlock it."
    )]
    Locked,
    /// The raft member cannot run.
    #[error(transparent)]
    Raft(#[from] skep_cluster_store::raft::RaftError),
    /// A certificate error.
    #[error(transparent)]
    Ca(#[from] skep_cluster_transport::pki::CaError),
    /// A transport error.
    #[error(transparent)]
    Wire(#[from] skep_cluster_transport::WireError),
    /// The unix socket cannot be served.
    #[error("cannot serve the control socket")]
    Socket(#[source] tonic::transport::Error),
    /// The executor failed to describe or clean up the host.
    #[error(transparent)]
    Executor(#[from] skep_cluster_model::executor::ExecutorError),
    /// The request is not allowed in the node's current state.
    #[error("{reason}")]
    Refused {
        /// The error kind.
        kind: ErrorKind,
        /// Why the request was rejected.
        reason: String,
    },
}

impl From<FileError> for NodeError {
    fn from(FileError { action, path, source }: FileError) -> Self {
        Self::File { action, path, source }
    }
}

impl NodeError {
    fn refused(kind: ErrorKind, reason: impl Into<String>) -> Self {
        Self::Refused { kind, reason: reason.into() }
    }

    fn from_cluster_error(error: skep_cluster_model::error::Error) -> Self {
        Self::refused(error.kind(), error.to_string())
    }

    /// The error kind.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused { kind, .. } => *kind,
            Self::Ca(error) => error.kind(),
            Self::Wire(error) => error.kind(),
            Self::Running { .. } => ErrorKind::Conflict,
            Self::Locked => ErrorKind::NotAManager,
            Self::Executor(error) if error.is_retryable() => ErrorKind::Unavailable,
            Self::File { .. } | Self::Damaged { .. } | Self::Raft(_) | Self::Socket(_) | Self::Executor(_) => {
                ErrorKind::Internal
            }
        }
    }
}

/// Runs a host's agent until SIGTERM, SIGINT, or, unless it [stays](NodeConfig::stays), until the node has left its swarm. Containers keep
/// running.
///
/// # Errors
/// If another agent holds the root directory, or the node's files or the socket cannot be used.
pub async fn run(config: NodeConfig) -> Result<(), NodeError> {
    run_until_signal(config, CancellationToken::new()).await
}

/// [`run`], ended by `stop_token` as well as by signals.
///
/// # Errors
/// As [`run`].
pub async fn run_until_signal(config: NodeConfig, stop_token: CancellationToken) -> Result<(), NodeError> {
    let stop_on_signal = stop_token.clone();
    #[expect(clippy::disallowed_methods, reason = "aborted below")]
    let signal_watcher = tokio::spawn(async move {
        let (Ok(mut sigterm), Ok(mut sigint)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
        else {
            return;
        };
        // Cancel safe: both arms only wait.
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = sigint.recv() => {}
        }
        stop_on_signal.cancel();
    });
    let result = run_until(config, stop_token).await;
    signal_watcher.abort();
    result
}

/// [`run`], ended by `stop_token` instead of by signals.
///
/// # Errors
/// As [`run`].
pub(crate) async fn run_until(config: NodeConfig, stop_token: CancellationToken) -> Result<(), NodeError> {
    let liveness = config.env.liveness().clone();
    liveness.watch("command loop", run_node(config, stop_token)).await
}

async fn run_node(config: NodeConfig, stop_token: CancellationToken) -> Result<(), NodeError> {
    let layout = Layout::new(&config.root, &config.run_root);
    let _lock = layout.acquire_agent_lock()?;
    layout.remove_leftover_dirs()?;
    let (command_sender, command_receiver) = mpsc::channel(8);
    let service = LocalService::new(command_sender, config.vitals.clone());
    let (stop_server, clock) = (CancellationToken::new(), config.env.clock.clone());
    let server_tasks = TaskGroup::new(stop_server.clone());
    let socket_server = local::serve_control_socket(layout.control_socket_path(), service.clone(), clock, stop_server)?;
    server_tasks.spawn("control socket server", socket_server);
    let loop_result =
        Node { config, layout, service, inbox: command_receiver }.run_command_loop(&server_tasks, stop_token).await;
    server_tasks.stop().await;
    loop_result
}

struct Node {
    config: NodeConfig,
    layout: Layout,
    service: LocalService,
    inbox: mpsc::Receiver<Command>,
}

/// The state change that results from a command.
enum Transition {
    Stay,
    Activate(Box<setup::PendingActivation>),
    /// The node has stopped but is still a swarm member.
    Resume,
    Become(SwarmStatus),
    Left,
}

impl Node {
    /// Runs until `stop_token`. It fails if a task that nothing else restarts has ended, so that the service manager restarts the
    /// agent.
    async fn run_command_loop(mut self, server: &TaskGroup, stop_token: CancellationToken) -> Result<(), NodeError> {
        let mut status = match self.layout.is_joined() {
            true => self.resume_membership().await?,
            false => {
                self.warn_of_upgrade_snapshots();
                self.service.set_swarm_status(SwarmStatus::Outside);
                SwarmStatus::Outside
            }
        };
        // When the agent exits, pending requests get an error saying that it is stopping.
        let mut pending_responses = JoinSet::new();
        let mut idle_timer = self.config.env.clock.sleep(self.config.timing.idle_exit_timeout());
        let fatal_error = loop {
            let node_failure = async {
                match &status {
                    SwarmStatus::Member(active) => active.wait_for_failure().await,
                    _ => std::future::pending().await,
                }
            };
            let is_outside_swarm = matches!(status, SwarmStatus::Outside);
            // Cancel safe: a command is taken only when `recv` returns it, the rest only wait.
            let command = tokio::select! {
                () = stop_token.cancelled() => break None,
                () = &mut idle_timer, if self.config.idle_exit && is_outside_swarm => break None,
                reason = server.wait_for_failure() => break Some(reason),
                reason = node_failure => break Some(reason),
                command = self.inbox.recv() => command,
            };
            let Some(command) = command else { break None };
            let span = command.span();
            let command_future = self.execute_command(command, &status).instrument(span);
            match skep_cluster_model::liveness::waiting("an init, join, leave or unlock", command_future).await {
                Transition::Stay => {}
                Transition::Resume => status = self.resume_membership().await?,
                Transition::Become(new_status) => status = new_status,
                Transition::Activate(pending_activation) => {
                    let responder = pending_activation.responder.clone();
                    match self
                        .start_active_node(
                            pending_activation.setup.unlock_key.as_ref(),
                            pending_activation.setup.listener,
                        )
                        .await
                    {
                        Ok(active_node) => {
                            pending_responses.spawn(active_node.clone().respond_when_ready(responder));
                            status = SwarmStatus::Member(active_node);
                        }
                        Err(error) => responder.send_error(&error),
                    }
                }
                Transition::Left if self.config.stays => {
                    status = SwarmStatus::Outside;
                    idle_timer = self.config.env.clock.sleep(self.config.timing.idle_exit_timeout());
                }
                Transition::Left => return Ok(()),
            }
        };
        pending_responses.shutdown().await;
        if let SwarmStatus::Member(active) = status {
            active.stop().await;
        }
        fatal_error.map_or(Ok(()), |reason| Err(NodeError::refused(ErrorKind::Internal, reason)))
    }

    /// Warns about leftover upgrade snapshots. They are kept while the node is outside a swarm, because they may be the only copy of a
    /// swarm that is about to be restored.
    fn warn_of_upgrade_snapshots(&self) {
        let snapshots = UpgradeSnapshots::new(&self.config.root);
        if std::fs::read_dir(snapshots.directory()).is_ok_and(|mut entries| entries.next().is_some()) {
            tracing::warn!(
                path = %snapshots.directory().display(),
                "snapshots with the secrets of a former swarm remain; delete them unless you will restore one"
            );
        }
    }

    /// Restores the node's earlier role. A locked manager waits for the unlock key; its containers keep running.
    async fn resume_membership(&self) -> Result<SwarmStatus, NodeError> {
        match self.start_active_node(None, None).await {
            Ok(active_node) => Ok(SwarmStatus::Member(active_node)),
            Err(NodeError::Locked) => {
                tracing::warn!("this manager's keys are locked: it takes no part in the swarm until it is unlocked");
                self.service.set_swarm_status(SwarmStatus::Locked);
                Ok(SwarmStatus::Locked)
            }
            // Keep running: leaving the swarm needs an agent.
            Err(
                error
                @ (NodeError::Damaged { .. } | NodeError::Raft(skep_cluster_store::raft::RaftError::Newer { .. })),
            ) => {
                let reason = skep_cluster_model::error::format_error_chain(&error);
                tracing::error!(
                    error = reason,
                    "this node's swarm state is unusable; it cannot take part in the swarm"
                );
                self.service.set_swarm_status(SwarmStatus::Damaged(reason.clone()));
                Ok(SwarmStatus::Damaged(reason))
            }
            Err(error) => Err(error),
        }
    }

    async fn start_active_node(
        &self,
        unlock: Option<&UnlockKey>,
        listener: Option<TcpListener>,
    ) -> Result<Arc<ActiveNode>, NodeError> {
        let files = NodeFiles::open(self.layout.swarm_dir(), unlock)?;
        self.config.executor.enter();
        let active_node = ActiveNode::start(&self.config, files, listener).await?;
        self.service.set_swarm_status(SwarmStatus::Member(active_node.clone()));
        Ok(active_node)
    }

    async fn execute_command(&self, command: Command, status: &SwarmStatus) -> Transition {
        match command {
            Command::Init { request, responder } => match status {
                SwarmStatus::Member(active_node) if request.force_new_cluster => {
                    responder.send(active_node.force_new_cluster(&request).await);
                    Transition::Stay
                }
                SwarmStatus::Locked if request.force_new_cluster => {
                    responder.send_error(&NodeError::Locked);
                    Transition::Stay
                }
                SwarmStatus::Locked | SwarmStatus::Damaged(_) | SwarmStatus::Member(_) => {
                    responder.send_error(&setup::already_in_swarm_error());
                    Transition::Stay
                }
                SwarmStatus::Outside => self.transition_after_setup(
                    setup::create_first_manager_state(&self.config, &self.layout, *request).await,
                    responder.into(),
                ),
            },
            Command::Join { request, responder } => match status {
                SwarmStatus::Locked | SwarmStatus::Damaged(_) | SwarmStatus::Member(_) => {
                    responder.send_error(&setup::already_in_swarm_error());
                    Transition::Stay
                }
                SwarmStatus::Outside => self.transition_after_setup(
                    setup::create_joining_node_state(&self.config, &self.layout, request).await,
                    responder.into(),
                ),
            },
            Command::Leave { force, responder } => match self.leave_swarm(force, status).await {
                Ok(warning) => {
                    self.service.set_swarm_status(SwarmStatus::Outside);
                    responder.send(Ok(LeaveResponse { warning: warning.unwrap_or_default() }));
                    Transition::Left
                }
                Err(error) => {
                    responder.send_error(&error);
                    let is_stopped = matches!(status, SwarmStatus::Member(active_node) if active_node.is_stopped());
                    if is_stopped { Transition::Resume } else { Transition::Stay }
                }
            },
            Command::Unlock { key, responder } => match self.unlock_manager(&key, status).await {
                Ok(active_node) => {
                    responder.send(Ok(UnlockResponse {}));
                    Transition::Become(SwarmStatus::Member(active_node))
                }
                Err(error) => {
                    responder.send_error(&error);
                    Transition::Stay
                }
            },
        }
    }

    /// Leaves the swarm. Returns any remaining manual steps for the user.
    async fn leave_swarm(&self, force: bool, status: &SwarmStatus) -> Result<Option<String>, NodeError> {
        match status {
            SwarmStatus::Outside => Err(not_in_swarm_error()),
            SwarmStatus::Member(active_node) => active_node.leave_swarm(force, &self.layout).await,
            SwarmStatus::Locked if !force => Err(NodeError::Locked),
            SwarmStatus::Damaged(reason) if !force => Err(NodeError::refused(ErrorKind::Internal, reason)),
            SwarmStatus::Locked | SwarmStatus::Damaged(_) => {
                self.config.executor.leave().await?;
                self.layout.remove_swarm_state()?;
                Ok(Some(
                    "the managers do not know that this node left, as its keys were locked or damaged: if it was one of them, \
                     demote it there with \"skep node demote\"; remove it with \"skep node rm\""
                        .to_owned(),
                ))
            }
        }
    }

    async fn unlock_manager(&self, unlock_key: &str, status: &SwarmStatus) -> Result<Arc<ActiveNode>, NodeError> {
        match status {
            SwarmStatus::Outside => Err(not_in_swarm_error()),
            SwarmStatus::Member(_) => Err(NodeError::refused(ErrorKind::Conflict, "swarm is not locked")),
            SwarmStatus::Damaged(reason) => Err(NodeError::refused(ErrorKind::Internal, reason)),
            SwarmStatus::Locked => {
                let active_node = self.start_active_node(Some(&UnlockKey::parse(unlock_key)?), None).await?;
                tracing::info!("this manager was unlocked");
                Ok(active_node)
            }
        }
    }

    fn transition_after_setup(
        &self,
        outcome: Result<setup::SetupOutcome, NodeError>,
        responder: local::StartResponder,
    ) -> Transition {
        match outcome {
            Ok(setup) => Transition::Activate(Box::new(setup::PendingActivation { setup, responder })),
            Err(error) => {
                responder.send_error(&error);
                Transition::Stay
            }
        }
    }
}

fn not_in_swarm_error() -> NodeError {
    NodeError::refused(ErrorKind::NotInSwarm, "This node is not part of a swarm")
}

impl From<NodeError> for skep_common::error::Error {
    fn from(error: NodeError) -> Self {
        Self::wrap(error.kind(), error)
    }
}
