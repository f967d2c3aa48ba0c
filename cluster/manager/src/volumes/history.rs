//! The history of finished volume operations, such as backups and restores. This module determines which volume each operation applied to,
//! and when its record is deleted.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{
    BackupConsistency, ObjectKind, OperationDetails, OperationPurpose, StoreAction, VolumeCopy, VolumeOperation,
    VolumePhase,
};
use skep_cluster_model::calendar::timetable::RETRY_DELAYS;
use skep_cluster_store::{View, remove, remove_record, update};
use skep_common::duration::SECOND_NS;

use super::checks::{is_lost, last_report};
use super::requests::is_left_behind;
use super::sets::has_hooks;
use super::verify::leaves_failure_open;
use crate::reconciler::Decision;

/// How long an operation is kept if a later one of its kind had the same outcome. A client may still be waiting for it.
const SUPERSEDED_RETENTION_NS: i64 = 600 * SECOND_NS;
const RETENTION_NS: i64 = 7 * 24 * 3600 * SECOND_NS;

/// The data that a volume operation, such as a backup, applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject<'a> {
    /// The operation applies to no volume: it is a backup of the swarm's state, or maintenance of the backup repository.
    Swarm,
    /// The operation applies to a volume's data. The field is the ID of the `VolumeCopy` record (a volume on one node) that currently holds
    /// that data.
    Copy(&'a str),
    /// The operation applies to volume data that has no `VolumeCopy` record. The volume was removed or its contents were replaced, or no
    /// task has ever used it.
    Untracked { volume: &'a str, node: &'a str },
}

/// The key by which ended operations are grouped: their purpose, their backup target and the data that they were about.
pub(super) type HistoryKey<'a> = (OperationPurpose, &'a str, Subject<'a>);

/// Finished volume operations, grouped by operation type, backup target and volume, newest first. An operation on several volumes appears
/// in each volume's group. A successful backup verification is omitted if it did not retest what an earlier one failed on, so that the
/// failure stays visible.
pub(super) struct History<'a> {
    pub view: &'a View,
    pub by_key: BTreeMap<HistoryKey<'a>, Vec<&'a VolumeOperation>>,
}

impl<'a> History<'a> {
    pub(super) fn new(view: &'a View) -> Self {
        let mut grouped_operations: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for run in view
            .operations()
            .filter(|operation| operation.has_ended())
            .sorted_by_key(|operation| operation.ended_ns)
            .rev()
        {
            for affected_data in subjects(view, run) {
                grouped_operations.entry((run.purpose(), run.target(), affected_data)).or_default().push(run);
            }
        }
        for (_, runs) in grouped_operations.iter_mut().filter(|((purpose, ..), _)| *purpose == OperationPurpose::Verify)
        {
            let failures = runs.iter().copied().filter(|run| needs_retry(run)).collect_vec();
            runs.retain(|run| !failures.iter().any(|failure| leaves_failure_open(view, run, failure)));
        }
        Self { view, by_key: grouped_operations }
    }

