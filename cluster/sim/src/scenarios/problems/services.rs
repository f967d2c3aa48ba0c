//! Follows services second by second: normal work is never a problem, and a lasting fault never pauses.

use skep_cluster_model::testing::scale;
use skep_cluster_model::{Dependency, DependencyCondition, NodeAvailability, UpdateConfig, UpdateOrder};

use super::*;

#[test]
fn service_start_update_rollback_and_drain_report_no_problem() {
    let kinds = [
        (Mode::Replicated(1), false),
        (Mode::Replicated(1), true),
        (Mode::Replicated(4), false),
        (Mode::Global, false),
    ];
    for ((mode, single), order) in itertools::iproduct!(kinds, [UpdateOrder::StopFirst, UpdateOrder::StartFirst]) {
        let (mut swarm, mut spec) = (Swarm::new(), replicated(0, "app"));
        (spec.mode, spec.task.single) = (mode, single && order == UpdateOrder::StopFirst);
        spec.update = Some(UpdateConfig { parallelism: 1, order, ..UpdateConfig::default() });
        swarm.create(spec, 0);
        swarm.run_expecting(15, "");
        swarm.change(image("new"), 0);
        swarm.run_expecting(40, "");
        swarm.world.roll_back_service("web").unwrap();
        swarm.run_expecting(40, "");
        swarm.world.pass(3600 * SECOND);
        for node in ["a", "b", "c"] {
            swarm.world.set_availability(node, NodeAvailability::Drain).unwrap();
            swarm.run_expecting(30, "");
            swarm.world.cut(node);
            swarm.run_expecting(10, "");
            swarm.world.heal(node);
            swarm.world.set_availability(node, NodeAvailability::Active).unwrap();
            swarm.run_expecting(10, "");
        }
        assert_eq!(swarm.state(), "running");
    }
}

#[test]
fn tasks_that_exit_as_intended_report_no_problem() {
    let once = ServiceSpec { mode: Mode::Replicated(1), ..job("done") };
    let mut timer = replicated(1, "done");
    timer.task.restart = Some(RestartPolicy { delay_ns: Some(60 * SECOND), ..RestartPolicy::default() });
    for (spec, state) in [
        (job("done"), "completed"),
        (ServiceSpec { mode: Mode::GlobalJob, ..job("done") }, "completed"),
        (job("app"), "running"),
        (cron("done"), "scheduled"),
        (once, "completed"),
        (timer, "starting"),
        (replicated(0, "app"), "stopped"),
    ] {
        let mut swarm = Swarm::new();
        swarm.create(spec, 0);
        swarm.run_expecting(230, "");
        assert_eq!(swarm.state(), state);
    }
}

#[test]
fn crash_loop_problem_stays_listed_with_any_task_history_limit() {
    for (limit, mode) in [(0, Mode::Replicated(1)), (1, Mode::Global), (5, Mode::Replicated(1))] {
        let mut swarm = Swarm::new();
        swarm.change_cluster(|cluster| cluster.spec.task_history_limit = Some(limit));
        swarm.create(ServiceSpec { mode, ..replicated(1, "bad") }, 60);
        swarm.run_expecting(200, "service-down web, crash-loop web");
        swarm.world.set_fate("bad", Fate::Runs);
        swarm.run(140);
        let node = swarm.world.up("web")[0].node_id.clone();
        swarm.world.set_availability(&node, NodeAvailability::Drain).unwrap();
        swarm.run_expecting(10, "");
    }
}

#[test]
fn crash_loop_problem_counts_slow_crashes_beyond_task_history_limit() {
    let mut swarm = Swarm::new();
    swarm.change_cluster(|cluster| cluster.spec.task_history_limit = Some(1));
    swarm.create(replicated(1, "app"), 150);
    for expected in ["", "", "crash-loop web"] {
        swarm.crash(false);
        swarm.run(150);
        assert_eq!(swarm.listed(), expected);
    }
}

