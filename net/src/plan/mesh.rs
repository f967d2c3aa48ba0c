//! The task's side of the routing mesh: DNAT from published to target ports, preserving client addresses, and policy
//! routing that sends replies back through the load balancer that the request came from.
//!
//! ```text
//! client → node → balancer → [ingress leg] zone and mark by balancer → published port becomes the task's
//! client ← node ← balancer ← [ingress leg] rule for the mark         ← answer
//! ```
//!
//! The task's own routes do not know where a client entered. So the load balancer's address, which its frames carry,
//! becomes the connection mark, and each mark has a return route. Two nodes may forward the same client address and
//! port: that gives two connections, separated by conntrack zones, and the second gets another port. Connections that
//! the host forwards here itself are therefore tracked too, although they are not translated.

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
    // Connections, and what the kernel itself answers, go back by the mark that they came with.
    ("net/ipv4/tcp_fwmark_accept", "1"),
    ("net/ipv4/fwmark_reflect", "1"),
    ("net/ipv6/fwmark_reflect", "1"),
    // The kernel would look for the socket of a client's second connection before that has its other port, and find the first one's,
    // for a minute after its end, too. This counts for IPv6 as well.
    ("net/ipv4/ip_early_demux", "0"),
];

/// The sandbox's endpoint on the ingress network.
pub(super) fn ingress_endpoint<'a>(state: &State, record: &'a SandboxRecord) -> Option<&'a Endpoint> {
    state.node.as_ref()?.ingress_endpoint(record)
}

/// Plans a return route through every node's load balancer, and the sysctls that make replies use them.
pub(super) fn plan_return_routes(state: &State, record: &SandboxRecord, space: &mut NetnsState) {
    let (Some(leg), Some(node)) = (ingress_endpoint(state, record), &state.node) else { return };
    let subnet =
        node.ingress_network().and_then(|ingress| state.usable_ipv6_subnet(ingress)).filter(|_| leg.ipv6.is_some());
    let beside = |entry: &Ipv4Addr| subnet.map(|subnet| IpAddr::from(ipv6::embed_ipv4(subnet, *entry)));
    let entries = node.mesh_entries.iter().flat_map(|entry| std::iter::once((*entry).into()).chain(beside(entry)));
    space.ways_back = entries.map(|entry| ReturnRoute { link: leg.interface.clone(), entry }).collect();
    space.sysctls.extend(MESH_SYSCTLS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    // Clients are anywhere: the way to them by the task's own routes is another one.
    space.sysctls.insert(format!("net/ipv4/conf/{}/rp_filter", leg.interface), "2".to_owned());
}

/// Whether a setting of a sandbox is one that the mesh needs.
pub(super) fn is_sysctl_required_by_mesh(sysctl: &str) -> bool {
    MESH_SYSCTLS.iter().any(|(name, _)| *name == sysctl) || sysctl.ends_with("/rp_filter")
}

/// An endpoint's addresses, with their prefix lengths.
pub(super) fn endpoint_subnets(leg: &Endpoint) -> impl Iterator<Item = IpNet> {
    leg.ipv4().map(IpNet::from).into_iter().chain(leg.ipv6.as_ref().map(|ipv6| ipv6.address.into()))
}

/// On the ingress network a task is reachable only at published and route ports, and cannot open connections.
pub(super) fn add_task_ingress_rules(
    record: &SandboxRecord,
    leg: &Endpoint,
    routes: RoutePortRules,
    ruleset: &mut Ruleset,
) {
    let of =
        |leg: &Endpoint| leg.addresses().find(|address| Layer::from(Family::from_address(*address)) == ruleset.layer);
    let Some(subnet) =
        endpoint_subnets(leg).find(|subnet| Layer::from(Family::from_address(subnet.addr())) == ruleset.layer)
    else {
        return;
    };
    let own = subnet.addr();
    let incoming = || ruleset::match_incoming_link(&leg.interface, true);
    let outgoing = || ruleset::match_outgoing_link(&leg.interface, true);
    let transports = || vec![ruleset::load_protocol(0), E::InSet { set: TRANSPORTS.to_owned() }];
    // A server that answers over UDP without saying from where does so from the address that its own routes have.
    let door = record.sandbox.endpoints.iter().find(|leg| leg.default_route).and_then(of).unwrap_or(own);
    let asked = record.intent.endpoints.iter().find(|endpoint| *endpoint.network.id() == leg.network);
    let published = || asked.iter().flat_map(|endpoint| &endpoint.published);
    let over_udp = || published().filter(|port| port.protocol == PortProtocol::Udp);
    let to = |port: &PublishedPort| {
        let number = ruleset::match_destination_port(port.published);
        concat_rule([
            incoming(),
            ruleset::match_destination_subnet(own),
            ruleset::match_protocol(port.protocol),
            number,
        ])
    };
    // To a balancer, as which some clients appear, they have the leg's.
    let masked = over_udp().map(|port| {
        concat_rule([ruleset::match_source_subnet(subnet.trunc()), to(port), ruleset::dnat(own, port.target)])
    });
    let redirects = masked.chain(published().map(|port| concat_rule([to(port), ruleset::dnat(door, port.target)])));
    let redirects = routes.redirects.into_iter().chain(redirects).collect();
    // What is led to where it was addressed does not count as translated.
    let unchanged = over_udp().filter(|port| port.published == port.target).map(to);
    let zone = concat_rule([incoming(), vec![ruleset::load_source_mac_suffix(0), E::SetZone { word: 0 }]]);
    let mark = concat_rule([
        incoming(),
        vec![ruleset::load_ipv4_from_source_mac(0), E::SetMark { word: 0 }, E::SetConnectionMark { word: 0 }],
    ]);
    // The socket's mark is not enough: a socket in TIME_WAIT replies to the next client with the same port, which may
    // have come through another node and is stuck until it gets that reply.
    let restore = vec![
        ruleset::restore_mark_from_conntrack(),
        concat_rule([outgoing(), vec![ruleset::load_connection_mark(), E::SetMark { word: 0 }]]),
    ];
    let only = |accepted: Vec<Rule>| -> Vec<Rule> {
        let accepted = accepted.into_iter().map(|it| concat_rule([it, ruleset::accept_packet()]));
        accepted.chain([concat_rule([transports(), ruleset::drop_packet()])]).collect()
    };
    let let_in = [ruleset::match_incoming_link(&leg.interface, false), ruleset::is_dnat()];
    let let_in = only(let_in.into_iter().chain(unchanged).collect());
    let let_out = only(vec![ruleset::match_outgoing_link(&leg.interface, false), ruleset::match_established()]);
    let no_way_through =
        vec![concat_rule([incoming(), ruleset::drop_packet()]), concat_rule([outgoing(), ruleset::drop_packet()])];
    ruleset.maps.push(transport_protocols_set());
    ruleset.maps.extend(routes.proxies);
    ruleset.chains.extend([
        Chain::base_chain("mesh-zone", "filter", Hook::Prerouting, -300, vec![zone]),
        Chain::base_chain("mesh-mark", "filter", Hook::Prerouting, -150, vec![mark]),
        Chain::base_chain("mesh", "nat", Hook::Prerouting, -100, redirects),
        Chain::base_chain("mesh-in", "filter", Hook::Input, 0, let_in),
        Chain::base_chain("mesh-through", "filter", Hook::Forward, 0, no_way_through),
        Chain::base_chain("mesh-back", "route", Hook::Output, -150, restore),
        Chain::base_chain("mesh-out", "filter", Hook::Output, 0, let_out),
    ]);
}
