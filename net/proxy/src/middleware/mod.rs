//! Middlewares: each changes a request, answers it, or leaves an edit for its response.

mod basic_auth;
mod compress;
mod forward_auth;
mod header_edits;
mod rate_limit;
mod redirect;
mod rewrite;

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use hyper::body::Body;
use ipnet::IpNet;
use skep_routes::{Middleware, compile_regex, contains_address};

pub(crate) use compress::GzipBody;
pub(crate) use redirect::redirect_to_https;

use crate::body::{RequestBody, ResponseBody};
use crate::exchange::Exchange;
use crate::refusal::Refusal;
use crate::request::Host;
use crate::upstream::Upstreams;
use basic_auth::BasicAuth;
use forward_auth::ForwardAuth;
use header_edits::{Cors, HeaderEdits};
use rate_limit::RateLimiter;
use redirect::Redirector;
use rewrite::PathRewrite;

/// Why a part of the configuration cannot be used.
pub(crate) type CompileError = Box<dyn std::error::Error + Send + Sync>;

/// A middleware's own response; `None` lets the request continue.
type Answer = Option<Response<ResponseBody>>;

const FORBIDDEN: Refusal = Refusal(StatusCode::FORBIDDEN, "Your address is not allowed.\n");

/// A request on its way through the middlewares.
pub(crate) struct Call<'a> {
    pub head: Parts,
    pub body: RequestBody,
    pub host: Host,
    pub exchange: &'a Arc<Exchange>,
}

/// A compiled [`Middleware`].
pub(crate) enum Step {
    Allow(Vec<IpNet>),
    RateLimit(RateLimiter),
    MaxBody(u64),
    BasicAuth(BasicAuth),
    ForwardAuth(ForwardAuth),
    Redirect(Redirector),
    Path(PathRewrite),
    Headers { request: HeaderEdits, response: HeaderEdits },
    Cors(Cors),
    Compress,
}

impl Step {
    pub(crate) fn new(middleware: &Middleware, upstreams: &mut Upstreams) -> Result<Self, CompileError> {
        Ok(match middleware {
            Middleware::Allow(networks) => Self::Allow(networks.clone()),
            Middleware::RateLimit(limit) => Self::RateLimit(RateLimiter::new(*limit)),
            Middleware::MaxBody(bytes) => Self::MaxBody(*bytes),
            Middleware::BasicAuth(auth) => Self::BasicAuth(BasicAuth::new(auth)?),
            Middleware::ForwardAuth(auth) => Self::ForwardAuth(ForwardAuth::new(auth, upstreams)?),
            Middleware::Redirect { to, permanent } => Self::Redirect(Redirector::new(to, *permanent)?),
            Middleware::StripPrefix(prefixes) => Self::Path(PathRewrite::Strip(prefixes.clone())),
            Middleware::AddPrefix(prefix) => Self::Path(PathRewrite::Add(prefix.clone())),
            Middleware::ReplacePath(rewrite) => {
                Self::Path(PathRewrite::Replace(compile_regex(&rewrite.regex)?, rewrite.replacement.clone()))
            }
            Middleware::Headers(headers) => Self::Headers {
                request: HeaderEdits::new(&headers.request)?,
                response: HeaderEdits::new(&headers.response)?,
            },
            Middleware::Cors(cors) => Self::Cors(Cors::new(cors)?),
            Middleware::Compress => Self::Compress,
        })
    }
}

/// What a middleware does to the response.
pub(crate) enum ResponseEdit<'a> {
    Headers(&'a HeaderEdits),
    Cors(&'a Cors, Option<HeaderValue>),
    Compress { is_accepted: bool },
}

impl ResponseEdit<'_> {
    pub(crate) fn apply(self, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        match self {
            Self::Headers(edits) => edits.apply(response.headers_mut()),
            Self::Cors(cors, origin) => cors.apply(origin, response.headers_mut()),
            Self::Compress { is_accepted } => return compress::apply(response, is_accepted),
        }
        response
    }
}

/// Runs the steps until one answers.
pub(crate) async fn run<'a>(
    steps: impl Iterator<Item = &'a Step>,
    call: &mut Call<'_>,
    edits: &mut Vec<ResponseEdit<'a>>,
) -> Answer {
    let client = call.exchange.connection.client;
    for step in steps {
        let answer = match step {
            Step::Allow(networks) => (!contains_address(networks, client)).then(|| FORBIDDEN.into()),
            Step::RateLimit(limiter) => limiter.check(client, call.exchange.started),
            Step::MaxBody(bytes) => {
                call.body.limit(*bytes);
                (call.body.size_hint().lower() > *bytes).then(|| Refusal::TOO_LARGE.into())
            }
            Step::BasicAuth(auth) => auth.check(&mut call.head.headers).await,
            Step::ForwardAuth(auth) => Box::pin(auth.check(call)).await,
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
            Step::Compress => {
                edits.push(ResponseEdit::Compress { is_accepted: compress::is_accepted(&call.head.headers) });
                None
            }
        };
        if answer.is_some() {
            return answer;
        }
    }
    None
}
