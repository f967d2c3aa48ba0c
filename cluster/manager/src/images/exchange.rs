//! A node's side of peer-to-peer image distribution: serves blobs to other nodes, and finds the nodes that have an
//! image.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::future::join_all;
use futures::stream::{BoxStream, StreamExt};
use skep_cluster_api::images_client::ImagesClient;
use skep_cluster_api::layers_server::{Layers, LayersServer};
use skep_cluster_api::{
    AuthorizeImageRequest, FetchLayerRequest, ImageSource, LayerPart, SeekImageRequest, SeekImageResponse,
    ServiceImages, SessionMessage, TellImagesRequest,
};
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::{Effort, ExecutorError, ImagePeer, ImagePeers, ImageShelf, ImageSources};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{NODE_PORT, NodeId, NodeRole};
use skep_cluster_transport::{self as transport, ConnectionKind, Managers, Tls};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::peer::Peer;

/// Maximum number of concurrent blob uploads.
const UPLOADS_MAX: usize = 64;
/// How often the local images are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How often the local images are polled in a single-node swarm, where they are only listed and no peer needs them.
const SINGLE_NODE_POLL_INTERVAL: Duration = Duration::from_secs(30);
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(10);
/// After a connection to a node has timed out, pulls ask the registry first for this long: a firewall may drop the packets.
const AVOID_PERIOD: Duration = Duration::from_secs(300);
/// The timeout for connecting to another node, in milliseconds before time scaling.
const CONNECT_TIMEOUT_MS: u64 = 2000;
/// How long to keep trying to reach other nodes for an image after the registry has failed, and the pause between attempts. Both are in
/// milliseconds, before the configured time scale is applied.
const RETRY_MS: u64 = 10_000;
const RETRY_PAUSE_MS: u64 = 500;

/// A node's state for exchanging images with peers. Cheap to clone.
#[derive(Clone)]
pub struct ImageExchange {
    shared: Arc<Shared>,
}

struct Shared {
    store: Arc<dyn ImageShelf>,
    managers: Arc<Managers>,
    tls: Arc<Tls>,
    timing: Timing,
    clock: Arc<dyn Clock>,
    /// Nodes to which a connection timed out, and when.
    avoided: Mutex<BTreeMap<NodeId, Instant>>,
    /// The last image report and the session that it was sent in; `None` if it must be sent again.
    last_report: Mutex<Option<(String, TellImagesRequest)>>,
    sending: Arc<Semaphore>,
}

impl ImageExchange {
    /// Creates the peer-to-peer image sharing state for the images in `store`, using this node's certificate.
    pub fn new(
        store: Arc<dyn ImageShelf>,
        managers: Arc<Managers>,
        tls: Arc<Tls>,
        timing: Timing,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let (avoided_nodes, last_report, upload_permits) =
            (Mutex::default(), Mutex::default(), Arc::new(Semaphore::new(UPLOADS_MAX)));
        Self {
            shared: Arc::new(Shared {
                store,
                managers,
                tls,
                timing,
                clock,
                avoided: avoided_nodes,
                last_report,
                sending: upload_permits,
            }),
        }
    }

    /// Serves other nodes at the data path address `addr` until `stop_token`, and reports the local images to each leader.
    /// The routes in `other_routes` are served on the same port.
    pub async fn serve_and_report_images(
        self,
        addr: &str,
        other_routes: Routes,
        session: watch::Receiver<Option<SessionMessage>>,
        stop_token: CancellationToken,
    ) {
        let Ok(ip) = addr.parse::<IpAddr>() else { return };
        // Cancel safe: no client has connected yet.
        let listener = tokio::select! {
            () = stop_token.cancelled() => None,
            listener = bind_with_retry(SocketAddr::new(ip, NODE_PORT), self.shared.clock.as_ref()) => Some(listener),
        };
        let Some(listener) = listener else { return };
        let (tls, timing, clock) = (self.shared.tls.clone(), self.shared.timing, self.shared.clock.clone());
        let routes = other_routes.add_service(LayersServer::new(self.clone())).prepare();
        let server = transport::serve_grpc_over_tls(
            listener,
            tls,
            timing.with_large_frames(),
            clock,
            routes,
            stop_token.clone(),
        );
        let image_reporter = async {
            // Cancel safe: the next agent reports to the leader again.
            tokio::select! {
                            () = stop_token.cancelled() => {}
                            () = self.run_image_reporter(session.clone()) => {}
            () = self.fetch_unpublished_images(session) => {}
                        }
        };
        if let (Err(error), ()) = tokio::join!(server, image_reporter) {
            tracing::error!(
                error = skep_cluster_model::error::format_error_chain(&error),
                "the image server failed; other nodes cannot fetch images from this one"
            );
        }
    }

