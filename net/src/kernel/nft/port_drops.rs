//! Finds a firewall rule that drops a TCP port of the host for every client.

use std::io;

use super::encode::{
    self, NFTA_CHAIN_NAME, NFTA_CHAIN_TABLE, NFTA_DATA_VERDICT, NFTA_EXPR_DATA, NFTA_EXPR_NAME, NFTA_LOOKUP_FLAGS,
    NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS, NFTA_RULE_TABLE, NFTA_VERDICT_CHAIN, NFTA_VERDICT_CODE,
};
use super::foreign_chains::{
    FAMILIES, HEADER, NF_DROP, NFT_CMP_NEQ, NFTA_CMP_DATA, NFTA_CMP_OP, NFTA_DATA_VALUE, NFTA_IMMEDIATE_DATA,
    NFTA_MATCH_INFO, NFTA_PAYLOAD_BASE, NFTA_PAYLOAD_OFFSET, NFTA_TARGET_NAME, hook_of, may_match_port, set_has_port,
    string_of,
};
use crate::kernel::netlink::route::KernelLink;
use crate::kernel::netlink::{Attributes, NetlinkSocket};
use crate::model::ruleset::{DESTINATION_PORT, Hook, TRANSPORT_HEADER};

const NF_ACCEPT: u32 = 1;
const NFT_JUMP: u32 = -3_i32 as u32;
const NFT_GOTO: u32 = -4_i32 as u32;
const NFTA_META_KEY: u16 = 2;
const NFT_META_IIF: u32 = 4;
const NFT_META_IIFNAME: u32 = 6;
const NFT_META_L4PROTO: u32 = 16;
const NFTA_MATCH_NAME: u16 = 1;
const NETWORK_HEADER: u32 = 1;
const PROTOCOL_OFFSET: u32 = 9;
const SOURCE_ADDRESS_OFFSET: u32 = 12;
const TCP: u8 = 6;

/// What a rule does with a new connection to the port.
enum Effect {
    Drops,
    /// It lets some clients in, so a later drop is meant for the others.
    Admits,
    Jumps(String),
    /// It depends on something else, or is not understood.
    Unknown,
}

/// Returns the family, table and name of the IPv4 chain with such a rule. `uplink` is the link by which all clients come, if any.
pub(crate) fn find_chain_dropping(
    socket: &NetlinkSocket,
    port: u16,
    uplink: Option<&KernelLink>,
) -> io::Result<Option<String>> {
    for payload in socket.dump_all(encode::message_of_any_family(encode::NFT_MSG_GETCHAIN))? {
        let chain = Attributes::after_header(&payload, HEADER);
        let family = FAMILIES[..2].iter().find(|(number, _)| payload.first() == Some(number));
        let is_on_the_way = [Hook::Prerouting, Hook::Input].into_iter().any(|hook| hook_of(chain) == Some(hook as u32));
        let Some(&(family, family_name)) = family.filter(|_| is_on_the_way) else { continue };
        let table = string_of(chain, NFTA_CHAIN_TABLE);
        let mut request = encode::message_of_family(encode::NFT_MSG_GETRULE, family);
        request.string_attribute(NFTA_RULE_TABLE, &table);
        let replies = socket.dump_all(request)?;
        let rules = replies.iter().map(|reply| Attributes::after_header(reply, HEADER));
        let is_in_set = |set: &str| set_has_port(socket, family, &table, set, port) == Some(true);
        let effects = Vec::from_iter(rules.filter(|rule| string_of(*rule, NFTA_RULE_TABLE) == table).map(|rule| {
            (string_of(rule, NFTA_RULE_CHAIN), effect_of(rule, port, uplink, &is_in_set).unwrap_or(Effect::Unknown))
        }));
        if let Some((name, Effect::Drops)) = first_decision(&effects, &string_of(chain, NFTA_CHAIN_NAME)) {
            return Ok(Some(format!("{family_name} {table} {name}")));
        }
    }
    Ok(None)
}

/// The kernel allows no loop of jumps, but the rules may have changed during the dump.
fn first_decision<'a>(rules: &'a [(String, Effect)], chain: &str) -> Option<&'a (String, Effect)> {
    let rules_of = |chain: &str| Vec::from_iter(rules.iter().rev().filter(|rule| rule.0 == chain));
    let mut pending = rules_of(chain);
    for _ in 0..rules.len() * 2 {
        match pending.pop()? {
            (_, Effect::Jumps(target)) => pending.extend(rules_of(target)),
            (_, Effect::Unknown) => {}
            decision => return Some(decision),
        }
    }
    None
}

/// What the `meta` expression with this key loads for a packet that has come in by `link`.
fn load_link(link: &KernelLink, key: u32) -> Option<Vec<u8>> {
    match key {
        NFT_META_IIF => Some(link.index.to_ne_bytes().into()),
        NFT_META_IIFNAME => Some(link.name.bytes().chain(std::iter::repeat(0)).take(nix::libc::IFNAMSIZ).collect()),
        _ => None,
    }
}

