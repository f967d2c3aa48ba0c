//! TLS towards clients, with the certificate chosen by SNI, and towards external authentication servers.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skep_routes::config::Certificate;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::middleware::CompileError;
use crate::state::State;

/// The ALPN protocol of TLS-ALPN-01 (RFC 8737).
pub(crate) const ACME_PROTOCOL: &[u8] = b"acme-tls/1";

#[derive(Default)]
pub(crate) struct Certificates {
    names: HashMap<String, Arc<CertifiedKey>>,
    addresses: BTreeMap<IpAddr, Arc<CertifiedKey>>,
    pub challenges: HashMap<String, Arc<CertifiedKey>>,
}

impl Certificates {
    pub(crate) fn insert(&mut self, host: &str, key: Arc<CertifiedKey>) {
        match host.parse() {
            Ok(address) => self.addresses.insert(address, key),
            Err(_) => self.names.insert(host.to_owned(), key),
        };
    }

    fn find(&self, hello: &ClientHello<'_>, local: Option<IpAddr>) -> Option<&Arc<CertifiedKey>> {
        if hello.alpn().is_some_and(|protocols| protocols.eq([ACME_PROTOCOL])) {
            return self.challenges.get(hello.server_name()?);
        }
        let any = || self.names.get("*");
        match hello.server_name().map(|name| name.trim_end_matches('.')) {
            Some(name) => {
                self.names.get(name).or_else(|| self.names.get(&format!("*.{}", name.split_once('.')?.1))).or_else(any)
            }
            // Clients send no SNI for an address. Behind NAT, the local address is not the one that they used.
            None => local.and_then(|local| self.addresses.get(&local)).or_else(any).or(self.addresses.values().next()),
        }
    }
}

/// Parses a certificate. The leader has checked that the key matches.
pub(crate) fn load(certificate: &Certificate) -> Result<Arc<CertifiedKey>, CompileError> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain_pem.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    if chain.is_empty() {
        return Err("the chain has no certificate".into());
    }
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.0.as_bytes())?;
    Ok(Arc::new(CertifiedKey::new(chain, ring::sign::any_supported_type(&key)?)))
}

struct Resolver {
    state: Arc<State>,
    local: Option<IpAddr>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.state.tables().certificates.find(&hello, self.local).cloned()
    }
}

/// The TLS settings of the listeners.
pub(crate) struct TlsServer {
    state: Arc<State>,
    config: Arc<ServerConfig>,
}

impl TlsServer {
    pub(crate) fn new(state: Arc<State>) -> Result<Self, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(ring::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(Resolver { state: state.clone(), local: None }));
        config.alpn_protocols = [b"h2", &b"http/1.1"[..], b"http/1.0", ACME_PROTOCOL].map(Vec::from).into();
        config.ticketer = ring::Ticketer::new()?;
        Ok(Self { state, config: Arc::new(config) })
    }

    /// The acceptor for one connection. Its local address is needed only if a route's host is an address.
    pub(crate) fn acceptor(&self, local: impl FnOnce() -> Option<IpAddr>) -> TlsAcceptor {
        let mut config = self.config.clone();
        if !self.state.tables().certificates.addresses.is_empty() {
            Arc::make_mut(&mut config).cert_resolver = Arc::new(Resolver { state: self.state.clone(), local: local() });
        }
        config.into()
    }
}

/// A client that trusts these roots.
pub(crate) fn connector(roots_pem: &str) -> Result<TlsConnector, CompileError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(roots_pem.as_bytes()).flatten());
    let config =
        ClientConfig::builder_with_provider(ring::default_provider().into()).with_safe_default_protocol_versions()?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into())
}
