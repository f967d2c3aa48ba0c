//! Passes oci-client's requests to a [`Transport`], and gives it responses that are bounded and have the exact status that it demands.

use std::convert::Infallible;
use std::future::ready;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use reqwest::header::{
    ACCEPT, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, RANGE, USER_AGENT,
};
use reqwest::{Body, Method, Response, StatusCode};

use super::outgoing::RequestBody;
use super::transport::{RequestOutcome, ScopedUrl};
use super::{RegistryError, Repository, Target, Transport, read_manifest};
use crate::digest::Digest;

const DIGEST_HEADER: &str = "docker-content-digest";
/// The `Location` that oci-client gets. The real one may be on another host, and stays in the relay.
const UPLOAD_PATH: &str = "/upload";

/// What an operation transfers.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    Manifest(Target<'a>),
    /// A manifest that is pushed under this tag.
    NewManifest(&'a str),
    /// A blob that is read into memory.
    Document {
        kind: &'static str,
        bytes_max: u64,
    },
    /// A blob that is streamed or looked up.
    Blob,
    /// A blob that is mounted from another repository.
    Mount,
    /// A blob that is uploaded from a file.
    Upload {
        file: &'a Path,
        bytes_sent: &'a Arc<AtomicU64>,
    },
}

/// The parts of the registry's last response that oci-client does not return.
#[derive(Clone, Copy, Default)]
pub(super) struct ResponseHead {
    pub(super) digest: Option<Digest>,
    pub(super) range_start: u64,
    pub(super) length: Option<u64>,
}

#[derive(Default)]
struct State {
    head: ResponseHead,
    upload_url: Option<ScopedUrl>,
    failure: Option<RegistryError>,
}

/// Relays the requests of one operation.
pub(super) struct Relay<'a> {
    repository: &'a Repository,
    pub(super) transport: &'a Transport,
    pub(super) subject: Subject<'a>,
    state: Arc<Mutex<State>>,
}

impl<'a> Relay<'a> {
    pub(super) fn new(repository: &'a Repository, transport: &'a Transport, subject: Subject<'a>) -> Self {
        Self { repository, transport, subject, state: Arc::default() }
    }

    pub(super) fn response_head(&self) -> ResponseHead {
        lock(&self.state).head
    }

    pub(super) fn has_started_upload(&self) -> bool {
        lock(&self.state).upload_url.is_some()
    }

    pub(super) fn take_failure(&self) -> Option<RegistryError> {
        lock(&self.state).failure.take()
    }

    /// The response for oci-client; `None` after recording a failure.
    pub(super) async fn respond(&self, request: hyper::Request<Incoming>) -> Option<hyper::Response<Body>> {
        self.forward(request).await.map_err(|error| lock(&self.state).failure = Some(error)).ok()
    }

    async fn forward(&self, request: hyper::Request<Incoming>) -> Result<hyper::Response<Body>, RegistryError> {
        let (request, body) = request.into_parts();
        if !self.is_own_request(&request) {
            let reason = format!("{} {} is no part of this operation", request.method, request.uri.path());
            return Err(RegistryError::Client { host: self.transport.host(), reason });
        }
        let target = match self.subject {
            Subject::Manifest(target) => Some(target),
            _ => None,
        };
        match (self.send(&request, body).await, self.subject, &request.method) {
            (Ok(RequestOutcome::Refused(refusal)), Subject::Blob, &Method::HEAD) if refusal.status == 404 => {
                Ok(reply(StatusCode::NOT_FOUND, ""))
            }
            (outcome, ..) => {
                self.translate(&request, self.repository.require_success(self.transport, outcome, target)?).await
            }
        }
    }

    /// Whether the operation can make this request. The user's login would authorise any other too.
    fn is_own_request(&self, request: &Parts) -> bool {
        let repository = format!("/v2/{}/", self.transport.endpoint.repository);
        let resource = request.uri.path().strip_prefix(&repository).and_then(|path| path.split_once('/'));
        let is_name = |name: &str| name != ".." && !name.contains(['/', '\\', '%']);
        match (self.subject, &request.method, resource) {
            (Subject::Manifest(_), &Method::GET | &Method::HEAD, Some(("manifests", name)))
            | (Subject::Blob | Subject::Document { .. }, &Method::GET | &Method::HEAD, Some(("blobs", name))) => {
                is_name(name)
            }
            (Subject::NewManifest(tag), &Method::PUT, Some(("manifests", name))) => name == tag,
            (Subject::Mount | Subject::Upload { .. }, &Method::POST, Some(("blobs", "uploads/"))) => true,
            (Subject::Upload { .. }, &Method::PATCH | &Method::PUT, None) => {
                request.uri.path() == UPLOAD_PATH && self.has_started_upload()
            }
            _ => false,
        }
    }

