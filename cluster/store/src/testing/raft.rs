//! A Raft member for the tests of the crates above the store.

use std::io;
use std::path::Path;
use std::sync::Arc;

use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_transport::{Peers, WireError};

use crate::raft::{DiskKey, Node, RaftId, RaftNode, RaftSettings, SystemFiles};

/// Starts the only voter of a new cluster, and waits until it leads. It has `learners` that it cannot reach, so they never catch up.
pub async fn lone_leader(dir: &Path, node_id: &str, learners: &[(RaftId, &str)]) -> io::Result<Arc<RaftNode>> {
    let settings = RaftSettings {
        dir: dir.join("raft"),
        files: Arc::new(SystemFiles::default()),
        key: Arc::new(DiskKey::new(&[9; 32]).map_err(io::Error::other)?),
        node_id: node_id.into(),
        addr: format!("{node_id}:2377"),
        peers: Arc::new(Peers::with_connector(|_| Err(WireError::NoManagers))),
        timing: Timing::default(),
        env: AgentEnv::system(),
        snapshot_interval: 20,
    };
    let node = RaftNode::start(settings).await.map_err(io::Error::other)?;
    node.initialize_single_member_cluster().await.map_err(io::Error::other)?;
    node.leadership().wait_for(|now| now.leading).await.map_err(io::Error::other)?;
    for &(raft_id, node_id) in learners {
        let learner = Node { node_id: node_id.into(), addr: format!("{node_id}:2377") };
        let change = openraft::ChangeMembers::AddNodes([(raft_id, learner)].into());
        node.raft.change_membership(change, false).await.map_err(io::Error::other)?;
    }
    Ok(node)
}
