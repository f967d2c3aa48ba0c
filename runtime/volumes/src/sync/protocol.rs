//! The messages of a transfer.
//!
//! 1. The receiving node sends the protocol version and the kind of copy pass: `Live` (files may still change) or `Final`.
//! 2. The sending node lists all files of the volume. The receiving node creates and removes entries to match, and notes each file whose
//!    metadata `Stamp` it has not recorded in an earlier pass.
//! 3. The receiving node requests each new or changed file, and includes the block hashes of its existing copy. The sending node replies
//!    with only the blocks whose hashes differ.
//!
//! Requests come in batches, each after [`Reply::NeedRequests`]. Only one side writes at a time, so full buffers cannot deadlock.

use std::io::{self, BufReader, BufWriter, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::error::{Error, Result, printable};
use crate::frames::{read_frame, write_frame};
use crate::tree::attributes::Attributes;
use crate::tree::content::is_zero;
use crate::tree::path::TreePath;
use crate::tree::stamp::Stamp;
use crate::tree::walk::Structure;

pub(crate) const VERSION: u32 = 1;
/// The smallest size at which BLAKE3 reaches its full speed.
pub(super) const BLOCK_BYTES: usize = 16 << 10;
pub(super) const HASH_BYTES: usize = blake3::OUT_LEN;
const BUFFER_BYTES: usize = 128 << 10;

/// A message from the receiver to the sender.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    File(TreePath),
    /// The block hashes of one segment of the requested file. Offsets ascend, and segments without data are left out.
    Segment {
        offset: u64,
        hashes: ByteBuf,
    },
    Done,
}

/// A message from the sender to the receiver.
#[derive(Serialize, Deserialize)]
pub(crate) enum Reply {
    Structure(TreePath, Structure),
    File {
        path: TreePath,
        size: u64,
        stamp: Stamp,
    },
    EndOfList,
    NeedRequests,
    /// File data to write at `offset`. Files are sent in the order requested, so the data belongs to the oldest outstanding file request.
    Blocks {
        offset: u64,
        data: ByteBuf,
    },
    /// Marks the end of the current file's data. `stamp` is the source file's metadata version, and is set only if a later pass can safely
    /// use it to skip the file as unchanged.
    EndOfFile {
        size: u64,
        attributes: Attributes,
        stamp: Option<Stamp>,
    },
    Vanished,
    Done,
    Failed(String),
}

/// Returns the concatenated BLAKE3 hashes of the blocks of `data`. An all-zero block gets an all-zero hash instead, so no hashes need to be
/// stored for the holes of a sparse file.
pub(super) fn hash_blocks(data: &[u8]) -> Vec<u8> {
    let hash_block = |block| if is_zero(block) { [0; HASH_BYTES] } else { blake3::hash(block).into() };
    data.chunks(BLOCK_BYTES).map(hash_block).collect::<Vec<_>>().into_flattened()
}

/// The total length of the block hashes for `bytes` bytes of content.
pub(super) fn hashes_length(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES as u64) * HASH_BYTES as u64
}

/// The streams to and from the peer.
pub(super) struct Connection<'a> {
    input: BufReader<&'a mut dyn Read>,
    output: BufWriter<&'a mut dyn Write>,
}

impl<'a> Connection<'a> {
    pub(super) fn new(input: &'a mut dyn Read, output: &'a mut dyn Write) -> Self {
        Self {
            input: BufReader::with_capacity(BUFFER_BYTES, input),
            output: BufWriter::with_capacity(BUFFER_BYTES, output),
        }
    }

    pub(super) fn queue(&mut self, message: &impl Serialize) -> Result<()> {
        write_frame(&mut self.output, message).map_err(stream_error)
    }

    pub(super) fn send(&mut self, message: &impl Serialize) -> Result<()> {
        self.queue(message)?;
        self.output.flush().map_err(stream_error)
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        read_frame(&mut self.input).map_err(stream_error)
    }
}

fn stream_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData => protocol_error(&printable(&error.to_string())),
        io::ErrorKind::UnexpectedEof => Error::retryable("the connection to the other node closed during the transfer"),
        _ => Error::retryable(format!("the connection to the other node was lost: {error}")),
    }
}

pub(super) fn protocol_error(reason: &str) -> Error {
    Error::new(format!(
        "invalid message in the volume transfer: {reason}; check that both nodes run the same version of skep"
    ))
}
