//! Says which data a node takes with it when it is removed, and how to get that back.

use skep_cluster_api::{ListVolumesRequest, VolumeCopy};
use skep_cluster_model::data_guard::{restore_advice, subject};

use crate::Result;
use crate::client::Swarm;

impl Swarm {
    /// Returns one warning for each volume or directory on the node that a replica needs.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn data_left_on_node(&self, node: &str) -> Result<Vec<String>> {
        let volumes = self.client().list_volumes(ListVolumesRequest {}).await?.volumes;
        // The removal itself reports an unknown node, with Docker's message.
        let Ok(node) = self.node(node).await else { return Ok(Vec::new()) };
        let warnings = volumes.iter().filter_map(|status| {
            let VolumeCopy { name, hostname, .. } = status.copy.as_ref().filter(|copy| copy.node_id == node.id)?;
            let user = status.users.iter().find(|user| user.slot != 0 && user.has_affinity)?;
            Some(format!(
                "{hostname} has the only copy of the data of {}.{}, in {}. Without that node, the task waits: {}, or join the host \
                 again. Before a restore, switch the host off: its task may still run. To start it empty, run `skep volume accept-loss {name} --from {hostname}`.",
                user.service,
                user.slot,
                subject(name),
                restore_advice(name, None)
            ))
        });
        Ok(warnings.collect())
    }
}
