//! Unpacks a tar archive into files, safely even if it is malicious.

use std::cell::Cell;
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat};
use nix::sys::stat::{
    FchmodatFlags, FileStat, Mode, SFlag, UtimensatFlags, fchmodat, fstat, fstatat, makedev, mkdirat, mknodat,
    utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchownat, linkat, symlinkat};
use tar::{Archive, Entry, EntryType};
use xattr::FileExt;

use super::{LEVELS_MAX, SplitPath, nesting_too_deep_error, with_path_context};
use crate::kernel::walk::{Links, Missing, Root, descriptor_path, file_type_of};

/// The maximum number of symbolic links followed to a destination.
const LINKS_MAX: usize = 40;

/// Where the entries of an archive go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// The first entry is the item copied: it goes into an existing directory, replaces an existing file, or is created
    /// at the path.
    Onto,
    /// Into an existing directory.
    Within,
    /// Like `Within`, but a directory may replace a non-directory and vice versa.
    InPlaceOf,
}

/// The owner of extracted files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owners {
    /// As the archive says.
    OfArchive,
    /// This user's and this group's.
    Given(u32, u32),
    /// The caller. Devices are skipped, and privileges such as setuid and setgid are dropped.
    Caller,
}

/// Unpacks below a container's root, resolving links as the container would. Without an `owner` (user and group), files
/// keep the archive's ownership.
pub(super) fn unpack_to_container(
    root: &Root,
    path: &str,
    placement: Placement,
    owner: Option<(u32, u32)>,
    archive: &mut dyn Read,
) -> io::Result<()> {
    let owners = owner.map_or(Owners::OfArchive, |(user, group)| Owners::Given(user, group));
    unpack_archive(root, path, placement, archive, owners, |target| Ok((root.try_clone()?, target.directory.clone())))
        .map(drop)
}

/// Unpacks an untrusted archive on the host, confined to the destination directory, which no link can escape. Returns
/// the number of skipped devices.
pub(super) fn unpack_to_host(root: &Root, path: &str, keep_owners: bool, archive: &mut dyn Read) -> io::Result<usize> {
    let owners = if keep_owners { Owners::OfArchive } else { Owners::Caller };
    unpack_archive(root, path, Placement::Onto, archive, owners, |target| {
        let directory = root.resolve_path(&target.directory, Links::Follow, Missing::Fail)?;
        Ok((Root::from_fd(directory), "/".to_owned()))
    })
}

/// Where an archive is unpacked.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    /// The destination directory, which exists.
    directory: String,
    /// What the first entry is called there; `None`: as in the archive.
    name: Option<String>,
}

/// Supplies the padding of an archive that ends right after an entry's data, since Go reads such archives.
struct PaddedReader<'a> {
    inner: &'a mut dyn Read,
    position: u64,
    /// The offset at which the current entry's data ends.
    data_end: &'a Cell<u64>,
}

impl Read for PaddedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = self.inner.read(buffer)?;
        if count == 0 && self.position >= self.data_end.get() {
            let missing = self.data_end.get().next_multiple_of(512).saturating_sub(self.position);
            count = io::repeat(0).take(missing).read(buffer)?;
        }
        self.position += count as u64;
        Ok(count)
    }
}

fn unpack_archive(
    root: &Root,
    path: &str,
    placement: Placement,
    archive: &mut dyn Read,
    owners: Owners,
    place: impl FnOnce(&Target) -> io::Result<(Root, String)>,
) -> io::Result<usize> {
    let data_end = Cell::new(0);
    let mut archive = Archive::new(PaddedReader { inner: archive, position: 0, data_end: &data_end });
    let mut entries = archive.entries()?;
    // Where nothing is put, the place is still looked at.
    let mut first = entries.next().transpose()?;
    let is_directory = first.as_ref().is_none_or(|entry| entry.header().entry_type() == EntryType::Directory);
    let target = resolve_copy_destination(root, path, is_directory, placement)?;
    let (root, directory) = place(&target)?;
    let replaces = placement == Placement::InPlaceOf;
    let mut unpacker =
        Unpacker { root, directory, base: None, owners, replaces, parent: None, times: Vec::new(), left_out: 0 };
    if let (Some(name), Some(entry)) = (target.name, &first) {
        unpacker.base = Some((path_components(&entry.path_bytes())?, name));
    }
    while let Some(mut entry) = first.take().map(Ok).or_else(|| entries.next()).transpose()? {
        data_end.set(entry.raw_file_position().saturating_add(entry.size()));
        unpacker.unpack_entry(&mut entry)?;
    }
    Ok(unpacker.restore_directory_times())
}

