//! Opens the swarm's ports in firewalld or ufw at the first installation, and closes them again.
//!
//! Nothing else is needed: published ports are translated before the firewall sees them, and skep lets its bridges through and
//! masquerades by itself. The firewall is never reloaded, which would drop the runtime rules of other programs.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::state::State;
use super::tool::Tool;
use crate::format::output;

/// The managers' API, the node port (images and upgrades), and VXLAN.
const PORTS: [&str; 3] = ["2377/tcp", "7946/tcp", "4789/udp"];

/// An open port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "firewall")]
pub(crate) enum Rule {
    Firewalld { zone: String, port: String },
    Ufw { port: String },
}

impl Rule {
    /// The commands that open the port for the swarm's subnet only.
    fn commands_for_subnet(&self) -> Vec<String> {
        let (Self::Firewalld { port, .. } | Self::Ufw { port }) = self;
        match self {
            Self::Firewalld { zone, .. } => {
                let rule = format!("rule family=\"ipv4\" source address=\"SUBNET\" {} accept", rich_rule_port(port));
                ["", " --permanent"]
                    .map(|flag| format!("firewall-cmd{flag} --zone {zone} --add-rich-rule='{rule}'"))
                    .into()
            }
            Self::Ufw { .. } => vec![format!("ufw allow from SUBNET to any port {}", port.replace('/', " proto "))],
        }
    }
}

/// `PORT/PROTOCOL` in the syntax of firewalld's rich rules.
fn rich_rule_port(port: &str) -> String {
    format!("port port=\"{}\"", port.replace('/', "\" protocol=\""))
}

/// Does nothing where no firewall is active. An upgrade only prints the missing rules: the operator may have admitted the nodes by
/// subnet or interface, and an open port would admit everyone.
pub(crate) fn open_swarm_ports(state: &mut State, is_upgrade: bool) -> Result<()> {
    if state.record.no_firewall || state.record.firewall_opened {
        return Ok(());
    }
    let (name, missing): (String, Vec<Rule>) = if let Some(firewalld) = find_running_firewalld() {
        let zone = firewalld.run_for_stdout(&["--get-default-zone"])?;
        let open = firewalld.run_for_stdout(&["--permanent", "--zone", &zone, "--list-ports"])?;
        let missing = PORTS.into_iter().filter(|port| !open.split_whitespace().any(|known| known == *port));
        let rich_rules = firewalld.run_for_stdout(&["--permanent", "--zone", &zone, "--list-rich-rules"])?;
        let missing = missing.filter(|port| !rich_rules.contains(&rich_rule_port(port)));
        let rules = missing.map(|port| Rule::Firewalld { zone: zone.clone(), port: port.to_owned() }).collect();
        (format!("firewalld's zone {zone}"), rules)
    } else if let Some(status) = Tool::find_in_path("ufw").map(|ufw| ufw.run_for_stdout(&["status"])).transpose()?
        && status.starts_with("Status: active")
    {
        // Any rule for the port is the operator's decision, also one that denies it or limits its sources.
        let missing = PORTS.into_iter().filter(|port| !status.split_whitespace().any(|known| known == *port));
        ("ufw".to_owned(), missing.map(|port| Rule::Ufw { port: port.to_owned() }).collect())
    } else {
        return Ok(());
    };
    if is_upgrade {
        let commands: Vec<String> = missing.iter().flat_map(Rule::commands_for_subnet).collect();
        if !commands.is_empty() {
            eprintln!(
                "WARNING: {name} lacks rules for the swarm's ports, and only a first installation adds them. If no other rule \
                 admits the swarm's nodes, run this with their SUBNET (--no-firewall turns this warning off):\n  {}",
                commands.join("\n  ")
            );
        }
        return Ok(());
    }
    state.record.firewall_rules = missing;
    state.save()?;
    for rule in &state.record.firewall_rules {
        let (Rule::Firewalld { port, .. } | Rule::Ufw { port }) = rule;
        match rule {
            Rule::Firewalld { zone, .. } => change_firewalld(zone, &format!("--add-port={port}"))?,
            Rule::Ufw { .. } => drop(Tool::find_or_fail("ufw")?.run_for_stdout(&["allow", port, "comment", "skep"])?),
        }
        output::print_line(format!("Opened {port} in {name}."))?;
    }
    state.record.firewall_opened = true;
    state.save()
}

/// Removes the rules that [`open_swarm_ports`] has added, unless their firewall was uninstalled.
pub(crate) fn close_swarm_ports(state: &mut State) -> Result<()> {
    while let Some(rule) = state.record.firewall_rules.pop() {
        match rule {
            Rule::Firewalld { zone, port } => {
                let remove = format!("--remove-port={port}");
                if find_running_firewalld().is_some() {
                    change_firewalld(&zone, &remove)?;
                } else if let Some(offline) = Tool::find_in_path("firewall-offline-cmd") {
                    offline.run_for_stdout(&["--zone", &zone, &remove])?;
                }
            }
            Rule::Ufw { port } => {
                drop(Tool::find_in_path("ufw").map(|ufw| ufw.run_for_stdout(&["delete", "allow", &port])).transpose()?)
            }
        }
        state.record.firewall_opened = false;
        state.save()?;
    }
    Ok(())
}

fn find_running_firewalld() -> Option<Tool> {
    Tool::find_in_path("firewall-cmd").filter(|firewalld| firewalld.exits_successfully(&["--state"]))
}

/// In the running and in the permanent configuration.
fn change_firewalld(zone: &str, change: &str) -> Result<()> {
    let firewalld = Tool::find_or_fail("firewall-cmd")?;
    firewalld.run_for_stdout(&["--permanent", "--zone", zone, change])?;
    firewalld.run_for_stdout(&["--zone", zone, change]).map(drop)
}
