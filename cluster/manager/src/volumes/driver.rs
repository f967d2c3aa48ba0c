//! Runs on the leader: sends the pending steps of operations to their nodes, retries them, and stores progress and outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{FuturesUnordered, StreamExt};
use skep_cluster_api::{ReportVolumesRequest, StoreAction, VolumeOperation, VolumeStep, VolumeStepResult};
use skep_cluster_model::env::Clock;
use skep_cluster_model::error::Error;
use skep_cluster_store::{Store, View, update};
use tokio_util::sync::CancellationToken;

use super::exchange;
use super::followers::{self, Followers};
use super::steps::{Job, build_step, pending_jobs};
use crate::volumes::inventory::{SharedInventory, Volumes};

/// A volume operation, such as a move or backup, fails once its steps have kept failing for this long without making progress.
const RETRY_LIMIT: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// The interval between progress reports, each of which costs a Raft entry.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum time between scans of the volume operations, which bounds their cost while the store is busy.
const SCAN_INTERVAL: Duration = Duration::from_millis(20);

/// The transport by which the leader runs the steps of volume operations on nodes.
#[async_trait]
pub trait StepTransport: Send + Sync + 'static {
    /// Runs a step on a node, or on [`LEADER`](super::steps::LEADER). A lost connection is a retryable result.
    async fn run_step(&self, node_id: &str, step: VolumeStep, progress: &AtomicU64) -> VolumeStepResult;

    /// Asks a node for its volumes.
    async fn report_volumes(&self, _node_id: &str, _request: ReportVolumesRequest) -> Result<Volumes, Error> {
        Err(Error::not_supported("this transport reaches no disks"))
    }
}

pub struct Driver {
    pub store: Arc<dyn Store>,
    pub transport: Arc<dyn StepTransport>,
    pub inventory: SharedInventory,
    pub followers: Followers,
    pub clock: Arc<dyn Clock>,
}

impl Driver {
    /// Runs until `stop_token` is cancelled, which also cancels the steps in progress.
    pub async fn run(self, stop_token: CancellationToken) {
        let loops = futures::future::join3(self.run_jobs(), self.cancel_abandoned(), exchange::run(&self));
        stop_token.run_until_cancelled(loops).await;
    }

    async fn cancel_abandoned(&self) {
        loop {
            self.followers.wait_until(|queued| !queued.is_empty()).await;
            self.clock.sleep(followers::INTERVAL).await;
            self.commit(|view| self.followers.cancel_abandoned(view, self.clock.now_ns())).await;
            self.followers.start_interval();
        }
    }

    async fn run_jobs(&self) {
        let mut view_updates = self.store.watch();
        let mut running_jobs = BTreeMap::new();
        let mut job_futures = FuturesUnordered::new();
        loop {
            view_updates.mark_unchanged();
            let jobs: Vec<Job> = self.store.view().operations().flat_map(pending_jobs).collect();
            running_jobs.retain(|job, _| jobs.contains(job));
            for job in jobs {
                running_jobs.entry(job.clone()).or_insert_with(|| {
                    let cancel_token = CancellationToken::new();
                    job_futures.push(cancel_token.clone().run_until_cancelled_owned(self.run_job(job)));
                    cancel_token.drop_guard()
                });
            }
            let store_changed = async {
                self.clock.sleep(SCAN_INTERVAL).await;
                view_updates.changed().await
            };
            // Cancel safe: the jobs stay in `job_futures`.
            tokio::select! {
                biased;
                store_changed = store_changed => if store_changed.is_err() { return },
                Some(_) = job_futures.next() => {}
            }
        }
    }

    async fn run_job(&self, job: Job) {
        self.followers.wait_until(|queued| !queued.contains_key(&job.operation_id)).await;
        let (mut backoff, mut max_bytes, mut failing_since) = (BACKOFF_MIN, 0, None);
        loop {
            let Some(operation) = job.operation(&self.store.view()).cloned() else { return };
            let (progress, started_at) = (AtomicU64::new(0), self.clock.instant());
            // Cancel safe: a progress report may be lost.
            let job_result = tokio::select! {
                biased;
                job_result = self.run_steps(&job, &operation, &progress) => job_result,
                () = self.report_progress(&job, &progress) => return,
            };
            let (bytes, now) = (progress.into_inner(), self.clock.instant());
            // A resumed transfer counts its bytes from zero, so a long attempt that transferred anything also counts as progress.
            if bytes > max_bytes || bytes > 0 && now.duration_since(started_at) > 2 * RETRY_LIMIT {
                (max_bytes, failing_since) = (bytes, None);
            }
            let may_retry = operation.is_installing_restore()
                || now.duration_since(*failing_since.get_or_insert(now)) < RETRY_LIMIT;
            // Cleanup is retried indefinitely, because it unlocks the volume.
            if job_result.error.is_empty() || !(operation.has_ended() || job_result.is_retryable && may_retry) {
                return self.commit(|view| job.record_result(view, &job_result, bytes, self.clock.now_ns())).await;
            }
            if backoff == BACKOFF_MIN {
                tracing::warn!(operation.id, error = job_result.error, "a volume step failed; retrying");
            }
            self.commit(|view| job.record_retry(view, &job_result.error)).await;
            self.clock.sleep(backoff).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }

    /// Runs the steps of a volume operation in order. Returns the result of the first step that fails, or else that of the last.
    async fn run_steps(&self, job: &Job, operation: &VolumeOperation, progress: &AtomicU64) -> VolumeStepResult {
        let mut result = VolumeStepResult::default();
        for (node, action) in &job.steps {
            let volume_step = build_step(&self.store.view(), operation, *action);
            result = match volume_step {
                Ok(volume_step) => {
                    skep_cluster_model::liveness::waiting(
                        "a node",
                        self.transport.run_step(node, volume_step, progress),
                    )
                    .await
                }
                Err(error) => VolumeStepResult { error: error.to_string(), ..VolumeStepResult::default() },
            };
            if !result.error.is_empty() {
                break;
            }
        }
        result
    }

    async fn report_progress(&self, job: &Job, progress: &AtomicU64) {
        loop {
            self.clock.sleep(PROGRESS_INTERVAL).await;
            let bytes = progress.load(Ordering::Relaxed);
            if bytes > 0 {
                self.set_status(job, |operation| (operation.bytes, operation.error) = (bytes, String::new())).await;
            }
        }
    }

    /// Updates the user-visible status of a running volume operation.
    async fn set_status(&self, job: &Job, update_status: impl Fn(&mut VolumeOperation)) {
        self.commit(|view| {
            let stored_operation = job.operation(view).filter(|operation| !operation.has_ended())?;
            let mut updated_operation = stored_operation.clone();
            update_status(&mut updated_operation);
            (updated_operation != *stored_operation).then(|| update(updated_operation))
        })
        .await;
    }

    /// Commits the store actions that `plan_actions` returns, computing them again after each failed commit.
    async fn commit<A: IntoIterator<Item = StoreAction>>(&self, plan_actions: impl Fn(&View) -> A) {
        loop {
            let actions = Vec::from_iter(plan_actions(&self.store.view()));
            if actions.is_empty() {
                return;
            }
            let Err(error) = self.store.propose(actions).await else { return };
            tracing::debug!(%error, "cannot store the state of a volume operation; retrying");
            self.clock.sleep(BACKOFF_MIN).await;
        }
    }
}
