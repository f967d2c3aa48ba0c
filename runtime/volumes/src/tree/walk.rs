//! Walks a tree depth first, with names in byte order. It enters mounts, so that a copy has every file that a container sees.

use std::collections::HashMap;
use std::collections::hash_map::Entry as MapEntry;
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::attributes::{Attributes, nanoseconds};
use super::inode::{Inode, Special, if_present, list_descending, open_root};
use super::path::TreePath;
use crate::Pass;
use crate::error::{Context, Error, Result};

/// A tree entry without file content: a directory, a special file or a hard link.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Structure {
    Directory(Attributes),
    Special(Special, Attributes),
    /// Another name for an earlier entry.
    HardLink(TreePath),
}

/// Device, inode number, size and mtime. The last two detect an inode number that was reused during a walk.
type LinkKey = (u64, u64, u64, i128);

/// The first path of each hard-linked file whose other links have not all been visited yet.
#[derive(Default)]
pub(crate) struct HardLinks(HashMap<LinkKey, (TreePath, u64)>);

impl HardLinks {
    /// Records one path of a file that has `link_count` hard links. Returns the file's first path, or `None` if `path` is the first.
    pub(crate) fn record(&mut self, key: LinkKey, link_count: u64, path: &TreePath) -> Option<TreePath> {
        if link_count < 2 {
            return None;
        }
        match self.0.entry(key) {
            MapEntry::Vacant(entry) => {
                entry.insert((path.clone(), link_count - 1));
                None
            }
            MapEntry::Occupied(entry) if entry.get().1 == 1 => Some(entry.remove().0),
            MapEntry::Occupied(mut entry) => {
                entry.get_mut().1 -= 1;
                Some(entry.get().0.clone())
            }
        }
    }
}

/// A depth-first traversal of a directory tree, starting with its root. It holds the listings of the current directory and its ancestors.
pub(crate) struct Walk {
    root: Option<Inode>,
    stack: Vec<(TreePath, File, Vec<OsString>)>,
    links: HardLinks,
    pass: Pass,
}

impl Walk {
    pub(crate) fn new(root: &Path, copy_pass: Pass) -> Result<Self> {
        let root = Inode::new(open_root(root)?).context("read", root)?;
        Ok(Self { root: Some(root), stack: Vec::new(), links: HardLinks::default(), pass: copy_pass })
    }

    pub(crate) fn next_entry(&mut self) -> Result<Option<(TreePath, Inode)>> {
        let Some((path, inode)) = self.open_next()? else { return Ok(None) };
        if inode.status.is_dir() {
            let names = if_present(list_descending(&inode.handle)).context("list", &path)?.unwrap_or_default();
            self.stack.push((path.clone(), inode.handle.try_clone().context("open", &path)?, names));
        }
        Ok(Some((path, inode)))
    }

    fn open_next(&mut self) -> Result<Option<(TreePath, Inode)>> {
        if let Some(root_inode) = self.root.take() {
            return Ok(Some((TreePath::default(), root_inode)));
        }
        while let Some((parent, directory, names)) = self.stack.last_mut() {
            let Some(name) = names.pop() else {
                self.stack.pop();
                continue;
            };
            let path = parent.clone().into_child(&name).context("read", parent)?;
            match if_present(Inode::open(directory, &name)).context("open", &path)? {
                Some(inode) => return Ok(Some((path, inode))),
                None if self.pass == Pass::Final => return Err(Error::changed(&path)),
                None => {}
            }
        }
        Ok(None)
    }

    /// Classifies a directory entry as a directory, a special file, or a hard link to a file seen earlier. Returns `None` for a regular
    /// file seen for the first time. Call this only once per entry, because it records inodes to detect hard links.
    pub(crate) fn classify(&mut self, path: &TreePath, inode: &Inode) -> Result<Option<Structure>> {
        let read_attributes = || Attributes::read(inode).context("read", path);
        let status = &inode.status;
        if status.is_dir() {
            return Ok(Some(Structure::Directory(read_attributes()?)));
        }
        let key = (status.dev(), status.ino(), status.len(), nanoseconds(status.mtime(), status.mtime_nsec()));
        if let Some(first_path) = self.links.record(key, status.nlink(), path) {
            return Ok(Some(Structure::HardLink(first_path)));
        }
        inode
            .special()
            .context("read", path)?
            .map(|special_file| Ok(Structure::Special(special_file, read_attributes()?)))
            .transpose()
    }
}
