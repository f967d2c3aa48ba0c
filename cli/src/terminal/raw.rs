//! Raw mode for the user's terminal during a session, and the terminal's size.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::termios::{OptionalActions, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr};

/// A terminal in raw mode. Dropping it restores the previous mode.
#[derive(Debug)]
pub(super) struct RawTerminal {
    fd: OwnedFd,
    before: Termios,
}

impl RawTerminal {
    /// Puts a terminal into raw mode; returns `None` if `fd` is not a terminal.
    pub(super) fn enter_raw_mode(fd: BorrowedFd<'_>) -> io::Result<Option<Self>> {
        if !isatty(fd) {
            return Ok(None);
        }
        let terminal = Self { fd: fd.try_clone_to_owned()?, before: tcgetattr(fd)? };
        terminal.make_raw()?;
        Ok(Some(terminal))
    }

    /// Enters or re-enters raw mode.
    pub(super) fn make_raw(&self) -> io::Result<()> {
        let mut raw_termios = self.before.clone();
        raw_termios.make_raw();
        tcsetattr(&self.fd, OptionalActions::Now, &raw_termios)?;
        crate::remote::set_raw_terminal(true)
    }

    /// Restores the previous mode. Errors are ignored, as a terminal that has hung up has no mode.
    pub(super) fn restore_previous_mode(&self) {
        tcsetattr(&self.fd, OptionalActions::Now, &self.before).ok();
        crate::remote::set_raw_terminal(false).ok();
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        self.restore_previous_mode();
    }
}

/// Rows and columns of the terminal on standard output, or else on standard input; `None` when neither is one.
pub(crate) fn terminal_size() -> Option<(u16, u16)> {
    window_size(io::stdout()).or_else(|| window_size(io::stdin()))
}

fn window_size(fd: impl AsFd) -> Option<(u16, u16)> {
    tcgetwinsize(fd).ok().map(|size| (size.ws_row, size.ws_col)).filter(|(rows, columns)| *rows > 0 && *columns > 0)
}
