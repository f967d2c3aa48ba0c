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

/// What libcontainer finds in the place of the hierarchies, until this is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) enum CgroupMask {
    /// Version 2 is where they are.
    Detour {
        /// From its root, to a directory that is none of its cgroups.
        path: PathBuf,
        /// It was mounted for that, where it is not the machine's only one.
        is_mounted: bool,
    },
    /// They are taken out of a copy of the mount namespace; in this one they stay, for the mounts of the container's next life.
    Apart(File),
}

impl CgroupMask {
    /// Covers them. `directory` is one of the container's own.
    ///
    /// # Errors
    /// There are no cgroups, or nothing can be mounted.
    pub(crate) fn new(directory: &Path) -> Result<Self> {
        let found = discover_hierarchies()?;
        // Where there is no version 2, every process of the machine would be said to be in one from its first mount on.
        let cover = match in_user_namespace() || !found.iter().any(|it| it.unified) && !has_v1_mount_outside_root() {
            true => Self::in_private_namespace(found),
            false => Self::with_dummy_v2_path(directory),
        };
        cover.map_err(cgroup_error("hide", Path::new(ROOT)))
    }

    fn in_private_namespace(found: Vec<Hierarchy>) -> io::Result<Self> {
        let own = File::open("/proc/self/ns/mnt")?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        let cover = Self::Apart(own);
        unmount_hierarchies(CACHED_HIERARCHIES.get_or_init(|| found))?;
        Ok(cover)
    }

    /// With version 2 libcontainer does not read the table of mounts, which it does for each controller of version 1. It writes
    /// its process to `cgroup.procs` of whatever directory it is named, and there that is /dev/null.
    fn with_dummy_v2_path(directory: &Path) -> io::Result<Self> {
        match symlink("/dev/null", directory.join("cgroup.procs")) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let up = Path::new(ROOT).components().skip(1).map(|_| Path::new(".."));
        let path = up.collect::<PathBuf>().join(directory.strip_prefix("/").map_err(io::Error::other)?);
        if statfs(ROOT)?.filesystem_type() == CGROUP2_SUPER_MAGIC {
            return Ok(Self::Detour { path, is_mounted: false });
        }
        let own = File::open("/proc/self/ns/cgroup")?;
        let cover = mount_cgroup2_read_only().map(|()| Self::Detour { path, is_mounted: true });
        setns(own, CloneFlags::CLONE_NEWCGROUP)?;
        Ok(cover?)
    }

    /// What libcontainer is to take for the container's cgroup, unless any name will do.
    pub(crate) fn dummy_cgroup_path(&self) -> Option<&Path> {
        match self {
            Self::Detour { path, .. } => Some(path),
            Self::Apart(_) => None,
        }
    }
}

impl Drop for CgroupMask {
    fn drop(&mut self) {
        let lifted = match self {
            Self::Detour { is_mounted: false, .. } => Ok(()),
            Self::Detour { .. } => umount2(ROOT, MntFlags::MNT_DETACH),
            Self::Apart(own) => setns(own, CloneFlags::CLONE_NEWNS),
        };
        if let Err(errno) = lifted {
            tracing::warn!(%errno, "cannot unmask the cgroup hierarchies");
        }
    }
}

/// Read-only, and from a cgroup namespace of its own: from the first one, a mount sets the options of the whole machine's.
fn mount_cgroup2_read_only() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    mount(Some("cgroup2"), ROOT, Some("cgroup2"), MsFlags::MS_RDONLY, None::<&str>)
}

/// Whether a hierarchy of version 1 would still be in the table without all that is at their usual place.
fn has_v1_mount_outside_root() -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    table.lines().filter_map(|line| line.split_once(" - cgroup ")).any(|(mount, _)| {
        mount.split(' ').nth(4).is_some_and(|path| !Path::new(&unescape_mount_path(path)).starts_with(ROOT))
    })
}

/// Takes the hierarchies out of this mount namespace.
fn unmount_hierarchies(found: &[Hierarchy]) -> io::Result<()> {
    let unmount = |path: &Path| match umount2(path, MntFlags::MNT_DETACH) {
        Err(nix::Error::EINVAL) => Ok(()),
        unmounted => unmounted,
    };
    unmount(Path::new(ROOT))?;
    // Gone with the directory that held all of them, as a rule.
    for Hierarchy { base, .. } in found.iter().filter(|it| it.base != Path::new(ROOT) && it.base.exists()) {
        unmount(base)?;
    }
    Ok(match read_mounted_hierarchies().map_err(io::Error::other)?.iter().any(|left| !left.unified) {
        // In a user namespace the host's can only be covered, and libcontainer reads in the table that they are there. Where it
        // finds version 2, which cannot be written to, it leaves a user's processes where they are.
        true => mount_cgroup2_read_only(),
        false => mount(Some("tmpfs"), ROOT, Some("tmpfs"), MsFlags::MS_RDONLY, Some("size=0k,nr_inodes=2")),
    }?)
}
