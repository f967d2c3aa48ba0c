//! The storage of a repository: named objects in restic's layout.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use jiff::Timestamp;
use rustic_core::{FileType, Id};

use crate::error::{Error, Result};

/// The name of restic's config file. Its presence shows that a directory or bucket is an initialized backup repository.
pub(super) const CONFIG: &str = "config";
/// The directory of restic's locks, for which `rustic_core` has no file type.
pub(super) const LOCKS: &str = "locks";
/// The maximum object size, because offsets in a repository are 32-bit values.
pub(super) const OBJECT_BYTES_MAX: u64 = u32::MAX as u64;

/// An object in a listing of the repository's storage.
#[derive(Clone, Copy, Default)]
pub(super) struct Object {
    pub(super) id: Id,
    pub(super) size: u64,
    /// The modification time, according to the store's clock.
    pub(super) modified: Option<Timestamp>,
    /// Whether the object is in a storage class that cannot be read directly.
    pub(super) is_archived: bool,
}

/// The object storage of a repository. Writes are atomic and durable.
pub(super) trait Store: Send + Sync {
    /// The repository's URL, for messages.
    fn url(&self) -> &str;

    /// Creates the bucket or the directories, if they are missing.
    fn create(&self) -> Result<()>;

    /// The objects in one of the repository's top directories.
    fn list_in(&self, directory: &str) -> Result<Vec<Object>>;

    fn list(&self, kind: FileType) -> Result<Vec<Object>> {
        self.list_in(kind.dirname())
    }

    fn list_ids(&self, kind: FileType) -> Result<BTreeSet<Id>> {
        Ok(self.list(kind)?.iter().map(|object| object.id).collect())
    }

    /// The current time of the store's clock, which sets the objects' modification times.
    fn now(&self) -> Result<Timestamp>;

    /// Reads an object, or returns `None` if it is missing. A range is cut off at the object's end.
    fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>>;

    /// Writes an object. If [`CONFIG`] already exists, this leaves it unchanged and succeeds.
    fn write(&self, name: &str, data: &Bytes) -> Result<()>;

    /// Removes an object. Also succeeds if it is already missing.
    fn remove(&self, name: &str) -> Result<()>;

    /// Removes the incomplete writes of killed processes.
    fn remove_abandoned_writes(&self) -> Result<()> {
        Ok(())
    }

    /// Sets aside or releases the space that locks and index files need to free a full store. A failure only leaves it without a reserve.
    fn set_reserve(&self, _is_kept: bool) {}

    /// The error for damage that prevents unlocking the repository, which no check can repair.
    fn cannot_unlock(&self, reason: &str) -> Error {
        Error::new(format!(
            "the backup repository {} is damaged: {reason}; put back `config` and `keys` from a copy or an earlier version, or use a new repository",
            self.url()
        ))
    }

    fn damaged(&self, reason: &str) -> Error {
        Error::new(format!(
            "the backup repository {} is damaged: {reason}; examine it with `skep backup check --read-data`",
            self.url()
        ))
    }
}

pub(super) fn object_name(kind: FileType, id: &Id) -> String {
    if kind == FileType::Config { CONFIG.to_owned() } else { name_in(kind.dirname(), id) }
}

pub(super) fn lock_name(id: &Id) -> String {
    name_in(LOCKS, id)
}

fn name_in(directory: &str, id: &Id) -> String {
    let hex = to_hex(id);
    if directory == FileType::Pack.dirname() {
        format!("{directory}/{hex:.2}/{hex}")
    } else {
        format!("{directory}/{hex}")
    }
}

/// Parses the ID in an object's name. Returns `None` for a file that is not part of this repository, such as one of another repository
/// nested below it.
pub(super) fn parse_object_name(directory: &str, name: &str) -> Option<Id> {
    name.rsplit('/').next()?.parse().ok().filter(|id| name_in(directory, id) == name)
}

pub(super) fn to_hex(object_id: &Id) -> String {
    object_id.to_hex().as_str().to_owned()
}
