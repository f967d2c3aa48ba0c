//! The catalog of a backup repository: whose data each snapshot is, which one a restore takes, and which ones expire. Pure.
//!
//! An *origin* is a chain of snapshots that one writer has made of one copy of some data. The copy's identity records its position in
//! each origin that it descends from. Only a copy at the end of an origin continues it; any other starts a new one. A *set* is the
//! snapshots that one backup has made of several volumes at the same instant.
//!
//! Functions take the whole listing of a repository, oldest first. The volume "" stands for the swarm's state.

mod backup;
mod identity;
mod origins;
mod removal;
mod retention;
mod select;
mod snapshot;
#[cfg(test)]
mod tests;

pub use backup::{BackupRequest, SnapshotPlan};
pub use identity::{
    adopt_legacy_states, check_expected, moved_identity, replacement_identity, restored_identity, swarm_identity,
};
pub use removal::select_for_removal;
pub use select::{RestoreQuery, Selection, select};
pub use snapshot::{SKEP_TAG, Snapshot};

use jiff::Timestamp;
use skep_common::duration::SECOND_NS;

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
