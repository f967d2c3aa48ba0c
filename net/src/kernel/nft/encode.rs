//! Encodes nftables messages and expressions (linux/netfilter/nf_tables.h).
//!
//! Used by `table` and `foreign`. Invariant: only constructs that `ruleset` can express are encoded, in a form that kernels from 4.18 on
//! accept.

use skep_common::PortProtocol;

use crate::kernel::netlink::Message;
use crate::kernel::netlink::wire::{Attribute, Attributes};
use crate::kernel::netlink::wire::{NLM_F_APPEND, NLM_F_CREATE};
use crate::model::gate::Rate;
use crate::model::ruleset::{
    Base, Chain, Data, Expression, IdleTimeout, Key, Map, Rule, TRANSPORT_HEADER, Value, Verdict, dnat_port_register,
};
use crate::model::{Family, Layer};

const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_BRIDGE: u8 = 7;
const NFPROTO_IPV6: u8 = 10;

pub(super) const NFT_MSG_NEWTABLE: u16 = 0;
pub(super) const NFT_MSG_GETTABLE: u16 = 1;
pub(super) const NFT_MSG_DELTABLE: u16 = 2;
const NFT_MSG_NEWCHAIN: u16 = 3;
pub(super) const NFT_MSG_GETCHAIN: u16 = 4;
pub(super) const NFT_MSG_NEWRULE: u16 = 6;
pub(super) const NFT_MSG_GETRULE: u16 = 7;
pub(super) const NFT_MSG_DELRULE: u16 = 8;
const NFT_MSG_NEWSET: u16 = 9;
const NFT_MSG_DELCHAIN: u16 = 5;
const NFT_MSG_DELSET: u16 = 11;
const NFT_MSG_NEWSETELEM: u16 = 12;
pub(super) const NFT_MSG_GETSETELEM: u16 = 13;
const NFT_MSG_DELSETELEM: u16 = 14;
const NFT_MSG_NEWOBJ: u16 = 18;
const NFT_MSG_DELOBJ: u16 = 20;

pub(super) const NFTA_TABLE_NAME: u16 = 1;
pub(super) const NFTA_TABLE_FLAGS: u16 = 2;
pub(super) const NFTA_CHAIN_TABLE: u16 = 1;
pub(super) const NFTA_CHAIN_NAME: u16 = 3;
pub(super) const NFTA_CHAIN_HOOK: u16 = 4;
pub(super) const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_CHAIN_TYPE: u16 = 7;
pub(super) const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
pub(super) const NFTA_RULE_TABLE: u16 = 1;
pub(super) const NFTA_RULE_CHAIN: u16 = 2;
pub(super) const NFTA_RULE_HANDLE: u16 = 3;
pub(super) const NFTA_RULE_EXPRESSIONS: u16 = 4;
pub(super) const NFTA_RULE_USERDATA: u16 = 7;
/// The userdata of every rule in skep's tables, in the nft tool's format (type, length, content) with a type that the
/// tool does not show. A rule substituted by another program lacks it.
pub(super) const OWNER_TAG: [u8; 6] = *b"s\x04skep";
const NFTA_LIST_ELEM: u16 = 1;
pub(super) const NFTA_EXPR_NAME: u16 = 1;
pub(super) const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
pub(super) const NFTA_DATA_VERDICT: u16 = 2;
pub(super) const NFTA_VERDICT_CODE: u16 = 1;
pub(super) const NFTA_VERDICT_CHAIN: u16 = 2;

