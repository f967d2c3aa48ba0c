//! The scheduler's rules for volumes: when a task must wait, what it is warned of, and which nodes can take a slot.

use super::existing_data::{is_same_for_all_slots, rival_copy};
use super::filters::Filter;
use super::neighbours::AffinityRules;
use super::nodes::{NodeInfo, collect_node_infos};
use super::reasons::explain_unschedulable;
use crate::api::{DataProblem, VolumeCopy, VolumeOperation};
use crate::data_guard;
use crate::model::{Node, NodeId, Task, TaskReason, TaskState};
use crate::store::{ServiceSlot, View};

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
    let service = view.services().get(&task.service_id).filter(|service| service.guards_data())?;
    let has_volume_node = service.node_holding_slot_volumes(task.slot).is_some();
    let mut volume_copies = view.copies_of_slot(task, Some(node));
    // Also look up the volume copies by name, because a renamed service has no slot recorded on the copy that it takes over.
    volume_copies
        .extend(names.iter().filter_map(|name| view.volume_copy(name, id)).filter(|copy| !copy.slots.is_empty()));
    let unavailable_reason = volume_copies.into_iter().find_map(|copy| {
        let VolumeCopy { name, node_id, hostname, .. } = copy;
        let has_rejoined = || view.find_rejoined_node(node_id).is_some_and(|rejoined_node| rejoined_node.id == node.id);
        if copy.is_unconfirmed && node_id == id || has_rejoined() {
            data_guard::describe(DataProblem::Missing, name, hostname)
        } else if task.slot != 0 && view.node(node_id).is_none() {
            // Do not wait for volume data that was released when its service was removed. A recreated service starts without the old data,
            // and only gets a warning.
            view.data_problem(copy).filter(|_| !view.volume_data(copy).is_some_and(|data| data.is_released))
        } else {
            (has_volume_node && view.volume_copy(name, id).is_none()).then(|| {
                let (target_host, accept_hint) = (node.hostname(), data_guard::accept_command(name, hostname));
                format!(
                    "volume {name} is on {hostname}, and the task's other volumes are on {target_host}: run `skep volume move {name} \
                     --from {hostname} --to {target_host}`, or {accept_hint} to start empty"
                )
            })
        }
    });
    unavailable_reason.map(|text| (TaskReason::DataUnavailable, text)).or_else(|| {
        let writing_task_name = earlier_writer(view, task, node)?.name();
        Some((
            TaskReason::PreviousTask,
            format!("waits until task {writing_task_name} has stopped writing to its volumes"),
        ))
    })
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

/// The nodes with a copy of the task's volumes that a restore or a move has replaced.
pub(super) fn nodes_with_superseded_copies<'a>(view: &'a View, task: &Task) -> Vec<&'a str> {
    let names = task.volume_names(None);
    let copies = names.iter().flat_map(|name| view.copies_of_volume(name));
    copies.filter(|copy| view.is_superseded(copy)).map(|copy| copy.node_id.as_str()).collect()
}

/// Returns a warning if the task's volumes on this node hold different data than the replica used before. Returns an empty string
/// otherwise.
pub(super) fn data_warning(view: &View, task: &Task, info: &NodeInfo) -> String {
    let warning_for_volume = |name: &String| {
        let changed_warning = || view.changed_data_warning(view.volume_copy(name, &info.node.id)?);
        left_behind_warning(view, task, &info.node, name)
            .or_else(changed_warning)
            .or_else(|| sharing_warning(view, task, info, name))
            .or_else(|| predecessor_warning(view, task, &info.node, name))
            .or_else(|| other_service_warning(view, task, &info.node, name))
            .or_else(|| ambiguous_copy_warning(view, task, &info.node, name))
            .or_else(|| earlier_run_warning(view, task, &info.node, name))
    };
    task.volume_names(Some(&info.node)).iter().find_map(warning_for_volume).unwrap_or_default()
}

fn left_behind_warning(view: &View, task: &Task, node: &Node, name: &str) -> Option<String> {
    let service = view.services().get(&task.service_id).filter(|_| task.slot != 0)?;
    let (slot, local_copy) = (task.slot_name(), view.volume_copy(name, &node.id));
    let remote_copies =
        || view.copies_of_volume(name).filter(|copy| node.id != copy.node_id.as_str() && !view.is_superseded(copy));
    let unused_copies = || remote_copies().filter(|copy| view.recorded_users(copy).is_empty());
    let fallback_copy = || match local_copy {
        None => unused_copies().max_by_key(|copy| !copy.slots.is_empty()),
        Some(local_copy) if local_copy.slots.contains(&slot) => None,
        Some(local_copy) => {
            let current_copy = unused_copies().find(|copy| local_copy.slots.is_empty() && !copy.slots.is_empty());
            current_copy.or_else(|| rival_copy(view, service, task, local_copy).filter(|_| !service.spec.mode.is_job()))
        }
    };
    let previous_copy = remote_copies().find(|copy| copy.slots.contains(&slot)).or_else(fallback_copy)?;
    let (previous_host, new_host) = (&previous_copy.hostname, node.hostname());
    let remedy = match view.node(&previous_copy.node_id) {
        Some(_) if view.is_known_loss(previous_copy) => {
            "it is missing there; use `skep volume restore` if there is a backup".to_owned()
        }
        Some(_) => format!("`skep volume move {name} --from {previous_host} --to {new_host} --replace` brings it here"),
        None => "that node was removed; use `skep volume restore` if there is a backup".to_owned(),
    };
    let qualifier = if local_copy.is_none() { "a new" } else { "a different" };
    Some(format!("data left behind on {previous_host}: started on {qualifier} volume {name}; {remedy}"))
}

