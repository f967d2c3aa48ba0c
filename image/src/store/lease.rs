//! Work directories and leases: they hold a running command's temporary files and protect content from garbage
//! collection.
//!
//! A work directory belongs to the process that holds the lock on its `lock` file. While that process runs, nothing
//! listed in its `holds.json` is removed; after it exits, any process may remove the directory. It is created under the
//! store's lock, so a collection sees it either not at all or already locked.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_common::files::{Durability, FileLock, store};

use super::error::{IoContext, StoreError};
use crate::digest::{Digest, ImageId};

const LOCK: &str = "lock";
const HOLDS: &str = "holds.json";

/// Content protected from garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GcRoots {
    pub(crate) images: BTreeSet<ImageId>,
    pub(crate) blobs: BTreeSet<Digest>,
    pub(crate) layers: BTreeSet<Digest>,
}

/// A temporary directory of this process, which is removed on drop.
#[derive(Debug)]
pub(crate) struct WorkDir {
    path: PathBuf,
    _lock: FileLock,
}

impl WorkDir {
    /// Creates a work directory under `parent`. The caller holds the store's lock, shared or exclusive.
    pub(crate) fn create(parent: &Path, gc_roots: &GcRoots) -> Result<WorkDir, StoreError> {
        let path = tempfile::Builder::new()
            .prefix("")
            .rand_bytes(12)
            .tempdir_in(parent)
            .during("create a directory in", parent)?
            .keep();
        let lock_path = path.join(LOCK);
        let lock = FileLock::exclusive(&lock_path)?;
        let work_dir = WorkDir { path, _lock: lock };
        work_dir.set_gc_roots(gc_roots)?;
        Ok(work_dir)
    }

    /// Replaces the content that this work directory protects from garbage collection. The caller holds the store's lock.
    pub(crate) fn set_gc_roots(&self, gc_roots: &GcRoots) -> Result<(), StoreError> {
        let path = self.path.join(HOLDS);
        Ok(store(&path, gc_roots, Durability::Volatile)?)
    }

    /// The path of the work directory, which holds unfinished files.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if let Err(error) = remove_tree(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove work directory; the next command will retry");
        }
    }
}

/// Keeps an image and its layers on disk until dropped, even if another command removes the image. A lease only locks an existing file,
/// because every container takes a lease.
#[derive(Debug)]
pub struct Lease {
    pub(crate) _lock: FileLock,
}

/// Returns the content that running processes protect from garbage collection, and the work directories left by dead processes.
pub(crate) fn scan_work_dirs(parent: &Path) -> Result<(GcRoots, Vec<PathBuf>), StoreError> {
    let (mut protected_content, mut stale_dirs) = (GcRoots::default(), Vec::new());
    for entry in fs::read_dir(parent).during("list", parent)? {
        let path = entry.during("list", parent)?.path();
        let lock_path = path.join(LOCK);
        if !lock_path.exists() || matches!(FileLock::attempt_existing(&lock_path), Ok(Some(_))) {
            stale_dirs.push(path);
            continue;
        }
        let holds_path = path.join(HOLDS);
        let json = match fs::read(&holds_path) {
            // The owner is removing its directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            read_result => read_result.during("read", &holds_path)?,
        };
        let Ok(gc_roots) = serde_json::from_slice::<GcRoots>(&json) else { continue };
        protected_content.images.extend(gc_roots.images);
        protected_content.blobs.extend(gc_roots.blobs);
        protected_content.layers.extend(gc_roots.layers);
    }
    Ok((protected_content, stale_dirs))
}

/// Removes a directory recursively; it is not an error if another process already did.
pub(crate) fn remove_tree(path: &Path) -> Result<(), StoreError> {
    Ok(skep_common::files::remove_tree(path)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn garbage_collection_fails_if_the_roots_of_a_running_command_are_unreadable() {
        let parent = tempfile::tempdir().unwrap();
        let work_dir = WorkDir::create(parent.path(), &GcRoots::default()).unwrap();
        fs::remove_file(work_dir.path().join(HOLDS)).unwrap();
        assert!(scan_work_dirs(parent.path()).unwrap().1.is_empty());
        fs::create_dir(work_dir.path().join(HOLDS)).unwrap();
        assert!(scan_work_dirs(parent.path()).is_err());
    }
}
