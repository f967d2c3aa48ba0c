//! Service load balancing, with an IPVS and an nftables implementation behind one trait.
//!
//! Used by plan, in the namespaces that hold virtual addresses. Both spread new connections to a virtual address (any
//! port), or to a published port, over the serving backends; both SNAT them to the balancer's own address where replies
//! would otherwise bypass it; both let a draining backend keep its connections. Some connections are balanced by
//! nftables on every kernel: `IpvsBalancer` says which, and why.

use crate::model::intent::SLOTS;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_common::PortProtocol;

use crate::kernel::nft::{Chain, Data, E, Hook, IdleTimeout, Key, Map, Rule};
use crate::model::intent::Balance;
use crate::model::ipv6;
use crate::model::names::Digest;
use crate::model::results::Backend;
use crate::model::ruleset;
use crate::model::ruleset::Ruleset;
use crate::model::ruleset::{Value, Verdict, concat_rule};
use crate::model::{Family, Firewall, NetnsState};
use crate::plan::{TRANSPORTS, transport_protocols_set};

/// Selects whether a load balancer's nftables rules use IPv4 or IPv6. Virtual IPs and backend addresses are stored as IPv4, and are mapped
/// into an IPv6 subnet for the IPv6 rules.
#[derive(Debug, Clone, Copy)]
enum AddressMapping {
    Ipv4,
    /// The corresponding IPv6 addresses in this subnet.
    Ipv6(Ipv6Net),
}

impl AddressMapping {
    fn family(self) -> Family {
        match self {
            Self::Ipv4 => Family::Ipv4,
            Self::Ipv6(_) => Family::Ipv6,
        }
    }

    fn map_address(self, address: Ipv4Addr) -> IpAddr {
        match self {
            Self::Ipv4 => address.into(),
            Self::Ipv6(subnet) => ipv6::embed_ipv4(subnet, address).into(),
        }
    }

    fn nft_key_type(self) -> Key {
        match self {
            Self::Ipv4 => Key::Address,
            Self::Ipv6(_) => Key::Ipv6Address,
        }
    }

    fn nft_data_type(self) -> Data {
        match self {
            Self::Ipv4 => Data::Address,
            Self::Ipv6(_) => Data::Ipv6Address,
        }
    }
}

/// The load balancing configuration of one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BalancerConfig {
    /// The network's subnets.
    pub(crate) subnets: Vec<Ipv4Net>,
    /// The SNAT source address.
    pub(crate) snat_address: Ipv4Addr,
    /// The link on which traffic to published ports arrives, if any.
    pub(crate) entry: Option<String>,
    /// The client networks that are SNATed to `snat_address`; `None` means all.
    pub(crate) masked: Option<Vec<IpNet>>,
    pub(crate) services: Vec<VirtualService>,
    /// Whether this kernel's IPVS delays a client that reuses a source port.
    pub(crate) delays_reuse: bool,
}

/// A virtual service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VirtualService {
    pub(crate) mark: u32,
    pub(crate) vip: Option<Ipv4Addr>,
    pub(crate) balance: Balance,
    /// How long an idle connection keeps its backend; `None` uses the kernel's timeout.
    pub(crate) idle_seconds: Option<u32>,
    pub(crate) ports: BTreeSet<(PortProtocol, u16)>,
    /// The published ports on which all clients are SNATed.
    pub(crate) masked: BTreeSet<(PortProtocol, u16)>,
    /// Each backend's weight: 1 if it is serving, 0 if it is draining.
    pub(crate) backends: BTreeMap<Ipv4Addr, u32>,
}

/// A load balancing implementation.
pub(crate) trait LoadBalancer {
    /// Adds the load balancing configuration to a namespace.
    fn arrange(&self, config: &BalancerConfig, netns_state: &mut NetnsState);
}

/// The load balancer implementation for `backend`, which is IPVS or nftables.
pub(crate) fn load_balancer_for_backend(backend: Backend) -> &'static dyn LoadBalancer {
    match backend {
        Backend::Ipvs => &IpvsBalancer,
        Backend::Nftables => &NftablesBalancer,
    }
}

