//! Finds the errors in Traefik's labels by which a change would stop or open a route that is served.

use std::collections::BTreeMap;

use crate::traefik::LABELS;
use crate::{Difference, Resolved, Route, Severity};

impl Resolved {
    /// Describes a route that is served, and the new errors by which `new_table` stops it or takes its protection. Removing a
    /// route or its protection without an error is deliberate, and so is not reported.
    pub fn breakage_in(&self, new_table: &Self) -> Option<String> {
        const CAUSES_SHOWN_MAX: usize = 4;
        let mut causes = BTreeMap::<_, Vec<&Difference>>::new();
        for it in new_table.differences.iter().filter(|it| it.severity == Severity::Refused || it.subject == LABELS) {
            if self.differences.binary_search(it).is_err() {
                let id = if it.service_id.is_empty() { crate::FILE_PROVIDER } else { &it.service_id };
                causes.entry(id).or_default().push(it);
            }
        }
        causes.into_iter().find_map(|(id, causes)| {
            let (service, route) = self.broken_route(new_table, id)?;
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

    /// A served route that the service `id` loses, blocks or fails to take over in `new_table`, and the name of the route's service.
    fn broken_route(&self, new_table: &Self, id: &str) -> Option<(&str, &Route)> {
        let was_refused = |new: &Route| {
            self.routes_of(id).any(|old_route| old_route.error.is_some() && old_route.matcher == new.matcher)
        };
        let newly_refused = Vec::from_iter(new_table.routes_of(id).filter(|it| it.error.is_some() && !was_refused(it)));
        let is_lost = |old_route: &Route| {
            let mut new_routes = new_table.services.iter().flat_map(|it| &it.routes);
            !new_routes.any(|new| {
                new.error.is_none()
                    && new.matcher == old_route.matcher
                    && new.protection().covers(&old_route.protection())
            })
        };
        let is_blocked = |old_route: &Route| {
            newly_refused.iter().map(|it| &it.matcher).any(|new| {
                let overrides_old_route = new.conditions.is_empty() && new.priority > old_route.matcher.priority;
                new.host == old_route.matcher.host
                    && new.path == old_route.matcher.path
                    && (overrides_old_route || is_lost(old_route))
            })
        };
        // A router that moves to this service may arrive without its middlewares, or with a rule that cannot be read.
        let may_hide_route =
            self.routes_of(id).next().is_none() || new_table.problems.iter().any(|it| it.service_id == id);
        let may_have_moved = |old_route: &Route| {
            let has_same_host_path =
                |new: &Route| new.matcher.host == old_route.matcher.host && new.matcher.path == old_route.matcher.path;
            new_table.routes_of(id).any(has_same_host_path)
                || (may_hide_route && !new_table.services.iter().flat_map(|it| &it.routes).any(has_same_host_path))
        };
        self.services.iter().find_map(|service| {
            let mut served_routes = service.routes.iter().filter(|it| it.error.is_none());
            let route = served_routes.find(|old_route| {
                ((service.service_id == id || may_have_moved(old_route)) && is_lost(old_route)) || is_blocked(old_route)
            })?;
            Some((service.service_name.as_str(), route))
        })
    }

    fn routes_of(&self, id: &str) -> impl Iterator<Item = &Route> {
        self.services.iter().filter(move |it| it.service_id == id).flat_map(|it| &it.routes)
    }
}
