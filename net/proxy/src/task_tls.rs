//! TLS from the proxy to a task.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{AlertDescription, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use skep_routes::TaskTls;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::middleware::CompileError;

#[derive(Clone)]
pub(crate) struct TaskConnector {
    pub http1: TlsConnector,
    http2: TlsConnector,
    pub name: ServerName<'static>,
}

impl TaskConnector {
    pub(crate) fn new(tls: &TaskTls) -> Result<Self, CompileError> {
        let crypto_provider = ring::default_provider();
        let trusted_roots = (!tls.skip_verify).then(|| Trust::new(&tls.roots_pem)).transpose()?;
        let verifier = Verifier { trust: trusted_roots, algorithms: crypto_provider.signature_verification_algorithms };
        let config = ClientConfig::builder_with_provider(crypto_provider.into())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        let connector_for_alpn = |protocol: &[u8]| {
            let mut config = config.clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            TlsConnector::from(Arc::new(config))
        };
        // Use an IP address as a placeholder, because an address is not sent as SNI.
        let name = if tls.server_name.is_empty() && tls.skip_verify { "0.0.0.0" } else { &tls.server_name };
        Ok(Self {
            http1: connector_for_alpn(b"http/1.1"),
            http2: connector_for_alpn(b"h2"),
            name: name.to_owned().try_into()?,
        })
    }

    pub(crate) async fn connect(&self, stream: TcpStream, is_http2: bool) -> io::Result<TaskStream> {
        let connector = if is_http2 { &self.http2 } else { &self.http1 };
        connector.connect(self.name.clone(), stream).await.map(TaskStream)
    }
}

/// Whether the server runs, but does not speak the offered version of HTTP.
pub(crate) fn is_protocol_refused(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
    matches!(cause, Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol)))
}

/// A TLS stream that ends normally even without `close_notify`, which Python's servers, among others, never send. HTTP still detects a
/// truncated response if it has a length or is chunked.
pub(crate) struct TaskStream(TlsStream<TcpStream>);

impl AsyncRead for TaskStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(context, buffer) {
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read_result => read_result,
        }
    }
}

impl AsyncWrite for TaskStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[derive(Debug)]
struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl Trust {
    fn new(pem: &str) -> Result<Self, CompileError> {
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?;
        let mut roots = RootCertStore::empty();
        certificates.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
        if roots.is_empty() {
            return Err("there is no CA certificate to verify the server with".into());
        }
        Ok(Self { certificates, roots })
    }
}

#[derive(Debug)]
struct Verifier {
    /// What the task's certificate is verified against. With `None`, the certificate is not even parsed, because many images generate an
    /// X.509 version 1 certificate, which webpki refuses.
    trust: Option<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf_certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trusted_roots) = &self.trust {
            let parsed_certificate = ParsedCertificate::try_from(leaf_certificate)?;
            // Skip chain validation for a leaf that is itself trusted. OpenSSL marks a self-signed certificate as a CA, which webpki
            // refuses as a leaf.
            if !trusted_roots.certificates.contains(leaf_certificate) {
                verify_server_cert_signed_by_trust_anchor(
                    &parsed_certificate,
                    &trusted_roots.roots,
                    intermediates,
                    now,
                    self.algorithms.all,
                )?;
            }
            verify_server_name(&parsed_certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            Some(_) => verify_tls12_signature(message, leaf, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            Some(_) => verify_tls13_signature(message, leaf, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
