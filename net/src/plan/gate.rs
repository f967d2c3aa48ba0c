//! Plans the chains that apply the host firewall's rules before a published port is translated.

use std::collections::BTreeMap;

use ipnet::IpNet;

use super::antispoof::build_deduplicated_set;
use super::firewall::BRIDGES;
use crate::kernel::nft::{Chain, Data, E, Key, Map, Rule};
use crate::model::Family;
use crate::model::gate::{Addresses, Gate, GateAction, GateRule, Rate};
use crate::model::ruleset::{self, Verdict, concat_rule};

/// Adds the gate's chains and sets, and returns the rules that send the packets of other hosts through them.
pub(super) fn plan_gate(gate: &Gate, family: Family, chains: &mut Vec<Chain>, maps: &mut Vec<Map>) -> Vec<Rule> {
    let mut planner = Planner { family, chains, maps, count: 0 };
    let jump = |rules: &Vec<GateRule>| {
        let chain = planner.add_chain(rules);
        vec![ruleset::load_incoming_link(), E::NotInSet { set: BRIDGES.to_owned() }, E::Verdict(Verdict::Jump(chain))]
    };
    gate.firewalls.iter().map(jump).collect()
}

struct Planner<'a> {
    family: Family,
    chains: &'a mut Vec<Chain>,
    maps: &'a mut Vec<Map>,
    count: usize,
}

impl Planner<'_> {
    fn new_name(&mut self) -> String {
        self.count += 1;
        format!("gate-{}", self.count)
    }

    fn address_key(&self) -> Key {
        if self.family == Family::Ipv4 { Key::Address } else { Key::Ipv6Address }
    }

    fn add_chain(&mut self, rules: &[GateRule]) -> String {
        let (name, family, mut planned) = (self.new_name(), self.family, Vec::new());
        for rule in rules.iter().filter(|rule| rule.is_ipv6.is_none_or(|is_ipv6| is_ipv6 == (family == Family::Ipv6))) {
            let verdict = match &rule.action {
                GateAction::Refuse => Verdict::Accept,
                GateAction::Admit(_) => Verdict::Return,
                GateAction::Within(rules) => Verdict::Goto(self.add_chain(rules)),
            };
            let destinations = self.alternatives(&rule.destination, &ruleset::load_destination(family));
            for source in self.alternatives(&rule.source, &ruleset::load_source(family)) {
                for destination in &destinations {
                    let limit =
                        if let GateAction::Admit(Some(rate)) = rule.action { self.limit(rate) } else { Vec::new() };
                    let action = vec![E::Verdict(verdict.clone())];
                    planned.push(concat_rule([match_port(rule), source.clone(), destination.clone(), limit, action]));
                }
            }
        }
        self.chains.push(Chain::regular_chain(name.clone(), planned));
        name
    }

    /// The matches of which one must hold. Subnets of one size share a set, so a long list costs at most one lookup per size.
    fn alternatives(&mut self, addresses: &Addresses, load: &E) -> Vec<Rule> {
        let (Addresses::In(subnets) | Addresses::NotIn(subnets)) = addresses else { return vec![Vec::new()] };
        let is_positive = matches!(addresses, Addresses::In(_));
        let mut by_mask = BTreeMap::<_, Vec<&IpNet>>::new();
        for subnet in subnets.iter().filter(|subnet| Family::from_address(subnet.addr()) == self.family) {
            by_mask.entry(subnet.netmask()).or_default().push(subnet);
        }
        let matches = by_mask.into_iter().map(|(mask, subnets)| {
            let mut networks = subnets.iter().map(|subnet| ruleset::octets(subnet.network()));
            let test = if subnets.len() == 1 {
                E::Compare { equal: is_positive, value: networks.next().unwrap_or_default() }
            } else {
                let set = self.new_name();
                self.maps.push(build_deduplicated_set(&set, &[self.address_key()], networks));
                if is_positive { E::InSet { set } } else { E::NotInSet { set } }
            };
            vec![load.clone(), E::Mask { mask: ruleset::octets(mask) }, test]
        });
        if is_positive { matches.collect() } else { vec![matches.flatten().collect()] }
    }

    fn limit(&mut self, rate: Rate) -> Rule {
        let (key, load) = match rate.is_per_source {
            true => (self.address_key(), ruleset::load_source(self.family)),
            false => (Key::Protocol, ruleset::load_protocol(0)),
        };
        let set = format!("__{}", self.new_name());
        self.maps.push(Map::new(&set, &[key], Data::Rate));
        vec![load, E::WithinRate { set, rate }]
    }
}

/// Matches a rule's interface, protocol and ports.
fn match_port(rule: &GateRule) -> Rule {
    let interface = match rule.interface.strip_suffix(['+', '*']) {
        _ if rule.interface.trim_end_matches(['+', '*']).is_empty() => Vec::new(),
        Some(prefix) => ruleset::match_incoming_link_prefix(prefix, true),
        None => ruleset::match_incoming_link(&rule.interface, true),
    };
    let ports = rule.ports.clone().map(|ports| vec![ruleset::load_destination_port(0), E::InPortRange(ports)]);
    concat_rule([interface, rule.protocol.map(ruleset::match_protocol).unwrap_or_default(), ports.unwrap_or_default()])
}
