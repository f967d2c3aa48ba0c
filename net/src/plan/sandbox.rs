//! Plans a container's network: its namespace, its endpoints and the bridges they attach to.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_common::PortProtocol;

use super::route_ports::{RoutePortRules, plan_route_ports};
use super::{
    VethEnd, add_link_to_scope, mesh, plan_namespace_defaults, plan_veth_pair, resolver, routes_to_other_subnets,
};
use crate::error::Result;
use crate::host::ip_forward::{FORWARDING, FORWARDING_IPV6};
use crate::kernel::nft::{Data, Key, Map};
use crate::kernel::sysctl;
use crate::model::ids::SandboxId;
use crate::model::intent::EndpointIntent;
use crate::model::network::{NetworkDefinition, NetworkDriver};
use crate::model::results::{Endpoint, Ipv6Leg};
use crate::model::ruleset;
use crate::model::ruleset::Ruleset;
use crate::model::{Family, Firewall, Link, LinkKind, NetnsId, NetnsScope, NetnsState, Plan, PortMode, Route, Scope};
use crate::model::{ipv6, names};
use crate::state::options::GatewayMode;
use crate::state::{DnsRedirect, SandboxRecord, State};

/// The maximum MTU unless another is requested, in bytes.
const DEFAULT_MTU: u32 = 1500;

/// Adds a sandbox: namespace, endpoints, bridges, rules.
pub(crate) fn plan_sandbox(state: &State, record: &SandboxRecord, plan: &mut Plan, scope: &mut Scope) -> Result<()> {
    let netns = NetnsId::Named(names::sandbox_netns_name(&record.intent.id));
    add_sandbox_to_scope(state, record, scope);
    plan_namespace_defaults(plan, &netns);
    let netns_state = plan.namespace_mut(&netns);
    // As in Docker: an unprivileged server may listen on port 80, and ping works without privileges.
    netns_state.sysctls.insert("net/ipv4/ip_unprivileged_port_start".to_owned(), "0".to_owned());
    netns_state.sysctls.insert("net/ipv4/ping_group_range".to_owned(), "0 2147483647".to_owned());
    let user_sysctls = record
        .intent
        .sysctls
        .iter()
        .filter_map(|(name, value)| Some((crate::model::sysctl_name::sysctl_name_to_path(name)?, value.clone())));
    netns_state.sysctls.extend(user_sysctls);
    for endpoint in &record.sandbox.endpoints {
        plan_endpoint(state, &record.intent.id, endpoint, &netns, plan, scope)?;
    }
    let netns_state = plan.namespace_mut(&netns);
    plan_endpoint_options(record, netns_state);
    netns_state.firewall = sandbox_firewall(state, record);
    netns_state.firewall_ipv6 = sandbox_firewall_ipv6(state, record);
    mesh::plan_return_routes(state, record, netns_state);
    Ok(())
}

/// Enables IP forwarding in a new sandbox if the host will forward, unless the sandbox's sysctls set it differently. Under Docker a sandbox
/// inherits the host's setting, but skep creates the first sandboxes before it enables forwarding on the host.
pub(crate) fn inherit_host_ip_forwarding(record: &SandboxRecord, plan: &mut Plan) {
    let host_forwards = plan.namespaces.get(&NetnsId::Host).is_some_and(|host| host.sysctls.contains_key(FORWARDING));
    let sandbox_sysctls =
        &mut plan.namespace_mut(&NetnsId::Named(names::sandbox_netns_name(&record.intent.id))).sysctls;
    let settings = [FORWARDING, "net/ipv4/conf/all/forwarding", "net/ipv4/conf/default/forwarding"];
    if host_forwards && !settings.into_iter().any(|name| sandbox_sysctls.contains_key(name)) {
        sandbox_sysctls.insert(FORWARDING.to_owned(), "1".to_owned());
    }
}

/// The sandbox's endpoints, each as requested and as resolved.
fn endpoints_with_intents(record: &SandboxRecord) -> impl Iterator<Item = (&EndpointIntent, &Endpoint)> {
    let endpoints = &record.sandbox.endpoints;
    let find_endpoint = move |endpoint_intent: &EndpointIntent| {
        endpoints.iter().find(|endpoint| endpoint.network == *endpoint_intent.network.id())
    };
    record
        .intent
        .endpoints
        .iter()
        .filter_map(move |endpoint_intent| Some((endpoint_intent, find_endpoint(endpoint_intent)?)))
}

