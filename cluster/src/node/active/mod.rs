//! Supervises a node that is in a swarm: always runs its worker, runs its manager while it has that role, and keeps its
//! certificate valid.

mod address_change;
mod certificate;
pub(super) mod connectivity;
mod info;
mod metrics;
mod quorum;
mod raft_probe;
mod recovery;
mod snapshots;
mod upgrade;
mod volumes;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use futures::future::join3;
use skep_cluster_agent::{Agent, AgentConfig, HealthState};
use skep_cluster_api::control_client::ControlClient;
use skep_cluster_api::dispatcher_client::DispatcherClient;
use skep_cluster_api::{self as api, InitResponse, JoinResponse, SessionMessage};
use skep_cluster_manager::ca::ExternalCaClient;
use skep_cluster_manager::images::ImageExchange;
use skep_cluster_model::env::Clock;
use skep_cluster_model::error::{error_kind_of_status, format_error_chain};
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{NodeAuthority, NodeRole};
use skep_cluster_store::raft::{RaftNode, SystemFiles};
use skep_cluster_store::{Store, View};
use skep_cluster_transport::{Caller, ConnectionKind, Managers, Peers, Tls};
use skep_common::ErrorKind;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::bootstrap::DEFAULT_SNAPSHOT_INTERVAL;
use super::layout::{Layout, file_error, remove_dir};
use super::leader_proxy::LeaderProxy;
use super::local::StartResponder;
use super::manager::{Manager, ManagerDeps, Membership};
use super::setup::bind_manager_port;
use super::state::{NodeFiles, State, StoredManager as KnownManager};
use super::task_group::TaskGroup;
use super::{NodeConfig, NodeError};

/// Attempts to remove the swarm's containers and networks from the host when leaving.
const CLEAR_ATTEMPTS: u32 = 3;

/// A node in a swarm.
pub(super) struct ActiveNode {
    config: NodeConfig,
    files: NodeFiles,
    state: Mutex<State>,
    tls: Arc<Tls>,
    peers: Arc<Peers>,
    managers: Arc<Managers>,
    manager: watch::Sender<Option<Arc<Manager>>>,
    session: watch::Sender<Option<SessionMessage>>,
    /// The signer of this node's certificate, to report to the leader.
    authority: watch::Sender<NodeAuthority>,
    /// Why the worker has been without a session for some time.
    session_error: watch::Sender<Option<String>>,
    /// What the worker reports to the leader about this node.
    pub(super) health: HealthState,
    /// Why the node cannot fulfil its role.
    error: Mutex<String>,
    /// Why the worker cannot run tasks.
    worker_error: Mutex<String>,
    /// Why other nodes cannot reach this one.
    address_error: Mutex<String>,
    /// Why the upgrade snapshots cannot be protected.
    snapshot_error: Mutex<String>,
    /// A forced leave is in progress.
    is_leaving: AtomicBool,
    /// Whether `state` has changes that are not yet saved to its file.
    has_unsaved_state: AtomicBool,
    /// Whether the certificate files are newer than the credentials loaded in `tls`.
    has_stale_credentials: AtomicBool,
    /// Held while this node's manager is being replaced outside the supervisor loop, as by `--force-new-cluster`.
    replacing: tokio::sync::Mutex<()>,
    /// Cancels the current worker, which is then restarted.
    worker: Mutex<CancellationToken>,
    /// Signals that the certificate's key was stored unencrypted and must be replaced.
    fresh_certificate: Arc<Notify>,
    stop: CancellationToken,
    tasks: TaskGroup,
}

