//! Scheduled backups, verifications, checks and prunes. The next run of each is a stored operation, so a new leader neither skips nor
//! repeats it.

use std::collections::BTreeSet;

use itertools::Itertools;
use skep_common::duration::SECOND_NS;

use super::checks::{is_lost, repository_operation, saved_backups, time_of_unchecked_damage};
use super::history::{History, next_runs, remove_operation};
use super::labels::EXCLUDE;
use super::requests::find_obstacle;
use super::role::maintains_repositories;
use super::sets::{backup_set, for_set, merged_policies, policies_of_copy, retention};
use super::verify::scheduled_verifications;
use crate::api::OperationPurpose::{Backup, Check, Prune, SwarmBackup};
use crate::api::{BackupPolicy, BackupTarget, VolumeCopy, VolumeOperation};
use crate::model::calendar::timetable::{RETRY_DELAYS, Timetable, retry_time};
use crate::model::{Schedule, Service};
use crate::reconciler::{Decision, IdSource};
use crate::store::{RECORDS_SINCE, View, create, schema_level, update};

const HOUR_NS: i64 = 3600 * SECOND_NS;
/// The schedule of backup repository checks and prunes. Users cannot choose it.
const DAILY: &str = "@every 24h";
/// The timeout of a scheduled backup. It is long because a first backup of a large volume over a slow link takes long, and a backup policy
/// has no timeout setting.
const TIMEOUT_NS: i64 = 48 * HOUR_NS;
/// Leaders whose clocks differ by less than this accept each other's stored due times. It is short, because an extra backup does no harm.
const CLOCK_TOLERANCE_NS: i64 = 60 * SECOND_NS;

/// The next run of each schedule, without an ID or a time.
fn desired_runs(view: &View, services: &[&Service]) -> Vec<VolumeOperation> {
    let mut desired = view.backup_targets().iter().flat_map(|target| runs_of_target(view, target)).collect_vec();
    if services.iter().all(|service| service.spec.backups.is_empty()) {
        return desired;
    }
    let mut covered = BTreeSet::new();
    for copy in view.volume_copies().values() {
        if !covered.contains(&copy.id) && !policies_of_copy(view, copy).is_empty() {
            let set = backup_set(view, copy);
            covered.extend(set.iter().map(|member| &member.id));
            desired.extend(backups_of_set(view, &set, &copy.series()));
            desired.extend(scheduled_verifications(view, &set));
        }
    }
    desired
}

fn backups_of_set(view: &View, set: &[&VolumeCopy], series: &str) -> Vec<VolumeOperation> {
    let mut base = for_set(set, VolumeOperation::with_purpose(Backup));
    let without_policy =
        set.iter().filter(|copy| policies_of_copy(view, copy).is_empty()).map(|copy| &copy.name).join(", ");
    if !without_policy.is_empty() {
        base.note =
            format!("includes {without_policy} of the same task, which the service label {EXCLUDE} can leave out");
    }
    let backup = |(service, policy): (&Service, BackupPolicy)| VolumeOperation {
        backup: Some(policy),
        service: service.name().to_owned(),
        series: series.to_owned(),
        timeout_ns: TIMEOUT_NS,
        ..base.clone()
    };
    merged_policies(view, set).into_iter().map(backup).collect()
}

fn runs_of_target(view: &View, target: &BackupTarget) -> Vec<VolumeOperation> {
    let name = &target.name;
    let policy = target.swarm_snapshots.clone().filter(|policy| !policy.schedule.is_empty());
    let mut runs = Vec::from_iter(policy.map(|policy| VolumeOperation {
        backup: Some(BackupPolicy { target: name.clone(), ..policy }),
        timeout_ns: TIMEOUT_NS,
        ..VolumeOperation::with_purpose(SwarmBackup)
    }));
    // Once repository checks or prunes have started, keep scheduling them, because snapshots outlive the operations that saved them.
    let has_started = |purpose| view.operations().any(|run| run.purpose() == purpose && run.target() == name);
    let is_in_use = schema_level(view) >= RECORDS_SINCE && saved_backups(view, name).next().is_some();
    let has_garbage = saved_backups(view, name).any(|run| run.backup.as_ref().and_then(retention).is_some());
    for (purpose, is_needed) in [(Check, is_in_use), (Prune, has_garbage)] {
        if (is_needed || has_started(purpose)) && maintains_repositories(view) {
            runs.push(repository_operation(purpose, name, DAILY));
        }
    }
    runs
}

