//! The second stage of the mount tree: inside the container's namespaces, after the pivot.
//!
//! The container's init process runs this code after `pivot_root` and before it reports that it is ready. It mounts only kernel file
//! systems and sources that were bind-mounted before the pivot. Paths in the image are used only as mount targets, and no other process can
//! access the new root yet.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, fstat, lstat, makedev, stat};

use super::cgroup::Layout;
use super::config::DeviceNode;
use super::error::ProcessError;
use super::lsm::selinux;
use super::mounts::{
    DeferredMount, STAGE, current_mount_flags, remount_with_flags, resolve_mount_target, with_selinux_label,
};
use super::pre_exec::setup_error;
use super::propagation::Peer;
use super::user::Identity;
use super::walk::{Links, Missing, Root, descriptor_path, file_type_of};
use crate::error_chain::DisplayChain;

/// The cgroup mount point in a container.
const CGROUPS: &str = "/sys/fs/cgroup";
/// A temporary mount point for a new kernel file system, such as sysfs. The new mount is then moved from here to replace the one inherited
/// from the host.
const REPLACEMENT_STAGE: &str = "/dev/.skep-renewed";

/// The settings for the mounts that are made after the root is pivoted. They are decided outside the container.
#[derive(Debug, Clone)]
pub(crate) struct PostPivotConfig {
    pub(crate) deferred: Vec<DeferredMount>,
    pub(crate) cgroups: Layout,
    pub(crate) masked_paths: Vec<String>,
    pub(crate) read_only_paths: Vec<String>,
    pub(crate) sysctls: BTreeMap<String, String>,
    /// `/sys` may be written to.
    pub(crate) writable_kernel: bool,
    pub(crate) writable_cgroups: bool,
    /// The container is rootless: the host's `/proc` and `/sys` were bind-mounted, and some of the later setup is not
    /// permitted.
    pub(crate) of_user: bool,
    /// The host's `/proc` was bind-mounted for libcontainer.
    pub(crate) borrowed_proc: bool,
    /// A user-specified mount replaces `/dev/mqueue`.
    pub(crate) custom_mqueue: bool,
    /// The IPC namespace is new, and so are its message queues.
    pub(crate) private_ipc: bool,
    pub(crate) device_nodes: Vec<DeviceNode>,
    /// The SELinux label of the container's files.
    pub(crate) label: String,
    /// Peer groups to join once everything is mounted: see [`super::propagation::join_peer_groups`].
    pub(crate) peers: Vec<Peer>,
}

pub(super) fn hardened_mount_flags() -> MsFlags {
    MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NODEV
}

fn mount_failure(subject: &str) -> impl FnOnce(nix::Error) -> ProcessError {
    let subject = subject.to_owned();
    move |error| setup_error(&format!("cannot mount {subject}"), error.desc())
}

fn mount_file_system(fs_type: &str, path: &str, flags: MsFlags, data: &str) -> Result<(), ProcessError> {
    mount(Some(fs_type), path, Some(fs_type), flags, Some(data)).map_err(mount_failure(&format!("{fs_type} on {path}")))
}

