//! The interface through which a manager replaces a node's binary and restarts its agent.

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;

use super::ExecutorError;
use crate::api::BinaryStatus;

/// The binary of a node's agent.
#[async_trait]
pub trait Upgrader: Send + Sync + 'static {
    /// Which binary runs and which is installed. The caller fills in [`BinaryStatus::is_connected`].
    ///
    /// # Errors
    /// One of them cannot be read.
    async fn status(&self) -> Result<BinaryStatus, ExecutorError>;

    /// Whether the installed file is no longer the running one. Called at every heartbeat.
    fn is_restart_pending(&self) -> bool;

    /// Replaces the installed binary with `content`.
    ///
    /// # Errors
    /// The content does not have this checksum or does not run here, the disk is full, or a package owns the file. The installed
    /// binary is unchanged then.
    async fn install(&self, sha256: &str, content: BoxStream<'static, Bytes>) -> Result<(), ExecutorError>;

    /// Has the agent stop and execute the installed binary.
    ///
    /// # Errors
    /// The installed binary does not run here. The agent keeps running then.
    async fn restart(&self) -> Result<(), ExecutorError>;
}