    pub(super) fn runs(&self, key: HistoryKey<'a>) -> impl Iterator<Item = &'a VolumeOperation> {
        self.by_key.get(&key).into_iter().flatten().copied()
    }

    pub(super) fn last_good(&self, key: HistoryKey<'a>) -> Option<&'a VolumeOperation> {
        self.runs(key).find(|run| run.phase() == VolumePhase::Complete)
    }

    /// Returns the recent finished operations whose outcomes determine whether the scheduled `next_run` is a retry after a failure. Backups
    /// under a different policy are excluded, as are manual backups that failed or did not run the policy's hooks.
    fn predecessors(&self, next_run: &'a VolumeOperation) -> impl Iterator<Item = &'a VolumeOperation> {
        let affected_data = subjects(self.view, next_run).first().copied().unwrap_or(Subject::Swarm);
        let is_earlier_attempt = |run: &&VolumeOperation| match next_run.purpose() {
            OperationPurpose::Check | OperationPurpose::Prune => true,
            _ if is_lost(run) => true,
            _ if !run.is_recurring() => run.phase() == VolumePhase::Complete && can_replace(run, next_run),
            OperationPurpose::Backup if !next_run.backup.as_ref().is_some_and(has_hooks) => {
                run.backup == next_run.backup
            }
            _ => run.backup == next_run.backup && run.service == next_run.service,
        };
        self.runs((next_run.purpose(), next_run.target(), affected_data))
            .filter(is_earlier_attempt)
            .take(RETRY_DELAYS.len())
    }

    /// The consecutive failed runs that precede a scheduled run and that it retries, newest first.
    pub(super) fn failures_before(&self, next_run: &'a VolumeOperation) -> Vec<&'a VolumeOperation> {
        self.predecessors(next_run).take_while(|earlier_operation| needs_retry(earlier_operation)).collect()
    }
}

/// Returns whether a manual backup can count in place of a scheduled backup. It must have run the pre- and post-backup hooks of the
/// schedule's policy, and must have used a consistency mode if the policy sets one.
fn can_replace(manual_run: &VolumeOperation, scheduled_run: &VolumeOperation) -> bool {
    manual_run.backup.as_ref().zip(scheduled_run.backup.as_ref()).is_none_or(|(manual_options, policy)| {
        (!has_hooks(policy)
            || (&manual_options.pre_hook, &manual_options.post_hook) == (&policy.pre_hook, &policy.post_hook))
            && (manual_options.consistency() != BackupConsistency::None
                || policy.consistency() == BackupConsistency::None)
    })
}

fn needs_retry(operation: &VolumeOperation) -> bool {
    operation.phase() == VolumePhase::Failed && !operation.is_cancelled
}

/// When the last restore of one of a backup's volumes has started or ended, whatever its outcome.
pub(super) fn last_restore_ns(view: &View, backup: &VolumeOperation) -> Option<i64> {
    let restores = view.operations().filter(|it| it.purpose() == OperationPurpose::Restore);
    restores.filter(|it| it.has_any_volume(&backup.volumes)).map(|it| it.started_ns.max(it.ended_ns)).max()
}

/// The scheduled volume operations that are waiting or in progress.
pub(super) fn next_runs(view: &View) -> impl Iterator<Item = &VolumeOperation> {
    view.operations().filter(|operation| operation.is_recurring() && !operation.has_ended())
}

pub(super) fn subjects<'a>(view: &'a View, operation: &'a VolumeOperation) -> Vec<Subject<'a>> {
    let subject_of = |volume: &'a String| match copy_with_data(view, operation, volume) {
        Some(volume_copy) => Subject::Copy(&volume_copy.id),
        None => Subject::Untracked { volume, node: &operation.source },
    };
    if operation.volumes.is_empty() { vec![Subject::Swarm] } else { operation.volumes.iter().map(subject_of).collect() }
}

/// The ID of the volume data that an operation has backed up, or was meant to back up or verify.
pub(super) fn data_id_of_run<'a>(view: &'a View, operation: &VolumeOperation, volume: &str) -> Option<&'a str> {
    let details = view.record::<OperationDetails>(&operation.id)?;
    Some(&details.identities.get(volume).or(details.expected.get(volume))?.id)
}

/// Returns the record of the volume that currently holds the data which `operation` processed under the name `volume`. The data may have
/// moved to another node since.
fn copy_with_data<'a>(view: &'a View, operation: &VolumeOperation, volume: &str) -> Option<&'a VolumeCopy> {
    if let Some(id) = data_id_of_run(view, operation, volume) {
        let identified_copies = view
            .copies_of_volume(volume)
            .filter(|volume_copy| !is_left_behind(view, volume_copy))
            .filter_map(|volume_copy| Some((volume_copy, view.data_identity(volume_copy)?)));
        // Two nodes can hold volumes with the same data ID if the source node's disk was rolled back after a volume move. Attribute the
        // backup to the volume whose history includes the backup's snapshot.
        let saved_position =
            view.record::<OperationDetails>(&operation.id).and_then(|it| it.identities.get(volume)?.positions.last());
        let current_copy = identified_copies.filter(|(_, data)| data.id == id).max_by_key(|(volume_copy, data)| {
            let descends_from_backup = saved_position.is_some_and(|saved_position| {
                data.positions
                    .iter()
                    .any(|it| it.origin == saved_position.origin && it.sequence >= saved_position.sequence)
            });
            (!volume_copy.slots.is_empty(), descends_from_backup, data.generation)
        });
        return current_copy.map(|(volume_copy, _)| volume_copy);
    }
    let on_source = view.volume_copy(volume, &operation.source);
    if operation.snapshot_id.is_empty() {
        return on_source
            .filter(|volume_copy| !volume_copy.slots.is_empty() || volume_copy.series() == operation.series);
    }
    // Operations recorded by skep 0.2.0 identify their data only by volume name and slot number.
    let belongs_to_replica = |volume_copy: &&VolumeCopy| {
        volume_copy.series() == operation.series
            && volume_copy.parsed_slots().any(|(service, _)| service == operation.service)
    };
    let moved_copy =
        || view.copies_of_volume(volume).filter(belongs_to_replica).exactly_one().ok().filter(|_| on_source.is_none());
    let volume_copy = on_source.filter(|volume_copy| volume_copy.series() == operation.series).or_else(moved_copy)?;
    view.data_identity(volume_copy)
        .is_none_or(|data| data.predates_ids || data.parent_snapshot == operation.snapshot_id)
        .then_some(volume_copy)
}

