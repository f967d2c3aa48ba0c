//! HTTP transport to one registry endpoint: authentication, redirects, retries with backoff, and timeouts.
//!
//! Invariants:
//! - Credentials go only to the endpoint and to the token server it names; the client certificate only to the
//!   endpoint's host.
//! - A URL from a response may resolve to an internal address only if the response itself came from an address that is at least as
//!   internal.
//! - Every wait has a limit, and so has the number of attempts.

mod authentication;

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, LOCATION, RETRY_AFTER};
use reqwest::{Method, Response, Url};
use rustls::ClientConfig;
use serde::Deserialize;
use skep_http::{AddressScope, ClientSettings, Proxies, build_client, tls_config_for_host};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use self::authentication::{Session, bearer_header};
use super::error::{CONNECTING, RegistryError, is_retryable_status};
use super::outgoing::RequestBody;
use super::redirect::check_redirect;
use super::settings::{Credentials, RegistrySettings, Timeouts};
use crate::digest::Digest;
use crate::registries::{Endpoint, Scheme};

/// A download slower than this on average is treated as stalled.
const BYTES_PER_SECOND_MIN: u64 = 1024;
const REDIRECTS_MAX: usize = 10;
const ERROR_BYTES_MAX: usize = 64 << 10;
const DETAIL_CHARACTERS_MAX: usize = 300;
/// Multiplier of the response timeout for requests with a body: the registry needs time to process an uploaded blob.
const UPLOAD_TIMEOUT_FACTOR: u32 = 8;
/// The timeout for the headers of a manifest or blob, as a multiple of the stall timeout: five minutes by default. Some pull-through
/// caches send nothing until they have the whole object.
const CONTENT_TIMEOUT_FACTOR: u32 = 20;
/// How timeout errors describe the wait for the headers of a manifest or blob.
const CONTENT: &str = "the response";

/// A connection pool to one endpoint, with its credentials and authentication state.
pub(crate) struct Transport {
    pub(super) endpoint: Endpoint,
    pub(super) timeouts: Timeouts,
    /// The clients for the endpoint's host.
    for_host: Clients,
    /// The HTTP clients for hosts other than the endpoint's. They do not send the client certificate.
    others: Clients,
    credentials: Option<Credentials>,
    /// The scopes to request tokens for; if empty, those of the registry's challenge.
    scopes: Vec<String>,
    session: Mutex<Session>,
}

/// One HTTP client for each restriction on the IP addresses that a host name may resolve to.
#[derive(Clone)]
struct Clients {
    unrestricted: reqwest::Client,
    local: reqwest::Client,
    outside: reqwest::Client,
}

/// A request URL and the addresses its host name may resolve to.
#[derive(Debug, Clone)]
pub(super) struct ScopedUrl {
    pub(super) url: Url,
    reach: AddressScope,
}

/// The distribution specification's error document.
#[derive(Deserialize)]
struct ErrorDocument {
    errors: Vec<ErrorEntry>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    #[serde(default)]
    code: String,
    #[serde(default)]
    message: Option<String>,
}

/// An error response: the status and the registry's message.
#[derive(Debug)]
pub(super) struct ErrorResponse {
    pub(super) status: u16,
    /// The first error code in the response, such as `MANIFEST_UNKNOWN`.
    pub(super) code: String,
    /// The error in Docker's format: `manifest unknown: manifest unknown`.
    pub(super) detail: String,
    request: String,
}

/// Reads a response body and measures its throughput, counting only the time spent waiting for it.
struct BodyReader {
    response: Response,
    host: String,
    stall_timeout: Duration,
    waited: Duration,
    bytes: u64,
}

/// The outcome of a request that got a response.
pub(super) enum RequestOutcome {
    Good(Response),
    Refused(ErrorResponse),
}

