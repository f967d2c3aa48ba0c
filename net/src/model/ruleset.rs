//! An nftables table as a value: chains, maps, rules, expressions.
//!
//! The `plan` module builds a ruleset, `diff` compares rulesets by their hashes, and `encode` converts one to netlink messages. IPv4 and
//! IPv6 use separate nftables tables, because kernels before 5.2 do not support NAT in `inet` tables.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net};
use skep_common::PortProtocol;

use crate::model::gate::Rate;
use crate::model::{Family, Layer};
use crate::model::{ipv6, names};

/// A whole nftables table.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash)]
pub(crate) struct Ruleset {
    pub(crate) layer: Layer,
    pub(crate) maps: Vec<Map>,
    /// Chains without a hook come before those that jump to them.
    pub(crate) chains: Vec<Chain>,
}

/// An nftables chain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Chain {
    pub(crate) name: String,
    pub(crate) base: Option<Base>,
    pub(crate) rules: Vec<Rule>,
}

/// The hook, type and priority of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Base {
    /// The nftables chain type: "filter", "nat" or "route".
    pub(crate) kind: &'static str,
    pub(crate) hook: Hook,
    pub(crate) priority: i32,
}

/// Netfilter's hooks, by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

/// A rule: matches, then statements.
pub(crate) type Rule = Vec<Expression>;

/// The type of one component of a map key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Address,
    Ipv6Address,
    Protocol,
    Port,
    /// A number in host byte order.
    Number,
    Mark,
    Link,
    Mac,
}

/// The type of a map's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Data {
    /// No value: the map is a set.
    None,
    Address,
    Ipv6Address,
    AddressAndPort,
    /// An IPv6 address and a port. This value is too long for older kernels: see [`Ruleset::with_split_port_maps`].
    Ipv6AddressAndPort,
    Mark,
    Verdict,
    Port,
    /// The recent connections of each key, which the kernel counts.
    Rate,
}

/// A named set or map.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Map {
    pub(crate) name: String,
    pub(crate) key: Vec<Key>,
    pub(crate) data: Data,
    pub(crate) elements: Vec<(Vec<u8>, Value)>,
}

/// The value of an element in an nftables map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Value {
    None,
    Octets(Vec<u8>),
    Verdict(Verdict),
}

/// An nftables verdict.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Verdict {
    Accept,
    Drop,
    Return,
    Goto(String),
    /// Jumps to a chain, and returns if it ends without a verdict.
    Jump(String),
}

/// A conntrack idle timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct IdleTimeout {
    pub(crate) protocol: PortProtocol,
    pub(crate) seconds: u32,
}

impl IdleTimeout {
    /// The name of the nftables `ct timeout` object for this timeout.
    pub(crate) fn name(self) -> String {
        format!("idle-{}-{}", self.protocol, self.seconds)
    }
}

