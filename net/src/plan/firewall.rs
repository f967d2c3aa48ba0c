//! Plans the host's nftables table: DNAT for published ports, masquerading of outbound traffic and isolation between
//! bridges.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_common::PortProtocol;

use super::sandbox::bridge_name;
use super::{EndpointIndex, antispoof, gate, local_ingress, mesh, vxlan_filter};
use crate::kernel::nft::{Chain, Data, E, Hook, Key, Map, Rule};
use crate::kernel::xfrm;
use crate::model::ids::NetworkId;
use crate::model::intent::{NodeIntent, OverlayIntent, PortMapping};
use crate::model::names;
use crate::model::network::NetworkDefinition;
use crate::model::results::{BoundPort, DisplacedPort, Endpoint};
use crate::model::ruleset;
use crate::model::ruleset::Ruleset;
use crate::model::ruleset::{Value, concat_rule};
use crate::model::{Family, Firewall};
use crate::ports;
use crate::state::options::GatewayMode;
use crate::state::{SandboxRecord, State};

/// The set of this host's bridges.
pub(super) const BRIDGES: &str = "bridges";
/// The chain that sees incoming packets before NAT.
pub(crate) const GUARD: &str = "guard";
/// The map of ports published on every address, keyed by protocol and port.
const PORTS: &str = "ports";
/// The map of ports published on a specific address.
const ADDRESS_PORTS: &str = "address-ports";
/// The names of the nftables sets that hold the same keys as the two DNAT maps for published ports. They are needed because older kernels
/// cannot test for membership in a map.
const PUBLISHED: &str = "published";
const ADDRESS_PUBLISHED: &str = "address-published";
/// The set of published ports that are reachable directly at container addresses.
const DIRECT_ACCESS_PORTS_SET: &str = "open";
/// The address of systemd-resolved's stub resolver (systemd-resolved.service(8)).
const STUB_RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));

/// skep's IPv4 nftables table on the host. `None` if no local network is in use and this node has no overlay.
pub(crate) fn host_firewall(state: &State) -> Option<Firewall> {
    let networks: Vec<&NetworkDefinition> = state.bridge_networks_in_use().collect();
    let mut ruleset =
        if networks.is_empty() { Ruleset::default() } else { bridge_ruleset(state, &networks, Family::Ipv4) };
    if let Some(node) = &state.node {
        ruleset.chains.extend(encryption_chains(state, &node.intent));
        vxlan_filter::add_vxlan_filter(node, &mut ruleset);
    }
    (!ruleset.chains.is_empty()).then(|| Firewall::new(ruleset))
}

/// Marks packets of encrypted overlays for IPsec, and drops those that arrive or would leave unencrypted.
fn encryption_chains(state: &State, intent: &NodeIntent) -> Vec<Chain> {
    let encrypted_networks: Vec<&OverlayIntent> = intent.networks.iter().filter(|network| network.encrypted).collect();
    if encrypted_networks.is_empty() {
        return Vec::new();
    }
    let rules_per_network = |action: &dyn Fn() -> Rule| -> Vec<Rule> {
        encrypted_networks
            .iter()
            .map(|network| concat_rule([ruleset::match_vxlan_packet(intent.data_path_port, network.vni), action()]))
            .collect()
    };
    let drop_unencrypted_input = || concat_rule([ruleset::arrived_unencrypted(), ruleset::drop_packet()]);
    let mut chains = vec![
        // A `route` chain makes the kernel repeat the route lookup, and with it the IPsec policy lookup.
        Chain::base_chain("seal", "route", Hook::Output, -150, rules_per_network(&|| ruleset::set_mark(xfrm::MARK))),
        Chain::base_chain("unsealed", "filter", Hook::Input, 0, rules_per_network(&drop_unencrypted_input)),
    ];
    if state.kernel.foresees_sealing {
        // Drop an encrypted overlay's packets if they are about to leave unencrypted. Another process may have flushed the IPsec policies,
        // or its firewall rules may run first and change the packet mark that selects those policies.
        let drop_unencrypted_output = || concat_rule([ruleset::leaves_unencrypted(), ruleset::drop_packet()]);
        chains.push(Chain::base_chain(
            "keep-in",
            "filter",
            Hook::Output,
            1000,
            rules_per_network(&drop_unencrypted_output),
        ));
    }
    chains
}

