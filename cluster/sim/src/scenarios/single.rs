//! Simulation tests of `--single` tasks: two never run at once, whichever connections are lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use proptest::prelude::*;
use prost::Message;
use skep_cluster_agent::{Agent, AgentConfig, ConnectError, ManagerLink};
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{self as api, ObjectKind, RemoveNodeRequest};
use skep_cluster_model::env::{AgentEnv, Clock, ManualClock, SystemRng};
use skep_cluster_model::testing::{Machine, image, replicated, scale};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{NodeAvailability, RestartCondition, RestartPolicy, ServiceSpec, UpdateConfig, UpdateOrder};
use skep_cluster_store::remove;
use skep_cluster_transport::ConnectionKind;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::transport::Channel;

use super::volumes::stateful;
use crate::*;

fn single(replicas: u64) -> ServiceSpec {
    let mut spec = replicated(replicas, "v0");
    spec.task.single = true;
    // `--single` overrides start-first.
    spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, parallelism: 1, ..UpdateConfig::default() });
    spec
}

/// The slot of every task that has ever existed, by task ID.
#[derive(Default)]
struct Slots(BTreeMap<String, u64>);

impl Slots {
    /// Runs one tick, and asserts that no slot has two running containers.
    fn tick(&mut self, world: &mut World) {
        world.tick();
        self.0.extend(world.view.tasks().values().map(|task| (task.id.to_string(), task.slot)));
        let mut running = BTreeMap::new();
        for (task, node) in world.running() {
            if let Some(other) = running.insert(self.0[&task], (task.clone(), node.clone())) {
                panic!("{task} on {node} runs beside {other:?}");
            }
        }
    }
}

#[test]
fn singleton_task_is_replaced_only_after_the_lease_of_its_lost_node_expires() {
    let mut world = World::new(2, 0);
    world.add_service("s", single(1)).unwrap();
    let mut slots = Slots::default();
    (0..8).for_each(|_| slots.tick(&mut world));
    let home = world.up("s")[0].node_id.to_string();
    world.cut(&home);
    (0..10).for_each(|_| slots.tick(&mut world));
    let waiting = world.view.tasks_of_service("s").find(|task| task.is_desired_to_run()).unwrap();
    assert_eq!(waiting.waits_out, format!("waits until node {home} has surely stopped the task before it"));
    // A new leader cannot know how long the node has been unreachable.
    world.change_leader(600 * SECOND);
    (0..30).for_each(|_| slots.tick(&mut world));
    assert!(world.running().is_empty());
    (0..15).for_each(|_| slots.tick(&mut world));
    assert_eq!(world.up("s").len(), 1);
    assert_ne!(world.up("s")[0].node_id, *home);
}

#[test]
fn recreated_singleton_service_does_not_start_while_its_old_task_may_still_run() {
    for removes_node in [false, true] {
        let mut world = World::new(2, 0);
        world.add_service("s", single(1)).unwrap();
        world.ticks(8);
        let node = world.up("s")[0].node_id.clone();
        world.cut(&node);
        world.remove_service("s").unwrap();
        let mut spec = single(1);
        spec.annotations.name = "s".into();
        let recreated = skep_cluster_model::Service { id: "again".into(), spec, spec_version: 1, ..Default::default() };
        world.apply(vec![skep_cluster_store::create(recreated)]);
        if removes_node {
            world.apply(vec![remove(ObjectKind::Node, node.as_str())]);
        }
        let mut slots = Slots::default();
        slots.0.extend(world.view.tasks().values().map(|task| (task.id.to_string(), task.slot)));
        (0..60).for_each(|_| slots.tick(&mut world));
        assert_eq!(world.up("again").len(), 1);
    }
}

