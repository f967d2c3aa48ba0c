//! Decides when an unchanged inode number, size, mtime and ctime prove that a file is unchanged.
//!
//! | a change that leaves the times alone | defence |
//! |---|---|
//! | a second write in the same clock tick | the ctime must be older than [`SETTLE_TIME`] |
//! | a buffered write that set the times and is still copying | seeking for data (ext4, btrfs) or reading (XFS) waits for its lock |
//! | direct I/O in flight | only [`SETTLE_TIME`] |
//! | a store to a mapped page that is already dirty | a flush write-protects the page, so the next store sets the times |
//! | the same on tmpfs, which never flushes | only known file systems are trusted |
//! | a power loss that keeps new data and old times | stamps include the boot ID |

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use super::attributes::nanoseconds;
use super::content::{SEGMENT_BYTES, next_data};
use crate::error::{Context, Result};

/// The minimum age of a trusted ctime. It exceeds the coarsest timestamp granularity, which is one second on ext4 with small inodes.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The magic numbers of ext4, XFS and btrfs.
const TRUSTED_FILE_SYSTEMS: [i64; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// A hash that identifies one version of one file.
pub(crate) type Stamp = u128;

/// Computes stamps (hashes that identify a file's version) during one pass over a tree.
pub(crate) struct Stamper {
    boot: blake3::Hash,
    /// The device number of the filesystem that `syncfs` has flushed, and a ctime cutoff `SETTLE_TIME` before that flush. Files on that
    /// device with a ctime up to the cutoff need no further flush.
    flushed: Option<(u64, i128)>,
}

impl Stamper {
    pub(crate) fn new() -> Result<Self> {
        let path = Path::new("/proc/sys/kernel/random/boot_id");
        Ok(Self { boot: blake3::hash(&std::fs::read(path).context("read", path)?), flushed: None })
    }

    pub(crate) fn stamp(&self, status: &Metadata) -> Stamp {
        self.hash(
            status,
            [status.len().cast_signed(), status.mtime(), status.mtime_nsec(), status.ctime(), status.ctime_nsec()],
        )
    }

    /// A hash of the file's version that omits the ctime, so that a new hard link does not change it.
    pub(crate) fn stamp_without_ctime(&self, status: &Metadata) -> Stamp {
        self.hash(status, [status.len().cast_signed(), status.mtime(), status.mtime_nsec(), 0, 0])
    }

    /// A nonzero inode number that is unique across devices and boots.
    pub(crate) fn unique_inode_number(&self, status: &Metadata) -> u64 {
        (self.hash(status, [0; 5]) as u64).max(1)
    }

    fn hash(&self, status: &Metadata, fields: [i64; 5]) -> Stamp {
        let mut hasher = blake3::Hasher::new_keyed(self.boot.as_bytes());
        hasher.update([status.dev(), status.ino()].map(u64::to_le_bytes).as_flattened());
        let hash = hasher.update(fields.map(i64::to_le_bytes).as_flattened()).finalize();
        Stamp::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
    }

    /// Returns the file's `Stamp` (derived from its inode number, size, mtime and ctime), or `None` if a later write might leave the stamp
    /// unchanged. Call this before reading the file's content and attributes, so that any change that the read misses produces a different
    /// stamp.
    #[expect(clippy::disallowed_methods, reason = "it is compared with the kernel's file times")]
    pub(crate) fn reliable_stamp(&mut self, file: &File, status: &Metadata) -> io::Result<Option<Stamp>> {
        let ctime_cutoff = jiff::Timestamp::now().as_nanosecond() - SETTLE_TIME.as_nanos().cast_signed();
        let ctime = nanoseconds(status.ctime(), status.ctime_nsec());
        if ctime > ctime_cutoff || !TRUSTED_FILE_SYSTEMS.contains(&rustix::fs::fstatfs(file)?.f_type) {
            return Ok(None);
        }
        let covered_by_syncfs =
            self.flushed.is_some_and(|(device, flushed_until)| device == status.dev() && ctime <= flushed_until);
        if !covered_by_syncfs {
            if self.flushed.is_none() {
                // Flush the whole filesystem once with `syncfs`. Calling `fdatasync` for each file would be slower, because every call
                // flushes the disk's write cache even if the file has no dirty pages.
                rustix::fs::syncfs(file)?;
                self.flushed = Some((status.dev(), ctime_cutoff));
            } else if status.len() >= SEGMENT_BYTES {
                file.sync_data()?;
            } else {
                // Reading a small file again in the next pass is cheaper than flushing it.
                return Ok(None);
            }
        }
        next_data(file, 0, status.len())?;
        Ok(Some(self.stamp(status)))
    }
}
