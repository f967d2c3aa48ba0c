//! Changes the firewalls, and keeps the record of skep's rules in /etc/skep.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_common::files::{self, Durability, FileLock};
use skep_net::{Gate, HostPort};
use skep_runtime::Roots;

use super::flows::{Member, proxy_flows};
use super::gate::{Reading, label, permission_to_publish};
use super::plan::{RULES_MAX, plan};
use super::published::shadows_denial;
use super::rules::{Port, Rule};
use super::{Firewall, is_in_host_network, ufw};
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

const INSTALLATION: &str = "/etc/skep/installed.json";
const RECORD: &str = "/etc/skep/firewall.json";
const LOCK: &str = "/etc/skep/firewall.lock";
/// The maximum number of rule changes per reconciliation pass. A stopping agent waits for the pass to finish.
const BATCH: usize = 8;
const REMOVED_RULES_MAX: usize = 64;

/// The fields of the installer's record that concern the firewall.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Installation {
    no_firewall: bool,
    no_proxy_firewall: bool,
    firewall_rules: Vec<OpenPort>,
}

/// A port that the installer of version 0.2.0 opened for everyone.
#[derive(Deserialize)]
struct OpenPort {
    firewall: Firewall,
    #[serde(default)]
    zone: String,
    port: String,
}

impl OpenPort {
    fn into_rule(self) -> Option<Rule> {
        let port = match self.port.split_once('/')? {
            (number, "udp") => Port::Udp(number.parse().ok()?),
            (number, _) => Port::Tcp(number.parse().ok()?),
        };
        Some(Rule { firewall: self.firewall, scope: self.zone, port, last_port: None, source: None, destination: None })
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    rules: Vec<Rule>,
    /// The last rules that skep has removed from ufw. A concurrent `ufw` command may write them back, and they are still skep's then.
    removed: Vec<Rule>,
    /// The ports that an earlier version of skep had open, if that version joined the current swarm. New rules may not admit more than
    /// these.
    ceiling: Option<Vec<Rule>>,
    /// Whether this release has seen the proxy off, or the host outside a swarm. An upgrade thus opens no port of a running proxy.
    may_open_proxy: bool,
    /// The run directory of the node that the firewall rules are for. Another node on this host does not remove them.
    run_root: Option<PathBuf>,
}

impl Record {
    fn load() -> Result<Option<Self>> {
        let Some(mut record) = load::<Self>(RECORD)? else { return Ok(None) };
        if !record.removed.is_empty() && ufw::is_enabled() {
            let commented = ufw::read_commented_rules()?;
            let is_back = |rule: &&Rule| commented.has(rule) && record.rules.iter().all(|it| it.text() != rule.text());
            record.rules.extend(Vec::from_iter(record.removed.iter().filter(is_back).cloned()));
        }
        Ok(Some(record))
    }
    fn lock_and_load(engine: &Engine) -> Result<(FileLock, Self)> {
        let lock = FileLock::exclusive(Path::new(LOCK))?;
        if let Some(record) = Self::load()? {
            return Ok((lock, record));
        }
        let ports = load::<Installation>(INSTALLATION)?.unwrap_or_default().firewall_rules;
        let rules = ports.into_iter().filter_map(OpenPort::into_rule).collect();
        Ok((lock, Self { rules, ceiling: engine.is_in_swarm().then(Vec::new), ..Self::default() }))
    }

    /// Whether the rules serve another node on this host, which is still in its swarm.
    fn is_used_by_other_node(&self, engine: &Engine) -> bool {
        let run_root = self.run_root.clone().filter(|_| !self.rules.is_empty());
        let other_root = run_root.and_then(|run_root| Roots { run_root, ..engine.roots().clone() }.conflicting_root());
        other_root.is_some_and(|root| skep_cluster::node::is_joined(&root))
    }

    fn save(&self) -> Result<()> {
        Ok(files::store_if_changed(Path::new(RECORD), self, Durability::Durable)?)
    }

    fn add(&mut self, rule: &Rule) -> Result<()> {
        if !self.rules.contains(rule) {
            self.rules.push(rule.clone());
        }
        self.save()?;
        rule.add().inspect(|()| tracing::info!(scope = rule.scope, rule = %rule.text(), "added a firewall rule"))
    }

