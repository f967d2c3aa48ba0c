//! Simulation tests of rolling updates: pacing, order and failure handling.

use std::collections::BTreeMap;

use skep_cluster_model::testing::{Fate, image, on_network, published, replicated, scale};
use skep_cluster_model::{
    Attachment, IpamConfig, Mode, Network, NetworkAttachmentSpec, Node, NodeAvailability, PublishMode,
    RestartCondition, RestartPolicy, ServiceSpec, UpdateConfig, UpdateFailureAction, UpdateOrder, UpdateState,
};

use crate::*;

fn with_update(mut spec: ServiceSpec, config: UpdateConfig) -> ServiceSpec {
    spec.update = Some(config);
    spec
}

fn one_by_one() -> UpdateConfig {
    UpdateConfig { parallelism: 1, ..UpdateConfig::default() }
}

fn update_state(world: &World) -> UpdateState {
    world.view.services()["s"].update_state()
}

/// Ticks while the update runs, and returns the lowest number of tasks that were running.
fn watch(world: &mut World, ticks: usize) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..ticks {
        world.tick();
        fewest = fewest.min(world.up("s").len());
    }
    fewest
}

#[test]
fn rolling_update_replaces_one_slot_at_a_time() {
    let mut world = World::new(3, 0);
    world.add_service("s", with_update(replicated(4, "v1"), one_by_one())).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    let fewest = watch(&mut world, 60);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 4)]));
    assert_eq!(fewest, 3);
    assert_eq!(update_state(&world), UpdateState::Completed);
    assert!(world.doubles.is_empty());
}

#[test]
fn update_parallelism_zero_replaces_all_tasks_at_once() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { parallelism: 0, ..UpdateConfig::default() };
    world.add_service("s", with_update(replicated(4, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(8);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 4)]));
}

#[test]
fn start_first_update_never_drops_below_replica_count() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..one_by_one() };
    world.add_service("s", with_update(replicated(3, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    let fewest = watch(&mut world, 60);
    assert_eq!(fewest, 3);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 3)]));
    assert_eq!(update_state(&world), UpdateState::Completed);
}

#[test]
fn rollback_uses_delay_and_order_of_the_rollback_config() {
    let mut world = World::new(3, 0);
    let mut spec = with_update(replicated(3, "v1"), UpdateConfig { parallelism: 0, ..one_by_one() });
    spec.rollback = Some(UpdateConfig { delay_ns: 10 * SECOND, order: UpdateOrder::StartFirst, ..one_by_one() });
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(60);
    world.roll_back_service("s").unwrap();
    for _ in 0..120 {
        world.tick();
        assert!(world.running().len() >= 3);
    }
    let mut started: Vec<i64> = world.up("s").iter().map(|t| t.status.running_at_ns).collect();
    started.sort_unstable();
    assert!(started.windows(2).all(|pair| pair[1] - pair[0] >= 10 * SECOND), "{started:?}");
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 3)]));
}

#[test]
fn update_delay_separates_task_replacements() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { delay_ns: 10 * SECOND, ..one_by_one() };
    world.add_service("s", with_update(replicated(3, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(80);
    let mut started: Vec<i64> = world.up("s").iter().map(|t| t.status.running_at_ns).collect();
    started.sort_unstable();
    assert!(started.windows(2).all(|pair| pair[1] - pair[0] >= 10 * SECOND), "{started:?}");
    assert_eq!(update_state(&world), UpdateState::Completed);
}

#[test]
fn failed_update_pauses_and_keeps_remaining_old_tasks() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    world.add_service("s", with_update(replicated(4, "v1"), one_by_one())).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(60);
    assert_eq!(update_state(&world), UpdateState::Paused);
    assert_eq!(world.images("s").get("v1"), Some(&4));
    // An old task that ends during the pause is replaced with the old spec.
    let victim = world.up("s")[0].clone();
    world.set_availability(&victim.node_id, NodeAvailability::Drain).unwrap();
    world.ticks(20);
    assert_eq!(world.images("s").get("v1"), Some(&4));
    world.update_service("s", image("v3")).unwrap();
    world.ticks(60);
    assert_eq!(world.images("s"), BTreeMap::from([("v3".into(), 4)]));
    assert_eq!(update_state(&world), UpdateState::Completed);
}

#[test]
fn start_first_update_stops_old_task_first_on_host_port_conflict() {
    let mut world = World::new(1, 0);
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..one_by_one() };
    let mut spec = with_update(published(replicated(1, "v1"), 8080), config);
    spec.endpoint.ports[0].publish_mode = PublishMode::Host;
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(20);
    assert_eq!((world.images("s"), update_state(&world)), (BTreeMap::from([("v2".into(), 1)]), UpdateState::Completed));
    // A different host port does not conflict, so the new task starts first.
    world.update_service("s", |spec| spec.endpoint.ports[0].published_port = 9090).unwrap();
    assert_eq!(watch(&mut world, 20), 1);
    assert_eq!(world.up("s")[0].endpoint.ports[0].published_port, 9090);
}

