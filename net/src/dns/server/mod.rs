//! One container's embedded DNS server: its sockets, TCP clients and forwarded queries. Driven by the shim's event
//! loop.
//!
//! Invariants: the DNS server never blocks, and its memory use is bounded. A client only receives responses from the upstream server that
//! was queried, because each forwarded query uses a connected socket, a new source port and a new query ID.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, ResponseCode};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{self, sockopt};
use socket2::{Domain, Socket, Type};

use super::answer::{self, Outcome, Transport};
use super::round_robin::RoundRobin;
use super::stream::Stream;
use super::upstream::{Upstream, UpstreamHealth};
use super::zones::Zones;
use crate::kernel::netns;
use crate::model::intent::DnsPorts;

/// The maximum number of forwarded queries in flight; further ones get SERVFAIL immediately.
const FORWARDS_MAX: usize = 256;
/// Maximum number of TCP clients; further connections are closed.
const CLIENTS_MAX: usize = 64;
/// How long one server has to respond before the next one is queried.
const TRY_TIMEOUT: Duration = Duration::from_secs(2);
/// How many times each server is queried.
const ROUNDS: usize = 2;
/// How long a TCP client may be silent (RFC 7766, section 6.2.3 asks for seconds).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Messages handled per batch, so that the shim's other work is not starved.
const BURST: usize = 64;
/// The size of the UDP receive buffer, in bytes as the kernel counts them. It holds a few thousand queries. With the default size, the
/// kernel drops queries once about 300 are waiting.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

const TOKEN_UDP: u64 = 0;
const TOKEN_LISTENER: u64 = 1;
const TOKEN_FIRST_FREE: u64 = 2;

/// The DNS server's configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Record files (RUN_ROOT/dns/NETWORK.json) of the container's networks, in order. They need not exist yet.
    pub record_files: Vec<PathBuf>,
    /// Maps each `--link` alias, in lower case, to the DNS name of the linked container on this container's networks.
    pub links: BTreeMap<String, String>,
    /// Where queries for non-local names are forwarded.
    pub upstream: Upstream,
}

/// Why a server could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A socket could not be prepared.
    #[error("cannot {action} for the container's name server")]
    Socket {
        /// The operation that failed.
        action: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

/// A container's name server.
#[derive(Debug)]
pub struct Server {
    upstream: Upstream,
    zones: Zones,
    epoll: Epoll,
    udp: UdpSocket,
    listener: TcpListener,
    clients: HashMap<u64, Client>,
    forwards: HashMap<u64, Forward>,
    next_token: u64,
    round_robin: RoundRobin,
    silence: UpstreamHealth,
}

#[derive(Debug)]
struct Client {
    stream: Stream,
    deadline: Instant,
}

/// A query that has to be forwarded.
#[derive(Debug)]
struct PendingQuery {
    origin: Origin,
    /// The raw query from the client.
    raw_query: Vec<u8>,
    message: Message,
    /// Upstream servers not tried yet.
    servers: Vec<SocketAddr>,
    /// An upstream error response, returned if no other server answers.
    upstream_error: Option<Vec<u8>>,
    /// For a local name: the response to send if upstream has no records.
    fallback: Option<Vec<u8>>,
}

#[derive(Debug)]
struct Forward {
    inquiry: PendingQuery,
    /// The message id of the upstream query.
    id: u16,
    /// The server being queried.
    server: SocketAddr,
    socket: UpstreamSocket,
    deadline: Instant,
}

#[derive(Debug, Clone, Copy)]
enum Origin {
    Udp(SocketAddr),
    Tcp(u64),
}

impl Origin {
    fn is_tcp_client(self, token: u64) -> bool {
        matches!(self, Self::Tcp(client) if client == token)
    }

    fn transport(self) -> Transport {
        match self {
            Self::Udp(_) => Transport::Udp,
            Self::Tcp(_) => Transport::Tcp,
        }
    }
}

/// The socket of a forwarded query, with the same transport that the client used.
#[derive(Debug)]
enum UpstreamSocket {
    Udp(UdpSocket),
    Tcp(Stream),
}

impl AsFd for UpstreamSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Udp(socket) => socket.as_fd(),
            Self::Tcp(stream) => stream.socket().as_fd(),
        }
    }
}