/// One expression of a rule. Registers are 32-bit words, numbered from 0.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Expression {
    /// Loads packet metadata.
    Meta { key: u32, register: u32 },
    /// Sets the packet's mark.
    SetMark { register: u32 },
    /// Sets the connection's mark.
    SetConnectionMark { register: u32 },
    /// Sets the conntrack zone, which separates connections with equal tuples. Must precede tracking.
    SetZone { register: u32 },
    /// Sets the idle timeout of a new connection, if the protocol matches.
    SetTimeOut(IdleTimeout),
    /// Loads a conntrack key.
    Conntrack { key: u32, register: u32 },
    /// Loads the type of the packet's destination address (local, unicast, …).
    DestinationType { register: u32 },
    /// Loads octets of the link's (0), network (1) or transport (2) header.
    Payload { base: u32, offset: u32, length: u32, register: u32 },
    /// Ends the rule unless the data starting at register 0 equals (or differs from) this value.
    Compare { equal: bool, value: Vec<u8> },
    /// Ends the rule unless the port in register 0 is in the range.
    InPortRange(RangeInclusive<u16>),
    /// Counts a packet for the key starting at register 0, and ends the rule if that key is above the rate.
    WithinRate { set: String, rate: Rate },
    /// Masks the data starting at register 0.
    Mask { mask: Vec<u8> },
    /// Loads a constant.
    Immediate { register: u32, value: Vec<u8> },
    /// An incrementing counter modulo `modulus`, plus `offset`.
    NumberGenerator { modulus: u32, offset: u32 },
    /// Replaces register 0 with the Jenkins hash of `registers` registers, modulo `modulus`, plus `offset`. The hash is the same on every
    /// host.
    Hash { registers: u32, modulus: u32, offset: u32 },
    /// Ends the rule unless the key starting at register 0 is in the set.
    InSet { set: String },
    /// Ends the rule if the key starting at register 0 is in the set.
    NotInSet { set: String },
    /// Replaces the key starting at register 0 with the map's value, or ends the rule.
    InMap { map: String },
    /// Takes the map's verdict, if there is one.
    VerdictMap { map: String },
    /// Destination NAT to the address starting at register 0, and to the port in [`dnat_port_register`] if `port`.
    Dnat { family: Family, port: bool },
    /// Source NAT to the address starting at register 0.
    Snat { family: Family },
    /// Source NAT to the outgoing link's address.
    Masquerade,
    /// Ends the rule with a verdict.
    Verdict(Verdict),
    /// An nftables map lookup that loads the destination port for IPv6 DNAT. The key is read starting at register 0. If `map` has no such
    /// key, the rule does not match.
    PortInMap { map: String },
    /// Loads a property of the packet's route.
    Route { key: u32, register: u32 },
    /// Writes register 0 to the port at this offset in the TCP or UDP header, and updates the checksum.
    SetPort { offset: u32 },
}

/// `NFT_META_MARK` and related constants from linux/netfilter/nf_tables.h.
const META_MARK: u32 = 3;
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
const META_L4PROTO: u32 = 16;
const META_SECPATH: u32 = 25;
const RT_XFRM: u32 = 4;
const CT_STATE: u32 = 0;
const CT_STATUS: u32 = 2;
const CT_MARK: u32 = 3;
pub(crate) const LINK_HEADER: u32 = 0;
/// The offset of the IPv4 address in the source MAC address: after the destination MAC and the 02:42 prefix.
const SENDER_OFFSET: u32 = 8;
pub(crate) const NETWORK_HEADER: u32 = 1;
pub(crate) const TRANSPORT_HEADER: u32 = 2;
const SOURCE_OFFSET: u32 = 12;
const DESTINATION_OFFSET: u32 = 16;
const IPV6_SOURCE_OFFSET: u32 = 8;
const IPV6_DESTINATION_OFFSET: u32 = 24;
const STATE_INVALID: u32 = 1;
const STATE_ESTABLISHED: u32 = 2;
const STATE_RELATED: u32 = 4;
const STATUS_DNAT: u32 = 0x20;
const ADDRESS_LOCAL: u32 = 2;
const ICMP: u8 = 1;
pub(crate) const ICMPV6: u8 = 58;

impl Expression {
    /// The name of the set or map that this expression looks up, if any.
    pub(crate) fn lookup_set_name(&self) -> Option<&str> {
        match self {
            Self::InSet { set: name }
            | Self::NotInSet { set: name }
            | Self::WithinRate { set: name, .. }
            | Self::InMap { map: name }
            | Self::PortInMap { map: name }
            | Self::VerdictMap { map: name } => Some(name),
            _ => None,
        }
    }

    fn idle_timeout(&self) -> Option<IdleTimeout> {
        if let Self::SetTimeOut(time_out) = self { Some(*time_out) } else { None }
    }
}

impl Chain {
    /// A chain on a hook.
    pub(crate) fn base_chain(
        name: &str,
        chain_type: &'static str,
        hook: Hook,
        priority: i32,
        rules: Vec<Rule>,
    ) -> Self {
        Self { name: name.to_owned(), base: Some(Base { kind: chain_type, hook, priority }), rules }
    }

