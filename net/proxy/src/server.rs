//! The proxy's handle: accepts connections, and serves each until it ends or is idle.

use std::io::{self, Write};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use skep_routes::contains_address;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access_log::AccessLog;
use crate::client_socket::{ClientSocket, ResetOnAbort};
use crate::client_stream::{ClientStream, Stream};
use crate::configuration::Configuration;
use crate::connection::Connection;
use crate::pool::Dialer;
use crate::state::State;
use crate::tls::{ACME_PROTOCOL, TlsServer};
use crate::{Limits, Metrics, Scheme, SocketFactory, Update, http1, http2, lock, proxy_protocol};

const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
const ACCEPT_RETRY: Duration = Duration::from_millis(250);

/// The resources and settings needed to create a `Proxy`: the access log, the socket factories and the limits.
pub struct Options {
    /// The access log's output. A dedicated thread writes whole lines to it.
    pub access_log: Box<dyn Write + Send>,
    /// Creates sockets for connections to servers outside the swarm.
    pub host_socket: SocketFactory,
    /// Creates sockets for connections to tasks.
    pub task_socket: SocketFactory,
    /// The proxy's limits.
    pub limits: Limits,
}

/// A handle to the HTTP proxy. Clones share the same proxy.
#[derive(Clone)]
pub struct Proxy(Arc<Server>);

struct Server {
    state: Arc<State>,
    configuration: Mutex<Configuration>,
    tls: TlsServer,
    permits: Arc<Semaphore>,
}

impl Proxy {
    /// A proxy without routes.
    pub fn new(Options { access_log, host_socket, task_socket, limits }: Options) -> io::Result<Self> {
        let proxy_state = Arc::new(State {
            limits,
            tables: Mutex::default(),
            dialer: Dialer { host_socket, task_socket, drivers: TaskTracker::new() },
            access_log: AccessLog::start(access_log)?,
            buffers: Default::default(),
            unrouted: Mutex::default(),
            clients: TaskTracker::new(),
            retired: CancellationToken::new(),
        });
        let tls = TlsServer::new(proxy_state.clone()).map_err(io::Error::other)?;
        let connection_permits = Arc::new(Semaphore::new(limits.connections));
        Ok(Self(Arc::new(Server {
            state: proxy_state,
            configuration: Mutex::default(),
            tls,
            permits: connection_permits,
        })))
    }

    /// Changes the configuration for all later requests. Returns why entries could not be used.
    pub fn apply(&self, update: Update) -> Vec<String> {
        lock(&self.0.configuration).apply(update, &self.0.state)
    }

    /// Serves until [`Proxy::retire`] was called and the last connection has ended.
    pub async fn serve(&self, listeners: Vec<(Scheme, std::net::TcpListener)>) -> io::Result<()> {
        let proxy_state = &self.0.state;
        let serve_future = async {
            let accept_loops = listeners.into_iter().map(|(scheme, listener)| self.0.accept(scheme, listener));
            proxy_state.retired.run_until_cancelled(futures::future::try_join_all(accept_loops)).await.transpose()?;
            proxy_state.clients.close();
            proxy_state.clients.wait().await;
            proxy_state.access_log.flush();
            Ok(())
        };
        let sweep_loop = async {
            loop {
                sleep(SWEEP_INTERVAL).await;
                // Use `try_lock`, so that a configuration update does not block the requests on this thread.
                if let Ok(mut configuration) = self.0.configuration.try_lock() {
                    configuration.upstreams.sweep(Instant::now());
                }
            }
        };
        tokio::select! {
            result = serve_future => result,
            never = sweep_loop => never,
        }
    }

    /// Stops accepting, and closes each connection after its next response. Tunnels continue.
    pub fn retire(&self) {
        self.0.state.retired.cancel();
    }

    /// The counts of served and failed requests of the current routes.
    pub fn outcomes(&self) -> Vec<crate::Outcomes> {
        lock(&self.0.configuration).outcomes()
    }

