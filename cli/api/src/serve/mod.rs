//! The HTTP server: listeners, connection limits, idle shutdown and graceful shutdown.
//!
//! ```text
//! socket → a place → TLS → HTTP/1.1 → version → route
//! ```
//!
//! A connection holds its permit until it is closed, whether it carries a request, a stream or a terminal session. That
//! is how the server knows when it is idle.

mod connection;
mod sockets;
mod tcp;
mod tls;

use std::error::Error;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderValue, Request, Response};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use skep_engine::DOCKER_VERSION;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use self::connection::{Connection, ConnectionPermit};
use self::sockets::{AcceptedConnection, ListeningSocket};
pub use self::tls::{Identity, TlsFiles};
use crate::Node;
use crate::hijack::ConnectionClaim;
use crate::transfer::{ActivityCounts, PRESENT};
use crate::version::{self, Version};

/// Maximum concurrent connections per socket; further clients wait until one is closed.
const CONNECTIONS_MAX: usize = 16 << 10;
/// Time limit for sending request headers, and for idling between two requests.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The size limit for request headers and for buffered body data. One header can hold credentials for many registries.
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// The size limit for a buffered body. Archives are streamed and exempt.
const BODY_BYTES_MAX: usize = 4 << 20;
/// How long in-flight requests get to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// The delay after a failed accept: the process may be out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// An address or socket to listen on.
#[derive(Debug)]
pub enum Listening {
    /// A Unix socket that the server creates.
    Unix(PathBuf),
    /// A TCP address to listen on.
    Tcp(SocketAddr),
    /// A listening socket inherited from the parent process (socket activation).
    Open(OwnedFd),
}

/// Which clients may connect over TCP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TcpClients {
    /// The API server accepts no TCP clients.
    #[default]
    Nobody,
    /// Clients with a valid certificate.
    Certified(TlsFiles),
    /// Any client, which then has full control of the host.
    Everybody,
    /// Any client may connect, and the HTTP handlers authenticate it. Uses TLS if there is a server certificate.
    Asked(Option<Identity>),
}

/// Access control and idle timeout of the server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServeOptions {
    /// The group of the Unix sockets created here; defaults to the owner's group.
    pub group: Option<u32>,
    /// File mode of the Unix sockets.
    pub mode: u32,
    /// Which clients may connect over TCP.
    pub tcp: TcpClients,
    /// The server exits after this long without a connection.
    pub idle: Option<Duration>,
}

/// Why the server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A socket cannot be opened.
    #[error("cannot listen on {place}")]
    Listen {
        /// The socket's address.
        place: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// TCP was requested without an access policy.
    #[error(
        "any client that can connect to tcp://{0} gets full control of this host: require client certificates \
         (--tlscacert, --tlscert, --tlskey), or allow all clients (--insecure-tcp)"
    )]
    Unprotected(SocketAddr),
    /// A certificate or key file is unusable.
    #[error("cannot use {path}: {reason}", path = path.display())]
    Certificate {
        /// The path of the certificate or key file.
        path: PathBuf,
        /// Why the file is unusable.
        reason: String,
    },
}

/// Serves the Docker API until `stop` completes or the idle timeout expires. In-flight requests then get a short grace
/// period.
///
/// # Errors
/// A socket cannot be opened, or TCP has no access policy.
pub async fn serve(
    node: Node,
    listen_endpoints: Vec<Listening>,
    options: &ServeOptions,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let run_root = node.engine.roots().run_root.clone();
    run_server(crate::build_api_router(node), HttpDialect::Dockers, listen_endpoints, options, &run_root, stop).await
}

/// Serves `router` as plain HTTP, without Docker's API versioning. `run_root` is skep's runtime state directory.
///
/// # Errors
/// Same errors as [`serve`].
pub async fn serve_pages(
    router: Router,
    listen_endpoints: Vec<Listening>,
    options: &ServeOptions,
    run_root: &Path,
    shutdown_signal: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    run_server(router, HttpDialect::Plain, listen_endpoints, options, run_root, shutdown_signal).await
}

