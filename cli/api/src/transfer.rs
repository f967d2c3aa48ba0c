//! Streams archives and progress between async HTTP bodies and blocking engine calls.
//!
//! Both directions apply backpressure, so nothing is held in memory in full. If the client disconnects, the next read
//! or write fails and ends the work.

use std::io::{self, Read, Write};
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt, future, stream};
use serde::Serialize;
use serde_json::json;
use skep_common::blocking::{run_blocking, spawn_blocking};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

use crate::failure::{Failure, Result};

/// Maximum size of one chunk of a streamed response body.
const CHUNK_SIZE: usize = 64 << 10;
/// Number of chunks queued for the client.
const CHUNK_QUEUE_LEN: usize = 4;
/// How long a client may stall in the middle of an archive while a thread waits for it.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of concurrent archive transfers. Each transfer holds a blocking thread for as long as its client takes, and a build holds
/// two. The rest of the async runtime's 512 blocking threads serve short calls.
const ARCHIVES_MAX: usize = 128;

/// Limits concurrent archive transfers. A request waits for a permit without holding a thread. The semaphore is never closed.
static ARCHIVE_PERMITS: Semaphore = Semaphore::const_new(ARCHIVES_MAX);

/// Counts of the activity that keeps the server from exiting when idle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ActivityCounts {
    /// Open connections and work in progress for them.
    pub(crate) active: usize,
    /// Exec processes whose exit code may still be requested. An explicit shutdown does not wait for them.
    pub(crate) programs: usize,
}

tokio::task_local! {
    /// The server's activity counts, available in request handlers.
    pub(crate) static PRESENT: watch::Sender<ActivityCounts>;
}

/// A guard that marks the API server as busy, which prevents its idle shutdown. The guard stays in effect until it is dropped, even if the
/// client has disconnected.
pub(crate) struct ActivityGuard {
    present: Option<watch::Sender<ActivityCounts>>,
    count: fn(&mut ActivityCounts) -> &mut usize,
}

impl ActivityGuard {
    fn for_request() -> Self {
        Self::increment_activity_count(|counts| &mut counts.active)
    }

    /// Returns a guard that prevents the API server's idle shutdown while an exec process runs.
    pub(crate) fn for_exec() -> Self {
        Self::increment_activity_count(|counts| &mut counts.programs)
    }

    fn increment_activity_count(select_counter: fn(&mut ActivityCounts) -> &mut usize) -> Self {
        let activity_counts = PRESENT.try_with(watch::Sender::clone).ok();
        if let Some(activity_counts) = &activity_counts {
            activity_counts.send_modify(|activity_counts| *select_counter(activity_counts) += 1);
        }
        Self { present: activity_counts, count: select_counter }
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        if let Some(activity_counts) = &self.present {
            activity_counts.send_modify(|activity_counts| *(self.count)(activity_counts) -= 1);
        }
    }
}

/// Runs a request's short blocking work. The server does not shut down as idle before the work ends, even if the client disconnects.
pub(crate) async fn run_for_request<T: Send + 'static, E: Into<Failure> + Send + 'static>(
    work: impl FnOnce() -> std::result::Result<T, E> + Send + 'static,
) -> Result<T> {
    let activity_guard = ActivityGuard::for_request();
    let work_result = run_blocking(move || {
        let _activity_guard = activity_guard;
        work()
    });
    work_result.await.map_err(|_| Failure::from(skep_engine::ErrorKind::Internal))?.map_err(Into::into)
}

/// Streams what `work` writes as the response body. An error before the first byte becomes the response; a later one
/// aborts it.
pub(crate) async fn stream_blocking_response<E: Into<Failure> + Send + 'static>(
    content_type: &'static str,
    work: impl FnOnce(&mut (dyn Write + Send)) -> std::result::Result<(), E> + Send + 'static,
) -> Result<Response> {
    stream_response_with_timeout(STALL_TIMEOUT, content_type, work).await
}

async fn stream_response_with_timeout<E: Into<Failure> + Send + 'static>(
    stall_timeout: Duration,
    content_type: &'static str,
    work: impl FnOnce(&mut (dyn Write + Send)) -> std::result::Result<(), E> + Send + 'static,
) -> Result<Response> {
    let permit = ARCHIVE_PERMITS.acquire().await.ok();
    let (sender, mut chunks) = mpsc::channel(CHUNK_QUEUE_LEN);
    let output = ChunkWriter { sender, stall_timeout, runtime: Handle::current() };
    let writer_task = spawn_blocking(move || {
        let _permit = permit;
        let mut writer = io::BufWriter::with_capacity(CHUNK_SIZE, output);
        let work_result = work(&mut writer).map_err(Into::into);
        let flush_result = writer.flush();
        work_result.and_then(|()| flush_result.map_err(|error| Failure::bad_request(error.to_string())))
    });
    let Some(first_chunk) = chunks.recv().await else {
        // The blocking task wrote nothing; return its error, if any.
        writer_task.await.unwrap_or_else(|_| Err(skep_engine::ErrorKind::Internal.into()))?;
        return Ok(response_with_type(content_type, Body::empty()));
    };
    // A stalled client must also get an error if it resumes, or it would take the partial body as complete.
    let trailing_error = stream::once(writer_task).filter_map(|join_result| {
        let stream_error = match join_result {
            Ok(Ok(())) => None,
            Ok(Err(failure)) => Some(io::Error::other(failure.message().to_owned())),
            Err(error) => Some(io::Error::other(error)),
        };
        future::ready(stream_error.map(Err))
    });
    let chunks = stream::iter([first_chunk]).chain(ReceiverStream::new(chunks)).map(Ok);
    Ok(response_with_type(content_type, Body::from_stream(chunks.chain(trailing_error))))
}

