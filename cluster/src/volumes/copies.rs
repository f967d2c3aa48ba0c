//! Keeps the records of which node has which volume, and which slots last used each copy.

use std::collections::BTreeMap;

use super::data;
use crate::model::{Node, Service, Task, TaskSlot};
use crate::proto::{DataProblem, ObjectKind, StoreAction, VolumeCopy};
use crate::store::{View, create, remove, update};

/// Pending changes to the store's volume copy objects, collected so that each object is written once.
pub(super) struct CopyEdits<'a> {
    view: &'a View,
    edited: BTreeMap<String, VolumeCopy>,
}

impl<'a> CopyEdits<'a> {
    pub(super) fn new(view: &'a View) -> Self {
        Self { view, edited: BTreeMap::new() }
    }

    /// The store's object for a volume's copy on a node. It is created if there is none.
    pub(super) fn on_node(&mut self, name: &str, node: &Node) -> &mut VolumeCopy {
        let stored_or_new =
            || self.view.volume_copy(name, &node.id).cloned().unwrap_or_else(|| node.new_volume_copy(name));
        self.edited.entry(VolumeCopy::id_of(name, &node.id)).or_insert_with(stored_or_new)
    }

    pub(super) fn existing(&mut self, copy: &VolumeCopy) -> &mut VolumeCopy {
        self.edited.entry(copy.id.clone()).or_insert_with(|| copy.clone())
    }

    pub(super) fn into_actions(self) -> impl Iterator<Item = StoreAction> {
        self.edited.into_values().filter_map(move |mut copy| {
            copy.slots.sort();
            copy.slots.dedup();
            match self.view.volume_copies().get(&copy.id) {
                None => Some(create(copy)),
                Some(stored_copy) => (**stored_copy != copy).then(|| update(copy)),
            }
        })
    }
}

/// Updates the `VolumeCopy` records, which track which node holds which volume, after nodes rejoin or are removed and after tasks of
/// `services` start. Returns the changes as atomic groups of store actions.
pub(super) fn reconcile_copies(view: &View, services: &[&Service]) -> Vec<Vec<StoreAction>> {
    if let Some(actions) = view.volume_copies().values().find_map(|copy| follow_node_change(view, copy)) {
        return vec![actions];
    }
    let mut copy_edits = CopyEdits::new(view);
    services.iter().for_each(|service| record_started_tasks(view, service, &mut copy_edits));
    data::remove_orphaned_records(view).chain(copy_edits.into_actions()).map(|action| vec![action]).collect()
}

/// Updates a volume's location record after its node changes. If the host rejoined the swarm, the record moves to the new node ID. If the
/// node was removed, the record is deleted, or marked as missing if a replica still needs the data.
fn follow_node_change(view: &View, copy: &VolumeCopy) -> Option<Vec<StoreAction>> {
    let remove_copy = || remove(ObjectKind::VolumeCopy, &copy.id);
    if view.node(&copy.node_id).is_none() {
        if view.slots_keeping(copy).any(|(_, slot)| slot != 0) {
            return Some(vec![data::edit_record(view, &copy.id, |data| data.set_problem(DataProblem::Missing))?]);
        }
        return (!view.is_known_loss(copy)).then(|| vec![remove_copy()]);
    }
    let mut edits = CopyEdits::new(view);
    let inherited_copy = edits.on_node(&copy.name, view.find_rejoined_node(&copy.node_id)?);
    inherited_copy.slots.extend(copy.slots.iter().cloned());
    // The rejoined host may have been reinstalled, so it may no longer have the volume.
    inherited_copy.is_unconfirmed = true;
    let record_action = view.volume_data(copy).and_then(|old_data| {
        // The new node may have got the volume from a restore or a move.
        data::edit_record(view, &inherited_copy.id, |new_data| {
            if new_data.identity.is_none() {
                new_data.clone_from(old_data)
            }
        })
    });
    Some(edits.into_actions().chain(record_action).chain([remove_copy()]).collect())
}

/// When a replica takes over a volume from a deleted service, removes that service's other replica numbers from the volume's record.
/// Otherwise a replica created later with one of the old numbers would share the volume.
fn forget_renumbered_slots(view: &View, service: &Service, slot_number: u64, volume_copy: &mut VolumeCopy) {
    let is_obsolete_slot = |(name, slot): (&str, u64)| {
        let service_has_replica =
            || service.volume_nodes.contains_key(&slot) || view.tasks_of_service(&service.id).any(|it| it.slot == slot);
        slot != slot_number
            && view
                .existing_service(name)
                .is_none_or(|owning_service| owning_service.id == service.id && !service_has_replica())
    };
    if service.has_volume_affinity() && volume_copy.parsed_slots().all(is_obsolete_slot) {
        volume_copy.slots.clear();
    }
}

/// Records, for each started task of `service`, which volumes it uses on its node. Stopped tasks are ignored, because after a volume move
/// the last stopped task is on a node that no longer has the volume.
fn record_started_tasks(view: &View, service: &Service, edits: &mut CopyEdits<'_>) {
    let mut started_tasks: Vec<&Task> = view.tasks_of_service(&service.id).map(AsRef::as_ref).collect();
    started_tasks.retain(|task| task.is_desired_to_run() && task.has_started());
    started_tasks.sort_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()));
    let latest_by_slot: BTreeMap<TaskSlot, &Task> =
        started_tasks.into_iter().map(|task| (task.task_slot(), task)).collect();
    // The node of each slot, by volume: during an update, slots mount different volumes.
    let mut nodes_by_volume: BTreeMap<String, BTreeMap<u64, &str>> = BTreeMap::new();
    for task in latest_by_slot.values() {
        let Some(node) = view.node_of(task).filter(|node| view.find_rejoined_node(&node.id).is_none()) else {
            continue;
        };
        let slot = task.slot_name();
        for name in task.volume_names(Some(node)) {
            if !view.volume_copy(&name, &node.id).is_some_and(|volume_copy| volume_copy.slots.contains(&slot)) {
                let volume_copy = edits.on_node(&name, node);
                forget_renumbered_slots(view, service, task.slot, volume_copy);
                volume_copy.slots.push(slot.clone());
            }
            if task.slot != 0 {
                nodes_by_volume.entry(name).or_default().insert(task.slot, node.id.as_str());
            }
        }
    }
    for (name, nodes) in &nodes_by_volume {
        for volume_copy in view.copies_of_volume(name) {
            let has_left = |(service_name, slot): (&str, u64)| {
                service_name == service.name()
                    && nodes.get(&slot).is_some_and(|slot_node| *slot_node != volume_copy.node_id)
            };
            if volume_copy.parsed_slots().any(has_left) {
                // Also remove the volume's `SERVICE.SLOT` entries whose service name no longer exists, as after a rename. They would make
                // this node's volume appear to hold the replica's current data.
                let stale_slots = volume_copy
                    .parsed_slots()
                    .filter(|slot| has_left(*slot) || view.existing_service(slot.0).is_none());
                let stale_slots: Vec<String> =
                    stale_slots.map(|(service_name, slot)| format!("{service_name}.{slot}")).collect();
                edits.existing(volume_copy).slots.retain(|slot| !stale_slots.contains(slot));
            }
        }
    }
}
