//! Simulation tests of how the tasks of routed services join the ingress network and get their ports.

use std::sync::Arc;

use prost::Message;
use skep_cluster_api::assignment::Item;
use skep_cluster_api::{AssignmentsMessage, TraefikConfig};
use skep_cluster_manager::dispatcher::tables::Directory;
use skep_cluster_manager::routes::RouteResolver;
use skep_cluster_model::testing::{Fate, image, on_network, published, replicated, scale};
use skep_cluster_model::{
    Cluster, EndpointMode, ProxySpec, ServiceSpec, TaskId, UpdateConfig, UpdateFailureAction, UpdateState,
};

use crate::*;

fn routed(replicas: u64, route: &str) -> ServiceSpec {
    ServiceSpec { routes: vec![route.into()], ..replicated(replicas, "x") }
}

fn started(spec: ServiceSpec) -> World {
    let mut world = World::new(2, 0);
    world.add_service("s", spec).unwrap();
    world.ticks(8);
    world
}

fn task_ids(world: &World) -> Vec<TaskId> {
    world.up("s").iter().map(|task| task.id.clone()).collect()
}

/// The ports at which proxies reach the serving tasks of `s` for a target port, in ascending order.
fn backends(directory: &mut Directory, world: &World, target: u32) -> Vec<u32> {
    directory.advance_to_view(world.view.clone());
    let encoded = directory.tables().network_table("ingress").unwrap().changes_since(None).unwrap();
    let changes = AssignmentsMessage::decode(encoded.as_slice()).unwrap().changes;
    let ports = changes.into_iter().filter_map(|change| match change.assignment?.item? {
        Item::Endpoint(it) if it.serving && it.service_id == "s" => it.route_ports.get(&target).copied(),
        _ => None,
    });
    itertools::sorted(ports).collect()
}

fn current_backends(world: &World, target: u32) -> Vec<u32> {
    backends(&mut Directory::new(world.view.clone()), world, target)
}

fn assert_rolls_one_by_one(world: &mut World) {
    for _ in 0..40 {
        world.tick();
        assert!(world.up("s").len() >= 2);
    }
    assert_eq!(world.view.services()["s"].update_state(), UpdateState::Completed);
}

#[test]
fn only_first_route_added_to_service_replaces_tasks() {
    for mode in [EndpointMode::Vip, EndpointMode::Dnsrr] {
        let mut spec = replicated(3, "x");
        spec.endpoint.mode = mode;
        let mut world = started(spec);
        world.update_service("s", |spec| spec.routes = vec!["a.localhost:80".into()]).unwrap();
        assert_rolls_one_by_one(&mut world);
        assert_eq!(current_backends(&world, 80), [80; 3]);
        let tasks = task_ids(&world);
        world.update_service("s", |spec| spec.routes = vec!["b.localhost:81".into()]).unwrap();
        world.ticks(10);
        assert_eq!(current_backends(&world, 81), [81; 3]);
        assert!(current_backends(&world, 80).is_empty());
        assert_eq!(task_ids(&world), tasks);
    }
}

#[test]
fn forward_auth_target_joins_ingress_network_by_rolling_update() {
    let mut world = started(replicated(3, "x"));
    world.add_service("app", routed(1, "a.localhost:80,forward-auth=http://s:9091/verify")).unwrap();
    assert_rolls_one_by_one(&mut world);
    assert_eq!(current_backends(&world, 9091), [9091; 3]);
    let tasks = task_ids(&world);
    world.remove_service("app").unwrap();
    world.ticks(10);
    assert!(current_backends(&world, 9091).is_empty());
    assert_eq!(task_ids(&world), tasks);
}

fn update_with_canary(world: &mut World, name: &'static str, routes: &[&str]) {
    let change = |spec: &mut ServiceSpec| {
        image(name)(spec);
        spec.routes = routes.iter().map(|route| (*route).to_owned()).collect();
        spec.update = Some(UpdateConfig { canary: 1, ..UpdateConfig::default() });
    };
    world.update_service("s", change).unwrap();
}

