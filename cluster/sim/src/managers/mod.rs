//! Deterministic simulation of real managers, in one thread and virtual time: Raft, its files, the leader proxy, the
//! control API and the reconcilers, over a network and disks with seeded faults. The clients' responses and the final
//! state must be consistent.

mod clients;
#[cfg(test)]
mod firewalls;
#[cfg(test)]
mod ill_leader;
mod machine;
mod membership;
mod network;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prost::Message;
use skep_cluster::node::bootstrap_managers;
use skep_cluster_api::{ClusterSpec, NodeRole};
use skep_cluster_model::env::{AgentEnv, Clock, Random, SeededRng};
use skep_cluster_model::testing::clock;
pub(crate) use skep_cluster_model::testing::clock::VirtualClock;
use skep_cluster_model::{Mode, NodeId};
pub(crate) use skep_cluster_store::testing::disk::{Disk, DiskFault};
use skep_cluster_store::{Store, View};
use skep_cluster_transport::Caller;
use skep_common::duration::SECOND_NS;
use tokio::task::JoinSet;

use clients::{Calls, Client};
use machine::{Machine, Shared};
use network::{Network, Running};

const CLIENTS: usize = 5;
const CALLS: usize = 24;
/// Entries between two snapshots: few, so that managers that were down need a snapshot.
const SNAPSHOT_INTERVAL: u64 = 20;
/// The maximum time to converge after all faults are cleared.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(180);

/// Statistics of one simulation run.
#[derive(Debug, Clone, Copy)]
pub struct Life {
    /// The number of managers.
    pub managers: usize,
    /// Simulated seconds.
    pub seconds: u64,
    /// The number of injected faults.
    pub faults: usize,
    /// Calls that observed the state or may have changed it.
    pub calls: usize,
    /// Calls with an unknown outcome.
    pub unknown: usize,
    /// Entries in the Raft log.
    pub entries: u64,
}

impl std::fmt::Display for Life {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { managers, seconds, faults, calls, unknown, entries } = self;
        write!(
            f,
            "{managers} managers, {seconds} s of their time, {faults} faults, {calls} calls ({unknown} without a known end), \
             {entries} entries"
        )
    }
}

/// Runs the simulation for `seed`.
///
/// # Errors
/// The inconsistency that was found.
pub fn live(seed: u64) -> Result<Life, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let outcome = runtime.block_on(async {
        // Every other seed has a spare node, and changes of membership among its faults.
        let spares = u8::from(seed.is_multiple_of(2));
        let swarm = Swarm::found_with(seed, spares).await?;
        if spares > 0 {
            swarm.begin_with_a_worker().await?;
        }
        swarm.live().await
    });
    runtime.shutdown_background();
    outcome
}

struct Swarm {
    hosts: Vec<Machine>,
    network: Network,
    shared: Shared,
    rng: Arc<SeededRng>,
    clock: Arc<dyn Clock>,
    keepers: JoinSet<()>,
    /// The managers' non-Raft files.
    _files: tempfile::TempDir,
}

