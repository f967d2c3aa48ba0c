//! Simulation tests of all service features in any combination, while nodes fail and the user keeps changing the
//! service.

use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use skep_cluster_model::testing::{Fate, image, on_network, published, replicated, scale};
use skep_cluster_model::{
    Mode, NodeAvailability, Phase, Service, ServiceSpec, Task, UpdateConfig, UpdateFailureAction, UpdateOrder,
    UpdateState,
};

use super::volumes::separate;
use crate::*;

/// The number of nodes that events affect. The other nodes have capacity for all tasks and one more.
const FAULTY_NODE_COUNT: usize = 3;
const SPARE: usize = 4;

const NETWORKS: [&str; 2] = ["a", "b"];
const WORKING_IMAGES: [&str; 3] = ["v0", "v1", "v2"];
const BAD: [(&str, Fate); 3] = [("fails", Fate::Fails), ("missing", Fate::IsRejected), ("ill", Fate::NeverReady)];

#[derive(Debug, Clone)]
enum Event {
    Image(&'static str),
    Scale(u64),
    Limit(i64),
    Network(&'static str),
    Port(u32),
    Promote,
    Abort,
    RollBack,
    Rebalance,
    Cut(String),
    Heal(String),
    Set(String, NodeAvailability),
    NewLeader,
}

/// Random events, each with the number of seconds that pass after it.
fn events(images: Vec<&'static str>) -> impl Strategy<Value = Vec<(Event, usize)>> {
    let node = || (0..FAULTY_NODE_COUNT).prop_map(|number| format!("node{number}"));
    let availability = select(vec![NodeAvailability::Active, NodeAvailability::Pause, NodeAvailability::Drain]);
    let event = prop_oneof![
        4 => select(images).prop_map(Event::Image),
        1 => (1..=3_u64).prop_map(Event::Scale),
        1 => (1..=2_i64).prop_map(Event::Limit),
        1 => select(&NETWORKS[..]).prop_map(Event::Network),
        1 => select(vec![0, 8080, 9090]).prop_map(Event::Port),
        4 => select(vec![Event::Promote, Event::Abort, Event::RollBack, Event::Rebalance, Event::NewLeader]),
        2 => node().prop_map(Event::Cut),
        1 => node().prop_map(Event::Heal),
        3 => (node(), availability).prop_map(|(node, to)| Event::Set(node, to)),
    ];
    proptest::collection::vec((event, select(vec![0, 1, 2, 3, 5, 20])), 1..10)
}

/// The placement and number of a service's tasks.
#[derive(Debug, Clone, Copy)]
struct Kind {
    is_global: bool,
    has_volume: bool,
    single: bool,
    per_node: u64,
}

prop_compose! {
    fn kinds()(
        [is_global, has_volume, single] in [proptest::bool::weighted(0.25); 3],
        per_node in 0..2_u64,
    ) -> Kind {
        Kind { is_global, has_volume, single, per_node }
    }
}

prop_compose! {
    fn configs()(
        parallelism in 0..3_u64,
        canary in 0..2_u64,
        order in select(vec![UpdateOrder::StopFirst, UpdateOrder::StartFirst]),
        failure_action in select(vec![UpdateFailureAction::Pause, UpdateFailureAction::Continue, UpdateFailureAction::Rollback]),
        max_unavailable in select(vec![None, Some(0), Some(2)]),
    ) -> UpdateConfig {
        UpdateConfig { parallelism, canary, order, failure_action, max_unavailable, ..UpdateConfig::default() }
    }
}

fn spec(kind: Kind, config: UpdateConfig) -> ServiceSpec {
    let mut spec = if kind.has_volume && !kind.is_global { separate(2) } else { replicated(2, WORKING_IMAGES[0]) };
    spec.update = Some(config);
    spec.rollback = Some(UpdateConfig { parallelism: 1, order: config.order, ..UpdateConfig::default() });
    match kind.is_global {
        true => spec.mode = Mode::Global,
        false => (spec.task.single, spec.task.placement.max_replicas_per_node) = (kind.single, kind.per_node),
    }
    spec
}

fn service(world: &World) -> &Service {
    &world.view.services()["s"]
}

fn live_through(spec: ServiceSpec, events: Vec<(Event, usize)>) -> World {
    let mut world = World::new(FAULTY_NODE_COUNT, 0);
    NETWORKS.into_iter().for_each(|name| world.add_network(name, false));
    world.add_service("s", on_network(spec, NETWORKS[0])).unwrap();
    world.ticks(8);
    (FAULTY_NODE_COUNT..FAULTY_NODE_COUNT + SPARE).for_each(|number| world.add_node(&format!("node{number}")));
    BAD.into_iter().for_each(|(image, outcome)| world.set_fate(image, outcome));
    for (event, seconds) in events {
        // The control API rejects events that are invalid in the current state.
        match event {
            Event::Image(name) => _ = world.update_service("s", image(name)),
            Event::Scale(replicas) => _ = world.update_service("s", scale(replicas)),
            Event::Limit(gib) => _ = world.update_service("s", |it| it.task.resources.limits.memory_bytes = gib << 30),
            Event::Network(name) => _ = world.update_service("s", |it| it.task.networks[0].target = name.into()),
            Event::Port(port) => {
                _ = world.update_service("s", |it| it.endpoint = published(ServiceSpec::default(), port).endpoint);
            }
            Event::Promote => _ = world.promote_service("s"),
            Event::Abort => _ = world.abort_service("s"),
            Event::RollBack => _ = world.roll_back_service("s"),
            Event::Rebalance => _ = world.rebalance("s", 1),
            Event::Cut(node) => world.cut(&node),
            Event::Heal(node) => world.heal(&node),
            Event::Set(node, to) => world.set_availability(&node, to).unwrap(),
            Event::NewLeader => world.change_leader(0),
        }
        world.ticks(seconds);
    }
    world
}

/// Whether exactly the desired tasks run, with the service's spec and on eligible nodes.
fn is_as_wanted(world: &World) -> bool {
    let service = service(world);
    let nodes = || world.view.nodes().values();
    let is_paused = |id: &str| world.view.nodes()[id].spec.availability == NodeAvailability::Pause;
    let mut desired: Vec<_> = world.view.tasks_of_service("s").filter(|task| task.is_desired_to_run()).collect();
    let count = match service.spec.mode {
        Mode::Replicated(replicas) => usize::try_from(replicas).unwrap(),
        _ => {
            desired.retain(|task| !is_paused(&task.node_id));
            nodes().filter(|node| node.may_take_tasks()).count()
        }
    };
    let is_right = |task: &&Arc<Task>| {
        let may_stay = || world.view.nodes()[task.node_id.as_str()].may_keep_tasks() || !task.waits_out.is_empty();
        let is_reached = task.is_attached_to_network(&service.spec.task.networks[0].target)
            && task.endpoint.ports == service.allocated_ports();
        task.is_running_as_desired()
            && task.spec.container.image == service.spec.task.container.image
            && is_reached
            && may_stay()
    };
    service.phase() == Phase::Idle && desired.len() == count && desired.iter().all(is_right)
}

/// Checks that the service converges. Only nodes that hold its tasks' volumes are brought back.
fn gets_there(mut world: World) -> Result<(), TestCaseError> {
    for node in (0..FAULTY_NODE_COUNT).map(|number| format!("node{number}")) {
        if service(&world).has_volume_affinity() {
            world.heal(&node);
            world.set_availability(&node, NodeAvailability::Active).unwrap();
        }
    }
    for _ in 0..60 {
        let version = world.view.version();
        world.ticks(5);
        if service(&world).update_state() == UpdateState::Canary {
            world.promote_service("s").unwrap();
        }
        prop_assert!(!service(&world).spec.task.single || world.doubles.is_empty(), "twice: {:?}", world.doubles);
        if world.view.version() == version && is_as_wanted(&world) {
            return Ok(());
        }
    }
    let tasks = world.view.tasks_of_service("s").map(|it| {
        let (image, states) = (&it.spec.container.image, (it.state(), it.desired_state));
        format!("{} {image} of {} on {}: {states:?} {}", it.slot, it.spec_version, it.node_id, it.status.err)
    });
    Err(TestCaseError::fail(format!("{:?} {:#?}", service(&world).update_status, tasks.collect::<Vec<_>>())))
}

proptest! {
    // Set `PROPTEST_RNG_SEED` for other cases, and `PROPTEST_CASES` for more.
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn valid_service_updates_converge_under_random_events(kind in kinds(), config in configs(), events in events(WORKING_IMAGES.to_vec())) {
        gets_there(live_through(spec(kind, config), events))?;
    }

    #[test]
    fn valid_service_update_converges_after_random_failed_updates(
        kind in kinds(),
        config in configs(),
        progress_deadline_ns in select(vec![0, 15 * SECOND]),
        events in events(BAD.iter().map(|(image, _)| *image).chain([WORKING_IMAGES[1]]).collect()),
    ) {
        let mut world = live_through(spec(kind, UpdateConfig { progress_deadline_ns, ..config }), events);
        let mend = |spec: &mut ServiceSpec| (spec.task.container.image, spec.update) = ("mended".into(), Some(config));
        world.update_service("s", mend).unwrap();
        gets_there(world)?;
    }
}
