//! Large files that change little by little: what has changed since one was written is in a small file beside it.
//!
//! Used for the node's record and for the names of overlays, of which one more backend changes a ten-thousandth. Invariants:
//! amendments name the very file that they amend, so those that a kill has left beside a newer one count for nothing; and they
//! hold all that has changed since, so that whoever has read earlier ones only reads them again.

use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use skep_common::files::{FileError, load, remove_replaced};

use crate::error::Result;
use crate::files;

/// A file with fewer entries is written whole in no time.
const LARGE: usize = 256;
/// With amendments to more than one in so many entries, it is written whole again.
const SHARE: usize = 8;

/// Tells a file from those that had its name before: one that was replaced by rename has another inode, and size and time guard
/// against a reused one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    inode: u64,
    size: u64,
    modified_s: i64,
    modified_ns: i64,
}

impl Stamp {
    /// `None` where there is no such file.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let file = std::fs::metadata(path).ok()?;
        Some(Self { inode: file.ino(), size: file.size(), modified_s: file.mtime(), modified_ns: file.mtime_nsec() })
    }
}

/// An entry as it is now; `None` where it is gone.
pub(crate) type Amendment<K, V> = (K, Option<V>);

/// What has changed of a file's entries, and of its others if it has two kinds.
#[derive(Debug, Clone)]
pub(crate) struct Changes<K, V, L = (), W = ()> {
    pub(crate) entries: Vec<Amendment<K, V>>,
    pub(crate) others: Vec<Amendment<L, W>>,
}

impl<K, V> From<Vec<Amendment<K, V>>> for Changes<K, V> {
    fn from(entries: Vec<Amendment<K, V>>) -> Self {
        Self { entries, others: Vec::new() }
    }
}

/// The file of amendments.
#[derive(Serialize, Deserialize)]
struct Written<E, O> {
    amends: Stamp,
    entries: Vec<E>,
    #[serde(default = "Vec::new")]
    others: Vec<O>,
}

/// What the one writer of a file knows of it.
#[derive(Debug)]
pub(crate) struct Amended<K, V, L = (), W = ()> {
    stamp: Option<Stamp>,
    entries: Texts<K, V>,
    others: Texts<L, W>,
}

/// Amendments as they are written: all of them with each change, which should cost no more than a copy.
#[derive(Debug)]
struct Texts<K, V>(BTreeMap<K, Box<RawValue>>, PhantomData<V>);

impl<K: Ord + Serialize, V: Serialize> Texts<K, V> {
    fn new() -> Self {
        Self(BTreeMap::new(), PhantomData)
    }

    fn add(&mut self, amendments: Vec<Amendment<K, V>>) -> io::Result<()> {
        for amendment in amendments {
            let text = to_raw_value(&amendment)?;
            self.0.insert(amendment.0, text);
        }
        Ok(())
    }

    fn all(&self) -> Vec<&RawValue> {
        self.0.values().map(AsRef::as_ref).collect()
    }
}

impl<K: Ord + Serialize, V: Serialize, L: Ord + Serialize, W: Serialize> Amended<K, V, L, W> {
    /// Writes the file whole.
    ///
    /// # Errors
    /// It cannot be written. It says then what it said before.
    pub(crate) fn store<T: Serialize>(path: &Path, whole: &T) -> Result<Self> {
        let amendments = amendments_of(path);
        if amendments.exists() {
            // Also where it holds the same: who has read the amendments has to see that they do not count any more.
            files::store_volatile(path, whole)?;
            remove_replaced(&amendments)?;
        } else {
            files::store_news(path, whole)?;
        }
        Ok(Self { stamp: Stamp::of(path), entries: Texts::new(), others: Texts::new() })
    }

