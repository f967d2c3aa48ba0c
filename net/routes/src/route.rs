//! A route: which requests it matches, and what the proxy does with them.
//!
//! Routes travel to the proxies as JSON. Unknown fields are an error, so that an older proxy never serves a route without a
//! restriction that it does not know.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::options::{AllowList, Compression, ErrorPages, RequestSource, TaskTls};

/// One route of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Route {
    /// The requests that this route matches.
    pub matcher: Matcher,
    /// Where the route's certificate comes from.
    pub tls: Tls,
    /// The tasks that receive the requests. `None` if a middleware answers all of them; any other request gets 404.
    pub target: Option<Target>,
    /// The route's middlewares. They process a request in this order, and its response in reverse order.
    pub middlewares: Vec<Middleware>,
    /// Keeps a browser on one task.
    pub sticky: Option<StickyCookie>,
    /// Seconds for which a request or a WebSocket may transfer nothing; `None` for the proxy's default.
    pub idle_timeout_seconds: Option<u32>,
    /// Whether the `Host` header is replaced with the task's own address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub task_as_host: bool,
    /// Why the route cannot be served. Its requests get 503, so that a less specific route does not serve them unprotected.
    pub error: Option<String>,
}

/// The conditions that a request must all meet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Matcher {
    /// The condition on the host name.
    pub host: HostMatch,
    /// The condition on the normalised path.
    pub path: PathMatch,
    /// The listeners (HTTP, HTTPS or both) on which the request must arrive.
    pub schemes: Schemes,
    /// The networks that the client's address must be in; empty for all clients.
    pub clients: Vec<IpNet>,
    /// Further conditions, such as on headers or query parameters.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<crate::Condition>,
    /// Traefik's priority; `None` for skep's own routes.
    pub priority: Option<i64>,
}

/// A condition on the host name, which is in lower-case ASCII, without port or final dot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HostMatch {
    /// Matches requests for any host name.
    #[default]
    Any,
    /// Matches exactly this host name.
    Exact(String),
    /// Hosts with exactly one more label than this domain. `*.example.com` is stored as `example.com`.
    Wildcard(String),
    /// Hosts in which this regular expression is found.
    Regex(String),
}

/// A condition on the path, which is percent-encoded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PathMatch {
    /// Matches requests for any URL path.
    #[default]
    Any,
    /// Whole segments, without a final slash: `/api` matches `/api` and `/api/v1`, but not `/apiary`.
    Segments(String),
    /// Paths that start with this text, as Traefik's `PathPrefix`.
    Prefix(String),
    /// Matches exactly this path.
    Exact(String),
    /// Paths in which this regular expression is found.
    Regex(String),
}

/// The listeners on which a route is served.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Schemes {
    /// HTTPS. Requests over HTTP are redirected, unless a route of at least the same precedence serves them.
    #[default]
    Https,
    /// Serves the route over plain HTTP only, not over HTTPS.
    Http,
    /// Serves the route over both HTTP and HTTPS, without a redirect.
    Both,
}

/// The source of a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tls {
    /// The swarm's ACME server.
    Acme,
    /// The swarm's internal CA.
    Internal,
    /// The secret of this name, with the chain and the key in PEM.
    Secret(String),
    /// The route has no certificate of its own.
    #[default]
    Off,
}

/// A port of a service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// The target service's ID.
    pub service_id: String,
    /// The port in the target service's containers.
    pub port: u16,
    /// The protocol that the tasks serve on this port.
    pub protocol: Protocol,
    /// Set if the tasks speak `protocol` over TLS. gRPC calls then use HTTP/2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TaskTls>,
}

/// The protocol between the proxy and a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Protocol {
    /// HTTP/1.1.
    #[default]
    Http,
    /// HTTP/2 without TLS, as gRPC needs.
    H2c,
}

/// The cookie that names a client's task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StickyCookie {
    /// The cookie's name.
    pub name: String,
    /// The cookie's attributes, such as `Path=/; HttpOnly`. The proxy adds `Secure` over HTTPS.
    pub attributes: String,
}

