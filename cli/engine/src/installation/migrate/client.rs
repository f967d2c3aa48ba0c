//! A read-only HTTP client for the Docker daemon's Unix socket.

use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use futures::TryStreamExt;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_common::blocking::try_blocking;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio_util::io::{StreamReader, SyncIoBridge};

use crate::ErrorKind;
use crate::docker::API_VERSION;
use crate::error::{Error, Result, chain_of};

/// The timeout for responses other than image archives.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The size limit for responses other than image archives. A single response may hold the contents of all configs.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The response header with the daemon's API version.
const API_HEADER: &str = "api-version";

/// A Docker daemon on this host.
#[derive(Debug, Clone)]
pub struct Docker {
    address: String,
    socket: PathBuf,
    /// The API version prefix of request paths; empty until negotiated.
    version: String,
}

/// A response whose body is unread, and the connection that delivers it.
pub(super) struct DaemonResponse {
    response: Response<Incoming>,
    _connection: (http1::SendRequest<Empty<Bytes>>, JoinSet<hyper::Result<()>>),
}

/// The body of a Docker error response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorBody {
    message: String,
}

impl Docker {
    /// Connects to the Docker daemon at `unix://PATH`.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for a remote daemon, [`ErrorKind::Unavailable`] if it does not respond.
    pub async fn connect(address: &str) -> Result<Self> {
        let docker = Self { address: address.to_owned(), socket: parse_socket_path(address)?, version: String::new() };
        let ping_response = with_timeout(docker.send_get_request("/_ping")).await?.response;
        let version = ping_response
            .headers()
            .get(API_HEADER)
            .and_then(|version| version.to_str().ok())
            .and_then(negotiate_api_version);
        let not_docker_error =
            || Error::new(ErrorKind::Unavailable, format!("the server at {address} is not a Docker daemon"));
        Ok(Self { version: version.ok_or_else(not_docker_error)?, ..docker })
    }

    pub(super) fn socket(&self) -> &std::path::Path {
        &self.socket
    }

    /// Fetches a JSON object or list from the daemon.
    ///
    /// # Errors
    /// Docker returns an error; the response is invalid, too long or times out.
    pub(super) async fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let body = with_timeout(async { self.send_get_request(path).await?.read_body().await }).await?;
        serde_json::from_slice(&body).map_err(|error| {
            Error::new(ErrorKind::Internal, format!("cannot parse Docker's response to GET {path}: {error}"))
        })
    }

    /// Passes the archive of images to `consume_archive`, on a blocking thread. There is no timeout: Docker packs the archive
    /// first, which takes longer the larger it is, and the daemon is local.
    ///
    /// # Errors
    /// An error from Docker or from `consume_archive`.
    pub(super) async fn export_images<T: Send + 'static>(
        &self,
        names: &[String],
        consume_archive: impl FnOnce(&mut dyn Read) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let names: Vec<String> =
            names.iter().map(|name| format!("names={}", utf8_percent_encode(name, NON_ALPHANUMERIC))).collect();
        let DaemonResponse { response, _connection } =
            self.send_get_request(&format!("/images/get?{}", names.join("&"))).await?;
        let bytes = response.into_body().into_data_stream().map_err(io::Error::other);
        let mut archive = SyncIoBridge::new(StreamReader::new(Box::pin(bytes)));
        try_blocking(move || consume_archive(&mut archive)).await
    }

    pub(super) async fn send_get_request(&self, path: &str) -> Result<DaemonResponse> {
        let connection_error = |error: &(dyn std::error::Error + 'static)| {
            let (address, reason) = (&self.address, chain_of(error));
            let message =
                format!("Cannot connect to the Docker daemon at {address}. Is the docker daemon running? ({reason})");
            Error::new(ErrorKind::Unavailable, message)
        };
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| connection_error(&error))?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| connection_error(&error))?;
        let mut connection_task = JoinSet::new();
        connection_task.spawn(connection);
        let request = Request::get(format!("{}{path}", self.version))
            .header(header::HOST, "docker")
            .body(Empty::<Bytes>::new())
            .map_err(|error| Error::bad_argument(format!("invalid Docker request path {path}: {error}")))?;
        let response = sender.send_request(request).await.map_err(|error| connection_error(&error))?;
        let daemon_response = DaemonResponse { response, _connection: (sender, connection_task) };
        match daemon_response.response.status() {
            StatusCode::OK => Ok(daemon_response),
            error_status => Err(daemon_response.into_error(error_status).await),
        }
    }
}

impl DaemonResponse {
    async fn read_body(self) -> Result<Bytes> {
        let body = Limited::new(self.response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let read_error = |error: Box<dyn std::error::Error + Send + Sync>| {
            Error::new(ErrorKind::Unavailable, format!("cannot read Docker's response: {error}"))
        };
        Ok(body.map_err(read_error)?.to_bytes())
    }

    async fn into_error(self, status: StatusCode) -> Error {
        let body = self.read_body().await.unwrap_or_default();
        let body: ErrorBody = serde_json::from_slice(&body).unwrap_or_default();
        let error_kind = if status == StatusCode::NOT_FOUND { ErrorKind::NotFound } else { ErrorKind::Unavailable };
        Error::new(error_kind, format!("Error response from daemon: {} ({status})", body.message))
    }
}

/// The socket path in a `DOCKER_HOST` address.
fn parse_socket_path(address: &str) -> Result<PathBuf> {
    match address.strip_prefix("unix://") {
        Some(path) if path.starts_with('/') => Ok(PathBuf::from(path)),
        _ => Err(Error::bad_argument(format!(
            "cannot migrate from {address}: volumes are copied on the machine that has them, so run skep there, with \
             --from unix:///PATH"
        ))),
    }
}

/// The URL path prefix of the newest API version that both skep and the Docker daemon support.
fn negotiate_api_version(daemon_version: &str) -> Option<String> {
    let parse_minor = |version: &str| version.strip_prefix("1.")?.parse::<u32>().ok();
    Some(format!("/v1.{}", parse_minor(daemon_version)?.min(parse_minor(API_VERSION)?)))
}

async fn with_timeout<T>(response: impl Future<Output = Result<T>>) -> Result<T> {
    let timeout_error = |_| {
        Error::new(ErrorKind::Timeout, format!("docker did not answer within {} seconds", REQUEST_TIMEOUT.as_secs()))
    };
    tokio::time::timeout(REQUEST_TIMEOUT, response).await.map_err(timeout_error)?
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn migration_accepts_only_a_local_docker_unix_socket() {
        assert_eq!(parse_socket_path("unix:///run/docker.sock").unwrap(), PathBuf::from("/run/docker.sock"));
        for address in ["tcp://10.0.0.1:2376", "ssh://me@there", "unix://docker.sock", "/run/docker.sock"] {
            let error = parse_socket_path(address).unwrap_err();
            assert!(error.kind() == ErrorKind::BadArgument && error.to_string().contains("run skep there"), "{error}");
        }
    }

    #[test]
    fn api_version_negotiation_picks_the_older_version() {
        assert_eq!(negotiate_api_version("1.41").as_deref(), Some("/v1.41"));
        assert_eq!(negotiate_api_version("1.99"), negotiate_api_version(API_VERSION));
        assert_eq!(negotiate_api_version("2"), None);
    }
}
