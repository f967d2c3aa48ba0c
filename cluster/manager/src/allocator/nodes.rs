//! Allocates the address of each node's load balancer on the networks that the node is attached to.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_cluster_model::{NetworkId, Node, NodeAttachment, NodeId, PREDEFINED_NETWORKS, Task, TaskReason, TaskState};
use skep_cluster_store::{View, ViewChanges, update};

use super::addresses::AddressSpaces;
use crate::reconciler::Decision;

/// Tracks the nodes that need another allocation pass; the others have exactly the addresses that they need.
#[derive(Debug, Default)]
pub(super) struct NodeAddressAllocator {
    /// Nodes whose addresses changed or could not be allocated in the last pass.
    open: BTreeSet<NodeId>,
    everywhere: Vec<NetworkId>,
}

impl NodeAddressAllocator {
    /// Every node that has ever registered joins the networks in `all_node_networks`. It joins other networks only if it has a
    /// task or container on them.
    pub(super) fn allocate_balancer_addresses(
        &mut self,
        view: &View,
        changes: Option<&ViewChanges>,
        all_node_networks: Vec<NetworkId>,
        address_spaces: &mut AddressSpaces,
        decision: &mut Decision,
    ) {
        let changes = changes.filter(|_| self.everywhere == all_node_networks);
        self.everywhere = all_node_networks;
        let nodes_to_allocate = match changes {
            Some(changes) => self.affected_nodes(view, changes, address_spaces),
            None => view.nodes().keys().cloned().collect(),
        };
        self.open.clear();
        for node in nodes_to_allocate.iter().filter_map(|id| view.nodes().get(id)) {
            if !allocate_balancer_addresses(view, node, &self.everywhere, address_spaces, decision) {
                self.open.insert(node.id.clone());
            }
        }
    }

    fn affected_nodes(&self, view: &View, changes: &ViewChanges, spaces: &AddressSpaces) -> BTreeSet<NodeId> {
        let mut nodes: BTreeSet<NodeId> = changes.nodes.iter().chain(&self.open).cloned().collect();
        // Also revisit the nodes attached to removed networks. New networks need no such step, because the nodes that wait for an address
        // on them are already in the retry set `self.open`.
        let removed_networks = changes.networks.iter().filter(|network| !spaces.is_network_ready(network));
        nodes.extend(removed_networks.flat_map(|network| view.nodes_of_network(network)).map(|node| node.id.clone()));
        nodes
    }
}

/// Allocates the node's load balancer IP address on each network that the node needs. Returns true if the node's addresses were already
/// correct.
fn allocate_balancer_addresses(
    view: &View,
    node: &Arc<Node>,
    all_node_networks: &[NetworkId],
    address_spaces: &mut AddressSpaces,
    decision: &mut Decision,
) -> bool {
    let is_registered = node.description.is_some();
    let needed_networks = networks_needed_by_node(view, &node.id, if is_registered { all_node_networks } else { &[] });
    let should_keep_attachment = |attachment: &&NodeAttachment| {
        needed_networks.contains(&attachment.network_id) && address_spaces.is_network_ready(&attachment.network_id)
    };
    let mut attachments: Vec<NodeAttachment> =
        node.attachments.iter().filter(should_keep_attachment).cloned().collect();
    let attached_networks: BTreeSet<NetworkId> =
        attachments.iter().map(|attachment| attachment.network_id.clone()).collect();
    let mut is_up_to_date = true;
    for network in needed_networks.into_iter().filter(|network| !attached_networks.contains(*network)) {
        match address_spaces.allocate_node_balancer_address(network, node) {
            Ok(address) => attachments.push(NodeAttachment { network_id: network.clone(), address }),
            Err(reason) => {
                is_up_to_date = false;
                report_missing_address(view, node, network, &reason, decision);
            }
        }
    }
    if attachments != node.attachments {
        decision.push_action(update(Node { attachments, ..Node::clone(node) }));
        is_up_to_date = false;
    }
    is_up_to_date
}

/// Sets the error of tasks that cannot start because their node has no address. The node normally writes their status,
/// but it does not know this reason.
fn report_missing_address(view: &View, node: &Node, network: &NetworkId, reason: &str, decision: &mut Decision) {
    let reason = format!("its node has no address for its load balancer: {reason}");
    let is_waiting = |task: &&Arc<Task>| {
        task.is_desired_to_run()
            && task.is_attached_to_network(network)
            && (TaskState::Assigned..TaskState::Running).contains(&task.state())
    };
    for task in view.tasks_of_node(&node.id).filter(is_waiting).filter(|task| task.status.err != reason) {
        decision.push_action(update(Task::clone(task).with_error(TaskReason::NoAddress, &reason)));
    }
}

fn networks_needed_by_node<'a>(
    view: &'a View,
    node: &NodeId,
    all_node_networks: &'a [NetworkId],
) -> BTreeSet<&'a NetworkId> {
    let tasks = view
        .tasks_of_node(node)
        .filter(|t| (TaskState::Pending..=TaskState::Running).contains(&t.state()))
        .flat_map(|t| t.networks.iter().map(|network| &network.network_id));
    let containers = view.attachments().values().filter(|a| a.node_id == *node).map(|a| &a.network_id);
    all_node_networks
        .iter()
        .chain(tasks)
        .chain(containers)
        .filter(|network| !PREDEFINED_NETWORKS.contains(&network.as_str()))
        .collect()
}
