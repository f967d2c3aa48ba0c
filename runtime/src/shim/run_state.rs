//! The shim's run state. A run is one execution of the container's program, from a start to its exit.

use std::time::{Duration, Instant};

use super::prober::Prober;
use crate::kernel::CgroupPath;
use crate::kernel::fence::ExternalFence;
use crate::kernel::process::ProcessId;
use crate::kernel::secret_files::MemoryFiles;
use crate::launch::Launch;
use crate::records::config::{HealthCheck, RestartPolicy};
use crate::streams::stdio::HostStdio;

/// The container's current phase.
pub(super) enum Phase {
    /// The container's first run is starting.
    Beginning,
    /// The container's process is running or paused.
    Running(Box<ContainerRun>),
    /// The container has exited, and is restarted at this time.
    Between(Instant),
    /// The container has exited and will not be restarted.
    Over,
}

/// The state of one run, dropped when the program exits.
pub(super) struct ContainerRun {
    /// The container's init process.
    pub(super) init: ProcessId,
    /// The PID of the enclosing fence process, if any, which kills the container when its timer expires or the shim dies. It is the
    /// program's parent, and exits with the program's exit code.
    pub(super) fence_pid: Option<i32>,
    pub(super) external_fence: Option<ExternalFence>,
    pub(super) started_at: Instant,
    /// The host ends of the container's standard streams.
    pub(super) ends: HostStdio,
    /// The container's in-memory files, if it has any.
    pub(super) memory_files: Option<MemoryFiles>,
    /// Runs the health check probes. `None` if the container has no health check.
    pub(super) prober: Option<Prober>,
    /// The cgroup's OOM kill count when the run started.
    pub(super) oom_kills: u64,
    /// When a stop escalates to SIGKILL.
    pub(super) kill_at: Option<Instant>,
}

impl Phase {
    /// Returns the state of the container's running process. Returns `None` before the first start, between restarts and after the final
    /// exit.
    pub(super) fn current_run(&self) -> Option<&ContainerRun> {
        match self {
            Self::Running(run) => Some(run),
            Self::Beginning | Self::Between(_) | Self::Over => None,
        }
    }

    /// The current run, if any, for modification.
    pub(super) fn current_run_mut(&mut self) -> Option<&mut ContainerRun> {
        match self {
            Self::Running(run) => Some(run),
            Self::Beginning | Self::Between(_) | Self::Over => None,
        }
    }
}

/// The supervision settings from launch.json. The rest of that file is large, and is read again when needed.
pub(super) struct SupervisionSettings {
    /// The restart policy, the only setting that can change: `update` triggers a reload.
    pub(super) policy: RestartPolicy,
    pub(super) auto_remove: bool,
    pub(super) is_task: bool,
    pub(super) is_build_step: bool,
    /// Close standard input when the first client that wrote to it disconnects.
    pub(super) stdin_once: bool,
    pub(super) stop_signal: i32,
    /// How long the container has to exit after its stop signal, in seconds. -1 waits forever.
    pub(super) stop_timeout: i64,
    pub(super) health_check: Option<HealthCheck>,
    pub(super) cgroup: CgroupPath,
}

impl SupervisionSettings {
    /// The time between the stop signal and SIGKILL; `None` is unlimited.
    pub(super) fn grace_period(&self) -> Option<Duration> {
        u64::try_from(self.stop_timeout).ok().map(Duration::from_secs)
    }

    pub(super) fn from_launch(launch: &Launch) -> Self {
        Self {
            policy: launch.restart,
            auto_remove: launch.auto_remove,
            is_task: launch.is_task,
            is_build_step: launch.is_build_step,
            stdin_once: launch.stdin_once,
            stop_signal: launch.stop_signal,
            stop_timeout: launch.stop_timeout,
            health_check: launch.health.clone(),
            cgroup: launch.container.cgroup.clone(),
        }
    }
}
