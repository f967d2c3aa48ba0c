//! Finds the data of slots that have no node yet, because their service was renamed, created again or scaled up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::api::VolumeCopy;
use crate::model::{Service, Task};
use crate::store::View;

/// Node IDs, by slot.
pub(super) type SlotNodes<'a> = BTreeMap<u64, &'a str>;

/// Maps the service's new replica slots to nodes that already hold data for their volumes. Two slots are mapped to the same node's volume
/// only if two slots have shared that volume before.
pub(super) fn nodes_with_existing_data<'a>(view: &'a View, service: &'a Service) -> SlotNodes<'a> {
    let mut node_by_slot = SlotNodes::new();
    if !service.has_volume_affinity() {
        return node_by_slot;
    }
    node_by_slot.extend(service.volume_nodes.iter().map(|(slot, node)| (*slot, node.as_str())));
    let mut candidates_by_slot = BTreeMap::new();
    for task in view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run()) {
        if task.is_on_its_node() {
            node_by_slot.insert(task.slot, task.node_id.as_str());
        } else if !node_by_slot.contains_key(&task.slot) {
            let satisfies_constraints = task.spec.constraint_filter();
            let is_on_eligible_node =
                |volume_copy: &&VolumeCopy| view.node(&volume_copy.node_id).is_some_and(&satisfies_constraints);
            let previous_copy = view.copies_of_slot(task, None).into_iter().find(is_on_eligible_node);
            let volume_copies = inheritable_copies(view, service, task);
            // Among the nodes' volumes that this replica number has used, prefer one that no other replica number has used. A volume that
            // other replicas also used is probably needed by one of them.
            let find_same_slot_copy = || {
                let same_slot_copies = volume_copies
                    .iter()
                    .copied()
                    .filter(|slot_copy| slot_copy.parsed_slots().any(|(_, slot)| slot == task.slot));
                same_slot_copies.min_by_key(|volume_copy| volume_copy.parsed_slots().any(|(_, slot)| slot != task.slot))
            };
            node_by_slot.extend(
                previous_copy.or_else(find_same_slot_copy).map(|volume_copy| (task.slot, volume_copy.node_id.as_str())),
            );
            candidates_by_slot.insert(task.slot, (task, volume_copies));
        }
    }
    let mut assigned_nodes: BTreeSet<&str> = node_by_slot.values().copied().collect();
    for (slot, (task, volume_copies)) in candidates_by_slot {
        let is_free = |volume_copy: &&VolumeCopy| {
            !assigned_nodes.contains(volume_copy.node_id.as_str()) || !is_same_for_all_slots(task, &volume_copy.name)
        };
        if let Some(volume_copy) = volume_copies.into_iter().find(is_free).filter(|_| !node_by_slot.contains_key(&slot))
        {
            node_by_slot.insert(slot, &volume_copy.node_id);
            assigned_nodes.insert(&volume_copy.node_id);
        }
    }
    node_by_slot
}

/// Returns the existing per-node volumes that a new replica may reuse, in order of preference. Volumes that the task mounts writable come
/// before read-only ones.
fn inheritable_copies<'a>(view: &'a View, service: &Service, task: &Task) -> Vec<&'a VolumeCopy> {
    let (mut names, writable_names) = (task.volume_names(None), task.writable_volume_names(None));
    names.sort_by_key(|name| !writable_names.contains(name));
    let (mut free_copies, mut shared_copies) = (Vec::new(), Vec::new());
    for name in names {
        let volume_copies = current_copies(view, task, &name);
        let is_per_replica = service.replica_count() == 1 || !is_same_for_all_slots(task, &name);
        shared_copies.extend(volume_copies.first().copied().filter(|_| volume_copies.len() == 1 && is_per_replica));
        free_copies.extend(volume_copies.into_iter().filter(|copy| is_free_for(view, copy, service)));
    }
    if free_copies.is_empty() { shared_copies } else { free_copies }
}

/// Whether no other service uses a volume copy. The slots recorded for the copy may belong to an earlier service of the same name.
fn is_free_for(view: &View, volume_copy: &VolumeCopy, service: &Service) -> bool {
    view.recorded_users(volume_copy).iter().all(|(user, _)| user.id == service.id)
}

/// Returns the per-node copies of the named volume, limited to nodes that satisfy the task's placement constraints. Copies left behind when
/// a replica moved to another node are excluded. The copy most recently assigned to a replica comes first.
fn current_copies<'a>(view: &'a View, task: &Task, name: &str) -> Vec<&'a VolumeCopy> {
    let satisfies_constraints = task.spec.constraint_filter();
    let mut volume_copies = Vec::from_iter(view.copies_of_volume(name).filter(|copy| !view.is_superseded(copy)));
    if volume_copies.iter().any(|copy| !copy.slots.is_empty()) {
        volume_copies.retain(|copy| !copy.slots.is_empty());
    }
    volume_copies.retain(|copy| view.node(&copy.node_id).is_some_and(&satisfies_constraints));
    volume_copies.sort_by_key(|copy| Reverse(copy.meta.unwrap_or_default().version));
    volume_copies
}

/// Detects an ambiguous choice of volume data. If more nodes have a reusable copy of the volume than the service has replicas, returns one
/// of the copies other than `chosen_copy`.
pub(super) fn rival_copy<'a>(
    view: &'a View,
    service: &Service,
    task: &Task,
    chosen_copy: &VolumeCopy,
) -> Option<&'a VolumeCopy> {
    let mut volume_copies = current_copies(view, task, &chosen_copy.name);
    volume_copies.retain(|copy| is_free_for(view, copy, service));
    let slot_count = if is_same_for_all_slots(task, &chosen_copy.name) { service.replica_count() } else { 1 };
    let has_surplus = volume_copies.len() as u64 > slot_count;
    volume_copies
        .into_iter()
        .rfind(|copy| has_surplus && copy.id != chosen_copy.id && view.recorded_users(copy).is_empty())
}

/// Whether the other replicas of the task's service mount a volume of this name too.
pub(super) fn is_same_for_all_slots(task: &Task, name: &str) -> bool {
    let mut per_slot = task.spec.data_mounts().filter(|mount| mount.source.contains(".Task.Slot"));
    !per_slot.any(|mount| task.volume_name(&mount.source, None).is_some_and(|expanded| expanded == name))
}
