//! A router of any version of Traefik, and the routes that it becomes.

use super::TraefikConfig;
use super::labels::Labels;
use super::placement::{Placement, placements};
use super::rule::Rule;
use super::tls::RouterTls;
use crate::declaration::{Backend, CertificateNeed, DeclaredRoute};
use crate::error::{Error, Result, error};
use crate::{
    Declaration, Difference, HostMatch, Matcher, Middleware, PathMatch, Redirect, Route, Schemes, Severity, Tls, values,
};

/// A Traefik router. Parsing continues after an error, so that an invalid router blocks exactly the requests that it would have served.
#[derive(Clone, Default)]
pub(super) struct Router {
    pub(super) name: String,
    pub(super) matchers: Vec<Matcher>,
    pub(super) priority: i64,
    /// Entrypoint names, in lower case.
    pub(super) entrypoints: Vec<String>,
    pub(super) errors: Vec<Error>,
    /// The error to report if this Traefik router has no `rule` label, but has an unknown label that may be a misspelling of it. It is then
    /// unknown which requests the router was meant to protect, so the service's other routers must reject their requests.
    pub(super) misspelt_rule: Option<Error>,
    pub(super) tls: Option<RouterTls>,
    pub(super) tls_source: Option<Tls>,
    pub(super) idle_timeout_seconds: Option<u32>,
    pub(super) steps: Vec<Middleware>,
    pub(super) middleware_names: Vec<String>,
    pub(super) backend: Option<Backend>,
    pub(super) backend_name: Option<String>,
    /// Whether the router targets Traefik's dashboard, ping or metrics, so that dropping it affects no application.
    pub(super) is_traefik_itself: bool,
    /// Whether this is a Traefik 1 frontend, which cannot name a certificate resolver.
    pub(super) is_v1: bool,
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
                // The rule is invalid, so the router will reject the requests that it matches. Drop the matchers that have neither a host
                // nor a path, because they would also catch requests meant for other routers.
                router.matchers.retain(|matcher| matcher.host != HostMatch::Any || matcher.path != PathMatch::Any);
            } else if router.matchers.is_empty() {
                router.fail(labels.error("rule", error!("no request can match: join alternatives with ||")));
            }
        }
        let priority = router.check(labels.optional("priority", values::number)).flatten();
        router.priority = priority.filter(|priority| *priority != 0).unwrap_or(router.priority);
        let entrypoints = labels.list("entrypoints", |name| Ok(name.to_ascii_lowercase()));
        router.entrypoints = router.check(entrypoints).unwrap_or_else(|| vec![String::new()]);
        router
    }

    /// Marks the router as rejected with this error.
    pub(super) fn fail(&mut self, error: Error) {
        self.errors.push(error);
    }

    pub(super) fn check<T>(&mut self, parse_result: Result<T>) -> Option<T> {
        parse_result.map_err(|error| self.fail(error)).ok()
    }

    /// Whether the router may restrict access by its own middlewares, conditions or entrypoints, or could not be parsed.
    pub(super) fn may_restrict(&self) -> bool {
        !self.errors.is_empty()
            || self.entrypoints.iter().any(|name| super::entrypoints::by_name(name).is_err())
            || self.matchers.iter().any(|matcher| !matcher.conditions.is_empty())
            || !Route { middlewares: self.steps.clone(), ..Route::default() }.protection().is_empty()
    }

    /// The matchers for which the router explicitly asks for TLS.
    pub(super) fn tls_matchers(&self) -> &[Matcher] {
        if self.tls.is_some() { &self.matchers } else { &[] }
    }

    pub(super) fn add_to(
        &self,
        declaration: &mut Declaration,
        config: &TraefikConfig,
        has_https_counterpart: impl Fn(&Matcher) -> bool,
    ) {
        let router_description = format!("router {}", self.name);
        let count = declaration.routes.len();
        let mut skip_reasons = Vec::new();
        for matcher in &self.matchers {
            let (listener_placements, reasons) = placements(self, matcher, has_https_counterpart(matcher), config);
            skip_reasons.extend(reasons);
            for placement in listener_placements {
                let route = self.route(matcher, placement, config, declaration.is_file());
                let new_domains =
                    Vec::from_iter(route.domains.iter().filter(|it| !declaration.domains.contains(it)).cloned());
                declaration.domains.extend(new_domains);
                declaration.routes.push(route);
            }
        }
        let routes = &declaration.routes[count..];
        let severity = if routes.is_empty() && !self.is_traefik_itself { Severity::Refused } else { Severity::Warning };
        if routes.is_empty() {
            skip_reasons.extend(self.errors.iter().cloned());
            declaration.problems.extend(Error::join(&skip_reasons).map(|message| (self.name.clone(), message)));
        } else if self.tls_source.is_some() && routes.iter().all(|it| it.route.tls == Tls::Off) {
            skip_reasons.push(error!("its label skep.routers.NAME.tls has no effect, since it does not serve HTTPS"));
        }
        declaration
            .differences
            .extend(skip_reasons.iter().map(|error| Difference::new(severity, &router_description, error)));
    }

    fn route(
        &self,
        matcher: &Matcher,
        placement: Placement<'_>,
        config: &TraefikConfig,
        from_file_provider: bool,
    ) -> DeclaredRoute {
        let matcher = Matcher { schemes: placement.schemes, priority: Some(self.priority), ..matcher.clone() };
        let mut declared_route = DeclaredRoute {
            route: Route { matcher, idle_timeout_seconds: self.idle_timeout_seconds, ..Route::default() },
            router: Some(self.name.clone()),
            is_traefik_itself: self.is_traefik_itself,
            errors: [&self.errors[..], &placement.errors, &config.errors].concat(),
            certificate: placement.certificate,
            assumes_https: placement.assumes_https,
            ..DeclaredRoute::default()
        };
        if let Some(redirect) = placement.redirect {
            let redirect_target = Redirect::Https(redirect.port);
            declared_route.route.middlewares =
                vec![Middleware::Redirect { to: redirect_target, permanent: redirect.permanent }];
            return declared_route;
        }
        if placement.schemes != Schemes::Http {
            let tls = placement.tls.cloned().unwrap_or_default();
            let tls_restriction = config.tls_options.restriction(&tls);
            declared_route.blocks_host = tls_restriction.is_some();
            declared_route
                .errors
                .extend(tls_restriction.cloned().or(config.tls_options.check_defined(&tls, from_file_provider).err()));
            if placement.certificate == CertificateNeed::Public {
                declared_route.domains = tls.domains;
            }
            declared_route.route.tls = self.tls_source.clone().unwrap_or_default();
        }
        declared_route.route.middlewares = self.steps.clone();
        DeclaredRoute {
            entrypoint_middlewares: placement.middlewares.to_vec(),
            middlewares: self.middleware_names.clone(),
            backend: self.backend.clone(),
            backend_name: self.backend_name.clone(),
            ..declared_route
        }
    }
}
