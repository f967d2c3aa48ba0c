//! A subtree of labels. Reading a label removes it, so whatever is left at the end is unsupported.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;

use crate::error::{Error, Result, bail, error};
use crate::{Difference, Severity, values};

/// The maximum number of unsupported label keys that one message lists.
const KEYS_SHOWN_MAX: usize = 16;

/// The labels at and below one key. The label at that key itself has the key `""`.
#[derive(Clone, Default)]
pub(super) struct Labels {
    /// The labels' common key prefix, for messages.
    pub(super) prefix: String,
    /// The label values, keyed by the lower-case part of the key after the subtree's prefix.
    pub(super) values: BTreeMap<String, String>,
    /// The differences from Traefik found so far, shared by the whole label tree.
    differences: Rc<RefCell<Vec<Difference>>>,
}

impl Labels {
    /// Creates an empty `Labels` with the given key prefix. It shares this instance's list of warnings and notes (`differences`).
    pub(super) fn sibling(&self, prefix: String) -> Self {
        Self { prefix, values: BTreeMap::new(), differences: self.differences.clone() }
    }

    /// The entries whose keys begin with `key_prefix`, and an error if two keys that differ only in case have different values.
    pub(super) fn collect(&self, key_prefix: &str, entries: &BTreeMap<String, String>) -> (Self, Result<()>) {
        let mut labels = self.sibling(key_prefix.trim_end_matches('.').to_owned());
        let mut duplicate_check = Ok(());
        for (key, value) in entries {
            let key = key.trim().to_ascii_lowercase();
            let value = value.trim();
            if let Some(key) = key.strip_prefix(key_prefix)
                && labels
                    .values
                    .insert(key.to_owned(), value.to_owned())
                    .is_some_and(|previous_value| previous_value != value)
            {
                duplicate_check =
                    Err(labels.error(key, error!("two spellings of this key have different values: remove one")));
            }
        }
        (labels, duplicate_check)
    }

    fn full_key(&self, key: &str) -> String {
        let separator = if key.is_empty() || self.prefix.is_empty() { "" } else { "." };
        format!("{}{separator}{}", self.prefix, key.escape_debug())
    }

    fn name(&self, relative_key: &str) -> String {
        let is_label = matches!(self.prefix.split('.').next(), Some("traefik" | "skep"));
        format!("{} {}", if is_label { "label" } else { "option" }, self.full_key(relative_key))
    }

    /// Adds the label's name to an error.
    pub(super) fn error(&self, key: &str, error: Error) -> Error {
        error.context(self.name(key))
    }

    /// Reports a difference from Traefik that clients may notice.
    pub(super) fn warn(&self, key: &str, message: impl Display) {
        self.differences.borrow_mut().push(Difference::new(Severity::Warning, self.name(key), message));
    }

    /// Reports a difference from Traefik that needs no action.
    pub(super) fn note(&self, key: &str, message: impl Display) {
        self.differences.borrow_mut().push(Difference::new(Severity::Note, self.name(key), message));
    }

