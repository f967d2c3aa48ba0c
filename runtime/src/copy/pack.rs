//! Packs files into a tar archive.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::{CStr, CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat, major, minor};
use nix::sys::statfs::{CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs};
use tar::{Builder, EntryType, Header};
use xattr::FileExt;

use super::changes::{Change, ChangeKind, diff_upper_against_image};
use super::{CHUNK_BYTES, LEVELS_MAX, SplitPath, nesting_too_deep_error, with_path_context};
use crate::kernel::OwnIds;
use crate::kernel::walk::{Links, Missing, Root, descriptor_path, file_type_of};

/// The extended attribute that holds file capabilities.
pub(super) const CAPABILITY: &str = "security.capability";

/// Packs `path` below `root`. Entry names start with its base name, with `./` for contents only, or with `/` for the
/// root: the Docker client renames entries by this prefix.
pub(super) fn pack_path(root: &Root, path: &str, follow: bool, archive: &mut dyn Write) -> io::Result<()> {
    let split = SplitPath::parse(path);
    let mut packer = Packer::new(archive, root.ids);
    let target = match &split.name {
        None => None,
        Some(name) => {
            let parent = root.resolve_path(&split.parent, Links::Follow, Missing::Fail)?;
            let entry_name = CString::new(name.as_bytes())?;
            let status = fstatat(&parent, entry_name.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
            let stands_for_another = file_type_of(&status) == SFlag::S_IFLNK && (follow || split.as_directory);
            (!stands_for_another && !split.as_directory).then_some((parent, entry_name, PathBuf::from(name)))
        }
    };
    match target {
        Some((parent, entry_name, name)) => packer.append_tree(parent.as_fd(), &entry_name, &name)?,
        None => {
            let target = super::open_following_links(root, &split)?;
            packer.append_link_target(&target, Path::new(split.base_name(path)))?;
        }
    }
    packer.finish()
}

/// Packs the contents of `directory`, without an entry for the directory itself.
pub(super) fn pack_directory_contents(directory: &Root, archive: &mut dyn Write) -> io::Result<()> {
    let mut packer = Packer::new(archive, directory.ids);
    let root_fd = directory.resolve_path("/", Links::Refuse, Missing::Fail)?;
    packer.append_children(&open_directory(root_fd.as_fd(), c".")?, Path::new(""))?;
    packer.finish()
}

/// Packs a container's changes as a layer on top of its image.
pub(super) fn pack_changes(upper: &Path, image: &Path, archive: &mut dyn Write) -> io::Result<()> {
    let mut packer = Packer::new(archive, None);
    diff_upper_against_image(upper, image, &mut |change| packer.append_change(change))?;
    packer.finish()
}

/// An archive being written.
struct Packer<'a> {
    archive: Builder<BufWriter<Box<dyn Write + 'a>>>,
    /// Each hard-linked file's first path and remaining link count, by device and inode.
    names: HashMap<(u64, u64), (PathBuf, libc::nlink_t)>,
    /// The ID mapping of file owners, if this process sees other IDs than the container does.
    ids: Option<OwnIds>,
}

impl Drop for Packer<'_> {
    /// A dropped `Builder` writes the end marker, with which a failed archive would look complete. So its output is closed first.
    fn drop(&mut self) {
        *self.archive.get_mut() = BufWriter::new(Box::new(io::sink()));
    }
}

impl<'a> Packer<'a> {
    fn new(archive: &'a mut dyn Write, ids: Option<OwnIds>) -> Self {
        let output: Box<dyn Write + 'a> = Box::new(archive);
        let mut archive = Builder::new(BufWriter::with_capacity(CHUNK_BYTES, output));
        archive.preserve_absolute(true);
        Self { archive, names: HashMap::new(), ids }
    }

    fn finish(mut self) -> io::Result<()> {
        self.archive.finish()?;
        self.archive.get_mut().flush()
    }

