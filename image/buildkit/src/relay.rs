//! Proxies the API's `/grpc` and `/session` endpoints from Docker's clients to BuildKit.
//!
//! All calls pass through unchanged except two. Docker's embedded BuildKit stores an image in its daemon, so `Solve` is
//! rewritten to export an archive instead. BuildKit sends archives to the client's session, which is also proxied here:
//! that upload is intercepted, and all other session calls go to the client.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::{Future, ready};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bollard_buildkit_proto::moby::buildkit::v1::BytesMessage;
use bollard_buildkit_proto::moby::buildkit::v1::control_client::ControlClient;
use bollard_buildkit_proto::moby::filesync::v1::file_send_server::FileSendServer;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_common::ErrorKind;
use skep_common::error::{Error, Result, chain_of};
use skep_image::Reference;
use tokio::io::{AsyncRead, AsyncWrite, duplex, join};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{ServiceExt, service_fn};

use super::export::{BuildTarget, ExportReceiver, ExportService};
use super::parts::messages_to_byte_reader;
use super::server::BuildKit;
use super::session::{SESSION_ID_HEADER, SESSION_METHOD_HEADER, TUNNEL_BUFFER_BYTES, open_session, to_message_stream};
use super::solve::{RawCodec, RewrittenSolve, encode_image_id};
use super::{HEADER_BYTES_MAX, HTTP2_WINDOW_SIZE, MESSAGE_BYTES_MAX};
use crate::ImageLoader;

const NO_BUILDKIT: &str = "skep has no BuildKit: set BUILDKIT_HOST for skep api to where one listens, or DOCKER_BUILDKIT=0 \
                           for docker, to use skep's own builder";
/// The intercepted calls: solve, session and export.
const SOLVE_PATH: &str = "/moby.buildkit.v1.Control/Solve";
const SESSION_PATH: &str = "/moby.buildkit.v1.Control/Session";
const EXPORT_PATH: &str = "/moby.filesync.v1.FileSend/DiffCopy";
/// Prefixes of the session headers.
const SESSION_HEADER_PREFIXES: [&str; 2] = ["x-docker-expose-session-", "x-buildkit-session-"];
/// The header that identifies which result of a build is being exported.
const EXPORTER_ID_HEADER: &str = "buildkit-attachable-exporter-id";

type HttpRequest = hyper::Request<Incoming>;
type HttpResponse = hyper::Response<Body>;
/// Exports expected from running builds, by session and exporter index.
type PendingExports = HashMap<(String, usize), Weak<ExportReceiver>>;

/// A proxy from Docker's clients to BuildKit, if one is configured. Images built for Docker's daemon are loaded into
/// the local store.
#[derive(Debug, Clone)]
pub struct BuildRelay {
    loader: Arc<dyn ImageLoader>,
    server: Option<BuildKit>,
    pending_exports: Arc<Mutex<PendingExports>>,
}

impl BuildRelay {
    /// Creates a relay to `server`.
    #[must_use]
    pub fn new(loader: impl ImageLoader, server: Option<BuildKit>) -> Self {
        Self { loader: Arc::new(loader), server, pending_exports: Arc::default() }
    }

    /// The BuildKit that clients are proxied to.
    ///
    /// # Errors
    /// [`ErrorKind::NotSupported`] if there is no BuildKit.
    pub fn server(&self) -> Result<&BuildKit> {
        self.server.as_ref().ok_or_else(|| Error::new(ErrorKind::NotSupported, NO_BUILDKIT))
    }

    /// `/grpc`: serves a build client until it disconnects.
    pub async fn serve_grpc(self, client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        match self.connect_to_buildkit().await {
            Ok(channel) => {
                let relay_connection = RelayConnection { relay: self, channel };
                serve_http2(client, move |request| relay_connection.clone().serve_grpc(request)).await;
            }
            // Docker's client prints this error. If the connection were refused, it would silently start its own
            // BuildKit.
            Err(error) => {
                let error_status = Status::failed_precondition(chain_of(&error));
                serve_http2(client, move |_| ready(Ok(error_status.clone().into_http()))).await;
            }
        }
    }

    /// `/session`: proxies BuildKit's calls to a client until either disconnects. `headers` are the client's.
    pub async fn proxy_session(self, headers: HeaderMap, client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let result = match self.connect_to_buildkit().await {
            Ok(channel) => RelayConnection { relay: self, channel }.proxy_session(&headers, client).await,
            Err(error) => Err(Status::unavailable(chain_of(&error))),
        };
        if let Err(reason) = result {
            tracing::debug!(reason = reason.message(), "the session of a build has ended early");
        }
    }

    async fn connect_to_buildkit(&self) -> Result<Channel> {
        self.server()?.connect().await
    }

