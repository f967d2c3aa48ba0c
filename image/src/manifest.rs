//! Manifests and indexes: which blobs an image is made of.
//!
//! OCI image specification, `manifest.md` and `image-index.md`, and Docker's schema 2 of the same shape, read with
//! oci-client's types. A document that could be read as both is refused (CVE-2021-41190), as is one that exceeds the
//! limits below. Called by the pull with bytes whose digest is already verified, and by the store with its own.

use std::collections::BTreeMap;

use oci_client::manifest::{
    IMAGE_CONFIG_MEDIA_TYPE, IMAGE_DOCKER_CONFIG_MEDIA_TYPE, IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE,
    ImageIndexEntry, OCI_IMAGE_INDEX_MEDIA_TYPE, OCI_IMAGE_MEDIA_TYPE, OciDescriptor, OciImageIndex, OciImageManifest,
};
use serde::Deserialize;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde_json::Value;
use skep_common::ErrorKind;
use thiserror::Error;

use crate::digest::Digest;
use crate::platform::Platform;

/// Maximum manifest size, in bytes (the limit of the distribution specification).
pub(crate) const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of layers in an image: their names must fit in one page of mount options.
pub const LAYERS_MAX: usize = 200;
/// Maximum nesting depth of indexes.
pub(crate) const INDEX_DEPTH_MAX: usize = 3;

/// The manifest media types requested from registries.
pub(crate) const ACCEPTED_MEDIA_TYPES: [&str; 4] =
    [OCI_IMAGE_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, IMAGE_MANIFEST_LIST_MEDIA_TYPE];

/// Why a document is not a usable manifest.
#[derive(Debug, Error)]
pub enum ManifestError {
    /// The document is not JSON of the expected shape.
    #[error("manifest {digest} is malformed")]
    Malformed {
        /// The document's digest.
        digest: Digest,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The document lists both layers and manifests, or its media type contradicts its content.
    #[error("manifest {digest} is ambiguous: {reason}")]
    Ambiguous {
        /// The document's digest.
        digest: Digest,
        /// Describes which of the manifest's fields contradict each other.
        reason: String,
    },
    /// The manifest uses Docker's schema 1.
    #[error(
        "manifest {digest} is in Docker's image format version 1, which is no longer supported: \
         push the image again with a current tool"
    )]
    Schema1 {
        /// The document's digest.
        digest: Digest,
    },
    /// The document is neither an image nor an index.
    #[error("manifest {digest} describes neither an image nor an index: {reason}")]
    Unsupported {
        /// The document's digest.
        digest: Digest,
        /// Why the document is neither an image nor an index.
        reason: String,
    },
    /// The manifest lists more layers than can be mounted.
    #[error("manifest {digest} lists {count} layers, at most {LAYERS_MAX} are supported")]
    TooManyLayers {
        /// The document's digest.
        digest: Digest,
        /// The number of layers listed.
        count: usize,
    },
    /// One blob is listed with two sizes.
    #[error("manifest {digest} lists blob {blob} with different sizes, {first} and {second} bytes")]
    SizeConflict {
        /// The document's digest.
        digest: Digest,
        /// The blob's digest.
        blob: Digest,
        /// The first size that the manifest lists for the blob.
        first: u64,
        /// The conflicting size.
        second: u64,
    },
}

impl ManifestError {
    /// The error kind. Manifest errors are never retryable.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            ManifestError::Malformed { .. } | ManifestError::Ambiguous { .. } | ManifestError::SizeConflict { .. } => {
                ErrorKind::BadArgument
            }
            ManifestError::Schema1 { .. } | ManifestError::Unsupported { .. } | ManifestError::TooManyLayers { .. } => {
                ErrorKind::NotSupported
            }
        }
    }
}

/// A reference to a blob or to another manifest, its digest and size checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Descriptor {
    pub(crate) media_type: String,
    pub(crate) digest: Digest,
    /// The blob's size, in bytes.
    pub(crate) size: u64,
    /// The platform, for index entries.
    pub(crate) platform: Option<Platform>,
    /// Annotations. In an archive, they include the image names of index entries.
    pub(crate) annotations: BTreeMap<String, String>,
}

/// An image manifest or an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Manifest {
    Image(ImageManifest),
    Index(Vec<Descriptor>),
}

