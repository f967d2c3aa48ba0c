//! Volumes: directories that outlive containers.
//!
//! ```text
//! ROOT/volumes/.lock               held while volumes are made and removed, and while a container
//!                                  that uses some is being recorded
//! ROOT/volumes/.copy.lock          held while files are copied for a volume that is to be
//! ROOT/volumes/.copy/              that volume, until it is whole
//! ROOT/volumes/.gone-<id>/         a volume whose files are being removed
//! ROOT/volumes/.operations/        moves, backups and restores: see `operation`
//! ROOT/volumes/.host-id            names this host in backups without a swarm
//! ROOT/volumes/<name>/volume.json
//! ROOT/volumes/<name>/identity.json
//! ROOT/volumes/<name>/_data/
//! ```
//! Where it has options, `_data` is where [something else](crate::lifecycle::volumes) is mounted.
//! Invariant: a volume that a container's record names is not removed, except by a move. That container never starts again.

mod held;
pub(crate) mod identity;
pub(crate) mod locks;
mod move_source;
pub(crate) mod operation;
mod reserve;
mod scratch;
pub(crate) mod staging;
pub(crate) mod users;

use std::collections::BTreeMap;
use std::fs::{self};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_common::files::{mounts_in_tree, sync_directory};
use skep_common::names;

use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files::{self, FileLock};
use crate::kernel::filesystem::{is_mount_point, unmount_tree};
use crate::kernel::{KernelError, quota, selinux};
use crate::records::config::{self, MountType};
use crate::records::volume_options::{VolumeMountSource, volume_size_limit};
use crate::runtime::Runtime;

/// Name prefix of the directory of a volume that is being removed.
const REMOVING_PREFIX: &str = ".gone-";

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// The volume's name.
    pub name: String,
    /// When the volume was created.
    pub created: Timestamp,
    /// The volume's labels.
    pub labels: BTreeMap<String, String>,
    /// Driver options: `type`, `device` and `o` for a backing mount, as in mount(8), or `size` for a size limit.
    pub options: BTreeMap<String, String>,
    /// The volume's directory on the host.
    pub mountpoint: PathBuf,
    /// Whether the volume's name was generated.
    pub anonymous: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct VolumeRecord {
    version: u32,
    created: Timestamp,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    options: BTreeMap<String, String>,
    #[serde(default)]
    anonymous: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    data_id: Option<String>,
}

impl VolumeRecord {
    fn new(labels: &BTreeMap<String, String>, options: &BTreeMap<String, String>, is_anonymous: bool) -> Self {
        Self {
            version: config::VERSION,
            created: crate::kernel::process::now(),
            labels: labels.clone(),
            options: options.clone(),
            anonymous: is_anonymous,
            data_id: Some(format!("{:.32}", names::random_id())),
        }
    }
}

/// The volumes of one node.
#[derive(Debug, Clone)]
pub struct Volumes {
    runtime: Runtime,
}

