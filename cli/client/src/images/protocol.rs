//! The messages of an image transfer.
//!
//! ```text
//! manager: Request
//! client:  Offer            ┐
//! manager: Missing          │ for each image
//! client:  Layer…, Config   ┘ (neither if the manager has the image)
//! client:  Done
//! ```
//!
//! The client can send `Failed` in place of any message. The manager closes the stream when it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};

use crate::message;

const CHUNK_BYTES: usize = 256 << 10;
/// Sent instead of a chunk length to mark the end of the content.
const END: u32 = 0;
/// Sent instead of a chunk length when the sender cannot read the content. The reason follows.
const ABORT: u32 = u32::MAX;

/// The manager's first message in an image transfer.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// The platforms of the swarm's nodes, as [`super::normalize_platform`] returns them.
    pub platforms: BTreeSet<String>,
    /// Suppress the builder's progress.
    pub quiet: bool,
}

/// A message from the client to the manager during an image transfer.
#[derive(Debug, Serialize, Deserialize)]
pub enum ClientMessage {
    /// Begins the transfer of an image.
    Offer(Offer),
    /// Announces the layer with this diff ID; the layer's bytes follow this message.
    Layer(String),
    /// Announces the image's configuration, whose bytes follow this message and complete the image.
    Config,
    /// All images were sent.
    Done,
    /// The client aborts the image transfer with this error message.
    Failed(String),
}

/// A local image that the client offers to send to the manager.
#[derive(Debug, Serialize, Deserialize)]
pub struct Offer {
    /// The builder's ID of the image. In Docker's containerd store, this is not the digest of the configuration.
    pub id: String,
    /// The image's names, each with the keys of the Compose services that it was built for.
    pub names: BTreeMap<String, Vec<String>>,
    /// The image's platform.
    pub platform: String,
    /// The image's layers, bottom first.
    pub diff_ids: Vec<String>,
    /// The name of the builder (skep or Docker) whose image store has the image.
    pub builder: String,
}

/// The manager's response to an offered image: the parts that it lacks.
#[derive(Debug, Serialize, Deserialize)]
pub enum Missing {
    /// The manager has the image.
    Nothing,
    /// The manager needs the configuration, and the layers with these diff IDs.
    Layers(BTreeSet<String>),
}

/// Sends content of unknown length in chunks.
pub(super) fn send_content(stream: &mut impl Write, mut content: impl Read) -> io::Result<()> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    loop {
        chunk.clear();
        if let Err(error) = content.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk) {
            stream.write_all(&ABORT.to_be_bytes())?;
            message::send(&mut *stream, &error.to_string())?;
            return Err(error);
        }
        if chunk.is_empty() {
            stream.write_all(&END.to_be_bytes())?;
            return stream.flush();
        }
        stream.write_all(&(chunk.len() as u32).to_be_bytes())?;
        stream.write_all(&chunk)?;
    }
}

/// Reads the content that follows a message. A stream that ends early is an error.
#[derive(Debug)]
pub struct ContentReader<R> {
    stream: R,
    /// The number of bytes left to read in the current chunk. `None` once the content has ended, was aborted, or a chunk length could not
    /// be read.
    remaining: Option<u64>,
    received: u64,
}

impl<R: Read> ContentReader<R> {
    /// Creates a reader that reads one chunked payload from `stream`, and nothing beyond it.
    pub fn new(stream: R) -> Self {
        Self { stream, remaining: Some(0), received: 0 }
    }

    /// The number of bytes read so far.
    pub fn received(&self) -> u64 {
        self.received
    }

    fn read_chunk_length(&mut self) -> io::Result<Option<u64>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        match u32::from_be_bytes(length) {
            END => Ok(None),
            ABORT => Err(io::Error::other(message::receive::<String>(&mut self.stream)?)),
            length => Ok(Some(length.into())),
        }
    }
}

impl<R: Read> Read for ContentReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.remaining.take_if(|remaining_bytes| *remaining_bytes == 0).is_some() {
            self.remaining = self.read_chunk_length()?;
        }
        let Some(remaining_bytes) = self.remaining.filter(|_| !buffer.is_empty()) else { return Ok(0) };
        let count = self.stream.by_ref().take(remaining_bytes).read(buffer)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.remaining = Some(remaining_bytes - count as u64);
        self.received += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn image_transfer_content_truncated_at_any_byte_is_an_error() {
        let mut wire = Vec::new();
        send_content(&mut wire, b"layer".as_slice()).unwrap();
        assert_eq!(io::read_to_string(ContentReader::new(wire.as_slice())).unwrap(), "layer");
        for length in 0..wire.len() {
            assert!(io::read_to_string(ContentReader::new(&wire[..length])).is_err(), "{length}");
        }
    }

    #[test]
    fn image_transfer_forwards_sender_read_error_to_receiver() {
        let mut wire = Vec::new();
        let error = send_content(&mut wire, std::fs::File::open("/").unwrap()).unwrap_err();
        let received = io::read_to_string(ContentReader::new(wire.as_slice())).unwrap_err();
        assert_eq!(received.to_string(), error.to_string());
    }
}
