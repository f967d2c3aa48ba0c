//! The files that a step reads, and the digest of their content for its cache key.
//!
//! As in BuildKit, the digest covers names, types, modes, owners and bytes, but no times.

use std::collections::HashMap;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use blake3::Hasher;
use jiff::Timestamp;
use skep_common::parallel;
use xattr::FileExt;

use crate::cache::Cache;
use crate::error::{Error, Result};
use crate::layer::{CAPABILITY, open_listed};
use crate::patterns::{FileFilter, Patterns, clean_path, has_wildcards};
use crate::tree::{Content, Entry, Node, Tree};

/// The coarsest timestamps of a file system, in seconds. A file that has changed more recently could change again and keep its ctime.
const TIMESTAMP_RESOLUTION: i64 = 2;
/// Fewer bytes are read again in each build. A file counts as at least one block.
const REMEMBERED_BYTES_MIN: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 4096;
const FILES_PER_TASK: usize = 64;
const THREADS_MAX: usize = 8;

/// One file, or one directory with the files below it.
#[derive(Debug)]
pub(crate) struct Selection {
    /// The last component of the path that has selected it.
    pub name: PathBuf,
    pub entry: Entry,
    /// Paths relative to the directory, each parent before its files.
    pub below: Vec<(PathBuf, Entry)>,
    /// Whether an archive is unpacked instead of copied.
    pub unpacks: bool,
    pub provenance: Provenance,
}

/// Where selected files are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Provenance {
    /// In a user's directory, where they may change at any time.
    Context,
    /// In a layer, where they never change.
    Layer,
    /// Among the step's temporary files.
    Fetched,
}

impl Tree {
    /// Selects the file at a path, following symlinks.
    pub(crate) fn select(&self, path: &str, filter: &FileFilter) -> Result<Selection> {
        let path = PathBuf::from(clean_path(path));
        let node = self.follow(&path)?.ok_or_else(|| self.not_found(&path))?;
        self.select_node(&path, &node, filter)
    }

    /// Selects the files that match a path with wildcards. The directory before the first wildcard must exist.
    pub(crate) fn select_matching(&self, pattern: &str, filter: &FileFilter) -> Result<Vec<Selection>> {
        let pattern = clean_path(pattern);
        if !has_wildcards(&pattern) {
            return Ok(vec![self.select(&pattern, filter)?]);
        }
        let literal_count = pattern.split('/').take_while(|name| !has_wildcards(name)).count();
        let start = PathBuf::from_iter(pattern.split('/').take(literal_count));
        let mut nodes = vec![self.follow(&start)?.ok_or_else(|| self.not_found(&start))?];
        for name in pattern.split('/').skip(literal_count) {
            // The slash keeps a leading `!` from meaning an exception.
            let glob = Patterns::parse(&[format!("/{name}")]).map_err(|_| format!("invalid pattern {pattern:?}"))?;
            // A name such as `[id]` also means itself.
            let matches =
                |node: &Node| node.path.ends_with(name) || glob.matches(&file_name(&node.path).to_string_lossy());
            nodes = nodes.iter().map(|node| self.children(node)).collect::<Result<Vec<_>>>()?.concat();
            nodes.retain(matches);
        }
        nodes.retain(|node| node.entry.is_directory() || filter.matches(&file_name(&node.path).to_string_lossy()));
        let select =
            |node: &Node| self.select_node(&node.path, self.follow(&node.path)?.as_ref().unwrap_or(node), filter);
        nodes.iter().map(select).collect()
    }

    fn select_node(&self, path: &Path, node: &Node, filter: &FileFilter) -> Result<Selection> {
        let mut below = Vec::new();
        self.walk(node, Path::new(""), filter, &mut below)?;
        let (name, entry) = (file_name(path).to_owned(), node.entry.clone());
        let provenance = if self.is_context() { Provenance::Context } else { Provenance::Layer };
        Ok(Selection { name, entry, below, unpacks: false, provenance })
    }

    pub(crate) fn not_found(&self, path: &Path) -> Error {
        let place =
            if self.is_context() { "the build context, or .dockerignore excludes it" } else { "the image of --from" };
        format!("\"/{}\": not found: it is not in {place}", path.display()).into()
    }
}

