//! Volume affinity: pins slots to the nodes on whose disks they have data. The service records that node for each slot,
//! so neither the history limit nor scaling to zero loses it. The scheduler places the slot's next task there.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_model::{Mode, NodeState, Phase, Service, Task, TaskReason, TaskSlot, TaskState};
use skep_cluster_store::View;
use skep_common::names::image_volume_name;

use super::slots::Slot;
use super::{Context, Plan};

/// The service with a corrected record of its anonymous volumes and of the node that each slot is pinned to, if that record is out of
/// date. A removed node holds no volumes.
pub(super) fn sync_volume_nodes(context: &Context<'_>, service: &Service, slots: &[Slot<'_>]) -> Option<Service> {
    let view = context.view;
    let (no_default_volume_affinity, image_volumes) =
        (view.has_no_default_volume_affinity(), pinning_image_volumes(view, service, slots));
    if (no_default_volume_affinity, &image_volumes) != (service.no_default_volume_affinity, &service.image_volumes) {
        return Some(Service { no_default_volume_affinity, image_volumes, ..service.clone() });
    }
    if !service.has_volume_affinity() {
        let volume_nodes = volume_nodes_for_rollback(service, slots);
        return (volume_nodes != service.volume_nodes).then(|| Service { volume_nodes, ..service.clone() });
    }
    let (mut volume_nodes, mut host_names) = (service.volume_nodes.clone(), service.host_names.clone());
    volume_nodes.retain(|_, node| view.node(node).is_some());
    let tasks = slots.iter().filter_map(|slot| slot.active_tasks().rev().find(|task| task.has_started()));
    for (task, node) in tasks.filter_map(|task| Some((task, view.node_of(task)?))) {
        let (pinned_node, has_data) = (volume_nodes.get(&task.slot), service.writes_local_data(task));
        if pinned_node
            .is_some_and(|pinned| node.id != pinned.as_str() && !has_followed_volumes(view, service, task, pinned))
        {
            continue;
        } else if has_data {
            volume_nodes.insert(task.slot, node.id.to_string());
        } else if task.mounted_data().is_some() {
            volume_nodes.remove(&task.slot);
        }
        if let Some(data) = task.mounted_data().filter(|it| has_data && !it.host_name.is_empty()) {
            host_names.insert(task.slot, data.host_name.clone());
        }
    }
    ((&volume_nodes, &host_names) != (&service.volume_nodes, &service.host_names)).then(|| Service {
        volume_nodes,
        host_names,
        ..service.clone()
    })
}

/// Whether a task runs away from its slot's node because it has other volumes, or earlier ones after a rollback.
fn has_followed_volumes(view: &View, service: &Service, task: &Task, pinned_node: &str) -> bool {
    let names = view.needed_names(task, view.node_of(task));
    let has_other_volumes = !names.is_empty() && names.iter().all(|name| view.volume_copy(name, pinned_node).is_none());
    task.is_on_its_node()
        && view.node_of(task).is_some_and(|node| node.status.state == NodeState::Ready)
        && (has_other_volumes || view.node_with_earlier_volumes(service, task) == Some(task.node_id.as_str()))
}

/// The paths of the anonymous volumes to which a service's only replica has written. Before its first task, the records tell, so that
/// a service that is removed and created again finds them.
fn pinning_image_volumes(view: &View, service: &Service, slots: &[Slot<'_>]) -> Vec<String> {
    if !matches!(service.spec.mode, Mode::Replicated(_)) || service.most_replicas() > 1 || service.is_disposable() {
        return Vec::new();
    }
    let tasks = slots
        .iter()
        .flat_map(|slot| &slot.tasks)
        .filter(|task| task.has_started() && task.desired_state < TaskState::Remove);
    // A task that its node has refused knows nothing of the files.
    let tasks = tasks.filter(|task| task.error_reason() != Some(TaskReason::DataUnavailable));
    let latest = tasks.filter(|task| task.mounted_data().is_some()).max_by_key(|task| task.created_at_version);
    if let Some(data) = latest.and_then(|task| task.mounted_data()) {
        return data.written.clone();
    } else if !service.image_volumes.is_empty() {
        return service.image_volumes.clone();
    }
    let prefix = image_volume_name(&format!("{}.1", service.name()), "");
    let copies = view.volume_copies().range(prefix.clone()..).map_while(|(_, copy)| copy.name.strip_prefix(&prefix));
    copies.dedup().map(str::to_owned).collect()
}

/// The task with its copies of the service's data settings brought up to date, if they were not.
pub(super) fn with_current_data_settings(service: &Service, task: &Task) -> Option<Task> {
    let is_disposable = if task.mounted_data().is_some() { service.is_disposable() } else { task.is_disposable };
    ((is_disposable, &service.image_volumes) != (task.is_disposable, &task.image_volumes)).then(|| Task {
        is_disposable,
        image_volumes: service.image_volumes.clone(),
        ..task.clone()
    })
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

/// Whether the slot's next task would write to files that its current one must have to itself.
pub(super) fn would_have_two_writers(service: &Service, slot: &Slot<'_>) -> bool {
    slot.active_tasks().any(|task| service.needs_sole_access(task))
}

/// The tasks of a slot that may have written to its volumes, the newest first.
fn tasks_that_wrote_volumes<'a>(slot: &Slot<'a>) -> impl Iterator<Item = &'a Task> {
    slot.tasks
        .iter()
        .rev()
        .copied()
        .filter(|task| task.has_started() && task.spec.recorded_mounts().any(|(mount, _)| !mount.read_only))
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
