//! A network of the swarm.

use std::collections::BTreeMap;

use super::{Annotations, IpamConfig, Meta, NetworkId};

/// Networks built into every host. They are not swarm objects, and the swarm allocates no addresses on them.
pub const PREDEFINED_NETWORKS: [&str; 3] = ["host", "bridge", "none"];

/// The desired configuration of a network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NetworkSpec {
    /// The network's name and labels.
    pub annotations: Annotations,
    /// "overlay" or "" for an overlay; any other driver is node-local.
    pub driver: String,
    /// Network driver options.
    pub driver_options: BTreeMap<String, String>,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// Whether this is the ingress (routing mesh) network.
    pub ingress: bool,
    /// The requested subnets.
    pub ipam: Vec<IpamConfig>,
    /// For a node-local driver, the network on each node from which the configuration is taken.
    pub config_from: String,
    /// The IPv6 subnet, in which each address ends with the IPv4 address; "" if IPv6 is disabled.
    pub ipv6_subnet: String,
}

/// A network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Network {
    /// The network ID.
    pub id: NetworkId,
    /// Common object metadata.
    pub meta: Meta,
    /// The desired configuration.
    pub spec: NetworkSpec,
    /// The allocated subnets.
    pub ipam: Vec<IpamConfig>,
    /// The allocated VXLAN ID; 0 until allocated.
    pub vni: u32,
    /// `network rm` was requested: the network is deleted when its last user is gone.
    pub pending_delete: bool,
    /// Why allocation failed; "" if it succeeded.
    pub allocation_error: String,
    /// Whether the option `encrypted` comes from the swarm's setting.
    pub is_encrypted_by_swarm: bool,
}

/// The driver option that encrypts an overlay's traffic between nodes.
pub const ENCRYPTED: &str = "encrypted";

/// Whether this is an IPv4 address outside the ranges of private networks and VPNs.
pub fn has_public_address(address: &str) -> bool {
    address.parse().is_ok_and(|address: std::net::Ipv4Addr| {
        let is_shared = matches!(address.octets(), [100, 64..=127, ..] | [198, 18 | 19, ..]);
        !(address.is_private() || address.is_loopback() || address.is_link_local() || is_shared)
    })
}

/// Whether an overlay with these driver options is encrypted: the option needs no value.
///
/// # Errors
/// The option's value is not a boolean.
pub fn is_encrypted(driver_options: &BTreeMap<String, String>) -> Result<bool, String> {
    match driver_options.get(ENCRYPTED).map(|value| value.to_ascii_lowercase()).as_deref() {
        None | Some("false" | "no" | "0") => Ok(false),
        Some("" | "true" | "yes" | "1") => Ok(true),
        Some(invalid_value) => {
            Err(format!("invalid value {invalid_value:?} for --opt {ENCRYPTED}: leave it out, or use true or false"))
        }
    }
}

/// Docker's driver option for choosing an overlay's VXLAN ID.
pub const VXLAN_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The VXLAN ID set in an overlay's driver options, if any.
///
/// # Errors
/// The value is not a valid VXLAN ID.
pub fn parse_vxlan_id_option(driver_options: &BTreeMap<String, String>) -> Result<Option<u32>, String> {
    let Some(text) = driver_options.get(VXLAN_OPTION) else { return Ok(None) };
    let requested_vni = text.parse().ok().filter(|vni| (1..1 << 24).contains(vni));
    requested_vni.map(Some).ok_or_else(|| {
        format!("invalid value {text:?} for --opt {VXLAN_OPTION}: give one number between 1 and 16777215")
    })
}

impl Network {
    /// Whether the network's traffic between nodes is encrypted.
    pub fn is_encrypted(&self) -> bool {
        is_encrypted(&self.spec.driver_options) == Ok(true)
    }

    /// The network's name, or its ID if it has none.
    pub fn name(&self) -> &str {
        if self.spec.annotations.name.is_empty() { &self.id } else { &self.spec.annotations.name }
    }

    /// Whether this is an overlay, whose addresses the swarm allocates.
    pub fn is_overlay(&self) -> bool {
        self.spec.driver.is_empty() || self.spec.driver == "overlay"
    }
}
