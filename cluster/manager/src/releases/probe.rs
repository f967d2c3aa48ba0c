//! Checks that a converged service accepts connections on the ports of its routes, through tunnels to its tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use itertools::Itertools;
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_api::{
    CheckServicesRequest, CheckServicesResponse, RefusedPort, ReleaseFailure, ReleaseFailureKind, ServiceCheck,
    ServiceOutcome,
};
use skep_cluster_model::env::Clock;
use skep_cluster_model::{
    LOOPBACK_ONLY, PORT_REFUSED, PROGRESS_TIMEOUT_DEFAULT_NS, RoutePort, Service, Task, TunnelEnd,
};
use skep_cluster_store::View;

use super::verdict;
use crate::logs::LogBroker;
use crate::routes::serving_port;

/// The time for one probe of all tasks at one port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(7);
/// A refused connection is final only after this many more probes, because a server may close its port while it reloads.
const CONFIRMATIONS: usize = 2;
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
/// How many tasks of a service, and how many services, are probed at once.
const PARALLELISM: usize = 4;

/// The result of connecting to one task, or to all tasks. If the tasks' results differ, the earliest variant wins.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeOutcome {
    Accepted,
    Unknown(String),
    LoopbackOnly,
    Refused,
}

/// Answers the request `CheckServices`.
pub(crate) async fn check_services(
    broker: &LogBroker,
    clock: &dyn Clock,
    view: &View,
    request: &CheckServicesRequest,
) -> CheckServicesResponse {
    let service_checks: Vec<_> =
        request.service_ids.iter().map(|id| check_and_probe(broker, clock, view, request, id)).collect();
    CheckServicesResponse { checks: stream::iter(service_checks).buffered(PARALLELISM).collect().await }
}

async fn check_and_probe(
    broker: &LogBroker,
    clock: &dyn Clock,
    view: &View,
    request: &CheckServicesRequest,
    service_id: &str,
) -> ServiceCheck {
    let Some(service) = view.services().get(service_id).filter(|service| !service.pending_delete) else {
        let cause = "the service was removed".to_owned();
        let failure_detail = ReleaseFailure {
            service: service_id.into(),
            service_id: service_id.into(),
            cause,
            ..ReleaseFailure::default()
        };
        let outcome = ServiceOutcome::Failed.into();
        return ServiceCheck {
            service_id: service_id.into(),
            outcome,
            detail: Some(failure_detail),
            ..ServiceCheck::default()
        };
    };
    let service_check = verdict::check_with_dependencies(view, service, u64::MAX, clock.now_ns()).check;
    if request.probe_routes && service_check.outcome() == ServiceOutcome::Converged && needs_probe(view, service) {
        return probe_routes(broker, clock, view, service, service_check, request.progress_timeout_ns).await;
    }
    service_check
}

/// Whether proxies send requests to tasks of the service.
pub(crate) fn needs_probe(view: &View, service: &Service) -> bool {
    view.enabled_proxy().is_some()
        && !service.route_ports().is_empty()
        && view.tasks_of_service(&service.id).any(|task| task.is_running_as_desired())
}

/// Probes the route ports of a converged service and updates its check. If all tasks refuse a route's connections, the service is stalled
/// until a task has run for `grace_ns` (0 means the default), and has failed after that. If a probe is not possible, the service stays
/// converged, with a warning as its cause.
pub(crate) async fn probe_routes(
    broker: &LogBroker,
    clock: &dyn Clock,
    view: &View,
    service: &Service,
    mut check: ServiceCheck,
    grace_ns: i64,
) -> ServiceCheck {
    let grace_ns = if grace_ns > 0 { grace_ns } else { PROGRESS_TIMEOUT_DEFAULT_NS };
    let running_tasks =
        view.tasks_of_service(&service.id).map(|task| &**task).filter(|task| task.is_running_as_desired());
    // An old task that is about to be stopped says nothing about the new version.
    let mut tasks = running_tasks.min_set_by_key(|task| view.is_task_outdated(service, task));
    tasks.sort_by_key(|task| task.status.running_at_ns);
    let Some(&oldest_task) = tasks.first() else { return check };
    // A task that passes its health check has started, so it will not open the port much later.
    let grace_ns = if oldest_task.has_health_check() { grace_ns.min(super::crashes::WARM_UP_NS) } else { grace_ns };
    let startup_grace_elapsed = clock.now_ns().abs_diff(oldest_task.status.running_at_ns) >= grace_ns.unsigned_abs();
    let prober = Prober {
        broker,
        clock,
        view,
        service,
        tasks,
        confirmations: if startup_grace_elapsed { CONFIRMATIONS } else { 0 },
    };
    let routes: Vec<&RoutePort> = service.route_ports().iter().unique_by(|route| route.port).collect();
    let port_probes: Vec<_> = routes.iter().map(|route| prober.probe_port(route.port)).collect();
    let probe_results = join_all(port_probes).await;
    let detail = check.detail.get_or_insert_default();
    detail.cause =
        probe_results.iter().zip(routes).filter_map(|(result, route)| describe_outcome(result, route)).join("; ");
    if probe_results.iter().any(|result| *result >= ProbeOutcome::LoopbackOnly) {
        detail.set_kind(ReleaseFailureKind::RouteRefused);
        detail.task_id = oldest_task.id.to_string();
        check.set_outcome(if startup_grace_elapsed { ServiceOutcome::Failed } else { ServiceOutcome::Stalled });
    }
    check
}

