//! The task manager: runs the actions that [`decide_next_action`] returns until the task ends, and removes its container once it is
//! unassigned. Cancellation leaves everything in place for the next agent to resume.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::{ContainerObservation, Controller, ExecutorError};
use skep_cluster_model::traces::{TRACED, traced};
use skep_cluster_model::{
    NOT_ADJUSTED, PREDEFINED_NETWORKS, PublishMode, Task, TaskCause, TaskReason, TaskReport, TaskState, TaskStatus,
    blob_references,
};
use tokio::sync::watch;
use tracing::field::Empty;

use super::disk::WorkerStateDir;
use super::drains::TaskDrainer;
use super::lease::Lease;
use super::network::DataPlaneStatus;
use super::ports;
use super::reporter::Reporter;
use super::retry_limit::RetryLimit;
use super::secrets::{MissingBlob, SecretCache};
use super::step::{Action, advanced_task_status, decide_next_action, exit_reason, status_with_started_container};

const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Longest time between two polls of a container, in case a change notification is missed.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// An unhealthy task is stopped after this timeout even if no manager acknowledges that it is draining.
const DRAIN_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for forwarding the lease to a container's shim, so that an unresponsive shim cannot prevent its task from being stopped.
const LEASE_UPDATE_TIMEOUT: Duration = Duration::from_secs(2);

/// A short pause in the task manager's loop. It prevents spinning if the executor signals that a container changed, but inspecting the
/// container shows no change.
const BUSY_LOOP_DELAY: Duration = Duration::from_millis(10);

/// Status error of a single-instance task that was stopped because its lease expired.
const LEASE_EXPIRED_MESSAGE: &str = "stopped: no manager was reachable, and another task may have taken its place";

/// Status error of a task whose `post_start` hooks are still running. They have no timeout.
const HOOKS_PENDING_MESSAGE: &str = "its post_start hooks have not ended yet";

/// The desired state of a task, as set by the managers.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum DesiredTask {
    /// The task, as assigned to this node.
    Assigned(Arc<Task>),
    /// No longer assigned: its container must be removed.
    Removed,
}

/// The state shared by all tasks of a node.
pub(super) struct Shared {
    /// The worker's persistent state.
    pub disk: WorkerStateDir,
    /// How long single-instance tasks may keep running.
    pub lease: Lease,
    /// Queues status reports for the leader.
    pub reporter: Reporter,
    /// Networks that are ready.
    pub carried: watch::Receiver<DataPlaneStatus>,
    /// The secrets and configs received by this node.
    pub secrets: watch::Receiver<SecretCache>,
    /// Tracks when a task stops receiving new connections.
    pub drains: TaskDrainer,
    /// The time source.
    pub clock: Arc<dyn Clock>,
}

/// The manager of one task.
pub(super) struct TaskManager {
    task: Task,
    desired: watch::Receiver<DesiredTask>,
    controller: Arc<dyn Controller>,
    shared: Arc<Shared>,
    /// The secrets and configs received by this node.
    secrets: watch::Receiver<SecretCache>,
    /// The secret and config versions in the running container; `None` if unknown.
    mounted_versions: Option<Vec<u64>>,
    /// For [`TaskReport::blob_versions`].
    followed_versions: BTreeMap<String, u64>,
    /// For [`TaskReport::applied_limits`].
    applied_limits: String,
    retry: Duration,
    retry_limit: RetryLimit,
    /// This agent started the task's container.
    was_started: bool,
    /// The container's updatable settings match the assignment.
    adjusted: bool,
    /// Whether the container's settings were updated before its networks were ready, as can happen after the agent starts. That update
    /// omitted the routing mesh ports, so it is repeated once the networks are ready.
    adjusted_early: bool,
    /// The task is being stopped because no leader responded. The stop completes even if one responds meanwhile: a
    /// container that was asked to stop has not exited by itself.
    is_let_go: bool,
    /// The lease's renewal count when it was last forwarded to the container.
    leased: Option<u64>,
    renewals: watch::Receiver<u64>,
    /// A rejected lease update has been logged.
    is_lease_refused: bool,
}

