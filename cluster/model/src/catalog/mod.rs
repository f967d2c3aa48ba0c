//! Interprets the snapshot list of a backup repository: which volume's data each snapshot holds, which snapshot to restore, and which
//! snapshots have expired. This module does no I/O.
//!
//! An *origin* is a chain of backup snapshots that one swarm or standalone host (the *writer*) has taken of one copy of a volume. Each
//! copy's `DataIdentity` records its position in every chain that its data descends from. A backup extends a chain only if the copy is at
//! the end of that chain, and otherwise starts a new chain. A *set* is the group of snapshots that one backup took of several volumes at
//! the same instant.
//!
//! The functions in this module take the list of all snapshots in a backup repository, oldest first. An empty volume name selects the
//! backups of the swarm's Raft state.

mod backup;
mod identity;
mod origins;
mod removal;
mod retention;
pub mod select;
mod snapshot;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use skep_common::duration::SECOND_NS;

pub use backup::{BackupRequest, SnapshotPlan};
pub use identity::{
    adopt_legacy_states, check_expected, moved_identity, replacement_identity, restored_identity, swarm_identity,
};
pub use removal::select_for_removal;
pub use select::{RestoreQuery, Selection, select};
pub use snapshot::{SKEP_TAG, Snapshot};

/// Whether `time_ns` is later than `other_ns` by more than the clock skew of a healthy swarm.
fn is_clearly_later(time_ns: i64, other_ns: i64) -> bool {
    time_ns.saturating_sub(other_ns) > 60 * SECOND_NS
}

fn to_timestamp(time_ns: i64) -> Timestamp {
    Timestamp::from_nanosecond(time_ns.into()).unwrap_or_default()
}

/// Returns the first twelve hexadecimal digits of a SHA-256 hash over all `parts`.
fn short_digest(parts: &[&str]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, parts.join("\0").as_bytes());
    format!("{:012x}", digest.as_ref().iter().take(6).fold(0, |value, byte| value << 8 | u64::from(*byte)))
}

fn describe_volume(volume: &str) -> String {
    if volume.is_empty() { "the swarm".to_owned() } else { format!("volume {volume}") }
}
