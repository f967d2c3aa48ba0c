//! The build cache: the results of steps, the directories of cache mounts, and the digests of unchanged inputs.
//!
//! ```text
//! ROOT/images/steps/            results, whose layers are the image store's
//! ROOT/build-cache/
//!   lock                        flock: held while `staging` is used
//!   staging/                    a cache mount that is being created or removed
//!   mounts/NAME/files           a cache mount
//!   mounts/NAME/use.json        its size and last use
//!   mounts/NAME.lock            flock: held by the steps that use it
//!   digests/IDENTITY -> DIGEST  see `inputs::digest`
//! ```

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use skep_common::files::{self, Durability, FileLock, directory_size, make_directory, remove_tree};
use skep_image::{ImageStore, StoredStep};
use skep_runtime::Runtime;

use crate::error::{Error, Result};
use crate::plan::Sharing;

/// The cache may take this part of its file system.
const DISK_PART: u64 = 10;
/// Even results without a layer take an inode and time to list.
const RECORDS_MAX: usize = 10_000;
const DIGEST_LIFETIME: SignedDuration = SignedDuration::from_hours(7 * 24);
const USE_FILE: &str = "use.json";

/// The build cache of a host. Any number of processes may use it at once.
#[derive(Debug)]
pub struct Cache {
    store: ImageStore,
    directory: PathBuf,
}

/// A step's result or a cache mount.
#[derive(Debug, Clone)]
pub struct CacheRecord {
    /// The record's name.
    pub id: String,
    /// Its size in bytes.
    pub size: u64,
    /// When a build last used it.
    pub used: Timestamp,
    /// `None` for a cache mount.
    step: Option<StoredStep>,
}

impl CacheRecord {
    /// Docker's name for the type of this record.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.step.is_some() { "regular" } else { "exec.cachemount" }
    }

    /// Whether an image has the same layer, so that removing the record frees nothing.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.step.as_ref().is_some_and(|step| step.is_shared)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct MountUse {
    size: u64,
    used: Timestamp,
}

/// A cache mount that a step is using.
#[derive(Debug)]
pub(crate) struct HeldMount {
    directory: PathBuf,
    _lock: FileLock,
}

impl HeldMount {
    pub(crate) fn files(&self) -> PathBuf {
        self.directory.join("files")
    }

    /// Records the mount's size, and lets other steps use it.
    pub(crate) fn release(self, used: Timestamp) -> Result<()> {
        let _one_writer = FileLock::exclusive(&self.directory.join("lock"))?;
        let size = directory_size(&self.files()).disk_bytes;
        Ok(files::store(&self.directory.join(USE_FILE), &MountUse { size, used }, Durability::Volatile)?)
    }
}

impl Cache {
    /// The cache of this runtime's host.
    #[must_use]
    pub fn new(runtime: &Runtime) -> Self {
        Self { store: runtime.images().clone(), directory: runtime.roots().root.join("build-cache") }
    }

    /// All records.
    ///
    /// # Errors
    /// The image store cannot be read.
    pub fn records(&self) -> Result<Vec<CacheRecord>> {
        let steps = self.store.list_steps()?.into_iter();
        let steps =
            steps.map(|step| CacheRecord { id: step.key.hex(), size: step.size, used: step.used, step: Some(step) });
        let mounts = list(&self.directory.join("mounts")).filter(|path| path.is_dir()).map(|path| {
            // A killed build has not measured its mount.
            let measure = || MountUse { size: directory_size(&path).disk_bytes, used: Timestamp::UNIX_EPOCH };
            let MountUse { size, used } = files::load(&path.join(USE_FILE)).ok().flatten().unwrap_or_else(measure);
            CacheRecord {
                id: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
                size,
                used,
                step: None,
            }
        });
        Ok(steps.chain(mounts).collect())
    }

