//! Pulls images for tasks. Concurrent pulls of one image share a single registry request, and a failure is cached
//! briefly, so that tasks do not each wait for an unreachable registry.
//!
//! An image pinned by digest is used if it is local, and otherwise fetched from peers before the registry. Any other
//! local image is checked for a newer version, and used as is if the registry does not respond. An image given by ID
//! must be local.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io, thread};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use skep_cluster_model::executor::{Effort, ExecutorError};
use skep_cluster_model::traces::{TRACED, traced};
use skep_common::ErrorKind;
use skep_common::error::chain_of;
use skep_image::{
    Credentials, ImageId, NoProgress, Progress, PullError, PullOptions, Reference, StoreError, UnpackError,
    pin_tag_to_digest,
};
use skep_runtime::Runtime;
use skep_runtime::asynchronous::image_events::pull_and_log_event;
use tokio::time::Instant;
use tracing::field::Empty;

use super::image_gc::ImageCollector;
use super::images::ImageSharing;
use super::run_on_blocking_pool;

/// Supplies fresh options for each pull, so that edits to `registries.conf` apply to the next one.
pub type Registries = Box<dyn Fn() -> Result<PullOptions, PullError> + Send + Sync>;

/// The delay before pulled images are synced to disk, so that tasks start first.
const SYNC_DELAY: Duration = Duration::from_secs(10);

/// How long a failed pull is cached: long enough for all tasks of a service to arrive, and short enough to notice soon
/// that the registry is back.
const FAILURE_CACHE_TTL: Duration = Duration::from_secs(10);

/// Histogram buckets for pull durations, in seconds. A large image may take minutes.
const PULL_SECONDS_BUCKETS: [f64; 10] = [0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 180.0, 600.0];

/// Identifies a pull by image and credentials.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct PullKey {
    image: String,
    registry_auth: String,
}

/// Holds the result of the most recent pull of one image. The mutex is held during a pull, so concurrent tasks that need the image wait and
/// share the result.
type PullSlot = Arc<tokio::sync::Mutex<Option<PullAttempt>>>;

/// The last attempt to pull an image.
struct PullAttempt {
    ended: Instant,
    outcome: Result<(), PullFailure>,
}

/// Why the image was not pulled.
#[derive(Debug, Clone)]
struct PullFailure {
    reason: String,
    retryable: bool,
}

impl PullFailure {
    fn from_pull_error(error: &PullError) -> Self {
        // A failure of this host may not occur on another: fail the task, so that the scheduler can move it.
        let is_host_error = error.kind() == ErrorKind::Internal;
        Self { reason: chain_of(error), retryable: error.is_retryable() && !is_host_error }
    }

    fn permanent(error: &(dyn std::error::Error + 'static)) -> Self {
        Self { reason: chain_of(error), retryable: false }
    }
}

impl fmt::Display for PullFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.reason)
    }
}

impl From<PullFailure> for ExecutorError {
    fn from(failure: PullFailure) -> Self {
        match failure.retryable {
            true => Self::Temporary(failure.reason),
            false => Self::Fatal(failure.reason),
        }
    }
}

/// Pull metrics. Clones share the counters.
#[derive(Debug, Clone)]
pub struct PullMetrics {
    took: Histogram,
    failures: Counter,
}

impl Default for PullMetrics {
    fn default() -> Self {
        Self { took: Histogram::new(PULL_SECONDS_BUCKETS), failures: Counter::default() }
    }
}

impl PullMetrics {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        let duration_help = "Time taken to pull the image of a task";
        registry.register("skep_image_pull_seconds", duration_help, self.took.clone());
        let failures_help = "Task images that could not be pulled";
        registry.register("skep_image_pull_failures", failures_help, self.failures.clone());
    }
}

/// Pulls images for this host's tasks.
pub(super) struct Pulls {
    runtime: Runtime,
    registries: Arc<Registries>,
    slots: Mutex<HashMap<PullKey, PullSlot>>,
    pulled: PullMetrics,
    /// Whether a sync to disk is scheduled.
    settling: Arc<AtomicBool>,
    /// Image sharing between nodes.
    pub(super) sharing: ImageSharing,
    pub(super) collector: Arc<ImageCollector>,
}

impl Pulls {
    /// Pulls into this host's store, with the given registry options.
    pub(super) fn new(runtime: Runtime, registries: Registries) -> Self {
        let image_sharing = ImageSharing::new(runtime.images().clone());
        let (pull_metrics, is_sync_scheduled) = (PullMetrics::default(), Arc::default());
        let registries = Arc::new(registries);
        let collector = Arc::new(ImageCollector::new(runtime.clone(), image_sharing.clone(), Arc::clone(&registries)));
        let image_puller = Self {
            runtime,
            registries,
            slots: Mutex::default(),
            pulled: pull_metrics,
            settling: is_sync_scheduled,
            sharing: image_sharing,
            collector,
        };
        // The previous agent may have exited before it synced the pulled images to disk.
        image_puller.schedule_disk_sync();
        image_puller
    }

