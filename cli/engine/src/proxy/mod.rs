//! The agent's side of the HTTP proxy: its configuration, its processes, its metrics and its access log.
//!
//! The proxy outlives the agent. Nothing about it is stored: a new agent finds the processes by their control sockets.

mod access_log;
mod configuration;
mod external;
mod metrics;
mod process;
mod reconcile;
mod supervisor;

pub use skep_proxy::process::{COMMAND, run as run_process};

pub(crate) use self::metrics::ProxyMetrics;
pub(crate) use self::supervisor::Supervisor;
use crate::engine::Engine;
use crate::error::{Error, Result};

impl Engine {
    /// Kills this node's proxy processes. An agent that is running starts a new one.
    ///
    /// # Errors
    /// The caller is not root, or the control sockets cannot be used.
    pub fn stop_proxy(&self) -> Result<()> {
        self.require_root()?;
        let run_root = &self.roots().run_root;
        process::kill_all(run_root).map_err(Error::file("stop the proxy of", run_root))
    }
}
