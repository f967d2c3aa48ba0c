//! Rebalances a service's running tasks across nodes, on request, or periodically if the service enables that.
//!
//! To minimize moves, a task moves only if its node would rank below another even without it, worst node first. Tasks
//! are only marked here: the orchestrator starts a replacement and stops the old task once that runs. A task moves at
//! most once per request. A move completes after the update monitor period; if a task fails, no more are moved.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_cluster_model::{MONITOR_DEFAULT_NS, Mode, NodeId, Phase, Rebalance, Service, Task, TaskSlot};
use skep_cluster_store::{ServiceGroup, TRANSACTION_ACTIONS_MAX, View, update};
use skep_common::duration::SECOND_NS;

use super::filters::Filter;
use super::neighbours::AffinityRules;
use super::nodes::{NodeInfo, collect_node_infos};
use super::rank::NodeQueue;
use super::{PlacementHints, build_ranking_preferences};
use crate::reconciler::{Decision, IdSource, Reconciler};

/// Interval between automatic rebalances of a service.
const REBALANCE_INTERVAL_NS: i64 = 300 * SECOND_NS;

/// The reconciler that moves running tasks.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rebalancer;

impl Reconciler for Rebalancer {
    fn name(&self) -> &'static str {
        "rebalancer"
    }

    fn decide(&mut self, view: &View, now_ns: i64, _: IdSource<'_>) -> Decision {
        let mut decision = Decision::default();
        let mut cached_node_infos = None;
        for service in view.services_in_group(&ServiceGroup::Rebalanced).filter(|service| !service.pending_delete) {
            if let Some(last_request) =
                service.rebalance.and_then(|last_request| clamp_request_timestamps(last_request, now_ns))
            {
                decision.push_action(update(Service { rebalance: Some(last_request), ..Service::clone(service) }));
                continue;
            }
            let Some(request) = current_request(service, now_ns, &mut decision) else { continue };
            match service.phase() {
                Phase::Idle => {
                    let cached_node_infos = cached_node_infos.get_or_insert_with(|| collect_node_infos(view, now_ns));
                    advance_rebalance(view, service, request, cached_node_infos, now_ns, &mut decision);
                }
                // End the request, or its client would wait until a user resolves the paused update.
                Phase::Paused if service.rebalance == Some(request) => {
                    let completed_request = Rebalance { completed_at_ns: now_ns, ..request };
                    decision
                        .push_action(update(Service { rebalance: Some(completed_request), ..Service::clone(service) }));
                }
                // Do not rebalance a service during a rolling update, because the update reschedules its tasks anyway.
                Phase::Paused | Phase::Active { .. } => {}
            }
        }
        decision
    }
}

/// Returns the rebalance request with its future timestamps clamped to `now_ns`, or `None` if none is in the future. Only tasks newer than
/// the request are monitored for failures, so a future timestamp would leave the moved tasks unmonitored.
fn clamp_request_timestamps(last_request: Rebalance, now_ns: i64) -> Option<Rebalance> {
    let (requested_at_ns, completed_at_ns) =
        (last_request.requested_at_ns.min(now_ns), last_request.completed_at_ns.min(now_ns));
    let clamped_request = Rebalance { requested_at_ns, completed_at_ns, ..last_request };
    (clamped_request != last_request).then_some(clamped_request)
}

/// The service's current rebalance request, if any.
fn current_request(service: &Service, now_ns: i64, decision: &mut Decision) -> Option<Rebalance> {
    let last_request = service.rebalance.unwrap_or_default();
    if last_request.requested_at_ns > last_request.completed_at_ns {
        return Some(last_request);
    }
    if !service.spec.rebalance || !may_move_tasks(service) {
        return None;
    }
    let due_ns = last_request.completed_at_ns.saturating_add(REBALANCE_INTERVAL_NS);
    if now_ns < due_ns {
        decision.schedule_wakeup(due_ns);
        return None;
    }
    let parallelism = service.spec.rebalance_parallelism.max(1);
    Some(Rebalance { requested_at_ns: now_ns, parallelism, ..Rebalance::default() })
}

