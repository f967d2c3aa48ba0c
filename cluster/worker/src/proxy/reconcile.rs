//! Makes the node's proxy processes match the configuration: adopts, updates, starts, replaces and stops them.
//!
//! A process is retired only after its successor has the listeners and the whole configuration. So whenever the agent is killed, at least
//! one process still accepts connections, and the next agent retires the others.

use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use skep_cluster_model::executor::ProxyEntries;
use skep_common::human::ellipsis;
use skep_net::PortProtocol;
use skep_proxy::process::{Client, Ports, error_log_path, listen};
use skep_runtime::Runtime;

use super::configuration::Configuration;
use super::process::{self, FileId, OWN_BINARY, Process, file_id};

/// A process that does not answer within this time is killed.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long requests may continue after the proxy was turned off, or its namespace replaced.
const STOP_GRACE: Duration = Duration::from_secs(5);
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// A process that has run for this long is restarted without delay.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The maximum length of the error text, limited because every manager stores it.
const MAX_ERROR_CHARS: usize = 1000;

/// The node's proxy processes.
pub(super) struct Processes {
    runtime: Runtime,
    pub(super) timeout: Duration,
    pub(super) running: Vec<Process>,
    /// The agent also holds the listening sockets, so that connections queue while no proxy process accepts them.
    listeners: Vec<TcpListener>,
    has_adopted: bool,
    desired_ports: Option<Ports>,
    pub(super) backoff: Backoff,
    /// Why the desired proxy process is not running.
    error: Option<String>,
}

/// Delays restarts of the proxy after the second failure in a row.
#[derive(Default)]
pub(super) struct Backoff {
    pub(super) retry_at: Option<Instant>,
    next_delay: Duration,
}

impl Backoff {
    fn record_failure(&mut self) {
        self.retry_at = Some(Instant::now() + self.next_delay);
        self.next_delay = (self.next_delay * 2).clamp(RETRY_MIN, RETRY_MAX);
    }
}