/// The manifest of one image for one platform; layers bottom first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ImageManifest {
    pub(crate) config: Descriptor,
    pub(crate) layers: Vec<Descriptor>,
}

/// The fields that distinguish the kinds of manifest.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestProbe {
    schema_version: Option<u32>,
    #[serde(default)]
    media_type: Option<String>,
    config: Option<IgnoredAny>,
    layers: Option<IgnoredAny>,
    manifests: Option<IgnoredAny>,
    fs_layers: Option<IgnoredAny>,
}

impl Manifest {
    pub(crate) fn parse(digest: &Digest, bytes: &[u8]) -> Result<Manifest, ManifestError> {
        let digest = *digest;
        let manifest_probe: ManifestProbe = parse_json(digest, bytes)?;
        if manifest_probe.fs_layers.is_some() || manifest_probe.schema_version == Some(1) {
            return Err(ManifestError::Schema1 { digest });
        }
        let ambiguous_error = |reason: &str| ManifestError::Ambiguous { digest, reason: reason.into() };
        let media_type = manifest_probe.media_type.unwrap_or_default();
        let declares_index = media_type.contains("image.index") || media_type.contains("manifest.list");
        let declares_image = media_type.contains("image.manifest") || media_type.contains("distribution.manifest.v2");
        match (manifest_probe.manifests, manifest_probe.config, manifest_probe.layers) {
            (Some(_), _, Some(_)) => Err(ambiguous_error("it has both layers and manifests")),
            (Some(_), Some(_), None) => Err(ambiguous_error("it has both a configuration and manifests")),
            (Some(_), None, None) if declares_image => {
                Err(ambiguous_error("it says it is an image but lists manifests"))
            }
            (Some(_), None, None) => {
                let index: OciImageIndex = parse_json(digest, bytes)?;
                let entries = index.manifests.into_iter().map(|entry| Descriptor::from_index_entry(digest, entry));
                Ok(Manifest::Index(entries.collect::<Result<_, _>>()?))
            }
            (None, Some(_), _) if declares_index => Err(ambiguous_error("it says it is an index but lists layers")),
            (None, Some(_), None) => {
                ImageManifest::from_oci_manifest(digest, parse_layerless_manifest(digest, bytes)?).map(Manifest::Image)
            }
            (None, Some(_), Some(_)) => {
                ImageManifest::from_oci_manifest(digest, parse_json(digest, bytes)?).map(Manifest::Image)
            }
            (None, None, _) => {
                let reason = "it lists no configuration and no manifests".into();
                Err(ManifestError::Unsupported { digest, reason })
            }
        }
    }
}

fn parse_json<T: DeserializeOwned>(digest: Digest, bytes: &[u8]) -> Result<T, ManifestError> {
    serde_json::from_slice(bytes).map_err(|source| ManifestError::Malformed { digest, source })
}

/// Parses the manifest of an image without layers: Go encodes an empty list as null.
fn parse_layerless_manifest(digest: Digest, bytes: &[u8]) -> Result<OciImageManifest, ManifestError> {
    let mut fields: serde_json::Map<String, Value> = parse_json(digest, bytes)?;
    if let Some(layers @ Value::Null) = fields.get_mut("layers") {
        *layers = Value::Array(Vec::new());
    }
    serde_json::from_value(fields.into()).map_err(|source| ManifestError::Malformed { digest, source })
}

/// The platforms of an index's entries, ignoring signatures and similar entries that have none.
pub(crate) fn index_entry_platforms(entries: Vec<Descriptor>) -> Vec<Platform> {
    let platforms = entries.into_iter().filter_map(|entry| entry.platform);
    platforms.filter(|platform| platform.os != "unknown" && !platform.os.is_empty()).collect()
}

impl Descriptor {
    /// Creates a descriptor for a local blob.
    pub(crate) fn for_local_blob(media_type: &str, digest: Digest, size: u64) -> Descriptor {
        let (platform, annotations) = (None, BTreeMap::new());
        Descriptor { media_type: media_type.to_owned(), digest, size, platform, annotations }
    }

