//! The steps that nodes execute in each phase of a volume operation, and how their outcome is stored. This module does no I/O.

use itertools::Itertools;
use prost::Message;
use skep_cluster_api::OperationPurpose::{Backup, Check, Move, Prune, Restore, SwarmBackup, Verify};
use skep_cluster_api::{
    BackupTarget, BlobKind, CheckReport, ContainerSpec, OperationDetails, RepositoryAccess, StoreAction, VolumeAction,
    VolumeOperation, VolumePhase, VolumeStep, VolumeStepResult,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Blob, Mode, Node, blob_references};
use skep_cluster_store::{View, update};

use super::history::last_restore_ns;
use super::phases::failed;
use super::requests::find_target;
use super::role::{backup_role, maintains_repositories, write_refusal};
use super::sets::source_details;
use super::{checks, data, verify};

/// For this long after a restore, scheduled backups of the volume remove no snapshot, because the operator may need another attempt.
const RECOVERY_NS: u64 = 24 * 3600 * skep_common::duration::SECOND_NS.unsigned_abs();

/// The maximum size of an operation's details, which must fit into a transaction whatever a node returns.
const DETAILS_BYTES_MAX: usize = 900 << 10;

/// The placeholder node ID that stands for the leader's own node.
pub const LEADER: &str = "";

/// Steps that are executed in order, and repeated from the first after a temporary error.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Job {
    pub operation_id: String,
    pub phase: VolumePhase,
    /// The steps, each with the ID of the node that executes it.
    pub steps: Vec<(String, VolumeAction)>,
}

impl Job {
    /// Looks up the volume operation that this job belongs to. Returns `None` if the operation was removed or this job is no longer among
    /// its pending jobs.
    pub fn operation<'a>(&self, view: &'a View) -> Option<&'a VolumeOperation> {
        let operation: &VolumeOperation = view.volume_operations().get(&self.operation_id)?;
        pending_jobs(operation).contains(self).then_some(operation)
    }

    /// The store change that shows users why the job is being retried. `None` if that reason is already stored.
    pub(crate) fn record_retry(&self, view: &View, error: &str) -> Option<StoreAction> {
        let stored_operation = self.operation(view)?;
        let mut operation = stored_operation.clone();
        if operation.has_ended() {
            // Store the cleanup error in `note`, because the `error` field of a finished volume operation holds its final result. Replace
            // semicolons, because they separate the entries in `note`.
            let note = self.cleanup_note_prefix() + &error.replace(';', ",");
            if !operation.note.contains(&note) {
                self.remove_cleanup_note(&mut operation);
                operation.add_note(&note);
            }
        } else {
            error.clone_into(&mut operation.error);
        }
        (operation != *stored_operation).then(|| update(operation))
    }

    fn cleanup_note_prefix(&self) -> String {
        format!("the cleanup on node {} is blocked: ", self.steps.first().map_or("", |(node, _)| node))
    }

    fn remove_cleanup_note(&self, operation: &mut VolumeOperation) {
        let prefix = self.cleanup_note_prefix();
        operation.note =
            Vec::from_iter(operation.note.split("; ").filter(|note| !note.starts_with(&prefix))).join("; ");
    }

    /// The changes that store the job's final outcome.
    pub fn record_result(
        &self,
        view: &View,
        result: &VolumeStepResult,
        processed_bytes: u64,
        now_ns: i64,
    ) -> Vec<StoreAction> {
        let Some(mut operation) = self.operation(view).cloned() else { return Vec::new() };
        operation.add_note(&result.note);
        if operation.has_ended() {
            self.remove_cleanup_note(&mut operation);
            operation.cleanup_nodes.retain(|node| self.steps.iter().all(|(step_node, _)| step_node != node));
            return vec![update(operation)];
        }
        let details = details_with_result(view, &operation, result);
        if details.encoded_len() > DETAILS_BYTES_MAX {
            return vec![update(failed(&operation, "the node's result is too large to store".to_owned(), now_ns))];
        }
        let mut actions = Vec::new();
        if result.error.is_empty() {
            (operation.is_phase_done, operation.bytes) = (true, operation.bytes.max(processed_bytes));
            operation.error.clear();
            let main_snapshot =
                result.snapshots.iter().find_or_first(|snapshot| snapshot.volume == operation.snapshot_volume);
            if let Some(snapshot) = main_snapshot.filter(|_| operation.purpose() != Check) {
                operation.snapshot_id.clone_from(&snapshot.id);
            }
            if operation.purpose() == Backup {
                actions = data::record_identities(view, &operation.source, &details.identities);
            }
        } else {
            operation = failed(&operation, result.error.clone(), now_ns);
        }
        actions.extend(store_details(view, &operation.id, details));
        actions.push(update(operation));
        actions
    }
}