    async fn run_image_reporter(&self, mut session: watch::Receiver<Option<SessionMessage>>) {
        loop {
            // A new leader means a new session ID.
            let session_id_of = |current: &SessionMessage| current.session_id.clone();
            let session_id = session.wait_for(Option::is_some).await.map(|current| current.as_ref().map(session_id_of));
            let Ok(Some(session_id)) = session_id else { return };
            let current = (session_id, self.shared.store.images().await);
            // Record the report before sending it, so that any image that the leader forgets meanwhile is reported again.
            let previous_report = self.shared.lock_last_image_report().replace(current.clone());
            if previous_report.as_ref() != Some(&current) && !self.report_images(current.1).await {
                *self.shared.lock_last_image_report() = None;
            }
            wait_for_next_poll(&self.shared.clock, &mut session).await;
        }
    }

    /// While this node is one of several managers, it copies the images that would be lost with another.
    async fn fetch_unpublished_images(&self, mut session: watch::Receiver<Option<SessionMessage>>) {
        let is_one_of_managers = |message: &Option<SessionMessage>| {
            message.as_ref().is_some_and(|it| {
                it.managers.len() > 1 && it.node.as_ref().is_some_and(|node| node.role() == NodeRole::Manager)
            })
        };
        while session.wait_for(is_one_of_managers).await.is_ok() {
            for image in self.list_service_images().await.map(|images| images.missing).unwrap_or_default() {
                if let Err(error) = self.shared.store.fetch_unpublished(&image).await {
                    tracing::warn!(image, %error, "cannot copy an image that no registry has; retrying");
                    self.shared.clock.sleep(FETCH_RETRY_DELAY).await;
                }
            }
            self.shared.clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the image report to the leader. Returns true if the leader accepted it.
    async fn report_images(&self, request: TellImagesRequest) -> bool {
        let send_report =
            async { self.shared.call_with_timeout(self.shared.connect_to_leader().await?.tell(request)).await };
        match send_report.await {
            Ok(_) => true,
            Err(status) => {
                tracing::debug!(
                    reason = transport::describe_status(&status),
                    "cannot report the local images to the leader"
                );
                false
            }
        }
    }
}

/// Waits until the next poll is due. In a single-node swarm, returns as soon as another node joins.
async fn wait_for_next_poll(clock: &Arc<dyn Clock>, session: &mut watch::Receiver<Option<SessionMessage>>) {
    let has_peers = |message: &Option<SessionMessage>| message.as_ref().is_some_and(|message| !message.is_alone);
    if has_peers(&session.borrow()) {
        clock.sleep(POLL_INTERVAL).await;
    } else {
        // The session channel cannot close here, because the node keeps its sender for as long as this function runs.
        let _ = clock.timeout(SINGLE_NODE_POLL_INTERVAL, session.wait_for(has_peers)).await;
    }
}

/// Retries until the bind succeeds: a booting host may not have its address yet.
async fn bind_with_retry(addr: SocketAddr, clock: &dyn Clock) -> TcpListener {
    let mut bind_error_logged = false;
    loop {
        match transport::bind_node_listener(addr).await {
            Ok(listener) => return listener,
            Err(error) => {
                if !std::mem::replace(&mut bind_error_logged, true) {
                    tracing::warn!(%addr, %error, "cannot listen on the node port; other nodes cannot fetch images \
                         from this one until it succeeds");
                }
            }
        }
        clock.sleep(POLL_INTERVAL).await;
    }
}

impl Shared {
    async fn connect_to_leader(&self) -> Result<ImagesClient<Channel>, Status> {
        let channel = self.managers.current_manager_channel(ConnectionKind::Calls).await;
        Ok(ImagesClient::new(channel.map_err(|error| Status::unavailable(error.to_string()))?))
    }

    /// The leader's response, if it arrives before the timeout.
    async fn call_with_timeout<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        let response = self.clock.timeout(self.timing.connect_timeout(), call).await;
        response.map_err(|_| Status::deadline_exceeded("the manager did not answer in time"))?.map(Response::into_inner)
    }

    fn lock_timed_out_nodes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.avoided.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_last_image_report(&self) -> MutexGuard<'_, Option<(String, TellImagesRequest)>> {
        self.last_report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn has_node_timed_out_recently(&self, node: &NodeId) -> bool {
        let now = self.clock.instant();
        let mut timed_out_nodes = self.lock_timed_out_nodes();
        timed_out_nodes.retain(|_, timed_out_at| now.saturating_duration_since(*timed_out_at) < AVOID_PERIOD);
        timed_out_nodes.contains_key(node)
    }

    /// Connects to one node that can supply the image. The error names the node and the reason.
    async fn connect_to_image_source(
        &self,
        source: &ImageSource,
        image: &str,
        retry_mode: Effort,
    ) -> Result<Arc<dyn ImagePeer>, String> {
        let node = NodeId::from(source.node_id.as_str());
        let name = if source.hostname.is_empty() { &source.node_id } else { &source.hostname };
        let unreachable_message =
            |reason: &str| format!("node {name} has it but is unreachable at {}:{NODE_PORT}: {reason}", source.addr);
        let ip = source.addr.parse::<IpAddr>().map_err(|error| unreachable_message(&error.to_string()))?;
        if retry_mode == Effort::Quick && self.has_node_timed_out_recently(&node) {
            return Err(unreachable_message("a recent connection timed out"));
        }
        let connect_future = transport::channel_to_node(SocketAddr::new(ip, NODE_PORT), &node, &self.tls, self.timing);
        let channel = match self.clock.timeout(self.timing.scaled_millis(CONNECT_TIMEOUT_MS), connect_future).await {
            Ok(connect_result) => connect_result
                .map_err(|error| unreachable_message(&skep_cluster_model::error::format_error_chain(&error)))?,
            Err(timeout) => {
                self.lock_timed_out_nodes().insert(node, self.clock.instant());
                return Err(unreachable_message(&timeout.to_string()));
            }
        };
        self.lock_timed_out_nodes().remove(&node);
        let (clock, idle_timeout) = (self.clock.clone(), self.timing.request_timeout());
        Ok(Arc::new(Peer { node, image: image.to_owned(), channel, clock, idle_timeout, received: Arc::default() }))
    }

    /// Asks the leader which nodes have an image.
    async fn request_image_sources(&self, image: &str) -> SeekImageResponse {
        let request = SeekImageRequest { image: image.to_owned(), ..SeekImageRequest::default() };
        let response = async { self.call_with_timeout(self.connect_to_leader().await?.seek(request)).await }.await;
        // After this request, the leader assumes that this node does not have the image, so send the full report again.
        *self.lock_last_image_report() = None;
        response.unwrap_or_else(|status| {
            tracing::debug!(
                image,
                reason = transport::describe_status(&status),
                "the leader did not say which nodes have the image"
            );
            SeekImageResponse::default()
        })
    }
}

#[async_trait]
impl ImagePeers for ImageExchange {
    async fn seek(&self, image_digest: &str) -> Vec<Arc<dyn ImagePeer>> {
        self.sources(image_digest, Effort::Quick).await.peers
    }

