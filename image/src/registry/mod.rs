//! Registry client: the parts of the OCI distribution-spec that pull and push need.
//!
//! ```text
//! Repository ──────► oci_client::Client ──────► Call, Relay ──────► Transport ──────► registry
//! mirrors, resuming  manifests, blobs, uploads  a loopback port     TLS, proxies, tokens, redirects, retries
//! ```
//!
//! Logins, searches, tag lists and referrers use the transport directly.

mod call;
mod challenge;
mod error;
mod failover;
mod isolation;
mod outgoing;
mod redirect;
mod relay;
mod search;
mod settings;
mod transport;
mod upload;

pub use error::RegistryError;
pub use search::SearchResult;
pub use settings::{Credentials, RegistrySettings, Timeouts};

pub(crate) use transport::Transport;
pub(crate) use upload::PushTarget;

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use oci_client::client::{BlobResponse, SizedStream};
use reqwest::Response;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::digest::Digest;
use crate::manifest::{ACCEPTED_MEDIA_TYPES, Descriptor, MANIFEST_BYTES_MAX};
use crate::reference::Reference;
use crate::registries::Endpoint;
use call::{Call, LoopbackClient, Oci, UploadMode};
use failover::{Failover, Health};
use relay::{Relay, ResponseHead, Subject};
use transport::{ErrorResponse, RequestOutcome};

/// Maximum attempts for one blob download, even if each attempt makes some progress.
const BLOB_ATTEMPTS_MAX: u32 = 50;