/// Mounts the container's kernel file systems and deferred mounts, then applies its sysctls, read-only paths and masked paths. A user's
/// replacement for `/dev` itself is mounted later, by [`finish_deferred_mounts`].
pub(crate) fn mount_kernel_file_systems(config: &PostPivotConfig) -> Result<(), ProcessError> {
    let mut sys_flags = hardened_mount_flags();
    sys_flags.set(MsFlags::MS_RDONLY, !config.writable_kernel);
    if config.of_user {
        replace_host_mount("proc", "/proc", hardened_mount_flags())?;
        replace_host_mount("sysfs", "/sys", sys_flags)?;
    } else {
        if config.borrowed_proc {
            umount2("/proc", MntFlags::MNT_DETACH).map_err(mount_failure("/proc (unmounting the host's)"))?;
        }
        mount_file_system("proc", "/proc", hardened_mount_flags(), "")?;
        mount_file_system("sysfs", "/sys", sys_flags, "")?;
    }
    // A rootless user cannot mount message queues or cgroups of a host namespace.
    let ignore_if_rootless =
        |mount_result: Result<(), ProcessError>| if config.of_user { Ok(()) } else { mount_result };
    if !config.custom_mqueue {
        let mount_result = mount_file_system("mqueue", "/dev/mqueue", hardened_mount_flags(), "");
        if mount_result.is_ok() && config.private_ipc && !config.label.is_empty() {
            // The mqueue file system already exists with its IPC namespace, so a mount option cannot label it.
            selinux::set_file_label(Path::new("/dev/mqueue"), &config.label)
                .map_err(|error| setup_error("cannot label /dev/mqueue", error))?;
        }
        ignore_if_rootless(mount_result)?;
    }
    let is_cgroup_mount_replaced = config.deferred.iter().any(|deferred_mount| {
        matches!(deferred_mount.target.trim_end_matches('/'), "/sys" | "/sys/fs" | "/sys/fs/cgroup")
    });
    if !is_cgroup_mount_replaced && Path::new(CGROUPS).exists() {
        ignore_if_rootless(mount_cgroups(CGROUPS, &config.cgroups, config.writable_cgroups, &config.label))?;
    }
    for deferred_mount in config.deferred.iter().filter(|deferred_mount| !is_dev_mount(deferred_mount)) {
        move_deferred_mount(deferred_mount)?;
    }
    for (name, value) in &config.sysctls {
        set_sysctl(name, value)?;
    }
    for path in &config.read_only_paths {
        make_read_only(path)?;
    }
    mask_paths(&config.masked_paths, &config.label)
}

/// Replaces the host's bind-mounted proc or sysfs with a fresh one; the kernel allows that only while the host's is
/// visible. If the fresh one would show the host's network or processes anyway, the kernel refuses it and the host's
/// stays.
fn replace_host_mount(fs_type: &str, path: &str, flags: MsFlags) -> Result<(), ProcessError> {
    std::fs::create_dir(REPLACEMENT_STAGE)
        .map_err(|error| setup_error(&format!("cannot create {REPLACEMENT_STAGE}"), error))?;
    match mount(Some(fs_type), REPLACEMENT_STAGE, Some(fs_type), flags, None::<&str>) {
        Ok(()) => {
            umount2(path, MntFlags::MNT_DETACH).map_err(mount_failure(&format!("{path} (unmounting the host's)")))?;
            mount(Some(REPLACEMENT_STAGE), path, None::<&str>, MsFlags::MS_MOVE, None::<&str>)
                .map_err(mount_failure(path))?;
        }
        Err(Errno::EPERM) => {
            let remount_result = remount_with_flags(path, flags, false);
            remount_result
                .map_err(|error| setup_error(&format!("cannot protect the host's {path}"), DisplayChain(&error)))?;
        }
        Err(error) => return Err(mount_failure(&format!("{fs_type} on {path}"))(error)),
    }
    std::fs::remove_dir(REPLACEMENT_STAGE)
        .map_err(|error| setup_error(&format!("cannot remove {REPLACEMENT_STAGE}"), error))
}

/// Gives the device nodes without a specified owner to the container's user. Call before [`finish_deferred_mounts`]: after it, `/dev`
/// may be the host's.
pub(crate) fn chown_devices(config: &PostPivotConfig, identity: &Identity) -> Result<(), ProcessError> {
    let Ok(dev_status) = stat("/dev") else { return Ok(()) };
    for node in config.device_nodes.iter().filter(|node| node.uid.is_none() || node.gid.is_none()) {
        // A user-specified mount may have replaced the device node.
        if !lstat(node.target.as_str()).is_ok_and(|status| status.st_dev == dev_status.st_dev) {
            continue;
        }
        let owner = (node.uid.unwrap_or(identity.uid), node.gid.unwrap_or(identity.gid));
        std::os::unix::fs::lchown(&node.target, Some(owner.0), Some(owner.1))
            .map_err(|error| setup_error(&format!("cannot change the owner of {}", node.target), error))?;
    }
    Ok(())
}

