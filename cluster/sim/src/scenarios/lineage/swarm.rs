//! One swarm of a run: its leader, and the tasks on its nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use itertools::Itertools;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::volume_control_server::VolumeControl;
use skep_cluster_api::{
    Annotations, BackupTarget, BlobKind, CreateBlobRequest, ListVolumesRequest, ListVolumesResponse, VolumeCopy,
    VolumeStepResult,
};
use skep_cluster_manager::control::ControlService;
use skep_cluster_manager::dispatcher::status::apply_report;
use skep_cluster_manager::logs::LogBroker;
use skep_cluster_manager::volumes::distrust_saved_volumes;
use skep_cluster_manager::volumes::inventory::collector::Collector;
use skep_cluster_manager::volumes::probes::ProbePlanner;
use skep_cluster_manager::volumes::steps::{build_step, pending_jobs};
use skep_cluster_model::env::{AgentEnv, Random};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{Cluster, ClusterSpec, DataLabel, ServiceSpec, Task, TaskReport, TaskState};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{Store, View, create, update};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::Release;
use super::oracle::{Invariant, Location, Oracle, Slot, Slots, WAIT};
use super::repository::Repository;
use super::steps::{Disk, Host};
use crate::world::{Seeded, act};
use crate::{SECOND, World};

pub(super) const TARGET: &str = "offsite";
pub(super) const DAY: i64 = 24 * 3600 * SECOND;
const NODES: usize = 3;
const ROUNDS_MAX: usize = 1000;
/// Longer than a restart delay and an update's monitor.
const TIMEOUT_NS: i64 = 12 * SECOND;
const PROBE_ROUND: Duration = Duration::from_secs(2);
/// The manual promises that a revert by more than this is noticed.
const PROBE_PERIOD: Duration = Duration::from_secs(30);

pub(super) struct Swarm {
    pub index: usize,
    pub release: Release,
    pub world: World,
    pub hosts: BTreeMap<String, Host>,
    pub repository: Arc<Repository>,
    /// The specs of the removed services.
    pub removed: Vec<ServiceSpec>,
    /// Snapshots of the swarm's state, with what the oracle knew then.
    pub states: Vec<(Arc<View>, Slots)>,
    next_node: usize,
    planner: ProbePlanner,
    collector: Collector,
    elapsed: Duration,
}

impl Swarm {
    /// All swarms share `rng`, so that their IDs differ.
    fn with_state(index: usize, release: Release, view: View, repository: Arc<Repository>, rng: Arc<Seeded>) -> Self {
        let mut world = World::new(0, 0);
        let (env, stop) = (AgentEnv::simulated(Arc::new(world.clock.clone()), rng.clone()), CancellationToken::new());
        let store = Arc::new(MemoryStore::with_view(view).with_clock(env.clock.clone()));
        let logs = LogBroker::new(store.clone(), env.clone(), stop.clone());
        let control = ControlService::new(store.clone(), None, logs, Timing::default(), env, stop);
        world.control = control.with_volume_steps(repository.clone());
        (world.view, world.store, world.rng) = (store.view(), store, rng);
        let (hosts, removed, states, next_node, planner, elapsed) = Default::default();
        let collector = world.restart_inventory();
        Self { index, release, world, hosts, repository, removed, states, next_node, planner, collector, elapsed }
    }

    /// Creates a swarm whose nodes have the same host names as those of any other new swarm.
    pub(super) fn new(index: usize, release: Release, repository: Arc<Repository>, rng: Arc<Seeded>) -> Self {
        let mut swarm = Self::with_state(index, release, View::default(), repository, rng);
        // Leaves room to set the clock back.
        swarm.world.pass(1000 * DAY);
        let target = BackupTarget { name: TARGET.into(), password_secret: "password".into(), ..Default::default() };
        let cluster = Cluster {
            id: format!("swarm{index}").as_str().into(),
            spec: ClusterSpec { task_history_limit: Some(1), ..ClusterSpec::default() },
            level: LEVEL,
            backup_targets: vec![target],
            ..Cluster::default()
        };
        swarm.world.apply(vec![create(cluster)]);
        let annotations = Some(Annotations { name: "password".into(), ..Default::default() });
        let secret =
            CreateBlobRequest { kind: BlobKind::Secret.into(), annotations, data: "x".into(), ..Default::default() };
        swarm.call(async |control| Control::create_blob(control, Request::new(secret)).await).unwrap();
        (0..NODES).for_each(|_| drop(swarm.add_node()));
        swarm
    }

