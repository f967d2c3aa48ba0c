//! Helpers shared by the BuildKit session services: chunked streaming in both directions, and conversion of errors to
//! gRPC statuses.

use std::future::{Future, ready};
use std::io::{self, Cursor, Read};

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use skep_common::error::{Error, chain_of};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;
use tonic::{Status, Streaming};

/// The chunk size in bytes; BuildKit accepts up to 4 MB.
const CHUNK_BYTES: usize = 128 << 10;
/// Number of messages queued for a response stream.
const CHANNEL_CAPACITY: usize = 8;

/// A response stream that `producer` feeds for as long as the peer reads it.
pub(crate) fn create_response_stream<T, F>(
    producer: impl FnOnce(mpsc::Sender<T>) -> F,
) -> BoxStream<'static, Result<T, Status>>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let error_stream = stream::once(producer(sender)).filter_map(|result| ready(result.err().map(Err)));
    stream::select(ReceiverStream::new(receiver).map(Ok), error_stream).boxed()
}

/// A reader over the payloads of a message stream.
pub(crate) fn messages_to_byte_reader<T: 'static>(
    messages: Streaming<T>,
    payload_of: fn(T) -> Vec<u8>,
) -> impl AsyncRead + Send + Unpin + 'static {
    let chunks = messages.map(move |message| message.map(|message| Cursor::new(payload_of(message))));
    StreamReader::new(chunks.map(|chunk| chunk.map_err(io::Error::other)))
}

/// Passes `source` to `on_chunk` in chunks, until EOF or until `on_chunk` returns false.
///
/// # Errors
/// Reading from `source` fails.
pub(crate) fn read_in_chunks(mut source: impl Read, mut on_chunk: impl FnMut(Vec<u8>) -> bool) -> io::Result<()> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        source.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        if chunk.is_empty() || !on_chunk(chunk) {
            return Ok(());
        }
    }
}

/// Converts a local error to a gRPC status for BuildKit.
pub(crate) fn to_grpc_status(error: &Error) -> Status {
    Status::aborted(chain_of(error))
}
