//! Error kinds, on which callers branch and which are sent between nodes, and the error of operations that span several crates.

use std::path::{Path, PathBuf};
use std::{fmt, io};

/// The end of the error message of a task that died with its host. Managers match this text, also from nodes of other
/// releases.
pub const MACHINE_WENT_DOWN: &str = "stopped: its machine went down";

/// The end of the error message of a task that its shim stopped because its lease was not renewed. Managers match this text too.
pub const LEASE_EXPIRED: &str = "stopped: nobody has said in time that it may go on";

/// Prefix of the status message of a node that can start no task. It is stored, and other releases match on it.
pub const NODE_UNREADY_PREFIX: &str = "takes no new tasks: ";

/// The status message of a node whose binary was replaced while its agent runs.
pub const NODE_RESTART_PENDING: &str = "restart pending: a new skep binary is installed; run \"systemctl restart \
                                   skep-agent\" there, on one manager at a time";

/// The kind of a failure. Callers branch on it, never on the error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ErrorKind {
    /// The object named does not exist.
    NotFound,
    /// The request conflicts with existing state: a name is taken, or the object's state does not allow it.
    Conflict,
    /// The object was changed since it was read: read it again, then try again.
    OutOfSequence,
    /// The object is in use.
    InUse,
    /// The request is invalid.
    BadArgument,
    /// The request needs a manager, and this node is not one.
    NotAManager,
    /// This node is in no swarm.
    NotInSwarm,
    /// There is no quorum: too few managers are reachable, or there is no leader.
    NoQuorum,
    /// The caller gave no credentials, or invalid ones.
    Unauthenticated,
    /// The caller may not do this.
    Forbidden,
    /// The requested operation or option is not supported by skep.
    NotSupported,
    /// The operation timed out.
    Timeout,
    /// A required component is unavailable: a registry, an agent, a shim.
    Unavailable,
    /// Any other failure: a fault of the host or of skep.
    Internal,
}

impl ErrorKind {
    /// All error kinds.
    pub const ALL: [Self; 14] = [
        Self::NotFound,
        Self::Conflict,
        Self::OutOfSequence,
        Self::InUse,
        Self::BadArgument,
        Self::NotAManager,
        Self::NotInSwarm,
        Self::NoQuorum,
        Self::Unauthenticated,
        Self::Forbidden,
        Self::NotSupported,
        Self::Timeout,
        Self::Unavailable,
        Self::Internal,
    ];

    /// The kind's name on the wire. It must never change: nodes of different releases talk to each other.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotFound => "not-found",
            Self::Conflict => "conflict",
            Self::OutOfSequence => "out-of-sequence",
            Self::InUse => "in-use",
            Self::BadArgument => "bad-argument",
            Self::NotAManager => "not-a-manager",
            Self::NotInSwarm => "not-in-swarm",
            Self::NoQuorum => "no-quorum",
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
            Self::NotSupported => "not-supported",
            Self::Timeout => "timeout",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
        }
    }

    /// The kind with this [`name`](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// The HTTP status for this kind, as in Docker's API.
    pub const fn http_status(self) -> u16 {
        match self {
            Self::NotFound => 404,
            Self::Conflict | Self::InUse => 409,
            Self::BadArgument => 400,
            Self::Unauthenticated => 401,
            Self::Forbidden => 403,
            Self::NotSupported => 501,
            Self::NotAManager | Self::NotInSwarm | Self::NoQuorum | Self::Unavailable => 503,
            Self::OutOfSequence | Self::Timeout | Self::Internal => 500,
        }
    }

    /// Whether the same request may succeed later, with nothing changed in it.
    pub const fn is_retryable(self) -> bool {
        matches!(self, Self::NoQuorum | Self::Timeout | Self::Unavailable)
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The result of an operation that spans several crates.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation of the engine or the worker. Each crate converts its own error type into this one, which keeps it as the cause.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    is_retryable: bool,
    exit_code: i32,
    cause: Box<dyn std::error::Error + Send + Sync>,
}