    /// A swarm on new hosts, from a saved state of this one.
    pub(super) fn restored(&self, index: usize, state: &View) -> Self {
        let view = View::from_snapshot(state.to_snapshot());
        let mut swarm = Self::with_state(index, self.release, view, self.repository.clone(), self.world.rng.clone());
        swarm.world.change_leader(self.world.now_ns() - swarm.world.now_ns());
        let actions = distrust_saved_volumes(state, self.world.now_ns());
        actions.into_iter().for_each(|action| swarm.world.apply(vec![action]));
        state.nodes().keys().for_each(|node| swarm.world.cut(node));
        swarm.next_node = self.next_node;
        (0..NODES).for_each(|_| drop(swarm.add_node()));
        swarm
    }

    /// Returns the node's ID, which is also its host name.
    pub(super) fn add_node(&mut self) -> String {
        let id = format!("node{}", self.next_node);
        self.next_node += 1;
        self.world.add_node(&id);
        self.hosts.insert(id.clone(), Host::default());
        id
    }

    pub(super) fn host(&mut self, node: &str) -> &mut Host {
        self.hosts.get_mut(node).unwrap()
    }

    pub(super) fn is_up(&self, node: &str) -> bool {
        self.hosts.contains_key(node) && !self.world.cut_off.contains(node)
    }

    pub(super) fn nodes_up(&self) -> Vec<String> {
        self.hosts.keys().filter(|node| self.is_up(node)).cloned().collect()
    }

    pub(super) fn location(&self, node: &str, volume: &str) -> Location {
        Location { swarm: self.index, node: node.to_owned(), volume: volume.to_owned() }
    }

    pub(super) fn slots_of(&self, copy: &VolumeCopy) -> Vec<Slot> {
        let at = self.location(&copy.node_id, &copy.name);
        self.world
            .view
            .recorded_users(copy)
            .iter()
            .map(|(service, number)| Slot::new(&at, service.name(), *number))
            .collect()
    }

    pub(super) fn call<T>(
        &mut self,
        method: impl AsyncFnOnce(&ControlService) -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        self.world.give_control_the_inventory();
        let response = method(&self.world.control).now_or_never().unwrap();
        self.world.view = self.world.store.view();
        response.map(Response::into_inner).map_err(|status| status.message().to_owned())
    }

    pub(super) fn list_volumes(&mut self) -> ListVolumesResponse {
        self.call(async |control| VolumeControl::list_volumes(control, Request::new(ListVolumesRequest {})).await)
            .unwrap()
    }

    pub(super) fn change_leader(&mut self) {
        self.world.change_leader(0);
        (self.planner, self.collector) = (ProbePlanner::default(), self.world.restart_inventory());
    }

    pub(super) fn power_off(&mut self, node: &str) {
        let machine = &self.world.machines[node];
        machine.running().iter().for_each(|task| machine.with(task, |it| (it.running, it.exit_code) = (false, 255)));
        self.world.cut(node);
    }

    /// Returns the services whose current data was in a volume that `disk` lacks.
    pub(super) fn replace_disk(&mut self, oracle: &mut Oracle, node: &str, disk: Disk) -> Vec<String> {
        let old = std::mem::replace(&mut self.host(node).disk, disk);
        let gone = old.iter().filter(|(name, _)| !self.hosts[node].disk.contains_key(*name));
        gone.filter_map(|(name, volume)| {
            oracle.note(format!("{node} loses {name}"));
            oracle.remove_volume(&self.location(node, name), &volume.files, |service| self.may_mount(service, name))
        })
        .collect()
    }

