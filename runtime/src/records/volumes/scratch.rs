//! An operation's temporary container and volumes. They are removed when it ends, also after a kill.

use skep_common::names;

use super::locks::read_marker;
use super::operation::{VolumeOperation, list_names};
use crate::error::Result;
use crate::files;

/// The name of a symlink in a volume operation's directory. Its target is the ID of the operation's temporary container, so that the
/// container can be removed after a crash.
const CONTAINER: &str = ".container";

impl VolumeOperation {
    /// Removes the scratch container and volumes of an earlier attempt, and returns the ID for a new container.
    ///
    /// # Errors
    /// The operation has ended, or a file cannot be changed.
    pub fn start_scratch(&self) -> Result<String> {
        self.check_not_ended()?;
        self.remove_scratch()?;
        let id = names::random_id();
        files::make_directory(&self.directory())?;
        self.volumes.write_marker(&self.directory(), CONTAINER, &id)?;
        Ok(id)
    }

    /// The name for a volume that is removed with the scratch container.
    pub fn scratch_volume_name(&self, index: usize) -> String {
        format!("{}{index}", self.scratch_prefix())
    }

    pub(super) fn remove_scratch(&self) -> Result<()> {
        let marker_path = self.directory().join(CONTAINER);
        let Some(container_id) = read_marker(&marker_path)? else { return Ok(()) };
        self.volumes.runtime.remove_scratch_container(&container_id)?;
        let lock = self.volumes.lock()?;
        for name in list_names(&self.volumes.directory())? {
            // Skip scratch volumes that are in use: a user may have mounted one to inspect it.
            if name.starts_with(&self.scratch_prefix()) && self.volumes.read_users(&name)?.is_empty() {
                self.move_to_trash(&name)?;
            }
        }
        drop(lock);
        self.empty_trash()?;
        files::remove_file(&marker_path)
    }

    fn scratch_prefix(&self) -> String {
        format!("scratch-{}.", self.id)
    }
}