impl AsFd for Server {
    /// Readable when [`Server::process_ready_events`] has something to do.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.epoll.0.as_fd()
    }
}

impl Server {
    /// A server on sockets that were bound inside the container's network namespace.
    ///
    /// # Errors
    /// When the sockets cannot be made non-blocking or watched.
    pub fn new(config: Config, udp: UdpSocket, listener: TcpListener) -> Result<Self, ServerError> {
        let socket_error = |action| move |source| ServerError::Socket { action, source };
        udp.set_nonblocking(true).map_err(socket_error("make a socket non-blocking"))?;
        listener.set_nonblocking(true).map_err(socket_error("make a socket non-blocking"))?;
        // Without the privilege for `SO_RCVBUFFORCE`, the receive buffer keeps its default size.
        socket::setsockopt(&udp, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).ok();
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)
            .map_err(io::Error::from)
            .map_err(socket_error("create an epoll instance"))?;
        let server = Self {
            upstream: config.upstream,
            zones: Zones::new(config.record_files, config.links),
            epoll,
            udp,
            listener,
            clients: HashMap::new(),
            forwards: HashMap::new(),
            next_token: TOKEN_FIRST_FREE,
            round_robin: RoundRobin::default(),
            silence: UpstreamHealth::default(),
        };
        add_to_epoll(&server.epoll, &server.udp, TOKEN_UDP, EpollFlags::EPOLLIN)
            .map_err(socket_error("watch a socket"))?;
        add_to_epoll(&server.epoll, &server.listener, TOKEN_LISTENER, EpollFlags::EPOLLIN)
            .map_err(socket_error("watch a socket"))?;
        Ok(server)
    }

    /// Replaces the configuration. Queries in flight continue.
    pub fn replace_config(&mut self, config: Config) {
        self.upstream = config.upstream;
        self.zones = Zones::new(config.record_files, config.links);
    }

    /// The ports that the DNS server listens on, in the container's network namespace.
    ///
    /// # Errors
    /// The socket addresses cannot be read.
    pub fn ports(&self) -> io::Result<DnsPorts> {
        Ok(DnsPorts { udp: self.udp.local_addr()?.port(), tcp: self.listener.local_addr()?.port() })
    }

    /// When [`Server::process_ready_events`] has to be called even if nothing is readable.
    pub fn next_deadline(&self) -> Option<Instant> {
        let forward_deadlines = self.forwards.values().map(|f| f.deadline);
        forward_deadlines.chain(self.clients.values().map(|c| c.deadline)).min()
    }

    /// Handles ready sockets and expired timeouts. Never blocks.
    pub fn process_ready_events(&mut self, now: Instant) {
        self.zones.reload_if_changed();
        let mut events = [EpollEvent::empty(); BURST];
        let count = self.epoll.wait(&mut events, EpollTimeout::ZERO).unwrap_or(0);
        for event in &events[..count] {
            match event.data() {
                TOKEN_UDP => self.on_udp_readable(now),
                TOKEN_LISTENER => self.accept_tcp_clients(now),
                token if self.clients.contains_key(&token) => self.handle_tcp_client_event(token, event.events(), now),
                token => self.handle_upstream_response(token, now),
            }
        }
        self.expire_clients_and_forwards(now);
    }

    fn on_udp_readable(&mut self, now: Instant) {
        let mut buffer = [0; 4096];
        for _ in 0..BURST {
            match self.udp.recv_from(&mut buffer) {
                Ok((length, client_address)) => {
                    self.handle_client_query(&buffer[..length], Origin::Udp(client_address), now)
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
    }

    fn handle_client_query(&mut self, raw_query: &[u8], origin: Origin, now: Instant) {
        // Containers that start together must not all begin with the same address of a service.
        let rotation_offset = self
            .round_robin
            .next_rotation(raw_query, origin.transport(), || usize::try_from(random_u64() >> 33).unwrap_or_default());
        match answer::handle_query(raw_query, &self.zones, rotation_offset, origin.transport()) {
            Outcome::Reply(bytes) => self.send_reply(origin, &bytes),
            Outcome::Drop => {}
            Outcome::Forward(message, fallback_response) => {
                self.forward_query(raw_query, message, fallback_response, origin, now)
            }
        }
    }

    fn send_reply(&mut self, origin: Origin, bytes: &[u8]) {
        match origin {
            // Ignore a send error, because a client that misses the response retries.
            Origin::Udp(client_address) => drop(self.udp.send_to(bytes, client_address)),
            Origin::Tcp(token) => match self.clients.get_mut(&token) {
                // Disconnect a backlogged client instead of queueing more output. The server has stopped reading its queries, but upstream
                // responses to earlier ones can still arrive.
                Some(client) if client.stream.is_backlogged() => drop(self.clients.remove(&token)),
                Some(client) => client.stream.queue_message(bytes),
                None => {}
            },
        }
    }

    fn forward_query(
        &mut self,
        raw_query: &[u8],
        message: Message,
        fallback_response: Option<Vec<u8>>,
        origin: Origin,
        now: Instant,
    ) {
        let servers = self.silence.order_servers_by_health(self.upstream.servers(), raw_query, now);
        if servers.is_empty() {
            // With forwarding disabled, unknown names do not exist. Otherwise the host may just have no name server
            // yet.
            let code = if self.upstream == Upstream::None { ResponseCode::NXDomain } else { ResponseCode::ServFail };
            let local_response =
                fallback_response.unwrap_or_else(|| answer::error_response(&message, code, origin.transport()));
            return self.send_reply(origin, &local_response);
        }
        let mut servers: Vec<_> = std::iter::repeat_n(servers, ROUNDS).flatten().collect();
        servers.reverse();
        self.try_next_upstream(
            PendingQuery {
                origin,
                raw_query: raw_query.to_vec(),
                message,
                servers,
                upstream_error: None,
                fallback: fallback_response,
            },
            now,
        );
    }

    fn try_next_upstream(&mut self, pending_query: PendingQuery, now: Instant) {
        let PendingQuery { origin, raw_query, message, mut servers, upstream_error, fallback: fallback_response } =
            pending_query;
        if self.forwards.len() < FORWARDS_MAX {
            while let Some(server) = servers.pop() {
                let id = random_u64() as u16;
                let send_result = match self.upstream {
                    Upstream::Servers(_) => netns::in_namespace_of_socket(&self.udp, || {
                        send_upstream_query(server, &raw_query, id, origin.transport())
                    }),
                    _ => send_upstream_query(server, &raw_query, id, origin.transport()),
                };
                let Ok(socket) = send_result else { continue };
                let token = self.allocate_epoll_token();
                let epoll_flags = match &socket {
                    UpstreamSocket::Udp(_) => EpollFlags::EPOLLIN,
                    UpstreamSocket::Tcp(_) => EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT,
                };
                if add_to_epoll(&self.epoll, &socket, token, epoll_flags).is_err() {
                    continue;
                }
                let deadline = now + TRY_TIMEOUT;
                let pending_query =
                    PendingQuery { origin, raw_query, message, servers, upstream_error, fallback: fallback_response };
                self.forwards.insert(token, Forward { inquiry: pending_query, id, server, socket, deadline });
                return;
            }
        }
        let servfail_response = || answer::error_response(&message, ResponseCode::ServFail, origin.transport());
        self.send_reply(origin, &fallback_response.or(upstream_error).unwrap_or_else(servfail_response));
    }

    fn handle_upstream_response(&mut self, token: u64, now: Instant) {
        let Some(forwarded_query) = self.forwards.get_mut(&token) else { return };
        match forwarded_query.receive_upstream_response(&self.epoll, token) {
            Ok(None) => {}
            Ok(Some(mut bytes)) => {
                self.silence.record_response(forwarded_query.server, &forwarded_query.inquiry.raw_query);
                bytes[..2].copy_from_slice(&forwarded_query.inquiry.message.metadata.id.to_be_bytes());
                if answer::is_server_failure(&bytes) {
                    let server = forwarded_query.server;
                    forwarded_query.inquiry.servers.retain(|other| *other != server);
                    forwarded_query.inquiry.upstream_error = Some(bytes);
                    return self.retry_with_next_upstream(token, now);
                }
                if answer::is_nxdomain(&bytes)
                    && let Some(fallback_response) = forwarded_query.inquiry.fallback.take()
                {
                    bytes = fallback_response;
                }
                let origin = forwarded_query.inquiry.origin;
                self.forwards.remove(&token);
                self.send_reply(origin, &bytes);
                self.resume_tcp_client(origin, now);
            }
            Err(_) => self.retry_with_next_upstream(token, now),
        }
    }

    fn retry_with_next_upstream(&mut self, token: u64, now: Instant) {
        if let Some(forwarded_query) = self.forwards.remove(&token) {
            let origin = forwarded_query.inquiry.origin;
            self.try_next_upstream(forwarded_query.inquiry, now);
            self.resume_tcp_client(origin, now);
        }
    }

    /// Resumes serving a TCP client after an upstream response.
    fn resume_tcp_client(&mut self, origin: Origin, now: Instant) {
        if let Origin::Tcp(token) = origin {
            self.serve_tcp_client(token, now);
        }
    }

    fn accept_tcp_clients(&mut self, now: Instant) {
        while let Ok((socket, _)) = self.listener.accept() {
            if self.clients.len() >= CLIENTS_MAX || socket.set_nonblocking(true).is_err() {
                continue;
            }
            let token = self.allocate_epoll_token();
            if add_to_epoll(&self.epoll, &socket, token, EpollFlags::EPOLLIN).is_ok() {
                self.clients.insert(token, Client { stream: Stream::new(socket), deadline: now + IDLE_TIMEOUT });
            }
        }
    }

    fn handle_tcp_client_event(&mut self, token: u64, ready_flags: EpollFlags, now: Instant) {
        let Some(client) = self.clients.get_mut(&token) else { return };
        let is_broken = ready_flags.intersects(EpollFlags::EPOLLERR | EpollFlags::EPOLLHUP);
        if is_broken || (ready_flags.contains(EpollFlags::EPOLLIN) && client.stream.read_into_buffer().is_err()) {
            self.clients.remove(&token);
            return;
        }
        self.serve_tcp_client(token, now);
    }

    /// Flushes a TCP client's pending output and handles its queries, as long as it reads the responses.
    fn serve_tcp_client(&mut self, token: u64, now: Instant) {
        for _ in 0..BURST {
            let Some(client) = self.clients.get_mut(&token) else { return };
            match client.stream.flush() {
                Ok(true) => client.deadline = now + IDLE_TIMEOUT,
                Ok(false) => {}
                Err(_) => return drop(self.clients.remove(&token)),
            }
            if client.stream.is_backlogged() {
                break;
            }
            let Some(raw_query) = client.stream.take_message() else { break };
            client.deadline = now + IDLE_TIMEOUT;
            self.handle_client_query(&raw_query, Origin::Tcp(token), now);
        }
        let Some(client) = self.clients.get(&token) else { return };
        let (stream, mut interest) = (&client.stream, EpollFlags::empty());
        // Buffered queries are processed as soon as the client reads more answers.
        let has_buffered_query = stream.has_complete_message();
        interest.set(EpollFlags::EPOLLOUT, stream.has_pending_output() || has_buffered_query);
        interest.set(EpollFlags::EPOLLIN, !stream.is_closed() && !stream.is_backlogged() && !has_buffered_query);
        let is_client_done =
            interest.is_empty() && !self.forwards.values().any(|forward| forward.inquiry.origin.is_tcp_client(token));
        if is_client_done || modify_epoll_interest(&self.epoll, stream.socket(), token, interest).is_err() {
            self.clients.remove(&token);
        }
    }

    fn expire_clients_and_forwards(&mut self, now: Instant) {
        self.clients.retain(|_, client| client.deadline > now);
        let mut timed_out = Vec::new();
        for (token, forwarded_query) in
            self.forwards.iter().filter(|(_, forwarded_query)| forwarded_query.deadline <= now)
        {
            self.silence.record_timeout(forwarded_query.server, &forwarded_query.inquiry.raw_query, now);
            timed_out.push(*token);
        }
        for token in timed_out {
            self.retry_with_next_upstream(token, now);
        }
    }

    fn allocate_epoll_token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }
}

impl Forward {
    /// The upstream response to this query, if it has arrived.
    fn receive_upstream_response(&mut self, epoll: &Epoll, token: u64) -> io::Result<Option<Vec<u8>>> {
        let messages = match &mut self.socket {
            UpstreamSocket::Udp(socket) => {
                let mut buffer = vec![0; usize::from(u16::MAX)];
                match socket.recv(&mut buffer) {
                    Ok(length) => {
                        buffer.truncate(length);
                        vec![buffer]
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => Vec::new(),
                    Err(error) => return Err(error),
                }
            }
            UpstreamSocket::Tcp(stream) => {
                if let Some(error) = stream.socket().take_error()? {
                    return Err(error);
                }
                stream.flush()?;
                if !stream.has_pending_output() {
                    modify_epoll_interest(epoll, stream.socket(), token, EpollFlags::EPOLLIN)?;
                }
                stream.receive_messages()?
            }
        };
        Ok(messages.into_iter().find(|bytes| self.is_matching_response(bytes)))
    }

    /// Whether the message is a response with the query's ID and question. The rest is left to the client to parse.
    fn is_matching_response(&self, bytes: &[u8]) -> bool {
        const RESPONSE_BIT: u8 = 0x80;
        let [id_high, id_low, flags, _, count_high, count_low, ..] = bytes else { return false };
        let matches_query = || match (answer::raw_question(bytes), answer::raw_question(&self.inquiry.raw_query)) {
            (Some(received_question), Some(sent_question)) => received_question.eq_ignore_ascii_case(sent_question),
            _ => false,
        };
        [*id_high, *id_low] == self.id.to_be_bytes()
            && flags & RESPONSE_BIT != 0
            && ([*count_high, *count_low] == [0, 0] || matches_query())
    }
}

/// Sends the query from a fresh port with the given id.
fn send_upstream_query(
    server: SocketAddr,
    raw_query: &[u8],
    query_id: u16,
    transport: Transport,
) -> io::Result<UpstreamSocket> {
    let mut bytes = raw_query.to_vec();
    bytes.get_mut(..2).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(&query_id.to_be_bytes());
    match transport {
        Transport::Udp => {
            let wildcard_address = match server {
                SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
                SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
            };
            let socket = UdpSocket::bind(SocketAddr::new(wildcard_address, 0))?;
            socket.set_nonblocking(true)?;
            socket.connect(server)?;
            socket.send(&bytes)?;
            Ok(UpstreamSocket::Udp(socket))
        }
        Transport::Tcp => {
            let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
            socket.set_nonblocking(true)?;
            match socket.connect(&server.into()) {
                Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => return Err(error),
                _ => {}
            }
            let mut stream = Stream::new(TcpStream::from(socket));
            stream.queue_message(&bytes);
            Ok(UpstreamSocket::Tcp(stream))
        }
    }
}

fn add_to_epoll(epoll: &Epoll, fd: impl AsFd, token: u64, interest: EpollFlags) -> io::Result<()> {
    epoll.add(fd, EpollEvent::new(interest, token)).map_err(io::Error::from)
}

fn modify_epoll_interest(epoll: &Epoll, fd: impl AsFd, token: u64, interest: EpollFlags) -> io::Result<()> {
    epoll.modify(fd, &mut EpollEvent::new(interest, token)).map_err(io::Error::from)
}

/// An unpredictable number: SipHash keyed from the kernel's random source.
fn random_u64() -> u64 {
    RandomState::new().build_hasher().finish()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests;
