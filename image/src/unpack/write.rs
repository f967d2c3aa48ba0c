//! Writes the entries of an archive into a tree.
//!
//! Entries are interpreted as by moby's `pkg/archive`. Ownership is set first, then xattrs, then mode: each would
//! otherwise clear the later ones. Directory mtimes are set last, once nothing more is written into them.

use std::io::{self, BufRead};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use skep_common::id_map::IdMap;
use skep_common::overlay;

use super::archive::{Archive, Entry, Kind};
use super::error::{UnpackError, display_name};
use super::tree::{self, DEPTH_MAX, Tree, WalkError};

const ENTRIES_MAX: u64 = if cfg!(test) { 10_000 } else { 4_000_000 };
const PATH_BYTES_MAX: usize = 4095;
/// Maximum total bytes of directory names, which are held in memory until unpacking ends.
const DIRECTORY_NAMES_BYTES_MAX: usize = 128 << 20;
/// Free space to leave for the rest of the system: this fraction of the file system, up to the maximum below.
const RESERVE_PART: u64 = 64;
const RESERVE_BYTES_MAX: u64 = 32 << 20;
/// Bytes written between two checks of the free space.
const SPACE_CHECK_BYTES: u64 = 16 << 20;
/// Maximum zero padding after the end of the archive: writers pad to their block size.
const PADDING_BYTES_MAX: u64 = 16 << 20;

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_MARKER: &[u8] = b".wh..wh..opq";
const AUFS_PREFIX: &[u8] = b".wh..wh.";
/// The directory in which aufs stores the targets of hard links. It is not part of the image.
const AUFS_LINKS: &[u8] = b".wh..wh.plnk";

/// Unpacks an archive into an empty directory, and returns the size of its files in bytes.
pub(crate) fn unpack(reader: impl BufRead, root: &Path) -> Result<u64, UnpackError> {
    let opening = |source| UnpackError::Write { operation: "open the root for", entry: "/".into(), source };
    let tree = Tree::open(root).map_err(opening)?;
    let mut writer = Writer {
        tree,
        owners: Owners::detect_from_id_map(),
        opaque: overlay::opaque_attribute(),
        directories: Vec::new(),
        names_bytes: 0,
        written: 0,
        next_check: 0,
    };
    let mut archive = Archive::new(reader);
    let mut entries = 0;
    while let Some(entry) = archive.next_entry()? {
        entries += 1;
        if entries > ENTRIES_MAX {
            return Err(UnpackError::Limit { reason: format!("it has more than {ENTRIES_MAX} entries") });
        }
        writer.write_entry(&mut archive, &entry)?;
    }
    archive.read_trailing_padding(PADDING_BYTES_MAX)?;
    writer.finalize_directories()
}

/// Which owner unpacked files get.
#[derive(Debug, Clone, Copy)]
enum Owners {
    /// The uid and gid in the archive.
    Named,
    /// The unpacking user, whose user namespace maps only one id.
    Caller,
}

impl Owners {
    fn detect_from_id_map() -> Self {
        if IdMap::of_users().is_single() { Self::Caller } else { Self::Named }
    }

    fn ids_for(self, entry: &Entry) -> (Option<Uid>, Option<Gid>) {
        match self {
            Self::Named => (Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid))),
            Self::Caller => (None, None),
        }
    }
}

struct Writer {
    tree: Tree,
    owners: Owners,
    /// The xattr that marks an overlayfs directory as opaque.
    opaque: &'static str,
    /// Directories and their mtimes, by path from the root.
    directories: Vec<(Vec<u8>, (i64, u32))>,
    names_bytes: usize,
    written: u64,
    next_check: u64,
}

/// Splits a name into path components; `..` is resolved lexically and may not go above the root.
pub(super) fn path_components(name: &[u8]) -> Result<Vec<&[u8]>, &'static str> {
    if name.contains(&0) {
        return Err("its name contains a zero byte");
    }
    if name.len() > PATH_BYTES_MAX {
        return Err("its name is too long");
    }
    let mut steps = Vec::new();
    for step in name.split(|byte| *byte == b'/') {
        match step {
            b"" | b"." => {}
            b".." => drop(steps.pop().ok_or("its name leads above the root")?),
            step => steps.push(step),
        }
    }
    if steps.len() > DEPTH_MAX {
        return Err("it is nested too deeply");
    }
    Ok(steps)
}

