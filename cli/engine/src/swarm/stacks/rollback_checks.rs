//! Checks that run before `stack rollback` changes anything: whether the older images and their registry credentials are available, and
//! which volume backups exist.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use skep_cluster_api::{Release, Service};
use skep_common::blocking::try_blocking;
use skep_image::{ImageId, PullError, PullOptions, Reference, RegistryError};

use super::plan::{Plan, Step, StepRequest};
use crate::client::Swarm;
use crate::docker::service::ServiceSpec;
use crate::error::{Error, Result, chain_of};
use crate::time::timestamp;

/// The timeout for looking up backups, so that a slow backup repository does not delay a rollback.
const BACKUP_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

enum Availability {
    Available,
    /// The image may be unavailable or may have changed. Holds the warning.
    Uncertain(String),
    /// The image is unavailable. Holds the reason for rejecting the step.
    Missing(String),
}

impl Swarm {
    /// Refuses the steps whose images neither a node nor a registry has.
    pub(super) async fn check_rollback_images(&self, plan: &mut Plan, pull_options: &PullOptions) -> Result<()> {
        let logins = RegistryLogins::of(self.list_stored_services(&plan.stack).await?.values());
        let images: BTreeSet<String> = plan.steps.iter().flat_map(added_images).collect();
        let lookup_results = join_all(images.iter().map(|image| self.locate_image(image, &logins, pull_options))).await;
        for (image, availability) in images.iter().zip(lookup_results) {
            match availability? {
                Availability::Available => {}
                Availability::Uncertain(warning) => plan.warnings.push(warning),
                Availability::Missing(reason) => {
                    let affected_steps = plan.steps.iter_mut().filter(|step| added_images(step).contains(image));
                    affected_steps.for_each(|step| step.record_rejection(reason.clone()));
                }
            }
        }
        Ok(())
    }

    async fn locate_image(
        &self,
        image: &str,
        logins: &RegistryLogins,
        pull_options: &PullOptions,
    ) -> Result<Availability> {
        let (engine, name) = (self.engine().clone(), image.to_owned());
        let is_local = try_blocking(move || Ok(engine.runtime()?.images().resolve(&name).is_ok())).await?;
        if ImageId::from_full_id(image).is_some() {
            let warning = format!("image {image} is not on this node, and other nodes cannot be searched by image ID");
            return Ok(if is_local { Availability::Available } else { Availability::Uncertain(warning) });
        }
        let reference: Reference = image.parse().map_err(|error| Error::bad_argument(chain_of(&error)))?;
        let availability_if_found = match reference.digest() {
            Some(_) => Availability::Available,
            None => Availability::Uncertain(format!("image {image} was not pinned, so its tag may have moved since")),
        };
        if is_local || !self.client().seek_image(reference.canonical()).await?.is_empty() {
            return Ok(availability_if_found);
        }
        Ok(match skep_image::resolve_digest(&reference, pull_options).await {
            Ok(_) => availability_if_found,
            Err(PullError::Registry(RegistryError::Unauthorized { .. } | RegistryError::Denied { .. }))
                if !logins.for_image(image).is_empty() =>
            {
                Availability::Uncertain(format!(
                    "image {image} cannot be checked without `skep login`; the nodes will pull it with the stack's login"
                ))
            }
            Err(error) => Availability::Missing(format!(
                "image {image} is on no reachable node, and its registry does not provide it ({}): load or push it \
                 again, or choose another release",
                chain_of(&error)
            )),
        })
    }

    /// For each volume with a backup policy, names its last backup before the first release that the plan undoes.
    pub(super) async fn describe_backups_before(&self, undone_release: &Release, plan: &Plan) -> Vec<String> {
        let mut volumes_by_target = BTreeMap::<&str, BTreeSet<&str>>::new();
        for request in plan.steps.iter().map(|step| &step.request).chain(plan.dormant.values()) {
            let StepRequest::Service(_, Some(service)) = request else { continue };
            for policy in service.spec.volume_backups.iter().flatten() {
                volumes_by_target.entry(&policy.target).or_default().insert(&policy.volume);
            }
        }
        let (release_start_time, mut backup_notes) =
            (timestamp(undone_release.started_at_ns).unwrap_or_default(), Vec::new());
        for (target, volumes) in volumes_by_target {
            let list_result = tokio::time::timeout(BACKUP_LOOKUP_TIMEOUT, self.list_backup_snapshots(target)).await;
            let mut snapshots = list_result.ok().and_then(Result::ok).unwrap_or_default();
            snapshots.retain(|snapshot| {
                snapshot.time < release_start_time
                    && !(snapshot.is_damaged || snapshot.is_incomplete || snapshot.is_drill)
            });
            for volume in volumes {
                let volume_snapshots = Vec::from_iter(snapshots.iter().filter(|snapshot| snapshot.volume == volume));
                // Volumes of other slots or swarms can have the same name. Only the operator can choose among them.
                let latest_snapshot = volume_snapshots.iter().max_by_key(|snapshot| snapshot.time);
                let restore_advice = match latest_snapshot.filter(|latest_snapshot| {
                    volume_snapshots.iter().all(|snapshot| snapshot.data_id == latest_snapshot.data_id)
                }) {
                    Some(latest_snapshot) => {
                        format!(
                            "its last backup in {target} before that is {:.8} of {:.0}",
                            latest_snapshot.id, latest_snapshot.time
                        )
                    }
                    None => format!("see `skep backup ls {target}` for earlier backups"),
                };
                let number = undone_release.number;
                backup_notes.push(format!(
                    "volume {volume} is not rolled back. Release {number} started at {release_start_time:.0}; {restore_advice}"
                ));
            }
        }
        backup_notes
    }
}

/// Returns the images that this plan step adds to its service: those in the new spec but not in the current one.
fn added_images(step: &Step) -> BTreeSet<String> {
    let images_of = |spec: &ServiceSpec| {
        let Some(container) = &spec.task_template.container_spec else { return BTreeSet::new() };
        let image_mounts = container.mounts.iter().flatten().filter(|mount| mount.kind == "image");
        container.image.iter().chain(image_mounts.map(|mount| &mount.source)).cloned().collect()
    };
    let StepRequest::Service(spec, current_service) = &step.request else { return BTreeSet::new() };
    &images_of(spec) - &current_service.as_ref().map(|service| images_of(&service.spec)).unwrap_or_default()
}

/// The IDs of the stored logins that services pull with, by registry.
#[derive(Default)]
pub(super) struct RegistryLogins(BTreeMap<String, Vec<String>>);

impl RegistryLogins {
    pub(super) fn of<'a>(services: impl IntoIterator<Item = &'a Service>) -> Self {
        let specs = services.into_iter().flat_map(|service| service.previous_spec.iter().chain(&service.spec));
        let containers = specs.filter_map(|spec| spec.task.as_ref()?.container.as_ref());
        let mut logins = Self::default();
        for container in containers.filter(|container| !container.registry_login.is_empty()) {
            if let Some(registry) = registry_of(&container.image) {
                logins.0.entry(registry).or_default().push(container.registry_login.clone());
            }
        }
        logins
    }

    pub(super) fn for_image(&self, image: &str) -> &[String] {
        registry_of(image).and_then(|registry| self.0.get(&registry)).map_or(&[], Vec::as_slice)
    }
}

fn registry_of(image: &str) -> Option<String> {
    Some(image.parse::<Reference>().ok()?.domain().to_owned())
}