    /// Whether a service exists and mounts the volume, or would after a rollback.
    pub(super) fn may_mount(&self, service: &str, volume: &str) -> bool {
        let services = self.world.view.services_named(service);
        let specs = services.flat_map(|service| std::iter::once(&service.spec).chain(&service.previous_spec));
        specs
            .flat_map(|spec| &spec.task.container.mounts)
            .any(|mount| mount.source.split('-').next() == volume.split('-').next())
    }

    pub(super) fn running_tasks(&self, node: &str) -> Vec<Arc<Task>> {
        self.world.machines[node].running().iter().filter_map(|id| self.world.view.tasks().get(id).cloned()).collect()
    }

    pub(super) fn is_mounted(&self, node: &str, volume: &String) -> bool {
        self.running_tasks(node).iter().any(|task| task.volume_names(None).contains(volume))
    }

    /// Saves the disks and the swarm's state, and lets the tasks write for a probe period.
    pub(super) fn work(&mut self, oracle: &mut Oracle) {
        self.states.push((self.world.view.clone(), oracle.slots.clone()));
        for node in self.nodes_up() {
            let host = self.host(&node);
            host.images.push(host.disk.clone());
            for task in self.running_tasks(&node) {
                if task.job_iteration.is_none() {
                    self.write(oracle, &task);
                }
            }
        }
        self.elapsed += PROBE_PERIOD;
        self.probe();
    }

    fn write(&mut self, oracle: &mut Oracle, task: &Task) {
        for name in task.volume_names(None) {
            let at = self.location(&task.node_id, &name);
            let volume = self.host(&task.node_id).disk.get_mut(&name).expect("a volume was removed under its task");
            oracle.write(&at, &task.service_annotations.name, task.slot, &mut volume.files);
        }
    }

    /// Runs until nothing more happens soon.
    pub(super) fn settle(&mut self, oracle: &mut Oracle) {
        for _ in 0..ROUNDS_MAX {
            let (version, mut reports) = (self.world.view.version(), self.world.inventory.watch());
            let wake_ns = self.reconcile();
            self.run_tasks(oracle);
            self.run_steps(oracle);
            if self.world.view.version() == version {
                self.elapsed += PROBE_ROUND;
            }
            self.probe();
            match wake_ns - self.world.now_ns() {
                _ if self.world.view.version() != version || reports.borrow_and_update().has_changed() => {
                    self.world.pass(SECOND / 100)
                }
                wait_ns @ ..=TIMEOUT_NS => self.world.pass(wait_ns.max(1)),
                _ => return self.check_waits(oracle),
            }
        }
        oracle.violate(Invariant::SwarmSettles, format!("still busy after {ROUNDS_MAX} rounds"));
    }

    /// Every task that does not run says why.
    fn check_waits(&self, oracle: &mut Oracle) {
        let view = &self.world.view;
        for task in view.unassigned_tasks().filter(|task| task.is_desired_to_run()) {
            match view.tasks_of_service(&task.service_id).any(|it| it.is_desired_to_run() && !it.status.err.is_empty())
            {
                true => oracle.successes.push(WAIT),
                false => oracle.violate(Invariant::WaitHasReason, task.slot_name()),
            }
        }
    }

    /// Returns when a reconciler has to run again.
    fn reconcile(&mut self) -> i64 {
        let (mut reconcilers, mut wake_ns) = (std::mem::take(&mut self.world.reconcilers), i64::MAX);
        for reconciler in reconcilers.all() {
            let decision = reconciler.decide(&self.world.view, self.world.now_ns(), &mut || self.world.rng.id());
            wake_ns = wake_ns.min(decision.wake_at.unwrap_or(i64::MAX));
            decision.changes.into_iter().for_each(|unit| self.world.apply(unit));
        }
        self.world.reconcilers = reconcilers;
        wake_ns
    }

