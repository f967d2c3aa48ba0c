//! Finds the errors in Traefik's labels by which a change would stop or open a route that is served.

use std::collections::BTreeMap;

use crate::traefik::LABELS;
use crate::{Difference, Resolved, Route, Severity};

impl Resolved {
    /// Describes a route that is served, and the new errors by which `after` stops it or takes its protection. Removing a
    /// route or its protection without an error is deliberate, and so is not reported.
    pub fn breakage_in(&self, after: &Self) -> Option<String> {
        const CAUSES_SHOWN_MAX: usize = 4;
        let mut causes = BTreeMap::<_, Vec<&Difference>>::new();
        for it in after.differences.iter().filter(|it| it.severity == Severity::Refused || it.subject == LABELS) {
            if self.differences.binary_search(it).is_err() {
                let id = if it.service_id.is_empty() { crate::FILE_PROVIDER } else { &it.service_id };
                causes.entry(id).or_default().push(it);
            }
        }
        causes.into_iter().find_map(|(id, causes)| {
            let (service, route) = self.broken_route(after, id)?;
            let causes = causes.iter().take(CAUSES_SHOWN_MAX).map(|it| format!("{}: {}", it.subject, it.message));
            Some(format!(
                "route {} of service {service} would stop being served, or lose its protection: {}. Correct the labels, or \
                 first remove that router or set traefik.enable=false. To rename or move a middleware, define the new one \
                 first, and remove the old one when no router uses it",
                route.matcher,
                Vec::from_iter(causes).join("; ")
            ))
        })
    }

    /// A served route that the service `id` loses, blocks or fails to take over in `after`, and the name of the route's service.
    fn broken_route(&self, after: &Self, id: &str) -> Option<(&str, &Route)> {
        let was_refused = |new: &Route| self.routes_of(id).any(|old| old.error.is_some() && old.matcher == new.matcher);
        let newly_refused = Vec::from_iter(after.routes_of(id).filter(|it| it.error.is_some() && !was_refused(it)));
        let is_lost = |old: &Route| {
            let mut new_routes = after.services.iter().flat_map(|it| &it.routes);
            !new_routes.any(|new| {
                new.error.is_none() && new.matcher == old.matcher && new.protection().covers(&old.protection())
            })
        };
        let is_blocked = |old: &Route| {
            newly_refused.iter().map(|it| &it.matcher).any(|new| {
                let overrides = new.conditions.is_empty() && new.priority > old.matcher.priority;
                new.host == old.matcher.host && new.path == old.matcher.path && (overrides || is_lost(old))
            })
        };
        // A router that moves to this service may arrive without its middlewares, or with a rule that cannot be read.
        let may_hide_route = self.routes_of(id).next().is_none() || after.problems.iter().any(|it| it.service_id == id);
        let may_have_moved = |old: &Route| {
            let is_same = |new: &Route| new.matcher.host == old.matcher.host && new.matcher.path == old.matcher.path;
            after.routes_of(id).any(is_same)
                || (may_hide_route && !after.services.iter().flat_map(|it| &it.routes).any(is_same))
        };
        self.services.iter().find_map(|service| {
            let mut served = service.routes.iter().filter(|it| it.error.is_none());
            let route = served
                .find(|old| ((service.service_id == id || may_have_moved(old)) && is_lost(old)) || is_blocked(old))?;
            Some((service.service_name.as_str(), route))
        })
    }

    fn routes_of(&self, id: &str) -> impl Iterator<Item = &Route> {
        self.services.iter().filter(move |it| it.service_id == id).flat_map(|it| &it.routes)
    }
}
