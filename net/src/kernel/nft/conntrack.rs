//! Deletes stale conntrack entries (linux/netfilter/nfnetlink_conntrack.h).
//!
//! Conntrack entries must be deleted after the NAT rules change, because a tracked connection keeps its original address translation.
//! Otherwise a connection to a removed backend would hang instead of being refused, and UDP packets would go to the old backend for as long
//! as the client keeps sending.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use skep_common::PortProtocol;

use crate::kernel::netlink::{Attributes, Message, NetlinkSocket};

const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const IPCTNL_MSG_CT_GET_STATS: u16 = 5;
const CTA_STATS_GLOBAL_ENTRIES: u16 = 1;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// `TCP_CONNTRACK_TIME_WAIT`, the conntrack state of a TCP connection in TIME-WAIT.
const TIME_WAIT: u8 = 7;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_REPLY_FLAGS: u16 = 2;
/// `CTA_FILTER_F_CTA_IP_SRC` of net/netfilter/nf_internals.h.
const BY_SOURCE: u32 = 1;
/// `IPS_SEEN_REPLY`, the conntrack status bit that is set once a reply packet was seen.
const SEEN_REPLY: u32 = 2;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_TUPLE_ZONE: u16 = 3;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const AF_UNSPEC: u8 = 0;
const AF_INET: u8 = 2;
const HEADER: usize = 4;

/// The fields of a conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Connection {
    pub(crate) protocol: u8,
    /// The connection's source IP address before NAT.
    pub(crate) source: IpAddr,
    /// The source after NAT.
    pub(crate) reply_destination: IpAddr,
    /// The original destination.
    pub(crate) destination: IpAddr,
    pub(crate) destination_port: u16,
    /// The destination after NAT.
    pub(crate) reply_source: IpAddr,
    pub(crate) reply_source_port: u16,
    /// Whether conntrack has seen a packet in the reply direction of this connection.
    pub(crate) has_reply: bool,
}

impl Connection {
    pub(crate) fn is_udp(&self) -> bool {
        self.protocol == PortProtocol::Udp.number()
    }

    /// Whether the destination address was translated.
    pub(crate) fn is_dnat(&self) -> bool {
        self.destination != self.reply_source
    }
}

/// Deletes the entries for which `is_stale` holds, and returns their number. If all of them have the reply source
/// `reply_source`, the kernel filters the dump (since Linux 5.8), which is much faster.
pub(crate) fn delete_stale_connections(
    socket: &NetlinkSocket,
    reply_source: Option<Ipv4Addr>,
    is_stale: impl Fn(&Connection) -> bool,
) -> io::Result<usize> {
    // Skip the conntrack dump if this namespace has no connections. A dump scans the kernel's hash table shared by all network namespaces,
    // which takes ten milliseconds even when it is empty.
    if count_tracked_connections(socket) == Some(0) {
        return Ok(0);
    }
    let mut stale_entries = Vec::new();
    // Stream the dump: a busy host tracks half a million connections.
    socket.stream_dump(
        reply_source.map_or_else(|| new_conntrack_message(IPCTNL_MSG_CT_GET, AF_UNSPEC), dump_by_reply_source),
        |payload| {
            let attributes = Attributes::after_header(payload, HEADER);
            if !is_time_wait(attributes) && parse_connection(attributes).is_some_and(|it| is_stale(&it)) {
                stale_entries.push(payload.to_vec());
            }
        },
    )?;
    let mut deleted_count = 0;
    for payload in stale_entries {
        let Some(original_tuple) = Attributes::after_header(&payload, HEADER).get(CTA_TUPLE_ORIG) else { continue };
        let mut request = new_conntrack_message(IPCTNL_MSG_CT_DELETE, payload.first().copied().unwrap_or(AF_UNSPEC));
        request.put_nested(CTA_TUPLE_ORIG, |tuple_attribute| {
            for tuple_part in original_tuple.nested() {
                if tuple_part.kind == CTA_TUPLE_ZONE {
                    tuple_attribute.put_bytes(tuple_part.kind, tuple_part.payload);
                    continue;
                }
                tuple_attribute.put_nested(tuple_part.kind, |inner| {
                    for nested_attribute in tuple_part.nested() {
                        inner.put_bytes(nested_attribute.kind, nested_attribute.payload);
                    }
                });
            }
        });
        // Ignore failures: the entry may have expired in the meantime.
        deleted_count += usize::from(socket.request_with_ack(request).is_ok());
    }
    Ok(deleted_count)
}

/// A dump request filtered by reply source. IPv4 only: many kernels invert the comparison for IPv6.
fn dump_by_reply_source(reply_source: Ipv4Addr) -> Message {
    let mut request = new_conntrack_message(IPCTNL_MSG_CT_GET, AF_INET);
    request.put_nested(CTA_TUPLE_REPLY, |tuple| {
        tuple.put_nested(CTA_TUPLE_IP, |addresses| addresses.put_bytes(CTA_IP_V4_SRC, &reply_source.octets()));
    });
    request.put_nested(CTA_FILTER, |filter| {
        filter.u32_attribute(CTA_FILTER_ORIG_FLAGS, 0);
        filter.u32_attribute(CTA_FILTER_REPLY_FLAGS, BY_SOURCE);
    });
    request
}

/// The number of connections tracked in the socket's namespace, if the kernel reports it.
fn count_tracked_connections(socket: &NetlinkSocket) -> Option<u32> {
    let reply = socket.request_single_reply(new_conntrack_message(IPCTNL_MSG_CT_GET_STATS, AF_UNSPEC)).ok()?;
    Attributes::after_header(&reply, HEADER).get(CTA_STATS_GLOBAL_ENTRIES)?.u32_be_attribute()
}