#[test]
fn start_first_update_stops_old_task_first_at_max_replicas_per_node() {
    let one_on_each = |nodes| {
        let mut world = World::new(nodes, 0);
        let config = UpdateConfig { order: UpdateOrder::StartFirst, ..one_by_one() };
        let mut spec = with_update(replicated(3, "v1"), config);
        spec.task.placement.max_replicas_per_node = 1;
        world.add_service("s", spec).unwrap();
        world.ticks(6);
        world
    };
    for (nodes, fewest) in [(3, 2), (4, 3)] {
        let mut world = one_on_each(nodes);
        world.update_service("s", image("v2")).unwrap();
        assert_eq!(watch(&mut world, 60), fewest);
        assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 3)]));
        assert_eq!(update_state(&world), UpdateState::Completed);
    }
    // Stopping the old task would not help a new task that no node satisfies.
    let mut world = one_on_each(3);
    world.update_service("s", |spec| spec.task.placement.constraints = vec!["node.hostname==none".into()]).unwrap();
    assert_eq!(watch(&mut world, 20), 3);
}

#[test]
fn failed_start_first_update_keeps_old_tasks_running() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..one_by_one() };
    world.add_service("s", with_update(replicated(3, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(60);
    assert_eq!(update_state(&world), UpdateState::Paused);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 3)]));
}

#[test]
fn failed_update_rolls_back_and_reports_rollback_completed() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::Fails);
    let config = UpdateConfig { failure_action: UpdateFailureAction::Rollback, ..one_by_one() };
    let mut spec = with_update(replicated(4, "v1"), config);
    spec.rollback = Some(one_by_one());
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(80);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 4)]));
    assert_eq!(update_state(&world), UpdateState::RollbackCompleted);
    assert!(world.view.services()["s"].previous_spec.is_none());
}

#[test]
fn automatic_rollback_omits_port_taken_by_another_service() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::Fails);
    let config = UpdateConfig { failure_action: UpdateFailureAction::Rollback, ..one_by_one() };
    world.add_service("s", with_update(published(replicated(2, "v1"), 8080), config)).unwrap();
    world.ticks(6);
    let moved = |spec: &mut ServiceSpec| {
        image("bad")(spec);
        spec.endpoint.ports[0].published_port = 9090;
    };
    world.update_service("s", moved).unwrap();
    world.add_service("other", published(replicated(1, "v1"), 8080)).unwrap();
    let refused = world.roll_back_service("s").unwrap_err();
    assert!(refused.message().contains("cannot go back to its previous spec: port '8080'"), "{refused}");
    world.ticks(80);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 2)]));
    assert_eq!(update_state(&world), UpdateState::RollbackCompleted);
    let message = world.view.services()["s"].update_status.clone().unwrap().message;
    assert!(
        message.starts_with("rollback completed, due to")
            && message.ends_with("(1); service other has its port 8080 now"),
        "{message}"
    );
    assert_eq!(["s", "other"].map(|name| world.view.services()[name].allocated_ports().len()), [0, 1]);
}

#[test]
fn rollback_that_drops_the_last_published_port_detaches_tasks_from_the_ingress_network() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::Fails);
    world.add_network("inner", false);
    let mut inner = Network::clone(&world.view.networks()["inner"]);
    inner.spec.internal = true;
    world.apply(vec![skep_cluster_store::update(inner)]);
    let config = UpdateConfig { failure_action: UpdateFailureAction::Rollback, ..one_by_one() };
    let mut spec = with_update(published(replicated(3, "v1"), 8080), config);
    spec.task.networks = vec![NetworkAttachmentSpec { target: "inner".into(), ..NetworkAttachmentSpec::default() }];
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    let moved = |spec: &mut ServiceSpec| {
        image("bad")(spec);
        spec.endpoint.ports[0].published_port = 9090;
    };
    world.update_service("s", moved).unwrap();
    world.add_service("other", published(replicated(1, "v1"), 8080)).unwrap();
    world.ticks(80);
    assert_eq!(update_state(&world), UpdateState::RollbackCompleted);
    let network_counts: Vec<usize> = world.up("s").iter().map(|task| task.networks.len()).collect();
    assert_eq!(network_counts, [1, 1, 1]);
}

