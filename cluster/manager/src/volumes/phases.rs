//! The state machine of a volume operation such as a move, backup or restore. It decides when the operation starts, enters its next phase
//! or fails.

use skep_cluster_api::OperationPurpose::{Backup, Check, Move, Prune, Restore, SwarmBackup, Verify};
use skep_cluster_api::{BackupConsistency, StoreAction, VolumeOperation, VolumePhase};
use skep_cluster_model::{Node, NodeAvailability, Task};
use skep_cluster_store::{View, update};
use skep_common::duration::{self, SECOND_NS};

use super::history::History;
use super::requests::{check_tasks_can_stop, find_obstacle, wrong_source_data};
use super::restore::has_current_data;
use super::steps::store_details;
use super::tasks::{self, Verdict};
use super::{checks, sets, verify};
use crate::reconciler::{Decision, IdSource};

const TIMEOUT_DEFAULT_NS: i64 = 6 * 3600 * SECOND_NS;
/// How long a node may be down, for example while its agent restarts, before its operations fail.
const NODE_GRACE_NS: i64 = 30 * SECOND_NS;
/// Backups that a node runs at the same time.
const BACKUPS_PER_NODE: usize = 2;

/// Adds the volume operation's next state change to `decision`, or schedules a wakeup for when one may be due.
pub(super) fn advance_operation<'a>(
    history: &History<'a>,
    operation: &'a VolumeOperation,
    now_ns: i64,
    ids: IdSource<'_>,
    decision: &mut Decision,
) {
    let view = history.view;
    if operation.has_ended() {
        if operation.cleanup_nodes.iter().any(|node| view.node(node).is_none()) {
            let mut operation = operation.clone();
            operation.cleanup_nodes.retain(|node| view.node(node).is_some());
            decision.push_action(update(operation));
        }
        return;
    }
    if operation.phase() == VolumePhase::Scheduled && operation.is_recurring() {
        if now_ns < operation.due_ns {
            return decision.schedule_wakeup(operation.due_ns);
        }
        // If the previous attempt of this scheduled operation failed and something still blocks it, wait instead of failing again. The
        // first failure already shows the problem to users.
        if let Some(blocking_reason) =
            find_obstacle(view, operation).filter(|_| !history.failures_before(operation).is_empty())
        {
            return decision.changes.extend(wait(operation, blocking_reason));
        }
    }
    if let Some(error) = failure_reason(view, operation, now_ns, decision) {
        return decision.push_action(update(failed(operation, error, now_ns)));
    }
    if let Some(restore) = find_waiting_restore(view, operation) {
        let cancelled = failed(operation, format!("cancelled for the restore {}", restore.id), now_ns);
        return decision.push_action(update(VolumeOperation { is_cancelled: true, ..cancelled }));
    }
    if operation.holds_tasks() {
        decision.changes = tasks::stop_tasks(view, operation, now_ns, ids);
    } else if operation.purpose() == Check && operation.is_phase_done {
        decision.changes = checks::apply_findings(view, operation);
    }
    if decision.changes.is_empty() {
        let phase_actions = next_phase(history, operation, now_ns, decision);
        decision.changes.extend(phase_actions);
    }
}

/// The restore that waits only for this backup's upload. A slow target must not delay it, and it keeps the files that it replaces.
fn find_waiting_restore<'a>(view: &'a View, backup: &VolumeOperation) -> Option<&'a VolumeOperation> {
    if backup.purpose() != Backup || backup.phase() != VolumePhase::Uploading || backup.is_phase_done {
        return None;
    }
    view.operations().find(|restore| {
        restore.purpose() == Restore
            && restore.phase() == VolumePhase::Scheduled
            && !restore.is_cancelled
            && restore.destination == backup.source
            && restore.has_any_volume(&backup.volumes)
            && find_obstacle(view, restore).is_none()
    })
}

/// The store change that shows users what an operation waits for. `None` if that reason is already stored.
fn wait(operation: &VolumeOperation, error: String) -> Option<Vec<StoreAction>> {
    (operation.error != error).then(|| vec![update(VolumeOperation { error, ..operation.clone() })])
}