impl TaskManager {
    /// Creates the task manager for `task`. It resumes from `task.status`, which is either the status that this node recorded earlier or
    /// the one that the swarm managers sent.
    pub(super) fn new(
        task: Task,
        desired: watch::Receiver<DesiredTask>,
        controller: Arc<dyn Controller>,
        shared_state: Arc<Shared>,
    ) -> Self {
        let (secrets, renewals) = (shared_state.secrets.clone(), shared_state.lease.subscribe_to_renewals());
        Self {
            task,
            desired,
            controller,
            shared: shared_state,
            secrets,
            mounted_versions: None,
            followed_versions: BTreeMap::new(),
            applied_limits: String::new(),
            retry: RETRY_MIN,
            retry_limit: RetryLimit::default(),
            was_started: false,
            adjusted: false,
            adjusted_early: false,
            is_let_go: false,
            leased: None,
            renewals,
            is_lease_refused: false,
        }
    }

    /// Works until the task is no longer assigned and its container is gone.
    pub(super) async fn run_until_task_removed(mut self) {
        self.queue_report();
        loop {
            let desired_task = self.desired.borrow_and_update().clone();
            match desired_task {
                DesiredTask::Removed => return self.remove_container_and_state().await,
                DesiredTask::Assigned(task) => self.apply_assignment(&task),
            }
            if !self.run_step().await {
                return;
            }
        }
    }

    /// Updates the local task from its assignment. Between the local status and the assigned status, the one with the later state is kept.
    fn apply_assignment(&mut self, assigned_task: &Task) {
        let local_report = self.task.to_report();
        let config_changed = self.task.spec != assigned_task.spec || self.task.endpoint != assigned_task.endpoint;
        let has_changed = config_changed || self.task.desired_state != assigned_task.desired_state;
        self.adjusted &= !config_changed;
        if !assigned_task.spec.single || self.task.single_since != assigned_task.single_since {
            self.leased = None;
        }
        self.task = assigned_task.clone();
        if local_report.status.state >= self.task.state() {
            self.task.set_status(local_report);
        }
        if has_changed {
            self.shared.disk.store_task(&self.task);
        }
    }

    fn state(&self) -> TaskState {
        self.task.state()
    }

    fn are_task_networks_ready(&self) -> bool {
        let data_plane = self.shared.carried.borrow();
        let networks = self.task.networks.iter().map(|n| n.network_id.as_str());
        networks.filter(|id| !PREDEFINED_NETWORKS.contains(id)).all(|id| data_plane.networks.contains(id))
    }

