//! Replayable request bodies: bytes in memory, or a file range that is read again after a redirect or an expired token.

use std::io::{self, SeekFrom};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures::channel::mpsc;
use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, RequestBuilder};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio_util::io::ReaderStream;

pub(super) const READ_CHUNK_BYTES: usize = 256 << 10;

/// An HTTP request body that can be sent again when the request is retried.
pub(super) struct RequestBody {
    content: Content,
    /// The content as oci-client sends it, which can be read only once.
    first_attempt: Mutex<Option<mpsc::Receiver<io::Result<Bytes>>>>,
    /// Bytes sent so far.
    sent: Arc<AtomicU64>,
}

enum Content {
    Memory(Bytes),
    File { path: PathBuf, start: u64, length: u64 },
}

impl RequestBody {
    pub(super) fn bytes(bytes: impl Into<Bytes>) -> RequestBody {
        RequestBody { content: Content::Memory(bytes.into()), first_attempt: Mutex::default(), sent: Arc::default() }
    }

    /// A body that sends `length` bytes of a file from offset `start`. The counter `sent` tracks how much of the whole file has been sent.
    pub(super) fn from_file_range(path: PathBuf, start: u64, length: u64, sent: Arc<AtomicU64>) -> RequestBody {
        RequestBody { content: Content::File { path, start, length }, first_attempt: Mutex::default(), sent }
    }

    pub(super) fn bytes_sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Runs `request`, whose first attempt takes the file range from `incoming`.
    pub(super) async fn feed_first_attempt<T>(&self, incoming: Incoming, request: impl Future<Output = T>) -> T {
        let (sender, receiver) = mpsc::channel(0);
        *self.first_attempt.lock().unwrap_or_else(PoisonError::into_inner) = Some(receiver);
        let mut chunks = incoming.into_data_stream().map_err(io::Error::other).fuse();
        let feed = async {
            chunks.by_ref().map(Ok).forward(sender).await.ok();
            // If the attempt ended early, discard the rest. The sender's connection would otherwise time out or be reset.
            chunks.by_ref().count().await;
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = request => outcome,
            never = feed => never,
        };
        chunks.count().await;
        outcome
    }

    pub(super) fn attach_to_request(&self, request: RequestBuilder) -> RequestBuilder {
        match &self.content {
            Content::Memory(bytes) => request.body(bytes.clone()),
            Content::File { path, start, length } => {
                let chunks = match self.first_attempt.lock().unwrap_or_else(PoisonError::into_inner).take() {
                    Some(chunks) => chunks.boxed(),
                    None => read_file_range(path.clone(), *start, *length, READ_CHUNK_BYTES),
                };
                let (sent, mut offset) = (Arc::clone(&self.sent), *start);
                let chunks = chunks.inspect_ok(move |chunk| {
                    offset += chunk.len() as u64;
                    sent.store(offset, Ordering::Relaxed);
                });
                request.header(CONTENT_LENGTH, *length).body(Body::wrap_stream(chunks))
            }
        }
    }
}

/// Reads a part of a file in pieces of `piece_bytes`.
pub(super) fn read_file_range(
    path: PathBuf,
    start: u64,
    length: u64,
    piece_bytes: usize,
) -> BoxStream<'static, io::Result<Bytes>> {
    let open = async move {
        let mut file = File::open(path).await?;
        file.set_max_buf_size(piece_bytes);
        file.seek(SeekFrom::Start(start)).await?;
        io::Result::Ok(ReaderStream::with_capacity(file.take(length), piece_bytes))
    };
    open.try_flatten_stream().boxed()
}
