//! The leader's side of volumes: records where they are, and runs moves, backups and restores.
//!
//! [`VolumeReconciler`] makes every decision, as a pure function of the store and the inventory. The [`driver`] only has nodes execute the [`steps`] of
//! each operation's current phase, and stores the outcome. `docs/design/volumes.md` has the phases and their invariants.

pub(crate) mod calls;
pub(crate) mod checks;
mod copies;
pub(crate) mod data;
mod drain;
pub mod driver;
mod empty;
mod exchange;
pub mod existing;
pub(crate) mod followers;
mod health;
mod history;
pub mod inventory;
mod labels;
pub mod loss;
mod phases;
pub mod probes;
mod recovery;
pub(crate) mod requests;
pub(crate) mod restore;
pub mod role;
mod schedule;
mod sets;
pub(crate) mod state_password;
pub mod steps;
mod tasks;
pub(crate) mod verify;

use std::collections::BTreeSet;

use skep_cluster_api::{VolumeOperation, VolumePhase};
use skep_cluster_model::calendar::timetable::RECHECK_NS;
use skep_cluster_model::{Service, ServiceId};
use skep_cluster_store::{ChangeReader, View};

pub(crate) use self::health::awaits_first_retry;
pub use self::health::backup_health;
use self::history::History;
pub use self::history::remove_operation;
pub(crate) use self::labels::check_backup_labels;
pub use self::recovery::distrust_saved_volumes;
use crate::reconciler::{Decision, IdSource, Reconciler};
use crate::volumes::inventory::{Inventory, SharedInventory};

/// The reconciler of volume copies and operations.
#[derive(Debug, Default)]
pub struct VolumeReconciler {
    reader: ChangeReader,
    inventory: SharedInventory,
    /// The services with data volumes.
    stateful: BTreeSet<ServiceId>,
    /// The services with volumes whose `VolumeCopy` records (which node holds which volume) must be reconciled again.
    dirty: BTreeSet<ServiceId>,
    /// The scheduled operations are known to match the backup policies.
    is_schedule_current: bool,
}

impl VolumeReconciler {
    pub fn new(inventory: SharedInventory) -> Self {
        Self { inventory, ..Self::default() }
    }

    fn read_changes(&mut self, view: &View, now_ns: i64) {
        let changed_services = match self.reader.read_changes(view, now_ns) {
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
        for id in changed_services {
            let service = view
                .services()
                .get(&id)
                .filter(|stored_service| !stored_service.pending_delete && !stored_service.spec.mode.is_job());
            if service.is_some_and(|service| service.has_volumes()) {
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

    fn inventory(&self) -> Option<&SharedInventory> {
        Some(&self.inventory)
    }

    /// The stages of this function may change the same objects, so each runs only if the earlier ones have nothing to change.
    fn decide(&mut self, view: &View, now_ns: i64, ids: IdSource<'_>) -> Decision {
        self.read_changes(view, now_ns);
        let mut decision = Decision { changes: history::correct_future_dates(view, now_ns), ..Decision::default() };
        if !decision.changes.is_empty() {
            return decision;
        }
        if view.operations().next().is_some() {
            decision.schedule_wakeup(now_ns.saturating_add(RECHECK_NS));
        }
        let operation_history = History::new(view);
        for operation in view.operations().filter(|operation| !is_waiting_run(operation)) {
            phases::advance_operation(&operation_history, operation, now_ns, ids, &mut decision);
            if !decision.changes.is_empty() {
                return decision;
            }
        }
        let lookup_services = |ids: &BTreeSet<ServiceId>| -> Vec<&Service> {
            ids.iter().filter_map(|id| view.services().get(id)).map(AsRef::as_ref).collect()
        };
        let inventory = self.inventory.get();
        decision.changes = copies::reconcile_copies(view, &inventory, &lookup_services(&self.dirty));
        if !decision.changes.is_empty() {
            return decision;
        }
        self.dirty.clear();
        decision.changes = data::reconcile_data(view, now_ns, ids);
        if !decision.changes.is_empty() {
            return decision;
        }
        let stateful_services = lookup_services(&self.stateful);
        if !self.is_schedule_current {
            schedule::reconcile_schedules(&operation_history, &stateful_services, now_ns, ids, &mut decision);
            self.is_schedule_current = decision.changes.is_empty();
        }
        // Start scheduled volume operations only if this pass has no other changes to commit. Otherwise an operation could start with an
        // outdated node, volume list or backup policy.
        for run in view.operations().filter(|operation| is_waiting_run(operation)) {
            if decision.changes.is_empty() {
                phases::advance_operation(&operation_history, run, now_ns, ids, &mut decision);
            }
        }
        if !decision.changes.is_empty() {
            return decision;
        }
        let displaced = crate::volumes::inventory::displaced_slots(view);
        match empty::release_empty_slot(view, &inventory, &displaced)
            .or_else(|| empty::stop_empty_predecessor(view, &inventory, &displaced, now_ns))
        {
            Some(actions) => decision.changes.push(actions),
            None => drain::vacate_drained_nodes(view, &inventory, &displaced, now_ns, ids, &mut decision),
        }
        history::remove_old_operations(&operation_history, now_ns, &mut decision);
        decision
    }
}

fn is_waiting_run(operation: &VolumeOperation) -> bool {
    operation.is_recurring() && operation.phase() == VolumePhase::Scheduled
}

/// Returns a copy of `view` that includes the `VolumeCopy` records which the reconciler has yet to commit. This lets a client request find
/// a task's volumes immediately after the task has started.
pub(crate) fn with_current_copies(view: &View) -> View {
    let services = view.services().values().map(AsRef::as_ref);
    let stateful_services: Vec<&Service> = services
        .filter(|service: &&Service| !service.pending_delete && !service.spec.mode.is_job() && service.has_volumes())
        .collect();
    let mut updated_view = view.clone();
    updated_view
        .apply_speculatively(&copies::reconcile_copies(view, &Inventory::default(), &stateful_services).concat(), 0);
    updated_view
}