    async fn list_service_images(&self) -> Result<ServiceImages, ExecutorError> {
        let request = SeekImageRequest { list_service_images: true, ..SeekImageRequest::default() };
        let leader_call = async { self.shared.connect_to_leader().await?.seek(request).await };
        let reason = match self.shared.call_with_timeout(leader_call).await.map(|response| response.service_images) {
            Ok(Some(images)) => return Ok(images),
            Ok(None) => "its response has no list".to_owned(),
            Err(status) => transport::describe_status(&status),
        };
        Err(ExecutorError::Temporary(format!("cannot ask the leader which images services use: {reason}")))
    }

    async fn sources(&self, image: &str, retry_mode: Effort) -> ImageSources {
        let shared_state = &self.shared;
        let SeekImageResponse { sources, is_unpublished, .. } = shared_state.request_image_sources(image).await;
        let deadline = shared_state.clock.instant() + shared_state.timing.scaled_millis(RETRY_MS);
        loop {
            let mut image_sources = ImageSources { is_unpublished, ..ImageSources::default() };
            for connect_result in
                join_all(sources.iter().map(|source| shared_state.connect_to_image_source(source, image, retry_mode)))
                    .await
            {
                match connect_result {
                    Ok(peer) => image_sources.peers.push(peer),
                    Err(reason) => image_sources.unreachable.push(reason),
                }
            }
            let all_unreachable = image_sources.peers.is_empty() && !image_sources.unreachable.is_empty();
            if retry_mode == Effort::Quick || !all_unreachable || shared_state.clock.instant() >= deadline {
                image_sources
                    .unreachable
                    .iter()
                    .for_each(|reason| tracing::info!(image, reason, "skipped a source of an image"));
                return image_sources;
            }
            shared_state.clock.sleep(shared_state.timing.scaled_millis(RETRY_PAUSE_MS)).await;
        }
    }
}

#[tonic::async_trait]
impl Layers for ImageExchange {
    type FetchStream = BoxStream<'static, Result<LayerPart, Status>>;