/// A pipe between two threads broke.
#[derive(Debug, thiserror::Error)]
#[error("cannot stream the archive")]
pub struct PipeError(#[source] pub io::Error);

#[derive(Debug, thiserror::Error)]
enum Context {
    #[error("{0}")]
    Because(String, #[source] Error),
    #[error("cannot {0} {1}")]
    File(&'static str, PathBuf, #[source] io::Error),
}

impl Error {
    /// Creates an error with this kind and message.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self::wrap(kind, message.into())
    }

    /// Gives another error a kind. Its message and its sources stay as they are.
    pub fn wrap(kind: ErrorKind, cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        // Docker's exit code for its own failures: https://docs.docker.com/engine/containers/run/#exit-status
        Self { kind, is_retryable: kind.is_retryable(), exit_code: 125, cause: cause.into() }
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

    /// The caller may not do this.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, message)
    }

    /// For `map_err`: a pipe between two threads broke.
    pub fn pipe(source: io::Error) -> Self {
        Self::wrap(ErrorKind::Internal, PipeError(source))
    }

    /// For `map_err`: an I/O error while doing `action` to `path`.
    pub fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::wrap(ErrorKind::Internal, Context::File(action, path, source))
    }

    /// Puts a message before the error's own.
    #[must_use]
    pub fn because(self, message: impl Into<String>) -> Self {
        let Self { kind, is_retryable, exit_code, .. } = self;
        Self { kind, is_retryable, exit_code, cause: Box::new(Context::Because(message.into(), self)) }
    }

    /// Sets [`Self::is_retryable`], which otherwise follows from the kind.
    #[must_use]
    pub fn with_retryable(self, is_retryable: bool) -> Self {
        Self { is_retryable, ..self }
    }

    /// Sets [`Self::exit_code`].
    #[must_use]
    pub fn with_exit_code(self, exit_code: i32) -> Self {
        Self { exit_code, ..self }
    }

    /// The error that was wrapped, if it has this type.
    pub fn downcast_ref<T: std::error::Error + 'static>(&self) -> Option<&T> {
        self.cause.downcast_ref()
    }

    /// The error kind, for callers to match on.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether a retry may succeed. This is true for more errors than the error kind alone indicates. For example, a failed file write is
    /// an internal error, but may be transient.
    pub fn is_retryable(&self) -> bool {
        self.is_retryable
    }

    /// The HTTP status for this error.
    pub fn http_status(&self) -> u16 {
        self.kind.http_status()
    }

    /// The exit code of `run`, `create`, `start -a` and `exec` for this error: 125, 126, 127 or 1.
    pub fn exit_code(&self) -> i32 {
        self.exit_code
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(formatter)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause.source()
    }
}

impl From<crate::limits::LimitError> for Error {
    fn from(error: crate::limits::LimitError) -> Self {
        Self::wrap(ErrorKind::BadArgument, error)
    }
}

#[cfg(target_os = "linux")]
impl From<crate::files::FileError> for Error {
    fn from(error: crate::files::FileError) -> Self {
        Self::file(error.action, &error.path)(error.source)
    }
}

/// An error and its causes in one line, omitting causes whose text is already included.
pub fn chain_of(error: &(dyn std::error::Error + 'static)) -> String {
    let mut full_message = String::new();
    for cause in std::iter::successors(Some(error), |error| error.source()) {
        let cause = cause.to_string();
        if full_message.is_empty() {
            full_message = cause;
        } else if !full_message.contains(&cause) {
            full_message = format!("{full_message}: {cause}");
        }
    }
    full_message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kind_names_round_trip() {
        for kind in ErrorKind::ALL {
            assert_eq!(ErrorKind::from_name(kind.name()), Some(kind));
        }
        assert_eq!(ErrorKind::from_name("new-in-a-later-release"), None);
    }

    #[test]
    fn wrapped_error_keeps_its_message_its_source_and_its_type() {
        let error = Error::pipe(io::ErrorKind::BrokenPipe.into());
        assert_eq!(chain_of(&error), "cannot stream the archive: broken pipe");
        assert!(error.downcast_ref::<PipeError>().is_some_and(|it| it.0.kind() == io::ErrorKind::BrokenPipe));
    }

    #[test]
    fn context_keeps_the_kind_the_exit_code_and_whether_to_retry() {
        let error = Error::conflict("busy").with_retryable(true).with_exit_code(127).because("cannot start web");
        assert_eq!(chain_of(&error), "cannot start web: busy");
        assert_eq!((error.kind(), error.is_retryable(), error.exit_code()), (ErrorKind::Conflict, true, 127));
    }
}
