//! Rolling updates: selects the outdated slots to replace next, and tracks the update's overall status.
//!
//! Stateless between calls. An *attempt* is a task created for the spec version that started the update, or a later one
//! (scaling also creates a version). The attempts' states determine how many slots are in progress, done and failed.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_model::{
    MONITOR_DEFAULT_NS, NetworkId, Phase, RESTART_DELAY_DEFAULT_NS, Service, SlotState, Task, TaskSlot, TaskState,
    UpdateConfig, UpdateDetails, UpdateFailureAction, UpdateState, UpdateStatus, requires_replacement,
    updated_in_place,
};
use skep_cluster_store::{ServiceGroup, View};
use skep_common::duration::{self, SECOND_NS};

use super::slots::Slot;
use super::{Context, drain, succession};
use crate::reconciler::Decision;
use crate::routes::{RouteResolver, ports_to_open};

/// For how long after its completion a crash loop still fails an update.
pub(crate) const CRASH_WATCH_NS: i64 = 300 * SECOND_NS;
pub(crate) const KEEPS_NEW_VERSION: &str =
    "it keeps the new image, because that has run on its volume and the old one may not read the data";

/// Returns the slots to replace now, or the service with its update moved to another phase.
pub(crate) fn plan_rolling_update(
    context: &Context<'_>,
    service: &Service,
    slots: &[Slot<'_>],
    decision: &mut Decision,
) -> (BTreeSet<TaskSlot>, Option<Service>) {
    let slots = || slots.iter().filter(|slot| !is_update_deferred(context, service, slot));
    let is_outdated =
        |slot: &Slot<'_>| slot.current_task().is_some_and(|task| context.view.is_task_outdated(service, task));
    match service.phase() {
        Phase::Paused if service.update_state() == UpdateState::Canary => {
            // Slots, including canaries, can be added or removed while the update awaits promotion. Keep the count current for the user who
            // decides on promotion.
            let updated_count = slots().filter(|slot| slot.current_task().is_some() && !is_outdated(slot)).count();
            (BTreeSet::new(), with_awaiting_promotion_status(service, updated_count, slots().count()))
        }
        Phase::Paused => (BTreeSet::new(), None),
        Phase::Idle if slots().any(is_outdated) => {
            // Tasks on a node that was paused can still be outdated after an update or rollback has completed. If its status is still
            // stored, replace those tasks as a continuation of that update or rollback.
            let was_rolled_back = service.update_state() == UpdateState::RollbackCompleted;
            let status = UpdateStatus {
                started_at_ns: context.now_ns,
                since_version: service.spec_version,
                promoted: service.update_status.as_ref().is_some_and(|last_status| last_status.promoted),
                ..UpdateStatus::default()
            };
            let status = status.in_progress(was_rolled_back);
            (BTreeSet::new(), Some(Service { update_status: Some(status), ..service.clone() }))
        }
        Phase::Idle => {
            let late_failure = apply_failure_action_late(context, service, slots());
            (BTreeSet::new(), late_failure.or_else(|| mark_in_place_update_completed(context, service)))
        }
        Phase::Active { config, rollback: is_rollback } => {
            let slot_progress: Vec<SlotProgress<'_>> = slots()
                .map(|slot| SlotProgress::evaluate(context, service, slot, &config, is_outdated(slot)))
                .collect();
            let failed_tasks = Vec::from_iter(slot_progress.iter().filter_map(|it| it.failure));
            // During a canary, the failure ratio counts only the attempted slots.
            let is_counted =
                |it: &&SlotProgress<'_>| it.dirty && service.unpromoted_canary_count().is_none() || it.attempted;
            let slot_count = slot_progress.iter().filter(is_counted).count();
            if let Some(updated_service) =
                apply_failure_action(context, service, &failed_tasks, slot_count, &config, is_rollback)
            {
                return (BTreeSet::new(), Some(updated_service));
            }
            choose_slots_to_update(context, service, &slot_progress, &config, is_rollback, decision)
        }
    }
}

/// Reports an update that replaces no task as completed: clients poll for that.
fn mark_in_place_update_completed(reconcile_context: &Context<'_>, service: &Service) -> Option<Service> {
    let previous_spec = service.previous_spec.as_ref().filter(|_| service.update_status.is_none())?;
    // Do not mark the update as `completed` if the replica count changed too. Clients stop waiting at that status, and the new replicas may
    // not be running yet.
    let is_in_place = previous_spec.mode == service.spec.mode
        && (previous_spec.task != service.spec.task
            || previous_spec.endpoint != service.spec.endpoint
            || previous_spec.routes != service.spec.routes);
    let mut tasks = reconcile_context.view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run());
    let all_tasks_updated = tasks.all(|task| {
        task.is_running_as_desired() && updated_in_place(service, task, reconcile_context.view.node_of(task)).is_none()
    });
    let status = UpdateStatus {
        state: UpdateState::Completed,
        started_at_ns: reconcile_context.now_ns,
        completed_at_ns: reconcile_context.now_ns,
        message: "update completed".into(),
        since_version: service.spec_version,
        ..UpdateStatus::default()
    };
    (is_in_place && all_tasks_updated).then(|| Service { update_status: Some(status), ..service.clone() })
}

