//! Server TLS configuration, with client certificates (mutual TLS) or without.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use super::ServeError;

/// The PEM files for mutual TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CAs that sign client certificates.
    pub authorities: PathBuf,
    /// The server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl TlsFiles {
    pub(super) fn build_tls_acceptor(&self) -> Result<TlsAcceptor, ServeError> {
        let provider = Arc::new(ring::default_provider());
        let mut authorities = RootCertStore::empty();
        for certificate in load_certificates(&self.authorities)? {
            authorities.add(certificate).map_err(certificate_error(&self.authorities))?;
        }
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(authorities), Arc::clone(&provider))
            .build()
            .map_err(certificate_error(&self.authorities))?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(certificate_error(&self.key))?;
        let server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(certificate_error(&self.certificate))?
            .with_client_cert_verifier(clients)
            .with_single_cert(load_certificates(&self.certificate)?, key)
            .map_err(certificate_error(&self.certificate))?;
        Ok(http1_acceptor(server))
    }
}

/// A server certificate and key in PEM, for TLS without client certificates.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The source path, for error messages.
    pub origin: PathBuf,
    /// The server's certificate, followed by any intermediate certificates.
    pub certificate: Vec<u8>,
    /// Its key.
    pub key: Vec<u8>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Identity").field("origin", &self.origin).finish_non_exhaustive()
    }
}

impl Identity {
    pub(super) fn build_tls_acceptor(&self) -> Result<TlsAcceptor, ServeError> {
        let chain = CertificateDer::pem_slice_iter(&self.certificate).collect::<Result<Vec<_>, _>>();
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(certificate_error(&self.origin))?;
        let server = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(certificate_error(&self.origin))?
            .with_no_client_auth()
            .with_single_cert(chain.map_err(certificate_error(&self.origin))?, key)
            .map_err(certificate_error(&self.origin))?;
        Ok(http1_acceptor(server))
    }
}

fn http1_acceptor(mut server: ServerConfig) -> TlsAcceptor {
    server.alpn_protocols = vec![b"http/1.1".to_vec()];
    TlsAcceptor::from(Arc::new(server))
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ServeError> {
    CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(certificate_error(path))
}

fn certificate_error<E: Display>(path: &Path) -> impl FnOnce(E) -> ServeError + use<E> {
    let path = path.to_owned();
    move |error| ServeError::Certificate { path, reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::net::TcpListener;
    use std::time::Duration;

    use futures::stream;
    use rustix::net::sockopt::set_socket_linger;
    use rustls_pki_types::ServerName;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::time::timeout;
    use tokio_rustls::TlsConnector;
    use tokio_rustls::client::TlsStream;

    use super::*;
    use crate::hijack::write_output;
    use crate::serve::connection::Stream;
    use crate::serve::sockets::ListeningSocket;
    use crate::serve::{Listening, ServeOptions, TcpClients};

    /// A certificate that vouches for itself, on either side.
    fn files(directory: &Path) -> TlsFiles {
        let made = rcgen::generate_simple_self_signed(["docker".to_owned()]).unwrap();
        let (certificate, key) = (directory.join("cert.pem"), directory.join("key.pem"));
        fs::write(&certificate, made.cert.pem()).unwrap();
        fs::write(&key, made.signing_key.serialize_pem()).unwrap();
        TlsFiles { authorities: certificate.clone(), certificate, key }
    }

    #[tokio::test]
    async fn only_who_shows_a_certificate_is_let_in() {
        let directory = tempfile::tempdir().unwrap();
        let (own, strange) = (files(directory.path()), tempfile::tempdir().unwrap());
        let acceptor = own.build_tls_acceptor().unwrap();
        let strangers = files(strange.path());
        let identities = [
            (Some((own.certificate.as_path(), own.key.as_path())), true),
            (Some((strangers.certificate.as_path(), strangers.key.as_path())), false),
            (None, false),
        ];
        for (identity, is_let_in) in identities {
            let client = skep_image::tls_client(std::slice::from_ref(&own.authorities), identity, true).unwrap();
            let (near, far) = tokio::io::duplex(1 << 14);
            let name = ServerName::try_from("docker").unwrap();
            let connector = TlsConnector::from(Arc::new(client));
            let (accepted, _connected) = tokio::join!(acceptor.accept(far), connector.connect(name, near));
            assert_eq!(accepted.is_ok(), is_let_in, "{identity:?}");
        }
    }

    /// Both ends of a connection, the server's first.
    async fn connected() -> (Box<dyn Stream>, TlsStream<TcpStream>) {
        let directory = tempfile::tempdir().unwrap();
        let own = files(directory.path());
        let identity = Some((own.certificate.as_path(), own.key.as_path()));
        let client = skep_image::tls_client(std::slice::from_ref(&own.authorities), identity, true).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let terms = ServeOptions { tcp: TcpClients::Certified(own.clone()), ..ServeOptions::default() };
        let socket = ListeningSocket::open(Listening::Open(listener.into()), &terms, directory.path()).await.unwrap();
        let connecting = async {
            let stream = TcpStream::connect(address).await.unwrap();
            TlsConnector::from(Arc::new(client)).connect(ServerName::try_from("docker").unwrap(), stream).await.unwrap()
        };
        tokio::join!(async { socket.accept().await.unwrap().perform_tls_handshake().await.unwrap() }, connecting)
    }

    #[tokio::test]
    async fn who_hangs_up_is_noticed_in_silence_and_who_says_no_more_is_not_taken_for_gone() {
        let (mut near, mut far) = connected().await;
        far.shutdown().await.unwrap();
        assert_eq!(near.read(&mut [0]).await.unwrap(), 0);
        near.flush().await.unwrap();
        near.write_all(b"rest").await.unwrap();
        near.shutdown().await.unwrap();
        let mut heard = String::new();
        far.read_to_string(&mut heard).await.unwrap();
        assert_eq!(heard, "rest");
        let (near, far) = connected().await;
        // Closed so, a connection is lost at once.
        set_socket_linger(far.get_ref().0, Some(Duration::ZERO)).unwrap();
        drop(far);
        let shown = write_output(stream::pending(), near, Duration::from_millis(1));
        timeout(Duration::from_secs(20), shown).await.unwrap().unwrap_err();
    }

    #[test]
    fn a_file_that_is_of_no_use_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let files = files(directory.path());
        fs::write(&files.key, "nothing").unwrap();
        let refused = files.build_tls_acceptor().map(drop).unwrap_err().to_string();
        assert!(refused.starts_with(&format!("cannot use {}: ", files.key.display())), "{refused}");
    }
}
