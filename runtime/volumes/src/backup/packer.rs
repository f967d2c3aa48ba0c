//! Compresses and encrypts blobs, collects them in packs, and uploads the packs and their index files.

use std::mem::take;
use std::num::{NonZero, NonZeroU32};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};

use jiff::Timestamp;
use rustic_core::FileType;
use rustic_core::repofile::BlobType;
use zstd::bulk::{Compressor, Decompressor};

use super::backend::{Backend, lock};
use super::index::{INDEX_FILE_BLOBS, IndexEntry, IndexFile, Pack};
use super::pack::{Blob, BlobKey, append_header};
use crate::error::{Error, Result};

/// The size at which a pack is full. Each worker holds at most one full pack in memory.
const PACK_BYTES: usize = 12 << 20;
pub(super) const PACK_BLOBS: usize = 10_000;
/// After a kill, at most this many packs are uploaded again.
const INDEX_FILE_PACKS: usize = 32;
/// Small blobs go to the workers in batches, because waking a thread costs more than encoding one.
const BATCH_BYTES: usize = 256 << 10;

type Batch = Vec<(BlobKey, Vec<u8>)>;

#[derive(Default)]
struct OpenPack {
    data: Vec<u8>,
    blobs: Vec<Blob>,
}

pub(super) struct Packer<'a> {
    backend: &'a Backend,
    /// The packs being filled: one for data and one for trees.
    open: [Mutex<OpenPack>; 2],
    unindexed: Mutex<IndexFile>,
}

impl<'a> Packer<'a> {
    pub(super) fn new(backend: &'a Backend) -> Self {
        Self { backend, open: Default::default(), unindexed: Mutex::default() }
    }

    /// Copies blobs of an existing pack, which the caller has found readable.
    pub(super) fn copy_from(&self, pack: &Pack, blobs: &[Blob]) -> Result<()> {
        if blobs.is_empty() {
            return Ok(());
        }
        let data = self.backend.store.read(&pack.name(), None)?.ok_or_else(|| self.backend.changed())?;
        let mut decompressor = Decompressor::default();
        blobs.iter().try_for_each(|blob| {
            let ciphertext = blob.stored_in(&data, 0);
            match blob.decode(ciphertext, &self.backend.cipher, &mut decompressor) {
                Some(_) => self.add(*blob, ciphertext),
                None => Err(self.backend.unreliable(&pack.name())),
            }
        })
    }

    fn add(&self, blob: Blob, ciphertext: &[u8]) -> Result<()> {
        let mut pack = lock(&self.open[usize::from(blob.kind == BlobType::Tree)]);
        let offset = pack.data.len() as u32;
        pack.blobs.push(Blob { offset, ..blob });
        pack.data.extend_from_slice(ciphertext);
        let full_pack = (pack.data.len() >= PACK_BYTES || pack.blobs.len() >= PACK_BLOBS).then(|| take(&mut *pack));
        drop(pack);
        full_pack.map_or(Ok(()), |pack| self.upload(pack))
    }

    #[expect(clippy::disallowed_methods, reason = "restic's index records when a pack was written")]
    fn upload(&self, OpenPack { mut data, blobs }: OpenPack) -> Result<()> {
        append_header(&mut data, &blobs, &self.backend.cipher)?;
        let id = self.backend.write_object(FileType::Pack, data)?;
        let mut file = lock(&self.unindexed);
        file.packs.push(IndexEntry::new(id, blobs, Timestamp::now()));
        let is_full = file.packs.len() >= INDEX_FILE_PACKS
            || file.packs.iter().map(|entry| entry.blobs.len()).sum::<usize>() >= INDEX_FILE_BLOBS;
        drop(file);
        if is_full { self.write_index() } else { Ok(()) }
    }

    fn write_index(&self) -> Result<()> {
        let index_file = take(&mut *lock(&self.unindexed));
        if index_file.packs.is_empty() {
            Ok(())
        } else {
            self.backend.write_json(FileType::Index, &index_file).map(drop)
        }
    }

