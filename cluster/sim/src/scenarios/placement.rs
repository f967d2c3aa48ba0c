//! Simulation tests of task placement, and of the reasons given for unschedulable tasks.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_manager::orchestrator::Orchestrator;
use skep_cluster_manager::reconciler::Reconciler;
use skep_cluster_manager::scheduler::Scheduler;
use skep_cluster_model::testing::{Fate, image, published, replicated, scale};
use skep_cluster_model::{
    Affinity, Cluster, Device, Mode, NodeAvailability, Placement, PlacementStrategy, Platform, PublishMode,
    ResourceUnits, RestartCondition, RestartPolicy, ServiceSpec, Task, TaskState,
};
use skep_cluster_store::{create, update};

use crate::*;

fn placed(mut spec: ServiceSpec, placement: Placement) -> ServiceSpec {
    spec.task.placement = placement;
    spec
}

fn reserving(mut spec: ServiceSpec, memory_bytes: i64) -> ServiceSpec {
    spec.task.resources.reservations.memory_bytes = memory_bytes;
    spec
}

fn reasons(world: &World) -> BTreeSet<String> {
    let waiting = world.view.tasks().values().filter(|t| t.state() == TaskState::Pending);
    waiting.map(|t| t.status.err.clone()).collect()
}

fn only(reason: &str) -> BTreeSet<String> {
    BTreeSet::from([reason.to_owned()])
}

#[test]
fn memory_reservations_limit_tasks_per_node() {
    let mut world = World::new(2, 0);
    world.add_service("s", reserving(replicated(5, "big"), 3 << 30)).unwrap();
    world.ticks(6);
    assert_eq!(world.up("s").len(), 4);
    assert_eq!(
        reasons(&world),
        only("no suitable node (insufficient resources on 2 nodes (memory: needs 3GiB, most free 2GiB on node0))")
    );
    world.add_node("node9");
    world.ticks(5);
    assert_eq!(world.up("s").len(), 5);
}

#[test]
fn unschedulable_reason_counts_nodes_per_cause() {
    let mut world = World::new(3, 0);
    world.set_availability("node2", NodeAvailability::Drain).unwrap();
    let constraints = vec!["node.labels.zone == east".to_owned()];
    world.add_service("s", placed(replicated(1, "x"), Placement { constraints, ..Placement::default() })).unwrap();
    world.ticks(3);
    assert_eq!(
        reasons(&world),
        only(
            "no suitable node (scheduling constraints not satisfied on 2 nodes (node.labels.zone == east on 2); \
             1 node not available for new tasks (1 drained))"
        )
    );
}

#[test]
fn task_is_not_scheduled_on_node_of_other_platform() {
    let mut world = World::new(1, 0);
    let arm = Platform { architecture: "arm64".into(), os: "linux".into() };
    world
        .add_service("s", placed(replicated(1, "x"), Placement { platforms: vec![arm], ..Placement::default() }))
        .unwrap();
    world.ticks(3);
    assert_eq!(
        reasons(&world),
        only("no suitable node (unsupported platform on 1 node (the image is for linux/arm64))")
    );
    let amd = Platform { architecture: "amd64".into(), os: "linux".into() };
    world
        .add_service("t", placed(replicated(1, "x"), Placement { platforms: vec![amd], ..Placement::default() }))
        .unwrap();
    world.ticks(5);
    assert_eq!(world.up("t").len(), 1);
}

#[test]
fn task_is_scheduled_only_on_node_with_named_device() {
    let mut world = World::new(2, 0);
    let card = "x.com/gpu=0".to_owned();
    let mut spec = replicated(1, "x");
    spec.task.container.devices = vec![Device { source: card.clone(), target: card.clone(), ..Device::default() }];
    world.add_service("s", spec).unwrap();
    world.ticks(3);
    assert_eq!(reasons(&world), only("no suitable node (devices missing on 2 nodes (x.com/gpu=0 on 2))"));
    world.change_node("node1", |node| node.description.get_or_insert_default().devices.push(card.clone()));
    world.ticks(5);
    assert_eq!(world.up("s").iter().map(|task| task.node_id.to_string()).collect::<Vec<_>>(), ["node1"]);
}