/// An endpoint's link-local addresses, with each family's prefix length (RFC 3927, RFC 4291).
fn link_local_addresses(endpoint_intent: &EndpointIntent, endpoint: &Endpoint) -> Vec<(String, IpNet)> {
    let with_length = |address: &IpAddr| IpNet::new(*address, if address.is_ipv4() { 16 } else { 64 }).ok();
    endpoint_intent
        .link_local
        .iter()
        .filter_map(with_length)
        .map(|address| (endpoint.interface.clone(), address))
        .collect()
}

/// Adds the per-endpoint link-local addresses and sysctls.
fn plan_endpoint_options(record: &SandboxRecord, netns_state: &mut NetnsState) {
    for (endpoint_intent, endpoint) in endpoints_with_intents(record) {
        if endpoint_intent.link_local.iter().any(IpAddr::is_ipv6) {
            enable_ipv6(&endpoint.interface, netns_state);
        }
        netns_state.addresses.extend(link_local_addresses(endpoint_intent, endpoint));
        let sysctl_path = |name: &String| sysctl::link_sysctl_path(name, &endpoint.interface);
        netns_state.sysctls.extend(
            endpoint_intent.sysctls.iter().filter_map(|(name, value)| Some((sysctl_path(name)?, value.clone()))),
        );
    }
}

/// Adds a container's namespace and the outer ends of its veths to the set of kernel objects to observe.
pub(crate) fn add_sandbox_to_scope(state: &State, record: &SandboxRecord, scope: &mut Scope) {
    let netns = NetnsId::Named(names::sandbox_netns_name(&record.intent.id));
    let new_scope = || NetnsScope::Sandbox { names: BTreeSet::from(["lo".to_owned()]), addresses: BTreeSet::new() };
    if let NetnsScope::Sandbox { names, addresses } = scope.entry(netns).or_insert_with(new_scope) {
        for endpoint in &record.sandbox.endpoints {
            names.insert(endpoint.interface.clone());
            addresses.extend(endpoint.ipv4().map(|address| (endpoint.interface.clone(), address.into())));
            addresses.extend(endpoint.ipv6.iter().map(|ipv6| (endpoint.interface.clone(), ipv6.address.into())));
        }
        addresses.extend(
            endpoints_with_intents(record)
                .flat_map(|(endpoint_intent, endpoint)| link_local_addresses(endpoint_intent, endpoint)),
        );
    }
    for endpoint in record.sandbox.endpoints.iter().filter(|endpoint| endpoint.parent.is_none()) {
        add_link_to_scope(
            scope,
            &outer_veth_namespace(state, endpoint),
            &names::outer_veth_name(record.intent.id.as_str(), endpoint.network.as_str()),
        );
    }
}

/// The namespace that holds the outer end of an endpoint's veth pair.
pub(super) fn outer_veth_namespace(network_state: &State, endpoint: &Endpoint) -> NetnsId {
    if endpoint.overlay { network_state.overlay_namespace(&endpoint.network) } else { NetnsId::Host }
}

