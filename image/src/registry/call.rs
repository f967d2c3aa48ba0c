//! Runs one operation of `oci_client::Client` over skep's [`Transport`].
//!
//! oci-client accepts no HTTP client from its caller. It is therefore told that the registry is a loopback port, on which this process
//! listens for the duration of the operation. [`Relay`] passes on the requests that carry this client's random token. oci-client never sees
//! the registry's address or credentials.

use std::error::Error;
use std::io;
use std::net::Ipv4Addr;

use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt, stream};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use oci_client::client::{ClientConfig, ClientProtocol};
use oci_client::errors::{DigestError, OciDistributionError};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference};
use reqwest::header::AUTHORIZATION;
use subtle::ConstantTimeEq;
use tokio::net::{TcpListener, TcpStream};

use super::relay::{Relay, Subject};
use super::{RegistryError, Repository, Target, Timeouts, Transport};

/// oci-client needs one connection at a time. The limit keeps other local processes from using up this process's descriptors.
const CONNECTIONS_MAX: usize = 64;

/// oci-client, configured to connect only to a [`Call`]'s port.
pub(super) struct LoopbackClient {
    client: Client,
    token: String,
}

/// How oci-client uploads a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadMode {
    Monolithic,
    Chunked,
}

impl LoopbackClient {
    pub(super) fn new(host: &str, timeouts: &Timeouts, mode: UploadMode) -> Result<Self, RegistryError> {
        skep_http::install_crypto_provider();
        let config = ClientConfig {
            protocol: ClientProtocol::Http,
            use_monolithic_push: mode == UploadMode::Monolithic,
            connect_timeout: Some(timeouts.connect),
            // No request uses HTTPS, but setting any proxy makes reqwest ignore the proxy variables.
            https_proxy: Some("http://unused.invalid".to_owned()),
            ..ClientConfig::default()
        };
        // `Client::new` would panic here, in a program that is built without `net/roots` and runs on a host without CA certificates.
        let client = Client::try_from(config).map_err(|error| RegistryError::Client {
            host: host.to_owned(),
            reason: format!("{}: install the package ca-certificates", root_cause(&error)),
        })?;
        Ok(Self { client, token: format!("{:032x}", rand::random::<u128>()) })
    }
}

/// One operation of oci-client on one endpoint. Pass `image` and `auth` to a method of `client`, and its future to [`Call::run`].
pub(super) struct Call<'a> {
    pub(super) client: &'a Client,
    pub(super) image: Reference,
    pub(super) auth: RegistryAuth,
    pub(super) relay: Relay<'a>,
    token: &'a str,
    listener: TcpListener,
}

impl<'a> Call<'a> {
    pub(super) async fn new(
        repository: &'a Repository,
        transport: &'a Transport,
        subject: Subject<'a>,
    ) -> Result<Self, RegistryError> {
        Self::with_client(&repository.client, Relay::new(repository, transport, subject)).await
    }

    pub(super) async fn with_client(client: &'a LoopbackClient, relay: Relay<'a>) -> Result<Self, RegistryError> {
        let LoopbackClient { client, token } = client;
        let listen_error = |error: io::Error| loopback_error(relay.transport, &error);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?.to_string();
        let auth = RegistryAuth::Bearer(token.clone());
        client.store_auth_if_needed(&address, &auth).await;
        let name = relay.transport.endpoint.repository.clone();
        let image = match relay.subject {
            Subject::Manifest(Target::Digest(digest)) => Reference::with_digest(address, name, digest.to_string()),
            Subject::Manifest(Target::Tag(tag)) => Reference::with_tag(address, name, tag.to_owned()),
            // Operations on blobs use only the repository's name.
            _ => Reference::with_tag(address, name, String::new()),
        };
        Ok(Self { client, image, auth, relay, token, listener })
    }

