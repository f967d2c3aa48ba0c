//! Determines a container's exit code when its shim closed the connection without reporting one.
//!
//! `wait`, `stop` and attached clients use this module when the shim's socket closes unexpectedly. They cannot simply read the exit code
//! from `state.json` at that moment. A killed shim's sockets close before the process is seen as dead, and another command may run crash
//! recovery on the container first.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::kernel::process::ProcessId;
use crate::records::state::EXIT_CODE_KILLED;
use crate::records::state::SHIM_TRANSITION_TIMEOUT;
use crate::runtime::Runtime;

/// How long a shim that hung up may take to exit before it counts as still running.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Runtime {
    /// Returns the exit code of the run that `shim` supervised, after repairing the container state that the shim left behind.
    ///
    /// # Errors
    /// [`Error::HungUp`] if the shim is alive and has disconnected this client.
    pub(crate) fn exit_code_after_disconnect(&self, id: &str, shim: Option<ProcessId>) -> Result<i32> {
        let started_at = Instant::now();
        loop {
            let Some((_, state)) = self.load_record_and_state(id)? else { return Ok(EXIT_CODE_KILLED) };
            match state.shim.filter(|current_shim| current_shim.is_alive()) {
                None => break,
                Some(current_shim) if is_different_shim(current_shim, shim) => return Ok(EXIT_CODE_KILLED),
                Some(_) if state.status.is_active() && started_at.elapsed() > SHIM_EXIT_TIMEOUT => {
                    return Err(Error::HungUp(id.to_owned()));
                }
                Some(_) if started_at.elapsed() > SHIM_TRANSITION_TIMEOUT => return Err(Error::Busy(id.to_owned())),
                Some(_) => sleep(Duration::from_millis(10)),
            }
        }
        let lock = match self.lock_container(id) {
            Err(Error::NoSuchContainer(_)) => return Ok(EXIT_CODE_KILLED),
            lock => lock?,
        };
        if self.repair_and_restart_container(id, lock)? {
            return Ok(EXIT_CODE_KILLED);
        }
        Ok(match self.load_record_and_state(id)? {
            Some((_, state)) if !state.shim.is_some_and(|current_shim| is_different_shim(current_shim, shim)) => {
                state.exit_code
            }
            _ => EXIT_CODE_KILLED,
        })
    }
}

/// Whether `current_shim` differs from `previous_shim`. If so, it supervises a later run, started by the process that cleaned up the
/// previous run.
fn is_different_shim(current_shim: ProcessId, previous_shim: Option<ProcessId>) -> bool {
    previous_shim.is_some_and(|previous_shim| previous_shim != current_shim)
}
