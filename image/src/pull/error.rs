//! Why an image could not be pulled.

use skep_common::ErrorKind;
use thiserror::Error;

use crate::auth::AuthError;
use crate::config::ConfigError;
use crate::digest::Digest;
use crate::manifest::ManifestError;
use crate::policy::PolicyError;
use crate::reference::ReferenceError;
use crate::registries::RegistriesError;
use crate::registry::RegistryError;
use crate::store::StoreError;
use crate::unpack::UnpackError;

/// A failed pull. No part of the image becomes visible in the store. Completed layers are kept for the next attempt.
#[derive(Debug, Error)]
pub enum PullError {
    /// The configuration of registries cannot be used.
    #[error(transparent)]
    Registries(RegistriesError),
    /// The registry name is invalid.
    #[error(transparent)]
    Name(ReferenceError),
    /// The credentials cannot be read.
    #[error(transparent)]
    Credentials(AuthError),
    /// The signature policy rejects the image.
    #[error(transparent)]
    Policy(PolicyError),
    /// A registry request failed.
    #[error(transparent)]
    Registry(RegistryError),
    /// The manifest cannot be used.
    #[error(transparent)]
    Manifest(ManifestError),
    /// The image's config is invalid or unsupported.
    #[error(transparent)]
    Config(ConfigError),
    /// The image store cannot be read or written.
    #[error(transparent)]
    Store(StoreError),
    /// The image is not available for this platform.
    #[error("no matching manifest for {platform} in the manifest list entries of {reference} (it has {offered})")]
    NoPlatform {
        /// The image reference as the user wrote it.
        reference: String,
        /// The requested platform.
        platform: String,
        /// The available platforms.
        offered: String,
    },
    /// Image indexes are nested too deeply.
    #[error("{reference} has image indexes that are nested too deeply")]
    NestedTooDeep {
        /// The image reference as the user wrote it.
        reference: String,
    },
    /// The image's manifest and its config list different numbers of layers.
    #[error("the manifest of {reference} lists {layers} layers and its configuration {diff_ids}")]
    LayerCount {
        /// The image reference as the user wrote it.
        reference: String,
        /// Layers in the manifest.
        layers: usize,
        /// The number of layers listed in the image config's `rootfs.diff_ids`.
        diff_ids: usize,
    },
    /// A layer's archive was rejected or could not be written.
    #[error("layer {digest}")]
    Layer {
        /// The digest of the compressed blob.
        digest: Digest,
        /// The unpack error.
        #[source]
        source: UnpackError,
    },
    /// A layer's diff ID does not match the image config.
    #[error("layer {digest} is not what the image's configuration says: expected diff id {expected}, got {actual}")]
    WrongDiffId {
        /// The digest of the compressed blob.
        digest: Digest,
        /// The diff ID in the config.
        expected: Digest,
        /// The actual diff ID.
        actual: Digest,
    },
    /// A thread of the pull ended unexpectedly.
    #[error("unpacking layer {digest} was interrupted")]
    Interrupted {
        /// The digest of the compressed blob.
        digest: Digest,
    },
}

impl PullError {
    /// Returns the category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            PullError::Registries(error) => error.kind(),
            PullError::Name(error) => error.kind(),
            PullError::Credentials(error) => error.kind(),
            PullError::Policy(error) => error.kind(),
            PullError::Registry(error) => error.kind(),
            PullError::Store(error) => error.kind(),
            PullError::Manifest(error) => error.kind(),
            PullError::Config(error) => error.kind(),
            PullError::Layer { source, .. } => source.kind(),
            PullError::NoPlatform { .. } => ErrorKind::NotFound,
            PullError::NestedTooDeep { .. } => ErrorKind::NotSupported,
            // The image itself is broken and must be pushed again.
            PullError::LayerCount { .. } | PullError::WrongDiffId { .. } => ErrorKind::BadArgument,
            PullError::Interrupted { .. } => ErrorKind::Unavailable,
        }
    }

    /// Whether trying again later, with nothing changed, may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            PullError::Registry(error) => error.is_retryable(),
            PullError::Store(error) => error.is_retryable(),
            PullError::Layer { source, .. } => source.is_retryable(),
            PullError::Credentials(error) => error.is_retryable(),
            _ => self.kind().is_retryable(),
        }
    }

    /// Whether the reference points to a non-image artifact, such as a signature.
    #[must_use]
    pub fn is_non_image_artifact(&self) -> bool {
        matches!(self, PullError::Manifest(ManifestError::Unsupported { .. }))
    }

    /// Whether the registry reported that the image does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, PullError::Registry(RegistryError::ManifestUnknown { .. } | RegistryError::NameUnknown { .. }))
    }
}

