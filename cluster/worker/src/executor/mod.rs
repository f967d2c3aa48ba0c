//! The swarm agent's executor for this host: implements `cluster`'s [`Executor`] on top of `runtime`, `net` and
//! `image`.
//!
//! All host operations block and run on tokio's blocking threads. Nothing here forks: containers are started by
//! re-executing this binary as their shim, as `skep start` does, so they outlive the agent.

mod acme;
mod controller;
mod dns;
mod engine_hooks;
mod gpus;
mod health;
mod hooks;
mod image_gc;
mod images;
mod limiter;
mod listeners;
mod log_search;
#[cfg(test)]
mod log_tests;
mod logs;
mod network;
mod one_off;
#[cfg(test)]
mod pull_tests;
mod pulls;
mod tunnel;
pub(crate) mod upgrade;
mod volumes;
mod watch;
mod webhook;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Instant;

use async_trait::async_trait;
use futures::future::BoxFuture;
use skep_cluster_model::executor::{
    AcmeClient, Controller, Executor, ExecutorError, ImagePeers, ImageShelf, NetworkConfigResult, NodeNetwork,
    Upgrader, Usage,
};
use skep_cluster_model::{
    AssignedNetwork, NetworkId, NetworkReport, NodeDescription, Platform, Resources, Task, TaskId,
};
use skep_common::blocking::run_blocking;
use skep_common::error::{Error, chain_of};
use skep_common::limits::NANO_CPUS_PER_CPU;
use skep_common::parallel;
use skep_common::procfs::{self, hostname, memory_total_bytes, processor_count};
use skep_http::ClientSettings;
use skep_net::{Finding, HeldPorts, NodeIntent};
use skep_runtime::config::TASK_LABEL;
use skep_runtime::kernel::cgroup;
use skep_runtime::{RemoveOptions, Runtime, StopOptions, UsageSample};
use tokio::sync::Notify;

pub use self::engine_hooks::EngineHooks;
use self::limiter::Limiter;
pub use self::pulls::{PullMetrics, Registries};
pub use self::volumes::task_data::replica_data_here;
use crate::VERSION;
use crate::convert::task_to_container::AssignedNetworkInfo;
use crate::images::ImageGcPolicy;
use crate::proxy::Supervisor;

/// The maximum number of named devices reported for a host, since every manager stores them. No real host has that
/// many.
const DEVICES_MAX: usize = 1000;

/// Maximum number of concurrent container removals.
const MAX_CONCURRENT_REMOVALS: usize = 16;

/// Concurrent container creations and starts per CPU; they also wait for the disk and the kernel.
const STARTS_PER_CPU: usize = 4;

/// The maximum number of containers whose state is read concurrently.
const MAX_CONCURRENT_OBSERVES: usize = 4;

/// How many failures of networks that are no longer assigned are remembered.
const MAX_REMEMBERED_FAILURES: usize = 32;

/// The executor for this host.
pub struct NodeExecutor {
    state: Arc<ExecutorState>,
    upgrader: Option<Arc<dyn Upgrader>>,
    engine: Option<Arc<dyn EngineHooks>>,
    volumes: Arc<volumes::NodeVolumes>,
    health: tokio::sync::Mutex<health::HealthSampler>,
    acme: Arc<dyn AcmeClient>,
    dns: Arc<dns::Client>,
    webhooks: Arc<webhook::Sender>,
}

