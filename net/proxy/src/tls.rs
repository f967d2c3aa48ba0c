//! TLS towards clients, with the certificate chosen by SNI, and towards external authentication servers.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::crypto::ring;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skep_routes::config::{Certificate, FALLBACK_HOST};
use skep_routes::{Route, Tls};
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
    /// Where the routes' hosts get their certificates, which may not exist yet.
    sources: HashMap<String, Tls>,
}

impl Certificates {
    pub(crate) fn insert(&mut self, host: &str, key: Arc<CertifiedKey>) {
        match host.parse() {
            Ok(address) => self.addresses.insert(address, key),
            Err(_) => self.names.insert(host.to_owned(), key),
        };
    }

    pub(crate) fn add_source(&mut self, route: &Route) {
        if route.tls != Tls::Off {
            self.sources.insert(route.matcher.host.to_string(), route.tls.clone());
        }
    }

    /// Whether the host has a certificate, or a source that can provide one.
    pub(crate) fn has_source_for(&self, host: &str, is_acme_on: bool) -> bool {
        let is_covered_by_fallback = || {
            let leaf = ParsedCertificate::try_from(self.names.get(FALLBACK_HOST)?.cert.first()?).ok()?;
            verify_server_name(&leaf, &host.try_into().ok()?).ok()
        };
        find_by_name(&self.sources, host)
            .is_some_and(|certificate_source| is_acme_on || *certificate_source != Tls::Acme)
            || find_by_name(&self.names, host).is_some()
            || is_covered_by_fallback().is_some()
    }

    fn find(&self, client_hello: &ClientHello<'_>, local_ip: Option<IpAddr>) -> Option<&Arc<CertifiedKey>> {
        let find_catch_all = || self.names.get("*");
        let matching_certificate = match client_hello.server_name().map(|name| name.trim_end_matches('.')) {
            Some(name) => find_by_name(&self.names, name),
            // Clients send no SNI when they connect to an IP address. Behind NAT, the local address is not the one that they used.
            None => local_ip
                .and_then(|local_ip| self.addresses.get(&local_ip))
                .or_else(find_catch_all)
                .or(self.addresses.values().next()),
        };
        matching_certificate.or_else(|| self.names.get(FALLBACK_HOST))
    }
}

/// Looks up a host name: the exact entry, else the entry of its wildcard domain, else the `*` entry.
fn find_by_name<'a, T>(values: &'a HashMap<String, T>, name: &str) -> Option<&'a T> {
    values.get(name).or_else(|| values.get(&format!("*.{}", name.split_once('.')?.1))).or_else(|| values.get("*"))
}

/// Generates the certificate of last resort, for CDNs and load balancers that do not verify certificates. It reveals no route's name.
fn generate_self_signed() -> Result<Arc<CertifiedKey>, CompileError> {
    let key = rcgen::KeyPair::generate()?;
    let mut params = rcgen::CertificateParams::new(["fallback.invalid".to_owned()])?;
    params.distinguished_name.push(rcgen::DnType::CommonName, "skep fallback certificate");
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let signing_key = ring::sign::any_supported_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    Ok(Arc::new(CertifiedKey::new(chain, signing_key)))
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

#[derive(Clone)]
struct Resolver {
    state: Arc<State>,
    self_signed: Arc<CertifiedKey>,
    local: Option<IpAddr>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certificates = &self.state.tables().certificates;
        if hello.alpn().is_some_and(|protocols| protocols.eq([ACME_PROTOCOL])) {
            return certificates.challenges.get(hello.server_name()?).cloned();
        }
        Some(certificates.find(&hello, self.local).unwrap_or(&self.self_signed).clone())
    }
}

/// The TLS settings of the listeners.
pub(crate) struct TlsServer {
    resolver: Resolver,
    config: Arc<ServerConfig>,
}

impl TlsServer {
    pub(crate) fn new(state: Arc<State>) -> Result<Self, rustls::Error> {
        let self_signed = generate_self_signed()
            .map_err(|error| rustls::Error::General(format!("cannot create the fallback certificate: {error}")))?;
        let resolver = Resolver { state, self_signed, local: None };
        let mut config = ServerConfig::builder_with_provider(ring::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(resolver.clone()));
        config.alpn_protocols = [b"h2", &b"http/1.1"[..], b"http/1.0", ACME_PROTOCOL].map(Vec::from).into();
        config.ticketer = ring::Ticketer::new()?;
        Ok(Self { resolver, config: Arc::new(config) })
    }

    /// The TLS acceptor for one connection. The connection's local address is needed only if a route's host is an IP address.
    pub(crate) fn acceptor(&self, get_local_ip: impl FnOnce() -> Option<IpAddr>) -> TlsAcceptor {
        let mut config = self.config.clone();
        if !self.resolver.state.tables().certificates.addresses.is_empty() {
            Arc::make_mut(&mut config).cert_resolver =
                Arc::new(Resolver { local: get_local_ip(), ..self.resolver.clone() });
        }
        config.into()
    }
}

/// Builds a TLS client connector that trusts these root certificates.
pub(crate) fn connector(roots_pem: &str) -> Result<TlsConnector, CompileError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(roots_pem.as_bytes()).flatten());
    let tls_config =
        ClientConfig::builder_with_provider(ring::default_provider().into()).with_safe_default_protocol_versions()?;
    Ok(Arc::new(tls_config.with_root_certificates(roots).with_no_client_auth()).into())
}
