//! Keeps the log archive within its limits, and shrinks it when the disk is nearly full. Deleting needs no free space.

use std::io::ErrorKind;
use std::time::SystemTime;

use nix::sys::statvfs::statvfs;

use super::eviction::{Eviction, choose_evictions};
use super::{Entry, LogArchive, LogArchiveLimits, clock, file_paths};
use crate::error::{Error, Result};
use crate::files;

/// The maximum number of archive entries. It is limited because every search reads each entry's manifest.
const ENTRIES_MAX: u64 = 5000;
/// The archive leaves a tenth of the disk free, or this much if that is less.
const FREE_BYTES: u64 = 5 << 30;
const FREE_INODES: u64 = 50_000;
/// The inodes that one archived task uses: a directory, two manifests and at least one log file.
const INODES_PER_ENTRY: u64 = 4;
/// On a full disk the archive still keeps 1% of the disk's size, or this many bytes if that is less. Deleting so little would not help, and
/// the logs may show what filled the disk.
const FLOOR_BYTES: u64 = 64 << 20;
const FLOOR_INODES: u64 = 2000;

/// Disk pressure for one resource, either bytes or inodes. `lacking` is the amount that should be freed, and `floor` is the size below
/// which disk pressure does not shrink the log archive.
#[derive(Debug, Clone, Copy)]
struct Pressure {
    lacking: u64,
    floor: u64,
}

impl Pressure {
    fn new(disk_capacity: u64, available: u64, free_max: u64, floor_max: u64) -> Self {
        Self {
            lacking: free_max.min(disk_capacity / 10).saturating_sub(available),
            floor: floor_max.min(disk_capacity / 100),
        }
    }

    /// How many bytes or inodes a log archive that uses `used` of them must free.
    fn excess(self, used: u64) -> u64 {
        self.lacking.min(used.saturating_sub(self.floor))
    }
}

/// Enforces the log archive's limits. It caches enough state to skip reading an archive that has not changed.
#[derive(Debug)]
pub struct LogSweeper {
    archive: LogArchive,
    /// The log archive directory's modification time, read just before the last cleanup. A different time means that the archive has
    /// changed since.
    modified: Option<SystemTime>,
    /// When the log archive's next cleanup is due, in seconds of host uptime summed over all boots.
    due: u64,
    /// The size of the unexpired logs at the last sweep, before any were evicted for size, in bytes.
    used_bytes: u64,
    used_inodes: u64,
}

impl LogSweeper {
    /// Creates a log archive sweeper whose first sweep is due immediately.
    pub fn new(archive: LogArchive) -> Self {
        Self { archive, modified: None, due: 0, used_bytes: 0, used_inodes: 0 }
    }

    /// Deletes what exceeds the limits. Cheap enough to be called every few seconds.
    ///
    /// # Errors
    /// A file cannot be read, written or deleted.
    pub fn sweep_if_due(&mut self) -> Result<()> {
        let directory = &self.archive.directory;
        let directory_mtime = match directory.metadata().and_then(|status| status.modified()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            directory_mtime => Some(directory_mtime.map_err(Error::file_error("read", directory))?),
        };
        let fs_stats = statvfs(directory).map_err(|errno| Error::file_error("measure", directory)(errno.into()))?;
        let blocks_to_bytes = |blocks: u64| blocks.saturating_mul(fs_stats.fragment_size());
        let space_pressure = Pressure::new(
            blocks_to_bytes(fs_stats.blocks()),
            blocks_to_bytes(fs_stats.blocks_available()),
            FREE_BYTES,
            FLOOR_BYTES,
        );
        let inode_pressure = Pressure::new(fs_stats.files(), fs_stats.files_available(), FREE_INODES, FLOOR_INODES);
        let must_shrink = space_pressure.excess(self.used_bytes) > 0 || inode_pressure.excess(self.used_inodes) > 0;
        let now = clock::now(directory)?;
        if directory_mtime != self.modified || now >= self.due || must_shrink {
            self.due = self.sweep(now, space_pressure, inode_pressure)?;
            self.modified = directory_mtime;
        }
        Ok(())
    }

    /// Deletes the archived logs that exceed the limits, and returns when the next sweep is due.
    fn sweep(&mut self, now: u64, space_pressure: Pressure, inode_pressure: Pressure) -> Result<u64> {
        let archive = &self.archive;
        // If the log archive's age and size limits cannot be read, treat them as unlimited. Falling back to the defaults could delete logs
        // that the user configured to keep.
        let stored_limits = archive.limits();
        let retention_limits =
            *stored_limits.as_ref().unwrap_or(&LogArchiveLimits { max_age_seconds: u64::MAX, max_bytes: u64::MAX });
        let (mut entries, incomplete_ids) = archive.load_entries()?;
        let expiry_of =
            |entry: &Entry| entry.manifest.archived.min(now).saturating_add(retention_limits.max_age_seconds);
        let expired_entries = entries.extract_if(.., |entry| expiry_of(entry) <= now);
        let mut evictions: Vec<_> = expired_entries.map(|entry| Eviction::Entry(entry.id)).collect();
        let next_due = entries.iter().map(expiry_of).fold(now.saturating_add(clock::SAVE_INTERVAL), u64::min);
        let latest_archived_at = entries.iter().map(|entry| entry.manifest.archived).max();

        self.used_bytes = entries.iter().map(Entry::bytes).sum();
        self.used_inodes = entries.len() as u64 * INODES_PER_ENTRY;
        let (lacking_bytes, lacking_inodes) =
            (space_pressure.excess(self.used_bytes), inode_pressure.excess(self.used_inodes));
        let byte_budget = self.used_bytes - lacking_bytes;
        let entry_budget = (entries.len() as u64).saturating_sub(lacking_inodes.div_ceil(INODES_PER_ENTRY));
        if lacking_bytes > 0 || lacking_inodes > 0 {
            tracing::warn!(lacking_bytes, lacking_inodes, "deleting archived task logs: the disk is nearly full");
        }
        evictions.extend(choose_evictions(
            entries,
            entry_budget.min(ENTRIES_MAX),
            byte_budget.min(retention_limits.max_bytes),
        ));
        // Continue after an error, so that one file that cannot be deleted does not prevent deleting the others.
        let mut sweep_result = archive.delete_abandoned(&incomplete_ids);
        for eviction in evictions {
            sweep_result = sweep_result.and(match eviction {
                Eviction::Entry(id) => archive.delete_entry(&id),
                Eviction::File(id, index) => {
                    file_paths(&archive.log_path(&id), index).iter().try_for_each(|path| files::remove_file(path))
                }
            });
        }
        if let Some(latest_archived_at) = latest_archived_at {
            clock::save(&archive.directory, latest_archived_at)?;
        }
        sweep_result.and(stored_limits)?;
        // If a log is still being archived, make the next cleanup due immediately. Finishing that log does not change the archive
        // directory's modification time, so it would go unnoticed.
        Ok(if incomplete_ids.is_empty() { next_due } else { now })
    }
}
