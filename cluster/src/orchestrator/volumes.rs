//! Volume affinity: pins tasks to the nodes that hold their named volumes. The service records that node for each slot,
//! so neither the history limit nor scaling to zero loses it. The scheduler places the slot's next task there.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use super::slots::Slot;
use super::{Context, Plan};
use crate::model::{Phase, Service, Task, TaskSlot};

/// The service with corrected volume nodes, if the recorded ones are out of date. A removed node has no volumes.
pub(super) fn sync_volume_nodes(context: &Context<'_>, service: &Service, slots: &[Slot<'_>]) -> Option<Service> {
    let known = &service.volume_nodes;
    let default_volume_affinity = service.spec.task.data_mounts().next().is_some()
        && context.view.cluster().is_some_and(|cluster| cluster.spec.default_volume_affinity);
    if default_volume_affinity != service.default_volume_affinity {
        let volume_nodes = if service.has_volume_affinity() { known.clone() } else { BTreeMap::new() };
        return Some(Service { default_volume_affinity, volume_nodes, ..service.clone() });
    }
    if !service.spec.volume_affinity && !service.has_volume_affinity() {
        let volume_nodes = volume_nodes_for_rollback(service, slots);
        return (volume_nodes != *known).then(|| Service { volume_nodes, ..service.clone() });
    }
    let is_there = |node: &str| context.view.nodes().contains_key(node);
    let found = slots.iter().filter(|_| service.has_volume_affinity()).filter_map(|slot| {
        let TaskSlot::Slot(number) = slot.place else { return None };
        let is_known = known.get(&number).is_some_and(|node| is_there(node));
        let last = tasks_that_wrote_volumes(slot).filter(|_| !is_known).find(|task| is_there(&task.node_id))?;
        Some((number, last.node_id.to_string()))
    });
    // A machine that has joined again still has its volumes.
    let moved =
        known.iter().filter_map(|(slot, node)| Some((*slot, context.view.find_rejoined_node(node)?.id.to_string())));
    let found: Vec<_> = found.chain(moved).collect();
    if found.is_empty() && known.values().all(|node| is_there(node)) {
        return None;
    }
    let mut volume_nodes = known.clone();
    volume_nodes.retain(|_, node| is_there(node));
    volume_nodes.extend(found);
    Some(Service { volume_nodes, ..service.clone() })
}

/// The slots that have volumes, most recently used first, since the others hold stale data.
pub(super) fn volume_slots_by_recency(service: &Service) -> impl Iterator<Item = u64> {
    let known = &service.volume_nodes;
    service.volume_order.iter().filter(move |slot| known.contains_key(*slot)).chain(known.keys()).copied().unique()
}

/// The service with the slots of `plan` ordered before the dropped ones, unless they already are.
pub(super) fn sync_volume_order(service: &Service, plan: &Plan<'_>) -> Option<Service> {
    let mut volume_order: Vec<u64> = volume_slots_by_recency(service).collect();
    if !volume_order.is_empty() {
        let used: BTreeSet<&TaskSlot> = plan.kept.iter().map(|slot| &slot.place).chain(&plan.create).collect();
        volume_order.sort_by_key(|slot| !used.contains(&TaskSlot::Slot(*slot)));
    }
    if volume_order.is_sorted() {
        volume_order.clear();
    }
    (volume_order != service.volume_order).then(|| Service { volume_order, ..service.clone() })
}

/// The tasks of a slot that may have written to its volumes, the newest first.
fn tasks_that_wrote_volumes<'a>(slot: &Slot<'a>) -> impl Iterator<Item = &'a Task> {
    slot.tasks.iter().rev().copied().filter(|task| task.has_started() && task.spec.has_writable_local_volumes())
}

/// The volume nodes to keep in case the change that turned affinity off is rolled back. Once that update is complete,
/// volumes that a task has written since take precedence.
fn volume_nodes_for_rollback(service: &Service, slots: &[Slot<'_>]) -> BTreeMap<u64, String> {
    if !service.previous_spec.as_ref().is_some_and(|previous| service.has_volume_affinity_with(previous)) {
        return BTreeMap::new();
    }
    let mut known = service.volume_nodes.clone();
    for slot in slots.iter().filter(|_| service.phase() == Phase::Idle) {
        if let (TaskSlot::Slot(number), Some(last)) = (&slot.place, tasks_that_wrote_volumes(slot).next())
            && known.get(number).is_some_and(|node| last.node_id != node.as_str())
        {
            known.remove(number);
        }
    }
    known
}
