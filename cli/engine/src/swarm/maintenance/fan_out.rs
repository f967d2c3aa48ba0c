//! Sends a maintenance request from a manager to every node. One node's failure does not affect the others.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use serde::de::DeserializeOwned;
use skep_cluster_api::{ListServicesRequest, ListVolumesRequest, ListVolumesResponse, MountType, VolumePhase};
use skep_common::names::natural_order;
use tokio::time::timeout;

use super::log_archive::{LogArchiveReport, LogArchiveRequest};
use super::messages::{NodeDiskUsage, NodePrune, PruneSelection, Request};
use crate::ErrorKind;
use crate::client::Swarm;
use crate::docker::node::Node;
use crate::docker::volume::Volume;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::swarm::nodes::ListNodes;

/// The maximum number of nodes that handle a request concurrently.
const CONCURRENCY: usize = 32;
/// How long a node may take. Measuring disk usage and pruning both walk every file of the node's volumes and containers.
const USAGE_TIMEOUT: Duration = Duration::from_secs(120);
const PRUNE_TIMEOUT: Duration = Duration::from_secs(900);

/// The result of a maintenance request on one node.
#[derive(Debug)]
pub struct NodeResult<T> {
    /// The node's ID.
    pub node_id: String,
    /// The node's host name, or its ID if it has reported none.
    pub hostname: String,
    /// The outcome of the request on this node. An error does not repeat the node's name.
    pub result: Result<T>,
}

impl Swarm {
    /// The disk usage of every node, by host name; with `verbose`, also that of each object.
    ///
    /// # Errors
    /// The nodes cannot be listed, for example [`ErrorKind::NotAManager`].
    pub async fn disk_usage_of_all_nodes(&self, verbose: bool) -> Result<Vec<NodeResult<NodeDiskUsage>>> {
        let request = Request::DiskUsage { verbose };
        self.for_each_node(|node_id| self.call_node(node_id, &request, USAGE_TIMEOUT)).await
    }

    /// Operates on the log archive of every node.
    ///
    /// # Errors
    /// The nodes cannot be listed.
    pub async fn manage_log_archives(&self, request: LogArchiveRequest) -> Result<Vec<NodeResult<LogArchiveReport>>> {
        let request = Request::LogArchive(request);
        self.for_each_node(|node_id| self.call_node(node_id, &request, USAGE_TIMEOUT)).await
    }

    /// The volumes of every node that match the filters of `volume ls`, with their sizes.
    pub(crate) async fn volume_usage_of_all_nodes(&self, filters: &Filters) -> Result<Vec<NodeResult<Vec<Volume>>>> {
        // Validate the filters here, so that an invalid one gives a single error instead of one per node.
        filters.reject_unknown_keys(&["dangling", "driver", "label", "name"])?;
        filters.flag("dangling")?;
        filters.names("name")?;
        let request = Request::VolumeUsage { filters: filters.clone() };
        self.for_each_node(|node_id| self.call_node(node_id, &request, USAGE_TIMEOUT)).await
    }

    /// Prunes on every node. Keeps services' current and previous images, the volumes that hold their data, and volumes that
    /// are being moved, backed up or restored.
    ///
    /// # Errors
    /// A filter is invalid, or the nodes or services cannot be listed. In these cases nothing has been removed.
    pub async fn prune_all_nodes(&self, selection: PruneSelection) -> Result<Vec<NodeResult<NodePrune>>> {
        let selection = &selection.normalize()?;
        let mounted_volumes = &match selection.volumes {
            Some(_) => self.list_mounted_volume_names().await?,
            None => BTreeSet::new(),
        };
        self.for_each_node(|node_id| async move {
            let mut spared_volumes = BTreeSet::new();
            if selection.volumes.is_some() {
                // List the volumes again for each node, whose prune may start minutes after the first node's.
                let volume_listing = self.client().list_volumes(ListVolumesRequest {}).await.map_err(|error| {
                    Error::from(error).because("nothing was pruned: cannot ask the leader which volumes services use")
                })?;
                spared_volumes = volumes_to_spare(&volume_listing, mounted_volumes, &node_id);
            }
            let request = Request::Prune { selection: selection.clone(), spared_volumes };
            self.call_node(node_id, &request, PRUNE_TIMEOUT).await
        })
        .await
    }

    /// Removes a volume from a node, unless a container uses it or it has been created again.
    pub(crate) async fn remove_volume_on_node(&self, node_id: &str, name: &str, created_at: &str) -> Result<()> {
        let request = Request::RemoveVolume { name: name.to_owned(), created_at: created_at.to_owned() };
        self.call_node(node_id.to_owned(), &request, PRUNE_TIMEOUT).await
    }