impl ActiveNode {
    /// Loads the node's files and starts the components for its role.
    ///
    /// # Errors
    /// If the node's files cannot be read. A manager that fails to start is not an error: the worker keeps running.
    pub(super) async fn start(
        config: &NodeConfig,
        files: NodeFiles,
        listener: Option<TcpListener>,
    ) -> Result<Arc<Self>, NodeError> {
        files.recover_raft_reset()?;
        let node_state = files.load_state()?;
        let tls = Arc::new(Tls::new(files.load_tls_credentials(&config.env.clock)?));
        let peer_connections = Arc::new(Peers::new(tls.clone(), config.timing, config.env.clock.clone()));
        let managers = {
            let clock = config.env.clock.clone();
            let managers = Managers::new(
                peer_connections.clone(),
                &node_state.node_id,
                node_state.manager_peers(),
                config.timing,
                clock,
            );
            Arc::new(managers.with_fallback_addrs(node_state.detours.clone()))
        };
        let stop_token = CancellationToken::new();
        let active_node = Arc::new(Self {
            config: config.clone(),
            files,
            state: Mutex::new(node_state),
            tls,
            peers: peer_connections,
            managers,
            manager: watch::Sender::new(None),
            session: watch::Sender::new(None),
            authority: watch::Sender::default(),
            session_error: watch::Sender::new(None),
            health: HealthState::new(config.timing),
            error: Mutex::default(),
            worker_error: Mutex::default(),
            address_error: Mutex::default(),
            snapshot_error: Mutex::default(),
            is_leaving: AtomicBool::new(false),
            has_unsaved_state: AtomicBool::new(false),
            has_stale_credentials: AtomicBool::new(false),
            replacing: tokio::sync::Mutex::default(),
            worker: Mutex::default(),
            fresh_certificate: Arc::default(),
            tasks: TaskGroup::new(stop_token.clone()),
            stop: stop_token,
        });
        active_node.protect_upgrade_snapshots().await;
        if let Err(error) = active_node.self_issue_certificate_if_invalid().await {
            tracing::error!(error = %format_error_chain(&error), "the node's certificate cannot be used");
        }
        if active_node.role() == NodeRole::Manager
            && let Err(error) = active_node.start_manager(listener).await
        {
            // The worker keeps running, and the loop below retries the manager.
            tracing::error!(error = %format_error_chain(&error), "the manager cannot run");
            active_node.set_error(format_error_chain(&error));
        }
        active_node.publish_trust_status();
        active_node.tasks.spawn("worker", active_node.clone().supervise_worker());
        active_node.tasks.spawn("Raft probe", active_node.clone().run_raft_probe());
        active_node.tasks.spawn("role supervisor", active_node.clone().reconcile_role());
        active_node.tasks.spawn("certificate renewal", active_node.clone().run_certificate_renewal());
        active_node.tasks.spawn("address monitor", active_node.clone().watch_host_address_changes());
        active_node.tasks.spawn("upgrade snapshot monitor", active_node.clone().watch_upgrade_snapshots());
        Ok(active_node)
    }

    /// Waits until one of the node's background async tasks has failed, and returns the reason. Cancel safe.
    pub(super) async fn wait_for_failure(&self) -> String {
        self.tasks.wait_for_failure().await
    }

    /// Stops the node's components. Containers keep running.
    pub(super) async fn stop(&self) {
        self.tasks.stop().await;
        self.stop_manager().await;
    }

    /// The proxy that forwards calls to the leader's gRPC services, if this node is a manager.
    pub(super) fn leader_proxy(&self) -> Option<LeaderProxy> {
        self.manager.borrow().as_ref().map(|manager| manager.leader_proxy())
    }

    /// Why the node is not running as a manager although it has a manager certificate.
    pub(super) fn manager_error(&self) -> Option<String> {
        let reason = Some(get_locked_string(&self.error))
            .filter(|error| !error.is_empty() && self.role() == NodeRole::Manager)?;
        Some(format!("This manager does not work: {reason}"))
    }

    /// Why this node's manager is down or blocked on its disk, as a message for users. `None` if the manager works, or if this node's
    /// worker is not using another manager.
    pub(super) fn manager_fallback_reason(&self) -> Option<String> {
        let manager = self.manager.borrow().clone();
        let reason = match manager {
            Some(manager) => manager.raft().unavailable_reason()?,
            None => self.manager_error()?,
        };
        (self.managers.current_addr()? != self.state().advertise_addr).then_some(reason)
    }

    /// This node's identity.
    pub(super) fn identity(&self) -> Caller {
        self.tls.current_credentials().identity.clone()
    }

    /// The connections to the managers.
    pub(super) fn managers(&self) -> Arc<Managers> {
        self.managers.clone()
    }

    /// Responds to an init or join request once the node is ready in the requested role.
    pub(super) async fn respond_when_ready(self: Arc<Self>, responder: StartResponder) {
        match responder {
            StartResponder::Init(responder) => responder.send(self.wait_for_swarm_init().await),
            StartResponder::Join(responder) => responder.send(self.wait_for_membership().await),
        }
    }

