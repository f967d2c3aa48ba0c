//! Removes unused images: those that no registry has once no service or kept release names them, and others when the disk is nearly full.
//!
//! The others go least recently used first, each only after its registry has confirmed that all its names can be pulled, and the leader
//! that no service needs it. Copies on other nodes are not considered, so nodes that collect at the same time need no coordination.
//! Collection itself needs no free disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use skep_common::ErrorKind;
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result, chain_of};
use skep_image::{Credentials, Digest, Image, ImageId, Reference, Removed, resolve_digest};
use skep_runtime::asynchronous::image_events::log_removal_events;
use skep_runtime::{Runtime, Subject};
use tokio::time::{Instant, sleep, timeout};

use super::images::ImageSharing;
use super::pulls::Registries;
use crate::images::ImageGcPolicy;
use crate::images::image_gc::{Candidate, choose_candidates, used_percent};

/// How often the file system's usage is read.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often a node whose images have not changed looks for unpublished ones that are no longer needed.
const UNPUBLISHED_INTERVAL: Duration = Duration::from_secs(3600);
/// The extra pause after an image garbage collection that could not free enough disk space.
const EXHAUSTED_PAUSE: Duration = Duration::from_secs(50);
/// The minimum interval between warnings that the disk stays full.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);
/// How long a registry may take to answer.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a registry is not asked again about an image that it has denied, because registries limit requests.
const DENIAL_TTL: Duration = Duration::from_secs(6 * 3600);

/// This node's image garbage collector. It does nothing until [`Self::run`].
pub(crate) struct ImageCollector {
    runtime: Runtime,
    sharing: ImageSharing,
    registries: Arc<Registries>,
    policy: OnceLock<ImageGcPolicy>,
    /// The state of each repository, keyed by its name.
    repositories: Mutex<BTreeMap<String, RepositoryState>>,
    /// Held while an image garbage collection runs.
    collecting: tokio::sync::Mutex<()>,
    removal_count: AtomicU64,
}

#[derive(Default)]
struct RepositoryState {
    /// The `X-Registry-Auth` header of the latest task that had one: a worker often has no credentials of its own.
    registry_auth: String,
    /// The local images that the registry did not confirm as pullable with the stored credentials, each with the time of the failed check.
    /// Garbage collection keeps these images.
    denied: BTreeMap<ImageId, Instant>,
}

impl ImageCollector {
    pub(super) fn new(runtime: Runtime, image_sharing: ImageSharing, registries: Arc<Registries>) -> Self {
        let (gc_policy, repositories, collection_lock, removal_count) = Default::default();
        Self {
            runtime,
            sharing: image_sharing,
            registries,
            policy: gc_policy,
            repositories,
            collecting: collection_lock,
            removal_count,
        }
    }

