//! Simulation tests of updates whose dependencies are slow, fail or are rolled back.

use skep_cluster_api::Admission;
use skep_cluster_model::DependencyCondition::{Completed, Healthy, Started};
use skep_cluster_model::testing::{Fate, image, replicated, scale};
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{
    Mode, NodeAvailability, Overlap, ReplicatedJob, RestartCondition, Schedule, Service, ServiceSpec, Task, TaskState,
    UpdateConfig, UpdateFailureAction, UpdateOrder, UpdateState,
};
use skep_cluster_store::{create, update};

use super::order::after;
use crate::*;

const LEVELS: [u32; 2] = [LEVEL - 1, LEVEL];

/// A job with one task that is not retried.
pub(super) fn job(image: &str) -> ServiceSpec {
    let mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    let mut spec = ServiceSpec { mode, ..replicated(0, image) };
    spec.task.restart.get_or_insert_default().condition = RestartCondition::None;
    spec
}

/// A job that runs every minute.
pub(super) fn cron(image: &str) -> ServiceSpec {
    let schedule = Schedule { cron: "* * * * *".into(), overlap: Overlap::Replace, ..Schedule::default() };
    ServiceSpec { schedule: Some(schedule), ..job(image) }
}

pub(super) fn with_policy(spec: ServiceSpec, order: UpdateOrder, failure_action: UpdateFailureAction) -> ServiceSpec {
    ServiceSpec { update: Some(UpdateConfig { order, failure_action, parallelism: 1, ..Default::default() }), ..spec }
}

fn rolling_back(spec: ServiceSpec) -> ServiceSpec {
    with_policy(spec, UpdateOrder::StartFirst, UpdateFailureAction::Rollback)
}

/// A swarm in which `app` has started after the job `migrate`.
fn migrated(level: u32, app: ServiceSpec) -> World {
    let mut world = World::at_level(2, 0, level);
    world.set_fate("good", Fate::Completes);
    world.set_fate("bad", Fate::Fails);
    world.add_service("migrate", job("good")).unwrap();
    world.add_service("app", after(app, "migrate", Completed)).unwrap();
    world.ticks(12);
    world
}

fn deploy(world: &mut World, migration: &'static str, app: &'static str) {
    world.update_service("migrate", image(migration)).unwrap();
    world.update_service("app", image(app)).unwrap();
    world.ticks(12);
}

fn crash(world: &mut World, service: &str) {
    for task in world.up(service) {
        world.machines[task.node_id.as_str()].with(&task.id, |it| (it.running, it.exit_code) = (false, 1));
    }
}

fn status(world: &World, service: &str) -> (UpdateState, String) {
    let status = world.view.services()[service].update_status.clone().unwrap_or_default();
    (status.state, status.message)
}

/// Lets time pass in which `app` runs no other image, and expects `count` tasks at the end.
#[track_caller]
fn assert_runs_only(world: &mut World, image: &str, count: usize) {
    for _ in 0..20 {
        world.tick();
        assert!(world.images("app").keys().all(|other| other == image), "{:?}", world.images("app"));
    }
    assert_eq!(world.up("app").len(), count, "{:?}", status(world, "app"));
}

#[test]
fn service_keeps_running_old_image_while_its_dependency_job_is_unfinished_or_failed() {
    let orders = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
    for (level, order, migration) in itertools::iproduct!(LEVELS, orders, ["slow", "bad"]) {
        let world = &mut migrated(level, with_policy(replicated(2, "v1"), order, UpdateFailureAction::Continue));
        deploy(world, migration, "v2");
        crash(world, "app");
        assert_runs_only(world, "v1", 2);
        deploy(world, migration, "v3");
        world.update_service("app", scale(3)).unwrap();
        assert_runs_only(world, "v1", 3);
        world.change_leader(0);
        world.set_availability("node0", NodeAvailability::Drain).unwrap();
        assert_runs_only(world, "v1", 3);
        world.add_node("node2");
        world.cut("node1");
        assert_runs_only(world, "v1", 3);
        // A move or a restore of volumes replaces tasks in this way.
        let (service, task) = (&world.view.services()["app"], world.up("app")[0]);
        let unit =
            skep_cluster_manager::orchestrator::replace_task(&world.view, service, task, world.now_ns(), &mut || {
                "x".into()
            });
        world.apply(unit);
        assert_runs_only(world, "v1", 3);
        world.roll_back_service("app").unwrap();
        crash(world, "app");
        assert_runs_only(world, "v1", 3);
        assert_eq!(status(world, "app").0, UpdateState::RollbackCompleted);
        assert!(world.roll_back_service("app").is_err(), "a second rollback would start v3");
    }
}

