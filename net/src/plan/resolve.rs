//! Resolves a container's requested networking into concrete addresses, interface names, gateway and ports.
//!
//! `connect` calls this module while holding the network state lock. Resolving is idempotent: a container keeps the addresses, interface
//! names and ports that it was already assigned.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};

use crate::error::{Error, Result};
use crate::files::NetPaths;
use crate::model::Family;
use crate::model::ids::{MacAddress, NetworkId};
use crate::model::intent::{EndpointIntent, NetworkRef, OverlayIntent, PortMapping, SandboxIntent};
use crate::model::network::{NetworkDefinition, NetworkDriver};
use crate::model::results::{Endpoint, Ipv6Leg, Sandbox};
use crate::model::{ipam, ipv6, names};
use crate::plan::endpoint_mtu;
use crate::ports;
use crate::state::options::{GatewayMode, interface_prefix};
use crate::state::{SandboxRecord, State};

/// Whether the sandbox needs an endpoint on the gateway bridge. It does if it is on an overlay that is not internal, and no other network
/// gives it external access. If the sandbox has other networks, the ingress network counts only with published ports, because an HTTP route
/// alone gives no external access.
pub(crate) fn needs_gateway_bridge(state: &State, intent: &SandboxIntent) -> Result<bool> {
    let mut needs_bridge = false;
    for endpoint in &intent.endpoints {
        match &endpoint.network {
            NetworkRef::Overlay(id) => {
                let network = state.overlay_network(id)?;
                let is_for_routes = network.ingress && endpoint.published.is_empty() && intent.endpoints.len() > 1;
                needs_bridge |= !network.internal && !is_for_routes;
            }
            NetworkRef::Local(id) if !state.local_network(id)?.internal => return Ok(false),
            NetworkRef::Local(_) => {}
        }
    }
    Ok(needs_bridge)
}

/// Resolves a sandbox's network configuration. The state must exclude the sandbox's previous record.
pub(crate) fn resolve_sandbox(
    state: &State,
    paths: &NetPaths,
    intent: &SandboxIntent,
    previous_record: Option<&SandboxRecord>,
) -> Result<Sandbox> {
    let mut desired_endpoints = intent.endpoints.clone();
    if needs_gateway_bridge(state, intent)? {
        let gateway_bridge = state.gateway_bridge();
        let id = gateway_bridge.map(|network| network.id.clone());
        desired_endpoints.extend(id.map(|id| EndpointIntent::new(NetworkRef::Local(id))));
    }
    desired_endpoints.retain(|endpoint| !uses_null_driver(state, endpoint));
    // Docker's interface order for tasks: their own networks, then ingress, then the gateway bridge.
    desired_endpoints.sort_by_key(|endpoint| endpoint_sort_key(state, endpoint));
    let mut endpoints: Vec<Endpoint> = Vec::new();
    for endpoint in &desired_endpoints {
        let previous_endpoint = previous_record.and_then(|record| {
            record
                .sandbox
                .endpoints
                .iter()
                .find(|attached_endpoint| attached_endpoint.network == *endpoint.network.id())
        });
        endpoints.push(resolve_endpoint(state, endpoint, previous_endpoint)?);
    }
    reject_overlapping_subnets(state, &endpoints)?;
    reject_duplicate_interfaces(intent, &endpoints)?;
    choose_ipv6_gateway(state, &desired_endpoints, &mut endpoints);
    assign_interface_names(state, &mut endpoints, previous_record);
    choose_ipv4_gateway(state, &desired_endpoints, &mut endpoints);
    let default_route_via = endpoints
        .iter()
        .find(|attached_endpoint| attached_endpoint.default_route)
        .or_else(|| endpoints.iter().find(|attached_endpoint| attached_endpoint.has_default_route()));
    let default_route_via =
        default_route_via.and_then(|attached_endpoint| state.networks.get(&attached_endpoint.network));
    let default_host_ip = default_route_via
        .and_then(NetworkDefinition::default_host_binding)
        .or_else(|| host_binding_if_ipv4_only(&endpoints));
    // In routed mode, clients connect to the container directly.
    let is_routed = |host: IpAddr| {
        default_route_via.is_some_and(|network| network.gateway_mode(Family::from_address(host)) == GatewayMode::Routed)
    };
    let previous_ports = previous_record.map(|record| record.sandbox.ports.as_slice()).unwrap_or_default();
    Ok(Sandbox {
        id: intent.id.clone(),
        name: intent.name.clone(),
        namespace: paths.namespace_file(&names::sandbox_netns_name(&intent.id)),
        // On a macvlan or ipvlan network, all of a container's ports are reachable at its own address.
        ports: match endpoints.iter().any(|attached_endpoint| attached_endpoint.parent.is_some())
            && !endpoints.iter().any(Endpoint::is_bridged)
        {
            true => Vec::new(),
            false => {
                let families = published_port_families(&endpoints);
                ports::allocate_host_ports(
                    state,
                    intent,
                    &with_default_binding(&intent.ports, default_host_ip),
                    &families,
                    is_routed,
                    previous_ports,
                )?
            }
        },
        endpoints,
        dns: intent.dns,
    })
}

