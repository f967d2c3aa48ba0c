//! Uploads blobs and manifests to a registry (distribution specification, "Push").
//!
//! A blob is uploaded in one request, as containerd does, which every registry accepts. If a proxy in front of the
//! registry rejects a request that large, the blob is uploaded in chunks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use reqwest::Method;
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderValue, LINK};
use serde::Deserialize;

use super::outgoing::RequestBody;
use super::transport::{ErrorResponse, RequestOutcome, ScopedUrl, Transport};
use super::{DIGEST_HEADER, RegistryError, Repository, Target, blob_path};
use crate::digest::Digest;
use crate::manifest::Descriptor;

/// The chunk size of a chunked upload, in bytes.
const UPLOAD_CHUNK_BYTES: u64 = 32 << 20;
/// Maximum total size of all pages of a tag list, in bytes.
const TAGS_BYTES_MAX: usize = 8 << 20;
const TAG_PAGES_MAX: usize = 1000;

/// The registry endpoint that responded and will receive the push.
pub(crate) struct PushTarget<'a> {
    repository: &'a Repository,
    transport: &'a Transport,
}

/// The result of starting an upload.
pub(crate) enum Upload {
    /// The blob was mounted from another repository of the registry.
    Mounted,
    /// The blob must be uploaded to this URL.
    At(ScopedUrl),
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
        match self.request_with_failover(Method::GET, |_| String::new(), &HeaderMap::new(), None).await {
            Ok((transport, _)) => Ok(PushTarget { repository: self, transport }),
            Err(RegistryError::Denied { name, detail }) => Err(RegistryError::PushDenied { name, detail }),
            Err(error) => Err(error),
        }
    }

    /// All tags, in the registry's order.
    pub(crate) async fn list_tags(&self) -> Result<Vec<String>, RegistryError> {
        let (mut all_tags, mut received_bytes) = (Vec::new(), 0);
        let mut path = None;
        for _ in 0..TAG_PAGES_MAX {
            let build_page_path = |transport: &Transport| {
                path.clone().unwrap_or_else(|| format!("{}/tags/list", transport.endpoint.repository))
            };
            let (transport, response) = self
                .request_with_failover(Method::GET, build_page_path, &HeaderMap::new(), Some(Target::Tag("latest")))
                .await?;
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
        let path = blob_path(self.transport, digest);
        match self.transport.request_api_path(Method::HEAD, &path, &HeaderMap::new()).await? {
            RequestOutcome::Good(_) => Ok(true),
            RequestOutcome::Refused(error_response) if error_response.status == 404 => Ok(false),
            RequestOutcome::Refused(error_response) => Err(self.map_push_error(error_response)),
        }
    }

    /// Starts an upload. The registry may ignore the request for a cross-repository mount.
    pub(crate) async fn start_upload(&self, mount: Option<(&Digest, &str)>) -> Result<Upload, RegistryError> {
        let mut url = self.transport.api_url(&format!("{}/blobs/uploads/", self.transport.endpoint.repository))?;
        if let Some((digest, source_repository)) = mount {
            url.query_pairs_mut().append_pair("mount", &digest.to_string()).append_pair("from", source_repository);
        }
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, HeaderValue::from_static("0"))]);
        match self.transport.request_with_retries(Method::POST, &url, &headers, None).await? {
            RequestOutcome::Good(response) if mount.is_some() && response.status() == 201 => Ok(Upload::Mounted),
            RequestOutcome::Good(response) => Ok(Upload::At(self.transport.location_header_url(&response)?)),
            RequestOutcome::Refused(error_response) => Err(self.map_push_error(error_response)),
        }
    }

    /// Uploads a file to the URL of a started upload; `bytes_sent` tracks the bytes sent.
    pub(crate) async fn upload_blob(
        &self,
        upload_url: ScopedUrl,
        blob: &Descriptor,
        file: &Path,
        bytes_sent: &Arc<AtomicU64>,
    ) -> Result<(), RegistryError> {
        let body = RequestBody::from_file_range(file.to_owned(), 0, blob.size, Arc::clone(bytes_sent));
        let headers = HeaderMap::from_iter([octet_stream_header()]);
        match self
            .transport
            .request_without_retries(Method::PUT, &completion_url(&upload_url, &blob.digest), &headers, Some(&body))
            .await?
        {
            RequestOutcome::Good(_) => Ok(()),
            RequestOutcome::Refused(error_response)
                if error_response.status == 413 && blob.size > UPLOAD_CHUNK_BYTES =>
            {
                self.upload_chunked(blob, file, bytes_sent).await
            }
            RequestOutcome::Refused(error_response) => Err(self.map_push_error(error_response)),
        }
    }

    async fn upload_chunked(
        &self,
        blob: &Descriptor,
        file: &Path,
        bytes_sent: &Arc<AtomicU64>,
    ) -> Result<(), RegistryError> {
        let Upload::At(mut upload_url) = self.start_upload(None).await? else { return Ok(()) };
        let mut chunk_offset = 0;
        while chunk_offset < blob.size {
            let length = UPLOAD_CHUNK_BYTES.min(blob.size - chunk_offset);
            let body = RequestBody::from_file_range(file.to_owned(), chunk_offset, length, Arc::clone(bytes_sent));
            let mut headers = HeaderMap::from_iter([octet_stream_header()]);
            if let Ok(range) = HeaderValue::from_str(&format!("{chunk_offset}-{}", chunk_offset + length - 1)) {
                headers.insert(CONTENT_RANGE, range);
            }
            match self.transport.request_without_retries(Method::PATCH, &upload_url, &headers, Some(&body)).await? {
                RequestOutcome::Good(response) => upload_url = self.transport.location_header_url(&response)?,
                RequestOutcome::Refused(error_response) => return Err(self.map_push_error(error_response)),
            }
            chunk_offset += length;
        }
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, HeaderValue::from_static("0"))]);
        match self
            .transport
            .request_without_retries(Method::PUT, &completion_url(&upload_url, &blob.digest), &headers, None)
            .await?
        {
            RequestOutcome::Good(_) => Ok(()),
            RequestOutcome::Refused(error_response) => Err(self.map_push_error(error_response)),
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
        let url = self.transport.api_url(&format!("{}/manifests/{image_tag}", self.transport.endpoint.repository))?;
        let media_type = HeaderValue::from_str(media_type).ok().map(|value| (CONTENT_TYPE, value));
        let body = RequestBody::bytes(bytes.to_vec());
        let headers = HeaderMap::from_iter(media_type);
        let response = match self.transport.request_with_retries(Method::PUT, &url, &headers, Some(&body)).await? {
            RequestOutcome::Good(response) => response,
            RequestOutcome::Refused(error_response) => return Err(self.map_push_error(error_response)),
        };
        let header_digest = response.headers().get(DIGEST_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        match header_digest {
            Some(actual_digest) if actual_digest != *digest => {
                let (host, description) = (self.transport.host(), "manifest");
                Err(RegistryError::WrongDigest { host, what: description, expected: *digest, actual: actual_digest })
            }
            _ => Ok(()),
        }
    }

    fn map_push_error(&self, error_response: ErrorResponse) -> RegistryError {
        match self.repository.map_error_response(self.transport, error_response, None) {
            RegistryError::Denied { name, detail } => RegistryError::PushDenied { name, detail },
            other_error => other_error,
        }
    }
}

fn octet_stream_header() -> (reqwest::header::HeaderName, HeaderValue) {
    (CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"))
}

/// The upload URL with the `digest` parameter that completes the upload.
fn completion_url(upload_url: &ScopedUrl, digest: &Digest) -> ScopedUrl {
    let mut scoped_url = upload_url.clone();
    scoped_url.url.query_pairs_mut().append_pair("digest", &digest.to_string());
    scoped_url
}
