//! The macvlan and ipvlan drivers: containers attach to a parent link of the host with their own addresses. See
//! ip-link(8).
//!
//! The kernel passes macvlan and ipvlan traffic directly between the containers and the parent interface, with no bridge, NAT or host
//! firewall rules. By kernel design, the host cannot reach these containers through the parent interface.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::names::MTU;
use crate::model::network::NetworkDriver;

const PARENT_OPTION: &str = "parent";
const MACVLAN_OPTION: &str = "macvlan_mode";
const IPVLAN_OPTION: &str = "ipvlan_mode";

/// The macvlan or ipvlan mode in which containers share a host link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sharing {
    /// Each container has its own MAC address, and containers reach each other directly.
    MacvlanBridge,
    /// Like bridge mode, but containers reach each other through a switch that hairpins frames.
    MacvlanVepa,
    /// Like bridge mode, but containers cannot reach each other.
    MacvlanPrivate,
    /// One container has exclusive use of the link.
    MacvlanPassthru,
    /// Containers share the parent's MAC address and answer for their own IP addresses.
    IpvlanL2,
    /// The host routes for the containers; there is no broadcast.
    IpvlanL3,
    /// Like L3 mode, but traffic also passes the host's netfilter rules.
    IpvlanL3s,
}

impl Sharing {
    /// The network driver that this mode belongs to.
    pub(crate) fn driver(self) -> NetworkDriver {
        match self {
            Self::MacvlanBridge | Self::MacvlanVepa | Self::MacvlanPrivate | Self::MacvlanPassthru => {
                NetworkDriver::Macvlan
            }
            Self::IpvlanL2 | Self::IpvlanL3 | Self::IpvlanL3s => NetworkDriver::Ipvlan,
        }
    }

    /// Whether the default route points at the link itself, without a gateway.
    pub(crate) fn is_layer3_mode(self) -> bool {
        matches!(self, Self::IpvlanL3 | Self::IpvlanL3s)
    }
}

/// The parent link of a macvlan or ipvlan network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Parent {
    /// The parent link's name.
    pub link: String,
    /// The macvlan or ipvlan mode.
    pub sharing: Sharing,
}

/// A VLAN (IEEE 802.1Q) sub-interface of a host link, created as a network's parent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Vlan {
    /// The name of the host link that carries the VLAN, such as `eth0` for `eth0.50`.
    pub link: String,
    /// The VLAN ID.
    pub id: u16,
}

impl Vlan {
    /// Parses a Docker-style VLAN name such as `eth0.50`.
    pub(crate) fn parse_name(name: &str) -> Option<Self> {
        let (link, id) = name.rsplit_once('.')?;
        let id = id.parse().ok().filter(|id| (1..=4094).contains(id))?;
        Some(Self { link: link.to_owned(), id })
    }
}

impl Parent {
    /// Parses Docker's network options; `None` for a driver that needs no parent link.
    ///
    /// # Errors
    /// Returns a message that describes the invalid option.
    pub(crate) fn from_options(
        driver: NetworkDriver,
        options: &BTreeMap<String, String>,
    ) -> Result<Option<Self>, String> {
        let (name, mode_option, modes): (_, _, &[(&str, Sharing)]) = match driver {
            NetworkDriver::Macvlan => (
                "macvlan",
                MACVLAN_OPTION,
                &[
                    ("bridge", Sharing::MacvlanBridge),
                    ("vepa", Sharing::MacvlanVepa),
                    ("private", Sharing::MacvlanPrivate),
                    ("passthru", Sharing::MacvlanPassthru),
                ],
            ),
            NetworkDriver::Ipvlan => (
                "ipvlan",
                IPVLAN_OPTION,
                &[("l2", Sharing::IpvlanL2), ("l3", Sharing::IpvlanL3), ("l3s", Sharing::IpvlanL3s)],
            ),
            NetworkDriver::Bridge | NetworkDriver::Host | NetworkDriver::Null => return Ok(None),
        };
        let Some(link) = options.get(PARENT_OPTION).filter(|link| !link.is_empty()) else {
            return Err(format!(
                "a {name} network needs a parent interface on this host: add --opt \
                         {PARENT_OPTION}=LINK"
            ));
        };
        let unknown_option = options.keys().find(|key| ![PARENT_OPTION, mode_option, MTU].contains(&key.as_str()));
        if let Some(unknown_option) = unknown_option {
            return Err(format!("option {unknown_option} is not supported for {name} networks"));
        }
        let requested_mode = options.get(mode_option).map_or(modes[0].0, String::as_str);
        match modes.iter().find(|(mode, _)| *mode == requested_mode) {
            Some((_, sharing_mode)) => Ok(Some(Self { link: link.clone(), sharing: *sharing_mode })),
            None => {
                let supported_modes: Vec<&str> = modes.iter().map(|(mode, _)| *mode).collect();
                Err(format!("option {mode_option}={requested_mode} must be one of {}", supported_modes.join(", ")))
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn vlan_name_parses_into_parent_link_and_id() {
        assert_eq!(Vlan::parse_name("eth0.50"), Some(Vlan { link: "eth0".to_owned(), id: 50 }));
        for other in ["eth0", "eth0.", "eth0.0", "eth0.4095", "eth0.x"] {
            assert_eq!(Vlan::parse_name(other), None, "{other}");
        }
    }

    #[test]
    fn macvlan_and_ipvlan_options_select_parent_link_and_mode() {
        let read = |driver, options: &[(&str, &str)]| {
            let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            Parent::from_options(driver, &options)
        };
        let parent = |sharing| Some(Parent { link: "eth0".to_owned(), sharing });
        let (macvlan, ipvlan) = (NetworkDriver::Macvlan, NetworkDriver::Ipvlan);
        assert_eq!(read(macvlan, &[("parent", "eth0")]).unwrap(), parent(Sharing::MacvlanBridge));
        let l3 = [("parent", "eth0"), ("ipvlan_mode", "l3")];
        assert_eq!(read(ipvlan, &l3).unwrap(), parent(Sharing::IpvlanL3));
        assert_eq!(read(NetworkDriver::Bridge, &l3).unwrap(), None);
        for (driver, options, expected) in [
            (macvlan, &[][..], "add --opt parent=LINK"),
            (macvlan, &l3, "option ipvlan_mode is not supported for macvlan"),
            (ipvlan, &[("parent", "eth0"), ("ipvlan_mode", "l4")], "must be one of l2, l3, l3s"),
        ] {
            let error = read(driver, options).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
