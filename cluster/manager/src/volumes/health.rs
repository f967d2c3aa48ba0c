//! Computes the backup status of each volume in each backup target, as shown by `volume ls`, the dashboard and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::OperationPurpose::{Backup, Check, Prune, SwarmBackup, Verify};
use skep_cluster_api::{BackupHealth, OperationDetails, VolumeCopy, VolumeOperation, VolumePhase};
use skep_cluster_model::catalog::Snapshot;
use skep_cluster_store::View;
use skep_common::duration::SECOND_NS;

use super::checks::{is_lost, last_report};
use super::history::{History, Subject, data_id_of_run, next_runs, subjects};
use super::role::{UNDECIDED, backup_role};
use super::schedule::timetable;

/// How long a scheduled backup may wait for other operations, unless its next run is due sooner.
const OVERDUE_NS: i64 = 3600 * SECOND_NS;
/// A backup that still runs at the time of the next one is overdue, once it has taken this long.
const RUN_MIN_NS: i64 = 120 * SECOND_NS;

pub fn backup_health(view: &View, now_ns: i64) -> Vec<BackupHealth> {
    let operation_history = History::new(view);
    // Collects one entry for each backup target and backed-up item (a volume or the swarm state) in the health report. The value lists the
    // upcoming scheduled operations.
    let mut runs_to_report: BTreeMap<(&str, Subject<'_>), Vec<&VolumeOperation>> = BTreeMap::new();
    for ((purpose, target, backed_up_item), runs) in &operation_history.by_key {
        let affects_backup_health = matches!(purpose, Backup | SwarmBackup | Check | Prune | Verify);
        if affects_backup_health
            && runs.first().is_some_and(|volume_operation| is_reported(view, *backed_up_item, volume_operation))
        {
            runs_to_report.entry((target, *backed_up_item)).or_default();
        }
    }
    for upcoming_run in
        next_runs(view).filter(|upcoming_run| upcoming_run.is_backup() || upcoming_run.purpose() == Verify)
    {
        for backed_up_item in subjects(view, upcoming_run)
            .into_iter()
            .filter(|backed_up_item| is_reported(view, *backed_up_item, upcoming_run))
        {
            runs_to_report.entry((upcoming_run.target(), backed_up_item)).or_default().push(upcoming_run);
        }
    }
    runs_to_report.retain(|(name, _), _| view.backup_targets().iter().any(|target| target.name == *name));
    let to_health = |((target, backed_up_item), upcoming_run)| {
        Backups { history: &operation_history, target, subject: backed_up_item, next: upcoming_run }.health(now_ns)
    };
    let mut health_entries: Vec<BackupHealth> = runs_to_report.into_iter().map(to_health).collect();
    add_policies_without_data(view, &mut health_entries);
    if backup_role(view).is_undecided {
        for entry in &mut health_entries {
            (entry.problem, entry.operation_id) = (format!("backup failed: {UNDECIDED}"), String::new());
        }
    }
    health_entries
}

/// Whether a scheduled run has failed for the first time, and its retry has neither ended nor become overdue.
pub(crate) fn awaits_first_retry(view: &View, run: &VolumeOperation, now_ns: i64) -> bool {
    let history = History::new(view);
    let mut timely_runs = next_runs(view).filter(|next_run| overdue_reason(next_run, now_ns).is_none());
    !is_lost(run)
        && timely_runs.any(|next_run| matches!(history.failures_before(next_run)[..], [only] if only.id == run.id))
}

/// Returns whether the backup health report includes `subject`. Volume data without a `VolumeCopy` record is included only if it was backed
/// up manually and no task has used the volume.
pub(super) fn is_reported(view: &View, subject: Subject<'_>, operation: &VolumeOperation) -> bool {
    let Subject::Untracked { volume: volume_name, node } = subject else { return true };
    operation.service.is_empty() && view.volume_copy(volume_name, node).is_none()
}

/// Adds health entries for the backup policies of services that have not started a task yet.
fn add_policies_without_data(view: &View, health_entries: &mut Vec<BackupHealth>) {
    let slots = view.volume_copies().values().flat_map(|copy| copy.parsed_slots());
    let services_with_data: BTreeSet<&str> = slots.map(|(name, _)| name).collect();
    for service in view.services().values().filter(|it| !it.pending_delete && !it.spec.backups.is_empty()) {
        if !services_with_data.contains(service.name()) {
            health_entries.extend(service.spec.backups.iter().map(|policy| BackupHealth {
                target: policy.target.clone(),
                volume: policy.volume.clone(),
                is_scheduled: true,
                ..BackupHealth::default()
            }));
        }
    }
}

/// The backups of one volume's data, or of the swarm's state, in one backup target.
struct Backups<'a> {
    history: &'a History<'a>,
    target: &'a str,
    subject: Subject<'a>,
    next: Vec<&'a VolumeOperation>,
}

