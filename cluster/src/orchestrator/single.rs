//! At-most-one tasks (`--single`), enforced by self-fencing. Even during a partition, a slot never has two running
//! tasks: a node stops such tasks itself when no leader answers it, and no replacement starts before that has certainly
//! happened.
//!
//! **A task that volume affinity pins to its node is not fenced**, because nothing could replace it. If its node is down, its slot stays
//! occupied until the node answers, rejoins or is removed by force. A node that learns of its removal stops the task.
//!
//! **The wait before a replacement task starts is measured only on the current leader's clock.** It restarts after a leader election or a
//! clock adjustment, because timestamps from another manager may come from a clock that was ahead.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::duration::{SECOND_NS, nanoseconds};

use super::Context;
use crate::model::{Service, Task, TaskSlot, TaskState};
use crate::store::View;

/// How long the record of a task on a removed node is retained: longer than any node runs it without a leader.
const ORPHAN_RETENTION_NS: i64 = 3600 * SECOND_NS;

/// A former task of a slot that may still run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Occupant {
    /// When the task is certain to have stopped, in nanoseconds since the epoch; [`i64::MAX`]: wait for its node's
    /// report.
    pub until_ns: i64,
    /// Why the slot's next task has to wait; empty if the former task's node is reachable.
    pub reason: String,
}

/// Returns the replica slots of a `--single` service in which a task may still be running, so that no replacement may start yet. The result
/// is empty for services without `--single`.
pub(super) fn occupied_slots(context: &Context<'_>, service: &Service) -> BTreeMap<TaskSlot, Occupant> {
    let mut slot_occupants: BTreeMap<TaskSlot, Occupant> = BTreeMap::new();
    if !service.spec.task.single {
        return slot_occupants;
    }
    for task in context.view.tasks_of_service(&service.id).chain(removed_same_name_service_tasks(context.view, service))
    {
        if let Some(mut occupant) = check_task_still_occupies_slot(context, task) {
            if task.service_id != service.id {
                // The end of another service's task does not trigger reconciliation of this one, so poll.
                occupant.until_ns = occupant.until_ns.min(context.now_ns.saturating_add(SECOND_NS));
            }
            let latest_occupant = slot_occupants.entry(task.task_slot()).or_insert_with(|| occupant.clone());
            *latest_occupant = occupant.max(latest_occupant.clone());
        }
    }
    slot_occupants
}

/// Returns the task with its fencing turned off or on again, if its slot's pin has changed.
pub(super) fn with_current_fencing(view: &View, service: &Service, task: &Task) -> Option<Task> {
    let is_pinned = task.spec.single && service.node_holding_slot_volumes(task.slot) == Some(task.node_id.as_str());
    let single_since = if is_pinned { Task::UNFENCED } else { view.version() };
    (task.is_on_its_node() && is_pinned != (task.single_since == Task::UNFENCED))
        .then(|| Task { single_since, ..task.clone() })
}

impl View {
    /// The unfenced `--single` tasks that a node may still run although it is down.
    pub(crate) fn unfenced_tasks<'a>(&'a self, node_id: &str) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        let may_run = self.may_run_unseen(node_id);
        self.tasks_of_node(node_id).filter(move |task| may_run && task.is_unfenced() && task.is_on_its_node())
    }

    /// Whether a node is down, and its host is not known to have left the swarm, which stops its tasks.
    pub(super) fn may_run_unseen(&self, node_id: &str) -> bool {
        self.node(node_id).is_some_and(|node| node.is_down() && !node.has_left())
            && self.find_rejoined_node(node_id).is_none()
    }
}

/// The remaining `--single` tasks of removed services with the same name.
fn removed_same_name_service_tasks<'a>(view: &'a View, service: &'a Service) -> impl Iterator<Item = &'a Arc<Task>> {
    let removed_service_ids = view
        .service_ids_with_tasks()
        .filter(|id| view.services().get(*id).is_none_or(|stored_service| stored_service.pending_delete));
    let tasks = removed_service_ids.flat_map(|id| view.tasks_of_service(id));
    tasks.filter(|task| task.spec.single && task.service_annotations.name == service.name())
}

fn check_task_still_occupies_slot(context: &Context<'_>, task: &Task) -> Option<Occupant> {
    let was_released = !(task.is_desired_to_run() && task.desired_state == TaskState::Ready);
    let may_run = task.is_on_its_node() || task.state() == TaskState::Orphaned;
    if !was_released || !may_run || task.node_id.is_empty() {
        return None;
    }
    let (since_ns, name) = match context.view.nodes().get(&task.node_id) {
        // The node is down and is not known to stop this task when it loses contact with the managers. Block the replacement until the
        // node returns or is removed. Unless the task is pinned, it is also marked `Orphaned` after a day.
        Some(node)
            if context.view.may_run_unseen(&node.id)
                && !task.stops_on_lease_expiry()
                && task.state() != TaskState::Orphaned =>
        {
            let name = node.hostname();
            let reason = format!(
                "waits until node {name} answers, because it may still run the previous task; if it is switched off, run `skep \
                 node rm --force {name}`"
            );
            return Some(Occupant { until_ns: i64::MAX, reason });
        }
        Some(node) if node.is_down() => (node.status.since_ns, node.hostname()),
        // An `Orphaned` task does not block its replacement. The managers set that state only long after the disconnected node has stopped
        // the task.
        Some(_) if task.state() == TaskState::Orphaned => return None,
        Some(_) => return Some(Occupant { until_ns: i64::MAX, reason: String::new() }),
        None if task.state() == TaskState::Orphaned => (task.applied_at_ns(), task.node_id.as_str()),
        None => (context.now_ns, task.node_id.as_str()),
    };
    let self_fence_wait_ns =
        nanoseconds(context.timing.self_fence_deadline()).saturating_add(task.spec.stop_grace_period_ns());
    let until_ns = since_ns.max(context.leader_since_ns).saturating_add(self_fence_wait_ns);
    let reason = match task.is_unfenced() {
        true => format!("gives node {name} time to stop the previous task, in case it still reaches the managers"),
        false => format!("waits until node {name} has surely stopped the task before it"),
    };
    (until_ns > context.now_ns).then_some(Occupant { until_ns, reason })
}

/// Until when an ended task must be retained because its node may not know that it ended, in nanoseconds since the
/// epoch.
pub(super) fn orphan_retention_deadline_ns(view: &View, task: &Task) -> Option<i64> {
    let has_service = || view.services().get(&task.service_id).is_some_and(|service| !service.pending_delete);
    // A removed service may be followed by a new one of the same name.
    let must_retain = task.spec.single
        && task.state() == TaskState::Orphaned
        && (has_service() || !view.nodes().contains_key(&task.node_id));
    must_retain.then(|| task.applied_at_ns().saturating_add(ORPHAN_RETENTION_NS))
}
