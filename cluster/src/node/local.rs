//! The gRPC server on the agent's Unix socket: local node operations (init, join, leave, unlock) and, on a manager, the
//! swarm control API.

use std::convert::Infallible;
use std::future::Future;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use skep_cluster_api::connectivity_server::ConnectivityServer;
use skep_cluster_api::local_server::{Local, LocalServer};
use skep_cluster_api::{
    InfoRequest, InfoResponse, InitRequest, InitResponse, JoinRequest, JoinResponse, LeaveRequest, LeaveResponse,
    LocalState, QuorumRequest, QuorumResponse, UnlockRequest, UnlockResponse,
};
use skep_cluster_model::NodeRole;
use skep_cluster_model::env::Clock;
use skep_cluster_model::error::{Error, error_kind_of_status};
use skep_cluster_transport::access::allows_failover;
use skep_cluster_transport::client::TARGET_NODE;
use skep_cluster_transport::{Caller, ConnectionKind, Peer};
use skep_common::ErrorKind;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::{Request as HttpRequest, Response as HttpResponse};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tower::{Service, ServiceExt};
use tracing::Instrument;

use super::NodeError;
use super::active::ActiveNode;
use super::health::Vitals;
use super::layout::{create_private_dir, file_error};
use super::leader_proxy::{connection_kind_for_method, is_no_quorum_response, record_error_in_span, request_span};

const NO_SWARM: &str = "This node is not a swarm manager. Use \"skep swarm init\" or \"skep swarm join\" to connect this \
                        node to swarm and try again.";
const NO_MANAGER: &str = "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. \
                          Please run this command on a manager node or promote the current node to a manager.";

/// How long in-flight responses get to finish when the agent exits.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(300);

type ReplySender<T> = oneshot::Sender<Result<T, Status>>;

/// Sends the response to a command. The client may have disconnected meanwhile.
#[derive(Clone)]
pub(super) struct Responder<T> {
    waiting: Arc<Mutex<Option<ReplySender<T>>>>,
    /// The request's tracing span.
    span: tracing::Span,
}

impl<T> Responder<T> {
    fn new() -> (Self, oneshot::Receiver<Result<T, Status>>) {
        let (sender, receiver) = oneshot::channel();
        let pending_sender = Arc::new(Mutex::new(Some(sender)));
        (Self { waiting: pending_sender, span: tracing::Span::current() }, receiver)
    }

    pub(super) fn send(&self, result: Result<T, NodeError>) {
        let sender = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(sender) = sender {
            let _ = sender.send(result.map_err(|error| to_grpc_status(&error)));
        }
    }

    pub(super) fn send_error(&self, error: &NodeError) {
        let sender = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(sender) = sender {
            let _ = sender.send(Err(to_grpc_status(error)));
        }
    }
}

/// The pending init or join request of a node that is starting.
#[derive(Clone)]
pub(super) enum StartResponder {
    Init(Responder<InitResponse>),
    Join(Responder<JoinResponse>),
}

impl StartResponder {
    pub(super) fn send_error(&self, error: &NodeError) {
        match self {
            Self::Init(responder) => responder.send_error(error),
            Self::Join(responder) => responder.send_error(error),
        }
    }
}

impl From<Responder<InitResponse>> for StartResponder {
    fn from(responder: Responder<InitResponse>) -> Self {
        Self::Init(responder)
    }
}

impl From<Responder<JoinResponse>> for StartResponder {
    fn from(responder: Responder<JoinResponse>) -> Self {
        Self::Join(responder)
    }
}

/// A command for the node's main loop, which runs them one at a time.
pub(super) enum Command {
    Init { request: Box<InitRequest>, responder: Responder<InitResponse> },
    Join { request: JoinRequest, responder: Responder<JoinResponse> },
    Leave { force: bool, responder: Responder<LeaveResponse> },
    Unlock { key: String, responder: Responder<UnlockResponse> },
}

impl Command {
    /// The request's span, in which the command runs.
    pub(super) fn span(&self) -> tracing::Span {
        match self {
            Self::Init { responder, .. } => responder.span.clone(),
            Self::Join { responder, .. } => responder.span.clone(),
            Self::Leave { responder, .. } => responder.span.clone(),
            Self::Unlock { responder, .. } => responder.span.clone(),
        }
    }
}

/// This node's swarm membership status.
#[derive(Clone, Default)]
pub(super) enum SwarmStatus {
    /// The node is not in a swarm.
    #[default]
    Outside,
    /// The node is an autolocked manager that has not been unlocked since its agent started.
    Locked,
    /// The node is in a swarm, but its files are unusable for the given reason.
    Damaged(String),
    /// The node is an active member.
    Member(Arc<ActiveNode>),
}

/// The `Local` gRPC service, which also routes to the manager's services. Clones share their state.
#[derive(Clone)]
pub(super) struct LocalService {
    commands: mpsc::Sender<Command>,
    /// `None` while a newly started agent restores the node's state.
    status: watch::Sender<Option<SwarmStatus>>,
}

impl LocalService {
    pub(super) fn new(commands: mpsc::Sender<Command>, health: Vitals) -> Self {
        Self { commands, status: health.0 }
    }

