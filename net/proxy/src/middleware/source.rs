//! Identifies the sender of a request, for allow lists and limits.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use ipnet::IpNet;
use skep_routes::{IpStrategy, RequestSource, contains_address};

use super::Call;
use crate::front::parse_address;
use crate::headers::X_FORWARDED_FOR;

/// The IPv6 prefix length that identifies one client. A host usually has a whole /64.
const HOST_BITS: u8 = 64;

/// The client address that `strategy` selects; `None` if it needs an `X-Forwarded-For` entry that no trusted front proxy has sent.
pub(super) fn address(strategy: &IpStrategy, default_address: IpAddr, call: &Call<'_>) -> Option<IpAddr> {
    let address = if strategy.depth == 0 && strategy.excluded.is_empty() {
        default_address
    } else {
        let header = call.head.headers.get(X_FORWARDED_FOR).filter(|_| call.exchange.origin.is_trusted)?;
        let mut entries = header.as_bytes().rsplit(|byte| *byte == b',').map(<[u8]>::trim_ascii).map(parse_address);
        // This proxy has appended the front proxy's address to `X-Forwarded-For`, unless a middleware has replaced the header.
        entries.next()?.filter(|last_address| *last_address == call.exchange.connection.client)?;
        match strategy.depth.checked_sub(1) {
            Some(position) => entries.nth(position)??,
            None => entries.find(|entry| !entry.is_some_and(|it| contains_address(&strategy.excluded, it)))??,
        }
    };
    Some(strategy.ipv6_subnet.map_or(address, |prefix_len| ipv6_subnet(address, prefix_len)))
}

fn ipv6_subnet(address: IpAddr, prefix_len: u8) -> IpAddr {
    IpNet::new(address, prefix_len).ok().filter(|_| address.is_ipv6()).map_or(address, |subnet| subnet.network())
}

/// Computes the key by which limits group requests from the same source. The key is a hash, since the source may be a long header.
pub(super) struct SourceKeys(RequestSource, RandomState);

impl SourceKeys {
    pub(super) fn new(mut source: RequestSource) -> Self {
        if let RequestSource::Address(strategy) = &mut source {
            strategy.ipv6_subnet.get_or_insert(HOST_BITS);
        }
        Self(source, RandomState::new())
    }

    /// The hash of the request's source, by which limits count it. All requests whose source is unknown share one hash.
    pub(super) fn key(&self, call: &Call<'_>) -> u64 {
        let Self(source, hasher) = self;
        match source {
            RequestSource::Address(strategy) => hasher.hash_one(address(strategy, call.exchange.origin.client, call)),
            RequestSource::Header(name) => hasher.hash_one(call.head.headers.get(name).filter(|it| !it.is_empty())),
            RequestSource::Host => hasher.hash_one(&call.host.name),
        }
    }
}
