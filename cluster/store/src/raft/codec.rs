//! Serialization of openraft's types, for the log and for requests: MessagePack, with transactions as raw bytes.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// # Errors
/// If the value cannot be encoded.
pub(super) fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec_named(value).map_err(io::Error::other)
}

/// # Errors
/// If the data is damaged or has a different type.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    crate::migrate::raft_json(bytes).unwrap_or_else(|| rmp_serde::from_slice(bytes).map_err(io::Error::other))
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
        let packed = encode(&request).unwrap();
        assert!(packed.len() < 100_500, "{}", packed.len());
        let mut json = serde_json::to_value(&request).unwrap();
        let bytes = Vec::from_iter((0..=255).cycle().take(100_000));
        json["entries"][1]["payload"]["Normal"] =
            base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes).into();
        for bytes in [json.to_string().into_bytes(), packed] {
            let read: AppendEntriesRequest<TypeConfig> = decode(&bytes).unwrap();
            assert_eq!(
                (read.vote, read.prev_log_id, &read.entries),
                (request.vote, request.prev_log_id, &request.entries)
            );
            assert!(super::decode::<AppendEntriesRequest<TypeConfig>>(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
