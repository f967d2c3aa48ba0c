//! Updates and rolls back versions of secrets and configs, and propagates them to services.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{ReleaseState, RollBackBlobRequest, SetBlobVersionResponse, StoreAction, UpdateBlobRequest};
use skep_cluster_model::error::Error;
use skep_cluster_model::{
    Annotations, Blob, BlobKind, BlobReference, BlobVersion, ContainerSpec, Phase, RESTART, Service, blob_references,
    is_in_place_on_change, requires_replacement,
};
use skep_cluster_store::releases::STACK_LABEL;
use skep_cluster_store::{View, update};
use tonic::Request;

use super::secrets::check_data_size;
use super::services::count_service_tasks;
use super::updates::with_new_spec;
use super::{ControlService, logins, out_of_sequence_error, refs, spec};

/// How many versions of a secret or config are retained. Older versions are also kept if a task or a service's rollback spec uses them.
const VERSIONS_MAX: usize = 5;
/// The limit on the total size of the versions of one secret or config that are retained for stack releases.
const RELEASE_VERSIONS_BYTES_MAX: usize = 2 << 20;

impl ControlService {
    pub(crate) async fn update_blob(
        &self,
        request: Request<UpdateBlobRequest>,
    ) -> Result<SetBlobVersionResponse, Error> {
        let request = request.into_inner();
        self.decide_and_commit(|view| self.decide_blob_update(view, &request)).await.map(VersionResult::into)
    }

