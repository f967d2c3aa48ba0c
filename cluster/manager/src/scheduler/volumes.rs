//! The scheduler's rules for volumes: when a task must wait on its node, and which nodes can take a slot.

use std::collections::BTreeMap;

use skep_cluster_api::{DataProblem, VolumeCopy, VolumeOperation};
use skep_cluster_model::{Node, NodeId, Task, TaskReason, TaskState, data_guard, is_directory};
use skep_cluster_store::{ServiceSlot, View};

use super::filters::Filter;
use super::neighbours::AffinityRules;
use super::nodes::{NodeInfo, collect_node_infos};
use super::reasons::explain_unschedulable;

/// Why a task must not start on this node yet.
pub(super) fn wait_reason(view: &View, task: &Task, node: &Node) -> Option<(TaskReason, String)> {
    let names = Some(task.volume_names(Some(node))).filter(|names| !names.is_empty())?;
    let id = node.id.as_str();
    let blocks_task = |operation: &&VolumeOperation| {
        let may_be_locked = operation.has_switched && operation.source == id || operation.failed_while_finalizing;
        (may_be_locked && operation.cleanup_nodes.iter().any(|other_node_id| other_node_id == id)
            || operation.holds_tasks() && operation.nodes().any(|other_node_id| other_node_id == id))
            && operation.has_any_volume(&names)
    };
    if let Some(operation) = view.operations().find(blocks_task) {
        let (kind, volumes) = (operation.kind_name(), operation.volumes.join(", "));
        let text = format!("waits for the {kind} of volume {volumes}: see `skep volume ps`");
        return Some((TaskReason::VolumeOperation, text));
    }
    if let Some(problem) = view.blocking_problem(task, node) {
        return Some((TaskReason::DataUnavailable, problem));
    }
    let (service, names) = (view.services().get(&task.service_id)?, view.needed_names(task, Some(node)));
    let has_volume_node = service.node_holding_slot_volumes(task.slot).is_some();
    let mut volume_copies = view.copies_of_slot(task, Some(node));
    // Also look up the volume copies by name, because a renamed service has no slot recorded on the copy that it takes over.
    volume_copies
        .extend(names.iter().filter_map(|name| view.volume_copy(name, id)).filter(|copy| !copy.slots.is_empty()));
    let unavailable_reason = volume_copies.into_iter().find_map(|copy| {
        let VolumeCopy { name, node_id, hostname, .. } = copy;
        if copy.is_unconfirmed && node_id == id {
            data_guard::describe(DataProblem::Missing, name, hostname)
        } else if task.slot != 0 && view.node(node_id).is_none() {
            view.data_problem(copy)
        } else {
            (has_volume_node && view.volume_copy(name, id).is_none() && !is_directory(name)).then(|| {
                let (target_host, accept_hint) = (node.hostname(), data_guard::accept_command(name, hostname));
                format!(
                    "volume {name} is on {hostname}, and the task's other volumes are on {target_host}: run `skep volume move {name} \
                     --from {hostname} --to {target_host}`, or {accept_hint} to start empty"
                )
            })
        }
    });
    unavailable_reason.map(|text| (TaskReason::DataUnavailable, text)).or_else(|| {
        let writing_task_name = earlier_writer(view, task, node).filter(|_| service.guards_data())?.name();
        Some((
            TaskReason::PreviousTask,
            format!("waits until task {writing_task_name} has stopped writing to its volumes"),
        ))
    })
}

/// By slot, the node on which the predecessor of one of `tasks` has had anonymous volumes. They pin few slots, but an update should keep
/// them all.
pub(super) fn nodes_with_anonymous_volumes<'a>(view: &'a View, tasks: &[&Task]) -> BTreeMap<u64, &'a str> {
    let Some(first) = tasks.first().filter(|task| task.job_iteration.is_none() && task.slot != 0) else {
        return BTreeMap::new();
    };
    let has_volumes = |task: &&Task| {
        task.has_started() && task.mounted_data().is_some_and(|it| it.has_unwritten || !it.written.is_empty())
    };
    let mut earlier = Vec::from_iter(view.tasks_of_service(&first.service_id).map(AsRef::as_ref).filter(has_volumes));
    earlier.sort_by_key(|task| task.created_at_version);
    let mut nodes = BTreeMap::from_iter(earlier.into_iter().map(|task| (task.slot, task.node_id.as_str())));
    // A task that is being rebalanced has a node already.
    tasks.iter().filter(|task| !task.preferred_node.is_empty()).for_each(|task| _ = nodes.remove(&task.slot));
    nodes
}

/// Finds a task that is shutting down but may still write to the volumes of `task`. It belongs either to a removed service, or to the same
/// replica slot on a node that was down.
fn earlier_writer<'a>(view: &'a View, task: &Task, node: &Node) -> Option<&'a Task> {
    let is_predecessor_task = |other_task: &Task| match view
        .services()
        .get(&other_task.service_id)
        .filter(|other_service| !other_service.pending_delete)
    {
        None => true,
        // Check only a task whose desired state is Running, because the orchestrator already holds back one whose desired state is Ready.
        Some(service) => {
            (&service.id, other_task.slot, task.desired_state) == (&task.service_id, task.slot, TaskState::Running)
                && !other_task.is_desired_to_run()
        }
    };
    let mut node_tasks = view
        .tasks_of_node(&node.id)
        .map(AsRef::as_ref)
        .filter(|node_task: &&Task| node_task.is_on_its_node() && !node.is_down());
    node_tasks.find(|other_task| is_predecessor_task(other_task) && task.shares_writable_volume(other_task, Some(node)))
}

/// Returns the candidate nodes that can run the tasks of all the given replica slots at once, sorted with the fewest existing tasks first.
///
/// # Errors
/// The scheduler's explanation if no candidate is suitable.
pub(crate) fn nodes_for_slots(
    view: &View,
    slots: &[ServiceSlot<'_>],
    is_candidate: impl Fn(&Node) -> bool,
    now_ns: i64,
) -> Result<Vec<NodeId>, String> {
    let mut nodes: Vec<NodeInfo> =
        collect_node_infos(view, now_ns).into_values().filter(|info| is_candidate(&info.node)).collect();
    let rules = AffinityRules::new(view);
    for (service, slot) in slots {
        let task = service.sample_task(*slot);
        let filter = Filter::new(&task, &rules);
        if nodes.iter().all(|info| filter.reject_reason(info).is_some()) {
            return Err(format!("{}: {}", task.slot_name(), explain_unschedulable(&filter, &nodes)));
        }
        nodes.retain(|info| filter.reject_reason(info).is_none());
        nodes.iter_mut().for_each(|info| info.account_for_task(&task));
    }
    nodes.sort_by_key(|info| info.tasks);
    Ok(nodes.iter().map(|info| info.node.id.clone()).collect())
}
