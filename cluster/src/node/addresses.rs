//! Detects whether the host still has the addresses at which other nodes reach this node, and which addresses have replaced them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use skep_cluster_transport::{address_towards, join_host_port};

use super::setup::Addresses;
use super::state::{LocalAddressFlags, State};

/// Destination for finding the host's outbound address when no other manager is known (RFC 5737: unassigned, and
/// nothing is sent).
const ROUTE_PROBE_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
/// Maximum number of other host addresses stored: some hosts get a new one every day.
const OTHER_ADDRESSES_MAX: usize = 8;

/// How the host's addresses have changed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AddressChange {
    /// No change.
    Same,
    /// The node's swarm addresses are unchanged, but related state must be updated. The fields say which swarm addresses are assigned to
    /// this host, and which other source addresses the host has used.
    Seen(LocalAddressFlags, Vec<IpAddr>),
    /// The host has moved to new addresses.
    Moved(Addresses),
    /// The host no longer has this swarm address and has no new address to replace it. The route to the other nodes now uses an address
    /// that the host already had, for example because a VPN is down.
    Lost(IpAddr),
}

impl AddressChange {
    /// The error that only the host's administrator can fix, with the remedy; "" if there is none.
    pub(super) fn error_message(&self) -> String {
        let Self::Lost(ip) = self else { return String::new() };
        format!(
            "the machine has lost {ip}, at which other nodes reach this one, and takes no address that it had beside it: \
             bring that back, or leave the swarm and join it again (demote a manager first; on the only one, run \
             `skep swarm init --force-new-cluster --advertise-addr ADDRESS` instead)"
        )
    }
}

/// Compares the stored addresses with the host's current ones.
pub(super) fn detect_address_change(state: &State) -> AddressChange {
    let other_managers = state.managers.iter().filter(|manager| manager.addr != state.advertise_addr);
    let route_probe_addr =
        other_managers.filter_map(|manager| manager.addr.parse().ok()).next().unwrap_or(ROUTE_PROBE_ADDR);
    let outbound_ip = address_towards(route_probe_addr).ok();
    let default_route_ip = address_towards(ROUTE_PROBE_ADDR).ok();
    compare_with_host_addresses(state, is_local_address, outbound_ip, default_route_ip)
}

/// Whether the host has this address. Only `EADDRNOTAVAIL` from `bind` counts as absent.
fn is_local_address(ip: IpAddr) -> bool {
    match UdpSocket::bind((ip, 0)) {
        Err(error) => error.kind() != std::io::ErrorKind::AddrNotAvailable,
        Ok(_) => true,
    }
}

/// Returns the IP address on which this node listens for requests from other nodes, normally the data path address. If that address was
/// never assigned to the host, as behind cloud NAT, the manager listen address is used instead.
pub(super) fn node_port_address(state: &State) -> String {
    let is_behind_nat = !state.own.data_path && !state.data_path_addr.parse::<IpAddr>().is_ok_and(is_local_address);
    match state.listen_addr.parse::<SocketAddr>() {
        Ok(listen_addr) if is_behind_nat => listen_addr.ip().to_string(),
        _ => state.data_path_addr.clone(),
    }
}

/// The host's address at which traffic for `advertised_ip` arrives.
pub(super) fn address_behind_nat(advertised_ip: IpAddr, listen_ip: IpAddr) -> IpAddr {
    if is_local_address(advertised_ip) {
        advertised_ip
    } else if listen_ip.is_unspecified() {
        address_towards(SocketAddr::new(advertised_ip, ROUTE_PROBE_ADDR.port())).unwrap_or(advertised_ip)
    } else {
        listen_ip
    }
}

/// A manager's advertised address, if the host has never had it, and the local address to use instead: not every NAT
/// router supports hairpinning.
pub(super) fn hairpin_nat_bypass_address(state: &State) -> Option<(SocketAddr, SocketAddr)> {
    let advertise_addr: SocketAddr = state.advertise_addr.parse().ok()?;
    let mut listen_addr: SocketAddr = state.listen_addr.parse().ok()?;
    if listen_addr.ip().is_unspecified() {
        let loopback =
            if listen_addr.is_ipv4() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { IpAddr::V6(Ipv6Addr::LOCALHOST) };
        listen_addr.set_ip(loopback);
    }
    (!state.own.advertise && !is_local_address(advertise_addr.ip())).then_some((advertise_addr, listen_addr))
}

