//! Applies the result of a repository integrity check (`skep backup check`) to the status of the backups stored in that repository.
//!
//! A backup is *lost* if its snapshot is corrupt or missing from the repository. Its `VolumeOperation` is then changed from complete to
//! failed. As a result it no longer counts as the last successful backup, and the backup schedule runs it again.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{
    BackupPolicy, CheckReport, OperationDetails, OperationPurpose, StoreAction, VolumeOperation, VolumePhase,
    VolumeStepResult,
};
use skep_cluster_store::{View, create, update};
use skep_common::human::ellipsis;

use super::history::History;

/// The maximum number of problems in a check's report, which has to fit into one transaction.
const PROBLEMS_MAX: usize = 50;
const PROBLEM_CHARS_MAX: usize = 500;
const DAMAGED_SNAPSHOTS_MAX: usize = 10_000;

/// Builds an operation that checks or prunes a backup target's repository. It has no ID or time yet.
pub(crate) fn repository_operation(purpose: OperationPurpose, target: &str, schedule: &str) -> VolumeOperation {
    let policy = BackupPolicy { target: target.to_owned(), schedule: schedule.to_owned(), ..BackupPolicy::default() };
    VolumeOperation { backup: Some(policy), ..VolumeOperation::with_purpose(purpose) }
}

/// The backup operations that have saved a snapshot in a backup target, including those whose snapshot has since been lost.
pub(super) fn saved_backups<'a>(view: &'a View, target: &str) -> impl Iterator<Item = &'a VolumeOperation> {
    view.operations().filter(move |operation| {
        operation.is_backup()
            && operation.has_ended()
            && operation.target() == target
            && !operation.snapshot_id.is_empty()
    })
}

pub(super) fn is_lost(operation: &VolumeOperation) -> bool {
    operation.is_backup() && operation.phase() == VolumePhase::Failed && !operation.snapshot_id.is_empty()
}

fn mark_lost(backup: &VolumeOperation, cause: &str) -> StoreAction {
    let error = format!("snapshot {:.8} {cause}: make a new backup", backup.snapshot_id);
    update(VolumeOperation { phase: VolumePhase::Failed.into(), error, is_cancelled: false, ..backup.clone() })
}

/// The latest check of a target that has produced a report.
pub(super) fn last_report<'a>(view: &'a View, target: &str) -> Option<(&'a VolumeOperation, &'a CheckReport)> {
    let check_operations = view.operations().filter(|volume_operation| {
        volume_operation.purpose() == OperationPurpose::Check && volume_operation.target() == target
    });
    let reports =
        check_operations.filter_map(|check| Some((check, view.record::<OperationDetails>(&check.id)?.check.as_ref()?)));
    reports.max_by_key(|(check, _)| (!check.has_ended(), check.ended_ns))
}

pub(crate) fn damaged_snapshots<'a>(view: &'a View, target: &str) -> &'a [String] {
    last_report(view, target).map_or(&[], |(_, report)| &report.damaged_snapshots)
}

/// When a restore or a verification found damage in a backup target. `None` if there was none, or if the repository has been checked since.
pub(super) fn time_of_unchecked_damage(view: &View, target: &str) -> Option<i64> {
    let ended_operations = |operation_purpose| {
        view.operations().filter(move |it| it.purpose() == operation_purpose && it.has_ended() && it.target() == target)
    };
    let read_operations = ended_operations(OperationPurpose::Restore).chain(ended_operations(OperationPurpose::Verify));
    let damage_ns = read_operations
        .filter(|operation| view.record::<OperationDetails>(&operation.id).is_some_and(|it| it.check.is_some()))
        .map(|operation| operation.ended_ns)
        .max()?;
    let mut check_times_ns = ended_operations(OperationPurpose::Check)
        .map(|it| if it.started_ns == 0 { it.ended_ns } else { it.started_ns });
    check_times_ns.all(|time_ns| time_ns < damage_ns).then_some(damage_ns)
}

