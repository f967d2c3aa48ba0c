//! What a check of a repository means for the backups in it.
//!
//! A backup whose snapshot is damaged or gone is *lost*: its operation turns from complete to failed. So it no longer counts as the last
//! good one, and its schedule repeats it.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::human::ellipsis;

use super::history::History;
use crate::api::{
    BackupPolicy, CheckReport, OperationDetails, OperationPurpose, StoreAction, VolumeOperation, VolumePhase,
    VolumeStepResult,
};
use crate::store::{RECORDS_SINCE, TRANSACTION_ACTIONS_MAX, View, create, schema_level, update};

/// The maximum number of problems in a check's report, which has to fit into one transaction.
const PROBLEMS_MAX: usize = 50;
const PROBLEM_CHARS_MAX: usize = 500;
const DAMAGED_SNAPSHOTS_MAX: usize = 10_000;
/// Every error about a damaged repository recommends this command.
const CHECK_ADVICE: &str = "`skep backup check";

/// Builds an operation that checks or prunes a backup target's repository. It has no ID or time yet.
pub(crate) fn repository_operation(purpose: OperationPurpose, target: &str, schedule: &str) -> VolumeOperation {
    let policy = BackupPolicy { target: target.to_owned(), schedule: schedule.to_owned(), ..BackupPolicy::default() };
    VolumeOperation { backup: Some(policy), ..VolumeOperation::with_purpose(purpose) }
}

/// The backups that have saved a snapshot in a target, including lost ones.
pub(super) fn saved_backups<'a>(view: &'a View, target: &str) -> impl Iterator<Item = &'a VolumeOperation> {
    view.operations()
        .filter(move |it| it.is_backup() && it.has_ended() && it.target() == target && !it.snapshot_id.is_empty())
}

pub(super) fn is_lost(run: &VolumeOperation) -> bool {
    run.is_backup() && run.phase() == VolumePhase::Failed && !run.snapshot_id.is_empty()
}

fn mark_lost(backup: &VolumeOperation, cause: &str) -> StoreAction {
    let error = format!("snapshot {:.8} {cause}: make a new backup", backup.snapshot_id);
    update(VolumeOperation { phase: VolumePhase::Failed.into(), error, is_cancelled: false, ..backup.clone() })
}

/// The latest check of a target that has produced a report.
pub(super) fn last_report<'a>(view: &'a View, target: &str) -> Option<(&'a VolumeOperation, &'a CheckReport)> {
    let checks = view.operations().filter(|it| it.purpose() == OperationPurpose::Check && it.target() == target);
    let reports = checks.filter_map(|check| Some((check, view.record::<OperationDetails>(&check.id)?.check.as_ref()?)));
    reports.max_by_key(|(check, _)| (!check.has_ended(), check.ended_ns))
}

pub(crate) fn damaged_snapshots<'a>(view: &'a View, target: &str) -> &'a [String] {
    last_report(view, target).map_or(&[], |(_, report)| &report.damaged_snapshots)
}

/// When a restore or a verification found damage in a backup target. `None` if there was none, or if the repository has been checked since.
pub(super) fn time_of_unchecked_damage(view: &View, target: &str) -> Option<i64> {
    let ended_operations = |purpose| {
        view.operations().filter(move |it| it.purpose() == purpose && it.has_ended() && it.target() == target)
    };
    let readers = ended_operations(OperationPurpose::Restore).chain(ended_operations(OperationPurpose::Verify));
    let damage_ns = readers.filter(|run| run.error.contains(CHECK_ADVICE)).map(|run| run.ended_ns).max()?;
    let mut check_times_ns = ended_operations(OperationPurpose::Check)
        .map(|it| if it.started_ns == 0 { it.ended_ns } else { it.started_ns });
    check_times_ns.all(|time_ns| time_ns < damage_ns).then_some(damage_ns)
}

