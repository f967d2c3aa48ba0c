//! A subtree of labels. Reading a label removes it, so whatever is left at the end is unsupported.

use std::collections::BTreeMap;

use crate::error::{Error, Result, bail, error};
use crate::values;

/// The labels at and below one key. The label at that key itself has the key `""`.
#[derive(Clone, Default)]
pub(super) struct Labels {
    /// Their common start, for messages.
    pub(super) prefix: String,
    /// By the rest of the key, in lower case.
    pub(super) values: BTreeMap<String, String>,
}

impl Labels {
    fn full_key(&self, key: &str) -> String {
        if key.is_empty() { self.prefix.clone() } else { format!("{}.{}", self.prefix, key.escape_debug()) }
    }

    /// Adds the label's name to an error.
    pub(super) fn error(&self, key: &str, error: Error) -> Error {
        error.context(format!("label {}", self.full_key(key)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Takes the labels at and below `key`.
    pub(super) fn subtree(&mut self, key: &str) -> Self {
        let start = format!("{key}.");
        // `/` follows `.` in ASCII.
        let below = self.values.extract_if(start.clone()..format!("{key}/"), |_, _| true);
        let mut values: BTreeMap<_, _> = below.map(|(key, value)| (key[start.len()..].to_owned(), value)).collect();
        values.extend(self.values.remove(key).map(|value| (String::new(), value)));
        Self { prefix: self.full_key(key), values }
    }

    /// Splits by the next part of the key.
    pub(super) fn children(mut self) -> Vec<(String, Self)> {
        let mut children = Vec::new();
        while let Some(name) = self.values.keys().next().and_then(|key| key.split('.').next()).map(str::to_owned) {
            let child = self.subtree(&name);
            children.push((name, child));
        }
        children
    }

    /// Drops subtrees that cannot restrict access.
    pub(super) fn ignore(&mut self, keys: &[&str]) {
        for key in keys {
            self.subtree(key);
        }
    }

    /// An empty value counts as absent.
    pub(super) fn optional<T>(&mut self, key: &str, parse: impl FnOnce(&str) -> Result<T>) -> Result<Option<T>> {
        let value = self.values.remove(key).filter(|value| !value.is_empty());
        value.map(|value| parse(&value).map_err(|error| self.error(key, error))).transpose()
    }

    pub(super) fn required<T>(&mut self, key: &str, parse: impl FnOnce(&str) -> Result<T>) -> Result<T> {
        self.optional(key, parse)?.ok_or_else(|| error!("label {} is missing or empty", self.full_key(key)))
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<bool> {
        Ok(self.optional(key, values::boolean)?.unwrap_or(false))
    }

    pub(super) fn list<T>(&mut self, key: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
        Ok(self.optional(key, |text| list(text, parse))?.unwrap_or_default())
    }

    /// Whether a section such as `tls` is on: by `tls=true`, or by any label below it.
    pub(super) fn is_enabled(&mut self) -> Result<bool> {
        Ok(self.optional("", values::boolean)?.unwrap_or(!self.is_empty()))
    }

    /// Accepts an unsupported option at its default value.
    pub(super) fn accept_default(&mut self, key: &str, default: &str) {
        if self.values.get(key).is_some_and(|value| value.eq_ignore_ascii_case(default)) {
            self.values.remove(key);
        }
    }

    /// Fails if a label was not read.
    pub(super) fn finish(&self) -> Result<()> {
        match self.values.keys().next() {
            Some(key) => {
                bail!(
                    "label {} is not supported: check its spelling, or remove it if the route is safe without it",
                    self.full_key(key)
                )
            }
            None => Ok(()),
        }
    }
}

/// At least one item, separated by commas.
pub(super) fn list<T>(text: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
    let items: Vec<T> =
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(parse).collect::<Result<_>>()?;
    if items.is_empty() {
        bail!("the list is empty");
    }
    Ok(items)
}

/// The name of a middleware or a Traefik service, without its provider.
pub(super) fn reference(text: &str) -> Result<String> {
    let name = text.to_ascii_lowercase();
    match name.split_once('@') {
        None => Ok(name),
        Some((name, "docker" | "swarm")) => Ok(name.to_owned()),
        Some((_, "internal")) => bail!("{text:?} is part of Traefik itself: remove this router"),
        Some((name, _)) => bail!(
            "skep reads only labels, so it cannot find {text:?}: define it in a service's labels, and refer to it as {name:?}"
        ),
    }
}
