//! Creates the device nodes and symbolic links in a container's `/dev`.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, makedev, mknodat};
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchownat, symlinkat, unlinkat};

use super::super::error::ProcessError;
use super::super::mounts::resolve_mount_target;
use super::super::walk::{Links, Missing, Root, descriptor_path};
use crate::kernel::pre_exec::setup_error;

/// A device node or a FIFO.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    /// Path inside the container.
    pub(crate) path: String,
    pub(crate) kind: SFlag,
    pub(crate) major: u64,
    pub(crate) minor: u64,
    /// Permission bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// The device nodes that the OCI runtime specification requires in every container.
fn default_nodes() -> impl Iterator<Item = Node> {
    let nodes = [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];
    nodes.into_iter().map(|(name, major, minor)| Node {
        path: format!("/dev/{name}"),
        kind: SFlag::S_IFCHR,
        major,
        minor,
        mode: 0o666,
        uid: 0,
        gid: 0,
    })
}

/// Creates the requested and default device nodes and the standard symlinks. In a user namespace, where nodes cannot be
/// created, the host's are bind-mounted. The caller's umask must be 0.
pub(super) fn create_devices(root: &Root, requested: &[Node], in_user_namespace: bool) -> Result<(), ProcessError> {
    let remaining_defaults =
        default_nodes().filter(|node| !requested.iter().any(|requested| requested.path == node.path));
    for node in requested.iter().cloned().chain(remaining_defaults) {
        let create_result = match in_user_namespace {
            true => bind_host_node(root, &node),
            false => create_node(root, &node),
        };
        create_result.map_err(|error| setup_error(&format!("cannot create the device {}", node.path), error))?;
    }
    create_dev_symlinks(root).map_err(|error| setup_error("cannot create the links in /dev", error))
}

fn create_node(root: &Root, node: &Node) -> io::Result<()> {
    let (directory, name) = node.path.rsplit_once('/').ok_or(io::ErrorKind::InvalidInput)?;
    let directory = root.resolve_path(directory, Links::Follow, Missing::MakeDirectory)?;
    let mode = Mode::from_bits_truncate(node.mode);
    match mknodat(&directory, name, node.kind, mode, makedev(node.major, node.minor)) {
        Ok(()) => {}
        // The device node already exists, from the image or from the user.
        Err(Errno::EEXIST) => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    let owner = (Some(Uid::from_raw(node.uid)), Some(Gid::from_raw(node.gid)));
    Ok(fchownat(&directory, name, owner.0, owner.1, AtFlags::AT_SYMLINK_NOFOLLOW)?)
}

fn bind_host_node(root: &Root, node: &Node) -> io::Result<()> {
    let target = resolve_mount_target(root, &node.path, Links::Follow, Missing::MakeFile)?;
    let target = descriptor_path(&target);
    Ok(mount(Some(node.path.as_str()), target.as_str(), None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

fn create_dev_symlinks(root: &Root) -> io::Result<()> {
    let directory: OwnedFd = root.resolve_path("/dev", Links::Follow, Missing::MakeDirectory)?;
    match unlinkat(&directory, "ptmx", UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => {}
        Err(error) => return Err(error.into()),
    }
    let mut links = vec![
        ("pts/ptmx", "ptmx"),
        ("/proc/self/fd", "fd"),
        ("/proc/self/fd/0", "stdin"),
        ("/proc/self/fd/1", "stdout"),
        ("/proc/self/fd/2", "stderr"),
    ];
    if Path::new("/proc/kcore").exists() {
        links.push(("/proc/kcore", "core"));
    }
    for (target, name) in links {
        match symlinkat(target, directory.as_fd(), name) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
