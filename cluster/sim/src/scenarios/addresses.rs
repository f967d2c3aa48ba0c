//! Simulation tests of IP address exhaustion and reuse: no address is allocated twice, or in a way that keeps its task
//! from running.

use skep_cluster_manager::allocator::Allocator;
use skep_cluster_manager::orchestrator::{Orchestrator, Reaper};
use skep_cluster_manager::reconciler::Reconciler;
use skep_cluster_model::env::Random;
use skep_cluster_model::testing::{Fate, image, on_network, published, replicated};
use skep_cluster_model::{Cluster, IpamConfig, Network, NodeAvailability, TaskState, UpdateConfig, UpdateOrder};
use skep_cluster_store::update;

use crate::*;

/// Adds a network with six host addresses, the first of which is the gateway.
fn add_tiny(world: &mut World, name: &str, subnet: &str) {
    world.add_network(name, false);
    let mut network = Network::clone(&world.view.networks()[name]);
    network.spec.ipam = vec![IpamConfig { subnet: subnet.into(), ..IpamConfig::default() }];
    world.apply(vec![update(network)]);
    world.tick();
}

#[test]
fn task_addresses_leave_one_free_for_the_node_load_balancer() {
    let mut world = World::new(1, 0);
    add_tiny(&mut world, "tiny", "10.9.0.0/29");
    world.add_service("s", on_network(replicated(4, "nginx"), "tiny")).unwrap();
    world.ticks(6);
    // Gateway, virtual address, balancer, and three tasks.
    assert_eq!(world.up("s").len(), 3);
    assert!(world.view.nodes()["node0"].attachments.iter().any(|a| a.network_id == *"tiny"));
    let waiting: Vec<_> = world.view.tasks_of_service("s").filter(|task| !task.is_running_as_desired()).collect();
    assert_eq!(waiting.len(), 1);
    assert!(waiting[0].status.err.starts_with("no free address in 10.9.0.0/29"), "{}", waiting[0].status.err);
}

#[test]
fn each_node_with_tasks_gets_a_load_balancer_address_in_a_small_subnet() {
    let mut world = World::new(3, 0);
    add_tiny(&mut world, "tiny", "10.9.0.0/29");
    world.add_service("s", on_network(replicated(4, "nginx"), "tiny")).unwrap();
    world.ticks(8);
    let up = world.up("s");
    assert_eq!(up.len(), 2);
    for task in up {
        let node = &world.view.nodes()[&task.node_id];
        assert!(node.attachments.iter().any(|a| a.network_id == *"tiny"), "{}", node.id);
    }
}

#[test]
fn allocator_does_not_reuse_vip_of_service_whose_new_network_has_no_free_ip() {
    let mut world = World::new(1, 0);
    add_tiny(&mut world, "a", "10.9.0.0/29");
    add_tiny(&mut world, "b", "10.9.1.0/29");
    world.add_service("s", on_network(replicated(0, "x"), "a")).unwrap();
    world.add_service("full", on_network(replicated(4, "x"), "b")).unwrap();
    world.ticks(6);
    // Store the change as a leader without this validation would have.
    let mut moved = skep_cluster_model::Service::clone(&world.view.services()["s"]);
    moved.spec = on_network(replicated(0, "x"), "b");
    moved.spec_version = world.view.version() + 1;
    world.apply(vec![update(moved)]);
    world.add_service("other", on_network(replicated(1, "x"), "a")).unwrap();
    // The simulation panics if an address is allocated twice.
    for _ in 0..6 {
        world.update_service("other", |spec| spec.task.force_update += 1).unwrap();
        world.ticks(12);
    }
}

