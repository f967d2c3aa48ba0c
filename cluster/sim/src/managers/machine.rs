//! A manager's simulated host, with a minimal stand-in for the agent that restarts it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skep_cluster::node::{self, NodeError, SimManager};
use skep_cluster_model::env::{AgentEnv, Clock, Random, SeededRng};
use skep_cluster_model::testing::clock::VirtualClock;
use skep_cluster_model::{Node, NodeRole};
use skep_cluster_store::raft::RaftError;
use skep_cluster_store::testing::disk::Disk;
use skep_cluster_store::{Store, View};
use skep_cluster_transport::{Caller, Peers};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::SNAPSHOT_INTERVAL;
use super::clients::value;
use super::network::{Network, Running};

/// The state shared by all hosts.
#[derive(Debug, Clone)]
pub(super) struct Shared {
    /// Whether fault injection is off.
    pub(super) calm: watch::Sender<bool>,
    /// Nodes are promoted and demoted in this run.
    pub(super) roles_change: watch::Sender<bool>,
    /// The service that each call has written to.
    written: Arc<Mutex<BTreeMap<u64, String>>>,
    /// The first invariant violation.
    wrong: Arc<Mutex<Option<String>>>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            calm: watch::Sender::new(true),
            roles_change: watch::Sender::new(false),
            written: Arc::default(),
            wrong: Arc::default(),
        }
    }
}

impl Shared {
    /// Checks that no call creates two services.
    fn note(&self, view: &View) {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        for service in view.services().values() {
            let id = service.id.as_str();
            let first = written.entry(value(&service.spec.annotations.labels)).or_insert_with(|| id.to_owned());
            if first != id {
                self.complain(format!("one call has made two services: {first} and {id}"));
            }
        }
    }

    fn complain(&self, reason: String) {
        self.wrong.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(reason);
    }

    /// # Errors
    /// The first invariant violation.
    pub(super) fn check(&self) -> Result<(), String> {
        self.wrong.lock().unwrap_or_else(PoisonError::into_inner).clone().map_or(Ok(()), Err)
    }
}

/// One manager's host. Clones share state.
#[derive(Clone)]
pub(super) struct Machine {
    pub(super) caller: Caller,
    pub(super) dir: PathBuf,
    pub(super) disk: Disk,
    pub(super) clock: VirtualClock,
    pub(super) rng: Arc<SeededRng>,
    pub(super) network: Network,
    pub(super) shared: Shared,
}

impl Machine {
    pub(super) fn addr(&self) -> String {
        self.caller.addr.map(|addr| addr.to_string()).unwrap_or_default()
    }

    pub(super) fn lose_power(&self) {
        if let Some(running) = self.network.running(&self.addr()) {
            self.disk.lose_power(&running.power);
        }
    }

    /// Restarts the manager whenever it stops, unless it rejects its stored files.
    pub(super) async fn keep(self) {
        loop {
            match self.start().await {
                Ok(running) => {
                    // Cancel safe: the manager is stopped below when it has lost its membership.
                    tokio::select! {
                        biased;
                        () = self.watch(&running) => {}
                        () = self.wait_for_removal(&running) => {
                            running.manager.stop().await;
                            running.power.cancel();
                            self.disk.erase();
                            tracing::info!(manager = %self.caller.node_id, "is a worker");
                            while self.record().await.role != NodeRole::Manager {}
                        }
                    }
                    tracing::info!(manager = %self.caller.node_id, "has ended");
                }
                // Disk errors are expected. A power cut cannot cause any other error.
                Err(NodeError::Raft(error @ (RaftError::File { .. } | RaftError::Core(_)))) => {
                    tracing::info!(%error, "does not start");
                }
                Err(error) => {
                    let reason = skep_cluster_model::error::format_error_chain(&error);
                    return self.shared.complain(format!("{} does not start again: {reason}", self.caller.node_id));
                }
            }
            let mut calm = self.shared.calm.subscribe();
            let pause = self.clock.sleep(Duration::from_millis(self.rng.number() % 8000));
            // Cancel safe: both arms only wait.
            tokio::select! {
                biased;
                _ = calm.wait_for(|calm| *calm) => {}
                () = pause => {}
            }
            self.clock.sleep(Duration::from_millis(500)).await;
        }
    }

    /// This node's record on the leader, after a pause and as soon as a leader is reachable, as an agent's session would deliver it.
    async fn record(&self) -> Arc<Node> {
        loop {
            self.clock.sleep(Duration::from_millis(500)).await;
            let Some(leader) = self.network.leader_for(&self.addr()) else { continue };
            // A leader serves sessions only once it has applied the whole log.
            let raft = leader.manager.raft();
            if raft.read_barrier().await.is_ok()
                && let Some(node) = raft.view().nodes().get(&self.caller.node_id)
            {
                return node.clone();
            }
        }
    }

    /// Returns when the node learns that it was demoted, or demoted and promoted again.
    async fn wait_for_removal(&self, running: &Running) {
        let mut roles_change = self.shared.roles_change.subscribe();
        roles_change.wait_for(|change| *change).await.ok();
        loop {
            let node = self.record().await;
            if node.role == NodeRole::Worker || running.manager.was_removed(&node).await {
                return;
            }
        }
    }

    async fn start(&self) -> Result<Running, NodeError> {
        let (power, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (network, caller, host_power) = (self.network.clone(), self.caller.clone(), power.clone());
        let host = node::SimManagerHost {
            dir: self.dir.clone(),
            disk: Arc::new(self.disk.mounted(power.clone(), tasks.clone())),
            peers: Arc::new(Peers::with_connector(move |to| network.channel(&caller, &host_power, to))),
            executor: Arc::new(skep_cluster_model::testing::Machine::new(self.caller.node_id.as_str())),
            env: AgentEnv::simulated(Arc::new(self.clock.clone()), self.rng.clone()),
            snapshot_interval: SNAPSHOT_INTERVAL,
        };
        let running = Running { manager: SimManager::start(host).await?, power, tasks };
        self.network.listen(&self.addr(), running.clone());
        Ok(running)
    }

    /// Returns when the host loses power, or when Raft has stopped and the manager with it.
    async fn watch(&self, running: &Running) {
        let raft = running.manager.raft();
        let (mut views, mut leadership) = (raft.watch(), raft.leadership());
        let has_failed = loop {
            self.shared.note(&views.borrow_and_update());
            // Cancel safe: all arms only wait.
            tokio::select! {
                biased;
                () = running.power.cancelled() => break false,
                _ = leadership.wait_for(|now| now.failed.is_some()) => break true,
                changed = views.changed() => if changed.is_err() { break true },
            }
        };
        if has_failed {
            running.manager.stop().await;
            running.power.cancel();
        } else {
            // Without power, the manager's remaining work has no effect.
            let manager = running.manager.clone();
            running.tasks.spawn(async move { manager.stop().await });
        }
    }
}
