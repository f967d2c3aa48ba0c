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
/// The total size of the versions of one secret or config that releases keep.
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
            let words =
                format!("invalid on-change {on_change:?}: use restart, signal=NAME, such as signal=HUP, or none");
            return Err(Error::bad_argument(words));
        }
        let now_ns = self.surroundings.clock.now_ns();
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
        let mut blob = with_new_labels(&stored, request.annotations.as_ref())?;
        if keeps_data || blob.version(blob.version).is_some_and(|present| present.data == request.data) {
            if request.annotations.is_none() {
                return Ok(reapply_version(view, blob, &request.except_service_ids, now_ns));
            }
            let (mut actions, answer) = empty_version_change(&blob);
            actions.extend((blob.annotations != stored.annotations).then(|| update(blob)));
            return Ok((actions, answer));
        }
        super::backups::check_not_a_repository_password(view, &blob)?;
        let number = blob.versions.last().map_or(0, |last| last.number) + 1;
        blob.versions.push(BlobVersion { number, created_at_ns: now_ns, data: request.data.clone() });
        (blob.version, blob.on_change) = (number, on_change.clone());
        check_env_references(view, &blob, &request.except_service_ids)?;
        self.check_secret_fits_routes(view, &blob, &request.except_service_ids)?;
        self.check_secret_fits_options(view, &blob)?;
        crate::alerts::url::check_fits_targets(view, &blob)?;
        Ok(activate_version(view, blob, true, &request.except_service_ids, now_ns))
    }

    pub(super) async fn roll_back_blob(
        &self,
        request: Request<RollBackBlobRequest>,
    ) -> Result<SetBlobVersionResponse, Error> {
        let request = request.into_inner();
        self.decide_and_commit(|view| self.decide_blob_rollback(view, &request, &[])).await.map(VersionResult::into)
    }

    /// The services in `except` keep their versions.
    pub(super) fn decide_blob_rollback(
        &self,
        view: &View,
        request: &RollBackBlobRequest,
        except: &[String],
    ) -> Result<VersionChange, Error> {
        let now_ns = self.surroundings.clock.now_ns();
        let mut blob = Blob::clone(&*refs::resolve_secret_or_config(view, request.kind(), &request.r#ref)?);
        let number = resolve_rollback_version(&blob, request.version)?;
        if number == blob.version {
            return Ok(reapply_version(view, blob, except, now_ns));
        }
        (blob.version, blob.on_change) = (number, String::new());
        check_env_references(view, &blob, except)?;
        self.check_secret_fits_routes(view, &blob, except)?;
        self.check_secret_fits_options(view, &blob)?;
        crate::alerts::url::check_fits_targets(view, &blob)?;
        Ok(activate_version(view, blob, true, except, now_ns))
    }
}

/// Refuses a version that a service could not start with, because it has the secret as an environment variable.
fn check_env_references(view: &View, blob: &Blob, except: &[String]) -> Result<(), Error> {
    let Err(reason) = blob.check_env_value(blob.version) else { return Ok(()) };
    let user = view.services().values().find(|service| {
        !service.pending_delete
            && !except.iter().any(|id| id == service.id.as_str())
            && service.spec.task.container.secrets.iter().any(|it| it.is_env && it.blob_id == blob.id.as_str())
    });
    user.map_or(Ok(()), |service| Err(Error::bad_argument(format!("service {}: {reason}", service.name()))))
}

/// The secret or config with new labels, if any are given. Its name is unchanged.
fn with_new_labels(stored: &Blob, given: Option<&Annotations>) -> Result<Blob, Error> {
    let annotations = given.unwrap_or(&stored.annotations).clone();
    if annotations.name != stored.annotations.name {
        return Err(Error::bad_argument(format!("a {} cannot be renamed: create a new one", stored.kind)));
    }
    Ok(Blob { annotations, ..stored.clone() })
}

/// The requested version; 0 means the newest one before the current version.
fn resolve_rollback_version(blob: &Blob, wanted: u64) -> Result<u64, Error> {
    let (kind, name, present) = (blob.kind, blob.name(), blob.version);
    let mut numbers = blob.versions.iter().map(|version| version.number);
    match wanted {
        0 => numbers
            .rfind(|number| *number < present)
            .ok_or_else(|| Error::conflict(format!("{kind} {name} has no version before {present} to roll back to"))),
        _ => numbers.find(|number| *number == wanted).ok_or_else(|| {
            Error::not_found(format!("{kind} {name} has no version {wanted}: see `skep {kind} history {name}`"))
        }),
    }
}

/// The response, as stored for retried requests.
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

fn empty_version_change(blob: &Blob) -> VersionChange {
    (Vec::new(), VersionResult { version: blob.version, service_ids: Vec::new() })
}

/// Reapplies the current version to services that were rolled back to another one.
fn reapply_version(view: &View, blob: Blob, except: &[String], now_ns: i64) -> VersionChange {
    let nothing = empty_version_change(&blob);
    // One of them is the blob's own.
    Some(activate_version(view, blob, false, except, now_ns))
        .filter(|(actions, _)| actions.len() > 1)
        .unwrap_or(nothing)
}

/// Moves every service on another version to the current one, as a normal update that can be paused and rolled back.
fn activate_version(view: &View, mut blob: Blob, is_new: bool, except: &[String], now_ns: i64) -> VersionChange {
    let mut answer = VersionResult { version: blob.version, service_ids: Vec::new() };
    let mut actions = Vec::new();
    // The version that was current until now is the rollback target of services that track the current version.
    let mut needed = BTreeSet::from_iter(view.blobs().get(&blob.id).map(|before| before.version));
    for stored in view.services().values().filter(|service| !service.pending_delete) {
        let mut wanted = stored.spec.clone();
        let mut has_other =
            is_new && blob.on_change == RESTART && tracks_current_version(&wanted.task.container, &blob.id);
        wanted.task.force_update += u64::from(has_other);
        for reference in pinned_references(&mut wanted.task.container, &blob.id) {
            has_other |= reference.version != blob.version;
            (reference.version, reference.in_place) =
                (blob.version, !reference.is_env && is_in_place_on_change(&blob.on_change));
        }
        let is_excepted =
            except.iter().any(|id| id == stored.id.as_str()) || crate::one_off::is_one_off(&stored.spec.annotations);
        if !has_other || is_excepted {
            if is_new && !is_excepted && reports_template_errors(view, stored, &blob) {
                answer.service_ids.push(stored.id.to_string());
            }
            needed.extend(versions_in_use(view, stored, &blob.id));
            continue;
        }
        let mut service = with_new_spec(view, stored, wanted, now_ns);
        // A user who swaps a file may not know that an update is paused.
        if stored.phase() == Phase::Paused && !requires_replacement(&stored.spec, &service.spec) {
            service.update_status.clone_from(&stored.update_status);
        }
        needed.extend(versions_in_use(view, &service, &blob.id));
        // A job's tasks are not replaced: those that start from now on have it.
        answer.service_ids.extend((!service.spec.mode.is_job()).then(|| service.id.to_string()));
        actions.push(update(service));
    }
    // The history of a large config must not outgrow a Raft entry: its oldest versions go first.
    let (kept, mut bytes) = (view.versions_kept_by_releases(&blob.id), 0);
    let newest_first = blob.versions.iter().rev().filter(|version| kept.contains(&version.number));
    let fitting = newest_first.take_while(|version| {
        bytes += version.data.len();
        bytes <= RELEASE_VERSIONS_BYTES_MAX
    });
    needed.extend(fitting.map(|version| version.number));
    let old = blob.versions.len().saturating_sub(VERSIONS_MAX);
    let mut index = 0;
    blob.versions.retain(|version| {
        index += 1;
        index > old || version.number == blob.version || needed.contains(&version.number)
    });
    actions.push(update(blob));
    (actions, answer)
}

/// Whether a client that waits for the service learns if the template expands, and is blocked by nothing else.
fn reports_template_errors(view: &View, service: &Service, blob: &Blob) -> bool {
    if blob.template_driver.is_empty() || !tracks_current_version(&service.spec.task.container, &blob.id) {
        return false;
    }
    let counts = count_service_tasks(view, service);
    let is_at_rest = !service.spec.mode.is_job() && service.phase() == Phase::Idle;
    is_at_rest && counts.running > 0 && counts.running == counts.desired
}

/// Whether a container follows the current version instead of pinning one.
fn tracks_current_version(container: &ContainerSpec, id: &str) -> bool {
    blob_references(container).any(|(_, reference)| reference.blob_id == id && reference.updates_in_running_task())
}

/// A container's references that are pinned to a version.
fn pinned_references<'a>(container: &'a mut ContainerSpec, id: &'a str) -> impl Iterator<Item = &'a mut BlobReference> {
    let all = container.secrets.iter_mut().chain(&mut container.configs);
    all.filter(move |reference| reference.blob_id == id && !reference.updates_in_running_task())
}

/// The versions that a service or its tasks use, or that it may roll back to.
fn versions_in_use(view: &View, service: &Service, id: &str) -> BTreeSet<u64> {
    let specs = service.previous_spec.iter().chain([&service.spec]);
    let references = specs.flat_map(|spec| blob_references(&spec.task.container)).map(|(_, reference)| reference);
    references.chain(view.secrets_used_by_tasks(service)).filter(|it| it.blob_id == id).map(|it| it.version).collect()
}
