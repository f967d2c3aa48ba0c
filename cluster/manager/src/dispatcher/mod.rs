//! The dispatcher is the leader's side of the worker protocol: sessions, heartbeats, sending assignments and receiving
//! task statuses.
//!
//! A new [`Dispatcher`] is created each time this manager becomes leader; its streams end when the manager stops leading. **A node gets and
//! reports its own tasks only:** the caller is identified by its certificate ([`Caller`]).

pub mod assignments;
mod debounce;
mod drains;
mod duplicate_node;
mod entries;
mod feeds;
mod nodes;
mod proxy;
mod sessions;
pub mod status;
pub mod tables;
mod usage;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use prost::Message;
use skep_cluster_api::{
    self as api, AppliedRequest, AppliedResponse, AssignmentsRequest, DrainedRequest, DrainedResponse,
    HeartbeatRequest, HeartbeatResponse, SessionMessage, SessionRequest, SignOffRequest, SignOffResponse,
    SplicedAssignments, TellUsageRequest, TellUsageResponse, UpdateTaskStatusRequest, UpdateTaskStatusResponse,
};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::streams::StreamTasks;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{
    Cluster, HEARTBEAT_DEFAULT, NODE_PORT, NetworkReport, Node, NodeCondition, NodeId, NodeState, SPEC_BYTES_MAX,
    TaskId, TaskReport, TaskStatus, is_usable_data_path_address, version,
};
use skep_cluster_store::Store;
use skep_cluster_transport::{Caller, ConnectionLiveness, LogThrottle, Peer, Peers};
use skep_common::duration::nanoseconds;
use skep_common::error::NODE_RESTART_PENDING;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::Instrument;

use self::debounce::Debouncer;
use crate::status::node_reports::NodeReports;
use crate::usage::UsageHub;
use drains::ApplyProgress;
use nodes::{NodeChanges, reported_condition, set_node_state};
use sessions::Sessions;
use status::TaskStatusQueue;
use tables::Tables;

/// How often heartbeats are checked, unless a deadline comes earlier.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Status message of each node when most nodes miss their heartbeats at once.
const MASS_FAILURE_MESSAGE: &str =
    "heartbeat failure of more than half of the nodes at once: the manager may have lost its network";
/// The number of messages queued for a node. A slow node blocks only its own stream.
const STREAM_DEPTH: usize = 4;

/// Checks whether nodes are silent because this manager was unreachable.
pub type UnreachabilityCheck = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// The dispatcher's gRPC service. It is cheap to clone.
#[derive(Clone)]
pub struct Dispatcher {
    shared: Arc<Shared>,
}

struct Shared {
    store: Arc<dyn Store>,
    env: AgentEnv,
    timing: Timing,
    stop: CancellationToken,
    sessions: Arc<Sessions>,
    streams: StreamTasks,
    nodes: NodeChanges,
    reports: TaskStatusQueue,
    usages: usage::Usages,
    loads: usage::Loads,
    node_reports: NodeReports,
    usage_hub: UsageHub,
    /// The state distributed to nodes, at the newest computed version.
    tables: watch::Sender<Arc<Tables>>,
    complete_sets: Semaphore,
    log_throttle: LogThrottle,
    unreachability_check: OnceLock<UnreachabilityCheck>,
    peers: OnceLock<Arc<Peers>>,
}

impl Dispatcher {
    /// Creates a dispatcher over `store`. It runs until `stop_token` is cancelled, when this manager stops leading.
    pub fn new(store: Arc<dyn Store>, timing: Timing, env: AgentEnv, stop_token: CancellationToken) -> Self {
        Self {
            shared: Arc::new(Shared {
                store,
                timing,
                stop: stop_token,
                sessions: Arc::new(Sessions::new(env.clone(), timing)),
                streams: StreamTasks::new(env.clock.clone()),
                log_throttle: LogThrottle::new(env.clock.clone()),
                env,
                nodes: NodeChanges::new(),
                reports: TaskStatusQueue::default(),
                usages: usage::Usages::default(),
                loads: usage::Loads::default(),
                node_reports: NodeReports::default(),
                usage_hub: UsageHub::default(),
                tables: watch::Sender::default(),
                complete_sets: Semaphore::new(feeds::FULL_SYNCS_MAX),
                unreachability_check: OnceLock::new(),
                peers: OnceLock::new(),
            }),
        }
    }

