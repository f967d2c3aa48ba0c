//! Allocates the published ports of the routing mesh: each protocol and port number has one owner in the swarm.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_model::{PortConfig, PortProtocol, Service, ServiceId};
use skep_cluster_store::View;

/// Ports allocated to services that request no specific port.
pub(crate) const DYNAMIC_PORTS: std::ops::RangeInclusive<u32> = 30000..=32767;

/// A protocol and a port number.
type Port = (PortProtocol, u32);

/// Tracks the ID and name of the service that owns each published port.
#[derive(Debug)]
pub(crate) struct PortAllocator<'a> {
    owners: BTreeMap<Port, (ServiceId, String)>,
    /// The proxy's ports and tasks' host-mode ports, whose traffic the routing mesh would intercept.
    of_hosts: BTreeSet<Port>,
    view: &'a View,
}

/// The committed ports that match the specification.
fn matching_allocated_ports(spec: &PortConfig, service: &Service) -> impl Iterator<Item = u32> {
    let ports = service.allocated_ports().iter().filter(|p| p.is_ingress() && p.published_port != 0);
    let matches_spec = move |p: &&PortConfig| {
        (&p.name, p.protocol, p.target_port) == (&spec.name, spec.protocol, spec.target_port)
            && (spec.published_port == 0 || spec.published_port == p.published_port)
    };
    ports.filter(matches_spec).map(|p| p.published_port)
}

impl<'a> PortAllocator<'a> {
    /// Starts with the ports that `services` already hold. The caller leaves out services that are being deleted.
    pub(crate) fn new<'s>(view: &'a View, services: impl Iterator<Item = &'s Service>) -> Self {
        let mut ports = Self { owners: BTreeMap::new(), of_hosts: BTreeSet::new(), view };
        let proxy_ports = view.enabled_proxy().into_iter().flat_map(|proxy| proxy.ports());
        ports.of_hosts.extend(proxy_ports.map(|port| (PortProtocol::Tcp, port)));
        for service in services {
            // Reserve every ingress port currently allocated to the service, even if its spec no longer requests the port. Nodes keep
            // publishing the old ports until the new ones are allocated.
            for port in service.allocated_ports().iter().filter(|port| port.is_ingress()) {
                ports
                    .owners
                    .entry((port.protocol, port.published_port))
                    .or_insert_with(|| service_id_and_name(service));
            }
            ports.of_hosts.extend(service.spec.endpoint.host_ports());
        }
        ports
    }

    /// The service's ports with all published numbers allocated, or why one is unavailable.
    ///
    /// # Errors
    /// A user-facing message, if a port is in use or none is left.
    pub(crate) fn allocate_published_ports(&mut self, service: &Service) -> Result<Vec<PortConfig>, String> {
        let mut resolved_ports = Vec::new();
        let requested_ports = &service.spec.endpoint.ports;
        // Reserve the port numbers that the user specified, so that they are not assigned dynamically to another port.
        let mut claimed_ports: BTreeSet<Port> =
            requested_ports.iter().map(|port| (port.protocol, port.published_port)).collect();
        for port in requested_ports {
            let mut port = port.clone();
            if port.is_ingress() {
                let previous_port = matching_allocated_ports(&port, service)
                    .filter(|number| !claimed_ports.contains(&(port.protocol, *number)));
                // If two allocated ports match, prefer the dynamic one. The other was once specified by the user and has since been
                // dropped.
                let number = match previous_port.min_by_key(|number| !DYNAMIC_PORTS.contains(number)) {
                    Some(number) => number,
                    None if port.published_port != 0 => port.published_port,
                    None => self.find_free_port(port.protocol, &claimed_ports)?,
                };
                claimed_ports.insert((port.protocol, number));
                let port_owner =
                    self.owners.entry((port.protocol, number)).or_insert_with(|| service_id_and_name(service));
                if port_owner.0 != service.id {
                    return Err(format!(
                        "port '{number}' is already in use by service '{}' ({}) as an ingress port",
                        port_owner.1, port_owner.0
                    ));
                }
                port.published_port = number;
            }
            resolved_ports.push(port);
        }
        Ok(resolved_ports)
    }

    fn find_free_port(&self, protocol: PortProtocol, claimed_ports: &BTreeSet<Port>) -> Result<u32, String> {
        // Skip ports that a host process listens on: the service would be unreachable on that node.
        let has_host_listener =
            |number| self.view.nodes().values().any(|node| node.has_host_listener_on_port(protocol, number));
        let is_port_taken =
            |port| self.owners.contains_key(&port) || self.of_hosts.contains(&port) || claimed_ports.contains(&port);
        let mut dynamic_ports = DYNAMIC_PORTS;
        dynamic_ports
            .find(|number| !is_port_taken((protocol, *number)) && !has_host_listener(*number))
            .ok_or_else(|| "all dynamic ports (30000-32767) are in use: specify a published port".to_owned())
    }
}

