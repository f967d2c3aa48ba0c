//! Compares how two route tables treat each request: who may send it, whether it needs TLS, and whether it is served at all.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};

use crate::config::ServiceRoutes;
use crate::overlap::{Overlaps, has_same_requests};
use crate::protection::uncovered_checks;
use crate::{HostMatch, Matcher, Middleware, Resolved, Route, Schemes};

/// A route, and the service that declares it.
pub type OwnedRoute<'a> = (&'a ServiceRoutes, &'a Route);

/// Requests that a change protects less well.
#[derive(Debug, Clone)]
pub struct Weakening<'a> {
    /// The route that took the requests.
    pub before: OwnedRoute<'a>,
    /// The route that takes them now. If it has an error, its protection is unknown.
    pub after: OwnedRoute<'a>,
    /// The affected requests.
    pub region: Matcher,
    /// The passwords, forward authentications and allow lists that are removed or changed.
    pub lost_checks: Vec<Middleware>,
    /// Whether the requests needed HTTPS, and no longer do.
    pub loses_tls: bool,
    /// Whether a protected route for exactly these requests is still declared, but has lost them to a wider one.
    pub is_outranked: bool,
}

impl Weakening<'_> {
    /// Whether the route itself has changed, and has not left its requests to another.
    pub fn is_same_route(&self) -> bool {
        has_same_requests(&self.before.1.matcher, &self.after.1.matcher)
    }
}

/// A table's routes by exact host. Those with another kind of host are under `None`.
struct Index<'a>(HashMap<Option<&'a str>, Vec<OwnedRoute<'a>>>);

fn exact_host(matcher: &Matcher) -> Option<&str> {
    if let HostMatch::Exact(name) = &matcher.host { Some(name) } else { None }
}

fn all_routes(table: &Resolved) -> impl Iterator<Item = OwnedRoute<'_>> {
    table.services.iter().flat_map(|service| service.routes.iter().map(move |route| (service, route)))
}

impl<'a> Index<'a> {
    fn new(table: &'a Resolved) -> Self {
        let mut by_host = HashMap::<_, Vec<_>>::new();
        all_routes(table).for_each(|owned| by_host.entry(exact_host(&owned.1.matcher)).or_default().push(owned));
        Self(by_host)
    }

    /// The routes that may have a host in common with `matcher`.
    fn near(&self, matcher: &Matcher) -> Vec<OwnedRoute<'a>> {
        match exact_host(matcher) {
            None => self.0.values().flatten().copied().collect(),
            host => [host, None].iter().filter_map(|host| self.0.get(host)).flatten().copied().collect(),
        }
    }

    fn has(&self, route: &Route) -> bool {
        self.0.get(&exact_host(&route.matcher)).is_some_and(|routes| routes.iter().any(|(_, other)| *other == route))
    }

    /// The route that the proxy selects for the requests of `region`.
    fn select(&self, overlaps: &Overlaps, region: &Matcher, scheme: Schemes) -> Option<OwnedRoute<'a>> {
        let takes = |route: &Route| {
            (scheme == Schemes::Http || serves(route, scheme) || route.matcher.priority.is_none())
                && overlaps.contains(&route.matcher, region)
        };
        let selected = self.near(region).into_iter().filter(|(_, route)| takes(route)).max_by_key(|(_, route)| {
            (route.matcher.precedence(), serves(route, scheme), route.error.is_some(), !route.protection().is_empty())
        })?;
        // The proxy redirects a plain HTTP router's requests to a stricter HTTPS route with the same target.
        let (route, is_router) = (selected.1, selected.1.matcher.priority.is_some());
        let is_stricter = |(_, other): &OwnedRoute<'_>| {
            other.target == route.target && !route.protection().covers(&other.protection())
        };
        let is_plain_router = is_router && route.matcher.schemes == Schemes::Http && !route.redirects_to_https();
        let over_https = is_plain_router.then(|| self.select(overlaps, region, Schemes::Https)).flatten();
        over_https.filter(is_stricter).or(Some(selected))
    }

    /// A route's requests and checks. A rule on the client's address is an allow list if no route serves the other clients.
    fn requests_and_checks(&self, overlaps: &Overlaps, route: &Route) -> (Matcher, Vec<Middleware>) {
        let (mut matcher, mut checks) = (route.matcher.clone(), route.protection().0);
        let clients = std::mem::take(&mut matcher.clients);
        if clients.is_empty() || self.near(&matcher).iter().any(|(_, it)| overlaps.contains(&it.matcher, &matcher)) {
            matcher.clients = clients;
        } else {
            checks.push(Middleware::Allow(clients));
        }
        (matcher, checks)
    }
}

