//! Reports the swarm's ports that firewalld or ufw close to a node, or open more widely than is safe or intended.

use skep_net::{Addresses, Finding, Net};

use super::flows::{Flow, Member, UNKNOWN_PEER, anyone};
use super::monitor::Status;
use super::rules::{Entry, Port, Rule, Ruleset, format_subnet};
use super::{Firewall, firewalld, record, ufw};
use crate::engine::Engine;
use crate::error::{Result, chain_of};

/// The maximum number of nodes that are reported individually for one closed port.
const LISTED_MAX: usize = 5;

impl Engine {
    /// Reports what is wrong with the swarm's ports in firewalld and ufw. Blocks.
    pub fn diagnose_firewall(&self) -> Vec<Finding> {
        let findings = self.try_diagnose_firewall().and_then(|it| Ok([it, self.find_exempt_ports()?].concat()));
        findings.unwrap_or_else(|error| {
            let problem = format!("cannot check the swarm's ports in the firewall: {}", chain_of(&error));
            vec![Finding::new(problem, "remove that cause, and run `skep system check` again")]
        })
    }

    fn try_diagnose_firewall(&self) -> Result<Vec<Finding>> {
        let mut firewalls = if self.is_in_swarm() { Firewall::list_active()? } else { Vec::new() };
        if firewalls.contains(&Firewall::Ufw) && !ufw::is_loaded()? {
            firewalls.retain(|firewall| *firewall != Firewall::Ufw);
        }
        if firewalls.is_empty() {
            return Ok(Vec::new());
        }
        // In panic mode firewalld also rejects the agent's changes, which is not reported as a separate problem.
        if firewalls.contains(&Firewall::Firewalld) && firewalld::is_in_panic_mode()? {
            let problem = "firewalld is in panic mode, and drops all packets";
            return Ok(vec![Finding::new(problem, "firewall-cmd --panic-off")]);
        }
        let Some(Status { member: Some(member), error, .. }) = Status::load(self) else {
            return Ok(vec![Finding::new(
                "cannot check the swarm's ports in the firewall: the agent is stopped or locked",
                "run `systemctl restart skep-agent`, or `skep swarm unlock`",
            )]);
        };
        let uses_esp = self.runtime()?.net().overlays()?.iter().any(|network| network.encrypted);
        let mut inbound_flows = member.flows_on_host()?;
        inbound_flows.retain(|flow| uses_esp || flow.port != Port::Esp);
        let mut findings = Vec::from_iter(error.map(|error| {
            Finding::new(
                format!("the agent cannot update the firewall: {error}"),
                "remove that cause; the agent retries",
            )
        }));
        if firewalls.contains(&Firewall::Firewalld) && firewalld::has_strict_forward_ports() {
            findings.push(Finding::new(
                "firewalld has StrictForwardPorts=yes, and so closes all published ports",
                "set it to no in /etc/firewalld/firewalld.conf, and run `firewall-cmd --reload`",
            ));
        }
        let recorded_rules = record::list_rules()?;
        for firewall in firewalls {
            let ruleset = firewall.read_rules()?;
            findings.extend(find_closed_ports(&ruleset, &inbound_flows));
            findings.extend(find_overridden_limits(&ruleset, &inbound_flows, &recorded_rules));
            findings.extend(find_overridden_denials(&ruleset, &inbound_flows, &recorded_rules));
            findings.extend(find_exposed_vxlan(&ruleset, &member, Net::find_route_link(UNKNOWN_PEER)));
        }
        Ok(findings)
    }
}

pub(super) fn find_closed_ports(ruleset: &Ruleset, flows: &[Flow]) -> Vec<Finding> {
    let is_open = |flow: &Flow| ruleset.accepts(flow) || flow.is_from_anyone() && ruleset.limits_sources(flow, flows);
    let mut closed_flows: Vec<&Flow> = flows.iter().filter(|flow| flow.is_required && !is_open(flow)).collect();
    closed_flows.sort_by_key(|flow| (flow.port.protocol(), flow.port.number()));
    let mut findings = Vec::new();
    for same_port_flows in closed_flows.chunk_by(|previous_flow, next_flow| previous_flow.port == next_flow.port) {
        findings.extend(same_port_flows.iter().take(LISTED_MAX).map(|flow| describe_closed_port(ruleset, flow)));
        if let Some(unlisted_flows @ [first_flow, ..]) = same_port_flows.get(LISTED_MAX..) {
            let problem = format!("{} is closed to {} more nodes", first_flow.port, unlisted_flows.len());
            findings.push(Finding::new(problem, "use the nodes' subnet in the command above"));
        }
    }
    findings
}

fn describe_closed_port(ruleset: &Ruleset, flow: &Flow) -> Finding {
    let source_text = if flow.is_from_anyone() { "new nodes".to_owned() } else { format_subnet(flow.source) };
    let problem = format!("{} closes {} to {source_text}", name_scope(ruleset, ruleset.scope_of(flow)), flow.port);
    let command = ruleset.rule_for(flow).command();
    match ruleset.first_match(flow) {
        None => Finding::new(problem, command),
        Some(deny_rule) => Finding::new(problem, format!("remove `{}`, and run: {command}", deny_rule.text)),
    }
}

