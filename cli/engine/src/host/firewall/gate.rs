//! Makes the rules of firewalld and ufw hold for published ports, whose packets NAT would take past them.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::files::FileLock;
use skep_net::{Finding, Gate, GateAction, GateRule, HostPort, PortProtocol};

use super::published::Published;
use super::record::{self, Permission};
use super::rules::Ruleset;
use super::{Firewall, is_in_host_network};
use crate::engine::Engine;
use crate::error::{Error, Result};

/// A firewall's current rules.
pub(super) struct Reading {
    pub all: Ruleset,
    /// Without skep's.
    pub operators: Ruleset,
}

fn read_firewalls() -> Result<Vec<Reading>> {
    let read = |firewall: Firewall| {
        // The agent may add or remove one of skep's rules meanwhile.
        let (before, all, after) = (record::list_rules()?, firewall.read_rules()?, record::list_rules()?);
        Ok(Reading { operators: all.without(&[before, after].concat()), all })
    };
    Firewall::list_active()?.into_iter().map(read).collect()
}

pub(super) fn label((protocol, port): Published) -> String {
    format!("{port}/{protocol}")
}

/// Whether Docker's `daemon.json` leaves published ports to the host's firewall.
pub(crate) fn leaves_ports_to_firewall() -> bool {
    skep_common::daemon_json::read().is_ok_and(|settings| settings.get("iptables").is_some_and(|it| it == false))
}

/// Whether skep may open published ports.
pub(super) fn permission_to_publish() -> Result<Permission> {
    if leaves_ports_to_firewall() { Ok(Permission::Refused) } else { record::permission() }
}

fn restriction(readings: &[Reading], port: Published, permission: Permission) -> Option<String> {
    readings.iter().find_map(|it| it.operators.restriction(port, permission != Permission::Refused))
}

impl Engine {
    /// The published ports that other hosts can ask for. Blocks.
    pub(super) fn exposed_ports(&self) -> Result<BTreeSet<HostPort>> {
        let mut ports = self.runtime()?.net().published_ports()?;
        ports.retain(|(address, ..)| !address.is_loopback());
        Ok(ports)
    }

    /// The exposed ports, and the proxy's.
    fn served_ports(&self) -> Result<BTreeSet<Published>> {
        let proxy = self.proxy_ports().into_iter().map(|port| (PortProtocol::Tcp, port));
        Ok(self.exposed_ports()?.into_iter().map(|(_, port, protocol)| (protocol, port)).chain(proxy).collect())
    }

    /// Reads the firewalls, and applies their rules to the published ports and these new ones. Returns them with the gate. Blocks.
    ///
    /// **An upgrade closes no port.** The first gate exempts those that are published then, until their rule changes.
    pub(super) fn update_gate(
        &self,
        new_ports: &BTreeSet<Published>,
        keeps_exemptions: bool,
    ) -> Result<(Vec<Reading>, Gate)> {
        let runtime = self.runtime()?;
        let _lock = FileLock::exclusive(&self.roots().run_root.join("net/gate.lock"))?;
        let (mut readings, permission) = (read_firewalls()?, permission_to_publish()?);
        let stored = runtime.net().gate()?;
        let mut ruled = stored.as_ref().map(|gate| gate.ruled.clone()).unwrap_or_default();
        for Reading { operators, .. } in &mut readings {
            let ports = self.served_ports()?.into_iter().chain(new_ports.iter().copied());
            ruled.extend(ports.filter(|port| operators.admits_somebody(*port)).map(label));
            operators.add_implied_denials(ruled.iter().filter_map(|port| parse_label(port)));
        }
        let candidates = match &stored {
            None if self.is_in_swarm() && !runtime.net().has_swarm_state() => return Ok((readings, Gate::default())),
            None => self.served_ports()?,
            Some(gate) => gate.exempt.keys().filter_map(|port| parse_label(port)).collect(),
        };
        let mut exempt = BTreeMap::new();
        for port in candidates.into_iter().filter(|_| keeps_exemptions) {
            let earlier = stored.as_ref().and_then(|gate| gate.exempt.get(&label(port)));
            let rule = if readings.is_empty() { earlier.cloned() } else { restriction(&readings, port, permission) };
            exempt.extend(rule.filter(|rule| earlier.is_none_or(|earlier| earlier == rule)).map(|rule| (port, rule)));
        }
        let admit = |&(protocol, port): &Published| GateRule {
            protocol: Some(protocol),
            ports: Some(port..=port),
            action: GateAction::Admit(None),
            ..GateRule::default()
        };
        let rules_of = |it: &Reading| {
            exempt.keys().map(admit).chain(it.operators.to_gate(permission != Permission::Refused)).collect()
        };
        let firewalls = readings.iter().map(rules_of).collect();
        let gate =
            Gate { firewalls, ruled, exempt: exempt.into_iter().map(|(port, rule)| (label(port), rule)).collect() };
        if stored.as_ref() != Some(&gate) {
            runtime.net().set_gate(&gate)?;
        }
        Ok((readings, gate))
    }

