//! The result types of this crate's API: connected sandboxes, reports and diagnostic findings.
//!
//! These plain data types are returned by the `net`, `node`, `resolve` and `inspect` modules. The same types are used to deserialize
//! results that were saved to disk.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use skep_common::PortProtocol;

use crate::error::Error;
use crate::model::ids::{MacAddress, NetworkId, SandboxId};
use crate::model::intent::{DnsPorts, PortMapping};
use crate::model::macvlan::Parent;
use crate::model::network::{NetworkDefinition, NetworkDriver};

/// A node's underlay MTU and host routes, reported to the managers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Surroundings {
    /// The MTU of the link that carries overlay traffic, in bytes; `None` if that is not a link of this host.
    pub underlay_mtu: Option<u32>,
    /// The host's route destinations, sorted, excluding the default route and container networks.
    pub routes: Vec<Ipv4Net>,
}

/// A connected sandbox: a container's actual network configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// The container's id.
    pub id: SandboxId,
    /// The container's name.
    pub name: String,
    /// File of its network namespace.
    pub namespace: PathBuf,
    /// The container's endpoints, eth0 first.
    pub endpoints: Vec<Endpoint>,
    /// The container's published ports, with the host ports chosen.
    pub ports: Vec<BoundPort>,
    /// The ports of the container's embedded DNS server, if any.
    pub dns: Option<DnsPorts>,
}

/// An endpoint of a connected sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The network's id.
    pub network: NetworkId,
    /// The network's name.
    pub network_name: String,
    /// Whether the network is an overlay.
    pub overlay: bool,
    /// Interface in the container: eth0, eth1, …
    pub interface: String,
    /// The endpoint's address, with the subnet's prefix length. It is 0.0.0.0 for an IPv6-only endpoint (see [`Endpoint::ipv4`]).
    pub address: Ipv4Net,
    /// The network's gateway.
    pub gateway: Option<Ipv4Addr>,
    /// Whether the IPv4 default route uses this endpoint.
    pub default_route: bool,
    /// The endpoint's IPv6 configuration, if the network has IPv6.
    #[serde(default)]
    pub ipv6: Option<Ipv6Leg>,
    /// The endpoint's MAC address.
    pub mac: MacAddress,
    /// Link MTU in octets.
    pub mtu: u32,
    /// The parent host link, if the endpoint is not on a bridge.
    #[serde(default)]
    pub parent: Option<Parent>,
    /// The endpoint's DNS names.
    pub aliases: Vec<String>,
}

/// The IPv6 side of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipv6Leg {
    /// The endpoint's IPv6 address, with the subnet's prefix length.
    pub address: Ipv6Net,
    /// The network's gateway.
    pub gateway: Option<Ipv6Addr>,
    /// Whether the IPv6 default route uses this endpoint.
    pub default_route: bool,
}

impl Endpoint {
    /// The network's driver, for a local network.
    #[must_use]
    pub fn driver(&self) -> NetworkDriver {
        self.parent.as_ref().map_or(NetworkDriver::Bridge, |parent| parent.sharing.driver())
    }

    /// The endpoint's IPv4 address, if any, with the subnet's prefix length.
    #[must_use]
    pub fn ipv4(&self) -> Option<Ipv4Net> {
        Some(self.address).filter(|address| !address.addr().is_unspecified())
    }

    /// The endpoint's addresses, without prefix lengths.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let ipv6 = self.ipv6.as_ref().map(|ipv6| ipv6.address.addr().into());
        self.ipv4().map(|ipv4| IpAddr::from(ipv4.addr())).into_iter().chain(ipv6)
    }

    /// Whether a default route uses this endpoint.
    #[must_use]
    pub fn has_default_route(&self) -> bool {
        self.default_route || self.ipv6.as_ref().is_some_and(|ipv6| ipv6.default_route)
    }

    /// Whether the endpoint is on a host bridge, and so reachable from the host.
    pub(crate) fn is_bridged(&self) -> bool {
        !self.overlay && self.parent.is_none()
    }
}