fn response_with_type(content_type: &'static str, body: Body) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body).into_response()
}

/// A blocking writer that sends chunks to a client, with a timeout.
struct ChunkWriter {
    sender: mpsc::Sender<Bytes>,
    stall_timeout: Duration,
    /// The async runtime's handle, stored because container files are read on dedicated threads that have no runtime context.
    runtime: Handle,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(&bytes[..bytes.len().min(CHUNK_SIZE)]);
        let length = chunk.len();
        // The buffered writer retries after a failure; do not wait for the timeout again.
        send_blocking(&self.runtime, &self.sender, chunk, self.stall_timeout)
            .inspect_err(|_| self.stall_timeout = Duration::ZERO)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Queues an item for the client, failing if it reads nothing within the timeout. Blocks the thread.
pub(crate) fn send_blocking<T>(
    runtime: &Handle,
    sender: &mpsc::Sender<T>,
    message: T,
    stall_timeout: Duration,
) -> io::Result<()> {
    runtime.block_on(sender.send_timeout(message, stall_timeout)).map_err(|error| match error {
        SendTimeoutError::Timeout(_) => io::Error::new(io::ErrorKind::TimedOut, "the client has stopped reading"),
        SendTimeoutError::Closed(_) => io::ErrorKind::BrokenPipe.into(),
    })
}

/// Runs blocking `work` with a reader over the request body.
pub(crate) async fn read_body_blocking<T: Send + 'static, E: Into<Failure> + Send + 'static>(
    body: Body,
    work: impl FnOnce(&mut (dyn Read + Send)) -> std::result::Result<T, E> + Send + 'static,
) -> Result<T> {
    let mut bytes = Box::pin(with_stall_timeout(body.into_data_stream(), STALL_TIMEOUT).peekable());
    // Wait for the first bytes of the request body before acquiring `ARCHIVE_PERMITS`, so that an idle client does not occupy one of the
    // limited archive transfer slots.
    bytes.as_mut().peek().await;
    let permit = ARCHIVE_PERMITS.acquire().await.ok();
    let mut reader = SyncIoBridge::new(StreamReader::new(bytes));
    run_for_request(move || {
        let _permit = permit;
        work(&mut reader)
    })
    .await
}

/// Yields an error when no data arrives within the timeout.
fn with_stall_timeout(bytes: BodyDataStream, stall_timeout: Duration) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::unfold((bytes, stall_timeout), async |(mut bytes, stall_timeout)| {
        let chunk = match timeout(stall_timeout, bytes.next()).await {
            Ok(chunk) => chunk?.map_err(io::Error::other),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out reading the archive: the client stopped sending it",
            )),
        };
        Some((chunk, (bytes, stall_timeout)))
    })
}

/// Streams progress as one JSON object per line, as Docker does for pull, push and build. An error becomes the last
/// line, since the status has already been sent.
pub(crate) fn stream_progress_response<T: Serialize>(
    progress_events: impl futures::Stream<Item = Result<T>> + Send + 'static,
) -> Response {
    let lines = progress_events.map(|progress_event| {
        let line = match progress_event {
            Ok(progress_event) => serde_json::to_vec(&progress_event),
            Err(failure) => {
                let message = failure.message();
                serde_json::to_vec(&json!({ "errorDetail": { "message": message }, "error": message }))
            }
        };
        line.map(|mut line| {
            line.extend_from_slice(b"\r\n");
            Bytes::from(line)
        })
    });
    ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], Body::from_stream(lines)).into_response()
}

