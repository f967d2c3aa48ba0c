//! At-most-one tasks (`--single`), enforced by self-fencing. Even during a partition, a slot never has two running
//! tasks: a node stops such tasks itself when no leader answers it, and no replacement starts before that has certainly
//! happened.
//!
//! The only replica of a service that writes to shared storage is such a task too, unless its spec says otherwise.
//!
//! **A task that volume affinity pins to its node is not fenced**, because nothing could replace it. Nor is one that did not ask for
//! `--single`, in a swarm with fewer than three managers, where the loss of one manager would stop it. If its node is down, its slot stays
//! occupied until the node answers, rejoins or is removed by force. A node that learns of its removal stops the task.
//!
//! **The wait before a replacement task starts is measured only on the current leader's clock.** It restarts after a leader election or a
//! clock adjustment, because timestamps from another manager may come from a clock that was ahead.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_cluster_model::{NodeRole, Service, Task, TaskSlot, TaskState};
use skep_cluster_store::View;
use skep_common::duration::{SECOND_NS, nanoseconds};

use super::Context;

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

/// The tasks, of the service or of a removed one, beside which no new task of the service may start.
fn exclusive_tasks<'a>(view: &'a View, service: &'a Service) -> impl Iterator<Item = &'a Arc<Task>> {
    let may_be_alone = service.most_replicas() == 1 && !service.spec.no_single && service.guards_data();
    let own_ids = (service.spec.task.single || may_be_alone).then_some(&service.id).into_iter();
    let removed_ids = own_ids.clone().flat_map(|_| view.service_ids_with_tasks());
    let removed_ids = removed_ids.filter(|id| view.services().get(*id).is_none_or(|it| it.pending_delete));
    let is_predecessor = move |task: &Task| {
        let has_same_files = || {
            task.spec.container.mounts.iter().any(|it| {
                task.mounted_data().is_some_and(|data| data.shared.contains(&it.target))
                    && service.find_rival_mount(it).is_some()
            })
        };
        task.is_single()
            && (service.spec.task.single && task.service_annotations.name == service.name() || has_same_files())
    };
    let own = own_ids
        .flat_map(|id| view.tasks_of_service(id))
        .filter(|task| service.spec.task.single || service.lone_mounts(task).next().is_some());
    own.chain(removed_ids.flat_map(|id| view.tasks_of_service(id)).filter(move |task| is_predecessor(task)))
}

/// Whether a new task of the service must wait until the orchestrator has looked at [`occupied_slots`].
pub(super) fn may_have_occupant(view: &View, service: &Service) -> bool {
    service.spec.task.single || exclusive_tasks(view, service).next().is_some()
}

/// Returns the slots in which a task that must not run twice may still be running, so that no replacement may start yet.
pub(super) fn occupied_slots(context: &Context<'_>, service: &Service) -> BTreeMap<TaskSlot, Occupant> {
    let mut slot_occupants: BTreeMap<TaskSlot, Occupant> = BTreeMap::new();
    for task in exclusive_tasks(context.view, service) {
        let Some(mut occupant) = check_task_still_occupies_slot(context, task) else { continue };
        if task.service_id != service.id {
            // The end of another service's task does not trigger reconciliation of this one, so poll.
            occupant.until_ns = occupant.until_ns.min(context.now_ns.saturating_add(SECOND_NS));
        }
        // The only replica need not have the number of its predecessor.
        let next_tasks =
            context.view.tasks_of_service(&service.id).filter(|it| service.most_replicas() == 1 && it.id != task.id);
        for slot in next_tasks.map(|it| it.task_slot()).chain([task.task_slot()]) {
            let latest_occupant = slot_occupants.entry(slot).or_insert_with(|| occupant.clone());
            *latest_occupant = occupant.clone().max(latest_occupant.clone());
        }
    }
    slot_occupants
}

/// Returns the task with its fencing turned on or off, if its slot's pin, its storage or the number of managers has changed.
pub(super) fn with_current_fencing(context: &Context<'_>, service: &Service, task: &Task) -> Option<Task> {
    let is_lone_writer = !task.spec.single && service.lone_mounts(task).next().is_some();
    let is_pinned = service.node_holding_slot_volumes(task.slot) == Some(task.node_id.as_str());
    let single_since = match task.single_since {
        _ if !task.spec.single && !is_lone_writer => 0,
        _ if is_pinned || is_lone_writer && !context.has_spare_manager => Task::UNFENCED,
        Task::UNFENCED => context.view.version(),
        0 if is_lone_writer => context.view.version(),
        unchanged => unchanged,
    };
    (task.is_on_its_node() && single_since != task.single_since).then(|| Task { single_since, ..task.clone() })
}

/// Whether the swarm keeps its leader if any one manager is lost.
pub(super) fn has_spare_manager(view: &View) -> bool {
    view.nodes().values().filter(|node| node.role == NodeRole::Manager).nth(2).is_some()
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
    let must_retain = task.is_single()
        && task.state() == TaskState::Orphaned
        && (has_service() || !view.nodes().contains_key(&task.node_id));
    must_retain.then(|| task.applied_at_ns().saturating_add(ORPHAN_RETENTION_NS))
}
