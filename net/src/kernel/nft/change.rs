//! Incremental updates of skep's nftables table: only differences are sent, so counters keep counting and the cost
//! depends on the change, not on the number of services.
//!
//! The network reconciler updates the nftables table incrementally when it knows the table's current content. Each update is one
//! transaction, so a packet is evaluated against either the old rules or the new ones. Map lookups are not covered by that guarantee: each
//! sees the elements present at that instant, which the reconciler's planning allows for.

use std::collections::{BTreeMap, BTreeSet};

use super::encode;
use super::table::digest_chain;
use crate::kernel::netlink::{Message, NetlinkSocket};
use crate::model::names::TABLE;
use crate::model::ruleset::{Chain, Map, Ruleset, Value};

/// Replaces `old_ruleset` with `new_ruleset` in the table whose current digest is `digest`. Both rulesets may be excerpts of the table.
/// Returns false if the whole table must be replaced: the kernel rejected the change, or a difference cannot be applied incrementally.
pub(crate) fn apply_ruleset_delta(
    socket: &NetlinkSocket,
    digest: u64,
    old_ruleset: &Ruleset,
    new_ruleset: &Ruleset,
) -> bool {
    let Some(messages) = delta_messages(digest, old_ruleset, new_ruleset) else { return false };
    let (batch_begin, batch_end) = encode::batch_delimiters();
    let messages =
        messages.into_iter().map(|message| message.with_address_family(encode::nfproto(new_ruleset.layer))).collect();
    match socket.send_nftables_batch(batch_begin, messages, batch_end) {
        Ok(()) => true,
        Err(failure) => {
            tracing::debug!(error = %failure.source, message = failure.index, "incremental update failed; replacing the table");
            false
        }
    }
}

/// A table's maps by name, with their IDs.
struct Maps<'a> {
    /// The named nftables maps, which several rules can refer to.
    named: BTreeMap<&'a str, (u32, &'a Map)>,
    /// Anonymous maps, each owned by one rule.
    anonymous: BTreeMap<&'a str, (u32, &'a Map)>,
}

impl<'a> Maps<'a> {
    fn new(ruleset: &'a Ruleset) -> Self {
        let numbered_maps = (1..).zip(&ruleset.maps).map(|(id, map)| (map.name.as_str(), (id, map)));
        let (anonymous_maps, named_maps) = numbered_maps.partition(|(_, (_, map))| map.is_anonymous());
        Self { named: named_maps, anonymous: anonymous_maps }
    }

    /// The anonymous maps of a chain's rules.
    fn anonymous_maps_of(&self, chain: &'a Chain) -> Vec<(u32, &'a Map)> {
        let used_map_names = chain.rules.iter().flatten().filter_map(|expression| expression.lookup_set_name());
        used_map_names.filter_map(|name| self.anonymous.get(name).copied()).collect()
    }
}

