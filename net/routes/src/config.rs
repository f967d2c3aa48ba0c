//! A proxy's configuration, as a set of entries that change independently. It holds private keys, so it is never written to disk.

use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{FrontSettings, Redacted, Route};

/// The [`Certificate::host`] of the fallback certificate, which is used when no other certificate matches a handshake. No route has this
/// host.
pub const FALLBACK_HOST: &str = "(fallback)";

/// An independently updated item of the HTTP proxy's configuration, such as the global settings or one service's routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// The swarm's proxy settings, from the leader.
    Settings(Settings),
    /// A service's routes, from the leader.
    Routes(ServiceRoutes),
    /// A host's certificate, from the leader.
    Certificate(Certificate),
    /// A pending ACME challenge, from the leader.
    Challenge(Challenge),
    /// The tasks behind a service's port, from the agent.
    Backends(Backends),
    /// The resolved addresses of an external server, from the agent.
    ExternalServer(ExternalServer),
}

impl Entry {
    /// The key that identifies this configuration entry. A new entry replaces the one with the same key.
    pub fn key(&self) -> String {
        match self {
            Self::Settings(_) => "settings".to_owned(),
            Self::Routes(routes) => format!("routes/{}", routes.service_id),
            Self::Certificate(certificate) => format!("certificate/{}", certificate.host),
            Self::Challenge(challenge) => format!("challenge/{}", challenge.host),
            Self::Backends(backends) => format!("backends/{}/{}", backends.service_id, backends.port),
            Self::ExternalServer(server) => format!("external/{}", server.url),
        }
    }
}

/// The swarm's proxy settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The host's port for HTTP.
    pub http_port: u16,
    /// The host's port for HTTPS.
    pub https_port: u16,
    /// The load balancers whose connections may start with a PROXY protocol header.
    pub proxy_protocol_from: Vec<IpNet>,
    /// Whether requests are written to the access log.
    pub access_log: bool,
    /// The settings for running behind a CDN or load balancer.
    #[serde(skip_serializing_if = "FrontSettings::is_default")]
    pub front: FrontSettings,
    /// Whether the leader orders the certificates of `tls=acme`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_acme_on: Option<bool>,
}

/// The routes that a service declares.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "crate::previous_release::ReceivedRoutes")]
pub struct ServiceRoutes {
    /// The service's ID.
    pub service_id: String,
    /// The service's name, for the access log and the metrics.
    pub service_name: String,
    /// The service's routes.
    pub routes: Vec<Route>,
}

/// A host's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// A host name, `*.DOMAIN`, or `*` for clients that name no other host.
    pub host: String,
    /// The certificate chain in PEM, leaf first.
    pub chain_pem: String,
    /// The private key.
    pub key_pem: Redacted,
}

/// The response to a pending ACME challenge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// The host that is validated.
    pub host: String,
    /// The response that the proxy must serve when the ACME server validates this challenge.
    pub response: ChallengeResponse,
}

/// The data that the proxy serves to prove control of a domain to an ACME server, for each challenge type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChallengeResponse {
    /// HTTP-01 (RFC 8555, section 8.3).
    Http {
        /// The challenge token, which is the last segment of the requested path.
        token: String,
        /// The response body that the ACME server expects.
        key_authorization: String,
    },
    /// TLS-ALPN-01 (RFC 8737): a self-signed certificate with the `acmeIdentifier` extension.
    TlsAlpn(Certificate),
}

/// The tasks of a service that take new requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backends {
    /// The service's ID.
    pub service_id: String,
    /// The service's container port that routes forward to.
    pub port: u16,
    /// The service's tasks.
    pub tasks: Vec<Task>,
}

/// A task that takes new requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Task {
    /// The task's ID.
    pub id: String,
    /// Where the proxy connects to.
    pub address: SocketAddr,
}

/// An authentication server outside the swarm. The proxy can read no files, so the agent resolves its name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalServer {
    /// The server's URL, as in [`ForwardAuth::url`](crate::ForwardAuth::url).
    pub url: String,
    /// Where the proxy connects to, from the host's network namespace.
    pub addresses: Vec<SocketAddr>,
    /// The root certificates to trust for `https`.
    pub roots_pem: String,
}
