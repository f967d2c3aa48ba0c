//! Crash recovery: the next command repairs what a kill -9, a power cut or a reboot left behind.
//!
//! | killed | left | healed into |
//! |---|---|---|
//! | `create` | directory without config.json, perhaps a name | removed |
//! | `start` before the shim | network, launch.json | network released, container unchanged |
//! | shim | running processes, cgroup, network, state "running" | processes killed, exited 137; started again if its policy says so |
//! | `rm` | removing.json | removal resumed, including volumes only if that was requested |
//! | the disk's power | damaged state.json | exited 255; then handled as if its shim had died |
//! | the host | state "running" from an earlier boot | exited 255; restarted by `recover`, or removed if it has auto-remove set |
//!
//! Invariant: a process that repairs a container holds its lock; a container locked by another process is left to that
//! process.

use crate::records::state::EXIT_CODE_KILLED;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_common::error::MACHINE_WENT_DOWN;

use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files::{self, Durability, FileLock};
use crate::kernel::process::ProcessId;
use crate::kernel::{self, process};
use crate::launch::Launch;
use crate::lifecycle::dependencies;
use crate::lifecycle::start::StartOptions;
use crate::records::config::{ContainerRecord, RestartPolicy};
use crate::records::list::{CachedContainer, ContainerSummary, summarize_container};
use crate::records::restart_policy::should_restart as restart_wanted;
use crate::records::state::{ContainerState, Status};
use crate::runtime::Runtime;

/// Exit code of a container that was running when the host went down (as in Docker).
const EXIT_CODE_LOST: i32 = 255;
/// Minimum age at which a directory without a lock file counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The result of scanning a node's containers.
pub(crate) struct ContainerScan {
    /// The container summaries, without network details.
    pub(crate) containers: Vec<ContainerSummary>,
    /// The IDs of running containers with a live shim.
    supervised: BTreeSet<String>,
}

impl Runtime {
    /// Repairs what killed commands and shims left behind: containers, networks, directories.
    ///
    /// # Errors
    /// The state cannot be read. Repair failures are logged.
    pub fn repair_crashed_state(&self) -> Result<()> {
        let scan = self.scan_containers()?;
        self.remove_stale_resources(&scan)
    }

    /// Lists all containers, repairing those that need it. An intact container's files are read at most once, and not
    /// at all if another process has cached them since they changed.
    pub(crate) fn scan_containers(&self) -> Result<ContainerScan> {
        let (ids, boot_id) = (self.all_container_ids()?, skep_common::procfs::boot_id());
        let mut scan = ContainerScan { containers: Vec::with_capacity(ids.len()), supervised: BTreeSet::new() };
        let (cache, cache_file) = (&self.cache.containers, self.roots().list_cache_file());
        let is_first_load = cache.load_from_file(&cache_file);
        let cached = cache.get_each(&self.roots().containers(), &ids, |dir| self.read_container_entry(dir));
        for (container_id, cached) in ids.iter().zip(cached) {
            let Some(cached) = cached.ok().filter(|cached| self.is_cached_state_valid(container_id, cached, &boot_id))
            else {
                scan.containers.extend(self.repair_and_load_summary(container_id));
                continue;
            };
            let mut container = cached.summary.clone();
            if container.state.status.is_active() {
                scan.supervised.insert(container_id.clone());
            }
            container.state = self.add_latest_health_results(container_id, container.state);
            scan.containers.push(container);
        }
        if is_first_load {
            cache.save_to_file(&cache_file);
        }
        Ok(scan)
    }

