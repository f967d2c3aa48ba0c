//! Updates and rolls back versions of secrets and configs, and propagates them to services.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tonic::Request;

use super::secrets::check_data_size;
use super::services::count_service_tasks;
use super::updates::with_new_spec;
use super::{ControlService, logins, out_of_sequence_error, refs, spec};
use crate::api::{RollBackBlobRequest, SetBlobVersionResponse, StoreAction, UpdateBlobRequest};
use crate::error::Error;
use crate::model::{
    Annotations, Blob, BlobKind, BlobReference, BlobVersion, ContainerSpec, Phase, RESTART, Service, blob_references,
    is_in_place_on_change, requires_replacement,
};
use crate::store::{View, update};

/// How many versions are retained. Older ones are kept in addition if a task or a service's rollback spec uses them.
const VERSIONS_MAX: usize = 5;
/// The limit on the total size of the versions of one secret or config that are retained for stack releases.
const RELEASE_VERSIONS_BYTES_MAX: usize = 2 << 20;

impl ControlService {
    pub(super) async fn update_blob(
        &self,
        request: Request<UpdateBlobRequest>,
    ) -> Result<SetBlobVersionResponse, Error> {
        let request = request.into_inner();
        self.decide_and_commit(|view| self.decide_blob_update(view, &request)).await.map(VersionResult::into)
    }

