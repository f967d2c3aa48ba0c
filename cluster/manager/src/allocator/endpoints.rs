//! Allocates the virtual IPs and published ports of each service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_cluster_model::{
    Endpoint, EndpointMode, Network, NetworkId, PREDEFINED_NETWORKS, Phase, RoutePort, Service, ServiceId, TaskState,
    VirtualIp, is_on_ingress_network,
};
use skep_cluster_store::{View, ViewChanges, update};
use skep_routes::Resolved;

use super::addresses::{AddressCache, AddressSpaces, parse_address_without_prefix};
use super::networks;
use super::ports::PortAllocator;
use crate::reconciler::Decision;
use crate::routes::{RouteResolver, ports_to_open};

/// Tracks the services that need another allocation pass; the others are fully allocated.
#[derive(Debug, Default)]
pub(super) struct EndpointAllocator {
    /// Services whose allocation changed or failed in the last pass.
    open: BTreeSet<ServiceId>,
    ingress: Option<NetworkId>,
    /// The allocated endpoint or error of each service examined in this allocation pass.
    found: BTreeMap<ServiceId, Result<Endpoint, String>>,
    resolver: RouteResolver,
    /// The resolved HTTP routes as of the last allocation pass.
    routes: Arc<Resolved>,
    /// Whether the proxy was on in the last pass, and whether Traefik's labels were read.
    proxy_settings: (bool, bool),
}

impl EndpointAllocator {
    /// Allocates what each service lacks, oldest service first.
    pub(super) fn allocate_service_endpoints(
        &mut self,
        view: &View,
        changes: Option<&ViewChanges>,
        ingress_network: Option<&NetworkId>,
        address_spaces: &mut AddressSpaces,
        decision: &mut Decision,
    ) {
        self.reopen_changed_route_targets(view);
        let mut services = self.affected_services(view, changes, ingress_network);
        let mut ports = PortAllocator::new(view, services_holding_ports(view, &services));
        services.sort_by(|a, b| (a.meta.created_at_ns, &a.id).cmp(&(b.meta.created_at_ns, &b.id)));
        self.ingress = ingress_network.cloned();
        self.open.clear();
        self.found.clear();
        for service in services {
            let allocation_result = allocate_endpoint(
                view,
                service,
                ports_to_open(view, &self.routes, service),
                ingress_network,
                address_spaces,
                &mut ports,
            );
            let (allocated_endpoint, error) = match &allocation_result {
                Ok(endpoint) => (Some(endpoint), ""),
                Err(reason) => (service.endpoint.as_ref(), reason.as_str()),
            };
            let has_changed = service.endpoint.as_ref() != allocated_endpoint || service.allocation_error != error;
            if has_changed {
                let (endpoint, allocation_error) = (allocated_endpoint.cloned(), error.to_owned());
                let mut updated_service = Service { endpoint, allocation_error, ..service.clone() };
                start_update_to_join_ingress(view, service, &mut updated_service);
                decision.push_action(update(updated_service));
            }
            if has_changed || allocation_result.is_err() {
                self.open.insert(service.id.clone());
            }
            self.found.insert(service.id.clone(), allocation_result);
        }
    }

    /// Marks the services whose route ports may have changed for another allocation pass. Those ports also depend on other services' routes
    /// and on the swarm's settings.
    fn reopen_changed_route_targets(&mut self, view: &View) {
        let previous_routes = std::mem::replace(&mut self.routes, self.resolver.resolve(view));
        let proxy_flags = (view.enabled_proxy().is_some(), view.reads_traefik_labels());
        if std::mem::replace(&mut self.proxy_settings, proxy_flags) != proxy_flags {
            self.open.extend(self.routes.ports.keys().map(|id| ServiceId::from(id.as_str())));
        }
        if !Arc::ptr_eq(&previous_routes, &self.routes) {
            let (old_ports, new_ports) = (&previous_routes.ports, &self.routes.ports);
            let changed_services =
                old_ports.keys().chain(new_ports.keys()).filter(|id| old_ports.get(*id) != new_ports.get(*id));
            let newly_served = self.routes.served_targets.difference(&previous_routes.served_targets);
            self.open.extend(changed_services.chain(newly_served).map(|id| ServiceId::from(id.as_str())));
        }
    }

