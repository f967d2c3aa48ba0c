//! Tests the verdicts on services in the simulated swarm.

use skep_cluster_api::{ReleaseFailure, ReleaseFailureKind, ServiceOutcome};
use skep_cluster_manager::releases::verdict::check_with_dependencies;
use skep_cluster_model::testing::{Fate, image, replicated};
use skep_cluster_model::{
    Dependency, Mode, PROGRESS_TIMEOUT_DEFAULT_NS, ReplicatedJob, RestartCondition, RestartPolicy, ServiceSpec,
    StallTimer, TaskState, UpdateConfig, UpdateFailureAction, UpdateOrder,
};
use skep_cluster_store::update;

use crate::{SECOND, World};

fn world_with(spec: ServiceSpec, behavior: Fate) -> World {
    let mut world = World::new(2, 1);
    world.set_fate("app", behavior);
    world.add_service("web", spec).unwrap();
    world
}

fn job(policy: RestartPolicy) -> ServiceSpec {
    let mut spec = replicated(1, "app");
    spec.mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    spec.task.restart = Some(policy);
    spec
}

fn on_failure() -> RestartPolicy {
    RestartPolicy { condition: RestartCondition::OnFailure, ..RestartPolicy::default() }
}

/// Waits as a deploy does, for at most 20 minutes. `Working` means that it would wait longer.
fn wait_with(world: &mut World, mut each_second: impl FnMut(&mut World, usize)) -> (ServiceOutcome, ReleaseFailure) {
    let (version, mut timer) = (world.view.services()["web"].spec_version, StallTimer::default());
    for second in 0..1200 {
        let check = check_with_dependencies(&world.view, &world.view.services()["web"], version, world.now_ns()).check;
        if timer.observe(&check, world.now_ns()) >= PROGRESS_TIMEOUT_DEFAULT_NS
            || matches!(check.outcome(), ServiceOutcome::Converged | ServiceOutcome::Failed | ServiceOutcome::Canary)
        {
            return (check.outcome(), check.detail.unwrap());
        }
        each_second(world, second);
        world.tick();
    }
    (ServiceOutcome::Working, ReleaseFailure::default())
}

fn wait(world: &mut World) -> (ServiceOutcome, ReleaseFailure) {
    wait_with(world, |_, _| {})
}

/// Fails the tasks that have run for this many seconds.
fn crash_after(world: &mut World, seconds: i64) {
    end_after(world, seconds, TaskState::Failed);
}

fn end_after(world: &mut World, seconds: i64, state: TaskState) {
    let now_ns = world.now_ns();
    let due = world.up("web").into_iter().filter(|task| now_ns - task.status.running_at_ns >= seconds * SECOND);
    let failed: Vec<_> = due.filter_map(|task| task.with_later_state(state, "ended", now_ns)).collect();
    for mut task in failed {
        task.status.applied_at_ns = now_ns;
        world.apply(vec![update(task)]);
    }
}

#[test]
fn convergence_check_passes_for_healthy_services_of_every_mode() {
    let mut one_shot = replicated(1, "app");
    one_shot.task.restart = Some(on_failure());
    for (spec, behavior) in [
        (replicated(3, "app"), Fate::Runs),
        (replicated(0, "app"), Fate::Fails),
        (ServiceSpec { mode: Mode::Global, ..replicated(1, "app") }, Fate::Runs),
        (one_shot, Fate::Completes),
        (job(on_failure()), Fate::Completes),
        (ServiceSpec { mode: Mode::GlobalJob, ..job(on_failure()) }, Fate::Completes),
    ] {
        assert_eq!(wait(&mut world_with(spec.clone(), behavior)).0, ServiceOutcome::Converged, "{spec:?}");
    }
}

/// A service whose tasks are not meant to end, because it has a health check.
fn server(replicas: u64) -> ServiceSpec {
    let mut spec = replicated(replicas, "app");
    spec.task.container.health_check.get_or_insert_default().test = vec!["CMD".into(), "true".into()];
    spec
}

#[test]
fn task_that_exits_with_0_has_done_its_work_unless_it_is_a_server() {
    assert_eq!(wait(&mut world_with(replicated(2, "app"), Fate::Completes)).0, ServiceOutcome::Converged);
    let mut spec = server(1);
    spec.task.restart = Some(on_failure());
    assert_eq!(wait(&mut world_with(spec, Fate::Completes)).0, ServiceOutcome::Failed);
}

