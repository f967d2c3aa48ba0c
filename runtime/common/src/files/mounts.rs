//! Reads the mount table, and finds the mounts in a directory tree. Device numbers cannot do that: a bind mount shares its file system's,
//! and a btrfs subvolume has another.

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::Mode;

use super::{FileError, parent_of};

/// The calling thread's directory in /proc. A thread can have a mount namespace of its own.
pub const THIS_THREAD: &str = "/proc/thread-self";
const ENTRY_FLAGS: OFlag = OFlag::O_PATH.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// A line of proc_pid_mountinfo(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountEntry {
    /// The ID that [`mount_id`] returns for the mount's files.
    pub id: u64,
    /// The ID of the mount that contains the mount point.
    pub parent_id: u64,
    /// The mount point.
    pub point: PathBuf,
    /// Whether the mount is in a peer group.
    pub is_shared: bool,
    /// The file system's type.
    pub fs_type: String,
    /// The file system's options, separated by commas.
    pub fs_options: String,
}

impl MountEntry {
    /// Parses a line. It is bytes, because a mount point need not be UTF-8.
    pub fn parse(line: &[u8]) -> Option<Self> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [id, parent_id, _, _, point, _, rest @ ..] = fields.as_slice() else { return None };
        let (tags, rest) = rest.split_at(rest.iter().position(|field| *field == b"-")?);
        let [_, fs_type, _, fs_options, ..] = rest else { return None };
        Some(Self {
            id: str::from_utf8(id).ok()?.parse().ok()?,
            parent_id: str::from_utf8(parent_id).ok()?.parse().ok()?,
            point: unescape_mount_path(point),
            is_shared: tags.iter().any(|tag| tag.starts_with(b"shared:")),
            fs_type: String::from_utf8_lossy(fs_type).into_owned(),
            fs_options: String::from_utf8_lossy(fs_options).into_owned(),
        })
    }
}

/// The mounts of the process or thread with this directory in /proc.
///
/// # Errors
/// The mount table cannot be read.
pub fn read_mount_table(proc_dir: impl AsRef<Path>) -> Result<Vec<MountEntry>, FileError> {
    let path = proc_dir.as_ref().join("mountinfo");
    let table = fs::read(&path).map_err(FileError::context("read", &path))?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(MountEntry::parse).collect())
}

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
    let mount_points = read_mount_table(THIS_THREAD)?.into_iter().map(|mount| mount.point);
    Ok(mount_points.filter(|mount_point| mount_point.starts_with(&root)).collect())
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_parser_detects_shared_mounts() {
        let entry = |line: &[u8]| MountEntry::parse(line).map(|entry| (entry.id, entry.point, entry.is_shared));
        assert_eq!(
            entry(b"36 35 98:0 /x /a\\040b rw shared:1 master:2 - ext4 /dev/x rw"),
            Some((36, "/a b".into(), true))
        );
        assert_eq!(entry(b"37 35 98:0 / /a rw master:2 - ext4 shared:1 rw"), Some((37, "/a".into(), false)));
        assert_eq!(entry(b"38 35 98:0 / /a rw - ext4 /dev/x rw"), Some((38, "/a".into(), false)));
        assert_eq!(entry(b"x"), None);
    }

    #[test]
    fn mount_may_have_no_source_and_a_mount_point_that_is_not_utf8() {
        let entry = MountEntry::parse(b"38 35 0:9 / /\xfc rw - tmpfs  rw,size=4k").unwrap();
        assert_eq!(entry.point.into_os_string().into_vec(), b"/\xfc");
        assert_eq!((entry.parent_id, &*entry.fs_type, &*entry.fs_options), (35, "tmpfs", "rw,size=4k"));
    }

    #[test]
    fn mount_id_of_open_file_matches_mountinfo() {
        let id = mount_id(fs::File::open("/proc/self/status").unwrap()).unwrap();
        let found = read_mount_table(THIS_THREAD).unwrap().into_iter().find(|entry| entry.id == id);
        assert_eq!(found.unwrap().point, Path::new("/proc"));
    }

    #[test]
    fn octal_escapes_in_mount_points_are_decoded() {
        assert_eq!(unescape_mount_path(b"/a\\040b\\134c"), Path::new("/a b\\c"));
        assert_eq!(unescape_mount_path(b"/trailing\\04"), Path::new("/trailing\\04"));
    }
}
