//! Manages this node's on-disk state for a volume move, backup, restore or import, and cleans it up when the operation finishes or is
//! cancelled.
//!
//! ```text
//! ROOT/volumes/.operations/<id>/<name>/   a staging volume: see `staging`
//! ROOT/volumes/.operations/<id>.ended     the tombstone: a symbolic link that says how the operation ended
//! RUN_ROOT/volume-operations/<id>/        the caller's temporary files
//! ```
//! An operation of the swarm lasts until the leader ends it; its tombstone then refuses the late steps of a deposed leader. A local
//! operation lasts while its process holds a flock(2) on its run directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::RenameFlags;
use skep_common::files::sync_directory;
use skep_common::names;

use super::locks::{INSTALLED, LOCKED, MARKERS, VolumeGuard, read_marker};
use super::{REMOVING_PREFIX, Volumes};
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files;
use crate::kernel::quota;

const LOCAL_SUFFIX: &str = ".local";
const TOMBSTONE_SUFFIX: &str = ".ended";
const ID_LENGTH_MAX: usize = 64;
const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Staging volumes of this age belong to an operation that the swarm has forgotten.
const STAGING_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// What happens to an operation's volumes when it ends. Staging volumes and locks are always removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationEnd {
    /// Ends the volume operation by unlocking its volumes, without deleting or renaming any of them.
    Release,
    /// Ends a volume move by deleting the source volumes that it locked on this node.
    DeleteSource,
    /// The volumes that the operation has locked are renamed to `NAME.moved-ID`.
    KeepSource,
    /// Deletes the volumes that the operation installed and no container has used, and restores the volumes that they replaced.
    Discard,
}

impl OperationEnd {
    const ALL: [Self; 4] = [Self::Release, Self::DeleteSource, Self::KeepSource, Self::Discard];

    /// The value stored in the tombstone, the marker that records how the operation ended.
    fn as_str(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::DeleteSource => "delete-source",
            Self::KeepSource => "keep-source",
            Self::Discard => "discard",
        }
    }
}

/// One operation on this node's volumes. Every method is idempotent, also after a kill; the caller runs one at a time.
#[derive(Debug)]
pub struct VolumeOperation {
    pub(super) volumes: Volumes,
    pub(super) id: String,
    /// The flock(2) that shows that this process is still running the volume operation. It is set only for operations started on this host
    /// instead of by the swarm. Such an operation unlocks its volumes when it is dropped.
    owner: Option<VolumeGuard>,
}

pub(super) fn is_local_operation(id: &str) -> bool {
    id.ends_with(LOCAL_SUFFIX)
}

/// The names in a directory, without hidden ones; none if it is missing.
pub(super) fn list_names(directory: &Path) -> Result<Vec<String>> {
    Ok(list_all_names(directory)?.into_iter().filter(|name| names::is_restricted(name)).collect())
}

fn list_all_names(directory: &Path) -> Result<Vec<String>> {
    let result = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        result => {
            result.and_then(|entries| entries.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect())
        }
    };
    result.map_err(Error::file_error("read", directory))
}

impl Volumes {
    /// Returns a handle to the swarm-managed volume operation (move, backup or restore) `id`. Creating the handle writes nothing to disk.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for an invalid ID.
    pub fn operation(&self, id: &str) -> Result<VolumeOperation> {
        if !names::is_restricted(id) || id.contains('.') || id.len() > ID_LENGTH_MAX {
            return Err(Error::InvalidConfig(format!("invalid volume operation ID {id:?}")));
        }
        Ok(VolumeOperation { volumes: self.clone(), id: id.to_owned(), owner: None })
    }

    /// Starts a volume operation that is run by this process instead of by the swarm. Its volumes are unlocked when the returned handle is
    /// dropped. If the process is killed, the next volume operation or `volume prune` cleans up.
    ///
    /// # Errors
    /// The operation's run directory cannot be created.
    pub fn start_local_operation(&self) -> Result<VolumeOperation> {
        self.remove_operation_leftovers();
        loop {
            // A concurrent cleanup can remove the new operation directory before this process has locked it.
            let operation_id = format!("{}{LOCAL_SUFFIX}", names::short_id(&names::random_id()));
            if let Some(operation) = self.claim_local_operation(&operation_id)? {
                return Ok(operation);
            }
        }
    }

    /// Takes ownership of a local volume operation; `None` if another process owns it.
    fn claim_local_operation(&self, id: &str) -> Result<Option<VolumeOperation>> {
        let directory = self.operations_run_directory().join(id);
        files::make_directory(&directory)?;
        let owner_lock = match VolumeGuard::acquire(&directory, File::try_lock, Duration::ZERO) {
            Err(Error::File { source, .. }) if source.kind() == ErrorKind::NotFound => None,
            owner_lock => owner_lock?,
        };
        Ok(owner_lock.map(|owner_lock| VolumeOperation {
            volumes: self.clone(),
            id: id.to_owned(),
            owner: Some(owner_lock),
        }))
    }

