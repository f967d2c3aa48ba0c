//! The refusal of nodes and running containers that are older than the previous release. The installer, `swarm upgrade` and the agent
//! check this before they change anything.

use std::time::Duration;

use skep_cluster_api::ListNodesRequest;
use skep_cluster_model::{Node, version};
use skep_common::release;

use crate::Engine;
use crate::client::Swarm;
use crate::error::{Error, Result};

/// How long the installer waits for the list of nodes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
pub(crate) const RESTART_CONTAINERS: &str =
    "restart them with `skep restart`, or replace a service's tasks with `skep service update --force`";

impl Engine {
    /// Checks that this release works with what runs on this host, and on a manager with the swarm's nodes.
    ///
    /// # Errors
    /// A running container or a node that is up has a release that is too old. The error names them.
    pub async fn check_upgradable(&self) -> Result<()> {
        // Without a leader to ask, no node is known to be up. The managers refuse each node that is too old when it connects.
        let list_nodes = async { self.swarm().await?.list_node_objects().await };
        if let Ok(Ok(nodes)) = tokio::time::timeout(LEADER_TIMEOUT, list_nodes).await {
            check_nodes(&nodes)?;
        }
        self.check_containers_not_too_old()
    }

    pub(crate) fn check_containers_not_too_old(&self) -> Result<()> {
        let names = self.roots().too_old_containers();
        if names.is_empty() {
            return Ok(());
        }
        let (reason, previous) =
            (release::too_old(&format!("containers {} were started by", names.join(", "))), release::PREVIOUS);
        Err(Error::conflict(format!(
            "{reason}. Stop them with `skep stop`. Or install {previous} first, and {RESTART_CONTAINERS}"
        )))
    }
}

impl Swarm {
    pub(crate) async fn check_nodes_not_too_old(&self) -> Result<()> {
        check_nodes(&self.list_node_objects().await?)
    }

    async fn list_node_objects(&self) -> Result<Vec<Node>> {
        Ok(self.client().list_nodes(ListNodesRequest {}).await?.nodes.into_iter().map(Node::from).collect())
    }
}

fn check_nodes(nodes: &[Node]) -> Result<()> {
    let is_too_old = |node: &&Node| node.description.as_ref().is_some_and(|it| version::is_too_old(it.level));
    let names = Vec::from_iter(nodes.iter().filter(|node| !node.is_down()).filter(is_too_old).map(Node::hostname));
    match names[..] {
        [] => Ok(()),
        [name] => Err(version::refusal(&format!("node {name} runs")).into()),
        _ => Err(version::refusal(&format!("nodes {} run", names.join(", "))).into()),
    }
}
