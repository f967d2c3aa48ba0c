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
use skep_cluster_api::{self as api, ImagePlaces, TellImagesRequest};
use skep_cluster_model::executor::{Effort, ExecutorError, ImagePeer, ImagePeers, ImageShelf};
use skep_common::ErrorKind;
use skep_common::error::{Error, chain_of};
use skep_image::{
    Digest, ImageStore, IndexVersion, LayerEvent, Neighbour, OwnImage, Platform, Progress, PullOptions, StoreError,
    list_local_only_images, open_blob_for_peer, pin_tag_to_digest,
};
use tokio::time::{Instant, sleep};

use super::pulls::Pulls;
use super::run_on_blocking_pool;
use crate::images::ServiceImages;

/// The chunk size, chosen so that a chunk and its header fit in one frame.
const CHUNK_BYTES: usize = 255 << 10;
/// How often to check whether an awaited blob has arrived.
const BLOB_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a waiting peer is notified that the pull is progressing.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// This host's images, as shared between nodes. Clones share state.
#[derive(Clone)]
pub(super) struct ImageSharing(Arc<Shared>);

struct Shared {
    images: ImageStore,
    /// The cached image list, with the version of the image index that it was read from.
    listed: Mutex<Option<(IndexVersion, TellImagesRequest)>>,
    /// Pulls in progress, by digest.
    active_pulls: Mutex<HashMap<Digest, Weak<ActivePull>>>,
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
        // Retrying and waiting do not count as progress: peers waiting on a stalled pull should try another source.
        if !matches!(event, LayerEvent::Retrying { .. } | LayerEvent::Waiting) {
            self.record_progress();
        }
    }
}

/// Another node as a pull source. Data from it also counts as progress for peers that wait on this node.
#[derive(Debug)]
struct Peer {
    peer: Arc<dyn ImagePeer>,
    active_pull: Arc<ActivePull>,
}

impl Neighbour for Peer {
    fn blob(&self, digest: &Digest) -> BoxStream<'static, io::Result<Bytes>> {
        let active_pull = Arc::clone(&self.active_pull);
        self.peer.part(&digest.to_string()).inspect(move |_| active_pull.record_progress()).boxed()
    }
}

impl ImageSharing {
    pub(super) fn new(images: ImageStore) -> Self {
        let (image_list_cache, active_pulls, peers) = (Mutex::default(), Mutex::default(), RwLock::default());
        Self(Arc::new(Shared { images, listed: image_list_cache, active_pulls, peers }))
    }

    /// Sets the peers to pull from.
    pub(super) fn set_peers(&self, peers: Arc<dyn ImagePeers>) {
        *self.0.peers.write().unwrap_or_else(PoisonError::into_inner) = Some(peers);
    }

