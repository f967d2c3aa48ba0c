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
    tombstones: HostIndex,
    /// The routes and tombstones of removed routes that are guarded against other spellings of their paths, indexed by case-folded path.
    guarded: HostIndex,
    /// The few entries of `guarded` that must be checked even for a path without upper-case letters and escapes.
    guarded_when_folded: HostIndex,
}

pub(crate) struct Selected {
    pub route: Arc<CompiledRoute>,
    /// The request is redirected, although the route is for HTTP.
    pub needs_https: bool,
    /// The routes whose limits apply too, because they would take the request in another spelling or over HTTPS.
    pub limited_by: Vec<Arc<CompiledRoute>>,
}

impl Selected {
    fn add_limits_of(&mut self, other: &Arc<CompiledRoute>) {
        let is_known = self.limited_by.iter().chain([&self.route]).any(|it| Arc::ptr_eq(it, other));
        if !is_known && other.limits().next().is_some() && self.route.shares_target_with(other) {
            self.limited_by.push(other.clone());
        }
    }
}

impl Router {
    pub(crate) fn insert(&mut self, route: &Arc<CompiledRoute>) {
        let index = if route.is_tombstone() { &mut self.tombstones } else { &mut self.routes };
        index.insert(route.path_prefix(), route);
        if let Some(guard) = &route.guard {
            self.guarded.insert(guard.prefix(), route);
            if guard.applies_to_folded_paths {
                self.guarded_when_folded.insert(guard.prefix(), route);
            }
        }
    }

    /// The route of a request with a normalised path.
    pub(crate) fn select(&self, lookup: Lookup<'_>) -> Result<Selected, Refusal> {
        let mut selected = self.select_by_path(lookup)?;
        if selected.route.is_http_router && !self.guarded.is_empty() {
            self.apply_https_routes(lookup, &mut selected)?;
        }
        Ok(selected)
    }

    /// The best of the matching routes that serve this scheme, rather than redirect it.
    pub(crate) fn find_served(&self, lookup: Lookup<'_>) -> Option<&Arc<CompiledRoute>> {
        let candidates = self.routes.candidates(lookup.host, lookup.path);
        let served = candidates.filter(|route| route.serves(lookup.scheme) && route.matches(lookup));
        served.max_by_key(|route| (route.precedence, route.may_refuse()))
    }

    /// Traefik reads `/a/.` as `/a` rather than `/a/`, and compares a pattern with a host's final dots. Refuses the request if
    /// that would select a stricter router than `route`.
    pub(crate) fn check_final_dots(
        &self,
        lookup: Lookup<'_>,
        host_header: &[u8],
        route: &CompiledRoute,
    ) -> Result<(), Refusal> {
        let trailing_dots = host_header.iter().skip(lookup.host.len()).take_while(|byte| **byte == b'.').count();
        let path = lookup.path.strip_suffix('/').filter(|it| !it.is_empty() && !lookup.head.uri.path().ends_with('/'));
        if (trailing_dots == 0 && path.is_none()) || route.matcher.priority.is_none() {
            return Ok(());
        }
        let lookup = Lookup { path: path.unwrap_or(lookup.path), ..lookup };
        let host_with_dots = [lookup.host, &".".repeat(trailing_dots)].concat();
        let served = self.routes.candidates(lookup.host, lookup.path).filter(|other| other.serves(lookup.scheme));
        let matching = served.filter(|other| match other.matcher.host {
            HostMatch::Any | HostMatch::Regex(_) => other.matches(Lookup { host: &host_with_dots, ..lookup }),
            _ => trailing_dots <= 1 && other.matches(lookup),
        });
        match matching.max_by_key(|other| (other.precedence, other.may_refuse())) {
            Some(other) if route.steps.is_ok() && !route.covers(other) => {
                Err(Refusal(http::StatusCode::BAD_REQUEST, "The final dot of the host or path is ambiguous.\n"))
            }
            _ => Ok(()),
        }
    }

    /// Whether exactly this spelling of the path selects `route`.
    pub(crate) fn leads_to(&self, lookup: Lookup<'_>, route: &Arc<CompiledRoute>) -> bool {
        self.find(lookup).is_some_and(|other| Arc::ptr_eq(other, route))
    }

    fn find(&self, lookup: Lookup<'_>) -> Option<&Arc<CompiledRoute>> {
        let matching = self.routes.candidates(lookup.host, lookup.path).filter(|route| route.matches(lookup));
        let route = matching.max_by_key(|route| {
            (route.precedence, route.serves(lookup.scheme), route.steps.is_err(), !route.protection.is_empty())
        })?;
        let mut tombstones = self.tombstones.candidates(lookup.host, lookup.path);
        tombstones
            .find(|it| it.precedence > route.precedence && it.matches(lookup) && !route.covers(it))
            .or(Some(route))
    }