const NFTA_OBJ_TABLE: u16 = 1;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_TYPE: u16 = 3;
const NFTA_OBJ_DATA: u16 = 4;
const NFT_OBJECT_CT_TIMEOUT: u32 = 7;
const NFTA_CT_TIMEOUT_L3PROTO: u16 = 1;
const NFTA_CT_TIMEOUT_L4PROTO: u16 = 2;
const NFTA_CT_TIMEOUT_DATA: u16 = 3;
/// `CTA_TIMEOUT_TCP_ESTABLISHED` (linux/netfilter/nfnetlink_cttimeout.h).
const TCP_STATES: &[u16] = &[3];
/// `CTA_TIMEOUT_UDP_UNREPLIED` and `CTA_TIMEOUT_UDP_REPLIED`.
const UDP_STATES: &[u16] = &[1, 2];
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFTA_OBJREF_IMM_NAME: u16 = 2;
const NFTA_NAT_FLAGS: u16 = 7;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_DIRECTION: u16 = 3;
const NFTA_CT_SREG: u16 = 4;
const NFT_CT_MARK: u32 = 3;
const NFT_CT_ZONE: u32 = 17;
const IP_CT_DIR_ORIGINAL: u8 = 0;
pub(super) const NFTA_LOOKUP_FLAGS: u16 = 5;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFTA_SET_USERDATA: u16 = 13;
/// Userdata that tells the nft tool how to display keys: type 0 (byte order), length 4, value 1 (host order). It also
/// applies to names.
const HOST_ORDER: [u8; 6] = [0, 4, 1, 0, 0, 0];
const NFT_SET_ANONYMOUS: u32 = 0x1;
const NFT_SET_CONSTANT: u32 = 0x2;
const NFT_SET_MAP: u32 = 0x8;
const NFT_SET_TIMEOUT: u32 = 0x10;
const NFT_SET_EVAL: u32 = 0x20;
const NFT_DYNSET_OP_UPDATE: u32 = 1;
/// The number of clients whose rate one rule tracks. Further ones count as above it.
const RATE_KEYS_MAX: u32 = 65535;
/// The connections that may come at once, as in `ufw limit` and by default in nftables.
const RATE_BURST: u32 = 5;
/// The name template for anonymous maps, which the kernel numbers. Each belongs to the one rule that uses it.
const ANONYMOUS: &str = "__map%d";
const NFT_DATA_VERDICT_TYPE: u32 = 0xffff_ff00;
/// The number of the first 32-bit register, `NFT_REG32_00`. The 32-bit word n is register 8 + n.
const FIRST_WORD: u32 = 8;

/// The `NFPROTO_*` family of the nftables table for `layer`: IPv4 packets, IPv6 packets or bridge frames.
pub(super) fn nfproto(layer: Layer) -> u8 {
    match layer {
        Layer::Packets(Family::Ipv4) => NFPROTO_IPV4,
        Layer::Packets(Family::Ipv6) => NFPROTO_IPV6,
        Layer::Frames => NFPROTO_BRIDGE,
    }
}

/// Creates an nftables message with the netfilter header. The address family defaults to IPv4.
pub(super) fn new_nft_message(message_type: u16, flags: u16) -> Message {
    Message::new(NFNL_SUBSYS_NFTABLES << 8 | message_type, flags, &[NFPROTO_IPV4, 0, 0, 0])
}

/// An nftables message for objects of every family.
pub(super) fn message_of_any_family(message_type: u16) -> Message {
    message_of_family(message_type, 0)
}

/// An nftables message for objects of one family, given by number.
pub(super) fn message_of_family(message_type: u16, family: u8) -> Message {
    Message::new(NFNL_SUBSYS_NFTABLES << 8 | message_type, 0, &[family, 0, 0, 0])
}

/// The begin and end messages of a transaction.
pub(super) fn batch_delimiters() -> (Message, Message) {
    let subsystem = NFNL_SUBSYS_NFTABLES.to_be_bytes();
    let header = [0, 0, subsystem[0], subsystem[1]];
    let new_delimiter = |message_type| Message::new(message_type, crate::kernel::netlink::wire::NLM_F_REQUEST, &header);
    (new_delimiter(NFNL_MSG_BATCH_BEGIN), new_delimiter(NFNL_MSG_BATCH_END))
}

pub(super) fn add_table(name: &str) -> Message {
    let mut request = new_nft_message(NFT_MSG_NEWTABLE, NLM_F_CREATE);
    request.string_attribute(NFTA_TABLE_NAME, name);
    request
}

