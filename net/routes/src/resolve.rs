//! Combines the route configuration of all services into the swarm's HTTP route table, with the container ports and TLS certificates that
//! the routes need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::certificates::Sources;
use crate::config::ServiceRoutes;
use crate::conflicts::Claims;
use crate::declaration::{CertificateNeed, DeclaredRoute};
use crate::link::Linker;
use crate::names::Scopes;
use crate::{
    Bindings, Declaration, Difference, HostMatch, Matcher, Memory, Route, Schemes, Severity, Target, Tls,
    TraefikConfig, values,
};

/// The state that routes depend on, besides the services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Context {
    /// The Traefik configuration that was used to parse the services' route labels.
    pub traefik: Option<Arc<TraefikConfig>>,
    /// The domains that DNS-01 validates, each with all names below it; `""` for all.
    pub dns_domains: Vec<String>,
    /// The hosts and wildcards that have an ACME certificate. They keep it, even if no router names a resolver.
    pub acme_hosts: BTreeSet<String>,
    /// The user has set a fallback certificate. Routers without a resolver use it, as they used Traefik's default one.
    pub has_fallback_certificate: bool,
}

/// The result of [`resolve`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolved {
    /// The services that have routes, oldest first.
    pub services: Vec<ServiceRoutes>,
    /// The container ports that proxies dial, by service ID.
    pub ports: BTreeMap<String, BTreeSet<PortUse>>,
    /// Routes that exclude each other. The older service wins.
    pub conflicts: Vec<Conflict>,
    /// The routes that could not be added to `services`, each with the reason.
    pub problems: Vec<Problem>,
    /// The source of each certificate, by [`Certificate::host`](crate::config::Certificate::host). Never [`Tls::Off`].
    pub certificates: BTreeMap<String, Tls>,
    /// The differences from Traefik's behaviour, sorted. They include every problem of every router.
    pub differences: Vec<Difference>,
    /// The services in `ports` that are the target of at least one route without an error.
    pub served_targets: BTreeSet<String>,
}

/// A route's use of a container port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortUse {
    /// The container port.
    pub port: u16,
    /// The route's `HOST[/PATH]`, or `forward-auth:PORT`.
    pub route: String,
    /// Whether this route lets every client reach the port, without restrictions.
    pub public: bool,
}

/// Two routes for the same requests, or two certificate sources for one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The IDs of the service that wins the conflict and the service that loses it. They may be the same.
    pub service_ids: [String; 2],
    /// A message that names both services and the remedy.
    pub message: String,
}

/// A route that no proxy receives: it has an invalid rule, is not for HTTP, or has lost a conflict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The ID of the service that declares the route.
    pub service_id: String,
    /// `HOST[/PATH]` if that is known, else the router's name.
    pub name: String,
    /// The reason and the remedy.
    pub message: String,
}

