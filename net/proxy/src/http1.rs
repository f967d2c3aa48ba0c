//! Serves a client over HTTP/1. hyper cannot send interim responses, so they are written between its messages.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;

use http::header::{CONNECTION, HOST};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use hyper::body::Body;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

use crate::body::ResponseBody;
use crate::client_socket::ResetOnAbort;
use crate::client_stream::{ClientStream, StreamControl};
use crate::connection::Connection;
use crate::handler;
use crate::incoming::Incoming;
use crate::interim::InterimReceiver;
use crate::limits::HEADER_BYTES;

/// The maximum number of headers in a request or response. hyper allocates memory for this many for each message.
pub(crate) const MAX_HEADERS: usize = 256;

/// Serves an HTTP/1 connection until it ends or is upgraded. After `close_signal` resolves, no further request is accepted.
pub(crate) async fn serve(
    stream: ClientStream,
    connection: &Arc<Connection>,
    reset_on_abort: ResetOnAbort,
    close_signal: impl Future<Output = ()>,
) {
    let stream_control = stream.control();
    let service = service_fn(|request| {
        Box::pin(respond(request, connection.clone(), stream_control.clone(), reset_on_abort.clone()))
    });
    let mut server = Builder::new()
        .title_case_headers(true)
        .max_headers(MAX_HEADERS)
        // `max_buf_size` also limits the size of the request line and headers. hyper's header read timeout is disabled because the proxy
        // enforces its own deadline for each connection.
        .max_buf_size(HEADER_BYTES as usize)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    tokio::select! {
        biased;
        _ = &mut server => return,
        () = close_signal => {}
    }
    Pin::new(&mut server).graceful_shutdown();
    server.await.ok();
}

async fn respond(
    request: Request<hyper::body::Incoming>,
    connection: Arc<Connection>,
    control: Arc<StreamControl>,
    reset_on_abort: ResetOnAbort,
) -> Result<Response<ResponseBody>, Infallible> {
    let version = request.version();
    let mut request = request.map(Incoming::http1);
    // An absolute request target overrides `Host` (RFC 9112, section 3.2.2). Several `Host` headers are still an error.
    if request.uri().scheme().is_some() && request.headers().get_all(HOST).iter().count() == 1 {
        request.headers_mut().remove(HOST);
    }
    let interim_receiver = InterimReceiver::attach(&mut request);
    let mut awaits_continue = request.body().expectation.is_some();
    let mut response_future = pin!(handler::handle(connection, request));
    let Ok(mut response) = poll_fn(|context| {
        let result = response_future.as_mut().poll(context);
        for response in interim_receiver.take(context) {
            match response.status() {
                // hyper sends `100 Continue` itself.
                StatusCode::CONTINUE => awaits_continue = false,
                _ => control.queue(&encode(&response)),
            }
        }
        result
    })
    .await;
    poll_fn(|context| control.poll_dequeued(context)).await;
    // The client may now send its body or omit it, so the start of its next request is unknown.
    if awaits_continue && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if version == Version::HTTP_10 && response.body().size_hint().exact().is_none() {
        reset_on_abort.enable();
    }
    control.count_response();
    Ok(response)
}

fn encode(response: &Response<()>) -> Vec<u8> {
    let (code, reason) = (response.status().as_u16(), response.status().canonical_reason().unwrap_or_default());
    let mut head = format!("HTTP/1.1 {code} {reason}\r\n").into_bytes();
    for (name, value) in response.headers() {
        for byte in name.as_str().bytes() {
            head.push(if matches!(head.last(), Some(b'\n' | b'-')) { byte.to_ascii_uppercase() } else { byte });
        }
        head.extend([b": ", value.as_bytes(), b"\r\n"].concat());
    }
    head.extend(b"\r\n");
    head
}
