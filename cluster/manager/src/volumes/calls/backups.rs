//! Control API for backup targets, and validation of services' volume settings.

use std::sync::atomic::AtomicU64;

use itertools::Itertools;
use skep_cluster_api::{
    BackupConsistency, BackupPolicy, BackupTarget, BackupTargetRequest, BackupTargetResponse, BlobKind,
    PutBackupTargetRequest, VolumeAction, VolumeOperation, VolumeStep, VolumeStepResult,
};
use skep_cluster_model::calendar::Calendar;
use skep_cluster_model::error::Error;
use skep_cluster_model::{Blob, Cluster, Mode, Schedule, ServiceSpec};
use skep_cluster_store::{View, update};
use skep_common::ErrorKind;
use skep_common::names::check_swarm_name;

use crate::control::ControlService;
use crate::volumes::checks::doubt_saved_backups;
use crate::volumes::requests::find_target;
use crate::volumes::state_password::{Content, check_content, check_target};
use crate::volumes::steps::{LEADER, repository_access};
use crate::volumes::{check_backup_labels, remove_operation};

impl ControlService {
    pub(super) async fn put_backup_target(
        &self,
        request: PutBackupTargetRequest,
    ) -> Result<BackupTargetResponse, Error> {
        let backup_target = request.target.unwrap_or_default();
        crate::control::spec::check_encoded_size("a backup target", &backup_target)?;
        let name = &backup_target.name;
        check_swarm_name(name)
            .map_err(|error| Error::bad_argument(format!("invalid backup target name {name:?}: {error}")))?;
        backup_target.swarm_snapshots.iter().try_for_each(check_schedule)?;
        let view = self.read_linearizable_view().await?;
        let stored_target = find_target(&view, name).ok();
        let access = repository_access(&view, &backup_target)?;
        if stored_target
            .is_none_or(|stored_target| request.replace && repository_access(&view, stored_target).ok() != Some(access))
        {
            // A repository that the target has used before is not created again: its disk may not be mounted.
            let is_known = stored_target.is_some_and(|stored_target| stored_target.url == backup_target.url);
            let action = if is_known { VolumeAction::ListSnapshots } else { VolumeAction::OpenRepository };
            self.run_repository_step(&backup_target, action, VolumeStep::default()).await?;
        }
        self.decide_and_commit(|view| {
            if request.replace {
                find_target(view, name)?;
            } else if find_target(view, name).is_ok() {
                return Err(Error::conflict(format!(
                    "backup target {name} already exists: use `skep backup target update`"
                )));
            }
            repository_access(view, &backup_target)?;
            check_target(view, &backup_target)?;
            let mut cluster = cluster_without_target(view, name)?;
            // Two targets must not share a URL, because a prune blocks concurrent backups only for its own target.
            if let Some(other_target) =
                cluster.backup_targets.iter().find(|other_target| other_target.url == backup_target.url)
            {
                return Err(Error::conflict(format!(
                    "backup target {} already has this URL: use that one",
                    other_target.name
                )));
            }
            cluster.backup_targets.push(backup_target.clone());
            let mut actions = vec![update(cluster)];
            if !find_target(view, name).is_ok_and(|stored_target| stored_target.url == backup_target.url) {
                actions.extend(doubt_saved_backups(view, name, self.env.random.id(), self.env.clock.now_ns()));
            }
            Ok((actions, ()))
        })
        .await?;
        Ok(BackupTargetResponse {})
    }

    pub(super) async fn remove_backup_target(
        &self,
        request: BackupTargetRequest,
    ) -> Result<BackupTargetResponse, Error> {
        let name = &request.name;
        self.decide_and_commit(|view| {
            find_target(view, name)?;
            let services = view.services().values().filter(|service| !service.pending_delete);
            let using_services =
                services.filter(|service| service.spec.backups.iter().any(|policy| policy.target == *name));
            let using_services = using_services.map(|service| service.name()).join(", ");
            if !using_services.is_empty() {
                return Err(Error::in_use(format!(
                    "backup target {name} is in use by {using_services}: use `service update --volume-backup-rm`"
                )));
            }
            let unfinished_operations =
                || view.operations().filter(|operation| operation.target() == name && !operation.has_ended());
            if unfinished_operations().any(VolumeOperation::is_running) {
                return Err(Error::in_use(format!(
                    "backup target {name} is in use by a running operation: see `skep volume ps`"
                )));
            }
            let maintenance_operations = unfinished_operations().filter(|operation| operation.volumes.is_empty());
            let remove_actions = maintenance_operations.flat_map(|operation| remove_operation(view, &operation.id));
            Ok((remove_actions.chain([update(cluster_without_target(view, name)?)]).collect(), ()))
        })
        .await?;
        Ok(BackupTargetResponse {})
    }