/// The state shared by all controllers.
struct ExecutorState {
    runtime: Runtime,
    /// Container IDs by task, loaded on first use. Only the executor creates task containers.
    containers: Mutex<Option<HashMap<TaskId, String>>>,
    /// The tasks that have `pre_stop` hooks, for the stop when the node leaves the swarm.
    tasks_with_hooks: Mutex<HashMap<TaskId, Arc<Task>>>,
    /// The networks assigned to this node.
    networks: Mutex<Networks>,
    /// The cached endpoints and services of the networks that are assigned to this node.
    endpoint_cache: Mutex<network::EndpointCache>,
    /// The ports of the routing mesh.
    ports: Mutex<HeldPorts>,
    /// The HTTP proxy.
    proxy: Arc<Supervisor>,
    /// Notified when standalone containers, and so their ports, are added or removed.
    standalone_changed: Arc<Notify>,
    /// Wakes tasks that wait for container changes.
    watcher: watch::Watcher,
    /// Limits concurrent container creations and starts.
    starts: Limiter,
    /// Limits concurrent container removals.
    removals: Limiter,
    one_off_clients: one_off::OneOffClients,
    /// Limits how many containers have their state read at once.
    observations: Limiter,
    /// Pulls the tasks' images.
    pulls: Arc<pulls::Pulls>,
    /// Whether the checksum probe to other nodes has been run.
    tried: Arc<AtomicBool>,
    /// The node has left the swarm.
    has_left: RwLock<bool>,
}

/// The networks assigned to this node, by id.
#[derive(Debug, Default)]
struct Networks {
    /// Networks that are set up on this node.
    configured: HashMap<NetworkId, AssignedNetworkInfo>,
    /// Networks that failed permanently, with the reason.
    refused: HashMap<NetworkId, String>,
    /// Networks whose last setup attempt failed, with the reason.
    failed: HashMap<NetworkId, String>,
    /// Networks that are set up but lack a service or endpoint, with the reason.
    incomplete: HashMap<NetworkId, String>,
    /// The networks that this node failed to set up, each with its error message. Entries are kept after a network is no longer assigned to
    /// the node. The failure stops the network's tasks, which removes the assignment before the managers receive the failure report.
    lacked: Vec<(NetworkId, String)>,
    /// Why the last attempt to set up the data plane failed as a whole.
    error: Option<String>,
    /// VXLAN IDs that were already in use at the last attempt.
    clashing: BTreeSet<u32>,
    /// VXLAN IDs that were reported to the managers as taken.
    taken_vnis: BTreeSet<u32>,
    /// This node's address, while the managers ask for a probe of ESP, and that probe.
    probe_address: Option<std::net::Ipv4Addr>,
    esp_probe: Option<skep_net::EspProbe>,
    /// The probe's result in the last report.
    esp_result: Option<String>,
    /// The desired network state for which the routing mesh's ports were last reserved.
    reserved_intent: Option<NodeIntent>,
    /// Whether a host process listens on a published port at a loopback address.
    has_loopback_ports: bool,
    /// Published ports that are left to host processes.
    listened: BTreeSet<listeners::Port>,
    /// Published ports that are left to standalone containers.
    displaced: BTreeSet<listeners::Port>,
    /// The ports of standalone containers, as last reported to the managers.
    of_singles: BTreeSet<listeners::Port>,
    /// When the containers' namespaces were last checked.
    last_checked: Option<Instant>,
}

impl Networks {
    /// The VXLAN IDs that are unavailable on this node. Once reported, an ID stays listed, or the managers would
    /// allocate it again.
    fn taken_vnis(&mut self) -> Vec<u32> {
        self.taken_vnis.extend(&self.clashing);
        self.taken_vnis.iter().copied().collect()
    }

    /// Diagnostics for assigned networks whose setup failed or is incomplete. Comparing the kernel with the planned configuration cannot
    /// detect what was left out of that configuration.
    fn diagnose_failed_networks(&self) -> Vec<Finding> {
        let failures: BTreeSet<_> = self.incomplete.iter().chain(&self.refused).chain(&self.failed).collect();
        let to_finding = |(id, reason)| {
            Finding::new(
                format!("network {id} is not set up as the swarm specifies: {reason}"),
                format!("change or remove the cause named above; `skep network inspect {id}` lists the affected nodes"),
            )
        };
        failures.into_iter().map(to_finding).collect()
    }

