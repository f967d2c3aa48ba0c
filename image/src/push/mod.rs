//! Pushes a local image to its registry.
//!
//! ```text
//! image ─► manifest ─► for each blob, several at once: is it there? ─► mount it, or send it ─► the manifest, last
//! ```
//!
//! An interrupted push leaves blobs that the next one reuses. The original manifest is sent byte for byte if all its
//! blobs are in the store.

mod compress;
mod error;

pub use error::PushError;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use skep_common::blocking::run_blocking_or_unwind;

use crate::digest::{Digest, ImageId};
use crate::export::ExportManifest;
use crate::manifest::Descriptor;
use crate::pull::{LayerEvent, Progress, PullOptions, with_progress};
use crate::reference::Reference;
use crate::registry::{PushTarget, RegistryError};
use crate::store::{GcRoots, ImageRecord, ImageStore, WorkDir};

/// Maximum number of repositories to try for a cross-repository mount of one blob.
const SOURCES_MAX: usize = 2;

/// The result of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pushed {
    /// The ID of the pushed image.
    pub id: ImageId,
    /// The digest of the manifest, by which the registry knows it.
    pub digest: Digest,
    /// The size of the manifest, in bytes.
    pub size: u64,
}

/// The state of one image push.
struct Push<'a> {
    store: &'a ImageStore,
    receiver: PushTarget<'a>,
    progress: &'a dyn Progress,
}

/// A blob, and which repositories of the registry may have it.
struct BlobUpload {
    blob: Descriptor,
    /// The digest shown in progress output, since a layer's blob digest can differ between locations.
    display_digest: Option<Digest>,
    sources: Vec<String>,
}

