//! Serves the agent's Prometheus metrics and health check over plain HTTP, at an address chosen by the user.
//!
//! The server runs inside the agent. Each connection gets one response and concurrency is limited, so clients cannot
//! exhaust the agent's resources.

use std::borrow::Cow;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use skep_cluster::node::Vitals;
use skep_cluster_model::executor::Duplex;
use skep_cluster_model::metrics::AgentMetrics;
use skep_worker::PullMetrics;
use skep_worker::proxy::{ProxyMetrics, Supervisor};
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::agent::liveness;
use crate::error::{Error, Result};
use crate::host::properties::hostname;
use crate::{ErrorKind, VERSION};

/// The maximum number of concurrent connections to the metrics server; further ones wait.
const CONNECTIONS_MAX: usize = 16;
/// The timeout for a whole connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after `bind` or `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

/// Where metrics are served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetricsAddress {
    /// The path of a Unix socket, accessible to root.
    Unix(PathBuf),
    /// An address and port of this host. Any client that can reach it may read the metrics.
    Tcp(SocketAddr),
}

impl fmt::Display for MetricsAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(address) => address.fmt(f),
        }
    }
}

impl MetricsAddress {
    /// Binds the listening socket.
    ///
    /// # Errors
    /// The address is in use or is not on this host.
    async fn bind_listener(&self) -> Result<Listener> {
        let bind_result = match self {
            Self::Unix(path) => bind_unix_listener(path).map(Listener::Unix),
            Self::Tcp(address) => TcpListener::bind(address).await.map(Listener::Tcp),
        };
        bind_result.map_err(|error| {
            let message = format!("cannot serve metrics at {self}: {error}; name another address with --metrics");
            Error::new(ErrorKind::Conflict, message)
        })
    }
}

/// Binds a Unix socket, replacing a stale one left by a killed agent.
fn bind_unix_listener(path: &Path) -> io::Result<UnixListener> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    let is_stale_socket = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_stale_socket) {
        std::fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}

/// A listening socket.
enum Listener {
    Unix(UnixListener),
    Tcp(TcpListener),
}

impl Listener {
    /// Accepts a connection. Cancel safe.
    async fn accept(&self) -> io::Result<Box<dyn Duplex>> {
        match self {
            Self::Unix(listener) => Ok(Box::new(listener.accept().await?.0)),
            Self::Tcp(listener) => Ok(Box::new(listener.accept().await?.0)),
        }
    }
}

/// The metrics to serve.
pub(super) struct Metrics {
    /// The node's health in its swarm.
    pub health: Vitals,
    /// The agent's metrics.
    pub agent_metrics: AgentMetrics,
    /// Image pull metrics.
    pub pulled: PullMetrics,
    /// The HTTP proxy, which is queried for each scrape.
    pub proxy: Option<Arc<Supervisor>>,
}