async fn run_server(
    router: Router,
    dialect: HttpDialect,
    listening: Vec<Listening>,
    options: &ServeOptions,
    run_root: &Path,
    shutdown_signal: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let mut listeners = Vec::new();
    for listening in listening {
        let socket = ListeningSocket::open(listening, options, run_root).await?;
        listeners.push(LimitedListener { socket, permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)) });
    }
    let server = Server {
        router: router.layer(DefaultBodyLimit::max(BODY_BYTES_MAX)),
        dialect,
        present: watch::Sender::new(ActivityCounts::default()),
        stopping: CancellationToken::new(),
        conversations: TaskTracker::new(),
    };
    let mut activity = server.present.subscribe();
    let mut shutdown_signal = pin!(shutdown_signal);
    loop {
        let (stop_accepting, mut accept_tasks) = (CancellationToken::new(), JoinSet::new());
        for listener in listeners {
            accept_tasks.spawn(server.clone().accept_connections(listener, stop_accepting.clone()));
        }
        // Cancel safe: both futures only wait.
        let stop_requested = tokio::select! {
            () = &mut shutdown_signal => true,
            () = wait_until_idle(server.present.subscribe(), options.idle) => false,
        };
        stop_accepting.cancel();
        listeners = accept_tasks.join_all().await;
        // After an idle timeout, check the activity again, because a client may have connected just before accepting stopped.
        if stop_requested || *activity.borrow() == ActivityCounts::default() {
            break;
        }
    }
    drop(listeners);
    server.stopping.cancel();
    // Connections that do not finish in time are dropped with the runtime.
    tokio::time::timeout(SHUTDOWN_GRACE, activity.wait_for(|activity| activity.active == 0)).await.ok();
    Ok(())
}

/// Returns once the server has been idle for `idle_timeout`.
async fn wait_until_idle(mut activity: watch::Receiver<ActivityCounts>, idle_timeout: Option<Duration>) {
    let Some(idle_timeout) = idle_timeout else { return std::future::pending().await };
    while activity.wait_for(|activity| *activity == ActivityCounts::default()).await.is_ok() {
        if tokio::time::timeout(idle_timeout, activity.changed()).await.is_err() {
            return;
        }
    }
}

/// A listening socket and its connection permits.
struct LimitedListener {
    socket: ListeningSocket,
    permits: Arc<Semaphore>,
}

/// Whether the server follows the Docker API's conventions or serves plain HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HttpDialect {
    /// Paths may start with an API version, and responses carry Docker's headers.
    Dockers,
    /// Plain HTTP.
    Plain,
}

/// State shared by all connections.
#[derive(Clone)]
struct Server {
    router: Router,
    dialect: HttpDialect,
    present: watch::Sender<ActivityCounts>,
    stopping: CancellationToken,
    conversations: TaskTracker,
}

