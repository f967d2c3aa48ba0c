//! Simulation tests of service start order (dependencies).

use skep_cluster_model::testing::{Fate, image, replicated, scale};
use skep_cluster_model::{
    Dependency, DependencyCondition, Mode, ReplicatedJob, RestartCondition, ServiceSpec, TaskState,
};

use crate::*;

pub(super) fn after(mut spec: ServiceSpec, service: &str, condition: DependencyCondition) -> ServiceSpec {
    spec.after.push(Dependency { service: service.into(), condition: condition.into() });
    spec
}

/// Returns the reasons why a service's tasks are waiting.
fn reasons(world: &World, service: &str) -> Vec<String> {
    let tasks =
        world.view.tasks_of_service(service).filter(|task| task.is_desired_to_run() && !task.is_running_as_desired());
    tasks.map(|task| format!("{:?}: {}", task.state(), task.waits_for)).collect()
}

#[test]
fn tasks_wait_in_ready_state_for_service_dependency() {
    let mut world = World::new(2, 0);
    world.set_fate("db", Fate::NeverReady);
    world.add_service("db", replicated(2, "db")).unwrap();
    world.add_service("soon", after(replicated(1, "x"), "db", DependencyCondition::Started)).unwrap();
    world.add_service("web", after(replicated(2, "x"), "db", DependencyCondition::Healthy)).unwrap();
    world.ticks(8);
    assert_eq!(world.up("soon").len(), 1, "the containers of the other run");
    assert_eq!(reasons(&world, "web"), ["Ready: waits for service db to be healthy"; 2]);
    world.set_fate("db", Fate::Runs);
    world.ticks(4);
    assert_eq!((world.up("db").len(), world.up("web").len()), (2, 2));
}

#[test]
fn service_that_depends_on_a_job_waits_for_all_of_its_completions() {
    let mut world = World::new(2, 0);
    let mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 2 });
    world.add_service("load", ServiceSpec { mode, ..replicated(0, "work") }).unwrap();
    world.add_service("web", after(replicated(1, "x"), "load", DependencyCondition::Completed)).unwrap();
    for done in 0..2 {
        world.ticks(6);
        assert_eq!(world.up("web").len(), 0, "{done} done");
        let (task, node) = world.running().into_iter().next().unwrap();
        world.machines[&node].with(&task, |container| container.running = false);
    }
    world.ticks(6);
    assert_eq!(world.up("web").len(), 1);
}

#[test]
fn missing_dependency_blocks_updates_but_not_restarts() {
    let mut world = World::new(2, 0);
    world.add_service("db", replicated(1, "db")).unwrap();
    world.add_service("web", after(replicated(2, "v1"), "db", DependencyCondition::Healthy)).unwrap();
    world.ticks(8);
    world.remove_service("db").unwrap();
    let first = world.up("web")[0].clone();
    world.machines[first.node_id.as_str()].with(&first.id, |container| container.running = false);
    world.ticks(12);
    assert_eq!(world.up("web").len(), 2);
    world.update_service("web", image("v2")).unwrap();
    world.ticks(8);
    assert_eq!(world.images("web"), [("v1".to_owned(), 2)].into());
    let message = |world: &World| world.view.services()["web"].update_status.clone().unwrap().message;
    assert_eq!(message(&world), "update in progress: waits for service db, which does not exist");
    world.update_service("web", scale(3)).unwrap();
    world.ticks(8);
    assert_eq!(world.images("web"), [("v1".to_owned(), 3)].into());
    world.add_service("db", replicated(1, "db")).unwrap();
    world.ticks(40);
    assert_eq!(world.images("web"), [("v2".to_owned(), 3)].into());
    assert_eq!(message(&world), "update completed");
}

