//! `volume accept-loss`: lets tasks start without the data that they wait for.

use itertools::Itertools;
use skep_cluster_api::{AcceptLossRequest, AcceptLossResponse, DataProblem, ObjectKind, StoreAction, VolumeCopy};
use skep_cluster_model::Node;
use skep_cluster_model::data_guard::waits_for_data;
use skep_cluster_model::error::Error;
use skep_cluster_store::{View, remove, update};

use super::data::edit_record;

/// Returns the store actions for `volume accept-loss`, which lets tasks start without the volume data that they are waiting for. No volume
/// file or backup snapshot is deleted.
///
/// # Errors
/// Fails unless the request matches exactly one volume with lost data. Also fails if the data may still be recovered, because its node is
/// down or a move or restore is in progress.
pub fn accept(view: &View, request: &AcceptLossRequest) -> Result<(Vec<StoreAction>, AcceptLossResponse), Error> {
    let volume_copy = find_affected_copy(view, request)?;
    let VolumeCopy { name, hostname, .. } = volume_copy;
    let mut operations = view.operations().filter(|it| !it.has_ended() && !it.is_backup() && it.volumes.contains(name));
    if let Some(operation) = operations.find(|it| it.nodes().contains(&volume_copy.node_id.as_str())) {
        let (operation_kind, id) = (operation.kind_name(), &operation.id);
        return Err(Error::conflict(format!(
            "a {operation_kind} of volume {name} is in progress: wait, or run `skep volume cancel {id}`"
        )));
    }
    let loss_note = format!("tasks start without the data that volume {name} had on {hostname}");
    let (actions, outcome_message) = if view.node(&volume_copy.node_id).is_none() {
        (vec![remove(ObjectKind::VolumeCopy, &volume_copy.id)], loss_note)
    } else if let stranded_slot_names @ [_, ..] = stranded_slots(view, volume_copy).as_slice() {
        let slots = volume_copy.slots.iter().filter(|slot| !stranded_slot_names.contains(slot)).cloned().collect();
        (vec![update(VolumeCopy { slots, ..volume_copy.clone() })], loss_note)
    } else {
        check_node_is_up(view, volume_copy)?;
        let mut actions = vec![update(VolumeCopy { is_unconfirmed: false, ..volume_copy.clone() })];
        actions.extend(edit_record(view, &volume_copy.id, |data| data.is_loss_accepted = true));
        let has_files = matches!(view.probed_problem(volume_copy), DataProblem::Outdated | DataProblem::OtherData);
        (actions, if has_files { format!("tasks use volume {name} on {hostname} as it is") } else { loss_note })
    };
    let backups_note = "the backups of the earlier data are kept: see `skep backup ls`".to_owned();
    Ok((actions, AcceptLossResponse { notes: vec![outcome_message, backups_note] }))
}

fn find_affected_copy<'a>(view: &'a View, request: &AcceptLossRequest) -> Result<&'a VolumeCopy, Error> {
    let AcceptLossRequest { volume, from: requested_node } = request;
    let is_on_named_node = |copy: &&VolumeCopy| {
        requested_node.is_empty()
            || [&copy.hostname, &copy.node_id, view.node_name(&copy.node_id)].contains(&requested_node.as_str())
    };
    let volume_copies = view.copies_of_volume(volume).filter(is_on_named_node).collect_vec();
    let node_suffix = if requested_node.is_empty() { String::new() } else { format!(" on {requested_node}") };
    if volume_copies.is_empty() {
        return Err(Error::not_found(format!(
            "no such volume: {volume}{node_suffix}: see `skep volume ls --all-nodes`"
        )));
    }
    let has_data_problem = |copy: &&VolumeCopy| {
        // Also treat the volume as affected if a waiting task reports a problem with its data. The task may detect the problem before the
        // leader's periodic volume check does.
        let is_reported_by_task = || {
            view.tasks_of_node(&copy.node_id)
                .filter(|task| waits_for_data(task))
                .any(|task| task.error_cause().is_some_and(|cause| cause.volume == *volume))
        };
        copy.is_unconfirmed
            || view.data_problem(copy).is_some()
            || is_reported_by_task()
            || !stranded_slots(view, copy).is_empty()
    };
    let mut affected_copies = volume_copies.iter().copied().filter(has_data_problem).collect_vec();
    // A removed node may have the same host name as a later one.
    if affected_copies.iter().map(|copy| &copy.hostname).all_equal() {
        affected_copies.sort_by_key(|copy| view.node(&copy.node_id).is_some());
        affected_copies.truncate(1);
    }
    match affected_copies[..] {
        [copy] => Ok(copy),
        [] => {
            volume_copies.iter().try_for_each(|copy| check_node_is_up(view, copy))?;
            Err(Error::conflict(format!(
                "volume {volume}{node_suffix} is not known to be missing or outdated: see `skep volume ls --all-nodes`"
            )))
        }
        _ => {
            let hostnames = affected_copies.iter().map(|copy| &copy.hostname).sorted().join(", ");
            Err(Error::bad_argument(format!(
                "volume {volume} has a problem on several nodes ({hostnames}): choose one with --from"
            )))
        }
    }
}

pub(super) fn check_node_is_up(view: &View, copy: &VolumeCopy) -> Result<(), Error> {
    let VolumeCopy { name, hostname, node_id, .. } = copy;
    match view.node(node_id).is_some_and(Node::is_down) {
        false => Ok(()),
        true => Err(Error::conflict(format!(
            "node {hostname} is down, and may return with volume {name}: if it is lost, run `skep node rm {}` first",
            view.node_reference(node_id)
        ))),
    }
}

/// The replica slots that need this volume copy, but have their other volumes on another node.
fn stranded_slots(view: &View, copy: &VolumeCopy) -> Vec<String> {
    let slot_names = view.recorded_users(copy).into_iter().filter_map(|(service, slot)| {
        let task = service.sample_task(slot);
        let node = view.node_with_earlier_volumes(service, &task).or(service.node_holding_slot_volumes(slot))?;
        (node != copy.node_id).then(|| task.slot_name())
    });
    slot_names.collect()
}