    /// A chain that others jump to.
    pub(crate) fn regular_chain(name: String, rules: Vec<Rule>) -> Self {
        Self { name, base: None, rules }
    }
}

impl Map {
    pub(crate) fn new(name: impl Into<String>, key: &[Key], data: Data) -> Self {
        Self { name: name.into(), key: key.to_vec(), data, elements: Vec::new() }
    }

    /// Whether the map belongs to a single rule. Its skep-internal name then starts with two underscores.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.name.starts_with("__")
    }

    /// Moves the ports from this map's address-and-port values into a new map, leaving only the IPv6 addresses.
    fn split_off_port_map(&mut self) -> Self {
        let mut ports = Self::new(format!("{}-to", self.name), &self.key, Data::Port);
        self.data = Data::Ipv6Address;
        for (key, value) in &mut self.elements {
            if let Value::Octets(octets) = value {
                let port = octets.drain(size_of::<Ipv6Addr>()..).take(size_of::<u16>()).collect();
                ports.elements.push((key.clone(), Value::Octets(port)));
            }
        }
        ports
    }
}

impl Ruleset {
    /// Returns a hash of the nftables table, excluding the elements of named maps; it is stored in the kernel as the name of an empty
    /// chain. The hash is the sum of per-chain and per-map hashes, so a partial update can adjust it without knowing the unchanged parts.
    pub(crate) fn digest(&self) -> u64 {
        let map_digest =
            |map: &Map| digest_term(&(&map.name, &map.key, map.data, map.is_anonymous().then_some(&map.elements)));
        let digest_terms = self.chains.iter().map(digest_term).chain(self.maps.iter().map(map_digest));
        digest_terms.fold(digest_term(&self.layer), u64::wrapping_add)
    }

    /// The table's new digest when this ruleset replaces `old_ruleset` in a table with the digest `table_digest`.
    pub(crate) fn digest_after_replacing(&self, table_digest: u64, old_ruleset: &Self) -> u64 {
        table_digest.wrapping_sub(old_ruleset.digest()).wrapping_add(self.digest())
    }

    /// Whether the two rulesets differ only in map elements and in the chains that those elements jump to.
    pub(crate) fn has_same_structure(&self, other: &Self) -> bool {
        fn table_structure(table: &Ruleset) -> impl PartialEq {
            let base_chains: Vec<&Chain> = table.chains.iter().filter(|chain| chain.base.is_some()).collect();
            let named_maps = table.maps.iter().filter(|map| !map.is_anonymous());
            (
                base_chains,
                named_maps.map(|map| (&map.name, &map.key, map.data)).collect::<Vec<_>>(),
                table.idle_timeouts(),
            )
        }
        table_structure(self) == table_structure(other)
    }

    /// An order-independent digest of the elements of this ruleset's named maps.
    pub(crate) fn elements_digest(&self) -> u64 {
        let named_maps = self.maps.iter().filter(|map| !map.is_anonymous());
        let elements = named_maps.flat_map(|map| map.elements.iter().map(move |(key, value)| (map, key, value)));
        elements.fold(0, |sum, (map, key, value)| sum.wrapping_add(element_digest(&map.name, key, &value.octets())))
    }

    /// The conntrack idle timeouts that this ruleset's rules set.
    pub(crate) fn idle_timeouts(&self) -> BTreeSet<IdleTimeout> {
        let rules = self.chains.iter().flat_map(|chain| &chain.rules);
        rules.flatten().filter_map(Expression::idle_timeout).collect()
    }

    /// The ruleset without idle timeouts, for kernels that do not support them.
    pub(crate) fn without_idle_timeouts(&self) -> Self {
        let mut stripped_ruleset = self.clone();
        for chain in &mut stripped_ruleset.chains {
            chain.rules.retain(|rule| !rule.iter().any(|expression| expression.idle_timeout().is_some()));
        }
        stripped_ruleset
    }