/// A processing step that the proxy applies to requests and responses between the client and the task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Middleware {
    /// Answers 403 to clients outside these networks.
    Allow(Vec<IpNet>),
    /// Responds with 429 to a client that exceeds this rate.
    RateLimit(RateLimit),
    /// Responds with 413 to a request whose body exceeds this many bytes.
    MaxBody(u64),
    /// Answers 401 without a valid user and password.
    BasicAuth(BasicAuth),
    /// Queries an authentication server, and returns that server's response to the client unless it is a success.
    ForwardAuth(ForwardAuth),
    /// Answers with a redirect.
    Redirect {
        /// The redirect target.
        to: Redirect,
        /// 301 or 308 instead of 302 or 307.
        permanent: bool,
    },
    /// Removes the first of these prefixes that the path has, and names it in `X-Forwarded-Prefix`.
    StripPrefix(Vec<String>),
    /// Prepends this prefix to the request path.
    AddPrefix(String),
    /// Rewrites a path that matches, and names the original in `X-Replaced-Path`.
    ReplacePath(Rewrite),
    /// Sets headers.
    Headers(Headers),
    /// Answers preflight requests, and adds CORS headers to responses.
    Cors(Cors),
    /// Compresses text with gzip.
    Compress,
    /// Compresses the selected responses with gzip.
    CompressWith(Compression),
    /// Like `Allow`, with a different client address or response status.
    AllowList(AllowList),
    /// Responds with 500 to a request for a host that is not listed.
    AllowedHosts {
        /// The allowed hosts as clients write them, with any port.
        hosts: Vec<String>,
        /// The first of these headers that a request has is checked instead of `Host`.
        headers: Vec<String>,
    },
    /// Like `RateLimit`, with a bucket for each source.
    RateLimitBy {
        /// The allowed request rate for each source.
        limit: RateLimit,
        /// The request property, such as the client address, by which requests share a token bucket.
        source: RequestSource,
    },
    /// Answers 429 while too many requests are in progress.
    InFlight {
        /// The maximum number of concurrent requests for each request source, on each node.
        requests: u32,
        /// The request property, such as the client address, by which requests are grouped for the limit.
        source: RequestSource,
    },
    /// Buffers the whole request body before forwarding it, so that the task is told its length.
    Buffer {
        /// The response size limit. A larger response is replaced with 500.
        max_response_bytes: Option<u64>,
    },
    /// Replaces error responses.
    ErrorPages(ErrorPages),
    /// Like `StripPrefix`, with regular expressions.
    StripPrefixRegex(Vec<String>),
    /// Sets response headers over HTTPS only.
    HttpsHeaders {
        /// The response headers' names and values.
        response: Vec<(String, String)>,
        /// A request with one of these headers counts as HTTPS too.
        indicators: Vec<(String, String)>,
    },
    /// Derives a missing `Content-Type` from the response's body.
    DetectContentType,
}

/// A token bucket for each client address, on each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// Requests in a period, at least 1.
    pub requests: u32,
    /// The period to which `requests` applies, in milliseconds.
    pub period_ms: u64,
    /// The maximum number of requests in a burst, at least 1.
    pub burst: u32,
}

/// HTTP basic authentication.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BasicAuth {
    /// The name of the secret from which the leader fills in `users`.
    pub secret: Option<String>,
    /// The users and their password hashes, in htpasswd format.
    pub users: Redacted,
    /// The realm, which a browser may show in its password prompt.
    pub realm: String,
    /// The task does not receive `Authorization`.
    pub remove_header: bool,
    /// The request header that receives the user's name.
    pub user_header: Option<String>,
}

/// Authentication by another server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForwardAuth {
    /// The `http` or `https` URL that is requested.
    pub url: String,
    /// The service that the URL's host names; `None` for a server outside the swarm.
    pub target: Option<Target>,
    /// The client's headers that the authentication server receives; empty for all.
    pub request_headers: Vec<String>,
    /// The authentication server's response headers that replace the client's in the request to the task.
    pub response_headers: Vec<String>,
    /// A regular expression that selects additional headers to copy from the authentication server's response into the request, replacing
    /// the client's values. It is matched against canonical header names such as `X-Auth-User`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_headers_regex: Option<String>,
    /// The names of the server's cookies that are added to the task's response.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub response_cookies: Vec<String>,
    /// Whether the authentication server receives the `X-Forwarded-*` headers of a trusted upstream proxy, except those for the method and
    /// the URI.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub trust_front: bool,
    /// The authentication server is called with the client's HTTP method instead of GET.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub preserve_method: bool,
    /// An external server's relative `Location` is resolved against `url`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resolve_location: bool,
    /// If set, the authentication server receives the request's body. A request whose body exceeds this size gets 401.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<u64>,
    /// The size limit of the authentication server's response. A larger response counts as 401.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_response_bytes: Option<u64>,
    /// A 401 from the authentication server becomes a redirect to this URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sign_in_url: Option<String>,
    /// How an `https` server is verified; `None` for the node's root certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<TaskTls>,
}

/// The location of a redirect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Redirect {
    /// Redirects to the same URL over HTTPS, at this port or the proxy's. Requests over HTTPS pass.
    Https(Option<u16>),
    /// Redirects to this `scheme://host[:port]`, keeping the request's path and query.
    Origin(String),
    /// Redirects to this URL or absolute path.
    Location(String),
    /// Redirects to the URL produced by applying a regex replacement to the full request URL. Requests whose URL does not match are not
    /// redirected.
    Regex(Rewrite),
}

/// A replacement by regular expression.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rewrite {
    /// The pattern to replace.
    pub regex: String,
    /// The replacement text, in which `$1` and `${name}` refer to capture groups.
    pub replacement: String,
}

/// Header names and values. An empty value removes the header.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Headers {
    /// The request headers.
    pub request: Vec<(String, String)>,
    /// The headers to set on the response.
    pub response: Vec<(String, String)>,
}

/// Cross-origin resource sharing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cors {
    /// The origins that `Access-Control-Allow-Origin` may name, or `*`.
    pub origins: Vec<String>,
    /// `Access-Control-Allow-Origin` may also name the origins in which one of these regular expressions is found.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub origin_regexes: Vec<String>,
    /// The CORS headers, besides `Access-Control-Allow-Origin`, of the response to a preflight request.
    pub preflight: Vec<(String, String)>,
    /// The CORS headers, besides `Access-Control-Allow-Origin`, of responses to non-preflight requests.
    pub response: Vec<(String, String)>,
}

/// Text that is never logged.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Redacted(pub String);

impl std::fmt::Debug for Redacted {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("<redacted>")
    }
}

/// Whether one of the networks has the address.
pub fn contains_address(networks: &[IpNet], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&address))
}