#[test]
fn host_mode_port_allows_single_task_per_node() {
    let mut world = World::new(2, 0);
    let mut spec = published(replicated(3, "x"), 8090);
    spec.endpoint.ports[0].publish_mode = PublishMode::Host;
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    assert_eq!(world.up("s").len(), 2);
    assert_eq!(reasons(&world), only("no suitable node (host-mode port already in use on 2 nodes (8090))"));
}

#[test]
fn max_replicas_per_node_is_enforced() {
    let mut world = World::new(2, 0);
    world
        .add_service("s", placed(replicated(5, "x"), Placement { max_replicas_per_node: 2, ..Placement::default() }))
        .unwrap();
    world.ticks(6);
    assert_eq!(world.up("s").len(), 4);
    assert_eq!(reasons(&world), only("no suitable node (max replicas per node limit exceed (2 on 2 nodes))"));
}

#[test]
fn tasks_spread_evenly_over_node_label_values() {
    let mut world = World::new(4, 0);
    for (node, zone) in [("node0", "east"), ("node1", "east"), ("node2", "east"), ("node3", "west")] {
        world.change_node(node, |node| {
            node.spec.annotations.labels.insert("zone".into(), zone.into());
        });
    }
    let spread = vec!["node.labels.zone".to_owned()];
    world.add_service("s", placed(replicated(6, "x"), Placement { spread, ..Placement::default() })).unwrap();
    world.ticks(6);
    assert_eq!(world.up("s").iter().filter(|t| t.node_id == "node3").count(), 3);
}

#[test]
fn scheduler_avoids_node_where_tasks_keep_failing() {
    let mut world = World::new(2, 0);
    world.add_service("s", replicated(2, "x")).unwrap();
    world.ticks(5);
    for _ in 0..6 {
        let on_node0: Vec<Task> = world.up("s").into_iter().filter(|t| t.node_id == "node0").cloned().collect();
        for task in on_node0 {
            world.machines["node0"].with(&task.id, |container| (container.running, container.exit_code) = (false, 1));
        }
        world.ticks(12);
    }
    assert!(world.up("s").iter().all(|t| t.node_id == "node1"));
}

#[test]
fn standalone_container_gets_requested_address_or_allocation_error() {
    use skep_cluster_model::Attachment;
    let mut world = World::new(1, 0);
    world.add_network("app", false);
    world.ticks(1);
    let attachment = |id: &str, address: &str| {
        create(Attachment {
            id: id.into(),
            network_id: "app".into(),
            node_id: "node0".into(),
            address: address.into(),
            ..Attachment::default()
        })
    };
    world.apply(vec![
        attachment("a", "10.0.0.77"),
        attachment("b", ""),
        attachment("c", "10.0.0.77"),
        attachment("d", "10.0.0.2"),
    ]);
    world.ticks(2);
    let attachments = world.view.attachments();
    assert_eq!(attachments["a"].address, "10.0.0.77/24");
    assert!(attachments["b"].address.ends_with("/24"));
    assert_eq!(attachments["c"].allocation_error, "address 10.0.0.77 is already in use on network app");
    assert_eq!(attachments["d"].address, "10.0.0.2/24", "the node's balancer takes another");
    assert_eq!(world.view.nodes()["node0"].attachments.len(), 2, "the node carries the network");
}

#[test]
fn ten_thousand_tasks_are_placed_evenly() {
    let mut world = World::new(100, 0);
    world.add_service("s", replicated(10_000, "x")).unwrap();
    world.brains();
    let mut by_node: BTreeMap<&str, usize> = BTreeMap::new();
    for task in world.view.tasks().values() {
        assert_eq!(task.state(), TaskState::Assigned);
        *by_node.entry(&task.node_id).or_default() += 1;
    }
    assert!(by_node.len() == 100 && by_node.values().all(|count| *count == 100));
}

