//! Safely copies a directory tree into a directory that a running container may be modifying concurrently.
//!
//! Used to populate volumes from an image or another engine, and for tmpfs copy-up. The container may create, move and remove anything in
//! the target at any moment. So no path is passed to the kernel: each entry is created by name in an open directory, never through a
//! symlink and never over an existing entry, and owner, mode, attributes and times are set through the new entry's descriptor. Existing
//! entries stay unchanged; an existing directory is filled, unless it is a mount point. Mounts in the source are copied like other files.
//!
//! Directories, regular files (preserving holes and hard links) and symbolic links are copied, with owner, mode, times,
//! access control lists, file capabilities and the user's extended attributes; nothing else is.

use std::collections::HashMap;
use std::ffi::{CStr, CString, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat, mkdirat};
use nix::unistd::{Whence, linkat, lseek, symlinkat};
use skep_common::attributes::{Changes, Target};
use skep_common::files::mount_id;
use xattr::FileExt;

use super::walk::{Links, Missing, Root, descriptor_path, file_type_of};

/// Copies the contents of the directory `source` into `target`, then applies the owner, mode and times of `source` to `target`.
///
/// # Errors
/// The failure, prefixed with its path relative to `source`.
pub(crate) fn copy_directory_tree(source: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<()> {
    let (source, target) = (open_directory(source, c".")?, open_directory(target, c".")?);
    let mut copier = TreeCopier {
        root: Root::from_fd(target.try_clone()?.into()),
        first_copies: HashMap::new(),
        path: PathBuf::new(),
    };
    let copy_result =
        copier.copy_children(source.as_fd(), target.as_fd()).and_then(|()| copy_attributes(&source, &target));
    copy_result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", copier.path.display())))
}

/// The state of a copy in progress.
struct TreeCopier {
    /// The root of the target tree.
    root: Root,
    /// For each hard-linked source file, the path and identity of its first copy.
    first_copies: HashMap<(u64, u64), (String, (u64, u64))>,
    /// The current path, relative to both directories; after an error, where the copy stopped.
    path: PathBuf,
}

impl TreeCopier {
    fn copy_children(&mut self, source: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<()> {
        // Read all names first: an open directory stream would cost a descriptor on every level.
        let names: Vec<CString> = Dir::from_fd(open_directory(source, c".")?.into())?
            .iter()
            .map(|entry| entry.map(|entry| entry.file_name().to_owned()))
            .filter(|name| name.as_ref().is_ok_and(|name| !matches!(name.to_bytes(), b"." | b"..")) || name.is_err())
            .collect::<Result<_, Errno>>()?;
        for name in names {
            self.path.push(std::ffi::OsStr::from_bytes(name.to_bytes()));
            self.copy_entry(source, target, &name)?;
            self.path.pop();
        }
        Ok(())
    }

    fn copy_entry(&mut self, source: BorrowedFd<'_>, target: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
        let status = fstatat(source, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        match file_type_of(&status) {
            SFlag::S_IFDIR => self.copy_directory(source, target, name),
            SFlag::S_IFREG => self.copy_file(source, target, name),
            SFlag::S_IFLNK => copy_symlink(source, target, name, &status),
            _ => Ok(()),
        }
    }

    fn copy_directory(&mut self, source: BorrowedFd<'_>, target: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
        let source_dir = open_directory(source, name)?;
        // Keep the directory private until its owner and mode are set.
        let was_created = match mkdirat(target, name, Mode::S_IRWXU) {
            Ok(()) => true,
            Err(Errno::EEXIST) => false,
            Err(error) => return Err(error.into()),
        };
        match open_directory(target, name) {
            Ok(target_dir) if !was_created && mount_id(&target_dir)? != mount_id(target)? => Ok(()),
            Ok(target_dir) => {
                self.copy_children(source_dir.as_fd(), target_dir.as_fd())?;
                if was_created {
                    copy_attributes(&source_dir, &target_dir)?;
                }
                Ok(())
            }
            // Skip this directory: the running container has removed the destination directory or put a file or symbolic link in its place.
            Err(Errno::ENOTDIR | Errno::ELOOP | Errno::ENOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn copy_file(&mut self, source: BorrowedFd<'_>, target: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
        let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        let source_file = File::from(openat(source, name, flags, Mode::empty())?);
        let status = fstat(&source_file)?;
        if status.st_nlink > 1 && self.link_to_existing_copy(&status, target, name)? {
            return Ok(());
        }
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let target_file = match openat(target, name, flags, Mode::S_IRUSR | Mode::S_IWUSR) {
            Ok(target_file) => File::from(target_file),
            Err(Errno::EEXIST) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        copy_sparse_data(&source_file, &target_file, u64::try_from(status.st_size).unwrap_or(0))?;
        copy_attributes(&source_file, &target_file)?;
        if let (true, Some(path)) = (status.st_nlink > 1, self.path.to_str()) {
            self.first_copies
                .insert(device_and_inode(&status), (path.to_owned(), device_and_inode(&fstat(&target_file)?)));
        }
        Ok(())
    }

    /// Hard-links to an earlier copy of the same file; false if there was none or it is gone.
    fn link_to_existing_copy(&self, status: &FileStat, target: BorrowedFd<'_>, name: &CStr) -> io::Result<bool> {
        let Some((first_copy_path, copy_identity)) = self.first_copies.get(&device_and_inode(status)) else {
            return Ok(false);
        };
        let Ok(existing_copy) = self.root.resolve_path(first_copy_path, Links::Refuse, Missing::Fail) else {
            return Ok(false);
        };
        if device_and_inode(&fstat(&existing_copy)?) != *copy_identity {
            return Ok(false);
        }
        match linkat(AT_FDCWD, descriptor_path(&existing_copy).as_str(), target, name, AtFlags::AT_SYMLINK_FOLLOW) {
            Ok(()) | Err(Errno::EEXIST) => Ok(true),
            // The hard link cannot be created, because the previously copied file has been deleted or has too many links. Return false so
            // that the caller copies the file again.
            Err(Errno::ENOENT | Errno::EMLINK) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

pub(super) fn device_and_inode(status: &FileStat) -> (u64, u64) {
    (status.st_dev, status.st_ino)
}

fn open_directory(parent: BorrowedFd<'_>, name: &CStr) -> Result<File, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(parent, name, flags, Mode::empty()).map(File::from)
}

fn copy_symlink(source: BorrowedFd<'_>, target: BorrowedFd<'_>, name: &CStr, status: &FileStat) -> io::Result<()> {
    match symlinkat(readlinkat(source, name)?.as_os_str(), target, name) {
        Ok(()) => {}
        Err(Errno::EEXIST) => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    let symlink_fd = match openat(target, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty()) {
        Ok(symlink_fd) => symlink_fd,
        Err(Errno::ENOENT) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    // Chown through the descriptor, so that a file swapped in for the symlink is not affected.
    if file_type_of(&fstat(&symlink_fd)?) == SFlag::S_IFLNK {
        let owner = Some((status.st_uid, status.st_gid));
        Changes { owner, ..Changes::default() }.apply(Target::Handle(symlink_fd.as_fd()))?;
        // Set the times by name, the only way before Linux 5.8. At worst, another of the container's files gets them.
        match timestamp_changes(status).apply(Target::Entry(target, name.to_bytes())) {
            Err(error) if error.errno == rustix::io::Errno::NOENT => {}
            result => result?,
        }
    }
    Ok(())
}

/// Copies a file's data, preserving holes.
fn copy_sparse_data(mut source_file: &File, mut target_file: &File, length: u64) -> io::Result<()> {
    target_file.set_len(length)?;
    let mut position = 0;
    while position < length {
        let (data_start, data_end) = match seek(source_file, position, Whence::SeekData) {
            Ok(data_start) => (data_start, seek(source_file, data_start, Whence::SeekHole)?.min(length)),
            // The rest of the file is a hole.
            Err(Errno::ENXIO) => return Ok(()),
            // The file system does not report holes.
            Err(Errno::EINVAL | Errno::EOPNOTSUPP) => (position, length),
            Err(error) => return Err(error.into()),
        };
        source_file.seek(SeekFrom::Start(data_start))?;
        target_file.seek(SeekFrom::Start(data_start))?;
        if io::copy(&mut source_file.take(data_end.saturating_sub(data_start)), &mut target_file)? == 0 {
            // The source was truncated during the copy.
            return Ok(());
        }
        position = data_end;
    }
    Ok(())
}

fn seek(file: &File, position: u64, whence: Whence) -> Result<u64, Errno> {
    let position = i64::try_from(position).map_err(|_| Errno::EINVAL)?;
    lseek(file, position, whence).map(|offset| offset.unsigned_abs())
}

/// Copies the owner, mode, extended attributes and times of `source_file` to `target_file`.
fn copy_attributes(source_file: &File, target_file: &File) -> io::Result<()> {
    let status = fstat(source_file)?;
    let xattrs = read_xattrs(source_file)?;
    let attribute_changes = Changes {
        owner: Some((status.st_uid, status.st_gid)),
        xattrs: xattrs.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_slice()))).collect(),
        ignored_xattr_errors: &[rustix::io::Errno::OPNOTSUPP],
        mode: Some(status.st_mode),
        ..timestamp_changes(&status)
    };
    Ok(attribute_changes.apply(Target::Open(target_file.as_fd()))?)
}

/// The changes that give a file the access and modification times of `status`.
fn timestamp_changes(status: &FileStat) -> Changes<'static> {
    Changes {
        atime: Some((status.st_atime, status.st_atime_nsec as u32)),
        mtime: Some((status.st_mtime, status.st_mtime_nsec as u32)),
        ..Changes::default()
    }
}

/// Reads the xattrs that keep their meaning in the volume, which excludes those of overlayfs and LSM labels.
fn read_xattrs(source_file: &File) -> io::Result<Vec<(OsString, Vec<u8>)>> {
    // Not every file system supports extended attributes.
    let is_unsupported = |error: &io::Error| error.raw_os_error() == Some(libc::EOPNOTSUPP);
    let names = match source_file.list_xattr() {
        Err(error) if is_unsupported(&error) => return Ok(Vec::new()),
        names => names?,
    };
    let should_copy = |name: &OsString| {
        let name = name.as_bytes();
        name == b"security.capability" || name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_")
    };
    let mut xattrs = Vec::new();
    for name in names.filter(should_copy) {
        xattrs.extend(source_file.get_xattr(&name)?.map(|value| (name, value)));
    }
    Ok(xattrs)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
    use std::path::Path;

    use super::*;

    fn copied(source: &Path, target: &Path) -> io::Result<()> {
        copy_directory_tree(File::open(source)?.as_fd(), File::open(target)?.as_fd())
    }

    /// An image directory, an empty volume, and an unrelated host directory.
    fn fixture() -> (tempfile::TempDir, [PathBuf; 3]) {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["image", "volume", "host"].map(|name| directory.path().join(name));
        for path in &paths {
            fs::create_dir(path).unwrap();
        }
        (directory, paths)
    }

    #[test]
    fn copy_tree_does_not_write_into_mount_inside_target() {
        let (_directory, [image, volume, host]) = fixture();
        fs::create_dir_all(image.join("media/inside")).unwrap();
        fs::create_dir(volume.join("media")).unwrap();
        let test = std::thread::spawn(move || {
            crate::kernel::filesystem::unshare_mounts().unwrap();
            crate::kernel::filesystem::mount_device(host.to_str().unwrap(), "", "bind", &volume.join("media")).unwrap();
            copied(&image, &volume).unwrap();
            assert!(!host.join("inside").exists());
        });
        test.join().unwrap();
    }

    #[test]
    fn tree_copy_neither_follows_nor_changes_entries_planted_in_target() {
        let (_directory, [image, volume, host]) = fixture();
        for name in ["file", "dangling", "there", "last"] {
            fs::write(image.join(name), "image").unwrap();
            fs::set_permissions(image.join(name), fs::Permissions::from_mode(0o4777)).unwrap();
        }
        symlink("image", image.join("link")).unwrap();
        for name in ["directory", "kept"] {
            fs::create_dir(image.join(name)).unwrap();
            fs::write(image.join(name).join("inside"), "image").unwrap();
        }
        fs::write(host.join("victim"), "host").unwrap();
        fs::set_permissions(host.join("victim"), fs::Permissions::from_mode(0o600)).unwrap();
        // The container plants these between the check for an empty volume and the copy.
        symlink(host.join("victim"), volume.join("file")).unwrap();
        symlink(host.join("new"), volume.join("dangling")).unwrap();
        symlink(&host, volume.join("directory")).unwrap();
        symlink("container", volume.join("link")).unwrap();
        fs::write(volume.join("there"), "container").unwrap();
        fs::create_dir(volume.join("kept")).unwrap();
        let outcome = copied(&image, &volume);
        assert_eq!(fs::read_to_string(host.join("victim")).unwrap(), "host");
        assert_eq!(fs::metadata(host.join("victim")).unwrap().mode() & 0o7777, 0o600);
        assert_eq!(fs::read_dir(&host).unwrap().count(), 1, "something was made outside of the volume");
        outcome.unwrap();
        assert_eq!(fs::read_to_string(volume.join("there")).unwrap(), "container");
        assert_eq!(fs::read_link(volume.join("link")).unwrap(), Path::new("container"));
        assert_eq!(fs::read_to_string(volume.join("kept/inside")).unwrap(), "image");
        assert_eq!(fs::read_to_string(volume.join("last")).unwrap(), "image");
    }

    #[test]
    fn tree_copy_preserves_sparse_file_holes() {
        let (_directory, [image, volume, _]) = fixture();
        let sparse = File::create(image.join("sparse")).unwrap();
        sparse.set_len(8 << 30).unwrap();
        sparse.write_all_at(b"middle", 4 << 30).unwrap();
        copied(&image, &volume).unwrap();
        let copy = File::open(volume.join("sparse")).unwrap();
        let status = copy.metadata().unwrap();
        assert_eq!(status.len(), 8 << 30);
        assert!(status.blocks() * 512 < 1 << 20, "{} blocks", status.blocks());
        let mut middle = [0; 8];
        copy.read_exact_at(&mut middle, (4 << 30) - 1).unwrap();
        assert_eq!(&middle, b"\0middle\0");
    }

    #[test]
    fn tree_copy_preserves_times_xattrs_and_hard_links() {
        let (_directory, [image, volume, _]) = fixture();
        let mtime = std::time::UNIX_EPOCH + std::time::Duration::from_nanos(1_234_567_890_123_456_789);
        // CAP_NET_RAW, effective: struct vfs_cap_data, version 2.
        let capability: Vec<u8> = [0x0200_0001_u32, 1 << 13, 0, 0, 0].into_iter().flat_map(u32::to_le_bytes).collect();
        fs::create_dir(image.join("sub")).unwrap();
        fs::write(image.join("sub/ping"), "ping").unwrap();
        fs::set_permissions(image.join("sub/ping"), fs::Permissions::from_mode(0o2751)).unwrap();
        lchown(image.join("sub/ping"), Some(12), Some(34)).unwrap();
        fs::set_permissions(image.join("sub/ping"), fs::Permissions::from_mode(0o2751)).unwrap();
        let set = |name: &str, value: &[u8]| {
            xattr::set(image.join("sub/ping"), name, value).unwrap();
        };
        set("security.capability", &capability);
        set("user.colour", b"blue");
        // ACL entries for the owner, user 1000, the group, the mask and others: `struct posix_acl_xattr_entry`, version 2.
        let undefined_id = u32::MAX;
        let entries = [
            (1, 7, undefined_id),
            (2, 4, 1000),
            (4, 5, undefined_id),
            (0x10, 5, undefined_id),
            (0x20, 1, undefined_id),
        ];
        let entries = entries.map(|(tag, may, id): (u16, u16, u32)| {
            [&tag.to_le_bytes()[..], &may.to_le_bytes(), &id.to_le_bytes()].concat()
        });
        let list = [2_u32.to_le_bytes().to_vec(), entries.concat()].concat();
        set("system.posix_acl_access", list.as_slice());
        fs::hard_link(image.join("sub/ping"), image.join("ping6")).unwrap();
        for name in ["sub/ping", "sub", "."] {
            File::open(image.join(name)).unwrap().set_modified(mtime).unwrap();
        }
        copied(&image, &volume).unwrap();
        let status = fs::metadata(volume.join("sub/ping")).unwrap();
        assert_eq!((status.uid(), status.gid(), status.mode() & 0o7777), (12, 34, 0o2751));
        assert_eq!(status.ino(), fs::metadata(volume.join("ping6")).unwrap().ino());
        for (name, expected) in [
            ("security.capability", capability.as_slice()),
            ("user.colour", b"blue"),
            ("system.posix_acl_access", list.as_slice()),
        ] {
            let value = xattr::get(volume.join("sub/ping"), name).unwrap();
            assert_eq!(value.as_deref(), Some(expected), "{name}");
        }
        for name in ["sub/ping", "sub", "."] {
            assert_eq!(fs::metadata(volume.join(name)).unwrap().modified().unwrap(), mtime, "{name}");
        }
    }
}
