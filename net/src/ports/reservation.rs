//! Reserves published ports on the host by binding them. Packets are DNATed before they reach a socket, so another
//! program could otherwise listen there and never receive anything.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use skep_common::{PortProtocol, sockets};
use socket2::{Domain, Socket, Type};

use crate::kernel::descriptors::raise_open_file_limit;

/// A host port; 0.0.0.0 and :: mean all addresses of that family.
pub type HostPort = (IpAddr, u16, PortProtocol);

/// The number of host ports that can be reserved, with one socket each, without raising the process's open file limit.
const PORTS_WITHIN_DEFAULT_LIMIT: usize = 256;

/// Ports that no other process can bind until this is dropped.
#[derive(Debug, Default)]
pub struct HeldPorts {
    reserved: BTreeMap<HostPort, Socket>,
    /// Published ports that were found free but could not be reserved, because the open file limit was reached. They are not checked for
    /// conflicts again, since there may be thousands.
    seen: BTreeSet<HostPort>,
}

impl HeldPorts {
    /// Releases all ports not in `desired`.
    pub fn retain(&mut self, desired: &[HostPort]) {
        let desired: BTreeSet<&HostPort> = desired.iter().collect();
        self.reserved.retain(|port, _| desired.contains(port));
        self.seen.retain(|port| desired.contains(port));
    }

    /// Releases one port.
    pub fn release(&mut self, port: &HostPort) {
        self.reserved.remove(port);
        self.seen.remove(port);
    }

    /// Whether the port is reserved on any address.
    #[must_use]
    pub fn holds_port(&self, port: u16, protocol: PortProtocol) -> bool {
        self.reserved
            .keys()
            .any(|(_, reserved_port, reserved_protocol)| (*reserved_port, *reserved_protocol) == (port, protocol))
    }

    /// Reserves the `desired` ports that are free and not yet reserved. Returns those that another program has. Half of
    /// the process's descriptor limit is left for other uses.
    pub fn reserve_ports(&mut self, desired: &[HostPort]) -> Vec<HostPort> {
        let fits_default_limit = self.reserved.len() + desired.len() <= PORTS_WITHIN_DEFAULT_LIMIT;
        self.reserve_ports_up_to(
            if fits_default_limit { PORTS_WITHIN_DEFAULT_LIMIT } else { raise_open_file_limit() / 2 },
            desired,
        )
    }

    fn reserve_ports_up_to(&mut self, limit: usize, desired_ports: &[HostPort]) -> Vec<HostPort> {
        let mut ports_in_use = Vec::new();
        for port in desired_ports {
            let is_full = self.reserved.len() >= limit;
            if self.reserved.contains_key(port) || is_full && self.seen.contains(port) {
                continue;
            }
            // Bind without `SO_REUSEADDR`: with it, other sockets that also set it could still listen.
            match bind_host_port(*port, false) {
                Ok(_) if is_full => _ = self.seen.insert(*port),
                Ok(socket) => self.reserved.extend(socket.map(|socket| (*port, socket))),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => ports_in_use.push(*port),
                Err(error) => tracing::debug!(port = port.1, %error, "cannot reserve published port"),
            }
        }
        ports_in_use
    }
}

/// Binds a socket without listening; `None` where no program could listen. `reuse_address` allows binding despite connections in
/// `TIME_WAIT` (`SO_REUSEADDR`, socket(7)).
pub(crate) fn bind_host_port((address, port, protocol): HostPort, reuse_address: bool) -> io::Result<Option<Socket>> {
    let socket_type = match protocol {
        PortProtocol::Tcp => Type::STREAM,
        PortProtocol::Udp => Type::DGRAM,
        PortProtocol::Sctp if sockets::has_sctp() => Type::STREAM,
        // Do not reserve SCTP ports; DNAT works for them without a socket. Creating an SCTP socket would load the kernel's SCTP module,
        // which breaks the connections of userspace SCTP stacks.
        PortProtocol::Sctp => return Ok(None),
    };
    let address = SocketAddr::new(address, port);
    let socket = Socket::new(Domain::for_address(address), socket_type, Some(i32::from(protocol.number()).into()))?;
    socket.set_reuse_address(reuse_address)?;
    if address.is_ipv6() {
        // Otherwise `::` would bind the IPv4 addresses too.
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    Ok(Some(socket))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use std::net::{Ipv4Addr, TcpListener, UdpSocket};

    use super::*;

    /// Server sockets on one port of 127.0.0.1. While they are open, the kernel does not assign that port as an
    /// ephemeral port on any address.
    pub(crate) fn sockets() -> (TcpListener, UdpSocket) {
        loop {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            if let Ok(datagrams) = UdpSocket::bind(listener.local_addr().unwrap()) {
                return (listener, datagrams);
            }
        }
    }

    #[test]
    fn reserved_host_port_cannot_be_bound_by_other_sockets() {
        let (ours, _datagrams) = sockets();
        let (address, free) = (IpAddr::from([127, 0, 3, 1]), ours.local_addr().unwrap().port());
        let ports = [(address, free, PortProtocol::Tcp), (address, free, PortProtocol::Udp)];
        let mut reserved = HeldPorts::default();
        assert!(reserved.reserve_ports(&ports).is_empty() && reserved.reserve_ports(&ports).is_empty());
        assert!(TcpListener::bind((address, free)).is_err() && UdpSocket::bind((address, free)).is_err());
        reserved.retain(&ports[1..]);
        let other = TcpListener::bind((address, free)).unwrap();
        assert!(UdpSocket::bind((address, free)).is_err());
        assert_eq!(reserved.reserve_ports(&ports), ports[..1]);
        drop(other);
    }

    #[test]
    fn reserve_ports_reports_port_in_use_even_after_socket_limit_is_reached() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let at = |third, last| (IpAddr::from([127, 0, third, last]), port, PortProtocol::Tcp);
        let mut ports: Vec<HostPort> = (0..=255).map(|last| at(1, last)).collect();
        ports.extend([at(0, 1), at(2, 1)]);
        let mut reserved = HeldPorts::default();
        assert_eq!([(); 2].map(|()| reserved.reserve_ports_up_to(PORTS_WITHIN_DEFAULT_LIMIT, &ports)), [[at(0, 1)]; 2]);
        assert!(TcpListener::bind((at(2, 1).0, port)).is_ok());
        // With the open file limit raised, the last port is reserved too.
        reserved.reserve_ports(&ports);
        assert!(TcpListener::bind((at(2, 1).0, port)).is_err());
    }
}
