//! `swarm upgrade`: plans which nodes get a release's binary and in which order, and upgrades one node.
//!
//! It keeps no progress of its own. Each plan comes from the checksums that the nodes report, so an upgrade that failed or was
//! killed continues when it is run again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use skep_cluster::api::{BinaryStatus, QuorumRequest};
use tokio::time::{sleep, timeout};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::docker::node::Node;
use crate::error::{Error, Result};
use crate::nodes::ListNodes;
use crate::release::{Binary, Release};

/// How many nodes are asked for their status at a time, and how long each may take.
const STATUS_CONCURRENCY: usize = 32;
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a restarting node is polled, and how long one poll may take.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's place in the order of an upgrade. The leader is last, so that there is only one election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Not a manager.
    Worker,
    /// A manager that does not lead.
    Follower,
    /// The manager that leads.
    Leader,
}

/// What is done with a node.
#[derive(Debug, Clone)]
pub enum Action {
    /// It already runs the release.
    None,
    /// Send the binary, then restart the agent.
    Install(Binary),
    /// The binary is installed: restart the agent.
    Restart(Binary),
    /// It cannot be upgraded from here: the reason and the remedy.
    Skip(String),
}

/// One node of a plan.
#[derive(Debug, Clone)]
pub struct Step {
    /// The node's id.
    pub node_id: String,
    /// Its host name.
    pub hostname: String,
    /// Its place in the order.
    pub rank: Rank,
    /// The version that it runs.
    pub version: String,
    /// What is done with it.
    pub action: Action,
}

impl Swarm {
    /// Asks every node which binary it has, verifies the release, and returns the steps in order. Changes nothing.
    ///
    /// # Errors
    /// A node that is Ready does not answer, or the release is damaged or lacks a node's architecture.
    pub async fn plan_upgrade(&self, release: &Release) -> Result<Vec<Step>> {
        let is_locked = self.fetch_cluster_object().await?.spec.is_some_and(|spec| spec.autolock);
        let nodes = stream::iter(self.list_nodes(&ListNodes::default()).await?);
        let ask = |node: Node| async move {
            let status = if is_node_ready(&node) { Some(self.fetch_node_binary_status(&node.id).await) } else { None };
            (node, status)
        };
        let statuses: Vec<_> = nodes.map(ask).buffered(STATUS_CONCURRENCY).collect().await;
        let (mut binaries, mut steps) = (BTreeMap::new(), Vec::new());
        for (node, status) in statuses {
            let rank = node_upgrade_rank(&node);
            let action = match status {
                None => Action::Skip("it is down; run the upgrade again when it is back".to_owned()),
                Some(Err(error)) => {
                    let message =
                        format!("cannot reach node {} on port 7946/tcp; nothing was changed", node.hostname());
                    return Err(error.because(message));
                }
                Some(Ok(None)) => Action::Skip(
                    "its version cannot be upgraded remotely; install the release there and restart its agent"
                        .to_owned(),
                ),
                Some(Ok(Some(status))) => {
                    let binary = match binaries.entry(status.architecture.clone()) {
                        Entry::Occupied(known) => known.into_mut(),
                        Entry::Vacant(new) => new.insert(release.binary(&status.architecture)?),
                    };
                    choose_upgrade_action(&status, release.version(), binary, is_locked && rank != Rank::Worker)
                }
            };
            let version = node.description.engine.engine_version.clone().unwrap_or_default();
            steps.push(Step { hostname: node.hostname().to_owned(), node_id: node.id, rank, version, action });
        }
        steps.sort_by(|a, b| (a.rank, &a.hostname).cmp(&(b.rank, &b.hostname)));
        Ok(steps)
    }

    /// Carries out one step, and waits until the node is Ready with the new binary. `limit` bounds the transfer and the restart.
    ///
    /// # Errors
    /// The node refuses the binary, a manager's restart would cost the quorum, or the node does not come back in time.
    pub async fn upgrade_node(&self, step: &Step, limit: Duration) -> Result<()> {
        let (Action::Install(binary) | Action::Restart(binary)) = &step.action else { return Ok(()) };
        let late = |what: &str| Error::new(ErrorKind::Timeout, format!("{what} within {} s", limit.as_secs()));
        if matches!(step.action, Action::Install(_)) {
            let sending = self.client().install_binary(&step.node_id, &binary.sha256, binary.content.clone());
            timeout(limit, sending).await.map_err(|_| late("the binary was not transferred"))??;
        }
        if step.rank != Rank::Worker {
            self.require_quorum_without(&step.node_id).await?;
        }
        match timeout(limit, self.client().restart_agent(&step.node_id)).await.map_err(|_| late("it did not answer"))? {
            // The agent may stop before its answer is out.
            Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error.into()),
            _ => {}
        }
        let returning = async {
            while !matches!(timeout(POLL_TIMEOUT, self.is_node_back_after_upgrade(step, binary)).await, Ok(Ok(true))) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(limit, returning).await.map_err(|_| {
            let error = late("it was not Ready with the new binary");
            error.because("its containers keep running; see `journalctl -u skep-agent` there")
        })
    }

