//! Terminal ioctls, see ioctl_tty(2).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use super::{check_syscall_result, take_fd_ownership};

/// Lets the slave of a new pseudo-terminal be opened.
pub(crate) fn unlock_pty_slave(pty_master: BorrowedFd<'_>) -> io::Result<()> {
    let lock_flag: libc::c_int = 0;
    check_syscall_result(
        // SAFETY: TIOCSPTLCK reads one int, which outlives the call.
        unsafe { libc::ioctl(pty_master.as_raw_fd(), libc::TIOCSPTLCK, &raw const lock_flag) }.into(),
    )?;
    Ok(())
}

/// Opens a pseudo-terminal's slave through its master, not by path; close-on-exec, and not as the controlling terminal.
pub(crate) fn open_slave(pty_master: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: TIOCGPTPEER takes an integer and touches no memory of this process.
    let slave_fd =
        check_syscall_result(unsafe { libc::ioctl(pty_master.as_raw_fd(), libc::TIOCGPTPEER, flags) }.into())?;
    Ok(take_fd_ownership(slave_fd as i32))
}

/// Makes a terminal the controlling terminal. This process must be the session leader.
pub(crate) fn set_controlling_terminal(terminal: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: TIOCSCTTY takes an integer.
    check_syscall_result(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSCTTY, 0) }.into())?;
    Ok(())
}

/// Sets the size of a terminal, in characters.
pub(crate) fn set_size(terminal: BorrowedFd<'_>, rows: u16, columns: u16) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads a struct winsize, which outlives the call.
    check_syscall_result(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) }.into())?;
    Ok(())
}
