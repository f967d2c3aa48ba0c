//! Makes a tree match a list of entries in walk order: keeps matching entries, creates missing ones, and removes the rest.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{self, AtFlags, Mode};
use skep_common::files::{open_unless_mounted, remove_tree_at};

use super::attributes::Attributes;
use super::cursor::Cursor;
use super::inode::{Inode, create_file, create_special, list_descending, open_directory};
use super::path::TreePath;
use super::walk::Structure;
use crate::error::{Context, Result, invalid_data};

/// A directory whose entries are still arriving.
struct Level {
    path: TreePath,
    directory: File,
    attributes: Attributes,
    /// The file names in this destination directory that have not yet been matched with a source entry, in descending order. Names that are
    /// never matched are deleted.
    unvisited: Vec<OsString>,
}

/// Makes a destination directory tree match a list of source entries, by creating and deleting entries. Writing the content of regular
/// files is left to the caller.
pub(crate) struct Mirror {
    cursor: Cursor,
    stack: Vec<Level>,
    previous: Option<TreePath>,
    /// The device and inode numbers of hard-linked destination files that have already been reused for a source file. Each is reused only
    /// once, so that unrelated source files do not end up hard-linked together.
    claimed: HashSet<(u64, u64)>,
}

impl Mirror {
    pub(crate) fn new(root: File) -> Self {
        Self { cursor: Cursor::new(root), stack: Vec::new(), previous: None, claimed: HashSet::new() }
    }

    /// Returns the regular file at `path`, which is new and empty if there was none.
    pub(crate) fn add_file(&mut self, path: &TreePath) -> Result<Inode> {
        let existing_inode = self.advance(path)?;
        let reused_inode = self
            .keep_if(path, existing_inode, |target_tree, inode| Ok(inode.status.is_file() && target_tree.claim(inode)));
        let create_empty_file = || Inode::new(create_file(parent(&self.stack)?, path.name())?);
        reused_inode.and_then(|reused_inode| reused_inode.map_or_else(create_empty_file, Ok)).context("create", path)
    }

    pub(crate) fn add_structure(&mut self, path: &TreePath, contentless_entry: Structure) -> Result<()> {
        let existing_inode = self.advance(path)?;
        self.create_structure(path, contentless_entry, existing_inode).context("create", path)
    }

    /// Finishes the destination directories that are still being processed: deletes their entries that the source does not have, and sets
    /// their attributes.
    pub(crate) fn finish(mut self) -> Result<()> {
        parent(&self.stack).context("create", Path::new(""))?;
        self.close_levels(0)
    }

    fn create_structure(
        &mut self,
        path: &TreePath,
        contentless_entry: Structure,
        existing_inode: Option<Inode>,
    ) -> io::Result<()> {
        match contentless_entry {
            Structure::Directory(attributes) => {
                let (directory, unvisited_names) =
                    match self.keep_if(path, existing_inode, |_, inode| Ok(inode.status.is_dir()))? {
                        Some(Inode { handle, .. }) => list_descending(&handle).map(|names| (handle, names))?,
                        None => {
                            fs::mkdirat(parent(&self.stack)?, path.name(), Mode::RWXU)?;
                            (open_directory(parent(&self.stack)?, path.name())?, Vec::new())
                        }
                    };
                self.stack.push(Level { path: path.clone(), directory, attributes, unvisited: unvisited_names });
            }
            Structure::Special(special_file, attributes) => {
                let can_reuse_inode = |mirror: &mut Self, inode: &Inode| {
                    Ok(inode.special()?.as_ref() == Some(&special_file) && mirror.claim(inode))
                };
                let inode = match self.keep_if(path, existing_inode, can_reuse_inode)? {
                    Some(inode) => inode,
                    None => create_special(parent(&self.stack)?, path.name(), &special_file)?,
                };
                attributes.apply(&inode.handle)?;
            }
            Structure::HardLink(link_target) => {
                if link_target >= *path {
                    return Err(out_of_order());
                }
                if self
                    .keep_if(path, existing_inode, |mirror, inode| {
                        Ok(mirror.cursor.open(&link_target)?.id() == inode.id())
                    })?
                    .is_none()
                {
                    let target_parent = self.cursor.open_parent(&link_target)?;
                    fs::linkat(target_parent, link_target.name(), parent(&self.stack)?, path.name(), AtFlags::empty())?;
                }
            }
        }
        Ok(())
    }

    fn claim(&mut self, existing_inode: &Inode) -> bool {
        existing_inode.status.nlink() == 1 || self.claimed.insert(existing_inode.id())
    }

    /// Returns the file that already exists at `path` in the destination tree if `is_reusable` accepts it. Otherwise deletes that file and
    /// returns `None`.
    fn keep_if(
        &mut self,
        path: &TreePath,
        existing_inode: Option<Inode>,
        is_reusable: impl FnOnce(&mut Self, &Inode) -> io::Result<bool>,
    ) -> io::Result<Option<Inode>> {
        match existing_inode {
            Some(inode) if !is_reusable(self, &inode)? => {
                remove_tree_at(parent(&self.stack)?.as_fd(), path.name()).map(|()| None)
            }
            existing_inode => Ok(existing_inode),
        }
    }

    /// Removes the entries that sort between the previous path and `path`. Returns the existing inode at `path`, if any.
    fn advance(&mut self, path: &TreePath) -> Result<Option<Inode>> {
        if self.previous.replace(path.clone()).is_some_and(|previous_path| previous_path >= *path) {
            return Err(out_of_order()).context("create", path);
        }
        if path.depth() == 0 {
            return self.cursor.open(path).map(Some).context("open", path);
        }
        self.close_levels(path.depth())?;
        let parent_level = self.stack.last_mut().filter(|parent_level| path.parent() == Some(&parent_level.path));
        let parent_level = parent_level.ok_or_else(out_of_order).context("create", path)?;
        while let Some(name) = parent_level.unvisited.pop_if(|name| name.as_os_str() <= path.name()) {
            if name == path.name() {
                let entry = open_unless_mounted(parent_level.directory.as_fd(), &name).context("open", path)?;
                let entry = entry.ok_or_else(|| invalid_data("it is a mount point: unmount it first"));
                return entry.and_then(|entry| Inode::new(entry.into())).map(Some).context("replace", path);
            }
            remove_tree_at(parent_level.directory.as_fd(), &name).context("remove", &parent_level.path.join(&name))?;
        }
        Ok(None)
    }

    fn close_levels(&mut self, depth: usize) -> Result<()> {
        while let Some(Level { path, directory, attributes, unvisited: unvisited_names }) =
            self.stack.pop_if(|level| level.path.depth() >= depth)
        {
            for name in unvisited_names {
                remove_tree_at(directory.as_fd(), &name).context("remove", &path.join(&name))?;
            }
            attributes.apply(&directory).context("set the attributes of", &path)?;
        }
        Ok(())
    }
}

fn parent(stack: &[Level]) -> io::Result<&File> {
    stack.last().map(|level| &level.directory).ok_or_else(out_of_order)
}

fn out_of_order() -> io::Error {
    invalid_data("the list of files is out of order, repeats a name or lacks a directory")
}
