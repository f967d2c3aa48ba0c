//! The routes that other labels or another configuration of Traefik would open, or stop serving.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use itertools::Itertools;
use skep_routes::{Context, Matcher, Resolved, Route, Schemes};

use super::context::{base_context, parse_traefik};
use super::{age_order, parse_declaration};
use crate::api::TraefikConfig;
use crate::error::Error;
use crate::store::View;

/// Refuses a change whose errors in Traefik's labels would stop or open a route that the proxy serves. `resolve` gives the routes
/// before and after it.
pub(crate) fn check_no_route_breaks(view: &View, resolve: impl FnOnce() -> [Arc<Resolved>; 2]) -> Result<(), Error> {
    if !view.reads_traefik_labels() || view.enabled_proxy().is_none() {
        return Ok(());
    }
    let [before, after] = resolve();
    before.breakage_in(&after).map_or(Ok(()), |message| Err(Error::bad_argument(message)))
}

/// Finds the routes that the `new` configuration would expose or stop serving, and describes the effect on each.
pub(crate) fn find_regressions(view: &View, new: &TraefikConfig) -> BTreeMap<String, String> {
    let stored = view.record::<TraefikConfig>("");
    let is_live = view.reads_traefik_labels() && view.enabled_proxy().is_some();
    let mut regressions = BTreeMap::new();
    if stored.is_none() && !is_live {
        return regressions;
    }
    let old = stored.cloned().unwrap_or_default();
    let (before, after) = (resolve(view, &old), resolve(view, new));
    let (before, after) = (served_routes(&before), served_routes(&after));
    let mut add_regression = |(service, matcher, _): &Key<'_>, effect: &str| {
        // Pick the same effect for a route regardless of the order in which the tables are read.
        let recorded_effect = regressions.entry(format!("route {matcher} of {service}")).or_insert_with(String::new);
        *recorded_effect = effect.max(recorded_effect.as_str()).to_owned();
    };
    for (key, route) in &before {
        match after.get(key) {
            Some(new_route) if !new_route.protection().covers(&route.protection()) => {
                add_regression(key, "its authentication or allow list would be removed or changed");
            }
            // Another route may take over the requests of a route that disappears. HTTP requests are merely redirected if HTTPS is still
            // served.
            None if (is_live || !route.protection().is_empty())
                && !after.contains_key(&(key.0, key.1.clone(), Schemes::Https)) =>
            {
                add_regression(key, "it would no longer be served");
            }
            _ => {}
        }
    }
    let had_restrictions = !old.static_options.is_empty() && old.static_options != new.static_options
        || old.dynamic_options.keys().any(|key| !new.dynamic_options.contains_key(key));
    for key in after.keys().filter(|key| !before.contains_key(key)) {
        if key.2 == Schemes::Http && before.contains_key(&(key.0, key.1.clone(), Schemes::Https)) {
            add_regression(key, "it would also be served over plain HTTP");
        } else if had_restrictions {
            add_regression(key, "it is hidden, redirected or refused now, and would be served");
        }
    }
    regressions
}

/// The routes that the swarm would have if it read Traefik's labels with this configuration.
fn resolve(view: &View, config: &TraefikConfig) -> Resolved {
    let context = Context { traefik: Some(parse_traefik(config)), ..base_context(view) };
    let services = view.services().values().filter(|it| !it.pending_delete).sorted_by_key(|it| age_order(it));
    let declarations = services.map(|it| parse_declaration(&it.id, &it.spec, context.traefik.as_deref())).collect_vec();
    skep_routes::resolve_with(&declarations.iter().collect_vec(), &context)
}

/// The service's name, the matcher without its schemes, and one scheme.
type Key<'a> = (&'a str, Matcher, Schemes);

/// The routes by which requests reach a task.
fn served_routes(resolved: &Resolved) -> HashMap<Key<'_>, &Route> {
    let mut served = HashMap::new();
    for service in &resolved.services {
        for route in service.routes.iter().filter(|route| route.error.is_none() && route.target.is_some()) {
            let http =
                (route.matcher.schemes != Schemes::Https && !route.redirects_to_https()).then_some(Schemes::Http);
            let https = (route.matcher.schemes != Schemes::Http).then_some(Schemes::Https);
            for scheme in http.into_iter().chain(https) {
                let matcher = Matcher { schemes: Schemes::Both, ..route.matcher.clone() };
                served.insert((service.service_name.as_str(), matcher, scheme), route);
            }
        }
    }
    served
}
