//! Removes and renames containers (`rm` and `rename`).
//!
//! A removal runs in this order, so that it can be resumed. First `config.json` is renamed to `removing.json`, or to
//! `removing-volumes.json` if anonymous volumes are removed too. From then on, no command sees the container. Then its name is released,
//! its anonymous volumes are removed, a task's log is archived, and its directory is deleted.

use std::fs;

use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files;
use crate::kernel::quota;
use crate::lifecycle::stop::KILL_TIMEOUT;
use crate::records::config::{ContainerRecord, MountType, NetworkMode};
use crate::records::transitions::Operation;
use crate::runtime::Runtime;
use crate::streams::control::Request;
use crate::streams::early_attach;

/// Options for removing a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoveOptions {
    /// Kill the container if it is running.
    pub force: bool,
    /// Also remove the container's anonymous volumes.
    pub volumes: bool,
}

impl Runtime {
    /// Removes a container.
    ///
    /// # Errors
    /// [`Error::RemoveRunning`] or [`Error::RemovePaused`] if the container is running or paused and `force` is not set,
    /// [`Error::NoSuchContainer`] if it does not exist, [`Error::VolumeConflict`] if it was removed but one of its volumes was kept because
    /// of a mount in it.
    pub fn remove(&self, name_or_id: &str, options: &RemoveOptions) -> Result<()> {
        let (record, state) = match self.record(name_or_id) {
            // Force removal whatever prevents the repair: a damaged file, a full disk, a missing network.
            Err(error) if options.force && !error.is_not_found() => {
                return self.remove_damaged_container(&self.resolve(name_or_id)?, options);
            }
            lookup_result => lookup_result?,
        };
        let container_id = record.id;
        if !options.force {
            Operation::Remove.check_allowed_in_status(state.status, &record.name)?;
        } else if state.status.can_stop() {
            match self.kill_for_removal(&container_id) {
                Err(error @ Error::WillNotDie(_)) => return Err(error),
                // The container may have exited, with only the recording of its exit failing.
                Err(_) => return self.remove_damaged_container(&container_id, options),
                Ok(()) => {}
            }
        }
        let lock = match self.lock_container(&container_id) {
            Ok(lock) => lock,
            // With `--rm`, the shim has already removed the container.
            Err(Error::NoSuchContainer(_)) if options.force => return Ok(()),
            Err(error) => return Err(error),
        };
        match self.wait_for_stable_state(&container_id)? {
            Some(state) if options.force && !state.status.can_remove() => {
                // The container has started in the meantime, so repeat the forced removal to stop it. This happens if a `start` command was
                // killed and its shim went on to start the container.
                drop(lock);
                return self.remove(&container_id, options);
            }
            Some(state) => Operation::Remove.check_allowed_in_status(state.status, &record.name)?,
            None => return Ok(()),
        }
        if !options.force && self.container_paths(&container_id).is_being_restarted() {
            return Err(Error::RemoveRunning(record.name));
        }
        self.tear_down_container(&container_id, false)?;
        let volume_conflicts = self.delete_files_and_volumes(&container_id, options.volumes)?;
        drop(lock);
        tracing::info!(container.id = %container_id, "removed");
        check_no_volume_kept(&volume_conflicts)
    }

    /// Removes the container of a volume operation and its anonymous volumes, if it was ever created.
    pub(crate) fn remove_scratch_container(&self, id: &str) -> Result<()> {
        match self.remove(id, &RemoveOptions { force: true, volumes: true }) {
            Err(error) if error.is_not_found() => Ok(()),
            removal_result => removal_result,
        }
    }

    /// Removes a container that cannot be repaired: its record cannot be read, or its state cannot be written.
    fn remove_damaged_container(&self, id: &str, options: &RemoveOptions) -> Result<()> {
        let stop_request = Request::Stop { signal: Some(libc::SIGKILL), timeout: Some(0), for_removal: true };
        if let Ok(stream) = self.send_shim_request(id, &stop_request) {
            // Best effort: if the shim fails to stop the container, teardown kills the remaining processes.
            stream.set_read_timeout(Some(KILL_TIMEOUT)).ok();
            self.wait_for_container_exit(id, None, &stream).ok();
        }
        let lock = match self.lock_container(id) {
            Err(Error::NoSuchContainer(_)) => return Ok(()),
            lock => lock?,
        };
        self.tear_down_container(id, false)?;
        let volume_conflicts = self.delete_files_and_volumes(id, options.volumes)?;
        drop(lock);
        tracing::info!(container.id = %id, "removed, though damaged");
        check_no_volume_kept(&volume_conflicts)
    }

    /// Renames a container.
    ///
    /// # Errors
    /// [`Error::NameConflict`] if the new name is taken, [`Error::InvalidName`] if it is invalid, [`Error::NoSuchContainer`] if the
    /// container does not exist.
    pub fn rename(&self, name_or_id: &str, new_name: &str) -> Result<()> {
        let id = self.resolve(name_or_id)?;
        let new_name = new_name.strip_prefix('/').unwrap_or(new_name);
        self.modify_repaired_container(&id, || self.rename_locked_container(&id, new_name))
    }

