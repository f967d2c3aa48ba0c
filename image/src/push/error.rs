//! Why an image could not be pushed.

use std::io;

use skep_common::ErrorKind;
use thiserror::Error;

use crate::pull::PullError;
use crate::registry::RegistryError;
use crate::store::StoreError;

/// A failed push. Blobs already uploaded stay in the registry and are not sent again.
#[derive(Debug, Error)]
pub enum PushError {
    /// The configuration of registries or the credentials cannot be used.
    #[error(transparent)]
    Options(PullError),
    /// A registry request failed.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The image cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// No local image belongs to that repository.
    #[error("An image does not exist locally with the tag: {name}")]
    NoImage {
        /// The name as the user wrote it.
        name: String,
    },
    /// No local image has that tag.
    #[error("tag does not exist: {name}")]
    NoTag {
        /// The name as the user wrote it.
        name: String,
    },
    /// A layer could not be compressed.
    #[error("cannot compress a layer")]
    Compress(#[source] io::Error),
}

impl PushError {
    /// Returns the category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            PushError::Options(error) => error.kind(),
            PushError::Registry(error) => error.kind(),
            PushError::Store(error) => error.kind(),
            PushError::NoImage { .. } | PushError::NoTag { .. } => ErrorKind::NotFound,
            PushError::Compress(_) => ErrorKind::Internal,
        }
    }

    /// Whether trying again later, with nothing changed, may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            PushError::Registry(error) => error.is_retryable(),
            PushError::Store(error) => error.is_retryable(),
            _ => self.kind().is_retryable(),
        }
    }
}

impl From<PushError> for skep_common::error::Error {
    fn from(error: PushError) -> Self {
        let is_retryable = error.is_retryable();
        Self::wrap(error.kind(), error).with_retryable(is_retryable)
    }
}