/// skep's IPv6 nftables table on the host. `None` if no local IPv6 network is in use.
pub(crate) fn host_firewall_ipv6(state: &State) -> Option<Firewall> {
    let networks: Vec<&NetworkDefinition> =
        state.bridge_networks_in_use().filter(|network| network.ipv6.is_some()).collect();
    (!networks.is_empty()).then(|| Firewall::new(bridge_ruleset(state, &networks, Family::Ipv6).with_split_port_maps()))
}

/// Inbound port DNAT and outbound SNAT for local networks.
fn bridge_ruleset(state: &State, networks: &[&NetworkDefinition], family: Family) -> Ruleset {
    let mut maps = vec![Map::new(BRIDGES, &[Key::Link], Data::None)];
    for network in networks {
        maps[0].elements.push((ruleset::link_key(&bridge_name(network)), Value::None));
    }
    let mesh_address = mesh_entry_address(state, family);
    let has_local_ingress =
        mesh_address.is_some() && state.sandbox_records().any(|record| mesh::ingress_endpoint(state, record).is_some());
    let node = state.node.as_ref().filter(|_| has_local_ingress);
    let endpoint_index = node
        .and_then(|node| Some(EndpointIndex::for_services_with_local_tasks(&node.intent, &node.ingress_network()?.id)));
    let local_services = endpoint_index
        .map(|endpoint_index| local_ingress::services_with_local_tasks(state, &endpoint_index, family))
        .unwrap_or_default();
    let [mut wildcard_ports, mut address_ports] = published_port_maps(state, family);
    let mut chains = Vec::new();
    // Add the chains that DNAT routing mesh traffic to local tasks even if this node has no such task yet. Starting the first one then only
    // adds that task's entries.
    if let Some(mesh_address) = mesh_address {
        let (local_maps, local_chains) =
            local_ingress::build_local_dnat_chains(&local_services, family, mesh_address, &wildcard_ports);
        maps.extend(local_maps);
        chains = local_chains;
        add_mesh_ports(state, mesh_address, &mut wildcard_ports, &mut address_ports);
    }
    maps.extend([set_of_map_keys(&wildcard_ports, PUBLISHED), set_of_map_keys(&address_ports, ADDRESS_PUBLISHED)]);
    maps.extend([wildcard_ports, address_ports].into_iter().chain(direct_access_ports(state, networks, family)));
    let mut publish_rules = dnat_rules(family, mesh_address.is_some(), Vec::new());
    // The first rule skips the packets that are not for this host.
    publish_rules.splice(1..1, gate::plan_gate(&state.gate, family, &mut chains, &mut maps));
    // Exempt the stub resolver: a service may publish port 53 before it has a task, and the node needs DNS to pull that task's image.
    let to_stub =
        || concat_rule([ruleset::match_destination_subnet(STUB_RESOLVER), ruleset::match_destination_port(53)]);
    let to_listener = |(protocol, port): &(PortProtocol, u16)| {
        let loopback = ruleset::match_destination_subnet(loopback_subnet(family));
        concat_rule([loopback, ruleset::match_protocol(*protocol), ruleset::match_destination_port(*port)])
    };
    let listeners = state.node.iter().flat_map(|node| &node.intent.loopback_ports).map(to_listener);
    let exempt_matches = listeners.chain(mesh_address.is_some_and(|it| it.is_ipv4()).then(to_stub)).collect();
    let mut publish_local = dnat_rules(family, mesh_address.is_some(), exempt_matches);
    let kernel_settings = match family {
        Family::Ipv4 => state.kernel.ipv4,
        Family::Ipv6 => state.kernel.ipv6,
    };
    if family == Family::Ipv6 && kernel_settings.filters_bridged {
        // Do not DNAT connections to ::1, because no reply could get back. They are refused immediately instead, and clients then try
        // 127.0.0.1.
        publish_local.insert(
            0,
            concat_rule([ruleset::match_destination_subnet(loopback_subnet(family)), ruleset::accept_packet()]),
        );
    }
    let outbound_rules = networks.iter().flat_map(|network| snat_rules(network, family)).collect();
    chains.extend([
        Chain::base_chain("publish", "nat", Hook::Prerouting, -100, publish_rules),
        Chain::base_chain("publish-local", "nat", Hook::Output, -100, publish_local),
        Chain::base_chain("masquerade", "nat", Hook::Postrouting, 100, outbound_rules),
        Chain::base_chain(
            "forward",
            "filter",
            Hook::Forward,
            0,
            forward_rules(networks, family, kernel_settings.forwards_for_us),
        ),
        Chain::base_chain("strays", "filter", Hook::Input, 0, drop_invalid_segments(family)),
    ]);
    if family == Family::Ipv4 {
        chains.insert(0, Chain::base_chain(GUARD, "filter", Hook::Prerouting, -300, host_protection_rules(networks)));
    }
    Ruleset { layer: family.into(), maps, chains }
}

