//! Deterministic simulation of real managers, in one thread and virtual time: Raft, its files, the leader proxy, the
//! control API and the reconcilers, over a network and disks with seeded faults. The clients' responses and the final
//! state must be consistent.

mod clients;
mod clock;
mod disk;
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
use skep_common::duration::SECOND_NS;
use tokio::task::JoinSet;

use crate::api::{ClusterSpec, NodeRole};
use crate::env::{AgentEnv, Chance, Clock, SeededRng};
use crate::model::{Mode, NodeId};
use crate::node::bootstrap_managers;
use crate::store::{Store, View};
use crate::transport::Caller;
use clients::{Calls, Client};
pub(crate) use clock::VirtualClock;
pub(crate) use disk::{Disk, Ill};
use machine::{Machine, Shared};
use network::{Network, Running};

const CLIENTS: usize = 5;
const CALLS: usize = 24;
/// Entries between two snapshots: few, so that managers that were away need one.
const SNAPSHOT_INTERVAL: u64 = 20;
/// So long at most it takes until everything is well when nothing is wrong any more.
const HEALING: Duration = Duration::from_secs(180);

/// What happened to a swarm.
#[derive(Debug, Clone, Copy)]
pub struct Life {
    /// Managers.
    pub managers: usize,
    /// Seconds of its own time.
    pub seconds: u64,
    /// Faults.
    pub faults: usize,
    /// Calls that may have changed or have seen something.
    pub calls: usize,
    /// Of how many of them nobody knows what they came to.
    pub unknown: usize,
    /// Entries in the log of raft.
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

/// Lets a swarm live through what `seed` has for it.
///
/// # Errors
/// What does not fit together.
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
    machines: Vec<Machine>,
    network: Network,
    shared: Shared,
    chance: Arc<SeededRng>,
    clock: Arc<dyn Clock>,
    keepers: JoinSet<()>,
    /// Their files that are not raft's.
    _files: tempfile::TempDir,
}

impl Swarm {
    /// Starts three or five managers and `spares` more, and waits until all of them vote.
    async fn found_with(seed: u64, spares: u8) -> Result<Self, String> {
        let chance = Arc::new(SeededRng::new(seed));
        let another = || Arc::new(SeededRng::new(chance.number()));
        let clock: Arc<dyn Clock> = Arc::new(VirtualClock::new());
        // In memory, if there is such a place: they are written durably.
        let files = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let files = files.map_err(|error| error.to_string())?;
        let network = Network::new(another(), clock.clone());
        let shared = Shared::default();
        let count = if chance.number().is_multiple_of(4) { 5 + spares } else { 3 + spares };
        let machines: Vec<Machine> = (1..=count)
            .map(|number| {
                let caller = Caller {
                    node_id: NodeId::from(format!("manager{number}").as_str()),
                    role: NodeRole::Manager,
                    cluster_id: "swarm".into(),
                    addr: Some(([10, 0, 0, number], crate::DEFAULT_PORT).into()),
                };
                let clock = VirtualClock::new();
                let disk = Disk::new(another(), Arc::new(clock.clone()));
                let dir = files.path().join(caller.node_id.as_str());
                Machine {
                    caller,
                    dir,
                    disk,
                    clock,
                    chance: another(),
                    network: network.clone(),
                    shared: shared.clone(),
                }
            })
            .collect();
        let dirs: Vec<_> = machines.iter().map(|machine| (machine.dir.clone(), machine.caller.clone())).collect();
        let spec = ClusterSpec { snapshot_interval: SNAPSHOT_INTERVAL, ..ClusterSpec::default() };
        bootstrap_managers(&dirs, spec, &AgentEnv::simulated(clock.clone(), another()))
            .map_err(|error| error.to_string())?;
        let keepers = JoinSet::new();
        let mut swarm = Self { machines, network, shared, chance, clock, keepers, _files: files };
        for machine in &swarm.machines {
            swarm.keepers.spawn(machine.clone().keep());
            // The others would ask each other for a leader.
            swarm.wait("one manager leads", |all| all.iter().any(|one| one.manager.raft().is_leader())).await?;
        }
        swarm.wait("all managers vote", |running| voters(running) == swarm.machines.len()).await?;
        Ok(swarm)
    }

