//! Authentication by another server, with the headers that Traefik's ForwardAuth sends. Any failure denies the request.

use std::time::Duration;

use http::header::{CONTENT_LENGTH, EXPECT, HOST, LOCATION, SET_COOKIE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use regex::Regex;
use skep_routes::compile_regex;
use tokio::time::timeout;

use super::rewrite::StrippedPrefixes;
use super::{Answer, Call, CompileError, ResponseEdit, buffer};
use crate::Scheme;
use crate::body::{RequestBody, ResponseBody};
use crate::forward::forward;
use crate::headers::{self, is_forwarding_header, is_same_name, remove_where};
use crate::refusal::{Refusal, respond};
use crate::request::{path_and_query, with_path};
use crate::upstream::{Destination, Upstreams};

const TIMEOUT: Duration = Duration::from_secs(30);
const UNAVAILABLE: Refusal = Refusal(StatusCode::BAD_GATEWAY, "The authentication server is not available.\n");
/// The refusal of a body that is too large for authentication, with the same status code as in Traefik.
const TOO_LARGE: Refusal = Refusal(StatusCode::UNAUTHORIZED, "A body is too large for authentication.\n");

pub(crate) struct ForwardAuth {
    options: skep_routes::ForwardAuth,
    destination: Destination,
    host: HeaderValue,
    path: Uri,
    request_headers: Vec<HeaderName>,
    response_headers: Vec<HeaderName>,
    response_headers_regex: Option<Regex>,
    sign_in_url: Option<HeaderValue>,
}

impl ForwardAuth {
    pub(super) fn new(auth: &skep_routes::ForwardAuth, upstreams: &mut Upstreams) -> Result<Self, CompileError> {
        let url: Uri = auth.url.parse()?;
        let parse_header_names =
            |names: &[String]| names.iter().map(|name| name.parse()).collect::<Result<Vec<HeaderName>, _>>();
        Ok(Self {
            destination: match &auth.target {
                Some(target) => upstreams.service(target)?,
                None => upstreams.external(&auth.url, auth.tls.as_ref())?,
            },
            host: url.authority().ok_or("the forward-auth URL has no host")?.as_str().parse()?,
            path: with_path(&url, url.path()).map_err(|_| "the forward-auth URL has an invalid path")?,
            request_headers: parse_header_names(&auth.request_headers)?,
            response_headers: parse_header_names(&auth.response_headers)?,
            response_headers_regex: auth.response_headers_regex.as_deref().map(compile_regex).transpose()?,
            sign_in_url: auth.sign_in_url.as_deref().map(str::parse).transpose()?,
            options: auth.clone(),
        })
    }

    pub(super) async fn check<'a>(&'a self, call: &mut Call<'_>, response_edits: &mut Vec<ResponseEdit<'a>>) -> Answer {
        let (head, body) = match self.send(call).await {
            Ok(response) if response.status().is_success() => response.into_parts(),
            Ok(response) => return Some(self.denial(response)),
            Err(refusal) => return Some(refusal.into()),
        };
        self.copy_headers(&head.headers, &mut call.head.headers);
        if !self.options.response_cookies.is_empty() && head.headers.contains_key(SET_COOKIE) {
            let cookies = head.headers.get_all(SET_COOKIE).iter().filter(|cookie| self.passes_cookie(cookie));
            response_edits.push(ResponseEdit::AuthCookies(self, cookies.cloned().collect()));
        }
        // Drain the body so that the connection can be reused.
        timeout(Duration::from_millis(100), Limited::new(body, 16 << 10).collect()).await.ok();
        None
    }

    async fn send(&self, call: &mut Call<'_>) -> Result<Response<ResponseBody>, Refusal> {
        let mut request = self.request(call).ok_or(Refusal::BAD_PATH)?;
        if let Some(limit) = self.options.max_body_bytes {
            *request.body_mut() = buffer::copy_request(call, limit, TOO_LARGE).await?;
        }
        let http_exchange = call.exchange;
        let response = async {
            let response = forward(request, &self.destination, None, http_exchange).await.ok();
            let response = response.filter(|response| !response.status().is_informational()).ok_or(UNAVAILABLE)?;
            match self.options.max_response_bytes {
                Some(limit) => buffer::limit_response(response, limit, TOO_LARGE, http_exchange).await,
                None => Ok(response),
            }
        };
        timeout(TIMEOUT, response).await.map_err(|_| UNAVAILABLE)?
    }

    fn denial(&self, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        if let Some(url) = self.sign_in_url.as_ref().filter(|_| response.status() == StatusCode::UNAUTHORIZED) {
            response = respond(StatusCode::FOUND, "");
            response.headers_mut().insert(LOCATION, url.clone());
        } else if let Some(location) = response.headers().get(LOCATION).and_then(|it| self.resolve_location(it)) {
            response.headers_mut().insert(LOCATION, location);
        }
        response
    }

    /// Resolves a relative `Location` against the authentication server's URL, unless that server is a swarm service, whose name no client
    /// can resolve.
    fn resolve_location(&self, location: &HeaderValue) -> Option<HeaderValue> {
        let location = location.to_str().ok()?;
        let has_host = location.starts_with("//") || location.split(['/', '?', '#']).next()?.contains(':');
        if has_host || !self.options.resolve_location || self.options.target.is_some() {
            return None;
        }
        let base = match location.chars().next()? {
            '/' => "",
            '?' | '#' => self.path.path(),
            _ => self.path.path().trim_end_matches(|c| c != '/'),
        };
        let (scheme, _) = self.options.url.split_once(':')?;
        format!("{scheme}://{}{base}{location}", self.host.to_str().ok()?).try_into().ok()
    }

    /// Replaces the client's headers, in all their spellings, with those from the authentication server's response.
    fn copy_headers(&self, auth_headers: &HeaderMap, request: &mut HeaderMap) {
        let is_header_selected = |name: &str| {
            let regex = self.response_headers_regex.as_ref().filter(|_| !matches!(name, "host" | "content-length"));
            regex.is_some_and(|regex| regex.is_match(&title_case(name)))
        };
        let copied_headers = auth_headers
            .iter()
            .filter(|(name, _)| self.response_headers.contains(name) || is_header_selected(name.as_str()));
        let copied_headers = Vec::from_iter(copied_headers);
        remove_where(request, |name| {
            let mut names = self.response_headers.iter().chain(copied_headers.iter().map(|(name, _)| *name));
            names.any(|other| is_same_name(name, other.as_str()))
                || is_header_selected(name)
                || is_header_selected(&name.replace(|c: char| !c.is_ascii_alphanumeric(), "-"))
        });
        for (name, value) in copied_headers {
            request.append(name, value.clone());
        }
    }

    fn passes_cookie(&self, cookie: &HeaderValue) -> bool {
        let name = cookie.as_bytes().split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii();
        self.options.response_cookies.iter().any(|listed_name| listed_name.as_bytes() == name)
    }

    /// Replaces the task's cookies that have the configured names with the authentication server's.
    pub(super) fn set_cookies(&self, cookies: Vec<HeaderValue>, response_headers: &mut HeaderMap) {
        let other_cookies =
            Vec::from_iter(response_headers.get_all(SET_COOKIE).iter().filter(|it| !self.passes_cookie(it)).cloned());
        response_headers.remove(SET_COOKIE);
        for cookie in other_cookies.into_iter().chain(cookies) {
            response_headers.append(SET_COOKIE, cookie);
        }
    }

    fn request(&self, call: &Call<'_>) -> Option<Request<RequestBody>> {
        let mut headers = call.head.headers.clone();
        if !self.request_headers.is_empty() {
            remove_where(&mut headers, |name| {
                !is_forwarding_header(name) && !self.request_headers.iter().any(|listed_name| listed_name == name)
            });
        }
        if call.exchange.origin.is_trusted && !self.options.trust_front {
            replace_front_headers(&mut headers, call)?;
        }
        if !self.options.trust_front {
            // An earlier middleware may have replaced the host, and the authentication server must check the host that the task gets.
            let host = call.head.headers.get(HOST).unwrap_or(&call.host.header);
            headers.insert(headers::X_FORWARDED_HOST, host.clone());
        }
        headers.remove(CONTENT_LENGTH);
        headers.remove(EXPECT);
        headers.insert(HOST, self.host.clone());
        headers.insert("x-forwarded-method", call.head.method.as_str().parse().ok()?);
        headers.insert("x-forwarded-uri", path_and_query(&call.head.uri).parse().ok()?);
        let mut request = Request::default();
        *request.uri_mut() = self.path.clone();
        *request.headers_mut() = headers;
        if self.options.preserve_method {
            *request.method_mut() = call.head.method.clone();
        }
        Some(request)
    }
}

