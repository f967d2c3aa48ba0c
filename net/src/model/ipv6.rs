//! IPv6 address management for local networks: subnet selection and address allocation.
//!
//! Used by the network store and by `connect`. The invariants of [`crate::model::ipam`] apply here to IPv6.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::Ipv6Net;
use serde::{Deserialize, Serialize};
use skep_common::names::random_id;

use crate::model::ids::MacAddress;
use crate::model::ipam;

/// The prefix length of a site's unique local prefix (RFC 4193, section 3.1).
const SITE_PREFIX_LEN: u8 = 48;
/// The prefix length of one subnet of a site (RFC 4291, section 2.5.4).
const SUBNET_PREFIX_LEN: u8 = 64;

/// The minimum IPv6 MTU in bytes (RFC 8200, section 5). The kernel disables IPv6 on links below it.
pub(crate) const MIN_MTU: u32 = 1280;

/// The link-local prefix (RFC 4291, section 2.5.6).
pub(crate) const LINK_LOCAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 64);

/// A network's IPv6 configuration: as requested, or fully resolved in a network definition.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ipv6Pool {
    /// The network's subnet. If the request has `None` or only a size (`::/N`), a subnet of this host's unique local prefix is chosen.
    #[serde(default)]
    pub subnet: Option<Ipv6Net>,
    /// The bridge's own address in the subnet; if the request has `None`, the first address.
    #[serde(default)]
    pub gateway: Option<Ipv6Addr>,
    /// Part of the subnet from which addresses are taken.
    #[serde(default)]
    pub ip_range: Option<Ipv6Net>,
    /// Auxiliary addresses by name, which are never assigned to containers.
    #[serde(default)]
    pub reserved: BTreeMap<String, Ipv6Addr>,
}

impl Ipv6Pool {
    /// Fills in defaults and validates. `used_subnets` are the subnets in use; `site_seed` seeds this host's unique local prefix.
    ///
    /// # Errors
    /// A message that describes the inconsistency.
    pub(crate) fn with_defaults(&self, site_seed: &str, used_subnets: &[Ipv6Net]) -> Result<Self, String> {
        let subnet = match self.subnet {
            Some(subnet) if !subnet.addr().is_unspecified() => subnet.trunc(),
            size_only_subnet => {
                let length =
                    size_only_subnet.map_or(SUBNET_PREFIX_LEN, |size_only_subnet| size_only_subnet.prefix_len());
                first_free_subnet(unique_local_site_prefix(site_seed), length, used_subnets)
                    .ok_or_else(|| format!("no IPv6 subnet of size /{length} is free on this machine"))?
            }
        };
        if subnet.prefix_len() > 126 {
            return Err(format!("{subnet} has no room for hosts"));
        }
        let gateway = match self.gateway {
            Some(gateway) => gateway,
            None => Ipv6Addr::from_bits(subnet.network().to_bits() + 1),
        };
        if !is_host_address(&subnet, gateway) {
            return Err(format!("{gateway} cannot be the gateway of {subnet}"));
        }
        if self.ip_range.is_some_and(|range| !subnet.contains(&range)) {
            return Err(format!("the address range is outside of {subnet}"));
        }
        let is_unassignable = |address: Ipv6Addr| !is_host_address(&subnet, address) || address == gateway;
        if let Some((name, address)) = self.reserved.iter().find(|(_, address)| is_unassignable(**address)) {
            return Err(format!("the auxiliary address {name}={address} is not a free host address of {subnet}"));
        }
        Ok(Self { subnet: Some(subnet), gateway: Some(gateway), ..self.clone() })
    }

    /// The lowest free address.
    pub(crate) fn lowest_free_address(&self, used_addresses: &BTreeSet<Ipv6Addr>) -> Option<Ipv6Addr> {
        let subnet = self.subnet?;
        let range = self.ip_range.unwrap_or(subnet);
        let used_addresses = used_addresses.range(range.network()..).map(|address| address.to_bits());
        let is_assignable = |candidate| is_host_address(&subnet, Ipv6Addr::from_bits(candidate));
        ipam::lowest_unused_number(
            range.network().to_bits()..=range.broadcast().to_bits(),
            used_addresses,
            is_assignable,
        )
        .map(Ipv6Addr::from_bits)
    }
}

/// Whether `address` may be assigned to a host in `subnet`. The lowest is the subnet-router anycast address (RFC 4291,
/// section 2.6.1).
pub(crate) fn is_host_address(subnet: &Ipv6Net, address: Ipv6Addr) -> bool {
    subnet.contains(&address) && address != subnet.network()
}

