//! The client's standard streams and terminal.

use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};

use rustix::io::Errno;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

use crate::message::{DISPLAY_VARIABLES, Start};

/// Builds the `Start` message for a remote command from its arguments, the properties of the client's standard streams, and display
/// variables such as `TERM`.
pub(crate) fn describe(arguments: Vec<String>) -> Start {
    let read_variable = |name: &str| {
        let value = std::env::var(name).ok().or_else(|| (name == "TZ").then(system_time_zone)?)?;
        Some((name.to_owned(), value))
    };
    let device_and_inode = |fd: BorrowedFd<'_>| rustix::fs::fstat(fd).ok().map(|stat| (stat.st_dev, stat.st_ino));
    let stdout_identity = device_and_inode(io::stdout().as_fd()).filter(|(_, inode)| *inode != 0);
    Start {
        arguments,
        variables: DISPLAY_VARIABLES.into_iter().filter_map(read_variable).collect(),
        terminals: [io::stdin().is_terminal(), io::stdout().is_terminal(), io::stderr().is_terminal()],
        size: size(),
        merges_output: stdout_identity.is_some() && stdout_identity == device_and_inode(io::stderr().as_fd()),
    }
}

fn system_time_zone() -> Option<String> {
    Some(std::fs::read_link("/etc/localtime").ok()?.to_str()?.rsplit_once("zoneinfo/")?.1.to_owned())
}

/// The terminal's rows and columns, or zeros if there is no terminal.
pub(crate) fn size() -> (u16, u16) {
    let window_size =
        tcgetwinsize(io::stdout()).or_else(|_| tcgetwinsize(io::stdin())).or_else(|_| tcgetwinsize(io::stderr()));
    window_size.map_or((0, 0), |window_size| (window_size.ws_row, window_size.ws_col))
}

/// Keeps stdin in raw mode until it is dropped.
pub(crate) struct RawMode(Termios);

impl RawMode {
    pub(crate) fn enter() -> io::Result<Self> {
        let original_mode = tcgetattr(io::stdin())?;
        let mut raw_mode = original_mode.clone();
        raw_mode.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw_mode)?;
        Ok(Self(original_mode))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Ignore errors: the mode cannot be restored on a terminal that has hung up.
        tcsetattr(io::stdin(), OptionalActions::Now, &self.0).ok();
    }
}

/// An unbuffered standard stream that blocks, even if another program has set `O_NONBLOCK` on it.
pub(crate) struct Blocking<F>(pub F);

/// Retries `syscall` while it would block. It sleeps between attempts, because poll(2) does not work on terminals on macOS.
fn retry(mut syscall: impl FnMut() -> rustix::io::Result<usize>) -> io::Result<usize> {
    loop {
        match syscall() {
            Err(Errno::AGAIN) => std::thread::sleep(std::time::Duration::from_millis(5)),
            syscall_result => return Ok(syscall_result?),
        }
    }
}

impl<F: AsFd> Read for Blocking<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        retry(|| rustix::io::read(&self.0, &mut *buffer))
    }
}

impl<F: AsFd> Write for Blocking<F> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        retry(|| rustix::io::write(&self.0, data))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
