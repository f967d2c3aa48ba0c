//! Determines a request's client and scheme, and writes the forwarding headers. Only a trusted front proxy, such as a CDN or load balancer,
//! can influence them.
//!
//! The host is always taken from the `Host` header. CDNs apply their rules to that header, and pass a client's `X-Forwarded-Host` through
//! unchanged.

use std::net::{IpAddr, SocketAddr};

use http::header::CONNECTION;
use http::{HeaderMap, HeaderValue, StatusCode};
use skep_routes::{FrontSettings, contains_address};

use crate::Scheme;
use crate::connection::Connection;
use crate::headers::{self, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PROTO, X_REAL_IP};
use crate::refusal::Refusal;
use crate::request::Host;

/// The maximum number of trusted `X-Forwarded-For` entries that are skipped to find the client.
const HOPS_MAX: usize = 32;
const BAD_CLIENT: Refusal = Refusal(StatusCode::BAD_REQUEST, "The forwarded client address is invalid.\n");
const BAD_SCHEME: Refusal = Refusal(StatusCode::BAD_REQUEST, "X-Forwarded-Proto is neither http nor https.\n");

/// A request's client and scheme. A front proxy's connection carries the requests of many clients.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub client: IpAddr,
    pub scheme: Scheme,
    /// The connection's peer is a trusted front proxy, such as a CDN or load balancer.
    pub is_trusted: bool,
}

impl Origin {
    pub(crate) fn of_peer(connection: &Connection) -> Self {
        Self { client: connection.client, scheme: connection.scheme, is_trusted: false }
    }

    /// Determines a request's client and scheme. A malformed forwarding header is refused rather than ignored, because allow lists often
    /// contain the front proxy's own address.
    pub(crate) fn of_request(
        header_map: &HeaderMap,
        connection: &Connection,
        front_proxy: &FrontSettings,
    ) -> Result<Self, Refusal> {
        if !contains_address(&front_proxy.trusted_from, connection.client) {
            return Ok(Self::of_peer(connection));
        }
        Ok(Self {
            client: forwarded_client(header_map, front_proxy)?.unwrap_or(connection.client),
            scheme: forwarded_scheme(header_map)?.unwrap_or(connection.scheme),
            is_trusted: true,
        })
    }

    /// Replaces the forwarding headers that the peer may not set. This precedes routing, since rules can match headers.
    pub(crate) fn write_headers(
        self,
        header_map: &mut HeaderMap,
        host: &Host,
        peer: &Connection,
        trusted_proxy_settings: &FrontSettings,
    ) {
        let client_ip_header = trusted_proxy_settings.client_ip_header.as_deref();
        let is_reserved = |name: &str| {
            headers::is_forwarding_header(name) || client_ip_header.is_some_and(|it| headers::is_same_name(name, it))
        };
        // A front proxy overwrites only the standard spelling of a header, so any other spelling comes from the client.
        let is_proxy_header = |name: &str| {
            let is_plain_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            client_ip_header == Some(name) || (is_plain_name && name.starts_with("x-forwarded-"))
        };
        headers::remove_where(header_map, |name| is_reserved(name) && !(self.is_trusted && is_proxy_header(name)));
        remove_connection_options(header_map, is_reserved);

        let (mut forwarded_for, mut client) = (None, None);
        if self.is_trusted {
            let forwarded_for_values =
                header_map.get_all(X_FORWARDED_FOR).iter().chain([&peer.client_header]).map(HeaderValue::as_bytes);
            forwarded_for = HeaderValue::try_from(Vec::from_iter(forwarded_for_values).join(&b", "[..])).ok();
            client = HeaderValue::try_from(self.client.to_string()).ok();
        }
        header_map.reserve(6);
        header_map.insert(X_FORWARDED_FOR, forwarded_for.unwrap_or_else(|| peer.client_header.clone()));
        header_map.entry(X_FORWARDED_HOST).or_insert_with(|| host.header.clone());
        header_map.entry(X_FORWARDED_PORT).or_insert_with(|| self.port_of_client(host).into());
        header_map.insert(X_FORWARDED_PROTO, HeaderValue::from_static(self.scheme.as_str()));
        header_map.insert(X_REAL_IP, client.unwrap_or_else(|| peer.client_header.clone()));
    }

    fn port_of_client(self, host: &Host) -> u16 {
        let explicit_port = host.header.to_str().ok().and_then(|text| text.rsplit_once(':')?.1.parse().ok());
        explicit_port.unwrap_or(if self.scheme == Scheme::Https { 443 } else { 80 })
    }
}

/// Keeps `Connection: X-Real-IP` from having that header removed as hop-by-hop.
fn remove_connection_options(header_map: &mut HeaderMap, is_reserved: impl Fn(&str) -> bool) {
    let is_removed = |token: &str| is_reserved(&token.to_ascii_lowercase());
    if headers::tokens(header_map, CONNECTION).any(is_removed) {
        let remaining_options =
            Vec::from_iter(headers::tokens(header_map, CONNECTION).filter(|token| !is_removed(token))).join(", ");
        header_map.insert(CONNECTION, remaining_options.try_into().unwrap_or(HeaderValue::from_static("")));
    }
}

/// The elements of a comma-separated header, from the nearest hop outwards. They are raw bytes, because the client controls the first
/// elements.
fn nearest_first<'a>(header_map: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let values = header_map.get_all(name).into_iter().rev();
    values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// The client address that the front proxy reports. `None` for requests that the front proxy makes itself.
fn forwarded_client(header_map: &HeaderMap, front_proxy: &FrontSettings) -> Result<Option<IpAddr>, Refusal> {
    let mut client_ip_entries = front_proxy.client_ip_header.iter().flat_map(|name| nearest_first(header_map, name));
    if let Some(entry) = client_ip_entries.next() {
        return parse_address(entry).filter(|_| client_ip_entries.next().is_none()).map(Some).ok_or(BAD_CLIENT);
    }
    let mut client = None;
    for (hop_count, entry) in nearest_first(header_map, "x-forwarded-for").enumerate() {
        let address = parse_address(entry).filter(|_| hop_count <= HOPS_MAX).ok_or(BAD_CLIENT)?;
        client = Some(address);
        if !contains_address(&front_proxy.trusted_from, address) {
            break;
        }
    }
    Ok(client)
}

/// Parses a forwarded address. Some load balancers add the client's port, or brackets.
pub(crate) fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let address_text = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let address = address_text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|it| it.ip()));
    Some(address.ok()?.to_canonical())
}

fn forwarded_scheme(header_map: &HeaderMap) -> Result<Option<Scheme>, Refusal> {
    let Some(name) = nearest_first(header_map, "x-forwarded-proto").next() else { return Ok(None) };
    match &*name.to_ascii_lowercase() {
        b"https" | b"wss" => Ok(Some(Scheme::Https)),
        b"http" | b"ws" => Ok(Some(Scheme::Http)),
        _ => Err(BAD_SCHEME),
    }
}
