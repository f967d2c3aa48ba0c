//! Errors from unpacking a layer archive.

use std::io;

use skep_common::ErrorKind;
use thiserror::Error;

use skep_common::archive::ArchiveError;

/// Why a layer could not be unpacked. The layer's digest is added by the pull.
#[derive(Debug, Error)]
pub enum UnpackError {
    /// An entry would be written outside of the layer.
    #[error("entry {entry:?} escapes the image root: {reason}")]
    Escape {
        /// The entry's name in the archive.
        entry: String,
        /// How the archive entry would escape the layer's root directory.
        reason: String,
    },
    /// An entry is of a kind or shape that is refused.
    #[error("entry {entry:?} is refused: {reason}")]
    Refused {
        /// The entry's name in the archive.
        entry: String,
        /// Why the entry is rejected.
        reason: String,
    },
    /// The archive does not follow the format.
    #[error("the archive is malformed: {reason}")]
    Malformed {
        /// How the archive violates the tar format.
        reason: String,
    },
    /// The archive is larger than any image needs.
    #[error("the archive exceeds a limit: {reason}")]
    Limit {
        /// The limit that was exceeded.
        reason: String,
    },
    /// An entry could not be written.
    #[error("cannot {operation} entry {entry:?}")]
    Write {
        /// The failed operation, as a verb.
        operation: &'static str,
        /// The entry's name in the archive.
        entry: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The disk is full.
    #[error(
        "the disk is full ({available} bytes left in the image store) while unpacking entry {entry:?}: free some space and pull again"
    )]
    DiskFull {
        /// The entry being written.
        entry: String,
        /// Free space, in bytes.
        available: u64,
    },
    /// The compressed stream cannot be read.
    #[error("cannot decompress it")]
    Decompress(#[source] io::Error),
    /// The compression format is not supported.
    #[error("it is compressed with {method}, which is not supported (gzip and zstd are)")]
    Compression {
        /// The compression format.
        method: &'static str,
    },
}

impl UnpackError {
    /// The error kind, which distinguishes a bad archive from a problem of this host.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            UnpackError::Escape { .. }
            | UnpackError::Refused { .. }
            | UnpackError::Malformed { .. }
            | UnpackError::Limit { .. }
            | UnpackError::Decompress(_) => ErrorKind::BadArgument,
            UnpackError::Compression { .. } => ErrorKind::NotSupported,
            // An invalid file name is the archive's fault; any other write error is the host's.
            UnpackError::Write { source, .. } => match source.kind() {
                io::ErrorKind::InvalidFilename | io::ErrorKind::InvalidInput => ErrorKind::BadArgument,
                _ => ErrorKind::Internal,
            },
            UnpackError::DiskFull { .. } => ErrorKind::Internal,
        }
    }

    /// Whether trying again later, with nothing changed in the image, may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, UnpackError::DiskFull { .. })
    }
}

impl From<ArchiveError> for UnpackError {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Truncated(reason) | ArchiveError::Malformed(reason) => {
                Self::Malformed { reason: reason.into() }
            }
            ArchiveError::Limit(reason) => Self::Limit { reason },
            ArchiveError::Refused { entry, reason } => Self::Refused { entry, reason },
            ArchiveError::Read(error) => Self::Decompress(error),
        }
    }
}
