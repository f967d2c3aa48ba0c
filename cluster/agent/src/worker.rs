//! The worker: reconciles assignments into task managers and into the node's network configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skep_cluster_api::SessionMessage;
use skep_cluster_model::executor::{Executor, ExecutorError, NodeNetwork};
use skep_cluster_model::{Batch, Change, DATA_PATH_PORT_DEFAULT, NetworkKey, NetworkTables, Task, TaskId};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::assigned::{Assigned, OutOfSequence};
use super::disk::WorkerStateDir;
use super::drains::TaskDrainer;
use super::lease::Lease;
use super::network::{self, AssignmentSetId, DataPlaneStatus};
use super::reporter::Reporter;
use super::secrets::SecretCache;
use super::task::{DesiredTask, Shared, TaskManager};
use super::{AgentConfig, statistics};

/// The tasks on this node, for lookup by ID.
#[derive(Debug, Clone, Default)]
pub(crate) struct LocalTasks(Arc<Mutex<Local>>);

#[derive(Debug, Default)]
struct Local {
    assigned: BTreeMap<TaskId, Arc<Task>>,
    /// Tasks that are no longer assigned, and that their task managers have yet to remove.
    leaving: BTreeSet<TaskId>,
}

impl LocalTasks {
    /// Looks up an assigned task by its ID.
    pub(crate) fn get(&self, id: &str) -> Option<Arc<Task>> {
        self.lock().assigned.get(id).cloned()
    }

    /// All tasks that are assigned to this node.
    pub(super) fn all_assigned_tasks(&self) -> Vec<Arc<Task>> {
        self.lock().assigned.values().cloned().collect()
    }

    /// Whether any task is single-instance.
    pub(super) fn has_single_instance_task(&self) -> bool {
        self.lock().assigned.values().any(|task| task.spec.single)
    }

    /// Whether a task manager on this node handles the task.
    fn has_task_manager(&self, id: &str) -> bool {
        let local_tasks = self.lock();
        local_tasks.assigned.contains_key(id) || local_tasks.leaving.contains(id)
    }

    fn replace_tasks(&self, local_tasks: Local) {
        *self.lock() = local_tasks;
    }

    fn lock(&self) -> MutexGuard<'_, Local> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Managed {
    desired: watch::Sender<DesiredTask>,
    task: AbortHandle,
}

/// Runs the node's tasks. Stopping it leaves the containers running.
pub(super) struct Worker {
    config: AgentConfig,
    assigned: Assigned,
    managed: BTreeMap<TaskId, Managed>,
    running: JoinSet<()>,
    shared: Arc<Shared>,
    network: watch::Sender<Option<network::DesiredNetwork>>,
    /// The node's current assignment set.
    set: Option<AssignmentSetId>,
    secrets: watch::Sender<SecretCache>,
    local: LocalTasks,
    /// Removes containers of unknown tasks.
    cleaner: Option<AbortHandle>,
    /// Cluster-wide network settings, without any networks.
    cluster_settings: NetworkTables,
    network_keys: Vec<NetworkKey>,
    /// Whether the managers have refused this node since its last assignments.
    is_refused: bool,
    stop: CancellationToken,
}