    /// For each network, why standalone containers cannot join it.
    fn join_errors_by_network(&self, desired_networks: &[AssignedNetwork]) -> BTreeMap<String, Option<String>> {
        let join_error_for = |network: &AssignedNetwork| {
            let reason = self.refused.get(&network.id).or(self.failed.get(&network.id));
            (network.id.to_string(), reason.cloned())
        };
        desired_networks.iter().map(join_error_for).collect()
    }

    /// Records which networks are missing, and the error of the data plane as a whole, if any. Networks that were
    /// already set up remain.
    fn record_network_failures(&mut self, desired_networks: &[AssignedNetwork], error: Option<String>) {
        if let Some(reason) = &error {
            let unconfigured_networks =
                desired_networks.iter().filter(|network| !self.configured.contains_key(&network.id));
            self.failed.extend(unconfigured_networks.map(|network| (network.id.clone(), reason.clone())));
        }
        self.error = error;
        let failures: Vec<_> = self.incomplete.iter().chain(&self.refused).chain(&self.failed).collect();
        let has_newer_outcome = |id: &NetworkId| {
            desired_networks.iter().any(|network| network.id == *id)
                || failures.iter().any(|(failed_id, _)| *failed_id == id)
        };
        self.lacked.retain(|(id, _)| !has_newer_outcome(id));
        // Limit the list of remembered network failures, because the node is not notified when the swarm removes a network.
        self.lacked.drain(..self.lacked.len().saturating_sub(MAX_REMEMBERED_FAILURES));
        self.lacked.extend(failures.into_iter().map(|(id, reason)| (id.clone(), reason.clone())));
    }
}

impl NodeExecutor {
    /// Creates the executor. `registries` supplies the registry settings for each pull.
    ///
    /// # Errors
    /// When the kernel has no inotify instance left.
    pub fn new(runtime: Runtime, registries: Registries) -> std::io::Result<Self> {
        let watcher = watch::Watcher::new()?;
        let certificate_bundle = registries().map(|it| it.settings.certificate_bundle).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the registry settings; ACME and forward-auth ignore SSL_CERT_FILE");
            None
        });
        let proxy = Supervisor::new(runtime.clone(), certificate_bundle.clone());
        let image_puller = pulls::Pulls::new(runtime.clone(), registries);
        let state = ExecutorState {
            runtime,
            containers: Mutex::default(),
            networks: Mutex::default(),
            endpoint_cache: Mutex::default(),
            ports: Mutex::default(),
            proxy,
            standalone_changed: Arc::default(),
            watcher,
            starts: Limiter::new(STARTS_PER_CPU * processor_count()),
            removals: Limiter::new(MAX_CONCURRENT_REMOVALS),
            one_off_clients: one_off::OneOffClients::default(),
            observations: Limiter::new(MAX_CONCURRENT_OBSERVES),
            pulls: Arc::new(image_puller),
            tried: Arc::default(),
            has_left: RwLock::default(),
            tasks_with_hooks: Mutex::default(),
        };
        let state = Arc::new(state);
        let http_settings = ClientSettings::new(certificate_bundle);
        Ok(Self {
            volumes: Arc::new(volumes::NodeVolumes::new(Arc::clone(&state))),
            state,
            health: tokio::sync::Mutex::default(),
            upgrader: None,
            engine: None,
            dns: Arc::new(dns::Client::new(http_settings.clone())),
            webhooks: Arc::new(webhook::Sender::new(http_settings.clone())),
            acme: acme::client(http_settings),
        })
    }

    /// Lets managers upgrade the agent's binary.
    pub fn with_upgrader(self, upgrader: Option<Arc<dyn Upgrader>>) -> Self {
        Self { upgrader, ..self }
    }

    /// Connects the engine. Without it, the node advertises no labels, opens no firewall ports and refuses maintenance.
    pub fn with_engine(self, engine: Arc<dyn EngineHooks>) -> Self {
        Self { engine: Some(engine), ..self }
    }

    /// Removes unused images whenever the disk is nearly full. The future never completes.
    pub fn collect_images(&self, policy: ImageGcPolicy) -> BoxFuture<'static, ()> {
        Box::pin(Arc::clone(&self.state.pulls.collector).run(policy))
    }

    /// To be notified when standalone containers are added or removed.
    pub fn container_change_notifier(&self) -> Arc<Notify> {
        Arc::clone(&self.state.standalone_changed)
    }

    /// The supervisor of the HTTP proxy.
    pub fn proxy(&self) -> Arc<Supervisor> {
        Arc::clone(&self.state.proxy)
    }

    /// The pull metrics, which keep updating.
    pub fn pull_metrics(&self) -> PullMetrics {
        self.state.pulls.metrics()
    }
}

