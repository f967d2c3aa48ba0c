//! The interface through which a manager replaces a node's binary and restarts its agent.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use skep_cluster_api::BinaryStatus;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::ExecutorError;

/// The metadata of a `GetBinary` response that tells one agent process from the next.
pub const AGENT_PID_KEY: &str = "skep-agent-pid";
/// The metadata of a `GetBinary` response with the rollback state.
const ROLLBACK_KEY: &str = "skep-rollback-bin";

/// Whether a node returns to its old binary when a new agent fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rollback {
    /// The node can roll back, and no upgrade is in progress.
    Available,
    /// An upgrade of the node's skep binary is in progress, and the node can still roll back to the previous binary.
    Armed,
    /// The last upgrade was rolled back, for this reason.
    Performed(String),
}

impl Rollback {
    /// The gRPC metadata key of a `RestartAgent` request whose value is the time, in milliseconds, within which the new agent must connect.
    pub const LIMIT_KEY: &str = "skep-rollback-after";

    pub fn write_to(&self, metadata: &mut MetadataMap) {
        let metadata_value = match self {
            Self::Available => "available",
            Self::Armed => "armed",
            Self::Performed(reason) => &format!("performed {reason}"),
        };
        metadata.insert_bin(ROLLBACK_KEY, MetadataValue::from_bytes(metadata_value.as_bytes()));
    }

    pub fn read_from(metadata: &MetadataMap) -> Self {
        let bytes = metadata.get_bin(ROLLBACK_KEY).and_then(|value| value.to_bytes().ok()).unwrap_or_default();
        match &*String::from_utf8_lossy(&bytes) {
            "armed" => Self::Armed,
            metadata_value => metadata_value
                .strip_prefix("performed ")
                .map_or(Self::Available, |reason| Self::Performed(reason.to_owned())),
        }
    }
}

/// The binary of a node's agent.
#[async_trait]
pub trait Upgrader: Send + Sync + 'static {
    /// Which binary runs and which is installed. The caller fills in [`BinaryStatus::is_connected`].
    ///
    /// # Errors
    /// The running or the installed binary cannot be read.
    async fn status(&self) -> Result<BinaryStatus, ExecutorError>;

    /// Whether the installed file is no longer the running one. Called at every heartbeat.
    fn is_restart_pending(&self) -> bool;

    /// Replaces the installed binary with `content`.
    ///
    /// # Errors
    /// The content does not have this checksum or does not run here, the disk is full, or a package owns the file. The installed
    /// binary is unchanged then.
    async fn install(&self, sha256: &str, content: BoxStream<'static, Bytes>) -> Result<(), ExecutorError>;

    /// Makes the agent stop and execute the installed binary. If the new agent does not connect within `limit`, the node returns to the
    /// binary that runs now.
    ///
    /// # Errors
    /// The installed binary does not run here. The agent keeps running then.
    async fn restart(&self, limit: Duration) -> Result<(), ExecutorError>;

    /// The state of the automatic rollback to the previous binary.
    ///
    /// # Errors
    /// The rollback state cannot be read.
    async fn rollback(&self) -> Result<Rollback, ExecutorError>;
}
