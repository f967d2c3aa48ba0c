//! Which volumes are backed up together, and under which policies.
//!
//! A task's volumes are one unit, whichever of them has the policy: a database cannot be restored without its log. The exceptions are
//! *standalone* volumes, which are saved alone and only if they are named.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{
    BackupConsistency, BackupPolicy, BackupRetention, OperationDetails, VolumeCopy, VolumeOperation,
};
use skep_cluster_model::{Service, is_directory};
use skep_cluster_store::{ServiceSlot, View};

use super::labels::excluded_volumes;

/// Whether a mount source of the replica slot, which may be a template, expands to this volume copy's name.
fn names_copy(view: &View, (service, slot): ServiceSlot<'_>, source: &str, copy: &VolumeCopy) -> bool {
    let expand_volume_name = || service.sample_task(slot).volume_name(source, view.node(&copy.node_id));
    source == copy.name || source.contains("{{") && expand_volume_name().is_some_and(|name| name == copy.name)
}

/// The backup policies that apply to a volume copy, with their services.
pub(super) fn policies_of_copy<'a>(view: &'a View, copy: &VolumeCopy) -> Vec<(&'a Service, &'a BackupPolicy)> {
    let policies_of_user = |service_slot: ServiceSlot<'a>| {
        let policies = service_slot
            .0
            .spec
            .backups
            .iter()
            .filter(move |policy| names_copy(view, service_slot, &policy.volume, copy));
        policies.map(move |policy| (service_slot.0, policy))
    };
    view.recorded_users(copy).into_iter().flat_map(policies_of_user).collect()
}

/// Returns whether a volume is backed up separately from its service's other volumes. This applies if `skep.backup.exclude` lists it, if no
/// task mounts it read-write, or if its backup policies need no consistency (as for a database dump).
fn is_standalone(view: &View, copy: &VolumeCopy) -> bool {
    let (mounting_slots, policies) = (view.recorded_users(copy), policies_of_copy(view, copy));
    let excludes_volume = |service_slot: &ServiceSlot<'_>| {
        excluded_volumes(&service_slot.0.spec)
            .any(|excluded_source| names_copy(view, *service_slot, excluded_source, copy))
    };
    let writes_volume = |(service, slot): &ServiceSlot<'_>| {
        service.sample_task(*slot).writable_volume_names(view.node(&copy.node_id)).contains(&copy.name)
    };
    mounting_slots.iter().any(excludes_volume)
        || !mounting_slots.iter().any(writes_volume)
        || !policies.is_empty() && policies.iter().all(|(_, policy)| policy.consistency() == BackupConsistency::None)
}

/// This volume copy and, transitively, the other volume copies that must be backed up consistently with it. Sorted by name.
pub(super) fn unit_of_copy<'a>(view: &'a View, copy: &'a VolumeCopy) -> Vec<&'a VolumeCopy> {
    let mut consistency_group = BTreeMap::from([(&copy.name, copy)]);
    let mut copies_to_visit = Vec::from_iter(Some(copy).filter(|copy| !is_standalone(view, copy)));
    while let Some(visited_copy) = copies_to_visit.pop() {
        let mounting_replicas = view.recorded_users(visited_copy).into_iter();
        let names = mounting_replicas
            .flat_map(|(service, slot)| service.sample_task(slot).volume_names(view.node(&copy.node_id)));
        for other_copy in
            names.filter(|name| !is_directory(name)).filter_map(|name| view.volume_copy(&name, &copy.node_id))
        {
            if !consistency_group.contains_key(&other_copy.name) && !is_standalone(view, other_copy) {
                consistency_group.insert(&other_copy.name, other_copy);
                copies_to_visit.push(other_copy);
            }
        }
    }
    consistency_group.into_values().collect()
}

/// Returns `operation` with its volumes and node taken from the backup set `backup_copies`.
pub(super) fn for_set(backup_copies: &[&VolumeCopy], operation: VolumeOperation) -> VolumeOperation {
    let source = backup_copies.first().map(|copy| copy.node_id.clone()).unwrap_or_default();
    VolumeOperation { volumes: backup_copies.iter().map(|copy| copy.name.clone()).collect(), source, ..operation }
}