    fn remove(&mut self, rule: &Rule) -> Result<()> {
        rule.remove()?;
        tracing::info!(scope = rule.scope, rule = %rule.text(), "removed a firewall rule");
        self.rules.retain(|recorded_rule| recorded_rule != rule);
        if rule.firewall == Firewall::Ufw {
            self.removed.retain(|other| other != rule);
            self.removed.insert(0, rule.clone());
            self.removed.truncate(REMOVED_RULES_MAX);
        }
        self.save()
    }

    fn remove_all(&mut self, is_selected: impl Fn(&&Rule) -> bool) -> Result<()> {
        self.rules.clone().iter().filter(is_selected).try_for_each(|rule| self.remove(rule))
    }

    /// Reconciles the rules for published ports. Returns true if nothing had to change. A rule that shadows a denial is removed, and
    /// the next round adds it behind that.
    fn reconcile_openings(&mut self, reading: &Reading, ports: &BTreeSet<HostPort>) -> Result<bool> {
        let (ruleset, mut wanted) = (&reading.all, reading.operators.openings(ports));
        let exceeds_limit = wanted.len() > RULES_MAX;
        wanted.truncate(RULES_MAX);
        let recorded = self.rules.iter().filter(|rule| rule.firewall == ruleset.firewall && rule.last_port.is_some());
        let obsolete =
            Vec::from_iter(recorded.filter(|it| !wanted.contains(it) || shadows_denial(ruleset, it)).cloned());
        wanted.retain(|rule| !ruleset.has(rule));
        obsolete.iter().take(BATCH).try_for_each(|rule| self.remove(rule))?;
        wanted.iter().take(BATCH).try_for_each(|rule| self.add(rule))?;
        let is_unchanged = obsolete.is_empty() && wanted.is_empty();
        if is_unchanged && exceeds_limit {
            let message =
                format!("the published ports need more than {RULES_MAX} rules: add rules for their ranges yourself");
            return Err(Error::new(ErrorKind::NotSupported, message));
        }
        Ok(is_unchanged)
    }

    /// Reconciles the rules for the swarm and its proxy. Returns true if nothing had to change.
    fn reconcile_swarm(&mut self, reading: &Reading, member: &Member, gate: &Gate) -> Result<bool> {
        let ruleset = &reading.all;
        if let Some(allowed_rules) = &mut self.ceiling {
            // A port that the earlier version opened, and the operator has since closed, stays closed.
            let is_new = |rule: &&Rule| rule.is_open_to_all() && ruleset.has(rule) && !allowed_rules.contains(rule);
            let open_to_all_rules: Vec<Rule> = self.rules.iter().filter(is_new).cloned().collect();
            allowed_rules.extend(open_to_all_rules);
        }
        let (mut flows, mut ceiling) = (member.flows_on_host()?, self.ceiling.clone());
        if self.may_open_proxy && !load::<Installation>(INSTALLATION)?.is_some_and(|it| it.no_proxy_firewall) {
            let mut proxy_flows = proxy_flows(member)?;
            proxy_flows.retain(|flow| {
                let (port, rule) = (flow.port.published(), ruleset.rule_for(flow));
                port.filter(|port| !gate.exempt.contains_key(&label(*port))).is_none_or(|port| {
                    reading.operators.deciding_entry(port).is_none() && !shadows_denial(ruleset, &rule)
                })
            });
            ceiling
                .iter_mut()
                .for_each(|allowed| allowed.extend(proxy_flows.iter().map(|flow| ruleset.rule_for(flow))));
            flows.extend(proxy_flows);
        }
        let (openings, recorded): (Vec<Rule>, _) = self.rules.iter().cloned().partition(|it| it.last_port.is_some());
        let mut plan = plan(&ruleset.without(&openings), &flows, &recorded, ceiling.as_deref());
        if !member.is_complete || member.proxy_ports.is_none() {
            plan.remove.clear();
        }
        plan.add.iter().take(BATCH).try_for_each(|rule| self.add(rule))?;
        plan.remove.iter().take(BATCH).try_for_each(|rule| self.remove(rule))?;
        let is_unchanged = plan.add.is_empty() && plan.remove.is_empty();
        if is_unchanged && plan.exceeds_limit {
            let message = format!("the nodes need more than {RULES_MAX} rules: add rules for their subnets yourself");
            return Err(Error::new(ErrorKind::NotSupported, message));
        }
        Ok(is_unchanged)
    }
}

pub(super) fn load<T: DeserializeOwned>(path: impl AsRef<Path>) -> Result<Option<T>> {
    files::load(path.as_ref()).map_err(|error| Error::new(ErrorKind::Internal, chain_of(&error)))
}

/// The rules that skep has added.
pub(super) fn list_rules() -> Result<Vec<Rule>> {
    Ok(Record::load()?.unwrap_or_default().rules)
}

/// Whether skep may add rules to the firewall.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    Granted,
    /// skep was installed with `--no-firewall`, so the firewall's default policy holds for published ports too.
    Refused,
    /// skep is not installed, so no agent may be there to open a port.
    Unknown,
}

