//! The engine's operations on volume data that need no swarm.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use skep_cluster::api::{BackupConsistency, BackupPolicy, BackupSnapshot};
use skep_volumes::{Access, Pass, Progress, export_tree, import_tree};

use super::backup::Backup;
use super::hooks::HookTarget;
use super::repository::RepositoryClient;
use super::restore::Destination;
use super::snapshots::{SnapshotIdentity, SnapshotQuery, clock_note, to_api_snapshot};
use super::{from_volumes_error, swarm_state};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::hostname;

/// A backup repository whose secrets are in files on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RepositoryFiles {
    /// `s3:https://HOST/BUCKET[/PREFIX]`, or a directory.
    pub url: String,
    /// The file with the repository's password.
    pub password_file: PathBuf,
    /// The file with the S3 credentials, as `NAME=VALUE` lines.
    pub credentials_file: Option<PathBuf>,
}

impl RepositoryFiles {
    fn read(&self) -> Result<Access> {
        let read = |path: &PathBuf| {
            std::fs::read(path).map_err(|error| Error::bad_argument(format!("cannot read {}: {error}", path.display())))
        };
        let credentials = self.credentials_file.as_ref().map(read).transpose()?.unwrap_or_default();
        Ok(Access { url: self.url.clone(), password: read(&self.password_file)?, credentials })
    }
}

impl Engine {
    /// Writes a volume's files as a tar archive. Returns a warning for each running container that can write to it.
    ///
    /// # Errors
    /// The volume does not exist or is backed by its own mount, or reading or writing fails.
    pub fn export_volume(&self, name: &str, output: impl Write) -> Result<Vec<String>> {
        let volumes = self.runtime()?.volumes();
        let _pin = volumes.pin(name)?;
        let writers = volumes.users(name)?.into_iter().filter(|user| user.is_active && user.can_write);
        export_tree(&volumes.data(name), output).map_err(from_volumes_error)?;
        let warning = |container: String| {
            format!("running container {container} can write to volume {name}: stop it for a consistent archive")
        };
        Ok(writers.map(|user| warning(user.record.name)).collect())
    }

    /// Creates a volume from a tar archive, completely or not at all. Returns a note on where replaced files were kept, or "".
    ///
    /// # Errors
    /// The volume has files and `replace` is false, a container is running on it, or the archive cannot be unpacked.
    pub fn import_volume(&self, name: &str, input: impl Read, replace: bool) -> Result<String> {
        let volumes = self.runtime()?.volumes();
        let operation = volumes.start_local_operation()?;
        let destination = Destination::new(volumes, &operation, name, replace)?;
        destination.check_unused()?;
        destination.fill(|data| import_tree(input, data).map_err(from_volumes_error))?;
        Ok(destination.install()?.unwrap_or_default())
    }

    /// Ends, on this node, the move or restore that has locked a volume. It is not an error if there is none.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or the lock cannot be removed.
    pub fn unlock_volume(&self, name: &str) -> Result<()> {
        Ok(self.runtime()?.volumes().unlock(name)?)
    }

    /// Backs up a volume, creating the repository if needed. Hooks run in the only running container that uses the volume.
    ///
    /// # Errors
    /// The volume or the repository cannot be used, or a hook fails. Consistency `stop` is refused while a writer is running.
    pub fn back_up_volume(
        &self,
        name: &str,
        repository: &RepositoryFiles,
        policy: &BackupPolicy,
    ) -> Result<BackupSnapshot> {
        Ok(self.back_up_volume_with_note(name, repository, policy)?.0)
    }

    /// As [`Self::back_up_volume`], and also returns a note if the snapshots' dates show that a clock is wrong, or "".
    ///
    /// # Errors
    /// As [`Self::back_up_volume`].
    pub fn back_up_volume_with_note(
        &self,
        name: &str,
        repository: &RepositoryFiles,
        policy: &BackupPolicy,
    ) -> Result<(BackupSnapshot, String)> {
        let (runtime, progress) = (&self.runtime()?, &Progress::default());
        let volumes = runtime.volumes();
        let _pin = volumes.pin(name)?;
        let is_stopped = policy.consistency() == BackupConsistency::Stop;
        if is_stopped {
            let context = "consistency stop does not stop containers without a swarm backup target";
            volumes.exclude_writers(name).map_err(|error| Error::from(error).because(context))?;
        }
        let operation = &volumes.start_local_operation()?;
        let mut repository = RepositoryClient::open_or_create(&repository.read()?, progress)?;
        let backup =
            Backup { runtime, operation, volume: name, policy, hook_target: HookTarget::OnlyContainer, progress };
        if is_stopped {
            let staged = backup.stage(Pass::Live).and_then(|()| backup.stage(Pass::Final));
            staged.inspect_err(|_| drop(backup.run_post_hook_if_due()))?;
        }
        let identity = SnapshotIdentity::for_volume(name, &format!("node-{}", hostname()), policy, "");
        let (snapshot, _) = backup.save(&mut repository, &identity)?;
        Ok((to_api_snapshot(&snapshot), clock_note(&snapshot)))
    }

    /// Restores a snapshot of volume `name` as the volume `restore_as`. `at` is "latest", an ID prefix or a time; an empty
    /// `from_host` means any. Returns a note on where replaced files were kept, or "".
    ///
    /// # Errors
    /// No single snapshot matches, it cannot be read, or a container is running on the volume. The volume is then unchanged.
    pub fn restore_volume(
        &self,
        name: &str,
        restore_as: &str,
        at: &str,
        from_host: &str,
        repository: &RepositoryFiles,
    ) -> Result<String> {
        let volumes = self.runtime()?.volumes();
        let operation = volumes.start_local_operation()?;
        let destination = Destination::new(volumes, &operation, restore_as, true)?;
        destination.check_unused()?;
        let query = SnapshotQuery { volume: Some(name), at, host: from_host, series: "" };
        destination.download(&repository.read()?, &query, &Progress::default())?;
        Ok(destination.install()?.unwrap_or_default())
    }

    /// The snapshots that skep has saved in a repository, oldest first.
    ///
    /// # Errors
    /// The repository cannot be opened or read.
    pub fn list_backups(&self, repository: &RepositoryFiles) -> Result<Vec<BackupSnapshot>> {
        let snapshots = RepositoryClient::open(&repository.read()?, &Progress::default())?.snapshots()?;
        Ok(snapshots.iter().map(to_api_snapshot).collect())
    }

    /// Downloads a snapshot of the swarm's state and its key to two new files with mode 0600.
    ///
    /// # Errors
    /// One of the files exists, no snapshot matches `at`, or the repository cannot be read.
    pub fn fetch_swarm_snapshot(
        &self,
        repository: &RepositoryFiles,
        at: &str,
        file: &Path,
        key_file: &Path,
    ) -> Result<()> {
        swarm_state::fetch(&self.runtime()?.volumes(), &repository.read()?, at, file, key_file)
    }
}
