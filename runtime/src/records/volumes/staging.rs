//! Staging volumes: copies that are filled where no container or prune sees them, and installed with one rename(2).
//!
//! ```text
//! ROOT/volumes/.operations/<id>/<name>/
//!   volume/      becomes ROOT/volumes/<name>; has the operation's `installed` marker from the start
//!   state/       for the code that fills it
//!   complete     marker: its files are exact and on disk
//! ```
//! An existing volume is exchanged with `volume/`, so its name never goes missing, and is then renamed to `NAME.replaced-ID`.
//!
//! Invariant: if the staging directory `volume/` has a `volume.json` but no `installed` marker, it holds the user's previous volume, which
//! `RENAME_EXCHANGE` swapped out. Such a directory is never deleted while it contains files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rustix::fs::RenameFlags;
use skep_common::files::sync_directory;
use skep_common::names;

use super::locks::{INSTALLED, LOCKED, USED, busy_error};
use super::operation::{VolumeOperation, remove_volume_directory};
use super::{VolumeRecord, Volumes, store_record};
use crate::error::{Error, Result};
use crate::files;
use crate::kernel::selinux;
use crate::records::volume_options::VolumeMountSource;

const COMPLETE: &str = "complete";

/// A hidden copy of a volume, which an operation fills and then renames into place.
#[derive(Debug)]
pub struct StagingVolume<'a> {
    operation: &'a VolumeOperation,
    pub(super) volumes: &'a Volumes,
    pub(super) name: &'a str,
    directory: PathBuf,
}

impl VolumeOperation {
    /// The staging volume for `name`. Nothing is written.
    ///
    /// # Errors
    /// [`Error::InvalidVolumeName`] if `name` is not a valid volume name.
    pub fn staging<'a>(&'a self, name: &'a str) -> Result<StagingVolume<'a>> {
        names::check_volume_name(name).map_err(Error::InvalidVolumeName)?;
        Ok(StagingVolume { operation: self, volumes: &self.volumes, name, directory: self.directory().join(name) })
    }

    /// Installs several staging volumes as a unit: each stays locked until all are in place, and if the operation ends before that,
    /// the previous volumes come back. Returns the result of [`StagingVolume::install`] for each.
    ///
    /// # Errors
    /// As [`StagingVolume::install`].
    pub fn install_all(&self, names: &[String], replace_existing: bool) -> Result<Vec<Option<String>>> {
        self.check_not_ended()?;
        let staging_volumes = names.iter().map(|name| self.staging(name)).collect::<Result<Vec<_>>>()?;
        if let [only_volume] = &staging_volumes[..] {
            return Ok(vec![only_volume.install(replace_existing)?]);
        }
        staging_volumes.iter().try_for_each(|staging_volume| staging_volume.lock_for_install(replace_existing))?;
        let previous_names = staging_volumes
            .iter()
            .map(|staging_volume| staging_volume.install(replace_existing))
            .collect::<Result<_>>()?;
        for directory in staging_volumes.iter().map(StagingVolume::target) {
            if self.has_marker(&directory, LOCKED)? {
                files::remove_file(&directory.join(LOCKED))?;
                sync_directory(&directory)?;
            }
        }
        Ok(previous_names)
    }
}

