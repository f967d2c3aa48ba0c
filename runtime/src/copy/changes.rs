//! Compares a container's files with its image's: for `diff`, and for the layer that `commit` creates.
//!
//! Walks the upper directory alongside the image's tree. As in Docker, a directory that was removed and recreated
//! counts as modified, and each entry it lost is reported; directory timestamps are not changes.

use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::fcntl::{AtFlags, readlinkat};
use nix::sys::stat::{FileStat, SFlag, fstatat};
use skep_common::overlay;
use xattr::FileExt;

use super::pack::{CAPABILITY, open_directory, open_file, sorted_directory_names};
use super::{LEVELS_MAX, nesting_too_deep_error};
use crate::kernel::walk::file_type_of;

/// Bytes of a file that are compared at a time.
const CHUNK: usize = 64 * 1024;

/// How a file changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The file was replaced or its content changed.
    Modified,
    /// The file is not in the image.
    Added,
    /// It is gone.
    Deleted,
}

/// One file that is not as in the image.
#[derive(Debug)]
pub struct Change<'a> {
    /// The kind of change.
    pub kind: ChangeKind,
    /// The path relative to the root.
    pub path: &'a Path,
    /// Its parent directory in the writable layer.
    pub(super) parent: BorrowedFd<'a>,
    /// Its name there.
    pub(super) own: &'a CStr,
}

/// Reports every change in name order, each directory before its contents.
pub(super) fn diff_upper_against_image(
    upper: &Path,
    image: &Path,
    tell: &mut dyn FnMut(&Change<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let (upper, image) = (Rc::new(File::open(upper)?), File::open(image)?);
    let opaque = overlay::opaque_attribute();
    Comparison { tell, silent: Vec::new(), opaque }.compare_directory(&upper, Some(&image), Path::new(""), false)
}

struct Comparison<'a> {
    tell: &'a mut dyn FnMut(&Change<'_>) -> io::Result<()>,
    /// Ancestor directories that count as changed only if something inside them is: their parents and names.
    silent: Vec<(Rc<File>, CString, PathBuf)>,
    /// The xattr that marks opaque directories.
    opaque: &'static str,
}

