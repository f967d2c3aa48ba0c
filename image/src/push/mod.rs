//! Pushes a local image to its registry.
//!
//! ```text
//! image ─► manifest ─► for each blob, several at once: is it there? ─► mount it, or send it ─► the manifest, last
//! ```
//!
//! A push that is given up or killed leaves blobs that the next one finds. The manifest goes out byte for byte as the
//! image came, where all that it lists is here.

mod compress;
mod error;

pub use error::PushError;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::sleep;

use crate::blocking::aside;
use crate::digest::{Digest, ImageId};
use crate::export::Portable;
use crate::manifest::Descriptor;
use crate::pull::{LayerEvent, Progress, PullOptions, telling};
use crate::reference::Reference;
use crate::registry::{Place, Receiver, RegistryError, Upload};
use crate::store::{Holds, ImageRecord, ImageStore, Work};

/// Maximum number of repositories to try for a cross-repository mount of one blob.
const SOURCES_MAX: usize = 2;

/// What a push did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pushed {
    /// The image.
    pub id: ImageId,
    /// The digest of the manifest, by which the registry knows it.
    pub digest: Digest,
    /// The size of the manifest, in bytes.
    pub size: u64,
}

/// One push.
struct Push<'a> {
    store: &'a ImageStore,
    receiver: Receiver<'a>,
    options: &'a PullOptions,
    progress: &'a dyn Progress,
}

/// A blob, and which repositories of the registry may have it.
struct Parcel {
    blob: Descriptor,
    /// By which it is shown: a layer's archive goes by other names in other places.
    shown: Option<Digest>,
    sources: Vec<String>,
}