    async fn fetch_node_binary_status(&self, node_id: &str) -> Result<Option<BinaryStatus>> {
        let status = timeout(STATUS_TIMEOUT, self.client().binary_status(node_id)).await;
        Ok(status.map_err(|_| Error::new(ErrorKind::Timeout, "no answer in time"))??)
    }

    async fn is_node_back_after_upgrade(&self, step: &Step, binary: &Binary) -> Result<bool> {
        let status = self.fetch_node_binary_status(&step.node_id).await?.unwrap_or_default();
        if status.running_sha256 != binary.sha256 || !status.is_connected {
            return Ok(false);
        }
        let node = self.node(&step.node_id).await?;
        let reachability = node.manager_status.as_ref().map(|manager| manager.reachability.as_deref());
        Ok(is_node_ready(&node) && !node.is_restart_pending() && reachability.is_none_or(|it| it == Some("reachable")))
    }

    /// One or two managers have no quorum during any restart. With more, it is avoidable.
    async fn require_quorum_without(&self, node_id: &str) -> Result<()> {
        let managers = self.client().quorum(QuorumRequest {}).await?.managers;
        let others = managers.iter().filter(|manager| manager.node_id != node_id);
        let (answering, silent): (Vec<_>, Vec<_>) = others.partition(|manager| manager.silence.is_empty());
        if silent.is_empty() || answering.len() * 2 > managers.len() {
            return Ok(());
        }
        let silent: Vec<&str> = silent.iter().map(|manager| manager.hostname.as_str()).collect();
        Err(Error::conflict(format!(
            "restarting this manager would cost the quorum, because {} does not answer: bring it back or demote it",
            silent.join(", ")
        )))
    }
}

fn is_node_ready(node: &Node) -> bool {
    node.status.state.as_deref() == Some("ready")
}

fn node_upgrade_rank(node: &Node) -> Rank {
    match &node.manager_status {
        None => Rank::Worker,
        Some(manager) if manager.leader == Some(true) => Rank::Leader,
        Some(_) => Rank::Follower,
    }
}

fn choose_upgrade_action(status: &BinaryStatus, version: &str, binary: &Binary, needs_unlock: bool) -> Action {
    let numbers = |version: &str| version.split(['.', '-']).map_while(|part| part.parse().ok()).collect::<Vec<u64>>();
    let is_installed = status.installed_sha256 == binary.sha256;
    if is_installed && status.running_sha256 == binary.sha256 {
        Action::None
    } else if numbers(&status.version) > numbers(version) {
        Action::Skip(format!("it runs a newer version than {version}, which may not read its state"))
    } else if !is_installed && status.is_packaged {
        Action::Skip(format!("a package owns its binary; install the package of {version} there, and run this again"))
    } else if needs_unlock {
        let reason =
            "the swarm is autolocked; install the release there, restart its agent and run `skep swarm unlock`";
        Action::Skip(reason.to_owned())
    } else if is_installed {
        Action::Restart(binary.clone())
    } else {
        Action::Install(binary.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_action_follows_from_what_a_node_runs_and_has_installed() {
        let binary = Binary { content: bytes::Bytes::new(), sha256: "new".into() };
        let action = |version: &str, running: &str, installed: &str, is_packaged, needs_unlock| {
            let (version, running_sha256, installed_sha256) = (version.into(), running.into(), installed.into());
            let status = BinaryStatus { version, running_sha256, installed_sha256, is_packaged, ..Default::default() };
            choose_upgrade_action(&status, "0.9.0", &binary, needs_unlock)
        };
        let skips = |action, text: &str| matches!(action, Action::Skip(reason) if reason.contains(text));
        assert!(matches!(action("0.9.0", "new", "new", true, true), Action::None));
        assert!(matches!(action("0.2.0", "old", "old", false, false), Action::Install(_)));
        assert!(matches!(action("0.2.0", "old", "new", true, false), Action::Restart(_)));
        assert!(skips(action("0.2.0", "old", "old", true, false), "a package owns"));
        assert!(skips(action("0.2.0", "old", "new", false, true), "autolocked"));
        assert!(skips(action("0.10.0", "newer", "newer", false, false), "newer version"));
    }
}