/// Awaits the first item before responding, so that an early error gets its own HTTP status.
///
/// # Errors
/// Fails if the first item of the `progress_events` stream is an error.
pub(crate) async fn propagate_first_stream_error<T: Send + 'static>(
    progress_events: impl futures::Stream<Item = Result<T>> + Send + 'static,
) -> Result<impl futures::Stream<Item = Result<T>> + Send + 'static> {
    let mut progress_events = Box::pin(progress_events);
    let first_event = pin!(progress_events.next()).await.transpose()?;
    Ok(futures::stream::iter(first_event.map(Ok)).chain(progress_events))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;
    use http_body_util::BodyExt;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn archive_written_by_another_thread_streams_to_response_body() {
        let work = |output: &mut (dyn Write + Send)| -> Result<()> {
            // Write from another thread, as copying a container's files does.
            std::thread::scope(|scope| {
                scope.spawn(|| output.write_all(&vec![7; 3 * CHUNK_SIZE]).unwrap()).join().unwrap()
            });
            Ok(())
        };
        let response = stream_blocking_response("application/x-tar", work).await.unwrap();
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), vec![7; 3 * CHUNK_SIZE]);
    }

    #[tokio::test]
    async fn archive_download_error_fails_the_request_or_aborts_an_already_started_body() {
        let refused =
            stream_blocking_response("application/x-tar", |_: &mut (dyn Write + Send)| Err(Failure::bad_request("no")))
                .await;
        assert_eq!(refused.unwrap_err().message(), "no");
        let cut_off = |output: &mut (dyn Write + Send)| {
            output.write_all(&vec![7; 2 * CHUNK_SIZE]).unwrap();
            Err(Failure::bad_request("no"))
        };
        let response = stream_blocking_response("application/x-tar", cut_off).await.unwrap();
        assert!(response.into_body().collect().await.is_err());
    }

    #[tokio::test]
    async fn api_server_is_not_idle_while_blocking_work_outlives_its_client() {
        let present = watch::Sender::new(ActivityCounts::default());
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let work = run_for_request(move || ended.recv().map_err(|error| Failure::bad_request(error.to_string())));
        // Poll the future once to start the work, then drop it.
        assert!(PRESENT.scope(present.clone(), work).now_or_never().is_none());
        assert_eq!(present.borrow().active, 1);
        end.send(()).unwrap();
        present.subscribe().wait_for(|present| present.active == 0).await.unwrap();
    }

    #[test]
    fn stalled_archive_uploads_do_not_exhaust_blocking_threads() {
        let threads = ARCHIVES_MAX + 1;
        let runtime = tokio::runtime::Builder::new_multi_thread().max_blocking_threads(threads).enable_all().build();
        runtime.unwrap().block_on(async {
            let (started_tx, mut started_rx) = mpsc::unbounded_channel();
            let (mut clients, mut uploads) = (Vec::new(), JoinSet::new());
            for _ in 0..threads {
                let (client, pieces) = mpsc::channel::<io::Result<Bytes>>(1);
                client.try_send(Ok(Bytes::from("begun"))).unwrap();
                clients.push(client);
                let (started_tx, body) = (started_tx.clone(), Body::from_stream(ReceiverStream::new(pieces)));
                uploads.spawn(read_body_blocking(body, move |input: &mut (dyn Read + Send)| {
                    started_tx.send(()).unwrap();
                    io::copy(input, &mut io::sink()).map_err(|error| Failure::bad_request(error.to_string()))
                }));
            }
            for _ in 0..ARCHIVES_MAX {
                started_rx.recv().await.unwrap();
            }
            let other = run_for_request(|| Ok::<_, Failure>(()));
            timeout(skep_test_support::slow(Duration::from_secs(60)), other).await.unwrap().unwrap();
            assert!(started_rx.try_recv().is_err());
            // The last upload starts once the other clients disconnect.
            drop(clients);
            started_rx.recv().await.unwrap();
            assert!(uploads.join_all().await.into_iter().all(|read| read.is_ok_and(|count| count == 5)));
        });
    }

    #[tokio::test]
    async fn stalled_archive_upload_times_out() {
        let stalled = stream::iter([Ok::<_, io::Error>(Bytes::from("begun"))]).chain(stream::pending());
        let bytes = with_stall_timeout(Body::from_stream(stalled).into_data_stream(), Duration::from_millis(1));
        let read: Vec<io::Result<Bytes>> = bytes.take(2).collect().await;
        assert_eq!(read[0].as_ref().unwrap(), "begun");
        assert_eq!(read[1].as_ref().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn archive_download_is_aborted_when_client_stops_reading() {
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        let work = |output: &mut (dyn Write + Send)| {
            let written = output.write_all(&vec![7; 3 * CHUNK_QUEUE_LEN * CHUNK_SIZE]);
            result_tx.send(written.as_ref().map_err(io::Error::kind).copied()).unwrap();
            written.map_err(|error| Failure::bad_request(error.to_string()))
        };
        let response = stream_response_with_timeout(Duration::from_millis(1), "application/x-tar", work).await.unwrap();
        assert_eq!(result_rx.await.unwrap(), Err(io::ErrorKind::TimedOut));
        assert!(response.into_body().collect().await.is_err());
    }

    #[tokio::test]
    async fn blocking_reader_receives_whole_chunked_request_body() {
        let pieces = (0..10).map(|_| Ok::<_, io::Error>(Bytes::from(vec![1; 1000])));
        let body = Body::from_stream(futures::stream::iter(pieces));
        let count = read_body_blocking(body, |input: &mut (dyn Read + Send)| {
            io::copy(input, &mut io::sink()).map_err(|error| Failure::bad_request(error.to_string()))
        });
        assert_eq!(count.await.unwrap(), 10_000);
    }
}
