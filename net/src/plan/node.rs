//! Plans a node's overlay networks: their namespaces, their load balancers and the routing mesh.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::sandbox::{bridge_mtu, bridge_name, bridge_port_mode, plan_bridge, plan_sandbox};
use super::{
    EndpointIndex, VethEnd, add_link_to_scope, local_ingress, mesh, plan_namespace_defaults, plan_veth_pair,
    routes_to_other_subnets,
};
use crate::error::Result;
use crate::kernel::xfrm;
use crate::model::ids::{NetworkId, SandboxId};
use crate::model::intent::OverlayIntent;
use crate::model::{Family, IpsecState, Link, LinkKind, NetnsId, NetnsScope, Plan, PortMode, Route, Scope};
use crate::model::{ipv6, names};
use crate::plan::balance::{BalancerConfig, VirtualService, add_ipv6_balancing, load_balancer_for_backend};
use crate::state::{NodeRecord, State};

/// Adds all overlays of the node and the sandboxes in `present_sandboxes`, so that anything other programs removed from them is
/// restored.
pub(crate) fn plan_node(
    state: &State,
    present_sandboxes: &BTreeSet<SandboxId>,
    plan: &mut Plan,
    observe_scope: &mut Scope,
) -> Result<()> {
    plan.namespace_mut(&NetnsId::Host).ipsec = Some(desired_ipsec_state(state.node.as_deref()));
    add_overlays_to_plan(state, |_| true, plan, observe_scope);
    for record in state.sandbox_records().filter(|record| present_sandboxes.contains(&record.intent.id)) {
        if record
            .sandbox
            .endpoints
            .iter()
            .all(|endpoint| !endpoint.overlay || state.overlay_network(&endpoint.network).is_ok())
        {
            plan_sandbox(state, record, plan, observe_scope)?;
            // Other sysctls are set only once, at connect: the container may have changed them since.
            let netns_state = plan.namespace_mut(&NetnsId::Named(names::sandbox_netns_name(&record.intent.id)));
            netns_state
                .sysctls
                .retain(|name, _| mesh::is_sysctl_required_by_mesh(name) || name.ends_with("/disable_ipv6"));
        }
    }
    Ok(())
}

/// Computes the desired state of the overlay and load balancer network namespaces for `networks`. Containers and the host's namespace are
/// not included.
pub(crate) fn plan_overlays(network_state: &State, networks: &BTreeSet<NetworkId>) -> Plan {
    let mut plan = Plan::default();
    add_overlays_to_plan(network_state, |id| networks.contains(id), &mut plan, &mut Scope::new());
    plan.namespaces.remove(&NetnsId::Host);
    plan
}

fn add_overlays_to_plan(
    state: &State,
    should_include: impl Fn(&NetworkId) -> bool,
    plan: &mut Plan,
    observe_scope: &mut Scope,
) {
    let Some(node) = &state.node else { return };
    let endpoint_index = EndpointIndex::new(&node.intent);
    for network in node.intent.networks.iter().filter(|network| should_include(&network.id)) {
        plan_overlay(state, node, &endpoint_index, network, plan, observe_scope);
        if network.lb_address.is_some() {
            plan_balancer(state, &endpoint_index, network, plan, observe_scope);
        }
    }
}

/// The IPsec state for the node's peers; empty without an encrypted overlay.
fn desired_ipsec_state(node: Option<&NodeRecord>) -> IpsecState {
    let has_encrypted_overlay = |node: &&NodeRecord| node.intent.networks.iter().any(|network| network.encrypted);
    match node.filter(has_encrypted_overlay) {
        Some(NodeRecord { intent, inner_address, .. }) => {
            let local_address = intent.data_path_address;
            xfrm::desired_ipsec_state(
                local_address,
                inner_address.unwrap_or(local_address),
                intent.data_path_port,
                intent.sealed.as_deref(),
            )
        }
        None => IpsecState { complete: true, ..IpsecState::default() },
    }
}

