//! The gRPC front end of a manager: authorizes callers and proxies leader-only requests to the Raft leader. Requests
//! are forwarded unchanged, streams included.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http_body_util::{BodyExt, Collected, Full, Limited};
use prost::Message;
use skep_cluster_api as api;
use skep_cluster_manager::control::REQUEST_METADATA;
use skep_cluster_model::env::{AgentEnv, Clock, Random};
use skep_cluster_model::error::{Error, KIND_METADATA, NO_LEADER, UNTOUCHED_METADATA};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::traces::TRACED;
use skep_cluster_store::Store;
use skep_cluster_store::raft::{Leadership, RaftNode};
use skep_cluster_transport::access::HandledBy;
use skep_cluster_transport::{ConnectionKind, EvictingLimiter, LogThrottle, Peer, Peers, client, manager_responds};
use skep_common::ErrorKind;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::{Service, ServiceExt};
use tracing::Instrument;
use tracing::field::Empty;

use super::admission::{CALLER, IncomingCall};
use super::manager::ManagerDeps;

/// Size of the gRPC message frame header.
const PREFIX_BYTES: usize = 5;
/// Maximum size of a unary request, including the gRPC frame header.
const REQUEST_BYTES_MAX: usize = client::REQUEST_BYTES_MAX + PREFIX_BYTES;
/// The maximum request size for a node without a certificate.
const ANONYMOUS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent requests without a certificate.
const ANONYMOUS_MAX: usize = 256;
/// Header with the Raft term in which a request was forwarded.
const TERM_METADATA: &str = "skep-term";
/// The gRPC method that opens a tunnel to a container.
const OPEN_TUNNEL: &str = "/skep.v1.Control/OpenTunnel";
const OLD_LEADER_MESSAGE: &str = "The swarm's leader runs an earlier release of skep, which does not support this request. \
                         Try again when every manager is upgraded.";

/// The service that receives every request to a manager. Clones share their state.
#[derive(Clone)]
pub(super) struct LeaderProxy {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Arc<RaftNode>,
    peers: Arc<Peers>,
    timing: Timing,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Random>,
    /// Routes served by every manager.
    local_routes: Routes,
    /// Routes served only by the leader; `None` while this manager is not, or not yet, leading.
    leading: watch::Receiver<Option<Routes>>,
    leadership: watch::Receiver<Leadership>,
    anonymous: EvictingLimiter,
    log_throttle: LogThrottle,
}

enum Leader {
    Here(Routes),
    /// A remote leader, with its address and term.
    There(String, u64),
}

impl LeaderProxy {
    pub(super) fn new(
        raft: Arc<RaftNode>,
        deps: &ManagerDeps,
        local_routes: Routes,
        leader_routes: watch::Receiver<Option<Routes>>,
    ) -> Self {
        let leadership = raft.leadership();
        let anonymous_limiter = EvictingLimiter::new(ANONYMOUS_MAX);
        let (peers, timing, AgentEnv { clock, random: rng, .. }) = (deps.peers.clone(), deps.timing, deps.env.clone());
        let log_throttle = LogThrottle::new(clock.clone());
        let proxy_state = Inner {
            raft,
            peers,
            timing,
            clock,
            rng,
            local_routes,
            leading: leader_routes,
            leadership,
            anonymous: anonymous_limiter,
            log_throttle,
        };
        Self { inner: Arc::new(proxy_state) }
    }
}

impl Service<Request<Body>> for LeaderProxy {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let proxy_state = self.inner.clone();
        let span = request_span(&request);
        let response = async move {
            Ok(record_error_in_span(
                proxy_state.authorize_and_route_request(request).await.unwrap_or_else(|status| status.into_http()),
            ))
        };
        Box::pin(response.instrument(span))
    }
}

/// Records the message of an error response in the current span.
pub(super) fn record_error_in_span(response: Response<Body>) -> Response<Body> {
    let status = Status::from_header_map(response.headers());
    if let Some(error_status) = status.filter(|status| status.code() != Code::Ok) {
        tracing::Span::current().record("error", error_status.message());
    }
    response
}

