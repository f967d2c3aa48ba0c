//! Allocates addresses for NEW tasks, which makes them PENDING, and for standalone containers.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_model::{
    Attachment, Endpoint, NetworkAttachment, NetworkId, Node, PREDEFINED_NETWORKS, Resources, ServiceId, Task,
    TaskSlot, TaskState, constraints,
};
use skep_cluster_store::{View, update};

use super::addresses::AddressSpaces;
use super::endpoints::EndpointAllocator;
use crate::reconciler::Decision;

/// Allocates every NEW task whose service has its endpoint; the others get the reason as their error.
pub(super) fn allocate_new_tasks(
    view: &View,
    now_ns: i64,
    ingress_network: Option<&NetworkId>,
    endpoints: &EndpointAllocator,
    address_spaces: &mut AddressSpaces,
    decision: &mut Decision,
) {
    let is_new = |t: &&Task| t.state() == TaskState::New && t.is_desired_to_run();
    let mut tasks: Vec<&Task> = view.unassigned_tasks().filter(is_new).collect();
    tasks.sort_by(|a, b| (a.meta.created_at_ns, a.slot, &a.id).cmp(&(b.meta.created_at_ns, b.slot, &b.id)));
    let nearly_full_networks = networks_low_on_addresses(&tasks, ingress_network, address_spaces);
    let mut predecessors = Predecessors::new();
    if !nearly_full_networks.is_empty() || tasks.iter().any(|task| !task.status.err.is_empty()) {
        predecessors = find_slot_predecessors(view, &tasks);
        // An address that a task releases goes to its successor in the slot, however long other tasks have waited.
        tasks.sort_by_cached_key(|task| {
            let predecessor = predecessors.get(&(task.service_id.clone(), task.task_slot()));
            (predecessor.is_none(), predecessor.is_some_and(|predecessor| !has_task_ended(predecessor)))
        });
    }
    for task in tasks {
        let predecessor = predecessors.get(&(task.service_id.clone(), task.task_slot())).copied();
        let predecessor = predecessor.filter(|predecessor| {
            predecessor.networks.iter().any(|attachment| nearly_full_networks.contains(&attachment.network_id))
        });
        let predecessor_and_node = predecessor
            .and_then(|predecessor| Some((predecessor, node_for_replacement_task(view, task, predecessor)?)));
        let Some(endpoint) = endpoints.service_endpoint_or_error(view, &task.service_id) else { continue };
        let allocation_result = endpoint.and_then(|endpoint| {
            let has_current_spec = view
                .services()
                .get(&task.service_id)
                .is_some_and(|task_service| task_service.spec_version == task.spec_version);
            let endpoint = if has_current_spec { endpoint } else { task.endpoint.clone() };
            Ok((
                allocate_task_addresses(task, predecessor_and_node, &endpoint, ingress_network, address_spaces)?,
                endpoint,
            ))
        });
        let updated_task = match allocation_result {
            Ok((networks, endpoint)) => {
                let pending_task = task.with_later_state(TaskState::Pending, "pending task scheduling", now_ns);
                let preferred_node =
                    predecessor_and_node.map_or(&task.preferred_node, |(predecessor, _)| &predecessor.node_id).clone();
                pending_task.map(|pending_task| Task { networks, endpoint, preferred_node, ..pending_task })
            }
            Err(reason) if task.status.err == reason => None,
            Err(reason) => {
                let mut unallocated_task = task.clone();
                unallocated_task.status.err = reason;
                Some(unallocated_task)
            }
        };
        if let Some(updated_task) = updated_task {
            decision.push_action(update(updated_task));
        }
    }
}

/// The networks that may have too few addresses for these tasks and the load balancers of the nodes that they would be
/// spread over.
fn networks_low_on_addresses(
    tasks: &[&Task],
    ingress_network: Option<&NetworkId>,
    address_spaces: &mut AddressSpaces,
) -> BTreeSet<NetworkId> {
    let mut addresses_needed: BTreeMap<&NetworkId, usize> = BTreeMap::new();
    for task in tasks {
        let required_ingress = ingress_network.filter(|_| task.endpoint.needs_ingress_network());
        for network in task.spec.networks.iter().map(|network| &network.target).chain(required_ingress) {
            *addresses_needed.entry(network).or_default() += 1;
        }
    }
    addresses_needed.retain(|network, count| {
        !address_spaces.is_node_local(network) && address_spaces.is_low_on_addresses(network, *count)
    });
    addresses_needed.into_keys().cloned().collect()
}

/// Maps each replica slot to the task that a new task would replace. Among the slot's tasks that were allocated IP addresses, this is one
/// that still holds its addresses, otherwise the latest that ran, otherwise the latest.
type Predecessors<'a> = BTreeMap<(ServiceId, TaskSlot), &'a Task>;