fn serves(route: &Route, scheme: Schemes) -> bool {
    route.matcher.schemes == scheme || route.matcher.schemes == Schemes::Both
}

/// Whether requests with this scheme get past the redirect to HTTPS.
fn admits(route: &Route, scheme: Schemes) -> bool {
    serves(route, scheme) && (scheme == Schemes::Https || !route.redirects_to_https())
}

impl Route {
    /// Whether it has a check, or needs HTTPS.
    pub fn is_protected(&self) -> bool {
        !admits(self, Schemes::Http) || !self.protection().is_empty()
    }
}

impl Resolved {
    /// The requests that `after` protects less well than this table, in the order of their routes.
    pub fn weakenings_in<'a>(&'a self, after: &'a Self) -> Vec<Weakening<'a>> {
        let (old_index, new_index, overlaps) = (Index::new(self), Index::new(after), Overlaps::default());
        let mut pairs = Vec::new();
        // Two routes that are in both tables have the same precedence in both.
        for old in all_routes(self).filter(|(_, route)| !new_index.has(route)) {
            pairs.extend(new_index.near(&old.1.matcher).into_iter().map(|new| (old, new)));
        }
        for new in all_routes(after).filter(|(_, route)| !old_index.has(route)) {
            // A new route to other tasks exposes nothing of a route that stays.
            let is_exposed = |(_, old): &OwnedRoute<'_>| new_index.has(old) && target_of(old) == target_of(new.1);
            pairs.extend(old_index.near(&new.1.matcher).into_iter().filter(is_exposed).map(|old| (old, new)));
        }
        let compare = |(before, after): (OwnedRoute<'a>, OwnedRoute<'a>)| {
            let ((_, old), (_, new)) = (before, after);
            let (old_requests, old_checks) = old_index.requests_and_checks(&overlaps, old);
            let region = overlaps.narrow(&new.matcher, &old_requests)?;
            let sample = overlaps.narrow(&old.matcher, &new.matcher)?;
            let is_taken_over = |scheme| {
                let selects =
                    |index: &Index<'_>, route| index.select(&overlaps, &sample, scheme).is_some_and(|it| it.1 == route);
                (new.error.is_some() || new.target.is_some() && admits(new, scheme))
                    && selects(&old_index, old)
                    && selects(&new_index, new)
            };
            let mut new_checks = new.protection().0;
            new_checks
                .extend((!new.matcher.clients.is_empty()).then(|| Middleware::Allow(new.matcher.clients.clone())));
            let mut lost_checks = uncovered_checks(&old_checks, &new_checks);
            if !lost_checks.is_empty() && ![Schemes::Https, Schemes::Http].into_iter().any(is_taken_over) {
                lost_checks.clear();
            }
            let loses_tls = old.error.is_none()
                && new.error.is_none()
                && !admits(old, Schemes::Http)
                && is_taken_over(Schemes::Http);
            let still_protects =
                |(_, it): &OwnedRoute<'_>| has_same_requests(&it.matcher, &region) && !it.protection().is_empty();
            (loses_tls || !lost_checks.is_empty()).then(|| Weakening {
                is_outranked: !has_same_requests(&new.matcher, &region)
                    && new_index.near(&region).iter().any(still_protects),
                before,
                after,
                region: region.clone(),
                lost_checks,
                loses_tls,
            })
        };
        let by_name = pairs.into_iter().filter_map(compare).enumerate();
        let by_name = by_name.map(|(index, it)| ((it.region.to_string(), it.after.0.service_name.as_str(), index), it));
        BTreeMap::from_iter(by_name).into_values().collect()
    }

