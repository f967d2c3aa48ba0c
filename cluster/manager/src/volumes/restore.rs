//! Plans a restore: which replica is meant, which snapshots it gets, and on which node.

use itertools::Itertools;
use skep_cluster_api::{
    BackupPolicy, CatalogEntry, OperationPurpose, RestoreItem, StartRestoreRequest, StartRestoreResponse, VolumeCopy,
    VolumeOperation, VolumeStepResult,
};
use skep_cluster_model::Node;
use skep_cluster_model::catalog::{self, RestoreQuery, Selection, Snapshot};
use skep_cluster_model::error::Error;
use skep_cluster_store::View;
use skep_common::duration::SECOND_NS;

use super::checks::damaged_snapshots;
use super::requests::{check_operation, check_slots_fit, find_target, only_copy, relevant_copies, valid_name};
use super::role::backup_role;
use super::sets::unit_of_copy;
use crate::volumes::inventory::Inventory;

/// Snapshots made by skep 0.2.0 are not grouped into backup sets. Those of one task count as one backup if their dates are this close.
const LEGACY_SET_SPAN_NS: u64 = 3600 * SECOND_NS.unsigned_abs();

/// The service replica whose backups the user has selected.
pub(crate) struct Replica<'a> {
    pub(super) view: &'a View,
    pub(super) volume: &'a str,
    /// The replica's volume copy. `None` if no task has used the volume, or if it has several copies and none is on the named nodes.
    pub(super) copy: Option<&'a VolumeCopy>,
    /// Restricts the restore to backups taken on this hostname. It is set only if the user specified a host that has no replica of the
    /// service, and is empty otherwise.
    host: &'a str,
    /// The node to which the snapshots are downloaded.
    pub(super) node: &'a Node,
}

impl<'a> Replica<'a> {
    /// Finds the replica. `host` is the value of `--from`, and `destination_node` is the node named by `--node`.
    pub(crate) fn find(
        view: &'a View,
        volume: &'a str,
        host: &'a str,
        destination_node: Option<&'a Node>,
    ) -> Result<Self, Error> {
        let mut copies = relevant_copies(view, valid_name(volume)?);
        let is_on_host =
            |volume_copy: &&VolumeCopy| volume_copy.hostname == host || view.node_name(&volume_copy.node_id) == host;
        let is_on_destination =
            |volume_copy: &&VolumeCopy| destination_node.is_some_and(|node| node.id == volume_copy.node_id.as_str());
        let names_replica = copies.iter().any(is_on_host);
        if names_replica {
            copies.retain(is_on_host);
        } else if copies.iter().any(is_on_destination) || copies.len() > 1 && !host.is_empty() {
            copies.retain(is_on_destination);
        }
        let volume_copy = if copies.is_empty() { None } else { Some(only_copy(&copies, "--from")?) };
        // The default for `--node` is the copy's host, as if the user had typed its name.
        let node_of_copy = || {
            view.find_rejoined_node(&volume_copy?.node_id)
                .or(view.node(&volume_copy?.node_id))
                .filter(|node| !node.is_down())
        };
        let only_node = || view.nodes().values().map(AsRef::as_ref).exactly_one().ok();
        let node = destination_node.or_else(node_of_copy).or_else(only_node).ok_or_else(|| {
            Error::bad_argument(format!("cannot tell on which running node to restore volume {volume}: pass --node"))
        })?;
        Ok(Self { view, volume, copy: volume_copy, host: if names_replica { "" } else { host }, node })
    }

