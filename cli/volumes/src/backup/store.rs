//! The storage of a repository: named objects in restic's layout.

use std::ops::Range;

use bytes::Bytes;
use rustic_core::{FileType, Id};

use crate::error::{Error, Result};

/// The name of the object that makes a store a repository.
pub(super) const CONFIG: &str = "config";

/// Writes are atomic and durable.
pub(super) trait Store: Send + Sync {
    /// The repository's URL, for messages.
    fn url(&self) -> &str;

    /// Creates the bucket or the directories, if they are missing.
    fn create(&self) -> Result<()>;

    /// The IDs and sizes of the objects of one type.
    fn list(&self, kind: FileType) -> Result<Vec<(Id, u32)>>;

    /// `None` if the object is missing. A range is cut off at the object's end.
    fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>>;

    /// Writes the concatenation of `parts`. An existing [`CONFIG`] is left as it is.
    fn write(&self, name: &str, parts: &[Bytes]) -> Result<()>;

    /// Succeeds if the object is missing.
    fn remove(&self, name: &str) -> Result<()>;

    /// Removes what killed writers have left behind.
    fn remove_abandoned_writes(&self) -> Result<()> {
        Ok(())
    }

    fn damaged(&self, reason: &str) -> Error {
        Error::new(format!(
            "the backup repository {} is damaged: {reason}; examine it with `restic check --read-data`",
            self.url()
        ))
    }
}

pub(super) fn object_name(kind: FileType, id: &Id) -> String {
    let hex = id.to_hex();
    match kind {
        FileType::Config => CONFIG.to_owned(),
        FileType::Pack => format!("data/{}/{}", &hex.as_str()[..2], hex.as_str()),
        _ => format!("{}/{}", kind.dirname(), hex.as_str()),
    }
}

/// An entry of a listing; `None` for a file that is no part of the repository.
pub(super) fn listed_object(name: &str, size: u64) -> Option<(Id, u32)> {
    Some((name.rsplit('/').next()?.parse().ok()?, size.try_into().unwrap_or(u32::MAX)))
}
