//! Says what a drain would do with each task of a node.

use skep_cluster_api::{ListNodesRequest, ListServicesRequest, ListTasksRequest};
use skep_cluster_model::{Mode, Node, Service, Task};

use crate::client::Swarm;
use crate::error::Result;

impl Swarm {
    /// One sentence for each task that runs on the node, with those that stay first. Changes nothing.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if there is no such node.
    pub async fn plan_drain(&self, node: &str, moves_volumes: bool) -> Result<Vec<String>> {
        let (node_id, client) = (self.node(node).await?.id, self.client());
        let services = client.list_services(ListServicesRequest::default()).await?.services;
        let services = Vec::from_iter(services.into_iter().map(Service::from));
        let nodes = client.list_nodes(ListNodesRequest {}).await?.nodes.into_iter().map(Node::from);
        let other_nodes = Vec::from_iter(nodes.filter(|node| node.id != node_id && node.may_take_tasks()));
        let tasks = client.list_tasks(ListTasksRequest::default()).await?.tasks.into_iter().map(Task::from);
        let mut sentences = Vec::new();
        for task in tasks.filter(|task| task.node_id == node_id && task.is_desired_to_run() && task.is_on_its_node()) {
            let Some(service) = services.iter().find(|service| service.id == task.service_id) else { continue };
            let has_data = service.has_volume_affinity() && service.volume_nodes.contains_key(&task.slot);
            let fate = match service.spec.mode {
                Mode::Replicated(_) if has_data && !moves_volumes && !service.spec.move_volumes_on_drain => {
                    "stays if its volumes have files, because this drain does not move volumes"
                }
                Mode::Replicated(_) if !other_nodes.iter().any(task.spec.constraint_filter()) => {
                    "stays, because no other node can run it"
                }
                Mode::Replicated(_) if has_data => "stops, and moves to another node with its volumes",
                Mode::Replicated(_) => "moves to another node, if one has room for it",
                _ => "stops",
            };
            sentences.push((!fate.starts_with("stays"), format!("{} {fate}", task.slot_name())));
        }
        sentences.sort();
        Ok(sentences.into_iter().map(|(_, sentence)| sentence).collect())
    }
}
