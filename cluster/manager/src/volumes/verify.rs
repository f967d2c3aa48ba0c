//! Plans verifications: restores into scratch volumes, which a command then tests in the service's image.

use itertools::Itertools;
use skep_cluster_api::{
    BackupPolicy, CatalogEntry, DataIdentity, MountType, OperationDetails, OperationPurpose, RestoreItem,
    StartVerificationRequest, VolumeCopy, VolumeOperation, VolumePhase, VolumeStepResult,
};
use skep_cluster_model::catalog::{RestoreQuery, Snapshot};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Service, Task};
use skep_cluster_store::{ServiceSlot, View};

use super::history::{History, subjects};
use super::labels::{VERIFY_COMMAND, VerifySettings};
use super::requests::{check_operation, valid_name};
use super::restore::{Replica, volume_of};
use super::sets::{for_set, policies_of_copy, source_copies};

/// Validates a request to verify a backup, and returns the verification operation, which has no ID yet. `snapshot_listing` lists the
/// snapshots in the requested backup target.
///
/// # Errors
/// The request is ambiguous, or cannot succeed.
pub(crate) fn plan_verification(
    replica: &Replica<'_>,
    request: &StartVerificationRequest,
    snapshot_listing: &VolumeStepResult,
    now_ns: i64,
) -> Result<(VolumeOperation, OperationDetails), Error> {
    let (service, slot) = choose_slot(replica, &request.service)?;
    let settings = VerifySettings::of(&service.spec);
    let command = if request.command.is_empty() { settings.command } else { request.command.clone() };
    if command.is_empty() {
        return Err(Error::bad_argument(format!(
            "no command to verify the backup with: pass one after --, or give service {} the label {VERIFY_COMMAND}",
            service.name()
        )));
    }
    let query = RestoreQuery { at: &request.snapshot, origin: &request.origin, now_ns, ..RestoreQuery::default() };
    let snapshot_selection = replica.select(&request.target, snapshot_listing, query)?;
    let mut operation = VolumeOperation {
        volumes: snapshot_selection.entries.iter().map(volume_of).collect(),
        source: replica.node.id.to_string(),
        backup: Some(BackupPolicy { target: request.target.clone(), ..BackupPolicy::default() }),
        service: service.name().to_owned(),
        timeout_ns: if request.timeout_ns > 0 { request.timeout_ns } else { settings.timeout_ns },
        due_ns: now_ns,
        note: snapshot_selection.notes.join("; "),
        ..VolumeOperation::with_purpose(OperationPurpose::Verify)
    };
    for name in replica.missing_volumes(&snapshot_selection) {
        operation.add_note(&format!("the task's volume {name} is not in this backup"));
    }
    operation.volumes.iter().try_for_each(|name| valid_name(name).map(drop))?;
    check_operation(replica.view, &operation)?;
    let owner_node = replica.copy.map_or(&operation.source, |copy| &copy.node_id);
    let details = build_details((service, slot), owner_node, command, &snapshot_selection.entries);
    Ok((operation, details))
}

/// Chooses the service replica whose configuration is used to verify the volume's backup. `name` selects the service by name or ID; if it
/// is empty, exactly one service must mount the volume.
fn choose_slot<'a>(replica: &Replica<'a>, name: &str) -> Result<ServiceSlot<'a>, Error> {
    let (view, volume) = (replica.view, replica.volume);
    let matches_service_name =
        |(service, _): &ServiceSlot<'_>| name.is_empty() || service.name() == name || service.id == name;
    let mut mounting_slots =
        replica.copy.iter().flat_map(|copy| view.recorded_users(copy)).filter(matches_service_name).collect_vec();
    if mounting_slots.is_empty() {
        let mounts_volume = |service: &&Service| {
            !service.pending_delete
                && service.sample_task(1).volume_names(Some(replica.node)).iter().any(|it| it == volume)
        };
        mounting_slots.extend(
            view.services()
                .values()
                .map(AsRef::as_ref)
                .filter(mounts_volume)
                .map(|it| (it, 1))
                .filter(matches_service_name),
        );
    }
    mounting_slots.dedup_by_key(|(service, _)| service.id.clone());
    match mounting_slots[..] {
        [user] => Ok(user),
        [] if name.is_empty() => Err(Error::bad_argument(format!(
            "no service mounts volume {volume}, so there is no image for the command: use `skep volume restore --as`"
        ))),
        [] => Err(Error::bad_argument(format!("no service {name} mounts volume {volume}: see `skep service ls`"))),
        _ => Err(Error::bad_argument(format!(
            "several services mount volume {volume} ({}): choose one with --service",
            mounting_slots.iter().map(|(service, _)| service.name()).join(", ")
        ))),
    }
}

fn build_details(
    (service, slot_number): ServiceSlot<'_>,
    owner_node: &str,
    command: Vec<String>,
    snapshot_set: &[CatalogEntry],
) -> OperationDetails {
    let to_item = |entry: &CatalogEntry| RestoreItem {
        volume: volume_of(entry),
        snapshot: Some(entry.clone()),
        is_fork: true,
        replaces: None,
    };
    let to_expected_identity = |entry: &CatalogEntry| {
        let id = Snapshot::parse(entry).data_id().to_owned();
        (!id.is_empty()).then(|| (volume_of(entry), DataIdentity { id, ..DataIdentity::default() }))
    };
    OperationDetails {
        items: snapshot_set.iter().map(to_item).collect(),
        expected: snapshot_set.iter().filter_map(to_expected_identity).collect(),
        slots: vec![format!("{}.{slot_number}", service.name())],
        slot_node: owner_node.to_owned(),
        command,
        ..OperationDetails::default()
    }
}