    /// Relays oci-client's requests until `operation` ends. A failure of the relay takes precedence, because oci-client sees it only as a
    /// closed connection or a short body.
    pub(super) async fn run<T>(
        &self,
        operation: impl Future<Output = Result<T, OciDistributionError>>,
    ) -> Result<T, RegistryError> {
        let result = tokio::select! {
            result = operation => result.map_err(|error| self.to_registry_error(&error)),
            Err(error) = self.serve() => Err(loopback_error(self.relay.transport, &error)),
        };
        self.relay.take_failure().map_or(result, Err)
    }

    fn serve(&self) -> BoxFuture<'_, io::Result<()>> {
        let connections = stream::poll_fn(|context| self.listener.poll_accept(context).map(Some));
        connections.try_for_each_concurrent(CONNECTIONS_MAX, |(socket, _)| self.serve_connection(socket)).boxed()
    }

    async fn serve_connection(&self, socket: TcpStream) -> io::Result<()> {
        socket.set_nodelay(true)?;
        let service = service_fn(|request: hyper::Request<Incoming>| async move {
            let token =
                request.headers().get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
            if !token.is_some_and(|token| token.ct_eq(self.token.as_bytes()).into()) {
                return Err(io::Error::from(io::ErrorKind::PermissionDenied));
            }
            self.relay.respond(request).await.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionAborted))
        });
        // Without keep-alive, oci-client's pool holds no connection to a port that a later call may get.
        let mut server = http1::Builder::new();
        server.keep_alive(false).timer(TokioTimer::new());
        // If the failed connection is oci-client's, its operation fails too.
        server.serve_connection(TokioIo::new(socket), service).await.ok();
        Ok(())
    }

    fn to_registry_error(&self, error: &OciDistributionError) -> RegistryError {
        let host = self.relay.transport.host();
        if let OciDistributionError::DigestError(DigestError::VerificationError { expected, actual }) = error
            && let (Ok(expected), Ok(actual)) = (expected.parse(), actual.parse())
        {
            let what = if let Subject::Document { kind, .. } = self.relay.subject { kind } else { "manifest" };
            return RegistryError::WrongDigest { host, what, expected, actual };
        }
        match error {
            OciDistributionError::RequestError(error) if error.is_connect() => {
                loopback_error(self.relay.transport, error)
            }
            _ => RegistryError::Broken { host, reason: root_cause(error) },
        }
    }
}

fn loopback_error(transport: &Transport, error: &dyn Error) -> RegistryError {
    let reason = format!(
        "skep cannot connect to itself on 127.0.0.1 ({}): check that the interface lo is up and that the firewall accepts its traffic",
        root_cause(error)
    );
    RegistryError::Client { host: transport.host(), reason }
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::registries::{Endpoint, Scheme};
    use crate::registry::RegistrySettings;

    #[tokio::test]
    async fn loopback_port_relays_only_requests_with_the_token() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = registry.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(registry, axum::Router::new().fallback(async || "private")).into_future());
        let reference = format!("{host}/app").parse().unwrap();
        let endpoint =
            Endpoint { registry: host.clone(), host, repository: "app".into(), scheme: Scheme::Http, is_mirror: false };
        let settings = RegistrySettings::default();
        let repository = Repository::new(&reference, vec![endpoint], |_| None, None, &settings).unwrap();
        let call = Call::new(&repository, &repository.transports[0], Subject::Blob).await.unwrap();
        let valid = format!("authorization: Bearer {}\r\n", call.token);
        for header in ["", "authorization: Bearer wrong\r\n", &valid] {
            let exchange = async {
                let (mut socket, mut response) = (TcpStream::connect(call.image.registry()).await?, String::new());
                socket.write_all(format!("GET /v2/app/blobs/x HTTP/1.1\r\n{header}\r\n").as_bytes()).await?;
                socket.read_to_string(&mut response).await?;
                Ok(response)
            };
            assert_eq!(call.run(exchange).await.unwrap().contains("private"), header == valid, "{header}");
        }
    }
}
