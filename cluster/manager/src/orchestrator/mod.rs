//! The orchestrator reconciles services into tasks: how many there are, which replace which, and when.
//!
//! Services are reconciled one at a time. [`schedule`] starts a job that is due, [`slots`] groups the tasks, and [`replicated`], [`global`]
//! or [`jobs`] determines the desired slots. [`restart`] handles tasks that ended or have to move, [`drain`] handles those on drained
//! nodes, and [`update`] replaces outdated tasks step by step. Before all that, [`order`] decides from the service's dependencies which
//! spec its tasks get. Everything is derived from committed objects, so a new leader continues where the old one stopped. A service is
//! reconciled when its state changes or its timer expires: see [`dirty_set`].

mod capacity;
pub(crate) mod conditions;
mod dirty_set;
mod drain;
pub(crate) mod global;
pub(crate) mod jobs;
mod order;
mod reaper;
mod relocate;
pub(crate) mod replicated;
pub(crate) mod restart;
mod schedule;
mod single;
pub(crate) mod slots;
mod succession;
pub(crate) mod task;
pub(crate) mod update;
mod volumes;

pub use reaper::ORPHAN_AFTER_NS as REAPER_ORPHAN_AFTER_NS;
use std::collections::BTreeSet;

use skep_cluster_api::StoreAction;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{Mode, Service, ServiceId, Task, TaskSlot, TaskState, updated_in_place, within_new_limit};
use skep_cluster_store::{ChangeReader, View, update as store_update};

use self::dirty_set::DirtySet;
use self::order::StartOrder;
use crate::reconciler::{Decision, IdSource, Reconciler};
use crate::routes::{RouteResolver, protection};
use capacity::OverCapacity;
pub use reaper::Reaper;

/// The reconciler that keeps every service's tasks in line with its specification.
#[derive(Debug, Default)]
pub struct Orchestrator {
    timing: Timing,
    leader_since_ns: i64,
    reader: ChangeReader,
    attention: DirtySet,
    over_capacity: OverCapacity,
    /// The services whose spec or tasks are held back by the start order.
    held: BTreeSet<ServiceId>,
    /// See [`Context::has_spare_manager`].
    has_spare_manager: bool,
}

impl Orchestrator {
    /// Creates the orchestrator for a manager that has been leader since `leader_since_ns`, in nanoseconds since the epoch by its own
    /// clock.
    pub fn new(timing: Timing, leader_since_ns: i64) -> Self {
        Self { timing, leader_since_ns, ..Self::default() }
    }
}

impl Reconciler for Orchestrator {
    fn name(&self) -> &'static str {
        "orchestrator"
    }

    fn clock_was_set(&mut self, now_ns: i64) {
        self.leader_since_ns = now_ns;
        // A clock change can affect the wait conditions of any service.
        self.reader = ChangeReader::default();
    }

    fn decide(&mut self, view: &View, now_ns: i64, id_source: IdSource<'_>) -> Decision {
        // The clock may have been set back.
        self.leader_since_ns = self.leader_since_ns.min(now_ns);
        let changes = self.reader.read_changes(view, now_ns);
        let capacity_changed =
            self.over_capacity.recheck_node_capacity(view, changes.as_ref().map(|changes| &changes.nodes));
        let had_spare_manager = std::mem::replace(&mut self.has_spare_manager, single::has_spare_manager(view));
        // The swarm's default volume affinity and the number of managers concern every service.
        let changed_services =
            changes.filter(|changes| !changes.cluster && had_spare_manager == self.has_spare_manager).map(|changes| {
                let mut changed_services = dirty_set::services_affected_by_nodes(view, &changes.altered);
                changed_services.extend(changes.services);
                changed_services.extend(capacity_changed);
                // Reconcile the services that are waiting for `--after` dependencies again. Despite its name, `changes.volumes` is also set
                // when generic store records change, including those that decide whether a service may start.
                if changes.volumes {
                    changed_services.extend(self.held.iter().cloned());
                }
                let dependents = dirty_set::dependent_services(view, &changed_services);
                changed_services.extend(dependents);
                changed_services
            });
        let context = Context {
            view,
            now_ns,
            leader_since_ns: self.leader_since_ns,
            timing: self.timing,
            over_capacity: &self.over_capacity,
            has_spare_manager: self.has_spare_manager,
        };
        let mut decision = Decision::default();
        for id in self.attention.take_services_to_reconcile(view, now_ns, changed_services) {
            self.held.remove(&id);
            let Some(service) = view.services().get(&id).filter(|service| !service.pending_delete) else { continue };
            let mut service_decision = Decision::default();
            let start_order = StartOrder::for_service(&context, service);
            if start_order.stand_in.is_some() || start_order.hold_reason.is_some() {
                self.held.insert(id.clone());
            }
            reconcile_service(&context, service, &start_order, id_source, &mut service_decision);
            for actions in &mut service_decision.changes {
                // The only spec that the orchestrator writes is that of an automatic rollback.
                protection::guard(&mut RouteResolver::default(), view, actions, protection::Cause::Undo);
            }
            self.attention.record_decision(id, &service_decision);
            decision.merge_decision(service_decision);
        }
        self.attention.next_due_ns().into_iter().for_each(|time_ns| decision.schedule_wakeup(time_ns));
        decision
    }
}

