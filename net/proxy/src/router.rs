//! Selects a request's route. The cost does not grow with the number of routes, except for those with regular expressions.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use regex::Regex;
use skep_routes::{
    HostMatch, Matcher, Middleware, PathMatch, Precedence, Route, Schemes, StickyCookie, compile_regex,
    contains_address,
};

use crate::Scheme;
use crate::metrics::RouteMetrics;
use crate::middleware::{CompileError, Step};
use crate::upstream::{Destination, Upstreams};

/// A route in the form that requests use.
pub(crate) struct CompiledRoute {
    matcher: Matcher,
    precedence: Precedence,
    host_regex: Option<Regex>,
    path_regex: Option<Regex>,
    /// It has authentication or an allow list.
    is_protected: bool,
    /// Only for a tombstone.
    expires_at: Option<Instant>,
    /// Its middlewares, or why it cannot be served.
    pub steps: Result<Vec<Step>, String>,
    pub destination: Option<Destination>,
    pub sticky: Option<StickyCookie>,
    pub idle_timeout: Option<Duration>,
    pub metrics: Arc<Mutex<RouteMetrics>>,
}

impl CompiledRoute {
    /// Fails only if the matcher is invalid. Any other error is kept in `steps`.
    pub(crate) fn new(
        route: &Route,
        metrics: Arc<Mutex<RouteMetrics>>,
        upstreams: &mut Upstreams,
    ) -> Result<Self, CompileError> {
        let compile = |middleware| Step::new(middleware, upstreams).map_err(|error| error.to_string());
        Ok(Self {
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
            is_protected: route.middlewares.iter().any(|middleware| {
                matches!(middleware, Middleware::Allow(_) | Middleware::BasicAuth(_) | Middleware::ForwardAuth(_))
            }),
            expires_at: None,
            steps: route.error.clone().map_or_else(|| route.middlewares.iter().map(compile).collect(), Err),
            destination: route.target.as_ref().map(|target| upstreams.service(target)),
            sticky: route.sticky.clone(),
            idle_timeout: route.idle_timeout_seconds.map(|seconds| Duration::from_secs(seconds.into())),
            metrics,
        })
    }

    /// What refuses the requests of a protected route after its removal. Moving a route to another service takes two updates, and
    /// between them a less specific route would serve its paths without authentication.
    pub(crate) fn tombstone(&self, expires_at: Instant) -> Option<Self> {
        self.is_protected.then(|| Self {
            matcher: self.matcher.clone(),
            precedence: self.precedence,
            host_regex: self.host_regex.clone(),
            path_regex: self.path_regex.clone(),
            is_protected: true,
            expires_at: Some(expires_at),
            steps: Err("this protected route was just removed, and may be moving to another service".to_owned()),
            destination: None,
            sticky: None,
            idle_timeout: None,
            metrics: self.metrics.clone(),
        })
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.expires_at.is_some()
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| at <= Instant::now())
    }

    /// Whether it serves this listener's requests, rather than redirecting or ignoring them.
    pub(crate) fn serves(&self, scheme: Scheme) -> bool {
        !matches!((self.matcher.schemes, scheme), (Schemes::Https, Scheme::Http) | (Schemes::Http, Scheme::Https))
    }

    /// Whether it is more specific than `other`, and may refuse requests.
    pub(crate) fn restricts_part_of(&self, other: &Self) -> bool {
        let is_guard = |step: &Step| {
            matches!(step, Step::Allow(_) | Step::RateLimit(_) | Step::BasicAuth(_) | Step::ForwardAuth(_))
        };
        self.precedence > other.precedence && self.steps.as_ref().map_or(true, |steps| steps.iter().any(is_guard))
    }

    /// Whether a middleware depends on the path.
    pub(crate) fn inspects_path(&self) -> bool {
        self.steps.iter().flatten().any(|step| matches!(step, Step::Path(_) | Step::Redirect(_) | Step::ForwardAuth(_)))
    }

    /// The text with which every matching path starts.
    fn path_prefix(&self) -> &str {
        match &self.matcher.path {
            PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => text,
            PathMatch::Any | PathMatch::Regex(_) => "",
        }
    }

    /// Checks the conditions that the index does not.
    fn matches(&self, host: &str, path: &str, scheme: Scheme, client: IpAddr) -> bool {
        let next = path.as_bytes().get(self.path_prefix().len());
        let is_path = match self.matcher.path {
            PathMatch::Segments(_) => matches!(next, None | Some(b'/')),
            PathMatch::Exact(_) => next.is_none(),
            _ => self.path_regex.as_ref().is_none_or(|regex| regex.is_match(path)),
        };
        is_path
            // A route with `tls=off` keeps its paths from other routes over HTTPS too. Traefik's routers do not.
            && (scheme == Scheme::Http || self.serves(scheme) || self.matcher.priority.is_none())
            && self.host_regex.as_ref().is_none_or(|regex| regex.is_match(host))
            && (self.matcher.clients.is_empty() || contains_address(&self.matcher.clients, client))
    }
}

/// The routes of one host, by path prefix.
#[derive(Default)]
struct PathIndex {
    lengths: BTreeSet<usize>,
    routes: HashMap<String, Vec<Arc<CompiledRoute>>>,
}

#[derive(Default)]
pub(crate) struct Router {
    routes: HostIndex,
    tombstones: HostIndex,
}

impl Router {
    pub(crate) fn insert(&mut self, route: &Arc<CompiledRoute>) {
        if route.is_tombstone() { self.tombstones.insert(route) } else { self.routes.insert(route) }
    }

    pub(crate) fn find(&self, host: &str, path: &str, scheme: Scheme, client: IpAddr) -> Option<&Arc<CompiledRoute>> {
        let route = self.routes.find(host, path, scheme, client)?;
        let tombstone = self.tombstones.find(host, path, scheme, client);
        tombstone.filter(|tombstone| !route.is_protected && tombstone.precedence > route.precedence).or(Some(route))
    }
}

#[derive(Default)]
struct HostIndex {
    exact: HashMap<String, PathIndex>,
    wildcards: HashMap<String, PathIndex>,
    others: PathIndex,
}

impl HostIndex {
    fn insert(&mut self, route: &Arc<CompiledRoute>) {
        let index = match &route.matcher.host {
            HostMatch::Exact(host) => self.exact.entry(host.clone()).or_default(),
            HostMatch::Wildcard(domain) => self.wildcards.entry(domain.clone()).or_default(),
            HostMatch::Any | HostMatch::Regex(_) => &mut self.others,
        };
        index.lengths.insert(route.path_prefix().len());
        index.routes.entry(route.path_prefix().to_owned()).or_default().push(route.clone());
    }

    fn find(&self, host: &str, path: &str, scheme: Scheme, client: IpAddr) -> Option<&Arc<CompiledRoute>> {
        let wildcard = host.split_once('.').and_then(|(_, domain)| self.wildcards.get(domain));
        let indexes = [self.exact.get(host), wildcard, Some(&self.others)].into_iter().flatten();
        indexes
            .flat_map(|index| index.lengths.iter().filter_map(|length| index.routes.get(path.get(..*length)?)))
            .flatten()
            .filter(|route| route.matches(host, path, scheme, client) && !route.has_expired())
            .max_by_key(|route| (route.precedence, route.serves(scheme), route.steps.is_err()))
    }
}