impl Processes {
    pub(super) fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            timeout: RESPONSE_TIMEOUT,
            running: Vec::new(),
            listeners: Vec::new(),
            has_adopted: false,
            desired_ports: None,
            backoff: Backoff::default(),
            error: None,
        }
    }

    /// Kills the processes that have hung, and forgets those that have exited.
    pub(super) fn check_health(&mut self) {
        self.call_each(|process| process.client.status().map(drop));
    }

    /// Makes the proxy processes match `configuration`. If it is `None`, running processes are only adopted.
    pub(super) fn reconcile(&mut self, configuration: Option<&Configuration>) {
        if let Err(error) = self.adopt() {
            self.error = Some(format!("cannot look for running proxy processes: {error}"));
            return;
        }
        let ports = configuration.and_then(Configuration::ports);
        if std::mem::replace(&mut self.desired_ports, ports) != ports {
            (self.backoff, self.error) = (Backoff::default(), None);
        }
        if self.is_idle() {
            return self.listeners.clear();
        }
        let namespace = self.ingress_namespace();
        if let Some((configuration, ports)) = configuration.zip(ports) {
            self.call_each(|process| process.configure(&configuration.entries));
            self.ensure_current_process(ports, namespace, &configuration.entries);
        }
        let is_proxy_disabled = configuration.is_some() && ports.is_none();
        if is_proxy_disabled || namespace.is_none() {
            self.listeners.clear();
        }
        // Stop proxy processes if the proxy is disabled or their network namespace was removed. A process in a removed namespace cannot
        // reach any task, and it keeps the ingress network's VXLAN ID in use.
        self.stop_where(|process| {
            is_proxy_disabled || process.namespace.is_some_and(|process_netns| Some(process_netns) != namespace)
        });
    }

    /// Whether no proxy process runs or should run.
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.desired_ports.is_none()
    }

    pub(super) fn kill_all(&mut self) -> io::Result<()> {
        self.running.drain(..).for_each(|process| process.id.kill());
        *self = Self { timeout: self.timeout, ..Self::new(self.runtime.clone()) };
        process::kill_all(&self.runtime.roots().run_root)
    }

    pub(super) fn listening_ports(&self) -> impl Iterator<Item = u16> {
        self.listeners.iter().filter_map(|listener| listener.local_addr().ok()).map(|address| address.port())
    }

    pub(super) fn errors(&self) -> impl Iterator<Item = &String> {
        let active_processes = self.running.iter().filter(|process| !process.status.retired);
        let reported_errors =
            active_processes.flat_map(|process| process.problems.iter().chain([&process.status.warning]));
        self.error.iter().chain(reported_errors).filter(|error| !error.is_empty())
    }

    /// Queries the process that accepts connections; `None` if there is none, or its release does not support the request.
    pub(super) fn query<T>(&mut self, request: fn(&mut Client) -> io::Result<T>) -> Option<T> {
        let mut response = None;
        self.call_each(|process| {
            if !process.status.retired {
                match request(&mut process.client) {
                    Err(error) if error.kind() == ErrorKind::Unsupported => {}
                    result => response = Some(result?),
                }
            }
            Ok(())
        });
        response
    }

    fn adopt(&mut self) -> io::Result<()> {
        if self.has_adopted {
            return Ok(());
        }
        self.running = Process::find_all(&self.runtime.roots().run_root, self.timeout)?;
        let mut listeners = Vec::new();
        self.call_each(|process| {
            process.status = process.client.status()?;
            listeners.extend(process.client.listeners()?);
            Ok(())
        });
        (self.listeners, self.has_adopted, self.error) = (listeners, true, None);
        Ok(())
    }

    fn ingress_namespace(&self) -> Option<FileId> {
        let (nsfs_device, _) = file_id("/proc/self/ns/net")?;
        file_id(self.runtime.net().paths().ingress_namespace_file()).filter(|(device, _)| *device == nsfs_device)
    }

    /// Ensures that a proxy process runs with the agent's current binary, the network namespace `namespace` and `ports`, starting one if
    /// necessary. Then retires all other proxy processes.
    fn ensure_current_process(&mut self, ports: Ports, namespace: Option<FileId>, entries: &ProxyEntries) {
        if namespace.is_none() {
            let message = "the proxy needs the ingress network, which is not set up on this node: run `skep network \
                           doctor`, or create it with `skep network create --driver overlay --ingress ingress`";
            (self.backoff, self.error) = (Backoff::default(), Some(message.to_owned()));
            return;
        }
        let desired_process = (file_id(OWN_BINARY), namespace, ports);
        let is_up_to_date =
            |it: &&Process| !it.status.retired && (it.binary, it.namespace, it.status.ports) == desired_process;
        let current_pid = match self.running.iter().find(is_up_to_date) {
            Some(process) => process.id.pid,
            None if self.backoff.retry_at.is_some_and(|at| Instant::now() < at) => return,
            None => match self.start(ports, entries) {
                Ok(started_pid) => started_pid,
                Err(error) => {
                    self.error = Some(error);
                    return self.backoff.record_failure();
                }
            },
        };
        self.call_each(|process| if process.id.pid == current_pid { Ok(()) } else { retire(process) });
        (self.backoff.retry_at, self.error) = (None, None);
        self.listeners.retain(|it| it.local_addr().is_ok_and(|at| [ports.http, ports.https].contains(&at.port())));
    }

    fn start(&mut self, ports: Ports, entries: &ProxyEntries) -> Result<i32, String> {
        let mut listeners = self.listen_on(ports.http, "--proxy-http-port")?;
        listeners.extend(self.listen_on(ports.https, "--proxy-https-port")?);
        let (roots, namespace) = (self.runtime.roots(), self.runtime.net().paths().ingress_namespace_file());
        let start_error =
            |error| format!("cannot start the proxy: {error}; see {}", error_log_path(&roots.root).display());
        let mut process = Process::spawn(roots, &namespace, self.timeout).map_err(start_error)?;
        let start_result = process.client.start(ports, &listeners).and_then(|_| {
            process.configure(entries)?;
            process.client.status()
        });
        process.status = start_result.inspect_err(|_| process.id.kill()).map_err(start_error)?;
        let pid = process.id.pid;
        tracing::info!(pid, ports.http, ports.https, "started the proxy");
        for finding in skep_net::diagnose_proxy_ports(&[ports.http, ports.https]) {
            tracing::warn!("{}: {}", finding.problem, finding.remedy);
        }
        self.listeners = listeners;
        self.running.push(process);
        Ok(pid)
    }

    fn listen_on(&self, port: u16, flag: &str) -> Result<Vec<TcpListener>, String> {
        let port_in_use_error = |port_owner: &str| {
            format!(
                "port {port} is in use by {port_owner}: stop that, or choose another port with `skep swarm update {flag}`"
            )
        };
        // A container's port forwarding rules capture the traffic even if its shim could not reserve the port.
        for sandbox in self.runtime.net().sandboxes().unwrap_or_default() {
            if sandbox
                .ports
                .iter()
                .any(|bound_port| (bound_port.protocol, bound_port.host_port) == (PortProtocol::Tcp, port))
                && let Ok((record, _)) = self.runtime.record(sandbox.id.as_str())
            {
                return Err(port_in_use_error(&format!("container {}", record.name)));
            }
        }
        listen(port, &self.listeners).map_err(|error| match error.kind() {
            ErrorKind::AddrInUse => port_in_use_error("another process (see `ss -ltnp`)"),
            _ => format!("cannot listen on port {port}: {error}"),
        })
    }

    /// Retires processes, and kills them after the grace period.
    fn stop_where(&mut self, must_stop: impl Fn(&Process) -> bool) {
        self.call_each(|process| {
            if must_stop(process) {
                process.deadline.get_or_insert_with(|| Instant::now() + STOP_GRACE);
            }
            match process.deadline {
                Some(deadline) if deadline <= Instant::now() => Err(ErrorKind::TimedOut.into()),
                Some(_) => retire(process),
                None => Ok(()),
            }
        });
    }

    /// Runs `call` on each proxy process. A process for which it fails is killed, because it would send requests to tasks that are about to
    /// stop.
    fn call_each(&mut self, mut call: impl FnMut(&mut Process) -> io::Result<()>) {
        self.running.retain_mut(|process| {
            let Err(error) = call(process) else { return true };
            process.id.kill();
            if !process.status.retired {
                let log = error_log_path(&self.runtime.roots().root);
                let message = printable(&format!("the proxy has failed: {error}; see {}", log.display()));
                tracing::warn!(pid = process.id.pid, "{message}");
                if process.known_since.elapsed() > STABLE_AFTER {
                    self.backoff = Backoff::default();
                }
                if self.desired_ports.is_some() {
                    self.backoff.record_failure();
                    self.error = Some(message);
                }
            }
            false
        });
    }
}

fn retire(process: &mut Process) -> io::Result<()> {
    // Mark the process as retired before sending the request, because a process without connections may exit before it responds.
    match std::mem::replace(&mut process.status.retired, true) {
        true => Ok(()),
        false => process.client.retire(),
    }
}

/// Sanitizes text that may come from the proxy process, so that it is safe for logs and terminals.
pub(super) fn printable(text: &str) -> String {
    ellipsis(text, MAX_ERROR_CHARS).replace(char::is_control, " ")
}