    /// Runs one step of the task state machine. Returns false when the agent shuts down.
    async fn run_step(&mut self) -> bool {
        // There is no container to observe before the task is prepared.
        let observation = if self.state() < TaskState::Preparing && self.task.is_desired_to_run() {
            Ok(ContainerObservation::default())
        } else {
            // Keep passing `--single` lease renewals to the container's shim while inspecting the container. The inspection may be queued
            // behind calls that are blocked on disk I/O.
            self.run_while_forwarding_lease(self.controller.observe()).await
        };
        let observation = match observation {
            Ok(observation) => observation,
            Err(error) => {
                return self
                    .report_error_and_back_off(TaskReason::RuntimeError.into(), "cannot inspect the container", &error)
                    .await;
            }
        };
        if observation.exists && self.task.is_desired_to_run() && !self.adjusted {
            self.update_container().await;
        }
        if let Some(status) = status_with_started_container(&self.task, &observation) {
            self.task.set_status(status.into());
            self.queue_report();
        }
        let has_lost_lease = self.task.desired_state == TaskState::Running
            && (self.is_let_go || self.remaining_lease_time() == Some(Duration::ZERO));
        let effective_task = match has_lost_lease {
            true => Cow::Owned(Task { desired_state: TaskState::Shutdown, ..self.task.clone() }),
            false => Cow::Borrowed(&self.task),
        };
        let action = decide_next_action(
            &effective_task,
            &observation,
            self.are_task_networks_ready(),
            self.shared.clock.now_ns(),
        );
        let becomes_ready = self.state() == TaskState::Starting
            && matches!(&action, Action::Advance(it) if it.state == TaskState::Running);
        if becomes_ready && !ports::is_any_open(&*self.controller, &self.task.awaited_ports).await {
            return self.wait_for_port().await;
        }
        match action {
            Action::Advance(mut status) => {
                let reason = if has_lost_lease {
                    LEASE_EXPIRED_MESSAGE.clone_into(&mut status.err);
                    Some(TaskReason::LeaseExpired)
                } else {
                    (status.state == TaskState::Failed).then(|| exit_reason(&observation))
                };
                self.set_status(status, reason.map(TaskCause::from));
                true
            }
            Action::Prepare => self.prepare_image_and_container(&observation).await,
            Action::Start => self.start_container(&observation).await,
            Action::PostStart => self.run_post_start_hooks(&observation).await,
            Action::Stop { drain } => {
                self.is_let_go |= has_lost_lease;
                self.drain_and_stop_container(drain).await
            }
            Action::StopUnhealthy => self.stop_unhealthy_container(&observation).await,
            Action::Wait if observation.running => match self.refresh_secrets().await {
                Ok(()) => {
                    self.forward_lease_to_shim().await;
                    self.wait_for_task_change(true).await
                }
                Err(error) => {
                    // Updating the container's secret and config files failed. Forget which versions are mounted, so that the next update
                    // is attempted regardless of version. A successful update clears the error reported below.
                    self.mounted_versions = None;
                    self.forward_lease_to_shim().await;
                    self.report_error_and_back_off(
                        TaskReason::FilesNotUpdated.into(),
                        "secrets and configs cannot be changed",
                        &format!("{NOT_ADJUSTED}its files: {error}"),
                    )
                    .await
                }
            },
            Action::Wait => self.wait_for_task_change(true).await,
            Action::WaitNetwork => self.wait_for_task_networks(&observation).await,
            Action::Done => {
                self.remove_never_started_container(&observation).await;
                self.wait_for_task_change(false).await
            }
        }
    }

    async fn wait_for_port(&mut self) -> bool {
        if self.shared.clock.now_ns() - self.task.status.timestamp_ns >= ports::REPORT_DELAY_NS {
            self.report_error(TaskReason::PortClosed.into(), ports::describe_closed(&self.task.awaited_ports));
        }
        tokio::select! {
            () = self.shared.clock.sleep(ports::RETRY_INTERVAL) => true,
            changed = self.desired.changed() => changed.is_ok(),
        }
    }

    /// Removes a container that was never started. It has no output, and a prune would mistake it for a container that is about to start.
    /// Removal is attempted even if no container was observed, because it may still be being created.
    async fn remove_never_started_container(&self, observation: &ContainerObservation) {
        let was_start_attempted = self.task.has_started() || observation.started || observation.error.is_some();
        if !was_start_attempted && let Err(error) = self.controller.remove().await {
            tracing::warn!(%error, "cannot remove the unused container; it stays until its task is removed");
        }
    }

    /// How long the task may run without a response from a leader; `None` means no limit.
    fn remaining_lease_time(&self) -> Option<Duration> {
        self.task.spec.single.then(|| self.shared.lease.time_until_expiry())
    }

