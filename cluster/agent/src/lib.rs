//! The worker in every node: takes assignments from the leader's dispatcher, carries them out through an
//! [`Executor`], and reports.
//!
//! **Containers need neither the agent nor a manager:** assignments are stored on disk, a new agent adopts running
//! containers, and a worker without managers continues with its last assignments.

#![allow(missing_docs, reason = "only the other crates of the swarm use this one")]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

pub(crate) mod assigned;
mod disk;
mod drains;
mod health;
mod lease;
mod meter;
mod network;
mod ports;
mod publisher;
mod reporter;
mod retry_limit;
mod secrets;
mod session;
mod statistics;
pub mod step;
mod task;
mod tunnel;
mod worker;

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skep_cluster_api::SessionMessage;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::executor::Executor;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{NodeAuthority, NodeId};
use skep_cluster_transport::{ConnectionKind, Managers, WireError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tracing::Instrument;

pub use health::HealthState;
use session::SessionError;
pub(crate) use worker::LocalTasks;
use worker::Worker;

/// Pause between the end of load balancing to a task and its stop signal.
pub const DRAIN_DEFAULT: Duration = Duration::from_millis(500);
/// A leader session that stays lost for this many milliseconds (before the time scale is applied) is reported to the user.
const SESSION_LOSS_REPORT_MS: u64 = 15_000;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Why there is no channel to a manager.
#[derive(Debug, thiserror::Error)]
#[error("no connection to a manager: {0}")]
pub struct ConnectError(pub String);

/// The agent's connection to the managers.
#[async_trait]
pub trait ManagerLink: Send + Sync + 'static {
    /// A channel to any manager, which forwards to the leader.
    async fn channel(&self, connection_kind: ConnectionKind) -> Result<Channel, ConnectError>;

    /// Reports that the last channel failed, so that the next call returns another.
    fn failed(&self);

    /// Finds a responsive manager for the next session.
    async fn find(&self) {}

    /// Whether a preferred manager, other than the one in use, is ready to forward this session.
    async fn has_better(&self, _session_id: &str) -> bool {
        false
    }
}

#[async_trait]
impl ManagerLink for Managers {
    async fn channel(&self, connection_kind: ConnectionKind) -> Result<Channel, ConnectError> {
        Self::current_manager_channel(self, connection_kind).await.map_err(|error: WireError| {
            let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
            ConnectError(format!("{error}{cause}"))
        })
    }

    fn failed(&self) {
        Self::fail_over(self);
    }

    async fn find(&self) {
        Self::select_responsive_manager(self).await;
    }

    async fn has_better(&self, session: &str) -> bool {
        self.try_use_preferred_manager(session).await
    }
}

/// The configuration and dependencies of an agent.
#[derive(Clone)]
pub struct AgentConfig {
    /// This node's ID.
    pub node_id: NodeId,
    /// The worker's state directory (ROOT/swarm/worker), created if missing.
    pub state_dir: PathBuf,
    /// A directory on the same filesystem as the containers' in-memory state (RUN_ROOT/swarm), probed for free space.
    pub run_dir: PathBuf,
    /// Runs tasks on this host.
    pub executor: Arc<dyn Executor>,
    /// The connection to the managers.
    pub managers: Arc<dyn ManagerLink>,
    /// The address at which this node receives VXLAN traffic from other nodes.
    pub data_path_addr: String,
    /// Gets every message of a session: this node's object (its role may have changed), the managers, the root
    /// certificate.
    pub session: watch::Sender<Option<SessionMessage>>,
    /// Pause between the end of load balancing to a task and its stop signal ([`DRAIN_DEFAULT`]).
    pub drain: Duration,
    /// The issuer of the node's certificate, and the roots it trusts; a change restarts the session.
    pub authority: watch::Sender<NodeAuthority>,
    /// Publishes why the node has had no session for some time, while that lasts.
    pub session_error: watch::Sender<Option<String>>,
    /// The node's health, as reported to the leader.
    pub health: HealthState,
    /// Time limits of calls to the managers.
    pub timing: Timing,
    /// The clock and the random number generator.
    pub env: AgentEnv,
}

/// The node's worker, which carries out the leader's assignments.
pub struct Agent {
    config: AgentConfig,
}

impl Agent {
    /// An agent that does nothing until [`Agent::run`].
    pub fn new(config: AgentConfig) -> Self {
        Self { config }
    }

    /// Runs the agent until `stop_token` is cancelled. Containers keep running, and the next agent adopts them.
    ///
    /// # Errors
    /// If the worker's directory cannot be used.
    pub async fn run(self, stop_token: CancellationToken) -> io::Result<()> {
        let span = tracing::info_span!("agent", node.id = %self.config.node_id);
        self.run_worker_and_session(stop_token).instrument(span).await
    }

    async fn run_worker_and_session(self, stop_token: CancellationToken) -> io::Result<()> {
        let mut worker = Worker::start(self.config.clone(), stop_token.clone())?;
        tokio::select! {
            () = stop_token.cancelled() => {}
            () = skep_cluster_model::liveness::watch("session", self.maintain_leader_session(&mut worker)) => {}
        }
        let is_host_stopping = self.config.executor.is_host_stopping().await;
        session::announce_stop(&self.config, &worker, is_host_stopping).await;
        worker.stop().await;
        if is_host_stopping {
            self.config.executor.prepare_host_stop().await;
        }
        Ok(())
    }

    /// Reconnects with exponential backoff whenever the session ends; never returns.
    async fn maintain_leader_session(&self, worker: &mut Worker) {
        let clock = self.config.env.clock.clone();
        let mut backoff = BACKOFF_MIN;
        let mut lost_at = None;
        loop {
            let mut registered_with_leader = false;
            let on_registered = || {
                registered_with_leader = true;
                self.config.session_error.send_replace(None);
            };
            skep_cluster_model::liveness::waiting("a manager that answers", self.config.managers.find()).await;
            let error = session::run_leader_session(&self.config, worker, on_registered).await;
            if registered_with_leader {
                backoff = BACKOFF_MIN;
                lost_at = None;
            }
            if error.is_forbidden() {
                worker.fence_pinned_tasks();
            }
            // The threshold for reporting a lost session is longer than a leader election takes.
            let lost_duration =
                clock.instant().saturating_duration_since(*lost_at.get_or_insert_with(|| clock.instant()));
            if error.is_forbidden() || lost_duration >= self.config.timing.scaled_millis(SESSION_LOSS_REPORT_MS) {
                self.config.session_error.send_replace(Some(format!("no session with a manager: {error}")));
            }
            match &error {
                SessionError::Described | SessionError::Moves => tracing::info!(%error, "registering again"),
                _ => {
                    tracing::warn!(%error, "session with the leader lost");
                    self.config.managers.failed();
                }
            }
            // Jitter, so that the agents of a lost manager do not all reconnect at once.
            let reconnect_delay = backoff.mul_f64(self.config.env.random.within(0.5..1.0));
            backoff = (backoff * 2).min(BACKOFF_MAX);
            clock.sleep(reconnect_delay).await;
        }
    }
}