/// Links the declarations of all services, oldest first, into the route table. It compiles no regular expression. Routers of Traefik's
/// files belong to the pseudo-service [`FILE_PROVIDER`](crate::FILE_PROVIDER), which counts as older than every real service.
///
/// `memories` has what is kept from earlier tables for each service ID. The second result is what each service's short names mean.
pub fn resolve(
    service_declarations: &[&Declaration],
    context: &Context,
    memories: &BTreeMap<String, Memory>,
) -> (Resolved, BTreeMap<String, Bindings>) {
    let config = context.traefik.clone().unwrap_or_default();
    let linker = Linker::new(service_declarations, &config.file);
    let mut bindings = BTreeMap::new();
    let service_declarations = [&[&config.file], service_declarations].concat();
    let mut route_claims = Claims::default();
    let mut route_table = Resolved::default();
    let accepted_routes = Vec::from_iter(service_declarations.iter().map(|service| {
        let mut scopes = Scopes { bound: memories.get(&service.id).map(|it| &it.bindings), used: Bindings::new() };
        let linked_routes = route_table.link_routes(&linker, service, &mut scopes);
        bindings.extend((!scopes.used.is_empty()).then(|| (service.id.clone(), scopes.used)));
        route_table.claim_routes(service, linked_routes, &mut route_claims)
    }));
    let certificate_sources = Sources::new(&service_declarations, &route_claims, context);
    // Assign certificates to all routes first, because the handling of a route without a certificate depends on all other routes.
    let certified_routes = Vec::from_iter(
        service_declarations
            .iter()
            .zip(accepted_routes)
            .map(|(declaration, routes)| route_table.certify(declaration, routes, &certificate_sources)),
    );
    for (service, mut routes) in service_declarations.iter().zip(certified_routes) {
        route_table.add_findings(service);
        for (declared_route, route) in routes
            .iter_mut()
            .filter(|(declaration, route)| declaration.certificate != CertificateNeed::None && route.error.is_none())
        {
            route_table.review_certificate(service, declared_route, route, &route_claims);
        }
        if !routes.is_empty() {
            route_table.services.push(ServiceRoutes {
                service_id: service.id.clone(),
                service_name: service.name.clone(),
                routes: routes.into_iter().map(|(_, route)| route).collect(),
            });
        }
    }
    route_table.differences.sort();
    route_table.differences.dedup();
    route_table.apply_holds(memories, &service_declarations);
    (route_table, bindings)
}

type Linked<'a> = Vec<(&'a DeclaredRoute, Route)>;

impl Resolved {
    fn add_difference(&mut self, service: &Declaration, difference: Difference) {
        let service_id = if service.is_file() { String::new() } else { service.id.clone() };
        self.differences.push(Difference { service_id, ..difference });
    }

    /// Records a difference from Traefik for the route's router. Does nothing for skep's own routes, which have no router.
    fn report(&mut self, service: &Declaration, declared_route: &DeclaredRoute, severity: Severity, message: &str) {
        if let Some(name) = &declared_route.router {
            let severity = if declared_route.is_traefik_itself { severity.min(Severity::Warning) } else { severity };
            self.add_difference(service, Difference::new(severity, format!("router {name}"), message));
        }
    }

    /// Records the errors and the differences from Traefik that were found when the service was parsed.
    fn add_findings(&mut self, service: &Declaration) {
        let middlewares = service
            .middlewares
            .iter()
            .map(|(name, parsed_definition)| ("middleware", name, parsed_definition.as_ref().err()));
        let backends = service
            .backends
            .iter()
            .map(|(name, parsed_definition)| ("Traefik service", name, parsed_definition.as_ref().err()));
        let invalid_definitions = middlewares.chain(backends).filter_map(|(kind, name, error)| {
            let message = format!("no router can use it: {}", error?);
            Some(Difference::new(Severity::Warning, format!("{kind} {}", name.escape_debug()), message))
        });
        for traefik_difference in invalid_definitions.chain(service.differences.iter().cloned()) {
            self.add_difference(service, traefik_difference);
        }
    }

