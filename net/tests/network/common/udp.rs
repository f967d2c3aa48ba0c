//! Test helpers: UDP senders with a fixed source port, and servers that reply to them.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use skep_net::in_namespace;

/// How often a sender tries: conntrack entries are flushed concurrently with the change that makes them stale.
const TRIES: usize = 100;

pub(crate) fn socket(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    socket
}

pub(crate) fn socket_in(namespace: &Path, port: u16) -> UdpSocket {
    in_namespace(namespace, || socket(port)).unwrap()
}

/// A connected socket, which accepts replies only from its target.
pub(crate) fn sender(to: impl Into<IpAddr>, port: u16) -> UdpSocket {
    let sender = socket(0);
    sender.connect((to.into(), port)).unwrap();
    sender
}

/// Whether the server receives a new datagram, and the sender its reply.
pub(crate) fn echoes(sender: &UdpSocket, server: &UdpSocket) -> bool {
    let payload = format!("{:?}", std::time::Instant::now());
    let receive = |socket: &UdpSocket| loop {
        let mut buffer = [0; 128];
        let (length, from) = socket.recv_from(&mut buffer).ok()?;
        if buffer[..length] == *payload.as_bytes() {
            return Some(from);
        }
    };
    // Try twice: the first send may report that an earlier datagram was refused.
    (0..2).any(|_| sender.send(payload.as_bytes()).is_ok())
        && receive(server)
            .is_some_and(|from| server.send_to(payload.as_bytes(), from).is_ok() && receive(sender).is_some())
}

pub(crate) fn soon_echoes(sender: &UdpSocket, server: &UdpSocket) -> bool {
    (0..TRIES).any(|_| echoes(sender, server))
}
