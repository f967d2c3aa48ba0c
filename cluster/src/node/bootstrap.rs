//! The bootstrap transaction of a swarm. It is stored encrypted next to the Raft files until it is committed, so that
//! an agent killed during `swarm init` completes it after a restart.

use std::path::Path;
use std::time::Duration;

use prost::Message;
use skep_cluster_api::{InitRequest, StoreAction, StoreTransaction, object, store_action};
use skep_cluster_manager::ca;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::subnet::subnets_overlap;
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{
    Annotations, Cluster, ClusterSpec, DATA_PATH_PORT_DEFAULT, HEARTBEAT_DEFAULT, HISTORY_DEFAULT, ManagerStatus,
    Network, NetworkSpec, NodeDescription, RootCa, check_heartbeat_period,
};
use skep_cluster_store::raft::DiskKey;
use skep_cluster_store::{ApplyError, TRANSACTION_ACTIONS_MAX, View, batch_into_transactions, create};
use skep_cluster_transport::{Caller, pki};
use skep_common::ErrorKind;
use skep_common::duration::{self, nanoseconds};

use super::NodeError;
use super::layout::{file_error, write_private_file};

const CONTEXT: &[u8] = b"bootstrap 1";
const DEFAULT_POOL: &str = "10.0.0.0/8";
const DEFAULT_SUBNET_SIZE: u32 = 24;
pub(super) const DEFAULT_SNAPSHOT_INTERVAL: u64 = 10_000;

/// Validates swarm settings.
///
/// # Errors
/// A swarm setting is invalid. The error says which.
pub(super) fn check_swarm_settings(request: &InitRequest) -> Result<(), NodeError> {
    let Some(spec) = &request.spec else { return Ok(()) };
    check_heartbeat_period(spec.dispatcher_heartbeat_ns)
        .map_err(|text| NodeError::refused(ErrorKind::BadArgument, text))?;
    let bad_argument = |reason| NodeError::refused(ErrorKind::BadArgument, reason);
    spec.proxy.iter().try_for_each(skep_cluster_manager::routes::check_proxy_spec).map_err(bad_argument)?;
    spec.external_cas.iter().try_for_each(ca::validate_external_ca).map_err(bad_argument)
}

/// Builds the transaction that creates the cluster, the first node and the ingress network.
///
/// # Errors
/// Part of the request is invalid. The error says which.
pub(super) fn build_bootstrap_transaction(
    node: &Caller,
    root_ca: RootCa,
    request: InitRequest,
    description: NodeDescription,
    env: &AgentEnv,
) -> Result<StoreTransaction, NodeError> {
    let port = if request.data_path_port == 0 { DATA_PATH_PORT_DEFAULT } else { request.data_path_port };
    if !(1024..=49151).contains(&port) {
        return Err(NodeError::refused(
            ErrorKind::BadArgument,
            format!("data path port {port} is not between 1024 and 49151"),
        ));
    }
    check_swarm_settings(&request)?;
    let pools = check_address_pools(&request.default_address_pool)?;
    let subnet_size = if request.subnet_size == 0 { DEFAULT_SUBNET_SIZE } else { request.subnet_size };
    if !(8..=29).contains(&subnet_size) {
        return Err(NodeError::refused(
            ErrorKind::BadArgument,
            format!("subnet size {subnet_size} is not between 8 and 29"),
        ));
    }
    let mut spec = with_cluster_spec_defaults(request.spec.clone().unwrap_or_default());
    ca::fill_in_ca_certs(&mut spec, &root_ca);
    let unlock_key = if spec.autolock { pki::UnlockKey::generate().to_string() } else { String::new() };
    let cluster = Cluster {
        id: node.cluster_id.as_str().into(),
        unlock_version: spec.autolock.into(),
        unlock_key,
        spec,
        root_ca: Some(root_ca),
        default_address_pool: pools,
        subnet_size,
        data_path_port: port,
        level: LEVEL,
        ..Cluster::default()
    };
    let mut first_node = ca::new_node(node, request.availability());
    first_node.description = Some(NodeDescription { level: LEVEL, ..description });
    first_node.manager_status =
        Some(ManagerStatus { addr: node.addr.map(|addr| addr.to_string()).unwrap_or_default(), ..Default::default() });
    let ingress_network = Network {
        id: env.random.id().into(),
        spec: NetworkSpec {
            annotations: Annotations { name: "ingress".into(), ..Annotations::default() },
            driver: "overlay".into(),
            ingress: true,
            ..NetworkSpec::default()
        },
        ..Network::default()
    };
    let actions = vec![create(cluster), create(first_node), create(ingress_network)];
    Ok(StoreTransaction { actions, time_ns: env.clock.now_ns(), ..Default::default() })
}