    /// Sets the check that runs before any node is marked as down.
    pub fn with_unreachability_check(self, check: UnreachabilityCheck) -> Self {
        self.shared.unreachability_check.get_or_init(|| check);
        self
    }

    /// Sets the network through which the dispatcher probes the host of a disconnected node.
    pub fn with_peers(self, peers: Arc<Peers>) -> Self {
        self.shared.peers.get_or_init(|| peers);
        self
    }

    /// Where task resource usage is published for watching clients.
    pub fn usage_watchers(&self) -> UsageHub {
        self.shared.usage_hub.clone()
    }

    /// What the nodes report about their health.
    pub fn node_reports(&self) -> NodeReports {
        self.shared.node_reports.clone()
    }

    /// The nodes' CPU loads, in quarters of their CPUs.
    pub fn node_cpu_loads(&self) -> Arc<BTreeMap<NodeId, u32>> {
        self.shared.loads.snapshot()
    }

    /// Watches heartbeats and commits the nodes' reports until `stop`. `unreachable_leader` yields the previous leader once it is known to
    /// be unreachable. That node gets no grace period, unlike the others, which have to find this leader first.
    pub async fn run(&self, unreachable_leader: impl Future<Output = Option<NodeId>>) {
        let dispatcher_state = &self.shared;
        let monitor_nodes = async {
            let restarting_nodes = dispatcher_state.require_nodes_to_reregister().await;
            let expire_previous_leader = async {
                if let Some(node) = unreachable_leader.await.filter(|node| !restarting_nodes.contains(node)) {
                    dispatcher_state.sessions.expire_unregistered_node(&node);
                    dispatcher_state.expire_silent_nodes().await;
                }
            };
            tokio::join!(expire_previous_leader, dispatcher_state.watch_heartbeats());
        };
        tokio::select! {
            () = dispatcher_state.stop.cancelled() => {}
            () = monitor_nodes => {}
            () = dispatcher_state.run_stall_detector() => {}
            () = dispatcher_state.nodes.run_commit_loop(dispatcher_state.store.as_ref()) => {}
            () = dispatcher_state.commit_task_status_reports() => {}
            () = dispatcher_state.sync_tables_with_store() => {}
            () = dispatcher_state.run_autoscaler() => {}
        }
        dispatcher_state.nodes.close();
        dispatcher_state.streams.wait_or_abort_all().await;
    }
}

impl Shared {
    /// The time between two heartbeats of a node.
    fn heartbeat_period(&self) -> Duration {
        let configured_period =
            self.store.view().cluster().map_or(HEARTBEAT_DEFAULT, |cluster| Cluster::heartbeat_period(cluster));
        self.timing.scale_duration(configured_period)
    }

    /// Whether the node's host answers within the time that the node has to reconnect.
    async fn is_host_up(&self, node: &NodeId) -> bool {
        let ip = self.store.view().nodes().get(node).and_then(|node| node.data_path()?.parse().ok());
        let (Some(ip), Some(peers)) = (ip, self.peers.get()) else { return false };
        let probe = self.stop.run_until_cancelled(peers.is_host_up(SocketAddr::new(ip, NODE_PORT)));
        matches!(self.env.clock.timeout(self.timing.node_reconnect_timeout(), probe).await, Ok(Some(true)))
    }

    /// Finds another live node that has the data path address `addr`. An unresponsive node does not count, because it may be the same host
    /// before it rejoined.
    fn find_node_with_same_address(&self, addr: &str, node: &NodeId) -> Option<Arc<Node>> {
        let view = self.store.view();
        let has_same_address = |other_node: &&Arc<Node>| {
            other_node.id != *node
                && !other_node.is_down()
                && other_node.data_path() == Some(addr)
                && self.sessions.is_node_alive(&other_node.id)
        };
        view.nodes().values().find(has_same_address).cloned()
    }