#[test]
fn service_rollback_does_not_restore_static_vip_that_a_container_now_uses() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    world.add_network("app", false);
    let mut app = Network::clone(&world.view.networks()["app"]);
    app.spec.ipam = vec![IpamConfig { subnet: "10.9.0.0/24".into(), ..IpamConfig::default() }];
    world.apply(vec![skep_cluster_store::update(app)]);
    world.tick();
    let config = UpdateConfig { failure_action: UpdateFailureAction::Rollback, ..one_by_one() };
    let mut spec = with_update(on_network(replicated(1, "v1"), "app"), config);
    spec.task.networks[0].virtual_address = "10.9.0.50".into();
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    let moved = |spec: &mut ServiceSpec| {
        image("bad")(spec);
        spec.task.networks[0].virtual_address = "10.9.0.60".into();
    };
    world.update_service("s", moved).unwrap();
    world.apply(vec![skep_cluster_store::create(Attachment {
        id: "lent".into(),
        network_id: "app".into(),
        node_id: "node0".into(),
        container_name: "other".into(),
        address: "10.9.0.50/24".into(),
        ..Attachment::default()
    })]);
    world.ticks(80);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 1)]));
    let message = world.view.services()["s"].update_status.clone().unwrap().message;
    assert!(
        message.starts_with("rollback completed, due to")
            && message.ends_with("(1); container other has its address 10.9.0.50 now"),
        "{message}"
    );
}

#[test]
fn update_failure_action_continue_updates_every_slot() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    let config = UpdateConfig { failure_action: UpdateFailureAction::Continue, ..one_by_one() };
    world.add_service("s", with_update(replicated(3, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(120);
    assert!(!world.images("s").contains_key("v1"));
    assert_eq!(update_state(&world), UpdateState::Completed);
}

#[test]
fn update_pauses_only_above_max_failure_ratio() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    let config = UpdateConfig { max_failure_ratio: 0.5, ..one_by_one() };
    world.add_service("s", with_update(replicated(4, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(100);
    assert_eq!(update_state(&world), UpdateState::Paused);
    let attempts = world.view.tasks_of_service("s").filter(|task| task.spec.container.image == "bad");
    let failed_slots = std::collections::BTreeSet::from_iter(attempts.map(|task| task.slot));
    assert_eq!(failed_slots.len(), 3, "three of four are more than half");
}

#[test]
fn publishing_first_port_replaces_service_tasks() {
    let mut world = World::new(2, 0);
    world.add_service("s", with_update(replicated(2, "v1"), one_by_one())).unwrap();
    world.ticks(6);
    world.update_service("s", |spec| *spec = published(spec.clone(), 8080)).unwrap();
    world.ticks(40);
    assert_eq!(update_state(&world), UpdateState::Completed);
    for task in world.up("s") {
        assert_eq!(task.endpoint.ports[0].published_port, 8080);
        assert_eq!(task.networks.len(), 1);
    }
}

#[test]
fn rolling_update_continues_under_a_new_leader() {
    // The reconcilers keep no state, so it is enough that a new instance of each makes every decision.
    let mut world = World::new(3, 0);
    world.add_service("s", with_update(replicated(6, "v1"), UpdateConfig { parallelism: 2, ..one_by_one() })).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(4);
    assert!(world.images("s").len() == 2 || world.images("s").contains_key("v1"));
    world.pass(30 * SECOND);
    world.ticks(60);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 6)]));
}

/// Whether exactly the tasks in `before` are still running.
fn runs_on(world: &World, before: &[String]) -> bool {
    world.up("s").iter().map(|task| task.id.to_string()).collect::<Vec<_>>() == before
}