fn may_move_tasks(service: &Service) -> bool {
    matches!(service.spec.mode, Mode::Replicated(_))
        && !service.spec.task.requires_stop_before_replacement()
        && !service.has_volume_affinity()
}

/// When monitoring ends for tasks that have just moved or restarted after a failure, in nanoseconds since the epoch.
fn task_monitor_deadlines(view: &View, service: &Service, request: &Rebalance, now_ns: i64) -> Vec<i64> {
    let monitor_period_ns = service.spec.update.and_then(|config| config.monitor_ns).unwrap_or(MONITOR_DEFAULT_NS);
    let is_new = |task: &Task| task.meta.created_at_ns >= request.requested_at_ns || task.failures > 0;
    let tasks = view.tasks_of_service(&service.id).filter(|task| task.is_running_as_desired() && is_new(task));
    let start_times = tasks.map(|task| task.status.running_at_ns).filter(|started_ns| *started_ns <= now_ns);
    start_times
        .map(|started_ns| started_ns.saturating_add(monitor_period_ns))
        .filter(|deadline_ns| *deadline_ns > now_ns)
        .collect()
}

/// Starts as many moves as the parallelism allows, or marks the request as complete.
fn advance_rebalance(
    view: &View,
    service: &Service,
    request: Rebalance,
    nodes: &mut BTreeMap<NodeId, NodeInfo>,
    now_ns: i64,
    decision: &mut Decision,
) {
    let (mut staying_tasks, moving_tasks) = partition_staying_and_moving(view, service, &request);
    for task in moving_tasks.iter().filter(|(_, has_arrived)| !has_arrived) {
        count_task_at_destination(nodes, task.0);
    }
    let mut monitor_deadlines = task_monitor_deadlines(view, service, &request, now_ns);
    let tasks = view.tasks_of_service(&service.id).map(AsRef::as_ref);
    if !may_move_tasks(service) || Task::should_stop_rebalance(tasks, request.requested_at_ns) {
        staying_tasks.clear();
        monitor_deadlines.clear();
    }
    monitor_deadlines.iter().for_each(|deadline_ns| decision.schedule_wakeup(*deadline_ns));
    let mut marked_tasks = Vec::new();
    let limit = usize::try_from(request.parallelism).unwrap_or(usize::MAX).clamp(1, TRANSACTION_ACTIONS_MAX - 1);
    while moving_tasks.len() + monitor_deadlines.len() + marked_tasks.len() < limit {
        let Some((task, destination)) = take_worst_placed_task(view, service, &mut staying_tasks, nodes) else { break };
        let marked_task = Task { preferred_node: destination, ..task.clone() };
        if let Some(info) = nodes.get_mut(&task.node_id) {
            info.mark_task_leaving(task);
        }
        count_task_at_destination(nodes, &marked_task);
        marked_tasks.push(marked_task);
    }
    let is_complete = moving_tasks.is_empty() && monitor_deadlines.is_empty() && marked_tasks.is_empty();
    let stayed_on_node = |task: &&Arc<Task>| {
        task.is_running_as_desired()
            && task.preferred_node == task.node_id
            && task.meta.updated_at_ns >= request.requested_at_ns
    };
    let unmoved_count = if is_complete { view.tasks_of_service(&service.id).filter(stayed_on_node).count() } else { 0 };
    let progress = Rebalance {
        moved: (request.moved + marked_tasks.len() as u64).saturating_sub(unmoved_count as u64),
        completed_at_ns: if is_complete { now_ns } else { request.completed_at_ns },
        ..request
    };
    if service.rebalance == Some(progress) {
        return;
    }
    // Commit the rebalance progress and the task moves in one transaction, or the count of moved tasks could stay wrong.
    let mut actions = vec![update(Service { rebalance: Some(progress), ..service.clone() })];
    actions.extend(marked_tasks.into_iter().map(update));
    decision.changes.push(actions);
}

/// Tasks by node.
type ByNode<'a> = BTreeMap<&'a NodeId, Vec<&'a Task>>;

