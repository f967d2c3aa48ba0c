//! Serialization of openraft's types, for the log and the network.
//!
//! The format is MessagePack, with transactions as raw bytes. The first release reads only JSON with base64
//! transactions, so that is written while a manager of that release may have to read it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The encoding in which Raft data is written: JSON or MessagePack. Both can always be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Codec {
    Json,
    Packed,
}

impl Codec {
    /// The encoding readable by a manager that supports this state schema version.
    pub(super) fn for_schema_version(schema_version: u32) -> Self {
        if schema_version > 0 { Self::Packed } else { Self::Json }
    }

    /// # Errors
    /// If the value cannot be encoded.
    pub(super) fn encode<T: Serialize>(self, value: &T) -> Result<Vec<u8>, io::Error> {
        match self {
            Self::Json => Ok(serde_json::to_vec(value)?),
            Self::Packed => rmp_serde::to_vec_named(value).map_err(io::Error::other),
        }
    }
}

/// Deserializes a Raft value from JSON or MessagePack, detecting the format from the first byte.
///
/// # Errors
/// If the data is in neither encoding or has a different type.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, io::Error> {
    // For a struct or enum variant, JSON starts with an ASCII byte and MessagePack does not.
    match bytes.first() {
        Some(first_byte) if !first_byte.is_ascii() => rmp_serde::from_slice(bytes).map_err(io::Error::other),
        _ => Ok(serde_json::from_slice(bytes)?),
    }
}

/// The state schema version that all managers support, as far as this one has applied the log.
#[derive(Debug, Clone, Default)]
pub(super) struct AgreedSchemaVersion(Arc<AtomicU32>);

impl AgreedSchemaVersion {
    pub(super) fn set(&self, schema_version: u32) {
        self.0.store(schema_version, Ordering::Relaxed);
    }

    /// The encoding for the log. It allows a downgrade until all managers are upgraded.
    pub(super) fn codec(&self) -> Codec {
        Codec::for_schema_version(self.0.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use openraft::raft::AppendEntriesRequest;
    use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Vote};

    use super::*;
    use crate::raft::types::{Transaction, TypeConfig};

    #[test]
    fn raft_codec_packs_transactions_compactly_and_also_reads_json() {
        let id = |index| LogId::new(CommittedLeaderId::new(3, 7), index);
        let transaction = Transaction((0..=255).cycle().take(100_000).collect::<Vec<u8>>().into());
        let payloads = [EntryPayload::Blank, EntryPayload::Normal(transaction)];
        let entries = payloads.into_iter().zip(1..).map(|(payload, index)| Entry { log_id: id(index), payload });
        let request = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(3, 7),
            prev_log_id: Some(id(0)),
            entries: entries.collect(),
            leader_commit: None,
        };
        let [json, packed] = [0, 1].map(|level| Codec::for_schema_version(level).encode(&request).unwrap());
        assert!(packed.len() < 100_500 && json.len() > 130_000, "{} {}", packed.len(), json.len());
        for bytes in [json, packed] {
            let read: AppendEntriesRequest<TypeConfig> = decode(&bytes).unwrap();
            assert_eq!(
                (read.vote, read.prev_log_id, &read.entries),
                (request.vote, request.prev_log_id, &request.entries)
            );
            assert!(super::decode::<AppendEntriesRequest<TypeConfig>>(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
