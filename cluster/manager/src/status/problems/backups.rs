//! Problems of volumes' data, and of backups and their checks.

use skep_cluster_api::{BackupHealth, DataProblem, OperationPurpose, VolumeCopy};
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{Node, Service};
use skep_cluster_store::View;
use skep_common::duration::SECOND_NS;

use super::{Context, Evaluation, Object};
use crate::volumes::inventory::find_problems;
use crate::volumes::role::backup_role;
use crate::volumes::{awaits_first_retry, backup_health};

/// How far the clock of an earlier leader may have been ahead.
const CLOCK_TOLERANCE_NS: i64 = 60 * SECOND_NS;

pub(super) fn check(context: Context<'_>, evaluation: &mut Evaluation) {
    let view = context.view;
    for volume_copy in view.volume_copies().values() {
        let may_have_problem =
            view.probed_problem(volume_copy) != DataProblem::None || view.node(&volume_copy.node_id).is_none();
        if may_have_problem
            && view.is_guarded(volume_copy)
            && let Some(cause) = view.data_problem(volume_copy)
        {
            let affected_object =
                Object::new("volume", &volume_copy.id, &volume_copy.name).on_node(&volume_copy.node_id);
            let remedy = "first check that the node's disk is mounted; `skep backup ls` shows what can be restored";
            evaluation.add(Kind::VolumeData, affected_object.of_service(user_of(view, volume_copy)), cause, remedy);
        }
    }
    for finding in find_problems(view, &context.reports.inventory) {
        let object = Object::new("volume", &finding.id, finding.volume).on_node(finding.node_id);
        evaluation.add(Kind::VolumeData, object.of_service(Some(finding.service)), finding.cause, finding.remedy);
    }
    if !context.reports.inventory.is_newer_than(view, 0) {
        // A new leader has not heard from all nodes yet.
        evaluation.mark_kind_unknown(Kind::VolumeData);
    }
    let health = backup_health(view, context.now_ns);
    if !health.is_empty() && backup_role(view).is_undecided {
        let cause = "this swarm was restored from a snapshot, and makes no backups yet";
        let remedy = "make sure that the original is gone, and run `skep backup resume --replace-original`; a drill takes `--drill` \
                      instead";
        evaluation.add(Kind::BackupFailed, Object::swarm(), cause, remedy);
    }
    for entry in &health {
        check_backups(context, entry, evaluation);
    }
    check_directories(context, evaluation);
}

/// Reports a directory target that a node has on its own disk. A single server's directory may well be copied elsewhere, but in a swarm
/// the other nodes could not restore from it.
fn check_directories(context: Context<'_>, evaluation: &mut Evaluation) {
    if context.members().nth(1).is_none() {
        return;
    }
    let is_silent = |node: &Node| context.reports.nodes.get(&node.id).is_none_or(|report| report.findings.is_none());
    for target in context.view.backup_targets() {
        let has_it = |node: &&Node| {
            let report = context.reports.nodes.get(&node.id);
            report.is_some_and(|report| report.findings_of(Kind::BackupCheck).any(|it| it.subject == target.url))
        };
        if let Some(node) = context.members().find(has_it) {
            let (url, name) = (&target.url, &target.name);
            let cause =
                format!("{url} is on the own disk of {}, so its backups are lost with that node", node.hostname());
            let remedy =
                format!("move the directory to a share that every node mounts at {url}, and back up to {name} again");
            evaluation.extend(Kind::BackupCheck, Object::new("backup-target", name, name), &cause, &remedy);
        } else if target.url.starts_with('/') && context.members().any(is_silent) {
            evaluation.mark_unknown(Kind::BackupCheck, &target.name);
        }
    }
}

fn user_of<'a>(view: &'a View, copy: &VolumeCopy) -> Option<&'a Service> {
    copy.parsed_slots().find_map(|(name, _)| view.existing_service(name))
}

fn check_backups(context: Context<'_>, health: &BackupHealth, evaluation: &mut Evaluation) {
    let view = context.view;
    let BackupHealth { target, volume, .. } = health;
    // Identify the backup problem by the volume's data ID if there is one. Unlike the ID of the per-node copy, it stays the same when the
    // volume moves to another node.
    let id = format!("{target}/{}", if health.data_id.is_empty() { &health.copy_id } else { &health.data_id });
    let volume_copy = view.volume_copies().get(&health.copy_id);
    let node_id = volume_copy.map_or("", |volume_copy| &volume_copy.node_id);
    let (affected_object, command) = match volume.as_str() {
        "" => (Object::new("swarm", &id, "swarm"), format!("`skep swarm snapshot save --target {target}`")),
        _ => (
            Object::new("volume", &id, volume)
                .on_node(node_id)
                .of_service(volume_copy.and_then(|volume_copy| user_of(view, volume_copy))),
            format!("`skep volume backup --target {target} {volume}`"),
        ),
    };
    if health.problem.is_empty() {
        if health.last_good_ns.saturating_sub(context.now_ns) > CLOCK_TOLERANCE_NS {
            let cause = format!("target {target}: the last backup is dated in the future, so its age is unknown");
            evaluation.add(
                Kind::BackupOverdue,
                affected_object,
                cause,
                format!("check the leader's clock, then run {command}"),
            );
        }
        return;
    }
    // Mark all backup problem kinds as unknown instead of resolved. `health` reports only the first problem that it finds, which may hide
    // others.
    for problem_kind in [Kind::BackupFailed, Kind::BackupOverdue, Kind::BackupCheck] {
        evaluation.mark_unknown(problem_kind, &id);
    }
    let Some(backup_operation) = view.volume_operations().get(&health.operation_id) else { return };
    if awaits_first_retry(view, backup_operation, context.now_ns) {
        return;
    }
    let repository = Object::new("backup-target", target, target);
    let (problem_kind, affected_object, command) = match backup_operation.purpose() {
        _ if !backup_operation.has_ended() => (Kind::BackupOverdue, affected_object, command),
        OperationPurpose::Check => (Kind::BackupCheck, repository, format!("`skep backup check {target}`")),
        OperationPurpose::Prune => (Kind::BackupCheck, repository, format!("`skep backup prune {target}`")),
        OperationPurpose::Verify if !backup_operation.is_recurring() => {
            (Kind::BackupCheck, affected_object, "the same `skep backup verify` again".to_owned())
        }
        OperationPurpose::Verify => {
            (Kind::BackupCheck, affected_object, format!("`skep backup verify --target {target} {volume}`"))
        }
        _ => (Kind::BackupFailed, affected_object, command),
    };
    let remedy = format!("see `skep volume ps`, remove the cause, and run {command}");
    let problem = evaluation.add(problem_kind, affected_object, format!("target {target}: {}", health.problem), remedy);
    problem.since_ns = if backup_operation.has_ended() { backup_operation.ended_ns } else { backup_operation.due_ns };
    problem.caused_by_node = context.absent_node(&problem.node_id).map(|it| it.id.to_string()).unwrap_or_default();
}
