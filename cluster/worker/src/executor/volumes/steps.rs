//! What each step of a volume operation does on this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures::TryStreamExt;
use skep_cluster_api::{
    self as api, BackupPolicy, BackupWriter, CatalogEntry, DataIdentity, OperationDetails, SaveSnapshotRequest,
    VolumePhase, VolumeStepResult,
};
use skep_cluster_model::catalog::{BackupRequest, Selection, Snapshot};
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_store::backup;
use skep_cluster_transport::client::{Client, socket_path};
use skep_common::error::{Error, Result, chain_of};
use skep_runtime::{OperationEnd, Runtime, VolumeOperation};
use skep_volumes::{Access, Pass, Progress};
use tokio::sync::OwnedMutexGuard;

use super::transfer::Offer;
use super::{ActiveOperation, to_step_error};
use crate::executor::run_on_own_thread;
use crate::volume_data::backup::Backup;
use crate::volume_data::hooks::HookTarget;
use crate::volume_data::repository::{Listing, RepositoryClient};
use crate::volume_data::restore::{self, Destination};
use crate::volume_data::swarm_state::SwarmState;
use crate::volume_data::{identity, now_ns};

/// A running step of a volume operation. No other step of that operation runs while this value exists.
pub(super) struct Step {
    pub(super) runtime: Runtime,
    pub(super) operation: api::VolumeOperation,
    /// Additional parameters of the volume operation.
    pub(super) details: OperationDetails,
    /// Identifies the writer of a backup.
    pub(super) writer: Option<BackupWriter>,
    pub(super) is_read_only: bool,
    pub(super) policy: BackupPolicy,
    pub(super) access: Access,
    pub(super) progress: Progress,
    pub(super) has_restore_failed: Arc<AtomicBool>,
    pub(super) _guard: OwnedMutexGuard<()>,
    pub(super) active: Arc<ActiveOperation>,
}

impl Step {
    /// Runs blocking `work` on a dedicated thread. The thread holds a reference to this `Step`, so the step stays alive until `work`
    /// finishes, even if the returned future is dropped.
    pub(super) async fn run_on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T, ExecutorError> {
        let volume_step = Arc::clone(self);
        run_on_own_thread(move || work(&volume_step).map_err(to_step_error)).await
    }

    pub(super) fn pass(&self) -> Pass {
        if self.operation.phase() == VolumePhase::Finalizing { Pass::Final } else { Pass::Live }
    }

    /// Opens the volume operation's state on this node. Fails if the operation has ended.
    pub(super) fn open_operation(&self) -> Result<VolumeOperation> {
        let operation = self.runtime.volumes().operation(&self.operation.id)?;
        operation.check_not_ended()?;
        Ok(operation)
    }

    pub(super) fn offer(&self) -> Result<VolumeStepResult> {
        let operation = self.open_operation()?;
        self.operation.volumes.iter().try_for_each(|name| operation.check_movable(name))?;
        let mut transfer_offer = self.active.lock_offer();
        if !self.active.ended.is_cancelled() {
            transfer_offer.get_or_insert_with(Offer::default).allow(&self.operation);
        }
        Ok(VolumeStepResult::default())
    }

    pub(super) fn lock(&self) -> Result<VolumeStepResult> {
        let operation = self.open_operation()?;
        self.operation.volumes.iter().try_for_each(|name| operation.lock(name))?;
        Ok(VolumeStepResult::default())
    }

    pub(super) fn install(&self) -> Result<VolumeStepResult> {
        let api::VolumeOperation { volumes: names, replace: replace_existing, .. } = &self.operation;
        let install_notes =
            restore::install(&self.runtime.volumes(), &self.open_operation()?, names, *replace_existing)?;
        Ok(VolumeStepResult {
            note: install_notes.join("; "),
            identities: self.identities()?,
            ..VolumeStepResult::default()
        })
    }

    pub(super) fn end(&self, operation: &VolumeOperation, operation_end: OperationEnd) -> Result<VolumeStepResult> {
        let mut notes = Vec::new();
        if !self.policy.post_hook.is_empty() {
            // Remove the staging volumes first, because they may have filled the disk on which the hook's task has to start.
            self.operation.volumes.iter().try_for_each(|name| operation.staging(name)?.remove())?;
            let hook_result = self.backup(operation).run_post_hook_if_due();
            notes.extend(hook_result.err().map(|error| chain_of(&error)));
        }
        notes.extend(operation.end(operation_end)?.iter().map(|name| format!("the source is kept as volume {name}")));
        self.runtime.volumes().remove_operation_leftovers();
        Ok(VolumeStepResult { note: notes.join("; "), ..VolumeStepResult::default() })
    }

    pub(super) fn stage(&self) -> Result<VolumeStepResult> {
        super::probe::check_not_emptied(&self.runtime, &self.operation.volumes)?;
        self.backup(&self.open_operation()?).stage(self.pass())?;
        Ok(VolumeStepResult::default())
    }

    pub(super) fn back_up(&self) -> Result<VolumeStepResult> {
        super::probe::check_not_emptied(&self.runtime, &self.operation.volumes)?;
        let operation = self.open_operation()?;
        let save_result = self.save(|repository, request| self.backup(&operation).save(repository, request))?;
        Ok(VolumeStepResult { identities: self.identities()?, ..save_result })
    }

