//! A cache of values read from directories that other processes also write, invalidated by each directory's inode and
//! ctime.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::sys::stat::fstatat;
use nix::time::{ClockId, clock_gettime};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::load;
use super::replace::replace_unless_locked;

/// A directory is cached only if its ctime is at least this old. Otherwise a further change could go undetected, because ctime only
/// advances once per clock tick and inode numbers are reused.
const MIN_STAMP_AGE: Duration = Duration::from_millis(100);
/// Like `MIN_STAMP_AGE`, for one-second timestamps: on ext3, and on ext4 with small inodes.
const MIN_STAMP_AGE_COARSE: Duration = Duration::from_millis(1100);

/// Directory metadata that changes when a file in it is added, removed or replaced, see [`replace`](super::replace).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DirectoryStamp {
    device: u64,
    inode: u64,
    /// The directory's ctime, in seconds and nanoseconds since 1970.
    changed: (i64, i64),
}

impl DirectoryStamp {
    /// Reads the directory's device, inode and ctime. Returns `None` if the ctime is so recent that another change might leave it the same.
    /// Call this before reading the directory's files, so that a concurrent change invalidates the cache entry.
    fn read_if_stable(parent: impl AsFd, path: &Path) -> Option<Self> {
        let stat = fstatat(parent, path, AtFlags::empty()).ok()?;
        let dir_stamp = Self { device: stat.st_dev, inode: stat.st_ino, changed: (stat.st_ctime, stat.st_ctime_nsec) };
        dir_stamp.is_stable_at(now()).then_some(dir_stamp)
    }

    fn is_stable_at(&self, now: Duration) -> bool {
        let ctime = Duration::new(self.changed.0.try_into().unwrap_or(0), self.changed.1.try_into().unwrap_or(0));
        let min_age = if self.changed.1 == 0 { MIN_STAMP_AGE_COARSE } else { MIN_STAMP_AGE };
        now.checked_sub(ctime).is_some_and(|age| age > min_age)
    }
}

#[expect(clippy::disallowed_methods, reason = "directories are stamped by the system's clock")]
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the host's boot time, computed as the wall clock minus the uptime. A change in this value shows that the system clock was set,
/// after which a directory's new ctime could equal a cached one.
fn boot_time() -> Duration {
    now().saturating_sub(clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default())
}

/// Each directory's cached value, and whether it is saved for the next process: see [`Cache::save_to_file`].
type CacheEntries<T> = HashMap<OsString, (DirectoryStamp, Arc<T>, bool)>;

/// The format of the cache file: the skep version that wrote it, the [`boot_time`] at that moment, and for each directory its name, device,
/// inode, ctime and cached value.
type SavedCache<T> = (String, Duration, Vec<(String, u64, u64, (i64, i64), T)>);

/// The release, plus a number to bump when the cache format changes within a release.
const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), " 2");

/// A cache of values read from directories. A directory is re-read only when a file in it is added, removed or
/// replaced.
///
/// In-place writes are not detected. A file that is replaced atomically can be cached like a directory.
#[derive(Debug)]
pub struct Cache<T> {
    entries: Mutex<CacheEntries<T>>,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self { entries: Mutex::default() }
    }
}

impl<T> Cache<T> {
    /// Loads the cache that another process [saved](Self::save_to_file) in a file, if this one is still empty. Returns whether
    /// it was empty.
    pub fn load_from_file(&self, file: &Path) -> bool
    where
        T: DeserializeOwned,
    {
        let mut cache_entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if !cache_entries.is_empty() {
            return false;
        }
        // Ignore a cache file that is corrupt or from another release.
        if let Ok(Some((release, saved_boot_time, saved_entries))) = load::<SavedCache<T>>(file)
            && release == RELEASE
            && saved_boot_time.abs_diff(boot_time()) < MIN_STAMP_AGE
        {
            cache_entries.extend(saved_entries.into_iter().map(|(directory, device, inode, ctime, cached_value)| {
                (directory.into(), (DirectoryStamp { device, inode, changed: ctime }, Arc::new(cached_value), true))
            }));
        }
        true
    }

    /// Saves the cache for the next process, in a file that does not survive a reboot, unless all of it is saved
    /// already. A failure only costs the next process time.
    pub fn save_to_file(&self, file: &Path)
    where
        T: Serialize,
    {
        let cache_entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if cache_entries.values().all(|(_, _, is_persisted)| *is_persisted) {
            return;
        }
        let entries = cache_entries.iter().filter_map(|(directory, (directory_stamp, value, _))| {
            Some((
                directory.to_str()?,
                directory_stamp.device,
                directory_stamp.inode,
                directory_stamp.changed,
                &**value,
            ))
        });
        if let Ok(cache_json) = serde_json::to_vec(&(RELEASE, boot_time(), entries.collect::<Vec<_>>())) {
            replace_unless_locked(file, &cache_json).ok();
        }
    }