#[test]
fn task_on_partitioned_node_is_not_rescheduled_after_service_becomes_singleton() {
    let mut world = World::new(2, 0);
    let mut spec = single(1);
    spec.task.single = false;
    world.add_service("s", spec).unwrap();
    let mut slots = Slots::default();
    (0..8).for_each(|_| slots.tick(&mut world));
    let home = world.up("s")[0].node_id.to_string();
    world.cut(&home);
    world.update_service("s", |spec| spec.task.single = true).unwrap();
    (0..120).for_each(|_| slots.tick(&mut world));
    assert_eq!(world.running().into_values().collect::<Vec<_>>(), std::slice::from_ref(&home));
    let waiting = world.view.tasks_of_service("s").find(|task| task.is_desired_to_run()).unwrap();
    assert!(waiting.waits_out.starts_with(&format!("waits until node {home} answers")), "{}", waiting.waits_out);
    world.heal(&home);
    (0..20).for_each(|_| slots.tick(&mut world));
    assert_eq!(world.up("s").len(), 1);
}

#[test]
fn task_is_not_rescheduled_if_node_disconnects_before_confirming_singleton_mode() {
    let mut world = World::new(2, 0);
    let mut spec = single(1);
    spec.task.single = false;
    world.add_service("s", spec).unwrap();
    let mut slots = Slots::default();
    (0..8).for_each(|_| slots.tick(&mut world));
    let home = world.up("s")[0].node_id.to_string();
    // The node is unreachable, but the leader has not noticed yet.
    world.cut_off.insert(home.clone());
    world.update_service("s", |spec| spec.task.single = true).unwrap();
    (0..3).for_each(|_| slots.tick(&mut world));
    world.cut(&home);
    (0..120).for_each(|_| slots.tick(&mut world));
    assert_eq!(world.running().into_values().collect::<Vec<_>>(), std::slice::from_ref(&home));
    world.heal(&home);
    (0..20).for_each(|_| slots.tick(&mut world));
    let tasks = world.up("s");
    assert!(tasks.len() == 1 && tasks[0].stops_on_lease_expiry());
    world.cut(&home);
    (0..60).for_each(|_| slots.tick(&mut world));
    assert_eq!(world.up("s").len(), 1);
    assert_ne!(world.up("s")[0].node_id, *home);
}

