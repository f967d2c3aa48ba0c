//! Coexistence with other programs' firewalls: adds accept rules to an iptables-nft FORWARD chain whose DROP policy
//! skep's own table cannot override.
//!
//! Used by apply and by `diagnose`. Invariant: in another program's table, only rules with skep's tag are added or
//! removed.

use std::io;

use super::encode::{
    self, NFTA_CHAIN_NAME, NFTA_CHAIN_TABLE, NFTA_RULE_CHAIN, NFTA_RULE_HANDLE, NFTA_RULE_TABLE, NFTA_RULE_USERDATA,
    NFTA_TABLE_NAME,
};
use super::foreign_chains;
use super::foreign_chains::BlockingChain;
use crate::kernel::netlink::socket::errno;
use crate::kernel::netlink::{Attributes, NetlinkSocket};
use crate::model::Family;
use crate::model::ruleset;

const TABLE: &str = "filter";
const CHAIN: &str = "FORWARD";
const TAG: &str = "skep:";
const HEADER: usize = 4;
/// `NFPROTO_INET`: tables for both families.
const INET: u8 = 1;

/// A rule that skep added to another program's chain, identified by its tag.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TaggedRule {
    /// The traffic that the rule accepts: `i:LINK` or `o:LINK`.
    subject: String,
    handle: Vec<u8>,
}

/// The state of iptables' (nft variant) FORWARD chain.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ForwardChain {
    /// Whether the chain drops by default, through its policy or a final catch-all rule.
    drops: bool,
    ours: Vec<TaggedRule>,
}

/// Reads the FORWARD chain of a family; all empty when there is none.
fn read_forward_chain(socket: &NetlinkSocket, family: Family) -> io::Result<ForwardChain> {
    let family_number = encode::nfproto(family.into());
    let chains =
        socket.dump_all(encode::new_nft_message(encode::NFT_MSG_GETCHAIN, 0).with_address_family(family_number))?;
    let chain_exists = chains.iter().any(|payload| {
        let attributes = Attributes::after_header(payload, HEADER);
        let attribute_equals =
            |kind, expected_name| attributes.get(kind).is_some_and(|name| name.string_attribute() == expected_name);
        attribute_equals(NFTA_CHAIN_TABLE, TABLE)
            && attribute_equals(NFTA_CHAIN_NAME, CHAIN)
            && payload.first() == Some(&family_number)
    });
    if !chain_exists {
        return Ok(ForwardChain::default());
    }
    let drops_by_default = foreign_chains::find_blocking_chains(socket)?
        .iter()
        .any(|blocking_chain| blocking_chain.matches_chain(family, TABLE, CHAIN));
    let mut request = encode::new_nft_message(encode::NFT_MSG_GETRULE, 0);
    request.string_attribute(NFTA_RULE_TABLE, TABLE);
    request.string_attribute(NFTA_RULE_CHAIN, CHAIN);
    let rules = socket.dump_all(request.with_address_family(family_number))?;
    let tagged_rules = rules.iter().filter_map(|payload| {
        let attributes = Attributes::after_header(payload, HEADER);
        let in_chain = attributes.get(NFTA_RULE_TABLE)?.string_attribute() == TABLE
            && attributes.get(NFTA_RULE_CHAIN)?.string_attribute() == CHAIN;
        let comment = attributes.get(NFTA_RULE_USERDATA)?.payload.get(2..)?;
        let comment = std::str::from_utf8(comment).ok()?.trim_end_matches('\0');
        let link_tag = comment.strip_prefix(TAG).filter(|_| in_chain)?.to_owned();
        Some(TaggedRule { subject: link_tag, handle: attributes.get(NFTA_RULE_HANDLE)?.payload.to_vec() })
    });
    Ok(ForwardChain { drops: drops_by_default, ours: tagged_rules.collect() })
}

/// Whether the blocking chain is one of the two FORWARD chains (IPv4 and IPv6) that [`sync_accept_rules`] adds rules to.
pub(crate) fn is_forward_chain(chain: &BlockingChain) -> bool {
    [Family::Ipv4, Family::Ipv6].iter().any(|family| chain.matches_chain(*family, TABLE, CHAIN))
}

/// Whether the FORWARD chain has the tagged rules for both directions of all these links.
pub(crate) fn has_accept_rules(socket: &NetlinkSocket, family: Family, links: &[String]) -> io::Result<bool> {
    let chain = read_forward_chain(socket, family)?;
    let mut link_tags = links.iter().flat_map(|link| [format!("i:{link}"), format!("o:{link}")]);
    Ok(link_tags.all(|link_tag| chain.ours.iter().any(|rule| rule.subject == link_tag)))
}