impl ExecutorState {
    fn lock_networks(&self) -> MutexGuard<'_, Networks> {
        self.networks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The directory of a container's state files.
    fn container_directory(&self, id: &str) -> PathBuf {
        self.runtime.roots().root.join("containers").join(id)
    }

    fn lock_endpoint_cache(&self) -> MutexGuard<'_, network::EndpointCache> {
        self.endpoint_cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_mesh_ports(&self) -> MutexGuard<'_, HeldPorts> {
        self.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Probes in the background that datagrams reach other nodes through the tunnels. Once a node has answered, the
    /// probe is not repeated until the agent restarts.
    fn spawn_checksum_probe(&self) {
        if self.tried.swap(true, Ordering::Relaxed) {
            return;
        }
        let (host_networking, probe_flag) = (self.runtime.net().clone(), Arc::clone(&self.tried));
        let run_probe = move || {
            let checksum_probe_result = host_networking
                .probe_and_fix_checksums()
                .inspect_err(|error| tracing::debug!(%error, "checksum probe failed"));
            probe_flag.store(checksum_probe_result.unwrap_or(false), Ordering::Relaxed);
        };
        if std::thread::Builder::new().name("checksums".to_owned()).spawn(run_probe).is_err() {
            self.tried.store(false, Ordering::Relaxed);
        }
    }

    fn assigned_network(&self, network: &str) -> Option<AssignedNetworkInfo> {
        self.lock_networks().configured.get(network).cloned()
    }

    /// Runs `work` that creates swarm resources, unless the node has left. Started work continues even if its future is
    /// dropped; `leave` waits for it, and nothing starts afterwards.
    fn run_if_still_in_swarm<T>(&self, work: impl FnOnce() -> Result<T, ExecutorError>) -> Result<T, ExecutorError> {
        let has_left_swarm = self.has_left.read().unwrap_or_else(PoisonError::into_inner);
        match *has_left_swarm {
            true => Err(ExecutorError::Fatal("this node has left the swarm".to_owned())),
            false => work(),
        }
    }

    /// The containers of tasks.
    fn lock_task_containers(&self) -> Result<MutexGuard<'_, Option<HashMap<TaskId, String>>>, ExecutorError> {
        let mut containers = self.containers.lock().unwrap_or_else(PoisonError::into_inner);
        if containers.is_none() {
            // Look up the tasks' containers by their task ID label instead of by name, because containers can be renamed.
            let task_containers = self.runtime.containers_with_label(TASK_LABEL).map_err(from_runtime_error)?;
            *containers = Some(task_containers.into_iter().map(|(task, id)| (task.into(), id)).collect());
        }
        Ok(containers)
    }

    /// The container of a task, if there is one.
    fn find_task_container(&self, task: &Task) -> Result<Option<String>, ExecutorError> {
        let containers = self.lock_task_containers()?;
        let Some(id) = containers.as_ref().and_then(|by_task| by_task.get(&task.id)) else { return Ok(None) };
        match self.runtime.resolve(id) {
            Ok(id) => Ok(Some(id)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(from_runtime_error(error)),
        }
    }

    fn lock_tasks_with_hooks(&self) -> MutexGuard<'_, HashMap<TaskId, Arc<Task>>> {
        self.tasks_with_hooks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a task's current container.
    fn set_task_container(&self, task: &Task, id: Option<String>) {
        let mut containers = self.containers.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(by_task) = containers.as_mut() else { return };
        match id {
            Some(id) => by_task.insert(task.id.clone(), id),
            None => by_task.remove(&task.id),
        };
    }
}

