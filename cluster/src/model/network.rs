//! A network of the swarm.

use std::collections::BTreeMap;

use super::{Annotations, IpamConfig, Meta, NetworkId};

/// Networks that every machine has by itself. They are no objects of the swarm, which gives no addresses on them.
pub const PREDEFINED_NETWORKS: [&str; 3] = ["host", "bridge", "none"];

/// What the user wants.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NetworkSpec {
    /// Name and labels.
    pub annotations: Annotations,
    /// "overlay", or "" for the same; another one works within each node.
    pub driver: String,
    /// For the driver.
    pub driver_options: BTreeMap<String, String>,
    /// Without a way to the outside.
    pub internal: bool,
    /// Single containers may join it.
    pub attachable: bool,
    /// It is the network of the routing mesh.
    pub ingress: bool,
    /// The subnets asked for.
    pub ipam: Vec<IpamConfig>,
    /// Without an overlay: the network of each node whose settings it has there.
    pub config_from: String,
    /// With IPv6, too: its subnet, in which each address ends with the IPv4 address; "" without.
    pub ipv6_subnet: String,
}

/// A network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Network {
    /// Which.
    pub id: NetworkId,
    /// What the system keeps of every object.
    pub meta: Meta,
    /// What the user wants.
    pub spec: NetworkSpec,
    /// The subnets that the allocator gave.
    pub ipam: Vec<IpamConfig>,
    /// VXLAN id that the allocator gave; 0 before.
    pub vni: u32,
    /// `network rm` was requested: the network is deleted when its last user is gone.
    pub pending_delete: bool,
    /// Why the allocator could not give it what it needs ("" when it could).
    pub allocation_error: String,
}

/// The option that has an overlay's packets encrypted between the nodes.
const ENCRYPTED: &str = "encrypted";

/// Whether an overlay with these driver options is encrypted: the option needs no value.
///
/// # Errors
/// Its value says neither yes nor no.
pub fn is_encrypted(driver_options: &BTreeMap<String, String>) -> Result<bool, String> {
    match driver_options.get(ENCRYPTED).map(|value| value.to_ascii_lowercase()).as_deref() {
        None | Some("false" | "0") => Ok(false),
        Some("" | "true" | "1") => Ok(true),
        Some(other) => {
            Err(format!("invalid value {other:?} for --opt {ENCRYPTED}: leave it out, or use true or false"))
        }
    }
}

/// The option by which the user chooses an overlay's VXLAN identifier, as docker calls it.
const VXLAN_IDENTIFIERS: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The VXLAN identifier that is chosen by these driver options of an overlay, if one is.
///
/// # Errors
/// It is none.
pub(crate) fn parse_vxlan_id_option(driver_options: &BTreeMap<String, String>) -> Result<Option<u32>, String> {
    let Some(text) = driver_options.get(VXLAN_IDENTIFIERS) else { return Ok(None) };
    let chosen = text.parse().ok().filter(|vni| (1..1 << 24).contains(vni));
    chosen.map(Some).ok_or_else(|| {
        format!("invalid value {text:?} for --opt {VXLAN_IDENTIFIERS}: give one number between 1 and 16777215")
    })
}

impl Network {
    /// Whether its packets are encrypted between the nodes.
    pub(crate) fn is_encrypted(&self) -> bool {
        is_encrypted(&self.spec.driver_options) == Ok(true)
    }

    /// As the user calls it; its id if it has no name.
    pub(crate) fn name(&self) -> &str {
        if self.spec.annotations.name.is_empty() { &self.id } else { &self.spec.annotations.name }
    }

    /// Whether the swarm gives out its addresses.
    pub(crate) fn is_overlay(&self) -> bool {
        self.spec.driver.is_empty() || self.spec.driver == "overlay"
    }
}
