//! `swarm upgrade`: plans which nodes get a release's binary and in which order, and upgrades one node.
//!
//! The upgrade stores no progress. Each plan is derived from the checksums that the nodes report, so an upgrade that failed or was killed
//! continues when it is run again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use skep_cluster_api::{BinaryStatus, QuorumRequest};
use skep_cluster_model::executor::Rollback;
use skep_common::release::series;
use tokio::time::{Instant, sleep, timeout};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::docker::node::Node;
use crate::error::{Error, Result, chain_of};
use crate::installation::release::{Binary, Release};
use crate::swarm::membership::too_old::RESTART_CONTAINERS;
use crate::swarm::nodes::ListNodes;

/// How many nodes are asked for their status at a time, and how long each may take.
const STATUS_CONCURRENCY: usize = 32;
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a restarting node is polled, and how long one poll may take.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
const RECHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The extra time that a node gets to come back with its old binary, after the timeout for the new binary has expired.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(90);

/// A node's position in the upgrade order. The leader is last, so that there is only one election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Not a manager.
    Worker,
    /// A manager that is not the Raft leader.
    Follower,
    /// The manager that is the Raft leader.
    Leader,
}

/// The upgrade action for a node.
#[derive(Debug, Clone)]
pub enum Action {
    /// The node already runs the target release.
    None,
    /// Send the binary, then restart the agent.
    Install(Binary),
    /// The binary is installed: restart the agent.
    Restart(Binary),
    /// The node cannot be upgraded from here; holds the reason and the remedy.
    Skip(String),
}

/// One node's entry in an upgrade plan.
#[derive(Debug, Clone)]
pub struct Step {
    /// The node's id.
    pub node_id: String,
    /// The node's host name.
    pub hostname: String,
    /// The node's position in the upgrade order.
    pub rank: Rank,
    /// The skep version that the node runs.
    pub version: String,
    /// The upgrade action for the node.
    pub action: Action,
}

/// The steps of an upgrade, and what the operator should know before it.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// One upgrade step for each node, in upgrade order.
    pub steps: Vec<Step>,
    /// Warnings about nodes that have rolled back, or that run another build of the release, and about services whose placement changes.
    pub warnings: Vec<String>,
}

/// The state of a node after its restart was requested.
enum Progress {
    Upgraded,
    RolledBack(String),
    Waiting(String),
}

impl Swarm {
    /// Asks every node which binary it has, verifies the release, and returns the steps in order. Changes nothing.
    ///
    /// # Errors
    /// A node or a container is too old for the release, a node that is Ready does not answer, or the release is damaged or lacks a
    /// node's architecture.
    pub async fn plan_upgrade(&self, release: &Release) -> Result<Plan> {
        self.check_nodes_not_too_old().await?;
        self.engine().check_containers_not_too_old()?;
        let is_autolocked = self.fetch_cluster_object().await?.spec.is_some_and(|spec| spec.autolock);
        let nodes = stream::iter(self.list_nodes(&ListNodes::default()).await?);
        let fetch_status = |node: Node| async move {
            let status = if is_node_ready(&node) { Some(self.fetch_settled_status(&node).await) } else { None };
            (node, status)
        };
        let statuses: Vec<_> = nodes.map(fetch_status).buffered(STATUS_CONCURRENCY).collect().await;
        let (mut binaries_by_arch, mut upgrade_plan) = (BTreeMap::new(), Plan::default());
        for (node, status) in statuses {
            let upgrade_rank = node_upgrade_rank(&node);
            let action = match status.transpose()? {
                None => Action::Skip("it is down; run the upgrade again when it is back".to_owned()),
                Some((status, rollback_state)) => {
                    check_containers_survive(&node, &status, release.version())?;
                    let binary = match binaries_by_arch.entry(status.architecture.clone()) {
                        Entry::Occupied(cached_binary) => cached_binary.into_mut(),
                        Entry::Vacant(vacant) => vacant.insert(release.binary(&status.architecture)?),
                    };
                    let action = choose_upgrade_action(
                        &status,
                        release.version(),
                        binary,
                        is_autolocked && upgrade_rank != Rank::Worker,
                    );
                    let warnings = [
                        rollback_warning(&status, &rollback_state),
                        other_build_warning(&status, release.version(), binary),
                    ];
                    upgrade_plan
                        .warnings
                        .extend(warnings.iter().flatten().map(|warning| format!("{}: {warning}", node.hostname())));
                    action
                }
            };
            let version = node.description.engine.engine_version.clone().unwrap_or_default();
            upgrade_plan.steps.push(Step {
                // A node whose join has failed has no name.
                hostname: if node.hostname().is_empty() { &node.id } else { node.hostname() }.to_owned(),
                node_id: node.id,
                rank: upgrade_rank,
                version,
                action,
            });
        }
        if upgrade_plan.steps.iter().any(|step| matches!(step.action, Action::Install(_) | Action::Restart(_))) {
            upgrade_plan.warnings.extend(self.placement_changes().await?);
        }
        upgrade_plan.steps.sort_by(|a, b| (a.rank, &a.hostname).cmp(&(b.rank, &b.hostname)));
        Ok(upgrade_plan)
    }

