//! Mounts and unmounts volumes backed by their own mount: a network file system, another disk or a tmpfs.
//!
//! The file system in the volume's options is mounted on its directory before the first container that uses it starts, and unmounted after
//! the last one exits.
//!
//! ```text
//! RUN_ROOT/volumes/<name>/lock    held while it is mounted or unmounted; a server may take its time
//! RUN_ROOT/volumes/<name>/<id>    a container that it is mounted for
//! ```
//! Invariant: a container listed there when a volume is mounted stays listed until it is unmounted, so that recovery
//! after a kill finds what is left.

pub(crate) mod freeze;
pub(crate) mod owned;
pub(crate) mod priority;
mod shipped;
mod succession;

use std::fs;
use std::path::{Path, PathBuf};

use skep_common::names;

use crate::error::{Error, Result};
use crate::files::{self, FileLock};
use crate::kernel::KernelError;
use crate::kernel::filesystem::{is_mount_point, mount_device, unmount_tree};
use crate::records::config::{ContainerRecord, MountType};
use crate::records::volume_options::VolumeMountSource;
use crate::records::volumes::Volume;
use crate::runtime::Runtime;

impl Runtime {
    /// Mounts the file systems that back a container's volumes. They stay mounted until they are [released](Self::release_volume_mounts).
    ///
    /// Rejects locked volumes. The container's run directory must already exist, because a volume operation uses it to detect that the
    /// container is starting.
    pub(super) fn mount_volumes(&self, record: &ContainerRecord) -> Result<()> {
        self.volumes().admit_container(record)?;
        for (volume, mount_source) in self.volumes_with_own_mount(record)? {
            let users_directory = self.roots().mounted_volumes_dir().join(&volume.name);
            files::make_directory(&users_directory)?;
            let _lock = FileLock::exclusive(&users_directory.join("lock"))?;
            files::replace_file_without_sync(&users_directory.join(&record.id), b"", 0o600)?;
            if !is_mount_point(&volume.mountpoint) {
                mount_source.mount(&volume.mountpoint)?;
            }
        }
        Ok(())
    }

    /// Mounts a container's volumes for the calling thread only, whose mount namespace ends with it. Returns the container paths of the
    /// volumes whose files end with it too, because they are in memory.
    pub(crate) fn mount_volumes_for_thread<'a>(&self, record: &'a ContainerRecord) -> Result<Vec<&'a str>> {
        files::make_directory(&self.container_paths(&record.id).run)?;
        self.volumes().admit_container(record)?;
        let mut memory_volumes = Vec::new();
        for (volume, mount_source) in self.volumes_with_own_mount(record)? {
            if !is_mount_point(&volume.mountpoint) {
                mount_source.mount(&volume.mountpoint)?;
                memory_volumes.extend(["tmpfs", "ramfs"].contains(&mount_source.kind.as_str()).then_some(volume.name));
            }
        }
        let memory_mounts = record.mounts.iter().filter(
            |mount_point| matches!(&mount_point.kind, MountType::Volume { name, .. } if memory_volumes.contains(name)),
        );
        Ok(memory_mounts.map(|mount_point| mount_point.target.as_str()).collect())
    }

    /// Unmounts a container's volumes unless another container uses them. Idempotent.
    pub(super) fn release_volume_mounts(&self, container_id: &str) -> Result<()> {
        for users_directory in list_directory_or_empty(&self.roots().mounted_volumes_dir())? {
            let user_marker = users_directory.join(container_id);
            if !user_marker.exists() {
                continue;
            }
            let _lock = FileLock::exclusive(&users_directory.join("lock"))?;
            let is_container_marker =
                |path: &PathBuf| path.file_name().and_then(|name| name.to_str()).is_some_and(names::is_id);
            let other_user_count = list_directory_or_empty(&users_directory)?
                .into_iter()
                .filter(|path| *path != user_marker && is_container_marker(path))
                .count();
            if let Some(name) =
                users_directory.file_name().and_then(|name| name.to_str()).filter(|_| other_user_count == 0)
            {
                unmount_tree(&self.volumes().data(name))?;
            }
            files::remove_file(&user_marker)?;
        }
        Ok(())
    }

    /// The mount points of a container's volumes that bind a host directory.
    pub(super) fn host_backed_volumes(&self, record: &ContainerRecord) -> Result<Vec<PathBuf>> {
        let mounted_volumes = self.volumes_with_own_mount(record)?.into_iter();
        Ok(mounted_volumes.filter(|(_, source)| source.is_host_bind()).map(|(volume, _)| volume.mountpoint).collect())
    }

    fn volumes_with_own_mount(&self, record: &ContainerRecord) -> Result<Vec<(Volume, VolumeMountSource)>> {
        let mut mounted_volumes: Vec<(Volume, VolumeMountSource)> = Vec::new();
        for mount_point in &record.mounts {
            let MountType::Volume { name, .. } = &mount_point.kind else { continue };
            if mounted_volumes.iter().any(|(volume, _)| volume.name == *name) {
                continue;
            }
            let volume = self.volumes().get(name)?;
            mounted_volumes.extend(VolumeMountSource::from_options(&volume.options)?.map(|source| (volume, source)));
        }
        Ok(mounted_volumes)
    }
}

impl VolumeMountSource {
    /// Mounts the volume's file system in the calling thread's mount namespace.
    pub(super) fn mount(&self, target: &Path) -> Result<()> {
        let mount_error = |reason: String| KernelError::Mount {
            what: self.device.clone(),
            target: target.display().to_string(),
            source: std::io::Error::other(reason),
        };
        let resolve_host = |name: &str| match skep_http::resolve_blocking(name) {
            Ok(addresses) => addresses.first().map(ToString::to_string).ok_or_else(|| format!("no such host: {name}")),
            Err(error) => Err(error),
        };
        let Self { kind: fs_type, device, options } =
            self.clone().with_resolved_server_address(resolve_host).map_err(mount_error)?;
        Ok(mount_device(&device, &fs_type, &options, target)?)
    }
}

/// Lists a directory; a missing one counts as empty.
fn list_directory_or_empty(directory: &Path) -> Result<Vec<PathBuf>> {
    let list_result = match fs::read_dir(directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        list_result => list_result.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
    };
    list_result.map_err(Error::file_error("read", directory))
}