    async fn fetch(&self, request: Request<FetchLayerRequest>) -> Result<Response<Self::FetchStream>, Status> {
        let caller = request.extensions().get::<transport::Peer>().and_then(|peer| peer.caller.clone());
        let caller =
            caller.ok_or_else(|| Status::unauthenticated("a client certificate issued by this swarm is required"))?;
        let FetchLayerRequest { image, digest } = request.into_inner();
        let upload_permit = self.shared.sending.clone().try_acquire_owned();
        let upload_permit = upload_permit
            .map_err(|_| Status::resource_exhausted("this node has reached its limit of concurrent image uploads"))?;
        let authorize_request = AuthorizeImageRequest { node_id: caller.node_id.to_string(), image: image.clone() };
        if !self
            .shared
            .call_with_timeout(self.shared.connect_to_leader().await?.authorize(authorize_request))
            .await?
            .allowed
        {
            return Err(Status::permission_denied(format!("no task of node {} needs image {image}", caller.node_id)));
        }
        let chunks = self.shared.store.part(&image, &digest).map(move |chunk| {
            // Holds the permit for as long as the stream is read.
            let _permit = &upload_permit;
            chunk.map(|data| LayerPart { data }).map_err(|error| Status::not_found(error.to_string()))
        });
        Ok(Response::new(chunks.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use skep_cluster_model::env::ManualClock;

    use super::*;

    #[tokio::test]
    async fn image_server_retries_bind_until_port_is_free() {
        let clock = ManualClock::starting_at(1);
        let blocker = TcpListener::bind("127.0.0.77:0").await.unwrap();
        let addr = blocker.local_addr().unwrap();
        let mut listening = Box::pin(bind_with_retry(addr, &clock));
        assert!((&mut listening).now_or_never().is_none());
        drop(blocker);
        clock.advance(POLL_INTERVAL);
        assert_eq!(listening.await.local_addr().unwrap(), addr);
    }

    #[tokio::test]
    async fn image_server_limits_tcp_mss_to_fit_tunnels() {
        let listener = bind_with_retry("127.0.0.1:0".parse().unwrap(), &ManualClock::starting_at(1)).await;
        let caller = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        assert!(socket2::SockRef::from(&caller).tcp_mss().unwrap() <= 1220);
    }

    #[test]
    fn image_list_polling_resumes_when_single_node_swarm_gains_a_node() {
        let manual_clock = ManualClock::starting_at(1);
        let clock: Arc<dyn Clock> = Arc::new(manual_clock.clone());
        let message = |is_alone| Some(SessionMessage { is_alone, ..SessionMessage::default() });
        let (sender, mut session) = watch::channel(message(true));
        let mut waiting = Box::pin(wait_for_next_poll(&clock, &mut session));
        assert!((&mut waiting).now_or_never().is_none());
        manual_clock.advance(POLL_INTERVAL);
        assert!((&mut waiting).now_or_never().is_none(), "nobody waits for its images");
        sender.send_replace(message(false));
        assert!(waiting.now_or_never().is_some());
        let mut waiting = Box::pin(wait_for_next_poll(&clock, &mut session));
        assert!((&mut waiting).now_or_never().is_none());
        manual_clock.advance(POLL_INTERVAL);
        assert!(waiting.now_or_never().is_some());
    }
}
