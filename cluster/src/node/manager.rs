//! The manager role: runs Raft, the TCP listener and, while it is the leader, all reconcilers. They start when it wins
//! the leadership and stop when it loses it. If one of them ends earlier, the term ends with it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use skep_cluster_api::alert_control_server::AlertControlServer;
use skep_cluster_api::backup_control_server::BackupControlServer;
use skep_cluster_api::ca_server::CaServer;
use skep_cluster_api::control_server::ControlServer;
use skep_cluster_api::dispatcher_server::DispatcherServer;
use skep_cluster_api::images_server::ImagesServer;
use skep_cluster_api::log_broker_server::LogBrokerServer;
use skep_cluster_api::raft_membership_client::RaftMembershipClient;
use skep_cluster_api::raft_membership_server::RaftMembershipServer;
use skep_cluster_api::release_control_server::ReleaseControlServer;
use skep_cluster_api::route_keys_server::RouteKeysServer;
use skep_cluster_api::route_settings_server::RouteSettingsServer;
use skep_cluster_api::routes_server::RoutesServer;
use skep_cluster_api::traefik_import_server::TraefikImportServer;
use skep_cluster_api::volume_control_server::VolumeControlServer;
use skep_cluster_api::{JoinRaftRequest, StoreTransaction, object, store_action};
use skep_cluster_manager::ca::{CaService, ExternalCaClient};
use skep_cluster_manager::control::ControlService;
use skep_cluster_manager::dispatcher::{Dispatcher, UnreachabilityCheck};
use skep_cluster_manager::images::Broker;
use skep_cluster_manager::logs::LogBroker;
use skep_cluster_manager::routes::certificates::KeyRotation;
use skep_cluster_manager::scheduler::{HintSource, PlacementHints};
use skep_cluster_manager::status::problems::Monitor;
use skep_cluster_manager::volumes::driver::Driver;
use skep_cluster_manager::volumes::inventory::SharedInventory;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{ManagerStatus, NodeId};
use skep_cluster_store::Store;
use skep_cluster_store::raft::{
    FileSystem, Leadership, Member, MembershipService, Node, RaftNode, RaftSettings, ReachabilityMonitor,
};
use skep_cluster_transport::client::REQUEST_BYTES_MAX;
use skep_cluster_transport::{self as transport, ConnectionKind, Managers, Peers, Tls};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::leader_proxy::LeaderProxy;
use super::node_link::{GrpcStepTransport, NodeDialer};
use super::state::{NodeFiles, State};
use super::task_group::TaskGroup;
use super::{NodeError, bootstrap, lock, roles};

/// How long `info` and `/health` keep reporting that this manager's leader-only tasks failed. The value is in milliseconds, before `Timing`
/// applies its scale factor.
const TERM_FAILURE_REPORT_MS: u64 = 30_000;
/// The delay before restarting the leader-only tasks after they fail. The value is in milliseconds, before `Timing` applies its scale
/// factor.
const TERM_RESTART_DELAY_MS: u64 = 1000;

/// Why and when this manager's leader tasks failed while it was still the Raft leader.
struct TermFailure {
    reason: String,
    time: Instant,
}

/// A manager's dependencies and settings.
#[derive(Clone)]
pub(super) struct ManagerDeps {
    pub files: NodeFiles,
    pub state: State,
    pub tls: Arc<Tls>,
    pub peers: Arc<Peers>,
    pub managers: Arc<Managers>,
    /// The client for external certificate authorities.
    pub outside: ExternalCaClient,
    pub timing: Timing,
    pub env: AgentEnv,
    /// The file system that holds the Raft files.
    pub disk: Arc<dyn FileSystem>,
    /// Log entries between snapshots, until the swarm's setting is known.
    pub snapshot_interval: u64,
    /// Requests a certificate whose key was never stored in plaintext.
    pub fresh_certificate: Arc<Notify>,
}

/// A running manager.
pub(super) struct Manager {
    raft: Arc<RaftNode>,
    gate: LeaderProxy,
    stop: CancellationToken,
    tasks: TaskGroup,
    term_failure: watch::Receiver<Option<TermFailure>>,
    problems: watch::Receiver<Option<Monitor>>,
    parts: ManagerDeps,
    membership: watch::Sender<Membership>,
    unannounced: watch::Receiver<String>,
}