    /// On return, every blob is stored and indexed.
    pub(super) fn finish(&self) -> Result<()> {
        let open_packs = self.open.iter().map(|pack| take(&mut *lock(pack)));
        open_packs.filter(|pack| !pack.blobs.is_empty()).try_for_each(|pack| self.upload(pack))?;
        self.write_index()
    }

    fn encode_batches(&self, batches: &Mutex<Receiver<Batch>>, first_error: &OnceLock<Error>) -> Result<()> {
        let compress_error = |error| Error::io("compress a blob", &error);
        let mut compressor = self.backend.compression().map(Compressor::new).transpose().map_err(compress_error)?;
        let (cipher, mut decompressor) = (&self.backend.cipher, Decompressor::default());
        let next_batch = || lock(batches).recv().ok().filter(|_| first_error.get().is_none());
        for ((id, kind), mut content) in std::iter::from_fn(next_batch).flatten() {
            let mut uncompressed_length = None;
            if let Some(compressor) = &mut compressor {
                uncompressed_length = NonZeroU32::new(content.len() as u32);
                content = compressor.compress(&content).map_err(compress_error)?;
            }
            let ciphertext = cipher.encrypt(&take(&mut content))?;
            let blob =
                Blob { id, kind, offset: 0, length: ciphertext.len() as u32, uncompressed_length, is_lost: false };
            if blob.decode(&ciphertext, cipher, &mut decompressor).is_none() {
                return Err(Error::new("data was corrupted while it was encrypted: test this host's memory"));
            }
            self.add(blob, &ciphertext)?;
        }
        Ok(())
    }
}

/// Queues new blobs for the worker threads that compress and encrypt them.
pub(super) struct BlobQueue {
    sender: SyncSender<Batch>,
    batch: Batch,
    bytes: usize,
}

impl BlobQueue {
    pub(super) fn push(&mut self, key: BlobKey, content: &[u8]) -> Result<()> {
        self.batch.push((key, content.to_vec()));
        self.bytes += content.len() + size_of::<BlobKey>();
        if self.bytes >= BATCH_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        self.bytes = 0;
        self.sender.send(take(&mut self.batch)).map_err(|_| Error::new("the backup's workers have failed"))
    }
}

/// Stores and indexes the blobs that `produce` queues.
pub(super) fn store_blobs<T>(backend: &Backend, produce: impl FnOnce(&mut BlobQueue) -> Result<T>) -> Result<T> {
    let (packer, first_error) = (&Packer::new(backend), &OnceLock::new());
    let worker_count = std::thread::available_parallelism().map_or(1, NonZero::get).clamp(2, 4);
    let producer_result = std::thread::scope(|scope| {
        let (sender, batch_rx) = sync_channel(worker_count);
        let batch_rx = Arc::new(Mutex::new(batch_rx));
        // The channel closes when the last worker ends, which unblocks the producer.
        for batch_rx in vec![batch_rx; worker_count] {
            let run_worker =
                move || packer.encode_batches(&batch_rx, first_error).map_err(|error| first_error.set(error));
            let thread = std::thread::Builder::new().spawn_scoped(scope, run_worker);
            thread.map_err(|error| Error::io("start a thread", &error))?;
        }
        let mut queue = BlobQueue { sender, batch: Vec::new(), bytes: 0 };
        let producer_output = produce(&mut queue)?;
        queue.flush().map(|()| producer_output)
    });
    let upload_result = first_error
        .get()
        .cloned()
        .map_or(producer_result, Err)
        .and_then(|producer_output| packer.finish().map(|()| producer_output));
    // On failure, still try to write an index file for the packs uploaded so far. Otherwise a retry would not know about them, and would
    // upload the same data again.
    upload_result.inspect_err(|_| drop(packer.write_index()))
}
