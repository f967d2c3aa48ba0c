//! A deterministic swarm in one thread: the real control API and reconcilers over a store without Raft, simulated hosts
//! that follow the real worker's steps, and a manual clock. The same calls and seed give the same result.
//!
//! **Invariant:** after every tick, no address or port is allocated twice and no task's state has regressed. The simulation panics at the
//! first violation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use skep_cluster_agent::step::{Action, advanced_task_status, decide_next_action, status_with_started_container};
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{
    CreateServiceRequest, RebalanceServiceRequest, RemoveServiceRequest, StoreAction, UpdateNodeRequest,
    UpdateServiceRequest,
};
use skep_cluster_manager::allocator::Allocator;
use skep_cluster_manager::control::ControlService;
use skep_cluster_manager::dispatcher::status::apply_report;
use skep_cluster_manager::logs::LogBroker;
use skep_cluster_manager::orchestrator::{Orchestrator, Reaper};
use skep_cluster_manager::reconciler::Reconciler;
use skep_cluster_manager::scheduler::{Rebalancer, Scheduler};
use skep_cluster_manager::volumes::VolumeReconciler;
use skep_cluster_manager::volumes::inventory::SharedInventory;
use skep_cluster_model::env::{AgentEnv, Clock, ManualClock, Random};
use skep_cluster_model::testing::machine::{Fate, Machine, description};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{
    Annotations, Cluster, ClusterSpec, Network, NetworkSpec, Node, NodeAvailability, NodeState, NodeStatus,
    ServiceSpec, Task, TaskId, TaskSlot, TaskState, TaskStatus,
};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{Store, TRANSACTION_ACTIONS_MAX, View, create, update};
use skep_common::duration::nanoseconds;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

impl Brains {
    /// The reconcilers of a manager that became leader at this time, in nanoseconds since the epoch.
    fn since(leader_since_ns: i64, inventory: &SharedInventory) -> Self {
        Self {
            orchestrator: Orchestrator::new(Timing::default(), leader_since_ns),
            scheduler: Scheduler::new(inventory.clone(), None),
            volumes: VolumeReconciler::new(inventory.clone()),
            ..Self::default()
        }
    }

    /// All reconcilers, in the order in which they process a task.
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
pub(crate) const SECOND: i64 = 1_000_000_000;
/// The start time of every simulation, in nanoseconds since the epoch.
const BEGINNING_NS: u64 = 1_000_000_000_000;
/// The most steps that one task takes in a tick. No task needs more before it has to wait.
const STEPS_MAX: usize = 8;

/// Generates seeded random numbers (splitmix64), and sequential IDs unless the next ID is preset.
#[derive(Debug)]
pub(super) struct Seeded(Mutex<Source>);

#[derive(Debug, Clone)]
pub(super) struct Source {
    state: u64,
    ids: u64,
    /// The IDs to return next.
    pub(super) preset_ids: VecDeque<String>,
}

impl Seeded {
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Source) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Random for Seeded {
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
            source.preset_ids.pop_front().unwrap_or_else(|| {
                source.ids += 1;
                format!("t{:06}", source.ids)
            })
        })
    }
}