const MASQUERADED_PORTS_SET: &str = "masked";
const BACKENDS: &str = "backends";
const CHOOSE_BACKEND_CHAIN: &str = "choose";

/// The names of the nftables maps that look up a service.
#[derive(Clone, Copy)]
struct ServiceMapNames {
    /// The name of the nftables map that looks up a service by its virtual IP.
    addresses: &'static str,
    /// The map keyed by published port.
    ports: &'static str,
}

const TO_CHAINS: ServiceMapNames = ServiceMapNames { addresses: "addresses", ports: "ports" };
const TO_MARKS: ServiceMapNames = ServiceMapNames { addresses: "marked-addresses", ports: "marked-ports" };

/// A load balancer that marks packets for IPVS, and falls back to the rules of [`NftablesBalancer`] in three cases. UDP falls back because
/// IPVS keeps a client on one backend until that backend is removed. Services with an idle timeout fall back because IPVS has only a global
/// timeout. Source-hashed services fall back because nodes with and without IPVS must choose the same backend. On kernels where IPVS delays
/// the reuse of client ports, it handles only what nftables cannot. Every service is configured in both, so that open connections survive a
/// switch between them.
struct IpvsBalancer;

impl LoadBalancer for IpvsBalancer {
    fn arrange(&self, config: &BalancerConfig, netns_state: &mut NetnsState) {
        let mark_value = |service: &VirtualService| Value::Octets(service.mark.to_ne_bytes().to_vec());
        let uses_ipvs = |service: &VirtualService| match service.balance {
            _ if service.idle_seconds.is_some() => false,
            Balance::Source => false,
            Balance::RoundRobin => !config.delays_reuse,
            Balance::LeastConnections => true,
        };
        // The NAT rules can recognise IPVS traffic by its packet mark. Only a connection's first packet traverses those rules, and that
        // packet still carries the mark.
        let mut ruleset = nat_ruleset(config, AddressMapping::Ipv4, Some(ruleset::match_marked_packet));
        ruleset.maps.extend(build_service_lookup_maps(
            config,
            TO_MARKS,
            AddressMapping::Ipv4,
            Data::Mark,
            mark_value,
            uses_ipvs,
        ));
        let mark_from_map = |map: &str| vec![E::InMap { map: map.to_owned() }, E::SetMark { register: 0 }];
        let mut rules = vec![concat_rule([ruleset::match_protocol(PortProtocol::Udp), ruleset::accept_packet()])];
        rules.extend(service_lookup_rules(config, TO_MARKS, Family::Ipv4, mark_from_map));
        ruleset.chains.push(Chain::base_chain("mark", "filter", Hook::Prerouting, -150, rules));
        netns_state.firewall = Some(Firewall::new(ruleset));
        netns_state.services = config.services.iter().map(|service| (service.mark, service.backends.clone())).collect();
        let balance_method =
            |service: &VirtualService| if uses_ipvs(service) { service.balance } else { Balance::RoundRobin };
        netns_state.balances = config.services.iter().map(|service| (service.mark, balance_method(service))).collect();
        // Without `conn_reuse_mode`, a client that reuses a port goes to its previous backend, even a draining one.
        for name in ["conntrack", "conn_reuse_mode", "expire_nodest_conn", "expire_quiescent_template"] {
            netns_state.sysctls.insert(format!("net/ipv4/vs/{name}"), "1".to_owned());
        }
    }
}

/// Balances with nftables DNAT, by round robin or source hash.
struct NftablesBalancer;

impl LoadBalancer for NftablesBalancer {
    fn arrange(&self, config: &BalancerConfig, netns_state: &mut NetnsState) {
        netns_state.firewall = Some(Firewall::new(nat_ruleset(config, AddressMapping::Ipv4, None)));
    }
}

