//! Hides the host's cgroup hierarchies from libcontainer: skep creates and joins cgroups itself, and libcontainer has
//! no option to skip them.
//!
//! Runs after the container's mounts are set up, since they may include the hierarchies. The process must be
//! single-threaded and have its own mount namespace.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use skep_common::files::read_mount_table;
use skep_common::id_map::in_user_namespace;

use super::discover::{CACHED_HIERARCHIES, Hierarchy, ROOT, discover_hierarchies, read_mounted_hierarchies};
use super::{Result, cgroup_error};

/// Hides the real cgroup hierarchies from libcontainer until dropped.
#[derive(Debug)]
#[must_use]
pub(crate) enum CgroupMask {
    /// The dummy cgroup is mounted over `/sys/fs/cgroup`. With v2, libcontainer does not read the mount table as it does for each v1
    /// controller.
    Covered,
    /// The hierarchies are unmounted or covered in a private copy of the mount namespace. The original namespace's cgroup mounts are needed
    /// again when the container restarts.
    Apart { original_namespace: File },
}

impl CgroupMask {
    /// Hides the host's cgroup hierarchies from libcontainer.
    ///
    /// # Errors
    /// There are no cgroups, or nothing can be mounted.
    pub(crate) fn new() -> Result<Self> {
        let hierarchies = discover_hierarchies()?;
        // On a host without cgroup v2, mounting it once would make every process appear in a v2 cgroup from then on.
        let cgroup_mask = match in_user_namespace()
            || !hierarchies.iter().any(|cgroup_hierarchy| cgroup_hierarchy.unified) && !has_v1_mount_outside_root()
        {
            true => Self::in_private_namespace(hierarchies),
            false => Self::with_dummy_cgroup(),
        };
        cgroup_mask.map_err(cgroup_error("hide", Path::new(ROOT)))
    }

    fn in_private_namespace(hierarchies: Vec<Hierarchy>) -> io::Result<Self> {
        let original_namespace = File::open("/proc/self/ns/mnt")?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        let cgroup_mask = Self::Apart { original_namespace };
        unmount_hierarchies(CACHED_HIERARCHIES.get_or_init(|| hierarchies))?;
        Ok(cgroup_mask)
    }

    fn with_dummy_cgroup() -> io::Result<Self> {
        let cgroup_mask = if is_cgroup2_at_root() {
            mount(Some(ROOT), ROOT, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            Self::Covered
        } else {
            let original_namespace = File::open("/proc/self/ns/cgroup")?;
            let cgroup_mask = mount_cgroup2_read_only().map(|()| Self::Covered);
            setns(original_namespace, CloneFlags::CLONE_NEWCGROUP)?;
            cgroup_mask?
        };
        make_dummy_cgroup()?;
        Ok(cgroup_mask)
    }

    /// The cgroup path to give libcontainer; `None` if it finds no hierarchy. Once the mask is dropped, this path names the host's root
    /// cgroup, so libcontainer must never be asked to kill, pause or delete the container.
    pub(crate) fn dummy_cgroup_path(&self) -> Option<&Path> {
        is_cgroup2_at_root().then_some(Path::new("/"))
    }
}

impl Drop for CgroupMask {
    fn drop(&mut self) {
        let unmask_result = match self {
            Self::Covered => umount2(ROOT, MntFlags::MNT_DETACH),
            Self::Apart { original_namespace } => setns(original_namespace, CloneFlags::CLONE_NEWNS),
        };
        if let Err(errno) = unmask_result {
            tracing::warn!(%errno, "cannot unmask the cgroup hierarchies");
        }
    }
}

fn is_cgroup2_at_root() -> bool {
    statfs(ROOT).is_ok_and(|file_system| file_system.filesystem_type() == CGROUP2_SUPER_MAGIC)
}

/// Turns the mask's cgroup v2 mount into a dummy. libcontainer writes its PID to `cgroup.procs`, which becomes `/dev/null`. After a failure
/// it tries to kill the cgroup's processes, but finds none in that file, and `cgroup.kill` is read-only.
fn make_dummy_cgroup() -> nix::Result<()> {
    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    mount(None::<&str>, ROOT, None::<&str>, read_only, None::<&str>)?;
    mount(Some("/dev/null"), &Path::new(ROOT).join("cgroup.procs"), None::<&str>, MsFlags::MS_BIND, None::<&str>)
}

/// Mounts cgroup v2 read-only from a new cgroup namespace: a mount from the initial one would change the options
/// host-wide.
fn mount_cgroup2_read_only() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    mount(Some("cgroup2"), ROOT, Some("cgroup2"), MsFlags::MS_RDONLY, None::<&str>)
}

/// Whether a v1 hierarchy is mounted outside the usual cgroup root.
fn has_v1_mount_outside_root() -> bool {
    let mounts = read_mount_table("/proc/self").unwrap_or_default();
    mounts.iter().any(|entry| entry.fs_type == "cgroup" && !entry.point.starts_with(ROOT))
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
        // mount table. It does not look there if the dummy cgroup is on top.
        true => mount_cgroup2_read_only().and_then(|()| make_dummy_cgroup()),
        false => mount(Some("tmpfs"), ROOT, Some("tmpfs"), MsFlags::MS_RDONLY, Some("size=0k,nr_inodes=2")),
    }?)
}