/// Whether a rule of this chain names one of skep's bridges, which shows that its administrator has accounted for them.
pub(crate) fn names_skep_bridge(socket: &NetlinkSocket, chain: &BlockingChain) -> io::Result<bool> {
    let rules = socket.dump_all(encode::message_of_any_family(encode::NFT_MSG_GETRULE))?;
    Ok(rules.iter().any(|rule| {
        let string_of = |attribute_type| {
            Attributes::after_header(rule, HEADER).get(attribute_type).map(|attribute| attribute.string_attribute())
        };
        string_of(NFTA_RULE_TABLE).as_ref() == Some(&chain.table)
            && string_of(NFTA_RULE_CHAIN).as_ref() == Some(&chain.chain)
            && rule.windows(4).any(|octets| octets == b"skep")
    }))
}

/// Reconciles the tagged rules so that they accept the traffic of exactly these links.
pub(crate) fn sync_accept_rules(socket: &NetlinkSocket, family: Family, links: &[String]) -> io::Result<()> {
    let chain = read_forward_chain(socket, family)?;
    let desired_tags: Vec<String> = if chain.drops {
        links.iter().flat_map(|link| [format!("i:{link}"), format!("o:{link}")]).collect()
    } else {
        Vec::new()
    };
    let mut messages = Vec::new();
    for rule in chain.ours.iter().filter(|rule| !desired_tags.contains(&rule.subject)) {
        let mut request = encode::new_nft_message(encode::NFT_MSG_DELRULE, 0);
        request.string_attribute(NFTA_RULE_TABLE, TABLE);
        request.string_attribute(NFTA_RULE_CHAIN, CHAIN);
        request.put_bytes(NFTA_RULE_HANDLE, &rule.handle);
        messages.push(request);
    }
    for link_tag in desired_tags.iter().filter(|link_tag| !chain.ours.iter().any(|rule| rule.subject == **link_tag)) {
        let rule = match link_tag.split_once(':') {
            Some(("i", link)) => ruleset::match_incoming_link(link, true),
            Some((_, link)) => ruleset::match_outgoing_link(link, true),
            None => continue,
        };
        let rule = ruleset::concat_rule([rule, ruleset::accept_packet()]);
        messages.push(encode::prepend_tagged_rule(TABLE, CHAIN, &rule, &format!("{TAG}{link_tag}")));
    }
    if messages.is_empty() {
        return Ok(());
    }
    let (batch_begin, batch_end) = encode::batch_delimiters();
    let messages =
        messages.into_iter().map(|message| message.with_address_family(encode::nfproto(family.into()))).collect();
    socket.send_nftables_batch(batch_begin, messages, batch_end).map_err(|failure| failure.source)
}

/// The links that no rule of this `inet` table mentions; empty if the table does not exist.
pub(crate) fn links_absent_from_table<'a>(
    socket: &NetlinkSocket,
    table: &str,
    links: &'a [String],
) -> io::Result<Vec<&'a str>> {
    let Some(rules) = dump_rules(socket, table)? else { return Ok(Vec::new()) };
    let appears_in_rules = |interface_name: &&str| {
        let name = ruleset::link_key(interface_name);
        rules.iter().any(|rule| rule.windows(name.len()).any(|octets| octets == name))
    };
    Ok(links.iter().map(String::as_str).filter(|interface_name| !appears_in_rules(interface_name)).collect())
}

/// The handles of the rules of this `inet` table, if it exists. A new rule gets a new one, until the table is created again.
pub(crate) fn rule_handles(socket: &NetlinkSocket, table: &str) -> io::Result<Option<Vec<u8>>> {
    let handle = |rule: &Vec<u8>| Some(Attributes::after_header(rule, HEADER).get(NFTA_RULE_HANDLE)?.payload.to_vec());
    Ok(dump_rules(socket, table)?.map(|rules| rules.iter().filter_map(handle).flatten().collect()))
}

fn dump_rules(socket: &NetlinkSocket, table: &str) -> io::Result<Option<Vec<Vec<u8>>>> {
    let mut request = encode::message_of_family(encode::NFT_MSG_GETTABLE, INET);
    request.string_attribute(NFTA_TABLE_NAME, table);
    match socket.request_single_reply(request) {
        Err(failure) if errno(&failure) == Some(nix::libc::ENOENT) => return Ok(None),
        lookup_result => drop(lookup_result?),
    }
    let mut request = encode::message_of_family(encode::NFT_MSG_GETRULE, INET);
    request.string_attribute(NFTA_RULE_TABLE, table);
    let mut rules = socket.dump_all(request)?;
    let belongs_to_table = |attributes: Attributes<'_>| {
        attributes.get(NFTA_RULE_TABLE).is_some_and(|table_name| table_name.string_attribute() == table)
    };
    rules.retain(|payload| belongs_to_table(Attributes::after_header(payload, HEADER)));
    Ok(Some(rules))
}

/// Names of all tables, of every family, to recognise firewall managers by.
pub(crate) fn list_table_names(socket: &NetlinkSocket) -> io::Result<Vec<String>> {
    let payloads = socket.dump_all(encode::message_of_any_family(encode::NFT_MSG_GETTABLE))?;
    Ok(payloads
        .iter()
        .filter_map(|payload| Some(Attributes::after_header(payload, HEADER).get(NFTA_TABLE_NAME)?.string_attribute()))
        .collect())
}