#[test]
fn rollback_of_failed_start_first_update_keeps_original_tasks() {
    for action in [UpdateFailureAction::Rollback, UpdateFailureAction::Pause] {
        let mut world = World::new(3, 0);
        world.set_fate("bad", Fate::FailsToStart);
        let config = UpdateConfig { order: UpdateOrder::StartFirst, failure_action: action, ..one_by_one() };
        world.add_service("s", with_update(replicated(2, "v1"), config)).unwrap();
        world.ticks(6);
        let before: Vec<String> = world.up("s").iter().map(|task| task.id.to_string()).collect();
        world.update_service("s", image("bad")).unwrap();
        for _ in 0..20 {
            world.tick();
            assert!(runs_on(&world, &before), "{action:?}: {:?}", world.up("s"));
        }
        if action == UpdateFailureAction::Pause {
            world.roll_back_service("s").unwrap();
            world.ticks(20);
        }
        assert!(runs_on(&world, &before), "{action:?}");
        assert_eq!(update_state(&world), UpdateState::RollbackCompleted);
        assert_eq!(world.running().len(), 2);
    }
}

#[test]
fn rollback_during_start_first_update_stops_unready_new_task() {
    let mut world = World::new(3, 0);
    world.set_fate("slow", Fate::NeverReady);
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..one_by_one() };
    world.add_service("s", with_update(replicated(2, "v1"), config)).unwrap();
    world.ticks(6);
    let before: Vec<String> = world.up("s").iter().map(|task| task.id.to_string()).collect();
    world.update_service("s", image("slow")).unwrap();
    world.ticks(5);
    assert_eq!(world.running().len(), 3);
    world.roll_back_service("s").unwrap();
    world.ticks(20);
    assert!(runs_on(&world, &before));
    assert_eq!(world.running().len(), 2);
    assert_eq!(update_state(&world), UpdateState::RollbackCompleted);
}

#[test]
fn scaling_during_update_does_not_skip_update_delay() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { delay_ns: 20 * SECOND, ..one_by_one() };
    world.add_service("s", with_update(replicated(4, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(5);
    for replicas in [5, 4, 5, 4] {
        world.update_service("s", scale(replicas)).unwrap();
        world.ticks(2);
    }
    assert!(world.images("s")["v1"] >= 3, "{:?}", world.images("s"));
}

#[test]
fn old_tasks_serve_newly_published_port_during_canary() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { canary: 1, ..one_by_one() };
    world.add_service("s", with_update(published(replicated(3, "v1"), 8080), config)).unwrap();
    world.ticks(6);
    let moved = |spec: &mut ServiceSpec| {
        image("v2")(spec);
        spec.endpoint.ports[0].published_port = 9090;
    };
    let all_have = |world: &World, port: u32| {
        world
            .up("s")
            .iter()
            .all(|task| task.endpoint.ports.iter().any(|config_port| config_port.published_port == port))
    };
    world.update_service("s", moved).unwrap();
    world.ticks(20);
    assert!(world.images("s").get("v1") == Some(&2) && all_have(&world, 9090));
    world.abort_service("s").unwrap();
    world.ticks(20);
    assert!(world.up("s").iter().all(|task| task.endpoint.ports.len() == 1) && all_have(&world, 8080));
}

#[test]
fn global_task_on_paused_node_is_updated_when_node_is_active() {
    let mut world = World::new(3, 0);
    world.add_service("s", ServiceSpec { mode: Mode::Global, ..replicated(0, "v1") }).unwrap();
    world.ticks(6);
    world.set_availability("node0", NodeAvailability::Pause).unwrap();
    world.update_service("s", image("v2")).unwrap();
    world.ticks(40);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 1), ("v2".into(), 2)]));
    assert_eq!(update_state(&world), UpdateState::Completed);
    world.set_availability("node0", NodeAvailability::Active).unwrap();
    world.ticks(20);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 3)]));
}

#[test]
fn failed_update_replaces_no_more_tasks_after_a_node_drain_or_when_resumed() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    world.add_service("s", ServiceSpec { mode: Mode::Global, ..replicated(0, "v1") }).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(30);
    let node = world.up("s")[0].node_id.clone();
    for availability in [NodeAvailability::Drain, NodeAvailability::Active] {
        world.set_availability(&node, availability).unwrap();
        world.ticks(10);
    }
    assert_eq!((world.up("s").len(), update_state(&world)), (3, UpdateState::Paused));
    world.update_service("s", |spec| _ = spec.annotations.labels.insert("a".into(), "b".into())).unwrap();
    assert_eq!((watch(&mut world, 400), update_state(&world)), (2, UpdateState::Paused));
}

