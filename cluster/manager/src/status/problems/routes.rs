//! Problems of HTTP routes and their proxies. A route whose tasks are starting or have failed is its service's problem.

use std::collections::BTreeMap;

use itertools::Itertools;
use skep_cluster_api::Problem;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{LOOPBACK_ONLY, MONITOR_DEFAULT_NS, ProxySpec, Service, Task, proxy_node_filter};
use skep_routes::{FILE_PROVIDER, Middleware, Route, Target};

use super::remedy::Remedy;
use super::requests::{FailedRequests, RecentRequests};
use super::summary::State;
use super::{Context, Evaluation, Object, list_names};
use crate::releases::probe::ProbeOutcome;
use crate::routes::errors::{configuration_errors, count_backends};

/// The result of checking a route's target, ordered from best to worst. A route gets the worst result among its targets.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    Works,
    NoTasks,
    NotProbedYet,
    CannotProbe(String),
    /// The HTTP route does not work. The fields are a description of the cause and the suggested fix.
    Fails(String, String),
}

pub(super) fn check(context: Context<'_>, evaluation: &mut Evaluation) {
    let (view, resolved_routes) = (context.view, &context.reports.routes);
    let Some(proxy) = view.enabled_proxy() else {
        if !resolved_routes.services.is_empty() {
            let names = list_names(resolved_routes.services.iter().map(|service| service.service_name.as_str()));
            let cause = format!("the proxy is off, so the routes of {names} are not served");
            evaluation.add(Kind::Proxy, Object::swarm(), cause, "run `skep swarm update --proxy on`");
        }
        return;
    };
    check_proxies(context, proxy, evaluation);
    for problem in &resolved_routes.problems {
        let Some(service) = view.services().get(problem.service_id.as_str()) else {
            add_file_problem(&problem.service_id, &problem.name, &problem.message, evaluation);
            continue;
        };
        // While a stack release moves a route from one service to another, both services declare it.
        if view
            .latest_release(super::evaluation::stack_of(service))
            .is_some_and(skep_cluster_store::releases::is_active)
        {
            evaluation.mark_unknown(Kind::Route, &route_id(service, &problem.name));
        } else {
            add_problem(service, &problem.name, &problem.message, correction(service), evaluation);
        }
    }
    check_served_routes(context, evaluation);
}

fn route_id(service: &Service, name: &str) -> String {
    format!("{}/{name}", service.id)
}

fn add_problem<'a>(
    service: &Service,
    name: &str,
    cause: &str,
    remedy: impl Into<Remedy>,
    evaluation: &'a mut Evaluation,
) -> &'a mut Problem {
    let id = route_id(service, name);
    evaluation.add(Kind::Route, Object::new("route", &id, name).of_service(Some(service)), cause, remedy)
}

/// Adds the problem if it belongs to a router from Traefik's imported files, rather than to a service that was just removed.
fn add_file_problem(service_id: &str, name: &str, cause: &str, evaluation: &mut Evaluation) {
    if service_id == FILE_PROVIDER {
        let remedy = "correct or remove the router in Traefik's dynamic files, and run `skep route import`";
        evaluation.add(Kind::Route, Object::new("route", &format!("{FILE_PROVIDER}/{name}"), name), cause, remedy);
    }
}

fn correction(service: &Service) -> String {
    format!("see `skep route ls`, and correct the route of service {}", service.name())
}

fn check_proxies(context: Context<'_>, proxy: &ProxySpec, evaluation: &mut Evaluation) {
    let is_selected = proxy_node_filter(proxy);
    let mut has_proxy_node = false;
    for node in context.members().filter(|node| is_selected(node)) {
        if node.is_down() {
            evaluation.mark_unknown(Kind::Proxy, &node.id);
            continue;
        }
        has_proxy_node = true;
        let error = node.network_report.as_ref().map_or("", |report| &report.proxy_error);
        if !error.is_empty() {
            let remedy = "remove the cause, or leave the node out with `skep swarm update --proxy-constraint`";
            evaluation.add(Kind::Proxy, Object::node(node), error, remedy);
        }
        context.add_findings(node, Kind::Proxy, evaluation);
    }
    if !has_proxy_node {
        let cause = "no node that is up meets the proxy's constraints";
        let remedy = "see `skep node ls`, or change `skep swarm update --proxy-constraint`";
        let origin = context.members().filter(|node| is_selected(node)).exactly_one().map(|node| node.id.to_string());
        evaluation.add(Kind::Proxy, Object::swarm(), cause, remedy).caused_by_node = origin.unwrap_or_default();
    }
}

