//! Restores a swarm from a backup: its services, networks, settings, certificate authority and join tokens. Its nodes
//! reconnect by themselves if they still reach a manager at this node's address; otherwise they must join again. A host
//! with the hostname and address of a saved node takes over that node's identity.

use std::net::{IpAddr, SocketAddr};

use skep_cluster_api::{InitRequest, RestoreFrom, StoreTransaction};
use skep_cluster_manager::ca;
use skep_cluster_manager::releases::history::abort_saved_releases;
use skep_cluster_manager::volumes::distrust_saved_volumes;
use skep_cluster_model::{Node, NodeRole, NodeSpec};
use skep_cluster_store::{View, create, update};
use skep_cluster_transport::Caller;
use skep_cluster_transport::pki::IssuedCertificate;
use skep_common::ErrorKind;

use super::keys::Autolock;
use super::layout::{Layout, file_error};
use super::setup::{SetupOutcome, bind_manager_port, create_state_dir, parse_addresses};
use super::state::{NodeFiles, State, StoredManager, parse_availability};
use super::{NodeConfig, NodeError, bootstrap};

/// Creates the first manager's files from a backup.
///
/// # Errors
/// If the backup cannot be used or a file cannot be created. No partial state remains.
pub(super) async fn restore_swarm_from_backup(
    config: &NodeConfig,
    layout: &Layout,
    request: &InitRequest,
    backup_source: &RestoreFrom,
) -> Result<SetupOutcome, NodeError> {
    let addresses = parse_addresses(&request.listen_addr, &request.advertise_addr, &request.data_path_addr)?;
    let path = std::path::Path::new(&backup_source.path);
    let file = skep_cluster_store::backup::read_snapshot_file(path).map_err(file_error("read", path))?;
    let restore_error = |error: skep_cluster_model::error::Error| {
        NodeError::refused(error.kind(), format!("{}: {error}", backup_source.path))
    };
    let mut view = skep_cluster_store::backup::decrypt_snapshot(&file, &backup_source.key).map_err(restore_error)?;
    let listener = bind_manager_port(&addresses.listen).await?;
    let env = &config.env;
    let description = config.executor.describe(&addresses.data_path).await?;
    let advertised_addr: Option<SocketAddr> = addresses.advertise.parse().ok();
    let previous_node =
        advertised_addr.and_then(|socket_addr| find_own_node(&view, &description.hostname, socket_addr.ip()));
    let id = previous_node.as_ref().map_or_else(|| env.random.id(), |node| node.id.to_string());
    let now_ns = env.clock.now_ns();
    let caller = Caller {
        node_id: id.as_str().into(),
        role: NodeRole::Manager,
        cluster_id: view.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default(),
        addr: advertised_addr,
    };
    let local_node =
        Node { description: Some(description), ..ca::new_node(&caller, parse_availability(request.availability)) };
    let action = match previous_node {
        Some(previous_node) => {
            let spec = NodeSpec { desired_role: local_node.role, ..previous_node.spec.clone() };
            update(Node { spec, role: local_node.role, description: local_node.description, ..previous_node })
        }
        None => create(local_node),
    };
    let actions = std::iter::once(action)
        .chain(distrust_saved_volumes(&view, now_ns))
        .chain(abort_saved_releases(&view, now_ns))
        .chain(view.make_inert())
        .collect();
    let join_transaction = StoreTransaction { actions, time_ns: now_ns, ..StoreTransaction::default() };
    let apply_result = view.apply_transaction(&join_transaction, view.version() + 1);
    apply_result.map_err(|error| NodeError::refused(ErrorKind::Internal, error.to_string()))?;
    let (key, chain_pem) =
        ca::self_issue_certificate(&view, &id, &config.external_ca_client(None), env.clock.now()).await?;
    let root = view.cluster().and_then(|cluster| cluster.root_ca.clone()).unwrap_or_default();
    let recovery_transaction = bootstrap::build_recovery_transaction(&view, &id, &addresses.advertise, now_ns);
    let issued_certificate =
        IssuedCertificate { node_id: id.clone(), role: caller.role, chain_pem, cluster_id: caller.cluster_id };
    let local_manager = StoredManager { node_id: id, addr: addresses.advertise.clone() };
    let node_state = State::new(&issued_certificate, addresses, vec![local_manager]);
    // The secrets of an autolocked swarm must not reach the disk under a plaintext key, however briefly.
    let autolock = view.cluster().map(|cluster| Autolock::from_cluster(cluster)).transpose()?.unwrap_or_default();
    let unlock_key = autolock.key.clone();
    create_state_dir(layout, |dir| {
        let files = NodeFiles::create_with_autolock(
            dir,
            autolock,
            &root.cert_pem,
            &key,
            &issued_certificate.chain_pem,
            &node_state,
        )?;
        bootstrap::save_bootstrap_transaction(&files.bootstrap_path(), &files.disk_key(), &recovery_transaction)
    })?;
    Ok(SetupOutcome { listener: Some(listener), unlock_key })
}

/// This host's node in the backup. The host inherits its labels and the volumes that tasks are pinned to.
fn find_own_node(view: &View, hostname: &str, address: IpAddr) -> Option<Node> {
    let is_this_host = |node: &Node| node.hostname() == hostname && node.status.addr.parse() == Ok(address);
    // If the host has joined more than once, take its newest node.
    let candidates = view.nodes().values().filter(|node| is_this_host(node) && !node.has_left());
    candidates.max_by_key(|node| node.meta.created_at_ns).map(|node| Node::clone(node))
}
