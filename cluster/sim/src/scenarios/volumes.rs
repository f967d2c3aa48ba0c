//! Simulation tests of volume affinity: tasks stay on the node that has their volumes.

use std::collections::BTreeMap;

use skep_cluster_api::{MountType, ObjectKind};
use skep_cluster_model::testing::{image, replicated, scale};
use skep_cluster_model::{
    Cluster, DATA_LABEL, Mount, NodeAvailability, Service, ServiceSpec, UpdateConfig, UpdateOrder,
};
use skep_cluster_store::{remove, update};

use crate::*;

pub(super) fn stateful(replicas: u64) -> ServiceSpec {
    let mut mount = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
    mount.set_type(MountType::Volume);
    let mut spec = replicated(replicas, "db");
    spec.task.container.mounts = vec![mount];
    spec
}

/// A service whose replicas have a copy of the volume each.
pub(super) fn separate(replicas: u64) -> ServiceSpec {
    labelled("separate", stateful(replicas))
}

pub(super) fn labelled(value: &str, mut spec: ServiceSpec) -> ServiceSpec {
    spec.annotations.labels.insert(DATA_LABEL.into(), value.into());
    spec
}

/// `node update --availability drain --stop-tasks`.
pub(super) fn stop_tasks(node: &mut skep_cluster_model::Node) {
    (node.spec.availability, node.spec.drain_mode) = (NodeAvailability::Drain, skep_cluster_api::DrainMode::Stop);
}

/// The node of each slot's running task.
fn places(world: &World) -> BTreeMap<u64, String> {
    world.up("s").iter().map(|task| (task.slot, task.node_id.to_string())).collect()
}

fn world_of(nodes: usize, replicas: u64) -> World {
    let mut world = World::new(nodes, 0);
    let mut cluster = Cluster::clone(world.view.cluster().unwrap());
    cluster.spec.task_history_limit = Some(0);
    world.apply(vec![update(cluster)]);
    world.add_service("s", if nodes == 1 { stateful(replicas) } else { separate(replicas) }).unwrap();
    world.ticks(8);
    world
}

#[test]
fn volume_affinity_holds_through_updates_scaling_and_node_loss() {
    let mut world = world_of(3, 3);
    let home = places(&world);
    assert_eq!(home.len(), 3);
    world.update_service("s", image("db2")).unwrap();
    world.ticks(60);
    assert_eq!((places(&world), world.images("s").len()), (home.clone(), 1));
    world.update_service("s", scale(0)).unwrap();
    world.ticks(6);
    assert!(world.view.tasks().is_empty());
    world.add_node("node3");
    world.update_service("s", scale(3)).unwrap();
    world.ticks(8);
    assert_eq!(places(&world), home);
    world.cut(&home[&1]);
    world.ticks(20);
    assert_eq!(world.up("s").iter().filter(|task| task.node_id != *home[&1]).count(), 2);
    let waiting = world
        .view
        .tasks_of_service("s")
        .find(|task| task.is_desired_to_run() && !task.is_running_as_desired())
        .unwrap();
    let reason = format!(
        "its volumes are on {0}: no suitable node (1 node not available for new tasks (1 down)); if that node is lost, run \
         `skep node rm {0}`",
        home[&1]
    );
    assert_eq!(waiting.status.err, reason);
    world.heal(&home[&1]);
    world.ticks(10);
    assert_eq!(places(&world), home);
    assert!(world.doubles.is_empty());
}

#[test]
fn volume_affinity_ends_when_it_is_disabled_also_after_the_node_is_removed() {
    for removes_node in [false, true] {
        let mut world = world_of(2, 1);
        let home = places(&world)[&1].clone();
        world.set_availability(&home, NodeAvailability::Drain).unwrap();
        world.ticks(20);
        assert_eq!(places(&world)[&1], home, "it keeps serving");
        assert!(world.up("s")[0].waits_out.contains("its files are there, in volume data"));
        if removes_node {
            world.apply(vec![remove(ObjectKind::Node, &home)]);
            world.ticks(8);
            assert!(world.running().is_empty(), "it waits for its data");
        }
        world.update_service("s", |spec| spec.no_volume_affinity = true).unwrap();
        world.ticks(8);
        assert_ne!(places(&world)[&1], home);
    }
}

#[test]
fn rollback_returns_tasks_to_the_nodes_of_their_volumes() {
    let mut world = world_of(1, 2);
    let home = places(&world);
    world.add_node("node1");
    let remove_volumes = |spec: &mut ServiceSpec| {
        spec.update = Some(UpdateConfig { parallelism: 1, canary: 1, ..UpdateConfig::default() });
        spec.task.container.mounts.clear();
    };
    world.update_service("s", remove_volumes).unwrap();
    world.ticks(20);
    assert_ne!(places(&world), home);
    world.update_service("s", scale(3)).unwrap();
    world.abort_service("s").unwrap();
    world.ticks(30);
    assert!(home.iter().all(|(slot, node)| places(&world)[slot] == *node), "{:?}", places(&world));
}

