//! The shim's signal handling: child exits, alarms and host shutdown.

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use skep_common::error::MACHINE_WENT_DOWN;

use super::Shim;
use super::run_state::Phase;
use crate::error::{Error, Result};
use crate::kernel::process;

/// Blocks the signals that the shim handles and returns a signalfd from which to read them.
///
/// # Errors
/// No file descriptors are left.
pub(super) fn block_and_open_signalfd() -> Result<SignalFd> {
    let mut mask = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGPIPE, Signal::SIGCONT] {
        mask.add(signal);
    }
    mask.thread_block().map_err(|errno| Error::syscall_error("block signals")(errno.into()))?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(|errno| Error::syscall_error("signalfd")(errno.into()))
}

impl Shim {
    /// Handles all pending signals and reaps all exited children.
    pub(super) fn on_signals(&mut self) {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            if [libc::SIGTERM, libc::SIGINT, libc::SIGHUP].contains(&(signal.ssi_signo as i32)) {
                // Record an error: even if the task's process exits cleanly now, it has not completed its work.
                if self.rules.is_task && !self.is_stop_requested() && self.phase.current_run().is_some() {
                    MACHINE_WENT_DOWN.clone_into(&mut self.state.error);
                }
                // The host is shutting down: stop the container as `stop` does, but let it restart at boot.
                self.going_down = true;
                self.stop_container(None, None);
            }
        }
        // Check the lease before recording an exit, because the fence process may already have killed the container.
        self.enforce_lease();
        while let Ok(Some((pid, exit_code))) = process::try_reap_child(None) {
            let Phase::Running(container_run) = &mut self.phase else { continue };
            if container_run.fence_pid.unwrap_or(container_run.init.pid) == pid {
                self.handle_container_exit(exit_code);
            } else if let Some(health_check_result) =
                container_run.prober.as_mut().and_then(|prober| prober.on_child_exit(pid, exit_code))
            {
                self.handle_probe_result(health_check_result);
            }
        }
    }
}
