//! Connects to the ports of routes, so that a wrong port is found before any client asks for it.
//!
//! A service is probed until it accepts connections, and again when its ports, its tasks' ports or its oldest task change. Later
//! refusals show as failed requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_cluster_model::env::Clock;
use skep_cluster_model::{RoutePort, Service, Task, TaskId};
use skep_cluster_store::View;
use skep_common::duration::SECOND_NS;

use crate::logs::LogBroker;
use crate::releases::probe::{ProbeOutcome, probe_ports};
use crate::routes::serving_port;

/// How long a new task has to open its port.
const LISTEN_NS: i64 = 5 * SECOND_NS;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The result of the last attempt to connect to a service's route ports.
#[derive(Debug)]
pub struct Probe {
    task: TaskId,
    ports: Vec<RoutePort>,
    /// The [`container_ports`] to which the probe connected.
    container_ports: BTreeSet<(u32, u32)>,
    /// The outcome for each target port of the service's routes.
    pub(super) results: BTreeMap<u32, ProbeOutcome>,
    time: Instant,
}

impl Probe {
    pub fn new(
        view: &View,
        service: &Service,
        task: &Task,
        results: BTreeMap<u32, ProbeOutcome>,
        probed_at: Instant,
    ) -> Self {
        let ports = service.route_ports().to_vec();
        Self { task: task.id.clone(), ports, container_ports: container_ports(view, service), results, time: probed_at }
    }

    /// Probes the service's route ports. `None` if no task runs, or if the tasks are too new for a refused connection to count.
    pub(super) async fn run(broker: &LogBroker, clock: &dyn Clock, view: &View, service: &Service) -> Option<Self> {
        let task = oldest_task(view, service)?;
        let changed_ns = task.status.running_at_ns.max(service.meta.updated_at_ns);
        let is_recently_changed = clock.now_ns().abs_diff(changed_ns) < LISTEN_NS.unsigned_abs();
        let port_results = probe_ports(broker, clock, view, service).await;
        let probe = Self::new(view, service, task, port_results, clock.instant());
        (probe.has_passed() || !is_recently_changed).then_some(probe)
    }

    pub(super) fn is_current(&self, view: &View, service: &Service) -> bool {
        self.ports == service.route_ports()
            && view.tasks().get(&self.task).is_some_and(|it| it.is_running_as_desired())
            && self.container_ports == container_ports(view, service)
    }

    pub(super) fn has_passed(&self) -> bool {
        self.results.values().all(|result| *result == ProbeOutcome::Accepted)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        !self.has_passed() && now.saturating_duration_since(self.time) >= RETRY_INTERVAL
    }
}

/// Pairs each target port with the ports on which running tasks serve it. A task serves a changed route on the old port until the
/// orchestrator updates the task, so a probe from before that update says nothing about the new port.
fn container_ports(view: &View, service: &Service) -> BTreeSet<(u32, u32)> {
    let mut ports = BTreeSet::new();
    for task in view.tasks_of_service(&service.id).filter(|task| task.is_running_as_desired()) {
        let target_ports = service.route_ports().iter().map(|route| route.port);
        ports.extend(target_ports.filter_map(|target| Some((target, serving_port(service, task, target)?))));
    }
    ports
}

fn oldest_task<'a>(view: &'a View, service: &Service) -> Option<&'a Task> {
    let running_tasks =
        view.tasks_of_service(&service.id).map(|task| &**task).filter(|task| task.is_running_as_desired());
    running_tasks.min_by_key(|task| task.status.running_at_ns)
}
