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
    // With the next runs of its schedules.
    let mut reported: BTreeMap<(&str, Subject<'_>), Vec<&VolumeOperation>> = BTreeMap::new();
    for ((purpose, target, subject), runs) in &history.by_key {
        let has_health = matches!(purpose, Backup | SwarmBackup | Check | Prune | Verify);
        if has_health && runs.first().is_some_and(|run| is_reported(view, *subject, run)) {
            reported.entry((target, *subject)).or_default();
        }
    }
    for next in next_runs(view).filter(|next| next.is_backup() || next.purpose() == Verify) {
        for subject in subjects(view, next).into_iter().filter(|subject| is_reported(view, *subject, next)) {
            reported.entry((next.target(), subject)).or_default().push(next);
        }
    }
    reported.retain(|(name, _), _| view.backup_targets().iter().any(|target| target.name == *name));
    let describe = |((target, subject), next)| Backups { history: &history, target, subject, next }.health(now_ns);
    let mut health: Vec<BackupHealth> = reported.into_iter().map(describe).collect();
    add_policies_without_data(view, &mut health);
    if backup_role(view).is_undecided {
        for entry in &mut health {
            (entry.problem, entry.operation_id) = (format!("backup failed: {UNDECIDED}"), String::new());
        }
    }
    health
}

/// Of data that no copy has, only a user's backup of a volume that no task has used is reported.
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

/// The backups of one subject in one target.
struct Backups<'a> {
    history: &'a History<'a>,
    target: &'a str,
    subject: Subject<'a>,
    next: Vec<&'a VolumeOperation>,
}

impl<'a> Backups<'a> {
    fn health(&self, now_ns: i64) -> BackupHealth {
        let key = (if self.subject == Subject::Swarm { SwarmBackup } else { Backup }, self.target, self.subject);
        let (latest, good) = (self.history.runs(key).next(), self.history.last_good(key));
        let unretried = || self.next.iter().find_map(|next| self.history.failures_before(next).first().copied());
        let failure = latest
            .filter(has_failed)
            .or_else(unretried)
            .or_else(|| self.failed_verification(good))
            .or_else(|| self.failed_maintenance());
        let problem = failure.map(|run| (format!("{} failed: {}", run.kind_name(), run.error), run.id.clone()));
        let overdue = || self.next.iter().find_map(|next| Some((overdue_reason(next, now_ns)?, next.id.clone())));
        let (problem, operation_id) = problem.or_else(overdue).unwrap_or_default();
        BackupHealth {
            target: self.target.to_owned(),
            last_good_ns: good.filter(|run| !is_inherited(self.history.view, run)).map_or(0, |run| run.started_ns),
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

    /// Without a schedule that repeats it, a failed verification counts until one passes or there is a newer backup.
    fn failed_verification(&self, good: Option<&VolumeOperation>) -> Option<&'a VolumeOperation> {
        let latest = self.history.runs((Verify, self.target, self.subject)).find(|run| !run.is_cancelled);
        latest.filter(has_failed).filter(|run| good.is_none_or(|good| good.ended_ns <= run.ended_ns))
    }

    /// A check that has a report has marked the backups that are affected. Any other failure casts doubt on all of them.
    fn failed_maintenance(&self) -> Option<&'a VolumeOperation> {
        let failure = |purpose| {
            self.history.runs((purpose, self.target, Subject::Swarm)).find(|run| !run.is_cancelled).filter(has_failed)
        };
        let applies = |check: &&VolumeOperation| {
            self.subject == Subject::Swarm
                || last_report(self.history.view, self.target).is_none_or(|(last, _)| last.id != check.id)
        };
        failure(Check).filter(applies).or_else(|| failure(Prune))
    }
}

/// Whether the original of this restored swarm made the backup. It may have removed it, or found it damaged, after its state was saved.
fn is_inherited(view: &View, backup: &VolumeOperation) -> bool {
    let ancestors = backup_role(view).writer.unwrap_or_default().ancestors;
    let saved = view.record::<OperationDetails>(&backup.id).and_then(|details| details.saved.first());
    saved.is_some_and(|entry| ancestors.iter().any(|id| id == Snapshot::parse(entry).writer()))
}

fn has_failed(run: &&VolumeOperation) -> bool {
    run.phase() == VolumePhase::Failed
}

fn overdue_reason(next: &VolumeOperation, now_ns: i64) -> Option<String> {
    let has_lost_its_turn =
        || !next.is_running() && next.due_ns < now_ns && timetable(next).0.next_run_after(next.due_ns) < now_ns;
    if !next.is_backup() || now_ns.saturating_sub(next.due_ns) < OVERDUE_NS && !has_lost_its_turn() {
        return None;
    }
    let cause = if next.error.is_empty() { "see `skep volume ps`" } else { &next.error };
    let is_in_time = next.is_running() && now_ns < timetable(next).0.next_run_after(next.started_ns);
    (!is_in_time).then(|| format!("backup is overdue: {cause}"))
}
