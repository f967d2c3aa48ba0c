//! Crash-safe files: locked with flock(2) and replaced atomically by rename(2), so they survive a kill at any
//! instruction.
//!
//! Without a daemon every command is a concurrent writer, so all state goes through here. Invariants: a file is replaced, never edited; a
//! temporary file has one fixed name next to its target, so the next writer overwrites a killed writer's leftover; modes are exactly as the
//! caller specifies, regardless of the umask.

mod cache;
mod json;
mod list;
mod lock;
mod mounts;
mod remove;
mod replace;
mod size;
mod tree;

use std::io;
use std::path::{Path, PathBuf};

pub use cache::Cache;
pub use json::{load, load_all, store, store_if_changed, store_with_reserve};
pub use list::files_with_extension;
pub use lock::FileLock;
pub use mounts::{
    MountEntry, THIS_THREAD, mount_id, mounts_in_tree, open_unless_mounted, read_mount_table, unescape_mount_path,
};
pub use remove::{check_no_mounts_at, remove_tree, remove_tree_at};
pub use replace::{Durability, replace, replace_by, replace_with_reserve, reserve, sync_directory};
pub use size::{DirectorySize, directory_size};
pub use tree::{is_on_own_disk, is_own, make_directory, make_directory_for_all, remove_file, remove_replaced};

/// A failed operation on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}{}", remedy(source), path = path.display())]
pub struct FileError {
    /// The attempted action, as in "cannot … PATH".
    pub action: &'static str,
    /// The affected path.
    pub path: PathBuf,
    /// The underlying I/O error.
    #[source]
    pub source: io::Error,
}

impl FileError {
    /// Adds the action and path to an I/O error.
    pub fn context(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self { action, path, source }
    }

    /// Whether the operation failed because something on the path does not exist.
    pub fn is_not_found(&self) -> bool {
        self.source.kind() == io::ErrorKind::NotFound
    }
}

/// Advice for a full disk, to append after the file name; nothing for other errors.
pub fn remedy(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => " (the disk is full: free some space)",
        _ => "",
    }
}

/// Why a file could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file could not be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file's content is invalid.
    #[error("damaged file {path}", path = path.display())]
    Damaged {
        /// The file's path.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
}

/// The directory a file is in; the working directory for a bare name.
fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}
