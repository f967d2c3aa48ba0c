//! Middleware that buffers complete HTTP request and response bodies in memory.
//!
//! **Invariant:** memory counts against the limits from before its allocation until its last byte has been sent on.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::{Instant, timeout_at};

use super::Call;
use super::read_ahead::ReadAhead;
use crate::body::{RequestBody, ResponseBody};
use crate::exchange::Exchange;
use crate::lock;
use crate::refusal::Refusal;
use crate::upstream::is_grpc;

/// The number of bytes that a client has to send within each `Limits::buffer_progress`.
const PROGRESS_BYTES: usize = 64 << 10;

const NO_MEMORY: Refusal = Refusal(StatusCode::SERVICE_UNAVAILABLE, "The proxy's buffers are full. Try again later.\n");
const TOO_SLOW: Refusal = Refusal(StatusCode::REQUEST_TIMEOUT, "The request's body arrives too slowly.\n");
const INCOMPLETE: Refusal = Refusal(StatusCode::BAD_REQUEST, "The request's body is incomplete.\n");
/// The refusal of an oversized response, with the same status code as in Traefik.
pub(super) const RESPONSE_TOO_LARGE: Refusal =
    Refusal(StatusCode::INTERNAL_SERVER_ERROR, "The service's response is too large.\n");

/// The number of bytes that all buffers of a proxy have reserved.
#[derive(Clone, Default)]
pub(crate) struct BufferMemory(Arc<Mutex<Usage>>);

#[derive(Default)]
struct Usage {
    total: usize,
    /// The reserved bytes by service ID. They are not counted by route, because a service can have many routes and each update replaces
    /// them.
    services: HashMap<String, usize>,
}

struct Buffer {
    data: Vec<u8>,
    reserved: usize,
    memory: BufferMemory,
    body_limit: usize,
    /// The service whose memory limit this buffer counts against; empty for a route without a target.
    service: String,
    service_limit: usize,
    memory_limit: usize,
}

impl Buffer {
    fn new(http_exchange: &Exchange, max_bytes: u64) -> Self {
        let state = &http_exchange.connection.state;
        let target = http_exchange.route.as_ref().and_then(|route| route.target.as_ref());
        Self {
            data: Vec::new(),
            reserved: 0,
            memory: state.buffers.clone(),
            body_limit: max_bytes.min(state.limits.buffered_body as u64) as usize,
            service: target.map(|(id, _)| id.clone()).unwrap_or_default(),
            service_limit: state.limits.buffered_per_service,
            memory_limit: state.limits.buffered_total,
        }
    }

    /// Grows the buffer's memory reservation to `capacity` bytes. Fails if the total for the service, or for the whole proxy, would exceed
    /// its memory limit divided by `limit_divisor`.
    fn grow(&mut self, capacity: usize, limit_divisor: usize) -> Result<(), Refusal> {
        let added_bytes = capacity - self.reserved;
        let mut memory_usage = lock(&self.memory.0);
        let service_bytes = memory_usage.services.get(&self.service).unwrap_or(&0) + added_bytes;
        if service_bytes > self.service_limit / limit_divisor
            || memory_usage.total + added_bytes > self.memory_limit / limit_divisor
        {
            return Err(NO_MEMORY);
        }
        memory_usage.total += added_bytes;
        memory_usage.services.insert(self.service.clone(), service_bytes);
        drop(memory_usage);
        self.reserved = capacity;
        self.data.try_reserve_exact(capacity - self.data.len()).map_err(|_| NO_MEMORY)
    }

    fn append(&mut self, data: &[u8], too_large: Refusal) -> Result<(), Refusal> {
        let length = self.data.len() + data.len();
        if length > self.body_limit {
            return Err(too_large);
        }
        if length > self.reserved {
            self.grow(length.max(self.reserved + self.reserved / 4).min(self.body_limit), 1)?;
        }
        self.data.extend_from_slice(data);
        Ok(())
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut memory_usage = lock(&self.memory.0);
        memory_usage.total -= self.reserved;
        if let Some((service, bytes)) = memory_usage.services.remove_entry(&self.service)
            && bytes > self.reserved
        {
            memory_usage.services.insert(service, bytes - self.reserved);
        }
    }
}

