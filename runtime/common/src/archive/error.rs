//! Errors from reading a tar archive.

use std::io;

/// Why an archive could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The input ends too early.
    #[error("the archive is truncated: {0}")]
    Truncated(&'static str),
    /// The archive violates the format, or tar readers would disagree about it.
    #[error("the archive is malformed: {0}")]
    Malformed(&'static str),
    /// The archive exceeds a limit.
    #[error("the archive exceeds a limit: {0}")]
    Limit(String),
    /// An entry cannot be extracted.
    #[error("entry {entry:?} is refused: {reason}")]
    Refused {
        /// The entry's name in the archive.
        entry: String,
        /// Why the entry is invalid.
        reason: String,
    },
    /// Reading the input failed.
    #[error(transparent)]
    Read(io::Error),
}

impl From<ArchiveError> for io::Error {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Read(error) => error,
            error => Self::other(error),
        }
    }
}

/// An entry's name for a message: readable, and not longer than a line or two.
pub fn display_name(name: &[u8]) -> String {
    const SHOWN_BYTES: usize = 200;
    let text = String::from_utf8_lossy(&name[..name.len().min(SHOWN_BYTES)]).into_owned();
    if name.len() > SHOWN_BYTES { text + "…" } else { text }
}
