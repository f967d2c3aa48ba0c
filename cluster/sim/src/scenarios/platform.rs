//! Simulation tests: failures that the platform causes do not count against a task, and an update replaces no more
//! tasks than necessary.

use std::collections::BTreeMap;

use skep_cluster_model::testing::{image, replicated};
use skep_cluster_model::{
    DependencyCondition, NodeAvailability, RestartPolicy, ServiceSpec, Task, TaskState, UpdateConfig,
    UpdateFailureAction, UpdateState,
};
use skep_common::error::LEASE_EXPIRED;

use super::order::after;
use crate::*;

fn one_by_one(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { update: Some(UpdateConfig { parallelism: 1, ..UpdateConfig::default() }), ..spec }
}

fn end(world: &mut World, state: TaskState, error: &str) {
    let mut task = Task::clone(world.up("s")[0]);
    (task.status.state, task.status.err) = (state, error.to_owned());
    let reason = if error == LEASE_EXPIRED {
        skep_cluster_model::TaskReason::LeaseExpired
    } else {
        skep_cluster_model::TaskReason::Exited
    };
    let text = task.status.err.clone();
    world.apply(vec![skep_cluster_store::update(task.with_error(reason, &text))]);
}

#[test]
fn task_stopped_by_lost_manager_connection_does_not_count_toward_max_restart_attempts() {
    let mut world = World::new(1, 0);
    let mut spec = replicated(1, "x");
    spec.task.restart = Some(RestartPolicy { max_attempts: 1, delay_ns: Some(0), ..RestartPolicy::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(10);
    for (state, error, up) in [
        (TaskState::Failed, "crash", 1),
        (TaskState::Shutdown, "", 1),
        (TaskState::Failed, LEASE_EXPIRED, 1),
        (TaskState::Failed, "crash", 0),
    ] {
        end(&mut world, state, error);
        world.ticks(10);
        assert_eq!(world.up("s").len(), up, "{state:?} {error}");
    }
}

#[test]
fn unschedulable_slot_after_drain_does_not_block_update_of_other_slots() {
    for (drained, each) in [("node0", 1), ("node1", 1), ("node2", 1), ("node0", 2), ("node2", 2)] {
        let mut world = World::new(3, 0);
        let mut spec = one_by_one(replicated(3 * each, "v1"));
        spec.task.placement.max_replicas_per_node = each;
        world.add_service("s", spec).unwrap();
        world.ticks(8);
        world.set_availability(drained, NodeAvailability::Drain).unwrap();
        world.ticks(20);
        world.update_service("s", image("v2")).unwrap();
        world.ticks(80);
        assert_eq!(world.images("s").get("v2"), Some(&(2 * each as usize)), "{drained} {each}");
        world.set_availability(drained, NodeAvailability::Active).unwrap();
        world.ticks(60);
        assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 3 * each as usize)]));
    }
}

#[test]
fn changing_max_replicas_per_node_replaces_only_excess_tasks() {
    let mut world = World::new(2, 0);
    world.add_service("s", one_by_one(replicated(4, "v1"))).unwrap();
    world.ticks(8);
    world.add_node("node2");
    world.add_node("node3");
    for (limit, unchanged) in [(2, 4), (3, 4), (0, 4), (1, 2)] {
        let before = world.running();
        world.update_service("s", |spec| spec.task.placement.max_replicas_per_node = limit).unwrap();
        world.ticks(40);
        let same = world.running().keys().filter(|task| before.contains_key(*task)).count();
        assert_eq!((same, world.up("s").len()), (unchanged, 4), "limit {limit}");
    }
}

#[test]
fn in_place_update_is_reported_as_completed() {
    let mut world = World::new(1, 0);
    world.add_service("s", replicated(1, "v1")).unwrap();
    world.ticks(8);
    world.update_service("s", |spec| spec.task.resources.limit_pids = 100).unwrap();
    world.ticks(4);
    assert_eq!(world.view.services()["s"].update_state(), UpdateState::Completed);
}

#[test]
fn completed_service_rollback_still_reports_its_cause() {
    let mut world = World::new(1, 0);
    let update = UpdateConfig { failure_action: UpdateFailureAction::Rollback, ..UpdateConfig::default() };
    world.add_service("s", ServiceSpec { update: Some(update), ..replicated(1, "v1") }).unwrap();
    world.ticks(8);
    world.update_service("s", image("v2")).unwrap();
    while !world.images("s").contains_key("v2") {
        world.tick();
    }
    end(&mut world, TaskState::Failed, "no such table");
    world.ticks(40);
    let message = world.view.services()["s"].update_status.clone().unwrap().message;
    assert!(
        message.starts_with("rollback completed, due to failure") && message.ends_with(": no such table"),
        "{message}"
    );
}

#[test]
fn an_update_waits_for_the_new_version_of_its_dependency() {
    let mut world = World::new(2, 0);
    let mut db = one_by_one(replicated(3, "db1"));
    db.update.as_mut().unwrap().order = skep_cluster_model::UpdateOrder::StartFirst;
    world.add_service("db", db).unwrap();
    world.add_service("web", after(replicated(1, "v1"), "db", DependencyCondition::Healthy)).unwrap();
    world.ticks(20);
    world.update_service("db", image("db2")).unwrap();
    world.update_service("web", image("v2")).unwrap();
    for _ in 0..80 {
        world.tick();
        assert!(!world.images("web").contains_key("v2") || world.images("db").get("db2") == Some(&3));
    }
    assert_eq!(world.images("web"), BTreeMap::from([("v2".into(), 1)]));
}
