//! Sets a file's owner, extended attributes, mode and times, in an order in which no step undoes another.
//!
//! The owner is first, because chown(2) clears file capabilities and the setuid and setgid bits. The mode follows the extended
//! attributes, because an ACL rewrites it, and because a read-only mode would forbid `user.*` attributes.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use crate::confined::descriptor_path;

/// The file to change.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    /// A file or directory that is open for reading or writing.
    Open(BorrowedFd<'a>),
    /// Any descriptor, including `O_PATH`. It needs /proc.
    Handle(BorrowedFd<'a>),
    /// A name in a directory, which is never followed if it is a symlink. Setting the mode requires `/proc`, and setting extended
    /// attributes fails with `EINVAL`.
    Entry(BorrowedFd<'a>, &'a [u8]),
    /// A file name in a directory, like `Entry`, but the mode is set directly by name, so `/proc` is not needed. That call follows
    /// symlinks, so the caller must ensure that no other process can replace the file with one.
    PrivateEntry(BorrowedFd<'a>, &'a [u8]),
}

/// The file attributes to set. The default changes nothing.
#[derive(Debug, Clone, Default)]
pub struct Changes<'a> {
    /// The user and group ID. As in chown(2), `u32::MAX` leaves that ID unchanged.
    pub owner: Option<(u32, u32)>,
    /// Extended attributes by name. `None` removes one.
    pub xattrs: Vec<(&'a [u8], Option<&'a [u8]>)>,
    /// The errors for which an extended attribute is skipped.
    pub ignored_xattr_errors: &'a [Errno],
    /// The permission bits. It must be `None` for a symlink.
    pub mode: Option<u32>,
    /// The access time, in seconds and nanoseconds since 1970.
    pub atime: Option<(i64, u32)>,
    /// The modification time, in seconds and nanoseconds since 1970.
    pub mtime: Option<(i64, u32)>,
}

/// Identifies the file attribute that [`Changes::apply`] was setting when an error occurred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Setting the file's owner and group (`chown`).
    Owner,
    /// Setting or removing the extended attribute with this name.
    Xattr(Vec<u8>),
    /// Setting the file's permission bits (`chmod`).
    Mode,
    /// Setting the file's timestamps.
    Times,
}

/// A failure of [`Changes::apply`].
#[derive(Debug)]
pub struct ApplyError {
    /// The step that failed.
    pub step: Step,
    /// The system call's error.
    pub errno: Errno,
}

impl From<ApplyError> for io::Error {
    fn from(error: ApplyError) -> Self {
        error.errno.into()
    }
}

impl Changes<'_> {
    /// Applies the changes. Call it after the last write to the file, because writing clears capabilities and changes the modification
    /// time.
    ///
    /// # Errors
    /// A system call failed. The earlier steps remain in effect.
    pub fn apply(&self, target: Target<'_>) -> Result<(), ApplyError> {
        if let Some((uid, gid)) = self.owner {
            target.set_owner(uid, gid).map_err(|errno| ApplyError { step: Step::Owner, errno })?;
        }
        for (name, value) in &self.xattrs {
            match target.set_xattr(name, *value) {
                Err(Errno::NODATA) if value.is_none() => {}
                Err(errno) if self.ignored_xattr_errors.contains(&errno) => {}
                result => result.map_err(|errno| ApplyError { step: Step::Xattr(name.to_vec()), errno })?,
            }
        }
        if let Some(mode) = self.mode {
            target
                .set_mode(Mode::from_raw_mode(mode & 0o7777))
                .map_err(|errno| ApplyError { step: Step::Mode, errno })?;
        }
        if self.atime.is_some() || self.mtime.is_some() {
            let times = Timestamps { last_access: timespec(self.atime), last_modification: timespec(self.mtime) };
            target.set_times(&times).map_err(|errno| ApplyError { step: Step::Times, errno })?;
        }
        Ok(())
    }
}

impl Target<'_> {
    fn set_owner(self, uid: u32, gid: u32) -> Result<(), Errno> {
        let uid = (uid != u32::MAX).then(|| Uid::from_raw(uid));
        let gid = (gid != u32::MAX).then(|| Gid::from_raw(gid));
        match self {
            Self::Open(fd) => fs::fchown(fd, uid, gid),
            Self::Handle(fd) => fs::chownat(fd, "", uid, gid, AtFlags::EMPTY_PATH),
            Self::Entry(parent, name) | Self::PrivateEntry(parent, name) => {
                fs::chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
            }
        }
    }

    fn set_xattr(self, name: &[u8], value: Option<&[u8]>) -> Result<(), Errno> {
        match (self, value) {
            (Self::Open(fd), Some(value)) => fs::fsetxattr(fd, name, value, XattrFlags::empty()),
            (Self::Open(fd), None) => fs::fremovexattr(fd, name),
            (Self::Handle(fd), Some(value)) => fs::setxattr(descriptor_path(&fd), name, value, XattrFlags::empty()),
            (Self::Handle(fd), None) => fs::removexattr(descriptor_path(&fd), name),
            (Self::Entry(..) | Self::PrivateEntry(..), _) => Err(Errno::INVAL),
        }
    }

    fn set_mode(self, mode: Mode) -> Result<(), Errno> {
        match self {
            Self::Open(fd) => fs::fchmod(fd, mode),
            Self::Handle(fd) => fs::chmod(descriptor_path(&fd), mode),
            Self::PrivateEntry(parent, name) => fs::chmodat(parent, name, mode, AtFlags::empty()),
            // The fchmodat system call always follows a symlink.
            Self::Entry(parent, name) => {
                let path_fd =
                    fs::openat(parent, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
                if FileType::from_raw_mode(fs::fstat(&path_fd)?.st_mode) == FileType::Symlink {
                    return Err(Errno::LOOP);
                }
                Target::Handle(path_fd.as_fd()).set_mode(mode)
            }
        }
    }

    fn set_times(self, times: &Timestamps) -> Result<(), Errno> {
        match self {
            Self::Open(fd) => fs::futimens(fd, times),
            Self::Handle(fd) => fs::utimensat(fs::CWD, descriptor_path(&fd), times, AtFlags::empty()),
            Self::Entry(parent, name) | Self::PrivateEntry(parent, name) => {
                fs::utimensat(parent, name, times, AtFlags::SYMLINK_NOFOLLOW)
            }
        }
    }
}

fn timespec(time: Option<(i64, u32)>) -> Timespec {
    match time {
        Some((seconds, nanoseconds)) => Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() },
        None => Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT },
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn setting_file_attributes_does_not_follow_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let file = File::create(directory.path().join("file")).unwrap();
        symlink("file", directory.path().join("link")).unwrap();
        let (parent, before) = (File::open(directory.path()).unwrap(), file.metadata().unwrap());
        let link = Target::Entry(parent.as_fd(), b"link");
        Changes { mtime: Some((1, 0)), ..Changes::default() }.apply(link).unwrap();
        let error = Changes { mode: Some(0o4777), ..Changes::default() }.apply(link).unwrap_err();
        assert_eq!((error.step, error.errno), (Step::Mode, Errno::LOOP));
        let after = file.metadata().unwrap();
        assert_eq!((after.mode(), after.mtime()), (before.mode(), before.mtime()));
    }
}
