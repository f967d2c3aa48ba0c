//! Test helpers: UDP senders with a fixed source port, and servers that reply to them.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use skep_net::in_namespace;

/// So often a sender tries: connections are forgotten beside the change that makes them stale.
const TRIES: usize = 100;

pub(crate) fn socket(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    socket
}

pub(crate) fn socket_in(namespace: &Path, port: u16) -> UdpSocket {
    in_namespace(namespace, || socket(port)).unwrap()
}

/// One that takes answers from nobody else.
pub(crate) fn sender(to: impl Into<IpAddr>, port: u16) -> UdpSocket {
    let sender = socket(0);
    sender.connect((to.into(), port)).unwrap();
    sender
}

/// Whether the server hears one more datagram, and the sender its answer.
pub(crate) fn echoes(sender: &UdpSocket, server: &UdpSocket) -> bool {
    let said = format!("{:?}", std::time::Instant::now());
    let hear = |socket: &UdpSocket| loop {
        let mut heard = [0; 128];
        let (length, from) = socket.recv_from(&mut heard).ok()?;
        if heard[..length] == *said.as_bytes() {
            return Some(from);
        }
    };
    // The refusal of an earlier one is told here.
    (0..2).any(|_| sender.send(said.as_bytes()).is_ok())
        && hear(server).is_some_and(|from| server.send_to(said.as_bytes(), from).is_ok() && hear(sender).is_some())
}

pub(crate) fn soon_echoes(sender: &UdpSocket, server: &UdpSocket) -> bool {
    (0..TRIES).any(|_| echoes(sender, server))
}