    /// The ruleset with each IPv6 address-and-port map split in two. RHEL 8 kernels reject values longer than 16 bytes
    /// (`nft_add_set_elem` in `net/netfilter/nf_tables_api.c`).
    pub(crate) fn with_split_port_maps(mut self) -> Self {
        let oversized_maps = self.maps.iter_mut().filter(|map| map.data == Data::Ipv6AddressAndPort);
        let port_maps: BTreeMap<String, Map> =
            oversized_maps.map(|map| (map.name.clone(), map.split_off_port_map())).collect();
        let split_lookup = |expression: Expression| {
            let port_map = expression.lookup_set_name().and_then(|name| port_maps.get(name));
            port_map.map(|map| Expression::PortInMap { map: map.name.clone() }).into_iter().chain([expression])
        };
        for rule in self.chains.iter_mut().flat_map(|chain| &mut chain.rules) {
            *rule = rule.drain(..).flat_map(split_lookup).collect();
        }
        self.maps.extend(port_maps.into_values());
        self
    }

    /// The number of rules in all chains.
    pub(crate) fn rule_count(&self) -> usize {
        self.chains.iter().map(|chain| chain.rules.len()).sum()
    }
}

/// A digest of one element of a map.
pub(crate) fn element_digest(map: &str, key: &[u8], element_data: &[u8]) -> u64 {
    digest_term(&(map, key, element_data))
}

/// Hashes one chain, map or map element of an nftables table. These hashes are added together, so their bits are mixed to keep separate
/// changes from cancelling out in the sum.
fn digest_term(value: &impl Hash) -> u64 {
    names::Digest::mixed_hash(value)
}

impl Value {
    /// The kernel's encoding: raw bytes, or a verdict's code and chain.
    fn octets(&self) -> Vec<u8> {
        match self {
            Self::None => Vec::new(),
            Self::Octets(octets) => octets.clone(),
            Self::Verdict(verdict) => {
                let (code, chain) = verdict.code_and_chain();
                [&code.to_be_bytes(), chain.as_bytes()].concat()
            }
        }
    }
}

impl Verdict {
    /// The kernel's verdict code (`NF_DROP` etc.) and the target chain.
    pub(crate) fn code_and_chain(&self) -> (i32, &str) {
        match self {
            Self::Drop => (0, ""),
            Self::Accept => (1, ""),
            Self::Return => (-5, ""),
            Self::Jump(chain) => (-3, chain),
            Self::Goto(chain) => (-4, chain),
        }
    }
}

/// The octets of one part of a key, padded as the kernel's registers are.
pub(crate) fn pad_to_word(value: &[u8]) -> Vec<u8> {
    let mut octets = value.to_vec();
    octets.resize(value.len().next_multiple_of(4), 0);
    octets
}

/// Encodes the concatenated nftables map key `protocol . port`.
pub(crate) fn port_key(protocol: PortProtocol, port: u16) -> Vec<u8> {
    [pad_to_word(&[protocol.number()]), pad_to_word(&port.to_be_bytes())].concat()
}

/// The number of 32-bit registers that an address occupies.
pub(crate) fn address_word_count(family: Family) -> u32 {
    match family {
        Family::Ipv4 => 1,
        Family::Ipv6 => 4,
    }
}

/// The octets of an address.
pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Encodes the concatenated nftables map value `address . port`.
pub(crate) fn address_and_port(address: impl Into<IpAddr>, port: u16) -> Value {
    Value::Octets([octets(address.into()), pad_to_word(&port.to_be_bytes())].concat())
}

fn padded_link_name(name: &str) -> Vec<u8> {
    let mut octets = name.as_bytes().to_vec();
    octets.resize(16, 0);
    octets
}

/// The key of a set of link names.
pub(crate) fn link_key(name: &str) -> Vec<u8> {
    padded_link_name(name)
}

/// `fib daddr type local`, or `fib daddr type != local`.
pub(crate) fn destination_is_local(expect_local: bool) -> Rule {
    vec![
        Expression::DestinationType { register: 0 },
        Expression::Compare { equal: expect_local, value: ADDRESS_LOCAL.to_ne_bytes().to_vec() },
    ]
}

