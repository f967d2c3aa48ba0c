//! Userland proxy ([`run_userland_proxy`]) for published ports that DNAT rules cannot forward to the container.
//!
//! When skep runs as root, this proxy is needed only for IPv6 clients of an IPv4-only container (see `Ipv6Listeners`). Rootless skep cannot
//! add DNAT rules on the host, so one proxy process per container listens on the host and connects to the container from the rootless
//! network namespace. To the container, all proxied clients appear to come from its network's gateway address.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use skep_common::PortProtocol;
use skep_common::blocking::run_blocking;
use skep_common::error::chain_of;
use skep_common::files::load;
use socket2::{Socket, Type};
use tokio::net::{TcpStream, UdpSocket as Datagrams};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::kernel::descriptors::raise_open_file_limit;
use crate::model::ids::SandboxId;
use crate::model::results::BoundPort;
use crate::net::Net;
use crate::ports;
use crate::ports::{ipv6_listeners, reservation};
use crate::state::SandboxRecord;

/// How long a UDP client is tracked without a reply.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the container's address is cached: looking it up reads a file, which is too slow for every datagram.
const ADDRESS_CACHE_TTL: Duration = Duration::from_secs(1);
/// The delay before accepting again when descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum datagram size.
const DATAGRAM_MAX: usize = 1 << 16;

/// The container and port to forward to.
#[derive(Debug, Clone)]
struct Target {
    net: Arc<Net>,
    id: SandboxId,
    port: BoundPort,
}

impl Target {
    /// The container's current address. It is looked up for each client, because a container may leave networks and join others.
    fn look_up_container_address(&self) -> io::Result<SocketAddr> {
        let record: Option<SandboxRecord> = load(&self.net.paths.sandbox_file(&self.id)).map_err(io::Error::other)?;
        let open_record = record.filter(|record| !record.closed);
        let address = open_record.and_then(|record| {
            let ipv6 = || ports::published_ipv6_address(&record.sandbox.endpoints).map(IpAddr::from);
            ports::published_ipv4_address(&record.sandbox).map(IpAddr::from).or_else(ipv6)
        });
        Ok((address.ok_or(ErrorKind::NotConnected)?, self.port.container_port).into())
    }
}

/// Runs the proxy: listens on a container's published ports, or only on the `inherited_fds` sockets, writes one line to
/// `parent_socket`, and forwards clients until `parent_socket` closes. The line is empty on success, otherwise an error message.
/// The caller must be single-threaded.
///
/// # Errors
/// The user's network namespace cannot be entered.
pub fn run_userland_proxy(
    net: Net,
    id: SandboxId,
    inherited_fds: Vec<OwnedFd>,
    mut parent_socket: UnixStream,
) -> Result<()> {
    raise_open_file_limit();
    let open_result = if inherited_fds.is_empty() {
        open_listeners(&net, &id)
    } else {
        adopt_inherited_listeners(&net, &id, inherited_fds)
    };
    let listeners = match open_result {
        Ok(listeners) => listeners,
        Err(error) => {
            // A parent that has exited does not need the message.
            writeln!(parent_socket, "{}", chain_of(&error)).ok();
            return Ok(());
        }
    };
    net.enter_rootless_netns()?;
    let net = Arc::new(net);
    let target_for_port = |port| Target { net: Arc::clone(&net), id: id.clone(), port };
    let to_error = |source| Error::Observe { what: "published ports", place: "the machine".to_owned(), source };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().map_err(to_error)?;
    runtime.block_on(async {
        let mut tasks = JoinSet::new();
        for (port, port_listener) in listeners {
            match port_listener {
                PortListener::Stream(listener) => tasks.spawn(proxy_tcp_listener(listener, target_for_port(port))),
                PortListener::Datagram(socket) => {
                    let target = target_for_port(port);
                    tasks.spawn(proxy_udp(socket, move || target.look_up_container_address()))
                }
            };
        }
        writeln!(parent_socket).ok();
        // The parent writes nothing: the read returns when it exits.
        run_blocking(move || parent_socket.read(&mut [0])).await.ok();
    });
    runtime.shutdown_background();
    Ok(())
}