fn from_runtime_error(error: skep_runtime::Error) -> ExecutorError {
    match error.is_retryable() {
        true => ExecutorError::Temporary(chain_of(&error)),
        false => ExecutorError::Fatal(chain_of(&error)),
    }
}

fn from_engine_error(error: Error) -> ExecutorError {
    match error.is_retryable() {
        true => ExecutorError::Temporary(chain_of(&error)),
        false => ExecutorError::Fatal(chain_of(&error)),
    }
}

fn from_net_error(error: skep_net::Error) -> ExecutorError {
    match error.is_retryable() {
        true => ExecutorError::Temporary(chain_of(&error)),
        false => ExecutorError::Fatal(chain_of(&error)),
    }
}

/// Runs short blocking work on the blocking pool, in the caller's span, so that its log lines name the task.
async fn run_on_blocking_pool<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ExecutorError> + Send + 'static,
) -> Result<T, ExecutorError> {
    run_blocking(work).await.map_err(|_| interrupted_error())?
}

fn interrupted_error() -> ExecutorError {
    ExecutorError::Temporary("a background operation on this node panicked or was cancelled".to_owned())
}

/// Like [`run_on_blocking_pool`], but on a dedicated thread, for work whose duration depends on a container and is unbounded. That is
/// cheaper than occupying the runtime's limited pool.
async fn run_on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ExecutorError> + Send + 'static,
) -> Result<T, ExecutorError> {
    let span = tracing::Span::current();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let spawn_result =
        std::thread::Builder::new().name("waiting".to_owned()).spawn(move || sender.send(span.in_scope(work)));
    spawn_result.map_err(|error| ExecutorError::Temporary(format!("cannot start a thread: {error}")))?;
    receiver.await.map_err(|_| interrupted_error())?
}

#[async_trait]
impl Executor for NodeExecutor {
    async fn describe(&self, data_path_addr: &str) -> Result<NodeDescription, ExecutorError> {
        let (state, engine) = (Arc::clone(&self.state), self.engine.clone());
        let data_path = data_path_addr.parse().unwrap_or(Ipv4Addr::UNSPECIFIED);
        run_on_blocking_pool(move || {
            let cpu_count = i64::try_from(processor_count()).unwrap_or(i64::MAX);
            // If the advertised settings cannot be read, the managers keep the node's previous description.
            let labels_and_resources =
                engine.map(|engine| engine.advertised()).transpose().map_err(from_engine_error)?;
            let (engine_labels, mut generic_resources) = labels_and_resources.unwrap_or_default();
            let devices = state.runtime.devices();
            let devices = Vec::from_iter(devices.names().take(DEVICES_MAX));
            gpus::advertise(&mut generic_resources, &devices);
            let underlay = state.runtime.net().underlay_info(data_path).map_err(from_net_error)?;
            Ok(NodeDescription {
                hostname: hostname(),
                platform: Some(Platform { architecture: std::env::consts::ARCH.to_owned(), os: "linux".to_owned() }),
                resources: Some(Resources {
                    nano_cpus: cpu_count.saturating_mul(NANO_CPUS_PER_CPU),
                    memory_bytes: i64::try_from(memory_total_bytes()).unwrap_or(i64::MAX),
                    ..generic_resources
                }),
                engine_version: VERSION.to_owned(),
                engine_labels,
                load_balancer: state.runtime.net().load_balancer().name().to_owned(),
                devices: devices.into_iter().map(str::to_owned).collect(),
                keeps_source: true,
                underlay_mtu: underlay.underlay_mtu.unwrap_or(0),
                routes: underlay.routes.iter().map(ToString::to_string).collect(),
                taken_vnis: state.lock_networks().taken_vnis(),
                ..NodeDescription::default()
            })
        })
        .await
    }