fn file_name(path: &Path) -> &Path {
    path.file_name().unwrap_or_default().as_ref()
}

/// The digest of a step's inputs. `now` is a time before they were listed.
///
/// The cache remembers the digest of the bytes for as long as every file keeps its path, inode, size, mtime and ctime. No program can set
/// a ctime.
pub(crate) fn digest(inputs: &[Selection], cache: &Cache, now: Timestamp) -> Result<String> {
    let (mut shape, mut identity) = (Hasher::new(), Hasher::new());
    let (mut files, mut inodes, mut bytes, mut is_settled) = (Vec::new(), HashMap::new(), 0, true);
    for input in inputs {
        shape.update(&[u8::from(input.unpacks)]).update(&input.below.len().to_le_bytes());
        for (path, entry) in
            [(&input.name, &input.entry)].into_iter().chain(input.below.iter().map(|(path, it)| (path, it)))
        {
            add_path(&mut shape, path);
            add_numbers(&mut shape, &[entry.mode, entry.owner.0, entry.owner.1].map(u64::from));
            match &entry.content {
                Content::File { path, metadata, has_links } => {
                    let inode = (metadata.dev(), metadata.ino());
                    let first_name = if *has_links { *inodes.entry(inode).or_insert(files.len()) } else { files.len() };
                    add_numbers(shape.update(b"f"), &[first_name as u64]);
                    add_path(&mut identity, path);
                    let times = [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()];
                    add_numbers(&mut identity, &times.map(i64::cast_unsigned));
                    add_numbers(&mut identity, &[inode.0, inode.1, metadata.len()]);
                    is_settled &= input.provenance == Provenance::Layer
                        || metadata.ctime() + TIMESTAMP_RESOLUTION < now.as_second();
                    files.push(path.as_path());
                    bytes += metadata.len().max(BLOCK_BYTES);
                }
                Content::Symlink(target) => add_path(shape.update(b"l"), target),
                Content::Special(kind, device) => add_numbers(shape.update(&[kind.as_byte()]), &[*device]),
                Content::Directory { .. } | Content::Whiteout => _ = shape.update(b"d"),
            }
        }
    }
    let content = match is_settled && bytes >= REMEMBERED_BYTES_MIN {
        true => cache.remembered_digest(&identity.finalize().to_hex(), || hash_files(&files))?,
        false => hash_files(&files)?,
    };
    Ok(shape.update(content.as_bytes()).finalize().to_hex().to_string())
}

fn add_path(hasher: &mut Hasher, path: &Path) {
    hasher.update(path.as_os_str().as_bytes()).update(b"\0");
}

fn add_numbers(hasher: &mut Hasher, numbers: &[u64]) {
    numbers.iter().for_each(|number| _ = hasher.update(&number.to_le_bytes()));
}

fn hash_files(files: &[&Path]) -> Result<String> {
    let hash_task = |files: &&[&Path]| {
        let mut hasher = Hasher::new();
        files.iter().try_for_each(|path| hash_file(path, &mut hasher).map_err(Error::file("read", path)))?;
        Ok(hasher.finalize())
    };
    let (tasks, mut hashes) = (Vec::from_iter(files.chunks(FILES_PER_TASK)), Vec::<Result<blake3::Hash>>::new());
    let thread_count = std::thread::available_parallelism().map_or(1, |count| count.get().min(THREADS_MAX));
    parallel::each(&tasks, thread_count, hash_task, |hash| hashes.push(hash));
    let mut hasher = Hasher::new();
    hashes.into_iter().try_for_each(|hash| hash.map(|hash| _ = hasher.update(hash.as_bytes())))?;
    Ok(hasher.finalize().to_hex().to_string())
}

fn hash_file(path: &Path, hasher: &mut Hasher) -> io::Result<()> {
    let file = open_listed(path)?;
    let capability = file.get_xattr(CAPABILITY).unwrap_or_default().unwrap_or_default();
    hasher
        .update(blake3::hash(&capability).as_bytes())
        .update(Hasher::new().update_reader(file)?.finalize().as_bytes());
    Ok(())
}
