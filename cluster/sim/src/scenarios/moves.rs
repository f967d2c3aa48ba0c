//! Simulation tests of updates that change a service's networks or ports while its old tasks keep serving.

use skep_cluster_model::testing::{Fate, on_network, published, replicated};
use skep_cluster_model::{NodeAvailability, Service, ServiceSpec, UpdateConfig, UpdateState};

use crate::*;

/// Three tasks on the network `a`, with the port 8080.
fn serving(canary: u64) -> World {
    let mut world = World::new(3, 0);
    world.add_network("a", false);
    world.set_fate("ill", Fate::NeverReady);
    world.set_fate("bad", Fate::FailsToStart);
    let update = Some(UpdateConfig { parallelism: 1, canary, ..UpdateConfig::default() });
    world.add_service("s", ServiceSpec { update, ..published(on_network(replicated(3, "v1"), "a"), 8080) }).unwrap();
    world.ticks(8);
    world
}

fn change(world: &mut World, change: impl Fn(&mut ServiceSpec)) {
    world.update_service("s", change).unwrap();
    world.ticks(20);
}

fn service(world: &World) -> &Service {
    &world.view.services()["s"]
}

#[test]
fn service_keeps_vip_on_removed_network_while_old_tasks_serve() {
    let mut world = serving(1);
    let before = service(&world).virtual_ips().to_vec();
    change(&mut world, |spec| spec.task.networks.clear());
    assert_eq!(service(&world).virtual_ips(), before);
    world.promote_service("s").unwrap();
    world.ticks(40);
    assert_eq!(service(&world).virtual_ips(), &before[..1]);
}

#[test]
fn old_tasks_keep_their_target_port_when_a_stalled_port_update_is_forced_again() {
    let mut world = serving(0);
    change(&mut world, |spec| (spec.task.container.image, spec.endpoint.ports[0].target_port) = ("ill".into(), 90));
    change(&mut world, |spec| spec.task.force_update += 1);
    let targets: Vec<_> = world.up("s").iter().map(|task| task.endpoint.ports[0].target_port).collect();
    assert_eq!(targets, [80, 80]);
}

#[test]
fn paused_update_retains_network_needed_for_rollback() {
    let mut world = serving(0);
    change(&mut world, |spec| (spec.task.container.image, spec.task.networks) = ("bad".into(), Vec::new()));
    assert_eq!(service(&world).update_state(), UpdateState::Paused);
    assert!(service(&world).needs_network("a"));
}

#[test]
fn aborting_service_network_change_does_not_revert_a_later_published_port_edit() {
    let mut world = serving(1);
    change(&mut world, |spec| spec.task.networks.clear());
    change(&mut world, |spec| spec.endpoint.ports[0].published_port = 9090);
    world.abort_service("s").unwrap();
    world.ticks(20);
    assert_eq!(Vec::from_iter(service(&world).allocated_ports().iter().map(|port| port.published_port)), [9090]);
}

#[test]
fn aborting_update_that_changed_target_port_restores_original_port_mapping() {
    let mut world = serving(1);
    let before = service(&world).spec.endpoint.clone();
    change(&mut world, |spec| (spec.task.container.image, spec.endpoint.ports[0].target_port) = ("v2".into(), 90));
    change(&mut world, |spec| spec.endpoint.ports[0].published_port = 9090);
    world.abort_service("s").unwrap();
    assert_eq!(service(&world).spec.endpoint, before);
}

#[test]
fn node_drain_during_canary_update_reschedules_all_tasks_with_updated_constraints() {
    let mut world = serving(1);
    world.add_node("node3");
    change(&mut world, |spec| spec.task.placement.constraints = vec!["node.id==node3".into()]);
    assert_eq!(service(&world).update_state(), UpdateState::Canary);
    for node in ["node0", "node1", "node2"] {
        world.set_availability(node, NodeAvailability::Drain).unwrap();
    }
    world.ticks(40);
    assert_eq!(Vec::from_iter(world.running().into_values()), ["node3"; 3]);
}
