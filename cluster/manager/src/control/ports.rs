//! Detects conflicts of a service's published ports with the swarm itself, other services and processes on the nodes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skep_cluster_model::error::Error;
use skep_cluster_model::{DATA_PATH_PORT_DEFAULT, NODE_PORT, PortConfig, PortProtocol};
use skep_cluster_store::View;

use super::ControlService;

/// Milliseconds within which a node reports that a container's ports are free.
const REPORT_MS: u64 = 500;

/// Checks a service's requested ports; `service_id` is set on an update.
///
/// # Errors
/// A port cannot be published. The message names the port's current user, or the reason why it is unavailable.
pub(super) fn check_published_ports(view: &View, ports: &[PortConfig], service_id: Option<&str>) -> Result<(), Error> {
    if let Some(port) = view.enabled_proxy().and_then(|proxy| ports.iter().find(|port| port.is_used_by(proxy))) {
        return Err(Error::bad_argument(format!(
            "port '{}' is already in use by the proxy: use --route instead, or publish another port",
            port.published_port
        )));
    }
    check_reserved_ports(view, ports, service_id)?;
    check_host_port_conflicts(view, ports, service_id)?;
    check_host_addresses(view, ports)?;
    for port in ports.iter().filter(|port| port.published_port != 0) {
        let mut other_services =
            view.services().values().filter(|other_service| Some(other_service.id.as_str()) != service_id);
        let Some((other_service, conflicting_port)) =
            other_services.find_map(|other_service| Some((other_service, other_service.conflicting_port(port)?)))
        else {
            continue;
        };
        let mode = match (port.is_ingress(), conflicting_port.is_ingress()) {
            (true, true) => "",
            (_, false) => " as a host-published port",
            (false, true) => " as an ingress port",
        };
        let (number, name, id) = (port.published_port, other_service.name(), &other_service.id);
        return Err(Error::bad_argument(format!(
            "port '{number}' is already in use by service '{name}' ({id}){mode}: publish another one, or free it by \
             `service update --publish-rm`"
        )));
    }
    Ok(())
}

impl ControlService {
    /// Waits briefly if a node is reported to use one of the ports: a client that has just removed a container there
    /// may arrive before the node's report. `service_id` names the service on an update.
    pub(crate) async fn wait_for_free_ports(&self, ports: &[PortConfig], service_id: Option<&str>) {
        let are_ports_free = |view: &Arc<View>| check_host_port_conflicts(view, ports, service_id).is_ok();
        if !are_ports_free(&self.store.view()) {
            let mut view_rx = self.store.watch();
            // Ignore a timeout while waiting for the published ports to become free. The port conflict check that follows rejects the
            // request if one is still in use.
            let _ =
                self.env.clock.timeout(self.timing.scaled_millis(REPORT_MS), view_rx.wait_for(are_ports_free)).await;
        }
    }
}

/// Rejects the ports that nodes use to reach each other. In ingress mode they would be forwarded into the routing mesh on every node, and
/// in host mode no task could start. A host-mode port that the service already has, or may roll back to, is allowed, because the service
/// may run on nodes where the port is free.
fn check_reserved_ports(view: &View, ports: &[PortConfig], service_id: Option<&str>) -> Result<(), Error> {
    let is_manager_port = |port: &PortConfig| {
        let managers = view.nodes().values().filter_map(|node| node.manager_status.as_ref());
        let mut manager_ports = managers.filter_map(|status| status.addr.rsplit_once(':')?.1.parse::<u32>().ok());
        port.protocol == PortProtocol::Tcp && manager_ports.any(|number| number == port.published_port)
    };
    let data_path_port = view.cluster().map_or(0, |cluster| cluster.data_path_port);
    let data_path_port = if data_path_port == 0 { DATA_PATH_PORT_DEFAULT } else { data_path_port };
    let stored_service = service_id.and_then(|id| view.services().get(id));
    let is_already_published = |port: &PortConfig| {
        let specs =
            stored_service.into_iter().flat_map(|service| std::iter::once(&service.spec).chain(&service.previous_spec));
        let mut existing = specs.flat_map(|spec| &spec.endpoint.ports);
        existing
            .any(|existing| !existing.is_ingress() && existing.is_same_port(port) && existing.host_ip == port.host_ip)
    };
    for port in ports {
        let reason = if is_manager_port(port) {
            "the managers listen there"
        } else if (port.protocol, port.published_port) == (PortProtocol::Udp, data_path_port) {
            "its networks' traffic comes in there"
        } else if (port.protocol, port.published_port) == (PortProtocol::Tcp, NODE_PORT.into()) {
            "nodes get images from each other there"
        } else {
            continue;
        };
        if !port.is_ingress() && (is_already_published(port) || !overlaps_swarm_listen_address(view, port)) {
            continue;
        }
        let number = port.published_port;
        return Err(Error::bad_argument(format!(
            "port '{number}' is reserved by the swarm: {reason}. Publish another one"
        )));
    }
    Ok(())
}

