//! Drains the published ports of a container that is about to stop: no new connections, while existing ones continue.
//!
//! Used by the swarm's agent. Invariant: the container's record is updated before the rules, so that any later rebuild
//! of the rules leaves the ports closed and does not give them to another container.

use std::sync::Arc;

use crate::error::Result;
use crate::files;
use crate::model::ids::SandboxId;
use crate::model::{Plan, Scope};
use crate::net::Net;
use crate::reconcile::diff;
use crate::reconcile::linux::Linux;
use crate::reconcile::{apply, observe};

impl Net {
    /// Stops forwarding new connections to a container's published ports until it is connected again. An unknown
    /// container is not an error.
    ///
    /// # Errors
    /// When the records or the kernel's rules cannot be changed.
    pub fn close_ports(&self, id: &SandboxId) -> Result<()> {
        self.in_host_netns(|| self.close_ports_in_current_netns(id))
    }

    fn close_ports_in_current_netns(&self, id: &SandboxId) -> Result<()> {
        let _lock = self.paths.acquire_lock()?;
        let mut state = self.load_state()?;
        let Some(record) = state.sandboxes.get_mut(id).map(Arc::make_mut) else { return Ok(()) };
        record.closed = true;
        files::store_volatile(&self.paths.sandbox_file(id), record)?;
        let (mut desired_plan, mut scope) = (Plan::default(), Scope::new());
        self.plan_shared_firewall_rules(&state, &mut desired_plan, &mut scope);
        let mut kernel_handle = Linux::new(&self.paths);
        let observed_state = observe::observe_kernel_state(&mut kernel_handle, &scope, &desired_plan, Plan::default())?;
        apply::execute_until_error(&mut kernel_handle, &diff::diff(&observed_state, &desired_plan))
    }
}
