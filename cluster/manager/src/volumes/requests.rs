//! Validates a request for a move, backup or prune, and resolves it to operations. Has the checks that all operations share.

use itertools::Itertools;
use skep_cluster_api::OperationPurpose::{Backup, Move, Restore};
use skep_cluster_api::{
    BackupPolicy, BackupTarget, StartOperationRequest, VolumeCopy, VolumeOperation, VolumeOperationKind,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Node, NodeAvailability, is_directory};
use skep_cluster_store::View;
use skep_common::names::check_volume_name;

use super::labels::EXCLUDE;
use super::phases::stops_tasks;
use super::role::write_refusal;
use super::sets::{for_set, merged_policies, source_copies, unit_of_copy};
use super::state_password::{Content, check_content};
use crate::scheduler::nodes_for_slots;
use crate::volumes::inventory::Inventory;

/// The maximum number of slots whose tasks an operation may stop. Switching to the destination changes the service and the pending task of
/// each slot in one transaction.
const SLOTS_MAX: usize = 40;
/// The maximum number of volumes in one operation. It bounds the transaction that completes a volume move, which writes source and
/// destination records for every volume.
const VOLUMES_MAX: usize = 40;

/// The operations for a request, without IDs. `source_node` and `destination_node` are the nodes that it names.
///
/// # Errors
/// The request is ambiguous, or cannot succeed.
pub(crate) fn plan_operations(
    view: &View,
    request: &StartOperationRequest,
    (source_node, destination_node): (Option<&Node>, Option<&Node>),
    now_ns: i64,
) -> Result<Vec<VolumeOperation>, Error> {
    let backup_policy = request.backup.clone().map(|policy| BackupPolicy { schedule: String::new(), ..policy });
    let base_operation = VolumeOperation {
        kind: request.kind,
        backup: backup_policy,
        timeout_ns: request.timeout_ns,
        due_ns: now_ns,
        ..Default::default()
    };
    if request.kind() != VolumeOperationKind::Move {
        find_target(view, base_operation.target())?;
    }
    let valid_volume_name = || valid_name(&request.volume);
    let operations = match request.kind() {
        VolumeOperationKind::Move => {
            let destination_node =
                destination_node.ok_or_else(|| Error::bad_argument("a move needs a destination: pass --to NODE"))?;
            let source = match source_node {
                Some(node) => node.id.as_str(),
                None => &only_copy(&located_copies(view, valid_volume_name()?)?, "--from")?.node_id,
            };
            let planned_move =
                plan_move(view, valid_volume_name()?, source, destination_node, request.replace, now_ns)?;
            vec![VolumeOperation { timeout_ns: request.timeout_ns, ..planned_move }]
        }
        VolumeOperationKind::Backup => {
            let name = valid_volume_name()?;
            let copies = match source_node {
                Some(node) => {
                    vec![view.volume_copy(name, &node.id).cloned().unwrap_or_else(|| node.new_volume_copy(name))]
                }
                None => located_copies(view, name)?.into_iter().cloned().collect(),
            };
            copies
                .iter()
                .map(|copy| plan_backup(view, copy, request.inherit_consistency, base_operation.clone()))
                .collect()
        }
        VolumeOperationKind::Restore => {
            return Err(Error::bad_argument("a restore needs the listing of its repository"));
        }
        VolumeOperationKind::SwarmBackup | VolumeOperationKind::Prune => vec![base_operation],
    };
    for operation in &operations {
        check_operation(view, operation)?;
        let content = match operation.kind() {
            VolumeOperationKind::Backup => Content::Volumes,
            VolumeOperationKind::SwarmBackup => Content::State,
            _ => continue,
        };
        check_content(view, find_target(view, operation.target())?, content)?;
    }
    Ok(operations)
}

