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

use super::capability::CAPABILITY;
use super::pack::{open_directory, open_file, sorted_directory_names};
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
    /// The file was deleted.
    Deleted,
}

/// A file that differs from the image.
#[derive(Debug)]
pub struct Change<'a> {
    /// The kind of change.
    pub kind: ChangeKind,
    /// The path relative to the root.
    pub path: &'a Path,
    /// The file's parent directory in the writable layer.
    pub(super) parent: BorrowedFd<'a>,
    /// The file's name in `parent`.
    pub(super) entry_name: &'a CStr,
}

/// Reports every change in name order, each directory before its contents.
pub(super) fn diff_upper_against_image(
    upper_dir: &Path,
    image: &Path,
    on_change: &mut dyn FnMut(&Change<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let (upper_dir, image) = (Rc::new(File::open(upper_dir)?), File::open(image)?);
    let opaque_xattr = overlay::opaque_attribute();
    Comparison { on_change, silent: Vec::new(), opaque: opaque_xattr }.compare_directory(
        &upper_dir,
        Some(&image),
        Path::new(""),
        false,
    )
}

struct Comparison<'a> {
    on_change: &'a mut dyn FnMut(&Change<'_>) -> io::Result<()>,
    /// Ancestor directories that are reported as changed only if something inside them has changed. Each is stored with its parent
    /// directory, name and path.
    silent: Vec<(Rc<File>, CString, PathBuf)>,
    /// The xattr that marks opaque directories.
    opaque: &'static str,
}

