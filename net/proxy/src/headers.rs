//! Header names and operations that requests, responses and middlewares share.

use http::header::{CONNECTION, COOKIE};
use http::{HeaderMap, HeaderName};

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(crate) const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The elements of a comma-separated header.
pub(crate) fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

pub(crate) fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|header_token| header_token.eq_ignore_ascii_case(token))
}

pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let mut cookie_pairs =
        headers.get_all(COOKIE).into_iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    cookie_pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

pub(crate) fn remove_where(headers: &mut HeaderMap, is_removed: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_removed(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Removes the headers that apply to one connection only (RFC 9110, section 7.6.1).
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let connection_options = tokens(headers, CONNECTION).filter(|token| !token.eq_ignore_ascii_case("keep-alive"));
    for name in connection_options.filter_map(|token| token.parse().ok()).collect::<Vec<HeaderName>>() {
        headers.remove(name);
    }
    remove_where(headers, |name| {
        matches!(name, "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade")
    });
}

/// Whether a task may take two names for the same header: CGI and WSGI servers turn all punctuation into `_`.
pub(crate) fn is_same_name(first_name: &str, second_name: &str) -> bool {
    let normalize_byte = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    first_name.len() == second_name.len()
        && first_name.bytes().map(normalize_byte).eq(second_name.bytes().map(normalize_byte))
}

/// Removes a request header in all its spellings.
pub(crate) fn remove_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    remove_where(headers, |header_name| is_same_name(header_name, name.as_str()));
}

/// Whether only the proxy may set this request header.
pub(crate) fn is_forwarding_header(name: &str) -> bool {
    const PREFIX: &str = "x-forwarded-";
    name.get(..PREFIX.len()).is_some_and(|name_prefix| is_same_name(name_prefix, PREFIX))
        || ["forwarded", "x-real-ip", "x-replaced-path"].iter().any(|reserved_name| is_same_name(name, reserved_name))
}
