//! Neighbours and bridge forwarding entries (linux/neighbour.h), through rtnetlink.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage as Packet;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourHeader, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::RouteType;

use super::route::{RouteSocket, address_family};
use crate::model::Family;

/// NUD_NOARP and NUD_PERMANENT together, as static forwarding entries have them.
const STATIC_FORWARDING: u16 = 0x40 | 0x80;

/// The permanent neighbours of a link in one family: address and MAC address.
pub(crate) fn list_permanent_neighbours(
    socket: &RouteSocket,
    family: Family,
    index: u32,
) -> io::Result<Vec<(IpAddr, [u8; 6])>> {
    list_permanent_neighbour_entries(socket, address_family(family), index)
}

/// The permanent forwarding entries of a VXLAN link: MAC address and remote node.
pub(crate) fn vxlan_fdb_entries(socket: &RouteSocket, index: u32) -> io::Result<Vec<([u8; 6], Ipv4Addr)>> {
    let entries = list_permanent_neighbour_entries(socket, AddressFamily::Bridge, index)?.into_iter();
    Ok(entries
        .filter_map(
            |(remote_ip, mac)| if let IpAddr::V4(remote_ip) = remote_ip { Some((mac, remote_ip)) } else { None },
        )
        .collect())
}

fn list_permanent_neighbour_entries(
    socket: &RouteSocket,
    family: AddressFamily,
    link: u32,
) -> io::Result<Vec<(IpAddr, [u8; 6])>> {
    let parse_neighbour = |packet| {
        let Packet::NewNeighbour(message) = packet else { return None };
        let permanent_state = u16::from(NeighbourState::Permanent);
        if message.header.ifindex != link || u16::from(message.header.state) & permanent_state == 0 {
            return None;
        }
        let (mut address, mut mac) = (None, None);
        for attribute in message.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(destination_ip)) => {
                    address = Some(destination_ip.into())
                }
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(destination_ip)) => {
                    address = Some(destination_ip.into())
                }
                // In FDB entries, the address family does not indicate the type of the destination.
                NeighbourAttribute::Destination(NeighbourAddress::Other(octets)) => {
                    address = <[u8; 4]>::try_from(octets).ok().map(IpAddr::from);
                }
                // The kernel reports an entry's VNI or port only if it differs from the VXLAN link's, so skep did not create this entry.
                NeighbourAttribute::Vni(_) | NeighbourAttribute::Port(_) => return None,
                NeighbourAttribute::LinkLayerAddress(octets) => mac = octets.try_into().ok(),
                _ => {}
            }
        }
        Some((address?, mac?))
    };
    let mut request = NeighbourMessage::default();
    request.header.family = family;
    socket.dump_objects(&Packet::GetNeighbour(request), parse_neighbour)
}

/// Sets a permanent neighbour, or removes it.
pub(crate) fn set_or_remove_neighbour(
    socket: &RouteSocket,
    should_set: bool,
    index: u32,
    address: IpAddr,
    mac: [u8; 6],
) -> io::Result<()> {
    let header = NeighbourHeader {
        family: address_family(Family::from_address(address)),
        ifindex: index,
        state: NeighbourState::Permanent,
        flags: NeighbourFlags::empty(),
        kind: RouteType::Unspec,
    };
    change_neighbour_table_entry(socket, should_set, header, address, mac)
}

/// Sets a VXLAN link's forwarding entry, or removes it.
pub(crate) fn set_or_remove_fdb_entry(
    socket: &RouteSocket,
    should_set: bool,
    index: u32,
    mac: [u8; 6],
    node: Ipv4Addr,
) -> io::Result<()> {
    let header = NeighbourHeader {
        family: AddressFamily::Bridge,
        ifindex: index,
        state: NeighbourState::Other(STATIC_FORWARDING),
        flags: NeighbourFlags::Own,
        kind: RouteType::Unspec,
    };
    change_neighbour_table_entry(socket, should_set, header, node.into(), mac)
}

/// A static or permanent entry of a bridge's forwarding database (FDB).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StaticFdbEntry {
    pub(crate) bridge: u32,
    /// The entry's target: a port, or the bridge itself.
    pub(crate) link: u32,
    pub(crate) mac: [u8; 6],
}

/// The static FDB entries of all bridges in the namespace, deduplicated across VLANs. Includes the links' own
/// addresses.
pub(crate) fn static_fdb_entries(socket: &RouteSocket) -> io::Result<BTreeSet<StaticFdbEntry>> {
    let parse_fdb_entry = |packet| {
        let Packet::NewNeighbour(message) = packet else { return None };
        let (mut bridge, mut mac) = (None, None);
        for attribute in message.attributes {
            match attribute {
                NeighbourAttribute::Controller(index) => bridge = Some(index),
                NeighbourAttribute::LinkLayerAddress(octets) => mac = octets.try_into().ok(),
                _ => {}
            }
        }
        let is_static = u16::from(message.header.state) & STATIC_FORWARDING != 0;
        is_static.then_some(StaticFdbEntry { bridge: bridge?, link: message.header.ifindex, mac: mac? })
    };
    let mut request = NeighbourMessage::default();
    request.header.family = AddressFamily::Bridge;
    socket.dump_objects(&Packet::GetNeighbour(request), parse_fdb_entry).map(BTreeSet::from_iter)
}

/// Deletes a MAC address's FDB entry on a bridge port.
pub(crate) fn delete_port_fdb_entry(socket: &RouteSocket, port: u32, mac: [u8; 6]) -> io::Result<()> {
    delete_fdb_entry(socket, port, NeighbourFlags::Controller, mac)
}

/// Deletes a MAC address's FDB entry on the bridge itself.
pub(crate) fn delete_bridge_fdb_entry(socket: &RouteSocket, bridge: u32, mac: [u8; 6]) -> io::Result<()> {
    delete_fdb_entry(socket, bridge, NeighbourFlags::Own, mac)
}

fn delete_fdb_entry(socket: &RouteSocket, link_index: u32, owner_flag: NeighbourFlags, mac: [u8; 6]) -> io::Result<()> {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link_index;
    message.header.flags = owner_flag;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
    match socket.execute_request(socket.handle.neighbours().del(message).execute()) {
        Err(failure) if failure.raw_os_error() == Some(nix::libc::ENOENT) => Ok(()),
        delete_result => delete_result,
    }
}

fn change_neighbour_table_entry(
    socket: &RouteSocket,
    should_set: bool,
    header: NeighbourHeader,
    address: IpAddr,
    mac: [u8; 6],
) -> io::Result<()> {
    let destination = match address {
        IpAddr::V4(address) => NeighbourAddress::Inet(address),
        IpAddr::V6(address) => NeighbourAddress::Inet6(address),
    };
    let attributes =
        vec![NeighbourAttribute::Destination(destination), NeighbourAttribute::LinkLayerAddress(mac.to_vec())];
    let neighbours = socket.handle.neighbours();
    if should_set {
        let mut request = neighbours.add(header.ifindex, address).replace();
        let message = request.message_mut();
        message.header = header;
        message.attributes = attributes;
        socket.execute_request(request.execute())
    } else {
        let mut message = NeighbourMessage::default();
        message.header = header;
        message.attributes = attributes;
        socket.execute_request(neighbours.del(message).execute())
    }
}
