//! The control API, which serves users' requests to the swarm. It runs on the leader; reads are linearizable: every
//! call sees all that was committed before it.

mod attachments;
mod container;
mod converged;
mod dependencies;
mod encryption;
mod events;
mod group_commit;
pub(crate) mod idempotency;
pub(crate) mod logins;
mod network_spec;
pub(crate) mod networks;
mod nodes;
mod overview;
mod ports;
pub(crate) mod refs;
pub(crate) mod secrets;
pub(crate) mod services;
mod snapshot;
pub(crate) mod spec;
mod swarm;
mod tokens;
mod tunnels;
mod updates;
mod usage;
mod versions;
mod watch;

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{
    CreateAttachmentRequest, CreateAttachmentResponse, CreateBlobRequest, CreateBlobResponse, CreateJoinTokenRequest,
    CreateJoinTokenResponse, CreateNetworkRequest, CreateNetworkResponse, CreateServiceRequest, CreateServiceResponse,
    GetBlobRequest, GetBlobResponse, GetClusterRequest, GetClusterResponse, GetNetworkRequest, GetNetworkResponse,
    GetNodeRequest, GetNodeResponse, GetServiceRequest, GetServiceResponse, GetTaskRequest, GetTaskResponse,
    GetUnlockKeyRequest, GetUnlockKeyResponse, ListBlobsRequest, ListBlobsResponse, ListNetworksRequest,
    ListNetworksResponse, ListNodesRequest, ListNodesResponse, ListServicesRequest, ListServicesResponse,
    ListTasksRequest, ListTasksResponse, RebalanceServiceRequest, RebalanceServiceResponse, RemoveAttachmentRequest,
    RemoveAttachmentResponse, RemoveBlobRequest, RemoveBlobResponse, RemoveJoinTokenRequest, RemoveJoinTokenResponse,
    RemoveNetworkRequest, RemoveNetworkResponse, RemoveNodeRequest, RemoveNodeResponse, RemoveServiceRequest,
    RemoveServiceResponse, RollBackBlobRequest, SaveSnapshotRequest, SaveSnapshotResponse, ServiceLogsRequest,
    ServiceLogsResponse, SetBlobVersionResponse, TryChangesRequest, TryChangesResponse, TunnelPart,
    UpdateAttachmentRequest, UpdateAttachmentResponse, UpdateBlobRequest, UpdateClusterRequest, UpdateClusterResponse,
    UpdateNodeRequest, UpdateNodeResponse, UpdateServiceRequest, UpdateServiceResponse, WatchEventsRequest,
    WatchEventsResponse, WatchServiceRequest, WatchServiceResponse, WatchSwarmRequest, WatchSwarmResponse,
    WatchUsageRequest, WatchUsageResponse,
};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::error::Error;
use skep_cluster_model::executor::{DnsClient, WebhookSender};
use skep_cluster_model::streams::StreamTasks;
use skep_cluster_model::timing::Timing;
use skep_cluster_store::raft::RaftNode;
use skep_cluster_store::{AllocationLock, ProposeError, Store, View};
use skep_common::ErrorKind;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

pub use self::idempotency::REQUEST_METADATA;
use crate::ca::ExternalCaClient;
use crate::logs::{LogBroker, Parts};
use crate::routes::RouteResolver;
use crate::routes::protection::Cause;
use crate::usage::UsageHub;
use crate::volumes::driver::StepTransport;
use crate::volumes::followers::Followers;
use crate::volumes::inventory::SharedInventory;
pub use services::count_service_tasks;

type Stream<T> = BoxStream<'static, Result<T, Error>>;

