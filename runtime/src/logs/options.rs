//! Parser for `--log-opt` options. They are consumed one by one; any that are left over are unknown.

use std::collections::BTreeMap;

use skep_common::{duration, human};

use crate::error::{Error, Result};

/// A driver's options that are not yet consumed. An empty value counts as unset.
#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(super) driver: &'a str,
    remaining: BTreeMap<&'a str, &'a str>,
    /// Invalid options are ignored.
    is_forgiving: bool,
}

impl<'a> Options<'a> {
    pub(super) fn new(driver: &'a str, options: &'a BTreeMap<String, String>) -> Self {
        let remaining_options = options.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        Self { driver, remaining: remaining_options, is_forgiving: false }
    }

    /// Makes [`Self::fail_unless_lenient`] only log errors: the container already exists, and an earlier release accepted its
    /// options.
    pub(super) fn ignoring_invalid_options(self) -> Self {
        Self { is_forgiving: true, ..self }
    }

    /// Returns an option's error, unless invalid options are ignored.
    ///
    /// # Errors
    /// Returns `error` unless invalid options are ignored.
    pub(super) fn fail_unless_lenient(&self, error: Error) -> Result<()> {
        if !self.is_forgiving {
            return Err(error);
        }
        tracing::warn!(%error, "ignoring an invalid log option");
        Ok(())
    }

    /// Consumes a string option.
    pub(super) fn take(&mut self, name: &str) -> Option<&'a str> {
        self.remaining.remove(name).filter(|value| !value.is_empty())
    }

    /// Whether the option has exactly this value; if so, it is consumed.
    pub(super) fn take_if_equal(&mut self, name: &str, value: &str) -> bool {
        let option_matches = self.remaining.get(name) == Some(&value);
        if option_matches {
            self.remaining.remove(name);
        }
        option_matches
    }

    /// Consumes an option and returns whether it was present, regardless of its value.
    pub(super) fn take_is_present(&mut self, name: &str) -> bool {
        self.remaining.remove(name).is_some()
    }

    /// Consumes an option and converts it with `parse`.
    ///
    /// # Errors
    /// `parse` returns `None`; the error names the option.
    pub(super) fn take_parsed<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>> {
        let Some(value) = self.take(name) else { return Ok(None) };
        let parsed_value = parse(value);
        if parsed_value.is_none() {
            self.fail_unless_lenient(Error::InvalidConfig(format!("invalid value {value:?} for log opt {name}")))?;
        }
        Ok(parsed_value)
    }

    /// Consumes a boolean option, in Go's syntax.
    ///
    /// # Errors
    /// As [`Self::take_parsed`].
    pub(super) fn take_bool(&mut self, name: &str) -> Result<Option<bool>> {
        self.take_parsed(name, |value| match value {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
            _ => None,
        })
    }

    /// Consumes a positive size in bytes.
    ///
    /// # Errors
    /// As [`Self::take_parsed`].
    pub(super) fn take_byte_size(&mut self, name: &str) -> Result<Option<u64>> {
        self.take_parsed(name, |value| {
            u64::try_from(human::parse_binary_size(value).ok()?).ok().filter(|size| *size > 0)
        })
    }

    /// Consumes a duration option, in milliseconds.
    ///
    /// # Errors
    /// As [`Self::take_parsed`].
    pub(super) fn take_duration_ms(&mut self, name: &str) -> Result<Option<u64>> {
        self.take_parsed(name, |value| {
            u64::try_from(duration::parse_positive_nanoseconds(value).ok()? / 1_000_000).ok()
        })
    }

    /// Consumes an integer option.
    ///
    /// # Errors
    /// As [`Self::take_parsed`].
    pub(super) fn take_integer(&mut self, name: &str) -> Result<Option<u32>> {
        self.take_parsed(name, |value| value.parse().ok())
    }

    /// Rejects options that were not consumed.
    ///
    /// # Errors
    /// An option was not consumed.
    pub(super) fn reject_unknown_options(self) -> Result<()> {
        match self.remaining.first_key_value() {
            None => Ok(()),
            Some((name, _)) => {
                let message = format!("unknown log opt '{name}' for {} log driver", self.driver);
                self.fail_unless_lenient(Error::InvalidConfig(message))
            }
        }
    }
}