    fn run_tasks(&mut self, oracle: &mut Oracle) {
        let (view, now_ns) = (self.world.view.clone(), self.world.now_ns());
        for node in self.nodes_up() {
            let machine = self.world.machines[&node].clone();
            machine.running().iter().filter(|id| !view.tasks().contains_key(*id)).for_each(|id| machine.remove(id));
            let running = machine.running();
            for task in view.tasks_of_node(&node).filter(|task| task.is_on_its_node()) {
                if task.is_running_as_desired() && running.contains(&task.id) {
                    continue;
                }
                let starts = task.state() == TaskState::Ready && task.desired_state == TaskState::Running;
                let is_guarded = starts || task.state() == TaskState::Preparing && task.is_desired_to_run();
                let status = match is_guarded.then(|| self.admit(task)) {
                    Some(Err(report)) => Some(*report),
                    _ => act(&machine, Task::clone(task), now_ns).map(TaskReport::from),
                };
                if !running.contains(&task.id) && machine.running().contains(&task.id) {
                    self.judge_start(oracle, task);
                }
                if let Some(task) = status.and_then(|status| apply_report(task, &status, now_ns)) {
                    self.world.apply(vec![update(task)]);
                }
            }
        }
    }

    fn judge_start(&mut self, oracle: &mut Oracle, task: &Task) {
        let node = task.node_id.as_str();
        self.judge_first_start(oracle, task);
        if task.job_iteration.is_some() {
            return;
        }
        for name in task.volume_names(None) {
            let found = &self.hosts[node].disk[&name].files;
            oracle.note(format!("{} starts on {node} with {name}  {:?}", task.slot_name(), found.writes));
            let slot = Slot::new(&self.location(node, &name), &task.service_annotations.name, task.slot);
            // Under a new name, a `separate` service whose constraints exclude the earlier copy asks for a copy of its own.
            let view = &self.world.view;
            if view.services()[&task.service_id].data_label(None) == Some(DataLabel::Separate) {
                let is_excluded = |home: &str| view.node(home).is_some_and(|it| !task.spec.constraint_filter()(it));
                oracle.forget_if_renamed(&slot, &task.service_annotations.name, is_excluded);
            }
            oracle.check_start(&slot, found);
            let is_twin = |other: &Arc<Task>| {
                other.id != task.id && other.slot_name() == task.slot_name() && other.volume_names(None).contains(&name)
            };
            if self.running_tasks(node).iter().any(is_twin) {
                oracle.violate(Invariant::OneWriterPerSlot, format!("{slot:?}"));
            }
        }
        self.write(oracle, task);
    }

    /// Does what the driver does. A job waits while one of its nodes is down.
    fn run_steps(&mut self, oracle: &mut Oracle) {
        for job in self.world.view.operations().flat_map(pending_jobs).collect_vec() {
            let view = self.world.view.clone();
            let is_reachable = job.steps.iter().all(|(node, _)| node.is_empty() || self.is_up(node));
            let Some(operation) = job.operation(&view).filter(|_| is_reachable) else { continue };
            let result = job.steps.iter().try_fold(VolumeStepResult::default(), |_, (node, action)| {
                let step = build_step(&view, operation, *action).map_err(|error| error.to_string())?;
                self.execute(oracle, node, operation, &step)
            });
            let result = result.unwrap_or_else(|error| VolumeStepResult { error, ..VolumeStepResult::default() });
            self.world.apply(job.record_result(&view, &result, 0, self.world.now_ns()));
        }
    }

    /// Has the nodes report their volumes now, as a plan does.
    pub(super) fn refresh_inventory(&mut self) {
        self.world.inventory.refresh(self.world.store.as_ref(), Vec::new()).now_or_never();
        self.collect_reports();
    }

    fn collect_reports(&mut self) {
        for mut request in self.collector.plan(&self.world.view, self.elapsed) {
            let report = self.report_volumes(&request.node_id, request.message.kept.take());
            self.collector.finish(request, report);
        }
    }

    fn probe(&mut self) {
        self.collect_reports();
        for probe in self.planner.plan(&self.world.view, &self.world.inventory.get(), self.elapsed) {
            let result = self.answer_probe(&probe);
            let actions = self.planner.finish(&self.world.view, &self.world.inventory, &probe, Some(&result)).concat();
            if !actions.is_empty() {
                self.world.apply(actions);
            }
        }
    }
}
