//! The controller for one task's container. Every call is idempotent, so a restarted agent resumes where the previous
//! one stopped.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::stream::BoxStream;
use skep_cluster_api::MountedData;
use skep_cluster_model::executor::{ContainerObservation, Controller, ExecutorError, OpenedTunnel, TunnelOpenError};
use skep_cluster_model::one_off::is_one_off;
use skep_cluster_model::{
    AssignedBlob, ContainerHealth, ContainerStatus, LogLine, LogOptions, PREDEFINED_NETWORKS, PortConfig, PublishMode,
    Task, TaskCause, TaskReason, TunnelEnd, blob_references,
};
use skep_common::error::chain_of;
use skep_common::procfs::hostname;
use skep_common::sockets;
use skep_image::Reference;
use skep_net::SandboxId;
use skep_runtime::config::ContainerRecord;
use skep_runtime::state::{ContainerState, HealthStatus, Status};
use skep_runtime::{Error, Runtime, StartOptions, StopOptions, Update};

use super::volumes::{probe, task_data};
use super::watch::{self, DirectoryWatch};
use super::{
    ExecutorState, from_net_error, from_runtime_error, gpus, hooks, logs, one_off, remove_container,
    run_on_blocking_pool, run_on_own_thread, tunnel,
};
use crate::convert::task_to_container;
use crate::convert::template::TemplateContext;
use crate::ports::to_api_protocol;

/// How often to poll a shim whose exit cannot be awaited: a killed shim writes nothing.
const SHIM_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How long a task waits for its networks before it reports the delay.
const NETWORK_READY_TIMEOUT: Duration = Duration::from_secs(20);

/// The polling interval when the container cannot be watched.
const UNWATCHED_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The limits of the time between two looks at an anonymous volume that has no written files yet.
const LOOK_INTERVAL_MIN: Duration = Duration::from_millis(500);
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The handle of one task's container.
pub(super) struct TaskController {
    executor: Arc<ExecutorState>,
    task: Arc<Task>,
    /// The watch on the container's directory. It is kept between waits, so that no change in between is missed.
    watched: tokio::sync::Mutex<Option<Arc<DirectoryWatch>>>,
    shim: Arc<Mutex<Shim>>,
    /// True once the task's container must no longer be created. The mutex is held during container creation and removal, so a removal
    /// waits for a creation that is still running after its future was dropped.
    removed: Arc<Mutex<bool>>,
    failure_cause: Arc<Mutex<Option<TaskCause>>>,
    /// What was last found at the container's mounts.
    data: Arc<Mutex<Option<MountedData>>>,
    created_at: Instant,
}

/// The process of the container's shim.
#[derive(Clone, Copy, Default)]
struct Shim {
    /// The shim's PID when the container's state was last read.
    observed: Option<i32>,
    /// The PID whose exit was already reported, even if the container's state still names it.
    ended: Option<i32>,
}

impl TaskController {
    pub(super) fn new(executor: Arc<ExecutorState>, task: Arc<Task>) -> Self {
        Self {
            executor,
            task,
            watched: tokio::sync::Mutex::default(),
            shim: Arc::default(),
            removed: Arc::default(),
            failure_cause: Arc::default(),
            data: Arc::default(),
            created_at: Instant::now(),
        }
    }

    /// Returns a function that stores the cause for [`Controller::take_failure_cause`].
    fn cause_setter(&self) -> impl Fn(TaskCause) + Send + Sync + use<> {
        let cause_slot = Arc::clone(&self.failure_cause);
        move |cause| *cause_slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(cause)
    }

