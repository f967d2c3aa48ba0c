//! The fence: a process that kills a container when a timer expires or its shim dies. It never uses the disk.
//!
//! Where possible, the fence (watchdog) process is PID 1 of a PID namespace that contains the container's, so the kernel kills the
//! container if the fence is killed. `PR_SET_PDEATHSIG` on the container's process would be unreliable, because the kernel clears it when
//! the process changes its user or SELinux domain. The container keeps a separate PID 1 and cannot see the fence.
//!
//! The fence (watchdog) process runs outside the container's cgroups, so it can still kill a paused container. Under cgroup v1, a frozen
//! process that receives SIGKILL exits only once it is thawed, but it runs no more code.

use std::io::{self, PipeWriter, Read};
use std::os::fd::{AsFd, BorrowedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use skep_common::procfs::ProcessStat;

use super::cgroup::Paths;
use super::process::{self, ProcessId};
use super::sys::{self, Fork};

const EXIT_CODE_KILLED: i32 = 128 + libc::SIGKILL;

/// Forks, and turns the calling process into the watchdog that kills the container when `timer` expires. The caller must be a child of the
/// shim and PID 1 of a new PID namespace. This function returns only in the forked child, which is PID 1 of a nested namespace; the
/// watchdog exits with that child's exit code.
pub(super) fn enclose(timer: BorrowedFd<'_>) -> io::Result<()> {
    // If the shim died before the parent-death signal was set, the program is never started.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    let sigchld_mask = SigSet::from(Signal::SIGCHLD);
    sigchld_mask.thread_block()?;
    let sigchld_fd = SignalFd::with_flags(&sigchld_mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let (mut ready_reader, ready_writer) = io::pipe()?;
    unshare(CloneFlags::CLONE_NEWPID)?;
    let Fork::Parent(child) = sys::fork()? else {
        // Wait until the fence process has closed its descriptors. Before Linux 5.9 it finds them in /proc, which this process is about to
        // replace.
        drop(ready_writer);
        ready_reader.read_to_end(&mut Vec::new())?;
        nix::unistd::setsid()?;
        return Ok(());
    };
    if detach(timer, sigchld_fd.as_fd()).is_ok() {
        while !wait_for_either(timer, sigchld_fd.as_fd()) {
            sigchld_fd.read_signal().ok();
            if let Ok(Some((_, exit_code))) = process::try_reap_child(Some(child)) {
                sys::exit_now(exit_code);
            }
        }
    }
    sys::exit_now(EXIT_CODE_KILLED)
}

/// The PID of the container's first process, found as the only child of the fence: the watchdog process that kills the container when its
/// timer expires or its shim dies.
pub(super) fn find_enclosed(fence_pid: i32) -> Option<i32> {
    let mut pids = std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.find(|pid| ProcessStat::of(*pid).is_some_and(|stat| stat.parent == fence_pid))
}

/// A separate watchdog process that kills a container when a timer expires or the shim dies. It is used if the container is not nested in a
/// watchdog's PID namespace, so the container survives if this process is killed. Dropping this value ends the watchdog.
pub(crate) struct ExternalFence {
    process: ProcessId,
    /// The write end of a pipe that the shim keeps open. The watchdog process detects the shim's death when the read end reaches EOF.
    _lifeline: PipeWriter,
}

impl ExternalFence {
    pub(crate) fn spawn(timer: BorrowedFd<'_>, init_process: ProcessId, cgroup: &Paths) -> io::Result<Self> {
        let (shim_exit_reader, shim_exit_writer) = io::pipe()?;
        if let Fork::Parent(pid) = sys::fork()? {
            let process = ProcessId { pid, start_time: super::start_ticks(pid).unwrap_or_default() };
            return Ok(Self { process, _lifeline: shim_exit_writer });
        }
        if detach(timer, shim_exit_reader.as_fd()).is_ok() {
            wait_for_either(timer, shim_exit_reader.as_fd());
            // If the init process has exited, the cgroup may already belong to a later run of the container.
            if init_process.is_alive() {
                kill_container(Some(init_process), Some(cgroup));
            }
        }
        sys::exit_now(0)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.process.is_alive()
    }
}

impl Drop for ExternalFence {
    fn drop(&mut self) {
        process::signal_if_alive(self.process, libc::SIGKILL).ok();
    }
}

/// Kills every process of a container, without using the disk. Killing only the init process is not enough, because the others keep running
/// while it is blocked on a disk. A rootless container may have no cgroup.
pub(crate) fn kill_container(init_process: Option<ProcessId>, cgroup: Option<&Paths>) {
    if let Some(init_process) = init_process {
        process::signal_if_alive(init_process, libc::SIGKILL).ok();
    }
    if let Some(cgroup) = cgroup {
        cgroup.freeze_and_kill().ok();
    }
}

/// Closes every descriptor except `timer` and `event`, including the container's standard streams.
fn detach(timer: BorrowedFd<'_>, event: BorrowedFd<'_>) -> io::Result<()> {
    prctl::set_name(c"skep-fence")?;
    (0..3).try_for_each(|stdio_fd| sys::dup_onto(event, stdio_fd))?;
    sys::close_all_but(&[timer, event])?;
    // Lock the used pages in memory, because the executable may be on the disk that hangs. This fails without the required privilege.
    sys::lock_used_pages().ok();
    Ok(())
}

/// Waits for `timer` or `event`, and returns whether the timer has expired.
fn wait_for_either(timer: BorrowedFd<'_>, event: BorrowedFd<'_>) -> bool {
    let mut fds = [timer, event].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    while poll(&mut fds, PollTimeout::NONE) == Err(nix::Error::EINTR) {}
    fds[0].any() != Some(false)
}