impl Server {
    /// Accepts connections until `stop_accepting` is cancelled.
    async fn accept_connections(self, listener: LimitedListener, stop_accepting: CancellationToken) -> LimitedListener {
        // Cancel safe: a connection leaves the backlog only when `accept_with_permit` returns it.
        while let Some(accept_result) = stop_accepting.run_until_cancelled(self.accept_with_permit(&listener)).await {
            match accept_result {
                Ok((accepted_connection, permit)) => {
                    drop(self.conversations.spawn(self.clone().handshake_and_serve(accepted_connection, permit)))
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
        listener
    }

    async fn accept_with_permit(
        &self,
        listener: &LimitedListener,
    ) -> io::Result<(AcceptedConnection, ConnectionPermit)> {
        let permit = match Arc::clone(&listener.permits).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                tracing::warn!(
                    connections = CONNECTIONS_MAX,
                    "connection limit reached; new clients wait until others disconnect"
                );
                Arc::clone(&listener.permits).acquire_owned().await.map_err(io::Error::other)?
            }
        };
        let accepted_connection = listener.socket.accept().await?;
        Ok((accepted_connection, ConnectionPermit::new(permit, &self.present)))
    }

    async fn handshake_and_serve(self, accepted: AcceptedConnection, permit: ConnectionPermit) {
        match accepted.perform_tls_handshake().await {
            Ok(stream) => self.serve_http(Connection::new(stream, permit)).await,
            Err(error) => tracing::warn!(%error, "refused a connection"),
        }
    }

    async fn serve_http(self, connection: Connection) {
        let (router, http_dialect, activity_tx) = (self.router, self.dialect, self.present);
        let service = service_fn(move |request| {
            PRESENT.scope(activity_tx.clone(), handle_request(router.clone(), http_dialect, request))
        });
        let mut http_builder = http1::Builder::new();
        http_builder.timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
        // Scripts match header names in Docker's capitalization.
        http_builder.title_case_headers(true);
        let mut http_connection = http_builder.serve_connection(TokioIo::new(connection), service).with_upgrades();
        // Cancel safe: the connection future is polled again below.
        let result = match self.stopping.run_until_cancelled(&mut http_connection).await {
            Some(result) => result,
            None => {
                Pin::new(&mut http_connection).graceful_shutdown();
                (&mut http_connection).await
            }
        };
        let Err(error) = result else { return };
        let hijack_claim = error.source().and_then(|source| source.downcast_ref::<ConnectionClaim>());
        match (hijack_claim, http_connection.into_parts()) {
            (Some(hijack_claim), Some(connection_parts)) => {
                let connection = connection_parts.io.into_inner();
                hijack_claim.transfer_connection(
                    connection_parts.read_buf,
                    connection.duplicate_unix_socket_fd(),
                    connection,
                );
            }
            _ => tracing::debug!(%error, "a connection broke"),
        }
    }
}

/// Handles one HTTP request.
///
/// # Errors
/// The handler has hijacked the connection, so there is no response.
async fn handle_request(
    router: Router,
    dialect: HttpDialect,
    request: Request<Incoming>,
) -> Result<Response<Body>, ConnectionClaim> {
    let request = request.map(Body::new);
    if dialect == HttpDialect::Plain {
        return Ok(router.oneshot(request).await.unwrap_or_else(|never| match never {}));
    }
    let mut response = match version::strip_version_prefix(request) {
        Ok(request) => router.oneshot(request).await.unwrap_or_else(|never| match never {}),
        Err(failure) => failure.into_response(),
    };
    if let Some(hijack_claim) = response.extensions_mut().remove::<ConnectionClaim>() {
        return Err(hijack_claim);
    }
    let headers = response.headers_mut();
    for (name, value) in [("docker-experimental", "false"), ("ostype", "linux")] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    // Older clients read the daemon's OS from the `Server` header.
    let version_headers =
        [("api-version", Version::NEWEST.to_string()), ("server", format!("Docker/{DOCKER_VERSION} (linux)"))];
    for (name, value) in version_headers {
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(name, value);
        }
    }
    Ok(response)
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use axum::routing::post;
    use futures::FutureExt;
    use skep_engine::Engine;
    use skep_engine::host::images::BuildRelay;
    use skep_engine::swarm::AgentProgram;
    use skep_image::Environment;
    use skep_runtime::Roots;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use tokio_util::io::ReaderStream;

    use super::*;
    use crate::failure::Failure;
    use crate::hijack::Hijack;
    use crate::query::IgnoredBody;
    use crate::transfer::ActivityGuard;

    pub(crate) fn node(directory: &std::path::Path) -> Node {
        let (root, run_root) = (directory.join("root"), directory.join("run"));
        let engine = Engine::new(Roots { root, run_root, cgroup_parent: "/skep".to_owned() });
        Node {
            builds: BuildRelay::new(engine.clone(), None),
            engine,
            program: AgentProgram { path: "/nowhere".into(), log_level: "error".to_owned() },
            environment: Environment::new(|_| None, 0),
        }
    }

