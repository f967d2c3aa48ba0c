//! One fault is one problem, and a derived problem names its origin.

use skep_cluster_manager::status::problems::merge_for_alerts;
use skep_cluster_model::report_limits::bounded;

use super::*;

fn merged(swarm: &Swarm) -> Vec<Problem> {
    merge(swarm.evaluate().problems)
}

#[test]
fn service_that_keeps_running_out_of_memory_is_one_problem_with_that_remedy() {
    let mut swarm = Swarm::new();
    swarm.create(replicated(1, "app"), 20);
    for _ in 0..3 {
        swarm.run(40);
        swarm.crash(true);
    }
    swarm.run(2);
    assert_eq!(swarm.listed(), "service-down web, crash-loop web, out-of-memory web");
    let [problem] = &merged(&swarm)[..] else { panic!("{:?}", merged(&swarm)) };
    assert_eq!(problem.kind, "service-down");
    assert!(problem.cause.contains("ran out of memory") && problem.remedy.contains("--reserve-memory"));
}

#[test]
fn independent_faults_of_a_node_stay_apart() {
    let mut swarm = Swarm::new();
    swarm.health("b").dead_tunnels = vec!["a".into(), "c".into()];
    swarm.find("b", Kind::NodeNetwork, "", "ufw closes 4789/udp");
    swarm.health("b").disks[0].used_bytes = 99;
    let problems = merged(&swarm);
    assert_eq!(Vec::from_iter(problems.iter().map(|it| it.kind.as_str())), ["tunnel", "disk"]);
    assert!(problems[0].cause.ends_with("ufw closes 4789/udp"), "{problems:?}");
}

#[test]
fn quorum_that_one_manager_endangers_names_that_node() {
    let mut swarm = Swarm::new();
    swarm.reports.managers.insert("b".into(), ManagerReport::Unreachable);
    assert_eq!((swarm.first().kind.as_str(), swarm.first().caused_by_node.as_str()), ("quorum", "b"));
}

#[test]
fn crash_every_five_minutes_is_a_crash_loop() {
    let mut swarm = Swarm::new();
    swarm.create(replicated(1, "app"), 20);
    for _ in 0..3 {
        swarm.world.pass(305 * SECOND);
        swarm.crash(false);
        swarm.run(20);
    }
    assert_eq!(swarm.listed(), "crash-loop web");
}

#[test]
fn failing_routes_of_one_service_are_one_problem() {
    let mut swarm = Swarm::new();
    swarm.change_cluster(|it| {
        it.spec.proxy = Some(skep_cluster_model::ProxySpec { enabled: true, ..Default::default() })
    });
    let routes = ["a", "b"].map(|host| format!("host={host}.test,target=80,tls=off")).into();
    swarm.create(ServiceSpec { routes, ..replicated(1, "app") }, 10);
    ["a.test", "b.test"].into_iter().for_each(|route| swarm.fail_requests("b", route));
    let problems = Vec::from_iter(merged(&swarm).into_iter().map(|it| format!("{}: {}", it.object, it.cause)));
    assert_eq!(problems, ["a.test: 9 of its 9 recent requests have failed, and the last one got status 500"]);
}

#[test]
fn kill_that_outlasts_an_outage_continues_its_alert() {
    let mut swarm = Swarm::new();
    swarm.create(replicated(1, "app"), 70);
    swarm.crash(true);
    swarm.run(2);
    let outage = swarm.first();
    swarm.run(20);
    let problems = swarm.evaluate().problems;
    assert_eq!(merge_for_alerts(&problems, [].into_iter()).0[0].kind, "out-of-memory");
    let (alerted, continued) = merge_for_alerts(&problems, [&outage].into_iter());
    assert!(alerted.is_empty() && continued.contains("service-down/web"), "{alerted:?} {continued:?}");
}

