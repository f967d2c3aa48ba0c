//! A route, compiled for requests.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use regex::Regex;
use skep_routes::{
    HostMatch, Matcher, PathMatch, Precedence, Protection, Route, Schemes, StickyCookie, compile_regex,
    contains_address,
};

use crate::Scheme;
use crate::condition::Conditions;
use crate::guard::{Difference, Guard};
use crate::metrics::RouteCounters;
use crate::middleware::{CompileError, Step};
use crate::upstream::{Destination, Upstreams};

/// Marks a request whose `Host` header must be replaced with the address of the backend task that receives it. The value is the port to use
/// in that header.
#[derive(Clone, Copy)]
pub(crate) struct TaskAsHost(pub u16);

/// A proxy route prepared for serving requests, with its regexes and middlewares compiled.
pub(crate) struct CompiledRoute {
    pub matcher: Matcher,
    pub precedence: Precedence,
    host_regex: Option<Regex>,
    path_regex: Option<Regex>,
    pub conditions: Conditions,
    pub protection: Protection,
    /// Detects requests that would bypass this route with an equivalent path, such as `/ADMIN` for `/admin`. `None` if the route has no
    /// restrictions to bypass.
    pub guard: Option<Guard>,
    /// The route is a Traefik router for plain HTTP only, which may rely on a redirect in Traefik's own configuration.
    pub is_http_router: bool,
    /// A middleware redirects every HTTP request to HTTPS.
    pub redirects_to_https: bool,
    pub task_as_host: bool,
    /// The target service's ID and port.
    pub target: Option<(String, u16)>,
    /// The route's middlewares, or why it cannot be served.
    pub steps: Result<Vec<Step>, String>,
    pub destination: Option<Destination>,
    pub sticky: Option<StickyCookie>,
    pub idle_timeout: Option<Duration>,
    pub counters: Arc<RouteCounters>,
}

impl CompiledRoute {
    /// Compiles `route` for serving requests. Fails only if its matching rule is invalid. Any other error, such as an invalid middleware,
    /// is stored in the `steps` field, so that the route still matches its requests and rejects them.
    pub(crate) fn new(
        route: &Route,
        counters: Arc<RouteCounters>,
        upstreams: &mut Upstreams,
    ) -> Result<Self, CompileError> {
        let destination = route.target.as_ref().map(|target| upstreams.service(target)).transpose();
        let error = route.error.clone().or_else(|| destination.as_ref().err().map(ToString::to_string));
        let compile_middleware = |middleware| Step::new(middleware, upstreams).map_err(|error| error.to_string());
        let mut compiled_route = Self {
            matcher: route.matcher.clone(),
            precedence: route.matcher.precedence(),
            host_regex: match &route.matcher.host {
                HostMatch::Regex(text) => Some(compile_regex(text)?),
                _ => None,
            },
            path_regex: match &route.matcher.path {
                PathMatch::Regex(text) => Some(compile_regex(text)?),
                _ => None,
            },
            conditions: Conditions::new(&route.matcher.conditions)?,
            redirects_to_https: route.redirects_to_https(),
            task_as_host: route.task_as_host,
            protection: route.protection(),
            guard: None,
            is_http_router: route.matcher.priority.is_some()
                && route.matcher.schemes == Schemes::Http
                && route.target.is_some()
                && !route.redirects_to_https(),
            target: route.target.as_ref().map(|target| (target.service_id.clone(), target.port)),
            steps: error.map_or_else(|| route.middlewares.iter().map(compile_middleware).collect(), Err),
            destination: destination.ok().flatten(),
            sticky: route.sticky.clone(),
            idle_timeout: route.idle_timeout_seconds.map(|seconds| Duration::from_secs(seconds.into())),
            counters,
        };
        if compiled_route.restricts_access() || compiled_route.limits().next().is_some() {
            compiled_route.guard = Some(Guard::new(&route.matcher, !compiled_route.restricts_access())?);
        }
        Ok(compiled_route)
    }