/// Returns the scheduled backup verifications that `skep.backup.verify.*` service labels configure for the volumes in `backup_copies`, one
/// per backup target. The operations have no ID or due time yet.
pub(super) fn scheduled_verifications(view: &View, backup_copies: &[&VolumeCopy]) -> Vec<VolumeOperation> {
    let to_verification = |(service, policy): (&Service, &BackupPolicy)| {
        let VerifySettings { command, schedule, time_zone, timeout_ns } = VerifySettings::of(&service.spec);
        (!schedule.is_empty() && !command.is_empty()).then(|| VolumeOperation {
            backup: Some(BackupPolicy {
                target: policy.target.clone(),
                schedule: schedule.to_owned(),
                time_zone: time_zone.to_owned(),
                ..BackupPolicy::default()
            }),
            service: service.name().to_owned(),
            timeout_ns,
            ..for_set(backup_copies, VolumeOperation::with_purpose(OperationPurpose::Verify))
        })
    };
    let policies = backup_copies.iter().flat_map(|copy| policies_of_copy(view, copy));
    policies.unique_by(|&(service, policy)| (service.name(), &policy.target)).filter_map(to_verification).collect()
}

/// The details of a scheduled verification that starts now. It tests the backup that users see as the last good one, if there is any.
pub(super) fn scheduled_details<'a>(
    history: &History<'a>,
    verification: &'a VolumeOperation,
) -> Option<OperationDetails> {
    let view = history.view;
    let last_good_backup =
        |backed_up_item| history.last_good((OperationPurpose::Backup, verification.target(), backed_up_item));
    let backup =
        subjects(view, verification).into_iter().filter_map(last_good_backup).max_by_key(|backup| backup.ended_ns)?;
    let saved_snapshots = &view.record::<OperationDetails>(&backup.id)?.saved;
    let mut mounting_slots = source_copies(view, verification).into_iter().flat_map(|copy| view.recorded_users(copy));
    let service_slot = mounting_slots.find(|(service, _)| service.name() == verification.service)?;
    let command = VerifySettings::of(&service_slot.0.spec).command;
    (!saved_snapshots.is_empty() && !command.is_empty())
        .then(|| build_details(service_slot, &verification.source, command, saved_snapshots))
}

/// Returns whether the failed backup verification `failure` must still be reported although the manual verification `later_verification`
/// passed. This is so if the later one tested an older backup, or skipped the service's verify command that had failed.
pub(super) fn leaves_failure_open(
    view: &View,
    later_verification: &VolumeOperation,
    failure: &VolumeOperation,
) -> bool {
    if later_verification.is_recurring()
        || later_verification.phase() != VolumePhase::Complete
        || later_verification.ended_ns < failure.ended_ns
    {
        return false;
    }
    let [Some(passed_details), Some(failed_details)] =
        [later_verification, failure].map(|it| view.record::<OperationDetails>(&it.id))
    else {
        return false;
    };
    let mut commands = view.services_named(&failure.service).map(|service| VerifySettings::of(&service.spec).command);
    let required_command =
        commands.find(|it| !it.is_empty() && (failure.is_recurring() || *it == failed_details.command));
    let [passed_set, failed_set] =
        [passed_details, failed_details].map(|it| it.items.iter().filter_map(|item| item.snapshot.as_ref()));
    required_command.is_some_and(|command| command != passed_details.command)
        || passed_set
            .cartesian_product(failed_set)
            .any(|(passed_snapshot, failed_snapshot)| is_older(passed_snapshot, failed_snapshot))
}

/// Returns whether `entry` and `other` are backup snapshots of the same volume and `entry` is the older one. Sequence numbers are compared
/// if both snapshots have the same `origin`; otherwise their timestamps are compared.
fn is_older(entry: &CatalogEntry, other: &CatalogEntry) -> bool {
    let (snapshot, other_snapshot) = (Snapshot::parse(entry), Snapshot::parse(other));
    let has_comparable_sequence = snapshot.origin() == other_snapshot.origin() && !snapshot.is_legacy();
    snapshot.volume() == other_snapshot.volume()
        && if has_comparable_sequence {
            snapshot.sequence() < other_snapshot.sequence()
        } else {
            entry.time_ns < other.time_ns
        }
}

/// The task whose image and settings the verification command runs with. Its volumes have the names that they have on the slot's node.
pub(super) fn build_task(view: &View, run: &VolumeOperation, details: &OperationDetails) -> Result<Task, Error> {
    let service = view.services_named(&run.service).find(|service| !service.pending_delete);
    let service = service.ok_or_else(|| Error::not_found(format!("service {} was removed", run.service)))?;
    let slot = details.slots.iter().find_map(|slot| slot.rsplit('.').next()?.parse().ok()).unwrap_or(1);
    let template_task = service.sample_task(slot);
    let mut task = Task { id: run.id.as_str().into(), node_id: run.source.as_str().into(), ..template_task.clone() };
    for mount in task.spec.container.mounts.iter_mut().filter(|mount| mount.r#type() == MountType::Volume) {
        if let Some(name) = template_task.volume_name(&mount.source, view.node(&details.slot_node)) {
            mount.source = name.into_owned();
        }
    }
    Ok(task)
}
