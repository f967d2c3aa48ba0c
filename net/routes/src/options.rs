//! The options of error pages, client identification, compression and TLS to tasks.

use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::error::{Result, bail};
use crate::{Middleware, Route, Target};

/// The size of the largest body that a proxy holds in memory.
pub const BUFFERED_BODY_BYTES: usize = 64 << 20;

/// TLS from the proxy to a task or an authentication server. The default trusts no certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TaskTls {
    /// The name that the proxy sends, and requires in the certificate. It may be empty with `skip_verify`.
    pub server_name: String,
    /// The name of the secret from which the leader fills in `roots_pem`.
    pub ca_secret: Option<String>,
    /// The certificates to trust.
    pub roots_pem: String,
    /// Any certificate is accepted.
    pub skip_verify: bool,
}

/// Replaces error responses with pages from a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ErrorPages {
    /// The statuses whose responses are replaced.
    pub statuses: Vec<RangeInclusive<u16>>,
    /// The status that the client gets instead of the original one.
    pub rewrites: Vec<(RangeInclusive<u16>, u16)>,
    /// The service that provides the error pages, as the user named it.
    pub server: PageServer,
    /// The error page service's tasks; `None` if the service does not exist, which leaves responses unchanged.
    pub target: Option<Target>,
    /// The page's path and query, with the placeholders `{status}`, `{originalStatus}` and `{url}`.
    pub path: String,
    /// The client's headers that the service receives; `None` for all.
    pub request_headers: Option<Vec<String>>,
}

/// The name of a service with error pages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageServer {
    /// A reference to a Traefik service.
    TraefikService(String),
    /// `http://SERVICE[:PORT]`.
    Url(String),
}

/// Selects which IP address counts as the client's. By default, a router's allow list checks the TCP peer, and a request limit uses the
/// real client's address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IpStrategy {
    /// If not 0, use the entry at this position from the right in `X-Forwarded-For` from a trusted peer.
    pub depth: usize,
    /// If `depth` is 0 and this is not empty, use the rightmost `X-Forwarded-For` entry outside these networks.
    pub excluded: Vec<IpNet>,
    /// An IPv6 address is cut to this many bits.
    pub ipv6_subnet: Option<u8>,
}

/// The key by which requests are grouped for a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestSource {
    /// The client's address.
    Address(IpStrategy),
    /// Requests count against the same limit if they have the same value in the HTTP header with this name.
    Header(String),
    /// The host name.
    Host,
}

impl Default for RequestSource {
    fn default() -> Self {
        Self::Address(IpStrategy::default())
    }
}

/// An allow list with options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AllowList {
    /// The networks of the allowed clients.
    pub networks: Vec<IpNet>,
    /// Selects the client address that is checked against the allow list. A request without that address is rejected.
    pub strategy: IpStrategy,
    /// The HTTP status for a rejected request.
    pub status: u16,
}

/// Which responses are compressed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compression {
    /// Media types in lower case; empty for all text.
    pub included_types: Vec<String>,
    /// The media types, in lower case, of responses that the proxy does not compress.
    pub excluded_types: Vec<String>,
    /// The minimum size of a body that is compressed; `None` for the proxy's default.
    pub min_bytes: Option<u64>,
    /// Whether to compress even for clients that send no `Accept-Encoding`.
    pub by_default: bool,
}

impl Route {
    /// The services to which the route's middlewares send requests, each with the name of its route option.
    pub(crate) fn helper_targets(&self) -> impl Iterator<Item = (&'static str, &Target)> {
        self.middlewares.iter().filter_map(|middleware| match middleware {
            Middleware::ForwardAuth(auth) => Some(("forward-auth", auth.target.as_ref()?)),
            Middleware::ErrorPages(pages) => Some(("error-page", pages.target.as_ref()?)),
            _ => None,
        })
    }
}

/// Parses the status code of a final (not informational) response.
pub(crate) fn status(text: &str) -> Result<u16> {
    match text.trim().parse() {
        Ok(status @ 200..=999) => Ok(status),
        _ => bail!("{text:?} is not a status from 200 to 999"),
    }
}

/// Parses an HTTP status or status range, such as `404` or `500-599`.
pub(crate) fn status_range(text: &str) -> Result<RangeInclusive<u16>> {
    let (first_status, last_status) = text.split_once('-').unwrap_or((text, text));
    let range = status(first_status)?..=status(last_status)?;
    if range.is_empty() {
        bail!("the range {text:?} is empty: write the lower status first");
    }
    Ok(range)
}