#[test]
fn pinned_single_task_runs_on_until_its_node_answers_or_is_removed() {
    for is_removed in [false, true] {
        let (mut world, mut slots, mut spec) = (World::with_disks(2, 0), Slots::default(), stateful(1));
        spec.task.single = true;
        world.add_service("s", spec).unwrap();
        (0..12).for_each(|_| slots.tick(&mut world));
        let original = world.running();
        world.cut("node0");
        (0..120).for_each(|_| slots.tick(&mut world));
        assert_eq!(world.running(), original);

        // The node cannot learn that the pin is gone.
        world.update_service("s", |spec| spec.no_volume_affinity = true).unwrap();
        world.pass(3 * 24 * 3600 * SECOND);
        (0..120).for_each(|_| slots.tick(&mut world));
        assert_eq!(world.running(), original);
        if is_removed {
            let remove_node = |world: &mut World, force| {
                let request = Request::new(RemoveNodeRequest { r#ref: "node0".into(), force });
                world.call_control(|control| Control::remove_node(control, request).now_or_never())
            };
            assert!(remove_node(&mut world, false).unwrap_err().message().contains("may still run s.1"));
            world.machines.insert("node0".into(), Machine::new("node0"));
            remove_node(&mut world, true).unwrap();
        } else {
            world.heal("node0");
        }
        (0..60).for_each(|_| slots.tick(&mut world));
        let tasks = world.up("s");
        assert!(tasks.len() == 1 && tasks[0].stops_on_lease_expiry(), "{tasks:?}");
    }
}

#[test]
fn forward_clock_jump_does_not_shorten_failover_delay_of_singleton_service() {
    let mut world = World::new(2, 0);
    world.add_service("s", single(1)).unwrap();
    let mut slots = Slots::default();
    (0..8).for_each(|_| slots.tick(&mut world));
    let home = world.up("s")[0].node_id.to_string();
    world.cut(&home);
    (0..5).for_each(|_| slots.tick(&mut world));
    world.set_clock_forward(3600 * SECOND);
    (0..20).for_each(|_| slots.tick(&mut world));
    assert!(world.up("s").is_empty());
    (0..30).for_each(|_| slots.tick(&mut world));
    assert_eq!(world.up("s").len(), 1);
}

#[test]
fn backward_clock_jump_does_not_extend_failover_delay_of_singleton_service() {
    for removes_node in [false, true] {
        let mut world = World::new(2, 0);
        world.add_service("s", single(1)).unwrap();
        world.change_leader(3600 * SECOND);
        let mut slots = Slots::default();
        (0..8).for_each(|_| slots.tick(&mut world));
        let home = world.up("s")[0].node_id.to_string();
        world.cut(&home);
        if removes_node {
            world.apply(vec![remove(ObjectKind::Node, home.as_str())]);
        }
        (0..5).for_each(|_| slots.tick(&mut world));
        world.set_clock_back(3600 * SECOND);
        (0..20).for_each(|_| slots.tick(&mut world));
        assert!(world.up("s").is_empty());
        (0..30).for_each(|_| slots.tick(&mut world));
        assert_eq!(world.up("s").len(), 1);
    }
}

#[test]
fn replacement_delay_of_a_singleton_task_is_recomputed_after_a_clock_change() {
    let mut world = World::new(4, 0);
    let mut slots = Slots::default();
    world.add_service("s", single(2)).unwrap();
    for node in ["node1", "node0"] {
        world.cut(node);
        slots.tick(&mut world);
    }
    world.cut_off.insert("node3".into());
    world.apply(vec![remove(ObjectKind::Node, "node3")]);
    (0..3).for_each(|_| slots.tick(&mut world));
    // `World` compares each decision with that of a new leader.
    world.set_clock_forward(0);
    (0..3).for_each(|_| slots.tick(&mut world));
}

#[test]
fn singleton_task_stopped_by_its_partitioned_node_restarts_under_on_failure_policy() {
    let mut world = World::new(1, 0);
    let mut spec = single(1);
    let condition = RestartCondition::OnFailure;
    spec.task.restart = Some(RestartPolicy { condition, ..RestartPolicy::default() });
    world.add_service("s", spec).unwrap();
    world.ticks(8);
    // The partition is too short for the leader to notice.
    world.cut_off.insert("node0".into());
    world.ticks(17);
    assert!(world.running().is_empty());
    world.cut_off.clear();
    world.ticks(15);
    assert_eq!(world.up("s").len(), 1);
}

#[derive(Debug, Clone)]
enum Event {
    Scale(u64),
    Image(usize),
    Cut(usize),
    Clock(i64),
    Heal(usize),
    Drain(usize),
    Activate(usize),
    Remove,
    Leader(i64),
    Wait(usize),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (0..4_u64).prop_map(Event::Scale),
        (0..3_usize).prop_map(Event::Image),
        (0..4_usize).prop_map(Event::Cut),
        (0..100_i64).prop_map(Event::Clock),
        (0..4_usize).prop_map(Event::Heal),
        (0..4_usize).prop_map(Event::Drain),
        (0..4_usize).prop_map(Event::Activate),
        Just(Event::Remove),
        (0..100_i64).prop_map(Event::Leader),
        (1..40_usize).prop_map(Event::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn single_slot_never_runs_two_tasks_under_random_events(events in proptest::collection::vec(event(), 1..25)) {
        let mut world = World::new(4, 0);
        let mut slots = Slots::default();
        world.add_service("s", single(2)).unwrap();
        for event in events {
            let name = |node: usize| format!("node{node}");
            match event {
                Event::Scale(replicas) => world.update_service("s", scale(replicas)).unwrap(),
                Event::Image(index) => world.update_service("s", image(["v0", "v1", "v2"][index])).unwrap(),
                Event::Cut(node) => world.cut(&name(node)),
                Event::Clock(ahead) => world.set_clock_forward(ahead * SECOND),
                Event::Heal(node) => world.heal(&name(node)),
                Event::Drain(node) => world.set_availability(&name(node), NodeAvailability::Drain).unwrap_or_default(),
                Event::Activate(node) => world.set_availability(&name(node), NodeAvailability::Active).unwrap_or_default(),
                Event::Remove => {
                    world.cut_off.insert(name(3));
                    world.apply(vec![remove(ObjectKind::Node, "node3")]);
                }
                Event::Leader(ahead) => world.change_leader(ahead * SECOND),
                Event::Wait(ticks) => (0..ticks).for_each(|_| slots.tick(&mut world)),
            }
            slots.tick(&mut world);
        }
        for node in 0..3 {
            world.heal(&format!("node{node}"));
            world.set_availability(&format!("node{node}"), NodeAvailability::Active).unwrap();
        }
        world.update_service("s", scale(3)).unwrap();
        world.update_service("s", image("v9")).unwrap();
        (0..200).for_each(|_| slots.tick(&mut world));
        prop_assert_eq!(world.images("s"), BTreeMap::from([("v9".to_owned(), 3)]));
    }
}

/// A connection that reaches no manager.
struct Nowhere;

#[async_trait]
impl ManagerLink for Nowhere {
    async fn channel(&self, _: ConnectionKind) -> Result<Channel, ConnectError> {
        Err(ConnectError("nobody is there".into()))
    }

    fn failed(&self) {}
}

#[tokio::test]
async fn restarted_agent_without_managers_stops_only_singleton_tasks() {
    let state = tempfile::tempdir().unwrap();
    let (host, clock) = (Machine::new("alone"), ManualClock::starting_at(1_000_000_000_000));
    std::fs::create_dir(state.path().join("tasks")).unwrap();
    for (id, single) in [("one", true), ("many", false)] {
        let running = api::TaskState::Running.into();
        let task = api::Task {
            id: id.into(),
            spec: Some(api::TaskSpec { single, ..Default::default() }),
            status: Some(api::TaskStatus { state: running, ..Default::default() }),
            desired_state: running,
            ..Default::default()
        };
        std::fs::write(state.path().join("tasks").join(id), task.encode_to_vec()).unwrap();
        host.with(id, |container| (container.running, container.started) = (true, true));
    }
    std::fs::write(state.path().join("lease"), (clock.now_ns() + 9 * SECOND).to_string()).unwrap();
    let stop = CancellationToken::new();
    let agent = Agent::new(AgentConfig {
        node_id: "alone".into(),
        state_dir: state.path().into(),
        run_dir: state.path().into(),
        executor: Arc::new(host.clone()),
        managers: Arc::new(Nowhere),
        data_path_addr: "192.168.1.1".into(),
        session: watch::Sender::new(None),
        session_error: watch::Sender::new(None),
        health: skep_cluster_agent::HealthState::default(),
        authority: watch::Sender::default(),
        drain: Duration::ZERO,
        timing: Timing::default(),
        env: AgentEnv::simulated(Arc::new(clock.clone()), Arc::new(SystemRng)),
    });
    let working = tokio::spawn(agent.run(stop.clone()));
    clock.advance(Duration::from_secs(8));
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(host.running().len(), 2);
    for _ in 0..6000 {
        clock.advance(Duration::from_millis(500));
        tokio::time::sleep(Duration::from_millis(10)).await;
        if host.running().len() < 2 {
            break;
        }
    }
    assert_eq!(host.running(), ["many"]);
    stop.cancel();
    clock.advance(Duration::from_secs(60));
    working.await.unwrap().unwrap();
}
