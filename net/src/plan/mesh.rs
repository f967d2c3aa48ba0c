//! The task's side of the routing mesh: DNAT from published to target ports, preserving client addresses, and policy
//! routing that sends replies back through the load balancer that the request came from.
//!
//! ```text
//! client → node → balancer → [ingress leg] zone and mark by balancer → published port becomes the task's
//! client ← node ← balancer ← [ingress leg] rule for the mark         ← answer
//! ```
//!
//! A reply must return through the node at which the client entered the routing mesh, but a task's routing table cannot identify that node.
//! The forwarding load balancer's address, which its frames carry, is therefore saved as the connection mark, and each mark selects a
//! return route. If two nodes forward the same client address and port, the connections are tracked in separate conntrack zones and the
//! second gets another port. To detect such clashes, connections that the local host forwards directly are tracked too, although they are
//! not translated.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use skep_common::PortProtocol;

use super::route_ports::RoutePortRules;
use super::sandbox::{TRANSPORTS, transport_protocols_set};
use crate::kernel::nft::{Chain, E, Hook, Rule};
use crate::model::intent::PublishedPort;
use crate::model::ipv6;
use crate::model::results::Endpoint;
use crate::model::ruleset;
use crate::model::ruleset::Ruleset;
use crate::model::ruleset::concat_rule;
use crate::model::{Family, Layer, NetnsState, ReturnRoute};
use crate::state::{SandboxRecord, State};

/// Sysctls for a task's namespace (Documentation/networking/ip-sysctl.rst).
const MESH_SYSCTLS: [(&str, &str); 4] = [
    // Replies, including those that the kernel generates, are routed by the mark of the incoming packet.
    ("net/ipv4/tcp_fwmark_accept", "1"),
    ("net/ipv4/fwmark_reflect", "1"),
    ("net/ipv6/fwmark_reflect", "1"),
    // Early demux would look up the socket for a client's second connection before NAT changes its port, and find the first connection's
    // socket, even a minute after it closed. This setting also applies to IPv6.
    ("net/ipv4/ip_early_demux", "0"),
];

/// The sandbox's endpoint on the ingress network.
pub(super) fn ingress_endpoint<'a>(state: &State, record: &'a SandboxRecord) -> Option<&'a Endpoint> {
    state.node.as_ref()?.ingress_endpoint(record)
}