#[test]
fn version_that_has_kept_failing_gets_a_new_chance_after_a_rollback() {
    let (mut swarm, mut spec) = (Swarm::new(), replicated(1, "app"));
    spec.update = Some(UpdateConfig { parallelism: 1, order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    swarm.create(spec, 20);
    swarm.change(image("new"), 30);
    for _ in 0..3 {
        swarm.crash(false);
        swarm.run(35);
    }
    swarm.change(image("app"), 30);
    swarm.change(image("new"), 0);
    swarm.run_expecting(30, "");
}

#[test]
fn a_failed_cron_job_stays_failed_during_its_next_runs() {
    let mut swarm = Swarm::new();
    swarm.create(cron("bad"), 70);
    swarm.run_expecting(400, "job-failed web");
    assert_eq!(swarm.state(), "failed");
}

#[test]
fn status_reports_a_slowly_starting_service_only_after_the_time_limit() {
    let mut swarm = Swarm::new();
    swarm.world.set_fate("slow", Fate::NeverReady);
    swarm.world.set_fate("bad", Fate::FailsToStart);
    swarm.create(replicated(1, "bad"), 60);
    let down = swarm.first();
    swarm.change(image("slow"), 5);
    swarm.world.pass(1780 * SECOND);
    swarm.run_expecting(10, "");
    assert!(swarm.evaluate().is_unknown(&down));
    swarm.run(20);
    assert_eq!(swarm.listed(), "service-down web, update-waiting web");
    swarm.change(scale(0), 10);
    assert!(swarm.listed().is_empty() && !swarm.evaluate().is_unknown(&down));
}

#[test]
fn dependency_wait_is_a_problem_only_if_the_dependency_failed() {
    for (image, expected) in [("app", ""), ("bad", "service-down web, job-failed migrate")] {
        let (mut swarm, mut migration) = (Swarm::new(), job(image));
        migration.annotations.name = "migrate".into();
        swarm.world.add_service("migrate", migration).unwrap();
        let after = vec![Dependency { service: "migrate".into(), condition: DependencyCondition::Completed.into() }];
        swarm.create(ServiceSpec { after, ..replicated(1, "app") }, 10);
        swarm.run_expecting(400, expected);
    }
}

#[test]
fn service_down_problem_names_the_dead_node_as_its_cause() {
    for mode in [Mode::Replicated(1), Mode::Global] {
        let mut swarm = Swarm::new();
        swarm.create(ServiceSpec { mode, ..placed(replicated(1, "app"), "b") }, 10);
        swarm.world.cut("b");
        swarm.run_expecting(30, "node-down b, service-down web");
        assert_eq!(swarm.evaluate().problems[1].caused_by_node, "b");
    }
}

#[test]
fn deploy_and_status_agree_at_every_moment_on_whether_tasks_keep_failing() {
    let mut swarm = Swarm::new();
    swarm.create(replicated(1, "bad"), 0);
    let mut answers = Vec::new();
    for second in 0..200 {
        if second == 60 {
            swarm.world.set_fate("bad", Fate::Runs);
        }
        swarm.run(1);
        let view = &swarm.world.view;
        let verdict = skep_cluster_manager::releases::verdict::check_service(
            view,
            &view.services()["web"],
            u64::MAX,
            swarm.world.now_ns(),
        );
        let is_stalled = verdict.check.outcome() == skep_cluster_api::ServiceOutcome::Stalled;
        assert_eq!(is_stalled, swarm.listed().contains("crash-loop"), "after {second} s");
        answers.push(is_stalled);
    }
    answers.dedup();
    assert_eq!(answers, [false, true, false]);
}

#[test]
fn service_is_down_while_the_successor_of_its_only_task_does_not_become_healthy() {
    let mut swarm = Swarm::new();
    swarm.world.set_fate("slow", Fate::NeverReady);
    swarm.create(replicated(1, "app"), 20);
    swarm.change(image("slow"), 0);
    swarm.run_expecting(30, "");
    swarm.run(15);
    assert_eq!(swarm.listed(), "service-down web");
}
