//! Peer-to-peer image sources, which are tried before the registry.
//!
//! A peer is trusted as little as a registry: what it sends is verified by digest. **A peer that sends bad data, stalls
//! or disconnects only costs time, and only once**: the same pull does not use it again.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::PullOptions;
use crate::digest::Digest;
use crate::manifest::Descriptor;
use crate::registry::RegistryError;

/// The placeholder host name in errors about a peer node. These errors appear only in the log.
const PEER_LABEL: &str = "a neighbour";
/// Time allowed for a blob in addition to its transfer time: the peer may still be downloading it.
const BASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum transfer rate. A slower peer is of no use.
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;

/// A peer that may have an image.
pub trait Neighbour: Debug + Send + Sync {
    /// Streams a blob from the peer. Ends with an error if it is incomplete **or after an idle timeout**. Empty chunks
    /// are keepalives sent while the peer waits for the blob.
    fn blob(&self, digest: &Digest) -> BoxStream<'static, io::Result<Bytes>>;
}

/// The peers of one pull.
#[derive(Debug, Default)]
pub(super) struct PeerSources(Vec<PeerSource>);

/// One peer of a pull.
#[derive(Debug)]
pub(super) struct PeerSource {
    neighbour: Arc<dyn Neighbour>,
    failed: AtomicBool,
}

impl PeerSources {
    pub(super) fn from_options(options: &PullOptions) -> PeerSources {
        let to_source =
            |peer: &Arc<dyn Neighbour>| PeerSource { neighbour: Arc::clone(peer), failed: AtomicBool::new(false) };
        PeerSources(options.neighbours.iter().map(to_source).collect())
    }

    /// All peers, best first.
    pub(super) fn all(&self) -> &[PeerSource] {
        &self.0
    }

    /// Fetches and verifies a manifest or config; `None` if it must come from the registry.
    pub(super) async fn fetch_document(&self, digest: &Digest, bytes_max: u64) -> Option<Vec<u8>> {
        for peer in &self.0 {
            if peer.has_failed() {
                continue;
            }
            match with_transfer_timeout(bytes_max, peer.read_verified_document(digest, bytes_max)).await {
                Ok(bytes) => return Some(bytes),
                Err(error) => peer.mark_failed(&error),
            }
        }
        None
    }
}

impl PeerSource {
    /// Whether the peer has already failed during this pull.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Excludes the peer from the rest of this pull.
    pub(super) fn mark_failed(&self, error: &RegistryError) {
        tracing::debug!(neighbour = ?self.neighbour, %error, "the peer failed and is not used again in this pull");
        self.failed.store(true, Ordering::Relaxed);
    }

    async fn read_verified_document(&self, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>, RegistryError> {
        let document_kind = "document";
        let (mut chunks, mut bytes) = (self.neighbour.blob(digest), Vec::new());
        while let Some(chunk) = chunks.next().await {
            bytes.extend_from_slice(&chunk.map_err(transfer_error)?);
            if bytes.len() as u64 > bytes_max {
                return Err(RegistryError::TooLarge { host: PEER_LABEL.into(), what: document_kind, bytes_max });
            }
        }
        match digest.digest_with_same_algorithm(&bytes) {
            actual_digest if actual_digest == *digest => Ok(bytes),
            actual_digest => Err(RegistryError::WrongDigest {
                host: PEER_LABEL.into(),
                what: document_kind,
                expected: *digest,
                actual: actual_digest,
            }),
        }
    }

    /// Streams a blob into a channel; the receiver verifies the digest. Returns the source's name for errors.
    ///
    /// If the receiver is dropped, this returns without an error: the receiver reports its own.
    pub(super) async fn stream_blob(
        &self,
        blob: &Descriptor,
        sender: mpsc::Sender<Bytes>,
        progress: impl Fn(u64),
    ) -> Result<String, RegistryError> {
        with_transfer_timeout(blob.size, self.receive_blob_chunks(blob, sender, progress)).await
    }

    async fn receive_blob_chunks(
        &self,
        blob: &Descriptor,
        sender: mpsc::Sender<Bytes>,
        progress: impl Fn(u64),
    ) -> Result<String, RegistryError> {
        let (mut chunks, mut received_bytes) = (self.neighbour.blob(&blob.digest), 0);
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(transfer_error)?;
            received_bytes += chunk.len() as u64;
            if received_bytes > blob.size {
                break;
            }
            progress(received_bytes);
            // Skip empty chunks, which the reader would mistake for the end of the stream.
            if !chunk.is_empty() && sender.send(chunk).await.is_err() || received_bytes == blob.size {
                return Ok(PEER_LABEL.to_owned());
            }
        }
        Err(RegistryError::WrongSize {
            host: PEER_LABEL.into(),
            digest: blob.digest,
            expected: blob.size,
            received: received_bytes,
        })
    }
}

/// Applies an overall timeout that keepalives do not extend, because the peer may itself be waiting for this pull.
async fn with_transfer_timeout<T>(
    transfer_size: u64,
    work: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, RegistryError> {
    let limit = BASE_TIMEOUT + Duration::from_secs(transfer_size / MIN_BYTES_PER_SECOND);
    timeout(limit, work).await.unwrap_or_else(|_| Err(transfer_error(io::ErrorKind::TimedOut.into())))
}

fn transfer_error(error: io::Error) -> RegistryError {
    RegistryError::Broken { host: PEER_LABEL.into(), reason: error.to_string() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::stream;
    use tokio::time::sleep;

    use super::*;

    /// A peer that reports progress every second, but never delivers.
    #[derive(Debug)]
    struct Promising;

    impl Neighbour for Promising {
        fn blob(&self, _: &Digest) -> BoxStream<'static, io::Result<Bytes>> {
            let promises = stream::repeat(()).then(|()| sleep(Duration::from_secs(1)));
            promises.map(|()| Ok(Bytes::new())).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn image_peer_that_sends_only_keepalives_times_out() {
        let options = PullOptions { neighbours: vec![Arc::new(Promising)], ..PullOptions::default() };
        let (neighbours, digest) = (PeerSources::from_options(&options), Digest::of(b"blob"));
        let (sender, _receiver) = mpsc::channel(1);
        let blob = Descriptor::for_local_blob("", digest, 4);
        let peer = neighbours.all().first().unwrap();
        assert!(matches!(peer.stream_blob(&blob, sender, |_| ()).await, Err(RegistryError::Broken { .. })));
        assert_eq!(neighbours.fetch_document(&digest, 4).await, None);
        assert!(peer.has_failed());
    }
}