    /// Forwards the remaining lease time to the container's shim: if this agent dies, nothing else would stop it.
    async fn forward_lease_to_shim(&mut self) {
        let renewal_count = *self.renewals.borrow_and_update();
        if self.remaining_lease_time().is_none_or(|time_left| time_left.is_zero()) || self.leased == Some(renewal_count)
        {
            return;
        }
        let lease_update = self.controller.lease(self.shared.lease.time_until_shim_deadline());
        let result = self.shared.clock.timeout(LEASE_UPDATE_TIMEOUT, lease_update).await;
        match result
            .unwrap_or_else(|_| Err(ExecutorError::Temporary("the container's shim does not answer".to_owned())))
        {
            Ok(()) => {
                self.leased = Some(renewal_count);
                if self.task.status.single_since != self.task.single_since {
                    self.task.status.single_since = self.task.single_since;
                    self.shared.disk.store_task(&self.task);
                    self.queue_report();
                }
            }
            // Warn only the first time that the container's shim rejects a lease update. The agent tries again at every renewal.
            Err(error) if !std::mem::replace(&mut self.is_lease_refused, true) => {
                tracing::warn!(%error, "cannot forward the lease to the container; it will not stop by itself if the \
                         agent dies");
            }
            Err(_) => {}
        }
    }

    /// Forwards every lease renewal during `work`: draining and hooks may take longer than one lease.
    async fn run_while_forwarding_lease<T>(&self, work: impl Future<Output = T>) -> T {
        let mut lease_renewals = self.renewals.clone();
        let forward_renewals = async {
            while self.task.spec.single && !self.is_let_go && lease_renewals.changed().await.is_ok() {
                if !self.shared.lease.time_until_expiry().is_zero() {
                    let lease_update = self.controller.lease(self.shared.lease.time_until_shim_deadline());
                    // A shim that misses the renewal stops its container earlier, which is safe.
                    let _ = self.shared.clock.timeout(LEASE_UPDATE_TIMEOUT, lease_update).await;
                }
            }
            std::future::pending::<std::convert::Infallible>().await
        };
        tokio::select! {
            biased;
            done = work => done,
            never = forward_renewals => match never {},
        }
    }

