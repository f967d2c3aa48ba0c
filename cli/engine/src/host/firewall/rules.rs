//! A common model of the input rules of firewalld and ufw, which decides whether they accept a given flow of traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_net::{Addresses, PortProtocol, Rate};

use super::Firewall;
use super::flows::Flow;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Port {
    Tcp(u16),
    Udp(u16),
    Esp,
}

impl Port {
    pub(super) fn protocol(self) -> &'static str {
        match self {
            Self::Tcp(_) => "tcp",
            Self::Udp(_) => "udp",
            Self::Esp => "esp",
        }
    }

    pub(super) fn published(self) -> Option<(PortProtocol, u16)> {
        self.protocol().parse().ok().zip(self.number())
    }

    pub(super) fn number(self) -> Option<u16> {
        match self {
            Self::Tcp(number) | Self::Udp(number) => Some(number),
            Self::Esp => None,
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number() {
            Some(port_number) => write!(f, "{port_number}/{}", self.protocol()),
            None => f.write_str("ESP"),
        }
    }
}

/// An accept rule that skep adds to firewalld or ufw.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rule {
    pub firewall: Firewall,
    /// firewalld's zone or ufw's interface; empty for all interfaces.
    pub scope: String,
    pub port: Port,
    /// Set for a rule that opens published ports: the end of their range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_port: Option<u16>,
    pub source: Option<IpNet>,
    pub destination: Option<IpAddr>,
}

impl Rule {
    /// Whether the rule opens its port to everyone. Only version 0.2.0 added such rules.
    pub(super) fn is_open_to_all(&self) -> bool {
        self.source.is_none() && self.destination.is_none() && self.last_port.is_none()
    }

    /// The port or the range; empty for ESP.
    pub(super) fn ports_text(&self, separator: char) -> String {
        match (self.port.number(), self.last_port) {
            (Some(first), Some(last)) if first != last => format!("{first}{separator}{last}"),
            (number, _) => number.map(|number| number.to_string()).unwrap_or_default(),
        }
    }

    /// Whether this rule accepts everything that `other` does.
    pub(super) fn covers(&self, other: &Self) -> bool {
        (self.firewall, self.port) == (other.firewall, other.port)
            && (self.scope.is_empty() || self.scope == other.scope)
            && self.source.is_none_or(|outer_subnet| {
                other.source.is_some_and(|inner_subnet| outer_subnet.contains(&inner_subnet))
            })
            && (self.destination.is_none() || self.destination == other.destination)
    }
}

/// An existing firewall rule, whether or not skep added it. A condition that is `None` or empty matches everything.
#[derive(Debug, Clone, Default)]
pub(super) struct Entry {
    pub text: String,
    pub scope: String,
    pub accepts: bool,
    pub is_ipv6: Option<bool>,
    pub protocol: Option<String>,
    pub ports: Option<RangeInclusive<u16>>,
    pub source: Addresses,
    pub destination: Addresses,
    pub rate: Option<Rate>,
}

impl Entry {
    pub(super) fn names_port(&self, port: Port) -> bool {
        port.number().is_some_and(|number| self.ports == Some(number..=number))
    }

    pub(super) fn matches_except_source(&self, zone_or_interface: &str, flow: &Flow) -> bool {
        let matches_protocol = |name: &str| name == flow.port.protocol() || (name, flow.port) == ("50", Port::Esp);
        (self.scope.is_empty() || matches_interface(&self.scope, zone_or_interface))
            && self.is_ipv6.is_none_or(|is_ipv6| is_ipv6 == flow.source.addr().is_ipv6())
            && self.protocol.as_deref().is_none_or(matches_protocol)
            && self.ports.as_ref().is_none_or(|ports| flow.port.number().is_some_and(|port| ports.contains(&port)))
            && self.destination.contains(flow.destination.into())
    }
}

/// How firewalld assigns traffic to zones.
#[derive(Debug, Clone, Default)]
pub(super) struct Zones {
    /// Source subnets and their zones. The first match wins.
    pub by_source: Vec<(IpNet, String)>,
    pub by_interface: BTreeMap<String, String>,
    pub default: String,
    /// The zones whose target is `DROP` or `REJECT`.
    pub closed: BTreeSet<String>,
}

/// A firewall's input rules. The first match counts, and traffic without one is refused.
#[derive(Debug, Clone)]
pub(super) struct Ruleset {
    pub firewall: Firewall,
    pub zones: Option<Zones>,
    pub entries: Vec<Entry>,
}

impl Ruleset {
    /// The firewalld zone or ufw interface that handles this incoming traffic.
    pub(super) fn scope_of<'a>(&'a self, flow: &'a Flow) -> &'a str {
        let Some(zones) = &self.zones else { return &flow.interface };
        // Traffic from nodes that have yet to join has no known source address. Assume that it arrives in the firewalld zone whose sources
        // include this node's address.
        let source = if flow.is_from_anyone() { flow.destination.into() } else { flow.source };
        let by_source = zones.by_source.iter().find(|(subnet, _)| subnet.contains(&source));
        let by_interface = zones.by_interface.iter().find(|(name, _)| matches_interface(name, &flow.interface));
        by_source.map(|(_, zone)| zone).or(by_interface.map(|(_, zone)| zone)).unwrap_or(&zones.default)
    }