/// `iifname NAME`, or `iifname != NAME`.
pub(crate) fn match_incoming_link(name: &str, match_if_equal: bool) -> Rule {
    vec![
        Expression::Meta { key: META_IIFNAME, register: 0 },
        Expression::Compare { equal: match_if_equal, value: padded_link_name(name) },
    ]
}

/// `iifname PREFIX*`, or `iifname != PREFIX*`.
pub(crate) fn match_incoming_link_prefix(prefix: &str, match_if_equal: bool) -> Rule {
    vec![load_incoming_link(), Expression::Compare { equal: match_if_equal, value: prefix.as_bytes().to_vec() }]
}

/// Loads the connection's mark.
pub(crate) fn load_connection_mark() -> Expression {
    Expression::Conntrack { key: CT_MARK, register: 0 }
}

/// Loads the input interface name.
pub(crate) fn load_incoming_link() -> Expression {
    Expression::Meta { key: META_IIFNAME, register: 0 }
}

/// `oifname NAME`, or `oifname != NAME`.
pub(crate) fn match_outgoing_link(name: &str, equal: bool) -> Rule {
    vec![
        Expression::Meta { key: META_OIFNAME, register: 0 },
        Expression::Compare { equal, value: padded_link_name(name) },
    ]
}

/// `iifname @SET`.
pub(crate) fn match_incoming_link_in_set(set: &str) -> Rule {
    vec![Expression::Meta { key: META_IIFNAME, register: 0 }, Expression::InSet { set: set.to_owned() }]
}

/// `oifname @SET`.
pub(crate) fn match_outgoing_link_in_set(set: &str) -> Rule {
    vec![Expression::Meta { key: META_OIFNAME, register: 0 }, Expression::InSet { set: set.to_owned() }]
}

/// Matches if the address loaded at register 0 is in a subnet.
pub(crate) fn match_address_in_subnet(address: Expression, net: IpNet) -> Rule {
    let mut rule = vec![address];
    if net.prefix_len() < net.max_prefix_len() {
        rule.push(Expression::Mask { mask: octets(net.netmask()) });
    }
    rule.push(Expression::Compare { equal: true, value: octets(net.network()) });
    rule
}

/// Matches if the MAC address loaded at register 0 is derived from an address in a subnet ([`names::mac_of`]).
pub(crate) fn match_mac_in_subnet(mac: Expression, net: Ipv4Net) -> Rule {
    let mask = [&[0xff, 0xff][..], &net.netmask().octets()].concat();
    let network_mac = names::mac_of(net.network()).0.to_vec();
    vec![mac, Expression::Mask { mask }, Expression::Compare { equal: true, value: network_mac }]
}

/// Matches if the address loaded at register 0 is the link-local address of a MAC address derived from the subnet
/// ([`crate::model::ipv6::link_local_from_mac`]).
pub(crate) fn match_link_local_in_subnet(address: Expression, net: Ipv4Net) -> Rule {
    let [a, b, c, d] = net.netmask().octets();
    let mask = [&[0xff; 10][..], &[a, 0xff, 0xff, b, c, d]].concat();
    let value = ipv6::link_local_from_mac(names::mac_of(net.network())).octets().to_vec();
    vec![address, Expression::Mask { mask }, Expression::Compare { equal: true, value }]
}

/// Loads the IPv4 address that the sender's MAC address holds ([`names::mac_of`]).
pub(crate) fn load_ipv4_from_source_mac(register: u32) -> Expression {
    Expression::Payload { base: LINK_HEADER, offset: SENDER_OFFSET, length: 4, register }
}

/// Loads the last two bytes of the source MAC address.
pub(crate) fn load_source_mac_suffix(register: u32) -> Expression {
    Expression::Payload { base: LINK_HEADER, offset: SENDER_OFFSET + 2, length: 2, register }
}

/// `ip saddr NET`, or `ip6 saddr NET`.
pub(crate) fn match_source_subnet(net: impl Into<IpNet>) -> Rule {
    let net = net.into();
    match_address_in_subnet(load_source(Family::from_address(net.network())), net)
}