    fn server(router: Router) -> Server {
        Server {
            router,
            dialect: HttpDialect::Dockers,
            present: watch::Sender::new(ActivityCounts::default()),
            stopping: CancellationToken::new(),
            conversations: TaskTracker::new(),
        }
    }

    async fn send_request(socket: &std::path::Path, request: &str) -> String {
        let mut client = UnixStream::connect(socket).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn api_server_responds_until_stopped_then_removes_its_socket() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("run/docker.sock");
        let options = ServeOptions { mode: 0o600, ..ServeOptions::default() };
        let client = async {
            while !socket.exists() {
                tokio::task::yield_now().await;
            }
            let mut responses = Vec::new();
            for address in ["/v1.41/_ping", "/v1.99/_ping", "/nothing"] {
                let request = format!("GET {address} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n");
                responses.push(send_request(&socket, &request).await);
            }
            responses
        };
        let (ended, responses) = {
            let (stop_tx, stop) = tokio::sync::oneshot::channel();
            let served = serve(node(directory.path()), vec![Listening::Unix(socket.clone())], &options, stop.map(drop));
            tokio::join!(served, client.inspect(move |_| stop_tx.send(()).unwrap()))
        };
        ended.unwrap();
        assert!(responses[0].starts_with("HTTP/1.1 200") && responses[0].ends_with("OK"), "{}", responses[0]);
        assert!(responses[0].contains("\r\nApi-Version: 1."), "{}", responses[0]);
        assert!(responses[1].starts_with("HTTP/1.1 400") && responses[1].contains("too new"), "{}", responses[1]);
        assert!(
            responses[2].starts_with("HTTP/1.1 404") && responses[2].contains("page not found"),
            "{}",
            responses[2]
        );
        assert!(!socket.exists());
    }

    #[tokio::test]
    async fn connection_is_hijacked_with_or_without_upgrade_header() {
        async fn repeat(request: Request<Body>) -> Result<Response<Body>, Failure> {
            let (hijack, IgnoredBody) = Hijack::read_request(request).await?;
            Ok(hijack.respond_and_run_session("a/b", ReaderStream::new))
        }
        let server = server(Router::new().route("/", post(repeat)));
        let upgrade_headers = "Connection: Upgrade\r\nUpgrade: tcp\r\n";
        let plain = "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n";
        let upgraded = format!("HTTP/1.1 101 UPGRADED\r\nContent-Type: a/b\r\n{upgrade_headers}\r\n");
        for (request_headers, head) in [("", plain), (upgrade_headers, upgraded.as_str())] {
            let (server_end, mut client_end) = UnixStream::pair().unwrap();
            let slot = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
            let permit = ConnectionPermit::new(slot, &server.present);
            let talked = async {
                let request =
                    format!("POST / HTTP/1.1\r\nHost: docker\r\nContent-Length: 2\r\n{request_headers}\r\n{{}}");
                client_end.write_all(request.as_bytes()).await.unwrap();
                let mut response = vec![0; head.len()];
                client_end.read_exact(&mut response).await.unwrap();
                assert_eq!(String::from_utf8(response).unwrap(), head);
                client_end.write_all(b"typed").await.unwrap();
                client_end.shutdown().await.unwrap();
                let mut output = String::new();
                client_end.read_to_string(&mut output).await.unwrap();
                assert_eq!(output, "typed");
            };
            tokio::join!(server.clone().serve_http(Connection::new(Box::new(server_end), permit)), talked);
        }
        server.present.subscribe().wait_for(|present| present.active == 0).await.unwrap();
    }

