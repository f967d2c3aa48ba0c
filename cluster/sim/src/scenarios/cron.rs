//! Simulation tests of scheduled (cron) jobs.

use skep_cluster_manager::orchestrator::Orchestrator;
use skep_cluster_manager::reconciler::Reconciler;
use skep_cluster_model::testing::{Fate, image, replicated};
use skep_cluster_model::{
    DependencyCondition, Mode, NodeAvailability, Overlap, ReplicatedJob, RestartCondition, RestartPolicy, Schedule,
    ServiceSpec, Task, TaskState,
};

use super::order;
use crate::*;

const MINUTE: i64 = 60 * SECOND;

/// A job that is due at every full minute.
fn every_minute(image: &str, overlap: Overlap) -> ServiceSpec {
    let mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    let schedule = Schedule { cron: "* * * * *".into(), overlap, history: Some(3), ..Schedule::default() };
    let mut spec = ServiceSpec { mode, schedule: Some(schedule), ..replicated(0, image) };
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    spec
}

/// Ticks the simulation until the clock shows this second of a minute.
fn until_second(world: &mut World, second: i64) {
    while world.now_ns() / SECOND % 60 != second {
        world.tick();
    }
}

fn states(world: &World) -> Vec<TaskState> {
    let mut tasks: Vec<&Task> = world.view.tasks_of_service("c").map(AsRef::as_ref).collect();
    tasks.sort_by_key(|task| (task.status.timestamp_ns, task.id.clone()));
    tasks.into_iter().map(Task::state).collect()
}

fn iteration(world: &World) -> Option<u64> {
    world.view.services()["c"].job_iteration()
}

#[test]
fn cron_job_starts_when_due_and_keeps_a_limited_history() {
    let mut world = World::new(1, 0);
    world.set_fate("done", Fate::Completes);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("done", Overlap::Allow)).unwrap();
    world.ticks(40);
    assert_eq!((iteration(&world), world.view.tasks().len()), (None, 0), "not yet due");
    world.ticks(30);
    assert_eq!((iteration(&world), states(&world)), (Some(0), vec![TaskState::Complete]));
    world.ticks(10 * 60);
    assert_eq!((iteration(&world), states(&world)), (Some(10), vec![TaskState::Complete; 4]));
    // A new task count or schedule applies to future runs. Only a forced update starts a run now.
    world
        .update_service("c", |spec| {
            spec.mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 2, total_completions: 2 });
            spec.schedule.as_mut().unwrap().cron = "0 3 * * *".into();
        })
        .unwrap();
    world.ticks(120);
    assert_eq!((iteration(&world), states(&world).len()), (Some(10), 4));
    world.update_service("c", |spec| spec.task.force_update += 1).unwrap();
    world.ticks(10);
    assert_eq!((iteration(&world), states(&world).len()), (Some(11), 5));
}

#[test]
fn cron_overlap_policy_allows_skips_or_replaces_a_run() {
    for (overlap, up, last, expected) in [
        (Overlap::Allow, 3, 2, vec![TaskState::Running; 3]),
        (Overlap::Forbid, 1, 0, vec![TaskState::Running, TaskState::Missed, TaskState::Missed]),
        (Overlap::Replace, 1, 2, vec![TaskState::Shutdown, TaskState::Shutdown, TaskState::Running]),
    ] {
        let mut world = World::new(1, 0);
        world.add_service("c", every_minute("work", overlap)).unwrap();
        (0..3).for_each(|_| {
            until_second(&mut world, 0);
            world.ticks(30);
        });
        assert_eq!((world.up("c").len(), iteration(&world)), (up, Some(last)), "{overlap:?}");
        assert_eq!(states(&world), expected, "{overlap:?}");
    }
}

#[test]
fn leader_change_neither_loses_nor_repeats_a_cron_run() {
    let mut world = World::new(1, 0);
    world.set_fate("done", Fate::Completes);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("done", Overlap::Forbid)).unwrap();
    until_second(&mut world, 58);
    // There is no leader when the run is due, and the next leader's clock is behind.
    world.pass(10 * SECOND);
    world.ticks(5);
    assert_eq!(iteration(&world), Some(0));
    let decision = Orchestrator::default().decide(&world.view, world.now_ns() - 15 * SECOND, &mut || "x".into());
    assert!(decision.changes.is_empty(), "once is enough: {:?}", decision.changes);
    assert!(decision.wake_at.is_some_and(|at| at > world.now_ns()), "it is asked again when the next is due");
}

#[test]
fn cron_runs_due_without_a_leader_are_missed_not_failed() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("bad", Overlap::Forbid)).unwrap();
    until_second(&mut world, 58);
    world.pass(20 * MINUTE + 12 * SECOND);
    world.ticks(15);
    assert_eq!(states(&world), [TaskState::Missed, TaskState::Failed], "the last one is still begun");
    let reason = |world: &World| {
        let missed = world.view.tasks_of_service("c").filter(|task| task.state() == TaskState::Missed);
        missed.max_by_key(|task| task.applied_at_ns()).unwrap().status.err.clone()
    };
    assert!(reason(&world).ends_with("no manager led the swarm to start it"), "{}", reason(&world));
    assert!(reason(&world).contains(", and each time before "), "{}", reason(&world));
    world.set_availability("node0", NodeAvailability::Drain).unwrap();
    world.ticks(130);
    assert!(
        reason(&world).starts_with("not started before the next run was due: no suitable node"),
        "{}",
        reason(&world)
    );
    let failed = states(&world).into_iter().filter(|state| *state == TaskState::Failed).count();
    assert_eq!(failed, 1);
}

