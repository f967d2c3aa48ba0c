//! Pulling: from a reference to an image that is complete, verified and unpacked.
//!
//! ```text
//! reference ─► manifest or index ─► the platform's manifest ─► configuration ─► layers, in parallel ─► index.json
//!                                                           permission ┘         fetch ─► hash ─► unpack, at once
//! ```
//!
//! Invariants:
//! - The image is added to the store last, so that a partial image is never visible.
//! - If the signature policy rejects an image, no layer is fetched and no name is assigned, even if the image is already stored.
//! - Verified content on disk is not fetched again, even after `kill -9`.
//! - Concurrent pulls of a layer, in any processes, fetch it once: the second waits, and takes over if the first is cancelled.
//! - Manifests and configuration are stored before the layers, so that a pull in progress can already serve peers.

mod error;
mod layer;
mod options;
mod peers;
mod progress;
mod verify;

pub use self::peers::Neighbour;
pub use error::PullError;
pub use options::PullOptions;
pub(crate) use progress::with_progress;
pub use progress::{LayerEvent, NoProgress, Progress};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use skep_common::blocking::run_blocking_or_unwind;
use tokio::sync::Semaphore;

use self::peers::PeerSources;
use crate::config::{CONFIG_BYTES_MAX, ConfigDocument};
use crate::digest::{Digest, ImageId};
use crate::export::detect_manifest_media_type;
use crate::manifest::{
    Descriptor, INDEX_DEPTH_MAX, ImageManifest, MANIFEST_BYTES_MAX, Manifest, ManifestError, index_entry_platforms,
};
use crate::platform::Platform;
use crate::reference::Reference;
use crate::registry::{Repository, Target};
use crate::store::{GcRoots, ImageRecord, ImageStore, StoreError, WorkDir};
use layer::LayerTask;

/// The result of a pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pulled {
    /// The ID of the pulled image.
    pub id: ImageId,
    /// The digest of the manifest or index that the reference stands for.
    pub digest: Digest,
    /// Whether the image was already stored under this name.
    pub up_to_date: bool,
}

/// The result of resolving a reference at its registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The digest of the manifest or index.
    pub digest: Digest,
    /// The media type of the manifest or index.
    pub media_type: String,
    /// The size of the manifest or index, in bytes.
    pub size: u64,
    /// The image's platforms; empty if it specifies none.
    pub platforms: Vec<Platform>,
}

/// The peers and the registry repository from which an image is pulled.
struct Sources {
    /// The peers, which are tried before the registry for content that is named by digest.
    neighbours: PeerSources,
    repository: Repository,
    /// Whether any layer had to be fetched from the registry.
    registry_was_needed: AtomicBool,
}

impl Sources {
    fn new(peers: PeerSources, repository: Repository) -> Self {
        Self { neighbours: peers, repository, registry_was_needed: AtomicBool::new(false) }
    }

    /// Whether all layers can be fetched again from peers.
    fn served_by_peers(&self) -> bool {
        !self.neighbours.all().is_empty() && !self.registry_was_needed.load(Ordering::Relaxed)
    }
}

/// An image's manifests and config.
struct ImageMetadata {
    /// The chain from the requested manifest or index to the image's manifest, with their bytes.
    manifests: Vec<(Digest, Vec<u8>)>,
    image: ImageManifest,
    config: Vec<u8>,
    document: ConfigDocument,
    /// The platform listed in the index, if it differs from the config's.
    listed_for: Option<Platform>,
}

