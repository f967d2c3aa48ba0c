//! Sends a request to one of an upstream's backends.
//!
//! **Invariant:** a request is sent again only if the task has certainly not processed it, or if it is idempotent, has no body and got
//! no response.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_LENGTH, EXPECT, HOST, SET_COOKIE, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::Body;
use skep_routes::{Protocol, StickyCookie};

use crate::body::{RequestBody, ResponseBody, TaskBody};
use crate::client_stream::StreamControl;
use crate::exchange::Exchange;
use crate::interim::InterimRelay;
use crate::pool::{Backend, Kind};
use crate::refusal::Refusal;
use crate::request::path_and_query;
use crate::request_body::UploadHold;
use crate::route::TaskAsHost;
use crate::task_tls::is_protocol_refused;
use crate::upstream::{Destination, is_grpc};
use crate::{Scheme, headers, lock};

/// The maximum number of times that tasks may process one request, because the request itself may be crashing them.
const MAX_SENDS: usize = 3;
/// The maximum number of times that a request is handed to a connection, including attempts that leave it unprocessed.
const MAX_ATTEMPTS: usize = 6;
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum size of a request body that is assumed to fit into any server's TCP receive window.
const SHORT_BODY_BYTES: u64 = 16 << 10;

const BUSY: Refusal = Refusal(StatusCode::SERVICE_UNAVAILABLE, "The service has too many requests in progress.\n");
const NO_TASK: Refusal = Refusal(StatusCode::SERVICE_UNAVAILABLE, "The service has no running task.\n");