    /// Registers the images that a build will export, until the returned values are dropped.
    fn register_exports(&self, solve_request: &RewrittenSolve) -> Vec<Arc<ExportReceiver>> {
        let mut pending_exports = self.pending_exports.lock().unwrap_or_else(PoisonError::into_inner);
        pending_exports.retain(|_, export_receiver| export_receiver.strong_count() > 0);
        let register_export = |(exporter_index, names): &(usize, Vec<Reference>)| {
            let export_receiver =
                Arc::new(ExportReceiver::new(self.loader.clone(), BuildTarget::Images, names.clone()));
            pending_exports.insert((solve_request.session.clone(), *exporter_index), Arc::downgrade(&export_receiver));
            export_receiver
        };
        solve_request.images.iter().map(register_export).collect()
    }
}

/// A client's established connection to BuildKit.
#[derive(Clone)]
struct RelayConnection {
    relay: BuildRelay,
    channel: Channel,
}

impl RelayConnection {
    async fn serve_grpc(self, request: HttpRequest) -> Result<HttpResponse, Infallible> {
        Ok(match request.uri().path() {
            SOLVE_PATH => {
                let solve_service = service_fn(move |solve_request| self.clone().proxy_solve_request(solve_request));
                let mut grpc_server = tonic::server::Grpc::new(RawCodec).max_decoding_message_size(MESSAGE_BYTES_MAX);
                grpc_server.unary(solve_service, request).await
            }
            SESSION_PATH => {
                let session_service =
                    service_fn(move |session_request| self.clone().proxy_session_over_grpc(session_request));
                let mut grpc_server = tonic::server::Grpc::new(ProstCodec::<BytesMessage, BytesMessage>::default());
                grpc_server.streaming(session_service, request).await
            }
            _ => to_proxied_response(self.channel.oneshot(request.map(Body::new)).await),
        })
    }

