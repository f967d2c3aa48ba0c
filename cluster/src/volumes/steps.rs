//! The steps that nodes execute in each phase of an operation, and how their outcome is stored. Pure.

use super::phases::failed;
use super::requests::find_target;
use crate::api::VolumeOperationKind::{Backup, Move, Prune, Restore, SwarmBackup};
use crate::api::{
    BackupTarget, BlobKind, ObjectKind, RepositoryAccess, StoreAction, VolumeAction, VolumeCopy, VolumeOperation,
    VolumePhase, VolumeStep, VolumeStepResult,
};
use crate::error::Error;
use crate::model::{Blob, Node};
use crate::store::{View, remove, update};

/// Stands for the leader's own node.
pub(crate) const LEADER: &str = "";

/// Steps that are executed in order, and repeated from the first after a temporary error.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Job {
    pub operation_id: String,
    pub phase: VolumePhase,
    /// With the ID of the node that executes each.
    pub steps: Vec<(String, VolumeAction)>,
}

impl Job {
    /// Its operation, unless that no longer needs this job.
    pub(crate) fn operation<'a>(&self, view: &'a View) -> Option<&'a VolumeOperation> {
        let operation: &VolumeOperation = view.volume_operations().get(&self.operation_id)?;
        pending_jobs(operation).contains(self).then_some(operation)
    }

    /// The change that shows users why the job is being repeated, unless they see that already.
    pub(crate) fn record_retry(&self, view: &View, error: &str) -> Option<StoreAction> {
        let stored = self.operation(view)?;
        let mut operation = stored.clone();
        if operation.has_ended() {
            // Its `error` is the outcome. Notes are separated by semicolons.
            let note = self.cleanup_note_prefix() + &error.replace(';', ",");
            if !operation.note.contains(&note) {
                self.remove_cleanup_note(&mut operation);
                operation.add_note(&note);
            }
        } else {
            error.clone_into(&mut operation.error);
        }
        (operation != *stored).then(|| update(operation))
    }

    fn cleanup_note_prefix(&self) -> String {
        format!("the cleanup on node {} is blocked: ", self.steps.first().map_or("", |(node, _)| node))
    }

    fn remove_cleanup_note(&self, operation: &mut VolumeOperation) {
        let prefix = self.cleanup_note_prefix();
        operation.note =
            Vec::from_iter(operation.note.split("; ").filter(|note| !note.starts_with(&prefix))).join("; ");
    }

    /// The change that stores the job's final outcome.
    pub(crate) fn record_result(
        &self,
        view: &View,
        result: &VolumeStepResult,
        bytes: u64,
        now_ns: i64,
    ) -> Option<StoreAction> {
        let mut operation = self.operation(view)?.clone();
        operation.add_note(&result.note);
        if operation.has_ended() {
            self.remove_cleanup_note(&mut operation);
            operation.cleanup_nodes.retain(|node| self.steps.iter().all(|(done, _)| done != node));
        } else if result.error.is_empty() {
            (operation.is_phase_done, operation.bytes) = (true, operation.bytes.max(bytes));
            operation.error.clear();
            if let Some(snapshot) = result.snapshots.first() {
                operation.snapshot_id.clone_from(&snapshot.id);
            }
        } else {
            operation = failed(&operation, result.error.clone(), now_ns);
        }
        Some(update(operation))
    }
}

