//! The connections to one task or external server.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{Request, Response};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use socket2::{Domain, Socket, TcpKeepalive};
use tokio::net::TcpSocket;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::sync::DropGuard;
use tokio_util::task::TaskTracker;

use crate::body::RequestBody;
use crate::client_stream::Stream;
use crate::http1::MAX_HEADERS;
use crate::http2::client::Http2Connection;
use crate::incoming::Incoming;
use crate::interim::InterimRelay;
use crate::limits::BUFFER_BYTES;
use crate::lock;
use crate::task_tls::TaskConnector;

/// The timeout for connecting to a backend. It allows for two lost SYN packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// After this long without a TCP acknowledgement, the server's node counts as lost.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a backend is avoided after it refused a connection, and after a timeout.
const AVOID_REFUSED: Duration = Duration::from_secs(1);
const AVOID_UNREACHABLE: Duration = Duration::from_secs(15);
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum idle time of a connection that is reused for a request that cannot be retried. Servers close idle connections after as
/// little as two seconds, and the request could race with the close.
const FRESH: Duration = Duration::from_secs(1);
const MAX_IDLE: usize = 256;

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
    IngressTls(TaskConnector),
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
    /// The sticky-session cookie value that selects this backend. It is the same on every node.
    pub cookie: String,
    transport: Transport,
    pool: Mutex<Pool>,
}

#[derive(Default)]
struct Pool {
    /// HTTP/1.1 connections, the longest idle first.
    idle: Vec<(http1::SendRequest<RequestBody>, Kind, Instant)>,
    /// HTTP/2 connections, and their last use. Each request in progress holds a reference.
    shared: Vec<(Arc<Http2Connection>, Instant)>,
    is_closed: bool,
    avoided_until: Option<Instant>,
}

enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    Http2(Arc<Http2Connection>),
}

/// A connection in use by a request.
pub(crate) struct Lease {
    backend: Arc<Backend>,
    kind: Kind,
    sender: Sender,
    /// Cancels an HTTP/2 upload if its response is abandoned.
    upload: Option<DropGuard>,
}

/// Why a request got no response.
pub(crate) struct SendFailure {
    pub error: io::Error,
    /// The server has answered, but not in HTTP.
    pub is_malformed: bool,
    /// The whole request, if the server has certainly not processed it.
    pub unprocessed: Option<Box<Request<RequestBody>>>,
}

impl Lease {
    pub(crate) async fn send(
        &mut self,
        mut request: Request<RequestBody>,
        relay: InterimRelay,
    ) -> Result<Response<Incoming>, SendFailure> {
        match &mut self.sender {
            Sender::Http1(sender) => {
                hyper::ext::on_informational(&mut request, move |it| relay.receive(it.status(), it.headers()));
                let response = sender.try_send_request(request).await.map_err(|mut failure| {
                    let (unprocessed_request, error) = (failure.take_message().map(Box::new), failure.error());
                    let cause = error.source().unwrap_or(error);
                    let kind = cause.downcast_ref().map_or(io::ErrorKind::Other, io::Error::kind);
                    let is_malformed = error.is_parse();
                    SendFailure {
                        error: io::Error::new(kind, cause.to_string()),
                        is_malformed,
                        unprocessed: unprocessed_request,
                    }
                })?;
                Ok(response.map(Incoming::http1))
            }
            Sender::Http2(connection) => {
                let (response, upload_guard) = Box::pin(connection.send(request, relay)).await?;
                self.upload = upload_guard;
                Ok(response)
            }
        }
    }

