//! Derives the network table entries (endpoints and services, for DNS and load balancing) from the swarm's objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools;
use skep_cluster_model::{
    Assignment, Assignments, Attachment, EndpointMode, NetworkEndpoint, NetworkId, NetworkService, Node, Service, Task,
    TaskState, UpdateState,
};
use skep_cluster_store::{ChangedObjects, View};
use skep_common::names::short_id;
use skep_common::template;

use crate::routes::serving_port;

/// The size limit for a hostname template, because it is parsed again for each task. Tasks with a longer template get no DNS name from it.
const TEMPLATE_BYTES_MAX: usize = 4096;
/// The longest DNS name (RFC 1035).
const NAME_BYTES_MAX: usize = 253;

/// Builds the network table entries for those of `objects` that exist in `view`.
pub(super) fn build_network_entries(view: &View, objects: &ChangedObjects) -> Assignments {
    let mut entries_builder = EntriesBuilder { view, all: Assignments::new() };
    objects
        .services
        .iter()
        .filter_map(|id| view.services().get(id))
        .for_each(|object| entries_builder.add_service(object));
    objects.nodes.iter().filter_map(|id| view.nodes().get(id)).for_each(|object| entries_builder.add_node(object));
    objects.tasks.iter().filter_map(|id| view.tasks().get(id)).for_each(|object| entries_builder.add_task(object));
    let attachments = objects.attachments.iter().filter_map(|id| view.attachments().get(id));
    attachments.for_each(|object| entries_builder.add_attachment(object));
    entries_builder.all
}

/// The address without prefix length.
pub(super) fn strip_prefix_len(address: &str) -> String {
    address.split('/').next().unwrap_or_default().to_owned()
}

/// The node's data path address, and whether the node is up.
pub(super) fn node_reachability<'a>(view: &'a View, node: &str) -> Option<(&'a str, bool)> {
    let node = view.nodes().get(node)?;
    Some((node.data_path()?, !node.is_down()))
}

/// The name that a node reports.
pub(super) fn node_name<'a>(view: &'a View, node: &str) -> Option<&'a str> {
    Some(view.nodes().get(node)?.hostname())
}

/// A task's hostname, expanded from the template as its node does. `None` if expansion fails.
fn task_hostname(view: &View, task: &Task) -> Option<String> {
    let text = &task.spec.container.hostname;
    if text.is_empty() {
        // The default hostname is the container's short ID. Publish it only once the task is running: the task's endpoint is sent to the
        // nodes then anyway, so no extra message is needed.
        let container = task.status.container.as_ref().filter(|_| task.state() == TaskState::Running)?;
        return Some(short_id(&container.container_id).to_owned());
    }
    if !text.contains("{{") {
        return Some(text.clone());
    }
    if text.len() > TEMPLATE_BYTES_MAX {
        return None;
    }
    let node = view.node_of(task)?;
    let architecture = node.platform().map_or("", |platform| &platform.architecture);
    let name = template::compile_verbatim(text).ok()?.render(&task.template_facts(node.hostname(), architecture));
    name.ok().filter(|name| name.len() <= NAME_BYTES_MAX)
}

struct EntriesBuilder<'a> {
    view: &'a View,
    all: Assignments,
}

