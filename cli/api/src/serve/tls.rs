//! Server TLS configuration, with client certificates (mutual TLS) or without.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skep_common::input;
use tokio_rustls::TlsAcceptor;

use super::ServeError;

/// The PEM files for mutual TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CAs that sign client certificates.
    pub authorities: PathBuf,
    /// The server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

impl TlsFiles {
    pub(super) fn build_tls_acceptor(&self) -> Result<TlsAcceptor, ServeError> {
        let crypto_provider = Arc::new(ring::default_provider());
        let mut client_ca_store = RootCertStore::empty();
        for certificate in load_certificates(&self.authorities)? {
            client_ca_store.add(certificate).map_err(certificate_error(&self.authorities))?;
        }
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(client_ca_store), Arc::clone(&crypto_provider))
                .build()
                .map_err(certificate_error(&self.authorities))?;
        let key_pem = input::read_text_lossy(&self.key).map_err(certificate_error(&self.key))?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(certificate_error(&self.key))?;
        let server = ServerConfig::builder_with_provider(crypto_provider)
            .with_safe_default_protocol_versions()
            .map_err(certificate_error(&self.certificate))?
            .with_client_cert_verifier(client_verifier)
            .with_single_cert(load_certificates(&self.certificate)?, key)
            .map_err(certificate_error(&self.certificate))?;
        Ok(http1_acceptor(server))
    }
}

/// A server certificate and key in PEM, for TLS without client certificates.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The path that the certificate came from, for error messages.
    pub origin: PathBuf,
    /// The server's certificate, followed by any intermediate certificates.
    pub certificate: Vec<u8>,
    /// The certificate's private key.
    pub key: Vec<u8>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Identity").field("origin", &self.origin).finish_non_exhaustive()
    }
}

impl Identity {
    pub(super) fn build_tls_acceptor(&self) -> Result<TlsAcceptor, ServeError> {
        let certificate_chain = CertificateDer::pem_slice_iter(&self.certificate).collect::<Result<Vec<_>, _>>();
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(certificate_error(&self.origin))?;
        let server = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(certificate_error(&self.origin))?
            .with_no_client_auth()
            .with_single_cert(certificate_chain.map_err(certificate_error(&self.origin))?, key)
            .map_err(certificate_error(&self.origin))?;
        Ok(http1_acceptor(server))
    }
}

fn http1_acceptor(mut server: ServerConfig) -> TlsAcceptor {
    server.alpn_protocols = vec![b"http/1.1".to_vec()];
    TlsAcceptor::from(Arc::new(server))
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ServeError> {
    let pem = input::read_text_lossy(path).map_err(certificate_error(path))?;
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(certificate_error(path))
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

    /// Writes a self-signed certificate, used by both server and client.
    fn files(directory: &Path) -> TlsFiles {
        let generated = rcgen::generate_simple_self_signed(["docker".to_owned()]).unwrap();
        let (certificate, key) = (directory.join("cert.pem"), directory.join("key.pem"));
        fs::write(&certificate, generated.cert.pem()).unwrap();
        fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
        TlsFiles { authorities: certificate.clone(), certificate, key }
    }

    #[tokio::test]
    async fn api_mutual_tls_accepts_only_trusted_client_certificates() {
        let directory = tempfile::tempdir().unwrap();
        let (trusted, untrusted_dir) = (files(directory.path()), tempfile::tempdir().unwrap());
        let acceptor = trusted.build_tls_acceptor().unwrap();
        let untrusted = files(untrusted_dir.path());
        let identities = [
            (Some((trusted.certificate.as_path(), trusted.key.as_path())), true),
            (Some((untrusted.certificate.as_path(), untrusted.key.as_path())), false),
            (None, false),
        ];
        for (identity, is_let_in) in identities {
            let client = skep_http::tls_client(std::slice::from_ref(&trusted.authorities), identity, true).unwrap();
            let (client_end, server_end) = tokio::io::duplex(1 << 14);
            let name = ServerName::try_from("docker").unwrap();
            let connector = TlsConnector::from(Arc::new(client));
            let (accepted, _connected) = tokio::join!(acceptor.accept(server_end), connector.connect(name, client_end));
            assert_eq!(accepted.is_ok(), is_let_in, "{identity:?}");
        }
    }

    /// Both ends of a connection, the server's first.
    async fn connected() -> (Box<dyn Stream>, TlsStream<TcpStream>) {
        let directory = tempfile::tempdir().unwrap();
        let tls_files = files(directory.path());
        let identity = Some((tls_files.certificate.as_path(), tls_files.key.as_path()));
        let client = skep_http::tls_client(std::slice::from_ref(&tls_files.authorities), identity, true).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let terms = ServeOptions { tcp: TcpClients::Certified(tls_files.clone()), ..ServeOptions::default() };
        let socket = ListeningSocket::open(Listening::Open(listener.into()), &terms, directory.path()).await.unwrap();
        let connecting = async {
            let stream = TcpStream::connect(address).await.unwrap();
            TlsConnector::from(Arc::new(client)).connect(ServerName::try_from("docker").unwrap(), stream).await.unwrap()
        };
        tokio::join!(async { socket.accept().await.unwrap().perform_tls_handshake().await.unwrap() }, connecting)
    }

    #[tokio::test]
    async fn api_tls_stream_survives_half_close_and_detects_idle_disconnect() {
        let (mut server, mut client) = connected().await;
        client.shutdown().await.unwrap();
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
        server.flush().await.unwrap();
        server.write_all(b"rest").await.unwrap();
        server.shutdown().await.unwrap();
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "rest");
        let (server, client) = connected().await;
        // With a zero linger time, closing resets the connection immediately.
        set_socket_linger(client.get_ref().0, Some(Duration::ZERO)).unwrap();
        drop(client);
        let writing = write_output(stream::pending(), server, Duration::from_millis(1));
        timeout(skep_test_support::slow(Duration::from_secs(20)), writing).await.unwrap().unwrap_err();
    }

    #[test]
    fn invalid_api_tls_key_error_names_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let files = files(directory.path());
        fs::write(&files.key, "nothing").unwrap();
        let refused = files.build_tls_acceptor().map(drop).unwrap_err().to_string();
        assert!(refused.starts_with(&format!("cannot use {}: ", files.key.display())), "{refused}");
    }
}
