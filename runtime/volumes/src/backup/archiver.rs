//! Turns a directory into blobs and trees, and saves its snapshot.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use jiff::Timestamp;
use rustic_core::repofile::{BlobType, Node, SnapshotFile, SnapshotSummary, Tree};
use rustic_core::{DataId, FileType, Id, TreeId};

use super::backend::{Backend, lock, restart_if_stale};
use super::blobs::Blobs;
use super::chunker::{CHUNK_BYTES_MAX, Chunker};
use super::crypto::sha256;
use super::index::{Index, State};
use super::node::{ancestor_node, timestamp, to_node};
use super::pack::BlobKey;
use super::packer::{BlobQueue, store_blobs};
use crate::error::{Context, Error, Result};
use crate::tree::attributes::nanoseconds;
use crate::tree::content::read_up_to;
use crate::tree::inode::Inode;
use crate::tree::path::TreePath;
use crate::tree::stamp::Stamper;
use crate::tree::walk::Walk;
use crate::{Pass, Progress};

/// The size limit of a serialized tree, because blob lengths in a pack are 32-bit values.
const TREE_BYTES_MAX: usize = 3 << 30;

pub(super) struct Source<'a> {
    pub(super) root: &'a Path,
    /// The root's path in the snapshot.
    pub(super) name: &'a TreePath,
    pub(super) pass: Pass,
    /// The tree of the parent snapshot.
    pub(super) parent: Option<TreeId>,
    pub(super) progress: &'a Progress,
}

pub(super) fn archive(backend: &Backend, source: &Source<'_>, mut snapshot: SnapshotFile) -> Result<SnapshotFile> {
    let chunker = backend.config.poly().ok().and_then(Chunker::new);
    let chunker = chunker.ok_or_else(|| backend.unsupported("the chunker polynomial"))?;
    let used_blobs = store_blobs(backend, |queue| {
        let mut archiver = Archiver {
            source,
            blobs: Blobs::new(Index::load(backend)?),
            queue,
            chunker,
            stamper: Stamper::new()?,
            buffer: vec![0; 2 * CHUNK_BYTES_MAX],
            directories: Vec::new(),
            used: HashSet::new(),
            summary: SnapshotSummary::default(),
        };
        snapshot.tree = archiver.run()?;
        archiver.summary.backup_end = jiff::Zoned::now();
        snapshot.summary = Some(archiver.summary);
        Ok(archiver.used)
    })?;
    snapshot.id = commit(backend, &snapshot, &used_blobs)?.into();
    Ok(snapshot)
}

/// Writes the backup snapshot, checking both before and after that all its blobs are in pack files not marked for deletion. If a concurrent
/// prune marks one of those packs later, the prune that would delete it is certain to see this snapshot. This does not depend on
/// synchronized clocks.
fn commit(backend: &Backend, snapshot: &SnapshotFile, used_blobs: &HashSet<BlobKey>) -> Result<Id> {
    let load_if_complete = || {
        let blobs = Blobs::new(restart_if_stale(|| Index::load(backend))?);
        Result::Ok(used_blobs.iter().all(|key| blobs.is_reusable(*key)).then_some(blobs.index))
    };
    let incomplete_error = || {
        let url = backend.store.url();
        Error::stale(format!("data was removed from the backup repository {url} during the backup: try again"))
    };
    let repository_index = load_if_complete()?.ok_or_else(incomplete_error)?;
    let faulty_packs = repository_index.packs.iter().filter(|pack| pack.state == State::Live && pack.is_faulty);
    lock(&backend.suspects).extend(faulty_packs.map(|pack| pack.id));
    let id = backend.write_json(FileType::Snapshot, snapshot)?;
    if !repository_index.is_current()? && load_if_complete()?.is_none() {
        backend.remove(FileType::Snapshot, &id)?;
        return Err(incomplete_error());
    }
    backend.check_not_replaced().map(|()| id)
}

