//! gRPC client for the local agent's services over its Unix socket, with this crate's error type.

mod alerts;
mod channel;
mod connectivity;
mod proxy_options;
mod releases;
mod routes;
mod status;
mod traefik;
mod upgrade;
mod volumes;

use std::io;
use std::path::{Path, PathBuf};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use hyper_util::rt::TokioIo;
use prost::Message;
use skep_cluster_api::control_client::ControlClient;
use skep_cluster_api::images_client::ImagesClient;
use skep_cluster_api::local_client::LocalClient;
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_api::{
    CreateAttachmentRequest, CreateAttachmentResponse, CreateBlobRequest, CreateBlobResponse, CreateJoinTokenRequest,
    CreateJoinTokenResponse, CreateNetworkRequest, CreateNetworkResponse, CreateServiceRequest, CreateServiceResponse,
    GetBlobRequest, GetBlobResponse, GetClusterRequest, GetClusterResponse, GetNetworkRequest, GetNetworkResponse,
    GetNodeRequest, GetNodeResponse, GetServiceRequest, GetServiceResponse, GetTaskRequest, GetTaskResponse,
    GetUnlockKeyRequest, GetUnlockKeyResponse, ImagePlaces, InfoRequest, InfoResponse, InitRequest, InitResponse,
    JoinRequest, JoinResponse, LeaveRequest, LeaveResponse, ListBlobsRequest, ListBlobsResponse, ListImagesRequest,
    ListNetworksRequest, ListNetworksResponse, ListNodesRequest, ListNodesResponse, ListServicesRequest,
    ListServicesResponse, ListTasksRequest, ListTasksResponse, QuorumRequest, QuorumResponse, RebalanceServiceRequest,
    RebalanceServiceResponse, RemoveAttachmentRequest, RemoveAttachmentResponse, RemoveBlobRequest, RemoveBlobResponse,
    RemoveJoinTokenRequest, RemoveJoinTokenResponse, RemoveNetworkRequest, RemoveNetworkResponse, RemoveNodeRequest,
    RemoveNodeResponse, RemoveServiceRequest, RemoveServiceResponse, RollBackBlobRequest, SaveSnapshotRequest,
    SaveSnapshotResponse, ServiceLogsRequest, ServiceLogsResponse, SetBlobVersionResponse, TellImagesRequest,
    TryChangesRequest, TryChangesResponse, TunnelTarget, UnlockRequest, UnlockResponse, UpdateAttachmentRequest,
    UpdateAttachmentResponse, UpdateBlobRequest, UpdateClusterRequest, UpdateClusterResponse, UpdateNodeRequest,
    UpdateNodeResponse, UpdateServiceRequest, UpdateServiceResponse, WatchEventsRequest, WatchEventsResponse,
    WatchServiceRequest, WatchServiceResponse, WatchSwarmRequest, WatchSwarmResponse, WatchUsageRequest,
    WatchUsageResponse,
};
use skep_cluster_model::TunnelEnd;
use skep_cluster_model::chunking::{self, Chunked};
use skep_cluster_model::error::Error;
use skep_cluster_model::tunnel::{self, OpenError, Tunnel};
use skep_common::ErrorKind;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Endpoint, Uri};
use tonic::{Response, Status};

use self::channel::AgentChannel;

/// Metadata with the id of the node to which a manager's agent forwards a call of the `Upgrade` service.
pub const TARGET_NODE: &str = "skep-node";

/// The metadata entry that marks the changes of a dry run as a rollback or a removal.
pub const ROLLBACK_METADATA: &str = "skep-rollback";

/// The maximum message size. It is large because only task lists are chunked; any other list is a single response, with up to two
/// specifications per service.
const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// The largest request that the managers accept.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;

/// A response stream that lasts until the agent ends it or it is dropped.
pub type Answers<T> = BoxStream<'static, Result<T, Error>>;