impl From<StoreError> for PullError {
    fn from(error: StoreError) -> PullError {
        PullError::Store(error)
    }
}

impl From<PullError> for skep_common::error::Error {
    fn from(error: PullError) -> Self {
        let is_retryable = error.is_retryable();
        Self::wrap(error.kind(), error).with_retryable(is_retryable)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io;

    use super::*;

    fn layer(source: UnpackError) -> PullError {
        PullError::Layer { digest: Digest::of(b""), source }
    }

    fn unwritten(kind: io::ErrorKind) -> UnpackError {
        UnpackError::Write { operation: "create", entry: "x".into(), source: kind.into() }
    }

    #[test]
    fn pull_error_kind_distinguishes_bad_image_from_host_failure() {
        let digest = Digest::of(b"");
        let malformed = || serde_json::from_str::<u8>("").unwrap_err();
        let text = String::new;
        for (error, kind) in [
            (PullError::Manifest(ManifestError::Malformed { digest, source: malformed() }), ErrorKind::BadArgument),
            (PullError::Manifest(ManifestError::Schema1 { digest }), ErrorKind::NotSupported),
            (PullError::Manifest(ManifestError::TooManyLayers { digest, count: 500 }), ErrorKind::NotSupported),
            (PullError::Config(ConfigError::Malformed { digest, source: malformed() }), ErrorKind::BadArgument),
            (PullError::Config(ConfigError::RootFileSystem { digest, kind: text() }), ErrorKind::NotSupported),
            (layer(UnpackError::Malformed { reason: text() }), ErrorKind::BadArgument),
            (layer(UnpackError::Escape { entry: text(), reason: text() }), ErrorKind::BadArgument),
            (layer(UnpackError::Compression { method: "xz" }), ErrorKind::NotSupported),
            (layer(unwritten(io::ErrorKind::InvalidFilename)), ErrorKind::BadArgument),
            (layer(unwritten(io::ErrorKind::PermissionDenied)), ErrorKind::Internal),
            (layer(UnpackError::DiskFull { entry: text(), available: 0 }), ErrorKind::Internal),
            (PullError::NestedTooDeep { reference: text() }, ErrorKind::NotSupported),
            (PullError::WrongDiffId { digest, expected: digest, actual: digest }, ErrorKind::BadArgument),
            (PullError::Interrupted { digest }, ErrorKind::Unavailable),
        ] {
            assert_eq!(error.kind(), kind, "{error:?}");
            let passes = matches!(
                error,
                PullError::Interrupted { .. } | PullError::Layer { source: UnpackError::DiskFull { .. }, .. }
            );
            assert_eq!(error.is_retryable(), passes, "{error:?}");
        }
    }

    #[test]
    fn reference_platform_and_digest_parse_errors_are_bad_argument() {
        let reference = "UPPER".parse::<crate::Reference>().unwrap_err();
        let platform = "linux".parse::<crate::Platform>().unwrap_err();
        let digest = "sha1:00".parse::<Digest>().unwrap_err();
        assert_eq!([reference.kind(), platform.kind(), digest.kind()], [ErrorKind::BadArgument; 3]);
    }
}
