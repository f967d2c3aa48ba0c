//! Creates pseudo-terminals inside a container.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, fstat, makedev};
use nix::sys::statfs::{DEVPTS_SUPER_MAGIC, fstatfs};

use super::walk::{Links, Missing, Root, descriptor_path, file_type_of};
use crate::kernel::sys::terminal;

/// Opens a new pair (master, slave) in this process' `/dev/pts`.
///
/// In a running container, its root user may have replaced these files. So the device and its file system are checked, and the slave is
/// opened from the master, not by path (CVE-2025-52565).
pub(crate) fn open_pair(size: Option<(u16, u16)>) -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    // Opening a device that is not a terminal may have side effects, so inspect it through `O_PATH` first.
    let path_flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let path_fd = open("/dev/pts/ptmx", path_flags, Mode::empty())?;
    let status = fstat(&path_fd)?;
    let is_char_device = file_type_of(&status) == SFlag::S_IFCHR;
    let file_system = fstatfs(&path_fd)?.filesystem_type();
    if !is_char_device || status.st_rdev != makedev(5, 2) || file_system != DEVPTS_SUPER_MAGIC {
        return Err(io::Error::other("/dev/pts/ptmx is not a terminal multiplexer"));
    }
    let pty_master = open("/dev/pts/ptmx", flags, Mode::empty())?;
    let master_stat = fstat(&pty_master)?;
    if master_stat.st_rdev != status.st_rdev || master_stat.st_dev != status.st_dev {
        return Err(io::Error::other("/dev/pts/ptmx was replaced"));
    }
    terminal::unlock_pty_slave(pty_master.as_fd())?;
    let pty_slave = terminal::open_slave(pty_master.as_fd())?;
    if let Some((rows, columns)) = size {
        terminal::set_size(pty_master.as_fd(), rows, columns)?;
    }
    Ok((pty_master, pty_slave))
}

/// Bind-mounts the terminal at `/dev/console` in this process's root.
pub(crate) fn bind_console(pty_slave: &OwnedFd) -> io::Result<()> {
    let console_fd = Root::open(Path::new("/"))?.resolve_path("/dev/console", Links::Refuse, Missing::MakeFile)?;
    let (source, target) = (descriptor_path(pty_slave), descriptor_path(&console_fd));
    mount(Some(source.as_str()), target.as_str(), None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(())
}