pub(super) fn remove_table(name: &str) -> Message {
    let mut request = new_nft_message(NFT_MSG_DELTABLE, 0);
    request.string_attribute(NFTA_TABLE_NAME, name);
    request
}

pub(super) fn add_chain(table: &str, chain: &Chain) -> Message {
    let mut request = new_nft_message(NFT_MSG_NEWCHAIN, NLM_F_CREATE);
    request.string_attribute(NFTA_CHAIN_TABLE, table);
    request.string_attribute(NFTA_CHAIN_NAME, &chain.name);
    if let Some(Base { kind: chain_type, hook, priority }) = chain.base {
        request.put_nested(NFTA_CHAIN_HOOK, |hook_attribute| {
            hook_attribute.u32_be_attribute(NFTA_HOOK_HOOKNUM, hook as u32);
            hook_attribute.put_bytes(NFTA_HOOK_PRIORITY, &priority.to_be_bytes());
        });
        request.u32_be_attribute(NFTA_CHAIN_POLICY, 1);
        request.string_attribute(NFTA_CHAIN_TYPE, chain_type);
    }
    request
}

pub(super) fn remove_chain(table: &str, name: &str) -> Message {
    let mut request = new_nft_message(NFT_MSG_DELCHAIN, 0);
    request.string_attribute(NFTA_CHAIN_TABLE, table);
    request.string_attribute(NFTA_CHAIN_NAME, name);
    request
}

/// Removes all rules of a chain.
pub(super) fn flush_chain(table: &str, name: &str) -> Message {
    let mut request = new_nft_message(NFT_MSG_DELRULE, 0);
    request.string_attribute(NFTA_RULE_TABLE, table);
    request.string_attribute(NFTA_RULE_CHAIN, name);
    request
}

pub(super) fn remove_map(table: &str, name: &str) -> Message {
    let mut request = new_nft_message(NFT_MSG_DELSET, 0);
    request.string_attribute(1, table);
    request.string_attribute(2, name);
    request
}

/// Adds the `ct timeout` object that rules reference.
pub(super) fn add_timeout(table: &str, layer: Layer, time_out: IdleTimeout) -> Message {
    let conntrack_states = match time_out.protocol {
        PortProtocol::Tcp => TCP_STATES,
        PortProtocol::Udp => UDP_STATES,
        PortProtocol::Sctp => &[],
    };
    let mut request = timeout_message(NFT_MSG_NEWOBJ, NLM_F_CREATE, table, time_out);
    request.put_nested(NFTA_OBJ_DATA, |data| {
        data.put_u16_be(NFTA_CT_TIMEOUT_L3PROTO, u16::from(nfproto(layer)));
        data.put_bytes(NFTA_CT_TIMEOUT_L4PROTO, &[time_out.protocol.number()]);
        data.put_nested(NFTA_CT_TIMEOUT_DATA, |seconds| {
            conntrack_states.iter().for_each(|state| seconds.u32_be_attribute(*state, time_out.seconds));
        });
    });
    request
}

/// Removes a `ct timeout` object. No rule may still reference it.
pub(super) fn remove_timeout(table: &str, time_out: IdleTimeout) -> Message {
    timeout_message(NFT_MSG_DELOBJ, 0, table, time_out)
}

fn timeout_message(message_type: u16, flags: u16, table: &str, time_out: IdleTimeout) -> Message {
    let mut request = new_nft_message(message_type, flags);
    request.string_attribute(NFTA_OBJ_TABLE, table);
    request.string_attribute(NFTA_OBJ_NAME, &time_out.name());
    request.u32_be_attribute(NFTA_OBJ_TYPE, NFT_OBJECT_CT_TIMEOUT);
    request
}

/// Appends a rule to a chain. `maps` are the table's maps, numbered from 1.
pub(super) fn add_rule(table: &str, chain: &str, rule: &Rule, maps: &[Map]) -> Message {
    let mut request = new_nft_message(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND);
    request.string_attribute(NFTA_RULE_TABLE, table);
    request.string_attribute(NFTA_RULE_CHAIN, chain);
    put_expressions(&mut request, rule, maps);
    request.put_bytes(NFTA_RULE_USERDATA, &OWNER_TAG);
    request
}

