//! The `Routes` service: lists routes with their problems, and passes on requests about their certificates.

pub(crate) mod checks;
pub(crate) mod proxy_options;
#[cfg(test)]
mod tests;
pub(crate) mod traefik;
#[cfg(test)]
mod traefik_tests;

use std::collections::BTreeMap;

use itertools::Itertools;
use skep_cluster_api::routes_server::Routes;
use skep_cluster_api::{
    AcceptRouteRequest, AcceptRouteResponse, GetRouteCaRequest, GetRouteCaResponse, ListRefusedPortsRequest,
    ListRefusedPortsResponse, ListRoutesRequest, ListRoutesResponse, RetryCertificateRequest, RetryCertificateResponse,
    RouteStatus,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Node, proxy_node_filter};
use skep_cluster_store::{ServiceGroup, View};
use skep_routes::config::ServiceRoutes;
use skep_routes::{Middleware, Resolved, Route, Severity, Tls, TraefikConfig};
use tonic::{Request, Response, Status};

use crate::control::ControlService;
use crate::releases::probe;
use crate::routes::errors::{configuration_errors, count_backends};
use crate::routes::protection::{describe_bypass, describe_hold, describe_unbinding};
use crate::routes::{certificates, parse_declaration};

/// How many nodes or services a warning names.
const NAMES_MAX: usize = 10;

#[tonic::async_trait]
impl Routes for ControlService {
    async fn list_routes(&self, _: Request<ListRoutesRequest>) -> Result<Response<ListRoutesResponse>, Status> {
        let view = self.read_linearizable_view().await?;
        let resolved_routes = self.route_resolver().resolve(&view);
        let now_ns = self.env.clock.now_ns();
        // Run on a blocking thread, because the listing parses certificates and keys.
        let route_listing = self.env.run_blocking(move || list_routes(&view, &resolved_routes, now_ns)).await;
        route_listing.map(Response::new).map_err(|error| Status::internal(format!("cannot list the routes: {error}")))
    }

    async fn list_refused_ports(
        &self,
        request: Request<ListRefusedPortsRequest>,
    ) -> Result<Response<ListRefusedPortsResponse>, Status> {
        let (view, ids) = (self.read_linearizable_view().await?, request.into_inner().service_ids);
        let ports = probe::refused_ports(&self.logs, self.env.clock.as_ref(), &view, &ids).await;
        Ok(Response::new(ListRefusedPortsResponse { ports }))
    }

    async fn accept_route(
        &self,
        request: Request<AcceptRouteRequest>,
    ) -> Result<Response<AcceptRouteResponse>, Status> {
        let name = &request.get_ref().name;
        let forget = |view: &View| {
            let (table, mut memories) = (self.route_resolver().resolve(view), view.route_memories());
            let has_route = |service: &&ServiceRoutes| service.routes.iter().any(|it| it.matcher.to_string() == *name);
            let services = table.services.iter().filter(has_route).collect_vec();
            if services.is_empty() {
                return Err(Error::not_found(format!("no such route: {name}: see `skep route ls --no-trunc`")));
            }
            for service in services {
                let memory = memories.entry(service.service_id.clone()).or_default();
                let count = memory.holds.len();
                memory.holds.retain(|hold| hold.region.to_string() != *name || hold.route.error.is_some());
                if memory.holds.len() == count {
                    memory.bindings.clear();
                    memory.holds.retain(|hold| hold.route.error.is_none());
                }
            }
            let actions = view.put_route_memories(&memories);
            let warnings = describe_unbinding(&mut self.route_resolver(), view, &actions);
            Ok((actions, warnings))
        };
        let response = Response::new(AcceptRouteResponse { warnings: self.decide_and_commit(forget).await? });
        Ok(skep_cluster_model::previous_release::write_warnings(response, |it| &it.warnings))
    }

    async fn get_route_ca(&self, _: Request<GetRouteCaRequest>) -> Result<Response<GetRouteCaResponse>, Status> {
        self.read_linearizable_view().await?;
        let cert_pem = certificates::root_ca(self.store.as_ref(), self.env.clock.as_ref()).await?;
        Ok(Response::new(GetRouteCaResponse { cert_pem }))
    }

