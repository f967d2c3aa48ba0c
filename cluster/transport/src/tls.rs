//! TLS configurations built from the node's certificate, replaceable while connections are being served.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, ConfigBuilder, Error, RootCertStore, ServerConfig, WantsVerifier};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use skep_cluster_model::env::Clock;
use skep_common::tls::AnyServer;
use tokio::sync::watch;

use super::{Caller, WireError, parse_certificate_identity};

/// Every manager's certificate carries this name, whatever its address.
pub(super) const MANAGER_NAME: &str = "swarm-manager";
const ALPN: &[u8] = b"h2";

/// A node's certificate, ready for both sides of a connection.
#[derive(Debug)]
pub struct Credentials {
    /// This node's identity.
    pub identity: Caller,
    /// The TLS configuration for incoming connections.
    pub server: Arc<ServerConfig>,
    /// The TLS configuration for outgoing connections.
    pub client: Arc<ClientConfig>,
    /// Verifies client certificates.
    nodes: Arc<dyn ClientCertVerifier>,
}

impl Credentials {
    /// Builds the credentials from the PEM texts of the root certificates, the node's certificate chain and its key. Peers' certificates
    /// must be valid at the time that `clock` reports.
    ///
    /// # Errors
    /// If a PEM input is invalid or the key does not match the certificate.
    pub fn from_pem(root_pem: &[u8], chain: &[u8], key: &[u8], clock: &Arc<dyn Clock>) -> Result<Self, WireError> {
        let roots = Arc::new(parse_root_store(root_pem)?);
        let chain = parse_certificates("the node's certificate", chain)?;
        let leaf = chain.first().ok_or(WireError::Credentials(Error::NoCertificatesPresented))?;
        let identity = parse_certificate_identity(leaf)?;
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|source| WireError::Pem { what: "the node's private key", source })?;

        let client_cert_verifier = client_verifier(roots.clone())?;
        let mut server = ServerConfig::builder_with_details(crypto_provider(), time_provider(clock))
            .with_safe_default_protocol_versions()
            .map_err(WireError::Credentials)?
            .with_client_cert_verifier(client_cert_verifier.clone())
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(WireError::Credentials)?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        // Disable resumption: a resumed session would outlive the certificate that established it.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let client = client_builder(clock)?
            .with_webpki_verifier(server_verifier(roots)?)
            .with_client_auth_cert(chain, key)
            .map_err(WireError::Credentials)?;
        Ok(Self {
            identity,
            server: Arc::new(server),
            client: finish_client_config(client),
            nodes: client_cert_verifier,
        })
    }

    /// Whether a node that presented `chain` would still be accepted.
    pub(super) fn trusts_chain(&self, chain: &[CertificateDer<'_>], now: SystemTime) -> bool {
        verify_chain(self.nodes.as_ref(), chain, now).is_ok()
    }
}

/// The node's present credentials. Connections made or accepted after `Tls::replace_credentials` use the new ones.
#[derive(Debug)]
pub struct Tls {
    current: watch::Sender<Arc<Credentials>>,
}

impl Tls {
    /// Creates the configuration with initial `credentials`.
    pub fn new(credentials: Credentials) -> Self {
        Self { current: watch::Sender::new(Arc::new(credentials)) }
    }

    /// The current credentials.
    pub fn current_credentials(&self) -> Arc<Credentials> {
        self.current.borrow().clone()
    }

    /// Installs a renewed certificate.
    pub fn replace_credentials(&self, credentials: Credentials) {
        self.current.send_replace(Arc::new(credentials));
    }

    /// Returns a receiver that is notified whenever the credentials are replaced.
    pub fn watch_credentials(&self) -> watch::Receiver<Arc<Credentials>> {
        self.current.subscribe()
    }
}

/// A TLS client configuration that trusts `root_pem` and has no client certificate. A joining node uses it to request its first
/// certificate.
///
/// # Errors
/// If the root certificate is invalid.
pub fn pinned_client(root_pem: &[u8], clock: &Arc<dyn Clock>) -> Result<Arc<ClientConfig>, WireError> {
    let verifier = server_verifier(Arc::new(parse_root_store(root_pem)?))?;
    Ok(finish_client_config(client_builder(clock)?.with_webpki_verifier(verifier).with_no_client_auth()))
}

