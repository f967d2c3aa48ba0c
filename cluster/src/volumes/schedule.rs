//! Scheduled backups. The next run of each is a stored operation, so a new leader neither skips nor repeats it.

use std::collections::BTreeMap;

use skep_common::duration::SECOND_NS;

use super::CLOCK_TOLERANCE_NS;
use crate::api::{BackupPolicy, ObjectKind, StoreAction, VolumeCopy, VolumeOperation, VolumeOperationKind};
use crate::model::calendar::Calendar;
use crate::model::{Schedule, Service};
use crate::reconciler::{Decision, IdSource};
use crate::store::{ServiceSlot, View, create, remove, update};

const PRUNE_INTERVAL_NS: i64 = 24 * 3600 * SECOND_NS;
/// A first backup of a large volume over a slow link takes long, and a policy has no setting for this.
const TIMEOUT_NS: i64 = 48 * 3600 * SECOND_NS;

/// The backup policies of a slot's service that apply to a copy.
pub(super) fn policies_for_copy<'a>(
    view: &View,
    (service, slot): ServiceSlot<'a>,
    copy: &VolumeCopy,
) -> Vec<&'a BackupPolicy> {
    let applies = |policy: &&BackupPolicy| {
        let expanded = || service.sample_task(slot).volume_name(&policy.volume, view.node(&copy.node_id));
        policy.volume == copy.name || expanded().is_some_and(|name| name == copy.name)
    };
    service.spec.backups.iter().filter(applies).collect()
}

/// One operation for each policy and copy, without an ID or a time.
fn desired_backups(view: &View, services: &[&Service]) -> Vec<VolumeOperation> {
    let backup = |kind: VolumeOperationKind, policy| VolumeOperation {
        kind: kind.into(),
        backup: Some(policy),
        timeout_ns: TIMEOUT_NS,
        ..VolumeOperation::default()
    };
    let mut desired = Vec::new();
    for target in view.backup_targets() {
        let policy = target.swarm_snapshots.clone().filter(|policy| !policy.schedule.is_empty());
        let policy = policy.map(|policy| BackupPolicy { target: target.name.clone(), ..policy });
        desired.extend(policy.map(|policy| backup(VolumeOperationKind::SwarmBackup, policy)));
    }
    if services.iter().all(|service| service.spec.backups.is_empty()) {
        return desired;
    }
    for copy in view.volume_copies().values() {
        for user in view.recorded_users(copy) {
            desired.extend(policies_for_copy(view, user, copy).into_iter().map(|policy| VolumeOperation {
                volumes: vec![copy.name.clone()],
                source: copy.node_id.clone(),
                series: copy.series(),
                service: user.0.name().to_owned(),
                ..backup(VolumeOperationKind::Backup, policy.clone())
            }));
        }
    }
    desired
}

/// Creates, changes and removes waiting operations so that each policy has exactly one next run.
pub(super) fn reconcile_scheduled_backups(
    view: &View,
    services: &[&Service],
    now_ns: i64,
    ids: IdSource<'_>,
    decision: &mut Decision,
) {
    let desired = desired_backups(view, services);
    let mut missing: BTreeMap<_, _> = desired.iter().map(|it| ((it.history_key(), &it.service), it)).collect();
    for stored in view.operations().filter(|operation| operation.is_recurring() && !operation.has_ended()) {
        let desired = missing.remove(&(stored.history_key(), &stored.service));
        if stored.is_running() {
            continue;
        }
        match desired.filter(|desired| desired.backup == stored.backup && !skips_runs(stored, now_ns)) {
            None => decision.push_action(remove(ObjectKind::VolumeOperation, &stored.id)),
            Some(desired) if desired.source != stored.source => {
                decision.push_action(update(VolumeOperation { source: desired.source.clone(), ..stored.clone() }));
            }
            Some(_) => {}
        }
    }
    for desired in missing.into_values() {
        let Some(policy) = &desired.backup else { continue };
        let operation = VolumeOperation { id: ids(), ..desired.clone() };
        decision.push_action(create(match Calendar::new(&Schedule::of_backup(policy)) {
            Ok(calendar) => {
                VolumeOperation { due_ns: calendar.next_run_after(now_ns).unwrap_or(i64::MAX), ..operation }
            }
            // This leader lacks the time zone. A backup at the wrong hour is better than none.
            Err(error) => {
                let note = format!("runs hourly because the leader cannot read the schedule: {error}");
                VolumeOperation { due_ns: now_ns.saturating_add(3600 * SECOND_NS), note, ..operation }
            }
        }));
    }
}

/// Whether a waiting backup was scheduled by a clock that was ahead, so that none would run until that date.
fn skips_runs(waiting: &VolumeOperation, now_ns: i64) -> bool {
    let calendar = waiting.backup.as_ref().and_then(|policy| Calendar::new(&Schedule::of_backup(policy)).ok());
    let next_ns = calendar.and_then(|calendar| calendar.next_run_after(now_ns.saturating_add(CLOCK_TOLERANCE_NS)));
    next_ns.is_some_and(|next_ns| next_ns < waiting.due_ns)
}

/// Schedules a prune of the repository after a backup with a retention policy, unless one is scheduled.
pub(super) fn plan_prune(view: &View, backup: &VolumeOperation, now_ns: i64, ids: IdSource<'_>) -> Option<StoreAction> {
    let policy = backup.backup.as_ref().filter(|policy| policy.keep.is_some_and(|keep| keep != Default::default()))?;
    let is_planned = |other: &VolumeOperation| {
        other.kind() == VolumeOperationKind::Prune && other.target() == policy.target && !other.has_ended()
    };
    (!view.operations().any(is_planned)).then(|| {
        create(VolumeOperation {
            id: ids(),
            kind: VolumeOperationKind::Prune.into(),
            backup: Some(BackupPolicy { target: policy.target.clone(), ..BackupPolicy::default() }),
            due_ns: now_ns.saturating_add(PRUNE_INTERVAL_NS),
            ..VolumeOperation::default()
        })
    })
}
