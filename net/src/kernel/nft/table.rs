//! Reads, fingerprints and replaces skep's nftables table.
//!
//! The nftables table is replaced in one transaction, so packets never see a partial ruleset. The `observe` and `apply` steps use a
//! fingerprint to detect flushes and edits by other programs. It covers a digest stored as the name of an empty chain, the rule count, each
//! rule's tag and the map elements.

use crate::model::ruleset::Fingerprint;
use std::io;

use super::encode::{
    self, NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY, NFTA_CHAIN_TABLE, NFTA_RULE_CHAIN, NFTA_RULE_TABLE, NFTA_RULE_USERDATA,
    NFTA_TABLE_FLAGS, NFTA_TABLE_NAME,
};
use crate::kernel::netlink::socket::{BatchError, errno};
use crate::kernel::netlink::{Attributes, Message, NetlinkSocket};
use crate::model::Layer;
use crate::model::names::TABLE;
use crate::model::ruleset::{Chain, Ruleset, element_digest};

const DIGEST_PREFIX: &str = "skep-";
/// Length of `struct nfgenmsg`.
const HEADER: usize = 4;
/// `NFT_TABLE_F_DORMANT`: the table's rules are inactive.
const DORMANT: u32 = 1;
const NF_ACCEPT: u32 = 1;

/// A transaction that the kernel rejected.
#[derive(Debug)]
pub(crate) struct TableError {
    /// A description of the part of the nftables transaction that the kernel rejected.
    pub(crate) detail: String,
    pub(crate) source: io::Error,
}

/// Reads the fingerprint of skep's nftables table from the kernel, including the elements of the named maps in `desired`. Returns `None` if
/// the table does not exist. A table that was not written entirely by skep has the digest 0.
pub(crate) fn read_table_fingerprint(
    socket: &NetlinkSocket,
    layer: Layer,
    desired: Option<&Ruleset>,
) -> io::Result<Option<Fingerprint>> {
    let family = encode::nfproto(layer);
    let Some(flags) = read_table_flags(socket, family)? else { return Ok(None) };
    let chains = dump_chains(socket, family)?;
    let chains = filter_own_table(&chains, NFTA_CHAIN_TABLE);
    let digest = chains.iter().find_map(parse_digest_chain);
    let mut request = encode::new_nft_message(encode::NFT_MSG_GETRULE, 0);
    request.string_attribute(NFTA_RULE_TABLE, TABLE);
    let rules = socket.dump_all(request.with_address_family(family))?;
    let rules = filter_own_table(&rules, NFTA_RULE_TABLE);
    // skep's chains have the policy accept.
    let has_accept_policy = |chain: &Attributes<'_>| {
        chain.get(NFTA_CHAIN_POLICY).is_none_or(|policy| policy.u32_be_attribute() == Some(NF_ACCEPT))
    };
    let has_owner_tag = |rule: &Attributes<'_>| {
        rule.get(NFTA_RULE_USERDATA).is_some_and(|user_data| user_data.payload == encode::OWNER_TAG)
    };
    let is_unmodified = flags & DORMANT == 0 && chains.iter().all(has_accept_policy) && rules.iter().all(has_owner_tag);
    // A table that lacks the digest chain, or that another program has modified, gets the digest 0 so that it never matches the desired
    // ruleset.
    let digest = digest.filter(|_| is_unmodified).unwrap_or(0);
    let named_maps = desired.iter().flat_map(|ruleset| &ruleset.maps).filter(|map| !map.is_anonymous());
    let mut elements_digest = 0_u64;
    for map in named_maps {
        elements_digest = elements_digest.wrapping_add(map_elements_digest(socket, family, &map.name)?);
    }
    Ok(Some(Fingerprint { digest, rules: rules.len(), elements: elements_digest }))
}

/// The digest recorded in the table, regardless of external changes; `None` if there is none.
pub(crate) fn read_recorded_digest(socket: &NetlinkSocket, layer: Layer) -> io::Result<Option<u64>> {
    Ok(filter_own_table(&dump_chains(socket, encode::nfproto(layer))?, NFTA_CHAIN_TABLE)
        .iter()
        .find_map(parse_digest_chain))
}

fn dump_chains(socket: &NetlinkSocket, family: u8) -> io::Result<Vec<Vec<u8>>> {
    socket.dump_all(encode::new_nft_message(encode::NFT_MSG_GETCHAIN, 0).with_address_family(family))
}

fn parse_digest_chain(chain: &Attributes<'_>) -> Option<u64> {
    let name = chain.get(NFTA_CHAIN_NAME)?.string_attribute();
    u64::from_str_radix(name.strip_prefix(DIGEST_PREFIX)?, 16).ok()
}

/// Filters a dump to skep's table, because the kernel may dump all tables. `table_attribute` is the attribute that holds the table name.
fn filter_own_table(payloads: &[Vec<u8>], table_attribute: u16) -> Vec<Attributes<'_>> {
    let entries = payloads.iter().map(|payload| Attributes::after_header(payload, HEADER));
    entries
        .filter(|attributes| attributes.get(table_attribute).is_some_and(|table| table.string_attribute() == TABLE))
        .collect()
}

/// The digest of a map's elements; 0 if the map does not exist.
fn map_elements_digest(socket: &NetlinkSocket, family: u8, map: &str) -> io::Result<u64> {
    let replies = match socket.dump_all(encode::list_elements(TABLE, map).with_address_family(family)) {
        Err(failure) if errno(&failure) == Some(nix::libc::ENOENT) => return Ok(0),
        replies => replies?,
    };
    let map_elements =
        replies.iter().flat_map(|payload| encode::parse_map_elements(Attributes::after_header(payload, HEADER)));
    Ok(map_elements.fold(0, |sum, (key, value)| sum.wrapping_add(element_digest(map, &key, &value))))
}