    /// Publishes a new membership status.
    pub(super) fn set_swarm_status(&self, status: SwarmStatus) {
        self.status.send_replace(Some(status));
    }

    async fn swarm_status(&self) -> SwarmStatus {
        let mut status = self.status.subscribe();
        // The sender lives as long as this service.
        status
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|current_status| current_status.clone())
            .unwrap_or_default()
    }

    async fn send_command<T>(
        &self,
        build_command: impl FnOnce(Responder<T>) -> Command,
    ) -> Result<Response<T>, Status> {
        let (responder, receiver) = Responder::new();
        let stopping_error = || Status::unavailable("the agent is stopping");
        self.commands.send(build_command(responder)).await.map_err(|_| stopping_error())?;
        receiver.await.map_err(|_| stopping_error())?.map(Response::new)
    }
}

/// Converts an error with its whole chain of causes, which is what the user reads.
fn to_grpc_status(error: &NodeError) -> Status {
    Error::new(error.kind(), skep_cluster_model::error::format_error_chain(error)).into()
}

fn error_status(kind: ErrorKind, message: &str) -> Status {
    Error::new(kind, message).into()
}

#[tonic::async_trait]
impl Local for LocalService {
    async fn info(&self, _request: Request<InfoRequest>) -> Result<Response<InfoResponse>, Status> {
        Ok(Response::new(match self.swarm_status().await {
            SwarmStatus::Outside => InfoResponse::default(),
            SwarmStatus::Damaged(error) => {
                InfoResponse { state: LocalState::Error.into(), error, ..InfoResponse::default() }
            }
            SwarmStatus::Locked => InfoResponse {
                state: LocalState::Locked.into(),
                error: NodeError::Locked.to_string(),
                ..InfoResponse::default()
            },
            SwarmStatus::Member(active_node) => active_node.swarm_info(),
        }))
    }

    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        self.send_command(|responder| Command::Init { request: Box::new(request.into_inner()), responder }).await
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.send_command(|responder| Command::Join { request: request.into_inner(), responder }).await
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        self.send_command(|responder| Command::Leave { force: request.into_inner().force, responder }).await
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        self.send_command(|responder| Command::Unlock { key: request.into_inner().unlock_key, responder }).await
    }

    async fn quorum(&self, _request: Request<QuorumRequest>) -> Result<Response<QuorumResponse>, Status> {
        match self.swarm_status().await {
            SwarmStatus::Outside => Err(error_status(ErrorKind::NotInSwarm, NO_SWARM)),
            SwarmStatus::Locked => Err(to_grpc_status(&NodeError::Locked)),
            SwarmStatus::Damaged(reason) => Err(error_status(ErrorKind::Internal, &reason)),
            SwarmStatus::Member(active_node) => match active_node.query_manager_log_positions().await {
                Some(managers) => Ok(Response::new(QuorumResponse { managers })),
                None => Err(error_status(ErrorKind::NotAManager, NO_MANAGER)),
            },
        }
    }
}

/// Replaces a `NotAManager` error from the leader with the standard message for a node that is not a manager. The leader returns that error
/// when this node is being demoted but does not know it yet.
fn rewrite_not_manager_error(response: HttpResponse<Body>) -> Result<HttpResponse<Body>, Status> {
    match Status::from_header_map(response.headers()) {
        Some(status) if error_kind_of_status(&status) == ErrorKind::NotAManager => {
            Err(error_status(ErrorKind::NotAManager, NO_MANAGER))
        }
        _ => Ok(response),
    }
}

/// Binds the control socket, and returns a future that serves it until `stop_token`.
///
/// # Errors
/// If the socket cannot be created.
pub(super) fn serve_control_socket(
    path: PathBuf,
    service: LocalService,
    clock: Arc<dyn Clock>,
    stop_token: CancellationToken,
) -> Result<impl Future<Output = ()> + Send, NodeError> {
    if let Some(directory) = path.parent() {
        create_private_dir(directory)?;
    }
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(file_error("remove", &path)(error)),
        _ => {}
    }
    // The gap between binding the socket and setting its permissions is harmless, because only the owner can enter the directory.
    let listener = UnixListener::bind(&path).map_err(file_error("listen on", &path))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map_err(file_error("protect", &path))?;
    let router = SocketRouter { routes: Routes::new(LocalServer::new(service.clone())).prepare(), service };
    Ok(async move {
        let server = Server::builder().serve_with_incoming_shutdown(
            router,
            UnixListenerStream::new(listener),
            stop_token.clone().cancelled_owned(),
        );
        let grace_expired = async {
            stop_token.cancelled().await;
            // Let in-flight responses finish; clients with watch streams are then disconnected.
            clock.sleep(SHUTDOWN_GRACE).await;
        };
        // Cancel safe: whatever is left undone ends with the process.
        tokio::select! {
            result = server => if let Err(error) = result { tracing::error!(
                %error,
                "the control socket server failed"
            ) },
            () = grace_expired => {}
        }
        let _ = std::fs::remove_file(&path);
    })
}

