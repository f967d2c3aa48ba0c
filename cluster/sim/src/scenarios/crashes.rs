//! Simulation tests of tasks that crash-loop or make no progress.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_model::testing::{Fate, image, published, replicated};
use skep_cluster_model::{RestartPolicy, Task, TaskState, UpdateConfig, UpdateFailureAction, UpdateState};

use crate::*;

/// Runs `ticks` ticks, and returns the start times of the service's tasks, in seconds.
fn starts(world: &mut World, ticks: usize) -> Vec<i64> {
    let mut start_times = BTreeSet::new();
    for _ in 0..ticks {
        world.tick();
        let ran = world.view.tasks_of_service("s").map(|task| task.status.running_at_ns / SECOND);
        start_times.extend(ran.filter(|at| *at > 0));
    }
    start_times.into_iter().collect()
}

fn gaps(starts: &[i64]) -> Vec<i64> {
    starts.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[test]
fn restart_delay_doubles_up_to_a_minute_on_consecutive_failures() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    world.add_service("s", replicated(1, "bad")).unwrap();
    let starts = starts(&mut world, 260);
    for (gap, delay) in gaps(&starts).into_iter().zip([5, 10, 20, 40, 60, 60]) {
        assert!((delay..delay + 4).contains(&gap), "{gap} after {delay}: {starts:?}");
    }
    assert!(starts.len() >= 6, "{starts:?}");
    let waiting: Vec<i64> = world.view.tasks_of_service("s").filter_map(|task| task.crash_loop_until_ns()).collect();
    assert!(waiting.len() == 1 && waiting[0] > world.now_ns(), "{waiting:?}");
}

#[test]
fn restart_max_delay_of_zero_disables_backoff() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    let mut spec = replicated(1, "bad");
    spec.task.restart = Some(RestartPolicy { delay_max_ns: Some(0), ..RestartPolicy::default() });
    world.add_service("s", spec).unwrap();
    let starts = starts(&mut world, 60);
    assert!(gaps(&starts).iter().all(|gap| (5..9).contains(gap)), "{starts:?}");
}

#[test]
fn restart_backoff_resets_after_a_healthy_period() {
    let mut world = World::new(1, 0);
    world.add_service("s", replicated(1, "x")).unwrap();
    let crash = |world: &mut World| {
        while world.up("s").is_empty() {
            world.tick();
        }
        let task: Task = world.up("s")[0].clone();
        world.machines["node0"].with(&task.id, |found| (found.running, found.exit_code) = (false, 1));
        world.ticks(2);
    };
    (0..3).for_each(|_| crash(&mut world));
    world.ticks(10);
    assert!(world.up("s").is_empty(), "it waits for 20 seconds");
    while world.up("s").is_empty() {
        world.tick();
    }
    world.ticks(35);
    crash(&mut world);
    world.ticks(8);
    assert_eq!(world.up("s").len(), 1, "after 5 seconds");
}

#[test]
fn service_update_is_not_delayed_by_the_old_specs_backoff() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    world.add_service("s", replicated(1, "bad")).unwrap();
    world.ticks(50);
    world.update_service("s", image("good")).unwrap();
    world.ticks(8);
    assert_eq!(world.images("s"), BTreeMap::from([("good".into(), 1)]));
}

#[test]
fn stalled_update_triggers_its_failure_action() {
    for (action, end) in [
        (UpdateFailureAction::Pause, UpdateState::Paused),
        (UpdateFailureAction::Rollback, UpdateState::RollbackCompleted),
    ] {
        let mut world = World::new(2, 0);
        world.set_fate("slow", Fate::NeverReady);
        let mut spec = replicated(3, "v1");
        let config = UpdateConfig { parallelism: 1, failure_action: action, ..UpdateConfig::default() };
        spec.update = Some(UpdateConfig { progress_deadline_ns: 20 * SECOND, ..config });
        world.add_service("s", spec).unwrap();
        world.ticks(6);
        world.update_service("s", image("slow")).unwrap();
        world.ticks(15);
        assert_eq!(world.view.services()["s"].update_state(), UpdateState::Updating);
        world.ticks(10);
        let status = world.view.services()["s"].update_status.clone().unwrap();
        assert!(status.message.contains("got no further within 20s"), "{}", status.message);
        world.ticks(30);
        assert_eq!(world.view.services()["s"].update_state(), end);
        assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 3)]));
    }
}

#[test]
fn in_place_service_update_replaces_no_tasks() {
    let mut world = World::new(2, 0);
    world.add_service("s", published(replicated(3, "x"), 8080)).unwrap();
    world.ticks(6);
    let ids = |world: &World| world.up("s").iter().map(|task| task.id.clone()).collect::<Vec<_>>();
    let before = ids(&world);
    world
        .update_service("s", |spec| {
            spec.annotations.labels.insert("a".into(), "b".into());
            spec.task.resources.limits.memory_bytes = 64 << 20;
            spec.task.restart = Some(RestartPolicy { max_attempts: 3, ..RestartPolicy::default() });
            spec.endpoint.ports[0].published_port = 9090;
            spec.update = Some(UpdateConfig { parallelism: 2, ..UpdateConfig::default() });
        })
        .unwrap();
    world.ticks(3);
    assert_eq!(ids(&world), before);
    for task in world.up("s") {
        assert_eq!(task.spec, world.view.services()["s"].spec.task);
        assert_eq!(task.endpoint.ports[0].published_port, 9090);
    }
    assert_eq!(world.view.services()["s"].update_status.as_ref().unwrap().message, "update completed");
    let version = world.view.version();
    world.ticks(2);
    assert_eq!(world.view.version(), version, "nothing is left to do");
}

#[test]
fn restart_backoff_does_not_prevent_reaching_max_attempts() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    let mut spec = replicated(1, "bad");
    spec.task.restart =
        Some(skep_cluster_model::RestartPolicy { max_attempts: 5, window_ns: 60 * SECOND, ..Default::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(400);
    assert!(world.view.tasks_of_service("s").all(|task| !task.is_desired_to_run()));
}

#[test]
fn node_reboot_neither_uses_nor_resets_restart_attempts() {
    let mut world = World::new(1, 0);
    let mut spec = replicated(1, "x");
    spec.task.restart = Some(RestartPolicy { max_attempts: 1, delay_ns: Some(0), ..RestartPolicy::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(10);
    let (reboot, crash) = (skep_cluster_model::TaskReason::MachineDown, skep_cluster_model::TaskReason::OutOfMemory);
    for (reason, up) in [(reboot, 1), (crash, 1), (reboot, 1), (crash, 0)] {
        let mut task = Task::clone(world.up("s")[0]);
        task.status.state = TaskState::Failed;
        world.apply(vec![skep_cluster_store::update(task.with_error(reason, "task: non-zero exit (137)"))]);
        world.ticks(10);
        assert_eq!(world.up("s").len(), up, "{reason:?}");
    }
}
