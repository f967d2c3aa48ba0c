//! Queries about stack releases, and about the images, secrets and configs that they keep.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{MountType, Release, ReleaseData, ReleaseFailureKind, ReleaseStage, ReleaseState, StoreAction};
use skep_cluster_model::Service;

use super::records::RecordBody;
use super::{AdmissionState, View, remove_record};

pub const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The number of distinct good releases of a stack whose images and secrets are kept for rollbacks.
const RESTORABLE_MAX: usize = 5;
/// The key prefix of the empty store records that mark a service as waiting to take over a proxy route from another service. It cannot
/// collide with a stack release's key, because those never start with a slash.
pub const STANDBY_PREFIX: &str = "/standby/";
/// The key prefix of the empty store records that mark a volume as `external` in a stack file. The volume's name follows the prefix.
const EXTERNAL_VOLUME_PREFIX: &str = "/external-volume/";

/// The record key of a release. A stack's keys sort by release number.
pub fn release_key(stack: &str, number: u64) -> String {
    format!("{stack}/{number:020}")
}

/// Whether the stack release is still being deployed or rolled back.
pub fn is_active(release: &Release) -> bool {
    matches!(release.state(), ReleaseState::Running | ReleaseState::RollingBack)
}

impl View {
    pub(crate) fn records_under<T: RecordBody>(&self, prefix: &str) -> Vec<(&str, &T)> {
        let start_key = [T::PREFIX, prefix].concat();
        let from_prefix = self.records.range(start_key.clone()..);
        from_prefix
            .map_while(|(record_key, record)| record_key.strip_prefix(&start_key).zip(T::from_record(record)))
            .collect()
    }

    /// The stack's releases, oldest first.
    pub fn releases_of(&self, stack: &str) -> Vec<&Release> {
        self.records_under(&format!("{stack}/")).into_iter().map(|(_, release)| release).collect()
    }

    pub fn latest_release(&self, stack: &str) -> Option<&Release> {
        self.releases_of(stack).pop()
    }

    /// The latest release of each stack. Only these can be active.
    pub fn latest_releases(&self) -> impl Iterator<Item = &Release> {
        let releases = self.records::<Release>().map(|(_, release)| release);
        releases.coalesce(|older_release, newer_release| {
            if older_release.stack == newer_release.stack {
                Ok(newer_release)
            } else {
                Err((older_release, newer_release))
            }
        })
    }

    /// Returns up to `RESTORABLE_MAX` successful releases of `stack`, newest first. Of several releases with identical content, only the
    /// newest is included.
    pub fn restorable_releases(&self, stack: &str) -> Vec<&Release> {
        let successful_releases =
            self.releases_of(stack).into_iter().rev().filter(|candidate| candidate.state() == ReleaseState::Succeeded);
        successful_releases.unique_by(|release| &release.content_digest).take(RESTORABLE_MAX).collect()
    }

    fn active_and_restorable_releases(&self) -> impl Iterator<Item = &Release> {
        self.latest_releases().flat_map(|newest_release| {
            self.restorable_releases(&newest_release.stack)
                .into_iter()
                .chain(is_active(newest_release).then_some(newest_release))
        })
    }

    /// The images that stack releases need for their pending steps or for a rollback.
    pub fn release_images(&self) -> BTreeSet<&String> {
        let services = self.active_and_restorable_releases().flat_map(|release| &release.services);
        let images = services.flat_map(|service| service.mounted_images.iter().chain([&service.image]));
        let baselines = self.latest_releases().flat_map(|release| &release.baseline_images);
        images.chain(baselines).filter(|image| !image.is_empty()).collect()
    }

    /// The versions of a secret, config or registry login that stack releases need for their pending steps or for a rollback.
    pub fn versions_kept_by_releases(&self, blob_id: &str) -> BTreeSet<u64> {
        let configs = self
            .records::<Release>()
            .flat_map(|(_, release)| &release.blobs)
            .filter(|blob_version| !blob_version.is_secret);
        let recent_versions = self.active_and_restorable_releases().flat_map(|release| &release.blobs);
        let needed_versions = self.latest_releases().flat_map(|release| &release.needed_blobs);
        configs
            .chain(recent_versions)
            .chain(needed_versions)
            .filter(|reference| reference.id == blob_id)
            .map(|reference| reference.version)
            .collect()
    }