/// Inputs shared by all decisions of one reconciliation pass.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    /// The committed cluster state.
    pub view: &'a View,
    /// The current time, in nanoseconds since the epoch.
    pub now_ns: i64,
    /// When this manager became leader or its clock last jumped, in nanoseconds since the epoch.
    pub leader_since_ns: i64,
    /// The swarm's timeouts and intervals.
    pub timing: Timing,
    /// Tasks whose reservations no longer fit on their nodes.
    pub over_capacity: &'a OverCapacity,
    /// Whether the swarm has three managers or more.
    pub has_spare_manager: bool,
}

fn reconcile_service(
    context: &Context<'_>,
    stored_service: &Service,
    start_order: &StartOrder,
    ids: IdSource<'_>,
    decision: &mut Decision,
) {
    let action_group =
        Vec::from_iter(start_order.admission.clone().into_iter().chain(start_order.changed.clone().map(store_update)));
    if !action_group.is_empty() {
        decision.changes.push(action_group);
    }
    if start_order.changed.is_some() || schedule::start_due_run(context, stored_service, ids, decision) {
        return;
    }
    // While a new spec waits for its `--after` dependencies, `service` is a copy with the previous spec, and new tasks are created from it.
    // Writes to the service object and in-place task updates always use `stored_service`.
    let service = start_order.stand_in.as_ref().unwrap_or(stored_service);
    let slots = slots::service_slots(context.view, service);
    if clamp_future_timestamps(context, service, &slots, decision) {
        return;
    }
    if let Some(updated_service) = volumes::sync_volume_nodes(context, stored_service, &slots) {
        decision.push_action(store_update(updated_service));
        return;
    }
    let active_tasks: Vec<&Task> = slots.iter().flat_map(slots::Slot::active_tasks).collect();
    let tasks_within_limit = within_new_limit(stored_service, &active_tasks, |task| context.view.node_of(task));
    if !tasks_within_limit.is_empty() && !service.spec.mode.is_job() {
        tasks_within_limit.into_iter().for_each(|task| decision.push_action(store_update(task)));
        return;
    }
    let stop_timeouts = slots::stopping_slots(context.view, service);
    let slot_plan = match service.spec.mode {
        Mode::Global => global::plan_global_slots(context, service, slots),
        Mode::Replicated(replicas) => replicated::plan_replicated_slots(context, service, replicas, slots),
        Mode::ReplicatedJob(_) | Mode::GlobalJob => jobs::plan_job_slots(context, service, slots),
    };
    if let Some(updated_service) = volumes::sync_volume_order(stored_service, &slot_plan) {
        decision.push_action(store_update(updated_service));
        return;
    }
    let (slots_to_update, service_change) = match service.spec.mode.is_job() || start_order.stand_in.is_some() {
        // A changed job restarts instead of getting a rolling update.
        true => (BTreeSet::new(), None),
        false => update::plan_rolling_update(context, service, &slot_plan.retained, decision),
    };
    if let Some(updated_service) = service_change {
        decision.push_action(store_update(updated_service));
        return;
    }
    for action_group in slot_plan.stop {
        decision.changes.push(action_group);
    }
    let slot_occupants = single::occupied_slots(context, service);
    let mut disruption_budget =
        drain::DisruptionBudget::for_service(context, service, &slot_plan.retained, slot_plan.create.len());
    // During a canary update, new slots get the pre-update spec, so that scaling up does not enlarge the canary.
    let pre_update_service = service.with_pre_update_spec(context.view.has_failed_update(service, context.now_ns));
    let pre_update_service = pre_update_service.filter(|_| start_order.hold_reason.is_none());
    let still_running =
        if slot_plan.create.is_empty() { BTreeSet::new() } else { jobs::slots_still_running(context, service) };
    for slot_id in slot_plan.create {
        let must_wait = stop_timeouts.contains_key(&slot_id) || still_running.contains(&slot_id);
        if pre_update_service.as_ref().is_some_and(|pre_update_service| {
            !global::constraints_allow_slot(context.view, pre_update_service, &slot_id)
        }) {
            continue;
        }
        let service = pre_update_service.as_ref().unwrap_or(service);
        decision.push_action(task::create_task_action(
            start_order.hold_task_for_dependencies(task::new_task_for_slot(context, service, &slot_id, must_wait, ids)),
        ));
    }
    for slot in &slot_plan.retained {
        if update_tasks_in_place(context, stored_service, slot, decision) {
            continue;
        }
        let slot_inputs = restart::SlotInputs {
            replace: slots_to_update.contains(&slot.id),
            stopping_ns: stop_timeouts.get(&slot.id).copied(),
            order: start_order,
            occupant: slot_occupants.get(&slot.id),
        };
        let action_group =
            restart::reconcile_slot(context, service, slot, slot_inputs, &mut disruption_budget, ids, decision);
        if !action_group.is_empty() {
            decision.changes.push(action_group);
        }
    }
}