#[test]
fn unschedulable_reason_details_refresh_at_most_every_30_seconds() {
    let mut world = World::new(1, 0);
    world.add_service("big", reserving(replicated(1, "x"), 16 << 30)).unwrap();
    world.ticks(2);
    let free = |world: &World, free: &str| reasons(world).iter().all(|reason| reason.contains(free));
    assert!(free(&world, "most free 8GiB on node0"));
    world.add_service("small", reserving(replicated(1, "x"), 1 << 30)).unwrap();
    world.ticks(5);
    assert!(free(&world, "most free 8GiB"), "not with every task that comes");
    world.ticks(30);
    assert!(free(&world, "most free 7GiB"));
}

fn on(world: &World, service: &str) -> BTreeMap<String, usize> {
    let mut nodes = BTreeMap::new();
    world.up(service).iter().for_each(|task| *nodes.entry(task.node_id.to_string()).or_default() += 1);
    nodes
}

#[test]
fn service_anti_affinity_constraint_is_symmetric() {
    let mut world = World::new(3, 0);
    let anti_affinity = Placement { constraints: vec!["service!=d*".into()], ..Placement::default() };
    world.add_service("web", placed(replicated(2, "x"), anti_affinity)).unwrap();
    world.ticks(5);
    world.add_service("db", replicated(3, "x")).unwrap();
    world.ticks(5);
    assert!(on(&world, "web").keys().all(|node| !on(&world, "db").contains_key(node)));
    let affinity = Placement { constraints: vec!["service==db".into()], ..Placement::default() };
    world.add_service("proxy", placed(replicated(4, "x"), affinity)).unwrap();
    world.ticks(5);
    assert!(on(&world, "proxy").keys().eq(on(&world, "db").keys()));
    for node in on(&world, "web").into_keys() {
        world.set_availability(&node, NodeAvailability::Pause).unwrap();
    }
    world.update_service("web", scale(3)).unwrap();
    world.ticks(5);
    assert!(reasons(&world).iter().any(|reason| reason.contains("(service!=d* on 1)")), "{:?}", reasons(&world));
}

#[test]
fn affinity_weight_offsets_task_count_in_placement() {
    let mut world = World::new(2, 0);
    world.add_service("db", replicated(1, "x")).unwrap();
    world.ticks(3);
    let db = world.up("db")[0].node_id.to_string();
    let liking = |weight| {
        let affinities = vec![Affinity { service: "db".into(), weight }];
        placed(replicated(6, "x"), Placement { affinities, ..Placement::default() })
    };
    world.add_service("near", liking(4)).unwrap();
    world.add_service("far", liking(-10)).unwrap();
    world.ticks(5);
    assert_eq!(on(&world, "near")[&db], 5);
    assert!(!on(&world, "far").contains_key(&db));
}

#[test]
fn binpack_strategy_fills_nodes_in_sequence() {
    let mut world = World::new(3, 0);
    let mut cluster = Cluster::clone(world.view.cluster().unwrap());
    cluster.spec.set_placement_strategy(PlacementStrategy::Binpack);
    world.apply(vec![update(cluster)]);
    world.add_service("big", reserving(replicated(6, "x"), 2 << 30)).unwrap();
    world.add_service("unknown", replicated(3, "x")).unwrap();
    world.ticks(5);
    assert!(on(&world, "big").into_values().eq([4, 2]));
    assert_eq!(on(&world, "unknown").len(), 3, "without a size nothing is packed");
}