    /// After a complete response: lets an upload finish, or returns the connection to the pool.
    pub(crate) fn release(self, is_uploading: bool) {
        self.upload.map(DropGuard::disarm);
        let Sender::Http1(sender) = self.sender else { return };
        let mut pool = lock(&self.backend.pool);
        if !is_uploading && !pool.is_closed && !sender.is_closed() && self.kind != Kind::Private {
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
        let sticky_cookie = hex::encode(&digest.as_ref()[..8]);
        Arc::new(Self { id: id.into(), address, cookie: sticky_cookie, transport, pool: Mutex::default() })
    }

    /// Stops pooling connections to this backend, because a draining task is stopped only once it has no connections.
    pub(crate) fn close(&self) {
        *lock(&self.pool) = Pool { is_closed: true, ..Pool::default() };
    }

    pub(crate) fn close_idle(&self, now: Instant) {
        let mut pool = lock(&self.pool);
        pool.idle.retain(|(sender, _, last_used)| !sender.is_closed() && now - *last_used < IDLE_TIMEOUT);
        pool.shared.retain(|(sender, last_used)| sender.is_open() && now - *last_used < IDLE_TIMEOUT);
    }

    pub(crate) fn has_failed_recently(&self) -> bool {
        lock(&self.pool).avoided_until.is_some_and(|until| Instant::now() < until)
    }

    /// Makes requests prefer the other backends for a while.
    pub(crate) fn record_failure(&self, error: &io::Error) {
        let avoid_for =
            if error.kind() == io::ErrorKind::ConnectionRefused { AVOID_REFUSED } else { AVOID_UNREACHABLE };
        lock(&self.pool).avoided_until = Some(Instant::now() + avoid_for);
    }

    /// Takes a reusable connection of this kind from the pool, if there is one.
    pub(crate) fn reuse(self: &Arc<Self>, kind: Kind, is_repeatable: bool) -> Option<Lease> {
        let mut pool = lock(&self.pool);
        let sender = if kind == Kind::Http2 {
            let has_capacity = |sender: &Arc<Http2Connection>| Arc::strong_count(sender) <= sender.max_streams();
            let (sender, last_used) =
                pool.shared.iter_mut().rfind(|(sender, _)| sender.is_open() && has_capacity(sender))?;
            *last_used = Instant::now();
            Sender::Http2(sender.clone())
        } else {
            let index = pool.idle.iter().rposition(|(sender, idle_kind, _)| *idle_kind == kind && sender.is_ready())?;
            let (sender, _, idle_since) = pool.idle.remove(index);
            (is_repeatable || idle_since.elapsed() < FRESH).then_some(Sender::Http1(sender))?
        };
        Some(Lease { backend: self.clone(), kind, sender, upload: None })
    }

    /// Opens a new connection to the backend.
    pub(crate) async fn connect(self: &Arc<Self>, kind: Kind, dialer: &Dialer) -> io::Result<Lease> {
        let sender = tokio::time::timeout(CONNECT_TIMEOUT, self.dial(kind, dialer)).await??;
        let mut pool = lock(&self.pool);
        pool.avoided_until = None;
        if let (Sender::Http2(sender), false) = (&sender, pool.is_closed) {
            pool.shared.push((sender.clone(), Instant::now()));
        }
        Ok(Lease { backend: self.clone(), kind, sender, upload: None })
    }

    async fn dial(&self, kind: Kind, dialer: &Dialer) -> io::Result<Sender> {
        let socket_factory = match self.transport {
            Transport::Ingress | Transport::IngressTls(_) => &dialer.task_socket,
            Transport::Host | Transport::HostTls(..) => &dialer.host_socket,
        };
        let socket = socket_factory(Domain::for_address(self.address))?;
        socket.set_nonblocking(true)?;
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(
            &TcpKeepalive::new().with_time(Duration::from_secs(4)).with_interval(Duration::from_secs(3)),
        )?;
        if matches!(kind, Kind::Short | Kind::Http2) {
            socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT))?;
        }
        let stream = TcpSocket::from_std_stream(socket.into()).connect(self.address).await?;
        let stream: Box<dyn Stream> = match &self.transport {
            Transport::Ingress | Transport::Host => Box::new(stream),
            Transport::IngressTls(connector) => Box::new(connector.connect(stream, kind == Kind::Http2).await?),
            Transport::HostTls(connector, name) => Box::new(connector.connect(name.clone(), stream).await?),
        };
        if kind == Kind::Http2 {
            let connection = Http2Connection::start(stream, &dialer.drivers).await.map_err(io::Error::other)?;
            return Ok(Sender::Http2(Arc::new(connection)));
        }
        start_http1(stream, dialer).await.map_err(io::Error::other)
    }
}

async fn start_http1(stream: Box<dyn Stream>, dialer: &Dialer) -> hyper::Result<Sender> {
    let (sender, driver) = http1::Builder::new()
        .title_case_headers(true)
        // Accept backend responses with spaces after a header name or with obsolete multi-line headers. These headers are normalised before
        // they reach the client (RFC 9112, section 5).
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_headers(MAX_HEADERS)
        .max_header_size(BUFFER_BYTES as usize)
        .max_buf_size(BUFFER_BYTES as usize)
        .handshake(TokioIo::new(stream))
        .await?;
    dialer.drivers.spawn(driver.with_upgrades());
    Ok(Sender::Http1(sender))
}
