//! What the mounts of a stopped container will do to copied files at its next start: hide them, or show them with other owners.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::kernel::walk::{Links, Missing, Root, descriptor_path};
use crate::kernel::{Mount, MountKind, OwnIds};

/// The mounts that every container gets, unless the user mounts something else there.
const DEFAULT_MOUNTS: [&str; 9] =
    ["/dev", "/dev/mqueue", "/dev/pts", "/dev/shm", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/proc", "/sys"];

/// What a mount does to the files that are written below its mount point before the start.
#[derive(Debug, Clone, Copy)]
enum Effect {
    /// The mount starts empty, or with generated content.
    Hides,
    /// The files stay. On a host directory in a container with a user namespace, they need the host's IDs of this range.
    Keeps(Option<OwnIds>),
}

/// The mounts that a stopped container will have. The default, for a running container or the host, allows every path.
#[derive(Debug, Default)]
pub(super) struct StoppedMounts {
    /// Each mount by its resolved path. Of equal paths, the last one applies.
    mount_points: Vec<(PathBuf, Effect)>,
}

impl StoppedMounts {
    /// `memory_volumes` are the targets of those `mounts` that are volumes on a tmpfs that no running container keeps mounted.
    pub(super) fn new(root: &Root, mounts: &[Mount], memory_volumes: &[&str], id_range: Option<OwnIds>) -> Self {
        let has_dev_mount = mounts.iter().any(|mount| Path::new(&mount.target) == Path::new("/dev"));
        let default_mounts = DEFAULT_MOUNTS.into_iter().filter(|path| !(has_dev_mount && path.starts_with("/dev")));
        let user_mounts = mounts.iter().map(|mount| {
            let effect = match mount.kind {
                _ if memory_volumes.contains(&mount.target.as_str()) => Effect::Hides,
                MountKind::Tmpfs { .. } => Effect::Hides,
                MountKind::Bind { own_ids: false, .. } => Effect::Keeps(id_range),
                MountKind::Bind { .. } | MountKind::Image { .. } => Effect::Keeps(None),
            };
            (mount.target.as_str(), effect)
        });
        let mount_points = default_mounts.map(|path| (path, Effect::Hides)).chain(user_mounts);
        Self { mount_points: mount_points.map(|(path, effect)| (resolve(root, Path::new(path)), effect)).collect() }
    }

    /// Resolves a directory of the container for [`Self::check`]. The directory need not exist.
    pub(super) fn resolve_directory(&self, root: &Root, path: &str) -> PathBuf {
        if self.mount_points.is_empty() { PathBuf::new() } else { resolve(root, Path::new(path)) }
    }

    /// Fails if a file at this resolved path would be hidden, or would be in the way of a mount. Directories that lead to a mount point
    /// exist after the start too. Returns the ID range to which the file's owner must be mapped, if any.
    pub(super) fn check(&self, path: &Path, is_directory: bool) -> io::Result<Option<OwnIds>> {
        let enclosing_mounts = self.mount_points.iter().filter(|(mount_point, _)| path.starts_with(mount_point));
        let innermost_mount = enclosing_mounts.max_by_key(|(mount_point, _)| mount_point.components().count());
        let leads_to_mount = || self.mount_points.iter().any(|(mount_point, _)| mount_point.starts_with(path));
        let has_mount_below =
            || self.mount_points.iter().any(|(mount_point, _)| mount_point != path && mount_point.starts_with(path));
        match innermost_mount {
            Some((_, Effect::Hides)) if !(is_directory && leads_to_mount()) => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "when the container starts, a tmpfs or a generated file hides this path: use another path, or write it \
                 while the container runs",
            )),
            _ if !is_directory && has_mount_below() => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "device or resource busy: the container has a mount below this path, so it must be a directory",
            )),
            Some((_, Effect::Keeps(id_range))) => Ok(*id_range),
            _ => Ok(None),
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