/// Plans the overlay's namespace: a bridge, the VXLAN link, and neighbour and FDB entries for remote endpoints.
fn plan_overlay(
    state: &State,
    node: &NodeRecord,
    endpoint_index: &EndpointIndex<'_>,
    network: &OverlayIntent,
    plan: &mut Plan,
    observe_scope: &mut Scope,
) {
    let netns = state.overlay_namespace(&network.id);
    observe_scope.insert(netns.clone(), NetnsScope::Whole);
    plan_namespace_defaults(plan, &netns);
    let mtu = node.overlay_mtu(network);
    let netns_state = plan.namespace_mut(&netns);
    // The source MAC address tells a mesh task through which balancer a client came in.
    let bridge_address = network.lb_address.filter(|_| network.ingress).unwrap_or(network.gateway);
    let bridge_link = Link { mac: Some(names::mac_of(bridge_address)), mtu: Some(mtu), ..Link::new(LinkKind::Bridge) };
    let vxlan = LinkKind::Vxlan {
        vni: network.vni,
        port: node.intent.data_path_port,
        local: node.tunnel_address,
        encrypted: network.encrypted,
    };
    let vxlan = Link { mtu: Some(mtu), master: Some(names::OVERLAY_BRIDGE.to_owned()), ..Link::new(vxlan) };
    netns_state.links.insert(names::OVERLAY_BRIDGE.to_owned(), bridge_link);
    netns_state.links.insert(names::OVERLAY_VXLAN.to_owned(), vxlan);
    let gateways = Ipv4Net::new(bridge_address, network.subnet.prefix_len())
        .into_iter()
        .chain(network.more_subnets.iter().copied());
    netns_state.addresses.extend(gateways.map(|address| (names::OVERLAY_BRIDGE.to_owned(), address.into())));
    // This namespace has no rules for bridged frames, and calling netfilter for them costs 5% of the mesh's throughput.
    for family in ["ip", "ip6", "arp"] {
        netns_state.sysctls.insert(format!("net/bridge/bridge-nf-call-{family}tables"), "0".to_owned());
    }
    let ipv6_subnet = state.usable_ipv6_subnet(network);
    if ipv6_subnet.is_some() {
        // The VXLAN link proxies neighbour discovery and has no address itself, not even a link-local one (1: none).
        for (setting, value) in [("disable_ipv6", "0"), ("addr_gen_mode", "1")] {
            netns_state.sysctls.insert(format!("net/ipv6/conf/{}/{setting}", names::OVERLAY_VXLAN), value.to_owned());
        }
    }
    for endpoint in endpoint_index.endpoints(&network.id) {
        if endpoint.node_address == node.intent.data_path_address {
            continue;
        }
        let mac = names::mac_of(endpoint.address);
        let ipv6 = ipv6_subnet.map(|subnet| IpAddr::from(ipv6::embed_ipv4(subnet, endpoint.address)));
        for address in std::iter::once(IpAddr::from(endpoint.address)).chain(ipv6) {
            netns_state.neighbours.insert((names::OVERLAY_VXLAN.to_owned(), address), mac);
        }
        netns_state.forwarding.insert((names::OVERLAY_VXLAN.to_owned(), mac), endpoint.node_address);
    }
}

/// The namespace of an overlay's load balancer.
pub(crate) fn balancer_namespace(network: &OverlayIntent) -> NetnsId {
    let name =
        if network.ingress { names::INGRESS_SANDBOX.to_owned() } else { names::balancer_netns_name(&network.id) };
    NetnsId::Named(name)
}

