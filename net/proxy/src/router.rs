//! Selects a request's route, such that no other spelling or scheme avoids a restriction.

use std::sync::Arc;

use skep_routes::{HostMatch, PathMatch, normalize_path};

use crate::Scheme;
use crate::guard::Difference;
use crate::index::HostIndex;
use crate::path::{all_readings, decode, fold, other_readings};
use crate::refusal::Refusal;
use crate::route::{CompiledRoute, Lookup};

#[derive(Default)]
pub(crate) struct Router {
    routes: HostIndex,
    /// The restricted routes, indexed by host and case-folded path. Used to stop a
    /// request such as `/ADMIN` from bypassing a route for `/admin`.
    guarded: HostIndex,
    /// The small subset of the restricted routes in `guarded` that a request could bypass even with a path that has no uppercase letters or
    /// percent-escapes. Such paths are checked only against this subset.
    guarded_when_folded: HostIndex,
}

pub(crate) struct Selected {
    pub route: Arc<CompiledRoute>,
    /// The request must be redirected to HTTPS, although the selected route serves plain HTTP.
    pub needs_https: bool,
    /// Other routes whose rate, body size and concurrency limits also apply to the request. They would have matched it over HTTPS, or with
    /// an equivalent form of its host or path.
    pub limited_by: Vec<Arc<CompiledRoute>>,
}

impl Selected {
    fn add_limits_of(&mut self, other_route: &Arc<CompiledRoute>) {
        let limits_already_apply =
            self.limited_by.iter().chain([&self.route]).any(|known_route| Arc::ptr_eq(known_route, other_route));
        if !limits_already_apply && other_route.limits().next().is_some() && self.route.shares_target_with(other_route)
        {
            self.limited_by.push(other_route.clone());
        }
    }
}

impl Router {
    pub(crate) fn insert(&mut self, route: &Arc<CompiledRoute>) {
        self.routes.insert(route.path_prefix(), route);
        if let Some(bypass_guard) = &route.guard {
            self.guarded.insert(bypass_guard.prefix(), route);
            if bypass_guard.applies_to_folded_paths {
                self.guarded_when_folded.insert(bypass_guard.prefix(), route);
            }
        }
    }

    /// Selects the route for a request. The path in `lookup` must be normalised.
    pub(crate) fn select(&self, lookup: Lookup<'_>) -> Result<Selected, Refusal> {
        let mut selection = self.select_by_path(lookup)?;
        if selection.route.is_http_router && !self.guarded.is_empty() {
            self.apply_https_routes(lookup, &mut selection)?;
        }
        Ok(selection)
    }

    /// The best of the matching routes that serve this scheme, rather than redirect it.
    pub(crate) fn find_served(&self, lookup: Lookup<'_>) -> Option<&Arc<CompiledRoute>> {
        let candidate_routes = self.routes.candidates(lookup.host, lookup.path);
        let serving_routes = candidate_routes.filter(|route| route.serves(lookup.scheme) && route.matches(lookup));
        serving_routes.max_by_key(|route| (route.precedence, route.may_refuse()))
    }

    /// Rejects a request whose host or path ends in a dot if Traefik would have sent it to a more restricted route than `route`. Unlike
    /// skep, Traefik normalises `/a/.` to `/a` instead of `/a/`, and includes a host's trailing dots when matching a host pattern.
    pub(crate) fn check_final_dots(
        &self,
        lookup: Lookup<'_>,
        host_header: &[u8],
        route: &CompiledRoute,
    ) -> Result<(), Refusal> {
        let trailing_dots = host_header.iter().skip(lookup.host.len()).take_while(|byte| **byte == b'.').count();
        let path = lookup
            .path
            .strip_suffix('/')
            .filter(|trimmed_path| !trimmed_path.is_empty() && !lookup.head.uri.path().ends_with('/'));
        if (trailing_dots == 0 && path.is_none()) || route.matcher.priority.is_none() {
            return Ok(());
        }
        let lookup = Lookup { path: path.unwrap_or(lookup.path), ..lookup };
        let host_with_dots = [lookup.host, &".".repeat(trailing_dots)].concat();
        let serving_routes =
            self.routes.candidates(lookup.host, lookup.path).filter(|other_route| other_route.serves(lookup.scheme));
        let matching_routes = serving_routes.filter(|other_route| match other_route.matcher.host {
            HostMatch::Any | HostMatch::Regex(_) => other_route.matches(Lookup { host: &host_with_dots, ..lookup }),
            _ => trailing_dots <= 1 && other_route.matches(lookup),
        });
        match matching_routes.max_by_key(|other_route| (other_route.precedence, other_route.may_refuse())) {
            Some(other_route) if route.steps.is_ok() && !route.covers(other_route) => {
                Err(Refusal(http::StatusCode::BAD_REQUEST, "The final dot of the host or path is ambiguous.\n"))
            }
            _ => Ok(()),
        }
    }

