//! Project quotas that limit the size of a container's writable layer (`--storage-opt size=…`) or of a volume (`volume
//! create -o size=…`). The file system enforces the limit.
//!
//! A project ID is derived from the container's ID, if there is one. A project counts as in use if it has limits or files. No list of used
//! IDs is stored, so a killed process cannot leave an ID that two containers could share.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, mknod};

use super::error::{KernelError, Result};
use crate::kernel::sys::quota;

/// The first project ID that skep uses: administrators number their own projects from one.
const FIRST_PROJECT_ID: u32 = 1 << 31;

/// The block device that a file system is on. Its device node is removed on drop.
struct Device {
    node: PathBuf,
    path: CString,
}

impl Device {
    /// The device of a directory, which must allow creating a device node.
    fn for_directory(directory: &Path) -> io::Result<Self> {
        let node = directory.join(".device");
        // Remove any device node that a killed process left behind.
        fs::remove_file(&node).ok();
        mknod(&node, SFlag::S_IFBLK, Mode::S_IRUSR | Mode::S_IWUSR, fs::metadata(directory)?.dev())?;
        let path = CString::new(node.as_os_str().as_bytes())?;
        Ok(Self { node, path })
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        fs::remove_file(&self.node).ok();
    }
}

/// Limits the directories of a container or a volume to `limit_bytes` in total. They must be empty and inside `base_dir`.
///
/// # Errors
/// [`KernelError::NoQuotas`]: the file system does not enforce quotas.
pub(crate) fn set_size_quota(owner_id: &str, base_dir: &Path, directories: &[PathBuf], limit_bytes: u64) -> Result<()> {
    let device = Device::for_directory(base_dir)
        .ok()
        .filter(|device| quota::is_project_quota_enforced(&device.path))
        .ok_or(KernelError::NoQuotas)?;
    let to_error =
        |source: io::Error| KernelError::File { action: "limit the size of", path: base_dir.to_owned(), source };
    // `u32::MAX` is skipped, because that quota project ID means "no project".
    let mut candidate_ids = (preferred_project_id(owner_id)..u32::MAX).chain(FIRST_PROJECT_ID..u32::MAX);
    let project =
        candidate_ids.find(|project| !quota::is_project_in_use(&device.path, *project)).ok_or(KernelError::NoQuotas)?;
    quota::set_project_limit(&device.path, project, limit_bytes).map_err(to_error)?;
    for directory in directories {
        File::open(directory).and_then(|file| quota::set_project(file.as_fd(), project)).map_err(to_error)?;
    }
    Ok(())
}

/// Assigns `new_directory` to the quota project of `old_directory`, which it replaces.
pub(crate) fn inherit_project(old_directory: &Path, new_directory: &Path) -> io::Result<()> {
    let project = File::open(old_directory).and_then(|file| quota::inherited_project_id(file.as_fd()));
    match project {
        Ok(Some(project)) => File::open(new_directory).and_then(|file| quota::set_project(file.as_fd(), project)),
        // Most file systems do not support project IDs.
        _ => Ok(()),
    }
}

/// Releases the directory's quota project ID, if skep assigned it. The ID can be reused once the project's files are gone.
pub(crate) fn release_project_quota(base_dir: &Path, directory: &Path) {
    let project = File::open(directory).and_then(|file| quota::inherited_project_id(file.as_fd()));
    let Ok(Some(project @ FIRST_PROJECT_ID..)) = project else { return };
    if let Err(error) =
        Device::for_directory(base_dir).and_then(|device| quota::set_project_limit(&device.path, project, 0))
    {
        tracing::warn!(%error, project, "cannot remove the project quota of deleted files");
    }
}

fn preferred_project_id(id: &str) -> u32 {
    let id_prefix_value = id.get(..8).and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or(0);
    FIRST_PROJECT_ID | id_prefix_value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_project_id_is_derived_from_container_id() {
        assert_eq!(preferred_project_id("000000ff00"), 0x8000_00ff);
        assert_eq!(preferred_project_id("8123456789"), 0x8123_4567);
        assert_eq!(preferred_project_id("x"), FIRST_PROJECT_ID);
    }
}