    /// `manifest_digest` is the digest of the manifest that lists this descriptor.
    fn new(manifest_digest: Digest, oci_descriptor: OciDescriptor) -> Result<Descriptor, ManifestError> {
        let malformed_error = |reason: String| {
            let source = serde_json::Error::custom(reason);
            ManifestError::Malformed { digest: manifest_digest, source }
        };
        let digest = oci_descriptor.digest.parse().map_err(|error| malformed_error(format!("{error}")))?;
        let size = u64::try_from(oci_descriptor.size)
            .map_err(|_| malformed_error(format!("invalid size {}", oci_descriptor.size)))?;
        // Like Docker on Linux, fetch every layer from the registry and ignore the manifest's `urls`.
        let annotations = oci_descriptor.annotations.unwrap_or_default();
        Ok(Descriptor { annotations, ..Descriptor::for_local_blob(&oci_descriptor.media_type, digest, size) })
    }

    fn from_index_entry(index_digest: Digest, entry: ImageIndexEntry) -> Result<Descriptor, ManifestError> {
        let platform = entry.platform.map(|platform| Platform {
            os: platform.os.to_string(),
            architecture: platform.architecture.to_string(),
            variant: platform.variant,
        });
        let (media_type, digest, size, annotations) = (entry.media_type, entry.digest, entry.size, entry.annotations);
        let oci_descriptor = OciDescriptor { media_type, digest, size, annotations, ..OciDescriptor::default() };
        Ok(Descriptor { platform, ..Descriptor::new(index_digest, oci_descriptor)? })
    }
}

impl ImageManifest {
    fn from_oci_manifest(digest: Digest, oci_manifest: OciImageManifest) -> Result<ImageManifest, ManifestError> {
        if oci_manifest.artifact_type.is_some() || oci_manifest.config.media_type == "application/vnd.oci.empty.v1+json"
        {
            let reason = "it is an artifact that cannot be run".into();
            return Err(ManifestError::Unsupported { digest, reason });
        }
        if oci_manifest.layers.len() > LAYERS_MAX {
            return Err(ManifestError::TooManyLayers { digest, count: oci_manifest.layers.len() });
        }
        let config = Descriptor::new(digest, oci_manifest.config)?;
        let layers = oci_manifest
            .layers
            .into_iter()
            .map(|layer| Descriptor::new(digest, layer))
            .collect::<Result<Vec<_>, _>>()?;
        let mut size_by_digest = BTreeMap::from([(config.digest, config.size)]);
        for layer in &layers {
            let first_size = *size_by_digest.entry(layer.digest).or_insert(layer.size);
            if first_size != layer.size {
                let (blob, second_size) = (layer.digest, layer.size);
                return Err(ManifestError::SizeConflict { digest, blob, first: first_size, second: second_size });
            }
        }
        Ok(ImageManifest { config, layers })
    }

