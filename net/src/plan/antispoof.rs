//! Anti-spoofing rules: the source MAC and IP addresses of frames from containers are checked at the bridge port.
//!
//! Without anti-spoofing rules, a container that can send raw frames could impersonate another container, the gateway or a service. A
//! packet with a legitimate source address costs one nftables set lookup. Addresses that skep has not assigned stay usable, for example by
//! containers that act as routers or share a virtual IP; on an overlay network the whole subnet counts as assigned.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::sandbox::bridge_name;
use crate::kernel::nft::source_match;
use crate::kernel::nft::source_match::SourceField;
use crate::kernel::nft::{Chain, Data, E, Hook, Key, Map, Rule};
use crate::kernel::xfrm;
use crate::model::ids::{MacAddress, NetworkId};
use crate::model::intent::OverlayIntent;
use crate::model::network::NetworkDefinition;
use crate::model::results::Endpoint;
use crate::model::ruleset;
use crate::model::ruleset::Ruleset;
use crate::model::ruleset::{Value, Verdict, concat_rule};
use crate::model::{Family, Firewall, Layer, NetnsId, Plan};
use crate::model::{ipv6, names};
use crate::state::{SandboxRecord, State};

/// Sets of allowed sources, one per family: port, MAC address and IP address.
const ALLOWED_IPV4_SOURCES_SET: &str = "own";
const ALLOWED_IPV6_SOURCES_SET: &str = "own-ipv6";
/// The set keyed by bridge port and MAC address only.
const SENDERS: &str = "senders";
/// The map from each bridge port to its network's chain.
const NETWORKS: &str = "networks";
/// The bridge ports on IPv6 networks whose containers are isolated from each other by rules.
const ISOLATED_PORTS_SET: &str = "apart";
/// Sets of the addresses assigned on any of the networks.
const MACS: &str = "macs";
const ADDRESSES: &str = "addresses";
const ADDRESSES_IPV6: &str = "addresses-ipv6";
/// An overlay's chain for frames that match no allowed source.
const UNMATCHED_SOURCES_CHAIN: &str = "others";
/// Runs before NAT and before the bridge's MAC learning.
const ANTISPOOF_PRIORITY: i32 = -300;

/// Adds the anti-spoofing rules to the planned namespaces that contain skep's bridges.
pub(crate) fn add_antispoof_rules(state: &State, plan: &mut Plan) {
    if !state.kernel.guards_bridges {
        return;
    }
    if let Some(host) = plan.namespaces.get_mut(&NetnsId::Host) {
        host.guard = host_antispoof_table(state);
    }
    for network in state.node.iter().flat_map(|node| &node.intent.networks) {
        if let Some(netns_state) = plan.namespaces.get_mut(&state.overlay_namespace(&network.id)) {
            netns_state.guard = Some(overlay_antispoof_table(state, network));
        }
    }
}

/// A member of a bridge, with its assigned addresses.
struct BridgeMember {
    /// The name of the member's bridge port, or `None` for the host itself.
    port: Option<String>,
    mac: MacAddress,
    addresses: Vec<IpAddr>,
}

impl BridgeMember {
    /// Creates a bridge member. If it has an IPv6 address, the link's automatic link-local address is added too.
    fn new(port: Option<String>, mac: MacAddress, addresses: impl Iterator<Item = IpAddr>) -> Self {
        let mut addresses: Vec<IpAddr> = addresses.collect();
        if addresses.iter().any(IpAddr::is_ipv6) {
            addresses.push(ipv6::link_local_from_mac(mac).into());
        }
        Self { port, mac, addresses }
    }

    fn address_keys(&self, family: Family) -> impl Iterator<Item = Vec<u8>> {
        self.addresses
            .iter()
            .filter(move |address| Family::from_address(**address) == family)
            .map(|ip_address| ruleset::octets(*ip_address))
    }

    /// The nftables set key of this bridge member: `port . MAC address`.
    fn port_and_mac_key(&self) -> Option<Vec<u8>> {
        Some([ruleset::link_key(self.port.as_ref()?), ruleset::pad_to_word(&self.mac.0)].concat())
    }
}