    /// Marks the ready nodes as unknown until they register again, because a new leader does not know which nodes are alive. Returns the
    /// nodes whose agents are restarting.
    async fn require_nodes_to_reregister(&self) -> Vec<NodeId> {
        let view = self.store.view();
        let restarting_nodes = view.nodes().values().filter(|node| node.condition() == NodeCondition::Restarting);
        let restarting_nodes = restarting_nodes.map(|node| node.id.clone()).collect();
        let is_alive = |node: &&Arc<Node>| !node.is_down() && node.has_registered();
        let ids: Vec<NodeId> = view.nodes().values().filter(is_alive).map(|node| node.id.clone()).collect();
        self.sessions.await_node_registration(ids.iter(), self.heartbeat_period());
        let now_ns = self.env.clock.now_ns();
        let sessions = self.sessions.clone();
        let mark_unknown = self.nodes.update_nodes(ids, move |node| {
            if !sessions.has_session(&node.id) && node.status.state == NodeState::Ready {
                set_node_state(
                    node,
                    NodeState::Unknown,
                    NodeCondition::Normal,
                    "waiting for the node to reconnect after a leader change",
                    now_ns,
                );
            }
        });
        if let Err(error) = mark_unknown.await {
            tracing::debug!(
                error = skep_cluster_model::error::format_error_chain(&error),
                "cannot set the status of nodes to unknown"
            );
        }
        restarting_nodes
    }

    /// Detects stalls of this process. It runs separately from [`Shared::watch_heartbeats`], which waits for its commits, so that a slow
    /// disk is not mistaken for a stalled process.
    async fn run_stall_detector(&self) {
        loop {
            self.sessions.compensate_for_process_stall();
            self.env.clock.sleep(TICK_INTERVAL).await;
        }
    }

    async fn watch_heartbeats(&self) {
        let clock = self.env.clock.as_ref();
        loop {
            let next_deadline =
                skep_cluster_model::liveness::step("its check of the heartbeats", self.expire_silent_nodes()).await;
            clock
                .sleep(next_deadline.map_or(TICK_INTERVAL, |deadline| {
                    deadline.saturating_duration_since(clock.instant()).min(TICK_INTERVAL)
                }))
                .await;
        }
    }

    /// Marks the nodes whose heartbeats have timed out as down or unknown. Returns the next deadline.
    async fn expire_silent_nodes(&self) -> Option<Instant> {
        let manager_count = self.store.view().nodes().values().filter(|node| node.manager_status.is_some()).count();
        let expired_nodes = self.sessions.expire_timed_out_nodes(self.heartbeat_period(), manager_count > 2);
        if !expired_nodes.doubted.is_empty() {
            self.mark_nodes_unknown(&expired_nodes.doubted).await;
        }
        if !expired_nodes.declared_down.is_empty() {
            self.mark_nodes_down(&expired_nodes.declared_down).await;
        }
        self.node_reports.retain(|node| self.sessions.has_session(node));
        expired_nodes.next
    }

    /// Sets nodes to the state Unknown, in which they keep their tasks but get no new ones.
    async fn mark_nodes_unknown(&self, silent_nodes: &[NodeId]) {
        tracing::warn!(
            silent = silent_nodes.len(),
            "more than half of the nodes missed their heartbeats; this manager's own network may be at fault, so \
             they will be marked down later and gradually"
        );
        let now_ns = self.env.clock.now_ns();
        let sessions = self.sessions.clone();
        let mark_unknown = self.nodes.update_nodes(silent_nodes.to_vec(), move |node| {
            if sessions.is_node_suspected_down(&node.id) {
                set_node_state(node, NodeState::Unknown, NodeCondition::Normal, MASS_FAILURE_MESSAGE, now_ns);
            }
        });
        if let Err(error) = mark_unknown.await {
            tracing::debug!(
                error = skep_cluster_model::error::format_error_chain(&error),
                "cannot set the status of nodes to unknown"
            );
        }
    }

    /// Marks nodes as down, except those that register meanwhile.
    async fn mark_nodes_down(&self, expired_nodes: &[NodeId]) {
        if let Some(unreachability_check) = self.unreachability_check.get()
            && unreachability_check().await
        {
            self.sessions.await_node_registration(expired_nodes.iter(), self.heartbeat_period());
            return;
        }
        let now_ns = self.env.clock.now_ns();
        let sessions = self.sessions.clone();
        let node_update = self.nodes.update_nodes(expired_nodes.to_vec(), move |node| {
            if !sessions.has_session(&node.id) {
                set_node_state(node, NodeState::Down, NodeCondition::Normal, "heartbeat failure", now_ns);
            }
        });
        match node_update.await {
            Ok(()) => {
                let view = self.store.view();
                for id in expired_nodes {
                    match view.nodes().contains_key(id) {
                        true => tracing::info!(node.id = %id, "node is down"),
                        false => self.sessions.remove_node_session(id),
                    }
                }
            }
            // No quorum now; the next leader restarts the timeouts.
            Err(error) => {
                tracing::warn!(
                    error = skep_cluster_model::error::format_error_chain(&error),
                    "cannot mark nodes that missed their heartbeats as down"
                );
                self.sessions.await_node_registration(expired_nodes.iter(), self.heartbeat_period());
            }
        }
    }

