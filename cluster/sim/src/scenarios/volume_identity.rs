//! Simulation tests that tasks start on the right data.

use std::collections::BTreeMap;

use skep_cluster_api::{
    AcceptLossRequest, ObjectKind, OperationDetails, VolumeOperation, VolumeOperationKind, VolumePhase,
};
use skep_cluster_manager::volumes::{distrust_saved_volumes, loss};
use skep_cluster_model::data_guard::waits_for_data;
use skep_cluster_model::testing::{Machine, replicated, scale};
use skep_cluster_model::{
    Cluster, Mode, Mount, NodeAvailability, RestartCondition, RestartPolicy, ServiceSpec, UpdateConfig, UpdateOrder,
};
use skep_cluster_store::{create, remove, update};

use super::volumes::{labelled, separate, stateful};
use crate::disks::Disk;
use crate::*;

/// Long enough for a restart or the update of one slot.
pub(super) const CONVERGENCE_ROUNDS: usize = 20;

type Damage = fn(&mut Disk);

const DAMAGES: [(Damage, &str); 4] = [
    (Disk::clear, "was not found"),
    (|disk| disk.get_mut("data").unwrap().data.identity.generation -= 1, "is an outdated copy"),
    (|disk| disk.get_mut("data").unwrap().data.identity.id = "other".into(), "has other data"),
    (|disk| disk.get_mut("data").unwrap().data.is_emptied = true, "has lost its files"),
];

pub(super) fn world_with(nodes: usize, spec: ServiceSpec) -> World {
    let mut world = World::with_disks(nodes, 0);
    deploy(&mut world, "s", spec);
    world
}

pub(super) fn deploy(world: &mut World, name: &str, spec: ServiceSpec) {
    world.add_service(name, spec).unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
}

pub(super) fn change(world: &mut World, change: impl Fn(&mut ServiceSpec)) {
    world.update_service("s", change).unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
}

fn change_cluster(world: &mut World, change: impl Fn(&mut Cluster)) {
    let mut cluster = Cluster::clone(world.view.cluster().unwrap());
    change(&mut cluster);
    world.apply(vec![update(cluster)]);
    world.ticks(CONVERGENCE_ROUNDS);
}

/// Restarts node0 with a changed disk.
fn reboot(world: &mut World, change: impl FnOnce(&mut Disk)) {
    world.cut("node0");
    world.machines.insert("node0".into(), Machine::new("node0"));
    change(world.disk("node0"));
    world.ticks(2);
    world.heal("node0");
    world.ticks(CONVERGENCE_ROUNDS);
}

fn accept_loss(world: &mut World, volume: &str) -> Result<(), String> {
    let request = AcceptLossRequest { volume: volume.into(), ..AcceptLossRequest::default() };
    world.apply(loss::accept(&world.view, &request).map_err(|error| error.to_string())?.0);
    world.ticks(CONVERGENCE_ROUNDS);
    Ok(())
}

/// The ID of the data in the first volume of each running slot.
pub(super) fn data_ids(world: &mut World, service: &str) -> BTreeMap<u64, String> {
    let tasks: Vec<_> = world.up(service).into_iter().cloned().collect();
    tasks
        .iter()
        .map(|task| (task.slot, world.disk(&task.node_id)[&task.volume_names(None)[0]].data.identity.id.clone()))
        .collect()
}

#[track_caller]
pub(super) fn assert_waits(world: &World, service: &str, reason: &str) {
    let tasks = || world.view.tasks_of_service(service);
    let statuses: Vec<_> = tasks().map(|task| (task.state(), &task.status.err)).collect();
    assert!(tasks().any(|task| waits_for_data(task) && task.status.err.contains(reason)), "{reason}: {statuses:?}");
}

/// Ends a move or a restore from node0 to node1, whose nodes have done their steps.
pub(super) fn switch(world: &mut World, kind: VolumeOperationKind, volumes: &[&str]) {
    let mut details = OperationDetails::default();
    for name in volumes.iter().map(|name| (*name).to_owned()) {
        let volume = world.disk("node0")[&name].clone();
        world.disk("node0").retain(|other, _| kind != VolumeOperationKind::Move || *other != name);
        details.identities.insert(name.clone(), volume.data.identity.clone());
        world.disk("node1").insert(name, volume);
    }
    let operation = VolumeOperation {
        id: volumes.concat(),
        kind: kind.into(),
        volumes: details.identities.keys().cloned().collect(),
        source: "node0".into(),
        destination: "node1".into(),
        phase: VolumePhase::Finalizing.into(),
        is_phase_done: true,
        started_ns: world.now_ns(),
        ..VolumeOperation::default()
    };
    world.apply(vec![world.view.put_record(&operation.id, details), create(operation)]);
    world.ticks(CONVERGENCE_ROUNDS);
}

