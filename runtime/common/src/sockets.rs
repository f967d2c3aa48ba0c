//! Who listens and who is connected in a network namespace, as /proc/net/tcp and its kin list it
//! (Documentation/networking/proc_net_tcp.rst).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};

use crate::PortProtocol;

/// States of linux/tcp_states.h.
const ESTABLISHED: u8 = 1;
const CLOSED: u8 = 7;
const LISTENING: u8 = 10;

/// One line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Socket {
    port: u16,
    /// Of 127.0.0.0/8, or ::1.
    on_loopback: bool,
    state: u8,
}

fn parse_line(line: &str) -> Option<Socket> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    let state = u8::from_str_radix(fields.nth(1)?, 16).ok()?;
    // Addresses are written as numbers of this machine's octet order, in words.
    let on_loopback = match address.len() {
        8 => u32::from_str_radix(address, 16).ok()?.to_ne_bytes()[0] == 127,
        _ => {
            address == "00000000000000000000000001000000"
                || address.starts_with("0000000000000000FFFF0000") && address.ends_with("7F")
        }
    };
    Some(Socket { port: u16::from_str_radix(port, 16).ok()?, on_loopback, state })
}

fn parse(text: &str) -> impl Iterator<Item = Socket> {
    text.lines().skip(1).filter_map(parse_line)
}

/// How many connections of both families there are, from /proc/net/snmp (`tcpCurrEstab` of RFC 4022).
fn established(counters: &str) -> Option<u64> {
    let mut lines = counters.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_ascii_whitespace);
    let (_, count) = lines.next()?.zip(lines.next()?).find(|(name, _)| *name == "CurrEstab")?;
    count.parse().ok()
}

/// Connections that others have made to servers where this process is; those over its loopback are its own.
pub fn served_connections(pid: i32) -> usize {
    let read = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}")).unwrap_or_default();
    // For its list the kernel goes through one table for all namespaces, ten milliseconds where that is empty.
    if established(&read("snmp")) == Some(0) {
        return 0;
    }
    let all: Vec<Socket> = ["tcp", "tcp6"].iter().flat_map(|name| parse(&read(name)).collect::<Vec<_>>()).collect();
    let listening: BTreeSet<u16> =
        all.iter().filter(|socket| socket.state == LISTENING).map(|socket| socket.port).collect();
    let is_served =
        |socket: &&Socket| socket.state == ESTABLISHED && !socket.on_loopback && listening.contains(&socket.port);
    all.iter().filter(is_served).count()
}

/// The ports at which programs on this machine take what comes from outside; none of a protocol that the kernel does not list.
pub fn listened_ports(protocol: PortProtocol) -> BTreeSet<u16> {
    let (files, taking) = match protocol {
        PortProtocol::Tcp => (["tcp", "tcp6"], LISTENING),
        PortProtocol::Udp => (["udp", "udp6"], CLOSED),
        PortProtocol::Sctp => return BTreeSet::new(),
    };
    let mut ports = BTreeSet::new();
    for file in files.iter().filter_map(|name| File::open(format!("/proc/thread-self/net/{name}")).ok()) {
        let lines = BufReader::new(file).lines().map_while(Result::ok).skip(1);
        // Of TCP, who listens comes first: a busy machine's connections are not read.
        let sockets = lines.filter_map(|line| parse_line(&line));
        let sockets = sockets.take_while(|socket| protocol != PortProtocol::Tcp || socket.state == LISTENING);
        ports.extend(sockets.filter(|socket| !socket.on_loopback && socket.state == taking).map(|socket| socket.port));
    }
    ports
}

/// Whether one of them is there.
pub fn is_listened_on(port: u16, protocol: PortProtocol) -> bool {
    listened_ports(protocol).contains(&port)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn who_listens_is_found_but_for_this_machines_own() {
        // For datagrams, too, the port is taken, so that nobody else has it, but on the loopback only.
        let (listener, _datagrams) = loop {
            let listener = TcpListener::bind("0.0.0.0:0").unwrap();
            if let Ok(datagrams) = UdpSocket::bind(("127.0.0.1", listener.local_addr().unwrap().port())) {
                break (listener, datagrams);
            }
        };
        let port = listener.local_addr().unwrap().port();
        assert!(is_listened_on(port, PortProtocol::Tcp) && !is_listened_on(port, PortProtocol::Udp));
        let own = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!is_listened_on(own.local_addr().unwrap().port(), PortProtocol::Tcp));
        let datagrams = UdpSocket::bind("[::]:0").unwrap();
        assert!(is_listened_on(datagrams.local_addr().unwrap().port(), PortProtocol::Udp));
        let _client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        assert!(established(&fs::read_to_string("/proc/self/net/snmp").unwrap()).unwrap() >= 2);
        assert_eq!(served_connections(std::process::id().cast_signed()), 0);
    }

    #[test]
    fn lines_are_read() {
        let text = "  sl  local_address rem_address   st tx_queue\n   0: 0100007F:1F90 00000000:0000 0A 00000000:0\n\
                    1: 020012AC:0050 010200C0:D431 01 0:0\nodd\n";
        let read: Vec<Socket> = parse(text).collect();
        let socket = |port, on_loopback, state| Socket { port, on_loopback, state };
        let expected = [socket(8080, true, LISTENING), socket(80, false, ESTABLISHED)];
        assert_eq!(read, expected);
    }
}