    /// Like [`Self::record`], but cached for repeated calls: only changed files are read.
    ///
    /// # Errors
    /// Same errors as [`Self::record`].
    pub fn cached_container_record(&self, name_or_id: &str) -> Result<(Arc<ContainerRecord>, ContainerState)> {
        let id = self.resolve(name_or_id)?;
        let cache_entry = self
            .cache
            .containers
            .get_one_of_many(&self.container_paths(&id).directory, |dir| self.read_container_entry(dir));
        let boot_id = skep_common::procfs::boot_id();
        let valid_entry = cache_entry.ok().filter(|cache_entry| self.is_cached_state_valid(&id, cache_entry, &boot_id));
        match valid_entry.and_then(|cache_entry| {
            Some((
                cache_entry.get_or_load_record(&self.container_paths(&id).config_file())?,
                cache_entry.summary.state.clone(),
            ))
        }) {
            Some((record, state)) => Ok((record, self.add_latest_health_results(&id, state))),
            None => self.record(&id).map(|(record, state)| (Arc::new(record), state)),
        }
    }

    /// Whether a container's cached state is current and needs no repair.
    fn is_cached_state_valid(&self, id: &str, cache_entry: &CachedContainer, boot_id: &str) -> bool {
        let is_alive = |shim| cache_entry.shim.is_alive(shim);
        !self.is_container_orphaned(id, &cache_entry.summary.state, boot_id, is_alive, || cache_entry.auto_remove)
    }

    /// Reads a container's directory, unless the container is only partly created.
    fn read_container_entry(&self, directory: &Path) -> Result<CachedContainer> {
        let id = directory.file_name().unwrap_or_default().to_string_lossy();
        let paths = self.container_paths(&id);
        match (files::load_json(&paths.config_file())?, files::load_json(&paths.state_file())?) {
            (Some(record), Some(state)) => Ok(CachedContainer::new(record, state)),
            _ => Err(Error::NoSuchContainer(id.into_owned())),
        }
    }

    /// Removes leftover resources of deleted or stopped containers.
    pub(crate) fn remove_stale_resources(&self, scan: &ContainerScan) -> Result<()> {
        self.remove_stale_run_directories(&scan.supervised)?;
        self.remove_stale_sandboxes_except(&scan.supervised)
    }

    /// Repairs a container as far as possible and loads it; `None` if it is gone, partly created, or corrupt.
    fn repair_and_load_summary(&self, id: &str) -> Option<ContainerSummary> {
        let repair_result = self.repair_container(id);
        if let Err(error) = &repair_result {
            tracing::warn!(
                container.id = %id, error = %DisplayChain(error),
                "cannot repair the container's state after a crash"
            );
        }
        let record = match files::load_json::<ContainerRecord>(&self.container_paths(id).config_file()) {
            Ok(record) => record?,
            Err(error) => {
                tracing::warn!(container.id = %id, %error, "skipping a container whose record cannot be read");
                return None;
            }
        };
        let state = match self.load_container_state(id) {
            Ok(state) if repair_result.is_err() => self.state_after_failed_repair(id, state?),
            Ok(state) => state?,
            Err(error) => {
                tracing::warn!(container.id = %id, error = %DisplayChain(&error), "cannot read the container's state");
                state_for_unreadable_file(&record)
            }
        };
        Some(summarize_container(&record, state))
    }