/// Whether the slot's next task can run only on a node that accepts no tasks. The slot is updated when the node
/// accepts them again.
pub(super) fn is_update_deferred(context: &Context<'_>, service: &Service, slot: &Slot<'_>) -> bool {
    let Some(node) = service.required_node_for_slot(&slot.id).and_then(|id| context.view.nodes().get(id)) else {
        return drain::has_nowhere_to_go(context, service, slot);
    };
    if matches!(slot.id, TaskSlot::Node(_)) || slot.has_running_task() {
        return service.update_skips_slot(&slot.id, node);
    }
    // This replica has no running task. Its update counts as deferred only once an up-to-date replacement task is pending and the required
    // node accepts no tasks.
    let is_pending_replacement =
        |task: &Task| task.state() == TaskState::Pending && !context.view.is_task_outdated(service, task);
    !node.may_take_tasks() && slot.current_task().is_some_and(is_pending_replacement)
}

/// How far the update has come in one slot.
struct SlotProgress<'a> {
    slot: &'a Slot<'a>,
    dirty: bool,
    attempted: bool,
    /// Whether this replica counts as a canary: its task has the current spec and is newer than the spec that a rollback would restore.
    /// This includes a task created before the update was paused and resumed.
    is_canary: bool,
    /// A task that the update created before it was resumed keeps failing.
    is_doubted: bool,
    /// The first task that this update created in the slot and that failed within the monitoring period or missed its progress deadline.
    failure: Option<&'a Task>,
    /// Set if the slot counts against the update's parallelism, with the end time if known.
    busy: Option<Option<i64>>,
    /// When the slot's monitoring period ends; `None` while its task is not running yet.
    settled_at: Option<i64>,
}