/// One repository and all the endpoints that may have it.
pub(crate) struct Repository {
    reference: Reference,
    client: LoopbackClient,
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
            client: LoopbackClient::new(reference.domain(), &settings.timeouts, UploadMode::Monolithic)?,
            transports,
            health: endpoint_health,
            hint: credentials_hint,
            notes: Mutex::default(),
        })
    }

    /// Resolves a tag to its digest, usually without fetching the manifest; `None` if the registry lacks HEAD support or the tag.
    pub(crate) async fn head_manifest_digest(&self, target: Target<'_>) -> Result<Option<Digest>, RegistryError> {
        let mut failover = Failover::new(self);
        while let Some(transport) = failover.next_endpoint() {
            let call = Call::new(self, transport, Subject::Manifest(target)).await?;
            let head_result = match call
                .run(|oci| async move { oci.client.fetch_manifest_digest(&oci.image, &oci.auth).await })
                .await
            {
                // A GET confirms that the manifest is missing, and returns the registry's error message.
                Err(
                    RegistryError::Status { status: 405 | 501, .. }
                    | RegistryError::ManifestUnknown { .. }
                    | RegistryError::NameUnknown { .. },
                ) => return Ok(None),
                head_result => head_result,
            };
            if let Some(digest) = failover.record_endpoint_result(head_result) {
                return Ok(digest.parse().ok());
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
        if let Target::Referrers(digest) = target {
            let path = format!("{}/referrers/{digest}", transport.endpoint.repository);
            let response = self.require_success(transport, transport.get_api_path(&path).await, Some(target))?;
            let bytes = read_manifest(transport, &format!("/v2/{path}"), response).await?;
            return Ok((Digest::of(&bytes), bytes));
        }
        let call = Call::new(self, transport, Subject::Manifest(target)).await?;
        let (bytes, digest) = call
            .run(|oci| async move { oci.client.pull_manifest_raw(&oci.image, &oci.auth, &ACCEPTED_MEDIA_TYPES).await })
            .await?;
        Ok((digest.parse().unwrap_or_else(|_| Digest::of(&bytes)), bytes.into()))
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
        if blob.size > bytes_max {
            return Err(RegistryError::TooLarge { host: transport.host(), what: document_kind, bytes_max });
        }
        let call = Call::new(self, transport, Subject::Document { kind: document_kind, bytes_max }).await?;
        let (digest, mut bytes) = (blob.digest.to_string(), Vec::new());
        let pull =
            |oci: Oci| async move { Ok((oci.client.pull_blob(&oci.image, digest.as_str(), &mut bytes).await, bytes)) };
        let (result, bytes) = call.run(pull).await?;
        match result.map_err(|error| call.to_registry_error(&error)) {
            Ok(()) | Err(RegistryError::WrongDigest { .. }) if bytes.len() as u64 != blob.size => {
                Err(wrong_size_error(transport, blob, bytes.len() as u64))
            }
            result => result.map(|()| bytes),
        }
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
        let call = Call::new(self, transport, Subject::Blob).await?;
        // Given a descriptor instead of a digest, oci-client would fetch its `urls` by itself.
        let (digest, offset) = (blob.digest.to_string(), *sink.received);
        let download = async {
            let (BlobResponse::Full(chunks) | BlobResponse::Partial(chunks)) = call
                .spawn(|oci| async move {
                    oci.client.pull_blob_stream_partial(&oci.image, digest.as_str(), offset, None).await
                })
                .await?;
            Ok(sink.receive(&call.relay, blob, chunks).await)
        };
        call.relay_during(download).await?
    }

    /// GETs a path from each endpoint in turn until one succeeds.
    async fn get_with_failover(
        &self,
        path: impl Fn(&Transport) -> String,
        target: Option<Target<'_>>,
    ) -> Result<(&Transport, Response), RegistryError> {
        let mut failover = Failover::new(self);
        while let Some(transport) = failover.next_endpoint() {
            let result = self.require_success(transport, transport.get_api_path(&path(transport)).await, target);
            if let Some(response) = failover.record_endpoint_result(result) {
                return Ok((transport, response));
            }
        }
        Err(failover.into_error())
    }

    /// Returns a successful response, and maps the other outcomes to Docker's messages.
    fn require_success(
        &self,
        transport: &Transport,
        outcome: Result<RequestOutcome, RegistryError>,
        target: Option<Target<'_>>,
    ) -> Result<Response, RegistryError> {
        match outcome {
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

impl<F: FnMut(BlobEvent)> BlobSink<'_, F> {
    /// Passes on the bytes of one response that follow those already received.
    async fn receive(
        &mut self,
        relay: &Relay<'_>,
        blob: &Descriptor,
        mut chunks: SizedStream,
    ) -> Result<(), RegistryError> {
        let (transport, ResponseHead { range_start, length, .. }) = (relay.transport, relay.response_head());
        let broken = |reason| RegistryError::Broken { host: transport.host(), reason };
        // A server without range support restarts at offset 0: skip the bytes already received.
        let Some(mut bytes_to_skip) = self.received.checked_sub(range_start) else {
            return Err(broken("it sent a different byte range than requested".to_owned()));
        };
        if let Some(size) = length.map(|length| range_start.saturating_add(length)).filter(|size| *size != blob.size) {
            return Err(wrong_size_error(transport, blob, size));
        }
        while let Some(mut chunk) = chunks.try_next().await.map_err(|error| broken(error.to_string()))? {
            let skipped_bytes = bytes_to_skip.min(chunk.len() as u64);
            bytes_to_skip -= skipped_bytes;
            let chunk = chunk.split_off(usize::try_from(skipped_bytes).unwrap_or(usize::MAX));
            if chunk.is_empty() {
                continue;
            }
            let total_received = *self.received + chunk.len() as u64;
            if total_received > blob.size {
                return Err(wrong_size_error(transport, blob, total_received));
            }
            if self.sender.send(chunk).await.is_err() {
                return Ok(());
            }
            *self.received = total_received;
            (self.progress)(BlobEvent::Received(total_received));
        }
        if *self.received < blob.size {
            let (host, digest) = (transport.host(), blob.digest);
            return Err(RegistryError::Truncated { host, digest, expected: blob.size, received: *self.received });
        }
        Ok(())
    }
}

/// Asks a registry whether it accepts the credentials.
pub(crate) async fn check_login(
    transports: impl Iterator<Item = Result<Transport, RegistryError>>,
) -> Result<(), RegistryError> {
    let mut last_error: Option<RegistryError> = None;
    for transport in transports {
        let mut transport = transport?;
        transport.use_login_scopes();
        let error = match transport.get_api_path("").await {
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

fn wrong_size_error(transport: &Transport, blob: &Descriptor, received: u64) -> RegistryError {
    RegistryError::WrongSize { host: transport.host(), digest: blob.digest, expected: blob.size, received }
}

/// Reads a manifest of limited size, and rejects the page of a web server that is not a registry.
async fn read_manifest(transport: &Transport, path: &str, response: Response) -> Result<Vec<u8>, RegistryError> {
    let bytes = transport.read_body(response, "manifest", MANIFEST_BYTES_MAX as usize).await?;
    let lacks_version =
        || !serde_json::from_slice(&bytes).is_ok_and(|it: serde_json::Value| it.get("schemaVersion").is_some());
    if bytes.trim_ascii_start().starts_with(b"<") || (transport.endpoint.is_mirror && lacks_version()) {
        let (detail, request) = (" with a page that is not a manifest".to_owned(), format!("GET {path}"));
        return Err(RegistryError::Status { host: transport.host(), request, status: 200, detail });
    }
    Ok(bytes)
}
