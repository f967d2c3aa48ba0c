//! Serves local images to peer nodes. Peers request by digest, because a tag may refer to a different image on another
//! node.

use std::fs::File;

use crate::digest::{Digest, ImageId};
use crate::export::ExportManifest;
use crate::manifest::{INDEX_DEPTH_MAX, MANIFEST_BYTES_MAX, Manifest, index_entry_platforms};
use crate::platform::Platform;
use crate::reference::Reference;
use crate::store::{GcRoots, Image, ImageRecord, ImageStore, StoreError};

/// Opens a blob of the image whose manifest or index has the digest `image`: that document or a blob it references.
/// `None` if the blob is missing or belongs to another image. During a pull, the blobs received so far are available.
///
/// # Errors
/// If the store cannot be read.
pub fn open_blob_for_peer(store: &ImageStore, image: &Digest, blob: &Digest) -> Result<Option<File>, StoreError> {
    match manifest_references_blob(store, image, blob, INDEX_DEPTH_MAX)? {
        true => store.open_blob(blob),
        false => Ok(None),
    }
}

fn manifest_references_blob(
    store: &ImageStore,
    manifest: &Digest,
    blob: &Digest,
    remaining_depth: usize,
) -> Result<bool, StoreError> {
    if manifest == blob {
        return Ok(true);
    }
    let Some(bytes) = store.read_blob(manifest, MANIFEST_BYTES_MAX)? else { return Ok(false) };
    match Manifest::parse(manifest, &bytes) {
        Ok(Manifest::Image(image)) => {
            Ok(image.config.digest == *blob || image.layers.iter().any(|layer| layer.digest == *blob))
        }
        Ok(Manifest::Index(entries)) if remaining_depth > 1 => {
            for index_entry in &entries {
                if manifest_references_blob(store, &index_entry.digest, blob, remaining_depth - 1)? {
                    return Ok(true);
                }
            }
            Ok(false)
        }
        _ => Ok(false),
    }
}

/// The platforms of an image under one of its digests: from the index if there is one, otherwise from the image config.
///
/// # Errors
/// If the store cannot be read.
pub fn image_platforms(store: &ImageStore, image: &Image, digest: &Digest) -> Result<Vec<Platform>, StoreError> {
    let bytes = store.read_blob(digest, MANIFEST_BYTES_MAX)?;
    if let Some(Ok(Manifest::Index(entries))) = bytes.map(|bytes| Manifest::parse(digest, &bytes)) {
        let index_platforms = index_entry_platforms(entries);
        if !index_platforms.is_empty() {
            return Ok(index_platforms);
        }
    }
    let Image { os, architecture, variant, .. } = image;
    Ok(vec![Platform { os: os.clone(), architecture: architecture.clone(), variant: variant.clone() }])
}

/// A tagged image that is not known to be in any registry, so peers can get it only from this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnImage {
    /// The local image id.
    pub id: ImageId,
    /// The tag reference, without a digest.
    pub tag: Reference,
    /// The digest to which [`pin_tag_to_digest`] pins the tag.
    pub digest: Digest,
    /// The platforms that the image supports.
    pub platforms: Vec<Platform>,
}

/// Lists the images that were loaded or built locally. Read-only: an image cannot be looked up by digest until
/// [`pin_tag_to_digest`] is called.
///
/// # Errors
/// If the list of images cannot be read.
pub fn list_local_only_images(store: &ImageStore) -> Result<Vec<OwnImage>, StoreError> {
    let to_local_image = |(tag, image): (Reference, Image)| {
        // Without all layer archives the image cannot be served to peers.
        let compute_digest = || Some(ExportManifest::for_image(store, &image).ok()?.digest);
        let digest = repo_digest_for(&image, &tag).or_else(compute_digest)?;
        let platforms = image_platforms(store, &image, &digest).ok()?;
        Some(OwnImage { id: image.id, tag, digest, platforms })
    };
    Ok(store.local_only_tags()?.into_iter().filter_map(to_local_image).collect())
}

/// The image's repo digest in the tag's repository.
fn repo_digest_for(image: &Image, tag: &Reference) -> Option<Digest> {
    image.repo_digests.iter().find(|repo_digest| repo_digest.name() == tag.name())?.digest().copied()
}

/// Pins a tag to the digest of the local image with that tag, and records that digest reference. An image that was
/// loaded or built locally gets a generated manifest. `None` if there is no such image.
///
/// # Errors
/// If the store cannot be read or written, or the archive of a layer is missing.
pub fn pin_tag_to_digest(store: &ImageStore, name: &Reference) -> Result<Option<Reference>, StoreError> {
    store.lookup_image_id(&name.without_digest())?.map(|id| pin_image_to_digest(store, &id, name)).transpose()
}

/// Like [`pin_tag_to_digest`], but pins the image with this ID, even if the tag has moved to another image.
///
/// # Errors
/// The same errors as [`pin_tag_to_digest`], or there is no such image.
pub fn pin_image_to_digest(store: &ImageStore, id: &ImageId, name: &Reference) -> Result<Reference, StoreError> {
    let (id, tag) = (*id, name.without_digest());
    let image = store.image(&id)?;
    if let Some(digest) = repo_digest_for(&image, &tag) {
        return Ok(tag.with_digest(digest));
    }
    let work_dir = store.create_work_dir()?;
    let mut gc_roots = GcRoots { images: [id].into(), blobs: store.layer_archives(&image), ..GcRoots::default() };
    store.protect_from_gc(&work_dir, &gc_roots)?;
    let export_manifest = ExportManifest::for_image(store, &image)?;
    gc_roots.blobs.insert(export_manifest.digest);
    store.protect_from_gc(&work_dir, &gc_roots)?;
    store.put_blob_if_missing(&work_dir, &export_manifest.digest, &export_manifest.bytes, true)?;
    let layer_digests = export_manifest.layers.iter().map(|layer| layer.digest);
    let pinned_reference = tag.with_digest_only(export_manifest.digest);
    let record = ImageRecord {
        manifest: Some(export_manifest.digest),
        blobs: layer_digests.chain([export_manifest.digest, id.0]).collect(),
        layers: image.layers.iter().map(|layer| layer.diff_id).collect(),
        pinned: [pinned_reference.clone()].into(),
        ..ImageRecord::default()
    };
    store.commit_image(&id, record, &[pinned_reference])?;
    Ok(tag.with_digest(export_manifest.digest))
}