#[test]
fn changing_limits_retries_permanently_failed_task() {
    let mut world = World::new(1, 0);
    world.set_fate("v1", Fate::Fails);
    let mut spec = replicated(1, "v1");
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(20);
    world.set_fate("v1", Fate::Runs);
    world.update_service("s", |spec| spec.task.restart.as_mut().unwrap().delay_ns = Some(SECOND)).unwrap();
    world.ticks(20);
    assert_eq!(world.up("s").len(), 0, "nothing says that it would do better");
    world.update_service("s", |spec| spec.task.resources.limits.memory_bytes = 100 << 20).unwrap();
    world.ticks(20);
    assert_eq!((world.up("s").len(), update_state(&world)), (1, UpdateState::Completed));
}

#[test]
fn global_service_keeps_old_placement_constraints_after_update_removing_them_fails() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    let mut spec = ServiceSpec { mode: Mode::Global, ..replicated(0, "v1") };
    spec.task.placement.constraints.push("node.id!=node2".into());
    world.add_service("s", spec).unwrap();
    world.set_availability("node2", NodeAvailability::Drain).unwrap();
    world.ticks(6);
    let unconstrain = |spec: &mut ServiceSpec| {
        image("bad")(spec);
        spec.task.placement.constraints.clear();
    };
    world.update_service("s", unconstrain).unwrap();
    world.ticks(30);
    world.set_availability("node2", NodeAvailability::Active).unwrap();
    world.ticks(10);
    assert_eq!((update_state(&world), world.view.tasks_of_node("node2").count()), (UpdateState::Paused, 0));
}

#[test]
fn node_paused_during_rollback_is_rolled_back_later() {
    let mut world = World::new(2, 0);
    let spec = ServiceSpec { mode: Mode::Global, ..replicated(0, "v1") };
    world.add_service("s", with_update(spec, UpdateConfig { canary: 1, ..one_by_one() })).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(20);
    world.promote_service("s").unwrap();
    world.ticks(20);
    world.set_availability("node1", NodeAvailability::Pause).unwrap();
    world.roll_back_service("s").unwrap();
    world.ticks(20);
    world.set_availability("node1", NodeAvailability::Active).unwrap();
    world.ticks(20);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 2)]));
    assert_eq!(update_state(&world), UpdateState::RollbackCompleted);
}

#[test]
fn paused_update_runs_the_previous_version_which_stays_the_rollback_target() {
    let mut world = World::new(1, 0);
    world.add_service("s", replicated(1, "v1")).unwrap();
    world.ticks(6);
    world.set_fate("v2", Fate::FailsToStart);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(10);
    world.set_fate("v2", Fate::Runs);
    world.ticks(40);
    assert_eq!((world.images("s"), update_state(&world)), ([("v1".into(), 1)].into(), UpdateState::Paused));
    world.update_service("s", image("v3")).unwrap();
    assert_eq!(world.view.services()["s"].previous_spec.as_ref().unwrap().task.container.image, "v1");
}

#[test]
fn resumed_rolling_update_keeps_old_replicas_running_while_new_task_is_not_ready() {
    let mut world = World::new(3, 0);
    world.set_fate("slow", Fate::NeverReady);
    let config = UpdateConfig { progress_deadline_ns: 3 * SECOND, ..one_by_one() };
    world.add_service("s", with_update(replicated(3, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("slow")).unwrap();
    assert_eq!((watch(&mut world, 30), update_state(&world)), (2, UpdateState::Paused));
    world.update_service("s", |spec| _ = spec.annotations.labels.insert("a".into(), "b".into())).unwrap();
    assert_eq!((watch(&mut world, 30), update_state(&world)), (2, UpdateState::Paused));
    world.update_service("s", image("v2")).unwrap();
    assert_eq!((watch(&mut world, 60), update_state(&world)), (2, UpdateState::Completed));
}

#[test]
fn scaling_up_after_failed_update_uses_previous_spec() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    world.add_service("s", replicated(3, "v1")).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(30);
    world.update_service("s", scale(5)).unwrap();
    assert_eq!((watch(&mut world, 30), update_state(&world)), (3, UpdateState::Paused));
    assert_eq!(world.up("s").len(), 5);
    world.roll_back_service("s").unwrap();
    world.ticks(30);
    assert_eq!(world.images("s"), [("v1".to_owned(), 5)].into());
}

#[test]
fn port_change_during_a_canary_update_is_kept_when_the_update_is_aborted() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { canary: 1, ..one_by_one() };
    world.add_service("s", with_update(published(replicated(3, "v1"), 8080), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(20);
    world.update_service("s", |spec| spec.endpoint.ports[0].published_port = 9090).unwrap();
    world.abort_service("s").unwrap();
    world.ticks(20);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 3)]));
    assert_eq!(world.view.services()["s"].allocated_ports()[0].published_port, 9090);
}

