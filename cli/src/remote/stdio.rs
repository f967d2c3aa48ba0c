//! The standard streams of a client's command: a pty for each that is a terminal on the client, and otherwise a pipe.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::OwnedFd;

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, OptionalActions, Winsize, tcgetattr, tcsetattr, tcsetwinsize};
use skep_client::Stream;

/// Ctrl-D, twice, because the first only ends an unfinished line.
const END_OF_FILE: &[u8] = b"\x04\x04";

/// The ptys of a command.
#[derive(Default)]
pub(super) struct Terminals(Vec<OwnedFd>);

impl Terminals {
    /// Opens a pty or pipe, and returns this process's end and the child command's end.
    pub(super) fn open_stream(&mut self, is_terminal: bool, is_input: bool) -> io::Result<(File, OwnedFd)> {
        if !is_terminal {
            let (reader, writer) = io::pipe()?;
            let (reader, writer) = (OwnedFd::from(reader), OwnedFd::from(writer));
            return Ok(if is_input { (writer.into(), reader) } else { (reader.into(), writer) });
        }
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let pty_master = openpt(flags)?;
        unlockpt(&pty_master)?;
        let pty_slave = ioctl_tiocgptpeer(&pty_master, flags)?;
        // The client's terminal already echoes and translates characters. Keep canonical mode, because only that mode can signal the end of
        // input.
        let mut terminal_modes = tcgetattr(&pty_slave)?;
        terminal_modes.make_raw();
        terminal_modes.local_modes.insert(LocalModes::ICANON);
        tcsetattr(&pty_slave, OptionalActions::Now, &terminal_modes)?;
        self.0.push(pty_master.try_clone()?);
        Ok((pty_master.into(), pty_slave))
    }

    pub(super) fn resize(&self, ws_row: u16, ws_col: u16) -> io::Result<()> {
        let size = Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 };
        Ok(self.0.iter().try_for_each(|master| tcsetwinsize(master, size))?)
    }
}

/// Copies the client's stdin to the command.
pub(super) fn forward_input(stream: Stream, mut input: File) {
    match skep_client::copy(stream, &input) {
        Ok(()) if input.is_terminal() => _ = input.write_all(END_OF_FILE),
        Ok(()) => {}
        // Keep the pipe open until the command is killed. If the command saw end of file, it could store a truncated secret.
        Err(_) => std::mem::forget(input),
    }
}