    pub fn is_in_atomic_release(&self, service: &Service) -> bool {
        let release = service.spec.annotations.labels.get(STACK_LABEL).and_then(|stack| self.latest_release(stack));
        release.is_some_and(|it| is_active(it) && it.options.as_ref().is_some_and(|options| options.atomic))
    }

    /// Returns the reason why its stack's latest deployment (release) keeps a newly created `service` from starting, or `None` if the
    /// service may start. Once the deployment has ended, updating the service manually allows it to start.
    pub fn release_hold_reason(&self, service: &Service) -> Option<&str> {
        let release = self.latest_release(service.spec.annotations.labels.get(STACK_LABEL)?)?;
        let entry = release.services.iter().find(|entry| entry.service_id == *service.id)?;
        let stage_blocks_start =
            matches!(entry.stage(), ReleaseStage::Waiting | ReleaseStage::Skipped | ReleaseStage::Reverting)
                || entry.stage() == ReleaseStage::Failed && entry.failure_kind() == ReleaseFailureKind::Refused;
        (stage_blocks_start && (is_active(release) || entry.spec_version == service.spec_version))
            .then_some(&entry.message)
    }

    /// Keeps the release's hold on each of these services, which get the next spec version without being updated by hand.
    pub fn renew_release_holds(&self, services: &[&Service]) -> Vec<StoreAction> {
        let mut releases = BTreeMap::new();
        for service in services.iter().filter(|it| self.admission(it) == AdmissionState::Never) {
            let stack = self.release_hold_reason(service).and(service.spec.annotations.labels.get(STACK_LABEL));
            let Some(latest) = stack.and_then(|stack| self.latest_release(stack)) else { continue };
            let release = releases.entry(release_key(&latest.stack, latest.number)).or_insert_with(|| latest.clone());
            let entries = release.services.iter_mut().filter(|entry| entry.service_id == *service.id);
            entries.for_each(|entry| entry.spec_version = self.version() + 1);
        }
        releases.into_iter().map(|(key, release)| self.put_record(&key, release)).collect()
    }

    /// The IDs of the services that are taking over a route. They lose every route conflict, so the route's old owner still serves it.
    pub fn standby_services(&self) -> BTreeSet<String> {
        self.records_under::<ReleaseData>(STANDBY_PREFIX).into_iter().map(|(id, _)| id.to_owned()).collect()
    }

    /// Records which volumes are external to a stack's service that is being removed. A volume keeps the label of the stack
    /// that created it, so nothing else would show this to a later `stack rm --volumes`.
    pub fn record_external_volumes(&self, service: &Service) -> Vec<StoreAction> {
        let stack = service.spec.annotations.labels.get(STACK_LABEL);
        if stack.is_none() {
            return Vec::new();
        }
        let mounts = service.spec.task.container.mounts.iter();
        let named_volumes = mounts.filter(|it| it.r#type() == MountType::Volume && !it.source.is_empty());
        let actions = named_volumes.unique_by(|mount| &mount.source).filter_map(|mount| {
            let key = format!("{EXTERNAL_VOLUME_PREFIX}{}", mount.source);
            let is_external = mount.volume_labels.get(STACK_LABEL) != stack;
            match self.record::<ReleaseData>(&key) {
                None => is_external.then(|| self.put_record(&key, ReleaseData::default())),
                Some(_) => (!is_external).then(|| remove_record::<ReleaseData>(&key)),
            }
        });
        actions.collect()
    }

    pub fn external_volumes(&self) -> Vec<String> {
        self.records_under::<ReleaseData>(EXTERNAL_VOLUME_PREFIX).into_iter().map(|(name, _)| name.to_owned()).collect()
    }
}
