//! The volumes of simulated nodes, with the real guard before each task start, the real probes and the real inventory.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use skep_cluster_api::{
    DataFinding, DataIdentity, DataProbeResult, FoundMount, FoundVolume, KeptVolumes, MountedData, Storage,
    VolumeStepResult,
};
use skep_cluster_manager::volumes::inventory::collector::Collector;
use skep_cluster_manager::volumes::probes::{Probe, ProbePlanner};
use skep_cluster_model::data_guard::{self, LocalData};
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{Cluster, Task, TaskCause, TaskReport, TaskState};
use skep_cluster_store::{View, update};

use super::World;

#[derive(Debug, Clone, Default)]
pub(super) struct Volume {
    pub data: LocalData,
    /// The mark by which a local prune keeps it; empty if it has none.
    pub keep_reason: String,
    /// No task has written to it.
    pub is_empty: bool,
    pub storage: Storage,
    /// The containers outside the swarm that mount it.
    pub mounts: Vec<FoundMount>,
}

/// A node's volumes, by name.
pub(super) type Disk = BTreeMap<String, Volume>;

#[derive(Default)]
pub(super) struct Disks {
    by_node: BTreeMap<String, Disk>,
    kept: BTreeMap<String, KeptVolumes>,
    planner: ProbePlanner,
    collector: Option<Collector>,
    elapsed: Duration,
    ids: u64,
}

impl Disks {
    fn new_id(&mut self) -> String {
        self.ids += 1;
        format!("data{}", self.ids)
    }

    /// Checks and creates the volumes of a task whose container is about to be created or started. The error is why it waits.
    pub(super) fn admit(&mut self, view: &View, task: &Task) -> Result<(), Box<TaskReport>> {
        let starts = task.state() == TaskState::Ready && task.desired_state == TaskState::Running;
        if !(starts || task.state() == TaskState::Preparing && task.is_desired_to_run()) {
            return Ok(());
        }
        for (name, expected) in data_guard::expectations(task).unwrap() {
            let (id, disk) = (self.new_id(), self.by_node.entry(task.node_id.to_string()).or_default());
            let problem = data_guard::inspect(&expected, disk.get_mut(&name).map(|volume| &mut volume.data), &id);
            if data_guard::blocks(expected.rule(), problem) {
                let text = data_guard::describe(problem, &name, view.node_name(&task.node_id)).unwrap();
                return Err(task.clone().with_error(TaskCause::data_unavailable(&name), &text).to_report().into());
            }
        }
        for name in task.volume_names(view.node_of(task)) {
            let data = LocalData::new(DataIdentity { id: self.new_id(), ..DataIdentity::default() }, false);
            self.by_node
                .entry(task.node_id.to_string())
                .or_default()
                .entry(name)
                .or_insert(Volume { data, ..Volume::default() });
        }
        Ok(())
    }

    /// Adds what a node finds at a task's mounts. A bind mount of a path that ends with `.sock` is a socket, and the images whose names start
    /// with `postgres` declare every mount as a `VOLUME`.
    pub(super) fn with_mounted_data(&self, task: &Task, mut report: TaskReport) -> TaskReport {
        let mut data = MountedData::default();
        for mount in task.spec.container.mounts.iter().filter(|it| !it.read_only && !it.source.ends_with(".sock")) {
            let volume = self.by_node.get(task.node_id.as_str()).and_then(|disk| disk.get(&mount.source));
            match volume.is_some_and(|it| it.storage == Storage::Shared)
                || mount.volume_driver_options.contains_key("type")
            {
                true => data.shared.push(mount.target.clone()),
                false => data.local.push(mount.target.clone()),
            }
            data.declared.extend(task.spec.container.image.starts_with("postgres").then(|| mount.target.clone()));
        }
        report.status.container.iter_mut().for_each(|container| container.data = Some(data.clone()));
        report
    }

    fn answer(&mut self, probe: &Probe) -> VolumeStepResult {
        let mut findings = DataProbeResult::default();
        for (name, request) in &probe.volumes {
            let (id, disk) = (self.new_id(), self.by_node.entry(probe.node_id.clone()).or_default());
            let problem = data_guard::probe(request, disk.get_mut(name).map(|volume| &mut volume.data), &id).into();
            disk.entry(name.clone()).and_modify(|volume| volume.keep_reason.clone_from(&request.kept_for));
            let identity = disk.get(name).map(|volume| volume.data.identity.clone());
            findings.volumes.insert(name.clone(), DataFinding { identity, problem });
        }
        VolumeStepResult { probe: Some(findings), ..VolumeStepResult::default() }
    }
}

impl World {
    /// A swarm of the current schema level whose nodes have volumes.
    pub(super) fn with_disks(nodes: usize, seed: u64) -> Self {
        let mut world = Self::new(nodes, seed);
        world.apply(vec![update(Cluster { level: LEVEL, ..Cluster::clone(world.view.cluster().unwrap()) })]);
        world.disks = Some(Disks::default());
        world.restart_probes();
        world
    }

    pub(super) fn restart_probes(&mut self) {
        let collector = Some(self.restart_inventory());
        let disks = self.disks.as_mut().unwrap();
        (disks.planner, disks.collector) = (ProbePlanner::default(), collector);
    }

    /// Whether a prune on the node would keep the volume.
    pub(super) fn is_kept(&self, node: &str, name: &str) -> bool {
        let disks = self.disks.as_ref().unwrap();
        let volume = &disks.by_node[node][name];
        !volume.keep_reason.is_empty() || disks.kept[node].reason_to_keep(name).is_some()
    }

    /// Has the nodes report their volumes now, as a plan does.
    pub(super) fn refresh_inventory(&mut self) {
        self.inventory.refresh(self.store.as_ref(), Vec::new()).now_or_never();
        self.probe_disks();
    }

    pub(super) fn disk(&mut self, node: &str) -> &mut Disk {
        self.disks.as_mut().unwrap().by_node.entry(node.to_owned()).or_default()
    }

    pub(super) fn probe_disks(&mut self) {
        let Some(mut disks) = self.disks.take() else { return };
        disks.elapsed += Duration::from_secs(1);
        let collector = disks.collector.as_mut().unwrap();
        for mut request in collector.plan(&self.view, disks.elapsed) {
            let node = request.node_id.to_string();
            let describe = |(name, volume): (&String, &Volume)| {
                let Volume { data, is_empty, storage, mounts, .. } = volume.clone();
                let (identity, has_files) = (Some(data.identity), !is_empty && storage != Storage::Shared);
                (
                    name.clone(),
                    FoundVolume { identity, has_files, storage: storage.into(), mounts, ..FoundVolume::default() },
                )
            };
            let report = (!self.cut_off.contains(&node)).then(|| {
                disks.kept.extend(request.message.kept.take().map(|kept| (node.clone(), kept)));
                disks.by_node.get(&node).into_iter().flatten().map(describe).collect()
            });
            collector.finish(request, report);
        }
        let mut actions = Vec::new();
        for probe in disks.planner.plan(&self.view, &self.inventory.get(), disks.elapsed) {
            let result = (!self.cut_off.contains(&probe.node_id)).then(|| disks.answer(&probe));
            actions.extend(disks.planner.finish(&self.view, &self.inventory, &probe, result.as_ref()).concat());
        }
        if !actions.is_empty() {
            self.apply(actions);
        }
        self.disks = Some(disks);
    }
}
