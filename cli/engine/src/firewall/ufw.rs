//! Reads ufw's rules from the files that `ufw status` lists, and changes them with `ufw`.

use std::fs;
use std::path::Path;

use super::rules::{Addresses, Entry, Rule, Ruleset, format_subnet, parse_port_range, parse_subnet};
use super::{Firewall, tool};
use crate::ErrorKind;
use crate::error::{Error, Result};

const DEFAULTS: &str = "/etc/default/ufw";
/// The comment `skep`, as ufw stores it.
const COMMENT: &str = " comment=736b6570";

fn has_setting(path: &str, key: &str, value: &str) -> bool {
    let text = fs::read_to_string(path).unwrap_or_default();
    let setting_value = text.lines().rev().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
    setting_value.is_some_and(|setting_value| setting_value.trim_matches(['"', '\'']).eq_ignore_ascii_case(value))
}

pub(super) fn is_enabled() -> bool {
    has_setting("/etc/ufw/ufw.conf", "ENABLED", "yes") && tool::is_installed("ufw")
}

/// Whether ufw's rules are loaded in the kernel. A stopped ufw still counts as enabled.
pub(super) fn is_loaded() -> Result<bool> {
    Ok(tool::run("ufw", &["status"])?.contains("Status: active"))
}

fn read_rule_files() -> Result<String> {
    let read_file = |path: &str| fs::read_to_string(path).map_err(Error::file("read", Path::new(path)));
    let mut text = read_file("/etc/ufw/user.rules")?;
    if has_setting(DEFAULTS, "IPV6", "yes") {
        text += &read_file("/etc/ufw/user6.rules")?;
    }
    Ok(text)
}

pub(super) fn read_rules() -> Result<Ruleset> {
    let mut ruleset = parse_rules(&read_rule_files()?);
    if has_setting(DEFAULTS, "DEFAULT_INPUT_POLICY", "accept") {
        ruleset.entries.push(Entry { text: "default allow incoming".to_owned(), accepts: true, ..Entry::default() });
    }
    Ok(ruleset)
}

pub(super) fn parse_rules(text: &str) -> Ruleset {
    let rule_tuples = text.lines().filter_map(|line| line.strip_prefix("### tuple ###"));
    Ruleset { firewall: Firewall::Ufw, zones: None, entries: rule_tuples.filter_map(parse_tuple).flatten().collect() }
}

/// Parses a `### tuple ###` line of ufw's rule files. Returns `None` for a rule on outgoing or routed traffic, or on a source port.
fn parse_tuple(tuple: &str) -> Option<Vec<Entry>> {
    let fields: Vec<&str> = tuple.split(" comment=").next()?.split_whitespace().collect();
    let [action, protocol, ports, destination, "any", source, .., direction] = fields[..] else { return None };
    let interface = if direction == "in" { "" } else { direction.strip_prefix("in_")? };
    let action = action.split('_').next().filter(|action| !action.starts_with("route:"))?;
    let [source_text, destination_text] =
        [source, destination].map(|subnet| if subnet.ends_with("/0") { "any" } else { subnet });
    let parsed_rule = Entry {
        text: format_rule(action, interface, [source_text, destination_text], ports, protocol),
        scope: interface.to_owned(),
        accepts: matches!(action, "allow" | "limit"),
        protocol: (protocol != "any").then(|| protocol.to_owned()),
        source: Addresses::In(vec![parse_subnet(source)?]),
        destination: Addresses::In(vec![parse_subnet(destination)?]),
        ..Entry::default()
    };
    if ports == "any" {
        return Some(vec![parsed_rule]);
    }
    ports.split(',').map(|range| Some(Entry { ports: Some(parse_port_range(range)?), ..parsed_rule.clone() })).collect()
}

fn format_rule(action: &str, interface: &str, [source, destination]: [&str; 2], ports: &str, protocol: &str) -> String {
    let format_option =
        |name, value: &str| if matches!(value, "" | "any") { String::new() } else { format!(" {name} {value}") };
    let (interface, ports, protocol) =
        (format_option("in on", interface), format_option("port", ports), format_option("proto", protocol));
    format!("{action}{interface} from {source} to {destination}{ports}{protocol}")
}

/// The rule as arguments of `ufw`.
pub(super) fn rule_text(rule: &Rule) -> String {
    let [source_text, destination_text] =
        [rule.source, rule.destination.map(Into::into)].map(|subnet| subnet.map_or("any".into(), format_subnet));
    let port = rule.port.number().map(|number| number.to_string()).unwrap_or_default();
    format_rule("allow", &rule.scope, [&source_text, &destination_text], &port, rule.port.protocol())
}

pub(super) fn add(rule: &Rule) -> Result<()> {
    let text = rule_text(rule);
    run(&format!("{text} comment skep"))?;
    // ufw also exits with 0 when it skips a rule.
    let skipped_error = || Error::new(ErrorKind::Unavailable, format!("`ufw {text}` did not add the rule"));
    read_rules()?.has(rule).then_some(()).ok_or_else(skipped_error)
}

pub(super) fn remove(rule: &Rule) -> Result<()> {
    if !tool::is_installed("ufw") {
        return Ok(());
    }
    // When the operator adds an identical rule, ufw only replaces skep's comment. The rule then belongs to the operator and is not deleted.
    let is_operator_rule =
        read_rule_files()?.lines().any(|line| !line.ends_with(COMMENT) && parse_rules(line).has(rule));
    if is_operator_rule { Ok(()) } else { run(&format!("delete {}", rule_text(rule))) }
}

fn run(ufw_args: &str) -> Result<()> {
    tool::run("ufw", &Vec::from_iter(ufw_args.split(' '))).map(drop)
}