    /// Whether exactly this spelling of the path selects `route`.
    pub(crate) fn leads_to(&self, lookup: Lookup<'_>, route: &Arc<CompiledRoute>) -> bool {
        self.find(lookup).is_some_and(|found_route| Arc::ptr_eq(found_route, route))
    }

    fn find(&self, lookup: Lookup<'_>) -> Option<&Arc<CompiledRoute>> {
        let matching_routes = self.routes.candidates(lookup.host, lookup.path).filter(|route| route.matches(lookup));
        matching_routes.max_by_key(|route| {
            (route.precedence, route.serves(lookup.scheme), route.steps.is_err(), !route.protection.is_empty())
        })
    }

    /// Selects the route by path, and keeps `/public/..%2Fadmin` and `/ADMIN` from bypassing the authentication of `/admin`.
    fn select_by_path(&self, lookup: Lookup<'_>) -> Result<Selected, Refusal> {
        let route = self.find(lookup).ok_or(Refusal::NO_ROUTE)?;
        if !other_readings(lookup.path).iter().all(|path| self.leads_to(Lookup { path, ..lookup }, route)) {
            return Err(Refusal::BAD_PATH);
        }
        // A percent-escape in the path must not hide a character that a route's pattern excludes.
        if lookup.path.contains('%')
            && route
                .conditions
                .paths()
                .chain([&route.matcher.path])
                .any(|it| matches!(it, PathMatch::Regex(text) if !text.contains('%')))
            && all_readings(lookup.path)?.iter().any(|path_variant| {
                self.find(Lookup { path: &normalize_path(path_variant), ..lookup }).is_some_and(|it| !route.covers(it))
            })
        {
            return Err(Refusal::BAD_PATH);
        }
        self.check_exclusions(lookup, route)?;
        let mut selection = Selected { route: route.clone(), needs_https: false, limited_by: Vec::new() };
        if !self.guarded.is_empty() {
            for path_variant in all_readings(lookup.path)? {
                self.apply_guards(lookup, &path_variant, route, &mut selection)?;
            }
        }
        Ok(selection)
    }

    /// Rejects a request that evades a negated path rule of `route` with an equivalent path, such as `/ADMIN` for
    /// ``!PathPrefix(`/admin`)``. The request is allowed if the route that serves `/admin` is no more restricted than `route`.
    fn check_exclusions(&self, lookup: Lookup<'_>, route: &CompiledRoute) -> Result<(), Refusal> {
        if route.conditions.paths().next().is_none() || route.destination.is_none() {
            return Ok(());
        }
        for path_variant in all_readings(lookup.path)? {
            for path in route.conditions.excluded_spellings(&path_variant) {
                if !self.find(Lookup { path: &path, ..lookup }).is_some_and(|other_route| route.covers(other_route)) {
                    return Err(Refusal::BAD_PATH);
                }
            }
        }
        Ok(())
    }