/// Adds the results of a repository check to the operation's details. No backup runs during a check, so the listing has every snapshot that
/// should exist.
pub(super) fn record_findings(view: &View, target: &str, result: &VolumeStepResult, details: &mut OperationDetails) {
    let mut report = result.check.clone().unwrap_or_default();
    let damaged = BTreeSet::from_iter(std::mem::take(&mut report.damaged_snapshots));
    let listed_snapshots: BTreeMap<&String, usize> = result.entries.iter().map(|entry| &entry.id).zip(0..).collect();
    let is_unusable = |id: &String| damaged.contains(id) || !listed_snapshots.contains_key(id);
    let is_affected = |backup: &&VolumeOperation| {
        let saved_snapshots =
            view.record::<OperationDetails>(&backup.id).into_iter().flat_map(|details| &details.saved);
        saved_snapshots.map(|entry| &entry.id).chain([&backup.snapshot_id]).any(is_unusable)
    };
    let (history, mut lost) = (History::new(view), BTreeSet::new());
    for runs in history.by_key.values() {
        let saved =
            runs.iter().copied().filter(|it| it.is_backup() && it.target() == target && !it.snapshot_id.is_empty());
        // Stop at the newest intact backup, because the retention policy may have removed older ones.
        lost.extend(saved.take_while(is_affected).filter(|run| is_tracked(view, run)).map(|run| &run.id));
    }
    let still_lost = saved_backups(view, target).filter(|run| is_lost(run)).filter(is_affected);
    lost.extend(still_lost.map(|run| &run.id));
    let is_newly_lost = |run: &&VolumeOperation| lost.contains(&run.id) && !is_lost(run);
    if let Some(run) = saved_backups(view, target).filter(is_newly_lost).max_by_key(|run| run.ended_ns) {
        report.problems.push(format!("the backup with snapshot {:.8} is damaged or missing", run.snapshot_id));
    }
    details.lost_backups = lost.into_iter().cloned().collect();
    let omitted = report.problems.len().saturating_sub(PROBLEMS_MAX);
    report.problems = report.problems.iter().take(PROBLEMS_MAX).map(|it| ellipsis(it, PROBLEM_CHARS_MAX)).collect();
    report.problems.extend((omitted > 0).then(|| format!("{omitted} more problems are not shown")));
    report.damaged_snapshots = damaged.into_iter().collect();
    report.damaged_snapshots.sort_by_key(|id| std::cmp::Reverse(listed_snapshots.get(id).copied()));
    report.damaged_snapshots.truncate(DAMAGED_SNAPSHOTS_MAX);
    details.check = Some(report);
}

/// Whether any data is shown as backed up because of this backup run.
fn is_tracked(view: &View, run: &VolumeOperation) -> bool {
    super::history::subjects(view, run).into_iter().any(|subject| super::health::is_reported(view, subject, run))
}

/// The groups of store actions that mark the backups that a check has found lost, or intact again.
pub(super) fn apply_findings(view: &View, check: &VolumeOperation) -> Vec<Vec<StoreAction>> {
    let Some(details) = view.record::<OperationDetails>(&check.id) else { return Vec::new() };
    let action_for = |backup: &VolumeOperation| match (is_lost(backup), details.lost_backups.contains(&backup.id)) {
        (false, true) => Some(mark_lost(backup, &format!("is damaged or missing in {}", check.target()))),
        (true, false) => Some(update(VolumeOperation {
            phase: VolumePhase::Complete.into(),
            error: String::new(),
            ..backup.clone()
        })),
        _ => None,
    };
    saved_backups(view, check.target()).filter_map(action_for).map(|action| vec![action]).collect()
}

/// The error message for a repository check that has found a problem.
pub(super) fn summarize_findings(view: &View, check: &VolumeOperation) -> Option<String> {
    let report = view.record::<OperationDetails>(&check.id)?.check.as_ref()?;
    let first_problem = report.problems.first();
    if report.damaged_snapshots.is_empty() {
        return first_problem.cloned();
    }
    Some(format!(
        "{}: `skep backup ls {}` marks the damaged snapshots; make a new backup, and remove those that stay damaged with `skep backup rm`",
        first_problem.map_or("the repository is damaged", String::as_str),
        check.target()
    ))
}

/// The store actions for a target whose URL has changed. Its backups may not exist at the new URL.
pub(crate) fn doubt_saved_backups(view: &View, target: &str, id: String, now_ns: i64) -> Vec<StoreAction> {
    if schema_level(view) < RECORDS_SINCE {
        let saved = saved_backups(view, target).filter(|run| !is_lost(run)).take(TRANSACTION_ACTIONS_MAX - 1);
        return saved.map(|run| mark_lost(run, &format!("was saved before the URL of {target} changed"))).collect();
    }
    let is_used = view.operations().any(|run| run.is_backup() && run.target() == target && run.started_ns != 0);
    let check = VolumeOperation { id, due_ns: now_ns, ..repository_operation(OperationPurpose::Check, target, "") };
    Vec::from_iter(is_used.then(|| create(check)))
}
