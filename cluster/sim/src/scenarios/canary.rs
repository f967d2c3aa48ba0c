//! Simulation tests of canary updates, which wait after their first tasks until the user promotes or aborts them.

use std::collections::BTreeMap;

use skep_cluster_model::testing::{Fate, image, replicated, scale};
use skep_cluster_model::{NodeAvailability, ServiceSpec, UpdateConfig, UpdateState};

use crate::*;

/// A service with four replicas of v1, one of which a canary of v2 has replaced.
fn with_canary() -> World {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    let mut spec = replicated(4, "v1");
    spec.update = Some(UpdateConfig { parallelism: 2, canary: 1, ..UpdateConfig::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(20);
    world
}

fn check(world: &World, state: UpdateState, v1: usize, v2: usize) {
    let images = [("v1", v1), ("v2", v2)].into_iter().filter(|(_, count)| *count > 0);
    let images: BTreeMap<String, usize> = images.map(|(image, count)| (image.to_owned(), count)).collect();
    assert_eq!((world.view.services()["s"].update_state(), world.images("s")), (state, images));
}

#[test]
fn promoting_a_canary_updates_the_remaining_tasks() {
    let mut world = with_canary();
    check(&world, UpdateState::Canary, 3, 1);
    let message = world.view.services()["s"].update_status.clone().unwrap().message;
    assert_eq!(message, "1 of 4 tasks updated: promote or abort");
    world.promote_service("s").unwrap();
    world.ticks(40);
    check(&world, UpdateState::Completed, 0, 4);
    assert!(world.promote_service("s").is_err());
    assert!(world.abort_service("s").is_err());
}

#[test]
fn scale_up_during_canary_update_uses_old_image_and_persists_after_abort() {
    let mut world = with_canary();
    world.update_service("s", scale(6)).unwrap();
    world.ticks(10);
    check(&world, UpdateState::Canary, 5, 1);
    // Tasks that the update has not reached are replaced with the old spec.
    let old = world.up("s").into_iter().find(|task| task.spec.container.image == "v1").unwrap().clone();
    world.set_availability(&old.node_id, NodeAvailability::Drain).unwrap();
    world.ticks(30);
    check(&world, UpdateState::Canary, 5, 1);
    world.abort_service("s").unwrap();
    world.ticks(30);
    check(&world, UpdateState::RollbackCompleted, 6, 0);
}

#[test]
fn failing_canary_pauses_the_update() {
    let mut world = with_canary();
    world.abort_service("s").unwrap();
    world.ticks(20);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(30);
    check(&world, UpdateState::Paused, 4, 0);
    world.abort_service("s").unwrap();
    world.ticks(20);
    check(&world, UpdateState::RollbackCompleted, 4, 0);
}

#[test]
fn memory_limit_change_during_canary_update_does_not_roll_out_more_replicas() {
    let mut world = with_canary();
    for bytes in [100 << 20, 200 << 20] {
        world.update_service("s", |spec| spec.task.resources.limits.memory_bytes = bytes).unwrap();
        world.ticks(20);
        check(&world, UpdateState::Canary, 3, 1);
    }
    world.abort_service("s").unwrap();
    world.ticks(30);
    check(&world, UpdateState::RollbackCompleted, 4, 0);
}

#[test]
fn canary_status_message_reflects_scaling() {
    let mut world = with_canary();
    for (replicas, expected) in [(6, "1 of 6"), (0, "0 of 0"), (3, "0 of 3")] {
        world.update_service("s", scale(replicas)).unwrap();
        world.ticks(20);
        let message = world.view.services()["s"].update_status.clone().unwrap().message;
        assert_eq!(message, format!("{expected} tasks updated: promote or abort"));
    }
    check(&world, UpdateState::Canary, 3, 0);
    world.promote_service("s").unwrap();
    world.ticks(40);
    check(&world, UpdateState::Completed, 0, 3);
}

#[test]
fn changing_the_canary_size_counts_existing_canaries() {
    let mut world = with_canary();
    for (size, v2) in [(2, 2), (1, 2), (3, 3)] {
        world.update_service("s", |spec| spec.update.as_mut().unwrap().canary = size).unwrap();
        world.ticks(20);
        check(&world, UpdateState::Canary, 4 - v2, v2);
    }
}

#[test]
fn rollback_to_an_aborted_canary_is_rejected() {
    let mut world = with_canary();
    world.abort_service("s").unwrap();
    world.ticks(20);
    assert!(world.roll_back_service("s").is_err());
    check(&world, UpdateState::RollbackCompleted, 4, 0);
}

#[test]
fn scaling_to_one_replica_removes_the_canary_and_keeps_an_old_task() {
    let mut world = with_canary();
    world.update_service("s", scale(1)).unwrap();
    world.ticks(20);
    check(&world, UpdateState::Canary, 1, 0);
}

fn constrained(rule: &'static str) -> impl Fn(&mut ServiceSpec) {
    move |spec| spec.task.placement.constraints.push(rule.to_owned())
}

#[test]
fn constraint_change_during_canary_update_does_not_roll_out_more_replicas() {
    let mut world = with_canary();
    for rule in ["node.id!=a", "node.id!=b", "node.id!=c"] {
        world.update_service("s", constrained(rule)).unwrap();
        world.ticks(20);
        check(&world, UpdateState::Canary, 3, 1);
    }
}

#[test]
fn placement_change_after_canary_promotion_keeps_the_rollback_spec() {
    let mut world = with_canary();
    world.promote_service("s").unwrap();
    world.update_service("s", constrained("node.id!=a")).unwrap();
    world.abort_service("s").unwrap();
    world.ticks(40);
    check(&world, UpdateState::RollbackCompleted, 4, 0);
}

#[test]
fn resuming_paused_canary_update_awaits_promotion_without_updating_another_replica() {
    let mut world = with_canary();
    world.abort_service("s").unwrap();
    world.ticks(20);
    world.set_fate("v2", Fate::FailsToStart);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(10);
    world.set_fate("v2", Fate::Runs);
    world.ticks(60);
    check(&world, UpdateState::Paused, 4, 0);
    world.update_service("s", |_| {}).unwrap();
    world.ticks(20);
    check(&world, UpdateState::Canary, 3, 1);
}

#[test]
fn aborting_canary_update_reverts_its_spec_but_keeps_later_scale_and_label_edits() {
    let mut world = with_canary();
    world.abort_service("s").unwrap();
    world.ticks(20);
    let label =
        |key: &'static str| move |spec: &mut ServiceSpec| drop(spec.annotations.labels.insert(key.into(), "1".into()));
    let update = |spec: &mut ServiceSpec| {
        image("v2")(spec);
        label("release")(spec);
        spec.rebalance = true;
    };
    world.update_service("s", update).unwrap();
    world.ticks(20);
    world.update_service("s", scale(5)).unwrap();
    world.update_service("s", label("owner")).unwrap();
    world.abort_service("s").unwrap();
    world.ticks(30);
    check(&world, UpdateState::RollbackCompleted, 5, 0);
    let spec = &world.view.services()["s"].spec;
    assert!(spec.annotations.labels.keys().eq(["owner"]) && !spec.rebalance, "{spec:?}");
}