    /// Schedules a background sync, so that the current images survive a power cut.
    fn schedule_disk_sync(&self) {
        if self.settling.swap(true, Ordering::Relaxed) {
            return;
        }
        let (images, sync_scheduled) = (self.runtime.images().clone(), Arc::clone(&self.settling));
        let delayed_sync = move || {
            thread::sleep(SYNC_DELAY);
            sync_scheduled.store(false, Ordering::Relaxed);
            if let Err(error) = images.make_durable() {
                tracing::warn!(error = chain_of(&error), "cannot sync images to disk; a power cut could lose them");
            }
        };
        if thread::Builder::new().name("settling".to_owned()).spawn(delayed_sync).is_err() {
            self.settling.store(false, Ordering::Relaxed);
        }
    }

    /// Ensures that an image is local. `registry_auth` is the task's `X-Registry-Auth` header, or empty.
    ///
    /// # Errors
    /// The image is not local and cannot be pulled: `Temporary` if a retry may succeed.
    pub(super) async fn ensure_image(&self, image: &str, registry_auth: &str) -> Result<(), ExecutorError> {
        let pull_result = self.find_or_pull_image(image, registry_auth).await;
        if pull_result.is_err() {
            self.pulled.failures.inc();
        }
        pull_result
    }

    async fn find_or_pull_image(&self, image: &str, registry_auth: &str) -> Result<(), ExecutorError> {
        if ImageId::from_full_id(image).is_some() {
            let remedy = "load it on this node, or give the service the image's name instead of its id";
            let missing_error = || ExecutorError::Fatal(format!("No such image: {image}: {remedy}"));
            return self.is_image_local(image).await?.then_some(()).ok_or_else(missing_error);
        }
        let reference: Reference = image.parse().map_err(|error| ExecutorError::Fatal(chain_of(&error)))?;
        self.collector.remember_credentials(&reference, registry_auth);
        if reference.digest().is_some()
            && (self.is_image_local(image).await? || self.is_image_local_by_tag(&reference).await?)
        {
            return Ok(());
        }
        let requested_at = Instant::now();
        let slot = self.get_or_create_pull_slot(image, registry_auth);
        let mut last_attempt = slot.lock().await;
        let pull_result = match last_attempt.as_ref().and_then(|last_attempt| last_attempt.cached_outcome(requested_at))
        {
            Some(pull_result) => pull_result,
            None => {
                let started_at = Instant::now();
                let span = tracing::info_span!(target: TRACED, "pull", image, error = Empty);
                let pull_result = traced(span, self.pull_from_peers_or_registry(&reference, registry_auth)).await;
                self.pulled.took.observe(started_at.elapsed().as_secs_f64());
                *last_attempt = Some(PullAttempt { ended: Instant::now(), outcome: pull_result.clone() });
                pull_result
            }
        };
        drop(last_attempt);
        match pull_result {
            Ok(()) => Ok(()),
            Err(failure) if self.is_image_local(image).await? => {
                tracing::warn!(image, error = failure.reason, "cannot pull the image; using the local copy");
                Ok(())
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// The pull metrics.
    pub(super) fn metrics(&self) -> PullMetrics {
        self.pulled.clone()
    }

    /// Whether the image is stored locally. Also marks it as used, so that it is not collected before its container exists.
    async fn is_image_local(&self, image: &str) -> Result<bool, ExecutorError> {
        let (images, image) = (self.runtime.images().clone(), image.to_owned());
        run_on_blocking_pool(move || Ok(images.mark_used(&image).is_ok())).await
    }

    /// Whether the same image was loaded here under its tag, and has not been referred to by digest yet.
    async fn is_image_local_by_tag(&self, reference: &Reference) -> Result<bool, ExecutorError> {
        let (images, reference) = (self.runtime.images().clone(), reference.clone());
        run_on_blocking_pool(move || {
            // An image that cannot be served to peers has no digest.
            let pinned_image = pin_tag_to_digest(&images, &reference).ok().flatten();
            Ok(pinned_image.as_ref().and_then(Reference::digest) == reference.digest())
        })
        .await
    }

    fn get_or_create_pull_slot(&self, image: &str, registry_auth: &str) -> PullSlot {
        let mut pull_slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop entries that have no waiters and no cached failure.
        pull_slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1
                || slot
                    .try_lock()
                    .map_or(true, |last_attempt| last_attempt.as_ref().is_some_and(PullAttempt::is_cached_failure))
        });
        let key = PullKey { image: image.to_owned(), registry_auth: registry_auth.to_owned() };
        Arc::clone(pull_slots.entry(key).or_default())
    }

    async fn pull_from_peers_or_registry(&self, reference: &Reference, registry_auth: &str) -> Result<(), PullFailure> {
        let mut options = (self.registries)().map_err(|error| PullFailure::from_pull_error(&error))?;
        if !registry_auth.is_empty() {
            let credentials = Credentials::from_registry_auth_header(registry_auth);
            options.credentials = credentials.map_err(|error| PullFailure::permanent(&error))?;
        }
        // The registry may have moved a tag to another image, so peers are queried only by digest.
        let Some(digest) = reference.digest() else {
            return self.pull_with_options(reference, &options, &NoProgress).await;
        };
        let active_pull = self.sharing.register_pull(digest);
        let mut unreachable_peers =
            self.sharing.find_peers_with_image(digest, &active_pull, Effort::Quick, &mut options).await;
        let mut pull_result = self.pull_with_options(reference, &options, &*active_pull).await;
        if pull_result.is_err() && !unreachable_peers.is_empty() {
            // Retry with the peers that were skipped as unreachable, because one may have the only copy of the image.
            unreachable_peers =
                self.sharing.find_peers_with_image(digest, &active_pull, Effort::LastResort, &mut options).await;
            if !options.neighbours.is_empty() {
                pull_result = self.pull_with_options(reference, &options, &*active_pull).await;
            }
        }
        pull_result.map_err(|failure| match unreachable_peers.is_empty() {
            true => failure,
            false => {
                let reason = format!("cannot get the image: {}; the registry: {failure}", unreachable_peers.join("; "));
                PullFailure { reason, ..failure }
            }
        })
    }

    async fn pull_with_options(
        &self,
        reference: &Reference,
        options: &PullOptions,
        progress: &dyn Progress,
    ) -> Result<(), PullFailure> {
        let run_pull = || pull_and_log_event(&self.runtime, reference, options, progress);
        let mut last_removal_count = self.collector.removal_count();
        let mut pull_result = run_pull().await;
        for policy in self.collector.policies_for_failed_pull() {
            if !pull_result.as_ref().is_err_and(is_disk_full) {
                break;
            }
            if let Err(error) = self.collector.collect(policy).await {
                tracing::warn!(error = chain_of(&error), "cannot remove unused images to make room for a pull");
                break;
            }
            // Retry the pull only if images were removed, either by this collection or by a concurrent one.
            if last_removal_count != self.collector.removal_count() {
                last_removal_count = self.collector.removal_count();
                pull_result = run_pull().await;
            }
        }
        if !options.neighbours.is_empty() {
            self.schedule_disk_sync();
        }
        pull_result.map(|_| ()).map_err(|error| PullFailure::from_pull_error(&error))
    }
}

fn is_disk_full(error: &PullError) -> bool {
    match error {
        PullError::Layer { source: UnpackError::DiskFull { .. }, .. } => true,
        PullError::Store(StoreError::Io { source, .. })
        | PullError::Layer { source: UnpackError::Write { source, .. }, .. } => {
            matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        }
        _ => false,
    }
}

impl PullAttempt {
    /// The outcome for a request made at `requested_at`. A success applies only to requests made before it ended, since the
    /// tag may have moved; a failure applies while it is cached.
    fn cached_outcome(&self, requested_at: Instant) -> Option<Result<(), PullFailure>> {
        (requested_at <= self.ended || self.is_cached_failure()).then(|| self.outcome.clone())
    }

    fn is_cached_failure(&self) -> bool {
        self.outcome.is_err() && self.ended.elapsed() < FAILURE_CACHE_TTL
    }
}

#[cfg(test)]
mod tests {
    use skep_image::{Digest, ManifestError};

    use super::*;

    #[test]
    fn pull_retries_unresponsive_registry_but_not_bad_image_or_full_disk() {
        let digest = Digest::of(b"");
        let full = UnpackError::DiskFull { entry: "file".into(), available: 0 };
        let malformed = UnpackError::Malformed { reason: "it ends early".into() };
        let layer = |source| PullError::Layer { digest, source };
        for (error, temporary) in [
            (PullError::Manifest(ManifestError::Schema1 { digest }), false),
            (layer(malformed), false),
            (layer(full), false),
            (PullError::Interrupted { digest }, true),
        ] {
            assert_eq!(
                ExecutorError::from(PullFailure::from_pull_error(&error)).is_retryable(),
                temporary,
                "{error:?}"
            );
        }
    }
}
