//! Errors of loading an image from an archive, or of building one from local layers.

use std::io;

use skep_common::ErrorKind;
use thiserror::Error;

use crate::config::ConfigError;
use crate::digest::Digest;
use crate::manifest::ManifestError;
use crate::stage::StageError;
use crate::store::StoreError;
use crate::unpack::UnpackError;

/// A failed load. No part of the image becomes visible in the store.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The archive cannot be read.
    #[error("cannot read the archive")]
    Read(#[source] io::Error),
    /// The image store cannot be read or written.
    #[error(transparent)]
    Store(StoreError),
    /// The archive itself, not a layer in it, was rejected.
    #[error("cannot read the archive")]
    Archive(#[source] UnpackError),
    /// The input is not an image archive.
    #[error("the archive holds no image: {reason}")]
    NoImage {
        /// Why the input is not an image archive.
        reason: &'static str,
    },
    /// A JSON document in the archive is malformed.
    #[error("{name} is malformed")]
    Malformed {
        /// The file's name in the archive.
        name: String,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// A file that an image needs is missing from the archive.
    #[error("the archive is incomplete: {name} is missing")]
    Missing {
        /// The file's name in the archive.
        name: String,
    },
    /// The archive only has images for other platforms.
    #[error("the archive has no image for {platform} (it has {offered})")]
    NoPlatform {
        /// The requested platform.
        platform: String,
        /// The available platforms.
        offered: String,
    },
    /// The image's manifest and its config list different numbers of layers.
    #[error(
        "an image in the archive is inconsistent: its manifest lists {layers} layers and its configuration \
             {diff_ids}"
    )]
    LayerCount {
        /// Layers in the manifest.
        layers: usize,
        /// The number of layers listed in the image config's `rootfs.diff_ids`.
        diff_ids: usize,
    },
    /// A manifest cannot be used.
    #[error(transparent)]
    Manifest(ManifestError),
    /// An image config in the archive is invalid or unsupported.
    #[error(transparent)]
    Config(ConfigError),
    /// A layer's archive was rejected or could not be written.
    #[error("layer {name}")]
    Layer {
        /// The layer's digest or its name in the archive.
        name: String,
        /// The unpack error.
        #[source]
        source: UnpackError,
    },
    /// A file does not match the digest in its name.
    #[error("{name} is damaged: its digest is {actual}")]
    WrongDigest {
        /// The file's name in the archive.
        name: String,
        /// The actual digest.
        actual: Digest,
    },
    /// A layer's diff ID does not match the image config.
    #[error("layer {name} is not what the image's configuration says: expected diff id {expected}, got {actual}")]
    WrongDiffId {
        /// The layer's digest or its name in the archive.
        name: String,
        /// The diff ID in the config.
        expected: Digest,
        /// The actual diff ID.
        actual: Digest,
    },
    /// The thread that unpacks a layer ended unexpectedly.
    #[error("unpacking layer {name} was interrupted")]
    Interrupted {
        /// The layer's digest, or its name in the archive.
        name: String,
    },
}

impl LoadError {
    /// Returns the category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            LoadError::Read(_) => ErrorKind::Internal,
            LoadError::Store(error) => error.kind(),
            LoadError::Manifest(error) => error.kind(),
            LoadError::Config(error) => error.kind(),
            LoadError::Archive(source) | LoadError::Layer { source, .. } => source.kind(),
            LoadError::NoPlatform { .. } => ErrorKind::NotFound,
            LoadError::NoImage { .. }
            | LoadError::Malformed { .. }
            | LoadError::Missing { .. }
            | LoadError::LayerCount { .. }
            | LoadError::WrongDigest { .. }
            | LoadError::WrongDiffId { .. } => ErrorKind::BadArgument,
            LoadError::Interrupted { .. } => ErrorKind::Unavailable,
        }
    }

    /// Whether trying again later, with nothing changed, may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            LoadError::Store(error) => error.is_retryable(),
            LoadError::Layer { source, .. } => source.is_retryable(),
            _ => self.kind().is_retryable(),
        }
    }

    /// Converts a staging error, adding the layer's name.
    pub(crate) fn from_stage_error(name: &str, error: StageError) -> LoadError {
        let name = name.to_owned();
        match error {
            StageError::Read(source) => LoadError::Read(source),
            StageError::Store(error) => LoadError::Store(error),
            StageError::WrongDigest { actual, .. } => LoadError::WrongDigest { name, actual },
            StageError::Unpack(source) => LoadError::Layer { name, source },
            StageError::WrongDiffId { expected, actual } => LoadError::WrongDiffId { name, expected, actual },
            StageError::Interrupted => LoadError::Interrupted { name },
        }
    }
}

impl From<StoreError> for LoadError {
    fn from(error: StoreError) -> LoadError {
        LoadError::Store(error)
    }
}

impl From<LoadError> for skep_common::error::Error {
    fn from(error: LoadError) -> Self {
        let is_retryable = error.is_retryable();
        Self::wrap(error.kind(), error).with_retryable(is_retryable)
    }
}
