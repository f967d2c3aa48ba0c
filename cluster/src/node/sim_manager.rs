//! A manager for simulations, without TCP listener, worker or agent. Several of them run in one thread.

use std::path::PathBuf;
use std::sync::Arc;

use skep_cluster_api::{ClusterSpec, InitRequest};
use skep_cluster_manager::ca::{self, ExternalCaClient};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::executor::Executor;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{Node, NodeAvailability, NodeDescription};
use skep_cluster_store::create;
use skep_cluster_store::raft::{FileSystem, RaftNode};
use skep_cluster_transport::pki::{self, IssuedCertificate, NODE_VALIDITY, NodeKey, RootKey};
use skep_cluster_transport::{Caller, Managers, Peer, Peers, Tls};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::Service;

use super::manager::{Manager, ManagerDeps, Membership};
use super::setup::parse_addresses;
use super::state::{NodeFiles, State, StoredManager as KnownManager};
use super::{NodeError, bootstrap};

/// A simulated manager's host state, which persists across restarts.
#[derive(Clone)]
pub struct SimManagerHost {
    /// The directory with the files written by [`bootstrap_managers`].
    pub dir: PathBuf,
    /// The file system for the Raft files.
    pub disk: Arc<dyn FileSystem>,
    /// The connections to the other managers.
    pub peers: Arc<Peers>,
    /// The simulated host.
    pub executor: Arc<dyn Executor>,
    /// The clock and the random numbers.
    pub env: AgentEnv,
    /// The number of Raft log entries between snapshots.
    pub snapshot_interval: u64,
}

/// Writes the files of a new swarm's managers. The first creates the swarm and the others join through it.
///
/// # Errors
/// If a certificate cannot be made, or a file not be written.
pub fn bootstrap_managers(managers: &[(PathBuf, Caller)], spec: ClusterSpec, env: &AgentEnv) -> Result<(), NodeError> {
    let now = env.clock.now();
    let root_ca = ca::generate_root_ca(now)?;
    let pem_to_string = |pem: &[u8]| String::from_utf8_lossy(pem).into_owned();
    let root = RootKey { cert_pem: pem_to_string(&root_ca.cert_pem), key_pem: pem_to_string(&root_ca.key_pem) };
    let caller_addr = |caller: &Caller| caller.addr.map(|addr| addr.to_string()).unwrap_or_default();
    let known_managers = managers
        .iter()
        .map(|(_, manager)| KnownManager { node_id: manager.node_id.to_string(), addr: caller_addr(manager) });
    let known_managers: Vec<KnownManager> = known_managers.collect();
    for (index, (dir, caller)) in managers.iter().enumerate() {
        let key = NodeKey::generate()?;
        let chain_pem = pki::sign_node(&root, &key.request_pem, caller, NODE_VALIDITY, now)?.into_bytes();
        let (node_id, cluster_id) = (caller.node_id.to_string(), caller.cluster_id.clone());
        let issued_certificate = IssuedCertificate { node_id, role: caller.role, chain_pem, cluster_id };
        let node_state =
            State::new(&issued_certificate, parse_addresses("", &caller_addr(caller), "")?, known_managers.clone());
        let files =
            NodeFiles::create(dir.clone(), &root_ca.cert_pem, &key, &issued_certificate.chain_pem, &node_state)?;
        if index == 0 {
            let request = InitRequest { spec: Some(spec.clone()), ..InitRequest::default() };
            let description = NodeDescription::default();
            let mut transaction =
                bootstrap::build_bootstrap_transaction(caller, root_ca.clone(), request, description, env)?;
            let other_managers = managers.iter().skip(1);
            // Give the other simulated managers a `NodeDescription`, which real nodes report when they first connect to the leader. Without
            // it, a request to demote the first manager would be rejected.
            let description = Some(NodeDescription::default());
            let node =
                |caller| Node { description: description.clone(), ..ca::new_node(caller, NodeAvailability::Active) };
            transaction.actions.extend(other_managers.map(|(_, it)| create(node(it))));
            bootstrap::save_bootstrap_transaction(&files.bootstrap_path(), &files.disk_key(), &transaction)?;
        }
    }
    Ok(())
}

/// A running simulated manager. Clones refer to the same one.
#[derive(Clone)]
pub struct SimManager(Arc<Manager>);

impl SimManager {
    /// Starts the manager on its simulated host.
    ///
    /// # Errors
    /// Fails if the simulated manager's state, certificate or Raft files cannot be loaded.
    pub async fn start(host: SimManagerHost) -> Result<Self, NodeError> {
        let SimManagerHost { dir: state_dir, disk, peers, executor, env, snapshot_interval } = host;
        let (files, clock, timing) = (NodeFiles::open(state_dir, None)?, env.clock.clone(), Timing::default());
        let state = files.load_state()?;
        let deps = ManagerDeps {
            tls: Arc::new(Tls::new(files.load_tls_credentials(&clock)?)),
            managers: Arc::new(Managers::new(
                peers.clone(),
                &state.node_id,
                state.manager_peers(),
                timing,
                clock.clone(),
            )),
            outside: ExternalCaClient { tls: None, executor, timing, clock },
            files,
            state,
            peers,
            timing,
            env,
            disk,
            snapshot_interval,
            fresh_certificate: Arc::default(),
        };
        Ok(Self(Manager::start(deps).await?))
    }

    /// The manager's Raft member.
    pub fn raft(&self) -> &Arc<RaftNode> {
        self.0.raft()
    }

    /// Whether this manager was removed from Raft while it was offline, and has to join as a new member. `node` is the leader's record of
    /// this manager.
    pub async fn was_removed(&self, node: &Node) -> bool {
        self.0.verify_raft_membership(node.manager_status.as_ref()).await;
        *self.0.watch_raft_membership().borrow() == Membership::Removed
    }

    /// Handles a request as if the client had presented the certificate of `caller`.
    pub async fn handle_request(&self, mut request: Request<Body>, caller: Caller) -> Response<Body> {
        let addr = caller.addr;
        request.extensions_mut().insert(Peer { caller: Some(caller), addr, ..Peer::default() });
        match self.0.leader_proxy().call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }

    /// Stops the manager.
    pub async fn stop(&self) {
        self.0.stop().await;
    }
}
