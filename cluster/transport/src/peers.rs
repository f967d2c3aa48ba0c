//! The pool of gRPC connections to managers and single nodes, by address. They are opened on first use and reopened
//! when they break.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use skep_cluster_api::GetRootCaRequest;
use skep_cluster_api::ca_client::CaClient;
use skep_cluster_model::NodeId;
use skep_cluster_model::env::Clock;
use skep_cluster_model::timing::Timing;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};

use super::refusal::explain_handshake_error;
use super::tls::MANAGER_NAME;
use super::{CALL_WINDOW, CONNECTION_WINDOW, Tls, WireError};

/// Frame and read size for node connections, which carry bulk data. Each frame and each read costs a system call; by
/// default HTTP/2 makes one per 16 KiB and TLS one per 4 KiB.
const BULK_BYTES: u32 = 256 << 10;
/// The per-call flow control window, which allows several bulk frames in flight.
const BULK_WINDOW: u32 = 4 * BULK_BYTES;

/// The purpose of a pooled connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ConnectionKind {
    /// The connection for ordinary gRPC requests that are expected to complete quickly.
    Calls,
    /// A connection for streams that are paced by their reader. They can fill the HTTP/2 flow control window, and would delay heartbeats on
    /// a shared connection.
    Output,
    /// A separate connection for Raft's heartbeats, used while a large entry fills the `Calls` connection.
    Heartbeats,
    /// For an interactive user: a dedicated connection that no other call can fill.
    Alone,
}

/// Creates the connection to an address.
type ConnectFn = dyn Fn(&str) -> Result<Channel, WireError> + Send + Sync;

/// A pair `(external, replacement)`. `external` is an address of this host that only other hosts can connect to, so this host connects to
/// `replacement` instead.
type AddressOverride = (SocketAddr, SocketAddr);

/// One multiplexed connection for each address and purpose.
pub struct Peers {
    connect: Box<ConnectFn>,
    channels: Mutex<HashMap<(String, ConnectionKind), Channel>>,
    shortcut: watch::Sender<Option<AddressOverride>>,
    /// False if a custom connector simulates the network.
    uses_tcp: bool,
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}

impl Peers {
    /// Creates a pool whose connections present the certificate in `tls`.
    pub fn new(tls: Arc<Tls>, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        let (address_override, override_receiver) = watch::channel(None::<AddressOverride>);
        let peers = Self::with_connector(move |addr| {
            let (tls, override_receiver) = (tls.clone(), override_receiver.clone());
            lazy_channel(addr, timing, clock.clone(), move |target| {
                let address_override = *override_receiver.borrow();
                let target = address_override.filter(|(from, _)| *from == target).map_or(target, |(_, to)| to);
                (target, tls.current_credentials().client.clone())
            })
        });
        Self { shortcut: address_override, uses_tcp: true, ..peers }
    }

    /// Creates a pool with a custom connector.
    pub fn with_connector(connect: impl Fn(&str) -> Result<Channel, WireError> + Send + Sync + 'static) -> Self {
        Self {
            connect: Box::new(connect),
            channels: Mutex::default(),
            shortcut: watch::Sender::new(None),
            uses_tcp: false,
        }
    }

    /// Redirects new connections from the first address to the second.
    pub fn set_address_override(&self, address_override: Option<AddressOverride>) {
        self.shortcut.send_replace(address_override);
    }

    /// The connection to the manager at `addr`. It connects lazily, so the first request reports any connection error.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn channel(&self, addr: &str) -> Result<Channel, WireError> {
        self.channel_of_kind(addr, ConnectionKind::Calls)
    }

    /// Like [`Peers::channel`], but returns the pooled gRPC channel to `addr` for the traffic class `kind`. For [`ConnectionKind::Alone`],
    /// every call creates a new channel.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn channel_of_kind(&self, addr: &str, kind: ConnectionKind) -> Result<Channel, WireError> {
        if kind == ConnectionKind::Alone {
            return (self.connect)(addr);
        }
        let key = (addr.to_owned(), kind);
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = (self.connect)(addr)?;
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    /// Whether a host accepts or refuses a TCP connection to `addr`. Its kernel answers even while its agent is dead.
    pub async fn is_host_up(&self, addr: SocketAddr) -> bool {
        let is_answer = |error: io::Error| {
            matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset)
        };
        self.uses_tcp && TcpStream::connect(addr).await.err().is_none_or(is_answer)
    }

    /// Drops the connections to `addr`; the next requests reconnect.
    pub fn drop_connections_to(&self, addr: &str) {
        self.channels
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|(channel_addr, _), _| channel_addr != addr);
    }

    /// Drops all connections, so that new ones present the new certificate.
    pub fn drop_all_connections(&self) {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}

