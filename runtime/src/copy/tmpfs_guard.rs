//! Keeps a copy out of the directories of a stopped container that a tmpfs will cover at its next start.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::kernel::walk::{Links, Missing, Root, descriptor_path};
use crate::kernel::{Mount, MountKind};

/// The mount points that a stopped container will have. The default, for a running container or the host, allows every path.
#[derive(Debug, Default)]
pub(super) struct TmpfsGuard {
    /// Each mount point's resolved path, and whether a tmpfs is mounted there. Of equal paths, the last one applies.
    mount_points: Vec<(PathBuf, bool)>,
}

impl TmpfsGuard {
    pub(super) fn for_stopped_container(root: &Root, mounts: &[Mount]) -> Self {
        let mounts = mounts.iter().map(|mount| (mount.target.as_str(), matches!(mount.kind, MountKind::Tmpfs { .. })));
        let mount_points = [("/dev/shm", true)].into_iter().chain(mounts);
        Self { mount_points: mount_points.map(|(path, is_tmpfs)| (resolve(root, Path::new(path)), is_tmpfs)).collect() }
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
                "a tmpfs hides this path when the container starts: use another path, or copy while the container runs",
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
