//! Mounts and unmounts file systems as mount(8) does: by type, device and a list of options.
//!
//! Called for volumes backed by their own mount, such as NFS, in whichever mount namespace the calling thread has.

use std::fs;
use std::os::fd::AsFd;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use skep_common::files::{THIS_THREAD, mounts_in_tree, read_mount_table, remove_tree};

use super::error::{KernelError, Result};
use super::mounts::{file_error, mount_error, mount_points, remount_with_flags};
use super::sys;

/// Gives the calling thread a private mount namespace and working directory, which end with it.
pub(crate) fn unshare_mounts() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
}

/// Mounts a file system, or a directory if the options have `bind` or `rbind`. Errors omit the options, which may contain a password.
pub(crate) fn mount_device(device: &str, fs_type: &str, options: &str, target: &Path) -> Result<()> {
    let is_bind = |option: &&str| matches!(*option, "bind" | "rbind");
    let (bind_options, other_options): (Vec<&str>, Vec<&str>) = options.split(',').partition(is_bind);
    let (flags, data) = parse_mount_options(MsFlags::empty(), &other_options.join(","));
    let path = target.display().to_string();
    let to_mount_error = mount_error(device, &path);
    if bind_options.is_empty() {
        return mount(Some(device), target, Some(fs_type), flags, Some(data.as_str())).map_err(to_mount_error);
    }
    let is_recursive = bind_options.contains(&"rbind");
    let mut bind_flags = MsFlags::MS_BIND;
    bind_flags.set(MsFlags::MS_REC, is_recursive);
    mount(Some(device), target, None::<&str>, bind_flags, None::<&str>).map_err(to_mount_error)?;
    // With slave propagation, mounts that the user later adds below the source also appear at the target, but unmounting them at the target
    // does not unmount them at the source.
    make_slave(target).map_err(mount_error(device, &path))?;
    if flags.is_empty() { Ok(()) } else { remount_with_flags(&path, flags, is_recursive) }
}

fn make_slave(mount_point: &Path) -> nix::Result<()> {
    mount(None::<&str>, mount_point, None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
}

/// Unmounts everything at a path, even with open files. Succeeds if nothing is mounted.
pub(crate) fn unmount(path: &Path) -> Result<()> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            Err(nix::Error::EINVAL | nix::Error::ENOENT) => return Ok(()),
            Err(error) => {
                return Err(KernelError::File { action: "unmount", path: path.to_owned(), source: error.into() });
            }
        }
    }
}

/// As [`unmount`], for a path that may be a recursive bind mount. Its submounts are peers of the host's mounts, to which an unmount would
/// propagate. If that cannot be prevented, the mounts stay, and a later removal fails with an error that names them.
pub(crate) fn unmount_tree(path: &Path) -> Result<()> {
    loop {
        let tree_mounts = mounts_in_tree(path).map_err(|error| file_error(error.action, &error.path, error.source))?;
        // Unmounting the outermost mount also unmounts those below it.
        let Some(outermost_mount) = tree_mounts.iter().min() else { return Ok(()) };
        if covers_shared_mount(outermost_mount)? {
            tracing::warn!(path = %outermost_mount.display(), "keeping a mount, because unmounting it could unmount its source too");
            return Ok(());
        }
        let unmount_error = |error: nix::Error| file_error("unmount", outermost_mount, error.into());
        // Change the propagation only if there are submounts, because mount(2) waits for an unresponsive file server, unlike umount(2).
        if tree_mounts
            .iter()
            .any(|mount_point| mount_point != outermost_mount && mount_point.starts_with(outermost_mount))
        {
            make_slave(outermost_mount).map_err(unmount_error)?;
        }
        match umount2(outermost_mount, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // The mount table also lists mounts that are hidden by another mount.
            Err(nix::Error::EINVAL | nix::Error::ENOENT) => return Ok(()),
            unmount_result => unmount_result.map_err(unmount_error)?,
        }
    }
}

/// Whether a mount at `mount_point` is stacked on a shared one, whose propagation can then no longer be changed.
fn covers_shared_mount(mount_point: &Path) -> Result<bool> {
    let mut mounts =
        read_mount_table(THIS_THREAD).map_err(|error| file_error(error.action, &error.path, error.source))?;
    mounts.retain(|entry| entry.point == mount_point);
    Ok(mounts.iter().any(|lower| lower.is_shared && mounts.iter().any(|upper| upper.parent_id == lower.id)))
}

/// Makes ext4 spread new subdirectories across the disk. Otherwise their files share one inode group, where each
/// allocation scans past all recently freed inodes. Other file systems reject this and do not need it.
pub(crate) fn enable_ext4_directory_spreading(directory: &Path) {
    fs::File::open(directory).and_then(|directory| sys::set_topdir_flag(directory.as_fd())).ok();
}