/// Creates a conntrack message. Its netfilter header starts with the address family; `AF_UNSPEC` means all.
fn new_conntrack_message(message_type: u16, family: u8) -> Message {
    Message::new(NFNL_SUBSYS_CTNETLINK << 8 | message_type, 0, &[family, 0, 0, 0])
}

/// Parses an address from a conntrack tuple; the attribute type differs per family.
fn parse_tuple_address(tuple: Attributes<'_>, ipv4: u16, ipv6: u16) -> Option<IpAddr> {
    let addresses = tuple.get(CTA_TUPLE_IP)?.nested();
    let parse_ipv6 = || Some(IpAddr::from(<[u8; 16]>::try_from(addresses.get(ipv6)?.payload).ok()?));
    addresses.get(ipv4).and_then(|address| address.ipv4()).map(IpAddr::from).or_else(parse_ipv6)
}

/// Parses a port from a conntrack tuple, if the protocol has ports.
fn parse_tuple_port(tuple: Attributes<'_>, attribute_type: u16) -> Option<u16> {
    tuple.get(CTA_TUPLE_PROTO)?.nested().get(attribute_type)?.payload.try_into().ok().map(u16::from_be_bytes)
}

/// Whether the connection is in TIME_WAIT, as nearly all of a busy server's connections are. Reusing its ports starts a new connection.
fn is_time_wait(attributes: Attributes<'_>) -> bool {
    let tcp = attributes.get(CTA_PROTOINFO).and_then(|info| info.nested().get(CTA_PROTOINFO_TCP));
    tcp.and_then(|tcp| tcp.nested().get(CTA_PROTOINFO_TCP_STATE)).is_some_and(|state| state.payload == [TIME_WAIT])
}

fn parse_connection(attributes: Attributes<'_>) -> Option<Connection> {
    let original_tuple = attributes.get(CTA_TUPLE_ORIG)?.nested();
    let reply_tuple = attributes.get(CTA_TUPLE_REPLY)?.nested();
    let protocol = original_tuple.get(CTA_TUPLE_PROTO)?.nested();
    Some(Connection {
        protocol: *protocol.get(CTA_PROTO_NUM)?.payload.first()?,
        source: parse_tuple_address(original_tuple, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
        reply_destination: parse_tuple_address(reply_tuple, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
        destination: parse_tuple_address(original_tuple, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
        destination_port: parse_tuple_port(original_tuple, CTA_PROTO_DST_PORT).unwrap_or(0),
        reply_source: parse_tuple_address(reply_tuple, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
        reply_source_port: parse_tuple_port(reply_tuple, CTA_PROTO_SRC_PORT).unwrap_or(0),
        has_reply: attributes.get(CTA_STATUS)?.u32_be_attribute()? & SEEN_REPLY != 0,
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::kernel::netlink::wire::HEADER_LENGTH;

    const ESTABLISHED: u8 = 3;

    /// A client connection to port 80 of 10.0.0.2, with replies from 10.0.0.7.
    fn connection(state: u8) -> Vec<u8> {
        let mut message = new_conntrack_message(0, AF_INET);
        for (kind, from, to) in
            [(CTA_TUPLE_ORIG, [10_u8, 0, 0, 1], [10_u8, 0, 0, 2]), (CTA_TUPLE_REPLY, [10, 0, 0, 7], [10, 0, 0, 1])]
        {
            message.put_nested(kind, |tuple| {
                tuple.put_nested(CTA_TUPLE_IP, |addresses| {
                    addresses.put_bytes(CTA_IP_V4_SRC, &from);
                    addresses.put_bytes(CTA_IP_V4_DST, &to);
                });
                tuple.put_nested(CTA_TUPLE_PROTO, |protocol| {
                    protocol.put_bytes(CTA_PROTO_NUM, &[6]);
                    protocol.put_u16_be(CTA_PROTO_SRC_PORT, 81);
                    protocol.put_u16_be(CTA_PROTO_DST_PORT, 80);
                });
            });
        }
        message.u32_be_attribute(CTA_STATUS, SEEN_REPLY);
        message.put_nested(CTA_PROTOINFO, |info| {
            info.put_nested(CTA_PROTOINFO_TCP, |tcp| tcp.put_bytes(CTA_PROTOINFO_TCP_STATE, &[state]));
        });
        message.finish(1).split_off(HEADER_LENGTH)
    }

    #[test]
    fn conntrack_entry_is_parsed_from_kernel_message() {
        let expected = Connection {
            protocol: 6,
            source: Ipv4Addr::new(10, 0, 0, 1).into(),
            reply_destination: Ipv4Addr::new(10, 0, 0, 1).into(),
            destination: Ipv4Addr::new(10, 0, 0, 2).into(),
            destination_port: 80,
            reply_source: Ipv4Addr::new(10, 0, 0, 7).into(),
            reply_source_port: 81,
            has_reply: true,
        };
        assert_eq!(parse_connection(Attributes::after_header(&connection(ESTABLISHED), HEADER)), Some(expected));
        let ended =
            [ESTABLISHED, TIME_WAIT].map(|state| is_time_wait(Attributes::after_header(&connection(state), HEADER)));
        assert_eq!(ended, [false, true]);
    }

    #[test]
    fn hostile_conntrack_entries_are_parsed_or_skipped() {
        skep_test_support::fuzz_bytes::each(&[connection(ESTABLISHED)], |payload| {
            let attributes = Attributes::after_header(payload, HEADER);
            _ = (parse_connection(attributes), is_time_wait(attributes));
        });
    }
}