/// Buffers the request body so that its length is known. A body whose length is already known is streamed if it does not fit in memory.
pub(super) async fn buffer_request(call: &mut Call<'_>) -> Result<(), Refusal> {
    // Do not buffer gRPC requests. A streaming client may wait for the response before it ends the request body, so buffering could block
    // forever.
    if call.body.try_clone().is_some() || is_grpc(&call.head.headers) {
        return Ok(());
    }
    let mut buffer = Buffer::new(call.exchange, u64::MAX);
    // Reserve memory for the declared `Content-Length` only within half of the buffer limit, and otherwise stream the body. A client could
    // declare a length and never send the data. The other half stays available for bodies that must be buffered.
    if let Some(length) = call.body.size_hint().exact()
        && (length > buffer.body_limit as u64 || buffer.grow(length as usize, 2).is_err())
    {
        return Ok(());
    }
    read_request(call, buffer, Refusal::TOO_LARGE).await.map(drop)
}

/// Buffers the request's body, and returns a second handle to it.
pub(super) async fn copy_request(
    call: &mut Call<'_>,
    max_body_bytes: u64,
    too_large_error: Refusal,
) -> Result<RequestBody, Refusal> {
    let buffer = Buffer::new(call.exchange, max_body_bytes);
    if call.body.size_hint().lower() > buffer.body_limit as u64 {
        return Err(too_large_error);
    }
    match call.body.try_clone() {
        Some(body_copy) => Ok(body_copy),
        None => read_request(call, buffer, too_large_error).await.map(RequestBody::buffered),
    }
}

async fn read_request(call: &mut Call<'_>, mut buffer: Buffer, too_large_error: Refusal) -> Result<Bytes, Refusal> {
    let progress_timeout = call.exchange.connection.state.limits.buffer_progress;
    let (mut deadline, mut next_progress_bytes) = (Instant::now() + progress_timeout, PROGRESS_BYTES);
    while let Some(frame) = timeout_at(deadline, call.body.frame()).await.map_err(|_| TOO_SLOW)? {
        let frame = frame.map_err(|_| call.exchange.progress().upload_error.unwrap_or(INCOMPLETE))?;
        buffer.append(frame.data_ref().map_or(&[], |data| data), too_large_error)?;
        if buffer.data.len() >= next_progress_bytes {
            (deadline, next_progress_bytes) = (Instant::now() + progress_timeout, buffer.data.len() + PROGRESS_BYTES);
        }
    }
    let data = Bytes::from_owner(buffer);
    call.head.headers.remove(EXPECT);
    call.head.headers.insert(CONTENT_LENGTH, data.len().into());
    call.body = RequestBody::buffered(data.clone());
    Ok(data)
}

/// Rejects a response above the size limit before any of it is sent to the client. Only a response of unknown length has to be buffered for
/// that.
pub(super) async fn limit_response(
    response: Response<ResponseBody>,
    max_body_bytes: u64,
    too_large: Refusal,
    http_exchange: &Arc<Exchange>,
) -> Result<Response<ResponseBody>, Refusal> {
    let body = response.body();
    if body.is_end_stream() || matches!(body, ResponseBody::Own(_)) || response.status().is_informational() {
        return Ok(response);
    }
    if let Some(length) = body.size_hint().exact() {
        return if length > max_body_bytes { Err(too_large) } else { Ok(response) };
    }
    let (head, mut body) = response.into_parts();
    let (mut buffer, mut trailers) = (Buffer::new(http_exchange, max_body_bytes), None);
    while let Some(frame) = body.frame().await {
        match frame.map_err(|_| Refusal::NO_RESPONSE)?.into_data() {
            Ok(data) => buffer.append(&data, too_large)?,
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    let body = ReadAhead { data: Bytes::from_owner(buffer), trailers, rest: None, exchange: http_exchange.clone() };
    Ok(Response::from_parts(head, body.into()))
}