fn check_served_routes(context: Context<'_>, evaluation: &mut Evaluation) {
    let lacks_reports = context.awaits_reports() || context.reporting_nodes().any(|(_, it)| it.routes_incomplete);
    let recent_requests = RecentRequests::collect(context);
    let (mut pending_services, mut probe_errors) = (Vec::new(), BTreeMap::new());
    for service_routes in &context.reports.routes.services {
        for route in &service_routes.routes {
            let name = route.matcher.to_string();
            // A valid router in Traefik's dynamic configuration files counts as a route of the service that it targets.
            let route_target =
                route.target.as_ref().filter(|_| service_routes.service_id == FILE_PROVIDER && route.error.is_none());
            let id = route_target.map_or(&service_routes.service_id, |route_target| &route_target.service_id);
            let Some(service) = context.view.services().get(id.as_str()) else {
                route.error.iter().for_each(|error| add_file_problem(id, &name, error, evaluation));
                continue;
            };
            let finding = judge_route(context, service, route, evaluation);
            let has_no_replicas = finding == Finding::NoTasks && is_stopped(evaluation, &service.id);
            match (finding, recent_requests.failures_of(&name, service)) {
                (Finding::Fails(cause, remedy), _) => _ = add_problem(service, &name, &cause, remedy, evaluation),
                (_, Some(_)) if has_no_replicas => add_stopped_problem(service, &name, evaluation),
                (_, None) if has_no_replicas && !lacks_reports => continue,
                // That is its service's problem.
                (Finding::NoTasks, _) => {}
                (_, Some(requests)) => add_failed_requests(context, service, route, &requests, evaluation),
                (Finding::Works, None) if !lacks_reports => continue,
                (Finding::Works, None) => {}
                (Finding::NotProbedYet, None) => pending_services.push(service.name()),
                (Finding::CannotProbe(reason), None) => probe_errors.extend([(service.name(), reason)]),
            }
            evaluation.mark_unknown(Kind::Route, &route_id(service, &name));
        }
    }
    if !pending_services.is_empty() {
        evaluation
            .add_pending(&format!("the routes of {} have not accepted a connection yet", list_names(pending_services)));
    }
    if let Some(reason) = probe_errors.values().next() {
        evaluation
            .add_pending(&format!("cannot probe the routes of {}: {reason}", list_names(probe_errors.keys().copied())));
    }
}

fn add_failed_requests(
    context: Context<'_>,
    service: &Service,
    route: &Route,
    FailedRequests { cause, nodes: proxies }: &FailedRequests<'_>,
    evaluation: &mut Evaluation,
) {
    let route_name = route.matcher.to_string();
    let targets = route.target.iter().chain(auth_targets(route));
    let tasks = targets.flat_map(|target| context.view.tasks_of_service(&target.service_id)).map(|task| &**task);
    let tasks: Vec<&Task> = tasks.filter(|task| task.is_running_as_desired()).collect();

    // A node's broken tunnels explain them if each of the proxies reaches some task through those.
    let passes_tunnel_of =
        |id: &str| proxies.iter().all(|proxy| tasks.iter().any(|task| (proxy.id == *id) != (task.node_id == *id)));
    let mut node_ids = context.members().map(|node| node.id.as_str());
    if let Some(id) = node_ids.find(|id| evaluation.has(Kind::Tunnel, id) && passes_tunnel_of(id)) {
        let name = context.view.node_name(id);
        let (cause, remedy) =
            (format!("{cause}; they pass the tunnels of {name}"), format!("repair the tunnels of {name}"));
        return id.clone_into(&mut add_problem(service, &route_name, &cause, remedy, evaluation).caused_by_node);
    }
    let remedy =
        context.service_remedy(service, &format!("remove the cause that `skep service logs {}` shows", service.name()));
    add_problem(service, &route_name, cause, remedy, evaluation).task_id =
        tasks.first().map(|task| task.id.to_string()).unwrap_or_default();
}