    /// Records that a node in session is alive, with its network and disk reports. Failing to store the reports is
    /// tolerated: a full disk must not end a session that tasks may depend on.
    async fn record_heartbeat(
        &self,
        id: &NodeId,
        network_report: Option<NetworkReport>,
        (condition, message): (NodeCondition, String),
    ) -> Result<(), Status> {
        let view = self.store.view();
        let Some(node) = view.nodes().get(id) else { return Ok(()) };
        let is_not_ready = node.status.state != NodeState::Ready;
        let network_report = network_report.filter(fits_size_limit);
        let changed_report = network_report.filter(|report| !node.has_same_network_report(report));
        // The text of a disk error is not updated, because each change is a write to the Raft log.
        let is_stored = match (node.condition(), condition) {
            (NodeCondition::Restarting, NodeCondition::Normal) => true,
            (NodeCondition::NetworkError, _) => node.status.message == message,
            (stored_condition, _) => stored_condition == condition,
        };
        if !is_not_ready && changed_report.is_none() && is_stored {
            return Ok(());
        }
        let now_ns = self.env.clock.now_ns();
        let node_update = self.nodes.update_nodes(vec![id.clone()], move |node| {
            // A heartbeat must set the node to `Ready`, because a new leader may have marked it `Unknown` after it registered. Registering
            // a node that is still `Ready` writes nothing, so it does not cancel that pending change.
            set_node_state(node, NodeState::Ready, condition, &message, now_ns);
            if changed_report.is_some() {
                node.network_report.clone_from(&changed_report);
            }
        });
        match node_update.await {
            Err(error) if is_not_ready => Err(Status::unavailable(error.to_string())),
            Err(error) => {
                tracing::debug!(node.id = %id, error = skep_cluster_model::error::format_error_chain(&error), "a network report is not stored");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// The heartbeat period to assume while an agent restarts, so that a short one does not outrun the service manager.
    fn restart_period(&self) -> Duration {
        self.heartbeat_period().max(self.timing.agent_restart_timeout() / sessions::MISSED_HEARTBEATS_MAX)
    }

    /// Marks a node as down, which replaces its tasks, and returns once no other node sends them traffic.
    async fn record_host_shutdown(&self, id: &NodeId) -> Result<(), Status> {
        let view = self.store.view();
        if view.nodes().values().all(|node| node.id == *id || node.is_down()) {
            return Ok(());
        }
        self.sessions.remove_node_session(id);
        let now_ns = self.env.clock.now_ns();
        let mark_down = self.nodes.update_nodes(vec![id.clone()], move |node| {
            set_node_state(node, NodeState::Down, NodeCondition::Normal, "the host has shut down", now_ns);
        });
        mark_down.await.map_err(|error| Status::unavailable(error.to_string()))?;
        tracing::info!(node.id = %id, "node shuts down");
        let tasks = view.tasks_of_node(id).filter(|task| task.is_on_its_node());
        futures::future::join_all(tasks.map(|task| self.wait_for_task_drained(task))).await;
        Ok(())
    }

    /// Records that a manager's agent is restarting, if another manager may become leader meanwhile. The agent does not
    /// wait for this.
    async fn record_agent_restart(&self, id: &NodeId) {
        let view = self.store.view();
        let is_other_manager = |node: &Arc<Node>| node.id != *id && node.manager_status.is_some();
        let is_manager = view.nodes().get(id).is_some_and(|node| node.manager_status.is_some());
        if !is_manager || !view.nodes().values().any(is_other_manager) {
            return;
        }
        let record_restart = self.nodes.update_nodes(vec![id.clone()], |node| {
            node.set_condition(NodeCondition::Restarting, Node::RESTARTING_MESSAGE)
        });
        if let Err(error) = record_restart.await {
            tracing::debug!(node.id = %id, error = skep_cluster_model::error::format_error_chain(&error), "cannot record the agent restart; a new \
                         leader will not wait for the node");
        }
    }

    async fn commit_task_status_reports(&self) {
        let (clock, mut debouncer) = (&self.env.clock, Debouncer::default());
        loop {
            self.reports.arrived.notified().await;
            let delay = debouncer.delay_for_reports(&self.store.view(), clock.instant());
            clock.sleep(delay).await;
            self.reports.commit_pending_reports(self.store.as_ref(), self.env.clock.as_ref()).await;
        }
    }

    /// Selects the node's reports to commit, skipping tasks that have been removed.
    ///
    /// # Errors
    /// If one of the tasks is another node's.
    fn validate_task_status_reports(
        &self,
        node: &NodeId,
        updates: impl Iterator<Item = (TaskId, Option<TaskReport>)>,
    ) -> Result<Vec<(TaskId, TaskReport)>, Status> {
        let view = self.store.view();
        let mut reports = Vec::new();
        for (id, status) in updates {
            let state = status.as_ref().map(|report| report.status.state);
            tracing::debug_span!("task", task.id = %id)
                .in_scope(|| tracing::debug!(node.id = %node, ?state, "its node reports"));
            match view.tasks().get(&id) {
                Some(task) if task.node_id != *node => return Err(self.reject_foreign_task(node, id.as_str())),
                Some(_) => reports.extend(status.map(|status| (id, status))),
                None => {}
            }
        }
        Ok(reports)
    }

    /// The error for a node that reports on another node's task. Also logged, since the node may be compromised.
    fn reject_foreign_task(&self, node: &NodeId, task: &str) -> Status {
        let reason = format!("task {task} is not assigned to node {node}");
        if let Some(suppressed_count) = self.log_throttle.should_log(None, node.as_str()) {
            tracing::warn!(node.id = %node, reason, unsaid = suppressed_count, "rejected a status report for another node's task");
        }
        Status::permission_denied(reason)
    }
}

/// Whether a protobuf message reported by a node is at most `SPEC_BYTES_MAX` bytes. The size is limited because every manager stores the
/// message, and writes it again with each update of the node object.
fn fits_size_limit(message: &impl Message) -> bool {
    message.encoded_len() as u64 <= SPEC_BYTES_MAX
}

/// Strips an oversized task status report but keeps its task state. If the report were rejected, the node would resend it, which would
/// block its other reports.
fn truncate_oversized_task_status(report: api::TaskStatus) -> TaskStatus {
    if fits_size_limit(&report) {
        return report.into();
    }
    let err = format!("the status reported by its node exceeds {SPEC_BYTES_MAX} bytes");
    TaskStatus { message: String::new(), err, container: None, port_status: None, ..TaskStatus::from(report) }
}

fn authenticated_caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| Status::unauthenticated("a client certificate issued by this swarm is required"))
}

/// The liveness of the calling node's connection. It is unknown if another manager relays the call.
fn direct_connection_liveness<T>(request: &Request<T>, caller: &Caller) -> ConnectionLiveness {
    let peer = request.extensions().get::<Peer>();
    let direct_peer = peer.filter(|peer| peer.caller.as_ref().is_some_and(|it| it.node_id == caller.node_id));
    direct_peer.map(|peer| peer.line.clone()).unwrap_or_default()
}

/// Replaces unprintable characters in a node's host name. The kernel allows any bytes there, and Docker's clients print them unescaped. The
/// node is not refused, because that would stop its tasks.
fn printable_hostname(reported_hostname: &str) -> String {
    const DNS_NAME_MAX: usize = 253;
    let to_printable = |c: char| if c == ' ' || c.is_ascii_graphic() || c.is_alphanumeric() { c } else { '?' };
    reported_hostname.chars().take(DNS_NAME_MAX).map(to_printable).collect()
}

type MessageStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl api::dispatcher_server::Dispatcher for Dispatcher {
    type SessionStream = MessageStream<SessionMessage>;
    type AssignmentsStream = MessageStream<SplicedAssignments>;

    async fn session(&self, request: Request<SessionRequest>) -> Result<Response<Self::SessionStream>, Status> {
        let caller = authenticated_caller(&request)?;
        let connection_liveness = direct_connection_liveness(&request, &caller);
        let mut request = request.into_inner();
        if !fits_size_limit(&request) {
            let error_text =
                format!("a node's description may have {SPEC_BYTES_MAX} bytes at most: give it fewer labels");
            return Err(Status::invalid_argument(error_text));
        }
        if let Some(description) = &mut request.description {
            description.hostname = printable_hostname(&description.hostname);
        }
        if !request.data_path_addr.is_empty() && !is_usable_data_path_address(&request.data_path_addr) {
            let addr = &request.data_path_addr;
            return Err(Status::invalid_argument(format!("data path address {addr:?} is not a node's IPv4 address")));
        }
        let store = self.shared.store.as_ref();
        if !store.view().nodes().contains_key(&caller.node_id) {
            return Err(Status::not_found(skep_cluster_model::error::node_removed_message(&caller.node_id)));
        }
        let description =
            request.description.clone().or_else(|| store.view().node(&caller.node_id)?.description.clone());
        if let Some(description) = description.filter(|description| version::is_too_old(description.level)) {
            return Err(version::refusal(&format!("node {} runs", description.hostname)).into());
        }
        self.shared.reject_duplicate_node(&caller).await?;
        let cluster_version = store.view().cluster().map_or(0, |cluster| cluster.meta.version);
        self.shared.sessions.reset_rate_limit_on_change(&caller.node_id, cluster_version);
        if let Some(conflicting_node) =
            self.shared.find_node_with_same_address(&request.data_path_addr, &caller.node_id)
        {
            return Err(Status::already_exists(format!(
                "address {} is already used by node {} ({}), and packets for one of the two would reach the other: \
                 join with another --data-path-addr",
                request.data_path_addr,
                conflicting_node.hostname(),
                conflicting_node.id
            )));
        }
        let progress = ApplyProgress::default();
        let (heartbeat_period, schema_level) = (self.shared.heartbeat_period(), store.level());
        let session = self.shared.sessions.register_node_session(
            &caller.node_id,
            &self.shared.stop,
            heartbeat_period,
            progress,
            schema_level,
            connection_liveness.clone(),
        )?;
        let now_ns = self.shared.env.clock.now_ns();
        let addr = caller.addr;
        self.shared.sessions.set_source_address(&caller.node_id, addr.map(|addr| addr.ip().to_canonical()));
        let view = store.view();
        let registration = self.shared.nodes.update_nodes(vec![caller.node_id.clone()], move |node| {
            let is_first_registration = node.description.is_none();
            let (condition, message) = reported_condition(request.condition, &request.unready_reason);
            set_node_state(node, NodeState::Ready, condition, &message, now_ns);
            if let Some(addr) = addr {
                node.status.addr = node.display_address(addr.ip().to_canonical()).to_string();
            }
            if request.description.is_some() {
                node.description.clone_from(&request.description);
            }
            if request.authority.is_some() {
                node.authority.clone_from(&request.authority);
            }
            if !request.data_path_addr.is_empty() {
                node.data_path_addr.clone_from(&request.data_path_addr);
            }
            // A machine that joins again keeps its labels.
            let previous_nodes = is_first_registration
                .then(|| view.previous_node_entries(&node.id, node.hostname(), &node.status.addr))
                .into_iter()
                .flatten();
            let labels =
                previous_nodes.max_by_key(|it| it.meta.created_at_ns).map(|it| it.spec.annotations.labels.clone());
            for (name, value) in labels.unwrap_or_default() {
                node.spec.annotations.labels.entry(name).or_insert(value);
            }
        });
        registration.await.map_err(|error| Status::unavailable(error.to_string()))?;
        tracing::info!(node.id = %caller.node_id, session.id, "node registered");
        let version = store.view().version();
        let (sender, receiver) = mpsc::channel(STREAM_DEPTH);
        let span = session.span(&caller.node_id);
        let dispatcher_state = self.shared.clone();
        let send_messages = async move {
            feeds::stream_session_messages(&dispatcher_state, &caller.node_id, &session, version, sender).await;
            if !session.ended.is_cancelled() {
                let timeout = dispatcher_state.timing.node_reconnect_timeout();
                dispatcher_state.sessions.mark_disconnected(&caller.node_id, &session.id, timeout);
                // The leader does not see the connection of a node whose session another manager relays.
                if !dispatcher_state.sessions.is_node_alive(&caller.node_id)
                    && (connection_liveness.is_closed_by_peer() || dispatcher_state.is_host_up(&caller.node_id).await)
                {
                    dispatcher_state.sessions.await_agent_restart(&caller.node_id, dispatcher_state.restart_period());
                }
            }
        };
        self.shared.streams.spawn(send_messages.instrument(span));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn heartbeat(&self, request: Request<HeartbeatRequest>) -> Result<Response<HeartbeatResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let heartbeat_period = self.shared.heartbeat_period();
        let HeartbeatRequest {
            session_id,
            returns: is_restarting,
            network_report,
            usage: resource_usage,
            busy_quarters,
            unready_reason: disk_error,
            restart_pending,
            health: node_health,
            condition,
            findings,
            shuts_down,
        } = request.into_inner();
        let session = self.shared.sessions.record_node_heartbeat(
            &caller.node_id,
            &session_id,
            is_restarting,
            if is_restarting { self.shared.restart_period() } else { heartbeat_period },
        )?;
        if shuts_down {
            self.shared.record_host_shutdown(&caller.node_id).await?;
            return Ok(Response::new(HeartbeatResponse::default()));
        }
        let store = self.shared.store.as_ref();
        if store.level() > session.level && !is_restarting {
            // Make the node register again, because the store can now hold the parts of its description that the previous level lacks.
            return Err(Status::failed_precondition(
                "all managers have been upgraded since this node registered: register again",
            ));
        }
        let view = store.view();
        self.shared.usages.record(&view, &caller.node_id, resource_usage);
        self.shared.loads.record(&view, &caller.node_id, busy_quarters);
        if !is_restarting {
            self.shared.node_reports.record(&caller.node_id, node_health, findings, self.shared.env.clock.now_ns());
        }
        let measured_tasks = usage::autoscaled_task_ids(&view, &caller.node_id);
        let condition = match restart_pending && disk_error.is_empty() {
            true => (NodeCondition::RestartPending, NODE_RESTART_PENDING.to_owned()),
            false => reported_condition(condition, &disk_error),
        };
        self.shared.record_heartbeat(&caller.node_id, network_report, condition).await?;
        if is_restarting {
            self.shared.record_agent_restart(&caller.node_id).await;
        }
        // Add jitter, or all nodes would send heartbeats at once after a leader change.
        let next_period = heartbeat_period.mul_f64(self.shared.env.random.within(0.9..1.1));
        Ok(Response::new(HeartbeatResponse { period_ns: nanoseconds(next_period), measured_tasks }))
    }

    async fn assignments(
        &self,
        request: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        let caller = authenticated_caller(&request)?;
        let session = self.shared.sessions.get(&caller.node_id, &request.get_ref().session_id)?;
        let (sender, receiver) = mpsc::channel(STREAM_DEPTH);
        let span = session.span(&caller.node_id);
        let version = self.shared.store.view().version();
        let send_task = feeds::send_assignments(self.shared.clone(), caller.node_id, session, version, sender);
        self.shared.streams.spawn(send_task.instrument(span));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn update_task_status(
        &self,
        request: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let request = request.into_inner();
        self.shared.sessions.get(&caller.node_id, &request.session_id)?;
        let updates = request.updates.into_iter().map(|update| {
            let status = update.status.map(truncate_oversized_task_status);
            let cause = status::parse_cause(&update.reason, update.volume);
            let (blob_versions, applied_limits) = (update.blob_versions, update.applied_limits);
            (
                TaskId::from(update.task_id),
                status.map(|status| TaskReport { status, cause, blob_versions, applied_limits }),
            )
        });
        let reports = self.shared.validate_task_status_reports(&caller.node_id, updates)?;
        if !reports.is_empty() {
            let commit_receiver = self.shared.reports.enqueue_reports(reports);
            let not_leader_error = || Status::unavailable("this manager lost leadership");
            tokio::select! {
                () = self.shared.stop.cancelled() => return Err(not_leader_error()),
                outcome = commit_receiver => outcome.map_err(|_| not_leader_error())??,
            }
        }
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn applied(&self, request: Request<AppliedRequest>) -> Result<Response<AppliedResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let AppliedRequest { session_id, set: assignment_set } = request.into_inner();
        let session = self.shared.sessions.get(&caller.node_id, &session_id)?;
        let number = assignment_set.parse().map_err(|_| {
            Status::invalid_argument(format!(
                "the node acknowledged its task assignments with a non-numeric sequence number: {assignment_set:?}"
            ))
        })?;
        session.progress.send_modify(|progress| progress.record_applied(number));
        Ok(Response::new(AppliedResponse {}))
    }

    async fn drained(&self, request: Request<DrainedRequest>) -> Result<Response<DrainedResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let DrainedRequest { session_id, task_id } = request.into_inner();
        self.shared.sessions.get(&caller.node_id, &session_id)?;
        let is_drain_unconfirmed = match self.shared.store.view().tasks().get(task_id.as_str()) {
            Some(task) if task.node_id != caller.node_id => {
                return Err(self.shared.reject_foreign_task(&caller.node_id, &task_id));
            }
            Some(task) => self.shared.wait_for_task_drained(task).await,
            None => false,
        };
        Ok(Response::new(DrainedResponse { unsure: is_drain_unconfirmed }))
    }

    async fn tell_usage(&self, request: Request<TellUsageRequest>) -> Result<Response<TellUsageResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let TellUsageRequest { session_id, usage } = request.into_inner();
        self.shared.sessions.get(&caller.node_id, &session_id)?;
        self.shared.usage_hub.store_node_report(&self.shared.store.view(), &caller.node_id, usage);
        Ok(Response::new(TellUsageResponse {}))
    }