fn next_phase<'a>(
    history: &History<'a>,
    operation: &'a VolumeOperation,
    now_ns: i64,
    decision: &mut Decision,
) -> Option<Vec<StoreAction>> {
    let view = history.view;
    let enter_phase = |phase| vec![update(in_phase(operation, phase, now_ns))];
    let may_be_running =
        |task: &&Task| task.is_on_its_node() && operation.working_nodes().any(|node| task.node_id == node);
    let live_tasks = || tasks::affected_tasks(view, operation).into_iter().filter(may_be_running);
    match operation.phase() {
        VolumePhase::Scheduled => {
            match find_obstacle(view, operation).or_else(|| queue_reason(view, operation, now_ns)) {
                None => start(history, operation, now_ns),
                Some(reason) => wait(operation, reason),
            }
        }
        VolumePhase::Stopping => live_tasks().next().is_none().then(|| enter_phase(VolumePhase::Finalizing)),
        VolumePhase::Verifying => {
            verify_move(view, operation, now_ns, decision).map(|ended_operation| vec![update(ended_operation)])
        }
        _ if !operation.is_phase_done => None,
        // If a swarm job is using the volume, wait for it to finish before stopping any of the volume's tasks. A job cannot be stopped and
        // restarted.
        VolumePhase::Copying => match live_tasks().find(|task| task.job_iteration.is_some()) {
            None => Some(enter_phase(VolumePhase::Stopping)),
            Some(job) => {
                wait(operation, format!("waits for the job {}, which uses the volume", job.service_annotations.name))
            }
        },
        VolumePhase::Finalizing if operation.purpose() == Backup => Some(enter_phase(VolumePhase::Uploading)),
        VolumePhase::Finalizing => {
            let mut actions = tasks::switch_to_destination(view, operation, view.node(&operation.destination)?);
            let is_volume_move = operation.purpose() == Move;
            if !is_volume_move {
                actions.extend(view.mark_jobs_as_not_run(&operation.volumes));
            }
            let phase = if is_volume_move { VolumePhase::Verifying } else { VolumePhase::Complete };
            actions
                .push(update(VolumeOperation { has_switched: is_volume_move, ..in_phase(operation, phase, now_ns) }));
            Some(actions)
        }
        VolumePhase::Uploading => Some(match checks::summarize_findings(view, operation) {
            Some(error) => vec![update(failed(operation, error, now_ns))],
            None => enter_phase(VolumePhase::Complete),
        }),
        VolumePhase::Complete | VolumePhase::Failed => None,
    }
}

fn in_phase(operation: &VolumeOperation, phase: VolumePhase, now_ns: i64) -> VolumeOperation {
    let ended_ns = if phase >= VolumePhase::Complete { now_ns } else { 0 };
    VolumeOperation { phase: phase.into(), is_phase_done: false, error: String::new(), ended_ns, ..operation.clone() }
}

/// Returns the operation marked as failed. A move that has already switched its tasks to the destination is not undone, because the
/// destination may have new writes.
pub(super) fn failed(operation: &VolumeOperation, error: String, now_ns: i64) -> VolumeOperation {
    let failed_while_finalizing = operation.phase() == VolumePhase::Finalizing && operation.purpose() != Backup;
    VolumeOperation {
        error,
        failed_while_finalizing,
        keeps_source: operation.has_switched,
        ..in_phase(operation, VolumePhase::Failed, now_ns)
    }
}

/// Whether the operation has a phase in which the volume's tasks are stopped.
pub(super) fn stops_tasks(operation: &VolumeOperation) -> bool {
    let is_stop_consistency =
        operation.backup.as_ref().is_some_and(|policy| policy.consistency() == BackupConsistency::Stop);
    matches!(operation.purpose(), Move | Restore) || operation.purpose() == Backup && is_stop_consistency
}