#[test]
fn named_generic_resource_is_assigned_to_single_task() {
    let mut world = World::new(2, 0);
    world.change_node("node1", |node| {
        let resources = node.description.get_or_insert_default().resources.get_or_insert_default();
        resources.named.insert("GPU".into(), ResourceUnits { names: vec!["a".into(), "b".into()] });
    });
    let mut spec = replicated(3, "x");
    spec.task.resources.reservations.generic.insert("GPU".into(), 1);
    world.add_service("s", spec).unwrap();
    world.ticks(5);
    let assigned = |t: &Task| t.assigned_resources.clone().unwrap().named["GPU"].names.concat();
    assert_eq!(
        world.up("s").into_iter().map(assigned).collect::<BTreeSet<_>>(),
        BTreeSet::from(["a".to_owned(), "b".to_owned()])
    );
    assert_eq!(
        reasons(&world),
        only("no suitable node (insufficient resources on 2 nodes (GPU: needs 1, most free 0 on node0))")
    );
    world.change_node("node1", |node| {
        node.description.get_or_insert_default().resources.get_or_insert_default().named.clear();
    });
    world.ticks(5);
    assert_eq!(world.up("s").len(), 0, "the cards are gone");
}

#[test]
fn spread_by_node_id_scales_to_1000_nodes() {
    let mut world = World::new(1000, 0);
    let spread = vec!["node.id".to_owned()];
    world.add_service("s", placed(replicated(10_000, "x"), Placement { spread, ..Placement::default() })).unwrap();
    world.brains();
    let mut by_node: BTreeMap<&str, usize> = BTreeMap::new();
    world.view.tasks().values().for_each(|task| *by_node.entry(&task.node_id).or_default() += 1);
    assert!(by_node.len() == 1000 && by_node.values().all(|count| *count == 10));
}

/// How many tasks of `before` no longer run on the same node.
fn moved(world: &World, before: &BTreeMap<String, String>) -> usize {
    before.iter().filter(|(task, node)| world.running().get(*task) != Some(*node)).count()
}

#[test]
fn rebalance_moves_fewest_tasks_without_losing_replicas() {
    let mut world = World::new(2, 0);
    world.add_service("s", replicated(9, "x")).unwrap();
    world.add_service("other", replicated(2, "x")).unwrap();
    world.ticks(5);
    world.add_node("node2");
    world.ticks(5);
    assert_eq!(on(&world, "s").len(), 2, "nobody asked");
    let before = world.running();
    world.rebalance("s", 2).unwrap();
    let mut min_running = 9;
    for _ in 0..20 {
        world.tick();
        min_running = min_running.min(world.up("s").len());
        let moving = world
            .view
            .tasks_of_service("s")
            .filter(|task| task.is_moving_to_other_node() && task.is_running_as_desired())
            .count();
        assert!(moving <= 2, "{moving} at once");
    }
    assert_eq!(min_running, 9);
    assert!(on(&world, "s").into_values().eq([3, 3, 3]), "{:?}", on(&world, "s"));
    assert_eq!(moved(&world, &before), 3);
    let status = world.view.services()["s"].rebalance.unwrap();
    assert!(status.moved == 3 && status.completed_at_ns > status.requested_at_ns);
    let transactions = world.transactions();
    world.ticks(5);
    assert_eq!(world.transactions(), transactions, "it is over");
}

#[test]
fn rebalance_moves_tasks_to_underfilled_spread_group() {
    let mut world = World::new(3, 0);
    for (node, zone) in [("node0", "east"), ("node1", "east"), ("node2", "west")] {
        world.change_node(node, |node| {
            node.spec.annotations.labels.insert("zone".into(), zone.into());
        });
    }
    world.set_availability("node2", NodeAvailability::Pause).unwrap();
    let spread = vec!["node.labels.zone".to_owned()];
    world.add_service("s", placed(replicated(6, "x"), Placement { spread, ..Placement::default() })).unwrap();
    world.ticks(5);
    world.set_availability("node2", NodeAvailability::Active).unwrap();
    world.rebalance("s", 1).unwrap();
    world.ticks(20);
    assert_eq!(on(&world, "s")["node2"], 3);
}

#[test]
fn rebalance_moves_task_to_follow_its_affinity_service() {
    let mut world = World::new(2, 0);
    let constrained = |rule: &str| Placement { constraints: vec![rule.to_owned()], ..Placement::default() };
    world.add_service("db", placed(replicated(1, "x"), constrained("node.id==node0"))).unwrap();
    world.add_service("s", placed(replicated(1, "x"), constrained("service==db"))).unwrap();
    world.ticks(8);
    world.update_service("db", |spec| spec.task.placement = constrained("node.id==node1")).unwrap();
    world.ticks(20);
    world.rebalance("s", 1).unwrap();
    world.ticks(10);
    assert_eq!(world.up("s")[0].node_id, "node1");
}

