//! From a layer's stream to a layer in the store: copied, hashed and unpacked in one pass.
//!
//! ```text
//! stream ─► [copy into a file, hash, decompress, diff id] ─► pieces ─► [write files]
//! ```
//!
//! The archive is unpacked before its digest is known, into a directory that no one sees. Whoever asked for it
//! compares the digests, and only then blob and layer get their names.
//!
//! Called by the pull, by the load, and for images that are made here; always on a thread that may block.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Advice, fadvise};

use crate::digest::{Digest, Hasher};
use crate::store::{ImageStore, IoContext, LayerRecord, StoreError};
use crate::unpack::{Decoded, PieceReader, UnpackError, decode, pieces, unpack};

/// In parts of so many bytes an [`Incoming::eager`] copy goes to the disk.
const WRITEBACK_BYTES: u64 = 8 << 20;

/// Why a stream did not become a layer.
#[derive(Debug)]
pub(crate) enum StageError {
    /// The stream cannot be read.
    Read(io::Error),
    /// The image store cannot be written.
    Store(StoreError),
    /// The stream is not what its name says.
    WrongDigest { expected: Digest, actual: Digest },
    /// The archive was refused or could not be written.
    Unpack(UnpackError),
    /// The archive is not what the image's configuration says.
    WrongDiffId { expected: Digest, actual: Digest },
    /// A thread ended unexpectedly.
    Interrupted,
}

impl From<StoreError> for StageError {
    fn from(error: StoreError) -> StageError {
        StageError::Store(error)
    }
}

/// The compressed stream while it is read: hashed, and copied into a file unless it comes from the store.
pub(crate) struct Incoming<R> {
    source: R,
    copy: Option<(File, PathBuf)>,
    expected: Option<Digest>,
    hasher: Hasher,
    received: u64,
    /// Up to here the copy is on its way to the disk; `None`: it goes there when the kernel likes.
    written_back: Option<u64>,
    consumed: Arc<AtomicU64>,
    failure: Option<StageError>,
}

impl<R: Read> Incoming<R> {
    /// `expected` is the digest that it should have, if it is known. `consumed` tells others how many bytes were read.
    pub(crate) fn new(
        source: R,
        copy: Option<&Path>,
        expected: Option<&Digest>,
        consumed: Arc<AtomicU64>,
    ) -> Result<Incoming<R>, StoreError> {
        let copy = match copy {
            Some(path) => Some((File::create(path).during("create", path)?, path.to_owned())),
            None => None,
        };
        let hasher = expected.map_or_else(Hasher::new, Hasher::like);
        Ok(Incoming {
            source,
            copy,
            expected: expected.copied(),
            hasher,
            received: 0,
            written_back: None,
            consumed,
            failure: None,
        })
    }

    /// For who waits for the disk in the end: that is given the copy while the rest is being hashed and unpacked.
    pub(crate) fn eager(self) -> Self {
        Self { written_back: Some(0), ..self }
    }

    fn keep(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let Some((file, path)) = &mut self.copy else { return Ok(()) };
        if let Some(from) = self.written_back.filter(|from| self.received >= from + WRITEBACK_BYTES) {
            // Linux begins to write what is dirty there, and does not wait (posix_fadvise(2)). Failures are the sync's to tell.
            fadvise(&*file, from, NonZeroU64::new(WRITEBACK_BYTES), Advice::DontNeed).ok();
            self.written_back = Some(from + WRITEBACK_BYTES);
        }
        file.write_all(bytes).during("write", path)
    }
}

impl<R: Read> Read for Incoming<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (copy_of_error, failure) = match self.source.read(buffer) {
            Ok(count) => match self.keep(&buffer[..count]) {
                Ok(()) => {
                    self.hasher.update(&buffer[..count]);
                    self.received += count as u64;
                    self.consumed.store(self.received, Ordering::Relaxed);
                    return Ok(count);
                }
                Err(error) => (io::Error::other("the copy cannot be written"), StageError::Store(error)),
            },
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
            Err(error) => (io::Error::new(error.kind(), error.to_string()), StageError::Read(error)),
        };
        self.failure.get_or_insert(failure);
        Err(copy_of_error)
    }
}