    /// Asks the leader which images services need.
    pub(super) async fn fetch_service_images(&self) -> Result<ServiceImages, Error> {
        let peers = self.0.peers.read().unwrap_or_else(PoisonError::into_inner).clone();
        let peers = peers.ok_or_else(|| Error::new(ErrorKind::NotInSwarm, "this node is not in a swarm"))?;
        let images = peers.list_service_images().await;
        Ok(ServiceImages::parse(&images.map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()))?.names))
    }

    /// Registers a pull, so that peers can wait for its blobs.
    pub(super) fn register_pull(&self, image_digest: &Digest) -> Arc<ActivePull> {
        let mut active_pulls = self.0.active_pulls.lock().unwrap_or_else(PoisonError::into_inner);
        active_pulls.retain(|_, pull| pull.strong_count() > 0);
        if let Some(existing_pull) = active_pulls.get(image_digest).and_then(Weak::upgrade) {
            return existing_pull;
        }
        let new_pull = Arc::new(ActivePull::default());
        active_pulls.insert(*image_digest, Arc::downgrade(&new_pull));
        new_pull
    }

    /// Gives a pull the nodes to ask before the registry. Returns why others that have the image cannot be asked.
    pub(super) async fn find_peers_with_image(
        &self,
        image: &Digest,
        active_pull: &Arc<ActivePull>,
        effort: Effort,
        options: &mut PullOptions,
    ) -> Vec<String> {
        let peers = self.0.peers.read().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(peers) = peers else { return Vec::new() };
        let sources = peers.sources(&image.to_string(), effort).await;
        let to_neighbour = |peer| Arc::new(Peer { peer, active_pull: Arc::clone(active_pull) }) as Arc<dyn Neighbour>;
        options.neighbours = sources.peers.into_iter().map(to_neighbour).collect();
        options.is_unpublished = sources.is_unpublished;
        sources.unreachable
    }

    /// The local images. Called often, so the list is reread only when it has changed.
    fn list_local_images(&self) -> Result<TellImagesRequest, StoreError> {
        // Get the version before reading the index, so that an index replaced meanwhile is read again.
        let version = self.0.images.index_version();
        let mut cached_list = self.0.listed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_version, images)) = &*cached_list
            && version == Some(*cached_version)
        {
            return Ok(images.clone());
        }
        let (mut local_only, mut by_digest) =
            (list_local_only_images(&self.0.images)?, self.0.images.images_by_repo_digest()?);
        by_digest.extend(local_only.iter().map(|image| (image.digest, image.id)));
        let mut by_digest = Vec::from_iter(by_digest);
        // List the newest images first, because the leader stores only a limited number of them.
        by_digest.sort_by_cached_key(|(_, id)| Reverse(self.0.images.last_checked_at(id)));
        local_only.sort_by_cached_key(|image| Reverse(self.0.images.last_checked_at(&image.id)));
        let images = by_digest.iter().map(|(digest, _)| digest.to_string()).collect();
        let mut unpublished = self.0.images.unpublished_digests()?;
        unpublished.extend(local_only.iter().map(|image| (image.digest, image.id)));
        let unpublished = unpublished.keys().map(ToString::to_string).collect();
        let tagged = local_only.into_iter().map(to_image_location).collect();
        let images = TellImagesRequest { images, tagged, unpublished, more: false };
        *cached_list = version.map(|version| (version, images.clone()));
        Ok(images)
    }

    /// Opens a blob of an image. A locally loaded or built image gets its manifest on first request.
    fn open_blob(&self, BlobRequest { image, digest }: &BlobRequest) -> Result<Option<File>, StoreError> {
        let images = &self.0.images;
        let file = open_blob_for_peer(images, image, digest)?;
        if file.is_some() || image != digest {
            return Ok(file);
        }
        let (local_images, image_digest) = (self.list_local_images()?, image.to_string());
        let local_image = local_images.tagged.iter().find(|local_image| local_image.digest == image_digest);
        let Some(tag) = local_image.and_then(|local_image| local_image.name.parse().ok()) else { return Ok(None) };
        pin_tag_to_digest(images, &tag)?;
        open_blob_for_peer(images, image, digest)
    }

    /// The progress of an image's pull; `None` if it is not being pulled.
    fn pull_progress(&self, image: &Digest) -> Option<u64> {
        let active_pulls = self.0.active_pulls.lock().unwrap_or_else(PoisonError::into_inner);
        active_pulls.get(image).and_then(Weak::upgrade).map(|pull| pull.0.load(Ordering::Relaxed))
    }

    /// Waits until a blob is available, or its pull has progressed.
    async fn wait_for_blob(&self, request: &BlobRequest, last_progress: u64) -> Result<BlobStatus, ExecutorError> {
        let started_at = Instant::now();
        loop {
            // Read the progress before checking the disk: once a pull has ended, its blobs are on disk.
            let progress = self.pull_progress(&request.image);
            let (image_sharing, blob_request) = (self.clone(), *request);
            let file = run_on_blocking_pool(move || image_sharing.open_blob(&blob_request).map_err(from_store_error));
            match (file.await?, progress) {
                (Some(file), _) => return Ok(BlobStatus::Here(file)),
                (None, None) => {
                    let BlobRequest { image, digest } = request;
                    let reason = format!("{digest} of image {image} is not on this node");
                    return Err(ExecutorError::Fatal(reason));
                }
                (None, Some(progress)) if progress != last_progress && started_at.elapsed() >= PROGRESS_INTERVAL => {
                    return Ok(BlobStatus::Coming(progress));
                }
                (None, Some(_)) => sleep(BLOB_POLL_INTERVAL).await,
            }
        }
    }
}