#[test]
fn task_waits_until_volume_data_returns_or_loss_is_accepted() {
    for (mode, (damage, reason)) in itertools::iproduct!([Mode::Replicated(1), Mode::Global], DAMAGES) {
        let mut world = world_with(1, ServiceSpec { mode, ..stateful(1) });
        assert!(accept_loss(&mut world, "data").unwrap_err().contains("not known to be missing"));
        let (original, intact) = (data_ids(&mut world, "s"), world.disk("node0").clone());
        reboot(&mut world, damage);
        assert_waits(&world, "s", reason);
        *world.disk("node0") = intact;
        world.ticks(CONVERGENCE_ROUNDS);
        assert_eq!(data_ids(&mut world, "s"), original);
        reboot(&mut world, damage);
        world.change_leader(0);
        accept_loss(&mut world, "data").unwrap();
        let identity = world.view.data_identity(world.view.volume_copy("data", "node0").unwrap()).unwrap().clone();
        assert_eq!(identity.replaced_ids, Vec::from_iter(original.into_values()));
        assert_eq!(Vec::from_iter(data_ids(&mut world, "s").into_values()), [identity.id]);
        reboot(&mut world, Disk::clear);
        assert_waits(&world, "s", "was not found");
    }
}

#[test]
fn node_does_not_start_tasks_with_missing_volume_until_operator_accepts_data_loss() {
    let mut spec = stateful(1);
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    let mut world = world_with(1, spec.clone());
    change(&mut world, scale(0));
    world.disk("node0").clear();
    world.update_service("s", scale(1)).unwrap();
    deploy(&mut world, "job", ServiceSpec { mode: Mode::GlobalJob, ..spec });
    for service in ["s", "job"] {
        assert_waits(&world, service, "was not found");
        assert_eq!(world.view.tasks_of_service(service).count(), 2, "the assigned task is replaced once");
    }
    assert!(world.disk("node0").is_empty());
    accept_loss(&mut world, "data").unwrap();
    assert_eq!(world.running().len(), 2);
}

#[test]
fn upgrade_starts_tracking_existing_volumes_and_detects_later_disk_rollback() {
    let mut world = World::with_disks(3, 0);
    deploy(&mut world, "s", separate(3));
    // A swarm of 0.2.0 has stored no records of the data.
    let records = world
        .view
        .records::<skep_cluster_api::VolumeData>()
        .map(|(id, _)| skep_cluster_store::remove_record::<skep_cluster_api::VolumeData>(id));
    world.apply(records.collect());
    let (snapshot, before) = (world.disk("node0").clone(), world.transactions());
    world.ticks(60);
    assert_eq!(world.transactions() - before, 2);
    reboot(&mut world, |disk| *disk = snapshot);
    assert_waits(&world, "s", "is an outdated copy");
}

#[test]
fn task_with_disposable_data_starts_after_that_is_lost() {
    let opt_outs: [fn(&mut World); 3] = [
        |world| change(world, |spec| *spec = labelled("disposable", spec.clone())),
        |world| change(world, |spec| spec.no_volume_affinity = true),
        |world| change_cluster(world, |cluster| cluster.spec.no_default_volume_affinity = true),
    ];
    for (opt_out, (damage, _)) in itertools::iproduct!(opt_outs, DAMAGES) {
        let mut world = world_with(1, stateful(1));
        let original = data_ids(&mut world, "s");
        opt_out(&mut world);
        reboot(&mut world, damage);
        assert_eq!(world.up("s").len(), 1);
        assert_ne!(data_ids(&mut world, "s"), original);
    }
}

#[test]
fn task_with_lost_volume_starts_empty_after_explicit_operator_action() {
    let steps: [fn(&mut World); 2] = [
        |world| change(world, |spec| spec.no_volume_affinity = true),
        |world| {
            world.apply(distrust_saved_volumes(&world.view, world.now_ns()));
            world.disk("node0").entry("data".into()).or_default().data.identity.id = "created".into();
            world.ticks(CONVERGENCE_ROUNDS);
        },
    ];
    for step in steps {
        let mut world = world_with(1, stateful(1));
        reboot(&mut world, Disk::clear);
        assert_waits(&world, "s", "was not found");
        step(&mut world);
        assert_eq!(world.up("s").len(), 1);
    }
}

#[test]
fn task_waits_for_volume_of_removed_node_until_loss_is_accepted() {
    let mut world = world_with(2, stateful(1));
    world.cut("node0");
    assert!(accept_loss(&mut world, "data").unwrap_err().contains("skep node rm node0"));
    world.apply(vec![remove(ObjectKind::Node, "node0")]);
    world.ticks(CONVERGENCE_ROUNDS);
    assert_waits(&world, "s", "was on the removed node node0");
    accept_loss(&mut world, "data").unwrap();
    assert_eq!(world.up("s")[0].node_id, "node1");
}