fn kernel_map_name(map: &Map) -> &str {
    if map.is_anonymous() { ANONYMOUS } else { &map.name }
}

/// Prepends a rule to a chain, with a tag to identify it later.
pub(super) fn prepend_tagged_rule(table: &str, chain: &str, rule: &Rule, tag: &str) -> Message {
    let mut request = new_nft_message(NFT_MSG_NEWRULE, NLM_F_CREATE);
    request.string_attribute(NFTA_RULE_TABLE, table);
    request.string_attribute(NFTA_RULE_CHAIN, chain);
    put_expressions(&mut request, rule, &[]);
    request.put_bytes(NFTA_RULE_USERDATA, &encode_comment_userdata(tag));
    request
}

/// A comment as the nft tool writes and shows it: type 0, length, text with NUL.
pub(super) fn encode_comment_userdata(comment: &str) -> Vec<u8> {
    let length = u8::try_from(comment.len() + 1).unwrap_or(u8::MAX);
    let mut octets = vec![0, length];
    octets.extend_from_slice(comment.as_bytes());
    octets.push(0);
    octets
}

fn key_type_and_length(key: Key) -> (u32, u32) {
    match key {
        Key::Address => (7, 4),
        Key::Ipv6Address => (8, 16),
        Key::Protocol => (12, 4),
        Key::Port => (13, 4),
        Key::Mark => (19, 4),
        Key::Number => (4, 4),
        Key::Link => (41, 16),
        Key::Mac => (9, 8),
    }
}

pub(super) fn add_map(table: &str, map: &Map, id: u32) -> Message {
    // An nftables map key with a single field uses that field's exact length in bytes. In a concatenated key, the kernel requires each
    // field to be padded to a multiple of 4 bytes.
    let unpadded_length = |key: &Key| match key {
        Key::Protocol => 1,
        Key::Port => 2,
        Key::Mac => 6,
        other => key_type_and_length(*other).1,
    };
    let length = match map.key.as_slice() {
        [key] => unpadded_length(key),
        keys => keys.iter().map(|key| key_type_and_length(*key).1).sum(),
    };
    let type_id = map.key.iter().fold(0, |type_id, key| type_id << 6 | key_type_and_length(*key).0);
    let data = match map.data {
        Data::None | Data::Rate => None,
        Data::Address => Some((7, 4)),
        Data::Ipv6Address => Some((8, 16)),
        Data::AddressAndPort => Some((7 << 6 | 13, 8)),
        Data::Ipv6AddressAndPort => Some((8 << 6 | 13, 20)),
        Data::Port => Some((13, 2)),
        Data::Mark => Some((19, 4)),
        Data::Verdict => Some((NFT_DATA_VERDICT_TYPE, 0)),
    };
    let mut request = new_nft_message(NFT_MSG_NEWSET, NLM_F_CREATE);
    let mut anonymous_flags = if map.is_anonymous() { NFT_SET_ANONYMOUS | NFT_SET_CONSTANT } else { 0 };
    if map.data == Data::Rate {
        anonymous_flags = NFT_SET_ANONYMOUS | NFT_SET_TIMEOUT | NFT_SET_EVAL;
        request.put_nested(9, |description| description.u32_be_attribute(1, RATE_KEYS_MAX));
    }
    request.string_attribute(1, table);
    request.string_attribute(2, kernel_map_name(map));
    request.u32_be_attribute(3, anonymous_flags | if data.is_some() { NFT_SET_MAP } else { 0 });
    request.u32_be_attribute(4, type_id);
    request.u32_be_attribute(5, length);
    if let Some((type_id, length)) = data {
        request.u32_be_attribute(6, type_id);
        request.u32_be_attribute(7, length);
    }
    request.u32_be_attribute(10, id);
    if matches!(map.key[..], [Key::Number | Key::Link | Key::Mark]) {
        request.put_bytes(NFTA_SET_USERDATA, &HOST_ORDER);
    }
    request
}