    async fn retry_certificate(
        &self,
        request: Request<RetryCertificateRequest>,
    ) -> Result<Response<RetryCertificateResponse>, Status> {
        let name =
            skep_routes::route_name(&request.get_ref().host).map_err(|error| Error::bad_argument(error.to_string()))?;
        let host = name.split('/').next().unwrap_or_default();
        let view = self.read_linearizable_view().await?;
        let resolved_routes = self.route_resolver().resolve(&view);
        if !matches!(resolved_routes.certificates.get(host), Some(Tls::Acme | Tls::Internal)) {
            return Err(Error::not_found(format!(
                "no route with tls=acme or tls=internal has the host {host}: see `skep route ls`"
            ))
            .into());
        }
        certificates::retry(self.store.as_ref(), host).await?;
        Ok(Response::new(RetryCertificateResponse {}))
    }
}

fn list_routes(view: &View, resolved_routes: &Resolved, now_ns: i64) -> ListRoutesResponse {
    let served_routes = resolved_routes
        .services
        .iter()
        .flat_map(|service| service.routes.iter().map(move |route| route_status(view, service, route, now_ns)));
    let rejected_routes = resolved_routes.problems.iter().map(|problem| {
        let service = view.services().get(problem.service_id.as_str());
        let is_this_route = |route: &String| {
            *route == problem.name || skep_routes::route_name(route).is_ok_and(|name| name == problem.name)
        };
        RouteStatus {
            name: problem.name.clone(),
            service_id: problem.service_id.clone(),
            service_name: service_name(view, &problem.service_id).to_owned(),
            tls: Tls::Off.to_string(),
            error: problem.message.clone(),
            from_labels: !service.is_some_and(|service| service.spec.routes.iter().any(is_this_route)),
            ..RouteStatus::default()
        }
    });
    let mut routes: Vec<_> = served_routes.chain(rejected_routes).collect();
    routes.sort_by(|a, b| a.name.split('/').cmp(b.name.split('/')));
    let mut warnings = match view.enabled_proxy() {
        Some(proxy) => node_warnings(view, proxy_node_filter(proxy)),
        None => {
            vec!["the proxy is off, so no route is served: turn it on with `skep swarm update --proxy on`".to_owned()]
        }
    };
    let memories = view.route_memories();
    let holds = memories.values().flat_map(|memory| &memory.holds).filter(|hold| hold.route.error.is_none());
    warnings.extend(holds.map(|hold| describe_hold(view, hold)).unique());
    let overridden =
        resolved_routes.bypasses().into_iter().filter(|(route, open)| route.matcher.host == open.matcher.host);
    warnings.extend(overridden.map(describe_bypass).unique());
    warnings.extend(unread_labels_warning(view));
    warnings.extend(crate::routes::certificates::fallback_warning(view, now_ns));
    warnings.extend(certificates::warnings(view, &resolved_routes.certificates, now_ns));
    warnings.extend(difference_warnings(view, resolved_routes));
    ListRoutesResponse { routes, warnings }
}

/// The name of the service with this ID. For a router from Traefik's files, the ID is the provider's name.
fn service_name<'a>(view: &'a View, id: &'a str) -> &'a str {
    view.services().get(id).map_or(id, |service| service.name())
}

/// Warnings about where skep behaves differently from Traefik, except for differences that already appear as a route's error.
fn difference_warnings(view: &View, resolved_routes: &Resolved) -> Vec<String> {
    let mut differences = resolved_routes.differences.iter().filter_map(|difference| {
        let origin = match (difference.severity, difference.service_id.as_str()) {
            (Severity::Warning | Severity::Refused, "") => "Traefik's configuration".to_owned(),
            (Severity::Warning, id) => format!("service {}", service_name(view, id)),
            _ => return None,
        };
        Some(format!("{origin}: {}: {}", difference.subject, difference.message))
    });
    let mut warnings = differences.by_ref().take(NAMES_MAX).collect_vec();
    if let count @ 1.. = differences.count() {
        warnings.push(format!("and {count} more: see `skep route check`"));
    }
    warnings
}

