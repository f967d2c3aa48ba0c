//! Scales replicated services: one slot per replica, numbered from 1. Numbers may be sparse after scaling down.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::slots::Slot;
use super::{Context, Plan, set_desired_state_action, volumes};
use crate::api::StoreAction;
use crate::model::constraints::node_spread_attribute;
use crate::model::{Service, Task, TaskSlot, TaskState};
use crate::store::View;

/// Keeps or adds slots to reach the effective replica count, given `replicas` from the spec.
pub(crate) fn plan_replicated_slots<'a>(
    context: &Context<'_>,
    service: &Service,
    replicas: u64,
    slots: Vec<Slot<'a>>,
) -> Plan<'a> {
    let replicas = usize::try_from(service.effective_replicas(replicas)).unwrap_or(usize::MAX);
    // A slot of a service that was global before has no number.
    let (mut retained, unnumbered): (Vec<_>, Vec<_>) =
        slots.into_iter().partition(|s| matches!(s.id, TaskSlot::Slot(_)));
    let mut removed = unnumbered;
    if retained.len() > replicas {
        let mut order = match service.has_volume_affinity() {
            true => volumes::slot_removal_order(context.view, service, &retained),
            false => slot_removal_order(context.view, service, &retained),
        };
        let is_outdated = |task: &Task| context.view.is_task_outdated(service, task);
        let runs_old_spec = |&index: &usize| {
            retained[index].has_running_task() && retained[index].current_task().is_some_and(is_outdated)
        };
        // While an update is held back, keep at least one running task of the old specification.
        if service.is_rollout_paused_or_canary()
            && let Some(old_spec_position) = order.iter().rposition(runs_old_spec)
        {
            order[old_spec_position..].rotate_left(1);
        }
        let surplus: BTreeSet<TaskSlot> =
            order.iter().take(retained.len() - replicas).map(|&i| retained[i].id.clone()).collect();
        let (dropped, remaining): (Vec<_>, Vec<_>) = retained.into_iter().partition(|s| surplus.contains(&s.id));
        removed.extend(dropped);
        retained = remaining;
    }
    let used_slots: BTreeSet<&TaskSlot> = retained.iter().map(|s| &s.id).collect();
    let slots_without_volumes = (1_u64..).filter(|slot| !service.volume_nodes.contains_key(slot));
    let free_slots = volumes::volume_slots_by_recency(service)
        .chain(slots_without_volumes)
        .map(TaskSlot::Slot)
        .filter(|slot_id| !used_slots.contains(slot_id));
    let create = free_slots.take(replicas.saturating_sub(retained.len())).collect();
    Plan { create, stop: removed.iter().flat_map(remove_slot_tasks).collect(), retained }
}

/// Atomic action groups that remove all of the slot's tasks, including its history.
pub(crate) fn remove_slot_tasks(slot: &Slot<'_>) -> Vec<Vec<StoreAction>> {
    slot.tasks.iter().map(|task| vec![set_desired_state_action(task, TaskState::Remove)]).collect()
}

/// Slot indices in removal order: slots that are not running, then those the scheduler would have placed last. These
/// are in the spread branches and on the nodes with the most tasks of the service or, with bin packing, on the emptiest
/// nodes.
fn slot_removal_order(view: &View, service: &Service, slots: &[Slot<'_>]) -> Vec<usize> {
    let (mut running, not_running): (Vec<usize>, Vec<usize>) =
        (0..slots.len()).partition(|&index| slots[index].has_running_task());
    let node_id = |index: usize| slots[index].current_task().map_or("", |task| task.node_id.as_str());
    if view.uses_binpack_placement(&service.spec.task) {
        let mut tasks: BTreeMap<&str, usize> = running.iter().map(|&index| (node_id(index), 0)).collect();
        tasks
            .iter_mut()
            .for_each(|(node, count)| *count = view.tasks_of_node(node).filter(|t| t.is_desired_to_run()).count());
        running.sort_by_key(|&index| (Reverse(tasks.get(node_id(index)).copied()), node_id(index)));
    } else {
        interleave_by_group(&mut running, node_id);
    }
    let spread = &service.spec.task.placement.spread;
    for depth in (1..=spread.len()).rev() {
        interleave_by_group(&mut running, |index| -> Vec<Option<&str>> {
            let node = view.nodes().get(node_id(index));
            spread.iter().take(depth).map(|level| node_spread_attribute(node?, level)).collect()
        });
    }
    running.into_iter().chain(not_running).rev().collect()
}

/// Puts the first of each group first, then the second of each, and so on.
fn interleave_by_group<Group: Ord>(indices: &mut Vec<usize>, group: impl Fn(usize) -> Group) {
    let mut counts: BTreeMap<Group, usize> = BTreeMap::new();
    let rank = |&index: &usize| (*counts.entry(group(index)).and_modify(|rank| *rank += 1).or_default(), index);
    let mut ranked: Vec<(usize, usize)> = indices.iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    *indices = ranked.into_iter().map(|(_, index)| index).collect();
}
