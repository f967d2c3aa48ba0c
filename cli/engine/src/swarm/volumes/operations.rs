//! Starts, follows and cancels moves, backups and restores.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde::Serialize;
use skep_cluster_api::{
    ListNodesRequest, ListVolumesRequest, OperationDetails, OperationPurpose, OperationRequest, StartOperationRequest,
    VolumeOperation, VolumePhase,
};
use skep_common::ErrorKind;

use super::health::problems_by_operation;
use crate::client::Swarm;
use crate::filters::Filters;
use crate::reconnect::retry_request;
use crate::time::timestamp;
use crate::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a client waits for the nodes to clean up after a volume operation has ended.
const CLEANUP_WAIT: Duration = Duration::from_secs(10);

/// A move, backup, restore, check, verification or prune.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Operation {
    /// The operation's ID.
    pub id: String,
    /// `move`, `backup`, `restore`, `swarm backup`, `check`, `verify` or `prune`.
    pub kind: String,
    /// The names of the operation's volumes, separated by commas.
    pub volume: String,
    /// Where the data comes from: a host name, or the backup target of a restore or a verification.
    pub node: String,
    /// Where the data goes: a host name, or a backup target.
    pub destination: String,
    /// The operation's phase: `scheduled`, `copying`, `stopping`, `finalizing`, `verifying`, `uploading`, `complete` or `failed`.
    pub state: String,
    /// The volume operation's error message and informational notes, combined for display.
    pub message: String,
    /// Bytes processed.
    pub bytes: u64,
    /// When the operation is due, started or ended, depending on its state.
    pub time: Timestamp,
    /// The snapshot that the operation has saved or restored.
    pub snapshot: String,
    /// Whether the operation's message explains why a backup currently counts as failed: the backup, a check, a verification or a prune has
    /// failed, or the backup cannot run.
    pub is_failed_backup: bool,
}

/// The result of a finished volume operation, such as a move, backup or restore.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The operation's final state.
    pub operation: Operation,
    /// The operation's snapshots, report and output.
    pub details: OperationDetails,
    /// Whether the operation ended without failing.
    pub is_complete: bool,
}

impl Outcome {
    /// Returns an error if the volume operation failed.
    ///
    /// # Errors
    /// The operation has failed.
    pub fn check(&self) -> Result<()> {
        let Operation { kind, message, .. } = &self.operation;
        let operation_name = if kind == OperationPurpose::Verify.name() { "verification" } else { kind };
        if self.is_complete { Ok(()) } else { Err(Error::conflict(format!("the {operation_name} failed: {message}"))) }
    }
}

impl Swarm {
    /// Queues a move, backup or restore. Returns the IDs: a backup has one operation for each replica's volume.
    ///
    /// # Errors
    /// The managers refuse the request.
    pub async fn start_volume_operation(&self, mut request: StartOperationRequest) -> Result<Vec<String>> {
        let needs_source = request.from.is_empty();
        let error = match self.client().start_operation(request.clone()).await {
            Err(error) if error.kind() == ErrorKind::NotFound && needs_source => error,
            start_result => return Ok(start_result?.ids),
        };
        // The managers know only the volumes that tasks have used.
        let mut filters = Filters::default();
        filters.set("name", &request.volume);
        let mut nodes = self.volume_usage_of_all_nodes(&filters).await?;
        nodes.retain(|node| node.result.iter().flatten().any(|volume| volume.name == request.volume));
        match nodes.as_slice() {
            [] => return Err(error.into()),
            [node] => request.from.clone_from(&node.node_id),
            _ => {
                let names = nodes.iter().map(|node| node.hostname.as_str()).collect::<Vec<_>>().join(", ");
                return Err(Error::bad_argument(format!(
                    "the volume exists on several nodes ({names}): choose one with --from"
                )));
            }
        }
        Ok(self.client().start_operation(request).await?.ids)
    }

