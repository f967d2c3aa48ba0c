//! Keeps the records of which node has which volume, and which slots last used each copy.

use std::collections::BTreeMap;

use skep_cluster_api::{DataIdentity, DataProblem, ObjectKind, StoreAction, VolumeCopy, VolumeData};
use skep_cluster_model::{Node, NodeState, Service, Task, TaskSlot, is_directory};
use skep_cluster_store::{View, create, remove, update};

use super::data;
use super::role::was_restored;
use crate::volumes::inventory::Inventory;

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

/// Updates the `VolumeCopy` records, which track which node holds which volume, after data has turned up on another node, nodes are removed
/// or tasks of `services` start. Returns the changes as atomic groups of store actions.
pub(super) fn reconcile_copies(view: &View, inventory: &Inventory, services: &[&Service]) -> Vec<Vec<StoreAction>> {
    let mut copies = view.volume_copies().values();
    let correction = copies.find_map(|copy| follow_data(view, inventory, copy));
    if let Some(actions) = correction.or_else(|| record_returned_copy(view, inventory)) {
        return vec![actions];
    }
    let mut copy_edits = CopyEdits::new(view);
    services.iter().for_each(|service| record_started_tasks(view, service, &mut copy_edits));
    data::remove_orphaned_records(view).chain(copy_edits.into_actions()).map(|action| vec![action]).collect()
}

/// Corrects the record of a copy that is not where the store says. The record and the slots go to the node that has the data, by its ID.
/// The record of a removed node is otherwise deleted, or marked as missing if a replica still needs the data.
fn follow_data(view: &View, inventory: &Inventory, copy: &VolumeCopy) -> Option<Vec<StoreAction>> {
    let (node, remove_copy) = (view.node(&copy.node_id), || remove(ObjectKind::VolumeCopy, &copy.id));
    let is_astray =
        node.is_none_or(Node::has_left) || copy.is_unconfirmed || view.probed_problem(copy) != DataProblem::None;
    // A node that is merely down may return with newer data. Its own disk can only be on a node that has joined since it last answered.
    let may_have_disk =
        |holder: &&Node| is_astray || Some(holder.meta.created_at_ns) >= view.record_updated_ns::<VolumeData>(&copy.id);
    let is_in_use = || {
        let tasks = view.tasks_using_volumes(std::slice::from_ref(&copy.name), &copy.node_id);
        node.is_some_and(|node| node.status.state == NodeState::Ready)
            && tasks.iter().any(|task| task.is_desired_to_run() && task.has_started())
    };
    let may_follow = (is_astray || node.is_some_and(Node::is_down))
        && !copy.slots.is_empty()
        && !view.is_superseded(copy)
        && !is_in_use();
    let Some(holder) = may_follow.then(|| inventory.find_moved_data(view, copy)).flatten().filter(may_have_disk) else {
        if node.is_none() && is_needed_by_replica(view, copy) {
            return Some(vec![data::edit_record(view, &copy.id, |data| data.set_problem(DataProblem::Missing))?]);
        }
        // The user has removed the volume of a removed service. A plan refreshes the inventory, so this comes before the next deploy.
        let was_removed = || {
            view.volume_data(copy).is_some_and(|data| data.is_released)
                && !copy.is_unconfirmed
                && view.recorded_users(copy).is_empty()
                && inventory.lacks(view, copy)
        };
        return ((node.is_none() || was_removed()) && !view.is_known_loss(copy)).then(|| vec![remove_copy()]);
    };
    let mut edits = CopyEdits::new(view);
    let new_copy = edits.on_node(&copy.name, holder);
    new_copy.slots.extend(copy.slots.iter().cloned());
    new_copy.is_unconfirmed = true;
    let record_action = view
        .volume_data(copy)
        .and_then(|old_data| data::edit_record(view, &new_copy.id, |new_data| new_data.clone_from(old_data)));
    let mut slots = view.recorded_users(copy);
    // A directory may be on several nodes, so a slot that also has a volume follows only that.
    let has_volume = |(service, slot): &(&Service, u64)| {
        view.copies_of_slot(&service.sample_task(*slot), node).iter().any(|it| !is_directory(&it.name))
    };
    slots.retain(|it| {
        it.0.volume_nodes.get(&it.1) == Some(&copy.node_id) && !(is_directory(&copy.name) && has_volume(it))
    });
    let pins = set_volume_nodes(slots, &holder.id);
    Some(edits.into_actions().chain(record_action).chain(pins).chain([remove_copy()]).collect())
}

