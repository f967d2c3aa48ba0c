//! The event loop that relays between the user's terminal and a container session: one poll(2) per iteration, and one
//! bounded read per source.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use skep_engine::host::streams::DetachKeys;
use skep_runtime::{Input, Output, OutputDecoder, Peer, Session};

use super::raw::{self, RawTerminal};
use super::signals::{self, DefaultAction, Signals};
use super::sink::Sink;

/// Buffer size for one read.
const READ_SIZE: usize = 16 << 10;
/// Backpressure limit: while this many bytes are queued for the terminal or the session, the client stops reading from the other of the
/// two.
const WAITING_MAX: usize = 64 << 10;
/// The error context for a failed write of output.
const WRITE_FAILED: &str = "write the container's output failed";

/// Options for relaying a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Options {
    /// The detach key sequence; `None` is Ctrl-P Ctrl-Q, and empty disables detaching.
    pub detach_keys: Option<Vec<u8>>,
    /// When to forward signals to the process.
    pub forward: Forward,
}

/// When signals to the client are forwarded to the container's process. Otherwise they have their default action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forward {
    /// Signals are always forwarded.
    Always,
    /// Forward signals unless the terminal is in raw mode, so that closing the window ends the client and not a container that was already
    /// running.
    UnlessRaw,
    /// Signals are never forwarded.
    Never,
}

/// How a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The process exited with this code.
    Exited(i32),
    /// The user detached.
    Left,
    /// This signal ended the client.
    Signalled(i32),
}

/// Copies between a session and descriptors 0, 1 and 2 of this process, until the container's process exits or the user detaches.
///
/// # Errors
/// The terminal, an output of this process, or the session failed.
pub(crate) fn relay_session(session: Session, signals: Signals, options: &Options) -> Result<End> {
    let with_keys = session.has_terminal() && session.takes_input();
    let raw_terminal = match with_keys {
        true => RawTerminal::enter_raw_mode(io::stdin().as_fd()).context("cannot set up the terminal")?,
        false => None,
    };
    let (has_terminal, reads_input) = (session.has_terminal(), session.takes_input());
    let (socket, peer) = session.into_parts();
    let mut client = Client {
        forward: match options.forward {
            Forward::Always => true,
            Forward::UnlessRaw => raw_terminal.is_none(),
            Forward::Never => false,
        },
        detach: raw_terminal.is_some().then(|| DetachKeys::new(options.detach_keys.as_deref())),
        raw: raw_terminal,
        signals,
        socket,
        peer,
        has_terminal,
        reads_input,
        decoder: OutputDecoder::default(),
        waiting: Vec::new(),
        sinks: [
            Sink::new(io::stdout().as_fd()).context(WRITE_FAILED)?,
            Sink::new(io::stderr().as_fd()).context(WRITE_FAILED)?,
        ],
        exit_code: None,
    };
    client.queue_window_size();
    client.run_loop()
}

struct Client {
    /// The raw mode guard. It is the first field, so that the terminal is restored first on drop.
    raw: Option<RawTerminal>,
    signals: Signals,
    forward: bool,
    detach: Option<DetachKeys>,
    socket: UnixStream,
    peer: Peer,
    has_terminal: bool,
    reads_input: bool,
    decoder: OutputDecoder,
    /// Bytes queued for the session.
    waiting: Vec<u8>,
    sinks: [Sink; 2],
    /// The process's exit code once it has exited; its output may still be pending.
    exit_code: Option<i32>,
}

#[derive(Debug, Clone, Copy)]
enum Source {
    Signals,
    Keys,
    Socket,
    Sink(usize),
}

impl Client {
    fn run_loop(&mut self) -> Result<End> {
        let mut buffer = vec![0; READ_SIZE];
        loop {
            for (event_source, events) in self.poll_event_sources()? {
                let session_end = match event_source {
                    Source::Signals => self.handle_pending_signals(),
                    Source::Keys => self.read_and_queue_input(&mut buffer),
                    Source::Socket => self.read_session_output(events, &mut buffer)?,
                    Source::Sink(index) => {
                        let flush_result = self.sinks[index].flush();
                        self.handle_write_result(flush_result)?;
                        None
                    }
                };
                if let Some(session_end) = session_end {
                    self.send_queued_input();
                    return Ok(session_end);
                }
            }
            self.send_queued_input();
            if let Some(exit_code) = self.exit_code
                && self.sinks.iter().all(|sink| sink.pending_bytes() == 0)
            {
                return Ok(End::Exited(exit_code));
            }
        }
    }