/// The span for a request, with its method and caller. Requests from local users are traced; requests between nodes are
/// too numerous for that.
pub(super) fn request_span(request: &Request<Body>) -> tracing::Span {
    let (method, peer) = (request.uri().path(), request.extensions().get::<Peer>());
    match peer.and_then(|peer| peer.addr) {
        Some(addr) => tracing::info_span!("request", method, peer.addr = %addr, node.id = Empty),
        None => tracing::info_span!(target: TRACED, "request", method, node.id = Empty, error = Empty),
    }
}

impl Inner {
    async fn authorize_and_route_request(&self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let incoming_call = IncomingCall::from_request(&mut request)?;
        if let Some(caller) = &incoming_call.caller {
            tracing::Span::current().record("node.id", caller.node_id.as_str());
        }
        incoming_call
            .authorize_by_certificate(&self.raft)
            .inspect_err(|status| incoming_call.log_rejection(status, &self.log_throttle))?;
        if let Some(caller) = &incoming_call.caller {
            request.extensions_mut().insert(caller.clone());
            return self
                .route_request(request, &incoming_call)
                .await
                .inspect(|response| self.log_malformed_request(response, &incoming_call));
        }
        let response = async {
            let (parts, body) = request.into_parts();
            let body = self.read_body(body, ANONYMOUS_BYTES_MAX).await?;
            let request = Request::from_parts(parts, Body::new(Full::new(body)));
            self.route_request(request, &incoming_call)
                .await
                .inspect(|response| self.log_malformed_request(response, &incoming_call))
        };
        // A forwarded request was already counted against the forwarding manager's limit on unauthenticated requests.
        let Some(addr) = incoming_call.unauthenticated_source_ip() else { return response.await };
        let permit = self.anonymous.acquire(addr);
        // Cancel safe: a client without a certificate retries.
        tokio::select! {
            response = response => response,
            () = permit.wait_until_evicted() => Err(anonymous_request_limit_error()),
        }
    }

    /// Logs the sender of an undecodable message, which no node of the swarm would send.
    fn log_malformed_request(&self, response: &Response<Body>, call: &IncomingCall) {
        let status = Status::from_header_map(response.headers()).filter(|status| status.code() == Code::Internal);
        if let Some(status) = status.filter(|_| !response.headers().contains_key(KIND_METADATA)) {
            // Drop the error's details, which may differ on every request and would defeat the log throttle.
            let reason = status.message().split(':').next().unwrap_or_default();
            call.log_rejection(&Status::internal(reason), &self.log_throttle);
        }
    }

    /// Handles an authorized request locally or forwards it to the leader.
    async fn route_request(&self, mut request: Request<Body>, call: &IncomingCall) -> Result<Response<Body>, Status> {
        if call.handled_by == HandledBy::Here {
            return call_local_routes(self.local_routes.clone(), request).await;
        }
        if !is_streaming_method(&call.path) {
            return self.route_unary_request(request, call).await;
        }
        let deadline = self.clock.instant() + self.timing.leader_wait_timeout();
        match self.wait_for_leader(call.passed_on, deadline).await? {
            Leader::Here(routes) => self.handle_as_leader(routes, request, call).await,
            Leader::There(addr, _) => {
                request.headers_mut().insert(CALLER, call.encode_caller_header()?);
                let response = self.forward_to_leader(request, &addr, deadline).await;
                response.map_err(|error| match call.path == OPEN_TUNNEL {
                    true => error.into_status(self.no_leader_error(Some(addr.as_str()))),
                    false => error.into_status(self.no_session_error(&addr)),
                })
            }
        }
    }

    /// Handles the request as leader, if the caller still has the role in its certificate.
    async fn handle_as_leader(
        &self,
        routes: Routes,
        request: Request<Body>,
        call: &IncomingCall,
    ) -> Result<Response<Body>, Status> {
        call.authorize_by_current_role(&self.raft.view())
            .inspect_err(|status| call.log_rejection(status, &self.log_throttle))?;
        call_local_routes(routes, request).await
    }

