//! Reports the swarm's ports that firewalld or ufw close to a node, and a VXLAN port that they open to everyone.

use std::net::{IpAddr, Ipv4Addr};

use skep_net::{Finding, Net};

use super::flows::{Flow, Member, anyone};
use super::monitor::Status;
use super::rules::{Port, Ruleset, format_subnet};
use super::{Firewall, ufw};
use crate::engine::Engine;
use crate::error::{Result, chain_of};

/// Stands for a host on the internet (RFC 5737). Nothing is sent to it.
const STRANGER: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254));
/// Nodes that are listed for one port.
const LISTED_MAX: usize = 5;

impl Engine {
    /// Reports what is wrong with the swarm's ports in firewalld and ufw. Blocks.
    pub fn diagnose_firewall(&self) -> Vec<Finding> {
        self.try_diagnose_firewall().unwrap_or_else(|error| {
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
        let Some(Status { member: Some(member), error, .. }) = Status::load(self) else {
            return Ok(vec![Finding::new(
                "cannot check the swarm's ports in the firewall: the agent is stopped, locked or an older version",
                "run `systemctl restart skep-agent`, or `skep swarm unlock`",
            )]);
        };
        let uses_esp = self.runtime()?.net().overlays()?.iter().any(|network| network.encrypted);
        let mut flows = member.flows_on_host()?;
        flows.retain(|flow| uses_esp || flow.port != Port::Esp);
        let mut findings = Vec::from_iter(error.map(|error| {
            Finding::new(
                format!("the agent cannot update the firewall: {error}"),
                "remove that cause; the agent retries",
            )
        }));
        for firewall in firewalls {
            let ruleset = firewall.read_rules()?;
            findings.extend(find_closed_ports(&ruleset, &flows));
            findings.extend(find_exposed_vxlan(&ruleset, &member, Net::find_route_link(STRANGER)));
        }
        Ok(findings)
    }
}

pub(super) fn find_closed_ports(ruleset: &Ruleset, flows: &[Flow]) -> Vec<Finding> {
    let is_open = |flow: &Flow| ruleset.accepts(flow) || flow.is_from_anyone() && ruleset.limits_sources(flow, flows);
    let mut closed: Vec<&Flow> = flows.iter().filter(|flow| flow.is_required && !is_open(flow)).collect();
    closed.sort_by_key(|flow| (flow.port.protocol(), flow.port.number()));
    let mut findings = Vec::new();
    for same_port in closed.chunk_by(|a, b| a.port == b.port) {
        findings.extend(same_port.iter().take(LISTED_MAX).map(|flow| describe_closed_port(ruleset, flow)));
        if let Some(rest @ [first, ..]) = same_port.get(LISTED_MAX..) {
            let problem = format!("{} is closed to {} more nodes", first.port, rest.len());
            findings.push(Finding::new(problem, "use the nodes' subnet in the command above"));
        }
    }
    findings
}

fn describe_closed_port(ruleset: &Ruleset, flow: &Flow) -> Finding {
    let source = if flow.is_from_anyone() { "new nodes".to_owned() } else { format_subnet(flow.source) };
    let problem = format!("{} closes {} to {source}", name_scope(ruleset, ruleset.scope_of(flow)), flow.port);
    let command = ruleset.rule_for(flow).command();
    match ruleset.first_match(flow) {
        None => Finding::new(problem, command),
        Some(denial) => Finding::new(problem, format!("remove `{}`, and run: {command}", denial.text)),
    }
}

/// A rule for a private interface alone is no exposure. `uplink` is the interface of the default route.
pub(super) fn find_exposed_vxlan(ruleset: &Ruleset, member: &Member, uplink: Option<String>) -> Option<Finding> {
    let (port, interface) = (Port::Udp(member.tunnels.as_ref()?.port), uplink.unwrap_or_default());
    let flow = Flow { port, source: anyone(STRANGER), destination: member.data_path, interface, is_required: false };
    let from_stranger = Flow { source: STRANGER.into(), ..flow.clone() };
    let scope = ruleset.scope_of(&from_stranger);
    let entry = ruleset.first_match_in(scope, &flow).filter(|entry| entry.accepts)?;
    let example = ruleset.rule_for(&from_stranger).command().replace(&STRANGER.to_string(), "NODES");
    Some(Finding::new(
        format!("{} opens {port} to everyone, and VXLAN has no authentication", name_scope(ruleset, scope)),
        format!("replace `{}` with a rule for the nodes' subnet or addresses: {example}", entry.text),
    ))
}

fn name_scope(ruleset: &Ruleset, scope: &str) -> String {
    match ruleset.firewall {
        Firewall::Firewalld => format!("firewalld's zone {scope}"),
        Firewall::Ufw => "ufw".to_owned(),
    }
}
