//! Serde types for the JSON requests and responses of the Docker Engine API.
//!
//! Names, nesting and the meaning of null follow the Engine API (1.41 to [`API_VERSION`]). Fields that skep never writes are included too:
//! a request that sets one must be parsed, and rejected if skep does not support it.
//!
//! Invariants:
//! - **JSON round-trips unchanged**: a null stays null, and a missing field stays missing.
//! - Unknown request fields are stored by name (`other`), for `reject_unknown_fields` to check.
#![allow(missing_docs)] // The fields' documentation is docker's: https://docs.docker.com/reference/api/engine/

pub mod blob;
pub mod container;
pub mod create;
pub mod event;
pub mod exec;
pub mod image;
pub mod info;
pub mod json;
pub mod mount;
pub mod network;
pub mod node;
pub mod privileges;
pub mod progress;
#[cfg(test)]
mod published;
pub mod service;
pub mod stats;
pub mod swarm;
pub mod task;
pub mod usage;
pub mod volume;

use std::fmt;
use std::marker::PhantomData;

use jiff::Timestamp;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use skep_common::error::{Error, Result};

use self::json::Lenient;

/// The Docker API version that these types describe.
pub const API_VERSION: &str = "1.50";

/// Go's zero time, which Docker writes for an unset time.
pub const NEVER: &str = "0001-01-01T00:00:00Z";

/// Go's zero time in seconds since 1970.
pub const NEVER_SECONDS: i64 = -62_135_596_800;

/// Internal fields that Portainer's UI includes in its requests.
const PORTAINER_UI_FIELDS: [&str; 2] = ["$$hashKey", "registryId"];

/// Parses a JSON timestamp; `None` for Go's zero time.
pub fn parse_json_time(text: &str) -> Option<Timestamp> {
    (text != NEVER).then(|| text.parse().ok()).flatten()
}

/// A field that is missing, null, or has a value.
pub type Maybe<T> = Option<Option<T>>;

/// Deserializes a [`Maybe`] field, so that an explicit JSON `null` (`Some(None)`) differs from a missing field (`None`).
pub(crate) fn maybe<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Maybe<T>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

/// Deserializes a list of strings, or a single string as a list of one.
pub(crate) fn words<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    match Option::deserialize(deserializer)? {
        None => Ok(None),
        Some(Value::String(arg)) => Ok(Some(vec![arg])),
        Some(args) => Vec::deserialize(Lenient(args)).map(Some).map_err(D::Error::custom),
    }
}

/// The value in a Go map that is used as a set: `{}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

/// A map in insertion order, so that users see their ports and networks as they wrote them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Named<V>(pub Vec<(String, V)>);

impl<V> Default for Named<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V> Named<V> {
    /// Whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the entries as name and value pairs.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &V)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// Iterates over the entries' names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Returns the value stored under `name`.
    pub fn get(&self, name: &str) -> Option<&V> {
        self.0.iter().find(|(entry_name, _)| entry_name == name).map(|(_, value)| value)
    }

    /// Returns the value for `name`, appending a new entry if the name is missing.
    pub fn entry(&mut self, name: &str) -> &mut V
    where
        V: Default,
    {
        if let Some(index) = self.0.iter().position(|(entry_name, _)| entry_name == name) {
            return &mut self.0[index].1;
        }
        self.0.push((name.to_owned(), V::default()));
        let last_index = self.0.len() - 1;
        &mut self.0[last_index].1
    }

    /// Stores `value` under `name`.
    pub fn set(&mut self, name: &str, value: V)
    where
        V: Default,
    {
        *self.entry(name) = value;
    }
}

impl<V> FromIterator<(String, V)> for Named<V> {
    fn from_iter<I: IntoIterator<Item = (String, V)>>(key_value_pairs: I) -> Self {
        Self(key_value_pairs.into_iter().collect())
    }
}

impl<V: Serialize> Serialize for Named<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl<'de, V: Deserialize<'de> + Default> Deserialize<'de> for Named<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Entries<V>(PhantomData<V>);
        impl<'de, V: Deserialize<'de> + Default> Visitor<'de> for Entries<V> {
            type Value = Named<V>;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
                let mut ordered_map = Named::default();
                while let Some((name, value)) = entries.next_entry::<String, V>()? {
                    ordered_map.set(&name, value);
                }
                Ok(ordered_map)
            }
        }
        deserializer.deserialize_map(Entries(PhantomData))
    }
}

/// Whether a value is null, false, zero or empty, at every depth.
fn is_zero_value(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(values) => values.iter().all(is_zero_value),
        Value::Object(fields) => fields.values().all(is_zero_value),
    }
}

/// Rejects an unsupported request field unless it has its zero value.
///
/// # Errors
/// [`skep_common::ErrorKind::NotSupported`] if the field has a non-zero value.
pub fn reject_if_set(name: &str, value: &impl Serialize) -> Result<()> {
    let json = serde_json::to_value(value).unwrap_or(Value::Null);
    match is_zero_value(&json) {
        true => Ok(()),
        false => Err(Error::new(skep_common::ErrorKind::NotSupported, format!("{name} is not supported: {json}"))),
    }
}

/// Rejects unknown request fields unless they have their zero value.
///
/// # Errors
/// [`skep_common::ErrorKind::NotSupported`] if an unknown field has a non-zero value.
pub fn reject_unknown_fields(fields: &serde_json::Map<String, Value>) -> Result<()> {
    let mut unknown_fields = fields.iter().filter(|(name, _)| !PORTAINER_UI_FIELDS.contains(&name.as_str()));
    unknown_fields.try_for_each(|(name, value)| reject_if_set(name, value))
}
