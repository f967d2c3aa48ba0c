//! Parsers for the values that route options and Traefik's labels share.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use regex::{Regex, RegexBuilder};

use crate::error::{Result, bail, error};
use crate::{HostMatch, Tls, normalize_path};

/// The maximum length of a path, a URL or a regular expression.
const LENGTH_MAX: usize = 2048;
const HEADER_VALUE_LENGTH_MAX: usize = 8192;
const REGEX_MEMORY_MAX: usize = 256 << 10;
/// Domains for which no public CA issues certificates.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".internal", ".local", ".home.arpa"];
/// Framing and hop-by-hop headers.
const RESERVED_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Compiles a regular expression within limits on its length and memory.
///
/// # Errors
/// The pattern is invalid or too large.
pub fn compile_regex(text: &str) -> Result<Regex> {
    if text.len() > LENGTH_MAX {
        bail!("a regular expression is limited to {LENGTH_MAX} bytes");
    }
    let build_result =
        RegexBuilder::new(text).size_limit(REGEX_MEMORY_MAX).dfa_size_limit(REGEX_MEMORY_MAX).nest_limit(64).build();
    build_result.map_err(|error| {
        // Use only the last line of the error, because the earlier lines repeat the expression.
        let message = error.to_string();
        let reason = message.lines().last().unwrap_or_default().trim_start_matches("error: ");
        error!("invalid regular expression {text:?}: {reason}")
    })
}

/// A DNS name in lower-case ASCII without the final dot, or an IP address without brackets.
pub(crate) fn host_name(text: &str) -> Result<String> {
    let ipv6_address = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')?.parse::<Ipv6Addr>().ok());
    if let Some(address) = ipv6_address.map(IpAddr::V6).or_else(|| text.parse().ok()) {
        return Ok(address.to_string());
    }
    if text.is_empty() {
        bail!("the host name is empty");
    }
    if text.contains([':', '/']) {
        bail!("{text:?} is not a host name: leave out the scheme, port and path");
    }
    let invalid_host_error = || {
        error!(
            "{text:?} is not a host name: use letters, digits and inner hyphens, at most 63 between dots and 253 in all"
        )
    };
    let ascii_name = idna::domain_to_ascii(text).map_err(|_| invalid_host_error())?;
    let name = ascii_name.strip_suffix('.').unwrap_or(&ascii_name);
    let is_valid_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    if name.len() > 253 || !name.split('.').all(is_valid_label) {
        return Err(invalid_host_error());
    }
    if name.rsplit('.').next().is_some_and(is_digits) {
        bail!("{text:?} is neither a host name nor an IP address");
    }
    Ok(name.to_owned())
}

/// A name, `*.DOMAIN` or `*`.
pub(crate) fn host(text: &str) -> Result<HostMatch> {
    match text.strip_prefix("*.") {
        None if text == "*" => Ok(HostMatch::Any),
        None if !text.contains('*') => host_name(text).map(HostMatch::Exact),
        Some(domain) if !domain.contains(['*', ':']) && !is_address(domain) => {
            host_name(domain).map(HostMatch::Wildcard)
        }
        _ => bail!("{text:?} is not a valid wildcard: write *.DOMAIN or *"),
    }
}

pub(crate) fn is_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}

pub(crate) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The certificate source of a host for which no route names one; `Off` if there is no default.
pub(crate) fn default_tls(host: &HostMatch) -> Tls {
    let is_private = |name: &str| PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain));
    match host {
        HostMatch::Exact(name) if is_address(name) || !name.contains('.') || is_private(name) => Tls::Internal,
        HostMatch::Exact(_) => Tls::Acme,
        HostMatch::Wildcard(domain) if is_private(&format!(".{domain}")) => Tls::Internal,
        _ => Tls::Off,
    }
}

/// An absolute path, normalised.
pub(crate) fn path(text: &str) -> Result<String> {
    if !text.starts_with('/') {
        bail!("the path {text:?} must start with a slash");
    }
    if let Some(c) = text.chars().find(|c| c.is_control() || "?#\\\"<>`".contains(*c)) {
        bail!("the path {text:?} cannot contain {c:?}");
    }
    let path = normalize_path(text);
    if path.len() > LENGTH_MAX {
        bail!("a path is limited to {LENGTH_MAX} bytes");
    }
    Ok(path.into_owned())
}

/// Parses a URL path prefix. Its last segment may be incomplete, so a trailing `/.` is not normalised away.
pub(crate) fn path_prefix(text: &str) -> Result<String> {
    path(text)?;
    let mut prefix = normalize_path(&format!("{text}_")).into_owned();
    prefix.pop();
    Ok(prefix)
}

pub(crate) fn port(text: &str) -> Result<u16> {
    let port = text.parse().ok().filter(|port| *port > 0 && is_digits(text));
    port.ok_or_else(|| error!("{text:?} is not a port from 1 to 65535"))
}

pub(crate) fn number<T: std::str::FromStr>(text: &str) -> Result<T> {
    text.parse().map_err(|_| error!("{text:?} is not a whole number, or is out of range"))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn boolean(text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => bail!("{text:?} is neither true nor false"),
    }
}

pub(crate) fn milliseconds(text: &str) -> Result<u64> {
    match skep_common::duration::parse_nanoseconds(text) {
        Ok(nanoseconds @ 0..) => Ok(nanoseconds.unsigned_abs().div_ceil(1_000_000)),
        _ => bail!("{text:?} is not a duration, such as 90s or 1h"),
    }
}