/// Returns the backup policies of the volumes in `backup_copies`, each paired with the service that runs its pre- and post-backup hooks.
/// Policies with the same target and schedule are merged into one, unless their hooks differ.
pub(super) fn merged_policies<'a>(view: &'a View, backup_copies: &[&VolumeCopy]) -> Vec<(&'a Service, BackupPolicy)> {
    let mut combined_policies: Vec<(&Service, BackupPolicy)> = Vec::new();
    let policies = backup_copies.iter().flat_map(|copy| policies_of_copy(view, copy));
    for (service, policy) in policies.sorted_by_key(|(_, policy)| !has_hooks(policy)) {
        let mergeable_entry = combined_policies.iter_mut().find(|(hook_service, merged_policy)| {
            (&merged_policy.target, &merged_policy.schedule, &merged_policy.time_zone)
                == (&policy.target, &policy.schedule, &policy.time_zone)
                && (!has_hooks(policy)
                    || (&hook_service.id, &merged_policy.pre_hook, &merged_policy.post_hook)
                        == (&service.id, &policy.pre_hook, &policy.post_hook))
        });
        let Some((_, merged_policy)) = mergeable_entry else {
            combined_policies.push((service, policy.clone()));
            continue;
        };
        merged_policy.keep = longest_retention(merged_policy, policy);
        if merged_policy.consistency() == BackupConsistency::None || policy.consistency() == BackupConsistency::Stop {
            merged_policy.consistency = policy.consistency;
        }
    }
    combined_policies
}

pub(super) fn has_hooks(policy: &BackupPolicy) -> bool {
    !policy.pre_hook.is_empty() || !policy.post_hook.is_empty()
}

/// The policy's retention rules; `None` if it keeps every snapshot.
pub(super) fn retention(policy: &BackupPolicy) -> Option<BackupRetention> {
    policy.keep.filter(|retention_rules| *retention_rules != BackupRetention::default())
}

fn longest_retention(a: &BackupPolicy, b: &BackupPolicy) -> Option<BackupRetention> {
    let (a, b) = (retention(a)?, retention(b)?);
    Some(BackupRetention {
        last: a.last.max(b.last),
        hourly: a.hourly.max(b.hourly),
        daily: a.daily.max(b.daily),
        weekly: a.weekly.max(b.weekly),
        monthly: a.monthly.max(b.monthly),
        yearly: a.yearly.max(b.yearly),
    })
}

/// The stored copies of an operation's volumes on its source node.
pub(super) fn source_copies<'a>(view: &'a View, operation: &VolumeOperation) -> Vec<&'a VolumeCopy> {
    operation.volumes.iter().filter_map(|name| view.volume_copy(name, &operation.source)).collect()
}

/// Builds the details that the source node needs to start a volume backup or move. They include the data that each volume is expected to
/// hold and the service replicas that use the volumes.
pub(super) fn source_details(view: &View, operation: &VolumeOperation) -> OperationDetails {
    let volume_copies = source_copies(view, operation);
    let mounting_slots = volume_copies.iter().flat_map(|copy| view.recorded_users(copy));
    let slots: BTreeSet<String> = mounting_slots.map(|(service, slot)| format!("{}.{slot}", service.name())).collect();
    let shares_backup_target = |policy: &BackupPolicy| {
        operation.is_recurring() && policy.target == operation.target() && Some(policy) != operation.backup.as_ref()
    };
    // Require a specific data ID only for volumes whose service needs exactly that data. A user may replace any other volume at any time,
    // so its stored data ID may be out of date.
    let guarded_copies = volume_copies.iter().filter(|copy| view.is_guarded(copy));
    OperationDetails {
        expected: guarded_copies
            .filter_map(|copy| Some((copy.name.clone(), view.data_identity(copy)?.clone())))
            .collect(),
        slots: slots.into_iter().collect(),
        other_policies: merged_policies(view, &volume_copies)
            .into_iter()
            .map(|(_, policy)| policy)
            .filter(shares_backup_target)
            .collect(),
        ..OperationDetails::default()
    }
}