#[test]
fn task_replaced_before_scheduling_releases_its_address() {
    let mut world = World::new(1, 0);
    add_tiny(&mut world, "tiny", "10.9.0.0/29");
    let mut spec = on_network(replicated(3, "x"), "tiny");
    spec.update = Some(UpdateConfig { parallelism: 0, ..UpdateConfig::default() });
    spec.task.placement.constraints = vec!["node.hostname==nowhere".into()];
    world.add_service("s", spec).unwrap();
    world.ticks(4);
    assert!(world.up("s").is_empty());
    world.update_service("s", |spec| spec.task.placement.constraints.clear()).unwrap();
    world.ticks(12);
    assert_eq!(world.up("s").len(), 3);
}

#[test]
fn broadcast_address_is_rejected_as_a_service_vip() {
    let mut world = World::new(1, 0);
    add_tiny(&mut world, "tiny", "10.9.0.0/29");
    let mut spec = on_network(replicated(1, "x"), "tiny");
    spec.task.networks[0].virtual_address = "10.9.0.7".into();
    assert!(
        world
            .add_service("s", spec)
            .unwrap_err()
            .message()
            .contains("is the network or broadcast address of 10.9.0.0/29")
    );
}

#[test]
fn publishing_a_port_fails_while_the_ingress_network_is_being_removed() {
    let mut world = World::new(1, 0);
    world.add_service("old", published(replicated(1, "x"), 8080)).unwrap();
    world.ticks(6);
    world.remove_service("old").unwrap();
    let deleting = Network { pending_delete: true, ..Network::clone(&world.view.networks()["ingress"]) };
    world.apply(vec![update(deleting)]);
    let refused = world.add_service("s", published(replicated(1, "x"), 8081)).unwrap_err();
    assert!(refused.message().contains("there is no ingress network"), "{refused}");
}

#[test]
fn ip_freed_by_task_restart_is_not_assigned_to_another_services_pending_task() {
    let mut world = World::new(1, 0);
    let mut cluster = Cluster::clone(world.view.cluster().unwrap());
    cluster.spec.task_history_limit = Some(0);
    world.apply(vec![update(cluster)]);
    add_tiny(&mut world, "tiny", "10.9.0.0/29");
    for (name, replicas) in [("db", 1), ("greedy", 5)] {
        world.add_service(name, on_network(replicated(replicas, "x"), "tiny")).unwrap();
        world.ticks(6);
    }
    world.update_service("db", |spec| spec.task.force_update += 1).unwrap();
    world.ticks(20);
    let failed = world.up("db")[0].with_later_state(TaskState::Failed, "failed", world.now_ns()).unwrap();
    world.apply(vec![update(failed)]);
    let early = Allocator::default().decide(&world.view, world.now_ns(), &mut String::new);
    assert!(early.changes.is_empty(), "before the orchestrator has made the next task: {:?}", early.changes);
    // The reaper may run before the allocator.
    for reconciler in [&mut Orchestrator::default() as &mut dyn Reconciler, &mut Reaper::default()] {
        let decision = reconciler.decide(&world.view, world.now_ns(), &mut || "successor".to_owned());
        decision.changes.into_iter().for_each(|unit| world.apply(unit));
    }
    world.ticks(20);
    assert_eq!([world.up("db").len(), world.up("greedy").len()], [1, 1]);
}