pub(crate) async fn forward(
    mut request: Request<RequestBody>,
    destination: &Destination,
    sticky_cookie: Option<&StickyCookie>,
    http_exchange: &Arc<Exchange>,
) -> Result<Response<ResponseBody>, Refusal> {
    let (state, upstream) = (&http_exchange.connection.state, &destination.upstream);
    let request_permit = upstream.reserve(state.limits.requests_per_service).ok_or(BUSY)?;
    // Some clients end a bodyless request with an empty frame or chunk, and some servers reject these methods if the request is chunked.
    if !request.body().is_end_stream() && (request.method().is_safe() || request.method() == Method::DELETE) {
        Box::pin(request.body_mut().probe()).await?;
    }
    let connection_kind = convert(&mut request, destination)?;
    if connection_kind == Kind::Http2
        && is_grpc(request.headers())
        && let Some(client) = request.extensions().get::<Arc<StreamControl>>()
    {
        client.count_pings_for(http_exchange);
    }
    let client = request.extensions_mut().remove();
    let task_as_host = request.extensions_mut().remove();
    let cookie =
        sticky_cookie.and_then(|sticky_cookie| headers::cookie(request.headers(), &sticky_cookie.name)).map(Vec::from);
    let has_upload = !request.body().is_end_stream();
    let is_repeatable = request.method().is_idempotent() && !has_upload;
    let (mut tried_backends, mut attempts, mut send_count) = (Vec::new(), 0, 0);
    loop {
        let Some(backend) = upstream.choose(cookie.as_deref(), &tried_backends) else {
            // If the tasks changed recently, wait and retry, because the only task may be being replaced, or a new one may not be listening
            // yet.
            if upstream.changed_at().is_some_and(|backends_changed_at| {
                backends_changed_at.min(http_exchange.started).elapsed() < state.limits.task_wait
            }) {
                tokio::time::sleep(TASK_POLL_INTERVAL).await;
                // The next task may need a protection that the request has not passed.
                if lock(&upstream.routed_at).is_some_and(|routed_at| routed_at >= http_exchange.started) {
                    return Err(NO_TASK);
                }
                tried_backends.clear();
                continue;
            }
            return Err(if tried_backends.is_empty() { NO_TASK } else { Refusal::NO_RESPONSE });
        };
        http_exchange.progress().task = Some(backend.id.clone());
        // Use a pooled connection only for the first attempt. After one has failed, the others may be stale too.
        let pooled_connection = if attempts == 0 { backend.reuse(connection_kind, is_repeatable) } else { None };
        let is_new_connection = pooled_connection.is_none();
        let mut connection_lease = match pooled_connection {
            Some(connection_lease) => connection_lease,
            // Box the future, because it is large and rarely needed.
            None => match Box::pin(backend.connect(connection_kind, &state.dialer)).await {
                Ok(connection_lease) => connection_lease,
                Err(error) => {
                    http_exchange.progress().error = Some(format!("cannot connect to {}: {error}", backend.id));
                    // A rejected protocol does not count against the backend. The client's `Content-Type` selects the protocol, and must
                    // not move other clients off their task.
                    if !is_protocol_refused(&error) {
                        backend.record_failure(&error);
                    }
                    tried_backends.push(backend);
                    continue;
                }
            },
        };
        // The backend's address has a translated port that the task would not recognise, so the `Host` header uses the task's own port.
        if let Some(TaskAsHost(port)) = task_as_host {
            set_host(&mut request, SocketAddr::new(backend.address.ip(), port)).map_err(|_| Refusal::BAD_PATH)?;
        }
        let retry_copy = is_repeatable.then(|| copy_head(&request));
        let upload_hold = expect_continue(&mut request);
        let interim_relay = InterimRelay {
            exchange: Arc::downgrade(http_exchange),
            client: client.clone(),
            upload_hold: upload_hold.clone(),
        };
        attempts += 1;
        match connection_lease.send(request, interim_relay).await {
            Ok(response) if has_unknown_coding(response.headers()) => {
                return Err(record_failure(
                    &io::Error::other("unsupported Transfer-Encoding"),
                    &backend,
                    http_exchange,
                ));
            }
            Ok(response) => {
                let upload_guard = upload_hold.map(|hold| hold.abandon.drop_guard());
                let mut response = response.map(|body| {
                    ResponseBody::Task(Box::new(TaskBody::new(
                        body,
                        http_exchange.clone(),
                        connection_lease,
                        has_upload,
                        upload_guard,
                        request_permit,
                    )))
                });
                clean_response(&mut response);
                if let Some(sticky_cookie) =
                    sticky_cookie.filter(|_| cookie.as_deref() != Some(backend.cookie.as_bytes()))
                {
                    set_sticky_cookie(&mut response, sticky_cookie, &backend, http_exchange.origin.scheme);
                }
                return Ok(response);
            }
            Err(failure) => {
                let error_response = record_failure(&failure.error, &backend, http_exchange);
                // Do not exclude an HTTP/2 backend from retries just because it rejected the stream without processing it. That backend is
                // still running, and may be the only one.
                let is_backend_alive = connection_kind == Kind::Http2 && failure.unprocessed.is_some();
                tried_backends.extend((is_new_connection && !is_backend_alive).then_some(backend));
                send_count += usize::from(failure.unprocessed.is_none());
                let retry_copy = retry_copy.filter(|_| !failure.is_malformed && send_count < MAX_SENDS);
                let retry_request = failure.unprocessed.map(|request| *request).or(retry_copy);
                request = retry_request.filter(|_| attempts < MAX_ATTEMPTS).ok_or(error_response)?;
            }
        }
    }
}

/// If the client is still waiting for `100 Continue`, holds the upload until the task requests it.
fn expect_continue(request: &mut Request<RequestBody>) -> Option<UploadHold> {
    request.headers_mut().remove(EXPECT);
    let upload_hold = request.body_mut().hold()?;
    request.headers_mut().insert(EXPECT, HeaderValue::from_static("100-continue"));
    Some(upload_hold)
}

/// Whether the body has an unknown transfer coding. `Transfer-Encoding` is not forwarded, so the client could not decode such a body.
fn has_unknown_coding(header_map: &HeaderMap) -> bool {
    headers::tokens(header_map, TRANSFER_ENCODING)
        .any(|coding| !["chunked", "identity", ""].iter().any(|known| coding.eq_ignore_ascii_case(known)))
}

