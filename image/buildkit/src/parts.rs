//! Helpers shared by the BuildKit session services: chunked streaming in both directions, and conversion of errors to
//! gRPC statuses.

use std::future::{Future, ready};
use std::io::{self, Cursor, Read};

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;
use tonic::{Status, Streaming};

use skep_base::error::{Error, chain_of};

/// The chunk size in bytes; BuildKit accepts up to 4 MB.
const CHUNK_BYTES: usize = 128 << 10;
/// Number of messages queued for a response stream.
const CHANNEL_CAPACITY: usize = 8;

/// A response stream that `work` feeds for as long as the peer reads it.
pub(crate) fn create_response_stream<T, F>(
    work: impl FnOnce(mpsc::Sender<T>) -> F,
) -> BoxStream<'static, Result<T, Status>>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let failure = stream::once(work(sender)).filter_map(|done| ready(done.err().map(Err)));
    stream::select(ReceiverStream::new(receiver).map(Ok), failure).boxed()
}

/// A reader over the payloads of a message stream.
pub(crate) fn messages_to_byte_reader<T: 'static>(
    messages: Streaming<T>,
    data: fn(T) -> Vec<u8>,
) -> impl AsyncRead + Send + Unpin + 'static {
    let parts = messages.map(move |message| message.map(|message| Cursor::new(data(message))));
    StreamReader::new(parts.map(|part| part.map_err(io::Error::other)))
}

/// Passes `source` to `give` in chunks, until EOF or until `give` returns false.
///
/// # Errors
/// Reading from `source` fails.
pub(crate) fn read_in_chunks(mut source: impl Read, mut give: impl FnMut(Vec<u8>) -> bool) -> io::Result<()> {
    loop {
        let mut part = Vec::with_capacity(CHUNK_BYTES);
        source.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut part)?;
        if part.is_empty() || !give(part) {
            return Ok(());
        }
    }
}

/// Converts a local error to a gRPC status for BuildKit.
pub(crate) fn to_grpc_status(error: &Error) -> Status {
    Status::aborted(chain_of(error))
}