/// `ip daddr NET`, or `ip6 daddr NET`.
pub(crate) fn match_destination_subnet(net: impl Into<IpNet>) -> Rule {
    let net = net.into();
    match_address_in_subnet(load_destination(Family::from_address(net.network())), net)
}

/// Loads the source address, starting at register 0.
pub(crate) fn load_source(family: Family) -> Expression {
    load_address(family, SOURCE_OFFSET, IPV6_SOURCE_OFFSET)
}

/// Loads the destination address, starting at register 0.
pub(crate) fn load_destination(family: Family) -> Expression {
    load_address(family, DESTINATION_OFFSET, IPV6_DESTINATION_OFFSET)
}

fn load_address(family: Family, ipv4_offset: u32, ipv6_offset: u32) -> Expression {
    let offset = if family == Family::Ipv4 { ipv4_offset } else { ipv6_offset };
    Expression::Payload { base: NETWORK_HEADER, offset, length: 4 * address_word_count(family), register: 0 }
}

/// Loads the transport protocol.
pub(crate) fn load_protocol(register: u32) -> Expression {
    Expression::Meta { key: META_L4PROTO, register }
}

/// Loads the destination port.
pub(crate) fn load_destination_port(register: u32) -> Expression {
    Expression::Payload { base: TRANSPORT_HEADER, offset: DESTINATION_PORT, length: 2, register }
}

/// `meta l4proto PROTOCOL`.
pub(crate) fn match_protocol(protocol: PortProtocol) -> Rule {
    vec![load_protocol(0), Expression::Compare { equal: true, value: vec![protocol.number()] }]
}

/// `meta l4proto icmp`, or `meta l4proto ipv6-icmp`.
pub(crate) fn match_icmp(family: Family) -> Rule {
    let number = if family == Family::Ipv4 { ICMP } else { ICMPV6 };
    vec![load_protocol(0), Expression::Compare { equal: true, value: vec![number] }]
}

/// `ct mark != 0 meta mark set ct mark`.
pub(crate) fn restore_mark_from_conntrack() -> Rule {
    vec![
        Expression::Conntrack { key: CT_MARK, register: 0 },
        Expression::Compare { equal: false, value: vec![0; 4] },
        Expression::SetMark { register: 0 },
    ]
}

/// `th dport PORT`.
pub(crate) fn match_destination_port(port: u16) -> Rule {
    vec![load_destination_port(0), Expression::Compare { equal: true, value: port.to_be_bytes().to_vec() }]
}

/// Port offsets in the TCP and UDP headers.
pub(crate) const SOURCE_PORT: u32 = 0;
pub(crate) const DESTINATION_PORT: u32 = 2;

/// `th sport FROM th sport set TO`, or the same with `dport`. Stateless: only this packet is rewritten.
pub(crate) fn replace_port(offset: u32, old_port: u16, new_port: u16) -> Rule {
    vec![
        Expression::Payload { base: TRANSPORT_HEADER, offset, length: 2, register: 0 },
        Expression::Compare { equal: true, value: old_port.to_be_bytes().to_vec() },
        Expression::Immediate { register: 0, value: new_port.to_be_bytes().to_vec() },
        Expression::SetPort { offset },
    ]
}

/// `udp dport PORT @th,96,32 VNI`: a frame of an overlay on its way between nodes (RFC 7348, section 5).
pub(crate) fn match_vxlan_packet(port: u16, vni: u32) -> Rule {
    let vni_match = vec![load_vni(), Expression::Compare { equal: true, value: vni_bytes(vni).to_vec() }];
    concat_rule([match_protocol(PortProtocol::Udp), match_destination_port(port), vni_match])
}

/// Loads the VNI of a VXLAN packet.
pub(crate) fn load_vni() -> Expression {
    Expression::Payload { base: TRANSPORT_HEADER, offset: 12, length: 4, register: 0 }
}

