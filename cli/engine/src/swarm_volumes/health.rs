//! Assigns the backup problems that the leader reports to volumes and to operations.

use std::collections::BTreeMap;

use skep_cluster::api::{BackupHealth, ListVolumesResponse, VolumeCopy, VolumeOperation, VolumePhase};

/// When the last successful backup of this copy of a volume started, and the problems of its backups in all backup targets.
pub(super) fn backups_of_copy(state: &ListVolumesResponse, copy: &VolumeCopy) -> (Option<i64>, Vec<String>) {
    if reports_health(state) {
        let health = state.health.iter().filter(|health| health.copy_id == copy.id);
        return (health.clone().map(|it| it.last_good_ns).max(), health.map(|it| it.problem.clone()).collect());
    }
    let series = copy.series();
    let is_of_copy =
        |run: &&VolumeOperation| run.is_backup() && run.volumes.contains(&copy.name) && run.series == series;
    let successful_runs = state.operations.iter().filter(is_of_copy).filter(|run| run.phase() == VolumePhase::Complete);
    let failed_runs = last_failures(&state.operations).filter(is_of_copy);
    (
        successful_runs.map(|run| run.started_ns).max(),
        failed_runs.map(|run| format!("backup failed: {}", run.error)).collect(),
    )
}

/// The current backup problems, each keyed by the ID of the volume operation with which it is shown.
pub(super) fn problems_by_operation(state: &ListVolumesResponse) -> BTreeMap<&str, &str> {
    if !reports_health(state) {
        return last_failures(&state.operations).map(|run| (&*run.id, &*run.error)).collect();
    }
    let failed = state.health.iter().filter(|health| !health.problem.is_empty());
    failed.filter_map(|health| Some((operation_for(health, &state.operations)?, &*health.problem))).collect()
}

/// Whether the leader reports backup health. Release 0.2.0 does not, so health has to be derived from its operations here.
fn reports_health(state: &ListVolumesResponse) -> bool {
    state.role.is_some()
}

/// The ID of the operation that found the problem, or else of the next or last run that the problem affects.
fn operation_for<'a>(health: &'a BackupHealth, operations: &'a [VolumeOperation]) -> Option<&'a str> {
    if !health.operation_id.is_empty() {
        return Some(&health.operation_id);
    }
    let is_affected = |run: &&VolumeOperation| {
        run.target() == health.target
            && if health.volume.is_empty() { run.volumes.is_empty() } else { run.volumes.contains(&health.volume) }
    };
    let rank = |run: &&VolumeOperation| {
        let is_on_node = VolumeCopy::id_of(&health.volume, &run.source) == health.copy_id;
        (run.is_backup(), is_on_node, !run.has_ended(), run.ended_ns)
    };
    operations.iter().filter(is_affected).max_by_key(rank).map(|run| &*run.id)
}

/// The failed backups after which no other run of the same backup has ended.
fn last_failures(operations: &[VolumeOperation]) -> impl Iterator<Item = &VolumeOperation> {
    operations.iter().filter(|run| {
        run.is_backup()
            && run.phase() == VolumePhase::Failed
            && !operations.iter().any(|other| other.history_key() == run.history_key() && other.ended_ns > run.ended_ns)
    })
}

#[cfg(test)]
mod tests {
    use skep_cluster::api::{BackupRole, OperationPurpose};

    use super::*;

    #[test]
    fn backup_health_is_per_volume_copy_and_uses_operations_with_old_leader() {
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