impl<'a> SlotProgress<'a> {
    fn evaluate(
        context: &Context<'_>,
        service: &Service,
        slot: &'a Slot<'a>,
        config: &UpdateConfig,
        is_outdated: bool,
    ) -> SlotProgress<'a> {
        let since_version = service.update_start_spec_version();
        let monitor_period_ns = config.monitor_ns.unwrap_or(MONITOR_DEFAULT_NS);
        let watch_period_ns = if config.delay_ns > monitor_period_ns {
            config.delay_ns.saturating_add(SECOND_NS)
        } else {
            monitor_period_ns
        };
        // A replacement task that was created before the rolling update was paused may still be starting when the update resumes. Treat it
        // as a task of the resumed update until it has started.
        let is_in_progress = !is_outdated && service.update_state() == UpdateState::Updating;
        let starting_task =
            slot.current_task().filter(|current_task| is_in_progress && current_task.last_progress_ns().is_some());
        let belongs_to_update = |slot_task: &&Task| {
            slot_task.spec_version >= since_version
                || starting_task.is_some_and(|current_task| current_task.id == slot_task.id)
        };
        let attempted_tasks: Vec<&Task> = slot.tasks.iter().copied().filter(belongs_to_update).collect();
        let has_old_task = slot.tasks.iter().any(|slot_task| slot_task.spec_version < since_version);
        let missed_deadline = |slot_task: &Task| {
            has_old_task && task_progress_deadline_ns(slot_task, config).is_some_and(|at| at <= context.now_ns)
        };
        let failure = attempted_tasks
            .iter()
            .copied()
            .find(|slot_task| has_failed_in_update(context, service, slot, slot_task) || missed_deadline(slot_task));
        let last_attempt = attempted_tasks.last().copied();
        // A task that was abandoned with its node never reports its end.
        let has_ended = |slot_task: &Task| slot_task.state() > TaskState::Running || !slot_task.is_desired_to_run();
        let (busy_until, settled_at) = match (failure, last_attempt) {
            (Some(failed_task), _) => {
                (Some(failed_task.applied_at_ns().saturating_add(config.delay_ns)), Some(failed_task.applied_at_ns()))
            }
            (None, None) => (Some(0), Some(0)),
            (None, Some(task)) if has_ended(task) => (Some(0), Some(task.applied_at_ns())),
            (None, Some(task)) if task.state() == TaskState::Running => {
                let running_since_ns = task.status.running_at_ns;
                (
                    Some(running_since_ns.saturating_add(config.delay_ns))
                        .max(succession::probation_end_ns(context, service, slot)),
                    Some(running_since_ns.saturating_add(watch_period_ns)),
                )
            }
            (None, Some(task)) => (task_progress_deadline_ns(task, config), None),
        };
        let is_busy = has_old_task && busy_until.is_none_or(|until_ns| until_ns > context.now_ns);
        // Keep monitoring replacement tasks that were created before the rolling update was paused. While they keep failing, the resumed
        // update must not replace more tasks.
        let monitors_failures =
            service.update_state() == UpdateState::Updating && config.failure_action != UpdateFailureAction::Continue;
        let current_task = slot.current_task().filter(|_| monitors_failures && !is_outdated && failure.is_none());
        let failure_deadline = current_task.and_then(|current_task| {
            failure_monitoring_deadline(slot, current_task, monitor_period_ns, context.now_ns)
        });
        let settled_at = if has_old_task { settled_at } else { Some(settled_at.unwrap_or(0)) };
        let has_newer_spec = |current_task: &Task| {
            service.previous_spec.is_some() && current_task.spec_version > service.previous_spec_version
        };
        SlotProgress {
            slot,
            dirty: is_outdated,
            attempted: !attempted_tasks.is_empty(),
            is_canary: !is_outdated && (!attempted_tasks.is_empty() || slot.current_task().is_some_and(has_newer_spec)),
            is_doubted: failure_deadline.is_some(),
            failure,
            busy: is_busy.then_some(busy_until).or(failure_deadline),
            settled_at: failure_deadline.map_or(settled_at, |until_ns| Some(until_ns?.max(settled_at?))),
        }
    }

    /// A slot whose attempt failed is tried again only after the restart delay.
    fn next_retry_time_ns(&self) -> i64 {
        let failed_at_ns =
            self.slot.tasks.iter().filter(|_| self.failure.is_some()).map(|slot_task| slot_task.applied_at_ns()).max();
        failed_at_ns.map_or(0, |at| at.saturating_add(RESTART_DELAY_DEFAULT_NS))
    }
}

/// Returns `Some` if the slot's current task has failed, or replaces a failed one and has not yet run for `monitor_ns`. The inner value is
/// when that period ends, known only while the task is running.
fn failure_monitoring_deadline(slot: &Slot<'_>, task: &Task, monitor_ns: i64, now_ns: i64) -> Option<Option<i64>> {
    let monitor_end_ns = task.is_running_as_desired().then(|| task.status.running_at_ns.saturating_add(monitor_ns));
    // Also look for failures among this replica's other tasks with the same container spec. `task.failures` alone is not enough, because
    // changing the resource limits resets it.
    let has_same_container = |other_task: &Task| {
        other_task.spec.container == task.spec.container && other_task.spec.force_update == task.spec.force_update
    };
    let has_failed = task.failures > 0
        || slot
            .tasks
            .iter()
            .any(|other_task| failed_within_monitor_period(other_task, monitor_ns) && has_same_container(other_task));
    (task.is_desired_to_run() && has_failed && monitor_end_ns.is_none_or(|monitor_end_ns| monitor_end_ns > now_ns))
        .then_some(monitor_end_ns)
}