/// The swarm's settings with defaults for unset fields.
fn with_cluster_spec_defaults(mut spec: ClusterSpec) -> ClusterSpec {
    let annotations = spec.annotations.get_or_insert_default();
    if annotations.name.is_empty() {
        annotations.name = "default".into();
    }
    spec.task_history_limit.get_or_insert(HISTORY_DEFAULT);
    if spec.snapshot_interval == 0 {
        spec.snapshot_interval = DEFAULT_SNAPSHOT_INTERVAL;
    }
    if spec.dispatcher_heartbeat_ns == 0 {
        spec.dispatcher_heartbeat_ns = nanoseconds(HEARTBEAT_DEFAULT);
    }
    if spec.node_cert_expiry_ns == 0 {
        spec.node_cert_expiry_ns = nanoseconds(pki::NODE_VALIDITY);
    }
    spec
}

/// How long the node's certificates are valid under these settings.
pub(super) fn node_certificate_validity(spec: Option<&ClusterSpec>) -> Duration {
    spec.and_then(|spec| duration::positive_duration(spec.node_cert_expiry_ns)).unwrap_or(pki::NODE_VALIDITY)
}

fn check_address_pools(pools: &[String]) -> Result<Vec<String>, NodeError> {
    if pools.is_empty() {
        return Ok(vec![DEFAULT_POOL.into()]);
    }
    let mut parsed_pools: Vec<ipnet::Ipv4Net> = Vec::new();
    for text in pools {
        let pool = text.parse().map_err(|_| {
            NodeError::refused(
                ErrorKind::BadArgument,
                format!("invalid default address pool {text:?}: give ADDRESS/LENGTH"),
            )
        })?;
        if let Some(overlapping_pool) =
            parsed_pools.iter().find(|overlapping_pool| subnets_overlap(overlapping_pool, &pool))
        {
            return Err(NodeError::refused(
                ErrorKind::BadArgument,
                format!("default address pool {pool} overlaps with {overlapping_pool}"),
            ));
        }
        parsed_pools.push(pool);
    }
    Ok(pools.to_vec())
}

/// Writes the transaction encrypted, because it contains the root CA key.
///
/// # Errors
/// If the file cannot be written.
pub(super) fn save_bootstrap_transaction(
    path: &Path,
    key: &DiskKey,
    transaction: &StoreTransaction,
) -> Result<(), NodeError> {
    let ciphertext = key
        .encrypt(CONTEXT, transaction.encode_to_vec())
        .map_err(|error| NodeError::Damaged { path: path.to_owned(), reason: error.to_string() })?;
    write_private_file(path, &ciphertext)
}

/// Loads the bootstrap transaction, if it is not yet committed.
///
/// # Errors
/// If the file exists but cannot be read or decrypted.
pub(super) fn load_bootstrap_transaction(path: &Path, key: &DiskKey) -> Result<Option<StoreTransaction>, NodeError> {
    let ciphertext = match std::fs::read(path) {
        Ok(ciphertext) => ciphertext,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(file_error("read", path)(error)),
    };
    let damaged_error = |reason: String| NodeError::Damaged { path: path.to_owned(), reason };
    let plaintext = key.decrypt(CONTEXT, &ciphertext).map_err(|error| damaged_error(error.to_string()))?;
    StoreTransaction::decode(plaintext.as_slice()).map(Some).map_err(|error| damaged_error(error.to_string()))
}