/// Retries until the address can be bound, then serves metrics forever.
pub(super) async fn serve_metrics(address: MetricsAddress, metrics: Metrics) {
    loop {
        let listener = address.bind_listener().await;
        liveness().set_feature_error("metrics", listener.as_ref().err().map(ToString::to_string));
        match listener {
            Ok(listener) => return serve_metrics_connections(listener, metrics).await,
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn serve_metrics_connections(listener: Listener, metrics: Metrics) {
    let (metrics, mut connection_tasks) = (Arc::new(metrics), JoinSet::new());
    loop {
        // Cancel safe: both arms only wait.
        tokio::select! {
            arrived = listener.accept(), if connection_tasks.len() < CONNECTIONS_MAX => match arrived {
                Ok(stream) => _ = connection_tasks.spawn(timeout(CONNECTION_TIMEOUT, serve_connection(stream, metrics.clone()))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a metrics connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connection_tasks.join_next() => {}
        }
    }
}

async fn serve_connection(stream: Box<dyn Duplex>, metrics: Arc<Metrics>) {
    let service = service_fn(move |request: Request<Incoming>| {
        let metrics = Arc::clone(&metrics);
        async move {
            let proxy = match metrics.proxy.clone().filter(|_| request.uri().path() == "/metrics") {
                Some(proxy) => crate::spawn_blocking(move || proxy.metrics()).await.unwrap_or_default(),
                None => None,
            };
            Ok::<_, Infallible>(metrics.respond_to_request(request.method(), request.uri().path(), proxy))
        }
    });
    let mut server = http1::Builder::new();
    server.keep_alive(false).timer(TokioTimer::new());
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "a metrics connection failed");
    }
}

impl Metrics {
    fn respond_to_request(
        &self,
        method: &Method,
        path: &str,
        proxy_metrics: Option<ProxyMetrics>,
    ) -> Response<Full<Bytes>> {
        let (status, content_type, text) = match path {
            _ if ![Method::GET, Method::HEAD].contains(method) => {
                (StatusCode::METHOD_NOT_ALLOWED, TEXT, "metrics can only be read\n".to_owned())
            }
            "/metrics" => match self.encode_metrics(proxy_metrics) {
                Ok(text) => (StatusCode::OK, OPENMETRICS, text),
                Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n")),
            },
            "/health" | "/health/checks" => {
                // All nodes may have the same finding, so it must not take them out of a load balancer that asks `/health`.
                let findings = if path == "/health" { Vec::new() } else { self.health.host_findings() };
                match Vec::from_iter(self.unhealthy_reason().into_iter().chain(findings)).join("\n") {
                    reasons if reasons.is_empty() => (StatusCode::OK, TEXT, "ready\n".to_owned()),
                    reasons => (StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reasons}\n")),
                }
            }
            _ => (StatusCode::NOT_FOUND, TEXT, "not found: only /metrics and /health are served\n".to_owned()),
        };
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    }

    fn unhealthy_reason(&self) -> Option<String> {
        let stall_reason = liveness().stalls().first().map(|stall| format!("the agent hangs: {stall}"));
        stall_reason.or_else(|| self.health.unready_reason())
    }

    fn encode_metrics(&self, proxy: Option<ProxyMetrics>) -> Result<String, fmt::Error> {
        let node = (Cow::Borrowed("node"), Cow::Owned(hostname()));
        let mut registry = Registry::with_labels(std::iter::once(node));
        registry.register("skep_build", "The release that runs", Info::new([("version", VERSION)]));
        self.health.register_metrics(&mut registry);
        self.agent_metrics.register(&mut registry);
        self.pulled.register(&mut registry);
        if let Some(proxy) = proxy {
            registry.register_collector(Box::new(proxy));
        }
        let mut metrics_text = String::new();
        encode(&mut metrics_text, &registry)?;
        Ok(metrics_text)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn metrics() -> Metrics {
        Metrics {
            health: Vitals::default(),
            agent_metrics: AgentMetrics::with_container_metrics(),
            pulled: PullMetrics::default(),
            proxy: None,
        }
    }

    #[test]
    fn health_endpoint_returns_503_before_agent_runs_while_metrics_work() {
        let page = |method: Method, path: &str| metrics().respond_to_request(&method, path, None).status().as_u16();
        assert_eq!(page(Method::GET, "/health"), 503, "its agent does not run yet");
        assert_eq!([page(Method::GET, "/metrics"), page(Method::HEAD, "/metrics")], [200, 200]);
        assert_eq!([page(Method::POST, "/metrics"), page(Method::GET, "/")], [405, 404]);
        let text = metrics().encode_metrics(None).unwrap();
        assert!(text.contains("# TYPE skep_build info\n") && text.ends_with("# EOF\n"), "{text}");
    }

    #[tokio::test]
    async fn metrics_socket_is_replaced_only_if_stale() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("metrics.sock");
        let address = MetricsAddress::Unix(path.clone());
        drop(tokio::net::UnixListener::bind(&path).unwrap());
        let listener = address.bind_listener().await.unwrap();
        assert_eq!(address.bind_listener().await.err().map(|error| error.kind()), Some(ErrorKind::Conflict));
        let mut serving = JoinSet::new();
        serving.spawn(serve_metrics_connections(listener, metrics()));
        let mut client = tokio::net::UnixStream::connect(&path).await.unwrap();
        client.write_all(b"GET /metrics HTTP/1.1\r\nHost: skep\r\n\r\n").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 200 OK\r\n") && response.contains("skep_network_repaired_total"),
            "{response}"
        );
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "somebody's").unwrap();
        assert!(address.bind_listener().await.is_err() && path.exists());
    }
}