    async fn send(&self, request: &Parts, incoming: Incoming) -> Result<RequestOutcome, RegistryError> {
        let (transport, method, headers) = (self.transport, request.method.clone(), self.forwarded_headers(request));
        let upload_url = lock(&self.state).upload_url.clone();
        if let (Subject::Upload { file, bytes_sent }, Some(mut upload_url)) = (self.subject, upload_url) {
            if let Some(query) = request.uri.query() {
                let query = upload_url.url.query().map_or_else(|| query.to_owned(), |own| format!("{own}&{query}"));
                upload_url.url.set_query(Some(&query));
            }
            let [start, length] =
                [CONTENT_RANGE, CONTENT_LENGTH].map(|name| first_number(request.headers.get(name)).unwrap_or(0));
            let body = RequestBody::from_file_range(file.to_owned(), start, length, Arc::clone(bytes_sent));
            let upload = transport.request_without_retries(method, &upload_url, &headers, Some(&body));
            return body.feed_first_attempt(incoming, upload).await;
        }
        let url = transport.api_url(request.uri.to_string().strip_prefix("/v2/").unwrap_or_default())?;
        let broken = |error: hyper::Error| RegistryError::Broken { host: transport.host(), reason: error.to_string() };
        let bytes = incoming.collect().await.map_err(broken)?.to_bytes();
        let body = (!bytes.is_empty()).then(|| RequestBody::bytes(bytes));
        transport.request_with_retries(method, &url, &headers, body.as_ref()).await
    }

    fn forwarded_headers(&self, request: &Parts) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in &request.headers {
            let forwarded_value = match *name {
                CONTENT_TYPE | CONTENT_RANGE => Some(value.clone()),
                // oci-client asks for the media types of manifests even when it fetches a blob.
                ACCEPT if matches!(self.subject, Subject::Manifest(_)) => Some(value.clone()),
                RANGE if value != "bytes=0-" => Some(value.clone()),
                USER_AGENT => {
                    let product = concat!("skep/", env!("CARGO_PKG_VERSION"), " ");
                    HeaderValue::from_bytes(&[product.as_bytes(), value.as_bytes()].concat()).ok()
                }
                _ => None,
            };
            headers.extend(forwarded_value.map(|value| (name.clone(), value)));
        }
        if request.method == Method::POST {
            // Some registries require the header, and oci-client omits it from a mount.
            headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        headers
    }

    /// Converts a successful response of the registry.
    async fn translate(&self, request: &Parts, response: Response) -> Result<hyper::Response<Body>, RegistryError> {
        let digest_header = response.headers().get(DIGEST_HEADER).cloned();
        let digest = digest_header.as_ref().and_then(|value| value.to_str().ok()?.parse().ok());
        let range_start = match response.status() {
            StatusCode::PARTIAL_CONTENT => first_number(response.headers().get(CONTENT_RANGE)).unwrap_or(u64::MAX),
            _ => 0,
        };
        lock(&self.state).head = ResponseHead { digest, range_start, length: response.content_length() };
        let mut translated = match (&request.method, self.subject) {
            (&Method::HEAD, _) => reply(StatusCode::OK, ""),
            (&Method::GET, Subject::Manifest(_)) => {
                reply(StatusCode::OK, read_manifest(self.transport, request.uri.path(), response).await?)
            }
            (&Method::GET, Subject::Document { kind, bytes_max }) => {
                reply(StatusCode::OK, self.transport.read_body(response, kind, bytes_max as usize).await?)
            }
            // oci-client does not hash a partial response. The unpacker hashes the layer, across all of its connections.
            (&Method::GET, _) => reply(StatusCode::PARTIAL_CONTENT, self.stream_body(response)),
            (&Method::PUT, _) => reply(StatusCode::CREATED, ""),
            (_, Subject::Upload { .. }) => {
                lock(&self.state).upload_url = Some(self.transport.location_header_url(&response)?);
                reply(StatusCode::ACCEPTED, "")
            }
            // The status tells whether the registry has mounted the blob.
            _ => reply(response.status(), ""),
        };
        if let (Subject::Manifest(Target::Tag(_)), Some(header)) = (self.subject, digest.and(digest_header)) {
            translated.headers_mut().insert(DIGEST_HEADER, header);
        }
        Ok(translated)
    }

    /// After a failure the body ends normally, because hyper would otherwise discard the bytes that it has buffered.
    fn stream_body(&self, response: Response) -> Body {
        let state = Arc::clone(&self.state);
        let chunks = self.transport.body_chunks(response).map_err(move |error| lock(&state).failure = Some(error));
        Body::wrap_stream(chunks.filter_map(|chunk| ready(chunk.ok())).map(Ok::<_, Infallible>))
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn reply(status: StatusCode, body: impl Into<Body>) -> hyper::Response<Body> {
    let mut response = hyper::Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(LOCATION, HeaderValue::from_static(UPLOAD_PATH));
    response
}

/// The 100 in `100`, `100-199` or `bytes 100-199/200`.
fn first_number(header: Option<&HeaderValue>) -> Option<u64> {
    header?.to_str().ok()?.trim_start_matches("bytes ").split('-').next()?.trim().parse().ok()
}