    /// Routes a unary request. It may be retried until a leader has accepted it, so that clients do not notice an
    /// election.
    async fn route_unary_request(&self, request: Request<Body>, call: &IncomingCall) -> Result<Response<Body>, Status> {
        let (mut parts, body) = request.into_parts();
        let message = self.read_body(body, REQUEST_BYTES_MAX).await?;
        let deadline = self.clock.instant() + self.timing.leader_wait_timeout();
        if !call.passed_on {
            let request_id =
                HeaderValue::try_from(self.rng.id()).map_err(|error| Status::internal(error.to_string()))?;
            parts.headers.insert(REQUEST_METADATA, request_id);
        }
        // Once a leader may have applied the request, no later error may claim that nothing was changed.
        let mut may_have_executed = false;
        loop {
            let leader = self
                .wait_for_leader(call.passed_on, deadline)
                .await
                .map_err(|status| clear_safe_to_resend_marker(status, may_have_executed))?;
            let body = Body::new(Full::new(message.clone()));
            let mut tried_addr = None;
            let attempt_result = match leader {
                // The request may since have been retried under another leader, and handled there.
                Leader::Here(_) if self.is_from_other_term(&parts.headers) => {
                    return Err(missing_leader_error().mark_safe_to_resend().into());
                }
                Leader::Here(_) if uses_unknown_fields(&call.path, &message) => {
                    return Err(Error::conflict(OLD_LEADER_MESSAGE).into());
                }
                Leader::Here(routes) => {
                    Ok(self.handle_as_leader(routes, Request::from_parts(parts.clone(), body), call).await?)
                }
                Leader::There(addr, term) => {
                    parts.headers.insert(TERM_METADATA, term.into());
                    parts.headers.insert(CALLER, call.encode_caller_header()?);
                    let attempt_result =
                        self.forward_to_leader(Request::from_parts(parts.clone(), body), &addr, deadline).await;
                    tried_addr = Some(addr);
                    parts.headers.remove(CALLER);
                    parts.headers.remove(TERM_METADATA);
                    attempt_result
                }
            };
            // Only the manager that first received the request retries it.
            let may_retry = !call.passed_on && self.clock.instant() < deadline;
            match attempt_result {
                Ok(response) if may_retry && response.headers().contains_key(UNTOUCHED_METADATA) => {}
                // Treat a no-quorum response like a lost response and retry: the next leader finds the outcome by the request ID.
                Ok(response)
                    if may_retry
                        && is_no_quorum_response(response.headers())
                        && ForwardFailure::Unknown.is_safe_to_retry(call) =>
                {
                    may_have_executed = true;
                }
                Ok(mut response) => {
                    may_have_executed |= !response.headers().contains_key(UNTOUCHED_METADATA);
                    if is_no_quorum_response(response.headers())
                        && let Some(explanation) = self.raft.unavailable_reason()
                    {
                        return Err(clear_safe_to_resend_marker(
                            Error::new(ErrorKind::NoQuorum, explanation).mark_safe_to_resend().into(),
                            may_have_executed,
                        ));
                    }
                    // If the last known leader did not execute the request and this manager's port appears to be blocked, report the
                    // blocked port instead. The former leader cannot know why this manager still forwards requests to it.
                    if response.headers().contains_key(UNTOUCHED_METADATA)
                        && let Some(explanation) = self.raft.blocked_port_message(None)
                    {
                        return Err(clear_safe_to_resend_marker(
                            Error::new(ErrorKind::NoQuorum, explanation).mark_safe_to_resend().into(),
                            may_have_executed,
                        ));
                    }
                    if may_have_executed {
                        response.headers_mut().remove(UNTOUCHED_METADATA);
                    }
                    return Ok(response);
                }
                Err(forward_failure) if may_retry && forward_failure.is_safe_to_retry(call) => {
                    may_have_executed |= matches!(forward_failure, ForwardFailure::Unknown);
                }
                Err(error) => {
                    return Err(clear_safe_to_resend_marker(
                        error.into_status(self.no_leader_error(tried_addr.as_deref())),
                        may_have_executed,
                    ));
                }
            }
            self.clock.sleep(self.timing.scaled_millis(100)).await;
        }
    }

