//! Sets up the root file system and mounts of an OCI bundle, in the listed order. Runs in the container's init process,
//! in its namespaces, while the host's files are still reachable.
//!
//! The rootfs stays at the bundle's path, where hooks expect it, on top of a private tmpfs. Each mount is staged in
//! that tmpfs, gets its flags there, and is moved onto its target, so no path inside the container is resolved twice.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};
use nix::unistd::{chdir, chroot, fchdir, pivot_root};
use skep_common::files::{THIS_THREAD, read_mount_table};

use super::super::cgroup::Paths;
use super::super::copy_tree;
use super::super::error::ProcessError;
use super::super::mounts::{
    current_mount_flags, remount_with_flags, resolve_mount_target, validate_mount_target, with_selinux_label,
};
use super::super::walk::{Links, Missing, Root, descriptor_path, file_type_of};
use super::{Bundle, Mount, MountSourceKind};
use crate::kernel::post_pivot::mount_cgroups;
use crate::kernel::pre_exec::setup_error;
use crate::kernel::selinux;
use crate::kernel::sys::mount_api;

/// The files below `/proc` that may be mounted over.
const OVERRIDABLE_PROC_FILES: [&str; 11] = [
    "/proc/cpuinfo",
    "/proc/diskstats",
    "/proc/meminfo",
    "/proc/stat",
    "/proc/swaps",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/slabinfo",
    "/proc/net/dev",
    "/proc/sys/kernel/ns_last_pid",
    "/proc/sys/crypto/fips_enabled",
];

/// A root file system that is being set up.
pub(super) struct RootfsBuilder<'a> {
    bundle: &'a Bundle,
    pub(super) root: Root,
    stage: OwnedFd,
    mount_count: usize,
    /// File systems to remount read-only once they are populated.
    pub(super) read_only_later: Vec<&'a str>,
}

type Result<T, E = ProcessError> = std::result::Result<T, E>;

fn mount_error(subject: impl std::fmt::Display) -> impl FnOnce(io::Error) -> ProcessError {
    move |error| setup_error(&format!("error mounting {subject}"), error)
}

/// mount(2), for paths that a container does not control.
fn mount_trusted_path(
    mount_source: Option<&str>,
    mount_point: &str,
    fs_type: Option<&str>,
    flags: MsFlags,
    mount_options: &str,
) -> io::Result<()> {
    Ok(mount(
        mount_source,
        mount_point,
        fs_type,
        flags,
        Some(mount_options).filter(|mount_options| !mount_options.is_empty()),
    )?)
}

impl<'a> RootfsBuilder<'a> {
    /// Turns the OCI bundle's root file system into a separate mount.
    pub(super) fn prepare_root(bundle: &'a Bundle) -> Result<Self> {
        let (root, staging_dir) = prepare_root(bundle).map_err(mount_error("the root file system"))?;
        Ok(Self { bundle, root, stage: staging_dir, mount_count: 0, read_only_later: Vec::new() })
    }