    async fn wait_for_swarm_init(&self) -> Result<InitResponse, NodeError> {
        let manager = self.manager.borrow().clone();
        let manager = manager.ok_or_else(|| NodeError::refused(ErrorKind::Internal, self.swarm_info().error))?;
        let mut view_rx = manager.raft().watch();
        let cluster_ready = self
            .clock()
            .timeout(self.config.timing.request_timeout(), view_rx.wait_for(|view| view.cluster().is_some()));
        // Clone the view: the guard would keep the watch channel locked during the wait below.
        let view = match cluster_ready.await {
            Ok(Ok(view)) => view.clone(),
            Ok(Err(_)) | Err(_) => {
                return Err(NodeError::refused(
                    ErrorKind::Timeout,
                    "the new swarm did not come up in time; see the agent's log",
                ));
            }
        };
        let _ = manager.watch_raft_membership().wait_for(|membership| *membership == Membership::Member).await;
        self.wait_for_autolock(&view).await?;
        let root = view.cluster().and_then(|cluster| cluster.root_ca.clone());
        Ok(InitResponse {
            node_id: self.identity().node_id.into(),
            join_tokens: root.and_then(|root| root.join_tokens),
            manager_addr: self.state().advertise_addr.clone(),
        })
    }

    /// If autolock is on, waits until the keys on disk are encrypted, so that a restarted agent is locked.
    async fn wait_for_autolock(&self, view: &View) -> Result<(), NodeError> {
        let Some(cluster) = view.cluster() else { return Ok(()) };
        let keys_encrypted = self.files.keys().wait_for_lock_version(cluster.unlock_version);
        self.clock().timeout(self.config.timing.request_timeout(), keys_encrypted).await.map_err(|_| {
            let message = "this manager's keys are not encrypted with the swarm's unlock key yet; see the agent's log";
            NodeError::refused(ErrorKind::Timeout, message)
        })
    }

    async fn wait_for_membership(&self) -> Result<JoinResponse, NodeError> {
        let identity = self.identity();
        let limit = self.config.timing.request_timeout() * 2;
        let membership_ready = async {
            if identity.role == NodeRole::Manager {
                let mut manager = self.manager.subscribe();
                let running_manager = manager.wait_for(Option::is_some).await.ok()?.clone()?;
                running_manager.watch_raft_membership().wait_for(|m| *m == Membership::Member).await.ok()?;
            }
            self.session.subscribe().wait_for(Option::is_some).await.ok()?;
            Some(())
        };
        if self.clock().timeout(limit, membership_ready).await.ok().flatten().is_none() {
            let reason = self.session_error.borrow().clone();
            let reason = reason.map(|reason| format!(" So far there is {reason}")).unwrap_or_default();
            return Err(NodeError::refused(
                ErrorKind::Timeout,
                format!(
                    "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. \
                     Use the \"skep info\" command to see the current swarm status of your node.{reason}"
                ),
            ));
        }
        let manager = self.manager.borrow().clone();
        if let Some(manager) = manager {
            self.wait_for_autolock(&manager.raft().view()).await?;
        }
        Ok(JoinResponse { node_id: identity.node_id.into(), role: identity.role.into() })
    }

    /// Leaves the swarm, notifying the other nodes if possible. A manager requires `force`. Returns any remaining
    /// manual steps for the user.
    ///
    /// # Errors
    /// A manager tries to leave without `force`, or the node's files cannot be removed. In the latter case [`ActiveNode::is_stopped`] is
    /// true, but the node is still in the swarm.
    pub(super) async fn leave_swarm(&self, force: bool, layout: &Layout) -> Result<Option<String>, NodeError> {
        self.is_leaving.store(force, Ordering::SeqCst);
        if !force {
            self.wait_for_demotion().await;
        }
        let manager = self.manager.borrow().clone();
        let has_raft_state = self.role() == NodeRole::Manager && self.files.raft_dir().exists();
        if !force && manager.is_none() && has_raft_state && !self.is_demoted().await {
            let message = "This node is a manager that does not work now: \"skep info\" says why. Leaving erases its state of the \
                         swarm. Use `--force` to ignore this message.";
            return Err(NodeError::refused(ErrorKind::Conflict, message));
        }
        let mut warnings = Vec::new();
        if let Some(manager) = manager {
            if !force {
                return Err(NodeError::refused(ErrorKind::Conflict, manager_leave_error(manager.raft())));
            }
            if let Err(reason) = self.leave_raft(manager.raft()).await {
                tracing::warn!(reason, "left the swarm without notifying the other managers");
                let id = self.identity().node_id;
                warnings.push(format!(
                    "the other managers do not know that this node left ({reason}): demote it there with \
                     \"skep node demote {id}\" and remove it with \"skep node rm {id}\""
                ));
            }
        }
        self.stop().await;
        self.notify_leader_of_leave().await;
        if let Err(error) = self.remove_swarm_containers_and_networks().await {
            // The other nodes no longer count on this one, so a failed cleanup must not stop it from leaving.
            warnings.push(format!(
                "this node left, but not all of its tasks' containers and networks could be removed ({error}): see \
                 \"skep ps -a\" and remove them with \"skep rm -f\""
            ));
        }
        layout.remove_swarm_state()?;
        Ok(Some(warnings.join("; ")).filter(|warning| !warning.is_empty()))
    }

