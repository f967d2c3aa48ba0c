//! Keeps the records of which data each copy has, and updates the tasks that they concern.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{DataIdentity, DataProblem, OperationDetails, StoreAction, VolumeCopy, VolumeData, VolumeOperation};
use crate::data_guard;
use crate::model::Task;
use crate::orchestrator::replace_task;
use crate::reconciler::IdSource;
use crate::store::{View, remove_record, update};

/// The store action that edits the `VolumeData` of a volume copy. `None` if the edit changes nothing, or if not all managers can store it
/// yet.
pub(super) fn edit_record(view: &View, copy_id: &str, edit: impl FnOnce(&mut VolumeData)) -> Option<StoreAction> {
    let stored_data = view.record::<VolumeData>(copy_id).cloned().unwrap_or_default();
    let mut data = stored_data.clone();
    edit(&mut data);
    (data != stored_data && view.tracks_data()).then(|| view.put_record(copy_id, data))
}

/// Stores the data identity that a node has reported for each volume after a backup, unless a probe of the volume has already seen a later
/// one.
pub(crate) fn record_identities(
    view: &View,
    node_id: &str,
    identities: &BTreeMap<String, DataIdentity>,
) -> Vec<StoreAction> {
    let record_identity = |(name, reported_identity): (&String, &DataIdentity)| {
        edit_record(view, &view.volume_copy(name, node_id)?.id, |data| {
            let is_later = |known_identity: &DataIdentity| match known_identity.id == reported_identity.id {
                true => reported_identity.generation >= known_identity.generation,
                false => data_guard::replaces(reported_identity, known_identity),
            };
            if data.identity.as_ref().is_none_or(is_later) {
                data.identity = Some(reported_identity.clone());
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

/// The groups of store actions that the `VolumeData` records require. The copies must be up to date.
pub(super) fn reconcile_data(view: &View, now_ns: i64, ids: IdSource<'_>) -> Vec<Vec<StoreAction>> {
    let tracked_copies = || view.volume_copies().values().filter(|_| view.tracks_data());
    let unused_copies = tracked_copies().filter(|copy| view.slots_keeping(copy).next().is_none());
    let mut action_groups: Vec<_> = unused_copies
        .filter_map(|copy| edit_record(view, &copy.id, |data| data.is_released = true))
        .map(|it| vec![it])
        .collect();
    if action_groups.is_empty() {
        action_groups.extend(tracked_copies().find_map(|copy| warn_started_task(view, copy)));
    }
    if action_groups.is_empty() {
        let nodes: BTreeSet<&str> = tracked_copies().map(|copy| copy.node_id.as_str()).collect();
        let tasks = nodes.into_iter().flat_map(|node| view.tasks_of_node(node));
        action_groups.extend(tasks.filter_map(|task| reschedule_waiting_task(view, task, now_ns, ids)));
    }
    action_groups
}

/// Adds a warning to a task that started on changed data before the leader knew of the change. Each call handles one task.
fn warn_started_task(view: &View, copy: &VolumeCopy) -> Option<Vec<StoreAction>> {
    view.volume_data(copy).filter(|data| data.needs_warning)?;
    let mut tasks = view.tasks_using_volumes(std::slice::from_ref(&copy.name), &copy.node_id);
    tasks.retain(|task| task.is_desired_to_run() && task.has_started());
    let action = match tasks.iter().find(|task| task.volume_warning.is_empty()) {
        Some(task) => update(Task { volume_warning: view.changed_data_warning(copy)?, ..Task::clone(task) }),
        None => edit_record(view, &copy.id, |data| data.needs_warning = tasks.is_empty())?,
    };
    Some(vec![action])
}

/// Replaces a task that waits on its node for volume data, if the expected data has changed or the node's copy is unusable. The data that
/// an assigned task expects never changes, whereas a pending task expects the current data and follows a restore to another node.
fn reschedule_waiting_task(view: &View, task: &Task, now_ns: i64, ids: IdSource<'_>) -> Option<Vec<StoreAction>> {
    if !task.is_on_its_node() || !data_guard::waits_for_data(task) {
        return None;
    }
    let service = view.services().get(&task.service_id).filter(|service| !service.pending_delete)?;
    let node = view.node_of(task)?;
    let (attached_expectations, current_expectations) =
        (data_guard::expectations(task).ok()?, view.task_expectations(task, node));
    let is_stale = attached_expectations.iter().any(|(name, old)| {
        let id_of = |identity: &Option<DataIdentity>| identity.as_ref().map(|identity| identity.id.clone());
        current_expectations
            .get(name)
            .is_none_or(|new| new.rule != old.rule || id_of(&new.identity) != id_of(&old.identity))
    });
    (is_stale || view.blocking_problem(task, node).is_some()).then(|| replace_task(view, service, task, now_ns, ids))
}