#[test]
fn failed_rebalance_move_leaves_task_on_its_node() {
    let mut world = World::new(1, 0);
    world.add_service("s", reserving(replicated(2, "x"), 1 << 30)).unwrap();
    world.ticks(5);
    let before = world.running();
    world.add_node("node1");
    world.rebalance("s", 1).unwrap();
    // A move is decided, and then the target node runs out of capacity.
    world.brains();
    assert_eq!(world.view.tasks_of_service("s").filter(|task| task.is_moving_to_other_node()).count(), 1);
    world.change_node("node1", |node| {
        node.description.get_or_insert_default().resources.get_or_insert_default().memory_bytes = 1;
    });
    world.ticks(10);
    assert_eq!((moved(&world, &before), on(&world, "s")["node0"]), (0, 2));
    let status = world.view.services()["s"].rebalance.unwrap();
    assert!(status.completed_at_ns > status.requested_at_ns, "nobody waits for ever");
    assert_eq!(status.moved, 0);
}

#[test]
fn stalled_rebalance_move_ends_at_progress_deadline() {
    let mut world = World::new(1, 0);
    let update = Some(skep_cluster_model::UpdateConfig { progress_deadline_ns: 10 * SECOND, ..Default::default() });
    world.add_service("s", ServiceSpec { update, ..replicated(2, "x") }).unwrap();
    world.ticks(5);
    world.set_fate("x", Fate::NeverReady);
    world.add_node("node1");
    world.rebalance("s", 1).unwrap();
    world.ticks(60);
    let status = world.view.services()["s"].rebalance.unwrap();
    assert!(status.completed_at_ns > status.requested_at_ns && status.moved == 0, "{status:?}");
    assert_eq!(world.up("s").len(), 2);
}

#[test]
fn automatic_rebalance_evens_tasks_with_configured_parallelism() {
    let mut world = World::new(1, 0);
    let mut spec = replicated(4, "x");
    spec.rebalance = true;
    world.add_service("s", spec.clone()).unwrap();
    spec.rebalance_parallelism = 2;
    world.add_service("faster", spec).unwrap();
    world.ticks(5);
    world.add_node("node1");
    let mut max_moving = [0, 0];
    for _ in 0..310 {
        world.tick();
        let moving = |name: &str| {
            world
                .view
                .tasks_of_service(name)
                .filter(|task| task.is_moving_to_other_node() && task.is_running_as_desired())
                .count()
        };
        max_moving = [max_moving[0].max(moving("s")), max_moving[1].max(moving("faster"))];
    }
    assert!(on(&world, "s").into_values().eq([2, 2]) && on(&world, "faster").into_values().eq([2, 2]));
    assert_eq!(max_moving, [1, 2], "moved at the same time");
    world.add_service("everywhere", ServiceSpec { mode: Mode::Global, ..replicated(1, "x") }).unwrap();
    assert!(world.rebalance("everywhere", 1).unwrap_err().message().contains("only tasks of replicated services"));
}

#[test]
fn rebalance_consolidates_tasks_under_binpack() {
    let mut world = World::new(3, 0);
    world.add_service("s", reserving(replicated(3, "x"), 2 << 30)).unwrap();
    world.ticks(5);
    assert_eq!(on(&world, "s").len(), 3);
    let mut cluster = Cluster::clone(world.view.cluster().unwrap());
    cluster.spec.set_placement_strategy(PlacementStrategy::Binpack);
    world.apply(vec![update(cluster)]);
    world.rebalance("s", 1).unwrap();
    world.ticks(20);
    assert!(on(&world, "s").into_values().eq([3]), "{:?}", on(&world, "s"));
}