    /// Refuses another spelling of a restricted path. If only a final slash differs, the restricted route takes the request, since
    /// people do type `/admin` for `/admin/`.
    fn apply_guards(
        &self,
        lookup: Lookup<'_>,
        path_variant: &str,
        route: &CompiledRoute,
        route_selection: &mut Selected,
    ) -> Result<(), Refusal> {
        let folded_path = fold(path_variant);
        let guarded_routes = if folded_path == lookup.path { &self.guarded_when_folded } else { &self.guarded };
        let prefix = route.path_prefix();
        let leaves_route =
            !path_variant.starts_with(prefix) && !fold(&decode(path_variant)).starts_with(&*fold(&decode(prefix)));
        for guarded_route in guarded_routes
            .candidates(lookup.host, &folded_path)
            .filter(|guarded_route| guarded_route.matches_connection(lookup))
        {
            // Skip a restricted route that has lower precedence or that matches the request as sent, because `find` already preferred
            // `route` to it. This holds only while the path variant stays under the prefix of `route`.
            if !leaves_route && (guarded_route.precedence < route.precedence || guarded_route.matches(lookup)) {
                continue;
            }
            let Some(path_difference) = guarded_route.compare(Lookup { path: path_variant, ..lookup }, &folded_path)
            else {
                continue;
            };
            let bypasses_restriction =
                route_selection.route.shares_target_with(guarded_route) && !route_selection.route.covers(guarded_route);
            match path_difference {
                Difference::Spelling
                    if bypasses_restriction
                        || (guarded_route.may_refuse() && guarded_route.precedence > route.precedence) =>
                {
                    return Err(Refusal::BAD_PATH);
                }
                Difference::FinalSlash if bypasses_restriction => {
                    if !guarded_route.covers(&route_selection.route) {
                        return Err(Refusal::BAD_PATH);
                    }
                    route_selection.route = guarded_route.clone();
                }
                _ => route_selection.add_limits_of(guarded_route),
            }
        }
        Ok(())
    }

    /// Prevents a plain HTTP route from bypassing the access restrictions and limits of an HTTPS route to the same backend, or from
    /// requesting that route's credentials unencrypted. This is checked for each request, because the two routes' matching rules can
    /// overlap arbitrarily.
    pub(crate) fn apply_https_routes(&self, lookup: Lookup<'_>, route_selection: &mut Selected) -> Result<(), Refusal> {
        let route = route_selection.route.clone();
        let https_lookup = Lookup { scheme: Scheme::Https, ..lookup };
        let is_https_counterpart =
            |other_route: &CompiledRoute| other_route.serves(Scheme::Https) && route.shares_target_with(other_route);
        let is_http_allowed = |https_route: &CompiledRoute| {
            route.covers(https_route)
                && if https_route.matches_connection(https_lookup) {
                    !https_route.protection.needs_credentials()
                } else {
                    // The HTTPS route would not match this client's connection. Serving the request over HTTP is then allowed, provided
                    // that the HTTP route has some access restriction too.
                    route.restricts_access()
                }
        };
        let mut https_routes = Vec::new();
        for path in &all_readings(lookup.path)? {
            let folded_path = fold(path);
            let candidates = self.guarded.candidates(lookup.host, &folded_path);
            https_routes.extend(candidates.filter(|it| {
                is_https_counterpart(it) && it.compare(Lookup { path, ..lookup }, &folded_path).is_some()
            }));
        }
        if https_routes.is_empty() {
            return Ok(());
        }
        // Allow the request over HTTP if the route that would actually serve it over HTTPS is no more restricted, as with a public path
        // below a protected one. That route's limits still apply.
        if let Some(https_selection) = self
            .select_by_path(https_lookup)
            .ok()
            .filter(|it| is_https_counterpart(&it.route) && is_http_allowed(&it.route))
        {
            https_selection
                .limited_by
                .iter()
                .chain([&https_selection.route])
                .for_each(|https_route| route_selection.add_limits_of(https_route));
            return Ok(());
        }
        route_selection.needs_https = !https_routes.iter().all(|https_route| is_http_allowed(https_route));
        for https_route in https_routes {
            if !route_selection.needs_https && https_route.matches_connection(https_lookup) {
                route_selection.add_limits_of(https_route);
            }
        }
        Ok(())
    }
}