/// A VNI as it appears in the VXLAN header.
pub(crate) fn vni_bytes(vni: u32) -> [u8; 4] {
    (vni << 8).to_be_bytes()
}

/// `meta secpath missing`: the packet arrived without IPsec.
pub(crate) fn arrived_unencrypted() -> Rule {
    vec![Expression::Meta { key: META_SECPATH, register: 0 }, Expression::Compare { equal: true, value: vec![0] }]
}

/// `rt ipsec missing`: the packet will leave without IPsec.
pub(crate) fn leaves_unencrypted() -> Rule {
    vec![Expression::Route { key: RT_XFRM, register: 0 }, Expression::Compare { equal: true, value: vec![0] }]
}

/// `meta mark set MARK`.
pub(crate) fn set_mark(mark: u32) -> Rule {
    vec![Expression::Immediate { register: 0, value: mark.to_ne_bytes().to_vec() }, Expression::SetMark { register: 0 }]
}

fn match_conntrack_bits(key: u32, bits: u32) -> Rule {
    vec![
        Expression::Conntrack { key, register: 0 },
        Expression::Mask { mask: bits.to_ne_bytes().to_vec() },
        Expression::Compare { equal: false, value: vec![0; 4] },
    ]
}

/// `ct state established,related`.
pub(crate) fn match_established() -> Rule {
    match_conntrack_bits(CT_STATE, STATE_ESTABLISHED | STATE_RELATED)
}

/// `ct state invalid tcp flags & (fin | syn | rst) == 0`: an out-of-window segment in the middle of a connection.
pub(crate) fn match_invalid_tcp_segment() -> Rule {
    let flags = Expression::Payload { base: TRANSPORT_HEADER, offset: 13, length: 1, register: 0 };
    let lacks_syn_fin_rst =
        vec![flags, Expression::Mask { mask: vec![0b111] }, Expression::Compare { equal: true, value: vec![0] }];
    concat_rule([match_conntrack_bits(CT_STATE, STATE_INVALID), match_protocol(PortProtocol::Tcp), lacks_syn_fin_rst])
}

/// `ct status dnat`.
pub(crate) fn is_dnat() -> Rule {
    match_conntrack_bits(CT_STATUS, STATUS_DNAT)
}

/// `meta mark != 0`.
pub(crate) fn match_marked_packet() -> Rule {
    vec![Expression::Meta { key: META_MARK, register: 0 }, Expression::Compare { equal: false, value: vec![0; 4] }]
}

/// Source NAT to an address.
pub(crate) fn snat(address: IpAddr) -> Rule {
    let family = Family::from_address(address);
    vec![Expression::Immediate { register: 0, value: octets(address) }, Expression::Snat { family }]
}

/// The register that holds the DNAT port: after the address for IPv4, and after any lookup key for IPv6.
pub(crate) fn dnat_port_register(family: Family) -> u32 {
    match family {
        Family::Ipv4 => address_word_count(family),
        Family::Ipv6 => 2 * address_word_count(family),
    }
}

/// Destination NAT to an address and a port.
pub(crate) fn dnat(address: IpAddr, port: u16) -> Rule {
    let family = Family::from_address(address);
    vec![
        Expression::Immediate { register: 0, value: octets(address) },
        Expression::Immediate { register: dnat_port_register(family), value: port.to_be_bytes().to_vec() },
        Expression::Dnat { family, port: true },
    ]
}

/// The `accept` verdict.
pub(crate) fn accept_packet() -> Rule {
    vec![Expression::Verdict(Verdict::Accept)]
}

/// The `drop` verdict.
pub(crate) fn drop_packet() -> Rule {
    vec![Expression::Verdict(Verdict::Drop)]
}

/// Concatenates the parts into one rule.
pub(crate) fn concat_rule<const N: usize>(parts: [Rule; N]) -> Rule {
    parts.concat()
}

/// Identifies an nftables table's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(crate) digest: u64,
    pub(crate) rules: usize,
    /// An order-independent digest of all elements of the named maps.
    pub(crate) elements: u64,
}