/// Adds a map's elements, split across messages to fit the 16-bit length fields.
pub(super) fn add_elements(table: &str, map: &Map, id: u32) -> Vec<Message> {
    element_messages(&new_nft_message(NFT_MSG_NEWSETELEM, NLM_F_CREATE), table, map, id, &map.elements)
}

/// Removes elements from a map, by their keys.
pub(super) fn remove_elements(table: &str, map: &Map, id: u32, keys: Vec<Vec<u8>>) -> Vec<Message> {
    let keys: Vec<(Vec<u8>, Value)> = keys.into_iter().map(|key| (key, Value::None)).collect();
    element_messages(&new_nft_message(NFT_MSG_DELSETELEM, 0), table, map, id, &keys)
}

fn element_messages(
    empty_message: &Message,
    table: &str,
    map: &Map,
    set_id: u32,
    all_elements: &[(Vec<u8>, Value)],
) -> Vec<Message> {
    let build_message = |elements: &[(Vec<u8>, Value)]| {
        let mut request = empty_message.clone();
        request.string_attribute(1, table);
        request.string_attribute(2, kernel_map_name(map));
        request.u32_be_attribute(4, set_id);
        request.put_nested(3, |list| {
            for (key, value) in elements {
                list.put_nested(NFTA_LIST_ELEM, |element| {
                    element.put_nested(1, |nested_attribute| nested_attribute.put_bytes(NFTA_DATA_VALUE, key));
                    match value {
                        Value::None => {}
                        Value::Octets(octets) => element
                            .put_nested(2, |nested_attribute| nested_attribute.put_bytes(NFTA_DATA_VALUE, octets)),
                        Value::Verdict(verdict) => {
                            element.put_nested(2, |nested_attribute| put_verdict(nested_attribute, verdict))
                        }
                    }
                });
            }
        });
        request
    };
    all_elements.chunks(400).map(build_message).collect()
}

/// Builds a request for a map's elements.
pub(super) fn list_elements(table: &str, map: &str) -> Message {
    let mut request = new_nft_message(NFT_MSG_GETSETELEM, 0);
    request.string_attribute(1, table);
    request.string_attribute(2, map);
    request
}

/// Parses the elements in a response: each key and its value's bytes (for a verdict, its code and chain).
pub(super) fn parse_map_elements(reply: Attributes<'_>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let parse_element = |element: Attributes<'_>| {
        let key = element.get(1)?.nested().get(NFTA_DATA_VALUE)?.payload.to_vec();
        let element_data = element.get(2).map(Attribute::nested);
        let value =
            element_data.and_then(|element_data| element_data.get(NFTA_DATA_VALUE)).map(|value| value.payload.to_vec());
        let verdict = element_data
            .and_then(|element_data| element_data.get(NFTA_DATA_VERDICT))
            .map(Attribute::nested)
            .map(|verdict| {
                let code = verdict.get(NFTA_VERDICT_CODE).map(|code| code.payload.to_vec()).unwrap_or_default();
                let chain = verdict.get(NFTA_VERDICT_CHAIN).map(Attribute::string_attribute).unwrap_or_default();
                [code, chain.into_bytes()].concat()
            });
        Some((key, value.or(verdict).unwrap_or_default()))
    };
    reply.get(3).into_iter().flat_map(Attribute::nested).filter_map(|element| parse_element(element.nested())).collect()
}

fn put_expressions(request: &mut Message, rule: &Rule, maps: &[Map]) {
    request.put_nested(NFTA_RULE_EXPRESSIONS, |list| {
        for expression in rule {
            list.put_nested(NFTA_LIST_ELEM, |element| {
                element.string_attribute(NFTA_EXPR_NAME, expression_name(expression));
                element.put_nested(NFTA_EXPR_DATA, |data| put_expression(data, expression, maps));
            });
        }
    });
}

