//! Accepts VXLAN packets only from the swarm's nodes: any other sender could inject traffic into containers.
//!
//! The source address is trusted; only encryption can authenticate it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_common::PortProtocol;

use super::firewall::{BRIDGES, GUARD};
use crate::kernel::nft::{Chain, Data, E, Hook, Key, Map};
use crate::model::Family;
use crate::model::ruleset;
use crate::model::ruleset::Ruleset;
use crate::model::ruleset::{Value, concat_rule};
use crate::state::NodeRecord;

/// The name of the nftables set that holds the VNIs of this node's overlays.
const OVERLAYS: &str = "overlays";
/// The name of the nftables set that holds the addresses of the nodes on this node's overlays.
const NODES: &str = "nodes";

/// Adds rules to the host's table that drop VXLAN packets from unknown peers, including this host's own containers.
pub(super) fn add_vxlan_filter(node: &NodeRecord, ruleset: &mut Ruleset) {
    let intent = &node.intent;
    if intent.networks.is_empty() {
        return;
    }
    let peer_addresses = intent.endpoints.iter().map(|endpoint| endpoint.node_address);
    let nodes: BTreeSet<Ipv4Addr> = peer_addresses.chain([intent.data_path_address]).collect();
    let vnis: BTreeSet<u32> = intent.networks.iter().map(|network| network.vni).collect();
    let build_set = |name, key, elements: Vec<Vec<u8>>| Map {
        elements: elements.into_iter().map(|element| (element, Value::None)).collect(),
        ..Map::new(name, &[key], Data::None)
    };
    ruleset.maps.push(build_set(NODES, Key::Address, nodes.into_iter().map(|node| node.octets().to_vec()).collect()));
    let match_vxlan = || {
        concat_rule([
            ruleset::match_protocol(PortProtocol::Udp),
            ruleset::match_destination_port(intent.data_path_port),
        ])
    };
    let mut rules = Vec::new();
    if let Some(guard_chain) = ruleset.chains.iter_mut().find(|chain| chain.name == GUARD) {
        let match_from_container = || concat_rule([match_vxlan(), ruleset::match_incoming_link_in_set(BRIDGES)]);
        // Drop VXLAN packets that a container sends to a swarm node. Masquerading would give them this node's source address, so the
        // receiving node would trust them.
        let to_nodes = vec![ruleset::load_destination(Family::Ipv4), E::InSet { set: NODES.to_owned() }];
        guard_chain.rules.push(concat_rule([match_from_container(), to_nodes, ruleset::drop_packet()]));
        // A container's VXLAN packet may have any source and destination address.
        rules.push(concat_rule([match_from_container(), ruleset::drop_packet()]));
    }
    // With NAT between the nodes, packets may arrive from addresses other than the nodes' known ones.
    if intent.untranslated {
        let vni_elements = vnis.into_iter().map(|vni| ruleset::vni_bytes(vni).to_vec());
        ruleset.maps.push(build_set(OVERLAYS, Key::Number, vni_elements.collect()));
        let match_local_vni =
            || concat_rule([match_vxlan(), vec![ruleset::load_vni(), E::InSet { set: OVERLAYS.to_owned() }]]);
        let from_unknown_address = vec![ruleset::load_source(Family::Ipv4), E::NotInSet { set: NODES.to_owned() }];
        // Also drop VXLAN packets sent to an address of this host that is not a known node address. Other nodes only stop their containers
        // from sending VXLAN packets to known node addresses.
        let to_unknown_address = vec![ruleset::load_destination(Family::Ipv4), E::NotInSet { set: NODES.to_owned() }];
        rules
            .extend([from_unknown_address, to_unknown_address].map(|unknown_peer_match| {
                concat_rule([match_local_vni(), unknown_peer_match, ruleset::drop_packet()])
            }));
    }
    if !rules.is_empty() {
        ruleset.chains.push(Chain::base_chain("strangers", "filter", Hook::Input, 0, rules));
    }
}