    pub(super) fn download(&self) -> Result<VolumeStepResult> {
        let (operation, replace_existing) = (self.open_operation()?, self.operation.replace);
        let (mut entries, mut pending_downloads, mut notes) = (BTreeMap::new(), Vec::new(), Vec::new());
        for name in &self.operation.volumes {
            let destination = Destination::new(self.runtime.volumes(), &operation, name, replace_existing)?;
            if let Some(entry) = destination.downloaded()? {
                entries.insert(name, entry);
            } else {
                destination.staging.check_installable(replace_existing)?;
                pending_downloads.push((name, destination));
            }
        }
        if !pending_downloads.is_empty() {
            let mut repository = self.repository()?;
            let snapshot_listing = repository.list()?;
            for (name, destination) in pending_downloads {
                let restore_item = self.details.items.iter().find(|restore_item| restore_item.volume == *name);
                let restore_item = restore_item.ok_or_else(|| {
                    Error::conflict(format!("no snapshot was chosen for volume {name}: start the restore again"))
                })?;
                entries.insert(name, destination.download(&mut repository, &snapshot_listing.entries, restore_item)?);
            }
            notes.extend(snapshot_listing.note);
        }
        let entries = self.operation.volumes.iter().filter_map(|name| entries.remove(name)).collect();
        Ok(VolumeStepResult { note: notes.join("; "), ..to_entries_result(entries) })
    }

    pub(super) fn open_repository(&self) -> Result<VolumeStepResult> {
        RepositoryClient::open_or_create(&self.access, &self.progress)?;
        Ok(VolumeStepResult::default())
    }

    pub(super) fn list_snapshots(&self) -> Result<VolumeStepResult> {
        let Listing { entries, note } = self.repository()?.list()?;
        Ok(VolumeStepResult { note: note.unwrap_or_default(), ..to_entries_result(entries) })
    }

    pub(super) fn check(&self) -> Result<VolumeStepResult> {
        let mut repository = self.repository()?;
        let check_report = Some(repository.check(self.details.reads_data)?);
        Ok(VolumeStepResult { check: check_report, entries: repository.list()?.entries, ..VolumeStepResult::default() })
    }

    pub(super) fn remove_snapshots(&self, removal: &api::SnapshotRemoval) -> Result<VolumeStepResult> {
        self.repository()?.remove(&self.writer(), removal).map(to_entries_result)
    }

    pub(super) fn prune(&self) -> Result<VolumeStepResult> {
        self.repository()?.prune(self.operation.is_recurring())?;
        Ok(VolumeStepResult::default())
    }

    pub(super) async fn back_up_swarm(self: &Arc<Self>) -> Result<VolumeStepResult, ExecutorError> {
        let swarm_state = self.read_swarm_state().await.map_err(to_step_error)?;
        self.run_on_thread(move |step| {
            step.save(|repository, request| swarm_state.save(&step.runtime.volumes(), repository, request))
        })
        .await
    }

    async fn read_swarm_state(&self) -> Result<SwarmState> {
        let client = Client::connect(&socket_path(&self.runtime.roots().run_root)).await?;
        let nodes = client.list_nodes(api::ListNodesRequest {}).await?.nodes.into_iter();
        let nodes = nodes.filter_map(|node| Some((node.description?.hostname, node.meta?.created_at_ns))).collect();
        let key = backup::new_key();
        let chunks = client.save_snapshot(SaveSnapshotRequest { key: key.clone() }).await?;
        let content = chunks.map_ok(|chunk| chunk.data).try_concat().await?;
        skep_common::blocking::try_blocking(move || {
            // Verify that the snapshot can be restored.
            backup::describe(&content, Some(&key))?;
            Ok(SwarmState { content, key, nodes })
        })
        .await
    }

    pub(super) fn repository(&self) -> Result<RepositoryClient> {
        let mut repository = RepositoryClient::open(&self.access, &self.progress)?.with_repairs(!self.is_read_only);
        repository.has_restore_failed = Arc::clone(&self.has_restore_failed);
        Ok(repository)
    }

    fn writer(&self) -> BackupWriter {
        self.writer.clone().unwrap_or_else(|| identity::host_writer(&self.runtime.volumes()))
    }

    fn identities(&self) -> Result<BTreeMap<String, DataIdentity>> {
        let read_identity = |name: &String| Ok((name.clone(), identity::get(&self.runtime.volumes(), name)?));
        self.operation.volumes.iter().map(read_identity).collect()
    }

    /// Calls `save_snapshots` to write the operation's snapshots.
    fn save(
        &self,
        save_snapshots: impl FnOnce(&mut RepositoryClient, &BackupRequest<'_>) -> Result<(Selection, u64)>,
    ) -> Result<VolumeStepResult> {
        let request = BackupRequest {
            writer: &self.writer(),
            policy: &self.policy,
            other_policies: &self.details.other_policies,
            volumes: &self.operation.volumes,
            slots: &self.details.slots,
            series: &self.operation.series,
            operation_id: &self.operation.id,
            set: &identity::new_id(),
            now_ns: now_ns(),
        };
        let mut repository = self.repository()?;
        super::own_disk::record(&self.runtime.roots().root, &self.access.url)?;
        let (saved_snapshots, expired_count) = save_snapshots(&mut repository, &request)?;
        Ok(VolumeStepResult {
            forgotten: expired_count,
            note: saved_snapshots.notes.join("; "),
            ..to_entries_result(saved_snapshots.entries)
        })
    }

    fn backup<'a>(&'a self, operation: &'a VolumeOperation) -> Backup<'a> {
        Backup {
            runtime: &self.runtime,
            operation,
            volumes: &self.operation.volumes,
            expected: &self.details.expected,
            policy: &self.policy,
            hook_target: HookTarget::Service(&self.operation.service),
            progress: &self.progress,
        }
    }
}

pub(super) fn to_entries_result(entries: Vec<CatalogEntry>) -> VolumeStepResult {
    let snapshots = entries.iter().map(|entry| Snapshot::parse(entry).to_api()).collect();
    VolumeStepResult { snapshots, entries, ..VolumeStepResult::default() }
}
