//! Detects HTTP routes that would lose their access restrictions, or stop being served, after a change to Traefik labels or to the Traefik
//! configuration.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use itertools::Itertools;
use skep_routes::{Context, Matcher, Resolved, Route, Schemes};

use super::context::{base_context, parse_traefik};
use super::{age_order, parse_declaration};
use crate::api::TraefikConfig;
use crate::error::Error;
use crate::store::View;

/// Rejects a change if errors in its Traefik labels would disable a currently served HTTP route or remove the route's access restrictions.
/// `resolve_route_tables` returns the route tables before and after the change.
pub(crate) fn check_no_route_breaks(
    view: &View,
    resolve_route_tables: impl FnOnce() -> [Arc<Resolved>; 2],
) -> Result<(), Error> {
    if !view.reads_traefik_labels() || view.enabled_proxy().is_none() {
        return Ok(());
    }
    let [old_routes, new_routes] = resolve_route_tables();
    old_routes.breakage_in(&new_routes).map_or(Ok(()), |message| Err(Error::bad_argument(message)))
}

/// Finds the routes that `new_config` would expose or stop serving, and describes the effect on each.
pub(crate) fn find_regressions(view: &View, new_config: &TraefikConfig) -> BTreeMap<String, String> {
    let stored_config = view.record::<TraefikConfig>("");
    let serves_traefik_routes = view.reads_traefik_labels() && view.enabled_proxy().is_some();
    let mut regressions = BTreeMap::new();
    if stored_config.is_none() && !serves_traefik_routes {
        return regressions;
    }
    let old_config = stored_config.cloned().unwrap_or_default();
    let (old_routes, new_routes) = (resolve(view, &old_config), resolve(view, new_config));
    let (old_routes, new_routes) = (served_routes(&old_routes), served_routes(&new_routes));
    let mut add_regression = |(service, matcher, _): &Key<'_>, effect: &str| {
        // If a route has several regression messages, keep the one that sorts last, so that the result does not depend on hash map
        // iteration order.
        let recorded_effect = regressions.entry(format!("route {matcher} of {service}")).or_insert_with(String::new);
        *recorded_effect = effect.max(recorded_effect.as_str()).to_owned();
    };
    for (key, route) in &old_routes {
        match new_routes.get(key) {
            Some(new_route) if !new_route.protection().covers(&route.protection()) => {
                add_regression(key, "its authentication or allow list would be removed or changed");
            }
            // Another route may take over the requests of a route that disappears. HTTP requests are merely redirected if HTTPS is still
            // served.
            None if (serves_traefik_routes || !route.protection().is_empty())
                && !new_routes.contains_key(&(key.0, key.1.clone(), Schemes::Https)) =>
            {
                add_regression(key, "it would no longer be served");
            }
            _ => {}
        }
    }
    let may_lift_restrictions = !old_config.static_options.is_empty()
        && old_config.static_options != new_config.static_options
        || old_config.dynamic_options.keys().any(|key| !new_config.dynamic_options.contains_key(key));
    for key in new_routes.keys().filter(|key| !old_routes.contains_key(key)) {
        if key.2 == Schemes::Http && old_routes.contains_key(&(key.0, key.1.clone(), Schemes::Https)) {
            add_regression(key, "it would also be served over plain HTTP");
        } else if may_lift_restrictions {
            add_regression(key, "it is hidden, redirected or refused now, and would be served");
        }
    }
    regressions
}

/// The routes that the swarm would have if it read Traefik's labels with this configuration.
fn resolve(view: &View, config: &TraefikConfig) -> Resolved {
    let route_context = Context { traefik: Some(parse_traefik(config)), ..base_context(view) };
    let services =
        view.services().values().filter(|service| !service.pending_delete).sorted_by_key(|service| age_order(service));
    let declarations = services
        .map(|service| parse_declaration(&service.id, &service.spec, route_context.traefik.as_deref()))
        .collect_vec();
    skep_routes::resolve_with(&declarations.iter().collect_vec(), &route_context)
}

/// Identifies an HTTP route when two route tables are compared: the service name, the request matcher with its schemes cleared, and a
/// single scheme (HTTP or HTTPS).
type Key<'a> = (&'a str, Matcher, Schemes);

/// The routes by which requests reach a task.
fn served_routes(resolved: &Resolved) -> HashMap<Key<'_>, &Route> {
    let mut routes_by_key = HashMap::new();
    for service in &resolved.services {
        for route in service.routes.iter().filter(|route| route.error.is_none() && route.target.is_some()) {
            let http_scheme =
                (route.matcher.schemes != Schemes::Https && !route.redirects_to_https()).then_some(Schemes::Http);
            let https_scheme = (route.matcher.schemes != Schemes::Http).then_some(Schemes::Https);
            for scheme in http_scheme.into_iter().chain(https_scheme) {
                let matcher = Matcher { schemes: Schemes::Both, ..route.matcher.clone() };
                routes_by_key.insert((service.service_name.as_str(), matcher, scheme), route);
            }
        }
    }
    routes_by_key
}