/// Works out, as `docker cp` does, what a copy is called at its destination.
fn resolve_copy_destination(root: &Root, path: &str, of_directory: bool, placement: Placement) -> io::Result<Target> {
    let (mut path, mut named) = (path.to_owned(), SplitPath::parse(path));
    for _ in 0..LINKS_MAX {
        let status = match root.resolve_path(&path, Links::Follow, Missing::Fail) {
            Ok(found) => Some(fstat(&found)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let is_directory = status.as_ref().map(|status| file_type_of(status) == SFlag::S_IFDIR);
        if is_directory == Some(true) {
            return Ok(Target { directory: named.path(), name: None });
        }
        if placement != Placement::Onto {
            return Err(if status.is_none() { Errno::ENOENT.into() } else { super::not_a_directory_error() });
        }
        if is_directory.is_none() && named.as_directory && !of_directory {
            return Err(io::Error::new(
                io::ErrorKind::NotADirectory,
                "the destination has to be a directory that exists",
            ));
        }
        if is_directory == Some(false) && of_directory {
            return Err(io::Error::new(io::ErrorKind::NotADirectory, "cannot copy a directory onto a file"));
        }
        let Some(name) = named.name.clone() else { return Err(Errno::ENOENT.into()) };
        let parent = root.resolve_path(&named.parent, Links::Follow, Missing::Fail)?;
        let own = CString::new(name.as_bytes())?;
        match nix::fcntl::readlinkat(&parent, own.as_c_str()) {
            // What it leads to is what is replaced or made.
            Ok(link) => {
                let link = link.into_string().map_err(|_| io::Error::other("the link target is not UTF-8"))?;
                named = SplitPath::from_link_target(&named.parent, &link);
                path = named.path();
            }
            Err(_) => return Ok(Target { directory: named.parent, name: Some(name) }),
        }
    }
    Err(Errno::ELOOP.into())
}

struct Unpacker {
    root: Root,
    /// The destination directory, relative to the root.
    directory: String,
    /// The path components of the first entry, and its new name.
    base: Option<(Vec<String>, String)>,
    owners: Owners,
    /// Whether a directory may replace a non-directory and vice versa.
    replaces: bool,
    /// The directory of the entry before, which is often that of the next.
    parent: Option<(String, OwnedFd)>,
    /// Directory modification times, which are set last, after all entries are written.
    times: Vec<(String, TimeSpec)>,
    /// The number of skipped devices.
    left_out: usize,
}

/// An entry's path components.
fn path_components(name: &[u8]) -> io::Result<Vec<String>> {
    let name = str::from_utf8(name).map_err(|_| {
        let name = String::from_utf8_lossy(name).into_owned();
        io::Error::new(io::ErrorKind::InvalidData, format!("{name:?} is not valid UTF-8"))
    })?;
    let steps: Vec<String> = name.split('/').filter(|step| !matches!(*step, "" | ".")).map(str::to_owned).collect();
    if steps.len() > LEVELS_MAX {
        return Err(nesting_too_deep_error());
    }
    match steps.iter().any(|step| step == "..") {
        true => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("archive entry {name:?} escapes the destination directory"),
        )),
        false => Ok(steps),
    }
}

impl Unpacker {
    /// Where an entry goes, below the root.
    fn rebase_entry_path(&self, mut steps: Vec<String>) -> Vec<String> {
        if let Some((base, name)) = &self.base
            && steps.starts_with(base)
        {
            steps.splice(..base.len(), [name.clone()]);
        }
        steps
    }

