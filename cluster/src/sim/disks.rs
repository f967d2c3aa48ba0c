//! The volumes of simulated nodes, with the real guard before each task start and the real probes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::World;
use crate::api::{DataFinding, DataIdentity, DataProbeResult, VolumeStepResult};
use crate::data_guard::{self, LocalData};
use crate::model::{Cluster, Task, TaskCause, TaskReport, TaskState};
use crate::store::{LEVEL, View, update};
use crate::volumes::probes::{Probe, ProbePlanner};

#[derive(Debug, Clone, Default)]
pub(super) struct Volume {
    pub data: LocalData,
    /// Why a local prune keeps it; empty if it does not.
    pub keep_reason: String,
}

/// A node's volumes, by name.
pub(super) type Disk = BTreeMap<String, Volume>;

#[derive(Default)]
pub(super) struct Disks {
    by_node: BTreeMap<String, Disk>,
    planner: ProbePlanner,
    elapsed: Duration,
    ids: u64,
}

impl Disks {
    fn new_id(&mut self) -> String {
        self.ids += 1;
        format!("data{}", self.ids)
    }

    pub(super) fn change_leader(&mut self) {
        self.planner = ProbePlanner::default();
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

    fn answer(&mut self, probe: &Probe) -> VolumeStepResult {
        let mut findings = DataProbeResult::default();
        for (name, request) in &probe.volumes {
            let (id, disk) = (self.new_id(), self.by_node.entry(probe.node_id.clone()).or_default());
            let problem = data_guard::probe(request, disk.get_mut(name).map(|volume| &mut volume.data), &id).into();
            disk.entry(name.clone()).and_modify(|volume| volume.keep_reason.clone_from(&request.kept_for));
            let identity = disk.get(name).map(|volume| volume.data.identity.clone());
            findings.volumes.insert(name.clone(), DataFinding { identity, problem });
        }
        if probe.survey.is_some() {
            let protected =
                self.by_node.get(&probe.node_id).into_iter().flatten().filter(|(_, it)| !it.keep_reason.is_empty());
            findings.protected = protected.map(|(name, it)| (name.clone(), it.data.identity.clone())).collect();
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
        world
    }

    pub(super) fn disk(&mut self, node: &str) -> &mut Disk {
        self.disks.as_mut().unwrap().by_node.entry(node.to_owned()).or_default()
    }

    pub(super) fn probe_disks(&mut self) {
        let Some(mut disks) = self.disks.take() else { return };
        disks.elapsed += Duration::from_secs(1);
        let mut actions = Vec::new();
        for probe in disks.planner.plan(&self.view, disks.elapsed) {
            let result = (!self.cut_off.contains(&probe.node_id)).then(|| disks.answer(&probe));
            actions.extend(disks.planner.finish(&self.view, &probe, result.as_ref()).concat());
        }
        if !actions.is_empty() {
            self.apply(actions);
        }
        self.disks = Some(disks);
    }
}
