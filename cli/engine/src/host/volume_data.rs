//! The files of this host's volumes: export, import, backup and restore. Everything here blocks, and needs no swarm.

use std::io::{Read, Write};
use std::path::Path;

use skep_cluster_api::{
    BackupPolicy, CatalogEntry, CheckReport, ListCatalogResponse, SnapshotRemoval, StartRestoreResponse,
};
use skep_cluster_model::catalog::Selection;
use skep_worker::volume_data;
pub(crate) use skep_worker::volume_data::run_helper;
pub use skep_worker::volume_data::{RepositoryFiles, RestoreOptions, Verification, VerifyOptions};

use crate::engine::Engine;
use crate::error::Result;

impl Engine {
    /// Writes a volume's files as a tar archive. Running containers that can write to it are paused while it is copied.
    ///
    /// # Errors
    /// The volume does not exist or is backed by its own mount, or reading or writing fails.
    pub fn export_volume(&self, name: &str, output: impl Write) -> Result<()> {
        volume_data::export_volume(&self.runtime()?, name, output)
    }

    /// Creates a volume from a tar archive, completely or not at all. Returns a note on where replaced files were kept, or "".
    ///
    /// # Errors
    /// The volume has files and `replace` is false, a container is running on it, or the archive cannot be unpacked.
    pub fn import_volume(&self, name: &str, input: impl Read, replace: bool) -> Result<String> {
        volume_data::import_volume(&self.runtime()?, name, input, replace)
    }

    /// Ends, on this node, the move or restore that has locked a volume. It is not an error if there is none.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the volume does not exist. Also fails if the lock cannot be removed.
    pub fn unlock_volume(&self, name: &str) -> Result<()> {
        Ok(self.runtime()?.volumes().unlock(name)?)
    }

    /// Backs up several volumes at the same instant, as one snapshot set. If a retention policy is set, it also prunes the repository once
    /// a day.
    ///
    /// # Errors
    /// The volume or the repository cannot be used, or a hook fails. Consistency `stop` is refused while a writer is running.
    pub fn back_up_volumes(
        &self,
        names: &[String],
        repository: &RepositoryFiles,
        policy: &BackupPolicy,
    ) -> Result<Selection> {
        volume_data::back_up_volumes(&self.runtime()?, names, repository, policy)
    }

    /// Atomically restores a volume and the volumes that were saved with it. Returns the snapshots that were used.
    ///
    /// # Errors
    /// No single snapshot matches, it cannot be read, or a container is running on a volume. The volumes are then unchanged.
    pub fn restore_volumes(
        &self,
        options: &RestoreOptions,
        repository: &RepositoryFiles,
    ) -> Result<StartRestoreResponse> {
        volume_data::restore_volumes(&self.runtime()?, options, repository)
    }

    /// Restores a backup set into scratch volumes, and runs a command on them in a container without a network.
    ///
    /// # Errors
    /// No single backup set matches, the set cannot be restored, or the verification command cannot be started or times out.
    pub fn verify_backup(&self, options: &VerifyOptions, repository: &RepositoryFiles) -> Result<Verification> {
        volume_data::verify_backup(&self.runtime()?, options, repository)
    }

    /// The snapshots that skep has saved in a repository, oldest first, and the IDs of those that are known to be damaged.
    ///
    /// # Errors
    /// The repository cannot be read.
    pub fn list_backup_catalog(&self, repository: &RepositoryFiles) -> Result<ListCatalogResponse> {
        volume_data::list_backup_catalog(repository)
    }

    /// Checks a backup repository for missing and damaged objects. Later backups upload the data of such objects again.
    ///
    /// # Errors
    /// The repository cannot be used. Damage is not an error, but part of the report.
    pub fn check_backups(&self, repository: &RepositoryFiles, reads_data: bool) -> Result<CheckReport> {
        volume_data::check_backups(&self.runtime()?, repository, reads_data)
    }

    /// Removes the given snapshots and all other snapshots of their backup sets, and returns the removed ones. Their data stays until it is
    /// pruned.
    ///
    /// # Errors
    /// An ID is unknown, a snapshot is protected, or the repository cannot be written.
    pub fn remove_backups(&self, repository: &RepositoryFiles, removal: &SnapshotRemoval) -> Result<Vec<CatalogEntry>> {
        volume_data::remove_backups(&self.runtime()?, repository, removal)
    }

    /// Deletes the data that no snapshot needs.
    ///
    /// # Errors
    /// The repository is damaged or cannot be written, or another process is writing to it.
    pub fn prune_backups(&self, repository: &RepositoryFiles) -> Result<()> {
        volume_data::prune_backups(repository)
    }

    /// Downloads a snapshot of the swarm's state and its key to two new files with mode 0600, and returns which one it chose. It searches
    /// only the origins whose ID starts with `origin_prefix`.
    ///
    /// # Errors
    /// One of the files exists, no snapshot matches `snapshot_selector`, or the repository cannot be read.
    pub fn fetch_swarm_snapshot(
        &self,
        repository: &RepositoryFiles,
        snapshot_selector: &str,
        origin_prefix: &str,
        file: &Path,
        key_file: &Path,
    ) -> Result<Selection> {
        volume_data::fetch_swarm_snapshot(
            &self.runtime()?,
            repository,
            snapshot_selector,
            origin_prefix,
            file,
            key_file,
        )
    }
}
