//! Runs a build subprocess and kills it when the client cancels.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus};
use std::thread;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

/// Runs a command to completion. If the other end of `cancel_fd` is closed, kills its process group.
pub(super) fn run_cancellable_command(command: &mut Command, cancel_fd: Option<&OwnedFd>) -> io::Result<ExitStatus> {
    let Some(cancel_fd) = cancel_fd else { return command.status() };
    let (exit_reader, exit_writer) = io::pipe()?;
    // Use a new process group, so that cancellation can kill all of it.
    let mut child = command.process_group(0).spawn()?;
    let process_group = Pid::from_raw(child.id().cast_signed());
    thread::scope(|scope| {
        // If the thread cannot be spawned, the process runs to completion even when cancelled.
        thread::Builder::new()
            .spawn_scoped(scope, || kill_on_cancel(process_group, cancel_fd.as_fd(), exit_reader.as_fd()))
            .ok();
        // Do not reap yet, so that the pid cannot be reused while it may still be killed.
        while waitid(Id::Pid(process_group), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) == Err(Errno::EINTR) {}
        drop(exit_writer);
    });
    child.wait()
}

/// Waits for a hangup on either descriptor, and kills the process group if it was on `cancel_fd`.
fn kill_on_cancel(process_group: Pid, cancel_fd: BorrowedFd<'_>, exit_fd: BorrowedFd<'_>) {
    // poll(2) reports a hangup even if no events are requested.
    let mut poll_fds = [cancel_fd, exit_fd].map(|fd| PollFd::new(fd, PollFlags::empty()));
    while poll(&mut poll_fds, PollTimeout::NONE) == Err(Errno::EINTR) {}
    if poll_fds[0].any().unwrap_or(true)
        && let Err(errno) = killpg(process_group, Signal::SIGKILL)
    {
        tracing::warn!(%errno, "cannot kill a cancelled build");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read;
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn cancelled_build_kills_whole_process_group() {
        let (cancel_fd, client_end) = io::pipe().unwrap();
        let cancel_fd = OwnedFd::from(cancel_fd);
        assert!(run_cancellable_command(&mut Command::new("true"), Some(&cancel_fd)).unwrap().success());
        let (mut output, input) = io::pipe().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & echo; wait"]).stdout(input);
        let running = thread::spawn(move || run_cancellable_command(&mut command, Some(&cancel_fd)));
        output.read_exact(&mut [0]).unwrap();
        drop(client_end);
        assert_eq!(running.join().unwrap().unwrap().signal(), Some(9));
        // EOF arrives only once every process that holds the pipe has exited.
        output.read_to_end(&mut Vec::new()).unwrap();
    }
}
