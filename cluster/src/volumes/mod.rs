//! The leader's side of volumes: records where they are, and runs moves, backups and restores.
//!
//! [`VolumeReconciler`] makes every decision, as a pure function of the store. The [`driver`] only has nodes execute the [`steps`] of
//! each operation's current phase, and stores the outcome. `docs/design/volumes.md` has the phases and their invariants.

mod copies;
mod drain;
pub(crate) mod driver;
mod history;
mod phases;
mod recovery;
pub(crate) mod requests;
mod schedule;
pub(crate) mod steps;
mod tasks;

use std::collections::BTreeSet;

pub(crate) use self::history::backup_health;
pub(crate) use self::recovery::distrust_saved_volumes;
use crate::model::{Service, ServiceId};
use crate::reconciler::{Decision, IdSource, Reconciler};
use crate::store::{ChangeReader, VOLUMES_SINCE, View, schema_level};

/// Leaders whose clocks differ by less than this accept each other's dates.
const CLOCK_TOLERANCE_NS: i64 = 600 * skep_common::duration::SECOND_NS;

/// The reconciler of volume copies and operations.
#[derive(Debug, Default)]
pub(crate) struct VolumeReconciler {
    reader: ChangeReader,
    /// The services with data volumes.
    stateful: BTreeSet<ServiceId>,
    /// Those of them whose copies may be out of date.
    dirty: BTreeSet<ServiceId>,
    /// The scheduled operations are known to match the backup policies.
    is_schedule_current: bool,
}

impl VolumeReconciler {
    fn read_changes(&mut self, view: &View, now_ns: i64) {
        let changed = match self.reader.read_changes(view, now_ns) {
            Some(changes) if !changes.volumes && !changes.cluster && changes.altered.is_empty() => changes.services,
            Some(changes) => {
                self.is_schedule_current = false;
                &changes.services | &self.stateful
            }
            None => {
                self.is_schedule_current = false;
                view.services().keys().chain(&self.stateful).cloned().collect()
            }
        };
        for id in changed {
            let service = view.services().get(&id).filter(|it| !it.pending_delete && !it.spec.mode.is_job());
            if service.is_some_and(|service| service.spec.task.data_mounts().next().is_some()) {
                self.dirty.insert(id.clone());
                self.stateful.insert(id);
                self.is_schedule_current = false;
            } else if self.stateful.remove(&id) {
                self.dirty.remove(&id);
                self.is_schedule_current = false;
            }
        }
    }
}

impl Reconciler for VolumeReconciler {
    fn name(&self) -> &'static str {
        "volumes"
    }

    /// Its parts may change the same objects, so each runs only once those before it have nothing to change.
    fn decide(&mut self, view: &View, now_ns: i64, ids: IdSource<'_>) -> Decision {
        self.read_changes(view, now_ns);
        let mut decision = Decision::default();
        if schema_level(view) < VOLUMES_SINCE {
            return decision;
        }
        decision.changes = history::correct_future_dates(view, now_ns);
        if !decision.changes.is_empty() {
            return decision;
        }
        for operation in view.operations() {
            phases::advance_operation(view, operation, now_ns, ids, &mut decision);
            if !decision.changes.is_empty() {
                return decision;
            }
        }
        let services = |ids: &BTreeSet<ServiceId>| -> Vec<&Service> {
            ids.iter().filter_map(|id| view.services().get(id)).map(AsRef::as_ref).collect()
        };
        decision.changes = copies::reconcile_copies(view, &services(&self.dirty));
        if !decision.changes.is_empty() {
            return decision;
        }
        self.dirty.clear();
        let stateful = services(&self.stateful);
        if !self.is_schedule_current {
            schedule::reconcile_scheduled_backups(view, &stateful, now_ns, ids, &mut decision);
            self.is_schedule_current = decision.changes.is_empty();
        }
        drain::move_off_drained_nodes(view, &stateful, now_ns, ids, &mut decision);
        history::remove_old_operations(view, now_ns, &mut decision);
        decision
    }
}

/// The view with the copies that the reconciler is about to record, for clients that ask right after a task has started.
pub(crate) fn with_current_copies(view: &View) -> View {
    let services = view.services().values().map(AsRef::as_ref);
    let stateful: Vec<&Service> = services
        .filter(|it: &&Service| {
            !it.pending_delete && !it.spec.mode.is_job() && it.spec.task.data_mounts().next().is_some()
        })
        .collect();
    let mut current = view.clone();
    current.apply_speculatively(&copies::reconcile_copies(view, &stateful).concat(), 0);
    current
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{BackupPolicy, BackupTarget, VolumeOperation, VolumeOperationKind, VolumePhase};
    use crate::model::Cluster;
    use crate::store::{LEVEL, create};

    const DAY_NS: i64 = 24 * 3600 * skep_common::duration::SECOND_NS;

    #[test]
    fn a_clock_that_was_ahead_neither_suspends_backups_nor_hides_their_outcome() {
        let policy = BackupPolicy { target: "offsite".into(), schedule: "0 0 * * *".into(), ..BackupPolicy::default() };
        let backup = |id: &str| VolumeOperation {
            id: id.into(),
            kind: VolumeOperationKind::SwarmBackup.into(),
            backup: Some(policy.clone()),
            ..VolumeOperation::default()
        };
        let ended = |id, phase: VolumePhase, day: i64| {
            create(VolumeOperation { phase: phase.into(), ended_ns: day * DAY_NS, ..backup(id) })
        };
        let target =
            BackupTarget { name: "offsite".into(), swarm_snapshots: Some(policy.clone()), ..BackupTarget::default() };
        let cluster = Cluster { level: LEVEL, backup_targets: vec![target], ..Cluster::default() };
        let mut view = View::default();
        view.apply_speculatively(&[create(cluster), ended("ahead", VolumePhase::Complete, 20)], 0);
        for (day, next_day) in [(20, 21), (10, 11)] {
            for _ in 0..4 {
                let decision = VolumeReconciler::default().decide(&view, day * DAY_NS + 1, &mut || format!("run{day}"));
                view.apply_speculatively(&decision.changes.concat(), 0);
            }
            let due: Vec<_> = view.operations().filter(|it| !it.has_ended()).map(|it| it.due_ns).collect();
            assert_eq!(due, [next_day * DAY_NS]);
        }
        view.apply_speculatively(&[ended("later", VolumePhase::Failed, 11)], 0);
        assert_eq!(history::backup_health(&view)[0].0.id, "later");
    }
}
