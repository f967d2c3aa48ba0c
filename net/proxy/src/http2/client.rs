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
use crate::limits::{BUFFER_BYTES, HEADER_BYTES};
use crate::pool::SendFailure;

/// The minimum number of concurrent streams that servers should allow (RFC 9113, section 6.5.2).
const STREAMS_PER_CONNECTION: u32 = 100;

pub(crate) struct Http2Connection {
    sender: SendRequest<Bytes>,
    drivers: TaskTracker,
}

impl Http2Connection {
    pub(crate) async fn start(stream: impl Stream + 'static, drivers: &TaskTracker) -> Result<Self, h2::Error> {
        let (sender, driver) = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(STREAMS_PER_CONNECTION as usize)
            .initial_window_size(BUFFER_BYTES)
            // The connection window is large enough for all streams, so that a client that stops reading blocks no other client.
            .initial_connection_window_size(2 * STREAMS_PER_CONNECTION * BUFFER_BYTES)
            .max_send_buffer_size(BUFFER_BYTES as usize)
            .max_header_list_size(HEADER_BYTES)
            .handshake(stream)
            .await?;
        drivers.spawn(driver);
        Ok(Self { sender, drivers: drivers.clone() })
    }

    /// Whether the connection has neither ended nor received GOAWAY.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
    }

    pub(crate) fn max_streams(&self) -> usize {
        self.sender.current_max_send_streams().min(STREAMS_PER_CONNECTION as usize)
    }

    /// An upload that outlasts the response's head continues in the background, until the guard cancels it.
    pub(crate) async fn send(
        &self,
        request: Request<RequestBody>,
        relay: InterimRelay,
    ) -> Result<(Response<Incoming>, Option<DropGuard>), SendFailure> {
        let (head, mut body) = request.into_parts();
        let is_empty = body.is_end_stream();
        let started = self.sender.clone().send_request(Request::from_parts(head.clone(), ()), is_empty);
        let (mut response, stream) = match started {
            Ok(started) => started,
            Err(error) => return Err(failure(error, Some(Request::from_parts(head, body)))),
        };
        body.record();
        let mut upload = (!is_empty).then(|| BodySender::new(stream));
        let response = poll_fn(|context| {
            upload.take_if(|upload| upload.poll(&mut body, context).is_ready());
            while let Some(interim) = ready!(response.poll_informational(context)?) {
                relay.receive(interim.status(), interim.headers());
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
        let guard = upload.zip(relay.exchange.upgrade()).map(|(mut upload, exchange)| {
            let cancel = CancellationToken::new();
            let guard = cancel.clone().drop_guard();
            self.drivers.spawn(async move {
                tokio::select! {
                    biased;
                    () = poll_fn(|context| upload.poll(&mut body, context)) => return,
                    () = cancel.cancelled() => {}
                    () = exchange.idle() => {}
                }
                upload.stream.send_reset(Reason::CANCEL);
            });
            guard
        });
        let incoming = Incoming::http2(stream, &head.headers);
        Ok((Response::from_parts(head, incoming), guard))
    }
}

/// Whether the task has certainly not processed the request (RFC 9113, section 8.7). h2 reports a task's GOAWAY only to the streams above
/// its last stream ID.
fn is_unprocessed(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM))
}

fn failure(error: h2::Error, unprocessed: Option<Request<RequestBody>>) -> SendFailure {
    let kind = error.get_io().map_or(std::io::ErrorKind::Other, std::io::Error::kind);
    SendFailure { error: std::io::Error::new(kind, error), is_malformed: false, unprocessed: unprocessed.map(Box::new) }
}