    async fn configure_network(&self, network: &NodeNetwork) -> Result<NetworkConfigResult, ExecutorError> {
        let (state, engine, network) = (Arc::clone(&self.state), self.engine.clone(), network.clone());
        run_on_blocking_pool(move || {
            state.run_if_still_in_swarm(|| {
                if let Some(engine) = engine {
                    engine.update_firewall(Some(&network));
                }
                if !network.tables.networks.is_empty() {
                    state.runtime.net().ensure_network_outcomes_file();
                }
                let result = network::configure_data_plane(&state, &network);
                state
                    .lock_networks()
                    .record_network_failures(&network.tables.networks, result.as_ref().err().map(ToString::to_string));
                let join_errors = state.lock_networks().join_errors_by_network(&network.tables.networks);
                state.runtime.net().store_network_outcomes(&join_errors);
                state.proxy.configure(&network);
                result
            })
        })
        .await
    }

    async fn measure_health(&self) -> Option<skep_cluster_api::NodeHealth> {
        Some(self.health.lock().await.measure(&self.state).await)
    }

    async fn find_problems(&self, tasks: Vec<Arc<Task>>) -> Option<Vec<skep_cluster_model::executor::Finding>> {
        Some(self.health.lock().await.find_problems(&self.state, self.engine.clone(), tasks).await)
    }

    async fn is_host_stopping(&self) -> bool {
        run_on_blocking_pool(|| Ok(upgrade::is_host_stopping())).await.unwrap_or(false)
    }

    async fn prepare_host_stop(&self) {
        let tasks = Vec::from_iter(self.state.lock_tasks_with_hooks().values().cloned());
        let controllers = Vec::from_iter(
            tasks.into_iter().map(|task| controller::TaskController::new(Arc::clone(&self.state), task)),
        );
        futures::future::join_all(controllers.iter().map(controller::TaskController::run_pre_stop_if_running)).await;
    }

    fn busy_quarters(&self) -> u32 {
        procfs::busy_quarters()
    }

    async fn network_report(&self) -> NetworkReport {
        let executor_state = Arc::clone(&self.state);
        run_on_blocking_pool(move || Ok(network::build_network_report(&executor_state))).await.unwrap_or_default()
    }

    async fn network_news(&self) {
        loop {
            // Cancel safe: all arms only wait.
            let has_changed: fn(&ExecutorState) -> bool = tokio::select! {
                () = self.state.standalone_changed.notified() => listeners::standalone_ports_changed,
                () = tokio::time::sleep(network::ESP_PROBE_INTERVAL) => network::esp_result_changed,
                () = self.state.proxy.wait_for_report_change() => return,
            };
            let executor_state = Arc::clone(&self.state);
            if run_on_blocking_pool(move || Ok(has_changed(&executor_state))).await.unwrap_or_default() {
                return;
            }
        }
    }

    async fn usage(&self, tasks: Vec<Arc<Task>>) -> Vec<(Arc<Task>, Usage)> {
        let executor_state = Arc::clone(&self.state);
        let sample_usage = move |task: Arc<Task>| {
            // A task that exits meanwhile reports no usage.
            let id = executor_state.find_task_container(&task).ok()??;
            let UsageSample { counted: usage_counters, received_bytes, sent_bytes } =
                executor_state.runtime.usage(&id).ok()??;
            let cgroup::Usage { cpu_ns, memory_bytes, read_bytes, written_bytes } = usage_counters;
            Some((task, Usage { cpu_ns, memory_bytes, received_bytes, sent_bytes, read_bytes, written_bytes }))
        };
        run_on_blocking_pool(move || Ok(tasks.into_iter().filter_map(sample_usage).collect())).await.unwrap_or_default()
    }

