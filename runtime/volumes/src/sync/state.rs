//! The state directory of an incremental volume copy, which records the files that earlier passes copied. It is only a cache: if any of it
//! is lost, the next pass is slower but still correct.
//!
//! | file | content |
//! |---|---|
//! | `unchanged`, `updated` | the records of the files that the last pass skipped and wrote, each in walk order |
//! | `DEVICE-INODE.hashes` | the block hashes of a large target file; valid only while the file's record in those lists marks them valid |
//! | `DEVICE-INODE.fingerprints` | the block fingerprints of a local copy; valid only while the stamp in the header matches the copy |
//!
//! The record that marks a file as copied is deleted before the destination file is modified, and is written again only once the file is
//! complete. An interrupted copy is therefore never mistaken for a finished one.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{Context, Error, Result};
use crate::frames::{FrameReader, write_frame};
use crate::tree::inode::{Inode, if_present, open_root};
use crate::tree::path::TreePath;
use crate::tree::stamp::Stamp;

pub(super) const UNCHANGED: &str = "unchanged";
pub(super) const UPDATED: &str = "updated";

/// Records that the file at `path` was copied, with the metadata stamps of the source and the destination at that time. A later pass skips
/// the file if both stamps are unchanged.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) path: TreePath,
    pub(super) source: Option<Stamp>,
    pub(super) target: Stamp,
    pub(super) has_hashes: bool,
}

/// The locked state directory.
pub(super) struct State {
    pub(super) path: PathBuf,
    directory: File,
    /// Readers for the lists of copied files that the previous copy pass wrote, each paired with its next unconsumed record.
    previous: Vec<(Option<Record>, FrameReader<Record>)>,
}

impl State {
    pub(super) fn open(path: &Path) -> Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path).context("create", path)?;
        let directory = open_root(path)?;
        match directory.try_lock() {
            Err(TryLockError::WouldBlock) => {
                return Err(Error::retryable("another copy of this volume is still running"));
            }
            result => result.context("lock", path)?,
        }
        let mut previous_lists = Vec::new();
        for list_path in [path.join(UNCHANGED), path.join(UPDATED)] {
            if let Some(mut reader) =
                if_present(File::open(&list_path)).context("open", &list_path)?.map(FrameReader::new)
            {
                previous_lists.push((reader.read().ok().flatten(), reader));
            }
        }
        Ok(Self { path: path.to_owned(), directory, previous: previous_lists })
    }

    /// Finds a file's record from the previous sync pass, if the target file still has `target_stamp`. Must be called with ascending paths.
    /// A damaged record list ends early.
    pub(super) fn find_record(&mut self, path: &TreePath, target_stamp: Stamp) -> Option<Record> {
        for (next_record, reader) in &mut self.previous {
            while let Some(record) = next_record.take_if(|record| record.path <= *path) {
                *next_record = reader.read().ok().flatten();
                if record.path == *path && record.target == target_stamp {
                    return Some(record);
                }
            }
        }
        None
    }

    pub(super) fn create_list(&self, name: &str) -> Result<RecordList> {
        let path = self.path.join(name).with_extension("new");
        Ok(RecordList { output: BufWriter::new(File::create(&path).context("create", &path)?), path })
    }

    pub(super) fn remove_list(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        if_present(fs::remove_file(&path)).map(drop).context("remove", &path)
    }

    pub(super) fn sync_directory(&self) -> Result<()> {
        self.directory.sync_all().context("flush", &self.path)
    }

    pub(super) fn open_hashes(&self, target: &Inode) -> std::io::Result<File> {
        self.open_for_target(target, "hashes")
    }

    pub(super) fn open_fingerprints(&self, target: &Inode) -> std::io::Result<File> {
        self.open_for_target(target, "fingerprints")
    }

    fn open_for_target(&self, target: &Inode, extension: &str) -> std::io::Result<File> {
        let (device, inode) = target.id();
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.path.join(format!("{device}-{inode}.{extension}")))
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // Unlock explicitly. Closing would not release the lock while a child that another thread has forked shares the descriptor.
        let _ = self.directory.unlock();
    }
}

/// A list of records of copied files that is being written under a temporary name.
pub(super) struct RecordList {
    path: PathBuf,
    output: BufWriter<File>,
}

impl RecordList {
    pub(super) fn push(&mut self, record: &Record) -> Result<()> {
        write_frame(&mut self.output, record).context("write", &self.path)
    }

    pub(super) fn publish(mut self) -> Result<()> {
        self.output
            .flush()
            .and_then(|()| fs::rename(&self.path, self.path.with_extension("")))
            .context("write", &self.path)
    }
}
