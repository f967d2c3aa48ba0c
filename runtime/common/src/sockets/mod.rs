//! Lists the listening and connected sockets of a network namespace, from /proc/net/tcp and related files
//! (Documentation/networking/proc_net_tcp.rst).

mod diag;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::IpAddr;
use std::path::Path;

use crate::PortProtocol;

/// TCP socket states, from `linux/tcp_states.h`.
const ESTABLISHED: u8 = 1;
const SYN_RECEIVED: u8 = 3;
const FIN_WAIT_1: u8 = 4;
const CLOSED: u8 = 7;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const LISTENING: u8 = 10;
const CLOSING: u8 = 11;

/// One line of a socket table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Socket {
    port: u16,
    /// Whether the address is in 127.0.0.0/8 or is ::1.
    on_loopback: bool,
    state: u8,
    /// Bytes written but not yet acknowledged; a FIN counts as one.
    unsent: u32,
    /// Bytes not yet read or, for a listening socket, connections not yet accepted.
    unread: u32,
}

impl Socket {
    /// Whether a client may still be waiting for data, including on a half-closed connection.
    fn is_active(&self) -> bool {
        match self.state {
            SYN_RECEIVED | ESTABLISHED | CLOSE_WAIT => true,
            FIN_WAIT_1 | LAST_ACK | CLOSING => self.unsent > 1,
            _ => false,
        }
    }
}

fn parse_socket_line(line: &str) -> Option<Socket> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    let state = u8::from_str_radix(fields.nth(1)?, 16).ok()?;
    let (unsent, unread) = fields.next()?.split_once(':')?;
    let (unsent, unread) = (u32::from_str_radix(unsent, 16).ok()?, u32::from_str_radix(unread, 16).ok()?);
    // Addresses are printed as 32-bit words in host byte order.
    let on_loopback = match address.len() {
        8 => u32::from_str_radix(address, 16).ok()?.to_ne_bytes()[0] == 127,
        _ => {
            address == "00000000000000000000000001000000"
                || address.starts_with("0000000000000000FFFF0000") && address.ends_with("7F")
        }
    };
    Some(Socket { port: u16::from_str_radix(port, 16).ok()?, on_loopback, state, unsent, unread })
}

fn parse_socket_table(text: &str) -> impl Iterator<Item = Socket> {
    text.lines().skip(1).filter_map(parse_socket_line)
}

/// Parses a table of /proc/net/sctp (net/sctp/proc.c): `eps` lists listeners and `assocs` associations. A terminated
/// association stays listed until its server accepts it, in the state `SCTP_STATE_CLOSED`.
fn parse_sctp_table(text: &str, state: u8) -> Vec<Socket> {
    let column_index = |name| text.lines().next()?.split_ascii_whitespace().position(|title| title == name);
    let parse_row = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let addresses = fields.get(column_index("LADDRS")?..)?.iter().map(|address| address.trim_start_matches('*'));
        let primary_address = fields.iter().rev().find_map(|field| field.strip_prefix('*'));
        let is_loopback = |address: &str| address.parse().is_ok_and(|address: IpAddr| address.is_loopback());
        let on_loopback = primary_address.map_or_else(|| addresses.clone().all(is_loopback), is_loopback);
        let state = if column_index("ST").is_some_and(|state_column| fields.get(state_column) == Some(&"0")) {
            CLOSED
        } else {
            state
        };
        Some(Socket {
            port: fields.get(column_index("LPORT")?)?.parse().ok()?,
            on_loopback,
            state,
            unsent: 0,
            unread: 0,
        })
    };
    text.lines().skip(1).filter_map(parse_row).collect()
}

/// Whether the kernel currently supports SCTP, which is usually a module.
pub fn has_sctp() -> bool {
    Path::new("/proc/thread-self/net/sctp").exists()
}

/// A TCP counter of RFC 4022 from `/proc/net/snmp`, for IPv4 and IPv6 together.
fn parse_tcp_counter(counters: &str, wanted: &str) -> Option<u64> {
    let mut lines = counters.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_ascii_whitespace);
    let (_, count) = lines.next()?.zip(lines.next()?).find(|(name, _)| *name == wanted)?;
    count.parse().ok()
}