    fn controller(&self, task: &Arc<Task>) -> Arc<dyn Controller> {
        if !task.spec.container.pre_stop.is_empty() {
            self.state.lock_tasks_with_hooks().insert(task.id.clone(), Arc::clone(task));
        }
        Arc::new(controller::TaskController::new(Arc::clone(&self.state), Arc::clone(task)))
    }

    async fn present_tasks(&self) -> Result<Vec<TaskId>, ExecutorError> {
        let executor_state = Arc::clone(&self.state);
        run_on_blocking_pool(move || {
            let task_containers =
                executor_state.runtime.containers_with_label(TASK_LABEL).map_err(from_runtime_error)?;
            Ok(task_containers.into_iter().map(|(task, _)| task.into()).collect())
        })
        .await
    }

    fn shelf(&self) -> Option<Arc<dyn ImageShelf>> {
        Some(self.state.pulls.clone())
    }

    fn meet(&self, peers: Arc<dyn ImagePeers>) {
        self.state.pulls.sharing.set_peers(peers);
    }

    fn volume_host(&self) -> Option<Arc<dyn skep_cluster_model::executor::VolumeHost>> {
        Some(self.volumes.clone())
    }

    fn webhook_sender(&self) -> Option<Arc<dyn skep_cluster_model::executor::WebhookSender>> {
        Some(self.webhooks.clone())
    }

    fn dns_client(&self) -> Option<Arc<dyn skep_cluster_model::executor::DnsClient>> {
        Some(self.dns.clone())
    }

    fn acme_client(&self) -> Option<Arc<dyn AcmeClient>> {
        Some(Arc::clone(&self.acme))
    }

    async fn maintain(&self, request: Vec<u8>) -> Result<Vec<u8>, ExecutorError> {
        let unsupported_error = || ExecutorError::Fatal("this node does not support remote maintenance".to_owned());
        let engine = self.engine.as_ref().ok_or_else(unsupported_error)?;
        let response = engine.maintain(&request, Box::pin(self.state.pulls.sharing.fetch_service_images())).await;
        response.map_err(|error| ExecutorError::Fatal(chain_of(&error)))
    }

    fn upgrader(&self) -> Option<Arc<dyn Upgrader>> {
        self.upgrader.clone()
    }