fn set_of_map_keys(map: &Map, name: &str) -> Map {
    antispoof::build_deduplicated_set(name, &map.key, map.elements.iter().map(|(key, _)| key.clone()))
}

/// Drops out-of-window TCP segments addressed to the host. They are not translated, so the host would reset the
/// connection: a client's at the published port, or a container's to a client that appears as the gateway. Forwarded
/// traffic is not dropped for this, since its replies may take another route.
fn drop_invalid_segments(family: Family) -> Vec<Rule> {
    let in_set = |set: &str| vec![E::InSet { set: set.to_owned() }];
    let traffic_matches = [
        concat_rule([load_port_key(0), in_set(PUBLISHED)]),
        concat_rule([
            vec![ruleset::load_destination(family)],
            load_port_key(ruleset::address_word_count(family)),
            in_set(ADDRESS_PUBLISHED),
        ]),
        ruleset::match_incoming_link_in_set(BRIDGES),
    ];
    traffic_matches
        .into_iter()
        .map(|traffic_match| concat_rule([ruleset::match_invalid_tcp_segment(), traffic_match, ruleset::drop_packet()]))
        .collect()
}

/// Loads a packet's `protocol . port` pair into the registers, as the key for an nftables map lookup.
fn load_port_key(register: u32) -> Rule {
    vec![ruleset::load_protocol(register), ruleset::load_destination_port(register + 1)]
}

/// The address to which the host forwards traffic that enters the routing mesh.
fn mesh_entry_address(state: &State, family: Family) -> Option<IpAddr> {
    match family {
        Family::Ipv4 => state.node.as_ref()?.ingress_gateway_address.map(IpAddr::from),
        Family::Ipv6 => state.mesh_ipv6_address().map(IpAddr::from),
    }
}

/// DNAT rules from published ports to containers. Ports bound to one address come first; the rules for the other ports skip packets that
/// match one of `exempt_matches`.
///
/// A packet may see rules from before a change and maps from after it, and so find no local task. The load balancer is
/// therefore the fallback for all mesh ports, whatever the state of their tasks.
fn dnat_rules(family: Family, has_mesh: bool, exempt_matches: Vec<Rule>) -> Vec<Rule> {
    let dnat_via_map = |map: &str| vec![E::InMap { map: map.to_owned() }, E::Dnat { family, port: true }];
    let address = vec![ruleset::load_destination(family)];
    let mut rules = vec![
        concat_rule([ruleset::destination_is_local(false), ruleset::accept_packet()]),
        concat_rule([address, load_port_key(ruleset::address_word_count(family)), dnat_via_map(ADDRESS_PORTS)]),
    ];
    rules.extend(exempt_matches.into_iter().map(|exempt_match| concat_rule([exempt_match, ruleset::accept_packet()])));
    rules.extend(has_mesh.then(|| {
        concat_rule([load_port_key(0), vec![E::VerdictMap { map: local_ingress::LOCAL_PORTS_MAP.to_owned() }]])
    }));
    rules.push(concat_rule([load_port_key(0), dnat_via_map(PORTS)]));
    rules
}

