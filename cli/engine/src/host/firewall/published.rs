//! Decides what a firewall's rules mean for published ports. It does no I/O, and `self` never contains skep's own rules.
//!
//! **If one of the operator's rules admits somebody to a port, or denies it to everybody, the firewall alone decides.** skep opens any
//! other port, behind the operator's denials. **Removing a rule that admits never opens a port.**

use std::collections::{BTreeMap, BTreeSet};

use skep_net::{Addresses, GateAction, GateRule, HostPort, PortProtocol};

use super::Firewall;
use super::rules::{Entry, Port, Rule, Ruleset};

/// So many consecutive ports share one rule.
const RANGE_PORTS_MIN: usize = 8;

/// A port on any address.
pub(super) type Published = (PortProtocol, u16);

fn is_everyone(addresses: &Addresses) -> bool {
    ["0.0.0.0/0", "::/0"].iter().flat_map(|all| all.parse()).any(|all| addresses.contains(all))
}

impl Entry {
    fn has_protocol(&self, protocol: PortProtocol) -> bool {
        self.protocol.as_ref().is_none_or(|name| name == protocol.name() || *name == protocol.number().to_string())
    }

    fn covers(&self, (protocol, port): Published) -> bool {
        self.has_protocol(protocol) && self.ports.as_ref().is_none_or(|ports| ports.contains(&port))
    }

    fn decides_its_ports(&self) -> bool {
        self.ports.is_some() && self.scope != "lo" && (self.accepts || is_everyone(&self.source))
    }

    fn is_for_everyone(&self) -> bool {
        is_everyone(&self.source) && is_everyone(&self.destination) && self.rate.is_none()
    }

    /// Nothing if the entry is for a protocol without ports.
    fn to_gate_rules(&self, interface: &str) -> Vec<GateRule> {
        let protocol = PortProtocol::ALL.into_iter().find(|it| self.protocol.is_some() && self.has_protocol(*it));
        let rule = GateRule {
            interface: interface.to_owned(),
            is_ipv6: self.is_ipv6,
            protocol,
            ports: self.ports.clone(),
            source: self.source.clone(),
            destination: self.destination.clone(),
            action: if self.accepts { GateAction::Admit(self.rate) } else { GateAction::Refuse },
        };
        // `ufw limit` rejects the excess, whereas firewalld goes on to its next rule.
        let excess = self
            .rate
            .filter(|rate| rate.is_per_source)
            .map(|_| GateRule { action: GateAction::Refuse, ..rule.clone() });
        [rule].into_iter().chain(excess).filter(|_| protocol.is_some() == self.protocol.is_some()).collect()
    }
}

impl Ruleset {
    pub(super) fn admits_somebody(&self, port: Published) -> bool {
        self.entries.iter().any(|entry| entry.accepts && entry.decides_its_ports() && entry.covers(port))
    }

    /// Appends what the operator has closed without a rule: zones such as `drop`, and the ports that no longer have one.
    pub(super) fn add_implied_denials(&mut self, ruled_ports: impl Iterator<Item = Published>) {
        let closed_zones = self.zones.iter().flat_map(|zones| &zones.closed);
        let mut denials =
            Vec::from_iter(closed_zones.filter(|zone| self.scopes().contains(zone.as_str())).map(|zone| Entry {
                text: "target".to_owned(),
                scope: zone.clone(),
                ..Entry::default()
            }));
        denials.extend(ruled_ports.filter(|port| self.deciding_entry(*port).is_none()).map(|(protocol, port)| Entry {
            protocol: Some(protocol.name().to_owned()),
            ports: Some(port..=port),
            ..Entry::default()
        }));
        self.entries.extend(denials);
    }

