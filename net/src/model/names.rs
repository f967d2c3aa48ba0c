//! The names of skep's kernel objects (links, namespaces, tables), derived from ids.
//!
//! Invariant: a given ID always maps to the same interface, namespace or table name. The `plan` and `observe` modules rely on this to find
//! kernel objects left by a killed command, and to avoid touching those of other programs.

use std::hash::{Hash, Hasher};
use std::net::{Ipv4Addr, Ipv6Addr};

use crate::model::ids::{MacAddress, NetworkId, SandboxId};

/// The Linux bridge of the default network.
pub(crate) const DEFAULT_BRIDGE: &str = "skep0";
/// The network, and Linux bridge, that gives containers on overlays external connectivity.
pub const GATEWAY_BRIDGE: &str = "skep_gwbridge";
/// An alias for [`GATEWAY_BRIDGE`].
pub(crate) const GATEWAY_BRIDGE_ALIAS: &str = "docker_gwbridge";
/// The stored name of the network that a user calls `name`.
pub fn canonical_network_name(name: &str) -> &str {
    if name == GATEWAY_BRIDGE_ALIAS { GATEWAY_BRIDGE } else { name }
}

/// Namespace of the routing mesh.
pub(crate) const INGRESS_SANDBOX: &str = "ingress_sbox";
/// The name prefix of the outer end of every veth pair.
pub(crate) const VETH_PREFIX: &str = "skv";
/// The name prefix of an overlay's load-balancer namespace.
pub(crate) const BALANCER_PREFIX: &str = "lb_";
/// The name prefix of an overlay's namespace.
pub(crate) const OVERLAY_PREFIX: &str = "1-";
/// Bridge inside an overlay's namespace.
pub(crate) const OVERLAY_BRIDGE: &str = "br0";
/// VXLAN link inside an overlay's namespace.
pub(crate) const OVERLAY_VXLAN: &str = "vxlan0";
/// The address of the embedded DNS server inside a container.
pub(crate) const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The name of skep's nftables table in every namespace.
pub(crate) const TABLE: &str = "skep";

/// File name, below RUN_ROOT/netns, of a container's namespace.
pub(crate) fn sandbox_netns_name(id: &SandboxId) -> String {
    truncate_id(id.as_str(), 12)
}

/// File name of an overlay's namespace.
pub(crate) fn overlay_netns_name(id: &NetworkId) -> String {
    format!("{OVERLAY_PREFIX}{}", truncate_id(id.as_str(), 10))
}

/// File name of an overlay's load-balancer namespace.
pub(crate) fn balancer_netns_name(id: &NetworkId) -> String {
    format!("{BALANCER_PREFIX}{}", truncate_id(id.as_str(), 9))
}

/// The Linux bridge of a user-defined bridge network.
pub(crate) fn bridge_link_name(id: &NetworkId) -> String {
    format!("br-{}", truncate_id(id.as_str(), 12))
}

/// The name of the outer end of the veth pair that connects a sandbox to a network.
pub(crate) fn outer_veth_name(sandbox: &str, network: &str) -> String {
    format!("{VETH_PREFIX}{:012x}", digest_parts(&[sandbox, network]) & 0xffff_ffff_ffff)
}

/// The MAC address every endpoint has: 02:42 and the address's four octets.
pub fn mac_of(address: Ipv4Addr) -> MacAddress {
    let [a, b, c, d] = address.octets();
    MacAddress([0x02, 0x42, a, b, c, d])
}

/// The MAC address of an IPv6-only endpoint: 02:42 and a hash of the address.
pub(crate) fn mac_of_ipv6(address: Ipv6Addr) -> MacAddress {
    let [.., octet2, octet3, octet4, octet5] = digest_parts(&[&address.to_string()]).to_be_bytes();
    MacAddress([0x02, 0x42, octet2, octet3, octet4, octet5])
}

/// FNV-1a: a stable, unkeyed digest for names and change detection.
#[derive(Debug)]
pub(crate) struct Digest(u64);

impl Default for Digest {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Digest {
    /// A value's digest with the SplitMix64 finalizer: without it, consecutive values have consecutive digests.
    pub(crate) fn mixed_hash(value: &impl Hash) -> u64 {
        let mut digest = Self::default();
        value.hash(&mut digest);
        let mixed_bits = (digest.0 ^ (digest.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed_bits = (mixed_bits ^ (mixed_bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed_bits ^ (mixed_bits >> 31)
    }
}

impl Hasher for Digest {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, octets: &[u8]) {
        for octet in octets {
            self.0 = (self.0 ^ u64::from(*octet)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
}

/// The digest of length-delimited parts.
pub(crate) fn digest_parts(parts: &[&str]) -> u64 {
    let mut digest = Digest::default();
    for part in parts {
        digest.write(part.as_bytes());
        digest.write(&[0xff]);
    }
    digest.finish()
}

fn truncate_id(id: &str, length: usize) -> String {
    id.chars().take(length).collect()
}

pub(crate) const MTU: &str = "com.docker.network.driver.mtu";

pub(crate) const LINK_NAME_MAX: usize = 15;

/// Whether this is a valid link name. The kernel would treat a name with `%` as a template.
pub(crate) fn is_link_name(name: &str, max_len: usize) -> bool {
    let is_allowed = |octet: u8| octet.is_ascii_graphic() && !matches!(octet, b'/' | b':' | b'%');
    (1..=max_len).contains(&name.len()) && name.bytes().all(is_allowed) && !matches!(name, "." | "..")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    #[test]
    fn link_names_fit_kernel_limit_of_15_bytes() {
        let id = NetworkId::new("f".repeat(64)).unwrap();
        assert!(outer_veth_name("sandbox", "network").len() <= 15);
        assert_eq!(bridge_link_name(&id).len(), 15);
        assert_eq!(overlay_netns_name(&id), "1-ffffffffff");
        assert_eq!(balancer_netns_name(&id), "lb_fffffffff");
    }

    #[test]
    fn interface_name_hash_does_not_collide_for_inputs_with_equal_concatenation() {
        assert_ne!(digest_parts(&["ab", "c"]), digest_parts(&["a", "bc"]));
        assert_ne!(outer_veth_name("a", "b"), outer_veth_name("a", "c"));
    }

    #[test]
    fn endpoint_mac_is_derived_from_ip_address() {
        assert_eq!(mac_of(Ipv4Addr::new(10, 10, 0, 7)).to_string(), "02:42:0a:0a:00:07");
        let [one, two] = ["fd00::1:0:2", "fd00::2:0:2"].map(|address| mac_of_ipv6(address.parse().unwrap()));
        assert!(one != two && one.to_string().starts_with("02:42:"));
    }
}
