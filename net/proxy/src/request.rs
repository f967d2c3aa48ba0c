//! Validates a client's request, and rewrites it to the form that middlewares and tasks see.

use std::sync::atomic::Ordering::Relaxed;

use http::header::{CONNECTION, COOKIE, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, StatusCode, Uri, Version};

use crate::connection::Connection;
use crate::headers::{self, has_token};
use crate::limits::HEADER_BYTES;
use crate::refusal::Refusal;

pub(crate) const BAD_HOST: Refusal =
    Refusal(StatusCode::BAD_REQUEST, "The request needs exactly one valid Host header.\n");

/// The host that a request names.
pub(crate) struct Host {
    /// The header value as the client sent it.
    pub header: HeaderValue,
    /// The host name in lower case, without port, brackets or final dot.
    pub name: String,
    pub has_port: bool,
}

/// Rejects a request that another server could interpret differently. Leaves the URI in origin form.
pub(crate) fn validate(head: &mut Parts, connection: &Connection) -> Result<Host, Refusal> {
    // Check the header size here too, because hyper's buffer may grow somewhat beyond its limit.
    let header_bytes: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if header_bytes + path_and_query(&head.uri).len() > HEADER_BYTES as usize {
        return Err(Refusal(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "The request's headers are too large.\n"));
    }
    let mut transfer_encodings = head.headers.get_all(TRANSFER_ENCODING).iter();
    if let Some(coding) = transfer_encodings.next()
        && (!coding.as_bytes().eq_ignore_ascii_case(b"chunked")
            || transfer_encodings.next().is_some()
            || connection.has_ambiguous_request.load(Relaxed))
    {
        return Err(Refusal(StatusCode::BAD_REQUEST, "The length of the request's body is ambiguous.\n"));
    }
    if head.method == Method::CONNECT {
        return Err(Refusal(StatusCode::NOT_IMPLEMENTED, "CONNECT is not supported.\n"));
    }
    let host = parse_host(head).ok_or(BAD_HOST)?;
    // No URI may contain a backslash, and some servers take it for a slash.
    if !head.uri.path().starts_with('/') || head.uri.path().contains('\\') {
        return Err(Refusal::BAD_PATH);
    }
    if head.uri.authority().is_some() {
        head.uri = with_path(&head.uri, head.uri.path())?;
    }
    Ok(host)
}

fn parse_host(head: &Parts) -> Option<Host> {
    let mut values = head.headers.get_all(HOST).iter();
    let header = match (head.uri.authority(), values.next(), values.next()) {
        (None, Some(header), None) => header.clone(),
        (Some(authority), None, _) => authority.as_str().try_into().ok()?,
        (Some(authority), Some(header), None) if *authority == header.to_str().ok()? => header.clone(),
        _ => return None,
    };
    let text = header.to_str().ok()?;
    let (name, port) = match text.strip_prefix('[') {
        Some(after_bracket) => {
            let (address, port) = after_bracket.split_once(']')?;
            (address.parse::<std::net::Ipv6Addr>().ok()?.to_string(), port)
        }
        None => {
            let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
            let (name, port) = text.split_at(text.bytes().position(|byte| !is_name_byte(byte)).unwrap_or(text.len()));
            (name.trim_end_matches('.').to_ascii_lowercase(), port)
        }
    };
    let has_port = !port.is_empty();
    let is_port_valid = !has_port || port.strip_prefix(':')?.bytes().all(|byte| byte.is_ascii_digit());
    (is_port_valid && (1..=253).contains(&name.len())).then_some(Host { header, name, has_port })
}

/// The URI in origin form, with another path and the same query.
pub(crate) fn with_path(uri: &Uri, path: &str) -> Result<Uri, Refusal> {
    let slash = if path.starts_with('/') { "" } else { "/" };
    let (query_separator, query) = uri.query().map_or(("", ""), |query| ("?", query));
    PathAndQuery::try_from([slash, path, query_separator, query].concat()).map(Uri::from).map_err(|_| Refusal::BAD_PATH)
}

pub(crate) fn path_and_query(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", PathAndQuery::as_str)
}

/// The protocol that the client wants to switch to. Never HTTP/2, whose requests would bypass the routes.
pub(crate) fn requested_upgrade(head: &Parts) -> Option<HeaderValue> {
    let protocol = head.headers.get(UPGRADE)?;
    let name = protocol.to_str().ok()?.to_ascii_lowercase();
    let is_http = ["h2", "http", "tls"].iter().any(|prefix| name.starts_with(prefix)) || name.contains([',', ' ']);
    (head.version == Version::HTTP_11 && has_token(&head.headers, CONNECTION, "upgrade") && !is_http)
        .then(|| protocol.clone())
}

/// Removes the headers that a client must not pass on. The forwarding headers are in place already.
pub(crate) fn rewrite_headers(head: &mut Parts, host: &Host) {
    let header_map = &mut head.headers;
    let accepts_trailers = has_token(header_map, TE, "trailers");
    headers::remove_hop_by_hop(header_map);
    // `forward` adds `Expect` again if the client is still waiting for `100 Continue`. A CGI server would turn `Proxy` into the
    // `HTTP_PROXY` environment variable.
    headers::remove_where(header_map, |name| matches!(name, "expect" | "proxy" | "trailer"));
    if accepts_trailers {
        header_map.insert(TE, HeaderValue::from_static("trailers"));
    }
    // Join the `Cookie` headers, which HTTP/2 clients may split (RFC 9113, section 8.2.3).
    if header_map.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<&[u8]> = header_map.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined_cookies) = cookies.join(&b"; "[..]).try_into() {
            header_map.insert(COOKIE, joined_cookies);
        }
    }
    header_map.insert(HOST, host.header.clone());
}