#[test]
fn renamed_service_replicas_reuse_volumes_after_old_tasks_stop() {
    for source in ["data", "data-{{.Task.Slot}}"] {
        let mut world = World::with_disks(3, 0);
        let mut spec = separate(1);
        spec.task.container.mounts[0].source = source.into();
        world.set_availability("node0", NodeAvailability::Pause).unwrap();
        deploy(&mut world, "s", spec.clone());
        world.set_availability("node0", NodeAvailability::Active).unwrap();
        change(&mut world, scale(2));
        let original = data_ids(&mut world, "s");
        // The old service's tasks on this node are slow to stop.
        world.cut_off.insert("node1".into());
        world.remove_service("s").unwrap();
        deploy(&mut world, "new", ServiceSpec { mode: Mode::Replicated(2), ..spec });
        assert!(world.view.unassigned_tasks().any(|task| task.status.err.contains("has stopped writing")));
        world.cut_off.clear();
        world.ticks(CONVERGENCE_ROUNDS);
        assert_eq!(data_ids(&mut world, "new"), original);
    }
}

#[test]
fn recreated_service_waits_for_lost_data_under_any_name() {
    for (name, is_node_removed) in itertools::iproduct!(["s", "new"], [false, true]) {
        let mut world = world_with(2, stateful(1));
        match is_node_removed {
            true => world.apply(vec![remove(ObjectKind::Node, "node0")]),
            false => reboot(&mut world, Disk::clear),
        }
        world.ticks(5);
        world.remove_service("s").unwrap();
        world.ticks(CONVERGENCE_ROUNDS);
        deploy(&mut world, name, stateful(1));
        assert_waits(&world, name, "skep volume restore");
        accept_loss(&mut world, "data").unwrap();
        assert_eq!(world.up(name).len(), 1, "{name}, {is_node_removed}");
    }
}

#[test]
fn renamed_service_waits_for_the_paused_node_that_has_its_data() {
    let spec = stateful(1);
    let mut world = world_with(2, spec.clone());
    world.remove_service("s").unwrap();
    world.set_availability("node0", NodeAvailability::Pause).unwrap();
    deploy(&mut world, "new", spec);
    assert!(world.view.unassigned_tasks().any(|task| task.status.err.starts_with("its volumes are on node0")));
}

#[test]
fn recreated_service_reuses_old_volumes_even_if_replica_numbers_were_not_contiguous() {
    for name in ["s", "new"] {
        let mut world = world_with(3, separate(3));
        let original = [1, 3].map(|slot| data_ids(&mut world, "s")[&slot].clone());
        world.cut("node1");
        world.remove_service("s").unwrap();
        world.apply(vec![remove(ObjectKind::Node, "node1")]);
        world.add_node("node3");
        world.ticks(CONVERGENCE_ROUNDS);
        deploy(&mut world, name, separate(2));
        assert_eq!(Vec::from_iter(data_ids(&mut world, name).into_values()), original);
        world.update_service(name, scale(3)).unwrap();
        world.ticks(CONVERGENCE_ROUNDS);
        assert!(!original.contains(&data_ids(&mut world, name)[&3]));
    }
}

#[test]
fn replica_that_needs_a_copy_of_its_own_waits_for_a_free_node() {
    let mut world = world_with(2, separate(2));
    change(&mut world, scale(3));
    assert!(world.view.unassigned_tasks().any(|task| task.status.err.contains("each replica needs its own data")));
    world.add_node("node2");
    world.ticks(CONVERGENCE_ROUNDS);
    assert_eq!(world.up("s").len(), 3);
}

#[test]
fn volume_copy_replaced_by_restore_is_unused_and_kept_for_its_later_writes() {
    let mut world = world_with(3, stateful(1));
    world.cut("node0");
    switch(&mut world, VolumeOperationKind::Restore, &["data"]);
    world.heal("node0");
    world.ticks(CONVERGENCE_ROUNDS);
    world.refresh_inventory();
    assert_eq!(["node0", "node1"].map(|node| world.is_kept(node, "data")), [true, true]);
    world.remove_service("s").unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    deploy(&mut world, "new", separate(2));
    assert_eq!(Vec::from_iter(world.up("new").iter().map(|task| task.node_id.as_str())), ["node1", "node2"]);
    world.update_service("new", scale(3)).unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    assert_waits(&world, "new", "on node0 is an outdated copy");
    accept_loss(&mut world, "data").unwrap();
    let ids = data_ids(&mut world, "new");
    assert_ne!(ids[&1], ids[&3]);
}