fn service_id_and_name(service: &Service) -> (ServiceId, String) {
    (service.id.clone(), service.name().to_owned())
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Endpoint, EndpointSpec, ListenedPort, NetworkReport, Node, PublishMode, ServiceSpec};
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn dynamic_port_allocation_skips_ports_with_host_listeners() {
        let listened = vec![ListenedPort { port: 30000, ..ListenedPort::default() }];
        let network_report = Some(NetworkReport { listened, ..NetworkReport::default() });
        let mut view = View::default();
        let actions = vec![create(Node { id: "n".into(), network_report, ..Node::default() })];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let endpoint = EndpointSpec { ports: vec![PortConfig::default()], ..EndpointSpec::default() };
        let spec = ServiceSpec { endpoint, ..ServiceSpec::default() };
        let resolved = PortAllocator::new(&view, std::iter::empty())
            .allocate_published_ports(&Service { spec, ..Service::default() });
        assert_eq!(resolved.unwrap()[0].published_port, 30001);
    }

    /// Ports are (published, target).
    fn service(id: &str, requested: &[(u32, u32)], allocated: &[(u32, u32)]) -> Service {
        let port = |&(published_port, target_port)| PortConfig { published_port, target_port, ..PortConfig::default() };
        let endpoint = EndpointSpec { ports: requested.iter().map(port).collect(), ..EndpointSpec::default() };
        let allocated = Endpoint { ports: allocated.iter().map(port).collect(), ..Endpoint::default() };
        let spec = ServiceSpec { endpoint, ..ServiceSpec::default() };
        Service { id: id.into(), spec, endpoint: Some(allocated), ..Service::default() }
    }

    fn numbers(requester: &Service, others: &[Service]) -> Vec<u32> {
        let resolved = PortAllocator::new(&View::default(), others.iter().chain([requester]))
            .allocate_published_ports(requester)
            .unwrap();
        resolved.iter().map(|port| port.published_port).collect()
    }

    #[test]
    fn service_never_gets_same_published_port_twice() {
        let both = [(8080, 80), (0, 80)];
        assert_eq!(numbers(&service("s", &both, &[(8080, 80)]), &[]), [8080, 30000]);
        assert_eq!(numbers(&service("s", &both, &[(8080, 80), (30007, 80)]), &[]), [8080, 30007]);
        assert_eq!(numbers(&service("s", &both, &[(8080, 80), (8080, 80)]), &[]), [8080, 30000]);
        assert_eq!(numbers(&service("s", &[(0, 80)], &[(8080, 80), (30007, 80)]), &[]), [30007]);
        for allocated in [&[][..], &[(30000, 80)]] {
            assert_eq!(numbers(&service("s", &[(0, 80), (30000, 81)], allocated), &[]), [30001, 30000]);
        }
    }

    #[test]
    fn dynamic_port_allocation_skips_all_ports_of_other_services() {
        let mut of_host = service("host", &[(30002, 80)], &[]);
        of_host.spec.endpoint.ports[0].publish_mode = PublishMode::Host;
        let taken_back = service("back", &[(8080, 80)], &[(30003, 81)]);
        let twice = service("twice", &[(0, 80), (0, 80)], &[(30000, 80), (30001, 80)]);
        assert_eq!(numbers(&service("s", &[(0, 80)], &[]), &[of_host, twice, taken_back]), [30004]);
    }
}