    /// Updates the container in place. A failure does not stop the container. The failure is reported, and the update is retried at the
    /// next poll.
    async fn update_container(&mut self) {
        self.adjusted_early = !self.are_task_networks_ready();
        match self.controller.adjust(&self.task).await {
            Ok(()) => {
                self.adjusted = true;
                let limits = self.task.spec.resources.limits_key();
                let has_changed = std::mem::replace(&mut self.applied_limits, limits) != self.applied_limits;
                // Before that, the report of the next state carries the limits.
                if has_changed && self.state() == TaskState::Running {
                    self.queue_report();
                }
                if let Some(TaskReason::SettingsNotUpdated | TaskReason::FilesNotUpdated) = self.task.error_reason() {
                    self.clear_error();
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot update the container in place");
                self.report_error(TaskReason::SettingsNotUpdated.into(), format!("{NOT_ADJUSTED}{error}"));
            }
        }
    }

    /// Advances the task to a later state, with the observed container details.
    fn advance_task_state(
        &mut self,
        observation: &ContainerObservation,
        state: TaskState,
        message: &str,
        error: Option<(TaskCause, String)>,
    ) {
        let (cause, err) = error.unzip();
        let err = err.unwrap_or_default();
        if let Some(new_status) =
            advanced_task_status(&self.task, observation, state, message, err, self.shared.clock.now_ns())
        {
            self.set_status(new_status, cause);
        }
    }

    fn set_status(&mut self, status: TaskStatus, cause: Option<TaskCause>) {
        let state = status.state;
        tracing::info!(state = ?state, err = status.err, "task");
        if self.state() < TaskState::Running && matches!(state, TaskState::Rejected | TaskState::Failed) {
            self.shared.disk.request_free_space_probe();
        }
        self.retry = RETRY_MIN;
        self.task.set_status(TaskReport { cause, ..status.into() });
        // Write the task to disk only once it is past `Starting`. The earlier steps are cheap to repeat after an agent restart, and
        // inspecting the container shows whether it was started.
        if state > TaskState::Starting {
            self.shared.disk.store_task(&self.task);
        }
        self.queue_report();
    }

    /// Pulls the image and creates the container. A pull can be slow, so it is cancelled if the task should no longer run.
    async fn prepare_image_and_container(&mut self, observation: &ContainerObservation) -> bool {
        let credentials = self.secrets.borrow_and_update().registry_credentials_for(&self.task.spec.container);
        let registry_auth = match credentials {
            Ok(credentials) => credentials,
            Err(missing_secret) => return self.wait_for_secrets(&missing_secret).await,
        };
        let controller = self.controller.clone();
        let span = tracing::info_span!(target: TRACED, "prepare", error = Empty);
        let prepare_result = tokio::select! {
            prepare_result = traced(span, skep_cluster_model::liveness::waiting("its image and container", controller.prepare(&registry_auth))) => prepare_result,
            unwanted = wait_for_stop_request(&mut self.desired) => return unwanted,
        };
        if prepare_result.is_ok() {
            let latest_observation = self.controller.observe().await.unwrap_or_else(|_| observation.clone());
            self.advance_task_state(&latest_observation, TaskState::Ready, "prepared", None);
            return true;
        }
        self.handle_executor_result(prepare_result, observation).await
    }

    /// Passes the container its secrets and configs, which this node holds only in memory.
    async fn start_container(&mut self, observation: &ContainerObservation) -> bool {
        let cached_secrets = self.secrets.borrow_and_update().mounted_by_container(&self.task.spec.container);
        let mounted_secrets = match cached_secrets {
            Ok(cached_secrets) => cached_secrets,
            Err(missing_secret) => return self.wait_for_secrets(&missing_secret).await,
        };
        let lease_duration = self.remaining_lease_time().map(|_| self.shared.lease.time_until_shim_deadline());
        let span = tracing::info_span!(target: TRACED, "start", error = Empty);
        let start_result = traced(
            span,
            skep_cluster_model::liveness::waiting(
                "its container to start",
                self.controller.start(&mounted_secrets, lease_duration),
            ),
        )
        .await;
        if std::mem::replace(&mut self.was_started, true) {
            self.shared.clock.sleep(BUSY_LOOP_DELAY).await;
        }
        self.handle_executor_result(start_result, observation).await
    }

    /// Runs the container's `post_start` hooks, and fails the task if a hook fails. The hooks are cancelled if the task is asked to stop or
    /// its `--single` lease expires.
    async fn run_post_start_hooks(&mut self, observation: &ContainerObservation) -> bool {
        let controller = self.controller.clone();
        let span = tracing::info_span!(target: TRACED, "post_start", error = Empty);
        let mut hooks = pin!(traced(span, controller.post_start()));
        let (mut report_timer, mut is_delay_reported) = (self.shared.clock.sleep(POLL_INTERVAL), false);
        let hooks_result = loop {
            let has_lease = self.remaining_lease_time().is_some_and(|time_left| !time_left.is_zero());
            tokio::select! {
                hooks_result = &mut hooks => break hooks_result,
                () = &mut report_timer, if !is_delay_reported => {
                    is_delay_reported = true;
                    self.report_error(TaskReason::HookRunning.into(), HOOKS_PENDING_MESSAGE.to_owned());
                }
                unwanted = wait_for_stop_request(&mut self.desired) => return unwanted,
                () = self.shared.lease.wait_until_expired(), if has_lease => return true,
                renewed = self.renewals.changed(), if has_lease => match renewed {
                    Ok(()) => self.forward_lease_to_shim().await,
                    Err(_) => return false,
                },
            }
        };
        if is_delay_reported {
            self.clear_error();
        }
        match hooks_result {
            Ok(()) => true,
            Err(error) if error.is_retryable() => {
                self.report_error_and_back_off(TaskReason::HookFailed.into(), "task operation failed; retrying", &error)
                    .await
            }
            // If the container has exited by itself, its exit status is reported instead.
            Err(_) if self.controller.observe().await.is_ok_and(|latest_observation| !latest_observation.running) => {
                true
            }
            Err(error) => {
                self.stop_container_and_fail_task(observation, "starting", TaskReason::HookFailed, error.to_string())
                    .await
            }
        }
    }

    /// Waits for a missing secret or config, which was assigned with the task and will arrive.
    async fn wait_for_secrets(&mut self, missing: &MissingBlob) -> bool {
        self.report_error(TaskReason::SecretPending.into(), missing.to_string());
        tokio::select! {
            changed = self.desired.changed() => changed.is_ok(),
            changed = self.secrets.changed() => changed.is_ok(),
        }
    }

    /// Whether the task mounts secrets or configs, which may change while it runs.
    fn mounts_secrets_or_configs(&self) -> bool {
        blob_references(&self.task.spec.container).next().is_some()
    }

    /// Updates the running container's secrets and configs, if its service requests that.
    async fn refresh_secrets(&mut self) -> Result<(), ExecutorError> {
        if !self.mounts_secrets_or_configs() {
            return Ok(());
        }
        // A missing secret or config wakes the task when it arrives.
        let Ok(mounted_secrets) = self.secrets.borrow_and_update().mounted_by_container(&self.task.spec.container)
        else {
            return Ok(());
        };
        let versions: Vec<u64> = mounted_secrets.iter().map(|secret| secret.number).collect();
        if self.mounted_versions.as_ref() != Some(&versions) {
            self.controller.refresh(&mounted_secrets).await?;
            self.mounted_versions = Some(versions);
            let mounted = blob_references(&self.task.spec.container).zip(&mounted_secrets);
            let followed = mounted.filter(|((_, reference), _)| reference.updates_in_running_task());
            self.followed_versions = followed.map(|(_, blob)| (blob.id.clone(), blob.number)).collect();
            if !self.followed_versions.is_empty() {
                self.queue_report();
            }
            if self.task.error_reason() != Some(TaskReason::SettingsNotUpdated) {
                self.clear_error();
            }
        }
        Ok(())
    }

    /// Continues on success, ends the task on a fatal error, and retries on any other.
    async fn handle_executor_result(
        &mut self,
        executor_result: Result<(), ExecutorError>,
        observation: &ContainerObservation,
    ) -> bool {
        let cause = self.controller.take_failure_cause().unwrap_or_else(|| TaskReason::StartFailed.into());
        match executor_result {
            Ok(()) => true,
            Err(error) if error.is_retryable() && self.may_retry_start() => {
                self.report_error_and_back_off(cause, "task operation failed; retrying", &error).await
            }
            Err(error) => {
                self.fail_start(observation, cause, error.to_string());
                true
            }
        }
    }

    /// Counts a failed attempt to start the task, and returns whether the start may be retried.
    fn may_retry_start(&mut self) -> bool {
        !self.retry_limit.is_exceeded(&self.task, self.shared.clock.instant())
    }

    fn fail_start(&mut self, observation: &ContainerObservation, cause: TaskCause, error: String) {
        let (state, message) = match self.state() < TaskState::Starting {
            true => (TaskState::Rejected, "preparing"),
            false => (TaskState::Failed, "starting"),
        };
        self.advance_task_state(observation, state, message, Some((cause, error)));
    }

    /// Reports the error and waits with exponential backoff.
    async fn report_error_and_back_off(
        &mut self,
        cause: TaskCause,
        operation: &str,
        error: &(impl Display + Sync),
    ) -> bool {
        tracing::warn!(%error, what = operation, "task");
        if self.state() < TaskState::Running {
            self.shared.disk.request_free_space_probe();
        }
        self.report_error(cause, error.to_string());
        let retry_delay = self.retry;
        self.retry = (self.retry * 2).min(RETRY_MAX);
        let lease_left = self.remaining_lease_time().filter(|time_left| !time_left.is_zero());
        let watch_mounted_files = self.state() == TaskState::Running && self.mounts_secrets_or_configs();
        tokio::select! {
            () = self.shared.clock.sleep(lease_left.map_or(retry_delay, |time_left| time_left.min(retry_delay))) => true,
            changed = self.secrets.changed(), if watch_mounted_files => changed.is_ok(),
            changed = self.desired.changed() => changed.is_ok(),
        }
    }

    /// Reports why the task makes no progress.
    fn report_error(&mut self, cause: TaskCause, text: String) {
        self.set_error(Some(cause), text);
    }

    fn clear_error(&mut self) {
        self.set_error(None, String::new());
    }

    fn set_error(&mut self, cause: Option<TaskCause>, error_message: String) {
        if self.task.status.err != error_message || self.task.error_cause() != cause {
            let status = TaskStatus { err: error_message, ..self.task.status.clone() };
            self.task.set_status(TaskReport { cause, ..status.into() });
            self.queue_report();
        }
    }

    fn queue_report(&self) {
        let (blob_versions, applied_limits) = (self.followed_versions.clone(), self.applied_limits.clone());
        let report = TaskReport { blob_versions, applied_limits, ..self.task.to_report() };
        self.shared.reporter.queue_task_status(&self.task.id, report);
    }

    async fn drain_and_stop_container(&mut self, should_drain: bool) -> bool {
        if should_drain && (self.has_overlay_address() || self.has_host_ports()) {
            self.run_while_forwarding_lease(self.drain_connections()).await;
        }
        match self.shut_down_container().await {
            Ok(()) => {
                self.shared.clock.sleep(BUSY_LOOP_DELAY).await;
                true
            }
            Err(error) => {
                self.report_error_and_back_off(
                    TaskReason::RuntimeError.into(),
                    "cannot stop the container; retrying",
                    &error,
                )
                .await
            }
        }
    }

    async fn shut_down_container(&self) -> Result<(), ExecutorError> {
        let span = tracing::info_span!(target: TRACED, "stop", error = Empty);
        self.run_while_forwarding_lease(traced(
            span,
            skep_cluster_model::liveness::waiting("its container to stop", self.controller.shutdown()),
        ))
        .await
    }

    fn has_overlay_address(&self) -> bool {
        self.task.networks.iter().any(|attachment| !attachment.address.is_empty())
    }

    /// Whether clients reach the task through published host ports. With host networking there is no port forwarding.
    fn has_host_ports(&self) -> bool {
        let uses_host_network = self.task.networks.iter().any(|network| network.network_id == *"host");
        !uses_host_network && self.task.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Host)
    }

