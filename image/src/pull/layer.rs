//! Pulls one layer from a peer or the registry, and unpacks it while it downloads (see [`crate::stage`]).

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skep_common::blocking::run_blocking;
use skep_common::files::FileLock;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::Sources;
use super::error::PullError;
use super::peers::PeerSource;
use super::progress::{LayerEvent, Progress, with_progress};
use crate::digest::Digest;
use crate::manifest::Descriptor;
use crate::registry::{BlobEvent, RegistryError};
use crate::stage::{LayerStream, StageError, stage};
use crate::store::{ImageStore, StoreError, WorkDir};

/// Maximum number of downloaded chunks queued for writing.
const QUEUED_CHUNKS_MAX: usize = 16;
const LOCK_POLL: Duration = Duration::from_millis(50);

/// A layer to pull.
pub(super) struct LayerTask<'a> {
    pub(super) store: &'a ImageStore,
    pub(super) work: Arc<WorkDir>,
    pub(super) sources: &'a Sources,
    pub(super) progress: &'a dyn Progress,
    pub(super) blob: &'a Descriptor,
    pub(super) diff_id: Digest,
    /// The layer's position in the image, used to name its files: two layers may share one blob.
    pub(super) number: usize,
}

impl LayerTask<'_> {
    pub(super) async fn pull_layer(self, download_slots: &Semaphore) -> Result<(), PullError> {
        // Take the layer's lock before a download slot, so that two pulls cannot deadlock. A task that waits for another process's lock
        // then holds no slot, and a task that holds a slot waits for no lock.
        let Some(lock) = self.wait_for_layer_lock().await? else {
            self.report_progress(LayerEvent::AlreadyExists);
            return Ok(());
        };
        let _slot = match download_slots.try_acquire() {
            Ok(slot) => slot,
            Err(_) => {
                self.report_progress(LayerEvent::Waiting);
                let interrupted_error = |_| PullError::Interrupted { digest: self.blob.digest };
                download_slots.acquire().await.map_err(interrupted_error)?
            }
        };
        if self.store.has_blob(&self.blob.digest, self.blob.size) {
            if self.unpack_from_disk().await? {
                self.report_progress(LayerEvent::PullComplete);
                return Ok(());
            }
            tracing::warn!(blob = %self.blob.digest, "blob is damaged, fetching it again");
            self.store.remove_damaged_blob(&self.blob.digest)?;
        }
        self.fetch_and_unpack().await?;
        drop(lock);
        self.report_progress(LayerEvent::PullComplete);
        Ok(())
    }

    fn report_progress(&self, event: LayerEvent) {
        self.progress.layer(&self.blob.digest, event);
    }

    /// Waits for the layer's lock; `None` if another pull has completed the layer.
    async fn wait_for_layer_lock(&self) -> Result<Option<FileLock>, PullError> {
        let mut has_reported_waiting = false;
        loop {
            let lock = self.store.try_lock_layer(&self.diff_id)?;
            if self.store.has_layer(&self.diff_id)? {
                return Ok(None);
            }
            if lock.is_some() {
                return Ok(lock);
            }
            if !std::mem::replace(&mut has_reported_waiting, true) {
                self.report_progress(LayerEvent::Waiting);
            }
            sleep(LOCK_POLL).await;
        }
    }

    /// Unpacks a local blob. Returns false if it does not match its digest.
    async fn unpack_from_disk(&self) -> Result<bool, PullError> {
        let Some(file) = self.store.open_blob(&self.blob.digest)? else { return Ok(false) };
        match self.unpack_and_install(file, None, std::future::ready(Ok(String::new()))).await {
            Ok(_) => Ok(true),
            Err(PullError::Registry(RegistryError::WrongDigest { .. } | RegistryError::WrongSize { .. })) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn fetch_and_unpack(&self) -> Result<(), PullError> {
        for peer in self.sources.neighbours.all() {
            if peer.has_failed() {
                continue;
            }
            match self.fetch_from_peer(peer).await {
                Err(PullError::Registry(error)) => peer.mark_failed(&error),
                fetch_result => return fetch_result,
            }
        }
        self.fetch_from_registry().await
    }

    async fn fetch_from_peer(&self, peer: &PeerSource) -> Result<(), PullError> {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let total_bytes = self.blob.size;
        self.report_progress(LayerEvent::Downloading { current: 0, total: total_bytes });
        let download_future = async {
            let on_progress = |current_bytes| {
                self.report_progress(LayerEvent::Downloading { current: current_bytes, total: total_bytes })
            };
            let host = peer.stream_blob(self.blob, sender, on_progress).await.map_err(PullError::Registry)?;
            self.report_progress(LayerEvent::DownloadComplete);
            Ok(host)
        };
        self.unpack_and_install(
            DownloadReader { receiver, piece: Bytes::new() },
            Some(self.staging_blob_path()),
            download_future,
        )
        .await
    }

    /// Where the blob is stored until its digest is verified.
    fn staging_blob_path(&self) -> PathBuf {
        self.work.path().join(format!("blob-{}", self.number))
    }

    async fn fetch_from_registry(&self) -> Result<(), PullError> {
        self.sources.registry_was_needed.store(true, Ordering::Relaxed);
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let total_bytes = self.blob.size;
        self.report_progress(LayerEvent::Downloading { current: 0, total: total_bytes });
        let download_future = async {
            let on_event = |event| match event {
                BlobEvent::Received(current_bytes) => {
                    self.report_progress(LayerEvent::Downloading { current: current_bytes, total: total_bytes })
                }
                BlobEvent::Retrying(delay) => self.report_progress(LayerEvent::Retrying { seconds: delay.as_secs() }),
            };
            let stream_result = self.sources.repository.stream_blob(self.blob, sender, on_event).await;
            let host = stream_result.map_err(PullError::Registry)?;
            self.report_progress(LayerEvent::Verifying);
            self.report_progress(LayerEvent::DownloadComplete);
            Ok(host)
        };
        self.unpack_and_install(
            DownloadReader { receiver, piece: Bytes::new() },
            Some(self.staging_blob_path()),
            download_future,
        )
        .await
    }

    /// Feeds `download` to the unpacking threads until both finish, then moves the results into place.
    async fn unpack_and_install(
        &self,
        source: impl Read + Send + 'static,
        blob_copy_path: Option<PathBuf>,
        download: impl Future<Output = Result<String, PullError>>,
    ) -> Result<(), PullError> {
        let consumed_bytes = Arc::new(AtomicU64::new(0));
        let mut layer_stream =
            LayerStream::new(source, blob_copy_path.as_deref(), Some(&self.blob.digest), Arc::clone(&consumed_bytes))?;
        let directory = self.work.path().join(format!("layer-{}", self.number));
        let (expected_diff_id, store) = (self.diff_id, self.store.clone());
        // The thread holds a reference to the work directory, so that dropping this future does not remove the directory while it is in
        // use.
        let work_dir = Arc::clone(&self.work);
        let unpack_task = run_blocking(move || {
            let staged_layer = stage(&mut layer_stream, &directory);
            let result = staged_layer.and_then(|staged_layer| match staged_layer.diff_id {
                actual_diff_id if actual_diff_id != expected_diff_id => {
                    Err(StageError::WrongDiffId { expected: expected_diff_id, actual: actual_diff_id })
                }
                _ => Ok(staged_layer.install_in_store(&store)?),
            });
            drop(work_dir);
            result
        });
        let total_bytes = self.blob.size;
        let unpack_with_progress = with_progress(unpack_task, &consumed_bytes, |current_bytes| {
            self.report_progress(LayerEvent::Extracting { current: current_bytes, total: total_bytes })
        });
        let (download_result, unpack_result) = futures::future::join(download, unpack_with_progress).await;
        let source_host = download_result?;
        let unpack_result = unpack_result.map_err(|_| PullError::Interrupted { digest: self.blob.digest })?;
        unpack_result.map_err(|error| self.to_pull_error(error, source_host))
    }

    /// Adds the layer's digest and source, which the unpacking threads do not know, to their error.
    fn to_pull_error(&self, error: StageError, host: String) -> PullError {
        let digest = self.blob.digest;
        match error {
            StageError::Read(source) => {
                PullError::Store(StoreError::Io { operation: "read", path: self.store.blob_path(&digest), source })
            }
            StageError::Store(error) => PullError::Store(error),
            StageError::WrongDigest { expected, actual } => {
                PullError::Registry(RegistryError::WrongDigest { host, what: "layer", expected, actual })
            }
            StageError::Unpack(source) => PullError::Layer { digest, source },
            StageError::WrongDiffId { expected, actual } => PullError::WrongDiffId { digest, expected, actual },
            StageError::Interrupted => PullError::Interrupted { digest },
        }
    }
}

/// A blocking reader over downloaded chunks. It ends early if the download fails; the download reports the error.
struct DownloadReader {
    receiver: mpsc::Receiver<Bytes>,
    piece: Bytes,
}

impl Read for DownloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() {
            self.piece = self.receiver.blocking_recv().unwrap_or_default();
        }
        let count = buffer.len().min(self.piece.len());
        buffer[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}