/// The host socket of a published port.
enum PortListener {
    Stream(TcpListener),
    Datagram(UdpSocket),
}

impl PortListener {
    fn new(socket: Socket, protocol: PortProtocol) -> Self {
        match protocol {
            PortProtocol::Udp => Self::Datagram(socket.into()),
            PortProtocol::Tcp | PortProtocol::Sctp => Self::Stream(socket.into()),
        }
    }
}

fn published_ports(net: &Net, id: &SandboxId) -> Result<Vec<BoundPort>> {
    Ok(net.sandbox(id)?.ok_or_else(|| Error::SandboxNotFound { id: id.to_string() })?.ports)
}

fn open_listeners(net: &Net, id: &SandboxId) -> Result<Vec<(BoundPort, PortListener)>> {
    let (bound_ports, mut listeners) = (published_ports(net, id)?, Vec::new());
    for port in &bound_ports {
        let bind_error = |source| ports::to_port_bind_error(port, source);
        let bind_result = reservation::bind_host_port(
            (port.host_ip, port.host_port, port.protocol),
            port.protocol == PortProtocol::Tcp,
        );
        let Some(socket) = bind_result.map_err(bind_error)? else { continue };
        socket.set_nonblocking(true).map_err(bind_error)?;
        if port.protocol == PortProtocol::Tcp {
            socket.listen(ipv6_listeners::BACKLOG).map_err(bind_error)?;
        }
        listeners.push((port.clone(), PortListener::new(socket, port.protocol)));
    }
    // Also listen on IPv6, if the host has it and the port is free.
    let requested_ports = net.load_sandbox_record(id)?.intent.ports;
    for port in
        bound_ports.iter().filter(|port| port.host_ip == Ipv4Addr::UNSPECIFIED && !port.is_ipv4_only(&requested_ports))
    {
        let socket = ipv6_listeners::listen_on_ipv6_port(port.host_port, port.protocol).ok().flatten();
        listeners.extend(socket.map(|socket| (port.clone(), PortListener::new(socket, port.protocol))));
    }
    Ok(listeners)
}

/// Matches inherited listening sockets to the container's published ports.
fn adopt_inherited_listeners(
    net: &Net,
    id: &SandboxId,
    inherited_fds: Vec<OwnedFd>,
) -> Result<Vec<(BoundPort, PortListener)>> {
    let (bound_ports, mut adopted_listeners) = (published_ports(net, id)?, Vec::new());
    for socket in inherited_fds.into_iter().map(Socket::from) {
        let address = socket.local_addr().ok().and_then(|address| address.as_socket());
        let is_stream = socket.r#type().is_ok_and(|kind| kind == Type::STREAM);
        let protocol = if is_stream { PortProtocol::Tcp } else { PortProtocol::Udp };
        let bound_port = address.map(|address| (address.port(), protocol));
        let mut wildcard_ports = bound_ports.iter().filter(|port| port.host_ip.is_unspecified());
        let port = wildcard_ports.find(|port| bound_port == Some((port.host_port, port.protocol)));
        adopted_listeners.extend(port.map(|port| (port.clone(), PortListener::new(socket, protocol))));
    }
    Ok(adopted_listeners)
}

async fn proxy_tcp_listener(listener: TcpListener, target: Target) -> io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let mut client_tasks = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => drop(client_tasks.spawn(proxy_tcp_connection(client, target.clone()))),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
            Some(_) = client_tasks.join_next() => {}
        }
    }
}

async fn proxy_tcp_connection(mut client: TcpStream, target: Target) -> io::Result<()> {
    let mut server = TcpStream::connect(target.look_up_container_address()?).await?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}