    /// Whether the request was forwarded to the leader of a different term.
    fn is_from_other_term(&self, headers: &HeaderMap) -> bool {
        let term = headers.get(TERM_METADATA).and_then(|term| term.to_str().ok()?.parse().ok());
        term.is_some_and(|term: u64| term != self.leadership.borrow().term)
    }

    /// Reads the whole request body, with a timeout because it is buffered in memory.
    async fn read_body(&self, body: Body, max_bytes: usize) -> Result<Bytes, Status> {
        let collected_body =
            self.clock.timeout(self.timing.request_timeout(), Limited::new(body, max_bytes).collect()).await;
        let collected_body =
            collected_body.map_err(|_| Status::deadline_exceeded("the request did not arrive in time"))?;
        collected_body.map(Collected::to_bytes).map_err(|error| Status::resource_exhausted(error.to_string()))
    }

    /// Waits for a leader. An already forwarded request is never forwarded again.
    async fn wait_for_leader(&self, local_only: bool, deadline: Instant) -> Result<Leader, Status> {
        let (mut leader_routes, mut leadership) = (self.leading.clone(), self.leadership.clone());
        let find_leader = async {
            loop {
                if let Some(routes) = leader_routes.borrow_and_update().clone() {
                    return Some(Leader::Here(routes));
                }
                let current_leadership = leadership.borrow_and_update().clone();
                match current_leadership.leader.filter(|_| !current_leadership.leading) {
                    // The forwarding manager will learn of the new leader too, and retry there.
                    Some(_) if local_only => return None,
                    Some(leader) => return Some(Leader::There(leader.addr, current_leadership.term)),
                    None if self.raft.unavailable_reason().is_some() => return None,
                    None => {}
                }
                // Cancel safe: both arms only wait.
                let change_result = tokio::select! {
                    change_result = leader_routes.changed() => change_result,
                    change_result = leadership.changed() => change_result,
                };
                change_result.ok()?;
            }
        };
        let time_left = deadline.saturating_duration_since(self.clock.instant());
        let wait_result = self.clock.timeout(time_left, find_leader).await;
        wait_result.ok().flatten().ok_or_else(|| self.no_leader_error(None).mark_safe_to_resend().into())
    }

    /// The error for a missing leader. It avoids advising swarm recovery when the cause is only a closed port, a
    /// refused certificate or one bad disk.
    fn no_leader_error(&self, tried_address: Option<&str>) -> Error {
        let message = self
            .raft
            .unavailable_reason()
            .or_else(|| self.raft.blocked_port_message(tried_address))
            .or_else(|| self.raft.refusal_message())
            .or_else(|| Some(format!("{NO_LEADER} {}", self.raft.moved_address_message()?)));
        message.map_or_else(missing_leader_error, |message| Error::new(ErrorKind::NoQuorum, message))
    }

    /// Builds the `NoQuorum` error for a node's request that could not be forwarded to the leader at `tried_address`. The general no-leader
    /// error is only a fallback. Nodes reconnect immediately after a leader dies, when Raft still considers that leader reachable.
    fn no_session_error(&self, tried_address: &str) -> Error {
        let message = self.raft.leader_unreachable_message(tried_address);
        message.map_or_else(|| self.no_leader_error(None), |message| Error::new(ErrorKind::NoQuorum, message))
    }