/// Removes skep's temporary mount points from the container's `/dev`, then applies the user's mount on `/dev`, if there is one. This is the
/// last mount step of container setup.
pub(crate) fn finish_deferred_mounts(config: &PostPivotConfig) -> Result<(), ProcessError> {
    if config.deferred.is_empty() {
        return Ok(());
    }
    let dev_mount = config.deferred.iter().find(|deferred_mount| is_dev_mount(deferred_mount));
    for deferred_mount in config.deferred.iter().filter(|deferred_mount| !is_dev_mount(deferred_mount)) {
        // The mount point is either a directory or a file, so try both removals.
        if std::fs::remove_dir(&deferred_mount.stage).is_err() && std::fs::remove_file(&deferred_mount.stage).is_err() {
            tracing::debug!(path = deferred_mount.stage, "cannot remove a staging mount point");
        }
    }
    match dev_mount {
        Some(deferred_mount) => move_deferred_mount(deferred_mount),
        None => {
            if let Err(error) = std::fs::remove_dir(STAGE) {
                tracing::debug!(%error, "cannot remove the staging directory");
            }
            Ok(())
        }
    }
}

fn is_dev_mount(deferred: &DeferredMount) -> bool {
    deferred.target.trim_matches('/') == "dev"
}

fn move_deferred_mount(deferred_mount: &DeferredMount) -> Result<(), ProcessError> {
    let if_missing = match std::fs::metadata(&deferred_mount.stage) {
        Ok(metadata) if metadata.is_dir() => Missing::MakeDirectory,
        _ => Missing::MakeFile,
    };
    let open_target =
        || resolve_mount_target(&Root::open(Path::new("/"))?, &deferred_mount.target, Links::Follow, if_missing);
    let mount_target_fd =
        open_target().map_err(|error| setup_error(&format!("cannot mount on {}", deferred_mount.target), error))?;
    mount(
        Some(deferred_mount.stage.as_str()),
        descriptor_path(&mount_target_fd).as_str(),
        None::<&str>,
        MsFlags::MS_MOVE,
        None::<&str>,
    )
    .map_err(mount_failure(&deferred_mount.target))
}

/// Mounts the hierarchies of this process's cgroup namespace on or below `cgroup_root`.
pub(super) fn mount_cgroups(
    cgroup_root: &str,
    layout: &Layout,
    is_writable: bool,
    label: &str,
) -> Result<(), ProcessError> {
    let mut flags = hardened_mount_flags() | MsFlags::MS_RELATIME;
    flags.set(MsFlags::MS_RDONLY, !is_writable);
    match layout {
        Layout::Unified => mount_file_system("cgroup2", cgroup_root, flags, ""),
        Layout::Legacy(hierarchies) => {
            mount_file_system(
                "tmpfs",
                cgroup_root,
                hardened_mount_flags(),
                &with_selinux_label("mode=755,size=64k", label),
            )?;
            for hierarchy in hierarchies {
                let path = format!("{cgroup_root}/{}", hierarchy.directory);
                std::fs::create_dir(&path).map_err(|error| setup_error(&path, error))?;
                mount_file_system("cgroup", &path, flags, &hierarchy.options)?;
                let controllers = hierarchy.directory.split(',');
                for controller in controllers.filter(|name| *name != hierarchy.directory) {
                    symlink(&hierarchy.directory, format!("{cgroup_root}/{controller}"))
                        .map_err(|error| setup_error("cannot link a cgroup controller", error))?;
                }
            }
            if is_writable {
                return Ok(());
            }
            let flags = hardened_mount_flags() | MsFlags::MS_RDONLY | MsFlags::MS_REMOUNT;
            mount(None::<&str>, cgroup_root, None::<&str>, flags, Some("mode=755,size=64k"))
                .map_err(mount_failure(cgroup_root))
        }
    }
}