impl Worker {
    /// Restores the worker's persisted state: containers are adopted and the data plane is repaired at once.
    ///
    /// # Errors
    /// If the worker's directory cannot be used.
    pub(super) fn start(config: AgentConfig, stop_token: CancellationToken) -> io::Result<Self> {
        let state_store = WorkerStateDir::open(&config.state_dir, &config.run_dir)?;
        let tasks = state_store.load_tasks()?;
        let tables = state_store.load_network_tables()?;
        let (data_plane_status, data_plane_status_receiver) = watch::channel(DataPlaneStatus::default());
        let network = watch::Sender::new(None);
        let secrets = watch::Sender::new(SecretCache::default());
        let mut background_tasks = JoinSet::new();
        background_tasks.spawn(skep_cluster_model::liveness::watch(
            "network reconciler",
            network::reconcile_data_plane(
                config.executor.clone(),
                config.env.clone(),
                config.health.clone(),
                network.subscribe(),
                data_plane_status,
                stop_token.clone(),
            ),
        ));
        let local_tasks = LocalTasks::default();
        let (clock, lease_duration) = (config.env.clock.clone(), config.timing.self_fence_timeout());
        let lease = Lease::resume_from_expiry(clock, lease_duration, state_store.load_lease_expiry()?);
        let shared_state = Arc::new(Shared {
            disk: state_store,
            lease,
            reporter: Reporter::default(),
            carried: data_plane_status_receiver,
            secrets: secrets.subscribe(),
            drains: TaskDrainer::new(
                Some((config.managers.clone(), config.session.subscribe())),
                config.drain,
                config.timing.drain_timeout() + config.timing.keepalive_interval(),
                config.env.clock.clone(),
            ),
            clock: config.env.clock.clone(),
        });
        let mut worker = Self {
            assigned: Assigned::from_stored(tasks, tables.clone().unwrap_or_default()),
            managed: BTreeMap::new(),
            running: background_tasks,
            shared: shared_state,
            network,
            set: None,
            secrets,
            local: local_tasks,
            cleaner: None,
            cluster_settings: match &tables {
                Some(stored_tables) => NetworkTables {
                    data_path_port: stored_tables.data_path_port,
                    keeps_source: stored_tables.keeps_source,
                    underlay_mtu: stored_tables.underlay_mtu,
                    untranslated: stored_tables.untranslated,
                    ..NetworkTables::default()
                },
                None => NetworkTables { data_path_port: DATA_PATH_PORT_DEFAULT, ..NetworkTables::default() },
            },
            network_keys: Vec::new(),
            is_refused: false,
            config,
            stop: stop_token,
        };
        if tables.is_some() {
            worker.reconcile_network();
        }
        worker.reconcile_tasks();
        // Start the sampler last, so that its first sample covers the adopted tasks.
        let (executor, env) = (worker.config.executor.clone(), worker.config.env.clone());
        worker.running.spawn(statistics::sample_service_usage_periodically(executor, worker.local.clone(), env));
        let AgentConfig { health, executor, env, .. } = worker.config.clone();
        worker.running.spawn(health.measure_host_periodically(executor, worker.local.clone(), env.clock));
        Ok(worker)
    }

    /// Stops all work at once, and returns when the last state is persisted.
    pub(super) async fn stop(mut self) {
        self.running.shutdown().await;
    }

    /// The state shared by all task managers, including the status reporter.
    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The tasks on this node.
    pub(super) fn local_tasks(&self) -> &LocalTasks {
        &self.local
    }

    /// Applies the cluster-wide network settings of a session message.
    pub(super) fn apply_session_message(&mut self, message: &SessionMessage) {
        let network_settings = NetworkTables {
            data_path_port: if message.data_path_port == 0 { DATA_PATH_PORT_DEFAULT } else { message.data_path_port },
            keeps_source: message.keeps_source,
            underlay_mtu: message.underlay_mtu,
            untranslated: message.untranslated,
            probes_esp: message.probes_esp,
            ..NetworkTables::default()
        };
        if self.cluster_settings != network_settings || self.network_keys != message.network_keys {
            self.cluster_settings = network_settings;
            self.network_keys.clone_from(&message.network_keys);
            if self.assigned.complete {
                self.reconcile_network();
            }
        }
    }

    /// Applies a batch of assignments from this session.
    ///
    /// # Errors
    /// If the batch is an incremental update for an assignment set other than the current one.
    pub(super) fn apply_assignment_batch(&mut self, session_id: &str, batch: Batch) -> Result<(), OutOfSequence> {
        let is_complete = batch.complete;
        let set_id = AssignmentSetId { session_id: session_id.to_owned(), name: batch.results_in.clone() };
        let networks_differ = is_complete || batch.changes.iter().any(Change::affects_networks);
        self.assigned.apply_assignment_batch(batch)?;
        (self.set, self.is_refused) = (Some(set_id), false);
        // Reconcile networks first, because starting tasks wait for them.
        if networks_differ {
            self.reconcile_network();
        }
        self.secrets.send_if_modified(|cache| cache.replace_contents(self.assigned.secrets_and_configs()));
        self.reconcile_tasks();
        if is_complete {
            self.remove_orphan_containers();
        }
        Ok(())
    }

    /// Subjects the pinned `--single` tasks to the lease, because the swarm has removed this node and may replace them.
    pub(super) fn fence_pinned_tasks(&mut self) {
        self.is_refused = true;
        self.reconcile_tasks();
    }

    fn reconcile_network(&mut self) {
        let network = NodeNetwork {
            node_id: self.config.node_id.clone(),
            data_path_addr: self.config.data_path_addr.clone(),
            tables: self.assigned.merge_into_network_tables(self.cluster_settings.clone()),
            keys: self.network_keys.clone(),
            proxy: self.assigned.proxy_entries(),
        };
        let current_network = self.network.borrow().as_ref().map(|desired_network| desired_network.network.clone());
        let network = match current_network {
            Some(current_network) if *current_network == network => current_network,
            previous_network => {
                let network = Arc::new(network);
                self.shared.disk.store_network_tables(network.clone(), previous_network.as_deref());
                network
            }
        };
        let desired_network = network::DesiredNetwork { network, set: self.set.clone() };
        self.network.send_if_modified(|published_network| {
            let has_changed = published_network.as_ref() != Some(&desired_network);
            *published_network = Some(desired_network);
            has_changed
        });
    }

