//! Wrappers of `skep_common`'s file helpers that return this crate's [`Error`].

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_common::files::{self as common, FileError, LoadError};
pub(crate) use skep_common::files::{Durability, FileLock};

use crate::error::{Error, Result};

impl From<FileError> for Error {
    fn from(FileError { action, path, source }: FileError) -> Self {
        Self::File { action, path, source }
    }
}

impl From<LoadError> for Error {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::File(error) => error.into(),
            LoadError::Damaged { path, source } => Self::Damaged { path, source },
        }
    }
}

/// Creates a directory and its parents, readable by root only.
pub(crate) fn make_directory(path: &Path) -> Result<()> {
    Ok(common::make_directory(path)?)
}

/// Creates a world-readable directory and its parents, regardless of the umask.
pub(crate) fn make_world_readable_directory(path: &Path) -> Result<()> {
    Ok(common::make_directory_for_all(path)?)
}

/// Durably replaces `path` with `value` as JSON.
pub(crate) fn store_json<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    Ok(common::store(path, value, Durability::Durable)?)
}

/// As [`store_json`], but without fsync: for data that a reboot invalidates or that is rewritten soon.
pub(crate) fn store_json_without_sync<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    Ok(common::store(path, value, Durability::Volatile)?)
}

/// Like [`store_json`], but works on a full disk: for data that cannot be obtained again.
pub(crate) fn store_json_with_reserve<T: Serialize>(path: &Path, value: &T, durability: Durability) -> Result<()> {
    Ok(common::store_with_reserve(path, value, durability)?)
}

/// Durably replaces `path` with `text`.
pub(crate) fn replace_file(path: &Path, text: &[u8], mode: u32) -> Result<()> {
    Ok(common::replace(path, text, mode, Durability::Durable)?)
}

/// Like [`replace_file`], but not durable across a power failure.
pub(crate) fn replace_file_without_sync(path: &Path, text: &[u8], mode: u32) -> Result<()> {
    Ok(common::replace(path, text, mode, Durability::Volatile)?)
}

/// Reads `path`; `None` when there is no such file.
pub(crate) fn load_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    Ok(common::load(path)?)
}

/// Removes a directory tree; a missing one is not an error.
pub(crate) fn remove_tree(path: &Path) -> Result<()> {
    Ok(common::remove_tree(path)?)
}

/// Removes an atomically replaced file, and any temporary file left by a killed writer.
pub(crate) fn remove_file_and_temporary(path: &Path) -> Result<()> {
    Ok(common::remove_replaced(path)?)
}

/// Removes a file; a missing one is not an error.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    Ok(common::remove_file(path)?)
}

/// Opens a socket relative to a directory, because the full path may be too long for a socket address.
pub(crate) fn open_socket<T>(
    directory: &Path,
    name: &str,
    open: impl FnOnce(String) -> io::Result<T>,
) -> io::Result<T> {
    let directory = File::open(directory)?;
    open(format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()))
}