/// Pulls an image into the store.
///
/// Dropping the future cancels the pull. Partial files are removed then or by the next pull.
///
/// Data from peers is not synced to disk: a caller that passes peers calls [`ImageStore::make_durable`] later, when there is
/// time. A power cut before that costs another pull.
///
/// # Errors
/// See [`PullError`]; its text names what went wrong and the remedy.
pub async fn pull(
    store: &ImageStore,
    reference: &Reference,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<Pulled, PullError> {
    let is_known = store.lookup_image_id(reference)?.is_some();
    let (pull_sources, mut metadata) = fetch_verified_metadata(store, reference, is_known, options, progress).await?;
    let digest = metadata.manifests.first().map_or(metadata.image.config.digest, |(digest, _)| *digest);
    let id = ImageId(metadata.image.config.digest);
    let (names, task_store) = (names_to_assign(reference, digest), store.clone());
    if metadata.is_stored_in(store) && is_image_fully_stored(store, &names, &id, &metadata)? {
        // The image and its names are already fully stored. This path adds nothing to the store, so it needs no garbage collection roots.
        metadata.layers().for_each(|(_, blob, _)| progress.layer(&blob.digest, LayerEvent::AlreadyExists));
        if !pull_sources.served_by_peers() {
            run_blocking_or_unwind(move || task_store.make_image_durable(&id)).await?;
        }
        return Ok(Pulled { id, digest, up_to_date: true });
    }
    let mut record = metadata.to_image_record();
    if options.is_unpublished {
        record.pinned.insert(reference.with_digest_only(digest));
    }
    let work_dir = protect_content(store, &metadata).await?;
    let was_complete = is_image_fully_stored(store, &names, &id, &metadata)?;
    store_manifests_and_config(store, &work_dir, &mut metadata).await?;
    layers(store, &work_dir, &pull_sources, &metadata, options, progress).await?;
    let (store, served_by_peers) = (store.clone(), pull_sources.served_by_peers());
    run_blocking_or_unwind(move || {
        let commit_result = match (was_complete, served_by_peers) {
            (true, true) => Ok(()),
            (true, false) => store.make_image_durable(&id),
            (false, true) => store.commit_image_without_sync(&id, record, &names),
            (false, false) => store.commit_image(&id, record, &names),
        };
        // Drop the work directory only after the commit, because it protects the unreferenced blobs and layers from garbage collection.
        drop(work_dir);
        commit_result
    })
    .await?;
    Ok(Pulled { id, digest, up_to_date: was_complete })
}

/// Fetches an image's configuration and layers, but does not list the image. The work directory protects them.
pub(crate) async fn fetch_unlisted(
    store: &ImageStore,
    reference: &Reference,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<(ImageId, Arc<WorkDir>), PullError> {
    let (sources, mut metadata) = fetch_verified_metadata(store, reference, true, options, progress).await?;
    let work_dir = protect_content(store, &metadata).await?;
    store_manifests_and_config(store, &work_dir, &mut metadata).await?;
    layers(store, &work_dir, &sources, &metadata, options, progress).await?;
    Ok((ImageId(metadata.image.config.digest), work_dir))
}

/// Fetches the manifests and the configuration, and applies the signature policy.
async fn fetch_verified_metadata(
    store: &ImageStore,
    reference: &Reference,
    may_be_stored: bool,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<(Sources, ImageMetadata), PullError> {
    let signature_requirements = options.policy.required_signatures(reference).map_err(PullError::Policy)?;
    let sources = Sources::new(PeerSources::from_options(options), options.repository_client(reference).await?);
    let task_store = store.clone();
    run_blocking_or_unwind(move || task_store.remove_stale_work_dirs()).await?;
    let metadata = fetch_image_metadata(store, &sources, reference, may_be_stored, options).await?;
    sources.repository.take_user_notices().iter().for_each(|note| progress.message(note));
    if let Some(signature_requirements) = &signature_requirements {
        verify::verify_signatures(signature_requirements, &metadata.manifests, reference, options).await?;
    }
    Ok((sources, metadata))
}

/// Creates a work directory that protects the image's content from garbage collection.
async fn protect_content(store: &ImageStore, metadata: &ImageMetadata) -> Result<Arc<WorkDir>, StoreError> {
    let (store, roots) = (store.clone(), metadata.gc_roots());
    run_blocking_or_unwind(move || {
        let work_dir = store.create_work_dir()?;
        store.protect_from_gc(&work_dir, &roots).map(|()| Arc::new(work_dir))
    })
    .await
}

/// Writes the manifests and config to the store and frees their memory.
async fn store_manifests_and_config(
    store: &ImageStore,
    work_dir: &Arc<WorkDir>,
    metadata: &mut ImageMetadata,
) -> Result<(), StoreError> {
    let (manifests, config) = (std::mem::take(&mut metadata.manifests), std::mem::take(&mut metadata.config));
    let (store, work_dir, id) = (store.clone(), Arc::clone(work_dir), metadata.image.config.digest);
    run_blocking_or_unwind(move || {
        for (digest, bytes) in &manifests {
            store.put_blob_if_missing(&work_dir, digest, bytes, false)?;
        }
        // Without its configuration an image in the index could not be used.
        store.put_blob_if_missing(&work_dir, &id, &config, true)
    })
    .await
}

/// The tags that a repository has at its registry.
///
/// # Errors
/// The same errors as [`pull`].
pub async fn remote_tags(repository: &Reference, options: &PullOptions) -> Result<Vec<String>, PullError> {
    options.repository_client(repository).await?.list_tags().await.map_err(PullError::Registry)
}

/// Queries the registry for the digest and platforms of a reference, without pulling it.
///
/// # Errors
/// The same errors as [`pull`].
pub async fn resolve_digest(reference: &Reference, options: &PullOptions) -> Result<Resolved, PullError> {
    let sources = Sources::new(PeerSources::default(), options.repository_client(reference).await?);
    let (digest, bytes) =
        sources.repository.fetch_verified_manifest(manifest_target(reference)).await.map_err(PullError::Registry)?;
    let (media_type, platforms) = match Manifest::parse(&digest, &bytes).map_err(PullError::Manifest)? {
        Manifest::Index(entries) => (detect_manifest_media_type(&bytes, None), index_entry_platforms(entries)),
        Manifest::Image(image) => {
            let (_, config_document) = fetch_config(None, &sources, &image.config).await?;
            let has_platform = !config_document.os.is_empty() && !config_document.architecture.is_empty();
            let ConfigDocument { os, architecture, variant, .. } = config_document;
            let platforms = if has_platform { vec![Platform { os, architecture, variant }] } else { Vec::new() };
            (detect_manifest_media_type(&bytes, Some(&image.config)), platforms)
        }
    };
    Ok(Resolved { digest, media_type, size: bytes.len() as u64, platforms })
}

fn manifest_target(reference: &Reference) -> Target<'_> {
    match (reference.digest(), reference.tag()) {
        (Some(digest), _) => Target::Digest(digest),
        (None, tag) => Target::Tag(tag.unwrap_or("latest")),
    }
}

/// The names that the image gets: the tag, unless the reference was pinned, and the digest.
fn names_to_assign(reference: &Reference, digest: Digest) -> Vec<Reference> {
    let mut names = vec![reference.with_digest_only(digest)];
    if reference.digest().is_none() {
        names.push(reference.clone());
    }
    names
}

/// Reads a small local blob. A corrupt one counts as missing and is fetched again.
fn read_local_blob(store: &ImageStore, digest: &Digest, bytes_max: u64) -> Result<Option<Vec<u8>>, PullError> {
    match store.read_blob(digest, bytes_max) {
        Ok(bytes) => Ok(bytes),
        Err(error @ StoreError::DamagedBlob { .. }) => {
            tracing::warn!(%error, "a stored blob is damaged: fetching it again");
            store.remove_damaged_blob(digest)?;
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

async fn fetch_manifest(
    store: &ImageStore,
    sources: &Sources,
    target: Target<'_>,
) -> Result<(Digest, Vec<u8>), PullError> {
    if let Target::Digest(digest) = target {
        if let Some(bytes) = read_local_blob(store, digest, MANIFEST_BYTES_MAX)? {
            return Ok((*digest, bytes));
        }
        if let Some(bytes) = sources.neighbours.fetch_document(digest, MANIFEST_BYTES_MAX).await {
            return Ok((*digest, bytes));
        }
    }
    sources.repository.fetch_verified_manifest(target).await.map_err(PullError::Registry)
}

async fn fetch_config(
    store: Option<&ImageStore>,
    sources: &Sources,
    blob: &Descriptor,
) -> Result<(Vec<u8>, ConfigDocument), PullError> {
    let local_blob = match store {
        Some(store) => read_local_blob(store, &blob.digest, CONFIG_BYTES_MAX)?,
        None => None,
    };
    let local_or_peer_blob = match local_blob {
        Some(config_bytes) => Some(config_bytes),
        None => sources.neighbours.fetch_document(&blob.digest, CONFIG_BYTES_MAX).await,
    };
    let config_bytes = match local_or_peer_blob {
        Some(config_bytes) => config_bytes,
        None => {
            let fetch_result = sources.repository.fetch_small_blob(blob, "configuration", CONFIG_BYTES_MAX).await;
            fetch_result.map_err(PullError::Registry)?
        }
    };
    let config_document = ConfigDocument::parse(&blob.digest, &config_bytes).map_err(PullError::Config)?;
    Ok((config_bytes, config_document))
}

/// Resolves the reference through any indexes, and fetches the image's manifest and config.
async fn fetch_image_metadata(
    store: &ImageStore,
    sources: &Sources,
    reference: &Reference,
    may_be_stored: bool,
    options: &PullOptions,
) -> Result<ImageMetadata, PullError> {
    let mut next_digest = None;
    // Check a previously pulled tag with HEAD first: it has usually not changed.
    if reference.digest().is_none() && may_be_stored {
        next_digest =
            sources.repository.head_manifest_digest(manifest_target(reference)).await.map_err(PullError::Registry)?;
    }
    let mut manifests: Vec<(Digest, Vec<u8>)> = Vec::new();
    let mut index_platform = None;
    for _ in 0..INDEX_DEPTH_MAX {
        let target = next_digest.as_ref().map_or_else(|| manifest_target(reference), Target::Digest);
        let (digest, bytes) = fetch_manifest(store, sources, target).await?;
        let parsed_manifest = Manifest::parse(&digest, &bytes).map_err(PullError::Manifest)?;
        manifests.push((digest, bytes));
        match parsed_manifest {
            Manifest::Index(entries) => {
                let entry = choose_platform_entry(reference, &digest, &entries, &options.platform)?;
                next_digest = Some(entry.digest);
                index_platform = entry.platform.clone().or(index_platform);
            }
            Manifest::Image(image) => {
                if let Some(media_type) = image.non_image_media_type() {
                    return Err(not_an_image_error(&digest, format!("it holds {media_type}")));
                }
                let (config, config_document) = fetch_config(Some(store), sources, &image.config).await?;
                let (layer_count, diff_id_count) = (image.layers.len(), config_document.diff_ids.len());
                if layer_count != diff_id_count {
                    return Err(PullError::LayerCount {
                        reference: reference.familiar_reference(),
                        layers: layer_count,
                        diff_ids: diff_id_count,
                    });
                }
                let index_platform =
                    index_platform.filter(|listed| !listed.can_run_image_for(&config_document.platform()));
                return Ok(ImageMetadata {
                    manifests,
                    image,
                    config,
                    document: config_document,
                    listed_for: index_platform,
                });
            }
        }
    }
    Err(PullError::NestedTooDeep { reference: reference.familiar_reference() })
}

fn not_an_image_error(digest: &Digest, reason: String) -> PullError {
    PullError::Manifest(ManifestError::Unsupported { digest: *digest, reason })
}

fn choose_platform_entry<'a>(
    reference: &Reference,
    index: &Digest,
    entries: &'a [Descriptor],
    platform: &Platform,
) -> Result<&'a Descriptor, PullError> {
    let best_index = platform.choose_best_match(entries.iter().map(|entry| entry.platform.as_ref()));
    if let Some(entry) = best_index.and_then(|position| entries.get(position)) {
        return Ok(entry);
    }
    // An index in which no entry has a platform may be, for example, an index of signatures.
    if entries.iter().all(|entry| entry.platform.is_none()) {
        return Err(not_an_image_error(index, "none of its entries has a platform".to_owned()));
    }
    const SHOWN_MAX: usize = 12;
    let available_platforms: BTreeSet<String> =
        entries.iter().filter_map(|entry| entry.platform.as_ref()).map(Platform::to_string).take(SHOWN_MAX).collect();
    let available_platforms: Vec<String> =
        available_platforms.into_iter().filter(|name| !name.starts_with("unknown")).collect();
    let available_platforms =
        if available_platforms.is_empty() { "none".to_owned() } else { available_platforms.join(", ") };
    Err(PullError::NoPlatform {
        reference: reference.familiar_reference(),
        platform: platform.to_string(),
        offered: available_platforms,
    })
}

fn is_image_fully_stored(
    store: &ImageStore,
    names: &[Reference],
    id: &ImageId,
    metadata: &ImageMetadata,
) -> Result<bool, PullError> {
    for name in names {
        if store.lookup_image_id(name)? != Some(*id) {
            return Ok(false);
        }
    }
    for diff_id in &metadata.document.diff_ids {
        if !store.has_layer(diff_id)? {
            return Ok(false);
        }
    }
    // One image may be in several entries of an index.
    let is_listed = |platform: &Platform| store.image(id).is_ok_and(|image| image.listed_for.contains(platform));
    Ok(metadata.listed_for.as_ref().is_none_or(is_listed))
}

/// Fetches and unpacks the missing layers, several at once.
async fn layers(
    store: &ImageStore,
    work_dir: &Arc<WorkDir>,
    sources: &Sources,
    metadata: &ImageMetadata,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<(), PullError> {
    let download_slots = Semaphore::new(options.parallel_layers.max(1));
    let mut tasks = FuturesUnordered::new();
    for (layer_index, blob, diff_id) in metadata.layers() {
        if store.has_layer(diff_id)? {
            progress.layer(&blob.digest, LayerEvent::AlreadyExists);
            continue;
        }
        progress.layer(&blob.digest, LayerEvent::Pulling);
        let (work_dir, download_slots) = (Arc::clone(work_dir), &download_slots);
        let task = LayerTask { store, work: work_dir, sources, progress, blob, diff_id: *diff_id, number: layer_index };
        tasks.push(task.pull_layer(download_slots));
    }
    while let Some(result) = tasks.next().await {
        if result.is_err() {
            drop(tasks);
            wait_for_unpack_threads(work_dir).await;
            return result;
        }
    }
    Ok(())
}

/// Waits for the threads of abandoned layers, which hold the work directory and exit once their input ends. Exiting
/// earlier would leave the directory for the next pull to remove.
async fn wait_for_unpack_threads(work_dir: &Arc<WorkDir>) {
    const POLL: Duration = Duration::from_millis(5);
    const POLLS_MAX: usize = 1000;
    for _ in 0..POLLS_MAX {
        if Arc::strong_count(work_dir) == 1 {
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}

impl ImageMetadata {
    /// The distinct layers, each with its position, blob and diff ID.
    fn layers(&self) -> impl Iterator<Item = (usize, &Descriptor, &Digest)> {
        let mut seen_layers = BTreeSet::new();
        let indexed_layers = self.image.layers.iter().zip(&self.document.diff_ids).enumerate();
        indexed_layers
            .filter(move |(_, (_, diff_id))| seen_layers.insert(**diff_id))
            .map(|(layer_index, (blob, id))| (layer_index, blob, id))
    }

    /// Whether the store has the image's manifests and configuration.
    fn is_stored_in(&self, store: &ImageStore) -> bool {
        let manifests = self.manifests.iter().map(|(digest, bytes)| (digest, bytes));
        let mut documents = manifests.chain([(&self.image.config.digest, &self.config)]);
        documents.all(|(digest, bytes)| store.has_blob(digest, bytes.len() as u64))
    }

    fn blob_digests(&self) -> BTreeSet<Digest> {
        let manifest_digests = self.manifests.iter().map(|(digest, _)| *digest);
        let layer_digests = self.image.layers.iter().map(|layer| layer.digest);
        manifest_digests.chain(layer_digests).chain([self.image.config.digest]).collect()
    }

    fn gc_roots(&self) -> GcRoots {
        let images = [ImageId(self.image.config.digest)].into();
        GcRoots { images, blobs: self.blob_digests(), layers: self.document.diff_ids.iter().copied().collect() }
    }

    fn to_image_record(&self) -> ImageRecord {
        let manifest = self.manifests.last().map(|(digest, _)| *digest);
        let listed_for = self.listed_for.iter().cloned().collect();
        let layers = self.document.diff_ids.clone();
        ImageRecord { manifest, blobs: self.blob_digests(), layers, listed_for, ..ImageRecord::default() }
    }
}