    async fn stop_unhealthy_container(&mut self, observation: &ContainerObservation) -> bool {
        if self.state() == TaskState::Running && self.has_overlay_address() {
            self.report_draining_and_wait().await;
        }
        let separator = if observation.health_output.is_empty() { "" } else { ": " };
        self.stop_container_and_fail_task(
            observation,
            "unhealthy",
            TaskReason::Unhealthy,
            format!("task: unhealthy container{separator}{}", observation.health_output),
        )
        .await
    }

    /// Stops the container before reporting failure, so that no replacement starts while it still runs.
    async fn stop_container_and_fail_task(
        &mut self,
        observation: &ContainerObservation,
        message: &str,
        reason: TaskReason,
        err: String,
    ) -> bool {
        if let Err(error) = self.shut_down_container().await {
            return self
                .report_error_and_back_off(
                    TaskReason::RuntimeError.into(),
                    "cannot stop the container; retrying",
                    &error,
                )
                .await;
        }
        let latest_observation = self.controller.observe().await.unwrap_or_else(|_| observation.clone());
        self.advance_task_state(&latest_observation, TaskState::Failed, message, Some((reason.into(), err)));
        true
    }

    /// Reports the task as draining, and lets it keep serving until the other nodes have learned that. This is for a stop that only this
    /// node knows about so far.
    async fn report_draining_and_wait(&mut self) {
        if self.task.status.draining {
            return;
        }
        self.task.status.draining = true;
        self.shared.disk.store_task(&self.task);
        self.queue_report();
        let acknowledgement = self.shared.reporter.wait_until_acknowledged(&self.task.id);
        if self.shared.clock.timeout(DRAIN_REPORT_TIMEOUT, acknowledgement).await.is_err() {
            tracing::debug!("stopping the task before a manager has acknowledged that it drains");
        }
        self.shared.drains.wait_until_unrouted(&self.task.id).await;
    }