    /// The content's media type, if this manifest describes an artifact that is not an image, such as a signature or a Helm chart.
    pub(crate) fn non_image_media_type(&self) -> Option<&str> {
        let is_image_config =
            |media_type: &&str| [IMAGE_CONFIG_MEDIA_TYPE, IMAGE_DOCKER_CONFIG_MEDIA_TYPE].contains(media_type);
        let config_media_type = Some(self.config.media_type.as_str()).filter(|media_type| !is_image_config(media_type));
        // An image layer never has a JSON media type.
        config_media_type
            .into_iter()
            .chain(self.layers.iter().map(|layer| layer.media_type.as_str()))
            .find(|media_type| media_type.ends_with("+json"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    const A: &str = concat!(
        r#"{"mediaType":"application/octet-stream","size":1,"#,
        r#""digest":"sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"}"#
    );

    fn parse(json: &str) -> Result<Manifest, ManifestError> {
        Manifest::parse(&Digest::of(json.as_bytes()), json.as_bytes())
    }

    #[test]
    fn manifest_parser_distinguishes_images_from_indexes() {
        let image = parse(&format!(r#"{{"schemaVersion":2,"config":{A},"layers":[{A}]}}"#)).unwrap();
        assert!(matches!(image, Manifest::Image(image) if image.layers.len() == 1));
        let index = parse(&format!(r#"{{"schemaVersion":2,"manifests":[{A}]}}"#)).unwrap();
        assert!(matches!(index, Manifest::Index(entries) if entries.len() == 1));
        let bare = parse(&format!(r#"{{"schemaVersion":2,"config":{A},"layers":null}}"#)).unwrap();
        assert!(matches!(bare, Manifest::Image(image) if image.layers.is_empty()));
    }

    #[test]
    fn non_image_artifacts_are_detected_by_media_type() {
        let artifact_type = |config: &str, layer: &str| {
            let [config, layer] = [config, layer].map(|kind| A.replace("application/octet-stream", kind));
            let manifest = parse(&format!(r#"{{"schemaVersion":2,"config":{config},"layers":[{layer}]}}"#)).unwrap();
            let Manifest::Image(manifest) = manifest else { panic!("an index") };
            manifest.non_image_media_type().map(str::to_owned)
        };
        let layer = "application/vnd.oci.image.layer.v1.tar+gzip";
        assert_eq!(artifact_type(IMAGE_CONFIG_MEDIA_TYPE, layer), None);
        assert_eq!(artifact_type(IMAGE_DOCKER_CONFIG_MEDIA_TYPE, "application/octet-stream"), None);
        for other in ["application/vnd.dev.cosign.simplesigning.v1+json", "application/vnd.cncf.helm.config.v1+json"] {
            assert_eq!(artifact_type(IMAGE_CONFIG_MEDIA_TYPE, other).as_deref(), Some(other));
            assert_eq!(artifact_type(other, layer).as_deref(), Some(other));
        }
    }

    #[test]
    fn manifest_that_is_both_image_and_index_is_rejected() {
        for json in [
            format!(r#"{{"schemaVersion":2,"config":{A},"layers":[{A}],"manifests":[{A}]}}"#),
            format!(r#"{{"schemaVersion":2,"layers":[{A}],"manifests":[{A}]}}"#),
            format!(r#"{{"schemaVersion":2,"config":{A},"manifests":[{A}]}}"#),
            format!(r#"{{"mediaType":"application/vnd.oci.image.manifest.v1+json","manifests":[{A}]}}"#),
            format!(r#"{{"mediaType":"application/vnd.oci.image.index.v1+json","config":{A},"layers":[{A}]}}"#),
        ] {
            assert!(matches!(parse(&json), Err(ManifestError::Ambiguous { .. })), "{json}");
        }
    }

    #[test]
    fn hostile_manifests_are_parsed_or_rejected() {
        let image =
            format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_IMAGE_MEDIA_TYPE}","config":{A},"layers":[{A}]}}"#);
        let index = format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_IMAGE_INDEX_MEDIA_TYPE}","manifests":[{A}]}}"#);
        for valid in [image, index] {
            parse(&valid).unwrap();
            let valid = serde_json::from_str(&valid).unwrap();
            skep_test_support::fuzz_json::each(&valid, |document| _ = parse(&document.to_string()));
        }
    }

    #[test]
    fn schema1_and_oversized_manifests_are_rejected_but_foreign_layers_parse() {
        assert!(matches!(parse(r#"{"schemaVersion":1,"fsLayers":[]}"#), Err(ManifestError::Schema1 { .. })));
        assert!(matches!(parse("{}"), Err(ManifestError::Unsupported { .. })));
        assert!(matches!(parse("null"), Err(ManifestError::Malformed { .. })));
        let many = vec![A; LAYERS_MAX + 1].join(",");
        let many = format!(r#"{{"schemaVersion":2,"config":{A},"layers":[{many}]}}"#);
        assert!(matches!(parse(&many), Err(ManifestError::TooManyLayers { count: 201, .. })));
        let other = A.replace("\"size\":1", "\"size\":2");
        let conflict = format!(r#"{{"schemaVersion":2,"config":{A},"layers":[{other}]}}"#);
        assert!(matches!(parse(&conflict), Err(ManifestError::SizeConflict { first: 1, second: 2, .. })));
        let kind = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip";
        let foreign = A.replace("\"size\":1", r#""size":1,"urls":["http://x/"]"#);
        let foreign = foreign.replace("application/octet-stream", kind);
        let foreign = format!(r#"{{"schemaVersion":2,"config":{A},"layers":[{foreign}]}}"#);
        assert!(matches!(parse(&foreign), Ok(Manifest::Image(image)) if image.layers.len() == 1));
        let negative = A.replace("\"size\":1", "\"size\":-1");
        let digest = A.replace("e3b0", "xyz");
        for odd in [negative, digest] {
            let odd = format!(r#"{{"schemaVersion":2,"config":{odd},"layers":[]}}"#);
            assert!(matches!(parse(&odd), Err(ManifestError::Malformed { .. })), "{odd}");
        }
    }
}
