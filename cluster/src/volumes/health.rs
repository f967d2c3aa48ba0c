//! The state of each data's backups in each target, for `volume ls`, the dashboard and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::duration::SECOND_NS;

use super::checks::last_report;
use super::history::{History, Subject, data_id_of_run, next_runs, subjects};
use super::role::{UNDECIDED, backup_role};
use super::schedule::timetable;
use crate::api::OperationPurpose::{Backup, Check, Prune, SwarmBackup, Verify};
use crate::api::{BackupHealth, OperationDetails, VolumeCopy, VolumeOperation, VolumePhase};
use crate::catalog::Snapshot;
use crate::store::View;

/// How long a scheduled backup may wait for other operations, unless its next run is due sooner.
const OVERDUE_NS: i64 = 3600 * SECOND_NS;

pub(crate) fn backup_health(view: &View, now_ns: i64) -> Vec<BackupHealth> {
    let history = History::new(view);
    // Each reported target and subject, with the next runs of its schedules.
    let mut reported: BTreeMap<(&str, Subject<'_>), Vec<&VolumeOperation>> = BTreeMap::new();
    for ((purpose, target, subject), runs) in &history.by_key {
        let has_health = matches!(purpose, Backup | SwarmBackup | Check | Prune | Verify);
        if has_health && runs.first().is_some_and(|run| is_reported(view, *subject, run)) {
            reported.entry((target, *subject)).or_default();
        }
    }
    for upcoming in next_runs(view).filter(|upcoming| upcoming.is_backup() || upcoming.purpose() == Verify) {
        for subject in subjects(view, upcoming).into_iter().filter(|subject| is_reported(view, *subject, upcoming)) {
            reported.entry((upcoming.target(), subject)).or_default().push(upcoming);
        }
    }
    reported.retain(|(name, _), _| view.backup_targets().iter().any(|target| target.name == *name));
    let describe =
        |((target, subject), upcoming)| Backups { history: &history, target, subject, next: upcoming }.health(now_ns);
    let mut health: Vec<BackupHealth> = reported.into_iter().map(describe).collect();
    add_policies_without_data(view, &mut health);
    if backup_role(view).is_undecided {
        for entry in &mut health {
            (entry.problem, entry.operation_id) = (format!("backup failed: {UNDECIDED}"), String::new());
        }
    }
    health
}

/// Whether the backup health of `subject` is reported. For data that no copy has, it is reported only for a manual backup of a volume that
/// no task has used.
pub(super) fn is_reported(view: &View, subject: Subject<'_>, run: &VolumeOperation) -> bool {
    let Subject::Untracked { volume, node } = subject else { return true };
    run.service.is_empty() && view.volume_copy(volume, node).is_none()
}

/// Adds the policies of services that have not started a task yet.
fn add_policies_without_data(view: &View, health: &mut Vec<BackupHealth>) {
    let slots = view.volume_copies().values().flat_map(|copy| copy.parsed_slots());
    let with_data: BTreeSet<&str> = slots.map(|(name, _)| name).collect();
    for service in view.services().values().filter(|it| !it.pending_delete && !it.spec.backups.is_empty()) {
        if !with_data.contains(service.name()) {
            health.extend(service.spec.backups.iter().map(|policy| BackupHealth {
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
        let (latest, last_successful) = (self.history.runs(key).next(), self.history.last_good(key));
        let unretried_failure =
            || self.next.iter().find_map(|next| self.history.failures_before(next).first().copied());
        let failure = latest
            .filter(has_failed)
            .or_else(unretried_failure)
            .or_else(|| self.failed_verification(last_successful))
            .or_else(|| self.failed_maintenance());
        let problem = failure.map(|run| (format!("{} failed: {}", run.kind_name(), run.error), run.id.clone()));
        let overdue_problem =
            || self.next.iter().find_map(|next| Some((overdue_reason(next, now_ns)?, next.id.clone())));
        let (problem, operation_id) = problem.or_else(overdue_problem).unwrap_or_default();
        BackupHealth {
            target: self.target.to_owned(),
            last_good_ns: last_successful
                .filter(|run| !is_inherited(self.history.view, run))
                .map_or(0, |run| run.started_ns),
            is_scheduled: self.next.iter().any(|next| next.is_backup()),
            problem,
            operation_id,
            ..self.describe_subject(latest).unwrap_or_default()
        }
    }

    fn describe_subject(&self, latest: Option<&VolumeOperation>) -> Option<BackupHealth> {
        let view = self.history.view;
        let (volume, node, data_id, series) = match self.subject {
            Subject::Swarm => return None,
            Subject::Copy(id) => {
                let copy = view.volume_copies().get(id)?;
                (&*copy.name, &*copy.node_id, view.data_identity(copy).map(|data| &*data.id), copy.series())
            }
            Subject::Untracked { volume, node } => {
                (volume, node, data_id_of_run(view, latest?, volume), latest?.series.clone())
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

    /// The latest verification of these backups, if it failed. Without a schedule that repeats it, the failure counts until a verification
    /// passes or there is a newer backup.
    fn failed_verification(&self, last_good_backup: Option<&VolumeOperation>) -> Option<&'a VolumeOperation> {
        let latest = self.history.runs((Verify, self.target, self.subject)).find(|run| !run.is_cancelled);
        latest
            .filter(has_failed)
            .filter(|run| last_good_backup.is_none_or(|last_good_backup| last_good_backup.ended_ns <= run.ended_ns))
    }

    /// A failed check or prune that affects these backups. A check that produced a report has already marked the affected backups, but any
    /// other failure may affect all of them.
    fn failed_maintenance(&self) -> Option<&'a VolumeOperation> {
        let last_failure = |purpose| {
            self.history.runs((purpose, self.target, Subject::Swarm)).find(|run| !run.is_cancelled).filter(has_failed)
        };
        let applies = |check: &&VolumeOperation| {
            self.subject == Subject::Swarm
                || last_report(self.history.view, self.target).is_none_or(|(last, _)| last.id != check.id)
        };
        last_failure(Check).filter(applies).or_else(|| last_failure(Prune))
    }
}

/// Whether the backup was made by the swarm that this one was restored from. That swarm may have removed the backup, or found it damaged,
/// after its state was saved.
fn is_inherited(view: &View, backup: &VolumeOperation) -> bool {
    let ancestors = backup_role(view).writer.unwrap_or_default().ancestors;
    let saved = view.record::<OperationDetails>(&backup.id).and_then(|details| details.saved.first());
    saved.is_some_and(|entry| ancestors.iter().any(|id| id == Snapshot::parse(entry).writer()))
}

fn has_failed(run: &&VolumeOperation) -> bool {
    run.phase() == VolumePhase::Failed
}

fn overdue_reason(next_run: &VolumeOperation, now_ns: i64) -> Option<String> {
    let has_lost_its_turn = || {
        !next_run.is_running()
            && next_run.due_ns < now_ns
            && timetable(next_run).0.next_run_after(next_run.due_ns) < now_ns
    };
    if !next_run.is_backup() || now_ns.saturating_sub(next_run.due_ns) < OVERDUE_NS && !has_lost_its_turn() {
        return None;
    }
    let cause = if next_run.error.is_empty() { "see `skep volume ps`" } else { &next_run.error };
    let is_in_time = next_run.is_running() && now_ns < timetable(next_run).0.next_run_after(next_run.started_ns);
    (!is_in_time).then(|| format!("backup is overdue: {cause}"))
}