/// A client that trusts any server. It is used only to fetch the root certificate, which is compared with the join
/// token's digest before anything is sent.
///
/// # Errors
/// If rustls rejects its default settings.
pub fn bootstrap_client_config(clock: &Arc<dyn Clock>) -> Result<Arc<ClientConfig>, WireError> {
    let verifier = Arc::new(AnyServer::new(crypto_provider()));
    Ok(finish_client_config(
        client_builder(clock)?.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth(),
    ))
}

/// A client for external servers whose certificates chain to `root` (PEM). It presents the node's certificate, if there
/// is one.
///
/// # Errors
/// If the root certificate is invalid.
pub fn external_client_config(
    node_tls: Option<&Tls>,
    root: &[u8],
    clock: &Arc<dyn Clock>,
) -> Result<Arc<ClientConfig>, WireError> {
    let builder = client_builder(clock)?.with_webpki_verifier(server_verifier(Arc::new(parse_root_store(root)?))?);
    let mut client = match node_tls {
        Some(node_tls) => {
            builder.with_client_cert_resolver(node_tls.current_credentials().client.client_auth_cert_resolver.clone())
        }
        None => builder.with_no_client_auth(),
    };
    client.resumption = Resumption::disabled();
    Ok(Arc::new(client))
}

fn client_builder(clock: &Arc<dyn Clock>) -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, WireError> {
    ClientConfig::builder_with_details(crypto_provider(), time_provider(clock))
        .with_safe_default_protocol_versions()
        .map_err(WireError::Credentials)
}

fn finish_client_config(mut client: ClientConfig) -> Arc<ClientConfig> {
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();
    Arc::new(client)
}

/// Verifies a chain (PEM) against the roots (PEM) at `now`.
///
/// # Errors
/// If verification fails or an input cannot be parsed.
pub fn verify_pem_chain(root_pem: &[u8], chain_pem: &[u8], now: SystemTime) -> Result<(), WireError> {
    let chain = parse_certificates("the node's certificate", chain_pem)?;
    verify_chain(client_verifier(Arc::new(parse_root_store(root_pem)?))?.as_ref(), &chain, now)
        .map_err(WireError::Untrusted)
}

/// Whether `root` itself signed the first certificate of a chain (PEM) that is valid at `now`.
///
/// # Errors
/// If a certificate cannot be parsed.
pub fn is_signed_by(root: &CertificateDer<'_>, chain_pem: &[u8], now: SystemTime) -> Result<bool, WireError> {
    let mut store = RootCertStore::empty();
    store.add(root.clone().into_owned()).map_err(WireError::Credentials)?;
    let chain = parse_certificates("the node's certificate", chain_pem)?;
    Ok(verify_chain(client_verifier(Arc::new(store))?.as_ref(), chain.get(..1).unwrap_or_default(), now).is_ok())
}

fn verify_chain(verifier: &dyn ClientCertVerifier, chain: &[CertificateDer<'_>], now: SystemTime) -> Result<(), Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let now = now.duration_since(UNIX_EPOCH).map_err(|_| Error::FailedToGetCurrentTime)?;
    verifier.verify_client_cert(leaf, intermediates, UnixTime::since_unix_epoch(now)).map(drop)
}

/// Accepts clients with a certificate that chains to `roots`, and clients without a certificate.
fn client_verifier(roots: Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, WireError> {
    let nodes = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider()).allow_unauthenticated();
    nodes.build().map_err(verifier_error)
}

/// Accepts servers with a certificate that chains to `roots`.
fn server_verifier(roots: Arc<RootCertStore>) -> Result<Arc<WebPkiServerVerifier>, WireError> {
    WebPkiServerVerifier::builder_with_provider(roots, crypto_provider()).build().map_err(verifier_error)
}

fn verifier_error(error: VerifierBuilderError) -> WireError {
    WireError::Credentials(Error::General(error.to_string()))
}

/// Adapts the clock to rustls's time provider interface.
#[derive(Debug)]
struct TlsTime(Arc<dyn Clock>);

impl TimeProvider for TlsTime {
    fn current_time(&self) -> Option<UnixTime> {
        self.0.now().duration_since(UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

fn time_provider(clock: &Arc<dyn Clock>) -> Arc<dyn TimeProvider> {
    Arc::new(TlsTime(clock.clone()))
}

fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn parse_certificates(label: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, WireError> {
    CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|source| WireError::Pem { what: label, source })
}

fn parse_root_store(pem: &[u8]) -> Result<RootCertStore, WireError> {
    let mut store = RootCertStore::empty();
    for certificate in parse_certificates("the root certificate", pem)? {
        store.add(certificate).map_err(WireError::Credentials)?;
    }
    Ok(store)
}
