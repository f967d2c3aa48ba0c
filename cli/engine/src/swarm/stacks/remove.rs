//! `stack rm`: removes a stack's releases, services, secrets, configs and networks.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    ListNodesRequest, ListTasksRequest, RemoveReleasesRequest, RemoveServiceRequest, Trial, TryChangesRequest,
};
use skep_cluster_model::{Node, Task};

use super::deploy::StepNotice;
use super::plan::Kind;
use super::stack_filters;
use super::state::belongs_to_stack;
use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::host::networks::ListNetworks;
use crate::swarm::blobs::{BlobKind, ListBlobs};
use crate::swarm::services::ListServices;
use crate::swarm::services::tasks::{ListTasks, ListedTask};

/// How often to poll for the end of tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The result of removing a stack.
#[derive(Debug, Default)]
pub struct RemovedStack {
    /// How many objects the stack had.
    pub count: usize,
    /// The IDs of the stack's services.
    pub services: Vec<String>,
    /// The errors for objects that could not be removed.
    pub failures: Vec<Error>,
}

impl Swarm {
    /// Removes all of a stack's objects and reports each to `report`. Its history is deleted too. The tasks stop in
    /// the background.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn remove_stack(&self, stack: &str, report: &mut dyn FnMut(StepNotice)) -> Result<RemovedStack> {
        let mut removed_stack = RemovedStack::default();
        // Remove the releases first, because a running release could recreate services.
        self.client().remove_releases(RemoveReleasesRequest { stack: stack.to_owned() }).await?;
        for service in self.list_services(&ListServices { filters: stack_filters(stack) }).await? {
            report(StepNotice::new("Removing", Kind::Service, service.name()));
            removed_stack.record_result(self.remove_service(&service.id).await.map(drop));
            removed_stack.services.push(service.id);
        }
        // Remove the jobs of `service run` too, because their tasks keep their service's secrets and networks in use.
        let one_off_jobs = self.remove_one_off_jobs(&removed_stack.services).await?;
        removed_stack.services.extend(one_off_jobs);
        for (kind, step_kind) in [(BlobKind::Secret, Kind::Secret), (BlobKind::Config, Kind::Config)] {
            for object in self.list_blobs(kind, &ListBlobs { filters: stack_filters(stack) }).await? {
                report(StepNotice::new("Removing", step_kind, object.name()));
                removed_stack.record_result(self.remove_blob(kind, &object.id).await);
            }
        }
        let networks = self.engine().list_networks(&ListNetworks::default()).await?.networks.into_iter();
        for network in networks
            .filter(|candidate| candidate.scope == "swarm" && belongs_to_stack(candidate.labels.as_ref(), stack))
        {
            report(StepNotice::new("Removing", Kind::Network, &network.name));
            removed_stack.record_result(self.engine().remove_network(&network.id).await);
        }
        Ok(removed_stack)
    }

    /// What the removal of a stack does to the routes of other services. It is empty if the leader cannot tell.
    pub async fn stack_removal_warnings(&self, stack: &str) -> Vec<String> {
        let services = self.list_services(&ListServices { filters: stack_filters(stack) }).await.unwrap_or_default();
        let removals = services.into_iter().map(|it| Change::RemoveService(RemoveServiceRequest { r#ref: it.id }));
        let trials = removals.map(|change| Trial { change: Some(change) }).collect();
        self.client()
            .try_rollback(TryChangesRequest { trials })
            .await
            .map(|response| response.warnings)
            .unwrap_or_default()
    }

    /// The remaining tasks of a removed stack, except those on down nodes.
    ///
    /// # Errors
    /// As [`Swarm::list_tasks`].
    pub async fn ending_tasks(&self, stack: &str, mut filters: Filters) -> Result<Vec<ListedTask>> {
        filters.add("label", format!("{}={stack}", super::NAMESPACE));
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes.into_iter().map(Node::from);
        let node_ids = nodes.filter(|node| !node.is_down()).map(|node| node.id.to_string()).collect();
        self.list_tasks(&ListTasks { node_ids, filters, ..ListTasks::default() }).await
    }

    /// Waits until the removed services' tasks have stopped, except those on down nodes.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn wait_for_tasks_to_stop(&self, services: &[String]) -> Result<()> {
        let request = ListTasksRequest { service_ids: services.to_vec(), ..ListTasksRequest::default() };
        while !services.is_empty() {
            let mut tasks = self.client().list_tasks(request.clone()).await?.tasks.into_iter().map(Task::from);
            let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes.into_iter().map(Node::from);
            let live_nodes: BTreeSet<_> = nodes.filter(|node| !node.is_down()).map(|node| node.id).collect();
            if !tasks.any(|task| task.is_on_its_node() && live_nodes.contains(&task.node_id)) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl RemovedStack {
    fn record_result(&mut self, remove_result: Result<()>) {
        self.count += 1;
        match remove_result {
            // Not found means that another client removed it first.
            Err(error) if error.kind() != ErrorKind::NotFound => self.failures.push(error),
            _ => {}
        }
    }
}