/// Whether this manager takes part in raft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Membership {
    /// The manager is still being added to the Raft cluster.
    Joining(String),
    /// The manager is a voter.
    Member,
    /// The manager's Raft ID was removed while it was down: it must rejoin as a new member.
    Removed,
}

impl Manager {
    /// Starts Raft, and acts as leader whenever elected.
    ///
    /// # Errors
    /// If the manager's files cannot be used, or raft does not start.
    pub(super) async fn start(deps: ManagerDeps) -> Result<Arc<Self>, NodeError> {
        let disk_key = deps.files.disk_key();
        let bootstrap_transaction = bootstrap::load_bootstrap_transaction(&deps.files.bootstrap_path(), &disk_key)?;
        let raft = RaftNode::start(RaftSettings {
            dir: deps.files.raft_dir(),
            files: deps.disk.clone(),
            key: disk_key,
            node_id: deps.state.node_id.clone(),
            addr: deps.state.advertise_addr.clone(),
            peers: deps.peers.clone(),
            timing: deps.timing,
            env: deps.env.clone(),
            snapshot_interval: deps.snapshot_interval,
        })
        .await?;
        // Do not reset the autolock version while an old Raft log exists, because its snapshot may predate autolock.
        if bootstrap_transaction.is_none()
            && raft.started_with_empty_log()
            && deps.files.keys().autolock_version() != 0
            && let Err(error) = deps.files.keys().reset_lock_version()
        {
            raft.shutdown().await;
            return Err(error);
        }
        let stop_token = CancellationToken::new();
        let tasks = TaskGroup::new(stop_token.clone());
        let (leading_sender, leading_receiver) = watch::channel(None);
        let ca = CaService::new(raft.clone(), deps.env.clone(), deps.files.read_root_ca_pem()?);
        let ca = ca.with_external_ca(deps.outside.clone());
        let local_routes = Routes::new(CaServer::new(ca))
            .add_service(raft.grpc_service().into_server())
            .add_service(RaftMembershipServer::new(MembershipService::new(raft.clone())));
        let leader_proxy = LeaderProxy::new(raft.clone(), &deps, local_routes.prepare(), leading_receiver);
        let is_bootstrapping = bootstrap_transaction.is_some();
        if is_bootstrapping {
            raft.initialize_single_member_cluster().await?;
        }
        let membership = watch::Sender::new(Membership::Joining(String::new()));
        let has_state = is_bootstrapping || !raft.started_with_empty_log();
        let (address_error_sender, address_error_receiver) = watch::channel(String::new());
        let (term_failure_sender, term_failure) = watch::channel(None);
        let (monitor_sender, monitor_receiver) = watch::channel(None);
        tasks.spawn_finite(
            "raft membership task",
            join_raft(
                raft.clone(),
                deps.clone(),
                has_state,
                membership.clone(),
                address_error_sender,
                stop_token.clone(),
            ),
        );
        tasks.spawn(
            "autolock task",
            lock::run_autolock_sync(raft.clone(), deps.clone(), membership.subscribe(), stop_token.clone()),
        );
        tasks.spawn(
            "leadership loop",
            run_leadership_loop(
                raft.clone(),
                deps.clone(),
                bootstrap_transaction,
                leading_sender,
                term_failure_sender,
                monitor_sender,
                stop_token.clone(),
            ),
        );
        Ok(Arc::new(Self {
            raft,
            gate: leader_proxy,
            stop: stop_token,
            tasks,
            term_failure,
            problems: monitor_receiver,
            parts: deps,
            membership,
            unannounced: address_error_receiver,
        }))
    }

    /// Serves the manager's TCP port.
    pub(super) fn serve_manager_port(&self, listener: TcpListener) {
        let (manager_deps, leader_proxy, stop_token) = (self.parts.clone(), self.gate.clone(), self.stop.child_token());
        self.tasks.spawn("server on the manager's port", async move {
            let clock = manager_deps.env.clock;
            if let Err(error) = transport::serve_grpc_over_tls(
                listener,
                manager_deps.tls,
                manager_deps.timing,
                clock,
                leader_proxy,
                stop_token,
            )
            .await
            {
                tracing::error!(
                    error = %skep_cluster_model::error::format_error_chain(&error),
                    "the gRPC server on the manager's port stopped"
                );
            }
        });
    }