#[test]
fn editing_labels_limits_or_replicas_after_failed_update_preserves_rollback_target() {
    let changes: [fn(&mut ServiceSpec, i64); 3] = [
        |spec, iteration| _ = spec.annotations.labels.insert("round".into(), iteration.to_string()),
        |spec, iteration| spec.task.resources.limits.memory_bytes = (100 + iteration) << 20,
        |spec, iteration| spec.mode = Mode::Replicated(1 + iteration.unsigned_abs() % 2),
    ];
    for (change, outcome) in
        changes.into_iter().flat_map(|change| [(change, Fate::Fails), (change, Fate::FailsToStart)])
    {
        let mut world = World::new(3, 0);
        world.set_fate("bad", outcome);
        world.add_service("s", with_update(replicated(1, "v1"), one_by_one())).unwrap();
        world.ticks(6);
        world.update_service("s", image("bad")).unwrap();
        world.ticks(20);
        for iteration in 0..30 {
            world.update_service("s", |spec| change(spec, iteration)).unwrap();
            world.ticks(1 + usize::try_from(iteration).unwrap());
            let previous = world.view.services()["s"].previous_spec.clone().unwrap();
            assert_eq!(previous.task.container.image, "v1", "{outcome:?} in round {iteration}");
        }
    }
}

#[test]
fn failed_service_update_completes_after_memory_limit_change_stops_the_crashes() {
    let mut world = World::new(3, 0);
    world.set_fate("v2", Fate::Fails);
    world.add_service("s", with_update(replicated(1, "v1"), one_by_one())).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(20);
    world.set_fate("v2", Fate::Runs);
    world.update_service("s", |spec| spec.task.resources.limits.memory_bytes = 100 << 20).unwrap();
    world.ticks(30);
    assert_eq!((world.up("s").len(), update_state(&world)), (1, UpdateState::Completed));
}

#[test]
fn failed_rollback_pauses_without_stopping_more_tasks() {
    let mut world = World::new(3, 0);
    world.add_service("s", with_update(replicated(4, "v1"), UpdateConfig::default())).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(30);
    world.set_fate("v1", Fate::FailsToStart);
    world.roll_back_service("s").unwrap();
    world.ticks(20);
    world.update_service("s", scale(5)).unwrap();
    assert_eq!((watch(&mut world, 20), update_state(&world)), (3, UpdateState::RollbackPaused));
    world.update_service("s", |_| {}).unwrap();
    assert_eq!(watch(&mut world, 60), 3);
}

