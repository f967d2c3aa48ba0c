//! Registry client: the parts of the OCI distribution-spec that pull and push need.
//!
//! Requests are sent with reqwest, and oci-client supplies the document types. `tests/registry/oci_client.rs` shows why its
//! `Client` is not used.

mod challenge;
mod error;
mod failover;
mod outgoing;
mod redirect;
mod search;
mod settings;
mod transport;
mod upload;

pub use error::RegistryError;
pub use search::SearchResult;
pub use settings::{Credentials, RegistrySettings, Timeouts};

pub(crate) use transport::{ScopedUrl, Throughput, Transport};
pub(crate) use upload::{PushTarget, Upload};

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{ACCEPT, CONTENT_RANGE, HeaderMap, HeaderValue, RANGE};
use reqwest::{Method, Response};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::digest::Digest;
use crate::manifest::{ACCEPTED_MEDIA_TYPES, Descriptor, MANIFEST_BYTES_MAX};
use crate::reference::Reference;
use crate::registries::Endpoint;
use failover::{Failover, Health};
use transport::{ErrorResponse, RequestOutcome};

const DIGEST_HEADER: &str = "docker-content-digest";
/// Maximum attempts for one blob download, even if each attempt makes some progress.
const BLOB_ATTEMPTS_MAX: u32 = 50;

/// One repository and all the endpoints that may have it.
pub(crate) struct Repository {
    reference: Reference,
    transports: Vec<Transport>,
    /// The health of each entry in `transports`.
    health: Mutex<Vec<Health>>,
    /// Why credentials may be missing; appended to access-denied errors.
    hint: Option<String>,
    /// Failures that were recovered from but may interest the user.
    notes: Mutex<Vec<String>>,
}

