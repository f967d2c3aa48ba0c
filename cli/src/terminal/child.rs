//! Supervises a container process that is a child of this one. It shares our standard streams, or has a pseudo-terminal
//! whose master we hold.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use rustix::termios::{Winsize, tcsetwinsize};
use skep_runtime::oci;

use super::raw::{self, RawTerminal};
use super::signals::{DefaultAction, Signals, default_action};
use super::sink::Sink;

/// Buffer size for one read.
const READ_SIZE: usize = 4096;
/// The error context for a failed write of output.
const WRITE_FAILED: &str = "cannot write the process's output";

/// Waits for a process to exit, forwarding signals and terminal input to it. Returns its exit code.
///
/// # Errors
/// Terminal I/O fails.
pub(crate) fn supervise_child(pid: i32, terminal: Option<OwnedFd>, signals: &Signals) -> Result<i32> {
    let stdin = io::stdin();
    let raw_terminal = match &terminal {
        Some(_) => RawTerminal::enter_raw_mode(stdin.as_fd()).context("cannot set up the terminal")?,
        None => None,
    };
    let mut console = terminal.map(|pty_master| Console::new(pty_master, io::stdout().as_fd())).transpose()?;
    console.iter().for_each(Console::sync_window_size);
    // The child may have exited before SIGCHLD was blocked.
    let mut exit_code = reap_children(pid)?;
    loop {
        let ready_sources = poll_event_sources(signals, console.as_ref(), stdin.as_fd(), exit_code.is_some())?;
        let had_pending_output = console.as_ref().is_some_and(Console::has_pending_output);
        if let Some(code) = exit_code.filter(|_| !had_pending_output && !ready_sources.contains(&Source::Output)) {
            drop(raw_terminal);
            return Ok(code);
        }
        for event_source in ready_sources {
            match (event_source, &mut console) {
                (Source::Signals, console) => forward_pending_signals(pid, signals, console, &mut exit_code)?,
                (Source::Keys, Some(console)) => console.read_keys(stdin.as_fd()),
                (Source::Input, Some(console)) => console.flush_input(),
                (Source::Output, Some(console)) => console.relay_process_output()?,
                (Source::Screen, Some(console)) => console.screen.flush().context(WRITE_FAILED)?,
                (_, None) => {}
            }
        }
    }
}

