//! Writes the entries of an archive into a tree.
//!
//! Entries are interpreted as by moby's `pkg/archive`. Directory mtimes are set last, once nothing more is written into them.

use std::ffi::OsStr;
use std::io::{self, BufRead};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use skep_common::attributes::{Changes, Step, Target};
use skep_common::confined::{Cursor, Links, ResolveError};
use skep_common::id_map::IdMap;
use skep_common::overlay;

use super::error::UnpackError;
use skep_common::archive::{Archive, Entry, Kind, Options, display_name};

/// Maximum directory depth, which also bounds the open directories per layer.
const DEPTH_MAX: usize = 255;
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
    let open_root_error = |source| UnpackError::Write { operation: "open the root for", entry: "/".into(), source };
    let root =
        open_directory(fs::CWD, root.as_os_str().as_bytes()).map_err(io::Error::from).map_err(open_root_error)?;
    let mut writer = Writer {
        tree: Cursor::new(root.into(), Links::FollowUnlessAboveRoot, DEPTH_MAX),
        owners: Owners::detect_from_id_map(),
        opaque: overlay::opaque_attribute(),
        directories: Vec::new(),
        names_bytes: 0,
        written: 0,
        next_check: 0,
    };
    let mut archive = Archive::new(reader, Options::IMAGE);
    let mut entry_count = 0;
    while let Some(entry) = archive.next_entry()? {
        entry_count += 1;
        if entry_count > ENTRIES_MAX {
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
}

struct Writer {
    tree: Cursor,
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
    let mut components = Vec::new();
    for component in name.split(|byte| *byte == b'/') {
        match component {
            b"" | b"." => {}
            b".." => drop(components.pop().ok_or("its name leads above the root")?),
            component => components.push(component),
        }
    }
    if components.len() > DEPTH_MAX {
        return Err("it is nested too deeply");
    }
    Ok(components)
}

fn escape_error(name: &[u8], reason: impl Into<String>) -> UnpackError {
    UnpackError::Escape { entry: display_name(name), reason: reason.into() }
}

fn rejected_entry_error(name: &[u8], reason: impl Into<String>) -> UnpackError {
    UnpackError::Refused { entry: display_name(name), reason: reason.into() }
}

/// Returns the reason if a path resolution error counts as an attempt to escape the layer's root.
fn escape_reason(error: &ResolveError) -> Option<&'static str> {
    match error {
        ResolveError::Escape => Some("a symbolic link in its path leads above the root"),
        ResolveError::Symlink(_) => Some("there are too many symbolic links in its path"),
        ResolveError::TooDeep => Some("it is nested too deeply"),
        ResolveError::NotDirectory(_) | ResolveError::NotFound | ResolveError::Io(_) => None,
    }
}

fn walk_error(name: &[u8], error: ResolveError) -> UnpackError {
    match (escape_reason(&error), error) {
        (Some(reason), _) => escape_error(name, reason),
        (None, ResolveError::NotDirectory(component)) => {
            rejected_entry_error(name, format!("its path component {component:?} is not a directory"))
        }
        (None, error) => UnpackError::Write { operation: "walk to", entry: display_name(name), source: error.into() },
    }
}