/// After the clock was set back, moves the times of future-dated operations to just before now, keeping their order. They would otherwise
/// be mistaken for the latest ones, hide the outcomes of later backups, and not time out.
pub(super) fn correct_future_dates(view: &View, now_ns: i64) -> Vec<Vec<StoreAction>> {
    let future_dated =
        view.operations().filter(|it| it.ended_ns.max(it.started_ns) > now_ns).sorted_by_key(|it| it.ended_ns);
    let correct_times = |(operation, ordering_offset_ns): (&VolumeOperation, i64)| {
        let [started_ns, ended_ns] =
            [operation.started_ns, operation.ended_ns].map(|time_ns| time_ns.min(now_ns - ordering_offset_ns));
        vec![update(VolumeOperation { started_ns, ended_ns, ..operation.clone() })]
    };
    future_dated.rev().zip(1..).map(correct_times).collect()
}

/// Removes old operations. Those that backup health and retries depend on are kept for as long as the data and the target exist.
pub(super) fn remove_old_operations(history: &History<'_>, now_ns: i64, decision: &mut Decision) {
    let view = history.view;
    let (mut latest_ids, mut needed_ids) = (BTreeSet::new(), BTreeSet::new());
    for ((purpose, target, affected_data), runs) in &history.by_key {
        let should_retain_history = *purpose != OperationPurpose::Restore
            && !matches!(affected_data, Subject::Untracked { .. })
            && view.backup_targets().iter().any(|configured_target| configured_target.name == *target);
        let newest_per_outcome = runs.iter().unique_by(|run| (run.phase, run.is_cancelled)).map(|run| &run.id);
        if should_retain_history {
            needed_ids.extend(newest_per_outcome)
        } else {
            latest_ids.extend(newest_per_outcome)
        }
    }
    for next_run in next_runs(view) {
        needed_ids
            .extend(history.predecessors(next_run).take_while_inclusive(|run| needs_retry(run)).map(|run| &run.id));
    }
    needed_ids.extend(view.backup_targets().iter().filter_map(|target| Some(&last_report(view, &target.name)?.0.id)));
    for run in
        view.operations().filter(|it| it.has_ended() && it.cleanup_nodes.is_empty() && !needed_ids.contains(&it.id))
    {
        let retention_ns = if latest_ids.contains(&run.id) { RETENTION_NS } else { SUPERSEDED_RETENTION_NS };
        match run.ended_ns.saturating_add(retention_ns) {
            expiry_ns if now_ns < expiry_ns => decision.schedule_wakeup(expiry_ns),
            _ => decision.changes.push(remove_operation(view, &run.id)),
        }
    }
}

/// Removes an operation with its details.
pub fn remove_operation(view: &View, id: &str) -> Vec<StoreAction> {
    let details = view.record::<OperationDetails>(id).map(|_| remove_record::<OperationDetails>(id));
    details.into_iter().chain([remove(ObjectKind::VolumeOperation, id)]).collect()
}
