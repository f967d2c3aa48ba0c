//! IPv6 listeners for the published ports of an IPv4-only container. NAT cannot translate between the families, so a
//! userland proxy forwards these clients.
//!
//! The container's shim holds the IPv6 listening sockets, and starts the userland proxy (`run_userland_proxy`) only when the first client
//! connects. The sockets also serve `::1` on hosts where `br_netfilter` prevents DNAT from that address to a container.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, Shutdown};
use std::os::fd::{AsFd, BorrowedFd};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use skep_common::PortProtocol;
use socket2::Socket;

use crate::ports::reservation;
use crate::ports::reservation::HostPort;

/// The listen backlog.
pub(crate) const BACKLOG: i32 = 1024;
/// Maximum listeners per container, so that port ranges do not exhaust descriptors.
const LISTENERS_MAX: usize = 256;

/// The IPv6 listening sockets of a container's published ports.
#[derive(Debug)]
pub struct Ipv6Listeners {
    sockets: Vec<Socket>,
    epoll: Epoll,
}

impl Ipv6Listeners {
    /// Listens on the ports published on all host addresses. `None` if there are none, or none can be bound: IPv6 is
    /// unavailable, or another process holds them.
    pub fn open(published_ports: &[HostPort]) -> Option<Self> {
        let wildcard_ports = published_ports.iter().filter(|(address, _, _)| address.is_unspecified());
        let ports: BTreeSet<(u16, PortProtocol)> =
            wildcard_ports.map(|(_, port, protocol)| (*port, *protocol)).collect();
        let sockets: Vec<Socket> = ports
            .into_iter()
            .take(LISTENERS_MAX)
            .filter_map(|(port, protocol)| {
                listen_on_ipv6_port(port, protocol)
                    .inspect_err(|error| tracing::debug!(port, %protocol, %error, "cannot listen on IPv6"))
                    .ok()?
            })
            .collect();
        let epoll = if sockets.is_empty() { None } else { create_epoll_for_sockets(&sockets).ok() };
        epoll.map(|epoll| Self { sockets, epoll })
    }

    /// The sockets to hand to the proxy.
    pub fn sockets(&self) -> Vec<BorrowedFd<'_>> {
        self.sockets.iter().map(AsFd::as_fd).collect()
    }
}

impl AsFd for Ipv6Listeners {
    /// A descriptor that is readable while a client is waiting on one of the listeners.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.epoll.0.as_fd()
    }
}

impl Drop for Ipv6Listeners {
    /// Shuts the sockets down, so that the container's next run can bind its ports. Closing them is not enough, because the proxy has
    /// copies and may live a little longer.
    fn drop(&mut self) {
        self.sockets.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
    }
}

/// A socket on all IPv6 addresses of the host; `None` for a protocol that is not proxied.
pub(crate) fn listen_on_ipv6_port(port: u16, protocol: PortProtocol) -> io::Result<Option<Socket>> {
    if protocol == PortProtocol::Sctp {
        return Ok(None);
    }
    let is_stream = protocol == PortProtocol::Tcp;
    let bound_socket = reservation::bind_host_port((IpAddr::V6(Ipv6Addr::UNSPECIFIED), port, protocol), is_stream)?;
    let Some(socket) = bound_socket else { return Ok(None) };
    socket.set_nonblocking(true)?;
    if is_stream {
        socket.listen(BACKLOG)?;
    }
    Ok(Some(socket))
}

fn create_epoll_for_sockets(sockets: &[Socket]) -> nix::Result<Epoll> {
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    sockets.iter().try_for_each(|socket| epoll.add(socket, EpollEvent::new(EpollFlags::EPOLLIN, 0)))?;
    Ok(epoll)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Ipv4Addr, TcpStream};

    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    use super::*;
    use crate::ports::reservation::tests::sockets;

    fn has_client(listeners: &Ipv6Listeners, timeout: PollTimeout) -> bool {
        poll(&mut [PollFd::new(listeners.as_fd(), PollFlags::POLLIN)], timeout).unwrap() > 0
    }

    #[test]
    fn ipv6_listener_detects_client_and_releases_port() {
        let (ours, _datagrams) = sockets();
        let port = ours.local_addr().unwrap().port();
        let wildcard = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let published = [(wildcard, port, PortProtocol::Tcp), (wildcard, port, PortProtocol::Udp)];
        let listeners = Ipv6Listeners::open(&published).unwrap();
        assert_eq!(listeners.sockets().len(), 2);
        assert!(!has_client(&listeners, PollTimeout::ZERO));
        let copy = listeners.sockets()[0].try_clone_to_owned().unwrap();
        let client = TcpStream::connect((Ipv6Addr::LOCALHOST, port)).unwrap();
        assert!(has_client(&listeners, PollTimeout::NONE));
        drop((client, listeners));
        assert!(listen_on_ipv6_port(port, PortProtocol::Tcp).unwrap().is_some());
        drop(copy);
        // A port published on one specific address gets no IPv6 listener.
        assert!(Ipv6Listeners::open(&[(Ipv4Addr::LOCALHOST.into(), port, PortProtocol::Tcp)]).is_none());
    }
}