/// Sets a sysctl. `name` is dotted, as in `net.ipv4.ip_forward`, or uses slashes if a component contains a dot.
pub(super) fn set_sysctl(name: &str, value: &str) -> Result<(), ProcessError> {
    let path = if name.contains('/') { name.to_owned() } else { name.replace('.', "/") };
    let sysctl_error =
        |error: &dyn std::fmt::Display| setup_error(&format!("cannot set kernel parameter {name} to {value:?}"), error);
    let root = Root::open(Path::new("/proc/sys")).map_err(|error| sysctl_error(&error))?;
    let fd = root.resolve_path(&path, Links::Refuse, Missing::Fail).map_err(|error| sysctl_error(&error))?;
    std::fs::write(descriptor_path(&fd), value).map_err(|error| sysctl_error(&error))
}

/// Resolves a path safely; paths in `/proc` and `/sys` are used as they are.
fn resolve_path_if_exists(path: &str) -> Result<Option<(String, Option<OwnedFd>)>, ProcessError> {
    if path.starts_with("/proc/") || path.starts_with("/sys/") {
        return Ok(Some((path.to_owned(), None)));
    }
    let resolve_in_root = || Root::open(Path::new("/"))?.resolve_path(path, Links::Follow, Missing::Fail);
    match resolve_in_root() {
        Ok(fd) => Ok(Some((descriptor_path(&fd), Some(fd)))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(setup_error(&format!("cannot protect {path}"), error)),
    }
}

pub(super) fn make_read_only(path: &str) -> Result<(), ProcessError> {
    let Some((target, _fd)) = resolve_path_if_exists(path)? else {
        return Ok(());
    };
    let bind_mount_result =
        mount(Some(target.as_str()), target.as_str(), None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>);
    match bind_mount_result {
        Ok(()) => {}
        Err(nix::Error::ENOENT) => return Ok(()),
        Err(error) => return Err(mount_failure(path)(error)),
    }
    // Remount by path, since an open descriptor still refers to the file underneath the new mount.
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | current_mount_flags(path);
    mount(None::<&str>, path, None::<&str>, flags, None::<&str>).map_err(mount_failure(path))
}

/// Hides files behind /dev/null and directories behind one empty, read-only tmpfs.
pub(super) fn mask_paths(paths: &[String], label: &str) -> Result<(), ProcessError> {
    if paths.is_empty() {
        return Ok(());
    }
    let dev_null = open_dev_null().map_err(|error| setup_error("cannot use /dev/null to mask paths", error))?;
    let null_path = descriptor_path(&dev_null);
    let mut empty_tmpfs: Option<String> = None;
    for path in paths {
        let Some((target, _fd)) = resolve_path_if_exists(path)? else {
            continue;
        };
        let bind_over_target =
            |source: &str| mount(Some(source), target.as_str(), None::<&str>, MsFlags::MS_BIND, None::<&str>);
        match bind_over_target(&null_path) {
            Ok(()) | Err(nix::Error::ENOENT) => {}
            Err(nix::Error::ENOTDIR) => match &empty_tmpfs {
                Some(source) => bind_over_target(source).map_err(mount_failure(path))?,
                None => {
                    let flags = MsFlags::MS_RDONLY | hardened_mount_flags();
                    mount_file_system("tmpfs", &target, flags, &with_selinux_label("size=0k,nr_inodes=2", label))?;
                    empty_tmpfs = Some(path.clone());
                }
            },
            Err(error) => return Err(mount_failure(path)(error)),
        }
    }
    Ok(())
}

/// Opens the real null device, guarding against a substitute at its path (CVE-2025-31133).
fn open_dev_null() -> io::Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let fd = open("/dev/null", flags, Mode::empty())?;
    let status = fstat(&fd)?;
    let is_char_device = file_type_of(&status) == SFlag::S_IFCHR;
    if !is_char_device || status.st_rdev != makedev(1, 3) {
        return Err(io::Error::other("it is not the null device"));
    }
    Ok(fd)
}