/// Whether a replica has used the copy, or waits to take it over from a replica of another name.
fn is_needed_by_replica(view: &View, copy: &VolumeCopy) -> bool {
    let takes_over = |task: &Task| {
        task.is_desired_to_run()
            && copy.parsed_slots().any(|(_, slot)| slot != 0 && slot == task.slot)
            && view.needed_names(task, None).contains(&copy.name)
            && view.copies_of_slot(task, None).is_empty()
    };
    view.slots_keeping(copy).any(|(_, slot)| slot != 0)
        || !view.is_superseded(copy) && view.unassigned_tasks().any(takes_over)
}

/// Records that these slots have their volumes on a node.
pub(super) fn set_volume_nodes<'a>(
    slots: impl IntoIterator<Item = (&'a Service, u64)>,
    node_id: &str,
) -> Vec<StoreAction> {
    let mut services = BTreeMap::new();
    for (service, slot) in slots {
        services.entry(&service.id).or_insert_with(|| service.clone()).volume_nodes.insert(slot, node_id.to_owned());
    }
    services.into_values().map(update).collect()
}

/// Records as superseded an earlier state of a service's data that has come back, as the source of a move does when its disk is reverted.
/// A restored swarm does not know what happened after its snapshot, so there the copy may have writes that the current one lacks.
fn record_returned_copy(view: &View, inventory: &Inventory) -> Option<Vec<StoreAction>> {
    let mut volumes = inventory.idle_volumes(view).filter(|_| !was_restored(view));
    volumes.find_map(|(node, name, volume)| {
        let identity = volume.identity.as_ref().filter(|_| view.volume_copy(name, &node.id).is_none())?;
        if !has_newer_copy(view, name, identity) || !inventory.is_settled(view, &node.id, name) {
            return None;
        }
        let (identity, problem) = (Some(identity.clone()), DataProblem::Outdated.into());
        let (copy, data) = (
            node.new_volume_copy(name),
            VolumeData { identity, problem, is_superseded: true, ..VolumeData::default() },
        );
        Some(vec![view.put_record(&copy.id, data), create(copy)])
    })
}

/// Whether a running node has an intact copy with a later state of this data.
fn has_newer_copy(view: &View, name: &str, old: &DataIdentity) -> bool {
    let intact_copies = view.copies_of_volume(name).filter(|other| {
        view.node(&other.node_id).is_some_and(|node| !node.is_down())
            && !other.is_unconfirmed
            && view.probed_problem(other) == DataProblem::None
    });
    intact_copies
        .filter_map(|other| view.data_identity(other))
        .any(|it| it.id == old.id && it.generation > old.generation)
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

/// Whether a task's source is a copy on its node. A bind mount is one only once the node has said that it is a local directory.
fn is_on_own_disk(service: &Service, task: &Task, node: &Node, name: &str) -> bool {
    let mount =
        task.spec.recorded_mounts().find(|(_, source)| task.volume_name(source, Some(node)).as_deref() == Some(name));
    match (mount, task.mounted_data()) {
        (Some((mount, _)), Some(data)) if is_directory(name) => {
            data.local.contains(&mount.target) && service.written_mounts(&task.spec).any(|it| it == mount)
        }
        (Some((mount, _)), Some(data)) => !data.shared.contains(&mount.target) || !service.spec.backups.is_empty(),
        _ => !is_directory(name),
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
        // The slot's record may have followed the data from a node that no longer reports.
        let is_credible =
            |node: &&Node| node.status.state == NodeState::Ready || view.copies_of_slot(task, Some(node)).is_empty();
        let Some(node) = view.node_of(task).filter(is_credible) else { continue };
        let slot = task.slot_name();
        for name in task.volume_names(Some(node)) {
            if !is_on_own_disk(service, task, node, &name) {
                // The node may say so only after the task has started.
                view.volume_copy(&name, &node.id)
                    .into_iter()
                    .for_each(|copy| edits.existing(copy).slots.retain(|it| *it != slot));
                continue;
            }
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
