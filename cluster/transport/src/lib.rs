//! The transport between hosts: gRPC over mutual TLS, with certificates from the swarm's own CA.
//!
//! **Every request has a [`Caller`] taken from its certificate and is authorised by one table (`access`) before
//! any service sees it.** Only the calls which a node makes to get its first certificate need none.

#![allow(missing_docs, reason = "only the other crates of the swarm use this one")]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

pub mod access;
mod address;
pub mod client;
mod handshake_limit;
pub mod https;
mod identity;
mod log_throttle;
mod managers;
mod peers;
pub mod pki;
mod refusal;
mod server;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tls;

use std::net::SocketAddr;

use skep_common::ErrorKind;
use socket2::SockRef;
use tokio::net::TcpStream;

pub use self::handshake_limit::EvictingLimiter;
pub use self::log_throttle::LogThrottle;
pub use address::{address_towards, join_host_port, parse as parse_address};
pub use identity::{Caller, IdentityError, organizational_unit, parse_certificate_identity};
pub use managers::Managers;
pub use peers::{ConnectionKind, Peers, channel_to_node, channel_with_tls_config, manager_responds};
pub use refusal::{REFUSED_PREFIX, refusal_reason};
pub use server::{ConnectionLiveness, Peer, bind_node_listener, serve_grpc_over_tls};
pub use tls::{
    Credentials, Tls, bootstrap_client_config, external_client_config, is_signed_by, pinned_client, verify_pem_chain,
};

/// The default port on which a manager listens.
pub const DEFAULT_PORT: u16 = 2377;

/// The HTTP/2 flow control window of one call. A slow reader fills this, not the connection's window.
const CALL_WINDOW: u32 = 256 << 10;
/// The HTTP/2 flow control window of a connection; once it is full, all calls on it stall. A log reader leaves one call
/// unread per task or node, and a manager proxies the calls of all its nodes together.
const CONNECTION_WINDOW: u32 = 1024 * CALL_WINDOW;
/// Limit of unsent data in the kernel (`TCP_NOTSENT_LOWAT`). Heartbeats and keepalives queue behind that data, and by
/// default it can take many seconds to drain on a slow link.
const UNSENT_BYTES_MAX: u32 = 32 << 10;

/// Tunes the socket so that small messages are sent promptly, even alongside large ones. Best effort.
fn set_low_latency(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

/// Describes a failed call in one line: the peer's error, or why the peer was unreachable.
pub fn describe_status(status: &tonic::Status) -> String {
    let mut reason = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let cause = error.to_string();
        // Skip tonic's generic wrapper, which adds no information.
        if cause != "transport error" && !reason.contains(&cause) {
            reason = format!("{reason}: {cause}");
        }
        source = error.source();
    }
    reason
}

/// Why a connection could not be made or a certificate not be used.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The certificates and keys do not form a valid TLS configuration.
    #[error("the node's certificate cannot be used")]
    Credentials(#[source] rustls::Error),
    /// A PEM file that cannot be read.
    #[error("{what} is not valid PEM")]
    Pem {
        /// The file that could not be parsed.
        what: &'static str,
        /// The parse error.
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    /// A certificate that does not currently verify against any trusted root.
    #[error("the certificate is not signed by a trusted root CA")]
    Untrusted(#[source] rustls::Error),
    /// A certificate whose subject is not a node of a swarm.
    #[error("the certificate does not name a node of a swarm")]
    Identity(#[from] IdentityError),
    /// The connection to the peer failed.
    #[error("cannot connect to {addr}")]
    Connect {
        /// The address, as `HOST:PORT`.
        addr: String,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// The peer did not respond in time.
    #[error("{addr} did not answer in time")]
    Timeout {
        /// The address, as `HOST:PORT`.
        addr: String,
    },
    /// A port that cannot be listened on.
    #[error("cannot listen on {addr}")]
    Listen {
        /// The requested address.
        addr: SocketAddr,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The address is neither `IP:PORT` nor a name in the hosts file.
    #[error("{0:?} is not an address: give IP:PORT (names are looked up in /etc/hosts only)")]
    Address(String),
    /// No manager is known.
    #[error("no manager of the swarm is known")]
    NoManagers,
}

impl WireError {
    /// The error kind.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Credentials(_) | Self::Pem { .. } | Self::Untrusted(_) | Self::Identity(_) => ErrorKind::Internal,
            Self::Listen { .. } | Self::Address(_) => ErrorKind::BadArgument,
            Self::Connect { .. } | Self::NoManagers => ErrorKind::Unavailable,
            Self::Timeout { .. } => ErrorKind::Timeout,
        }
    }
}
