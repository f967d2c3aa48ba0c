//! Uploads blobs and manifests to a registry (distribution specification, "Push").
//!
//! A blob is uploaded in one request, as containerd does, which every registry accepts. If a proxy in front of the
//! registry rejects a request that large, the blob is uploaded in chunks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::{FutureExt, TryStreamExt};
use oci_client::Reference;
use reqwest::header::{HeaderValue, LINK};
use serde::Deserialize;

use super::call::{Call, LoopbackClient, Oci, UploadMode};
use super::outgoing::{READ_CHUNK_BYTES, read_file_range};
use super::relay::{Relay, Subject};
use super::{RegistryError, Repository, Target, Transport};
use crate::digest::Digest;
use crate::manifest::Descriptor;

/// The chunk size of a chunked upload, in bytes: the largest that oci-client sends.
const UPLOAD_CHUNK_BYTES: usize = 4 << 20;
/// Maximum total size of all pages of a tag list, in bytes.
const TAGS_BYTES_MAX: usize = 8 << 20;
const TAG_PAGES_MAX: usize = 1000;

/// The registry endpoint that responded and will receive the push.
pub(crate) struct PushTarget<'a> {
    repository: &'a Repository,
    transport: &'a Transport,
}

#[derive(Deserialize)]
struct Tags {
    #[serde(default)]
    tags: Option<Vec<String>>,
}

impl Repository {
    /// Configures the repository for pushing, without mirrors. Blobs may be mounted from the repositories in `mount_sources`.
    pub(crate) fn configure_for_push(mut self, mount_sources: &[String]) -> Repository {
        self.transports.retain(|transport| !transport.endpoint.is_mirror);
        self.transports.iter_mut().for_each(|transport| transport.use_push_scopes(mount_sources));
        self
    }

    /// Determines the URL scheme on which the registry responds.
    pub(crate) async fn connect_for_push(&self) -> Result<PushTarget<'_>, RegistryError> {
        let (transport, _) = self.get_with_failover(|_| String::new(), None).await.map_err(to_push_error)?;
        Ok(PushTarget { repository: self, transport })
    }

    /// All tags, in the registry's order.
    pub(crate) async fn list_tags(&self) -> Result<Vec<String>, RegistryError> {
        let (mut all_tags, mut received_bytes) = (Vec::new(), 0);
        let mut path = None;
        for _ in 0..TAG_PAGES_MAX {
            let build_page_path = |transport: &Transport| {
                path.clone().unwrap_or_else(|| format!("{}/tags/list", transport.endpoint.repository))
            };
            let (transport, response) = self.get_with_failover(build_page_path, Some(Target::Tag("latest"))).await?;
            let next_page = response.headers().get(LINK).and_then(|value| parse_next_page_link(value.to_str().ok()?));
            let description = "list of tags";
            let body = transport.read_body(response, description, TAGS_BYTES_MAX).await?;
            received_bytes += body.len();
            if received_bytes > TAGS_BYTES_MAX {
                return Err(RegistryError::TooLarge {
                    host: transport.host(),
                    what: description,
                    bytes_max: TAGS_BYTES_MAX as u64,
                });
            }
            let parse_error =
                |error: serde_json::Error| RegistryError::Broken { host: transport.host(), reason: error.to_string() };
            all_tags.extend(serde_json::from_slice::<Tags>(&body).map_err(parse_error)?.tags.unwrap_or_default());
            match next_page {
                Some(next_page) => path = Some(next_page),
                None => return Ok(all_tags),
            }
        }
        Ok(all_tags)
    }
}

/// Extracts the path after `/v2/` from `</v2/app/tags/list?last=b&n=100>; rel="next"`.
fn parse_next_page_link(link: &str) -> Option<String> {
    let (address, relation) = link.trim().strip_prefix('<')?.split_once('>')?;
    let (_, path) = address.split_once("/v2/")?;
    relation.contains("next").then(|| path.to_owned())
}