    /// Whether the node's components have been stopped.
    pub(super) fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    async fn remove_swarm_containers_and_networks(&self) -> Result<(), ExecutorError> {
        for _ in 1..CLEAR_ATTEMPTS {
            match self.config.executor.leave().await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!(%error, "cannot remove the swarm's containers and networks; retrying"),
            }
            self.clock().sleep(self.config.timing.scaled_millis(1000)).await;
        }
        self.config.executor.leave().await
    }

    /// Notifies the leader, so that no more traffic is sent here before the containers are removed. If that fails, the
    /// others wait for the heartbeat timeout.
    async fn notify_leader_of_leave(&self) {
        let notify_future = async {
            for _ in self.managers.known_managers() {
                let manager_channel = self
                    .managers
                    .current_manager_channel(ConnectionKind::Calls)
                    .await
                    .map_err(|error| error.to_string())?;
                match DispatcherClient::new(manager_channel).sign_off(api::SignOffRequest {}).await {
                    Ok(_) => return Ok(()),
                    Err(status) => {
                        tracing::debug!(
                            reason = skep_cluster_transport::describe_status(&status),
                            "cannot notify this manager that the node is leaving"
                        )
                    }
                }
                self.managers.fail_over();
            }
            Err("no manager answers".to_owned())
        };
        let result = self.clock().timeout(self.config.timing.scaled_millis(3000), notify_future).await;
        match result.unwrap_or_else(|_| Err("no answer in time".into())) {
            Ok(()) => self.clock().sleep(skep_cluster_agent::DRAIN_DEFAULT).await,
            Err(reason) => tracing::info!(reason, "left the swarm without notifying the leader"),
        }
    }

    /// Waits until a manager that is being demoted is a worker, or the timeout passes: the other managers learn of a
    /// demotion first.
    async fn wait_for_demotion(&self) {
        if self.manager.borrow().is_none() {
            return;
        }
        let timing = self.config.timing;
        let demotion_done = async {
            if self.is_demoted().await {
                let _ = self.manager.subscribe().wait_for(Option::is_none).await;
            }
        };
        let _ = self.clock().timeout(timing.leader_wait_timeout(), demotion_done).await;
    }

    /// Whether the leader has demoted this node to a worker, or is about to.
    async fn is_demoted(&self) -> bool {
        let Ok(channel) = self.managers.current_manager_channel(ConnectionKind::Calls).await else { return false };
        let mut request = tonic::Request::new(api::GetNodeRequest { r#ref: self.identity().node_id.into() });
        request.set_timeout(self.config.timing.scaled_millis(3000));
        match ControlClient::new(channel).get_node(request).await {
            Ok(node_response) => {
                let spec = node_response.into_inner().node.and_then(|node| node.spec);
                spec.is_some_and(|spec| spec.desired_role() == NodeRole::Worker)
            }
            Err(status) => error_kind_of_status(&status) == ErrorKind::NotAManager,
        }
    }

    async fn leave_raft(&self, raft: &Arc<RaftNode>) -> Result<(), String> {
        if raft.members().len() < 2 {
            return Ok(());
        }
        let timing = self.config.timing;
        let leave_group = async {
            if raft.leadership().borrow().leading {
                raft.transfer_leadership().await.map_err(|error| error.to_string())?;
            }
            let mut leadership_rx = raft.leadership();
            let new_leadership = leadership_rx.wait_for(|current| {
                current.leader.as_ref().is_some_and(|raft_leader| raft_leader.raft_id != raft.id())
            });
            let new_leadership = self
                .clock()
                .timeout(timing.leader_wait_timeout(), new_leadership)
                .await
                .map_err(|_| "there is no leader")?;
            let leader = new_leadership.map_err(|error| error.to_string())?.leader.clone();
            let addr = leader.map(|leader| leader.addr).unwrap_or_default();
            let channel = self.peers.channel(&addr).map_err(|error| error.to_string())?;
            let request = api::LeaveRaftRequest { node_id: self.identity().node_id.into() };
            let mut client = api::raft_membership_client::RaftMembershipClient::new(channel);
            match client.leave_raft(request).await {
                // This node was demoted or removed, and has not been notified yet.
                Err(status) if status.code() == tonic::Code::PermissionDenied => Ok(()),
                leave_result => {
                    leave_result.map(drop).map_err(|status| skep_cluster_transport::describe_status(&status))
                }
            }
        };
        // Allow time for a leader change, the removal from the voters and the removal from the members.
        let leave_timeout = timing.leader_wait_timeout() + timing.request_timeout() * 2;
        self.clock().timeout(leave_timeout, leave_group).await.unwrap_or_else(|_| Err("no answer in time".into()))
    }

    fn external_ca_client(&self) -> ExternalCaClient {
        self.config.external_ca_client(Some(self.tls.clone()))
    }

    fn clock(&self) -> &dyn Clock {
        self.config.env.clock.as_ref()
    }

    fn role(&self) -> NodeRole {
        self.tls.current_credentials().identity.role
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_error(&self, error: String) {
        set_locked_string(&self.error, error);
    }

    /// Runs the worker and retries after a delay if it fails, since causes such as a full disk may be temporary.
    async fn supervise_worker(self: Arc<Self>) {
        while !self.stop.is_cancelled() {
            let stop_token = self.stop.child_token();
            *self.worker.lock().unwrap_or_else(PoisonError::into_inner) = stop_token.clone();
            join3(
                self.run_worker(stop_token.clone()),
                self.serve_node_port(stop_token.clone()),
                self.announce_new_address(stop_token),
            )
            .await;
        }
    }

    /// Serves the node port: images and volumes for other nodes, managers' new addresses and upgrades.
    async fn serve_node_port(self: &Arc<Self>, stop: CancellationToken) {
        let Some(image_store) = self.config.executor.shelf() else { return };
        let clock = self.config.env.clock.clone();
        let image_exchange =
            ImageExchange::new(image_store, self.managers.clone(), self.tls.clone(), self.config.timing, clock);
        self.config.executor.meet(Arc::new(image_exchange.clone()));
        let addr = super::addresses::node_port_address(&self.state());
        let services = self
            .address_change_routes()
            .add_service(api::upgrade_server::UpgradeServer::from_arc(Arc::clone(self)))
            .add_service(skep_cluster_api::node_volumes_server::NodeVolumesServer::from_arc(Arc::clone(self)));
        image_exchange.serve_and_report_images(&addr, services, self.session.subscribe(), stop).await;
    }

    async fn run_worker(&self, stop: CancellationToken) {
        let node_state = self.state().clone();
        let config = AgentConfig {
            node_id: node_state.node_id.into(),
            state_dir: self.files.worker_dir(),
            run_dir: self.config.run_root.join("swarm"),
            executor: self.config.executor.clone(),
            managers: self.managers.clone(),
            data_path_addr: node_state.data_path_addr,
            session: self.session.clone(),
            authority: self.authority.clone(),
            session_error: self.session_error.clone(),
            health: self.health.clone(),
            drain: skep_cluster_agent::DRAIN_DEFAULT,
            timing: self.config.timing,
            env: self.config.env.clone(),
        };
        while let Err(source) = Agent::new(config.clone()).run(stop.clone()).await {
            let error = file_error("use", &config.state_dir)(source);
            let reason = format_error_chain(&error);
            tracing::error!(error = reason, "the worker cannot run");
            set_locked_string(&self.worker_error, reason);
            // Cancel safe: both arms only wait.
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.clock().sleep(self.config.timing.scaled_millis(5000)) => {}
            }
            set_locked_string(&self.worker_error, String::new());
        }
    }

    async fn start_manager(&self, listener: Option<TcpListener>) -> Result<(), NodeError> {
        let node_state = self.state().clone();
        let listener = match listener {
            Some(listener) => listener,
            None => bind_manager_port(&node_state.listen_addr).await?,
        };
        self.peers.set_address_override(super::addresses::hairpin_nat_bypass_address(&node_state));
        let deps = ManagerDeps {
            files: self.files.clone(),
            state: node_state,
            tls: self.tls.clone(),
            peers: self.peers.clone(),
            managers: self.managers.clone(),
            outside: self.external_ca_client(),
            timing: self.config.timing,
            env: self.config.env.clone(),
            disk: Arc::new(SystemFiles::default()),
            snapshot_interval: DEFAULT_SNAPSHOT_INTERVAL,
            fresh_certificate: self.fresh_certificate.clone(),
        };
        let manager = Manager::start(deps).await?;
        manager.serve_manager_port(listener);
        self.set_error(String::new());
        self.manager.send_replace(Some(manager));
        Ok(())
    }

    async fn stop_manager(&self) {
        self.peers.set_address_override(None);
        let manager = self.manager.send_replace(None);
        if let Some(manager) = manager {
            manager.stop().await;
        }
    }

    /// Applies the leader's session messages: this node's role and the list of managers.
    async fn reconcile_role(self: Arc<Self>) {
        let mut session = self.session.subscribe();
        let mut retry_delay = self.config.timing.scaled_millis(100);
        loop {
            let message = session.borrow_and_update().clone();
            let apply_result = match message {
                Some(message) => self.apply_session_message(&message).await,
                None => Ok(()),
            };
            match apply_result.and(self.reload_stale_credentials()).and(self.supervise_manager().await) {
                Ok(()) => {
                    self.set_error(String::new());
                    retry_delay = self.config.timing.scaled_millis(100);
                }
                Err(error) => {
                    tracing::error!(
                        error = %format_error_chain(&error),
                        "cannot run this node in its assigned swarm role; retrying"
                    );
                    self.set_error(format_error_chain(&error));
                    retry_delay = (retry_delay * 2).min(self.config.timing.scaled_millis(30_000));
                }
            }
            // Cancel safe: all arms only wait.
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = session.changed() => if changed.is_err() { return },
                () = self.clock().sleep(retry_delay.max(self.config.timing.scaled_millis(1000))) => {}
            }
        }
    }

    async fn apply_session_message(&self, message: &SessionMessage) -> Result<(), NodeError> {
        if !message.managers.is_empty() {
            let (mut managers, local_state) = (message.managers.clone(), self.state().clone());
            // The message may predate this node's address change, and no newer one arrives if this is the only manager.
            for manager in managers
                .iter_mut()
                .filter(|it| it.node_id == local_state.node_id && !local_state.advertise_addr.is_empty())
            {
                manager.addr.clone_from(&local_state.advertise_addr);
            }
            self.update_managers(managers)?;
        }
        let desired_role = message.node.as_ref().map(api::Node::role);
        if desired_role.is_some_and(|role| role != self.role()) {
            self.renew_certificate().await?;
        }
        self.apply_root_rotation(message).await?;
        let manager = self.manager.borrow().clone();
        if let (Some(manager), Some(node)) = (manager, &message.node)
            && node.role() == NodeRole::Manager
        {
            manager.verify_raft_membership(node.manager_status.as_ref()).await;
        }
        Ok(())
    }

    /// Uses these managers from now on, and persists them.
    fn update_managers(&self, managers: Vec<api::ManagerPeer>) -> Result<(), NodeError> {
        let new_managers: Vec<KnownManager> =
            managers.iter().map(|m| KnownManager { node_id: m.node_id.clone(), addr: m.addr.clone() }).collect();
        self.managers.set_managers(managers);
        let managers_changed = {
            let mut node_state = self.state();
            let managers_changed = node_state.managers != new_managers;
            node_state.managers = new_managers;
            node_state.detours = self.managers.fallback_addrs();
            managers_changed
        };
        if managers_changed { self.save_state() } else { Ok(()) }
    }

    /// Saves the node's state to its file. After a failure, the address monitor calls this again until it succeeds.
    fn save_state(&self) -> Result<(), NodeError> {
        let node_state = self.state().clone();
        self.files.save_state(&node_state).inspect_err(|_| self.has_unsaved_state.store(true, Ordering::SeqCst))
    }

    /// Starts or stops the manager to match the certificate's role, and restarts it after a failure.
    async fn supervise_manager(&self) -> Result<(), NodeError> {
        let _replacing = self.replacing.lock().await;
        let manager = self.manager.borrow().clone();
        match (self.role(), manager) {
            (NodeRole::Manager, None) => {
                tracing::info!("starting as a manager");
                self.start_manager(None).await
            }
            (NodeRole::Worker, Some(_)) => {
                tracing::info!("no longer a manager");
                self.stop_manager().await;
                self.remove_raft_state()
            }
            // This node's manager could not run. If the node is promoted again, it must start with empty Raft state.
            (NodeRole::Worker, None) if self.files.raft_dir().exists() => self.remove_raft_state(),
            (NodeRole::Manager, Some(manager)) => {
                if *manager.watch_raft_membership().borrow() == Membership::Removed {
                    tracing::warn!("this manager was removed from raft while it was away; it joins as a new member");
                    self.stop_manager().await;
                    // With a leftover bootstrap file, the node would create a new swarm.
                    super::bootstrap::remove_bootstrap_file(&self.files.bootstrap_path())?;
                    remove_dir(&self.files.raft_dir())?;
                    return self.remove_upgrade_snapshots();
                }
                if let Some(reason) = manager.failure() {
                    self.stop_manager().await;
                    return Err(NodeError::refused(ErrorKind::Internal, reason));
                }
                manager.raft().recheck_disk_space().await;
                Ok(())
            }
            (NodeRole::Worker, None) => Ok(()),
        }
    }

    /// Removes the manager-only state.
    fn remove_raft_state(&self) -> Result<(), NodeError> {
        super::bootstrap::remove_bootstrap_file(&self.files.bootstrap_path())?;
        remove_dir(&self.files.raft_dir())?;
        self.files.keys().reset_to_unlocked_key()?;
        self.remove_upgrade_snapshots()
    }

    /// Loads the swarm state from this manager's Raft files while Raft is not running.
    fn load_state_from_raft_files(&self) -> Result<View, NodeError> {
        let disk_encryption_key = self.files.disk_key();
        let view = match self.files.raft_dir() {
            dir if dir.exists() => {
                skep_cluster_store::raft::load_view_from_raft_files(&dir, disk_encryption_key.clone())?
            }
            _ => View::default(),
        };
        if view.cluster().is_some() {
            return Ok(view);
        }
        // The agent was killed before all of the initial objects were committed.
        match super::bootstrap::load_bootstrap_transaction(&self.files.bootstrap_path(), &disk_encryption_key)? {
            Some(initial_transaction) => super::bootstrap::view_from_transaction(&initial_transaction)
                .map_err(|error| NodeError::refused(ErrorKind::Internal, error.to_string())),
            None => Ok(view),
        }
    }
}

