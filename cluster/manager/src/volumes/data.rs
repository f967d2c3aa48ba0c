//! Maintains the `VolumeData` records, which store the data ID and generation of each volume on each node. It also reschedules tasks
//! when their volume's data has changed.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{
    DataIdentity, DataProblem, OperationDetails, StoreAction, VolumeCopy, VolumeData, VolumeOperation,
};
use skep_cluster_model::{Node, Task, data_guard};
use skep_cluster_store::{View, remove_record};

use crate::orchestrator::replace_task;
use crate::reconciler::IdSource;

/// The store action that edits the `VolumeData` of a volume copy. `None` if the edit changes nothing.
pub(super) fn edit_record(view: &View, copy_id: &str, edit: impl FnOnce(&mut VolumeData)) -> Option<StoreAction> {
    let stored_data = view.record::<VolumeData>(copy_id).cloned().unwrap_or_default();
    let mut data = stored_data.clone();
    edit(&mut data);
    (data != stored_data).then(|| view.put_record(copy_id, data))
}

/// Stores the data identity that a node has reported for each volume after a backup, unless a probe of the volume has already seen a later
/// one.
pub(crate) fn record_identities(
    view: &View,
    node_id: &str,
    identities: &BTreeMap<String, DataIdentity>,
) -> Vec<StoreAction> {
    let record_identity = |(name, reported_identity): (&String, &DataIdentity)| {
        edit_record(view, &view.volume_copy(name, node_id)?.id, |data_record| {
            let is_report_current = |known_identity: &DataIdentity| match known_identity.id == reported_identity.id {
                true => reported_identity.generation >= known_identity.generation,
                false => data_guard::replaces(reported_identity, known_identity),
            };
            if data_record.identity.as_ref().is_none_or(is_report_current) {
                data_record.identity = Some(reported_identity.clone());
            }
        })
    };
    identities.iter().filter_map(record_identity).collect()
}

/// The store actions that record which data a volume's copies hold, after an operation has switched the volume's slots to the destination
/// node.
pub(super) fn record_switch(view: &View, operation: &VolumeOperation, name: &String) -> Vec<StoreAction> {
    let destination_copy_id = VolumeCopy::id_of(name, &operation.destination);
    let set_identity = |identity: Option<&DataIdentity>| {
        edit_record(view, &destination_copy_id, |data| {
            *data = VolumeData { identity: identity.cloned(), ..VolumeData::default() }
        })
    };
    if !operation.volumes.contains(name) {
        return Vec::from_iter(set_identity(
            view.volume_copy(name, &operation.source).and_then(|copy| view.data_identity(copy)),
        ));
    }
    let installed_identity =
        view.record::<OperationDetails>(&operation.id).and_then(|details| details.identities.get(name));
    let is_replaced = |copy: &&VolumeCopy| {
        let has_same_data = view.data_identity(copy).zip(installed_identity).is_some_and(|(old, new)| old.id == new.id);
        let is_abandoned = copy.node_id == operation.source || has_same_data && copy.slots.is_empty();
        operation.is_installing_restore() && copy.id != destination_copy_id && is_abandoned
    };
    let supersede_actions = view.copies_of_volume(name).filter(is_replaced).filter_map(|copy| {
        edit_record(view, &copy.id, |data| {
            (data.is_superseded, data.is_loss_accepted) = (true, false);
            data.set_problem(DataProblem::Outdated);
        })
    });
    supersede_actions.chain(set_identity(installed_identity)).collect()
}

/// The store actions that remove the `VolumeData` of volume copies that no longer exist.
pub(super) fn remove_orphaned_records(view: &View) -> impl Iterator<Item = StoreAction> {
    let orphaned_records = view.records::<VolumeData>().filter(|(id, _)| !view.volume_copies().contains_key(*id));
    orphaned_records.map(|(id, _)| remove_record::<VolumeData>(id))
}

/// Returns atomic groups of store actions that mark unused volumes as released, and
/// reschedule tasks that wait for data. The `VolumeCopy` records must have been reconciled first.
pub(super) fn reconcile_data(view: &View, now_ns: i64, id_generator: IdSource<'_>) -> Vec<Vec<StoreAction>> {
    let tracked_copies = || view.volume_copies().values();
    let update_release = |copy: &VolumeCopy| {
        // A loss stays one until an operator accepts it, whatever happens to the service.
        let is_unused = view.slots_keeping(copy).next().is_none() && !view.is_known_loss(copy);
        // A service that is created again while the node is down waits for this data, also after the node's removal.
        let is_awaited =
            view.node(&copy.node_id).is_some_and(Node::is_down) && view.probed_problem(copy) == DataProblem::None;
        (is_unused || is_awaited).then(|| edit_record(view, &copy.id, |data| data.is_released = is_unused))?
    };
    let mut action_groups = Vec::from_iter(tracked_copies().filter_map(|copy| Some(vec![update_release(copy)?])));
    if action_groups.is_empty() {
        let nodes: BTreeSet<&str> = tracked_copies().map(|copy| copy.node_id.as_str()).collect();
        let tasks = nodes.into_iter().flat_map(|node| view.tasks_of_node(node));
        action_groups.extend(tasks.filter_map(|task| reschedule_waiting_task(view, task, now_ns, id_generator)));
    }
    action_groups
}

/// Replaces an assigned task that is waiting for volume data, if the expected data has changed or the volume on its node is unusable. A new
/// task is needed because the expected data is fixed when a task is assigned. An unassigned task expects the current data, and can be
/// scheduled on the node to which the volume is restored.
fn reschedule_waiting_task(view: &View, task: &Task, now_ns: i64, ids: IdSource<'_>) -> Option<Vec<StoreAction>> {
    if !task.is_on_its_node() || !data_guard::waits_for_data(task) {
        return None;
    }
    let service = view.services().get(&task.service_id).filter(|service| !service.pending_delete)?;
    let node = view.node_of(task)?;
    let (attached_expectations, current_expectations) =
        (data_guard::expectations(task).ok()?, view.task_expectations(task, node));
    let expects_outdated_data = attached_expectations.iter().any(|(name, assigned_expectation)| {
        let id_of = |identity: &Option<DataIdentity>| identity.as_ref().map(|identity| identity.id.clone());
        current_expectations.get(name).is_none_or(|new| {
            new.rule != assigned_expectation.rule || id_of(&new.identity) != id_of(&assigned_expectation.identity)
        })
    });
    (expects_outdated_data || view.blocking_problem(task, node).is_some())
        .then(|| replace_task(view, service, task, now_ns, ids))
}
