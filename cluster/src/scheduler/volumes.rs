//! The scheduler's rules for volumes: where a slot's data is, when its task must wait, and which nodes can take it.

use super::filters::Filter;
use super::neighbours::AffinityRules;
use super::nodes::{NodeInfo, collect_node_infos};
use super::reasons::explain_unschedulable;
use crate::api::{VolumeCopy, VolumeOperation};
use crate::model::constraints::parse_stored_constraints;
use crate::model::{Mode, Node, NodeId, Service, Task};
use crate::store::{ServiceSlot, View};

/// The node to which a slot without a recorded node returns: where a removed service of that name left the slot's data, or where
/// the only copy of its volume is.
pub(super) fn node_with_existing_data<'a>(view: &'a View, service: &Service, task: &Task) -> Option<&'a str> {
    if !service.has_volume_affinity() {
        return None;
    }
    let (names, slot) = (task.volume_names(None), task.slot_name());
    let own = names.iter().flat_map(|name| view.copies_of_volume(name)).find(|copy| copy.slots.contains(&slot));
    let only = |name: &String| {
        let is_shared_by_replicas =
            service.spec.mode != Mode::Replicated(1) && task.spec.data_mounts().any(|mount| mount.source == *name);
        let mut copies = view.copies_of_volume(name);
        copies.next().filter(|_| copies.next().is_none() && !is_shared_by_replicas)
    };
    let node = view.node(&own.or_else(|| names.iter().find_map(only))?.node_id)?;
    let rules = parse_stored_constraints(&task.spec.placement.constraints);
    rules.iter().all(|rule| rule.matches(node)).then_some(node.id.as_str())
}

/// Why a task must not start on this node yet.
pub(super) fn wait_reason(view: &View, task: &Task, node: &Node) -> Option<String> {
    let names = Some(task.volume_names(Some(node))).filter(|names| !names.is_empty())?;
    let id = node.id.as_str();
    let blocks = |operation: &&VolumeOperation| {
        let may_be_locked = operation.has_switched && operation.source == id || operation.failed_while_finalizing;
        (may_be_locked && operation.cleanup_nodes.iter().any(|other| other == id)
            || operation.holds_tasks() && operation.nodes().any(|other| other == id))
            && operation.has_any_volume(&names)
    };
    if let Some(operation) = view.operations().find(blocks) {
        let (kind, volumes) = (operation.kind_name(), operation.volumes.join(", "));
        return Some(format!("waits for the {kind} of volume {volumes}: see `skep volume ps`"));
    }
    let service = view.services().get(&task.service_id)?;
    let has_backups = !service.spec.backups.is_empty() && !service.spec.no_volume_affinity;
    if !service.has_volume_affinity() && !has_backups {
        return None;
    }
    let slot = task.slot_name();
    let mut own = names.iter().flat_map(|name| view.copies_of_volume(name)).filter(|copy| copy.slots.contains(&slot));
    own.find_map(|VolumeCopy { name, node_id, hostname, is_unconfirmed, .. }| {
        let has_rejoined = || view.find_rejoined_node(node_id).is_some_and(|new| new.id == node.id);
        if *is_unconfirmed && node_id == id || has_rejoined() {
            return Some(format!(
                "volume {name} was not found on {hostname}: use `skep volume restore`, or run `skep volume create {name}` \
                 there to start empty"
            ));
        }
        (has_backups && task.slot != 0 && view.node(node_id).is_none()).then(|| {
            format!(
                "volume {name} was on the removed node {hostname}: use `skep volume restore`, or update the service with \
                 --volume-affinity=false to start empty"
            )
        })
    })
}

/// The warning for a task that starts on this node while its data is on another; empty if there is none.
pub(super) fn data_left_behind_warning(view: &View, task: &Task, node: &Node) -> String {
    let warning = |name: &String| {
        let (slot, is_new) = (task.slot_name(), view.volume_copy(name, &node.id).is_none());
        let elsewhere = || view.copies_of_volume(name).filter(|copy| node.id != copy.node_id.as_str());
        let unused = || elsewhere().find(|copy| is_new && view.recorded_users(copy).is_empty());
        let old = elsewhere().find(|copy| copy.slots.contains(&slot)).or_else(unused)?;
        let (from, to) = (&old.hostname, node.hostname());
        let remedy = match view.node(&old.node_id) {
            Some(_) => format!("`skep volume move {name} --from {from} --to {to} --replace` brings it here"),
            None => "that node was removed; use `skep volume restore` if there is a backup".to_owned(),
        };
        let which = if is_new { "a new" } else { "a different" };
        Some(format!("data left behind on {from}: started on {which} volume {name}; {remedy}"))
    };
    let names = if task.slot == 0 { Vec::new() } else { task.volume_names(Some(node)) };
    names.iter().find_map(warning).unwrap_or_default()
}

/// The candidates that can run the tasks of all these slots together, those with the fewest tasks first.
///
/// # Errors
/// The scheduler's reason, if there is none.
pub(crate) fn nodes_for_slots(
    view: &View,
    slots: &[ServiceSlot<'_>],
    is_candidate: impl Fn(&Node) -> bool,
    now_ns: i64,
) -> Result<Vec<NodeId>, String> {
    let mut nodes: Vec<NodeInfo> =
        collect_node_infos(view, now_ns).into_values().filter(|info| is_candidate(&info.node)).collect();
    let rules = AffinityRules::new(view);
    for (service, slot) in slots {
        let task = service.sample_task(*slot);
        let filter = Filter::new(&task, &rules);
        if nodes.iter().all(|info| filter.reject_reason(info).is_some()) {
            return Err(format!("{}: {}", task.slot_name(), explain_unschedulable(&filter, &nodes)));
        }
        nodes.retain(|info| filter.reject_reason(info).is_none());
        nodes.iter_mut().for_each(|info| info.account_for_task(&task));
    }
    nodes.sort_by_key(|info| info.tasks);
    Ok(nodes.iter().map(|info| info.node.id.clone()).collect())
}