/// Warns when a replica first uses a volume on this node, while the replica with the same number of a removed service used that volume on
/// another node. The service may only have been renamed, so the user may expect the old data.
fn predecessor_warning(view: &View, task: &Task, node: &Node, name: &str) -> Option<String> {
    let local_copy = view.volume_copy(name, &node.id);
    if task.slot == 0
        || task.job_iteration.is_some()
        || local_copy.is_some_and(|it| it.slots.contains(&task.slot_name()))
    {
        return None;
    }
    let predecessor_slot = |copy: &VolumeCopy| {
        let is_removed_replica =
            |(service_name, slot): &(&str, u64)| *slot == task.slot && view.existing_service(service_name).is_none();
        copy.parsed_slots().find(is_removed_replica).map(|(service_name, slot)| format!("{service_name}.{slot}"))
    };
    // If this node's volume also came from a removed service, ignore the copies on nodes that the task's placement constraints exclude.
    // Those probably belong to another service that was renamed at the same time.
    let (meets_constraints, takes_over) =
        (task.spec.constraint_filter(), local_copy.and_then(predecessor_slot).is_some());
    let is_alternative_copy = |copy: &&VolumeCopy| {
        node.id != copy.node_id.as_str() && (!takes_over || view.node(&copy.node_id).is_none_or(&meets_constraints))
    };
    view.copies_of_volume(name).filter(is_alternative_copy).find_map(|copy| {
        let (slot, host) = (predecessor_slot(copy)?, &copy.hostname);
        Some(format!(
            "started on another volume {name} than the removed {slot} had on {host}; see `skep volume ls --all-nodes`"
        ))
    })
}

/// The warning for a task without volume affinity, such as a job that creates a dump, on a node that lacks another service's volume.
fn other_service_warning(view: &View, task: &Task, node: &Node, name: &str) -> Option<String> {
    view.services().get(&task.service_id).filter(|service| !service.guards_data())?;
    let find_owner = |copy: &VolumeCopy| {
        view.recorded_users(copy)
            .into_iter()
            .map(|(using_service, _)| using_service)
            .find(|using_service| using_service.guards_data())
    };
    if view.volume_copy(name, &node.id).and_then(find_owner).is_some() {
        return None;
    }
    view.copies_of_volume(name).find_map(|copy| {
        let (owner, host) = (find_owner(copy)?.name(), &copy.hostname);
        Some(format!(
            "started on another volume {name} than {owner} has on {host}; to share it, add the constraint node.hostname=={host}"
        ))
    })
}

/// Warns when a replica first uses a volume that another replica used on this node, and the user may have intended a volume of the same
/// name on another node. Note that a `VolumeCopy` stops listing a removed service's replicas once another service takes the volume over.
fn ambiguous_copy_warning(view: &View, task: &Task, node: &Node, name: &str) -> Option<String> {
    let is_replica = task.slot != 0 && task.job_iteration.is_none();
    let local_copy =
        view.volume_copy(name, &node.id).filter(|it| is_replica && !it.slots.contains(&task.slot_name()))?;
    let is_shared = view.recorded_users(local_copy).iter().any(|(user, _)| user.id != task.service_id);
    let mut other_copies =
        view.copies_of_volume(name).filter(|copy| copy.id != local_copy.id && !view.is_superseded(copy));
    let host = &other_copies.find(|copy| is_shared || copy.slots.is_empty())?.hostname;
    let user = local_copy.slots.first()?;
    Some(format!("started on the volume {name} of {user}, and {host} has another; see `skep volume ls --all-nodes`"))
}

/// Returns a warning if the previous run of this job task wrote to the volume of the same name on a different node.
fn earlier_run_warning(view: &View, task: &Task, node: &Node, name: &String) -> Option<String> {
    // Do not warn if this node has a recorded copy of the volume, because a service's volume may have been moved here.
    if task.job_iteration.is_none() || task.slot == 0 || view.volume_copy(name, &node.id).is_some() {
        return None;
    }
    let started_tasks =
        view.tasks_of_service(&task.service_id).filter(|run| run.slot == task.slot && run.has_started());
    let last_run = started_tasks.max_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()))?;
    (last_run.node_id != node.id && last_run.writable_volume_names(view.node_of(last_run)).contains(name)).then(|| {
        let host = view.node_name(&last_run.node_id);
        format!(
            "started on another volume {name} than the last run had on {host}; a constraint keeps a job on one node"
        )
    })
}

/// The warning for the first task of a slot with volume affinity that writes to another replica's volume copy.
fn sharing_warning(view: &View, task: &Task, info: &NodeInfo, name: &String) -> Option<String> {
    let service = view.services().get(&task.service_id).filter(|service| service.has_volume_affinity())?;
    let hosts_other_replica = info.service_task_count(&service.id) > 0
        || service.volume_nodes.values().any(|node| info.node.id == node.as_str());
    let shares_volume = hosts_other_replica
        && !service.volume_nodes.contains_key(&task.slot)
        && is_same_for_all_slots(task, name)
        && task.writable_volume_names(Some(&info.node)).contains(name);
    shares_volume.then(|| {
        format!(
            "shares volume {name} on {} with another replica; for separate data, use --replicas-max-per-node 1 or put \
             {{{{.Task.Slot}}}} in the volume's name",
            info.node.hostname()
        )
    })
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
