//! Tests of routes, ports and capacity that pass from one service to another.

use skep_cluster_manager::routes::RouteResolver;
use skep_cluster_model::testing::{published, replicated};

use super::*;

fn routed(image: &str, host: &str) -> ServiceSpec {
    ServiceSpec { routes: vec![format!("{host}:80")], ..one(image) }
}

/// The name of the service that has the route.
fn owner(site: &Site, host: &str) -> String {
    let resolved = RouteResolver::default().resolve(&site.world.view);
    let owner = resolved.services.iter().find(|it| it.routes.iter().any(|route| route.matcher.to_string() == host));
    owner.expect("the route has no owner").service_name.clone()
}

fn assert_served(site: &Site) {
    let tasks = site.world.up(&site.id(&owner(site, "a.test")));
    assert!(tasks.iter().any(|task| !task.endpoint.route_ports.is_empty()), "{:#?}", site.release());
}

#[test]
fn stack_deploy_moves_http_route_to_another_service_only_once_that_service_is_ready() {
    let mut site = Site::with(&[("older", one("v1"))]);
    site.deploy(&[("older", one("v1")), ("web", routed("v1", "a.test"))]);
    for (file, state, expected) in [
        (vec![("web", one("v1")), ("older", routed("v1", "a.test"))], ReleaseState::Succeeded, "older"),
        (vec![("renamed", routed("missing", "a.test"))], ReleaseState::Failed, "older"),
        (vec![("renamed", routed("v2", "a.test"))], ReleaseState::Succeeded, "renamed"),
        (
            vec![("renamed", one("v2")), ("front", after(routed("v1", "a.test"), "renamed", Healthy))],
            ReleaseState::Succeeded,
            "front",
        ),
    ] {
        site.start(&file).unwrap();
        assert_eq!((site.finish_checking(assert_served), owner(&site, "a.test").as_str()), (state, expected));
    }
    assert!(site.world.view.standby_services().is_empty() && site.service("renamed").unwrap().spec.routes.is_empty());
}

#[test]
fn stack_deploy_swaps_hostnames_between_services_atomically_and_rejects_duplicates() {
    let file = |blue, green| [("blue", routed("v1", blue)), ("green", routed("v1", green))];
    let mut site = Site::with(&file("a.test", "b.test"));
    let before = site.world.transactions();
    assert!(site.start(&file("a.test", "a.test")).unwrap_err().message().contains("a.test"));
    site.start(&file("b.test", "a.test")).unwrap();
    assert_eq!([owner(&site, "a.test"), owner(&site, "b.test")], ["green", "blue"]);
    assert_eq!((site.world.transactions(), site.finish()), (before + 1, ReleaseState::Succeeded));
}

#[test]
fn failed_stack_deploy_leaves_old_service_running_when_new_service_reuses_its_port() {
    let mut site = Site::with(&[("old", published(one("v1"), 8080))]);
    assert_eq!(site.deploy(&shop("bad", published(one("v2"), 8080))), ReleaseState::Failed);
    assert_eq!(site.running("old"), ["v1"]);
    let id = site.id("old");
    site.options.atomic = true;
    assert_eq!(site.deploy(&shop("m1", published(one("bad"), 8080))), ReleaseState::RolledBack);
    assert_ne!(site.id("old"), id);
    assert_eq!((site.running("old"), site.service("app"), site.service("migrate")), (vec!["v1"], None, None));
}

#[test]
fn release_delays_service_until_another_update_frees_its_port() {
    let mut site = Site::with(&shop("m1", published(one("v1"), 8080)));
    let file = [shop("m2", one("v2")), vec![("front", published(one("v1"), 8080))]].concat();
    assert_eq!((site.deploy(&file), site.running("front")), (ReleaseState::Succeeded, vec!["v1"]));
}

#[test]
fn stack_deploy_removes_obsolete_service_first_if_new_service_needs_its_memory() {
    let mut large = replicated(2, "v1");
    large.task.resources.reservations.memory_bytes =
        skep_cluster_model::testing::machine::description("").resources.unwrap().memory_bytes;
    let mut site = Site::with(&[("old", large.clone())]);
    assert_eq!(site.deploy(&[("new", large)]), ReleaseState::Succeeded);
}

#[test]
fn stack_deploy_delays_pruning_only_while_a_service_waits_for_dependencies() {
    let mut site = Site::with(&[("old", one("v1"))]);
    site.start(&[("new", one("v1"))]).unwrap();
    assert!(site.service("old").is_none());
    site.start(&shop("m1", one("v2"))).unwrap();
    site.finish_checking(|site| assert_eq!(site.service("new").is_some(), site.stage("app") == ReleaseStage::Waiting));
}

#[test]
fn stack_deploy_keeps_old_service_running_if_new_service_for_its_hostname_crashes() {
    for (atomic, expected) in [(false, ReleaseState::Failed), (true, ReleaseState::RolledBack)] {
        let mut site = Site::with(&[("old", routed("v1", "a.test"))]);
        site.options = ReleaseOptions { atomic, ..ReleaseOptions::default() };
        site.start(&[("new", routed("bad", "a.test"))]).unwrap();
        while site.service("old").is_some() && site.release().state() == ReleaseState::Running {
            assert!(site.world.now_ns() - site.release().started_at_ns < 3600 * SECOND);
            site.ticks(1);
        }
        assert_eq!((site.finish(), site.running("old")), (expected, vec!["v1"]));
    }
}

#[test]
fn stack_deploy_keeps_obsolete_service_while_migration_job_never_ends() {
    let mut site = Site::with(&[("old", one("v1"))]);
    site.start(&shop("endless", one("v2"))).unwrap();
    site.ticks(60);
    assert!(site.service("old").is_some());
    site.world.pass(600 * SECOND);
    site.ticks(2);
    assert_eq!(site.running("old"), ["v1"]);
}

#[test]
fn atomic_rollback_keeps_routes_added_by_service_update_and_drops_deployed_routes() {
    const ADDED: [&str; 2] = ["a.test/admin:80,allow=10.0.0.0/8", "a.test:80,allow=10.0.0.0/8"];
    let mut site = Site::with(&[("web", routed("v1", "a.test"))]);
    let mut web = routed("v2", "b.test");
    assert_eq!(site.deploy(&[("web", web.clone()), ("new", one("missing"))]), ReleaseState::Failed);
    site.world.update_service(&site.id("web"), |spec| spec.routes.push(ADDED[0].into())).unwrap();
    web.routes.extend([ADDED[0].into(), "c.test:80".into()]);
    site.options.atomic = true;
    site.start(&[("web", web), ("new", one("bad"))]).unwrap();
    site.world.update_service(&site.id("web"), |spec| spec.routes.push(ADDED[1].into())).unwrap();
    let mut expected = site.service("web").unwrap().spec.routes.clone();
    expected.retain(|route| !route.starts_with("c.test"));
    assert_eq!((site.finish(), site.running("web")), (ReleaseState::RolledBack, vec!["v2"]));
    assert_eq!(site.service("web").unwrap().spec.routes, expected);
    let removed = site.release().services.iter().find(|entry| entry.name == "new").unwrap();
    assert_eq!((removed.action(), removed.stage()), (skep_cluster_api::ReleaseAction::Create, ReleaseStage::Reverted));
}