pub(super) fn permission() -> Result<Permission> {
    Ok(match load::<Installation>(INSTALLATION)?.filter(|_| is_in_host_network()) {
        None => Permission::Unknown,
        Some(installation) if installation.no_firewall => Permission::Refused,
        Some(_) => Permission::Granted,
    })
}

/// Applies one batch of rule changes. Returns true if nothing had to change.
pub(super) fn reconcile(engine: &Engine, readings: &[Reading], gate: &Gate, member: Option<&Member>) -> Result<bool> {
    let (_lock, mut record) = Record::lock_and_load(engine)?;
    // The node may have left the swarm while this call waited for the lock.
    let (member, run_root) = (member.filter(|_| engine.is_in_swarm()), &engine.roots().run_root);
    let has_other_owner = !record.rules.is_empty() && record.run_root.as_ref().is_some_and(|owner| owner != run_root);
    if record.is_used_by_other_node(engine) || has_other_owner && member.is_none() {
        return Ok(true);
    }
    record.run_root = Some(run_root.clone());
    if !record.may_open_proxy && member.is_some_and(|it| it.proxy_ports.as_ref().is_some_and(Vec::is_empty)) {
        record.may_open_proxy = true;
        record.save()?;
    }
    let (mut ports, mut is_unchanged) = (engine.exposed_ports()?, true);
    if permission_to_publish()? != Permission::Granted {
        ports.clear();
    }
    for reading in readings {
        is_unchanged &= member.map_or(Ok(true), |member| record.reconcile_swarm(reading, member, gate))?
            && record.reconcile_openings(reading, &ports)?;
    }
    Ok(is_unchanged)
}

impl Engine {
    /// Removes the swarm's rules from firewalld and ufw if this node is in no swarm. Blocks.
    ///
    /// # Errors
    /// The firewall rejects a change, or the record of skep's rules cannot be used. Calling this function again resumes the removal.
    pub fn close_unused_swarm_ports(&self) -> Result<()> {
        if permission()? != Permission::Granted {
            return Ok(());
        }
        let (_record_file_lock, mut rule_record) = Record::lock_and_load(self)?;
        if self.is_in_swarm()
            || rule_record.run_root.as_ref().is_some_and(|owner_run_root| *owner_run_root != self.roots().run_root)
        {
            return Ok(());
        }
        (rule_record.ceiling, rule_record.may_open_proxy) = (None, true);
        rule_record.save()?;
        rule_record.remove_all(|rule| rule.last_port.is_none())
    }

    /// Removes skep's rules from firewalld and ufw, after [`Self::shut_down`]. Blocks.
    ///
    /// # Errors
    /// Same errors as [`Self::close_unused_swarm_ports`].
    pub fn close_swarm_ports(&self) -> Result<()> {
        if !is_in_host_network() || ![INSTALLATION, RECORD].iter().any(|path| Path::new(path).exists()) {
            return Ok(());
        }
        Record::lock_and_load(self)?.1.remove_all(|_| true)?;
        // A swarm member needs the record of its rules to open the same ports after skep is reinstalled.
        if !self.is_in_swarm() {
            files::remove_replaced(Path::new(RECORD))?;
        }
        Ok(files::remove_file(Path::new(LOCK))?)
    }
}