/// `RUN_ROOT/swarm/control.sock`: where the agent listens.
pub fn socket_path(run_root: &Path) -> PathBuf {
    run_root.join("swarm/control.sock")
}

/// Why the agent cannot be reached.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No agent runs: the node is in no swarm, or its agent was killed.
    #[error(
        "This node is not a swarm manager. Use \"skep swarm init\" or \"skep swarm join\" to connect this node to swarm \
         and try again."
    )]
    NotRunning,
    /// The socket exists, but cannot be used.
    #[error("cannot connect to the agent at {path}")]
    Connect {
        /// The socket's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The connection broke.
    #[error("cannot talk to the agent")]
    Transport(#[source] tonic::transport::Error),
}

impl ClientError {
    /// The error kind.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotRunning => ErrorKind::NotInSwarm,
            Self::Connect { .. } | Self::Transport(_) => ErrorKind::Unavailable,
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        Self::new(error.kind(), skep_cluster_model::error::format_error_chain(&error))
    }
}

/// A connection to the agent. Clones share it.
#[derive(Debug, Clone)]
pub struct Client {
    channel: AgentChannel,
}

impl Client {
    /// Connects to the socket at [`socket_path`].
    ///
    /// # Errors
    /// [`ClientError::NotRunning`] if no agent is listening; another variant if an agent should be there but is
    /// unreachable.
    pub async fn connect(socket: &Path) -> Result<Self, ClientError> {
        // Open the first connection here, to distinguish errors that tonic would report alike.
        let mut initial_stream = match UnixStream::connect(socket).await {
            Ok(stream) => Some(stream),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                return Err(ClientError::NotRunning);
            }
            Err(source) => return Err(ClientError::Connect { path: socket.to_owned(), source }),
        };
        let (path, pid) =
            (socket.to_owned(), initial_stream.as_ref().and_then(|stream| stream.peer_cred().ok()?.pid()));
        let connector = tower::service_fn(move |_: Uri| {
            let (initial_stream, path) = (initial_stream.take(), path.clone());
            async move {
                match initial_stream {
                    Some(stream) => Ok(TokioIo::new(stream)),
                    None => UnixStream::connect(path).await.map(TokioIo::new),
                }
            }
        });
        let endpoint = Endpoint::from_static("http://agent");
        let channel = endpoint.connect_with_connector(connector).await.map_err(ClientError::Transport)?;
        Ok(Self { channel: AgentChannel::new(channel, pid) })
    }

    /// Like [`Self::try_changes`], for the changes of a stack's rollback.
    ///
    /// # Errors
    /// The agent or manager rejects the request.
    pub async fn try_rollback(&self, request: TryChangesRequest) -> Result<TryChangesResponse, Error> {
        let mut request = tonic::Request::new(request);
        request.metadata_mut().insert(ROLLBACK_METADATA, 1.into());
        let response = self.control_api_client().try_changes(request).await?;
        Ok(skep_cluster_model::previous_release::read_warnings(response, |it| &mut it.warnings).into_inner())
    }

    /// Client for operations on the local node.
    fn local_node_client(&self) -> LocalClient<AgentChannel> {
        LocalClient::new(self.channel.clone())
    }

    /// Client for the swarm's control API.
    fn control_api_client(&self) -> ControlClient<AgentChannel> {
        ControlClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Client for the service that tracks which nodes have which images.
    fn images_client(&self) -> ImagesClient<AgentChannel> {
        ImagesClient::new(self.channel.clone())
    }

    /// Streams a service and its tasks: the current state, then every change.
    ///
    /// # Errors
    /// The manager rejects the request; the stream ends with [`ErrorKind::NoQuorum`] on a leader change.
    pub async fn watch_service(&self, request: WatchServiceRequest) -> Result<Answers<WatchServiceResponse>, Error> {
        let request = WatchServiceRequest { parts: true, ..request };
        into_response_stream(self.control_api_client().watch_service(request).await).map(chunking::reassemble_responses)
    }

    /// Streams all nodes, services, tasks and networks, then their changes.
    ///
    /// # Errors
    /// The manager rejects the request; the stream ends with [`ErrorKind::NoQuorum`] on a leader change.
    pub async fn watch_swarm(&self) -> Result<Answers<WatchSwarmResponse>, Error> {
        into_response_stream(self.control_api_client().watch_swarm(WatchSwarmRequest { parts: true }).await)
            .map(chunking::reassemble_responses)
    }

    /// Streams swarm events.
    ///
    /// # Errors
    /// The manager rejects the request; the stream ends with [`ErrorKind::NoQuorum`] on a leader change.
    pub async fn watch_events(&self, request: WatchEventsRequest) -> Result<Answers<WatchEventsResponse>, Error> {
        into_response_stream(self.control_api_client().watch_events(request).await)
    }

    /// Streams task resource usage by service or node, every two seconds.
    ///
    /// # Errors
    /// The manager rejects the request; the stream ends with [`ErrorKind::NoQuorum`] on a leader change.
    pub async fn watch_usage(&self, request: WatchUsageRequest) -> Result<Answers<WatchUsageResponse>, Error> {
        into_response_stream(self.control_api_client().watch_usage(request).await)
    }

    /// Streams, in chunks, a snapshot file from which the swarm can be restored.
    ///
    /// # Errors
    /// The manager rejects the request; the stream ends with an error if a chunk is missing.
    pub async fn save_snapshot(&self, request: SaveSnapshotRequest) -> Result<Answers<SaveSnapshotResponse>, Error> {
        into_response_stream(self.control_api_client().save_snapshot(request).await)
    }

    /// Opens a tunnel into the container of a running task, given as SERVICE, SERVICE.SLOT, SERVICE.NODE or a task
    /// reference.
    ///
    /// # Errors
    /// [`OpenError::Refused`] if the container's node cannot open it, [`OpenError::Swarm`] if the swarm is unreachable.
    pub async fn open_tunnel(&self, task: &str, tunnel_end: TunnelEnd) -> Result<Tunnel, OpenError> {
        let (sender, receiver) = mpsc::channel(tunnel::SEND_QUEUE_DEPTH);
        let target = TunnelTarget { r#ref: task.to_owned(), end: Some(tunnel_end.into()) };
        // Cannot fail: the channel has free capacity.
        let _ = sender.try_send(tunnel::tunnel_message(Part::Open(target)));
        let tunnel_response =
            self.control_api_client().open_tunnel(ReceiverStream::new(receiver)).await.map_err(Error::from)?;
        let mut tunnel_messages = tunnel_response.into_inner();
        match tunnel_messages.message().await.map_err(Error::from)?.and_then(|first_message| first_message.part) {
            Some(Part::Opened(open_response)) => {
                Ok(Tunnel { opened: open_response, parts: tunnel_messages.boxed(), sender })
            }
            Some(Part::Failed(failure)) => {
                let exit_code =
                    if failure.exit_code == skep_cluster_model::PORT_REFUSED { 1 } else { failure.exit_code };
                Err(OpenError::Refused { message: failure.message, exit_code })
            }
            _ => Err(Error::new(ErrorKind::Unavailable, "the task's node closed the connection").into()),
        }
    }

    /// The output of a service or a task.
    ///
    /// # Errors
    /// The manager rejects the request; the stream ends with [`ErrorKind::Unavailable`] if a node's logs are missing.
    pub async fn service_logs(&self, request: ServiceLogsRequest) -> Result<Answers<ServiceLogsResponse>, Error> {
        into_response_stream(self.control_api_client().service_logs(request).await)
    }
}

/// Defines client methods for gRPC calls. The futures are boxed because an `async fn` is compiled again in each crate that awaits it.
macro_rules! calls {
    ($($(#[$doc:meta])* $service:ident $method:ident($request:ident) -> $response:ident $(with $warnings:ident)?;)*) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// The agent or manager rejects the request; [`ErrorKind::Unavailable`] if the agent exits during the
                /// call.
                pub fn $method(&self, request: $request) -> BoxFuture<'_, Result<$response, Error>> {
                    Box::pin(async move {
                        check_request_size(stringify!($method), request.encoded_len())?;
                        let response = self.$service().$method(request).await?;
                        $(let response = skep_cluster_model::previous_release::read_warnings(response, |it| &mut it.$warnings);)?
                        Ok(response.into_inner())
                    })
                }
            )*
        }
    };
}

