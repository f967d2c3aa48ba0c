//! The incoming traffic that a member of a swarm needs.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use nix::sys::socket::SockaddrStorage;
use serde::{Deserialize, Serialize};
use skep_net::Net;

use super::rules::Port;
use crate::ErrorKind;
use crate::error::{Error, Result};

/// Stands for a host on the internet (RFC 5737). Nothing is sent to it.
pub(crate) const UNKNOWN_PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254));

/// This node's addresses and ports, and its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub data_path: IpAddr,
    pub manager: Option<SocketAddr>,
    pub node_port: u16,
    pub control_peers: BTreeSet<IpAddr>,
    /// The VXLAN port and peers; `None` until the node has received the swarm's network tables.
    pub tunnels: Option<Tunnels>,
    /// The HTTP proxy's ports; `None` until the node knows them.
    #[serde(default)]
    pub proxy_ports: Option<Vec<u16>>,
    /// Whether all peer nodes are known, so that the firewall rules for other addresses may be removed.
    pub is_complete: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tunnels {
    pub port: u16,
    pub peers: BTreeSet<IpAddr>,
}

/// Traffic to one port from one node, one subnet or anyone.
#[derive(Debug, Clone)]
pub(super) struct Flow {
    pub port: Port,
    pub source: IpNet,
    pub destination: IpAddr,
    pub interface: String,
    /// Whether the swarm fails if the firewall blocks this traffic. It is false for traffic from nodes that may join later, and for
    /// addresses that a peer may never use for this port.
    pub is_required: bool,
}

impl Flow {
    pub(super) fn is_from_anyone(&self) -> bool {
        self.source.prefix_len() == 0
    }

    pub(super) fn is_from_one_node(&self) -> bool {
        self.source.prefix_len() == self.source.max_prefix_len()
    }
}

/// An address of this host.
#[derive(Debug, Clone)]
pub(super) struct LocalAddress {
    pub interface: String,
    pub address: IpNet,
}

impl LocalAddress {
    fn flow(&self, port: Port, source: IpNet, is_required: bool) -> Flow {
        Flow { port, source, destination: self.address.addr(), interface: self.interface.clone(), is_required }
    }

    fn private_subnet(&self) -> Option<IpNet> {
        let subnet = self.address.trunc();
        let is_private = |address| match address {
            IpAddr::V4(address) => address.is_private(),
            IpAddr::V6(address) => address.is_unique_local(),
        };
        let has_multiple_addresses = subnet.prefix_len() < subnet.max_prefix_len();
        (has_multiple_addresses && is_private(subnet.network()) && is_private(subnet.broadcast())).then_some(subnet)
    }
}

/// The subnet that contains all addresses of the same IP family as `family`.
pub(super) fn anyone(family: IpAddr) -> IpNet {
    if family.is_ipv4() { Ipv4Net::default().into() } else { Ipv6Net::default().into() }
}

impl Member {
    pub(super) fn flows_on_host(&self) -> Result<Vec<Flow>> {
        self.flows(&list_local_addresses()?, Net::find_route_link)
    }

    /// Lists the incoming flows that this node needs. Flows from a subnet or from any source come first, because their rules make the rules
    /// for single nodes unnecessary.
    pub(super) fn flows(
        &self,
        local: &[LocalAddress],
        route_interface: impl Fn(IpAddr) -> Option<String>,
    ) -> Result<Vec<Flow>> {
        if self.data_path.is_loopback() {
            return Ok(Vec::new());
        }
        let find_local_address = |ip: IpAddr| {
            let missing_address_error =
                || Error::new(ErrorKind::Unavailable, format!("no interface has this node's address {ip}"));
            local.iter().find(|local| local.address.addr() == ip).ok_or_else(missing_address_error)
        };
        let data_path_address = find_local_address(self.data_path)?;
        let mut ports = vec![(Port::Tcp(self.node_port), data_path_address)];
        ports.extend(
            self.tunnels
                .iter()
                .flat_map(|tunnels| [(Port::Udp(tunnels.port), data_path_address), (Port::Esp, data_path_address)]),
        );
        let tunnel_peers = self.tunnels.as_ref().map(|tunnels| tunnels.peers.clone()).unwrap_or_default();
        let mut peers = &self.control_peers | &tunnel_peers;
        peers.retain(|peer| !peer.is_loopback() && !peer.is_unspecified() && find_local_address(*peer).is_err());
        let mut flows = Vec::new();
        if let Some(manager) = self.manager {
            let (port, local) = (Port::Tcp(manager.port()), find_local_address(manager.ip())?);
            flows.push(local.flow(port, anyone(manager.ip()), peers.is_empty()));
            ports.push((port, local));
        }
        let subnet_flow =
            |(port, local): &(Port, &LocalAddress)| Some(local.flow(*port, local.private_subnet()?, false));
        flows.extend(ports.iter().filter_map(subnet_flow));
        for peer in peers {
            let on_link_port = ports.iter().find(|(_, local)| local.address.contains(&peer));
            let Some(interface) =
                on_link_port.map(|(_, local)| local.interface.clone()).or_else(|| route_interface(peer))
            else {
                continue;
            };
            for (port, local) in ports.iter().filter(|(_, local)| local.address.addr().is_ipv4() == peer.is_ipv4()) {
                let has_tunnel = tunnel_peers.contains(&peer);
                let is_tcp_on_interface = matches!(port, Port::Tcp(_)) && interface == local.interface;
                let is_traffic_required =
                    if local.address == data_path_address.address { has_tunnel } else { is_tcp_on_interface };
                if is_traffic_required || is_tcp_on_interface {
                    flows.push(Flow {
                        interface: interface.clone(),
                        ..local.flow(*port, peer.into(), is_traffic_required)
                    });
                }
            }
        }
        Ok(flows)
    }
}

/// The traffic from anyone to the proxy's ports, on the interfaces of the default route and of the data path.
pub(super) fn proxy_flows(member: &Member) -> Result<Vec<Flow>> {
    let local = list_local_addresses()?;
    let data_path = local.iter().find(|it| it.address.addr() == member.data_path).map(|it| it.interface.clone());
    let interfaces = [Net::find_route_link(UNKNOWN_PEER), data_path];
    let is_reachable = |it: &&LocalAddress| match it.address.addr() {
        IpAddr::V6(address) if address.is_unicast_link_local() => false,
        address => !address.is_loopback() && interfaces.iter().flatten().any(|name| *name == it.interface),
    };
    let flows = member.proxy_ports.iter().flatten().flat_map(|port| {
        local.iter().filter(is_reachable).map(|it| it.flow(Port::Tcp(*port), anyone(it.address.addr()), false))
    });
    Ok(flows.collect())
}

fn list_local_addresses() -> Result<Vec<LocalAddress>> {
    let to_ip_addr = |address: SockaddrStorage| match address.as_sockaddr_in() {
        Some(address) => Some(IpAddr::from(address.ip())),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    };
    let to_error = |error| Error::new(ErrorKind::Internal, format!("cannot read the interfaces' addresses: {error}"));
    let addresses = nix::ifaddrs::getifaddrs().map_err(to_error)?.filter_map(|ifaddr| {
        // `eth0:1` is a label of an address of `eth0`.
        let interface = ifaddr.interface_name.split(':').next()?.to_owned();
        Some(LocalAddress {
            interface,
            address: IpNet::with_netmask(to_ip_addr(ifaddr.address?)?, to_ip_addr(ifaddr.netmask?)?).ok()?,
        })
    });
    Ok(addresses.collect())
}
