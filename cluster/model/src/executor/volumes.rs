//! The executor's interface for the node's side of volume moves, backups and restores.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use async_trait::async_trait;
use skep_cluster_api::{FoundVolume, ReportVolumesRequest, VolumeStep, VolumeStepResult};

use super::{Duplex, ExecutorError};

/// A node's volumes.
#[async_trait]
pub trait VolumeHost: Send + Sync + 'static {
    /// Runs one idempotent step of a volume move, backup or restore, and counts the processed bytes in `progress`. Dropping the future
    /// cancels the step.
    ///
    /// # Errors
    /// [`ExecutorError::Temporary`] makes the leader repeat the steps of the phase. Any other error fails the operation.
    async fn run_step(
        &self,
        step: VolumeStep,
        source: Arc<dyn VolumeSource>,
        progress: Arc<AtomicU64>,
    ) -> Result<VolumeStepResult, ExecutorError>;

    /// Starts sending a volume to the node `caller_node`. Dropping the stream ends the transfer.
    ///
    /// # Errors
    /// Fails if this agent has not offered `volume` to `caller_node` in an `Offer` step of the volume operation, or if the operation has
    /// already ended on this node.
    async fn open_transfer(
        &self,
        operation_id: &str,
        volume: &str,
        caller_node: &str,
    ) -> Result<Box<dyn Duplex>, ExecutorError>;

    /// Lists the node's volumes by name and the requested directories by path, after storing which ones a prune must keep if that has changed.
    ///
    /// # Errors
    /// The volumes cannot be listed. The leader then treats them as unknown.
    async fn report_volumes(&self, _: ReportVolumesRequest) -> Result<BTreeMap<String, FoundVolume>, ExecutorError> {
        Err(ExecutorError::Fatal("this executor does not list its volumes".to_owned()))
    }
}

/// The source node of a volume move.
#[async_trait]
pub trait VolumeSource: Send + Sync + 'static {
    /// Opens a stream for transferring the volume from the source node, which accepts it with [`VolumeHost::open_transfer`]. If the
    /// connection breaks, reads return end of file.
    ///
    /// # Errors
    /// The node is unreachable, or refuses.
    async fn connect(&self, volume: &str) -> Result<Box<dyn Duplex>, ExecutorError>;
}