/// A network in CIDR notation, or one address.
pub(crate) fn network(text: &str) -> Result<IpNet> {
    let network =
        text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(|address| address.to_canonical().into()));
    // Convert an IPv4-mapped network to IPv4. Client addresses are canonicalized the same way, so the mapped form would match no client.
    let canonicalize = |network: IpNet| match (network.addr().to_canonical(), network.prefix_len().checked_sub(96)) {
        (address @ IpAddr::V4(_), Some(length)) => IpNet::new(address, length).unwrap_or(network),
        _ => network,
    };
    network
        .map(|network| canonicalize(network.trunc()))
        .map_err(|_| error!("{text:?} is not an IP address or a network, such as 10.0.0.0/8"))
}

/// Whether the text is an HTTP token (RFC 9110, section 5.6.2).
fn is_token(text: &str) -> bool {
    (1..=256).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

/// The name of a header that a route may set or copy.
pub(crate) fn header_name(text: &str) -> Result<String> {
    if !is_token(text) {
        bail!("{text:?} is not a header name: use letters, digits and hyphens");
    }
    if RESERVED_HEADERS.iter().any(|name| name.eq_ignore_ascii_case(text)) {
        bail!("{text} is a framing or hop-by-hop header, which only the proxy sets: leave it out");
    }
    Ok(text.to_owned())
}

/// Validates a header value. Errors do not show the value, which may be a credential.
pub(crate) fn header_value(text: &str) -> Result<String> {
    if text.len() > HEADER_VALUE_LENGTH_MAX {
        bail!("a header value is limited to {HEADER_VALUE_LENGTH_MAX} bytes");
    }
    if !text.bytes().all(|byte| matches!(byte, b'\t' | b' '..=b'~')) {
        bail!("a header value must be one line of printable ASCII");
    }
    Ok(text.trim().to_owned())
}

pub(crate) fn header(name: &str, value: &str) -> Result<(String, String)> {
    let (name, value) = (header_name(name.trim())?, header_value(value)?);
    if name.eq_ignore_ascii_case("host") {
        authority(&value).map_err(|error| error.context("the Host header"))?;
    }
    Ok((name, value))
}

/// Parses a header given as `NAME:VALUE`.
pub(crate) fn header_line(text: &str) -> Result<(String, String)> {
    let (name, header_text) =
        text.split_once(':').ok_or_else(|| error!("write NAME:VALUE, or NAME: to remove the header"))?;
    header(name, header_text)
}

pub(crate) fn cookie_name(text: &str) -> Result<String> {
    if !is_token(text) {
        bail!("{text:?} is not a cookie name: use letters, digits, hyphens and underscores");
    }
    Ok(text.to_owned())
}

/// The default cookie name for a service. It is derived from a hash, so that it differs between services that share a host without
/// revealing their names.
pub(crate) fn default_cookie_name(service_name: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, service_name.as_bytes());
    format!("skep_{:08x}", digest.as_ref().iter().take(4).fold(0u32, |sum, byte| sum << 8 | u32::from(*byte)))
}

/// Splits `HOST[:PORT]`, where an IPv6 address is in brackets.
pub(crate) fn split_port(text: &str) -> Result<(&str, Option<&str>)> {
    match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, _)) if host.contains(':') && !host.ends_with(']') => {
            bail!("{text:?} has several colons: name one port, and put an IPv6 address in brackets")
        }
        Some((host, port)) => Ok((host, Some(port))),
        None => Ok((text, None)),
    }
}

fn authority(text: &str) -> Result<(String, Option<u16>)> {
    let (host, number) = split_port(text)?;
    Ok((host_name(host)?, number.map(port).transpose()?))
}

/// Puts an IPv6 address in brackets.
pub(crate) fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// Checks text that becomes part of a URL.
pub(crate) fn url_text(text: &str) -> Result<String> {
    if text.len() > LENGTH_MAX {
        bail!("a URL is limited to {LENGTH_MAX} bytes");
    }
    match text.chars().find(|c| !c.is_ascii_graphic() || "\\\"<>`".contains(*c)) {
        Some(c) => bail!("a URL cannot contain {c:?}: percent-encode it"),
        None => Ok(text.to_owned()),
    }
}

/// An `http` or `https` URL.
pub(crate) struct Url {
    /// The whole URL, with scheme and host normalised.
    pub(crate) text: String,
    pub(crate) is_https: bool,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Whether the URL has nothing after the host and port.
    pub(crate) is_origin: bool,
}

pub(crate) fn url(text: &str) -> Result<Url> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    let is_https = scheme == "https";
    if !is_https && scheme != "http" {
        bail!("the URL must start with http:// or https://");
    }
    let (server, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if server.contains('@') {
        bail!("the URL cannot contain a user or password");
    }
    let (host, port) = authority(server)?;
    let port_text = port.map(|port| format!(":{port}")).unwrap_or_default();
    let path_separator = if rest.starts_with(['?', '#']) { "/" } else { "" };
    let text = url_text(&format!("{scheme}://{}{port_text}{path_separator}{rest}", bracketed(&host)))?;
    text.parse::<http::Uri>().map_err(|error| error!("the URL is invalid: {error}"))?;
    Ok(Url { text, is_https, host, port: port.unwrap_or(if is_https { 443 } else { 80 }), is_origin: rest.is_empty() })
}