/// Whether the swarm is known to listen at the address that `port` is published on.
fn overlaps_swarm_listen_address(view: &View, port: &PortConfig) -> bool {
    let Some(publish_ip) = port.host_ip.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified()) else { return true };
    if port.protocol == PortProtocol::Udp {
        // The overlay networks' VXLAN socket is bound to all addresses of its IP family.
        return publish_ip.is_ipv4();
    }
    view.nodes().values().any(|node| {
        let listen_ip = match port.published_port == u32::from(NODE_PORT) {
            true => node.data_path().and_then(|addr| addr.parse::<IpAddr>().ok()),
            false => node.manager_status.as_ref().and_then(|it| it.addr.parse::<SocketAddr>().ok()).map(|it| it.ip()),
        };
        listen_ip == Some(publish_ip)
    })
}

/// Rejects a port on which a node's process listens, as the mesh would intercept its traffic. A port that the service
/// already has is allowed: such a node is skipped.
fn check_host_port_conflicts(view: &View, ports: &[PortConfig], service_id: Option<&str>) -> Result<(), Error> {
    let stored_service = service_id.and_then(|id| view.services().get(id));
    let is_new_port = |port: &&PortConfig| {
        stored_service.is_none_or(|service| !service.ports().any(|existing_port| existing_port.is_same_port(port)))
    };
    let is_wildcard = |address: &str| address.parse::<IpAddr>().ok().is_none_or(|address| address.is_unspecified());
    let is_wildcard_ingress =
        |port: &&PortConfig| port.is_ingress() && port.published_port != 0 && is_wildcard(&port.host_ip);
    for port in ports.iter().filter(is_wildcard_ingress).filter(is_new_port) {
        let mut nodes = view.nodes().values().filter(|node| !node.is_down());
        if let Some(node) = nodes.find(|node| node.has_host_listener_on_port(port.protocol, port.published_port)) {
            return Err(Error::conflict(format!(
                "port '{}' is in use on node {}: stop the program or container that has it, or publish another one",
                port.published_port,
                node.hostname()
            )));
        }
    }
    Ok(())
}