    /// Has the file say `whole`, which has `length` entries and differs by `changes` from what it says now.
    ///
    /// # Errors
    /// It cannot be written: the next time it has to be stored whole.
    pub(crate) fn amend<T: Serialize>(
        &mut self,
        path: &Path,
        whole: &T,
        length: usize,
        changes: impl Into<Changes<K, V, L, W>>,
    ) -> Result<()> {
        let Changes { entries, others } = changes.into();
        if entries.is_empty() && others.is_empty() {
            return Ok(());
        }
        self.entries.add(entries).and(self.others.add(others)).map_err(FileError::context("write", path))?;
        let pays = length >= LARGE && self.entries.0.len() + self.others.0.len() <= length / SHARE;
        let Some(amends) = self.stamp.filter(|_| pays && self.is_at(path)) else {
            return Self::store(path, whole).map(|stored| *self = stored);
        };
        let written = Written { amends, entries: self.entries.all(), others: self.others.all() };
        files::store_volatile(&amendments_of(path), &written)
    }

    /// Whether the file at `path` is still the one that was written.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        self.stamp.is_some() && self.stamp == Stamp::of(path)
    }

    /// Whether it says everything by itself.
    pub(crate) fn is_whole(&self) -> bool {
        self.entries.0.is_empty() && self.others.0.is_empty()
    }
}

/// Where the amendments to a file are.
pub(crate) fn amendments_of(path: &Path) -> PathBuf {
    path.with_extension("amended")
}

/// What has changed of the file at `path`, which had this stamp before it was read.
///
/// # Errors
/// The amendments cannot be read.
pub(crate) fn amendments<K, V>(path: &Path, stamp: Option<Stamp>) -> Result<Vec<Amendment<K, V>>>
where
    Amendment<K, V>: DeserializeOwned,
{
    changes::<K, V, (), ()>(path, stamp).map(|changes| changes.entries)
}

/// The same of a file with two kinds of entries.
///
/// # Errors
/// The amendments cannot be read.
pub(crate) fn changes<K, V, L, W>(path: &Path, stamp: Option<Stamp>) -> Result<Changes<K, V, L, W>>
where
    Amendment<K, V>: DeserializeOwned,
    Amendment<L, W>: DeserializeOwned,
{
    let written: Option<Written<_, _>> = load(&amendments_of(path))?;
    let written = written.filter(|written| Some(written.amends) == stamp);
    let (entries, others) = written.map(|written| (written.entries, written.others)).unwrap_or_default();
    Ok(Changes { entries, others })
}

/// Removes a file with its amendments.
///
/// # Errors
/// One of them cannot be removed.
pub(crate) fn remove(path: &Path) -> Result<()> {
    remove_replaced(&amendments_of(path))?;
    Ok(remove_replaced(path)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(path: &Path) -> Vec<Amendment<usize, bool>> {
        amendments(path, Stamp::of(path)).unwrap()
    }

    #[test]
    fn little_is_amended_and_much_is_written_anew() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("large.json");
        let mut file = Amended::store(&path, &"first").unwrap();
        file.amend(&path, &"second", LARGE, vec![(1, Some(true)), (2, Some(true))]).unwrap();
        file.amend(&path, &"third", LARGE, vec![(1, None)]).unwrap();
        assert_eq!((load(&path).unwrap(), read(&path)), (Some("first".to_owned()), vec![(1, None), (2, Some(true))]));
        file.amend(&path, &"fourth", LARGE, (0..=LARGE / SHARE).map(|key| (key, None)).collect::<Vec<_>>()).unwrap();
        assert_eq!((load(&path).unwrap(), read(&path)), (Some("fourth".to_owned()), vec![]));
        file.amend(&path, &"small", LARGE - 1, vec![(1, None)]).unwrap();
        assert_eq!((load(&path).unwrap(), file.is_whole()), (Some("small".to_owned()), true));
    }

    #[test]
    fn amendments_that_a_kill_has_left_amend_no_other_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("large.json");
        let mut file = Amended::store(&path, &"same").unwrap();
        file.amend(&path, &"other", LARGE, vec![(1, Some(true))]).unwrap();
        let left = std::fs::read(amendments_of(&path)).unwrap();
        Amended::<usize, bool>::store(&path, &"same").unwrap();
        std::fs::write(amendments_of(&path), left).unwrap();
        assert_eq!((read(&path), file.is_at(&path)), (vec![], false));
        remove(&path).unwrap();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
