//! The agent's task that keeps the firewall in step with the swarm and the published ports, and the status that it publishes for commands.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use skep_cluster::node::Vitals;
use skep_cluster_model::executor::NodeNetwork;
use skep_common::blocking::try_blocking;
use skep_common::files::{self, Durability};
use tokio::sync::watch;

use super::flows::{Member, Tunnels};
use super::record::{self, Permission};
use super::{Firewall, is_in_host_network, ufw};
use crate::agent::{FIREWALL_FEATURE, liveness};
use crate::engine::Engine;
use crate::error::{Result, chain_of};

/// How often the node's role, addresses and ports, and the firewall's rules, are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How soon any other change is noticed, such as of an ipset, and a failure is retried.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The recheck interval while firewalld runs, which is expensive to query.
const FIREWALLD_RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long `swarm init` and `swarm join` wait for the firewall rules to be applied.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The outcome of the agent's last firewall reconciliation pass.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Status {
    pid: u32,
    is_settled: bool,
    pub member: Option<Member>,
    pub error: Option<String>,
}

impl Status {
    fn path(engine: &Engine) -> PathBuf {
        engine.roots().run_root.join("swarm/firewall.json")
    }

    /// Reads the published status. Returns `None` unless the currently running agent wrote it.
    pub(super) fn load(engine: &Engine) -> Option<Self> {
        let status: Self = record::load(Self::path(engine)).ok()??;
        (engine.agent_pid() == Some(status.pid.cast_signed())).then_some(status)
    }

    fn publish(&self, engine: &Engine) {
        if let Err(error) = files::store_if_changed(&Self::path(engine), self, Durability::Volatile) {
            tracing::debug!(%error, "cannot write the firewall's status");
        }
    }
}

/// A handle to the firewall monitor. All clones share the same network tables.
#[derive(Clone, Default)]
pub(crate) struct FirewallMonitor {
    tunnels: watch::Sender<Option<Tunnels>>,
    proxy_ports: watch::Sender<Option<Vec<u16>>>,
}

impl FirewallMonitor {
    /// Sets the node's network tables. `network` is `None` when the node leaves the swarm.
    pub(crate) fn set_network(&self, engine: &Engine, network: Option<&NodeNetwork>) {
        if let Some(ports) = engine.publish_proxy_ports(network) {
            self.proxy_ports.send_replace(Some(ports));
        }
        let tunnels = network.and_then(|network| {
            // Each node has an endpoint without a task on each of its networks, which include the ingress network.
            let endpoints = network.tables.endpoints.iter().filter(|endpoint| endpoint.task_id.is_empty());
            let peer_endpoints = endpoints.filter(|endpoint| endpoint.node_addr != network.data_path_addr);
            let peers: BTreeSet<_> = peer_endpoints.filter_map(|endpoint| endpoint.node_addr.parse().ok()).collect();
            Some(Tunnels { port: network.tables.data_path_port.try_into().ok().filter(|port| *port != 0)?, peers })
        });
        self.tunnels
            .send_if_modified(|current_tunnels| std::mem::replace(current_tunnels, tunnels) != *current_tunnels);
    }

    fn member(&self, agent_health: &Vitals) -> Option<Member> {
        let (addresses, tunnels) = (agent_health.member_addresses()?, self.tunnels.borrow().clone());
        Some(Member {
            data_path: addresses.data_path,
            manager: addresses.manager,
            node_port: addresses.node_port,
            control_peers: addresses.peers,
            proxy_ports: self.proxy_ports.borrow().clone(),
            is_complete: addresses.has_session && tunnels.is_some(),
            tunnels,
        })
    }

    pub(crate) async fn run(self, engine: Engine, health: Vitals) {
        if !is_in_host_network() {
            return;
        }
        health.wait_until_started().await;
        let mut network_changes = self.tunnels.subscribe();
        let (mut status, mut next_check_at) = (Status { pid: std::process::id(), ..Status::default() }, Instant::now());
        let mut last_inputs = None;
        loop {
            let (swarm_membership, engine_handle) = (self.member(&health), engine.clone());
            let inputs = try_blocking(move || read_inputs(&engine_handle)).await.ok();
            let is_unchanged = std::mem::replace(&mut last_inputs, inputs) == last_inputs;
            if is_unchanged && swarm_membership == status.member && Instant::now() < next_check_at {
                tokio::time::timeout(POLL_INTERVAL, network_changes.changed()).await.ok();
                continue;
            }
            status.is_settled &= swarm_membership == status.member;
            status.member.clone_from(&swarm_membership);
            status.publish(&engine);
            let engine_handle = engine.clone();
            let recheck_delay = try_blocking(move || run_round(&engine_handle, swarm_membership.as_ref())).await;
            let error = recheck_delay.as_ref().err().map(|error| chain_of(error));
            liveness().set_feature_error(FIREWALL_FEATURE, error.clone());
            let recheck_delay = recheck_delay.unwrap_or(RECHECK_INTERVAL);
            (status.is_settled, status.error, next_check_at) =
                (!recheck_delay.is_zero(), error, Instant::now() + recheck_delay);
            status.publish(&engine);
        }
    }
}

/// The fingerprints of the firewalls, and the published ports if there is a firewall. Blocks.
fn read_inputs(engine: &Engine) -> Result<impl PartialEq + use<>> {
    let fingerprints = [ufw::fingerprint(), skep_net::firewalld_fingerprint()];
    let ports = fingerprints.iter().any(Option::is_some).then(|| engine.exposed_ports()).transpose()?;
    Ok((fingerprints, ports))
}

/// Runs one reconciliation pass, and returns the delay until the next one. The delay is zero after a change.
fn run_round(engine: &Engine, swarm_membership: Option<&Member>) -> Result<Duration> {
    let (readings, gate) = engine.update_gate(&BTreeSet::new(), true)?;
    if swarm_membership.is_none() {
        engine.close_unused_swarm_ports()?;
    }
    let may_change = !readings.is_empty() && record::permission()? == Permission::Granted;
    if may_change && !record::reconcile(engine, &readings, &gate, swarm_membership)? {
        return Ok(Duration::ZERO);
    }
    let has_firewalld = readings.iter().any(|reading| reading.all.firewall == Firewall::Firewalld);
    Ok(if has_firewalld { FIREWALLD_RECHECK_INTERVAL } else { RECHECK_INTERVAL })
}

impl Engine {
    /// Waits until the agent of a new swarm member has tried to open its firewall ports. [`Self::diagnose_firewall`] reports whether it
    /// succeeded.
    pub(crate) async fn wait_for_firewall(&self) {
        if !try_blocking(Firewall::list_active).await.is_ok_and(|firewalls| !firewalls.is_empty()) {
            return;
        }
        let is_pending = |status: Status| !status.is_settled || status.member.is_none_or(|member| !member.is_complete);
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while Status::load(self).is_some_and(is_pending) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL / 20).await;
        }
    }
}
