//! A problem has one remedy, which never brings back a bad version.

use skep_cluster_api::{Release, ReleaseAction, ReleaseOptions, ReleaseService, ReleaseState};
use skep_cluster_model::NodeAvailability;
use skep_cluster_store::releases::{STACK_LABEL, release_key};

use super::*;

fn in_shop(mut spec: ServiceSpec) -> ServiceSpec {
    spec.annotations.labels.insert(STACK_LABEL.into(), "shop".into());
    spec
}

/// A swarm whose service "web" keeps failing after these releases: each with its state, its content, and the release that it returns to.
fn failing_after(releases: &[(ReleaseState, u8, u64)]) -> Swarm {
    let mut swarm = Swarm::new();
    swarm.create(in_shop(replicated(1, "bad")), 90);
    for (number, (state, content, rollback_to)) in (1..).zip(releases) {
        let (action, spec_version) = (ReleaseAction::Update.into(), swarm.world.view.services()["web"].spec_version);
        let release = Release {
            stack: "shop".into(),
            number,
            state: (*state).into(),
            options: Some(ReleaseOptions { rollback_to: *rollback_to, ..ReleaseOptions::default() }),
            services: vec![ReleaseService { service_id: "web".into(), action, spec_version, ..Default::default() }],
            content_digest: vec![*content],
            ended_at_ns: swarm.world.now_ns(),
            ..Release::default()
        };
        swarm.world.apply(vec![swarm.world.view.put_record(&release_key("shop", number), release)]);
    }
    swarm
}

#[test]
fn remedy_for_a_service_of_a_stack_names_a_good_release() {
    use ReleaseState::{Failed, Succeeded};
    for (releases, expected) in [
        (&[(Succeeded, 1, 0)][..], "the stack is at release 1"),
        (&[(Succeeded, 1, 0), (Succeeded, 2, 0)], "run `skep stack rollback --to 1 shop`"),
        (&[(Succeeded, 1, 0), (Succeeded, 2, 0), (Succeeded, 2, 0)], "--to 1 shop`"),
        (&[(Succeeded, 1, 0), (Succeeded, 2, 0), (Failed, 3, 0)], "--to 2 shop`"),
        (&[(Succeeded, 1, 0), (Succeeded, 2, 0), (Succeeded, 1, 1)], "the stack is at release 3"),
        (&[(Succeeded, 1, 0), (Succeeded, 2, 0), (Succeeded, 1, 1), (Succeeded, 4, 0)], "--to 3 shop`"),
        (&[(Succeeded, 1, 0), (Succeeded, 2, 0), (Failed, 1, 1)], "deploy the stack again"),
    ] {
        let remedy = failing_after(releases).first().remedy;
        assert!(remedy.ends_with(expected), "{releases:?}: {remedy}");
    }
}

#[test]
fn database_that_is_down_explains_the_failing_requests_of_its_stack() {
    let mut swarm = Swarm::new();
    swarm.change_cluster(|it| {
        it.spec.proxy = Some(skep_cluster_model::ProxySpec { enabled: true, ..Default::default() })
    });
    let mut database = in_shop(replicated(1, "bad"));
    database.annotations.name = "db".into();
    let mount = skep_cluster_model::Mount { source: "data".into(), target: "/data".into(), ..Default::default() };
    database.task.container.mounts.push(mount);
    swarm.world.add_service("db", database).unwrap();
    let routes = vec!["host=a.test,target=80,tls=off".into()];
    swarm.create(ServiceSpec { routes, ..in_shop(replicated(1, "app")) }, 90);
    swarm.fail_requests("a", "a.test");
    let [outage, route] = &merge(swarm.evaluate().problems)[..] else { panic!("{}", swarm.listed()) };
    assert!(route.cause.ends_with("; db is down") && route.remedy == outage.remedy, "{route:?}");
}

#[test]
fn release_that_has_run_for_long_is_not_blamed() {
    let swarm = failing_after(&[(ReleaseState::Succeeded, 1, 0), (ReleaseState::Succeeded, 2, 0)]);
    swarm.world.pass(3600 * SECOND);
    assert!(swarm.first().remedy.ends_with("the stack is at release 2"), "{:?}", swarm.first());
}

#[test]
fn task_that_waits_for_a_drained_node_and_the_failures_in_its_stack_are_that_nodes_problem() {
    let mut swarm = Swarm::new();
    swarm.change_cluster(|it| {
        it.spec.proxy = Some(skep_cluster_model::ProxySpec { enabled: true, ..Default::default() })
    });
    let mut database = in_shop(placed(replicated(1, "app"), "b"));
    database.annotations.name = "db".into();
    swarm.world.add_service("db", database).unwrap();
    let routes = vec!["host=a.test,target=80,tls=off".into()];
    swarm.create(ServiceSpec { routes, ..in_shop(placed(replicated(1, "app"), "a")) }, 10);
    let mut worker = in_shop(placed(replicated(1, "bad"), "c"));
    worker.annotations.name = "a-worker".into();
    swarm.world.add_service("a-worker", worker).unwrap();
    swarm.world.set_availability("b", NodeAvailability::Drain).unwrap();
    swarm.world.cut("b");
    swarm.run(90);
    swarm.fail_requests("a", "a.test");
    assert_eq!(swarm.listed(), "service-down a-worker, service-down db, crash-loop a-worker, route a.test");
    for problem in swarm.evaluate().problems {
        assert_eq!(problem.caused_by_node, "b");
        assert_eq!(problem.remedy, "start b, and run `skep node update --availability active b`");
        assert!(!problem.cause.contains("node rm"), "{problem:?}");
    }
}