    fn affected_services<'a>(
        &self,
        view: &'a View,
        changes: Option<&ViewChanges>,
        ingress_network: Option<&NetworkId>,
    ) -> Vec<&'a Service> {
        let is_ingress = |network: &NetworkId| ingress_network == Some(network);
        let changes = changes
            .filter(|changes| self.ingress.as_ref() == ingress_network && !changes.networks.iter().any(is_ingress));
        let Some(changes) = changes else { return live_services(view).collect() };
        if changes.networks.is_empty() {
            let service_ids: BTreeSet<&ServiceId> = changes.services.iter().chain(&self.open).collect();
            let services = service_ids.into_iter().filter_map(|id| view.services().get(id)).map(AsRef::as_ref);
            return services.filter(|service| !service.pending_delete).collect();
        }
        let is_service_affected = |service: &&Service| {
            changes.services.contains(&service.id)
                || self.open.contains(&service.id)
                || changes.networks.iter().any(|network| service.is_attached_to_network(network))
        };
        live_services(view).filter(is_service_affected).collect()
    }

    /// A service's endpoint or allocation error; `None` if it is being deleted.
    pub(super) fn service_endpoint_or_error(&self, view: &View, id: &ServiceId) -> Option<Result<Endpoint, String>> {
        let committed_endpoint =
            || view.services().get(id).filter(|service| !service.pending_delete)?.endpoint.clone().map(Ok);
        self.found.get(id).cloned().or_else(committed_endpoint)
    }
}

/// Starts a rolling update, as `service update --force` does, if the service became the target of a route without a change
/// of its own spec, and has up-to-date tasks that are not on the ingress network.
fn start_update_to_join_ingress(view: &View, stored_service: &Service, service: &mut Service) {
    let has_unreachable_task = || {
        view.tasks_of_service(&service.id).any(|task| {
            task.state() > TaskState::New
                && task.is_desired_to_run()
                && !is_on_ingress_network(task)
                && !view.is_task_outdated(stored_service, task)
        })
    };
    if service.route_ports().is_empty() || !has_unreachable_task() {
        return;
    }
    if service.phase() == Phase::Idle {
        // Record the current spec as the previous one, so that a failure of this update does not roll back an earlier update.
        (service.previous_spec, service.previous_spec_version) = (Some(service.spec.clone()), service.spec_version);
        service.update_status = None;
    }
    service.spec_version = view.version() + 1;
    if let Some(status) = &mut service.update_status {
        status.since_version = service.spec_version;
    }
}

fn live_services(view: &View) -> impl Iterator<Item = &Service> {
    view.services().values().map(AsRef::as_ref).filter(|service| !service.pending_delete)
}

/// The services that may hold a port that one of these services requests.
fn services_holding_ports<'a>(
    view: &'a View,
    requesting_services: &[&Service],
) -> impl Iterator<Item = &'a Service> + use<'a> {
    let needs_ports = requesting_services.iter().any(|service| service.ingress_ports().next().is_some());
    needs_ports.then(|| live_services(view)).into_iter().flatten()
}

/// The endpoint that a service would be allocated now; `None` while one of its networks has no subnet.
///
/// # Errors
/// A user-facing message that names what cannot be allocated.
pub(crate) fn preview_endpoint(
    view: &View,
    service: &Service,
    route_ports: Vec<RoutePort>,
    cache: &mut AddressCache,
) -> Result<Option<Endpoint>, String> {
    let networks = networks::live_networks(view);
    let lacks_subnet = |network: &Network| network.ipam.is_empty() && network.is_overlay();
    let needs_ingress = !route_ports.is_empty() || service.ingress_ports().next().is_some();
    if networks.values().any(|candidate_network| {
        lacks_subnet(candidate_network)
            && (service.is_attached_to_network(&candidate_network.id)
                || needs_ingress && candidate_network.spec.ingress)
    }) {
        return Ok(None);
    }
    let ingress_id = networks::ingress_network(&networks);
    let mut address_spaces = AddressSpaces::new(view, networks);
    let port_holders = services_holding_ports(view, &[service]).filter(|other| other.id != service.id);
    let mut ports = PortAllocator::new(view, port_holders.chain([service]));
    address_spaces.swap_with_cache(cache);
    let endpoint = allocate_endpoint(view, service, route_ports, ingress_id.as_ref(), &mut address_spaces, &mut ports);
    address_spaces.swap_with_cache(cache);
    endpoint.map(Some)
}