fn effect_of(
    rule: Attributes<'_>,
    port: u16,
    uplink: Option<&KernelLink>,
    is_in_set: &impl Fn(&str) -> bool,
) -> Option<Effect> {
    let names_port = may_match_port(rule, port, is_in_set) == Some(true);
    let (mut tests_port, mut tests_source, mut tests_more, mut loads_protocol) = (false, false, false, false);
    // The value that the last expression has loaded, if it is the same for every client.
    let mut loads_uplink: Option<Vec<u8>> = None;
    for element in rule.get(NFTA_RULE_EXPRESSIONS)?.nested() {
        let field = |kind| element.nested().get(NFTA_EXPR_DATA)?.nested().get(kind);
        let number = |kind| field(kind)?.u32_be_attribute();
        let verdict = |kind| field(NFTA_IMMEDIATE_DATA)?.nested().get(NFTA_DATA_VERDICT)?.nested().get(kind);
        let is_protocol_loaded = std::mem::take(&mut loads_protocol);
        let loaded_uplink = loads_uplink.take();
        let code = match string_of(element.nested(), NFTA_EXPR_NAME).as_str() {
            "reject" => Some(NF_DROP),
            "target" => (field(NFTA_TARGET_NAME)?.string_attribute() == "REJECT").then_some(NF_DROP),
            "immediate" => verdict(NFTA_VERDICT_CODE)?.u32_be_attribute(),
            name => {
                match (name, number(NFTA_PAYLOAD_BASE), number(NFTA_PAYLOAD_OFFSET)) {
                    ("counter" | "log", ..) => {}
                    ("payload", Some(TRANSPORT_HEADER), Some(DESTINATION_PORT)) => tests_port = true,
                    ("payload", Some(NETWORK_HEADER), Some(SOURCE_ADDRESS_OFFSET)) => tests_source = true,
                    ("payload", Some(NETWORK_HEADER), Some(PROTOCOL_OFFSET)) => loads_protocol = true,
                    ("meta", ..) if number(NFTA_META_KEY) == Some(NFT_META_L4PROTO) => loads_protocol = true,
                    ("meta", ..) => {
                        loads_uplink = uplink.and_then(|link| load_link(link, number(NFTA_META_KEY)?));
                        tests_more |= loads_uplink.is_none();
                    }
                    ("cmp", ..) if let Some(loaded) = &loaded_uplink => {
                        // A name that ends in a wildcard is compared as a prefix.
                        let is_equal = loaded.starts_with(field(NFTA_CMP_DATA)?.nested().get(NFTA_DATA_VALUE)?.payload);
                        tests_more |= is_equal == (number(NFTA_CMP_OP) == Some(NFT_CMP_NEQ));
                    }
                    ("cmp", ..) if number(NFTA_CMP_OP) == Some(NFT_CMP_NEQ) => tests_more = true,
                    ("cmp", ..)
                        if is_protocol_loaded
                            && field(NFTA_CMP_DATA)?.nested().get(NFTA_DATA_VALUE)?.payload != [TCP] =>
                    {
                        return None;
                    }
                    ("cmp", ..) => {}
                    ("lookup", ..) => {
                        tests_more |= loaded_uplink.is_some() || number(NFTA_LOOKUP_FLAGS).unwrap_or(0) != 0
                    }
                    ("match", ..) => {
                        match (field(NFTA_MATCH_NAME)?.string_attribute().as_str(), field(NFTA_MATCH_INFO)?.payload) {
                            ("comment", _) => {}
                            // The last byte of `xt_tcp` and of `xt_multiport_v1` inverts the match.
                            ("tcp", [0, 0, _, _, _, _, _, _, _, _, _, 0, ..]) => tests_port = true,
                            ("multiport", info) if info.first() == Some(&1) && info.get(47) == Some(&0) => {
                                tests_port = true
                            }
                            _ => tests_more = true,
                        }
                    }
                    _ => tests_more = true,
                }
                None
            }
        };
        let applies_to_all = !tests_source && !tests_more;
        match code {
            None => {}
            Some(_) if tests_port && !names_port => return None,
            Some(NF_DROP) if tests_port && applies_to_all => return Some(Effect::Drops),
            Some(NF_ACCEPT) if names_port || tests_source || applies_to_all => return Some(Effect::Admits),
            Some(NFT_JUMP | NFT_GOTO) if applies_to_all => {
                return Some(Effect::Jumps(verdict(NFTA_VERDICT_CHAIN)?.string_attribute()));
            }
            Some(NFT_JUMP | NFT_GOTO) if names_port || tests_source => return Some(Effect::Admits),
            Some(_) => return None,
        }
    }
    None
}
