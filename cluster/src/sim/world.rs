//! A deterministic swarm in one thread: the real control API and reconcilers over a store without Raft, simulated hosts
//! that follow the real worker's steps, and a manual clock. The same calls and seed give the same result.
//!
//! **Invariant:** after every round no address and no port is given twice, and no task's state has gone back; the world
//! stops at the first that is.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use skep_common::duration::nanoseconds;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use super::machine::{Fate, Machine, description};
use crate::agent::step::{Action, advanced_task_status, decide_next_action, status_with_started_container};
use crate::allocator::Allocator;
use crate::api::control_server::Control;
use crate::api::{
    CreateServiceRequest, RebalanceServiceRequest, RemoveServiceRequest, StoreAction, UpdateNodeRequest,
    UpdateServiceRequest,
};
use crate::control::ControlService;
use crate::dispatcher::status::apply_report;
use crate::env::{AgentEnv, Chance, Clock, ManualClock};
use crate::logs::LogBroker;
use crate::model::{
    Annotations, Cluster, ClusterSpec, Network, NetworkSpec, Node, NodeAvailability, NodeState, NodeStatus,
    ServiceSpec, Task, TaskId, TaskSlot, TaskState, TaskStatus,
};
use crate::orchestrator::{Orchestrator, Reaper};
use crate::reconciler::Reconciler;
use crate::scheduler::{Rebalancer, Scheduler};
use crate::store::{MemoryStore, Store, TRANSACTION_ACTIONS_MAX, View, create, update};
use crate::timing::Timing;
use crate::volumes::VolumeReconciler;

impl Brains {
    /// Of a manager that leads since then, nanoseconds since the epoch.
    fn since(leads_since_ns: i64) -> Self {
        Self { orchestrator: Orchestrator::new(Timing::default(), leads_since_ns), ..Self::default() }
    }

    /// In the order in which a task passes them.
    pub(super) fn all(&mut self) -> [&mut dyn Reconciler; 6] {
        [
            &mut self.orchestrator,
            &mut self.allocator,
            &mut self.scheduler,
            &mut self.rebalancer,
            &mut self.reaper,
            &mut self.volumes,
        ]
    }
}

/// A second in nanoseconds.
pub const SECOND: i64 = 1_000_000_000;
/// When every world begins, in nanoseconds since the epoch.
const BEGINNING_NS: u64 = 1_000_000_000_000;
/// Steps of one task in a round; none has more to do before it waits for something.
const STEPS_MAX: usize = 8;

/// Numbers from a seed (splitmix64), and ids in the order in which they are asked for, unless the next is given.
#[derive(Debug)]
pub(super) struct Seeded(Mutex<Source>);

#[derive(Debug, Clone)]
pub(super) struct Source {
    state: u64,
    ids: u64,
    /// The next.
    pub(super) given: VecDeque<String>,
}

