//! Turns the proxies' reports of failed requests into the cause and the remedy of a route's problem.

use std::collections::HashMap;

use itertools::Itertools;
use skep_common::duration::SECOND_NS;
use skep_routes::Route;

use super::routes::auth_targets;
use super::{Context, Evaluation, Kind, list_names};
use crate::api::NodeFinding;
use crate::model::{Node, Service, Task};

/// After this time without a failure, a problem may only be waiting for requests that succeed.
const QUIET_NS: i64 = 60 * SECOND_NS;

type Report<'a> = (&'a Node, &'a NodeFinding);

/// The reports of all proxies, by route name or task ID.
pub(super) struct FailedRequests<'a>(Context<'a>, HashMap<&'a str, Vec<Report<'a>>>);

/// The reports about one route. At least one list has an entry.
pub(super) struct RouteReports<'a> {
    of_route: Vec<Report<'a>>,
    of_tasks: Vec<(&'a Task, Report<'a>)>,
}

impl<'a> FailedRequests<'a> {
    pub(super) fn collect(context: Context<'a>) -> Self {
        let reports = context.members().filter(|node| !node.is_down()).flat_map(|node| {
            let findings = context.reports.nodes.get(&node.id).into_iter().flat_map(|it| it.findings_of(Kind::Route));
            findings.map(move |finding| (finding.subject.as_str(), (node, finding)))
        });
        Self(context, reports.into_group_map())
    }

    /// An update does not end a report, because it may repair nothing.
    pub(super) fn of_route(&self, name: &str, route: &'a Route) -> Option<RouteReports<'a>> {
        let Self(context, by_subject) = self;
        if by_subject.is_empty() {
            return None;
        }
        let about = |subject: &str| by_subject.get(subject).into_iter().flatten().copied();
        let of_tasks = running_tasks(*context, route).flat_map(|task| about(&task.id).map(move |it| (task, it)));
        let reports = RouteReports { of_route: about(name).collect(), of_tasks: of_tasks.collect() };
        (!reports.of_route.is_empty() || !reports.of_tasks.is_empty()).then_some(reports)
    }
}

impl<'a> RouteReports<'a> {
    /// Whether a request of the route has failed since the service's last change.
    pub(super) fn has_failed_since_change(&self, context: Context<'_>, service: &Service) -> bool {
        self.of_route.iter().any(|(_, finding)| finding.age_ns < context.age_ns(service.meta.updated_at_ns))
    }

    /// The cause and the remedy.
    pub(super) fn describe(&self, context: Context<'_>, service: &Service, route: &Route) -> Option<(String, String)> {
        let task_names = self.of_tasks.iter().map(|(task, _)| task.slot_name()).collect_vec();
        let task_names = list_names(task_names.iter().map(String::as_str));
        let first_task = self.of_tasks.first().map(|(task, _)| *task);
        let reports = match first_task.filter(|_| self.of_route.is_empty()) {
            Some(first) => self.of_tasks.iter().filter(|(task, _)| task.id == first.id).map(|it| it.1).collect(),
            None => self.of_route.clone(),
        };
        let (node, finding) = reports.first()?;
        let nodes = list_names(reports.iter().map(|(node, _)| node.hostname()));
        let mut cause = format!("on {nodes}, {}", finding.cause);
        let mut remedy = match finding.remedy.as_str() {
            "" => point_at_logs(context, service, route, node),
            remedy => remedy.to_owned(),
        };
        match first_task {
            None => {}
            Some(task) if self.of_route.is_empty() => {
                cause = format!("the requests to {task_names} fail: {cause}");
                remedy +=
                    &format!("; `skep service update --force {}` replaces its tasks", task.service_annotations.name);
            }
            Some(_) => cause += &format!("; those to {task_names} fail"),
        }
        // A second rollback would bring back what the first has removed.
        if service.previous_spec.is_some() && !service.has_rollback_status() {
            remedy += &format!("; if it began with an update, run `skep service rollback {}`", service.name());
        }
        let quiet_ns = context.age_ns(service.meta.updated_at_ns).min(QUIET_NS);
        if reports.iter().all(|(_, finding)| finding.age_ns >= quiet_ns) {
            remedy = format!("if it is repaired, send a few requests through {nodes} to show that; otherwise {remedy}");
        }
        Some((cause, remedy))
    }

    /// The IDs of the proxy's and the task's node for each way on which requests are known to fail.
    pub(super) fn paths(&self, context: Context<'a>, route: &'a Route) -> Vec<(&'a str, &'a str)> {
        match self.of_tasks.is_empty() {
            true => paths_from(context, self.of_route.iter().map(|(node, _)| *node), route),
            false => self.of_tasks.iter().map(|(task, (node, _))| (node.id.as_str(), task.node_id.as_str())).collect(),
        }
    }
}

/// The IDs of the proxy's and the task's node for each way from these proxies to the route's tasks.
pub(super) fn paths_from<'a>(
    context: Context<'a>,
    proxies: impl Iterator<Item = &'a Node>,
    route: &'a Route,
) -> Vec<(&'a str, &'a str)> {
    let task_nodes = running_tasks(context, route).map(|task| task.node_id.as_str()).unique().collect_vec();
    proxies.map(|node| node.id.as_str()).cartesian_product(task_nodes).collect()
}

/// The node with a tunnel problem that explains the failures: each of their paths passes one of its tunnels.
pub(super) fn find_broken_tunnel<'a>(paths: &[(&'a str, &'a str)], evaluation: &Evaluation) -> Option<&'a str> {
    let passes_tunnel_of = |id: &str| paths.iter().all(|(from, to)| (*from == id) != (*to == id));
    <[&str; 2]>::from(*paths.first()?).into_iter().find(|id| evaluation.has(Kind::Tunnel, id) && passes_tunnel_of(id))
}

fn running_tasks<'a>(context: Context<'a>, route: &'a Route) -> impl Iterator<Item = &'a Task> {
    let targets = route.target.iter().chain(auth_targets(route));
    let tasks = targets.flat_map(move |target| context.view.tasks_of_service(&target.service_id));
    tasks.filter(|task| task.is_running_as_desired()).map(|task| -> &Task { task })
}

/// Names the logs of each service that a request on the route passes.
pub(super) fn point_at_logs(context: Context<'_>, service: &Service, route: &Route, proxy_node: &Node) -> String {
    let logins = auth_targets(route).filter_map(|target| context.view.services().get(target.service_id.as_str()));
    let mut logs = logins.map(|it| it.name()).chain([service.name()]).map(|it| format!("`skep service logs {it}`"));
    format!("see {}, and `skep route logs` on {}", logs.join(", "), proxy_node.hostname())
}