    pub(super) fn take_differences(&self) -> Vec<Difference> {
        self.differences.take()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Takes the labels at and below `key`.
    pub(super) fn subtree(&mut self, key: &str) -> Self {
        let key_prefix = format!("{key}.");
        // This range covers all keys that start with `KEY.`, because `/` follows `.` in ASCII.
        let nested_labels = self.values.extract_if(key_prefix.clone()..format!("{key}/"), |_, _| true);
        let mut subtree_values: BTreeMap<_, _> =
            nested_labels.map(|(key, value)| (key[key_prefix.len()..].to_owned(), value)).collect();
        subtree_values.extend(self.values.remove(key).map(|value| (String::new(), value)));
        Self { values: subtree_values, ..self.sibling(self.full_key(key)) }
    }

    /// Splits the labels into subtrees by the next dot-separated part of their keys.
    pub(super) fn children(mut self) -> Vec<(String, Self)> {
        let mut children = Vec::new();
        while let Some(name) = self.values.keys().next().and_then(|key| key.split('.').next()).map(str::to_owned) {
            let child = self.subtree(&name);
            children.push((name, child));
        }
        children
    }

    /// Removes and returns the labels of the indexed list `key`: `key[0]`, `key[1]` and so on, including nested labels such as
    /// `key[0].name`.
    fn items(&mut self, key: &str) -> Vec<(String, String)> {
        // This range covers all keys that start with `KEY[`, because a backslash follows `[` in ASCII.
        self.values.extract_if(format!("{key}[")..format!("{key}\\"), |_, _| true).collect()
    }

    /// Removes the subtree or list at `key`, and returns whether it existed.
    fn remove(&mut self, key: &str) -> bool {
        self.subtree(key).values.len() + self.items(key).len() > 0
    }

    /// Silently removes the labels below these keys, because they do not affect routing.
    pub(super) fn ignore(&mut self, keys: &[&str]) {
        for key in keys {
            self.remove(key);
        }
    }

    /// Removes the Traefik labels under each of `keys`, and warns that they have no effect. Use this only for options that cannot restrict
    /// access, which are safe to ignore.
    pub(super) fn no_effect(&mut self, keys: &[&str], reason: impl Display) {
        for key in keys {
            if self.remove(key) {
                self.warn(key, format!("it has no effect: {reason}"));
            }
        }
    }

    /// Removes the Traefik labels under each of `keys`, and records an informational note that skep does not need them.
    pub(super) fn not_needed(&mut self, keys: &[&str], reason: &str) {
        for key in keys {
            if self.remove(key) {
                self.note(key, format!("it is not needed: {reason}"));
            }
        }
    }

    /// Takes and parses the label at `key`, if it is present. An empty value counts as absent.
    pub(super) fn optional<T>(&mut self, key: &str, parse: impl FnOnce(&str) -> Result<T>) -> Result<Option<T>> {
        let value = self.values.remove(key).filter(|value| !value.is_empty());
        value.map(|value| parse(&value).map_err(|error| self.error(key, error))).transpose()
    }

    /// Reads an option that can safely fall back to its default, because the default admits no additional clients. An invalid value is only
    /// a warning, because release 0.2.0 served such routes.
    pub(super) fn or_default<T: Default>(
        &mut self,
        label_key: &str,
        read_value: impl FnOnce(&mut Self, &str) -> Result<T>,
    ) -> T {
        read_value(self, label_key).unwrap_or_else(|error| {
            self.remove(label_key);
            self.warn(label_key, format!("its default applies until you correct it: {error}"));
            T::default()
        })
    }

    pub(super) fn required<T>(&mut self, key: &str, parse: impl FnOnce(&str) -> Result<T>) -> Result<T> {
        self.optional(key, parse)?.ok_or_else(|| error!("{} is missing or empty", self.name(key)))
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<bool> {
        Ok(self.optional(key, values::boolean)?.unwrap_or(false))
    }

    /// Items separated by commas, or given as `key[0]`, `key[1]` and so on.
    pub(super) fn list<T>(&mut self, key: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
        let mut items = self.optional(key, |text| list(text, &parse))?.unwrap_or_default();
        while let Some(item) = self.optional(&format!("{key}[{}]", items.len()), &parse)? {
            items.push(item);
        }
        Ok(items)
    }

    /// Whether a section such as `tls` is on: by `tls=true`, or by any label below it.
    pub(super) fn is_enabled(&mut self) -> Result<bool> {
        Ok(self.optional("", values::boolean)?.unwrap_or(!self.is_empty()))
    }

    /// Removes the label of an unsupported Traefik option if it is set to its default value, so that it is not reported.
    pub(super) fn accept_default(&mut self, key: &str, default_value: &str) {
        if self.values.get(key).is_some_and(|value| value.eq_ignore_ascii_case(default_value)) {
            self.values.remove(key);
        }
    }

    /// Fails if any label was never read, which means that it is unsupported.
    pub(super) fn finish(&self) -> Result<()> {
        let mut names = Vec::from_iter(self.values.keys().take(KEYS_SHOWN_MAX).map(|key| self.name(key)));
        if self.values.len() > names.len() {
            names.push(format!("and {} more", self.values.len() - names.len()));
        }
        match names.as_slice() {
            [] => Ok(()),
            [name] => bail!("{name} is not supported: remove it if the route is safe without it"),
            _ => bail!("{} are not supported: remove them if the route is safe without them", names.join(", ")),
        }
    }
}

/// A label value parser that accepts any text.
pub(super) const TEXT: fn(&str) -> Result<String> = |text| Ok(text.to_owned());

/// Parses a comma-separated list of at least one item.
pub(super) fn list<T>(text: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
    let items: Vec<T> =
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(parse).collect::<Result<_>>()?;
    if items.is_empty() {
        bail!("the list is empty");
    }
    Ok(items)
}

/// The name of a middleware or a Traefik service: `NAME`, `NAME@swarm` or `NAME@file`.
pub(super) fn reference(text: &str) -> Result<String> {
    let name = text.to_ascii_lowercase();
    match name.split_once('@') {
        None | Some((_, "file")) => Ok(name),
        Some((name, "docker" | "swarm")) => Ok(format!("{name}@swarm")),
        Some((_, "internal")) => bail!("{text:?} is part of Traefik itself: remove this router"),
        Some((name, _)) => bail!(
            "skep reads only labels and imported files, so it cannot find {text:?}: define it in a service's labels, and refer to it as {name:?}"
        ),
    }
}
