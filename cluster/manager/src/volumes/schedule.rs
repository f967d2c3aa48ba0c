//! Scheduled backups, verifications, checks and prunes. The next run of each is a stored operation, so a new leader neither skips nor
//! repeats it.

use std::collections::BTreeSet;

use itertools::Itertools;
use skep_cluster_api::OperationPurpose::{Backup, Check, Prune, SwarmBackup};
use skep_cluster_api::{BackupPolicy, BackupTarget, VolumeCopy, VolumeOperation};
use skep_cluster_model::calendar::timetable::{RETRY_DELAYS, Timetable, retry_time};
use skep_cluster_model::{Schedule, Service};
use skep_cluster_store::{View, create, update};
use skep_common::duration::SECOND_NS;

use super::checks::{is_lost, repository_operation, saved_backups, time_of_unchecked_damage};
use super::history::{History, last_restore_ns, next_runs, remove_operation};
use super::labels::EXCLUDE;
use super::requests::find_obstacle;
use super::role::maintains_repositories;
use super::sets::{for_set, merged_policies, policies_of_copy, retention, unit_of_copy};
use super::verify::scheduled_verifications;
use crate::reconciler::{Decision, IdSource};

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
    let mut desired_operations =
        view.backup_targets().iter().flat_map(|target| runs_of_target(view, target)).collect_vec();
    if services.iter().all(|service| service.spec.backups.is_empty()) {
        return desired_operations;
    }
    let mut covered_copy_ids = BTreeSet::new();
    for copy in view.volume_copies().values() {
        if !covered_copy_ids.contains(&copy.id) && !policies_of_copy(view, copy).is_empty() {
            let backup_copies = unit_of_copy(view, copy);
            covered_copy_ids.extend(backup_copies.iter().map(|member| &member.id));
            desired_operations.extend(backups_of_set(view, &backup_copies, &copy.series()));
            desired_operations.extend(scheduled_verifications(view, &backup_copies));
        }
    }
    desired_operations
}

fn backups_of_set(view: &View, backup_copies: &[&VolumeCopy], series: &str) -> Vec<VolumeOperation> {
    let mut base_operation = for_set(backup_copies, VolumeOperation::with_purpose(Backup));
    let without_policy =
        backup_copies.iter().filter(|copy| policies_of_copy(view, copy).is_empty()).map(|copy| &copy.name).join(", ");
    if !without_policy.is_empty() {
        base_operation.note =
            format!("includes {without_policy} of the same task, which the service label {EXCLUDE} can leave out");
    }
    let to_backup_operation = |(service, policy): (&Service, BackupPolicy)| VolumeOperation {
        backup: Some(policy),
        service: service.name().to_owned(),
        series: series.to_owned(),
        timeout_ns: TIMEOUT_NS,
        ..base_operation.clone()
    };
    merged_policies(view, backup_copies).into_iter().map(to_backup_operation).collect()
}

fn runs_of_target(view: &View, target: &BackupTarget) -> Vec<VolumeOperation> {
    let name = &target.name;
    let policy = target.swarm_snapshots.clone().filter(|policy| !policy.schedule.is_empty());
    let mut scheduled_operations = Vec::from_iter(policy.map(|policy| VolumeOperation {
        backup: Some(BackupPolicy { target: name.clone(), ..policy }),
        timeout_ns: TIMEOUT_NS,
        ..VolumeOperation::with_purpose(SwarmBackup)
    }));
    // Keep scheduling checks and prunes of a backup repository once any has been scheduled. The repository can still hold snapshots after
    // the records of the backup operations have been deleted.
    let has_started = |purpose| view.operations().any(|run| run.purpose() == purpose && run.target() == name);
    let is_in_use = saved_backups(view, name).next().is_some();
    let has_retention_policy = saved_backups(view, name).any(|run| run.backup.as_ref().and_then(retention).is_some());
    for (purpose, needs_maintenance) in [(Check, is_in_use), (Prune, has_retention_policy)] {
        if (needs_maintenance || has_started(purpose)) && maintains_repositories(view) {
            scheduled_operations.push(repository_operation(purpose, name, DAILY));
        }
    }
    scheduled_operations
}