    async fn list_mounted_volume_names(&self) -> Result<BTreeSet<String>> {
        let services = self.client().list_services(ListServicesRequest::default()).await?.services;
        let specs = services.into_iter().flat_map(|service| [service.spec, service.previous_spec]);
        let containers = specs.filter_map(|spec| spec?.task?.container);
        let mounts = containers.flat_map(|container| container.mounts);
        Ok(mounts.filter(|mount| mount.r#type() == MountType::Volume).map(|mount| mount.source).collect())
    }

    /// Runs `call` with the ID of each node that is not down.
    pub(crate) async fn for_each_node<T, F>(&self, call: impl Fn(String) -> F) -> Result<Vec<NodeResult<T>>>
    where
        F: Future<Output = Result<T>>,
    {
        let mut node_requests = Vec::new();
        for node in self.list_nodes(&ListNodes::default()).await? {
            let response = call(node.id.clone());
            node_requests.push(await_unless_down(node, response));
        }
        let mut results: Vec<NodeResult<T>> = stream::iter(node_requests).buffer_unordered(CONCURRENCY).collect().await;
        results.sort_by(|a, b| natural_order(&a.hostname, &b.hostname).then_with(|| a.node_id.cmp(&b.node_id)));
        Ok(results)
    }

    pub(crate) async fn call_node<T: DeserializeOwned>(
        &self,
        node_id: String,
        request: &Request,
        limit: Duration,
    ) -> Result<T> {
        let malformed_error =
            |error| Error::new(ErrorKind::Internal, format!("malformed maintenance message: {error}"));
        let request = serde_json::to_vec(request).map_err(malformed_error)?;
        let response = timeout(limit, self.client().maintain(&node_id, request)).await.map_err(|_| {
            Error::new(ErrorKind::Timeout, format!("no answer within {} s; it may still be working", limit.as_secs()))
        })?;
        let response = response.map_err(|error| match error.kind() {
            ErrorKind::Unavailable => Error::from(error).because("cannot reach it on port 7946/tcp"),
            _ => error.into(),
        })?;
        serde_json::from_slice(&response).map_err(malformed_error)
    }
}

pub(crate) async fn await_unless_down<T>(node: Node, response: impl Future<Output = Result<T>>) -> NodeResult<T> {
    let node_result = match node.status.state.as_deref() {
        Some("down") => {
            Err(Error::new(ErrorKind::Unavailable, "it is down: start it or, if it is lost, run `skep node rm`"))
        }
        _ => response.await,
    };
    let hostname = if node.hostname().is_empty() { node.id.clone() } else { node.hostname().to_owned() };
    NodeResult { node_id: node.id, hostname, result: node_result }
}

/// The volumes that a prune must keep on a node. `mounted_names` has the volume names in services' current and previous mounts.
fn volumes_to_spare(
    volume_listing: &ListVolumesResponse,
    mounted_names: &BTreeSet<String>,
    node_id: &str,
) -> BTreeSet<String> {
    let mut spared_volumes = mounted_names.clone();
    for volume in &volume_listing.volumes {
        let Some(copy) = volume.copy.as_ref().filter(|copy| copy.node_id == node_id) else { continue };
        if !volume.users.is_empty() || !volume.kept_for.is_empty() {
            spared_volumes.insert(copy.name.clone());
        }
    }
    for operation in &volume_listing.operations {
        let has_ended = matches!(operation.phase(), VolumePhase::Complete | VolumePhase::Failed);
        let involves_node = operation.source == node_id || operation.destination == node_id;
        if involves_node && !(has_ended && operation.cleanup_nodes.is_empty()) {
            spared_volumes.extend(operation.volumes.iter().cloned());
        }
    }
    spared_volumes
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{VolumeCopy, VolumeOperation, VolumeStatus, VolumeUser};

    use super::*;

    #[test]
    fn prune_all_nodes_keeps_volumes_used_by_services_or_unfinished_moves() {
        let copy = |node: &str, users| VolumeStatus {
            copy: Some(VolumeCopy { name: "data".into(), node_id: node.into(), ..VolumeCopy::default() }),
            users: vec![VolumeUser::default(); users],
            ..VolumeStatus::default()
        };
        let operation = |name: &str, phase: VolumePhase, cleanups| VolumeOperation {
            volumes: vec![name.into()],
            source: "b".into(),
            destination: "c".into(),
            phase: phase.into(),
            cleanup_nodes: vec!["b".to_owned(); cleanups],
            ..VolumeOperation::default()
        };
        let state = ListVolumesResponse {
            volumes: vec![copy("a", 1), VolumeStatus { problem: "outdated".into(), ..copy("b", 0) }],
            operations: vec![
                operation("moving", VolumePhase::Copying, 0),
                operation("ending", VolumePhase::Failed, 1),
                operation("moved", VolumePhase::Complete, 0),
            ],
            ..ListVolumesResponse::default()
        };
        let mounted = BTreeSet::from(["data".to_owned(), "unlocated".to_owned()]);
        let spared = ["a", "b", "c"].map(|node| Vec::from_iter(volumes_to_spare(&state, &mounted, node)).join(" "));
        assert_eq!(spared, ["data unlocated", "data ending moving unlocated", "data ending moving unlocated"]);
    }
}