calls! {
    /// This node's swarm membership.
    local_node_client info(InfoRequest) -> InfoResponse;
    /// Creates a swarm.
    local_node_client init(InitRequest) -> InitResponse;
    /// Joins a swarm.
    local_node_client join(JoinRequest) -> JoinResponse;
    /// Leaves the swarm.
    local_node_client leave(LeaveRequest) -> LeaveResponse;
    /// Decrypts the keys of a locked manager.
    local_node_client unlock(UnlockRequest) -> UnlockResponse;
    /// The managers, and how up to date each one is.
    local_node_client quorum(QuorumRequest) -> QuorumResponse;
    /// The swarm's settings, and its join tokens.
    control_api_client get_cluster(GetClusterRequest) -> GetClusterResponse;
    /// Updates the swarm's settings.
    control_api_client update_cluster(UpdateClusterRequest) -> UpdateClusterResponse with warnings;
    /// The key that unlocks managers after a restart.
    control_api_client get_unlock_key(GetUnlockKeyRequest) -> GetUnlockKeyResponse;
    /// Creates a join token with limits.
    control_api_client create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse;
    /// Revokes a join token with limits.
    control_api_client remove_join_token(RemoveJoinTokenRequest) -> RemoveJoinTokenResponse;
    /// Lists all nodes.
    control_api_client list_nodes(ListNodesRequest) -> ListNodesResponse;
    /// Gets a node by ID, host name or ID prefix.
    control_api_client get_node(GetNodeRequest) -> GetNodeResponse;
    /// Changes a node's specification.
    control_api_client update_node(UpdateNodeRequest) -> UpdateNodeResponse;
    /// Removes a node that is down.
    control_api_client remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    /// Creates a service.
    control_api_client create_service(CreateServiceRequest) -> CreateServiceResponse with warnings;
    /// All services, with the number of their tasks.
    control_api_client list_services(ListServicesRequest) -> ListServicesResponse;
    /// Gets a service by ID, name or ID prefix.
    control_api_client get_service(GetServiceRequest) -> GetServiceResponse;
    /// Updates a service's specification, or rolls back to the previous one.
    control_api_client update_service(UpdateServiceRequest) -> UpdateServiceResponse with warnings;
    /// Removes a service.
    control_api_client remove_service(RemoveServiceRequest) -> RemoveServiceResponse with warnings;
    control_api_client rebalance_service(RebalanceServiceRequest) -> RebalanceServiceResponse;
    /// Dry run: reports why changes would be rejected, and what would be replaced by changes to secrets and configs.
    control_api_client try_changes(TryChangesRequest) -> TryChangesResponse with warnings;
    /// Gets a task by ID, name or ID prefix.
    control_api_client get_task(GetTaskRequest) -> GetTaskResponse;
    /// Creates a network.
    control_api_client create_network(CreateNetworkRequest) -> CreateNetworkResponse;
    /// Lists all networks.
    control_api_client list_networks(ListNetworksRequest) -> ListNetworksResponse;
    /// Gets a network and everything attached to it, by ID, name or ID prefix.
    control_api_client get_network(GetNetworkRequest) -> GetNetworkResponse;
    /// Removes an unused network.
    control_api_client remove_network(RemoveNetworkRequest) -> RemoveNetworkResponse;
    /// Creates a secret or a config.
    control_api_client create_blob(CreateBlobRequest) -> CreateBlobResponse;
    /// All secrets or all configs, without their contents.
    control_api_client list_blobs(ListBlobsRequest) -> ListBlobsResponse;
    /// A secret or config by ID, name or ID prefix. A config includes its content.
    control_api_client get_blob(GetBlobRequest) -> GetBlobResponse;
    /// Removes a secret or config that no service uses.
    control_api_client remove_blob(RemoveBlobRequest) -> RemoveBlobResponse;
    /// Creates a new version of a secret or config, and updates the services that use it.
    control_api_client update_blob(UpdateBlobRequest) -> SetBlobVersionResponse;
    /// Makes a retained earlier version of a secret or config current again.
    control_api_client roll_back_blob(RollBackBlobRequest) -> SetBlobVersionResponse;
    /// Allocates an address on a network for a standalone container on this node.
    control_api_client create_attachment(CreateAttachmentRequest) -> CreateAttachmentResponse;
    /// Updates a standalone container's network attachment.
    control_api_client update_attachment(UpdateAttachmentRequest) -> UpdateAttachmentResponse;
    control_api_client remove_attachment(RemoveAttachmentRequest) -> RemoveAttachmentResponse;
}

