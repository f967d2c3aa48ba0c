//! Selects a request's route, such that no other spelling or scheme avoids a restriction.

use std::sync::Arc;

use skep_routes::{PathMatch, normalize_path};

use crate::Scheme;
use crate::guard::Difference;
use crate::index::HostIndex;
use crate::path::{decode, fold, other_readings};
use crate::refusal::Refusal;
use crate::route::{CompiledRoute, Lookup};

#[derive(Default)]
pub(crate) struct Router {
    routes: HostIndex,
    tombstones: HostIndex,
    /// The routes and tombstones that have a guard, by folded path.
    guarded: HostIndex,
    /// The few of those that a path without capitals and escapes must be compared with.
    guarded_when_folded: HostIndex,
}

pub(crate) struct Selected<'a> {
    pub route: &'a Arc<CompiledRoute>,
    /// The request is redirected, although the route is for HTTP.
    pub needs_https: bool,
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
    pub(crate) fn select(&self, lookup: Lookup<'_>) -> Result<Selected<'_>, Refusal> {
        let route = self.select_by_path(lookup)?;
        Ok(match self.avoided_https_route(lookup, route) {
            // Browsers would remember a redirect for longer than a tombstone lasts.
            Some(twin) if twin.is_tombstone() => Selected { route: twin, needs_https: false },
            twin => Selected { route, needs_https: twin.is_some() },
        })
    }

    /// Whether exactly this spelling of the path has this route.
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
    fn select_by_path(&self, lookup: Lookup<'_>) -> Result<&Arc<CompiledRoute>, Refusal> {
        let route = self.find(lookup).ok_or(Refusal::NO_ROUTE)?;
        let selected = self.apply_guards(lookup, route)?;
        for path in &other_readings(lookup.path) {
            let reading = Lookup { path, ..lookup };
            if !self.leads_to(reading, route) || !Arc::ptr_eq(self.apply_guards(reading, route)?, selected) {
                return Err(Refusal::BAD_PATH);
            }
        }
        // An escape must not hide a character that a pattern excludes.
        if matches!(&route.matcher.path, PathMatch::Regex(text) if lookup.path.contains('%') && !text.contains('%'))
            && self
                .find(Lookup { path: &normalize_path(&decode(lookup.path)), ..lookup })
                .is_some_and(|it| !route.covers(it))
        {
            return Err(Refusal::BAD_PATH);
        }
        Ok(selected)
    }

    /// Refuses another spelling of a restricted path. If only a final slash differs, the restricted route takes the request, since
    /// people do type `/admin` for `/admin/`.
    fn apply_guards<'a>(
        &'a self,
        lookup: Lookup<'_>,
        route: &'a Arc<CompiledRoute>,
    ) -> Result<&'a Arc<CompiledRoute>, Refusal> {
        if self.guarded.is_empty() {
            return Ok(route);
        }
        let folded = fold(lookup.path);
        let index =
            if folded == lookup.path && !folded.contains('%') { &self.guarded_when_folded } else { &self.guarded };
        let mut selected = route;
        for other in index.candidates(lookup.host, &folded) {
            // `find` has already decided between the routes that match.
            if other.precedence < route.precedence
                || !other.may_refuse()
                || !other.matches_connection(lookup)
                || other.matches(lookup)
            {
                continue;
            }
            let is_exposed = || selected.shares_service_with(other) && !selected.covers(other);
            match other.compare(lookup, &folded) {
                Some(Difference::Spelling) if other.precedence > route.precedence || is_exposed() => {
                    return Err(Refusal::BAD_PATH);
                }
                Some(Difference::FinalSlash) if !other.is_tombstone() && is_exposed() => {
                    selected = Some(other).filter(|other| other.covers(selected)).ok_or(Refusal::BAD_PATH)?;
                }
                // The route may still exist, and then its tombstone has no effect.
                Some(Difference::FinalSlash) if is_exposed() && !self.has_successor(lookup, other) => return Ok(other),
                _ => {}
            }
        }
        Ok(selected)
    }

    fn has_successor(&self, lookup: Lookup<'_>, tombstone: &CompiledRoute) -> bool {
        self.routes.candidates(lookup.host, tombstone.path_prefix()).any(|route| route.matcher == tombstone.matcher)
    }

    /// The HTTPS route whose restriction an HTTP router would avoid, or whose credentials it would ask for in the clear. Their rules
    /// may overlap in any way, so this is decided for each request.
    fn avoided_https_route(&self, lookup: Lookup<'_>, route: &CompiledRoute) -> Option<&Arc<CompiledRoute>> {
        if !route.is_http_router || self.guarded.is_empty() {
            return None;
        }
        let secure = Lookup { scheme: Scheme::Https, ..lookup };
        let is_safe = |twin: &CompiledRoute| {
            route.covers(twin)
                && twin.matches_connection(secure)
                && (twin.is_tombstone() || !twin.protection.needs_credentials())
        };
        let mut twins = Vec::new();
        for path in other_readings(lookup.path).iter().map(String::as_str).chain([lookup.path]) {
            let folded = fold(path);
            twins.extend(self.guarded.candidates(lookup.host, &folded).filter(|twin| {
                twin.serves(Scheme::Https)
                    && route.shares_service_with(twin)
                    && !is_safe(twin)
                    && twin.compare(Lookup { path, ..lookup }, &folded).is_some()
            }));
        }
        let twin = twins.into_iter().min_by_key(|twin| twin.is_tombstone())?;
        // Another route may make this request an exception over HTTPS too.
        let is_exception = self
            .select_by_path(secure)
            .is_ok_and(|it| it.serves(Scheme::Https) && route.shares_service_with(it) && is_safe(it));
        (!is_exception).then_some(twin)
    }
}