    async fn proxy_solve_request(self, client_request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, Status> {
        let (metadata, extensions, message) = client_request.into_parts();
        let solve_request = RewrittenSolve::rewrite_daemon_exports(message)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let export_receivers = self.relay.register_exports(&solve_request);
        let mut control_client = tonic::client::Grpc::new(self.channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        control_client.ready().await.map_err(|error| connection_lost_status(&error))?;
        let request = Request::from_parts(metadata, extensions, solve_request.message);
        let mut response = control_client.unary(request, PathAndQuery::from_static(SOLVE_PATH), RawCodec).await?;
        if let Some(image) = export_receivers.iter().find_map(|export| export.loaded_image_id()) {
            response.get_mut().extend(encode_image_id(image));
        }
        Ok(response)
    }

    /// Proxies a session that is tunnelled in the messages of the client's gRPC call.
    async fn proxy_session_over_grpc(
        self,
        client_stream: Request<Streaming<BytesMessage>>,
    ) -> Result<Response<BoxStream<'static, Result<BytesMessage, Status>>>, Status> {
        let (metadata, _, client_stream) = client_stream.into_parts();
        let (proxy_end, client_end) = duplex(TUNNEL_BUFFER_BYTES);
        let client = join(messages_to_byte_reader(client_stream, |chunk| chunk.data), proxy_end);
        let session_future = async move { self.proxy_session(&metadata.into_headers(), client).await };
        let error_stream = stream::once(session_future).filter_map(|result| ready(result.err().map(Err)));
        Ok(Response::new(stream::select(to_message_stream(client_end).map(Ok), error_stream).boxed()))
    }

    async fn proxy_session(
        self,
        headers: &HeaderMap,
        client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<(), Status> {
        let session = headers.get(SESSION_ID_HEADER).and_then(|name| name.to_str().ok()).unwrap_or_default().to_owned();
        let session_metadata = build_session_metadata(headers);
        let mut http2_builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        http2_builder.initial_connection_window_size(HTTP2_WINDOW_SIZE).max_header_list_size(HEADER_BYTES_MAX);
        let (client, connection) =
            http2_builder.handshake(TokioIo::new(client)).await.map_err(|error| connection_lost_status(&error))?;
        let proxy = SessionProxy { pending_exports: self.relay.pending_exports, session, client };
        let serve_tunnel = |tunnel| serve_http2(tunnel, move |request| proxy.clone().serve_grpc(request));
        // Cancel safe: the proxied session ends when either BuildKit or the Docker client disconnects, so the other connection's future can
        // be dropped.
        tokio::select! {
            ended = open_session(ControlClient::new(self.channel), session_metadata, serve_tunnel) => ended.map(drop),
            _ = connection => Ok(()),
        }
    }
}

/// Proxies BuildKit's session calls to a client.
#[derive(Clone)]
struct SessionProxy {
    pending_exports: Arc<Mutex<PendingExports>>,
    session: String,
    client: SendRequest<Body>,
}

impl SessionProxy {
    async fn serve_grpc(mut self, request: HttpRequest) -> Result<HttpResponse, Infallible> {
        match self.find_pending_export(&request) {
            Some(export) => {
                let export = FileSendServer::new(ExportService(export)).max_decoding_message_size(MESSAGE_BYTES_MAX);
                export.oneshot(request).await
            }
            None => Ok(to_proxied_response(self.client.send_request(request.map(Body::new)).await)),
        }
    }

    /// If `request` is a BuildKit call that delivers a built image for the local image store, returns the receiver that is waiting for that
    /// image.
    fn find_pending_export(&self, request: &HttpRequest) -> Option<Arc<ExportReceiver>> {
        if request.uri().path() != EXPORT_PATH {
            return None;
        }
        // BuildKit before 0.13 supports a single exporter and sends no exporter ID.
        let exporter_index = request
            .headers()
            .get(EXPORTER_ID_HEADER)
            .and_then(|exporter_index| exporter_index.to_str().ok()?.parse().ok());
        let pending_exports = self.pending_exports.lock().unwrap_or_else(PoisonError::into_inner);
        pending_exports.get(&(self.session.clone(), exporter_index.unwrap_or_default()))?.upgrade()
    }
}

/// The metadata that announces a session to BuildKit. It always offers the export method, even if the client does not.
fn build_session_metadata(headers: &HeaderMap) -> MetadataMap {
    let is_session_header = |name: &str| SESSION_HEADER_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let forwarded_headers = headers.iter().filter(|(name, _)| is_session_header(name.as_str()));
    let mut forwarded_headers: HeaderMap =
        forwarded_headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    forwarded_headers.append(SESSION_METHOD_HEADER, HeaderValue::from_static(EXPORT_PATH));
    MetadataMap::from_headers(forwarded_headers)
}

/// Serves HTTP/2 requests on a connection until the peer disconnects.
async fn serve_http2<F>(
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    handler: impl Fn(HttpRequest) -> F + Send,
) where
    F: Future<Output = Result<HttpResponse, Infallible>> + Send + 'static,
{
    let mut http2_builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    http2_builder.initial_connection_window_size(HTTP2_WINDOW_SIZE).max_header_list_size(HEADER_BYTES_MAX);
    let service = hyper::service::service_fn(handler);
    if let Err(error) = http2_builder.serve_connection(TokioIo::new(connection), service).await {
        tracing::debug!(%error, "a build connection closed with an error");
    }
}

/// Converts the response of a proxied call.
fn to_proxied_response<B, E>(response: Result<hyper::Response<B>, E>) -> HttpResponse
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    E: std::error::Error + 'static,
{
    response.map_or_else(|error| connection_lost_status(&error).into_http(), |response| response.map(Body::new))
}

fn connection_lost_status(error: &(dyn std::error::Error + 'static)) -> Status {
    Status::unavailable(format!("the connection between the build client and BuildKit was lost: {}", chain_of(error)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct NoImages;

    impl ImageLoader for NoImages {
        fn load_built_image(&self, _: &mut dyn std::io::Read, _: &[Reference]) -> Result<Option<skep_image::ImageId>> {
            Ok(None)
        }
    }

    fn relay() -> BuildRelay {
        BuildRelay::new(NoImages, None)
    }

    #[tokio::test]
    async fn grpc_error_without_buildkit_suggests_setting_buildkit_host() {
        let (server_end, client_end) = duplex(TUNNEL_BUFFER_BYTES);
        let call = async {
            let http = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
            let (mut client, connection) = http.handshake(TokioIo::new(client_end)).await.unwrap();
            let request = hyper::Request::post("http://docker/moby.buildkit.v1.Control/ListWorkers");
            tokio::select! {
                answer = client.send_request(request.body(Body::empty()).unwrap()) => {
                    Status::from_header_map(answer.unwrap().headers()).unwrap()
                }
                ended = connection => unreachable!("{ended:?}"),
            }
        };
        let refused = tokio::select! {
            refused = call => refused,
            () = relay().serve_grpc(server_end) => unreachable!("the client is still there"),
        };
        assert!(refused.message().contains("set BUILDKIT_HOST"), "{refused}");
    }

    #[test]
    fn buildkit_proxy_forwards_only_session_headers_and_advertises_image_export_rpc() {
        let headers = [
            ("host", "docker"),
            (SESSION_ID_HEADER, "a"),
            (SESSION_METHOD_HEADER, "/b"),
            (SESSION_METHOD_HEADER, "/c"),
        ];
        let headers = headers.map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)));
        let forwarded = build_session_metadata(&HeaderMap::from_iter(headers)).into_headers();
        assert_eq!(
            (forwarded.get(SESSION_ID_HEADER).unwrap(), forwarded.get("host")),
            (&HeaderValue::from_static("a"), None)
        );
        assert_eq!(forwarded.get_all(SESSION_METHOD_HEADER).iter().collect::<Vec<_>>(), ["/b", "/c", EXPORT_PATH]);
    }

    #[test]
    fn buildkit_relay_forgets_pending_image_exports_when_their_build_ends() {
        let relay = relay();
        let images = vec![(1, Vec::new())];
        let solve = RewrittenSolve { message: Vec::new(), session: "a".to_owned(), images };
        let is_pending = |relay: &BuildRelay| {
            let pending_exports = relay.pending_exports.lock().unwrap();
            pending_exports.get(&("a".to_owned(), 1)).is_some_and(|export| export.upgrade().is_some())
        };
        let exports = relay.register_exports(&solve);
        assert!(is_pending(&relay));
        drop(exports);
        assert!(!is_pending(&relay));
    }
}
