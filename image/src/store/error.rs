//! Errors of the image store.

use std::io;
use std::path::{Path, PathBuf};

use skep_common::ErrorKind;
use skep_common::files::{FileError, remedy};
use thiserror::Error;

use crate::config::ConfigError;
use crate::digest::{Digest, ImageId};
use crate::reference::ReferenceError;

/// A failed operation on the image store.
#[derive(Debug, Error)]
pub enum StoreError {
    /// A system call failed.
    #[error("cannot {operation} {path}{}", io_error_hint(source))]
    Io {
        /// The failed operation, as a verb.
        operation: &'static str,
        /// The path operated on.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The image index cannot be parsed.
    #[error("the list of images {path} is malformed: move it away and pull the images again")]
    MalformedIndex {
        /// The file's path.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The image index was written by a later release.
    #[error("the list of images {path} has format version {version}, which this skep does not know: use a newer one")]
    NewerFormat {
        /// The file's path.
        path: PathBuf,
        /// The file's format version.
        version: u32,
    },
    /// No image has that name or id.
    #[error("No such image: {name}")]
    NotFound {
        /// The requested name or ID.
        name: String,
    },
    /// The id prefix matches several images.
    #[error("image id {prefix} is ambiguous: {count} images have that prefix, give more digits")]
    AmbiguousId {
        /// The requested ID prefix.
        prefix: String,
        /// The number of matching images.
        count: usize,
    },
    /// The image name is invalid.
    #[error("cannot read the image name")]
    InvalidName(#[source] ReferenceError),
    /// A file of an image is missing or altered.
    #[error("image {id} is damaged: {reason}: pull it again")]
    Damaged {
        /// The image's ID.
        id: ImageId,
        /// A description of the missing or altered content.
        reason: String,
    },
    /// An image's config cannot be parsed.
    #[error("image {id} has an unusable configuration")]
    Config {
        /// The image's ID.
        id: ImageId,
        /// The parse error.
        #[source]
        source: ConfigError,
    },
    /// A blob does not match its digest.
    #[error("blob {expected} is damaged: its digest is {actual}")]
    DamagedBlob {
        /// The expected digest.
        expected: Digest,
        /// The actual digest.
        actual: Digest,
    },
    /// The reference is the last one of an image that a container uses.
    #[error(
        "conflict: unable to remove repository reference {reference:?} (must force) - \
         container {container} is using its referenced image {image}"
    )]
    ReferenceInUse {
        /// The image's name.
        reference: String,
        /// The container's 12-digit ID.
        container: String,
        /// The image's 12-digit ID.
        image: String,
    },
    /// A running container uses the image.
    #[error(
        "conflict: unable to delete {image} (cannot be forced) - image is being used by running container {container}"
    )]
    UsedByRunning {
        /// The image's 12-digit ID.
        image: String,
        /// The container's 12-digit ID.
        container: String,
    },
    /// A stopped container uses the image.
    #[error(
        "conflict: unable to delete {image} (must be forced) - image is being used by stopped container {container}"
    )]
    UsedByStopped {
        /// The image's 12-digit ID.
        image: String,
        /// The container's 12-digit ID.
        container: String,
    },
    /// The image has names in several repositories, and was given by id.
    #[error("conflict: unable to delete {image} (must be forced) - image is referenced in multiple repositories")]
    ManyReferences {
        /// The image's 12-digit ID.
        image: String,
    },
    /// A command that is starting a container holds the image.
    #[error("conflict: unable to delete {image} (cannot be forced) - another command is using the image right now")]
    Pinned {
        /// The image's 12-digit ID.
        image: String,
    },
}

fn io_error_hint(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::PermissionDenied => " (are you root?)",
        io::ErrorKind::ReadOnlyFilesystem => " (the file system is mounted read-only)",
        _ => remedy(source),
    }
}

pub(super) fn is_disk_full(source: &io::Error) -> bool {
    matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl StoreError {
    /// The error's kind.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            StoreError::NotFound { .. } => ErrorKind::NotFound,
            StoreError::AmbiguousId { .. } => ErrorKind::BadArgument,
            StoreError::InvalidName(source) => source.kind(),
            StoreError::ReferenceInUse { .. }
            | StoreError::UsedByRunning { .. }
            | StoreError::UsedByStopped { .. }
            | StoreError::ManyReferences { .. }
            | StoreError::Pinned { .. } => ErrorKind::Conflict,
            StoreError::Io { .. }
            | StoreError::MalformedIndex { .. }
            | StoreError::NewerFormat { .. }
            | StoreError::Damaged { .. }
            | StoreError::Config { .. }
            | StoreError::DamagedBlob { .. } => ErrorKind::Internal,
        }
    }

    /// Whether trying again later, with nothing changed, may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            StoreError::Pinned { .. } => true,
            // A full disk is retryable, because space may be freed.
            StoreError::Io { source, .. } => is_disk_full(source),
            _ => false,
        }
    }

    /// Whether this is an image-not-found error.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, StoreError::NotFound { .. })
    }
}

impl From<FileError> for StoreError {
    fn from(FileError { action, path, source }: FileError) -> StoreError {
        StoreError::Io { operation: action, path, source }
    }
}

/// Names the operation and the path of a failed system call.
pub(crate) trait IoContext<T> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, StoreError>;
}

impl<T, E: Into<io::Error>> IoContext<T> for Result<T, E> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, StoreError> {
        self.map_err(|source| StoreError::Io { operation, path: path.into(), source: source.into() })
    }
}

impl From<StoreError> for skep_common::error::Error {
    fn from(error: StoreError) -> Self {
        let is_retryable = error.is_retryable();
        Self::wrap(error.kind(), error).with_retryable(is_retryable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_store_disk_full_is_retryable_but_permission_denied_is_not() {
        let failed = |kind: io::ErrorKind| StoreError::Io { operation: "write", path: "x".into(), source: kind.into() };
        for (kind, retryable) in [
            (io::ErrorKind::StorageFull, true),
            (io::ErrorKind::QuotaExceeded, true),
            (io::ErrorKind::PermissionDenied, false),
        ] {
            assert_eq!(failed(kind).is_retryable(), retryable, "{kind}");
            assert_eq!(failed(kind).kind(), ErrorKind::Internal, "it is not the image's fault: {kind}");
        }
    }
}
