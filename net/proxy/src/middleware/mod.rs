//! Middlewares: each changes a request, answers it, or leaves an edit for its response.

mod access;
mod basic_auth;
mod buffer;
mod compress;
mod content_type;
mod error_pages;
mod forward_auth;
mod header_edits;
mod in_flight;
mod rate_limit;
mod read_ahead;
mod redirect;
mod rewrite;
mod source;

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use hyper::body::Body;
use skep_routes::{AllowList, Compression, IpStrategy, Middleware, RequestSource, compile_regex};

pub(crate) use buffer::BufferMemory;
pub(crate) use compress::GzipBody;
pub(crate) use in_flight::InFlightPermit;
pub(crate) use redirect::redirect_to_https;

use crate::Scheme;
use crate::body::{RequestBody, ResponseBody};
use crate::exchange::Exchange;
use crate::refusal::Refusal;
use crate::request::Host;
use crate::upstream::Upstreams;
use basic_auth::BasicAuth;
use error_pages::{ErrorPages, PageRequest};
use forward_auth::ForwardAuth;
use header_edits::{Cors, HeaderEdits};
use in_flight::InFlightLimiter;
use rate_limit::RateLimiter;
use redirect::Redirector;
use rewrite::PathRewrite;

/// Why a part of the configuration cannot be used.
pub(crate) type CompileError = Box<dyn std::error::Error + Send + Sync>;

/// A middleware's own response; `None` lets the request continue.
type Answer = Option<Response<ResponseBody>>;

/// A request on its way through the middlewares.
pub(crate) struct Call<'a> {
    pub head: Parts,
    pub body: RequestBody,
    pub host: Host,
    pub exchange: &'a Arc<Exchange>,
}

/// A compiled [`Middleware`].
pub(crate) enum Step {
    Allow(AllowList),
    AllowedHosts { hosts: Vec<String>, headers: Vec<String> },
    InFlight(InFlightLimiter),
    RateLimit(RateLimiter),
    MaxBody(u64),
    BasicAuth(BasicAuth),
    ForwardAuth(Box<ForwardAuth>),
    Redirect(Redirector),
    Path(PathRewrite),
    Headers { request: HeaderEdits, response: HeaderEdits },
    Cors(Cors),
    HttpsHeaders { response: HeaderEdits, indicators: Vec<(String, String)> },
    Compress(Compression),
    Buffer { max_response_bytes: Option<u64> },
    ErrorPages(Box<ErrorPages>),
    DetectContentType,
}

impl Step {
    pub(crate) fn new(middleware: &Middleware, upstreams: &mut Upstreams) -> Result<Self, CompileError> {
        Ok(match middleware {
            Middleware::Allow(networks) => Self::Allow(AllowList {
                networks: networks.clone(),
                strategy: IpStrategy::default(),
                status: StatusCode::FORBIDDEN.as_u16(),
            }),
            Middleware::AllowList(allow_list) => Self::Allow(allow_list.clone()),
            Middleware::AllowedHosts { hosts, headers } => {
                Self::AllowedHosts { hosts: hosts.clone(), headers: headers.clone() }
            }
            Middleware::RateLimit(limit) => Self::RateLimit(RateLimiter::new(*limit, RequestSource::default())),
            Middleware::RateLimitBy { limit, source } => Self::RateLimit(RateLimiter::new(*limit, source.clone())),
            Middleware::InFlight { requests: max_requests, source } => {
                Self::InFlight(InFlightLimiter::new(*max_requests, source.clone()))
            }
            Middleware::MaxBody(bytes) => Self::MaxBody(*bytes),
            Middleware::BasicAuth(auth) => Self::BasicAuth(BasicAuth::new(auth)?),
            Middleware::ForwardAuth(auth) => Self::ForwardAuth(ForwardAuth::new(auth, upstreams)?.into()),
            Middleware::Redirect { to: redirect_target, permanent } => {
                Self::Redirect(Redirector::new(redirect_target, *permanent)?)
            }
            Middleware::StripPrefix(prefixes) => Self::Path(PathRewrite::Strip(prefixes.clone())),
            Middleware::StripPrefixRegex(patterns) => Self::Path(PathRewrite::StripRegex(
                patterns.iter().map(|pattern| compile_regex(pattern)).collect::<Result<_, _>>()?,
            )),
            Middleware::AddPrefix(prefix) => Self::Path(PathRewrite::Add(prefix.clone())),
            Middleware::ReplacePath(rewrite) => {
                Self::Path(PathRewrite::Replace(compile_regex(&rewrite.regex)?, rewrite.replacement.clone()))
            }
            Middleware::Headers(headers) => Self::Headers {
                request: HeaderEdits::new(&headers.request)?,
                response: HeaderEdits::new(&headers.response)?,
            },
            Middleware::Cors(cors) => Self::Cors(Cors::new(cors)?),
            Middleware::HttpsHeaders { response: response_headers, indicators: https_indicators } => {
                Self::HttpsHeaders {
                    response: HeaderEdits::new(response_headers)?,
                    indicators: https_indicators.clone(),
                }
            }
            Middleware::Compress => Self::Compress(Compression::default()),
            Middleware::CompressWith(options) => Self::Compress(options.clone()),
            &Middleware::Buffer { max_response_bytes } => Self::Buffer { max_response_bytes },
            Middleware::ErrorPages(error_pages) => Self::ErrorPages(ErrorPages::new(error_pages, upstreams)?.into()),
            Middleware::DetectContentType => Self::DetectContentType,
        })
    }