    pub(super) async fn list_snapshots(&self, target: &str) -> Result<VolumeStepResult, Error> {
        let view = self.read_linearizable_view().await?;
        self.run_repository_step(find_target(&view, target)?, VolumeAction::ListSnapshots, VolumeStep::default()).await
    }

    /// Runs an action on a backup repository from the leader's node. Clients cannot run it themselves, because the control API never
    /// returns a secret's data.
    pub(super) async fn run_repository_step(
        &self,
        target: &BackupTarget,
        action: VolumeAction,
        step_request: VolumeStep,
    ) -> Result<VolumeStepResult, Error> {
        let step_transport = self
            .volume_steps
            .as_ref()
            .ok_or_else(|| Error::not_supported("this manager was started without backup support"))?;
        let volume_step = VolumeStep {
            action: action.into(),
            operation: Some(VolumeOperation { id: self.env.random.id(), ..VolumeOperation::default() }),
            repository: Some(repository_access(&self.store.view(), target)?),
            ..step_request
        };
        let result = step_transport.run_step(LEADER, volume_step, &AtomicU64::new(0)).await;
        if result.error.is_empty() { Ok(result) } else { Err(Error::new(ErrorKind::Conflict, result.error)) }
    }
}

fn cluster_without_target(view: &View, name: &str) -> Result<Cluster, Error> {
    let mut cluster = Cluster::clone(view.cluster().ok_or_else(|| Error::not_found("cluster not found"))?);
    cluster.backup_targets.retain(|target| target.name != name);
    Ok(cluster)
}

fn check_schedule(policy: &BackupPolicy) -> Result<(), Error> {
    Calendar::new(&Schedule::of_backup(policy))
        .map(drop)
        .map_err(|error| Error::bad_argument(format!("backup schedule: {error}")))
}

pub(crate) fn check_not_used_by_targets(view: &View, blob: &Blob) -> Result<(), Error> {
    let uses_secret = |target: &&BackupTarget| {
        [&target.password_secret, &target.credentials_secret].iter().any(|name| name.eq_ignore_ascii_case(blob.name()))
    };
    match view.backup_targets().iter().find(uses_secret).filter(|_| blob.kind == BlobKind::Secret) {
        Some(target) => {
            Err(Error::in_use(format!("secret '{}' is in use by the backup target {}", blob.name(), target.name)))
        }
        None => Ok(()),
    }
}

/// Rejects changing a secret that is a backup repository's password. A new value would not open the repository, and the secret might be the
/// only copy of the old one.
pub(crate) fn check_not_a_repository_password(view: &View, blob: &Blob) -> Result<(), Error> {
    let target = view.backup_targets().iter().find(|target| target.password_secret.eq_ignore_ascii_case(blob.name()));
    match target.filter(|_| blob.kind == BlobKind::Secret) {
        Some(BackupTarget { name, .. }) => Err(Error::in_use(format!(
            "secret '{}' is the password of backup target {name}: add the new one with `restic key add`, store it in another \
             secret, and run `skep backup target update {name} --password SECRET`",
            blob.name()
        ))),
        None => Ok(()),
    }
}

/// Validates `--volume-on-drain`, `--volume-backup` and the labels about backups.
pub(crate) fn check_volume_settings(view: &View, spec: &ServiceSpec) -> Result<(), Error> {
    if spec.move_volumes_on_drain {
        if !matches!(spec.mode, Mode::Replicated(_)) || spec.task.data_mounts().all(|mount| mount.read_only) {
            return Err(Error::bad_argument(
                "volume-on-drain move needs a replicated service with a writable, named, local volume",
            ));
        }
        if spec.no_volume_affinity {
            return Err(Error::bad_argument(
                "volume-on-drain move needs volume affinity, which is turned off: turn it on",
            ));
        }
    }
    if !spec.backups.iter().map(|policy| (&policy.volume, &policy.target)).all_unique() {
        return Err(Error::bad_argument("a volume can have only one backup schedule for each target"));
    }
    for policy in &spec.backups {
        let backup_error =
            |reason: &str| Err(Error::bad_argument(format!("cannot back up volume {}: {reason}", policy.volume)));
        if spec.mode.is_job() {
            return backup_error("the service is a job; add the backup to a service that keeps running");
        }
        if !spec.task.data_mounts().any(|mount| mount.source == policy.volume) {
            return backup_error(
                "the service does not mount a local volume of that name without a type or device option",
            );
        }
        if spec.no_volume_affinity && policy.consistency() == BackupConsistency::Stop {
            return backup_error("consistency stop needs volume affinity, which is turned off");
        }
        check_content(view, find_target(view, &policy.target)?, Content::Volumes)?;
        check_schedule(policy)?;
    }
    check_backup_labels(spec)
}
