//! Finds out on what kind of storage a volume or a host directory is. It does not touch a network file system, whose server may hang.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use skep_cluster_api::{DataIdentity, FoundVolume, Storage};
use skep_cluster_model::bound_device;
use skep_common::error::Result;
use skep_common::files::{MountEntry, read_mount_table};
use skep_runtime::Volume;

/// File systems that several hosts can mount at once. So can those that start with `fuse`.
const SHARED_TYPES: &str = "9p afs autofs beegfs ceph cifs gfs2 glusterfs gpfs lustre nfs nfs4 ocfs2 smb3 virtiofs";
/// File systems whose files do not outlive a reboot.
const VOLATILE_TYPES: &str =
    "bpf cgroup cgroup2 debugfs devpts devtmpfs hugetlbfs mqueue proc ramfs securityfs sysfs tmpfs tracefs";

fn storage_of_type(fs_type: &str) -> Storage {
    let is_in = |types: &str| types.split(' ').any(|it| it == fs_type);
    match () {
        () if is_in(SHARED_TYPES) || fs_type.starts_with("fuse") => Storage::Shared,
        () if is_in(VOLATILE_TYPES) => Storage::Other,
        () => Storage::Local,
    }
}

/// Whether a directory has an entry other than those that a new file system or a Git checkout has.
pub(super) fn has_entries(directory: &Path) -> std::io::Result<bool> {
    let is_placeholder = |entry: fs::DirEntry| {
        matches!(entry.file_name().to_str(), Some("lost+found" | ".gitkeep" | ".gitignore" | ".keep"))
    };
    Ok(fs::read_dir(directory)?.any(|entry| !entry.is_ok_and(is_placeholder)))
}

/// This host's mounts.
pub(super) struct Disks(Vec<MountEntry>);

impl Disks {
    pub(super) fn read() -> Result<Self> {
        Ok(Self(read_mount_table("/proc/thread-self")?))
    }

    fn storage_at(&self, path: &Path) -> Storage {
        let mounts = self.0.iter().filter(|mount| path.starts_with(&mount.point));
        mounts
            .max_by_key(|mount| mount.point.as_os_str().len())
            .map_or(Storage::Local, |it| storage_of_type(&it.fs_type))
    }

    /// The storage on which a directory is, or would be created. A socket or a single file on a local disk is [`Storage::Other`].
    pub(super) fn storage_of_path(&self, path: &Path) -> Storage {
        if self.storage_at(path) == Storage::Shared {
            return Storage::Shared;
        }
        let existing = path.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
        // The runtime provides the Docker socket where the host has none.
        let is_socket = path.extension().is_some_and(|extension| extension == "sock");
        match self.storage_at(&existing) {
            Storage::Local if fs::metadata(path).map_or(is_socket, |status| !status.is_dir()) => Storage::Other,
            storage => storage,
        }
    }

    pub(super) fn storage_of_volume(&self, volume: &Volume) -> Storage {
        match (bound_device(&volume.options), volume.options.get("type").filter(|it| !it.is_empty())) {
            (Some(directory), _) => self.storage_of_path(Path::new(directory)),
            (None, Some(fs_type)) => storage_of_type(fs_type),
            (None, None) => self.storage_of_path(&volume.mountpoint),
        }
    }

    /// What is at the source of a bind mount. A directory with files has an identity, by which the leader finds it again if the host joins
    /// as another node.
    pub(super) fn describe_path(&self, path: &Path) -> FoundVolume {
        let storage = self.storage_of_path(path);
        let mut found = FoundVolume { storage: storage.into(), ..FoundVolume::default() };
        if storage == Storage::Shared {
            return found;
        }
        let Ok(status) = fs::metadata(path) else { return FoundVolume { is_missing: true, ..found } };
        found.has_files = !status.is_dir() || has_entries(path).unwrap_or(true);
        let born_ns =
            status.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default().as_nanos();
        found.identity = found
            .has_files
            .then(|| DataIdentity { id: format!("{:x}-{born_ns:x}", status.ino()), ..DataIdentity::default() });
        found
    }
}

/// The directory that has a volume's files while no container runs; `None` if they are on a file system that is not mounted then.
pub(super) fn directory_of(volume: &Volume) -> Option<PathBuf> {
    match bound_device(&volume.options) {
        Some(directory) => Some(directory.into()),
        None => volume.options.get("device").is_none_or(String::is_empty).then(|| volume.mountpoint.clone()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_on_a_local_disk_is_local_storage() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        let mount = |name, fs_type| format!("1 0 0:0 / {} rw - {fs_type} source rw", at(name).display());
        let lines = [mount("", "xfs"), mount("nfs", "nfs4"), mount("gluster", "fuse.glusterfs"), mount("run", "tmpfs")];
        let disks = Disks(lines.iter().map(|line| MountEntry::parse(line.as_bytes()).unwrap()).collect());
        ["pg", "nfs", "run"].into_iter().for_each(|name| fs::create_dir(at(name)).unwrap());
        fs::write(at("nginx.conf"), "").unwrap();
        std::os::unix::fs::symlink(at("nfs"), at("link")).unwrap();
        for (storage, names) in [
            (Storage::Local, &["pg", "missing/pg", "nfs-not"][..]),
            (Storage::Shared, &["nfs", "gluster/pg", "link/missing"]),
            (Storage::Other, &["nginx.conf", "docker.sock", "run/app"]),
        ] {
            names.iter().for_each(|name| assert_eq!(disks.storage_of_path(&at(name)), storage, "{name}"));
        }
    }
}
