//! Reads the files of a build context, or the merged files of a stack of layers, without a mount.
//!
//! The kernel never follows a symlink here: each one is resolved within the tree, as in a chroot.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use skep_common::overlay;
use skep_image::Layer;

use crate::Context;
use crate::error::{Error, Result};
use crate::patterns::{FileFilter, Patterns};

/// The kernel's limit for the symlinks in one path.
const LINKS_MAX: usize = 40;
/// The image store refuses deeper layers.
const DEPTH_MAX: usize = 255;

/// A file's type and metadata, and where its content is.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub content: Content,
    pub mode: u32,
    pub owner: (u32, u32),
    pub mtime: i64,
}

#[derive(Debug, Clone)]
pub(crate) enum Content {
    /// An opaque directory hides the files that lower layers have in it.
    Directory {
        is_opaque: bool,
    },
    /// `has_links` says that other entries may have the same inode.
    File {
        path: PathBuf,
        metadata: Box<Metadata>,
        has_links: bool,
    },
    Symlink(PathBuf),
    /// A device with its number, or a named pipe.
    Special(tar::EntryType, u64),
    /// Hides a file of the lower layers.
    Whiteout,
}

impl Entry {
    pub(crate) fn directory(owner: (u32, u32), mtime: i64) -> Self {
        Self { content: Content::Directory { is_opaque: false }, mode: 0o755, owner, mtime }
    }

    /// Reads a file of the host. Returns `None` if it is missing, or is a socket, which no image can hold.
    pub(crate) fn read(path: PathBuf) -> Result<Option<Self>> {
        let metadata = match fs::symlink_metadata(&path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) => return Ok(None),
            result => result.map_err(Error::file("read", &path))?,
        };
        let (mode, owner, mtime) = (metadata.mode() & 0o7777, (metadata.uid(), metadata.gid()), metadata.mtime());
        let content = match metadata.file_type() {
            kind if kind.is_file() => {
                Content::File { path, has_links: metadata.nlink() > 1, metadata: metadata.into() }
            }
            kind if kind.is_dir() => Content::Directory { is_opaque: false },
            kind if kind.is_symlink() => Content::Symlink(fs::read_link(&path).map_err(Error::file("read", &path))?),
            kind if kind.is_char_device() && metadata.rdev() == 0 => Content::Whiteout,
            kind if kind.is_char_device() => Content::Special(tar::EntryType::Char, metadata.rdev()),
            kind if kind.is_block_device() => Content::Special(tar::EntryType::Block, metadata.rdev()),
            kind if kind.is_fifo() => Content::Special(tar::EntryType::Fifo, 0),
            _ => return Ok(None),
        };
        Ok(Some(Self { content, mode, owner, mtime }))
    }

    pub(crate) fn is_directory(&self) -> bool {
        matches!(self.content, Content::Directory { .. })
    }

    pub(crate) fn link_target(&self) -> Option<PathBuf> {
        if let Content::Symlink(target) = &self.content { Some(target.clone()) } else { None }
    }
}

/// Whether a directory of a layer hides the lower layers' directories.
pub(crate) fn is_opaque(directory: &Path) -> bool {
    xattr::get(directory, overlay::opaque_attribute()).is_ok_and(|value| value.as_deref() == Some(b"y"))
}

/// The sorted names in a directory of the host.
pub(crate) fn list_names(directory: &Path) -> Result<Vec<OsString>> {
    let names = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<OsString> = names.map_err(Error::file("list", directory))?;
    names.sort();
    Ok(names)
}

pub(crate) fn check_depth(path: &Path) -> Result<()> {
    match path.components().count() {
        ..=DEPTH_MAX => Ok(()),
        _ => Err(format!("directories are nested more than {DEPTH_MAX} levels deep").into()),
    }
}

/// Resolves a path as a chroot does, to a relative path without symlinks. That path need not exist. `link_at` reads the symlink at such a
/// path, if there is one.
pub(crate) fn resolve(path: &Path, link_at: &mut dyn FnMut(&Path) -> Result<Option<PathBuf>>) -> Result<PathBuf> {
    let (mut resolved, mut rest, mut links_left) = (PathBuf::new(), path.to_owned(), LINKS_MAX);
    loop {
        let mut components = rest.components();
        let (component, mut following) = (components.next(), components.as_path().to_owned());
        match component {
            None => return Ok(resolved),
            Some(Component::RootDir) => resolved.clear(),
            Some(Component::ParentDir) => _ = resolved.pop(),
            Some(Component::Normal(name)) => {
                resolved.push(name);
                check_depth(&resolved)?;
                if let Some(target) = link_at(&resolved)? {
                    let too_many = || format!("{}: too many levels of symbolic links", path.display());
                    links_left = links_left.checked_sub(1).ok_or_else(too_many)?;
                    resolved.pop();
                    following = target.join(following);
                }
            }
            Some(Component::CurDir | Component::Prefix(_)) => {}
        }
        rest = following;
    }
}

