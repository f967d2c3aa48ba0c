//! Connects to this node's swarm agent, through which all swarm requests go. The submodules notice and describe its hangs.
//!
//! Failures are returned as an [`Error`] with the manager's message and a kind to match on.

mod diagnose;
mod dump;
mod process;
mod report;
mod watchdog;

use std::sync::LazyLock;
use std::time::Duration;

use skep_cluster::node;
use skep_cluster_api::InfoRequest;
use skep_cluster_model::liveness::Liveness;
pub use skep_cluster_model::timing::AGENT_RESTART_DELAY as RESTART_DELAY;
use skep_cluster_transport::client::{Client, ClientError, socket_path};

pub(crate) use self::diagnose::diagnose_this_agent;
use crate::ErrorKind;
use crate::engine::{Engine, block_on_new_runtime};
use crate::error::{Error, Result};

/// Docker's message for a node that is not in a swarm.
pub(crate) const NOT_A_MANAGER: &str = "This node is not a swarm manager. Use \"skep swarm init\" or \"skep swarm join\" to \
                                 connect this node to swarm and try again.";

/// The default time after which an agent loop is considered stalled.
pub const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(60);

const SESSION_TIMEOUT: Duration = Duration::from_secs(5);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) const FIREWALL_FEATURE: &str = "firewall";

/// The liveness tracker for the loops and optional features of the agent that runs in this process.
pub fn liveness() -> &'static Liveness {
    static LIVENESS: LazyLock<Liveness> = LazyLock::new(Liveness::default);
    &LIVENESS
}

impl Engine {
    /// Whether this node is in a swarm, with its agent running or not.
    pub fn is_in_swarm(&self) -> bool {
        node::is_joined(&self.roots().root)
    }

    /// Whether this node's agent runs, responds, and has a session with the leader. Waits for one, as just after a join or an election.
    pub(crate) fn is_in_contact_with_leader(&self) -> bool {
        let wait_for_session = async {
            let client = self.connect_to_local_agent().await.ok()?;
            while !client.info(InfoRequest {}).await.ok()?.has_session {
                tokio::time::sleep(SESSION_POLL_INTERVAL).await;
            }
            Some(())
        };
        let result = block_on_new_runtime(async { tokio::time::timeout(SESSION_TIMEOUT, wait_for_session).await });
        matches!(result, Ok(Ok(Some(()))))
    }

    /// A connection to this node's agent.
    ///
    /// # Errors
    /// [`ErrorKind::Forbidden`] for non-root callers, [`ErrorKind::NotInSwarm`], and [`ErrorKind::Unavailable`] if the
    /// agent is not running.
    pub(crate) async fn connect_to_local_agent(&self) -> Result<Client> {
        // Check for root first, because only root can read the directory that is checked next.
        self.require_root()?;
        if !self.is_in_swarm() {
            return Err(Error::new(ErrorKind::NotInSwarm, NOT_A_MANAGER));
        }
        match Client::connect(&socket_path(&self.roots().run_root)).await {
            Ok(client) => Ok(client),
            Err(ClientError::NotRunning) => Err(Error::new(
                ErrorKind::Unavailable,
                "the swarm agent of this node is not running: start it with \"skep agent\" (or \"systemctl start \
                 skep-agent\")",
            )),
            Err(error) => Err(error.into()),
        }
    }
}
