//! Volume affinity: pins tasks to the nodes that hold their named volumes. The service records that node for each slot,
//! so neither the history limit nor scaling to zero loses it. The scheduler places the slot's next task there.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use super::slots::Slot;
use super::{Context, Plan};
use crate::model::{NodeState, Phase, Service, Task, TaskSlot};
use crate::store::View;

/// The service with a corrected record of which node holds each slot's volumes, if that record is out of date. A removed node holds no
/// volumes.
pub(super) fn sync_volume_nodes(context: &Context<'_>, service: &Service, slots: &[Slot<'_>]) -> Option<Service> {
    let recorded_nodes = &service.volume_nodes;
    let default_volume_affinity = service.spec.task.data_mounts().next().is_some()
        && context.view.cluster().is_some_and(|cluster| cluster.spec.default_volume_affinity);
    if default_volume_affinity != service.default_volume_affinity {
        let volume_nodes = if service.has_volume_affinity() { recorded_nodes.clone() } else { BTreeMap::new() };
        return Some(Service { default_volume_affinity, volume_nodes, ..service.clone() });
    }
    if !service.spec.volume_affinity && !service.has_volume_affinity() {
        let volume_nodes = volume_nodes_for_rollback(service, slots);
        return (volume_nodes != *recorded_nodes).then(|| Service { volume_nodes, ..service.clone() });
    }
    let node_exists = |node: &str| context.view.nodes().contains_key(node);
    let node_corrections = slots.iter().filter(|_| service.has_volume_affinity()).filter_map(|slot| {
        let TaskSlot::Slot(slot_number) = slot.id else { return None };
        let has_recorded_node = recorded_nodes.get(&slot_number).is_some_and(|node| node_exists(node));
        let last_writer =
            tasks_that_wrote_volumes(slot).filter(|_| !has_recorded_node).find(|task| node_exists(&task.node_id))?;
        Some((slot_number, last_writer.node_id.to_string()))
    });
    // A slot that has got other volumes, or earlier ones by a rollback, may have followed them to another node.
    let returned_slots = slots.iter().filter_map(Slot::current_task).filter(|task| {
        let Some(node) = recorded_nodes.get(&task.slot).filter(|node| task.node_id != node.as_str()) else {
            return false;
        };
        let (view, names) = (context.view, task.volume_names(context.view.node_of(task)));
        let has_other_volumes =
            task.has_started() && !names.is_empty() && names.iter().all(|name| view.volume_copy(name, node).is_none());
        task.is_desired_to_run()
            && task.is_on_its_node()
            && view.node_of(task).is_some_and(|node| node.status.state == NodeState::Ready)
            && (has_other_volumes || view.node_with_earlier_volumes(service, task) == Some(task.node_id.as_str()))
    });
    let returned_slots = returned_slots.map(|task| (task.slot, task.node_id.to_string()));
    let node_corrections: Vec<_> = node_corrections.chain(returned_slots).collect();
    if node_corrections.is_empty() && recorded_nodes.values().all(|node| node_exists(node)) {
        return None;
    }
    let mut volume_nodes = recorded_nodes.clone();
    volume_nodes.retain(|_, node| node_exists(node));
    volume_nodes.extend(node_corrections);
    Some(Service { volume_nodes, ..service.clone() })
}

/// The slots that have volumes, most recently used first, because the less recently used ones hold stale data.
pub(super) fn volume_slots_by_recency(service: &Service) -> impl Iterator<Item = u64> {
    let recorded_nodes = &service.volume_nodes;
    service
        .volume_order
        .iter()
        .filter(move |slot| recorded_nodes.contains_key(*slot))
        .chain(recorded_nodes.keys())
        .copied()
        .unique()
}

/// Returns a copy of the service whose `volume_order` lists the replica slots that `slot_plan` keeps or creates before the unused slots.
/// Returns `None` if the order is already correct.
pub(super) fn sync_volume_order(service: &Service, slot_plan: &Plan<'_>) -> Option<Service> {
    let mut volume_order: Vec<u64> = volume_slots_by_recency(service).collect();
    if !volume_order.is_empty() {
        let used_slots: BTreeSet<&TaskSlot> =
            slot_plan.retained.iter().map(|slot| &slot.id).chain(&slot_plan.create).collect();
        volume_order.sort_by_key(|slot| !used_slots.contains(&TaskSlot::Slot(*slot)));
    }
    if volume_order.is_sorted() {
        volume_order.clear();
    }
    (volume_order != service.volume_order).then(|| Service { volume_order, ..service.clone() })
}

/// Returns indices into `slots` in the order in which a scale-down removes replicas: those without volume data, then the most recently
/// added. Whether a replica can run does not count, so scaling up and down again keeps the replicas with the original data.
pub(super) fn slot_removal_order(view: &View, service: &Service, slots: &[Slot<'_>]) -> Vec<usize> {
    let recency_ranks: BTreeMap<u64, usize> = volume_slots_by_recency(service).zip(0..).collect();
    let sort_key = |slot: &Slot<'_>| {
        let task = slot.current_task()?;
        let has_data = recency_ranks.contains_key(&task.slot) || !view.copies_of_slot(task, None).is_empty();
        Some((!has_data, !has_data && !slot.has_running_task(), recency_ranks.get(&task.slot), task.slot))
    };
    (0..slots.len()).sorted_by_cached_key(|&index| sort_key(&slots[index])).rev().collect()
}

/// Returns whether this replica's current task and its replacement would both mount the same volume read-write, in a service that requires
/// exclusive access to its volumes.
pub(super) fn would_have_two_writers(view: &View, service: &Service, slot: &Slot<'_>) -> bool {
    let had_affinity = || service.previous_spec.as_ref().is_some_and(|spec| service.has_volume_affinity_with(spec));
    (service.guards_data() || had_affinity())
        && slot
            .active_tasks()
            .any(|task| task.shares_writable_volume(&service.sample_task(task.slot), view.node_of(task)))
}

/// The tasks of a slot that may have written to its volumes, the newest first.
fn tasks_that_wrote_volumes<'a>(slot: &Slot<'a>) -> impl Iterator<Item = &'a Task> {
    slot.tasks.iter().rev().copied().filter(|task| task.has_started() && task.spec.has_writable_local_volumes())
}

/// Returns the map from replica slot to volume node that is kept after an update disables volume affinity, so that a rollback can restore
/// it. Once the update is complete, a slot's entry is dropped if its task has since written to volumes on another node.
fn volume_nodes_for_rollback(service: &Service, slots: &[Slot<'_>]) -> BTreeMap<u64, String> {
    if !service.previous_spec.as_ref().is_some_and(|previous| service.has_volume_affinity_with(previous)) {
        return BTreeMap::new();
    }
    let mut recorded_nodes = service.volume_nodes.clone();
    for slot in slots.iter().filter(|_| service.phase() == Phase::Idle) {
        if let (TaskSlot::Slot(slot_number), Some(last_writer)) = (&slot.id, tasks_that_wrote_volumes(slot).next())
            && recorded_nodes.get(slot_number).is_some_and(|node| last_writer.node_id != node.as_str())
        {
            recorded_nodes.remove(slot_number);
        }
    }
    recorded_nodes
}