    /// Registers a service's HTTP routes, recording their target ports, their conflicts with other routes, and their errors. Returns the
    /// routes to send to the proxies.
    fn claim_routes<'a>(
        &mut self,
        service: &'a Declaration,
        linked_routes: Vec<Route>,
        claimed_routes: &mut Claims<'a>,
    ) -> Linked<'a> {
        let new_problem = |name, message| Problem { service_id: service.id.clone(), name, message };
        let new_conflict = |owning_service: &Declaration, message| Conflict {
            service_ids: [owning_service.id.clone(), service.id.clone()],
            message,
        };
        self.problems.extend(service.problems.iter().cloned().map(|(name, message)| new_problem(name, message)));
        let mut routes = Vec::new();
        let target_port = |route: &Route| route.target.as_ref().map(|target| target.port);
        let is_limited = |route: &Route| is_restricted(route) || !route.matcher.conditions.is_empty();
        let restricted_ports: BTreeSet<_> = linked_routes.iter().filter(|it| is_limited(it)).map(target_port).collect();
        // When two routes conflict, the first is kept. Order them so that an unrestricted route never wins over a restricted one.
        let mut claim_order = Vec::from_iter(0..linked_routes.len());
        claim_order.sort_by_cached_key(|&index| !is_restricted(&linked_routes[index]));
        let claim_route =
            |index: usize| (index, claimed_routes.claim_requests(service, &service.routes[index].route.matcher));
        let claim_results: BTreeMap<_, _> = claim_order.into_iter().map(claim_route).collect();
        for ((declared_route, mut route), claim_result) in
            service.routes.iter().zip(linked_routes).zip(claim_results.into_values())
        {
            // A plain-HTTP Traefik router does not make its backend port public if another route restricts access to that port. The proxy
            // redirects a request to HTTPS if the matching HTTPS route is restricted.
            let port_is_restricted =
                restricted_ports.contains(&target_port(&route)) || restricted_ports.contains(&None);
            let may_redirect = port_is_restricted && is_router(&route) && route.matcher.schemes == Schemes::Http;
            for (target, usage) in port_uses(&route, claim_result.is_ok() && !may_redirect && !is_limited(&route)) {
                self.ports.entry(target.service_id.clone()).or_default().insert(usage);
                self.served_targets
                    .extend((claim_result.is_ok() && route.error.is_none()).then(|| target.service_id.clone()));
            }
            if let Err((owning_service, message)) = claim_result {
                self.report(service, declared_route, Severity::Refused, &message);
                self.conflicts.push(new_conflict(owning_service, message.clone()));
                self.problems.push(new_problem(route.matcher.to_string(), message));
                continue;
            }
            // A route that loses a conflict over its certificate source is still sent to the proxies, so that a less specific route does
            // not serve its path.
            if let Err((owning_service, message)) = claimed_routes.claim_source(service, &declared_route.route) {
                self.report(service, declared_route, Severity::Refused, &message);
                self.conflicts.push(new_conflict(owning_service, message.clone()));
                route.error = Some(message);
            }
            if declared_route.blocks_host && matches!(route.matcher.host, HostMatch::Exact(_) | HostMatch::Wildcard(_))
            {
                self.report(
                    service,
                    declared_route,
                    Severity::Refused,
                    "its TLS options block every route of its hosts",
                );
                route.matcher = Matcher { host: route.matcher.host, priority: Some(i64::MAX), ..Matcher::default() };
            }
            routes.push((declared_route, route));
        }
        routes
    }

    /// Resolves the middleware and backend references in a service's routes. Then applies the checks for Traefik routers that need the
    /// resolved middlewares, such as those for access restrictions.
    fn link_routes(&mut self, linker: &Linker<'_>, service: &Declaration, scopes: &mut Scopes<'_>) -> Vec<Route> {
        let (mut routes, errors): (Vec<_>, Vec<_>) =
            service.routes.iter().map(|it| linker.link(service, it, scopes)).unzip();
        let restricted_matchers =
            routes.iter().filter(|it| is_router(it) && is_restricted(it) && it.matcher.conditions.is_empty());
        let restricted_matchers = Vec::from_iter(restricted_matchers.map(|it| it.matcher.clone()));
        for ((route, declared_route), mut errors) in routes.iter_mut().zip(&service.routes).zip(errors) {
            if !is_router(route) {
                continue;
            }
            if let Some(frontends) = &service.v1_restriction
                && !is_restricted(route)
                && frontends.are_exposed_by(&route.matcher, &restricted_matchers)
            {
                route.error = Some(frontends.error.to_string());
                errors.push(frontends.error.clone());
            }
            for error in errors {
                self.report(service, declared_route, Severity::Refused, &error.0);
            }
            // Serve a route that asks for credentials over HTTPS only, because Traefik's own configuration may have redirected the whole
            // HTTP entrypoint.
            if route.matcher.schemes == Schemes::Both
                && route.protection().needs_credentials()
                && !route.redirects_to_https()
            {
                route.matcher.schemes = Schemes::Https;
                self.report(
                    service,
                    declared_route,
                    Severity::Note,
                    "HTTP is redirected before credentials are asked for",
                );
            }
        }
        routes
    }

    fn certify<'a>(
        &mut self,
        service: &Declaration,
        mut routes: Linked<'a>,
        certificate_sources: &Sources<'_>,
    ) -> Linked<'a> {
        for (declared_route, route) in &mut routes {
            if declared_route.certificate != CertificateNeed::None || route.tls != Tls::Off {
                route.tls = certificate_sources.add_route(declared_route, &mut self.certificates);
            }
        }
        for domain in service.domains.iter().filter(|domain| matches!(domain, HostMatch::Wildcard(_))) {
            if certificate_sources.add(domain, &mut self.certificates) == Tls::Off {
                let message =
                    "a wildcard needs `skep swarm update --acme-dns`; until then, each host is ordered by itself";
                self.add_difference(
                    service,
                    Difference::new(Severity::Warning, format!("certificate {domain}"), message),
                );
            }
        }
        routes
    }

    /// Warns if a Traefik router gets a certificate that the user may not expect, such as one from the internal CA. If the router uses
    /// HTTPS only by default and has no certificate, it may be served over plain HTTP as well.
    fn review_certificate(
        &mut self,
        service: &Declaration,
        declared: &DeclaredRoute,
        route: &mut Route,
        claimed_routes: &Claims<'_>,
    ) {
        let host = &route.matcher.host;
        let may_have_wildcard = || {
            let mut names = self.certificates.keys().take_while(|name| name.starts_with('*'));
            names.any(|name| name == "*" || matches!(host, HostMatch::Regex(_)))
        };
        let (severity, message) = match (&route.tls, values::default_tls(host)) {
            (Tls::Internal, Tls::Acme) if claimed_routes.named_source(host).is_none() => (
                Severity::Warning,
                "it has no resolver, so its certificate is from the internal CA: set tls.certresolver for a public one, or \
                 --proxy-fallback-cert for your own",
            ),
            (Tls::Off, Tls::Acme) => (Severity::Note, "it has no resolver, so it uses the fallback certificate"),
            (Tls::Off, _) if !may_have_wildcard() => {
                if declared.assumes_https
                    && !route.protection().needs_credentials()
                    && !claimed_routes.has_http_twin(&route.matcher)
                {
                    route.matcher.schemes = Schemes::Both;
                    return;
                }
                (
                    Severity::Warning,
                    "its hosts get the fallback certificate, unless another route names them: list them in tls.domains",
                )
            }
            _ if declared.assumes_https => (
                Severity::Note,
                "it names no entrypoint, so HTTP is redirected to HTTPS: set entrypoints=web to serve HTTP",
            ),
            _ => return,
        };
        self.report(service, declared, severity, message);
    }
}

fn is_router(route: &Route) -> bool {
    route.matcher.priority.is_some()
}

fn is_restricted(route: &Route) -> bool {
    route.error.is_some() || !route.matcher.clients.is_empty() || !route.protection().is_empty()
}

pub(crate) fn port_uses(route: &Route, is_public: bool) -> impl Iterator<Item = (&Target, PortUse)> {
    let target_use = route.target.as_ref().map(|route_target| {
        (route_target, PortUse { port: route_target.port, route: route.matcher.to_string(), public: is_public })
    });
    route
        .helper_targets()
        .map(|(port_purpose, route_target)| {
            (
                route_target,
                PortUse {
                    port: route_target.port,
                    route: format!("{port_purpose}:{}", route_target.port),
                    public: false,
                },
            )
        })
        .chain(target_use)
}
