//! Backs up a set of volumes: pre-hook, consistent copy, post-hook, upload and retention.
//!
//! Every method can be repeated after a kill. Once the pre-hook has started, the post-hook runs whatever else fails.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{BackupConsistency, BackupPolicy, CatalogEntry, DataIdentity};
use skep_cluster_model::catalog::{self, BackupRequest, Selection};
use skep_common::error::{Error, Result, chain_of};
use skep_common::files::{self, Durability};
use skep_common::procfs::boot_id;
use skep_runtime::{Runtime, VolumeGuard, VolumeOperation};
use skep_volumes::{Pass, Progress};

use super::clone::{self, VolumeCloner};
use super::hooks::{Hook, HookTarget};
use super::repository::RepositoryClient;
use super::{identity, labels, now_ns};

/// How long a hook waits for a container that should be running.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the post-hook waits for a task that was stopped for the backup.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limits of the hooks, unless their container has a label with another.
const PRE_HOOK_TIMEOUT: Duration = Duration::from_secs(3600);
const POST_HOOK_TIMEOUT: Duration = Duration::from_secs(600);
/// A container freeze longer than this is reported to the user.
const SHORT_FREEZE: Duration = Duration::from_secs(2);

/// The progress of a backup. It is stored in the run root, so that a full disk can be backed up.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct BackupState {
    is_pre_hook_done: bool,
    is_post_hook_due: bool,
    post_hook_error: Option<String>,
    /// The container in which the pre-hook ran.
    container: Option<String>,
    /// Whether the temporary staging volumes hold a finished, exact copy of the volumes being backed up. The copy is not synced to disk, so
    /// this flag is valid only until the next reboot.
    is_staged: bool,
}

/// The backup of volumes that belong together.
pub(crate) struct Backup<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) operation: &'a VolumeOperation,
    pub(crate) volumes: &'a [String],
    /// The data ID and generation that the swarm has recorded for each volume, by volume name. The backup checks each local volume against
    /// its entry.
    pub(crate) expected: &'a BTreeMap<String, DataIdentity>,
    pub(crate) policy: &'a BackupPolicy,
    pub(crate) hook_target: HookTarget<'a>,
    pub(crate) progress: &'a Progress,
}

