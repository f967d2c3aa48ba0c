//! The CA's gRPC server. Only the leader issues certificates, since only it may create nodes; any manager serves the
//! root certificate.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use skep_cluster_api::ca_server::Ca;
use skep_cluster_api::{GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::error::{Error, format_error_chain, node_removed_message, status_with_kind};
use skep_cluster_model::{Cluster, Node, NodeAvailability, NodeRole, NodeSpec, NodeStatus};
use skep_cluster_store::{ProposeError, Store, View, create, update};
use skep_cluster_transport::pki::{CaError, NodeKey, new_root};
use skep_cluster_transport::{Caller, LogThrottle, Peer};
use skep_common::duration;
use tonic::{Code, Request, Response, Status};

use super::token_auth::validate_join_token;
use super::{ExternalCaClient, external_ca_urls, rotation};

/// Maximum number of initial certificates per [`RATE_WINDOW`]; a flood of joins would fill the log with nodes.
const RATE_MAX: usize = 200;
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Attempts to admit a node when concurrent writes conflict.
const ATTEMPTS: usize = 20;

/// The `Ca` gRPC service.
pub struct CaService {
    store: Arc<dyn Store>,
    env: AgentEnv,
    root: Vec<u8>,
    outside: Option<ExternalCaClient>,
    recent: Mutex<VecDeque<Instant>>,
    log_throttle: LogThrottle,
}

impl CaService {
    /// Creates a CA service that issues certificates with the root key in `store`. `root_cert_pem` (PEM) is the root certificate that this manager
    /// trusts, and is served while the store is still empty.
    pub fn new(store: Arc<dyn Store>, env: AgentEnv, root_cert_pem: Vec<u8>) -> Self {
        let log_throttle = LogThrottle::new(env.clock.clone());
        Self { store, env, root: root_cert_pem, outside: None, recent: Mutex::default(), log_throttle }
    }

    /// Sets the client for external CAs.
    pub fn with_external_ca(self, external_ca: ExternalCaClient) -> Self {
        Self { outside: Some(external_ca), ..self }
    }

    fn cluster_or_unavailable(&self) -> Result<Arc<Cluster>, Status> {
        self.store.view().cluster().cloned().ok_or_else(|| Status::unavailable("the swarm is being set up; try again"))
    }

    fn check_join_rate(&self) -> Result<(), Status> {
        let mut recent_joins = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.env.clock.instant();
        while recent_joins.front().is_some_and(|joined_at| now.saturating_duration_since(*joined_at) > RATE_WINDOW) {
            recent_joins.pop_front();
        }
        if recent_joins.len() >= RATE_MAX {
            return Err(Status::resource_exhausted("too many nodes are joining at once; try again in a few seconds"));
        }
        recent_joins.push_back(now);
        Ok(())
    }

    /// Admits a new node: its object and the use of its token are committed together. Also returns its certificate,
    /// without which it could never connect.
    async fn admit_new_node(
        &self,
        request: &IssueCertificateRequest,
        csr: &str,
        peer: Option<Peer>,
    ) -> Result<(Caller, String), Status> {
        let clock = &self.env.clock;
        let mut join_rate_checked = false;
        for _ in 0..ATTEMPTS {
            let cluster = self.cluster_or_unavailable()?;
            let entry = validate_join_token(&cluster, &request.token, clock.now_ns())
                .map_err(|error| self.reject_join(&error, &peer))?;
            if entry.role == NodeRole::Manager && !request.unable_to_manage.is_empty() {
                return Err(Status::failed_precondition(request.unable_to_manage.clone()));
            }
            if !std::mem::replace(&mut join_rate_checked, true) {
                self.check_join_rate()?;
            }
            let node = Caller {
                node_id: self.env.random.id().into(),
                role: entry.role,
                cluster_id: cluster.id.to_string(),
                addr: peer.as_ref().filter(|peer| peer.caller.is_none()).and_then(|peer| peer.addr),
            };
            let certificate_chain = self.sign_node_csr(&cluster, csr, &node).await?;
            let node_object = new_node(&node, request.availability());
            let actions = std::iter::once(create(node_object)).chain(entry.spent.map(update)).collect();
            match self.store.propose(actions).await {
                Ok(_) => return Ok((node, certificate_chain)),
                // Retry after a store write conflict: another node used the same join token, or the swarm's state changed concurrently.
                Err(ProposeError::Conflict(_)) => {}
                Err(error) => return Err(Status::unavailable(error.to_string())),
            }
        }
        Err(Status::unavailable("too many concurrent changes to the swarm; try again"))
    }

    async fn sign_node_csr(&self, cluster: &Cluster, csr: &str, node: &Caller) -> Result<String, Status> {
        let sign_result = sign_node_csr(cluster, csr, node, self.outside.as_ref(), self.env.clock.now()).await;
        // Retrying on another manager would not help, because only the leader signs.
        sign_result.map_err(|error| status_with_kind(Code::Internal, error.kind(), format_error_chain(&error)))
    }

    fn reject_join(&self, error: &CaError, peer: &Option<Peer>) -> Status {
        let (addr, reason) = (peer.as_ref().and_then(|peer| peer.addr), error.to_string());
        if let Some(suppressed_count) = self.log_throttle.should_log(addr, &reason) {
            let peer_address = addr.map(|addr| addr.to_string());
            tracing::warn!(from = peer_address, reason, unsaid = suppressed_count, "rejected a node's join request");
        }
        Status::invalid_argument(reason)
    }

    fn renewal_identity(&self, cluster: &Cluster, caller: &Caller) -> Result<Caller, Status> {
        let view = self.store.view();
        let node = view.nodes().get(caller.node_id.as_str());
        let node = node.ok_or_else(|| Status::permission_denied(node_removed_message(&caller.node_id)))?;
        Ok(Caller { role: node.role, cluster_id: cluster.id.to_string(), ..caller.clone() })
    }
}

#[tonic::async_trait]
impl Ca for CaService {
    async fn get_root_ca(&self, _request: Request<GetRootCaRequest>) -> Result<Response<GetRootCaResponse>, Status> {
        let view = self.store.view();
        let root = view.cluster().and_then(|cluster| cluster.root_ca.as_ref());
        // The root certificate whose digest is in the join tokens.
        Ok(Response::new(GetRootCaResponse {
            cert_pem: root.map_or_else(|| self.root.clone(), |root_ca| root_ca.cert_pem.clone()),
            swarm_level: view.cluster().map_or(0, |cluster| cluster.level),
        }))
    }

    async fn issue_certificate(
        &self,
        request: Request<IssueCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let peer = request.extensions().get::<Peer>().cloned();
        let request = request.into_inner();
        let cluster = self.cluster_or_unavailable()?;
        let csr = std::str::from_utf8(&request.csr_pem)
            .map_err(|_| Status::invalid_argument("the certificate request is not PEM"))?;
        // Validate the CSR before creating a node object for it.
        rcgen::CertificateSigningRequestParams::from_pem(csr)
            .map_err(|error| Status::invalid_argument(format!("the certificate request is not valid: {error}")))?;
        let (node, certificate_chain) = match caller {
            Some(caller) if request.token.is_empty() => {
                let node = self.renewal_identity(&cluster, &caller)?;
                let certificate_chain = self.sign_node_csr(&cluster, csr, &node).await?;
                (node, certificate_chain)
            }
            _ => self.admit_new_node(&request, csr, peer).await?,
        };
        tracing::info!(node = %node.node_id, role = node.role.as_str_name(), "issued a certificate");
        Ok(Response::new(IssueCertificateResponse {
            node_id: node.node_id.into(),
            role: node.role.into(),
            cert_chain_pem: certificate_chain.into_bytes(),
            cluster_id: node.cluster_id,
        }))
    }
}

/// A node's initial state, before its first report.
pub fn new_node(node: &Caller, availability: NodeAvailability) -> Node {
    Node {
        id: node.node_id.as_str().into(),
        spec: NodeSpec { desired_role: node.role, availability, ..NodeSpec::default() },
        role: node.role,
        status: NodeStatus {
            addr: node.addr.map(|addr| addr.ip().to_canonical().to_string()).unwrap_or_default(),
            ..NodeStatus::default()
        },
        ..Node::default()
    }
}

/// Signs a node's request, or has the swarm's external CAs sign it.
async fn sign_node_csr(
    cluster: &Cluster,
    csr: &str,
    node: &Caller,
    external_ca: Option<&ExternalCaClient>,
    now: SystemTime,
) -> Result<String, CaError> {
    let root = cluster.root_ca.as_ref().ok_or(CaError::Malformed { what: "the root certificate" })?;
    let (signing_root, external_urls) = (root.signer(), external_ca_urls(&cluster.spec, root.signer()));
    match external_ca.filter(|_| !external_urls.is_empty()) {
        Some(external_ca) => {
            let signed_pem =
                external_ca.sign_node_certificate(&external_urls, &root.trusted_pem(), signing_root, csr, node).await?;
            Ok(rotation::append_cross_signed_certificate(&signed_pem, root))
        }
        None if signing_root.key_pem.is_empty() => Err(CaError::NoSigner),
        None => rotation::sign_node_certificate_chain(root, csr, node, node_certificate_validity(cluster), now),
    }
}

/// Issues a manager its own certificate with the root key that every manager has in its state. This is the recovery
/// path when expired certificates keep it from reaching other managers. It grants nothing beyond what reading that
/// state does. If the key is external, the external CA is called.
///
/// # Errors
/// If the state has no root CA, or does not list this node as a manager.
pub async fn self_issue_certificate(
    view: &View,
    node_id: &str,
    external_ca: &ExternalCaClient,
    now: SystemTime,
) -> Result<(NodeKey, Vec<u8>), CaError> {
    let conflict_error = |reason: &str| CaError::Refused(Error::conflict(reason));
    let cluster = view.cluster().ok_or_else(|| conflict_error("this manager has no copy of the swarm's state"))?;
    let is_manager = view.nodes().get(node_id).is_some_and(|node| node.role == NodeRole::Manager);
    if !is_manager || cluster.blacklisted_nodes.contains_key(node_id) {
        return Err(conflict_error("this node is not a manager according to its copy of the swarm's state"));
    }
    let manager_identity =
        Caller { node_id: node_id.into(), role: NodeRole::Manager, cluster_id: cluster.id.to_string(), addr: None };
    let key = NodeKey::generate()?;
    let has_key = cluster.root_ca.as_ref().is_some_and(|root| !root.signer().key_pem.is_empty());
    let certificate_chain =
        sign_node_csr(cluster, &key.request_pem, &manager_identity, Some(external_ca).filter(|_| !has_key), now)
            .await?;
    Ok((key, certificate_chain.into_bytes()))
}

/// Generates a new swarm's root CA and join tokens.
pub fn generate_root_ca(now: SystemTime) -> Result<skep_cluster_api::RootCa, CaError> {
    rotation::root_ca_from_key(new_root(now)?)
}

/// Until when (seconds since the epoch) a removed node's certificate must be rejected: twice the longest validity ever
/// issued, because a leader's clock may be ahead when the list is pruned.
pub(crate) fn certificate_blacklist_expiry(cluster: &Cluster, now_ns: i64) -> i64 {
    now_ns.saturating_add(duration::nanoseconds(longest_certificate_validity(cluster) * 2)) / duration::SECOND_NS
}

/// The longest validity that any of the swarm's certificates can have.
pub(crate) fn longest_certificate_validity(cluster: &Cluster) -> Duration {
    // External CAs choose their own validity.
    let external_validity =
        if cluster.spec.external_cas.is_empty() { Duration::ZERO } else { skep_cluster_transport::pki::ROOT_VALIDITY };
    node_certificate_validity(cluster)
        .max(external_validity)
        .max(duration::positive_duration(cluster.longest_cert_expiry_ns).unwrap_or_default())
}

fn node_certificate_validity(cluster: &Cluster) -> Duration {
    duration::positive_duration(cluster.spec.node_cert_expiry_ns).unwrap_or(skep_cluster_transport::pki::NODE_VALIDITY)
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{StoreAction, StoreTransaction};
    use skep_cluster_transport::pki::certificate_validity_period;

    use super::*;

    fn view(role: NodeRole, removed: bool) -> View {
        let now = SystemTime::now();
        let blacklisted_nodes = removed.then(|| ("n".into(), i64::MAX)).into_iter().collect();
        let cluster = Cluster {
            id: "c".into(),
            root_ca: Some(generate_root_ca(now).unwrap()),
            blacklisted_nodes,
            ..Cluster::default()
        };
        let node = Node { id: "n".into(), role, ..Node::default() };
        let actions: Vec<StoreAction> = vec![create(cluster), create(node)];
        let mut view = View::default();
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1).unwrap();
        view
    }

    #[tokio::test]
    async fn self_issue_certificate_succeeds_only_for_node_stored_as_manager() {
        let clock = AgentEnv::system().clock;
        let host = Arc::new(skep_cluster_model::testing::Machine::new("m"));
        let outside = ExternalCaClient {
            tls: None,
            executor: host,
            timing: skep_cluster_model::timing::Timing::default(),
            clock,
        };
        let now = SystemTime::now() + Duration::from_secs(1 << 30);
        let (_, chain) = self_issue_certificate(&view(NodeRole::Manager, false), "n", &outside, now).await.unwrap();
        assert!(certificate_validity_period(&chain).unwrap().contains(&now));
        for (view, node) in [
            (View::default(), "n"),
            (view(NodeRole::Manager, false), "other"),
            (view(NodeRole::Worker, false), "n"),
            (view(NodeRole::Manager, true), "n"),
        ] {
            assert!(
                matches!(self_issue_certificate(&view, node, &outside, now).await, Err(CaError::Refused(_))),
                "{node}"
            );
        }
    }
}