    /// Appends a change as a layer entry, without recursing; a deletion becomes a whiteout.
    fn append_change(&mut self, change: &Change<'_>) -> io::Result<()> {
        if change.kind != ChangeKind::Deleted {
            return self.append_entry(change.parent, change.entry_name, change.path).map(drop);
        }
        let mut whiteout = OsString::from(".wh.");
        whiteout.push(OsStr::from_bytes(change.entry_name.to_bytes()));
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Regular);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        self.archive.append_data(&mut header, change.path.with_file_name(whiteout), io::empty())
    }

    /// Appends the target of a followed symbolic link.
    fn append_link_target(&mut self, found: &OwnedFd, name: &Path) -> io::Result<()> {
        let status = fstat(found)?;
        match file_type_of(&status) {
            SFlag::S_IFDIR => {
                let directory = open_directory(found.as_fd(), c".")?;
                self.append_directory(&directory, name)?;
                if is_pseudo_filesystem(&directory) { Ok(()) } else { self.append_children(&directory, name) }
            }
            SFlag::S_IFREG => {
                let file = File::open(descriptor_path(found))?;
                self.append_file(&file, name)
            }
            _ => self.append_device_or_fifo(&status, name),
        }
    }

    fn append_tree(&mut self, parent: BorrowedFd<'_>, entry_name: &CStr, name: &Path) -> io::Result<()> {
        // Each level uses a descriptor and stack space.
        if name.components().count() > LEVELS_MAX {
            return Err(nesting_too_deep_error());
        }
        match self.append_entry(parent, entry_name, name)? {
            Some(directory) if !is_pseudo_filesystem(&directory) => self.append_children(&directory, name),
            _ => Ok(()),
        }
    }

    /// Appends one entry without recursing. If it is a directory, returns it.
    fn append_entry(&mut self, parent: BorrowedFd<'_>, entry_name: &CStr, name: &Path) -> io::Result<Option<File>> {
        let status = fstatat(parent, entry_name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        let add_context = with_path_context(&name.display().to_string());
        match file_type_of(&status) {
            SFlag::S_IFDIR => {
                let directory = open_directory(parent, entry_name)?;
                self.append_directory(&directory, name).map_err(add_context)?;
                return Ok(Some(directory));
            }
            SFlag::S_IFLNK => {
                let target = readlinkat(parent, entry_name)?;
                self.append_symlink(&status, name, target.as_bytes()).map_err(add_context)
            }
            SFlag::S_IFREG => {
                let file = open_file(parent, entry_name).map_err(io::Error::from).map_err(&add_context)?;
                self.append_file(&file, name).map_err(add_context)
            }
            _ => self.append_device_or_fifo(&status, name).map_err(add_context),
        }?;
        Ok(None)
    }

    /// Stores the target byte for byte. `Builder::append_link` would normalize it as a path.
    fn append_symlink(&mut self, status: &FileStat, name: &Path, target: &[u8]) -> io::Result<()> {
        append_pax_header(&mut self.archive, name, None)?;
        let mut header = tar_header_from_stat(status, EntryType::Symlink, self.ids);
        let inline_length = target.len().min(header.as_old().linkname.len());
        if inline_length < target.len() {
            let mut long_link = tar_header_from_stat(status, EntryType::GNULongLink, self.ids);
            long_link.set_size(target.len() as u64 + 1);
            self.archive.append_data(&mut long_link, "@LongLink", target.chain(&b"\0"[..]))?;
        }
        header.set_link_name_literal(&target[..inline_length])?;
        self.archive.append_data(&mut header, name, io::empty())
    }

    fn append_directory(&mut self, directory: &File, name: &Path) -> io::Result<()> {
        let mut entry = tar_header_from_stat(&fstat(directory)?, EntryType::Directory, self.ids);
        let name = name.join("");
        append_pax_header(&mut self.archive, &name, None)?;
        self.archive.append_data(&mut entry, name, io::empty())
    }

    fn append_children(&mut self, directory: &File, name: &Path) -> io::Result<()> {
        // Read all names first: an open directory stream would cost one more descriptor per level.
        for entry_name in sorted_directory_names(directory.as_fd())? {
            match self.append_tree(directory.as_fd(), &entry_name, &name.join(OsStr::from_bytes(entry_name.to_bytes())))
            {
                // The entry was removed while earlier ones were packed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
        Ok(())
    }

    fn append_file(&mut self, file: &File, name: &Path) -> io::Result<()> {
        let status = fstat(file)?;
        if file_type_of(&status) != SFlag::S_IFREG {
            return Ok(());
        }
        if status.st_nlink > 1 {
            match self.names.entry((status.st_dev, status.st_ino)) {
                Entry::Occupied(mut first_link) => {
                    let (first_name, remaining) = first_link.get_mut();
                    *remaining -= 1;
                    append_pax_header(&mut self.archive, name, None)?;
                    let mut header = tar_header_from_stat(&status, EntryType::Link, self.ids);
                    let result = self.archive.append_link(&mut header, name, first_name);
                    if *remaining == 0 {
                        first_link.remove();
                    }
                    return result;
                }
                Entry::Vacant(vacant) => _ = vacant.insert((name.to_owned(), status.st_nlink - 1)),
            }
        }
        append_pax_header(&mut self.archive, name, file.get_xattr(CAPABILITY).unwrap_or_default().as_deref())?;
        let size = u64::try_from(status.st_size).unwrap_or(0);
        let mut header = tar_header_from_stat(&status, EntryType::Regular, self.ids);
        header.set_size(size);
        // The file may have grown or shrunk since the stat; truncate or pad it to the size in the header.
        self.archive.append_data(&mut header, name, file.take(size).chain(io::repeat(0)).take(size))
    }

    fn append_device_or_fifo(&mut self, status: &FileStat, name: &Path) -> io::Result<()> {
        let kind = match file_type_of(status) {
            SFlag::S_IFCHR => EntryType::Char,
            SFlag::S_IFBLK => EntryType::Block,
            SFlag::S_IFIFO => EntryType::Fifo,
            // Skip sockets, which are useless without their listening process.
            _ => return Ok(()),
        };
        let mut header = tar_header_from_stat(status, kind, self.ids);
        let to_u32 =
            |number: u64| u32::try_from(number).map_err(|_| io::Error::other("its device number is too large"));
        if kind != EntryType::Fifo {
            header.set_device_major(to_u32(major(status.st_rdev))?)?;
            header.set_device_minor(to_u32(minor(status.st_rdev))?)?;
        }
        append_pax_header(&mut self.archive, name, None)?;
        self.archive.append_data(&mut header, name, io::empty())
    }
}

/// Appends a PAX header for what the next entry's header cannot hold: capabilities, and a name that it would alter.
fn append_pax_header(archive: &mut Builder<impl Write>, name: &Path, capability: Option<&[u8]>) -> io::Result<()> {
    let name = name.as_os_str().as_bytes();
    let path = (name.starts_with(b"./") || name == b"/").then_some(("path", name));
    let key = format!("SCHILY.xattr.{CAPABILITY}");
    let capability = capability.map(|capability| (key.as_str(), capability));
    archive.append_pax_extensions(path.into_iter().chain(capability))
}

fn tar_header_from_stat(status: &FileStat, kind: EntryType, ids: Option<OwnIds>) -> Header {
    let owner = (status.st_uid, status.st_gid);
    let (user, group) = ids.map_or(owner, |ids| ids.container_ids_of(owner));
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(status.st_mode & 0o7777);
    header.set_uid(user.into());
    header.set_gid(group.into());
    header.set_mtime(u64::try_from(status.st_mtime).unwrap_or(0));
    header.set_size(0);
    header
}

/// Whether a directory is on a kernel pseudo file system, where some files are unreadable and sizes are fake. It is
/// copied as empty, as in a stopped container.
fn is_pseudo_filesystem(directory: &File) -> bool {
    let kinds = [PROC_SUPER_MAGIC, SYSFS_MAGIC, CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC];
    fstatfs(directory).is_ok_and(|fs_stat| kinds.contains(&fs_stat.filesystem_type()))
}

/// A directory's entry names, sorted.
pub(super) fn sorted_directory_names(directory: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    let mut names: Vec<CString> = Vec::new();
    for entry in Dir::from_fd(open_directory(directory, c".")?.into())?.iter() {
        let entry = entry?.file_name().to_owned();
        if !matches!(entry.to_bytes(), b"." | b"..") {
            names.push(entry);
        }
    }
    names.sort();
    Ok(names)
}

pub(super) fn open_directory(parent: BorrowedFd<'_>, name: &CStr) -> Result<File, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    Ok(File::from(openat(parent, name, flags, Mode::empty())?))
}

/// Opens a file without blocking, in case it was replaced by a FIFO.
pub(super) fn open_file(parent: BorrowedFd<'_>, name: &CStr) -> Result<File, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    Ok(File::from(openat(parent, name, flags, Mode::empty())?))
}