impl Transport {
    pub(crate) fn new(
        endpoint: Endpoint,
        credentials: Option<Credentials>,
        settings: &RegistrySettings,
    ) -> Result<Transport, RegistryError> {
        let client_error = |reason: String| RegistryError::Client { host: endpoint.host.clone(), reason };
        let authority = endpoint.host.split('/').next().unwrap_or_default();
        let verify_tls = endpoint.scheme != Scheme::HttpsUnverified;
        let client_settings = settings.client_settings();
        let tls = tls_config_for_host(authority, &client_settings, verify_tls).map_err(client_error)?;
        let proxies = Proxies::from_env().map_err(client_error)?;
        let build_clients =
            |tls| Clients::new(tls, &proxies, &client_settings).map_err(|error| client_error(error.to_string()));
        let host_clients = build_clients(tls.for_host)?;
        let other_clients = tls.others.map_or_else(|| Ok(host_clients.clone()), build_clients)?;
        let authorization_header =
            credentials.as_ref().and_then(|credentials| credentials.registry_token.as_deref()).and_then(bearer_header);
        let repository = (!endpoint.repository.is_empty()).then(|| format!("repository:{}:pull", endpoint.repository));
        let scopes = repository.into_iter().collect();
        let session = Mutex::new(Session { header: authorization_header, ..Session::default() });
        let timeouts = settings.timeouts.clone();
        Ok(Transport {
            endpoint,
            timeouts,
            for_host: host_clients,
            others: other_clients,
            credentials,
            scopes,
            session,
        })
    }

    /// Requests no repository scope: the registry's challenge specifies what a login needs.
    pub(super) fn use_login_scopes(&mut self) {
        self.scopes.clear();
    }

    /// Requests push scope, and pull scope for the repositories that blobs are mounted from.
    pub(super) fn use_push_scopes(&mut self, mount_sources: &[String]) {
        self.scopes = vec![format!("repository:{}:pull,push", self.endpoint.repository)];
        self.scopes.extend(mount_sources.iter().map(|repository| format!("repository:{repository}:pull")));
    }

    pub(super) fn host(&self) -> String {
        self.endpoint.host.clone()
    }

    /// Whether traffic could be intercepted: plain HTTP or unverified TLS.
    fn is_insecure(&self) -> bool {
        self.endpoint.scheme != Scheme::Https
    }

    pub(super) fn api_url(&self, path: &str) -> Result<Url, RegistryError> {
        let scheme = if self.endpoint.scheme == Scheme::Http { "http" } else { "https" };
        let text = format!("{scheme}://{}/v2/{path}", self.endpoint.host);
        let invalid_url_error = |error| RegistryError::Client {
            host: self.host(),
            reason: format!("{text:?} is not a valid URL: {error}"),
        };
        Url::parse(&text).map_err(invalid_url_error)
    }

    /// GETs a path below `/v2/`, with retries.
    pub(super) async fn get_api_path(&self, path: &str) -> Result<RequestOutcome, RegistryError> {
        self.request_with_retries(Method::GET, &self.api_url(path)?, &HeaderMap::new(), None).await
    }

    /// GETs a URL of this endpoint that is outside the registry API.
    pub(crate) async fn get_url(&self, url: &Url) -> Result<Response, RegistryError> {
        match self.request_with_retries(Method::GET, url, &HeaderMap::new(), None).await? {
            RequestOutcome::Good(response) => Ok(response),
            RequestOutcome::Refused(error_response) => Err(self.status_error(error_response)),
        }
    }

