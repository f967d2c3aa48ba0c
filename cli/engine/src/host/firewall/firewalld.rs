//! Reads and changes firewalld's zones over D-Bus. `firewall-cmd` takes far longer, and exits with 0 if only some of its changes fail.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use ipnet::IpNet;
use skep_common::dbus::{Bus, Failure, Object, Reply, Text};
use skep_net::{Addresses, Rate};

use super::rules::{Entry, Port, Rule, Ruleset, Zones, format_subnet, parse_port_range, parse_subnet};
use super::{Firewall, tool};
use crate::ErrorKind;
use crate::error::{Error, Result};

const NAME: &str = "org.fedoraproject.FirewallD1";
const PATH: &str = "/org/fedoraproject/FirewallD1";
const MAIN: [&str; 3] = [NAME, PATH, NAME];
const ZONE: [&str; 3] = [NAME, PATH, "org.fedoraproject.FirewallD1.zone"];
const IPSET: [&str; 3] = [NAME, PATH, "org.fedoraproject.FirewallD1.ipset"];
const CONFIG: [&str; 3] = [NAME, "/org/fedoraproject/FirewallD1/config", "org.fedoraproject.FirewallD1.config"];
const CONFIG_ZONE: &str = "org.fedoraproject.FirewallD1.config.zone";
const TIMEOUT: Duration = Duration::from_secs(60);
const OFFLINE_TOOL: &str = "firewall-offline-cmd";
/// The error codes with which firewalld reports that a rule does not exist.
const ABSENT: [&str; 2] = ["NOT_ENABLED", "INVALID_ZONE"];

fn to_error(failure: Failure) -> Error {
    Error::new(ErrorKind::Unavailable, format!("a request to firewalld failed: {failure}"))
}

fn ignore_codes<T>(call_result: Result<T>, ignored_codes: &[&str]) -> Result<()> {
    match call_result {
        Err(error) if !ignored_codes.iter().any(|code| error.to_string().contains(code)) => Err(error),
        _ => Ok(()),
    }
}

pub(super) fn is_running() -> Result<bool> {
    if !tool::is_installed("firewalld") {
        return Ok(false);
    }
    let no_bus = [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused];
    match Bus::connect(TIMEOUT) {
        Err(Failure::Silence(error)) if no_bus.contains(&error.kind()) => Ok(false),
        bus => bus.and_then(|mut bus| bus.has_owner(NAME)).map_err(to_error),
    }
}

pub(super) fn is_in_panic_mode() -> Result<bool> {
    Ok(Client::connect()?.query(MAIN, "queryPanicMode", &[], Reply::read_u32)? != 0)
}

/// firewalld 2.3 and later can refuse the forwarding that other programs set up.
pub(super) fn has_strict_forward_ports() -> bool {
    let settings = std::fs::read_to_string("/etc/firewalld/firewalld.conf").unwrap_or_default();
    let mut values =
        settings.lines().filter_map(|line| line.split_once('=')).filter(|it| it.0.trim() == "StrictForwardPorts");
    values.next_back().is_some_and(|(_, value)| ["yes", "true"].contains(&&*value.trim().to_lowercase()))
}