    /// The raft member, which is also the store.
    pub(super) fn raft(&self) -> &Arc<RaftNode> {
        &self.raft
    }

    /// The monitor of the swarm's problems, while this manager leads.
    pub(super) fn problems(&self) -> Option<Monitor> {
        self.problems.borrow().clone()
    }

    /// The service that receives this manager's gRPC requests.
    pub(super) fn leader_proxy(&self) -> LeaderProxy {
        self.gate.clone()
    }

    /// Watches this manager's Raft membership status.
    pub(super) fn watch_raft_membership(&self) -> watch::Receiver<Membership> {
        self.membership.subscribe()
    }

    /// Why the other managers reject this manager's new address, for example on a cloned host. Empty if they accept it.
    pub(super) fn address_error(&self) -> String {
        self.unannounced.borrow().clone()
    }

    /// Repeats the Raft join request if `recorded_status`, the leader's record of this node, does not contain the local Raft ID. The local
    /// Raft files may be left over from before the node was demoted and promoted again.
    pub(super) async fn verify_raft_membership(&self, recorded_status: Option<&ManagerStatus>) {
        let needs_verification = recorded_status.is_none_or(|status| status.raft_id != self.raft.id());
        if !needs_verification || *self.membership.borrow() != Membership::Member {
            return;
        }
        let join_request = request_raft_join(&self.raft, &self.parts);
        let join_result = self.parts.env.clock.timeout(self.parts.timing.request_timeout(), join_request).await;
        let is_leader = self.raft.leadership().borrow().leading;
        if join_result.is_ok_and(|response| response.is_err_and(|status| must_rejoin_raft(&status, is_leader))) {
            self.membership.send_replace(Membership::Removed);
        }
    }

    /// Why this manager must be restarted.
    pub(super) fn failure(&self) -> Option<String> {
        self.raft.failure().map(|reason| format!("raft has stopped: {reason}")).or_else(|| self.tasks.failure())
    }

    /// Why this manager has recently ended its term as leader.
    pub(super) fn term_error(&self) -> Option<String> {
        let failure = self.term_failure.borrow();
        let TermFailure { reason, time } = failure.as_ref()?;
        let error_age = self.parts.env.clock.instant().saturating_duration_since(*time);
        (error_age < self.parts.timing.scaled_millis(TERM_FAILURE_REPORT_MS))
            .then(|| format!("this manager ended its term as leader because {reason}; see the agent's log"))
    }

    /// Stops all of the manager's tasks and waits for them to end.
    pub(super) async fn stop(&self) {
        self.tasks.stop().await;
        self.raft.shutdown().await;
    }
}

/// Keeps asking to join the Raft cluster until this member is a voter. A former member first waits for the other managers to confirm its
/// membership.
async fn join_raft(
    raft: Arc<RaftNode>,
    deps: ManagerDeps,
    has_raft_state: bool,
    membership: watch::Sender<Membership>,
    error_sender: watch::Sender<String>,
    stop_token: CancellationToken,
) {
    let is_voter = || raft.members().iter().any(|member| member.raft_id == raft.id() && member.voter);
    let grace_period = if has_raft_state { deps.timing.request_timeout() } else { Duration::ZERO };
    let clock = deps.env.clock.clone();
    let started_at = clock.instant();
    loop {
        if is_voter() {
            membership.send_replace(Membership::Member);
            announce_address(&raft, &deps, &error_sender, &stop_token).await;
            error_sender.send_replace(String::new());
            return report_storage_errors(&raft, &deps, &stop_token).await;
        }
        let in_grace_period = clock.instant().saturating_duration_since(started_at) < grace_period;
        if !in_grace_period && let Err(status) = request_raft_join(&raft, &deps).await {
            if is_member_removed_error(&status) {
                membership.send_replace(Membership::Removed);
                return;
            }
            let reason = transport::describe_status(&status);
            tracing::warn!(reason, "not yet a member of raft");
            membership.send_replace(Membership::Joining(reason));
            deps.managers.fail_over();
        }
        let pause_ms = if in_grace_period || is_voter() { 20 } else { 500 };
        // Cancel safe: both arms only wait.
        tokio::select! {
            () = stop_token.cancelled() => return,
            () = clock.sleep(deps.timing.scaled_millis(pause_ms)) => {}
        }
    }
}

