//! Control API for networks: create, list, inspect and remove.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_cluster_api::{
    CreateNetworkRequest, CreateNetworkResponse, GetNetworkRequest, GetNetworkResponse, ListNetworksRequest,
    ListNetworksResponse, RemoveNetworkRequest, RemoveNetworkResponse,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Network, NetworkSpec, Node, NodeId, Task, TaskState, subnet};
use skep_cluster_store::{View, create, update};
use tonic::Request;

use super::{ControlService, network_spec, refs, spec};
use crate::releases::check_not_needed;

impl ControlService {
    pub(super) async fn create_network(
        &self,
        request: Request<CreateNetworkRequest>,
    ) -> Result<CreateNetworkResponse, Error> {
        let request = request.into_inner();
        self.wait_for_conflicting_removals(&request.spec.clone().unwrap_or_default().into()).await?;
        let id = self.store_new_network(request).await?;
        let network = self.wait_for_network_allocation(&id).await?;
        Ok(CreateNetworkResponse { network: Some(network.into()) })
    }

    /// Waits a while for networks that are being removed and overlap this one: they keep their addresses until their
    /// last task is gone. Also waits for the previous ingress network, as no node can have two.
    pub(crate) async fn wait_for_conflicting_removals(&self, spec: &NetworkSpec) -> Result<(), Error> {
        let requested = subnet::subnets_with_network_names(std::iter::once((spec.ipam.as_slice(), "")));
        let find_conflict = |view: &View| {
            let deleting_networks = view.networks().values().filter(|network| network.pending_delete);
            let mut occupied = subnet::subnets_with_network_names(
                deleting_networks.map(|network| (network.ipam.as_slice(), network.name())),
            )
            .into_iter();
            let overlapping_subnet = occupied.find(|(occupied, _)| {
                requested.iter().any(|(requested, _)| subnet::subnets_overlap(occupied, requested))
            });
            let conflict_message =
                overlapping_subnet.map(|(subnet, name)| format!("subnet {subnet} is in use by network {name}"));
            conflict_message.or_else(|| {
                Some(format!(
                    "the routing mesh has network {}",
                    ingress_being_removed(view).filter(|_| spec.ingress)?.name()
                ))
            })
        };
        let mut view_rx = self.store.watch();
        let wait_for_removal = view_rx.wait_for(|view| find_conflict(view).is_none());
        let _ = self.env.clock.timeout(self.timing.proposal_timeout(), wait_for_removal).await;
        let Some(conflict_message) = find_conflict(&self.store.view()) else { return Ok(()) };
        Err(Error::in_use(format!("{conflict_message}, which is being removed: try again when its tasks have stopped")))
    }

    /// Stores the network and returns its ID. The allocator assigns its addresses.
    pub(super) async fn store_new_network(&self, request: CreateNetworkRequest) -> Result<String, Error> {
        let new_network_id = self.env.random.id();
        let commit_future = self.decide_and_commit(|view| {
            Ok((vec![create(new_network(view, &new_network_id, &request)?)], new_network_id.clone()))
        });
        // Return the ID from the commit instead of `new_network_id`. A retried request gets the ID of the network that its first attempt
        // created.
        commit_future.await
    }

    pub(super) async fn list_networks(&self, _: Request<ListNetworksRequest>) -> Result<ListNetworksResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let networks = view.networks().values().filter(|network| !network.pending_delete);
        Ok(ListNetworksResponse { networks: networks.map(|network| Network::clone(network).into()).collect() })
    }

    pub(super) async fn get_network(&self, request: Request<GetNetworkRequest>) -> Result<GetNetworkResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let network = refs::resolve_network(&view, &request.into_inner().r#ref)?;
        let failed_nodes = view.nodes().values().filter(|node| node.has_network_failure(&network.id));
        let nodes: BTreeMap<&NodeId, &Arc<Node>> =
            view.nodes_of_network(&network.id).chain(failed_nodes).map(|node| (&node.id, node)).collect();
        let subnets = subnet::subnets_with_network_names(std::iter::once((network.ipam.as_slice(), network.name())));
        let to_response_node = |node: &Arc<Node>| {
            let mut node = Node::clone(node);
            if let Some(route_conflict) = network_spec::describe_route_conflict(&node, &subnets) {
                let report = node.network_report.get_or_insert_default();
                report.failures.entry(network.id.to_string()).or_insert(route_conflict);
            }
            node.into()
        };
        Ok(GetNetworkResponse {
            nodes: nodes.into_values().map(to_response_node).collect(),
            network: Some(Network::clone(&network).into()),
            ..GetNetworkResponse::default()
        })
    }

    pub(super) async fn remove_network(
        &self,
        request: Request<RemoveNetworkRequest>,
    ) -> Result<RemoveNetworkResponse, Error> {
        let request = request.into_inner();
        let network_id = self
            .decide_and_commit(|view| {
                let network = refs::resolve_network(view, &request.r#ref)?;
                check_network_unused(view, &network)?;
                let mut network = Network::clone(&network);
                network.pending_delete = true;
                let network_id = network.id.clone();
                Ok((vec![update(network)], network_id))
            })
            .await?;
        Ok(RemoveNetworkResponse { id: network_id.into() })
    }

    /// Waits for the allocator. If allocation fails, the network is removed, so that the error leaves nothing behind.
    async fn wait_for_network_allocation(&self, id: &str) -> Result<Network, Error> {
        let mut view_rx = self.store.watch();
        let is_allocation_done = |view: &View| {
            let has_allocation_result = |network: &Network| network.vni != 0 || !network.allocation_error.is_empty();
            view.networks().get(id).is_none_or(|network| !network.is_overlay() || has_allocation_result(network))
        };
        let wait_for_allocation = view_rx.wait_for(|view| is_allocation_done(view));
        let _ = self.env.clock.timeout(self.timing.proposal_timeout(), wait_for_allocation).await;
        let view = self.store.view();
        let Some(network) = view.networks().get(id) else {
            return Err(Error::not_found(format!("network {id} not found")));
        };
        if network.allocation_error.is_empty() {
            return Ok(Network::clone(network));
        }
        let reason = network.allocation_error.clone();
        self.decide_and_commit(|view| {
            let Some(network) = view.networks().get(id) else { return Ok((vec![], ())) };
            let mut network = Network::clone(network);
            network.pending_delete = true;
            Ok((vec![update(network)], ()))
        })
        .await?;
        Err(Error::conflict(reason))
    }
}