    /// Runs blocking work, passing it the runtime and the container's ID, if any.
    async fn with_container<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ExecutorState, Option<String>) -> Result<T, ExecutorError> + Send + 'static,
    ) -> Result<T, ExecutorError> {
        run_on_blocking_pool(self.bind_work_to_container(work)).await
    }

    /// Like `with_container`, but returns the closure for the caller to run on a blocking thread.
    fn bind_work_to_container<T, W>(&self, work: W) -> impl FnOnce() -> Result<T, ExecutorError> + use<T, W>
    where
        W: FnOnce(&ExecutorState, Option<String>) -> Result<T, ExecutorError>,
    {
        let (executor, task) = (Arc::clone(&self.executor), Arc::clone(&self.task));
        move || work(&executor, executor.find_task_container(&task)?)
    }

    /// The container's id, if there is one.
    async fn container_id(&self) -> Result<Option<String>, ExecutorError> {
        self.executor.observations.run_with_permit(self.bind_work_to_container(|_, id| Ok(id))).await
    }

    /// Whether this is a one-off task without a client. Its container must not run then.
    fn lacks_client(&self) -> bool {
        is_one_off(&self.task.service_annotations) && !self.executor.one_off_clients.is_attached(&self.task.id)
    }

    /// Returns when the shim may have exited.
    async fn wait_for_shim_exit(&self) {
        let lock_shim = || self.shim.lock().unwrap_or_else(PoisonError::into_inner);
        let Shim { observed: observed_pid, ended: exited_pid } = *lock_shim();
        match observed_pid.filter(|_| observed_pid != exited_pid) {
            Some(pid) if watch::wait_for_exit(pid).await.is_ok() => lock_shim().ended = observed_pid,
            _ => tokio::time::sleep(SHIM_POLL_INTERVAL).await,
        }
    }

    /// Returns when it is time to look for the first file in an anonymous volume. Most programs write that when they start.
    async fn wait_for_next_look(&self) {
        if !self.data.lock().unwrap_or_else(PoisonError::into_inner).as_ref().is_some_and(|data| data.has_unwritten) {
            return std::future::pending().await;
        }
        tokio::time::sleep((self.created_at.elapsed() / 20).clamp(LOOK_INTERVAL_MIN, LOOK_INTERVAL_MAX)).await;
    }

    /// Runs the `pre_stop` hooks of a running container. Returns the seconds left for it to exit; `None` means its own
    /// grace period.
    pub(super) async fn run_pre_stop_if_running(&self) -> Result<Option<i64>, ExecutorError> {
        let container = &self.task.spec.container;
        if container.pre_stop.is_empty() {
            return Ok(None);
        }
        let running_lookup = self.with_container(|executor, id| {
            let is_container_running =
                |id: &String| executor.runtime.record(id).is_ok_and(|(_, state)| state.status == Status::Running);
            Ok(id.filter(is_container_running))
        });
        match running_lookup.await? {
            Some(id) => Ok(Some(hooks::run_pre_stop_hooks(&self.executor, &id, container).await)),
            None => Ok(None),
        }
    }

    /// Waits until the task's networks, which are assigned with it, are configured or have failed. If one is still missing after the
    /// timeout, [`task_to_container::container_config`] reports it.
    async fn wait_for_networks(&self) -> Result<(), ExecutorError> {
        let deadline = tokio::time::Instant::now() + NETWORK_READY_TIMEOUT;
        let required_ids = || {
            let ids = self.task.networks.iter().map(|network| &network.network_id);
            ids.filter(|id| !PREDEFINED_NETWORKS.contains(&id.as_str()))
        };
        loop {
            let reason = {
                let networks = self.executor.lock_networks();
                if let Some(reason) = required_ids().find_map(|id| networks.refused.get(id)) {
                    return Err(ExecutorError::Fatal(reason.clone()));
                }
                if required_ids().all(|id| networks.configured.contains_key(id)) {
                    return Ok(());
                }
                required_ids().find_map(|id| networks.failed.get(id)).or(networks.error.as_ref()).cloned()
            };
            if tokio::time::Instant::now() >= deadline {
                return reason.map_or(Ok(()), |reason| Err(ExecutorError::Fatal(reason)));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[async_trait]
impl Controller for TaskController {
    async fn prepare(&self, registry_auth: &str) -> Result<(), ExecutorError> {
        if self.container_id().await?.is_some() {
            return Ok(());
        }
        let set_cause = self.cause_setter();
        ensure_task_images(&self.executor, &self.task, registry_auth)
            .await
            .inspect_err(|_| set_cause(TaskReason::ImageUnavailable.into()))?;
        self.wait_for_networks().await.inspect_err(|_| set_cause(TaskReason::NetworkUnavailable.into()))?;
        let (executor, task, removed_flag) =
            (Arc::clone(&self.executor), Arc::clone(&self.task), Arc::clone(&self.removed));
        let create_container = move || {
            let removed_flag = removed_flag.lock().unwrap_or_else(PoisonError::into_inner);
            if *removed_flag {
                return Err(ExecutorError::Temporary(
                    "cannot create the container: the task was removed from this node".to_owned(),
                ));
            }
            executor.run_if_still_in_swarm(|| {
                probe::check_task_data(&executor.runtime, &task, &set_cause)?;
                if is_one_off(&task.service_annotations) {
                    one_off::require_existing_volumes(&executor.runtime, &task)?;
                }
                let mut config = task_to_container::container_config(&task, &hostname(), |network| {
                    executor.assigned_network(network)
                })?;
                probe::check_not_held(&executor.runtime, &config, &set_cause)?;
                task_data::add_replica_settings(&executor.runtime, &task, &mut config)
                    .map_err(|error| ExecutorError::Fatal(chain_of(&error)))?;
                config.device_requests.extend(gpus::request_for(&task, || executor.runtime.devices())?);
                let created_container = executor.runtime.create_for_start(&config).map_err(from_runtime_error)?;
                tracing::debug!(container.id = %created_container.id, "created");
                executor.set_task_container(&task, Some(created_container.id.clone()));
                // The old task stops once this one is prepared, so refuse an image that would hide its data now.
                let (record, _) = executor.runtime.record(&created_container.id).map_err(from_runtime_error)?;
                match task_data::check_image_keeps_data(&executor.runtime, &task, &record) {
                    Err(error @ ExecutorError::Fatal(_)) => {
                        set_cause(TaskReason::DataUnavailable.into());
                        Err(error)
                    }
                    _ => Ok(()),
                }
            })
        };
        self.executor.starts.run_with_permit(create_container).await
    }

    async fn adjust(&self, task: &Task) -> Result<(), ExecutorError> {
        let updated_task = task.clone();
        self.with_container(move |executor_state, id| {
            let Some(id) = id else { return Ok(()) };
            let (record, state) = executor_state.runtime.record(&id).map_err(from_runtime_error)?;
            if state.leased && !updated_task.spec.single {
                ignore_if_stopped(executor_state.runtime.lease(&id, None))?;
            }
            if let Some(limits) = task_to_container::compute_limits_update(&record.config.limits, &updated_task.spec) {
                executor_state
                    .runtime
                    .update(&id, &Update { limits, ..Update::default() })
                    .map_err(from_runtime_error)?;
            }
            let ports = task_to_container::ingress_published_ports(&updated_task);
            let is_ingress = |network: &str| executor_state.assigned_network(network).is_some_and(|info| info.ingress);
            let endpoint =
                record.config.endpoints.iter().find(|endpoint| endpoint.overlay && is_ingress(&endpoint.network));
            let route_ports = task_to_container::route_ports(&updated_task);
            if let Some(endpoint) = endpoint.filter(|endpoint| endpoint.route_ports != route_ports) {
                executor_state
                    .runtime
                    .set_route_ports(&id, &endpoint.network, &route_ports)
                    .map_err(from_runtime_error)?;
            }
            match endpoint.filter(|endpoint| endpoint.published != ports) {
                Some(endpoint) => {
                    executor_state.runtime.set_ingress_ports(&id, &endpoint.network, &ports).map_err(from_runtime_error)
                }
                None => Ok(()),
            }
        })
        .await
    }

    async fn start(
        &self,
        secrets_and_configs: &[Arc<AssignedBlob>],
        lease_duration: Option<Duration>,
    ) -> Result<(), ExecutorError> {
        let called_at = Instant::now();
        let rendered_contents =
            TemplateContext::new(&self.task, &hostname()).render_secrets_and_configs(&self.task, secrets_and_configs);
        let (file_contents, env_contents) = split_files_and_variables(&self.task, rendered_contents);
        let rendered_contents = file_contents.into_iter().chain(env_contents).collect::<Result<Vec<_>, _>>()?;
        let (task, data) = (Arc::clone(&self.task), Arc::clone(&self.data));
        let set_cause = self.cause_setter();
        let start_container = self.bind_work_to_container(move |executor, id| {
            let id = id.ok_or_else(|| {
                ExecutorError::Fatal("cannot start the task: its container no longer exists".to_owned())
            })?;
            let (record, state) = executor.runtime.record(&id).map_err(from_runtime_error)?;
            if state.status.is_active() || state.started_at.is_some() {
                return Ok(());
            }
            // Check again that the volumes hold the data that the task expects. The container may have been created long ago, even before a
            // reboot.
            probe::check_task_data(&executor.runtime, &task, &set_cause)?;
            task_data::check_image_keeps_data(&executor.runtime, &task, &record)
                .inspect_err(|_| set_cause(TaskReason::DataUnavailable.into()))?;
            // The previous task may have written its first file when it stopped.
            examine_mounts(&executor.runtime, &task, &record, &data)
                .map_err(|error| ExecutorError::Temporary(chain_of(&error)))?;
            // The lease limits how long the container may run without renewal. Subtract the time since `start` was called, because on a
            // busy host the start may have been queued.
            let remaining_lease =
                || lease_duration.map(|lease_duration| lease_duration.saturating_sub(called_at.elapsed()));
            let options = StartOptions { contents: &rendered_contents, lease: remaining_lease() };
            let start_result = executor.runtime.start_with(&id, options);
            // The shim refuses to start a container whose lease has run out meanwhile.
            if start_result.is_err() && remaining_lease() == Some(Duration::ZERO) {
                set_cause(TaskReason::LeaseExpired.into());
            }
            for warning in start_result.map_err(from_runtime_error)? {
                tracing::warn!(container.id = %id, warning);
            }
            tracing::debug!(container.id = %id, "started");
            Ok(())
        });
        let start_container = self.executor.starts.run_with_permit(start_container);
        match is_one_off(&self.task.service_annotations) {
            true => self.executor.one_off_clients.start_for_client(&self.task.id, start_container).await,
            false => start_container.await,
        }
    }

    fn take_failure_cause(&self) -> Option<TaskCause> {
        self.failure_cause.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    async fn post_start(&self) -> Result<(), ExecutorError> {
        match self.container_id().await? {
            Some(id) => hooks::run_post_start_hooks(&self.executor, &id, &self.task.spec.container).await,
            None => Ok(()),
        }
    }

    async fn lease(&self, remaining_lease: Duration) -> Result<(), ExecutorError> {
        let called_at = Instant::now();
        self.with_container(move |executor, id| match id {
            Some(id) => ignore_if_stopped(
                executor.runtime.lease(&id, Some(remaining_lease.saturating_sub(called_at.elapsed()))),
            ),
            None => Ok(()),
        })
        .await
    }

    async fn refresh(&self, secrets_and_configs: &[Arc<AssignedBlob>]) -> Result<(), ExecutorError> {
        // A file with a broken template keeps its contents and does not block the other files: a password change may be urgent.
        let mut render_error = None;
        let rendered_contents =
            TemplateContext::new(&self.task, &hostname()).render_secrets_and_configs(&self.task, secrets_and_configs);
        let (files, _) = split_files_and_variables(&self.task, rendered_contents);
        let rendered_contents: Vec<_> =
            files.into_iter().map(|content| content.map_err(|error| render_error = Some(error)).ok()).collect();
        let file_references = blob_references(&self.task.spec.container)
            .zip(secrets_and_configs)
            .filter(|((_, file_reference), _)| !file_reference.is_env);
        // One-off tasks get no reload signal, because the signal that reloads the service would kill most other commands.
        let sends_reload_signal = !is_one_off(&self.task.service_annotations);
        let reload_signals: Vec<_> = file_references
            .map(|((_, reference), assigned_blob)| {
                reference.reload_signal(assigned_blob).filter(|_| sends_reload_signal).map(str::to_owned)
            })
            .collect();
        self.with_container(move |executor_state, id| {
            let Some(id) = id else { return Ok(()) };
            match executor_state.runtime.replace_files(&id, &rendered_contents, &reload_signals) {
                // The container exited in the meantime.
                Err(Error::NotRunning(_)) => Ok(()),
                Err(error) if error.is_not_found() => Ok(()),
                result => render_error.map_or_else(|| result.map_err(from_runtime_error), Err),
            }
        })
        .await
    }

    async fn observe(&self) -> Result<ContainerObservation, ExecutorError> {
        let (task, shim, data) = (Arc::clone(&self.task), Arc::clone(&self.shim), Arc::clone(&self.data));
        let read_state = self.bind_work_to_container(move |executor, id| {
            let Some(id) = id else { return Ok(ContainerObservation::default()) };
            let (record, state) = match executor.runtime.cached_container_record(&id) {
                Ok(record_and_state) => record_and_state,
                Err(error) if error.is_not_found() => return Ok(ContainerObservation::default()),
                Err(error) => return Err(from_runtime_error(error)),
            };
            shim.lock().unwrap_or_else(PoisonError::into_inner).observed = state.shim.map(|shim| shim.pid);
            let has_exited = state.started_at.is_some() && !state.status.is_active();
            if has_exited && task.spec.data_mounts().next().is_some() {
                record.mounts.iter().for_each(|mount| probe::record_files_after_exit(&executor.runtime, &mount.kind));
            }
            let has_health_check = record.resolved.health.is_some();
            let hooks_left = hooks::is_post_start_pending(&executor.container_directory(&id), &task.spec.container);
            let published_ports =
                if record.resolved.ports.is_empty() { Vec::new() } else { bound_host_ports(&executor.runtime, &id) };
            let mut observation = to_container_observation(&id, &state, has_health_check, published_ports);
            observation.container.data = examine_mounts(&executor.runtime, &task, &record, &data)
                .inspect_err(|error| {
                    tracing::warn!(container.id = id, error = chain_of(error), "cannot examine the mounts")
                })
                .ok()
                .or_else(|| data.lock().unwrap_or_else(PoisonError::into_inner).clone());
            let first_denial = || executor.runtime.selinux_denials(&record).into_iter().next();
            if has_exited && state.exit_code != 0 && !state.stopped_by_user {
                observation.error = observation.error.or_else(first_denial);
            } else if observation.healthy == Some(false) {
                observation.health_output.extend(first_denial().map(|denial| format!(" ({denial})")));
            }
            Ok(ContainerObservation { hooks_left, ..observation })
        });
        let observation = self.executor.observations.run_with_permit(read_state).await?;
        if observation.running && self.lacks_client() {
            self.shutdown().await?;
        }
        Ok(observation)
    }

    async fn changed(&self) {
        let mut watch_guard = self.watched.lock().await;
        if let Some(current_watch) = watch_guard.as_ref().map(Arc::clone) {
            drop(watch_guard);
            let has_client = self.executor.one_off_clients.is_attached(&self.task.id);
            // Cancel safe: all arms only wait.
            return tokio::select! {
                () = current_watch.wait_for_change() => {}
                () = self.wait_for_shim_exit() => {}
                () = self.wait_for_next_look() => {}
                () = self.executor.one_off_clients.wait_until_attached_is(&self.task.id, false), if has_client => {}
            };
        }
        // Return early after creating the first watch, so that the next `observe` picks up any earlier change.
        if let Ok(Some(id)) = self.container_id().await
            && let Ok(new_watch) = self.executor.watcher.watch_directory(&self.executor.container_directory(&id))
        {
            *watch_guard = Some(Arc::new(new_watch));
            return;
        }
        tokio::time::sleep(UNWATCHED_POLL_INTERVAL).await;
    }

    async fn connections(&self) -> Result<usize, ExecutorError> {
        self.with_container(|executor_state, id| {
            let Some(id) = id else { return Ok(0) };
            let (_, state) = executor_state.runtime.record(&id).map_err(from_runtime_error)?;
            Ok(state.init.map_or(0, |init_process| sockets::inbound_connection_count(init_process.pid)))
        })
        .await
    }

    async fn close_ports(&self) -> Result<(), ExecutorError> {
        self.with_container(|executor_state, id| {
            let Some(id) = id else { return Ok(()) };
            SandboxId::new(id).and_then(|id| executor_state.runtime.net().close_ports(&id)).map_err(from_net_error)
        })
        .await
    }

    async fn shutdown(&self) -> Result<(), ExecutorError> {
        let timeout = self.run_pre_stop_if_running().await?;
        let (executor, task) = (Arc::clone(&self.executor), Arc::clone(&self.task));
        run_on_own_thread(move || {
            let Some(id) = executor.find_task_container(&task)? else { return Ok(()) };
            // Use the container's stop signal and its grace period, minus the time that the hooks took.
            match executor.runtime.stop(&id, &StopOptions { signal: None, timeout }) {
                Ok(()) | Err(Error::NotRunning(_)) => Ok(()),
                Err(error) if error.is_not_found() => Ok(()),
                Err(error) => Err(from_runtime_error(error)),
            }
        })
        .await
    }

    async fn remove(&self) -> Result<(), ExecutorError> {
        let (executor, task, removed_flag) =
            (Arc::clone(&self.executor), Arc::clone(&self.task), Arc::clone(&self.removed));
        let removal_work = move || {
            let mut removed_flag = removed_flag.lock().unwrap_or_else(PoisonError::into_inner);
            *removed_flag = true;
            if let Some(id) = executor.find_task_container(&task)? {
                remove_container(&executor.runtime, &id)?;
            }
            executor.set_task_container(&task, None);
            executor.lock_tasks_with_hooks().remove(&task.id);
            Ok(())
        };
        self.executor.removals.run_with_permit(removal_work).await
    }

    async fn open(&self, end: &TunnelEnd) -> Result<OpenedTunnel, TunnelOpenError> {
        if let TunnelEnd::Attach { stdin } = end
            && self.lacks_client()
            && let Ok(Some(container)) = self.container_id().await
        {
            return one_off::attach_and_start(&self.executor, &self.task.id, container, *stdin).await;
        }
        tunnel::open_container_tunnel(&self.executor, &self.task, end).await
    }

    fn logs(&self, options: &LogOptions) -> BoxStream<'static, Result<LogLine, ExecutorError>> {
        logs::stream_task_logs(Arc::clone(&self.executor), Arc::clone(&self.task), options.clone())
    }
}

/// Brings `known` up to date. Only a container that has anonymous volumes without written files is examined more than once.
fn examine_mounts(
    runtime: &Runtime,
    task: &Task,
    record: &ContainerRecord,
    known: &Mutex<Option<MountedData>>,
) -> skep_common::error::Result<MountedData> {
    let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
    let mut data = match known.clone() {
        Some(data) if !data.has_unwritten => return Ok(data),
        Some(data) => data,
        None => task_data::describe_mounts(runtime, task, record)?,
    };
    task_data::keep_written_volumes(runtime, task, record, &mut data)?;
    Ok(known.insert(data).clone())
}

/// Pulls the task's image and its mounted images if needed. The credentials are used only for the main image's
/// registry.
pub(super) async fn ensure_task_images(
    executor: &ExecutorState,
    task: &Task,
    registry_auth: &str,
) -> Result<(), ExecutorError> {
    let image = &task.spec.container.image;
    executor.pulls.ensure_image(image, registry_auth).await?;
    let registry_of = |image: &str| image.parse::<Reference>().ok().map(|image| image.domain().to_owned());
    for mounted_image in task_to_container::mounted_images(task, &hostname())? {
        let same_registry = registry_of(&mounted_image) == registry_of(image);
        executor.pulls.ensure_image(&mounted_image, if same_registry { registry_auth } else { "" }).await?;
    }
    Ok(())
}

/// Splits values that are in the order of [`blob_references`] into those of files and those of environment variables.
pub(super) fn split_files_and_variables<T>(task: &Task, values: Vec<T>) -> (Vec<T>, Vec<T>) {
    let mut references = blob_references(&task.spec.container);
    values.into_iter().partition(|_| references.next().is_none_or(|(_, reference)| !reference.is_env))
}

/// Ignores the error of a lease operation on a stopped or removed container, because such a container needs no lease.
fn ignore_if_stopped(result: skep_runtime::Result<()>) -> Result<(), ExecutorError> {
    match result {
        Err(Error::NotRunning(_)) => Ok(()),
        Err(error) if error.is_not_found() => Ok(()),
        result => result.map_err(from_runtime_error),
    }
}

/// The maximum number of characters of a health check's output in a task's error.
const HEALTH_OUTPUT_MAX: usize = 200;

fn to_container_observation(
    container_id: &str,
    state: &ContainerState,
    has_health_check: bool,
    ports: Vec<PortConfig>,
) -> ContainerObservation {
    let healthy = state.health.as_ref().and_then(|health| match health.status {
        HealthStatus::Starting => None,
        HealthStatus::Healthy => Some(true),
        HealthStatus::Unhealthy => Some(false),
    });
    let error = match (state.oom_killed, state.error.is_empty()) {
        (true, _) => Some("out of memory".to_owned()),
        (false, false) => Some(state.error.clone()),
        // The agent that stopped the container as unhealthy may have exited before the container did.
        (false, true) if state.stopped_by_user && healthy == Some(false) => Some("unhealthy container".to_owned()),
        (false, true) => None,
    };
    let last_check =
        state.health.as_ref().and_then(|health| health.log.last()).filter(|health_probe| health_probe.exit_code != 0);
    let output_tokens: Vec<&str> = last_check
        .iter()
        .flat_map(|health_probe| health_probe.output.split(char::is_control))
        .flat_map(str::split_whitespace)
        .collect();
    ContainerObservation {
        exists: true,
        paused: state.status == Status::Paused,
        health_output: skep_common::human::ellipsis(&output_tokens.join(" "), HEALTH_OUTPUT_MAX),
        running: matches!(state.status, Status::Running | Status::Paused),
        started: state.started_at.is_some(),
        healthy,
        has_health_check,
        container: ContainerStatus {
            container_id: container_id.to_owned(),
            pid: state.init.map_or(0, |init_process| init_process.pid.into()),
            exit_code: state.exit_code,
            oom_killed: state.oom_killed,
            health: to_container_health(healthy).into(),
            data: None,
        },
        ports,
        error,
        ..ContainerObservation::default()
    }
}

fn to_container_health(healthy: Option<bool>) -> ContainerHealth {
    match healthy {
        None => ContainerHealth::Unknown,
        Some(true) => ContainerHealth::Healthy,
        Some(false) => ContainerHealth::Unhealthy,
    }
}

/// The host-mode ports as they were bound.
fn bound_host_ports(runtime: &Runtime, id: &str) -> Vec<PortConfig> {
    let Ok(id) = SandboxId::new(id) else { return Vec::new() };
    let sandbox = runtime.net().sandbox(&id).ok().flatten();
    let bound_ports = sandbox.map(|sandbox| sandbox.ports).unwrap_or_default();
    bound_ports
        .iter()
        .map(|port| PortConfig {
            protocol: to_api_protocol(port.protocol),
            target_port: port.container_port.into(),
            published_port: port.host_port.into(),
            publish_mode: PublishMode::Host,
            ..PortConfig::default()
        })
        .collect()
}
