//! The sending side of a transfer. It keeps no state between passes.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use serde_bytes::ByteBuf;

use super::protocol::{BLOCK_BYTES, Connection, HASH_BYTES, Reply, Request, VERSION, hash_blocks, protocol_error};
use crate::error::{Context, Error, Result};
use crate::tree::attributes::Attributes;
use crate::tree::content::{SEGMENT_BYTES, next_segment, read_segment, select_runs};
use crate::tree::cursor::Cursor;
use crate::tree::inode::{Inode, if_present, open_root};
use crate::tree::path::TreePath;
use crate::tree::stamp::Stamper;
use crate::tree::walk::Walk;
use crate::{Pass, Progress};

/// Sends the directory tree `source` to a peer that is running [`receive_tree`](crate::receive_tree). Success here does not mean that the
/// copy is complete; only the receiver's result shows that.
///
/// # Errors
/// Fails if the source cannot be read, which is also reported to the receiver, or if the connection is lost.
pub fn send_tree(
    source: &Path,
    mut input: impl Read + Send,
    mut output: impl Write + Send,
    progress: &Progress,
) -> Result<()> {
    let connection = Connection::new(&mut input, &mut output);
    let mut sender = Sender { connection, requests: VecDeque::new(), buffer: Vec::new(), progress };
    sender.run(source).inspect_err(|error| {
        if !error.is_retryable() {
            // Report the error to the receiving node. A failure to send it can be ignored, because the receiver then fails with a lost
            // connection.
            let _ = sender.connection.send(&Reply::Failed(error.to_string()));
        }
    })
}

struct Sender<'a> {
    connection: Connection<'a>,
    requests: VecDeque<Request>,
    buffer: Vec<u8>,
    progress: &'a Progress,
}

impl Sender<'_> {
    fn run(&mut self, source: &Path) -> Result<()> {
        let (version, pass): (u32, Pass) = self.connection.receive()?;
        if version != VERSION {
            return Err(protocol_error(&format!("protocol version {version} is not supported")));
        }
        let mut stamper = Stamper::new()?;
        self.send_list(Walk::new(source, pass)?, &stamper)?;
        let mut cursor = Cursor::new(open_root(source)?);
        loop {
            let path = match self.next_request()? {
                Request::File(path) => path,
                Request::Segment { .. } => return Err(protocol_error("hashes without a file")),
                Request::Done => return self.connection.send(&Reply::Done),
            };
            let reply = match if_present(cursor.open(&path)).context("open", &path)? {
                Some(inode) if inode.status.is_file() => self.send_file(&path, &inode, pass, &mut stamper)?,
                _ if pass == Pass::Final => return Err(Error::changed(&path)),
                _ => Reply::Vanished,
            };
            // The receiver must have finished hashing the file before it truncates it.
            while self.next_hashes()?.is_some() {}
            self.connection.queue(&reply)?;
        }
    }

    fn send_list(&mut self, mut walk: Walk, stamper: &Stamper) -> Result<()> {
        while let Some((path, inode)) = walk.next_entry()? {
            self.progress.check_cancelled()?;
            self.connection.queue(&match walk.classify(&path, &inode)? {
                Some(contentless_entry) => Reply::Structure(path, contentless_entry),
                None => Reply::File { path, size: inode.status.len(), stamp: stamper.stamp(&inode.status) },
            })?;
        }
        self.connection.queue(&Reply::EndOfList)
    }

    fn next_request(&mut self) -> Result<Request> {
        self.progress.check_cancelled()?;
        if self.requests.is_empty() {
            self.connection.send(&Reply::NeedRequests)?;
            self.requests = self.connection.receive()?;
        }
        self.requests.pop_front().ok_or_else(|| protocol_error("an empty batch of requests"))
    }

    /// The offset and block hashes of the next segment that the receiver has of the current file.
    fn next_hashes(&mut self) -> Result<Option<(u64, ByteBuf)>> {
        match self.next_request()? {
            Request::Segment { offset, hashes } => Ok(Some((offset, hashes))),
            other_request => {
                self.requests.push_front(other_request);
                Ok(None)
            }
        }
    }

    /// Sends the changed blocks of one file to the receiver. Returns the `EndOfFile` reply for the caller to send.
    fn send_file(&mut self, path: &TreePath, inode: &Inode, pass: Pass, stamper: &mut Stamper) -> Result<Reply> {
        let file = inode.open_for_reading().context("open", path)?;
        let source_stamp = match pass {
            Pass::Live => stamper.reliable_stamp(&file, &inode.status).context("flush", path)?,
            // Do not record the source file's version in the final pass. Recording it reliably requires flushing the file to disk, which
            // would lengthen the service's downtime.
            Pass::Final => None,
        };
        let (size, attributes) = (inode.status.len(), Attributes::read(inode).context("read", path)?);
        self.send_changed_blocks(path, &file, size)?;
        if pass == Pass::Final {
            inode.check_unchanged(path)?;
        }
        Ok(Reply::EndOfFile { size, attributes, stamp: source_stamp })
    }

    /// Sends the blocks of the file whose hashes differ from the receiver's. Regions that are holes in both the sender's and the receiver's
    /// file are skipped.
    fn send_changed_blocks(&mut self, path: &TreePath, file: &File, size: u64) -> Result<()> {
        let (mut position, mut receiver_segment) = (0, None);
        loop {
            self.progress.check_cancelled()?;
            if receiver_segment.is_none() {
                receiver_segment = self.next_hashes()?;
            }
            let local_offset = next_segment(file, position, size).context("read", path)?;
            let next_offset = receiver_segment.iter().map(|(offset, _)| *offset).chain(local_offset).min();
            let Some(offset) = next_offset.filter(|offset| *offset < size) else { return Ok(()) };
            read_segment(file, offset, size, &mut self.buffer).context("read", path)?;
            let new_hashes = hash_blocks(&self.buffer);
            let mut old_hashes =
                receiver_segment.take_if(|(start_offset, _)| *start_offset == offset).unwrap_or_default().1;
            old_hashes.resize(new_hashes.len(), 0);
            for changed_range in select_runs(new_hashes.len(), HASH_BYTES, |hash_range| {
                new_hashes[hash_range.clone()] != old_hashes[hash_range]
            }) {
                let [start_offset, end_offset] = [changed_range.start, changed_range.end]
                    .map(|hash_offset| (hash_offset / HASH_BYTES * BLOCK_BYTES).min(self.buffer.len()));
                let data = ByteBuf::from(&self.buffer[start_offset..end_offset]);
                self.connection.queue(&Reply::Blocks { offset: offset + start_offset as u64, data })?;
                self.progress.add_bytes((end_offset - start_offset) as u64);
            }
            position = offset + SEGMENT_BYTES;
        }
    }
}