    /// Selects the backup snapshots to restore for this replica's volume and for the other volumes that the same task mounts. `query`
    /// contains the user's selection criteria.
    pub(super) fn select(
        &self,
        backup_target: &str,
        snapshot_listing: &VolumeStepResult,
        query: RestoreQuery<'_>,
    ) -> Result<Selection, Error> {
        let view = self.view;
        let used_by_other_replica = |other_copy: &&VolumeCopy| {
            !other_copy.slots.is_empty() && self.copy.is_some_and(|copy| copy.id != other_copy.id)
        };
        let replicas = view.copies_of_volume(self.volume).filter(used_by_other_replica).collect_vec();
        let current_identity = self.copy.and_then(|copy| view.data_identity(copy));
        let identities = replicas.iter().filter_map(|copy| view.data_identity(copy));
        let mut other_data_ids = identities
            .flat_map(|data_identity| data_identity.replaced_ids.iter().chain([&data_identity.id]))
            .cloned()
            .collect_vec();
        other_data_ids.retain(|id| current_identity.is_none_or(|data_identity| data_identity.id != *id));
        let backup_series = self.copy.filter(|_| !replicas.is_empty() && self.host.is_empty()).map(VolumeCopy::series);
        let writer = backup_role(view).writer;
        let query = RestoreQuery {
            volume: self.volume,
            host: self.host,
            current: current_identity,
            current_host: self.copy.map_or("", |copy| &copy.hostname),
            others: &other_data_ids,
            writer: writer.as_ref(),
            series: backup_series.as_deref().unwrap_or_default(),
            damaged: damaged_snapshots(view, backup_target),
            ..query
        };
        let mut snapshot_selection = catalog::select(&snapshot_listing.entries, &query)?;
        let mut chosen = snapshot_selection.entries.iter().take(1);
        chosen.try_for_each(|entry| query.check_not_diverged(&snapshot_listing.entries, entry))?;
        snapshot_selection.notes.extend(Some(snapshot_listing.note.clone()).filter(|note| !note.is_empty()));
        if !query.is_single_volume {
            self.drop_foreign_volumes(&mut snapshot_selection);
            self.add_legacy_siblings(&snapshot_listing.entries, &mut snapshot_selection);
        }
        Ok(snapshot_selection)
    }

    /// Drops from `selection` the volumes that the replica has stopped mounting since the backup, or that were handed to another service.
    fn drop_foreign_volumes(&self, selection: &mut Selection) {
        let owner_node = self.copy.map_or(self.node.id.as_str(), |copy| &copy.node_id);
        let is_used = |name: &str, node: &str| !self.view.volume_users(&[name.to_owned()], node).is_empty();
        let [volumes_on_owner, volumes_on_destination] =
            [owner_node, &self.node.id].map(|node| self.view.connected_volumes(&[self.volume.to_owned()], node));
        selection.entries.retain(|entry| {
            let name = volume_of(entry);
            let belongs_to_replica = (volumes_on_owner.contains(&name) || !is_used(self.volume, owner_node))
                && (volumes_on_destination.contains(&name) || !is_used(&name, &self.node.id));
            if !belongs_to_replica {
                selection.notes.push(format!(
                    "volume {name} is left out, because no task mounts it with {} on {}",
                    self.volume,
                    self.node.hostname()
                ));
            }
            belongs_to_replica
        });
    }