    /// Retries a request until the registry accepts or rejects it, or no attempts remain.
    pub(super) async fn request_with_retries(
        &self,
        method: Method,
        url: &Url,
        headers: &HeaderMap,
        body: Option<&RequestBody>,
    ) -> Result<RequestOutcome, RegistryError> {
        let scoped_url = ScopedUrl { url: url.clone(), reach: AddressScope::Anywhere };
        let mut attempt = 0;
        loop {
            attempt += 1;
            let result = self.send_authenticated(&method, &scoped_url, headers, body).await;
            let (error, retry_delay) = match result {
                Ok(RequestOutcome::Refused(error_response)) if is_retryable_status(error_response.status) => {
                    (self.status_error(error_response), None)
                }
                Err(AttemptError::Busy { seconds, refusal: error_response }) => {
                    (self.status_error(error_response), Some(Duration::from_secs(seconds)))
                }
                Err(AttemptError::Error(error)) if error.is_retryable() => (error, None),
                Err(AttemptError::Error(error)) => return Err(error),
                Ok(request_outcome) => return Ok(request_outcome),
            };
            let max_attempts = self.max_attempts_for_error(&error);
            let retry_delay = retry_delay.unwrap_or_else(|| self.timeouts.backoff_delay(attempt));
            if retry_delay > self.timeouts.retry_after_max {
                return Err(self.rate_limit_error(error, retry_delay));
            }
            if attempt >= max_attempts {
                return Err(error);
            }
            tracing::debug!(registry = %self.endpoint.host, %error, wait = ?retry_delay, "retrying request");
            sleep(retry_delay).await;
        }
    }

    /// As [`Transport::request_with_retries`], but to a URL given by the registry and without retries, for requests that must
    /// not be sent twice to the same URL.
    pub(super) async fn request_without_retries(
        &self,
        method: Method,
        scoped_url: &ScopedUrl,
        headers: &HeaderMap,
        body: Option<&RequestBody>,
    ) -> Result<RequestOutcome, RegistryError> {
        match self.send_authenticated(&method, scoped_url, headers, body).await {
            Ok(request_outcome) => Ok(request_outcome),
            Err(AttemptError::Busy { refusal: error_response, .. }) => Err(self.status_error(error_response)),
            Err(AttemptError::Error(error)) => Err(error),
        }
    }

    /// The response's `Location`. It may be on another host, subject to the redirect rules.
    pub(super) fn location_header_url(&self, response: &Response) -> Result<ScopedUrl, RegistryError> {
        self.redirect_target(response, false)
    }

    fn redirect_target(&self, response: &Response, is_digest_verified: bool) -> Result<ScopedUrl, RegistryError> {
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let redirect_error =
            |reason| RegistryError::Redirect { host: self.host(), location: sanitize_error_detail(location), reason };
        if location.is_empty() {
            return Err(redirect_error("the Location header is missing"));
        }
        let next_url = response.url().join(location).map_err(|_| redirect_error("it is not a valid URL"))?;
        check_redirect(response.url(), &next_url, is_digest_verified).map_err(redirect_error)?;
        Ok(ScopedUrl { url: next_url, reach: AddressScope::for_response_from(response.remote_addr()) })
    }

    fn http_client_for(&self, scoped_url: &ScopedUrl) -> &reqwest::Client {
        let api_url = self.api_url("").ok();
        let is_endpoint_host = api_url.as_ref().and_then(Url::host_str) == scoped_url.url.host_str();
        let clients = if is_endpoint_host { &self.for_host } else { &self.others };
        match scoped_url.reach {
            AddressScope::Anywhere => &clients.unrestricted,
            AddressScope::Machine => &clients.local,
            AddressScope::Outside => &clients.outside,
        }
    }

    fn max_attempts_for_error(&self, error: &RegistryError) -> u32 {
        match error {
            // Do not retry a refused connection, because a registry that is not listening is unlikely to start within the few seconds of
            // retries. Do not repeat the long wait for the headers of a manifest or blob either.
            RegistryError::Refused { .. } | RegistryError::Timeout { waiting: CONTENT, .. } => 1,
            // Trying the next endpoint is more likely to succeed than retrying an unreachable mirror.
            RegistryError::Unreachable { .. } | RegistryError::Timeout { .. } if self.endpoint.is_mirror => 1,
            _ if self.endpoint.is_mirror => self.timeouts.attempts.min(2),
            RegistryError::Unreachable { .. } | RegistryError::Timeout { .. } => self.timeouts.attempts.min(2),
            _ => self.timeouts.attempts,
        }
    }