impl Comparison<'_> {
    fn report_change(&mut self, kind: ChangeKind, parent: &File, entry_name: &CStr, path: &Path) -> io::Result<()> {
        for (parent, entry_name, path) in self.silent.drain(..) {
            let parent = parent.as_fd();
            (self.on_change)(&Change { kind: ChangeKind::Modified, path: &path, parent, entry_name: &entry_name })?;
        }
        (self.on_change)(&Change { kind, path, parent: parent.as_fd(), entry_name })
    }

    /// Compares a directory. `hides_lower_layers` means that it or an ancestor is opaque, since only the topmost opaque directory is marked.
    fn compare_directory(
        &mut self,
        upper_dir: &Rc<File>,
        image: Option<&File>,
        path: &Path,
        hides_lower_layers: bool,
    ) -> io::Result<()> {
        let mut names = sorted_directory_names(upper_dir.as_fd())?;
        let hides_lower_layers =
            hides_lower_layers || upper_dir.get_xattr(self.opaque).is_ok_and(|value| value.as_deref() == Some(b"y"));
        if let Some(image) = image.filter(|_| hides_lower_layers) {
            let deleted_names =
                sorted_directory_names(image.as_fd())?.into_iter().filter(|name| names.binary_search(name).is_err());
            let deleted_names: Vec<CString> = deleted_names.collect();
            names.extend(deleted_names);
            names.sort();
        }
        for entry_name in names {
            match self.compare_entry(
                upper_dir,
                image,
                &entry_name,
                &path.join(OsStr::from_bytes(entry_name.to_bytes())),
                hides_lower_layers,
            ) {
                // The entry was removed during the comparison.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                compare_result => compare_result?,
            }
        }
        Ok(())
    }

    fn compare_entry(
        &mut self,
        upper_dir: &Rc<File>,
        image: Option<&File>,
        entry_name: &CStr,
        path: &Path,
        is_parent_opaque: bool,
    ) -> io::Result<()> {
        // Limit the directory depth, because each level uses descriptors and stack space.
        if path.components().count() > LEVELS_MAX {
            return Err(nesting_too_deep_error());
        }
        let image_status =
            image.and_then(|image| lstat_at(image.as_fd(), entry_name).ok()).filter(|status| !is_whiteout(status));
        let upper_layer_stat = match lstat_at(upper_dir.as_fd(), entry_name) {
            Ok(status) => Some(status).filter(|status| !is_whiteout(status)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let Some(upper_layer_stat) = upper_layer_stat else {
            return match image_status {
                Some(_) => self.report_change(ChangeKind::Deleted, upper_dir, entry_name, path),
                None => Ok(()),
            };
        };
        let is_change_reported = match (&image_status, image) {
            (Some(image_status), Some(image))
                if has_same_metadata(image_status, &upper_layer_stat)
                    && has_same_content(image, upper_dir, entry_name, &upper_layer_stat)? =>
            {
                false
            }
            (Some(_), _) => {
                self.report_change(ChangeKind::Modified, upper_dir, entry_name, path)?;
                true
            }
            (None, _) if is_mount_placeholder(upper_dir.as_fd(), entry_name, path, &upper_layer_stat)? => return Ok(()),
            (None, _) => {
                self.report_change(ChangeKind::Added, upper_dir, entry_name, path)?;
                true
            }
        };
        if file_type_of(&upper_layer_stat) != SFlag::S_IFDIR {
            return Ok(());
        }
        let subdirectory = Rc::new(open_directory(upper_dir.as_fd(), entry_name)?);
        let was_directory = image_status.is_some_and(|image_status| file_type_of(&image_status) == SFlag::S_IFDIR);
        let image =
            image.filter(|_| was_directory).map(|image| open_directory(image.as_fd(), entry_name)).transpose()?;
        let pending_count = self.silent.len();
        if !is_change_reported {
            self.silent.push((Rc::clone(upper_dir), entry_name.to_owned(), path.to_owned()));
        }
        self.compare_directory(&subdirectory, image.as_ref(), path, is_parent_opaque)?;
        self.silent.truncate(pending_count);
        Ok(())
    }
}

fn lstat_at(directory: BorrowedFd<'_>, entry_name: &CStr) -> io::Result<FileStat> {
    Ok(fstatat(directory, entry_name, AtFlags::AT_SYMLINK_NOFOLLOW)?)
}

/// Whether a file is an overlayfs whiteout.
fn is_whiteout(status: &FileStat) -> bool {
    file_type_of(status) == SFlag::S_IFCHR && status.st_rdev == 0
}

/// Whether two files match in all metadata that is cheap to compare.
fn has_same_metadata(old_stat: &FileStat, new_stat: &FileStat) -> bool {
    let common_fields = |status: &FileStat| (status.st_mode, status.st_uid, status.st_gid, status.st_rdev);
    // Archives may lack sub-second timestamps.
    let is_same_time = old_stat.st_mtime == new_stat.st_mtime
        && (old_stat.st_mtime_nsec == new_stat.st_mtime_nsec
            || old_stat.st_mtime_nsec == 0
            || new_stat.st_mtime_nsec == 0);
    // A copy-up breaks hard links, so the container has created every link in the writable layer. A new layer needs all their names.
    let is_same_file = is_same_time && old_stat.st_size == new_stat.st_size && new_stat.st_nlink <= 1;
    common_fields(old_stat) == common_fields(new_stat) && (file_type_of(new_stat) == SFlag::S_IFDIR || is_same_file)
}

/// Whether two files of the same type have equal content. Timestamps cannot tell: layers have whole seconds, and a
/// writer can set them.
fn has_same_content(image: &File, upper_dir: &File, entry_name: &CStr, status: &FileStat) -> io::Result<bool> {
    match file_type_of(status) {
        SFlag::S_IFLNK => Ok(readlinkat(image, entry_name)? == readlinkat(upper_dir, entry_name)?),
        SFlag::S_IFREG => {
            let (image_file, upper_file) =
                (open_file(image.as_fd(), entry_name)?, open_file(upper_dir.as_fd(), entry_name)?);
            let read_capability = |file: &File| file.get_xattr(CAPABILITY).unwrap_or_default();
            Ok(read_capability(&image_file) == read_capability(&upper_file) && has_same_bytes(image_file, upper_file)?)
        }
        _ => Ok(true),
    }
}

fn has_same_bytes(old_file: File, new_file: File) -> io::Result<bool> {
    let (mut old_file, mut new_file) =
        (BufReader::with_capacity(CHUNK, old_file), BufReader::with_capacity(CHUNK, new_file));
    loop {
        let (old_bytes, new_bytes) = (old_file.fill_buf()?, new_file.fill_buf()?);
        let common_len = old_bytes.len().min(new_bytes.len());
        if old_bytes[..common_len] != new_bytes[..common_len] {
            return Ok(false);
        }
        if common_len == 0 {
            return Ok(old_bytes.is_empty() && new_bytes.is_empty());
        }
        old_file.consume(common_len);
        new_file.consume(common_len);
    }
}

/// Whether a file exists only as the mount point of a standard mount. Docker keeps these below the writable layer.
fn is_mount_placeholder(parent: BorrowedFd<'_>, entry_name: &CStr, path: &Path, status: &FileStat) -> io::Result<bool> {
    let list_names = || sorted_directory_names(open_directory(parent, entry_name)?.as_fd());
    let is_directory = file_type_of(status) == SFlag::S_IFDIR;
    Ok(match path.to_str() {
        Some("dev" | "proc" | "sys") => is_directory && list_names()?.is_empty(),
        Some("etc/hostname" | "etc/hosts" | "etc/resolv.conf") => {
            file_type_of(status) == SFlag::S_IFREG && status.st_size == 0
        }
        Some("etc") if is_directory => {
            let directory = open_directory(parent, entry_name)?;
            for entry_name in list_names()? {
                let status = self::lstat_at(directory.as_fd(), &entry_name)?;
                let path = path.join(OsStr::from_bytes(entry_name.to_bytes()));
                if !is_mount_placeholder(directory.as_fd(), &entry_name, &path, &status)? {
                    return Ok(false);
                }
            }
            true
        }
        _ => false,
    })
}