/// `outbound_ip` is the host's current source address towards other nodes. `default_route_ip` is the source address of its default route.
fn compare_with_host_addresses(
    state: &State,
    is_local: impl Fn(IpAddr) -> bool,
    outbound_ip: Option<IpAddr>,
    default_route_ip: Option<IpAddr>,
) -> AddressChange {
    let (Ok(advertise_addr), Ok(data_path_ip)) =
        (state.advertise_addr.parse::<SocketAddr>(), state.data_path_addr.parse())
    else {
        return AddressChange::Same;
    };
    let present_addresses =
        LocalAddressFlags { advertise: is_local(advertise_addr.ip()), data_path: is_local(data_path_ip) };
    let lost_addresses = LocalAddressFlags {
        advertise: state.own.advertise && !present_addresses.advertise,
        data_path: state.own.data_path && !present_addresses.data_path,
    };
    if !lost_addresses.advertise && !lost_addresses.data_path {
        let local_flags = LocalAddressFlags {
            advertise: state.own.advertise || present_addresses.advertise,
            data_path: state.own.data_path || present_addresses.data_path,
        };
        let mut other_addresses = state.beside.clone();
        for ip in outbound_ip.into_iter().chain(default_route_ip) {
            if !other_addresses.contains(&ip) {
                other_addresses.insert(0, ip);
            }
        }
        other_addresses.truncate(OTHER_ADDRESSES_MAX);
        return if local_flags == state.own && other_addresses == state.beside {
            AddressChange::Same
        } else {
            AddressChange::Seen(local_flags, other_addresses)
        };
    }
    // A host without an outbound route has no address yet, so there is no new address to switch to.
    let Some(outbound_ip) = outbound_ip.filter(|ip| !ip.is_unspecified() && is_local(*ip)) else {
        return AddressChange::Same;
    };
    // Do not switch to an address that the host already had, because this indicates that a private link or VPN is down or not up yet.
    // Moving to the public link would disconnect the node or expose swarm traffic.
    if state.beside.contains(&outbound_ip) {
        return AddressChange::Lost(if lost_addresses.advertise { advertise_addr.ip() } else { data_path_ip });
    }
    let listen_addr = match state.listen_addr.parse::<SocketAddr>() {
        Ok(listen_addr) if !is_local(listen_addr.ip()) => join_host_port(outbound_ip, listen_addr.port()),
        _ => state.listen_addr.clone(),
    };
    let advertise_addr = if lost_addresses.advertise {
        join_host_port(outbound_ip, advertise_addr.port())
    } else {
        advertise_addr.to_string()
    };
    // VXLAN between the nodes is IPv4.
    let data_path_ip = if lost_addresses.data_path && outbound_ip.is_ipv4() { outbound_ip } else { data_path_ip };
    AddressChange::Moved(Addresses {
        listen: listen_addr,
        advertise: advertise_addr,
        data_path: data_path_ip.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(local_flags: LocalAddressFlags) -> State {
        let text = r#"{"version": 1, "node_id": "n", "cluster_id": "c", "listen_addr": "0.0.0.0:2377",
            "advertise_addr": "10.0.0.5:2377", "data_path_addr": "10.0.0.5", "managers": []}"#;
        State { own: local_flags, ..serde_json::from_str(text).unwrap() }
    }

    #[test]
    fn advertise_address_is_replaced_only_if_host_had_it_and_lost_it() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let host_with = |local: &'static [&str]| {
            move |address: IpAddr| address.is_unspecified() || local.contains(&&*address.to_string())
        };
        let both = LocalAddressFlags { advertise: true, data_path: true };
        let outward = Some(ip("10.0.0.6"));
        let (old, public) = (ip("10.0.0.5"), ip("203.0.113.5"));
        let first = compare_with_host_addresses(
            &state(LocalAddressFlags::default()),
            host_with(&["10.0.0.5"]),
            Some(old),
            Some(public),
        );
        assert_eq!(first, AddressChange::Seen(both, vec![public, old]));
        let state = |local| State { beside: vec![public, old], ..state(local) };
        assert_eq!(
            compare_with_host_addresses(&state(both), host_with(&["10.0.0.5"]), Some(old), None),
            AddressChange::Same
        );
        // The advertised address was never local, for example behind NAT.
        let translated = compare_with_host_addresses(
            &state(LocalAddressFlags::default()),
            host_with(&["10.0.0.6"]),
            outward,
            outward,
        );
        assert_eq!(translated, AddressChange::Seen(LocalAddressFlags::default(), vec![ip("10.0.0.6"), public, old]));
        assert_eq!(compare_with_host_addresses(&state(both), host_with(&[]), None, None), AddressChange::Same);
        let moved = |advertise: &str, data_path: &str| {
            let (listen, advertise, data_path) = ("0.0.0.0:2377".into(), advertise.into(), data_path.into());
            AddressChange::Moved(Addresses { listen, advertise, data_path })
        };
        assert_eq!(
            compare_with_host_addresses(&state(both), host_with(&["10.0.0.6"]), outward, None),
            moved("10.0.0.6:2377", "10.0.0.6")
        );
        let data_path = LocalAddressFlags { data_path: true, ..LocalAddressFlags::default() };
        assert_eq!(
            compare_with_host_addresses(&state(data_path), host_with(&["10.0.0.6"]), outward, None),
            moved("10.0.0.5:2377", "10.0.0.6")
        );
    }

    #[test]
    fn node_that_loses_its_address_does_not_switch_to_its_other_network() {
        let text = r#"{"version": 1, "node_id": "n", "cluster_id": "c", "listen_addr": "0.0.0.0:2377",
            "advertise_addr": "192.0.2.7:2377", "data_path_addr": "192.0.2.7", "managers": [{"addr": "127.0.0.1:2377"}],
            "own": {"advertise": true, "data_path": true}, "beside": ["127.0.0.1"]}"#;
        let found = detect_address_change(&serde_json::from_str(text).unwrap());
        assert_eq!(found, AddressChange::Lost(IpAddr::from([192, 0, 2, 7])));
        assert!(found.error_message().contains("has lost 192.0.2.7"));
    }

    #[test]
    fn node_listens_on_all_interfaces_if_data_path_address_is_behind_nat() {
        let at = |addr: &str, data_path| {
            node_port_address(&State {
                data_path_addr: addr.into(),
                ..state(LocalAddressFlags { advertise: false, data_path })
            })
        };
        assert_eq!(at("127.0.0.1", false), "127.0.0.1");
        assert_eq!(at("192.0.2.7", true), "192.0.2.7");
        assert_eq!(at("192.0.2.7", false), "0.0.0.0");
    }
}
