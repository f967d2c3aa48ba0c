//! Hides the host's cgroup hierarchies from libcontainer: skep creates and joins cgroups itself, and libcontainer has
//! no option to skip them.
//!
//! Runs after the container's mounts are set up, since they may include the hierarchies. The process must be
//! single-threaded and have its own mount namespace.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use skep_common::id_map::in_user_namespace;

use super::discover::{
    CACHED_HIERARCHIES, Hierarchy, ROOT, discover_hierarchies, read_mounted_hierarchies, unescape_mount_path,
};
use super::{Result, cgroup_error};

/// Hides the real cgroup hierarchies from libcontainer until dropped.
#[derive(Debug)]
#[must_use]
pub(crate) enum CgroupMask {
    /// The host's cgroup hierarchies are hidden from libcontainer behind a cgroup v2 mount at `/sys/fs/cgroup`. libcontainer is then
    /// pointed at a dummy directory, so that it does not modify a real cgroup.
    Detour {
        /// The dummy cgroup path that is passed to libcontainer. It is relative to the cgroup v2 mount point, but resolves to an ordinary
        /// directory outside the cgroup file system.
        path: PathBuf,
        /// True if skep mounted cgroup v2 over `/sys/fs/cgroup` to hide the host's cgroup v1 hierarchies. False on a host that uses only
        /// cgroup v2.
        is_mounted: bool,
    },
    /// The host's cgroup hierarchies are hidden from libcontainer by unmounting them in a private copy of the mount namespace. The `File`
    /// is a handle to the original namespace, whose cgroup mounts are needed again when the container restarts.
    Apart(File),
}

impl CgroupMask {
    /// Hides the host's cgroup hierarchies from libcontainer. `directory` belongs to the container.
    ///
    /// # Errors
    /// There are no cgroups, or nothing can be mounted.
    pub(crate) fn new(directory: &Path) -> Result<Self> {
        let hierarchies = discover_hierarchies()?;
        // On a host without cgroup v2, mounting it once would make every process appear in a v2 cgroup from then on.
        let cgroup_mask = match in_user_namespace()
            || !hierarchies.iter().any(|cgroup_hierarchy| cgroup_hierarchy.unified) && !has_v1_mount_outside_root()
        {
            true => Self::in_private_namespace(hierarchies),
            false => Self::with_dummy_v2_path(directory),
        };
        cgroup_mask.map_err(cgroup_error("hide", Path::new(ROOT)))
    }

    fn in_private_namespace(hierarchies: Vec<Hierarchy>) -> io::Result<Self> {
        let original_namespace = File::open("/proc/self/ns/mnt")?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        let cgroup_mask = Self::Apart(original_namespace);
        unmount_hierarchies(CACHED_HIERARCHIES.get_or_init(|| hierarchies))?;
        Ok(cgroup_mask)
    }

    /// Points libcontainer at a dummy cgroup v2 directory whose `cgroup.procs` is a link to `/dev/null`. With v2, libcontainer writes its
    /// PID to that file in whatever directory it is given, and does not read the mount table as it does for each v1 controller.
    fn with_dummy_v2_path(directory: &Path) -> io::Result<Self> {
        match symlink("/dev/null", directory.join("cgroup.procs")) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let parent_components = Path::new(ROOT).components().skip(1).map(|_| Path::new(".."));
        let path = parent_components.collect::<PathBuf>().join(directory.strip_prefix("/").map_err(io::Error::other)?);
        if statfs(ROOT)?.filesystem_type() == CGROUP2_SUPER_MAGIC {
            return Ok(Self::Detour { path, is_mounted: false });
        }
        let original_namespace = File::open("/proc/self/ns/cgroup")?;
        let cgroup_mask = mount_cgroup2_read_only().map(|()| Self::Detour { path, is_mounted: true });
        setns(original_namespace, CloneFlags::CLONE_NEWCGROUP)?;
        Ok(cgroup_mask?)
    }

    /// The cgroup path to give libcontainer; `None` if any path will do.
    pub(crate) fn dummy_cgroup_path(&self) -> Option<&Path> {
        match self {
            Self::Detour { path, .. } => Some(path),
            Self::Apart(_) => None,
        }
    }
}

impl Drop for CgroupMask {
    fn drop(&mut self) {
        let unmask_result = match self {
            Self::Detour { is_mounted: false, .. } => Ok(()),
            Self::Detour { .. } => umount2(ROOT, MntFlags::MNT_DETACH),
            Self::Apart(original_namespace) => setns(original_namespace, CloneFlags::CLONE_NEWNS),
        };
        if let Err(errno) = unmask_result {
            tracing::warn!(%errno, "cannot unmask the cgroup hierarchies");
        }
    }
}

/// Mounts cgroup v2 read-only from a new cgroup namespace: a mount from the initial one would change the options
/// host-wide.
fn mount_cgroup2_read_only() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    mount(Some("cgroup2"), ROOT, Some("cgroup2"), MsFlags::MS_RDONLY, None::<&str>)
}

/// Whether a v1 hierarchy is mounted outside the usual cgroup root.
fn has_v1_mount_outside_root() -> bool {
    let mountinfo = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    mountinfo.lines().filter_map(|line| line.split_once(" - cgroup ")).any(|(mount, _)| {
        mount.split(' ').nth(4).is_some_and(|path| !Path::new(&unescape_mount_path(path)).starts_with(ROOT))
    })
}

/// Unmounts the hierarchies in this mount namespace.
fn unmount_hierarchies(hierarchies: &[Hierarchy]) -> io::Result<()> {
    let unmount = |path: &Path| match umount2(path, MntFlags::MNT_DETACH) {
        Err(nix::Error::EINVAL) => Ok(()),
        unmount_result => unmount_result,
    };
    unmount(Path::new(ROOT))?;
    // Usually the cgroup hierarchies were already unmounted with their common parent directory.
    for Hierarchy { base, .. } in hierarchies.iter().filter(|it| it.base != Path::new(ROOT) && it.base.exists()) {
        unmount(base)?;
    }
    Ok(match read_mounted_hierarchies().map_err(io::Error::other)?.iter().any(|remaining| !remaining.unified) {
        // In a user namespace, inherited cgroup mounts cannot be unmounted, only mounted over, so libcontainer still finds them in the
        // mount table. Mount a read-only cgroup v2 on top, because libcontainer then does not move rootless processes to another cgroup.
        true => mount_cgroup2_read_only(),
        false => mount(Some("tmpfs"), ROOT, Some("tmpfs"), MsFlags::MS_RDONLY, Some("size=0k,nr_inodes=2")),
    }?)
}
