//! A simulated host without a kernel: containers start at once and stop on request. It outlives its agent, as
//! containers do.
//!
//! The simulated `World` drives it step by step; a real agent drives it as its [`Executor`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::watch;

use crate::executor::{
    Attended, ContainerObservation, Controller, Executor, ExecutorError, NetworkConfigResult, NodeNetwork,
    OpenedTunnel, TunnelOpenError, Usage,
};
use crate::version::LEVEL;
use crate::{
    AssignedBlob, ContainerStatus, LogLine, LogOptions, LogStream, NodeDescription, Platform, Resources, Task, TaskId,
    TunnelEnd, blob_references,
};

/// The simulated behaviour of an image's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fate {
    /// Containers run until they are stopped.
    #[default]
    Runs,
    /// Containers exit with an error as soon as they run.
    Fails,
    /// Containers fail to start.
    FailsToStart,
    /// Tasks are rejected because the image does not exist.
    IsRejected,
    /// Containers exit successfully as soon as they run.
    Completes,
    /// Containers run, but never become healthy.
    NeverReady,
}

/// A task's container.
#[derive(Debug, Clone, Default)]
pub struct Container {
    /// The image that the container was created from.
    pub image: String,
    /// The credentials that the image was pulled with.
    pub registry_auth: String,
    /// Whether the container's process is running.
    pub running: bool,
    /// Whether the container's process was ever started.
    pub started: bool,
    /// The process's exit code.
    pub exit_code: i32,
    /// Whether the container's health check fails.
    pub sick: bool,
    /// The secrets and configs passed to the container.
    pub blobs: Vec<Arc<AssignedBlob>>,
    /// The last lease duration sent to the container.
    pub lease: Option<Duration>,
    /// Memory that it may use, in bytes; 0: no limit.
    pub memory_bytes: i64,
    /// The signals that its processes received.
    pub signals: Vec<String>,
    /// If set, the container saturates all CPUs; the value is its CPU time so far, in nanoseconds.
    pub busy_ns: Option<u64>,
}