fn plan_endpoint(
    state: &State,
    id: &SandboxId,
    endpoint: &Endpoint,
    sandbox_netns: &NetnsId,
    plan: &mut Plan,
    observe_scope: &mut Scope,
) -> Result<()> {
    let netns_state = plan.namespace_mut(sandbox_netns);
    netns_state.addresses.extend(endpoint.ipv4().map(|address| (endpoint.interface.clone(), address.into())));
    if endpoint.default_route && endpoint.parent.as_ref().is_some_and(|parent| parent.sharing.is_layer3_mode()) {
        let link = endpoint.interface.clone();
        netns_state.routes.insert(Route { destination: Ipv4Net::default().into(), gateway: None, link });
    } else if let Some(gateway) = endpoint.gateway.filter(|_| endpoint.default_route) {
        netns_state.routes.insert(Route::default(gateway, &endpoint.interface));
    }
    if let Some(ipv6) = &endpoint.ipv6 {
        plan_endpoint_ipv6(endpoint, ipv6, netns_state);
    }
    if should_announce_addresses(state, endpoint) {
        let (link, has_ipv6) = (&endpoint.interface, endpoint.ipv6.is_some());
        let ipv6 = has_ipv6.then(|| format!("net/ipv6/conf/{link}/ndisc_notify"));
        for setting in ipv6.into_iter().chain([format!("net/ipv4/conf/{link}/arp_notify")]) {
            netns_state.sysctls.entry(setting).or_insert_with(|| "1".to_owned());
        }
    }
    if let Some(parent) = &endpoint.parent {
        if let Some(vlan) = state.networks.get(&endpoint.network).and_then(|network| network.vlan.clone()) {
            add_link_to_scope(observe_scope, &NetnsId::Host, &parent.link);
            plan.namespace_mut(&NetnsId::Host).links.insert(parent.link.clone(), Link::new(LinkKind::Vlan(vlan)));
        }
        let netns_state = plan.namespace_mut(sandbox_netns);
        // An ipvlan link uses its parent's MAC address.
        let mac = Some(endpoint.mac).filter(|_| parent.sharing.driver() == NetworkDriver::Macvlan);
        let link = Link { mac, mtu: Some(endpoint.mtu), ..Link::new(LinkKind::Shared(parent.clone())) };
        netns_state.links.insert(endpoint.interface.clone(), link);
        return Ok(());
    }
    let (bridge_name, port_mode, mtu) = if endpoint.overlay {
        let network = state.overlay_network(&endpoint.network)?;
        // The underlay's MTU may have changed since the container joined.
        let mtu = state.node.as_ref().map_or(endpoint.mtu, |node| node.overlay_mtu(network));
        plan.namespace_mut(sandbox_netns).routes.extend(routes_to_other_subnets(
            network,
            endpoint.address.addr(),
            &endpoint.interface,
        ));
        (names::OVERLAY_BRIDGE.to_owned(), PortMode::default(), mtu)
    } else {
        let network = state.local_network(&endpoint.network)?;
        plan_bridge(state, network, plan, observe_scope);
        (bridge_name(network), bridge_port_mode(state, network), endpoint.mtu)
    };
    let port = names::outer_veth_name(id.as_str(), endpoint.network.as_str());
    let outer_end = VethEnd { netns: outer_veth_namespace(state, endpoint), name: &port };
    let inner_end = VethEnd { netns: sandbox_netns.clone(), name: &endpoint.interface };
    plan_veth_pair(plan, &outer_end, &bridge_name, &inner_end, endpoint.mac, mtu, port_mode);
    if !endpoint.overlay {
        // Disable IPv6 on the host's end of the veth pair. Some frames are delivered to that interface instead of the bridge, so the host
        // could otherwise accept a container as its IPv6 router.
        plan.namespace_mut(&NetnsId::Host).sysctls.insert(disable_ipv6_sysctl(&port), "1".to_owned());
    }
    Ok(())
}

/// Whether an endpoint announces its addresses (gratuitous ARP, unsolicited NA). A previous holder may have had another
/// MAC address, which neighbours would keep using for half a minute. On overlays the managers distribute the mapping,
/// and on the gateway bridge the MAC address follows from the IPv4 address.
pub(crate) fn should_announce_addresses(state: &State, endpoint: &Endpoint) -> bool {
    let is_on_gateway_bridge = || state.gateway_bridge().is_some_and(|bridge| bridge.id == endpoint.network);
    !endpoint.overlay && (endpoint.ipv6.is_some() || !is_on_gateway_bridge())
}

/// The sysctl that disables IPv6 on a link when set to 1.
pub(crate) fn disable_ipv6_sysctl(link: &str) -> String {
    format!("net/ipv6/conf/{link}/disable_ipv6")
}