fn start<'a>(history: &History<'a>, operation: &'a VolumeOperation, now_ns: i64) -> Option<Vec<StoreAction>> {
    let view = history.view;
    let phase = if stops_tasks(operation) { VolumePhase::Copying } else { VolumePhase::Uploading };
    let cleanup_nodes = operation.working_nodes().map(str::to_owned).collect();
    let started_operation = VolumeOperation { started_ns: now_ns, cleanup_nodes, ..in_phase(operation, phase, now_ns) };
    let details = match operation.purpose() {
        Backup => sets::source_details(view, operation),
        Verify if operation.is_recurring() => match verify::scheduled_details(history, operation) {
            Some(details) => details,
            None => return wait(operation, "waits for the next backup".to_owned()),
        },
        _ => return Some(vec![update(started_operation)]),
    };
    Some(store_details(view, &operation.id, details).into_iter().chain([update(started_operation)]).collect())
}

/// Whether `operation` has to wait for `other_operation`, which works on the same repository.
fn conflicts_in_repository(operation: &VolumeOperation, other_operation: &VolumeOperation, now_ns: i64) -> bool {
    let other_starts_soon = || {
        other_operation.phase() == VolumePhase::Scheduled
            && other_operation.due_ns <= now_ns
            && other_operation.error.is_empty()
    };
    match (operation.purpose(), other_operation.purpose()) {
        (Prune, _) | (_, Prune) | (Check, Check | Backup | SwarmBackup) | (Backup | SwarmBackup, Check) => {
            other_operation.is_running()
        }
        // The backup's retention could remove the snapshots that the restore has chosen.
        (Backup, Restore) => {
            other_operation.phase() <= VolumePhase::Copying
                && operation.volumes.contains(&other_operation.snapshot_volume)
                && other_operation.nodes().any(|node| node == operation.source)
        }
        (Verify, Backup) => {
            operation.is_recurring()
                && other_operation.source == operation.source
                && other_operation.has_any_volume(&operation.volumes)
                && other_starts_soon()
        }
        _ => false,
    }
}

/// Why `operation` has to wait for another operation on the same copy of a volume, or on the same repository.
fn queue_reason(view: &View, operation: &VolumeOperation, now_ns: i64) -> Option<String> {
    let conflicts_with = |other_operation: &VolumeOperation| {
        // A backup verification does not conflict here, because it works on scratch volumes.
        let awaits_cleanup = |node: &str| {
            other_operation.purpose() != Verify
                && other_operation.cleanup_nodes.iter().any(|cleanup_node| cleanup_node == node)
        };
        operation.working_nodes().any(awaits_cleanup) && other_operation.has_any_volume(&operation.volumes)
            || other_operation.target() == operation.target()
                && conflicts_in_repository(operation, other_operation, now_ns)
    };
    let is_backup_on_same_node = |other_operation: &&VolumeOperation| {
        other_operation.is_running() && other_operation.is_backup() && other_operation.source == operation.source
    };
    if let Some(other_operation) = view.operations().find(|other_operation| conflicts_with(other_operation)) {
        return Some(format!(
            "waits for the {} {} to end and clean up",
            other_operation.kind_name(),
            other_operation.id
        ));
    }
    let is_node_busy =
        operation.is_backup() && view.operations().filter(is_backup_on_same_node).count() >= BACKUPS_PER_NODE;
    is_node_busy.then(|| "waits for other backups on its node".to_owned())
}