pub(crate) fn find_target<'a>(view: &'a View, name: &str) -> Result<&'a BackupTarget, Error> {
    view.backup_targets().iter().find(|target| target.name == name).ok_or_else(|| {
        Error::bad_argument(format!(
            "backup target {name} not found: see `skep backup target ls` and `skep backup target create`"
        ))
    })
}

pub(super) fn valid_name(name: &str) -> Result<&str, Error> {
    check_volume_name(name).map(|()| name).map_err(|error| Error::bad_argument(error.to_string()))
}

/// Whether a restore on another node has replaced this volume copy, and no replica slot uses it again.
pub(super) fn is_left_behind(view: &View, copy: &VolumeCopy) -> bool {
    view.is_superseded(copy) && copy.slots.is_empty()
}

/// The copies of the named volume that services use or, if none is in use, its other copies.
pub(super) fn relevant_copies<'a>(view: &'a View, name: &str) -> Vec<&'a VolumeCopy> {
    let (unused_copies, used_copies): (Vec<_>, Vec<_>) = view
        .copies_of_volume(name)
        .filter(|copy| !is_left_behind(view, copy))
        .partition(|copy| view.recorded_users(copy).is_empty());
    if used_copies.is_empty() { unused_copies } else { used_copies }
}

fn located_copies<'a>(view: &'a View, name: &str) -> Result<Vec<&'a VolumeCopy>, Error> {
    let copies = Some(relevant_copies(view, name)).filter(|copies| !copies.is_empty());
    copies.ok_or_else(|| Error::not_found(format!("no such volume: {name}: see `skep volume ls --all-nodes`")))
}

pub(super) fn only_copy<'a>(copies: &[&'a VolumeCopy], flag: &str) -> Result<&'a VolumeCopy, Error> {
    copies.iter().copied().exactly_one().map_err(|candidates| {
        let hostnames = candidates.map(|copy| &copy.hostname).sorted().join(", ");
        Error::bad_argument(format!("the volume exists on several nodes ({hostnames}): choose one with {flag}"))
    })
}

pub(super) fn plan_move(
    view: &View,
    name: &str,
    source_node: &str,
    destination_node: &Node,
    replace: bool,
    now_ns: i64,
) -> Result<VolumeOperation, Error> {
    if destination_node.id == source_node {
        return Err(Error::conflict(format!(
            "volume {name} is already on {}: choose another node with --to",
            destination_node.hostname()
        )));
    }
    if destination_node.spec.availability != NodeAvailability::Active {
        let node = destination_node.hostname();
        return Err(Error::conflict(format!(
            "node {node} is not active: run `skep node update --availability active {node}`"
        )));
    }
    let operation = VolumeOperation {
        volumes: view
            .connected_volumes(&[name.to_owned()], source_node)
            .into_iter()
            .filter(|it| !is_directory(it))
            .collect(),
        source: source_node.to_owned(),
        destination: destination_node.id.to_string(),
        replace,
        due_ns: now_ns,
        ..VolumeOperation::default()
    };
    check_operation(view, &operation)?;
    check_slots_fit(view, &operation, destination_node, now_ns)?;
    Ok(operation)
}

/// Why a move would leave a task without a directory's files. Only volumes are copied, so the destination must have those already.
pub(crate) fn find_missing_directory(
    view: &View,
    inventory: &Inventory,
    volumes: &[String],
    source: &str,
    destination: &str,
) -> Option<String> {
    let is_missing = |name: &String| {
        is_directory(name)
            && view.volume_copy(name, source).is_some_and(|copy| view.is_guarded(copy))
            && inventory.volume(source, name).is_some()
            && inventory.volume(destination, name).is_none()
    };
    let name = view.connected_volumes(volumes, source).into_iter().find(is_missing)?;
    Some(format!(
        "the task also has files in the directory {name}, which skep does not move: copy it to {} first",
        view.node_name(destination)
    ))
}

