//! The leader's log broker: keeps one stream to each node, on which it sends log subscriptions and tunnel requests, and
//! relays the results.
//!
//! A subscription covers some tasks on one node and is tied to that agent's current stream. It ends when the agent
//! disconnects or reconnects; a following reader then resubscribes from its last line.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skep_cluster_api::{
    self as api, ListenSubscriptionsRequest, PublishLogsMessage, PublishLogsResponse, SubscriptionMessage, TunnelPart,
};
use skep_cluster_model::env::{AgentEnv, Clock};
use skep_cluster_model::error::Error;
use skep_cluster_model::streams::StreamTasks;
use skep_cluster_model::{LogBatch, LogOptions, NodeId, TaskId};
use skep_cluster_store::Store;
use skep_cluster_transport::Caller;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::reader::{DEPTH, Lines, Reader, SubscriptionEvent};
use super::target::LogTarget;
use super::tunnels::{Parts, PendingTunnel};

/// The capacity of each node's queue of log subscription requests. It is large because a client that stops following logs can send one
/// close request per task.
pub const NODE_DEPTH: usize = 1024;

pub(super) type NodeSender = mpsc::Sender<Result<SubscriptionMessage, Status>>;

/// The open gRPC stream on which a node's agent receives log subscription requests from the leader.
#[derive(Clone)]
pub(super) struct Listener {
    pub(super) sender: NodeSender,
    /// Cancelling this token closes the node's subscription stream, which makes the node's agent stop all its log streams.
    pub(super) cut: CancellationToken,
    /// Distinguishes this listener from the node's earlier ones.
    pub(super) number: u64,
}

/// The log broker's gRPC service. Cheap to clone.
#[derive(Clone)]
pub struct LogBroker {
    pub(super) shared: Arc<Shared>,
}

pub(super) struct Shared {
    pub(super) store: Arc<dyn Store>,
    pub(super) env: AgentEnv,
    pub(super) stop: CancellationToken,
    streams: StreamTasks,
    nodes: Mutex<BTreeMap<NodeId, Listener>>,
    listeners: AtomicU64,
    /// Readers by subscription ID.
    readers: Mutex<BTreeMap<String, mpsc::Sender<SubscriptionEvent>>>,
    /// Pending tunnels by request ID.
    tunnels: Mutex<BTreeMap<String, PendingTunnel>>,
}

impl LogBroker {
    /// Creates a broker over `store`. It runs until `stop_token` is cancelled, when this manager stops leading.
    pub fn new(store: Arc<dyn Store>, env: AgentEnv, stop_token: CancellationToken) -> Self {
        Self {
            shared: Arc::new(Shared {
                store,
                stop: stop_token,
                streams: StreamTasks::new(env.clock.clone()),
                env,
                nodes: Mutex::default(),
                listeners: AtomicU64::default(),
                readers: Mutex::default(),
                tunnels: Mutex::default(),
            }),
        }
    }

    /// Waits for `stop`, then for all reader and publisher streams to end.
    pub async fn wait_for_shutdown(&self) {
        self.shared.stop.cancelled().await;
        self.shared.streams.wait_or_abort_all().await;
    }

    /// Streams the logs of a service or task (by ID): existing lines in time order, then new ones if following. Ends
    /// when all nodes have sent their lines or, if following, when the reader drops the stream or the service is
    /// removed. `last_line_times` has, per task, the timestamp of the last line received from a previous leader.
    ///
    /// # Errors
    /// If there is no such service or task. The stream yields an error item if a node's logs are missing.
    pub fn service_logs(
        &self,
        service_or_task: &str,
        options: LogOptions,
        last_line_times: BTreeMap<TaskId, i64>,
    ) -> Result<Lines, Error> {
        let service_or_task = LogTarget::Id(service_or_task.to_owned());
        if !service_or_task.exists(&self.shared.store.view()) {
            return Err(service_or_task.not_found_error());
        }
        Ok(self.spawn_reader(Reader::new(self.shared.clone(), service_or_task, options, last_line_times, None)))
    }

    /// As [`Self::service_logs`], but the nodes filter the lines and add those of removed tasks. If neither the store nor a node knows the
    /// target, the stream yields a not-found error.
    pub(crate) fn search_logs(
        &self,
        target: LogTarget,
        options: LogOptions,
        last_line_times: BTreeMap<TaskId, i64>,
        search: api::LogSearch,
    ) -> Lines {
        let target_references = target.references(&self.shared.store.view());
        let last_ns = last_line_times.iter().map(|(task, time)| (task.to_string(), *time)).collect();
        let search = api::LogSearch { references: target_references, last_ns, ..search };
        self.spawn_reader(Reader::new(self.shared.clone(), target, options, last_line_times, Some(search)))
    }