    /// Completes when the leader stops answering probes on `channel`, but not before `deadline`, so a slow but responsive leader is not
    /// timed out. Without this limit, requests queued for an unreachable leader would each wait for a separate connection attempt, one
    /// after another.
    async fn wait_until_unresponsive(&self, channel: Channel, deadline: Instant) {
        let limit = self.timing.keepalive_timeout();
        self.clock.sleep(deadline.saturating_duration_since(self.clock.instant() + limit)).await;
        // Only a probe timeout counts as unresponsive. Any other failure also hits the request itself, whose error shows better whether it
        // was sent.
        while self.clock.timeout(limit, manager_responds(channel.clone())).await.is_ok() {
            self.clock.sleep(self.timing.keepalive_interval()).await;
        }
    }

    async fn forward_to_leader(
        &self,
        request: Request<Body>,
        addr: &str,
        deadline: Instant,
    ) -> Result<Response<Body>, ForwardFailure> {
        let leader_channel = self
            .peers
            .channel_of_kind(addr, connection_kind_for_method(request.uri().path()))
            .map_err(|_| ForwardFailure::Never)?;
        let mut leadership = self.leadership.clone();
        let leader_changed = async {
            let has_new_leader = |current_leadership: &Leadership| {
                current_leadership.leading
                    || current_leadership.leader.as_ref().is_some_and(|current_leader| current_leader.addr != addr)
            };
            // If the sender is gone, Raft has stopped too.
            let _ = leadership.wait_for(has_new_leader).await;
            // If the old leader is alive, give it time to report the request's outcome.
            self.clock.sleep(self.timing.follower_response_timeout()).await;
        };
        let leader_unresponsive = self.wait_until_unresponsive(leader_channel.clone(), deadline);
        // Deliberately not cancel safe: after a leader change, the old leader's response may never arrive.
        let forward_result = tokio::select! {
            forward_result = leader_channel.oneshot(request) => forward_result,
            () = leader_unresponsive => return Err(ForwardFailure::Unknown),
            () = leader_changed => {
                self.peers.drop_connections_to(addr);
                return Err(ForwardFailure::Unknown);
            }
        };
        match forward_result {
            Ok(response) if is_unknown_method(response.headers()) => {
                Ok(Status::unimplemented(OLD_LEADER_MESSAGE).into_http())
            }
            Ok(response) => Ok(response.map(Body::new)),
            Err(error) => {
                tracing::debug!(addr, error = %skep_cluster_model::error::format_error_chain(&error), "the leader cannot be reached");
                Err(if failed_before_sending(&error) { ForwardFailure::Never } else { ForwardFailure::Unknown })
            }
        }
    }
}

/// Removes the "nothing was changed" marker from an error if an earlier attempt may have been executed.
fn clear_safe_to_resend_marker(mut status: Status, may_have_executed: bool) -> Status {
    if may_have_executed {
        status.metadata_mut().remove(UNTOUCHED_METADATA);
    }
    status
}

/// A forwarded request that got no response.
enum ForwardFailure {
    /// The request was not delivered.
    Never,
    /// The request may have been applied.
    Unknown,
}

impl ForwardFailure {
    /// Whether the call may be sent again after this failure. Control API calls are idempotent, because their outcomes are stored by
    /// request ID.
    fn is_safe_to_retry(&self, call: &IncomingCall) -> bool {
        matches!(self, Self::Never)
            || call.path.starts_with("/skep.v1.Control/")
            || call.path.starts_with("/skep.v1.VolumeControl/")
            || call.path.starts_with("/skep.v1.BackupControl/")
            || call.path.starts_with("/skep.v1.ReleaseControl/")
            || call.path.starts_with("/skep.v1.AlertControl/")
            || call.path.starts_with("/skep.v1.Routes/")
            || call.path.starts_with("/skep.v1.RouteKeys/")
            || call.path.starts_with("/skep.v1.RouteSettings/")
            || call.path.starts_with("/skep.v1.StatusControl/")
            || call.path.starts_with("/skep.v1.TraefikImport/")
    }

    fn into_status(self, error: Error) -> Status {
        match self {
            Self::Never => error.mark_safe_to_resend().into(),
            Self::Unknown => error.into(),
        }
    }
}