/// Drops external packets to 127.0.0.0/8: a port published there is local to the host, and DNAT runs before the kernel
/// would reject the packet. (For ::1 the kernel rejects first.) Also drops packets from that range, which the kernel
/// accepts from our bridges (`route_localnet`). Containers on an isolated network reach none of the host's addresses.
fn host_protection_rules(networks: &[&NetworkDefinition]) -> Vec<Rule> {
    let loopback = loopback_subnet(Family::Ipv4);
    let drop_from_outside = |loopback_match| {
        concat_rule([loopback_match, ruleset::match_incoming_link("lo", false), ruleset::drop_packet()])
    };
    let isolated = networks.iter().filter(|network| network.gateway_mode(Family::Ipv4) == GatewayMode::Isolated);
    let isolated = isolated.map(|network| {
        concat_rule([
            ruleset::match_incoming_link(&bridge_name(network), true),
            ruleset::destination_is_local(true),
            ruleset::drop_packet(),
        ])
    });
    // Frames to the addresses that bridges never forward (IEEE 802.1D, table 7-10) are delivered locally at the bridge port, bypassing all
    // bridge rules.
    let drop_from_veth =
        concat_rule([ruleset::match_incoming_link_prefix(names::VETH_PREFIX, true), ruleset::drop_packet()]);
    let loopback_rules =
        [ruleset::match_destination_subnet(loopback), ruleset::match_source_subnet(loopback)].map(drop_from_outside);
    loopback_rules.into_iter().chain([drop_from_veth]).chain(isolated).collect()
}

fn loopback_subnet(family: Family) -> IpNet {
    match family {
        Family::Ipv4 => Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8).into(),
        Family::Ipv6 => Ipv6Net::from(Ipv6Addr::LOCALHOST).into(),
    }
}

/// The maps of containers' published ports: those bound to all addresses, and those bound to one.
fn published_port_maps(state: &State, family: Family) -> [Map; 2] {
    let (address, data) = match family {
        Family::Ipv4 => (Key::Address, Data::AddressAndPort),
        Family::Ipv6 => (Key::Ipv6Address, Data::Ipv6AddressAndPort),
    };
    let mut wildcard_ports = Map::new(PORTS, &[Key::Protocol, Key::Port], data);
    let mut address_ports = Map::new(ADDRESS_PORTS, &[address, Key::Protocol, Key::Port], data);
    for record in state.sandbox_records().filter(|record| !record.closed) {
        let address = match family {
            Family::Ipv4 => ports::published_ipv4_address(&record.sandbox).map(IpAddr::from),
            Family::Ipv6 => ports::published_ipv6_address(&record.sandbox.endpoints).map(IpAddr::from),
        };
        let Some(address) = address else { continue };
        for port in record.sandbox.ports.iter().filter(|port| Family::from_address(port.host_ip) == family) {
            let key = ruleset::port_key(port.protocol, port.host_port);
            let dnat_target = ruleset::address_and_port(address, port.container_port);
            if port.host_ip.is_unspecified() {
                wildcard_ports.elements.push((key, dnat_target));
            } else {
                address_ports.elements.push(([ruleset::octets(port.host_ip), key].concat(), dnat_target));
            }
        }
    }
    [wildcard_ports, address_ports]
}

/// Whether a network's published ports are directly reachable at the containers' own addresses.
fn allows_direct_access(network: &NetworkDefinition, family: Family) -> bool {
    network.gateway_mode(family) == GatewayMode::Routed || network.trusted_links().next().is_some()
}

/// The published ports of the networks that allow direct access, if any.
fn direct_access_ports(state: &State, networks: &[&NetworkDefinition], family: Family) -> Option<Map> {
    let direct_networks: BTreeSet<&NetworkId> =
        networks.iter().filter(|network| allows_direct_access(network, family)).map(|network| &network.id).collect();
    let address_key = if family == Family::Ipv4 { Key::Address } else { Key::Ipv6Address };
    let sandbox_elements = |record: &SandboxRecord| {
        let endpoints = record.sandbox.endpoints.iter().filter(|endpoint| direct_networks.contains(&endpoint.network));
        let addresses: Vec<IpAddr> = endpoints
            .flat_map(Endpoint::addresses)
            .filter(|address| Family::from_address(*address) == family)
            .collect();
        let is_published = |port: &&PortMapping| port.host_ip.is_none_or(|host| Family::from_address(host) == family);
        let ports = record.intent.ports.iter().filter(is_published);
        let set_elements = ports.flat_map(|port| {
            let key = ruleset::port_key(port.protocol, port.container_port);
            addresses.iter().map(move |address| [ruleset::octets(*address), key.clone()].concat())
        });
        set_elements.collect::<Vec<_>>()
    };
    let set_elements = state.sandbox_records().filter(|record| !record.closed).flat_map(sandbox_elements);
    (!direct_networks.is_empty()).then(|| {
        antispoof::build_deduplicated_set(
            DIRECT_ACCESS_PORTS_SET,
            &[address_key, Key::Protocol, Key::Port],
            set_elements,
        )
    })
}

