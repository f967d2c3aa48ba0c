//! Reads ufw's rules from the files that `ufw status` lists, and changes them with `ufw`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock};
use skep_net::{Addresses, Rate};

use super::rules::{Entry, Rule, Ruleset, format_subnet, parse_port_range, parse_subnet};
use super::{Firewall, tool};
use crate::ErrorKind;
use crate::error::{Error, Result};

const DEFAULTS: &str = "/etc/default/ufw";
const SETTINGS: &str = "/etc/ufw/ufw.conf";
const RULE_FILES: [&str; 2] = ["/etc/ufw/user.rules", "/etc/ufw/user6.rules"];
const LOCK: &str = "/run/ufw.lock";
const READ_ATTEMPTS: usize = 20;
/// `ufw limit` rejects a client's sixth connection within 30 seconds.
const LIMIT: Rate = Rate { count: 10, seconds: 60, is_per_source: true };
/// The comment `skep`, as ufw stores it.
const COMMENT: &str = " comment=736b6570";

fn has_setting(path: &str, key: &str, value: &str) -> bool {
    let text = fs::read_to_string(path).unwrap_or_default();
    let setting_value = text.lines().rev().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
    setting_value.is_some_and(|setting_value| setting_value.trim_matches(['"', '\'']).eq_ignore_ascii_case(value))
}

pub(super) fn is_enabled() -> bool {
    has_setting(SETTINGS, "ENABLED", "yes") && tool::is_installed("ufw")
}

/// A value that changes with ufw's rules. `None` if it is not enabled.
pub(super) fn fingerprint() -> Option<Vec<u8>> {
    is_enabled().then(|| RULE_FILES.iter().chain([&DEFAULTS]).flat_map(fs::read).flatten().collect())
}

/// Whether ufw's rules are loaded in the kernel. A stopped ufw still counts as enabled.
pub(super) fn is_loaded() -> Result<bool> {
    Ok(tool::run("ufw", &["status"])?.contains("Status: active"))
}

fn read_rule_files() -> Result<String> {
    let read_file = |path: &str| fs::read_to_string(path).map_err(Error::file("read", Path::new(path)));
    // ufw overwrites its files in place, and the line `COMMIT` follows the rules.
    let read_file = |path| {
        let incomplete = || Error::new(ErrorKind::Unavailable, format!("{path} lacks its last line, COMMIT"));
        let is_whole = |text: &str| text.lines().any(|line| line.trim() == "COMMIT");
        for _ in 0..READ_ATTEMPTS {
            match read_file(path)? {
                text if is_whole(&text) => return Ok(text),
                _ => std::thread::sleep(Duration::from_millis(50)),
            }
        }
        Err(incomplete())
    };
    let mut text = read_file(RULE_FILES[0])?;
    if has_setting(DEFAULTS, "IPV6", "yes") {
        text += &read_file(RULE_FILES[1])?;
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

/// The rules that have skep's comment.
pub(super) fn read_commented_rules() -> Result<Ruleset> {
    Ok(parse_rules(&Vec::from_iter(read_rule_files()?.lines().filter(|line| line.ends_with(COMMENT))).join("\n")))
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
        rate: (action == "limit").then_some(LIMIT),
        is_ipv6: Some(source.contains(':')),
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
    let port = rule.ports_text(':');
    format_rule("allow", &rule.scope, [&source_text, &destination_text], &port, rule.port.protocol())
}

pub(super) fn add(rule: &Rule) -> Result<()> {
    let (_lock, text) = (lock()?, rule_text(rule));
    // ufw would replace a rule that differs only in its action. The operator has just added that one, and the next round heeds it.
    let traffic = |text: &str| text.split_once(' ').map(|(_, traffic)| traffic.to_owned());
    if read_rules()?.entries.iter().any(|entry| traffic(&entry.text) == traffic(&text)) {
        return Ok(());
    }
    run(&format!("{text} comment skep"))?;
    // ufw also exits with 0 when it skips a rule.
    let skipped_error = || Error::new(ErrorKind::Unavailable, format!("`ufw {text}` did not add the rule"));
    read_rules()?.has(rule).then_some(()).ok_or_else(skipped_error)
}

pub(super) fn remove(rule: &Rule) -> Result<()> {
    if !tool::is_installed("ufw") {
        return Ok(());
    }
    let _lock = lock()?;
    // When the operator adds an identical rule, ufw only replaces skep's comment. The rule then belongs to the operator and is not deleted.
    let is_operator_rule =
        read_rule_files()?.lines().any(|line| !line.ends_with(COMMENT) && parse_rules(line).has(rule));
    if is_operator_rule { Ok(()) } else { run(&format!("delete {}", rule_text(rule))) }
}

/// ufw reads its rules before it takes this lock, so the later of two commands undoes the other. While skep holds the lock for the whole
/// of its command, it can only be skep's change that is undone, and the agent repeats that.
fn lock() -> Result<fs::File> {
    let lock = |file: fs::File| Ok(fcntl_lock(&file, FlockOperation::LockExclusive).map(|()| file)?);
    fs::File::create(LOCK).and_then(lock).map_err(Error::file("lock", Path::new(LOCK)))
}

/// The caller holds the [`lock`], so the variable makes ufw take another.
fn run(ufw_args: &str) -> Result<()> {
    tool::run("env", &Vec::from_iter(["TESTSTATE=1", "ufw"].into_iter().chain(ufw_args.split(' ')))).map(drop)
}