    pub(crate) fn decide_blob_update(&self, view: &View, request: &UpdateBlobRequest) -> Result<VersionChange, Error> {
        let kind = request.kind();
        let keeps_data = request.annotations.is_some() && request.data.is_empty();
        request.annotations.iter().try_for_each(|labels| spec::check_encoded_size("a secret or a config", labels))?;
        if !keeps_data {
            check_data_size(kind, &request.r#ref, &request.data)?;
        }
        let on_change = &request.on_change;
        if !["", RESTART].contains(&on_change.as_str()) && !is_in_place_on_change(on_change) {
            let message =
                format!("invalid on-change {on_change:?}: use restart, signal=NAME, such as signal=HUP, or none");
            return Err(Error::bad_argument(message));
        }
        let now_ns = self.env.clock.now_ns();
        if kind == BlobKind::Login && !keeps_data {
            return Ok((
                logins::update_registry_password(view, &request.r#ref, &request.data, now_ns)?,
                VersionResult::default(),
            ));
        }
        let stored_object = refs::resolve_secret_or_config(view, kind, &request.r#ref)?;
        if ![0, stored_object.meta.version].contains(&request.seen_version) {
            return Err(out_of_sequence_error(&format!("{kind} {}", stored_object.name())));
        }
        let mut updated_object = with_new_labels(&stored_object, request.annotations.as_ref())?;
        if keeps_data
            || updated_object
                .version(updated_object.version)
                .is_some_and(|current_version| current_version.data == request.data)
        {
            if request.annotations.is_none() {
                return Ok(reapply_version(view, updated_object, &request.except_service_ids, now_ns));
            }
            let (mut actions, response) = empty_version_change(&updated_object);
            actions.extend((updated_object.annotations != stored_object.annotations).then(|| update(updated_object)));
            return Ok((actions, response));
        }
        check_rotation_stays(view, &stored_object, request)?;
        let next_version = updated_object.versions.last().map_or(0, |last| last.number) + 1;
        updated_object.versions.push(BlobVersion {
            number: next_version,
            created_at_ns: now_ns,
            data: request.data.clone(),
        });
        (updated_object.version, updated_object.on_change) = (next_version, on_change.clone());
        self.check_version_fits_users(view, &updated_object, &request.except_service_ids)?;
        Ok(activate_version(view, updated_object, true, &request.except_service_ids, now_ns))
    }

    pub(crate) async fn roll_back_blob(
        &self,
        request: Request<RollBackBlobRequest>,
    ) -> Result<SetBlobVersionResponse, Error> {
        let request = request.into_inner();
        self.decide_and_commit(|view| self.decide_blob_rollback(view, &request, &[])).await.map(VersionResult::into)
    }

    /// Computes the rollback of a secret or config to the requested version. The services in `excluded_services` keep the versions that
    /// they use.
    pub(crate) fn decide_blob_rollback(
        &self,
        view: &View,
        request: &RollBackBlobRequest,
        excluded_services: &[String],
    ) -> Result<VersionChange, Error> {
        let now_ns = self.env.clock.now_ns();
        let mut updated_object = Blob::clone(&*refs::resolve_secret_or_config(view, request.kind(), &request.r#ref)?);
        let number = resolve_rollback_version(&updated_object, request.version)?;
        if number == updated_object.version {
            return Ok(reapply_version(view, updated_object, excluded_services, now_ns));
        }
        (updated_object.version, updated_object.on_change) = (number, String::new());
        self.check_version_fits_users(view, &updated_object, excluded_services)?;
        Ok(activate_version(view, updated_object, true, excluded_services, now_ns))
    }

    /// Checks a secret or config whose current version is about to change, by an update or by a rollback.
    fn check_version_fits_users(&self, view: &View, blob: &Blob, excluded_services: &[String]) -> Result<(), Error> {
        crate::volumes::calls::backups::check_not_a_repository_password(view, blob)?;
        check_env_references(view, blob, excluded_services)?;
        self.check_secret_fits_routes(view, blob, excluded_services)?;
        self.check_secret_fits_options(view, blob)?;
        crate::status::alerts::url::check_fits_targets(view, blob)
    }
}

/// Refuses a deploy that would give a secret the content which `secret update` has replaced since the stack's last deploy.
fn check_rotation_stays(view: &View, secret: &Blob, request: &UpdateBlobRequest) -> Result<(), Error> {
    let stack = request.annotations.as_ref().and_then(|annotations| annotations.labels.get(STACK_LABEL));
    let mut releases = stack.map(|stack| view.releases_of(stack)).unwrap_or_default();
    releases.retain(|release| release.options.as_ref().is_none_or(|options| options.rollback_to == 0));
    releases.retain(|release| release.state() != ReleaseState::RolledBack);
    let deployed = releases.last().and_then(|it| it.blobs.iter().find(|it| it.is_secret && secret.id == *it.id));
    if deployed.is_none_or(|deployed| deployed.version >= secret.version) {
        return Ok(());
    }
    match secret.versions.iter().rfind(|it| it.number < secret.version && it.data == request.data) {
        None => Ok(()),
        Some(BlobVersion { number, .. }) => Err(Error::conflict(format!(
            "secret {name} was rotated after the last deploy, and this deploy has its old content: put the new content \
             in its file or variable, or return to the old one with `skep secret rollback {name} {number}`",
            name = secret.name()
        ))),
    }
}

/// Refuses a secret version whose content would keep a service from starting because the service uses it as an environment variable.
fn check_env_references(view: &View, secret_or_config: &Blob, excluded_services: &[String]) -> Result<(), Error> {
    let Err(reason) = secret_or_config.check_env_value(secret_or_config.version) else { return Ok(()) };
    let referencing_service = view.services().values().find(|service| {
        !service.pending_delete
            && !excluded_services.iter().any(|id| id == service.id.as_str())
            && service
                .spec
                .task
                .container
                .secrets
                .iter()
                .any(|reference| reference.is_env && reference.blob_id == secret_or_config.id.as_str())
    });
    referencing_service
        .map_or(Ok(()), |service| Err(Error::bad_argument(format!("service {}: {reason}", service.name()))))
}

/// The secret or config with new labels, if any are given. Its name is unchanged.
fn with_new_labels(stored_object: &Blob, new_annotations: Option<&Annotations>) -> Result<Blob, Error> {
    let annotations = new_annotations.unwrap_or(&stored_object.annotations).clone();
    if annotations.name != stored_object.annotations.name {
        return Err(Error::bad_argument(format!("a {} cannot be renamed: create a new one", stored_object.kind)));
    }
    Ok(Blob { annotations, ..stored_object.clone() })
}

/// Resolves the version of a secret or config to roll back to; 0 means the newest version before the current one.
fn resolve_rollback_version(secret_or_config: &Blob, requested_version: u64) -> Result<u64, Error> {
    let (kind, name, current_version) = (secret_or_config.kind, secret_or_config.name(), secret_or_config.version);
    let mut version_numbers = secret_or_config.versions.iter().map(|version| version.number);
    match requested_version {
        0 => version_numbers.rfind(|number| *number < current_version).ok_or_else(|| {
            Error::conflict(format!("{kind} {name} has no version before {current_version} to roll back to"))
        }),
        _ => version_numbers.find(|number| *number == requested_version).ok_or_else(|| {
            Error::not_found(format!(
                "{kind} {name} has no version {requested_version}: see `skep {kind} history {name}`"
            ))
        }),
    }
}

/// The response to a secret or config version change, stored so that a retried request gets the same answer.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct VersionResult {
    version: u64,
    service_ids: Vec<String>,
}

impl From<VersionResult> for SetBlobVersionResponse {
    fn from(VersionResult { version, service_ids }: VersionResult) -> Self {
        Self { version, service_ids }
    }
}

type VersionChange = (Vec<StoreAction>, VersionResult);

fn empty_version_change(secret_or_config: &Blob) -> VersionChange {
    (Vec::new(), VersionResult { version: secret_or_config.version, service_ids: Vec::new() })
}

/// Reapplies a secret's or config's current version to services that were rolled back to another version.
fn reapply_version(view: &View, secret_or_config: Blob, excluded_services: &[String], now_ns: i64) -> VersionChange {
    let (actions, response) = activate_version(view, secret_or_config, false, excluded_services, now_ns);
    // `activate_version` always returns one store action for the secret or config itself, so only additional actions count.
    (if actions.len() > 1 { actions } else { Vec::new() }, response)
}

/// Moves every service that uses another version of this secret or config to the current one, as a normal update that can be paused and
/// rolled back.
fn activate_version(
    view: &View,
    mut secret_or_config: Blob,
    is_version_change: bool,
    excluded_services: &[String],
    now_ns: i64,
) -> VersionChange {
    let mut response = VersionResult { version: secret_or_config.version, service_ids: Vec::new() };
    let (mut actions, mut updated_services) = (Vec::new(), Vec::new());
    // Retain the secret or config version that was current before this change. Services that do not pin a version need it for a rollback.
    let mut needed_versions =
        BTreeSet::from_iter(view.blobs().get(&secret_or_config.id).map(|stored_object| stored_object.version));
    for stored_service in view.services().values().filter(|service| !service.pending_delete) {
        let mut new_spec = stored_service.spec.clone();
        let mut needs_service_update = is_version_change
            && secret_or_config.on_change == RESTART
            && tracks_current_version(&new_spec.task.container, &secret_or_config.id);
        new_spec.task.force_update += u64::from(needs_service_update);
        for reference in pinned_references(&mut new_spec.task.container, &secret_or_config.id) {
            needs_service_update |= reference.version != secret_or_config.version;
            (reference.version, reference.in_place) =
                (secret_or_config.version, !reference.is_env && is_in_place_on_change(&secret_or_config.on_change));
        }
        let is_excluded = excluded_services.iter().any(|id| id == stored_service.id.as_str())
            || skep_cluster_model::one_off::is_one_off(&stored_service.spec.annotations);
        if !needs_service_update || is_excluded {
            let is_awaited = match is_version_change {
                true => reports_template_errors(view, stored_service, &secret_or_config),
                false => runs_other_version(view, stored_service, &secret_or_config),
            };
            if is_awaited && !is_excluded {
                response.service_ids.push(stored_service.id.to_string());
            }
            needed_versions.extend(versions_in_use(view, stored_service, &secret_or_config.id));
            continue;
        }
        let mut service = with_new_spec(view, stored_service, new_spec, now_ns);
        // Keep a paused update paused, because the user who changes a secret or config may not know about it.
        if stored_service.phase() == Phase::Paused && !requires_replacement(&stored_service.spec, &service.spec) {
            service.update_status.clone_from(&stored_service.update_status);
        }
        needed_versions.extend(versions_in_use(view, &service, &secret_or_config.id));
        // A job's tasks are not replaced. Only tasks that start later get the new version.
        response.service_ids.extend((!service.spec.mode.is_job()).then(|| service.id.to_string()));
        actions.push(update(service));
        updated_services.push(&**stored_service);
    }
    actions.extend(view.renew_release_holds(&updated_services));
    // The history of a large config must not outgrow a Raft entry: its oldest versions go first.
    let (release_versions, mut history_bytes) = (view.versions_kept_by_releases(&secret_or_config.id), 0);
    let newest_first =
        secret_or_config.versions.iter().rev().filter(|version| release_versions.contains(&version.number));
    let within_size_limit = newest_first.take_while(|version| {
        history_bytes += version.data.len();
        history_bytes <= RELEASE_VERSIONS_BYTES_MAX
    });
    needed_versions.extend(within_size_limit.map(|version| version.number));
    let excess_count = secret_or_config.versions.len().saturating_sub(VERSIONS_MAX);
    let mut index = 0;
    secret_or_config.versions.retain(|version| {
        index += 1;
        index > excess_count || version.number == secret_or_config.version || needed_versions.contains(&version.number)
    });
    actions.push(update(secret_or_config));
    (actions, response)
}

/// Whether a task still has another version, because the update to the current one is unfinished or has failed.
fn runs_other_version(view: &View, service: &Service, blob: &Blob) -> bool {
    let tasks =
        view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run() && !service.spec.mode.is_job());
    let mut references = tasks.flat_map(|task| blob_references(&task.spec.container)).map(|(_, reference)| reference);
    references.any(|it| it.blob_id == blob.id.as_str() && !it.updates_in_running_task() && it.version != blob.version)
}

/// Whether a client can detect template errors in `secret_or_config` by waiting for `service`. The service must follow the current version,
/// have all its tasks running, and be neither a job nor in an update. Otherwise the wait could block for unrelated reasons.
fn reports_template_errors(view: &View, service: &Service, secret_or_config: &Blob) -> bool {
    if secret_or_config.template_driver.is_empty()
        || !tracks_current_version(&service.spec.task.container, &secret_or_config.id)
    {
        return false;
    }
    let task_counts = count_service_tasks(view, service);
    let is_idle_service = !service.spec.mode.is_job() && service.phase() == Phase::Idle;
    is_idle_service && task_counts.running > 0 && task_counts.running == task_counts.desired
}

/// Whether a container follows the current version of the secret or config `id`, instead of pinning a version.
fn tracks_current_version(container: &ContainerSpec, id: &str) -> bool {
    blob_references(container).any(|(_, reference)| reference.blob_id == id && reference.updates_in_running_task())
}

/// A container's references to the secret or config `id` that are pinned to a version.
fn pinned_references<'a>(container: &'a mut ContainerSpec, id: &'a str) -> impl Iterator<Item = &'a mut BlobReference> {
    let references = container.secrets.iter_mut().chain(&mut container.configs);
    references.filter(move |reference| reference.blob_id == id && !reference.updates_in_running_task())
}

/// The versions of the secret or config `id` that a service or its tasks use, or that the service may roll back to.
fn versions_in_use(view: &View, service: &Service, id: &str) -> BTreeSet<u64> {
    let specs = service.previous_spec.iter().chain([&service.spec]);
    let references = specs.flat_map(|spec| blob_references(&spec.task.container)).map(|(_, reference)| reference);
    references.chain(view.secrets_used_by_tasks(service)).filter(|it| it.blob_id == id).map(|it| it.version).collect()
}
