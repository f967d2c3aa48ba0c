//! What this machine hands to others of its images. They ask by digest: a name means another image elsewhere.

use std::fs::File;

use crate::digest::{Digest, ImageId};
use crate::export::Portable;
use crate::manifest::{INDEX_DEPTH_MAX, MANIFEST_BYTES_MAX, Manifest, platforms_of};
use crate::platform::Platform;
use crate::reference::Reference;
use crate::store::{Holds, Image, ImageRecord, ImageStore, StoreError};

/// Opens a blob of the image whose manifest or index has the digest `image`: that itself, or what it lists. `None` if it is
/// not here or belongs to something else. An image that is being pulled has the blobs that have come.
///
/// # Errors
/// If the store cannot be read.
pub fn shared_blob(store: &ImageStore, image: &Digest, blob: &Digest) -> Result<Option<File>, StoreError> {
    match lists(store, image, blob, INDEX_DEPTH_MAX)? {
        true => store.open_blob(blob),
        false => Ok(None),
    }
}

fn lists(store: &ImageStore, manifest: &Digest, blob: &Digest, depth: usize) -> Result<bool, StoreError> {
    if manifest == blob {
        return Ok(true);
    }
    let Some(bytes) = store.read_blob(manifest, MANIFEST_BYTES_MAX)? else { return Ok(false) };
    match Manifest::parse(manifest, &bytes) {
        Ok(Manifest::Image(image)) => {
            Ok(image.config.digest == *blob || image.layers.iter().any(|layer| layer.digest == *blob))
        }
        Ok(Manifest::Index(entries)) if depth > 1 => {
            for entry in &entries {
                if lists(store, &entry.digest, blob, depth - 1)? {
                    return Ok(true);
                }
            }
            Ok(false)
        }
        _ => Ok(false),
    }
}

/// What an image is made for by one of its digests: an index lists that; else its configuration says it.
///
/// # Errors
/// If the store cannot be read.
pub fn made_for(store: &ImageStore, image: &Image, digest: &Digest) -> Result<Vec<Platform>, StoreError> {
    let bytes = store.read_blob(digest, MANIFEST_BYTES_MAX)?;
    if let Some(Ok(Manifest::Index(entries))) = bytes.map(|bytes| Manifest::parse(digest, &bytes)) {
        let listed = platforms_of(entries);
        if !listed.is_empty() {
            return Ok(listed);
        }
    }
    let Image { os, architecture, variant, .. } = image;
    Ok(vec![Platform { os: os.clone(), architecture: architecture.clone(), variant: variant.clone() }])
}

/// An image by a tag that no registry is known to have had: who wants that one can only have it from here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnImage {
    /// Which it is here.
    pub id: ImageId,
    /// Without a digest.
    pub tag: Reference,
    /// To which [`pin`] pins the tag.
    pub digest: Digest,
    /// What it is made for.
    pub platforms: Vec<Platform>,
}

/// The images that were loaded or built here. Changes nothing: one that was not [`pin`]ned yet is not known by its digest.
///
/// # Errors
/// If the list of images cannot be read.
pub fn own_images(store: &ImageStore) -> Result<Vec<OwnImage>, StoreError> {
    let described = |(tag, image): (Reference, Image)| {
        // Where the archive of a layer is missing, nobody else can have it.
        let made = || Some(Portable::of(store, &image).ok()?.digest);
        let digest = digest_of(&image, &tag).or_else(made)?;
        let platforms = made_for(store, &image, &digest).ok()?;
        Some(OwnImage { id: image.id, tag, digest, platforms })
    };
    Ok(store.own_tags()?.into_iter().filter_map(described).collect())
}

/// The digest by which an image is known under the name that a tag has.
fn digest_of(image: &Image, tag: &Reference) -> Option<Digest> {
    image.repo_digests.iter().find(|known| known.name() == tag.name())?.digest().copied()
}

/// Pins a tag to the digest of the image that goes by it here, and has the image known by that: one that was loaded or built
/// here gets a manifest that says what it consists of. `None` if there is no such image.
///
/// # Errors
/// If the store cannot be read or written, or the archive of a layer is missing.
pub fn pin(store: &ImageStore, name: &Reference) -> Result<Option<Reference>, StoreError> {
    let tag = name.without_digest();
    let Some(id) = store.id_of(&tag)? else { return Ok(None) };
    let image = store.image(&id)?;
    if let Some(digest) = digest_of(&image, &tag) {
        return Ok(Some(tag.with_digest(digest)));
    }
    let work = store.start_work()?;
    let archives = store.archives_of(&image);
    store.hold(&work, &Holds { images: [id].into(), blobs: archives, ..Holds::default() })?;
    let portable = Portable::of(store, &image)?;
    store.put_blob_if_missing(&work, &portable.digest, &portable.bytes, true)?;
    let layers = portable.layers.iter().map(|layer| layer.digest);
    let pinned = tag.only_digest(portable.digest);
    let record = ImageRecord {
        manifest: Some(portable.digest),
        blobs: layers.chain([portable.digest, id.0]).collect(),
        layers: image.layers.iter().map(|layer| layer.diff_id).collect(),
        pinned: [pinned.clone()].into(),
        ..ImageRecord::default()
    };
    store.commit_image(&id, record, &[pinned])?;
    Ok(Some(tag.with_digest(portable.digest)))
}
