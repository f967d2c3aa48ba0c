//! Unmounts other containers' mounts from the shim's mount namespace, so that the shim does not pin them.
//!
//! The shim's namespace is a copy of the host's. If the host's mounts are not shared, later unmounts on the host do not propagate here:
//! other containers' bind-mounted network namespaces, volume backing mounts and shared memory would live as long as this shim. So the shim
//! unmounts all but its own container's at startup.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs, statfs};
use skep_common::files::{MountEntry, read_mount_table};
use skep_net::NetPaths;

use crate::records::roots::{Roots, SHARED_MEMORY};

/// Unmounts every bind-mounted namespace except `keep_netns`, and all volumes and shared memory outside the directories in `used_paths`.
pub(super) fn unmount_other_containers_mounts<'a>(
    keep_netns: Option<&Path>,
    roots: &Roots,
    used_paths: impl Iterator<Item = &'a Path>,
) {
    let netns_dir = NetPaths::new(&roots.root, &roots.run_root).namespaces_directory();
    if let Err(error) = release_netns_directory(keep_netns, &netns_dir) {
        tracing::warn!(%error, "cannot remount the container's network namespace");
    }
    let mounts = read_mount_table("/proc/self").unwrap_or_default();
    // Paths in the mount table contain no symbolic links.
    let resolve_path = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let (keep_netns, used_paths) = (keep_netns.map(resolve_path), used_paths.map(resolve_path).collect::<Vec<_>>());
    let (volumes, containers) = (resolve_path(&roots.volumes()), resolve_path(&roots.container_run_root()));
    let is_used = |path: &Path| used_paths.iter().any(|used_path| path.starts_with(used_path));
    for path in mounts.into_iter().filter(|entry| is_releasable(entry, &volumes, &containers)).map(|entry| entry.point)
    {
        if Some(&path) == keep_netns.as_ref() || is_used(&path) {
            continue;
        }
        if let Err(errno) = umount2(&path, MntFlags::MNT_DETACH) {
            tracing::debug!(path = %path.display(), %errno, "cannot unmount another container's mount");
        }
    }
}

/// Unmounts the netns directory with all its submounts, and mounts `keep_netns` again.
fn release_netns_directory(keep_netns: Option<&Path>, directory: &Path) -> io::Result<()> {
    let keep_netns = keep_netns.filter(|path| path.starts_with(directory));
    let keep_netns = keep_netns.map(|path| Ok::<_, io::Error>((path, File::open(path)?))).transpose()?;
    if umount2(directory, MntFlags::MNT_DETACH).is_err() {
        // The netns directory becomes a mount point when its first namespace is created, unless an older skep release created that
        // namespace.
        return Ok(());
    }
    let Some((path, namespace)) = keep_netns else { return Ok(()) };
    bind_mount_namespace_file(&namespace, path)
}

/// Restores the network namespace bind mount at `path` if it is gone, as happens when the container whose network this container shares has
/// restarted. The new namespace is taken from the same path in `starter_mount_ns`, the mount namespace of the process that started the
/// shim.
pub(super) fn rebind_netns(path: &Path, starter_mount_ns: &OwnedFd) -> io::Result<()> {
    if statfs(path)?.filesystem_type() == NSFS_MAGIC {
        return Ok(());
    }
    let shim_mounts = File::open("/proc/self/ns/mnt")?;
    unshare(CloneFlags::CLONE_FS)?;
    setns(starter_mount_ns, CloneFlags::CLONE_NEWNS)?;
    let namespace = File::open(path);
    setns(&shim_mounts, CloneFlags::CLONE_NEWNS)?;
    let namespace = namespace?;
    // A network namespace's file is created shortly before the namespace is mounted on it, so it may still be a plain file.
    if fstatfs(&namespace)?.filesystem_type() != NSFS_MAGIC {
        return Err(io::ErrorKind::NotFound.into());
    }
    bind_mount_namespace_file(&namespace, path)
}

fn bind_mount_namespace_file(namespace: &File, path: &Path) -> io::Result<()> {
    let fd_path = format!("/proc/self/fd/{}", namespace.as_raw_fd());
    Ok(mount(Some(fd_path.as_str()), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Whether a mount is below `volumes`, is shared memory below `containers_dir`, or is a namespace.
fn is_releasable(entry: &MountEntry, volumes: &Path, containers_dir: &Path) -> bool {
    let is_volume = entry.point != volumes && entry.point.starts_with(volumes);
    let is_shared_memory = entry.point.starts_with(containers_dir) && entry.point.ends_with(SHARED_MEMORY);
    entry.fs_type == "nsfs" || is_volume || is_shared_memory
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shim_finds_netns_volume_and_shm_mounts_in_mountinfo() {
        let table = "22 1 0:4 / / rw - ext4 /dev/vda rw\n\
                     90 22 0:4 net:[1] /run/skep/netns/a\\040b rw shared:3 - nsfs nsfs rw\n\
                     91 22 0:4 net:[2] /run/skep/netns/c rw - nsfs nsfs rw\n\
                     92 22 8:1 / /volumes rw - ext4 /dev/sda1 rw\n\
                     93 92 0:9 / /volumes/v/_data rw - tmpfs tmpfs rw\n\
                     94 22 0:10 / /run/c/a/shm rw - tmpfs shm rw\n\
                     95 22 0:11 / /run/c/a/rootfs rw - overlay overlay rw\n";
        let mounts = table.lines().filter_map(|line| MountEntry::parse(line.as_bytes()));
        let releasable = mounts.filter(|entry| is_releasable(entry, Path::new("/volumes"), Path::new("/run/c")));
        let found: Vec<_> = releasable.map(|entry| entry.point).collect();
        let expected = ["/run/skep/netns/a b", "/run/skep/netns/c", "/volumes/v/_data", "/run/c/a/shm"];
        assert_eq!(found, expected.map(Path::new));
    }
}