    /// Whether the route serves requests with this scheme, rather than redirecting or ignoring them.
    pub(crate) fn serves(&self, scheme: Scheme) -> bool {
        !matches!((self.matcher.schemes, scheme), (Schemes::Https, Scheme::Http) | (Schemes::Http, Scheme::Https))
    }

    pub(crate) fn may_refuse(&self) -> bool {
        !self.protection.is_empty() || self.steps.is_err()
    }

    pub(crate) fn restricts_access(&self) -> bool {
        self.may_refuse() || !self.matcher.clients.is_empty() || self.conditions.select_clients()
    }

    /// The route's rate, body size and concurrency limits.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().flatten().filter(|middleware| middleware.is_limit())
    }

    /// Whether this route rejects every client that `other` rejects. The protection of a broken route is unknown.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.steps.is_ok() && self.protection.covers(&other.protection)
    }

    /// Whether this route may serve the same content as `other`. The service of a broken route may be unknown.
    pub(crate) fn shares_target_with(&self, other: &Self) -> bool {
        self.target == other.target || (other.target.is_none() && other.steps.is_err())
    }

    /// Whether a middleware depends on the path.
    pub(crate) fn inspects_path(&self) -> bool {
        self.steps
            .iter()
            .flatten()
            .any(|middleware| matches!(middleware, Step::Path(_) | Step::Redirect(_) | Step::ForwardAuth(_)))
    }

    /// The text with which every matching path starts.
    pub(crate) fn path_prefix(&self) -> &str {
        match &self.matcher.path {
            PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => text,
            PathMatch::Any | PathMatch::Regex(_) => "",
        }
    }

    /// Checks the route's match conditions that the index by host and path prefix has not checked already.
    pub(crate) fn matches(&self, lookup: Lookup<'_>) -> bool {
        let Some(path_suffix) = lookup.path.strip_prefix(self.path_prefix()) else { return false };
        let path_matches = match self.matcher.path {
            PathMatch::Segments(_) => path_suffix.is_empty() || path_suffix.starts_with('/'),
            PathMatch::Exact(_) => path_suffix.is_empty(),
            _ => self.path_regex.as_ref().is_none_or(|regex| regex.is_match(lookup.path)),
        };
        path_matches
            && self.matches_connection(lookup)
            && self.matches_host(lookup.host)
            && self.conditions.match_location(lookup)
    }

    /// Checks everything but the host and the path.
    pub(crate) fn matches_connection(&self, Lookup { scheme, client, head, .. }: Lookup<'_>) -> bool {
        // A route with `tls=off` also matches over HTTPS, so that no other route serves its paths there. Traefik's routers do not.
        (scheme == Scheme::Http || self.serves(scheme) || self.matcher.priority.is_none())
            && (self.matcher.clients.is_empty() || contains_address(&self.matcher.clients, client))
            && self.conditions.match_head(head)
    }

    fn matches_host(&self, host: &str) -> bool {
        self.host_regex.as_ref().is_none_or(|regex| regex.is_match(host))
    }

    /// Checks whether a backend could treat the request's host and path as those of this restricted route, and returns how they differ,
    /// such as in case or by a trailing slash. Returns `None` if it could not, or if the route has no `guard`.
    pub(crate) fn compare(&self, lookup: Lookup<'_>, folded_path: &str) -> Option<Difference> {
        let has_host = |bypass_guard: &&Guard| {
            self.matches_host(lookup.host) || bypass_guard.matches_host_ignoring_case(lookup.host)
        };
        let path_difference = self.guard.as_ref().filter(has_host)?.compare(lookup.path, folded_path)?;
        Some(path_difference.max(self.conditions.compare(lookup, folded_path)?))
    }
}

/// The parts of a request that select its route.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    pub host: &'a str,
    pub path: &'a str,
    pub scheme: Scheme,
    pub client: IpAddr,
    /// The request head, for matching its method, headers and query.
    pub head: &'a Parts,
}