impl Writer {
    fn write_entry(&mut self, archive: &mut Archive<impl BufRead>, entry: &Entry) -> Result<(), UnpackError> {
        // Whiteouts and skipped entries must be valid too.
        if let Kind::Unknown(type_flag) = entry.kind {
            return Err(entry.unknown_type_error(type_flag).into());
        }
        entry.owner()?;
        let path = path_components(&entry.path).map_err(|reason| escape_error(&entry.path, reason))?;
        let Some((name, parent_components)) = path.split_last() else {
            return self.write_root_attributes(entry);
        };
        if name.starts_with(WHITEOUT_PREFIX) {
            return self.write_whiteout(entry, parent_components, name);
        }
        let is_link_source = *parent_components == [AUFS_LINKS] && entry.kind == Kind::File;
        if !is_link_source && parent_components.iter().any(|component| component.starts_with(AUFS_PREFIX)) {
            return Ok(());
        }
        match entry.kind {
            Kind::Directory => self.write_directory(entry, parent_components, name),
            Kind::File => self.write_file(archive, entry, parent_components, name),
            Kind::HardLink => self.write_hard_link(entry, parent_components, name),
            Kind::Symlink => self.write_symlink(entry, parent_components, name),
            _ => self.write_special_file(entry, parent_components, name),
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

    fn walk_to_parent_directory(
        &mut self,
        entry: &Entry,
        parent_components: &[&[u8]],
    ) -> Result<BorrowedFd<'_>, UnpackError> {
        self.tree
            .open_directory(&parent_components.join(&b'/'), true)
            .map(AsFd::as_fd)
            .map_err(|error| walk_error(&entry.path, error))
    }

    fn write_whiteout(&mut self, entry: &Entry, parent_components: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let opaque_xattr = self.opaque;
        if name == OPAQUE_MARKER {
            let parent = self.walk_to_parent_directory(entry, parent_components)?;
            return mark_directory_opaque(parent, entry, opaque_xattr);
        }
        let hidden_name = &name[WHITEOUT_PREFIX.len()..];
        if hidden_name.starts_with(WHITEOUT_PREFIX) {
            // Ignore aufs metadata entries.
            return Ok(());
        }
        if hidden_name.is_empty() || hidden_name == b"." || hidden_name == b".." {
            return Err(escape_error(&entry.path, "it is a whiteout for an empty name, '.' or '..'"));
        }
        let parent = self.walk_to_parent_directory(entry, parent_components)?;
        match fs::mknodat(parent, hidden_name, FileType::CharacterDevice, Mode::empty(), 0) {
            Ok(()) => Ok(()),
            // This layer already has an entry of that name, which hides the lower layer's without a whiteout. A directory must be marked
            // opaque, because overlayfs would otherwise merge the two.
            Err(Errno::EXIST) => match open_directory(parent, hidden_name) {
                Ok(directory) => mark_directory_opaque(directory.as_fd(), entry, opaque_xattr),
                Err(_) => Ok(()),
            },
            Err(errno) => Err(self.write_or_disk_full_error("create the whiteout of", entry, errno)),
        }
    }

    fn write_directory(&mut self, entry: &Entry, parent_components: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let parent = self.walk_to_parent_directory(entry, parent_components)?;
        let directory = match create_or_open_directory(parent, name) {
            Ok((directory, is_opaque)) => {
                if is_opaque {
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
        parent_components: &[&[u8]],
        name: &[u8],
    ) -> Result<(), UnpackError> {
        let parent = self.walk_to_parent_directory(entry, parent_components)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let create_file = || fs::openat(parent, name, flags, Mode::from_raw_mode(0o600));
        let file = match create_or_replace(parent, name, create_file) {
            Ok(file) => file,
            Err(errno) => return Err(self.write_or_disk_full_error("create", entry, errno)),
        };
        match &entry.sparse {
            None => self.copy_file_data(archive, entry, &file, entry.size)?,
            Some(data_extents) => {
                for (offset, length) in data_extents {
                    let seek_result = fs::seek(&file, fs::SeekFrom::Start(*offset));
                    seek_result.map_err(|errno| self.write_or_disk_full_error("write", entry, errno))?;
                    self.copy_file_data(archive, entry, &file, *length)?;
                }
                fs::ftruncate(&file, entry.size)
                    .map_err(|errno| self.write_or_disk_full_error("write", entry, errno))?;
            }
        }
        apply_metadata(file.as_fd(), entry, self.owners)
    }

    fn copy_file_data(
        &mut self,
        archive: &mut Archive<impl BufRead>,
        entry: &Entry,
        file: &OwnedFd,
        bytes_to_copy: u64,
    ) -> Result<(), UnpackError> {
        archive.read_entry_data(bytes_to_copy, |mut chunk| {
            if self.written >= self.next_check {
                self.next_check = self.written + SPACE_CHECK_BYTES;
                self.check_free_disk_space(entry)?;
            }
            self.written += chunk.len() as u64;
            while !chunk.is_empty() {
                match rustix::io::write(file, chunk) {
                    Ok(count) => chunk = &chunk[count..],
                    Err(Errno::INTR) => {}
                    Err(errno) => return Err(self.write_or_disk_full_error("write", entry, errno)),
                }
            }
            Ok(())
        })
    }

    fn check_free_disk_space(&self, entry: &Entry) -> Result<(), UnpackError> {
        let Some((available_bytes, total_bytes)) = self.disk_space() else { return Ok(()) };
        if available_bytes < (total_bytes / RESERVE_PART).min(RESERVE_BYTES_MAX) {
            return Err(UnpackError::DiskFull { entry: display_name(&entry.path), available: available_bytes });
        }
        Ok(())
    }

    /// Free and total space, in bytes. File systems without a size of their own report none.
    fn disk_space(&self) -> Option<(u64, u64)> {
        let status = fs::fstatvfs(self.tree.root()).ok()?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(status.f_frsize);
        (status.f_blocks > 0).then(|| (to_bytes(status.f_bavail), to_bytes(status.f_blocks)))
    }

    fn write_or_disk_full_error(&self, operation: &'static str, entry: &Entry, errno: Errno) -> UnpackError {
        if matches!(errno, Errno::NOSPC | Errno::DQUOT) {
            let available_bytes = self.disk_space().map_or(0, |(available_bytes, _)| available_bytes);
            return UnpackError::DiskFull { entry: display_name(&entry.path), available: available_bytes };
        }
        write_error(operation, entry, errno)
    }

    fn write_hard_link(&mut self, entry: &Entry, parent_components: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let describe_target = || format!("its hard link target {:?}", display_name(&entry.link));
        let path = path_components(&entry.link)
            .map_err(|_| escape_error(&entry.path, describe_target() + " is above the root"))?;
        let Some((target_name, target_parents)) = path.split_last() else {
            return Err(rejected_entry_error(&entry.path, describe_target() + " is the root"));
        };
        let missing_target_error = || escape_error(&entry.path, describe_target() + " is not in the layer");
        let target_parent = match self.tree.open_directory(&target_parents.join(&b'/'), false) {
            Ok(parent) => parent.try_clone(),
            Err(ResolveError::NotFound | ResolveError::NotDirectory(_)) => return Err(missing_target_error()),
            Err(error) => {
                return Err(match escape_reason(&error) {
                    Some(reason) => escape_error(&entry.path, format!("{}: {reason}", describe_target())),
                    None => walk_error(&entry.path, error),
                });
            }
        };
        let link_error = |source| UnpackError::Write { operation: "link", entry: display_name(&entry.path), source };
        let target_parent = target_parent.map_err(link_error)?;
        let parent = self.walk_to_parent_directory(entry, parent_components)?;
        let file_id = |directory: BorrowedFd<'_>, name: &[u8]| {
            let status = fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
            Some((status.st_dev, status.st_ino, status.st_mode))
        };
        let Some(target_id) = file_id(target_parent.as_fd(), target_name) else { return Err(missing_target_error()) };
        if FileType::from_raw_mode(target_id.2) == FileType::Directory {
            return Err(rejected_entry_error(&entry.path, describe_target() + " is a directory"));
        }
        if file_id(parent, name) == Some(target_id) {
            return Ok(());
        }
        let create_link = || fs::linkat(&target_parent, *target_name, parent, name, AtFlags::empty());
        create_or_replace(parent, name, create_link)
            .map_err(|errno| self.write_or_disk_full_error("link", entry, errno))
    }

    fn write_symlink(&mut self, entry: &Entry, parent_components: &[&[u8]], name: &[u8]) -> Result<(), UnpackError> {
        let metadata = metadata_changes(entry, self.owners)?;
        if entry.link.contains(&0) || entry.link.is_empty() || entry.link.len() > PATH_BYTES_MAX {
            return Err(rejected_entry_error(&entry.path, "its target is empty, too long, or contains a zero byte"));
        }
        let parent = self.walk_to_parent_directory(entry, parent_components)?;
        let create_result = create_or_replace(parent, name, || fs::symlinkat(entry.link.as_slice(), parent, name))
            .and_then(|()| metadata.apply(Target::PrivateEntry(parent, name)).map_err(|error| error.errno));
        create_result.map_err(|errno| self.write_or_disk_full_error("create", entry, errno))
    }

    fn write_special_file(
        &mut self,
        entry: &Entry,
        parent_components: &[&[u8]],
        name: &[u8],
    ) -> Result<(), UnpackError> {
        let metadata = metadata_changes(entry, self.owners)?;
        let parent = self.walk_to_parent_directory(entry, parent_components)?;
        let file_type = match entry.kind {
            Kind::CharacterDevice => FileType::CharacterDevice,
            Kind::BlockDevice => FileType::BlockDevice,
            _ => FileType::Fifo,
        };
        let device = fs::makedev(entry.device.0.unwrap_or(0), entry.device.1.unwrap_or(0));
        let create_result =
            create_or_replace(parent, name, || fs::mknodat(parent, name, file_type, Mode::empty(), device));
        if create_result == Err(Errno::PERM) && file_type != FileType::Fifo {
            // Device nodes cannot be created in a user namespace, and images that contain them do not need them.
            tracing::debug!(entry = %display_name(&entry.path), "skipping device node: not permitted");
            return Ok(());
        }
        create_result
            .and_then(|()| metadata.apply(Target::PrivateEntry(parent, name)).map_err(|error| error.errno))
            .map_err(|errno| self.write_or_disk_full_error("create", entry, errno))
    }

    /// Removes entries that only served as hard link targets, and sets directory timestamps.
    fn finalize_directories(mut self) -> Result<u64, UnpackError> {
        remove_entry_recursively(self.tree.root(), AUFS_LINKS).map_err(|errno| UnpackError::Write {
            operation: "remove",
            entry: display_name(AUFS_LINKS),
            source: errno.into(),
        })?;
        for (path, mtime) in std::mem::take(&mut self.directories) {
            match self.tree.open_directory(&path, false) {
                Ok(directory) => {
                    time_changes(mtime).apply(Target::Open(directory.as_fd())).map_err(|error| UnpackError::Write {
                        operation: "set the times of",
                        entry: display_name(&path),
                        source: error.into(),
                    })?
                }
                Err(error @ ResolveError::Io(_)) => return Err(walk_error(&path, error)),
                // A later archive entry replaced this directory.
                Err(_) => {}
            }
        }
        Ok(self.written)
    }
}

fn write_error(operation: &'static str, entry: &Entry, errno: Errno) -> UnpackError {
    UnpackError::Write { operation, entry: display_name(&entry.path), source: explain_unmapped_owner(entry, errno) }
}

/// Replaces `EINVAL` with an explanation if the entry's owner is not mapped in the user namespace. The kernel gives no other hint.
fn explain_unmapped_owner(entry: &Entry, errno: Errno) -> io::Error {
    let is_mapped = |(uid, gid)| IdMap::of_users().contains(uid) && IdMap::of_groups().contains(gid);
    if errno != Errno::INVAL || entry.owner().is_ok_and(is_mapped) {
        return errno.into();
    }
    io::Error::other(format!(
        "its owner {}:{} is not mapped in your user namespace: enlarge your ranges in /etc/subuid and /etc/subgid",
        entry.uid, entry.gid
    ))
}

/// Runs `create`; if the name exists, removes that entry and tries again.
fn create_or_replace<T>(
    parent: BorrowedFd<'_>,
    name: &[u8],
    create: impl Fn() -> Result<T, Errno>,
) -> Result<T, Errno> {
    match create() {
        Err(Errno::EXIST) => {
            remove_entry_recursively(parent, name)?;
            create()
        }
        create_result => create_result,
    }
}

fn open_directory(parent: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    fs::openat(parent, name, flags, Mode::empty())
}

/// Creates or opens a directory. Also returns whether it replaces a whiteout, in which case it must be opaque.
fn create_or_open_directory(parent: BorrowedFd<'_>, name: &[u8]) -> Result<(OwnedFd, bool), Errno> {
    let mkdir = || fs::mkdirat(parent, name, Mode::from_raw_mode(0o700));
    let mut is_overlay_opaque = false;
    match mkdir() {
        Ok(()) => {}
        Err(Errno::EXIST) => match open_directory(parent, name) {
            Ok(directory) => return Ok((directory, false)),
            Err(_) => {
                is_overlay_opaque = is_whiteout(parent, name);
                remove_entry_recursively(parent, name)?;
                mkdir()?;
            }
        },
        Err(errno) => return Err(errno),
    }
    Ok((open_directory(parent, name)?, is_overlay_opaque))
}

fn mark_directory_opaque(directory: BorrowedFd<'_>, entry: &Entry, xattr_name: &str) -> Result<(), UnpackError> {
    fs::fsetxattr(directory, xattr_name, b"y", XattrFlags::empty())
        .map_err(|errno| write_error("mark as opaque the directory of", entry, errno))
}

/// An entry's owner, mode and times. A directory gets its times later.
fn metadata_changes(entry: &Entry, owners: Owners) -> Result<Changes<'static>, UnpackError> {
    let timestamp_changes = if entry.kind == Kind::Directory { Changes::default() } else { time_changes(entry.mtime) };
    let owner = matches!(owners, Owners::Named).then_some(entry.owner()?);
    Ok(Changes { owner, mode: (entry.kind != Kind::Symlink).then_some(entry.mode), ..timestamp_changes })
}

/// Sets the metadata of an open file or directory, including its extended attributes.
fn apply_metadata(file: BorrowedFd<'_>, entry: &Entry, owners: Owners) -> Result<(), UnpackError> {
    let allowed_xattrs = entry.xattrs.iter().filter(|(name, _)| is_allowed_xattr(name));
    let changes = Changes {
        xattrs: allowed_xattrs.map(|(name, value)| (name.as_slice(), Some(value.as_slice()))).collect(),
        // Not every file system supports every xattr, and images work without them.
        ignored_xattr_errors: &[Errno::OPNOTSUPP, Errno::PERM],
        ..metadata_changes(entry, owners)?
    };
    changes.apply(Target::Open(file)).map_err(|error| {
        let operation = match error.step {
            Step::Owner => "set the owner of",
            Step::Xattr(_) => "set an attribute of",
            Step::Mode => "set the mode of",
            Step::Times => "set the times of",
        };
        write_error(operation, entry, error.errno)
    })
}

/// Whether an image may set this extended attribute. Other attributes affect the host, not the container: `trusted.overlay.*` would expose
/// other host directories, and security labels are set at mount time.
fn is_allowed_xattr(name: &[u8]) -> bool {
    let is_in_allowlist =
        name == b"security.capability" || name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_");
    is_in_allowlist && !name.starts_with(b"user.overlay.") && !name.contains(&0)
}

/// Sets the access and modification times, clamped to the range that file systems can store.
pub(super) fn time_changes((seconds, nanoseconds): (i64, u32)) -> Changes<'static> {
    const SECONDS_MAX: i64 = 1 << 40;
    let time = Some((seconds.clamp(-SECONDS_MAX, SECONDS_MAX), nanoseconds));
    Changes { atime: time, mtime: time, ..Changes::default() }
}

/// Removes an entry, recursively if it is a directory. A missing entry is not an error.
fn remove_entry_recursively(directory: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    // The only error of `remove_tree_at` that has no errno is finding a mount point in the tree, so report that as `EBUSY`.
    skep_common::files::remove_tree_at(directory, OsStr::from_bytes(name))
        .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::BUSY))
}

/// Whether a name is an overlayfs whiteout: a character device 0:0.
fn is_whiteout(directory: BorrowedFd<'_>, name: &[u8]) -> bool {
    fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0)
}
