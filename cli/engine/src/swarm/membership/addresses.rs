//! Resolves the listen and advertise addresses of a node from an IP address, `HOST:PORT` or an interface name.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::ErrorKind;
use crate::error::{Error, Result};

/// The default TCP port on which swarm managers listen.
pub const PORT: u16 = 2377;

/// An address of a network interface on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InterfaceAddress {
    /// The interface's name.
    pub interface: String,
    /// The interface's address.
    pub address: Ipv4Addr,
    /// Whether the interface is a real device, not a tunnel, bridge or similar.
    pub is_device: bool,
}

/// The IPv4 addresses of the interfaces that are up in the current network namespace.
pub(crate) fn interfaces() -> Result<Vec<InterfaceAddress>> {
    let ifaddrs = nix::ifaddrs::getifaddrs().map_err(|failure| {
        Error::new(ErrorKind::Internal, format!("cannot read the interfaces' addresses: {failure}"))
    })?;
    let mut host_addresses: Vec<InterfaceAddress> = Vec::new();
    for interface in ifaddrs.filter(|interface| interface.flags.contains(nix::net::if_::InterfaceFlags::IFF_UP)) {
        let address =
            interface.address.as_ref().and_then(|address| address.as_sockaddr_in()).map(|address| address.ip());
        if let Some(address) = address {
            // `eth0:1` is a label of an address of `eth0`.
            let is_device = interface.interface_name.split(':').next().is_some_and(skep_net::is_physical_link);
            host_addresses.push(InterfaceAddress { interface: interface.interface_name, address, is_device });
        }
    }
    Ok(host_addresses)
}

/// `HOST:PORT` from an address or interface with or without a port.
pub(crate) fn resolve_socket_address(text: &str, port: u16, host_addresses: &[InterfaceAddress]) -> Result<SocketAddr> {
    let (host, port) = split_host_port(text, port)?;
    Ok(SocketAddr::new(resolve_ip_or_interface(&host, host_addresses)?, port))
}

/// Like `resolve_socket_address`, but returns a string, with a port only if `text` has one.
pub(crate) fn resolved(text: &str, host_addresses: &[InterfaceAddress]) -> Result<String> {
    let address = resolve_socket_address(text, 0, host_addresses)?;
    Ok(if address.port() == 0 { address.ip().to_string() } else { address.to_string() })
}

/// The host and the port of `HOST[:PORT]`.
pub(super) fn split_host_port(text: &str, port: u16) -> Result<(String, u16)> {
    match text.rsplit_once(':') {
        Some((host, text_port)) if !host.contains(':') || host.ends_with(']') => {
            let port = text_port
                .parse()
                .map_err(|_| Error::bad_argument(format!("invalid port {text_port:?} in address {text:?}")))?;
            Ok((host.trim_matches(['[', ']']).to_owned(), port))
        }
        _ => Ok((text.to_owned(), port)),
    }
}

fn resolve_ip_or_interface(host: &str, host_addresses: &[InterfaceAddress]) -> Result<IpAddr> {
    if let Ok(address) = host.parse() {
        return Ok(address);
    }
    let interface_addresses: Vec<&InterfaceAddress> =
        host_addresses.iter().filter(|candidate| candidate.interface == host).collect();
    match *interface_addresses.as_slice() {
        [only_address] => Ok(only_address.address.into()),
        [] => Err(Error::bad_argument(format!(
            "{host:?} is neither an IP address nor an interface of this machine that has one"
        ))),
        [first_address, second_address, ..] => Err(Error::bad_argument(format!(
            "interface {host} has more than one IPv4 address ({} and {})",
            first_address.address, second_address.address
        ))),
    }
}

