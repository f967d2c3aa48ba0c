//! Opens a task's route ports on the ingress network to the nodes' HTTP proxies, and to nothing else.
//!
//! A proxy connects from its node's load balancer address, which anti-spoofing rules keep other tasks from using. Masqueraded
//! mesh clients have that address too, but they were routed, which lowers the TTL. So the proxy sends with the highest TTL, as in
//! RFC 5082. All rules are in the task's namespace: they do not depend on the release or the load balancer of any other node.

use std::net::Ipv4Addr;

use skep_common::PortProtocol;

use super::antispoof::build_deduplicated_set;
use crate::kernel::nft::{E, Key, Map, Rule};
use crate::model::results::{Endpoint, Sandbox};
use crate::model::ruleset::{self, concat_rule};
use crate::model::{Family, names};
use crate::state::{SandboxRecord, State};

/// The set of all nodes' load balancer addresses.
const PROXIES_SET: &str = "proxies";
/// The offset of the TTL in the IPv4 header.
const TTL_OFFSET: u32 = 8;

/// The rules in a task's IPv4 nftables table that admit the HTTP proxies.
#[derive(Default)]
pub(super) struct RoutePortRules {
    pub(super) proxies: Option<Map>,
    /// NAT rules that precede those of published ports.
    pub(super) redirects: Vec<Rule>,
}

/// Plans the rules for a task's endpoint on the ingress network.
pub(super) fn plan_route_ports(state: &State, record: &SandboxRecord, ingress_endpoint: &Endpoint) -> RoutePortRules {
    let target_ip = record.sandbox.route_target(ingress_endpoint);
    let match_unrouted = || {
        let ttl = E::Payload { base: ruleset::NETWORK_HEADER, offset: TTL_OFFSET, length: 1, register: 0 };
        let max_ttl_match = vec![ttl, E::Compare { equal: true, value: vec![u8::MAX] }];
        concat_rule([max_ttl_match, ruleset::match_incoming_link(&ingress_endpoint.interface, true)])
    };
    let mut rules = RoutePortRules::default();
    for (dialled_port, port) in &record.route_ports {
        let from_proxy = concat_rule([
            match_unrouted(),
            vec![ruleset::load_source(Family::Ipv4), E::InSet { set: PROXIES_SET.to_owned() }],
            ruleset::match_protocol(PortProtocol::Tcp),
            ruleset::match_destination_port(*dialled_port),
        ]);
        rules.redirects.push(concat_rule([from_proxy, ruleset::dnat(target_ip.into(), *port)]));
    }
    // Exempt all other connections from the HTTP proxies from the DNAT rules for published ports. A proxy may use a new route before this
    // task's rules are updated, and must not reach a published port that has the same number.
    rules.redirects.push(concat_rule([match_unrouted(), ruleset::accept_packet()]));
    if !record.route_ports.is_empty() {
        let balancer_addresses =
            state.node.iter().flat_map(|node| &node.mesh_entries).map(|balancer_ip| balancer_ip.octets().to_vec());
        rules.proxies = Some(build_deduplicated_set(PROXIES_SET, &[Key::Address], balancer_addresses));
    }
    rules
}

impl Sandbox {
    /// Returns the task's IP address to which connections from the HTTP proxies are DNATed. It is the first address listed for the task's
    /// hostname in its `/etc/hosts`, because some servers listen only on that address.
    pub fn route_target(&self, ingress_endpoint: &Endpoint) -> Ipv4Addr {
        let other_endpoints = || {
            self.endpoints
                .iter()
                .filter(|endpoint| endpoint.network != ingress_endpoint.network && endpoint.ipv4().is_some())
        };
        let user_network_endpoint = other_endpoints().find(|endpoint| endpoint.network_name != names::GATEWAY_BRIDGE);
        user_network_endpoint
            .or_else(|| other_endpoints().find(|endpoint| endpoint.default_route))
            .unwrap_or(ingress_endpoint)
            .address
            .addr()
    }
}
