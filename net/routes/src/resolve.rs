//! From the declarations of all services to the routes, ports and certificates of the swarm.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::ServiceRoutes;
use crate::conflicts::Claims;
use crate::link::Linker;
use crate::{Declaration, Middleware, Route, Schemes, Target, Tls};

/// The result of [`resolve`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolved {
    /// The services that have routes, oldest first.
    pub services: Vec<ServiceRoutes>,
    /// The container ports that proxies dial, by service ID.
    pub ports: BTreeMap<String, BTreeSet<PortUse>>,
    /// Routes that exclude each other. The older service wins.
    pub conflicts: Vec<Conflict>,
    /// Routes that are not in `services`.
    pub problems: Vec<Problem>,
    /// The source of each certificate, by [`Certificate::host`](crate::config::Certificate::host). Never [`Tls::Off`].
    pub certificates: BTreeMap<String, Tls>,
}

/// A route's use of a container port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortUse {
    /// The port.
    pub port: u16,
    /// The route's `HOST[/PATH]`, or `forward-auth:PORT`.
    pub route: String,
    /// Whether every client reaches the port this way.
    pub public: bool,
}

/// Two routes for the same requests, or two certificate sources for one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The winner and the loser, which may be the same service.
    pub service_ids: [String; 2],
    /// Names both services, and the remedy.
    pub message: String,
}

/// A route that no proxy receives: it has an invalid rule, is not for HTTP, or has lost a conflict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The service that declares it.
    pub service_id: String,
    /// `HOST[/PATH]` if that is known, else the router's name.
    pub name: String,
    /// The reason and the remedy.
    pub message: String,
}

/// Links the declarations of all services, oldest first. It compiles no regular expression.
pub fn resolve(services: &[&Declaration]) -> Resolved {
    let linker = Linker::new(services);
    let mut claims = Claims::default();
    let mut resolved = Resolved::default();
    // For each route in `resolved.services`.
    let mut needs_certificate = Vec::new();
    for &service in services {
        let problem = |name, message| Problem { service_id: service.id.clone(), name, message };
        let conflict =
            |holder: &Declaration, message| Conflict { service_ids: [holder.id.clone(), service.id.clone()], message };
        resolved.problems.extend(service.problems.iter().cloned().map(|(name, message)| problem(name, message)));
        let mut routes = Vec::new();
        let linked = link_routes(&linker, service);
        let port = |route: &Route| route.target.as_ref().map(|target| target.port);
        let restricted_ports: BTreeSet<_> = linked.iter().filter(|it| is_restricted(it)).map(port).collect();
        // Of two routes that conflict the first is kept, and that must not be the open one.
        let mut order = Vec::from_iter(0..linked.len());
        order.sort_by_cached_key(|&index| !is_restricted(&linked[index]));
        let claim = |index: usize| (index, claims.claim_requests(service, &service.routes[index].route.matcher));
        let outcomes: BTreeMap<_, _> = order.into_iter().map(claim).collect();
        for ((declared, mut route), outcome) in service.routes.iter().zip(linked).zip(outcomes.into_values()) {
            // The proxy redirects the requests of an HTTP router that are restricted over HTTPS.
            let has_restricted = restricted_ports.contains(&port(&route)) || restricted_ports.contains(&None);
            let may_redirect = has_restricted && is_router(&route) && route.matcher.schemes == Schemes::Http;
            for (target, usage) in port_uses(&route, outcome.is_ok() && !may_redirect && !is_restricted(&route)) {
                resolved.ports.entry(target.service_id.clone()).or_default().insert(usage);
            }
            if let Err((holder, message)) = outcome {
                resolved.conflicts.push(conflict(holder, message.clone()));
                resolved.problems.push(problem(route.matcher.to_string(), message));
                continue;
            }
            // This loser stays, to keep a less specific route from serving its path.
            if let Err((holder, message)) = claims.claim_source(service, &declared.route) {
                resolved.conflicts.push(conflict(holder, message.clone()));
                route.error = Some(message);
            }
            needs_certificate.push(declared.default_tls || route.tls != Tls::Off);
            routes.push(route);
        }
        if !routes.is_empty() {
            resolved.services.push(ServiceRoutes {
                service_id: service.id.clone(),
                service_name: service.name.clone(),
                routes,
            });
        }
    }
    let routes = resolved.services.iter_mut().flat_map(|service| &mut service.routes);
    for (route, _) in routes.zip(needs_certificate).filter(|(_, needed)| *needed) {
        route.tls = claims.source(&route.matcher.host);
        if route.tls != Tls::Off {
            resolved.certificates.insert(route.matcher.host.to_string(), route.tls.clone());
        }
    }
    resolved
}

/// Links a service's routes, and applies the rules for Traefik's routers that depend on their middlewares.
fn link_routes(linker: &Linker<'_>, service: &Declaration) -> Vec<Route> {
    let mut routes: Vec<Route> = service.routes.iter().map(|declared| linker.link(service, declared)).collect();
    let restricted =
        Vec::from_iter(routes.iter().filter(|it| is_router(it) && is_restricted(it)).map(|it| it.matcher.clone()));
    for route in routes.iter_mut().filter(|route| is_router(route)) {
        if let Some(frontends) = &service.v1_restriction
            && !is_restricted(route)
            && frontends.are_exposed_by(&route.matcher, &restricted)
        {
            route.error = Some(frontends.error.to_string());
        }
        // Traefik's own configuration may have redirected the whole HTTP entrypoint.
        if route.matcher.schemes == Schemes::Both
            && route.protection().needs_credentials()
            && !route.redirects_to_https()
        {
            route.matcher.schemes = Schemes::Https;
        }
    }
    routes
}

fn is_router(route: &Route) -> bool {
    route.matcher.priority.is_some()
}

fn is_restricted(route: &Route) -> bool {
    route.error.is_some() || !route.matcher.clients.is_empty() || !route.protection().is_empty()
}

fn port_uses(route: &Route, public: bool) -> impl Iterator<Item = (&Target, PortUse)> {
    let auth_servers = route.middlewares.iter().filter_map(|middleware| match middleware {
        Middleware::ForwardAuth(auth) => auth.target.as_ref(),
        _ => None,
    });
    let own = route.target.as_ref().map(|it| (it, PortUse { port: it.port, route: route.matcher.to_string(), public }));
    auth_servers
        .map(|it| (it, PortUse { port: it.port, route: format!("forward-auth:{}", it.port), public: false }))
        .chain(own)
}