impl Client {
    /// Lists tasks, optionally filtered by service or node.
    ///
    /// # Errors
    /// The manager rejects the request; [`ErrorKind::Unavailable`] if the agent exits during the call.
    pub async fn list_tasks(&self, request: ListTasksRequest) -> Result<ListTasksResponse, Error> {
        let mut response = ListTasksResponse { more: true, ..ListTasksResponse::default() };
        while response.more {
            let last_id = response.tasks.last().map(|task| task.id.clone()).unwrap_or_default();
            let request = ListTasksRequest { after_id: Some(last_id), ..request.clone() };
            response.add(self.control_api_client().list_tasks(request).await?.into_inner());
        }
        Ok(response)
    }

    /// The images of services, and which nodes have them.
    ///
    /// # Errors
    /// The manager rejects the request; [`ErrorKind::Unavailable`] if the agent exits during the call.
    pub async fn list_images(&self) -> Result<Vec<ImagePlaces>, Error> {
        Ok(self.images_client().list(ListImagesRequest::default()).await?.into_inner().images)
    }

    /// Finds the nodes that have an image that no registry provides, by its full reference. A digest matches one image;
    /// a tag returns a result for each image with that tag.
    ///
    /// # Errors
    /// Same errors as [`Client::list_images`].
    pub async fn seek_image(&self, name: String) -> Result<Vec<ImagePlaces>, Error> {
        Ok(self.images_client().list(ListImagesRequest { sought: name }).await?.into_inner().found)
    }

    /// Advertises a local image to the other nodes, by its manifest digest.
    ///
    /// # Errors
    /// Same errors as [`Client::list_images`].
    pub async fn offer_image(&self, digest: String) -> Result<(), Error> {
        let request = TellImagesRequest { images: vec![digest], more: true, ..TellImagesRequest::default() };
        self.images_client().tell(request).await?;
        Ok(())
    }
}

/// Rejects an oversized request before it is sent: the server's error would give no details.
fn check_request_size(method: &str, bytes: usize) -> Result<(), Error> {
    if bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    Err(Error::bad_argument(format!(
        "cannot {}: the request has {bytes} bytes, and may have at most {REQUEST_BYTES_MAX}: put large data in an \
         image or a volume",
        method.replace('_', " ")
    )))
}

fn into_response_stream<T: Send + 'static>(
    response: Result<Response<tonic::Streaming<T>>, Status>,
) -> Result<Answers<T>, Error> {
    Ok(response?.into_inner().map(|message| message.map_err(Error::from)).boxed())
}

impl From<ClientError> for skep_common::error::Error {
    fn from(error: ClientError) -> Self {
        Self::wrap(error.kind(), error)
    }
}
