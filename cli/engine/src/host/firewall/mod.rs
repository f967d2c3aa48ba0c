//! Opens the swarm's ports in firewalld and ufw for the other nodes, and published ports and the HTTP proxy's for everyone.
//!
//! The `monitor` module runs in the agent and watches the swarm's membership, and `flows` lists the incoming traffic that this node must
//! accept. The `plan` module compares that list with the firewall's current rules (modelled in `rules`), and `record` adds and removes
//! rules to match. The `check` module reports ports that are still closed. For published ports, `published` interprets the operator's rules,
//! and `gate` makes them hold.
//!
//! Invariants:
//! - A firewall rule is written to skep's record before it is added, and only recorded rules are removed.
//! - No rule is added for traffic that the operator's rules already accept or deny.
//! - After an upgrade, the firewall never admits more traffic than before.
//! - The firewall is never reloaded, which would drop the runtime rules of other programs.

mod check;
mod firewalld;
mod flows;
mod gate;
pub(crate) mod monitor;
mod plan;
mod proxy_ports;
mod published;
mod record;
mod rules;
#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests;
pub(crate) mod tool;
mod ufw;

use serde::{Deserialize, Serialize};

pub(crate) use self::flows::UNKNOWN_PEER;
pub(crate) use self::gate::leaves_ports_to_firewall;
use self::rules::{Rule, Ruleset};
use crate::error::Result;

/// The address of a port that is published on all of them.
pub(crate) const ANY_ADDRESS: std::net::IpAddr = std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Firewall {
    Firewalld,
    Ufw,
}

impl std::fmt::Display for Firewall {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(if *self == Self::Ufw { "ufw" } else { "firewalld" })
    }
}

impl Firewall {
    /// The firewalls that filter this process's network.
    fn list_active() -> Result<Vec<Self>> {
        if !is_in_host_network() {
            return Ok(Vec::new());
        }
        let firewall_states = [(Self::Firewalld, firewalld::is_running()?), (Self::Ufw, ufw::is_enabled())];
        Ok(firewall_states.into_iter().filter_map(|(firewall, is_active)| is_active.then_some(firewall)).collect())
    }

    fn read_rules(self) -> Result<Ruleset> {
        match self {
            Self::Firewalld => firewalld::read_rules(),
            Self::Ufw => ufw::read_rules(),
        }
    }
}

impl Rule {
    /// The rule as its firewall lists it.
    fn text(&self) -> String {
        match self.firewall {
            Firewall::Firewalld => firewalld::rule_text(self),
            Firewall::Ufw => ufw::rule_text(self),
        }
    }

    /// The command with which an operator would add this rule.
    fn command(&self) -> String {
        match self.firewall {
            Firewall::Firewalld => firewalld::command(self),
            Firewall::Ufw => format!("ufw {}", self.text()),
        }
    }

    fn add(&self) -> Result<()> {
        match self.firewall {
            Firewall::Firewalld => firewalld::add(self),
            Firewall::Ufw => ufw::add(self),
        }
    }

    /// Removes this rule. Also succeeds if the rule is missing, or its firewall is stopped or uninstalled.
    fn remove(&self) -> Result<()> {
        match self.firewall {
            Firewall::Firewalld => firewalld::remove(self),
            Firewall::Ufw => ufw::remove(self),
        }
    }
}

/// Whether this process runs as root in the host's network namespace. A node in another namespace shares `/etc` and the system bus with the
/// host, but not its firewall.
fn is_in_host_network() -> bool {
    let [init_netns, current_netns] =
        ["/proc/1/ns/net", "/proc/thread-self/ns/net"].map(|link| std::fs::read_link(link).ok());
    nix::unistd::geteuid().is_root() && (init_netns.is_none() || init_netns == current_netns)
}
