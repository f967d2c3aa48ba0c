//! The proxy's listening sockets, which the agent creates and passes from one proxy process to the next.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::Duration;

use nix::libc::{EADDRNOTAVAIL, EAFNOSUPPORT};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

/// The listen backlog, in which clients wait while a proxy restarts. The kernel limits it to `net.core.somaxconn`.
const BACKLOG: i32 = 65535;
/// TCP keepalive settings, which detect clients that disappeared without closing their connection.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(15));

/// Listens on a port of all IPv4 addresses, and of all IPv6 addresses if the kernel has IPv6. Sockets in `existing_listeners` that
/// already do so are duplicated instead.
///
/// # Errors
/// The port is in use.
pub fn listen(port: u16, existing_listeners: &[TcpListener]) -> io::Result<Vec<TcpListener>> {
    let reuse_or_bind = |address: SocketAddr| {
        let is_usable = |listener: &&TcpListener| {
            listener.local_addr().is_ok_and(|bound_address| bound_address == address)
                && SockRef::from(*listener).is_listener().unwrap_or(false)
        };
        existing_listeners.iter().find(is_usable).map_or_else(|| bind(address), TcpListener::try_clone)
    };
    let ipv4_listener = reuse_or_bind((Ipv4Addr::UNSPECIFIED, port).into())?;
    match reuse_or_bind((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(error) if matches!(error.raw_os_error(), Some(EAFNOSUPPORT | EADDRNOTAVAIL)) => Ok(vec![ipv4_listener]),
        ipv6_result => Ok(vec![ipv4_listener, ipv6_result?]),
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // Accepted sockets inherit these two socket options.
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
