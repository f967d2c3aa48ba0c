//! One fault is one problem, and a derived problem names its origin.

use super::*;
use crate::node_reports::{FINDINGS_MAX, bounded_findings};

fn merged(swarm: &Swarm) -> Vec<Problem> {
    merge(swarm.evaluate().problems)
}

#[test]
fn service_that_keeps_running_out_of_memory_is_one_problem_with_that_remedy_first() {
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
    assert!(problem.cause.contains("ran out of memory") && problem.remedy.starts_with("see `skep node top`"));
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
    swarm.change_cluster(|it| it.spec.proxy = Some(crate::model::ProxySpec { enabled: true, ..Default::default() }));
    let routes = ["a", "b"].map(|host| format!("host={host}.test,target=80,tls=off")).into();
    swarm.create(ServiceSpec { routes, ..replicated(1, "app") }, 10);
    ["a.test", "b.test"].into_iter().for_each(|route| swarm.find("b", Kind::Route, route, "all failed"));
    let problems = Vec::from_iter(merged(&swarm).into_iter().map(|it| format!("{}: {}", it.object, it.cause)));
    assert_eq!(problems, ["a.test: on b, all failed; also route b.test"]);
}

#[test]
fn kill_that_outlasts_an_outage_continues_its_alert() {
    let mut swarm = Swarm::new();
    swarm.create(replicated(1, "app"), 20);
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
    swarm.change_cluster(|it| it.spec.proxy = Some(crate::model::ProxySpec { enabled: true, ..Default::default() }));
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
    swarm.find(other, Kind::Route, "a.test", "all failed");
    assert_eq!(route_problem(&swarm).caused_by_node, "");
    swarm.health(&home).dead_tunnels = ["a", "b", "c"].into_iter().filter(|id| *id != home).map(String::from).collect();
    let problem = route_problem(&swarm);
    assert!(problem.caused_by_node == home && problem.remedy.starts_with("repair the tunnels"), "{problem:?}");
    swarm.find(&home, Kind::Route, "a.test", "all failed");
    assert_eq!(route_problem(&swarm).caused_by_node, "", "the task's own node needs no tunnel");
}

#[test]
fn failing_route_advises_a_rollback_only_if_the_last_change_was_none() {
    let (mut swarm, home, _) = with_route();
    swarm.find(&home, Kind::Route, "a.test", "all failed");
    assert!(!route_problem(&swarm).remedy.contains("rollback"));
    swarm.change(|spec| spec.task.container.image = "new".into(), 30);
    assert!(route_problem(&swarm).remedy.contains("skep service rollback web"));
    swarm.world.roll_back_service("web").unwrap();
    swarm.run(30);
    assert!(!route_problem(&swarm).remedy.contains("rollback"));
}

#[test]
fn update_does_not_end_failures_that_no_request_has_followed() {
    let (mut swarm, home, _) = with_route();
    swarm.find(&home, Kind::Route, "a.test", "all failed");
    swarm.report(&home).findings.as_mut().unwrap().findings[0].age_ns = 600 * SECOND;
    swarm.change(|spec| spec.task.container.image = "new".into(), 30);
    assert!(
        route_problem(&swarm).remedy.starts_with(&format!("if it is repaired, send a few requests through {home}"))
    );
    swarm.change(|spec| spec.mode = replicated(0, "app").mode, 20);
    assert_eq!(swarm.listed(), "", "a service that was stopped on purpose");
}

#[test]
fn failure_that_a_full_report_leaves_out_has_not_ended_and_hides_no_other_kind() {
    let (mut swarm, home, _) = with_route();
    swarm.find(&home, Kind::Route, "a.test", "all failed");
    let problem = route_problem(&swarm);
    swarm.report_health();
    (0..FINDINGS_MAX).for_each(|number| swarm.find(&home, Kind::Route, &format!("{number}.test"), "all failed"));
    swarm.find(&home, Kind::NodeNetwork, "", "ufw closes 4789/udp");
    let report = swarm.report(&home);
    report.findings = report.findings.take().map(bounded_findings);
    let evaluation = swarm.evaluate();
    assert_eq!(swarm.listed(), format!("node-network {home}"));
    assert!(evaluation.is_unknown(&problem) && evaluation.unchecked.concat().contains("than a report can list"));
}
