//! Reports which managers are reachable and how current each one's Raft log is, for recovery from a lost quorum.

use futures::future::join_all;
use skep_cluster_api::raft_membership_client::RaftMembershipClient;
use skep_cluster_api::{ManagerPeer, ManagerPosition, PositionRequest, PositionResponse};
use skep_cluster_model::{Node, NodeRole};
use skep_cluster_transport::{REFUSED_PREFIX, describe_status, refusal_reason};

use super::ActiveNode;

impl ActiveNode {
    /// Queries every manager's Raft log position, this one first. `None` if this node is a worker.
    pub(in crate::node) async fn query_manager_log_positions(&self) -> Option<Vec<ManagerPosition>> {
        if self.role() != NodeRole::Manager {
            return None;
        }
        let node_state = self.state().clone();
        let local_manager = ManagerPeer { node_id: node_state.node_id, addr: node_state.advertise_addr };
        let raft = self.manager.borrow().as_ref().map(|manager| manager.raft().clone());
        let (log_position, managers) = match &raft {
            Some(raft) => {
                let voters = raft.members().into_iter().filter(|member| member.voter);
                (Ok(raft.log_position()), voters.map(|m| ManagerPeer { node_id: m.node_id, addr: m.addr }).collect())
            }
            None => (
                Err(format!("the manager on this node is not running: {}", self.swarm_info().error)),
                self.managers.known_managers(),
            ),
        };
        let other_managers = managers.into_iter().filter(|manager| manager.node_id != local_manager.node_id);
        let position_queries = other_managers.map(|manager| async move {
            let log_position = self.query_raft_log_position(&manager.addr).await;
            to_manager_position(manager, log_position)
        });
        let other_managers = join_all(position_queries).await;
        let mut log_positions = vec![to_manager_position(local_manager, log_position)];
        log_positions.extend(other_managers);
        // A manager that restarted without a quorum has applied nothing since its snapshot.
        if let Some(view) = raft.map(|raft| raft.uncommitted_view()) {
            for manager in &mut log_positions {
                let node = view.nodes().get(manager.node_id.as_str());
                manager.hostname = node.map(|node| Node::hostname(node).to_owned()).unwrap_or_default();
            }
        }
        Some(log_positions)
    }

    async fn query_raft_log_position(&self, addr: &str) -> Result<PositionResponse, String> {
        let query_future = async {
            let channel = self.peers.channel(addr).map_err(|error| error.to_string())?;
            match RaftMembershipClient::new(channel).position(PositionRequest {}).await {
                Ok(response) => Ok(response.into_inner()),
                Err(status) => Err(match refusal_reason(&status) {
                    Some(reason) => format!("{REFUSED_PREFIX}{reason}"),
                    None => describe_status(&status),
                }),
            }
        };
        let response = self.clock().timeout(self.config.timing.connect_timeout(), query_future).await;
        response.unwrap_or_else(|_| Err("no answer in time".to_owned()))
    }
}

fn to_manager_position(manager: ManagerPeer, position: Result<PositionResponse, String>) -> ManagerPosition {
    let (query_error, PositionResponse { leads: is_leader, newest: last_position }) = match position {
        Ok(position) => (String::new(), position),
        Err(reason) => (reason, PositionResponse::default()),
    };
    ManagerPosition {
        node_id: manager.node_id,
        addr: manager.addr,
        hostname: String::new(),
        silence: query_error,
        leads: is_leader,
        newest: last_position,
    }
}