/// The `Control` gRPC service.
#[derive(Clone)]
pub struct ControlService {
    pub(crate) store: Arc<dyn Store>,
    /// `None` if the store is not replicated, as in tests.
    pub(crate) raft: Option<Arc<RaftNode>>,
    /// The client for external CAs; `None` in tests.
    pub(crate) outside: Option<ExternalCaClient>,
    /// The transport for the steps of volume operations; `None` in tests.
    pub(crate) volume_steps: Option<Arc<dyn StepTransport>>,
    pub followers: Followers,
    pub(crate) inventory: SharedInventory,
    /// Knows which nodes have which images; `None` in tests.
    pub(crate) images: Option<crate::images::Broker>,
    /// The HTTP client for alert webhooks; `None` if the executor cannot send alerts.
    pub(crate) webhooks: Option<Arc<dyn WebhookSender>>,
    /// The DNS client for ACME challenges; `None` if the executor does not support DNS-01.
    pub(crate) dns: Option<Arc<dyn DnsClient>>,
    pub(crate) logs: LogBroker,
    /// Whether releases connect to the ports of tasks; false in tests, whose tasks have no sockets.
    pub(crate) probes_routes: bool,
    pub(crate) usage_hub: UsageHub,
    pub(crate) timing: Timing,
    pub(crate) env: AgentEnv,
    pub(crate) streams: Arc<StreamTasks>,
    pub(crate) writing: Arc<tokio::sync::Mutex<group_commit::WriteState>>,
    /// Signals that a proposal was submitted and its caller no longer waits for the outcome.
    pub(crate) abandoned: Arc<tokio::sync::Notify>,
    /// Serializes the allocation of IP addresses and published ports. To avoid a deadlock, never wait for this lock while holding the
    /// `writing` mutex.
    pub(crate) allocation_lock: AllocationLock,
    pub(crate) routes: Arc<std::sync::Mutex<RouteResolver>>,
    /// Why this value's commits change routes, if they do.
    pub(crate) cause: Cause,
    pub(crate) stop: CancellationToken,
}

impl ControlService {
    /// Creates the service on the leader's store. Its streams end when `stop` is cancelled.
    pub fn new(
        store: Arc<dyn Store>,
        raft: Option<Arc<RaftNode>>,
        logs: LogBroker,
        timing: Timing,
        env: AgentEnv,
        stop: CancellationToken,
    ) -> Self {
        let streams = Arc::new(StreamTasks::new(env.clock.clone()));
        Self {
            store,
            raft,
            outside: None,
            volume_steps: None,
            followers: Followers::default(),
            inventory: SharedInventory::default(),
            images: None,
            webhooks: None,
            dns: None,
            logs,
            probes_routes: false,
            usage_hub: UsageHub::default(),
            timing,
            env,
            streams,
            writing: Arc::default(),
            abandoned: Arc::default(),
            allocation_lock: AllocationLock::default(),
            routes: Arc::default(),
            cause: Cause::default(),
            stop,
        }
    }

    /// Sets the client for external CAs.
    pub fn with_external_ca(self, external_ca: ExternalCaClient) -> Self {
        Self { outside: Some(external_ca), ..self }
    }

    /// Sets the transport that is used to reach backup repositories.
    pub fn with_volume_steps(self, transport: Arc<dyn StepTransport>) -> Self {
        Self { volume_steps: Some(transport), ..self }
    }

    pub fn with_route_probes(self) -> Self {
        Self { probes_routes: true, ..self }
    }

    pub fn with_inventory(self, inventory: SharedInventory) -> Self {
        Self { inventory, ..self }
    }

    pub fn with_images(self, images: crate::images::Broker) -> Self {
        Self { images: Some(images), ..self }
    }

    /// Sets the registry through which nodes report their tasks' resource usage.
    pub fn with_usage_watchers(self, usage_hub: UsageHub) -> Self {
        Self { usage_hub, ..self }
    }

    /// The lock that the allocator must also hold while it allocates addresses and ports.
    pub fn allocation_lock(&self) -> AllocationLock {
        self.allocation_lock.clone()
    }

    /// Determines the outcome of Raft proposals left by cancelled API calls, until the `stop` token is cancelled. Then waits for all
    /// response streams to end.
    pub async fn resolve_proposals_until_stopped(self) {
        // Cancel safe: the next leader knows what was committed.
        tokio::select! {
            () = self.stop.cancelled() => {}
            () = self.resolve_abandoned_proposals() => {}
        }
        self.streams.wait_or_abort_all().await;
    }