#[test]
fn replacement_of_a_rejected_task_still_waits_for_the_service_dependency() {
    let mut world = World::new(1, 0);
    world.set_fate("db", Fate::NeverReady);
    world.set_fate("x", Fate::IsRejected);
    world.add_service("db", replicated(1, "db")).unwrap();
    world.add_service("web", after(replicated(1, "x"), "db", DependencyCondition::Healthy)).unwrap();
    world.ticks(30);
    world.set_fate("x", Fate::Runs);
    world.ticks(90);
    assert_eq!(reasons(&world, "web"), ["Ready: waits for service db to be healthy"]);
    assert!(world.view.tasks_of_service("web").all(|task| task.state() != TaskState::Running));
    world.update_service("web", |spec| spec.after.clear()).unwrap();
    world.ticks(4);
    assert_eq!(world.up("web").len(), 1);
}

#[test]
fn global_job_with_paused_or_no_nodes_does_not_count_as_completed() {
    let mut world = World::new(2, 0);
    for (name, node) in [("paused", "node0"), ("nowhere", "node9")] {
        let mut job = ServiceSpec { mode: Mode::GlobalJob, ..replicated(0, "work") };
        job.task.placement.constraints.push(format!("node.id=={node}"));
        world.add_service(name, job).unwrap();
        let waiting = after(replicated(1, "x"), name, DependencyCondition::Completed);
        world.add_service(&format!("after-{name}"), waiting).unwrap();
    }
    world.ticks(8);
    world.set_availability("node0", skep_cluster_model::NodeAvailability::Pause).unwrap();
    world.ticks(8);
    assert_eq!((world.up("after-paused").len(), world.up("after-nowhere").len()), (0, 0));
}

#[test]
fn a_rollback_does_not_wait_for_dependencies() {
    let mut world = World::new(2, 0);
    world.add_service("db", replicated(1, "db")).unwrap();
    world.add_service("web", after(replicated(1, "v1"), "db", DependencyCondition::Healthy)).unwrap();
    world.ticks(8);
    world.update_service("web", image("v2")).unwrap();
    world.ticks(20);
    world.remove_service("db").unwrap();
    world.roll_back_service("web").unwrap();
    world.ticks(8);
    let message = |world: &World| world.view.services()["web"].update_status.clone().unwrap().message;
    assert_eq!(world.images("web"), [("v1".to_owned(), 1)].into());
    world.ticks(8);
    assert_eq!(message(&world), "rollback completed");
}

#[test]
fn services_scaled_up_from_zero_start_in_dependency_order() {
    let mut world = World::at_level(1, 0, skep_cluster_model::version::LEVEL);
    world.set_fate("db", Fate::NeverReady);
    world.add_service("db", replicated(0, "db")).unwrap();
    world.add_service("web", after(replicated(0, "v1"), "db", DependencyCondition::Healthy)).unwrap();
    world.ticks(4);
    world.update_service("db", scale(1)).unwrap();
    world.update_service("web", scale(1)).unwrap();
    world.ticks(8);
    assert_eq!(reasons(&world, "web"), ["Ready: waits for service db to be healthy"]);
    world.set_fate("db", Fate::Runs);
    world.ticks(6);
    assert_eq!(world.up("web").len(), 1);
}

/// Stacks run migrations this way: as a service whose task is not restarted.
#[test]
fn exited_one_shot_service_satisfies_started_dependency() {
    for exit_code in [0, 1] {
        let mut world = World::new(1, 0);
        let mut once = replicated(1, "work");
        once.task.restart.get_or_insert_default().condition = RestartCondition::None;
        world.add_service("once", once).unwrap();
        world.ticks(8);
        let task = world.up("once")[0].id.clone();
        world.machines["node0"].with(&task, |container| (container.running, container.exit_code) = (false, exit_code));
        world.ticks(8);
        world.add_service("web", after(replicated(1, "x"), "once", DependencyCondition::Started)).unwrap();
        world.ticks(8);
        assert_eq!((world.up("once").len(), world.up("web").len()), (0, 1), "{exit_code}");
    }
}