    /// The cached result of `read` for a directory, which must be the only one this cache is used for.
    ///
    /// # Errors
    /// Any error that `read` returns.
    pub fn get<E>(&self, directory: &Path, read: impl Fn(&Path) -> Result<T, E>) -> Result<Arc<T>, E> {
        let mut cache_entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let mut old_entries = std::mem::take(&mut *cache_entries);
        reuse_or_read(
            &mut old_entries,
            &mut cache_entries,
            directory.to_owned(),
            DirectoryStamp::read_if_stable(AT_FDCWD, directory),
            &read,
        )
    }

    /// The cached result of `read` for one of several directories. Entries of deleted directories are evicted before
    /// the cache grows.
    ///
    /// # Errors
    /// Any error that `read` returns.
    pub fn get_one_of_many<E>(&self, directory: &Path, read: impl Fn(&Path) -> Result<T, E>) -> Result<Arc<T>, E> {
        let mut cache_entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let mut old_entries: CacheEntries<T> = cache_entries.remove_entry(directory.as_os_str()).into_iter().collect();
        if old_entries.is_empty() && cache_entries.len() == cache_entries.capacity() {
            cache_entries.retain(|directory, _| Path::new(directory).exists());
        }
        reuse_or_read(
            &mut old_entries,
            &mut cache_entries,
            directory.to_owned(),
            DirectoryStamp::read_if_stable(AT_FDCWD, directory),
            &read,
        )
    }

    /// Returns the result of `read` for each named subdirectory of `parent`, from the cache if the subdirectory is unchanged. `names` must
    /// list every directory that this cache is used for, because other entries are evicted.
    pub fn get_each<E>(
        &self,
        parent: &Path,
        names: &[String],
        read: impl Fn(&Path) -> Result<T, E>,
    ) -> Vec<Result<Arc<T>, E>> {
        let mut cache_entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let mut old_entries = std::mem::take(&mut *cache_entries);
        cache_entries.reserve(old_entries.len());
        // Looking a name up in the open parent takes half as long as resolving the whole path.
        let parent_dir = File::open(parent).ok();
        let read_stamp = |name: &String| DirectoryStamp::read_if_stable(parent_dir.as_ref()?, name.as_ref());
        names
            .iter()
            .map(|name| reuse_or_read(&mut old_entries, &mut cache_entries, parent.join(name), read_stamp(name), &read))
            .collect()
    }
}