/// Pushes the image with the given tag. Dropping the future cancels the push.
///
/// # Errors
/// A [`PushError`] if the image is missing or cannot be read or compressed, the registry configuration or credentials are unusable, or a
/// registry request fails.
pub async fn push(
    store: &ImageStore,
    reference: &Reference,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<Pushed, PushError> {
    let (image_id, work_dir) = find_and_hold_image(store, reference)?;
    let image = {
        let store = store.clone();
        run_blocking_or_unwind(move || compress::compress_for_push(&store, &image_id)).await?
    };
    let mut uploads = plan_uploads(store, reference, options, &image_id, &image)?;
    let mount_sources: Vec<String> = uploads.iter().flat_map(|upload| upload.sources.clone()).collect();
    let repository =
        options.repository_client(reference).await.map_err(PushError::Options)?.configure_for_push(&mount_sources);
    uploads
        .iter()
        .filter_map(|upload| upload.display_digest)
        .for_each(|display_digest| progress.layer(&display_digest, LayerEvent::Preparing));
    let without_mounts;
    let push_target = match repository.connect_for_push().await {
        // An account that may push here may lack read access to the mount sources, and some registries then deny both.
        Err(RegistryError::PushDenied { .. }) if !mount_sources.is_empty() => {
            uploads.iter_mut().for_each(|upload| upload.sources.clear());
            without_mounts =
                options.repository_client(reference).await.map_err(PushError::Options)?.configure_for_push(&[]);
            without_mounts.connect_for_push().await?
        }
        connect_result => connect_result?,
    };
    let image_push = Push { store, receiver: push_target, progress };
    // Collect the upload futures first, because a future that holds the `map` closure would not be `Send`.
    let upload_futures: Vec<_> = uploads.iter().map(|upload| image_push.push_blob(upload)).collect();
    stream::iter(upload_futures).buffer_unordered(options.parallel_layers.max(1)).try_collect::<()>().await?;
    let tag = reference.tag().unwrap_or("latest");
    image_push.receiver.put_manifest(tag, &image.media_type, &image.digest, &image.bytes).await?;
    let pushed_image = Pushed { id: image_id, digest: image.digest, size: image.bytes.len() as u64 };
    let (store, name) = (store.clone(), reference.with_digest_only(image.digest));
    run_blocking_or_unwind(move || record_repo_digest(&store, &work_dir, image_id, image, name)).await?;
    Ok(pushed_image)
}

/// Finds the image and keeps it from being removed.
fn find_and_hold_image(store: &ImageStore, reference: &Reference) -> Result<(ImageId, WorkDir), PushError> {
    let work_dir = store.create_work_dir()?;
    let Some(id) = store.lookup_image_id(reference)? else {
        return Err(match store.repository_tags(reference)?.is_empty() {
            true => PushError::NoImage { name: reference.familiar_name() },
            false => PushError::NoTag { name: reference.familiar_reference() },
        });
    };
    let mut gc_roots = GcRoots { images: [id].into(), ..GcRoots::default() };
    store.protect_from_gc(&work_dir, &gc_roots)?;
    // Read the image again: it may have been removed before it was protected.
    gc_roots.blobs = store.layer_archives(&store.image(&id)?);
    store.protect_from_gc(&work_dir, &gc_roots)?;
    Ok((id, work_dir))
}

/// The blobs to upload: the config and the layers, deduplicated.
fn plan_uploads(
    store: &ImageStore,
    reference: &Reference,
    options: &PullOptions,
    id: &ImageId,
    image: &ExportManifest,
) -> Result<Vec<BlobUpload>, PushError> {
    let diff_ids = store.image(id)?.layers.into_iter().map(|layer| Some(layer.diff_id));
    let mut uploads: Vec<BlobUpload> = Vec::new();
    for (blob, display_digest) in image.layers.iter().zip(diff_ids).chain([(&image.config, None)]) {
        if uploads.iter().any(|upload| upload.blob.digest == blob.digest) {
            continue;
        }
        let mut mount_sources = Vec::new();
        for other_repository in store.repositories_with_blob(&blob.digest)? {
            let path =
                mount_source_path(options, reference, &other_repository).filter(|path| !mount_sources.contains(path));
            mount_sources.extend(path);
        }
        mount_sources.truncate(SOURCES_MAX);
        uploads.push(BlobUpload { blob: blob.clone(), display_digest, sources: mount_sources });
    }
    Ok(uploads)
}

/// Another repository's path in the target registry; `None` if it is in a different registry.
fn mount_source_path(options: &PullOptions, reference: &Reference, other_repository: &Reference) -> Option<String> {
    let find_upstream =
        |name: &Reference| options.registries.endpoints(name).ok()?.into_iter().find(|upstream| !upstream.is_mirror);
    let (target_endpoint, source_endpoint) = (find_upstream(reference)?, find_upstream(other_repository)?);
    (target_endpoint.host == source_endpoint.host && target_endpoint.repository != source_endpoint.repository)
        .then_some(source_endpoint.repository)
}

impl Push<'_> {
    async fn push_blob(&self, upload: &BlobUpload) -> Result<(), PushError> {
        let report_event = |event| {
            if let Some(display_digest) = &upload.display_digest {
                self.progress.layer(display_digest, event);
            }
        };
        if self.receiver.has_blob(&upload.blob.digest).await? {
            report_event(LayerEvent::LayerExists);
            return Ok(());
        }
        for source_repository in &upload.sources {
            match self.receiver.mount_blob(&upload.blob.digest, source_repository).await {
                Ok(()) => {
                    report_event(LayerEvent::Mounted { from: source_repository.clone() });
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(%error, blob = %upload.blob.digest, from = %source_repository, "cannot mount the blob: uploading it instead")
                }
            }
        }
        let (sent_bytes, total) = (Arc::new(AtomicU64::new(0)), upload.blob.size);
        let file = self.store.blob_path(&upload.blob.digest);
        let on_retry = |delay: Duration| report_event(LayerEvent::Retrying { seconds: delay.as_secs() });
        let upload_future = self.receiver.upload_blob(&upload.blob, &file, &sent_bytes, on_retry);
        with_progress(upload_future, &sent_bytes, |current| report_event(LayerEvent::Pushing { current, total }))
            .await?;
        report_event(LayerEvent::Pushed);
        Ok(())
    }
}

/// Records the pushed image's repo digest locally.
fn record_repo_digest(
    store: &ImageStore,
    work_dir: &WorkDir,
    id: ImageId,
    image: ExportManifest,
    name: Reference,
) -> Result<(), PushError> {
    if store.lookup_image_id(&name)? == Some(id) {
        return Ok(());
    }
    store.put_blob_if_missing(work_dir, &image.digest, &image.bytes, false)?;
    let blobs = image.layers.iter().map(|layer| layer.digest).chain([image.digest, id.0]).collect();
    let layers = store.image(&id)?.layers.iter().map(|layer| layer.diff_id).collect();
    let record = ImageRecord { manifest: Some(image.digest), blobs, layers, ..ImageRecord::default() };
    Ok(store.commit_image(&id, record, &[name])?)
}