/// The containers on a network.
fn container_bridge_members(state: &State, network: &NetworkId) -> Vec<BridgeMember> {
    let members_of = |record: &SandboxRecord| {
        let attached_endpoints = record
            .sandbox
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.network == *network && endpoint.parent.is_none());
        let port = |endpoint: &Endpoint| names::outer_veth_name(record.intent.id.as_str(), endpoint.network.as_str());
        attached_endpoints
            .map(|endpoint| BridgeMember::new(Some(port(endpoint)), endpoint.mac, endpoint.addresses()))
            .collect::<Vec<_>>()
    };
    state.sandbox_records().flat_map(members_of).collect()
}

/// The host's anti-spoofing rules; `None` while its bridges have no members.
fn host_antispoof_table(state: &State) -> Option<Firewall> {
    let mut bridge_members = Vec::new();
    let mut networks = Map::new(NETWORKS, &[Key::Link], Data::Verdict);
    let (mut chains, mut isolated_ports) = (Vec::new(), Vec::new());
    for network in state.bridge_networks_in_use() {
        let chain = format!("on-{}", bridge_name(network));
        let icc_bypass_rule = drop_icc_bypass(state, network);
        let network_members = container_bridge_members(state, &network.id)
            .into_iter()
            .chain(mesh_bridge_member(state, network))
            .chain(gateway_bridge_member(network));
        for member in network_members {
            let port = member.port.as_deref().map(ruleset::link_key);
            isolated_ports.extend(port.clone().filter(|_| icc_bypass_rule.is_some() && network.ipv6.is_some()));
            networks.elements.extend(port.map(|port| (port, Value::Verdict(Verdict::Goto(chain.clone())))));
            bridge_members.push(member);
        }
        chains.push(Chain::regular_chain(
            chain,
            icc_bypass_rule.into_iter().chain(drop_spoofed_on_bridge(network)).collect(),
        ));
    }
    if bridge_members.is_empty() {
        return None;
    }
    let mut maps = allowed_source_sets(&bridge_members);
    maps.extend([
        networks,
        build_deduplicated_set(MACS, &[Key::Mac], bridge_members.iter().map(|member| member.mac.0.to_vec())),
        build_deduplicated_set(
            ADDRESSES,
            &[Key::Address],
            bridge_members.iter().flat_map(|member| member.address_keys(Family::Ipv4)),
        ),
        build_deduplicated_set(
            ADDRESSES_IPV6,
            &[Key::Ipv6Address],
            bridge_members.iter().flat_map(|member| member.address_keys(Family::Ipv6)),
        ),
    ]);
    let port_dispatch_rule = vec![ruleset::load_incoming_link(), E::VerdictMap { map: NETWORKS.to_owned() }];
    // Match VLAN-tagged frames from isolated bridge ports in the base chain. A frame with a valid IPv6 source address is accepted there, so
    // it never reaches the isolation rule in the per-network chain.
    let vlan_frame_match = (!isolated_ports.is_empty()).then(|| {
        maps.push(build_deduplicated_set(ISOLATED_PORTS_SET, &[Key::Link], isolated_ports.into_iter()));
        concat_rule([
            source_match::match_other_ethertypes(true),
            vec![ruleset::load_incoming_link(), E::InSet { set: ISOLATED_PORTS_SET.to_owned() }],
        ])
    });
    chains.push(antispoof_chain(None, vlan_frame_match, &port_dispatch_rule));
    Some(Firewall::new(Ruleset { layer: Layer::Frames, maps, chains }))
}

/// The bridge itself, which is the network's gateway.
fn gateway_bridge_member(network: &NetworkDefinition) -> Option<BridgeMember> {
    let ipv6 = network.ipv6.as_ref().and_then(|pool| pool.gateway).map(IpAddr::from);
    Some(BridgeMember::new(None, network.bridge_mac()?, network.gateway.map(IpAddr::from).into_iter().chain(ipv6)))
}

/// The routing mesh's endpoint on the gateway bridge.
fn mesh_bridge_member(state: &State, network: &NetworkDefinition) -> Option<BridgeMember> {
    let address = state.node.as_ref()?.ingress_gateway_address.filter(|_| network.name == names::GATEWAY_BRIDGE)?;
    let addresses = std::iter::once(address.into()).chain(state.mesh_ipv6_address().map(IpAddr::from));
    Some(BridgeMember::new(
        Some(names::outer_veth_name("ingress", network.id.as_str())),
        names::mac_of(address),
        addresses,
    ))
}

