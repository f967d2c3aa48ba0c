//! Keeps libcontainer from the host's hierarchies: cgroups are ours to make and to enter, and it has no way to be told so.
//!
//! Done once the container's mounts are made, among which may be the hierarchies. The mount namespace has to be this process'
//! own, and the process to have one thread.

use std::fs::{self, File};
use std::io;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use skep_common::id_map::in_user_namespace;

use super::discover::{HIDDEN, Hierarchy, ROOT, hierarchies, mounted, unescape};
use super::{KernelError, Result, cgroup_error};

/// What libcontainer finds in the place of the hierarchies, until this is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Cover {
    /// From the root of version 2, to a directory that is none of its cgroups. `None`: the hierarchies are gone for good.
    detour: Option<PathBuf>,
    /// Version 2 was mounted for it, where it is not the machine's only one.
    is_mounted: bool,
}

impl Cover {
    const NONE: Self = Self { detour: None, is_mounted: false };

    /// Covers them. `directory` is one of the container's own.
    ///
    /// # Errors
    /// There are no cgroups, or nothing can be mounted.
    pub(crate) fn new(directory: &Path) -> Result<Self> {
        if HIDDEN.get().is_some() {
            return Ok(Self::NONE);
        }
        let found = hierarchies()?;
        // Where there is no version 2, every process of the machine would be said to be in one from its first mount on.
        if in_user_namespace() || !found.iter().any(|hierarchy| hierarchy.unified) && !is_mounted_elsewhere() {
            return take_away(found).map(|()| Self::NONE);
        }
        Self::by_version_2(directory).map_err(cgroup_error("hide", Path::new(ROOT)))
    }

    /// With version 2 libcontainer does not read the table of mounts, which it does for each controller of version 1. It writes
    /// its process to `cgroup.procs` of whatever directory it is named, and there that is /dev/null.
    fn by_version_2(directory: &Path) -> io::Result<Self> {
        match symlink("/dev/null", directory.join("cgroup.procs")) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let up = Path::new(ROOT).components().skip(1).map(|_| Path::new(".."));
        let detour = up.collect::<PathBuf>().join(directory.strip_prefix("/").map_err(io::Error::other)?);
        if statfs(ROOT)?.filesystem_type() == CGROUP2_SUPER_MAGIC {
            return Ok(Self { detour: Some(detour), is_mounted: false });
        }
        let own = File::open("/proc/self/ns/cgroup")?;
        let cover = mount_version_2().map(|()| Self { detour: Some(detour), is_mounted: true });
        setns(own, CloneFlags::CLONE_NEWCGROUP)?;
        Ok(cover?)
    }

    /// What libcontainer is to take for the container's cgroup, unless any name will do.
    pub(crate) fn detour(&self) -> Option<&Path> {
        self.detour.as_deref()
    }
}

impl Drop for Cover {
    fn drop(&mut self) {
        if self.is_mounted
            && let Err(errno) = umount2(ROOT, MntFlags::MNT_DETACH)
        {
            tracing::warn!(%errno, "the cgroups stay covered");
        }
    }
}

/// Read-only, and from a cgroup namespace of its own: from the first one, a mount sets the options of the whole machine's.
fn mount_version_2() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    mount(Some("cgroup2"), ROOT, Some("cgroup2"), MsFlags::MS_RDONLY, None::<&str>)
}

/// Whether a hierarchy of version 1 would still be in the table without all that is at their usual place.
fn is_mounted_elsewhere() -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    table
        .lines()
        .filter_map(|line| line.split_once(" - cgroup "))
        .any(|(mount, _)| mount.split(' ').nth(4).is_some_and(|path| !Path::new(&unescape(path)).starts_with(ROOT)))
}

/// Takes the hierarchies out of this mount namespace. This process goes on by descriptors of their roots.
fn take_away(mut found: Vec<Hierarchy>) -> Result<()> {
    let mut mount_points = Vec::new();
    for hierarchy in &mut found {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = open(&hierarchy.base, flags, Mode::empty())
            .map_err(|error| cgroup_error("open", &hierarchy.base)(error.into()))?;
        // Open until this process ends.
        let kept = PathBuf::from(format!("/proc/self/fd/{}", root.into_raw_fd()));
        mount_points.push(std::mem::replace(&mut hierarchy.base, kept));
    }
    let unmount = |path: &Path| match umount2(path, MntFlags::MNT_DETACH) {
        Ok(()) | Err(nix::Error::EINVAL) => Ok(()),
        Err(error) => Err(cgroup_error("hide", path)(error.into())),
    };
    unmount(Path::new(ROOT))?;
    for path in mount_points.iter().filter(|path| path.as_path() != Path::new(ROOT)) {
        // Gone with the directory that held all of them, as a rule.
        if path.exists() {
            unmount(path)?;
        }
    }
    let covered = match mounted()?.iter().any(|left| !left.unified) {
        // In a user namespace the host's can only be covered, and libcontainer reads in the table that they are there. Where it
        // finds version 2, which cannot be written to, it leaves a user's processes where they are.
        true => mount_version_2(),
        false => mount(Some("tmpfs"), ROOT, Some("tmpfs"), MsFlags::MS_RDONLY, Some("size=0k,nr_inodes=2")),
    };
    covered.map_err(|error| cgroup_error("hide", Path::new(ROOT))(io::Error::from(error)))?;
    HIDDEN.set(found).map_err(|_| KernelError::NoCgroup)
}
