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

/// Runs a command to completion. If the other end of `wanted` is closed, kills its process group.
pub(super) fn run_cancellable_command(command: &mut Command, wanted: Option<&OwnedFd>) -> io::Result<ExitStatus> {
    let Some(wanted) = wanted else { return command.status() };
    let (over, running) = io::pipe()?;
    // What is killed is a group of its own.
    let mut program = command.process_group(0).spawn()?;
    let group = Pid::from_raw(program.id().cast_signed());
    thread::scope(|scope| {
        // Without a thread the program runs to its end, wanted or not.
        thread::Builder::new().spawn_scoped(scope, || kill_on_cancel(group, wanted.as_fd(), over.as_fd())).ok();
        // Do not reap yet, so that the pid cannot be reused while it may still be killed.
        while waitid(Id::Pid(group), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) == Err(Errno::EINTR) {}
        drop(running);
    });
    program.wait()
}

/// Waits for a hangup on either descriptor, and kills the process group if it was on `wanted`.
fn kill_on_cancel(group: Pid, wanted: BorrowedFd<'_>, over: BorrowedFd<'_>) {
    // poll(2) reports a hangup even if no events are requested.
    let mut ends = [wanted, over].map(|end| PollFd::new(end, PollFlags::empty()));
    while poll(&mut ends, PollTimeout::NONE) == Err(Errno::EINTR) {}
    if ends[0].any().unwrap_or(true)
        && let Err(errno) = killpg(group, Signal::SIGKILL)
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
    fn what_nobody_wants_any_more_ends_with_all_that_it_has_started() {
        let (wanted, wants) = io::pipe().unwrap();
        let wanted = OwnedFd::from(wanted);
        assert!(run_cancellable_command(&mut Command::new("true"), Some(&wanted)).unwrap().success());
        let (mut output, input) = io::pipe().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & echo; wait"]).stdout(input);
        let running = thread::spawn(move || run_cancellable_command(&mut command, Some(&wanted)));
        output.read_exact(&mut [0]).unwrap();
        drop(wants);
        assert_eq!(running.join().unwrap().unwrap().signal(), Some(9));
        // It ends when nobody is left who could write to it.
        output.read_to_end(&mut Vec::new()).unwrap();
    }
}