/// Announces this Raft member's address to the other managers, if it changed while the member was down.
async fn announce_address(
    raft: &Arc<RaftNode>,
    deps: &ManagerDeps,
    error_sender: &watch::Sender<String>,
    stop_token: &CancellationToken,
) {
    let addr = &deps.state.advertise_addr;
    let is_address_known = || raft.members().iter().any(|member| member.raft_id == raft.id() && member.addr == *addr);
    while !is_address_known() {
        let announce_result = if raft.leadership().borrow().leading {
            let node = Node { node_id: deps.state.node_id.clone(), addr: addr.clone() };
            raft.add_member(raft.id(), node).await.map_err(|error| error.to_string())
        } else {
            request_raft_join(raft, deps).await.map_err(|status| transport::describe_status(&status))
        };
        match announce_result {
            Ok(()) => tracing::info!(addr, "announced this manager's new address"),
            Err(reason) => {
                tracing::warn!(addr, reason, "cannot announce this manager's new address yet");
                error_sender.send_replace(format!(
                    "the other managers have not accepted this manager's address {addr}: \
                         {reason}"
                ));
                deps.managers.fail_over();
            }
        }
        // Cancel safe: both arms only wait.
        tokio::select! {
            () = stop_token.cancelled() => return,
            () = deps.env.clock.sleep(deps.timing.scaled_millis(500)) => {}
        }
    }
}

/// Reports to the leader why this manager cannot write, and when it can again.
async fn report_storage_errors(raft: &RaftNode, deps: &ManagerDeps, stop_token: &CancellationToken) {
    loop {
        let current_error = raft.storage_error().unwrap_or_default();
        let recorded_status =
            raft.view().nodes().get(deps.state.node_id.as_str()).and_then(|node| node.manager_status.clone());
        // A leader does not record its own storage error, because it may be unable to write. It reports the error when queried.
        let should_report = recorded_status.is_some_and(|recorded_status| recorded_status.trouble != current_error)
            && !raft.leadership().borrow().leading;
        if should_report && let Err(status) = request_raft_join(raft, deps).await {
            tracing::debug!(
                reason = transport::describe_status(&status),
                "cannot report this manager's storage error to the leader"
            );
        }
        // Cancel safe: both arms only wait.
        tokio::select! {
            () = stop_token.cancelled() => return,
            () = deps.env.clock.sleep(deps.timing.scaled_millis(2000)) => {}
        }
    }
}

fn is_member_removed_error(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Aborted
}

/// Returns true if `join_error` says that this manager was removed from the Raft cluster and must join again. It is always false on a
/// leader. A leader gets that error only because it has formed a new cluster, and the managers of the old cluster reject it.
fn must_rejoin_raft(join_error: &tonic::Status, is_leader: bool) -> bool {
    !is_leader && is_member_removed_error(join_error)
}

async fn request_raft_join(raft: &RaftNode, deps: &ManagerDeps) -> Result<(), tonic::Status> {
    let channel = deps
        .managers
        .current_manager_channel(ConnectionKind::Calls)
        .await
        .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let mut request = tonic::Request::new(JoinRaftRequest {
        raft_id: raft.id(),
        addr: deps.state.advertise_addr.clone(),
        trouble: raft.storage_error().unwrap_or_default(),
        level: LEVEL,
    });
    request.set_timeout(deps.timing.manager_catch_up_timeout());
    let response = RaftMembershipClient::new(channel).join_raft(request).await?.into_inner();
    let members = response.members.into_iter();
    deps.managers
        .set_managers(members.map(|m| skep_cluster_api::ManagerPeer { node_id: m.node_id, addr: m.addr }).collect());
    Ok(())
}