    fn search_logs(
        &self,
        search: &skep_cluster_api::LogSearch,
        tasks: &[Arc<Task>],
        options: &skep_cluster_model::LogOptions,
    ) -> Option<futures::stream::BoxStream<'static, log_search::Batch>> {
        Some(log_search::search_logs(Arc::clone(&self.state), search.clone(), tasks.to_vec(), options.clone()))
    }

    async fn look_up(&self, name: &str) -> Result<Vec<IpAddr>, ExecutorError> {
        skep_http::resolve_host_name(name).await.map_err(ExecutorError::Temporary)
    }

    async fn examine_network(&self, should_repair: bool) -> Result<Vec<u8>, ExecutorError> {
        let (state, engine) = (Arc::clone(&self.state), self.engine.clone());
        run_on_blocking_pool(move || {
            let mut findings = state.runtime.examine_network(should_repair).map_err(from_runtime_error)?;
            findings.extend(state.lock_networks().diagnose_failed_networks());
            findings.extend(engine.iter().flat_map(|engine| engine.diagnose()));
            serde_json::to_vec(&findings).map_err(|error| ExecutorError::Fatal(error.to_string()))
        })
        .await
    }

    fn enter(&self) {
        *self.state.has_left.write().unwrap_or_else(PoisonError::into_inner) = false;
    }

    async fn leave(&self) -> Result<(), ExecutorError> {
        self.volumes.release_all().await;
        let (state, engine, tokio) = (Arc::clone(&self.state), self.engine.clone(), tokio::runtime::Handle::current());
        run_on_blocking_pool(move || {
            let mut has_left_swarm = state.has_left.write().unwrap_or_else(PoisonError::into_inner);
            *has_left_swarm = true;
            if let Some(engine) = engine {
                engine.update_firewall(None);
            }
            crate::volume_data::marks::end_prune_protection(&state.runtime);
            let proxy_stop_result = state.proxy.stop();
            state.runtime.net().drain_local_tasks();
            let containers = state.runtime.containers_with_label(TASK_LABEL).map_err(from_runtime_error)?;
            // All tasks get their grace periods at the same time. The removal kills one that could not be stopped.
            let tasks_with_hooks = std::mem::take(&mut *state.lock_tasks_with_hooks());
            let stop = |(task_id, id): &(String, String)| {
                let run_hooks =
                    |task: &Arc<Task>| tokio.block_on(hooks::run_pre_stop_hooks(&state, id, &task.spec.container));
                let timeout = tasks_with_hooks.get(task_id.as_str()).map(run_hooks);
                state.runtime.stop(id, &StopOptions { signal: None, timeout })
            };
            parallel::each(&containers, usize::MAX, stop, drop);
            // A container that cannot be removed does not block the removal of the others or of the networks.
            let mut removal_results = Vec::with_capacity(containers.len());
            parallel::each(
                &containers,
                MAX_CONCURRENT_REMOVALS,
                |(_, id)| remove_container(&state.runtime, id),
                |result| removal_results.push(result),
            );
            // Delete the archived logs, because no agent would expire them and the next swarm must not read them.
            removal_results.push(state.runtime.log_archive().remove(|_| true).map(drop).map_err(from_runtime_error));
            *state.lock_networks() = Networks::default();
            state.lock_mesh_ports().retain(&[]);
            network::reconcile_node_local_networks(state.runtime.net(), &[]);
            state.runtime.net().teardown_node().map_err(from_net_error)?;
            proxy_stop_result.map_err(|error| ExecutorError::Temporary(format!("cannot stop the proxy: {error}")))?;
            removal_results.into_iter().collect()
        })
        .await
    }
}

/// Removes a container with its anonymous volumes. A missing container is not an error.
fn remove_container(runtime: &Runtime, id: &str) -> Result<(), ExecutorError> {
    match runtime.remove(id, &RemoveOptions { force: true, volumes: true }) {
        Ok(()) => Ok(()),
        // The container itself was removed, so only log the volume conflict and treat the task as removed.
        Err(skep_runtime::Error::VolumeConflict(reason)) => {
            tracing::error!(container.id = id, "{reason}");
            Ok(())
        }
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(from_runtime_error(error)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use skep_image::PullOptions;
    use skep_runtime::Roots;

    use super::*;

    async fn leave_and_enter() {
        let directory = tempfile::tempdir().unwrap();
        let (root, run_root) = (directory.path().join("root"), directory.path().join("run"));
        let runtime = Runtime::open(Roots { root, run_root, cgroup_parent: "/skep-leave-test".to_owned() }).unwrap();
        let registries: Registries = Box::new(|| Ok(PullOptions::default()));
        let executor = NodeExecutor::new(runtime, registries).unwrap();
        let state = &executor.state;
        assert!(
            state.run_if_still_in_swarm(|| Ok(state.has_left.try_write().is_err())).unwrap(),
            "who leaves has to wait for it"
        );
        executor.leave().await.unwrap();
        let after_leave = executor.configure_network(&NodeNetwork::default()).await;
        assert!(after_leave.is_err_and(|error| error.to_string().contains("has left the swarm")));
        executor.enter();
        executor.configure_network(&NodeNetwork::default()).await.unwrap();
    }

    #[test]
    fn network_configuration_is_rejected_after_node_leaves_swarm() {
        let isolated = std::thread::spawn(|| {
            // Leaving clears the network namespace, so give this thread and its children a new one.
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(leave_and_enter());
        });
        isolated.join().unwrap();
    }
}
