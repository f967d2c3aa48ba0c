//! Simulation tests of rolling updates: pacing, order and failure handling.

use std::collections::BTreeMap;

use super::*;
use crate::model::{
    Attachment, IpamConfig, Mode, Network, NetworkAttachmentSpec, Node, NodeAvailability, PublishMode,
    RestartCondition, RestartPolicy, ServiceSpec, TaskState, UpdateConfig, UpdateFailureAction, UpdateOrder,
    UpdateState,
};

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

/// Ticks until the update ends; the fewest tasks that ran meanwhile and the most that did not.
fn watch(world: &mut World, ticks: usize) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..ticks {
        world.tick();
        fewest = fewest.min(world.up("s").len());
    }
    fewest
}

#[test]
fn an_update_goes_slot_by_slot() {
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
fn parallelism_nought_is_all_at_once() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { parallelism: 0, ..UpdateConfig::default() };
    world.add_service("s", with_update(replicated(4, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(8);
    assert_eq!(world.images("s"), BTreeMap::from([("v2".into(), 4)]));
}

#[test]
fn start_first_never_has_too_few() {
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
fn a_rollback_has_a_pace_and_an_order_of_its_own() {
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
fn the_delay_lies_between_two_slots() {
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
fn a_failing_update_pauses_and_leaves_the_rest_alone() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    world.add_service("s", with_update(replicated(4, "v1"), one_by_one())).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(60);
    assert_eq!(update_state(&world), UpdateState::Paused);
    assert_eq!(world.images("s").get("v1"), Some(&3));
    // A task of the old version that ends meanwhile comes back as it was.
    let victim = world.up("s")[0].clone();
    world.set_availability(&victim.node_id, NodeAvailability::Drain).unwrap();
    world.ticks(20);
    assert_eq!(world.images("s").get("v1"), Some(&3));
    world.update_service("s", image("v3")).unwrap();
    world.ticks(60);
    assert_eq!(world.images("s"), BTreeMap::from([("v3".into(), 4)]));
    assert_eq!(update_state(&world), UpdateState::Completed);
}

#[test]
fn a_port_of_the_node_is_given_back_before_the_next_task_gets_it() {
    let mut world = World::new(1, 0);
    let config = UpdateConfig { order: UpdateOrder::StartFirst, ..one_by_one() };
    let mut spec = with_update(published(replicated(1, "v1"), 8080), config);
    spec.endpoint.ports[0].publish_mode = PublishMode::Host;
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(20);
    assert_eq!((world.images("s"), update_state(&world)), (BTreeMap::from([("v2".into(), 1)]), UpdateState::Completed));
    // Another port is in nobody's way.
    world.update_service("s", |spec| spec.endpoint.ports[0].published_port = 9090).unwrap();
    assert_eq!(watch(&mut world, 20), 1);
    assert_eq!(world.up("s")[0].endpoint.ports[0].published_port, 9090);
}

#[test]
fn where_no_node_may_have_another_task_the_old_one_goes_first() {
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
    // Its place is of no use to one that may be nowhere.
    let mut world = one_on_each(3);
    world.update_service("s", |spec| spec.task.placement.constraints = vec!["node.hostname==none".into()]).unwrap();
    assert_eq!(watch(&mut world, 20), 3);
}

#[test]
fn a_failing_start_first_update_keeps_what_runs() {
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
fn a_failing_update_rolls_back_and_says_so() {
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
fn a_rollback_does_without_the_port_that_another_service_has_got_meanwhile() {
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
    let said = world.view.services()["s"].update_status.clone().unwrap().message;
    assert!(
        said.starts_with("rollback completed, due to") && said.ends_with("(1); service other has its port 8080 now"),
        "{said}"
    );
    assert_eq!(["s", "other"].map(|name| world.view.services()[name].allocated_ports().len()), [0, 1]);
}

#[test]
fn a_rollback_that_does_without_the_last_port_leaves_no_task_a_way_out_of_internal_networks() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::Fails);
    world.add_network("inner", false);
    let mut inner = Network::clone(&world.view.networks()["inner"]);
    inner.spec.internal = true;
    world.commit(vec![crate::store::update(inner)]);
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
    let legs: Vec<usize> = world.up("s").iter().map(|task| task.networks.len()).collect();
    assert_eq!(legs, [1, 1, 1]);
}

#[test]
fn a_rollback_does_without_the_address_that_a_container_has_got_meanwhile() {
    let mut world = World::new(1, 0);
    world.set_fate("bad", Fate::Fails);
    world.add_network("app", false);
    let mut app = Network::clone(&world.view.networks()["app"]);
    app.spec.ipam = vec![IpamConfig { subnet: "10.9.0.0/24".into(), ..IpamConfig::default() }];
    world.commit(vec![crate::store::update(app)]);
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
    world.commit(vec![crate::store::create(Attachment {
        id: "lent".into(),
        network_id: "app".into(),
        node_id: "node0".into(),
        container_name: "other".into(),
        address: "10.9.0.50/24".into(),
        ..Attachment::default()
    })]);
    world.ticks(80);
    assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 1)]));
    let said = world.view.services()["s"].update_status.clone().unwrap().message;
    assert!(
        said.starts_with("rollback completed, due to")
            && said.ends_with("(1); container other has its address 10.9.0.50 now"),
        "{said}"
    );
}

#[test]
fn with_continue_a_failing_update_reaches_every_slot() {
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
fn a_ratio_of_failures_is_tolerated() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    let config = UpdateConfig { max_failure_ratio: 0.5, ..one_by_one() };
    world.add_service("s", with_update(replicated(4, "v1"), config)).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(100);
    assert_eq!(update_state(&world), UpdateState::Paused);
    let old = world
        .view
        .tasks_of_service("s")
        .filter(|t| t.desired_state == TaskState::Running && t.spec.container.image == "v1");
    assert_eq!(old.count(), 1, "three of four are more than half");
}

#[test]
fn a_new_port_replaces_the_tasks() {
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
fn an_update_does_not_need_the_leader_that_began_it() {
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

/// Whether the tasks that run are the very ones that ran before.
fn runs_on(world: &World, before: &[String]) -> bool {
    world.up("s").iter().map(|task| task.id.to_string()).collect::<Vec<_>>() == before
}

#[test]
fn what_ran_before_a_failed_start_first_update_stays_when_it_is_taken_back() {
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
fn a_start_first_update_that_is_taken_back_half_way_stops_what_has_not_begun() {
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
fn scaling_while_tasks_are_replaced_does_not_hurry_the_update() {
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
fn tasks_that_an_update_has_not_reached_answer_at_its_new_port() {
    let mut world = World::new(3, 0);
    let config = UpdateConfig { canary: 1, ..one_by_one() };
    world.add_service("s", with_update(published(replicated(3, "v1"), 8080), config)).unwrap();
    world.ticks(6);
    let moved = |spec: &mut ServiceSpec| {
        image("v2")(spec);
        spec.endpoint.ports[0].published_port = 9090;
    };
    let all_have = |world: &World, port: u32| {
        world.up("s").iter().all(|task| task.endpoint.ports.iter().any(|own| own.published_port == port))
    };
    world.update_service("s", moved).unwrap();
    world.ticks(20);
    assert!(world.images("s").get("v1") == Some(&2) && all_have(&world, 9090));
    world.abort_service("s").unwrap();
    world.ticks(20);
    assert!(world.up("s").iter().all(|task| task.endpoint.ports.len() == 1) && all_have(&world, 8080));
}

#[test]
fn a_paused_node_keeps_its_task_of_a_global_service_until_it_takes_tasks_again() {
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
fn an_update_that_has_failed_spreads_neither_by_draining_nor_by_being_taken_up() {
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
    assert_eq!((world.up("s").len(), update_state(&world)), (2, UpdateState::Paused));
    world.update_service("s", |spec| _ = spec.annotations.labels.insert("a".into(), "b".into())).unwrap();
    assert_eq!((watch(&mut world, 400), update_state(&world)), (2, UpdateState::Paused));
}

#[test]
fn what_has_failed_for_good_gets_another_try_with_other_limits() {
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
fn a_node_that_only_a_failed_update_admits_gets_no_task() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    let mut spec = ServiceSpec { mode: Mode::Global, ..replicated(0, "v1") };
    spec.task.placement.constraints.push("node.id!=node2".into());
    world.add_service("s", spec).unwrap();
    world.set_availability("node2", NodeAvailability::Drain).unwrap();
    world.ticks(6);
    let everywhere = |spec: &mut ServiceSpec| {
        image("bad")(spec);
        spec.task.placement.constraints.clear();
    };
    world.update_service("s", everywhere).unwrap();
    world.ticks(30);
    world.set_availability("node2", NodeAvailability::Active).unwrap();
    world.ticks(10);
    assert_eq!((update_state(&world), world.view.tasks_of_node("node2").count()), (UpdateState::Paused, 0));
}

#[test]
fn a_node_that_was_paused_during_a_rollback_has_its_turn_in_that() {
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
fn a_paused_update_that_has_come_through_is_the_way_back_of_the_next() {
    let mut world = World::new(1, 0);
    world.add_service("s", replicated(1, "v1")).unwrap();
    world.ticks(6);
    world.set_fate("v2", Fate::FailsToStart);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(10);
    world.set_fate("v2", Fate::Runs);
    world.ticks(40);
    assert_eq!((world.up("s").len(), update_state(&world)), (1, UpdateState::Paused));
    world.update_service("s", image("v3")).unwrap();
    assert_eq!(world.view.services()["s"].previous_spec.as_ref().unwrap().task.container.image, "v2");
}

#[test]
fn an_update_that_got_no_further_costs_no_other_task_by_being_taken_up() {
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
fn a_service_whose_update_has_failed_grows_by_what_works() {
    let mut world = World::new(3, 0);
    world.set_fate("bad", Fate::FailsToStart);
    world.add_service("s", replicated(3, "v1")).unwrap();
    world.ticks(6);
    world.update_service("s", image("bad")).unwrap();
    world.ticks(30);
    world.update_service("s", scale(5)).unwrap();
    assert_eq!((watch(&mut world, 30), update_state(&world)), (2, UpdateState::Paused));
    assert_eq!(world.up("s").len(), 4);
    world.roll_back_service("s").unwrap();
    world.ticks(30);
    assert_eq!(world.images("s"), [("v1".to_owned(), 5)].into());
}

#[test]
fn a_port_that_was_published_beside_an_update_stays_when_that_is_aborted() {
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
fn an_update_that_has_failed_in_every_slot_keeps_its_way_back_through_other_changes() {
    let changes: [fn(&mut ServiceSpec, i64); 3] = [
        |spec, round| _ = spec.annotations.labels.insert("round".into(), round.to_string()),
        |spec, round| spec.task.resources.limits.memory_bytes = (100 + round) << 20,
        |spec, round| spec.mode = Mode::Replicated(1 + round.unsigned_abs() % 2),
    ];
    for (change, fate) in changes.into_iter().flat_map(|change| [(change, Fate::Fails), (change, Fate::FailsToStart)]) {
        let mut world = World::new(3, 0);
        world.set_fate("bad", fate);
        world.add_service("s", with_update(replicated(1, "v1"), one_by_one())).unwrap();
        world.ticks(6);
        world.update_service("s", image("bad")).unwrap();
        world.ticks(20);
        for round in 0..30 {
            world.update_service("s", |spec| change(spec, round)).unwrap();
            world.ticks(1 + usize::try_from(round).unwrap());
            let back = world.view.services()["s"].previous_spec.clone().unwrap();
            assert_eq!(back.task.container.image, "v1", "{fate:?} in round {round}");
        }
    }
}

#[test]
fn an_update_that_has_failed_in_every_slot_is_completed_by_limits_that_help() {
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
fn a_rollback_that_has_failed_costs_no_more_tasks() {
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
fn start_first_goes_on_when_the_new_tasks_node_is_lost() {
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
fn updates_go_on_without_a_node_that_cannot_write() {
    let mut world = World::new(2, 0);
    world.set_fate("v2", Fate::NeverReady);
    world.add_service("s", with_update(replicated(2, "v1"), one_by_one())).unwrap();
    world.add_service("all", ServiceSpec { mode: Mode::Global, ..replicated(1, "v1") }).unwrap();
    world.ticks(6);
    world.update_service("s", image("v2")).unwrap();
    world.ticks(10);
    let sick = world.view.tasks_of_service("s").find(|task| task.spec.container.image == "v2").unwrap().node_id.clone();
    world.change_node(&sick, |node| node.status.message = Node::disk_error_message("read-only"));
    world.brains();
    world.set_fate("v2", Fate::Runs);
    world.update_service("all", image("v2")).unwrap();
    world.ticks(60);
    assert_eq!(update_state(&world), UpdateState::Completed);
    assert_eq!(world.up("s").iter().filter(|task| task.node_id != sick).count(), 2);
    assert_eq!(world.images("all"), BTreeMap::from([("v1".into(), 1), ("v2".into(), 1)]));
    world.change_node(&sick, |node| node.status.message.clear());
    world.ticks(30);
    assert_eq!(world.images("all"), BTreeMap::from([("v2".into(), 2)]));
}

#[test]
fn what_a_paused_update_could_not_start_relieves_nobody() {
    let nowhere: fn(&mut ServiceSpec) = |spec| spec.task.placement.constraints = vec!["node.hostname==none".into()];
    let drain: fn(&mut World, &str) = |world, node| world.set_availability(node, NodeAvailability::Drain).unwrap();
    for change in [nowhere, |spec| image("ill")(spec)] {
        for trouble in [drain, World::cut] {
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
            trouble(&mut world, &node);
            world.ticks(20);
            assert_eq!(world.images("s"), BTreeMap::from([("v1".into(), 1)]));
            assert_ne!(world.up("s")[0].node_id, node);
        }
    }
}

/// Two tasks run, and there is no room for the third.
fn crowded() -> World {
    let mut world = World::new(2, 0);
    let mut spec = with_update(replicated(3, "v1"), one_by_one());
    spec.task.resources.reservations.memory_bytes = 5 << 30;
    world.add_service("s", spec).unwrap();
    world.ticks(6);
    world
}

#[test]
fn a_slot_that_never_had_room_keeps_no_other_from_its_update() {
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
fn an_update_that_asks_for_other_room_is_tried_where_nothing_runs() {
    let mut world = crowded();
    for name in ["v2", "v3"] {
        let larger = |spec: &mut ServiceSpec| {
            (spec.task.container.image, spec.task.resources.reservations.memory_bytes) = (name.into(), 9 << 30);
        };
        world.update_service("s", larger).unwrap();
        assert_eq!(watch(&mut world, 20), 2);
    }
}