    pub(super) fn decide_blob_update(&self, view: &View, request: &UpdateBlobRequest) -> Result<VersionChange, Error> {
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
        let stored = refs::resolve_secret_or_config(view, kind, &request.r#ref)?;
        if ![0, stored.meta.version].contains(&request.seen_version) {
            return Err(out_of_sequence_error(&format!("{kind} {}", stored.name())));
        }
        let mut updated = with_new_labels(&stored, request.annotations.as_ref())?;
        if keeps_data || updated.version(updated.version).is_some_and(|current| current.data == request.data) {
            if request.annotations.is_none() {
                return Ok(reapply_version(view, updated, &request.except_service_ids, now_ns));
            }
            let (mut actions, response) = empty_version_change(&updated);
            actions.extend((updated.annotations != stored.annotations).then(|| update(updated)));
            return Ok((actions, response));
        }
        super::backups::check_not_a_repository_password(view, &updated)?;
        let next_version = updated.versions.last().map_or(0, |last| last.number) + 1;
        updated.versions.push(BlobVersion { number: next_version, created_at_ns: now_ns, data: request.data.clone() });
        (updated.version, updated.on_change) = (next_version, on_change.clone());
        check_env_references(view, &updated, &request.except_service_ids)?;
        self.check_secret_fits_routes(view, &updated, &request.except_service_ids)?;
        self.check_secret_fits_options(view, &updated)?;
        crate::alerts::url::check_fits_targets(view, &updated)?;
        Ok(activate_version(view, updated, true, &request.except_service_ids, now_ns))
    }

    pub(super) async fn roll_back_blob(
        &self,
        request: Request<RollBackBlobRequest>,
    ) -> Result<SetBlobVersionResponse, Error> {
        let request = request.into_inner();
        self.decide_and_commit(|view| self.decide_blob_rollback(view, &request, &[])).await.map(VersionResult::into)
    }

    /// Computes the rollback of a secret or config to the requested version. The services in `except` keep the versions that they use.
    pub(super) fn decide_blob_rollback(
        &self,
        view: &View,
        request: &RollBackBlobRequest,
        except: &[String],
    ) -> Result<VersionChange, Error> {
        let now_ns = self.env.clock.now_ns();
        let mut updated = Blob::clone(&*refs::resolve_secret_or_config(view, request.kind(), &request.r#ref)?);
        let number = resolve_rollback_version(&updated, request.version)?;
        if number == updated.version {
            return Ok(reapply_version(view, updated, except, now_ns));
        }
        (updated.version, updated.on_change) = (number, String::new());
        check_env_references(view, &updated, except)?;
        self.check_secret_fits_routes(view, &updated, except)?;
        self.check_secret_fits_options(view, &updated)?;
        crate::alerts::url::check_fits_targets(view, &updated)?;
        Ok(activate_version(view, updated, true, except, now_ns))
    }
}

/// Refuses a secret version whose content would keep a service from starting because the service uses it as an environment variable.
fn check_env_references(view: &View, object: &Blob, except: &[String]) -> Result<(), Error> {
    let Err(reason) = object.check_env_value(object.version) else { return Ok(()) };
    let user = view.services().values().find(|service| {
        !service.pending_delete
            && !except.iter().any(|id| id == service.id.as_str())
            && service.spec.task.container.secrets.iter().any(|it| it.is_env && it.blob_id == object.id.as_str())
    });
    user.map_or(Ok(()), |service| Err(Error::bad_argument(format!("service {}: {reason}", service.name()))))
}

/// The secret or config with new labels, if any are given. Its name is unchanged.
fn with_new_labels(stored: &Blob, requested: Option<&Annotations>) -> Result<Blob, Error> {
    let annotations = requested.unwrap_or(&stored.annotations).clone();
    if annotations.name != stored.annotations.name {
        return Err(Error::bad_argument(format!("a {} cannot be renamed: create a new one", stored.kind)));
    }
    Ok(Blob { annotations, ..stored.clone() })
}

/// The requested version; 0 means the newest one before the current version.
fn resolve_rollback_version(object: &Blob, requested: u64) -> Result<u64, Error> {
    let (kind, name, current_version) = (object.kind, object.name(), object.version);
    let mut numbers = object.versions.iter().map(|version| version.number);
    match requested {
        0 => numbers.rfind(|number| *number < current_version).ok_or_else(|| {
            Error::conflict(format!("{kind} {name} has no version before {current_version} to roll back to"))
        }),
        _ => numbers.find(|number| *number == requested).ok_or_else(|| {
            Error::not_found(format!("{kind} {name} has no version {requested}: see `skep {kind} history {name}`"))
        }),
    }
}

/// The response to a secret or config version change, stored so that a retried request gets the same answer.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct VersionResult {
    version: u64,
    service_ids: Vec<String>,
}

impl From<VersionResult> for SetBlobVersionResponse {
    fn from(VersionResult { version, service_ids }: VersionResult) -> Self {
        Self { version, service_ids }
    }
}

type VersionChange = (Vec<StoreAction>, VersionResult);

fn empty_version_change(object: &Blob) -> VersionChange {
    (Vec::new(), VersionResult { version: object.version, service_ids: Vec::new() })
}

/// Reapplies a secret's or config's current version to services that were rolled back to another version.
fn reapply_version(view: &View, object: Blob, except: &[String], now_ns: i64) -> VersionChange {
    let no_change = empty_version_change(&object);
    // One action always updates the secret or config itself.
    Some(activate_version(view, object, false, except, now_ns))
        .filter(|(actions, _)| actions.len() > 1)
        .unwrap_or(no_change)
}

/// Moves every service that uses another version of this secret or config to the current one, as a normal update that can be paused and
/// rolled back.
fn activate_version(view: &View, mut object: Blob, is_new: bool, except: &[String], now_ns: i64) -> VersionChange {
    let mut response = VersionResult { version: object.version, service_ids: Vec::new() };
    let mut actions = Vec::new();
    // The version that was current until now is the rollback target of services that track the current version.
    let mut needed_versions = BTreeSet::from_iter(view.blobs().get(&object.id).map(|before| before.version));
    for stored in view.services().values().filter(|service| !service.pending_delete) {
        let mut new_spec = stored.spec.clone();
        let mut has_other =
            is_new && object.on_change == RESTART && tracks_current_version(&new_spec.task.container, &object.id);
        new_spec.task.force_update += u64::from(has_other);
        for reference in pinned_references(&mut new_spec.task.container, &object.id) {
            has_other |= reference.version != object.version;
            (reference.version, reference.in_place) =
                (object.version, !reference.is_env && is_in_place_on_change(&object.on_change));
        }
        let is_excepted =
            except.iter().any(|id| id == stored.id.as_str()) || crate::one_off::is_one_off(&stored.spec.annotations);
        if !has_other || is_excepted {
            if is_new && !is_excepted && reports_template_errors(view, stored, &object) {
                response.service_ids.push(stored.id.to_string());
            }
            needed_versions.extend(versions_in_use(view, stored, &object.id));
            continue;
        }
        let mut service = with_new_spec(view, stored, new_spec, now_ns);
        // Keep a paused update paused, because the user who changes a secret or config may not know about it.
        if stored.phase() == Phase::Paused && !requires_replacement(&stored.spec, &service.spec) {
            service.update_status.clone_from(&stored.update_status);
        }
        needed_versions.extend(versions_in_use(view, &service, &object.id));
        // A job's tasks are not replaced. Only tasks that start later get the new version.
        response.service_ids.extend((!service.spec.mode.is_job()).then(|| service.id.to_string()));
        actions.push(update(service));
    }
    // The history of a large config must not outgrow a Raft entry: its oldest versions go first.
    let (release_versions, mut bytes) = (view.versions_kept_by_releases(&object.id), 0);
    let newest_first = object.versions.iter().rev().filter(|version| release_versions.contains(&version.number));
    let within_size_limit = newest_first.take_while(|version| {
        bytes += version.data.len();
        bytes <= RELEASE_VERSIONS_BYTES_MAX
    });
    needed_versions.extend(within_size_limit.map(|version| version.number));
    let excess_count = object.versions.len().saturating_sub(VERSIONS_MAX);
    let mut index = 0;
    object.versions.retain(|version| {
        index += 1;
        index > excess_count || version.number == object.version || needed_versions.contains(&version.number)
    });
    actions.push(update(object));
    (actions, response)
}

/// Whether a client can wait for this service to learn if the templated secret or config expands, without being blocked by anything else.
fn reports_template_errors(view: &View, service: &Service, object: &Blob) -> bool {
    if object.template_driver.is_empty() || !tracks_current_version(&service.spec.task.container, &object.id) {
        return false;
    }
    let counts = count_service_tasks(view, service);
    let is_idle_service = !service.spec.mode.is_job() && service.phase() == Phase::Idle;
    is_idle_service && counts.running > 0 && counts.running == counts.desired
}

/// Whether a container follows the current version instead of pinning one.
fn tracks_current_version(container: &ContainerSpec, id: &str) -> bool {
    blob_references(container).any(|(_, reference)| reference.blob_id == id && reference.updates_in_running_task())
}

/// A container's references that are pinned to a version.
fn pinned_references<'a>(container: &'a mut ContainerSpec, id: &'a str) -> impl Iterator<Item = &'a mut BlobReference> {
    let references = container.secrets.iter_mut().chain(&mut container.configs);
    references.filter(move |reference| reference.blob_id == id && !reference.updates_in_running_task())
}

/// The versions that a service or its tasks use, or that it may roll back to.
fn versions_in_use(view: &View, service: &Service, id: &str) -> BTreeSet<u64> {
    let specs = service.previous_spec.iter().chain([&service.spec]);
    let references = specs.flat_map(|spec| blob_references(&spec.task.container)).map(|(_, reference)| reference);
    references.chain(view.secrets_used_by_tasks(service)).filter(|it| it.blob_id == id).map(|it| it.version).collect()
}