impl Swarm {
    /// Starts three or five managers and `spares` more, and waits until all of them vote.
    async fn found_with(seed: u64, spares: u8) -> Result<Self, String> {
        let rng = Arc::new(SeededRng::new(seed));
        let fork_rng = || Arc::new(SeededRng::new(rng.number()));
        let clock: Arc<dyn Clock> = Arc::new(VirtualClock::new());
        // Prefer a tmpfs, because these files are fsynced.
        let files = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let files = files.map_err(|error| error.to_string())?;
        let network = Network::new(fork_rng(), clock.clone());
        let shared = Shared::default();
        let count = if rng.number().is_multiple_of(4) { 5 + spares } else { 3 + spares };
        let hosts: Vec<Machine> = (1..=count)
            .map(|number| {
                let caller = Caller {
                    node_id: NodeId::from(format!("manager{number}").as_str()),
                    role: NodeRole::Manager,
                    cluster_id: "swarm".into(),
                    addr: Some(([10, 0, 0, number], skep_cluster_transport::DEFAULT_PORT).into()),
                };
                let clock = VirtualClock::new();
                let disk = Disk::new(fork_rng(), Arc::new(clock.clone()));
                let dir = files.path().join(caller.node_id.as_str());
                Machine { caller, dir, disk, clock, rng: fork_rng(), network: network.clone(), shared: shared.clone() }
            })
            .collect();
        let dirs: Vec<_> = hosts.iter().map(|host| (host.dir.clone(), host.caller.clone())).collect();
        let spec = ClusterSpec { snapshot_interval: SNAPSHOT_INTERVAL, ..ClusterSpec::default() };
        bootstrap_managers(&dirs, spec, &AgentEnv::simulated(clock.clone(), fork_rng()))
            .map_err(|error| error.to_string())?;
        let keepers = JoinSet::new();
        let mut swarm = Self { hosts, network, shared, rng, clock, keepers, _files: files };
        for host in &swarm.hosts {
            swarm.keepers.spawn(host.clone().keep());
            // Wait for a leader, or the other managers would query each other for one.
            swarm.wait("one manager leads", |all| all.iter().any(|one| one.manager.raft().is_leader())).await?;
        }
        swarm.wait("all managers vote", |running| voters(running) == swarm.hosts.len()).await?;
        Ok(swarm)
    }

    async fn live(self) -> Result<Life, String> {
        self.shared.calm.send_replace(false);
        let calls = Arc::new(Mutex::new(Calls::default()));
        let client = |number| Client {
            number,
            managers: self.hosts.iter().map(|host| host.caller.clone()).collect(),
            network: self.network.clone(),
            calls: calls.clone(),
            rng: Arc::new(SeededRng::new(self.rng.number())),
            clock: self.clock.clone(),
        };
        let mut clients = JoinSet::new();
        (0..CLIENTS).for_each(|number| drop(clients.spawn(client(number).run(CALLS))));
        let judge = client(CLIENTS);
        let mut faults = 0;
        while !clients.is_empty() {
            // Cancel safe: both arms only wait.
            tokio::select! {
                biased;
                Some(ended) = clients.join_next() => ended.map_err(|error| error.to_string())??,
                () = self.clock.sleep(Duration::from_millis(300 + self.rng.number() % 4000)) => {
                    self.shared.check()?;
                    self.fault();
                    faults += 1;
                    if *self.shared.roles_change.borrow() && self.below(2) == 0 {
                        self.change_membership().await;
                    }
                }
            }
        }
        self.heal();
        judge.read_all_services().await?;
        self.wait("all managers have the same state, and every service its task", |all| {
            membership::has_all_managers(all) && is_settled(all)
        })
        .await?;
        judge.read_all_services().await?;
        let entries = self.running().first().map_or(0, |running| running.manager.raft().view().version());
        let calls = calls.lock().unwrap_or_else(PoisonError::into_inner);
        calls.check()?;
        Ok(Life {
            managers: self.hosts.len(),
            seconds: self.clock.now().duration_since(std::time::UNIX_EPOCH).map_or(0, |now| now.as_secs())
                - clock::START_TIME.as_secs(),
            faults,
            calls: calls.count(),
            unknown: calls.unknown(),
            entries,
        })
    }

    fn running(&self) -> Vec<Running> {
        self.hosts.iter().filter_map(|host| self.network.running(&host.addr())).collect()
    }