/// The EUI-64 link-local address for a MAC address (RFC 4291, appendix A).
pub(crate) fn link_local_from_mac(mac: MacAddress) -> Ipv6Addr {
    let [a, b, c, d, e, f] = mac.0;
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f])
}

/// The IPv6 address that embeds an overlay's IPv4 address: it needs no allocation, and every node can derive it.
pub(crate) fn embed_ipv4(subnet: Ipv6Net, address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(subnet.network().to_bits() | u128::from(address.to_bits()))
}

/// The IPv4 address embedded in an overlay's IPv6 address.
pub(crate) fn extract_ipv4(subnet: Ipv6Net, address: Ipv6Addr) -> Option<Ipv4Addr> {
    let embedded_ipv4 = Ipv4Addr::from_bits(address.to_bits() as u32);
    (embed_ipv4(subnet, embedded_ipv4) == address).then_some(embedded_ipv4)
}

/// Whether two networks have an address in common.
pub(crate) fn subnets_overlap(a: &Ipv6Net, b: &Ipv6Net) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

/// Derives a unique local prefix from 40 random bits given in hexadecimal (RFC 4193).
fn unique_local_site_prefix(site_seed: &str) -> Ipv6Net {
    let random_bits = site_seed.get(..10).and_then(|digits| u128::from_str_radix(digits, 16).ok()).unwrap_or_default();
    Ipv6Net::new_assert(Ipv6Addr::from_bits(0xfd << 120 | random_bits << 80), SITE_PREFIX_LEN)
}

/// A random unique local subnet (RFC 4193).
#[must_use]
pub fn unique_local_subnet() -> Ipv6Net {
    let random_hex = random_id();
    let subnet_id = random_hex.get(10..14).and_then(|digits| u128::from_str_radix(digits, 16).ok()).unwrap_or_default();
    let site_bits = unique_local_site_prefix(&random_hex).network().to_bits();
    Ipv6Net::new_assert(Ipv6Addr::from_bits(site_bits | subnet_id << 64), SUBNET_PREFIX_LEN)
}

/// The first free subnet of `site_prefix` with this prefix length. A subnet smaller than a /64 is placed at the start of a free /64, which
/// bounds the search.
fn first_free_subnet(site_prefix: Ipv6Net, prefix_len: u8, used_subnets: &[Ipv6Net]) -> Option<Ipv6Net> {
    let mut blocks = site_prefix.subnets(prefix_len.min(SUBNET_PREFIX_LEN)).ok()?;
    let free_block =
        blocks.find(|block| !used_subnets.iter().any(|used_subnet| subnets_overlap(block, used_subnet)))?;
    Ipv6Net::new(free_block.network(), prefix_len).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_pool_defaults_to_host_unique_local_prefix() {
        let site = "0123456789abcdef";
        let first = Ipv6Pool::default().with_defaults(site, &[]).unwrap();
        assert_eq!(first.subnet.unwrap().to_string(), "fd01:2345:6789::/64");
        assert_eq!(first.gateway.unwrap().to_string(), "fd01:2345:6789::1");
        let second = Ipv6Pool::default().with_defaults(site, &[first.subnet.unwrap()]).unwrap();
        assert_eq!(second.subnet.unwrap().to_string(), "fd01:2345:6789:1::/64");
        let gateway = first.gateway.unwrap();
        let used = BTreeSet::from([gateway, "fd01:2345:6789::2".parse().unwrap()]);
        assert_eq!(first.lowest_free_address(&used).unwrap().to_string(), "fd01:2345:6789::3");
        let ranged = Ipv6Pool { ip_range: Some("fd01:2345:6789::ff00/120".parse().unwrap()), ..first };
        assert_eq!(ranged.lowest_free_address(&used).unwrap().to_string(), "fd01:2345:6789::ff00");
    }

    #[test]
    fn invalid_ipv6_pool_is_rejected() {
        let pool = |subnet: &str, gateway: &str| Ipv6Pool {
            subnet: Some(subnet.parse().unwrap()),
            gateway: Some(gateway.parse().unwrap()),
            ..Ipv6Pool::default()
        };
        for (subnet, gateway, message) in [
            ("2001:db8::/64", "2001:db9::1", "cannot be the gateway"),
            ("2001:db8::/64", "2001:db8::", "cannot be the gateway"),
            ("2001:db8::/127", "2001:db8::1", "no room for hosts"),
        ] {
            let error = pool(subnet, gateway).with_defaults("", &[]).unwrap_err();
            assert!(error.contains(message), "{error}");
        }
    }
}