    /// Keeps `/public/..%2Fadmin` and `/ADMIN` from avoiding the authentication of `/admin`.
    fn select_by_path(&self, lookup: Lookup<'_>) -> Result<Selected, Refusal> {
        let route = self.find(lookup).ok_or(Refusal::NO_ROUTE)?;
        if !other_readings(lookup.path).iter().all(|path| self.leads_to(Lookup { path, ..lookup }, route)) {
            return Err(Refusal::BAD_PATH);
        }
        // An escape must not hide a character that a pattern excludes.
        if lookup.path.contains('%')
            && route
                .conditions
                .paths()
                .chain([&route.matcher.path])
                .any(|it| matches!(it, PathMatch::Regex(text) if !text.contains('%')))
            && all_readings(lookup.path)?.iter().any(|interpretation| {
                self.find(Lookup { path: &normalize_path(interpretation), ..lookup })
                    .is_some_and(|it| !route.covers(it))
            })
        {
            return Err(Refusal::BAD_PATH);
        }
        self.check_exclusions(lookup, route)?;
        let mut selected = Selected { route: route.clone(), needs_https: false, limited_by: Vec::new() };
        if !self.guarded.is_empty() {
            for interpretation in all_readings(lookup.path)? {
                self.apply_guards(lookup, &interpretation, route, &mut selected)?;
            }
        }
        Ok(selected)
    }

    /// Keeps `/ADMIN` from a route with ``!PathPrefix(`/admin`)``, unless `/admin` is served with no more protection.
    fn check_exclusions(&self, lookup: Lookup<'_>, route: &CompiledRoute) -> Result<(), Refusal> {
        if route.conditions.paths().next().is_none() || route.destination.is_none() {
            return Ok(());
        }
        for interpretation in all_readings(lookup.path)? {
            for path in route.conditions.excluded_spellings(&interpretation) {
                if !self.find(Lookup { path: &path, ..lookup }).is_some_and(|other| route.covers(other)) {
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
        interpretation: &str,
        route: &CompiledRoute,
        selected: &mut Selected,
    ) -> Result<(), Refusal> {
        let folded = fold(interpretation);
        let index = if folded == lookup.path { &self.guarded_when_folded } else { &self.guarded };
        let prefix = route.path_prefix();
        let leaves_route =
            !interpretation.starts_with(prefix) && !fold(&decode(interpretation)).starts_with(&*fold(&decode(prefix)));
        for other in index.candidates(lookup.host, &folded).filter(|other| other.matches_connection(lookup)) {
            // `find` has already decided between the routes that match.
            if !leaves_route && (other.precedence < route.precedence || other.matches(lookup)) {
                continue;
            }
            let Some(difference) = other.compare(Lookup { path: interpretation, ..lookup }, &folded) else { continue };
            let is_exposed = selected.route.shares_target_with(other) && !selected.route.covers(other);
            match difference {
                Difference::Spelling if is_exposed || (other.may_refuse() && other.precedence > route.precedence) => {
                    return Err(Refusal::BAD_PATH);
                }
                // The route may still exist, and then its tombstone has no effect.
                Difference::FinalSlash
                    if is_exposed && !(other.is_tombstone() && self.has_successor(lookup, other)) =>
                {
                    if !other.is_tombstone() && !other.covers(&selected.route) {
                        return Err(Refusal::BAD_PATH);
                    }
                    selected.route = other.clone();
                }
                _ => selected.add_limits_of(other),
            }
        }
        Ok(())
    }

    fn has_successor(&self, lookup: Lookup<'_>, tombstone: &CompiledRoute) -> bool {
        self.routes.candidates(lookup.host, tombstone.path_prefix()).any(|route| route.matcher == tombstone.matcher)
    }

    /// Keeps an HTTP router from avoiding the restrictions and limits of an HTTPS route, or asking for its credentials in the clear.
    /// Their rules may overlap in any way, so this is decided for each request.
    pub(crate) fn apply_https_routes(&self, lookup: Lookup<'_>, selected: &mut Selected) -> Result<(), Refusal> {
        let route = selected.route.clone();
        let https_lookup = Lookup { scheme: Scheme::Https, ..lookup };
        let is_https_counterpart =
            |other: &CompiledRoute| other.serves(Scheme::Https) && route.shares_target_with(other);
        let is_safe = |counterpart: &CompiledRoute| {
            route.covers(counterpart)
                && if counterpart.matches_connection(https_lookup) {
                    counterpart.is_tombstone() || !counterpart.protection.needs_credentials()
                } else {
                    // The HTTPS route is for other clients, so it is enough that this router has an access restriction of its own.
                    route.restricts_access()
                }
        };
        let mut counterparts = Vec::new();
        for path in &all_readings(lookup.path)? {
            let folded = fold(path);
            let candidates = self.guarded.candidates(lookup.host, &folded);
            counterparts.extend(
                candidates
                    .filter(|it| is_https_counterpart(it) && it.compare(Lookup { path, ..lookup }, &folded).is_some()),
            );
        }
        if counterparts.is_empty() {
            return Ok(());
        }
        // Another route may make this request an exception over HTTPS too.
        if let Some(https_selection) =
            self.select_by_path(https_lookup).ok().filter(|it| is_https_counterpart(&it.route) && is_safe(&it.route))
        {
            https_selection
                .limited_by
                .iter()
                .chain([&https_selection.route])
                .for_each(|counterpart| selected.add_limits_of(counterpart));
            return Ok(());
        }
        match counterparts
            .iter()
            .copied()
            .filter(|counterpart| !is_safe(counterpart))
            .min_by_key(|counterpart| counterpart.is_tombstone())
        {
            // Browsers would remember a redirect for longer than a tombstone lasts.
            Some(counterpart) if counterpart.is_tombstone() => selected.route = counterpart.clone(),
            Some(_) => selected.needs_https = true,
            None => counterparts
                .iter()
                .filter(|it| it.matches_connection(https_lookup))
                .for_each(|it| selected.add_limits_of(it)),
        }
        Ok(())
    }
}
