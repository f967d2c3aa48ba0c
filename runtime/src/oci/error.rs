//! Errors of the OCI runtime commands. They use runc's messages where runc has one, because its callers match some of
//! them.

use std::io;
use std::path::PathBuf;

use skep_common::files::{FileError, LoadError};

use crate::kernel::KernelError;
use crate::oci::Status;

/// Result of everything in [`crate::oci`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of an OCI runtime command.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no container with this id.
    #[error("container does not exist")]
    NoSuchContainer,
    /// A container with this ID already exists.
    #[error("container with given ID already exists")]
    Exists,
    /// The ID is invalid.
    #[error("invalid container ID format: {0:?}")]
    InvalidId(String),
    /// The container's state does not allow this operation.
    #[error("{0}")]
    WrongState(String),
    /// The container must be stopped first.
    #[error("cannot delete container {id} that is not stopped: {status}")]
    NotStopped {
        /// The container's ID.
        id: String,
        /// The container's current status.
        status: Status,
    },
    /// The OCI bundle has no config.json.
    #[error("JSON specification file {0} not found")]
    NoSpecification(PathBuf),
    /// A file given by the caller is unreadable or invalid.
    #[error("cannot read {path}")]
    Unreadable {
        /// The path of the file that cannot be read or parsed.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The request is contradictory.
    #[error("{0}")]
    Invalid(String),
    /// The OCI bundle requests an unsupported feature.
    #[error("{0} is not supported")]
    NotSupported(String),
    /// Another process holds the container's lock for too long.
    #[error("container {0} is busy")]
    Busy(String),
    /// The container's process could not be started.
    #[error("unable to start container process")]
    Process(#[source] KernelError),
    /// A kernel-level operation failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// A file could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// A container's state file could not be read.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// A system call failed.
    #[error("cannot {action}")]
    System {
        /// The operation that the failed system call was part of.
        action: &'static str,
        /// The OS error.
        #[source]
        source: io::Error,
    },
}

impl Error {
    /// Adds the attempted action to an OS error.
    pub(super) fn system(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { action, source }
    }
}
