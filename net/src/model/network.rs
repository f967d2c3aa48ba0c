//! The stored definition of a network of this host.

use crate::model::ids::{MacAddress, NetworkId};
use crate::model::ipv6::Ipv6Pool;
use crate::model::macvlan::{Parent, Vlan};
use crate::model::names;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The driver of a local network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkDriver {
    /// A Linux bridge with NAT.
    #[default]
    Bridge,
    /// Containers attach to a host link, each with its own MAC address.
    Macvlan,
    /// Containers attach to a host link and share its MAC address.
    Ipvlan,
    /// The host's network: no sandbox is created.
    Host,
    /// A loopback and nothing else.
    Null,
}

impl NetworkDriver {
    /// Docker's name for the driver.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Macvlan => "macvlan",
            Self::Ipvlan => "ipvlan",
            Self::Host => "host",
            Self::Null => "null",
        }
    }

    /// Whether containers get addresses of their own on a network with this driver.
    #[must_use]
    pub fn assigns_container_addresses(self) -> bool {
        matches!(self, Self::Bridge | Self::Macvlan | Self::Ipvlan)
    }
}

/// A network of this machine, as stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkDefinition {
    /// Version of this format: 1.
    pub version: u32,
    /// The network's id: 64 hexadecimal digits.
    pub id: NetworkId,
    /// The network's name.
    pub name: String,
    /// The network driver.
    pub driver: NetworkDriver,
    /// The creation time, in seconds since 1970.
    pub created_seconds: u64,
    /// The network's IPv4 subnet. Every network that containers join has one, unless it is IPv6-only.
    #[serde(default)]
    pub subnet: Option<Ipv4Net>,
    /// The bridge's own address in the subnet.
    #[serde(default)]
    pub gateway: Option<Ipv4Addr>,
    /// Part of the subnet from which addresses are taken.
    #[serde(default)]
    pub ip_range: Option<Ipv4Net>,
    /// Auxiliary addresses by name, which are never assigned to containers.
    #[serde(default)]
    pub reserved: BTreeMap<String, Ipv4Addr>,
    /// The network's IPv6 address pool, if any.
    #[serde(default)]
    pub ipv6: Option<Ipv6Pool>,
    /// Whether the network has no IPv4 addresses.
    #[serde(default)]
    pub ipv6_only: bool,
    /// Name of the Linux bridge.
    #[serde(default)]
    pub bridge: Option<String>,
    /// The parent link, for networks without a bridge.
    #[serde(default)]
    pub parent: Option<Parent>,
    /// The parent's VLAN, if the parent link was created only for macvlan or ipvlan networks.
    #[serde(default)]
    pub vlan: Option<Vlan>,
    /// A config-only network: a template for others, which containers cannot join.
    #[serde(default)]
    pub config_only: bool,
    /// The config-only network from which this network's configuration was copied.
    #[serde(default)]
    pub config_from: Option<String>,
    /// This is the local instance of a swarm network with the same ID.
    #[serde(default)]
    pub is_swarms: bool,
    /// Whether the network has no external connectivity, inbound or outbound.
    #[serde(default)]
    pub internal: bool,
    /// Whether the network was created as attachable; every local network is attachable anyway.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attachable: bool,
    /// Whether containers on this bridge network can connect to each other (ICC).
    #[serde(default = "yes")]
    pub icc: bool,
    /// Whether outbound container traffic is masqueraded as the host's.
    #[serde(default = "yes")]
    pub masquerade: bool,
    /// Link MTU in octets; `None` for 1500.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// The network's labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Driver options as given.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}

pub(crate) fn yes() -> bool {
    true
}

impl NetworkDefinition {
    /// Whether this is one of the predefined networks `bridge`, `host` and `none`.
    pub fn is_predefined(&self) -> bool {
        is_predefined(&self.name)
    }

    /// Whether this is the network's name or full ID. An ID prefix does not match, since it may be another network's
    /// name.
    #[must_use]
    pub fn matches_name_or_id(&self, name: &str) -> bool {
        self.name == names::canonical_network_name(name) || self.id.as_str() == name
    }

    /// Whether containers on this network can resolve each other's names. They can on all bridge networks but the default one.
    pub fn resolves_container_names(&self) -> bool {
        self.driver.assigns_container_addresses() && !self.is_predefined() && self.name != names::GATEWAY_BRIDGE
    }

    /// Whether this network's containers attach to a Linux bridge on this host.
    pub(crate) fn is_bridged(&self) -> bool {
        self.driver == NetworkDriver::Bridge && (self.subnet.is_some() || self.ipv6_only)
    }

    /// The MAC address of the network's Linux bridge.
    pub(crate) fn bridge_mac(&self) -> Option<MacAddress> {
        let mac_from_ipv6 = || self.ipv6.as_ref()?.gateway.map(names::mac_of_ipv6);
        self.gateway.map(names::mac_of).or_else(mac_from_ipv6)
    }
}

pub(crate) fn is_predefined(name: &str) -> bool {
    PREDEFINED.iter().any(|(predefined_name, _)| *predefined_name == name)
}

pub(crate) const PREDEFINED: [(&str, NetworkDriver); 3] =
    [("bridge", NetworkDriver::Bridge), ("host", NetworkDriver::Host), ("none", NetworkDriver::Null)];
