//! Opens paths below a root directory, in any order, without following symbolic links.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{self, Mode};

use super::inode::{Inode, open_directory};
use super::path::TreePath;

/// A tree's root, and the directory that was used last.
pub(crate) struct Cursor {
    root: File,
    last: Option<(PathBuf, File)>,
}

impl Cursor {
    pub(crate) fn new(root: File) -> Self {
        Self { root, last: None }
    }

    pub(crate) fn open(&mut self, path: &TreePath) -> io::Result<Inode> {
        Inode::open(self.open_parent(path)?, path.name())
    }

    /// The directory that holds `path`. A symbolic link on the way is an error.
    pub(crate) fn open_parent(&mut self, path: &TreePath) -> io::Result<&File> {
        self.resolve_parent(path, false)
    }

    /// As [`Cursor::open_parent`], but creates missing directories.
    pub(crate) fn create_parent(&mut self, path: &TreePath) -> io::Result<&File> {
        self.resolve_parent(path, true)
    }

    fn resolve_parent(&mut self, path: &TreePath, create: bool) -> io::Result<&File> {
        let parent = path.parent().unwrap_or(Path::new(""));
        let below_last =
            self.last.take().and_then(|(last, directory)| Some((parent.strip_prefix(last).ok()?, directory)));
        let (rest, mut directory) = match below_last {
            Some(start) => start,
            None => (parent, self.root.try_clone()?),
        };
        for name in rest {
            directory = match open_directory(&directory, name) {
                Err(error) if create && error.kind() == io::ErrorKind::NotFound => {
                    fs::mkdirat(&directory, name, Mode::RWXU)?;
                    let created = open_directory(&directory, name)?;
                    fs::fchmod(&created, Mode::from_raw_mode(0o755))?;
                    created
                }
                result => result?,
            };
        }
        Ok(&self.last.insert((parent.to_owned(), directory)).1)
    }
}
