//! What each step of a volume operation does on this node.

use std::sync::Arc;

use futures::TryStreamExt;
use skep_cluster::api::{self, BackupPolicy, SaveSnapshotRequest, VolumePhase, VolumeStepResult};
use skep_cluster::client::Client;
use skep_cluster::executor::ExecutorError;
use skep_cluster::{backup, node};
use skep_runtime::{OperationEnd, Runtime, VolumeOperation};
use skep_volumes::{Access, Pass, Progress, Snapshot};
use tokio::sync::OwnedMutexGuard;

use super::transfer::Offer;
use super::{ActiveOperation, to_step_error};
use crate::error::{Error, Result, chain_of};
use crate::executor::run_on_own_thread;
use crate::volume_data::backup::Backup;
use crate::volume_data::hooks::HookTarget;
use crate::volume_data::repository::RepositoryClient;
use crate::volume_data::restore::Destination;
use crate::volume_data::snapshots::{SnapshotIdentity, SnapshotQuery, clock_note, to_api_snapshot};
use crate::volume_data::swarm_state::SwarmState;

/// A step in progress. No other step of its operation runs while this exists.
pub(super) struct Step {
    pub(super) runtime: Runtime,
    pub(super) operation: api::VolumeOperation,
    pub(super) policy: BackupPolicy,
    pub(super) access: Access,
    pub(super) progress: Progress,
    pub(super) _guard: OwnedMutexGuard<()>,
    pub(super) active: Arc<ActiveOperation>,
}

impl Step {
    /// Runs `work` on a thread that keeps the step alive, even if the future is dropped.
    pub(super) async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T, ExecutorError> {
        let step = Arc::clone(self);
        run_on_own_thread(move || work(&step).map_err(to_step_error)).await
    }

    pub(super) fn pass(&self) -> Pass {
        if self.operation.phase() == VolumePhase::Finalizing { Pass::Final } else { Pass::Live }
    }

    /// The operation's state on this node. Fails if it has ended.
    pub(super) fn open_operation(&self) -> Result<VolumeOperation> {
        let operation = self.runtime.volumes().operation(&self.operation.id)?;
        operation.check_not_ended()?;
        Ok(operation)
    }

    pub(super) fn probe(&self) -> Result<VolumeStepResult> {
        let mut result = VolumeStepResult::default();
        for name in &self.operation.volumes {
            match self.runtime.volumes().get(name) {
                Err(error) if error.is_not_found() => {}
                volume => result.volumes.push(volume?.name),
            }
        }
        Ok(result)
    }

    pub(super) fn offer(&self) -> Result<VolumeStepResult> {
        let operation = self.open_operation()?;
        self.operation.volumes.iter().try_for_each(|name| operation.check_movable(name))?;
        let mut offer = self.active.lock_offer();
        if !self.active.ended.is_cancelled() {
            offer.get_or_insert_with(Offer::default).allow(&self.operation);
        }
        Ok(VolumeStepResult::default())
    }

    pub(super) fn lock(&self) -> Result<VolumeStepResult> {
        let operation = self.open_operation()?;
        self.operation.volumes.iter().try_for_each(|name| operation.lock(name))?;
        Ok(VolumeStepResult::default())
    }

    pub(super) fn install(&self) -> Result<VolumeStepResult> {
        let operation = self.open_operation()?;
        let mut notes = Vec::new();
        for name in &self.operation.volumes {
            notes
                .extend(Destination::new(self.runtime.volumes(), &operation, name, self.operation.replace)?.install()?);
        }
        Ok(VolumeStepResult { note: notes.join("; "), ..VolumeStepResult::default() })
    }

    pub(super) fn end(&self, operation: &VolumeOperation, end: OperationEnd) -> Result<VolumeStepResult> {
        let mut notes = Vec::new();
        if !self.policy.post_hook.is_empty() {
            // First, because the copy may have filled the disk on which the hook's task has to start.
            self.operation.volumes.iter().try_for_each(|name| operation.staging(name)?.remove())?;
            let hook = self.backup(operation).and_then(|backup| backup.run_post_hook_if_due());
            notes.extend(hook.err().map(|error| chain_of(&error)));
        }
        notes.extend(operation.end(end)?.iter().map(|name| format!("the source is kept as volume {name}")));
        self.runtime.volumes().remove_operation_leftovers();
        Ok(VolumeStepResult { note: notes.join("; "), ..VolumeStepResult::default() })
    }