/// Returns the directory's value from `previous_entries` if its stamp is unchanged, and otherwise loads it. The value is stored in
/// `cache_entries` if the directory has a stamp.
fn reuse_or_read<T, E>(
    previous_entries: &mut CacheEntries<T>,
    cache_entries: &mut CacheEntries<T>,
    directory: PathBuf,
    stamp: Option<DirectoryStamp>,
    load_directory: &impl Fn(&Path) -> Result<T, E>,
) -> Result<Arc<T>, E> {
    let unchanged_entry =
        previous_entries.remove(directory.as_os_str()).filter(|(cached_stamp, ..)| Some(*cached_stamp) == stamp);
    let (directory_value, is_persisted) = match unchanged_entry {
        Some((_, directory_value, is_persisted)) => (directory_value, is_persisted),
        None => (Arc::new(load_directory(&directory)?), false),
    };
    if let Some(stamp) = stamp {
        cache_entries.insert(directory.into_os_string(), (stamp, Arc::clone(&directory_value), is_persisted));
    }
    Ok(directory_value)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::files::{Durability, load_all, store};

    #[test]
    fn directory_cache_never_returns_stale_data_after_writes_and_deletes() {
        let root = tempfile::tempdir().unwrap();
        let names = ["a", "b"].map(str::to_owned);
        let directories = names.clone().map(|name| root.path().join(name));
        let path = |number: usize| directories[number % 2].join(format!("{number}.json"));
        directories.iter().for_each(|directory| std::fs::create_dir(directory).unwrap());
        let (cache, file) = (Cache::<Vec<u32>>::default(), root.path().join("left.json"));
        let mut number = 0;
        for iteration in 0..300 {
            number = (number * 7 + 3) % 11;
            match iteration % 3 {
                0 => std::fs::remove_file(path(number)).unwrap_or_default(),
                _ => store(&path(number), &(100 + iteration), Durability::Volatile).unwrap(),
            }
            if iteration % 50 == 0 {
                std::thread::sleep(MIN_STAMP_AGE * 2);
            }
            let one = cache.get_one_of_many(&directories[number % 2], load_all::<u32>).unwrap();
            let found = cache.get_each(root.path(), &names, load_all::<u32>);
            assert_eq!(one, *found[number % 2].as_ref().unwrap());
            let next = Cache::default();
            assert!(next.load_from_file(&file));
            let taken_over = next.get_each(root.path(), &names, load_all::<u32>);
            next.save_to_file(&file);
            for (directory, values) in directories.iter().cycle().zip(found.into_iter().chain(taken_over)) {
                assert_eq!(*values.unwrap(), load_all::<u32>(directory).unwrap());
            }
        }
    }

    #[test]
    fn saved_directory_cache_is_reused_unless_stale_or_corrupt() {
        let root = tempfile::tempdir().unwrap();
        let (directory, file) = (root.path().join("a"), root.path().join("left.json"));
        std::fs::create_dir(&directory).unwrap();
        std::thread::sleep(MIN_STAMP_AGE * 2);
        let reads = std::cell::Cell::new(0);
        let lookup = || {
            let cache = Cache::<u32>::default();
            cache.load_from_file(&file);
            let read = |_: &Path| Ok::<_, std::convert::Infallible>(reads.replace(reads.get() + 1));
            let value = *cache.get(&directory, read).unwrap();
            cache.save_to_file(&file);
            value
        };
        assert_eq!([lookup(), lookup(), lookup()], [0; 3]);
        let (release, at, entries) = load::<SavedCache<u32>>(&file).unwrap().unwrap();
        let odd = [
            serde_json::to_vec(&("another", at, &entries)),
            // The clock was set back after the cache was saved.
            serde_json::to_vec(&(&release, at + Duration::from_secs(3), &entries)),
            serde_json::to_vec(&(&release, at)),
        ];
        for (text, expected) in odd.into_iter().zip(1..) {
            std::fs::write(&file, text.unwrap()).unwrap();
            assert_eq!([lookup(), lookup()], [expected; 2]);
        }
        // A lookup does not wait for another process that is writing the cache file.
        std::fs::remove_file(&file).unwrap();
        let _writer = crate::files::FileLock::exclusive(&crate::files::replace::temporary_path(&file)).unwrap();
        assert_eq!([lookup(), lookup()], [4, 5]);
    }

    #[test]
    fn directory_cache_requires_older_ctime_on_filesystems_with_one_second_timestamps() {
        let is_settled = |nanoseconds, age| {
            let stamp = DirectoryStamp { device: 1, inode: 1, changed: (5, nanoseconds) };
            stamp.is_stable_at(Duration::from_secs(5) + Duration::from_millis(age))
        };
        assert_eq!([is_settled(1, 50), is_settled(1, 200)], [false, true]);
        assert_eq!([is_settled(0, 200), is_settled(0, 999), is_settled(0, 1200)], [false, false, true]);
    }

    #[test]
    fn directory_cache_reads_once_and_evicts_unrequested_entries() {
        let root = tempfile::tempdir().unwrap();
        std::thread::sleep(MIN_STAMP_AGE * 2);
        let (cache, reads) = (Cache::default(), std::cell::Cell::new(0));
        let read = |_: &Path| {
            reads.set(reads.get() + 1);
            Ok::<_, std::convert::Infallible>(reads.get())
        };
        assert_eq!((*cache.get(root.path(), read).unwrap(), *cache.get(root.path(), read).unwrap()), (1, 1));
        assert_eq!(*cache.get(&root.path().join("none"), read).unwrap(), 2);
        assert!(cache.entries.lock().unwrap().is_empty());
    }

    #[test]
    fn directory_cache_stays_small_when_cached_directories_are_deleted() {
        let root = tempfile::tempdir().unwrap();
        let directories: Vec<PathBuf> = (0..100).map(|number| root.path().join(number.to_string())).collect();
        directories.iter().for_each(|directory| std::fs::create_dir(directory).unwrap());
        std::thread::sleep(MIN_STAMP_AGE * 2);
        let cache = Cache::default();
        for directory in &directories {
            cache.get_one_of_many(directory, |_| Ok::<_, std::convert::Infallible>(())).unwrap();
            std::fs::remove_dir(directory).unwrap();
        }
        assert!((1..10).contains(&cache.entries.lock().unwrap().len()));
    }
}
