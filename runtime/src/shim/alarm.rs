//! Deadline timers for the shim. They use `CLOCK_BOOTTIME`, so time in system suspend counts, and they deliver SIGCONT, so they also wake a
//! shim that has been stopped.

use std::io;
use std::time::Duration;

use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;

use crate::kernel::process;

const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A timer that sends this process SIGCONT from its deadline on. The signal resumes a stopped process and wakes its event loop.
#[derive(Debug)]
pub(super) struct Alarm {
    deadline_ms: u64,
    _timer: Timer,
}

impl Alarm {
    /// Creates an alarm for a deadline in milliseconds since boot.
    pub(super) fn at(deadline_ms: u64) -> io::Result<Self> {
        let signal = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGCONT, si_value: 0 });
        let mut timer = Timer::new(ClockId::CLOCK_BOOTTIME, signal)?;
        // A value of 0 would disarm the timer.
        let first_expiry = Duration::from_millis(deadline_ms.max(1));
        timer.set(
            Expiration::IntervalDelayed(first_expiry.into(), REPEAT_INTERVAL.into()),
            TimerSetTimeFlags::TFD_TIMER_ABSTIME,
        )?;
        Ok(Self { deadline_ms, _timer: timer })
    }

    /// How long ago the deadline passed; `None` before it.
    pub(super) fn overdue(&self) -> Option<Duration> {
        process::boot_deadline_ms(Duration::ZERO).checked_sub(self.deadline_ms).map(Duration::from_millis)
    }
}