/// Three tasks fill a subnet. Then a node joins, and no address is left for its load balancer.
fn full_with_a_new_node(parallelism: u64) -> World {
    let mut world = World::new(1, 0);
    add_tiny(&mut world, "tiny", "10.9.0.0/29");
    let mut spec = on_network(replicated(3, "old"), "tiny");
    spec.update = Some(UpdateConfig { parallelism, ..UpdateConfig::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.add_node("node1");
    world
}

#[test]
fn rolling_update_completes_on_existing_node_when_subnet_has_no_ip_for_new_node() {
    for parallelism in 1..=3 {
        let mut world = full_with_a_new_node(parallelism);
        world.update_service("s", image("new")).unwrap();
        world.ticks(60);
        assert_eq!(world.images("s").get("new"), Some(&3), "{parallelism} at a time");
        assert!(world.up("s").iter().all(|task| task.node_id == *"node0"));
    }
}

#[test]
fn failed_tasks_restart_even_if_subnet_has_no_free_ip_for_a_new_node() {
    for count in 1..=3 {
        let mut world = full_with_a_new_node(1);
        let failing = world.up("s").into_iter().take(count);
        let failed =
            failing.map(|task| update(task.with_later_state(TaskState::Failed, "failed", world.now_ns()).unwrap()));
        let failed = failed.collect();
        world.apply(failed);
        // The scheduler may run last. The node's load balancer is released with its last task.
        for _ in 0..3 {
            for reconciler in [&mut Allocator::default() as &mut dyn Reconciler, &mut Orchestrator::default()] {
                let decision = reconciler.decide(&world.view, world.now_ns(), &mut || world.rng.id());
                decision.changes.into_iter().for_each(|unit| world.apply(unit));
            }
        }
        world.ticks(20);
        assert_eq!(world.up("s").len(), 3, "{count} failed");
        assert!(world.up("s").iter().all(|task| task.node_id == *"node0"));
    }
}

#[test]
fn ip_freed_by_stop_first_update_is_not_taken_by_another_services_start_first_update() {
    let mut world = World::new(1, 0);
    add_tiny(&mut world, "tiny", "10.9.0.0/29");
    for (name, order) in [("web", UpdateOrder::StartFirst), ("db", UpdateOrder::StopFirst)] {
        let mut spec = on_network(replicated(1, "old"), "tiny");
        spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() });
        world.add_service(name, spec).unwrap();
    }
    world.ticks(6);
    // The new task of `web` cannot be scheduled, so its slot would never release an address.
    world
        .update_service("web", |spec| spec.task.placement.constraints = vec!["node.hostname==nowhere".into()])
        .unwrap();
    world.ticks(4);
    world.update_service("db", image("new")).unwrap();
    world.ticks(20);
    assert_eq!(world.images("db").get("new"), Some(&1));
}

/// Ten tasks on two nodes fill a subnet; then a third joins.
fn full_on_two_nodes_of_three() -> World {
    let mut world = World::new(2, 0);
    add_tiny(&mut world, "small", "10.9.0.0/28");
    world.add_service("s", on_network(replicated(10, "x"), "small")).unwrap();
    world.ticks(6);
    world.add_node("node2");
    world
}

#[test]
fn failing_task_moves_to_another_node_on_a_full_subnet() {
    let mut world = full_on_two_nodes_of_three();
    world.machines["node0"].set_fate("x", Fate::FailsToStart);
    let task = world.up("s").into_iter().find(|task| task.node_id == *"node0").unwrap();
    let failed = task.with_later_state(TaskState::Failed, "failed", world.now_ns()).unwrap();
    world.apply(vec![update(failed)]);
    world.ticks(200);
    assert_eq!(world.up("s").iter().filter(|task| task.node_id == *"node1").count(), 6);
}

#[test]
fn drain_moves_tasks_to_node_already_attached_to_network_when_ips_are_exhausted() {
    let mut world = full_on_two_nodes_of_three();
    world.set_availability("node0", NodeAvailability::Drain).unwrap();
    for _ in 0..80 {
        world.tick();
        assert!(world.up("s").len() >= 9);
    }
    assert_eq!(world.up("s").iter().filter(|task| task.node_id != *"node0").count(), 10);
}

#[test]
fn drain_with_exhausted_subnet_stalls_until_max_unavailable_is_raised_to_two() {
    let mut world = full_with_a_new_node(1);
    world.add_node("node2");
    world.set_availability("node0", NodeAvailability::Drain).unwrap();
    world.ticks(20);
    assert_eq!(world.up("s").len(), 2);
    assert!(world.up("s").iter().any(|task| task.waits_out.contains("raise --max-unavailable")));
    world.update_service("s", |spec| spec.update.as_mut().unwrap().max_unavailable = Some(2)).unwrap();
    world.ticks(40);
    assert_eq!(world.up("s").iter().filter(|task| task.node_id != *"node0").count(), 3);
}