/// Plans an endpoint's IPv6 side, enabling IPv6 in a namespace where it is off by default.
fn plan_endpoint_ipv6(endpoint: &Endpoint, ipv6: &Ipv6Leg, netns_state: &mut NetnsState) {
    let link = &endpoint.interface;
    netns_state.addresses.insert((link.clone(), ipv6.address.into()));
    enable_ipv6(link, netns_state);
    let is_routed = endpoint.parent.as_ref().is_some_and(|parent| parent.sharing.is_layer3_mode());
    if ipv6.default_route && is_routed {
        netns_state.routes.insert(Route { destination: Ipv6Net::default().into(), gateway: None, link: link.clone() });
    } else if let Some(gateway) = ipv6.gateway.filter(|_| ipv6.default_route) {
        netns_state.routes.insert(Route::default(gateway, link));
    }
}

/// Enables IPv6 on a link but ignores router advertisements: its neighbours are other containers, which must not
/// control its routes.
fn enable_ipv6(link: &str, netns_state: &mut NetnsState) {
    for setting in ["disable_ipv6", "accept_ra"] {
        netns_state.sysctls.entry(format!("net/ipv6/conf/{link}/{setting}")).or_insert_with(|| "0".to_owned());
    }
}

pub(crate) fn bridge_name(network: &NetworkDefinition) -> String {
    network.bridge.clone().unwrap_or_else(|| names::bridge_link_name(&network.id))
}

/// The host's bridges that are in use.
pub(crate) fn bridges_in_use(state: &State) -> Vec<String> {
    state.bridge_networks_in_use().map(bridge_name).collect()
}

/// MTU of a new endpoint on a local network: its packets should fit an uplink with a smaller MTU, as tunnels and clouds
/// have.
pub(crate) fn endpoint_mtu(state: &State, network: &NetworkDefinition) -> u32 {
    // Packets that are still too large are fragmented on the way out, or their sender is notified.
    let clamp_mtu = |mtu: u32| mtu.clamp(ipv6::MIN_MTU, DEFAULT_MTU);
    network.mtu.unwrap_or_else(|| state.egress_mtu.map_or(DEFAULT_MTU, clamp_mtu))
}

/// MTU of a local network's bridge: every container on it must accept host packets of that size.
pub(crate) fn bridge_mtu(state: &State, network: &NetworkDefinition) -> u32 {
    let endpoints = state.sandbox_records().flat_map(|record| &record.sandbox.endpoints);
    let smallest_mtu =
        || endpoints.filter(|endpoint| endpoint.network == network.id).map(|endpoint| endpoint.mtu).min();
    network.mtu.or_else(smallest_mtu).unwrap_or(DEFAULT_MTU)
}

/// How a local network's bridge treats its ports.
///
/// With `br_netfilter`, the IP rules isolate containers, and a frame NATed back to its sender must leave by the same
/// port (hairpin). Without it, the bridge isolates the ports, and NATed packets are routed.
pub(crate) fn bridge_port_mode(state: &State, network: &NetworkDefinition) -> PortMode {
    let has_br_netfilter = state.kernel.ipv4.filters_bridged;
    PortMode { isolated: !network.icc && !has_br_netfilter, hairpin: has_br_netfilter }
}

