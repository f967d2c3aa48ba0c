//! The swarm's route table, derived from its services. It is never stored: each reader keeps a [`RouteResolver`].

pub(crate) mod secrets;
mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools;
use skep_routes::{Declaration, Matcher, Resolved, ServiceInput};

pub(crate) use self::settings::check_proxy_spec;
use crate::model::{PortProtocol, Service, ServiceId, ServiceSpec};
use crate::store::{Table, View};

/// Resolves the routes of successive views, and parses only the services that differ between them. It compares objects
/// instead of versions, so it also works on the uncommitted views of the control API.
#[derive(Default)]
pub(crate) struct RouteResolver {
    services: Table<ServiceId, Service>,
    traefik_labels: bool,
    /// Also of services without routes, which a forward-auth URL may name.
    declarations: BTreeMap<ServiceId, (Arc<Service>, Declaration)>,
    resolved: Arc<Resolved>,
}

impl std::fmt::Debug for RouteResolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RouteResolver").finish_non_exhaustive()
    }
}

impl RouteResolver {
    /// The routes of `view`: the same `Arc` as last time, unless something that they depend on has changed.
    pub(crate) fn resolve(&mut self, view: &View) -> Arc<Resolved> {
        self.resolve_services(view, if view.may_have_routes() { view.services().clone() } else { Table::new() })
    }

    /// The routes that `view` would have after this service was created or updated.
    pub(crate) fn resolve_with(&mut self, view: &View, service: &Service) -> Arc<Resolved> {
        if !view.may_have_routes() && !view.may_declare_routes(&service.spec) {
            return self.resolve(view);
        }
        self.resolve_services(view, view.services().update(service.id.clone(), Arc::new(service.clone())))
    }

    /// The reasons to refuse a service's spec, as of the last resolution.
    pub(crate) fn spec_errors(&self, id: &str) -> &[String] {
        self.declarations.get(id).map_or(&[], |(_, declaration)| declaration.errors())
    }

    fn resolve_services(&mut self, view: &View, services: Table<ServiceId, Service>) -> Arc<Resolved> {
        let has_same_setting = self.traefik_labels == view.reads_traefik_labels();
        if has_same_setting && self.services.ptr_eq(&services) {
            return self.resolved.clone();
        }
        let count = self.declarations.len();
        self.declarations.retain(|id, _| services.get(id).is_some_and(|service| !service.pending_delete));
        let mut has_changed = self.declarations.len() != count;
        for service in services.values().filter(|service| !service.pending_delete) {
            let known = self.declarations.get(&service.id);
            if has_same_setting && known.is_some_and(|(old, _)| Arc::ptr_eq(old, service)) {
                continue;
            }
            let declaration = parse_declaration(&service.id, &service.spec, view.reads_traefik_labels());
            has_changed |=
                known.is_none_or(|(old, parsed)| *parsed != declaration || age_order(old) != age_order(service));
            self.declarations.insert(service.id.clone(), (service.clone(), declaration));
        }
        (self.services, self.traefik_labels) = (services, view.reads_traefik_labels());
        if has_changed {
            let mut all: Vec<_> = self.declarations.values().collect();
            all.sort_by_key(|(service, _)| age_order(service));
            let oldest_first: Vec<_> = all.into_iter().map(|(_, declaration)| declaration).collect();
            self.resolved = Arc::new(skep_routes::resolve(&oldest_first));
        }
        self.resolved.clone()
    }
}

/// Oldest first. A service that is not stored yet is the newest.
fn age_order(service: &Service) -> (bool, i64) {
    (service.meta.created_at_ns == 0, service.meta.created_at_ns)
}

/// Parses the routes of one spec.
pub(crate) fn parse_declaration(id: &str, spec: &ServiceSpec, traefik_labels: bool) -> Declaration {
    let published = spec.endpoint.ports.iter().filter(|port| port.protocol == PortProtocol::Tcp);
    let input = ServiceInput {
        id,
        name: &spec.annotations.name,
        aliases: spec.task.networks.iter().flat_map(|network| &network.aliases).map(String::as_str).collect(),
        labels: &spec.annotations.labels,
        routes: &spec.routes,
        published_targets: published.filter_map(|port| port.target_port.try_into().ok()).unique().collect(),
    };
    Declaration::parse(&input, traefik_labels)
}

/// The ports of a service that proxies connect to; none if its tasks cannot be a target.
pub(crate) fn target_ports(resolved: &Resolved, service: &Service) -> Vec<u32> {
    let ports = resolved.ports.get(service.id.as_str()).filter(|_| service.spec.unroutable_reason().is_none());
    ports.into_iter().flatten().map(|port| u32::from(*port)).collect()
}

/// The target ports that the service's last update changed: the old port by the new one. A port counts only if all its
/// routes had the same old one, so that a route never reaches a port that another route protected.
pub(crate) fn changed_target_ports(view: &View, service: &Service) -> BTreeMap<u32, u32> {
    let Some(previous) = &service.previous_spec else { return BTreeMap::new() };
    let targets = |spec: &ServiceSpec| -> Vec<(Matcher, u32)> {
        let resolved = skep_routes::resolve(&[&parse_declaration(&service.id, spec, view.reads_traefik_labels())]);
        let routes = resolved.services.into_iter().flat_map(|service| service.routes);
        routes.filter_map(|route| Some((route.matcher, route.target?.port.into()))).collect()
    };
    let before: std::collections::HashMap<Matcher, u32> = targets(previous).into_iter().collect();
    let mut old_ports = BTreeMap::new();
    for (matcher, port) in targets(&service.spec) {
        let old = before.get(&matcher).copied();
        if *old_ports.entry(port).or_insert(old) != old {
            old_ports.insert(port, None);
        }
    }
    old_ports.into_iter().filter_map(|(new, old)| Some((new, old.filter(|old| *old != new)?))).collect()
}