    /// Stops routing new connections to the task, then lets existing ones finish.
    async fn drain_connections(&self) {
        if self.has_host_ports()
            && let Err(error) = self.controller.close_ports().await
        {
            tracing::warn!(%error, "cannot close the published ports; new connections arrive until the container \
                         stops");
        }
        if self.has_overlay_address() {
            self.shared.drains.wait_until_unrouted(&self.task.id).await;
        }
        let drain_timeout = Duration::from_nanos(self.task.spec.connection_drain_timeout_ns().unsigned_abs());
        self.shared.drains.wait_for_connections_to_close(self.controller.as_ref(), drain_timeout).await;
    }

    async fn wait_for_task_change(&mut self, watch_container: bool) -> bool {
        let mut data_plane = self.shared.carried.clone();
        data_plane.mark_unchanged();
        if self.adjusted_early && self.are_task_networks_ready() {
            (self.adjusted, self.adjusted_early) = (false, false);
            return true;
        }
        let controller = self.controller.clone();
        let watch_mounted_files = watch_container && self.mounts_secrets_or_configs();
        let has_lease = watch_container && self.remaining_lease_time().is_some_and(|remaining| !remaining.is_zero());
        tokio::select! {
            () = self.shared.lease.wait_until_expired(), if has_lease => true,
            renewed = self.renewals.changed(), if has_lease => renewed.is_ok(),
            changed = self.desired.changed() => changed.is_ok(),
            changed = self.secrets.changed(), if watch_mounted_files => changed.is_ok(),
            Ok(()) = data_plane.changed(), if watch_container && self.adjusted_early => true,
            () = controller.changed(), if watch_container => {
                self.shared.clock.sleep(BUSY_LOOP_DELAY).await;
                true
            }
            () = self.shared.clock.sleep(POLL_INTERVAL), if watch_container => true,
        }
    }