    /// Removes what killed local operations have left, old tombstones and forgotten staging volumes. Failures are logged.
    pub fn remove_operation_leftovers(&self) {
        let remove_leftover = |name: &str| {
            let path = self.operations_directory().join(name);
            let modified_at = fs::symlink_metadata(&path).and_then(|status| status.modified());
            let age = modified_at.ok().and_then(|time| time.elapsed().ok()).unwrap_or_default();
            match name.ends_with(TOMBSTONE_SUFFIX) {
                true if age > TOMBSTONE_LIFETIME => files::remove_file(&path),
                false if is_local_operation(name) => self.claim_local_operation(name).map(drop),
                false if age > STAGING_LIFETIME && !self.operation(name)?.is_half_installed()? => {
                    self.operation(name)?.remove_scratch()?;
                    self.operation(name)?.remove_staging_volumes()
                }
                _ => Ok(()),
            }
        };
        let errors = match self.operation_entries() {
            Ok(names) => names.iter().filter_map(|name| remove_leftover(name).err()).collect(),
            Err(error) => vec![error],
        };
        for error in errors {
            tracing::warn!(error = %DisplayChain(&error), "cannot remove the leftovers of a volume operation");
        }
    }

    /// The IDs of the swarm's operations that have files or locks on this node.
    ///
    /// # Errors
    /// A directory cannot be read.
    pub fn unfinished_operations(&self) -> Result<BTreeSet<String>> {
        let mut ids = self.operation_entries()?;
        ids.retain(|name| !name.ends_with(TOMBSTONE_SUFFIX) && !is_local_operation(name));
        for name in list_names(&self.directory())? {
            ids.extend(self.holder(&name)?);
        }
        Ok(ids)
    }

    /// Forcibly unlocks a volume by ending the move, backup or restore that has locked it, if any. That operation cannot be resumed,
    /// because its copy of the volume would lack later writes.
    ///
    /// # Errors
    /// [`Error::NoSuchVolume`], or a file cannot be changed.
    pub fn unlock(&self, name: &str) -> Result<()> {
        self.get(name)?;
        self.end_hold(name)?;
        self.remove_operation_leftovers();
        let Some(operation_id) = self.holder(name)? else { return Ok(()) };
        let operation = self.operation(&operation_id)?;
        // Clean up with `Release` directly instead of calling `end`. If an earlier attempt to delete the volume was interrupted, `end`
        // would finish the deletion.
        let tombstone_result = operation.write_tombstone(OperationEnd::Release);
        operation.clean_up(OperationEnd::Release).and(tombstone_result)
    }

    fn operation_entries(&self) -> Result<BTreeSet<String>> {
        let stored_names = list_names(&self.operations_directory())?;
        Ok(stored_names.into_iter().chain(list_names(&self.operations_run_directory())?).collect())
    }

    pub(super) fn operations_directory(&self) -> PathBuf {
        self.directory().join(".operations")
    }

    fn operations_run_directory(&self) -> PathBuf {
        self.runtime.roots().run_root.join("volume-operations")
    }
}

impl VolumeOperation {
    /// A directory below the run root that is removed when the operation ends. It may not exist yet.
    pub fn run_directory(&self) -> PathBuf {
        self.volumes.operations_run_directory().join(&self.id)
    }

    /// Fails if the operation has ended on this node.
    ///
    /// # Errors
    /// [`Error::VolumeConflict`] if the operation has ended.
    pub fn check_not_ended(&self) -> Result<()> {
        match self.read_tombstone()? {
            None => Ok(()),
            Some(_) => Err(Error::VolumeConflict(format!(
                "volume operation {} has ended on this node, or its volume was unlocked: start a new one",
                self.id
            ))),
        }
    }

    /// Finishes the volume operation, and unlocks, deletes or renames its volumes according to `end_mode`. A repeated call ignores
    /// `end_mode` and completes the cleanup that the first call recorded. Returns the new names (`NAME.moved-ID`) of the source volumes
    /// that were kept.
    ///
    /// # Errors
    /// A file cannot be changed; the call can be repeated.
    pub fn end(&self, end_mode: OperationEnd) -> Result<Vec<String>> {
        let end_mode = self.read_tombstone()?.unwrap_or(end_mode);
        let tombstone_result = self.write_tombstone(end_mode);
        self.clean_up(end_mode)?;
        // Retry a failed tombstone write: if the disk was full, the cleanup may have freed space.
        tombstone_result.or_else(|_| self.write_tombstone(end_mode))?;
        self.volumes.reserve_space();
        let moved_name_suffix = self.moved_name("");
        Ok(list_names(&self.volumes.directory())?
            .into_iter()
            .filter(|name| name.ends_with(&moved_name_suffix))
            .collect())
    }

    fn read_tombstone(&self) -> Result<Option<OperationEnd>> {
        let end_mode_name =
            read_marker(&self.volumes.operations_directory().join(format!("{}{TOMBSTONE_SUFFIX}", self.id)))?;
        let parse_end_mode =
            |end_mode_name: String| OperationEnd::ALL.into_iter().find(|end_mode| end_mode.as_str() == end_mode_name);
        Ok(end_mode_name.map(|end_mode_name| parse_end_mode(end_mode_name).unwrap_or(OperationEnd::Release)))
    }