    /// Whether a download should move on to the next endpoint at once.
    pub(super) fn should_skip_endpoint(&self, error: &RegistryError) -> bool {
        match error {
            RegistryError::Refused { .. } | RegistryError::Timeout { waiting: CONTENT, .. } => true,
            RegistryError::Unreachable { .. } | RegistryError::Timeout { waiting: CONNECTING, .. } => {
                self.endpoint.is_mirror
            }
            _ => false,
        }
    }

    fn rate_limit_error(&self, error: RegistryError, retry_after: Duration) -> RegistryError {
        match error {
            RegistryError::Status { host, detail, .. } => {
                RegistryError::TooManyRequests { host, detail, seconds: retry_after.as_secs() }
            }
            other_error => other_error,
        }
    }

    /// Converts an error response to a generic error, for callers without a more specific one.
    pub(super) fn status_error(&self, error_response: ErrorResponse) -> RegistryError {
        let detail_suffix =
            if error_response.detail.is_empty() { String::new() } else { format!(" ({})", error_response.detail) };
        RegistryError::Status {
            host: self.host(),
            request: error_response.request,
            status: error_response.status,
            detail: detail_suffix,
        }
    }

    /// Makes one attempt at a request, and authenticates if the registry responds with a challenge.
    async fn send_authenticated(
        &self,
        method: &Method,
        scoped_url: &ScopedUrl,
        headers: &HeaderMap,
        body: Option<&RequestBody>,
    ) -> Result<RequestOutcome, AttemptError> {
        let base_url = self.api_url("")?;
        for attempt in 0.. {
            let (header, generation) = {
                let session = self.session.lock().await;
                (session.header.clone(), session.generation)
            };
            let header = header.filter(|_| scoped_url.url.origin() == base_url.origin());
            let mut response = self.send_following_redirects(method, scoped_url, headers, header, body).await?;
            // The credentials are not meant for a redirect target.
            let is_same_origin = response.url().origin() == base_url.origin();
            if !is_same_origin && method.is_safe() {
                response = self.repeat_anonymously(method, headers, response).await?;
            }
            let status = response.status().as_u16();
            if is_same_origin && attempt < 2 && self.authenticate(&response, generation).await? {
                continue;
            }
            let retry_after =
                response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.trim().parse().ok());
            if status == 429 || (status == 503 && retry_after.is_some()) {
                let error_response = self.read_error_response(method, &scoped_url.url, response).await;
                return Err(match retry_after {
                    Some(seconds) => AttemptError::Busy { seconds, refusal: error_response },
                    None => AttemptError::Error(self.status_error(error_response)),
                });
            }
            if (200..300).contains(&status) {
                return Ok(RequestOutcome::Good(response));
            }
            return Ok(RequestOutcome::Refused(self.read_error_response(method, &scoped_url.url, response).await));
        }
        Err(AttemptError::Error(RegistryError::Challenge {
            host: self.host(),
            reason: "it still demands authentication after repeated attempts".into(),
        }))
    }

    /// Sends one request and follows redirects. After a change of host, port or scheme, credentials are dropped for all
    /// later hops.
    async fn send_following_redirects(
        &self,
        method: &Method,
        scoped_url: &ScopedUrl,
        headers: &HeaderMap,
        mut authorization: Option<HeaderValue>,
        body: Option<&RequestBody>,
    ) -> Result<Response, RegistryError> {
        let mut scoped_url = scoped_url.clone();
        let (mut method, mut body) = (method.clone(), body);
        // The last two segments of the path, such as `blobs/sha256:…`.
        let (name, resource_kind) = {
            let mut segments = scoped_url.url.path().rsplit('/');
            (segments.next().unwrap_or_default().to_owned(), segments.next().unwrap_or_default().to_owned())
        };
        let is_content_download =
            matches!(method, Method::GET | Method::HEAD) && matches!(&*resource_kind, "blobs" | "manifests");
        let is_digest_verified = is_content_download && name.parse::<Digest>().is_ok();
        let timeout_label = if is_content_download { CONTENT } else { "the answer" };
        for _ in 0..=REDIRECTS_MAX {
            let request = self.http_client_for(&scoped_url).request(method.clone(), scoped_url.url.clone());
            let mut request = request.headers(headers.clone());
            if let Some(value) = &authorization {
                request = request.header(AUTHORIZATION, value.clone());
            }
            if let Some(body) = body {
                request = body.attach_to_request(request);
            }
            let response = self.send_with_timeout(request, timeout_label, body).await?;
            if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
                return Ok(response);
            }
            let next_url = self.redirect_target(&response, is_digest_verified)?;
            if response.status() == 303 && method != Method::HEAD {
                (method, body) = (Method::GET, None);
            }
            if next_url.url.origin() != scoped_url.url.origin() {
                authorization = None;
            }
            scoped_url = next_url;
        }
        let location = sanitize_error_detail(scoped_url.url.as_str());
        Err(RegistryError::Redirect { host: self.host(), location, reason: "there are too many redirects" })
    }

    async fn send_with_timeout(
        &self,
        request: reqwest::RequestBuilder,
        request_phase: &'static str,
        body: Option<&RequestBody>,
    ) -> Result<Response, RegistryError> {
        // The HTTP client's timeout covers only connecting.
        let mut time_limit = self.timeouts.stall.max(self.timeouts.connect);
        if body.is_some() {
            time_limit = time_limit.saturating_mul(UPLOAD_TIMEOUT_FACTOR);
        }
        let mut pending_response = std::pin::pin!(request.send());
        let content_timeout = time_limit.max(self.timeouts.stall.saturating_mul(CONTENT_TIMEOUT_FACTOR));
        let mut hang_detector = std::pin::pin!(self.detect_hung_endpoint(time_limit));
        if request_phase == CONTENT {
            time_limit = content_timeout;
        }
        loop {
            let bytes_sent_before = body.map(RequestBody::bytes_sent);
            let send_result = tokio::select! {
                send_result = timeout(time_limit, &mut pending_response) => send_result,
                error = &mut hang_detector, if request_phase == CONTENT => return Err(error),
            };
            return match send_result {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(error)) if error.is_timeout() => Err(self.timeout_error(CONNECTING, self.timeouts.connect)),
                Ok(Err(error)) => Err(RegistryError::from_http_client_error(&self.endpoint.host, &error)),
                // The upload is still making progress.
                Err(_) if bytes_sent_before != body.map(RequestBody::bytes_sent) => continue,
                Err(_) => Err(self.timeout_error(request_phase, time_limit)),
            };
        }
    }

    /// Distinguishes a hung endpoint from a pull-through cache that is still fetching: after `limit`, pings `/v2/`. Returns only if the
    /// ping times out too.
    async fn detect_hung_endpoint(&self, limit: Duration) -> RegistryError {
        sleep(limit).await;
        if let Ok(url) = self.api_url("")
            && timeout(limit, self.for_host.unrestricted.get(url).send()).await.is_err()
        {
            return self.timeout_error(CONTENT, limit.saturating_mul(2));
        }
        std::future::pending().await
    }

    fn timeout_error(&self, request_phase: &'static str, time_limit: Duration) -> RegistryError {
        RegistryError::Timeout { host: self.host(), waiting: request_phase, seconds: time_limit.as_secs_f64() }
    }

    /// The chunks of a body, up to the first error. A body below the minimum rate times out like a stalled one.
    pub(crate) fn body_chunks(&self, response: Response) -> BoxStream<'static, Result<Bytes, RegistryError>> {
        let (host, stall_timeout) = (self.host(), self.timeouts.stall);
        let reader = BodyReader { response, host, stall_timeout, waited: Duration::ZERO, bytes: 0 };
        stream::try_unfold(reader, BodyReader::next_chunk).boxed()
    }

    /// Reads a whole body of at most `bytes_max` bytes.
    pub(super) async fn read_body(
        &self,
        response: Response,
        description: &'static str,
        bytes_max: usize,
    ) -> Result<Vec<u8>, RegistryError> {
        let too_large =
            || RegistryError::TooLarge { host: self.host(), what: description, bytes_max: bytes_max as u64 };
        if response.content_length().is_some_and(|length| length > bytes_max as u64) {
            return Err(too_large());
        }
        let (mut body, mut chunks) = (Vec::new(), self.body_chunks(response));
        while let Some(chunk) = chunks.try_next().await? {
            if body.len() + chunk.len() > bytes_max {
                return Err(too_large());
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    async fn read_error_response(&self, method: &Method, url: &Url, response: Response) -> ErrorResponse {
        let status = response.status();
        let request = format!("{method} {}", url.path());
        let body = self.read_body(response, "error", ERROR_BYTES_MAX).await.unwrap_or_default();
        let error_document = serde_json::from_slice::<ErrorDocument>(&body).ok();
        let (code, detail) = match error_document.and_then(|errors| errors.errors.into_iter().next()) {
            Some(error_entry) => {
                let code = error_entry.code.to_lowercase().replace('_', " ");
                let message = error_entry.message.filter(|message| !message.is_empty()).unwrap_or_else(|| code.clone());
                (error_entry.code, sanitize_error_detail(&format!("{code}: {message}")))
            }
            None => (
                String::new(),
                sanitize_error_detail(String::from_utf8_lossy(&body).lines().next().unwrap_or_default().trim()),
            ),
        };
        ErrorResponse { status: status.as_u16(), code, detail, request }
    }
}

impl BodyReader {
    async fn next_chunk(mut self) -> Result<Option<(Bytes, Self)>, RegistryError> {
        let (seconds, started_at) = (self.stall_timeout.as_secs_f64(), Instant::now());
        let timeout_error = |waiting| RegistryError::Timeout { host: self.host.clone(), waiting, seconds };
        let chunk = match timeout(self.stall_timeout, self.response.chunk()).await {
            Ok(Ok(Some(chunk))) => chunk,
            Ok(Ok(None)) => return Ok(None),
            Ok(Err(error)) => return Err(RegistryError::from_http_client_error(&self.host, &error)),
            Err(_) => return Err(timeout_error("the next bytes")),
        };
        self.waited += started_at.elapsed();
        self.bytes += chunk.len() as u64;
        if self.waited > self.stall_timeout && self.bytes < self.waited.as_secs() * BYTES_PER_SECOND_MIN {
            return Err(timeout_error("a transfer below the minimum speed"));
        }
        Ok(Some((chunk, self)))
    }
}

impl Clients {
    fn new(tls: ClientConfig, proxies: &Proxies, settings: &ClientSettings) -> Result<Clients, reqwest::Error> {
        let client_for_scope = |address_scope| build_client(tls.clone(), proxies.clone(), address_scope, settings);
        let (unrestricted_client, local_client, external_client) = (
            client_for_scope(AddressScope::Anywhere)?,
            client_for_scope(AddressScope::Machine)?,
            client_for_scope(AddressScope::Outside)?,
        );
        Ok(Clients { unrestricted: unrestricted_client, local: local_client, outside: external_client })
    }
}

/// Why one attempt at a registry request failed.
enum AttemptError {
    Error(RegistryError),
    Busy { seconds: u64, refusal: ErrorResponse },
}

impl From<RegistryError> for AttemptError {
    fn from(error: RegistryError) -> AttemptError {
        AttemptError::Error(error)
    }
}

fn sanitize_error_detail(text: &str) -> String {
    let printable_chars = text.chars().filter(|character| !character.is_control());
    printable_chars.take(DETAIL_CHARACTERS_MAX).collect()
}