/// Reports skep's rules that admit a whole subnet or any source on a port that the operator has since restricted or denied. The agent does
/// not remove them, because the operator's rules may be incomplete or temporary.
fn find_overridden_limits(ruleset: &Ruleset, flows: &[Flow], recorded_rules: &[Rule]) -> Vec<Finding> {
    let operator_rules = ruleset.without(recorded_rules);
    let entries = [operator_rules.entries.clone(), operator_rules.entries_of_source_zones()].concat();
    let to_finding = |flow: &Flow| {
        let rule = Some(ruleset.rule_for(flow)).filter(|rule| recorded_rules.contains(rule) && ruleset.has(rule))?;
        let mut accepting_entries = entries.iter().filter(|entry| entry.accepts && entry.names_port(flow.port));
        let limit = accepting_entries.find(|entry| !narrow_flow(&rule.scope, flow, entry).is_empty());
        let denial = operator_rules.first_match(flow).filter(|it| flow.is_from_anyone() && it.names_port(flow.port));
        let restricting_rule = limit.or(denial)?;
        let removal_command = match rule.firewall {
            Firewall::Firewalld => rule.command().replace("--add-rich-rule", "--remove-rich-rule"),
            Firewall::Ufw => format!("ufw delete {}", rule.text()),
        };
        Some(Finding::new(
            format!(
                "`{}` does not limit {}, which skep has opened to {}",
                restricting_rule.text, flow.port, flow.source
            ),
            format!("remove your rule, or admit all nodes yourself and run: {removal_command}"),
        ))
    };
    let is_opened_by_skep =
        |flow: &&Flow| !flow.is_from_one_node() && ruleset.accepts(flow) && !operator_rules.accepts(flow);
    flows.iter().filter(is_opened_by_skep).filter_map(to_finding).collect()
}

/// Reports deny rules that have no effect because ufw appended them after skep's rules. firewalld is not affected, because it evaluates
/// deny rules first.
fn find_overridden_denials(ruleset: &Ruleset, flows: &[Flow], recorded_rules: &[Rule]) -> Vec<Finding> {
    let operator_rules = ruleset.without(recorded_rules);
    let to_finding = |deny_rule: &Entry| {
        let mut denied_flows = flows.iter().flat_map(|flow| narrow_flow(&flow.interface, flow, deny_rule));
        let (port, text) =
            (denied_flows.find(|flow| ruleset.accepts(flow) && !operator_rules.accepts(flow))?.port, &deny_rule.text);
        Some(Finding::new(
            format!("`{text}` does not close {port}, because skep's rule comes first in ufw"),
            format!("ufw delete {text} && ufw prepend {text}"),
        ))
    };
    let deny_rules = operator_rules.entries.iter().filter(|entry| !entry.accepts && ruleset.firewall == Firewall::Ufw);
    deny_rules.filter_map(to_finding).take(LISTED_MAX).collect()
}

/// Returns a copy of `traffic_flow` for each source subnet of the firewall rule `entry` that lies within the flow's source. Returns nothing if the
/// rule applies to any source, or does not match the flow's other fields.
fn narrow_flow(zone_or_interface: &str, traffic_flow: &Flow, entry: &Entry) -> Vec<Flow> {
    match &entry.source {
        Addresses::In(sources) if entry.matches_except_source(zone_or_interface, traffic_flow) => {
            let contained_sources =
                sources.iter().filter(|source| source.prefix_len() > 0 && traffic_flow.source.contains(*source));
            contained_sources.map(|source| Flow { source: *source, ..traffic_flow.clone() }).collect()
        }
        _ => Vec::new(),
    }
}

/// Reports a rule that opens the VXLAN port to everyone on `uplink_interface`, the interface of the default route. A rule that applies only
/// to a private interface is not reported.
pub(super) fn find_exposed_vxlan(
    ruleset: &Ruleset,
    member: &Member,
    uplink_interface: Option<String>,
) -> Option<Finding> {
    let (port, interface) = (Port::Udp(member.tunnels.as_ref()?.port), uplink_interface.unwrap_or_default());
    let from_anyone =
        Flow { port, source: anyone(UNKNOWN_PEER), destination: member.data_path, interface, is_required: false };
    let from_unknown_peer = Flow { source: UNKNOWN_PEER.into(), ..from_anyone.clone() };
    let zone_or_interface = ruleset.scope_of(&from_unknown_peer);
    let entry = ruleset.first_match_in(zone_or_interface, &from_anyone).filter(|entry| entry.accepts)?;
    let example_command = ruleset.rule_for(&from_unknown_peer).command().replace(&UNKNOWN_PEER.to_string(), "NODES");
    Some(Finding::new(
        format!("{} opens {port} to everyone, and VXLAN has no authentication", name_scope(ruleset, zone_or_interface)),
        format!("replace `{}` with a rule for the nodes' subnet or addresses: {example_command}", entry.text),
    ))
}

fn name_scope(ruleset: &Ruleset, zone_or_interface: &str) -> String {
    match ruleset.firewall {
        Firewall::Firewalld => format!("firewalld's zone {zone_or_interface}"),
        Firewall::Ufw => "ufw".to_owned(),
    }
}