impl<'a> Backups<'a> {
    fn health(&self, now_ns: i64) -> BackupHealth {
        let key = (if self.subject == Subject::Swarm { SwarmBackup } else { Backup }, self.target, self.subject);
        let (latest_run, last_successful) = (self.history.runs(key).next(), self.history.last_good(key));
        let unretried_failure =
            || self.next.iter().find_map(|next_run| self.history.failures_before(next_run).first().copied());
        let failure = latest_run
            .filter(has_failed)
            .or_else(unretried_failure)
            .or_else(|| self.failed_verification(last_successful))
            .or_else(|| self.failed_maintenance());
        let problem = failure.map(|run| (format!("{} failed: {}", run.kind_name(), run.error), run.id.clone()));
        let overdue_problem =
            || self.next.iter().find_map(|next_run| Some((overdue_reason(next_run, now_ns)?, next_run.id.clone())));
        let (problem, operation_id) = problem.or_else(overdue_problem).unwrap_or_default();
        BackupHealth {
            target: self.target.to_owned(),
            last_good_ns: last_successful
                .filter(|run| !is_inherited(self.history.view, run))
                .map_or(0, |run| run.started_ns),
            is_scheduled: self.next.iter().any(|next_run| next_run.is_backup()),
            problem,
            operation_id,
            ..self.describe_subject(latest_run).unwrap_or_default()
        }
    }

    fn describe_subject(&self, latest_run: Option<&VolumeOperation>) -> Option<BackupHealth> {
        let view = self.history.view;
        let (volume, node, data_id, series) = match self.subject {
            Subject::Swarm => return None,
            Subject::Copy(volume_copy_id) => {
                let volume_copy = view.volume_copies().get(volume_copy_id)?;
                (
                    &*volume_copy.name,
                    &*volume_copy.node_id,
                    view.data_identity(volume_copy).map(|data| &*data.id),
                    volume_copy.series(),
                )
            }
            Subject::Untracked { volume, node } => {
                (volume, node, data_id_of_run(view, latest_run?, volume), latest_run?.series.clone())
            }
        };
        Some(BackupHealth {
            volume: volume.to_owned(),
            copy_id: VolumeCopy::id_of(volume, node),
            data_id: data_id.unwrap_or_default().to_owned(),
            series,
            ..BackupHealth::default()
        })
    }

    /// Returns the most recent backup verification if it failed and no successful backup has been made since. A failure of an unscheduled
    /// verification is therefore reported until a later verification passes or a newer backup exists.
    fn failed_verification(&self, last_good_backup: Option<&VolumeOperation>) -> Option<&'a VolumeOperation> {
        let latest_verification = self.history.runs((Verify, self.target, self.subject)).find(|run| !run.is_cancelled);
        latest_verification
            .filter(has_failed)
            .filter(|run| last_good_backup.is_none_or(|last_good_backup| last_good_backup.ended_ns <= run.ended_ns))
    }

    /// Returns the latest failed repository check or prune that is relevant to this volume's or swarm's backups. A check that produced a
    /// report has already marked the individual damaged backups. Any other failure may affect every backup in the repository.
    fn failed_maintenance(&self) -> Option<&'a VolumeOperation> {
        let last_failure = |operation_type| {
            self.history
                .runs((operation_type, self.target, Subject::Swarm))
                .find(|run| !run.is_cancelled)
                .filter(has_failed)
        };
        let applies_to_subject = |repository_check: &&VolumeOperation| {
            self.subject == Subject::Swarm
                || last_report(self.history.view, self.target)
                    .is_none_or(|(last_check, _)| last_check.id != repository_check.id)
        };
        last_failure(Check).filter(applies_to_subject).or_else(|| last_failure(Prune))
    }
}

/// Whether the backup was made by the swarm that this one was restored from. That swarm may have removed the backup, or found it damaged,
/// after its state was saved.
fn is_inherited(view: &View, backup: &VolumeOperation) -> bool {
    let writer_ancestors = backup_role(view).writer.unwrap_or_default().ancestors;
    let saved_snapshot = view.record::<OperationDetails>(&backup.id).and_then(|details| details.saved.first());
    saved_snapshot.is_some_and(|entry| writer_ancestors.iter().any(|id| id == Snapshot::parse(entry).writer()))
}

fn has_failed(operation: &&VolumeOperation) -> bool {
    operation.phase() == VolumePhase::Failed
}

fn overdue_reason(next_run: &VolumeOperation, now_ns: i64) -> Option<String> {
    if !next_run.is_backup() || now_ns <= next_run.due_ns {
        return None;
    }
    let next_time_after = |time_ns| timetable(next_run).0.next_run_after(time_ns);
    let is_overdue = match next_run.is_running() {
        true => now_ns >= next_time_after(next_run.started_ns).max(next_run.started_ns.saturating_add(RUN_MIN_NS)),
        false => now_ns.saturating_sub(next_run.due_ns) >= OVERDUE_NS || next_time_after(next_run.due_ns) < now_ns,
    };
    let cause = if next_run.error.is_empty() { "see `skep volume ps`" } else { &next_run.error };
    is_overdue.then(|| format!("backup is overdue: {cause}"))
}
