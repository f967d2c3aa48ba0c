//! Helpers that hash, compare and adjust the service specs that a stack deploy saves for its later steps and for rollback.

use prost::Message;
use ring::digest::{SHA256, digest};
use skep_cluster_api::{self as api, MountType, ReleaseBlob};
use skep_cluster_model::{Blob, BlobKind, BlobReference, Mode, ServiceSpec};
use skep_cluster_store::View;

pub(super) fn hash(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref()[..16].to_vec()
}

/// A fingerprint of a spec that ignores the changes made by scaling, a forced restart, a registry login and `secret update`.
pub(super) fn fingerprint(spec: &ServiceSpec) -> Vec<u8> {
    let mut spec = ServiceSpec { mode: Mode::default(), request_form: String::new(), ..spec.clone() };
    spec.task.force_update = 0;
    spec.task.container.registry_login.clear();
    spec.task.container.registry_auth.clear();
    pinned_references(&mut spec).for_each(|reference| (reference.version, reference.in_place) = (0, false));
    hash(&api::ServiceSpec::from(spec).encode_to_vec())
}

/// Like `fingerprint`, but covers only the container spec.
pub(super) fn container_fingerprint(spec: &ServiceSpec) -> Vec<u8> {
    let mut minimal_spec = ServiceSpec::default();
    minimal_spec.task.container.clone_from(&spec.task.container);
    fingerprint(&minimal_spec)
}

pub(super) fn replicas_fingerprint(spec: &ServiceSpec) -> Vec<u8> {
    api::ServiceSpec::from(ServiceSpec { mode: spec.mode, ..ServiceSpec::default() }).encode_to_vec()
}

pub(super) fn pinned_references(spec: &mut ServiceSpec) -> impl Iterator<Item = &mut BlobReference> {
    let container = &mut spec.task.container;
    container.secrets.iter_mut().chain(&mut container.configs).filter(|it| !it.updates_in_running_task())
}

/// Unpins the current versions of secrets and configs, so that a stored spec does not undo a later `secret update`.
pub(super) fn following_current_versions(view: &View, mut spec: ServiceSpec) -> ServiceSpec {
    for reference in pinned_references(&mut spec) {
        if view.blobs().get(reference.blob_id.as_str()).is_some_and(|blob| blob.version == reference.version) {
            reference.version = 0;
        }
    }
    spec
}

pub(super) fn current_version(blob: &Blob) -> ReleaseBlob {
    let is_secret = blob.kind != BlobKind::Config;
    ReleaseBlob { id: blob.id.to_string(), name: blob.name().to_owned(), is_secret, version: blob.version }
}

/// The registry login of a stored spec, and the secret and config versions that it still pins.
pub(super) fn needed_blobs(mut spec: ServiceSpec) -> Vec<ReleaseBlob> {
    let registry_login = Some((spec.task.container.registry_login.clone(), 0)).filter(|(id, _)| !id.is_empty());
    let pinned_versions =
        pinned_references(&mut spec).filter(|it| it.version != 0).map(|it| (it.blob_id.clone(), it.version));
    pinned_versions
        .chain(registry_login)
        .map(|(id, version)| ReleaseBlob { id, version, ..ReleaseBlob::default() })
        .collect()
}

pub(super) fn mounted_images(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let mounts = spec.task.container.mounts.iter();
    mounts.filter(|mount| mount.r#type() == MountType::Image).map(|mount| mount.source.clone())
}