/// The routing mesh accepts IPv6 traffic only if the ingress network has IPv6.
fn check_host_addresses(view: &View, ports: &[PortConfig]) -> Result<(), Error> {
    let mut networks = view.networks().values().filter(|network| network.spec.ingress && !network.pending_delete);
    let has_ipv6 = networks.any(|network| !network.spec.ipv6_subnet.is_empty());
    let is_ipv6 = |port: &&PortConfig| port.is_ingress() && port.host_ip.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6());
    match ports.iter().find(is_ipv6).filter(|_| !has_ipv6) {
        None => Ok(()),
        Some(port) => Err(Error::bad_argument(format!(
            "port '{}' cannot be published at {}: the routing mesh has no IPv6. Recreate the ingress network \
             (network rm ingress, then network create --driver overlay --ingress --ipv6 ingress), or publish with \
             mode=host",
            port.published_port, port.host_ip
        ))),
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{
        EndpointSpec, ListenedPort, ManagerStatus, Network, NetworkReport, NetworkSpec, Node, NodeDescription,
        PublishMode, Service, ServiceSpec,
    };
    use skep_cluster_store::create;

    use super::*;

    fn port(published_port: u32, publish_mode: PublishMode) -> PortConfig {
        PortConfig { published_port, target_port: 80, publish_mode, ..PortConfig::default() }
    }

    #[test]
    fn ingress_port_used_by_host_process_is_rejected_with_node_name() {
        let listened = [22, 8080].map(|port| ListenedPort { port, ..ListenedPort::default() }).to_vec();
        let node = Node {
            id: "n1".into(),
            description: Some(NodeDescription { hostname: "host1".into(), ..NodeDescription::default() }),
            network_report: Some(NetworkReport { listened, ..NetworkReport::default() }),
            ..Node::default()
        };
        let endpoint = EndpointSpec { ports: vec![port(8080, PublishMode::Ingress)], ..EndpointSpec::default() };
        let spec = ServiceSpec { endpoint, ..ServiceSpec::default() };
        let service = Service { id: "w1".into(), spec, ..Service::default() };
        let mut view = View::default();
        let actions = vec![create(node), create(service)];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let check =
            |port, service_id| check_published_ports(&view, &[port], service_id).map_err(|error| error.to_string());
        let refused = check(port(22, PublishMode::Ingress), None).unwrap_err();
        assert!(refused.contains("port '22' is in use on node host1"), "{refused}");
        assert_eq!(
            check(PortConfig { host_ip: "0.0.0.0".into(), ..port(22, PublishMode::Ingress) }, None),
            Err(refused)
        );
        assert_eq!(check(port(22, PublishMode::Host), None), Ok(()));
        let datagrams = PortConfig { protocol: PortProtocol::Udp, ..port(22, PublishMode::Ingress) };
        assert_eq!(check(datagrams, None), Ok(()));
        assert_eq!(check(port(8080, PublishMode::Ingress), Some("w1")), Ok(()), "it has the port already");
    }

    #[test]
    fn ingress_port_on_ipv6_address_requires_ipv6_ingress_network() {
        let at = |mode| PortConfig { host_ip: "2001:db8::1".into(), ..port(8080, mode) };
        let mut view = View::default();
        assert!(check_published_ports(&view, &[at(PublishMode::Host)], None).is_ok());
        let refused = check_published_ports(&view, &[at(PublishMode::Ingress)], None).unwrap_err().to_string();
        assert!(refused.contains("the routing mesh has no IPv6"), "{refused}");
        let spec = NetworkSpec { ingress: true, ipv6_subnet: "fd00::/64".into(), ..NetworkSpec::default() };
        let actions = vec![create(Network { id: "i".into(), spec, ..Network::default() })];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        assert!(check_published_ports(&view, &[at(PublishMode::Ingress)], None).is_ok());
    }

    #[test]
    fn host_mode_publish_rejects_swarm_management_ports_unless_service_already_uses_them() {
        use PortProtocol::{Tcp, Udp};
        let manager_status = Some(ManagerStatus { addr: "192.0.2.1:2377".into(), ..ManagerStatus::default() });
        let node = Node { id: "n1".into(), manager_status, data_path_addr: "192.0.2.2".into(), ..Node::default() };
        let endpoint = EndpointSpec { ports: vec![port(2377, PublishMode::Host)], ..EndpointSpec::default() };
        let spec = ServiceSpec { endpoint, ..ServiceSpec::default() };
        let actions = vec![create(node), create(Service { id: "w1".into(), spec, ..Service::default() })];
        let mut view = View::default();
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        for (number, protocol, address, is_refused) in [
            (2377, Tcp, "", true),
            (2377, Tcp, "192.0.2.1", true),
            (2377, Tcp, "192.0.2.2", false),
            (2377, Udp, "", false),
            (7946, Tcp, "0.0.0.0", true),
            (7946, Tcp, "192.0.2.2", true),
            (7946, Tcp, "127.0.0.1", false),
            (4789, Udp, "127.0.0.1", true),
            (4789, Tcp, "", false),
        ] {
            let requested = PortConfig { protocol, host_ip: address.into(), ..port(number, PublishMode::Host) };
            assert_eq!(
                check_published_ports(&view, &[requested], None).is_err(),
                is_refused,
                "{address}:{number}/{protocol:?}"
            );
        }
        assert!(check_published_ports(&view, &[port(2377, PublishMode::Host)], Some("w1")).is_ok());
        assert!(check_published_ports(&view, &[port(2377, PublishMode::Ingress)], Some("w1")).is_err());
        assert!(check_published_ports(&view, &[port(7946, PublishMode::Host)], Some("w1")).is_err());
    }
}
