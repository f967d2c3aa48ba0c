//! The changes that a step makes to its parent's files, and their tar archive.
//!
//! Only metadata is in memory. The content of files is read when the archive is written.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, PipeReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, major, minor};
use tar::{Builder, EntryType, Header};
use xattr::FileExt;

use crate::error::{Error, Result};
use crate::tree::{self, Content, Entry, Node, Tree};

/// The only extended attribute that layers keep, as in Docker.
pub(crate) const CAPABILITY: &str = "security.capability";
const WHITEOUT_PREFIX: &str = ".wh.";
const OPAQUE_MARKER: &str = ".wh..wh..opq";
const BUFFER_BYTES: usize = 128 << 10;

/// A layer in the making. Paths are relative to the root and have no symlinks.
#[derive(Debug)]
pub(crate) struct Changes {
    parent: Tree,
    /// The parent's files that have been looked up.
    known: HashMap<PathBuf, Option<Node>>,
    entries: BTreeMap<PathBuf, Entry>,
}

impl Changes {
    pub(crate) fn new(parent: Tree) -> Self {
        let known = HashMap::from([(PathBuf::new(), Some(parent.root()))]);
        Self { parent, known, entries: BTreeMap::new() }
    }

    fn parent_node(&mut self, path: &Path) -> Result<Option<Node>> {
        if let Some(node) = self.known.get(path) {
            return Ok(node.clone());
        }
        let directory = self.parent_node(path.parent().unwrap_or(Path::new("")))?;
        let node = directory.map_or(Ok(None), |it| self.parent.child(&it, path.file_name().unwrap_or_default()))?;
        if node.as_ref().is_none_or(|node| node.entry.is_directory()) {
            self.known.insert(path.to_owned(), node.clone());
        }
        Ok(node)
    }

    /// The file at a path, with the changes so far.
    pub(crate) fn get(&mut self, path: &Path) -> Result<Option<Entry>> {
        match self.entries.get(path) {
            Some(entry) => Ok(Some(entry.clone())),
            None => Ok(self.parent_node(path)?.map(|node| node.entry)),
        }
    }

    /// Resolves all symlinks in a path, with the changes so far.
    pub(crate) fn resolve(&mut self, path: impl AsRef<Path>) -> Result<PathBuf> {
        tree::resolve(path.as_ref(), &mut |path| Ok(self.get(path)?.and_then(|entry| entry.link_target())))
    }

    /// Puts a directory and its ancestors into the layer. Those that exist keep their metadata, and the others get that of `new`.
    pub(crate) fn make_directories(&mut self, path: &Path, new: &Entry) -> Result<()> {
        let mut directory = PathBuf::new();
        for name in path {
            directory.push(name);
            let entry = self.get(&directory)?.unwrap_or_else(|| new.clone());
            if !entry.is_directory() {
                return Err(format!("cannot create the directory /{}: it exists as a file", directory.display()).into());
            }
            self.entries.insert(directory.clone(), entry);
        }
        Ok(())
    }

    /// Adds or replaces a file, whose directory is in the layer. A directory is merged with an existing one.
    pub(crate) fn insert(&mut self, path: PathBuf, mut entry: Entry) {
        if let Some(old) = self.entries.get(&path) {
            let is_merged = old.is_directory() && matches!(entry.content, Content::Directory { is_opaque: false });
            if let Content::Directory { is_opaque } = &mut entry.content {
                *is_opaque |= !matches!(old.content, Content::Directory { is_opaque: false });
            }
            if !is_merged {
                let below = self.entries.range(path.clone()..).map(|(other, _)| other);
                for other in Vec::from_iter(below.take_while(|other| other.starts_with(&path)).cloned()) {
                    self.entries.remove(&other);
                }
            }
        }
        self.entries.insert(path, entry);
    }

    /// Adds a directory in the format of overlayfs, such as an unpacked layer.
    pub(crate) fn apply_overlay(&mut self, directory: &Path, prefix: &Path) -> Result<()> {
        tree::check_depth(prefix)?;
        for name in tree::list_names(directory)? {
            let (file, path) = (directory.join(&name), prefix.join(&name));
            match Entry::read(file.clone())? {
                Some(entry) if entry.is_directory() => {
                    let content = Content::Directory { is_opaque: tree::is_opaque(&file) };
                    self.insert(path.clone(), Entry { content, ..entry });
                    self.apply_overlay(&file, &path)?;
                }
                Some(entry) => self.insert(path, entry),
                None => {}
            }
        }
        Ok(())
    }

    /// The files that a mount on `target` would create: the mount point and its missing ancestors.
    pub(crate) fn missing_paths(&mut self, target: &str) -> Result<Vec<PathBuf>> {
        let mut missing = Vec::new();
        for path in self.resolve(target)?.ancestors() {
            missing.extend(self.get(path)?.is_none().then(|| path.to_owned()));
        }
        Ok(missing)
    }