fn details_with_result(view: &View, operation: &VolumeOperation, result: &VolumeStepResult) -> OperationDetails {
    let mut details: OperationDetails = view.record(&operation.id).cloned().unwrap_or_default();
    details.output.clone_from(&result.output);
    if result.error.is_empty() {
        details
            .identities
            .extend(result.identities.clone().into_iter().filter(|(name, _)| operation.volumes.contains(name)));
        match operation.purpose() {
            Backup | SwarmBackup => details.saved.clone_from(&result.entries),
            Check => checks::record_findings(view, operation.target(), result, &mut details),
            _ => {}
        }
    } else if matches!(operation.purpose(), Restore | Verify) {
        // The node sends a report if it has met damage.
        details.check = result.check.is_some().then(CheckReport::default);
    }
    details
}

/// The change that stores an operation's details, if they have changed.
pub(crate) fn store_details(view: &View, id: &str, details: OperationDetails) -> Option<StoreAction> {
    let has_changed = *view.record(id).unwrap_or(&OperationDetails::default()) != details;
    has_changed.then(|| view.put_record(id, details))
}

/// Returns the jobs that nodes must run in the current phase of a volume operation. Each job is a sequence of steps, and different jobs can
/// run concurrently.
pub fn pending_jobs(operation: &VolumeOperation) -> Vec<Job> {
    use VolumeAction as Action;
    use VolumePhase::{Copying, Finalizing, Uploading};
    let new_job = |steps: &[(&str, Action)]| Job {
        operation_id: operation.id.clone(),
        phase: operation.phase(),
        steps: steps.iter().map(|(node, action)| ((*node).to_owned(), *action)).collect(),
    };
    if operation.has_ended() {
        return operation
            .cleanup_nodes
            .iter()
            .map(|node| new_job(&[(node, cleanup_action(operation, node))]))
            .collect();
    }
    let (source_node, destination_node) = (operation.source.as_str(), operation.destination.as_str());
    vec![match (operation.purpose(), operation.phase()) {
        _ if operation.is_phase_done => return Vec::new(),
        (Move, Copying) => new_job(&[(source_node, Action::Offer), (destination_node, Action::Receive)]),
        (Move, Finalizing) => new_job(&[
            (source_node, Action::Lock),
            (source_node, Action::Offer),
            (destination_node, Action::Receive),
            (destination_node, Action::Install),
        ]),
        (Restore, Copying) => new_job(&[(destination_node, Action::Download)]),
        (Restore, Finalizing) => new_job(&[(destination_node, Action::Install)]),
        (Backup, Copying | Finalizing) => new_job(&[(source_node, Action::Stage)]),
        (Backup, Uploading) => new_job(&[(source_node, Action::BackUp)]),
        (SwarmBackup, Uploading) => new_job(&[(LEADER, Action::BackUpSwarm)]),
        (Prune, Uploading) => new_job(&[(LEADER, Action::Prune)]),
        (Check, Uploading) => new_job(&[(LEADER, Action::Check)]),
        (Verify, Uploading) => new_job(&[(source_node, Action::Verify)]),
        _ => return Vec::new(),
    }]
}

fn cleanup_action(operation: &VolumeOperation, node: &str) -> VolumeAction {
    match (operation.purpose(), operation.has_switched, node == operation.source) {
        (Move, true, true) if operation.keeps_source => VolumeAction::KeepSource,
        (Move, true, true) => VolumeAction::DeleteSource,
        (Move, false, false) if !operation.keeps_source => VolumeAction::Discard,
        _ => VolumeAction::Release,
    }
}