/// Whether a manager responds on this connection. The probe needs neither its disk nor a leader.
pub async fn manager_responds(channel: Channel) -> bool {
    CaClient::new(channel).get_root_ca(GetRootCaRequest {}).await.is_ok()
}

/// A connection with a fixed TLS configuration, used before the node has a certificate.
///
/// # Errors
/// If the address is invalid.
pub fn channel_with_tls_config(
    addr: &str,
    timing: Timing,
    clock: &Arc<dyn Clock>,
    config: Arc<ClientConfig>,
) -> Result<Channel, WireError> {
    lazy_channel(addr, timing, clock.clone(), move |target| (target, config.clone()))
}

/// A channel that connects on first use. `resolve` chooses the target address and TLS configuration for each connection
/// attempt.
fn lazy_channel(
    addr: &str,
    timing: Timing,
    clock: Arc<dyn Clock>,
    resolve: impl Fn(SocketAddr) -> (SocketAddr, Arc<ClientConfig>) + Send + 'static,
) -> Result<Channel, WireError> {
    let target = super::parse_address(addr, crate::DEFAULT_PORT)?;
    let (endpoint, limit) = (build_grpc_endpoint(target, timing)?, timing.connect_timeout());
    let connector = tower::service_fn(move |_: Uri| {
        let ((target, config), clock) = (resolve(target), clock.clone());
        async move {
            match clock.timeout(limit, connect_tls(target, config, MANAGER_NAME, 1)).await {
                Ok(result) => result.map(TokioIo::new),
                Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("{target} did not answer in time"))),
            }
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}

/// Connects to a node of any role, which must present that specific node's certificate.
///
/// # Errors
/// If the connection fails or the peer is a different node.
pub async fn channel_to_node(target: SocketAddr, node: &NodeId, tls: &Tls, timing: Timing) -> io::Result<Channel> {
    let (config, node) = (tls.current_credentials().client.clone(), node.clone());
    let connector = tower::service_fn(move |_: Uri| {
        let (config, node) = (config.clone(), node.clone());
        async move { connect_tls(target, config, &node, BULK_BYTES as usize).await.map(TokioIo::new) }
    });
    let endpoint = build_grpc_endpoint(target, timing.with_large_frames()).map_err(io::Error::other)?;
    let endpoint = endpoint.max_frame_size(BULK_BYTES).initial_stream_window_size(BULK_WINDOW);
    endpoint.connect_with_connector(connector).await.map_err(io::Error::other)
}

fn build_grpc_endpoint(target: SocketAddr, timing: Timing) -> Result<Endpoint, WireError> {
    // The scheme is `http` because the connector handles TLS.
    let uri = Uri::builder()
        .scheme("http")
        .authority(target.to_string())
        .path_and_query("/")
        .build()
        .map_err(|_| WireError::Address(target.to_string()))?;
    Ok(Endpoint::from(uri)
        .initial_stream_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keep_alive_interval(timing.keepalive_interval())
        .keep_alive_timeout(timing.keepalive_timeout())
        .keep_alive_while_idle(true))
}

/// Connects with TLS, accepting only a certificate for `name`. `read_buffer_bytes` is the capacity of the read buffer.
async fn connect_tls(
    target: SocketAddr,
    config: Arc<ClientConfig>,
    name: &str,
    read_buffer_bytes: usize,
) -> io::Result<TlsStream<BufReader<TcpStream>>> {
    let stream = TcpStream::connect(target).await?;
    super::set_low_latency(&stream);
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    let has_certificate = config.client_auth_cert_resolver.has_certs();
    let handshake_result =
        TlsConnector::from(config).connect(name, BufReader::with_capacity(read_buffer_bytes, stream)).await;
    if !has_certificate {
        return handshake_result;
    }
    let mut stream = handshake_result.map_err(explain_handshake_error)?;
    // Wait for the server's first bytes. In TLS 1.3 the server checks our certificate after our handshake has ended, and HTTP/2 would
    // report its alert as a closed connection. A server that accepts the certificate sends its HTTP/2 settings without a request.
    stream.fill_buf().await.map_err(explain_handshake_error)?;
    Ok(stream)
}
