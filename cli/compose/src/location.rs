//! Source positions (file and line), and the errors and warnings that carry them.

use std::fmt;
use std::sync::Arc;

/// Result of this crate's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A line of a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The file, as the user named it.
    pub file: Arc<str>,
    /// The line, from 1.
    pub line: usize,
}

impl Default for Place {
    fn default() -> Self {
        Self { file: Arc::from(""), line: 0 }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.file, self.line)
    }
}

/// A problem that does not prevent the file from being used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The source position.
    pub place: Option<Place>,
    /// The warning text.
    pub message: String,
}

impl fmt::Display for Warning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            Some(position) => write!(formatter, "{position}: {}", self.message),
            None => formatter.write_str(&self.message),
        }
    }
}

/// Why the files are not a valid project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    position: Option<Place>,
    /// The key path of the error, innermost first.
    path: Vec<String>,
    message: String,
}

impl Error {
    /// An error without a source position.
    pub fn new(message: impl Into<String>) -> Self {
        Self { position: None, path: Vec::new(), message: message.into() }
    }

    /// An error at a source position.
    pub fn at(position: &Place, message: impl Into<String>) -> Self {
        Self::new(message).with_default_position(position)
    }

    /// Sets the source position, unless a more precise one is already set.
    pub(crate) fn with_default_position(mut self, position: &Place) -> Self {
        self.position.get_or_insert_with(|| position.clone());
        self
    }

    pub(crate) fn map_message(self, rewrite_message: impl Fn(&str) -> String) -> Self {
        Self { message: rewrite_message(&self.message), ..self }
    }

    /// Prepends `key` to the error's key path.
    pub(crate) fn prepend_path_key(mut self, key: &str) -> Self {
        self.path.push(key.to_owned());
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(position) = &self.position {
            write!(formatter, "{position}: ")?;
        }
        if !self.path.is_empty() {
            let path: Vec<&str> = self.path.iter().rev().map(String::as_str).collect();
            write!(formatter, "{}: ", path.join("."))?;
        }
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message.to_string())
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        let hint = match skep_common::suggest::closest_match(field, expected.iter().copied()) {
            Some(key) => format!(": did you mean '{key}'?"),
            None if expected.contains(&"services") => ": a service belongs below `services:`".to_owned(),
            None => String::new(),
        };
        Self::new(format!("additional properties '{field}' not allowed{hint}"))
    }
}