/// Creates, changes and removes waiting operations so that each schedule has exactly one next run.
pub(super) fn reconcile_schedules(
    operation_history: &History<'_>,
    services: &[&Service],
    now_ns: i64,
    ids: IdSource<'_>,
    decision: &mut Decision,
) {
    let mut missing_runs = desired_runs(operation_history.view, services);
    let mut unmatched_runs = next_runs(operation_history.view).collect_vec();
    // Match the desired scheduled operations with the stored ones, using progressively looser criteria. An operation then keeps its due
    // time when its volumes move to another node or its backup policy changes, unless the schedule itself changed.
    let matchers: [fn(&VolumeOperation, &VolumeOperation) -> bool; 3] = [
        |left_run, right_run| {
            left_run.source == right_run.source
                && left_run.service == right_run.service
                && left_run.backup == right_run.backup
        },
        |left_run, right_run| left_run.source == right_run.source,
        |left_run, right_run| left_run.service == right_run.service && left_run.series == right_run.series,
    ];
    for is_match in matchers {
        unmatched_runs.retain(|stored_run| {
            let match_index = missing_runs
                .iter()
                .position(|desired| is_match(stored_run, desired) && has_same_schedule(stored_run, desired));
            let Some(desired) = match_index.map(|index| missing_runs.swap_remove(index)) else { return true };
            let next_run =
                (!stored_run.is_running()).then(|| plan_run(operation_history, desired, Some(stored_run), now_ns));
            decision
                .changes
                .extend(next_run.filter(|next_run| next_run != *stored_run).map(|next_run| vec![update(next_run)]));
            false
        });
    }
    let obsolete_runs = unmatched_runs.into_iter().filter(|stored_run| !stored_run.is_running());
    decision.changes.extend(obsolete_runs.map(|stored_run| remove_operation(operation_history.view, &stored_run.id)));
    for desired in missing_runs {
        decision
            .push_action(create(VolumeOperation { id: ids(), ..plan_run(operation_history, desired, None, now_ns) }));
    }
}

fn has_same_schedule(a: &VolumeOperation, b: &VolumeOperation) -> bool {
    a.purpose() == b.purpose()
        && a.target() == b.target()
        && (a.volumes.is_empty() || a.has_any_volume(&b.volumes))
        && a.backup.as_ref().map(Schedule::of_backup) == b.backup.as_ref().map(Schedule::of_backup)
}

/// Returns the timetable of a recurring operation, with a note if it differs from the configured schedule.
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

/// Computes when a scheduled volume operation is next due. If the operation is already stored as `stored_run`, its due time may be moved
/// earlier, and only a restore postpones it.
fn plan_run(
    operation_history: &History<'_>,
    mut scheduled_operation: VolumeOperation,
    stored_run: Option<&VolumeOperation>,
    now_ns: i64,
) -> VolumeOperation {
    let (timetable, note) = timetable(&scheduled_operation);
    scheduled_operation.add_note(&note);
    let regular_ns = match stored_run {
        Some(stored_run) if !timetable.skips_runs(stored_run.due_ns, now_ns, CLOCK_TOLERANCE_NS) => stored_run.due_ns,
        // Back up now. The wrong clock that set this due time also dated the last backup, so that backup's age is unknown.
        Some(_) if scheduled_operation.is_backup() => now_ns,
        _ => timetable.next_run_after(now_ns),
    };
    scheduled_operation.due_ns =
        regular_ns.min(time_of_retry(operation_history, &scheduled_operation).unwrap_or(i64::MAX));
    // A missed run is not made up after a restore if it has a pre-hook, which could overwrite a restored dump.
    if scheduled_operation.backup.as_ref().is_some_and(|policy| !policy.pre_hook.is_empty())
        && let Some(restored_ns) = last_restore_ns(operation_history.view, &scheduled_operation)
    {
        let earliest_ns = if restored_ns <= now_ns { timetable.next_run_after(restored_ns) } else { 0 };
        scheduled_operation.due_ns = scheduled_operation.due_ns.max(earliest_ns);
    }
    if scheduled_operation.purpose() == Check {
        scheduled_operation.due_ns = scheduled_operation
            .due_ns
            .min(time_of_unchecked_damage(operation_history.view, scheduled_operation.target()).unwrap_or(i64::MAX));
    }
    match stored_run {
        Some(stored_run) => VolumeOperation {
            id: stored_run.id.clone(),
            meta: stored_run.meta,
            error: stored_run.error.clone(),
            ..scheduled_operation
        },
        None => scheduled_operation,
    }
}

/// The time at which `next_run` has to retry a failed run, if there was one.
fn time_of_retry<'a>(history: &History<'a>, next_run: &'a VolumeOperation) -> Option<i64> {
    let failures = history.failures_before(next_run);
    let last_failure = failures.first()?;
    // Limit the immediate retries, or a repository that loses every upload would cause backups and checks without a pause.
    let may_be_healed = next_run.purpose() == Check
        && failures.len() < RETRY_DELAYS.len()
        && saved_backups(history.view, next_run.target()).any(|backup| backup.ended_ns > last_failure.ended_ns);
    // Skip the retry backoff if a known condition blocks the operation. The retry then waits for that condition to clear, and starts as
    // soon as it does.
    let skip_backoff = may_be_healed || is_lost(last_failure) || find_obstacle(history.view, next_run).is_some();
    Some(retry_time(last_failure.ended_ns, if skip_backoff { 0 } else { failures.len() }))
}
