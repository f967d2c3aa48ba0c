//! Images that are whole, and that a power cut could still take away.
//!
//! Whoever starts a container need not wait for its image to reach the disk where others have that image, too. Such images
//! are in `fresh.json` and not in `index.json`: believed until the machine stops, and only beside the very index.json that was
//! there when they came. Whoever writes another one waits for the disk, and takes over what stands here.
//! A task with a 280 MiB image from another node starts in 1.5 s this way, and in 2.5 s if it waits for the disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_common::files::{Durability, remove_file, reserve, store};
use skep_common::procfs::boot_id;

use super::error::{IoContext, StoreError};
use super::index::Index;
use super::{ImageRecord, ImageStore};
use crate::digest::ImageId;
use crate::reference::Reference;

/// Which list of images there is: another one is another file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edition {
    settled: Option<Stamp>,
    fresh: Option<Stamp>,
}

/// A file, as long as nobody replaces it: its inode, and when it was written in seconds and nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp(u64, i64, i64);

impl Stamp {
    fn of(path: &Path) -> Option<Self> {
        let found = fs::metadata(path).ok()?;
        Some(Self(found.ino(), found.mtime(), found.mtime_nsec()))
    }
}

/// `fresh.json`
#[derive(Debug, Serialize, Deserialize)]
struct Fresh {
    boot: String,
    /// Of the index.json beside which it holds.
    beside: Option<Stamp>,
    index: Index,
}

impl ImageStore {
    /// Which list of images there is; `None` if there is none, or nobody can tell.
    #[must_use]
    pub fn edition(&self) -> Option<Edition> {
        let (settled, fresh) = (Stamp::of(&self.index_path()), Stamp::of(&self.fresh_path()));
        (settled.is_some() || fresh.is_some()).then_some(Edition { settled, fresh })
    }

    /// Has everything that is here survive a power cut. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// If the store cannot be read or written.
    pub fn settle(&self) -> Result<(), StoreError> {
        if !self.fresh_path().exists() {
            return Ok(());
        }
        let _lock = self.lock_index()?;
        match self.fresh()? {
            Some(_) => self.write_index(&self.read_index()?),
            None => Ok(remove_file(&self.fresh_path())?),
        }
    }

    /// As [`ImageStore::settle`], but only if the disk need not have this image yet: for who counts on it after a power cut.
    ///
    /// # Errors
    /// As [`ImageStore::settle`].
    pub fn settle_image(&self, id: &ImageId) -> Result<(), StoreError> {
        let is_fresh = {
            let _lock = self.lock_shared()?;
            self.fresh()?.is_some_and(|fresh| fresh.images.contains_key(id))
        };
        if is_fresh { self.settle() } else { Ok(()) }
    }

    /// Enters an image as [`ImageStore::commit_image`] does, and leaves it to [`ImageStore::settle`] to wait for the disk.
    pub(crate) fn commit_fresh(
        &self,
        id: &ImageId,
        record: ImageRecord,
        names: &[Reference],
    ) -> Result<(), StoreError> {
        let boot = boot_id();
        if boot.is_empty() {
            // It would never be believed.
            return self.commit_image(id, record, names);
        }
        let _lock = self.lock_exclusive()?;
        let known = self.read_index()?.images.remove(id);
        let mut index = self.fresh()?.unwrap_or_default();
        index.images.extend(known.map(|known| (*id, known)));
        index.enter(id, record, names);
        let fresh = Fresh { boot, beside: Stamp::of(&self.index_path()), index };
        store(&self.fresh_path(), &fresh, Durability::Volatile)?;
        // Without it nothing could be removed on a full disk: whoever does takes all this over.
        let all = serde_json::to_vec_pretty(&self.read_index()?).unwrap_or_default();
        reserve(&self.index_path(), all.len());
        Ok(())
    }

    /// What stands beside index.json and holds. Under the store's lock.
    pub(super) fn fresh(&self) -> Result<Option<Index>, StoreError> {
        let path = self.fresh_path();
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).during("read", &path),
        };
        // A power cut may have left anything.
        let fresh = serde_json::from_slice::<Fresh>(&bytes).ok();
        let holds = |fresh: &Fresh| {
            !fresh.boot.is_empty() && fresh.boot == boot_id() && fresh.beside == Stamp::of(&self.index_path())
        };
        Ok(fresh.filter(holds).map(|fresh| fresh.index))
    }

    pub(super) fn fresh_path(&self) -> PathBuf {
        self.root.join("fresh.json")
    }

    /// Waits until the disk has what was written.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        let root = fs::File::open(&self.root).during("open", &self.root)?;
        rustix::fs::syncfs(&root).map_err(std::io::Error::from).during("sync", &self.root)
    }
}
