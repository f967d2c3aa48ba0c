//! Keeps a copy away from the paths of a stopped container that a mount will hide at its next start.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::kernel::walk::{Links, Missing, Root, descriptor_path};
use crate::kernel::{Mount, MountKind};

/// The mounts that every container gets, unless the user mounts something else there.
const DEFAULT_MOUNTS: [&str; 9] =
    ["/dev", "/dev/mqueue", "/dev/pts", "/dev/shm", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/proc", "/sys"];

/// The mount points that a stopped container will have. The default, for a running container or the host, allows every path.
#[derive(Debug, Default)]
pub(super) struct HiddenPaths {
    /// Each mount point's resolved path, and whether the start replaces its content. Of equal paths, the last one applies.
    mount_points: Vec<(PathBuf, bool)>,
}

impl HiddenPaths {
    /// `memory_volumes` are the targets of those `mounts` that are volumes on a tmpfs that no running container keeps mounted.
    pub(super) fn for_stopped_container(root: &Root, mounts: &[Mount], memory_volumes: &[&str]) -> Self {
        let has_dev_mount = mounts.iter().any(|mount| Path::new(&mount.target) == Path::new("/dev"));
        let default_mounts = DEFAULT_MOUNTS.into_iter().filter(|path| !(has_dev_mount && path.starts_with("/dev")));
        let user_mounts = mounts.iter().map(|mount| {
            let target = mount.target.as_str();
            (target, matches!(mount.kind, MountKind::Tmpfs { .. }) || memory_volumes.contains(&target))
        });
        let mount_points = default_mounts.map(|path| (path, true)).chain(user_mounts);
        Self {
            mount_points: mount_points
                .map(|(path, is_replaced)| (resolve(root, Path::new(path)), is_replaced))
                .collect(),
        }
    }

    /// Resolves a directory of the container for [`Self::check`]. The directory need not exist.
    pub(super) fn resolve_directory(&self, root: &Root, path: &str) -> PathBuf {
        if self.mount_points.is_empty() { PathBuf::new() } else { resolve(root, Path::new(path)) }
    }

    /// Fails if a file at this resolved path would be hidden. Directories that lead to a mount point exist after the start too.
    pub(super) fn check(&self, path: &Path, is_directory: bool) -> io::Result<()> {
        let enclosing_mounts = self.mount_points.iter().filter(|(mount_point, _)| path.starts_with(mount_point));
        let innermost_mount = enclosing_mounts.max_by_key(|(mount_point, _)| mount_point.components().count());
        let leads_to_mount = || self.mount_points.iter().any(|(mount_point, _)| mount_point.starts_with(path));
        match innermost_mount {
            Some((_, true)) if !(is_directory && leads_to_mount()) => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "when the container starts, a tmpfs or a generated file hides this path: use another path, or write it \
                 while the container runs",
            )),
            _ => Ok(()),
        }
    }
}

/// Resolves the symlinks in the part of a container's path that exists. The result includes the path of `root` itself.
fn resolve(root: &Root, path: &Path) -> PathBuf {
    let resolve_ancestor = |ancestor: &Path| {
        let fd = root.resolve_path(ancestor.to_str()?, Links::Follow, Missing::Fail).ok()?;
        Some(fs::read_link(descriptor_path(&fd)).ok()?.join(path.strip_prefix(ancestor).ok()?))
    };
    path.ancestors().find_map(resolve_ancestor).unwrap_or_else(|| path.to_owned())
}