/// Networks removed from a service's spec on which it still has a virtual IP and tasks that are not yet updated.
fn networks_being_left<'a>(view: &'a View, service: &'a Service) -> impl Iterator<Item = &'a NetworkId> {
    let is_live_non_ingress =
        |id: &NetworkId| view.networks().get(id).is_some_and(|it| !it.spec.ingress && !it.pending_delete);
    let has_active_tasks = |id: &NetworkId| {
        let active_tasks = view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run());
        active_tasks.flat_map(|task| &task.spec.networks).any(|network| network.target == *id)
    };
    let networks = service.virtual_ips().iter().map(|vip| &vip.network_id);
    networks.filter(move |id| !service.is_attached_to_network(id) && is_live_non_ingress(id) && has_active_tasks(id))
}

fn allocate_endpoint(
    view: &View,
    service: &Service,
    route_ports: Vec<RoutePort>,
    ingress_network: Option<&NetworkId>,
    address_spaces: &mut AddressSpaces,
    ports: &mut PortAllocator<'_>,
) -> Result<Endpoint, String> {
    let mode = service.spec.endpoint.mode;
    let ports = ports.allocate_published_ports(service)?;
    let mut needed_networks: Vec<&NetworkId> = Vec::new();
    if mode == EndpointMode::Vip {
        if service.ingress_ports().next().is_some() {
            needed_networks.push(ingress_network.ok_or("there is no ingress network: create one to publish ports")?);
        }
        for network in &service.spec.task.networks {
            let target = &network.target;
            let is_local = PREDEFINED_NETWORKS.contains(&target.as_str()) || address_spaces.is_node_local(target);
            if !is_local && !needed_networks.contains(&target) {
                needed_networks.push(target);
            }
        }
        needed_networks.extend(networks_being_left(view, service));
    }
    let current_vips = service.virtual_ips();
    let mut virtual_ips: Vec<VirtualIp> = Vec::new();
    let requested_address = |network: &NetworkId| {
        let attachment = service.spec.task.networks.iter().find(|attachment| attachment.target == *network)?;
        Some(attachment.virtual_address.as_str()).filter(|address| !address.is_empty())
    };
    for network in needed_networks {
        let existing_vip = current_vips
            .iter()
            .find(|service_vip| service_vip.network_id == *network && address_spaces.is_network_ready(network));
        let existing_vip = existing_vip.filter(|vip| {
            requested_address(network).is_none_or(|address| {
                parse_address_without_prefix(address) == parse_address_without_prefix(&vip.address)
            })
        });
        let allocated_address = match (existing_vip, requested_address(network)) {
            (Some(vip), _) => Ok(vip.address.clone()),
            (None, Some(address)) => {
                address_spaces.allocate_requested_service_address(network, address, service.name())
            }
            (None, None) => address_spaces.allocate_address(network),
        };
        match allocated_address {
            Ok(address) => virtual_ips.push(VirtualIp { network_id: network.clone(), address }),
            Err(reason) => {
                // The addresses just allocated will not be committed: release them, except requested ones, which may be reserved.
                for vip in virtual_ips.iter().filter(|service_vip| {
                    !current_vips.contains(service_vip) && requested_address(&service_vip.network_id).is_none()
                }) {
                    address_spaces.release_uncommitted_address(&vip.network_id, &vip.address);
                }
                return Err(reason);
            }
        }
    }
    // HTTP proxies connect directly to tasks, so routes need no virtual IP. Without an ingress network, the tasks run but their routes are
    // not served.
    let route_ports = if ingress_network.is_some() { route_ports } else { Vec::new() };
    Ok(Endpoint { mode, ports, virtual_ips, route_ports })
}
