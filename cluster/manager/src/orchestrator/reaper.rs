//! Garbage collection of cluster objects: task history beyond the limit, tasks and services marked for removal, unused
//! networks, objects of nodes that were removed or have been down for a day, and nodes that never connected.

use std::collections::BTreeSet;

use skep_cluster_api::{Admission, ObjectKind};
use skep_cluster_model::{Cluster, HISTORY_DEFAULT, Node, Service, ServiceId, Task, TaskState};
use skep_cluster_store::{ChangeReader, NodeGroup, View, remove, remove_record, update};
use skep_common::duration::SECOND_NS;

use super::dirty_set::{DirtySet, services_with_tasks_on};
use super::single::orphan_retention_deadline_ns;
use super::slots::{Slot, service_slots, task_may_still_run};
use crate::reconciler::{Decision, IdSource, Reconciler};

/// A task is orphaned after its node has been unavailable this long.
pub const ORPHAN_AFTER_NS: i64 = 24 * 3600 * SECOND_NS;

/// A node that has not connected this long after it was admitted had its `join` interrupted. If it connects later, it is notified that it
/// was removed, and joins again.
const NEVER_CONNECTED_TIMEOUT_NS: i64 = 24 * 3600 * SECOND_NS;

/// The reconciler that removes finished and unused objects.
#[derive(Debug, Default)]
pub struct Reaper {
    reader: ChangeReader,
    attention: DirtySet,
}

impl Reconciler for Reaper {
    fn name(&self) -> &'static str {
        "reaper"
    }

    fn decide(&mut self, view: &View, now_ns: i64, _: IdSource<'_>) -> Decision {
        // The history limit is a cluster setting, so a cluster change requires a full pass.
        let changes = self.reader.read_changes(view, now_ns).filter(|changes| !changes.cluster);
        let changed_services = changes.map(|mut changes| {
            changes.services.extend(services_with_tasks_on(view, changes.altered.iter()));
            changes.services
        });
        let mut decision = Decision::default();
        for id in self.attention.take_services_to_reconcile(view, now_ns, changed_services) {
            let service_decision = reap_service(view, &id, now_ns);
            self.attention.record_decision(id, &service_decision);
            decision.merge_decision(service_decision);
        }
        self.attention.next_due_ns().into_iter().for_each(|time_ns| decision.schedule_wakeup(time_ns));
        for node in view.nodes_in_group(&NodeGroup::Unseen).filter(|node| node.manager_status.is_none()) {
            let deadline_ns = node.meta.created_at_ns.saturating_add(NEVER_CONNECTED_TIMEOUT_NS);
            if now_ns < deadline_ns {
                decision.schedule_wakeup(deadline_ns);
            } else {
                decision.push_action(remove(ObjectKind::Node, node.id.as_str()));
            }
        }
        // Clamp a down-since time in the future: timeouts measured from it would otherwise wait for the clock to catch
        // up.
        for node in
            view.nodes_in_group(&NodeGroup::Unavailable).filter(|it| it.is_down() && it.status.since_ns > now_ns)
        {
            let mut node = Node::clone(node);
            node.status.since_ns = now_ns;
            decision.push_action(update(node));
        }
        for network in view.networks().values().filter(|n| n.pending_delete && !is_network_in_use(view, &n.id)) {
            decision.push_action(remove(ObjectKind::Network, network.id.as_str()));
        }
        for (id, _) in view.records::<Admission>().filter(|(id, _)| !view.services().contains_key(*id)) {
            decision.push_action(remove_record::<Admission>(id));
        }
        for attachment in view.attachments().values() {
            if view.nodes().get(&attachment.node_id).is_none_or(|node| node.has_left())
                || !view.networks().contains_key(&attachment.network_id)
            {
                decision.push_action(remove(ObjectKind::Attachment, attachment.id.as_str()));
            }
        }
        decision
    }
}

