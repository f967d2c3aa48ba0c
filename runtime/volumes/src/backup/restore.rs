//! Restores a snapshot.
//!
//! One thread walks the trees and creates the entries. It sorts batches of the files' blobs by pack, so that one request serves many
//! files. Workers download, verify and write them.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};

use rustic_core::FileType;
use rustic_core::repofile::{BlobType, Node, SnapshotFile};
use zstd::bulk::Decompressor;

use super::backend::{Backend, restart_if_stale};
use super::blobs::Blobs;
use super::index::Index;
use super::node::{to_attributes, to_special};
use super::pack::Blob;
use crate::Progress;
use crate::error::{Context, Error, Result};
use crate::tree::attributes::Attributes;
use crate::tree::content::{set_size, write_sparse};
use crate::tree::cursor::Cursor;
use crate::tree::inode::{create_empty_root, open_root, sync_file_system};
use crate::tree::mirror::Mirror;
use crate::tree::path::TreePath;
use crate::tree::walk::{HardLinks, Structure};

const WORKERS: usize = 4;
const BATCH_BLOBS: usize = 4096;
/// The blobs that start in the same aligned range of this size are read with one request.
const REQUEST_BYTES: u64 = 4 << 20;
/// The longest gap of unneeded bytes within one request. A longer gap is worth a separate request.
const GAP_BYTES_MAX: u64 = 512 << 10;

/// A file that waits for content. The worker that writes the last part sets the attributes.
struct PendingFile {
    path: TreePath,
    attributes: Attributes,
    size: u64,
    missing_parts: AtomicUsize,
}

/// A blob, and its destination in a restored file.
#[derive(Clone)]
struct Part {
    pack: usize,
    blob: Blob,
    file: Arc<PendingFile>,
    offset: u64,
}

pub(super) fn restore(backend: &Backend, snapshot: &SnapshotFile, target: &Path, progress: &Progress) -> Result<()> {
    let (blobs, first_error) = (&Blobs::new(restart_if_stale(|| load_index(backend))?), &OnceLock::new());
    let root_node = find_root(blobs, snapshot)?;
    let target_tree = Mirror::new(create_empty_root(target)?);
    std::thread::scope(|scope| {
        let (request_tx, request_rx) = sync_channel(WORKERS);
        let request_rx = Arc::new(Mutex::new(request_rx));
        // Move every receiver into a worker thread, so that the channel closes when the last worker exits. Otherwise the thread that sends
        // the restore requests could block forever.
        for request_rx in vec![request_rx; WORKERS] {
            let worker_main = move || {
                run_worker(blobs, &request_rx, target, progress, first_error).map_err(|error| first_error.set(error))
            };
            if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, worker_main) {
                first_error.get_or_init(|| Error::io("start a thread", &error));
            }
        }
        let planner = Planner {
            blobs,
            mirror: target_tree,
            links: HardLinks::default(),
            batch: Vec::new(),
            requests: request_tx,
        };
        if let Err(error) = planner.run(root_node, progress) {
            first_error.get_or_init(|| error);
        }
    });
    first_error.get().cloned().map_or_else(|| sync_file_system(target), Err)
}

fn load_index(backend: &Backend) -> Result<Index<'_>> {
    let mut index = Index::read_files(backend)?;
    let pack_listing = backend.store.list(FileType::Pack);
    match pack_listing.and_then(|pack_listing| index.add_listing(pack_listing)).and_then(|()| index.read_headers()) {
        Err(error) if error.is_retryable() => Err(error),
        // A pack that cannot be accessed matters only if the snapshot needs it, and reading it then fails.
        _ => Ok(index),
    }
}

/// Finds the restic tree node of the directory that was backed up.
fn find_root(blobs: &Blobs<'_>, snapshot: &SnapshotFile) -> Result<Node> {
    let unsuitable_error = || {
        Error::new(format!(
            "snapshot {} is not a backup of one directory by its absolute path: restore it with restic",
            snapshot.id
        ))
    };
    let [path] = snapshot.paths.iter().collect::<Vec<_>>()[..] else { return Err(unsuitable_error()) };
    let mut node = Node { subtree: Some(snapshot.tree), ..Node::default() };
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let children = blobs.read_tree(&*node.subtree.ok_or_else(unsuitable_error)?)?;
        node = children.into_iter().find(|child| *child.name() == *name).ok_or_else(unsuitable_error)?;
    }
    if node.is_dir() { Ok(node) } else { Err(unsuitable_error()) }
}

struct Planner<'a> {
    blobs: &'a Blobs<'a>,
    mirror: Mirror,
    links: HardLinks,
    batch: Vec<Part>,
    requests: SyncSender<Vec<Part>>,
}