    /// The volumes that must be consistent with this one, and have no snapshot in the selection.
    pub(super) fn missing_volumes(&self, selection: &Selection) -> Vec<&'a str> {
        let consistency_group =
            self.copy.into_iter().flat_map(|copy| unit_of_copy(self.view, copy)).map(|copy| copy.name.as_str());
        consistency_group.filter(|name| selection.entries.iter().all(|entry| volume_of(entry) != *name)).collect()
    }

    fn add_legacy_siblings(&self, entries: &[CatalogEntry], selection: &mut Selection) {
        let Some(first_entry) =
            selection.entries.first().filter(|catalog_entry| Snapshot::parse(catalog_entry).is_legacy()).cloned()
        else {
            return;
        };
        let (chosen_snapshot, time_distance) =
            (Snapshot::parse(&first_entry), |entry: &&CatalogEntry| entry.time_ns.abs_diff(first_entry.time_ns));
        for name in self.missing_volumes(selection) {
            let is_sibling = |entry: &&CatalogEntry| {
                let other_snapshot = Snapshot::parse(entry);
                other_snapshot.is_legacy()
                    && other_snapshot.volume() == name
                    && other_snapshot.series() == chosen_snapshot.series()
                    && entry.hostname == first_entry.hostname
            };
            let nearest_entry = entries.iter().filter(is_sibling).min_by_key(time_distance);
            if let Some(sibling) = nearest_entry.filter(|entry| time_distance(entry) <= LEGACY_SET_SPAN_NS) {
                selection.entries.push(sibling.clone());
                selection.notes.push(format!(
                    "volumes {} and {name} were saved separately, so they match only if the task did not write in between",
                    self.volume
                ));
            }
        }
    }

    /// Moves the service slots to the node that gets the restored volumes, but only if their current volume copies are lost.
    fn hand_over_slots(
        &self,
        operation: &mut VolumeOperation,
        notes: &mut Vec<String>,
        now_ns: i64,
    ) -> Result<(), Error> {
        let (view, destination_node) = (self.view, self.node);
        let Some(source_copy) = self
            .copy
            .filter(|source_copy| !source_copy.slots.is_empty() && destination_node.id != source_copy.node_id.as_str())
        else {
            return Ok(());
        };
        if has_current_data(view, &operation.volumes, &source_copy.node_id) {
            notes.push(format!("{} still uses the volume on {}", source_copy.slots.join(", "), source_copy.hostname));
            return Ok(());
        }
        let mut needed_volumes = view.connected_volumes(&operation.volumes, &source_copy.node_id);
        needed_volumes.retain(|name| !operation.volumes.contains(name));
        if let Some(name) = needed_volumes.iter().find(|name| view.volume_copy(name, &destination_node.id).is_some()) {
            return Err(Error::conflict(format!(
                "the task also needs volume {name}, and {} has a different one: choose another node",
                destination_node.hostname()
            )));
        }
        notes.extend(needed_volumes.iter().map(|name| {
            format!("the task waits for volume {name}: restore it too, or run `skep volume accept-loss {name}`")
        }));
        operation.source.clone_from(&source_copy.node_id);
        check_slots_fit(view, operation, destination_node, now_ns)
    }
}

pub(super) fn volume_of(entry: &CatalogEntry) -> String {
    Snapshot::parse(entry).volume().to_owned()
}

/// Whether the node is running and each of these volumes on it has the data that the store expects.
pub(super) fn has_current_data(view: &View, volumes: &[String], node: &str) -> bool {
    let copies = volumes.iter().filter_map(|name| view.volume_copy(name, node)).collect_vec();
    view.node(node).is_some_and(|node| !node.is_down())
        && !copies.is_empty()
        && copies.iter().all(|copy| !copy.is_unconfirmed && view.data_problem(copy).is_none())
}