/// Forwards pending signals while the process is running.
fn forward_pending_signals(
    pid: i32,
    signals: &Signals,
    console: &mut Option<Console>,
    exit_code: &mut Option<i32>,
) -> Result<()> {
    while let Some(signal) = signals.next_pending_signal() {
        match Signal::try_from(signal) {
            Ok(Signal::SIGCHLD) => *exit_code = exit_code.or(reap_children(pid)?),
            Ok(Signal::SIGWINCH) if console.is_some() => console.iter().for_each(Console::sync_window_size),
            _ if exit_code.is_none() => oci::signal(pid, signal).context("cannot forward a signal")?,
            // The process has exited; only its output remains to be written.
            _ if default_action(signal) == DefaultAction::End => *console = None,
            _ => {}
        }
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Signals,
    /// The user's input is readable.
    Keys,
    /// The process's terminal is writable.
    Input,
    /// The process has written output.
    Output,
    /// The user's terminal is writable.
    Screen,
}

/// Relays between the process's terminal and the user's. Both are non-blocking: one may stay full until the other is
/// read.
struct Console {
    master: File,
    screen: Sink,
    /// Input that the process has not read yet.
    typed: Vec<u8>,
    /// The process may still produce output.
    prints: bool,
    /// The user's input is still open.
    reads: bool,
}

impl Console {
    fn new(pty_master: OwnedFd, user_output: BorrowedFd<'_>) -> Result<Self> {
        rustix::io::ioctl_fionbio(&pty_master, true).context("cannot set up the process's terminal")?;
        let user_output = Sink::new(user_output).context(WRITE_FAILED)?;
        Ok(Self { master: pty_master.into(), screen: user_output, typed: Vec::new(), prints: true, reads: true })
    }

    /// Resizes the process's terminal to match ours.
    fn sync_window_size(&self) {
        if let Some((rows, columns)) = raw::terminal_size() {
            let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
            tcsetwinsize(&self.master, size).ok();
        }
    }

    /// Whether output is queued for the user's terminal.
    fn has_pending_output(&self) -> bool {
        self.screen.pending_bytes() > 0
    }

    /// Returns the file descriptors to poll for relaying between the user's terminal and the container's pseudo-terminal. Neither is read
    /// again until its buffered data has been written to the other. If `has_exited` is true, only the process's remaining output is
    /// relayed.
    fn fds_to_poll<'a>(&'a self, stdin: BorrowedFd<'a>, has_exited: bool) -> Vec<(Source, BorrowedFd<'a>, PollFlags)> {
        let mut poll_entries = Vec::new();
        if !has_exited && !self.typed.is_empty() {
            poll_entries.push((Source::Input, self.master.as_fd(), PollFlags::POLLOUT));
        } else if !has_exited && self.reads {
            poll_entries.push((Source::Keys, stdin, PollFlags::POLLIN));
        }
        match self.screen.fd_awaiting_writability() {
            Some(output_fd) => poll_entries.push((Source::Screen, output_fd, PollFlags::POLLOUT)),
            None if self.prints => poll_entries.push((Source::Output, self.master.as_fd(), PollFlags::POLLIN)),
            None => {}
        }
        poll_entries
    }

    /// Reads the user's input and queues it for the process.
    fn read_keys(&mut self, keys: BorrowedFd<'_>) {
        let mut buffer = [0_u8; READ_SIZE];
        // Bypass `Stdin`'s buffer, whose contents poll cannot see.
        match rustix::io::read(keys, buffer.as_mut_slice()) {
            Ok(count) if count > 0 => {
                self.typed.extend_from_slice(&buffer[..count]);
                self.flush_input();
            }
            Err(rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => {}
            // Stdin has reached EOF, or its terminal has hung up.
            _ => self.reads = false,
        }
    }

    /// Writes as much pending input as the process's terminal accepts.
    fn flush_input(&mut self) {
        match self.master.write(&self.typed) {
            Ok(count) => _ = self.typed.drain(..count),
            Err(error) if is_transient_io_error(&error) => {}
            // The process's side of the pseudo-terminal has closed.
            Err(_) => (self.reads, self.typed) = (false, Vec::new()),
        }
    }

    /// Copies the process's output to the user's terminal.
    fn relay_process_output(&mut self) -> Result<()> {
        let mut buffer = [0; READ_SIZE];
        match self.master.read(&mut buffer) {
            Ok(count) if count > 0 => self.screen.write(&buffer[..count]).context(WRITE_FAILED)?,
            Err(error) if is_transient_io_error(&error) => {}
            // A pseudo-terminal returns EIO once its last user has closed it.
            _ => self.prints = false,
        }
        Ok(())
    }
}

fn is_transient_io_error(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

/// Polls for events. Once the child process has exited, this blocks only while output is queued for the user's terminal.
fn poll_event_sources(
    signals: &Signals,
    console: Option<&Console>,
    stdin: BorrowedFd<'_>,
    has_exited: bool,
) -> Result<Vec<Source>> {
    let mut poll_entries = vec![(Source::Signals, signals.as_fd(), PollFlags::POLLIN)];
    poll_entries.extend(console.into_iter().flat_map(|console| console.fds_to_poll(stdin, has_exited)));
    let mut fds: Vec<PollFd<'_>> = poll_entries.iter().map(|(_, fd, flags)| PollFd::new(*fd, *flags)).collect();
    let should_block = !has_exited || console.is_some_and(Console::has_pending_output);
    match poll(&mut fds, if should_block { PollTimeout::NONE } else { PollTimeout::ZERO }) {
        Ok(_) | Err(Errno::EINTR) => {}
        Err(errno) => return Err(errno).context("poll failed"),
    }
    let ready_entries = poll_entries.iter().zip(&fds).filter(|(_, fd)| fd.any().unwrap_or(false));
    Ok(ready_entries.map(|((source, ..), _)| *source).collect())
}

/// The process's exit code, if it has exited. Also reaps orphans that were reparented to this process.
fn reap_children(pid: i32) -> Result<Option<i32>> {
    let mut exit_code = None;
    while let Some((child, code)) = oci::reap(None).context("cannot wait for the process")? {
        if child == pid {
            exit_code = Some(code);
        }
    }
    Ok(exit_code)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rustix::fs::{Mode, OFlags, open};
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};

    use super::*;

    /// Both ends of a pseudo-terminal that passes bytes through unchanged.
    fn terminal() -> (OwnedFd, File) {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let program = open(&name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()).unwrap();
        let mut mode = tcgetattr(&program).unwrap();
        mode.make_raw();
        tcsetattr(&program, OptionalActions::Now, &mode).unwrap();
        (master, program.into())
    }

    #[test]
    fn console_input_larger_than_pty_buffer_does_not_block() {
        let (master, mut program) = terminal();
        let screen = tempfile::tempfile().unwrap();
        let mut console = Console::new(master, screen.as_fd()).unwrap();
        let sources = |console: &Console| {
            let watched = console.fds_to_poll(screen.as_fd(), false);
            watched.into_iter().map(|(source, ..)| source).collect::<Vec<_>>()
        };
        let sent: Vec<u8> = (0..1_u32 << 20).map(|number| number as u8).collect();
        console.typed.clone_from(&sent);
        console.flush_input();
        // The process's output is read meanwhile; otherwise both sides would deadlock.
        assert_eq!(sources(&console), [Source::Input, Source::Output]);
        let (mut received, mut buffer) = (Vec::new(), [0; READ_SIZE]);
        while received.len() < sent.len() {
            let count = program.read(&mut buffer).unwrap();
            received.extend_from_slice(&buffer[..count]);
            console.flush_input();
        }
        assert!(received == sent);
        assert_eq!(sources(&console), [Source::Keys, Source::Output]);
    }
}