/// Plans a return route through every node's load balancer, and the sysctls that make replies use them.
pub(super) fn plan_return_routes(state: &State, record: &SandboxRecord, netns_state: &mut NetnsState) {
    let (Some(endpoint), Some(node)) = (ingress_endpoint(state, record), &state.node) else { return };
    let ipv6_subnet = node
        .ingress_network()
        .and_then(|ingress| state.usable_ipv6_subnet(ingress))
        .filter(|_| endpoint.ipv6.is_some());
    let ipv6_entry =
        |entry: &Ipv4Addr| ipv6_subnet.map(|ipv6_subnet| IpAddr::from(ipv6::embed_ipv4(ipv6_subnet, *entry)));
    let entries = node.mesh_entries.iter().flat_map(|entry| std::iter::once((*entry).into()).chain(ipv6_entry(entry)));
    netns_state.return_routes = entries.map(|entry| ReturnRoute { link: endpoint.interface.clone(), entry }).collect();
    netns_state.sysctls.extend(MESH_SYSCTLS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    // Use loose reverse path filtering: clients can have any address, which the task's own routes reach through another link.
    netns_state.sysctls.insert(format!("net/ipv4/conf/{}/rp_filter", endpoint.interface), "2".to_owned());
}

/// Whether the routing mesh needs this sysctl in a container's namespace.
pub(super) fn is_sysctl_required_by_mesh(sysctl: &str) -> bool {
    MESH_SYSCTLS.iter().any(|(name, _)| *name == sysctl) || sysctl.ends_with("/rp_filter")
}

/// An endpoint's addresses, with their prefix lengths.
pub(super) fn endpoint_subnets(endpoint: &Endpoint) -> impl Iterator<Item = IpNet> {
    endpoint.ipv4().map(IpNet::from).into_iter().chain(endpoint.ipv6.as_ref().map(|ipv6| ipv6.address.into()))
}

/// On the ingress network a task is reachable only at published and route ports, and cannot open connections.
pub(super) fn add_task_ingress_rules(
    record: &SandboxRecord,
    attached_endpoint: &Endpoint,
    routes: RoutePortRules,
    ruleset: &mut Ruleset,
) {
    let address_of = |attached_endpoint: &Endpoint| {
        attached_endpoint.addresses().find(|address| Layer::from(Family::from_address(*address)) == ruleset.layer)
    };
    let Some(subnet) = endpoint_subnets(attached_endpoint)
        .find(|subnet| Layer::from(Family::from_address(subnet.addr())) == ruleset.layer)
    else {
        return;
    };
    let ingress_address = subnet.addr();
    let match_incoming = || ruleset::match_incoming_link(&attached_endpoint.interface, true);
    let match_outgoing = || ruleset::match_outgoing_link(&attached_endpoint.interface, true);
    let match_transports = || vec![ruleset::load_protocol(0), E::InSet { set: TRANSPORTS.to_owned() }];
    // A UDP server that does not set a source address replies from the address that its routes select.
    let target_address = record
        .sandbox
        .endpoints
        .iter()
        .find(|attached_endpoint| attached_endpoint.default_route)
        .and_then(address_of)
        .unwrap_or(ingress_address);
    let endpoint_intent =
        record.intent.endpoints.iter().find(|endpoint| *endpoint.network.id() == attached_endpoint.network);
    let published_ports = || endpoint_intent.iter().flat_map(|endpoint| &endpoint.published);
    let udp_ports = || published_ports().filter(|port| port.protocol == PortProtocol::Udp);
    let match_port = |port: &PublishedPort| {
        let port_match = ruleset::match_destination_port(port.published);
        concat_rule([
            match_incoming(),
            ruleset::match_destination_subnet(ingress_address),
            ruleset::match_protocol(port.protocol),
            port_match,
        ])
    };
    // For clients that a load balancer has masqueraded, DNAT UDP packets to the task's address on the ingress network. Routing selects that
    // address as the source of the task's replies to them.
    let masqueraded_rules = udp_ports().map(|port| {
        concat_rule([
            ruleset::match_source_subnet(subnet.trunc()),
            match_port(port),
            ruleset::dnat(ingress_address, port.target),
        ])
    });
    let redirects = masqueraded_rules.chain(
        published_ports().map(|port| concat_rule([match_port(port), ruleset::dnat(target_address, port.target)])),
    );
    let redirects = routes.redirects.into_iter().chain(redirects).collect();
    // A DNAT to the original destination does not count as translated.
    let untranslated_rules = udp_ports().filter(|port| port.published == port.target).map(match_port);
    let zone_rule =
        concat_rule([match_incoming(), vec![ruleset::load_source_mac_suffix(0), E::SetZone { register: 0 }]]);
    let mark_rule = concat_rule([
        match_incoming(),
        vec![ruleset::load_ipv4_from_source_mac(0), E::SetMark { register: 0 }, E::SetConnectionMark { register: 0 }],
    ]);
    // Set the mark of outgoing packets from conntrack, because the socket's mark can be stale. A socket in `TIME_WAIT` also replies to a
    // new connection from the same client port. That connection may have entered through another node, and it stalls until the reply
    // reaches it.
    let restore_mark_rule = vec![
        ruleset::restore_mark_from_conntrack(),
        concat_rule([match_outgoing(), vec![ruleset::load_connection_mark(), E::SetMark { register: 0 }]]),
    ];
    let accept_only = |accepted_matches: Vec<Rule>| -> Vec<Rule> {
        let accept_rules =
            accepted_matches.into_iter().map(|rule_match| concat_rule([rule_match, ruleset::accept_packet()]));
        accept_rules.chain([concat_rule([match_transports(), ruleset::drop_packet()])]).collect()
    };
    let input_rules = [ruleset::match_incoming_link(&attached_endpoint.interface, false), ruleset::is_dnat()];
    let input_rules = accept_only(input_rules.into_iter().chain(untranslated_rules).collect());
    let output_rules = accept_only(vec![
        ruleset::match_outgoing_link(&attached_endpoint.interface, false),
        ruleset::match_established(),
    ]);
    let drop_forwarded = vec![
        concat_rule([match_incoming(), ruleset::drop_packet()]),
        concat_rule([match_outgoing(), ruleset::drop_packet()]),
    ];
    ruleset.maps.push(transport_protocols_set());
    ruleset.maps.extend(routes.proxies);
    ruleset.chains.extend([
        Chain::base_chain("mesh-zone", "filter", Hook::Prerouting, -300, vec![zone_rule]),
        Chain::base_chain("mesh-mark", "filter", Hook::Prerouting, -150, vec![mark_rule]),
        Chain::base_chain("mesh", "nat", Hook::Prerouting, -100, redirects),
        Chain::base_chain("mesh-in", "filter", Hook::Input, 0, input_rules),
        Chain::base_chain("mesh-through", "filter", Hook::Forward, 0, drop_forwarded),
        Chain::base_chain("mesh-back", "route", Hook::Output, -150, restore_mark_rule),
        Chain::base_chain("mesh-out", "filter", Hook::Output, 0, output_rules),
    ]);
}