/// Validates a network that is to be created.
pub(crate) fn new_network(view: &View, id: &str, request: &CreateNetworkRequest) -> Result<Network, Error> {
    let requested_spec = request.spec.clone().ok_or_else(|| Error::bad_argument("no specification given"))?;
    spec::check_encoded_size("a network", &requested_spec)?;
    let mut spec = NetworkSpec::from(requested_spec);
    network_spec::check_network(view, &mut spec)?;
    let mut network = Network { id: id.into(), spec, ..Network::default() };
    view.apply_encryption_default(&mut network);
    Ok(network)
}

fn is_task_live(task: &Task) -> bool {
    task.state() <= TaskState::Running
}

/// The ingress network that is being removed, while nodes still have it for stopping tasks.
fn ingress_being_removed(view: &View) -> Option<&Arc<Network>> {
    let is_node_up = |task: &Task| view.node_of(task).is_some_and(|node| !node.is_down());
    let mut deleting_networks =
        view.networks().values().filter(|network| network.spec.ingress && network.pending_delete);
    deleting_networks
        .find(|network| view.tasks_of_network(&network.id).any(|task| is_task_live(task) && is_node_up(task)))
}

fn check_network_unused(view: &View, network: &Network) -> Result<(), Error> {
    let name = network.name();
    let live_services = || view.services().values().filter(|service| !service.pending_delete);
    if network.spec.ingress
        && let Some(service) = live_services().find(|service| service.needs_ingress_network())
    {
        return Err(Error::in_use(format!(
            "ingress network {name} cannot be removed because service {} depends on it: remove that, or its ports and routes",
            service.name()
        )));
    }
    if network.spec.ingress && view.enabled_proxy().is_some() {
        return Err(Error::in_use(format!(
            "ingress network {name} cannot be removed because the proxy depends on it: use `swarm update --proxy off`"
        )));
    }
    if let Some(service) = live_services().find(|service| service.needs_network(&network.id)) {
        let service = service.name();
        return Err(Error::in_use(format!(
            "network {name} is in use by service {service}: remove that, or use `service update --network-rm`"
        )));
    }
    check_not_needed(view, &format!("network {name}"), |spec| {
        let needs_ingress = !spec.routes.is_empty() || spec.endpoint.ports.iter().any(|port| port.is_ingress());
        network.spec.ingress && needs_ingress || spec.task.networks.iter().any(|it| it.target == *network.id)
    })?;
    // Tasks that are shutting down do not block the removal: the network is deleted after the last of them.
    let blocks_removal = |task: &Task| {
        is_task_live(task)
            && task.desired_state < TaskState::Shutdown
            && live_services().any(|service| service.id == task.service_id)
    };
    if let Some(task) = view.tasks_of_network(&network.id).find(|task| blocks_removal(task)) {
        let service = view.services().get(&task.service_id).map(|service| service.name()).unwrap_or_default();
        return Err(Error::in_use(format!(
            "network {name} is in use by task {} of service {service}: `service update --force` replaces it",
            task.id
        )));
    }
    if let Some(attachment) = view.attachments().values().find(|attachment| attachment.network_id == network.id) {
        let (container, node) = (&attachment.container_name, &attachment.node_id);
        let is_down = view.nodes().get(node).is_some_and(|node| node.is_down());
        let remedy = if is_down {
            ", which is down: `node rm` it if it is gone for good"
        } else {
            ": disconnect or remove it first"
        };
        return Err(Error::in_use(format!("network {name} is in use by container {container} on node {node}{remedy}")));
    }
    Ok(())
}