/// A simulated host. Clones share state.
#[derive(Debug, Clone)]
pub struct Machine(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    containers: Mutex<BTreeMap<TaskId, Container>>,
    behaviours: Mutex<BTreeMap<String, Fate>>,
    network: Mutex<Option<NodeNetwork>>,
    /// The log lines of every container, one nanosecond apart.
    lines: Mutex<Vec<Vec<u8>>>,
    /// Each log reader holds a clone.
    readers: Arc<()>,
    /// Whether listing the host's task containers fails.
    blind: AtomicBool,
    /// Whether stopping a container hangs.
    stubborn: watch::Sender<bool>,
    changes: watch::Sender<u64>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Machine {
    /// A host without containers, whose hostname is `name`.
    pub fn new(name: &str) -> Self {
        Self(Arc::new(Inner {
            name: name.into(),
            containers: Mutex::default(),
            behaviours: Mutex::default(),
            network: Mutex::default(),
            lines: Mutex::new(vec![b"one".to_vec(), b"two".to_vec()]),
            readers: Arc::default(),
            blind: AtomicBool::default(),
            stubborn: watch::Sender::new(false),
            changes: watch::Sender::new(0),
        }))
    }

    /// All containers, by task.
    pub fn containers(&self) -> BTreeMap<TaskId, Container> {
        lock(&self.0.containers).clone()
    }

    /// Tasks whose containers run.
    pub fn running(&self) -> Vec<TaskId> {
        lock(&self.0.containers).iter().filter(|(_, found)| found.running).map(|(id, _)| id.clone()).collect()
    }

    /// Sets the behaviour of an image's containers.
    pub fn set_fate(&self, image: &str, behaviour: Fate) {
        lock(&self.0.behaviours).insert(image.to_owned(), behaviour);
    }

    fn fate(&self, image: &str) -> Fate {
        lock(&self.0.behaviours).get(image).copied().unwrap_or_default()
    }

    /// Modifies a task's container directly, bypassing the agent. Creates it if it is missing.
    pub fn with(&self, task: &str, work: impl FnOnce(&mut Container)) {
        work(lock(&self.0.containers).entry(task.into()).or_default());
        self.0.changes.send_modify(|count| *count += 1);
    }

    /// Appends a line to every container's log.
    pub fn say(&self, text: &str) {
        lock(&self.0.lines).push(text.into());
        self.0.changes.send_modify(|count| *count += 1);
    }

    /// The number of active log readers.
    pub fn readers(&self) -> usize {
        Arc::strong_count(&self.0.readers) - 1
    }

    /// Sets whether listing the host's task containers fails.
    pub fn set_blind(&self, blind: bool) {
        self.0.blind.store(blind, Ordering::Relaxed);
    }

    /// Sets whether stopping a container hangs.
    pub fn set_stubborn(&self, stubborn: bool) {
        self.0.stubborn.send_replace(stubborn);
    }

    /// The last data plane configuration applied, if any.
    pub fn network(&self) -> Option<NodeNetwork> {
        lock(&self.0.network).clone()
    }

    /// Drops the data plane, as a reboot would.
    pub fn forget_network(&self) {
        *lock(&self.0.network) = None;
    }

    /// Ends the running containers whose image is set to exit by itself.
    pub fn fates_come_true(&self) {
        for (task, container) in self.containers().into_iter().filter(|(_, found)| found.running) {
            match self.fate(&container.image) {
                Fate::Fails => self.with(&task, |found| (found.running, found.exit_code) = (false, 1)),
                Fate::Completes => self.with(&task, |found| found.running = false),
                Fate::Runs | Fate::FailsToStart | Fate::IsRejected | Fate::NeverReady => {}
            }
        }
    }

    /// Creates a task's container.
    ///
    /// # Errors
    /// If the image is set to be rejected.
    pub fn prepare(&self, task: &str, image: &str) -> Result<(), ExecutorError> {
        if self.fate(image) == Fate::IsRejected {
            return Err(ExecutorError::Fatal(format!("No such image: {image}")));
        }
        self.with(task, |found| image.clone_into(&mut found.image));
        Ok(())
    }

    /// Starts a task's container.
    ///
    /// # Errors
    /// If the image is set to fail to start.
    pub fn start(&self, task: &str) -> Result<(), ExecutorError> {
        let image = lock(&self.0.containers).get(task).map(|found| found.image.clone()).unwrap_or_default();
        if self.fate(&image) == Fate::FailsToStart {
            return Err(ExecutorError::Fatal("the container does not start".into()));
        }
        self.with(task, |found| (found.running, found.started) = (true, true));
        Ok(())
    }

    /// The status of a task's container.
    pub fn observe(&self, task: &str) -> ContainerObservation {
        let container = lock(&self.0.containers).get(task).cloned();
        let state = container.clone().unwrap_or_default();
        ContainerObservation {
            exists: container.is_some(),
            running: state.running,
            started: state.started,
            has_health_check: true,
            healthy: (self.fate(&state.image) != Fate::NeverReady).then_some(!state.sick),
            container: ContainerStatus {
                container_id: format!("c-{task}"),
                pid: if state.running { 7 } else { 0 },
                exit_code: state.exit_code,
                ..ContainerStatus::default()
            },
            ..ContainerObservation::default()
        }
    }

    /// Stops a task's container, if there is one.
    pub fn stop(&self, task: &str) {
        if lock(&self.0.containers).contains_key(task) {
            self.with(task, |found| found.running = false);
        }
    }

    /// Removes a task's container, if there is one.
    pub fn remove(&self, task: &str) {
        lock(&self.0.containers).remove(task);
        self.0.changes.send_modify(|count| *count += 1);
    }
}

#[async_trait]
impl Executor for Machine {
    async fn describe(&self, _: &str) -> Result<NodeDescription, ExecutorError> {
        Ok(description(&self.0.name))
    }

    async fn configure_network(&self, network: &NodeNetwork) -> Result<NetworkConfigResult, ExecutorError> {
        if network.tables.endpoints.iter().any(|endpoint| endpoint.node_addr.is_empty()) {
            return Err(ExecutorError::Fatal("an endpoint is nowhere".into()));
        }
        *lock(&self.0.network) = Some(network.clone());
        Ok(NetworkConfigResult::default())
    }

    fn controller(&self, task: &Arc<Task>) -> Arc<dyn Controller> {
        Arc::new(MachineController { host: self.clone(), task: task.clone() })
    }

    async fn usage(&self, tasks: Vec<Arc<Task>>) -> Vec<(Arc<Task>, Usage)> {
        let mut containers = lock(&self.0.containers);
        let used = tasks.into_iter().filter_map(|task| {
            let found = containers.get_mut(&task.id).filter(|found| found.running)?;
            // Far more CPU time than passes between two samples.
            found.busy_ns = found.busy_ns.map(|busy| busy + 1_000_000_000_000);
            let cpu_ns = found.busy_ns.unwrap_or_default();
            Some((task, Usage { cpu_ns, memory_bytes: 1 << 20, ..Usage::default() }))
        });
        used.collect()
    }

    async fn present_tasks(&self) -> Result<Vec<TaskId>, ExecutorError> {
        match self.0.blind.load(Ordering::Relaxed) {
            true => Err(ExecutorError::Temporary("busy".into())),
            false => Ok(self.containers().into_keys().collect()),
        }
    }

    async fn look_up(&self, name: &str) -> Result<Vec<IpAddr>, ExecutorError> {
        Err(ExecutorError::Fatal(format!("no such host: {name}")))
    }

    async fn leave(&self) -> Result<(), ExecutorError> {
        if *self.0.stubborn.borrow() {
            return Err(ExecutorError::Fatal("a container does not stop".into()));
        }
        lock(&self.0.containers).clear();
        self.0.changes.send_modify(|count| *count += 1);
        Ok(())
    }
}

/// The node description of a simulated host.
pub fn description(hostname: &str) -> NodeDescription {
    NodeDescription {
        hostname: hostname.to_owned(),
        platform: Some(Platform { architecture: "x86_64".into(), os: "linux".into() }),
        resources: Some(Resources { nano_cpus: 4_000_000_000, memory_bytes: 8 << 30, ..Resources::default() }),
        engine_version: "0.1.0".into(),
        load_balancer: "nftables".into(),
        keeps_source: true,
        level: LEVEL,
        ..NodeDescription::default()
    }
}

struct MachineController {
    host: Machine,
    task: Arc<Task>,
}

#[async_trait]
impl Attended for MachineController {
    async fn signal(&self, number: i32) {
        self.host.with(&self.task.id, |found| found.signals.push(number.to_string()));
    }
}

#[async_trait]
impl Controller for MachineController {
    async fn prepare(&self, registry_auth: &str) -> Result<(), ExecutorError> {
        self.host.prepare(&self.task.id, &self.task.spec.container.image)?;
        self.host.with(&self.task.id, |found| registry_auth.clone_into(&mut found.registry_auth));
        Ok(())
    }

    async fn adjust(&self, task: &Task) -> Result<(), ExecutorError> {
        let limit = task.spec.resources.limits.memory_bytes;
        if self.host.containers().get(&task.id).is_some_and(|found| found.memory_bytes != limit) {
            self.host.with(&task.id, |found| found.memory_bytes = limit);
        }
        Ok(())
    }

    async fn start(&self, secrets: &[Arc<AssignedBlob>], lease: Option<Duration>) -> Result<(), ExecutorError> {
        let data_plane = self.host.network().unwrap_or_default();
        for network in self.task.networks.iter().filter(|network| !network.address.is_empty()) {
            if !data_plane.tables.networks.iter().any(|assigned| assigned.id == network.network_id) {
                return Err(ExecutorError::Fatal(format!("started before its network {}", network.network_id)));
            }
        }
        self.host.with(&self.task.id, |found| (found.blobs, found.lease) = (secrets.to_vec(), lease));
        self.host.start(&self.task.id)
    }

    async fn lease(&self, remaining: Duration) -> Result<(), ExecutorError> {
        self.host.with(&self.task.id, |found| found.lease = Some(remaining));
        Ok(())
    }

    async fn refresh(&self, secrets: &[Arc<AssignedBlob>]) -> Result<(), ExecutorError> {
        let references: Vec<_> = blob_references(&self.task.spec.container).map(|(_, reference)| reference).collect();
        self.host.with(&self.task.id, |found| {
            let changed = secrets.iter().zip(&found.blobs).map(|(new, old)| new.data != old.data);
            let changed = references.iter().zip(secrets).zip(changed).filter(|(_, changed)| *changed);
            let signals = changed.filter_map(|((reference, new), _)| reference.reload_signal(new));
            found.signals.extend(signals.map(str::to_owned));
            found.blobs = secrets.to_vec();
        });
        Ok(())
    }

    async fn observe(&self) -> Result<ContainerObservation, ExecutorError> {
        Ok(self.host.observe(&self.task.id))
    }

    async fn changed(&self) {
        let mut changes = self.host.0.changes.subscribe();
        changes.mark_unchanged();
        // Cannot fail: the controller keeps the host alive.
        let _ = changes.changed().await;
    }

    async fn shutdown(&self) -> Result<(), ExecutorError> {
        // Cannot fail: the controller keeps the host alive.
        let _ = self.host.0.stubborn.subscribe().wait_for(|stubborn| !stubborn).await;
        self.host.stop(&self.task.id);
        Ok(())
    }

    async fn remove(&self) -> Result<(), ExecutorError> {
        self.host.remove(&self.task.id);
        Ok(())
    }

    async fn open(&self, end: &TunnelEnd) -> Result<OpenedTunnel, TunnelOpenError> {
        let TunnelEnd::Program(program) = end else {
            return Err(TunnelOpenError { message: "nobody listens there".into(), exit_code: 1 });
        };
        // The tunnel echoes its input.
        let (reader, writer) = tokio::io::simplex(1 << 16);
        Ok(OpenedTunnel {
            stream: Box::new(tokio::io::join(reader, writer)),
            program: Some(Arc::new(Self { host: self.host.clone(), task: self.task.clone() })),
            terminal: program.tty,
            takes_input: program.stdin,
            warnings: Vec::new(),
        })
    }

    fn logs(&self, options: &LogOptions) -> BoxStream<'static, Result<LogLine, ExecutorError>> {
        let (host, follow, since) = (self.host.clone(), options.follow, options.since_ns);
        let line = |(data, timestamp_ns)| LogLine { timestamp_ns, stream: LogStream::Stdout, data };
        let reading = self.host.0.readers.clone();
        futures::stream::unfold((0_usize, reading), move |(next, reading)| {
            let host = host.clone();
            async move {
                let mut changes = host.0.changes.subscribe();
                loop {
                    changes.mark_unchanged();
                    if let Some(text) = lock(&host.0.lines).get(next) {
                        let time = i64::try_from(next).unwrap_or(i64::MAX).saturating_add(1);
                        return Some(((text.clone(), time), (next + 1, reading)));
                    }
                    if !follow {
                        return None;
                    }
                    // Cannot fail: this stream keeps the host alive.
                    let _ = changes.changed().await;
                }
            }
        })
        .filter(move |(_, time)| futures::future::ready(*time >= since))
        .map(move |numbered| Ok(line(numbered)))
        .boxed()
    }
}
