//! The openraft type configuration: member ID, node, log entry payload and apply result.

use std::io::Cursor;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ApplyError;

/// A Raft member ID: random and never reused.
pub(crate) type RaftId = u64;

openraft::declare_raft_types!(
    /// The openraft type configuration with skep's member ID, node and log entry types.
    pub(crate) TypeConfig:
        D = Transaction,
        R = Outcome,
        NodeId = RaftId,
        Node = Node,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = openraft::TokioRuntime,
);

/// An encoded `StoreTransaction`. It stays encoded on its way through log and network.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Transaction(pub Bytes);

impl Serialize for Transaction {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Transaction {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = match deserializer.is_human_readable() {
            true => crate::migrate::raft_json_transaction(deserializer)?,
            false => serde_bytes::ByteBuf::deserialize(deserializer)?.into_vec(),
        };
        Ok(Self(bytes.into()))
    }
}

/// The result of applying an entry. It is returned only to the local proposer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The version of the resulting view.
    #[serde(skip)]
    pub version: u64,
    /// Why the transaction was not applied.
    #[serde(skip)]
    pub refused: Option<ApplyError>,
}

/// A manager's entry in the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Node {
    /// The member's node ID.
    pub node_id: String,
    /// The member's address, as `HOST:PORT`.
    pub addr: String,
}

impl std::fmt::Display for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}", self.node_id, self.addr)
    }
}