/// Keeps only the forwarding headers that this proxy has determined itself, because a CDN passes on any `X-Forwarded-*` header from the
/// client that it does not set.
fn replace_front_headers(request_headers: &mut HeaderMap, call: &Call<'_>) -> Option<()> {
    let request_origin = &call.exchange.origin;
    remove_where(request_headers, |name| {
        is_forwarding_header(name) && !matches!(name, "x-real-ip" | "x-replaced-path" | "x-forwarded-proto")
    });
    let port = call.host.header.to_str().ok()?.rsplit(':').next().filter(|port| call.host.has_port && !port.is_empty());
    let port = port.unwrap_or(if request_origin.scheme == Scheme::Https { "443" } else { "80" });
    request_headers.insert(headers::X_FORWARDED_FOR, request_origin.client.to_string().try_into().ok()?);
    request_headers.insert(headers::X_FORWARDED_PORT, port.parse().ok()?);
    for prefix in call.head.extensions.get::<StrippedPrefixes>().into_iter().flat_map(|it| &it.0) {
        request_headers.append("x-forwarded-prefix", prefix.clone());
    }
    Some(())
}

/// Converts a lowercase header name to title case, such as `X-Auth-User`. Traefik matches header regexes against this form.
fn title_case(name: &str) -> String {
    let preceding = std::iter::once('-').chain(name.chars());
    name.chars()
        .zip(preceding)
        .map(|(c, preceding)| if preceding == '-' { c.to_ascii_uppercase() } else { c })
        .collect()
}