impl Backup<'_> {
    /// For consistency `stop`: copies the volumes before their tasks stop (`Live`), or afterwards (`Final`).
    pub(crate) fn stage(&self, copy_pass: Pass) -> Result<()> {
        let backup_state = self.load_state()?;
        // A late or repeated call must not change the finished, consistent copy, because the tasks may be running again.
        if backup_state.is_staged {
            return Ok(());
        }
        let _volume_guards = self.pin()?;
        if matches!(copy_pass, Pass::Final) {
            clone::copy_stopped(&self.cloners()?)?;
            return self.update_state(|backup_state| backup_state.is_staged = true);
        }
        // Fail now if a standalone container can write to a volume, so that the tasks are not stopped needlessly.
        for name in self.volumes {
            self.runtime.volumes().check_stopped(name, |user| user.can_write && !user.record.is_task())?;
        }
        if !backup_state.is_pre_hook_done {
            self.run_pre_hook()?;
        }
        self.cloners()?.iter().try_for_each(VolumeCloner::copy_live)
    }

    /// Returns guards that prevent the removal of the volumes being backed up. Fails if a volume's data identity does not match the one
    /// that the swarm has recorded.
    pub(super) fn pin(&self) -> Result<Vec<VolumeGuard>> {
        let volumes = self.runtime.volumes();
        if self.volumes.is_empty() {
            return Err(Error::bad_argument("a backup needs a volume: name at least one"));
        }
        let mut volume_guards = Vec::new();
        for (index, name) in self.volumes.iter().enumerate() {
            if self.volumes[..index].contains(name) {
                return Err(Error::bad_argument(format!("volume {name} is named twice")));
            }
            volume_guards.push(volumes.pin(name)?);
            catalog::check_expected(name, &identity::get(&volumes, name)?, self.expected.get(name))?;
        }
        Ok(volume_guards)
    }

    /// Saves the backup set, unless an earlier attempt already did. Returns the set and the number of snapshots that the retention policy
    /// removed.
    pub(crate) fn save(
        &self,
        repository: &mut RepositoryClient,
        request: &BackupRequest<'_>,
    ) -> Result<(Selection, u64)> {
        let entries = repository.list()?.entries;
        let saved_snapshots = match (self.find_or_upload(repository, request, &entries), self.run_post_hook_if_due()) {
            (Err(error), Err(post_hook_outcome)) => {
                return Err(Error::conflict(format!("{}; {}", chain_of(&error), chain_of(&post_hook_outcome))));
            }
            (saved_snapshots, post_hook_outcome) => post_hook_outcome.and(saved_snapshots)?,
        };
        if let Some(message) = self.load_state()?.post_hook_error {
            return Err(Error::conflict(message));
        }
        let expired_count = repository.apply_retention(request, &saved_snapshots.entries)?;
        Ok((saved_snapshots, expired_count))
    }

    fn find_or_upload(
        &self,
        repository: &mut RepositoryClient,
        request: &BackupRequest<'_>,
        entries: &[CatalogEntry],
    ) -> Result<Selection> {
        let (volumes, _pins) = (self.runtime.volumes(), self.pin()?);
        let mut saved_snapshots = match request.find_saved(entries, &identity::get(&volumes, &self.volumes[0])?) {
            Some(entries) => Selection { entries, notes: Vec::new() },
            None => self.upload(repository, request, entries)?,
        };
        for entry in &saved_snapshots.entries {
            let name = catalog::Snapshot::parse(entry).volume();
            if let Err(error) = identity::update(&volumes, name, |identity| request.record_saved(identity, entry)) {
                saved_snapshots.notes.push(format!(
                    "volume {name} cannot record this backup, so the next one may start a new origin: {}",
                    chain_of(&error)
                ));
            }
        }
        Ok(saved_snapshots)
    }

    fn upload(
        &self,
        repository: &mut RepositoryClient,
        request: &BackupRequest<'_>,
        entries: &[CatalogEntry],
    ) -> Result<Selection> {
        let (volumes, cloners) = (self.runtime.volumes(), self.cloners()?);
        let mut saved_snapshots = Selection { entries: Vec::new(), notes: Vec::from_iter(self.capture(&cloners)?) };
        let request = BackupRequest { now_ns: now_ns(), ..*request };
        if self.policy.consistency() != BackupConsistency::None {
            // The copy is finished, so the application need not wait for the upload. `save` reports a failure.
            self.run_post_hook_if_due().ok();
        }
        for VolumeCloner { volume, staging: staging_volume, .. } in &cloners {
            let mut snapshot_plan = None;
            let update_result = identity::update(&volumes, volume, |identity| {
                snapshot_plan = Some(request.plan(entries, volume, identity))
            });
            // Continue if the identity cannot be written, because a full or read-only disk needs its backup most. The caller reports an
            // identity that stays unwritable.
            let mut snapshot_plan = match update_result.ok().and(snapshot_plan) {
                Some(snapshot_plan) => snapshot_plan,
                None => request.plan(entries, volume, &mut identity::get(&volumes, volume)?),
            };
            saved_snapshots.notes.append(&mut snapshot_plan.notes);
            match labels::to_tag(volume, &volumes.get(volume)?.labels) {
                Ok(tag) => snapshot_plan.tags.extend(tag),
                Err(note) => saved_snapshots.notes.push(note),
            }
            let (source, copy_pass) = match self.policy.consistency() {
                BackupConsistency::None => (volumes.data(volume), Pass::Live),
                BackupConsistency::Pause | BackupConsistency::Stop => (staging_volume.data(), Pass::Final),
            };
            let parent = entries.iter().find(|entry| snapshot_plan.parent.as_ref() == Some(&entry.id));
            let path = format!("/volumes/{volume}");
            let saved = repository.back_up(&source, copy_pass, path, snapshot_plan, request.now_ns)?;
            saved_snapshots.notes.extend(parent.filter(|parent| parent.bytes > 0 && saved.bytes == 0).map(|parent| {
                format!("volume {volume} has lost its content since snapshot {:.8}, which retention keeps", parent.id)
            }));
            saved_snapshots.entries.push(saved);
        }
        saved_snapshots.notes.dedup();
        Ok(saved_snapshots)
    }

    /// Prepares the volumes' files for upload according to the backup policy's consistency mode. Returns a message for the user if
    /// containers had to be paused for a long time.
    fn capture(&self, cloners: &[VolumeCloner<'_>]) -> Result<Option<String>> {
        match self.policy.consistency() {
            BackupConsistency::None => self.run_pre_hook().map(|()| None),
            BackupConsistency::Pause => {
                self.run_pre_hook()?;
                // A partial copy may have filled the disk that the containers write to.
                let remove_copies = |_: &Error| cloners.iter().for_each(|cloner| drop(cloner.staging.remove()));
                let freeze_duration = clone::copy_paused(cloners).inspect_err(remove_copies)?;
                Ok((freeze_duration > SHORT_FREEZE).then(|| {
                    format!(
                        "the containers were paused for {freeze_duration:.1?}: a file system with reflinks, or a dump with consistency \
                         none, avoids that"
                    )
                }))
            }
            BackupConsistency::Stop => {
                for VolumeCloner { volume, staging: staging_volume, .. } in cloners {
                    if !self.load_state()?.is_staged || !staging_volume.exists()? {
                        return Err(Error::conflict(format!(
                            "the copy of volume {volume} for this backup is missing, as after a reboot: start the backup again"
                        )));
                    }
                }
                Ok(None)
            }
        }
    }

    fn run_pre_hook(&self) -> Result<()> {
        if self.policy.pre_hook.is_empty() && self.policy.post_hook.is_empty() {
            return Ok(());
        }
        // If an earlier backup attempt was killed after its pre-backup hook, run its pending post-backup hook first. Every pre-backup hook
        // must be paired with a post-backup hook.
        if let Err(error) = self.run_post_hook_if_due() {
            tracing::warn!(
                volume = self.volumes.join(","),
                error = chain_of(&error),
                "the post-hook of an interrupted backup failed"
            );
        }
        let container = self.hook_target.find_container(self.runtime, self.volumes, CONTAINER_TIMEOUT)?;
        super::check_not_cancelled(self.progress)?;
        self.update_state(|backup_state| {
            *backup_state =
                BackupState { is_post_hook_due: true, container: Some(container.clone()), ..BackupState::default() };
        })?;
        if !self.policy.pre_hook.is_empty() {
            let hook = Hook { name: "pre-hook", command: &self.policy.pre_hook, timeout: PRE_HOOK_TIMEOUT };
            hook.run(self.runtime, &container, self.progress)?;
        }
        self.update_state(|backup_state| backup_state.is_pre_hook_done = true)
    }

    /// Runs the post-hook if it has not run since the pre-hook started; in the same container, if that is still running.
    pub(crate) fn run_post_hook_if_due(&self) -> Result<()> {
        let backup_state = self.load_state()?;
        if !backup_state.is_post_hook_due || self.policy.post_hook.is_empty() {
            return Ok(());
        }
        let container_wait_timeout =
            if self.policy.consistency() == BackupConsistency::Stop { RESTART_TIMEOUT } else { CONTAINER_TIMEOUT };
        let container = match backup_state.container.filter(|id| self.runtime.resolve_exec_target(id).is_ok()) {
            Some(id) => Ok(id),
            None => self.hook_target.find_container(self.runtime, self.volumes, container_wait_timeout),
        };
        let hook = Hook { name: "post-hook", command: &self.policy.post_hook, timeout: POST_HOOK_TIMEOUT };
        let result = container.and_then(|id| hook.run(self.runtime, &id, &Progress::default()));
        self.update_state(|backup_state| {
            backup_state.is_post_hook_due = false;
            backup_state.post_hook_error = result.as_ref().err().map(|error| chain_of(error));
        })?;
        result
    }

    fn cloners(&self) -> Result<Vec<VolumeCloner<'_>>> {
        let Self { runtime, operation, progress, .. } = *self;
        self.volumes
            .iter()
            .map(|volume| Ok(VolumeCloner { runtime, volume, staging: operation.staging(volume)?, progress }))
            .collect()
    }

    /// The state file's name includes the boot ID, because the run root need not be a tmpfs.
    fn state_file(&self) -> std::path::PathBuf {
        self.operation.run_directory().join(format!("backup-{}.json", boot_id()))
    }

    fn load_state(&self) -> Result<BackupState> {
        Ok(files::load(&self.state_file()).map_err(skep_runtime::Error::from)?.unwrap_or_default())
    }

    fn update_state(&self, modify_state: impl FnOnce(&mut BackupState)) -> Result<()> {
        let mut state = self.load_state()?;
        modify_state(&mut state);
        files::make_directory(&self.operation.run_directory())?;
        Ok(files::store(&self.state_file(), &state, Durability::Volatile)?)
    }
}
