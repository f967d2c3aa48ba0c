//! The crate's error.

use std::fmt::Display;

/// Invalid input. `Display` gives the whole message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub(crate) String);

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Prefixes the message with where the error is.
    pub(crate) fn context(self, location: impl Display) -> Self {
        Self(format!("{location}: {self}"))
    }

    /// The distinct messages in one line; `None` without errors.
    pub(crate) fn join(errors: &[Self]) -> Option<String> {
        let mut seen_messages = std::collections::HashSet::new();
        let messages =
            Vec::from_iter(errors.iter().map(|error| error.0.as_str()).filter(|text| seen_messages.insert(*text)));
        (!messages.is_empty()).then(|| messages.join("; "))
    }
}

/// Formats an [`Error`].
macro_rules! error {
    ($($format:tt)*) => { $crate::Error(format!($($format)*)) };
}

/// Returns a formatted [`Error`].
macro_rules! bail {
    ($($format:tt)*) => { return Err($crate::Error(format!($($format)*))) };
}

pub(crate) use {bail, error};
