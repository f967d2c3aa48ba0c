//! Raft consensus between managers: the adapters that let openraft store its log on disk, apply it to the store's view,
//! and reach the other managers. The state machine is [`crate::View::apply_transaction`] and nothing else.
//!
//! On disk, in `ROOT/swarm/raft/`, encrypted with a key that only this node has: `log` (votes and entries, appended),
//! `snapshot` (the whole state, replaced), `id` (this member's number).
//!
//! **A Raft ID is never reused**: a manager that lost its disk joins under a new one.

mod codec;
mod disk;
mod disk_full;
mod disk_handover;
mod election;
mod encryption;
mod files;
mod log;
mod machine;
mod membership;
mod network;
mod node;
mod one_way;
mod reachability;
mod record;
mod service;
mod snapshot;
mod thread;
mod types;

pub use self::encryption::DiskKey;
pub use self::reachability::ReachabilityMonitor;
#[cfg(any(test, feature = "testing"))]
pub(crate) use files::OpenFile;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::View;
pub use files::{FileSystem, SystemFiles};
pub use machine::decode_rejecting_unknown_fields as read_whole;
pub use membership::MembershipService;
pub use node::{Leadership, Member, RaftNode, RaftSettings};
pub(crate) use service::RaftService;
pub use types::Node;
pub(crate) use types::{Outcome, RaftId, TypeConfig};

/// Loads the swarm state from the files in `dir`, including uncommitted entries. Only for recovery from a lost quorum;
/// no member may be using the files.
///
/// # Errors
/// If the files cannot be read or are damaged.
pub fn load_view_from_raft_files(dir: &Path, key: Arc<DiskKey>) -> Result<View, RaftError> {
    let path = dir.join("snapshot");
    let snapshot = snapshot::SnapshotFile::open(Arc::new(SystemFiles::default()), &path, key.clone())?.current();
    let (mut view, last_applied) = match &snapshot {
        Some(stored_snapshot) => {
            (machine::view_from_snapshot(stored_snapshot, &path)?, stored_snapshot.meta.last_log_id)
        }
        None => (View::default(), None),
    };
    let path = dir.join("log");
    let Some(content) = disk::load_log_file(&SystemFiles::default(), &path, &key)? else { return Ok(view) };
    for entry in content.memory.entries().filter(|entry| Some(entry.log_id.index) > last_applied.map(|id| id.index)) {
        machine::apply_entry(&mut view, entry)
            .map_err(|error| RaftError::Newer { path: path.clone(), reason: error.to_string() })?;
    }
    Ok(view)
}

/// Recovery advice for a manager whose files are unusable.
const REMEDY: &str = "demote this node on another manager (skep node demote) and promote it again, and it gets everything from \
                      there; if it is the only manager, restore a saved state (skep swarm snapshot restore --force)";

/// Why the raft node could not be started or has failed.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// A file could not be read or written.
    #[error("cannot {action} {path}")]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The log has corruption that a crash cannot explain.
    #[error("{path} is damaged at byte {offset} and cannot be used: {REMEDY}")]
    Corrupt {
        /// The file's path.
        path: PathBuf,
        /// The offset of the corruption.
        offset: u64,
    },
    /// The Raft log used to exist, but is missing.
    #[error(
        "{path} is missing, so this manager has lost its raft log. If its disk is not mounted, mount it; otherwise {REMEDY}"
    )]
    Missing {
        /// The file's path.
        path: PathBuf,
    },
    /// A file cannot be decrypted with the node's key.
    #[error("{path} cannot be read with this node's key, as it is damaged or belongs to another node: {REMEDY}")]
    Sealed {
        /// The file's path.
        path: PathBuf,
    },
    /// A newer release has written data that this release cannot read.
    #[error("{path} cannot be used: {reason}")]
    Newer {
        /// The file's path.
        path: PathBuf,
        /// Recovery advice.
        reason: String,
    },
    /// openraft rejected the settings or has failed.
    #[error("raft: {0}")]
    Core(String),
}
