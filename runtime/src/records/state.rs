//! A container's runtime state: state.json.
//!
//! Written by the shim while it is alive, otherwise by a command that holds the container's lock. Readers need no lock, since the file is
//! replaced by rename. Invariant: a `Running` state is only trusted while its shim is alive.

pub use crate::kernel::process::ProcessId;

use std::fmt;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{fstat, fstatfs};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::files::{self, Durability};
use crate::records::roots::ContainerPaths;

/// The lifecycle status of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The container was never started.
    #[default]
    Created,
    /// The container's process is running.
    Running,
    /// The container's processes are frozen.
    Paused,
    /// The container exited, and will be restarted soon.
    Restarting,
    /// The container is being removed.
    Removing,
    /// The container exited.
    Exited,
    /// The container could not be removed.
    Dead,
}

impl Status {
    /// Docker's name for the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Removing => "removing",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }

    /// Whether a container in this status must have a shim.
    pub const fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A cached liveness check for a process that is polled repeatedly.
#[derive(Debug, Default)]
pub(crate) struct LivenessCache {
    is_known: AtomicBool,
    pidfd: OnceLock<OwnedFd>,
    mark: OnceLock<u64>,
}

impl LivenessCache {
    /// Creates a process liveness cache that is pre-filled with the process's pidfd inode number, if another skep process has already
    /// looked it up.
    pub(crate) fn with_pidfd_inode(pidfd_inode: Option<u64>) -> Self {
        Self { mark: pidfd_inode.map(OnceLock::from).unwrap_or_default(), ..Self::default() }
    }

    /// The process's pidfd inode, unique until the next boot (Linux 6.9 and later), once it was found alive. Checking
    /// it is faster than reading /proc.
    pub(crate) fn pidfd_inode(&self) -> Option<u64> {
        self.mark.get().copied()
    }

    /// As [`ProcessId::is_alive`], for the same process each time. From the second call on, a pidfd is kept open and
    /// polled.
    pub(crate) fn is_alive(&self, process: ProcessId) -> bool {
        if let Some(pidfd) = self.pidfd.get() {
            return is_pidfd_alive(pidfd);
        }
        // Open the pidfd before checking that the PID has not been reused.
        let pidfd = Pid::from_raw(process.pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let Some(pidfd) = pidfd else { return process.is_alive() };
        let inode = fstat(&pidfd).ok().map(|stat| stat.st_ino);
        let is_alive = match inode.is_some() && inode == self.pidfd_inode() {
            true => is_pidfd_alive(&pidfd),
            false => process.is_alive(),
        };
        if !is_alive {
            return false;
        }
        // Before pidfds had their own file system (`PID_FS_MAGIC` in linux/magic.h), they all shared one inode.
        if let Some(inode) = inode.filter(|_| self.pidfd_inode().is_none())
            && fstatfs(&pidfd).is_ok_and(|stat| stat.f_type == 0x5049_4446)
        {
            self.mark.set(inode).ok();
        }
        if self.is_known.swap(true, Ordering::Relaxed) {
            self.pidfd.set(pidfd).ok();
        }
        true
    }
}

fn is_pidfd_alive(process: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(process.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0)
}

/// The contents of a container's `state.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerState {
    /// Version of this format.
    pub version: u32,
    /// The container's lifecycle status.
    pub status: Status,
    /// The container's init process, while there is one.
    pub init: Option<ProcessId>,
    /// The container's shim, while there is one.
    pub shim: Option<ProcessId>,
    /// The ID of the host boot during which the container was last started.
    pub boot_id: String,
    /// The container's last exit code.
    pub exit_code: i32,
    /// Whether the container ran out of memory.
    pub oom_killed: bool,
    /// Why the container could not be started.
    pub error: String,
    /// When the container was last started.
    pub started_at: Option<Timestamp>,
    /// When the container last exited.
    pub finished_at: Option<Timestamp>,
    /// How many times the restart policy has restarted the container.
    pub restart_count: u32,
    /// Whether the user stopped the container, in which case the restart policy does not apply.
    pub stopped_by_user: bool,
    /// The health check results; `None` without a health check.
    pub health: Option<Health>,
    /// Whether the container stops by itself unless its lease is renewed.
    pub leased: bool,
}

impl ContainerState {
    /// Replaces state.json, even when the disk is full. Otherwise the exit status, or the fact that the container must stay stopped, would
    /// be lost.
    pub(crate) fn store(&self, paths: &ContainerPaths, durability: Durability) -> Result<()> {
        files::store_json_with_reserve(&paths.state_file(), self, durability)
    }
}

/// The results of a container's health checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The overall health status.
    pub status: HealthStatus,
    /// The number of consecutive failed probes.
    pub failing_streak: u32,
    /// The last probes, oldest first, at most 5.
    #[serde(default)]
    pub log: Vec<HealthResult>,
}

/// The conclusion from health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// The health check has not yet found the container healthy or unhealthy.
    Starting,
    /// The last probe was good.
    Healthy,
    /// Too many probes in a row failed.
    Unhealthy,
}

impl HealthStatus {
    /// Docker's name for the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// The result of one health check probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthResult {
    /// When the probe started.
    pub start: Timestamp,
    /// When the probe ended.
    pub end: Timestamp,
    /// The probe's exit code: 0 means healthy, and -1 means that the probe timed out.
    pub exit_code: i32,
    /// The probe's output, at most 4096 bytes.
    pub output: String,
}

/// Exit code of a container that was killed because its shim was killed.
pub(crate) const EXIT_CODE_KILLED: i32 = 137;

/// How long a shim may take to exit, or to start its container.
pub(crate) const SHIM_TRANSITION_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;
    use skep_test_support::formats;

    #[test]
    fn container_state_json_from_another_release_is_read_without_loss() {
        formats::read::<ContainerState>(include_str!("../../tests/formats/state.json"));
    }

    #[test]
    fn liveness_cache_detects_process_exit_and_pid_reuse() {
        let mut child = Command::new("sleep").arg("100").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let process = ProcessId { pid, start_time: skep_common::procfs::start_ticks(pid).unwrap() };
        let (watched, other) = (LivenessCache::default(), LivenessCache::default());
        let later = ProcessId { start_time: process.start_time + 1, ..process };
        assert_eq!([0; 3].map(|_| (watched.is_alive(process), other.is_alive(later))), [(true, false); 3]);
        assert!(watched.pidfd.get().is_some());
        // The next command starts from a stored pidfd inode. With a different inode, the full check still applies.
        let (marked, unlike) =
            (LivenessCache::with_pidfd_inode(watched.pidfd_inode()), LivenessCache::with_pidfd_inode(Some(1)));
        assert!(
            marked.is_alive(process)
                && unlike.is_alive(process)
                && !LivenessCache::with_pidfd_inode(Some(1)).is_alive(later)
        );
        child.kill().unwrap();
        // The child is not reaped: a zombie is not alive, although its PID is still in use.
        while process.is_alive() {
            std::thread::yield_now();
        }
        assert!([watched, other, marked, unlike].iter().all(|cache| !cache.is_alive(process)));
        child.wait().unwrap();
    }
}