#[test]
fn global_service_runs_its_old_spec_on_old_and_new_nodes_after_a_failed_migration_job() {
    let world = &mut migrated(LEVEL, ServiceSpec { mode: Mode::Global, ..replicated(0, "v1") });
    deploy(world, "bad", "v2");
    world.update_service("app", |spec| spec.task.placement.constraints = vec!["node.id==node0".into()]).unwrap();
    world.add_node("node2");
    assert_runs_only(world, "v1", 3);
}

#[test]
fn failed_dependency_job_pauses_update_until_the_job_completes() {
    for level in LEVELS {
        let world = &mut migrated(level, replicated(2, "v1"));
        deploy(world, "bad", "v2");
        let (state, message) = status(world, "app");
        assert!(state == UpdateState::Paused && message.contains("because service migrate has failed"), "{message}");
        let version = world.transactions();
        world.ticks(10);
        assert_eq!(world.transactions(), version);
        world.update_service("migrate", image("good")).unwrap();
        world.ticks(30);
        assert_runs_only(world, "v2", 2);
        assert_eq!(status(world, "app").0, UpdateState::Completed);
    }
}

#[test]
fn a_failed_job_rolls_back_the_updates_of_its_transitive_dependents() {
    let world = &mut migrated(LEVEL, rolling_back(replicated(1, "v1")));
    world.add_service("seed", after(job("good"), "app", Healthy)).unwrap();
    world.add_service("web", after(rolling_back(replicated(1, "v1")), "seed", Completed)).unwrap();
    world.ticks(12);
    for (service, next) in [("migrate", "bad"), ("app", "v2"), ("seed", "good"), ("web", "v2")] {
        world.update_service(service, image(next)).unwrap();
    }
    assert_runs_only(world, "v1", 1);
    let expected = "rollback completed, because service app was rolled back";
    assert_eq!(status(world, "web"), (UpdateState::RollbackCompleted, expected.into()));
}

#[test]
fn retried_dependency_job_does_not_abort_the_dependent_update() {
    let world = &mut migrated(LEVEL, rolling_back(replicated(1, "v1")));
    world.update_service("migrate", |spec| spec.task.restart = None).unwrap();
    deploy(world, "bad", "v2");
    assert_runs_only(world, "v1", 1);
    world.set_fate("bad", Fate::Completes);
    world.ticks(40);
    assert_runs_only(world, "v2", 1);
}

#[test]
fn service_update_stays_blocked_when_its_dependency_job_is_rolled_back() {
    for migration in ["slow", "bad"] {
        let world = &mut migrated(LEVEL, replicated(1, "v1"));
        deploy(world, migration, "v2");
        world.roll_back_service("migrate").unwrap();
        assert_runs_only(world, "v1", 1);
        assert!(status(world, "app").1.contains("service migrate was rolled back"));
    }
}

#[test]
fn dependency_rollback_within_monitor_period_pauses_dependent_update() {
    for (level, condition) in itertools::iproduct!(LEVELS, [Started, Healthy]) {
        let world = &mut World::at_level(2, 0, level);
        world.set_fate("db2", Fate::Fails);
        world.add_service("db", rolling_back(replicated(1, "db1"))).unwrap();
        world.add_service("app", after(replicated(1, "v1"), "db", condition)).unwrap();
        world.ticks(12);
        world.update_service("db", image("db2")).unwrap();
        world.update_service("app", image("v2")).unwrap();
        assert_runs_only(world, "v1", 1);
        // Scaling clears the status that shows the rollback.
        world.ticks(10);
        world.update_service("db", scale(2)).unwrap();
        world.update_service("app", scale(2)).unwrap();
        assert_runs_only(world, "v1", 2);
        assert!(status(world, "app").1.starts_with("update paused because service db was rolled back"));
        world.update_service("app", |_| ()).unwrap();
        world.ticks(20);
        assert_runs_only(world, "v2", 2);
    }
}

#[test]
fn scaling_a_running_service_does_not_wait_for_a_later_run_of_its_dependency_job() {
    let world = &mut migrated(LEVEL, replicated(1, "v1"));
    world.update_service("migrate", image("bad")).unwrap();
    for replicas in [2, 0, 1] {
        world.update_service("app", scale(replicas)).unwrap();
        assert_runs_only(world, "v1", usize::try_from(replicas).unwrap());
    }
    world.remove_service("app").unwrap();
    world.ticks(8);
    assert_eq!(world.view.records::<Admission>().count(), 0);
}

