//! Serializes a service's HTTP routes as JSON that both old and new proxy versions can read during a rolling upgrade of skep.
//!
//! The proxy of skep 0.2.0 rejects a route whose JSON has an unknown field. That version accepted but ignored some Traefik options, so the
//! `routes` field omits those options to keep such routes working on old proxies. Newer proxies read the complete routes from
//! `full_routes`.

use serde::{Deserialize, Serialize};

use crate::config::ServiceRoutes;
use crate::{ForwardAuth, Headers, IpStrategy, Matcher, Middleware, Route};

#[derive(Serialize, Deserialize)]
pub(crate) struct WireRoutes {
    service_id: String,
    service_name: String,
    routes: Vec<Route>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    full_routes: Option<Vec<Route>>,
}

impl From<ServiceRoutes> for WireRoutes {
    fn from(ServiceRoutes { service_id, service_name, routes: full_routes }: ServiceRoutes) -> Self {
        let routes: Vec<Route> = full_routes.iter().map(Route::for_release_0_2).collect();
        Self { service_id, service_name, full_routes: (full_routes != routes).then_some(full_routes), routes }
    }
}

impl From<WireRoutes> for ServiceRoutes {
    fn from(WireRoutes { service_id, service_name, routes, full_routes }: WireRoutes) -> Self {
        Self { service_id, service_name, routes: full_routes.unwrap_or(routes) }
    }
}

impl Route {
    /// The route as it is sent to a proxy running skep 0.2.0. Options that 0.2.0 refused are kept, so that such a proxy answers 503.
    fn for_release_0_2(&self) -> Self {
        let mut route = self.clone();
        if route.matcher.priority.is_some() {
            route.middlewares = route.middlewares.into_iter().filter_map(without_ignored_options).collect();
        }
        route
    }

    /// Whether a proxy of 0.2.0 answers 503, because it does not know one of the route's options.
    pub fn is_refused_by_release_0_2(&self) -> bool {
        let route = self.for_release_0_2();
        let Route { matcher, tls, target, middlewares, sticky, idle_timeout_seconds, error, .. } = route.clone();
        let Matcher { host, path, schemes, clients, priority, .. } = matcher;
        let legacy_route = Route {
            matcher: Matcher { host, path, schemes, clients, priority, ..Matcher::default() },
            target: target.filter(|target| target.tls.is_none()),
            middlewares: middlewares.into_iter().filter(is_in_release_0_2).collect(),
            tls,
            sticky,
            idle_timeout_seconds,
            error,
            ..Route::default()
        };
        legacy_route != route
    }
}

fn is_in_release_0_2(middleware: &Middleware) -> bool {
    match middleware {
        Middleware::ForwardAuth(auth) => {
            let ForwardAuth { url, target, request_headers, response_headers, .. } = auth.clone();
            *auth == ForwardAuth { url, target, request_headers, response_headers, ..ForwardAuth::default() }
        }
        Middleware::Cors(cors) => cors.origin_regexes.is_empty(),
        Middleware::Allow(_)
        | Middleware::RateLimit(_)
        | Middleware::MaxBody(_)
        | Middleware::BasicAuth(_)
        | Middleware::Redirect { .. }
        | Middleware::StripPrefix(_)
        | Middleware::AddPrefix(_)
        | Middleware::ReplacePath(_)
        | Middleware::Headers(_)
        | Middleware::Compress => true,
        _ => false,
    }
}

fn without_ignored_options(middleware: Middleware) -> Option<Middleware> {
    Some(match middleware {
        Middleware::Buffer { max_response_bytes: None } => return None,
        Middleware::CompressWith(_) => Middleware::Compress,
        Middleware::AllowList(allow_list) if allow_list.strategy == IpStrategy::default() => {
            Middleware::Allow(allow_list.networks)
        }
        Middleware::HttpsHeaders { response, .. } => Middleware::Headers(Headers { request: Vec::new(), response }),
        Middleware::ForwardAuth(auth) => Middleware::ForwardAuth(ForwardAuth {
            trust_front: false,
            resolve_location: false,
            max_response_bytes: None,
            ..auth
        }),
        other_middleware => other_middleware,
    })
}
