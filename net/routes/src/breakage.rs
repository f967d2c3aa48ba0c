//! Detects when a change introduces errors in Traefik labels that would break a working route or remove its access restrictions.

use std::collections::BTreeMap;

use crate::traefik::LABELS;
use crate::{Difference, Resolved, Route, Severity};

impl Resolved {
    /// Returns a message if new errors in `new_table` would break a currently working route or remove its access restrictions. The message
    /// names the route and the errors. A route or restriction that is removed without any error is assumed to be removed on purpose.
    pub fn breakage_in(&self, new_table: &Self) -> Option<String> {
        const CAUSES_SHOWN_MAX: usize = 4;
        let mut causes = BTreeMap::<_, Vec<&Difference>>::new();
        for difference in new_table
            .differences
            .iter()
            .filter(|difference| difference.severity == Severity::Refused || difference.subject == LABELS)
        {
            if self.differences.binary_search(difference).is_err() {
                let id = if difference.service_id.is_empty() { crate::FILE_PROVIDER } else { &difference.service_id };
                causes.entry(id).or_default().push(difference);
            }
        }
        causes.into_iter().find_map(|(id, causes)| {
            let (service, route) = self.broken_route(new_table, id)?;
            let causes = causes.iter().take(CAUSES_SHOWN_MAX).map(|difference| format!("{}: {}", difference.subject, difference.message));
            Some(format!(
                "route {} of service {service} would stop being served, or lose its protection: {}. Correct the labels, or \
                 first remove that router or set traefik.enable=false. To rename or move a middleware, define the new one \
                 first, and remove the old one when no router uses it",
                route.matcher,
                Vec::from_iter(causes).join("; ")
            ))
        })
    }

    /// Finds a currently working route that the service `changed_service_id` breaks in `new_table`, by losing it, shadowing it with an
    /// invalid route, or failing to take it over. Returns the name of the route's current service, and the route.
    fn broken_route(&self, new_table: &Self, changed_service_id: &str) -> Option<(&str, &Route)> {
        let was_refused = |new: &Route| {
            self.routes_of(changed_service_id)
                .any(|old_route| old_route.error.is_some() && old_route.matcher == new.matcher)
        };
        let newly_refused =
            Vec::from_iter(new_table.routes_of(changed_service_id).filter(|it| it.error.is_some() && !was_refused(it)));
        let is_route_lost = |old_route: &Route| {
            let mut new_routes = new_table.services.iter().flat_map(|it| &it.routes);
            !new_routes.any(|new| {
                new.error.is_none()
                    && new.matcher == old_route.matcher
                    && new.protection().covers(&old_route.protection())
            })
        };
        let blocked_by_invalid = |old_route: &Route| {
            newly_refused.iter().map(|it| &it.matcher).any(|new| {
                let overrides_old_route = new.conditions.is_empty() && new.priority > old_route.matcher.priority;
                new.host == old_route.matcher.host
                    && new.path == old_route.matcher.path
                    && (overrides_old_route || is_route_lost(old_route))
            })
        };
        // Also consider routes of other services that are being moved to this one. Errors in this service's Traefik labels may drop such a
        // route's middlewares, or make its rule unparsable so that the route disappears.
        let may_hide_route = self.routes_of(changed_service_id).next().is_none()
            || new_table.problems.iter().any(|it| it.service_id == changed_service_id);
        let may_have_moved = |old_route: &Route| {
            let has_same_host_path =
                |new: &Route| new.matcher.host == old_route.matcher.host && new.matcher.path == old_route.matcher.path;
            new_table.routes_of(changed_service_id).any(has_same_host_path)
                || (may_hide_route && !new_table.services.iter().flat_map(|it| &it.routes).any(has_same_host_path))
        };
        self.services.iter().find_map(|service| {
            let mut served_routes = service.routes.iter().filter(|it| it.error.is_none());
            let route = served_routes.find(|old_route| {
                ((service.service_id == changed_service_id || may_have_moved(old_route)) && is_route_lost(old_route))
                    || blocked_by_invalid(old_route)
            })?;
            Some((service.service_name.as_str(), route))
        })
    }

    fn routes_of(&self, id: &str) -> impl Iterator<Item = &Route> {
        self.services.iter().filter(move |it| it.service_id == id).flat_map(|it| &it.routes)
    }
}