/// Whether the method has an unbounded request stream: node RPCs, which do their own retries, and tunnels.
fn is_streaming_method(path: &str) -> bool {
    path.starts_with("/skep.v1.Dispatcher/") || path.starts_with("/skep.v1.LogBroker/") || path == OPEN_TUNNEL
}

/// Whether a mutating request has fields from a later release, which would be dropped silently. Read-only requests and
/// requests that nodes make themselves are not checked.
fn uses_unknown_fields(path: &str, grpc_frame: &Bytes) -> bool {
    let services = [
        "/skep.v1.Control/",
        "/skep.v1.VolumeControl/",
        "/skep.v1.BackupControl/",
        "/skep.v1.ReleaseControl/",
        "/skep.v1.AlertControl/",
        "/skep.v1.RouteSettings/",
    ];
    match services.iter().find_map(|service| path.strip_prefix(service)).unwrap_or_default() {
        "AcceptLoss" | "UseExisting" => has_unknown_fields::<api::AcceptLossRequest>(grpc_frame),
        "CreateAlertSilence" => has_unknown_fields::<api::CreateAlertSilenceRequest>(grpc_frame),
        "CreateAlertTarget" => has_unknown_fields::<api::CreateAlertTargetRequest>(grpc_frame),
        "UpdateProxyOptions" => has_unknown_fields::<api::UpdateProxyOptionsRequest>(grpc_frame),
        "UpdateAlertKind" => has_unknown_fields::<api::UpdateAlertKindRequest>(grpc_frame),
        "UpdateAlertSettings" => has_unknown_fields::<api::AlertSettings>(grpc_frame),
        "RemoveSnapshots" => has_unknown_fields::<api::RemoveSnapshotsRequest>(grpc_frame),
        "ResumeBackups" => has_unknown_fields::<api::ResumeBackupsRequest>(grpc_frame),
        "StartCheck" => has_unknown_fields::<api::StartCheckRequest>(grpc_frame),
        "StartRelease" | "TryRelease" => has_unknown_fields::<api::StartReleaseRequest>(grpc_frame),
        "RemoveReleases" => has_unknown_fields::<api::RemoveReleasesRequest>(grpc_frame),
        "StartRestore" => has_unknown_fields::<api::StartRestoreRequest>(grpc_frame),
        "StartVerification" => has_unknown_fields::<api::StartVerificationRequest>(grpc_frame),
        "PutBackupTarget" => has_unknown_fields::<api::PutBackupTargetRequest>(grpc_frame),
        "StartOperation" => has_unknown_fields::<api::StartOperationRequest>(grpc_frame),
        "CreateBlob" => has_unknown_fields::<api::CreateBlobRequest>(grpc_frame),
        "CreateJoinToken" => has_unknown_fields::<api::CreateJoinTokenRequest>(grpc_frame),
        "CreateNetwork" => has_unknown_fields::<api::CreateNetworkRequest>(grpc_frame),
        "CreateService" => has_unknown_fields::<api::CreateServiceRequest>(grpc_frame),
        "RebalanceService" => has_unknown_fields::<api::RebalanceServiceRequest>(grpc_frame),
        "RemoveBlob" => has_unknown_fields::<api::RemoveBlobRequest>(grpc_frame),
        "RemoveJoinToken" => has_unknown_fields::<api::RemoveJoinTokenRequest>(grpc_frame),
        "RemoveNetwork" => has_unknown_fields::<api::RemoveNetworkRequest>(grpc_frame),
        "RemoveNode" => has_unknown_fields::<api::RemoveNodeRequest>(grpc_frame),
        "RemoveService" => has_unknown_fields::<api::RemoveServiceRequest>(grpc_frame),
        "RollBackBlob" => has_unknown_fields::<api::RollBackBlobRequest>(grpc_frame),
        "TryChanges" => has_unknown_fields::<api::TryChangesRequest>(grpc_frame),
        "UpdateBlob" => has_unknown_fields::<api::UpdateBlobRequest>(grpc_frame),
        "UpdateCluster" => has_unknown_fields::<api::UpdateClusterRequest>(grpc_frame),
        "UpdateNode" => has_unknown_fields::<api::UpdateNodeRequest>(grpc_frame),
        "UpdateService" => has_unknown_fields::<api::UpdateServiceRequest>(grpc_frame),
        _ => false,
    }
}

