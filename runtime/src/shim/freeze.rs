//! Freezes and thaws the container's cgroup, for `pause` and for temporary freezes (`Request::Hold`). A temporary freeze ends when the
//! requesting client disconnects or, if it uses keepalives, stops sending them. The shim notifies that client before it thaws the
//! container.

use std::time::{Duration, Instant};

use super::Shim;
use super::alarm::Alarm;
use crate::error::Result;
use crate::error_chain::DisplayChain;
use crate::kernel::cgroup::Paths as Cgroup;
use crate::kernel::process;
use crate::records::state::Status;
use crate::streams::control::{HOLD_TRACKED, Request, kind};

const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
const HOLD_EXPIRED: &str = "the process that paused the container stopped responding";

impl Shim {
    /// Whether a connected client holds the container frozen.
    pub(super) fn is_frozen_by_client(&self) -> bool {
        self.clients.iter().any(|client| !client.is_disconnected() && client.request == Some(Request::Hold))
    }

    /// Freezes the container on behalf of a client (a hold). The reply does not wait for disk writes, which would lengthen the pause.
    pub(super) fn freeze_for_client(&mut self, client_index: usize) {
        let freeze_result = match self.state.status {
            Status::Paused => Ok(()),
            _ => self.set_container_frozen(true).inspect(|()| self.emit_event("pause", &[])),
        };
        let is_running = self.phase.current_run().is_some();
        let client = self.clients.client_mut(client_index);
        match freeze_result {
            Ok(()) => {
                client.request = Some(Request::Hold);
                client.send(kind::DONE, if is_running { HOLD_TRACKED } else { b"" });
            }
            Err(error) => client.send_final_frame(kind::REFUSED, DisplayChain(&error).to_string().as_bytes()),
        }
    }

    pub(super) fn on_keepalive(&mut self, client_index: usize) {
        let client = self.clients.client_mut(client_index);
        match Alarm::at(process::boot_deadline_ms(KEEPALIVE_TIMEOUT)) {
            Ok(alarm) => client.keepalive = Some(alarm),
            Err(error) => client.send_final_frame(kind::REFUSED, format!("cannot set a timer: {error}").as_bytes()),
        }
    }

    /// Ends each temporary container freeze (`Request::Hold`) whose client has missed its keepalive deadline.
    pub(super) fn expire_holds(&mut self) {
        for index in self.clients.indices() {
            let client = self.clients.client_mut(index);
            let keepalive_expired = client.keepalive.take_if(|alarm| alarm.overdue().is_some()).is_some();
            if keepalive_expired && matches!(client.request, None | Some(Request::Hold)) {
                client.send_final_frame(kind::REFUSED, HOLD_EXPIRED.as_bytes());
                self.thaw_if_released_by(index);
                self.log_warning(HOLD_EXPIRED);
            }
        }
    }

    /// Thaws the container if this client has disconnected and was the last one keeping it frozen.
    pub(super) fn thaw_if_released_by(&mut self, client_index: usize) {
        let client = self.clients.client_mut(client_index);
        let is_hold_released = client.is_disconnected() && client.request == Some(Request::Hold);
        if is_hold_released && !self.is_frozen_by_client() && self.state.status == Status::Paused {
            self.set_container_frozen(false).inspect(|()| self.emit_event("unpause", &[])).ok();
        }
    }

    /// Thaws the container regardless of what froze it, because a frozen process handles no signal.
    pub(super) fn thaw_if_frozen(&mut self) {
        if self.state.status == Status::Paused
            || Cgroup::find(&self.rules.cgroup).is_ok_and(|cgroup| cgroup.is_frozen())
        {
            self.set_container_frozen(false).ok();
        }
    }

    pub(super) fn set_container_frozen(&mut self, should_freeze: bool) -> Result<()> {
        let cgroup = Cgroup::find(&self.rules.cgroup)?;
        let requested_at = Instant::now();
        self.end_holds();
        if should_freeze {
            cgroup.freeze()?;
            self.state.status = Status::Paused;
        } else {
            cgroup.thaw()?;
            self.state.status = Status::Running;
        }
        match self.phase.current_run_mut().and_then(|run| run.prober.as_mut()) {
            Some(prober) if should_freeze => prober.pause_probe_timeout(requested_at),
            Some(prober) => prober.resume_probe_timeout(Instant::now()),
            None => {}
        }
        self.save_state();
        Ok(())
    }

    pub(super) fn end_holds(&mut self) {
        for index in self.clients.indices() {
            let client = self.clients.client_mut(index);
            if client.request.take_if(|request| *request == Request::Hold).is_some() {
                client.send_final_frame(kind::DONE, b"");
            }
        }
    }
}