/// Applies to a slot's tasks the service settings that change without a restart. Returns whether any changed.
fn update_tasks_in_place(
    context: &Context<'_>,
    service: &Service,
    slot: &slots::Slot<'_>,
    decision: &mut Decision,
) -> bool {
    let updated_tasks = slot.active_tasks().filter_map(|task| {
        updated_in_place(service, task, context.view.node_of(task))
            .or_else(|| single::with_current_fencing(context, service, task))
            .or_else(|| volumes::with_current_data_settings(service, task))
    });
    let actions: Vec<_> = updated_tasks.map(store_update).collect();
    let has_changes = !actions.is_empty();
    if has_changes {
        decision.changes.push(actions);
    }
    has_changes
}

/// Clamps task timestamps that delays are measured from, if they are in the future. Returns whether any were.
fn clamp_future_timestamps(
    context: &Context<'_>,
    service: &Service,
    slots: &[slots::Slot<'_>],
    decision: &mut Decision,
) -> bool {
    let is_updating = service.phase().is_active();
    let tasks = slots.iter().flat_map(|slot| &slot.tasks);
    let timed_tasks = tasks.filter(|task| is_updating || task.desired_state == TaskState::Ready);
    let clamped_tasks: Vec<Task> = timed_tasks.filter_map(|task| task.clamp_timestamps(context.now_ns)).collect();
    let any_clamped = !clamped_tasks.is_empty();
    clamped_tasks.into_iter().for_each(|task| decision.push_action(store_update(task)));
    any_clamped
}

/// The difference between a service's desired and existing slots.
#[derive(Debug, Default)]
pub(crate) struct Plan<'a> {
    /// The service's existing replica slots that are retained.
    pub retained: Vec<slots::Slot<'a>>,
    /// Slots that need a new task.
    pub create: Vec<TaskSlot>,
    /// Atomic action groups that stop the tasks of removed slots.
    pub stop: Vec<Vec<StoreAction>>,
}

/// The action that shuts down a task. An unassigned task ends immediately and releases its addresses.
pub(crate) fn shutdown_task_action(task: &Task, now_ns: i64) -> StoreAction {
    let is_unassigned = task.state() < TaskState::Assigned;
    let ended_task = is_unassigned.then(|| task.with_later_state(TaskState::Shutdown, "shutdown", now_ns)).flatten();
    set_desired_state_action(ended_task.as_ref().unwrap_or(task), TaskState::Shutdown)
}

/// The actions that stop a task and create its replacement, whatever its restart policy says and without using a restart attempt.
pub fn replace_task(view: &View, service: &Service, task: &Task, now_ns: i64, ids: IdSource<'_>) -> Vec<StoreAction> {
    let over_capacity = &OverCapacity::default();
    let context = Context {
        view,
        now_ns,
        leader_since_ns: now_ns,
        timing: Timing::default(),
        over_capacity,
        has_spare_manager: false,
    };
    let service = &view.admitted_service(service);
    let slot = slots::Slot { id: task.task_slot(), tasks: vec![task] };
    let replacement = Task { failures: 0, ..restart::new_replacement_task(&context, service, &slot, task, ids) };
    vec![shutdown_task_action(task, now_ns), task::create_task_action(replacement)]
}

/// The action that sets a task's desired state.
pub(crate) fn set_desired_state_action(task: &Task, desired: TaskState) -> StoreAction {
    let mut task = task.clone();
    task.desired_state = desired;
    if !task.is_desired_to_run() {
        task.waits_out.clear();
    }
    store_update(task)
}
