//! Delta files: changes to a large, slowly changing file are written to a small file next to it.
//!
//! Used for the node's record and for overlay DNS names, where one more backend changes a ten-thousandth of the file.
//! Invariants: a delta identifies the exact base file it applies to, so one left next to a newer base by a kill is
//! ignored; and a delta is cumulative, so a reader that has the base only rereads the delta.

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

/// A file with fewer entries is always rewritten in full, which is cheap.
const LARGE: usize = 256;
/// The base file is rewritten once more than one in this many entries has changed.
const SHARE: usize = 8;

/// Distinguishes a file from earlier ones of the same name: replacing by rename changes the inode, and size and mtime
/// guard against inode reuse.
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

/// An entry's new value; `None` if it was removed.
pub(crate) type Amendment<K, V> = (K, Option<V>);

/// The changed entries of a file; `others` is for files with a second kind of entry.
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

/// The content of a delta file.
#[derive(Serialize, Deserialize)]
struct Written<E, O> {
    amends: Stamp,
    entries: Vec<E>,
    #[serde(default = "Vec::new")]
    others: Vec<O>,
}

/// The state of a file's single writer.
#[derive(Debug)]
pub(crate) struct Amended<K, V, L = (), W = ()> {
    stamp: Option<Stamp>,
    entries: Texts<K, V>,
    others: Texts<L, W>,
}

/// Serialized delta entries, cached because all of them are written on every change.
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
    /// The file cannot be written. Its previous content is then unchanged.
    pub(crate) fn store<T: Serialize>(path: &Path, whole: &T) -> Result<Self> {
        let amendments = amendments_of(path);
        if amendments.exists() {
            // Rewrite even if the content is the same: readers of the delta must notice that it no longer applies.
            files::store_volatile(path, whole)?;
            remove_replaced(&amendments)?;
        } else {
            files::store_news(path, whole)?;
        }
        Ok(Self { stamp: Stamp::of(path), entries: Texts::new(), others: Texts::new() })
    }

    /// Updates the file to `whole`, which has `length` entries and differs from the current content by `changes`.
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

    /// Whether the base file is complete without a delta.
    pub(crate) fn is_whole(&self) -> bool {
        self.entries.0.is_empty() && self.others.0.is_empty()
    }
}

/// The path of a file's delta.
pub(crate) fn amendments_of(path: &Path) -> PathBuf {
    path.with_extension("amended")
}

/// Reads the delta of the file at `path`, which had this stamp before it was read.
///
/// # Errors
/// The amendments cannot be read.
pub(crate) fn amendments<K, V>(path: &Path, stamp: Option<Stamp>) -> Result<Vec<Amendment<K, V>>>
where
    Amendment<K, V>: DeserializeOwned,
{
    changes::<K, V, (), ()>(path, stamp).map(|changes| changes.entries)
}

/// The same for a file with two kinds of entries.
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