/// A swarm whose service "web" has one task and the route a.test. Also returns the task's node and another one.
fn with_route() -> (Swarm, String, &'static str) {
    let mut swarm = Swarm::new();
    swarm.change_cluster(|it| {
        it.spec.proxy = Some(skep_cluster_model::ProxySpec { enabled: true, ..Default::default() })
    });
    swarm.create(ServiceSpec { routes: vec!["host=a.test,target=80,tls=off".into()], ..replicated(1, "app") }, 10);
    let home = swarm.world.up("web")[0].node_id.to_string();
    let other = if home == "a" { "b" } else { "a" };
    (swarm, home, other)
}

fn route_problem(swarm: &Swarm) -> Problem {
    merged(swarm).into_iter().find(|problem| problem.kind == "route").unwrap()
}

#[test]
fn route_that_fails_only_through_a_dead_tunnel_names_that_origin() {
    let (mut swarm, home, other) = with_route();
    swarm.fail_requests(other, "a.test");
    assert_eq!(route_problem(&swarm).caused_by_node, "");
    swarm.health(&home).dead_tunnels = ["a", "b", "c"].into_iter().filter(|id| *id != home).map(String::from).collect();
    let problem = route_problem(&swarm);
    assert!(problem.caused_by_node == home && problem.remedy.starts_with("repair the tunnels"), "{problem:?}");
    swarm.fail_requests(&home, "a.test");
    assert_eq!(route_problem(&swarm).caused_by_node, "", "the task's own node needs no tunnel");
}

#[test]
fn failing_route_advises_a_rollback_only_if_the_last_change_was_none() {
    let (mut swarm, home, _) = with_route();
    swarm.fail_requests(&home, "a.test");
    assert!(!route_problem(&swarm).remedy.contains("rollback"));
    swarm.change(|spec| spec.task.container.image = "new".into(), 30);
    swarm.fail_requests(&home, "a.test");
    assert!(route_problem(&swarm).remedy.contains("skep service rollback web"));
    swarm.world.roll_back_service("web").unwrap();
    swarm.run(30);
    swarm.fail_requests(&home, "a.test");
    assert!(!route_problem(&swarm).remedy.contains("rollback"));
}

#[test]
fn failing_route_ends_with_a_change_of_its_service_or_with_its_failures() {
    let (mut swarm, home, _) = with_route();
    swarm.world.pass(600 * SECOND);
    swarm.fail_requests(&home, "a.test");
    for (seconds, expected) in [(91, ""), (10, "route a.test")] {
        swarm.health(&home).recent_requests[0].last_failure_ns = swarm.world.now_ns() - seconds * SECOND;
        assert_eq!(swarm.listed(), expected);
    }
    swarm.change(|spec| spec.task.container.image = "new".into(), 30);
    assert_eq!(swarm.listed(), "");
}

#[test]
fn share_of_failed_requests_is_that_of_the_whole_swarm() {
    let (mut swarm, home, other) = with_route();
    swarm.fail_requests(&home, "a.test");
    for (served, expected) in [(36, "route a.test"), (37, "")] {
        swarm.health(other).recent_requests =
            vec![RouteRequests { route: "a.test".into(), served, ..Default::default() }];
        assert_eq!(swarm.listed(), expected);
    }
}

#[test]
fn failure_that_a_full_report_leaves_out_has_not_ended() {
    let (mut swarm, home, _) = with_route();
    swarm.fail_requests(&home, "a.test");
    let problem = route_problem(&swarm);
    swarm.report_health();
    (0..1000).for_each(|number| swarm.fail_requests(&home, &format!("{number}.test")));
    *swarm.health(&home) = bounded(swarm.health(&home).clone());
    assert!(swarm.listed().is_empty() && swarm.evaluate().is_unknown(&problem));
}

#[test]
fn service_that_crashes_every_twenty_seconds_stays_listed_from_its_first_crash() {
    let mut swarm = Swarm::new();
    swarm.create(replicated(1, "app"), 22);
    for _ in 0..5 {
        swarm.crash(false);
        while swarm
            .world
            .up("web")
            .first()
            .is_none_or(|it| swarm.world.now_ns() - it.status.running_at_ns < 20 * SECOND)
        {
            swarm.run(1);
            assert_eq!(merged(&swarm).len(), 1);
        }
    }
}