/// Whether the task ended on its own before running, or within `monitor_ns` of starting.
fn failed_within_monitor_period(task: &Task, monitor_ns: i64) -> bool {
    matches!(task.state(), TaskState::Complete | TaskState::Failed | TaskState::Rejected)
        && !task.was_ended_by_platform()
        && !task.has_done_its_work()
        && (task.status.running_at_ns == 0 || task.applied_at_ns() - task.status.running_at_ns <= monitor_ns)
}

/// When the task counts as failed unless it makes progress, in nanoseconds since the epoch.
pub(super) fn task_progress_deadline_ns(task: &Task, config: &UpdateConfig) -> Option<i64> {
    let has_deadline = config.progress_deadline_ns > 0;
    task.last_progress_ns()
        .filter(|_| has_deadline)
        .map(|progress_ns| progress_ns.saturating_add(config.progress_deadline_ns))
}

/// Whether a task that an update has created has ended too soon, or as part of a crash loop.
pub(super) fn has_failed_in_update(context: &Context<'_>, service: &Service, slot: &Slot<'_>, task: &Task) -> bool {
    let is_rollback = service.has_rollback_status();
    let config = if is_rollback { service.spec.rollback } else { service.spec.update };
    failed_within_monitor_period(task, config.and_then(|it| it.monitor_ns).unwrap_or(MONITOR_DEFAULT_NS))
        || is_last_crash(context, slot, task)
}

/// Whether the task has just ended, and its slot is in a crash loop.
fn is_last_crash(context: &Context<'_>, slot: &Slot<'_>, task: &Task) -> bool {
    task.is_desired_to_run()
        && task.has_failed()
        && !task.has_done_its_work()
        && SlotState::of(task, &slot.tasks, context.now_ns).is_crash_loop()
}

/// Applies the failure action to an update that has just completed, if its tasks are in a crash loop.
fn apply_failure_action_late<'a>(
    context: &Context<'_>,
    service: &Service,
    slots: impl Iterator<Item = &'a Slot<'a>>,
) -> Option<Service> {
    let status = service.update_status.as_ref().filter(|status| {
        status.state == UpdateState::Completed && context.now_ns.saturating_sub(status.completed_at_ns) < CRASH_WATCH_NS
    })?;
    service.previous_spec.as_ref().filter(|previous| requires_replacement(previous, &service.spec))?;
    let crashes = Vec::from_iter(slots.map(|slot| {
        slot.current_task()
            .filter(|task| task.spec_version >= status.since_version && is_last_crash(context, slot, task))
    }));
    let failed_tasks = Vec::from_iter(crashes.iter().copied().flatten());
    apply_failure_action(
        context,
        service,
        &failed_tasks,
        crashes.len(),
        &service.spec.update.unwrap_or_default(),
        false,
    )
}

