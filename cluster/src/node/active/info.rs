//! What a node says about its own membership.

use skep_cluster_api::{InfoResponse, LocalState};
use skep_cluster_model::{Node, NodeRole};
use skep_cluster_store::Store;

use super::{ActiveNode, get_locked_string};
use crate::node::manager::Membership;

impl ActiveNode {
    /// The swarm's part of `skep info`.
    pub(in crate::node) fn swarm_info(&self) -> InfoResponse {
        let node_state = self.state().clone();
        let manager = self.manager.borrow().clone();
        let certificate_error = self.certificate_error().unwrap_or_default();
        let errors = [certificate_error, get_locked_string(&self.error), get_locked_string(&self.worker_error)];
        let error = errors.into_iter().filter(|error| !error.is_empty()).collect::<Vec<_>>().join("; ");
        let is_raft_member = manager
            .as_ref()
            .is_none_or(|running_manager| *running_manager.watch_raft_membership().borrow() == Membership::Member);
        let mut info = InfoResponse {
            node_id: node_state.node_id.clone(),
            node_addr: node_state.data_path_addr.clone(),
            cluster_id: node_state.cluster_id.clone(),
            control_available: manager.is_some(),
            managers: self.managers.known_managers(),
            unlock_version: self.files.keys().autolock_version(),
            has_session: self.session.borrow().is_some() && self.session_error.borrow().is_none(),
            error,
            ..InfoResponse::default()
        };
        info.set_state(match (is_raft_member, info.error.is_empty()) {
            (_, false) => LocalState::Error,
            (true, true) => LocalState::Active,
            (false, true) => LocalState::Pending,
        });
        // Only the first error is reported, so check root causes before the errors that they lead to.
        if info.error.is_empty() {
            info.error = get_locked_string(&self.address_error);
        }
        if info.error.is_empty() {
            info.error = manager.as_ref().map(|manager| manager.address_error()).unwrap_or_default();
        }
        if info.error.is_empty() {
            info.error = manager.as_ref().and_then(|manager| manager.term_error()).unwrap_or_default();
        }
        if info.error.is_empty() {
            info.error = self.session_error.borrow().clone().unwrap_or_default();
        }
        if let Some(manager) = manager {
            if info.error.is_empty() {
                info.error = manager.raft().storage_error().unwrap_or_default();
            }
            let view = manager.raft().view();
            let manager_count = view.nodes().values().filter(|node| node.role == NodeRole::Manager).count();
            info.is_leader = manager.raft().leadership().borrow().leading;
            info.node_count = u32::try_from(view.nodes().len()).unwrap_or(u32::MAX);
            info.manager_count = u32::try_from(manager_count).unwrap_or(u32::MAX);
            info.external_cas = view.cluster().map(|cluster| cluster.spec.external_cas.clone()).unwrap_or_default();
            info.set_placement_strategy(view.cluster().map(|cluster| cluster.placement_strategy()).unwrap_or_default());
            info.error = match &*manager.watch_raft_membership().borrow() {
                Membership::Joining(reason) if info.error.is_empty() && info.state() == LocalState::Pending => {
                    reason.clone()
                }
                _ => info.error,
            };
        }
        if info.error.is_empty() {
            info.error = Node::disk_error_message(&self.health.condition(self.clock().instant()).1);
        }
        if info.error.is_empty() {
            info.error = get_locked_string(&self.snapshot_error);
        }
        info
    }
}