    /// Returns the proxy's current connection and request counters.
    pub fn metrics(&self) -> Metrics {
        let proxy_state = &self.0.state;
        let unrouted_metrics = lock(&proxy_state.unrouted).clone();
        let routes = lock(&self.0.configuration)
            .route_metrics()
            .chain([unrouted_metrics])
            .filter(|route| !route.requests.is_empty())
            .collect();
        Metrics {
            connections: proxy_state.clients.len() as u64,
            dropped_log_lines: proxy_state.access_log.dropped_lines(),
            routes,
        }
    }
}

impl Server {
    async fn accept(self: &Arc<Self>, scheme: Scheme, listener: std::net::TcpListener) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        let listener = TcpListener::from_std(listener)?;
        // Acquire the permit before accepting. At the limit, connections then stay in the kernel's queue, where a replacement proxy process
        // can accept them too.
        while let Ok(permit) = self.permits.clone().acquire_owned().await {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let client = peer.ip().to_canonical();
                    self.state.clients.spawn(self.clone().serve_client(stream, scheme, client, permit));
                }
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, port, "cannot accept a connection");
                    sleep(ACCEPT_RETRY).await;
                }
            }
        }
        Ok(())
    }

    /// Serves one client connection. Failures before the first request are routine on the internet, so they are not logged.
    async fn serve_client(
        self: Arc<Self>,
        mut stream: TcpStream,
        scheme: Scheme,
        mut client: IpAddr,
        permit: OwnedSemaphorePermit,
    ) -> Option<()> {
        let deadline = Instant::now() + self.state.limits.first_request;
        if contains_address(&self.state.tables().settings.proxy_protocol_from, client) {
            client = timeout_at(deadline, proxy_protocol::read_header(&mut stream)).await.ok()?.ok()?.unwrap_or(client);
        }
        let reset_on_abort = ResetOnAbort::default();
        let stream: Box<dyn Stream> = match scheme {
            Scheme::Http => Box::new(ClientSocket::new(stream, &reset_on_abort)),
            Scheme::Https => {
                let acceptor = self.tls.acceptor(|| Some(stream.local_addr().ok()?.ip().to_canonical()));
                let stream = timeout_at(deadline, acceptor.accept(ClientSocket::new(stream, &reset_on_abort)))
                    .await
                    .ok()?
                    .ok()?;
                // An ACME TLS-ALPN-01 challenge is answered by the TLS handshake alone, so no HTTP is served afterwards.
                (stream.get_ref().1.alpn_protocol() != Some(ACME_PROTOCOL)).then(|| Box::new(stream))?
            }
        };
        let connection = Arc::new(Connection::new(self.state.clone(), scheme, client, deadline, permit)?);
        let stream = timeout_at(deadline, ClientStream::open(stream, connection.clone())).await.ok()?.ok()?;
        self.serve_requests(stream, &connection, reset_on_abort).await;
        Some(())
    }

    async fn serve_requests(&self, stream: ClientStream, connection: &Arc<Connection>, reset_on_abort: ResetOnAbort) {
        let close_signal = Notify::new();
        let mut connection_future = if stream.is_http2() {
            http2::server::serve(stream, connection, close_signal.notified()).boxed()
        } else {
            http1::serve(stream, connection, reset_on_abort, close_signal.notified()).boxed()
        };
        let mut is_closing = false;
        loop {
            // Check the connection's deadline at least once per keep-alive period. A request that finishes can move the deadline earlier,
            // but never to less than one keep-alive period from now, so no deadline is missed.
            let next_check = connection.deadline().min(Instant::now() + self.state.limits.keep_alive);
            tokio::select! {
                biased;
                () = &mut connection_future => return,
                () = connection.shut_down.notified(), if !is_closing => {}
                () = sleep_until(next_check) => {
                    if Instant::now() < connection.deadline() {
                        continue;
                    } else if is_closing {
                        return;
                    }
                }
            }
            is_closing = true;
            connection.extend_deadline(Instant::now());
            close_signal.notify_one();
        }
    }
}