/// The nftables messages that turn the old ruleset into the new one, in dependency order; `None` if an object's type has changed.
fn delta_messages(digest: u64, old: &Ruleset, new: &Ruleset) -> Option<Vec<Message>> {
    let (old_chains, new_chains) = (chains_by_name(&old.chains), chains_by_name(&new.chains));
    let (old_maps, new_maps) = (Maps::new(old), Maps::new(new));
    let (old_digest, new_digest) = (digest_chain(digest), digest_chain(new.digest_after_replacing(digest, old)));
    let (old_time_outs, new_time_outs) = (old.idle_timeouts(), new.idle_timeouts());
    let additions = new_time_outs.difference(&old_time_outs);
    let mut messages: Vec<Message> =
        additions.map(|time_out| encode::add_timeout(TABLE, new.layer, *time_out)).collect();
    // After any nftables removal, closing the netlink socket blocks on the kernel. Starting a container therefore only adds map elements.
    if old_digest != new_digest {
        messages.push(encode::add_chain(TABLE, &new_digest));
    }
    for (name, (id, map)) in &new_maps.named {
        match old_maps.named.get(name) {
            Some((_, old)) if (&old.key, old.data) != (&map.key, map.data) => return None,
            Some(_) => {}
            None => messages.push(encode::add_map(TABLE, map, *id)),
        }
    }
    // Add the chains first, because jump targets must exist before the rules and map elements that refer to them.
    for chain in &new.chains {
        let chain_maps = new_maps.anonymous_maps_of(chain);
        messages.push(match old_chains.get(chain.name.as_str()) {
            Some(old_chain) if old_chain.base != chain.base => return None,
            Some(old_chain)
                if old_chain.rules == chain.rules
                    && are_maps_equal(&old_maps.anonymous_maps_of(old_chain), &chain_maps) =>
            {
                continue;
            }
            Some(_) => encode::flush_chain(TABLE, &chain.name),
            None => encode::add_chain(TABLE, chain),
        });
        for (id, map) in chain_maps {
            messages.push(encode::add_map(TABLE, map, id));
            messages.extend(encode::add_elements(TABLE, map, id));
        }
        messages.extend(chain.rules.iter().map(|rule| encode::add_rule(TABLE, &chain.name, rule, &new.maps)));
    }
    for (name, (id, map)) in &new_maps.named {
        let old_elements = old_maps.named.get(name).map(|(_, map)| map.elements.as_slice()).unwrap_or_default();
        let removals = elements_not_in(old_elements, &map.elements).into_iter().map(|(key, _)| key).collect();
        messages.extend(encode::remove_elements(TABLE, map, *id, removals));
        let additions = Map {
            elements: elements_not_in(&map.elements, old_elements),
            ..Map::new(map.name.as_str(), &map.key, map.data)
        };
        messages.extend(encode::add_elements(TABLE, &additions, *id));
    }
    let removals: Vec<&str> = old_chains.keys().filter(|name| !new_chains.contains_key(*name)).copied().collect();
    messages.extend(removals.iter().map(|name| encode::flush_chain(TABLE, name)));
    messages.extend(removals.iter().map(|name| encode::remove_chain(TABLE, name)));
    let removals = old_maps.named.keys().filter(|name| !new_maps.named.contains_key(*name));
    messages.extend(removals.map(|name| encode::remove_map(TABLE, name)));
    let removals = old_time_outs.difference(&new_time_outs);
    messages.extend(removals.map(|time_out| encode::remove_timeout(TABLE, *time_out)));
    if old_digest != new_digest {
        messages.push(encode::remove_chain(TABLE, &old_digest.name));
    }
    Some(messages)
}

fn chains_by_name(chains: &[Chain]) -> BTreeMap<&str, &Chain> {
    chains.iter().map(|chain| (chain.name.as_str(), chain)).collect()
}

fn are_maps_equal(old: &[(u32, &Map)], new: &[(u32, &Map)]) -> bool {
    old.iter().map(|(_, nft_map)| nft_map).eq(new.iter().map(|(_, nft_map)| nft_map))
}

/// The map elements in `elements` that are not in `other_elements`.
fn elements_not_in(elements: &[(Vec<u8>, Value)], other_elements: &[(Vec<u8>, Value)]) -> Vec<(Vec<u8>, Value)> {
    let excluded_elements: BTreeSet<&(Vec<u8>, Value)> = other_elements.iter().collect();
    elements.iter().filter(|element| !excluded_elements.contains(element)).cloned().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::plan::balance::tests::balancer;

    /// The cost is proportional to the change: among a thousand services, only the changed one produces messages.
    #[test]
    fn nft_delta_for_removed_backend_is_independent_of_service_count() {
        let count = |services: u32| {
            let backends =
                |service: u32, last| (0..last).map(|end| Ipv4Addr::from(0x0a00_0000 + service * 16 + end)).collect();
            let (old, new) = (
                balancer(services, |service| backends(service, 10)),
                balancer(services, |service| backends(service, if service == 5 { 9 } else { 10 })),
            );
            delta_messages(old.digest(), &old, &new).unwrap().len()
        };
        assert_eq!(count(10), count(1000));
        assert!(count(10) < 10, "{}", count(10));
    }
}
