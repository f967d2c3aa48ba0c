//! Resizes a pseudo-terminal through its master.

use std::io;
use std::os::fd::BorrowedFd;

use crate::kernel::sys::terminal;

/// Sets the size of a pseudo-terminal, in rows and columns.
pub(crate) fn set_size(pty_master: BorrowedFd<'_>, rows: u16, columns: u16) -> io::Result<()> {
    terminal::set_size(pty_master, rows, columns)
}