impl StagingVolume<'_> {
    /// The directory that holds the staging volume's files.
    pub fn data(&self) -> PathBuf {
        self.staged().join("_data")
    }

    /// Returns a directory path where the code that fills this staging volume can store its transfer state. The directory is deleted
    /// together with the staged files.
    pub fn state(&self) -> PathBuf {
        self.directory.join("state")
    }

    /// Prepares the staging volume for writing, and marks it incomplete. Files from earlier calls are preserved.
    ///
    /// # Errors
    /// The operation has ended, the options are invalid or not supported here, or a file cannot be written.
    pub fn open(&self, labels: &BTreeMap<String, String>, options: &BTreeMap<String, String>) -> Result<()> {
        self.operation.check_not_ended()?;
        if VolumeMountSource::from_options(options)?.is_some() {
            return Err(Error::InvalidConfig(format!("cannot copy volume {}: it has mount options", self.name)));
        }
        if self.exists()? {
            files::remove_file(&self.directory.join(COMPLETE))?;
            return Ok(sync_directory(&self.directory)?);
        }
        self.remove()?;
        let staged_dir = self.staged();
        files::make_directory(&staged_dir)?;
        self.volumes.write_marker(&staged_dir, INSTALLED, &self.operation.id)?;
        // Project IDs for quotas are allocated under this lock.
        let _lock = self.volumes.lock()?;
        Volumes::create_data_directory(&staged_dir)?;
        Volumes::apply_size_limit(self.name, &staged_dir, options)?;
        store_record(&staged_dir, &VolumeRecord::new(labels, options, false))
    }

    /// Marks the staging volume as fully written, which [`Self::install`] requires before it moves the volume into place. The caller must
    /// have synced the volume's files to disk.
    ///
    /// # Errors
    /// The files cannot be labelled for SELinux, or the marker cannot be written.
    pub fn mark_complete(&self) -> Result<()> {
        if let Some(label) = selinux::shared_label() {
            let volume_data_dir = self.data();
            selinux::relabel_recursively(&volume_data_dir, &label)
                .and_then(|()| Ok(nix::unistd::syncfs(File::open(&volume_data_dir)?)?))
                .map_err(Error::file_error("label", &volume_data_dir))?;
        }
        // Sync the parent directories, so that a volume that this staging volume replaces can still be found after a power cut.
        for parent in [self.volumes.directory(), self.volumes.operations_directory(), self.operation.directory()] {
            sync_directory(&parent)?;
        }
        self.volumes.write_marker(&self.directory, COMPLETE, &self.operation.id)
    }

    /// Whether the staging volume is ready to be installed.
    ///
    /// # Errors
    /// A marker cannot be read.
    pub fn is_complete(&self) -> Result<bool> {
        Ok(self.exists()? && self.operation.has_marker(&self.directory, COMPLETE)?)
    }

    /// Whether the staging volume has been installed as the real volume.
    ///
    /// # Errors
    /// A marker cannot be read.
    pub fn is_installed(&self) -> Result<bool> {
        Ok(self.operation.has_marker(&self.target(), INSTALLED)? || self.operation.has_marker(&self.target(), USED)?)
    }

    /// Fails if [`Self::install`] would refuse the existing volume even after its tasks have stopped.
    ///
    /// # Errors
    /// [`Error::VolumeConflict`] if the existing volume has files and `replace_existing` is false, is a mount, or has a running container
    /// that is not a task; [`Error::VolumeBusy`] if another operation holds it.
    pub fn check_installable(&self, replace_existing: bool) -> Result<()> {
        self.volumes.repair_users(self.name)?;
        self.check_target(replace_existing)
    }

    fn check_target(&self, replace_existing: bool) -> Result<()> {
        let (name, has_files) = (self.name, || has_files(&self.target()));
        if self.volumes.load(name)?.is_none() {
            return match has_files()? {
                false => Ok(()),
                true => Err(Error::VolumeConflict(format!(
                    "{} exists but is not a volume: move it away, or adopt it as one (volume create {name})",
                    self.target().display()
                ))),
            };
        }
        self.operation.check_renamable(name, &self.replaced_name())?;
        if !replace_existing && has_files()? {
            return Err(Error::VolumeConflict(format!(
                "volume {name} already exists and has files: remove it, or pass --replace to keep them as {name}.replaced-ID"
            )));
        }
        self.volumes.check_stopped(name, |user| !user.record.is_task())
    }

    /// Installs the staging volume as the real volume, atomically and durably. Returns the name under which the previous volume's files
    /// were preserved.
    ///
    /// # Errors
    /// As [`Self::check_installable`]; [`Error::VolumeBusy`] if the staging volume is not complete, or while a task is running on the
    /// existing volume.
    pub fn install(&self, replace_existing: bool) -> Result<Option<String>> {
        self.volumes.repair_users(self.name)?;
        let _lock = self.volumes.lock()?;
        self.operation.check_not_ended()?;
        if self.is_installed()? {
            // The previous call may have been killed before its sync.
            sync_directory(&self.volumes.directory())?;
        } else {
            self.rename_into_place(replace_existing)?;
        }
        self.keep_displaced_volume()?;
        let replaced_name = self.replaced_name();
        Ok(self.volumes.directory().join(&replaced_name).exists().then_some(replaced_name))
    }

    /// Writes the `locked` marker into the staging directory, so that no container can start with the volume once it is renamed into place.
    /// Does nothing if that rename has already happened.
    fn lock_for_install(&self, replace_existing: bool) -> Result<()> {
        if self.is_installed()? {
            return Ok(());
        }
        self.check_complete()?;
        self.check_installable(replace_existing)?;
        self.volumes.check_stopped(self.name, |_| true)?;
        self.volumes.write_marker(&self.staged(), LOCKED, &self.operation.id)
    }

    fn check_complete(&self) -> Result<()> {
        match self.is_complete()? {
            true => Ok(()),
            false => Err(busy_error(self.name, "not completely copied to this node yet")),
        }
    }

    fn rename_into_place(&self, replace_existing: bool) -> Result<()> {
        self.check_complete()?;
        self.check_target(replace_existing)?;
        if self.target().exists() {
            // Adopts the empty directory of a killed `volume create`.
            self.volumes.get_or_create_volume(self.name, &BTreeMap::new(), &BTreeMap::new(), false)?;
            let _volume_record_lock = self.volumes.exclude_pins(self.name)?;
            let _volume_dir_lock = self.volumes.close_start_gate(self.name)?;
            self.volumes.check_stopped(self.name, |_| true)?;
            self.volumes.rename_directory(&self.staged(), &self.target(), RenameFlags::EXCHANGE)?;
        } else {
            self.volumes.rename_directory(&self.staged(), &self.target(), RenameFlags::empty())?;
        }
        self.volumes.emit_create_event(self.name).map(drop)
    }

    /// Keeps the replaced volume under a new name if it has files. An empty one is left for [`Self::uninstall`].
    fn keep_displaced_volume(&self) -> Result<()> {
        if self.has_displaced_volume()? && has_files(&self.staged())? {
            let replaced_name = self.replaced_name();
            self.volumes.rename_directory(
                &self.staged(),
                &self.volumes.directory().join(&replaced_name),
                RenameFlags::empty(),
            )?;
            self.volumes.emit_create_event(&replaced_name)?;
        }
        Ok(())
    }

    /// Undoes [`Self::install`], unless a container has used the volume. The caller holds the lock of all volumes.
    pub(super) fn uninstall(&self) -> Result<()> {
        let _volume_record_lock = self.volumes.exclude_pins(self.name)?;
        let _volume_dir_lock = self.volumes.close_start_gate(self.name)?;
        if !self.operation.has_marker(&self.target(), INSTALLED)? {
            return Ok(());
        }
        if self.has_displaced_volume()? {
            return self.volumes.rename_directory(&self.staged(), &self.target(), RenameFlags::EXCHANGE);
        }
        let replaced_name = self.replaced_name();
        let previous_dir = self.volumes.directory().join(&replaced_name);
        if !previous_dir.exists() || !self.volumes.read_users(&replaced_name)?.is_empty() {
            return self.operation.move_to_trash(self.name);
        }
        // Swap the previous volume back into place, then delete the discarded copy. If the process is killed in between, the next cleanup
        // recognizes that copy, now named `NAME.replaced-ID`, by its `installed` marker.
        self.volumes.rename_directory(&previous_dir, &self.target(), RenameFlags::EXCHANGE)?;
        self.operation.move_to_trash(&replaced_name)
    }

    /// Deletes the staged files.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove(&self) -> Result<()> {
        if self.has_record()? {
            let _lock = self.volumes.lock()?;
            self.keep_displaced_volume()?;
            // Remove `volume.json` before the other staged files. After a crash, a partly deleted directory is then not mistaken for a
            // complete copy, or for a replaced volume that must be preserved.
            if self.has_record()? {
                files::remove_file(&self.staged().join("volume.json"))?;
                sync_directory(&self.staged())?;
            }
        }
        remove_volume_directory(&self.staged())?;
        files::remove_tree(&self.directory)
    }

    /// Whether the staging volume has been opened, and neither installed nor (partly) removed since.
    ///
    /// # Errors
    /// A marker cannot be read.
    pub fn exists(&self) -> Result<bool> {
        Ok(self.has_record()? && self.operation.has_marker(&self.staged(), INSTALLED)?)
    }

    fn has_displaced_volume(&self) -> Result<bool> {
        Ok(self.has_record()? && !self.operation.has_marker(&self.staged(), INSTALLED)?)
    }

    fn has_record(&self) -> Result<bool> {
        let path = self.staged().join("volume.json");
        path.try_exists().map_err(Error::file_error("read", &path))
    }

    pub(super) fn staged(&self) -> PathBuf {
        self.directory.join("volume")
    }

    fn target(&self) -> PathBuf {
        self.volumes.directory().join(self.name)
    }

    fn replaced_name(&self) -> String {
        format!("{}.replaced-{:.8}", self.name, self.operation.id)
    }
}

/// Whether the volume in this directory has files.
fn has_files(directory: &Path) -> Result<bool> {
    let data = directory.join("_data");
    match fs::read_dir(&data) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::file_error("read", data)(error)),
    }
}