/// Whether a message shrinks when decoded and re-encoded. An undecodable message is rejected by the handler itself.
fn has_unknown_fields<M: Message + Default>(grpc_frame: &Bytes) -> bool {
    let message = grpc_frame.slice(PREFIX_BYTES.min(grpc_frame.len())..);
    let length = message.len();
    M::decode(message).is_ok_and(|decoded_message| decoded_message.encoded_len() < length)
}

/// The kind of connection over which a method is forwarded.
pub(super) fn connection_kind_for_method(path: &str) -> ConnectionKind {
    let is_user_stream = ["/skep.v1.Control/ServiceLogs", "/skep.v1.Control/WatchEvents"].contains(&path);
    if is_user_stream || matches!(path, OPEN_TUNNEL | "/skep.v1.LogBroker/ServeTunnel") {
        return ConnectionKind::Alone;
    }
    let is_output_stream = path.starts_with("/skep.v1.LogBroker/") || path.starts_with("/skep.v1.Control/Watch");
    if is_output_stream { ConnectionKind::Output } else { ConnectionKind::Calls }
}

/// Whether the request was definitely not sent: the connection was missing or already closed.
fn failed_before_sending(error: &tonic::transport::Error) -> bool {
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let mut causes = causes.map(|cause| (cause.is::<tonic::ConnectError>(), cause.downcast_ref::<hyper::Error>()));
    causes.any(|(connect_failed, hyper_error)| connect_failed || hyper_error.is_some_and(hyper::Error::is_canceled))
}

/// Whether the responding manager does not know the method. A known but unsupported operation carries an error kind.
fn is_unknown_method(headers: &HeaderMap) -> bool {
    let is_unimplemented = |status: Status| status.code() == Code::Unimplemented;
    !headers.contains_key(KIND_METADATA) && Status::from_header_map(headers).is_some_and(is_unimplemented)
}

/// Whether the response reports that the manager has no quorum.
pub(super) fn is_no_quorum_response(headers: &HeaderMap) -> bool {
    headers.get(KIND_METADATA).is_some_and(|kind| kind.as_bytes() == ErrorKind::NoQuorum.name().as_bytes())
}

async fn call_local_routes(routes: Routes, request: Request<Body>) -> Result<Response<Body>, Status> {
    match routes.oneshot(request).await {
        Ok(response) => Ok(response),
        Err(never) => match never {},
    }
}

fn missing_leader_error() -> Error {
    Error::new(ErrorKind::NoQuorum, NO_LEADER)
}

fn anonymous_request_limit_error() -> Status {
    Status::resource_exhausted(
        "too many concurrent requests from nodes without a certificate; try again in a few \
                         seconds",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutating_control_rpcs_are_checked_for_unknown_fields() {
        let lines = include_str!("../../proto/control.proto").lines();
        let service = lines.skip_while(|line| *line != "service Control {").take_while(|line| *line != "}");
        let calls: Vec<&str> = service.filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next()).collect();
        assert!(calls.contains(&"CreateService"));
        // A message with the unknown field 2047 set to 1.
        let later = Bytes::from_static(&[0, 0, 0, 0, 3, 0xf8, 0x7f, 1]);
        for call in calls {
            let path = format!("/skep.v1.Control/{call}");
            let is_read_only =
                ["Get", "List", "Watch", "ServiceLogs", "SaveSnapshot"].iter().any(|verb| call.starts_with(verb));
            let is_exempt = is_read_only || call.ends_with("Attachment") || is_streaming_method(&path);
            assert_eq!(uses_unknown_fields(&path, &later), !is_exempt, "{call}");
        }
    }
}
