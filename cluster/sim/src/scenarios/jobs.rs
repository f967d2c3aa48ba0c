//! Simulation tests of jobs: each start runs to completion once.

use std::collections::BTreeSet;

use skep_cluster_model::testing::{Fate, image, replicated, scale};
use skep_cluster_model::{
    Mode, NodeAvailability, ReplicatedJob, RestartCondition, RestartPolicy, ServiceSpec, Task, TaskState, UpdateConfig,
};
use skep_cluster_store::update;

use crate::*;

fn job(max_concurrent: u64, total_completions: u64, image: &str) -> ServiceSpec {
    let mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent, total_completions });
    ServiceSpec { mode, ..replicated(0, image) }
}

fn global_job(image: &str) -> ServiceSpec {
    ServiceSpec { mode: Mode::GlobalJob, ..replicated(0, image) }
}

/// The tasks of the current iteration that completed successfully.
fn completed<'w>(world: &'w World, service: &str) -> Vec<&'w Task> {
    let iteration = world.view.services()[service].job_iteration();
    let tasks = world.view.tasks_of_service(service).map(AsRef::as_ref);
    tasks.filter(|task: &&Task| task.job_iteration == iteration && task.has_completed()).collect()
}

#[test]
fn replicated_job_reaches_total_completions_within_max_concurrent() {
    let mut world = World::new(3, 0);
    world.add_service("j", job(2, 5, "work")).unwrap();
    for step in 0..5 {
        world.ticks(5);
        let up: Vec<_> = world.up("j").iter().map(|task| (task.id.to_string(), task.node_id.to_string())).collect();
        assert_eq!(up.len(), if step < 4 { 2 } else { 1 }, "round {step}");
        // One task exits successfully.
        world.machines[&up[0].1].with(&up[0].0, |container| container.running = false);
    }
    world.ticks(30);
    assert_eq!(completed(&world, "j").len(), 5);
    let slots: BTreeSet<u64> = completed(&world, "j").iter().map(|task| task.slot).collect();
    assert_eq!(slots, (1..=5).collect());
    assert_eq!(world.view.tasks_of_service("j").count(), 5, "what is done is not done again");
    assert!(world.running().is_empty());
    assert!(world.view.services()["j"].update_status.is_none());
}

#[test]
fn job_retries_only_failed_tasks_and_within_the_restart_policy() {
    for (condition, image, task_count) in [
        (RestartCondition::Any, "done", 1),
        (RestartCondition::None, "bad", 1),
        (RestartCondition::OnFailure, "bad", 3),
    ] {
        let mut world = World::new(1, 0);
        world.set_fate("done", Fate::Completes);
        world.set_fate("bad", Fate::Fails);
        let mut spec = job(1, 1, image);
        let policy = RestartPolicy { condition, max_attempts: 2, delay_ns: Some(SECOND), ..RestartPolicy::default() };
        spec.task.restart = Some(policy);
        world.add_service("j", spec).unwrap();
        world.ticks(60);
        assert_eq!(world.view.tasks_of_service("j").count(), task_count, "{condition:?} {image}");
        assert_eq!(completed(&world, "j").len(), usize::from(image == "done"));
    }
}

#[test]
fn job_update_starts_a_new_iteration_and_stops_the_previous_one() {
    let mut world = World::new(2, 0);
    world.set_fate("done", Fate::Completes);
    world.add_service("j", job(2, 2, "forever")).unwrap();
    world.ticks(6);
    assert_eq!(world.up("j").len(), 2);
    world.update_service("j", image("done")).unwrap();
    world.ticks(10);
    assert!(world.running().is_empty(), "the tasks of the first iteration are stopped");
    assert_eq!((completed(&world, "j").len(), world.view.tasks_of_service("j").count()), (2, 4));
    for iteration in 2..12 {
        world.update_service("j", |_| {}).unwrap();
        world.ticks(8);
        assert_eq!(world.view.services()["j"].job_iteration(), Some(iteration));
        assert_eq!(completed(&world, "j").len(), 2);
    }
    assert_eq!(world.view.tasks_of_service("j").count(), 10, "the history of a slot is limited");
    assert!(world.doubles.is_empty(), "an iteration waits for the end of the last");
}

#[test]
fn job_reschedules_lost_tasks_but_not_completed_ones() {
    let mut world = World::new(2, 0);
    world.set_fate("done", Fate::Completes);
    world.add_service("done", job(4, 4, "done")).unwrap();
    world.add_service("j", job(2, 2, "work")).unwrap();
    world.ticks(8);
    let lost = world.up("j").into_iter().find(|task| task.node_id == "node0").cloned().unwrap();
    world.cut("node0");
    world.set_availability("node1", NodeAvailability::Drain).unwrap();
    world.add_node("node2");
    world.ticks(10);
    assert_eq!(world.view.tasks_of_service("done").count(), 4);
    assert_eq!(world.up("j").iter().map(|task| task.node_id.as_str()).collect::<Vec<_>>(), ["node2", "node2"]);
    // The lost node reports that its task completed meanwhile, so the replacement is no longer needed.
    world.machines["node0"].with(&lost.id, |container| container.running = false);
    let now = world.now_ns();
    let reported = world.view.tasks()[&lost.id].with_later_state(TaskState::Complete, "finished", now).unwrap();
    world.apply(vec![update(reported)]);
    world.heal("node0");
    world.ticks(6);
    assert_eq!(world.running().len(), 1);
    assert_eq!(completed(&world, "j").len(), 1);
}

#[test]
fn job_rejects_update_config_rollback_config_and_mode_change() {
    let mut world = World::new(1, 0);
    let config = Some(UpdateConfig::default());
    let refused = world.add_service("j", ServiceSpec { update: config, ..job(1, 1, "work") }).unwrap_err();
    assert!(refused.message().starts_with("Jobs may not have an update config"), "{refused}");
    world.add_service("j", job(1, 1, "work")).unwrap();
    let refused = world.update_service("j", |spec| spec.rollback = config).unwrap_err();
    assert!(refused.message().starts_with("Jobs may not have a rollback config"), "{refused}");
    let refused = world.update_service("j", scale(1)).unwrap_err();
    assert!(refused.message().starts_with("service mode change is not allowed: remove service"), "{refused}");
}

#[test]
fn global_job_runs_once_on_every_eligible_node() {
    let mut world = World::new(2, 0);
    world.set_fate("done", Fate::Completes);
    world.set_availability("node1", NodeAvailability::Drain).unwrap();
    world.add_service("g", global_job("done")).unwrap();
    world.add_service("w", global_job("work")).unwrap();
    world.ticks(6);
    assert_eq!((completed(&world, "g").len(), world.up("w").len()), (1, 1));
    world.set_availability("node1", NodeAvailability::Active).unwrap();
    world.add_node("node2");
    world.ticks(6);
    assert_eq!((completed(&world, "g").len(), world.up("w").len()), (3, 3));
    world.set_availability("node2", NodeAvailability::Drain).unwrap();
    world.ticks(6);
    assert_eq!((completed(&world, "g").len(), world.up("w").len()), (3, 2));
    world.set_availability("node2", NodeAvailability::Active).unwrap();
    world.ticks(6);
    assert_eq!(world.up("w").len(), 3, "what a node had to give up it does when it may");
    assert_eq!((completed(&world, "g").len(), world.view.tasks_of_service("g").count()), (3, 3));
}