    /// Upgrades the node that `upgrade_step` names, and waits until it is Ready with the new binary. `time_limit` bounds the transfer and
    /// the restart. A rollback gets 90 seconds more.
    ///
    /// # Errors
    /// The node refuses the binary, a manager's restart would cost the quorum, or the node returns to its old binary or does
    /// not come back in time.
    pub async fn upgrade_node(&self, upgrade_step: &Step, time_limit: Duration) -> Result<()> {
        let (Action::Install(binary) | Action::Restart(binary)) = &upgrade_step.action else { return Ok(()) };
        let timeout_error =
            |problem: &str| Error::new(ErrorKind::Timeout, format!("{problem} within {} s", time_limit.as_secs()));
        let wait_timeout = time_limit.saturating_add(ROLLBACK_TIMEOUT);
        let recovery_hint = "see `journalctl -u skep-agent -u skep-upgrade-watchdog` there";
        if matches!(upgrade_step.action, Action::Install(_)) {
            // Check the quorum before the transfer too, so that a failed check leaves no untested binary installed.
            self.require_quorum_without(upgrade_step).await?;
            let install_call =
                self.client().install_binary(&upgrade_step.node_id, &binary.sha256, binary.content.clone());
            timeout(time_limit, install_call).await.map_err(|_| timeout_error("the binary was not transferred"))??;
        }
        self.require_quorum_without(upgrade_step).await?;
        let restart_call = self.client().restart_agent(&upgrade_step.node_id, time_limit);
        match timeout(wait_timeout, restart_call).await.map_err(|_| timeout_error("it did not answer"))? {
            // Ignore `Unavailable`, because the agent may exit before it has sent its response.
            Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error.into()),
            _ => {}
        }
        match self.wait_for_restart(upgrade_step, binary, wait_timeout).await {
            Progress::Upgraded => Ok(()),
            Progress::RolledBack(message) => Err(Error::new(ErrorKind::Internal, message)),
            Progress::Waiting(state) => {
                let timeout_error = timeout_error("it was not Ready with the new binary");
                Err(Error::new(
                    ErrorKind::Timeout,
                    format!("{timeout_error}: {state}. Its containers keep running; {recovery_hint}"),
                ))
            }
        }
    }

    /// Checks that an upgraded node is Ready with the new binary, and returns its agent's process ID. If that is not `earlier_pid`, the agent
    /// has died in between.
    ///
    /// # Errors
    /// The node does not recover within half a minute, as it does after an election, or its agent has restarted.
    pub async fn confirm_upgraded(&self, step: &Step, earlier_pid: Option<u32>) -> Result<Option<u32>> {
        let (Action::Install(binary) | Action::Restart(binary)) = &step.action else { return Ok(None) };
        let failure = match self.wait_for_restart(step, binary, RECHECK_TIMEOUT).await {
            Progress::RolledBack(state) | Progress::Waiting(state) => state,
            Progress::Upgraded => match self.client().agent_pid_on(&step.node_id).await? {
                pid if earlier_pid.is_none_or(|_| pid == earlier_pid) => return Ok(pid),
                _ => "its new agent has restarted".to_owned(),
            },
        };
        Err(Error::new(ErrorKind::Unavailable, format!("{failure}; see `journalctl -u skep-agent` there")))
    }

    async fn fetch_upgrade_status(&self, node_id: &str) -> Result<(BinaryStatus, Rollback)> {
        let status = timeout(STATUS_TIMEOUT, self.client().upgrade_status(node_id)).await;
        Ok(status.map_err(|_| Error::new(ErrorKind::Timeout, "no answer in time"))??)
    }

    /// Fetches the node's upgrade status. If an interrupted command left an upgrade in progress there, first waits for its outcome.
    async fn fetch_settled_status(&self, node: &Node) -> Result<(BinaryStatus, Rollback)> {
        let (name, started_at) = (node.hostname(), Instant::now());
        while started_at.elapsed() < STATUS_TIMEOUT {
            match self.fetch_upgrade_status(&node.id).await {
                Ok((_, Rollback::Armed)) => sleep(POLL_INTERVAL).await,
                Ok(upgrade_status) => return Ok(upgrade_status),
                Err(error) => {
                    return Err(
                        error.because(format!("cannot reach node {name} on port 7946/tcp; nothing was changed"))
                    );
                }
            }
        }
        Err(Error::conflict(format!("an earlier upgrade of node {name} is still in progress; try again later")))
    }

    /// Waits for the node's agent to restart and returns the outcome, or the node's last known state once `time_limit` has passed.
    async fn wait_for_restart(&self, upgrade_step: &Step, binary: &Binary, time_limit: Duration) -> Progress {
        let started_at = Instant::now();
        loop {
            let progress = match timeout(POLL_TIMEOUT, self.fetch_progress(upgrade_step, binary)).await {
                Ok(progress) => progress.unwrap_or_else(|error| Progress::Waiting(chain_of(&error))),
                Err(_) => Progress::Waiting("it does not answer".to_owned()),
            };
            if !matches!(progress, Progress::Waiting(_)) || started_at.elapsed() >= time_limit {
                return progress;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn fetch_progress(&self, upgrade_step: &Step, binary: &Binary) -> Result<Progress> {
        let report_waiting = |state: &str| Ok(Progress::Waiting(state.to_owned()));
        let (status, rollback_state) = self.fetch_upgrade_status(&upgrade_step.node_id).await?;
        if let Rollback::Performed(reason) = &rollback_state {
            let message = describe_rollback(&status, reason);
            return match status.is_connected {
                true => Ok(Progress::RolledBack(message)),
                false => report_waiting(&format!("{message}; the old agent has not connected either")),
            };
        }
        if status.running_sha256 != binary.sha256 {
            return report_waiting("it still runs the old binary");
        }
        if !status.is_connected || rollback_state == Rollback::Armed {
            return report_waiting("the new agent has not connected to the swarm");
        }
        let node = self.node(&upgrade_step.node_id).await?;
        let reachability = node.manager_status.as_ref().map(|manager| manager.reachability.as_deref());
        match is_node_ready(&node)
            && !node.is_restart_pending()
            && reachability.is_none_or(|it| it == Some("reachable"))
        {
            true => Ok(Progress::Upgraded),
            false => {
                report_waiting("the new agent has connected, but `skep node ls` does not show it as Ready or Reachable")
            }
        }
    }

    /// Fails if restarting this manager would lose the quorum because other managers are unresponsive. A healthy swarm of one or two
    /// managers passes, because it loses the quorum during any restart.
    async fn require_quorum_without(&self, upgrade_step: &Step) -> Result<()> {
        if upgrade_step.rank == Rank::Worker {
            return Ok(());
        }
        let managers = self.client().quorum(QuorumRequest {}).await?.managers;
        let other_managers = managers.iter().filter(|manager| manager.node_id != upgrade_step.node_id);
        let (reachable_managers, unresponsive_managers): (Vec<_>, Vec<_>) =
            other_managers.partition(|manager| manager.silence.is_empty());
        if unresponsive_managers.is_empty() || reachable_managers.len() * 2 > managers.len() {
            return Ok(());
        }
        let unresponsive_managers: Vec<&str> =
            unresponsive_managers.iter().map(|manager| manager.hostname.as_str()).collect();
        Err(Error::conflict(format!(
            "restarting this manager would cost the quorum, because {} does not answer: bring it back or demote it",
            unresponsive_managers.join(", ")
        )))
    }
}

fn describe_rollback(status: &BinaryStatus, reason: &str) -> String {
    let package_hint =
        "; the package manager still lists the new version, so reinstall the package that you want there";
    format!("rolled back to {}, because {reason}{}", status.version, if status.is_packaged { package_hint } else { "" })
}

/// Fails if the release is the next one, which does not work with the containers that the node has kept from the one before its own.
fn check_containers_survive(node: &Node, status: &BinaryStatus, version: &str) -> Result<()> {
    if status.outdated_containers.is_empty() || series(version) <= series(&status.version) {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "containers {} on node {} were started by a release that is too old for {version}: {RESTART_CONTAINERS}",
        status.outdated_containers.join(", "),
        node.hostname()
    )))
}

fn rollback_warning(status: &BinaryStatus, rollback: &Rollback) -> Option<String> {
    let Rollback::Performed(reason) = rollback else { return None };
    Some(format!("its last upgrade was {}", describe_rollback(status, reason)))
}

fn other_build_warning(status: &BinaryStatus, version: &str, binary: &Binary) -> Option<String> {
    (status.version == version && status.running_sha256 != binary.sha256).then(|| {
        format!(
            "it runs another build of {version}, which may be the newer one: compare the commits in `skep --version`"
        )
    })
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
    let parse_version =
        |version: &str| version.split(['.', '-']).map_while(|part| part.parse().ok()).collect::<Vec<u64>>();
    let is_installed = status.installed_sha256 == binary.sha256;
    if is_installed && status.running_sha256 == binary.sha256 {
        Action::None
    } else if parse_version(&status.version) > parse_version(version) {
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
    fn swarm_upgrade_chooses_install_restart_or_skip_from_node_binary_status() {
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
