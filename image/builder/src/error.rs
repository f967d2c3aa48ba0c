//! Why a build has failed.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use skep_common::ErrorKind;
use skep_common::error::chain_of;
use skep_common::files::FileError;

/// Result of this crate's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed build.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The category of the failure.
    pub kind: ErrorKind,
    /// The cause, and the remedy.
    pub message: String,
    /// The lines of the Dockerfile that are at fault.
    pub(crate) lines: Option<RangeInclusive<usize>>,
}

impl Error {
    /// Takes over another error with all its causes.
    #[must_use]
    pub fn of(kind: ErrorKind, error: &(dyn std::error::Error + 'static)) -> Self {
        Self { kind, message: chain_of(error), lines: None }
    }

    /// The build was canceled, or another stage has failed. Progress displays recognize these words of BuildKit.
    #[must_use]
    pub fn canceled() -> Self {
        "context canceled".to_owned().into()
    }

    /// Blames these lines, unless others are blamed already.
    pub(crate) fn at(self, lines: &RangeInclusive<usize>) -> Self {
        Self { lines: self.lines.or_else(|| Some(lines.clone())), ..self }
    }

    /// For `map_err`: an I/O error while doing `action` to `path`.
    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| FileError::context(action, path)(source).into()
    }
}

/// A mistake in the Dockerfile or the flags.
impl From<String> for Error {
    fn from(message: String) -> Self {
        Self { kind: ErrorKind::BadArgument, message, lines: None }
    }
}

impl From<FileError> for Error {
    fn from(error: FileError) -> Self {
        Self::of(ErrorKind::Internal, &error)
    }
}

impl From<skep_image::StoreError> for Error {
    fn from(error: skep_image::StoreError) -> Self {
        Self::of(error.kind(), &error)
    }
}

impl From<skep_image::LoadError> for Error {
    fn from(error: skep_image::LoadError) -> Self {
        Self::of(error.kind(), &error)
    }
}

impl From<skep_runtime::Error> for Error {
    fn from(error: skep_runtime::Error) -> Self {
        Self::of(error.kind(), &error)
    }
}