impl Volumes {
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self { runtime }
    }

    /// Creates a volume, or returns the existing one unchanged. Generates a name if none is given.
    ///
    /// # Errors
    /// [`Error::InvalidVolumeName`], [`Error::InvalidConfig`] for the options, or the directory cannot be created.
    pub fn create(
        &self,
        name: Option<&str>,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
    ) -> Result<Volume> {
        let _lock = self.lock()?;
        match name.filter(|name| !name.is_empty()) {
            Some(name) => Ok(self.get_or_create_volume(name, labels, options, false)?.0),
            None => Ok(self.get_or_create_volume(&skep_common::names::random_id(), labels, options, true)?.0),
        }
    }

    /// Atomically creates a volume from the directory that `fill` creates, unless the volume exists.
    fn create_filled(&self, name: &str, fill: impl FnOnce(&Path) -> Result<()>) -> Result<Volume> {
        names::check_volume_name(name).map_err(Error::InvalidVolumeName)?;
        // Use a separate lock from the global volume lock, because copying can take a long time.
        let _copy_lock = FileLock::exclusive(&self.directory().join(".copy.lock"))?;
        if let Some(volume) = self.load(name)? {
            return Ok(volume);
        }
        let copy_dir = self.directory().join(".copy");
        // Remove the leftovers of a copy that was killed.
        files::remove_tree(&copy_dir)?;
        let create_result = fill(&copy_dir).and_then(|()| self.rename_copy_to_volume(&copy_dir, name));
        // Do not leave a failed copy behind: it may have filled the disk.
        files::remove_tree(&copy_dir).ok();
        create_result
    }

    /// Renames a complete volume directory to this name, unless another process has created that volume meanwhile.
    fn rename_copy_to_volume(&self, finished_copy: &Path, name: &str) -> Result<Volume> {
        let _lock = self.lock()?;
        if let Some(volume) = self.load(name)? {
            return Ok(volume);
        }
        let directory = self.directory().join(name);
        // Remove an empty directory left by a process that was killed before it wrote the volume's record. A non-empty directory stays, and
        // makes the rename fail.
        fs::remove_dir(self.data(name)).ok();
        fs::rename(finished_copy, &directory).map_err(|error| match error.kind() {
            io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => {
                Error::InvalidConfig(format!(
                    "{} exists but is not a volume: move it away, or adopt it as one (volume create {name})",
                    directory.display()
                ))
            }
            _ => Error::file_error("rename", finished_copy)(error),
        })?;
        sync_directory(&self.directory())?;
        self.emit_create_event(name)
    }

    /// Adds labels to a volume.
    pub(crate) fn add_labels(&self, name: &str, labels: &BTreeMap<String, String>) -> Result<()> {
        let (_lock, directory) = (self.lock()?, self.directory().join(name));
        let record: Option<VolumeRecord> = files::load_json(&directory.join("volume.json"))?;
        let mut record = record.ok_or_else(|| Error::NoSuchVolume(name.to_owned()))?;
        record.labels.extend(labels.clone());
        store_record(&directory, &record)
    }

    /// Gives an anonymous volume a name that is free. A running container keeps its mount.
    pub(crate) fn rename_anonymous(&self, generated_name: &str, name: &str) -> Result<()> {
        let (_lock, directory) = (self.lock()?, self.directory().join(generated_name));
        fs::rename(&directory, self.directory().join(name)).map_err(Error::file_error("rename", &directory))?;
        sync_directory(&self.directory())?;
        self.emit_create_event(name).map(drop)
    }

    /// All volumes, by name.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list(&self) -> Result<Vec<Volume>> {
        let directory = self.directory();
        let mut volumes = Vec::new();
        for entry in fs::read_dir(&directory).map_err(Error::file_error("read", &directory))? {
            let entry = entry.map_err(Error::file_error("read", &directory))?;
            let name = entry.file_name();
            let Some(name) = name.to_str().filter(|name| names::is_object_name(name)) else { continue };
            volumes.extend(self.load(name)?);
        }
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(volumes)
    }

    /// Looks up one volume.
    ///
    /// # Errors
    /// [`Error::NoSuchVolume`] if no volume has this name.
    pub fn get(&self, name: &str) -> Result<Volume> {
        let volume = if names::is_object_name(name) { self.load(name)? } else { None };
        volume.ok_or_else(|| Error::NoSuchVolume(name.to_owned()))
    }

    /// Removes a volume. With `force`, a missing volume is not an error.
    ///
    /// # Errors
    /// [`Error::VolumeInUse`] if the volume is in use, [`Error::NoSuchVolume`] if it does not exist, [`Error::VolumeConflict`] if something
    /// is mounted in it.
    pub fn remove(&self, name: &str, force: bool) -> Result<()> {
        let _lock = self.lock()?;
        match self.get(name) {
            Ok(_) => {}
            Err(Error::NoSuchVolume(_)) if force => return Ok(()),
            Err(error) => return Err(error),
        }
        let _removal_guard = self.claim_for_removal(name)?;
        let container_ids = self.containers_using_volume(name)?;
        if !container_ids.is_empty() {
            return Err(Error::VolumeInUse { name: name.to_owned(), users: container_ids.join(", ") });
        }
        self.delete_volume_files(name)
    }

    /// Fails with [`Error::VolumeConflict`] if anything is mounted on the volume's directory or below it.
    fn check_no_mounts(&self, name: &str, operation_name: &str) -> Result<()> {
        match mounts_in_tree(&self.directory().join(name))?.last() {
            None => Ok(()),
            Some(mount_point) => Err(Error::VolumeConflict(format!(
                "cannot {operation_name} volume {name}: {} is a mount point: unmount it first",
                mount_point.display()
            ))),
        }
    }

    fn delete_volume_files(&self, name: &str) -> Result<()> {
        // skep owns only the mount that the volume's options describe. Any other mount belongs to the user.
        if matches!(VolumeMountSource::from_options(&self.get(name)?.options), Ok(Some(_)))
            && is_mount_point(&self.data(name))
        {
            unmount_tree(&self.data(name))?;
        }
        self.check_no_mounts(name, "remove")?;
        files::remove_tree(&self.runtime.roots().mounted_volumes_dir().join(name))?;
        let directory = self.directory().join(name);
        quota::release_project_quota(&directory, &self.data(name));
        // Rename the directory first, so that a killed process cannot leave volume files without their volume.json. On a full disk the
        // rename may fail.
        let removing_dir = self.directory().join(format!("{REMOVING_PREFIX}{}", names::random_id()));
        files::remove_tree(if fs::rename(&directory, &removing_dir).is_ok() { &removing_dir } else { &directory })?;
        self.runtime.journal().record_volume_event("destroy", name);
        Ok(())
    }

    /// Removes leftovers of processes killed while creating or removing a volume. The caller holds the lock.
    fn remove_incomplete_volumes(&self) {
        for entry in fs::read_dir(self.directory()).into_iter().flatten().flatten() {
            let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
            // Only empty volumes with generated names are removed: a user-chosen name will be requested again, and existing files must be
            // preserved.
            let is_half_created = || {
                let is_empty = fs::read_dir(self.data(&name)).map_or(true, |mut files| files.next().is_none());
                names::is_id(&name) && matches!(self.load(&name), Ok(None)) && is_empty
            };
            if (name.starts_with(REMOVING_PREFIX) || is_half_created())
                && let Err(error) = files::remove_tree(&path)
            {
                tracing::error!("{}", DisplayChain(&error));
            }
        }
    }

    /// Removes unused volumes: anonymous ones, or all. Returns what was removed. A volume with a mount in it is logged and kept.
    ///
    /// # Errors
    /// The directory cannot be read, or a volume cannot be removed.
    pub fn prune(&self, should_prune: impl Fn(&Volume) -> bool) -> Result<Vec<Volume>> {
        self.remove_operation_leftovers();
        let _lock = self.lock()?;
        self.remove_incomplete_volumes();
        let mut removed_volumes = Vec::new();
        for volume in self.list()? {
            if should_prune(&volume) && self.containers_using_volume(&volume.name)?.is_empty() {
                let _removal_guard = match self.claim_for_removal(&volume.name) {
                    Err(Error::VolumeInUse { .. }) => continue,
                    claim_result => claim_result?,
                };
                match self.delete_volume_files(&volume.name) {
                    Ok(()) => removed_volumes.push(volume),
                    Err(Error::VolumeConflict(reason)) => tracing::error!("{reason}"),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(removed_volumes)
    }

    /// Ids of containers that use a volume.
    ///
    /// # Errors
    /// The containers cannot be read.
    pub(crate) fn containers_using_volume(&self, name: &str) -> Result<Vec<String>> {
        let is_this_volume =
            |mount_type: &MountType| matches!(mount_type, MountType::Volume { name: other, .. } if other == name);
        let records = self.runtime.load_all_records()?;
        Ok(records.into_iter().filter(|r| r.mounts.iter().any(|m| is_this_volume(&m.kind))).map(|r| r.id).collect())
    }

    /// The lock held while volumes are created or removed.
    pub(crate) fn lock(&self) -> Result<FileLock> {
        Ok(FileLock::exclusive(&self.directory().join(".lock"))?)
    }

    /// Creates a volume unless it exists, and returns whether it was created. The caller holds the lock.
    pub(crate) fn get_or_create_volume(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
        is_anonymous: bool,
    ) -> Result<(Volume, bool)> {
        names::check_volume_name(name).map_err(Error::InvalidVolumeName)?;
        if let Some(volume) = self.load(name)? {
            if let Some(device) = options.get("device").filter(|it| volume.options.get("device") != Some(it)) {
                return Err(Error::InvalidConfig(format!(
                    "volume {name} exists, and its data is not on {device}: use another name, or save its data and remove it"
                )));
            }
            return Ok((volume, false));
        }
        VolumeMountSource::from_options(options)?;
        let directory = self.directory().join(name);
        // An existing directory without a record is adopted by the volume, but must not be removed on failure.
        let is_new_directory =
            fs::symlink_metadata(&directory).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if !is_new_directory {
            // The process that created the directory was killed before it wrote volume.json.
            quota::release_project_quota(&directory, &self.data(name));
        }
        let create_result =
            Self::create_data_directory(&directory).and_then(|()| Self::apply_size_limit(name, &directory, options));
        let create_result = create_result.and_then(|()| self.write_volume_record(name, labels, options, is_anonymous));
        if create_result.is_err() && is_new_directory {
            quota::release_project_quota(&directory, &self.data(name));
            files::remove_tree(&directory).ok();
        }
        Ok((create_result?, true))
    }

    fn create_data_directory(directory: &Path) -> Result<()> {
        let data = directory.join("_data");
        fs::create_dir_all(&data).map_err(Error::file_error("create directory", &data))?;
        set_mode(directory, 0o701)?;
        set_mode(&data, 0o755)?;
        // Label only an empty directory. Existing files are labelled when a container mounts them, which is skipped if the directory
        // already has the label.
        let is_empty = |_: &String| fs::read_dir(&data).is_ok_and(|mut entries| entries.next().is_none());
        if let Some(label) = selinux::shared_label().filter(is_empty) {
            selinux::set_file_label(&data, &label).map_err(Error::file_error("label", &data))?;
        }
        Ok(())
    }

    /// Applies the size limit from the volume's options.
    fn apply_size_limit(name: &str, directory: &Path, options: &BTreeMap<String, String>) -> Result<()> {
        let Some(bytes) = volume_size_limit(options)? else { return Ok(()) };
        match quota::set_size_quota(name, directory, &[directory.join("_data")], bytes) {
            Err(KernelError::NoQuotas) => Err(Error::InvalidConfig(
                "quota size requested but no quota support: have --root on xfs mounted with 'pquota', or on ext4 with \
                 'prjquota' (a tmpfs takes its size with o=size=…)"
                    .to_owned(),
            )),
            size_limit_result => Ok(size_limit_result?),
        }
    }

    /// Writes the record of a volume whose directory exists. The caller holds the lock.
    fn write_volume_record(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
        is_anonymous: bool,
    ) -> Result<Volume> {
        store_record(&self.directory().join(name), &VolumeRecord::new(labels, options, is_anonymous))?;
        self.emit_create_event(name)
    }

    /// Writes the `create` event of a volume whose record now exists.
    fn emit_create_event(&self, name: &str) -> Result<Volume> {
        self.runtime.journal().record_volume_event("create", name);
        self.get(name)
    }

    /// Removes a volume created for a container whose creation failed, unless another container uses it.
    pub(crate) fn remove_volume_best_effort(&self, name: &str) {
        if let Err(error) = self.remove(name, true) {
            tracing::warn!(volume = name, %error, "volume left behind");
        }
    }

    /// Where a volume's files are.
    pub fn data(&self, name: &str) -> PathBuf {
        self.directory().join(name).join("_data")
    }

    fn load(&self, name: &str) -> Result<Option<Volume>> {
        let directory = self.directory().join(name);
        let record: Option<VolumeRecord> = files::load_json(&directory.join("volume.json"))?;
        Ok(record.map(|record| Volume {
            name: name.to_owned(),
            created: record.created,
            labels: record.labels,
            options: record.options,
            mountpoint: directory.join("_data"),
            // A replica's volume has been renamed, which cannot change its record at the same instant.
            anonymous: record.anonymous && !name.contains(names::IMAGE_VOLUME_INFIX),
        }))
    }

    fn directory(&self) -> PathBuf {
        self.runtime.roots().volumes()
    }
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(Error::file_error("change mode of", path))
}

fn store_record(directory: &Path, record: &VolumeRecord) -> Result<()> {
    files::store_json(&directory.join("volume.json"), record)
}

#[cfg(test)]
mod operation_tests;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {

    use super::*;
    use crate::records::roots::Roots;
    use skep_test_support::formats;

    fn volumes_below(directory: &Path) -> Volumes {
        let roots = Roots { root: directory.join("root"), run_root: directory.join("run"), ..Roots::default() };
        Runtime::open_existing(roots).unwrap().volumes()
    }

    #[test]
    fn volume_record_from_another_release_is_read_without_loss() {
        formats::read::<VolumeRecord>(include_str!("../../../tests/formats/volume.json"));
    }

    #[test]
    fn failed_volume_create_keeps_preexisting_files() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = volumes_below(directory.path());
        // A regular file blocks the path of the volume's data directory.
        let file = volumes.data("comb");
        fs::create_dir_all(volumes.directory().join("comb")).unwrap();
        fs::write(&file, "honey").unwrap();
        volumes.create(Some("comb"), &BTreeMap::new(), &BTreeMap::new()).unwrap_err();
        assert_eq!(fs::read_to_string(&file).unwrap(), "honey");
    }

    #[test]
    fn volume_prune_deletes_incomplete_volumes_but_keeps_data_without_metadata() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = volumes_below(directory.path());
        let [empty, filled, removing] = [names::random_id(), names::random_id(), format!("{REMOVING_PREFIX}1")];
        let complete = volumes.create(None, &BTreeMap::new(), &BTreeMap::new()).unwrap().name;
        for name in [&empty, &filled, &removing] {
            fs::create_dir_all(volumes.data(name)).unwrap();
        }
        for name in [&filled, &removing] {
            fs::write(volumes.data(name).join("file"), "honey").unwrap();
        }
        assert_eq!(volumes.prune(|_| false).unwrap(), []);
        let remaining = [empty, filled, removing, complete].map(|name| volumes.directory().join(name).exists());
        assert_eq!(remaining, [false, true, false, true]);
    }

    #[test]
    fn held_volume_is_created_atomically() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = volumes_below(directory.path());
        // Leftovers of two killed commands: a partial volume, and a directory without a record.
        let unfinished = volumes.directory().join(".copy");
        fs::create_dir_all(unfinished.join("old")).unwrap();
        fs::create_dir_all(volumes.data("comb")).unwrap();
        assert_eq!(volumes.list().unwrap(), []);

        let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
        let create = |name: &str| volumes.create_held(name, &labels, true);
        let created = create("comb").unwrap();
        assert_eq!((&created.labels, created.anonymous), (&labels, true));
        assert_eq!(fs::read_dir(&created.mountpoint).unwrap().count(), 0);
        fs::write(created.mountpoint.join("file"), "wax").unwrap();
        assert_eq!(create("comb").unwrap(), created);
        assert_eq!(fs::read_to_string(created.mountpoint.join("file")).unwrap(), "wax");

        fs::create_dir_all(volumes.data("foreign").join("kept")).unwrap();
        let refused = create("foreign").unwrap_err().to_string();
        assert!(refused.contains("volume create foreign"), "{refused}");
        assert!(volumes.data("foreign").join("kept").exists() && !unfinished.exists());
        assert_eq!(volumes.list().unwrap(), [created]);
    }
}