    async fn wait_for_task_networks(&mut self, observation: &ContainerObservation) -> bool {
        let mut data_plane = self.shared.carried.clone();
        data_plane.mark_unchanged();
        if self.are_task_networks_ready() {
            return true;
        }
        let network_failure = {
            let data_plane = data_plane.borrow();
            let network_error = self.task.networks.iter().find_map(|n| data_plane.missing.get(n.network_id.as_str()));
            network_error.or(data_plane.error.as_ref()).cloned()
        };
        if let Some(reason) = network_failure {
            if !self.may_retry_start() {
                self.fail_start(observation, TaskReason::NetworkUnavailable.into(), reason);
                return true;
            }
            self.report_error(TaskReason::NetworkUnavailable.into(), reason);
        }
        tokio::select! {
            () = self.shared.clock.sleep(POLL_INTERVAL) => true,
            changed = self.desired.changed() => changed.is_ok(),
            changed = data_plane.changed() => changed.is_ok(),
        }
    }

    async fn remove_container_and_state(mut self) {
        loop {
            let remove_container = async {
                match self.controller.shutdown().await {
                    Ok(()) => self.controller.remove().await,
                    Err(error) => Err(error),
                }
            };
            match traced(tracing::info_span!(target: TRACED, "remove", error = Empty), remove_container).await {
                Ok(()) => break,
                Err(error) => {
                    tracing::warn!(%error, "the container could not be removed");
                    self.shared.clock.sleep(self.retry).await;
                    self.retry = (self.retry * 2).min(RETRY_MAX);
                }
            }
        }
        self.shared.disk.remove_task(&self.task.id);
        self.shared.reporter.remove_task_status(&self.task.id);
    }
}

/// Returns when the task is to stop (true), or the agent ends (false).
async fn wait_for_stop_request(desired_task: &mut watch::Receiver<DesiredTask>) -> bool {
    let should_stop = |desired_task: &DesiredTask| match desired_task {
        DesiredTask::Removed => true,
        DesiredTask::Assigned(task) => !task.is_desired_to_run(),
    };
    desired_task.wait_for(should_stop).await.is_ok()
}

#[cfg(test)]
#[path = "task_tests.rs"]
mod tests;
