//! How an update passes a slot from its old task to the new one, and back if that fails.
//!
//! **Invariant:** an update stops a running task only when its successor can start: the successor has a node, and its image is there.

use std::sync::Arc;

use itertools::Itertools;
use skep_cluster_api::StoreAction;
use skep_cluster_model::{
    Mode, Node, Phase, PortConfig, Resources, Service, Task, TaskState, UpdateOrder, UpdateState, constraints,
    requires_replacement,
};
use skep_cluster_store::update;

use super::order::StartOrder;
use super::slots::{Slot, task_may_still_run};
use super::task::{create_task_action, new_task_for_slot};
use super::update::has_failed_in_update;
use super::{Context, drain, global, shutdown_task_action, volumes};
use crate::reconciler::IdSource;
use crate::scheduler::nodes_for_slots;

/// Creates the slot's next task. A running task goes on until [`advance`] or the start of its successor ends it.
pub(super) fn begin(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    start_order: &StartOrder,
    ids: IdSource<'_>,
) -> Vec<StoreAction> {
    let start_first = uses_start_first_order(context, service, slot);
    let keeps_running =
        |task: &Task| task.state() == TaskState::Running && (start_first || start_order.hold_reason.is_none());
    let tasks_to_stop = slot.active_tasks().filter(|task| !keeps_running(task));
    let mut actions: Vec<_> = tasks_to_stop.map(|task| shutdown_task_action(task, context.now_ns)).collect();
    let must_wait = !start_first && slot.tasks.iter().any(|task| task_may_still_run(context.view, task));
    let mut task = new_task_for_slot(context, service, &slot.id, must_wait, ids);
    if start_first && context.view.enabled_proxy().is_some() {
        task.awaited_ports = service.route_ports().iter().map(|route| route.port).unique().collect();
    }
    actions.push(create_task_action(start_order.hold_task_for_dependencies(task)));
    actions
}

/// Stops the `older_tasks` of a slot if their `successor` needs that in order to start. `None` if it starts beside them.
pub(super) fn advance(
    context: &Context<'_>,
    service: &Service,
    successor: &Task,
    older_tasks: &[&Task],
) -> Option<Vec<StoreAction>> {
    let is_update = older_tasks.iter().any(|task| context.view.is_task_outdated(service, task));
    let must_overlap = service.phase().config().is_none_or(|config| config.order == UpdateOrder::StartFirst);
    // In a full subnet, the successor can only get the old task's address.
    let lacks_address = successor.state() == TaskState::New && !successor.status.err.is_empty();
    let needs_stop = successor.waits_only_for_predecessor() || lacks_address && is_update && !must_overlap;
    if older_tasks.is_empty() || !needs_stop {
        return None;
    }
    if is_update && service.phase() == Phase::Paused {
        return Some(vec![shutdown_task_action(successor, context.now_ns)]);
    }
    if successor.state() != TaskState::Ready && !lacks_address {
        return Some(Vec::new());
    }
    // The successor's wait for the stop is limited, and begins now.
    let successor = Task { desired_state: TaskState::Ready, waiting_since_ns: context.now_ns, ..successor.clone() };
    Some(older_tasks.iter().map(|task| shutdown_task_action(task, context.now_ns)).chain([update(successor)]).collect())
}

/// Until when the old task of a slot runs beside its running `successor`, if that is still to come.
///
/// Without a health check, a task that has started may still crash. So where skep has chosen the order, no old task stops before one task of the
/// new version has outlasted the monitor period.
pub(super) fn probation_end_ns(context: &Context<'_>, service: &Service, slot: &Slot<'_>) -> Option<i64> {
    let Phase::Active { config, rollback } = service.phase() else { return None };
    let is_new = |task: &Task| task.is_running_as_desired() && !context.view.is_task_outdated(service, task);
    let successor =
        slot.current_task().filter(|task| config.has_no_order && is_new(task) && !task.has_health_check())?;
    slot.active_tasks().find(|task| task.id != successor.id && task.is_running_as_desired() && !is_new(task))?;
    let new_tasks = context.view.tasks_of_service(&service.id).filter(|task| is_new(task));
    let first_start_ns = new_tasks.map(|task| task.status.running_at_ns).min()?;
    Some(first_start_ns.saturating_add(service.monitor_period_ns(rollback))).filter(|end_ns| *end_ns > context.now_ns)
}

/// Likewise for a server that leaves a drained node while no other replica serves: its successor may crash on the other node.
pub(super) fn drain_probation_end_ns(context: &Context<'_>, service: &Service, slot: &Slot<'_>) -> Option<i64> {
    let successor =
        slot.current_task().filter(|task| !task.has_health_check() && is_stateless_server(service, slot))?;
    let is_leaving = |task: &Task| drain::is_moving_off_drained_node(context, task);
    slot.active_tasks().find(|task| is_leaving(task) && !drain::may_stop(context, task))?;
    let staying = context.view.tasks_of_service(&service.id).filter(|it| it.is_running_as_desired() && !is_leaving(it));
    let first_start_ns = staying.map(|task| task.status.running_at_ns).min().unwrap_or(successor.status.running_at_ns);
    Some(first_start_ns.saturating_add(service.monitor_period_ns(false))).filter(|end_ns| *end_ns > context.now_ns)
}

