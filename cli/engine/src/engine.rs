//! `Engine`, the library's entry point: one node, with handles to its subsystems.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use skep_net::{Backend, Finding};
use skep_runtime::{Roots, Runtime};

use crate::error::{Error, Result};

/// The minimum interval between checks of the containers' firewall rules. It avoids repeated checks when one command calls
/// `Engine::runtime` many times.
const RULE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The user-facing API of one node. Cheap to create and clone; holds nothing open.
#[derive(Debug, Clone)]
pub struct Engine {
    roots: Roots,
    runtime: Arc<OnceLock<Runtime>>,
    /// When the firewall rules were last checked.
    last_rule_check: Arc<Mutex<Option<Instant>>>,
    load_balancer: Option<Backend>,
    pub(crate) installation_check: fn() -> Vec<Finding>,
}

impl Engine {
    /// Creates an engine whose state is under `root_paths`. Does no I/O yet.
    pub fn new(root_paths: Roots) -> Self {
        Self {
            roots: root_paths,
            runtime: Arc::default(),
            last_rule_check: Arc::default(),
            load_balancer: None,
            installation_check: Vec::new,
        }
    }

    /// Forces this load balancer for swarm services, regardless of kernel support; `None` selects the best available.
    #[must_use]
    pub fn with_load_balancer(mut self, backend: Option<Backend>) -> Self {
        self.load_balancer = backend;
        self
    }

    /// Adds the check of the program's own installation to those of the host. Only a program that has an installer can make it.
    #[must_use]
    pub fn with_installation_check(self, installation_check: fn() -> Vec<Finding>) -> Self {
        Self { installation_check, ..self }
    }

    /// The node's directories.
    pub fn roots(&self) -> &Roots {
        &self.roots
    }

    /// The container runtime. It is opened once, which starts the containers that should run after a reboot. Each
    /// command restores network rules that other programs have removed.
    ///
    /// # Errors
    /// The caller is not root, or a directory cannot be made.
    pub fn runtime(&self) -> Result<Runtime> {
        self.require_root()?;
        let runtime = match self.runtime.get() {
            Some(runtime) => runtime,
            None => {
                let opened_runtime = Runtime::open(self.roots.clone())?.with_load_balancer(self.load_balancer);
                self.runtime.get_or_init(|| opened_runtime)
            }
        };
        if self.is_rule_check_due() {
            runtime.net().restore_rules();
        }
        Ok(runtime.clone())
    }

    fn is_rule_check_due(&self) -> bool {
        let mut last_rule_check = self.last_rule_check.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last_rule_check.is_none_or(|last_rule_check| last_rule_check.elapsed() > RULE_CHECK_INTERVAL);
        if is_due {
            *last_rule_check = Some(Instant::now());
        }
        is_due
    }

    /// Fails with a clear error unless the caller is root, before anything fails more obscurely.
    ///
    /// # Errors
    /// The caller is not root.
    pub fn require_root(&self) -> Result<()> {
        match rustix::process::geteuid().is_root() {
            true => Ok(()),
            false => Err(Error::forbidden("permission denied: skep has to be run as root (try: sudo skep …)")),
        }
    }
}

/// For a blocking operation that has to call the agent.
pub(crate) fn block_on_new_runtime<T>(future: impl Future<Output = T>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let start_error =
        |error| Error::new(crate::ErrorKind::Internal, format!("cannot start the async runtime: {error}"));
    Ok(runtime.map_err(start_error)?.block_on(future))
}