/// The TCP segments that the network namespace of process `pid` has received, and the resets that it has sent. It is cheap to read.
pub fn segments_and_resets(pid: i32) -> (u64, u64) {
    let counters = fs::read_to_string(format!("/proc/{pid}/net/snmp")).unwrap_or_default();
    ["InSegs", "OutRsts"].map(|name| parse_tcp_counter(&counters, name).unwrap_or(0)).into()
}

/// The number of inbound connections in the network namespace of process `pid`, excluding loopback ones.
pub fn inbound_connection_count(pid: i32) -> usize {
    let read_table = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}")).unwrap_or_default();
    let sctp_sockets = [("sctp/eps", LISTENING), ("sctp/assocs", ESTABLISHED)]
        .map(|(name, state)| parse_sctp_table(&read_table(name), state));
    let sctp_connections = count_inbound_connections(&sctp_sockets.concat());
    if parse_tcp_counter(&read_table("snmp"), "PassiveOpens") == Some(0) {
        return sctp_connections;
    }
    let tables = tcp_tables_in_use(&pid.to_string()).into_iter().map(read_table);
    let sockets = Vec::from_iter(tables.flat_map(|table| Vec::from_iter(parse_socket_table(&table))));
    sctp_connections + count_inbound_connections(&sockets)
}

/// The TCP tables that have a socket in the network namespace of `process`. To list one, the kernel scans the connections of all
/// namespaces, which takes milliseconds even if there are none.
fn tcp_tables_in_use(process: &str) -> Vec<&'static str> {
    let is_empty = |name: &str, line: &str| {
        fs::read_to_string(format!("/proc/{process}/net/{name}")).is_ok_and(|counts| counts.contains(line))
    };
    let tables = [("tcp", is_empty("sockstat", "TCP: inuse 0 ")), ("tcp6", is_empty("sockstat6", "TCP6: inuse 0\n"))];
    tables.into_iter().filter(|(_, is_empty)| !is_empty).map(|(name, _)| name).collect()
}

fn count_inbound_connections(sockets: &[Socket]) -> usize {
    let listening_ports: BTreeSet<u16> =
        sockets.iter().filter(|socket| socket.state == LISTENING).map(|socket| socket.port).collect();
    let is_inbound =
        |socket: &&Socket| socket.is_active() && !socket.on_loopback && listening_ports.contains(&socket.port);
    sockets.iter().filter(is_inbound).count()
}

/// The ports on which host processes accept external traffic; none for a protocol that the kernel does not list.
pub fn listened_ports(protocol: PortProtocol) -> BTreeSet<u16> {
    own_listening_sockets(protocol).iter().filter(|socket| !socket.on_loopback).map(|socket| socket.port).collect()
}

/// The TCP ports that accept external traffic in this thread's network namespace, each with the number of connections that wait to be
/// accepted.
pub fn accept_queues() -> BTreeMap<u16, u32> {
    let mut queues = BTreeMap::new();
    for socket in own_listening_sockets(PortProtocol::Tcp).iter().filter(|it| !it.on_loopback) {
        *queues.entry(socket.port).or_default() += socket.unread;
    }
    queues
}

fn own_listening_sockets(protocol: PortProtocol) -> Vec<Socket> {
    let from_netlink = (protocol == PortProtocol::Tcp).then(diag::tcp_listeners).flatten();
    from_netlink.unwrap_or_else(|| read_listening_sockets(protocol))
}

fn read_listening_sockets(protocol: PortProtocol) -> Vec<Socket> {
    let (files, listen_state) = match protocol {
        PortProtocol::Tcp => (tcp_tables_in_use("thread-self"), LISTENING),
        PortProtocol::Udp => (vec!["udp", "udp6"], CLOSED),
        PortProtocol::Sctp => {
            return parse_sctp_table(
                &fs::read_to_string("/proc/thread-self/net/sctp/eps").unwrap_or_default(),
                LISTENING,
            );
        }
    };
    let mut listeners = Vec::new();
    for file in files.iter().filter_map(|name| File::open(format!("/proc/thread-self/net/{name}")).ok()) {
        let lines = BufReader::new(file).lines().map_while(Result::ok).skip(1);
        // `/proc/net/tcp` lists listening sockets first, so stop at the first socket in another state. This avoids reading all the
        // connections of a busy host.
        let sockets = lines.filter_map(|line| parse_socket_line(&line));
        let sockets = sockets.take_while(|socket| protocol != PortProtocol::Tcp || socket.state == LISTENING);
        listeners.extend(sockets.filter(|socket| socket.state == listen_state));
    }
    listeners
}