fn escape_error(name: &[u8], reason: impl Into<String>) -> UnpackError {
    UnpackError::Escape { entry: display_name(name), reason: reason.into() }
}

fn rejected_entry_error(name: &[u8], reason: impl Into<String>) -> UnpackError {
    UnpackError::Refused { entry: display_name(name), reason: reason.into() }
}

fn walk_error(name: &[u8], error: WalkError) -> UnpackError {
    match error {
        WalkError::Escape(reason) => escape_error(name, reason),
        WalkError::NotDirectory(step) => {
            rejected_entry_error(name, format!("its path component {step:?} is not a directory"))
        }
        WalkError::Missing => rejected_entry_error(name, "a directory on its way is missing"),
        WalkError::Io(source) => UnpackError::Write { operation: "walk to", entry: display_name(name), source },
    }
}

impl Writer {
    fn write_entry(&mut self, archive: &mut Archive<impl BufRead>, entry: &Entry) -> Result<(), UnpackError> {
        let path = path_components(&entry.path).map_err(|reason| escape_error(&entry.path, reason))?;
        let Some((name, parents)) = path.split_last() else {
            return self.write_root_attributes(entry);
        };
        if name.starts_with(WHITEOUT_PREFIX) {
            return self.write_whiteout(entry, parents, name);
        }
        let is_link_source = *parents == [AUFS_LINKS] && entry.kind == Kind::File;
        if !is_link_source && parents.iter().any(|step| step.starts_with(AUFS_PREFIX)) {
            return Ok(());
        }
        match entry.kind {
            Kind::Directory => self.write_directory(entry, parents, name),
            Kind::File => self.write_file(archive, entry, parents, name),
            Kind::HardLink => self.write_hard_link(entry, parents, name),
            Kind::Symlink => self.write_symlink(entry, parents, name),
            Kind::CharacterDevice | Kind::BlockDevice | Kind::Fifo => self.write_special_file(entry, parents, name),
        }
    }

    /// The entry `./`: attributes of the root itself.
    fn write_root_attributes(&mut self, entry: &Entry) -> Result<(), UnpackError> {
        if entry.kind != Kind::Directory {
            return Err(escape_error(&entry.path, "it would replace the root"));
        }
        apply_metadata(self.tree.root(), entry, self.owners)?;
        self.defer_directory_mtime(Vec::new(), entry)
    }