fn set_locked_string(text: &Mutex<String>, value: String) {
    *text.lock().unwrap_or_else(PoisonError::into_inner) = value;
}

fn get_locked_string(text: &Mutex<String>) -> String {
    text.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Docker's message for a manager that tries to leave.
fn manager_leave_error(raft: &RaftNode) -> String {
    let mut text = String::from("You are attempting to leave the swarm on a node that is participating as a manager. ");
    let members = raft.members();
    let voters = members.iter().filter(|member| member.voter);
    let voter_count = voters.clone().count();
    let reachable_count = voters.filter(|member| raft.is_member_reachable(member.raft_id)).count();
    if let Some(rejection_message) = raft.refusal_message().filter(|_| !raft.leadership().borrow().leading) {
        return format!(
            "{text}{rejection_message} Use `--force` to leave, which erases this node's copy of the swarm's state."
        );
    }
    if raft.leadership().borrow().leader.is_none() {
        text.push_str("Doing so may lose the consensus of your cluster. ");
    } else if voter_count <= 1 {
        text.push_str(
            "Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. ",
        );
        return text;
    } else if raft.leadership().borrow().leading && reachable_count <= (voter_count - 1) / 2 + 1 {
        text.push_str(&format!(
            "Removing this node leaves {} managers out of {voter_count}. Without a Raft quorum your swarm will be inaccessible. ",
            reachable_count.saturating_sub(1)
        ));
    } else {
        text.push_str("Demote it first with `skep node demote`. ");
    }
    text.push_str(
        "The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`; \
         `skep swarm recover` does it step by step. Use `--force` to suppress this message.",
    );
    text
}
