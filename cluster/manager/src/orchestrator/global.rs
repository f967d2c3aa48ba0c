//! Global services: one task on every node that is up, takes tasks and meets the constraints.

use std::collections::BTreeSet;

use skep_cluster_model::{Node, Service, Task, TaskSlot, TaskState, constraints};
use skep_cluster_store::View;

use super::slots::Slot;
use super::{Context, Plan, replicated, restart, shutdown_task_action};

/// Keeps the task on each eligible node and adds slots for nodes that need one.
pub(crate) fn plan_global_slots<'a>(context: &Context<'_>, service: &Service, slots: Vec<Slot<'a>>) -> Plan<'a> {
    let rules = constraints::parse_stored_constraints(&service.spec.task.placement.constraints);
    let meets_constraints = |node: &Node| rules.iter().all(|rule| rule.matches(node));
    // A release that leaves the service no node will be undone, so its tasks keep serving until then.
    if context.view.is_in_atomic_release(service) && !context.view.nodes().values().any(|node| meets_constraints(node))
    {
        let is_evicted = |task: &&Task| restart::eviction_reason(context, task).is_some();
        let evicted_tasks = slots.iter().flat_map(Slot::active_tasks).filter(is_evicted);
        return Plan {
            stop: evicted_tasks.map(|task| vec![shutdown_task_action(task, context.now_ns)]).collect(),
            ..Plan::default()
        };
    }
    let mut slot_plan = Plan::default();
    let mut filled_slots = BTreeSet::new();
    for slot in slots {
        let TaskSlot::Node(node_id) = &slot.id else {
            slot_plan.stop.extend(replicated::remove_slot_tasks(&slot));
            continue;
        };
        match context.view.nodes().get(node_id) {
            None => slot_plan.stop.extend(replicated::remove_slot_tasks(&slot)),
            Some(node) if node.may_keep_tasks() && meets_constraints(node) => {
                if is_slot_filled(&slot) {
                    filled_slots.insert(node_id.clone());
                    slot_plan.retained.push(slot);
                }
            }
            Some(_) => {
                slot_plan.stop.extend(slot.active_tasks().map(|task| vec![shutdown_task_action(task, context.now_ns)]))
            }
        }
    }
    for node in context.view.nodes().values().filter(|node| node.may_take_tasks() && meets_constraints(node)) {
        if !filled_slots.contains(&node.id) {
            slot_plan.create.push(TaskSlot::Node(node.id.clone()));
        }
    }
    slot_plan
}

/// Whether the service's constraints allow a task in this slot. A numbered slot names no node and always passes.
pub(super) fn constraints_allow_slot(view: &View, service: &Service, slot_id: &TaskSlot) -> bool {
    let TaskSlot::Node(id) = slot_id else { return true };
    let rules = constraints::parse_stored_constraints(&service.spec.task.placement.constraints);
    view.nodes().get(id).is_some_and(|node| rules.iter().all(|rule| rule.matches(node)))
}

/// Whether the slot has a task, or its task exited and the restart policy allows no replacement.
pub(super) fn is_slot_filled(slot: &Slot<'_>) -> bool {
    slot.active_tasks().next().is_some()
        || slot.tasks.last().is_some_and(|last_task| {
            matches!(last_task.state(), TaskState::Complete | TaskState::Failed | TaskState::Rejected)
                && !restart::restart_policy_allows_restart(last_task)
        })
}
