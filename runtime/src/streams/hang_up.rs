//! Determines a container's exit code when its shim closed the connection without reporting one.
//!
//! Called by `wait`, `stop` and attached clients. A killed shim's sockets close before it counts as dead, and another
//! command may repair the container first, so state.json at that moment does not show how this run ended.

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
        let started = Instant::now();
        loop {
            let Some((_, state)) = self.load_record_and_state(id)? else { return Ok(EXIT_CODE_KILLED) };
            match state.shim.filter(|now| now.is_alive()) {
                None => break,
                Some(now) if is_different_shim(now, shim) => return Ok(EXIT_CODE_KILLED),
                Some(_) if state.status.is_active() && started.elapsed() > SHIM_EXIT_TIMEOUT => {
                    return Err(Error::HungUp(id.to_owned()));
                }
                Some(_) if started.elapsed() > SHIM_TRANSITION_TIMEOUT => return Err(Error::Busy(id.to_owned())),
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
            Some((_, state)) if !state.shim.is_some_and(|now| is_different_shim(now, shim)) => state.exit_code,
            _ => EXIT_CODE_KILLED,
        })
    }
}

/// Whether the shim supervises a later run, started by the process that repaired the previous one.
fn is_different_shim(current: ProcessId, previous: Option<ProcessId>) -> bool {
    previous.is_some_and(|previous| previous != current)
}