    /// A view with everything that was committed before this call.
    pub(crate) async fn read_linearizable_view(&self) -> Result<Arc<View>, Error> {
        if let Some(raft) = &self.raft {
            raft.read_barrier().await.map_err(|error| propose_error_to_api(&error).mark_safe_to_resend())?;
        }
        Ok(self.store.view())
    }
}

pub(crate) fn propose_error_to_api(error: &ProposeError) -> Error {
    match error {
        ProposeError::Conflict(_) => {
            Error::new(ErrorKind::OutOfSequence, skep_cluster_model::error::format_error_chain(error))
        }
        ProposeError::TooLarge { .. } => Error::bad_argument(error.to_string()),
        ProposeError::NotYet(_) => Error::conflict(error.to_string()),
        ProposeError::Full(_) => Error::new(ErrorKind::Unavailable, error.to_string()),
        // The new leader has not been found yet, so report this to the user as having no leader.
        ProposeError::NotLeader { .. } => {
            Error::new(ErrorKind::NoQuorum, ProposeError::NoQuorum.to_string()).mark_safe_to_resend()
        }
        ProposeError::NoQuorum | ProposeError::Stopped(_) => {
            Error::new(ErrorKind::NoQuorum, ProposeError::NoQuorum.to_string())
        }
    }
}

/// The error for an update that is based on an outdated version.
pub(crate) fn out_of_sequence_error(object: &str) -> Error {
    let message =
        format!("update out of sequence: {object} was changed since it was read: read it again, and repeat the change");
    Error::new(ErrorKind::OutOfSequence, message)
}

/// Converts a stream to a gRPC response.
fn to_grpc_stream<T: 'static>(stream: Stream<T>) -> Response<BoxStream<'static, Result<T, Status>>> {
    Response::new(stream.map(|item| item.map_err(Status::from)).boxed())
}

/// Implements a gRPC service with the inherent methods of the same names.
macro_rules! delegate_unary {
    ($service:ident: $($method:ident($request:ident) -> $response:ident $(with $warnings:ident)?;)*) => {
        #[tonic::async_trait]
        impl $service for ControlService {
            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let key = crate::control::idempotency::IdempotencyKey::from_request(&request);
                let response = Response::new(key.run_with_key(self.$method(request.into_inner())).await?);
                $(let response = skep_cluster_model::previous_release::write_warnings(response, |it| &it.$warnings);)?
                Ok(response)
            })*
        }
    };
}
pub(crate) use delegate_unary;

