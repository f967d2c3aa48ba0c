//! Recovery from a lost quorum (`--force-new-cluster`) and from a change of the host's address.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use skep_cluster_api::{InitRequest, InitResponse, StoreTransaction};
use skep_cluster_manager::ca;
use skep_cluster_manager::volumes::role::separate_writer;
use skep_cluster_model::error::format_error_chain;
use skep_cluster_model::{Cluster, NodeAvailability, NodeRole};
use skep_cluster_store::{View, create, update};
use skep_cluster_transport::pki;
use skep_common::ErrorKind;

use super::{ActiveNode, KnownManager, get_locked_string, set_locked_string};
use crate::node::addresses::{self, AddressChange};
use crate::node::setup::{Addresses, bind_manager_port, parse_addresses};
use crate::node::{NodeError, bootstrap};

/// Poll interval for the host's addresses, in milliseconds before scaling.
const ADDRESS_POLL_MS: u64 = 3000;

impl ActiveNode {
    /// Creates a single-manager swarm from this manager's state, to recover from a lost quorum. It uses the addresses
    /// in `request`, or its previous ones where none are given.
    ///
    /// # Errors
    /// If the node is not a manager, never received the state, or cannot start with it. The node is unchanged unless its Raft log has
    /// already been reset.
    pub(in crate::node) async fn force_new_cluster(&self, request: &InitRequest) -> Result<InitResponse, NodeError> {
        if self.role() != NodeRole::Manager {
            return Err(NodeError::refused(
                ErrorKind::NotAManager,
                "--force-new-cluster is for a manager, which has the swarm's state; this node is a worker: run it on a manager",
            ));
        }
        // Validate the settings now: the caller applies them afterwards, when it is too late to reject the request.
        bootstrap::check_swarm_settings(request)?;
        let addresses = self.requested_addresses(request)?;
        {
            // If this fails, the supervisor restarts the previous manager.
            let _replace_guard = self.replacing.lock().await;
            self.stop_manager().await;
            let listener = bind_manager_port(&addresses.listen).await?;
            let view = self.build_recovery_state(request)?;
            let (id, key) = (self.identity().node_id, self.files.disk_key());
            let initial_transaction =
                bootstrap::build_recovery_transaction(&view, &id, &addresses.advertise, self.clock().now_ns());
            self.files
                .reset_raft_log(|path| bootstrap::save_bootstrap_transaction(path, &key, &initial_transaction))?;
            let sole_manager = KnownManager { node_id: id.to_string(), addr: addresses.advertise.clone() };
            self.switch_addresses(addresses, |managers| *managers = vec![sole_manager])?;
            self.start_manager(Some(listener)).await?;
        }
        self.wait_for_swarm_init().await
    }

    /// Builds the swarm state for `--force-new-cluster` from this manager's local Raft files. The state includes this manager's node, and
    /// has autolock enabled if the request specifies it.
    fn build_recovery_state(&self, request: &InitRequest) -> Result<View, NodeError> {
        // Without a quorum it is unknown which of the last entries were committed: all are kept.
        let mut view = self.load_state_from_raft_files()?;
        let Some(mut cluster) = view.cluster().map(|cluster| Cluster::clone(cluster)) else {
            return Err(NodeError::refused(
                ErrorKind::Conflict,
                "this manager has no copy of the swarm's state: run this on another manager, or leave and create a \
                 new swarm",
            ));
        };
        if request.spec.as_ref().is_some_and(|spec| spec.autolock) && !cluster.spec.autolock {
            (cluster.spec.autolock, cluster.unlock_key) = (true, pki::UnlockKey::generate().to_string());
            cluster.unlock_version += 1;
        }
        let mut backup_writer_update = None;
        if !cluster.backup_targets.is_empty() {
            backup_writer_update = separate_writer(&view, self.config.env.random.id());
        }
        let (mut actions, local_node) = (vec![update(cluster)], self.identity());
        actions.extend(backup_writer_update);
        actions.extend(view.pause_alert_targets(skep_cluster_store::alerts::is_heartbeat));
        if !view.nodes().contains_key(&local_node.node_id) {
            actions.push(create(ca::new_node(&local_node, NodeAvailability::Active)));
        }
        let recovery_transaction =
            StoreTransaction { actions, time_ns: self.clock().now_ns(), ..StoreTransaction::default() };
        let apply_result = view.apply_transaction(&recovery_transaction, view.version() + 1);
        apply_result.map_err(|error| NodeError::refused(ErrorKind::Internal, error.to_string()))?;
        Ok(view)
    }