    /// After a reboot, starts the containers whose restart policy requires it. Returns the failures.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn restart_containers_after_reboot(&self) -> Result<Vec<(String, Error)>> {
        let boot_marker_file = self.roots().recovered_boot_id_file();
        let boot_id = skep_common::procfs::boot_id();
        let recovery_already_ran =
            || fs::read_to_string(&boot_marker_file).is_ok_and(|recovered_boot_id| recovered_boot_id == boot_id);
        if recovery_already_ran() {
            return Ok(Vec::new());
        }
        let _lock = FileLock::exclusive(&self.roots().run_root.join("recover.lock"))?;
        if recovery_already_ran() {
            return Ok(Vec::new());
        }
        let (mut failed_containers, mut waiting_ids) = (Vec::new(), Vec::new());
        let to_restart = self.containers_to_restart(&boot_id)?;
        let mut records = self.load_all_records()?;
        // Containers with static addresses start first, so that dynamic allocation does not take them.
        records.sort_by_key(|record| {
            !record
                .config
                .endpoints
                .iter()
                .any(|endpoint| !endpoint.overlay && (endpoint.address.is_some() || endpoint.ipv6_address.is_some()))
        });
        for record in dependencies::sort_by_dependencies(records) {
            if let Err(error) = self.restart_after_reboot(&record, &boot_id, &to_restart, &mut waiting_ids) {
                failed_containers.push((record, error));
            }
        }
        // Retry each failed container start once. The container may depend on another container that has started since, or on a disk that
        // has been mounted since.
        let retry_start =
            |record: &ContainerRecord| self.start_unless_running(&record.id, None, true, StartOptions::default());
        failed_containers.retain(|(record, _)| !to_restart.contains(&record.id) || retry_start(record).is_err());
        if !waiting_ids.is_empty() {
            files::store_json(&self.roots().pending_recovery_file(), &waiting_ids)?;
        }
        files::replace_file(&boot_marker_file, boot_id.as_bytes(), 0o600)?;
        files::remove_file_and_temporary(&self.roots().recovery_plan_file())?;
        Ok(failed_containers.into_iter().map(|(record, error)| (record.name, error)).collect())
    }

    /// Starts one container after a reboot if `to_restart` lists it, or adds it to `waiting_ids` if its swarm network is not available yet.
    /// An auto-remove container is removed instead.
    fn restart_after_reboot(
        &self,
        record: &ContainerRecord,
        current_boot_id: &str,
        to_restart: &[String],
        waiting_ids: &mut Vec<String>,
    ) -> Result<()> {
        let container_id = &record.id;
        self.repair_container(container_id)?;
        let state = self.load_container_state(container_id)?;
        // As in Docker, remove auto-remove containers. This includes those not recorded as having run, because that state is not synced to
        // disk.
        if record.config.auto_remove && state.as_ref().is_none_or(|state| state.boot_id != current_boot_id) {
            return match self.lock_container(container_id) {
                Ok(_lock) => self.tear_down_container(container_id, true),
                Err(error) if error.is_not_found() => Ok(()),
                Err(error) => Err(error),
            };
        }
        match state {
            // Do not restart a container that was already started, and perhaps stopped, since this boot.
            Some(state) if state.boot_id == current_boot_id || !to_restart.contains(container_id) => Ok(()),
            Some(_) if self.is_waiting_for_overlay(record, waiting_ids) => {
                waiting_ids.push(container_id.clone());
                Ok(())
            }
            Some(_) => self.start_unless_running(container_id, None, true, StartOptions::default()).map(drop),
            None => Ok(()),
        }
    }

    /// Starts the containers that [`Self::restart_containers_after_reboot`] deferred, if their swarm networks are now
    /// available. Returns how many still wait.
    ///
    /// # Errors
    /// The state cannot be read or written. What cannot be started is logged.
    pub fn start_containers_awaiting_overlay(&self) -> Result<usize> {
        let path = self.roots().pending_recovery_file();
        let Some(ids) = files::load_json::<Vec<String>>(&path)? else { return Ok(0) };
        let (boot_id, mut still_waiting) = (skep_common::procfs::boot_id(), Vec::new());
        for id in &ids {
            // Skip a container that was removed or started meanwhile.
            let Some(state) = self.load_container_state(id)?.filter(|state| state.boot_id != boot_id) else { continue };
            let Ok((record, _)) = self.record(id) else { continue };
            if self.is_waiting_for_overlay(&record, &still_waiting) {
                still_waiting.push(id.clone());
            } else if !state.status.is_active()
                && let Err(error) = self.start_unless_running(id, None, true, StartOptions::default())
            {
                tracing::warn!(container.id = %id, error = %DisplayChain(&error), "cannot start the container after a reboot");
            }
        }
        match still_waiting.len() {
            0 => files::remove_file_and_temporary(&path)?,
            count if count < ids.len() => files::store_json(&path, &still_waiting)?,
            _ => {}
        }
        Ok(still_waiting.len())
    }

    /// Whether a container needs a swarm network that this host does not have yet or could not set up, or depends on a container in
    /// `waiting_ids`.
    fn is_waiting_for_overlay(&self, record: &ContainerRecord, waiting_ids: &[String]) -> bool {
        let is_waiting = |dependency: &str| self.resolve(dependency).is_ok_and(|id| waiting_ids.contains(&id));
        let mut overlay_endpoints = record.config.endpoints.iter().filter(|endpoint| endpoint.overlay);
        overlay_endpoints.any(|endpoint| self.net().inspect_network(&endpoint.network).is_err())
            || self.check_overlays(record).is_err()
            || dependencies::dependencies_of(record).into_iter().any(is_waiting)
    }

    /// Returns the IDs of the containers to restart after a reboot. The list is saved to disk before recovery updates any container's
    /// state. If recovery is killed midway, the next attempt could not otherwise determine which containers had been running.
    fn containers_to_restart(&self, current_boot_id: &str) -> Result<Vec<String>> {
        let path = self.roots().recovery_plan_file();
        match files::load_json::<(String, Vec<String>)>(&path) {
            Ok(Some((recorded_boot, ids))) if recorded_boot == current_boot_id => return Ok(ids),
            Ok(_) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
        let should_restart = |record: &ContainerRecord| {
            let previous_state = self
                .load_container_state(&record.id)
                .unwrap_or_else(|_| Some(state_for_unreadable_file(record)))
                .unwrap_or_default();
            match record.config.restart {
                RestartPolicy::No => false,
                RestartPolicy::Always => previous_state.status != Status::Created,
                RestartPolicy::UnlessStopped => {
                    previous_state.status != Status::Created && !previous_state.stopped_by_user
                }
                // In a clean shutdown the exit is recorded and the restart is deferred.
                policy @ RestartPolicy::OnFailure(_) if previous_state.status == Status::Exited => {
                    !previous_state.stopped_by_user
                        && restart_wanted(policy, previous_state.exit_code, previous_state.restart_count)
                }
                RestartPolicy::OnFailure(_) => previous_state.status.is_active(),
            }
        };
        let ids: Vec<String> =
            self.load_all_records()?.into_iter().filter(should_restart).map(|record| record.id).collect();
        files::store_json(&path, &(current_boot_id, &ids))?;
        Ok(ids)
    }

    /// Repairs one container, unless another command is changing it.
    pub(crate) fn repair_container(&self, id: &str) -> Result<()> {
        if !self.container_needs_repair(id)? {
            return Ok(());
        }
        match FileLock::attempt_existing(&self.container_paths(id).lock_file()) {
            Ok(Some(lock)) => self.repair_and_restart_container(id, lock).map(drop),
            Ok(None) => Ok(()),
            Err(error) if error.is_not_found() => {
                if self.is_directory_abandoned(id) {
                    self.remove_incomplete_container(id)
                } else {
                    Ok(())
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Repairs one container, and restarts it if its restart policy requires that; returns whether it did.
    pub(crate) fn repair_and_restart_container(&self, id: &str, lock: FileLock) -> Result<bool> {
        let should_restart = self.repair_locked_container(id)?;
        drop(lock);
        if should_restart {
            self.start_unless_running(id, None, true, StartOptions::default())?;
        }
        Ok(should_restart)
    }

    /// Modifies a container under its lock, after repairing it.
    pub(crate) fn modify_repaired_container<T>(&self, id: &str, change: impl FnOnce() -> Result<T>) -> Result<T> {
        let lock = self.lock_container(id)?;
        let should_restart = self.repair_locked_container(id)?;
        let change_result = change();
        drop(lock);
        if should_restart {
            self.start_unless_running(id, None, true, StartOptions::default())?;
        }
        change_result
    }

    /// Whether a directory with neither config.json nor a lock file is abandoned: create and remove pass through that
    /// state only briefly.
    fn is_directory_abandoned(&self, container_id: &str) -> bool {
        let paths = self.container_paths(container_id);
        let modified_at = fs::metadata(&paths.directory).and_then(|status| status.modified());
        let age = modified_at.ok().and_then(|modified_at| modified_at.elapsed().ok());
        !paths.config_file().exists() && age.is_some_and(|age| age > ABANDONED_AFTER)
    }

    fn has_auto_remove(&self, id: &str) -> bool {
        let record = files::load_json::<ContainerRecord>(&self.container_paths(id).config_file());
        record.ok().flatten().is_some_and(|record| record.config.auto_remove)
    }

    fn container_needs_repair(&self, id: &str) -> Result<bool> {
        let paths = self.container_paths(id);
        if !paths.config_file().exists() {
            return Ok(paths.directory.exists());
        }
        let state = match self.load_container_state(id) {
            // A live shim will replace the damaged state file.
            Err(Error::Damaged { .. }) => return Ok(self.connect_to_shim(id).is_err()),
            state => state?.unwrap_or_default(),
        };
        let current_boot_id = skep_common::procfs::boot_id();
        Ok(self.is_container_orphaned(id, &state, &current_boot_id, ProcessId::is_alive, || self.has_auto_remove(id)))
    }

    /// Whether the process responsible for a container in this state was killed.
    fn is_container_orphaned(
        &self,
        container_id: &str,
        state: &ContainerState,
        current_boot_id: &str,
        is_alive: impl FnOnce(ProcessId) -> bool,
        has_auto_remove: impl FnOnce() -> bool,
    ) -> bool {
        match state.shim {
            Some(shim) => state.boot_id != current_boot_id || !is_alive(shim),
            // An auto-remove container is gone after its exit, unless the process removing it was killed.
            None => {
                let has_exited = state.status == Status::Exited && state.started_at.is_some();
                state.status.is_active()
                    || self.container_paths(container_id).run.exists()
                    || (has_exited && has_auto_remove() && !self.container_paths(container_id).is_being_restarted())
            }
        }
    }

    /// Repairs one container. The caller holds its lock. Returns whether its restart policy requires a restart.
    pub(crate) fn repair_locked_container(&self, id: &str) -> Result<bool> {
        if !self.container_needs_repair(id)? {
            return Ok(false);
        }
        let Some(record) = files::load_json::<ContainerRecord>(&self.container_paths(id).config_file())? else {
            return self.remove_incomplete_container(id).map(|()| false);
        };
        let (mut state, is_state_damaged) = match self.load_container_state(id) {
            Err(Error::Damaged { .. }) => (state_for_unreadable_file(&record), true),
            state => (state?.unwrap_or_default(), false),
        };
        let has_rebooted = !state.boot_id.is_empty() && state.boot_id != skep_common::procfs::boot_id();
        let was_active = state.status.is_active();
        if !has_rebooted {
            self.kill_processes(&record, &state);
        }
        tracing::warn!(container.id = %id, rebooted = has_rebooted, "healing");
        if let Some(exit_state) = self.load_fallback_exit_state(id, &state) {
            state = exit_state;
        }
        let was_interrupted = state.status.is_active();
        let exit_code = if was_interrupted { EXIT_CODE_KILLED } else { state.exit_code };
        // A container that ended with a reboot did not die just now.
        let just_died = was_interrupted && !has_rebooted;
        let should_remove =
            record.config.auto_remove && state.started_at.is_some() && !self.container_paths(id).is_being_restarted();
        self.tear_down_container(id, should_remove)?;
        if should_remove {
            if just_died {
                self.emit_die_event(&record, &state, EXIT_CODE_KILLED);
            }
            return Ok(false);
        }
        // After a reboot, `restart_containers_after_reboot` decides whether to restart the container.
        let should_restart = was_active
            && !has_rebooted
            && !state.stopped_by_user
            && restart_wanted(record.config.restart, exit_code, state.restart_count);
        if was_interrupted {
            state = ContainerState {
                status: Status::Exited,
                exit_code: if has_rebooted || is_state_damaged { EXIT_CODE_LOST } else { EXIT_CODE_KILLED },
                finished_at: Some(process::now()),
                error: match (is_state_damaged, has_rebooted) {
                    (true, _) => "the container's state.json was damaged".to_owned(),
                    (false, true) if record.is_task() => MACHINE_WENT_DOWN.to_owned(),
                    (false, true) => String::new(),
                    (false, false) => "the container's shim was killed".to_owned(),
                },
                ..state
            };
        }
        state.init = None;
        state.shim = None;
        state.restart_count += u32::from(should_restart);
        state.store(&self.container_paths(id), Durability::Durable)?;
        self.remove_fallback_exit_state(id);
        if just_died {
            self.emit_die_event(&record, &state, state.exit_code);
        }
        Ok(should_restart)
    }

    /// The container's exit state from the fallback file, if the shim that `state` names could not write state.json.
    fn load_fallback_exit_state(&self, id: &str, state: &ContainerState) -> Option<ContainerState> {
        let exit_state = files::load_json::<ContainerState>(&self.roots().fallback_exit_dir().join(id)).ok()??;
        (exit_state.shim == state.shim && exit_state.boot_id == state.boot_id)
            .then_some(ContainerState { shim: None, ..exit_state })
    }

    /// Removes the container's fallback exit state file. A leftover file is harmless, because it matches no other shim.
    pub(crate) fn remove_fallback_exit_state(&self, container_id: &str) {
        files::remove_file(&self.roots().fallback_exit_dir().join(container_id)).ok();
    }

    /// The state to report for a container that cannot be repaired.
    pub(crate) fn state_after_failed_repair(&self, id: &str, state: ContainerState) -> ContainerState {
        self.load_fallback_exit_state(id, &state).unwrap_or_else(|| state_without_exit_record(state))
    }

    /// Writes the `die` event that the shim could not.
    fn emit_die_event(&self, record: &ContainerRecord, state: &ContainerState, exit_code: i32) {
        let seconds = state.started_at.map_or(0, |start_time| process::now().duration_since(start_time).as_secs());
        let attributes = [("exitCode", &*exit_code.to_string()), ("execDuration", &*seconds.to_string())];
        self.journal().record_container_event(record, "die", &attributes);
    }

    /// Releases a container's kernel and network resources; with `should_remove`, also removes the container. Idempotent. The
    /// caller holds the lock or acts for the shim.
    pub(crate) fn tear_down_container(&self, id: &str, should_remove: bool) -> Result<()> {
        let paths = self.container_paths(id);
        let launch_config = Launch::load_if_exists(&paths);
        let was_mounted = matches!(launch_config, Ok(Some(_)));
        let delete_result = match launch_config {
            Ok(Some(launch_config)) => kernel::delete(&launch_config.container).map_err(Error::from),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        let release_result = self.leave_networks(id).and(self.release_volume_mounts(id));
        // If teardown was incomplete, keep the run directory for the next attempt.
        let run_dir_result =
            if delete_result.is_ok() && release_result.is_ok() { paths.remove_run_directory() } else { Ok(()) };
        if was_mounted
            && run_dir_result.is_ok()
            && let Ok(Some(record)) = files::load_json(&paths.config_file())
        {
            self.journal().record_volume_unmount_events(&record);
        }
        let remove_result = if should_remove { self.delete_container_files(id, true) } else { Ok(()) };
        delete_result.and(release_result).and(run_dir_result).and(remove_result)
    }

    fn leave_networks(&self, id: &str) -> Result<()> {
        let sandbox = skep_net::SandboxId::new(id)?;
        let previous_sandbox = self.net().sandbox(&sandbox).unwrap_or_default();
        match self.net().disconnect(&sandbox) {
            Ok(()) | Err(skep_net::Error::SandboxNotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        if let Some(sandbox) = previous_sandbox {
            self.journal().record_endpoint_events("disconnect", &sandbox);
        }
        Ok(())
    }

    /// Whether the container is recorded as running and its shim is alive.
    fn is_running_with_live_shim(&self, id: &str) -> bool {
        let state = self.load_container_state(id).ok().flatten().unwrap_or_default();
        state.status.is_active() && state.shim.is_some_and(|shim| shim.is_alive())
    }

    /// Removes the network sandboxes of containers that are neither running nor starting.
    pub(crate) fn remove_stale_sandboxes(&self) -> Result<()> {
        self.remove_stale_sandboxes_except(&BTreeSet::new())
    }

    /// Continues after a failure, and returns the first one.
    fn remove_stale_sandboxes_except(&self, supervised_ids: &BTreeSet<String>) -> Result<()> {
        let mut result = Ok(());
        for sandbox_id in self.net().connected_sandbox_ids()? {
            if !supervised_ids.contains(sandbox_id.as_str()) {
                result = result.and(self.remove_sandbox_if_stale(&sandbox_id));
            }
        }
        result
    }

    fn remove_sandbox_if_stale(&self, sandbox_id: &skep_net::SandboxId) -> Result<()> {
        let id = sandbox_id.as_str();
        if !skep_common::names::is_id(id) || self.is_running_with_live_shim(id) {
            return Ok(());
        }
        // Hold the container's lock until the disconnect is done. Otherwise a concurrent start would lose its new network.
        let _lock = match FileLock::attempt_existing(&self.container_paths(id).lock_file()) {
            Ok(Some(lock)) => match self.load_container_state(id) {
                Ok(None | Some(ContainerState { shim: None, .. })) => Some(lock),
                _ => return Ok(()),
            },
            Ok(None) => return Ok(()),
            // The container has been removed.
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error.into()),
        };
        Ok(self.net().disconnect(sandbox_id)?)
    }

    /// Removes the leftovers of a container without `config.json`: one that was partly created or partly removed.
    pub(crate) fn remove_incomplete_container(&self, id: &str) -> Result<()> {
        self.tear_down_container(id, false)?;
        self.delete_container_files(id, false)
    }

    /// Removes the run directories of containers that no longer exist.
    fn remove_stale_run_directories(&self, supervised_ids: &BTreeSet<String>) -> Result<()> {
        for id in self.run_root_container_ids()?.iter() {
            if !supervised_ids.contains(id) && !self.container_paths(id).directory.exists() {
                self.tear_down_container(id, false)?;
            }
        }
        Ok(())
    }
}

/// The state to assume if the shim left no exit record: a container without processes has exited, with the code that
/// recovery will give it.
fn state_without_exit_record(state: ContainerState) -> ContainerState {
    let has_rebooted = state.boot_id != skep_common::procfs::boot_id();
    let has_live_process = !has_rebooted && [state.shim, state.init].into_iter().flatten().any(ProcessId::is_alive);
    if has_live_process || !state.status.is_active() {
        return state;
    }
    ContainerState {
        status: Status::Exited,
        init: None,
        shim: None,
        exit_code: if has_rebooted { EXIT_CODE_LOST } else { EXIT_CODE_KILLED },
        finished_at: Some(process::now()),
        error: "the container's exit status could not be recorded".to_owned(),
        ..state
    }
}

/// The state assumed for a container whose state.json is unreadable: it may have run.
fn state_for_unreadable_file(record: &ContainerRecord) -> ContainerState {
    ContainerState { status: Status::Running, started_at: Some(record.created), ..ContainerState::default() }
}
