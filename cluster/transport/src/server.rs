//! The manager's TCP listener: accepts connections, performs the TLS handshake, and passes each connection with its
//! peer's identity to gRPC.
//!
//! A connection that is not TLS, or whose certificate is not of this swarm, ends here with a logged reason.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use rustls_pki_types::CertificateDer;
use skep_cluster_model::env::Clock;
use skep_cluster_model::timing::Timing;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::server::Connected;
use tonic::transport::{Error, Server};
use tower::Service;

use super::handshake_limit::{EvictablePermit, EvictingLimiter};
use super::{CALL_WINDOW, CONNECTION_WINDOW, Caller, LogThrottle, Tls, parse_certificate_identity};

/// Maximum number of concurrent handshakes.
const HANDSHAKES_MAX: usize = 256;
/// Maximum number of concurrent connections, so that an attacker without a certificate cannot exhaust file descriptors.
const CONNECTIONS_MAX: usize = 8192;
/// Maximum number of connections without a client certificate.
const ANONYMOUS_MAX: usize = 512;
/// Maximum concurrent streams per connection. A manager proxies the sessions of all nodes that it serves, with three
/// streams each.
const STREAMS_MAX: u32 = 8192;
const HEADER_BYTES_MAX: u32 = 16 * 1024;
/// The TCP maximum segment size between nodes, chosen to fit the minimum IPv6 MTU of 1,280. If a tunnel silently
/// dropped larger packets, a node would count as ready but never receive its tasks or their images.
const TCP_MSS: u32 = 1220;
/// Grace period for in-flight requests at shutdown, after which their connections are closed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// What a connection reveals about the liveness of the remote host.
#[derive(Debug, Clone, Default)]
pub struct ConnectionLiveness(Arc<LivenessState>);

#[derive(Debug, Default)]
struct LivenessState {
    last: Mutex<Option<Instant>>,
    hung_up: AtomicBool,
}

impl ConnectionLiveness {
    fn record_read_result(&self, read_result: &Poll<io::Result<()>>, read_no_bytes: bool, now: Instant) {
        match read_result {
            Poll::Ready(Ok(())) if !read_no_bytes => self.record_activity(now),
            Poll::Ready(Ok(())) => self.mark_closed(),
            Poll::Ready(Err(error))
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
            {
                self.mark_closed();
            }
            _ => {}
        }
    }

    /// Records that data was received.
    pub fn record_activity(&self, now: Instant) {
        *self.0.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
    }

    /// Records that the peer has closed the connection.
    pub fn mark_closed(&self) {
        self.0.hung_up.store(true, Ordering::Relaxed);
    }

    /// Whether the peer has closed the connection. Unlike silence, that proves its host was reachable until then.
    pub fn is_closed_by_peer(&self) -> bool {
        self.0.hung_up.load(Ordering::Relaxed)
    }

