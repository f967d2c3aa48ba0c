//! The swarm's route table, derived from its services. Only its [memory](skep_cluster_store::route_memory) is stored: each reader keeps a [`RouteResolver`].

pub(crate) mod calls;
pub mod certificates;
pub(crate) mod context;
pub(crate) mod errors;
pub(crate) mod import;
pub mod protection;
pub(crate) mod roots;
pub(crate) mod secrets;
mod settings;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use itertools::Itertools;
use skep_cluster_model::{PortProtocol, RoutePort, Service, ServiceId, ServiceSpec, Task, is_dirty};
use skep_cluster_store::route_memory::Memories;
use skep_cluster_store::{Table, View};
use skep_routes::{Bindings, Declaration, Resolved, ServiceInput, TraefikConfig};

use self::context::ContextCache;
pub use self::settings::check_proxy_spec;
use self::tables::Inputs;

/// Resolves the routes of successive views, and parses only the services that differ between them. It compares objects
/// instead of versions, so it also works on the uncommitted views of the control API.
#[derive(Default)]
pub struct RouteResolver {
    services: Table<ServiceId, Service>,
    cache: ContextCache,
    /// The IDs of the services that are taking over a route, and therefore count as the newest in a route conflict.
    standby: BTreeSet<String>,
    /// The parsed HTTP route configuration of each service. Services without routes are included, because another service's forward-auth
    /// URL may refer to them.
    declarations: BTreeMap<ServiceId, (Arc<Service>, Arc<Declaration>)>,
    memories: Memories,
    resolved: Arc<Resolved>,
    /// What the short names mean in `resolved`, by service ID.
    bindings: Arc<BTreeMap<String, Bindings>>,
}

impl std::fmt::Debug for RouteResolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RouteResolver").finish_non_exhaustive()
    }
}

impl RouteResolver {
    /// The routes of `view`: the same `Arc` as last time, unless something that they depend on has changed.
    pub fn resolve(&mut self, view: &View) -> Arc<Resolved> {
        self.resolve_remembering(view, view.route_memories())
    }

    /// The routes of `view` without the protections that are only kept.
    pub(crate) fn resolve_declared(&mut self, view: &View) -> Arc<Resolved> {
        let mut memories = view.route_memories();
        memories.values_mut().for_each(|memory| memory.holds.clear());
        self.resolve_remembering(view, memories)
    }

    fn resolve_remembering(&mut self, view: &View, memories: Memories) -> Arc<Resolved> {
        self.resolve_services(
            view,
            if view.may_have_routes() { view.services().clone() } else { Table::new() },
            memories,
        )
    }

    /// The routes that `view` would have after this service was created or updated.
    pub(crate) fn resolve_with(&mut self, view: &View, service: &Service) -> Arc<Resolved> {
        if !view.may_have_routes() && !view.may_declare_routes(&service.spec) {
            return self.resolve(view);
        }
        self.resolve_services(
            view,
            view.services().update(service.id.clone(), Arc::new(service.clone())),
            view.route_memories(),
        )
    }

    /// Returns the errors found in this service's HTTP route configuration when the routes were last resolved. A spec with such errors is
    /// rejected.
    pub(crate) fn spec_errors(&self, id: &str) -> &[String] {
        self.declarations.get(id).map_or(&[], |(_, declaration)| declaration.errors())
    }

    fn resolve_services(
        &mut self,
        view: &View,
        services: Table<ServiceId, Service>,
        memories: Memories,
    ) -> Arc<Resolved> {
        let traefik_config_unchanged = !self.cache.update_traefik(view);
        let route_inputs_unchanged =
            !self.cache.update_certificates(view) && traefik_config_unchanged && self.memories == memories;
        self.memories = memories;
        let standby_ids = view.standby_services();
        if route_inputs_unchanged && self.standby == standby_ids && self.services.ptr_eq(&services) {
            return self.resolved.clone();
        }
        let count = self.declarations.len();
        self.declarations.retain(|id, _| services.get(id).is_some_and(|service| !service.pending_delete));
        let mut has_changed =
            !route_inputs_unchanged || self.declarations.len() != count || self.standby != standby_ids;
        self.standby = standby_ids;
        for service in services.values().filter(|service| !service.pending_delete) {
            let cached_entry = self.declarations.get(&service.id);
            if traefik_config_unchanged
                && cached_entry.is_some_and(|(cached_service, _)| Arc::ptr_eq(cached_service, service))
            {
                continue;
            }
            let route_declaration =
                Arc::new(parse_declaration(&service.id, &service.spec, self.cache.context.traefik.as_deref()));
            has_changed |= cached_entry.is_none_or(|(cached_service, cached_declaration)| {
                *cached_declaration != route_declaration || age_order(cached_service) != age_order(service)
            });
            self.declarations.insert(service.id.clone(), (service.clone(), route_declaration));
        }
        self.services = services;
        if has_changed {
            let mut sorted_entries: Vec<_> = self.declarations.values().collect();
            sorted_entries.sort_by_key(|(service, _)| (self.standby.contains(service.id.as_str()), age_order(service)));
            let declarations = sorted_entries.into_iter().map(|(_, declaration)| declaration.clone()).collect();
            let inputs = Inputs { memories: self.memories.clone(), context: self.cache.context.clone(), declarations };
            (self.resolved, self.bindings) = tables::RecentTables::of(view).resolve(inputs);
        }
        self.resolved.clone()
    }
}

