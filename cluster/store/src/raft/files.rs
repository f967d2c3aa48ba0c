//! The file system abstraction for Raft's files, injected like the clock and the RNG. The simulated one can be slow,
//! fail, fill up, and lose unsynced data in a crash.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use skep_cluster_model::env::{Work, spawn_with_result_channel};
use skep_common::files::{self, Durability, FileError};

use super::RaftError;
use super::thread::WorkerThread;

/// File operations. All of them block, except [`FileSystem::begin`].
pub trait FileSystem: Debug + Send + Sync + 'static {
    /// Runs `blocking_job` outside the async threads, to completion even if the caller stops waiting.
    fn begin(&self, blocking_job: Work);

    /// Like `begin`, but for short, latency-critical work, which runs in order and does not queue behind other blocking work.
    fn begin_in_turn(&self, work: Work) {
        self.begin(work);
    }

    /// Creates a directory and its parents.
    ///
    /// # Errors
    /// If the directory cannot be created.
    fn make_directory(&self, path: &Path) -> io::Result<()>;

    /// Lists a directory.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;

    /// Makes the renames, links and removals in a directory durable.
    ///
    /// # Errors
    /// If the directory cannot be synced.
    fn sync_directory(&self, path: &Path) -> Result<(), FileError>;

    /// Reads a whole file.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Replaces a file that only its owner may read, so that a crash leaves either the old or the new one; it is on the disk
    /// when this returns.
    ///
    /// # Errors
    /// If the file cannot be created, written, synced or renamed. The old file then remains.
    fn replace(&self, path: &Path, content: &[u8]) -> Result<(), FileError>;

    /// Opens a file for writing. With `recreate`, creates or truncates it.
    ///
    /// # Errors
    /// If the file cannot be created or opened.
    fn open(&self, path: &Path, recreate: bool) -> io::Result<Box<dyn OpenFile>>;

    /// Renames a file, replacing any file at `to`.
    ///
    /// # Errors
    /// If the file cannot be renamed.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Creates a hard link at `link_path`, which must not exist.
    ///
    /// # Errors
    /// If the link cannot be created.
    fn link(&self, path: &Path, link_path: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// If the file cannot be removed.
    fn remove(&self, path: &Path) -> io::Result<()>;
}

/// A file that is written to in place.
pub trait OpenFile: Debug + Send + Sync {
    /// Returns the file's length.
    ///
    /// # Errors
    /// If the length cannot be determined.
    fn length(&self) -> io::Result<u64>;

    /// Truncates the file or extends it with zeros.
    ///
    /// # Errors
    /// If the file cannot be resized.
    fn set_length(&self, length: u64) -> io::Result<()>;

    /// Writes as much as fits; returns the number of bytes written.
    ///
    /// # Errors
    /// If nothing can be written.
    fn write_some(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;

    /// Writes the whole buffer to the file.
    ///
    /// # Errors
    /// If the write fails. Part of the buffer may have been written.
    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Returns when everything is on the disk.
    ///
    /// # Errors
    /// If durability cannot be confirmed.
    fn sync(&self) -> io::Result<()>;
}

/// The host's real file system.
#[derive(Debug, Default)]
pub struct SystemFiles {
    thread: OnceLock<Option<WorkerThread>>,
}

impl FileSystem for SystemFiles {
    fn begin(&self, blocking_job: Work) {
        drop(tokio::task::spawn_blocking(blocking_job));
    }

    fn begin_in_turn(&self, work: Work) {
        let start_thread = || {
            WorkerThread::start("raft-log")
                .inspect_err(|error| tracing::warn!(%error, "cannot start the raft log thread"))
                .ok()
        };
        match self.thread.get_or_init(start_thread) {
            Some(thread) => thread.submit(work),
            None => self.begin(work),
        }
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn sync_directory(&self, path: &Path) -> Result<(), FileError> {
        files::sync_directory(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn replace(&self, path: &Path, content: &[u8]) -> Result<(), FileError> {
        files::replace(path, content, 0o600, Durability::Durable)
    }

    fn open(&self, path: &Path, recreate: bool) -> io::Result<Box<dyn OpenFile>> {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(recreate).truncate(recreate).mode(0o600);
        Ok(Box::new(options.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link(&self, path: &Path, link_path: &Path) -> io::Result<()> {
        fs::hard_link(path, link_path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }
}

impl OpenFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn write_some(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.write_at(bytes, offset)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

/// Runs `work` with [`FileSystem::begin`] and returns its result.
///
/// # Errors
/// If `work` did not run to completion.
pub(super) async fn run_blocking<T: Send + 'static>(
    files: &dyn FileSystem,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    spawn_with_result_channel(work, |work| files.begin(work)).await.map_err(io::Error::other)
}

/// Runs the blocking closure `work` in order with other Raft log I/O, using [`FileSystem::begin_in_turn`], and waits for its result.
///
/// # Errors
/// If `work` did not run to completion.
pub(super) async fn run_on_log_thread<T: Send + 'static>(
    files: &dyn FileSystem,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    spawn_with_result_channel(work, |work| files.begin_in_turn(work)).await.map_err(io::Error::other)
}

impl From<FileError> for RaftError {
    fn from(FileError { action, path, source }: FileError) -> Self {
        Self::File { action, path, source }
    }
}

/// Preserves the error kind, so that a full disk is still recognized.
impl From<RaftError> for std::io::Error {
    fn from(error: RaftError) -> Self {
        match &error {
            RaftError::File { source, .. } => Self::new(source.kind(), error),
            _ => Self::other(error),
        }
    }
}

/// Adds the operation and path to an I/O error.
pub(super) fn file_error<'a>(
    action: &'static str,
    path: &'a Path,
) -> impl FnOnce(std::io::Error) -> RaftError + use<'a> {
    move |source| RaftError::File { action, path: path.to_owned(), source }
}
