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
/// Once more than `1 / DELTA_FRACTION_DIVISOR` of a state file's entries have changed, the whole file is rewritten instead of recording the
/// changes in its delta file.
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
    /// Reads the inode number, size and modification time of the file at `path`. Returns `None` if the file does not exist.
    pub(crate) fn from_path(path: &Path) -> Option<Self> {
        let file_metadata = std::fs::metadata(path).ok()?;
        Some(Self {
            inode: file_metadata.ino(),
            size: file_metadata.size(),
            modified_s: file_metadata.mtime(),
            modified_ns: file_metadata.mtime_nsec(),
        })
    }
}

/// An entry's new value; `None` if it was removed.
pub(crate) type DeltaEntry<K, V> = (K, Option<V>);

/// The entries of a state file that were added, changed or removed. `others` is used only by state files that hold a second collection,
/// with different key and value types.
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

/// Writes a state file and its delta file, and tracks the changes since the last full write. Each state file must have only one writer.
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
    /// Writes the complete `content` to the state file at `path`, and deletes its delta file, if any.
    ///
    /// # Errors
    /// The file cannot be written. Its previous content is then unchanged.
    pub(crate) fn write_full_file<T: Serialize>(path: &Path, content: &T) -> Result<Self> {
        let delta_file = delta_path(path);
        if delta_file.exists() {
            // Rewrite the state file even if its content is unchanged. Its new inode and modification time show readers that the delta file
            // they applied is obsolete.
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

    /// Updates the file to `content`, which has `total_entries` entries and differs from the current content by `changes`.
    ///
    /// # Errors
    /// The file cannot be written; it must then be written in full next time.
    pub(crate) fn write_changes<T: Serialize>(
        &mut self,
        path: &Path,
        content: &T,
        total_entries: usize,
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
        let is_delta_worthwhile = total_entries >= DELTA_ENTRIES_MIN
            && self.entries.0.len() + self.others.0.len() <= total_entries / DELTA_FRACTION_DIVISOR;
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

    /// Whether no changes have been written to the delta file since the state file was last written in full.
    pub(crate) fn has_no_delta(&self) -> bool {
        self.entries.0.is_empty() && self.others.0.is_empty()
    }
}

/// Returns the path of the delta file that holds the incremental changes to the state file at `path`.
pub(crate) fn delta_path(path: &Path) -> PathBuf {
    path.with_extension("amended")
}

/// Reads the incremental changes to the state file at `path` from its delta file. `stamp` identifies the version of the state file that the
/// caller read, and must have been taken before that read.
///
/// # Errors
/// The delta file cannot be read.
pub(crate) fn read_delta_entries<K, V>(path: &Path, stamp: Option<FileStamp>) -> Result<Vec<DeltaEntry<K, V>>>
where
    DeltaEntry<K, V>: DeserializeOwned,
{
    read_delta::<K, V, (), ()>(path, stamp).map(|changes| changes.entries)
}

/// Reads the incremental changes to a state file like `read_delta_entries`, for a file that holds two collections with different key and
/// value types.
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
    let (primary_entries, secondary_entries) =
        delta_file.map(|delta_file| (delta_file.entries, delta_file.others)).unwrap_or_default();
    Ok(Changes { entries: primary_entries, others: secondary_entries })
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
    fn delta_writer_stores_few_changes_separately_and_rewrites_state_file_for_many() {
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
    fn leftover_incremental_changes_are_ignored_after_state_file_is_rewritten() {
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