async fn run_leadership_loop(
    raft: Arc<RaftNode>,
    deps: ManagerDeps,
    mut bootstrap_transaction: Option<StoreTransaction>,
    routes: watch::Sender<Option<Routes>>,
    failures: watch::Sender<Option<TermFailure>>,
    monitors: watch::Sender<Option<Monitor>>,
    stop_token: CancellationToken,
) {
    let mut leadership = raft.leadership();
    let reachability_monitor = Arc::new(ReachabilityMonitor::new(raft.clone()));
    loop {
        let mut previous_leader = None;
        let has_won = |current_leadership: &Leadership| {
            if !current_leadership.leading && current_leadership.leader.is_some() {
                previous_leader.clone_from(&current_leadership.leader);
            }
            current_leadership.leading
        };
        // Cancel safe: both arms only wait. A stopped manager stays leader until Raft stops.
        tokio::select! {
            biased;
            () = stop_token.cancelled() => return,
            won = leadership.wait_for(has_won) => if won.is_err() { return },
        }
        if let Err(error) = prepare_leadership(&raft, &deps, &mut bootstrap_transaction).await {
            tracing::warn!(
                error = skep_cluster_model::error::format_error_chain(error.as_ref()),
                "won the leader election, but cannot act as leader yet"
            );
            deps.env.clock.sleep(deps.timing.scaled_millis(200)).await;
            continue;
        }
        tracing::info!("this manager leads");
        let term_token = stop_token.child_token();
        let tasks = TaskGroup::new(term_token.clone());
        routes.send_replace(Some(start_reconcilers(
            &raft,
            &deps,
            &reachability_monitor,
            previous_leader,
            &monitors,
            &tasks,
            &term_token,
        )));
        // Cancel safe: all arms only wait.
        let leader_task_failure = tokio::select! {
            biased;
            () = stop_token.cancelled() => None,
            _ = leadership.wait_for(|current_leadership| !current_leadership.leading) => {
                tracing::info!("this manager lost leadership");
                None
            }
            reason = tasks.wait_for_failure() => Some(reason),
        };
        routes.send_replace(None);
        monitors.send_replace(None);
        if let Some(reason) = leader_task_failure.clone() {
            tracing::error!(reason, "this manager ends its term as leader");
            failures.send_replace(Some(TermFailure { reason, time: deps.env.clock.instant() }));
        }
        tasks.stop().await;
        if leader_task_failure.is_some() {
            stop_token.run_until_cancelled(step_down(&raft, &deps)).await;
        }
    }
}

/// Hands the leadership over after a failed term. If no other manager takes it, this one starts the next term.
async fn step_down(raft: &RaftNode, deps: &ManagerDeps) {
    if raft.is_leader()
        && raft.members().iter().any(|member| member.voter && member.raft_id != raft.id())
        && let Err(error) = raft.transfer_leadership().await
    {
        tracing::warn!(%error, "cannot hand the leadership to another manager");
    }
    deps.env.clock.sleep(deps.timing.scaled_millis(TERM_RESTART_DELAY_MS)).await;
}

/// Ensures that the new leader's view of the store is complete and contains the swarm's bootstrap objects.
///
/// An empty entry is committed first, which guarantees that all earlier Raft log entries have been applied. This is needed because openraft
/// lets a restarted single-node leader resume without an election, and treats its state as current before any of the log is applied.
async fn prepare_leadership(
    raft: &Arc<RaftNode>,
    deps: &ManagerDeps,
    bootstrap_transaction: &mut Option<StoreTransaction>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    raft.propose(Vec::new()).await?;
    if let Some(transaction) = bootstrap_transaction.clone() {
        for mut batch in bootstrap::uncommitted_transactions(&raft.view(), transaction) {
            batch.actions.iter_mut().for_each(|action| set_raft_id(action, &deps.state.node_id, raft.id()));
            raft.submit(batch).await?;
        }
        if let Err(error) = bootstrap::remove_bootstrap_file(&deps.files.bootstrap_path()) {
            tracing::warn!(
                error = skep_cluster_model::error::format_error_chain(&error),
                "the bootstrap objects are committed, but their file cannot be removed"
            );
        }
        *bootstrap_transaction = None;
    }
    raft.finish_joint_config().await?;
    Ok(raft.raise_schema_version().await?)
}