impl Comparison<'_> {
    fn report_change(&mut self, kind: ChangeKind, parent: &File, own: &CStr, path: &Path) -> io::Result<()> {
        for (parent, own, path) in self.silent.drain(..) {
            let parent = parent.as_fd();
            (self.tell)(&Change { kind: ChangeKind::Modified, path: &path, parent, own: &own })?;
        }
        (self.tell)(&Change { kind, path, parent: parent.as_fd(), own })
    }

    /// Compares a directory. `hidden` means that it or an ancestor is opaque: only the topmost one is marked.
    fn compare_directory(
        &mut self,
        upper: &Rc<File>,
        image: Option<&File>,
        path: &Path,
        hidden: bool,
    ) -> io::Result<()> {
        let mut names = sorted_directory_names(upper.as_fd())?;
        let hidden = hidden || upper.get_xattr(self.opaque).is_ok_and(|value| value.as_deref() == Some(b"y"));
        if let Some(image) = image.filter(|_| hidden) {
            let gone =
                sorted_directory_names(image.as_fd())?.into_iter().filter(|name| names.binary_search(name).is_err());
            let gone: Vec<CString> = gone.collect();
            names.extend(gone);
            names.sort();
        }
        for own in names {
            match self.compare_entry(upper, image, &own, &path.join(OsStr::from_bytes(own.to_bytes())), hidden) {
                // It went while it was looked at.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                told => told?,
            }
        }
        Ok(())
    }

    fn compare_entry(
        &mut self,
        upper: &Rc<File>,
        image: Option<&File>,
        own: &CStr,
        path: &Path,
        hidden: bool,
    ) -> io::Result<()> {
        // Every level costs descriptors and a part of the stack.
        if path.components().count() > LEVELS_MAX {
            return Err(nesting_too_deep_error());
        }
        let before = image.and_then(|image| lstat_at(image.as_fd(), own).ok()).filter(|status| !is_whiteout(status));
        let now = match lstat_at(upper.as_fd(), own) {
            Ok(status) => Some(status).filter(|status| !is_whiteout(status)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let Some(now) = now else {
            return match before {
                Some(_) => self.report_change(ChangeKind::Deleted, upper, own, path),
                None => Ok(()),
            };
        };
        let said = match (&before, image) {
            (Some(before), Some(image))
                if has_same_metadata(before, &now) && has_same_content(image, upper, own, &now)? =>
            {
                false
            }
            (Some(_), _) => {
                self.report_change(ChangeKind::Modified, upper, own, path)?;
                true
            }
            (None, _) if is_mount_placeholder(upper.as_fd(), own, path, &now)? => return Ok(()),
            (None, _) => {
                self.report_change(ChangeKind::Added, upper, own, path)?;
                true
            }
        };
        if file_type_of(&now) != SFlag::S_IFDIR {
            return Ok(());
        }
        let below = Rc::new(open_directory(upper.as_fd(), own)?);
        let was_directory = before.is_some_and(|before| file_type_of(&before) == SFlag::S_IFDIR);
        let image = image.filter(|_| was_directory).map(|image| open_directory(image.as_fd(), own)).transpose()?;
        let waiting = self.silent.len();
        if !said {
            self.silent.push((Rc::clone(upper), own.to_owned(), path.to_owned()));
        }
        self.compare_directory(&below, image.as_ref(), path, hidden)?;
        self.silent.truncate(waiting);
        Ok(())
    }
}

fn lstat_at(directory: BorrowedFd<'_>, own: &CStr) -> io::Result<FileStat> {
    Ok(fstatat(directory, own, AtFlags::AT_SYMLINK_NOFOLLOW)?)
}

/// Whether a file is an overlayfs whiteout.
fn is_whiteout(status: &FileStat) -> bool {
    file_type_of(status) == SFlag::S_IFCHR && status.st_rdev == 0
}

/// Whether two files match in all metadata that is cheap to compare.
fn has_same_metadata(before: &FileStat, now: &FileStat) -> bool {
    let common = |status: &FileStat| (status.st_mode, status.st_uid, status.st_gid, status.st_rdev);
    // Archives may have no parts of seconds.
    let is_same_time = before.st_mtime == now.st_mtime
        && (before.st_mtime_nsec == now.st_mtime_nsec || before.st_mtime_nsec == 0 || now.st_mtime_nsec == 0);
    common(before) == common(now)
        && (file_type_of(now) == SFlag::S_IFDIR || (is_same_time && before.st_size == now.st_size))
}

/// Whether two files of the same type have equal content. Timestamps cannot tell: layers have whole seconds, and a
/// writer can set them.
fn has_same_content(image: &File, upper: &File, own: &CStr, status: &FileStat) -> io::Result<bool> {
    match file_type_of(status) {
        SFlag::S_IFLNK => Ok(readlinkat(image, own)? == readlinkat(upper, own)?),
        SFlag::S_IFREG => {
            let (before, now) = (open_file(image.as_fd(), own)?, open_file(upper.as_fd(), own)?);
            let capability = |file: &File| file.get_xattr(CAPABILITY).unwrap_or_default();
            Ok(capability(&before) == capability(&now) && has_same_bytes(before, now)?)
        }
        _ => Ok(true),
    }
}

fn has_same_bytes(before: File, now: File) -> io::Result<bool> {
    let (mut before, mut now) = (BufReader::with_capacity(CHUNK, before), BufReader::with_capacity(CHUNK, now));
    loop {
        let (left, right) = (before.fill_buf()?, now.fill_buf()?);
        let common = left.len().min(right.len());
        if left[..common] != right[..common] {
            return Ok(false);
        }
        if common == 0 {
            return Ok(left.is_empty() && right.is_empty());
        }
        before.consume(common);
        now.consume(common);
    }
}

/// Whether a file exists only as the mount point of a standard mount. Docker keeps these below the writable layer.
fn is_mount_placeholder(parent: BorrowedFd<'_>, own: &CStr, path: &Path, status: &FileStat) -> io::Result<bool> {
    let names = || sorted_directory_names(open_directory(parent, own)?.as_fd());
    let is_directory = file_type_of(status) == SFlag::S_IFDIR;
    Ok(match path.to_str() {
        Some("dev" | "proc" | "sys") => is_directory && names()?.is_empty(),
        Some("etc/hostname" | "etc/hosts" | "etc/resolv.conf") => {
            file_type_of(status) == SFlag::S_IFREG && status.st_size == 0
        }
        Some("etc") if is_directory => {
            let directory = open_directory(parent, own)?;
            for own in names()? {
                let status = self::lstat_at(directory.as_fd(), &own)?;
                let path = path.join(OsStr::from_bytes(own.to_bytes()));
                if !is_mount_placeholder(directory.as_fd(), &own, &path, &status)? {
                    return Ok(false);
                }
            }
            true
        }
        _ => false,
    })
}