/// Creates, changes and removes waiting operations so that each schedule has exactly one next run.
pub(super) fn reconcile_schedules(
    history: &History<'_>,
    services: &[&Service],
    now_ns: i64,
    ids: IdSource<'_>,
    decision: &mut Decision,
) {
    let mut missing_runs = desired_runs(history.view, services);
    let mut unmatched_runs = next_runs(history.view).collect_vec();
    // A run keeps its time if its volumes have moved, or if its policy has changed in anything but the schedule.
    let matchers: [fn(&VolumeOperation, &VolumeOperation) -> bool; 3] = [
        |a, b| a.source == b.source && a.service == b.service && a.backup == b.backup,
        |a, b| a.source == b.source,
        |a, b| a.service == b.service && a.series == b.series,
    ];
    for matches in matchers {
        unmatched_runs.retain(|stored| {
            let match_index =
                missing_runs.iter().position(|desired| matches(stored, desired) && has_same_schedule(stored, desired));
            let Some(desired) = match_index.map(|index| missing_runs.swap_remove(index)) else { return true };
            let next = (!stored.is_running()).then(|| plan_run(history, desired, Some(stored), now_ns));
            decision.changes.extend(next.filter(|next| next != *stored).map(|next| vec![update(next)]));
            false
        });
    }
    let obsolete = unmatched_runs.into_iter().filter(|stored| !stored.is_running());
    decision.changes.extend(obsolete.map(|stored| remove_operation(history.view, &stored.id)));
    for desired in missing_runs {
        decision.push_action(create(VolumeOperation { id: ids(), ..plan_run(history, desired, None, now_ns) }));
    }
}

fn has_same_schedule(a: &VolumeOperation, b: &VolumeOperation) -> bool {
    a.purpose() == b.purpose()
        && a.target() == b.target()
        && (a.volumes.is_empty() || a.has_any_volume(&b.volumes))
        && a.backup.as_ref().map(Schedule::of_backup) == b.backup.as_ref().map(Schedule::of_backup)
}

/// The times of a recurring operation, and a note if they are not those of its schedule.
pub(super) fn timetable(run: &VolumeOperation) -> (Timetable, String) {
    let schedule = run.backup.as_ref().map(Schedule::of_backup).unwrap_or_default();
    if schedule.cron == DAILY {
        return (Timetable::Interval(24 * HOUR_NS), String::new());
    }
    match Timetable::from_schedule(&schedule) {
        Ok(timetable) => (timetable, String::new()),
        // This leader lacks the time zone. A backup at the wrong hour is better than none.
        Err(error) => {
            (Timetable::Interval(HOUR_NS), format!("runs hourly because the leader cannot read the schedule: {error}"))
        }
    }
}

/// Sets a run's due time. The due time of the `stored` run is only ever moved earlier.
fn plan_run(
    history: &History<'_>,
    mut run: VolumeOperation,
    stored: Option<&VolumeOperation>,
    now_ns: i64,
) -> VolumeOperation {
    let (timetable, note) = timetable(&run);
    run.add_note(&note);
    let regular_ns = match stored {
        Some(stored) if !timetable.skips_runs(stored.due_ns, now_ns, CLOCK_TOLERANCE_NS) => stored.due_ns,
        // Back up now. The wrong clock that set this due time also dated the last backup, so that backup's age is unknown.
        Some(_) if run.is_backup() => now_ns,
        _ => timetable.next_run_after(now_ns),
    };
    run.due_ns = regular_ns.min(time_of_retry(history, &run).unwrap_or(i64::MAX));
    if run.purpose() == Check {
        run.due_ns = run.due_ns.min(time_of_unchecked_damage(history.view, run.target()).unwrap_or(i64::MAX));
    }
    match stored {
        Some(stored) => {
            VolumeOperation { id: stored.id.clone(), meta: stored.meta, error: stored.error.clone(), ..run }
        }
        None => run,
    }
}

/// The time at which `next` has to retry a failed run, if there was one.
fn time_of_retry<'a>(history: &History<'a>, next: &'a VolumeOperation) -> Option<i64> {
    let failures = history.failures_before(next);
    let last_failure = failures.first()?;
    // Limit the immediate retries, or a repository that loses every upload would cause backups and checks without a pause.
    let may_be_healed = next.purpose() == Check
        && failures.len() < RETRY_DELAYS.len()
        && saved_backups(history.view, next.target()).any(|backup| backup.ended_ns > last_failure.ended_ns);
    // A retry that is due waits until its obstacle is gone, and so starts as early as possible.
    let is_due = may_be_healed || is_lost(last_failure) || find_obstacle(history.view, next).is_some();
    Some(retry_time(last_failure.ended_ns, if is_due { 0 } else { failures.len() }))
}
