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
pub(super) fn address(strategy: &IpStrategy, default: IpAddr, call: &Call<'_>) -> Option<IpAddr> {
    let address = if strategy.depth == 0 && strategy.excluded.is_empty() {
        default
    } else {
        let header = call.head.headers.get(X_FORWARDED_FOR).filter(|_| call.exchange.origin.is_trusted)?;
        let mut entries = header.as_bytes().rsplit(|byte| *byte == b',').map(<[u8]>::trim_ascii).map(parse_address);
        // This proxy has appended the front proxy's address to `X-Forwarded-For`, unless a middleware has replaced the header.
        entries.next()?.filter(|last| *last == call.exchange.connection.client)?;
        match strategy.depth.checked_sub(1) {
            Some(position) => entries.nth(position)??,
            None => entries.find(|entry| !entry.is_some_and(|it| contains_address(&strategy.excluded, it)))??,
        }
    };
    Some(strategy.ipv6_subnet.map_or(address, |bits| ipv6_subnet(address, bits)))
}

fn ipv6_subnet(address: IpAddr, bits: u8) -> IpAddr {
    IpNet::new(address, bits).ok().filter(|_| address.is_ipv6()).map_or(address, |subnet| subnet.network())
}

/// Gives the requests of one source the same key. The key is a hash, since a header may be long.
pub(super) struct SourceKeys(RequestSource, RandomState);

impl SourceKeys {
    pub(super) fn new(mut source: RequestSource) -> Self {
        if let RequestSource::Address(strategy) = &mut source {
            strategy.ipv6_subnet.get_or_insert(HOST_BITS);
        }
        Self(source, RandomState::new())
    }

    /// All requests whose source is unknown share a key.
    pub(super) fn key(&self, call: &Call<'_>) -> u64 {
        let Self(source, hasher) = self;
        match source {
            RequestSource::Address(strategy) => hasher.hash_one(address(strategy, call.exchange.origin.client, call)),
            RequestSource::Header(name) => hasher.hash_one(call.head.headers.get(name).filter(|it| !it.is_empty())),
            RequestSource::Host => hasher.hash_one(&call.host.name),
        }
    }
}