/// For each replica slot in the services of `tasks`, finds the task that a new task would replace.
fn find_slot_predecessors<'a>(view: &'a View, tasks: &[&Task]) -> Predecessors<'a> {
    let services: BTreeSet<_> = tasks.iter().map(|task| &task.service_id).collect();
    let service_tasks = services.into_iter().flat_map(|service| view.tasks_of_service(service));
    let preference_key = |task: &'a Task| (!has_task_ended(task), task.has_started(), task.creation_order_key());
    let mut predecessors = Predecessors::new();
    for task in service_tasks.map(|task| &**task).filter(|task| !task.networks.is_empty()) {
        let slot = (task.service_id.clone(), task.task_slot());
        if predecessors.get(&slot).copied().is_none_or(|other_task| preference_key(other_task) < preference_key(task)) {
            predecessors.insert(slot, task);
        }
    }
    predecessors
}

fn has_task_ended(task: &Task) -> bool {
    task.state() > TaskState::Running
}

/// Finds a node on which the replacement `task` needs only the IP addresses that `predecessor` released. The predecessor's node is
/// preferred. If `task` may not run there, returns another node that already has load balancer addresses on the same networks, which is
/// also the scheduler's fallback.
fn node_for_replacement_task<'a>(view: &'a View, task: &Task, predecessor: &Task) -> Option<&'a Node> {
    let node = view.node_of(predecessor).filter(|_| has_task_ended(predecessor) && !predecessor.has_completed())?;
    let volume_node = view.services().get(&task.service_id)?.node_holding_slot_volumes(task.slot);
    let rules = constraints::parse_stored_constraints(&task.spec.placement.constraints);
    let is_eligible = |node: &Node| node.may_take_tasks() && rules.iter().all(|rule| rule.matches(node));
    if is_eligible(node) && volume_node.is_none_or(|id| id == node.id.as_str()) {
        return Some(node);
    }
    // Do not fall back to another node if the task has capacity needs or is tied to a node. The task might fit only on a node without a
    // load balancer, while holding the IP address that this load balancer would need.
    let needs_capacity = task.spec.resources.reservations != Resources::default()
        || task.spec.placement.max_replicas_per_node > 0
        || task.host_ports().next().is_some();
    if needs_capacity || volume_node.is_some() || !task.node_id.is_empty() {
        return None;
    }
    view.nodes()
        .values()
        .map(|other_node| &**other_node)
        .find(|other_node| predecessor.has_load_balancers_on(other_node) && is_eligible(other_node))
}

/// Allocates all of a task's addresses, or none. `predecessor_and_node` is its predecessor and the node from [`node_for_replacement_task`].
fn allocate_task_addresses(
    task: &Task,
    predecessor_and_node: Option<(&Task, &Node)>,
    endpoint: &Endpoint,
    ingress_network: Option<&NetworkId>,
    address_spaces: &mut AddressSpaces,
) -> Result<Vec<NetworkAttachment>, String> {
    let mut needed_networks: Vec<(NetworkId, Vec<String>)> = Vec::new();
    for network in &task.spec.networks {
        if !needed_networks.iter().any(|(id, _)| id == &network.target) {
            needed_networks.push((network.target.clone(), network.aliases.clone()));
        }
    }
    if endpoint.needs_ingress_network() {
        let ingress_network = ingress_network.ok_or("there is no ingress network: create one to publish ports")?;
        needed_networks.push((ingress_network.clone(), Vec::new()));
    }
    let mut allocated_attachments: Vec<NetworkAttachment> = Vec::new();
    for (network_id, aliases) in needed_networks {
        if PREDEFINED_NETWORKS.contains(&network_id.as_str()) {
            allocated_attachments.push(NetworkAttachment { network_id, address: String::new(), aliases });
            continue;
        }
        let address = match predecessor_and_node {
            Some((predecessor, node)) if predecessor.is_attached_to_network(&network_id) => {
                address_spaces.allocate_successor_task_address(&network_id, node)
            }
            _ => address_spaces.allocate_task_address(&network_id),
        };
        match address {
            Ok(address) => allocated_attachments.push(NetworkAttachment { network_id, address, aliases }),
            Err(reason) => {
                allocated_attachments.iter().for_each(|allocated_attachment| {
                    address_spaces.free_task_address(&allocated_attachment.network_id, &allocated_attachment.address)
                });
                return Err(reason);
            }
        }
    }
    Ok(allocated_attachments)
}

/// Allocates each standalone container's address: the requested one, or the next free one.
pub(super) fn allocate_attachments(view: &View, address_spaces: &mut AddressSpaces, decision: &mut Decision) {
    for attachment in view.attachments().values().filter(|a| !a.is_allocated()) {
        let allocation_result = if attachment.address.is_empty() {
            address_spaces.allocate_address(&attachment.network_id)
        } else {
            address_spaces.allocate_requested_address(&attachment.network_id, &attachment.address)
        };
        let mut updated_attachment = Attachment::clone(attachment);
        match allocation_result {
            Ok(address) => {
                updated_attachment.address = address;
                updated_attachment.allocation_error.clear();
            }
            Err(reason) => updated_attachment.allocation_error = reason,
        }
        if updated_attachment != **attachment {
            decision.push_action(update(updated_attachment));
        }
    }
}