fn route_status(view: &View, service: &ServiceRoutes, route: &Route, now_ns: i64) -> RouteStatus {
    let (host, tls) = (route.matcher.host.to_string(), &route.tls);
    let certificate = certificates::status(view, &host, tls, now_ns);
    let backend_count = route.target.as_ref().map_or(Ok(0), |target| count_backends(view, target));
    let helper_errors = route.middlewares.iter().filter_map(|middleware| match middleware {
        Middleware::ErrorPages(pages) => Some(match &pages.target {
            Some(target) => format!("error-page: {}", count_backends(view, target).err()?),
            None => "error-page: its service is missing or ambiguous: deploy it, or use its full name".to_owned(),
        }),
        Middleware::ForwardAuth(auth) => {
            Some(format!("forward-auth: {}", count_backends(view, auth.target.as_ref()?).err()?))
        }
        _ => None,
    });
    let errors = configuration_errors(view, route)
        .chain([certificate.error])
        .chain(backend_count.clone().err().filter(|_| route.error.is_none()))
        .chain(helper_errors);
    RouteStatus {
        name: route.matcher.to_string(),
        host,
        service_id: service.service_id.clone(),
        service_name: service.service_name.clone(),
        port: route.target.as_ref().map_or(0, |target| target.port.into()),
        tasks: backend_count.unwrap_or(0),
        tls: tls.to_string(),
        expires_at_ns: certificate.expires_at_ns,
        error: errors.filter(|error| !error.is_empty()).join("; "),
        from_labels: route.matcher.priority.is_some(),
        protection: match route.protection() {
            checks if !checks.is_empty() || route.error.is_some() => checks.to_string(),
            _ => "none".to_owned(),
        },
    }
}

/// Returns warnings that explain why nodes have no working HTTP proxy.
fn node_warnings(view: &View, is_selected: impl Fn(&Node) -> bool) -> Vec<String> {
    let live_nodes = || view.nodes().values().filter(|node| node.has_registered() && !node.is_down());
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in live_nodes() {
        let reason = match &node.network_report {
            Some(report) if is_selected(node) && !report.proxy_error.is_empty() => &report.proxy_error,
            _ => continue,
        };
        by_reason.entry(reason).or_default().push(node.hostname());
    }
    let mut warnings: Vec<_> =
        by_reason.into_iter().map(|(reason, names)| format!("{}: {reason}", list_names("node", names))).collect();
    if !live_nodes().any(|node| is_selected(node)) {
        warnings.push(
            "no node that is up meets the proxy's constraints: change `skep swarm update --proxy-constraint`"
                .to_owned(),
        );
    }
    // Include down nodes, because a proxy keeps running without its agent or a connection to the managers.
    let down_nodes = view.nodes().values().filter(|node| node.has_registered() && node.is_down() && !node.has_left());
    let down_nodes = down_nodes.filter(|node| is_selected(node)).map(|node| node.hostname()).collect_vec();
    if !down_nodes.is_empty() {
        warnings.push(format!(
            "{}: down, but a proxy there may still serve with old routes, passwords and allow lists: \
             reconnect its agent, or stop the machine and run `skep node rm`",
            list_names("node", down_nodes)
        ));
    }
    warnings
}

fn unread_labels_warning(view: &View) -> Option<String> {
    if view.reads_traefik_labels() {
        return None;
    }
    let labelled_services = view.services_in_group(&ServiceGroup::WithTraefikLabels);
    let ignored_services = labelled_services.filter(|labelled_service| {
        !labelled_service.pending_delete
            && labelled_service.spec.routes.is_empty()
            && !parse_declaration(&labelled_service.id, &labelled_service.spec, Some(&TraefikConfig::default()))
                .is_empty()
    });
    let names: Vec<_> = ignored_services.map(|service| service.name()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "{}: Traefik's labels are not read: see `skep route check`, and use `skep swarm update --proxy-labels traefik`",
            list_names("service", names)
        )
    })
}

fn list_names(kind: &str, mut names: Vec<&str>) -> String {
    names.sort_unstable();
    let joined_names = names.iter().take(NAMES_MAX).join(", ");
    match names.len() {
        0..=1 => format!("{kind} {joined_names}"),
        2..=NAMES_MAX => format!("{kind}s {joined_names}"),
        count => format!("{kind}s {joined_names} and {} more", count - NAMES_MAX),
    }
}