fn apply_failure_action(
    context: &Context<'_>,
    service: &Service,
    failed_tasks: &[&Task],
    slot_count: usize,
    config: &UpdateConfig,
    is_rollback: bool,
) -> Option<Service> {
    #[allow(clippy::cast_precision_loss)]
    let failure_ratio = failed_tasks.len() as f32 / slot_count.max(1) as f32;
    let first_failed = failed_tasks.first()?;
    if failure_ratio <= config.max_failure_ratio {
        return None;
    }
    let mut service = service.clone();
    let previous_status = service.update_status.take().unwrap_or_default();
    let reason = match first_failed.state() {
        state if state < TaskState::Running => {
            let deadline = duration::display(config.progress_deadline_ns);
            format!("because task {} got no further within {deadline}", first_failed.id)
        }
        _ => format!("due to failure or early termination of task {}", first_failed.id),
    };
    let reason = match first_failed.status.err.as_str() {
        "" => reason,
        error => format!("{reason}: {error}"),
    };
    // Roll back only if the most recent spec change required replacing tasks. Otherwise the failure comes from an earlier change, such as
    // one that a previously paused node is only now applying, and reverting the latest change would not fix it.
    let can_roll_back =
        service.previous_spec.as_ref().is_some_and(|previous| requires_replacement(previous, &service.spec));
    let details = UpdateDetails { failed_task_id: Some(first_failed.id.to_string()), ..UpdateDetails::default() };
    match config.failure_action {
        UpdateFailureAction::Continue => return None,
        UpdateFailureAction::Rollback if !is_rollback && can_roll_back => {
            service = start_automatic_rollback(context, service, &reason, details.failed_task_id);
        }
        // A rollback that fails is never rolled back again.
        _ if is_rollback => {
            let message = format!("rollback paused {reason}");
            service.update_status =
                Some(UpdateStatus { state: UpdateState::RollbackPaused, message, details, ..previous_status });
        }
        _ => {
            let keeps_new_version =
                service.previous_spec.as_ref().is_some_and(|it| context.view.may_have_upgraded_data(&service, it));
            let note = if keeps_new_version { format!("; {KEEPS_NEW_VERSION}") } else { String::new() };
            let (message, details) =
                (format!("update paused {reason}{note}"), UpdateDetails { keeps_new_version, ..details });
            service.update_status = Some(UpdateStatus {
                state: UpdateState::Paused,
                message,
                details,
                completed_at_ns: 0,
                ..previous_status
            });
        }
    }
    Some(service)
}

/// The service with its failed update being rolled back. `reason` continues the status message.
pub(super) fn start_automatic_rollback(
    context: &Context<'_>,
    mut service: Service,
    reason: &str,
    failed_task_id: Option<String>,
) -> Service {
    let previous_spec = service.previous_spec.take().unwrap_or_default();
    let starts_first = service.spec.starts_first() && context.view.is_in_atomic_release(&service);
    service.spec = previous_spec.clone();
    let dropped_note =
        drop_reassigned_endpoints(context.view, &mut service) + &roll_back_routes(context.view, &mut service);
    context.view.force_update_to_change_egress(&previous_spec, &mut service.spec);
    context.view.restrict_in_place_updates(&mut service.spec.task.container);
    service.previous_spec_version = 0;
    service.spec_version = context.view.version() + 1;
    let cause = format!("{reason}{dropped_note}");
    service.update_status = Some(UpdateStatus {
        state: UpdateState::RollbackStarted,
        started_at_ns: context.now_ns,
        since_version: service.spec_version,
        message: format!("update rolled back {cause}"),
        details: UpdateDetails {
            failed_task_id,
            rollback_cause: Some(cause),
            starts_first,
            ..UpdateDetails::default()
        },
        ..UpdateStatus::default()
    });
    service
}

/// Drops from a rolled-back service the ports and virtual IPs that have since been assigned elsewhere; otherwise none
/// of its tasks could start. Returns text for the status message.
fn drop_reassigned_endpoints(view: &View, service: &mut Service) -> String {
    let Service { id, spec, .. } = service;
    let other_services = || view.services().values().filter(|other_service| other_service.id != *id);
    let mut status_notes = String::new();
    spec.endpoint.ports.retain(|port| {
        if view.enabled_proxy().is_some_and(|proxy| port.is_used_by(proxy)) {
            status_notes += &format!("; the proxy has its port {} now", port.published_port);
            return false;
        }
        let Some(other_service) = other_services().find(|other_service| other_service.conflicting_port(port).is_some())
        else {
            return true;
        };
        status_notes += &format!("; service {} has its port {} now", other_service.name(), port.published_port);
        false
    });
    for network in spec.task.networks.iter_mut().filter(|network| !network.virtual_address.is_empty()) {
        if let Some(address_owner) =
            describe_address_owner(view, id.as_str(), &network.target, &network.virtual_address)
        {
            status_notes += &format!("; {address_owner} has its address {} now", network.virtual_address);
            network.virtual_address.clear();
        }
    }
    status_notes
}