/// Decides what to remove of a service, which may itself be gone already.
fn reap_service(view: &View, id: &ServiceId, now_ns: i64) -> Decision {
    let mut decision = Decision::default();
    let mut handled_tasks = BTreeSet::new();
    let service = view.services().get(id);
    let is_service_removed = !id.is_empty() && service.is_none_or(|service| service.pending_delete);
    for task in view.tasks_of_service(id) {
        let remembered_until_ns = orphan_retention_deadline_ns(view, task).filter(|until_ns| now_ns < *until_ns);
        remembered_until_ns.into_iter().for_each(|until_ns| decision.schedule_wakeup(until_ns));
        if is_task_removable(task) && remembered_until_ns.is_none() {
            decision.push_action(remove(ObjectKind::Task, task.id.as_str()));
        } else if let Some(updated_task) = orphan_task_if_node_lost(view, task, now_ns, &mut decision) {
            decision.push_action(update(updated_task));
        } else if is_service_removed && task.desired_state != TaskState::Remove {
            decision.push_action(super::set_desired_state_action(task, TaskState::Remove));
        } else if let Some(updated_task) = remembered_until_ns.and_then(|_| task.clamp_timestamps(now_ns)) {
            // Clamp a task timestamp that is in the future, because the next task's wait is measured from it.
            decision.push_action(update(updated_task));
        } else {
            continue;
        }
        handled_tasks.insert(task.id.as_str());
    }
    let Some(service) = service else { return decision };
    if service.pending_delete {
        if view.tasks_of_service(id).all(|task| !task_may_still_run(view, task)) {
            decision.push_action(remove(ObjectKind::Service, id.as_str()));
        }
        return decision;
    }
    let limit = view.cluster().map_or(HISTORY_DEFAULT, |cluster| Cluster::history_limit(cluster));
    let has_history_limit =
        limit >= 0 || service.spec.schedule.as_ref().is_some_and(|schedule| schedule.history.is_some());
    let surplus_tasks =
        if has_history_limit { tasks_beyond_history_limit(view, service, limit, now_ns) } else { Vec::new() };
    for task in surplus_tasks {
        if handled_tasks.insert(task.id.as_str()) {
            decision.push_action(remove(ObjectKind::Task, task.id.as_str()));
        }
    }
    decision
}

/// Whether the task is marked for removal and has no container that could be running.
fn is_task_removable(task: &Task) -> bool {
    task.desired_state == TaskState::Remove && (task.state() < TaskState::Assigned || task.state() > TaskState::Running)
}

/// Returns a copy of `task` in the `Orphaned` state if its node has been removed or has been down for too long. Such a node will never
/// report that the task has stopped.
fn orphan_task_if_node_lost(view: &View, task: &Task, now_ns: i64, decision: &mut Decision) -> Option<Task> {
    if task.node_id.is_empty() || task.state() > TaskState::Running {
        return None;
    }
    if let Some(node) = view.nodes().get(&task.node_id) {
        if !node.is_down() || node.status.since_ns == 0 || task.is_unfenced() && view.may_run_unseen(&node.id) {
            return None;
        }
        let orphan_at_ns = node.status.since_ns.saturating_add(ORPHAN_AFTER_NS);
        if now_ns < orphan_at_ns {
            decision.schedule_wakeup(orphan_at_ns);
            return None;
        }
    }
    let message = "task orphaned: its node left or has been down for a day";
    let mut orphaned_task = task.with_later_state(TaskState::Orphaned, message, now_ns)?;
    // Preserve the reason why the task did not run.
    if let Some(reason) = task.error_reason() {
        orphaned_task = orphaned_task.with_error(reason, &task.status.err);
    }
    if task.slot == 0 && !view.nodes().contains_key(&task.node_id) {
        orphaned_task.desired_state = TaskState::Remove;
    }
    Some(orphaned_task)
}

