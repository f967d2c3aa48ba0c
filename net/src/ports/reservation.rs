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

/// Up to this many ports fit into any process's descriptor limit.
const PORTS_WITHIN_DEFAULT_LIMIT: usize = 256;

/// Ports that no other process can bind until this is dropped.
#[derive(Debug, Default)]
pub struct HeldPorts {
    held: BTreeMap<HostPort, Socket>,
    /// Ports that were free when published but for which no descriptor is left. They are checked only once, as there
    /// may be thousands.
    seen: BTreeSet<HostPort>,
}

impl HeldPorts {
    /// Releases all ports not in `wanted`.
    pub fn retain(&mut self, wanted: &[HostPort]) {
        let wanted: BTreeSet<&HostPort> = wanted.iter().collect();
        self.held.retain(|port, _| wanted.contains(port));
        self.seen.retain(|port| wanted.contains(port));
    }

    /// Releases one port.
    pub fn release(&mut self, port: &HostPort) {
        self.held.remove(port);
        self.seen.remove(port);
    }

    /// Whether the port is reserved on any address.
    #[must_use]
    pub fn holds_port(&self, port: u16, protocol: PortProtocol) -> bool {
        self.held.keys().any(|(_, held, of)| (*held, *of) == (port, protocol))
    }

    /// Reserves the `wanted` ports that are free and not yet reserved. Returns those that another program has. Half of
    /// the process's descriptor limit is left for other uses.
    pub fn reserve_ports(&mut self, wanted: &[HostPort]) -> Vec<HostPort> {
        let is_few = self.held.len() + wanted.len() <= PORTS_WITHIN_DEFAULT_LIMIT;
        self.reserve_ports_up_to(if is_few { PORTS_WITHIN_DEFAULT_LIMIT } else { raise_open_file_limit() / 2 }, wanted)
    }

    fn reserve_ports_up_to(&mut self, most: usize, wanted: &[HostPort]) -> Vec<HostPort> {
        let mut taken = Vec::new();
        for port in wanted {
            let is_full = self.held.len() >= most;
            if self.held.contains_key(port) || is_full && self.seen.contains(port) {
                continue;
            }
            // Without SO_REUSEADDR: with it, others that have it could still listen.
            match bind_host_port(*port, false) {
                Ok(_) if is_full => _ = self.seen.insert(*port),
                Ok(socket) => self.held.extend(socket.map(|socket| (*port, socket))),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => taken.push(*port),
                Err(error) => tracing::debug!(port = port.1, %error, "cannot reserve published port"),
            }
        }
        taken
    }
}

/// Binds a socket without listening; `None` where no program could listen. `past_connections` allows binding despite
/// connections in TIME_WAIT (`SO_REUSEADDR`, socket(7)).
pub(crate) fn bind_host_port(
    (address, port, protocol): HostPort,
    past_connections: bool,
) -> io::Result<Option<Socket>> {
    let kind = match protocol {
        PortProtocol::Tcp => Type::STREAM,
        PortProtocol::Udp => Type::DGRAM,
        PortProtocol::Sctp if sockets::has_sctp() => Type::STREAM,
        // The kernel still translates SCTP packets. A socket would load the SCTP module, which breaks the associations
        // of userspace SCTP stacks.
        PortProtocol::Sctp => return Ok(None),
    };
    let address = SocketAddr::new(address, port);
    let socket = Socket::new(Domain::for_address(address), kind, Some(i32::from(protocol.number()).into()))?;
    socket.set_reuse_address(past_connections)?;
    if address.is_ipv6() {
        // Otherwise :: would be at the IPv4 addresses, too.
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
    fn nobody_listens_on_a_port_that_is_held() {
        let (ours, _datagrams) = sockets();
        let (here, free) = (IpAddr::from([127, 0, 3, 1]), ours.local_addr().unwrap().port());
        let ports = [(here, free, PortProtocol::Tcp), (here, free, PortProtocol::Udp)];
        let mut held = HeldPorts::default();
        assert!(held.reserve_ports(&ports).is_empty() && held.reserve_ports(&ports).is_empty());
        assert!(TcpListener::bind((here, free)).is_err() && UdpSocket::bind((here, free)).is_err());
        held.retain(&ports[1..]);
        let other = TcpListener::bind((here, free)).unwrap();
        assert!(UdpSocket::bind((here, free)).is_err());
        assert_eq!(held.reserve_ports(&ports), ports[..1]);
        drop(other);
    }

    #[test]
    fn who_listens_is_found_also_where_no_more_ports_are_held() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let at = |third, last| (IpAddr::from([127, 0, third, last]), port, PortProtocol::Tcp);
        let mut ports: Vec<HostPort> = (0..=255).map(|last| at(1, last)).collect();
        ports.extend([at(0, 1), at(2, 1)]);
        let mut held = HeldPorts::default();
        assert_eq!([(); 2].map(|()| held.reserve_ports_up_to(PORTS_WITHIN_DEFAULT_LIMIT, &ports)), [[at(0, 1)]; 2]);
        assert!(TcpListener::bind((at(2, 1).0, port)).is_ok());
        // With as many descriptors as there can be, the last is held, too.
        held.reserve_ports(&ports);
        assert!(TcpListener::bind((at(2, 1).0, port)).is_err());
    }
}
