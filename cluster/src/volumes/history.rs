//! Ended operations: whose data each was about, and how long it is kept.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_common::duration::SECOND_NS;

use super::checks::{is_lost, last_report};
use super::requests::is_left_behind;
use super::sets::has_hooks;
use super::verify::leaves_failure_open;
use crate::api::{
    BackupConsistency, ObjectKind, OperationDetails, OperationPurpose, StoreAction, VolumeCopy, VolumeOperation,
    VolumePhase,
};
use crate::model::calendar::timetable::RETRY_DELAYS;
use crate::reconciler::Decision;
use crate::store::{View, remove, remove_record, update};

/// How long an operation is kept if a later one of its kind had the same outcome. A client may still be waiting for it.
const SUPERSEDED_RETENTION_NS: i64 = 600 * SECOND_NS;
const RETENTION_NS: i64 = 7 * 24 * 3600 * SECOND_NS;

/// The data that a volume operation, such as a backup, applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject<'a> {
    /// The swarm's state, or the backup repository itself.
    Swarm,
    /// The data that is now in the volume copy (a volume on one node) with this ID.
    Copy(&'a str),
    /// Data that no recorded volume copy holds: it was removed or replaced, or no task has used it.
    Untracked { volume: &'a str, node: &'a str },
}

/// The key by which ended operations are grouped: their purpose, their backup target and the data that they were about.
pub(super) type HistoryKey<'a> = (OperationPurpose, &'a str, Subject<'a>);

/// The ended volume operations, newest first. An operation on several volumes is listed under each of them. A verification that has passed
/// is left out if it would hide the failure of another.
pub(super) struct History<'a> {
    pub view: &'a View,
    pub by_key: BTreeMap<HistoryKey<'a>, Vec<&'a VolumeOperation>>,
}

impl<'a> History<'a> {
    pub(super) fn new(view: &'a View) -> Self {
        let mut by_key: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for run in view.operations().filter(|it| it.has_ended()).sorted_by_key(|it| it.ended_ns).rev() {
            for subject in subjects(view, run) {
                by_key.entry((run.purpose(), run.target(), subject)).or_default().push(run);
            }
        }
        for (_, runs) in by_key.iter_mut().filter(|((purpose, ..), _)| *purpose == OperationPurpose::Verify) {
            let failures = runs.iter().copied().filter(|run| needs_retry(run)).collect_vec();
            runs.retain(|run| !failures.iter().any(|failure| leaves_failure_open(view, run, failure)));
        }
        Self { view, by_key }
    }

    pub(super) fn runs(&self, key: HistoryKey<'a>) -> impl Iterator<Item = &'a VolumeOperation> {
        self.by_key.get(&key).into_iter().flatten().copied()
    }

    pub(super) fn last_good(&self, key: HistoryKey<'a>) -> Option<&'a VolumeOperation> {
        self.runs(key).find(|run| run.phase() == VolumePhase::Complete)
    }

    /// The earlier operations that decide whether the scheduled `next_run` is a retry. Runs of another backup policy, and a user's
    /// experiments with hooks, do not count.
    fn predecessors(&self, next_run: &'a VolumeOperation) -> impl Iterator<Item = &'a VolumeOperation> {
        let subject = subjects(self.view, next_run).first().copied().unwrap_or(Subject::Swarm);
        let is_relevant = |run: &&VolumeOperation| match next_run.purpose() {
            OperationPurpose::Check | OperationPurpose::Prune => true,
            _ if is_lost(run) => true,
            _ if !run.is_recurring() => run.phase() == VolumePhase::Complete && can_replace(run, next_run),
            OperationPurpose::Backup if !next_run.backup.as_ref().is_some_and(has_hooks) => {
                run.backup == next_run.backup
            }
            _ => run.backup == next_run.backup && run.service == next_run.service,
        };
        self.runs((next_run.purpose(), next_run.target(), subject)).filter(is_relevant).take(RETRY_DELAYS.len())
    }

    /// The consecutive failed runs that precede a scheduled run and that it retries, newest first.
    pub(super) fn failures_before(&self, next_run: &'a VolumeOperation) -> Vec<&'a VolumeOperation> {
        self.predecessors(next_run).take_while(|run| needs_retry(run)).collect()
    }
}

/// Whether a manual run can replace a scheduled one. It must have run the policy's hooks, and have been consistent if the policy requires
/// that.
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

/// The volume copy that now holds the data that `operation` was about.
fn copy_with_data<'a>(view: &'a View, operation: &VolumeOperation, volume: &str) -> Option<&'a VolumeCopy> {
    if let Some(id) = data_id_of_run(view, operation, volume) {
        let identified_copies = view
            .copies_of_volume(volume)
            .filter(|volume_copy| !is_left_behind(view, volume_copy))
            .filter_map(|volume_copy| Some((volume_copy, view.data_identity(volume_copy)?)));
        // If the source node of a move was reverted, two copies with the same data ID can be in use. The run then belongs to the copy that
        // descends from the run's snapshot.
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
    let has_slot = |volume_copy: &&VolumeCopy| {
        volume_copy.series() == operation.series
            && volume_copy.parsed_slots().any(|(service, _)| service == operation.service)
    };
    let moved_copy =
        || view.copies_of_volume(volume).filter(has_slot).exactly_one().ok().filter(|_| on_source.is_none());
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
    let correct_times = |(operation, rank): (&VolumeOperation, i64)| {
        let [started_ns, ended_ns] =
            [operation.started_ns, operation.ended_ns].map(|time_ns| time_ns.min(now_ns - rank));
        vec![update(VolumeOperation { started_ns, ended_ns, ..operation.clone() })]
    };
    future_dated.rev().zip(1..).map(correct_times).collect()
}

/// Removes old operations. Those that backup health and retries depend on are kept for as long as the data and the target exist.
pub(super) fn remove_old_operations(history: &History<'_>, now_ns: i64, decision: &mut Decision) {
    let view = history.view;
    let (mut latest_ids, mut needed_ids) = (BTreeSet::new(), BTreeSet::new());
    for ((purpose, target, subject), runs) in &history.by_key {
        let is_needed = *purpose != OperationPurpose::Restore
            && !matches!(subject, Subject::Untracked { .. })
            && view.backup_targets().iter().any(|configured_target| configured_target.name == *target);
        let newest_per_outcome = runs.iter().unique_by(|run| (run.phase, run.is_cancelled)).map(|run| &run.id);
        if is_needed { needed_ids.extend(newest_per_outcome) } else { latest_ids.extend(newest_per_outcome) }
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
pub(crate) fn remove_operation(view: &View, id: &str) -> Vec<StoreAction> {
    let details = view.record::<OperationDetails>(id).map(|_| remove_record::<OperationDetails>(id));
    details.into_iter().chain([remove(ObjectKind::VolumeOperation, id)]).collect()
}