/// During a rollback, removes the service's proxy routes that another service has claimed in the meantime, and returns text about them for
/// the status message. It restores the routes' target ports in the same write, so that the old tasks do not get the ports of the failed
/// update.
fn roll_back_routes(view: &View, service: &mut Service) -> String {
    let mut message = String::new();
    let parse_route_name = |route: &String| skep_routes::route_name(route).ok();
    let other_services = view
        .services_in_group(&ServiceGroup::Routed)
        .filter(|other_service| other_service.id != service.id && !other_service.pending_delete);
    let route_owners: BTreeMap<String, &str> = other_services
        .flat_map(|other_service| {
            other_service.spec.routes.iter().filter_map(parse_route_name).map(|route| (route, other_service.name()))
        })
        .collect();
    service.spec.routes.retain(|route| {
        let Some((route, owner)) = parse_route_name(route).and_then(|name| route_owners.get_key_value(&name)) else {
            return true;
        };
        message += &format!("; service {owner} has its route {route} now");
        false
    });
    let ports = ports_to_open(view, &RouteResolver::default().resolve_with(view, service), service);
    if let Some(endpoint) = &mut service.endpoint {
        endpoint.route_ports = ports;
    }
    message
}

/// Describes the object that holds an address of a network, ignoring the virtual IP of the service `service_id`.
fn describe_address_owner(view: &View, service_id: &str, network: &NetworkId, address: &str) -> Option<String> {
    let is_same_address = |network_id: &NetworkId, other_address: &str| {
        network_id == network && other_address.split('/').next() == address.split('/').next()
    };
    let mut other_services = view.services().values().filter(|service| service.id.as_str() != service_id);
    if let Some(owner) = other_services
        .find(|service| service.virtual_ips().iter().any(|vip| is_same_address(&vip.network_id, &vip.address)))
    {
        return Some(format!("service {}", owner.name()));
    }
    let mut tasks = view.tasks_of_network(network).filter(|task| task.state() <= TaskState::Running);
    if let Some(task) =
        tasks.find(|task| task.networks.iter().any(|endpoint| is_same_address(&endpoint.network_id, &endpoint.address)))
    {
        return Some(format!("task {}", task.id));
    }
    let mut nodes = view.nodes_of_network(network);
    if let Some(node) = nodes
        .find(|node| node.attachments.iter().any(|endpoint| is_same_address(&endpoint.network_id, &endpoint.address)))
    {
        return Some(format!("node {}", node.hostname()));
    }
    let attachment = view
        .attachments()
        .values()
        .find(|attachment| attachment.is_allocated() && is_same_address(&attachment.network_id, &attachment.address))?;
    Some(format!("container {}", attachment.container_name))
}

