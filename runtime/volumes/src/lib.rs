//! Copies, archives, backs up and restores the files of volumes. Every function blocks.
//!
//! | module | job |
//! |---|---|
//! | `tree` | reads and writes directory trees through file descriptors |
//! | `sync` | incremental copies, to another node or on this one |
//! | `archive` | tar export and import |
//! | `backup` | restic repositories, in S3 or in a directory |
//!
//! Containers, peers, archives and repositories are untrusted. No symbolic link below a tree's root is followed, and only regular
//! files and directories are opened for I/O. `/proc` must be mounted.
//!
//! Copies keep owners, modes, modification times, extended attributes (except the SELinux label), special files, hard links and
//! holes. Pages of zeros become holes. Archives and backups leave out sockets.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::disallowed_methods))]

mod archive;
mod backup;
mod error;
mod frames;
mod sync;
mod tree;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub use archive::{export_tree, import_tree};
pub use backup::{
    Access, CheckOptions, CheckReport, Listing, NewSnapshot, Repository, Retention, Snapshot, is_directory_hanging,
};
pub use error::{Error, Result};
pub use sync::{clone_tree, receive_tree, send_tree};

/// Lets another thread watch and cancel an operation.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// The bytes of file content copied so far. Skipped content does not count.
    pub bytes: Arc<AtomicU64>,
    /// Set this to make the operation fail. It does not interrupt a blocked stream.
    pub cancelled: Arc<AtomicBool>,
}

impl Progress {
    fn add_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn check_cancelled(&self) -> Result<()> {
        if self.cancelled.load(Ordering::Relaxed) { Err(Error::new("the operation was cancelled")) } else { Ok(()) }
    }
}

/// The kind of copy pass, which depends on whether anything may still write to the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Pass {
    /// The source is still in use during this copy pass, so files may change or vanish.
    Live,
    /// The last copy pass, run while no process writes to the volume, so that the copy is exact. If a file changes while it is read, the
    /// pass fails.
    Final,
}

#[cfg(test)]
mod tests;
