//! Ended operations: how long they are kept, and what they say about the health of each backup.

use std::collections::BTreeMap;

use itertools::Itertools;
use skep_common::duration::SECOND_NS;

use super::CLOCK_TOLERANCE_NS;
use crate::api::{ObjectKind, StoreAction, VolumeOperation, VolumePhase};
use crate::reconciler::Decision;
use crate::store::{View, remove, update};

/// For an operation after which another of its kind had the same outcome. A client may still be waiting for it.
const SUPERSEDED_RETENTION_NS: i64 = 600 * SECOND_NS;
const RETENTION_NS: i64 = 7 * 24 * 3600 * SECOND_NS;

/// After the clock was set back, dates the operations that ended "in the future" just before now, in the same order. They would otherwise
/// pass for the latest ones, and hide and displace the outcomes of later backups.
pub(super) fn correct_future_dates(view: &View, now_ns: i64) -> Vec<Vec<StoreAction>> {
    if view.operations().all(|operation| operation.ended_ns <= now_ns.saturating_add(CLOCK_TOLERANCE_NS)) {
        return Vec::new();
    }
    let future = view.operations().filter(|operation| operation.ended_ns > now_ns).sorted_by_key(|it| it.ended_ns);
    let correct = |(operation, rank): (&VolumeOperation, i64)| {
        let ended_ns = now_ns.saturating_sub(rank);
        vec![update(VolumeOperation { ended_ns, started_ns: operation.started_ns.min(ended_ns), ..operation.clone() })]
    };
    future.rev().zip(1..).map(correct).collect()
}

/// The latest outcomes of a backup stay for as long as its volume and its target exist.
pub(super) fn remove_old_operations(view: &View, now_ns: i64, decision: &mut Decision) {
    let ended =
        view.operations().filter(|operation| operation.has_ended()).sorted_by_key(|it| it.ended_ns).collect_vec();
    let latest: BTreeMap<_, _> = ended.iter().map(|it| ((it.history_key(), it.phase), &it.id)).collect();
    for operation in ended.iter().filter(|operation| operation.cleanup_nodes.is_empty()) {
        let is_latest = latest.get(&(operation.history_key(), operation.phase)) == Some(&&operation.id);
        if is_latest && operation.is_backup() && is_still_relevant(view, operation) {
            continue;
        }
        let expiry_ns =
            operation.ended_ns.saturating_add(if is_latest { RETENTION_NS } else { SUPERSEDED_RETENTION_NS });
        if now_ns >= expiry_ns {
            decision.push_action(remove(ObjectKind::VolumeOperation, &operation.id));
        } else {
            decision.schedule_wakeup(expiry_ns);
        }
    }
}

fn is_still_relevant(view: &View, backup: &VolumeOperation) -> bool {
    view.backup_targets().iter().any(|target| target.name == backup.target())
        && backup.volumes.iter().all(|name| view.copies_of_volume(name).any(|copy| copy.series() == backup.series))
}

/// For each backup, its latest run and when its latest good run started.
pub(crate) fn backup_health(view: &View) -> Vec<(&VolumeOperation, Option<i64>)> {
    let mut health = BTreeMap::new();
    for run in view.operations().filter(|it| it.is_backup() && it.has_ended()).sorted_by_key(|it| it.ended_ns) {
        let (latest, good_ns) = health.entry(run.history_key()).or_insert((run, None));
        *latest = run;
        if run.phase() == VolumePhase::Complete {
            *good_ns = Some(run.started_ns);
        }
    }
    health.into_values().collect()
}