/// Adds load balancing rules for the services' IPv6 addresses in `subnet`. IPv6 always uses nftables, even if IPVS is available, to avoid a
/// second implementation.
pub(crate) fn add_ipv6_balancing(config: &BalancerConfig, subnet: Ipv6Net, netns_state: &mut NetnsState) {
    netns_state.firewall_ipv6 = Some(Firewall::new(nat_ruleset(config, AddressMapping::Ipv6(subnet), None)));
}

/// The rules that choose a backend for each connection not matched by `ipvs_match`, with DNAT and SNAT.
fn nat_ruleset(config: &BalancerConfig, mapping: AddressMapping, ipvs_match: Option<fn() -> Rule>) -> Ruleset {
    let mut maps = vec![transport_protocols_set()];
    let mut chains = dnat_chains(config, mapping, ipvs_match, &mut maps);
    let mut balanced_matches = Vec::from_iter(ipvs_match);
    balanced_matches.push(ruleset::is_dnat);
    let postrouting_rules = snat_rules(config, mapping, &balanced_matches, &mut maps);
    chains.push(Chain::base_chain("leave", "nat", Hook::Postrouting, 100, postrouting_rules));
    Ruleset { layer: mapping.family().into(), maps, chains }
}

/// The prerouting chains that choose a backend for each connection and DNAT to it.
///
/// A service's chain only marks the connection with one of its slots, and a single map holds the backends of all slots. With one map per
/// service, every change would make the kernel search all maps by name and revalidate all chains (`nf_tables_newrule` in
/// net/netfilter/nf_tables_api.c does so for any rule with a lookup or NAT).
fn dnat_chains(
    config: &BalancerConfig,
    mapping: AddressMapping,
    ipvs_match: Option<fn() -> Rule>,
    maps: &mut Vec<Map>,
) -> Vec<Chain> {
    let family = mapping.family();
    let goto_service_chain = |service: &VirtualService| Value::Verdict(Verdict::Goto(service_chain_name(service)));
    let has_backends = |service: &VirtualService| !serving_backends(service).is_empty();
    maps.extend(build_service_lookup_maps(config, TO_CHAINS, mapping, Data::Verdict, goto_service_chain, has_backends));
    let (mut chains, mut backend_map) = (Vec::new(), Map::new(BACKENDS, &[Key::Mark], mapping.nft_data_type()));
    for service in config.services.iter().filter(|service| has_backends(service)) {
        let by_source = service.balance == Balance::Source;
        let backends =
            if by_source { rendezvous_buckets(&serving_backends(service)) } else { serving_backends(service) };
        let (offset, modulus) = (service.mark * SLOTS, u32::try_from(backends.len()).unwrap_or(SLOTS).min(SLOTS));
        for (slot, backend) in (0..modulus).zip(&backends) {
            let backend = Value::Octets(ruleset::octets(mapping.map_address(*backend)));
            backend_map.elements.push(((offset + slot).to_ne_bytes().to_vec(), backend));
        }
        let choose_backend = match by_source {
            true => vec![
                ruleset::load_source(family),
                E::Hash { registers: ruleset::address_word_count(family), modulus, offset },
            ],
            false => vec![E::NumberGenerator { modulus, offset }],
        };
        let mut rules = idle_timeout_rules(service);
        rules.push(concat_rule([choose_backend, vec![E::SetConnectionMark { register: 0 }]]));
        chains.push(Chain::regular_chain(service_chain_name(service), rules));
    }
    maps.push(backend_map);
    let vmap = |map: &str| vec![E::VerdictMap { map: map.to_owned() }];
    chains.push(Chain::regular_chain(
        CHOOSE_BACKEND_CHAIN.to_owned(),
        service_lookup_rules(config, TO_CHAINS, family, vmap),
    ));
    let load_slot = || vec![ruleset::load_connection_mark()];
    let dnat_to_backend = || vec![E::InMap { map: BACKENDS.to_owned() }, E::Dnat { family, port: false }];
    // Fall back to the service's first backend if the chosen backend index is not in the map. During an update, a packet may pick the index
    // with the old rules and look it up in the new map.
    let first_slot_mask = vec![E::Mask { mask: (!(SLOTS - 1)).to_ne_bytes().to_vec() }];
    let mut entry_rules =
        Vec::from_iter(ipvs_match.map(|ipvs_match| concat_rule([ipvs_match(), ruleset::accept_packet()])));
    entry_rules.push(vec![E::Verdict(Verdict::Jump(CHOOSE_BACKEND_CHAIN.to_owned()))]);
    entry_rules.extend([
        concat_rule([load_slot(), dnat_to_backend()]),
        concat_rule([load_slot(), first_slot_mask, dnat_to_backend()]),
    ]);
    chains.push(Chain::base_chain("enter", "nat", Hook::Prerouting, -100, entry_rules));
    chains
}

