//! Converts the Raft logs of earlier releases. The model crate's `migrate` converts the objects in them.

#[cfg(test)]
mod tests;

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

/// Decodes a Raft value that is JSON, as in the logs of the first release. `None` if it is MessagePack.
pub(crate) fn raft_json<T: DeserializeOwned>(bytes: &[u8]) -> Option<io::Result<T>> {
    // For a struct or an enum variant, JSON starts with an ASCII byte and MessagePack does not.
    bytes.first().filter(|byte| byte.is_ascii()).map(|_| Ok(serde_json::from_slice(bytes)?))
}

/// Reads a transaction in such JSON.
pub(crate) fn raft_json_transaction<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
}
