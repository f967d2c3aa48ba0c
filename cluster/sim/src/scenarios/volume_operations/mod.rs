//! Simulation tests of moves, backups and restores: the real reconcilers and step plans, over simulated disks that follow the
//! nodes' rules. Each running task appends a transaction to its volume in every round.

mod checks;
mod fixture;
mod restores;
mod schedules;

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt;
use skep_cluster_api::volume_control_server::VolumeControl;
use skep_cluster_api::{
    BackupConsistency, BackupPolicy, OperationRequest, StartOperationRequest, VolumeAction, VolumeOperation,
    VolumeOperationKind, VolumePhase, VolumeStepResult,
};
use skep_cluster_manager::volumes::distrust_saved_volumes;
use skep_cluster_manager::volumes::probes::record_finding;
use skep_cluster_manager::volumes::steps::{Job, pending_jobs};
use skep_cluster_model::testing::{Fate, Machine, scale};
use skep_cluster_model::{NodeAvailability, ServiceSpec};
use tonic::{Request, Status};

use super::volumes::stateful;
use crate::*;

/// A volume's content: the number of transactions in it.
type Data = u64;

#[derive(Default)]
struct Disk {
    volume: Option<Data>,
    locked_by: Option<String>,
    /// Cleared by the first write.
    installed_by: Option<String>,
    staged: BTreeMap<String, Data>,
    installed: BTreeSet<String>,
    tombstones: BTreeSet<String>,
    retained: Vec<Data>,
}

struct Swarm {
    world: World,
    disks: BTreeMap<String, Disk>,
    /// The driver's position in each job. A new leader has none.
    next_step: BTreeMap<Job, usize>,
    /// Every step sent so far, for replaying as a deposed leader's.
    sent: Vec<(VolumeOperation, String, VolumeAction)>,
    acknowledged: Data,
    backups: Vec<Data>,
}

impl Swarm {
    fn new(seed: u64, spec: ServiceSpec) -> Self {
        let mut world = World::new(3, seed);
        fixture::add_target(&mut world).0.lock().unwrap().push(fixture::legacy_entry("aa", "data", 0));
        world.add_service("s", spec).unwrap();
        let disks = world.machines.keys().map(|node| (node.clone(), Disk::default())).collect();
        let mut swarm =
            Self { world, disks, next_step: BTreeMap::new(), sent: Vec::new(), acknowledged: 0, backups: Vec::new() };
        swarm.ticks(12);
        swarm
    }

    fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.world.tick();
            let writers: Vec<String> = self.world.running().into_values().collect();
            assert!(writers.len() <= 1, "two writers: {writers:?}");
            for node in writers {
                let disk = self.disks.get_mut(&node).unwrap();
                // A real node starts no container on a locked volume.
                if disk.locked_by.is_none() {
                    assert_eq!(disk.volume.unwrap_or(0), self.acknowledged, "{node} lacks acknowledged transactions");
                    self.acknowledged += 1;
                    (disk.volume, disk.installed_by) = (Some(self.acknowledged), None);
                }
            }
            self.drive();
        }
    }

    /// Runs one step of each job.
    fn drive(&mut self) {
        let jobs: Vec<Job> = self.world.view.operations().flat_map(pending_jobs).collect();
        for job in jobs {
            let operation = job.operation(&self.world.view).unwrap().clone();
            let index = self.next_step.remove(&job).unwrap_or(0);
            let Some((node, action)) = job.steps.get(index).cloned() else {
                let recorded =
                    job.record_result(&self.world.view, &VolumeStepResult::default(), 0, self.world.now_ns());
                self.world.apply(recorded);
                continue;
            };
            if self.execute(&operation, &node, action).is_some() {
                self.next_step.insert(job, index + 1);
            }
            self.sent.push((operation, node, action));
        }
    }

    /// `None` for a temporary error.
    fn execute(&mut self, operation: &VolumeOperation, node: &str, action: VolumeAction) -> Option<()> {
        use VolumeAction::*;
        let id = &operation.id;
        let is_reachable = |node: &str| !self.world.cut_off.contains(node);
        let source = self
            .disks
            .get(&operation.source)
            .filter(|disk| is_reachable(&operation.source) && !disk.tombstones.contains(id));
        let source = source.and_then(|disk| disk.volume);
        let has_writer = !self.world.machines[node].running().is_empty();
        let disk = self.disks.get_mut(node).filter(|_| is_reachable(node))?;
        match action {
            Release | Discard | DeleteSource | KeepSource => {
                let was_locked = disk.locked_by.take_if(|owner| owner == id).is_some();
                match action {
                    DeleteSource if was_locked => disk.volume = None,
                    KeepSource if was_locked => disk.retained.extend(disk.volume.take()),
                    Discard if disk.installed_by.take_if(|owner| owner == id).is_some() => disk.volume = None,
                    _ => {}
                }
                disk.staged.remove(id);
                disk.tombstones.insert(id.clone());
            }
            _ if disk.tombstones.contains(id) => return None,
            Receive | Download | Install if disk.installed.contains(id) => {}
            Lock | Install if has_writer => return None,
            Lock => disk.locked_by = Some(id.clone()),
            Receive | Stage => _ = disk.staged.insert(id.clone(), source?),
            Download => _ = disk.staged.insert(id.clone(), *self.backups.last()?),
            Install => {
                disk.retained.extend(disk.volume.replace(disk.staged.remove(id)?));
                disk.installed.insert(id.clone());
                disk.installed_by = Some(id.clone());
                if operation.kind() == VolumeOperationKind::Restore {
                    self.acknowledged = disk.volume?;
                }
            }
            BackUp => self.backups.push(disk.staged.get(id).copied().or(disk.volume)?),
            _ => {}
        }
        Some(())
    }

    fn start(&mut self, kind: VolumeOperationKind, to: &str) -> Result<(), Status> {
        let backup = (kind != VolumeOperationKind::Move).then(|| policy(""));
        let request = StartOperationRequest {
            kind: kind.into(),
            volume: "data".into(),
            to: to.into(),
            backup,
            ..Default::default()
        };
        if kind == VolumeOperationKind::Restore {
            let request =
                Request::new(skep_cluster_api::StartRestoreRequest { restore: Some(request), ..Default::default() });
            return self.world.call_control(|control| {
                skep_cluster_api::backup_control_server::BackupControl::start_restore(control, request).now_or_never()
            });
        }
        self.world.call_control(|control| VolumeControl::start_operation(control, Request::new(request)).now_or_never())
    }

    fn cancel(&mut self) -> Result<(), Status> {
        let request = Request::new(OperationRequest { r#ref: "data".into() });
        self.world.call_control(|control| VolumeControl::cancel_operation(control, request).now_or_never())
    }

    fn change_leader(&mut self) {
        self.world.change_leader(0);
        self.next_step.clear();
    }

    fn home(&self) -> String {
        self.world.running().into_values().next().expect("the task does not run")
    }

    fn other_node(&self) -> String {
        self.disks.keys().find(|node| **node != self.home()).unwrap().clone()
    }

    fn last_operation(&self) -> &VolumeOperation {
        self.world.view.operations().last().unwrap()
    }

    fn run_until(&mut self, phase: VolumePhase) {
        for _ in 0..100 {
            if self.last_operation().phase() == phase {
                return;
            }
            self.ticks(1);
        }
        panic!("not {phase:?}: {:?}", self.last_operation());
    }

    fn assert_settled(&mut self) {
        // Until nothing has been committed for longer than a restart delay or a monitor.
        for _ in 0..20 {
            let version = self.world.view.version();
            self.ticks(8);
            if self.world.view.version() == version && !self.world.running().is_empty() {
                break;
            }
        }
        let open: Vec<_> =
            self.world.view.operations().filter(|it| it.is_running() || !it.cleanup_nodes.is_empty()).collect();
        assert!(open.is_empty(), "{open:?}");
        for (node, disk) in &self.disks {
            assert!(disk.locked_by.is_none() && disk.staged.is_empty());
            assert_eq!(disk.volume, (*node == self.home()).then_some(self.acknowledged));
        }
        assert_eq!(
            self.world.view.copies_of_volume("data").map(|copy| copy.node_id.clone()).collect::<Vec<_>>(),
            [self.home()]
        );
    }
}

fn policy(schedule: &str) -> BackupPolicy {
    let consistency = BackupConsistency::Stop.into();
    BackupPolicy {
        volume: "data".into(),
        target: "offsite".into(),
        schedule: schedule.into(),
        consistency,
        ..Default::default()
    }
}

#[test]
fn volume_move_survives_loss_of_either_node_or_leader_in_each_phase() {
    for phase in [VolumePhase::Copying, VolumePhase::Stopping, VolumePhase::Finalizing, VolumePhase::Verifying] {
        for (victim, delay, outage) in itertools::iproduct!(0..3, [0, 2, 4], [2, 35]) {
            let mut swarm = Swarm::new(0, stateful(1));
            let nodes = [swarm.home(), swarm.other_node()];
            swarm.start(VolumeOperationKind::Move, &nodes[1]).unwrap();
            swarm.run_until(phase);
            swarm.ticks(delay);
            match nodes.get(victim) {
                Some(node) => swarm.world.cut(node),
                None => swarm.change_leader(),
            }
            swarm.ticks(outage);
            nodes.iter().for_each(|node| swarm.world.heal(node));
            swarm.assert_settled();
            assert!(victim < 2 || swarm.home() == nodes[1], "a new leader completes the move");
        }
    }
}

#[test]
fn volume_operations_lose_no_transaction_under_seeded_faults() {
    let mut switches = 0;
    for seed in 0..12 {
        eprintln!("seed {seed}");
        let mut spec = ServiceSpec { move_volumes_on_drain: seed % 2 == 0, ..stateful(1) };
        spec.task.single = seed % 3 == 0;
        let mut swarm = Swarm::new(seed, spec);
        for _ in 0..150 {
            let node = format!("node{}", swarm.world.below(3));
            match swarm.world.below(24) {
                0..=3 => _ = swarm.start(VolumeOperationKind::Move, &node),
                4 => _ = swarm.start(VolumeOperationKind::Backup, ""),
                5 => _ = swarm.cancel(),
                6 => swarm.change_leader(),
                7 => swarm.world.cut(&node),
                8..=12 => swarm.world.heal(&node),
                13 => swarm.world.set_availability(&node, NodeAvailability::Drain).unwrap(),
                14..=18 => swarm.world.set_availability(&node, NodeAvailability::Active).unwrap(),
                19 => swarm.world.update_service("s", |spec| spec.task.force_update += 1).unwrap(),
                _ => {
                    if let Some((operation, node, action)) =
                        swarm.sent.get(swarm.world.below(swarm.sent.len())).cloned()
                    {
                        swarm.execute(&operation, &node, action);
                    }
                }
            }
            swarm.ticks(swarm.world.below(5));
        }
        for node in ["node0", "node1", "node2"] {
            swarm.world.heal(node);
            swarm.world.set_availability(node, NodeAvailability::Active).unwrap();
        }
        swarm.assert_settled();
        switches += swarm.world.view.operations().filter(|operation| operation.has_switched).count();
    }
    assert!(switches > 6, "only {switches} moves got as far as the switch");
}

#[test]
fn volume_move_keeps_source_if_moved_task_fails() {
    let mut swarm = Swarm::new(0, stateful(1));
    let (from, to) = (swarm.home(), swarm.other_node());
    swarm.world.machines[&to].set_fate("db", Fate::FailsToStart);
    swarm.start(VolumeOperationKind::Move, &to).unwrap();
    swarm.run_until(VolumePhase::Failed);
    swarm.ticks(5);
    assert!(swarm.last_operation().error.contains("s.1 does not stay running"));
    assert_eq!(swarm.disks[&from].retained.len(), 1);
}

#[test]
fn node_drain_moves_volume_while_task_runs() {
    let mut swarm = Swarm::new(0, ServiceSpec { move_volumes_on_drain: true, ..stateful(1) });
    let from = swarm.home();
    swarm.world.set_availability(&from, NodeAvailability::Drain).unwrap();
    swarm.ticks(4);
    assert!(swarm.world.up("s")[0].waits_out.contains("its volumes are being copied"));
    swarm.assert_settled();
    assert_ne!(swarm.home(), from);
}

#[test]
fn scheduled_backups_run_once_across_leaders_and_restore_a_lost_node() {
    let mut swarm = Swarm::new(0, ServiceSpec { backups: vec![policy("* * * * *")], ..stateful(1) });
    for _ in 0..3 {
        swarm.ticks(60);
        swarm.change_leader();
    }
    assert_eq!(swarm.backups.len(), 3);
    let (lost, to) = (swarm.home(), swarm.other_node());
    swarm.world.cut(&lost);
    swarm.world.machines.insert(lost.clone(), Machine::new(&lost));
    swarm.ticks(70);
    assert!(swarm.world.view.operations().any(|backup| backup.error.ends_with("is down")));
    swarm.start(VolumeOperationKind::Restore, &to).unwrap();
    swarm.ticks(160);
    assert_eq!(swarm.home(), to);
    assert!(swarm.backups.len() > 3);
}

#[test]
fn task_stays_pending_after_swarm_restore_until_its_volume_is_confirmed_to_exist() {
    let mut swarm = Swarm::new(0, stateful(1));
    let home = swarm.home();
    swarm.world.apply(distrust_saved_volumes(&swarm.world.view, swarm.world.now_ns()));
    swarm.world.machines.insert(home.clone(), Machine::new(&home));
    swarm.ticks(20);
    assert!(swarm.world.running().is_empty());
    let errors = Vec::from_iter(swarm.world.view.unassigned_tasks().map(|task| &task.status.err));
    assert!(errors.iter().any(|it| it.contains("volume data was not found")), "{errors:?}");
    let copy = swarm.world.view.volume_copy("data", &home).unwrap().clone();
    let finding = |problem: skep_cluster_api::DataProblem| skep_cluster_api::DataFinding {
        identity: None,
        problem: problem.into(),
    };
    swarm.world.apply(record_finding(&swarm.world.view, &copy, &finding(skep_cluster_api::DataProblem::Missing)));
    swarm.ticks(5);
    assert!(swarm.world.running().is_empty());
    swarm.world.apply(record_finding(&swarm.world.view, &copy, &finding(skep_cluster_api::DataProblem::None)));
    swarm.assert_settled();
}

#[test]
fn recreated_service_returns_to_its_moved_data() {
    let mut swarm = Swarm::new(0, stateful(1));
    swarm.start(VolumeOperationKind::Move, "node2").unwrap();
    swarm.assert_settled();
    swarm.world.remove_service("s").unwrap();
    swarm.ticks(20);
    swarm.world.add_service("s", stateful(1)).unwrap();
    swarm.assert_settled();
    assert_eq!(swarm.home(), "node2");
}

#[test]
fn volume_move_onto_another_replicas_volume_is_rejected() {
    let mut swarm = Swarm::new(0, super::volumes::labelled("separate", stateful(1)));
    swarm.world.update_service("s", scale(2)).unwrap();
    swarm.world.ticks(10);
    let nodes: Vec<String> = swarm.world.running().into_values().collect();
    let (from, to) = (nodes[0].clone(), nodes[1].clone());
    let request =
        Request::new(StartOperationRequest { volume: "data".into(), from, to, replace: true, ..Default::default() });
    let refused = swarm
        .world
        .call_control(|control| VolumeControl::start_operation(control, request).now_or_never())
        .unwrap_err();
    assert!(refused.message().contains("would write to the same files"), "{refused}");
}

#[test]
fn volume_restore_fails_when_lost_node_returns_with_the_volume() {
    let mut swarm = Swarm::new(0, stateful(1));
    let (lost, to) = (swarm.home(), swarm.other_node());
    swarm.world.cut(&lost);
    swarm.start(VolumeOperationKind::Restore, &to).unwrap();
    swarm.run_until(VolumePhase::Copying);
    swarm.world.heal(&lost);
    swarm.assert_settled();
    assert!(swarm.last_operation().error.contains("is back with the volume"));
    assert_eq!(swarm.home(), lost);
}

#[test]
fn volume_move_completes_despite_task_start_time_in_future() {
    let mut swarm = Swarm::new(0, stateful(1));
    let destination = swarm.other_node();
    swarm.world.set_clock_forward(3600 * SECOND);
    swarm.start(VolumeOperationKind::Move, &destination).unwrap();
    let has_arrived = (0..100).any(|_| {
        swarm.ticks(1);
        swarm.world.up("s").iter().any(|task| task.node_id == destination.as_str())
    });
    assert!(has_arrived && !swarm.last_operation().has_ended());
    swarm.world.set_clock_back(3600 * SECOND);
    swarm.run_until(VolumePhase::Complete);
}
