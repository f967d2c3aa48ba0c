//! The new mount API: detached mounts and their attributes. It needs Linux 5.2, 5.12 for mount_setattr, and 5.15 for
//! peer groups. Everything else uses mount(2), which works on every kernel.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};

use super::{check_syscall_result, take_fd_ownership};

/// Clones the mount at a host path, optionally recursively.
pub(crate) fn clone_tree(source: &CStr, recursive: bool) -> io::Result<OwnedFd> {
    let mut flags = libc::OPEN_TREE_CLONE | libc::O_CLOEXEC as libc::c_uint;
    if recursive {
        flags |= libc::AT_RECURSIVE as libc::c_uint;
    }
    // SAFETY: open_tree(2) reads a NUL-terminated path.
    let tree_fd =
        check_syscall_result(unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), flags) })?;
    Ok(take_fd_ownership(tree_fd as i32))
}

/// Attaches a detached mount from [`clone_tree`] at `target`.
pub(crate) fn attach_detached_mount(mount_fd: BorrowedFd<'_>, target: &CString) -> io::Result<()> {
    move_mount(mount_fd.as_raw_fd(), (libc::AT_FDCWD, target.as_c_str()), libc::MOVE_MOUNT_F_EMPTY_PATH)
}

const SET_GROUP: libc::c_uint =
    libc::MOVE_MOUNT_SET_GROUP | libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;

/// Whether this kernel supports [`join_peer_group`] (Linux 5.15 and later).
pub(crate) fn supports_peer_group_join() -> bool {
    // With two invalid descriptors, the kernel returns EBADF only after it has accepted the flags.
    move_mount(-1, (-1, c""), SET_GROUP).is_err_and(|error| error.raw_os_error() == Some(libc::EBADF))
}

/// Adds a private mount to the peer group of another mount of the same files, which may be in another namespace. From
/// then on, submounts propagate between them.
pub(crate) fn join_peer_group(mount: BorrowedFd<'_>, peer_mount: BorrowedFd<'_>) -> io::Result<()> {
    move_mount(peer_mount.as_raw_fd(), (mount.as_raw_fd(), c""), SET_GROUP)
}

fn move_mount(source_fd: RawFd, (directory, path): (RawFd, &CStr), flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: move_mount(2) reads two NUL-terminated paths.
    let return_code =
        unsafe { libc::syscall(libc::SYS_move_mount, source_fd, c"".as_ptr(), directory, path.as_ptr(), flags) };
    check_syscall_result(return_code)?;
    Ok(())
}

/// Sets and clears `MOUNT_ATTR_…` flags on a mount and, with `recursive`, on all its submounts. `MOUNT_ATTR_IDMAP` needs `user_namespace`,
/// the user namespace that maps the files' owners.
pub(crate) fn set_attributes(
    mount: BorrowedFd<'_>,
    recursive: bool,
    (flags_to_set, flags_to_clear): (u64, u64),
    user_namespace: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: flags_to_set,
        attr_clr: flags_to_clear,
        propagation: 0,
        userns_fd: user_namespace.map_or(0, |fd| fd.as_raw_fd() as u64),
    };
    let mut flags = libc::AT_EMPTY_PATH;
    if recursive {
        flags |= libc::AT_RECURSIVE;
    }
    // SAFETY: mount_setattr(2) reads an empty path and a structure of the size passed.
    let return_code = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            flags,
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    check_syscall_result(return_code)?;
    Ok(())
}
