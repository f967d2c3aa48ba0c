//! Runs the steps of volume moves, backups and restores on this node, one at a time for each operation.
//!
//! A step from a deposed leader can arrive at any time. It waits for the operation's current step. Depending on the state on disk, it then
//! repeats earlier work, does nothing, or is rejected.

pub(super) mod own_disk;
pub(super) mod probe;
mod report;
mod steps;
mod storage;
pub(super) mod task_data;
mod transfer;
mod verify;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use skep_cluster_api::{CheckReport, VolumeAction, VolumeOperation, VolumeStep, VolumeStepResult};
use skep_cluster_model::executor::{
    Duplex, ExecutorError, FoundVolume, ReportVolumesRequest, VolumeHost, VolumeSource,
};
use skep_common::error::{Error, chain_of};
use skep_runtime::OperationEnd;
use skep_volumes::{Access, Pass, Progress};
use tokio_util::sync::CancellationToken;

use self::steps::Step;
use self::transfer::Offer;
use super::{ExecutorState, from_runtime_error, run_on_own_thread};

/// How long a volume move waits for image pulls before it leaves the pull to the task.
const PULL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a node that is leaving the swarm waits for the cancelled steps of volume operations to finish.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the swarm's volume moves, backups and restores on this node's volumes.
pub(super) struct NodeVolumes {
    machine: Arc<ExecutorState>,
    operations: Mutex<HashMap<String, Arc<ActiveOperation>>>,
}

/// The in-memory state of a volume move, backup or restore on this node. It exists while a step is running or while another node is allowed
/// to copy the volumes.
#[derive(Default)]
struct ActiveOperation {
    /// Serializes the steps of a volume operation. Held until a step's last thread has finished, which can be after its future was dropped.
    step_lock: Arc<tokio::sync::Mutex<()>>,
    ended: CancellationToken,
    offer: Mutex<Option<Offer>>,
}

impl ActiveOperation {
    fn lock_offer(&self) -> MutexGuard<'_, Option<Offer>> {
        self.offer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Cancels the operation's steps and transfers.
    fn cancel(&self) {
        self.ended.cancel();
        *self.lock_offer() = None;
    }
}

/// When dropped, cancels the threads that run a step of a volume operation or a volume transfer.
struct CancelOnDrop(Progress);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancelled.store(true, Ordering::Relaxed);
    }
}

/// Converts an error for a volume step. A file error is fatal here, although it is not for a task, because retrying on a full disk would
/// keep the tasks stopped.
fn to_step_error(error: Error) -> ExecutorError {
    match error.kind().is_retryable() {
        true => ExecutorError::Temporary(chain_of(&error)),
        false => ExecutorError::Fatal(chain_of(&error)),
    }
}

impl NodeVolumes {
    pub(super) fn new(executor_state: Arc<ExecutorState>) -> Self {
        let volumes = executor_state.runtime.volumes();
        volumes.reserve_space();
        // If the thread cannot be spawned, the leftovers are removed when the next operation ends.
        std::thread::Builder::new()
            .name("volume-cleanup".to_owned())
            .spawn(move || volumes.remove_operation_leftovers())
            .ok();
        Self { machine: executor_state, operations: Mutex::default() }
    }

    /// Cancels and releases every volume operation, because this node is leaving the swarm. Failures are logged.
    pub(super) async fn release_all(&self) {
        let active_operations = self.lock_operations().clone();
        active_operations.values().for_each(|operation| operation.cancel());
        let step_locks = join_all(active_operations.values().map(|operation| operation.step_lock.lock()));
        // Wait for running volume operation steps to finish, but continue after a timeout. This is safe because ending an operation writes
        // a tombstone, which prevents a stuck step from later locking or installing a volume.
        let _step_lock_guards = tokio::time::timeout(LEAVE_TIMEOUT, step_locks).await;
        let (volumes, active_ids) = (self.machine.runtime.volumes(), Vec::from_iter(active_operations.keys().cloned()));
        let release_task = run_on_own_thread(move || {
            let mut ids = volumes.unfinished_operations().map_err(from_runtime_error)?;
            ids.extend(active_ids);
            let release_results: Vec<_> =
                ids.iter().map(|id| volumes.operation(id)?.end(OperationEnd::Release)).collect();
            release_results.into_iter().try_for_each(|result| result.map(drop)).map_err(from_runtime_error)
        });
        if let Err(error) = release_task.await {
            tracing::warn!(%error, "cannot release all volumes; use `skep volume unlock` on those that stay locked");
        }
    }