    fn unpack_entry(&mut self, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let mut steps = self.rebase_entry_path(path_components(&entry.path_bytes())?);
        // The directory that is there already.
        let Some(name) = steps.pop() else { return Ok(()) };
        let parent = format!("{}/{}", self.directory.trim_end_matches('/'), steps.join("/"));
        let path = format!("{}/{name}", parent.trim_end_matches('/'));
        self.create_entry(entry, parent, &name, &path).map_err(with_path_context(&path))
    }

    fn create_entry(
        &mut self,
        entry: &mut Entry<'_, impl Read>,
        parent: String,
        name: &str,
        path: &str,
    ) -> io::Result<()> {
        let kind = entry.header().entry_type();
        if self.owners == Owners::Caller && matches!(kind, EntryType::Char | EntryType::Block) {
            self.left_out += 1;
            return Ok(());
        }
        if self.parent.as_ref().is_none_or(|(known, _)| *known != parent) {
            let found = self.root.resolve_path(&parent, Links::Follow, Missing::MakeDirectory)?;
            self.parent = Some((parent, found));
        }
        let Some((_, parent)) = &self.parent else { return Ok(()) };
        let own = CString::new(name)?;
        let present = fstatat(parent, own.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW).ok();
        let merges =
            remove_conflicting_entry(parent, &own, present.as_ref(), kind == EntryType::Directory, self.replaces)?;
        match kind {
            EntryType::Directory if merges => {}
            EntryType::Directory => mkdirat(parent, own.as_c_str(), Mode::S_IRWXU)?,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let mut file = File::from(openat(parent, own.as_c_str(), flags, Mode::S_IRUSR | Mode::S_IWUSR)?);
                io::copy(entry, &mut file)?;
                return self.apply_attributes(entry, parent, &own, Some(&file));
            }
            EntryType::Symlink => {
                let target = entry.link_name_bytes().unwrap_or_default();
                symlinkat(&*target, parent, own.as_c_str())?;
            }
            EntryType::Link => {
                let first = entry.link_name_bytes().unwrap_or_default().into_owned();
                return self.create_hard_link(&first, parent, &own);
            }
            EntryType::Fifo | EntryType::Char | EntryType::Block => {
                let number = |part: Option<u32>| u64::from(part.unwrap_or_default());
                let device = makedev(number(entry.header().device_major()?), number(entry.header().device_minor()?));
                let kind = match kind {
                    EntryType::Fifo => SFlag::S_IFIFO,
                    EntryType::Char => SFlag::S_IFCHR,
                    _ => SFlag::S_IFBLK,
                };
                mknodat(parent, own.as_c_str(), kind, Mode::S_IRUSR | Mode::S_IWUSR, device)?;
            }
            // What describes others.
            _ => return Ok(()),
        }
        self.apply_attributes(entry, parent, &own, None)?;
        if kind == EntryType::Directory {
            self.times.push((path.to_owned(), entry_mtime(entry)));
        }
        Ok(())
    }

    /// Sets owner, mode and times, in that order: each step would undo the later ones.
    fn apply_attributes(
        &self,
        entry: &mut Entry<'_, impl Read>,
        parent: &OwnedFd,
        own: &CString,
        file: Option<&File>,
    ) -> io::Result<()> {
        let id = |id: u64| u32::try_from(id).map_err(|_| io::Error::other("its uid or gid is too large"));
        let owner = match self.owners {
            Owners::OfArchive => Some((id(entry.header().uid()?)?, id(entry.header().gid()?)?)),
            Owners::Given(user, group) => Some((user, group)),
            Owners::Caller => None,
        };
        if let Some((user, group)) = owner {
            let seen = self.root.ids.map_or(Some((user, group)), |ids| ids.host_ids_of((user, group)));
            let missing = || io::Error::other(format!("its owner {user}:{group} is not mapped in the container"));
            let (user, group) = seen.ok_or_else(missing)?;
            let flags = AtFlags::AT_SYMLINK_NOFOLLOW;
            fchownat(parent, own.as_c_str(), Some(Uid::from_raw(user)), Some(Gid::from_raw(group)), flags)?;
        }
        if entry.header().entry_type() != EntryType::Symlink {
            // Drop setuid and setgid, so that a program does not run as the user who copied it.
            let allowed = if owner.is_some() { 0o7777 } else { 0o1777 };
            let mode = Mode::from_bits_truncate(entry.header().mode()? & allowed);
            match file {
                Some(file) => nix::sys::stat::fchmod(file, mode)?,
                None => change_mode(parent, own, mode)?,
            }
        }
        if let Some(file) = file {
            for extension in entry.pax_extensions()?.into_iter().flatten() {
                let extension = extension?;
                if extension.key_bytes() == b"SCHILY.xattr.security.capability" && owner.is_some() {
                    file.set_xattr("security.capability", extension.value_bytes())?;
                }
            }
        }
        let time = entry_mtime(entry);
        Ok(utimensat(parent, own.as_c_str(), &time, &time, UtimensatFlags::NoFollowSymlink)?)
    }

    /// Creates a hard link to a previously unpacked file.
    fn create_hard_link(&self, first: &[u8], parent: &OwnedFd, own: &CString) -> io::Result<()> {
        let missing = || io::Error::new(io::ErrorKind::InvalidData, "it is a hard link to a file that does not exist");
        let mut first = self.rebase_entry_path(path_components(first)?);
        let name = CString::new(first.pop().ok_or_else(missing)?)?;
        let path = format!("{}/{}", self.directory.trim_end_matches('/'), first.join("/"));
        let directory = self.root.resolve_path(&path, Links::Follow, Missing::Fail).map_err(|_| missing())?;
        // Should it be a symbolic link, then that gets the name, and not what it leads to.
        match linkat(&directory, name.as_c_str(), parent, own.as_c_str(), AtFlags::empty()) {
            Err(Errno::ENOENT) => Err(missing()),
            linked => Ok(linked?),
        }
    }

    /// Sets the times of directories, where these are still what was unpacked. Returns how many devices were left out.
    fn restore_directory_times(self) -> usize {
        for (path, time) in self.times.iter().rev() {
            if let Ok(found) = self.root.resolve_path(path, Links::Follow, Missing::Fail) {
                let path = descriptor_path(&found);
                utimensat(AT_FDCWD, path.as_str(), time, time, UtimensatFlags::FollowSymlink).ok();
            }
        }
        self.left_out
    }
}

