//! The executor's handle to the proxy, and the thread that reconciles it between assignments.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use skep_cluster_model::executor::NodeNetwork;
use skep_proxy::process::Client;
use skep_runtime::{Roots, Runtime};
use tokio::sync::Notify;

use super::configuration::Configuration;
use super::external::ExternalServers;
use super::metrics::ProxyMetrics;
use super::process::list_sockets;
use super::reconcile::{Processes, RESPONSE_TIMEOUT, printable};

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps this node's proxy running and configured. Dropping it leaves the proxy running.
pub struct Supervisor {
    /// This lock is held during calls to a proxy process.
    state: Mutex<State>,
    /// The proxy's latest status report, or `None` before the first reconciliation. It has a separate lock because `state` is held during
    /// calls to a proxy process, and the agent's heartbeats must not wait for those.
    report: Mutex<Option<Report>>,
    report_changed: Notify,
    /// Serializes metrics scrapes, so that at most one competes with assignments for the `state` lock.
    scrape: Mutex<()>,
    roots: Roots,
}

struct State {
    /// The proxy's configuration; `None` until a manager has sent it.
    configuration: Option<Configuration>,
    external: ExternalServers,
    processes: Processes,
    /// The thread that reconciles the proxy processes. It runs only while the node has a proxy.
    monitor: Option<Thread>,
}

#[derive(Clone, Default, PartialEq)]
struct Report {
    ports: BTreeSet<u16>,
    error: String,
}

impl Supervisor {
    /// `certificate_bundle` replaces the system's root certificates for forward authentication.
    pub(crate) fn new(runtime: Runtime, certificate_bundle: Option<PathBuf>) -> Arc<Self> {
        Arc::new(Self {
            roots: runtime.roots().clone(),
            state: Mutex::new(State {
                configuration: None,
                external: ExternalServers::new(certificate_bundle),
                processes: Processes::new(runtime),
                monitor: None,
            }),
            report: Mutex::default(),
            report_changed: Notify::new(),
            scrape: Mutex::default(),
        })
    }

    /// Gives proxies longer to respond, on slow machines.
    pub fn scale_timeout(&self, factor: f64) {
        let scaled_timeout = Duration::try_from_secs_f64(RESPONSE_TIMEOUT.as_secs_f64() * factor);
        lock(&self.state).processes.timeout = scaled_timeout.unwrap_or_default().max(RESPONSE_TIMEOUT);
    }

    /// Blocks until every proxy process has applied the assignment or is dead. Failures go to [`Self::error`], and are retried.
    pub(crate) fn configure(self: &Arc<Self>, network: &NodeNetwork) {
        let mut supervisor_state = lock(&self.state);
        if let Some(entries) = &network.proxy {
            supervisor_state.configuration.get_or_insert_default().update(entries, &network.tables.endpoints);
        }
        self.reconcile(&mut supervisor_state);
    }

    /// Kills the proxy, and forgets its configuration.
    pub(crate) fn stop(self: &Arc<Self>) -> io::Result<()> {
        let mut supervisor_state = lock(&self.state);
        supervisor_state.configuration = None;
        let kill_result = supervisor_state.processes.kill_all();
        self.reconcile(&mut supervisor_state);
        kill_result
    }

    /// The proxy's current error; empty if there is none.
    pub(crate) fn error(&self) -> String {
        lock(&self.report).as_ref().map(|report| report.error.clone()).unwrap_or_default()
    }

    /// Whether the proxy may be listening on a TCP port. True for every port while a running proxy has not been adopted yet.
    pub(crate) fn may_listen_on(&self, port: u16) -> bool {
        match &*lock(&self.report) {
            Some(report) => report.ports.contains(&port),
            None => list_sockets(&self.roots.run_root).is_ok_and(|sockets| !sockets.is_empty()),
        }
    }

    /// Returns when the proxy's error or listening ports have changed. Cancel safe.
    pub(crate) async fn wait_for_report_change(&self) {
        self.report_changed.notified().await;
    }

    /// Fetches the proxy's metrics, if one is running. Blocks.
    pub fn metrics(&self) -> Option<ProxyMetrics> {
        let _scrape_guard = lock(&self.scrape);
        // Query only the active process. A sum that included retired processes would drop when they exit, which looks like a counter reset.
        lock(&self.state).processes.query(Client::metrics).map(ProxyMetrics)
    }

    /// The counts of each route's requests; `None` if the proxy does not say. A node that is known to need no proxy has none. Blocks.
    pub(crate) fn outcomes(&self) -> Option<Vec<skep_proxy::Outcomes>> {
        let mut supervisor_state = lock(&self.state);
        match supervisor_state.processes.is_idle() {
            true => supervisor_state.configuration.is_some().then(Vec::new),
            false => supervisor_state.processes.query(Client::outcomes),
        }
    }

    fn reconcile(self: &Arc<Self>, supervisor_state: &mut State) {
        let State { configuration, external: external_resolver, processes, monitor: monitor_thread } = supervisor_state;
        let resolved_servers =
            external_resolver.poll(&configuration.as_ref().map(Configuration::external_urls).unwrap_or_default());
        if let Some(configuration) = configuration {
            resolved_servers.into_iter().for_each(|server| configuration.put(server));
        }
        // Report the ports as the proxy's now. They are bound long before the proxy has started, and would meanwhile appear to be in use by
        // another process.
        let desired_ports = configuration.as_ref().and_then(Configuration::ports);
        let desired_ports = || desired_ports.into_iter().flat_map(|ports| [ports.http, ports.https]);
        if let Some(report) = lock(&self.report).as_mut() {
            report.ports.extend(desired_ports());
        }
        processes.reconcile(configuration.as_ref());

        if monitor_thread.is_none() && !processes.is_idle() {
            let supervisor = Arc::downgrade(self);
            match thread::Builder::new().name("proxy-monitor".to_owned()).spawn(move || run_monitor(&supervisor)) {
                Ok(handle) => *monitor_thread = Some(handle.thread().clone()),
                Err(error) => tracing::warn!(%error, "cannot start the thread that monitors the proxy; retrying"),
            }
        }
        if let Some(monitor_thread) = monitor_thread {
            processes.running.iter_mut().for_each(|process| process.notify_on_exit(monitor_thread));
        }
        let errors: Vec<&str> = processes.errors().chain(external_resolver.errors()).map(String::as_str).collect();
        let ports = processes.listening_ports().chain(desired_ports()).collect();
        self.publish(&Report { ports, error: printable(&errors.join("; ")) });
    }

    fn publish(&self, report: &Report) {
        let previous_report = lock(&self.report).replace(report.clone()).unwrap_or_default();
        if previous_report.error != report.error && !report.error.is_empty() {
            tracing::warn!(error = report.error, "the proxy is not working as configured");
        }
        if previous_report != *report {
            self.report_changed.notify_one();
        }
    }
}

/// Reconciles periodically, and when it is unparked because a process has exited.
fn run_monitor(supervisor: &Weak<Supervisor>) {
    while let Some(supervisor) = supervisor.upgrade() {
        let mut state = lock(&supervisor.state);
        state.processes.check_health();
        supervisor.reconcile(&mut state);
        if state.processes.is_idle() {
            state.monitor = None;
            return;
        }
        let retry_delay = state.processes.backoff.retry_at.map(|at| at.saturating_duration_since(Instant::now()));
        drop(state);
        drop(supervisor);
        thread::park_timeout(retry_delay.unwrap_or(Duration::MAX).min(HEALTH_CHECK_INTERVAL));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
