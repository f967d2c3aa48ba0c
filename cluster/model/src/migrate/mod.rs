//! Converts what earlier releases have stored, where it is read. The form of the data decides, and never the swarm's level: an object
//! keeps its old form until it is next written.

#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod views;

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use crate::api::{Object, object};

/// Moves the details that 0.3.0 stored beside an object into it.
pub(crate) fn stored_object(stored: &mut Object) {
    let Some(details) = stored.details.take() else { return };
    match &mut stored.object {
        Some(object::Object::Task(task)) => {
            task.status.get_or_insert_default().details = details.task;
            views::add_missing_reasons(task);
        }
        Some(object::Object::Service(service)) => {
            if let Some(status) = &mut service.update_status {
                status.details = Some(details.update.unwrap_or_default());
            }
        }
        Some(object::Object::Node(node)) => {
            node.status.get_or_insert_default().condition = Some(details.node_condition)
        }
        _ => {}
    }
}

/// Decodes a Raft value that is JSON, as in the logs of the first release. `None` if it is MessagePack.
pub(crate) fn raft_json<T: DeserializeOwned>(bytes: &[u8]) -> Option<io::Result<T>> {
    // For a struct or an enum variant, JSON starts with an ASCII byte and MessagePack does not.
    bytes.first().filter(|byte| byte.is_ascii()).map(|_| Ok(serde_json::from_slice(bytes)?))
}

/// Reads a transaction in such JSON.
pub(crate) fn raft_json_transaction<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
}