fn set_raft_id(action: &mut skep_cluster_api::StoreAction, node_id: &str, raft_id: u64) {
    if let Some(store_action::Action::Create(created_object)) = &mut action.action
        && let Some(object::Object::Node(node)) = &mut created_object.object
        && node.id == node_id
        && let Some(status) = &mut node.manager_status
    {
        status.raft_id = raft_id;
    }
}

/// Scheduling hints from node reports: which nodes have a task's image, and each node's load.
fn placement_hints(image_broker: &Broker, dispatcher: &Dispatcher) -> HintSource {
    let (image_broker, dispatcher) = (image_broker.clone(), dispatcher.clone());
    Arc::new(move |image| PlacementHints {
        nodes_with_image: image_broker.nodes_with_image(image),
        busy: dispatcher.node_cpu_loads(),
    })
}

fn port_reachability_check(reachability_monitor: Arc<ReachabilityMonitor>) -> UnreachabilityCheck {
    Box::new(move || {
        let reachability_monitor = reachability_monitor.clone();
        async move { reachability_monitor.check_leader_reachability().await }.boxed()
    })
}

/// The node of the previous leader, if its host has been silent for longer than a worker is given to reconnect.
async fn find_unreachable_previous_leader(
    raft: Arc<RaftNode>,
    deps: ManagerDeps,
    previous_leader: Option<Member>,
) -> Option<NodeId> {
    let previous_leader = previous_leader?;
    let reconnect_timeout = deps.timing.node_reconnect_timeout();
    let addr =
        skep_cluster_transport::parse_address(&previous_leader.addr, skep_cluster_transport::DEFAULT_PORT).ok()?;
    let probe = deps.env.clock.timeout(reconnect_timeout, deps.peers.is_host_up(addr));
    let (is_host_up, ()) = tokio::join!(probe, deps.env.clock.sleep(reconnect_timeout));
    // A demoted manager is no longer contacted, so its silence proves nothing.
    let is_member = raft.members().iter().any(|member| member.raft_id == previous_leader.raft_id);
    // Count only contact with the previous leader during the timeout that has just elapsed. A response from before this manager became
    // leader, such as during startup, does not show that the previous leader is still alive.
    let has_responded = is_host_up.unwrap_or(false)
        || raft.has_member_responded_within(previous_leader.raft_id, reconnect_timeout)
        || raft.has_sent_pre_vote(previous_leader.raft_id, reconnect_timeout);
    (is_member && !has_responded).then(|| previous_leader.node_id.into())
}

