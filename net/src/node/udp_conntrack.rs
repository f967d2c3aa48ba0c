//! Deletes conntrack entries that send UDP traffic to the wrong destination. The kernel reuses the NAT decision for a flow's first datagram
//! for as long as the client keeps sending from that port. A flow can therefore stay without a backend if the service had no task at first,
//! or keep reaching a service that no longer has the port or address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skep_common::PortProtocol;

use crate::kernel::nft::conntrack::Connection;
use crate::model::NetnsId;
use crate::model::intent::{NodeIntent, OverlayIntent, PublishedPort, ServiceIntent};
use crate::model::results::Endpoint;
use crate::plan;
use crate::reconcile::linux::Linux;
use crate::state::{NodeRecord, State};

/// A published port, the host address it is bound to (if any), and whether its clients are masqueraded.
type UdpPort = (u16, Option<IpAddr>, bool);

/// The ports that a service publishes over UDP.
fn published_udp_ports(service: &ServiceIntent) -> impl Iterator<Item = UdpPort> {
    let over_udp = service.ports.iter().filter(|port| port.protocol == PortProtocol::Udp);
    over_udp.map(|port| (port.published, port.host_ip, port.masquerade))
}

/// Whether the desired network state has a serving task for a service.
fn has_serving_task(intent: &NodeIntent, service: &ServiceIntent) -> bool {
    intent.service(&service.network, &service.id).is_some()
        && intent.endpoints.for_service(&service.network, Some(&service.id)).any(|task| task.serving)
}

/// Returns the network namespaces in which UDP conntrack entries may point to the wrong destination after the desired state changes from
/// `old_intent` to `new_intent`. Both arguments may omit unaffected services.
pub(super) fn misrouted_namespaces(old_intent: &NodeIntent, new_intent: &NodeIntent) -> BTreeSet<NetnsId> {
    let udp_ports_of = |intent: &NodeIntent, service: &ServiceIntent| -> BTreeSet<UdpPort> {
        intent
            .service(&service.network, &service.id)
            .into_iter()
            .flat_map(|service| published_udp_ports(service))
            .collect()
    };
    let mut namespaces = BTreeSet::new();
    for service in old_intent.services.iter().chain(new_intent.services.iter()) {
        let Some(network) = new_intent.networks.iter().find(|network| network.id == service.network) else { continue };
        let (old_ports, new_ports) = (udp_ports_of(old_intent, service), udp_ports_of(new_intent, service));
        let may_receive_udp = !network.ingress || !new_ports.is_empty();
        let has_vip_changed = new_intent
            .service(&service.network, &service.id)
            .is_some_and(|updated_service| updated_service.vip != service.vip);
        if old_ports != new_ports
            || has_vip_changed
            || may_receive_udp && has_serving_task(new_intent, service) && !has_serving_task(old_intent, service)
        {
            namespaces.insert(plan::balancer_namespace(network));
        }
        if !old_ports.is_subset(&new_ports) {
            namespaces.insert(NetnsId::Host);
        }
    }
    namespaces
}

/// Deletes the misrouted flows in these namespaces.
pub(super) fn flush_misrouted_udp_flows(
    state: &State,
    node: &NodeRecord,
    namespaces: &BTreeSet<NetnsId>,
    linux: &mut Linux,
) {
    let mesh_addresses = [node.ingress_gateway_address.map(IpAddr::from), state.mesh_ipv6_address().map(IpAddr::from)];
    for network in node.intent.networks.iter().filter(|network| network.lb_address.is_some()) {
        let netns = plan::balancer_namespace(network);
        if namespaces.contains(&netns) {
            let masqueraded = plan::masqueraded_sources(state, network);
            linux.flush_conntrack(&netns, |connection| {
                let is_via_published_port = mesh_addresses.contains(&Some(connection.destination));
                let is_masqueraded = masqueraded
                    .as_ref()
                    .is_none_or(|subnets| subnets.iter().any(|subnet| subnet.contains(&connection.source)));
                let can_forward = |service: &ServiceIntent| match is_via_published_port {
                    true => published_udp_ports(service).any(|(port, _, port_masquerades)| {
                        let snat_matches =
                            (port_masquerades || is_masqueraded) == (connection.source != connection.reply_destination);
                        port == connection.destination_port && snat_matches
                    }),
                    false => service.vip == network.canonical_ipv4(connection.destination),
                };
                connection.is_udp()
                    && match connection.is_dnat() {
                        true => !find_service_of_connection(&node.intent, network, connection).is_some_and(can_forward),
                        false => !connection.has_reply,
                    }
            });
        }
    }
    if namespaces.contains(&NetnsId::Host) && node.ingress_gateway_address.is_some() {
        let published_ports: BTreeSet<UdpPort> =
            node.intent.services.iter().flat_map(|service| published_udp_ports(service)).collect();
        linux.flush_conntrack(&NetnsId::Host, |connection| {
            let unspecified_ip: IpAddr =
                if connection.destination.is_ipv4() { [0_u8; 4].into() } else { [0_u8; 16].into() };
            let is_port_published = |masqueraded| {
                let is_port_published_on =
                    |address| published_ports.contains(&(connection.destination_port, address, masqueraded));
                [None, Some(unspecified_ip), Some(connection.destination)].into_iter().any(is_port_published_on)
            };
            connection.is_udp()
                && connection.is_dnat()
                && !is_port_published(false)
                && if mesh_addresses.contains(&Some(connection.reply_source)) {
                    !is_port_published(true)
                } else {
                    is_forwarded_to_local_task(state, connection)
                }
        });
    }
}

/// Whether the host forwarded a mesh port's connection directly to a local task.
fn is_forwarded_to_local_task(network_state: &State, connection: &Connection) -> bool {
    let matches_port =
        |port: &PublishedPort| port.protocol == PortProtocol::Udp && port.published == connection.destination_port;
    let is_reply_source = |endpoint: &Endpoint| endpoint.addresses().any(|address| address == connection.reply_source);
    network_state.sandbox_records().any(|record| {
        record.intent.endpoints.iter().flat_map(|endpoint| &endpoint.published).any(matches_port)
            && record.sandbox.endpoints.iter().any(is_reply_source)
    })
}

/// The service that owns the backend of a connection.
fn find_service_of_connection<'a>(
    intent: &'a NodeIntent,
    network: &OverlayIntent,
    connection: &Connection,
) -> Option<&'a ServiceIntent> {
    let backend = intent.endpoint(&network.id, network.canonical_ipv4(connection.reply_source)?)?;
    intent.service(&network.id, backend.service.as_ref()?).map(AsRef::as_ref)
}