/// Removes another program's working directory, including any mounts that it left there.
///
/// # Errors
/// Something cannot be unmounted or removed.
pub fn remove_with_mounts(directory: &Path) -> Result<()> {
    unmount_tree(directory)?;
    remove_tree(directory).map_err(|error| file_error(error.action, &error.path, error.source))
}

/// Whether a path is a mount point, even if the mounted file system is unresponsive.
pub(crate) fn is_mount_point(path: &Path) -> bool {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return true };
    // Paths in the kernel's mount table contain no symbolic links.
    let Ok(parent) = fs::canonicalize(parent) else { return false };
    let path = parent.join(name);
    mount_points().iter().any(|mount_point| Path::new(mount_point) == path)
}

/// Splits mount(8) options into generic flags, applied on top of `flags`, and file-system-specific data.
pub(super) fn parse_mount_options(mut flags: MsFlags, options: &str) -> (MsFlags, String) {
    let mut data = Vec::new();
    for option in options.split(',').filter(|option| !matches!(*option, "" | "defaults")) {
        let (flag, is_enabled) = match option {
            "ro" => (MsFlags::MS_RDONLY, true),
            "rw" => (MsFlags::MS_RDONLY, false),
            "nosuid" => (MsFlags::MS_NOSUID, true),
            "suid" => (MsFlags::MS_NOSUID, false),
            "nodev" => (MsFlags::MS_NODEV, true),
            "dev" => (MsFlags::MS_NODEV, false),
            "noexec" => (MsFlags::MS_NOEXEC, true),
            "exec" => (MsFlags::MS_NOEXEC, false),
            "sync" => (MsFlags::MS_SYNCHRONOUS, true),
            "async" => (MsFlags::MS_SYNCHRONOUS, false),
            "dirsync" => (MsFlags::MS_DIRSYNC, true),
            "noatime" => (MsFlags::MS_NOATIME, true),
            "atime" => (MsFlags::MS_NOATIME, false),
            "nodiratime" => (MsFlags::MS_NODIRATIME, true),
            "diratime" => (MsFlags::MS_NODIRATIME, false),
            "relatime" => (MsFlags::MS_RELATIME, true),
            "norelatime" => (MsFlags::MS_RELATIME, false),
            "strictatime" => (MsFlags::MS_STRICTATIME, true),
            "nostrictatime" => (MsFlags::MS_STRICTATIME, false),
            _ => {
                data.push(option);
                continue;
            }
        };
        flags.set(flag, is_enabled);
    }
    (flags, data.join(","))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn removing_a_recursive_bind_leaves_the_mounts_of_its_source() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let mount_tmpfs = |name| {
            fs::create_dir_all(path(name)).unwrap();
            mount_device("tmpfs", "tmpfs", "", &path(name)).unwrap();
        };
        let set_propagation =
            |target: &Path, flag| mount(None::<&str>, target, None::<&str>, flag | MsFlags::MS_REC, None::<&str>);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNS).unwrap();
                set_propagation(Path::new("/"), MsFlags::MS_PRIVATE).unwrap();
                mount_tmpfs("source");
                mount_tmpfs("source/nested");
                set_propagation(&path("source"), MsFlags::MS_SHARED).unwrap();
                fs::write(path("source/nested/file"), "").unwrap();
                fs::create_dir_all(path("volume/data")).unwrap();
                let rbind = MsFlags::MS_BIND | MsFlags::MS_REC;
                mount(Some(&path("source")), &path("volume/data"), None::<&str>, rbind, None::<&str>).unwrap();
                // A disk that is mounted on the source of a volume which is in use.
                for name in ["source/late", "volume/bound"] {
                    fs::create_dir(path(name)).unwrap();
                }
                mount_device(path("source/late").to_str().unwrap(), "none", "bind", &path("volume/bound")).unwrap();
                mount_tmpfs("source/late");
                remove_with_mounts(&path("volume")).unwrap();
                assert!(path("source/nested/file").exists() && !path("volume").exists());
                assert_eq!(mounts_in_tree(&path("source/late")).unwrap().len(), 1);

                // Release 0.2.0 left its binds shared.
                fs::create_dir(path("volume")).unwrap();
                mount(Some(&path("source/late")), &path("volume"), None::<&str>, rbind, None::<&str>).unwrap();
                mount_tmpfs("source/late");
                remove_with_mounts(&path("volume")).unwrap_err();
                assert_eq!(mounts_in_tree(&path("source/late")).unwrap().len(), 2);
            });
        });
    }
}