fn is_rebalanced(world: &World, service: &str) -> Option<u64> {
    world.view.services()[service].rebalance.filter(|it| it.completed_at_ns >= it.requested_at_ns).map(|it| it.moved)
}

#[test]
fn rebalance_stops_after_moved_task_dies() {
    let mut world = World::new(1, 0);
    let mut spec = replicated(6, "x");
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(5);
    world.add_node("node1");
    world.rebalance("s", 1).unwrap();
    while on(&world, "s").len() < 2 {
        world.tick();
    }
    world.ticks(3);
    let mut moved = world.up("s").into_iter().find(|task| task.node_id == "node1").unwrap().clone();
    moved = moved.with_later_state(TaskState::Failed, "exit 1", world.now_ns()).unwrap();
    world.apply(vec![update(moved)]);
    world.ticks(30);
    assert_eq!((is_rebalanced(&world, "s"), on(&world, "s")["node0"]), (Some(1), 5));
    world.rebalance("s", 1).unwrap();
    world.ticks(30);
    assert_eq!((is_rebalanced(&world, "s"), on(&world, "s")["node0"]), (Some(0), 5), "its slot is still empty");
}

#[test]
fn rebalance_does_not_move_task_away_from_colocated_dependents() {
    let mut world = World::new(2, 0);
    world.add_service("db", replicated(1, "x")).unwrap();
    let affinity = Placement { constraints: vec!["service==db".to_owned()], ..Placement::default() };
    world.add_service("s", placed(replicated(1, "x"), affinity)).unwrap();
    world.ticks(8);
    world.rebalance("db", 1).unwrap();
    world.ticks(20);
    assert_eq!((is_rebalanced(&world, "db"), on(&world, "db")), (Some(0), on(&world, "s")));
}

#[test]
fn service_rebalance_finishes_while_canary_update_awaits_promotion() {
    let mut world = World::new(1, 0);
    let update = Some(skep_cluster_model::UpdateConfig { canary: 1, ..Default::default() });
    world.add_service("s", ServiceSpec { update, ..replicated(3, "x") }).unwrap();
    world.ticks(5);
    world.update_service("s", image("y")).unwrap();
    world.tick();
    world.rebalance("s", 1).unwrap();
    world.ticks(20);
    assert_eq!(is_rebalanced(&world, "s"), Some(0));
}

#[test]
fn anti_affinity_blocks_scheduling_on_node_until_conflicting_task_has_left_it() {
    let mut world = World::new(1, 0);
    world.add_service("s", replicated(1, "x")).unwrap();
    world.ticks(5);
    let anti_affinity =
        Placement { constraints: vec!["service!=s".into(), "node.id==node0".into()], ..Placement::default() };
    world.add_service("other", placed(replicated(1, "y"), anti_affinity)).unwrap();
    world.add_node("node1");
    world.set_fate("x", Fate::NeverReady);
    let leaving = Task { preferred_node: "node1".into(), ..world.up("s")[0].clone() };
    world.apply(vec![update(leaving)]);
    world.ticks(10);
    assert!(world.up("other").is_empty());
}

#[test]
fn scale_down_keeps_tasks_in_every_spread_group() {
    let mut world = World::new(3, 0);
    for (node, zone) in [("node0", "east"), ("node1", "east"), ("node2", "west")] {
        world.change_node(node, |node| drop(node.spec.annotations.labels.insert("zone".into(), zone.into())));
    }
    world.set_availability("node2", NodeAvailability::Pause).unwrap();
    let spread = vec!["node.labels.zone".to_owned()];
    world.add_service("s", placed(replicated(2, "x"), Placement { spread, ..Placement::default() })).unwrap();
    world.ticks(5);
    world.set_availability("node2", NodeAvailability::Active).unwrap();
    for (replicas, in_the_west) in [(4, 2), (2, 1)] {
        world.update_service("s", scale(replicas)).unwrap();
        world.ticks(8);
        assert_eq!(on(&world, "s").get("node2"), Some(&in_the_west));
    }
}