    /// Creates one mount. `cloned_mount` is the host mount that the caller cloned for it.
    pub(super) fn add_mount(
        &mut self,
        mount_spec: &'a Mount,
        cloned_mount: Option<&OwnedFd>,
        cgroups: &Paths,
    ) -> Result<()> {
        let create_mount = || -> io::Result<()> {
            let source = match &mount_spec.source_kind {
                MountSourceKind::Bind { source, .. } if cloned_mount.is_none() => {
                    Some(open(source, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?)
                }
                _ => None,
            };
            let is_directory = match source.as_ref().or(cloned_mount) {
                Some(source) => file_type_of(&fstat(source)?) == SFlag::S_IFDIR,
                None => true,
            };
            validate_mount(mount_spec, source.as_ref().or(cloned_mount))?;
            let if_missing = if is_directory { Missing::MakeDirectory } else { Missing::MakeFile };
            let target = open_mount_target(&self.root, mount_spec, if_missing)?;
            let staging_path = self.create_staging_point(is_directory)?;
            match (&mount_spec.source_kind, cloned_mount, source) {
                (MountSourceKind::Bind { .. }, Some(cloned_tree), _) => {
                    mount_api::attach_detached_mount(cloned_tree.as_fd(), &CString::new(staging_path.as_str())?)?;
                }
                (MountSourceKind::Bind { .. }, None, Some(source)) => {
                    let mut flags = MsFlags::MS_BIND;
                    flags.set(MsFlags::MS_REC, mount_spec.options.bind == Some(true));
                    mount_trusted_path(Some(&descriptor_path(&source)), &staging_path, None, flags, "")?;
                }
                (MountSourceKind::FileSystem { kind: fs_type, source }, ..) => {
                    self.mount_new_file_system(mount_spec, (fs_type, source), &target, &staging_path)?
                }
                _ => self.mount_own_cgroups(mount_spec, cgroups, &staging_path)?,
            }
            apply_mount_options(mount_spec, &staging_path)?;
            mount_trusted_path(Some(&staging_path), &descriptor_path(&target), None, MsFlags::MS_MOVE, "")
        };
        let description = match &mount_spec.source_kind {
            MountSourceKind::Bind { source, .. } => source.display().to_string(),
            MountSourceKind::Cgroups => "cgroup".to_owned(),
            MountSourceKind::FileSystem { source, .. } => source.clone(),
        };
        create_mount().map_err(mount_error(format!("{description:?} to rootfs at {:?}", mount_spec.target)))?;
        self.mount_count += 1;
        if is_tmpfs(&mount_spec.source_kind) && mount_spec.options.flags.contains(MsFlags::MS_RDONLY) {
            self.read_only_later.push(&mount_spec.target);
        }
        Ok(())
    }

    /// Creates a staging mount point.
    fn create_staging_point(&self, is_directory: bool) -> io::Result<String> {
        let path = format!("{}/{}", descriptor_path(&self.stage), self.mount_count);
        match is_directory {
            true => fs::create_dir(&path)?,
            false => drop(fs::File::create_new(&path)?),
        }
        Ok(path)
    }

    fn mount_new_file_system(
        &self,
        mount_spec: &Mount,
        (fs_type, source): (&str, &str),
        target: &OwnedFd,
        staging_point: &str,
    ) -> io::Result<()> {
        let mut flags = mount_spec.options.flags;
        let mut data = mount_spec.options.data.clone();
        if is_tmpfs(&mount_spec.source_kind) {
            flags.remove(MsFlags::MS_RDONLY);
            // Default to the mode of the covered directory. A `mode=` in the options comes later and wins.
            let mode = fstat(target)?.st_mode & 0o7777;
            data = format!("mode={mode:o}{}{data}", if data.is_empty() { "" } else { "," });
        }
        let label = self.bundle.file_label();
        // The kernel rejects the SELinux label option for proc, sysfs and mqueue.
        if !matches!(fs_type, "proc" | "sysfs" | "mqueue") {
            data = with_selinux_label(&data, label);
        }
        mount_trusted_path(Some(source), staging_point, Some(fs_type), flags, &data)?;
        let has_private_ipc =
            self.bundle.find_namespace(CloneFlags::CLONE_NEWIPC).is_some_and(|ipc| ipc.path.is_none());
        if fs_type == "mqueue" && has_private_ipc && !label.is_empty() && !flags.contains(MsFlags::MS_RDONLY) {
            selinux::set_file_label(Path::new(staging_point), label)?;
        }
        if mount_spec.options.copies_up {
            let staging_point =
                open(staging_point, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
            copy_tree::copy_directory_tree(target.as_fd(), staging_point.as_fd())?;
        }
        Ok(())
    }

    /// Mounts the container's cgroups: through its cgroup namespace if it has one, otherwise directory by directory.
    fn mount_own_cgroups(&self, mount_spec: &Mount, cgroups: &Paths, staging_point: &str) -> io::Result<()> {
        let writable = !mount_spec.options.flags.contains(MsFlags::MS_RDONLY);
        let label = self.bundle.file_label();
        if cgroups.version() == 2 || self.bundle.find_namespace(CloneFlags::CLONE_NEWCGROUP).is_some() {
            return mount_cgroups(staging_point, &cgroups.container_mount_layout(), writable, label)
                .map_err(io::Error::other);
        }
        let base_flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount_trusted_path(
            Some("tmpfs"),
            staging_point,
            Some("tmpfs"),
            base_flags,
            &with_selinux_label("mode=755,size=64k", label),
        )?;
        let mut flags = base_flags;
        flags.set(MsFlags::MS_RDONLY, !writable);
        for (name, directory) in cgroups.v1_directories() {
            let path = format!("{staging_point}/{name}");
            fs::create_dir(&path)?;
            mount_trusted_path(directory.to_str(), &path, None, MsFlags::MS_BIND, "")?;
            remount_with_flags(&path, flags, false).map_err(io::Error::other)?;
            for controller in name.split(',').filter(|controller| *controller != name) {
                std::os::unix::fs::symlink(&name, format!("{staging_point}/{controller}"))?;
            }
        }
        if writable {
            Ok(())
        } else {
            remount_with_flags(staging_point, MsFlags::MS_RDONLY, false).map_err(io::Error::other)
        }
    }
}

fn is_tmpfs(source_kind: &MountSourceKind) -> bool {
    matches!(source_kind, MountSourceKind::FileSystem { kind, .. } if kind == "tmpfs")
}

/// Resolves a mount target. A target in `/proc` must be named directly: no symbolic link can redirect a mount there.
fn open_mount_target(root: &Root, mount_spec: &Mount, if_missing: Missing) -> io::Result<OwnedFd> {
    let (target, link_policy) = (&mount_spec.target, symlink_policy(mount_spec));
    let resolved_target = if is_allowed_proc_target(target) {
        root.resolve_path(target, link_policy, if_missing)
    } else {
        resolve_mount_target(root, target, link_policy, if_missing)
    };
    resolved_target.map_err(|error| match error.raw_os_error() {
        // Use runc's message, which other tools match on.
        Some(libc::ELOOP) if link_policy == Links::Refuse => {
            io::Error::other("it must be mounted on ordinary directory, and that is a symbolic link")
        }
        _ => error,
    })
}

/// Kernel file systems, which other code relies on, must not be mounted through a symbolic link (CVE-2019-19921).
fn symlink_policy(mount_spec: &Mount) -> Links {
    let is_kernel_fs = matches!(&mount_spec.source_kind, MountSourceKind::FileSystem { kind, .. } if matches!(kind.as_str(), "proc" | "sysfs"));
    if is_kernel_fs || is_proc_root(&mount_spec.target) { Links::Refuse } else { Links::Follow }
}

fn is_proc_root(target: &str) -> bool {
    Path::new(target) == Path::new("/proc")
}

/// Whether a target is `/proc`, or a file below it that may be mounted over.
fn is_allowed_proc_target(target: &str) -> bool {
    is_proc_root(target)
        || OVERRIDABLE_PROC_FILES.iter().any(|allowed_path| Path::new(target) == Path::new(allowed_path))
}

/// Allows only procfs on `/proc`, and below it only mounts over files that describe the host.
fn validate_mount(mount_spec: &Mount, source: Option<&OwnedFd>) -> io::Result<()> {
    if is_proc_root(&mount_spec.target) {
        let is_proc = match (&mount_spec.source_kind, source) {
            (MountSourceKind::FileSystem { kind, .. }, _) => kind == "proc",
            (_, Some(source)) => fstatfs(source)?.filesystem_type() == PROC_SUPER_MAGIC,
            _ => false,
        };
        return if is_proc { Ok(()) } else { Err(io::Error::other("only a proc file system can be mounted there")) };
    }
    if is_allowed_proc_target(&mount_spec.target) {
        Ok(())
    } else {
        validate_mount_target(&mount_spec.target).map_err(io::Error::other)
    }
}

/// Applies the flags, attributes and propagation that can only be set on an existing mount.
fn apply_mount_options(mount_spec: &Mount, staging_point: &str) -> io::Result<()> {
    let options = &mount_spec.options;
    if matches!(mount_spec.source_kind, MountSourceKind::Bind { .. }) && !options.flags.is_empty() {
        remount_with_flags(staging_point, options.flags, false).map_err(io::Error::other)?;
    }
    if options.recursive_attrs != (0, 0) {
        let mount = open(staging_point, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
        mount_api::set_attributes(mount.as_fd(), true, options.recursive_attrs, None)?;
    }
    options.propagation.iter().try_for_each(|flags| mount_trusted_path(None, staging_point, None, *flags, ""))
}

/// Returns the root and the staging directory for mounts.
fn prepare_root(bundle: &Bundle) -> io::Result<(Root, OwnedFd)> {
    let rootfs = &bundle.rootfs;
    let path = rootfs.to_str().ok_or(io::ErrorKind::InvalidInput)?;
    let set_propagation = |path: &str, flags: MsFlags| mount_trusted_path(None, path, None, flags, "");
    // An unbindable mount could not become the new root, so that flag is applied after the pivot.
    let propagation = bundle.propagation.filter(|flags| !flags.contains(MsFlags::MS_UNBINDABLE));
    set_propagation("/", propagation.unwrap_or(MsFlags::MS_SLAVE | MsFlags::MS_REC))?;
    if let Some(parent) = find_shared_parent_mount(rootfs) {
        // Mounts made here must not propagate to the host, and the kernel requires a private parent for the new root.
        set_propagation(&parent, MsFlags::MS_PRIVATE)?;
    }
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let original_rootfs = open(rootfs, flags, Mode::empty())?;
    mount_trusted_path(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), "mode=700")?;
    // Keep the staging tmpfs out of recursive bind mounts.
    set_propagation(path, MsFlags::MS_UNBINDABLE)?;
    let base_dir = open(rootfs, flags, Mode::empty())?;
    let path_in_base = |name: &str| format!("{}/{name}", descriptor_path(&base_dir));
    fs::create_dir(path_in_base("root"))?;
    fs::create_dir(path_in_base("stage"))?;
    mount_trusted_path(
        Some(&descriptor_path(&original_rootfs)),
        &path_in_base("root"),
        None,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        "",
    )?;
    mount_trusted_path(Some(&path_in_base("root")), path, None, MsFlags::MS_MOVE, "")?;
    Ok((Root::open(rootfs)?, open(path_in_base("stage").as_str(), flags, Mode::empty())?))
}

/// The mount point of the file system containing a path, if that mount has shared propagation.
fn find_shared_parent_mount(path: &Path) -> Option<String> {
    let mounts = read_mount_table(THIS_THREAD).ok()?.into_iter().filter(|entry| path.starts_with(&entry.point));
    // Of several mounts stacked on one point, the last is the visible one.
    let parent = mounts.max_by_key(|entry| entry.point.components().count())?;
    parent.is_shared.then(|| parent.point.display().to_string())
}

/// Makes the bundle's rootfs this process's root, and detaches the host's.
pub(super) fn enter_rootfs(bundle: &Bundle) -> Result<()> {
    let enter_result =
        if bundle.no_pivot { move_root_and_chroot(&bundle.rootfs) } else { pivot_root_into(&bundle.rootfs) };
    enter_result
        .and_then(|()| verify_proc_self_is_procfs())
        .map_err(|error| setup_error("cannot enter the root file system", error))
}

/// Moves this process and its finished rootfs into a shared mount namespace, attaching the rootfs at `mount_point`.
pub(super) fn attach_to_shared_namespace(mount_point: &Path, namespace: &OwnedFd) -> Result<()> {
    let move_rootfs = || -> io::Result<()> {
        let root = mount_api::clone_tree(c"/", true)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        mount_api::attach_detached_mount(root.as_fd(), &CString::new(mount_point.as_os_str().as_bytes())?)?;
        chdir(mount_point)?;
        chroot(".")?;
        Ok(chdir("/")?)
    };
    move_rootfs().map_err(|error| setup_error("cannot attach the root file system in the mount namespace", error))
}

/// Checks that `/proc/self` is on procfs. Descriptors are reopened through that path, and a `/proc/self` supplied by the image could point
/// anywhere.
fn verify_proc_self_is_procfs() -> io::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let Ok(proc_self) = open("/proc/self", flags, Mode::empty()) else { return Ok(()) };
    match fstatfs(&proc_self)?.filesystem_type() == PROC_SUPER_MAGIC {
        true => Ok(()),
        false => Err(io::Error::other("/proc/self is not on a proc file system: have the bundle mount proc on /proc")),
    }
}

fn pivot_root_into(rootfs: &Path) -> io::Result<()> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let (old_root, new_root) = (open("/", flags, Mode::empty())?, open(rootfs, flags, Mode::empty())?);
    fchdir(&new_root)?;
    // This stacks the old root on top of the new one, from where it is then unmounted.
    pivot_root(".", ".")?;
    fchdir(&old_root)?;
    mount_trusted_path(None, ".", None, MsFlags::MS_SLAVE | MsFlags::MS_REC, "")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}