/// Adds the results of a repository check to the operation's details. No backup runs during a check, so the listing has every snapshot that
/// should exist.
pub(super) fn record_findings(view: &View, target: &str, result: &VolumeStepResult, details: &mut OperationDetails) {
    let mut report = result.check.clone().unwrap_or_default();
    let damaged_ids = BTreeSet::from_iter(std::mem::take(&mut report.damaged_snapshots));
    let listed_snapshots: BTreeMap<&String, usize> = result.entries.iter().map(|entry| &entry.id).zip(0..).collect();
    let is_unusable = |id: &String| damaged_ids.contains(id) || !listed_snapshots.contains_key(id);
    let is_backup_affected = |backup_operation: &&VolumeOperation| {
        let saved_snapshots =
            view.record::<OperationDetails>(&backup_operation.id).into_iter().flat_map(|details| &details.saved);
        saved_snapshots.map(|entry| &entry.id).chain([&backup_operation.snapshot_id]).any(is_unusable)
    };
    let (history, mut lost_backup_ids) = (History::new(view), BTreeSet::new());
    for runs in history.by_key.values() {
        let saved_runs =
            runs.iter().copied().filter(|it| it.is_backup() && it.target() == target && !it.snapshot_id.is_empty());
        // Stop at the newest intact backup, because the retention policy may have removed older ones.
        lost_backup_ids.extend(
            saved_runs
                .take_while(is_backup_affected)
                .filter(|backup_run| is_tracked(view, backup_run))
                .map(|backup_run| &backup_run.id),
        );
    }
    let still_lost = saved_backups(view, target).filter(|backup_run| is_lost(backup_run)).filter(is_backup_affected);
    lost_backup_ids.extend(still_lost.map(|backup_run| &backup_run.id));
    let is_newly_lost_backup =
        |backup_run: &&VolumeOperation| lost_backup_ids.contains(&backup_run.id) && !is_lost(backup_run);
    if let Some(backup_run) =
        saved_backups(view, target).filter(is_newly_lost_backup).max_by_key(|backup_run| backup_run.ended_ns)
    {
        report.problems.push(format!("the backup with snapshot {:.8} is damaged or missing", backup_run.snapshot_id));
    }
    details.lost_backups = lost_backup_ids.into_iter().cloned().collect();
    let omitted_count = report.problems.len().saturating_sub(PROBLEMS_MAX);
    report.problems = report.problems.iter().take(PROBLEMS_MAX).map(|it| ellipsis(it, PROBLEM_CHARS_MAX)).collect();
    report.problems.extend((omitted_count > 0).then(|| format!("{omitted_count} more problems are not shown")));
    report.damaged_snapshots = damaged_ids.into_iter().collect();
    report.damaged_snapshots.sort_by_key(|id| std::cmp::Reverse(listed_snapshots.get(id).copied()));
    report.damaged_snapshots.truncate(DAMAGED_SNAPSHOTS_MAX);
    details.check = Some(report);
}

/// Whether the backup status shown to users relies on `backup_run` for any of the data that it saved.
fn is_tracked(view: &View, backup_run: &VolumeOperation) -> bool {
    super::history::subjects(view, backup_run)
        .into_iter()
        .any(|backed_up_data| super::health::is_reported(view, backed_up_data, backup_run))
}

/// The groups of store actions that mark the backups that a check has found lost, or intact again.
pub(super) fn apply_findings(view: &View, check_operation: &VolumeOperation) -> Vec<Vec<StoreAction>> {
    let Some(details) = view.record::<OperationDetails>(&check_operation.id) else { return Vec::new() };
    let action_for = |backup: &VolumeOperation| match (is_lost(backup), details.lost_backups.contains(&backup.id)) {
        (false, true) => Some(mark_lost(backup, &format!("is damaged or missing in {}", check_operation.target()))),
        (true, false) => Some(update(VolumeOperation {
            phase: VolumePhase::Complete.into(),
            error: String::new(),
            ..backup.clone()
        })),
        _ => None,
    };
    saved_backups(view, check_operation.target()).filter_map(action_for).map(|action| vec![action]).collect()
}

/// The error message for a repository check that has found a problem.
pub(super) fn summarize_findings(view: &View, check_operation: &VolumeOperation) -> Option<String> {
    let report = view.record::<OperationDetails>(&check_operation.id)?.check.as_ref()?;
    let first_problem = report.problems.first();
    if report.damaged_snapshots.is_empty() {
        return first_problem.cloned();
    }
    Some(format!(
        "{}: `skep backup ls {}` marks the damaged snapshots; make a new backup, and remove those that stay damaged with `skep backup rm`",
        first_problem.map_or("the repository is damaged", String::as_str),
        check_operation.target()
    ))
}

/// Returns the store actions needed after a backup target's URL has changed, since earlier backups may not exist at the new URL. They
/// schedule a repository check.
pub(crate) fn doubt_saved_backups(
    view: &View,
    backup_target: &str,
    check_operation_id: String,
    now_ns: i64,
) -> Vec<StoreAction> {
    let has_started_backups = view
        .operations()
        .any(|backup_run| backup_run.is_backup() && backup_run.target() == backup_target && backup_run.started_ns != 0);
    let check_operation = VolumeOperation {
        id: check_operation_id,
        due_ns: now_ns,
        ..repository_operation(OperationPurpose::Check, backup_target, "")
    };
    Vec::from_iter(has_started_backups.then(|| create(check_operation)))
}