/// If IP rules isolate containers instead of the bridge, drops the frames that bypass those rules. A bridge without a
/// host address is exempt: it may connect to the user's own network.
fn drop_icc_bypass(state: &State, network: &NetworkDefinition) -> Option<Rule> {
    let needs_drop_rule =
        !network.icc && state.kernel.ipv4.filters_bridged && network.host_has_gateway_address(Family::Ipv4);
    needs_drop_rule
        .then(|| concat_rule([source_match::match_other_ethertypes(network.ipv6.is_some()), ruleset::drop_packet()]))
}

/// Drops frames whose source address belongs to another member of the network. Addresses of other networks may be
/// routed.
fn drop_spoofed_on_bridge(network: &NetworkDefinition) -> Vec<Rule> {
    let ipv6 = network.ipv6.as_ref().and_then(|pool| pool.subnet).map(IpNet::from);
    drop_spoofed_frames(|field| {
        let in_set = |set: &str| vec![field.load_address_expression(0), E::InSet { set: set.to_owned() }];
        let in_subnet = |subnet: IpNet, set| {
            concat_rule([ruleset::match_address_in_subnet(field.load_address_expression(0), subnet), in_set(set)])
        };
        match field.family() {
            Some(Family::Ipv4) => {
                network.subnet.map(|subnet| in_subnet(subnet.into(), ADDRESSES)).into_iter().collect()
            }
            Some(Family::Ipv6) => {
                let subnet_rules = ipv6
                    .map(|subnet| [subnet, ipv6::LINK_LOCAL.into()].map(|subnet| in_subnet(subnet, ADDRESSES_IPV6)));
                subnet_rules.into_iter().flatten().collect()
            }
            None => vec![in_set(MACS)],
        }
    })
}

/// An overlay's anti-spoofing rules, which exist as long as the network does.
fn overlay_antispoof_table(state: &State, network: &OverlayIntent) -> Firewall {
    let ipv6_subnet = state.usable_ipv6_subnet(network);
    let spoof_rules = drop_spoofed_frames(|source_address_field| {
        let subnets = network.subnets().map(|(subnet, _)| subnet);
        match source_address_field.family() {
            Some(Family::Ipv4) => subnets
                .map(|subnet| {
                    ruleset::match_address_in_subnet(source_address_field.load_address_expression(0), subnet.into())
                })
                .collect(),
            Some(Family::Ipv6) => {
                let ipv6_subnet = ipv6_subnet.map(|subnet| {
                    ruleset::match_address_in_subnet(source_address_field.load_address_expression(0), subnet.into())
                });
                let link_local = subnets.map(|subnet| {
                    ruleset::match_link_local_in_subnet(source_address_field.load_address_expression(0), subnet)
                });
                ipv6_subnet.into_iter().chain(link_local).collect()
            }
            None => subnets
                .map(|subnet| ruleset::match_mac_in_subnet(source_address_field.load_address_expression(0), subnet))
                .collect(),
        }
    });
    let has_balancer_port = network.lb_address.is_some() && !network.ingress;
    let balancer_port = has_balancer_port.then(|| names::outer_veth_name("balancer", network.id.as_str()));
    let goto_unmatched_chain = vec![E::Verdict(Verdict::Goto(UNMATCHED_SOURCES_CHAIN.to_owned()))];
    let mut chains = vec![
        Chain::regular_chain(UNMATCHED_SOURCES_CHAIN.to_owned(), spoof_rules),
        antispoof_chain(balancer_port, None, &goto_unmatched_chain),
    ];
    chains.extend(network.encrypted.then(ipsec_mark_chain));
    Firewall::new(Ruleset {
        layer: Layer::Frames,
        maps: allowed_source_sets(&container_bridge_members(state, &network.id)),
        chains,
    })
}

/// The VXLAN device looks up its route and IPsec policy by the frame's mark. Marking here keeps traffic encrypted even
/// if the host's rules are flushed.
fn ipsec_mark_chain() -> Chain {
    let mark_rule =
        concat_rule([ruleset::match_outgoing_link(names::OVERLAY_VXLAN, true), ruleset::set_mark(xfrm::MARK)]);
    Chain::base_chain("seal", "filter", Hook::Postrouting, 0, vec![mark_rule])
}

