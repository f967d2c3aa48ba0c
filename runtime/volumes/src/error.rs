//! The crate's error type.

use std::path::Path;
use std::{fmt, io};

/// The result of an operation on volume data.
pub type Result<T> = std::result::Result<T, Error>;

/// A failure. It displays as the whole message, with cause and remedy.
#[derive(Debug, Clone)]
pub struct Error {
    message: String,
    recovery: Recovery,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recovery {
    None,
    RetryLater,
    Restart,
}

impl Error {
    /// Whether the same call may succeed later: a connection was lost, or a store was unreachable.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.recovery != Recovery::None
    }

    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), recovery: Recovery::None }
    }

    pub(crate) fn retryable(message: impl Into<String>) -> Self {
        Self { message: message.into(), recovery: Recovery::RetryLater }
    }

    /// An error meaning that the repository has changed since it was read, so the operation must restart.
    pub(crate) fn stale(message: impl Into<String>) -> Self {
        Self { message: message.into(), recovery: Recovery::Restart }
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.recovery == Recovery::Restart
    }

    /// Wraps an I/O error with the message "cannot `action`: `cause`".
    pub(crate) fn io(action: &str, cause: &io::Error) -> Self {
        let remedy = match cause.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "; the disk is full: free some space and try again"
            }
            _ => "",
        };
        Self::new(format!("cannot {action}: {cause}{remedy}"))
    }

    pub(crate) fn changed(path: &Path) -> Self {
        Self::new(format!(
            "{path:?} changed while it was read: stop the processes that write to the volume and try again"
        ))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// Adds the action and the path to an I/O error.
pub(crate) trait Context<T> {
    fn context(self, action: &str, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, action: &str, path: &Path) -> Result<T> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        self.map_err(|cause| Error::io(&format!("{action} {path:?}"), &cause.into()))
    }
}

pub(crate) fn invalid_data(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

/// Sanitizes text from another host for use in an error message.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|character| if character.is_control() { ' ' } else { character }).take(2000).collect()
}