/// Gives the previous version back to a slot in which a paused update has failed. The service keeps its spec.
pub(super) fn restore_previous_version(
    context: &Context<'_>,
    service: &Service,
    slot: &Slot<'_>,
    ids: IdSource<'_>,
) -> Option<Vec<StoreAction>> {
    let details =
        service.update_details().filter(|it| service.update_state() == UpdateState::Paused && !it.keeps_new_version)?;
    let (failed_task_id, task) = (details.failed_task_id.as_deref()?, slot.current_task()?);
    let has_failed = task.id == failed_task_id || has_failed_in_update(context, service, slot, task);
    if !has_failed || slot.has_running_task() || context.view.is_task_outdated(service, task) {
        return None;
    }
    let previous = service.with_pre_update_spec(true).filter(|previous| {
        requires_replacement(&previous.spec, &service.spec)
            && global::constraints_allow_slot(context.view, previous, &slot.id)
            && !context.view.may_have_upgraded_data(service, &previous.spec)
    })?;
    let mut actions: Vec<_> = slot.active_tasks().map(|task| shutdown_task_action(task, context.now_ns)).collect();
    let must_wait = slot.tasks.iter().any(|task| task_may_still_run(context.view, task));
    actions.push(create_task_action(new_task_for_slot(context, &previous, &slot.id, must_wait, ids)));
    Some(actions)
}

/// Whether the update in progress starts a slot's new task while the old one runs. If both need the same host port, `max_replicas_per_node`
/// capacity or guarded volume, the old one must stop first.
fn uses_start_first_order(context: &Context<'_>, service: &Service, slot: &Slot<'_>) -> bool {
    let phase = service.phase();
    let Some(config) = phase.config().filter(|_| slot.has_running_task()) else { return false };
    let desired_ports: Vec<_> = service.spec.endpoint.host_ports().collect();
    let has_port_conflict = |task: &Task| task.host_ports().any(|port| desired_ports.contains(&port));
    // A rollback with no order of its own respects an update's stop-first.
    let is_free = config.has_no_order
        && service.spec.update.is_none_or(|it| it.has_no_order || it.order == UpdateOrder::StartFirst);
    let is_chosen = config.order == UpdateOrder::StartFirst
        || is_free && is_stateless_server(service, slot) && has_room_for_both(context, service, slot);
    is_chosen
        && !service.spec.task.single
        && !slot.active_tasks().any(has_port_conflict)
        && !volumes::would_have_two_writers(service, slot)
        && !is_blocked_by_max_replicas(context, service, slot)
}

/// Whether the slot gets its requests from skep's proxy or the routing mesh, and uses no device and no writable mount.
fn is_stateless_server(service: &Service, slot: &Slot<'_>) -> bool {
    let has_no_volume = |task: &Task| task.mounted_data().is_some_and(|it| it.written.is_empty() && !it.has_unwritten);
    (!service.route_ports().is_empty() || service.spec.endpoint.ports.iter().any(PortConfig::is_ingress))
        && !service.spec.task.writes_shared_mounts()
        && service.spec.task.container.devices.is_empty()
        && slot.active_tasks().filter(|task| task.is_running_as_desired()).all(has_no_volume)
}

/// Whether a node can take the slot's new task while the old one keeps its reservations.
fn has_room_for_both(context: &Context<'_>, service: &Service, slot: &Slot<'_>) -> bool {
    let (task, required_node) = (&service.spec.task, service.required_node_for_slot(&slot.id));
    let rules = constraints::parse_stored_constraints(&task.placement.constraints);
    let needs_room = task.resources.reservations != Resources::default()
        || rules.iter().any(constraints::Constraint::is_service_constraint);
    let is_candidate = |node: &Node| required_node.is_none_or(|id| node.id == id);
    !needs_room || nodes_for_slots(context.view, &[(service, 1)], is_candidate, context.now_ns).is_ok()
}

/// Returns whether `max_replicas_per_node` prevents starting a replacement before this replica's current task stops. This happens when the
/// eligible nodes are all at the limit and the current task runs on one of them.
fn is_blocked_by_max_replicas(context: &Context<'_>, service: &Service, slot: &Slot<'_>) -> bool {
    let placement = &service.spec.task.placement;
    let (Mode::Replicated(replicas), per_node_limit @ 1..) = (service.spec.mode, placement.max_replicas_per_node)
    else {
        return false;
    };
    let (rules, nodes) = (constraints::parse_stored_constraints(&placement.constraints), context.view.nodes());
    let is_eligible = |node: &&Arc<Node>| node.may_take_tasks() && rules.iter().all(|rule| rule.matches(node));
    if let Some(volume_node) =
        slot.current_task().and_then(|task| nodes.get(service.node_holding_slot_volumes(task.slot)?))
    {
        let tasks_on_node = context
            .view
            .tasks_of_node(&volume_node.id)
            .filter(|task| task.service_id == service.id && task.is_desired_to_run());
        return rules.iter().all(|rule| rule.matches(volume_node)) && tasks_on_node.count() as u64 >= per_node_limit;
    }
    let capacity = per_node_limit.saturating_mul(nodes.values().filter(is_eligible).count() as u64);
    capacity <= service.effective_replicas(replicas)
        && slot.active_tasks().filter_map(|task| nodes.get(&task.node_id)).any(|it| is_eligible(&it))
}