/// Validates a restore request, and returns the restore operation (without an ID yet) with the details of what it will restore.
/// `snapshot_listing` lists the snapshots in the requested backup target.
///
/// # Errors
/// The request is ambiguous, or cannot succeed.
pub(crate) fn plan_restore(
    replica: &Replica<'_>,
    inventory: &Inventory,
    request: &StartRestoreRequest,
    snapshot_listing: &VolumeStepResult,
    now_ns: i64,
) -> Result<(VolumeOperation, StartRestoreResponse), Error> {
    let (view, restore_request) = (replica.view, request.restore.clone().unwrap_or_default());
    let target = find_target(view, &restore_request.backup.unwrap_or_default().target)?.name.clone();
    let new_name = Some(restore_request.restore_as).filter(|name| !name.is_empty() && name != replica.volume);
    let is_single_volume = request.is_single_volume || new_name.is_some();
    let query = RestoreQuery {
        at: &restore_request.snapshot,
        origin: &request.origin,
        is_single_volume,
        now_ns,
        ..RestoreQuery::default()
    };
    let mut snapshot_selection = replica.select(&target, snapshot_listing, query)?;
    let restored_volume_names =
        snapshot_selection.entries.iter().map(|it| new_name.clone().unwrap_or_else(|| volume_of(it))).collect_vec();
    restored_volume_names.iter().try_for_each(|name| valid_name(name).map(drop))?;
    let mut operation = VolumeOperation {
        volumes: restored_volume_names.clone(),
        destination: replica.node.id.to_string(),
        backup: Some(BackupPolicy { target, ..BackupPolicy::default() }),
        snapshot: snapshot_selection.entries.first().map(|entry| entry.id.clone()).unwrap_or_default(),
        snapshot_volume: replica.volume.to_owned(),
        replace: restore_request.replace || new_name.is_none(),
        timeout_ns: restore_request.timeout_ns,
        due_ns: now_ns,
        ..VolumeOperation::with_purpose(OperationPurpose::Restore)
    };
    if new_name.is_none() {
        for name in replica.missing_volumes(&snapshot_selection) {
            snapshot_selection
                .notes
                .push(format!("the task's volume {name} is not restored, and may not match the restored data"));
        }
        replica.hand_over_slots(&mut operation, &mut snapshot_selection.notes, now_ns)?;
    }
    check_operation(view, &operation)?;
    for job in view.jobs_depending_on(&operation.volumes) {
        snapshot_selection
            .notes
            .push(format!("job {} then counts as not run, so the next deploy runs it again", job.name()));
    }
    snapshot_selection.notes.iter().for_each(|note| operation.add_note(note));
    let mounting_slots = operation.nodes().flat_map(|node| view.volume_users(&operation.volumes, node));
    let response = StartRestoreResponse {
        id: String::new(),
        items: restored_volume_names
            .into_iter()
            .zip(snapshot_selection.entries)
            .map(|(name, entry)| plan_item(view, inventory, &operation, name, entry))
            .collect(),
        node: replica.node.hostname().to_owned(),
        slots: mounting_slots.map(|(service, slot)| format!("{}.{slot}", service.name())).unique().collect(),
        notes: snapshot_selection.notes,
    };
    Ok((operation, response))
}

fn plan_item(
    view: &View,
    inventory: &Inventory,
    restore_operation: &VolumeOperation,
    volume: String,
    entry: CatalogEntry,
) -> RestoreItem {
    let snapshot = Snapshot::parse(&entry);
    let keeps_data = |volume_copy: &VolumeCopy| {
        let copy_identity = view
            .data_identity(volume_copy)
            .filter(|_| !volume_copy.slots.is_empty() && !restore_operation.nodes().contains(&&*volume_copy.node_id));
        copy_identity.is_some_and(|copy_identity| {
            copy_identity
                .replaced_ids
                .iter()
                .chain([&copy_identity.id])
                .any(|known_data_id| known_data_id == snapshot.data_id())
        })
    };
    let replaced_identity =
        restore_operation.nodes().find_map(|node| view.data_identity(view.volume_copy(&volume, node)?)).cloned();
    // The data of an unused volume on another node is not this replica's to supersede.
    let is_unused_elsewhere = inventory.idle_volumes(view).any(|(node, name, found)| {
        let is_superseded = || view.volume_copy(name, &node.id).is_some_and(|copy| view.is_superseded(copy));
        name == volume && found.identity.as_ref().is_some_and(|it| it.id == snapshot.data_id()) && !is_superseded()
    });
    let is_independent_copy = snapshot.volume() != volume
        || view.copies_of_volume(&volume).any(keeps_data)
        || is_unused_elsewhere && replaced_identity.as_ref().is_some_and(|it| it.id != snapshot.data_id());
    RestoreItem { volume, is_fork: is_independent_copy, replaces: replaced_identity, snapshot: Some(entry) }
}
