//! Operations on this node's HTTP proxy that need no agent: stopping it, and reading its access log.

mod access_log;

pub use skep_proxy::process::{COMMAND, run as run_process};

use crate::engine::Engine;
use crate::error::{Error, Result};

impl Engine {
    /// Kills this node's proxy processes. An agent that is running starts a new one.
    ///
    /// # Errors
    /// The caller is not root, or the control sockets cannot be used.
    pub(crate) fn stop_proxy(&self) -> Result<()> {
        self.require_root()?;
        let run_root = &self.roots().run_root;
        skep_worker::proxy::kill_all(run_root).map_err(Error::file("stop the proxy of", run_root))
    }
}