/// A sort key that puts the oldest service first. A service that is not stored yet is the newest.
fn age_order(service: &Service) -> (bool, i64) {
    (service.meta.created_at_ns == 0, service.meta.created_at_ns)
}

/// Parses the routes of one spec.
pub(crate) fn parse_declaration(id: &str, spec: &ServiceSpec, traefik: Option<&TraefikConfig>) -> Declaration {
    let published_tcp_ports = spec.endpoint.ports.iter().filter(|port| port.protocol == PortProtocol::Tcp);
    let input = ServiceInput {
        id,
        name: &spec.annotations.name,
        aliases: spec.task.networks.iter().flat_map(|network| &network.aliases).map(String::as_str).collect(),
        labels: &spec.annotations.labels,
        routes: &spec.routes,
        published_targets: published_tcp_ports.filter_map(|port| port.target_port.try_into().ok()).unique().collect(),
    };
    Declaration::parse(&input, traefik)
}

/// The ports of a service that proxies connect to; none if its tasks cannot be a target.
pub(crate) fn target_ports(resolved: &Resolved, service: &Service) -> Vec<RoutePort> {
    let ports = resolved.ports.get(service.id.as_str()).filter(|_| service.spec.unroutable_reason().is_none());
    ports.into_iter().flatten().cloned().map(RoutePort::from).collect()
}

/// Whether an existing service gets no route ports yet. Adding the first route port replaces the service's tasks. Traefik's labels must not
/// cause that while the proxy is off, or while all of the service's routers are rejected.
fn are_ports_deferred(view: &View, route_table: &Resolved, service: &Service) -> bool {
    let endpoint = view.services().get(&service.id).and_then(|stored| stored.endpoint.as_ref());
    view.reads_traefik_labels()
        && service.spec.routes.is_empty()
        && endpoint.is_some_and(|endpoint| endpoint.route_ports.is_empty())
        && (view.enabled_proxy().is_none() || !route_table.served_targets.contains(service.id.as_str()))
}

/// Returns the container ports that the HTTP proxy needs to reach on the service ([`target_ports`]), or an empty list while
/// `are_ports_deferred` is true.
pub(crate) fn ports_to_open(view: &View, resolved: &Resolved, service: &Service) -> Vec<RoutePort> {
    if are_ports_deferred(view, resolved, service) { Vec::new() } else { target_ports(resolved, service) }
}

/// Returns the container port of `task` to which the HTTP proxy should send requests for the service's `target_port`. For a task with an
/// outdated spec, this is the port that the old spec used for the same routes. Returns `None` unless one port suits all routes to
/// `target_port`, because these routes share one backend list. Otherwise a route could expose a port that another route restricted.
pub fn serving_port(service: &Service, task: &Task, target_port: u32) -> Option<u32> {
    let task_ports = task.endpoint.route_ports.as_slice();
    // The node is not passed to `is_dirty`, because the endpoint table is not rebuilt when a node's labels change.
    if task_ports.iter().any(|task_port| task_port.port == target_port)
        && (task_ports == service.route_ports() || !is_dirty(service, task, None))
    {
        return Some(target_port);
    }
    let (mut ports, mut has_new_route) = (BTreeSet::new(), false);
    for desired in service.route_ports().iter().filter(|desired| desired.port == target_port) {
        // Traefik's routers can share a name and differ in their ports.
        let port_routes_unchanged = task_ports.contains(desired);
        let mut same_route_ports = task_ports
            .iter()
            .filter(|task_port| {
                task_port.route == desired.route && (!port_routes_unchanged || task_port.port == target_port)
            })
            .peekable();
        has_new_route |= same_route_ports.peek().is_none();
        ports.extend(same_route_ports.map(|task_port| task_port.port));
    }
    let was_public = |port: u32| task_ports.iter().any(|task_port| task_port.port == port && task_port.is_public);
    match ports.into_iter().at_most_one().ok()? {
        Some(port) => (port == target_port || !has_new_route || was_public(port)).then_some(port),
        None => was_public(target_port).then_some(target_port),
    }
}