fn expression_name(expression: &Expression) -> &'static str {
    match expression {
        Expression::Meta { .. } | Expression::SetMark { .. } => "meta",
        Expression::Conntrack { .. } | Expression::SetConnectionMark { .. } | Expression::SetZone { .. } => "ct",
        Expression::SetTimeOut(_) => "objref",
        Expression::DestinationType { .. } => "fib",
        Expression::Route { .. } => "rt",
        Expression::Payload { .. } | Expression::SetPort { .. } => "payload",
        Expression::Compare { .. } => "cmp",
        Expression::Mask { .. } => "bitwise",
        Expression::InPortRange(_) => "range",
        Expression::WithinRate { .. } => "dynset",
        Expression::Immediate { .. } | Expression::Verdict(_) => "immediate",
        Expression::NumberGenerator { .. } => "numgen",
        Expression::Hash { .. } => "hash",
        Expression::InSet { .. }
        | Expression::NotInSet { .. }
        | Expression::InMap { .. }
        | Expression::PortInMap { .. }
        | Expression::VerdictMap { .. } => "lookup",
        Expression::Dnat { .. } | Expression::Snat { .. } => "nat",
        Expression::Masquerade => "masq",
    }
}

/// Encodes a payload write: base, offset, length, source register and `NFT_PAYLOAD_L4CSUM_PSEUDOHDR`. With that flag
/// the kernel locates the checksum itself and adds none to a datagram that has none.
fn put_set_port_expression(data: &mut Message, offset: u32) {
    for (attribute_type, value) in [(2, TRANSPORT_HEADER), (3, offset), (4, 2), (5, FIRST_WORD), (8, 1)] {
        data.u32_be_attribute(attribute_type, value);
    }
}