/// Each client gets its own socket to the container, which identifies the replies for that client.
async fn proxy_udp(socket: UdpSocket, find_backend: impl Fn() -> io::Result<SocketAddr>) -> io::Result<()> {
    let socket = Arc::new(Datagrams::from_std(socket)?);
    let mut upstream_sockets: HashMap<SocketAddr, Arc<Datagrams>> = HashMap::new();
    let mut reply_tasks = JoinSet::new();
    let (mut backend, mut last_lookup) = (None, Instant::now());
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        tokio::select! {
            received = socket.recv_from(&mut buffer) => {
                // An error here concerns a datagram sent earlier.
                let Ok((length, client)) = received else { continue };
                let mut found = None;
                if !upstream_sockets.contains_key(&client) || last_lookup.elapsed() >= ADDRESS_CACHE_TTL {
                    (found, last_lookup) = (find_backend().ok(), Instant::now());
                }
                // Drop the existing UDP client sessions only if the container has a new address. While the port is being drained,
                // `find_backend` returns no address, and those sessions must continue.
                if found.is_some() && found != backend {
                    backend = found;
                    upstream_sockets.clear();
                    reply_tasks.shutdown().await;
                }
                let upstream_socket = match upstream_sockets.get(&client) {
                    Some(upstream_socket) => Arc::clone(upstream_socket),
                    None => {
                        let Some(address) = found else { continue };
                        let Ok(upstream_socket) = connect_udp(address).await else { continue };
                        reply_tasks.spawn(relay_udp_replies(Arc::clone(&upstream_socket), Arc::clone(&socket), client));
                        upstream_sockets.insert(client, Arc::clone(&upstream_socket));
                        upstream_socket
                    }
                };
                upstream_socket.send(&buffer[..length]).await.ok();
            }
            Some(Ok(client)) = reply_tasks.join_next() => drop(upstream_sockets.remove(&client)),
        }
    }
}

async fn connect_udp(address: SocketAddr) -> io::Result<Arc<Datagrams>> {
    let wildcard_ip: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let upstream = Datagrams::bind((wildcard_ip, 0)).await?;
    upstream.connect(address).await?;
    Ok(Arc::new(upstream))
}

/// Relays replies to a client until they time out, then returns its address.
async fn relay_udp_replies(upstream: Arc<Datagrams>, socket: Arc<Datagrams>, client: SocketAddr) -> SocketAddr {
    let mut buffer = vec![0; DATAGRAM_MAX];
    while let Ok(Ok(length)) = tokio::time::timeout(UDP_IDLE_TIMEOUT, upstream.recv(&mut buffer)).await {
        socket.send_to(&buffer[..length], client).await.ok();
    }
    client
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn udp_proxy_follows_container_address_change_across_families() {
        let listener = UdpSocket::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let client = Datagrams::bind("127.0.0.1:0").await.unwrap();
        client.connect(listener.local_addr().unwrap()).await.unwrap();
        let first = Datagrams::bind("127.0.0.1:0").await.unwrap();
        // Not every host has IPv6.
        let next = Datagrams::bind("[::1]:0").await.or(Datagrams::bind("127.0.0.1:0").await).unwrap();
        let (moves, backend) = tokio::sync::watch::channel(first.local_addr().unwrap());
        let mut passing = JoinSet::new();
        passing.spawn(proxy_udp(listener, move || Ok(*backend.borrow())));
        for server in [&first, &next] {
            moves.send(server.local_addr().unwrap()).unwrap();
            tokio::time::pause();
            tokio::time::advance(ADDRESS_CACHE_TTL).await;
            tokio::time::resume();
            let exchange = async {
                let mut octets = [0; 8];
                client.send(b"ask").await.unwrap();
                let (_, upstream) = server.recv_from(&mut octets).await.unwrap();
                server.send_to(b"answer", upstream).await.unwrap();
                client.recv(&mut octets).await.unwrap()
            };
            assert_eq!(tokio::time::timeout(UDP_IDLE_TIMEOUT / 3, exchange).await.unwrap(), 6);
        }
    }
}
