//! Peer-to-peer image distribution: serves this node's images to other nodes, and finds peers to pull from.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use skep_base::error::{Error, chain_of};
use skep_cluster::api::{self, ImagePlaces, TellImagesRequest};
use skep_cluster::executor::{Effort, ExecutorError, ImagePeer, ImagePeers, ImageShelf};
use skep_common::ErrorKind;
use skep_image::{
    Digest, ImageStore, IndexVersion, LayerEvent, Neighbour, OwnImage, Platform, Progress, StoreError,
    list_local_only_images, open_blob_for_peer, pin_tag_to_digest,
};
use tokio::time::{Instant, sleep};

use super::run_on_blocking_pool;
use crate::images::ServiceImages;

/// The chunk size, chosen so that a chunk and its header fit in one frame.
const CHUNK_BYTES: usize = 255 << 10;
/// How often to check whether an awaited blob has arrived.
const BLOB_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a waiting peer is told that the pull is progressing.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// This host's images, as shared between nodes. Clones share state.
#[derive(Clone)]
pub(super) struct ImageSharing(Arc<Shared>);

struct Shared {
    images: ImageStore,
    /// The cached image list, with the edition that it was read from.
    listed: Mutex<Option<(IndexVersion, TellImagesRequest)>>,
    /// Pulls in progress, by digest.
    coming: Mutex<HashMap<Digest, Weak<ActivePull>>>,
    /// The peers to pull from; `None` until this node has joined a swarm.
    peers: RwLock<Option<Arc<dyn ImagePeers>>>,
}

/// A pull in progress, registered until dropped. Counts its progress events.
#[derive(Debug, Default)]
pub(super) struct ActivePull(AtomicU64);

impl ActivePull {
    fn record_progress(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl Progress for ActivePull {
    fn layer(&self, _: &Digest, event: LayerEvent) {
        // Not progress: peers waiting on a stalled pull should try another source.
        if !matches!(event, LayerEvent::Retrying { .. } | LayerEvent::Waiting) {
            self.record_progress();
        }
    }
}

/// Another node as a pull source. Data from it also counts as progress for peers that wait on this node.
#[derive(Debug)]
struct Peer {
    peer: Arc<dyn ImagePeer>,
    coming: Arc<ActivePull>,
}

impl Neighbour for Peer {
    fn blob(&self, digest: &Digest) -> BoxStream<'static, io::Result<Bytes>> {
        let coming = Arc::clone(&self.coming);
        self.peer.part(&digest.to_string()).inspect(move |_| coming.record_progress()).boxed()
    }
}

impl ImageSharing {
    pub(super) fn new(images: ImageStore) -> Self {
        let (listed, coming, peers) = (Mutex::default(), Mutex::default(), RwLock::default());
        Self(Arc::new(Shared { images, listed, coming, peers }))
    }

    /// Sets the peers to pull from.
    pub(super) fn set_peers(&self, peers: Arc<dyn ImagePeers>) {
        *self.0.peers.write().unwrap_or_else(PoisonError::into_inner) = Some(peers);
    }