macro_rules! delegate {
    ($($method:ident($request:ident) -> $response:ident $(with $warnings:ident)?;)*) => {
        #[tonic::async_trait]
        impl Control for ControlService {
            type WatchServiceStream = BoxStream<'static, Result<WatchServiceResponse, Status>>;
            type WatchSwarmStream = BoxStream<'static, Result<WatchSwarmResponse, Status>>;
            type ServiceLogsStream = BoxStream<'static, Result<ServiceLogsResponse, Status>>;
            type WatchEventsStream = BoxStream<'static, Result<WatchEventsResponse, Status>>;
            type WatchUsageStream = BoxStream<'static, Result<WatchUsageResponse, Status>>;
            type SaveSnapshotStream = BoxStream<'static, Result<SaveSnapshotResponse, Status>>;
            type OpenTunnelStream = Parts;

            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let name = idempotency::IdempotencyKey::from_request(&request);
                let response = Response::new(name.run_with_key(self.$method(request)).await?);
                $(let response = skep_cluster_model::previous_release::write_warnings(response, |it| &it.$warnings);)?
                Ok(response)
            })*

            async fn watch_service(
                &self,
                request: Request<WatchServiceRequest>,
            ) -> Result<Response<Self::WatchServiceStream>, Status> {
                Ok(self.watch_service(request.into_inner()).await.map(to_grpc_stream)?)
            }

            async fn watch_swarm(
                &self,
                _: Request<WatchSwarmRequest>,
            ) -> Result<Response<Self::WatchSwarmStream>, Status> {
                Ok(self.watch_swarm().await.map(to_grpc_stream)?)
            }

            async fn service_logs(
                &self,
                request: Request<ServiceLogsRequest>,
            ) -> Result<Response<Self::ServiceLogsStream>, Status> {
                Ok(self.service_logs(request.into_inner()).await.map(to_grpc_stream)?)
            }

            async fn watch_events(
                &self,
                request: Request<WatchEventsRequest>,
            ) -> Result<Response<Self::WatchEventsStream>, Status> {
                Ok(self.watch_events(request.into_inner()).await.map(to_grpc_stream)?)
            }

            async fn watch_usage(
                &self,
                request: Request<WatchUsageRequest>,
            ) -> Result<Response<Self::WatchUsageStream>, Status> {
                Ok(self.watch_usage(request.into_inner()).await.map(to_grpc_stream)?)
            }

            async fn save_snapshot(
                &self,
                request: Request<SaveSnapshotRequest>,
            ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
                Ok(self.save_snapshot(request.into_inner()).await.map(to_grpc_stream)?)
            }

            async fn open_tunnel(
                &self,
                request: Request<Streaming<TunnelPart>>,
            ) -> Result<Response<Self::OpenTunnelStream>, Status> {
                Ok(self.open_tunnel(request.into_inner()).await.map(Response::new)?)
            }
        }
    };
}

delegate! {
    get_cluster(GetClusterRequest) -> GetClusterResponse;
    update_cluster(UpdateClusterRequest) -> UpdateClusterResponse with warnings;
    get_unlock_key(GetUnlockKeyRequest) -> GetUnlockKeyResponse;
    create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse;
    remove_join_token(RemoveJoinTokenRequest) -> RemoveJoinTokenResponse;
    list_nodes(ListNodesRequest) -> ListNodesResponse;
    get_node(GetNodeRequest) -> GetNodeResponse;
    update_node(UpdateNodeRequest) -> UpdateNodeResponse;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    create_service(CreateServiceRequest) -> CreateServiceResponse with warnings;
    list_services(ListServicesRequest) -> ListServicesResponse;
    get_service(GetServiceRequest) -> GetServiceResponse;
    update_service(UpdateServiceRequest) -> UpdateServiceResponse with warnings;
    remove_service(RemoveServiceRequest) -> RemoveServiceResponse with warnings;
    rebalance_service(RebalanceServiceRequest) -> RebalanceServiceResponse;
    try_changes(TryChangesRequest) -> TryChangesResponse with warnings;
    list_tasks(ListTasksRequest) -> ListTasksResponse;
    get_task(GetTaskRequest) -> GetTaskResponse;
    create_network(CreateNetworkRequest) -> CreateNetworkResponse;
    list_networks(ListNetworksRequest) -> ListNetworksResponse;
    get_network(GetNetworkRequest) -> GetNetworkResponse;
    remove_network(RemoveNetworkRequest) -> RemoveNetworkResponse;
    create_blob(CreateBlobRequest) -> CreateBlobResponse;
    list_blobs(ListBlobsRequest) -> ListBlobsResponse;
    get_blob(GetBlobRequest) -> GetBlobResponse;
    remove_blob(RemoveBlobRequest) -> RemoveBlobResponse;
    update_blob(UpdateBlobRequest) -> SetBlobVersionResponse;
    roll_back_blob(RollBackBlobRequest) -> SetBlobVersionResponse;
    create_attachment(CreateAttachmentRequest) -> CreateAttachmentResponse;
    update_attachment(UpdateAttachmentRequest) -> UpdateAttachmentResponse;
    remove_attachment(RemoveAttachmentRequest) -> RemoveAttachmentResponse;
}

#[cfg(test)]
mod client_tests;
#[cfg(test)]
mod linearizability_tests;
#[cfg(test)]
pub(crate) mod tests;
