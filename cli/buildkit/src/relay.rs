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
use skep_image::Reference;
use tokio::io::{AsyncRead, AsyncWrite, duplex, join};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{ServiceExt, service_fn};

use super::export::{BuildTarget, Export, Exports};
use super::parts::bytes_of;
use super::server::BuildKit;
use super::session::{BUFFER, METHOD, SESSION, be_called, messages_of};
use super::solve::{AsIs, Question, named};
use super::{HEADER_BYTES_MAX, MESSAGE_BYTES_MAX, WINDOW};
use crate::ImageLoader;
use skep_base::error::{Error, Result, chain_of};
use skep_common::ErrorKind;

const NO_BUILDKIT: &str = "skep has no BuildKit: set BUILDKIT_HOST for skep api to where one listens, or DOCKER_BUILDKIT=0 \
                           for docker, to build with buildah";
/// The calls that are not passed on as they come: for a build, for a session, and with a result.
const SOLVE: &str = "/moby.buildkit.v1.Control/Solve";
const ATTEND: &str = "/moby.buildkit.v1.Control/Session";
const BRING: &str = "/moby.filesync.v1.FileSend/DiffCopy";
/// How the headers begin that are about a session.
const ABOUT_SESSION: [&str; 2] = ["x-docker-expose-session-", "x-buildkit-session-"];
/// Which result of a build BuildKit brings.
const RESULT: &str = "buildkit-attachable-exporter-id";

type HttpRequest = hyper::Request<Incoming>;
type HttpResponse = hyper::Response<Body>;
/// Images that builds under way may bring, by their session and the number of the result.
type Awaited = HashMap<(String, usize), Weak<Export>>;

/// A proxy from Docker's clients to BuildKit, if one is configured. Images built for Docker's daemon are loaded into
/// the local store.
#[derive(Debug, Clone)]
pub struct BuildRelay {
    loader: Arc<dyn ImageLoader>,
    server: Option<BuildKit>,
    awaited: Arc<Mutex<Awaited>>,
}

impl BuildRelay {
    /// Creates a relay to `server`.
    #[must_use]
    pub fn new(loader: impl ImageLoader, server: Option<BuildKit>) -> Self {
        Self { loader: Arc::new(loader), server, awaited: Arc::default() }
    }

    /// The BuildKit that clients are proxied to.
    ///
    /// # Errors
    /// [`ErrorKind::NotSupported`] if there is no BuildKit.
    pub fn server(&self) -> Result<&BuildKit> {
        self.server.as_ref().ok_or_else(|| Error::new(ErrorKind::NotSupported, NO_BUILDKIT))
    }

    /// `/grpc`: answers a client that builds, until it leaves.
    pub async fn answer(self, client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        match self.connect().await {
            Ok(channel) => {
                let line = Line { relay: self, channel };
                serve(client, move |request| line.clone().answer(request)).await;
            }
            // Docker's client prints this error. If the connection were refused, it would silently start its own
            // BuildKit.
            Err(error) => {
                let refusal = Status::failed_precondition(chain_of(&error));
                serve(client, move |_| ready(Ok(refusal.clone().into_http()))).await;
            }
        }
    }

    /// `/session`: has BuildKit call a client for what a build needs, until either leaves. `headers` are the client's.
    pub async fn attend(self, headers: HeaderMap, client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let ended = match self.connect().await {
            Ok(channel) => Line { relay: self, channel }.attend(&headers, client).await,
            Err(error) => Err(Status::unavailable(chain_of(&error))),
        };
        if let Err(reason) = ended {
            tracing::debug!(reason = reason.message(), "the session of a build has ended early");
        }
    }

    async fn connect(&self) -> Result<Channel> {
        self.server()?.connect().await
    }

    /// Registers the images that a build will export, until the returned values are dropped.
    fn await_images(&self, question: &Question) -> Vec<Arc<Export>> {
        let mut awaited = self.awaited.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.retain(|_, export| export.strong_count() > 0);
        let take = |(number, names): &(usize, Vec<Reference>)| {
            let export = Arc::new(Export::new(self.loader.clone(), BuildTarget::Images, names.clone()));
            awaited.insert((question.session.clone(), *number), Arc::downgrade(&export));
            export
        };
        question.images.iter().map(take).collect()
    }
}

