//! Reads the files of an image archive in one pass: documents into memory, layers unpacked into a staging directory.
//!
//! The files arrive from a pipe in any order, and the index that assigns them to images may come last. So every file
//! that is itself an archive is staged as it is read; whatever no image needs is removed with the work directory.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};
use std::sync::Arc;

use super::LoadError;
use crate::config::CONFIG_BYTES_MAX;
use crate::digest::Digest;
use crate::pull::{LayerEvent, Progress};
use crate::stage::{LayerStream, StageError, StagedLayer, stage};
use crate::store::{GcRoots, ImageStore, WorkDir};
use crate::unpack::{ArchiveFiles, ListedFile, UnpackError, is_archive};

/// Where an OCI layout keeps its blobs.
pub(super) const BLOBS: &str = "blobs/";
/// Memory limit for all file names and documents, in bytes. A document counts each time it is loaded.
const DOCUMENTS_BYTES_MAX: usize = 64 << 20;
const LINKS_MAX: usize = 8;
const HEADER_BYTES: u64 = 512;
const PROGRESS_BYTES: u64 = 1 << 20;

/// The name of a blob's file in an OCI layout.
pub(crate) fn blob_name(digest: &Digest) -> String {
    format!("{BLOBS}{}/{}", digest.algorithm(), digest.hex())
}

/// The digest in a file's name, if the file is a blob.
pub(super) fn digest_from_name(name: &str) -> Option<Digest> {
    name.trim_start_matches("./").strip_prefix(BLOBS)?.replacen('/', ":", 1).parse().ok()
}

/// Rejects a file whose digest differs from the one in its name. A link can put any file in a blob's place.
fn verify_named_digest(name: &str, compute_digest: impl FnOnce(&Digest) -> Digest) -> Result<(), LoadError> {
    match digest_from_name(name).map(|claimed_digest| (claimed_digest, compute_digest(&claimed_digest))) {
        Some((claimed_digest, actual_digest)) if claimed_digest != actual_digest => {
            Err(LoadError::WrongDigest { name: name.to_owned(), actual: actual_digest })
        }
        _ => Ok(()),
    }
}

/// A file of the archive.
enum ArchiveEntry {
    Document(Vec<u8>),
    Layer(Layer),
    Link(String),
    /// The file is damaged or cannot be unpacked, which is an error only if an image needs it.
    Refused(LoadError),
}

/// A layer of the archive.
#[derive(Clone)]
pub(super) struct Layer {
    pub(super) diff_id: Digest,
    pub(super) blob: Digest,
    /// The layer as unpacked in the staging directory, or `None` if it was already in the store.
    pub(super) staged: Option<Arc<StagedLayer>>,
}

/// The files of an image archive, by name.
#[derive(Default)]
pub(super) struct ArchiveContents {
    files: BTreeMap<String, ArchiveEntry>,
    documents_bytes: usize,
}

/// The state of reading one archive.
pub(super) struct ArchiveReader<'a> {
    pub(super) store: &'a ImageStore,
    pub(super) work: &'a WorkDir,
    pub(super) progress: &'a dyn Progress,
    /// Content already in the store, protected from garbage collection.
    pub(super) gc_roots: GcRoots,
    /// The layers of the store, by the blobs that they were unpacked from.
    pub(super) layers_by_blob: BTreeMap<Digest, Digest>,
    /// The number of staged layers. Each gets its own directory, regardless of its name in the archive.
    pub(super) staged: usize,
}