fn failure_reason(view: &View, operation: &VolumeOperation, now_ns: i64, decision: &mut Decision) -> Option<String> {
    if operation.is_installing_restore() {
        return view.node(&operation.destination).is_none().then(|| "the destination node was removed".to_owned());
    }
    // The snapshot is already saved, so the operation can no longer fail.
    if operation.phase() == VolumePhase::Uploading && operation.is_phase_done {
        return None;
    }
    if operation.is_cancelled {
        return Some("cancelled".to_owned());
    }
    let mut is_time_reached = |time_ns: i64| {
        if now_ns < time_ns {
            decision.schedule_wakeup(time_ns);
        }
        now_ns >= time_ns
    };
    let timeout_ns = if operation.timeout_ns > 0 { operation.timeout_ns } else { TIMEOUT_DEFAULT_NS };
    // A missed scheduled run is still executed, however late it is.
    let is_waiting_or_running = operation.is_running() || !operation.error.is_empty() && !operation.is_recurring();
    let since_ns =
        if operation.is_running() { operation.started_ns } else { operation.meta.unwrap_or_default().updated_at_ns };
    if is_waiting_or_running && is_time_reached(since_ns.saturating_add(timeout_ns)) {
        let cause = if operation.error.is_empty() { "raise --timeout" } else { &operation.error };
        return Some(format!(
            "timed out after {} while {}: {cause}",
            duration::display(timeout_ns),
            operation.phase_name()
        ));
    }
    for id in operation.working_nodes().filter(|node| !operation.has_switched || *node == operation.destination) {
        let Some(node) = view.node(id) else { return Some(format!("node {id} was removed")) };
        // If a move's destination is down while its tasks are stopped, fail without a grace period, because the tasks could be running on
        // the source instead.
        let costs_downtime = operation.purpose() == Move && operation.holds_tasks() && id == operation.destination;
        if node.is_down() && (costs_downtime || is_time_reached(node.status.since_ns.saturating_add(NODE_GRACE_NS))) {
            return Some(format!("node {} is down", node.hostname()));
        }
    }
    if !operation.is_running() {
        let has_down_node = operation.working_nodes().filter_map(|id| view.node(id)).any(Node::is_down);
        return find_obstacle(view, operation).filter(|_| !has_down_node);
    }
    (operation.phase() <= VolumePhase::Finalizing).then(|| changed_precondition(view, operation))?
}

/// Checks the preconditions of a volume operation again. Returns an error message if the swarm has changed since the request in a way that
/// would prevent the tasks from restarting with their data.
fn changed_precondition(view: &View, operation: &VolumeOperation) -> Option<String> {
    if let Err(error) = check_tasks_can_stop(view, operation) {
        return Some(error.to_string());
    }
    if operation.purpose() == Restore && has_current_data(view, &operation.volumes, &operation.source) {
        let node = view.node_name(&operation.source);
        return Some(format!("node {node} is back with the volume, whose data is newer than the backup"));
    }
    if let Some(problem) = wrong_source_data(view, operation) {
        return Some(problem);
    }
    if operation.purpose() != Move {
        return None;
    }
    let (source, destination) = (view.node(&operation.source)?, view.node(&operation.destination)?);
    if destination.spec.availability != NodeAvailability::Active {
        return Some(format!("node {} is no longer active", destination.hostname()));
    }
    if operation.is_for_drain && !operation.holds_tasks() && source.spec.availability != NodeAvailability::Drain {
        return Some(format!("cancelled: node {} is no longer drained", source.hostname()));
    }
    let names = view.connected_volumes(&operation.volumes, &operation.source);
    (names.iter().filter(|name| !skep_cluster_model::is_directory(name)).ne(&operation.volumes))
        .then(|| "a service mounts more volumes than when the move began: start it again".to_owned())
}

/// Returns the finished move once its tasks have either run successfully on the moved data or failed.
fn verify_move(
    view: &View,
    operation: &VolumeOperation,
    now_ns: i64,
    decision: &mut Decision,
) -> Option<VolumeOperation> {
    let to_completed = || in_phase(operation, VolumePhase::Complete, now_ns);
    match tasks::judge_moved_tasks(view, operation) {
        Verdict::ProvedAt(time_ns) if now_ns < time_ns => {
            // Clamp timestamps that are in the future, because the tasks may have started while the clock was ahead.
            for task in view.tasks_using_volumes(&operation.volumes, &operation.destination) {
                decision.changes.extend(task.clamp_timestamps(now_ns).map(|task| vec![update(task)]));
            }
            decision.schedule_wakeup(time_ns);
            None
        }
        Verdict::ProvedAt(_) => Some(to_completed()),
        Verdict::Starting => None,
        Verdict::Untested => Some(VolumeOperation { keeps_source: true, ..to_completed() }),
        Verdict::Failed(error) => Some(failed(operation, error, now_ns)),
    }
}