/// Whether a socket listens on the port; with `on_loopback`, loopback-only listeners count too.
pub fn is_listened_on(port: u16, protocol: PortProtocol, on_loopback: bool) -> bool {
    own_listening_sockets(protocol).iter().any(|socket| socket.port == port && (on_loopback || !socket.on_loopback))
}

/// Moves this thread into a network namespace that has only a loopback interface. Does nothing if it may not create one.
///
/// # Errors
/// The interface cannot be brought up.
pub fn isolate_thread() -> std::io::Result<()> {
    use std::os::fd::AsRawFd;

    use nix::libc::{IFF_UP, NLM_F_REQUEST, RTM_SETLINK};
    use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, send, socket};

    if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
        return Ok(());
    }
    let netlink = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    // `struct nlmsghdr`, and `struct ifinfomsg` for the interface with the index 1.
    let header =
        [&32_u32.to_ne_bytes()[..], &RTM_SETLINK.to_ne_bytes(), &(NLM_F_REQUEST as u16).to_ne_bytes(), &[0; 8]];
    let link = [0, 1, IFF_UP, IFF_UP].map(i32::to_ne_bytes);
    Ok(send(netlink.as_raw_fd(), &[header.concat(), link.concat()].concat(), MsgFlags::empty()).map(drop)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn listening_port_detection_can_exclude_loopback_sockets() {
        // Bind the same UDP port too, on loopback only, so that no other process has it.
        let (listener, _datagrams) = loop {
            let listener = TcpListener::bind("0.0.0.0:0").unwrap();
            if let Ok(datagrams) = UdpSocket::bind(("127.0.0.1", listener.local_addr().unwrap().port())) {
                break (listener, datagrams);
            }
        };
        let port = listener.local_addr().unwrap().port();
        assert!(is_listened_on(port, PortProtocol::Tcp, false) && !is_listened_on(port, PortProtocol::Udp, false));
        assert!(is_listened_on(port, PortProtocol::Udp, true));
        let loopback = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!is_listened_on(loopback.local_addr().unwrap().port(), PortProtocol::Tcp, false));
        let datagrams = UdpSocket::bind("[::]:0").unwrap();
        assert!(is_listened_on(datagrams.local_addr().unwrap().port(), PortProtocol::Udp, false));
        let over_ipv6 = TcpListener::bind("[::]:0").unwrap();
        assert!(is_listened_on(over_ipv6.local_addr().unwrap().port(), PortProtocol::Tcp, false));
        let _client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let _accepted = listener.accept().unwrap();
        assert!(parse_tcp_counter(&fs::read_to_string("/proc/self/net/snmp").unwrap(), "PassiveOpens").unwrap() >= 1);
        assert_eq!(inbound_connection_count(std::process::id().cast_signed()), 0);
    }

    #[test]
    fn proc_net_tcp_lines_are_parsed() {
        let text = "  sl  local_address rem_address   st tx_queue\n   0: 0100007F:1F90 00000000:0000 0A 00000000:0\n\
                    1: 020012AC:0050 010200C0:D431 01 0:0\nodd\n";
        let read: Vec<Socket> = parse_socket_table(text).collect();
        let socket = |port, on_loopback, state| Socket { port, on_loopback, state, unsent: 0, unread: 0 };
        let expected = [socket(8080, true, LISTENING), socket(80, false, ESTABLISHED)];
        assert_eq!(read, expected);
    }

    #[test]
    fn count_inbound_connections_includes_closing_sockets_only_with_unacked_data() {
        let listener = "0: 00000000:0050 00000000:0000 0A 00000000:00000000";
        for (state, unsent, count) in
            [("01", 0, 1), ("08", 0, 1), ("04", 0x5000, 1), ("04", 1, 0), ("05", 0, 0), ("06", 0, 0)]
        {
            let text = format!("sl\n{listener}\n1: 020012AC:0050 010200C0:D431 {state} {unsent:08X}:00000000\n");
            assert_eq!(
                count_inbound_connections(&parse_socket_table(&text).collect::<Vec<_>>()),
                count,
                "{state}, {unsent}"
            );
        }
    }
}