/// Adds the routing mesh ports that no container has published, forwarding them to `mesh_address`.
fn add_mesh_ports(state: &State, mesh_address: IpAddr, wildcard_ports: &mut Map, address_ports: &mut Map) {
    let mut used_keys: BTreeSet<Vec<u8>> =
        wildcard_ports.elements.iter().chain(&address_ports.elements).map(|(key, _)| key.clone()).collect();
    let services = state.node.iter().flat_map(|node| node.intent.services.iter());
    for port in services.flat_map(|service| &service.ports) {
        let protocol_and_port = ruleset::port_key(port.protocol, port.published);
        let (map, key) = match port.host_ip {
            Some(address) if address.is_ipv6() != mesh_address.is_ipv6() => continue,
            Some(address) if !address.is_unspecified() => {
                (&mut *address_ports, [ruleset::octets(address), protocol_and_port].concat())
            }
            _ => (&mut *wildcard_ports, protocol_and_port),
        };
        if used_keys.insert(key.clone()) {
            map.elements.push((key, ruleset::address_and_port(mesh_address, port.published)));
        }
    }
}

/// Routing mesh ports that a container has also published on all addresses of this node, so that it receives the
/// service's traffic.
pub(crate) fn displaced_mesh_ports(state: &State) -> Vec<DisplacedPort> {
    let Some(services) = state.node.as_ref().map(|node| &node.intent.services) else { return Vec::new() };
    let is_mesh_port =
        |bound_port: &BoundPort| services.times_published((bound_port.protocol, bound_port.host_port)) > 0;
    let port_holders: Vec<&SandboxRecord> = state
        .sandbox_records()
        .filter(|sandbox_record| sandbox_record.sandbox.ports.iter().any(is_mesh_port))
        .collect();
    let mut displaced_ports = Vec::new();
    if port_holders.is_empty() {
        return displaced_ports;
    }
    for (service, port) in services.iter().flat_map(|service| service.ports.iter().map(move |port| (service, port))) {
        let port_holder = port_holders.iter().find(|record| {
            record.sandbox.ports.iter().any(|bound_port| {
                let bind_address = port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
                let covers_family =
                    bound_port.host_ip.is_unspecified() && bound_port.host_ip.is_ipv6() == bind_address.is_ipv6();
                (covers_family || bound_port.host_ip == bind_address)
                    && (bound_port.host_port, bound_port.protocol) == (port.published, port.protocol)
            })
        });
        displaced_ports.extend(port_holder.map(|record| DisplacedPort {
            port: port.published,
            protocol: port.protocol,
            service: service.name.clone(),
            container: record.intent.name.clone(),
        }));
    }
    displaced_ports
}