/// Builds the request for one step of a volume operation, with only the secrets that this step needs.
pub fn build_step(view: &View, operation: &VolumeOperation, action: VolumeAction) -> Result<VolumeStep, Error> {
    use VolumeAction as Action;
    let mut volume_step = VolumeStep {
        action: action.into(),
        operation: Some(operation.clone()),
        details: view
            .record(&operation.id)
            .cloned()
            .or_else(|| matches!(operation.purpose(), Backup | Move).then(|| source_details(view, operation))),
        writer: backup_role(view).writer,
        is_read_only: !maintains_repositories(view),
        ..VolumeStep::default()
    };
    if matches!(
        action,
        Action::BackUp | Action::BackUpSwarm | Action::Download | Action::Prune | Action::Check | Action::Verify
    ) {
        write_refusal(view, operation).map_or(Ok(()), |reason| Err(Error::conflict(reason)))?;
        volume_step.repository = Some(repository_access(view, find_target(view, operation.target())?)?);
    }
    if has_no_replica_on_source(view, operation) {
        for policy in volume_step.operation.iter_mut().flat_map(|operation| &mut operation.backup) {
            (policy.pre_hook, policy.post_hook) = (Vec::new(), Vec::new());
        }
    }
    let is_in_recovery = || {
        let age_ns = last_restore_ns(view, operation).map(|restored_ns| operation.started_ns.abs_diff(restored_ns));
        operation.is_recurring() && age_ns.is_some_and(|age_ns| age_ns < RECOVERY_NS)
    };
    match action {
        Action::BackUp if is_in_recovery() => {
            let own_policy = volume_step.operation.iter_mut().flat_map(|operation| &mut operation.backup);
            let other_policies = volume_step.details.iter_mut().flat_map(|details| &mut details.other_policies);
            own_policy.chain(other_policies).for_each(|policy| policy.keep = None);
        }
        Action::Receive => {
            volume_step.peer_addr =
                view.node(&operation.source).and_then(Node::data_path).unwrap_or_default().to_owned();
            let mounting_slots = view.volume_users(&operation.volumes, &operation.source);
            volume_step
                .images
                .extend(mounting_slots.iter().map(|(service, _)| image_with_login(view, &service.spec.task.container)));
        }
        Action::Verify => {
            let task = verify::build_task(view, operation, volume_step.details.get_or_insert_default())?;
            for (_, reference) in blob_references(&task.spec.container) {
                let secret_or_config = view.blobs().get(reference.blob_id.as_str());
                volume_step.blobs.push(
                    secret_or_config
                        .and_then(|secret_or_config| secret_or_config.to_node_assignment(reference.version))
                        .ok_or_else(|| {
                            Error::not_found(format!(
                                "a secret or config of service {} no longer exists",
                                operation.service
                            ))
                        })?,
                );
            }
            volume_step.images.extend([image_with_login(view, &task.spec.container)]);
            volume_step.task = Some(task.into());
        }
        _ => {}
    }
    Ok(volume_step)
}

/// Whether all replicas of the operation's service, if it has any, are on other nodes. Its hooks then have nothing to prepare. A replica
/// that merely fails to run does not count, so that a backup without its dump is not mistaken for a good one.
fn has_no_replica_on_source(view: &View, operation: &VolumeOperation) -> bool {
    view.existing_service(&operation.service).is_some_and(|service| {
        let tasks = view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run() && task.is_on_its_node());
        let elsewhere = tasks.filter(|task| task.node_id != operation.source.as_str()).unique_by(|task| task.slot);
        service.spec.mode == Mode::Replicated(elsewhere.count() as u64)
    })
}

fn image_with_login(view: &View, container: &ContainerSpec) -> (String, String) {
    let registry_credentials = view.blobs().get(container.registry_login.as_str()).and_then(|blob| current_data(blob));
    let registry_credentials = registry_credentials.and_then(|data| String::from_utf8(data).ok());
    (container.image.clone(), registry_credentials.unwrap_or_else(|| container.registry_auth.clone()))
}

fn current_data(blob: &Blob) -> Option<Vec<u8>> {
    blob.version(blob.version).map(|version| version.data.to_vec())
}

pub(crate) fn repository_access(view: &View, target: &BackupTarget) -> Result<RepositoryAccess, Error> {
    let read_secret = |name: &str| {
        skep_cluster_model::check_may_leave_managers(view.proxy_options(), name).map_err(Error::bad_argument)?;
        let secret_value =
            view.blobs_named(name).find(|blob| blob.kind == BlobKind::Secret).and_then(|blob| current_data(blob));
        // The error omits the secret's name, because a user may have passed the password itself as the name.
        secret_value.ok_or_else(|| {
            Error::bad_argument("secret not found: --password and --credentials take names from `skep secret ls`")
        })
    };
    let credentials =
        if target.credentials_secret.is_empty() { Vec::new() } else { read_secret(&target.credentials_secret)? };
    Ok(RepositoryAccess { url: target.url.clone(), password: read_secret(&target.password_secret)?, credentials })
}