impl ArchiveReader<'_> {
    pub(super) fn read_archive(&mut self, archive: impl BufRead) -> Result<ArchiveContents, LoadError> {
        let mut files = ArchiveFiles::new(archive);
        let mut contents = ArchiveContents::default();
        while let Some(file) = files.next_file().map_err(LoadError::Archive)? {
            contents.account_for_memory(file.name.len() + file.target.as_ref().map_or(0, String::len))?;
            let content = self.read_entry(&mut files, &file, &mut contents)?;
            contents.files.insert(file.name, content);
        }
        Ok(contents)
    }

    fn read_entry(
        &mut self,
        data: &mut impl Read,
        file: &ListedFile,
        contents: &mut ArchiveContents,
    ) -> Result<ArchiveEntry, LoadError> {
        if let Some(target) = &file.target {
            return Ok(ArchiveEntry::Link(target.clone()));
        }
        let claimed_digest = digest_from_name(&file.name);
        if let Some(blob) = claimed_digest
            && let Some(layer) = self.find_stored_layer(blob)?
        {
            return Ok(ArchiveEntry::Layer(layer));
        }
        let mut bytes = Vec::new();
        data.by_ref().take(HEADER_BYTES).read_to_end(&mut bytes).map_err(LoadError::Read)?;
        // Importing an empty file gives a layer of zero bytes.
        let is_empty_layer = file.size == 0 && claimed_digest == Some(Digest::of(b""));
        if is_empty_layer || (file.size > 0 && (is_archive(&bytes) || file.size > CONFIG_BYTES_MAX)) {
            return self.load_layer(bytes.chain(data), file, claimed_digest);
        }
        data.read_to_end(&mut bytes).map_err(LoadError::Read)?;
        contents.account_for_memory(bytes.len())?;
        Ok(match verify_named_digest(&file.name, |claimed_digest| claimed_digest.digest_with_same_algorithm(&bytes)) {
            Ok(()) => ArchiveEntry::Document(bytes),
            Err(error) => ArchiveEntry::Refused(error),
        })
    }

    /// Finds a stored layer by blob digest, which for an uncompressed layer equals its diff ID.
    fn find_stored_layer(&mut self, blob_digest: Digest) -> Result<Option<Layer>, LoadError> {
        let diff_id = self.layers_by_blob.get(&blob_digest).copied().unwrap_or(blob_digest);
        // Protect the layer before checking it, so that garbage collection cannot remove it after the check.
        if !self.gc_roots.layers.contains(&diff_id) && self.store.has_layer(&diff_id)? {
            self.gc_roots.layers.insert(diff_id);
            self.store.protect_from_gc(self.work, &self.gc_roots)?;
        }
        // A stored layer that has lost its archive is repaired by loading it again.
        let is_complete = self.store.has_layer(&diff_id)? && self.store.has_layer_archive(&diff_id);
        let is_reusable = is_complete && self.gc_roots.layers.contains(&diff_id);
        Ok(is_reusable.then_some(Layer { diff_id, blob: blob_digest, staged: None }))
    }

    fn load_layer(
        &mut self,
        data: impl Read,
        file: &ListedFile,
        claimed_digest: Option<Digest>,
    ) -> Result<ArchiveEntry, LoadError> {
        self.staged += 1;
        let layer_index = self.staged;
        let [blob_path, directory] =
            ["blob", "layer"].map(|name| self.work.path().join(format!("{name}-{layer_index}")));
        let progress_id = claimed_digest.unwrap_or_else(|| layer_id_for_progress(&file.name));
        let report_progress = |bytes_read| {
            self.progress.layer(&progress_id, LayerEvent::Loading { current: bytes_read, total: file.size })
        };
        let data = ProgressReader { data, read: 0, reported: 0, report: report_progress };
        let mut layer_stream =
            LayerStream::new(data, Some(&blob_path), claimed_digest.as_ref(), Arc::default())?.with_eager_writeback();
        match stage(&mut layer_stream, &directory) {
            Ok(staged_layer) => {
                self.progress.layer(&progress_id, LayerEvent::Loading { current: file.size, total: file.size });
                let StagedLayer { diff_id, blob, .. } = staged_layer;
                Ok(ArchiveEntry::Layer(Layer { diff_id, blob, staged: Some(Arc::new(staged_layer)) }))
            }
            Err(error @ (StageError::Read(_) | StageError::Store(_))) => {
                Err(LoadError::from_stage_error(&file.name, error))
            }
            Err(error) => Ok(ArchiveEntry::Refused(LoadError::from_stage_error(&file.name, error))),
        }
    }
}

/// The layer ID shown in progress output. For legacy archives, the layer's 64-digit directory name.
fn layer_id_for_progress(name: &str) -> Digest {
    let directory = name.split('/').next().unwrap_or_default();
    Digest::from_hex(directory).unwrap_or_else(|| Digest::of(name.as_bytes()))
}

impl ArchiveContents {
    pub(super) fn has_file(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    /// Counts `bytes` against the memory limit.
    fn account_for_memory(&mut self, bytes: usize) -> Result<(), LoadError> {
        self.documents_bytes += bytes;
        if self.documents_bytes <= DOCUMENTS_BYTES_MAX {
            return Ok(());
        }
        let reason = format!("its documents and names have more than {DOCUMENTS_BYTES_MAX} bytes");
        Err(LoadError::Archive(UnpackError::Limit { reason }))
    }

    pub(super) fn load_document(&mut self, name: &str) -> Result<Vec<u8>, LoadError> {
        let resolved_name = self.resolve_links(name);
        let bytes = match self.files.get(&resolved_name) {
            Some(ArchiveEntry::Document(bytes)) => bytes.clone(),
            _ => return Err(self.take_file_error(resolved_name)),
        };
        // Count the document each time it is loaded, because a small archive can reference one large document from each of thousands of
        // images.
        self.account_for_memory(bytes.len())?;
        verify_named_digest(name, |claimed_digest| claimed_digest.digest_with_same_algorithm(&bytes))?;
        Ok(bytes)
    }

    pub(super) fn load_layer(&mut self, name: &str) -> Result<Layer, LoadError> {
        let resolved_name = self.resolve_links(name);
        let layer = match self.files.get(&resolved_name) {
            Some(ArchiveEntry::Layer(layer)) => layer.clone(),
            _ => return Err(self.take_file_error(resolved_name)),
        };
        verify_named_digest(name, |_| layer.blob)?;
        Ok(layer)
    }

    /// Follows links, which `docker save` wrote for duplicate layers.
    fn resolve_links(&self, name: &str) -> String {
        let mut name = name.trim_start_matches("./");
        for _ in 0..LINKS_MAX {
            match self.files.get(name) {
                Some(ArchiveEntry::Link(target)) => name = target,
                _ => break,
            }
        }
        name.to_owned()
    }

    fn take_file_error(&mut self, name: String) -> LoadError {
        match self.files.remove(&name) {
            Some(ArchiveEntry::Refused(error)) => error,
            _ => LoadError::Missing { name },
        }
    }
}

/// A reader that reports how many bytes were read.
struct ProgressReader<R, F> {
    data: R,
    read: u64,
    reported: u64,
    report: F,
}

impl<R: Read, F: Fn(u64)> Read for ProgressReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.data.read(buffer)?;
        self.read += count as u64;
        if self.read - self.reported >= PROGRESS_BYTES {
            self.reported = self.read;
            (self.report)(self.read);
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_load_fails_once_repeated_config_reads_exceed_total_size_limit() {
        let mut contents = ArchiveContents::default();
        contents.files.insert("config".to_owned(), ArchiveEntry::Document(vec![0; 1 << 20]));
        let loads = (0..1000).take_while(|_| contents.load_document("config").is_ok()).count();
        assert_eq!(loads << 20, DOCUMENTS_BYTES_MAX);
    }
}
