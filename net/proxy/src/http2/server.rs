//! Serves a client over HTTP/2.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::FutureExt;
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http::header::{CONTENT_LENGTH, DATE};
use http::{HeaderValue, Request, Response};
use hyper::body::Body;
use jiff::fmt::rfc2822::DateTimePrinter;
use tokio_util::task::TaskTracker;

use super::send::BodySender;
use crate::body::ResponseBody;
use crate::client_stream::ClientStream;
use crate::connection::Connection;
use crate::exchange::Exchange;
use crate::incoming::Incoming;
use crate::interim::InterimReceiver;
use crate::limits::{BUFFER_BYTES, CANCELLED_STREAMS, HEADER_BYTES, SMALL_FRAME_BYTES, STREAMS};
use crate::{handler, headers};

/// Serves an HTTP/2 connection until it and its streams have ended. Sends GOAWAY when `close_signal` resolves.
pub(crate) async fn serve(stream: ClientStream, connection: &Arc<Connection>, close_signal: impl Future<Output = ()>) {
    let stream_control = stream.control();
    let handshake = Builder::new()
        .max_concurrent_streams(STREAMS)
        .max_header_list_size(HEADER_BYTES)
        .max_send_buffer_size(BUFFER_BYTES as usize)
        .initial_window_size(BUFFER_BYTES)
        // The connection window is large enough for all streams, so that uploads to slow tasks block no other request.
        .initial_connection_window_size(2 * STREAMS * BUFFER_BYTES)
        .data_frame_budget(SMALL_FRAME_BYTES)
        .max_concurrent_reset_streams(CANCELLED_STREAMS)
        .max_pending_accept_reset_streams(CANCELLED_STREAMS)
        .handshake(stream);
    let Ok(mut session) = handshake.await else { return };
    let mut close_signal = pin!(close_signal.fuse());
    let stream_tasks = TaskTracker::new();
    loop {
        tokio::select! {
            biased;
            () = &mut close_signal => session.graceful_shutdown(),
            next = session.accept() => {
                let Some(Ok((mut request, reply))) = next else { break };
                request.extensions_mut().insert(stream_control.clone());
                stream_tasks.spawn(Box::pin(serve_stream(request, reply, connection.clone())));
            }
        }
    }
    // Dropping the HTTP/2 connection resets its remaining streams.
    drop(session);
    stream_tasks.close();
    stream_tasks.wait().await;
}

async fn serve_stream(request: Request<RecvStream>, mut responder: SendResponse<Bytes>, connection: Arc<Connection>) {
    let (head, stream) = request.into_parts();
    let body = Incoming::http2(stream, &head.headers);
    let mut request = Request::from_parts(head, body);
    let response = {
        let interim_receiver = InterimReceiver::attach(&mut request);
        let mut response_future = pin!(handler::handle(connection, request));
        poll_fn(|context| {
            if responder.poll_reset(context).is_ready() {
                return Poll::Ready(None);
            }
            let result = response_future.as_mut().poll(context);
            for response in interim_receiver.take(context) {
                responder.send_informational(response).ok();
            }
            result.map(Result::ok)
        })
        .await
    };
    if let Some(response) = response {
        send_response(response, responder).await;
    }
}

async fn send_response(response: Response<ResponseBody>, mut responder: SendResponse<Bytes>) {
    let (mut head, mut body) = response.into_parts();
    let http_exchange = head.extensions.remove::<Arc<Exchange>>();
    let is_body_empty = body.is_end_stream();
    // A middleware may have added hop-by-hop headers.
    headers::remove_hop_by_hop(&mut head.headers);
    if !head.headers.contains_key(DATE) {
        head.headers.extend(date().map(|date| (DATE, date)));
    }
    if !is_body_empty && let Some(length) = body.size_hint().exact() {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    let mut sender = match responder.send_response(Response::from_parts(head, ()), is_body_empty) {
        Ok(_) if is_body_empty => return,
        Ok(stream) => BodySender::new(stream),
        Err(_) => return responder.send_reset(Reason::INTERNAL_ERROR),
    };
    // If the client stops reading, the body is no longer polled, so its own timer cannot fire.
    let idle_timeout = async {
        http_exchange.as_ref()?.idle().await;
        Some(())
    };
    tokio::select! {
        biased;
        () = poll_fn(|context| sender.poll(&mut body, context)) => {}
        Some(()) = idle_timeout => responder.send_reset(Reason::CANCEL),
    }
}

fn date() -> Option<HeaderValue> {
    #[expect(clippy::disallowed_methods, reason = "nothing is decided by this time")]
    let now = jiff::Timestamp::now();
    DateTimePrinter::new().timestamp_to_rfc9110_string(&now).ok()?.try_into().ok()
}
