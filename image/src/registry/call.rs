//! Runs one operation of `oci_client::Client` over skep's [`Transport`].
//!
//! oci-client accepts no HTTP client from its caller. It is therefore told that the registry is a loopback port, on which this process
//! listens for the duration of the operation. [`Relay`] passes on the requests that carry this client's random token. oci-client never sees
//! the registry's address or credentials. It runs on an [`IsolatedRuntime`], and the port is in that runtime's network namespace.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, abortable};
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

use tokio_util::task::AbortOnDropHandle;

use super::isolation::IsolatedRuntime;
use super::relay::{Relay, Subject};
use super::{RegistryError, Repository, Target, Timeouts, Transport};

/// oci-client needs one connection at a time. On the host's loopback, other processes can connect too: of their connections,
/// which never show the token, only this many of the newest stay open.
const CONNECTIONS_MAX: usize = 64;

/// oci-client, configured to connect only to a [`Call`]'s port.
pub(super) struct LoopbackClient {
    client: Client,
    token: String,
    runtime: Arc<IsolatedRuntime>,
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
        let runtime = IsolatedRuntime::shared().map_err(|error| RegistryError::Client {
            host: host.to_owned(),
            reason: format!("cannot start its thread: {error}"),
        })?;
        Ok(Self { client, token: format!("{:032x}", rand::random::<u128>()), runtime })
    }
}

/// What an operation needs: it passes `image` and `auth` to a method of `client`.
#[derive(Clone)]
pub(super) struct Oci {
    pub(super) client: Client,
    pub(super) image: Reference,
    pub(super) auth: RegistryAuth,
}

/// One operation of oci-client on one endpoint.
pub(super) struct Call<'a> {
    oci: Oci,
    pub(super) relay: Relay<'a>,
    token: &'a str,
    listener: TcpListener,
    runtime: &'a IsolatedRuntime,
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
        let LoopbackClient { client, token, runtime } = client;
        let listen_error = |error: io::Error| loopback_error(relay.transport, &error);
        let listener =
            runtime.handle.spawn(async { TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?.into_std() }).await;
        let listener =
            listener.map_err(io::Error::from).flatten().and_then(TcpListener::from_std).map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?.to_string();
        let auth = RegistryAuth::Bearer(token.clone());
        client.store_auth_if_needed(&address, &auth).await;
        let name = relay.transport.endpoint.repository.clone();
        let image = match relay.subject {
            Subject::Manifest(Target::Digest(digest)) => Reference::with_digest(address, name, digest.to_string()),
            Subject::Manifest(Target::Tag(tag)) | Subject::NewManifest(tag) => {
                Reference::with_tag(address, name, tag.to_owned())
            }
            // Operations on blobs use only the repository's name.
            _ => Reference::with_tag(address, name, String::new()),
        };
        Ok(Self { oci: Oci { client: client.clone(), image, auth }, relay, token, listener, runtime })
    }

    /// Runs an operation of oci-client, and relays its requests.
    pub(super) async fn run<T: Send + 'static, F>(&self, operation: impl FnOnce(Oci) -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, OciDistributionError>> + Send + 'static,
    {
        self.relay_during(self.spawn(operation)).await
    }

    /// Runs an operation of oci-client where it can reach the port.
    pub(super) async fn spawn<T: Send + 'static, F>(
        &self,
        operation: impl FnOnce(Oci) -> F,
    ) -> Result<T, OciDistributionError>
    where
        F: Future<Output = Result<T, OciDistributionError>> + Send + 'static,
    {
        AbortOnDropHandle::new(self.runtime.handle.spawn(operation(self.oci.clone()))).await.map_err(io::Error::from)?
    }

    /// Relays oci-client's requests until `operation` ends. A failure of the relay takes precedence, because oci-client sees it only as a
    /// closed connection or a short body.
    pub(super) async fn relay_during<T>(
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
        let mut newest = VecDeque::new();
        let admit = move |(socket, _)| {
            let has_token = Arc::new(OnceLock::new());
            let (connection, abort) = abortable(self.serve_connection(socket, has_token.clone()));
            newest.push_back((abort, has_token));
            let oldest = if newest.len() > CONNECTIONS_MAX { newest.pop_front() } else { None };
            oldest.into_iter().filter(|(_, has_token)| has_token.get().is_none()).for_each(|(abort, _)| abort.abort());
            connection.map(|result| result.unwrap_or(Ok(())))
        };
        connections.try_for_each_concurrent(None, admit).boxed()
    }

    async fn serve_connection(&self, socket: TcpStream, has_token: Arc<OnceLock<()>>) -> io::Result<()> {
        let has_token = &has_token;
        socket.set_nodelay(true)?;
        let service = service_fn(|request: hyper::Request<Incoming>| async move {
            let token =
                request.headers().get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
            if !token.is_some_and(|token| token.ct_eq(self.token.as_bytes()).into()) {
                return Err(io::Error::from(io::ErrorKind::PermissionDenied));
            }
            has_token.set(()).ok();
            self.relay.respond(request).await.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionAborted))
        });
        // Without keep-alive, oci-client's pool holds no connection to a port that a later call may get.
        let mut server = http1::Builder::new();
        server.keep_alive(false).timer(TokioTimer::new());
        // If the failed connection is oci-client's, its operation fails too.
        server.serve_connection(TokioIo::new(socket), service).await.ok();
        Ok(())
    }

    pub(super) fn to_registry_error(&self, error: &OciDistributionError) -> RegistryError {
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
    async fn loopback_port_relays_only_its_own_operation_despite_idle_connections() {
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
        let cases = [
            ("GET /v2/app/blobs/x", "", false),
            ("GET /v2/app/blobs/x", "authorization: Bearer wrong\r\n", false),
            ("GET /v2/other/blobs/x", &valid, false),
            ("GET /v2/app/blobs/../../other/blobs/x", &valid, false),
            ("GET /v2/app/blobs/x/blobs/y", &valid, false),
            ("GET /v2/app/manifests/x", &valid, false),
            ("DELETE /v2/app/blobs/x", &valid, false),
            ("POST /v2/app/blobs/uploads/", &valid, false),
            ("GET /v2/app/blobs/x", &valid, true),
        ];
        for (line, header, is_relayed) in cases {
            let request = format!("{line} HTTP/1.1\r\n{header}\r\n");
            let exchange = |oci: Oci| async move {
                let mut idle = Vec::new();
                for _ in 0..CONNECTIONS_MAX + 8 {
                    idle.push(TcpStream::connect(oci.image.registry()).await?);
                }
                let (mut socket, mut response) = (TcpStream::connect(oci.image.registry()).await?, String::new());
                socket.write_all(request.as_bytes()).await?;
                socket.read_to_string(&mut response).await?;
                Ok(response)
            };
            let response =
                tokio::time::timeout(skep_test_support::slow(std::time::Duration::from_secs(20)), call.run(exchange))
                    .await
                    .unwrap();
            assert_eq!(response.is_ok_and(|response| response.contains("private")), is_relayed, "{line} {header}");
        }
        let namespace = || std::fs::read_link("/proc/thread-self/ns/net").unwrap();
        let is_isolated = call.run(|_| async move { Ok(namespace()) }).await.unwrap() != namespace();
        assert_eq!(is_isolated, nix::unistd::geteuid().is_root());
    }
}