fn put_expression(data: &mut Message, expression: &Expression, maps: &[Map]) {
    match expression {
        Expression::Meta { key, register }
        | Expression::Conntrack { key, register }
        | Expression::Route { key, register } => {
            data.u32_be_attribute(1, FIRST_WORD + register);
            data.u32_be_attribute(2, *key);
        }
        Expression::SetMark { register } => {
            data.u32_be_attribute(2, 3);
            data.u32_be_attribute(3, FIRST_WORD + register);
        }
        Expression::SetConnectionMark { register } => {
            data.u32_be_attribute(NFTA_CT_KEY, NFT_CT_MARK);
            data.u32_be_attribute(NFTA_CT_SREG, FIRST_WORD + register);
        }
        Expression::SetZone { register } => {
            data.u32_be_attribute(NFTA_CT_KEY, NFT_CT_ZONE);
            data.put_bytes(NFTA_CT_DIRECTION, &[IP_CT_DIR_ORIGINAL]);
            data.u32_be_attribute(NFTA_CT_SREG, FIRST_WORD + register);
        }
        Expression::SetTimeOut(time_out) => {
            data.u32_be_attribute(NFTA_OBJREF_IMM_TYPE, NFT_OBJECT_CT_TIMEOUT);
            data.string_attribute(NFTA_OBJREF_IMM_NAME, &time_out.name());
        }
        Expression::DestinationType { register } => {
            data.u32_be_attribute(1, FIRST_WORD + register);
            data.u32_be_attribute(2, 3);
            data.u32_be_attribute(3, 2);
        }
        Expression::Payload { base, offset, length, register } => {
            for (attribute_type, value) in [(1, FIRST_WORD + register), (2, *base), (3, *offset), (4, *length)] {
                data.u32_be_attribute(attribute_type, value);
            }
        }
        Expression::SetPort { offset } => put_set_port_expression(data, *offset),
        Expression::Compare { equal: must_equal, value } => {
            data.u32_be_attribute(1, FIRST_WORD);
            data.u32_be_attribute(2, u32::from(!must_equal));
            data.put_nested(3, |nested_attribute| nested_attribute.put_bytes(NFTA_DATA_VALUE, value));
        }
        Expression::InPortRange(ports) => {
            data.u32_be_attribute(1, FIRST_WORD);
            data.u32_be_attribute(2, 0);
            for (attribute_type, port) in [(3, ports.start()), (4, ports.end())] {
                data.put_nested(attribute_type, |bound| bound.put_bytes(NFTA_DATA_VALUE, &port.to_be_bytes()));
            }
        }
        Expression::WithinRate { set, rate } => put_rate_expression(data, set, *rate, maps),
        Expression::Mask { mask } => {
            data.u32_be_attribute(1, FIRST_WORD);
            data.u32_be_attribute(2, FIRST_WORD);
            data.u32_be_attribute(3, u32::try_from(mask.len()).unwrap_or(u32::MAX));
            data.put_nested(4, |nested_attribute| nested_attribute.put_bytes(NFTA_DATA_VALUE, mask));
            data.put_nested(5, |nested_attribute| nested_attribute.put_bytes(NFTA_DATA_VALUE, &vec![0; mask.len()]));
        }
        Expression::Immediate { register, value } => {
            data.u32_be_attribute(1, FIRST_WORD + register);
            data.put_nested(2, |nested_attribute| nested_attribute.put_bytes(NFTA_DATA_VALUE, value));
        }
        Expression::NumberGenerator { modulus, offset } => {
            data.u32_be_attribute(1, FIRST_WORD);
            data.u32_be_attribute(2, *modulus);
            data.u32_be_attribute(3, 0);
            data.u32_be_attribute(4, *offset);
        }
        Expression::Hash { registers: register_count, modulus, offset } => {
            // The attributes of the hash expression are the source register, destination register, length, modulus, seed and offset. The
            // seed is fixed, because the kernel would otherwise pick a different one on each host.
            for (attribute_type, value) in
                [(1, FIRST_WORD), (2, FIRST_WORD), (3, 4 * register_count), (4, *modulus), (5, 1), (6, *offset)]
            {
                data.u32_be_attribute(attribute_type, value);
            }
        }
        Expression::InSet { set } => put_lookup_expression(data, set, None, maps),
        Expression::NotInSet { set } => {
            put_lookup_expression(data, set, None, maps);
            data.u32_be_attribute(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV);
        }
        Expression::InMap { map } => put_lookup_expression(data, map, Some(FIRST_WORD), maps),
        Expression::PortInMap { map } => {
            put_lookup_expression(data, map, Some(FIRST_WORD + dnat_port_register(Family::Ipv6)), maps)
        }
        Expression::VerdictMap { map } => put_lookup_expression(data, map, Some(0), maps),
        Expression::Dnat { family, port } => {
            put_nat_expression(data, 1, *family, port.then(|| dnat_port_register(*family)))
        }
        Expression::Snat { family } => {
            put_nat_expression(data, 0, *family, None);
            // Randomize the source port fully. Otherwise clients that connect simultaneously would get the same port, and one of them would
            // wait a second.
            data.u32_be_attribute(NFTA_NAT_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY);
        }
        Expression::Masquerade => {}
        Expression::Verdict(verdict) => {
            data.u32_be_attribute(1, 0);
            data.put_nested(2, |nested_attribute| put_verdict(nested_attribute, verdict));
        }
    }
}

fn put_lookup_expression(data: &mut Message, set_name: &str, destination_register: Option<u32>, maps: &[Map]) {
    let numbered_map = (1..).zip(maps).find(|(_, map)| map.name == set_name);
    data.string_attribute(1, numbered_map.map_or(set_name, |(_, map)| kernel_map_name(map)));
    data.u32_be_attribute(2, FIRST_WORD);
    if let Some(register) = destination_register {
        data.u32_be_attribute(3, register);
    }
    if let Some((id, _)) = numbered_map {
        data.u32_be_attribute(4, id);
    }
}

