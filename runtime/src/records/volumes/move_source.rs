//! The source volume of a move: it is locked for the final copy, and deleted or renamed after the switch.

use rustix::fs::RenameFlags;

use super::locks::{LOCKED, VOLUME_MOVED};
use super::operation::VolumeOperation;
use crate::error::{Error, Result};

impl VolumeOperation {
    /// Fails unless the volume can be moved to another node.
    ///
    /// # Errors
    /// Returns [`Error::NoSuchVolume`] if the volume does not exist. Returns [`Error::VolumeConflict`] if it is a mounted file system or a
    /// standalone container uses it. Returns [`Error::VolumeBusy`] if another volume operation has locked it.
    pub fn check_movable(&self, name: &str) -> Result<()> {
        self.check_renamable(name, &self.moved_name(name))?;
        match self.volumes.read_users(name)?.iter().find(|user| !user.record.is_task()) {
            None => Ok(()),
            Some(user) => Err(Error::VolumeConflict(format!(
                "volume {name} is in use by container {}, which is not a swarm task and cannot move: remove it first",
                user.record.name
            ))),
        }
    }

    /// Locks a volume durably. From then on no container runs on it and it cannot be removed, until the operation ends.
    ///
    /// # Errors
    /// As [`Self::check_movable`]; [`Error::VolumeBusy`] while a task is running on it.
    pub fn lock(&self, name: &str) -> Result<()> {
        self.volumes.repair_users(name)?;
        let _lock = self.volumes.lock()?;
        self.check_not_ended()?;
        self.check_movable(name)?;
        let _volume_dir_lock = self.volumes.close_start_gate(name)?;
        // Check for running containers only when first locking the volume. Once it is locked no container can start, although one may
        // briefly look active while its start is being rejected.
        if !self.has_locked(name)? {
            self.volumes.check_stopped(name, |_| true)?;
        }
        self.volumes.write_marker(&self.volumes.directory().join(name), LOCKED, &self.id)
    }

    /// Whether this operation has locked the volume.
    ///
    /// # Errors
    /// [`Error::NoSuchVolume`] if the volume does not exist.
    pub fn has_locked(&self, name: &str) -> Result<bool> {
        self.volumes.get(name)?;
        self.has_marker(&self.volumes.directory().join(name), LOCKED)
    }

    pub(super) fn delete_source(&self, name: &str) -> Result<()> {
        self.disable_unstarted_containers(name)?;
        self.move_to_trash(name)
    }

    /// Keeps the source volume of a completed move by renaming it to `NAME.moved-ID`. The volume is unlocked only after the rename, so a
    /// retry after a crash may pass the new name; that call does nothing.
    pub(super) fn keep_source(&self, name: &str) -> Result<()> {
        if name.ends_with(&self.moved_name("")) {
            return Ok(());
        }
        self.disable_unstarted_containers(name)?;
        let (volumes, new_name) = (self.volumes.directory(), self.moved_name(name));
        self.volumes.rename_directory(&volumes.join(name), &volumes.join(&new_name), RenameFlags::empty())?;
        self.volumes.runtime.journal().record_volume_event("destroy", name);
        self.volumes.emit_create_event(&new_name).map(drop)
    }

    /// Marks the containers that mount a moved volume but have never started, so that they cannot start later with a new, empty volume of
    /// the same name. Swarm task containers that have already run need no marker, because they are never restarted.
    fn disable_unstarted_containers(&self, name: &str) -> Result<()> {
        for user in self.volumes.read_users(name)?.iter().filter(|user| user.state.started_at.is_none()) {
            let paths = self.volumes.runtime.container_paths(&user.record.id);
            let write_result = self.volumes.write_marker(&paths.directory, VOLUME_MOVED, name);
            // The container may have been removed meanwhile.
            if paths.config_file().exists() {
                write_result?;
            }
        }
        Ok(())
    }

    pub(super) fn moved_name(&self, name: &str) -> String {
        format!("{name}.moved-{:.8}", self.id)
    }
}