    pub(super) fn stage(&self) -> Result<VolumeStepResult> {
        self.backup(&self.open_operation()?)?.stage(self.pass())?;
        Ok(VolumeStepResult::default())
    }

    pub(super) fn back_up(&self) -> Result<VolumeStepResult> {
        let operation = self.open_operation()?;
        let backup = self.backup(&operation)?;
        let identity =
            SnapshotIdentity::for_volume(backup.volume, &self.operation.series, &self.policy, &self.operation.id);
        backup.save(&mut self.repository()?, &identity).map(to_backup_result)
    }

    pub(super) fn download(&self) -> Result<VolumeStepResult> {
        let (operation, name) = (self.open_operation()?, self.only_volume()?);
        let api::VolumeOperation { snapshot, snapshot_volume, snapshot_host, series, replace, .. } = &self.operation;
        let volume = Some(if snapshot_volume.is_empty() { name } else { snapshot_volume });
        let query = SnapshotQuery { volume, at: snapshot, host: snapshot_host, series };
        let destination = Destination::new(self.runtime.volumes(), &operation, name, *replace)?;
        Ok(to_snapshots_result(destination.download(&self.access, &query, &self.progress)?.as_slice()))
    }

    pub(super) fn open_repository(&self) -> Result<VolumeStepResult> {
        RepositoryClient::open_or_create(&self.access, &self.progress)?;
        Ok(VolumeStepResult::default())
    }

    pub(super) fn list_snapshots(&self) -> Result<VolumeStepResult> {
        Ok(to_snapshots_result(&self.repository()?.snapshots()?))
    }

    pub(super) fn prune(&self) -> Result<VolumeStepResult> {
        self.repository()?.prune()?;
        Ok(VolumeStepResult::default())
    }

    pub(super) async fn back_up_swarm(self: &Arc<Self>) -> Result<VolumeStepResult, ExecutorError> {
        let state = self.read_swarm_state().await.map_err(to_step_error)?;
        let save = move |step: &Self| {
            state.save(&step.runtime.volumes(), &mut step.repository()?, &step.policy, &step.operation.id)
        };
        self.run_blocking(save).await.map(to_backup_result)
    }

    async fn read_swarm_state(&self) -> Result<SwarmState> {
        let client = Client::connect(&node::socket_path(&self.runtime.roots().run_root)).await?;
        let key = backup::new_key();
        let parts = client.save_snapshot(SaveSnapshotRequest { key: key.clone() }).await?;
        let content = parts.map_ok(|part| part.data).try_concat().await?;
        crate::blocking::run_blocking(move || {
            // Verifies that it can be restored.
            backup::describe(&content, Some(&key))?;
            Ok(SwarmState { content, key })
        })
        .await
    }

    fn repository(&self) -> Result<RepositoryClient> {
        RepositoryClient::open(&self.access, &self.progress)
    }

    fn backup<'a>(&'a self, operation: &'a VolumeOperation) -> Result<Backup<'a>> {
        Ok(Backup {
            runtime: &self.runtime,
            operation,
            volume: self.only_volume()?,
            policy: &self.policy,
            hook_target: HookTarget::Service(&self.operation.service),
            progress: &self.progress,
        })
    }

    fn only_volume(&self) -> Result<&str> {
        match self.operation.volumes.as_slice() {
            [name] => Ok(name),
            names => Err(Error::bad_argument(format!("a backup or restore needs one volume, not {}", names.len()))),
        }
    }
}

fn to_snapshots_result(snapshots: &[Snapshot]) -> VolumeStepResult {
    VolumeStepResult { snapshots: snapshots.iter().map(to_api_snapshot).collect(), ..VolumeStepResult::default() }
}

fn to_backup_result((snapshot, forgotten): (Snapshot, u64)) -> VolumeStepResult {
    VolumeStepResult { forgotten, note: clock_note(&snapshot), ..to_snapshots_result(&[snapshot]) }
}
