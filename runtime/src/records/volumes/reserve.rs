//! Disk space that is set aside so that a volume can be locked, moved away and released on a full disk.
//!
//! The disk space that [`skep_common::files`] reserves is only enough to rewrite one existing file. Volume operations need a separate
//! reserve, because they also create and rename directory entries.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, fstatvfs, renameat_with};
use skep_common::files::sync_directory;

use super::Volumes;
use crate::error::{Error, Result};
use crate::files;

/// The disk space to set aside. XFS needs several hundred KiB free to create an inode.
const RESERVE_BYTES: u64 = 2 << 20;
/// How many times a write is retried after the reserve file has been deleted. The file's inode may be freed late, because a child that
/// another thread has forked holds the file open until its exec(2).
const INODE_RELEASE_RETRIES: u32 = 50;
/// The amount by which the reserved-space file is shrunk each time a volume operation finds the disk full. It is small because the process
/// that filled the disk would consume any extra space.
const STEP_BYTES: u64 = 128 << 10;

impl Volumes {
    /// Creates or refills the file that reserves disk space for volume operations, unless the disk is nearly full.
    pub fn reserve_space(&self) {
        let fill_reserve = || -> io::Result<()> {
            files::make_directory(&self.operations_directory()).map_err(io::Error::other)?;
            let file = File::options().create(true).truncate(false).write(true).open(self.reserve_file())?;
            let fs_stats = fstatvfs(&file)?;
            if file.metadata()?.len() < RESERVE_BYTES
                && fs_stats.f_bavail.saturating_mul(fs_stats.f_frsize) > 4 * RESERVE_BYTES
            {
                fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
            }
            Ok(())
        };
        if let Err(error) = fill_reserve() {
            tracing::debug!(%error, "cannot reserve disk space for volume operations");
        }
    }

    /// Retries `write` for as long as it fails for lack of space, freeing more of the reserved disk space each time.
    pub(super) fn with_reserve<T>(&self, write: impl Fn() -> Result<T>) -> Result<T> {
        let mut retries_left = 0_u32;
        let mut release_reserved_space = || {
            if self.shrink_reserve().is_ok() {
                retries_left = INODE_RELEASE_RETRIES;
            } else if retries_left > 0 {
                retries_left -= 1;
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            retries_left > 0
        };
        loop {
            match write() {
                Err(Error::File { source, .. })
                    if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
                        && release_reserved_space() => {}
                write_result => return write_result,
            }
        }
    }

    /// Renames a directory from or to the volumes' directory, durably and also on a full disk.
    pub(super) fn rename_directory(&self, from: &Path, to: &Path, flags: RenameFlags) -> Result<()> {
        self.with_reserve(|| {
            renameat_with(CWD, from, CWD, to, flags)
                .map_err(|errno| Error::file_error("rename a volume to", to)(errno.into()))
        })?;
        Ok(sync_directory(&self.directory())?)
    }

    fn shrink_reserve(&self) -> io::Result<()> {
        let file = File::options().write(true).open(self.reserve_file())?;
        match file.metadata()?.len() {
            // Delete the empty reserve file too, since the disk may be out of inodes.
            0 => fs::remove_file(self.reserve_file()),
            length => file.set_len(length.saturating_sub(STEP_BYTES)).and_then(|()| file.sync_all()),
        }
    }

    fn reserve_file(&self) -> PathBuf {
        self.operations_directory().join(".reserve")
    }
}