/// Connects once to each port of a service's routes, whether or not the service has converged.
pub(crate) async fn probe_ports(
    broker: &LogBroker,
    clock: &dyn Clock,
    view: &View,
    service: &Service,
) -> BTreeMap<u32, ProbeOutcome> {
    let running_tasks =
        view.tasks_of_service(&service.id).map(|task| &**task).filter(|task| task.is_running_as_desired()).collect();
    let prober = Prober { broker, clock, view, service, tasks: running_tasks, confirmations: 0 };
    let ports: Vec<u32> = service.route_ports().iter().map(|route| route.port).unique().collect();
    let port_probes: Vec<_> = ports.iter().map(|port| prober.probe_port(*port)).collect();
    ports.into_iter().zip(join_all(port_probes).await).collect()
}

/// Answers the request `ListRefusedPorts`.
pub(crate) async fn refused_ports(
    broker: &LogBroker,
    clock: &dyn Clock,
    view: &View,
    ids: &[String],
) -> Vec<RefusedPort> {
    let mut probes = Vec::new();
    for service in ids.iter().filter_map(|id| view.services().get(id.as_str())) {
        let outcome = verdict::check_service(view, service, u64::MAX, clock.now_ns()).check.outcome();
        if outcome == ServiceOutcome::Converged && needs_probe(view, service) {
            probes.push(async move {
                let results = probe_ports(broker, clock, view, service).await;
                Vec::from_iter(results.into_iter().filter_map(|(port, result)| {
                    Some(RefusedPort {
                        service_id: service.id.to_string(),
                        port,
                        error: describe_refusal(&result, port)?,
                    })
                }))
            });
        }
    }
    stream::iter(probes).buffered(PARALLELISM).concat().await
}

fn describe_outcome(result: &ProbeOutcome, RoutePort { route, port, .. }: &RoutePort) -> Option<String> {
    match result {
        ProbeOutcome::Unknown(reason) => Some(format!("cannot check port {port} of route {route}: {reason}")),
        _ => Some(format!("route {route}: {}", describe_refusal(result, *port)?)),
    }
}

fn describe_refusal(result: &ProbeOutcome, port: u32) -> Option<String> {
    let remedy = match result {
        ProbeOutcome::Accepted | ProbeOutcome::Unknown(_) => return None,
        ProbeOutcome::LoopbackOnly => format!("the server {LOOPBACK_ONLY}, so make it listen on 0.0.0.0"),
        ProbeOutcome::Refused => "check the port, or add a health check if the server starts slowly".to_owned(),
    };
    Some(format!("connection refused on port {port} by every task: {remedy}"))
}

struct Prober<'a> {
    broker: &'a LogBroker,
    clock: &'a dyn Clock,
    view: &'a View,
    service: &'a Service,
    tasks: Vec<&'a Task>,
    confirmations: usize,
}

impl Prober<'_> {
    async fn probe_port(&self, port: u32) -> ProbeOutcome {
        let mut result = self.probe_tasks(port).await;
        for _ in 0..self.confirmations {
            if result < ProbeOutcome::LoopbackOnly {
                break;
            }
            self.clock.sleep(CONFIRMATION_DELAY).await;
            result = self.probe_tasks(port).await;
        }
        result
    }

    /// Connects to tasks until one accepts.
    async fn probe_tasks(&self, port: u32) -> ProbeOutcome {
        let connections: Vec<_> = self.tasks.iter().map(|task| self.connect(task, port)).collect();
        let probe_future = async {
            let (mut results, mut best_outcome) =
                (stream::iter(connections).buffer_unordered(PARALLELISM), ProbeOutcome::Refused);
            while best_outcome != ProbeOutcome::Accepted
                && let Some(result) = results.next().await
            {
                best_outcome = best_outcome.min(result);
            }
            best_outcome
        };
        let result = self.clock.timeout(PROBE_TIMEOUT, probe_future).await;
        result.unwrap_or_else(|_| ProbeOutcome::Unknown("its tasks did not answer in time".into()))
    }

    async fn connect(&self, task: &Task, target_port: u32) -> ProbeOutcome {
        let Some(port) = serving_port(self.service, task, target_port).and_then(|port| u16::try_from(port).ok()) else {
            return ProbeOutcome::Refused;
        };
        let (tunnel_end, empty_input) = (Some(TunnelEnd::Port(port)), stream::empty().boxed());
        let first_reply = match self.broker.open_tunnel(&task.node_id, task.id.clone(), tunnel_end, empty_input).await {
            Ok(mut replies) => replies.next().await.and_then(|message| message.ok()?.part),
            Err(error) => return ProbeOutcome::Unknown(error.to_string()),
        };
        interpret_reply(first_reply, self.view.node_name(&task.node_id))
    }
}

/// Converts a node's first reply to a request to connect to a task's port into a `ProbeOutcome`.
fn interpret_reply(first_reply: Option<Part>, node: &str) -> ProbeOutcome {
    match first_reply {
        Some(Part::Opened(tunnel_opened)) if tunnel_opened.warnings.iter().any(|it| it == LOOPBACK_ONLY) => {
            ProbeOutcome::LoopbackOnly
        }
        Some(Part::Opened(_)) => ProbeOutcome::Accepted,
        Some(Part::Failed(failure)) if failure.exit_code == PORT_REFUSED => ProbeOutcome::Refused,
        Some(Part::Failed(failure)) => ProbeOutcome::Unknown(failure.message),
        _ => ProbeOutcome::Unknown(format!("the connection to node {node} was lost")),
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::TunnelFailed;

    use super::*;

    #[test]
    fn port_probe_is_inconclusive_unless_the_node_reports_a_refusal() {
        let failure = |exit_code| Some(Part::Failed(TunnelFailed { message: "Connection refused".into(), exit_code }));
        assert_eq!(interpret_reply(failure(PORT_REFUSED), "a"), ProbeOutcome::Refused);
        for reply in [failure(1), None] {
            assert!(matches!(interpret_reply(reply, "a"), ProbeOutcome::Unknown(_)));
        }
    }
}