/// Rules that set a service's conntrack idle timeout. SCTP is omitted, as a kernel may lack conntrack for it.
fn idle_timeout_rules(service: &VirtualService) -> Vec<Rule> {
    let timeouts_for =
        |seconds| [PortProtocol::Tcp, PortProtocol::Udp].map(|protocol| IdleTimeout { protocol, seconds });
    let timeouts = service.idle_seconds.into_iter().flat_map(timeouts_for);
    timeouts.map(|time_out| vec![E::SetTimeOut(time_out)]).collect()
}

/// The postrouting rules that SNAT balanced connections to the balancer's own address.
fn snat_rules(
    config: &BalancerConfig,
    mapping: AddressMapping,
    balanced_matches: &[fn() -> Rule],
    maps: &mut Vec<Map>,
) -> Vec<Rule> {
    let subnets: Vec<IpNet> = match mapping {
        AddressMapping::Ipv4 => config.subnets.iter().copied().map(IpNet::from).collect(),
        AddressMapping::Ipv6(subnet) => vec![subnet.into()],
    };
    let snat_address = mapping.map_address(config.snat_address);
    let snat_matching = |client_match: Rule| {
        let combinations = subnets
            .iter()
            .flat_map(|subnet| balanced_matches.iter().map(move |balanced_match| (*subnet, balanced_match())));
        combinations
            .map(|(subnet, balanced_match)| {
                concat_rule([
                    ruleset::match_destination_subnet(subnet),
                    client_match.clone(),
                    balanced_match,
                    ruleset::snat(snat_address),
                ])
            })
            .collect::<Vec<Rule>>()
    };
    let Some(networks) = &config.masked else { return snat_matching(Vec::new()) };
    let networks = networks.iter().filter(|network| Family::from_address(network.network()) == mapping.family());
    let mut rules: Vec<Rule> =
        networks.flat_map(|network| snat_matching(ruleset::match_source_subnet(*network))).collect();
    let mut ports = Map::new(MASQUERADED_PORTS_SET, &[Key::Protocol, Key::Port], Data::None);
    for (protocol, port) in config.services.iter().flat_map(|service| &service.masked) {
        ports.elements.push((ruleset::port_key(*protocol, *port), Value::None));
    }
    if !ports.elements.is_empty() {
        maps.push(ports);
        let port_match = vec![
            ruleset::load_protocol(0),
            ruleset::load_destination_port(1),
            E::InSet { set: MASQUERADED_PORTS_SET.to_owned() },
        ];
        rules.extend(snat_matching(port_match));
    }
    rules
}

fn serving_backends(service: &VirtualService) -> Vec<Ipv4Addr> {
    service.backends.iter().filter(|(_, weight)| **weight > 0).map(|(backend, _)| *backend).collect()
}

/// The number of hash buckets for clients, so that a bucket keeps its backend while other backends come and go.
const HASH_BUCKETS: u32 = 256;

/// The backend of each bucket, by rendezvous hashing, so that all nodes agree.
fn rendezvous_buckets(backends: &[Ipv4Addr]) -> Vec<Ipv4Addr> {
    let rendezvous_score = |bucket: u32, backend: &Ipv4Addr| Digest::mixed_hash(&(bucket, backend.octets()));
    (0..HASH_BUCKETS)
        .filter_map(|bucket| backends.iter().copied().max_by_key(|backend| rendezvous_score(bucket, backend)))
        .collect()
}

