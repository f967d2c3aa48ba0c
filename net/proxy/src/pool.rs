//! The connections to one task or external server.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::ServerName;
use socket2::{Domain, Socket, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpSocket;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::task::TaskTracker;

use crate::body::RequestBody;
use crate::limits::{BUFFER_BYTES, HEADER_BYTES};
use crate::lock;

/// Allows for two lost SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// After this long without a TCP acknowledgement, the server's node counts as lost.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a backend is avoided after it refused a connection, and after a timeout.
const AVOID_REFUSED: Duration = Duration::from_secs(1);
const AVOID_UNREACHABLE: Duration = Duration::from_secs(15);
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// A request that cannot be repeated takes no connection that was idle for longer: servers close them after as little as two seconds,
/// and the request might cross that.
const FRESH: Duration = Duration::from_secs(1);
const MAX_IDLE: usize = 256;
/// The least that HTTP/2 servers should allow (RFC 9113, section 6.5.2).
const STREAMS_PER_CONNECTION: u32 = 100;

/// Creates a TCP socket.
pub type SocketFactory = Box<dyn Fn(Domain) -> io::Result<Socket> + Send + Sync>;

pub(crate) struct Dialer {
    pub host_socket: SocketFactory,
    pub task_socket: SocketFactory,
    /// One tokio task for each connection. It ends with the connection's last handle.
    pub drivers: TaskTracker,
}

/// How a backend is reached.
#[derive(Clone)]
pub(crate) enum Transport {
    Ingress,
    Host,
    HostTls(TlsConnector, ServerName<'static>),
}

/// The kind of connection that a request needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// HTTP/1.1, for a request that fits into the server's receive window.
    Short,
    /// HTTP/1.1, for an upload or a tunnel. It has no `TCP_USER_TIMEOUT`, which also fires if the server merely stops reading.
    Streaming,
    /// HTTP/1.1, and never reused: NTLM and Negotiate authenticate the connection, which the next client would inherit.
    Private,
    Http2,
}

pub(crate) struct Backend {
    pub id: Arc<str>,
    pub address: SocketAddr,
    /// The value of its sticky cookie, the same on every node.
    pub cookie: String,
    transport: Transport,
    pool: Mutex<Pool>,
}

#[derive(Default)]
struct Pool {
    /// HTTP/1.1 connections, the longest idle first.
    idle: Vec<(http1::SendRequest<RequestBody>, Kind, Instant)>,
    /// HTTP/2 connections, and their last use. Each request in progress holds a reference.
    shared: Vec<(Arc<http2::SendRequest<RequestBody>>, Instant)>,
    is_closed: bool,
    avoided_until: Option<Instant>,
}

enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    Http2(Arc<http2::SendRequest<RequestBody>>),
}

/// A connection in use by a request.
pub(crate) struct Lease {
    backend: Arc<Backend>,
    kind: Kind,
    sender: Sender,
}

impl Lease {
    /// The error has the request if none of it was sent.
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match &mut self.sender {
            Sender::Http1(sender) => sender.try_send_request(request).await,
            Sender::Http2(sender) => http2::SendRequest::clone(sender).try_send_request(request).await,
        }
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.kind == Kind::Http2
    }

    /// Returns the connection to the pool.
    pub(crate) fn release(self) {
        let Sender::Http1(sender) = self.sender else { return };
        let mut pool = lock(&self.backend.pool);
        if !pool.is_closed && !sender.is_closed() && self.kind != Kind::Private {
            if pool.idle.len() == MAX_IDLE {
                pool.idle.remove(0);
            }
            pool.idle.push((sender, self.kind, Instant::now()));
        }
    }
}

impl Backend {
    pub(crate) fn new(id: &str, address: SocketAddr, transport: Transport) -> Arc<Self> {
        let digest = ring::digest::digest(&ring::digest::SHA256, id.as_bytes());
        let cookie = digest.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        Arc::new(Self { id: id.into(), address, cookie, transport, pool: Mutex::default() })
    }

    /// Keeps no connection from now on: a draining task is stopped once it has none.
    pub(crate) fn close(&self) {
        *lock(&self.pool) = Pool { is_closed: true, ..Pool::default() };
    }

    pub(crate) fn close_idle(&self, now: Instant) {
        let mut pool = lock(&self.pool);
        pool.idle.retain(|(sender, _, since)| !sender.is_closed() && now - *since < IDLE_TIMEOUT);
        pool.shared.retain(|(sender, since)| !sender.is_closed() && now - *since < IDLE_TIMEOUT);
    }

