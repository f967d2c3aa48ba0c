//! The receiving side of a transfer. It updates files in place, so an interrupted pass keeps every block that arrived.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::protocol::{BLOCK_BYTES, Connection, Reply, Request, VERSION, hash_blocks, hashes_length, protocol_error};
use super::state::{Record, RecordList, State, UNCHANGED, UPDATED};
use crate::error::{Context, Error, Result, invalid_data, printable};
use crate::frames::{FrameReader, Spool};
use crate::tree::attributes::Attributes;
use crate::tree::content::{SEGMENT_BYTES, next_segment, read_segment, set_size, write_sparse};
use crate::tree::cursor::Cursor;
use crate::tree::inode::{create_root, sync_file_system};
use crate::tree::mirror::Mirror;
use crate::tree::path::TreePath;
use crate::tree::stamp::Stamper;
use crate::{Pass, Progress};

/// The approximate size of a batch of requests: thousands of files, or the hashes of 256 MiB.
const BATCH_BYTES: usize = 512 << 10;
const REQUEST_OVERHEAD_BYTES: usize = 32;
/// The minimum size of a file whose block hashes are stored. A smaller file is hashed again when needed.
const STORED_HASHES_FILE_BYTES_MIN: u64 = 256 << 10;

/// Makes `target` a copy of the tree that [`send_tree`](crate::send_tree) serves. The copy is durable on return.
///
/// `state_dir` is a directory used only by this transfer, and is created if missing. It records which files were received, so that later
/// calls can skip unchanged files.
///
/// # Errors
/// Fails if the sender fails or the target cannot be written. A lost connection is retryable, and the next call resumes.
pub fn receive_tree(
    target: &Path,
    state_dir: &Path,
    pass: Pass,
    mut input: impl Read + Send,
    mut output: impl Write + Send,
    progress: &Progress,
) -> Result<()> {
    let (state, connection) = (State::open(state_dir)?, Connection::new(&mut input, &mut output));
    let cursor = Cursor::new(create_root(target)?);
    Receiver { connection, state, cursor, stamper: Stamper::new()?, pass, progress }.run(target)
}

/// A file whose content must be compared.
#[derive(Clone, Serialize, Deserialize)]
struct Wanted {
    path: TreePath,
    stores_hashes: bool,
    has_valid_hashes: bool,
}

/// Tracks the receiver's pipelined file requests: those not yet sent, the one being sent, and those still awaiting the sender's reply.
struct Requests {
    unsent: FrameReader<Wanted>,
    /// The file whose hashes are being sent, and the offset of the next segment.
    hashing: Option<(TargetFile, u64)>,
    unanswered: VecDeque<Wanted>,
    is_done: bool,
}

struct Receiver<'a> {
    connection: Connection<'a>,
    state: State,
    cursor: Cursor,
    stamper: Stamper,
    pass: Pass,
    progress: &'a Progress,
}