    /// The rule because of which skep leaves this port to the firewall.
    pub(super) fn deciding_entry(&self, port: Published) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.decides_its_ports() && entry.covers(port))
    }

    /// firewalld's zones, except those of banned sources. ufw has one scope for all interfaces.
    fn scopes(&self) -> BTreeSet<&str> {
        let Some(zones) = &self.zones else { return BTreeSet::from([""]) };
        let by_source = zones.by_source.iter().map(|(_, zone)| zone).filter(|zone| !zones.closed.contains(*zone));
        by_source.chain(zones.by_interface.values()).chain([&zones.default]).map(String::as_str).collect()
    }

    fn entry_for_everyone(&self, scope: &str, port: Published) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.scope == scope && entry.covers(port) && entry.is_for_everyone())
    }

    pub(super) fn admits_everyone(&self, port: Published) -> bool {
        self.scopes().iter().all(|scope| self.admits_everyone_in(scope, port))
    }

    fn admits_everyone_in(&self, scope: &str, port: Published) -> bool {
        self.entry_for_everyone(scope, port).is_some_and(|entry| entry.accepts)
    }

    /// Names what closes this port to all or to some. A ban of an address from every port does not count.
    pub(super) fn restriction(&self, port: Published, is_open_by_default: bool) -> Option<String> {
        let entries = self.entries.iter().filter(|entry| entry.covers(port));
        let mut reached =
            entries.take_while(|entry| !(entry.scope.is_empty() && entry.accepts && entry.is_for_everyone()));
        let closes_scope = |entry: &Entry| is_everyone(&entry.source) && !self.admits_everyone_in(&entry.scope, port);
        let denial = reached.find(|entry| !entry.accepts && (entry.ports.is_some() || closes_scope(entry)));
        let (firewall, is_open) = (self.firewall, self.admits_everyone(port));
        match denial.or(self.deciding_entry(port).filter(|_| !is_open)) {
            Some(Entry { text, .. }) if text.is_empty() => {
                (!is_open).then(|| format!("{firewall}'s default policy, until you add a rule for the port again"))
            }
            Some(Entry { text, scope, .. }) if self.zones.is_some() => {
                Some(format!("`{text}` in {firewall}'s zone {scope}"))
            }
            Some(Entry { text, .. }) => Some(format!("`{firewall} {text}`")),
            None => (!is_open && !is_open_by_default).then(|| format!("{firewall}'s default policy")),
        }
    }

    /// The rules that give each client the firewall's verdict.
    pub(super) fn to_gate(&self, is_open_by_default: bool) -> Vec<GateRule> {
        let refuse_others = |entry: &Entry| {
            Entry { protocol: entry.protocol.clone(), ports: entry.ports.clone(), ..Entry::default() }.to_gate_rules("")
        };
        let mut rest = Vec::from_iter(self.entries.iter().filter(|it| it.decides_its_ports()).flat_map(refuse_others));
        rest.extend((!is_open_by_default).then(GateRule::default));
        rest.dedup();
        let Some(zones) = &self.zones else {
            return self.entries.iter().flat_map(|entry| entry.to_gate_rules(&entry.scope)).chain(rest).collect();
        };
        let within = |zone: &str| {
            let rules = self.entries.iter().filter(|entry| entry.scope == zone).flat_map(|it| it.to_gate_rules(""));
            GateRule { action: GateAction::Within(rules.chain(rest.clone()).collect()), ..GateRule::default() }
        };
        let by_source = zones.by_source.chunk_by(|a, b| a.1 == b.1).map(|sources| GateRule {
            source: Addresses::In(sources.iter().map(|(subnet, _)| *subnet).collect()),
            ..within(&sources[0].1)
        });
        let by_interface = zones.by_interface.iter().filter(|(_, zone)| **zone != zones.default);
        let by_interface = by_interface.map(|(name, zone)| GateRule { interface: name.clone(), ..within(zone) });
        by_source.chain(by_interface).chain([within(&zones.default)]).collect()
    }

    /// The rules with which skep opens these ports. ufw has none for SCTP.
    pub(super) fn openings(&self, ports: &BTreeSet<HostPort>) -> Vec<Rule> {
        let mut groups = BTreeMap::<_, BTreeSet<u16>>::new();
        for &(address, number, protocol) in ports.iter().filter(|(_, _, protocol)| *protocol != PortProtocol::Sctp) {
            let (port, destination) = ((protocol, number), Some(address).filter(|it| !it.is_unspecified()));
            let is_undecided =
                |scope: &&str| self.deciding_entry(port).or(self.entry_for_everyone(scope, port)).is_none();
            for scope in self.scopes().into_iter().filter(is_undecided) {
                groups.entry((scope, protocol, destination)).or_default().insert(number);
            }
        }
        let mut rules = Vec::new();
        for ((scope, protocol, destination), numbers) in groups {
            let to_port = if protocol == PortProtocol::Tcp { Port::Tcp } else { Port::Udp };
            for run in Vec::from_iter(numbers).chunk_by(|a, b| a + 1 == *b) {
                rules.extend(run.chunks(if run.len() < RANGE_PORTS_MIN { 1 } else { run.len() }).map(|range| Rule {
                    firewall: self.firewall,
                    scope: scope.to_owned(),
                    port: to_port(range[0]),
                    last_port: range.last().copied(),
                    source: None,
                    destination,
                }));
            }
        }
        rules
    }
}

/// Whether one of skep's rules shadows a denial. `ruleset` has all rules. ufw appends a new rule, whereas firewalld sorts denials first.
pub(super) fn shadows_denial(ruleset: &Ruleset, rule: &Rule) -> bool {
    let (text, Some((protocol, first))) = (rule.text(), rule.port.published()) else { return false };
    let is_denial = |entry: &Entry| {
        !entry.accepts && (first..=rule.last_port.unwrap_or(first)).any(|it| entry.covers((protocol, it)))
    };
    let mut own_entries = ruleset.entries.iter().enumerate().filter(|(_, entry)| entry.text == text);
    ruleset.firewall == Firewall::Ufw
        && own_entries
            .any(|(index, own)| ruleset.entries[index..].iter().any(|it| it.is_ipv6 == own.is_ipv6 && is_denial(it)))
}
