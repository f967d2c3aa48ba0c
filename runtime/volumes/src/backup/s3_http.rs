//! Blocking HTTP requests to an S3 server, with timeouts and retries. URLs are presigned, so no error may contain one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jiff::Timestamp;
use reqwest::header::{CONTENT_LENGTH, HeaderMap};
use reqwest::{Body, Client, Method, Url};
use skep_http::ClientSettings;
use skep_image::Environment;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::timeout;

use super::crypto::random_bytes;
use crate::error::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);
/// The longest time for which an S3 request may transfer nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The stall timeout for uploads. It is longer than `STALL_TIMEOUT`, because the socket's buffer hides the progress of the last megabytes.
const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long after its first attempt an S3 request is still retried. A server that has responded before always gets at least one retry.
const RETRY_PERIOD: Duration = Duration::from_secs(13);
/// Replaces `RETRY_PERIOD` when the server throttles requests.
const THROTTLED_RETRY_PERIOD: Duration = Duration::from_secs(120);
const BACKOFF_FIRST: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
const UPLOAD_CHUNK_BYTES: usize = 64 << 10;
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// A download whose average rate is below this counts as stalled.
const BYTES_PER_SECOND_MIN: u64 = 1024;

pub(super) struct Request<'a> {
    pub(super) method: Method,
    pub(super) url: Url,
    pub(super) headers: &'a [(&'static str, String)],
    pub(super) body: &'a Bytes,
}

