//! Scales replicated services: one slot per replica, numbered from 1. Numbers may be sparse after scaling down.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::StoreAction;
use skep_cluster_model::constraints::node_spread_attribute;
use skep_cluster_model::{Service, Task, TaskSlot, TaskState};
use skep_cluster_store::View;

use super::slots::Slot;
use super::{Context, Plan, set_desired_state_action, volumes};

/// Keeps or adds slots to reach the effective replica count, given `replicas` from the spec.
pub(crate) fn plan_replicated_slots<'a>(
    context: &Context<'_>,
    service: &Service,
    replicas: u64,
    slots: Vec<Slot<'a>>,
) -> Plan<'a> {
    let replicas = usize::try_from(service.effective_replicas(replicas)).unwrap_or(usize::MAX);
    // Slots left over from when the service was global have no replica number.
    let (mut retained_slots, unnumbered_slots): (Vec<_>, Vec<_>) =
        slots.into_iter().partition(|s| matches!(s.id, TaskSlot::Slot(_)));
    let mut removed_slots = unnumbered_slots;
    if retained_slots.len() > replicas {
        let mut removal_order = match service.has_volume_affinity() && !service.volume_nodes.is_empty() {
            true => volumes::slot_removal_order(context.view, service, &retained_slots),
            false => slot_removal_order(context.view, service, &retained_slots),
        };
        let is_outdated = |task: &Task| context.view.is_task_outdated(service, task);
        let runs_old_spec = |&index: &usize| {
            retained_slots[index].has_running_task() && retained_slots[index].current_task().is_some_and(is_outdated)
        };
        // While an update is held back, keep at least one running task of the old specification.
        if service.is_rollout_paused_or_canary()
            && let Some(old_spec_position) = removal_order.iter().rposition(runs_old_spec)
        {
            removal_order[old_spec_position..].rotate_left(1);
        }
        let surplus_slots: BTreeSet<TaskSlot> =
            removal_order.iter().take(retained_slots.len() - replicas).map(|&i| retained_slots[i].id.clone()).collect();
        let (dropped_slots, remaining_slots): (Vec<_>, Vec<_>) =
            retained_slots.into_iter().partition(|s| surplus_slots.contains(&s.id));
        removed_slots.extend(dropped_slots);
        retained_slots = remaining_slots;
    }
    let used_slots: BTreeSet<&TaskSlot> = retained_slots.iter().map(|s| &s.id).collect();
    let slots_without_volumes = (1_u64..).filter(|slot| !service.volume_nodes.contains_key(slot));
    let free_slots = volumes::volume_slots_by_recency(service)
        .chain(slots_without_volumes)
        .map(TaskSlot::Slot)
        .filter(|slot_id| !used_slots.contains(slot_id));
    let slots_to_create = free_slots.take(replicas.saturating_sub(retained_slots.len())).collect();
    Plan {
        create: slots_to_create,
        stop: removed_slots.iter().flat_map(remove_slot_tasks).collect(),
        retained: retained_slots,
    }
}

/// Atomic action groups that remove all of the slot's tasks, including its history.
pub(crate) fn remove_slot_tasks(slot: &Slot<'_>) -> Vec<Vec<StoreAction>> {
    slot.tasks.iter().map(|task| vec![set_desired_state_action(task, TaskState::Remove)]).collect()
}

/// Slot indices in removal order: slots that are not running, then those the scheduler would have placed last. These
/// are in the spread branches and on the nodes with the most tasks of the service or, with bin packing, on the emptiest
/// nodes.
fn slot_removal_order(view: &View, service: &Service, slots: &[Slot<'_>]) -> Vec<usize> {
    let (mut running_indexes, other_indexes): (Vec<usize>, Vec<usize>) =
        (0..slots.len()).partition(|&index| slots[index].has_running_task());
    let node_id_of = |index: usize| slots[index].current_task().map_or("", |task| task.node_id.as_str());
    if view.uses_binpack_placement(&service.spec.task) {
        let mut task_counts: BTreeMap<&str, usize> =
            running_indexes.iter().map(|&index| (node_id_of(index), 0)).collect();
        task_counts
            .iter_mut()
            .for_each(|(node, count)| *count = view.tasks_of_node(node).filter(|t| t.is_desired_to_run()).count());
        running_indexes.sort_by_key(|&index| (Reverse(task_counts.get(node_id_of(index)).copied()), node_id_of(index)));
    } else {
        interleave_by_group(&mut running_indexes, node_id_of);
    }
    let spread_levels = &service.spec.task.placement.spread;
    for depth in (1..=spread_levels.len()).rev() {
        interleave_by_group(&mut running_indexes, |index| -> Vec<Option<&str>> {
            let node = view.nodes().get(node_id_of(index));
            spread_levels.iter().take(depth).map(|level| node_spread_attribute(node?, level)).collect()
        });
    }
    running_indexes.into_iter().chain(other_indexes).rev().collect()
}

/// Reorders the indices round-robin by group: the first index of each group, then the second of each, and so on.
fn interleave_by_group<Group: Ord>(indices: &mut Vec<usize>, group_of: impl Fn(usize) -> Group) {
    let mut group_counts: BTreeMap<Group, usize> = BTreeMap::new();
    let rank_within_group =
        |&index: &usize| (*group_counts.entry(group_of(index)).and_modify(|count| *count += 1).or_default(), index);
    let mut ranked_indices: Vec<(usize, usize)> = indices.iter().map(rank_within_group).collect();
    ranked_indices.sort_by_key(|(rank, _)| *rank);
    *indices = ranked_indices.into_iter().map(|(_, index)| index).collect();
}