/// Adds an overlay network's load balancer, which owns the services' virtual IPs, to `plan`. It has a dedicated `lb_…` network namespace,
/// except on the ingress network, where it uses that network's bridge.
fn plan_balancer(
    state: &State,
    endpoint_index: &EndpointIndex<'_>,
    network: &OverlayIntent,
    plan: &mut Plan,
    observe_scope: &mut Scope,
) {
    let (Some(balancer_address), Some(node)) = (network.lb_address, &state.node) else { return };
    let netns = balancer_namespace(network);
    observe_scope.insert(netns.clone(), NetnsScope::Whole);
    plan_namespace_defaults(plan, &netns);
    let link = if network.ingress { names::OVERLAY_BRIDGE } else { "eth0" };
    if !network.ingress {
        let port = names::outer_veth_name("balancer", network.id.as_str());
        let outer_end = VethEnd { netns: state.overlay_namespace(&network.id), name: &port };
        let inner_end = VethEnd { netns: netns.clone(), name: link };
        plan_veth_pair(
            plan,
            &outer_end,
            names::OVERLAY_BRIDGE,
            &inner_end,
            names::mac_of(balancer_address),
            node.overlay_mtu(network),
            PortMode::default(),
        );
        let prefix_length =
            network.subnet_containing(balancer_address).map_or(network.subnet, |(subnet, _)| subnet).prefix_len();
        let address = Ipv4Net::new(balancer_address, prefix_length).map(|address| (link.to_owned(), address.into()));
        let netns_state = plan.namespace_mut(&netns);
        netns_state.addresses.extend(address);
        netns_state.routes.extend(routes_to_other_subnets(network, balancer_address, link));
    }
    let netns_state = plan.namespace_mut(&netns);
    let config_for_family = |family| balancer_config(state, node, endpoint_index, network, family);
    let ipv4_config = config_for_family(Family::Ipv4);
    for service in &ipv4_config.services {
        netns_state.addresses.extend(service.vip.map(|vip| (link.to_owned(), Ipv4Net::from(vip).into())));
    }
    // Disable ICMP redirects, because the load balancer forwards packets out of the interface on which they arrived. `arp_ignore` limits
    // ARP replies to the addresses of the receiving interface.
    netns_state.sysctls.insert(format!("net/ipv4/conf/{link}/send_redirects"), "0".to_owned());
    for (name, value) in [
        ("net/ipv4/ip_forward", "1"),
        ("net/ipv4/conf/all/send_redirects", "0"),
        ("net/ipv4/conf/default/send_redirects", "0"),
        ("net/ipv4/conf/all/arp_ignore", "1"),
        // Other nodes test their tunnel checksums through the ICMP errors that this namespace sends, and treat a missing reply as a fault.
        // ICMP is therefore not rate limited.
        ("net/ipv4/icmp_ratelimit", "0"),
        // Keep closed connections in conntrack for 66 seconds: a task's 60 seconds of `TIME_WAIT` plus timer slack. If the source port were
        // reused earlier, the task would often reject the new connection. A longer timeout would tie up source ports for no benefit.
        ("net/netfilter/nf_conntrack_tcp_timeout_time_wait", "66"),
        // Without this setting, conntrack would not translate a TCP segment outside the window, and this namespace would reply to it with a
        // reset.
        ("net/netfilter/nf_conntrack_tcp_be_liberal", "1"),
    ] {
        netns_state.sysctls.insert(name.to_owned(), value.to_owned());
    }
    load_balancer_for_backend(node.backend).arrange(&ipv4_config, netns_state);
    if let Some(subnet) =
        state.usable_ipv6_subnet(network).filter(|_| !network.ingress || state.mesh_ipv6_address().is_some())
    {
        for address in ipv4_config.services.iter().filter_map(|service| service.vip).chain([balancer_address]) {
            let prefix_length = if address == balancer_address { subnet.prefix_len() } else { 128 };
            let address = Ipv6Net::new(ipv6::embed_ipv4(subnet, address), prefix_length).unwrap_or_default();
            netns_state.addresses.insert((link.to_owned(), address.into()));
        }
        netns_state.sysctls.insert("net/ipv6/conf/all/forwarding".to_owned(), "1".to_owned());
        for setting in ["disable_ipv6", "accept_ra"] {
            netns_state.sysctls.insert(format!("net/ipv6/conf/{link}/{setting}"), "0".to_owned());
        }
        add_ipv6_balancing(&config_for_family(Family::Ipv6), subnet, netns_state);
    }
    if network.ingress {
        plan_mesh_gateway_endpoint(state, node, &netns, plan, observe_scope);
    }
}