#[test]
fn scale_down_frees_nodes_under_binpack() {
    let mut world = World::new(3, 0);
    let mut cluster = Cluster::clone(world.view.cluster().unwrap());
    cluster.spec.set_placement_strategy(PlacementStrategy::Binpack);
    world.apply(vec![update(cluster)]);
    world.add_service("s", reserving(replicated(9, "x"), 2 << 30)).unwrap();
    world.ticks(6);
    world.update_service("s", scale(3)).unwrap();
    world.ticks(8);
    assert!(on(&world, "s").into_values().eq([3]), "{:?}", on(&world, "s"));
}

#[test]
fn pending_task_does_not_take_node_of_task_being_updated() {
    let mut world = World::new(2, 0);
    world.add_service("db", replicated(1, "x")).unwrap();
    world.ticks(5);
    let anti_affinity = Placement { constraints: vec!["service!=db".into()], ..Placement::default() };
    world
        .add_service("agent", ServiceSpec { mode: Mode::Global, ..placed(replicated(1, "x"), anti_affinity) })
        .unwrap();
    world.ticks(5);
    world.update_service("db", image("y")).unwrap();
    world.ticks(30);
    assert_eq!(world.images("db"), BTreeMap::from([("y".into(), 1)]));
}

#[test]
fn update_keeps_task_on_node_of_colocated_dependents() {
    let mut world = World::new(2, 0);
    world.add_service("db", replicated(1, "x")).unwrap();
    let affinity = Placement { constraints: vec!["service==db".into()], ..Placement::default() };
    world.add_service("s", placed(replicated(1, "x"), affinity)).unwrap();
    world.ticks(8);
    world.update_service("db", image("y")).unwrap();
    world.ticks(20);
    assert_eq!(on(&world, "db"), on(&world, "s"));
}

#[test]
fn pending_task_does_not_take_capacity_of_crashed_task() {
    let anti_affinity = Placement { constraints: vec!["service!=db".into()], ..Placement::default() };
    for greedy in [reserving(replicated(1, "x"), 5 << 30), placed(replicated(1, "x"), anti_affinity)] {
        let mut world = World::new(1, 0);
        for (name, spec) in [("db", reserving(replicated(1, "x"), 5 << 30)), ("greedy", greedy)] {
            world.add_service(name, spec).unwrap();
            world.ticks(6);
        }
        let failed = world.up("db")[0].with_later_state(TaskState::Failed, "failed", world.now_ns()).unwrap();
        world.apply(vec![update(failed)]);
        // The scheduler may run before the orchestrator and the allocator.
        let reconcilers: [&mut dyn Reconciler; 3] =
            [&mut Scheduler::default(), &mut Orchestrator::default(), &mut Scheduler::default()];
        for reconciler in reconcilers {
            let decision = reconciler.decide(&world.view, world.now_ns(), &mut || "successor".to_owned());
            decision.changes.into_iter().for_each(|unit| world.apply(unit));
        }
        world.ticks(20);
        assert_eq!([world.up("db").len(), world.up("greedy").len()], [1, 0]);
        world.update_service("db", scale(0)).unwrap();
        world.ticks(10);
        assert_eq!(world.up("greedy").len(), 1);
    }
}

#[test]
fn update_keeps_tasks_in_every_spread_group() {
    let mut world = World::new(3, 0);
    for (node, zone) in [("node0", "east"), ("node1", "east"), ("node2", "west")] {
        world.change_node(node, |node| drop(node.spec.annotations.labels.insert("zone".into(), zone.into())));
    }
    let spread = Placement { spread: vec!["node.labels.zone".to_owned()], ..Placement::default() };
    world.add_service("s", placed(reserving(replicated(2, "x"), 5 << 30), spread)).unwrap();
    world.ticks(6);
    world.update_service("s", image("y")).unwrap();
    world.ticks(40);
    assert_eq!(world.images("s"), BTreeMap::from([("y".into(), 2)]));
    assert_eq!(on(&world, "s").get("node2"), Some(&1));
}