/// Builds the sets of allowed sources.
fn allowed_source_sets(members: &[BridgeMember]) -> Vec<Map> {
    let build_source_set = |name, address_key_type, family| {
        let keys = members.iter().filter_map(|bridge_member| Some((bridge_member, bridge_member.port_and_mac_key()?)));
        let keys = keys.flat_map(|(bridge_member, sender)| {
            bridge_member.address_keys(family).map(|address| [&sender[..], &address].concat()).collect::<Vec<_>>()
        });
        build_deduplicated_set(name, &[Key::Link, Key::Mac, address_key_type], keys)
    };
    vec![
        build_deduplicated_set(
            SENDERS,
            &[Key::Link, Key::Mac],
            members.iter().filter_map(BridgeMember::port_and_mac_key),
        ),
        build_source_set(ALLOWED_IPV4_SOURCES_SET, Key::Address, Family::Ipv4),
        build_source_set(ALLOWED_IPV6_SOURCES_SET, Key::Ipv6Address, Family::Ipv6),
    ]
}

/// Builds a set without duplicates: two containers may have been given the same MAC address.
pub(super) fn build_deduplicated_set(name: &str, key: &[Key], elements: impl Iterator<Item = Vec<u8>>) -> Map {
    let elements: BTreeSet<Vec<u8>> = elements.collect();
    Map { elements: elements.into_iter().map(|key| (key, Value::None)).collect(), ..Map::new(name, key, Data::None) }
}

fn load_port_and_source_mac() -> Rule {
    vec![ruleset::load_incoming_link(), SourceField::Mac.load_address_expression(4)]
}

/// Accepts frames with a legitimate source, unless they match `forbidden_frames`, and passes the rest to `spoof_check`. A network's
/// load balancer may send from any source address.
fn antispoof_chain(balancer_port: Option<String>, forbidden_frames: Option<Rule>, spoof_check: &Rule) -> Chain {
    let accept_assigned = |frame_match: Rule, field: SourceField| {
        let allowed_set =
            if field.family() == Some(Family::Ipv6) { ALLOWED_IPV6_SOURCES_SET } else { ALLOWED_IPV4_SOURCES_SET };
        concat_rule([
            frame_match,
            load_port_and_source_mac(),
            vec![field.load_address_expression(6), E::InSet { set: allowed_set.to_owned() }],
            ruleset::accept_packet(),
        ])
    };
    let accept_field = |field: SourceField| accept_assigned(field.match_frames(), field);
    let mut rules =
        vec![concat_rule([ruleset::match_incoming_link_prefix(names::VETH_PREFIX, false), ruleset::accept_packet()])];
    rules.extend(
        balancer_port.map(|port| concat_rule([ruleset::match_incoming_link(&port, true), ruleset::accept_packet()])),
    );
    rules.push(accept_assigned(source_match::match_untagged_ipv4(), SourceField::Ipv4));
    rules.extend(
        source_match::match_double_vlan_tagged()
            .chain(forbidden_frames)
            .map(|frame| concat_rule([frame, ruleset::drop_packet()])),
    );
    rules.extend([SourceField::Arp, SourceField::Advertisement].map(accept_field));
    // A neighbour advertisement is checked even if its source is legitimate, because it advertises another address.
    rules.push(concat_rule([SourceField::Advertisement.match_frames(), spoof_check.clone()]));
    rules.extend([accept_field(SourceField::Ipv6), spoof_check.clone()]);
    Chain::base_chain("guard", "filter", Hook::Prerouting, ANTISPOOF_PRIORITY, rules)
}

/// Builds nftables rules that drop frames with a spoofed source MAC or IP address. For each source field, `match_assigned` returns the
/// rules that match the assigned addresses to protect.
fn drop_spoofed_frames(match_assigned: impl Fn(SourceField) -> Vec<Rule>) -> Vec<Rule> {
    let fields = [SourceField::Ipv4, SourceField::Arp, SourceField::Ipv6, SourceField::Advertisement, SourceField::Mac];
    let drop_rules = |field: SourceField| {
        let frame_match = match field {
            SourceField::Mac => {
                concat_rule([load_port_and_source_mac(), vec![E::NotInSet { set: SENDERS.to_owned() }]])
            }
            _ => field.match_frames(),
        };
        let address_matches = match_assigned(field).into_iter();
        address_matches
            .map(|address_match| concat_rule([frame_match.clone(), address_match, ruleset::drop_packet()]))
            .collect::<Vec<Rule>>()
    };
    fields.into_iter().flat_map(drop_rules).collect()
}
