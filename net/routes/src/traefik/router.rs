//! A router of any version of Traefik, and the routes that it becomes.

use super::labels::Labels;
use super::rule::Rule;
use crate::declaration::{Backend, DeclaredRoute};
use crate::error::{Error, Result, bail, error};
use crate::{Declaration, HostMatch, Matcher, Middleware, PathMatch, Route, Schemes, ServiceInput, values};

/// Reading continues after an error, so that the router blocks exactly the requests that it would have served.
#[derive(Clone, Default)]
pub(super) struct Router {
    name: String,
    pub(super) matchers: Vec<Matcher>,
    priority: i64,
    /// `None` if one is unknown.
    entrypoints: Option<Vec<Schemes>>,
    error: Option<Error>,
    pub(super) tls: bool,
    pub(super) steps: Vec<Middleware>,
    pub(super) middleware_names: Vec<String>,
    pub(super) backend: Option<Backend>,
    pub(super) backend_name: Option<String>,
}

impl Router {
    /// Reads `rule`, `priority` and `entrypoints`.
    pub(super) fn new(name: &str, labels: &mut Labels, parse_rule: impl FnOnce(&str) -> Result<Rule>) -> Self {
        let mut router = Self { name: name.escape_debug().to_string(), ..Self::default() };
        if let Some((rule, length)) = router.check(labels.required("rule", |text| Ok((parse_rule(text)?, text.len()))))
        {
            router.priority = length as i64;
            router.matchers = rule.matchers;
            if let Some(error) = rule.error {
                router.fail(labels.error("rule", error));
                // Without a host or a path, nothing says which requests were meant.
                router.matchers.retain(|matcher| matcher.host != HostMatch::Any || matcher.path != PathMatch::Any);
            } else if router.matchers.is_empty() {
                router.fail(labels.error("rule", error!("no request can match: join alternatives with ||")));
            }
        }
        let priority = router.check(labels.optional("priority", values::number)).flatten();
        router.priority = priority.filter(|priority| *priority != 0).unwrap_or(router.priority);
        router.entrypoints = router.check(labels.list("entrypoints", entrypoint));
        if router.entrypoints.is_none() {
            // A catch-all for a private port must not block other hosts on the public ones.
            router.matchers.retain(|matcher| matches!(matcher.host, HostMatch::Exact(_) | HostMatch::Wildcard(_)));
        }
        router
    }

    /// A refused copy of the router for those host patterns among `matchers` that it lacks.
    pub(super) fn blocker(&self, mut matchers: Vec<Matcher>, error: Error) -> Option<Self> {
        matchers.retain(|matcher| matches!(matcher.host, HostMatch::Regex(_)) && !self.matchers.contains(matcher));
        (self.entrypoints.is_some() && !matchers.is_empty()).then(|| Self {
            matchers,
            error: Some(error),
            ..self.clone()
        })
    }

    /// Refuses the router. The first error is kept.
    pub(super) fn fail(&mut self, error: Error) {
        self.error.get_or_insert(error);
    }

    pub(super) fn check<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.fail(error)).ok()
    }

    /// Whether its own steps keep clients out, or could not be read.
    pub(super) fn may_restrict(&self) -> bool {
        self.error.is_some() || !Route { middlewares: self.steps.clone(), ..Route::default() }.protection().is_empty()
    }

    /// The matchers for which it explicitly asks for TLS.
    pub(super) fn tls_matchers(&self) -> &[Matcher] {
        if self.tls { &self.matchers } else { &[] }
    }

    /// `has_tls_twin`: a router of the same service has the same matcher and `tls`, so one without `tls` is the pair's HTTP half.
    fn schemes(&self, has_tls_twin: bool) -> Schemes {
        let Some(entrypoints) = &self.entrypoints else { return Schemes::Both };
        match (entrypoints.contains(&Schemes::Http), entrypoints.contains(&Schemes::Https)) {
            _ if self.tls => Schemes::Https,
            (false, true) => Schemes::Https,
            (true, false) => Schemes::Http,
            _ if has_tls_twin => Schemes::Http,
            (true, true) => Schemes::Both,
            (false, false) => Schemes::Https,
        }
    }

    pub(super) fn add_to(&self, declaration: &mut Declaration, has_tls_twin: impl Fn(&Matcher) -> bool) {
        if let Some(error) = &self.error {
            declaration.refuse(error);
            if self.matchers.is_empty() {
                declaration.problems.push((self.name.clone(), error.to_string()));
            }
        }
        for matcher in &self.matchers {
            let schemes = self.schemes(has_tls_twin(matcher));
            declaration.routes.push(DeclaredRoute {
                route: Route {
                    matcher: Matcher { schemes, priority: Some(self.priority), ..matcher.clone() },
                    target: self.backend.as_ref().map(|backend| backend.target.clone()),
                    sticky: self.backend.as_ref().and_then(|backend| backend.sticky.clone()),
                    middlewares: self.steps.clone(),
                    error: self.error.as_ref().map(Error::to_string),
                    ..Route::default()
                },
                // An ACME order would publish a name that may be private.
                default_tls: schemes != Schemes::Http && self.entrypoints.is_some(),
                middlewares: self.middleware_names.clone(),
                backend: self.backend_name.clone(),
            });
        }
    }
}

/// Entrypoints are defined in Traefik's own configuration, so only their usual names are known.
pub(super) fn entrypoint(name: &str) -> Result<Schemes> {
    match name.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
        "web" | "http" | "insecure" | "webinsecure" => Ok(Schemes::Http),
        "websecure" | "https" | "secure" | "websecured" => Ok(Schemes::Https),
        _ => bail!(
            "the entrypoint {name:?} is unknown, and may be a private port: use web or websecure if the route is public"
        ),
    }
}

/// The port in a label, else the only one that the service publishes.
pub(super) fn container_port(service: &ServiceInput<'_>, labels: &mut Labels, key: &str) -> Result<u16> {
    match service.published_targets.split_first() {
        Some((port, others)) if !labels.values.contains_key(key) && others.iter().all(|other| other == port) => {
            Ok(*port)
        }
        _ => labels.required(key, values::port).map_err(|error| error!("{error}: set it to the container's port")),
    }
}