    fn rename_locked_container(&self, id: &str, new_name: &str) -> Result<()> {
        let (mut record, container_state) =
            self.load_record_and_state(id)?.ok_or_else(|| Error::NoSuchContainer(id.to_owned()))?;
        Operation::Rename.check_allowed_in_status(container_state.status, id)?;
        if record.name == new_name {
            return Err(Error::InvalidConfig("Renaming a container with the same name as its current name".to_owned()));
        }
        self.reserve_name(new_name, id)?;
        let old_name = std::mem::replace(&mut record.name, new_name.to_owned());
        files::store_json(&self.container_paths(id).config_file(), &record)?;
        self.journal().record_container_event(&record, "rename", &[("oldName", &format!("/{old_name}"))]);
        self.release_name(&old_name, id)?;
        // Rejoin the networks, because other containers resolve this one by name.
        match container_state.status.is_active() && record.config.network == NetworkMode::Endpoints {
            true => self.join_networks(&record).map(drop),
            false => Ok(()),
        }
    }

    /// Removes a container's files. A removal that was killed is resumed with its original options.
    pub(crate) fn delete_container_files(&self, id: &str, remove_volumes: bool) -> Result<()> {
        self.delete_files_and_volumes(id, remove_volumes)?.iter().for_each(|reason| tracing::error!("{reason}"));
        Ok(())
    }

    /// Deletes a container's files and, if requested, its anonymous volumes. Returns the reason for each volume that was kept because of a
    /// mount in it. That is not an error here, because it would leave the container half removed.
    fn delete_files_and_volumes(&self, container_id: &str, remove_volumes: bool) -> Result<Vec<String>> {
        let paths = self.container_paths(container_id);
        if paths.config_file().exists() {
            // Delete the list of newly created volumes before the container's config file. If removal were interrupted with only that list
            // left, the next attempt would assume that `create` had failed and delete those volumes.
            files::remove_file(&paths.new_volumes_file())?;
        } else if let Ok(Some(names)) = files::load_json::<Vec<String>>(&paths.new_volumes_file()) {
            names.iter().for_each(|name| self.volumes().remove_volume_best_effort(name));
        }
        let remove_volumes =
            remove_volumes && paths.config_file().exists() || paths.config_file_during_removal(true).exists();
        let removal_record_path = paths.config_file_during_removal(remove_volumes);
        match fs::rename(paths.config_file(), &removal_record_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::file_error("rename", paths.config_file())(error));
            }
            _ => {}
        }
        let record: Option<ContainerRecord> = files::load_json(&removal_record_path).unwrap_or_default();
        if let Some(record) = &record {
            self.release_name(&record.name, container_id)?;
        } else {
            self.release_names_of(container_id)?;
        }
        let mut volume_conflicts = Vec::new();
        for mount_point in record
            .iter()
            .flat_map(|record| &record.mounts)
            .filter(|mount_point| remove_volumes && mount_point.anonymous)
        {
            if let MountType::Volume { name, .. } = &mount_point.kind {
                match self.volumes().remove(name, true) {
                    Ok(()) | Err(Error::VolumeInUse { .. }) => {}
                    Err(Error::VolumeConflict(reason)) => volume_conflicts.push(reason),
                    Err(error) => return Err(error),
                }
            }
        }
        // A removal must work on a full disk, because it is how users free space.
        if let Some(record) = &record
            && let Err(error) = self.archive_task_log(record)
        {
            let error = DisplayChain(&error).to_string();
            tracing::warn!(container.id = %container_id, error, "cannot archive the task's log; it is deleted with the container");
            self.journal().record_container_event(record, "log_lost", &[("error", &error)]);
        }
        early_attach::reject_waiting_clients(self.roots(), container_id);
        self.remove_fallback_exit_state(container_id);
        quota::release_project_quota(&paths.directory, &paths.overlay_upper_dir());
        files::remove_tree(&paths.directory)?;
        if let Some(record) = &record {
            self.journal().record_container_event(record, "destroy", &[]);
        }
        Ok(volume_conflicts)
    }

    /// Releases the name of a container whose creation was killed before the name was recorded.
    fn release_names_of(&self, container_id: &str) -> Result<()> {
        self.reserved_names_of(container_id)?.iter().try_for_each(|name| self.release_name(name, container_id))
    }

    /// Finds a container's names without its record.
    pub(crate) fn reserved_names_of(&self, id: &str) -> Result<Vec<String>> {
        let mut reserved_names = Vec::new();
        let directory = self.roots().name_reservations_dir();
        for entry in fs::read_dir(&directory).map_err(Error::file_error("read", &directory))? {
            let entry = entry.map_err(Error::file_error("read", &directory))?;
            if fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == id)
                && let Some(name) = entry.file_name().to_str()
            {
                reserved_names.push(name.to_owned());
            }
        }
        Ok(reserved_names)
    }
}

fn check_no_volume_kept(reasons: &[String]) -> Result<()> {
    match reasons {
        [] => Ok(()),
        _ => Err(Error::VolumeConflict(format!("removed the container, but {}", reasons.join("; ")))),
    }
}