/// Encodes `update @SET { KEY timeout PERIOD limit rate COUNT/PERIOD }`.
fn put_rate_expression(data: &mut Message, set_name: &str, rate: Rate, maps: &[Map]) {
    let set_id = (1..).zip(maps).find(|(_, map)| map.name == set_name).map_or(0, |(id, _)| id);
    data.string_attribute(1, ANONYMOUS);
    for (attribute_type, value) in [(2, set_id), (3, NFT_DYNSET_OP_UPDATE), (4, FIRST_WORD)] {
        data.u32_be_attribute(attribute_type, value);
    }
    data.put_bytes(6, &(u64::from(rate.seconds) * 1000).to_be_bytes());
    data.put_nested(7, |expression| {
        expression.string_attribute(NFTA_EXPR_NAME, "limit");
        expression.put_nested(NFTA_EXPR_DATA, |limit| {
            limit.put_bytes(1, &u64::from(rate.count).to_be_bytes());
            limit.put_bytes(2, &u64::from(rate.seconds).to_be_bytes());
            limit.u32_be_attribute(3, RATE_BURST);
        });
    });
}

/// Encodes NAT to the address starting at register 0, with the port in another register.
fn put_nat_expression(data: &mut Message, nat_type: u32, family: Family, port_register: Option<u32>) {
    data.u32_be_attribute(1, nat_type);
    data.u32_be_attribute(2, u32::from(nfproto(family.into())));
    data.u32_be_attribute(3, FIRST_WORD);
    if let Some(register) = port_register {
        data.u32_be_attribute(5, FIRST_WORD + register);
    }
}

fn put_verdict(data: &mut Message, verdict: &Verdict) {
    let (code, chain) = verdict.code_and_chain();
    data.put_nested(NFTA_DATA_VERDICT, |verdict_attribute| {
        verdict_attribute.put_bytes(NFTA_VERDICT_CODE, &code.to_be_bytes());
        if !chain.is_empty() {
            verdict_attribute.string_attribute(NFTA_VERDICT_CHAIN, chain);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::netlink::wire::HEADER_LENGTH;

    const HEADER: usize = 4;

    #[test]
    fn hostile_nft_map_elements_are_parsed_or_skipped() {
        let mut map = Map::new("ports", &[Key::Protocol, Key::Port], Data::Verdict);
        map.elements = vec![
            (vec![6, 0, 0, 0, 0x1f, 0x90, 0, 0], Value::Verdict(Verdict::Goto("service-100".to_owned()))),
            (vec![17, 0, 0, 0, 0, 53, 0, 0], Value::Octets(vec![10, 0, 0, 1])),
        ];
        let valid: Vec<Vec<u8>> =
            add_elements("skep", &map, 1).into_iter().map(|it| it.finish(1).split_off(HEADER_LENGTH)).collect();
        let read = parse_map_elements(Attributes::after_header(&valid[0], HEADER));
        assert_eq!(read.iter().map(|(key, _)| key).collect::<Vec<_>>(), [&map.elements[0].0, &map.elements[1].0]);
        skep_test_support::fuzz_bytes::each(&valid, |payload| {
            drop(parse_map_elements(Attributes::after_header(payload, HEADER)))
        });
    }

    /// The expected bytes are the output of `nft --debug=netlink` for `ct timeout idle-udp-600 { protocol udp; policy = { unreplied: 600,
    /// replied: 600 } }`.
    #[test]
    fn conntrack_timeout_encoding_matches_nft_tool() {
        let time_out = IdleTimeout { protocol: PortProtocol::Udp, seconds: 600 };
        let octets = add_timeout("skep", Family::Ipv4.into(), time_out).finish(5);
        let expected: &[&[u8]] = &[
            &[0x64, 0, 0, 0, 0x12, 0x0a, 0, 4, 5, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0],
            &[9, 0, 1, 0, b's', b'k', b'e', b'p', 0, 0, 0, 0],
            &[0x11, 0, 2, 0],
            b"idle-udp-600\0\0\0\0",
            &[8, 0, 3, 0, 0, 0, 0, 7],
            &[0x28, 0, 4, 0x80],
            &[6, 0, 1, 0, 0, 2, 0, 0, 5, 0, 2, 0, 0x11, 0, 0, 0],
            &[0x14, 0, 3, 0x80, 8, 0, 1, 0, 0, 0, 2, 0x58, 8, 0, 2, 0, 0, 0, 2, 0x58],
        ];
        assert_eq!(octets, expected.concat());
    }
}
