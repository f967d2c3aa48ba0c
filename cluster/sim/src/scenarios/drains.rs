//! Simulation tests of draining nodes for maintenance.

use skep_cluster_api::MountType;
use skep_cluster_model::testing::{Fate, replicated};
use skep_cluster_model::{Mount, NodeAvailability, ServiceSpec, UpdateConfig};

use crate::*;

fn drain(world: &mut World, node: &str) {
    world.set_availability(node, NodeAvailability::Drain).unwrap();
}

/// Runs `ticks` ticks, and returns the minimum of running tasks and the maximum of running containers.
fn watch(world: &mut World, ticks: usize) -> (usize, usize) {
    let (mut fewest, mut peak) = (usize::MAX, 0);
    for _ in 0..ticks {
        world.tick();
        (fewest, peak) = (fewest.min(world.up("s").len()), peak.max(world.running().len()));
    }
    (fewest, peak)
}

fn on(world: &World, node: &str) -> usize {
    world.running().values().filter(|name| *name == node).count()
}

/// With a volume to which the tasks are not pinned.
fn with_volume(mut spec: ServiceSpec) -> ServiceSpec {
    spec.no_volume_affinity = true;
    let mut mount = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
    mount.set_type(MountType::Volume);
    spec.task.container.mounts = vec![mount];
    spec
}

#[test]
fn node_drain_keeps_all_replicas_running() {
    let mut world = World::new(3, 0);
    world.add_service("s", replicated(6, "x")).unwrap();
    world.ticks(6);
    drain(&mut world, "node0");
    assert_eq!(watch(&mut world, 15), (6, 7), "one after the other");
    assert_eq!((on(&world, "node0"), world.running().len()), (0, 6));
}

#[test]
fn node_drain_never_runs_a_task_with_a_volume_twice() {
    let mut world = World::new(3, 0);
    world.add_service("s", with_volume(replicated(6, "x"))).unwrap();
    world.ticks(6);
    drain(&mut world, "node0");
    assert_eq!(watch(&mut world, 20), (5, 6));
    assert_eq!(on(&world, "node0"), 0);
    assert!(world.doubles.is_empty());
}

#[test]
fn volume_task_with_max_unavailable_zero_reports_why_it_blocks_a_drain() {
    let mut world = World::new(2, 0);
    let mut spec = with_volume(replicated(2, "x"));
    spec.update = Some(UpdateConfig { max_unavailable: Some(0), ..UpdateConfig::default() });
    world.add_service("s", spec).unwrap();
    let blocked_counts = |world: &mut World| {
        world.ticks(10);
        let blocked = world.view.tasks_of_service("s").filter(|task| task.waits_out.contains("--max-unavailable 0"));
        (blocked.count(), on(world, "node0"))
    };
    assert_eq!(blocked_counts(&mut world), (0, 1));
    drain(&mut world, "node0");
    assert_eq!(blocked_counts(&mut world), (1, 1));
    world.set_availability("node0", NodeAvailability::Active).unwrap();
    assert_eq!(blocked_counts(&mut world), (0, 1));
    drain(&mut world, "node0");
    assert_eq!(blocked_counts(&mut world), (1, 1));
    world.update_service("s", |spec| spec.update = None).unwrap();
    assert_eq!(blocked_counts(&mut world), (0, 0));
}

#[test]
fn node_drain_keeps_the_old_task_while_its_replacement_fails() {
    let mut world = World::new(2, 0);
    world.add_service("s", replicated(2, "x")).unwrap();
    world.ticks(6);
    world.set_fate("x", Fate::FailsToStart);
    drain(&mut world, "node0");
    assert_eq!(watch(&mut world, 60).0, 2);
    let tried = world.view.tasks_of_service("s").count() - 2;
    assert!((3..6).contains(&tried), "{tried} in a minute");
    world.set_fate("x", Fate::Runs);
    world.ticks(70);
    assert_eq!((on(&world, "node0"), world.up("s").len()), (0, 2));
}

#[test]
fn node_drain_without_spare_capacity_stops_no_task() {
    for allowed in [None, Some(0), Some(9)] {
        let mut world = World::new(2, 0);
        let mut spec = replicated(4, "x");
        // Two tasks use all of a node's CPUs.
        spec.task.resources.reservations.nano_cpus = 2_000_000_000;
        spec.update = Some(UpdateConfig { max_unavailable: allowed, ..UpdateConfig::default() });
        world.add_service("s", spec).unwrap();
        world.ticks(6);
        drain(&mut world, "node0");
        world.ticks(30);
        assert_eq!((on(&world, "node0"), on(&world, "node1")), (2, 2), "{allowed:?}");
        world.add_node("node2");
        world.ticks(20);
        assert_eq!((on(&world, "node0"), on(&world, "node2")), (0, 2), "{allowed:?}");
    }
}

#[test]
fn node_drain_stops_tasks_constrained_to_that_node_only_on_request() {
    let mut world = World::new(2, 0);
    let mut spec = replicated(3, "x");
    spec.task.placement.constraints = vec!["node.hostname==node0".into()];
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    drain(&mut world, "node0");
    world.ticks(10);
    assert_eq!(on(&world, "node0"), 3);
    world.change_node("node0", super::volumes::stop_tasks);
    world.ticks(10);
    assert!(world.running().is_empty());
    world.set_availability("node0", NodeAvailability::Active).unwrap();
    world.ticks(6);
    assert_eq!(on(&world, "node0"), 3);
}

#[test]
fn cancelled_drain_leaves_no_pending_replacement_task() {
    let mut world = World::new(2, 0);
    let mut spec = replicated(2, "x");
    spec.task.placement.max_replicas_per_node = 1;
    spec.update = Some(UpdateConfig { max_unavailable: Some(0), ..UpdateConfig::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    let before = world.running();
    drain(&mut world, "node0");
    world.ticks(6);
    world.set_availability("node0", NodeAvailability::Active).unwrap();
    world.ticks(6);
    assert_eq!(world.view.tasks_of_service("s").filter(|task| task.is_desired_to_run()).count(), 2);
    assert_eq!(world.running(), before);
}

#[test]
fn draining_task_reports_that_its_replacements_have_failed() {
    let mut world = World::new(1, 0);
    let mut spec = replicated(1, "x");
    spec.task.restart = Some(skep_cluster_model::RestartPolicy { max_attempts: 1, ..Default::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.add_node("node1");
    world.set_fate("x", Fate::FailsToStart);
    drain(&mut world, "node0");
    world.ticks(40);
    assert!(world.up("s")[0].waits_out.contains("those that were to follow it have failed"));
}