#[derive(Clone)]
struct SocketRouter {
    routes: Routes,
    service: LocalService,
}

impl Service<HttpRequest<Body>> for SocketRouter {
    type Response = HttpResponse<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(
            async move { Ok(this.route_socket_request(request).await.unwrap_or_else(|status| status.into_http())) },
        )
    }
}

impl SocketRouter {
    async fn route_socket_request(self, mut request: HttpRequest<Body>) -> Result<HttpResponse<Body>, Status> {
        let path = request.uri().path();
        if path.starts_with("/skep.v1.Local/") {
            let span = request_span(&request);
            let reply = async move { self.routes.oneshot(request).await.map(record_error_in_span) };
            return match reply.instrument(span).await {
                Ok(response) => Ok(response),
                Err(never) => match never {},
            };
        }
        let is_worker_method = ["/CreateAttachment", "/UpdateAttachment", "/RemoveAttachment", "/ListReleaseImages"]
            .iter()
            .any(|method| path.ends_with(method));
        let is_control_method = [
            "/skep.v1.Control/",
            "/skep.v1.VolumeControl/",
            "/skep.v1.BackupControl/",
            "/skep.v1.ReleaseControl/",
            "/skep.v1.AlertControl/",
            "/skep.v1.Routes/",
            "/skep.v1.RouteKeys/",
            "/skep.v1.RouteSettings/",
            "/skep.v1.StatusControl/",
            "/skep.v1.TraefikImport/",
            "/skep.v1.Images/",
        ]
        .iter()
        .any(|service| path.starts_with(service));
        let is_for_other_node = path.starts_with("/skep.v1.Upgrade/") || path == "/skep.v1.NodeVolumes/Maintain";
        let is_probe = path.starts_with("/skep.v1.Connectivity/");
        if !is_control_method && !is_for_other_node && !is_probe {
            return Err(Status::unimplemented(format!("unknown method {path}")));
        }
        let active_node = match self.service.swarm_status().await {
            SwarmStatus::Outside => return Err(error_status(ErrorKind::NotInSwarm, NO_SWARM)),
            SwarmStatus::Locked => return Err(to_grpc_status(&NodeError::Locked)),
            SwarmStatus::Damaged(reason) => return Err(error_status(ErrorKind::Internal, &reason)),
            SwarmStatus::Member(active_node) => active_node,
        };
        if is_probe {
            let Ok(response) = ConnectivityServer::from_arc(active_node).oneshot(request).await;
            return Ok(response);
        }
        if is_for_other_node {
            let node =
                request.headers().get(TARGET_NODE).and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
            let reply = active_node.channel_to_node(&node).await?.oneshot(request).await;
            return Ok(reply
                .map_err(|error| Status::unavailable(skep_cluster_model::error::format_error_chain(&error)))?
                .map(Body::new));
        }
        if allows_failover(path)
            && let Some(fallback_reason) = active_node.manager_fallback_reason()
        {
            let manager_error = || error_status(ErrorKind::NotAManager, &fallback_reason);
            let channel = active_node
                .managers()
                .current_manager_channel(connection_kind_for_method(path))
                .await
                .map_err(|_| manager_error())?;
            let reply = channel.oneshot(request).await.ok().filter(|reply| !is_no_quorum_response(reply.headers()));
            return rewrite_not_manager_error(reply.ok_or_else(manager_error)?.map(Body::new));
        }
        if let Some(mut leader_proxy) = active_node.leader_proxy() {
            // A client that can open this socket is root on a manager.
            let caller = Caller { role: NodeRole::Manager, addr: None, ..active_node.identity() };
            request.extensions_mut().insert(Peer { caller: Some(caller), ..Peer::default() });
            return match leader_proxy.call(request).await {
                Ok(response) => rewrite_not_manager_error(response),
                Err(never) => match never {},
            };
        }
        if !is_worker_method {
            let manager_error = active_node.manager_error();
            return Err(error_status(ErrorKind::NotAManager, manager_error.as_deref().unwrap_or(NO_MANAGER)));
        }
        let managers = active_node.managers();
        let channel = managers
            .current_manager_channel(ConnectionKind::Calls)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let reply = channel.oneshot(request).await.map_err(|error| {
            managers.fail_over();
            Status::unavailable(skep_cluster_model::error::format_error_chain(&error))
        })?;
        Ok(reply.map(Body::new))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn demoted_node_reports_standard_not_a_manager_error() {
        let refused = skep_cluster_model::error::status_with_kind(
            Code::PermissionDenied,
            ErrorKind::NotAManager,
            "in whatever words",
        );
        let rewritten = rewrite_not_manager_error(refused.into_http()).err();
        assert_eq!(rewritten.as_ref().map(Status::message), Some(NO_MANAGER));
        assert_eq!(rewritten.as_ref().map(error_kind_of_status), Some(ErrorKind::NotAManager));
        let other = Status::permission_denied("node n was removed from the swarm");
        assert!(rewrite_not_manager_error(other.into_http()).is_ok());
        assert!(rewrite_not_manager_error(HttpResponse::new(Body::empty())).is_ok());
    }
}