    /// The firewall rule that would accept this incoming traffic.
    pub(super) fn rule_for(&self, flow: &Flow) -> Rule {
        Rule {
            firewall: self.firewall,
            scope: self.scope_of(flow).to_owned(),
            port: flow.port,
            last_port: None,
            source: (!flow.is_from_anyone()).then_some(flow.source),
            destination: flow.is_from_anyone().then_some(flow.destination),
        }
    }

    pub(super) fn first_match(&self, flow: &Flow) -> Option<&Entry> {
        self.first_match_in(self.scope_of(flow), flow)
    }

    pub(super) fn first_match_in(&self, zone_or_interface: &str, flow: &Flow) -> Option<&Entry> {
        self.entries
            .iter()
            .find(|entry| entry.matches_except_source(zone_or_interface, flow) && entry.source.contains(flow.source))
    }

    pub(super) fn accepts(&self, flow: &Flow) -> bool {
        self.first_match(flow).is_some_and(|matching_rule| matching_rule.accepts)
    }

    /// Returns whether the firewall already restricts which source addresses may reach the port of `flow`. An accept rule that covers the
    /// port counts as a restriction if it lists the port explicitly or if its source includes a swarm node.
    pub(super) fn limits_sources(&self, flow: &Flow, all_flows: &[Flow]) -> bool {
        let zone_or_interface = self.scope_of(flow);
        let restricts_source_addresses = |firewall_rule: &Entry, flows: &[Flow]| {
            let mut node_addresses = flows.iter().map(|other_flow| other_flow.source).chain([flow.destination.into()]);
            firewall_rule.accepts
                && firewall_rule.matches_except_source(zone_or_interface, flow)
                && (firewall_rule.names_port(flow.port)
                    || node_addresses.any(|node| firewall_rule.source.contains(node)))
        };
        // Check source-based firewalld zones only against traffic on the same interface as `flow`. A zone that lists the node addresses of
        // another interface restricts nothing on this interface.
        let interface_flows =
            Vec::from_iter(all_flows.iter().filter(|other_flow| other_flow.interface == flow.interface).cloned());
        self.entries.iter().any(|firewall_rule| restricts_source_addresses(firewall_rule, all_flows))
            || self
                .entries_of_source_zones()
                .iter()
                .any(|firewall_rule| restricts_source_addresses(firewall_rule, &interface_flows))
    }

    /// The rules of firewalld's zones that have sources, each as a rule for those sources on all interfaces.
    pub(super) fn entries_of_source_zones(&self) -> Vec<Entry> {
        let to_source_entry = |entry: &Entry| {
            let zone_sources = self.zones.as_ref()?.by_source.iter().filter(|(_, zone)| *zone == entry.scope);
            let sources = Vec::from_iter(
                zone_sources.map(|(subnet, _)| *subnet).filter(|zone_subnet| entry.source.contains(*zone_subnet)),
            );
            (!sources.is_empty()).then(|| Entry {
                text: format!("{} in zone {}", entry.text, entry.scope),
                scope: String::new(),
                source: Addresses::In(sources),
                ..entry.clone()
            })
        };
        self.entries.iter().filter_map(to_source_entry).collect()
    }

    pub(super) fn has(&self, rule: &Rule) -> bool {
        let text = rule.text();
        self.entries.iter().any(|entry| entry.scope == rule.scope && entry.text == text)
    }

    pub(super) fn without(&self, rules: &[Rule]) -> Self {
        let rule_texts: Vec<(&String, String)> = rules.iter().map(|rule| (&rule.scope, rule.text())).collect();
        let mut remaining_rules = self.clone();
        remaining_rules
            .entries
            .retain(|entry| !rule_texts.iter().any(|(scope, text)| entry.scope == **scope && entry.text == *text));
        remaining_rules
    }
}

fn matches_interface(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix(['+', '*']).map_or(pattern == name, |prefix| name.starts_with(prefix))
}

/// Parses an address, optionally with a prefix length or a netmask.
pub(super) fn parse_subnet(text: &str) -> Option<IpNet> {
    let Some((address, mask)) = text.split_once('/') else { return text.parse::<IpAddr>().ok().map(IpNet::from) };
    text.parse().ok().or_else(|| IpNet::with_netmask(address.parse().ok()?, mask.parse().ok()?).ok())
}

/// Formats a subnet, omitting the prefix length for a single address.
pub(super) fn format_subnet(subnet: IpNet) -> String {
    if subnet.prefix_len() == subnet.max_prefix_len() { subnet.addr().to_string() } else { subnet.to_string() }
}

pub(super) fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first_port, last_port) = text.split_once(['-', ':']).unwrap_or((text, text));
    Some(first_port.parse().ok()?..=last_port.parse().ok()?)
}