/// Plans the mesh's endpoint on the gateway bridge, to which the host sends traffic for published ports.
fn plan_mesh_gateway_endpoint(state: &State, node: &NodeRecord, netns: &NetnsId, plan: &mut Plan, scope: &mut Scope) {
    let Some((gateway_bridge, address)) = state.gateway_bridge().zip(node.ingress_gateway_address) else { return };
    plan_bridge(state, gateway_bridge, plan, scope);
    let port = names::outer_veth_name("ingress", gateway_bridge.id.as_str());
    add_link_to_scope(scope, &NetnsId::Host, &port);
    let outer_end = VethEnd { netns: NetnsId::Host, name: &port };
    let inner_end = VethEnd { netns: netns.clone(), name: MESH_ENTRY };
    let mtu = bridge_mtu(state, gateway_bridge);
    plan_veth_pair(
        plan,
        &outer_end,
        &bridge_name(gateway_bridge),
        &inner_end,
        names::mac_of(address),
        mtu,
        bridge_port_mode(state, gateway_bridge),
    );
    let netns_state = plan.namespace_mut(netns);
    if let Some(subnet) = gateway_bridge.subnet
        && let Ok(address) = Ipv4Net::new(address, subnet.prefix_len())
    {
        netns_state.addresses.insert((MESH_ENTRY.to_owned(), address.into()));
    }
    if let Some(gateway) = gateway_bridge.gateway {
        netns_state.routes.insert(Route::default(gateway, MESH_ENTRY));
    }
    let pool = gateway_bridge.ipv6.as_ref().and_then(|pool| Some((pool.subnet?, pool.gateway?)));
    if let Some((address, (subnet, gateway))) = state.mesh_ipv6_address().zip(pool) {
        let address = Ipv6Net::new(address, subnet.prefix_len()).unwrap_or_default();
        netns_state.addresses.insert((MESH_ENTRY.to_owned(), address.into()));
        netns_state.routes.insert(Route::default(gateway, MESH_ENTRY));
        for setting in ["disable_ipv6", "accept_ra"] {
            netns_state.sysctls.insert(format!("net/ipv6/conf/{MESH_ENTRY}/{setting}"), "0".to_owned());
        }
    }
}

/// The mesh's interface on the gateway bridge.
const MESH_ENTRY: &str = "eth1";

fn balancer_config(
    state: &State,
    node: &NodeRecord,
    endpoint_index: &EndpointIndex<'_>,
    network: &OverlayIntent,
    family: Family,
) -> BalancerConfig {
    let host_served_tasks = if network.ingress {
        local_ingress::tasks_served_by_host(state, endpoint_index, family)
    } else {
        BTreeSet::new()
    };
    let mut services = Vec::new();
    for service in endpoint_index.services(&network.id) {
        let Some(mark) = node.service_firewall_mark(service) else { continue };
        if service.vip.is_none() && service.ports.is_empty() {
            continue;
        }
        // Omit tasks that are neither serving nor draining, for example because their node is down.
        let tasks = endpoint_index.tasks(service).iter().filter(|task| task.serving || task.draining);
        services.push(VirtualService {
            mark,
            vip: service.vip,
            balance: service.balance,
            idle_seconds: service.idle_seconds.filter(|_| state.kernel.times_services),
            ports: service.ports.iter().map(|port| (port.protocol, port.published)).collect(),
            masked: service
                .ports
                .iter()
                .filter(|port| port.masquerade)
                .map(|port| (port.protocol, port.published))
                .collect(),
            backends: tasks
                .map(|task| (task.address, u32::from(task.serving && !host_served_tasks.contains(&task.address))))
                .collect(),
        });
    }
    services.sort_by_key(|service| service.mark);
    BalancerConfig {
        subnets: network.subnets().map(|(subnet, _)| subnet).collect(),
        snat_address: network.lb_address.unwrap_or(network.gateway),
        entry: network.ingress.then(|| MESH_ENTRY.to_owned()),
        masked: masqueraded_sources(state, network),
        services,
        delays_reuse: state.kernel.delays_reuse,
    }
}

/// Returns the client subnets that the load balancer always masquerades, or `None` if it masquerades all clients. The ingress subnet is
/// included because tasks would reply directly to clients on it. The gateway bridge's subnet is included because its addresses are the same
/// on every node.
pub(crate) fn masqueraded_sources(state: &State, network: &OverlayIntent) -> Option<Vec<IpNet>> {
    network.keeps_source.then(|| {
        let bridge = state.gateway_bridge();
        let ipv4_subnets = std::iter::once(network.subnet).chain(bridge.and_then(|bridge| bridge.subnet));
        let bridge_ipv6_subnet = bridge.and_then(|bridge| bridge.ipv6.as_ref()?.subnet);
        let ipv6_subnets = state.usable_ipv6_subnet(network).into_iter().chain(bridge_ipv6_subnet);
        ipv4_subnets.map(IpNet::from).chain(ipv6_subnets.map(IpNet::from)).collect()
    })
}
