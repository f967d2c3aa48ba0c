//! Determines a request's client and scheme, and writes the forwarding headers. Only a trusted front can influence them.
//!
//! The host is always that of `Host`. CDNs apply their rules to that one, and pass a client's `X-Forwarded-Host` on.

use std::net::{IpAddr, SocketAddr};

use http::header::CONNECTION;
use http::{HeaderMap, HeaderValue, StatusCode};
use skep_routes::{FrontSettings, contains_address};

use crate::Scheme;
use crate::connection::Connection;
use crate::headers::{self, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PROTO, X_REAL_IP};
use crate::refusal::Refusal;
use crate::request::Host;

/// How many trusted entries of `X-Forwarded-For` are skipped.
const HOPS_MAX: usize = 32;
const BAD_CLIENT: Refusal = Refusal(StatusCode::BAD_REQUEST, "The forwarded client address is invalid.\n");
const BAD_SCHEME: Refusal = Refusal(StatusCode::BAD_REQUEST, "X-Forwarded-Proto is neither http nor https.\n");

/// A request's client and scheme. A front proxy's connection carries the requests of many clients.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub client: IpAddr,
    pub scheme: Scheme,
    /// The connection's peer is a trusted front.
    pub is_trusted: bool,
}

impl Origin {
    pub(crate) fn of_peer(connection: &Connection) -> Self {
        Self { client: connection.client, scheme: connection.scheme, is_trusted: false }
    }

    /// A malformed header is refused rather than ignored, since allow lists often contain the front's own address.
    pub(crate) fn of_request(all: &HeaderMap, connection: &Connection, front: &FrontSettings) -> Result<Self, Refusal> {
        if !contains_address(&front.trusted_from, connection.client) {
            return Ok(Self::of_peer(connection));
        }
        Ok(Self {
            client: forwarded_client(all, front)?.unwrap_or(connection.client),
            scheme: forwarded_scheme(all)?.unwrap_or(connection.scheme),
            is_trusted: true,
        })
    }

    /// Replaces the forwarding headers that the peer may not set. This precedes routing, since rules can match headers.
    pub(crate) fn write_headers(self, all: &mut HeaderMap, host: &Host, peer: &Connection, front: &FrontSettings) {
        let named = front.client_ip_header.as_deref();
        let is_reserved =
            |name: &str| headers::is_forwarding_header(name) || named.is_some_and(|it| headers::is_same_name(name, it));
        // A front overwrites the usual spelling only, so any other one is the client's.
        let is_from_front = |name: &str| {
            let is_usual = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            named == Some(name) || (is_usual && name.starts_with("x-forwarded-"))
        };
        headers::remove_where(all, |name| is_reserved(name) && !(self.is_trusted && is_from_front(name)));
        remove_connection_options(all, is_reserved);

        let (mut chain, mut client, mut port) = (None, None, None);
        if self.is_trusted {
            let entries = all.get_all(X_FORWARDED_FOR).iter().chain([&peer.client_header]).map(HeaderValue::as_bytes);
            chain = HeaderValue::try_from(Vec::from_iter(entries).join(&b", "[..])).ok();
            client = HeaderValue::try_from(self.client.to_string()).ok();
            port = all.contains_key(X_FORWARDED_PROTO).then(|| self.port_at_front(host).into());
        }
        all.reserve(6);
        all.insert(X_FORWARDED_FOR, chain.unwrap_or_else(|| peer.client_header.clone()));
        all.entry(X_FORWARDED_HOST).or_insert_with(|| host.header.clone());
        all.entry(X_FORWARDED_PORT).or_insert_with(|| port.unwrap_or_else(|| peer.port_header.clone()));
        all.insert(X_FORWARDED_PROTO, HeaderValue::from_static(self.scheme.as_str()));
        all.insert(X_REAL_IP, client.unwrap_or_else(|| peer.client_header.clone()));
    }

    fn port_at_front(self, host: &Host) -> u16 {
        let named = host.header.to_str().ok().and_then(|text| text.rsplit_once(':')?.1.parse().ok());
        named.unwrap_or(if self.scheme == Scheme::Https { 443 } else { 80 })
    }
}

/// Keeps `Connection: X-Real-IP` from having that header removed as hop-by-hop.
fn remove_connection_options(all: &mut HeaderMap, is_reserved: impl Fn(&str) -> bool) {
    let is_removed = |token: &str| is_reserved(&token.to_ascii_lowercase());
    if headers::tokens(all, CONNECTION).any(is_removed) {
        let rest = Vec::from_iter(headers::tokens(all, CONNECTION).filter(|token| !is_removed(token))).join(", ");
        all.insert(CONNECTION, rest.try_into().unwrap_or(HeaderValue::from_static("")));
    }
}

/// The elements of a list, from the nearest hop outwards. They are bytes, because a client writes the first ones.
fn nearest_first<'a>(all: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let values = all.get_all(name).into_iter().rev();
    values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// `None` for the front's own requests.
fn forwarded_client(all: &HeaderMap, front: &FrontSettings) -> Result<Option<IpAddr>, Refusal> {
    let mut named = front.client_ip_header.iter().flat_map(|name| nearest_first(all, name));
    if let Some(entry) = named.next() {
        return parse_address(entry).filter(|_| named.next().is_none()).map(Some).ok_or(BAD_CLIENT);
    }
    let mut client = None;
    for (hops, entry) in nearest_first(all, "x-forwarded-for").enumerate() {
        let address = parse_address(entry).filter(|_| hops <= HOPS_MAX).ok_or(BAD_CLIENT)?;
        client = Some(address);
        if !contains_address(&front.trusted_from, address) {
            break;
        }
    }
    Ok(client)
}

/// Some load balancers add the client's port, or brackets.
pub(crate) fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let address = bare.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|it| it.ip()));
    Some(address.ok()?.to_canonical())
}

fn forwarded_scheme(all: &HeaderMap) -> Result<Option<Scheme>, Refusal> {
    let Some(name) = nearest_first(all, "x-forwarded-proto").next() else { return Ok(None) };
    match &*name.to_ascii_lowercase() {
        b"https" | b"wss" => Ok(Some(Scheme::Https)),
        b"http" | b"ws" => Ok(Some(Scheme::Http)),
        _ => Err(BAD_SCHEME),
    }
}
