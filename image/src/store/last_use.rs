//! Records when each image was last used, for least-recently-used garbage collection.
//!
//! The time is the ctime of the image's configuration blob. Updating a ctime needs no free block or inode, and also works for images stored
//! by earlier releases. Anything else that changes the ctime only keeps the image longer.

use std::fs;
use std::os::unix::fs::MetadataExt;

use jiff::Timestamp;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, utimensat};

use super::{ImageStore, StoreError};
use crate::digest::ImageId;

impl ImageStore {
    /// When the image was last stored, leased or [marked as used](Self::mark_used). `None` if unknown.
    #[must_use]
    pub fn last_used_at(&self, id: &ImageId) -> Option<Timestamp> {
        let metadata = fs::metadata(self.blob_path(&id.0)).ok()?;
        Timestamp::new(metadata.ctime(), metadata.ctime_nsec().try_into().ok()?).ok()
    }

    /// Records that an image is about to be used.
    ///
    /// # Errors
    /// The same errors as [`ImageStore::resolve`].
    pub fn mark_used(&self, name_or_id: &str) -> Result<(), StoreError> {
        let _lock = self.lock_shared()?;
        self.record_use(&self.resolve_image_under_lock(name_or_id)?.id);
        Ok(())
    }

    /// Updates the image's last-use time. The caller holds the store's lock. A failure, such as on a read-only file system, does not
    /// prevent using the image.
    pub(super) fn record_use(&self, id: &ImageId) {
        // Leave the mtime unchanged, because it stores `last_checked_at`.
        let times = Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_NOW },
            last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        };
        if let Err(error) = utimensat(CWD, self.blob_path(&id.0), &times, AtFlags::empty()) {
            tracing::debug!(image.id = %id, %error, "cannot record the use of the image");
        }
    }
}