fn from_store_error(error: StoreError) -> ExecutorError {
    ExecutorError::Temporary(chain_of(&error))
}

/// Converts an image that only this node can supply to the form in which it is reported to the leader.
fn to_image_location(OwnImage { tag, digest, platforms, .. }: OwnImage) -> ImagePlaces {
    let to_api_platform = |Platform { os, architecture, .. }: Platform| api::Platform { architecture, os };
    ImagePlaces {
        name: tag.canonical(),
        digest: digest.to_string(),
        platforms: platforms.into_iter().map(to_api_platform).collect(),
        ..ImagePlaces::default()
    }
}

/// Identifies the image blob that a peer node requests: the digest of the image and the digest of the blob.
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
    /// This node is still pulling the requested image blob. The value is the pull's progress when it was last checked.
    Waiting(u64),
    Sending(File),
    Over,
}

async fn next_blob_chunk(
    sharing: &ImageSharing,
    request: &BlobRequest,
    state: TransferState,
) -> Option<(Result<Bytes, ExecutorError>, TransferState)> {
    match state {
        TransferState::Waiting(last_progress) => Some(match sharing.wait_for_blob(request, last_progress).await {
            Ok(BlobStatus::Here(file)) => (Ok(Bytes::new()), TransferState::Sending(file)),
            Ok(BlobStatus::Coming(pull_progress)) => (Ok(Bytes::new()), TransferState::Waiting(pull_progress)),
            Err(error) => (Err(error), TransferState::Over),
        }),
        TransferState::Sending(file) => match run_on_blocking_pool(move || Ok((read_blob_chunk(&file)?, file))).await {
            Ok((chunk, _)) if chunk.is_empty() => None,
            Ok((chunk, file)) => Some((Ok(chunk), TransferState::Sending(file))),
            Err(error) => Some((Err(error), TransferState::Over)),
        },
        TransferState::Over => None,
    }
}

/// Reads the next chunk directly into its send buffer; empty at the end.
fn read_blob_chunk(file: &File) -> Result<Bytes, ExecutorError> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    let read_result = file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
    read_result.map(|_| chunk.into()).map_err(|error| ExecutorError::Temporary(error.to_string()))
}

#[async_trait]
impl ImageShelf for Pulls {
    async fn fetch_unpublished(&self, image: &str) -> Result<(), ExecutorError> {
        self.ensure_image(image, "").await?;
        let images = self.sharing.0.images.clone();
        run_on_blocking_pool(move || images.make_durable().map_err(from_store_error)).await
    }

    async fn images(&self) -> TellImagesRequest {
        let image_sharing = self.sharing.clone();
        let list_future = run_on_blocking_pool(move || image_sharing.list_local_images().map_err(from_store_error));
        list_future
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
        let (image_sharing, request) = (self.sharing.clone(), BlobRequest { image, digest });
        stream::unfold((image_sharing, TransferState::Waiting(0)), move |(image_sharing, state)| async move {
            let (chunk, state) = next_blob_chunk(&image_sharing, &request, state).await?;
            Some((chunk, (image_sharing, state)))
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
    fn node_reports_its_images_newest_first() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let ids = ["a", "b", "c"].map(|name| {
            let configuration = json!({"os": "linux", "architecture": "amd64", "config": {"Cmd": [name]}});
            let mut draft = Draft::new(&store, None).unwrap();
            draft.add_layer([0_u8; 1024].as_slice()).unwrap();
            let tag = format!("app:{name}").parse().unwrap();
            draft.finish(configuration.as_object().unwrap().clone(), &[tag]).unwrap()
        });
        // Try two orders, since one may coincide with the order of the digests.
        for (seconds, expected) in [([1, 3, 2], "bca"), ([2, 1, 3], "cab")] {
            for (id, second) in ids.iter().zip(seconds) {
                store.set_last_checked_at(id, Timestamp::from_second(second).unwrap()).unwrap();
            }
            let listed = ImageSharing::new(store.clone()).list_local_images().unwrap();
            let tags: String = listed.tagged.iter().map(|image| image.name.rsplit_once(':').unwrap().1).collect();
            assert_eq!(tags, expected);
            assert_eq!(listed.images, Vec::from_iter(listed.tagged.into_iter().map(|image| image.digest)));
        }
    }
}
