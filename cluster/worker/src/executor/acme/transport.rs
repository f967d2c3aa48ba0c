//! The HTTP side of the ACME client: pacing, nonces, `Retry-After` and error responses.

use std::collections::VecDeque;
use std::error::Error as StdError;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::header::{DATE, HeaderMap, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{Method, Request, Response, StatusCode, Uri};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use rustix::fs::{MemfdFlags, memfd_create};
use skep_cluster_model::executor::{AcmeError, AcmeProblem, AcmeServer};
use skep_http::ClientSettings;

use super::{BAD_NONCE, convert_problem, lock};

/// The size limit for an ACME response. The largest is a certificate chain, which is saved in the swarm's store.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const AGENT: &str = concat!("skep/", env!("CARGO_PKG_VERSION"), " instant-acme");
/// Let's Encrypt allows each IP address 20 nonce requests per second.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REPLAY_NONCE: &str = "replay-nonce";
const NONCES_MAX: usize = 16;
const NONCE_AGE_MAX: Duration = Duration::from_mins(1);

/// Spaces requests evenly. It holds the earliest time at which the next request may be sent.
#[derive(Default)]
pub(super) struct Pacer(Mutex<Option<Instant>>);

impl Pacer {
    /// Reserves the next time slot for a request, and returns how long to wait for it.
    fn reserve(&self, now: Instant) -> Duration {
        let mut next_slot = lock(&self.0);
        let slot = next_slot.map_or(now, |next_slot| next_slot.max(now));
        *next_slot = Some(slot + REQUEST_INTERVAL);
        slot - now
    }
}

/// Unused ACME nonces, newest first. Without this cache, instant-acme would discard the last nonce of each call and fetch a new one for the
/// next call.
#[derive(Default)]
struct Nonces(Mutex<VecDeque<(Instant, HeaderValue)>>);

impl Nonces {
    /// Moves a response's nonce from its headers into the cache, so that the nonce is used only once.
    fn collect(&self, headers: &mut HeaderMap, now: Instant) {
        let Some(nonce) = headers.remove(REPLAY_NONCE) else { return };
        let mut nonces = lock(&self.0);
        nonces.push_front((now, nonce));
        nonces.truncate(NONCES_MAX);
    }

    fn take(&self, now: Instant) -> Option<HeaderValue> {
        lock(&self.0).pop_front().filter(|(received_at, _)| now - *received_at < NONCE_AGE_MAX).map(|(_, nonce)| nonce)
    }
}

/// Sends instant-acme's requests. It reports error responses itself, because instant-acme drops their status and `Retry-After`.
#[derive(Clone)]
pub(super) struct Transport {
    client: reqwest::Client,
    pacer: Arc<Pacer>,
    nonces: Arc<Nonces>,
    /// The swarm's `--acme-ca`, which `client` reads by path at its first handshake.
    _roots: Option<Arc<File>>,
}

impl Transport {
    pub(super) fn new(server: &AcmeServer, mut settings: ClientSettings, pacer: Arc<Pacer>) -> Result<Self, AcmeError> {
        // instant-acme panics on an invalid URL.
        let directory_uri = server.directory.parse::<Uri>().ok();
        let authority = directory_uri.as_ref().and_then(Uri::authority);
        let authority = authority.ok_or_else(|| AcmeError::Protocol(format!("{} is not a URL", server.directory)))?;
        let ca_bundle = (!server.ca_pem.is_empty()).then(|| memory_file(&server.ca_pem));
        let ca_bundle =
            ca_bundle.transpose().map_err(|error| AcmeError::Unreachable(format!("cannot load --acme-ca: {error}")))?;
        if let Some(ca_bundle_file) = &ca_bundle {
            settings.certificate_bundle = Some(format!("/proc/self/fd/{}", ca_bundle_file.as_raw_fd()).into());
        }
        let client = skep_http::http_client(authority.as_str(), &settings).map_err(AcmeError::Unreachable)?;
        Ok(Self { client, pacer, nonces: Arc::default(), _roots: ca_bundle.map(Arc::new) })
    }

    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, AcmeError> {
        let (mut request_parts, body) = request.into_parts();
        let is_nonce_request = request_parts.method == Method::HEAD;
        if is_nonce_request && let Some(nonce) = self.nonces.take(Instant::now()) {
            let (mut response_parts, ()) = Response::new(()).into_parts();
            response_parts.headers.insert(REPLAY_NONCE, nonce);
            return Ok(BytesResponse { parts: response_parts, body: Box::new(Bytes::new()) });
        }
        tokio::time::sleep(self.pacer.reserve(Instant::now())).await;
        let Ok(body) = body.collect().await;
        request_parts.headers.insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let request =
            self.client.request(request_parts.method, request_parts.uri.to_string()).headers(request_parts.headers);
        let response = request.body(body.to_bytes()).send().await.map_err(|error| connection_error(&error))?;
        let (mut response_parts, body) = Response::<reqwest::Body>::from(response).into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| AcmeError::Protocol(format!("cannot read the response: {error}")))?.to_bytes();
        if !is_nonce_request {
            self.nonces.collect(&mut response_parts.headers, Instant::now());
        }
        check_response(response_parts.status, &response_parts.headers, &body)?;
        if let Some(delay) = retry_after(&response_parts.headers) {
            skep_http::record_retry_after(delay);
        }
        Ok(BytesResponse { parts: response_parts, body: Box::new(body) })
    }
}