/// A directory whose entries are still being read.
struct Directory {
    node: Node,
    nodes: Vec<Node>,
    /// The directory's entries in the parent snapshot that the tree walk has not reached yet, in descending order.
    previous: Vec<Node>,
}

struct Archiver<'a> {
    source: &'a Source<'a>,
    blobs: Blobs<'a>,
    queue: &'a mut BlobQueue,
    chunker: Chunker,
    stamper: Stamper,
    buffer: Vec<u8>,
    directories: Vec<Directory>,
    used: HashSet<BlobKey>,
    summary: SnapshotSummary,
}

impl Archiver<'_> {
    fn run(&mut self) -> Result<TreeId> {
        let source = self.source;
        self.open_directory(Node::default(), source.parent)?;
        for name in source.name.iter().take(source.name.depth() - 1) {
            let previous_node = self.take_previous(name);
            self.open_directory(ancestor_node(name), previous_node.and_then(|node| node.subtree))?;
        }
        let mut tree_walker = Walk::new(source.root, source.pass)?;
        while let Some((path, inode)) = tree_walker.next_entry()? {
            source.progress.check_cancelled()?;
            self.close_directories(source.name.depth() + path.depth())?;
            if !inode.status.file_type().is_socket() {
                self.add_entry(&path, inode)?;
            }
        }
        self.close_directories(0)
    }

    fn take_previous(&mut self, name: &OsStr) -> Option<Node> {
        let previous_entries = &mut self.directories.last_mut()?.previous;
        std::iter::from_fn(|| previous_entries.pop_if(|node| *node.name() <= *name)).find(|node| *node.name() == *name)
    }

    fn open_directory(&mut self, node: Node, previous_tree: Option<TreeId>) -> Result<()> {
        // Ignore the parent snapshot's tree unless it is reusable, because reading a tree that is in S3 archive storage (Glacier) would
        // fail the backup.
        let previous_tree = previous_tree.filter(|id| self.blobs.is_reusable((**id, BlobType::Tree)));
        let mut previous_entries =
            previous_tree.map(|id| self.blobs.try_read_tree(&id)).transpose()?.flatten().unwrap_or_default();
        previous_entries.reverse();
        self.directories.push(Directory { node, nodes: Vec::new(), previous: previous_entries });
        Ok(())
    }

    /// Pops directories off the traversal stack until `depth` remain, and stores each one as a restic tree blob. Returns the tree ID of the
    /// outermost directory that was popped.
    fn close_directories(&mut self, depth: usize) -> Result<TreeId> {
        let mut id = TreeId::default();
        while self.directories.len() > depth
            && let Some(Directory { node, nodes: child_nodes, .. }) = self.directories.pop()
        {
            let json = serde_json::to_vec(&Tree { nodes: child_nodes }).ok().filter(|json| json.len() < TREE_BYTES_MAX);
            let too_large_error = || Error::new(format!("cannot back up {:?}: it has too many entries", node.name));
            let mut json = json.ok_or_else(too_large_error)?;
            json.push(b'\n');
            id = self.add_blob(BlobType::Tree, &json)?.into();
            self.summary.total_dirs_processed += 1;
            self.add_node(Node { subtree: Some(id), ..node });
        }
        Ok(id)
    }

    fn add_node(&mut self, node: Node) {
        if let Some(directory) = self.directories.last_mut() {
            directory.nodes.push(node);
        }
    }

    fn add_entry(&mut self, path: &TreePath, mut inode: Inode) -> Result<()> {
        let name = if path.depth() == 0 { self.source.name.name() } else { path.name() };
        let previous_node = self.take_previous(name);
        let mut node = self.describe(name, &mut inode).context("back up", path)?;
        if node.is_dir() {
            return self.open_directory(node, previous_node.and_then(|node| node.subtree));
        }
        if node.is_file() {
            let reused_content = previous_node.and_then(|previous_node| self.reuse_content(previous_node, &node));
            node.content = Some(reused_content.map_or_else(|| self.read_content(path, &inode), Ok)?);
            self.summary.total_files_processed += 1;
            self.summary.total_bytes_processed = self.summary.total_bytes_processed.saturating_add(node.meta.size);
        }
        self.add_node(node);
        Ok(())
    }

    /// Builds the tree node for an inode. Also opens a regular file for reading.
    fn describe(&mut self, name: &OsStr, inode: &mut Inode) -> io::Result<Node> {
        let (mut node, is_live_pass) = (to_node(name, inode)?, self.source.pass == Pass::Live);
        if (node.is_file() && is_live_pass) || node.meta.links > 1 {
            node.meta.inode = self.stamper.unique_inode_number(&inode.status);
        }
        if node.is_file() {
            inode.handle = inode.open_for_reading()?;
            let status = &inode.status;
            // Store the ctime only if it is reliable. Otherwise store the epoch: a constant lets the unchanged directories of a new clone
            // deduplicate.
            node.meta.ctime = Some(if is_live_pass && self.stamper.reliable_stamp(&inode.handle, status)?.is_some() {
                timestamp(nanoseconds(status.ctime(), status.ctime_nsec()))?
            } else {
                Timestamp::UNIX_EPOCH
            });
        }
        Ok(node)
    }

    /// The blobs of a file that is provably unchanged, if the repository still has them all.
    fn reuse_content(&mut self, previous_node: Node, node: &Node) -> Option<Vec<DataId>> {
        let stamp_of =
            |node: &Node| (node.is_file(), node.meta.inode, node.meta.size, node.meta.mtime, node.meta.ctime);
        if node.meta.ctime == Some(Timestamp::UNIX_EPOCH) || stamp_of(&previous_node) != stamp_of(node) {
            return None;
        }
        let blob_key = |id: &DataId| (**id, BlobType::Data);
        let content = previous_node.content.filter(|ids| ids.iter().all(|id| self.blobs.is_reusable(blob_key(id))))?;
        self.used.extend(content.iter().map(blob_key));
        self.summary.files_unmodified += 1;
        Some(content)
    }

    /// Reads up to the size that the file had when it was opened.
    fn read_content(&mut self, path: &TreePath, inode: &Inode) -> Result<Vec<DataId>> {
        let (mut buffer, mut content) = (std::mem::take(&mut self.buffer), Vec::new());
        let (mut offset, mut filled_len, mut is_at_end) = (0, 0, false);
        while !is_at_end {
            let limit = (buffer.len() - filled_len).min((inode.status.len() - offset) as usize);
            let bytes_read =
                read_up_to(&inode.handle, offset, &mut buffer[filled_len..filled_len + limit]).context("read", path)?;
            (offset, filled_len) = (offset + bytes_read as u64, filled_len + bytes_read);
            is_at_end = filled_len < buffer.len();
            let mut chunk_start = 0;
            while filled_len - chunk_start >= if is_at_end { 1 } else { CHUNK_BYTES_MAX } {
                self.source.progress.check_cancelled()?;
                let length = self.chunker.first_chunk(&buffer[chunk_start..filled_len]);
                content.push(self.add_blob(BlobType::Data, &buffer[chunk_start..chunk_start + length])?.into());
                self.source.progress.add_bytes(length as u64);
                chunk_start += length;
            }
            buffer.copy_within(chunk_start..filled_len, 0);
            filled_len -= chunk_start;
        }
        self.buffer = buffer;
        if self.source.pass == Pass::Final {
            inode.check_unchanged(path)?;
        }
        Ok(content)
    }

    fn add_blob(&mut self, blob_type: BlobType, content: &[u8]) -> Result<Id> {
        let blob_key = (sha256(content), blob_type);
        if self.used.insert(blob_key) && !self.blobs.is_reusable(blob_key) {
            self.summary.data_added += content.len() as u64;
            self.queue.push(blob_key, content)?;
        }
        Ok(blob_key.0)
    }
}