#[test]
fn route_uses_old_port_for_old_tasks_during_update() {
    let mut world = started(routed(3, "a.localhost:80"));
    let mut directory = Directory::new(world.view.clone());
    update_with_canary(&mut world, "y", &["a.localhost:8080"]);
    assert_eq!(backends(&mut directory, &world, 8080), [80; 3]);
    world.ticks(20);
    world.update_service("s", scale(4)).unwrap();
    world.ticks(10);
    assert_eq!(backends(&mut directory, &world, 8080), [80, 80, 80, 8080]);
    world.promote_service("s").unwrap();
    world.ticks(40);
    assert_eq!(backends(&mut directory, &world, 8080), [8080; 4]);
}

#[test]
fn new_route_never_reaches_port_of_removed_route() {
    let mut world = started(routed(3, "admin.localhost:9000,allow=10.0.0.0/8"));
    update_with_canary(&mut world, "y", &["public.localhost:80"]);
    world.ticks(20);
    assert_eq!(current_backends(&world, 80), [80]);
}

#[test]
fn automatic_rollback_does_not_reclaim_route_from_new_owner() {
    let mut spec = routed(2, "a.localhost:80");
    spec.routes.push("b.localhost:80".into());
    spec.update =
        Some(UpdateConfig { parallelism: 1, failure_action: UpdateFailureAction::Rollback, ..UpdateConfig::default() });
    let mut world = started(spec);
    world.set_fate("bad", Fate::Fails);
    let change = |spec: &mut ServiceSpec| {
        image("bad")(spec);
        spec.routes = vec!["a.localhost:8080".into()];
    };
    world.update_service("s", change).unwrap();
    world.add_service("other", routed(1, "b.localhost:80")).unwrap();
    world.ticks(40);
    assert_eq!(world.view.services()["s"].spec.routes, ["a.localhost:80"]);
    assert_eq!(current_backends(&world, 80), [80; 2]);
}

#[test]
fn service_scaling_reuses_resolved_routes() {
    let (mut world, mut resolver) = (started(routed(1, "a.localhost:80")), RouteResolver::default());
    let first = resolver.resolve(&world.view);
    world.update_service("s", scale(2)).unwrap();
    assert!(Arc::ptr_eq(&first, &resolver.resolve(&world.view)));
    world.remove_service("s").unwrap();
    assert!(first.services.len() == 1 && resolver.resolve(&world.view).services.is_empty());
}

#[test]
fn ingress_join_failure_does_not_roll_back_earlier_service_update() {
    let mut spec = replicated(2, "x");
    spec.update =
        Some(UpdateConfig { parallelism: 1, failure_action: UpdateFailureAction::Rollback, ..UpdateConfig::default() });
    let mut world = started(spec);
    world.update_service("s", image("y")).unwrap();
    world.ticks(40);
    // Gives the spec a version that no task has, and keeps the previous spec.
    world.update_service("s", scale(2)).unwrap();
    world.ticks(2);
    let spec = world.view.services()["s"].spec.clone();
    world.add_service("app", routed(1, "a.localhost:80,forward-auth=http://s:9091/verify")).unwrap();
    world.set_fate("y", Fate::Fails);
    world.ticks(40);
    let service = &world.view.services()["s"];
    assert_eq!((&service.spec, service.previous_spec.as_ref()), (&spec, Some(&spec)));
}

#[test]
fn publishing_a_port_recreates_tasks_of_proxied_service_on_internal_network() {
    let mut world = World::new(2, 0);
    world.add_network("inner", false);
    let mut network = skep_cluster_model::Network::clone(&world.view.networks()["inner"]);
    network.spec.internal = true;
    world.apply(vec![skep_cluster_store::update(network)]);
    world.ticks(2);
    world.add_service("s", on_network(routed(3, "a.localhost:80"), "inner")).unwrap();
    world.ticks(8);
    let before = task_ids(&world);
    world.update_service("s", |spec| *spec = published(spec.clone(), 8080)).unwrap();
    assert_rolls_one_by_one(&mut world);
    assert!(task_ids(&world).iter().all(|id| !before.contains(id)));
}