pub(super) struct Response {
    pub(super) status: u16,
    headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Response {
    /// Whether the request succeeded. The body is checked too, because a server that fails after it has sent the status 200 sends an error
    /// document as the body.
    pub(super) fn is_success(&self) -> bool {
        let text = str::from_utf8(&self.body).unwrap_or_default().trim_start();
        let root_element =
            text.strip_prefix("<?xml").and_then(|rest| rest.split_once("?>")).map_or(text, |(_, rest)| rest);
        (200..300).contains(&self.status) && !root_element.trim_start().starts_with("<Error")
    }

    /// Whether the response means that the object is missing. A 404 from a proxy or for a missing bucket does not.
    pub(super) fn is_missing_object(&self) -> bool {
        self.status == 404 && (self.body.is_empty() || !matches!(self.code(), "" | "NoSuchBucket"))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(super) fn date(&self) -> Option<Timestamp> {
        jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(self.header("date")?).ok()
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.status == 429 || self.code().starts_with("SlowDown")
    }

    /// A one-word element of an error document. Free text is never used, because servers echo the signed request in it.
    pub(super) fn error_field(&self, name: &str) -> Option<&str> {
        let document = str::from_utf8(self.body.get(..).filter(|_| !self.is_success())?).ok()?;
        let (value, _) = document.split_once(&format!("<{name}>"))?.1.split_once('<')?;
        (value.len() <= 64 && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')).then_some(value)
    }

    pub(super) fn code(&self) -> &str {
        self.error_field("Code").unwrap_or_default()
    }

    pub(super) fn is_transient(&self) -> bool {
        matches!(self.status, 408 | 500 | 502..=504 | 520..=524)
            || self.is_throttled()
            || matches!(self.code(), "InternalError" | "ServiceUnavailable" | "BadDigest" | "IncompleteBody")
            || matches!(self.code(), "RequestTimeout" | "OperationAborted" | "ConditionalRequestConflict")
    }
}

pub(super) struct HttpClient {
    authority: String,
    client: Client,
    handle: Handle,
    runtime: Option<Runtime>,
    has_responded: AtomicBool,
}

impl HttpClient {
    pub(super) fn new(authority: &str, environment: &Environment) -> Result<Self> {
        let mut settings = ClientSettings::new(environment.certificate_bundle.clone());
        settings.connect_timeout = CONNECT_TIMEOUT;
        let client = skep_http::http_client(authority, &settings)
            .map_err(|reason| Error::new(format!("cannot connect to the S3 server {authority}: {reason}")))?;
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("s3").enable_all().build();
        let runtime = runtime.map_err(|error| Error::io("start the S3 client", &error))?;
        let handle = runtime.handle().clone();
        Ok(Self {
            authority: authority.to_owned(),
            client,
            handle,
            runtime: Some(runtime),
            has_responded: false.into(),
        })
    }

    /// Sends a request with retries, and returns the last response, whatever its status.
    pub(super) fn send(&self, request: &Request<'_>) -> Result<Response> {
        let (start_time, mut backoff) = (Instant::now(), BACKOFF_FIRST);
        loop {
            let attempt_result = self.handle.block_on(self.attempt(request));
            // One stalled connection to a working server must not end a long backup.
            let has_responded = self.has_responded.fetch_or(attempt_result.is_ok(), Ordering::Relaxed);
            let retry_period = if attempt_result.as_ref().is_ok_and(Response::is_throttled) {
                THROTTLED_RETRY_PERIOD
            } else {
                RETRY_PERIOD
            };
            let has_time = start_time.elapsed() + backoff < retry_period || (has_responded && backoff == BACKOFF_FIRST);
            if !has_time || !attempt_result.as_ref().map_or_else(Error::is_retryable, Response::is_transient) {
                return attempt_result;
            }
            let retry_after = attempt_result.ok().and_then(|response| response.header("retry-after")?.parse().ok());
            // Add jitter, so that nodes that were rejected at the same time do not retry at the same time.
            let delay = backoff / 2 + backoff * u32::from(random_bytes::<1>()?[0]) / 512;
            std::thread::sleep(delay.max(Duration::from_secs(retry_after.unwrap_or(0)).min(retry_period / 4)));
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }

    async fn attempt(&self, request: &Request<'_>) -> Result<Response> {
        let mut response = self.send_request(request).await?;
        let (start, mut body) = (Instant::now(), Vec::new());
        body.reserve(response.content_length().unwrap_or(0).min(16 << 20) as usize);
        while let Some(chunk) = timeout(STALL_TIMEOUT, response.chunk())
            .await
            .map_err(|_| self.timed_out())?
            .map_err(|error| self.failed(error))?
        {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(Error::new(format!("the S3 server {} sent a response larger than 1 GiB", self.authority)));
            }
            body.extend_from_slice(&chunk);
            if start.elapsed() > STALL_TIMEOUT + Duration::from_secs(body.len() as u64 / BYTES_PER_SECOND_MIN) {
                return Err(self.timed_out());
            }
        }
        let headers = std::mem::take(response.headers_mut());
        Ok(Response { status: response.status().as_u16(), headers, body: body.into() })
    }

    async fn send_request(&self, request: &Request<'_>) -> Result<reqwest::Response> {
        let mut builder = self.client.request(request.method.clone(), request.url.clone());
        for (name, value) in request.headers {
            builder = builder.header(*name, value);
        }
        let upload_progressed = Arc::new(AtomicBool::new(false));
        if request.method == Method::PUT {
            let length = request.body.len();
            builder =
                builder.header(CONTENT_LENGTH, length).body(upload_body(request.body, Arc::clone(&upload_progressed)));
        }
        let limit = if request.body.is_empty() { STALL_TIMEOUT } else { UPLOAD_STALL_TIMEOUT };
        let (mut response, mut last_progress) = (std::pin::pin!(builder.send()), Instant::now());
        while last_progress.elapsed() < limit {
            if let Ok(result) = timeout(Duration::from_secs(1), &mut response).await {
                return result.map_err(|error| self.failed(error));
            }
            if upload_progressed.swap(false, Ordering::Relaxed) {
                last_progress = Instant::now();
            }
        }
        Err(self.timed_out())
    }

    fn timed_out(&self) -> Error {
        self.unreachable("the request timed out")
    }

    fn unreachable(&self, cause: &str) -> Error {
        Error::retryable(format!(
            "cannot reach the S3 server {}: {cause}; check the URL, the network and the proxy settings",
            self.authority
        ))
    }

    fn failed(&self, error: reqwest::Error) -> Error {
        if error.is_timeout() {
            return self.timed_out();
        }
        let error = error.without_url();
        let mut cause: &(dyn std::error::Error + 'static) = &error;
        loop {
            let io_error = cause.downcast_ref::<io::Error>();
            // rustls reports a failed TLS handshake as a connect error of kind `InvalidData`.
            if error.is_connect() && io_error.is_some_and(|error| error.kind() == io::ErrorKind::InvalidData) {
                return Error::new(format!(
                    "TLS with the S3 server {} failed: {cause}; add its CA to the system's certificates, or use s3:http:// if it has no TLS",
                    self.authority
                ));
            }
            cause = match (io_error.and_then(io::Error::get_ref), cause.source()) {
                (Some(inner_error), _) => inner_error,
                (None, Some(source)) => source,
                (None, None) => return self.unreachable(&cause.to_string()),
            };
        }
    }
}

impl Drop for HttpClient {
    fn drop(&mut self) {
        // Dropping the tokio runtime normally would panic in an async caller.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Builds an HTTP request body that streams `data` without copying it. Sets `has_advanced` each time the HTTP client consumes a chunk, so
/// that a stalled upload can be detected.
fn upload_body(data: &Bytes, has_advanced: Arc<AtomicBool>) -> Body {
    let chunks: Vec<Bytes> = data.chunks(UPLOAD_CHUNK_BYTES).map(|chunk| data.slice_ref(chunk)).collect();
    Body::wrap_stream(futures::stream::iter(chunks.into_iter().map(move |chunk| {
        has_advanced.store(true, Ordering::Relaxed);
        io::Result::Ok(chunk)
    })))
}