    /// Waits until `condition` holds for the running managers.
    async fn wait(&self, description: &str, condition: impl Fn(&[Running]) -> bool) -> Result<(), String> {
        let started = self.clock.instant();
        while !condition(&self.running()) {
            self.shared.check()?;
            if self.clock.instant() - started > CONVERGENCE_TIMEOUT {
                let summaries: Vec<String> = self.running().iter().map(describe_state).collect();
                return Err(format!("it does not come to this: {description}\n{}", summaries.join("\n")));
            }
            self.clock.sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// A random manager's host, biased towards the leader's.
    fn victim(&self) -> &Machine {
        let is_leader = |host: &&Machine| {
            self.network.running(&host.addr()).is_some_and(|running| running.manager.raft().is_leader())
        };
        let some = &self.hosts[self.below(self.hosts.len())];
        if self.below(2) == 0 { self.hosts.iter().find(is_leader).unwrap_or(some) } else { some }
    }

    fn below(&self, limit: usize) -> usize {
        usize::try_from(self.rng.number() % limit as u64).unwrap_or_default()
    }

    /// Injects or clears a random fault.
    fn fault(&self) {
        let victim = self.victim();
        let addr = victim.addr();
        let others = self.hosts.iter().map(Machine::addr).filter(|other| *other != addr);
        let fault = match self.below(14) {
            0 | 1 => {
                victim.lose_power();
                "loses power"
            }
            2 | 3 => {
                victim.disk.lose_power_in(1 + self.rng.number() % 30);
                "loses power while it writes"
            }
            4 => {
                others.for_each(|other| self.network.cut(&addr, &other));
                "is not heard"
            }
            5 => {
                others.for_each(|other| self.network.cut(&other, &addr));
                "hears nobody"
            }
            6 => {
                for other in others {
                    self.network.cut(&addr, &other);
                    self.network.cut(&other, &addr);
                }
                "is cut off"
            }
            7 => {
                self.network.set_rough(true);
                "has a rough network, as all have"
            }
            8 | 9 => {
                self.network.heal();
                "is in touch, as all are"
            }
            10 => {
                let disk_fault = [DiskFault::Slow, DiskFault::Full, DiskFault::Failing][self.below(3)];
                victim.disk.set_ill(disk_fault);
                ["has a slow disk", "has a full disk", "has a failing disk"][disk_fault as usize - 1]
            }
            11 | 12 => {
                self.hosts.iter().for_each(|host| host.disk.set_ill(DiskFault::Nothing));
                "has a good disk, as all have"
            }
            _ => {
                let hours = 3600 * SECOND_NS;
                victim.clock.set_ahead([-hours, -10 * SECOND_NS, 0, 10 * SECOND_NS, hours][self.below(5)]);
                "has another time"
            }
        };
        tracing::info!(manager = %victim.caller.node_id, "{fault}");
    }

    /// Clears all faults.
    fn heal(&self) {
        tracing::info!("nothing is wrong any more");
        self.network.heal();
        self.hosts.iter().for_each(|host| host.disk.heal());
        self.shared.calm.send_replace(true);
    }
}

fn voters(running: &[Running]) -> usize {
    let votes = |running: &Running| running.manager.raft().members().iter().filter(|member| member.voter).count();
    running.iter().map(votes).min().unwrap_or_default()
}

/// Describes a manager's state, for debugging a swarm that does not converge.
fn describe_state(running: &Running) -> String {
    let (raft, view) = (running.manager.raft(), running.manager.raft().view());
    let leadership = raft.leadership().borrow().clone();
    format!(
        "{} members, version {}, {} tasks, {leadership:?}",
        raft.members().len(),
        view.version(),
        view.tasks().len()
    )
}

/// Whether all managers have the same state, in which every service has its desired number of tasks.
fn is_settled(running: &[Running]) -> bool {
    let views: Vec<Arc<View>> = running.iter().map(|running| running.manager.raft().view()).collect();
    let Some((first, others)) = views.split_first() else { return false };
    if others.iter().any(|view| view.version() != first.version()) {
        return false;
    }
    let state = first.to_snapshot().encode_to_vec();
    let has_its_tasks = |service: &Arc<skep_cluster_model::Service>| {
        let active = first.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run()).count() as u64;
        match &service.spec.mode {
            Mode::Replicated(replicas) if !service.pending_delete => active == *replicas,
            _ => active == 0,
        }
    };
    others.iter().all(|view| view.to_snapshot().encode_to_vec() == state)
        && first.services().values().all(has_its_tasks)
}
