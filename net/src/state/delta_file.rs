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

/// A state file with fewer entries than this gets no delta file and is always rewritten in full, which is cheap.
const DELTA_ENTRIES_MIN: usize = 256;
/// The base file is rewritten once more than one in this many entries has changed.
const DELTA_FRACTION_DIVISOR: usize = 8;

/// Distinguishes a file from earlier ones of the same name: replacing by rename changes the inode, and size and mtime
/// guard against inode reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileStamp {
    inode: u64,
    size: u64,
    modified_s: i64,
    modified_ns: i64,
}

impl FileStamp {
    /// The stamp of the file at `path`; `None` if there is no such file.
    pub(crate) fn from_path(path: &Path) -> Option<Self> {
        let file = std::fs::metadata(path).ok()?;
        Some(Self { inode: file.ino(), size: file.size(), modified_s: file.mtime(), modified_ns: file.mtime_nsec() })
    }
}

/// An entry's new value; `None` if it was removed.
pub(crate) type DeltaEntry<K, V> = (K, Option<V>);

/// The changed entries of a file; `others` is for files with a second kind of entry.
#[derive(Debug, Clone)]
pub(crate) struct Changes<K, V, L = (), W = ()> {
    pub(crate) entries: Vec<DeltaEntry<K, V>>,
    pub(crate) others: Vec<DeltaEntry<L, W>>,
}

impl<K, V> From<Vec<DeltaEntry<K, V>>> for Changes<K, V> {
    fn from(entries: Vec<DeltaEntry<K, V>>) -> Self {
        Self { entries, others: Vec::new() }
    }
}

/// The content of a delta file.
#[derive(Serialize, Deserialize)]
struct DeltaFile<E, O> {
    amends: FileStamp,
    entries: Vec<E>,
    #[serde(default = "Vec::new")]
    others: Vec<O>,
}

/// The state of a file's single writer.
#[derive(Debug)]
pub(crate) struct DeltaWriter<K, V, L = (), W = ()> {
    stamp: Option<FileStamp>,
    entries: SerializedEntries<K, V>,
    others: SerializedEntries<L, W>,
}

/// Serialized delta entries, cached because all of them are written on every change.
#[derive(Debug)]
struct SerializedEntries<K, V>(BTreeMap<K, Box<RawValue>>, PhantomData<V>);

impl<K: Ord + Serialize, V: Serialize> SerializedEntries<K, V> {
    fn new() -> Self {
        Self(BTreeMap::new(), PhantomData)
    }

    fn serialize_and_insert(&mut self, deltas: Vec<DeltaEntry<K, V>>) -> io::Result<()> {
        for delta in deltas {
            let text = to_raw_value(&delta)?;
            self.0.insert(delta.0, text);
        }
        Ok(())
    }

    fn raw_values(&self) -> Vec<&RawValue> {
        self.0.values().map(AsRef::as_ref).collect()
    }
}

impl<K: Ord + Serialize, V: Serialize, L: Ord + Serialize, W: Serialize> DeltaWriter<K, V, L, W> {
    /// Writes the full file.
    ///
    /// # Errors
    /// The file cannot be written. Its previous content is then unchanged.
    pub(crate) fn write_full_file<T: Serialize>(path: &Path, content: &T) -> Result<Self> {
        let delta_file = delta_path(path);
        if delta_file.exists() {
            // Rewrite even if the content is the same: readers of the delta must notice that it no longer applies.
            files::store_volatile(path, content)?;
            remove_replaced(&delta_file)?;
        } else {
            files::store_if_changed(path, content)?;
        }
        Ok(Self {
            stamp: FileStamp::from_path(path),
            entries: SerializedEntries::new(),
            others: SerializedEntries::new(),
        })
    }

    /// Updates the file to `content`, which has `length` entries and differs from the current content by `changes`.
    ///
    /// # Errors
    /// The file cannot be written; it must then be written in full next time.
    pub(crate) fn write_changes<T: Serialize>(
        &mut self,
        path: &Path,
        content: &T,
        length: usize,
        changes: impl Into<Changes<K, V, L, W>>,
    ) -> Result<()> {
        let Changes { entries, others: secondary_entries } = changes.into();
        if entries.is_empty() && secondary_entries.is_empty() {
            return Ok(());
        }
        self.entries
            .serialize_and_insert(entries)
            .and(self.others.serialize_and_insert(secondary_entries))
            .map_err(FileError::context("write", path))?;
        let is_delta_worthwhile = length >= DELTA_ENTRIES_MIN
            && self.entries.0.len() + self.others.0.len() <= length / DELTA_FRACTION_DIVISOR;
        let Some(base_stamp) = self.stamp.filter(|_| is_delta_worthwhile && self.is_file_unchanged(path)) else {
            return Self::write_full_file(path, content).map(|new_writer| *self = new_writer);
        };
        let delta_file =
            DeltaFile { amends: base_stamp, entries: self.entries.raw_values(), others: self.others.raw_values() };
        files::store_volatile(&delta_path(path), &delta_file)
    }