    /// Asks the leader which images services need.
    pub(super) async fn fetch_service_images(&self) -> Result<ServiceImages, Error> {
        let peers = self.0.peers.read().unwrap_or_else(PoisonError::into_inner).clone();
        let peers = peers.ok_or_else(|| Error::new(ErrorKind::NotInSwarm, "this node is not in a swarm"))?;
        let names = peers.list_service_images().await;
        Ok(ServiceImages::parse(&names.map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()))?))
    }

    /// Registers a pull, so that peers can wait for its blobs.
    pub(super) fn register_pull(&self, image: &Digest) -> Arc<ActivePull> {
        let mut coming = self.0.coming.lock().unwrap_or_else(PoisonError::into_inner);
        coming.retain(|_, pull| pull.strong_count() > 0);
        if let Some(known) = coming.get(image).and_then(Weak::upgrade) {
            return known;
        }
        let begun = Arc::new(ActivePull::default());
        coming.insert(*image, Arc::downgrade(&begun));
        begun
    }

    /// The nodes to ask for an image before its registry, and why others that have it cannot be asked.
    pub(super) async fn find_peers_with_image(
        &self,
        image: &Digest,
        coming: &Arc<ActivePull>,
        effort: Effort,
    ) -> (Vec<Arc<dyn Neighbour>>, Vec<String>) {
        let peers = self.0.peers.read().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(peers) = peers else { return Default::default() };
        let found = peers.sources(&image.to_string(), effort).await;
        let neighbour = |peer| Arc::new(Peer { peer, coming: Arc::clone(coming) }) as Arc<dyn Neighbour>;
        (found.peers.into_iter().map(neighbour).collect(), found.unreachable)
    }

    /// The local images. Called often, so the list is reread only when it has changed.
    fn list_local_images(&self) -> Result<TellImagesRequest, StoreError> {
        // Before it is read: one that is replaced meanwhile is read again.
        let edition = self.0.images.index_version();
        let mut listed = self.0.listed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((of, images)) = &*listed
            && edition == Some(*of)
        {
            return Ok(images.clone());
        }
        let (mut own, mut known) = (list_local_only_images(&self.0.images)?, self.0.images.images_by_repo_digest()?);
        known.extend(own.iter().map(|image| (image.digest, image.id)));
        let mut known = Vec::from_iter(known);
        // The newest first: the leader does not remember all of very many.
        known.sort_by_cached_key(|(_, id)| Reverse(self.0.images.last_checked_at(id)));
        own.sort_by_cached_key(|image| Reverse(self.0.images.last_checked_at(&image.id)));
        let images = known.iter().map(|(digest, _)| digest.to_string()).collect();
        let images =
            TellImagesRequest { images, tagged: own.into_iter().map(to_image_location).collect(), more: false };
        *listed = edition.map(|edition| (edition, images.clone()));
        Ok(images)
    }

    /// Opens a blob of an image. A locally loaded or built image gets its manifest on first request.
    fn open_blob(&self, BlobRequest { image, digest }: &BlobRequest) -> Result<Option<File>, StoreError> {
        let images = &self.0.images;
        let file = open_blob_for_peer(images, image, digest)?;
        if file.is_some() || image != digest {
            return Ok(file);
        }
        let (listed, wanted) = (self.list_local_images()?, image.to_string());
        let own = listed.tagged.iter().find(|own| own.digest == wanted);
        let Some(tag) = own.and_then(|own| own.name.parse().ok()) else { return Ok(None) };
        pin_tag_to_digest(images, &tag)?;
        open_blob_for_peer(images, image, digest)
    }

    /// The progress of an image's pull; `None` if it is not being pulled.
    fn pull_progress(&self, image: &Digest) -> Option<u64> {
        let coming = self.0.coming.lock().unwrap_or_else(PoisonError::into_inner);
        coming.get(image).and_then(Weak::upgrade).map(|pull| pull.0.load(Ordering::Relaxed))
    }

    /// Waits until a blob is available, or its pull has progressed.
    async fn wait_for_blob(&self, wanted: &BlobRequest, seen: u64) -> Result<BlobStatus, ExecutorError> {
        let begun = Instant::now();
        loop {
            // Before the look at the disk: what a pull has brought is there when it ends.
            let come = self.pull_progress(&wanted.image);
            let (sharing, part) = (self.clone(), *wanted);
            let file = run_on_blocking_pool(move || sharing.open_blob(&part).map_err(from_store_error));
            match (file.await?, come) {
                (Some(file), _) => return Ok(BlobStatus::Here(file)),
                (None, None) => {
                    let BlobRequest { image, digest } = wanted;
                    let reason = format!("{digest} of image {image} is not on this node");
                    return Err(ExecutorError::Fatal(reason));
                }
                (None, Some(come)) if come != seen && begun.elapsed() >= PROGRESS_INTERVAL => {
                    return Ok(BlobStatus::Coming(come));
                }
                (None, Some(_)) => sleep(BLOB_POLL_INTERVAL).await,
            }
        }
    }
}

fn from_store_error(error: StoreError) -> ExecutorError {
    ExecutorError::Temporary(chain_of(&error))
}

/// How an image that only this node can supply is advertised.
fn to_image_location(OwnImage { tag, digest, platforms, .. }: OwnImage) -> ImagePlaces {
    let platform = |Platform { os, architecture, .. }: Platform| api::Platform { architecture, os };
    ImagePlaces {
        name: tag.canonical(),
        digest: digest.to_string(),
        platforms: platforms.into_iter().map(platform).collect(),
        ..ImagePlaces::default()
    }
}