/// The address families on which published ports are reachable; IPv4 if there are no addresses yet.
fn published_port_families(endpoints: &[Endpoint]) -> Vec<Family> {
    let has_ipv6 = ports::published_ipv6_address(endpoints).is_some();
    let has_ipv4 = !has_ipv6 || endpoints.iter().any(|endpoint| endpoint.is_bridged() && endpoint.ipv4().is_some());
    Family::ALL.into_iter().filter(|family| if *family == Family::Ipv4 { has_ipv4 } else { has_ipv6 }).collect()
}

/// Returns 0.0.0.0 as the host address for published ports if the container has a default route for IPv4 but not for IPv6. This avoids IPv6
/// DNAT rules, whose traffic an internal network would drop. IPv6 clients are served by the userland proxy instead (see `Ipv6Listeners`).
fn host_binding_if_ipv4_only(endpoints: &[Endpoint]) -> Option<IpAddr> {
    let over_ipv4 = endpoints.iter().any(|endpoint| endpoint.is_bridged() && endpoint.default_route);
    let over_ipv6 =
        endpoints.iter().filter_map(|endpoint| endpoint.ipv6.as_ref()).any(|endpoint| endpoint.default_route);
    (over_ipv4 && !over_ipv6).then_some(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

/// Applies the network's default host address to ports that specify none.
fn with_default_binding(ports: &[PortMapping], default_host_ip: Option<IpAddr>) -> Vec<PortMapping> {
    ports.iter().map(|port| PortMapping { host_ip: port.host_ip.or(default_host_ip), ..port.clone() }).collect()
}

/// Rejects endpoints with overlapping subnets: the kernel would route the traffic of one through the other.
fn reject_overlapping_subnets(state: &State, endpoints: &[Endpoint]) -> Result<()> {
    let mut seen_subnets: Vec<(&Endpoint, Ipv4Net)> = Vec::new();
    for endpoint in endpoints {
        let subnets: Vec<Ipv4Net> = match state.overlay_network(&endpoint.network) {
            Ok(network) if endpoint.overlay => network.subnets().map(|(subnet, _)| subnet).collect(),
            _ => endpoint.ipv4().map(|address| address.trunc()).into_iter().collect(),
        };
        for subnet in subnets {
            let current_entry = (endpoint, subnet);
            if let Some(other) = seen_subnets.iter().find(|(_, other)| ipam::subnets_overlap(&subnet, other)).copied() {
                // Name the swarm network's subnet as the one to change: that takes one command, while the local network may be in use.
                let is_other_overlay = other.0.overlay && !endpoint.overlay;
                let ((_, subnet), (other, other_subnet)) =
                    if is_other_overlay { (other, current_entry) } else { (current_entry, other) };
                let description = format!("network {} ({other_subnet})", other.network_name);
                return Err(Error::SubnetOverlaps { subnet: subnet.into(), other: description });
            }
            seen_subnets.push(current_entry);
        }
    }
    Ok(())
}

/// Rejects a requested interface name that another endpoint already has.
fn reject_duplicate_interfaces(intent: &SandboxIntent, endpoints: &[Endpoint]) -> Result<()> {
    let mut seen_interfaces = BTreeSet::new();
    let mut names = endpoints.iter().map(|endpoint| endpoint.interface.as_str()).filter(|name| !name.is_empty());
    match names.find(|name| !seen_interfaces.insert(*name)) {
        Some(name) => Err(Error::InvalidIntent {
            subject: format!("container {}", intent.name),
            reason: format!("two of its interfaces cannot be called {name}"),
        }),
        None => Ok(()),
    }
}

fn uses_null_driver(state: &State, endpoint: &EndpointIntent) -> bool {
    let network = match &endpoint.network {
        NetworkRef::Local(id) => state.networks.get(id),
        NetworkRef::Overlay(_) => None,
    };
    network.is_some_and(|network| network.driver == NetworkDriver::Null)
}

fn endpoint_sort_key(state: &State, endpoint: &EndpointIntent) -> u8 {
    match &endpoint.network {
        NetworkRef::Local(id) => match state.networks.get(id) {
            Some(network) if network.name == names::GATEWAY_BRIDGE => 2,
            _ => 0,
        },
        NetworkRef::Overlay(id) => match state.overlay_network(id) {
            Ok(network) if network.ingress => 1,
            _ => 0,
        },
    }
}

fn resolve_endpoint(state: &State, intent: &EndpointIntent, previous_endpoint: Option<&Endpoint>) -> Result<Endpoint> {
    let mut parent = None;
    let ipv6;
    let (network_name, is_overlay, subnet, address, gateway, mtu) = match &intent.network {
        NetworkRef::Overlay(id) => {
            let network = state.overlay_network(id)?;
            let mtu = state.node.as_ref().map_or(0, |node| node.overlay_mtu(network));
            let (subnet, gateway, address) = validate_overlay_address(network, intent)?;
            if intent.mac.is_some_and(|mac| mac != names::mac_of(address)) {
                return Err(Error::InvalidIntent {
                    subject: format!("network {}", network.name),
                    reason: "on an overlay the MAC address follows from the IP address: leave out --mac-address"
                        .to_owned(),
                });
            }
            if let Some(address) = intent.ipv6_address {
                let reason = "on an overlay it follows from the IPv4 address: leave out --ip6".to_owned();
                let (address, network) = (address.into(), network.name.clone());
                return Err(Error::AddressUnavailable { address, network, reason });
            }
            ipv6 = state.usable_ipv6_subnet(network).map(|subnet| Ipv6Leg {
                address: Ipv6Net::new(ipv6::embed_ipv4(subnet, address), subnet.prefix_len()).unwrap_or_default(),
                gateway: None,
                default_route: false,
            });
            (network.name.clone(), true, subnet, address, Some(gateway), mtu)
        }
        NetworkRef::Local(id) => {
            let network = state.local_network(id)?;
            let (subnet, address) = allocate_local_address(state, network, intent, previous_endpoint)?;
            parent.clone_from(&network.parent);
            ipv6 = resolve_endpoint_ipv6(state, network, intent, previous_endpoint)?;
            let mtu = previous_endpoint
                .filter(|_| network.mtu.is_none())
                .map_or_else(|| endpoint_mtu(state, network), |endpoint| endpoint.mtu);
            (network.name.clone(), false, subnet, address, network.gateway, mtu)
        }
    };
    let address = Ipv4Net::new(address, subnet.prefix_len()).map_err(|_| Error::AddressUnavailable {
        address: address.into(),
        network: network_name.clone(),
        reason: format!("{subnet} is not a subnet"),
    })?;
    let default_mac = || match &ipv6 {
        Some(ipv6) if address.addr().is_unspecified() => names::mac_of_ipv6(ipv6.address.addr()),
        _ => names::mac_of(address.addr()),
    };
    let mac = intent.mac.unwrap_or_else(default_mac);
    if intent.mac.is_some() && previous_endpoint.is_none() {
        reject_duplicate_mac(state, intent.network.id(), mac)?;
    }
    Ok(Endpoint {
        network: intent.network.id().clone(),
        network_name,
        overlay: is_overlay,
        interface: intent.interface.clone().or_else(|| Some(previous_endpoint?.interface.clone())).unwrap_or_default(),
        mac,
        address,
        gateway,
        default_route: false,
        ipv6,
        mtu,
        parent,
        aliases: intent.aliases.clone(),
    })
}

/// Rejects a MAC address that is in use: a bridge would forward to whichever container sent a frame last.
fn reject_duplicate_mac(state: &State, network: &NetworkId, mac: MacAddress) -> Result<()> {
    let mut endpoints = state
        .sandbox_records()
        .flat_map(|record| record.sandbox.endpoints.iter().map(move |endpoint| (record, endpoint)));
    let Some((other, endpoint)) = endpoints.find(|(_, endpoint)| endpoint.network == *network && endpoint.mac == mac)
    else {
        return Ok(());
    };
    Err(Error::MacTaken { mac, network: endpoint.network_name.clone(), container: other.intent.name.clone() })
}

/// Returns the allocated address's subnet, its gateway, and the address.
fn validate_overlay_address(network: &OverlayIntent, intent: &EndpointIntent) -> Result<(Ipv4Net, Ipv4Addr, Ipv4Addr)> {
    let address = intent.address.unwrap_or(Ipv4Addr::UNSPECIFIED);
    if let Some((subnet, gateway)) = network.subnet_containing(address)
        && ipam::is_host_address(&subnet, address)
    {
        return Ok((subnet, gateway, address));
    }
    let subnets: Vec<String> = network.subnets().map(|(subnet, _)| subnet.to_string()).collect();
    let reason = format!("it is not a host address in {}", subnets.join(", "));
    Err(Error::AddressUnavailable { address: address.into(), network: network.name.clone(), reason })
}

fn allocate_local_address(
    state: &State,
    network: &NetworkDefinition,
    intent: &EndpointIntent,
    previous_endpoint: Option<&Endpoint>,
) -> Result<(Ipv4Net, Ipv4Addr)> {
    let unavailable_error = |address, reason: &str| {
        let (address, network) = (IpAddr::V4(address), network.name.clone());
        Err(Error::AddressUnavailable { address, network, reason: reason.to_owned() })
    };
    if network.ipv6_only {
        let no_address = (Ipv4Net::default(), Ipv4Addr::UNSPECIFIED);
        return intent
            .address
            .map_or(Ok(no_address), |address| unavailable_error(address, "the network was created without IPv4"));
    }
    let Some(subnet) = network.subnet else {
        let reason = "containers of this network have no namespace of their own".to_owned();
        return Err(Error::InvalidIntent { subject: format!("network {}", network.name), reason });
    };
    let mut used_addresses = state.used_addresses(network);
    used_addresses.extend(network.reserved.values());
    let previous_address =
        previous_endpoint.map(|endpoint| endpoint.address.addr()).filter(|address| !used_addresses.contains(address));
    match intent.address.or(previous_address) {
        Some(address) if !ipam::is_host_address(&subnet, address) => {
            unavailable_error(address, &format!("it is not a host address in {subnet}"))
        }
        Some(address) if used_addresses.contains(&address) => unavailable_error(address, "it is in use already"),
        Some(address) => Ok((subnet, address)),
        None => match ipam::lowest_free_address(&subnet, network.ip_range.as_ref(), &used_addresses) {
            Some(address) => Ok((subnet, address)),
            None => Err(Error::SubnetExhausted { network: network.name.clone(), subnet: subnet.into() }),
        },
    }
}

/// Resolves the IPv6 side of an endpoint, if its network has IPv6.
fn resolve_endpoint_ipv6(
    state: &State,
    network: &NetworkDefinition,
    intent: &EndpointIntent,
    previous_endpoint: Option<&Endpoint>,
) -> Result<Option<Ipv6Leg>> {
    let unavailable_error = |address: Ipv6Addr, reason: String| {
        Err(Error::AddressUnavailable { address: address.into(), network: network.name.clone(), reason })
    };
    let (pool, subnet) = match (&network.ipv6, intent.ipv6_address) {
        (Some(pool), _) => (pool, pool.subnet.unwrap_or_default()),
        (None, Some(address)) => {
            return unavailable_error(address, "the network was created without --ipv6".to_owned());
        }
        (None, None) => return Ok(None),
    };
    let mut used_addresses = state.used_ipv6_addresses(network);
    used_addresses.extend(pool.reserved.values());
    let previous_address =
        previous_endpoint.and_then(|endpoint| endpoint.ipv6.as_ref()).map(|endpoint| endpoint.address.addr());
    let address = match intent.ipv6_address.or(previous_address.filter(|address| !used_addresses.contains(address))) {
        Some(address) if !ipv6::is_host_address(&subnet, address) => {
            return unavailable_error(address, format!("it is not a host address in {subnet}"));
        }
        Some(address) if used_addresses.contains(&address) => {
            return unavailable_error(address, "it is in use already".to_owned());
        }
        Some(address) => address,
        None => {
            let exhausted_error = || Error::SubnetExhausted { network: network.name.clone(), subnet: subnet.into() };
            pool.lowest_free_address(&used_addresses).ok_or_else(exhausted_error)?
        }
    };
    let address = Ipv6Net::new(address, subnet.prefix_len()).unwrap_or_default();
    Ok(Some(Ipv6Leg { address, gateway: pool.gateway, default_route: false }))
}

/// Assigns eth0, eth1, … in order, or the network's own prefix; an existing endpoint keeps its name.
fn assign_interface_names(state: &State, endpoints: &mut [Endpoint], previous_record: Option<&SandboxRecord>) {
    let mut used_names: BTreeSet<String> = endpoints.iter().map(|endpoint| endpoint.interface.clone()).collect();
    // Do not reuse the name of an endpoint removed in this same change: its link is deleted first, but a process in the container may still
    // refer to the name.
    used_names.extend(
        previous_record.iter().flat_map(|record| &record.sandbox.endpoints).map(|endpoint| endpoint.interface.clone()),
    );
    for endpoint in endpoints.iter_mut().filter(|endpoint| endpoint.interface.is_empty()) {
        let prefix = interface_prefix(state.networks.get(&endpoint.network));
        let mut names = (0..).map(|number| format!("{prefix}{number}"));
        endpoint.interface = names.find(|name| !used_names.contains(name)).unwrap_or_default();
        used_names.insert(endpoint.interface.clone());
    }
}

fn choose_ipv4_gateway(state: &State, intents: &[EndpointIntent], endpoints: &mut [Endpoint]) {
    if let Some(endpoint) = default_route_endpoint(state, intents, endpoints, |endpoint| endpoint.ipv4().is_some()) {
        endpoint.default_route = true;
    }
}

/// Chooses the default route among the endpoints that have IPv6.
fn choose_ipv6_gateway(state: &State, intents: &[EndpointIntent], endpoints: &mut [Endpoint]) {
    if let Some(endpoint) = default_route_endpoint(state, intents, endpoints, |endpoint| endpoint.ipv6.is_some())
        .and_then(|endpoint| endpoint.ipv6.as_mut())
    {
        endpoint.default_route = true;
    }
}

/// The highest-priority endpoint with external access.
fn default_route_endpoint<'a>(
    state: &State,
    intents: &[EndpointIntent],
    endpoints: &'a mut [Endpoint],
    is_eligible: impl Fn(&Endpoint) -> bool,
) -> Option<&'a mut Endpoint> {
    let has_egress = |endpoint: &Endpoint| {
        !endpoint.overlay && state.networks.get(&endpoint.network).is_some_and(|network| !network.internal)
    };
    let mut best_candidate: Option<(i32, usize)> = None;
    for (index, (intent, endpoint)) in intents.iter().zip(endpoints.iter()).enumerate() {
        let is_better = best_candidate.is_none_or(|(priority, _)| intent.gateway_priority > priority);
        if has_egress(endpoint) && is_eligible(endpoint) && is_better {
            best_candidate = Some((intent.gateway_priority, index));
        }
    }
    endpoints.get_mut(best_candidate?.1)
}
