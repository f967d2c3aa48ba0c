//! Opens and creates the entries of one directory, without following symbolic links.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{self, FileType, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use skep_common::confined::descriptor_path;

use crate::error::{Context, Error, Result, invalid_data};

const PRIVATE: Mode = Mode::RUSR.union(Mode::WUSR);

/// A file that is neither regular nor a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Special {
    Symlink(ByteBuf),
    CharacterDevice(u64),
    BlockDevice(u64),
    Fifo,
    Socket,
}

/// A descriptor, usually `O_PATH`, and the status at the time it was opened. Later renames do not affect it.
pub(crate) struct Inode {
    pub(crate) handle: File,
    pub(crate) status: Metadata,
}

impl Inode {
    pub(crate) fn new(handle: File) -> io::Result<Self> {
        Ok(Self { status: handle.metadata()?, handle })
    }

    pub(crate) fn open(directory: &File, name: &OsStr) -> io::Result<Self> {
        Self::new(open_at(directory, name, OFlags::PATH)?)
    }

    pub(crate) fn open_for_reading(&self) -> io::Result<File> {
        match self.reopen(OFlags::RDONLY | OFlags::NOATIME) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => self.reopen(OFlags::RDONLY),
            open_result => open_result,
        }
    }

    pub(crate) fn open_for_writing(&self) -> io::Result<File> {
        self.reopen(OFlags::RDWR)
    }

    fn reopen(&self, flags: OFlags) -> io::Result<File> {
        if !self.status.is_file() {
            return Err(invalid_data("it is not a regular file"));
        }
        Ok(fs::open(descriptor_path(&self.handle), flags | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    /// Describes the inode if it is a special file, such as a symlink or a device; `None` for a regular file or a directory.
    pub(crate) fn special(&self) -> io::Result<Option<Special>> {
        Ok(Some(match FileType::from_raw_mode(self.status.mode()) {
            FileType::RegularFile | FileType::Directory => return Ok(None),
            FileType::Symlink => Special::Symlink(fs::readlinkat(&self.handle, "", Vec::new())?.into_bytes().into()),
            FileType::CharacterDevice => Special::CharacterDevice(self.status.rdev()),
            FileType::BlockDevice => Special::BlockDevice(self.status.rdev()),
            FileType::Fifo => Special::Fifo,
            FileType::Socket => Special::Socket,
            FileType::Unknown => return Err(invalid_data("its file type is unknown")),
        }))
    }

    pub(crate) fn id(&self) -> (u64, u64) {
        (self.status.dev(), self.status.ino())
    }

    /// Fails if the file was modified since it was opened.
    pub(crate) fn check_unchanged(&self, path: &Path) -> Result<()> {
        let version_of = |status: &Metadata| (status.len(), status.mtime(), status.mtime_nsec());
        let current_metadata = self.handle.metadata().context("read", path)?;
        if version_of(&current_metadata) == version_of(&self.status) { Ok(()) } else { Err(Error::changed(path)) }
    }
}

fn open_at(directory: &File, name: &OsStr, flags: OFlags) -> io::Result<File> {
    Ok(fs::openat(directory, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, PRIVATE)?.into())
}

/// Opens a tree's root. Its path comes from the caller, and is trusted.
pub(crate) fn open_root(path: &Path) -> Result<File> {
    fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).map(File::from).context("open", path)
}

/// Opens a tree's root, after creating it if it is missing.
pub(crate) fn create_root(path: &Path) -> Result<File> {
    match fs::mkdir(path, Mode::from_raw_mode(0o755)) {
        Ok(()) | Err(Errno::EXIST) => open_root(path),
        Err(error) => Err(error).context("create", path),
    }
}

pub(crate) fn create_empty_root(path: &Path) -> Result<File> {
    let root = create_root(path)?;
    if !list_descending(&root).context("list", path)?.is_empty() {
        return Err(Error::new(format!("cannot write to {path:?}: the directory is not empty")));
    }
    Ok(root)
}

/// Makes a whole tree durable. One `syncfs` is much faster than an `fsync` for each file.
pub(crate) fn sync_file_system(path: &Path) -> Result<()> {
    let root = open_root(path)?;
    fs::syncfs(&root).context("flush", path)?;
    // Before Linux 5.8, `syncfs` does not report a failed file system; only this `fsync` does.
    root.sync_all().context("flush", path)
}

pub(crate) fn open_directory(directory: &File, name: &OsStr) -> io::Result<File> {
    open_at(directory, name, OFlags::DIRECTORY)
}

pub(crate) fn create_file(directory: &File, name: &OsStr) -> io::Result<File> {
    open_at(directory, name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)
}

pub(crate) fn create_special(directory: &File, name: &OsStr, special_file: &Special) -> io::Result<Inode> {
    let mknod = |kind, device| fs::mknodat(directory, name, kind, PRIVATE, device);
    match special_file {
        Special::Symlink(target) => fs::symlinkat(target.as_slice(), directory, name),
        Special::CharacterDevice(device) => mknod(FileType::CharacterDevice, *device),
        Special::BlockDevice(device) => mknod(FileType::BlockDevice, *device),
        Special::Fifo => mknod(FileType::Fifo, 0),
        Special::Socket => mknod(FileType::Socket, 0),
    }?;
    Inode::open(directory, name)
}

/// The names in a directory, sorted so that `pop` returns the first.
pub(crate) fn list_descending(directory: &File) -> io::Result<Vec<OsString>> {
    let mut entry_names = Vec::new();
    for entry in fs::Dir::new(open_directory(directory, OsStr::new("."))?)? {
        match entry?.file_name().to_bytes() {
            b"." | b".." => {}
            name => entry_names.push(OsStr::from_bytes(name).to_owned()),
        }
    }
    entry_names.sort_unstable_by(|left, right| right.cmp(left));
    // A concurrent rename can make a name appear twice.
    entry_names.dedup();
    Ok(entry_names)
}

/// Turns the errors that mean "removed or replaced" into `None`.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}
