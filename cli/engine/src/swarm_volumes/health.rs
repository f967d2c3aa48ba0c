//! Assigns the backup problems that the leader reports to volumes and to operations.

use std::collections::BTreeMap;

use skep_cluster::api::{BackupHealth, ListVolumesResponse, VolumeCopy, VolumeOperation, VolumePhase};

/// When the last successful backup of this copy of a volume started, and the problems of its backups in all backup targets.
pub(super) fn backups_of_copy(volume_listing: &ListVolumesResponse, copy: &VolumeCopy) -> (Option<i64>, Vec<String>) {
    if reports_health(volume_listing) {
        let backup_health = volume_listing.health.iter().filter(|backup_health| backup_health.copy_id == copy.id);
        return (
            backup_health.clone().map(|it| it.last_good_ns).max(),
            backup_health.map(|it| it.problem.clone()).collect(),
        );
    }
    let backup_series = copy.series();
    let backs_up_copy = |operation: &&VolumeOperation| {
        operation.is_backup() && operation.volumes.contains(&copy.name) && operation.series == backup_series
    };
    let successful_runs = volume_listing
        .operations
        .iter()
        .filter(backs_up_copy)
        .filter(|operation| operation.phase() == VolumePhase::Complete);
    let failed_runs = last_failures(&volume_listing.operations).filter(backs_up_copy);
    (
        successful_runs.map(|operation| operation.started_ns).max(),
        failed_runs.map(|operation| format!("backup failed: {}", operation.error)).collect(),
    )
}

/// The current backup problems, each keyed by the ID of the volume operation with which it is shown.
pub(super) fn problems_by_operation(volume_listing: &ListVolumesResponse) -> BTreeMap<&str, &str> {
    if !reports_health(volume_listing) {
        return last_failures(&volume_listing.operations)
            .map(|failed_backup| (&*failed_backup.id, &*failed_backup.error))
            .collect();
    }
    let unhealthy_backups = volume_listing.health.iter().filter(|health| !health.problem.is_empty());
    unhealthy_backups
        .filter_map(|health| Some((operation_for(health, &volume_listing.operations)?, &*health.problem)))
        .collect()
}

/// Whether the leader reports backup health. Release 0.2.0 does not, so health has to be derived from its operations here.
fn reports_health(volume_listing: &ListVolumesResponse) -> bool {
    volume_listing.role.is_some()
}

/// The ID of the operation that found the problem, or else of the next or last run that the problem affects.
fn operation_for<'a>(health: &'a BackupHealth, operations: &'a [VolumeOperation]) -> Option<&'a str> {
    if !health.operation_id.is_empty() {
        return Some(&health.operation_id);
    }
    let is_affected = |operation: &&VolumeOperation| {
        operation.target() == health.target
            && if health.volume.is_empty() {
                operation.volumes.is_empty()
            } else {
                operation.volumes.contains(&health.volume)
            }
    };
    let rank_operation = |operation: &&VolumeOperation| {
        let is_on_node = VolumeCopy::id_of(&health.volume, &operation.source) == health.copy_id;
        (operation.is_backup(), is_on_node, !operation.has_ended(), operation.ended_ns)
    };
    operations.iter().filter(is_affected).max_by_key(rank_operation).map(|operation| &*operation.id)
}

/// The failed backups after which no other run of the same backup has ended.
fn last_failures(operations: &[VolumeOperation]) -> impl Iterator<Item = &VolumeOperation> {
    operations.iter().filter(|operation| {
        operation.is_backup()
            && operation.phase() == VolumePhase::Failed
            && !operations.iter().any(|other_operation| {
                other_operation.history_key() == operation.history_key()
                    && other_operation.ended_ns > operation.ended_ns
            })
    })
}

#[cfg(test)]
mod tests {
    use skep_cluster::api::{BackupRole, OperationPurpose};

    use super::*;

    #[test]
    fn backup_health_comes_from_the_leader_or_from_operation_history_on_older_releases() {
        let copy = |node| VolumeCopy { id: VolumeCopy::id_of("data", node), name: "data".into(), ..Default::default() };
        let run = |(phase, time_ns): (VolumePhase, i64)| VolumeOperation {
            id: format!("{phase:?}"),
            volumes: vec!["data".into()],
            series: copy("a").series(),
            phase: phase.into(),
            started_ns: time_ns,
            ended_ns: time_ns,
            error: "full".into(),
            ..VolumeOperation::with_purpose(OperationPurpose::Backup)
        };
        let runs = [(VolumePhase::Complete, 1), (VolumePhase::Scheduled, 0), (VolumePhase::Failed, 2)];
        let mut state = ListVolumesResponse { operations: runs.map(run).into(), ..Default::default() };
        assert_eq!(backups_of_copy(&state, &copy("a")), (Some(1), vec!["backup failed: full".into()]));
        assert_eq!(problems_by_operation(&state), [("Failed", "full")].into());

        state.role = Some(BackupRole::default());
        state.health.push(BackupHealth {
            volume: "data".into(),
            copy_id: copy("a").id,
            last_good_ns: 7,
            problem: "suspended".into(),
            ..Default::default()
        });
        assert_eq!(backups_of_copy(&state, &copy("a")), (Some(7), vec!["suspended".into()]));
        assert_eq!(backups_of_copy(&state, &copy("b")), (None, vec![]));
        assert_eq!(problems_by_operation(&state), [("Scheduled", "suspended")].into());
    }
}
