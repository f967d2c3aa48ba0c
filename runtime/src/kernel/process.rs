//! Process helpers: reaping, signals, process identity and the boot clock.

use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::thread::sleep;
use std::time::Duration;
use std::time::Instant;

use jiff::Timestamp;
use nix::time::{ClockId, clock_gettime};
use skep_common::procfs::ProcessStat;

use crate::kernel::sys;

/// Reaps an exited child and returns it with its exit code, which is 128 plus the signal number if it was killed.
///
/// Reaps any child, or the one with this PID; `None` if none has exited.
pub(crate) fn try_reap_child(pid: Option<i32>) -> io::Result<Option<(i32, i32)>> {
    loop {
        match sys::try_wait_child(pid) {
            Ok(None) => return Ok(None),
            Ok(Some((child, status))) => {
                if let Some(code) = status.code().or_else(|| Some(128 + status.signal()?)) {
                    return Ok(Some((child, code)));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if pid.is_none() && error.raw_os_error() == Some(libc::ECHILD) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
}

/// Sends a signal, real-time ones included, to a process; does nothing if it has exited.
pub(crate) fn signal_if_alive(process: ProcessId, signal_number: i32) -> io::Result<()> {
    if !process.is_alive() {
        return Ok(());
    }
    match sys::kill(process.pid, signal_number) {
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
        signal_result => signal_result,
    }
}

/// As [`signal_if_alive`], but also signals a zombie, because a process whose main thread has exited may have other threads.
pub(crate) fn signal_unless_reaped(process: ProcessId, signal_number: i32) -> io::Result<()> {
    match ProcessStat::of(process.pid) {
        Some(stat) if stat.start_ticks == process.start_time => sys::kill(process.pid, signal_number),
        _ => Ok(()),
    }
}

/// Returns the identity of the current process.
pub(crate) fn current_process_id() -> ProcessId {
    let pid = std::process::id() as i32;
    ProcessId { pid, start_time: ProcessStat::of(pid).map_or(0, |stat| stat.start_ticks) }
}

/// A pidfd of this process (Linux 5.3 and later). While one is open, other processes open theirs in half the time,
/// because the kernel keeps the shared inode.
pub(crate) fn own_pidfd() -> Option<std::os::fd::OwnedFd> {
    use rustix::process::{PidfdFlags, getpid, pidfd_open};
    pidfd_open(getpid(), PidfdFlags::empty()).ok()
}

/// The current time, for timestamps in files.
#[expect(clippy::disallowed_methods, reason = "containers use the host's real clock, and only this function reads it")]
pub(crate) fn now() -> Timestamp {
    Timestamp::now()
}

/// The deadline `time_left` from now, in milliseconds since boot, including suspend. This clock cannot be set.
pub(crate) fn boot_deadline_ms(time_left: Duration) -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default();
    u64::try_from(now.saturating_add(time_left).as_millis()).unwrap_or(u64::MAX)
}

/// A PID with its start time, which guards against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The PID.
    pub pid: i32,
    /// Field 22 of /proc/PID/stat: clock ticks since boot.
    pub start_time: u64,
}

impl ProcessId {
    /// Whether the process exists and has not exited (a zombie has).
    pub fn is_alive(self) -> bool {
        skep_common::procfs::start_ticks(self.pid) == Some(self.start_time)
    }

    /// Waits up to `timeout` for the process to exit. A killed process does not exit instantly.
    pub(crate) fn wait_for_exit(self, timeout: Duration) {
        let started_at = Instant::now();
        while self.is_alive() && started_at.elapsed() < timeout {
            sleep(Duration::from_millis(1));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::zombie_processes, reason = "reap is what waits for it")]
    fn child_killed_by_any_signal_is_reaped_with_its_exit_code() {
        for (script, expected) in [("exit 7", 7), ("kill -9 $$", 137), ("kill -40 $$", 168), ("kill -64 $$", 192)] {
            let child = std::process::Command::new("sh").args(["-c", script]).spawn().unwrap();
            let pid = child.id() as i32;
            let code = loop {
                match try_reap_child(Some(pid)).unwrap() {
                    Some((reaped, code)) if reaped == pid => break code,
                    _ => std::thread::yield_now(),
                }
            };
            assert_eq!(code, expected, "{script}");
        }
    }

    #[test]
    fn process_liveness_requires_matching_start_time() {
        let current = current_process_id();
        assert!(current.is_alive());
        assert!(!ProcessId { start_time: current.start_time + 1, ..current }.is_alive());
    }
}