/// SNAT rules for outbound traffic and for hairpin traffic through a published port.
fn snat_rules(network: &NetworkDefinition, family: Family) -> Vec<Rule> {
    let subnet = match family {
        Family::Ipv4 => network.subnet.map(IpNet::from),
        Family::Ipv6 => network.ipv6.as_ref().and_then(|pool| pool.subnet).map(IpNet::from),
    };
    let (Some(subnet), name) = (subnet, bridge_name(network)) else { return Vec::new() };
    let masquerade_rule = || vec![E::Masquerade];
    let needs_snat = network.masquerade && !network.internal && network.gateway_mode(family) != GatewayMode::Routed;
    let mut rules = vec![
        // Hairpin traffic to a published port, from the container itself or a neighbour: the reply must return through the host to be
        // translated, not go to the neighbour directly.
        concat_rule([
            ruleset::match_source_subnet(subnet),
            ruleset::match_outgoing_link(&name, true),
            ruleset::is_dnat(),
            masquerade_rule(),
        ]),
        // Traffic from the host's 127.0.0.1: inside the container, that address means the container itself.
        concat_rule([
            ruleset::match_source_subnet(loopback_subnet(family)),
            ruleset::match_outgoing_link(&name, true),
            masquerade_rule(),
        ]),
    ];
    if needs_snat {
        let source_nat = network.snat_source_address(family).map_or_else(masquerade_rule, ruleset::snat);
        rules.push(concat_rule([
            ruleset::match_source_subnet(subnet),
            ruleset::match_outgoing_link(&name, false),
            source_nat,
        ]));
    }
    rules
}

/// Rules that allow direct access to container addresses from outside the network.
fn direct_access_rules(network: &NetworkDefinition, family: Family) -> Vec<Rule> {
    let to_network = || ruleset::match_outgoing_link(&bridge_name(network), true);
    let to_open_port = || {
        let address = vec![ruleset::load_destination(family)];
        concat_rule([
            to_network(),
            address,
            load_port_key(ruleset::address_word_count(family)),
            vec![E::InSet { set: DIRECT_ACCESS_PORTS_SET.to_owned() }],
        ])
    };
    let trusted_interfaces = network.trusted_links();
    let mut rules: Vec<Rule> = trusted_interfaces
        .map(|link| concat_rule([ruleset::match_incoming_link(link, true), to_open_port(), ruleset::accept_packet()]))
        .collect();
    match network.gateway_mode(family) {
        GatewayMode::Nat | GatewayMode::Isolated => {}
        // Even in unprotected mode, the host's other networks stay isolated from this one.
        GatewayMode::Unprotected => {
            let from_elsewhere = vec![ruleset::load_incoming_link(), E::NotInSet { set: BRIDGES.to_owned() }];
            rules.push(concat_rule([from_elsewhere, to_network(), ruleset::accept_packet()]));
        }
        GatewayMode::Routed => {
            rules.push(concat_rule([to_open_port(), ruleset::accept_packet()]));
            rules.push(concat_rule([to_network(), ruleset::match_icmp(family), ruleset::accept_packet()]));
        }
    }
    rules
}

/// Rules of the forward chain. With `only_skep_traffic`, a host that was not a router before forwards only skep's traffic.
fn forward_rules(networks: &[&NetworkDefinition], family: Family, only_skep_traffic: bool) -> Vec<Rule> {
    let to_bridges = || ruleset::match_outgoing_link_in_set(BRIDGES);
    let mut rules = Vec::new();
    for network in networks.iter().filter(|network| network.internal) {
        let name = bridge_name(network);
        rules.push(concat_rule([
            ruleset::match_incoming_link(&name, true),
            ruleset::match_outgoing_link(&name, false),
            ruleset::drop_packet(),
        ]));
        rules.push(concat_rule([
            ruleset::match_outgoing_link(&name, true),
            ruleset::match_incoming_link(&name, false),
            ruleset::drop_packet(),
        ]));
    }
    // Most packets belong to connections that the rules below have already accepted, and skip the interface checks.
    rules.push(concat_rule([ruleset::match_established(), ruleset::accept_packet()]));
    rules.push(concat_rule([to_bridges(), ruleset::is_dnat(), ruleset::accept_packet()]));
    for network in networks.iter().filter(|network| network.icc) {
        let name = bridge_name(network);
        rules.push(concat_rule([
            ruleset::match_incoming_link(&name, true),
            ruleset::match_outgoing_link(&name, true),
            ruleset::accept_packet(),
        ]));
    }
    rules.extend(networks.iter().flat_map(|network| direct_access_rules(network, family)));
    rules.push(concat_rule([to_bridges(), ruleset::drop_packet()]));
    if only_skep_traffic {
        rules.push(concat_rule([ruleset::match_incoming_link_in_set(BRIDGES), ruleset::accept_packet()]));
        rules.push(ruleset::drop_packet());
    }
    rules
}
