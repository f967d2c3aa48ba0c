//! The `key=value` lines of a secret. Any part of it may be a credential, so errors quote only keys that this crate knows.

use std::borrow::Cow;
use std::collections::BTreeMap;

use skep_common::input::{self, NotText};

use crate::{Error, Result};

const SECRET_BYTES_MAX: usize = 16 << 10;

/// The text of a secret. No credential contains a NUL.
pub(crate) fn decode(secret: &[u8]) -> Result<Cow<'_, str>> {
    input::check_size(secret, SECRET_BYTES_MAX).map_err(|error| Error::new(error.to_string()))?;
    input::decode(secret).ok().filter(|text| !text.contains('\0')).ok_or_else(|| Error::new(NotText.to_string()))
}

pub(crate) struct Fields<'a> {
    /// The `key=value` settings that the DNS provider's parser has not consumed yet, each with its line number. Any that remain at the end
    /// are reported as unknown keys.
    unread: BTreeMap<&'a str, (usize, &'a str)>,
    known: Vec<&'static str>,
}

impl<'a> Fields<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self> {
        let mut unread_fields = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((key, value)) = line.split_once('=') else {
                return Err(Error::new(format!("line {number} is not KEY=VALUE, as in provider=cloudflare")));
            };
            if let Some((first_line, _)) = unread_fields.insert(key.trim(), (number, unquote(value.trim()))) {
                return Err(Error::new(format!(
                    "line {number} repeats the key of line {first_line}: remove one of them"
                )));
            }
        }
        Ok(Self { unread: unread_fields, known: Vec::new() })
    }

    /// Reads an optional `key=value` setting from the secret. `expected_format` describes what `parse` accepts.
    pub(crate) fn optional<T>(
        &mut self,
        setting_name: &'static str,
        expected_format: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>> {
        self.known.push(setting_name);
        let Some((number, value)) = self.unread.remove(setting_name) else { return Ok(None) };
        if value.is_empty() {
            return Err(Error::new(format!("line {number}: {setting_name} is empty, but must be {expected_format}")));
        }
        parse(value)
            .map(Some)
            .ok_or_else(|| Error::new(format!("line {number}: {setting_name} must be {expected_format}")))
    }

    pub(crate) fn required<T>(
        &mut self,
        setting_name: &'static str,
        expected_format: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<T> {
        self.optional(setting_name, expected_format, parse)?.ok_or_else(|| {
            Error::new(format!("{setting_name} is missing: add a line \"{setting_name}=\" with {expected_format}"))
        })
    }

    /// Fails if the secret has a setting that was never read.
    pub(crate) fn finish(self) -> Result<()> {
        let Some((line_number, _)) = self.unread.into_values().min() else { return Ok(()) };
        Err(Error::new(format!("line {line_number} has an unknown key: this provider has {}", self.known.join(", "))))
    }
}

pub(crate) fn unquote(value: &str) -> &str {
    ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(value)
}