/// Checks that the replica slots on the source node can run on the destination node, with the same volumes.
pub(super) fn check_slots_fit(
    view: &View,
    operation: &VolumeOperation,
    destination_node: &Node,
    now_ns: i64,
) -> Result<(), Error> {
    let source_node_id = &operation.source;
    let mut mounting_slots =
        view.volume_users(&view.connected_volumes(&operation.volumes, source_node_id), source_node_id);
    mounting_slots.retain(|(_, slot)| *slot != 0);
    for task in mounting_slots.iter().map(|(service, slot)| service.sample_task(*slot)) {
        if task.volume_names(view.node(source_node_id)) != task.volume_names(Some(destination_node)) {
            let slot = task.slot_name();
            return Err(Error::conflict(format!(
                "the volume names of {slot} depend on its node: use `skep volume export` and `import`"
            )));
        }
    }
    let suitable_nodes = nodes_for_slots(view, &mounting_slots, |node| node.id == destination_node.id, now_ns);
    suitable_nodes
        .map(drop)
        .map_err(|reason| Error::conflict(format!("node {} cannot run {reason}", destination_node.hostname())))
}

fn plan_backup(
    view: &View,
    copy: &VolumeCopy,
    inherit_consistency: bool,
    mut operation: VolumeOperation,
) -> VolumeOperation {
    let backup_copies = unit_of_copy(view, copy);
    let policies = merged_policies(view, &backup_copies);
    let inherited = policies.iter().max_by_key(|(_, candidate_policy)| {
        (candidate_policy.target == operation.target(), candidate_policy.volume == copy.name)
    });
    if let (Some((_, policy)), Some(requested_policy)) = (inherited, &mut operation.backup) {
        if inherit_consistency {
            requested_policy.consistency = policy.consistency;
        }
        for (hook, inherited) in
            [(&mut requested_policy.pre_hook, &policy.pre_hook), (&mut requested_policy.post_hook, &policy.post_hook)]
        {
            if hook.is_empty() {
                hook.clone_from(inherited);
            }
        }
    }
    let service =
        inherited.map(|(service, _)| *service).or(view.recorded_users(copy).first().map(|service_slot| service_slot.0));
    VolumeOperation {
        series: copy.series(),
        snapshot_volume: copy.name.clone(),
        service: service.map(|service| service.name().to_owned()).unwrap_or_default(),
        ..for_set(&backup_copies, operation)
    }
}

/// The reason why an operation cannot start, not counting conflicts with other operations.
pub(super) fn find_obstacle(view: &View, operation: &VolumeOperation) -> Option<String> {
    let node_obstacle = |id: &str| {
        let is_down = view.node(id).is_none_or(Node::is_down);
        is_down.then(|| format!("node {} is down or removed: see `skep node ls`", view.node_name(id)))
    };
    let too_many_volumes = || {
        (operation.purpose() == Backup && operation.volumes.len() > VOLUMES_MAX).then(|| {
            format!("more than {VOLUMES_MAX} volumes would be saved together: leave some out with the service label {EXCLUDE}")
        })
    };
    write_refusal(view, operation)
        .or_else(|| operation.working_nodes().find_map(node_obstacle))
        .or_else(|| wrong_source_data(view, operation))
        .or_else(too_many_volumes)
}

/// Why the volumes that a move or a backup would read are not the current data.
pub(super) fn wrong_source_data(view: &View, operation: &VolumeOperation) -> Option<String> {
    let copies = matches!(operation.purpose(), Move | Backup).then(|| source_copies(view, operation))?;
    copies.into_iter().find_map(|copy| view.data_problem(copy))
}