/// A published port, with the host port that was chosen.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BoundPort {
    /// Address published on; 0.0.0.0 for all of IPv4, :: for all of IPv6.
    pub host_ip: IpAddr,
    /// Port on the host.
    pub host_port: u16,
    /// Port in the container.
    pub container_port: u16,
    /// The port's transport protocol.
    pub protocol: PortProtocol,
}

impl BoundPort {
    /// Whether the request explicitly named 0.0.0.0 for this port. If so, IPv6 clients are not proxied to it.
    #[must_use]
    pub fn is_ipv4_only(&self, requested_ports: &[PortMapping]) -> bool {
        self.host_ip.is_ipv4()
            && requested_ports.iter().any(|port| {
                (port.host_ip, port.container_port, port.protocol)
                    == (Some(self.host_ip), self.container_port, self.protocol)
                    && port.host_port.is_none_or(|number| number == self.host_port)
            })
    }
}

/// Which load balancer is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// The kernel's IP virtual server.
    Ipvs,
    /// Load balancing with nftables' numbered maps.
    Nftables,
}

impl Backend {
    /// The name in `info` and in a node's description.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ipvs => "ipvs",
            Self::Nftables => "nftables",
        }
    }
}

/// The result of [`Net::apply_node`](crate::Net::apply_node).
#[derive(Debug, Default)]
#[must_use = "what could not be made is told here only"]
pub struct NodeReport {
    /// The number of kernel operations performed; 0 if the kernel was already up to date.
    pub operations: usize,
    /// Netlink messages sent, including read-only queries.
    pub messages: usize,
    /// Routing mesh ports that are forwarded to a local container instead.
    pub displaced: Vec<DisplacedPort>,
    /// The parts of the node's data plane that failed to apply. All others succeeded; the next apply retries the failed ones.
    pub failures: Vec<NodeFailure>,
    /// Why some services and endpoints were not set up on their overlays. All others were.
    pub left_out: Vec<(NetworkId, Error)>,
}

/// A part of the node's data plane that could not be set up.
#[derive(Debug)]
pub struct NodeFailure {
    /// The overlay; `None` for a failure on the host or in a container.
    pub network: Option<NetworkId>,
    /// The cause of the failure.
    pub error: Error,
}

/// A routing mesh port that a container had already published.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DisplacedPort {
    /// The port on this node.
    pub port: u16,
    /// The port's transport protocol.
    pub protocol: PortProtocol,
    /// The service's name.
    pub service: String,
    /// The container's name.
    pub container: String,
}

/// A network and its endpoints on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NetworkView {
    /// The network's id.
    pub id: NetworkId,
    /// The network's name.
    pub name: String,
    /// The stored definition, for a local network.
    pub definition: Option<NetworkDefinition>,
    /// Whether this is the ingress network, which carries the routing mesh.
    pub ingress: bool,
    /// The network's endpoints on this host.
    pub endpoints: Vec<EndpointView>,
}

/// An endpoint in a [`NetworkView`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EndpointView {
    /// Container id, `ingress-sbox`, or `lb-NETWORK`.
    pub sandbox: String,
    /// The container's name; `ingress-endpoint` or `NETWORK-endpoint` for load balancers.
    pub name: String,
    /// The endpoint's MAC address.
    pub mac: MacAddress,
    /// The endpoint's IPv4 address, if any, with the subnet's prefix length.
    pub address: Option<Ipv4Net>,
    /// The endpoint's IPv6 address, if any.
    pub ipv6_address: Option<Ipv6Net>,
}

/// A host problem that blocks traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Finding {
    /// A description of the problem.
    pub problem: String,
    /// How to fix the problem.
    pub remedy: String,
    /// Whether the problem has been repaired.
    pub repaired: bool,
    /// The address of the unresponsive node, if that is the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_node: Option<Ipv4Addr>,
}

impl Finding {
    /// Creates a finding from a problem and its remedy.
    pub fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { problem: problem.into(), remedy: remedy.into(), ..Self::default() }
    }
}