/// The files that a step can read.
#[derive(Debug, Clone)]
pub(crate) struct Tree {
    /// The root of each layer, topmost first.
    layers: Vec<PathBuf>,
    /// The files that are visible; `None` if this is not a context.
    context_filter: Option<Arc<FileFilter>>,
}

/// A file of a tree.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    /// The path from the tree's root, without symlinks.
    pub path: PathBuf,
    pub entry: Entry,
    /// The directories of the host that make up this one, topmost first.
    directories: Vec<PathBuf>,
}

impl Tree {
    pub(crate) fn of_layers(layers: &[Layer]) -> Self {
        Self { layers: layers.iter().rev().map(|layer| layer.path.clone()).collect(), context_filter: None }
    }

    pub(crate) fn of_context(context: &Context) -> Self {
        let filter = FileFilter { include: None, left_out: Patterns::clone(&context.ignored) };
        Self { layers: vec![context.directory.clone()], context_filter: Some(filter.into()) }
    }

    /// Whether these are a user's files, which may change during the build.
    pub(crate) fn is_context(&self) -> bool {
        self.context_filter.is_some()
    }

    pub(crate) fn root(&self) -> Node {
        Node { path: PathBuf::new(), entry: Entry::directory((0, 0), 0), directories: self.layers.clone() }
    }

    pub(crate) fn child(&self, parent: &Node, name: &OsStr) -> Result<Option<Node>> {
        let path = parent.path.join(name);
        let Some(filter) = &self.context_filter else { return merged_child(parent, name, path) };
        let text = path.to_string_lossy();
        let is_ignored = !filter.matches(&text);
        if is_ignored && !filter.may_match_below(&text) {
            return Ok(None);
        }
        let Some(mut node) = merged_child(parent, name, path)? else { return Ok(None) };
        node.entry.owner = (0, 0);
        // An ignored directory stays if an exception keeps something in it.
        Ok(Some(node).filter(|node| !is_ignored || self.children(node).is_ok_and(|children| !children.is_empty())))
    }

    /// The files in a directory, sorted.
    pub(crate) fn children(&self, parent: &Node) -> Result<Vec<Node>> {
        check_depth(&parent.path)?;
        let mut names = parent.directories.iter().map(|path| list_names(path)).collect::<Result<Vec<_>>>()?.concat();
        names.sort();
        names.dedup();
        names.iter().filter_map(|name| self.child(parent, name).transpose()).collect()
    }

    /// The file at a path without symlinks.
    pub(crate) fn get(&self, path: &Path) -> Result<Option<Node>> {
        path.iter().try_fold(Some(self.root()), |parent, name| parent.map_or(Ok(None), |it| self.child(&it, name)))
    }

    /// The file at a path, following all symlinks.
    pub(crate) fn follow(&self, path: &Path) -> Result<Option<Node>> {
        self.get(&resolve(path, &mut |path| Ok(self.get(path)?.and_then(|node| node.entry.link_target())))?)
    }

    /// Adds the files below a directory that the filter selects, and their parents. Paths start with `prefix`.
    pub(crate) fn walk(
        &self,
        directory: &Node,
        prefix: &Path,
        filter: &FileFilter,
        found: &mut Vec<(PathBuf, Entry)>,
    ) -> Result<()> {
        for child in self.children(directory)? {
            let path = prefix.join(child.path.file_name().unwrap_or_default());
            let (text, count) = (path.to_string_lossy(), found.len());
            found.push((path.clone(), child.entry.clone()));
            if child.entry.is_directory() && filter.may_match_below(&text) {
                self.walk(&child, &path, filter, found)?;
            }
            if found.len() == count + 1 && !filter.matches(&text) {
                found.pop();
            }
        }
        Ok(())
    }
}

/// Looks up a name as overlayfs does.
fn merged_child(parent: &Node, name: &OsStr, path: PathBuf) -> Result<Option<Node>> {
    let (mut topmost, mut directories) = (None, Vec::<PathBuf>::new());
    for directory in &parent.directories {
        let Some(entry) = Entry::read(directory.join(name))? else { continue };
        let is_merged = entry.is_directory() && !directories.last().is_some_and(|upper| is_opaque(upper));
        topmost.get_or_insert(entry);
        if !is_merged {
            break;
        }
        directories.push(directory.join(name));
    }
    let entry = topmost.filter(|entry| !matches!(entry.content, Content::Whiteout));
    Ok(entry.map(|entry| Node { path, entry, directories }))
}
