//! Blocks an attached client's signals and reads them from a signalfd.
//!
//! All catchable signals are blocked, so that none kills the client before the terminal is restored. The exceptions are
//! SIGCHLD, SIGPIPE and SIGURG, which concern this process (the Docker CLI does not forward them either), and SIGTTIN
//! and SIGTTOU, with which job control stops a background process that uses the terminal.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal, kill, raise};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;

/// How often signals are polled while no event loop is running.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Signals are blocked and queued for reading, from [`Signals::block`] until this is dropped.
#[derive(Debug)]
pub(crate) struct Signals {
    waiting: SignalFd,
    before: SigSet,
}

/// A signal's default disposition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DefaultAction {
    Nothing,
    Stop,
    End,
}

impl Signals {
    /// Blocks signals from now on. Call it in a single-threaded process, before the container's process starts: signals
    /// that arrive during its start are already meant for it.
    ///
    /// # Errors
    /// No file descriptor is available for the signalfd.
    pub(crate) fn block() -> io::Result<Self> {
        Self::block_all_except(&[Signal::SIGCHLD])
    }

    /// Like [`Signals::block`], including SIGCHLD.
    pub(crate) fn block_with_sigchld() -> io::Result<Self> {
        Self::block_all_except(&[])
    }

    fn block_all_except(excluded: &[Signal]) -> io::Result<Self> {
        use Signal::{SIGPIPE, SIGTTIN, SIGTTOU, SIGURG};
        // Start from the full set: real-time signals cannot be added by name.
        let mut mask = SigSet::all();
        for excluded in excluded.iter().chain(&[SIGPIPE, SIGURG, SIGTTIN, SIGTTOU]) {
            mask.remove(*excluded);
        }
        let signal_fd = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let original_mask = mask.thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_BLOCK)?;
        Ok(Self { waiting: signal_fd, before: original_mask })
    }

    /// Waits for a signal whose default action is to terminate. Use it while there is no container process yet to forward signals to.
    pub(crate) async fn wait_for_termination(&self) -> i32 {
        loop {
            match self.next_pending_signal() {
                Some(signal) if default_action(signal) == DefaultAction::End => return signal,
                Some(_) => {}
                // Poll on a timer, because tokio has no safe API for waiting on this descriptor.
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Runs `work` with the original signal mask, because a spawned child inherits the mask.
    pub(super) fn with_signals_unblocked<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        let blocking_mask = self.before.thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_SETMASK)?;
        let result = work();
        blocking_mask.thread_set_mask()?;
        Ok(result)
    }

    /// Stops the whole process group, as Ctrl-Z does on a terminal that is not raw. If no shell could resume it, the
    /// kernel ignores this.
    pub(super) fn suspend_process_group(&self) -> io::Result<()> {
        Ok(self.with_signals_unblocked(|| kill(Pid::from_raw(0), Signal::SIGTSTP))??)
    }

    /// The number of the next pending signal.
    pub(super) fn next_pending_signal(&self) -> Option<i32> {
        self.waiting.read_signal().ok().flatten().map(|signal| signal.ssi_signo as i32)
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.waiting.as_fd()
    }
}

impl Drop for Signals {
    fn drop(&mut self) {
        // Discard pending signals. They were meant for the container's process, which has exited or which the user has detached from.
        while self.next_pending_signal().is_some() {}
        self.before.thread_set_mask().ok();
    }
}

/// The default action of a signal that is read from the signalfd.
pub(super) fn default_action(signal: i32) -> DefaultAction {
    match Signal::try_from(signal) {
        Ok(Signal::SIGWINCH | Signal::SIGCONT | Signal::SIGCHLD) => DefaultAction::Nothing,
        Ok(Signal::SIGTSTP) => DefaultAction::Stop,
        _ => DefaultAction::End,
    }
}

/// Stops this process until it gets SIGCONT.
pub(super) fn suspend_until_sigcont() {
    raise(Signal::SIGSTOP).ok();
}