/// Changes a device's mode. That is only possible by path, so the path of its own descriptor is used.
fn change_mode(parent: &OwnedFd, own: &CString, mode: Mode) -> io::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let found = openat(parent, own.as_c_str(), flags, Mode::empty())?;
    if file_type_of(&fstat(&found)?) == SFlag::S_IFLNK {
        return Err(Errno::ELOOP.into());
    }
    Ok(fchmodat(AT_FDCWD, descriptor_path(&found).as_str(), mode, FchmodatFlags::FollowSymlink)?)
}

fn entry_mtime(entry: &Entry<'_, impl Read>) -> TimeSpec {
    TimeSpec::new(i64::try_from(entry.header().mtime().unwrap_or_default()).unwrap_or_default(), 0)
}

/// Removes a conflicting file; returns true if a directory merges into an existing one. With `replaces`, directories
/// and non-directories may replace each other.
fn remove_conflicting_entry(
    parent: &OwnedFd,
    own: &CString,
    present: Option<&FileStat>,
    by_directory: bool,
    replaces: bool,
) -> io::Result<bool> {
    let refused = |words: &str| Err(io::Error::new(io::ErrorKind::AlreadyExists, words));
    let Some(present) = present else { return Ok(false) };
    let is_directory = file_type_of(present) == SFlag::S_IFDIR;
    match (is_directory, by_directory) {
        (true, true) => return Ok(true),
        (true, false) if !replaces => return refused("cannot overwrite a directory with a non-directory"),
        (false, true) if !replaces => return refused("cannot overwrite a non-directory with a directory"),
        _ => {}
    }
    match skep_common::files::remove_tree_at(parent.as_fd(), OsStr::from_bytes(own.as_bytes())) {
        Ok(()) => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            let words = "device or resource busy: something is mounted there, and cannot be replaced";
            Err(io::Error::new(io::ErrorKind::ResourceBusy, words))
        }
        Err(error) => Err(error),
    }
}
