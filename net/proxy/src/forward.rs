//! Sends a request to one of an upstream's backends.
//!
//! **Invariant:** a request is sent again only if none of it was sent, or if it is idempotent, has no body and got no response.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_LENGTH, HOST, SET_COOKIE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version};
use hyper::body::Body;
use skep_routes::{Protocol, StickyCookie};

use crate::body::{RequestBody, ResponseBody, TaskBody};
use crate::exchange::Exchange;
use crate::pool::{Backend, Kind};
use crate::refusal::Refusal;
use crate::request::path_and_query;
use crate::upstream::Destination;
use crate::{Scheme, headers};

/// How often one request is handed to a connection. It may be what crashes the tasks.
const MAX_SENDS: usize = 3;
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A body of this size fits into any receive window.
const SHORT_BODY_BYTES: u64 = 16 << 10;

const BUSY: Refusal = Refusal(StatusCode::SERVICE_UNAVAILABLE, "The service has too many requests in progress.\n");
const NO_TASK: Refusal = Refusal(StatusCode::SERVICE_UNAVAILABLE, "The service has no running task.\n");

pub(crate) async fn forward(
    mut request: Request<RequestBody>,
    Destination { upstream, protocol }: &Destination,
    sticky: Option<&StickyCookie>,
    exchange: &Arc<Exchange>,
) -> Result<Response<ResponseBody>, Refusal> {
    let state = &exchange.connection.state;
    let slot = upstream.reserve(state.limits.requests_per_service).ok_or(BUSY)?;
    let kind = convert(&mut request, *protocol)?;
    let cookie = sticky.and_then(|sticky| headers::cookie(request.headers(), &sticky.name)).map(Vec::from);
    let has_upload = !request.body().is_end_stream();
    let is_repeatable = request.method().is_idempotent() && !has_upload;
    let (mut tried, mut sends) = (Vec::new(), 0);
    loop {
        let Some(backend) = upstream.choose(cookie.as_deref(), &tried) else {
            // The only task is being replaced, or a new one does not listen yet.
            if upstream.changed_at().is_some_and(|at| at.min(exchange.started).elapsed() < state.limits.task_wait) {
                tokio::time::sleep(TASK_POLL_INTERVAL).await;
                tried.clear();
                continue;
            }
            return Err(if tried.is_empty() { NO_TASK } else { Refusal::NO_RESPONSE });
        };
        exchange.progress().task = Some(backend.id.clone());
        // After one pooled connection has failed, the others are suspect too.
        let pooled = if sends == 0 { backend.reuse(kind, is_repeatable) } else { None };
        let is_new = pooled.is_none();
        let mut lease = match pooled {
            Some(lease) => lease,
            // Boxed, since the future is large and rarely needed.
            None => match Box::pin(backend.connect(kind, &state.dialer)).await {
                Ok(lease) => lease,
                Err(error) => {
                    exchange.progress().error = Some(format!("cannot connect to {}: {error}", backend.id));
                    backend.record_failure(&error);
                    upstream.suspect_outage();
                    tried.push(backend);
                    continue;
                }
            },
        };
        let copy = is_repeatable.then(|| copy_head(&request));
        sends += 1;
        match lease.send(request).await {
            Ok(response) => {
                let mut response = response.map(|body| {
                    ResponseBody::Task(Box::new(TaskBody::new(body, exchange.clone(), lease, has_upload, slot)))
                });
                clean_response(&mut response);
                if let Some(sticky) = sticky.filter(|_| cookie.as_deref() != Some(backend.cookie.as_bytes())) {
                    set_sticky_cookie(&mut response, sticky, &backend, exchange.connection.scheme);
                }
                return Ok(response);
            }
            Err(mut failure) => {
                let refusal = record_failure(failure.error(), &backend, exchange);
                let copy = copy.filter(|_| !failure.error().is_parse());
                request = failure.take_message().or(copy).filter(|_| sends < MAX_SENDS).ok_or(refusal)?;
                tried.extend(is_new.then_some(backend));
            }
        }
    }
}

/// Converts the request to the backend's version of HTTP.
fn convert(request: &mut Request<RequestBody>, protocol: Protocol) -> Result<Kind, Refusal> {
    let is_upgrade = request.headers().contains_key(UPGRADE);
    if protocol == Protocol::H2c && !is_upgrade {
        let host = request.headers_mut().remove(HOST).ok_or(Refusal::BAD_PATH)?;
        let uri =
            Uri::builder().scheme("http").authority(host.as_bytes()).path_and_query(path_and_query(request.uri()));
        *request.uri_mut() = uri.build().map_err(|_| Refusal::BAD_PATH)?;
        *request.version_mut() = Version::HTTP_2;
        return Ok(Kind::Http2);
    }
    *request.version_mut() = Version::HTTP_11;
    // The framing headers are always the proxy's own, so they cannot disagree with the body.
    let length = request.body().size_hint().exact();
    let had_length = request.headers_mut().remove(CONTENT_LENGTH).is_some();
    match length {
        Some(0) if !had_length && request.method().is_safe() => {}
        Some(length) => _ = request.headers_mut().insert(CONTENT_LENGTH, length.into()),
        None => _ = request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
    }
    Ok(if request.headers().get_all(AUTHORIZATION).iter().any(authenticates_connection) {
        Kind::Private
    } else if !is_upgrade && length.is_some_and(|length| length <= SHORT_BODY_BYTES) {
        Kind::Short
    } else {
        Kind::Streaming
    })
}

fn authenticates_connection(authorization: &HeaderValue) -> bool {
    let scheme = authorization.as_bytes().split(u8::is_ascii_whitespace).next().unwrap_or_default();
    scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
}

fn copy_head(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::default();
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    copy
}

/// Removes what belongs to the backend's connection.
fn clean_response(response: &mut Response<ResponseBody>) {
    *response.version_mut() = Version::HTTP_11;
    if response.headers().contains_key(TRANSFER_ENCODING) {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        headers::remove_hop_by_hop(response.headers_mut());
    }
}

fn set_sticky_cookie(response: &mut Response<ResponseBody>, sticky: &StickyCookie, backend: &Backend, scheme: Scheme) {
    let secure = if scheme == Scheme::Https { "; Secure" } else { "" };
    if let Ok(value) = format!("{}={}; {}{secure}", sticky.name, backend.cookie, sticky.attributes).try_into() {
        response.headers_mut().append(SET_COOKIE, value);
    }
}

/// Notes a failed request for the log and the balancer. Returns the response for the case that it is not sent again.
fn record_failure(error: &hyper::Error, backend: &Backend, exchange: &Exchange) -> Refusal {
    let cause = error.source();
    if let Some(cause) = cause.and_then(|cause| cause.downcast_ref::<io::Error>())
        && matches!(cause.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable)
    {
        backend.record_failure(cause);
    }
    let mut progress = exchange.progress();
    progress.error = Some(format!("request to {} failed: {}", backend.id, cause.unwrap_or(error)));
    progress.upload_error.unwrap_or(Refusal::NO_RESPONSE)
}