/// A tag or a digest within a repository, or the referrers list of a digest.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target<'a> {
    Tag(&'a str),
    Digest(&'a Digest),
    Referrers(&'a Digest),
}

/// A progress event of a blob download.
pub(crate) enum BlobEvent {
    Received(u64),
    Retrying(Duration),
}

impl Repository {
    /// Sets up the endpoints for a reference. Does not connect yet.
    pub(crate) fn new(
        reference: &Reference,
        endpoints: Vec<Endpoint>,
        credentials: impl Fn(&Endpoint) -> Option<Credentials>,
        credentials_hint: Option<String>,
        settings: &RegistrySettings,
    ) -> Result<Repository, RegistryError> {
        let new_transport = |endpoint: Endpoint| {
            let credentials = credentials(&endpoint);
            Transport::new(endpoint, credentials, settings)
        };
        let endpoint_health = Mutex::new(vec![Health::Untried; endpoints.len()]);
        let transports = endpoints.into_iter().map(new_transport).collect::<Result<_, _>>()?;
        Ok(Repository {
            reference: reference.clone(),
            transports,
            health: endpoint_health,
            hint: credentials_hint,
            notes: Mutex::default(),
        })
    }

    /// Resolves a tag to its digest without fetching the manifest; `None` if the registry does not report it, as some
    /// lack HEAD support.
    pub(crate) async fn head_manifest_digest(&self, target: Target<'_>) -> Result<Option<Digest>, RegistryError> {
        let mut failover = Failover::new(self);
        while let Some(transport) = failover.next_endpoint() {
            let path = manifest_path(transport, target);
            let head_result =
                match self.request_from_endpoint(transport, Method::HEAD, &path, &accept_headers(), Some(target)).await
                {
                    // A GET confirms that the manifest is missing, and returns the registry's error message.
                    Err(
                        RegistryError::Status { status: 405 | 501, .. }
                        | RegistryError::ManifestUnknown { .. }
                        | RegistryError::NameUnknown { .. },
                    ) => return Ok(None),
                    head_result => head_result,
                };
            if let Some(response) = failover.record_endpoint_result(head_result) {
                return Ok(response.headers().get(DIGEST_HEADER).and_then(|value| value.to_str().ok()?.parse().ok()));
            }
        }
        Err(failover.into_error())
    }

    /// A manifest's bytes and digest, verified.
    pub(crate) async fn fetch_verified_manifest(&self, target: Target<'_>) -> Result<(Digest, Vec<u8>), RegistryError> {
        let mut failover = Failover::new(self);
        while let Some(transport) = failover.next_endpoint() {
            if let Some(manifest) = failover.record_endpoint_result(self.fetch_manifest_from(transport, target).await) {
                return Ok(manifest);
            }
        }
        Err(failover.into_error())
    }

    async fn fetch_manifest_from(
        &self,
        transport: &Transport,
        target: Target<'_>,
    ) -> Result<(Digest, Vec<u8>), RegistryError> {
        let path = manifest_path(transport, target);
        let manifest_response =
            self.request_from_endpoint(transport, Method::GET, &path, &accept_headers(), Some(target)).await?;
        let header_digest =
            manifest_response.headers().get(DIGEST_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        let bytes = transport.read_body(manifest_response, "manifest", MANIFEST_BYTES_MAX as usize).await?;
        let lacks_version =
            || !serde_json::from_slice(&bytes).is_ok_and(|it: serde_json::Value| it.get("schemaVersion").is_some());
        if bytes.trim_ascii_start().starts_with(b"<") || (transport.endpoint.is_mirror && lacks_version()) {
            let (detail, request) = (" with a page that is not a manifest".to_owned(), format!("GET /v2/{path}"));
            return Err(RegistryError::Status { host: transport.host(), request, status: 200, detail });
        }
        let expected_digest = match target {
            Target::Digest(digest) => Some(*digest),
            Target::Tag(_) | Target::Referrers(_) => header_digest,
        };
        let actual_digest = expected_digest.map_or_else(
            || Digest::of(&bytes),
            |expected_digest: Digest| expected_digest.digest_with_same_algorithm(&bytes),
        );
        match expected_digest {
            Some(expected_digest) if expected_digest != actual_digest => Err(RegistryError::WrongDigest {
                host: transport.host(),
                what: "manifest",
                expected: expected_digest,
                actual: actual_digest,
            }),
            _ => Ok((actual_digest, bytes)),
        }
    }

    /// A small blob's bytes, verified.
    pub(crate) async fn fetch_small_blob(
        &self,
        blob: &Descriptor,
        document_kind: &'static str,
        bytes_max: u64,
    ) -> Result<Vec<u8>, RegistryError> {
        let mut failover = Failover::new(self);
        while let Some(transport) = failover.next_endpoint() {
            if let Some(bytes) = failover
                .record_endpoint_result(self.fetch_small_blob_from(transport, blob, document_kind, bytes_max).await)
            {
                return Ok(bytes);
            }
        }
        Err(failover.into_error())
    }

    async fn fetch_small_blob_from(
        &self,
        transport: &Transport,
        blob: &Descriptor,
        document_kind: &'static str,
        bytes_max: u64,
    ) -> Result<Vec<u8>, RegistryError> {
        let path = blob_path(transport, &blob.digest);
        let response = self.request_from_endpoint(transport, Method::GET, &path, &HeaderMap::new(), None).await?;
        let host = transport.host();
        if blob.size > bytes_max {
            return Err(RegistryError::TooLarge { host, what: document_kind, bytes_max });
        }
        let bytes = transport.read_body(response, document_kind, bytes_max as usize).await?;
        if bytes.len() as u64 != blob.size {
            let (expected_size, received_size) = (blob.size, bytes.len() as u64);
            return Err(RegistryError::WrongSize {
                host,
                digest: blob.digest,
                expected: expected_size,
                received: received_size,
            });
        }
        let actual_digest = blob.digest.digest_with_same_algorithm(&bytes);
        if actual_digest != blob.digest {
            return Err(RegistryError::WrongDigest {
                host,
                what: document_kind,
                expected: blob.digest,
                actual: actual_digest,
            });
        }
        Ok(bytes)
    }

    /// Streams a blob into a channel. After a broken connection the download resumes at the same offset, from another
    /// endpoint if needed. At most the blob's size is sent; the receiver verifies the digest. Returns the host that
    /// served it.
    ///
    /// If the receiver is dropped, this returns `Ok`, because the receiver reports its own error.
    pub(crate) async fn stream_blob(
        &self,
        blob: &Descriptor,
        sender: mpsc::Sender<Bytes>,
        mut progress: impl FnMut(BlobEvent),
    ) -> Result<String, RegistryError> {
        let mut received_bytes = 0;
        let mut sink = BlobSink { sender: &sender, received: &mut received_bytes, progress: &mut progress };
        let mut failover = Failover::new(self);
        while let Some(transport) = failover.next_endpoint() {
            if failover.record_endpoint_result(self.stream_blob_from(transport, blob, &mut sink).await).is_some() {
                return Ok(transport.host());
            }
        }
        Err(failover.into_error())
    }

    async fn stream_blob_from<F: FnMut(BlobEvent)>(
        &self,
        transport: &Transport,
        blob: &Descriptor,
        sink: &mut BlobSink<'_, F>,
    ) -> Result<(), RegistryError> {
        let (mut attempt, mut stalled_attempts, mut last_error) = (0, 0, None);
        loop {
            let received_before = *sink.received;
            let Err(error) = self.download_blob_range(transport, blob, sink).await else { return Ok(()) };
            let has_progressed = *sink.received > received_before;
            // Ignore a transient error that occurs after all of the blob's bytes have arrived. This is safe because the code that consumes
            // the blob verifies its digest.
            if has_progressed && *sink.received == blob.size && error.is_retryable() {
                return Ok(());
            }
            attempt += 1;
            stalled_attempts = if has_progressed { 1 } else { stalled_attempts + 1 };
            // The transport has already retried the errors of an unreachable endpoint.
            let is_unreachable = !has_progressed && transport.should_skip_endpoint(&error);
            let should_give_up = is_unreachable || !error.is_retryable();
            tracing::debug!(%error, blob = %blob.digest, received = *sink.received, "blob download failed");
            let error = more_specific_error(last_error.take(), error);
            if should_give_up || stalled_attempts >= transport.timeouts.attempts || attempt >= BLOB_ATTEMPTS_MAX {
                return Err(error);
            }
            last_error = Some(error);
            let retry_delay = transport.timeouts.backoff_delay(stalled_attempts);
            (sink.progress)(BlobEvent::Retrying(retry_delay));
            sleep(retry_delay).await;
        }
    }

    /// Downloads as much of a blob as one connection delivers.
    async fn download_blob_range<F: FnMut(BlobEvent)>(
        &self,
        transport: &Transport,
        blob: &Descriptor,
        sink: &mut BlobSink<'_, F>,
    ) -> Result<(), RegistryError> {
        let mut headers = HeaderMap::new();
        let resume_offset = *sink.received;
        if resume_offset > 0
            && let Ok(range) = HeaderValue::from_str(&format!("bytes={resume_offset}-"))
        {
            headers.insert(RANGE, range);
        }
        let path = blob_path(transport, &blob.digest);
        let mut response = match transport.request_api_path(Method::GET, &path, &headers).await? {
            RequestOutcome::Good(response) => response,
            RequestOutcome::Refused(error_response) => {
                return Err(self.map_error_response(transport, error_response, None));
            }
        };
        let range_start = content_range_start(&response);
        let wrong_size_error = |received_bytes| RegistryError::WrongSize {
            host: transport.host(),
            digest: blob.digest,
            expected: blob.size,
            received: received_bytes,
        };
        if range_start > resume_offset {
            let (host, reason) = (transport.host(), "it sent a different byte range than requested".into());
            return Err(RegistryError::Broken { host, reason });
        }
        if let Some(length) = response.content_length()
            && range_start.saturating_add(length) != blob.size
        {
            return Err(wrong_size_error(range_start.saturating_add(length)));
        }
        // A server without range support restarts at offset 0: skip the bytes already received.
        let mut bytes_to_skip = resume_offset - range_start;
        let mut throughput = Throughput::default();
        while let Some(mut chunk) = transport.next_body_chunk(&mut response, &mut throughput).await? {
            let skipped_bytes = bytes_to_skip.min(chunk.len() as u64);
            bytes_to_skip -= skipped_bytes;
            let chunk = chunk.split_off(usize::try_from(skipped_bytes).unwrap_or(usize::MAX));
            if chunk.is_empty() {
                continue;
            }
            let total_received = *sink.received + chunk.len() as u64;
            if total_received > blob.size {
                return Err(wrong_size_error(total_received));
            }
            if sink.sender.send(chunk).await.is_err() {
                return Ok(());
            }
            *sink.received = total_received;
            (sink.progress)(BlobEvent::Received(total_received));
        }
        if *sink.received < blob.size {
            let (host, digest) = (transport.host(), blob.digest);
            return Err(RegistryError::Truncated { host, digest, expected: blob.size, received: *sink.received });
        }
        Ok(())
    }

    /// Sends the request to each endpoint in turn until one succeeds.
    async fn request_with_failover(
        &self,
        method: Method,
        path: impl Fn(&Transport) -> String,
        headers: &HeaderMap,
        target: Option<Target<'_>>,
    ) -> Result<(&Transport, Response), RegistryError> {
        let mut failover = Failover::new(self);
        while let Some(transport) = failover.next_endpoint() {
            let result = self.request_from_endpoint(transport, method.clone(), &path(transport), headers, target).await;
            if let Some(response) = failover.record_endpoint_result(result) {
                return Ok((transport, response));
            }
        }
        Err(failover.into_error())
    }

    /// Sends one request to one endpoint and maps error responses to Docker's messages.
    async fn request_from_endpoint(
        &self,
        transport: &Transport,
        method: Method,
        path: &str,
        headers: &HeaderMap,
        target: Option<Target<'_>>,
    ) -> Result<Response, RegistryError> {
        match transport.request_api_path(method, path, headers).await {
            Ok(RequestOutcome::Good(response)) => Ok(response),
            Ok(RequestOutcome::Refused(error_response)) => {
                Err(self.map_error_response(transport, error_response, target))
            }
            Err(RegistryError::Unauthorized { detail, .. }) => Err(self.access_denied_error(detail)),
            Err(error) => Err(error),
        }
    }

    fn add_user_notice(&self, note: String) {
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        if !notes.contains(&note) {
            notes.push(note);
        }
    }

    /// Returns and clears the messages for the user about failures that the client has recovered from since the last call.
    pub(crate) fn take_user_notices(&self) -> Vec<String> {
        std::mem::take(&mut self.notes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn no_endpoint_error(&self) -> RegistryError {
        let host = self.reference.domain().to_owned();
        RegistryError::Unreachable { host, reason: "no endpoint is configured for it".into() }
    }

    fn access_denied_error(&self, detail: String) -> RegistryError {
        let detail = match &self.hint {
            Some(hint) => format!("{detail} ({hint})"),
            None => detail,
        };
        RegistryError::Denied { name: self.reference.familiar_name(), detail }
    }

    /// Maps an error response to Docker's error message.
    fn map_error_response(
        &self,
        transport: &Transport,
        error_response: ErrorResponse,
        target: Option<Target<'_>>,
    ) -> RegistryError {
        let detail_or = |default_detail: &str| {
            if error_response.detail.is_empty() { default_detail.to_owned() } else { error_response.detail.clone() }
        };
        match (error_response.status, target) {
            (401, _) => self.access_denied_error(detail_or("unauthorized: authentication required")),
            (403, _) => self.access_denied_error(detail_or("denied: requested access to the resource is denied")),
            (404, Some(_)) if error_response.code == "NAME_UNKNOWN" => {
                RegistryError::NameUnknown { name: self.reference.familiar_name(), detail: error_response.detail }
            }
            (404, Some(target)) => {
                let reference = match target {
                    Target::Tag(_) => self.reference.familiar_reference(),
                    Target::Digest(digest) | Target::Referrers(digest) => {
                        self.reference.with_digest_only(*digest).familiar_reference()
                    }
                };
                // Most registries only repeat the error's code as its message.
                let explanation = "manifest unknown: the registry has no such tag or digest";
                let detail = detail_or(explanation).replace("manifest unknown: manifest unknown", explanation);
                RegistryError::ManifestUnknown { reference, detail }
            }
            _ => transport.status_error(error_response),
        }
    }
}

struct BlobSink<'a, F> {
    sender: &'a mpsc::Sender<Bytes>,
    received: &'a mut u64,
    progress: &'a mut F,
}

/// Asks a registry whether it accepts the credentials.
pub(crate) async fn check_login(
    transports: impl Iterator<Item = Result<Transport, RegistryError>>,
) -> Result<(), RegistryError> {
    let mut last_error: Option<RegistryError> = None;
    for transport in transports {
        let mut transport = transport?;
        transport.use_login_scopes();
        let error = match transport.request_api_path(Method::GET, "", &HeaderMap::new()).await {
            Ok(RequestOutcome::Good(_)) => return Ok(()),
            Ok(RequestOutcome::Refused(error_response)) if matches!(error_response.status, 401 | 403) => {
                let host = transport.host();
                return Err(RegistryError::Unauthorized { host, detail: "incorrect username or password".into() });
            }
            Ok(RequestOutcome::Refused(error_response)) => transport.status_error(error_response),
            Err(error) => error,
        };
        let has_responded = error.is_registry_response();
        last_error = Some(more_specific_error(last_error, error));
        if has_responded {
            break;
        }
    }
    let no_endpoint_error =
        || RegistryError::Unreachable { host: String::new(), reason: "no endpoint is configured".into() };
    Err(last_error.unwrap_or_else(no_endpoint_error))
}

/// Returns the more informative of two errors, or the later one on a tie.
fn more_specific_error(previous_error: Option<RegistryError>, error: RegistryError) -> RegistryError {
    match previous_error {
        Some(previous_error) if previous_error.informativeness_rank() > error.informativeness_rank() => previous_error,
        _ => error,
    }
}

fn accept_headers() -> HeaderMap {
    HeaderMap::from_iter(
        HeaderValue::from_str(&ACCEPTED_MEDIA_TYPES.join(", ")).ok().map(|media_types| (ACCEPT, media_types)),
    )
}

fn manifest_path(transport: &Transport, target: Target<'_>) -> String {
    let repository = &transport.endpoint.repository;
    match target {
        Target::Tag(tag) => format!("{repository}/manifests/{tag}"),
        Target::Digest(digest) => format!("{repository}/manifests/{digest}"),
        Target::Referrers(digest) => format!("{repository}/referrers/{digest}"),
    }
}

fn blob_path(transport: &Transport, digest: &Digest) -> String {
    format!("{}/blobs/{digest}", transport.endpoint.repository)
}

/// The start offset of a partial response: `Content-Range: bytes 100-199/200`.
fn content_range_start(response: &Response) -> u64 {
    if response.status() != reqwest::StatusCode::PARTIAL_CONTENT {
        return 0;
    }
    let range = response.headers().get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
    let start_offset =
        range.and_then(|range| range.trim().strip_prefix("bytes ")?.split('-').next()?.trim().parse().ok());
    start_offset.unwrap_or(u64::MAX)
}
