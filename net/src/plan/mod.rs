//! Computes the desired kernel network state (the plan) from the stored records. Pure: no kernel or file access.
//!
//! Each function takes the complete stored state and adds the desired configuration of one object, such as a container or the node, to a
//! `Plan`. It also records in a `Scope` which namespaces and links must be read from the kernel for comparison.

pub(crate) mod antispoof;
pub(crate) mod balance;
mod container_rules;
pub(crate) mod dns_records;
mod endpoint_index;
mod firewall;
mod gate;
mod local_ingress;
mod mesh;
mod node;
pub(crate) mod resolve;
mod resolver;
mod route_ports;
mod sandbox;
mod vxlan_filter;

pub(crate) use self::antispoof::add_antispoof_rules;
pub(crate) use self::container_rules::ContainerRules;
pub(crate) use self::endpoint_index::EndpointIndex;
pub(crate) use firewall::{GUARD, displaced_mesh_ports, host_firewall, host_firewall_ipv6};
pub(crate) use node::{balancer_namespace, masqueraded_sources, plan_node, plan_overlays};
pub(crate) use sandbox::{
    TRANSPORTS, add_sandbox_to_scope, bridge_name, bridges_in_use, disable_ipv6_sysctl, endpoint_mtu,
    inherit_host_ip_forwarding, plan_sandbox, sandbox_firewall, sandbox_firewall_ipv6, should_announce_addresses,
    transport_protocols_set,
};

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use crate::model::ids::MacAddress;
use crate::model::intent::OverlayIntent;
use crate::model::{Link, LinkKind, NetnsId, NetnsScope, Plan, PortMode, Route, Scope};

/// One end of a veth pair to be planned.
struct VethEnd<'a> {
    netns: NetnsId,
    name: &'a str,
}

/// Plans a veth pair: the outer end is a bridge port, the inner end is the namespace's interface.
fn plan_veth_pair(
    plan: &mut Plan,
    outer_end: &VethEnd<'_>,
    bridge: &str,
    inner_end: &VethEnd<'_>,
    mac: MacAddress,
    mtu: u32,
    mode: PortMode,
) {
    let peer_of = |veth_end: &VethEnd<'_>| Some((veth_end.netns.clone(), veth_end.name.to_owned()));
    let port = Link {
        mtu: Some(mtu),
        master: Some(bridge.to_owned()),
        port: mode,
        ..Link::new(LinkKind::Veth { peer: peer_of(inner_end), outer: true })
    };
    let inner_link =
        Link { mac: Some(mac), mtu: Some(mtu), ..Link::new(LinkKind::Veth { peer: peer_of(outer_end), outer: false }) };
    plan.namespace_mut(&outer_end.netns).links.insert(outer_end.name.to_owned(), port);
    plan.namespace_mut(&inner_end.netns).links.insert(inner_end.name.to_owned(), inner_link);
}

/// Plans the loopback, and disables IPv6 unless a link needs it: unplanned addresses would bypass the rules.
fn plan_namespace_defaults(plan: &mut Plan, netns: &NetnsId) {
    let netns_state = plan.namespace_mut(netns);
    netns_state.links.insert("lo".to_owned(), Link::new(LinkKind::Loopback));
    netns_state.sysctls.insert("net/ipv6/conf/default/disable_ipv6".to_owned(), "1".to_owned());
}

/// On-link routes to an overlay's other subnets: all are reached over the same link.
fn routes_to_other_subnets(network: &OverlayIntent, address: Ipv4Addr, link: &str) -> impl Iterator<Item = Route> {
    let other_subnets = network.subnets().map(|(subnet, _)| subnet).filter(move |subnet| !subnet.contains(&address));
    other_subnets.map(move |subnet| Route { destination: subnet.into(), gateway: None, link: link.to_owned() })
}

/// Adds a link of a shared namespace to the set of kernel objects to observe.
pub(crate) fn add_link_to_scope(scope: &mut Scope, netns: &NetnsId, link: &str) {
    let new_scope = || NetnsScope::Links { names: BTreeSet::new(), firewall: false };
    if let NetnsScope::Links { names, .. } = scope.entry(netns.clone()).or_insert_with(new_scope) {
        names.insert(link.to_owned());
    }
}

/// Adds skep's nftables table on the host to the set of kernel objects to observe.
pub(crate) fn add_host_firewall_to_scope(scope: &mut Scope) {
    let new_scope = || NetnsScope::Links { names: BTreeSet::new(), firewall: true };
    if let NetnsScope::Links { firewall, .. } = scope.entry(NetnsId::Host).or_insert_with(new_scope) {
        *firewall = true;
    }
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
