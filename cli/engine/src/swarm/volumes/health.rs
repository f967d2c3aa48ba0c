//! Matches each backup problem reported by the swarm leader with the volume and the volume operation that it concerns.

use std::collections::BTreeMap;

use skep_cluster_api::{BackupHealth, ListVolumesResponse, VolumeCopy, VolumeOperation};

/// When the last successful backup of this copy of a volume started, and the problems of its backups in all backup targets.
pub(super) fn backups_of_copy(volume_listing: &ListVolumesResponse, copy: &VolumeCopy) -> (Option<i64>, Vec<String>) {
    let backup_health = volume_listing.health.iter().filter(|backup_health| backup_health.copy_id == copy.id);
    (
        backup_health.clone().map(|target_health| target_health.last_good_ns).max(),
        backup_health.map(|target_health| target_health.problem.clone()).collect(),
    )
}

/// The current backup problems, each keyed by the ID of the volume operation with which it is shown.
pub(super) fn problems_by_operation(volume_listing: &ListVolumesResponse) -> BTreeMap<&str, &str> {
    let unhealthy_backups = volume_listing.health.iter().filter(|health| !health.problem.is_empty());
    unhealthy_backups
        .filter_map(|health| Some((operation_for(health, &volume_listing.operations)?, &*health.problem)))
        .collect()
}

/// Returns the ID of the volume operation to show a backup problem on. This is the operation that detected the problem, if known, and
/// otherwise the next or most recent run that the problem affects.
fn operation_for<'a>(health: &'a BackupHealth, operations: &'a [VolumeOperation]) -> Option<&'a str> {
    if !health.operation_id.is_empty() {
        return Some(&health.operation_id);
    }
    let is_operation_affected = |volume_operation: &&VolumeOperation| {
        volume_operation.target() == health.target
            && if health.volume.is_empty() {
                volume_operation.volumes.is_empty()
            } else {
                volume_operation.volumes.contains(&health.volume)
            }
    };
    let rank_operation = |volume_operation: &&VolumeOperation| {
        let is_on_node = VolumeCopy::id_of(&health.volume, &volume_operation.source) == health.copy_id;
        (volume_operation.is_backup(), is_on_node, !volume_operation.has_ended(), volume_operation.ended_ns)
    };
    operations
        .iter()
        .filter(is_operation_affected)
        .max_by_key(rank_operation)
        .map(|volume_operation| &*volume_operation.id)
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{OperationPurpose, VolumePhase};

    use super::*;

    #[test]
    fn volume_backup_health_uses_leader_report() {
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