/// Removes the bootstrap file once its transaction is committed. Called by the leader or by key re-encryption, whichever notices the commit
/// first.
///
/// # Errors
/// If the file cannot be removed.
pub(super) fn remove_bootstrap_file(path: &Path) -> Result<(), NodeError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(file_error("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Builds a view from the bootstrap objects.
///
/// # Errors
/// If the objects are inconsistent, which means the file is corrupt.
pub(super) fn view_from_transaction(bootstrap_transaction: &StoreTransaction) -> Result<View, ApplyError> {
    let mut view = View::default();
    view.raise_version_base(bootstrap_transaction.version_base);
    view.apply_transaction(bootstrap_transaction, view.version_at_log_index(1))?;
    Ok(view)
}

/// The bootstrap objects not yet in the store, split into transactions that fit the log. The cluster object comes last,
/// so its presence marks completion.
pub(super) fn uncommitted_transactions(view: &View, bootstrap_transaction: StoreTransaction) -> Vec<StoreTransaction> {
    if view.cluster().is_some() {
        return Vec::new();
    }
    let creates_cluster = |action: &StoreAction| matches!(created_object(action), Some(object::Object::Cluster(_)));
    let StoreTransaction { actions, version_base, .. } = bootstrap_transaction;
    let (cluster_actions, mut ordered_actions): (Vec<_>, Vec<_>) = actions.into_iter().partition(creates_cluster);
    // Skip the actions that were committed before the agent was killed.
    ordered_actions.retain(|action| !matches!(view.check_action_conflicts(action), Err(ApplyError::Exists { .. })));
    ordered_actions.extend(cluster_actions);
    let action_groups = ordered_actions.into_iter().map(|action| vec![action]);
    let batches = batch_into_transactions(action_groups, TRANSACTION_ACTIONS_MAX).into_iter();
    batches.map(|batch| StoreTransaction { actions: batch.actions, version_base, ..Default::default() }).collect()
}

fn created_object(action: &StoreAction) -> Option<&object::Object> {
    match &action.action {
        Some(store_action::Action::Create(created)) => created.object.as_ref(),
        _ => None,
    }
}

/// Converts a surviving manager's state into the bootstrap transaction of a single-manager swarm.
pub(super) fn build_recovery_transaction(view: &View, node_id: &str, addr: &str, now_ns: i64) -> StoreTransaction {
    let objects = view.to_snapshot().objects.into_iter();
    let actions = objects
        .map(|mut stored_object| {
            if let Some(object::Object::Node(node)) = &mut stored_object.object {
                let is_this_node = node.id == node_id;
                node.manager_status =
                    is_this_node.then(|| ManagerStatus { addr: addr.to_owned(), ..ManagerStatus::default() });
                // The other managers were dropped from Raft without notice, so they return as workers. This node's promotion may be missing
                // from its log.
                let role =
                    if is_this_node { skep_cluster_api::NodeRole::Manager } else { skep_cluster_api::NodeRole::Worker };
                node.set_role(role);
                node.spec.get_or_insert_default().set_desired_role(role);
            }
            if let Some(object::Object::Cluster(cluster)) = &mut stored_object.object {
                // Mark the other managers' Raft IDs as removed. Otherwise a former manager that is promoted before it learns of the cluster
                // recovery could rejoin with its outdated Raft log.
                let other_nodes = view.nodes().values().filter(|node| node.id != node_id);
                cluster
                    .removed_raft_ids
                    .extend(other_nodes.filter_map(|node| Some(node.manager_status.as_ref()?.raft_id)));
            }
            StoreAction { action: Some(store_action::Action::Create(stored_object)) }
        })
        .collect();
    // The recovered objects carry versions from the old log, and a new log restarts its indexes.
    StoreTransaction { actions, time_ns: now_ns, version_base: view.version(), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::Service;

    use super::*;

    #[test]
    fn zero_task_history_limit_is_not_replaced_by_default() {
        let spec = |task_history_limit| ClusterSpec { task_history_limit, ..ClusterSpec::default() };
        assert_eq!(with_cluster_spec_defaults(spec(None)).task_history_limit, Some(5));
        assert_eq!(with_cluster_spec_defaults(spec(Some(0))).task_history_limit, Some(0));
        assert_eq!(with_cluster_spec_defaults(spec(Some(-1))).task_history_limit, Some(-1));
    }

    #[test]
    fn bootstrap_transaction_is_split_and_resumes_after_interruption() {
        let cluster = Cluster { id: "c".into(), ..Cluster::default() };
        let mut actions = vec![create(cluster)];
        for index in 0..5 {
            let mut service = Service { id: format!("s{index}").into(), ..Service::default() };
            service.allocation_error = "x".repeat(1 << 20);
            actions.push(create(service));
        }
        let first = StoreTransaction { actions, time_ns: 1, ..Default::default() };
        let all_parts = uncommitted_transactions(&View::default(), first.clone());
        assert_eq!(all_parts.len(), 5, "each part is one service, as two and their frames are too much");
        for cut in 0..=all_parts.len() {
            let mut view = View::default();
            let parts = |view: &View| uncommitted_transactions(view, first.clone());
            for (index, part) in parts(&view).into_iter().take(cut).enumerate() {
                view.apply_transaction(&part, index as u64 + 1).unwrap();
            }
            assert_eq!(view.cluster().is_some(), cut == all_parts.len());
            for (index, part) in parts(&view).into_iter().enumerate() {
                view.apply_transaction(&part, index as u64 + 10).unwrap();
            }
            assert!(view.cluster().is_some() && view.services().len() == 5);
            assert!(parts(&view).is_empty());
        }
    }

    #[test]
    fn force_new_cluster_makes_local_node_manager_even_if_stored_as_worker() {
        use skep_cluster_model::{Node, NodeRole};
        let local = Node { id: "n".into(), role: NodeRole::Worker, ..Node::default() };
        let actions = vec![create(Cluster { id: "c".into(), ..Cluster::default() }), create(local)];
        let before = view_from_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }).unwrap();
        let after = view_from_transaction(&build_recovery_transaction(&before, "n", "10.0.0.1:2377", 2)).unwrap();
        let local = &after.nodes()["n"];
        assert_eq!((local.role, local.spec.desired_role), (NodeRole::Manager, NodeRole::Manager));
    }
}
