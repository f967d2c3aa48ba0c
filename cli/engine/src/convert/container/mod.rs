//! Converts Docker's container requests to the runtime's configuration.

pub(crate) mod block;
pub(crate) mod config;
pub mod limits;
pub mod mounts;
pub(crate) mod networks;
pub(crate) mod ports;
pub(crate) mod validate;

use crate::docker::{Empty, Named};

/// Converts keys to a Go map that is used as a set.
pub(crate) fn to_go_set<'a>(items: impl IntoIterator<Item = &'a String>) -> Named<Empty> {
    items.into_iter().map(|item| (item.clone(), Empty {})).collect()
}

/// An empty list becomes `null`, as Go encodes a nil slice.
pub(crate) fn none_if_empty(items: &[String]) -> Option<Vec<String>> {
    (!items.is_empty()).then(|| items.to_vec())
}