impl Seeded {
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Source) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Chance for Seeded {
    fn number(&self) -> u64 {
        self.with(|source| {
            source.state = source.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (source.state ^ (source.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ (mixed >> 31)
        })
    }

    fn id(&self) -> String {
        self.with(|source| {
            source.given.pop_front().unwrap_or_else(|| {
                source.ids += 1;
                format!("t{:06}", source.ids)
            })
        })
    }
}

/// The world.
pub struct World {
    /// The committed state.
    pub(crate) view: Arc<View>,
    /// By node. A removed node's machine goes on.
    pub machines: BTreeMap<String, Machine>,
    /// Nodes that nobody can reach; what they run goes on.
    pub cut_off: BTreeSet<String>,
    /// Tasks that were together in a place on nodes that answer.
    pub doubles: Vec<(String, String)>,
    pub(super) store: Arc<MemoryStore>,
    pub(super) control: ControlService,
    pub(super) clock: ManualClock,
    pub(super) chance: Arc<Seeded>,
    fates: BTreeMap<String, Fate>,
    last_states: BTreeMap<String, TaskState>,
    /// When each node was last heard of, nanoseconds since the epoch.
    heard_ns: BTreeMap<String, i64>,
    /// Tasks of which their nodes know that they may run only once.
    single: BTreeSet<TaskId>,
    /// Those of them that a node without managers has stopped.
    let_go: BTreeSet<TaskId>,
    leads_since_ns: i64,
    pub(super) brains: Brains,
    /// The nodes' volumes, if a test simulates them.
    #[cfg(test)]
    pub(super) disks: Option<super::disks::Disks>,
}

/// The reconcilers, with their cached state.
#[derive(Default)]
pub(super) struct Brains {
    orchestrator: Orchestrator,
    allocator: Allocator,
    scheduler: Scheduler,
    rebalancer: Rebalancer,
    reaper: Reaper,
    volumes: VolumeReconciler,
}

impl World {
    /// A swarm of so many nodes, with an ingress network. Chance is the same for the same seed.
    pub fn new(nodes: usize, seed: u64) -> Self {
        let clock = ManualClock::starting_at(BEGINNING_NS);
        let source = Source { state: seed, ids: 0, given: VecDeque::new() };
        let chance = Arc::new(Seeded(Mutex::new(source)));
        let surroundings = AgentEnv::simulated(Arc::new(clock.clone()), chance.clone());
        let store = Arc::new(MemoryStore::new().with_clock(surroundings.clock.clone()));
        let stop = CancellationToken::new();
        let logs = LogBroker::new(store.clone(), surroundings.clone(), stop.clone());
        let control = ControlService::new(store.clone(), None, logs, Timing::default(), surroundings, stop);
        let mut world = Self {
            view: store.view(),
            machines: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            doubles: Vec::new(),
            store,
            control,
            clock,
            chance,
            fates: BTreeMap::new(),
            last_states: BTreeMap::new(),
            heard_ns: BTreeMap::new(),
            single: BTreeSet::new(),
            let_go: BTreeSet::new(),
            leads_since_ns: 0,
            brains: Brains::default(),
            #[cfg(test)]
            disks: None,
        };
        let spec = ClusterSpec { task_history_limit: Some(5), ..ClusterSpec::default() };
        world.commit(vec![create(Cluster { id: "cluster".into(), spec, ..Cluster::default() })]);
        world.add_network("ingress", true);
        for index in 0..nodes {
            world.add_node(&format!("node{index}"));
        }
        world
    }

    /// The same with a store that enforces a schema level.
    #[cfg(test)]
    pub(super) fn at_level(nodes: usize, seed: u64, level: u32) -> Self {
        let mut world = Self::new(nodes, seed);
        world.commit(vec![update(Cluster { level, ..Cluster::clone(world.view.cluster().unwrap()) })]);
        world.store.enforce_schema_level();
        world
    }

    /// Nanoseconds since the epoch.
    pub fn now_ns(&self) -> i64 {
        self.clock.now_ns()
    }

    /// So much time passes, in nanoseconds, and nobody does anything.
    pub fn pass(&self, nanoseconds: i64) {
        self.clock.advance(Duration::from_nanos(nanoseconds.unsigned_abs()));
    }

    /// Another manager leads, whose clock is ahead by so many nanoseconds.
    pub(crate) fn change_leader(&mut self, ahead_ns: i64) {
        self.clock.set_wall_clock(self.clock.now() + Duration::from_nanos(ahead_ns.unsigned_abs()));
        self.heard_ns.values_mut().for_each(|heard| *heard += ahead_ns);
        self.leads_since_ns = self.now_ns();
        self.brains = Brains::since(self.leads_since_ns);
        #[cfg(test)]
        self.disks.iter_mut().for_each(super::disks::Disks::change_leader);
    }

    /// Somebody sets the leader's clock forward; no time passes.
    #[cfg(test)]
    pub(crate) fn set_clock_forward(&mut self, nanoseconds: i64) {
        self.clock.set_wall_clock(self.clock.now() + Duration::from_nanos(nanoseconds.unsigned_abs()));
        self.heard_ns.values_mut().for_each(|heard| *heard += nanoseconds);
        self.leads_since_ns = self.now_ns();
        self.brains.orchestrator.clock_was_set(self.now_ns());
    }

    /// Somebody sets the leader's clock back, or one with another clock leads; no time passes.
    #[cfg(test)]
    pub(crate) fn set_clock_back(&mut self, nanoseconds: i64) {
        self.clock.set_wall_clock(self.clock.now() - Duration::from_nanos(nanoseconds.unsigned_abs()));
        self.heard_ns.values_mut().for_each(|heard| *heard -= nanoseconds);
        self.leads_since_ns = self.leads_since_ns.min(self.now_ns());
    }

    /// Some number below `limit`.
    pub fn below(&self, limit: usize) -> usize {
        usize::try_from(self.chance.number() % (limit.max(1) as u64)).unwrap_or(0)
    }

    /// Commits what nobody asked the control API for.
    pub fn commit(&mut self, actions: Vec<StoreAction>) {
        let committed = self.store.propose(actions).now_or_never();
        assert!(matches!(committed, Some(Ok(_))), "not committed: {committed:?}");
        self.view = self.store.view();
    }

    /// Makes a network with its name for its id. Not by the control API, which waits for the allocator.
    pub fn add_network(&mut self, name: &str, ingress: bool) {
        let annotations = Annotations { name: name.into(), ..Annotations::default() };
        let spec = NetworkSpec { annotations, driver: "overlay".into(), ingress, ..NetworkSpec::default() };
        self.commit(vec![create(Network { id: name.into(), spec, ..Network::default() })]);
    }

    /// A machine joins, as the authority and the dispatcher write it down.
    pub fn add_node(&mut self, id: &str) {
        let machine = Machine::new(id);
        self.fates.iter().for_each(|(image, fate)| machine.set_fate(image, *fate));
        self.machines.insert(id.to_owned(), machine);
        let node = Node {
            id: id.into(),
            description: Some(description(id)),
            status: NodeStatus { state: NodeState::Ready, ..NodeStatus::default() },
            data_path_addr: format!("192.168.1.{}", self.view.nodes().len() % 250 + 1),
            ..Node::default()
        };
        self.commit(vec![create(node)]);
    }

    /// Changes a node's object.
    pub fn change_node(&mut self, id: &str, change: impl Fn(&mut Node)) {
        let Some(mut node) = self.view.nodes().get(id).map(|node| Node::clone(node)) else { return };
        change(&mut node);
        self.commit(vec![update(node)]);
    }

    /// Says what becomes of an image's containers, everywhere.
    pub fn set_fate(&mut self, image: &str, fate: Fate) {
        self.fates.insert(image.to_owned(), fate);
        self.machines.values().for_each(|machine| machine.set_fate(image, fate));
    }

    /// The node's connections are lost, and the leader notices.
    pub fn cut(&mut self, node: &str) {
        self.cut_off.insert(node.to_owned());
        self.set_node_state(node, NodeState::Down);
    }

    /// The node is in touch again.
    pub fn heal(&mut self, node: &str) {
        self.cut_off.remove(node);
        self.set_node_state(node, NodeState::Ready);
    }

    fn set_node_state(&mut self, id: &str, state: NodeState) {
        let now = self.now_ns();
        self.change_node(id, |node| {
            node.status.state = state;
            node.status.since_ns = now;
        });
    }

    /// `node update --availability`.
    ///
    /// # Errors
    /// As the control API says.
    pub fn set_availability(&mut self, id: &str, availability: NodeAvailability) -> Result<(), Status> {
        let node = self.view.nodes().get(id).cloned().unwrap_or_default();
        let mut spec = node.spec.clone();
        spec.availability = availability;
        let request = UpdateNodeRequest { r#ref: id.into(), version: node.meta.version, spec: Some(spec.into()) };
        self.asked(|control| Control::update_node(control, Request::new(request)).now_or_never())
    }

    /// `service create`; the service's id and name are `id`.
    ///
    /// # Errors
    /// As the control API says.
    pub fn add_service(&mut self, id: &str, mut spec: ServiceSpec) -> Result<(), Status> {
        id.clone_into(&mut spec.annotations.name);
        self.chance.with(|source| source.given.push_back(id.to_owned()));
        let request = CreateServiceRequest { spec: Some(spec.into()) };
        let answer = self.asked(|control| Control::create_service(control, Request::new(request)).now_or_never());
        self.chance.with(|source| source.given.clear());
        answer
    }

    /// `service update`.
    ///
    /// # Errors
    /// As the control API says.
    pub fn update_service(&mut self, id: &str, change: impl Fn(&mut ServiceSpec)) -> Result<(), Status> {
        let service = self.view.services().get(id).cloned().unwrap_or_default();
        let mut spec = service.spec.clone();
        change(&mut spec);
        let request = UpdateServiceRequest {
            r#ref: id.into(),
            version: service.meta.version,
            spec: Some(spec.into()),
            ..UpdateServiceRequest::default()
        };
        self.asked(|control| Control::update_service(control, Request::new(request)).now_or_never())
    }

    /// `service rollback`.
    ///
    /// # Errors
    /// As the control API says.
    pub fn roll_back_service(&mut self, id: &str) -> Result<(), Status> {
        self.step_service(id, |request| request.rollback = true)
    }

    /// `service promote`.
    ///
    /// # Errors
    /// As the control API says.
    pub fn promote_service(&mut self, id: &str) -> Result<(), Status> {
        self.step_service(id, |request| request.promote = true)
    }

    /// `service abort`.
    ///
    /// # Errors
    /// As the control API says.
    pub fn abort_service(&mut self, id: &str) -> Result<(), Status> {
        self.step_service(id, |request| request.abort = true)
    }

    fn step_service(&mut self, id: &str, step: impl FnOnce(&mut UpdateServiceRequest)) -> Result<(), Status> {
        let version = self.view.services().get(id).map_or(0, |service| service.meta.version);
        let mut request = UpdateServiceRequest { r#ref: id.into(), version, ..UpdateServiceRequest::default() };
        step(&mut request);
        self.asked(|control| Control::update_service(control, Request::new(request)).now_or_never())
    }

    /// `service rebalance`; so many tasks move at the same time.
    ///
    /// # Errors
    /// As the control API says.
    pub fn rebalance(&mut self, id: &str, parallelism: u64) -> Result<(), Status> {
        let request = RebalanceServiceRequest { r#ref: id.into(), parallelism };
        self.asked(|control| Control::rebalance_service(control, Request::new(request)).now_or_never())
    }

    /// `service rm`.
    ///
    /// # Errors
    /// As the control API says.
    pub fn remove_service(&mut self, id: &str) -> Result<(), Status> {
        let request = RemoveServiceRequest { r#ref: id.into() };
        self.asked(|control| Control::remove_service(control, Request::new(request)).now_or_never())
    }

    /// The store commits at once, so that no call has to wait.
    pub(super) fn asked<T>(
        &mut self,
        call: impl FnOnce(&ControlService) -> Option<Result<T, Status>>,
    ) -> Result<(), Status> {
        let answer = call(&self.control).unwrap_or_else(|| Err(Status::internal("the control API waits")));
        self.view = self.store.view();
        answer.map(drop)
    }

    /// One round of everything, and a second.
    pub fn tick(&mut self) {
        self.brains();
        self.nodes_act();
        #[cfg(test)]
        self.probe_disks();
        self.check();
        self.pass(SECOND);
    }

    /// So many rounds.
    pub fn ticks(&mut self, count: usize) {
        (0..count).for_each(|_| self.tick());
    }

    /// Every reconciler decides once, and its decision is committed.
    pub fn brains(&mut self) {
        let mut brains = std::mem::take(&mut self.brains);
        for (brain, new) in brains.all().into_iter().zip(Brains::since(self.leads_since_ns).all()) {
            self.decide(brain, new);
        }
        self.brains = brains;
    }

    /// Cached state must not matter: a new reconciler, as on a new leader, has to decide the same.
    fn decide(&mut self, brain: &mut dyn Reconciler, new: &mut dyn Reconciler) {
        let (now_ns, chance) = (self.now_ns(), self.chance.clone());
        let before = chance.with(|source| source.clone());
        let new = new.decide(&self.view, now_ns, &mut || chance.id());
        chance.with(|source| *source = before);
        let decision = brain.decide(&self.view, now_ns, &mut || chance.id());
        assert_eq!(decision.changes, new.changes, "what the {} remembers matters", brain.name());
        let wakes_in_time = new.wake_at.is_none_or(|due| decision.wake_at.is_some_and(|at| at <= due));
        assert!(wakes_in_time, "the {} forgets to wake: {:?}, not {:?}", brain.name(), decision.wake_at, new.wake_at);
        for unit in decision.changes {
            assert!(unit.len() <= TRANSACTION_ACTIONS_MAX, "{} decided a unit of {} actions", brain.name(), unit.len());
            self.commit(unit);
        }
    }

    /// Every reachable node brings each of its tasks on, and removes what is no longer assigned.
    fn nodes_act(&mut self) {
        self.machines.values().for_each(Machine::fates_come_true);
        let view = self.view.clone();
        let now = self.now_ns();
        let mut changed = Vec::new();
        for task in view.tasks().values().filter(|task| task.state() >= TaskState::Assigned) {
            let reachable = Some(task.node_id.as_str()).filter(|node| !self.cut_off.contains(*node));
            let Some(machine) = reachable.and_then(|node| self.machines.get(node)) else { continue };
            match task.spec.single {
                true => self.single.insert(task.id.clone()),
                false => self.single.remove(&task.id),
            };
            #[cfg(test)]
            if let Some(report) = self.disks.as_mut().and_then(|disks| disks.admit(&view, task).err()) {
                changed.extend(apply_report(task, &report, now));
                continue;
            }
            let mut known = Task::clone(task);
            if self.let_go.contains(&task.id) {
                known.desired_state = known.desired_state.max(TaskState::Shutdown);
            }
            let knows = TaskStatus { single_since: task.single_since, ..task.status.clone() };
            if let Some(status) = act(machine, known, now).or(Some(knows).filter(|knows| *knows != task.status)) {
                changed.extend(apply_report(task, &status.into(), now));
            }
        }
        for (_, machine) in self.machines.iter().filter(|(node, _)| !self.cut_off.contains(*node)) {
            let containers = machine.containers().into_keys();
            containers.filter(|task| !view.tasks().contains_key(task)).for_each(|task| machine.remove(&task));
        }
        for task in changed {
            self.commit(vec![update(task)]);
        }
        self.lonely_nodes_act(&view);
    }

    /// A node that was not heard of for too long stops what may run only once.
    fn lonely_nodes_act(&mut self, view: &View) {
        let (now, alone) = (self.now_ns(), nanoseconds(Timing::default().self_fence_timeout()));
        for (node, machine) in &self.machines {
            let is_alone = self.cut_off.contains(node) || !view.nodes().contains_key(node.as_str());
            let heard = self.heard_ns.entry(node.clone()).or_insert(now);
            if !is_alone {
                *heard = now;
            } else if now - *heard >= alone {
                for task in machine.running().into_iter().filter(|task| self.single.contains(task)) {
                    machine.stop(&task);
                    self.let_go.insert(task);
                }
            }
        }
    }

    /// What must hold at every moment.
    pub fn check(&mut self) {
        let mut addresses = BTreeSet::new();
        let mut unique = |network: &str, address: &str, who: &str| {
            if !address.is_empty() {
                assert!(addresses.insert((network.to_owned(), address.to_owned())), "{address} twice, also for {who}");
            }
        };
        for node in self.view.nodes().values() {
            node.attachments.iter().for_each(|a| unique(&a.network_id, &a.address, &node.id));
        }
        let mut ports = BTreeSet::new();
        for service in self.view.services().values() {
            service.virtual_ips().iter().for_each(|v| unique(&v.network_id, &v.address, &service.id));
            for port in service.allocated_ports().iter().filter(|_| !service.pending_delete) {
                assert!(ports.insert((port.protocol, port.published_port)), "port twice: {port:?}");
            }
        }
        let running = self.running();
        let mut places: BTreeMap<(String, TaskSlot), String> = BTreeMap::new();
        for task in self.view.tasks().values() {
            if task.state() <= TaskState::Running {
                task.networks.iter().for_each(|n| unique(&n.network_id, &n.address, &task.id));
            }
            let last = self.last_states.insert(task.id.to_string(), task.state());
            assert!(last.is_none_or(|last| last <= task.state()), "{} went back from {last:?}", task.id);
            let answers = running.contains_key(task.id.as_str()) && !self.cut_off.contains(task.node_id.as_str());
            if answers
                && let Some(other) = places.insert((task.service_id.to_string(), task.task_slot()), task.id.to_string())
            {
                self.doubles.push((other, task.id.to_string()));
            }
        }
    }

    /// What really runs: task to node.
    pub fn running(&self) -> BTreeMap<String, String> {
        let on = |(node, machine): (&String, &Machine)| {
            machine.running().into_iter().map(|task| (task.to_string(), node.clone())).collect::<Vec<_>>()
        };
        self.machines.iter().flat_map(on).collect()
    }

    /// Tasks of the service that run and are meant to.
    pub fn up(&self, service: &str) -> Vec<&Task> {
        let running = |task: &&Task| task.state() == TaskState::Running && task.desired_state == TaskState::Running;
        self.view.tasks_of_service(service).map(AsRef::as_ref).filter(running).collect()
    }

    /// How many tasks are wanted and do not run yet.
    pub fn waiting(&self) -> usize {
        self.view.tasks().values().filter(|task| task.is_desired_to_run() && !task.is_running_as_desired()).count()
    }

    /// How many transactions there have been.
    pub fn transactions(&self) -> u64 {
        self.view.version()
    }

    /// How many tasks of the service are up, by image.
    pub fn images(&self, service: &str) -> BTreeMap<String, usize> {
        let mut images = BTreeMap::new();
        for task in self.up(service) {
            *images.entry(task.spec.container.image.clone()).or_default() += 1;
        }
        images
    }
}

/// What the worker does with a task in one round: until it has to wait for the managers or its container.
pub(super) fn act(machine: &Machine, mut task: Task, now_ns: i64) -> Option<TaskStatus> {
    let before = task.state();
    for _ in 0..STEPS_MAX {
        let observed = machine.observe(&task.id);
        let reach = |task: &Task, state, message: &str, err: String| {
            advanced_task_status(task, &machine.observe(&task.id), state, message, err, now_ns)
        };
        let reached = match decide_next_action(&task, &observed, true, now_ns) {
            Action::Advance(status) => Some(status),
            Action::Prepare => match machine.prepare(&task.id, &task.spec.container.image) {
                Ok(()) => reach(&task, TaskState::Ready, "prepared", String::new()),
                Err(error) => reach(&task, TaskState::Rejected, "preparing", error.to_string()),
            },
            Action::Start => match machine.start(&task.id) {
                Ok(()) => continue,
                Err(error) => reach(&task, TaskState::Failed, "starting", error.to_string()),
            },
            Action::Stop { .. } => {
                machine.stop(&task.id);
                continue;
            }
            Action::StopUnhealthy => {
                machine.stop(&task.id);
                reach(&task, TaskState::Failed, "unhealthy", "task: unhealthy container".into())
            }
            Action::Wait => status_with_started_container(&task, &observed),
            Action::PostStart | Action::WaitNetwork | Action::Done => None,
        };
        let Some(status) = reached else { break };
        task.status = status;
        if !matches!(task.state(), TaskState::Accepted | TaskState::Starting) {
            break;
        }
    }
    (task.state() > before).then_some(task.status)
}