/// A simulated swarm.
pub struct World {
    /// The store's committed state.
    pub(crate) view: Arc<View>,
    /// The simulated hosts, by node ID. A removed node's host keeps running.
    pub machines: BTreeMap<String, Machine>,
    /// Partitioned nodes. Their containers keep running.
    pub cut_off: BTreeSet<String>,
    /// Pairs of tasks that ran in the same slot at the same time, on reachable nodes.
    pub doubles: Vec<(String, String)>,
    pub(super) store: Arc<MemoryStore>,
    pub(super) control: ControlService,
    pub(super) clock: ManualClock,
    pub(super) rng: Arc<Seeded>,
    outcomes: BTreeMap<String, Fate>,
    last_states: BTreeMap<String, TaskState>,
    /// The time of the last contact with each node, in nanoseconds since the epoch.
    last_contact_ns: BTreeMap<String, i64>,
    /// Tasks that their nodes know to be `--single`.
    single: BTreeSet<TaskId>,
    /// The `--single` tasks that a node stopped after it lost contact with the managers.
    let_go: BTreeSet<TaskId>,
    leader_since_ns: i64,
    pub(super) reconcilers: Brains,
    /// Empty unless a test simulates disks.
    pub(super) inventory: SharedInventory,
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
    /// Creates a swarm of `nodes` nodes with an ingress network. The same seed gives the same random choices.
    pub fn new(nodes: usize, seed: u64) -> Self {
        let clock = ManualClock::starting_at(BEGINNING_NS);
        let source = Source { state: seed, ids: 0, preset_ids: VecDeque::new() };
        let rng = Arc::new(Seeded(Mutex::new(source)));
        let env = AgentEnv::simulated(Arc::new(clock.clone()), rng.clone());
        let store = Arc::new(MemoryStore::new().with_clock(env.clock.clone()));
        let stop = CancellationToken::new();
        let logs = LogBroker::new(store.clone(), env.clone(), stop.clone());
        let control = ControlService::new(store.clone(), None, logs, Timing::default(), env, stop);
        let mut world = Self {
            view: store.view(),
            machines: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            doubles: Vec::new(),
            store,
            control,
            clock,
            rng,
            outcomes: BTreeMap::new(),
            last_states: BTreeMap::new(),
            last_contact_ns: BTreeMap::new(),
            single: BTreeSet::new(),
            let_go: BTreeSet::new(),
            leader_since_ns: 0,
            reconcilers: Brains::default(),
            inventory: SharedInventory::default(),
            #[cfg(test)]
            disks: None,
        };
        let spec = ClusterSpec { task_history_limit: Some(5), ..ClusterSpec::default() };
        world.apply(vec![create(Cluster { id: "cluster".into(), spec, ..Cluster::default() })]);
        world.add_network("ingress", true);
        for index in 0..nodes {
            world.add_node(&format!("node{index}"));
        }
        world
    }

    /// Like `new`, but with a store that enforces a schema level.
    #[cfg(test)]
    pub(super) fn at_level(nodes: usize, seed: u64, level: u32) -> Self {
        let mut world = Self::new(nodes, seed);
        world.apply(vec![update(Cluster { level, ..Cluster::clone(world.view.cluster().unwrap()) })]);
        world.store.enforce_schema_level();
        world
    }

    /// Nanoseconds since the epoch.
    pub fn now_ns(&self) -> i64 {
        self.clock.now_ns()
    }

    /// Advances the clock without running the reconcilers or the nodes.
    pub fn pass(&self, nanoseconds: i64) {
        self.clock.advance(Duration::from_nanos(nanoseconds.unsigned_abs()));
    }

    /// Switches to a new leader whose clock is `ahead_ns` ahead.
    pub(crate) fn change_leader(&mut self, ahead_ns: i64) {
        self.clock.set_wall_clock(self.clock.now() + Duration::from_nanos(ahead_ns.unsigned_abs()));
        self.last_contact_ns.values_mut().for_each(|last_contact| *last_contact += ahead_ns);
        self.leader_since_ns = self.now_ns();
        self.reconcilers = Brains::since(self.leader_since_ns, &self.inventory);
        #[cfg(test)]
        if self.disks.is_some() {
            self.restart_probes();
        }
    }

    /// Gives the leader an empty inventory, and returns the collector that must fill it.
    #[cfg(test)]
    pub(super) fn restart_inventory(&mut self) -> skep_cluster_manager::volumes::inventory::collector::Collector {
        self.inventory = SharedInventory::collected();
        self.reconcilers = Brains::since(self.leader_since_ns, &self.inventory);
        skep_cluster_manager::volumes::inventory::collector::Collector::new(self.inventory.clone())
    }

    /// A simulated call cannot wait for the nodes' reports, so it gets the last ones.
    #[cfg(test)]
    pub(super) fn give_control_the_inventory(&mut self) {
        self.control = self.control.clone().with_inventory(self.inventory.frozen());
    }