fn service_chain_name(service: &VirtualService) -> String {
    format!("service-{:x}", service.mark)
}

/// Builds the two nftables maps that look up a service: one keyed by virtual IP and one by published port. `value` computes each service's
/// map value.
fn build_service_lookup_maps(
    config: &BalancerConfig,
    names: ServiceMapNames,
    mapping: AddressMapping,
    map_value_type: Data,
    value: impl Fn(&VirtualService) -> Value,
    should_include: impl Fn(&VirtualService) -> bool,
) -> Vec<Map> {
    let mut addresses = Map::new(names.addresses, &[mapping.nft_key_type()], map_value_type);
    let mut ports = Map::new(names.ports, &[Key::Protocol, Key::Port], map_value_type);
    for service in config.services.iter().filter(|service| should_include(service)) {
        addresses.elements.extend(service.vip.map(|vip| (ruleset::octets(mapping.map_address(vip)), value(service))));
        for (protocol, port) in &service.ports {
            ports.elements.push((ruleset::port_key(*protocol, *port), value(service)));
        }
    }
    std::iter::once(addresses).chain(config.entry.is_some().then_some(ports)).collect()
}

/// `meta l4proto @transports`: ICMP and the like are answered by the holder of the virtual address.
fn match_transports() -> Rule {
    vec![ruleset::load_protocol(0), E::InSet { set: TRANSPORTS.to_owned() }]
}

/// The rules that look up a packet's service in these maps; `lookup_rule` supplies the action for each map.
fn service_lookup_rules(
    config: &BalancerConfig,
    names: ServiceMapNames,
    family: Family,
    lookup_rule: impl Fn(&str) -> Rule,
) -> Vec<Rule> {
    let mut rules =
        vec![concat_rule([match_transports(), vec![ruleset::load_destination(family)], lookup_rule(names.addresses)])];
    if let Some(ingress_interface) = &config.entry {
        let port = vec![ruleset::load_protocol(0), ruleset::load_destination_port(1)];
        rules.push(concat_rule([
            ruleset::match_incoming_link(ingress_interface, true),
            port,
            lookup_rule(names.ports),
        ]));
    }
    rules
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// The rules of a balancer with the given number of services, each with its backends.
    pub(crate) fn balancer(services: u32, backends: impl Fn(u32) -> Vec<Ipv4Addr>) -> Ruleset {
        let services = (0..services).map(|number| VirtualService {
            mark: 0x100 + number,
            vip: Some(Ipv4Addr::from(0x0a01_0000 + number)),
            balance: Balance::default(),
            idle_seconds: None,
            ports: BTreeSet::new(),
            masked: BTreeSet::new(),
            backends: backends(number).into_iter().map(|backend| (backend, 1)).collect(),
        });
        let balancing = BalancerConfig {
            subnets: vec!["10.0.0.0/8".parse().unwrap()],
            snat_address: Ipv4Addr::new(10, 0, 0, 1),
            entry: None,
            masked: None,
            services: services.collect(),
            delays_reuse: false,
        };
        let mut space = NetnsState::default();
        NftablesBalancer.arrange(&balancing, &mut space);
        Ruleset::clone(&space.firewall.unwrap().ruleset.unwrap())
    }

    #[test]
    fn source_hash_keeps_client_backend_when_another_backend_is_removed() {
        let all: Vec<Ipv4Addr> = (1..=10).map(|last| Ipv4Addr::new(10, 0, 0, last)).collect();
        let (before, after) = (rendezvous_buckets(&all), rendezvous_buckets(&all[..9]));
        assert_eq!((before.len(), after.len(), rendezvous_buckets(&[]).len()), (256, 256, 0));
        assert!(before.iter().zip(&after).all(|(old, new)| old == new || *old == all[9]));
        for backend in &all {
            let share = before.iter().filter(|chosen| *chosen == backend).count();
            assert!((10..50).contains(&share), "{backend} has {share} of 256");
        }
    }
}