#[test]
fn proxy_never_sends_public_traffic_to_ip_restricted_port_during_service_update() {
    // The new public route and its port, the new admin port, and the old task's ports for the two.
    for (host, public, admin, expected) in [
        ("a", 8080, 9000, [Some(80), Some(8080)]),
        ("a", 8080, 80, [Some(80), Some(8080)]),
        ("a", 8080, 8080, [None, None]),
        ("b", 8080, 9000, [None, Some(8080)]),
        ("b", 9000, 9000, [None, None]),
    ] {
        let restricted = |port: u32| format!("a.localhost/admin:{port},allow=10.0.0.0/8");
        let mut spec = routed(1, "a.localhost:80");
        spec.routes.push(restricted(8080));
        let mut world = started(spec);
        update_with_canary(&mut world, "y", &[&format!("{host}.localhost:{public}"), &restricted(admin)]);
        assert_eq!(
            [public, admin].map(|port| current_backends(&world, port).pop()),
            expected,
            "{host} {public} {admin}"
        );
    }
}

#[test]
fn old_tasks_remain_proxy_backends_across_route_changes_and_rollbacks() {
    let mut world = started(routed(3, "a.localhost:80"));
    let mut directory = Directory::new(world.view.clone());
    update_with_canary(&mut world, "y", &["a.localhost:8080", "b.localhost:8080"]);
    world.ticks(20);
    assert_eq!(backends(&mut directory, &world, 8080), [80, 80, 8080]);
    update_with_canary(&mut world, "z", &["a.localhost:9000"]);
    assert_eq!(backends(&mut directory, &world, 9000), [80, 80, 8080]);
    world.ticks(20);
    let serving = backends(&mut directory, &world, 9000);
    assert!(serving.len() == 3 && serving.contains(&9000), "{serving:?}");
    // Like an automatic rollback, this leaves no previous spec.
    world.abort_service("s").unwrap();
    assert_eq!(backends(&mut directory, &world, 80), serving);
}

#[test]
fn service_with_traefik_labels_is_redeployed_only_when_proxy_can_serve_its_routes() {
    let mut spec = replicated(3, "x");
    let labels = [
        ("routers.s.rule", "Host(`a`)"),
        ("routers.s.middlewares", "zip@file"),
        ("services.s.loadbalancer.server.port", "80"),
    ];
    spec.annotations.labels = labels.map(|(key, value)| (format!("traefik.http.{key}"), value.to_owned())).into();
    let configure = |world: &mut World, enabled: bool, middleware: &str| {
        let mut cluster = Cluster::clone(world.view.cluster().unwrap());
        cluster.spec.proxy = Some(ProxySpec { enabled, traefik_labels: true, ..ProxySpec::default() });
        let dynamic_options = [(format!("http.middlewares.{middleware}.compress"), "true".to_owned())].into();
        let config = TraefikConfig { dynamic_options, ..TraefikConfig::default() };
        let record = (world.view.record("") != Some(&config)).then(|| world.view.put_record("", config));
        world.apply(record.into_iter().chain([skep_cluster_store::update(cluster)]).collect());
    };
    for (enabled, middleware) in [(false, "zip"), (true, "other")] {
        let mut world = started(spec.clone());
        let assert_tasks_stay = |world: &mut World| {
            let tasks = task_ids(world);
            configure(world, enabled, middleware);
            world.ticks(10);
            assert_eq!(task_ids(world), tasks);
        };
        assert_tasks_stay(&mut world);
        configure(&mut world, true, "zip");
        assert_rolls_one_by_one(&mut world);
        assert_tasks_stay(&mut world);
        assert_eq!(current_backends(&world, 80), [80; 3]);
    }
}