    /// Applies the firewall's rules to the ports that an upgrade has left open, too. Blocks.
    ///
    /// # Errors
    /// The firewall cannot be read, or its rules cannot be applied.
    pub fn enforce_firewall(&self) -> Result<()> {
        self.update_gate(&BTreeSet::new(), false).map(drop)
    }

    /// Applies the firewall's current rules before these ports are published, and says who will reach them. Port 0 is one that is yet
    /// to be chosen. Blocks.
    pub(crate) fn prepare_firewall(&self, ports: impl IntoIterator<Item = HostPort>) -> Result<Vec<String>> {
        let ports = ports.into_iter().filter(|(address, ..)| !address.is_loopback());
        let ports = BTreeSet::from_iter(ports.map(|(_, port, protocol)| (protocol, port)));
        if ports.is_empty() || !is_in_host_network() {
            return Ok(Vec::new());
        }
        let ((readings, gate), permission) = (self.update_gate(&ports, true)?, permission_to_publish()?);
        if readings.is_empty() && leaves_ports_to_firewall() {
            return Err(Error::conflict(
                "/etc/docker/daemon.json has `\"iptables\": false`, but only the rules of ufw and firewalld hold for skep's published \
         ports: enable one of them, publish on 127.0.0.1, or remove the key",
            ));
        }
        let mut ports_by_note = BTreeMap::<String, Vec<String>>::new();
        for port in ports {
            let opened = readings.iter().find(|it| !it.operators.admits_everyone(port)).map(|it| it.all.firewall);
            let note = match (gate.exempt.get(&label(port)), restriction(&readings, port, permission), opened) {
                (Some(rule), ..) => {
                    format!("open despite {rule}, until you run `skep system install --enforce-firewall`")
                }
                (_, Some(rule), _) => format!("restricted on this host by {rule}"),
                (.., Some(firewall)) if permission == Permission::Granted => {
                    format!("skep opens this to everyone in {firewall}, unless you add a rule for the port")
                }
                (.., Some(firewall)) => {
                    format!("open to everyone, which {firewall} shows only after `skep system install`")
                }
                _ => continue,
            };
            ports_by_note.entry(note).or_default().push(if port.1 == 0 {
                "chosen at the start".to_owned()
            } else {
                label(port)
            });
        }
        let describe = |(note, ports): (String, Vec<String>)| match &ports[..] {
            [first, _, _, _, .., last] => format!("ports {first} to {last}: {note}"),
            _ => format!("port {}: {note}", ports.join(", ")),
        };
        Ok(ports_by_note.into_iter().map(describe).collect())
    }

    /// Those of the ports that a firewall would restrict, each with its rule. Blocks.
    pub(crate) fn restricted_ports(ports: Vec<Published>) -> Result<Vec<(String, String)>> {
        let (mut readings, permission) = (read_firewalls()?, permission_to_publish()?);
        readings.iter_mut().for_each(|it| it.operators.add_implied_denials(std::iter::empty()));
        Ok(ports
            .into_iter()
            .filter_map(|port| Some((label(port), restriction(&readings, port, permission)?)))
            .collect())
    }

    /// Reports the ports that are open although a rule closes them. Blocks.
    pub(super) fn find_exempt_ports(&self) -> Result<Vec<Finding>> {
        let mut exempt =
            self.runtime()?.net().gate()?.filter(|gate| !gate.firewalls.is_empty()).unwrap_or_default().exempt;
        if !exempt.is_empty() {
            let served = BTreeSet::from_iter(self.served_ports()?.into_iter().map(label));
            exempt.retain(|port, _| served.contains(port));
        }
        let to_finding = |(port, rule)| {
            let problem = format!("{rule} does not hold for {port}, which was open before the upgrade");
            Finding::new(
                problem,
                "admit the port's clients in the firewall, and run `skep system install --enforce-firewall`",
            )
        };
        Ok(exempt.into_iter().map(to_finding).collect())
    }
}

fn parse_label(label: &str) -> Option<Published> {
    let (port, protocol) = label.split_once('/')?;
    Some((protocol.parse().ok()?, port.parse().ok()?))
}