#[test]
fn service_scaled_up_from_zero_starts_no_tasks_until_its_migration_job_succeeds() {
    for level in LEVELS {
        let world = &mut migrated(level, replicated(1, "v1"));
        world.update_service("app", scale(0)).unwrap();
        world.ticks(6);
        deploy(world, "bad", "v2");
        world.update_service("app", scale(3)).unwrap();
        assert_runs_only(world, "", 0);
        let reason = "cannot start because service migrate has failed";
        assert_eq!(world.view.tasks_of_service("app").filter(|task| task.waits_for.starts_with(reason)).count(), 3);
        world.update_service("migrate", image("good")).unwrap();
        world.update_service("app", image("v3")).unwrap();
        assert_runs_only(world, "v3", 3);
    }
}

#[test]
fn cron_job_runs_its_old_spec_while_its_update_waits_for_a_dependency() {
    for level in LEVELS {
        let world = &mut migrated(level, cron("v1"));
        world.ticks(60);
        deploy(world, "bad", "v2");
        deploy(world, "bad", "v3");
        let next_run = |world: &mut World| {
            let iteration = world.view.services()["app"].job_iteration();
            while world.view.services()["app"].job_iteration() == iteration {
                world.tick();
            }
            world.ticks(8);
        };
        next_run(world);
        assert_runs_only(world, "v1", 1);
        world.update_service("app", |spec| spec.task.force_update += 1).unwrap();
        assert_runs_only(world, "v1", 0);
        next_run(world);
        assert_runs_only(world, "v1", 1);
        world.update_service("migrate", image("good")).unwrap();
        next_run(world);
        assert_runs_only(world, "v3", 1);
    }
}

#[test]
fn skipping_a_running_job_stops_its_tasks_and_lets_dependent_services_start() {
    for mode in [job("").mode, Mode::GlobalJob] {
        let world = &mut World::at_level(2, 0, LEVEL);
        world.add_service("migrate", ServiceSpec { mode, ..replicated(0, "slow") }).unwrap();
        world.ticks(8);
        let mut service = Service::clone(&world.view.services()["migrate"]);
        let record = world.view.skip_job_run(&mut service, world.now_ns());
        world.apply(vec![record, update(service)]);
        world.add_node("node2");
        world.add_service("app", after(replicated(1, "v1"), "migrate", Completed)).unwrap();
        assert_runs_only(world, "v1", 1);
        assert_eq!(world.running().len(), 1);
        deploy(world, "slow", "v2");
        assert_runs_only(world, "v1", 1);
        assert!(!world.up("migrate").is_empty());
    }
}

#[test]
fn stored_replica_that_is_held_without_an_admission_record_restarts_with_pre_update_spec() {
    let world = &mut migrated(LEVEL, replicated(1, "v1"));
    deploy(world, "slow", "v3");
    let mut service = Service::clone(&world.view.services()["app"]);
    image("v2")(service.previous_spec.as_mut().unwrap());
    service.previous_spec_version += 1;
    let old = world.up("app")[0].clone();
    let held = Task {
        id: "held".into(),
        service_id: service.id.clone(),
        slot: 1,
        spec: service.spec.task.clone(),
        spec_version: service.spec_version,
        created_at_version: world.view.version(),
        desired_state: TaskState::Ready,
        waits_for: "waits for service migrate to complete".into(),
        ..Task::default()
    };
    let no_record = skep_cluster_store::remove_record::<skep_cluster_api::Admission>(&service.id);
    world.apply(vec![
        no_record,
        update(service),
        update(Task { desired_state: TaskState::Shutdown, ..old }),
        create(held),
    ]);
    assert_runs_only(world, "v1", 1);
}

#[test]
fn service_update_waits_until_new_version_of_run_once_dependency_has_started() {
    let world = &mut World::at_level(1, 0, LEVEL);
    world.set_fate("once1", Fate::Completes);
    world.set_fate("once2", Fate::IsRejected);
    world.add_service("once", ServiceSpec { mode: Mode::Replicated(1), ..job("once1") }).unwrap();
    world.add_service("app", after(replicated(1, "v1"), "once", Started)).unwrap();
    world.ticks(12);
    world.update_service("once", image("once2")).unwrap();
    world.update_service("app", image("v2")).unwrap();
    assert_runs_only(world, "v1", 1);
    world.update_service("once", image("once1")).unwrap();
    world.ticks(20);
    assert_runs_only(world, "v2", 1);
}