fn choose_slots_to_update(
    context: &Context<'_>,
    service: &Service,
    progress: &[SlotProgress<'_>],
    config: &UpdateConfig,
    is_rollback: bool,
    decision: &mut Decision,
) -> (BTreeSet<TaskSlot>, Option<Service>) {
    let mut remaining_parallelism = match usize::try_from(config.parallelism) {
        // While earlier replacement tasks keep failing, replace nothing: unlimited parallelism would replace all the tasks that still work.
        Ok(0) if progress.iter().any(|slot_progress| slot_progress.is_doubted) => 0,
        Ok(0) | Err(_) => usize::MAX,
        Ok(remaining_parallelism) => remaining_parallelism,
    };
    for busy_until in progress.iter().filter_map(|slot_progress| slot_progress.busy) {
        remaining_parallelism = remaining_parallelism.saturating_sub(1);
        if let Some(busy_until) = busy_until {
            decision.schedule_wakeup(busy_until);
        }
    }
    // Slots that are not running are updated first. Slots whose update has already failed are updated last.
    let mut waiting_slots: Vec<&SlotProgress<'_>> =
        progress.iter().filter(|slot_progress| slot_progress.dirty && slot_progress.busy.is_none()).collect();
    if waiting_slots.is_empty() {
        return finish_update(context, service, progress, is_rollback, decision);
    }
    if let Some(canary_limit) = service.unpromoted_canary_count().filter(|_| !is_rollback) {
        let canary_count = progress.iter().filter(|slot_progress| slot_progress.is_canary).count();
        if canary_count >= canary_limit {
            return (BTreeSet::new(), pause_after_canary_succeeds(context, service, progress, decision));
        }
        remaining_parallelism = remaining_parallelism.min(canary_limit - canary_count);
    }
    // If the update leaves the scheduling requirements unchanged, update unschedulable replicas after the others. Their replacements would
    // stay pending too, and would block the rest of the rolling update.
    let replacements_fit =
        waiting_slots.iter().filter_map(|slot_progress| slot_progress.slot.current_task()).all(|task| {
            has_same_requirements(service, task) && context.view.node_of(task).is_none_or(|node| node.may_take_tasks())
        });
    waiting_slots.sort_by_cached_key(|slot_progress| {
        (
            slot_progress.failure.is_some(),
            replacements_fit && slot_progress.slot.is_unschedulable(context.view),
            slot_progress.slot.has_running_task(),
            slot_progress.slot.id.clone(),
        )
    });
    let mut selected_slots = BTreeSet::new();
    for candidate in waiting_slots.into_iter().take(remaining_parallelism) {
        if candidate.next_retry_time_ns() > context.now_ns {
            decision.schedule_wakeup(candidate.next_retry_time_ns());
        } else {
            selected_slots.insert(candidate.slot.id.clone());
        }
    }
    (selected_slots, None)
}

/// Whether the service's new tasks have the same node requirements as this one.
fn has_same_requirements(service: &Service, task: &Task) -> bool {
    let desired_task_spec = &service.spec.task;
    task.spec.placement == desired_task_spec.placement
        && task.spec.resources.reservations == desired_task_spec.resources.reservations
        && task.spec.container.devices == desired_task_spec.container.devices
        && task.host_ports().eq(service.spec.endpoint.host_ports())
}

/// The service with its update paused, once the canary has passed monitoring.
fn pause_after_canary_succeeds(
    context: &Context<'_>,
    service: &Service,
    progress: &[SlotProgress<'_>],
    decision: &mut Decision,
) -> Option<Service> {
    let canary_slots = || progress.iter().filter(|slot_progress| slot_progress.is_canary);
    let settled_at = canary_slots()
        .map(|slot_progress| slot_progress.settled_at)
        .collect::<Option<Vec<i64>>>()?
        .into_iter()
        .max()?;
    if settled_at > context.now_ns {
        decision.schedule_wakeup(settled_at);
        return None;
    }
    with_awaiting_promotion_status(service, canary_slots().count(), progress.len())
}

/// Returns a copy of the service with the `Canary` update status, which reports that `updated_count` of `slot_count` replicas are updated
/// and asks the user to promote or abort. Returns `None` if the service already has that status.
fn with_awaiting_promotion_status(service: &Service, updated_count: usize, slot_count: usize) -> Option<Service> {
    let message = format!("{updated_count} of {slot_count} tasks updated: promote or abort");
    let previous_status = service.update_status.clone().unwrap_or_default();
    let status = Some(previous_status.with_state(UpdateState::Canary, &message));
    (status != service.update_status).then(|| Service { update_status: status, ..service.clone() })
}

/// Completes the update when every slot is replaced and has passed monitoring.
fn finish_update(
    context: &Context<'_>,
    service: &Service,
    progress: &[SlotProgress<'_>],
    is_rollback: bool,
    decision: &mut Decision,
) -> (BTreeSet<TaskSlot>, Option<Service>) {
    if progress.iter().any(|slot_progress| slot_progress.dirty || slot_progress.settled_at.is_none()) {
        return (BTreeSet::new(), None);
    }
    let settled_at = progress.iter().filter_map(|slot_progress| slot_progress.settled_at).max().unwrap_or(0);
    if settled_at > context.now_ns {
        decision.schedule_wakeup(settled_at);
        return (BTreeSet::new(), None);
    }
    let previous_status = service.update_status.clone().unwrap_or_default();
    let (state, message) = match (is_rollback, &previous_status.details.rollback_cause) {
        (true, Some(cause)) => (UpdateState::RollbackCompleted, format!("rollback completed, {cause}")),
        (true, None) => (UpdateState::RollbackCompleted, "rollback completed".to_owned()),
        (false, _) => (UpdateState::Completed, "update completed".to_owned()),
    };
    let status = UpdateStatus { state, completed_at_ns: context.now_ns, message, ..previous_status };
    (BTreeSet::new(), Some(Service { update_status: Some(status), ..service.clone() }))
}
