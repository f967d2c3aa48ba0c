//! A swarm keeps working while a manager runs the previous release, which is never sent a field that it does not know.

use std::collections::BTreeMap;

use prost::Message as _;
use protox::prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};
use skep_cluster_model::testing::{Fate, image, on_network, published, replicated};
use skep_cluster_model::version::{LEVEL, PREVIOUS_LEVEL};
use skep_cluster_model::{
    Dependency, DependencyCondition, Mode, NodeAvailability, RestartCondition, RestartPolicy, ServiceSpec, TaskReason,
    TaskState, UpdateConfig, UpdateDetails, UpdateFailureAction, UpdateStatus,
};

use crate::*;

/// The parts of a message that its reader does not know.
fn unknown(message: &DynamicMessage) -> Vec<String> {
    let name = message.descriptor().name().to_owned();
    let direct = message.unknown_fields().map(|field| format!("{name}.{}", field.number()));
    let inner = message.fields().flat_map(|(_, value)| match value {
        Value::Message(inner) => unknown(inner),
        Value::List(all) => all.iter().filter_map(Value::as_message).flat_map(unknown).collect(),
        Value::Map(all) => all.values().filter_map(Value::as_message).flat_map(unknown).collect(),
        _ => Vec::new(),
    });
    direct.chain(inner).collect()
}

/// The fields of the state that a manager of the previous release would stop at.
fn unknown_to_the_previous_release(world: &World) -> Vec<String> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/formats/previous");
    let compiled = protox::compile(["node.proto"], [directory]).unwrap();
    let pool = DescriptorPool::from_file_descriptor_set(compiled).unwrap();
    let snapshot = pool.get_message_by_name("skep.v1.StoreSnapshot").unwrap();
    unknown(&DynamicMessage::decode(snapshot, world.view.to_snapshot().encode_to_vec().as_slice()).unwrap())
}

#[test]
fn swarm_works_with_a_manager_of_the_previous_release() {
    let mut world = World::at_level(3, 0, PREVIOUS_LEVEL);
    world.add_network("app", false);
    world.add_service("web", published(on_network(replicated(4, "x"), "app"), 8080)).unwrap();
    world.add_service("everywhere", ServiceSpec { mode: Mode::Global, ..replicated(1, "x") }).unwrap();
    world.ticks(8);
    assert_eq!((world.up("web").len(), world.up("everywhere").len()), (4, 3));
    assert_eq!(unknown_to_the_previous_release(&world), Vec::<String>::new());

    world.update_service("web", image("y")).unwrap();
    world.ticks(60);
    assert_eq!(world.images("web"), BTreeMap::from([("y".to_owned(), 4)]));
    world.roll_back_service("web").unwrap();
    world.ticks(60);
    assert_eq!(world.images("web"), BTreeMap::from([("x".to_owned(), 4)]));

    world.cut("node0");
    world.set_availability("node1", NodeAvailability::Drain).unwrap();
    world.ticks(60);
    assert_eq!(world.up("web").iter().filter(|task| task.node_id == "node2").count(), 4);
    assert_eq!(unknown_to_the_previous_release(&world), Vec::<String>::new());
}

/// Ticks, and returns the details that the update of `web` has had. Each must also follow from the message alone.
fn update_details_seen(world: &mut World) -> Vec<UpdateDetails> {
    let mut seen = Vec::new();
    for _ in 0..60 {
        world.tick();
        if let Some(status) = world.view.services()["web"].update_status.clone() {
            let view = skep_cluster_api::UpdateStatus { details: None, ..status.clone().into() };
            assert_eq!(UpdateStatus::from(view), status);
            seen.push(status.details);
        }
    }
    seen
}

fn running_web(level: u32, failure_action: UpdateFailureAction) -> World {
    let mut world = World::at_level(1, 0, level);
    world.set_fate("bad", Fate::Fails);
    let update = Some(UpdateConfig { failure_action, ..UpdateConfig::default() });
    world.add_service("web", ServiceSpec { update, ..replicated(1, "x") }).unwrap();
    world.ticks(8);
    world
}

#[test]
fn details_of_an_update_are_recovered_from_its_message() {
    for action in [UpdateFailureAction::Pause, UpdateFailureAction::Rollback] {
        let rolls_back = action == UpdateFailureAction::Rollback;
        let world = &mut running_web(LEVEL, action);
        world.update_service("web", image("bad")).unwrap();
        let last = update_details_seen(world).pop().unwrap();
        assert_eq!((last.failed_task_id.is_some(), last.rollback_cause.is_some()), (true, rolls_back));

        let world = &mut running_web(LEVEL, action);
        world.set_fate("db", Fate::NeverReady);
        let mut db = replicated(1, "db");
        db.task.restart = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
        world.add_service("db", db).unwrap();
        let after = vec![Dependency { service: "db".into(), condition: DependencyCondition::Healthy.into() }];
        world
            .update_service("web", |spec| (spec.after, spec.task.container.image) = (after.clone(), "y".into()))
            .unwrap();
        assert!(update_details_seen(world).pop().unwrap().dependency_wait.is_some());
        fail_task(world, "db", "no space; giving up");
        let last = update_details_seen(world).pop().unwrap();
        assert_eq!((last.resumes_by_itself, last.rollback_cause.is_some()), (!rolls_back, rolls_back));
    }
}

fn fail_task(world: &mut World, image: &str, error: &str) {
    let task = world.view.tasks().values().find(|task| task.spec.container.image == image).unwrap();
    let failed = task.with_later_state(TaskState::Failed, "failed", world.now_ns()).unwrap();
    world.apply(vec![skep_cluster_store::update(failed.with_error(TaskReason::Unhealthy, error))]);
}

#[test]
fn output_of_a_failed_health_check_does_not_steer_the_update() {
    for level in [PREVIOUS_LEVEL, LEVEL] {
        let world = &mut running_web(level, UpdateFailureAction::Pause);
        world.set_fate("y", Fate::NeverReady);
        world.update_service("web", image("y")).unwrap();
        world.ticks(8);
        let output = "the app waits for service db; retrying";
        fail_task(world, "y", output);
        world.ticks(8);
        let message = &world.view.services()["web"].update_status.as_ref().unwrap().message;
        assert!(message.starts_with("update paused") && message.ends_with(output), "{message}");
    }
}
