//! Simulation tests of draining nodes for maintenance.

use super::*;
use crate::api::MountType;
use crate::model::{Mount, NodeAvailability, ServiceSpec, UpdateConfig};

fn drain(world: &mut World, node: &str) {
    world.set_availability(node, NodeAvailability::Drain).unwrap();
}

/// The fewest tasks that were up in so many rounds, and the most containers that ran.
fn watch(world: &mut World, ticks: usize) -> (usize, usize) {
    let (mut fewest, mut most) = (usize::MAX, 0);
    for _ in 0..ticks {
        world.tick();
        (fewest, most) = (fewest.min(world.up("s").len()), most.max(world.running().len()));
    }
    (fewest, most)
}

fn on(world: &World, node: &str) -> usize {
    world.running().values().filter(|name| *name == node).count()
}

fn with_volume(mut spec: ServiceSpec) -> ServiceSpec {
    let mut mount = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
    mount.set_type(MountType::Volume);
    spec.task.container.mounts = vec![mount];
    spec
}

#[test]
fn no_task_is_missed_while_a_node_is_drained() {
    let mut world = World::new(3, 0);
    world.add_service("s", replicated(6, "x")).unwrap();
    world.ticks(6);
    drain(&mut world, "node0");
    assert_eq!(watch(&mut world, 15), (6, 7), "one after the other");
    assert_eq!((on(&world, "node0"), world.running().len()), (0, 6));
}

#[test]
fn what_writes_to_a_volume_never_runs_twice() {
    let mut world = World::new(3, 0);
    world.add_service("s", with_volume(replicated(6, "x"))).unwrap();
    world.ticks(6);
    drain(&mut world, "node0");
    assert_eq!(watch(&mut world, 20), (5, 6));
    assert_eq!(on(&world, "node0"), 0);
    assert!(world.doubles.is_empty());
}

#[test]
fn what_may_neither_run_twice_nor_be_missing_says_why_it_stays() {
    let mut world = World::new(2, 0);
    let mut spec = with_volume(replicated(2, "x"));
    spec.update = Some(UpdateConfig { max_unavailable: Some(0), ..UpdateConfig::default() });
    world.add_service("s", spec).unwrap();
    let held = |world: &mut World| {
        world.ticks(10);
        let says = world.view.tasks_of_service("s").filter(|task| task.waits_out.contains("--max-unavailable 0"));
        (says.count(), on(world, "node0"))
    };
    assert_eq!(held(&mut world), (0, 1));
    drain(&mut world, "node0");
    assert_eq!(held(&mut world), (1, 1));
    world.set_availability("node0", NodeAvailability::Active).unwrap();
    assert_eq!(held(&mut world), (0, 1));
    drain(&mut world, "node0");
    assert_eq!(held(&mut world), (1, 1));
    world.update_service("s", |spec| spec.update = None).unwrap();
    assert_eq!(held(&mut world), (0, 0));
}

#[test]
fn a_replacement_that_fails_stops_nothing() {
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
fn where_there_is_no_room_no_more_stop_than_may() {
    for (allowed, left) in [(None, 1), (Some(0), 2), (Some(9), 0)] {
        let mut world = World::new(2, 0);
        let mut spec = replicated(4, "x");
        // Two fill a node.
        spec.task.resources.reservations.nano_cpus = 2_000_000_000;
        spec.update = Some(UpdateConfig { max_unavailable: allowed, ..UpdateConfig::default() });
        world.add_service("s", spec).unwrap();
        world.ticks(6);
        drain(&mut world, "node0");
        world.ticks(30);
        assert_eq!((on(&world, "node0"), on(&world, "node1")), (left, 2), "{allowed:?}");
        world.add_node("node2");
        world.ticks(20);
        assert_eq!((on(&world, "node0"), on(&world, "node2")), (0, 2), "{allowed:?}");
    }
}

#[test]
fn what_may_be_nowhere_else_stops_with_its_node() {
    let mut world = World::new(2, 0);
    let mut spec = replicated(3, "x");
    spec.task.placement.constraints = vec!["node.hostname==node0".into()];
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    drain(&mut world, "node0");
    world.ticks(3);
    assert!(world.running().is_empty());
    world.set_availability("node0", NodeAvailability::Active).unwrap();
    world.ticks(6);
    assert_eq!(on(&world, "node0"), 3);
}

#[test]
fn a_drain_that_is_taken_back_leaves_no_task_waiting() {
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
fn a_task_that_nobody_relieves_says_so() {
    let mut world = World::new(1, 0);
    let mut spec = replicated(1, "x");
    spec.task.restart = Some(crate::model::RestartPolicy { max_attempts: 1, ..Default::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.add_node("node1");
    world.set_fate("x", Fate::FailsToStart);
    drain(&mut world, "node0");
    world.ticks(40);
    assert!(world.up("s")[0].waits_out.contains("those that were to follow it have failed"));
}