    /// docker-py reads the response headers through a buffer, and bypasses the buffer for the rest.
    #[tokio::test]
    async fn hijacked_output_arrives_separately_from_response_head() {
        async fn hijack_handler(request: Request<Body>) -> Result<Response<Body>, Failure> {
            let (hijack, IgnoredBody) = Hijack::read_request(request).await?;
            Ok(hijack.respond_and_run_session("a/b", |_| ReaderStream::new(&b"said"[..])))
        }
        let server = server(Router::new().route("/", post(hijack_handler)));
        let (server_end, mut client_end) = UnixStream::pair().unwrap();
        let permit = ConnectionPermit::new(Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap(), &server.present);
        let talked = async {
            client_end.write_all(b"POST / HTTP/1.1\r\nHost: docker\r\nContent-Length: 2\r\n\r\n{}").await.unwrap();
            client_end.readable().await.unwrap();
            // The client stalls.
            tokio::time::sleep(Duration::from_millis(1500)).await;
            let (mut head, mut output) = (Vec::with_capacity(4096), String::new());
            client_end.read_buf(&mut head).await.unwrap();
            client_end.read_to_string(&mut output).await.unwrap();
            assert_eq!((head.ends_with(b"\r\n\r\n"), output.as_str()), (true, "said"));
        };
        tokio::join!(server.clone().serve_http(Connection::new(Box::new(server_end), permit)), talked);
    }

    #[tokio::test(start_paused = true)]
    async fn api_server_times_out_incomplete_requests() {
        async fn take(_: IgnoredBody) {}
        let server = server(Router::new().route("/", post(take)));
        for (request, expected) in [
            ("", ""),
            ("POST / HTTP/1.1\r\nHos", ""),
            ("POST / HTTP/1.1\r\nHost: docker\r\nContent-Length: 9\r\n\r\n{", "HTTP/1.1 408"),
        ] {
            let (server_end, mut client_end) = tokio::io::duplex(1 << 12);
            let slot = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
            let permit = ConnectionPermit::new(slot, &server.present);
            let waited = async {
                client_end.write_all(request.as_bytes()).await.unwrap();
                let mut response = String::new();
                client_end.read_to_string(&mut response).await.unwrap();
                assert_eq!(response.get(..12).unwrap_or_default(), expected, "{response}");
            };
            tokio::join!(server.clone().serve_http(Connection::new(Box::new(server_end), permit)), waited);
        }
        server.present.subscribe().wait_for(|present| present.active == 0).await.unwrap();
    }

    #[tokio::test]
    async fn accept_at_connection_limit_waits_for_a_disconnect() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docker.sock");
        let options = ServeOptions { mode: 0o600, ..ServeOptions::default() };
        let socket =
            ListeningSocket::open(Listening::Unix(path.clone()), &options, Path::new("/nowhere")).await.unwrap();
        let listener = LimitedListener { socket, permits: Arc::new(Semaphore::new(1)) };
        let server = server(Router::new());
        let _clients = [UnixStream::connect(&path).await.unwrap(), UnixStream::connect(&path).await.unwrap()];
        let first = server.accept_with_permit(&listener).await.unwrap();
        assert!(server.accept_with_permit(&listener).now_or_never().is_none());
        drop(first);
        server.accept_with_permit(&listener).await.unwrap();
    }

    #[tokio::test]
    async fn api_server_is_not_idle_while_connection_or_exec_is_active() {
        let present = watch::Sender::new(ActivityCounts::default());
        let slot = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        let permit = ConnectionPermit::new(slot, &present);
        assert_eq!(wait_until_idle(present.subscribe(), Some(Duration::ZERO)).now_or_never(), None);
        let exec_guard = PRESENT.sync_scope(present.clone(), ActivityGuard::for_exec);
        drop(permit);
        assert_eq!(wait_until_idle(present.subscribe(), Some(Duration::ZERO)).now_or_never(), None);
        drop(exec_guard);
        wait_until_idle(present.subscribe(), Some(Duration::ZERO)).await;
        assert_eq!(wait_until_idle(present.subscribe(), None).now_or_never(), None);
    }

    #[tokio::test]
    async fn api_tcp_listener_without_client_policy_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let listening = vec![Listening::Tcp("127.0.0.1:0".parse().unwrap())];
        let refused = serve(node(directory.path()), listening, &ServeOptions::default(), std::future::pending()).await;
        assert!(matches!(refused, Err(ServeError::Unprotected(_))));
    }
}