    fn spawn_reader(&self, reader: Reader) -> Lines {
        let (output, receiver) = mpsc::channel(DEPTH);
        self.shared.streams.spawn(reader.stream_merged_logs(output));
        Box::pin(ReceiverStream::new(receiver))
    }

    /// The request channel to a node whose agent is listening.
    pub(super) fn node_sender(&self, node: &NodeId) -> Option<NodeSender> {
        self.shared.lock_node_listeners().get(node).map(|listener| listener.sender.clone())
    }

    /// Clients whose tunnel the node has yet to open, by request ID.
    pub(super) fn pending_tunnels(&self) -> MutexGuard<'_, BTreeMap<String, PendingTunnel>> {
        self.shared.tunnels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Generates a request ID.
    pub(super) fn new_id(&self) -> String {
        self.shared.env.random.id()
    }

    /// The node's user-facing name.
    pub(super) fn node_display_name(&self, node: &NodeId) -> String {
        self.shared.node_display_name(node)
    }

    /// The token that is cancelled when this manager stops leading.
    pub(super) fn stop_token(&self) -> CancellationToken {
        self.shared.stop.clone()
    }

    /// The broker's clock.
    pub(super) fn clock(&self) -> &Arc<dyn Clock> {
        &self.shared.env.clock
    }
}

impl Shared {
    /// The node's user-facing name.
    pub(super) fn node_display_name(&self, node: &NodeId) -> String {
        let view = self.store.view();
        let hostname = view.nodes().get(node).map(|node| node.hostname()).filter(|name| !name.is_empty());
        hostname.unwrap_or(node.as_str()).to_owned()
    }

    /// Locks the map of listening agents.
    pub(super) fn lock_node_listeners(&self) -> MutexGuard<'_, BTreeMap<NodeId, Listener>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the map of event channels by subscription.
    pub(super) fn lock_subscription_readers(
        &self,
    ) -> MutexGuard<'_, BTreeMap<String, mpsc::Sender<SubscriptionEvent>>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn authenticated_caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| Status::unauthenticated("a client certificate issued by this swarm is required"))
}

type MessageStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl api::log_broker_server::LogBroker for LogBroker {
    type ListenSubscriptionsStream = MessageStream<SubscriptionMessage>;
    type ServeTunnelStream = Parts;

    async fn listen_subscriptions(
        &self,
        request: Request<ListenSubscriptionsRequest>,
    ) -> Result<Response<Self::ListenSubscriptionsStream>, Status> {
        let caller = authenticated_caller(&request)?;
        let (sender, receiver) = mpsc::channel(NODE_DEPTH);
        let number = self.shared.listeners.fetch_add(1, Ordering::Relaxed);
        let cancel_stream = CancellationToken::new();
        let listener = Listener { sender: sender.clone(), cut: cancel_stream.clone(), number };
        let view = self.shared.store.view();
        self.shared
            .lock_node_listeners()
            .retain(|node, existing_listener| !existing_listener.sender.is_closed() || view.nodes().contains_key(node));
        self.shared.lock_node_listeners().insert(caller.node_id, listener);
        let stop_token = self.shared.stop.clone();
        self.shared.streams.spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = cancel_stream.cancelled() => {}
                () = stop_token.cancelled() => {
                    // Ignore a send failure: a node's stream whose channel is full or closed ends anyway.
                    let _ = sender.try_send(Err(Status::aborted("this manager lost leadership")));
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsMessage>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let mut stream = request.into_inner();
        let mut unfinished_reader = None;
        let relay_result = self.relay_node_logs(&caller.node_id, &mut stream, &mut unfinished_reader).await;
        if let Some(reader) = unfinished_reader {
            // The reader may have disconnected.
            let _ = reader.send(SubscriptionEvent::Broken).await;
        }
        relay_result.map(|()| Response::new(PublishLogsResponse {}))
    }

    async fn serve_tunnel(
        &self,
        request: Request<Streaming<TunnelPart>>,
    ) -> Result<Response<Self::ServeTunnelStream>, Status> {
        let caller = authenticated_caller(&request)?;
        self.accept_tunnel_callback(&caller.node_id, request.into_inner()).await.map(Response::new)
    }
}

/// Waits until the subscription's reader has disconnected.
async fn wait_for_reader_closed(reader: Option<&mpsc::Sender<SubscriptionEvent>>) {
    match reader {
        Some(reader) => reader.closed().await,
        None => std::future::pending().await,
    }
}

impl LogBroker {
    /// The number of subscriptions that have a reader.
    #[cfg(any(test, feature = "testing"))]
    pub fn subscription_count(&self) -> usize {
        self.shared.lock_subscription_readers().len()
    }

    async fn relay_node_logs(
        &self,
        node: &NodeId,
        stream: &mut Streaming<PublishLogsMessage>,
        unfinished_reader: &mut Option<mpsc::Sender<SubscriptionEvent>>,
    ) -> Result<(), Status> {
        let disconnected_error = || Status::cancelled("the log reader has disconnected");
        loop {
            let message = tokio::select! {
                () = self.shared.stop.cancelled() => return Err(Status::aborted("this manager lost leadership")),
                () = wait_for_reader_closed(unfinished_reader.as_ref()) => return Err(disconnected_error()),
                message = stream.message() => message?,
            };
            let Some(message) = message else { return Ok(()) };
            let LogBatch { id: subscription, mut lines, end: final_status } = message.into();
            let reader_tx =
                self.shared.lock_subscription_readers().get(&subscription).cloned().ok_or_else(disconnected_error)?;
            unfinished_reader.get_or_insert_with(|| reader_tx.clone());
            // A node may send lines only for its own tasks. Removed tasks cannot be checked, because only the node knows them.
            let view = self.shared.store.view();
            lines.retain(|line| {
                view.tasks().get(&line.task_id).map_or(line.origin.is_some(), |task| task.node_id == *node)
            });
            lines.iter_mut().for_each(|line| line.node_id = node.clone());
            // Forward even an empty batch of lines, because it shows that a log search is making progress.
            reader_tx.send(SubscriptionEvent::Lines(lines)).await.map_err(|_| disconnected_error())?;
            if let Some(error) = final_status {
                *unfinished_reader = None;
                reader_tx.send(SubscriptionEvent::Done(error)).await.map_err(|_| disconnected_error())?;
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreAction;
    use skep_cluster_model::{BrokerRequest, Service, Task, TaskState, TaskStatus};
    use skep_cluster_store::create;
    use skep_cluster_store::testing::MemoryStore;

    use super::*;

    type Orders = mpsc::Receiver<Result<SubscriptionMessage, Status>>;

    fn task(id: &str, state: TaskState) -> StoreAction {
        let status = TaskStatus { state, ..TaskStatus::default() };
        create(Task { id: id.into(), service_id: "s".into(), node_id: "n".into(), status, ..Task::default() })
    }

    /// A client follows these tasks with `--tail 0` and has caught up. Also returns the requests that their node receives from then on.
    async fn followed(mut tasks: Vec<StoreAction>) -> (LogBroker, Lines, Orders) {
        let store = Arc::new(MemoryStore::new());
        tasks.push(create(Service { id: "s".into(), ..Service::default() }));
        store.propose(tasks).await.unwrap();
        let broker = LogBroker::new(store, AgentEnv::system(), CancellationToken::new());
        let (sender, mut orders) = mpsc::channel(NODE_DEPTH);
        broker
            .shared
            .lock_node_listeners()
            .insert("n".into(), Listener { sender, cut: CancellationToken::new(), number: 0 });
        let options = LogOptions { follow: true, tail: Some(0), ..LogOptions::default() };
        let lines = broker.service_logs("s", options, BTreeMap::new()).unwrap();
        next_read_request(&mut orders).await;
        assert!(
            broker
                .shared
                .lock_subscription_readers()
                .values()
                .all(|reader| reader.try_send(SubscriptionEvent::Done(String::new())).is_ok())
        );
        (broker, lines, orders)
    }

    /// The tasks and the tail of the next request.
    async fn next_read_request(orders: &mut Orders) -> (Vec<TaskId>, Option<u64>) {
        match BrokerRequest::from(orders.recv().await.unwrap().unwrap()) {
            BrokerRequest::Read { task_ids, options, .. } => (task_ids, options.tail),
            _ => (Vec::new(), None),
        }
    }

    #[tokio::test]
    async fn log_follow_subscribes_to_each_starting_task_separately() {
        let tasks = vec![task("a", TaskState::Running), task("b", TaskState::Starting), task("c", TaskState::Starting)];
        let (_broker, _lines, mut orders) = followed(tasks).await;
        for id in ["a", "b", "c"] {
            assert_eq!(next_read_request(&mut orders).await.0, [TaskId::from(id)]);
        }
    }

    #[tokio::test]
    async fn task_created_during_log_follow_is_read_from_first_line() {
        let (broker, _lines, mut orders) = followed(vec![task("a", TaskState::Running)]).await;
        assert_eq!(next_read_request(&mut orders).await, (vec![TaskId::from("a")], Some(0)));
        broker.shared.store.propose(vec![task("b", TaskState::Failed)]).await.unwrap();
        assert_eq!(next_read_request(&mut orders).await, (vec![TaskId::from("b")], None));
    }
}