#[test]
fn reenabled_volume_affinity_pins_task_to_its_new_node() {
    let mut world = world_of(2, 1);
    let home = places(&world)[&1].clone();
    let relocate = |spec: &mut ServiceSpec| {
        spec.update = Some(UpdateConfig { monitor_ns: Some(3600 * SECOND), ..UpdateConfig::default() });
        (spec.no_volume_affinity, spec.task.placement.constraints) = (true, vec![format!("node.id!={home}")]);
    };
    world.update_service("s", relocate).unwrap();
    world.ticks(20);
    world.update_service("s", |spec| spec.no_volume_affinity = false).unwrap();
    world.ticks(2);
    assert_ne!(places(&world)[&1], home);
    assert_eq!(world.view.services()["s"].volume_nodes, places(&world));
}

#[test]
fn update_skips_volume_affinity_task_on_paused_or_drained_node() {
    for availability in [NodeAvailability::Pause, NodeAvailability::Drain] {
        let mut world = world_of(2, 2);
        let home = places(&world);
        let config = UpdateConfig { parallelism: 1, max_unavailable: Some(0), ..UpdateConfig::default() };
        world.update_service("s", |spec| spec.update = Some(config)).unwrap();
        world.set_availability(&home[&1], availability).unwrap();
        world.update_service("s", image("db2")).unwrap();
        world.ticks(20);
        assert_eq!(world.images("s"), BTreeMap::from([("db".into(), 1), ("db2".into(), 1)]));
        assert!(world.up("s").iter().all(|task| task.waits_out.is_empty() == (task.slot == 2)));
        world.set_availability(&home[&1], NodeAvailability::Active).unwrap();
        world.ticks(20);
        assert_eq!((places(&world), world.images("s")), (home, BTreeMap::from([("db2".into(), 2)])));
    }
}

#[test]
fn start_first_update_with_volume_affinity_ignores_spare_nodes() {
    let mut world = World::new(3, 0);
    let mut spec = stateful(2);
    spec.task.placement.max_replicas_per_node = 1;
    spec.update = Some(UpdateConfig { parallelism: 1, order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(8);
    world.update_service("s", image("db2")).unwrap();
    world.ticks(40);
    assert_eq!(world.images("s"), BTreeMap::from([("db2".into(), 2)]));
}

#[test]
fn new_replicas_cannot_displace_a_task_from_the_node_that_has_its_volume() {
    let mut world = world_of(1, 1);
    world.update_service("s", |spec| spec.task.placement.max_replicas_per_node = 1).unwrap();
    world.update_service("s", scale(2)).unwrap();
    world.ticks(20);
    world.update_service("s", scale(3)).unwrap();
    world.cut("node0");
    world.ticks(10);
    world.heal("node0");
    world.ticks(10);
    assert_eq!(places(&world), BTreeMap::from([(1, "node0".into())]));
}

#[test]
fn update_completes_without_slots_whose_volume_nodes_are_unavailable() {
    let mut world = world_of(3, 3);
    let home = places(&world);
    world.change_node(&home[&3], stop_tasks);
    world.cut(&home[&2]);
    world.ticks(10);
    world.update_service("s", image("db2")).unwrap();
    world.ticks(40);
    assert_eq!(world.images("s"), BTreeMap::from([("db2".into(), 1)]));
    assert!(!world.view.services()["s"].phase().is_active());
}

#[test]
fn scale_down_keeps_the_replica_with_the_original_data_while_it_waits_for_its_node() {
    let mut world = world_of(2, 1);
    let home = places(&world);
    world.change_node(&home[&1], stop_tasks);
    for replicas in [1, 2, 1] {
        world.update_service("s", scale(replicas)).unwrap();
        world.ticks(20);
    }
    assert_eq!(places(&world), BTreeMap::new());
    world.set_availability(&home[&1], NodeAvailability::Active).unwrap();
    world.ticks(12);
    assert_eq!(places(&world), home);
}

#[test]
fn scale_up_with_volume_affinity_reuses_most_recently_run_slots() {
    let mut world = world_of(3, 3);
    let home = places(&world);
    let scaled = |world: &mut World, replicas: u64| {
        world.update_service("s", scale(replicas)).unwrap();
        world.ticks(12);
        places(world).into_keys().collect::<Vec<_>>()
    };
    assert!(scaled(&mut world, 0).is_empty());
    // An earlier release removed a replica that could not run before the others.
    world.apply(vec![update(Service { volume_order: vec![1, 3, 2], ..Service::clone(&world.view.services()["s"]) })]);
    assert_eq!(scaled(&mut world, 2), [1, 3], "what the second has is out of date");
    scaled(&mut world, 3);
    assert_eq!(places(&world), home);
}