fn judge_route(context: Context<'_>, service: &Service, route: &Route, evaluation: &Evaluation) -> Finding {
    if let Some(error) = configuration_errors(context.view, route).next() {
        return Finding::Fails(error, correction(service));
    }
    let auth_targets = auth_targets(route);
    // A stopped service has no problem of its own, but routes that use it for forward authentication reject every request.
    let stopped_auth_service = auth_targets.clone().find(|target| is_stopped(evaluation, &target.service_id));
    if let Some(stopped_auth_service) =
        stopped_auth_service.and_then(|target| context.view.services().get(target.service_id.as_str()))
        && route.target.as_ref().is_none_or(|target| !is_stopped(evaluation, &target.service_id))
    {
        let name = stopped_auth_service.name();
        return Finding::Fails(
            format!("its forward-auth service {name} has no running task"),
            format!("start that service; see `skep service ps {name}`"),
        );
    }
    let targets = route.target.iter().chain(auth_targets);
    targets.map(|target| judge_target(context, target, evaluation)).max().unwrap_or(Finding::Works)
}

/// The problem of a route that has clients although its service is meant to have no task.
fn add_stopped_problem(service: &Service, route: &str, evaluation: &mut Evaluation) {
    let name = service.name();
    let (state, command) = match evaluation.services.get(&service.id).map(|summary| summary.state) {
        Some(State::Completed) => ("has exited and is not restarted", format!("update --force {name}")),
        _ => ("has no replicas", format!("scale {name}=1")),
    };
    let cause = format!("clients get 503, because {name} {state}");
    add_problem(service, route, &cause, format!("run `skep service {command}`"), evaluation);
}

fn is_stopped(evaluation: &Evaluation, service_id: &str) -> bool {
    evaluation.services.get(service_id).is_some_and(|it| matches!(it.state, State::Stopped | State::Completed))
}

fn auth_targets(route: &Route) -> impl Iterator<Item = &Target> + Clone {
    route.middlewares.iter().filter_map(|middleware| match middleware {
        Middleware::ForwardAuth(auth) => auth.target.as_ref(),
        _ => None,
    })
}

fn judge_target(check_context: Context<'_>, target: &Target, evaluation: &Evaluation) -> Finding {
    let (view, id, port) = (check_context.view, target.service_id.as_str(), u32::from(target.port));
    let Some(service) = view.services().get(id) else { return Finding::NoTasks };
    let state = evaluation.services.get(id).map(|summary| summary.state);
    match count_backends(view, target) {
        _ if state == Some(State::Down) => return Finding::NoTasks,
        Ok(_) => {}
        Err(_) if !matches!(state, Some(State::Running | State::Degraded)) => return Finding::NoTasks,
        // The service's update is about to start.
        Err(_) if check_context.age_ns(service.meta.updated_at_ns) < MONITOR_DEFAULT_NS => {
            return Finding::NotProbedYet;
        }
        Err(cause) => return Finding::Fails(cause, correction(service)),
    }
    let probe = check_context.reports.probes.get(id).filter(|probe| probe.is_current(view, service));
    let remedy = match probe.and_then(|probe| probe.results.get(&port)) {
        None => return Finding::NotProbedYet,
        Some(ProbeOutcome::Accepted) => return Finding::Works,
        Some(ProbeOutcome::Unknown(reason)) => return Finding::CannotProbe(reason.clone()),
        Some(ProbeOutcome::LoopbackOnly) => format!("the server {LOOPBACK_ONLY}, so make it listen on 0.0.0.0"),
        Some(ProbeOutcome::Refused) => {
            "give the route the port on which the server listens; a server that starts slowly needs a health check"
                .to_owned()
        }
    };
    Finding::Fails(format!("connection refused on port {port} by every task of {}", service.name()), remedy)
}