    /// Removes the `mount_points` that are still empty, and the directories that bring no change.
    pub(crate) fn trim(&mut self, mount_points: &[PathBuf]) -> Result<()> {
        // In reverse order, a directory comes right after the files in it.
        let mut last_kept = PathBuf::new();
        for path in Vec::from_iter(self.entries.keys().rev().cloned()) {
            let entry = &self.entries[&path];
            let attributes = (entry.mode, entry.owner);
            let is_needless = match entry.content {
                _ if last_kept.starts_with(&path) => false,
                Content::File { ref metadata, .. } => metadata.len() == 0 && mount_points.contains(&path),
                Content::Directory { .. } if mount_points.contains(&path) => true,
                Content::Directory { is_opaque: false } => {
                    let old = self.parent_node(&path)?.map(|node| node.entry).filter(Entry::is_directory);
                    old.is_some_and(|old| (old.mode, old.owner) == attributes)
                }
                _ => false,
            };
            if is_needless {
                self.entries.remove(&path);
            } else {
                last_kept = path;
            }
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Lets `consume` read the layer's archive while another thread writes it. That thread stops once `is_wanted` returns false.
    pub(crate) fn stream<T>(
        &self,
        is_wanted: &(dyn Fn() -> bool + Sync),
        consume: impl FnOnce(BufReader<PipeReader>) -> Result<T, skep_image::LoadError>,
    ) -> Result<T> {
        let pipe_error = |error: io::Error| Error::of(skep_common::ErrorKind::Internal, &error);
        let (reader, writer) = skep_runtime::archive_pipe().map_err(pipe_error)?;
        std::thread::scope(|scope| {
            let pack = || self.pack(BufWriter::with_capacity(BUFFER_BYTES, writer), is_wanted);
            let packer = std::thread::Builder::new().spawn_scoped(scope, pack).map_err(pipe_error)?;
            let consumed = consume(BufReader::with_capacity(BUFFER_BYTES, reader));
            match packer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe || consumed.is_ok() => Err(pipe_error(error)),
                _ => Ok(consumed?),
            }
        })
    }

    fn pack(&self, output: impl Write, is_wanted: &dyn Fn() -> bool) -> io::Result<()> {
        let (mut archive, mut first_names) = (Builder::new(output), HashMap::new());
        for (path, entry) in &self.entries {
            if !is_wanted() {
                return Err(io::Error::other(Error::canceled()));
            }
            append(&mut archive, path, entry, &mut first_names)
                .map_err(|error| io::Error::new(error.kind(), format!("cannot store /{}: {error}", path.display())))?;
        }
        archive.into_inner()?.flush()
    }
}

/// Opens a file that has been listed. It may have been replaced since, by a symlink or a named pipe.
pub(crate) fn open_listed(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?
        .into())
}

/// Appends an entry. `first_names` has the name under which each inode with hard links is in the archive.
fn append<'a>(
    archive: &mut Builder<impl Write>,
    path: &'a Path,
    entry: &Entry,
    first_names: &mut HashMap<(u64, u64), &'a Path>,
) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default();
    if name.as_bytes().starts_with(WHITEOUT_PREFIX.as_bytes()) {
        return Err(io::Error::other(
            "in an image, a name that starts with .wh. marks a deleted file: rename or remove it",
        ));
    }
    let header = |kind: EntryType| {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(entry.mode);
        header.set_uid(entry.owner.0.into());
        header.set_gid(entry.owner.1.into());
        header.set_mtime(entry.mtime.try_into().unwrap_or(0));
        header.set_size(0);
        header
    };
    match &entry.content {
        Content::Directory { is_opaque } => {
            archive.append_data(&mut header(EntryType::Directory), path.join(""), io::empty())?;
            if *is_opaque {
                archive.append_data(&mut header(EntryType::Regular), path.join(OPAQUE_MARKER), io::empty())?;
            }
            Ok(())
        }
        Content::File { path: source, metadata, has_links } => {
            let first_name =
                if *has_links { first_names.entry((metadata.dev(), metadata.ino())).or_insert(path) } else { path };
            if first_name != path {
                return archive.append_link(&mut header(EntryType::Link), path, first_name);
            }
            let (file, mut header) = (open_listed(source)?, header(EntryType::Regular));
            if let Ok(Some(capability)) = file.get_xattr(CAPABILITY) {
                archive.append_pax_extensions([(format!("SCHILY.xattr.{CAPABILITY}").as_str(), &capability[..])])?;
            }
            header.set_size(metadata.len());
            let mut content = file.take(metadata.len());
            archive.append_data(&mut header, path, &mut content)?;
            match content.limit() {
                0 => Ok(()),
                _ => Err(io::Error::other("the file was truncated while it was read: build again")),
            }
        }
        Content::Symlink(target) => {
            // `append_link` would normalize the target as a path.
            let (target, mut header) = (target.as_os_str().as_bytes(), header(EntryType::Symlink));
            let inline_length = target.len().min(header.as_old().linkname.len());
            if inline_length < target.len() {
                archive.append_pax_extensions([("linkpath", target)])?;
            }
            header.set_link_name_literal(&target[..inline_length])?;
            archive.append_data(&mut header, path, io::empty())
        }
        Content::Special(kind, device) => {
            let mut header = header(*kind);
            header.set_device_major(major(*device))?;
            header.set_device_minor(minor(*device))?;
            archive.append_data(&mut header, path, io::empty())
        }
        Content::Whiteout => {
            let whiteout = path.with_file_name(OsString::from_iter([WHITEOUT_PREFIX.as_ref(), name]));
            archive.append_data(&mut header(EntryType::Regular), whiteout, io::empty())
        }
    }
}