    /// Whether the file at `path` is still the one that was written.
    pub(crate) fn is_file_unchanged(&self, path: &Path) -> bool {
        self.stamp.is_some() && self.stamp == FileStamp::from_path(path)
    }

    /// Whether the base file is complete without a delta.
    pub(crate) fn has_no_delta(&self) -> bool {
        self.entries.0.is_empty() && self.others.0.is_empty()
    }
}

/// The path of a file's delta.
pub(crate) fn delta_path(path: &Path) -> PathBuf {
    path.with_extension("amended")
}

/// Reads the delta of the file at `path`, which had this stamp before it was read.
///
/// # Errors
/// The delta file cannot be read.
pub(crate) fn read_delta_entries<K, V>(path: &Path, stamp: Option<FileStamp>) -> Result<Vec<DeltaEntry<K, V>>>
where
    DeltaEntry<K, V>: DeserializeOwned,
{
    read_delta::<K, V, (), ()>(path, stamp).map(|changes| changes.entries)
}

/// Like `read_delta_entries`, for a file with two kinds of entries.
///
/// # Errors
/// The delta file cannot be read.
pub(crate) fn read_delta<K, V, L, W>(path: &Path, stamp: Option<FileStamp>) -> Result<Changes<K, V, L, W>>
where
    DeltaEntry<K, V>: DeserializeOwned,
    DeltaEntry<L, W>: DeserializeOwned,
{
    let delta_file: Option<DeltaFile<_, _>> = load(&delta_path(path))?;
    let delta_file = delta_file.filter(|delta_file| Some(delta_file.amends) == stamp);
    let (entries, secondary_entries) =
        delta_file.map(|delta_file| (delta_file.entries, delta_file.others)).unwrap_or_default();
    Ok(Changes { entries, others: secondary_entries })
}

/// Removes a file and its delta file.
///
/// # Errors
/// The file or its delta cannot be removed.
pub(crate) fn remove_file_and_delta(path: &Path) -> Result<()> {
    remove_replaced(&delta_path(path))?;
    Ok(remove_replaced(path)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(path: &Path) -> Vec<DeltaEntry<usize, bool>> {
        read_delta_entries(path, FileStamp::from_path(path)).unwrap()
    }

    #[test]
    fn small_changes_go_to_delta_file_and_large_ones_rewrite_full_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("large.json");
        let mut file = DeltaWriter::write_full_file(&path, &"first").unwrap();
        file.write_changes(&path, &"second", DELTA_ENTRIES_MIN, vec![(1, Some(true)), (2, Some(true))]).unwrap();
        file.write_changes(&path, &"third", DELTA_ENTRIES_MIN, vec![(1, None)]).unwrap();
        assert_eq!((load(&path).unwrap(), read(&path)), (Some("first".to_owned()), vec![(1, None), (2, Some(true))]));
        file.write_changes(
            &path,
            &"fourth",
            DELTA_ENTRIES_MIN,
            (0..=DELTA_ENTRIES_MIN / DELTA_FRACTION_DIVISOR).map(|key| (key, None)).collect::<Vec<_>>(),
        )
        .unwrap();
        assert_eq!((load(&path).unwrap(), read(&path)), (Some("fourth".to_owned()), vec![]));
        file.write_changes(&path, &"small", DELTA_ENTRIES_MIN - 1, vec![(1, None)]).unwrap();
        assert_eq!((load(&path).unwrap(), file.has_no_delta()), (Some("small".to_owned()), true));
    }

    #[test]
    fn stale_delta_file_is_not_applied_to_rewritten_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("large.json");
        let mut file = DeltaWriter::write_full_file(&path, &"same").unwrap();
        file.write_changes(&path, &"other", DELTA_ENTRIES_MIN, vec![(1, Some(true))]).unwrap();
        let stale_delta = std::fs::read(delta_path(&path)).unwrap();
        DeltaWriter::<usize, bool>::write_full_file(&path, &"same").unwrap();
        std::fs::write(delta_path(&path), stale_delta).unwrap();
        assert_eq!((read(&path), file.is_file_unchanged(&path)), (vec![], false));
        remove_file_and_delta(&path).unwrap();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