/// A layer that was unpacked and has no name yet.
#[derive(Debug)]
pub(crate) struct Staged {
    /// The digest of the stream as it came.
    pub(crate) blob: Digest,
    /// The digest of the archive in it.
    pub(crate) diff_id: Digest,
    /// Of the files, in bytes.
    size: u64,
    directory: PathBuf,
    copy: Option<PathBuf>,
}

/// Unpacks a stream into a directory that is made anew. Of several things that went wrong the one that explains the
/// others is returned: disk, then digest, then compression, then archive.
pub(crate) fn stage(incoming: &mut Incoming<impl Read>, directory: &Path) -> Result<Staged, StageError> {
    let root = directory.join("diff");
    // A damaged blob on disk may have left its half.
    if directory.exists() {
        fs::remove_dir_all(directory).during("remove", directory)?;
    }
    fs::create_dir_all(&root).during("create directory", &root)?;
    let (decoded, unpacked) = std::thread::scope(|scope| {
        let (sender, reader) = pieces();
        let root = &root;
        let unpacking = std::thread::Builder::new().spawn_scoped(scope, move || unpack_pieces(reader, root));
        let unpacking = unpacking.during("start a thread for", root)?;
        // A plain archive is called by the digest of the stream, if that is of the right kind.
        let by_another = incoming.expected.is_some_and(|expected| !expected.is_sha256());
        let decoded = decode(&mut *incoming, &sender, by_another);
        drop(sender);
        Ok::<_, StoreError>((decoded, unpacking.join()))
    })?;
    // What follows the compressed data belongs to the digest all the same.
    let drained = io::copy(incoming, &mut io::sink());
    if let Some(failure) = incoming.failure.take() {
        return Err(failure);
    }
    drained.map_err(StageError::Read)?;
    let blob = incoming.hasher.clone().finish();
    if let Some(expected) = incoming.expected.filter(|expected| *expected != blob) {
        return Err(StageError::WrongDigest { expected, actual: blob });
    }
    let decoded = decoded.map_err(StageError::Unpack)?;
    let size = unpacked.map_err(|_| StageError::Interrupted)?.map_err(StageError::Unpack)?;
    let diff_id = match decoded {
        Decoded::Complete(diff_id) => diff_id,
        Decoded::Plain => blob,
        Decoded::Abandoned => return Err(StageError::Interrupted),
    };
    let copy = incoming.copy.as_ref().map(|(_, path)| path.clone());
    Ok(Staged { blob, diff_id, size, directory: directory.to_owned(), copy })
}

/// The reader is dropped where unpacking ends, so that whoever fills it notices.
fn unpack_pieces(reader: PieceReader, root: &Path) -> Result<u64, UnpackError> {
    unpack(reader, root)
}

impl Staged {
    /// Gives blob and layer their names. The caller holds the layer's lock.
    pub(crate) fn install(&self, store: &ImageStore) -> Result<(), StoreError> {
        if let Some(copy) = &self.copy {
            store.adopt_blob(&self.blob, copy, false)?;
        }
        let record = LayerRecord {
            version: 1,
            diff_id: self.diff_id,
            size: self.size,
            blob: self.blob,
            link: String::new(),
            boot: String::new(),
        };
        store.install_layer(&self.directory, record)
    }

    /// As [`Staged::install`], for who has no lock. Waits for others who are getting the layer; where they did, nothing is
    /// taken but an archive that is missing.
    pub(crate) fn install_if_missing(&self, store: &ImageStore) -> Result<(), StoreError> {
        let _lock = store.lock_layer(&self.diff_id)?;
        if !store.has_layer(&self.diff_id)? {
            return self.install(store);
        }
        match &self.copy {
            Some(copy) if !store.has_archive(&self.diff_id) => store.repack_layer(&self.diff_id, self.blob, copy),
            _ => Ok(()),
        }
    }
}