    /// Sets the leader's wall clock forward; no time passes.
    #[cfg(test)]
    pub(crate) fn set_clock_forward(&mut self, nanoseconds: i64) {
        self.clock.set_wall_clock(self.clock.now() + Duration::from_nanos(nanoseconds.unsigned_abs()));
        self.last_contact_ns.values_mut().for_each(|last_contact| *last_contact += nanoseconds);
        self.leader_since_ns = self.now_ns();
        self.reconcilers.orchestrator.clock_was_set(self.now_ns());
    }

    /// Sets the leader's wall clock back, as a leader change may also do; no time passes.
    #[cfg(test)]
    pub(crate) fn set_clock_back(&mut self, nanoseconds: i64) {
        self.clock.set_wall_clock(self.clock.now() - Duration::from_nanos(nanoseconds.unsigned_abs()));
        self.last_contact_ns.values_mut().for_each(|last_contact| *last_contact -= nanoseconds);
        self.leader_since_ns = self.leader_since_ns.min(self.now_ns());
    }

    /// A random number below `limit`.
    pub fn below(&self, limit: usize) -> usize {
        usize::try_from(self.rng.number() % (limit.max(1) as u64)).unwrap_or(0)
    }

    /// Commits actions directly to the store, bypassing the control API.
    pub fn commit(&mut self, actions: Vec<skep_cluster_api::StoreAction>) {
        let decode = |action| prost::Message::decode(prost::Message::encode_to_vec(action).as_slice());
        self.apply(actions.iter().flat_map(decode).collect());
    }

    pub(crate) fn apply(&mut self, actions: Vec<StoreAction>) {
        let committed = self.store.propose(actions).now_or_never();
        assert!(matches!(committed, Some(Ok(_))), "not committed: {committed:?}");
        self.view = self.store.view();
    }

    /// Creates a network whose ID is its name. This bypasses the control API, which would wait for the allocator.
    pub fn add_network(&mut self, name: &str, ingress: bool) {
        let annotations = Annotations { name: name.into(), ..Annotations::default() };
        let spec = NetworkSpec { annotations, driver: "overlay".into(), ingress, ..NetworkSpec::default() };
        self.apply(vec![create(Network { id: name.into(), spec, ..Network::default() })]);
    }

    /// Adds a node, as the CA and the dispatcher would record its join.
    pub(crate) fn add_node(&mut self, id: &str) {
        let host = Machine::new(id);
        self.outcomes.iter().for_each(|(image, outcome)| host.set_fate(image, *outcome));
        self.machines.insert(id.to_owned(), host);
        let node = Node {
            id: id.into(),
            description: Some(description(id)),
            status: NodeStatus { state: NodeState::Ready, ..NodeStatus::default() },
            data_path_addr: format!("192.168.1.{}", self.view.nodes().len() % 250 + 1),
            ..Node::default()
        };
        self.apply(vec![create(node)]);
    }

    /// Changes a node's object.
    pub fn change_node(&mut self, id: &str, change: impl Fn(&mut Node)) {
        let Some(mut node) = self.view.nodes().get(id).map(|node| Node::clone(node)) else { return };
        change(&mut node);
        self.apply(vec![update(node)]);
    }

    /// Sets how the containers of an image behave on all hosts.
    pub fn set_fate(&mut self, image: &str, outcome: Fate) {
        self.outcomes.insert(image.to_owned(), outcome);
        self.machines.values().for_each(|host| host.set_fate(image, outcome));
    }

    /// The node's connections are lost, and the leader notices.
    pub fn cut(&mut self, node: &str) {
        self.cut_off.insert(node.to_owned());
        self.set_node_state(node, NodeState::Down);
    }

