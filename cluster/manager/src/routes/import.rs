//! Finds the routes that a new Traefik configuration would expose or stop serving.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::TraefikConfig;
use skep_cluster_store::View;
use skep_routes::{Context, OwnedRoute, Resolved, Schemes};

use super::context::{base_context, parse_traefik};
use super::{age_order, parse_declaration};

/// The effect on each such route. The routes count even while the swarm does not read Traefik's labels yet.
pub(crate) fn find_regressions(view: &View, new_config: &TraefikConfig) -> BTreeMap<String, String> {
    let stored_config = view.record::<TraefikConfig>("");
    let is_serving = view.reads_traefik_labels() && view.enabled_proxy().is_some();
    if stored_config.is_none() && !is_serving {
        return BTreeMap::new();
    }
    let old_config = stored_config.cloned().unwrap_or_default();
    let (old_routes, new_routes) = (resolve(view, &old_config), resolve(view, new_config));
    let may_lift_restrictions = !old_config.static_options.is_empty()
        && old_config.static_options != new_config.static_options
        || old_config.dynamic_options.keys().any(|key| !new_config.dynamic_options.contains_key(key));
    let exposed = new_routes.unserved_in(&old_routes).into_iter().filter(|_| may_lift_restrictions);
    let exposed = exposed.map(|it| (it, "it is hidden, redirected or refused now, and would be served"));
    let weakened = old_routes.weakenings_in(&new_routes).into_iter().map(|it| match it.lost_checks.is_empty() {
        true => (it.after, "it would also be served over plain HTTP"),
        false => (it.before, "its authentication or allow list would be removed or changed"),
    });
    // The proxy redirects such a router's requests only while the HTTPS route is stricter.
    let old_plain_names =
        BTreeSet::from_iter(plain_http_routes(&old_routes).map(|(_, route)| route.matcher.to_string()));
    let plain = plain_http_routes(&new_routes)
        .filter(|(_, it)| may_lift_restrictions && !old_plain_names.contains(&it.matcher.to_string()));
    let plain = plain.map(|it| (it, "it would also be served over plain HTTP"));
    let unserved = old_routes.unserved_in(&new_routes).into_iter();
    let unserved = unserved.filter(|(_, route)| is_serving || !route.protection().is_empty());
    let describe = |((service, route), effect): (OwnedRoute<'_>, &str)| {
        route.target.as_ref()?;
        Some((format!("route {} of {}", route.matcher, service.service_name), effect.to_owned()))
    };
    plain
        .chain(exposed)
        .chain(weakened)
        .chain(unserved.map(|it| (it, "it would no longer be served")))
        .filter_map(describe)
        .collect()
}

fn plain_http_routes(table: &Resolved) -> impl Iterator<Item = OwnedRoute<'_>> {
    let routes = table.services.iter().flat_map(|service| service.routes.iter().map(move |route| (service, route)));
    routes.filter(|(_, it)| it.error.is_none() && it.matcher.schemes != Schemes::Https && !it.redirects_to_https())
}

/// The routes that the swarm would have if it read Traefik's labels with this configuration.
fn resolve(view: &View, config: &TraefikConfig) -> Resolved {
    let route_context = Context { traefik: Some(parse_traefik(config)), ..base_context(view) };
    let services =
        view.services().values().filter(|service| !service.pending_delete).sorted_by_key(|service| age_order(service));
    let declarations = services
        .map(|service| parse_declaration(&service.id, &service.spec, route_context.traefik.as_deref()))
        .collect_vec();
    skep_routes::resolve(&declarations.iter().collect_vec(), &route_context, &Default::default()).0
}