#[test]
fn moved_volume_reappearing_on_old_node_after_disk_rollback_is_reported_as_outdated() {
    let mut world = world_with(2, stateful(1));
    let before = world.disk("node0").clone();
    switch(&mut world, VolumeOperationKind::Move, &["data"]);
    world.apply(skep_cluster_manager::volumes::remove_operation(&world.view, "data"));
    reboot(&mut world, |disk| *disk = before);
    world.refresh_inventory();
    assert_eq!(["node0", "node1"].map(|node| world.is_kept(node, "data")), [true, true]);
    world.remove_service("s").unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    deploy(&mut world, "global", ServiceSpec { mode: Mode::GlobalJob, ..stateful(1) });
    assert_waits(&world, "global", "is an outdated copy");
}

#[test]
fn return_to_an_earlier_mount_finds_its_volume() {
    for (source, name, has_logs) in
        [("v15", "v15", false), ("v15-{{.Task.Slot}}", "v15-1", false), ("v15", "v15", true)]
    {
        let mut spec = stateful(1);
        let mounts = &mut spec.task.container.mounts;
        mounts[0].source = source.into();
        let logs = Mount { source: "logs".into(), target: "/logs".into(), ..mounts[0].clone() };
        mounts.extend(has_logs.then_some(logs));
        let mut world = world_with(2, spec);
        let original = data_ids(&mut world, "s");
        world.disk("node0").entry("v16".into()).or_default();
        world.refresh_inventory();
        change(&mut world, |spec| spec.task.container.mounts[0].source = "v16".into());
        switch(&mut world, VolumeOperationKind::Move, if has_logs { &["logs", "v16"] } else { &["v16"] });
        assert_eq!(world.up("s")[0].node_id, "node1");
        assert_eq!(world.disk("node0")[name].keep_reason, "it has the data of s.1");
        assert!(world.roll_back_service("s").unwrap_err().message().contains("now writes to v16"));
        world.update_service("s", |spec| spec.task.container.mounts[0].source = source.into()).unwrap();
        world.ticks(CONVERGENCE_ROUNDS);
        if has_logs {
            assert_waits(&world, "s", "skep volume move v15 --from node0 --to node1");
            switch(&mut world, VolumeOperationKind::Move, &["v15"]);
        }
        assert_eq!(data_ids(&mut world, "s"), original);
        assert_eq!(world.up("s")[0].node_id, world.view.services()["s"].volume_nodes[&1].as_str());
    }
}

#[test]
fn start_first_update_runs_two_writers_only_outside_a_volume_of_the_image() {
    for (canary, program, label, overlaps) in [
        (0, "postgres", "separate", false),
        (1, "postgres", "separate", false),
        (0, "web", "separate", true),
        (0, "postgres", "shared", true),
    ] {
        let config = UpdateConfig { parallelism: 1, order: UpdateOrder::StartFirst, ..UpdateConfig::default() };
        let (update, rollback) = (Some(UpdateConfig { canary, ..config }), Some(config));
        let mut spec = labelled(label, ServiceSpec { update, rollback, ..stateful(2) });
        spec.task.container.image = program.into();
        let mut world = world_with(2, spec);
        change(&mut world, |spec| spec.task.container.image = format!("{program}2"));
        assert!(world.images("s").contains_key(&format!("{program}2")));
        world.roll_back_service("s").unwrap();
        world.ticks(CONVERGENCE_ROUNDS);
        assert_eq!((world.images("s")[program], !world.doubles.is_empty()), (2, overlaps), "{program}, {label}");
    }
}

#[test]
fn scale_down_keeps_the_replica_with_the_original_volume_even_while_it_restarts() {
    let mut world = world_with(2, separate(1));
    let original = data_ids(&mut world, "s");
    change(&mut world, scale(2));
    world.machines["node0"].stop(&world.up("s")[0].id);
    world.ticks(2);
    change(&mut world, scale(1));
    assert_eq!(data_ids(&mut world, "s"), original);
}

#[test]
fn periodic_volume_check_makes_no_store_writes_for_stateless_unpinned_or_stopped_service() {
    // Four periods of 30 seconds.
    let writes = |world: &mut World| {
        let version = world.view.version();
        world.ticks(120);
        world.view.version() - version
    };
    assert_eq!(writes(&mut world_with(3, replicated(3, "web"))), 0);
    assert_eq!(writes(&mut world_with(3, ServiceSpec { no_volume_affinity: true, ..stateful(3) })), 0);
    let mut world = world_with(3, stateful(1));
    assert_eq!(writes(&mut world), 4);
    change(&mut world, |spec| spec.mode = Mode::Replicated(0));
    assert_eq!(writes(&mut world), 0);
}