    fn requested_addresses(&self, request: &InitRequest) -> Result<Addresses, NodeError> {
        let node_state = self.state().clone();
        let or_current = |requested_addr: &str, current_addr: String| {
            if requested_addr.is_empty() { current_addr } else { requested_addr.to_owned() }
        };
        let listen_addr = or_current(&request.listen_addr, node_state.listen_addr);
        let data_path = match (request.advertise_addr.as_str(), request.data_path_addr.as_str()) {
            ("", "") => node_state.data_path_addr,
            // If empty, the data path address defaults to the new advertise address.
            (_, requested_addr) => requested_addr.to_owned(),
        };
        parse_addresses(&listen_addr, &or_current(&request.advertise_addr, node_state.advertise_addr), &data_path)
    }

    /// Switches to new addresses. The worker reports them to the leader, as does the manager when it starts.
    ///
    /// # Errors
    /// The addresses cannot be saved yet. The node uses them anyway.
    fn switch_addresses(
        &self,
        addresses: Addresses,
        update_managers: impl FnOnce(&mut Vec<KnownManager>),
    ) -> Result<(), NodeError> {
        let node_state = {
            let mut node_state = self.state();
            node_state.set_addresses(addresses);
            update_managers(&mut node_state.managers);
            node_state.clone()
        };
        let save_result = self.save_state();
        self.managers.set_managers(node_state.manager_peers());
        self.worker.lock().unwrap_or_else(PoisonError::into_inner).cancel();
        save_result
    }

    /// Detects a change of the host's address and switches to the new one: until other nodes know it, they send to the
    /// old one.
    pub(super) async fn watch_host_address_changes(self: Arc<Self>) {
        let mut unconfirmed_addresses = None;
        loop {
            if self.has_unsaved_state.swap(false, Ordering::SeqCst) && self.save_state().is_ok() {
                tracing::info!("saved the node's addresses, which had failed before");
            }
            let node_state = self.state().clone();
            let detected_change = addresses::detect_address_change(&node_state);
            let message = detected_change.error_message();
            if !message.is_empty() && message != get_locked_string(&self.address_error) {
                tracing::warn!(error = message, "the node's swarm address is missing on this host; waiting for it");
            }
            set_locked_string(&self.address_error, message);
            let apply_result = match detected_change {
                AddressChange::Same | AddressChange::Lost(_) => {
                    unconfirmed_addresses = None;
                    Ok(())
                }
                AddressChange::Seen(local_flags, other_addresses) => {
                    unconfirmed_addresses = None;
                    self.state().own = local_flags;
                    self.state().beside = other_addresses;
                    self.save_state()
                }
                // Confirmed by two polls, since an address that is being reconfigured disappears briefly.
                AddressChange::Moved(addresses) if unconfirmed_addresses.as_ref() == Some(&addresses) => {
                    self.restart_with_new_addresses(addresses).await
                }
                AddressChange::Moved(addresses) => {
                    unconfirmed_addresses = Some(addresses);
                    Ok(())
                }
            };
            if let Err(error) = apply_result {
                tracing::warn!(error = %format_error_chain(&error), "cannot switch to the host's new IP address yet");
            }
            // Cancel safe: both arms only wait.
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.clock().sleep(self.config.timing.scaled_millis(ADDRESS_POLL_MS)) => {}
            }
        }
    }

    async fn restart_with_new_addresses(&self, addresses: Addresses) -> Result<(), NodeError> {
        tracing::info!(
            advertise = addresses.advertise,
            data_path = addresses.data_path,
            "the machine has a new address"
        );
        let _replacing = self.replacing.lock().await;
        let save_result = self.switch_addresses(addresses, |_| {});
        let is_manager = self.manager.borrow().is_some();
        if is_manager {
            self.stop_manager().await;
            self.start_manager(None).await?;
        }
        save_result
    }
}