    fn lock_operations(&self) -> MutexGuard<'_, HashMap<String, Arc<ActiveOperation>>> {
        let mut operations = self.operations.lock().unwrap_or_else(PoisonError::into_inner);
        operations.retain(|_, operation| Arc::strong_count(operation) > 1 || operation.lock_offer().is_some());
        operations
    }

    /// Returns the shared state of the volume operation `id`, creating it if needed. An empty `id`, as in a volume probe, gets fresh state
    /// with a separate lock, so such requests run concurrently.
    fn active_operation(&self, id: &str) -> Arc<ActiveOperation> {
        if id.is_empty() {
            Arc::default()
        } else {
            Arc::clone(self.lock_operations().entry(id.to_owned()).or_default())
        }
    }

    /// Starts a step of a volume operation, after waiting for that operation's previous step to finish.
    async fn begin_step(
        &self,
        active_operation: &Arc<ActiveOperation>,
        request: &VolumeStep,
        progress: &Progress,
    ) -> Arc<Step> {
        let step_guard = Arc::clone(&active_operation.step_lock).lock_owned().await;
        let repository = request.repository.clone().unwrap_or_default();
        let operation: VolumeOperation = request.operation.clone().unwrap_or_default();
        Arc::new(Step {
            runtime: self.machine.runtime.clone(),
            policy: operation.backup.clone().unwrap_or_default(),
            operation,
            details: request.details.clone().unwrap_or_default(),
            writer: request.writer.clone(),
            is_read_only: request.is_read_only,
            access: Access { url: repository.url, password: repository.password, credentials: repository.credentials },
            progress: progress.clone(),
            has_restore_failed: Arc::default(),
            _guard: step_guard,
            active: Arc::clone(active_operation),
        })
    }

    async fn execute(
        &self,
        step: &Arc<Step>,
        request: &VolumeStep,
        volume_source: &dyn VolumeSource,
    ) -> Result<VolumeStepResult, ExecutorError> {
        let step_fn = match request.action() {
            VolumeAction::Probe => {
                let request = request.clone();
                return step.run_on_thread(move |step| probe::run(&step.runtime, &request)).await;
            }
            VolumeAction::Offer => Step::offer,
            VolumeAction::Lock => Step::lock,
            VolumeAction::Install => Step::install,
            VolumeAction::Stage => Step::stage,
            VolumeAction::BackUp => Step::back_up,
            VolumeAction::Download => {
                return request_check_if_unreadable(step, step.run_on_thread(Step::download).await);
            }
            VolumeAction::OpenRepository => Step::open_repository,
            VolumeAction::ListSnapshots => Step::list_snapshots,
            VolumeAction::RemoveSnapshots => {
                let snapshot_removal = request.removal.clone().unwrap_or_default();
                return step.run_on_thread(move |step| step.remove_snapshots(&snapshot_removal)).await;
            }
            VolumeAction::Prune => Step::prune,
            VolumeAction::Check => Step::check,
            VolumeAction::Verify => {
                return request_check_if_unreadable(step, verify::run(&self.machine, step, request).await);
            }
            VolumeAction::BackUpSwarm => return step.back_up_swarm().await,
            VolumeAction::Receive => {
                let pull_future = async {
                    if matches!(step.pass(), Pass::Live) {
                        tokio::time::timeout(PULL_TIMEOUT, self.pull_images(request)).await.ok();
                    }
                    Ok(())
                };
                tokio::try_join!(transfer::receive_volumes(step, volume_source), pull_future)?;
                return Ok(VolumeStepResult::default());
            }
            _ => {
                let action = request.action;
                return Err(ExecutorError::Fatal(format!(
                    "this node does not support volume action {action}: upgrade it"
                )));
            }
        };
        step.run_on_thread(step_fn).await
    }

    async fn pull_images(&self, request: &VolumeStep) {
        for (image, registry_auth) in &request.images {
            if let Err(error) = self.machine.pulls.ensure_image(image, registry_auth).await {
                tracing::warn!(image, %error, "cannot pull the image ahead of a volume move");
            }
        }
    }
}