pub(super) fn check_operation(view: &View, operation: &VolumeOperation) -> Result<(), Error> {
    if let Some(blocking_reason) = find_obstacle(view, operation) {
        return Err(Error::conflict(blocking_reason));
    }
    let conflicts_with = |other_operation: &&VolumeOperation| {
        !other_operation.has_ended()
            && matches!(other_operation.purpose(), Move | Restore)
            && other_operation.has_any_volume(&operation.volumes)
            && other_operation.nodes().any(|node| operation.nodes().contains(&node))
    };
    if let Some(other_operation) = view.operations().find(conflicts_with) {
        let (operation_kind, volumes, operation_id) =
            (other_operation.kind_name(), other_operation.volumes.join(", "), &other_operation.id);
        return Err(Error::conflict(format!(
            "a {operation_kind} of volume {volumes} is in progress: wait, or run `skep volume cancel {operation_id}`"
        )));
    }
    check_tasks_can_stop(view, operation)
}

/// Checks that the tasks that the operation stops will start again where their data is.
pub(super) fn check_tasks_can_stop(view: &View, operation: &VolumeOperation) -> Result<(), Error> {
    check_no_second_writer(view, operation)?;
    for node in operation.nodes().filter(|_| stops_tasks(operation)) {
        let mounting_slots = view.volume_users(&operation.volumes, node);
        let (volumes, data_leaves_node) =
            (operation.volumes.join(", "), node == operation.source && !operation.is_backup());
        if mounting_slots.len() > SLOTS_MAX || operation.volumes.len() > VOLUMES_MAX {
            return Err(Error::conflict(format!(
                "more than {SLOTS_MAX} slots or {VOLUMES_MAX} volumes depend on {volumes} on one node"
            )));
        }
        let unfenced_task =
            view.unfenced_tasks(node).find(|task| operation.has_any_volume(&task.volume_names(view.node(node))));
        if let Some(task) = unfenced_task.filter(|_| data_leaves_node) {
            let (slot, host) = (task.slot_name(), view.node_name(node));
            return Err(Error::conflict(format!(
                "node {host} is down, and may still run {slot}, which must not run twice: once the node is switched off, run `skep \
                 node rm --force {host}` and try again"
            )));
        }
        for (service, slot) in mounting_slots {
            let name = service.name();
            if slot == 0 && data_leaves_node && operation.kind() == VolumeOperationKind::Move {
                return Err(Error::conflict(format!(
                    "the global service {name} uses volume {volumes}, and cannot move with it"
                )));
            }
            if slot != 0 && service.ignores_data() {
                return Err(Error::conflict(format!(
                    "service {name} has volume affinity turned off, so its task could restart without volume {volumes}: run \
                     `skep service update --volume-affinity {name}`"
                )));
            }
        }
    }
    Ok(())
}

/// Checks that two slots that write to separate copies of a volume do not end up on the same copy. A move with `--replace` may join
/// different services.
fn check_no_second_writer(view: &View, operation: &VolumeOperation) -> Result<(), Error> {
    if operation.nodes().count() < 2 {
        return Ok(());
    }
    let writers_on = |node: &str| {
        let users = view.volume_users(&operation.volumes, node).into_iter();
        let writing_slots = users.filter(|(service, _)| service.spec.task.data_mounts().any(|mount| !mount.read_only));
        writing_slots.map(|(service, slot)| (service.name(), slot)).collect_vec()
    };
    let (at_source, at_destination) = (writers_on(&operation.source), writers_on(&operation.destination));
    let joins_services = operation.purpose() == Move && operation.replace;
    let arriving = at_source.iter().filter(|slot| !at_destination.contains(slot));
    let mut pairs = arriving.cartesian_product(at_destination.iter().filter(|slot| !at_source.contains(slot)));
    let Some(((name, slot), (other_name, other_slot))) = pairs.find(|(a, b)| !joins_services || a.0 == b.0) else {
        return Ok(());
    };
    let may_join = operation.purpose() == Move && name != other_name;
    Err(Error::conflict(format!(
        "another replica uses volume {} on {}, so {name}.{slot} and {other_name}.{other_slot} would write to the same files: choose \
         another node{}",
        operation.volumes.join(", "),
        view.node_name(&operation.destination),
        if may_join {
            ", or pass --replace if they should"
        } else {
            ", or constrain them to it and run `skep volume use-existing`"
        }
    )))
}
