//! Prepares an image for export to an archive or a registry: its manifest, and the blobs that it lists.
//!
//! The image's original manifest is used byte for byte if all its blobs are in the store. They may not be: a layer that
//! was already present was not fetched again, even if its blob differed. In that case, and for a locally built image, a
//! manifest is generated from the stored blobs.

use std::fs::File;

use oci_client::manifest::{
    IMAGE_CONFIG_MEDIA_TYPE, IMAGE_LAYER_GZIP_MEDIA_TYPE, IMAGE_LAYER_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE,
    OCI_IMAGE_INDEX_MEDIA_TYPE, OCI_IMAGE_MEDIA_TYPE,
};
use serde_json::{Value, json};
use skep_common::compression::{Compression, read_prefix};

use crate::digest::{Digest, ImageId};
use crate::manifest::{Descriptor, MANIFEST_BYTES_MAX, Manifest};
use crate::store::{Image, ImageStore, IoContext, StoreError};

const LAYER_ZSTD_MEDIA_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+zstd";

/// A summary of the manifest with which an image is exported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestSummary {
    /// The manifest's digest.
    pub digest: Digest,
    /// The manifest's media type.
    pub media_type: String,
    /// The size of the manifest itself, in bytes.
    pub size: u64,
    /// Total exported size in bytes, counting layers as stored (usually compressed).
    pub content: u64,
}

/// Describes the manifest with which an image would be saved now.
///
/// # Errors
/// If there is no such image, or the archive of a layer is missing.
pub fn export_manifest_summary(store: &ImageStore, id: &ImageId) -> Result<ManifestSummary, StoreError> {
    let ExportManifest { digest, media_type, bytes, config, layers } =
        ExportManifest::for_image(store, &store.image(id)?)?;
    let size = bytes.len() as u64;
    let total_size = size + layers.iter().chain([&config]).map(|blob| blob.size).sum::<u64>();
    Ok(ManifestSummary { digest, media_type, size, content: total_size })
}

/// A manifest with its bytes, and what it lists.
#[derive(Debug, Clone)]
pub(crate) struct ExportManifest {
    pub(crate) digest: Digest,
    pub(crate) media_type: String,
    pub(crate) bytes: Vec<u8>,
    pub(crate) config: Descriptor,
    /// The image's layers, bottom first.
    pub(crate) layers: Vec<Descriptor>,
}

impl ExportManifest {
    /// Loads the manifest of an image, or generates one.
    pub(crate) fn for_image(store: &ImageStore, image: &Image) -> Result<ExportManifest, StoreError> {
        if let Some(digest) = image.manifest
            && let Some(original_manifest) = ExportManifest::load_original_manifest(store, &image.id, digest)?
        {
            return Ok(original_manifest);
        }
        ExportManifest::from_stored_layers(store, image)
    }

    /// Generates a manifest for the layers as stored locally.
    pub(crate) fn from_stored_layers(store: &ImageStore, image: &Image) -> Result<ExportManifest, StoreError> {
        let id = &image.id;
        let mut layers = Vec::with_capacity(image.layers.len());
        for layer in &image.layers {
            let descriptor = store
                .layer_blob_digest(&layer.diff_id)
                .map(|blob| layer_descriptor(store, blob))
                .transpose()?
                .flatten();
            layers.push(descriptor.ok_or_else(|| StoreError::Damaged {
                id: *id,
                reason: format!("the archive of layer {} is missing (remove the image first)", layer.diff_id),
            })?);
        }
        let config = Descriptor::for_local_blob(IMAGE_CONFIG_MEDIA_TYPE, id.0, store.config_bytes(id)?.len() as u64);
        Ok(ExportManifest::from_descriptors(config, layers))
    }

    fn from_descriptors(config: Descriptor, layers: Vec<Descriptor>) -> ExportManifest {
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_IMAGE_MEDIA_TYPE,
            "config": descriptor_json(&config),
            "layers": layers.iter().map(descriptor_json).collect::<Vec<_>>(),
        });
        let bytes = manifest.to_string().into_bytes();
        ExportManifest { digest: Digest::of(&bytes), media_type: OCI_IMAGE_MEDIA_TYPE.into(), bytes, config, layers }
    }

    /// The original manifest, if all blobs that it lists are stored locally.
    fn load_original_manifest(
        store: &ImageStore,
        id: &ImageId,
        digest: Digest,
    ) -> Result<Option<ExportManifest>, StoreError> {
        // A corrupt manifest is regenerated too.
        let Ok(Some(bytes)) = store.read_blob(&digest, MANIFEST_BYTES_MAX) else { return Ok(None) };
        let Ok(Manifest::Image(image)) = Manifest::parse(&digest, &bytes) else { return Ok(None) };
        let is_stored = |blob: &Descriptor| store.has_blob(&blob.digest, blob.size);
        if image.config.digest != id.0 || !image.layers.iter().all(is_stored) {
            return Ok(None);
        }
        let media_type = detect_manifest_media_type(&bytes, Some(&image.config));
        Ok(Some(ExportManifest { digest, media_type, bytes, config: image.config, layers: image.layers }))
    }
}

/// Detects a manifest's media type. If it declares none, its config's type decides; an index has no config.
pub(crate) fn detect_manifest_media_type(manifest: &[u8], config: Option<&Descriptor>) -> String {
    let parsed = serde_json::from_slice::<Value>(manifest).ok();
    match (parsed.as_ref().and_then(|manifest| manifest.get("mediaType")?.as_str()), config) {
        (Some(parsed), _) => parsed.to_owned(),
        (None, Some(config)) if config.media_type.contains("docker") => IMAGE_MANIFEST_MEDIA_TYPE.to_owned(),
        (None, Some(_)) => OCI_IMAGE_MEDIA_TYPE.to_owned(),
        (None, None) => OCI_IMAGE_INDEX_MEDIA_TYPE.to_owned(),
    }
}

fn descriptor_json(blob: &Descriptor) -> Value {
    json!({"mediaType": blob.media_type, "digest": blob.digest, "size": blob.size})
}

/// Whether a layer is listed as an archive without compression.
pub(crate) fn is_uncompressed(layer: &Descriptor) -> bool {
    layer.media_type.ends_with(".tar")
}

/// A layer blob's descriptor, with the media type detected from its first bytes; `None` if the blob is missing.
fn layer_descriptor(store: &ImageStore, blob: Digest) -> Result<Option<Descriptor>, StoreError> {
    let Some(mut file) = store.open_blob(&blob)? else { return Ok(None) };
    let path = store.blob_path(&blob);
    let size = file.metadata().during("examine", &path)?.len();
    let media_type = detect_layer_media_type(&mut file).during("read", &path)?;
    Ok(Some(Descriptor::for_local_blob(media_type, blob, size)))
}

fn detect_layer_media_type(file: &mut File) -> std::io::Result<&'static str> {
    Ok(match Compression::detect(&read_prefix(file)?) {
        Some(Compression::Gzip) => IMAGE_LAYER_GZIP_MEDIA_TYPE,
        Some(Compression::Zstd) => LAYER_ZSTD_MEDIA_TYPE,
        _ => IMAGE_LAYER_MEDIA_TYPE,
    })
}