/// The address to advertise: the requested address, else the listen address, else the host's only address.
pub(crate) fn choose_advertise_address(
    requested_address: Option<&str>,
    listen_address: SocketAddr,
    host_addresses: &[InterfaceAddress],
) -> Result<SocketAddr> {
    if let Some(text) = requested_address {
        let address = resolve_socket_address(text, listen_address.port(), host_addresses)?;
        if address.ip().is_unspecified() {
            return Err(Error::bad_argument("advertise address must be a non-zero IP address"));
        }
        return Ok(address);
    }
    if !listen_address.ip().is_unspecified() {
        return Ok(listen_address);
    }
    let mut candidate_addresses: Vec<&InterfaceAddress> = host_addresses
        .iter()
        .filter(|candidate| !candidate.address.is_loopback() && !is_container_interface(&candidate.interface))
        .collect();
    // As in Docker, VPNs and VM bridges are considered only if no physical device has an address.
    let is_preferred = |candidate: &&InterfaceAddress| candidate.is_device && !candidate.address.is_link_local();
    if candidate_addresses.iter().any(is_preferred) {
        candidate_addresses.retain(is_preferred);
    }
    match *candidate_addresses.as_slice() {
        [only_candidate] => Ok(SocketAddr::new(only_candidate.address.into(), listen_address.port())),
        [] => {
            Err(Error::bad_argument("could not choose an IP address to advertise - specify one with --advertise-addr"))
        }
        [first_address, second_address, ..] if first_address.interface == second_address.interface => {
            Err(Error::bad_argument(format!(
                "could not choose an IP address to advertise since this system has multiple addresses on interface {} \
             ({} and {}) - specify one with --advertise-addr",
                first_address.interface, first_address.address, second_address.address
            )))
        }
        [first_address, second_address, ..] => Err(Error::bad_argument(format!(
            "could not choose an IP address to advertise since this system has multiple addresses on different \
             interfaces ({} on {} and {} on {}) - specify one with --advertise-addr",
            first_address.address, first_address.interface, second_address.address, second_address.interface
        ))),
    }
}

/// Whether the interface is a bridge or veth of a container engine. Such interfaces never route to other hosts.
fn is_container_interface(interface: &str) -> bool {
    ["skep", "skv", "docker", "br-", "veth", "cni", "podman"].iter().any(|prefix| interface.starts_with(prefix))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn known(addresses: &[(&str, &str)]) -> Vec<InterfaceAddress> {
        addresses
            .iter()
            .map(|(interface, address)| InterfaceAddress {
                interface: (*interface).to_owned(),
                address: address.parse().unwrap(),
                is_device: interface.starts_with("eth"),
            })
            .collect()
    }

    const ANY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), PORT);

    #[test]
    fn advertise_address_defaults_to_only_external_address() {
        let host_addresses = known(&[("lo", "127.0.0.1"), ("eth0", "10.1.0.2"), ("skep0", "172.17.0.1")]);
        assert_eq!(choose_advertise_address(None, ANY, &host_addresses).unwrap().to_string(), "10.1.0.2:2377");
        assert_eq!(choose_advertise_address(Some("eth0"), ANY, &host_addresses).unwrap().to_string(), "10.1.0.2:2377");
        assert_eq!(
            choose_advertise_address(Some("10.1.0.2:3000"), ANY, &host_addresses).unwrap().to_string(),
            "10.1.0.2:3000"
        );
        assert!(choose_advertise_address(Some("0.0.0.0"), ANY, &host_addresses).is_err());
        assert!(choose_advertise_address(Some("eth7"), ANY, &host_addresses).unwrap_err().to_string().contains("eth7"));
    }

    #[test]
    fn ambiguous_advertise_address_is_rejected() {
        let host_addresses = known(&[("eth0", "10.1.0.2"), ("eth1", "10.2.0.2")]);
        assert_eq!(
            choose_advertise_address(None, ANY, &host_addresses).unwrap_err().to_string(),
            "could not choose an IP address to advertise since this system has multiple addresses on different \
             interfaces (10.1.0.2 on eth0 and 10.2.0.2 on eth1) - specify one with --advertise-addr"
        );
        let host_addresses = known(&[("eth0", "10.1.0.2"), ("eth0", "10.1.0.3")]);
        assert!(
            choose_advertise_address(None, ANY, &host_addresses).unwrap_err().to_string().contains("on interface eth0")
        );
        assert!(choose_advertise_address(None, ANY, &[]).is_err());
        assert!(resolve_socket_address("eth0:x", PORT, &host_addresses).is_err());
    }

    #[test]
    fn advertise_address_prefers_physical_devices_to_tunnels_and_bridges() {
        let host_addresses = known(&[("wg0", "10.8.0.1"), ("eth0", "10.1.0.2"), ("virbr0", "192.168.122.1")]);
        assert_eq!(choose_advertise_address(None, ANY, &host_addresses).unwrap().to_string(), "10.1.0.2:2377");
        assert_eq!(choose_advertise_address(Some("wg0"), ANY, &host_addresses).unwrap().to_string(), "10.8.0.1:2377");
        assert_eq!(choose_advertise_address(None, ANY, &host_addresses[..1]).unwrap().to_string(), "10.8.0.1:2377");
        assert!(
            choose_advertise_address(None, ANY, &known(&[("bond0", "10.1.0.2"), ("eth2", "169.254.1.2")])).is_err()
        );
    }
}