    fn walk_to_parent_directory(&mut self, entry: &Entry, parents: &[&[u8]]) -> Result<BorrowedFd<'_>, UnpackError> {
        self.tree.walk_to_directory(parents, true).map_err(|error| walk_error(&entry.path, error))
    }

    fn write_whiteout(&mut self, entry: &Entry, parents: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let opaque = self.opaque;
        if name == OPAQUE_MARKER {
            let parent = self.walk_to_parent_directory(entry, parents)?;
            return mark_directory_opaque(parent, entry, opaque);
        }
        let hidden = &name[WHITEOUT_PREFIX.len()..];
        if hidden.starts_with(WHITEOUT_PREFIX) {
            // Bookkeeping of aufs, which means nothing here.
            return Ok(());
        }
        if hidden.is_empty() || hidden == b"." || hidden == b".." {
            return Err(escape_error(&entry.path, "it is a whiteout for an empty name, '.' or '..'"));
        }
        let parent = self.walk_to_parent_directory(entry, parents)?;
        match fs::mknodat(parent, hidden, FileType::CharacterDevice, Mode::empty(), 0) {
            Ok(()) => Ok(()),
            // The layer has a new one in its place, which hides the old anyway, unless both are directories.
            Err(Errno::EXIST) => match open_directory(parent, hidden) {
                Ok(directory) => mark_directory_opaque(directory.as_fd(), entry, opaque),
                Err(_) => Ok(()),
            },
            Err(errno) => Err(self.write_or_disk_full_error("create the whiteout of", entry, errno)),
        }
    }

    fn write_directory(&mut self, entry: &Entry, parents: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let parent = self.walk_to_parent_directory(entry, parents)?;
        let directory = match create_or_open_directory(parent, name) {
            Ok((directory, opaque)) => {
                if opaque {
                    mark_directory_opaque(directory.as_fd(), entry, self.opaque)?;
                }
                directory
            }
            Err(errno) => return Err(self.write_or_disk_full_error("create", entry, errno)),
        };
        apply_metadata(directory.as_fd(), entry, self.owners)?;
        let mut path = self.tree.current_path();
        path.extend_from_slice(name);
        self.defer_directory_mtime(path, entry)
    }

    fn defer_directory_mtime(&mut self, path: Vec<u8>, entry: &Entry) -> Result<(), UnpackError> {
        self.names_bytes += path.len() + 1;
        if self.names_bytes > DIRECTORY_NAMES_BYTES_MAX {
            return Err(UnpackError::Limit { reason: "it has too many directories".into() });
        }
        self.directories.push((path, entry.mtime));
        Ok(())
    }

    fn write_file(
        &mut self,
        archive: &mut Archive<impl BufRead>,
        entry: &Entry,
        parents: &[&[u8]],
        name: &[u8],
    ) -> Result<(), UnpackError> {
        let parent = self.walk_to_parent_directory(entry, parents)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let create = || fs::openat(parent, name, flags, Mode::from_raw_mode(0o600));
        let file = match create_or_replace(parent, name, create) {
            Ok(file) => file,
            Err(errno) => return Err(self.write_or_disk_full_error("create", entry, errno)),
        };
        match &entry.sparse {
            None => self.copy_file_data(archive, entry, &file, entry.size)?,
            Some(runs) => {
                for (offset, length) in runs {
                    let sought = fs::seek(&file, fs::SeekFrom::Start(*offset));
                    sought.map_err(|errno| self.write_or_disk_full_error("write", entry, errno))?;
                    self.copy_file_data(archive, entry, &file, *length)?;
                }
                fs::ftruncate(&file, entry.size)
                    .map_err(|errno| self.write_or_disk_full_error("write", entry, errno))?;
            }
        }
        apply_metadata(file.as_fd(), entry, self.owners)?;
        fs::futimens(&file, &to_timestamps(entry.mtime)).map_err(|errno| write_error("set the times of", entry, errno))
    }

    fn copy_file_data(
        &mut self,
        archive: &mut Archive<impl BufRead>,
        entry: &Entry,
        file: &OwnedFd,
        length: u64,
    ) -> Result<(), UnpackError> {
        archive.read_entry_data(length, |mut piece| {
            if self.written >= self.next_check {
                self.next_check = self.written + SPACE_CHECK_BYTES;
                self.check_free_disk_space(entry)?;
            }
            self.written += piece.len() as u64;
            while !piece.is_empty() {
                match rustix::io::write(file, piece) {
                    Ok(count) => piece = &piece[count..],
                    Err(Errno::INTR) => {}
                    Err(errno) => return Err(self.write_or_disk_full_error("write", entry, errno)),
                }
            }
            Ok(())
        })
    }

    fn check_free_disk_space(&self, entry: &Entry) -> Result<(), UnpackError> {
        let Some((available, total)) = self.disk_space() else { return Ok(()) };
        if available < (total / RESERVE_PART).min(RESERVE_BYTES_MAX) {
            return Err(UnpackError::DiskFull { entry: display_name(&entry.path), available });
        }
        Ok(())
    }

    /// Free and total space, in bytes. File systems without a size of their own report none.
    fn disk_space(&self) -> Option<(u64, u64)> {
        let status = fs::fstatvfs(self.tree.root()).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(status.f_frsize);
        (status.f_blocks > 0).then(|| (bytes(status.f_bavail), bytes(status.f_blocks)))
    }

    fn write_or_disk_full_error(&self, operation: &'static str, entry: &Entry, errno: Errno) -> UnpackError {
        if matches!(errno, Errno::NOSPC | Errno::DQUOT) {
            let available = self.disk_space().map_or(0, |(available, _)| available);
            return UnpackError::DiskFull { entry: display_name(&entry.path), available };
        }
        write_error(operation, entry, errno)
    }

    fn write_hard_link(&mut self, entry: &Entry, parents: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let target = || format!("its hard link target {:?}", display_name(&entry.link));
        let path =
            path_components(&entry.link).map_err(|_| escape_error(&entry.path, target() + " is above the root"))?;
        let Some((target_name, target_parents)) = path.split_last() else {
            return Err(rejected_entry_error(&entry.path, target() + " is the root"));
        };
        let missing = || escape_error(&entry.path, target() + " is not in the layer");
        let target_parent = match self.tree.walk_to_directory(target_parents, false) {
            Ok(parent) => parent.try_clone_to_owned(),
            Err(WalkError::Missing | WalkError::NotDirectory(_)) => return Err(missing()),
            Err(WalkError::Escape(reason)) => return Err(escape_error(&entry.path, format!("{}: {reason}", target()))),
            Err(error) => return Err(walk_error(&entry.path, error)),
        };
        let failed = |source| UnpackError::Write { operation: "link", entry: display_name(&entry.path), source };
        let target_parent = target_parent.map_err(failed)?;
        let parent = self.walk_to_parent_directory(entry, parents)?;
        let identity = |directory: BorrowedFd<'_>, name: &[u8]| {
            let status = fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
            Some((status.st_dev, status.st_ino, status.st_mode))
        };
        let Some(found) = identity(target_parent.as_fd(), target_name) else { return Err(missing()) };
        if FileType::from_raw_mode(found.2) == FileType::Directory {
            return Err(rejected_entry_error(&entry.path, target() + " is a directory"));
        }
        if identity(parent, name) == Some(found) {
            return Ok(());
        }
        let link = || fs::linkat(&target_parent, *target_name, parent, name, AtFlags::empty());
        create_or_replace(parent, name, link).map_err(|errno| self.write_or_disk_full_error("link", entry, errno))
    }

    fn write_symlink(&mut self, entry: &Entry, parents: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let owners = self.owners;
        if entry.link.contains(&0) || entry.link.is_empty() || entry.link.len() > PATH_BYTES_MAX {
            return Err(rejected_entry_error(&entry.path, "its target is empty, too long, or contains a zero byte"));
        }
        let parent = self.walk_to_parent_directory(entry, parents)?;
        let made = create_or_replace(parent, name, || fs::symlinkat(entry.link.as_slice(), parent, name))
            .and_then(|()| chown_entry(parent, name, entry, owners))
            .and_then(|()| fs::utimensat(parent, name, &to_timestamps(entry.mtime), AtFlags::SYMLINK_NOFOLLOW));
        made.map_err(|errno| self.write_or_disk_full_error("create", entry, errno))
    }

    fn write_special_file(&mut self, entry: &Entry, parents: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let owners = self.owners;
        let parent = self.walk_to_parent_directory(entry, parents)?;
        let kind = match entry.kind {
            Kind::CharacterDevice => FileType::CharacterDevice,
            Kind::BlockDevice => FileType::BlockDevice,
            _ => FileType::Fifo,
        };
        let device = fs::makedev(entry.device.0, entry.device.1);
        let mode = Mode::from_raw_mode(entry.mode);
        let made = create_or_replace(parent, name, || fs::mknodat(parent, name, kind, Mode::empty(), device));
        if made == Err(Errno::PERM) && kind != FileType::Fifo {
            // In a user namespace devices cannot be made; images carry them without needing them.
            tracing::debug!(entry = %display_name(&entry.path), "skipping device node: not permitted");
            return Ok(());
        }
        made.and_then(|()| chown_entry(parent, name, entry, owners))
            .and_then(|()| fs::chmodat(parent, name, mode, AtFlags::empty()))
            .and_then(|()| fs::utimensat(parent, name, &to_timestamps(entry.mtime), AtFlags::SYMLINK_NOFOLLOW))
            .map_err(|errno| self.write_or_disk_full_error("create", entry, errno))
    }

    /// Removes entries that only served as hard link targets, and sets directory timestamps.
    fn finalize_directories(mut self) -> Result<u64, UnpackError> {
        tree::remove_entry_recursively(self.tree.root(), AUFS_LINKS).map_err(|errno| UnpackError::Write {
            operation: "remove",
            entry: display_name(AUFS_LINKS),
            source: errno.into(),
        })?;
        for (path, mtime) in std::mem::take(&mut self.directories) {
            let steps: Vec<&[u8]> = path.split(|byte| *byte == b'/').filter(|step| !step.is_empty()).collect();
            match self.tree.walk_to_directory(&steps, false) {
                Ok(directory) => {
                    fs::futimens(directory, &to_timestamps(mtime)).map_err(|errno| UnpackError::Write {
                        operation: "set the times of",
                        entry: display_name(&path),
                        source: errno.into(),
                    })?
                }
                // A later entry of the archive took its place.
                Err(WalkError::Missing | WalkError::NotDirectory(_) | WalkError::Escape(_)) => {}
                Err(error) => return Err(walk_error(&path, error)),
            }
        }
        Ok(self.written)
    }
}