/// Splits the service's tasks for a rebalance. Returns the tasks that could still be moved, grouped by node, and the tasks already being
/// moved. Each moving task is paired with whether its replacement has been assigned to a node.
fn partition_staying_and_moving<'a>(
    view: &'a View,
    service: &Service,
    request: &Rebalance,
) -> (ByNode<'a>, Vec<(&'a Task, bool)>) {
    let mut tasks_by_slot: BTreeMap<TaskSlot, Vec<&Task>> = BTreeMap::new();
    for task in view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run()) {
        tasks_by_slot.entry(task.task_slot()).or_default().push(task);
    }
    let mut staying_tasks = ByNode::new();
    let mut moving_tasks = Vec::new();
    for tasks in tasks_by_slot.into_values() {
        if let Some(task) = tasks.iter().find(|task| task.is_moving_to_other_node()) {
            moving_tasks.push((
                *task,
                tasks.iter().any(|slot_task| !slot_task.is_moving_to_other_node() && !slot_task.node_id.is_empty()),
            ));
        } else if let [task] = tasks[..]
            && task.is_running_as_desired()
            && task.meta.created_at_ns < request.requested_at_ns
            // Try to move each task only once per rebalance. A task whose `preferred_node` was set after the rebalance was requested has
            // already been tried.
            && (task.preferred_node.is_empty() || task.meta.updated_at_ns < request.requested_at_ns)
        {
            staying_tasks.entry(&task.node_id).or_default().push(task);
        }
    }
    (staying_tasks, moving_tasks)
}

/// Counts a task on its destination node.
fn count_task_at_destination(nodes: &mut BTreeMap<NodeId, NodeInfo>, task: &Task) {
    if let Some(info) = nodes.get_mut(&task.preferred_node) {
        info.account_for_task(&Task { node_id: task.preferred_node.clone(), ..task.clone() });
    }
}

/// Picks the task that would benefit most from moving to another node, and removes it from `staying_tasks`. Returns the task and its
/// destination node.
fn take_worst_placed_task<'a>(
    view: &View,
    service: &Service,
    staying_tasks: &mut ByNode<'a>,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Option<(&'a Task, NodeId)> {
    let first_task = *staying_tasks.values().flatten().next()?;
    // Rank the nodes as for a new task of the current spec.
    let template_task =
        Task { spec: service.spec.task.clone(), spec_version: service.spec_version, ..first_task.clone() };
    let affinity_rules = AffinityRules::new(view);
    let filter = Filter::new(&template_task, &affinity_rules);
    let queue = NodeQueue::new(
        &template_task,
        nodes,
        &filter,
        build_ranking_preferences(&affinity_rules, &template_task, PlacementHints::default()),
        nodes.len(),
    );
    let dependent_services = affinity_rules.services_with_affinity_to(service);
    let possible_moves = staying_tasks.keys().filter_map(|source_node| {
        let source_node_info = nodes.get(*source_node)?;
        // Do not move the service's only task on a node that also runs services with affinity to it. That would strand them, and the task
        // would move away again once they had followed.
        let would_strand_dependents = source_node_info.service_task_count(&service.id) == 1
            && source_node_info.runs_any_service_of(&dependent_services);
        let (imbalance, target_node) = queue.find_better_node(source_node_info).filter(|_| !would_strand_dependents)?;
        Some((imbalance, *source_node, target_node))
    });
    let violating_node = staying_tasks.keys().find(|source_node| {
        nodes.get(**source_node).is_some_and(|source_node_info| filter.violates_affinity(source_node_info))
    });
    let (source_node, target_node) = violating_node
        .copied()
        .zip(queue.best_node())
        .or_else(|| possible_moves.max().map(|(_, source_node, target_node)| (source_node, target_node)))?;
    let tasks = staying_tasks.get_mut(source_node)?;
    let task = tasks.pop()?;
    if tasks.is_empty() {
        staying_tasks.remove(source_node);
    }
    Some((task, target_node))
}