/// Moves the rootfs onto `/` and calls `chroot`, for hosts where `pivot_root` is impossible. The old root stays mounted underneath, so its
/// `/proc` and `/sys` are removed first: they would let a user namespace mount new ones.
fn move_root_and_chroot(rootfs: &Path) -> io::Result<()> {
    for entry in read_mount_table(THIS_THREAD).map_err(|error| error.source)? {
        if !matches!(entry.fs_type.as_str(), "proc" | "sysfs") || entry.point.starts_with(rootfs) {
            continue;
        }
        let mount_point = entry.point.display().to_string();
        mount_trusted_path(None, &mount_point, None, MsFlags::MS_SLAVE | MsFlags::MS_REC, "")?;
        if umount2(mount_point.as_str(), MntFlags::MNT_DETACH).is_err() {
            mount_trusted_path(Some("tmpfs"), &mount_point, Some("tmpfs"), MsFlags::empty(), "")?;
        }
    }
    chdir(rootfs)?;
    mount_trusted_path(Some("."), "/", None, MsFlags::MS_MOVE, "")?;
    chroot(".")?;
    Ok(chdir("/")?)
}

/// Remounts a path in this process's root, or the root itself, read-only.
pub(super) fn remount_read_only(path: &str) -> Result<()> {
    let try_remount = || -> io::Result<()> {
        let mount_fd = Root::open(Path::new("/"))?.resolve_path(path, Links::Follow, Missing::Fail)?;
        let target = descriptor_path(&mount_fd);
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | current_mount_flags(&target);
        mount_trusted_path(None, &target, None, flags, "")
    };
    try_remount().map_err(|error| setup_error(&format!("cannot make {path} read-only"), error))
}
