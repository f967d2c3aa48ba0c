//! Replayable request bodies: bytes in memory, or a file range that is read again for each attempt.

use std::io::SeekFrom;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::stream;
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, RequestBuilder};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

const READ_CHUNK_BYTES: u64 = 256 << 10;

/// An HTTP request body that can be sent again when the request is retried.
#[derive(Debug, Clone)]
pub(super) struct RequestBody {
    content: Content,
    /// Bytes sent so far.
    sent: Arc<AtomicU64>,
}

#[derive(Debug, Clone)]
enum Content {
    Memory(Bytes),
    File { path: PathBuf, start: u64, length: u64 },
}

impl RequestBody {
    pub(super) fn bytes(bytes: impl Into<Bytes>) -> RequestBody {
        RequestBody { content: Content::Memory(bytes.into()), sent: Arc::default() }
    }

    /// A body that sends `range_length` bytes of a file from offset `start_offset`. The `bytes_sent` counter begins at `start_offset`, so it
    /// tracks how much of the whole file has been sent.
    pub(super) fn from_file_range(
        path: PathBuf,
        start_offset: u64,
        range_length: u64,
        bytes_sent: Arc<AtomicU64>,
    ) -> RequestBody {
        RequestBody { content: Content::File { path, start: start_offset, length: range_length }, sent: bytes_sent }
    }

    pub(super) fn bytes_sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub(super) fn attach_to_request(&self, request: RequestBuilder) -> RequestBuilder {
        match &self.content {
            Content::Memory(bytes) => request.body(bytes.clone()),
            Content::File { path, start: start_offset, length } => {
                self.sent.store(*start_offset, Ordering::Relaxed);
                let reader = FileRangeReader {
                    path: path.clone(),
                    file: None,
                    at: *start_offset,
                    remaining: *length,
                    sent: Arc::clone(&self.sent),
                };
                let chunks = stream::try_unfold(reader, FileRangeReader::read_next_chunk);
                request.header(CONTENT_LENGTH, *length).body(Body::wrap_stream(chunks))
            }
        }
    }
}

struct FileRangeReader {
    path: PathBuf,
    file: Option<File>,
    at: u64,
    remaining: u64,
    sent: Arc<AtomicU64>,
}

impl FileRangeReader {
    async fn read_next_chunk(mut self) -> std::io::Result<Option<(Bytes, FileRangeReader)>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        let mut file = match self.file.take() {
            Some(file) => file,
            None => {
                let mut file = File::open(&self.path).await?;
                file.seek(SeekFrom::Start(self.at)).await?;
                file
            }
        };
        let mut chunk = vec![0; self.remaining.min(READ_CHUNK_BYTES) as usize];
        file.read_exact(&mut chunk).await?;
        self.file = Some(file);
        self.remaining -= chunk.len() as u64;
        self.sent.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        Ok(Some((chunk.into(), self)))
    }
}
