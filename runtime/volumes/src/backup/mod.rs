//! Backups in restic repositories.
//!
//! The `rustic_core` crate provides the types for restic's config, key, snapshot and tree files, and `rustic_cdc` provides the Rabin
//! fingerprint for content-defined chunking. skep does not use the following parts of `rustic_core` 0.13:
//!
//! | part | reason |
//! |---|---|
//! | archiver | `ChunkIter::from_config` computes the Rabin tables for every file, and `BasicPacker::has` scans the pack for every blob. Both are private |
//! | prune | `PrunePlan` compares the local clock with the writers' clocks, fails on one missing blob or pack, and deletes a copy of a blob without verifying the other |
//! | index | it fails on one damaged file, and a backup trusts it without listing the packs |

mod archiver;
mod backend;
mod blobs;
mod check;
mod chunker;
mod crypto;
mod directory;
mod index;
mod keys;
mod locks;
mod node;
pub(crate) mod order;
mod pack;
mod packer;
mod prune;
mod repair;
mod repository;
mod restore;
mod s3;
mod s3_address;
mod s3_http;
mod secrets;
mod store;
mod survey;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use check::{CheckOptions, CheckReport};
pub use directory::is_directory_hanging;
pub use repository::Repository;

/// Where a repository is, and the secrets that open it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Access {
    /// `s3:[http[s]://]HOST/BUCKET[/PREFIX]`, or an absolute directory.
    pub url: String,
    /// The content of a restic password file.
    pub password: Vec<u8>,
    /// The content of an environment file or an AWS credentials file. Empty for a directory, or for anonymous access.
    pub credentials: Vec<u8>,
}

impl fmt::Debug for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Access").finish_non_exhaustive()
    }
}

/// A stored backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The snapshot's ID: 64 hexadecimal digits.
    pub id: String,
    /// When the snapshot was taken.
    pub time: jiff::Timestamp,
    /// The host on which the snapshot was taken.
    pub hostname: String,
    /// The snapshot's tags, sorted.
    pub tags: Vec<String>,
    /// The total size of the snapshot's files, or 0 if the program that made the snapshot did not record it.
    pub bytes: u64,
}

/// The snapshots of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The readable snapshots, as [`Repository::snapshots`] returns them.
    pub snapshots: Vec<Snapshot>,
    /// The IDs of damaged snapshot files. Nothing else is known about them.
    pub unreadable: Vec<String>,
}

/// Describes the snapshot that a backup creates.
#[derive(Debug, Clone)]
pub struct NewSnapshot {
    /// The path of the files in the snapshot, such as `/volumes/data`.
    pub name: String,
    /// The host on which the snapshot is taken.
    pub hostname: String,
    /// The snapshot's tags.
    pub tags: Vec<String>,
    /// When the snapshot is taken.
    pub time: jiff::Timestamp,
}

/// Which snapshots to keep, as for `restic forget`. Each period keeps its latest snapshot, and periods without one do not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The number of latest snapshots.
    pub last: u32,
    /// The number of hourly snapshots to keep.
    pub hourly: u32,
    /// The number of daily snapshots to keep.
    pub daily: u32,
    /// The number of weekly snapshots to keep.
    pub weekly: u32,
    /// The number of monthly snapshots to keep.
    pub monthly: u32,
    /// The number of yearly snapshots to keep.
    pub yearly: u32,
}