/// Whether a chain of skep's table exists and has a rule.
pub(crate) fn chain_has_rules(socket: &NetlinkSocket, layer: Layer, chain: &str) -> io::Result<bool> {
    let mut request = encode::new_nft_message(encode::NFT_MSG_GETRULE, 0);
    request.string_attribute(NFTA_RULE_TABLE, TABLE);
    request.string_attribute(NFTA_RULE_CHAIN, chain);
    let rules = socket.dump_all(request.with_address_family(encode::nfproto(layer)))?;
    Ok(!filter_own_table(&rules, NFTA_RULE_TABLE).is_empty())
}

/// The ruleset generation, which changes with every transaction on any table in the socket's namespace.
pub(crate) fn read_ruleset_generation(socket: &NetlinkSocket) -> Option<u32> {
    const NFT_MSG_GETGEN: u16 = 16;
    const NFTA_GEN_ID: u16 = 1;
    let reply = socket.request_single_reply(encode::message_of_any_family(NFT_MSG_GETGEN)).ok()?;
    Attributes::after_header(&reply, HEADER).get(NFTA_GEN_ID)?.u32_be_attribute()
}

/// Whether skep's nftables table exists for `layer` (IPv4, IPv6 or bridge frames).
fn exists(socket: &NetlinkSocket, layer: Layer) -> io::Result<bool> {
    Ok(read_table_flags(socket, encode::nfproto(layer))?.is_some())
}

/// The flags of skep's nftables table in this family, or `None` if it does not exist.
fn read_table_flags(socket: &NetlinkSocket, family: u8) -> io::Result<Option<u32>> {
    let mut request = encode::new_nft_message(encode::NFT_MSG_GETTABLE, 0);
    request.string_attribute(NFTA_TABLE_NAME, TABLE);
    match socket.request_single_reply(request.with_address_family(family)) {
        Ok(table) => {
            let flags = Attributes::after_header(&table, HEADER).get(NFTA_TABLE_FLAGS);
            Ok(Some(flags.and_then(|flags| flags.u32_be_attribute()).unwrap_or(0)))
        }
        Err(failure) if errno(&failure) == Some(nix::libc::ENOENT) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Replaces skep's table with `ruleset`.
pub(crate) fn replace(socket: &NetlinkSocket, ruleset: &Ruleset) -> Result<(), TableError> {
    let exists_result = exists(socket, ruleset.layer);
    let table_exists = exists_result.map_err(|source| TableError { detail: "table".to_owned(), source })?;
    let mut labels = Vec::new();
    let mut messages = Vec::new();
    for (label, message) in replacement_messages(ruleset, table_exists) {
        labels.push(label);
        messages.push(message);
    }
    commit_transaction(socket, ruleset.layer, messages, &labels)
}

/// Removes skep's nftables table for `layer` (IPv4, IPv6 or bridge frames). Succeeds if it does not exist.
pub(crate) fn remove(socket: &NetlinkSocket, layer: Layer) -> Result<(), TableError> {
    // Add the table first, so that the removal succeeds even if it did not exist.
    let messages = vec![encode::add_table(TABLE), encode::remove_table(TABLE)];
    commit_transaction(socket, layer, messages, &["table".to_owned(), "removal of the table".to_owned()])
}

fn commit_transaction(
    socket: &NetlinkSocket,
    layer: Layer,
    messages: Vec<Message>,
    labels: &[String],
) -> Result<(), TableError> {
    let (batch_begin, batch_end) = encode::batch_delimiters();
    let messages = messages.into_iter().map(|message| message.with_address_family(encode::nfproto(layer))).collect();
    socket.send_nftables_batch(batch_begin, messages, batch_end).map_err(|BatchError { index, source }| TableError {
        detail: index.and_then(|index| labels.get(index)).cloned().unwrap_or_else(|| "transaction".to_owned()),
        source,
    })
}

/// The empty chain whose name identifies the table's content.
pub(super) fn digest_chain(digest: u64) -> Chain {
    Chain::regular_chain(format!("{DIGEST_PREFIX}{digest:016x}"), Vec::new())
}

/// The messages that replace the table, each with a description. The kernel rejects deleting a table that does not
/// exist.
fn replacement_messages(ruleset: &Ruleset, table_exists: bool) -> Vec<(String, Message)> {
    let mut messages = Vec::new();
    if table_exists {
        messages.push(("removal of the table".to_owned(), encode::remove_table(TABLE)));
    }
    messages.push(("table".to_owned(), encode::add_table(TABLE)));
    for time_out in ruleset.idle_timeouts() {
        messages.push((format!("time-out {}", time_out.name()), encode::add_timeout(TABLE, ruleset.layer, time_out)));
    }
    let digest = digest_chain(ruleset.digest());
    for chain in std::iter::once(&digest).chain(&ruleset.chains) {
        messages.push((format!("chain {}", chain.name), encode::add_chain(TABLE, chain)));
    }
    for (map, id) in ruleset.maps.iter().zip(1..) {
        messages.push((format!("map {}", map.name), encode::add_map(TABLE, map, id)));
        let elements = encode::add_elements(TABLE, map, id);
        messages.extend(elements.into_iter().map(|message| (format!("elements of map {}", map.name), message)));
    }
    for chain in &ruleset.chains {
        for (index, rule) in chain.rules.iter().enumerate() {
            let label = format!("rule {} of chain {}", index + 1, chain.name);
            messages.push((label, encode::add_rule(TABLE, &chain.name, rule, &ruleset.maps)));
        }
    }
    messages
}