/// Makes the leader check the repository if a step has failed for good while it restored a snapshot.
fn request_check_if_unreadable(
    step: &Step,
    result: Result<VolumeStepResult, ExecutorError>,
) -> Result<VolumeStepResult, ExecutorError> {
    match result {
        Err(ExecutorError::Fatal(error)) if step.has_restore_failed.load(Ordering::Relaxed) => {
            Ok(VolumeStepResult { error, check: Some(CheckReport::default()), ..VolumeStepResult::default() })
        }
        result => result,
    }
}

fn to_operation_end(action: VolumeAction) -> Option<OperationEnd> {
    match action {
        VolumeAction::Release => Some(OperationEnd::Release),
        VolumeAction::DeleteSource => Some(OperationEnd::DeleteSource),
        VolumeAction::KeepSource => Some(OperationEnd::KeepSource),
        VolumeAction::Discard => Some(OperationEnd::Discard),
        _ => None,
    }
}

#[async_trait]
impl VolumeHost for NodeVolumes {
    async fn run_step(
        &self,
        request: VolumeStep,
        source: Arc<dyn VolumeSource>,
        bytes: Arc<AtomicU64>,
    ) -> Result<VolumeStepResult, ExecutorError> {
        let id = request.operation.as_ref().map_or("", |operation| operation.id.as_str());
        let active_operation = self.active_operation(id);
        let progress = CancelOnDrop(Progress { bytes, cancelled: Arc::default() });
        if let Some(operation_end) = to_operation_end(request.action()) {
            let operation = self.machine.runtime.volumes().operation(id).map_err(from_runtime_error)?;
            active_operation.cancel();
            let volume_step = self.begin_step(&active_operation, &request, &progress.0).await;
            // A failure to end the operation is always retryable, because a volume may still be locked.
            let end_result =
                volume_step.run_on_thread(move |volume_step| volume_step.end(&operation, operation_end)).await;
            return end_result.map_err(|error| ExecutorError::Temporary(error.to_string()));
        }
        let step_future = async {
            let executor_state = Arc::clone(&self.machine);
            run_on_own_thread(move || executor_state.run_if_still_in_swarm(|| Ok(()))).await?;
            let volume_step = self.begin_step(&active_operation, &request, &progress.0).await;
            self.execute(&volume_step, &request, source.as_ref()).await
        };
        tokio::select! {
            biased;
            () = active_operation.ended.cancelled() => Err(ExecutorError::Fatal(format!("volume operation {id} has ended on this node"))),
            result = step_future => result,
        }
    }

    async fn open_transfer(
        &self,
        operation_id: &str,
        volume: &str,
        caller_node: &str,
    ) -> Result<Box<dyn Duplex>, ExecutorError> {
        let active_operation = self.active_operation(operation_id);
        transfer::start_sending(self.machine.runtime.volumes(), &active_operation, operation_id, volume, caller_node)
            .await
    }

    async fn report_volumes(
        &self,
        request: ReportVolumesRequest,
    ) -> Result<BTreeMap<String, FoundVolume>, ExecutorError> {
        let state = Arc::clone(&self.machine);
        let report =
            move || state.run_if_still_in_swarm(|| report::report(&state.runtime, &request).map_err(to_step_error));
        run_on_own_thread(report).await
    }
}

#[cfg(test)]
mod tests;
