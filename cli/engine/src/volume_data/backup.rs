//! Backs up one volume: pre-hook, consistent copy, upload, post-hook and retention.
//!
//! Every method can be repeated after a kill. Once the pre-hook has started, the post-hook runs whatever else fails.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_cluster::api::{BackupConsistency, BackupPolicy};
use skep_common::files::{self, Durability};
use skep_common::procfs::boot_id;
use skep_runtime::{Runtime, VolumeOperation};
use skep_volumes::{Pass, Progress, Snapshot};

use super::clone::VolumeCloner;
use super::hooks::{Hook, HookTarget};
use super::repository::RepositoryClient;
use super::snapshots::SnapshotIdentity;
use crate::error::{Error, Result, chain_of};

/// How long a hook waits for a container that should be running.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the post-hook waits for a task that was stopped for the backup.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// The post-hook also runs after a cancellation, so it needs a limit of its own.
const POST_HOOK_TIMEOUT: Duration = Duration::from_secs(600);

/// How far a backup has come. It is in the run root, so that a full disk can be backed up.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct BackupState {
    is_pre_hook_done: bool,
    is_post_hook_due: bool,
    post_hook_error: Option<String>,
    /// The container of the pre-hook.
    container: Option<String>,
    /// The staging volume is exact. It is not synced, so this holds until the next boot.
    is_staged: bool,
}

/// The backup of one volume.
pub(crate) struct Backup<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) operation: &'a VolumeOperation,
    pub(crate) volume: &'a str,
    pub(crate) policy: &'a BackupPolicy,
    pub(crate) hook_target: HookTarget<'a>,
    pub(crate) progress: &'a Progress,
}

impl Backup<'_> {
    /// For consistency `stop`: copies the volume before its tasks stop (`Live`), or afterwards (`Final`).
    pub(crate) fn stage(&self, pass: Pass) -> Result<()> {
        let state = self.load_state()?;
        // A late step must not touch an exact copy: the tasks may be running again.
        if state.is_staged {
            return Ok(());
        }
        let volumes = self.runtime.volumes();
        let _pin = volumes.pin(self.volume)?;
        if matches!(pass, Pass::Final) {
            self.cloner()?.copy_stopped()?;
            return self.update_state(|state| state.is_staged = true);
        }
        // Refused before the tasks are stopped in vain.
        volumes.check_stopped(self.volume, |user| user.can_write && !user.record.is_task())?;
        if !state.is_pre_hook_done {
            self.run_pre_hook()?;
        }
        self.cloner()?.copy_live()
    }

    /// Saves the snapshot, unless an earlier attempt has. Returns it, and how many snapshots the retention removed.
    pub(crate) fn save(
        &self,
        repository: &mut RepositoryClient,
        identity: &SnapshotIdentity,
    ) -> Result<(Snapshot, u64)> {
        let saved = match repository.find_saved(identity)? {
            Some(snapshot) => Ok(snapshot),
            None => self.upload(repository, identity),
        };
        let snapshot = match (saved, self.run_post_hook_if_due()) {
            (Err(error), Err(hook)) => {
                return Err(Error::conflict(format!("{}; {}", chain_of(&error), chain_of(&hook))));
            }
            (saved, hook) => hook.and(saved)?,
        };
        if let Some(message) = self.load_state()?.post_hook_error {
            return Err(Error::conflict(message));
        }
        let forgotten = repository.apply_retention(&snapshot, identity, self.policy)?;
        Ok((snapshot, forgotten))
    }

    fn upload(&self, repository: &mut RepositoryClient, identity: &SnapshotIdentity) -> Result<Snapshot> {
        let (volumes, cloner) = (self.runtime.volumes(), self.cloner()?);
        let _pin = volumes.pin(self.volume)?;
        match self.policy.consistency() {
            BackupConsistency::None => {
                self.run_pre_hook()?;
                return repository.back_up(&volumes.data(self.volume), Pass::Live, identity);
            }
            BackupConsistency::Pause => {
                self.run_pre_hook()?;
                // A partial copy may have filled the disk that the containers write to.
                cloner.copy_paused().inspect_err(|_| drop(cloner.staging.remove()))?;
            }
            BackupConsistency::Stop if self.load_state()?.is_staged && cloner.staging.exists()? => {}
            BackupConsistency::Stop => {
                return Err(Error::conflict(format!(
                    "the copy of volume {} for this backup is missing, as after a reboot: start the backup again",
                    self.volume
                )));
            }
        }
        repository.back_up(&cloner.staging.data(), Pass::Final, identity)
    }

    fn run_pre_hook(&self) -> Result<()> {
        if self.policy.pre_hook.is_empty() && self.policy.post_hook.is_empty() {
            return Ok(());
        }
        // Hooks run in pairs, also if an attempt was killed.
        if let Err(error) = self.run_post_hook_if_due() {
            tracing::warn!(
                volume = self.volume,
                error = chain_of(&error),
                "the post-hook of an interrupted backup failed"
            );
        }
        let container = self.hook_target.find_container(self.runtime, self.volume, CONTAINER_TIMEOUT)?;
        super::check_not_cancelled(self.progress)?;
        self.update_state(|state| {
            *state =
                BackupState { is_post_hook_due: true, container: Some(container.clone()), ..BackupState::default() };
        })?;
        if !self.policy.pre_hook.is_empty() {
            let hook = Hook { name: "pre-hook", command: &self.policy.pre_hook, timeout: Duration::MAX };
            hook.run(self.runtime, &container, self.progress)?;
        }
        self.update_state(|state| state.is_pre_hook_done = true)
    }

    /// Runs the post-hook if it has not run since the pre-hook started; in the same container, if that is still running.
    pub(crate) fn run_post_hook_if_due(&self) -> Result<()> {
        let state = self.load_state()?;
        if !state.is_post_hook_due || self.policy.post_hook.is_empty() {
            return Ok(());
        }
        let timeout =
            if self.policy.consistency() == BackupConsistency::Stop { RESTART_TIMEOUT } else { CONTAINER_TIMEOUT };
        let container = match state.container.filter(|id| self.runtime.resolve_exec_target(id).is_ok()) {
            Some(id) => Ok(id),
            None => self.hook_target.find_container(self.runtime, self.volume, timeout),
        };
        let hook = Hook { name: "post-hook", command: &self.policy.post_hook, timeout: POST_HOOK_TIMEOUT };
        let result = container.and_then(|id| hook.run(self.runtime, &id, &Progress::default()));
        self.update_state(|state| {
            state.is_post_hook_due = false;
            state.post_hook_error = result.as_ref().err().map(|error| chain_of(error));
        })?;
        result
    }

    fn cloner(&self) -> Result<VolumeCloner<'_>> {
        let staging = self.operation.staging(self.volume)?;
        Ok(VolumeCloner { runtime: self.runtime, volume: self.volume, staging, progress: self.progress })
    }

    /// Named after the boot, because a run root need not be a tmpfs.
    fn state_file(&self) -> std::path::PathBuf {
        self.operation.run_directory().join(format!("backup-{}.json", boot_id()))
    }

    fn load_state(&self) -> Result<BackupState> {
        Ok(files::load(&self.state_file()).map_err(skep_runtime::Error::from)?.unwrap_or_default())
    }

    fn update_state(&self, change: impl FnOnce(&mut BackupState)) -> Result<()> {
        let mut state = self.load_state()?;
        change(&mut state);
        files::make_directory(&self.operation.run_directory())?;
        Ok(files::store(&self.state_file(), &state, Durability::Volatile)?)
    }
}
