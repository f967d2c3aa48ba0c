//! Container leases: the shim stops a container unless its lease is renewed, so that it cannot outlive its supervisor.
//! The timer also counts time during which the host is suspended.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

use super::Shim;
use crate::error::{Error, Result};

/// The error recorded for a container whose lease expired.
const LEASE_EXPIRED_MESSAGE: &str = skep_common::error::LEASE_EXPIRED;

/// The timer of a container's lease.
pub(super) struct Lease(TimerFd);

impl Lease {
    /// A lease that expires at this time, in milliseconds since boot.
    ///
    /// # Errors
    /// The kernel has no more descriptors.
    pub(super) fn expiring_at(until_ms: u64) -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK)?;
        // 0 would mean never.
        let at = TimeSpec::from(Duration::from_millis(until_ms.max(1)));
        timer.set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        Ok(Self(timer))
    }
}

impl AsFd for Lease {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Shim {
    /// Sets the container's lease deadline, or removes it.
    ///
    /// # Errors
    /// As [`Lease::expiring_at`]; the previous lease then stays in force.
    pub(super) fn set_lease(&mut self, until_ms: Option<u64>) -> Result<()> {
        self.lease = until_ms.map(Lease::expiring_at).transpose().map_err(Error::syscall_error("timerfd"))?;
        if self.state.leased != self.lease.is_some() {
            self.state.leased = self.lease.is_some();
            self.save_state_unsynced();
        }
        Ok(())
    }

    /// Handles the expiry of the lease.
    pub(super) fn on_lease_expired(&mut self) {
        self.lease = None;
        if self.is_stop_requested() {
            return;
        }
        tracing::warn!(container.id = %self.place.id, LEASE_EXPIRED_MESSAGE);
        // As after `stop`: no restart policy brings it back.
        self.state.stopped_by_user = true;
        LEASE_EXPIRED_MESSAGE.clone_into(&mut self.state.error);
        self.stop_container(None, None);
        self.save_state();
    }
}
