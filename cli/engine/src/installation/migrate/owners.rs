//! Converts the owners of copied files. With `userns-remap`, Docker stores the host's IDs in volumes and layers, and skep the container's.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use walkdir::WalkDir;

use crate::error::{Error, Result};

/// The size of a range in /etc/subuid.
const REMAPPED_IDS: u32 = 65_536;

/// The host's IDs of a container's root, if this path is in the directory of a dockerd that remaps them. That is named after them.
pub(super) fn first_ids(path: &Path) -> Option<[u32; 2]> {
    path.iter().find_map(|name| {
        let (user, group) = name.to_str()?.split_once('.')?;
        Some([user.parse().ok()?, group.parse().ok()?]).filter(|ids| ids[0] >= REMAPPED_IDS)
    })
}

pub(super) fn to_container_id(id: u32, first: u32) -> Option<u32> {
    id.checked_sub(first).filter(|id| *id < REMAPPED_IDS)
}

pub(super) fn to_host_id(id: u32, first: u32) -> Option<u32> {
    id.checked_add(first).filter(|_| id < REMAPPED_IDS)
}

/// Converts the owners in a tree that was copied from or for `docker_path`. Doing it twice changes nothing more. Blocks.
pub(super) fn shift_owners(tree: &Path, docker_path: &Path, shift: fn(u32, u32) -> Option<u32>) -> Result<()> {
    let Some([user, group]) = first_ids(docker_path) else { return Ok(()) };
    let shift_entry = |entry: walkdir::Result<walkdir::DirEntry>| {
        let (status, path) = entry.and_then(|entry| Ok((entry.metadata()?, entry.into_path())))?;
        lchown(&path, shift(status.uid(), user), shift(status.gid(), group))?;
        // A new owner clears the setuid bit.
        if status.is_file() { fs::set_permissions(&path, status.permissions()) } else { Ok(()) }
    };
    let flush = |()| Ok(rustix::fs::syncfs(File::open(tree)?)?);
    WalkDir::new(tree)
        .into_iter()
        .try_for_each(shift_entry)
        .and_then(flush)
        .map_err(Error::file("change the owners in", tree))
}