/// The oldest tasks beyond their slot's history limit, excluding any that may be running or is the slot's current task.
fn tasks_beyond_history_limit<'a>(view: &'a View, service: &Service, history_limit: i64, now_ns: i64) -> Vec<&'a Task> {
    let history_limit = usize::try_from(history_limit).unwrap_or(usize::MAX);
    let mut slots = service_slots(view, service);
    let mut surplus_tasks = Vec::new();
    if let Some(schedule) = &service.spec.schedule {
        let runs_to_keep =
            schedule.history.map_or(history_limit, |runs_to_keep| usize::try_from(runs_to_keep).unwrap_or(usize::MAX));
        surplus_tasks = expired_run_tasks(view, service, runs_to_keep);
        slots = slots.into_iter().flat_map(Slot::split_by_iteration).collect();
    }
    // An active update needs the tasks that it replaced to evaluate its progress.
    let history_limit = if service.phase().is_active() { history_limit.max(2) } else { history_limit };
    for slot in slots {
        let current_id = slot.current_task().map(|slot_task| slot_task.id.as_str());
        // Keep the newest task, because it determines when the next is created, even if an older one still runs.
        let newest_id = slot
            .tasks
            .iter()
            .max_by(|left_task, right_task| left_task.creation_order_key().cmp(&right_task.creation_order_key()))
            .map(|slot_task| slot_task.id.as_str());
        // Keep the last task that had addresses: it shows the allocator that the slot has a claim to an address.
        let awaits_allocation =
            slot.tasks.iter().any(|slot_task| slot_task.is_desired_to_run() && slot_task.state() == TaskState::New);
        let tasks_with_addresses =
            slot.tasks.iter().filter(|slot_task| awaits_allocation && !slot_task.networks.is_empty());
        let address_holder_id = tasks_with_addresses
            .max_by(|left_task, right_task| left_task.creation_order_key().cmp(&right_task.creation_order_key()))
            .map(|slot_task| slot_task.id.as_str());
        let history_limit = slot_history_limit(&slot, history_limit);
        let mut dead_tasks: Vec<&Task> = slot
            .tasks
            .iter()
            .copied()
            .filter(|slot_task| {
                slot_task.desired_state > TaskState::Running
                    && ![current_id, newest_id, address_holder_id].contains(&Some(slot_task.id.as_str()))
            })
            .filter(|slot_task| slot_task.state() > TaskState::Running || slot_task.state() < TaskState::Assigned)
            .filter(|slot_task| orphan_retention_deadline_ns(view, slot_task).is_none_or(|until_ns| until_ns <= now_ns))
            // Keep a job's completed tasks, or it would run them again.
            .filter(|slot_task| !slot_task.has_completed() || slot_task.job_iteration != service.job_iteration())
            .collect();
        dead_tasks
            .sort_by(|left_task, right_task| left_task.creation_order_key().cmp(&right_task.creation_order_key()));
        let excess_count = slot.tasks.len().saturating_sub(history_limit).min(dead_tasks.len());
        surplus_tasks.extend(dead_tasks.into_iter().take(excess_count));
    }
    surplus_tasks
}

/// The finished tasks of scheduled runs older than the last `history_limit`.
fn expired_run_tasks<'a>(view: &'a View, service: &Service, history_limit: usize) -> Vec<&'a Task> {
    let service_tasks = || view.tasks_of_service(&service.id).map(AsRef::as_ref);
    let past_runs = service_tasks().filter_map(|task: &Task| task.job_iteration);
    let past_runs: BTreeSet<u64> = past_runs.filter(|run| Some(*run) != service.job_iteration()).collect();
    let expired_runs: BTreeSet<u64> = past_runs.into_iter().rev().skip(history_limit).collect();
    let has_stopped = |task: &&Task| !task.is_desired_to_run() && !task.is_on_its_node();
    service_tasks()
        .filter(|task| task.job_iteration.is_some_and(|run| expired_runs.contains(&run)))
        .filter(has_stopped)
        .collect()
}

/// With a restart limit, the history is long enough to show every attempt.
fn slot_history_limit(slot: &Slot<'_>, limit: usize) -> usize {
    match slot.current_task().map_or(0, |task| task.spec.restart_policy().max_attempts) {
        0 => limit,
        attempts => usize::try_from(attempts).unwrap_or(usize::MAX).saturating_add(1).min(limit.max(100)),
    }
}

fn is_network_in_use(view: &View, network: &str) -> bool {
    let by_service =
        view.services().values().any(|service| !service.pending_delete && service.is_attached_to_network(network));
    by_service
        || view.attachments().values().any(|a| a.network_id == *network && view.nodes().contains_key(&a.node_id))
        || view.tasks_of_network(network).any(|task| task_may_still_run(view, task))
}
