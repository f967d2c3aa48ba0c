//! Finds the containers that mount a volume, and whether they can be accessing it.

use super::Volumes;
use super::locks::{VolumeGuard, busy_error};
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files;
use crate::records::config::{ContainerRecord, MountPoint, MountType};
use crate::records::state::{ContainerState, ProcessId};

/// A container that mounts a volume.
#[derive(Debug, Clone)]
pub struct VolumeUser {
    /// The container's configuration.
    pub record: ContainerRecord,
    /// The container's state.
    pub state: ContainerState,
    /// Whether the container has a read-write mount of the volume.
    pub can_write: bool,
    /// Whether the container may have processes: it is running, starting, or not yet torn down.
    pub is_active: bool,
}

impl Volumes {
    /// The containers that mount a volume, after crash recovery.
    ///
    /// # Errors
    /// The containers cannot be read.
    pub fn users(&self, name: &str) -> Result<Vec<VolumeUser>> {
        self.repair_users(name)?;
        self.read_users(name)
    }

    /// Runs crash recovery on the containers that mount the volume `name`. The caller must not hold a volume directory's flock(2) or the
    /// global volume lock, because recovery may start containers and remove volumes.
    pub(crate) fn repair_users(&self, name: &str) -> Result<()> {
        for id in self.containers_using_volume(name)? {
            if let Err(error) = self.runtime.repair_container(&id) {
                tracing::warn!(container.id = %id, error = %DisplayChain(&error), "cannot repair the container");
            }
        }
        Ok(())
    }

    /// Like [`Self::users`], without crash recovery.
    pub(crate) fn read_users(&self, name: &str) -> Result<Vec<VolumeUser>> {
        let mounts_this_volume = |mount_point: &MountPoint| matches!(&mount_point.kind, MountType::Volume { name: other, .. } if other == name);
        let mut mounting_containers = Vec::new();
        for id in self.runtime.all_container_ids()?.iter() {
            let paths = self.runtime.container_paths(id);
            let record = match files::load_json::<ContainerRecord>(&paths.config_file()) {
                // This damaged container is not running, and cannot start.
                Err(Error::Damaged { .. }) if !paths.run.exists() => None,
                record => record?,
            };
            let Some(record) = record.filter(|record| record.mounts.iter().any(mounts_this_volume)) else { continue };
            let state = self.runtime.load_container_state(id)?.unwrap_or_default();
            let is_running = state.status.is_active() && state.shim.is_some_and(ProcessId::is_alive);
            let can_write =
                record.mounts.iter().any(|mount_point| mounts_this_volume(mount_point) && !mount_point.read_only);
            mounting_containers.push(VolumeUser {
                record,
                state,
                can_write,
                is_active: is_running || paths.run.exists(),
            });
        }
        Ok(mounting_containers)
    }

    /// Ensures that no container writes to a volume until the guard is dropped.
    ///
    /// # Errors
    /// [`Error::VolumeBusy`] if a task is running with write access, [`Error::VolumeConflict`] if another container is.
    pub fn exclude_writers(&self, name: &str) -> Result<VolumeGuard> {
        self.get(name)?;
        self.repair_users(name)?;
        let start_lock = self.close_start_gate(name)?;
        self.check_stopped(name, |user| user.can_write)?;
        Ok(start_lock)
    }

    /// Fails if a container that mounts the volume and matches `is_selected` is active.
    ///
    /// # Errors
    /// [`Error::VolumeBusy`] if all such containers are swarm tasks, which the managers will stop, and [`Error::VolumeConflict`] otherwise.
    pub fn check_stopped(&self, name: &str, is_selected: impl Fn(&VolumeUser) -> bool) -> Result<()> {
        let active_users = self.read_users(name)?.into_iter().filter(|user| user.is_active && is_selected(user));
        match active_users.map(|user| user.record).min_by_key(ContainerRecord::is_task) {
            None => Ok(()),
            Some(task) if task.is_task() => {
                Err(busy_error(name, format!("in use by running task {}, which has to stop first", task.name)))
            }
            Some(standalone_container) => Err(Error::VolumeConflict(format!(
                "volume {name} is in use by running container {}: stop it first",
                standalone_container.name
            ))),
        }
    }
}
