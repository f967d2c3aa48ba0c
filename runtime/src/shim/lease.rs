//! Container leases: the shim stops a container unless its lease is renewed, so that it cannot outlive its supervisor.
//! If the shim hangs or dies, the container's [fence](crate::kernel::fence) kills it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use skep_common::error::LEASE_EXPIRED;

use super::Shim;
use super::alarm::Alarm;
use crate::error::{Error, Result};
use crate::kernel::cgroup::Paths as Cgroup;
use crate::kernel::fence::ExternalFence;

/// How long after the grace period the fence process kills the container if the shim has not.
const FENCE_DELAY: Duration = Duration::from_secs(1);

/// The timers for a container's optional lease. The shim stops the container at the lease's deadline, unless the container's supervisor has
/// renewed the lease.
#[derive(Default)]
pub(super) struct Lease {
    alarm: Option<Alarm>,
    /// The fence process's kill timer. The descriptor is shared with that process, so it is never replaced.
    fence_timer: Option<TimerFd>,
    has_expired: bool,
    /// When the container is killed: the end of the grace period after its lease expired. No later `stop` postpones it.
    pub(super) kill_at: Option<Instant>,
}

impl Lease {
    /// Sets the lease deadline, in milliseconds since boot, or removes it. After an error, the previous deadline stays in force.
    pub(super) fn set(&mut self, until_ms: Option<u64>, grace_period: Option<Duration>) -> io::Result<()> {
        let expiry_alarm = until_ms.map(Alarm::at).transpose()?;
        if expiry_alarm.is_some() && self.fence_timer.is_none() {
            self.fence_timer = Some(TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?);
        }
        match (&self.fence_timer, until_ms.zip(grace_period)) {
            (Some(timer), Some((until_ms, grace_period))) => {
                let fence_deadline = (Duration::from_millis(until_ms) + FENCE_DELAY).saturating_add(grace_period);
                let fence_deadline = fence_deadline.min(Duration::from_millis(u64::MAX));
                timer.set(Expiration::OneShot(fence_deadline.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
            }
            (Some(timer), None) => timer.unset()?,
            (None, _) => {}
        }
        self.alarm = expiry_alarm;
        Ok(())
    }

    /// Fails if the lease has expired, for example while a slow disk delayed the container's start.
    pub(super) fn require_valid(&self) -> Result<()> {
        match self.alarm.as_ref().and_then(Alarm::overdue) {
            Some(_) => Err(Error::InvalidConfig(LEASE_EXPIRED.to_owned())),
            None => Ok(()),
        }
    }

    /// The timer for a new fence process, which kills the container when the timer expires; `None` without a lease.
    pub(super) fn fence_timer(&self) -> Option<BorrowedFd<'_>> {
        self.alarm.as_ref().and(self.fence_timer.as_ref()).map(AsFd::as_fd)
    }
}

impl Shim {
    /// Sets the container's lease deadline, or removes it. An expiry is final.
    pub(super) fn set_lease(&mut self, until_ms: Option<u64>) -> Result<()> {
        self.enforce_lease();
        if self.lease.has_expired {
            return Ok(());
        }
        self.lease.set(until_ms, self.rules.grace_period()).map_err(Error::syscall_error("set the lease's timer"))?;
        if self.state.leased != until_ms.is_some() {
            self.state.leased = until_ms.is_some();
            self.save_state_unsynced();
        }
        self.ensure_fence()
    }

    /// Starts a fence process (`ExternalFence`) that kills the container if its lease is not renewed in time. Does nothing if the container
    /// is not running, has no lease, or already has a fence process.
    pub(super) fn ensure_fence(&mut self) -> Result<()> {
        let (Some(container_run), Some(timer)) = (self.phase.current_run_mut(), self.lease.fence_timer()) else {
            return Ok(());
        };
        if container_run.fence_pid.is_none()
            && !container_run.external_fence.as_ref().is_some_and(ExternalFence::is_alive)
        {
            let fence_process = ExternalFence::spawn(timer, container_run.init, &Cgroup::find(&self.rules.cgroup)?);
            container_run.external_fence =
                Some(fence_process.map_err(Error::syscall_error("start the container's fence"))?);
        }
        Ok(())
    }

    /// Stops the container if its lease has expired.
    pub(super) fn enforce_lease(&mut self) {
        let Some(time_since_expiry) = self.lease.alarm.as_ref().and_then(Alarm::overdue) else { return };
        if std::mem::replace(&mut self.lease.has_expired, true) {
            return;
        }
        let grace_period = self.rules.grace_period().map(|grace_period| grace_period.saturating_sub(time_since_expiry));
        self.lease.kill_at = grace_period.and_then(|grace_period| Instant::now().checked_add(grace_period));
        if self.is_stop_requested() {
            return;
        }
        // As after `stop`, the restart policy must not restart the container.
        self.state.stopped_by_user = true;
        LEASE_EXPIRED.clone_into(&mut self.state.error);
        self.stop_container(None, None);
        self.save_state();
        self.log_warning(LEASE_EXPIRED);
    }
}
