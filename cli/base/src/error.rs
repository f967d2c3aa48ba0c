//! The engine's error type, with an error kind, Docker's message and Docker's exit code.

use std::path::{Path, PathBuf};

use skep_cluster::tunnel::OpenError;
use skep_common::ErrorKind;
pub use skep_common::error::chain_of;
use skep_common::files::FileError;
use skep_common::limits::LimitError;

/// Result of this crate's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Refused { message, exit_code } => Self::InTask { message, exit_code },
            OpenError::Swarm(error) => error.into(),
        }
    }
}

impl From<FileError> for Error {
    fn from(error: FileError) -> Self {
        Self::File { action: error.action, path: error.path, source: error.source }
    }
}

/// A failed engine operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A container or volume operation failed.
    #[error(transparent)]
    Runtime(#[from] skep_runtime::Error),
    /// An image operation failed.
    #[error(transparent)]
    Image(#[from] skep_image::StoreError),
    /// An image pull failed.
    #[error(transparent)]
    Pull(#[from] skep_image::PullError),
    /// Loading or importing an image failed.
    #[error(transparent)]
    Load(#[from] skep_image::LoadError),
    /// An image push failed.
    #[error(transparent)]
    Push(#[from] skep_image::PushError),
    /// Images could not be saved.
    #[error(transparent)]
    Save(#[from] skep_image::SaveError),
    /// A request to a registry or another remote server failed.
    #[error(transparent)]
    Download(#[from] skep_image::RegistryError),
    /// A pipe between two threads broke.
    #[error("cannot stream the archive")]
    Pipe(#[source] std::io::Error),
    /// A network operation failed.
    #[error(transparent)]
    Network(#[from] skep_net::Error),
    /// The swarm agent cannot be reached.
    #[error(transparent)]
    Agent(#[from] skep_cluster::client::ClientError),
    /// The swarm rejected the request.
    #[error(transparent)]
    Swarm(#[from] skep_cluster::Error),
    /// This node's swarm agent stopped with an error.
    #[error(transparent)]
    Node(#[from] skep_cluster::node::NodeError),
    /// Receiving the kernel's notifications about containers failed.
    #[error("cannot watch containers")]
    Watch(#[source] std::io::Error),
    /// A registry rejected the credentials.
    #[error(transparent)]
    Login(#[from] skep_image::AuthError),
    /// A resource limit is invalid.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// An operation on one of the engine's files failed.
    #[error("cannot {action} {path}")]
    File {
        /// The file operation that was attempted.
        action: &'static str,
        /// The path of the file that the action failed on.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// An error with added context.
    #[error("{message}")]
    Because {
        /// A description of the failed operation.
        message: String,
        /// The underlying error.
        #[source]
        source: Box<Error>,
    },
    /// An operation on a task's container failed on the task's node.
    #[error("{message}")]
    InTask {
        /// The message, in Docker's wording.
        message: String,
        /// Docker's exit code.
        exit_code: i32,
    },
    /// An error detected by the engine itself.
    #[error("{message}")]
    Failed {
        /// The category of the failure.
        kind: ErrorKind,
        /// The message, in Docker's wording.
        message: String,
    },
}

impl Error {
    /// Creates an error with this kind and message.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self::Failed { kind, message: message.into() }
    }

    /// The request is invalid.
    pub fn bad_argument(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::BadArgument, message)
    }

    /// The object named does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    /// The request conflicts with the current state.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    /// Creates an error for an operation that the caller is not permitted to perform.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, message)
    }

    /// Wraps the error with a context message.
    #[must_use]
    pub fn because(self, message: impl Into<String>) -> Self {
        Self::Because { message: message.into(), source: Box::new(self) }
    }

    /// For `map_err`: an I/O error while doing `action` to `path`.
    pub fn file(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }

    /// The error kind, for callers to match on.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Failed { kind, .. } => *kind,
            Self::Runtime(error) => error.kind(),
            Self::Image(error) => error.kind(),
            Self::Pull(error) => error.kind(),
            Self::Load(error) => error.kind(),
            Self::Push(error) => error.kind(),
            Self::Save(error) => error.kind(),
            Self::Download(error) => error.kind(),
            Self::Network(error) => error.kind(),
            Self::Login(skep_image::AuthError::Refused { .. }) => ErrorKind::Unauthenticated,
            Self::Agent(error) => error.kind(),
            Self::Swarm(error) => error.kind(),
            Self::Node(error) => error.kind(),
            Self::Limit(_) => ErrorKind::BadArgument,
            Self::InTask { .. } => ErrorKind::Conflict,
            Self::Because { source, .. } => source.kind(),
            Self::Login(_) | Self::Watch(_) | Self::Pipe(_) | Self::File { .. } => ErrorKind::Internal,
        }
    }

    /// Whether the pulled reference is not an image but another artifact, such as a signature.
    pub fn is_no_image(&self) -> bool {
        matches!(self, Self::Pull(error) if error.is_non_image_artifact())
    }

    /// Whether a retry may succeed. This is true for more errors than the error kind alone indicates. For example, a failed file write is
    /// an internal error, but may be transient.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Runtime(error) => error.is_retryable(),
            Self::Network(error) => error.is_retryable(),
            Self::Image(error) => error.is_retryable(),
            Self::Pull(error) => error.is_retryable(),
            Self::Load(error) => error.is_retryable(),
            Self::Push(error) => error.is_retryable(),
            Self::Because { source, .. } => source.is_retryable(),
            _ => self.kind().is_retryable(),
        }
    }

    /// The HTTP status for this error.
    pub fn http_status(&self) -> u16 {
        self.kind().http_status()
    }

    /// The exit code of `run`, `create`, `start -a` and `exec` for this error: 125, 126, 127 or 1.
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Runtime(error) => error.exit_code(),
            Self::Because { source, .. } => source.exit_code(),
            Self::InTask { exit_code, .. } => *exit_code,
            _ => 125,
        }
    }
}