    fn write_tombstone(&self, end: OperationEnd) -> Result<()> {
        let directory = self.volumes.operations_directory();
        files::make_directory(&directory)?;
        sync_directory(&self.volumes.directory())?;
        self.volumes.write_marker(&directory, &format!("{}{TOMBSTONE_SUFFIX}", self.id), end.as_str())
    }

    fn clean_up(&self, end_mode: OperationEnd) -> Result<()> {
        // Empty the run directory first, because it may contain a key.
        for name in list_names(&self.run_directory())? {
            let path = self.run_directory().join(name);
            if path.is_dir() { files::remove_tree(&path)? } else { files::remove_file(&path)? }
        }
        self.remove_scratch()?;
        let volumes = self.volumes.directory();
        let lock = self.volumes.with_reserve(|| self.volumes.lock())?;
        let end_mode = if self.is_half_installed()? { OperationEnd::Discard } else { end_mode };
        for name in list_names(&volumes)? {
            let has_operation_marker = |marker| self.has_marker(&volumes.join(&name), marker);
            match end_mode {
                OperationEnd::DeleteSource if has_operation_marker(LOCKED)? => self.delete_source(&name)?,
                OperationEnd::KeepSource if has_operation_marker(LOCKED)? => self.keep_source(&name)?,
                OperationEnd::Discard if has_operation_marker(INSTALLED)? => self.staging(&name)?.uninstall()?,
                _ => {}
            }
        }
        for directory in list_names(&volumes)?.iter().map(|name| volumes.join(name)) {
            for marker in MARKERS {
                if self.has_marker(&directory, marker)? {
                    files::remove_file(&directory.join(marker))?;
                    sync_directory(&directory)?;
                }
            }
        }
        // Deleting many files must not block the creation of containers.
        drop(lock);
        self.empty_trash()?;
        self.remove_staging_volumes()?;
        files::remove_tree(&self.run_directory())
    }

    /// Whether [`Self::install_all`] has started, and one of its staging volumes is not installed yet.
    fn is_half_installed(&self) -> Result<bool> {
        for name in list_names(&self.directory())? {
            if self.has_marker(&self.staging(&name)?.staged(), LOCKED)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn empty_trash(&self) -> Result<()> {
        let volumes = self.volumes.directory();
        let mut trash_entries =
            list_all_names(&volumes)?.into_iter().filter(|name| name.starts_with(&self.trash_prefix()));
        trash_entries.try_for_each(|name| remove_volume_directory(&volumes.join(name)))
    }

    fn remove_staging_volumes(&self) -> Result<()> {
        list_names(&self.directory())?.iter().try_for_each(|name| self.staging(name)?.remove())?;
        files::remove_tree(&self.directory())
    }

    /// Removes a volume atomically; [`Self::clean_up`] then deletes its files.
    pub(super) fn move_to_trash(&self, name: &str) -> Result<()> {
        self.volumes.check_no_mounts(name, "remove")?;
        let volumes = self.volumes.directory();
        let trash_path = volumes.join(self.trash_prefix() + names::short_id(&names::random_id()));
        self.volumes.rename_directory(&volumes.join(name), &trash_path, RenameFlags::empty())?;
        self.volumes.runtime.journal().record_volume_event("destroy", name);
        Ok(())
    }

    /// Fails unless this operation may rename an existing volume to `new_name`.
    pub(super) fn check_renamable(&self, name: &str, new_name: &str) -> Result<()> {
        self.volumes.check_no_own_mount(name)?;
        self.volumes.check_no_mounts(name, "move or replace")?;
        let paths = [self.volumes.directory().join(name), self.volumes.data(name)];
        if let Some(path) = paths.iter().find(|path| path.is_symlink()) {
            return Err(Error::VolumeConflict(format!(
                "cannot move or replace volume {name}: {} is a symbolic link; copy its files yourself",
                path.display()
            )));
        }
        if !names::is_object_name(new_name) || self.volumes.directory().join(new_name).exists() {
            return Err(Error::VolumeConflict(format!(
                "cannot keep the old files of volume {name}: the name {new_name} is too long or in use"
            )));
        }
        self.volumes.check_no_other_holder(name, &self.id)
    }

    pub(super) fn has_marker(&self, directory: &Path, marker: &str) -> Result<bool> {
        Ok(read_marker(&directory.join(marker))?.is_some_and(|marker_operation_id| marker_operation_id == self.id))
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.volumes.operations_directory().join(&self.id)
    }

    fn trash_prefix(&self) -> String {
        format!("{REMOVING_PREFIX}{}.", self.id)
    }
}

impl Drop for VolumeOperation {
    fn drop(&mut self) {
        if self.owner.is_some()
            && let Err(error) = self.clean_up(OperationEnd::Release)
        {
            tracing::warn!(error = %DisplayChain(&error), "cannot remove temporary volume data; `skep volume prune` tries again");
        }
    }
}

/// Deletes the directory of a volume that is not listed, and frees its quota.
pub(super) fn remove_volume_directory(directory: &Path) -> Result<()> {
    quota::release_project_quota(directory, &directory.join("_data"));
    files::remove_tree(directory)
}