fn write_error(operation: &'static str, entry: &Entry, errno: Errno) -> UnpackError {
    UnpackError::Write { operation, entry: display_name(&entry.path), source: explain_unmapped_owner(entry, errno) }
}

/// The kernel returns only EINVAL for an owner that is not mapped in the user namespace; this explains it.
fn explain_unmapped_owner(entry: &Entry, errno: Errno) -> io::Error {
    let is_known = || IdMap::of_users().contains(entry.uid) && IdMap::of_groups().contains(entry.gid);
    if errno != Errno::INVAL || is_known() {
        return errno.into();
    }
    io::Error::other(format!(
        "its owner {}:{} is not mapped in your user namespace: enlarge your ranges in /etc/subuid and /etc/subgid",
        entry.uid, entry.gid
    ))
}

/// Runs `make`; if the name exists, removes that entry and tries again.
fn create_or_replace<T>(parent: BorrowedFd<'_>, name: &[u8], make: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
    match make() {
        Err(Errno::EXIST) => {
            tree::remove_entry_recursively(parent, name)?;
            make()
        }
        made => made,
    }
}

fn open_directory(parent: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    fs::openat(parent, name, flags, Mode::empty())
}

/// Creates or opens a directory. Also returns whether it replaces a whiteout, in which case it must be opaque.
fn create_or_open_directory(parent: BorrowedFd<'_>, name: &[u8]) -> Result<(OwnedFd, bool), Errno> {
    let make = || fs::mkdirat(parent, name, Mode::from_raw_mode(0o700));
    let mut opaque = false;
    match make() {
        Ok(()) => {}
        Err(Errno::EXIST) => match open_directory(parent, name) {
            Ok(directory) => return Ok((directory, false)),
            Err(_) => {
                opaque = tree::is_whiteout(parent, name);
                tree::remove_entry_recursively(parent, name)?;
                make()?;
            }
        },
        Err(errno) => return Err(errno),
    }
    Ok((open_directory(parent, name)?, opaque))
}