impl EntriesBuilder<'_> {
    fn insert_assignment(&mut self, assignment: Assignment) {
        self.all.insert(assignment.key(), assignment);
    }

    /// Adds an endpoint, unless its node has no usable data path address, as when the node never registered.
    fn add_endpoint(&mut self, endpoint: NetworkEndpoint) {
        if let Some((node_addr, _)) = node_reachability(self.view, &endpoint.node_id) {
            let node_addr = node_addr.to_owned();
            self.insert_assignment(Assignment::Endpoint(Arc::new(NetworkEndpoint { node_addr, ..endpoint })));
        }
    }

    /// A removed service's names and ports are freed at once. Its virtual IPs stay until its tasks have ended, as their
    /// connections need them: IPVS drops the connections of a deleted service, and address resolution for the IP would
    /// go unanswered.
    fn add_removed_service(&mut self, service: &Service) {
        for vip in service.virtual_ips() {
            self.insert_assignment(Assignment::Service(Arc::new(NetworkService {
                network_id: vip.network_id.clone(),
                service_id: service.id.clone(),
                name: service.id.to_string(),
                vip: strip_prefix_len(&vip.address),
                balance: service.spec.endpoint.balance,
                idle_timeout_ns: service.spec.endpoint.idle_timeout_ns,
                ..NetworkService::default()
            })));
        }
    }

    fn add_service(&mut self, service: &Service) {
        if service.pending_delete {
            self.add_removed_service(service);
            return;
        }
        let (view, name, networks) = (self.view, service.name(), &service.spec.task.networks);
        let endpoint = service.endpoint.clone().unwrap_or_default();
        let vip_on_network = |network: &str| {
            let vip = endpoint.virtual_ip_on(network);
            vip.filter(|_| endpoint.mode == EndpointMode::Vip).map(strip_prefix_len).unwrap_or_default()
        };
        let mut add_entry = |network: &NetworkId, aliases: Vec<String>, ports| {
            let entry = NetworkService {
                network_id: network.clone(),
                service_id: service.id.clone(),
                name: name.to_owned(),
                vip: vip_on_network(network),
                aliases,
                ports,
                balance: service.spec.endpoint.balance,
                idle_timeout_ns: service.spec.endpoint.idle_timeout_ns,
            };
            self.insert_assignment(Assignment::Service(Arc::new(entry)));
        };
        for network in networks {
            add_entry(&network.target, network.aliases.clone(), Vec::new());
        }
        // Keep a DNS round-robin service's names on the networks of its previous spec until the update completes, because old tasks may
        // still serve there. Such a service has no virtual IPs that would show which networks are still in use.
        let is_completed = matches!(service.update_state(), UpdateState::Completed | UpdateState::RollbackCompleted);
        let previous_specs =
            service.previous_spec.iter().filter(|spec| !is_completed && spec.endpoint.mode == EndpointMode::Dnsrr);
        for network in previous_specs
            .flat_map(|spec| &spec.task.networks)
            .filter(|network| !service.is_attached_to_network(&network.target))
        {
            add_entry(&network.target, network.aliases.clone(), Vec::new());
        }
        // After a rollback, a service keeps the virtual IPs allocated for the undone update until new ones are allocated. These leftover
        // virtual IPs forward no ports.
        for vip in &endpoint.virtual_ips {
            if view.networks().get(&vip.network_id).is_some_and(|network| network.spec.ingress) {
                let ports = endpoint.ports.iter().filter(|p| p.is_ingress()).cloned();
                add_entry(&vip.network_id, Vec::new(), ports.collect());
            } else if !service.is_attached_to_network(&vip.network_id) {
                // Tasks that the update has not replaced yet still serve on this network.
                let mut previous_networks = service.previous_spec.iter().flat_map(|spec| &spec.task.networks);
                let aliases =
                    previous_networks.find(|network| network.target == vip.network_id).map(|it| it.aliases.clone());
                add_entry(&vip.network_id, aliases.unwrap_or_default(), Vec::new());
            }
        }
    }

    fn add_node(&mut self, node: &Node) {
        for attachment in &node.attachments {
            self.add_endpoint(NetworkEndpoint {
                network_id: attachment.network_id.clone(),
                address: strip_prefix_len(&attachment.address),
                node_id: node.id.clone(),
                ..NetworkEndpoint::default()
            });
        }
    }

    fn add_task(&mut self, task: &Task) {
        if !task.is_on_its_node() {
            return;
        }
        let is_reachable = node_reachability(self.view, &task.node_id).is_some_and(|(_, is_reachable)| is_reachable);
        let is_running = task.state() == TaskState::Running && is_reachable;
        let should_serve = task.is_desired_to_run() && !task.status.draining;
        let hostname = task_hostname(self.view, task);
        for network in task.networks.iter().filter(|n| !n.address.is_empty()) {
            // A host name must not shadow a service name, or lookups would bypass the virtual IP.
            let mut used_names = network.aliases.iter().chain([&task.service_annotations.name, &task.annotations.name]);
            let host = hostname.as_deref().filter(|host| !used_names.any(|name| name.eq_ignore_ascii_case(host)));
            let names = std::iter::once(task.name()).chain(host).filter(|name| !name.is_empty());
            let route_ports = self.route_ports(task, &network.network_id);
            self.add_endpoint(NetworkEndpoint {
                network_id: network.network_id.clone(),
                address: strip_prefix_len(&network.address),
                node_id: task.node_id.clone(),
                service_id: task.service_id.clone(),
                task_id: task.id.clone(),
                serving: is_running && should_serve,
                draining: is_running && !should_serve,
                route_ports,
                names: names.map(str::to_owned).collect(),
                ..NetworkEndpoint::default()
            });
        }
    }

    /// Maps each target port of the service's proxy routes to the port on which `task` serves it. The map is empty unless `network` is the
    /// ingress network.
    fn route_ports(&self, task: &Task, network: &str) -> BTreeMap<u32, u32> {
        let (view, task_ports) = (self.view, &task.endpoint.route_ports);
        let is_ingress = || view.networks().get(network).is_some_and(|network| network.spec.ingress);
        if task_ports.is_empty() || !is_ingress() {
            return BTreeMap::new();
        }
        let Some(service) = view.services().get(&task.service_id) else { return BTreeMap::new() };
        let target_ports = service.route_ports().iter().map(|usage| usage.port).dedup();
        target_ports.filter_map(|target| Some((target, serving_port(service, task, target)?))).collect()
    }

    fn add_attachment(&mut self, attachment: &Attachment) {
        if !attachment.is_allocated() {
            return;
        }
        let names = std::iter::once(&attachment.container_name).chain(&attachment.aliases);
        self.add_endpoint(NetworkEndpoint {
            network_id: attachment.network_id.clone(),
            address: strip_prefix_len(&attachment.address),
            node_id: attachment.node_id.clone(),
            serving: true,
            names: names.filter(|name| !name.is_empty() && !attachment.resting).cloned().collect(),
            ..NetworkEndpoint::default()
        });
    }
}