#[test]
fn cron_schedule_that_is_never_due_or_not_on_a_job_is_rejected() {
    let mut world = World::new(1, 0);
    let mut spec = every_minute("x", Overlap::Allow);
    spec.schedule.as_mut().unwrap().cron = "0 0 31 2 *".into();
    assert_eq!(
        world.add_service("c", spec.clone()).unwrap_err().message(),
        "the schedule \"0 0 31 2 *\" is never due: check its day and month"
    );
    spec.mode = Mode::Replicated(1);
    let refused = world.add_service("c", spec).unwrap_err();
    assert_eq!(refused.message(), "only a replicated job can have a schedule: use --mode cron");
    world.add_service("c", every_minute("x", Overlap::Allow)).unwrap();
    let refused = world.update_service("c", |spec| spec.schedule = None).unwrap_err();
    assert!(refused.message().starts_with("service mode change is not allowed: remove service"), "{refused}");
}

#[test]
fn cron_history_of_one_keeps_several_failed_attempts_of_a_run() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    let mut spec = every_minute("bad", Overlap::Forbid);
    spec.schedule.as_mut().unwrap().history = Some(1);
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::OnFailure, ..RestartPolicy::default() });
    until_second(&mut world, 55);
    world.add_service("c", spec).unwrap();
    world.ticks(40);
    assert!(states(&world).iter().filter(|state| **state == TaskState::Failed).count() > 1, "{:?}", states(&world));
}

#[test]
fn cron_job_does_not_run_when_rolled_back_to_a_force_updated_spec() {
    let mut world = World::new(1, 0);
    world.set_fate("done", Fate::Completes);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("done", Overlap::Allow)).unwrap();
    world.update_service("c", |spec| spec.task.force_update += 1).unwrap();
    world.roll_back_service("c").unwrap();
    world.roll_back_service("c").unwrap();
    assert_eq!(iteration(&world), Some(0));
}

#[test]
fn failing_cron_runs_do_not_accumulate() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    let mut spec = every_minute("bad", Overlap::Allow);
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::OnFailure, ..RestartPolicy::default() });
    until_second(&mut world, 30);
    world.add_service("c", spec).unwrap();
    world.ticks(5 * 60);
    let active: Vec<_> = world.view.tasks_of_service("c").filter(|task| task.is_desired_to_run()).collect();
    assert!(active.iter().all(|task| task.job_iteration == iteration(&world)), "{active:#?}");
    assert!(!states(&world).contains(&TaskState::Missed));
}

#[test]
fn forced_cron_run_is_rejected_while_overlap_is_forbidden() {
    let mut world = World::new(1, 0);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("x", Overlap::Forbid)).unwrap();
    world.update_service("c", |spec| spec.task.force_update += 1).unwrap();
    world.ticks(5);
    let refused = world.update_service("c", |spec| spec.task.force_update += 1).unwrap_err();
    assert!(refused.message().contains("its last run is not over"), "{refused}");
}

#[test]
fn cron_run_on_a_lost_node_is_reported_as_failed() {
    let mut world = World::new(1, 0);
    world.add_service("c", every_minute("work", Overlap::Allow)).unwrap();
    until_second(&mut world, 0);
    world.ticks(10);
    world.cut("node0");
    world.ticks(10);
    let runs = skep_cluster_store::runs::list_job_runs(&world.view, &world.view.services()["c"]);
    assert_eq!((runs[0].state(), runs[0].err.as_str()), (TaskState::Failed, "its node was lost"));
}

#[test]
fn cron_runs_blocked_by_a_dependency_are_missed_and_do_not_accumulate() {
    let mut world = World::new(1, 0);
    world.set_fate("ill", Fate::NeverReady);
    world.add_service("db", replicated(1, "ill")).unwrap();
    until_second(&mut world, 30);
    world
        .add_service("c", order::after(every_minute("x", Overlap::Allow), "db", DependencyCondition::Healthy))
        .unwrap();
    world.ticks(3 * 60);
    assert_eq!(world.view.tasks_of_service("c").filter(|task| task.is_desired_to_run()).count(), 1);
    let runs = skep_cluster_store::runs::list_job_runs(&world.view, &world.view.services()["c"]);
    assert!(runs[1].state() == TaskState::Missed && runs[1].err.contains("db"), "{runs:?}");
}

#[test]
fn first_cron_run_is_rescheduled_when_the_clock_is_set_back() {
    let mut world = World::new(1, 0);
    world.pass(24 * 60 * MINUTE);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("work", Overlap::Allow)).unwrap();
    world.set_clock_back(24 * 60 * MINUTE);
    world.ticks(70);
    assert_eq!((iteration(&world), states(&world)), (Some(0), vec![TaskState::Running]));
}

#[test]
fn cron_run_is_rescheduled_after_a_clock_correction_despite_an_update() {
    let mut world = World::new(1, 0);
    world.pass(24 * 60 * MINUTE);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("work", Overlap::Allow)).unwrap();
    world.set_clock_back(24 * 60 * MINUTE);
    world.update_service("c", image("other")).unwrap();
    world.ticks(70);
    assert_eq!(iteration(&world), Some(0));
}