/// A rich rule in firewalld's canonical form, or a plain port.
pub(super) fn rule_text(rule: &Rule) -> String {
    let (ports, protocol) = (rule.ports_text('-'), rule.port.protocol());
    let traffic_clause = match rule.port {
        Port::Esp => format!(r#"protocol value="{protocol}""#),
        _ => format!(r#"port port="{ports}" protocol="{protocol}""#),
    };
    let (address_keyword, subnet) = match (rule.source, rule.destination) {
        (Some(source), _) => ("source", source),
        (None, Some(destination)) => ("destination", destination.into()),
        (None, None) if rule.is_open_to_all() => return format!("port {}", rule.port),
        (None, None) => return format!("rule {traffic_clause} accept"),
    };
    let family = if subnet.addr().is_ipv4() { "ipv4" } else { "ipv6" };
    format!(r#"rule family="{family}" {address_keyword} address="{}" {traffic_clause} accept"#, format_subnet(subnet))
}

pub(super) fn command(rule: &Rule) -> String {
    let command = format!("firewall-cmd --zone={} --add-rich-rule='{}'", rule.scope, rule_text(rule));
    format!("{command} && {command} --permanent")
}

/// Adds a rule to firewalld. The permanent rule is added first, because the presence of the runtime rule marks the work as done.
pub(super) fn add(rule: &Rule) -> Result<()> {
    let (mut client, text) = (Client::connect()?, rule_text(rule));
    ignore_codes(client.change_permanently(&rule.scope, "addRichRule", &[&text]), &["ALREADY_ENABLED"])?;
    let mut body = Text::default();
    body.string(&rule.scope);
    body.string(&text);
    // The timeout argument is 0, which D-Bus encodes in the same way as `false`.
    body.write_bool(false);
    let [name, path, interface] = ZONE;
    client.0.call(&Object { name, path, interface }, "addRichRule", "ssi", body).map_err(to_error)
}

pub(super) fn remove(rule: &Rule) -> Result<()> {
    let (text, port) = (rule_text(rule), rule.port.to_string());
    let (method, arguments, option) = match rule.is_open_to_all() {
        true => ("removePort", port.split('/').collect(), format!("--remove-port={port}")),
        false => ("removeRichRule", vec![text.as_str()], format!("--remove-rich-rule={text}")),
    };
    if is_running()? {
        let mut client = Client::connect()?;
        let with_zone = [&[rule.scope.as_str()], &arguments[..]].concat();
        ignore_codes(client.query(ZONE, method, &with_zone, |_| Some(())), &ABSENT)?;
        ignore_codes(client.change_permanently(&rule.scope, method, &arguments), &ABSENT)
    } else if tool::is_installed(OFFLINE_TOOL) {
        ignore_codes(tool::run(OFFLINE_TOOL, &["--zone", &rule.scope, &option]), &ABSENT)
    } else {
        Ok(())
    }
}

/// Reads the runtime rules of the default zone and of all active zones.
pub(super) fn read_rules() -> Result<Ruleset> {
    let mut client = Client::connect()?;
    let read_binding = |reply: &mut Reply| Some((reply.read_string()?, reply.read_strings()?));
    let read_zone = |reply: &mut Reply| Some((reply.read_string()?, reply.read_array(8, read_binding)?));
    let mut active_zones =
        BTreeMap::from_iter(client.query(ZONE, "getActiveZones", &[], |it| it.read_array(8, read_zone))?);
    let default_zone = client.query(MAIN, "getDefaultZone", &[], Reply::read_string)?;
    active_zones.entry(default_zone.clone()).or_default();
    let (mut zones, mut entries) = (Zones { default: default_zone, ..Zones::default() }, Vec::new());
    for (zone, zone_bindings) in active_zones {
        let mut zone_bindings = BTreeMap::from_iter(zone_bindings);
        zones
            .by_interface
            .extend(zone_bindings.remove("interfaces").into_iter().flatten().map(|it| (it, zone.clone())));
        let (zone_entries, target) = client.read_zone(&zone)?;
        entries.extend(zone_entries.into_iter().map(|entry| Entry { scope: zone.clone(), ..entry }));
        if ["DROP", "REJECT"].contains(&target.trim_matches('%')) {
            zones.closed.insert(zone.clone());
        }
        for source in zone_bindings.remove("sources").unwrap_or_default() {
            let subnets = client.resolve_addresses(&source)?;
            zones.by_source.extend(subnets.iter().map(|subnet| (*subnet, zone.clone())));
            // An operator bans a source by adding it to a zone such as `drop` or `block`.
            if zones.closed.contains(&zone) {
                let (text, source) = (format!("source {source}"), Addresses::In(subnets));
                entries.push(Entry { text, scope: zone.clone(), source, ..Entry::default() });
            }
        }
    }
    Ok(Ruleset { firewall: Firewall::Firewalld, zones: Some(zones), entries })
}

struct Client(Bus);

impl Client {
    fn connect() -> Result<Self> {
        Bus::connect(TIMEOUT).map(Self).map_err(to_error)
    }

    fn query<T>(
        &mut self,
        dbus_target: [&str; 3],
        method: &str,
        arguments: &[&str],
        parse_reply: impl FnOnce(&mut Reply) -> Option<T>,
    ) -> Result<T> {
        let malformed_reply_error =
            || Error::new(ErrorKind::Internal, format!("cannot parse firewalld's reply to {method}"));
        parse_reply(&mut self.0.query(dbus_target, method, arguments).map_err(to_error)?)
            .ok_or_else(malformed_reply_error)
    }

    fn change_permanently(&mut self, zone: &str, method: &str, arguments: &[&str]) -> Result<()> {
        let path = self.query(CONFIG, "getZoneByName", &[zone], Reply::read_string)?;
        self.query([NAME, &path, CONFIG_ZONE], method, arguments, |_| Some(()))
    }

    /// Resolves a subnet or `ipset:NAME`. A MAC address yields nothing.
    fn resolve_addresses(&mut self, text: &str) -> Result<Vec<IpNet>> {
        let Some(name) = text.strip_prefix("ipset:") else { return Ok(Vec::from_iter(parse_subnet(text))) };
        let entries = self.query(IPSET, "getEntries", &[name], Reply::read_strings)?;
        Ok(entries.iter().filter_map(|entry| parse_subnet(entry)).collect())
    }

    /// A zone's rules in the order of evaluation (by priority, and denials first), and its target.
    fn read_zone(&mut self, zone: &str) -> Result<(Vec<Entry>, String)> {
        let accept_entry = |text: String| Entry { text, accepts: true, ..Entry::default() };
        let mut plain_entries = Vec::new();
        for port in self.query(ZONE, "getPorts", &[zone], |reply| reply.read_array(4, Reply::read_strings))? {
            let [ports, protocol] = &port[..] else { continue };
            plain_entries.extend(with_port(&accept_entry(format!("port {ports}/{protocol}")), ports, protocol));
        }
        for protocol in self.query(ZONE, "getProtocols", &[zone], Reply::read_strings)? {
            plain_entries.extend(with_port(&accept_entry(format!("protocol {protocol}")), "", &protocol));
        }
        for service in self.query(ZONE, "getServices", &[zone], Reply::read_strings)? {
            plain_entries.extend(self.expand_service(&accept_entry(format!("service {service}")), &service)?);
        }
        let mut prioritized_entries: Vec<(i32, Entry)> = plain_entries.into_iter().map(|entry| (0, entry)).collect();
        for text in self.query(ZONE, "getRichRules", &[zone], Reply::read_strings)? {
            let fields = parse_rich_rule(&text);
            let rich_rule_priority =
                fields.get("rule priority").and_then(|priority_text| priority_text.parse().ok()).unwrap_or(0);
            prioritized_entries
                .extend(self.expand_rich_rule(&text, &fields)?.into_iter().map(|entry| (rich_rule_priority, entry)));
        }
        let read_target = |reply: &mut Reply| {
            skip_description(reply)?;
            reply.read_u32()?;
            reply.read_string()
        };
        let target = self.query(MAIN, "getZoneSettings", &[zone], read_target)?;
        if target == "ACCEPT" {
            prioritized_entries.push((i32::MAX, accept_entry("target ACCEPT".to_owned())));
        }
        prioritized_entries.sort_by_key(|(rich_rule_priority, entry)| (*rich_rule_priority, entry.accepts));
        Ok((prioritized_entries.into_iter().map(|(_, entry)| entry).collect(), target))
    }

    fn expand_service(&mut self, rule_template: &Entry, service: &str) -> Result<Vec<Entry>> {
        self.query(MAIN, "getServiceSettings", &[service], |reply| {
            let read_pair = |reply: &mut Reply| Some((reply.read_string()?, reply.read_string()?));
            skip_description(reply)?;
            let mut ports = reply.read_array(8, read_pair)?;
            let (_modules, _destinations) = (reply.read_strings()?, reply.read_array(8, read_pair)?);
            ports.extend(reply.read_strings()?.into_iter().map(|protocol| (String::new(), protocol)));
            Some(ports.iter().filter_map(|(ports, protocol)| with_port(rule_template, ports, protocol)).collect())
        })
    }

    fn expand_rich_rule(&mut self, text: &str, fields: &BTreeMap<String, &str>) -> Result<Vec<Entry>> {
        let has_any = |names: &[&str]| names.iter().any(|name| fields.contains_key(*name));
        if !has_any(&["accept", "reject", "drop"]) || has_any(&["icmp-type", "source-port"]) {
            return Ok(Vec::new());
        }
        let parsed_rule = Entry {
            text: text.to_owned(),
            accepts: has_any(&["accept"]),
            is_ipv6: fields.get("rule family").map(|family| *family == "ipv6"),
            protocol: fields.get("protocol value").map(|protocol| (*protocol).to_owned()),
            source: self.read_condition(fields, "source")?,
            destination: self.read_condition(fields, "destination")?,
            rate: parse_rate(text),
            ..Entry::default()
        };
        match (fields.get("service name"), fields.get("port port").zip(fields.get("port protocol"))) {
            (Some(service), _) => self.expand_service(&parsed_rule, service),
            (None, Some((ports, protocol))) => Ok(Vec::from_iter(with_port(&parsed_rule, ports, protocol))),
            (None, None) => Ok(vec![parsed_rule]),
        }
    }

    fn read_condition(&mut self, fields: &BTreeMap<String, &str>, address_keyword: &str) -> Result<Addresses> {
        let get_field = |name| fields.get(&format!("{address_keyword} {name}"));
        let subnets = match (get_field("address").or(get_field("mac")), get_field("ipset")) {
            (Some(address), _) => self.resolve_addresses(address)?,
            (None, Some(name)) => self.resolve_addresses(&format!("ipset:{name}"))?,
            (None, None) => return Ok(Addresses::Any),
        };
        Ok(if get_field("not").is_some() { Addresses::NotIn(subnets) } else { Addresses::In(subnets) })
    }
}

/// The limit of a rich rule's `accept`. Its `log` may have another.
fn parse_rate(text: &str) -> Option<Rate> {
    let (count, period) = text.rsplit_once(r#" accept limit value=""#)?.1.split_once('/')?;
    let (_, seconds) =
        [('s', 1), ('m', 60), ('h', 3600), ('d', 86400)].into_iter().find(|it| period.starts_with(it.0))?;
    Some(Rate { count: count.parse().ok()?, seconds, is_per_source: false })
}

/// Skips the version, the short name and the description at the start of every firewalld settings reply.
fn skip_description(reply: &mut Reply) -> Option<()> {
    (0..3).try_for_each(|_| reply.read_string().map(drop))
}

/// Copies `entry` with this port range and protocol. Empty `ports` match all traffic of the protocol.
fn with_port(entry: &Entry, ports: &str, protocol: &str) -> Option<Entry> {
    let ports = if ports.is_empty() { None } else { Some(parse_port_range(ports)?) };
    Some(Entry { ports, protocol: Some(protocol.to_owned()), ..entry.clone() })
}

/// Parses a firewalld rich rule into a map. Each `ELEMENT ATTRIBUTE` key maps to its value, and each `ELEMENT` and `ELEMENT not` key maps
/// to an empty string.
pub(super) fn parse_rich_rule(text: &str) -> BTreeMap<String, &str> {
    let mut is_quoted = false;
    let tokens = text.split(|character| {
        is_quoted ^= character == '"';
        character == ' ' && !is_quoted
    });
    let (mut fields, mut current_element) = (BTreeMap::new(), "");
    for token in tokens {
        match token.split_once('=') {
            Some((name, value)) => fields.insert(format!("{current_element} {name}"), value.trim_matches('"')),
            None if token.eq_ignore_ascii_case("not") => fields.insert(format!("{current_element} not"), ""),
            None => {
                current_element = token;
                fields.insert(token.to_owned(), "")
            }
        };
    }
    fields
}