fn mark_directory_opaque(directory: BorrowedFd<'_>, entry: &Entry, attribute: &str) -> Result<(), UnpackError> {
    fs::fsetxattr(directory, attribute, b"y", XattrFlags::empty())
        .map_err(|errno| write_error("mark as opaque the directory of", entry, errno))
}

fn chown_entry(parent: BorrowedFd<'_>, name: &[u8], entry: &Entry, owners: Owners) -> Result<(), Errno> {
    let (uid, gid) = owners.ids_for(entry);
    fs::chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
}

/// Owner, attributes and mode of an open file or directory.
fn apply_metadata(file: BorrowedFd<'_>, entry: &Entry, owners: Owners) -> Result<(), UnpackError> {
    let (uid, gid) = owners.ids_for(entry);
    fs::fchown(file, uid, gid).map_err(|errno| write_error("set the owner of", entry, errno))?;
    for (name, value) in entry.xattrs.iter().filter(|(name, _)| is_allowed_xattr(name)) {
        match fs::fsetxattr(file, name.as_slice(), value, XattrFlags::empty()) {
            // Not every file system has every attribute, and images are usable without.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::PERM) => {}
            Err(errno) => return Err(write_error("set an attribute of", entry, errno)),
        }
    }
    fs::fchmod(file, Mode::from_raw_mode(entry.mode)).map_err(|errno| write_error("set the mode of", entry, errno))
}

/// Which extended attributes an image may set. The others affect the host, not the container: `trusted.overlay.*` would
/// expose other host directories, and labels are set at mount time.
fn is_allowed_xattr(name: &[u8]) -> bool {
    let kept = name == b"security.capability" || name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_");
    kept && !name.starts_with(b"user.overlay.") && !name.contains(&0)
}

fn to_timestamps((seconds, nanoseconds): (i64, u32)) -> Timestamps {
    let time = Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() };
    Timestamps { last_access: time, last_modification: time }
}
