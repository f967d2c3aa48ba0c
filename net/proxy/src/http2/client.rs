//! An HTTP/2 connection to a task.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::Reason;
use h2::client::{Builder, SendRequest};
use http::{Request, Response};
use hyper::body::Body;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::send::BodySender;
use crate::body::RequestBody;
use crate::client_stream::Stream;
use crate::incoming::Incoming;
use crate::interim::InterimRelay;
use crate::limits::{BUFFER_BYTES, CANCELLED_STREAMS, HEADER_BYTES};
use crate::pool::SendFailure;

/// The minimum number of concurrent streams that servers should allow (RFC 9113, section 6.5.2).
const STREAMS_PER_CONNECTION: u32 = 100;

pub(crate) struct Http2Connection {
    sender: SendRequest<Bytes>,
    drivers: TaskTracker,
}

impl Http2Connection {
    pub(crate) async fn start(
        stream: impl Stream + 'static,
        connection_tasks: &TaskTracker,
    ) -> Result<Self, h2::Error> {
        let (sender, connection_future) = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(STREAMS_PER_CONNECTION as usize)
            .initial_window_size(BUFFER_BYTES)
            // The connection window is large enough for all streams, so that a client that stops reading blocks no other client.
            .initial_connection_window_size(2 * STREAMS_PER_CONNECTION * BUFFER_BYTES)
            // Clients share this connection, so nothing that one of them causes may close it. Flow control limits the memory.
            .data_frame_budget(usize::MAX / 2)
            .max_local_error_reset_streams(None)
            .max_concurrent_reset_streams(CANCELLED_STREAMS)
            .max_send_buffer_size(BUFFER_BYTES as usize)
            .max_header_list_size(HEADER_BYTES)
            .handshake(stream)
            .await?;
        connection_tasks.spawn(connection_future);
        Ok(Self { sender, drivers: connection_tasks.clone() })
    }

    /// Whether the connection has neither ended nor received GOAWAY.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
    }

    pub(crate) fn max_streams(&self) -> usize {
        self.sender.current_max_send_streams().min(STREAMS_PER_CONNECTION as usize)
    }

    /// Sends a request over HTTP/2. An upload that outlasts the response headers continues in the background. Dropping the returned guard
    /// cancels it.
    pub(crate) async fn send(
        &self,
        request: Request<RequestBody>,
        relay: InterimRelay,
    ) -> Result<(Response<Incoming>, Option<DropGuard>), SendFailure> {
        let (head, mut body) = request.into_parts();
        let is_body_empty = body.is_end_stream();
        let sent_request = self.sender.clone().send_request(Request::from_parts(head.clone(), ()), is_body_empty);
        let (mut response, stream) = match sent_request {
            Ok(sent_request) => sent_request,
            Err(error) => return Err(failure(error, Some(Request::from_parts(head, body)))),
        };
        body.record();
        let mut body_sender = (!is_body_empty).then(|| BodySender::new(stream));
        let response = poll_fn(|context| {
            body_sender.take_if(|body_sender| body_sender.poll(&mut body, context).is_ready());
            while let Some(interim_response) = ready!(response.poll_informational(context)?) {
                relay.receive(interim_response.status(), interim_response.headers());
            }
            Pin::new(&mut response).poll(context)
        });
        let (head, stream) = match response.await {
            Ok(response) => response.into_parts(),
            Err(error) => {
                let body = is_unprocessed(&error).then(|| body.rewind()).flatten();
                return Err(failure(error, body.map(|body| Request::from_parts(head, body))));
            }
        };
        body.stop_recording();
        let upload_guard = body_sender.zip(relay.exchange.upgrade()).map(|(mut body_sender, http_exchange)| {
            let cancel_token = CancellationToken::new();
            let upload_guard = cancel_token.clone().drop_guard();
            self.drivers.spawn(async move {
                tokio::select! {
                    biased;
                    () = poll_fn(|context| body_sender.poll(&mut body, context)) => return,
                    () = cancel_token.cancelled() => {}
                    () = http_exchange.idle() => {}
                }
                body_sender.stream.send_reset(Reason::CANCEL);
            });
            upload_guard
        });
        let response_body = Incoming::http2(stream, &head.headers);
        Ok((Response::from_parts(head, response_body), upload_guard))
    }
}

/// Whether the task has certainly not processed the request (RFC 9113, section 8.7). h2 reports a task's GOAWAY only to the streams above
/// its last stream ID.
fn is_unprocessed(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM))
}

fn failure(error: h2::Error, unprocessed_request: Option<Request<RequestBody>>) -> SendFailure {
    let kind = error.get_io().map_or(std::io::ErrorKind::Other, std::io::Error::kind);
    SendFailure {
        error: std::io::Error::new(kind, error),
        is_malformed: false,
        unprocessed: unprocessed_request.map(Box::new),
    }
}