/// A blob of an image, by their digests.
#[derive(Debug, Clone, Copy)]
struct BlobRequest {
    image: Digest,
    digest: Digest,
}

enum BlobStatus {
    Here(File),
    Coming(u64),
}

/// The state of a blob transfer to a peer.
enum TransferState {
    /// Waiting for the blob, with the pull's last observed progress.
    Waiting(u64),
    Sending(File),
    Over,
}

async fn next_blob_chunk(
    sharing: &ImageSharing,
    wanted: &BlobRequest,
    turn: TransferState,
) -> Option<(Result<Bytes, ExecutorError>, TransferState)> {
    match turn {
        TransferState::Waiting(seen) => Some(match sharing.wait_for_blob(wanted, seen).await {
            Ok(BlobStatus::Here(file)) => (Ok(Bytes::new()), TransferState::Sending(file)),
            Ok(BlobStatus::Coming(come)) => (Ok(Bytes::new()), TransferState::Waiting(come)),
            Err(error) => (Err(error), TransferState::Over),
        }),
        TransferState::Sending(file) => match run_on_blocking_pool(move || Ok((read_blob_chunk(&file)?, file))).await {
            Ok((piece, _)) if piece.is_empty() => None,
            Ok((piece, file)) => Some((Ok(piece), TransferState::Sending(file))),
            Err(error) => Some((Err(error), TransferState::Over)),
        },
        TransferState::Over => None,
    }
}

/// Reads the next chunk directly into its send buffer; empty at the end.
fn read_blob_chunk(file: &File) -> Result<Bytes, ExecutorError> {
    let mut piece = Vec::with_capacity(CHUNK_BYTES);
    let read = file.take(CHUNK_BYTES as u64).read_to_end(&mut piece);
    read.map(|_| piece.into()).map_err(|error| ExecutorError::Temporary(error.to_string()))
}

#[async_trait]
impl ImageShelf for ImageSharing {
    async fn images(&self) -> TellImagesRequest {
        let sharing = self.clone();
        let known = run_on_blocking_pool(move || sharing.list_local_images().map_err(from_store_error));
        known
            .await
            .inspect_err(
                |error| tracing::warn!(%error, "cannot list local images; they are not offered to other nodes"),
            )
            .unwrap_or_default()
    }

    fn part(&self, image: &str, digest: &str) -> BoxStream<'static, Result<Bytes, ExecutorError>> {
        let (Ok(image), Ok(digest)) = (image.parse(), digest.parse()) else {
            let reason = format!("{image} or {digest} is not a valid digest");
            return stream::iter([Err(ExecutorError::Fatal(reason))]).boxed();
        };
        let (sharing, wanted) = (self.clone(), BlobRequest { image, digest });
        stream::unfold((sharing, TransferState::Waiting(0)), move |(sharing, turn)| async move {
            let (piece, turn) = next_blob_chunk(&sharing, &wanted, turn).await?;
            Some((piece, (sharing, turn)))
        })
        .boxed()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use jiff::Timestamp;
    use serde_json::json;
    use skep_image::Draft;

    use super::*;

    #[test]
    fn the_newest_images_are_told_first() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let ids = ["a", "b", "c"].map(|name| {
            let configuration = json!({"os": "linux", "architecture": "amd64", "config": {"Cmd": [name]}});
            let mut draft = Draft::new(&store, None).unwrap();
            draft.add_layer([0_u8; 1024].as_slice()).unwrap();
            let tag = format!("app:{name}").parse().unwrap();
            draft.finish(configuration.as_object().unwrap().clone(), &[tag]).unwrap()
        });
        // Twice: one order may happen to be that of the digests.
        for (seconds, expected) in [([1, 3, 2], "bca"), ([2, 1, 3], "cab")] {
            for (id, second) in ids.iter().zip(seconds) {
                store.set_last_checked_at(id, Timestamp::from_second(second).unwrap()).unwrap();
            }
            let listed = ImageSharing::new(store.clone()).list_local_images().unwrap();
            let tags: String = listed.tagged.iter().map(|own| own.name.rsplit_once(':').unwrap().1).collect();
            assert_eq!(tags, expected);
            assert_eq!(listed.images, Vec::from_iter(listed.tagged.into_iter().map(|own| own.digest)));
        }
    }
}