impl HttpClient for Transport {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let transport = self.clone();
        Box::pin(async move { transport.send(request).await.map_err(|error| Error::Other(Box::new(error))) })
    }
}

fn memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("acme-ca", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Passes the responses that instant-acme handles well: successes, and rejected nonces.
fn check_response(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Result<(), AcmeError> {
    if status.is_success() {
        // Reject responses that make instant-acme panic: an invalid `newNonce` URL, which serde would also read from a JSON array, and a
        // `Retry-After` that overflows.
        let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        if json.is_array() || json["newNonce"].as_str().is_some_and(|url| url.parse::<Uri>().is_err()) {
            return Err(AcmeError::Protocol("the directory has no valid newNonce URL".to_owned()));
        }
        if retry_after(headers).is_some_and(|delay| delay.as_secs() > u64::from(u32::MAX)) {
            return Err(AcmeError::Protocol("Retry-After is out of range".to_owned()));
        }
        return Ok(());
    }
    let mut problem =
        serde_json::from_slice::<Problem>(body).map(|problem| convert_problem(&problem)).unwrap_or_default();
    if problem.kind == BAD_NONCE && status == StatusCode::BAD_REQUEST {
        return Ok(());
    }
    if problem.detail.is_empty() {
        problem.detail = format!("HTTP status {status}");
    }
    Err(AcmeError::Problem(AcmeProblem { status: status.as_u16(), retry_after: retry_after(headers), ..problem }))
}

/// Parses `Retry-After`. A date is measured from the response's `Date` header, so the two clocks need not agree.
pub(in crate::executor) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let parser = jiff::fmt::rfc2822::DateTimeParser::new();
    let response_time = parser.parse_timestamp(headers.get(DATE)?.as_bytes()).ok()?;
    parser.parse_timestamp(value).ok()?.duration_since(response_time).try_into().ok()
}

/// Classifies an error by its innermost cause.
pub(in crate::executor) fn connection_error(error: &(dyn StdError + 'static)) -> AcmeError {
    // The error inside an `io::Error` is not its `source`.
    if let Some(inner_error) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        return connection_error(inner_error);
    }
    match (error.downcast_ref::<rustls::Error>(), error.source()) {
        (Some(rustls::Error::InvalidCertificate(_) | rustls::Error::General(_)), _) => {
            AcmeError::Untrusted(error.to_string())
        }
        (_, Some(source)) => connection_error(source),
        (_, None) => AcmeError::Unreachable(error.to_string()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::convert_error;
    use super::*;

    fn headers(retry_after: &'static str) -> HeaderMap {
        let values = [(DATE, "Thu, 01 Jan 2026 00:00:00 GMT"), (RETRY_AFTER, retry_after)];
        values.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn acme_error_response_keeps_status_and_retry_after() {
        let body = br#"{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many"}"#;
        for value in ["120", "Thu, 01 Jan 2026 00:02:00 GMT"] {
            let error = check_response(StatusCode::TOO_MANY_REQUESTS, &headers(value), body).unwrap_err();
            let retry_after = Some(Duration::from_secs(120));
            let expected =
                AcmeProblem { kind: "rateLimited".into(), detail: "too many".into(), status: 429, retry_after };
            assert_eq!(convert_error(Error::Other(Box::new(error))), AcmeError::Problem(expected));
        }
        let empty = check_response(StatusCode::NOT_FOUND, &HeaderMap::new(), b"");
        assert!(matches!(empty, Err(AcmeError::Problem(AcmeProblem { status: 404, .. }))));
    }

    #[test]
    fn input_that_would_panic_the_acme_library_is_an_error() {
        for body in [r#"{"newNonce": "not a URL"}"#, r#"["not a URL", "", "", null, null, null, null]"#] {
            assert!(check_response(StatusCode::OK, &HeaderMap::new(), body.as_bytes()).is_err());
        }
        assert!(check_response(StatusCode::OK, &headers("18446744073709551615"), b"{}").is_err());
        let server = AcmeServer { directory: "not a URL".into(), ca_pem: String::new() };
        assert!(Transport::new(&server, ClientSettings::default(), Arc::default()).is_err());
    }

    #[test]
    fn acme_requests_are_paced_without_burst_after_idle_time() {
        let (pacer, start) = (Pacer::default(), Instant::now());
        for now in [start, start + Duration::from_secs(10)] {
            assert_eq!([now; 3].map(|now| pacer.reserve(now)), [0, 1, 2].map(|turn| REQUEST_INTERVAL * turn));
        }
    }

    #[test]
    fn acme_server_with_unknown_issuer_is_reported_as_untrusted() {
        let tls = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        assert!(matches!(connection_error(&io::Error::other(io::Error::other(tls))), AcmeError::Untrusted(_)));
        assert!(matches!(connection_error(&io::Error::from(io::ErrorKind::TimedOut)), AcmeError::Unreachable(_)));
    }
}