    /// Removes records, and what killed builds have left. Running builds keep what they use. Returns the bytes that this has freed.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove(&self, records: &[CacheRecord]) -> Result<u64> {
        let steps = Vec::from_iter(records.iter().filter_map(|record| record.step.clone()));
        let mut freed = self.store.remove_steps(&steps)?;
        for record in records.iter().filter(|record| record.step.is_none()) {
            freed += if self.remove_mount(&record.id)? { record.size } else { 0 };
        }
        Ok(freed)
    }

    /// Removes the least recently used records until the cache has its size limit, but none that was used since `since`.
    pub(crate) fn collect(&self, since: Timestamp) -> Result<()> {
        for path in list(&self.directory.join("digests")) {
            if path.symlink_metadata().is_ok_and(|it| it.mtime() + DIGEST_LIFETIME.as_secs() < since.as_second()) {
                files::remove_file(&path)?;
            }
        }
        let disk = rustix::fs::statvfs(self.store.directory());
        let disk = disk.map_err(|errno| Error::file("measure", self.store.directory())(errno.into()))?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let excess = excess_records(self.records()?, to_bytes(disk.f_blocks), to_bytes(disk.f_bavail), since);
        if excess.is_empty() { Ok(()) } else { self.remove(&excess).map(drop) }
    }

    /// The digest that is remembered for a set of files, or else the one that `compute` returns.
    pub(crate) fn remembered_digest(&self, identity: &str, compute: impl FnOnce() -> Result<String>) -> Result<String> {
        let directory = self.directory.join("digests");
        if let Ok(digest) = fs::read_link(directory.join(identity)) {
            return Ok(digest.to_string_lossy().into_owned());
        }
        let digest = compute()?;
        make_directory(&directory)?;
        // If this fails, the next build reads the files again.
        symlink(&digest, directory.join(identity)).ok();
        Ok(digest)
    }

    /// Takes a cache mount, and may wait for it. If it is new, `create` puts `files` into the directory that it is given.
    pub(crate) fn hold_mount(
        &self,
        name: &str,
        sharing: Sharing,
        create: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<HeldMount> {
        make_directory(&self.directory.join("mounts"))?;
        let (mut directory, mut number) = (self.mount_directory(name), 0);
        let lock = loop {
            let path = directory.with_extension("lock");
            match sharing {
                Sharing::Shared => break FileLock::shared(&path)?,
                Sharing::Locked => break FileLock::exclusive(&path)?,
                Sharing::Private => match FileLock::try_exclusive(&path)? {
                    Some(lock) => break lock,
                    None => number += 1,
                },
            }
            directory = self.mount_directory(&format!("{name}-{number}"));
        };
        self.with_staging(|staging| {
            if directory.exists() {
                return Ok(files::remove_file(&directory.join(USE_FILE))?);
            }
            make_directory(staging)?;
            create(staging)?;
            fs::rename(staging, &directory).map_err(Error::file("create", &directory))
        })?;
        Ok(HeldMount { directory, _lock: lock })
    }

    /// Removes a cache mount, unless a step is using it.
    pub(crate) fn remove_mount(&self, name: &str) -> Result<bool> {
        let directory = self.mount_directory(name);
        let lock_path = directory.with_extension("lock");
        let lock = if directory.exists() { FileLock::try_exclusive(&lock_path)? } else { None };
        let Some(_lock) = lock.filter(|_| directory.exists()) else { return Ok(false) };
        // A package manager must not find half of its cache, even if this process is killed.
        self.with_staging(|staging| fs::rename(&directory, staging).map_err(Error::file("remove", &directory)))?;
        files::remove_file(&lock_path)?;
        Ok(true)
    }

    /// Runs `work` with a path that does not exist, and removes what is there afterwards.
    fn with_staging(&self, work: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let (_lock, staging) = (FileLock::exclusive(&self.directory.join("lock"))?, self.directory.join("staging"));
        remove_tree(&staging)?;
        work(&staging).and(remove_tree(&staging).map_err(Error::from))
    }

    fn mount_directory(&self, name: &str) -> PathBuf {
        self.directory.join("mounts").join(name)
    }
}

fn list(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The records to remove, so that the cache takes at most its part of the disk, and no more than it leaves free.
fn excess_records(
    mut records: Vec<CacheRecord>,
    disk_bytes: u64,
    free_bytes: u64,
    since: Timestamp,
) -> Vec<CacheRecord> {
    let total: u64 = records.iter().map(|record| record.size).sum();
    let limit = (disk_bytes / DISK_PART).min(total.midpoint(free_bytes));
    // Of one build's steps, the later ones go first: they are useless without the earlier ones.
    records
        .sort_by_key(|record| (std::cmp::Reverse(record.used), record.step.as_ref().map(|step| step.result.created)));
    let (mut size, mut count) = (0, 0);
    records.retain(|record| {
        (size, count) = (size + record.size, count + 1);
        (size > limit || count > RECORDS_MAX) && record.used < since
    });
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_evicts_the_least_recently_used_records_but_none_of_this_build() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let records =
            [2, 1, 4, 3].map(|second| CacheRecord { id: second.to_string(), size: 10, used: at(second), step: None });
        let evicted = |disk, free| {
            String::from_iter(excess_records(records.to_vec(), disk, free, at(4)).into_iter().map(|record| record.id))
        };
        assert_eq!(evicted(400, 100), "");
        assert_eq!(evicted(300, 100), "1");
        assert_eq!(evicted(400, 0), "21");
        assert_eq!(evicted(10, 0), "321");
    }
}