#[test]
fn start_first_update_completes_after_new_tasks_node_is_lost() {
    let mut world = World::new(3, 0);
    world.set_fate("v2", Fate::NeverReady);
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..one_by_one() };
    world.add_service("s", with_update(replicated(2, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(5);
    let new = world.view.tasks_of_service("s").find(|task| task.spec.container.image == "v2").unwrap().clone();
    world.cut(&new.node_id);
    world.set_fate("v2", Fate::Runs);
    assert_eq!(watch(&mut world, 60), 2);
    assert_eq!(update_state(&world), UpdateState::Completed);
}

#[test]
fn rolling_update_completes_by_avoiding_a_node_whose_disk_is_read_only() {
    let mut world = World::new(2, 0);
    world.set_fate("v2", Fate::NeverReady);
    world.add_service("s", with_update(replicated(2, "v1"), one_by_one())).unwrap();
    world.add_service("all", ServiceSpec { mode: Mode::Global, ..replicated(1, "v1") }).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(10);
    let faulty_node =
        world.view.tasks_of_service("s").find(|task| task.spec.container.image == "v2").unwrap().node_id.clone();
    world.change_node(&faulty_node, |node| {
        node.set_condition(skep_cluster_model::NodeCondition::DiskError, &Node::disk_error_message("read-only"))
    });
    world.brains();
    world.set_fate("v2", Fate::Runs);
    world.update_service("all", image("v2")).unwrap();
    world.ticks(60);
    assert_eq!(update_state(&world), UpdateState::Completed);
    assert_eq!(world.up("s").iter().filter(|task| task.node_id != faulty_node).count(), 2);
    assert_eq!(world.images("all"), BTreeMap::from([("v1".into(), 1), ("v2".into(), 1)]));
    world.change_node(&faulty_node, |node| node.set_condition(skep_cluster_model::NodeCondition::Normal, ""));
    world.ticks(30);
    assert_eq!(world.images("all"), BTreeMap::from([("v2".into(), 2)]));
}

#[test]
fn old_task_is_rescheduled_from_drained_or_lost_node_while_start_first_update_is_paused() {
    let unschedulable: fn(&mut ServiceSpec) =
        |spec| spec.task.placement.constraints = vec!["node.hostname==none".into()];
    let drain: fn(&mut World, &str) = |world, node| world.set_availability(node, NodeAvailability::Drain).unwrap();
    for change in [unschedulable, |spec| image("ill")(spec)] {
        for disrupt in [drain, World::cut] {
            let mut world = World::new(2, 0);
            world.set_fate("ill", Fate::NeverReady);
            let config =
                UpdateConfig { order: UpdateOrder::StartFirst, progress_deadline_ns: 5 * SECOND, ..one_by_one() };
            world.add_service("s", with_update(replicated(1, "v1"), config)).unwrap();
            world.ticks(6);
            world.update_service("s", change).unwrap();
            world.ticks(20);
            assert_eq!(update_state(&world), UpdateState::Paused);
            let node = world.up("s")[0].node_id.clone();
            disrupt(&mut world, &node);
            world.ticks(20);
            assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 1)]));
            assert_ne!(world.up("s")[0].node_id, node);
        }
    }
}

/// A swarm in which two tasks run, and no node has capacity for the third.
fn crowded() -> World {
    let mut world = World::new(2, 0);
    let mut spec = with_update(replicated(3, "v1"), one_by_one());
    spec.task.resources.reservations.memory_bytes = 5 << 30;
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world
}

#[test]
fn unschedulable_slot_does_not_block_update_of_other_slots() {
    let mut world = crowded();
    for name in ["v2", "v3"] {
        world.update_service("s", image(name)).unwrap();
        assert_eq!(watch(&mut world, 40), 1);
        assert_eq!(world.images("s"), BTreeMap::from([(name.into(), 2)]));
    }
    world.add_node("node2");
    world.ticks(20);
    assert_eq!((world.up("s").len(), update_state(&world)), (3, UpdateState::Completed));
}

#[test]
fn update_raising_memory_reservation_replaces_pending_replica_before_running_ones() {
    let mut world = crowded();
    for name in ["v2", "v3"] {
        let larger = |spec: &mut ServiceSpec| {
            (spec.task.container.image, spec.task.resources.reservations.memory_bytes) = (name.into(), 9 << 30);
        };
        world.update_service("s", larger).unwrap();
        assert_eq!(watch(&mut world, 20), 2);
    }
}

#[test]
fn old_task_keeps_running_if_its_successor_has_no_image_or_no_node() {
    let changes: [fn(&mut ServiceSpec); 2] =
        [|spec| image("missing")(spec), |spec| spec.task.placement.constraints = vec!["node.labels.gpu==yes".into()]];
    for change in changes {
        let mut world = World::new(2, 0);
        world.set_fate("missing", Fate::IsRejected);
        world.add_service("s", with_update(replicated(1, "v1"), one_by_one())).unwrap();
        world.ticks(6);
        world.update_service("s", change).unwrap();
        assert_eq!(watch(&mut world, 60), 1);
    }
}

#[test]
fn successor_takes_the_room_of_its_predecessor_on_a_full_node() {
    let mut world = World::new(2, 0);
    let mut spec = with_update(replicated(2, "v1"), one_by_one());
    spec.task.placement.max_replicas_per_node = 1;
    spec.task.resources.reservations = world.view.nodes().values().next().unwrap().resources().unwrap().clone();
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    assert_eq!(watch(&mut world, 60), 1);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 2)]));
    assert!(world.doubles.is_empty());
}