    fn poll_event_sources(&self) -> Result<Vec<(Source, PollFlags)>> {
        let stdin = io::stdin();
        let mut poll_entries: Vec<(Source, BorrowedFd<'_>, PollFlags)> =
            vec![(Source::Signals, self.signals.as_fd(), PollFlags::POLLIN)];
        let mut flags = PollFlags::empty();
        if self.exit_code.is_none() {
            if self.reads_input && self.waiting.len() < WAITING_MAX {
                poll_entries.push((Source::Keys, stdin.as_fd(), PollFlags::POLLIN));
            }
            flags.set(PollFlags::POLLIN, self.sinks.iter().all(|sink| sink.pending_bytes() < WAITING_MAX));
            flags.set(PollFlags::POLLOUT, !self.waiting.is_empty());
        }
        if !flags.is_empty() {
            poll_entries.push((Source::Socket, self.socket.as_fd(), flags));
        }
        for (index, sink) in self.sinks.iter().enumerate() {
            poll_entries.extend(sink.fd_awaiting_writability().map(|fd| (Source::Sink(index), fd, PollFlags::POLLOUT)));
        }
        let mut fds: Vec<PollFd<'_>> = poll_entries.iter().map(|(_, fd, flags)| PollFd::new(*fd, *flags)).collect();
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno).context("poll failed"),
        }
        let events = fds.iter().map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        Ok(poll_entries
            .iter()
            .map(|(event_source, ..)| *event_source)
            .zip(events)
            .filter(|(_, events)| !events.is_empty())
            .collect())
    }

    /// Forwards signals, or performs their default action.
    fn handle_pending_signals(&mut self) -> Option<End> {
        while let Some(signal) = self.signals.next_pending_signal() {
            if signal == Signal::SIGCONT as i32 {
                self.on_resume();
            }
            if signal == Signal::SIGWINCH as i32 && self.has_terminal {
                self.queue_window_size();
            } else if let Some(exit_code) = self.exit_code {
                // The process has exited; only its output remains to be written.
                if signals::default_action(signal) == DefaultAction::End {
                    return Some(End::Exited(exit_code));
                }
            } else if self.forward {
                if let Err(error) = self.peer.signal(signal) {
                    tracing::debug!(%error, signal, "cannot forward the signal");
                }
            } else {
                match signals::default_action(signal) {
                    DefaultAction::Nothing => {}
                    DefaultAction::Stop => self.suspend_process(),
                    DefaultAction::End => return Some(End::Signalled(signal)),
                }
            }
        }
        None
    }

    /// Suspends this process, handing the terminal back to the shell until it resumes.
    fn suspend_process(&self) {
        self.raw.iter().for_each(RawTerminal::restore_previous_mode);
        signals::suspend_until_sigcont();
    }

    /// Handles SIGCONT: the shell has used the terminal while this process was stopped.
    fn on_resume(&mut self) {
        if let Some(raw_terminal) = &self.raw
            && let Err(error) = raw_terminal.make_raw()
        {
            tracing::debug!(%error, "cannot put the terminal back into raw mode");
        }
        self.queue_window_size();
    }

    fn read_and_queue_input(&mut self, buffer: &mut [u8]) -> Option<End> {
        // Bypass the buffer of `Stdin`.
        let count = match rustix::io::read(io::stdin(), &mut *buffer) {
            Ok(count) => count,
            Err(rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => return None,
            // Treat a terminal hangup as EOF.
            Err(_) => 0,
        };
        if count == 0 {
            self.reads_input = false;
            Input::EndOfStdin.encode(&mut self.waiting);
            return None;
        }
        let (bytes, should_detach) = match &mut self.detach {
            Some(detach_keys) => detach_keys.scan_input(&buffer[..count]),
            None => (buffer[..count].to_vec(), false),
        };
        Input::Stdin(&bytes).encode(&mut self.waiting);
        if should_detach {
            Input::Leave.encode(&mut self.waiting);
            return Some(End::Left);
        }
        None
    }

    fn read_session_output(&mut self, events: PollFlags, buffer: &mut [u8]) -> Result<Option<End>> {
        if !events.intersects(PollFlags::POLLIN | PollFlags::POLLHUP | PollFlags::POLLERR) {
            return Ok(None);
        }
        let count = match self.socket.read(buffer) {
            Ok(count) => count,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                return Ok(None);
            }
            Err(_) => 0,
        };
        if count == 0 {
            // The loss of a process on another host is detected only once both directions are shut down.
            self.socket.shutdown(Shutdown::Both).ok();
            self.exit_code = Some(self.peer.after_hang_up()?);
            return Ok(None);
        }
        self.decoder.push(&buffer[..count]);
        while let Some(output) = self.decoder.decode()? {
            match output {
                Output::Stdout(bytes) => {
                    let write_result = self.sinks[0].write(&bytes);
                    self.handle_write_result(write_result)?;
                }
                Output::Stderr(bytes) => {
                    let write_result = self.sinks[1].write(&bytes);
                    self.handle_write_result(write_result)?;
                }
                Output::Ended(exit_code) => self.exit_code = Some(exit_code),
            }
        }
        Ok(None)
    }

    /// A closed output ends the client. The session is notified, so that the process ends as it would on a broken pipe.
    fn handle_write_result(&mut self, write_result: io::Result<()>) -> Result<()> {
        if write_result.is_err() {
            Input::EndOfOutput.encode(&mut self.waiting);
            self.send_queued_input();
        }
        write_result.context(WRITE_FAILED)
    }

    fn queue_window_size(&mut self) {
        if let Some((rows, columns)) = raw::terminal_size().filter(|_| self.has_terminal) {
            Input::Window { rows, columns }.encode(&mut self.waiting);
        }
    }

    /// Sends as much queued input as the socket accepts.
    fn send_queued_input(&mut self) {
        let mut bytes_sent = 0;
        while bytes_sent < self.waiting.len() {
            match self.socket.write(&self.waiting[bytes_sent..]) {
                Ok(count) => bytes_sent += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // The process has exited; its remaining output is read next.
                Err(_) => {
                    bytes_sent = self.waiting.len();
                    self.reads_input = false;
                }
            }
        }
        self.waiting.drain(..bytes_sent);
    }
}