    async fn live(self) -> Result<Life, String> {
        self.shared.calm.send_replace(false);
        let calls = Arc::new(Mutex::new(Calls::default()));
        let client = |number| Client {
            number,
            managers: self.machines.iter().map(|machine| machine.caller.clone()).collect(),
            network: self.network.clone(),
            calls: calls.clone(),
            chance: Arc::new(SeededRng::new(self.chance.number())),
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
                () = self.clock.sleep(Duration::from_millis(300 + self.chance.number() % 4000)) => {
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
        judge.look().await?;
        self.wait("all managers have the same state, and every service its task", |all| {
            membership::has_all_managers(all) && is_settled(all)
        })
        .await?;
        judge.look().await?;
        let entries = self.running().first().map_or(0, |running| running.manager.raft().view().version());
        let calls = calls.lock().unwrap_or_else(PoisonError::into_inner);
        calls.check()?;
        Ok(Life {
            managers: self.machines.len(),
            seconds: self.clock.now().duration_since(std::time::UNIX_EPOCH).map_or(0, |now| now.as_secs())
                - clock::BEGINNING.as_secs(),
            faults,
            calls: calls.count(),
            unknown: calls.unknown(),
            entries,
        })
    }

    fn running(&self) -> Vec<Running> {
        self.machines.iter().filter_map(|machine| self.network.running(&machine.addr())).collect()
    }

    /// Waits until it is so of all that run.
    async fn wait(&self, what: &str, is_so: impl Fn(&[Running]) -> bool) -> Result<(), String> {
        let begun = self.clock.instant();
        while !is_so(&self.running()) {
            self.shared.check()?;
            if self.clock.instant() - begun > HEALING {
                let told: Vec<String> = self.running().iter().map(told).collect();
                return Err(format!("it does not come to this: {what}\n{}", told.join("\n")));
            }
            self.clock.sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Some manager's machine; the leader's more often than others.
    fn victim(&self) -> &Machine {
        let leads = |machine: &&Machine| {
            self.network.running(&machine.addr()).is_some_and(|running| running.manager.raft().is_leader())
        };
        let some = &self.machines[self.below(self.machines.len())];
        if self.below(2) == 0 { self.machines.iter().find(leads).unwrap_or(some) } else { some }
    }

    fn below(&self, limit: usize) -> usize {
        usize::try_from(self.chance.number() % limit as u64).unwrap_or_default()
    }

    /// Something goes wrong, or is put right.
    fn fault(&self) {
        let victim = self.victim();
        let addr = victim.addr();
        let others = self.machines.iter().map(Machine::addr).filter(|other| *other != addr);
        let fault = match self.below(14) {
            0 | 1 => {
                victim.lose_power();
                "loses power"
            }
            2 | 3 => {
                victim.disk.lose_power_in(1 + self.chance.number() % 30);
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
                let ill = [Ill::Slow, Ill::Full, Ill::Failing][self.below(3)];
                victim.disk.set_ill(ill);
                ["has a slow disk", "has a full disk", "has a failing disk"][ill as usize - 1]
            }
            11 | 12 => {
                self.machines.iter().for_each(|machine| machine.disk.set_ill(Ill::Nothing));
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

    /// Nothing is wrong any more.
    fn heal(&self) {
        tracing::info!("nothing is wrong any more");
        self.network.heal();
        self.machines.iter().for_each(|machine| machine.disk.heal());
        self.shared.calm.send_replace(true);
    }
}

fn voters(running: &[Running]) -> usize {
    let votes = |running: &Running| running.manager.raft().members().iter().filter(|member| member.voter).count();
    running.iter().map(votes).min().unwrap_or_default()
}

/// For who wonders why it does not settle.
fn told(running: &Running) -> String {
    let (raft, view) = (running.manager.raft(), running.manager.raft().view());
    let leadership = raft.leadership().borrow().clone();
    format!(
        "{} members, version {}, {} tasks, {leadership:?}",
        raft.members().len(),
        view.version(),
        view.tasks().len()
    )
}

/// Whether they have one state, in which every service has as many tasks as it is to have.
fn is_settled(running: &[Running]) -> bool {
    let views: Vec<Arc<View>> = running.iter().map(|running| running.manager.raft().view()).collect();
    let Some((first, others)) = views.split_first() else { return false };
    if others.iter().any(|view| view.version() != first.version()) {
        return false;
    }
    let state = first.to_snapshot().encode_to_vec();
    let has_its_tasks = |service: &Arc<crate::model::Service>| {
        let wanted = first.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run()).count() as u64;
        match &service.spec.mode {
            Mode::Replicated(replicas) if !service.pending_delete => wanted == *replicas,
            _ => wanted == 0,
        }
    };
    others.iter().all(|view| view.to_snapshot().encode_to_vec() == state)
        && first.services().values().all(has_its_tasks)
}