    /// Removes unused images whenever the disk usage is above the high watermark. Never returns.
    pub(crate) async fn run(self: Arc<Self>, policy: ImageGcPolicy) {
        let policy = *self.policy.get_or_init(|| policy);
        let mut last_warning: Option<Instant> = None;
        let mut last_look = None;
        loop {
            sleep(POLL_INTERVAL).await;
            // Each look is a request to the leader.
            let version = self.runtime.images().index_version();
            let is_due = last_look
                .is_none_or(|(seen, at): (_, Instant)| seen != version || at.elapsed() >= UNPUBLISHED_INTERVAL);
            if is_due && self.collect_unpublished(policy.min_age).await.is_ok() {
                last_look = Some((version, Instant::now()));
            }
            let (reason, retry_delay) = match self.relieve_pressure(policy).await {
                Ok(used_percent) if used_percent <= policy.high_percent => continue,
                Ok(used_percent) => {
                    let reason = format!(
                        "the disk is {used_percent}% full, and the remaining images are in use, recent, or not confirmed by a \
                         registry; see `skep system df`"
                    );
                    (reason, EXHAUSTED_PAUSE)
                }
                Err(error) if error.kind() == ErrorKind::NotInSwarm => continue,
                Err(error) => (chain_of(&error), Duration::ZERO),
            };
            if last_warning.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
                last_warning = Some(Instant::now());
                tracing::warn!(reason, "image garbage collection cannot free enough disk space");
                let runtime = self.runtime.clone();
                let attributes = BTreeMap::from([("error".to_owned(), reason)]);
                let record = move || runtime.journal().record(Subject::Image, "disk_pressure", "", attributes);
                skep_common::blocking::spawn_blocking(record).await.ok();
            }
            sleep(retry_delay).await;
        }
    }

    /// Collects images if disk usage is above the high watermark. Returns the resulting usage in percent.
    async fn relieve_pressure(&self, policy: ImageGcPolicy) -> Result<u8> {
        match self.read_used_percent().await? {
            used_percent if used_percent <= policy.high_percent => Ok(used_percent),
            _ => self.collect(policy).await,
        }
    }

    /// The garbage collection policies to try in turn after a pull ran out of space. The second has a low watermark of zero, because a
    /// large image may not fit even at the configured one.
    pub(super) fn policies_for_failed_pull(&self) -> Vec<ImageGcPolicy> {
        self.policy.get().map(|policy| vec![*policy, ImageGcPolicy { low_percent: 0, ..*policy }]).unwrap_or_default()
    }

    /// How many images were removed since the agent started.
    pub(super) fn removal_count(&self) -> u64 {
        self.removal_count.load(Ordering::Relaxed)
    }

    /// Keeps a task's credentials in memory, to ask their repository about its other images.
    pub(super) fn remember_credentials(&self, reference: &Reference, registry_auth: &str) {
        if registry_auth.is_empty() || self.policy.get().is_none() {
            return;
        }
        self.with_repository(reference, |repository_state| {
            if repository_state.registry_auth != registry_auth {
                *repository_state =
                    RepositoryState { registry_auth: registry_auth.to_owned(), denied: BTreeMap::new() };
            }
        });
    }

    /// Removes images until disk usage is at the low watermark or no removable image is left. Returns the resulting usage in percent.
    pub(super) async fn collect(&self, policy: ImageGcPolicy) -> Result<u8> {
        self.collect_unpublished(Duration::ZERO).await?;
        let _collecting = self.collecting.lock().await;
        let mut unreachable_registries = BTreeSet::new();
        for candidate in self.list_candidates(policy.min_age).await? {
            // Measure the disk usage again for each image, because shared layers make the freed space unpredictable.
            let used_percent = self.read_used_percent().await?;
            if used_percent <= policy.low_percent {
                break;
            }
            // Fetch the images that services use from the swarm leader again before removing this image. A service that needs it may have
            // been created during the registry check.
            if self.is_retrievable(&candidate.image, &mut unreachable_registries).await
                && !self.sharing.fetch_service_images().await?.contains(&candidate.image)
            {
                let runtime = self.runtime.clone();
                let is_removed = try_blocking(move || remove_image(&runtime, &candidate, used_percent)).await?;
                self.removal_count.fetch_add(is_removed.into(), Ordering::Relaxed);
            }
        }
        self.read_used_percent().await
    }

    /// Removes the images that no registry has, if they have no tag and nothing needs them.
    async fn collect_unpublished(&self, min_age: Duration) -> Result<()> {
        let (store, _collecting) = (self.runtime.images().clone(), self.collecting.lock().await);
        let digests = try_blocking(move || Ok(store.unpublished_digests()?)).await?;
        if digests.is_empty() {
            return Ok(());
        }
        let is_unpublished = |name: &Reference| name.digest().is_some_and(|digest| digests.contains_key(digest));
        for candidate in self.list_candidates(min_age).await? {
            if candidate.image.references.is_empty() && candidate.image.repo_digests.iter().all(is_unpublished) {
                let (runtime, used_percent) = (self.runtime.clone(), self.read_used_percent().await?);
                let is_removed = try_blocking(move || remove_image(&runtime, &candidate, used_percent)).await?;
                self.removal_count.fetch_add(is_removed.into(), Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// The disk usage in percent, of bytes or of inodes, whichever is higher.
    async fn read_used_percent(&self) -> Result<u8> {
        let path = self.runtime.images().directory().to_owned();
        try_blocking(move || {
            let fs_stats = rustix::fs::statvfs(&path).map_err(|errno| Error::file("measure", &path)(errno.into()))?;
            let space_used_percent = used_percent(fs_stats.f_blocks, fs_stats.f_bfree, fs_stats.f_bavail);
            Ok(space_used_percent.max(used_percent(fs_stats.f_files, fs_stats.f_ffree, fs_stats.f_ffree)))
        })
        .await
    }

    async fn list_candidates(&self, min_age: Duration) -> Result<Vec<Candidate>> {
        let (runtime, services) = (self.runtime.clone(), self.sharing.fetch_service_images().await?);
        try_blocking(move || {
            let store = runtime.images();
            let to_candidate = |image: Image| Some(Candidate { last_used: store.last_used_at(&image.id)?, image });
            let images = store.list()?.into_iter().filter_map(to_candidate).collect();
            let mut used_by_containers = BTreeSet::new();
            for container in runtime.list(true)? {
                used_by_containers.insert(container.image_id);
                used_by_containers.extend(container.mounts.into_iter().filter_map(|mount| match mount.kind {
                    skep_runtime::config::MountType::Image { id, .. } => Some(id),
                    _ => None,
                }));
            }
            Ok(choose_candidates(images, &used_by_containers, &services, min_age, Timestamp::now()))
        })
        .await
    }

    /// Whether the image could be pulled again by each of its names. Registries that fail are added to `unreachable_registries` and skipped
    /// afterwards.
    async fn is_retrievable(&self, image: &Image, unreachable_registries: &mut BTreeSet<String>) -> bool {
        let mut names = [image.references.as_slice(), &image.repo_digests].concat();
        // Also check the image's own manifest, because a registry may keep an index and delete the manifests in it.
        names
            .extend(image.repo_digests.first().zip(image.manifest).map(|(name, digest)| name.with_digest_only(digest)));
        if names.iter().any(|name| unreachable_registries.contains(name.domain()) || self.was_denied(name, &image.id)) {
            return false;
        }
        let mut confirmed_names = BTreeSet::new();
        for name in &names {
            if confirmed_names.contains(name) {
                continue;
            }
            let error = match self.resolve_at_registry(name).await {
                Ok(digest) if names.contains(&name.with_digest_only(digest)) => {
                    confirmed_names.insert(name.with_digest_only(digest));
                    continue;
                }
                Ok(_) => Error::conflict("the tag names another image there"),
                Err(error) => error,
            };
            if error.is_retryable() {
                unreachable_registries.insert(name.domain().to_owned());
            } else {
                self.with_repository(name, |repository_state| repository_state.denied.insert(image.id, Instant::now()));
            }
            let (image, reason) = (name.familiar_reference(), chain_of(&error));
            tracing::info!(image, reason, "keeping an unused image that its registry does not confirm");
            return false;
        }
        true
    }

    async fn resolve_at_registry(&self, name: &Reference) -> Result<Digest> {
        let mut options = (self.registries)()?;
        let registry_auth = self.with_repository(name, |repository_state| repository_state.registry_auth.clone());
        // A malformed header can be ignored here, because it has already made its task fail.
        options.credentials = Credentials::from_registry_auth_header(&registry_auth).ok().flatten();
        let digest_lookup = async {
            let resolve_result = resolve_digest(name, &options).await;
            // A task's credentials may have expired while the node's own credentials are still valid.
            match resolve_result {
                Err(error) if !error.is_retryable() && options.credentials.is_some() => {
                    options.credentials = None;
                    resolve_digest(name, &options).await
                }
                resolve_result => resolve_result,
            }
        };
        let resolve_result = timeout(REGISTRY_TIMEOUT, digest_lookup).await;
        Ok(resolve_result
            .map_err(|_| Error::new(ErrorKind::Unavailable, "the registry did not answer in time"))??
            .digest)
    }

    fn was_denied(&self, name: &Reference, id: &ImageId) -> bool {
        self.with_repository(name, |repository_state| {
            repository_state.denied.retain(|_, denied_at| denied_at.elapsed() < DENIAL_TTL);
            repository_state.denied.contains_key(id)
        })
    }

    fn with_repository<T>(&self, name: &Reference, access: impl FnOnce(&mut RepositoryState) -> T) -> T {
        access(self.repositories.lock().unwrap_or_else(PoisonError::into_inner).entry(name.name()).or_default())
    }
}

/// Removes an image and reports that. Returns false if it has come into use since it was chosen.
fn remove_image(runtime: &Runtime, Candidate { image, last_used }: &Candidate, disk_percent: u8) -> Result<bool> {
    let id = image.id.to_string();
    let removals = runtime.images().remove_if_unchanged(image, *last_used, &|id| runtime.image_users(id))?;
    if !removals.contains(&Removed::Deleted(id.clone())) {
        return Ok(false);
    }
    let name = image.references.first().or(image.repo_digests.first());
    let name = name.map(Reference::familiar_reference).unwrap_or_default();
    tracing::info!(image = name, %last_used, disk_percent, "removed an unused image to free disk space");
    log_removal_events(runtime, std::slice::from_ref(image), &removals);
    let attributes = BTreeMap::from([("diskPercent".to_owned(), disk_percent.to_string())]);
    runtime.journal().record_image_event("evict", &id, &name, &attributes);
    Ok(true)
}
