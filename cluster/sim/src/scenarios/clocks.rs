//! Simulation tests of clock skew: when the leader's clock is set back, or the next leader's is behind, no work is lost
//! or delayed.

use std::collections::BTreeMap;

use skep_cluster_model::testing::{Fate, image, replicated};
use skep_cluster_model::{RestartPolicy, ServiceSpec, TaskState, UpdateConfig, UpdateState};

use crate::*;

/// How far the clock is set back.
const CLOCK_STEP_BACK: i64 = 900 * SECOND;

fn one_by_one(mut spec: ServiceSpec) -> ServiceSpec {
    spec.update = Some(UpdateConfig { parallelism: 1, ..UpdateConfig::default() });
    spec
}

#[test]
fn rolling_update_keeps_its_pace_when_the_clock_is_set_back() {
    let mut world = World::new(3, 0);
    world.add_service("s", one_by_one(replicated(10, "v1"))).unwrap();
    world.ticks(8);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(4);
    world.set_clock_back(CLOCK_STEP_BACK);
    let mut fewest = usize::MAX;
    for _ in 0..120 {
        world.tick();
        fewest = fewest.min(world.up("s").len());
    }
    assert_eq!(fewest, 9);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 10)]));
    assert_eq!(world.view.services()["s"].update_state(), UpdateState::Completed);
}

#[test]
fn failing_update_pauses_when_the_clock_is_set_back() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    world.add_service("s", one_by_one(replicated(6, "v1"))).unwrap();
    world.ticks(8);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(1);
    world.set_clock_back(CLOCK_STEP_BACK);
    world.ticks(60);
    assert_eq!(world.view.services()["s"].update_state(), UpdateState::Paused);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 6)]));
}

#[test]
fn restart_delay_is_not_extended_when_the_clock_is_set_back() {
    let mut world = World::new(1, 0);
    let mut spec = replicated(1, "x");
    spec.task.restart = Some(RestartPolicy { delay_ns: Some(10 * SECOND), ..RestartPolicy::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(5);
    let task = world.up("s")[0].clone();
    world.machines[task.node_id.as_str()]
        .with(&task.id, |container| (container.running, container.exit_code) = (false, 1));
    world.ticks(3);
    assert!(world.up("s").is_empty());
    world.set_clock_back(CLOCK_STEP_BACK);
    world.ticks(14);
    assert_eq!(world.up("s").len(), 1);
}

#[test]
fn replacement_waits_only_a_minute_for_an_old_task_that_does_not_stop() {
    let mut world = World::new(2, 0);
    world.add_service("s", one_by_one(replicated(1, "v1"))).unwrap();
    world.ticks(5);
    let old = world.up("s")[0].clone();
    // The node stays up for the managers, but does not act on its assignments.
    world.cut_off.insert(old.node_id.to_string());
    let mut paused = skep_cluster_model::Node::clone(&world.view.nodes()[&old.node_id]);
    paused.spec.availability = skep_cluster_model::NodeAvailability::Pause;
    world.apply(vec![skep_cluster_store::update(paused)]);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(3);
    world.set_clock_back(CLOCK_STEP_BACK);
    world.ticks(70);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 1)]));
    assert_eq!(world.view.tasks()[&old.id].state(), TaskState::Running, "as far as anybody knows");
}

#[test]
fn periodic_rebalance_continues_when_the_clock_is_set_back() {
    let mut world = World::new(1, 0);
    world.add_service("s", ServiceSpec { rebalance: true, ..replicated(2, "x") }).unwrap();
    world.ticks(5);
    world.pass(CLOCK_STEP_BACK);
    world.ticks(2);
    world.set_clock_back(CLOCK_STEP_BACK);
    world.add_node("node1");
    world.ticks(320);
    assert!(world.up("s").iter().any(|task| task.node_id == "node1"));
}