impl PushTarget<'_> {
    pub(crate) async fn has_blob(&self, digest: &Digest) -> Result<bool, RegistryError> {
        let call = Call::new(self.repository, self.transport, Subject::Blob).await?;
        let digest = digest.to_string();
        call.run(|oci| async move { oci.client.blob_exists(&oci.image, &digest).await }).await.map_err(to_push_error)
    }

    /// Mounts a blob from another repository of the registry. Fails if the registry ignores the request.
    pub(crate) async fn mount_blob(&self, digest: &Digest, source_repository: &str) -> Result<(), RegistryError> {
        let call = Call::new(self.repository, self.transport, Subject::Mount).await?;
        let source = Reference::with_digest(self.transport.host(), source_repository.to_owned(), digest.to_string());
        let digest = digest.to_string();
        call.run(|oci| async move { oci.client.mount_blob(&oci.image, &source, &digest).await }).await
    }

    /// Uploads a file, and starts again after a transient failure. `on_retry` gets the delay before that.
    pub(crate) async fn upload_blob(
        &self,
        blob: &Descriptor,
        file: &Path,
        bytes_sent: &Arc<AtomicU64>,
        on_retry: impl Fn(Duration),
    ) -> Result<(), RegistryError> {
        let (timeouts, digest) = (&self.transport.timeouts, blob.digest.to_string());
        let (mut attempt, mut mode, mut piece_bytes) = (1, UploadMode::Monolithic, READ_CHUNK_BYTES);
        loop {
            let client = LoopbackClient::new(&self.transport.host(), timeouts, mode)?;
            let relay = Relay::new(self.repository, self.transport, Subject::Upload { file, bytes_sent });
            let call = Call::with_client(&client, relay).await?;
            let content = read_file_range(file.to_owned(), 0, blob.size, piece_bytes).err_into();
            let (digest, size) = (digest.clone(), Some(blob.size));
            let push =
                |oci: Oci| async move { oci.client.push_blob_stream(&oci.image, content, &digest, size).boxed().await };
            match call.run(push).await {
                Ok(_) => return Ok(()),
                Err(RegistryError::Status { status: 413, .. }) if mode == UploadMode::Monolithic => {
                    (mode, piece_bytes) = (UploadMode::Chunked, UPLOAD_CHUNK_BYTES);
                }
                // The transport has already retried the request that starts an upload.
                Err(error)
                    if error.is_retryable() && call.relay.has_started_upload() && attempt < timeouts.attempts =>
                {
                    let delay = timeouts.backoff_delay(attempt);
                    tracing::debug!(%error, blob = %blob.digest, wait = ?delay, "retrying the blob upload");
                    on_retry(delay);
                    tokio::time::sleep(delay).await;
                    attempt += 1;
                }
                Err(error) => return Err(to_push_error(error)),
            }
        }
    }

    /// Puts a manifest under a tag.
    pub(crate) async fn put_manifest(
        &self,
        image_tag: &str,
        media_type: &str,
        digest: &Digest,
        bytes: &[u8],
    ) -> Result<(), RegistryError> {
        let host = self.transport.host();
        let Ok(media_type) = HeaderValue::from_str(media_type) else {
            return Err(RegistryError::Client { host, reason: format!("{media_type:?} is not a valid media type") });
        };
        let call = Call::new(self.repository, self.transport, Subject::NewManifest(image_tag)).await?;
        let bytes = bytes.to_vec();
        call.run(|oci| async move { oci.client.push_manifest_raw(&oci.image, bytes, media_type).await })
            .await
            .map_err(to_push_error)?;
        match call.relay.response_head().digest {
            Some(actual) if actual != *digest => {
                Err(RegistryError::WrongDigest { host, what: "manifest", expected: *digest, actual })
            }
            _ => Ok(()),
        }
    }
}

fn to_push_error(error: RegistryError) -> RegistryError {
    match error {
        RegistryError::Denied { name, detail } => RegistryError::PushDenied { name, detail },
        other_error => other_error,
    }
}