#[test]
fn convergence_check_reports_a_stall_and_a_task_when_a_new_service_keeps_failing() {
    for behavior in [Fate::Fails, Fate::FailsToStart, Fate::IsRejected, Fate::Completes] {
        let (outcome, detail) = wait(&mut world_with(server(2), behavior));
        assert_eq!(outcome, ServiceOutcome::Stalled, "{behavior:?}");
        assert!(detail.cause.contains("keep failing") && !detail.task_id.is_empty(), "{detail:?}");
    }
}

#[test]
fn convergence_check_reports_a_stall_when_no_node_meets_the_constraints() {
    for mode in [Mode::Replicated(1), Mode::Global, Mode::GlobalJob] {
        let mut spec = ServiceSpec { mode, ..job(on_failure()) };
        spec.task.placement.constraints = vec!["node.labels.gpu==yes".into()];
        let (outcome, detail) = wait(&mut world_with(spec, Fate::Runs));
        assert!(outcome == ServiceOutcome::Stalled && detail.cause.contains("constraints"), "{mode:?}: {detail:?}");
    }
}

#[test]
fn convergence_check_reports_no_stall_for_a_slow_start_a_long_job_or_an_update_delay() {
    assert_eq!(wait(&mut world_with(replicated(1, "app"), Fate::NeverReady)).0, ServiceOutcome::Working);
    assert_eq!(wait(&mut world_with(job(on_failure()), Fate::Runs)).0, ServiceOutcome::Working);
    let update = Some(UpdateConfig { parallelism: 1, delay_ns: 300 * SECOND, ..UpdateConfig::default() });
    let mut world = world_with(ServiceSpec { update, ..replicated(2, "app") }, Fate::Runs);
    wait(&mut world);
    world.update_service("web", image("new")).unwrap();
    assert_eq!(wait(&mut world).0, ServiceOutcome::Converged);
    assert_eq!(world.images("web"), [("new".to_owned(), 2)].into());
}

#[test]
fn convergence_check_reports_no_stall_for_a_job_that_recovers_after_retries() {
    let slow = RestartPolicy { delay_ns: Some(200 * SECOND), ..on_failure() };
    for (policy, fixed_at, behavior, expected) in [
        (slow, 300, Fate::Completes, ServiceOutcome::Converged),
        (on_failure(), 100, Fate::Runs, ServiceOutcome::Working),
    ] {
        let (outcome, _) = wait_with(&mut world_with(job(policy), Fate::Fails), |world, second| {
            if second == fixed_at {
                world.set_fate("app", behavior);
            }
        });
        assert_eq!(outcome, expected);
    }
}

#[test]
fn convergence_check_reports_a_stall_for_endless_job_retries_even_with_long_attempts() {
    for seconds in [0, 100] {
        let mut world = world_with(job(on_failure()), Fate::Runs);
        assert_eq!(wait_with(&mut world, |world, _| crash_after(world, seconds)).0, ServiceOutcome::Stalled);
    }
}

#[test]
fn convergence_check_reports_a_stall_when_tasks_keep_crashing_after_the_monitor_period() {
    let mut world = world_with(replicated(1, "app"), Fate::Runs);
    for _ in 0..60 {
        crash_after(&mut world, 10);
        world.tick();
    }
    assert_eq!(wait_with(&mut world, |world, _| crash_after(world, 10)).0, ServiceOutcome::Stalled);
    assert_eq!(wait(&mut world).0, ServiceOutcome::Converged);
}

#[test]
fn convergence_check_fails_when_restart_attempts_are_exhausted() {
    let limited = job(RestartPolicy { max_attempts: 8, delay_ns: Some(60 * SECOND), ..on_failure() });
    let once = ServiceSpec { mode: Mode::Replicated(1), ..job(RestartPolicy { max_attempts: 1, ..on_failure() }) };
    for (spec, kind) in [(limited, ReleaseFailureKind::JobFailed), (once, ReleaseFailureKind::TasksFailed)] {
        let (outcome, detail) = wait(&mut world_with(spec, Fate::Fails));
        assert_eq!((outcome, detail.kind()), (ServiceOutcome::Failed, kind));
    }
}