fn start_reconcilers(
    raft: &Arc<RaftNode>,
    deps: &ManagerDeps,
    reachability_monitor: &Arc<ReachabilityMonitor>,
    previous_leader: Option<Member>,
    monitors: &watch::Sender<Option<Monitor>>,
    tasks: &TaskGroup,
    stop_token: &CancellationToken,
) -> Routes {
    let store: Arc<dyn Store> = raft.clone();
    let clone_env = || deps.env.clone();
    let dispatcher = Dispatcher::new(store.clone(), deps.timing, clone_env(), stop_token.clone())
        .with_peers(deps.peers.clone())
        .with_unreachability_check(port_reachability_check(reachability_monitor.clone()));
    let log_broker = LogBroker::new(store.clone(), clone_env(), stop_token.clone());
    let inventory = deps.outside.executor.volume_host().map(|_| SharedInventory::collected()).unwrap_or_default();
    let problem_monitor = Monitor::new(store.clone(), clone_env(), deps.timing, dispatcher.node_reports())
        .with_raft(raft.clone())
        .with_inventory(inventory.clone());
    monitors.send_replace(Some(problem_monitor.clone()));
    tasks.spawn("problem monitor", problem_monitor.clone().run(log_broker.clone(), stop_token.clone()));
    let dialer = NodeDialer { tls: deps.tls.clone(), timing: deps.timing, clock: clone_env().clock };
    let volume_steps =
        Arc::new(GrpcStepTransport { dialer, store: store.clone(), local_node_id: deps.state.node_id.clone() });
    let image_broker = Broker::new(store.clone(), clone_env().clock).with_read_barrier(raft.clone());
    let control_service = ControlService::new(
        store.clone(),
        Some(raft.clone()),
        log_broker.clone(),
        deps.timing,
        clone_env(),
        stop_token.clone(),
    )
    .with_external_ca(deps.outside.clone())
    .with_volume_steps(volume_steps.clone())
    .with_inventory(inventory.clone())
    .with_images(image_broker.clone())
    .with_route_probes()
    .with_dns_client(deps.outside.executor.dns_client())
    .with_webhooks(deps.outside.executor.webhook_sender())
    .with_usage_watchers(dispatcher.usage_watchers());
    tasks.spawn(
        "volume driver",
        Driver {
            store: store.clone(),
            transport: volume_steps,
            inventory: inventory.clone(),
            followers: control_service.followers.clone(),
            clock: clone_env().clock,
        }
        .run(stop_token.clone()),
    );
    let hints = placement_hints(&image_broker, &dispatcher);
    tasks.spawn(
        "reconciler group",
        skep_cluster_manager::leader::run_leader(
            store.clone(),
            control_service.allocation_lock(),
            hints,
            inventory,
            deps.timing,
            clone_env(),
            stop_token.clone(),
        ),
    );
    let acme = deps.outside.executor.acme_client();
    let route_keys = KeyRotation::new(store.clone(), acme.clone(), Arc::new(dispatcher.clone()), clone_env());
    tasks.spawn(
        "certificate issuer",
        skep_cluster_manager::routes::certificates::run(
            store.clone(),
            acme,
            deps.outside.executor.dns_client(),
            Arc::new(dispatcher.clone()),
            clone_env(),
            stop_token.clone(),
        ),
    );
    tasks.spawn(
        "role reconciler",
        roles::run_role_reconciler(raft.clone(), deps.timing, clone_env().clock, stop_token.clone()),
    );
    tasks.spawn_finite("schema upgrade", {
        let (raft, stop_token) = (raft.clone(), stop_token.clone());
        async move { raft.run_schema_version_upgrade(&stop_token).await }
    });
    tasks.spawn("reachability monitor", {
        let (reachability_monitor, stop_token) = (reachability_monitor.clone(), stop_token.clone());
        async move {
            stop_token.run_until_cancelled(reachability_monitor.run_periodic_checks()).await;
        }
    });
    tasks.spawn("control API", control_service.clone().resolve_proposals_until_stopped());
    tasks.spawn("alert driver", control_service.alert_driver(problem_monitor.clone()).run());
    tasks.spawn("release driver", control_service.release_driver().run());
    tasks.spawn("log broker", {
        let log_broker = log_broker.clone();
        async move { log_broker.wait_for_shutdown().await }
    });
    tasks.spawn("dispatcher", {
        let (dispatcher, lost_leader) =
            (dispatcher.clone(), find_unreachable_previous_leader(raft.clone(), deps.clone(), previous_leader));
        async move { dispatcher.run(lost_leader).await }
    });
    let ca = CaService::new(store, clone_env(), deps.files.read_root_ca_pem().unwrap_or_default());
    Routes::new(ControlServer::new(control_service.clone()).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(RoutesServer::new(control_service.clone()))
        .add_service(RouteKeysServer::new(route_keys))
        .add_service(RouteSettingsServer::new(control_service.clone()))
        .add_service(AlertControlServer::new(control_service.clone()))
        .add_service(BackupControlServer::new(control_service.clone()))
        .add_service(ReleaseControlServer::new(control_service.clone()).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(control_service.status_server(problem_monitor))
        .add_service(TraefikImportServer::new(control_service.clone()))
        .add_service(VolumeControlServer::new(control_service).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(DispatcherServer::new(dispatcher).max_decoding_message_size(8 << 20))
        .add_service(LogBrokerServer::new(log_broker).max_decoding_message_size(8 << 20))
        .add_service(ImagesServer::new(image_broker))
        .add_service(super::active::connectivity::LeaderProbe::server(raft, deps))
        .add_service(CaServer::new(ca.with_external_ca(deps.outside.clone())))
        .add_service(RaftMembershipServer::new(MembershipService::new(raft.clone())))
        .prepare()
}

#[cfg(test)]
#[path = "manager_tests.rs"]
mod tests;