/// A client's established connection to BuildKit.
#[derive(Clone)]
struct Line {
    relay: BuildRelay,
    channel: Channel,
}

impl Line {
    async fn answer(self, request: HttpRequest) -> Result<HttpResponse, Infallible> {
        Ok(match request.uri().path() {
            SOLVE => {
                let solve = service_fn(move |question| self.clone().solve(question));
                let mut call = tonic::server::Grpc::new(AsIs).max_decoding_message_size(MESSAGE_BYTES_MAX);
                call.unary(solve, request).await
            }
            ATTEND => {
                let attend = service_fn(move |said| self.clone().attend_by_call(said));
                let mut call = tonic::server::Grpc::new(ProstCodec::<BytesMessage, BytesMessage>::default());
                call.streaming(attend, request).await
            }
            _ => passed_on(self.channel.oneshot(request.map(Body::new)).await),
        })
    }

    async fn solve(self, asked: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, Status> {
        let (metadata, extensions, message) = asked.into_parts();
        let question = Question::read(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let exports = self.relay.await_images(&question);
        let mut control = tonic::client::Grpc::new(self.channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        control.ready().await.map_err(|error| lost(&error))?;
        let request = Request::from_parts(metadata, extensions, question.message);
        let mut answer = control.unary(request, PathAndQuery::from_static(SOLVE), AsIs).await?;
        if let Some(image) = exports.iter().find_map(|export| export.image()) {
            answer.get_mut().extend(named(image));
        }
        Ok(answer)
    }

    /// Proxies a session that is tunnelled in the messages of the client's gRPC call.
    async fn attend_by_call(
        self,
        said: Request<Streaming<BytesMessage>>,
    ) -> Result<Response<BoxStream<'static, Result<BytesMessage, Status>>>, Status> {
        let (metadata, _, said) = said.into_parts();
        let (near, far) = duplex(BUFFER);
        let client = join(bytes_of(said, |part| part.data), near);
        let attending = async move { self.attend(&metadata.into_headers(), client).await };
        let failure = stream::once(attending).filter_map(|ended| ready(ended.err().map(Err)));
        Ok(Response::new(stream::select(messages_of(far).map(Ok), failure).boxed()))
    }

    async fn attend(
        self,
        headers: &HeaderMap,
        client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<(), Status> {
        let session = headers.get(SESSION).and_then(|name| name.to_str().ok()).unwrap_or_default().to_owned();
        let introduction = introduction(headers);
        let mut http = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        http.initial_connection_window_size(WINDOW).max_header_list_size(HEADER_BYTES_MAX);
        let (client, connection) = http.handshake(TokioIo::new(client)).await.map_err(|error| lost(&error))?;
        let attended = Attended { awaited: self.relay.awaited, session, client };
        let serve = |far| serve(far, move |request| attended.clone().answer(request));
        // Cancel safe: once either side has disconnected, the other is useless.
        tokio::select! {
            ended = be_called(ControlClient::new(self.channel), introduction, serve) => ended.map(drop),
            _ = connection => Ok(()),
        }
    }
}

/// A client, as BuildKit calls it.
#[derive(Clone)]
struct Attended {
    awaited: Arc<Mutex<Awaited>>,
    session: String,
    client: SendRequest<Body>,
}

impl Attended {
    async fn answer(mut self, request: HttpRequest) -> Result<HttpResponse, Infallible> {
        match self.image(&request) {
            Some(image) => {
                let image = FileSendServer::new(Exports(image)).max_decoding_message_size(MESSAGE_BYTES_MAX);
                image.oneshot(request).await
            }
            None => Ok(passed_on(self.client.send_request(request.map(Body::new)).await)),
        }
    }

    /// The image that BuildKit brings, if it is one for this machine.
    fn image(&self, request: &HttpRequest) -> Option<Arc<Export>> {
        if request.uri().path() != BRING {
            return None;
        }
        // Releases before 0.13 have one result, and no number for it.
        let number = request.headers().get(RESULT).and_then(|number| number.to_str().ok()?.parse().ok());
        let awaited = self.awaited.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.get(&(self.session.clone(), number.unwrap_or_default()))?.upgrade()
    }
}

/// The metadata that announces a session to BuildKit. It always offers the export method, even if the client does not.
fn introduction(headers: &HeaderMap) -> MetadataMap {
    let is_about = |name: &str| ABOUT_SESSION.iter().any(|beginning| name.starts_with(beginning));
    let said = headers.iter().filter(|(name, _)| is_about(name.as_str()));
    let mut said: HeaderMap = said.map(|(name, value)| (name.clone(), value.clone())).collect();
    said.append(METHOD, HeaderValue::from_static(BRING));
    MetadataMap::from_headers(said)
}

/// Answers what is asked over a connection, until the other end leaves.
async fn serve<F>(
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    answer: impl Fn(HttpRequest) -> F + Send,
) where
    F: Future<Output = Result<HttpResponse, Infallible>> + Send + 'static,
{
    let mut http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    http.initial_connection_window_size(WINDOW).max_header_list_size(HEADER_BYTES_MAX);
    let service = hyper::service::service_fn(answer);
    if let Err(error) = http.serve_connection(TokioIo::new(connection), service).await {
        tracing::debug!(%error, "a build connection closed with an error");
    }
}

/// The answer to a call that was passed on.
fn passed_on<B, E>(answer: Result<hyper::Response<B>, E>) -> HttpResponse
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    E: std::error::Error + 'static,
{
    answer.map_or_else(|error| lost(&error).into_http(), |answer| answer.map(Body::new))
}

fn lost(error: &(dyn std::error::Error + 'static)) -> Status {
    Status::unavailable(format!("the connection of a build broke: {}", chain_of(error)))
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
    async fn whoever_asks_where_there_is_no_buildkit_is_told_what_to_set() {
        let (near, far) = duplex(BUFFER);
        let asked = async {
            let http = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
            let (mut client, connection) = http.handshake(TokioIo::new(far)).await.unwrap();
            let request = hyper::Request::post("http://docker/moby.buildkit.v1.Control/ListWorkers");
            tokio::select! {
                answer = client.send_request(request.body(Body::empty()).unwrap()) => {
                    Status::from_header_map(answer.unwrap().headers()).unwrap()
                }
                ended = connection => unreachable!("{ended:?}"),
            }
        };
        let refused = tokio::select! {
            refused = asked => refused,
            () = relay().answer(near) => unreachable!("the client is still there"),
        };
        assert!(refused.message().contains("set BUILDKIT_HOST"), "{refused}");
    }

    #[test]
    fn buildkit_hears_of_a_session_what_the_client_says_and_that_images_can_be_brought() {
        let said = [("host", "docker"), (SESSION, "a"), (METHOD, "/b"), (METHOD, "/c")];
        let said = said.map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)));
        let told = introduction(&HeaderMap::from_iter(said)).into_headers();
        assert_eq!((told.get(SESSION).unwrap(), told.get("host")), (&HeaderValue::from_static("a"), None));
        assert_eq!(told.get_all(METHOD).iter().collect::<Vec<_>>(), ["/b", "/c", BRING]);
    }

    #[test]
    fn images_are_awaited_while_their_build_goes_on() {
        let relay = relay();
        let images = vec![(1, Vec::new())];
        let question = Question { message: Vec::new(), session: "a".to_owned(), images };
        let awaits = |relay: &BuildRelay| {
            let awaited = relay.awaited.lock().unwrap();
            awaited.get(&("a".to_owned(), 1)).is_some_and(|export| export.upgrade().is_some())
        };
        let exports = relay.await_images(&question);
        assert!(awaits(&relay));
        drop(exports);
        assert!(!awaits(&relay));
    }
}