/// What nodes have to do for an operation now. The jobs are independent of each other.
pub(crate) fn pending_jobs(operation: &VolumeOperation) -> Vec<Job> {
    use VolumeAction as Action;
    use VolumePhase::{Copying, Finalizing, Uploading};
    let job = |steps: &[(&str, Action)]| Job {
        operation_id: operation.id.clone(),
        phase: operation.phase(),
        steps: steps.iter().map(|(node, action)| ((*node).to_owned(), *action)).collect(),
    };
    if operation.has_ended() {
        return operation.cleanup_nodes.iter().map(|node| job(&[(node, cleanup_action(operation, node))])).collect();
    }
    let (from, to) = (operation.source.as_str(), operation.destination.as_str());
    vec![match (operation.kind(), operation.phase()) {
        _ if operation.is_phase_done => return Vec::new(),
        (Move, Copying) => job(&[(from, Action::Offer), (to, Action::Receive)]),
        (Move, Finalizing) => {
            job(&[(from, Action::Lock), (from, Action::Offer), (to, Action::Receive), (to, Action::Install)])
        }
        (Restore, Copying) => job(&[(to, Action::Download)]),
        (Restore, Finalizing) => job(&[(to, Action::Install)]),
        (Backup, Copying | Finalizing) => job(&[(from, Action::Stage)]),
        (Backup, Uploading) => job(&[(from, Action::BackUp)]),
        (SwarmBackup, Uploading) => job(&[(LEADER, Action::BackUpSwarm)]),
        (Prune, Uploading) => job(&[(LEADER, Action::Prune)]),
        _ => return Vec::new(),
    }]
}

fn cleanup_action(operation: &VolumeOperation, node: &str) -> VolumeAction {
    match (operation.kind(), operation.has_switched, node == operation.source) {
        (Move, true, true) if operation.keeps_source => VolumeAction::KeepSource,
        (Move, true, true) => VolumeAction::DeleteSource,
        (Move, false, false) if !operation.keeps_source => VolumeAction::Discard,
        _ => VolumeAction::Release,
    }
}

/// The request for a step, with the secrets that this step needs and no others.
pub(crate) fn build_step(view: &View, operation: &VolumeOperation, action: VolumeAction) -> Result<VolumeStep, Error> {
    let mut step = VolumeStep { action: action.into(), operation: Some(operation.clone()), ..VolumeStep::default() };
    match action {
        VolumeAction::BackUp | VolumeAction::BackUpSwarm | VolumeAction::Download | VolumeAction::Prune => {
            step.repository = Some(repository_access(view, find_target(view, operation.target())?)?);
        }
        VolumeAction::Receive => {
            step.peer_addr = view.node(&operation.source).and_then(Node::data_path).unwrap_or_default().to_owned();
            for (service, _) in view.volume_users(&operation.volumes, &operation.source) {
                let container = &service.spec.task.container;
                let login = view.blobs().get(container.registry_login.as_str()).and_then(|blob| current_data(blob));
                let login = login.and_then(|data| String::from_utf8(data).ok());
                step.images.insert(container.image.clone(), login.unwrap_or_else(|| container.registry_auth.clone()));
            }
        }
        _ => {}
    }
    Ok(step)
}

fn current_data(blob: &Blob) -> Option<Vec<u8>> {
    blob.version(blob.version).map(|version| version.data.to_vec())
}

pub(crate) fn repository_access(view: &View, target: &BackupTarget) -> Result<RepositoryAccess, Error> {
    let secret = |name: &str| {
        let data =
            view.blobs_named(name).find(|blob| blob.kind == BlobKind::Secret).and_then(|blob| current_data(blob));
        // The name is left out: a user may have passed the password itself.
        data.ok_or_else(|| {
            Error::bad_argument("secret not found: --password and --credentials take names from `skep secret ls`")
        })
    };
    let credentials =
        if target.credentials_secret.is_empty() { Vec::new() } else { secret(&target.credentials_secret)? };
    Ok(RepositoryAccess { url: target.url.clone(), password: secret(&target.password_secret)?, credentials })
}

/// The changes after a node was asked whether it has a volume. They conflict if the copy was changed meanwhile.
pub(crate) fn record_probe(copy: &VolumeCopy, exists: bool) -> Vec<StoreAction> {
    let confirmed = || update(VolumeCopy { is_unconfirmed: false, ..copy.clone() });
    match (exists, copy.is_unconfirmed) {
        (true, true) => vec![confirmed()],
        (true, false) => Vec::new(),
        // Its slots wait for a restore.
        (false, true) if !copy.slots.is_empty() => Vec::new(),
        // A user has removed it. The update is there for its version check.
        (false, _) => vec![confirmed(), remove(ObjectKind::VolumeCopy, &copy.id)],
    }
}
