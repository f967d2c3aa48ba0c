//! Mixed-version simulation tests: a swarm keeps working while one manager runs the first release, which is never sent
//! fields that it does not know.

use std::collections::BTreeMap;

use prost::Message as _;
use protox::prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};

use super::*;
use crate::api::StoreTransaction;
use crate::model::{Mode, NodeAvailability, Service, ServiceSpec, Task};
use crate::store::create;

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

/// The service and task fields that a manager of the first release would drop.
fn unknown_to_the_first(world: &World) -> Vec<String> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/first/wire");
    let compiled = protox::compile(["node.proto"], [directory]).unwrap();
    let pool = DescriptorPool::from_file_descriptor_set(compiled).unwrap();
    let services = world.view.services().values().map(|service| create(Service::clone(service)));
    let tasks = world.view.tasks().values().map(|task| create(Task::clone(task)));
    let actions = services.chain(tasks).collect();
    let written = StoreTransaction { actions, ..StoreTransaction::default() }.encode_to_vec();
    let transaction = pool.get_message_by_name("skep.v1.StoreTransaction").unwrap();
    unknown(&DynamicMessage::decode(transaction, written.as_slice()).unwrap())
}

#[test]
fn swarm_works_with_manager_of_first_release() {
    let mut world = World::new(3, 0);
    world.store.enforce_schema_level();
    world.add_network("app", false);
    world.add_service("web", published(on_network(replicated(4, "x"), "app"), 8080)).unwrap();
    world.add_service("everywhere", ServiceSpec { mode: Mode::Global, ..replicated(1, "x") }).unwrap();
    world.ticks(8);
    assert_eq!((world.up("web").len(), world.up("everywhere").len()), (4, 3));
    assert_eq!(unknown_to_the_first(&world), Vec::<String>::new());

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
    assert_eq!(unknown_to_the_first(&world), Vec::<String>::new());

    let mut newer = replicated(1, "x");
    newer.task.single = true;
    let refused = world.add_service("newer", newer).unwrap_err();
    assert!(refused.message().contains("has to wait until every manager runs a release"), "{refused}");
}
