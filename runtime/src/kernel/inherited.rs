//! Resets the state that a process inherits from the command that started it: limits, priorities, keyrings, open files.
//!
//! Docker's containers inherit this state from its systemd service. skep sets the same values, so a container behaves
//! the same whether a shell, a cron job or the swarm agent starts it.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use nix::sys::sysinfo::sysinfo;

use super::error::{KernelError, ProcessError};
use super::pre_exec::setup_error;
use super::sys;
use crate::kernel::sys::schedule::{self, Scheduling};

/// The default soft and hard limits.
const DEFAULT_RLIMITS: [(Resource, u64, u64); 15] = [
    (Resource::RLIMIT_AS, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_CORE, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_CPU, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_DATA, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_FSIZE, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_LOCKS, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_MEMLOCK, 8 << 20, 8 << 20),
    (Resource::RLIMIT_MSGQUEUE, 819_200, 819_200),
    (Resource::RLIMIT_NICE, 0, 0),
    (Resource::RLIMIT_NOFILE, 1024, 524_288),
    (Resource::RLIMIT_NPROC, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_RSS, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_RTPRIO, 0, 0),
    (Resource::RLIMIT_RTTIME, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_STACK, 8 << 20, RLIM_INFINITY),
];

/// Bytes of memory per pending signal allowed, as the kernel computes it (`set_max_threads` in `kernel/fork.c`).
const BYTES_PER_SIGNAL: u64 = 256 << 10;

/// The default timer slack, in nanoseconds (`init_task` in the kernel's `init/init_task.c`).
const TIMER_SLACK: libc::c_ulong = 50_000;

/// The default core dump filter, see core(5).
const DEFAULT_COREDUMP_FILTER: &str = "0x33";

/// Detaches a long-lived helper from its caller: sets its name, and drops the caller's working directory, standard
/// streams and leaked descriptors, such as a lock or a pipe whose reader waits for EOF. Only `keep_fd` stays open: see
/// [`sys::close_all_but`].
///
/// # Errors
/// A system call failed.
pub(crate) fn detach_from_caller(name: &CStr, keep_fd: BorrowedFd<'_>) -> Result<(), KernelError> {
    let system_error =
        |syscall_name: &'static str| move |source: io::Error| KernelError::System { call: syscall_name, source };
    nix::sys::prctl::set_name(name).ok();
    nix::unistd::chdir("/").map_err(|errno| system_error("chdir")(errno.into()))?;
    let dev_null =
        File::options().read(true).write(true).open("/dev/null").map_err(system_error("open (of /dev/null)"))?;
    for stdio_fd in 0..3 {
        sys::dup_onto(dev_null.as_fd(), stdio_fd).map_err(system_error("dup2"))?;
    }
    drop(dev_null);
    sys::close_all_but(&[keep_fd]).map_err(system_error("close_range"))
}

/// Resets the process state, such as resource limits and the session keyring, that the container's program must not inherit. The caller is
/// already in the container's cgroups and still has its privileges.
///
/// State that the process lacks the privilege to reset is kept. For example, an unprivileged user's limits cannot be raised.
///
/// # Errors
/// The caller's keyring cannot be dropped: a container must not inherit it.
pub(super) fn reset_inherited_state() -> Result<(), ProcessError> {
    for (resource, soft_limit, hard_limit) in DEFAULT_RLIMITS {
        set_limit_best_effort(resource, soft_limit, hard_limit);
    }
    if let Ok(info) = sysinfo() {
        let max_pending_signals = info.ram_total() / BYTES_PER_SIGNAL;
        set_limit_best_effort(Resource::RLIMIT_SIGPENDING, max_pending_signals, max_pending_signals);
    }
    // Use the default scheduler and nice value. No explicit I/O priority is set, so that it follows the nice value.
    schedule::set_scheduling(&Scheduling::default()).ok();
    schedule::set_io_priority(0, 0).ok();
    schedule::reset_cpu_affinity().ok();
    schedule::set_personality(0).ok();
    nix::sys::prctl::set_timerslack(TIMER_SLACK).ok();
    nix::sys::prctl::set_thp_disable(false).ok();
    match schedule::join_new_keyring(None) {
        // The kernel has no keyrings, or an enclosing container blocks access to them.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => Ok(()),
        other => other.map_err(|error| setup_error("cannot leave the caller's session keyring", error)),
    }
}

fn set_limit_best_effort(resource: Resource, soft_limit: u64, hard_limit: u64) {
    if setrlimit(resource, soft_limit, hard_limit).is_err()
        && let Ok((_, current_hard)) = getrlimit(resource)
    {
        let hard_limit = hard_limit.min(current_hard);
        setrlimit(resource, soft_limit.min(hard_limit), hard_limit).ok();
    }
}

/// Restores the default core dump filter, through a trusted `/proc`. A kernel without core dumps lacks the file.
pub(super) fn reset_coredump_filter() {
    std::fs::write("/proc/self/coredump_filter", DEFAULT_COREDUMP_FILTER).ok();
}

/// Sets this process's OOM score adjustment (0 by default). `/proc` must be trustworthy.
///
/// # Errors
/// The requested score cannot be set.
pub(crate) fn set_oom_score(requested_score: Option<i32>) -> Result<(), ProcessError> {
    let score = requested_score.unwrap_or(0);
    let write_result: io::Result<()> = std::fs::write("/proc/self/oom_score_adj", score.to_string());
    match write_result {
        // Lowering the score below the inherited one needs a privilege.
        Err(_) if requested_score.is_none() => Ok(()),
        other => other.map_err(|error| setup_error(&format!("cannot set the out-of-memory score to {score}"), error)),
    }
}