    pub(crate) fn has_failed_recently(&self) -> bool {
        lock(&self.pool).avoided_until.is_some_and(|until| Instant::now() < until)
    }

    /// Makes requests prefer the other backends for a while.
    pub(crate) fn record_failure(&self, error: &io::Error) {
        let pause = if error.kind() == io::ErrorKind::ConnectionRefused { AVOID_REFUSED } else { AVOID_UNREACHABLE };
        lock(&self.pool).avoided_until = Some(Instant::now() + pause);
    }

    /// An open connection, if there is one.
    pub(crate) fn reuse(self: &Arc<Self>, kind: Kind, is_repeatable: bool) -> Option<Lease> {
        let mut pool = lock(&self.pool);
        let sender = if kind == Kind::Http2 {
            let has_room = |sender: &Arc<_>| Arc::strong_count(sender) <= STREAMS_PER_CONNECTION as usize;
            let (sender, used) = pool.shared.iter_mut().rfind(|(sender, _)| sender.is_ready() && has_room(sender))?;
            *used = Instant::now();
            Sender::Http2(sender.clone())
        } else {
            let index = pool.idle.iter().rposition(|(sender, its_kind, _)| *its_kind == kind && sender.is_ready())?;
            let (sender, _, since) = pool.idle.remove(index);
            (is_repeatable || since.elapsed() < FRESH).then_some(Sender::Http1(sender))?
        };
        Some(Lease { backend: self.clone(), kind, sender })
    }

    /// A new connection.
    pub(crate) async fn connect(self: &Arc<Self>, kind: Kind, dialer: &Dialer) -> io::Result<Lease> {
        let sender = tokio::time::timeout(CONNECT_TIMEOUT, self.dial(kind, dialer)).await??;
        let mut pool = lock(&self.pool);
        pool.avoided_until = None;
        if let (Sender::Http2(sender), false) = (&sender, pool.is_closed) {
            pool.shared.push((sender.clone(), Instant::now()));
        }
        Ok(Lease { backend: self.clone(), kind, sender })
    }

    /// Opens a connection, and closes it without a request.
    pub(crate) async fn probe(self: Arc<Self>, dialer: &Dialer) -> io::Result<()> {
        tokio::time::timeout(CONNECT_TIMEOUT, self.dial(Kind::Short, dialer)).await?.map(drop)
    }

    async fn dial(&self, kind: Kind, dialer: &Dialer) -> io::Result<Sender> {
        let factory =
            if matches!(self.transport, Transport::Ingress) { &dialer.task_socket } else { &dialer.host_socket };
        let socket = factory(Domain::for_address(self.address))?;
        socket.set_nonblocking(true)?;
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(
            &TcpKeepalive::new().with_time(Duration::from_secs(4)).with_interval(Duration::from_secs(3)),
        )?;
        if matches!(kind, Kind::Short | Kind::Http2) {
            socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT))?;
        }
        let stream = TcpSocket::from_std_stream(socket.into()).connect(self.address).await?;
        let sender = match (&self.transport, kind) {
            (Transport::HostTls(connector, name), _) => {
                start_http1(connector.connect(name.clone(), stream).await?, dialer).await
            }
            (_, Kind::Http2) => start_http2(stream, dialer).await,
            _ => start_http1(stream, dialer).await,
        };
        sender.map_err(io::Error::other)
    }
}

async fn start_http1(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    dialer: &Dialer,
) -> hyper::Result<Sender> {
    let (sender, driver) = http1::Builder::new()
        .title_case_headers(true)
        .max_buf_size(BUFFER_BYTES as usize)
        .handshake(TokioIo::new(stream))
        .await?;
    dialer.drivers.spawn(driver.with_upgrades());
    Ok(Sender::Http1(sender))
}

async fn start_http2(stream: tokio::net::TcpStream, dialer: &Dialer) -> hyper::Result<Sender> {
    let (sender, driver) = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(BUFFER_BYTES)
        // Enough for all streams, so that a client that stops reading holds up no other.
        .initial_connection_window_size(2 * STREAMS_PER_CONNECTION * BUFFER_BYTES)
        .max_send_buf_size(BUFFER_BYTES as usize)
        .max_header_list_size(HEADER_BYTES)
        .handshake(TokioIo::new(stream))
        .await?;
    dialer.drivers.spawn(driver);
    Ok(Sender::Http2(Arc::new(sender)))
}