    /// Waits for a volume operation to end, across leader changes, and returns it with its details, also if it has failed. Until then, calls
    /// `on_progress` with each change.
    ///
    /// # Errors
    /// The managers stay unreachable.
    pub async fn wait_for_volume_operation(
        &self,
        id: &str,
        mut on_progress: impl FnMut(&Operation),
    ) -> Result<Outcome> {
        let hostnames = self.hostnames_by_id().await?;
        let (mut last_reported, mut ended_at) = (Operation::default(), None);
        let fetch_operation = || self.client().get_operation(OperationRequest { r#ref: id.to_owned() });
        loop {
            let stored_operation = match fetch_operation().await {
                Err(error) if error.is_retryable() => retry_request(error, fetch_operation).await,
                fetch_result => fetch_result,
            };
            let stored_operation = stored_operation
                .map_err(|error| Error::from(error).because("the operation may still run: see `skep volume ps`"))?;
            let operation = describe_operation(&stored_operation, &hostnames);
            if !stored_operation.has_ended() {
                if operation != last_reported {
                    on_progress(&operation);
                    last_reported = operation;
                }
            } else if stored_operation.cleanup_nodes.is_empty()
                || ended_at.get_or_insert_with(Instant::now).elapsed() > CLEANUP_WAIT
            {
                let details = self.fetch_operation_details(id).await?;
                return Ok(Outcome {
                    operation,
                    details,
                    is_complete: stored_operation.phase() == VolumePhase::Complete,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn fetch_operation_details(&self, id: &str) -> Result<OperationDetails> {
        let fetch_details = || self.client().describe_operation(OperationRequest { r#ref: id.to_owned() });
        let response = match fetch_details().await {
            Err(error) if error.is_retryable() => retry_request(error, fetch_details).await,
            response => response,
        };
        Ok(response?.details.unwrap_or_default())
    }

    /// Cancels an operation, given its ID or its volume. Returns its ID.
    ///
    /// # Errors
    /// The operation does not exist, or can no longer be cancelled.
    pub async fn cancel_volume_operation(&self, reference: &str) -> Result<String> {
        Ok(self.client().cancel_operation(OperationRequest { r#ref: reference.to_owned() }).await?.id)
    }

    /// Scheduled, running and recent operations, the latest first.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn list_volume_operations(&self) -> Result<Vec<Operation>> {
        let volume_listing = self.client().list_volumes(ListVolumesRequest {}).await?;
        if volume_listing.operations.is_empty() {
            return Ok(Vec::new());
        }
        let (hostnames, problems) = (self.hostnames_by_id().await?, problems_by_operation(&volume_listing));
        let describe_with_problem = |stored_operation: &VolumeOperation| {
            let mut operation = describe_operation(stored_operation, &hostnames);
            if let Some(&problem) = problems.get(&*stored_operation.id) {
                operation.is_failed_backup = true;
                if stored_operation.phase() != VolumePhase::Failed || !problem.ends_with(&stored_operation.error) {
                    problem.clone_into(&mut operation.message);
                }
            }
            operation
        };
        let mut operations: Vec<Operation> = volume_listing.operations.iter().map(describe_with_problem).collect();
        operations.sort_by_key(|operation| std::cmp::Reverse(operation.time));
        Ok(operations)
    }

    async fn hostnames_by_id(&self) -> Result<BTreeMap<String, String>> {
        let nodes = self.client().list_nodes(ListNodesRequest::default()).await?.nodes;
        Ok(nodes.into_iter().filter_map(|node| Some((node.id, node.description?.hostname))).collect())
    }
}

fn describe_operation(operation: &VolumeOperation, hostnames: &BTreeMap<String, String>) -> Operation {
    let hostname_of = |id: &String| hostnames.get(id).unwrap_or(id).clone();
    let (node, destination) = match operation.target() {
        "" => (hostname_of(&operation.source), hostname_of(&operation.destination)),
        target if operation.purpose() == OperationPurpose::Verify => {
            (target.to_owned(), hostname_of(&operation.source))
        }
        target if operation.destination.is_empty() => (hostname_of(&operation.source), target.to_owned()),
        target => (target.to_owned(), hostname_of(&operation.destination)),
    };
    let pending_cleanup_notes = operation
        .cleanup_nodes
        .iter()
        .filter(|_| operation.has_ended())
        .map(|id| format!("{} has yet to clean up", hostname_of(id)));
    let mut messages: Vec<String> =
        [operation.error.clone(), operation.note.clone()].into_iter().chain(pending_cleanup_notes).collect();
    messages.retain(|message| !message.is_empty());
    Operation {
        id: operation.id.clone(),
        kind: operation.kind_name().to_owned(),
        volume: operation.volumes.join(","),
        node,
        destination,
        state: match operation.purpose() {
            OperationPurpose::Check | OperationPurpose::Verify if operation.is_running() => "verifying".to_owned(),
            _ => operation.phase_name(),
        },
        message: messages.join("; "),
        bytes: operation.bytes,
        time: [operation.ended_ns, operation.started_ns, operation.due_ns]
            .into_iter()
            .find_map(timestamp)
            .unwrap_or_default(),
        snapshot: operation.snapshot_id.clone(),
        is_failed_backup: false,
    }
}
