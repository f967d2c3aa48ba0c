//! The host side of a container process's standard streams: pipes, or the master of its terminal.
//!
//! Held by the shim for the container's main process, and by the `exec` helper for the one it runs. Nothing here
//! blocks; the caller bounds pending input by checking [`HostStdio::input_is_full`] before reading more.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::unistd::pipe2;

use crate::kernel::Stdio;
use crate::kernel::sys::terminal;
use crate::logs::LogStream;

/// Bytes of pending input above which reading from the client pauses.
const STDIN_MAX: usize = 64 << 10;

/// The host's ends of a process's standard streams.
#[derive(Debug, Default)]
pub(crate) struct HostStdio {
    stdin: Option<File>,
    stdin_waiting: Vec<u8>,
    stdin_ends: bool,
    outputs: [Option<File>; 2],
    terminal: bool,
    /// A slave descriptor, kept open so that the terminal does not hang up while no program has it open, as between two
    /// services of an init.
    _slave: Option<OwnedFd>,
}

fn into_nonblocking_file(fd: OwnedFd) -> io::Result<File> {
    let flags = OFlag::from_bits_retain(fcntl(&fd, FcntlArg::F_GETFL)?);
    fcntl(&fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(File::from(fd))
}

impl HostStdio {
    /// Creates both ends of a process's standard streams.
    pub(crate) fn new(has_terminal: bool, stdin_open: bool) -> io::Result<(Self, Stdio)> {
        if has_terminal {
            return Ok((Self { terminal: true, ..Self::default() }, Stdio::Terminal));
        }
        let create_pipe = || pipe2(OFlag::O_CLOEXEC);
        let (stdout_ours, stdout) = create_pipe()?;
        let (stderr_ours, stderr) = create_pipe()?;
        let (stdin, host_stdin) = match stdin_open {
            true => create_pipe().map(|(child_end, host_end)| (Some(child_end), Some(host_end)))?,
            false => (None, None),
        };
        let streams = Self {
            stdin: host_stdin.map(into_nonblocking_file).transpose()?,
            outputs: [Some(into_nonblocking_file(stdout_ours)?), Some(into_nonblocking_file(stderr_ours)?)],
            ..Self::default()
        };
        Ok((streams, Stdio::Fds { stdin, stdout: Some(stdout), stderr: Some(stderr) }))
    }

    /// Connects the streams to the pseudo-terminal's master once it has been created.
    pub(crate) fn set_terminal(&mut self, pty_master: OwnedFd, stdin_open: bool) -> io::Result<()> {
        if stdin_open {
            self.stdin = Some(into_nonblocking_file(pty_master.try_clone()?)?);
        }
        self._slave = Some(terminal::open_slave(pty_master.as_fd())?);
        self.outputs[0] = Some(into_nonblocking_file(pty_master)?);
        Ok(())
    }

    pub(crate) fn output_fd(&self, stream: LogStream) -> Option<BorrowedFd<'_>> {
        self.outputs[stream as usize].as_ref().map(AsFd::as_fd)
    }

    /// The stdin descriptor, if input is pending.
    pub(crate) fn pending_stdin_fd(&self) -> Option<BorrowedFd<'_>> {
        self.stdin.as_ref().filter(|_| !self.stdin_waiting.is_empty()).map(AsFd::as_fd)
    }

    pub(crate) fn input_is_full(&self) -> bool {
        self.stdin.is_some() && self.stdin_waiting.len() > STDIN_MAX
    }

    /// Reads some output; `None` if none is available or the stream has ended.
    pub(crate) fn read_output(&mut self, stream: LogStream, buffer: &mut [u8]) -> Option<usize> {
        let file = self.outputs[stream as usize].as_mut()?;
        loop {
            match file.read(buffer) {
                Ok(0) => break,
                Ok(count) => return Some(count),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                Err(_) => break,
            }
        }
        self.outputs[stream as usize] = None;
        None
    }

    /// Closes the output pipes. A terminal stays open, since it also carries input.
    pub(crate) fn close_outputs(&mut self) {
        if !self.terminal {
            self.outputs = [None, None];
        }
    }

    /// Queues input for the process.
    pub(crate) fn write_stdin(&mut self, bytes: &[u8]) {
        if self.stdin.is_some() && !self.stdin_ends {
            self.stdin_waiting.extend_from_slice(bytes);
            self.flush_stdin();
        }
    }

    /// Closes stdin once pending input is written. A terminal is not closed: its EOF is a character.
    pub(crate) fn close_stdin_after_flush(&mut self) {
        if !self.terminal {
            self.stdin_ends = true;
            self.flush_stdin();
        }
    }

    /// Closes all streams after the client has gone: programs on a terminal get SIGHUP, others find their streams
    /// closed.
    pub(crate) fn close_all_streams(&mut self) {
        *self = Self { terminal: self.terminal, ..Self::default() };
    }

    pub(crate) fn flush_stdin(&mut self) {
        let Some(file) = self.stdin.as_mut() else { return };
        let mut bytes_written = 0;
        while bytes_written < self.stdin_waiting.len() {
            match file.write(&self.stdin_waiting[bytes_written..]) {
                Ok(count) => bytes_written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {
                    self.stdin_ends = true;
                    bytes_written = self.stdin_waiting.len();
                }
            }
        }
        self.stdin_waiting.drain(..bytes_written);
        if self.stdin_waiting.is_empty() {
            self.stdin_waiting = Vec::new();
            if self.stdin_ends {
                self.stdin = None;
            }
        }
    }

    /// Sets the terminal's size.
    pub(crate) fn resize(&self, rows: u16, columns: u16) -> io::Result<()> {
        match (&self.outputs[0], self.terminal) {
            (Some(pty_master), true) => crate::streams::terminal::set_size(pty_master.as_fd(), rows, columns),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use nix::pty::{OpenptyResult, openpty};

    use super::*;

    #[test]
    fn terminal_output_is_still_read_after_slave_is_closed_and_reopened() {
        let OpenptyResult { master, slave } = openpty(None, None).unwrap();
        let (mut ends, _) = HostStdio::new(true, false).unwrap();
        ends.set_terminal(master, false).unwrap();
        let mut buffer = [0; 16];
        let mut write_and_check = |program: OwnedFd, text: &str| {
            File::from(program).write_all(text.as_bytes()).unwrap();
            let count = ends.read_output(LogStream::Stdout, &mut buffer).unwrap();
            assert_eq!(&buffer[..count], text.as_bytes());
            assert_eq!(ends.read_output(LogStream::Stdout, &mut buffer), None);
            terminal::open_slave(ends.output_fd(LogStream::Stdout).unwrap()).unwrap()
        };
        let reopened = write_and_check(slave, "before");
        write_and_check(reopened, "later");
    }
}