/// Converts the request to the backend's version of HTTP, and returns the kind of connection that it needs.
fn convert(request: &mut Request<RequestBody>, destination: &Destination) -> Result<Kind, Refusal> {
    let is_upgrade = request.headers().contains_key(UPGRADE);
    // The framing headers are always the proxy's own, so they cannot disagree with the body.
    let length = request.body().size_hint().exact();
    let had_length = request.headers_mut().remove(CONTENT_LENGTH).is_some();
    let needs_length = matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH);
    if let Some(length) = length.filter(|length| *length > 0 || had_length || needs_length) {
        request.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    if destination.protocol_for(request.headers()) == Protocol::H2c && !is_upgrade {
        // HTTP/2 forbids these headers, which a middleware may have added.
        let accepts_trailers = headers::has_token(request.headers(), TE, "trailers");
        headers::remove_hop_by_hop(request.headers_mut());
        request.headers_mut().extend(accepts_trailers.then(|| (TE, HeaderValue::from_static("trailers"))));
        let scheme = if destination.is_tls() { "https" } else { "http" };
        let host = request.headers_mut().remove(HOST).ok_or(Refusal::BAD_PATH)?;
        let uri =
            Uri::builder().scheme(scheme).authority(host.as_bytes()).path_and_query(path_and_query(request.uri()));
        *request.uri_mut() = uri.build().map_err(|_| Refusal::BAD_PATH)?;
        *request.version_mut() = Version::HTTP_2;
        return Ok(Kind::Http2);
    }
    *request.version_mut() = Version::HTTP_11;
    if length.is_none() {
        request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    Ok(if request.headers().get_all(AUTHORIZATION).iter().any(authenticates_connection) {
        Kind::Private
    } else if !is_upgrade && length.is_some_and(|length| length <= SHORT_BODY_BYTES) {
        Kind::Short
    } else {
        Kind::Streaming
    })
}

/// Changes the host of a request that has been converted to the backend's HTTP version.
fn set_host(request: &mut Request<RequestBody>, address: SocketAddr) -> http::Result<()> {
    if request.version() == Version::HTTP_2 {
        *request.uri_mut() = http::uri::Builder::from(request.uri().clone()).authority(address.to_string()).build()?;
    } else {
        request.headers_mut().insert(HOST, address.to_string().try_into()?);
    }
    Ok(())
}

fn authenticates_connection(authorization: &HeaderValue) -> bool {
    let scheme = authorization.as_bytes().split(u8::is_ascii_whitespace).next().unwrap_or_default();
    scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
}

fn copy_head(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut request_copy = Request::default();
    *request_copy.method_mut() = request.method().clone();
    *request_copy.uri_mut() = request.uri().clone();
    *request_copy.version_mut() = request.version();
    *request_copy.headers_mut() = request.headers().clone();
    request_copy
}

/// Removes the parts of a response that apply only to the backend's connection.
fn clean_response(response: &mut Response<ResponseBody>) {
    *response.version_mut() = Version::HTTP_11;
    if response.headers().contains_key(TRANSFER_ENCODING) {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        headers::remove_hop_by_hop(response.headers_mut());
    }
}

fn set_sticky_cookie(
    response: &mut Response<ResponseBody>,
    sticky_cookie: &StickyCookie,
    backend: &Backend,
    scheme: Scheme,
) {
    let secure_attribute = if scheme == Scheme::Https { "; Secure" } else { "" };
    if let Ok(cookie_header) =
        format!("{}={}; {}{secure_attribute}", sticky_cookie.name, backend.cookie, sticky_cookie.attributes).try_into()
    {
        response.headers_mut().append(SET_COOKIE, cookie_header);
    }
}

/// Records a failed request for the log and the load balancer. Returns the error response to use if the request is not retried.
fn record_failure(error: &io::Error, backend: &Backend, exchange: &Exchange) -> Refusal {
    if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable) {
        backend.record_failure(error);
    }
    let mut progress = exchange.progress();
    progress.error = Some(format!("request to {} failed: {error}", backend.id));
    progress.upload_error.unwrap_or(Refusal::NO_RESPONSE)
}