/// Pushes the image that goes by a tag. Dropping the future ends the push.
///
/// # Errors
/// See [`PushError`].
pub async fn push(
    store: &ImageStore,
    reference: &Reference,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<Pushed, PushError> {
    let (id, work) = hold(store, reference)?;
    let image = {
        let store = store.clone();
        aside(move || compress::packed(&store, &id)).await?
    };
    let mut parcels = parcels(store, reference, options, &id, &image)?;
    let sources: Vec<String> = parcels.iter().flat_map(|parcel| parcel.sources.clone()).collect();
    let repository = options.repository(reference).await.map_err(PushError::Options)?.for_push(&sources);
    parcels.iter().filter_map(|parcel| parcel.shown).for_each(|shown| progress.layer(&shown, LayerEvent::Preparing));
    let alone;
    let receiver = match repository.receiver().await {
        // An account that may push here may lack read access to the mount sources, and some registries then deny both.
        Err(RegistryError::PushDenied { .. }) if !sources.is_empty() => {
            parcels.iter_mut().for_each(|parcel| parcel.sources.clear());
            alone = options.repository(reference).await.map_err(PushError::Options)?.for_push(&[]);
            alone.receiver().await?
        }
        found => found?,
    };
    let push = Push { store, receiver, options, progress };
    // Collected: a push that holds a closure could not be sent to another thread.
    let sending: Vec<_> = parcels.iter().map(|parcel| push.blob(parcel)).collect();
    stream::iter(sending).buffer_unordered(options.parallel_layers.max(1)).try_collect::<()>().await?;
    let tag = reference.tag().unwrap_or("latest");
    push.receiver.put_manifest(tag, &image.media_type, &image.digest, &image.bytes).await?;
    let pushed = Pushed { id, digest: image.digest, size: image.bytes.len() as u64 };
    let (store, name) = (store.clone(), reference.only_digest(image.digest));
    aside(move || remember(&store, &work, id, image, name)).await?;
    Ok(pushed)
}

/// Finds the image and keeps it from being removed.
fn hold(store: &ImageStore, reference: &Reference) -> Result<(ImageId, Work), PushError> {
    let work = store.start_work()?;
    let Some(id) = store.id_of(reference)? else {
        return Err(match store.tags_of(reference)?.is_empty() {
            true => PushError::NoImage { name: reference.familiar_name() },
            false => PushError::NoTag { name: reference.familiar() },
        });
    };
    let mut held = Holds { images: [id].into(), ..Holds::default() };
    store.hold(&work, &held)?;
    // It was there before it was held; is it still?
    held.blobs = store.archives_of(&store.image(&id)?);
    store.hold(&work, &held)?;
    Ok((id, work))
}

/// Configuration and layers, each once.
fn parcels(
    store: &ImageStore,
    reference: &Reference,
    options: &PullOptions,
    id: &ImageId,
    image: &Portable,
) -> Result<Vec<Parcel>, PushError> {
    let diff_ids = store.image(id)?.layers.into_iter().map(|layer| Some(layer.diff_id));
    let mut parcels: Vec<Parcel> = Vec::new();
    for (blob, shown) in image.layers.iter().zip(diff_ids).chain([(&image.config, None)]) {
        if parcels.iter().any(|parcel| parcel.blob.digest == blob.digest) {
            continue;
        }
        let mut sources = Vec::new();
        for other in store.repositories_with(&blob.digest)? {
            let path = path_beside(options, reference, &other).filter(|path| !sources.contains(path));
            sources.extend(path);
        }
        sources.truncate(SOURCES_MAX);
        parcels.push(Parcel { blob: blob.clone(), shown, sources });
    }
    Ok(parcels)
}

/// What another repository is called where the image is pushed to; `None` if it is not there.
fn path_beside(options: &PullOptions, reference: &Reference, other: &Reference) -> Option<String> {
    let place = |name: &Reference| options.registries.endpoints(name).ok()?.into_iter().find(|place| !place.is_mirror);
    let (here, there) = (place(reference)?, place(other)?);
    (here.host == there.host && here.repository != there.repository).then_some(there.repository)
}

impl Push<'_> {
    async fn blob(&self, parcel: &Parcel) -> Result<(), PushError> {
        let tell = |event| {
            if let Some(shown) = &parcel.shown {
                self.progress.layer(shown, event);
            }
        };
        if self.receiver.has_blob(&parcel.blob.digest).await? {
            tell(LayerEvent::LayerExists);
            return Ok(());
        }
        let mut place = None;
        for from in &parcel.sources {
            match self.receiver.begin(Some((&parcel.blob.digest, from))).await {
                Ok(Upload::Mounted) => {
                    tell(LayerEvent::Mounted { from: from.clone() });
                    return Ok(());
                }
                // It goes on as an upload like any other.
                Ok(Upload::At(at)) => place = Some(at),
                Err(error) => {
                    tracing::debug!(%error, blob = %parcel.blob.digest, %from, "cannot mount the blob: uploading it instead")
                }
            }
        }
        let timeouts = &self.options.settings.timeouts;
        let mut attempt = 0;
        loop {
            attempt += 1;
            let at = match place.take() {
                Some(at) => Upload::At(at),
                None => self.receiver.begin(None).await?,
            };
            let Upload::At(at) = at else { return Ok(()) };
            match self.send(parcel, at, &tell).await {
                Ok(()) => break,
                Err(error) if error.is_retryable() && attempt < timeouts.attempts => {
                    let wait = timeouts.back_off(attempt);
                    tracing::debug!(%error, blob = %parcel.blob.digest, ?wait, "retrying the blob upload");
                    tell(LayerEvent::Retrying { seconds: wait.as_secs() });
                    sleep(wait).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        tell(LayerEvent::Pushed);
        Ok(())
    }

    async fn send(&self, parcel: &Parcel, at: Place, tell: &impl Fn(LayerEvent)) -> Result<(), RegistryError> {
        let (sent, total) = (Arc::new(AtomicU64::new(0)), parcel.blob.size);
        let file = self.store.blob_path(&parcel.blob.digest);
        let sending = self.receiver.send(at, &parcel.blob, &file, &sent);
        telling(sending, &sent, |current| tell(LayerEvent::Pushing { current, total })).await
    }
}

/// The registry knows the image by a digest now, and so does this machine.
fn remember(store: &ImageStore, work: &Work, id: ImageId, image: Portable, name: Reference) -> Result<(), PushError> {
    if store.id_of(&name)? == Some(id) {
        return Ok(());
    }
    store.put_blob_if_missing(work, &image.digest, &image.bytes, false)?;
    let blobs = image.layers.iter().map(|layer| layer.digest).chain([image.digest, id.0]).collect();
    let layers = store.image(&id)?.layers.iter().map(|layer| layer.diff_id).collect();
    let record = ImageRecord { manifest: Some(image.digest), blobs, layers, ..ImageRecord::default() };
    Ok(store.commit_image(&id, record, &[name])?)
}