impl Receiver<'_> {
    fn run(mut self, target: &Path) -> Result<()> {
        self.connection.send(&(VERSION, self.pass))?;
        let unrequested_files = self.receive_list(Mirror::new(create_root(target)?))?;
        let file_requests =
            Requests { unsent: unrequested_files, hashing: None, unanswered: VecDeque::new(), is_done: false };
        let mut updated_records = self.state.create_list(UPDATED)?;
        let result = self.receive_content(file_requests, &mut updated_records);
        // After a lost connection, the next pass can skip the files that are complete.
        if result.as_ref().err().is_none_or(Error::is_retryable) {
            sync_file_system(target)?;
            if device(target)? != device(&self.state.path)? {
                sync_file_system(&self.state.path)?;
            }
            updated_records.publish()?;
        }
        result
    }

    fn next_reply(&mut self) -> Result<Reply> {
        self.progress.check_cancelled()?;
        match self.connection.receive()? {
            Reply::Failed(message) => Err(Error::new(format!("on the source node: {}", printable(&message)))),
            sender_reply => Ok(sender_reply),
        }
    }

    fn receive_list(&mut self, mut target_tree: Mirror) -> Result<FrameReader<Wanted>> {
        let mut unchanged_records = self.state.create_list(UNCHANGED)?;
        let mut needed_files = Spool::new(&self.state.path).context("write to", &self.state.path)?;
        loop {
            match self.next_reply()? {
                Reply::Structure(path, structure) => target_tree.add_structure(&path, structure)?,
                Reply::File { path, size, stamp: source_stamp } => {
                    let target_stamp = self.stamper.stamp(&target_tree.add_file(&path)?.status);
                    match self.state.find_record(&path, target_stamp) {
                        Some(record) if record.source == Some(source_stamp) => unchanged_records.push(&record)?,
                        record => {
                            let has_valid_hashes = record.is_some_and(|record| record.has_hashes);
                            let stores_hashes = has_valid_hashes || size >= STORED_HASHES_FILE_BYTES_MIN;
                            needed_files
                                .push(&Wanted { path, stores_hashes, has_valid_hashes })
                                .context("write to", &self.state.path)?;
                        }
                    }
                }
                Reply::EndOfList => break,
                _ => return Err(protocol_error("the list of files is incomplete")),
            }
        }
        target_tree.finish()?;
        unchanged_records.publish()?;
        self.state.remove_list(UPDATED)?;
        self.state.sync_directory()?;
        needed_files.into_reader().context("write to", &self.state.path)
    }

    fn receive_content(&mut self, mut requests: Requests, updated_records: &mut RecordList) -> Result<()> {
        let mut current_file = None;
        loop {
            match self.next_reply()? {
                Reply::NeedRequests if requests.unanswered.len() <= 1 => self.send_requests(&mut requests)?,
                Reply::Blocks { offset, data } => {
                    let file = self.answered_file(current_file.take(), &mut requests)?;
                    file.write_blocks(offset, &data).context("write", &file.needed.path)?;
                    self.progress.add_bytes(data.len() as u64);
                    current_file = Some(file);
                }
                Reply::EndOfFile { size, attributes, stamp } => {
                    let file = self.answered_file(current_file.take(), &mut requests)?;
                    let target_stamp =
                        self.stamper.stamp(&file.finish(size, &attributes).context("write", &file.needed.path)?);
                    updated_records.push(&Record {
                        path: file.needed.path,
                        source: stamp,
                        target: target_stamp,
                        has_hashes: file.hashes.is_some(),
                    })?;
                }
                // The source file has vanished. The next pass removes its copy.
                Reply::Vanished if self.pass == Pass::Live => {
                    drop(self.answered_file(current_file.take(), &mut requests)?)
                }
                Reply::Done if requests.is_done && requests.unanswered.is_empty() && current_file.is_none() => {
                    return Ok(());
                }
                _ => return Err(protocol_error("a reply is out of order")),
            }
        }
    }

    fn answered_file(&mut self, current_file: Option<TargetFile>, requests: &mut Requests) -> Result<TargetFile> {
        if let Some(file) = current_file {
            return Ok(file);
        }
        let needed_file =
            requests.unanswered.pop_front().ok_or_else(|| protocol_error("a file that was not requested"))?;
        self.open_target(&needed_file).context("open", &needed_file.path)
    }

    fn open_target(&mut self, needed_file: &Wanted) -> io::Result<TargetFile> {
        let inode = self.cursor.open(&needed_file.path)?;
        let hashes = needed_file.stores_hashes.then(|| self.state.open_hashes(&inode)).transpose()?;
        Ok(TargetFile {
            needed: needed_file.clone(),
            file: inode.open_for_writing()?,
            old_size: inode.status.len(),
            hashes,
        })
    }

    fn send_requests(&mut self, requests: &mut Requests) -> Result<()> {
        let (mut batch, mut bytes, mut buffer) = (Vec::new(), 0, Vec::new());
        while bytes < BATCH_BYTES && !requests.is_done {
            self.progress.check_cancelled()?;
            bytes += REQUEST_OVERHEAD_BYTES;
            if let Some((target_file, position)) = requests.hashing.take() {
                let path = &target_file.needed.path;
                if let Some(segment_offset) =
                    next_segment(&target_file.file, position, target_file.old_size).context("read", path)?
                {
                    let hashes = target_file.segment_hashes(segment_offset, &mut buffer).context("hash", path)?;
                    bytes += hashes.len();
                    batch.push(Request::Segment { offset: segment_offset, hashes: hashes.into() });
                    requests.hashing = Some((target_file, segment_offset + SEGMENT_BYTES));
                }
            } else if let Some(needed_file) = requests.unsent.read().context("read", &self.state.path)? {
                let target_file = self.open_target(&needed_file).and_then(TargetFile::discard_invalid_hashes);
                requests.hashing = Some((target_file.context("open", &needed_file.path)?, 0));
                bytes += needed_file.path.as_bytes().len();
                batch.push(Request::File(needed_file.path.clone()));
                requests.unanswered.push_back(needed_file);
            } else {
                batch.push(Request::Done);
                requests.is_done = true;
            }
        }
        self.connection.send(&batch)
    }
}

fn device(path: &Path) -> Result<u64> {
    Ok(rustix::fs::stat(path).context("read", path)?.st_dev)
}

/// An open destination file of a volume transfer, with the file that caches its block hashes, if any.
struct TargetFile {
    needed: Wanted,
    file: File,
    old_size: u64,
    hashes: Option<File>,
}

impl TargetFile {
    fn discard_invalid_hashes(mut self) -> io::Result<Self> {
        if let Some(hash_file) = &self.hashes {
            self.needed.has_valid_hashes &= hash_file.metadata()?.len() == hashes_length(self.old_size);
            if !self.needed.has_valid_hashes {
                set_size(hash_file, 0)?;
            }
        }
        Ok(self)
    }

    fn segment_hashes(&self, offset: u64, buffer: &mut Vec<u8>) -> io::Result<Vec<u8>> {
        if let Some(hash_file) = self.hashes.as_ref().filter(|_| self.needed.has_valid_hashes) {
            let mut hashes = vec![0; hashes_length(SEGMENT_BYTES.min(self.old_size - offset)) as usize];
            hash_file.read_exact_at(&mut hashes, hashes_length(offset))?;
            return Ok(hashes);
        }
        read_segment(&self.file, offset, self.old_size, buffer)?;
        let hashes = hash_blocks(buffer);
        if let Some(hash_file) = &self.hashes {
            hash_file.write_all_at(&hashes, hashes_length(offset))?;
        }
        Ok(hashes)
    }

    fn write_blocks(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if !offset.is_multiple_of(BLOCK_BYTES as u64) || i64::try_from(offset).is_err() {
            return Err(invalid_data("the source node sent an invalid offset"));
        }
        write_sparse(&self.file, offset, data, self.old_size)?;
        self.hashes
            .as_ref()
            .map_or(Ok(()), |hash_file| hash_file.write_all_at(&hash_blocks(data), hashes_length(offset)))
    }

    fn finish(&self, size: u64, attributes: &Attributes) -> io::Result<std::fs::Metadata> {
        set_size(&self.file, size)?;
        if let Some(hash_file) = &self.hashes {
            set_size(hash_file, hashes_length(size))?;
        }
        attributes.apply(&self.file)?;
        self.file.metadata()
    }
}