/// Adds a local network's bridge to the host.
pub(crate) fn plan_bridge(state: &State, network: &NetworkDefinition, plan: &mut Plan, scope: &mut Scope) {
    let name = bridge_name(network);
    add_link_to_scope(scope, &NetnsId::Host, &name);
    let host = plan.namespace_mut(&NetnsId::Host);
    if host.links.contains_key(&name) {
        // The bridge has already been planned for another endpoint.
        return;
    }
    let Some(mac) = network.bridge_mac() else { return };
    // Use a fixed MAC address: a bridge's default address changes with its ports, which would invalidate neighbour caches.
    let link = Link { mac: Some(mac), mtu: Some(bridge_mtu(state, network)), ..Link::new(LinkKind::Bridge) };
    host.links.insert(name.clone(), link);
    if let (Some(subnet), Some(gateway)) = (network.subnet, network.gateway) {
        let address =
            Ipv4Net::new(gateway, subnet.prefix_len()).ok().filter(|_| network.host_has_gateway_address(Family::Ipv4));
        host.addresses.extend(address.map(|address| (name.clone(), address.into())));
        host.sysctls.insert(FORWARDING.to_owned(), "1".to_owned());
        host.sysctls.insert(format!("net/ipv4/conf/{name}/forwarding"), "1".to_owned());
        // Replies to this host's connections to 127.0.0.1 arrive over the bridge.
        host.sysctls.insert(format!("net/ipv4/conf/{name}/route_localnet"), "1".to_owned());
    }
    let is_without_ipv6 = match network.ipv6 {
        Some(_) => !network.host_has_gateway_address(Family::Ipv6),
        // A bridge on which the host has no address may be managed by the host's owner.
        None => {
            network.host_has_gateway_address(Family::Ipv4)
                || network.gateway_mode(Family::Ipv4) == GatewayMode::Isolated
        }
    };
    if is_without_ipv6 {
        // Disable IPv6 on the bridge. Otherwise it would get a link-local address through which containers could reach the host, and the
        // host could accept a container as its IPv6 router.
        host.sysctls.insert(format!("net/ipv6/conf/{name}/disable_ipv6"), "1".to_owned());
    }
    let ipv6 = network.ipv6.as_ref().filter(|_| network.host_has_gateway_address(Family::Ipv6));
    let ipv6 = ipv6.and_then(|pool| Ipv6Net::new(pool.gateway?, pool.subnet?.prefix_len()).ok());
    let Some(address) = ipv6 else { return };
    host.addresses.insert((name.clone(), address.into()));
    host.sysctls.insert(FORWARDING_IPV6.to_owned(), "1".to_owned());
    host.sysctls.insert(format!("net/ipv6/conf/{name}/disable_ipv6"), "0".to_owned());
    host.sysctls.insert(format!("net/ipv6/conf/{name}/accept_ra"), "0".to_owned());
    // Add a route for `::1` on the bridge, as the IPv6 equivalent of the `route_localnet` sysctl. Skip it if `br_netfilter` applies NAT to
    // bridged frames, because the kernel then rejects these packets as external.
    if !state.kernel.ipv6.filters_bridged {
        let destination = Ipv6Net::from(Ipv6Addr::LOCALHOST).into();
        host.routes.insert(Route { destination, gateway: None, link: name });
    }
}

/// The rules inside a sandbox: DNS redirection and filtering of routing mesh traffic.
pub(crate) fn sandbox_firewall(state: &State, record: &SandboxRecord) -> Option<Firewall> {
    let mut ruleset = Ruleset::default();
    let on_mesh = mesh::ingress_endpoint(state, record);
    // On the mesh all connections are tracked anyway, which makes NAT cheaper: it handles only their first packets.
    let redirect_mode = if on_mesh.is_some() { DnsRedirect::Translated } else { record.dns_redirect };
    ruleset
        .chains
        .extend(record.intent.dns.into_iter().flat_map(|ports| resolver::dns_redirect_chains(ports, redirect_mode)));
    if let Some(endpoint) = on_mesh {
        mesh::add_task_ingress_rules(record, endpoint, plan_route_ports(state, record, endpoint), &mut ruleset);
    }
    (!ruleset.chains.is_empty()).then(|| Firewall::new(ruleset))
}

/// Plans the sandbox's IPv6 firewall, without DNS rules and route ports: DNS queries and proxies use IPv4.
pub(crate) fn sandbox_firewall_ipv6(state: &State, record: &SandboxRecord) -> Option<Firewall> {
    let mut ruleset = Ruleset { layer: Family::Ipv6.into(), ..Ruleset::default() };
    mesh::add_task_ingress_rules(
        record,
        mesh::ingress_endpoint(state, record)?,
        RoutePortRules::default(),
        &mut ruleset,
    );
    (!ruleset.chains.is_empty()).then(|| Firewall::new(ruleset))
}

/// Name of the set of transport protocols that can be published.
pub(crate) const TRANSPORTS: &str = "transports";

/// The set of transport protocols that can be published.
pub(crate) fn transport_protocols_set() -> Map {
    let mut set = Map::new(TRANSPORTS, &[Key::Protocol], Data::None);
    for protocol in PortProtocol::ALL {
        set.elements.push((vec![protocol.number()], ruleset::Value::None));
    }
    set
}