    fn reconcile_tasks(&mut self) {
        while self.running.try_join_next().is_some() {}
        self.managed.retain(|_, managed_task| !managed_task.task.is_finished());
        let mut tasks: BTreeMap<TaskId, Arc<Task>> =
            self.assigned.tasks().map(|task| (task.id.clone(), task.clone())).collect();
        for task in tasks.values_mut().filter(|task| self.is_refused && task.single_since == Task::UNFENCED) {
            Arc::make_mut(task).spec.single = true;
        }
        let unassigned_ids = self.managed.keys().filter(|id| !tasks.contains_key(*id)).cloned().collect();
        // Register tasks before their containers are created: a container of an unknown task is removed.
        self.local.replace_tasks(Local { assigned: tasks.clone(), leaving: unassigned_ids });
        for (id, managed_task) in &self.managed {
            let desired_task = tasks.get(id).map_or(DesiredTask::Removed, |task| DesiredTask::Assigned(task.clone()));
            managed_task.desired.send_if_modified(|current_task| {
                // Equal pointers need no deep comparison.
                let has_changed = match (&*current_task, &desired_task) {
                    (DesiredTask::Assigned(old), DesiredTask::Assigned(new)) if Arc::ptr_eq(old, new) => false,
                    _ => *current_task != desired_task,
                };
                *current_task = desired_task;
                has_changed
            });
        }
        for (id, task) in &tasks {
            if !self.managed.contains_key(id) {
                self.spawn_task_manager(task.clone());
            }
        }
    }

    fn spawn_task_manager(&mut self, task: Arc<Task>) {
        self.shared.disk.store_task(&task);
        let (desired, receiver) = watch::channel(DesiredTask::Assigned(task.clone()));
        let controller = self.config.executor.controller(&task);
        let manager = TaskManager::new(Task::clone(&task), receiver, controller, self.shared.clone());
        let span = tracing::info_span!("task", task.id = %task.id, service.id = %task.service_id);
        let task_handle = self.running.spawn(
            skep_cluster_model::liveness::watch("task manager", manager.run_until_task_removed()).instrument(span),
        );
        self.managed.insert(task.id.clone(), Managed { desired, task: task_handle });
    }

    /// Removes containers of tasks that are not assigned here, perhaps left from before this agent lost its state.
    fn remove_orphan_containers(&mut self) {
        let cleanup = remove_orphan_containers(self.config.clone(), self.local.clone(), self.stop.clone());
        if let Some(previous_cleanup) = self.cleaner.replace(self.running.spawn(cleanup)) {
            previous_cleanup.abort();
        }
    }
}

async fn remove_orphan_containers(config: AgentConfig, local_tasks: LocalTasks, stop_token: CancellationToken) {
    let mut retry_delay = Duration::from_secs(1);
    while !stop_token.is_cancelled() {
        match try_remove_orphan_containers(config.executor.as_ref(), &local_tasks).await {
            Ok(()) => return,
            Err(error) => tracing::warn!(%error, "containers of unknown tasks could not be removed"),
        }
        config.env.clock.sleep(retry_delay).await;
        retry_delay = (retry_delay * 2).min(Duration::from_secs(60));
    }
}

/// Tries to remove every orphan container, and returns the last error.
async fn try_remove_orphan_containers(executor: &dyn Executor, local_tasks: &LocalTasks) -> Result<(), ExecutorError> {
    let mut removal_result = Ok(());
    for id in executor.present_tasks().await? {
        // Check each task just before removal: new tasks arrive while others are being removed.
        if local_tasks.has_task_manager(&id) {
            continue;
        }
        let span = tracing::info_span!("task", task.id = %id);
        if let Err(error) = remove_orphan_container(executor, id).instrument(span).await {
            removal_result = Err(error);
        }
    }
    removal_result
}

async fn remove_orphan_container(executor: &dyn Executor, id: TaskId) -> Result<(), ExecutorError> {
    tracing::info!("removing the container of a task that is not assigned");
    let controller = executor.controller(&Arc::new(Task { id, ..Task::default() }));
    controller.shutdown().await?;
    controller.remove().await
}