impl Planner<'_> {
    fn run(mut self, root: Node, progress: &Progress) -> Result<()> {
        let mut stack = vec![(self.add_directory(&TreePath::default(), &root)?, TreePath::default())];
        while let Some((children, parent)) = stack.last_mut() {
            progress.check_cancelled()?;
            let Some(node) = children.next() else {
                stack.pop();
                continue;
            };
            let path = parent.clone().into_child(&node.name()).context("restore", parent)?;
            if node.is_dir() {
                stack.push((self.add_directory(&path, &node)?, path));
            } else {
                self.add_file(path, node)?;
            }
        }
        self.send_batch()?;
        self.mirror.finish()
    }

    fn add_directory(&mut self, path: &TreePath, node: &Node) -> Result<std::vec::IntoIter<Node>> {
        let tree = node.subtree.ok_or_else(|| self.blobs.damaged("a directory has no tree"))?;
        self.mirror.add_structure(path, Structure::Directory(to_attributes(&node.meta)))?;
        Ok(self.blobs.read_tree(&tree)?.into_iter())
    }

    fn add_file(&mut self, path: TreePath, Node { node_type, meta, content, .. }: Node) -> Result<()> {
        let attributes = to_attributes(&meta);
        let link_count = if meta.inode == 0 { 1 } else { meta.links };
        if let Some(link_target) =
            self.links.record((meta.device_id, meta.inode, meta.size, attributes.mtime), link_count, &path)
        {
            return self.mirror.add_structure(&path, Structure::HardLink(link_target));
        }
        if let Some(special_file) = to_special(&node_type) {
            return self.mirror.add_structure(&path, Structure::Special(special_file, attributes));
        }
        let content = content.ok_or_else(|| self.blobs.damaged("a file has no list of blobs"))?;
        let inode = self.mirror.add_file(&path)?;
        if content.is_empty() {
            return attributes.apply(&inode.handle).context("set the attributes of", &path);
        }
        // The restic tree node records a larger size than the content has if the file shrank during a live backup.
        let file_size = content
            .iter()
            .map(|id| Ok(self.blobs.find((**id, BlobType::Data))?.1.content_length()))
            .sum::<Result<u64>>()?;
        let file = Arc::new(PendingFile { path, attributes, size: file_size, missing_parts: content.len().into() });
        let mut offset = 0;
        for id in content {
            let (pack, blob) = self.blobs.find((*id, BlobType::Data))?;
            self.batch.push(Part { pack, blob, file: Arc::clone(&file), offset });
            offset += blob.content_length();
            if self.batch.len() == BATCH_BLOBS {
                self.send_batch()?;
            }
        }
        Ok(())
    }

    fn send_batch(&mut self) -> Result<()> {
        self.batch.sort_by_key(|part| (part.pack, part.blob.range_in_pack().start));
        let can_share_request = |previous_part: &Part, next_part: &Part| {
            let (left_range, right_range) = (previous_part.blob.range_in_pack(), next_part.blob.range_in_pack());
            previous_part.pack == next_part.pack
                && left_range.start / REQUEST_BYTES == right_range.start / REQUEST_BYTES
                && right_range.start <= left_range.end + GAP_BYTES_MAX
        };
        for request_parts in std::mem::take(&mut self.batch).chunk_by(can_share_request) {
            self.requests.send(request_parts.to_vec()).map_err(|_| Error::new("the restore's workers have failed"))?;
        }
        Ok(())
    }
}

fn run_worker(
    blobs: &Blobs<'_>,
    queue: &Mutex<Receiver<Vec<Part>>>,
    target: &Path,
    progress: &Progress,
    first_error: &OnceLock<Error>,
) -> Result<()> {
    let (mut cursor, mut decompressor) = (Cursor::new(open_root(target)?), Decompressor::default());
    let next_request = || queue.lock().ok()?.recv().ok().filter(|_| first_error.get().is_none());
    while let Some(request_parts) = next_request() {
        let start_offset = request_parts[0].blob.range_in_pack().start;
        let end_offset = request_parts.iter().map(|part| part.blob.range_in_pack().end).fold(start_offset, u64::max);
        let pack_data = blobs.read_pack(request_parts[0].pack, start_offset..end_offset)?;
        for blob_parts in request_parts.chunk_by(|left, right| left.blob.id == right.blob.id) {
            let (blob, cipher) = (&blob_parts[0].blob, &blobs.index.backend.cipher);
            let content = match blob.decode(blob.stored_in(&pack_data, start_offset), cipher, &mut decompressor) {
                Some(content) => content,
                None => blobs.read(blob.key())?.ok_or_else(|| blobs.unreadable(blob.key()))?,
            };
            for part in blob_parts {
                progress.check_cancelled()?;
                write_part(&mut cursor, part, &content).context("write", &part.file.path)?;
                progress.add_bytes(content.len() as u64);
            }
        }
    }
    Ok(())
}

fn write_part(cursor: &mut Cursor, file_chunk: &Part, content: &[u8]) -> std::io::Result<()> {
    let file = cursor.open(&file_chunk.file.path)?.open_for_writing()?;
    write_sparse(&file, file_chunk.offset, content, 0)?;
    if file_chunk.file.missing_parts.fetch_sub(1, Ordering::AcqRel) == 1 {
        set_size(&file, file_chunk.file.size)?;
        file_chunk.file.attributes.apply(&file)?;
    }
    Ok(())
}
