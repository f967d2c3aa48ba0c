//! Feeds a tree to rustic's archiver. Every error is recorded in the backend, which then refuses the snapshot.

use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;

use jiff::Timestamp;
use rustic_core::{ReadSource, ReadSourceEntry, ReadSourceOpen, RusticResult};

use super::backend::Backend;
use super::node::{timestamp, to_node};
use crate::error::{Context, Error, Result};
use crate::tree::attributes::nanoseconds;
use crate::tree::content::read_up_to;
use crate::tree::inode::Inode;
use crate::tree::path::TreePath;
use crate::tree::stamp::Stamper;
use crate::tree::walk::Walk;
use crate::{Pass, Progress};

#[derive(Clone)]
pub(super) struct Source {
    pub(super) root: PathBuf,
    /// The root's path in the snapshot.
    pub(super) name: PathBuf,
    pub(super) pass: Pass,
    pub(super) started: Timestamp,
    pub(super) backend: Arc<Backend>,
    pub(super) progress: Progress,
}

impl ReadSource for Source {
    type Open = SourceFile;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<SourceFile>>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let source = Arc::new(self.clone());
        let mut state = self.backend.guard(|| Ok((Walk::new(&self.root, self.pass)?, Stamper::new()?))).ok();
        Box::new(std::iter::from_fn(move || {
            let (walk, stamper) = state.as_mut()?;
            source.backend.guard(|| source.next_entry(walk, stamper)).ok()?.map(Ok)
        }))
    }
}

impl Source {
    fn next_entry(
        self: &Arc<Self>,
        walk: &mut Walk,
        stamper: &mut Stamper,
    ) -> Result<Option<ReadSourceEntry<SourceFile>>> {
        self.progress.check_cancelled()?;
        while let Some((path, inode)) = walk.next_entry()? {
            if !inode.status.file_type().is_socket() {
                return self.describe(&path, inode, stamper).map(Some).context("back up", &path);
            }
        }
        Ok(None)
    }

    fn describe(
        self: &Arc<Self>,
        path: &TreePath,
        inode: Inode,
        stamper: &mut Stamper,
    ) -> io::Result<ReadSourceEntry<SourceFile>> {
        let full_path: PathBuf = self.name.iter().chain(path.iter()).collect();
        let mut node = to_node(full_path.file_name().unwrap_or_default(), &inode)?;
        let status = &inode.status;
        if (status.is_file() && self.pass == Pass::Live) || node.meta.links > 1 {
            node.meta.inode = stamper.unique_inode_number(status);
        }
        let mut open = None;
        if status.is_file() {
            let file = inode.open_for_reading()?;
            // rustic skips a file whose stamp equals the parent's, so only a reliable ctime is stored.
            node.meta.ctime = Some(match self.pass {
                // A constant, so that the unchanged directories of a new clone deduplicate.
                Pass::Final => Timestamp::UNIX_EPOCH,
                Pass::Live if stamper.reliable_stamp(&file, status)?.is_none() => self.started,
                Pass::Live => timestamp(nanoseconds(status.ctime(), status.ctime_nsec()))?,
            });
            let inode = Inode { handle: file, status: inode.status };
            open = Some(SourceFile { source: Arc::clone(self), path: path.clone(), inode });
        }
        Ok(ReadSourceEntry { path: full_path, node, open })
    }
}

/// A regular file, open for reading, that rustic may still skip.
pub(super) struct SourceFile {
    source: Arc<Source>,
    path: TreePath,
    inode: Inode,
}

impl ReadSourceOpen for SourceFile {
    type Reader = FileReader;

    fn open(self) -> RusticResult<FileReader> {
        Ok(FileReader { file: self, offset: 0, is_complete: false })
    }
}

/// Reads up to the size that the node states.
pub(super) struct FileReader {
    file: SourceFile,
    offset: u64,
    is_complete: bool,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let SourceFile { source, path, inode } = &self.file;
        let read = || {
            source.progress.check_cancelled()?;
            let wanted = buffer.len().min((inode.status.len() - self.offset) as usize);
            let count = read_up_to(&inode.handle, self.offset, &mut buffer[..wanted]).context("read", path)?;
            self.offset += count as u64;
            source.progress.add_bytes(count as u64);
            self.is_complete = count == 0 && !buffer.is_empty();
            if self.is_complete && source.pass == Pass::Final {
                inode.check_unchanged(path)?;
            }
            Ok(count)
        };
        source.backend.guard(read).map_err(io::Error::other)
    }
}

impl Drop for FileReader {
    fn drop(&mut self) {
        // rustic has met an error of its own, which it only logs.
        if !self.is_complete {
            let path = &*self.file.path;
            self.file.source.backend.fail(Error::new(format!(
                "cannot back up {path:?}: chunking or packing failed; run `restic check` on the repository"
            )));
        }
    }
}