    /// Reconnects a partitioned node.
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
    /// The control API rejects the request.
    pub fn set_availability(&mut self, id: &str, availability: NodeAvailability) -> Result<(), Status> {
        let node = self.view.nodes().get(id).cloned().unwrap_or_default();
        let mut spec = node.spec.clone();
        spec.availability = availability;
        let request = UpdateNodeRequest { r#ref: id.into(), version: node.meta.version, spec: Some(spec.into()) };
        self.call_control(|control| Control::update_node(control, Request::new(request)).now_or_never())
    }

    /// `service create`; the service's id and name are `id`.
    ///
    /// # Errors
    /// The control API rejects the request.
    pub fn add_service(&mut self, id: &str, mut spec: ServiceSpec) -> Result<(), Status> {
        id.clone_into(&mut spec.annotations.name);
        self.rng.with(|source| source.preset_ids.push_back(id.to_owned()));
        let request = CreateServiceRequest { spec: Some(spec.into()) };
        let result =
            self.call_control(|control| Control::create_service(control, Request::new(request)).now_or_never());
        self.rng.with(|source| source.preset_ids.clear());
        result
    }

    /// `service update`.
    ///
    /// # Errors
    /// The control API rejects the request.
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
        self.call_control(|control| Control::update_service(control, Request::new(request)).now_or_never())
    }

    /// `service rollback`.
    ///
    /// # Errors
    /// The control API rejects the request.
    pub fn roll_back_service(&mut self, id: &str) -> Result<(), Status> {
        self.step_service(id, |request| request.rollback = true)
    }

    /// `service promote`.
    ///
    /// # Errors
    /// The control API rejects the request.
    pub fn promote_service(&mut self, id: &str) -> Result<(), Status> {
        self.step_service(id, |request| request.promote = true)
    }

    /// `service abort`.
    ///
    /// # Errors
    /// The control API rejects the request.
    pub fn abort_service(&mut self, id: &str) -> Result<(), Status> {
        self.step_service(id, |request| request.abort = true)
    }

