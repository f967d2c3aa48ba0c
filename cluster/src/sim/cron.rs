//! Simulation tests of scheduled (cron) jobs.

use super::*;
use crate::model::{
    DependencyCondition, Mode, NodeAvailability, Overlap, ReplicatedJob, RestartCondition, RestartPolicy, Schedule,
    ServiceSpec, Task, TaskState,
};
use crate::orchestrator::Orchestrator;
use crate::reconciler::Reconciler;

const MINUTE: i64 = 60 * SECOND;

/// A job that is due at every full minute.
fn every_minute(image: &str, overlap: Overlap) -> ServiceSpec {
    let mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    let schedule = Schedule { cron: "* * * * *".into(), overlap, history: Some(3), ..Schedule::default() };
    let mut spec = ServiceSpec { mode, schedule: Some(schedule), ..replicated(0, image) };
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    spec
}

/// Lets the time pass to so many seconds after a full minute, with everybody at work.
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
fn a_run_begins_when_it_is_due_and_leaves_so_much_history() {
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
    // More tasks or other times are for the runs to come; force is for now.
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
fn what_happens_to_a_run_when_the_next_is_due_is_the_users_choice() {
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
fn a_change_of_leaders_neither_loses_a_run_nor_doubles_it() {
    let mut world = World::new(1, 0);
    world.set_fate("done", Fate::Completes);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("done", Overlap::Forbid)).unwrap();
    until_second(&mut world, 58);
    // Nobody leads while it is due, and the next leader's clock is behind.
    world.pass(10 * SECOND);
    world.ticks(5);
    assert_eq!(iteration(&world), Some(0));
    let behind = Orchestrator::default().decide(&world.view, world.now_ns() - 15 * SECOND, &mut || "x".into());
    assert!(behind.changes.is_empty(), "once is enough: {:?}", behind.changes);
    assert!(behind.wake_at.is_some_and(|at| at > world.now_ns()), "it is asked again when the next is due");
}

#[test]
fn what_nobody_could_start_in_time_was_missed_and_has_not_failed() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("bad", Overlap::Forbid)).unwrap();
    until_second(&mut world, 58);
    world.pass(20 * MINUTE + 12 * SECOND);
    world.ticks(15);
    assert_eq!(states(&world), [TaskState::Missed, TaskState::Failed], "the last one is still begun");
    let why = |world: &World| {
        let missed = world.view.tasks_of_service("c").filter(|task| task.state() == TaskState::Missed);
        missed.max_by_key(|task| task.applied_at_ns()).unwrap().status.err.clone()
    };
    assert!(why(&world).ends_with("no manager led the swarm to start it"), "{}", why(&world));
    assert!(why(&world).contains(", and each time before "), "{}", why(&world));
    world.set_availability("node0", NodeAvailability::Drain).unwrap();
    world.ticks(130);
    assert!(why(&world).starts_with("not started before the next run was due: no suitable node"), "{}", why(&world));
    let failed = states(&world).into_iter().filter(|state| *state == TaskState::Failed).count();
    assert_eq!(failed, 1);
}

#[test]
fn a_schedule_that_cannot_be_is_refused() {
    let mut world = World::new(1, 0);
    let mut spec = every_minute("x", Overlap::Allow);
    spec.schedule.as_mut().unwrap().cron = "0 0 31 2 *".into();
    assert_eq!(world.add_service("c", spec.clone()).unwrap_err().message(), "the schedule \"0 0 31 2 *\" is never due");
    spec.mode = Mode::Replicated(1);
    let refused = world.add_service("c", spec).unwrap_err();
    assert_eq!(refused.message(), "only a replicated job can have a schedule: use --mode cron");
    world.add_service("c", every_minute("x", Overlap::Allow)).unwrap();
    let refused = world.update_service("c", |spec| spec.schedule = None).unwrap_err();
    assert!(refused.message().starts_with("service mode change is not allowed: remove service"), "{refused}");
}

#[test]
fn a_short_history_of_runs_keeps_the_failures_of_one() {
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
fn going_back_to_what_was_forced_starts_no_run() {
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
fn runs_that_keep_failing_do_not_pile_up() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    let mut spec = every_minute("bad", Overlap::Allow);
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::OnFailure, ..RestartPolicy::default() });
    until_second(&mut world, 30);
    world.add_service("c", spec).unwrap();
    world.ticks(5 * 60);
    let wanted: Vec<_> = world.view.tasks_of_service("c").filter(|task| task.is_desired_to_run()).collect();
    assert!(wanted.iter().all(|task| task.job_iteration == iteration(&world)), "{wanted:#?}");
    assert!(!states(&world).contains(&TaskState::Missed));
}

#[test]
fn no_run_is_forced_over_one_that_forbids_it() {
    let mut world = World::new(1, 0);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("x", Overlap::Forbid)).unwrap();
    world.update_service("c", |spec| spec.task.force_update += 1).unwrap();
    world.ticks(5);
    let refused = world.update_service("c", |spec| spec.task.force_update += 1).unwrap_err();
    assert!(refused.message().contains("its last run is not over"), "{refused}");
}

#[test]
fn a_run_that_is_lost_with_its_node_has_failed() {
    let mut world = World::new(1, 0);
    world.add_service("c", every_minute("work", Overlap::Allow)).unwrap();
    until_second(&mut world, 0);
    world.ticks(10);
    world.cut("node0");
    world.ticks(10);
    let runs = crate::control::list_job_runs(&world.view, &world.view.services()["c"]);
    assert_eq!((runs[0].state(), runs[0].err.as_str()), (TaskState::Failed, "its node was lost"));
}

#[test]
fn runs_that_wait_for_another_service_are_missed_and_do_not_pile_up() {
    let mut world = World::new(1, 0);
    world.set_fate("ill", Fate::NeverReady);
    world.add_service("db", replicated(1, "ill")).unwrap();
    until_second(&mut world, 30);
    world
        .add_service("c", order::after(every_minute("x", Overlap::Allow), "db", DependencyCondition::Healthy))
        .unwrap();
    world.ticks(3 * 60);
    assert_eq!(world.view.tasks_of_service("c").filter(|task| task.is_desired_to_run()).count(), 1);
    let runs = crate::control::list_job_runs(&world.view, &world.view.services()["c"]);
    assert!(runs[1].state() == TaskState::Missed && runs[1].err.contains("db"), "{runs:?}");
}

#[test]
fn what_a_wrong_clock_has_planned_is_planned_anew_before_the_first_run() {
    let mut world = World::new(1, 0);
    world.pass(24 * 60 * MINUTE);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("work", Overlap::Allow)).unwrap();
    world.set_clock_back(24 * 60 * MINUTE);
    world.ticks(70);
    assert_eq!((iteration(&world), states(&world)), (Some(0), vec![TaskState::Running]));
}

#[test]
fn an_update_does_not_hide_what_a_wrong_clock_has_planned() {
    let mut world = World::new(1, 0);
    world.pass(24 * 60 * MINUTE);
    until_second(&mut world, 5);
    world.add_service("c", every_minute("work", Overlap::Allow)).unwrap();
    world.set_clock_back(24 * 60 * MINUTE);
    world.update_service("c", image("other")).unwrap();
    world.ticks(70);
    assert_eq!(iteration(&world), Some(0));
}