    /// When data was last received, if known.
    pub fn last_activity(&self) -> Option<Instant> {
        *self.0.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The peer of a connection, stored in the extensions of every request.
#[derive(Debug, Clone, Default)]
pub struct Peer {
    /// The node that the peer's certificate names, or `None` if the peer presented no certificate.
    pub caller: Option<Caller>,
    /// The remote address.
    pub addr: Option<SocketAddr>,
    /// The connection's liveness state.
    pub line: ConnectionLiveness,
}

/// An accepted TLS connection.
pub(crate) struct Connection {
    stream: TlsStream<TcpStream>,
    peer: Peer,
    clock: Arc<dyn Clock>,
    /// A future that completes when the server must abort this connection, for example because the peer's certificate is no longer trusted
    /// or an unauthenticated client has timed out.
    cut: Pin<Box<dyn Future<Output = ()> + Send>>,
    _permit: OwnedSemaphorePermit,
    _anonymous: Option<EvictablePermit>,
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.cut.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let (filled_before, has_capacity) = (buf.filled().len(), buf.remaining() > 0);
        let read_result = Pin::new(&mut self.stream).poll_read(cx, buf);
        if has_capacity && read_result.is_ready() {
            self.peer.line.record_read_result(&read_result, buf.filled().len() == filled_before, self.clock.instant());
        }
        read_result
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    /// Without vectored writes, each frame header would be its own TLS record and packet.
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Opens a port for other nodes.
///
/// # Errors
/// If the address cannot be listened on.
pub async fn bind_node_listener(addr: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(addr).await?;
    // The MSS is announced to connecting clients, so it applies in both directions. Most networks work without it.
    let _ = SockRef::from(&listener).set_tcp_mss(TCP_MSS);
    Ok(listener)
}

/// Serves `service` on `listener` until `stop_token` is cancelled. Every request carries a [`Peer`] in its extensions.
///
/// # Errors
/// If the server itself fails; errors on individual connections do not count.
pub async fn serve_grpc_over_tls<S>(
    listener: TcpListener,
    tls: Arc<Tls>,
    timing: Timing,
    clock: Arc<dyn Clock>,
    service: S,
    stop_token: CancellationToken,
) -> Result<(), Error>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    let (sender, receiver) = mpsc::channel::<Result<Connection, io::Error>>(HANDSHAKES_MAX);
    let force_close = CancellationToken::new();
    let acceptor_config = AcceptorConfig { tls, timing, clock: clock.clone() };
    #[expect(clippy::disallowed_methods, reason = "aborted below, when the server has ended")]
    let accept_task =
        tokio::spawn(accept_loop(listener, acceptor_config, sender, stop_token.clone(), force_close.clone()));
    #[expect(clippy::disallowed_methods, reason = "aborted below, when the server has ended")]
    let force_close_task = tokio::spawn({
        let (stop_token, force_close) = (stop_token.clone(), force_close.clone());
        async move {
            stop_token.cancelled().await;
            clock.sleep(DRAIN_TIMEOUT).await;
            force_close.cancel();
        }
    });
    let result = Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .initial_stream_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keepalive_interval(Some(timing.keepalive_interval()))
        .http2_keepalive_timeout(Some(timing.keepalive_timeout()))
        .serve_with_incoming_shutdown(service, ReceiverStream::new(receiver), stop_token.clone().cancelled_owned())
        .await;
    stop_token.cancel();
    force_close.cancel();
    force_close_task.abort();
    if let Err(error) = accept_task.await {
        tracing::error!(%error, "the task that accepts connections failed");
    }
    result
}

/// The TLS settings and timeouts for accepting connections.
#[derive(Debug, Clone)]
struct AcceptorConfig {
    tls: Arc<Tls>,
    timing: Timing,
    clock: Arc<dyn Clock>,
}

async fn accept_loop(
    listener: TcpListener,
    config: AcceptorConfig,
    sender: mpsc::Sender<Result<Connection, io::Error>>,
    stop_token: CancellationToken,
    force_close: CancellationToken,
) {
    let connection_permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let (handshake_limiter, anonymous_limiter) =
        (EvictingLimiter::new(HANDSHAKES_MAX), EvictingLimiter::new(ANONYMOUS_MAX));
    let log_throttle = LogThrottle::new(config.clock.clone());
    // The handshake tasks are aborted with this loop, because their connections would no longer be served.
    let mut handshake_tasks = JoinSet::new();
    loop {
        let Ok(permit) = connection_permits.clone().acquire_owned().await else { return };
        // Cancel safe: a connection is taken out of the queue only when `accept` returns it.
        let new_connection = tokio::select! {
            () = stop_token.cancelled() => return,
            new_connection = listener.accept() => new_connection,
        };
        let (stream, addr) = match new_connection {
            Ok(new_connection) => new_connection,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                config.clock.sleep(config.timing.scaled_millis(100)).await;
                continue;
            }
        };
        let (config, sender, force_close, anonymous_limiter) =
            (config.clone(), sender.clone(), force_close.clone(), anonymous_limiter.clone());
        while handshake_tasks.try_join_next().is_some() {}
        let (handshake_permit, log_throttle) = (handshake_limiter.acquire(addr.ip()), log_throttle.clone());
        handshake_tasks.spawn(async move {
            // Cancel safe: an abandoned handshake closes its connection.
            let handshake_result = tokio::select! {
                handshake_result = tls_handshake(stream, addr, &config) => handshake_result,
                () = handshake_permit.wait_until_evicted() => Err("too many concurrent TLS handshakes, most of them from this client's \
                         address".into()),
            };
            drop(handshake_permit);
            match handshake_result {
                // The send fails only if the server has stopped.
                Ok((stream, peer)) => {
                    let connection = build_connection(stream, peer, permit, &anonymous_limiter, force_close, &config);
                    drop(sender.send(Ok(connection)).await);
                }
                Err(reason) => {
                    if let Some(suppressed_count) = log_throttle.should_log(Some(addr), &reason) {
                        tracing::warn!(%addr, reason, unsaid = suppressed_count, "refused a connection");
                    }
                }
            }
        });
    }
}

/// Waits until the connection's certificate is no longer trusted because its root was dropped.
///
/// The expiry of a worker's certificate does not close its connection. Nodes keep their connections after renewing certificates, so all of
/// them would otherwise be disconnected at once. The expiry of a manager's certificate does close it, because Raft remembers a removed
/// manager only until that time.
async fn wait_until_certificate_untrusted(
    tls: &Tls,
    chain: &[CertificateDer<'static>],
    is_manager: bool,
    clock: &dyn Clock,
) {
    let (mut credentials, connected_at) = (tls.watch_credentials(), clock.now());
    while credentials.borrow_and_update().trusts_chain(chain, if is_manager { clock.now() } else { connected_at }) {
        if credentials.changed().await.is_err() {
            return;
        }
    }
}

/// Wraps an accepted TLS stream. Connections without a client certificate need only one or two requests, so their number and lifetime are
/// limited.
fn build_connection(
    stream: TlsStream<TcpStream>,
    peer: Peer,
    permit: OwnedSemaphorePermit,
    anonymous_limiter: &EvictingLimiter,
    force_close: CancellationToken,
    config: &AcceptorConfig,
) -> Connection {
    if let Some(is_manager) = peer.caller.as_ref().map(Caller::is_manager) {
        let cert_chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let (tls, clock) = (config.tls.clone(), config.clock.clone());
        let close_signal = Box::pin(async move {
            // Cancel safe: both arms only wait.
            tokio::select! {
                () = force_close.cancelled_owned() => {}
                () = wait_until_certificate_untrusted(&tls, &cert_chain, is_manager, clock.as_ref()) => {}
            }
        });
        let clock = config.clock.clone();
        return Connection { stream, peer, clock, cut: close_signal, _permit: permit, _anonymous: None };
    }
    let anonymous_permit = anonymous_limiter.acquire(peer.addr.map_or(Ipv4Addr::UNSPECIFIED.into(), |addr| addr.ip()));
    let (max_lifetime, clock, eviction_signal) =
        (config.timing.anonymous_connection_timeout(), config.clock.clone(), anonymous_permit.wait_until_evicted());
    let close_signal = Box::pin(async move {
        // Cancel safe: both arms only wait.
        tokio::select! {
            _ = clock.timeout(max_lifetime, force_close.cancelled_owned()) => {}
            () = eviction_signal => {}
        }
    });
    Connection {
        stream,
        peer,
        clock: config.clock.clone(),
        cut: close_signal,
        _permit: permit,
        _anonymous: Some(anonymous_permit),
    }
}

async fn tls_handshake(
    stream: TcpStream,
    addr: SocketAddr,
    config: &AcceptorConfig,
) -> Result<(TlsStream<TcpStream>, Peer), String> {
    super::set_low_latency(&stream);
    let credentials = config.tls.current_credentials();
    let handshake = TlsAcceptor::from(credentials.server.clone()).accept(stream);
    let stream = match config.clock.timeout(config.timing.connect_timeout(), handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(describe_tls_error(&error)),
        Err(_) => return Err("no TLS handshake in time".into()),
    };
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let caller = match certificate {
        Some(certificate) => {
            let mut caller = parse_certificate_identity(certificate).map_err(|error| error.to_string())?;
            if caller.cluster_id != credentials.identity.cluster_id {
                return Err(format!("the certificate belongs to another swarm ({})", caller.cluster_id));
            }
            caller.addr = Some(addr);
            Some(caller)
        }
        None => None,
    };
    Ok((stream, Peer { caller, addr: Some(addr), ..Peer::default() }))
}

fn describe_tls_error(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(_)) => "it is not TLS".into(),
        // All swarms' roots have the same name, so a foreign certificate shows up as a bad signature.
        Some(rustls::Error::InvalidCertificate(
            rustls::CertificateError::BadSignature | rustls::CertificateError::UnknownIssuer,
        )) => "its certificate is not of this swarm".into(),
        Some(rustls::Error::InvalidCertificate(inner)) => format!("its certificate is refused: {inner:?}"),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use http_body_util::{BodyExt, Full};
    use skep_cluster_api::ca_client::CaClient;
    use skep_cluster_api::ca_server::CaServer;
    use skep_cluster_api::{GetRootCaRequest, NodeRole};
    use skep_cluster_model::env::AgentEnv;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tonic::service::Routes;

    use super::*;
    use crate::pki::{NODE_VALIDITY, NodeKey, RootKey, new_root, sign_node};
    use crate::testing::RespondingCa;
    use crate::{Credentials, Peers, channel_to_node};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Long timeouts, to allow for scheduling delays on a busy host.
    fn timing() -> Timing {
        Timing::scaled(4.0)
    }

    fn credentials(root: &RootKey, cluster: &str, validity: Duration, now: SystemTime) -> Credentials {
        trusting(root.cert_pem.as_bytes(), root, cluster, validity, now)
    }

    /// Credentials signed by `root` that trust `roots`.
    fn trusting(roots: &[u8], root: &RootKey, cluster: &str, validity: Duration, now: SystemTime) -> Credentials {
        let key = NodeKey::generate().unwrap();
        let node = Caller { node_id: "n".into(), role: NodeRole::Manager, cluster_id: cluster.into(), addr: None };
        let chain = sign_node(root, &key.request_pem, &node, validity, now).unwrap();
        Credentials::from_pem(roots, chain.as_bytes(), key.key_pem.as_bytes(), &AgentEnv::system().clock).unwrap()
    }

    async fn ask(tls: &Arc<Tls>, addr: SocketAddr) -> Result<(), tonic::Status> {
        let channel = Peers::new(tls.clone(), timing(), AgentEnv::system().clock).channel(&addr.to_string()).unwrap();
        CaClient::new(channel).get_root_ca(GetRootCaRequest {}).await.map(drop)
    }

    #[tokio::test]
    async fn tls_rejects_foreign_or_expired_certificates_and_uses_renewed_ones() {
        let now = SystemTime::now();
        let root = new_root(now - HOUR * 24).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let server = Arc::new(Tls::new(credentials(&root, "c", NODE_VALIDITY, now)));
        let routes = Routes::new(CaServer::new(RespondingCa)).prepare();
        let (stop, clock) = (CancellationToken::new(), AgentEnv::system().clock);
        let serving =
            tokio::spawn(serve_grpc_over_tls(listener, server.clone(), timing(), clock, routes, stop.clone()));

        let client = Arc::new(Tls::new(credentials(&root, "c", NODE_VALIDITY, now)));
        ask(&client, addr).await.unwrap();
        let by_id = async |node: &str| channel_to_node(addr, &node.into(), &client, timing()).await;
        by_id("n").await.unwrap();
        by_id("m").await.unwrap_err();
        client.replace_credentials(credentials(&root, "other", NODE_VALIDITY, now));
        ask(&client, addr).await.unwrap_err();
        client.replace_credentials(credentials(&root, "c", HOUR, now - HOUR * 2));
        ask(&client, addr).await.unwrap_err();
        // Renew while the server runs: the next connection presents the new certificate.
        client.replace_credentials(credentials(&root, "c", HOUR, now));
        ask(&client, addr).await.unwrap();
        server.replace_credentials(credentials(&root, "c", HOUR, now - HOUR * 2));
        ask(&client, addr).await.unwrap_err();
        server.replace_credentials(credentials(&root, "c", HOUR, now));
        ask(&client, addr).await.unwrap();
        stop.cancel();
        serving.await.unwrap().unwrap();
    }

    /// Returns the server's handshake result, and what the client reads: a TLS error or the bytes.
    async fn handshake(
        server: Credentials,
        client: impl AsyncFnOnce(TcpStream) -> Result<Vec<u8>, io::Error>,
    ) -> (Result<(), String>, Result<Vec<u8>, String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let tls = Arc::new(Tls::new(server));
        let config = AcceptorConfig { tls, timing: timing(), clock: AgentEnv::system().clock };
        let serving = async {
            let (stream, addr) = listener.accept().await.unwrap();
            tls_handshake(stream, addr, &config).await.map(drop)
        };
        let connecting = async {
            let read = client(TcpStream::connect(addr).await.unwrap()).await;
            read.map_err(|error| describe_tls_error(&error))
        };
        tokio::join!(serving, connecting)
    }

    async fn in_tls(stream: TcpStream, client: Credentials) -> Result<Vec<u8>, io::Error> {
        let name = rustls_pki_types::ServerName::try_from(super::super::tls::MANAGER_NAME).unwrap();
        let mut stream = tokio_rustls::TlsConnector::from(client.client).connect(name, stream).await?;
        let mut read = Vec::new();
        stream.read_to_end(&mut read).await.map(|_| read)
    }

    #[tokio::test]
    async fn rejected_tls_handshake_reports_reason_on_both_sides() {
        let now = SystemTime::now();
        let (root, foreign) = (new_root(now).unwrap(), new_root(now).unwrap());
        let mut both = root.cert_pem.clone();
        both.push_str(&foreign.cert_pem);
        let server = || credentials(&root, "c", NODE_VALIDITY, now);

        let plain = async |mut stream: TcpStream| {
            stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
            let mut read = Vec::new();
            stream.read_to_end(&mut read).await.map(|_| read)
        };
        let (server_result, read) = handshake(server(), plain).await;
        assert_eq!(server_result, Err("it is not TLS".into()));
        // The client gets only a fatal TLS alert.
        let read = read.unwrap();
        assert_eq!((read[0], read.len(), read[5]), (21, 7, 2), "{read:?}");

        let client = trusting(both.as_bytes(), &foreign, "c", NODE_VALIDITY, now);
        let (server_result, read) = handshake(server(), async |stream| in_tls(stream, client).await).await;
        assert_eq!(server_result, Err("its certificate is not of this swarm".into()));
        assert_eq!(read, Err("received fatal alert: DecryptError".into()));

        let client = credentials(&foreign, "c", NODE_VALIDITY, now);
        let (server_result, read) = handshake(server(), async |stream| in_tls(stream, client).await).await;
        assert_eq!(server_result, Err("received fatal alert: DecryptError".into()));
        assert_eq!(read, Err("its certificate is not of this swarm".into()));

        let client = credentials(&root, "other", NODE_VALIDITY, now);
        let (server_result, _) = handshake(server(), async |stream| in_tls(stream, client).await).await;
        assert_eq!(server_result, Err("the certificate belongs to another swarm (other)".into()));
    }

    #[tokio::test]
    async fn accepted_socket_limits_unsent_bytes_with_tcp_notsent_lowat() {
        let now = SystemTime::now();
        let tls = Arc::new(Tls::new(credentials(&new_root(now).unwrap(), "c", NODE_VALIDITY, now)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        drop(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let (stream, addr) = listener.accept().await.unwrap();
        let socket = SockRef::from(&stream).try_clone().unwrap();
        let config = AcceptorConfig { tls, timing: timing(), clock: AgentEnv::system().clock };
        assert!(tls_handshake(stream, addr, &config).await.is_err());
        assert_eq!(socket.tcp_notsent_lowat().unwrap(), crate::UNSENT_BYTES_MAX);
    }

    #[tokio::test]
    async fn unread_grpc_streams_do_not_block_other_calls() {
        let now = SystemTime::now();
        let tls = Arc::new(Tls::new(credentials(&new_root(now).unwrap(), "c", NODE_VALIDITY, now)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (stop, clock) = (CancellationToken::new(), AgentEnv::system().clock);
        let addr = listener.local_addr().unwrap().to_string();
        let channel = Peers::new(tls.clone(), timing(), clock.clone()).channel(&addr).unwrap();
        let (keep, _unread) = mpsc::channel::<Body>(40);
        let service = tower::service_fn(move |request: Request<Body>| {
            let (keep, is_read) = (keep.clone(), request.uri().path() == "/read");
            let body = request.into_body();
            async move {
                if is_read {
                    BodyExt::collect(body).await.unwrap();
                } else {
                    keep.try_send(body).unwrap();
                }
                Ok::<_, Infallible>(Response::new(Body::empty()))
            }
        });
        let serving = tokio::spawn(serve_grpc_over_tls(listener, tls, timing(), clock.clone(), service, stop.clone()));
        let mut responses = Vec::new();
        for path in ["/unread"; 40].into_iter().chain(["/read"]) {
            let body = Body::new(Full::new(bytes::Bytes::from(vec![0_u8; CALL_WINDOW as usize])));
            let call = tower::ServiceExt::oneshot(channel.clone(), Request::post(path).body(body).unwrap());
            responses.push(clock.timeout(timing().request_timeout(), call).await.unwrap().unwrap());
        }
        assert!(responses.iter().all(|response| response.status().is_success()));
        stop.cancel();
        serving.await.unwrap().unwrap();
    }
}
