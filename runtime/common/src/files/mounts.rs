//! Finds the mounts in a directory tree. Device numbers cannot: a bind mount shares its file system's, and a btrfs subvolume has another.

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::Mode;

use super::{FileError, parent_of};

const MOUNT_TABLE: &str = "/proc/thread-self/mountinfo";
const ENTRY_FLAGS: OFlag = OFlag::O_PATH.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Opens an entry of `directory` with `O_PATH`, without following a symbolic link. Returns `None` if it is a mount point.
///
/// # Errors
/// The entry cannot be opened, or the kernel is older than 5.6 and /proc is not mounted.
pub fn open_unless_mounted(directory: BorrowedFd<'_>, name: &OsStr) -> io::Result<Option<OwnedFd>> {
    match openat2(directory, name, OpenHow::new().flags(ENTRY_FLAGS).resolve(ResolveFlag::RESOLVE_NO_XDEV)) {
        Err(Errno::EXDEV) => Ok(None),
        // Older seccomp profiles answer an unknown system call with EPERM.
        Err(Errno::ENOSYS | Errno::EPERM) => open_and_compare_mount_ids(directory, name),
        open_result => Ok(Some(open_result?)),
    }
}

/// [`open_unless_mounted`] for kernels without openat2(2).
pub(super) fn open_and_compare_mount_ids(directory: BorrowedFd<'_>, name: &OsStr) -> io::Result<Option<OwnedFd>> {
    let entry = openat(directory, name, ENTRY_FLAGS, Mode::empty())?;
    Ok((mount_id(&entry)? == mount_id(directory)?).then_some(entry))
}

/// The mountinfo ID of the mount through which a file was opened.
///
/// # Errors
/// /proc cannot be read. The error is never `NotFound`, which a caller would take for a missing file.
pub fn mount_id(file: impl AsFd) -> io::Result<u64> {
    let path = format!("/proc/thread-self/fdinfo/{}", file.as_fd().as_raw_fd());
    let text = fs::read_to_string(&path).map_err(|error| io::Error::other(format!("cannot read {path}: {error}")))?;
    let id = text.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| io::Error::other(format!("{path} has no mount ID")))
}

/// The calling thread's mount points at or below `path`, in the order of the mount table. The mounted file systems are not accessed,
/// and a symbolic link at `path` itself is not followed.
///
/// # Errors
/// The path cannot be resolved, or the mount table cannot be read.
pub fn mounts_in_tree(path: &Path) -> Result<Vec<PathBuf>, FileError> {
    let resolved_path = match path.file_name() {
        Some(name) => fs::canonicalize(parent_of(path)).map(|parent| parent.join(name)),
        None => fs::canonicalize(path),
    };
    let root = match resolved_path {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        resolved_path => resolved_path.map_err(FileError::context("resolve", path))?,
    };
    // Read the mount table as bytes, so that one mount point that is not UTF-8 does not make the whole table unreadable.
    let mount_table = fs::read(MOUNT_TABLE).map_err(FileError::context("read", MOUNT_TABLE))?;
    let fields = mount_table.split(|byte| *byte == b'\n').filter_map(|line| line.split(|byte| *byte == b' ').nth(4));
    Ok(fields.map(unescape_mount_path).filter(|mount_point| mount_point.starts_with(&root)).collect())
}

/// Decodes the octal escapes of a path in the mount table.
pub fn unescape_mount_path(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    while let Some((&first_byte, rest)) = field.split_first() {
        let octal_digits = rest.get(..3).filter(|_| first_byte == b'\\');
        let escaped_byte =
            octal_digits.and_then(|octal_digits| u8::from_str_radix(str::from_utf8(octal_digits).ok()?, 8).ok());
        bytes.push(escaped_byte.unwrap_or(first_byte));
        field = if escaped_byte.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}