    /// The routes of each host that loses a protection in `after`, under the new hosts that lead to the same target. That is a rename, or
    /// another way to the tasks that still need the protection.
    pub fn under_new_hosts(&self, after: &Self) -> Vec<ServiceRoutes> {
        let (old_index, new_index) = (Index::new(self), Index::new(after));
        let mut renamed = Vec::new();
        let loses_protection = |(host, routes): &(&Option<&str>, &Vec<OwnedRoute<'_>>)| {
            let Some(new_routes) = new_index.0.get(host) else { return true };
            let is_covered = |old: &Route| {
                let is_twin = |new: &Route| has_same_requests(&old.matcher, &new.matcher);
                new_routes.iter().any(|(_, new)| is_twin(new) && new.protection().covers(&old.protection()))
            };
            routes.iter().any(|(_, old)| !old.protection().is_empty() && !is_covered(old))
        };
        for (_, old_routes) in old_index.0.iter().filter(|(host, _)| host.is_some()).filter(loses_protection) {
            let is_successor = |(_, new): &&OwnedRoute<'_>| {
                exact_host(&new.matcher).is_some_and(|host| !old_index.0.contains_key(&Some(host)))
                    && old_routes.iter().any(|(_, old)| old.is_protected() && old.target == new.target)
            };
            for (_, new) in new_index.0.values().filter_map(|routes| routes.iter().find(is_successor)) {
                renamed.extend(old_routes.iter().map(|(service, old)| {
                    let matcher = Matcher { host: new.matcher.host.clone(), ..old.matcher.clone() };
                    ServiceRoutes { routes: vec![Route { matcher, ..(*old).clone() }], ..(*service).clone() }
                }));
            }
        }
        renamed.sort_by_key(|service| Vec::from_iter(service.routes.iter().map(|it| it.matcher.to_string())));
        renamed
    }

    /// The protected routes whose tasks can be reached at the same path without any check, each with the open route that leads there. That
    /// is a route on another host, or one that takes precedence.
    pub fn bypasses(&self) -> Vec<(&Route, &Route)> {
        let (index, overlaps) = (OnceCell::new(), Overlaps::default());
        let mut bypasses = Vec::new();
        for routes in self.services.iter().map(|service| &service.routes) {
            let is_open = |route: &&Route| route.error.is_none() && route.protection().is_empty();
            let protected = routes.iter().filter(|route| route.target.is_some() && !route.protection().is_empty());
            for route in protected {
                for open in routes.iter().filter(|open| open.target == route.target).filter(is_open) {
                    let requests = Matcher { host: open.matcher.host.clone(), ..route.matcher.clone() };
                    let is_taken = |scheme| {
                        let index = index.get_or_init(|| Index::new(self));
                        admits(open, scheme)
                            && index.select(&overlaps, &requests, scheme).is_some_and(|it| it.1 == open)
                    };
                    let has_other_clients = !open.matcher.clients.is_empty() || !open.matcher.conditions.is_empty();
                    if !has_other_clients && [Schemes::Https, Schemes::Http].into_iter().any(is_taken) {
                        bypasses.push((route, open));
                    }
                }
            }
        }
        bypasses
    }

    /// The working routes that `after` lacks, or answers with an error.
    pub fn unserved_in<'a>(&'a self, after: &'a Self) -> Vec<OwnedRoute<'a>> {
        let (old_index, new_index, overlaps) = (Index::new(self), Index::new(after), Overlaps::default());
        let has_errors = all_routes(after).any(|(_, route)| route.error.is_some());
        let is_unserved = |(_, old): &OwnedRoute<'a>| {
            let is_broken = |index: &Index<'_>, scheme| {
                index.select(&overlaps, &old.matcher, scheme).is_some_and(|(_, it)| it.error.is_some())
            };
            let is_successor = |(_, new): &OwnedRoute<'_>| {
                has_same_requests(&old.matcher, &new.matcher)
                    && (serves(new, Schemes::Https) || !serves(old, Schemes::Https))
            };
            let scheme = if serves(old, Schemes::Https) { Schemes::Https } else { Schemes::Http };
            !new_index.near(&old.matcher).iter().any(is_successor)
                || has_errors && is_broken(&new_index, scheme) && !is_broken(&old_index, scheme)
        };
        // A route with an error has checks only if they are held.
        all_routes(self)
            .filter(|(_, route)| route.error.is_none() || !route.protection().is_empty())
            .filter(is_unserved)
            .collect()
    }

    /// Returns a message if `new_table` has new errors in Traefik's labels, and no longer serves a working route or protects it less well.
    /// Without such errors, the change is assumed to be on purpose.
    pub fn breakage_in(&self, new_table: &Self) -> Option<String> {
        const CAUSES_SHOWN_MAX: usize = 4;
        let is_error =
            |it: &&crate::Difference| it.severity == crate::Severity::Refused || it.subject == crate::traefik::LABELS;
        let errors =
            new_table.differences.iter().filter(is_error).filter(|it| self.differences.binary_search(it).is_err());
        let causes = Vec::from_iter(errors.take(CAUSES_SHOWN_MAX).map(|it| format!("{}: {}", it.subject, it.message)));
        causes.first()?;
        let weakened = self.weakenings_in(new_table).into_iter().filter(|it| !it.lost_checks.is_empty());
        let (service, route) = self.unserved_in(new_table).into_iter().chain(weakened.map(|it| it.before)).next()?;
        Some(format!(
            "route {} of service {} would stop being served, or lose its protection: {}. Correct the labels. To rename or move a \
             middleware, define the new one first, and remove the old one when no router uses it",
            route.matcher,
            service.service_name,
            causes.join("; ")
        ))
    }
}

fn target_of(route: &Route) -> Option<&str> {
    route.target.as_ref().map(|target| target.service_id.as_str())
}
