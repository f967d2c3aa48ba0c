//! Opens paths below a root directory, in any order, without following symbolic links.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use skep_common::confined::{self, Links};

use super::inode::Inode;
use super::path::{DEPTH_MAX, TreePath};

/// Opens paths below a root directory without following symlinks. Keeps the most recently used directory open, to speed up nearby lookups.
pub(crate) struct Cursor(confined::Cursor);

impl Cursor {
    pub(crate) fn new(root: File) -> Self {
        Self(confined::Cursor::new(root, Links::Refuse, DEPTH_MAX))
    }

    pub(crate) fn open(&mut self, path: &TreePath) -> io::Result<Inode> {
        Inode::open(self.open_parent(path)?, path.name())
    }

    /// The directory that holds `path`. A symbolic link on the way is an error.
    pub(crate) fn open_parent(&mut self, path: &TreePath) -> io::Result<&File> {
        self.resolve_parent(path, false)
    }

    /// Like [`Cursor::open_parent`], but creates missing directories.
    pub(crate) fn create_parent(&mut self, path: &TreePath) -> io::Result<&File> {
        self.resolve_parent(path, true)
    }

    fn resolve_parent(&mut self, path: &TreePath, create_missing: bool) -> io::Result<&File> {
        let parent = path.parent().unwrap_or(Path::new(""));
        Ok(self.0.open_directory(parent.as_os_str().as_bytes(), create_missing)?)
    }
}
