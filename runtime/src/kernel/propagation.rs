//! Shared mount propagation from a container to the host: `-v /a:/b:rshared`.
//!
//! The process that creates a container has left the peer groups of the host's mounts (see [`super::harden`]), and
//! new mounts cannot rejoin them. So [`find_host_peers`] locates the host's mount through a process in the original mount
//! namespace, and [`join_peer_groups`] adds the container's mount to its peer group once everything is mounted: earlier submounts
//! stay private to the container.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, fstat, stat};
use skep_common::files::{MountEntry, mount_id, read_mount_table};

use super::config::{Mount, MountKind, Propagation};
use super::copy_tree::device_and_inode;
use super::error::{KernelError, Result};
use super::harden;
use super::pre_exec::errno_text;
use super::walk::{Links, Missing, Root, descriptor_path};
use crate::kernel::sys::mount_api;

/// A container mount, and the host mount whose peer group it must join.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    /// Path inside the container.
    target: String,
    /// The device and inode expected at the target.
    file_id: (u64, u64),
    of_host: Rc<OwnedFd>,
}

/// The host's mounts, as seen by a process in the host's mount namespace.
struct HostMounts {
    /// The path `/proc/PID/root`.
    root: PathBuf,
    table: Vec<MountEntry>,
}

/// Finds the host peers of the mounts with shared propagation.
///
/// # Errors
/// [`KernelError::NotShared`]: the host's mount is not a shared mount.
pub(crate) fn find_host_peers(mounts: &[Mount], warnings: &mut Vec<String>) -> Result<Vec<Peer>> {
    let mut peers = Vec::new();
    for mount_spec in mounts {
        let MountKind::Bind { source, propagation, recursive, .. } = &mount_spec.kind else { continue };
        if !matches!(propagation, Propagation::Shared | Propagation::Rshared) {
            continue;
        }
        if !mount_api::supports_peer_group_join() {
            warnings.push(propagation_warning(&mount_spec.target, "this needs Linux 5.15 or later"));
            continue;
        }
        match HostMounts::for_source(source).map_err(|error| mount_source_error(source, error))? {
            Some(host) => {
                let include_submounts = *recursive && *propagation == Propagation::Rshared;
                host.collect_peers(source, &mount_spec.target, include_submounts, &mut peers)?;
            }
            None => warnings.push(propagation_warning(
                &mount_spec.target,
                "no process is left in the original mount namespace; start it again",
            )),
        }
    }
    Ok(peers)
}

fn mount_source_error(path: &Path, source: io::Error) -> KernelError {
    KernelError::MountSource { path: path.to_owned(), source }
}

pub(super) fn propagation_warning(target: &str, reason: &str) -> String {
    format!("mounts below {target} inside the container will not propagate to the host: {reason}")
}

impl HostMounts {
    /// `None` if no process is left in the mount namespace that this process came from.
    fn for_source(source: &Path) -> io::Result<Option<Self>> {
        let Some(namespace) = harden::original_mount_namespace() else { return Ok(None) };
        let expected_file_id = device_and_inode(&stat(source)?);
        for entry in fs::read_dir("/proc")?.flatten() {
            let proc_dir = entry.path();
            let in_namespace = fs::read_link(proc_dir.join("ns/mnt")).is_ok_and(|link| link.as_os_str() == &*namespace);
            let process_root = proc_dir.join("root");
            // Use this process's mount table only if `source` resolves to the same inode under its `/proc/PID/root`. The process may have a
            // different root directory, or the mount namespace ID may have been reused.
            if in_namespace
                && stat(&join_under_root(&process_root, source))
                    .is_ok_and(|source_stat| device_and_inode(&source_stat) == expected_file_id)
            {
                let Ok(table) = read_mount_table(&proc_dir) else { continue };
                return Ok(Some(Self { root: process_root, table }));
            }
        }
        Ok(None)
    }

    /// Collects the mount that contains a source and, if requested, the mounts below the source.
    fn collect_peers(&self, source: &Path, target: &str, include_submounts: bool, peers: &mut Vec<Peer>) -> Result<()> {
        let to_error = |error| mount_source_error(source, error);
        let real_path = fs::canonicalize(source).map_err(to_error)?;
        let host_source_fd = self.open_host_path(&real_path).map_err(to_error)?;
        let id = mount_id(&host_source_fd).map_err(to_error)?;
        let source_mount = self.table.iter().find(|entry| entry.id == id);
        let source_mount =
            source_mount.ok_or_else(|| to_error(io::Error::other("the mount no longer exists on the host")))?;
        if !source_mount.is_shared {
            return Err(KernelError::NotShared {
                path: source.to_owned(),
                mount: source_mount.point.display().to_string(),
            });
        }
        let mut add_peer = |entry: &MountEntry, target: String, source_fd: &OwnedFd| -> io::Result<()> {
            let host_mount = self.open_host_path(&entry.point)?;
            // Another mount may cover this one.
            if mount_id(&host_mount)? == entry.id {
                peers.push(Peer {
                    target,
                    file_id: device_and_inode(&fstat(source_fd)?),
                    of_host: Rc::new(host_mount),
                });
            }
            Ok(())
        };
        add_peer(source_mount, target.to_owned(), &host_source_fd).map_err(to_error)?;
        for entry in self.table.iter().filter(|entry| include_submounts && entry.is_shared && entry.id != id) {
            let Ok(relative_path) = entry.point.strip_prefix(&real_path) else { continue };
            let target = Path::new(target).join(relative_path).display().to_string();
            // An unreachable mount, such as a user's own file system, is not available to the container either.
            if let Err(error) =
                self.open_host_path(&entry.point).and_then(|source_fd| add_peer(entry, target, &source_fd))
            {
                tracing::debug!(%error, path = %entry.point.display(), "cannot share a mount with a container");
            }
        }
        Ok(())
    }

    fn open_host_path(&self, path: &Path) -> io::Result<OwnedFd> {
        Ok(open(&join_under_root(&self.root, path), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?)
    }
}

fn join_under_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Adds the container's mounts to their peer groups, and returns warnings. The caller must be in the container's root,
/// with everything mounted.
pub(crate) fn join_peer_groups(peers: &[Peer]) -> Vec<String> {
    let mut warnings = Vec::new();
    for peer in peers {
        if let Err(error) = join_host_peer_group(peer) {
            warnings.push(propagation_warning(&peer.target, &errno_text(error)));
        }
    }
    warnings
}

fn join_host_peer_group(peer: &Peer) -> io::Result<()> {
    let mount_fd = Root::open(Path::new("/"))?.resolve_path(&peer.target, Links::Follow, Missing::Fail)?;
    if device_and_inode(&fstat(&mount_fd)?) != peer.file_id {
        // The user has mounted something else on the target.
        return Ok(());
    }
    // Only a mount that is in no peer group can join one.
    mount(None::<&str>, descriptor_path(&mount_fd).as_str(), None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)?;
    mount_api::join_peer_group(mount_fd.as_fd(), peer.of_host.as_fd())
}