#[test]
fn convergence_check_reports_a_failed_update_for_every_failure_action_and_order() {
    for (failure_action, kind) in [
        (UpdateFailureAction::Pause, ReleaseFailureKind::Paused),
        (UpdateFailureAction::Rollback, ReleaseFailureKind::RolledBack),
        (UpdateFailureAction::Continue, ReleaseFailureKind::TasksFailed),
    ] {
        for (order, mode) in
            itertools::iproduct!([UpdateOrder::StopFirst, UpdateOrder::StartFirst], [Mode::Replicated(2), Mode::Global])
        {
            let update = Some(UpdateConfig { parallelism: 1, failure_action, order, ..UpdateConfig::default() });
            let mut world = world_with(ServiceSpec { update, mode, ..replicated(2, "old") }, Fate::FailsToStart);
            wait(&mut world);
            world.update_service("web", image("app")).unwrap();
            let (_, detail) = wait(&mut world);
            assert_eq!(detail.kind(), kind, "{order:?} {mode:?}");
            assert_eq!(world.view.tasks()[detail.task_id.as_str()].spec.container.image, "app");
            if kind == ReleaseFailureKind::RolledBack {
                assert_eq!(wait(&mut world).0, ServiceOutcome::Converged, "an earlier rollback is no failure");
            }
        }
    }
}

#[test]
fn convergence_check_reports_a_waiting_service_as_stalled_only_if_its_dependency_stalls() {
    for (behavior, expected) in
        [(Fate::NeverReady, ServiceOutcome::Working), (Fate::IsRejected, ServiceOutcome::Stalled)]
    {
        let mut world = World::new(1, 1);
        world.set_fate("db", behavior);
        world.add_service("db", replicated(1, "db")).unwrap();
        let condition = skep_cluster_model::DependencyCondition::Healthy.into();
        let after = vec![Dependency { service: "db".into(), condition }];
        world.add_service("web", ServiceSpec { after, ..replicated(1, "app") }).unwrap();
        assert_eq!(wait(&mut world).0, expected);
    }
}

#[test]
fn convergence_check_reports_a_stall_for_endless_exits_that_are_no_crash_loop() {
    for (delay, history_limit) in [(60, 5), (5, 1)] {
        let mut spec = server(1);
        spec.task.restart = Some(RestartPolicy { delay_ns: Some(delay * SECOND), ..RestartPolicy::default() });
        let mut world = world_with(spec, Fate::Completes);
        let mut cluster = skep_cluster_model::Cluster::clone(world.view.cluster().unwrap());
        cluster.spec.task_history_limit = Some(history_limit);
        world.apply(vec![update(cluster)]);
        assert_eq!(wait(&mut world).0, ServiceOutcome::Stalled, "{delay} s, {history_limit} tasks");
    }
}

#[test]
fn convergence_check_passes_for_a_worker_that_exits_with_0_after_each_batch() {
    let mut world = world_with(replicated(1, "app"), Fate::Runs);
    for _ in 0..90 {
        end_after(&mut world, 8, TaskState::Complete);
        world.tick();
    }
    assert_eq!(wait_with(&mut world, |world, _| end_after(world, 8, TaskState::Complete)).0, ServiceOutcome::Converged);
}

#[test]
fn new_limits_converge_only_when_the_node_confirms_them() {
    let mut world = world_with(replicated(1, "app"), Fate::Runs);
    let confirm = |world: &mut World| {
        let mut task = world.up("web")[0].clone();
        task.status.details.applied_limits = task.spec.resources.limits_key();
        world.apply(vec![update(task)]);
    };
    assert_eq!(wait(&mut world).0, ServiceOutcome::Converged);
    confirm(&mut world);
    world.update_service("web", |spec| spec.task.resources.limits.memory_bytes = 64 << 20).unwrap();
    let (outcome, failure) = wait(&mut world);
    assert_eq!(outcome, ServiceOutcome::Stalled);
    assert!(failure.cause.ends_with("has not applied the new limits"), "{failure:?}");
    confirm(&mut world);
    assert_eq!(wait(&mut world).0, ServiceOutcome::Converged);
}