    async fn sign_off(&self, request: Request<SignOffRequest>) -> Result<Response<SignOffResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        self.shared.sessions.remove_node_session(&caller.node_id);
        let now_ns = self.shared.env.clock.now_ns();
        let node_update = self.shared.nodes.update_nodes(vec![caller.node_id.clone()], move |node| {
            set_node_state(node, NodeState::Down, NodeCondition::Left, Node::LEFT_MESSAGE, now_ns);
        });
        node_update.await.map_err(|error| Status::unavailable(error.to_string()))?;
        tracing::info!(node.id = %caller.node_id, "node left");
        Ok(Response::new(SignOffResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::Task;
    use skep_cluster_store::create;
    use skep_cluster_store::testing::MemoryStore;

    use super::*;

    #[test]
    fn heartbeat_period_scales_with_the_timing_factor() {
        let (store, stop) = (Arc::new(MemoryStore::new()), CancellationToken::new());
        let dispatcher = Dispatcher::new(store, Timing::scaled(4.0), AgentEnv::system(), stop);
        assert_eq!(dispatcher.shared.heartbeat_period(), HEARTBEAT_DEFAULT * 4);
    }

    #[tokio::test]
    async fn wait_for_task_drained_returns_unconfirmed_when_dispatcher_stops() {
        let (store, stop) = (Arc::new(MemoryStore::new()), CancellationToken::new());
        let task = Arc::new(Task { id: "t".into(), ..Task::default() });
        store.propose(vec![create(Task::clone(&task))]).await.unwrap();
        let shared = Dispatcher::new(store, Timing::default(), AgentEnv::system(), stop.clone()).shared;
        let mut unconfirmed = Box::pin(shared.wait_for_task_drained(&task));
        assert!(futures::poll!(&mut unconfirmed).is_pending());
        stop.cancel();
        assert_eq!(futures::poll!(&mut unconfirmed), std::task::Poll::Ready(true));
    }

    #[tokio::test]
    async fn status_report_for_another_nodes_task_is_rejected_and_logged() {
        let (store, stop) = (Arc::new(MemoryStore::new()), CancellationToken::new());
        let task = Task { id: "t".into(), node_id: "other".into(), ..Task::default() };
        store.propose(vec![create(task)]).await.unwrap();
        let shared = Dispatcher::new(store, Timing::default(), AgentEnv::system(), stop).shared;
        let refused = shared.validate_task_status_reports(&"n".into(), [("t".into(), None)].into_iter()).unwrap_err();
        assert_eq!(refused.message(), "task t is not assigned to node n");
        assert_eq!(shared.log_throttle.should_log(None, "n"), None, "it was told");
    }

    #[test]
    fn oversized_task_status_is_truncated_but_keeps_its_state() {
        let failed =
            |err: String| TaskStatus { state: skep_cluster_model::TaskState::Failed, err, ..TaskStatus::default() };
        assert_eq!(truncate_oversized_task_status(failed("why".into()).into()), failed("why".into()));
        let truncated = truncate_oversized_task_status(failed("x".repeat(1 << 20)).into());
        assert_eq!(truncated, failed("the status reported by its node exceeds 524288 bytes".into()));
    }
}