    /// Whether this middleware is a rate, body size or concurrency limit. Such limits also apply to requests that use an equivalent form of
    /// the route's host or path, such as `/API` for `/api`.
    pub(crate) fn is_limit(&self) -> bool {
        matches!(self, Self::RateLimit(_) | Self::MaxBody(_) | Self::InFlight(_))
    }
}

/// What a middleware does to the response.
pub(crate) enum ResponseEdit<'a> {
    Headers(&'a HeaderEdits),
    Cors(&'a Cors, Option<HeaderValue>),
    AuthCookies(&'a ForwardAuth, Vec<HeaderValue>),
    Compress { options: &'a Compression, is_accepted: bool },
    MaxBody(u64),
    ErrorPage(&'a ErrorPages, Box<PageRequest>),
    DetectContentType,
}

/// Applies to `response` the modifications that the middlewares queued in [`run`], in reverse middleware order.
pub(crate) async fn finish(
    edits: Vec<ResponseEdit<'_>>,
    mut response: Response<ResponseBody>,
    http_exchange: &Arc<Exchange>,
) -> Response<ResponseBody> {
    for edit in edits.into_iter().rev() {
        match edit {
            ResponseEdit::Headers(edits) => edits.apply(response.headers_mut()),
            ResponseEdit::Cors(cors, origin) => cors.apply(origin, response.headers_mut()),
            ResponseEdit::AuthCookies(auth, cookies) => auth.set_cookies(cookies, response.headers_mut()),
            ResponseEdit::Compress { options, is_accepted: accepts_gzip } => {
                response = compress::apply(options, response, accepts_gzip)
            }
            ResponseEdit::MaxBody(bytes) => {
                let limited_response =
                    buffer::limit_response(response, bytes, buffer::RESPONSE_TOO_LARGE, http_exchange);
                response = Box::pin(limited_response).await.unwrap_or_else(Response::from);
            }
            ResponseEdit::ErrorPage(error_pages, request) => {
                response = Box::pin(error_pages.apply(*request, response, http_exchange)).await
            }
            ResponseEdit::DetectContentType => response = Box::pin(content_type::apply(response, http_exchange)).await,
        }
    }
    response
}

/// Runs the middlewares in order until one answers the request itself.
pub(crate) async fn run<'a>(
    middlewares: impl Iterator<Item = &'a Step>,
    call: &mut Call<'_>,
    edits: &mut Vec<ResponseEdit<'a>>,
) -> Answer {
    for middleware in middlewares {
        let early_response = match middleware {
            Step::Allow(allow_list) => access::check_address(allow_list, call),
            Step::AllowedHosts { hosts, headers } => access::check_host(hosts, headers, call),
            Step::RateLimit(limiter) => limiter.check(call),
            Step::InFlight(limiter) => limiter.check(call),
            Step::MaxBody(bytes) => {
                call.body.limit(*bytes);
                (call.body.size_hint().lower() > *bytes).then(|| Refusal::TOO_LARGE.into())
            }
            Step::BasicAuth(auth) => auth.check(&mut call.head.headers).await,
            Step::ForwardAuth(auth) => Box::pin(auth.check(call, edits)).await,
            Step::Redirect(redirector) => redirector.check(call),
            Step::Path(rewrite) => rewrite.apply(&mut call.head).err().map(Response::from),
            Step::Headers { request, response } => {
                request.apply(&mut call.head.headers);
                edits.push(ResponseEdit::Headers(response));
                None
            }
            Step::Cors(cors) => {
                edits.push(ResponseEdit::Cors(cors, cors.allowed_origin(&call.head.headers)));
                cors.answer_preflight(&call.head)
            }
            Step::HttpsHeaders { response, indicators: https_indicators } => {
                let has_header =
                    |(name, value): &(String, String)| call.head.headers.get(name).is_some_and(|it| it == value);
                if call.exchange.origin.scheme == Scheme::Https || https_indicators.iter().any(has_header) {
                    edits.push(ResponseEdit::Headers(response));
                }
                None
            }
            Step::Compress(options) => {
                compress::restore_strong_tags(&mut call.head.headers);
                let accepts_gzip = compress::is_accepted(options, &call.head.headers);
                edits.push(ResponseEdit::Compress { options, is_accepted: accepts_gzip });
                None
            }
            Step::Buffer { max_response_bytes } => {
                edits.extend(max_response_bytes.map(ResponseEdit::MaxBody));
                Box::pin(buffer::buffer_request(call)).await.err().map(Response::from)
            }
            Step::ErrorPages(error_pages) => {
                edits.push(ResponseEdit::ErrorPage(error_pages, ErrorPages::prepare(call).into()));
                None
            }
            Step::DetectContentType => {
                edits.push(ResponseEdit::DetectContentType);
                None
            }
        };
        if early_response.is_some() {
            return early_response;
        }
    }
    None
}