    fn step_service(&mut self, id: &str, step: impl FnOnce(&mut UpdateServiceRequest)) -> Result<(), Status> {
        let version = self.view.services().get(id).map_or(0, |service| service.meta.version);
        let mut request = UpdateServiceRequest { r#ref: id.into(), version, ..UpdateServiceRequest::default() };
        step(&mut request);
        self.call_control(|control| Control::update_service(control, Request::new(request)).now_or_never())
    }

    /// `service rebalance`; so many tasks move at the same time.
    ///
    /// # Errors
    /// The control API rejects the request.
    pub fn rebalance(&mut self, id: &str, parallelism: u64) -> Result<(), Status> {
        let request = RebalanceServiceRequest { r#ref: id.into(), parallelism };
        self.call_control(|control| Control::rebalance_service(control, Request::new(request)).now_or_never())
    }

    /// `service rm`.
    ///
    /// # Errors
    /// The control API rejects the request.
    pub fn remove_service(&mut self, id: &str) -> Result<(), Status> {
        let request = RemoveServiceRequest { r#ref: id.into() };
        self.call_control(|control| Control::remove_service(control, Request::new(request)).now_or_never())
    }

    /// Calls the control API. The store commits at once, so no call has to wait.
    pub(super) fn call_control<T>(
        &mut self,
        call: impl FnOnce(&ControlService) -> Option<Result<T, Status>>,
    ) -> Result<(), Status> {
        #[cfg(test)]
        self.give_control_the_inventory();
        let result = call(&self.control).unwrap_or_else(|| Err(Status::internal("the control API waits")));
        self.view = self.store.view();
        result.map(drop)
    }

    /// Runs the reconcilers and the nodes once, and advances the clock by a second.
    pub fn tick(&mut self) {
        self.brains();
        self.nodes_act();
        #[cfg(test)]
        self.probe_disks();
        self.check();
        self.pass(SECOND);
    }

    /// Runs `count` ticks.
    pub fn ticks(&mut self, count: usize) {
        (0..count).for_each(|_| self.tick());
    }

    /// Every reconciler decides once, and its decision is committed.
    pub(crate) fn brains(&mut self) {
        let mut reconcilers = std::mem::take(&mut self.reconcilers);
        for (reconciler, new) in
            reconcilers.all().into_iter().zip(Brains::since(self.leader_since_ns, &self.inventory).all())
        {
            self.decide(reconciler, new);
        }
        self.reconcilers = reconcilers;
    }

    /// Cached state must not matter: a new reconciler, as on a new leader, has to decide the same.
    fn decide(&mut self, reconciler: &mut dyn Reconciler, new: &mut dyn Reconciler) {
        let (now_ns, rng) = (self.now_ns(), self.rng.clone());
        let before = rng.with(|source| source.clone());
        let new = new.decide(&self.view, now_ns, &mut || rng.id());
        rng.with(|source| *source = before);
        let decision = reconciler.decide(&self.view, now_ns, &mut || rng.id());
        assert_eq!(decision.changes, new.changes, "what the {} remembers matters", reconciler.name());
        let wakes_in_time = new.wake_at.is_none_or(|due| decision.wake_at.is_some_and(|at| at <= due));
        assert!(
            wakes_in_time,
            "the {} forgets to wake: {:?}, not {:?}",
            reconciler.name(),
            decision.wake_at,
            new.wake_at
        );
        for unit in decision.changes {
            assert!(
                unit.len() <= TRANSACTION_ACTIONS_MAX,
                "{} decided a unit of {} actions",
                reconciler.name(),
                unit.len()
            );
            self.apply(unit);
        }
    }

    /// Every reachable node advances each of its tasks, and removes the containers that are no longer assigned.
    fn nodes_act(&mut self) {
        self.machines.values().for_each(Machine::fates_come_true);
        let view = self.view.clone();
        let now = self.now_ns();
        let mut changed = Vec::new();
        for task in view.tasks().values().filter(|task| task.state() >= TaskState::Assigned) {
            let reachable = Some(task.node_id.as_str()).filter(|node| !self.cut_off.contains(*node));
            let Some(host) = reachable.and_then(|node| self.machines.get(node)) else { continue };
            match task.is_single() && !task.is_unfenced() {
                true => self.single.insert(task.id.clone()),
                false => self.single.remove(&task.id),
            };
            #[cfg(test)]
            if let Some(report) = self.disks.as_mut().and_then(|disks| disks.admit(&view, task).err()) {
                changed.extend(apply_report(task, &report, now));
                continue;
            }
            #[cfg(test)]
            if task.is_desired_to_run() && skep_cluster_model::blob_references(&task.spec.container).next().is_some() {
                let references = task.spec.container.configs.iter().chain(&task.spec.container.secrets);
                let blobs =
                    references.filter_map(|it| view.blobs().get(it.blob_id.as_str())?.to_node_assignment(it.version));
                host.with(&task.id, |container| container.blobs = blobs.map(Arc::new).collect());
            }
            let mut local_task = Task::clone(task);
            if self.let_go.contains(&task.id) {
                local_task.desired_state = local_task.desired_state.max(TaskState::Shutdown);
            }
            let single_since = if task.is_unfenced() { task.status.single_since } else { task.single_since };
            let acknowledged = TaskStatus { single_since, ..task.status.clone() };
            if let Some(status) =
                act(host, local_task, now).or(Some(acknowledged).filter(|acknowledged| *acknowledged != task.status))
            {
                let report = skep_cluster_model::TaskReport::from(status);
                #[cfg(test)]
                let report = self.disks.iter().fold(report, |report, disks| disks.with_mounted_data(task, report));
                changed.extend(apply_report(task, &report, now));
            }
        }
        for (_, host) in self.machines.iter().filter(|(node, _)| !self.cut_off.contains(*node)) {
            let containers = host.containers().into_keys();
            containers.filter(|task| !view.tasks().contains_key(task)).for_each(|task| host.remove(&task));
        }
        for task in changed {
            self.apply(vec![update(task)]);
        }
        self.lonely_nodes_act(&view);
    }

    /// A node that has had no contact with the managers for too long stops its `--single` tasks.
    fn lonely_nodes_act(&mut self, view: &View) {
        let (now, fence_timeout) = (self.now_ns(), nanoseconds(Timing::default().self_fence_timeout()));
        for (node, host) in &self.machines {
            let is_alone = self.cut_off.contains(node) || !view.nodes().contains_key(node.as_str());
            let last_contact = self.last_contact_ns.entry(node.clone()).or_insert(now);
            if !is_alone {
                *last_contact = now;
            } else if now - *last_contact >= fence_timeout {
                for task in host.running().into_iter().filter(|task| self.single.contains(task)) {
                    host.stop(&task);
                    self.let_go.insert(task);
                }
            }
        }
    }

    /// Asserts the invariants that must always hold.
    pub fn check(&mut self) {
        let mut addresses = BTreeSet::new();
        let mut unique = |network: &str, address: &str, owner: &str| {
            if !address.is_empty() {
                assert!(
                    addresses.insert((network.to_owned(), address.to_owned())),
                    "{address} twice, also for {owner}"
                );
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
        let mut slots: BTreeMap<(String, TaskSlot), String> = BTreeMap::new();
        for task in self.view.tasks().values() {
            if task.state() <= TaskState::Running {
                task.networks.iter().for_each(|n| unique(&n.network_id, &n.address, &task.id));
            }
            let last = self.last_states.insert(task.id.to_string(), task.state());
            assert!(last.is_none_or(|last| last <= task.state()), "{} went back from {last:?}", task.id);
            let is_serving = running.contains_key(task.id.as_str()) && !self.cut_off.contains(task.node_id.as_str());
            if is_serving
                && let Some(other) = slots.insert((task.service_id.to_string(), task.task_slot()), task.id.to_string())
            {
                self.doubles.push((other, task.id.to_string()));
            }
        }
    }

    /// Maps each task whose container is actually running to its node.
    pub fn running(&self) -> BTreeMap<String, String> {
        let tasks_on = |(node, host): (&String, &Machine)| {
            host.running().into_iter().map(|task| (task.to_string(), node.clone())).collect::<Vec<_>>()
        };
        self.machines.iter().flat_map(tasks_on).collect()
    }

    /// The service's tasks whose current and desired states are both running.
    pub fn up(&self, service: &str) -> Vec<&Task> {
        let running = |task: &&Task| task.state() == TaskState::Running && task.desired_state == TaskState::Running;
        self.view.tasks_of_service(service).map(AsRef::as_ref).filter(running).collect()
    }

    /// The number of tasks that should run but do not yet.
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

/// Advances a task as the worker would in one tick, until it has to wait for the managers or its container.
pub(super) fn act(host: &Machine, mut task: Task, now_ns: i64) -> Option<TaskStatus> {
    let before = task.state();
    for _ in 0..STEPS_MAX {
        let observed = host.observe(&task.id);
        let reach = |task: &Task, state, message: &str, err: String| {
            advanced_task_status(task, &host.observe(&task.id), state, message, err, now_ns)
        };
        let reached = match decide_next_action(&task, &observed, true, now_ns) {
            Action::Advance(status) => Some(status),
            Action::Prepare => match host.prepare(&task.id, &task.spec.container.image) {
                Ok(()) => reach(&task, TaskState::Ready, "prepared", String::new()),
                Err(error) => reach(&task, TaskState::Rejected, "preparing", error.to_string()),
            },
            Action::Start => match host.start(&task.id) {
                Ok(()) => continue,
                Err(error) => reach(&task, TaskState::Failed, "starting", error.to_string()),
            },
            Action::Stop { .. } => {
                host.stop(&task.id);
                continue;
            }
            Action::StopUnhealthy => {
                host.stop(&task.id);
                reach(&task, TaskState::Failed, "unhealthy", "task: unhealthy container".into())
            }
            Action::Wait => status_with_started_container(&task, &observed),
            Action::PostStart | Action::WaitNetwork | Action::Done => None,
        };
        let Some(status) = reached else { break };
        task.set_status(status.into());
        if !matches!(task.state(), TaskState::Accepted | TaskState::Starting) {
            break;
        }
    }
    (task.state() > before).then_some(task.status)
}
