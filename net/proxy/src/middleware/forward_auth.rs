//! Authentication by another server, with the headers that Traefik's ForwardAuth sends. Any failure denies the request.

use std::time::Duration;

use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderName, HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;

use super::{Answer, Call, CompileError};
use crate::body::RequestBody;
use crate::forward::forward;
use crate::headers::{is_forwarding_header, remove_all_spellings, remove_where};
use crate::refusal::Refusal;
use crate::request::{path_and_query, with_path};
use crate::upstream::{Destination, Upstreams};

const TIMEOUT: Duration = Duration::from_secs(30);
const UNAVAILABLE: Refusal = Refusal(StatusCode::BAD_GATEWAY, "The authentication server is not available.\n");

pub(crate) struct ForwardAuth {
    destination: Destination,
    host: HeaderValue,
    path: Uri,
    request_headers: Vec<HeaderName>,
    response_headers: Vec<HeaderName>,
}

impl ForwardAuth {
    pub(super) fn new(auth: &skep_routes::ForwardAuth, upstreams: &mut Upstreams) -> Result<Self, CompileError> {
        let url: Uri = auth.url.parse()?;
        let names = |names: &[String]| names.iter().map(|name| name.parse()).collect::<Result<Vec<HeaderName>, _>>();
        Ok(Self {
            destination: match &auth.target {
                Some(target) => upstreams.service(target),
                None => upstreams.external(&auth.url),
            },
            host: url.authority().ok_or("the forward-auth URL has no host")?.as_str().parse()?,
            path: with_path(&url, url.path()).map_err(|_| "the forward-auth URL has an invalid path")?,
            request_headers: names(&auth.request_headers)?,
            response_headers: names(&auth.response_headers)?,
        })
    }

    pub(super) async fn check(&self, call: &mut Call<'_>) -> Answer {
        let Some(request) = self.request(call) else { return Some(Refusal::BAD_PATH.into()) };
        let (head, body) = match timeout(TIMEOUT, forward(request, &self.destination, None, call.exchange)).await {
            Ok(Ok(response)) if response.status().is_success() => response.into_parts(),
            Ok(Ok(response)) if !response.status().is_informational() => return Some(response),
            _ => return Some(UNAVAILABLE.into()),
        };
        self.response_headers.iter().for_each(|name| remove_all_spellings(&mut call.head.headers, name));
        for (name, value) in head.headers.iter().filter(|(name, _)| self.response_headers.contains(name)) {
            call.head.headers.append(name, value.clone());
        }
        // Only so that the connection can be reused.
        timeout(Duration::from_millis(100), Limited::new(body, 16 << 10).collect()).await.ok();
        None
    }

    fn request(&self, call: &Call<'_>) -> Option<Request<RequestBody>> {
        let mut headers = call.head.headers.clone();
        if !self.request_headers.is_empty() {
            remove_where(&mut headers, |name| {
                !is_forwarding_header(name) && !self.request_headers.iter().any(|kept| kept == name)
            });
        }
        headers.remove(CONTENT_LENGTH);
        headers.insert(HOST, self.host.clone());
        headers.insert("x-forwarded-method", call.head.method.as_str().parse().ok()?);
        headers.insert("x-forwarded-uri", path_and_query(&call.head.uri).parse().ok()?);
        let mut request = Request::default();
        *request.uri_mut() = self.path.clone();
        *request.headers_mut() = headers;
        Some(request)
    }
}
