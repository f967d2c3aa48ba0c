//! Backward compatibility tests: the files and messages of earlier releases can still be read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::api::{ListNetworksRequest, ListServicesRequest};

use super::lab::{TestNode, eventually, files};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats").join(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_starts_from_state_files_of_first_release() {
    let mut node = TestNode::start("fixture");
    node.stop().await.unwrap();
    let (from, to) = (fixture("first"), node.root().join("swarm"));
    for file in files(&from).into_iter().filter(|file| !file.starts_with(from.join("wire"))) {
        let target = to.join(file.strip_prefix(&from).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::copy(file, target).unwrap();
    }
    // Replace the fixture's address: tests of several builds may run concurrently.
    let state = std::fs::read_to_string(to.join("state.json")).unwrap();
    std::fs::write(to.join("state.json"), state.replace("127.77.77.77:2377", &node.addr)).unwrap();
    node.run();
    let listed =
        eventually("the services", || async { node.client().await.list_services(ListServicesRequest {}).await.ok() })
            .await;
    let mut names: Vec<_> =
        listed.services.iter().map(|s| &*s.spec.as_ref().unwrap().annotations.as_ref().unwrap().name).collect();
    names.sort_unstable();
    assert_eq!(names, ["db", "last", "more1", "more2", "more3", "web"]);
    let networks = node.client().await.list_networks(ListNetworksRequest {}).await.unwrap().networks;
    assert_eq!(networks.len(), 2);
    eventually("eight running tasks", || async { (node.running_tasks().await == Some(8)).then_some(()) }).await;
    node.create_service("new", 1).await.unwrap();
}

/// Every field, enum value and RPC, with the properties that matter on the wire.
fn protocol(directory: &Path) -> BTreeMap<String, String> {
    let compiled = protox::compile(files(directory), [directory]).unwrap();
    let mut definitions = BTreeMap::new();
    for file in &compiled.file {
        for message in file.message_type.iter().flat_map(|message| std::iter::once(message).chain(&message.nested_type))
        {
            for field in &message.field {
                let kind = (field.number(), field.r#type(), field.type_name(), field.label(), field.json_name());
                definitions.insert(format!("{}.{}", message.name(), field.name()), format!("{kind:?}"));
            }
        }
        for values in &file.enum_type {
            definitions.extend(
                values
                    .value
                    .iter()
                    .map(|value| (format!("{}.{}", values.name(), value.name()), value.number().to_string())),
            );
        }
        for (service, method) in file.service.iter().flat_map(|s| s.method.iter().map(move |method| (s, method))) {
            let kind =
                (method.input_type(), method.output_type(), method.client_streaming(), method.server_streaming());
            definitions.insert(format!("{}/{}", service.name(), method.name()), format!("{kind:?}"));
        }
    }
    definitions
}

#[test]
fn swarm_protocol_stays_wire_compatible_with_earlier_releases() {
    let now = protocol(&Path::new(env!("CARGO_MANIFEST_DIR")).join("proto"));
    for release in ["first", "second", "third", "fourth"] {
        let released = protocol(&fixture(release).join("wire"));
        assert!(released.len() > 300);
        for (name, kind) in released {
            assert_eq!(now.get(&name), Some(&kind), "{name} means something else to nodes of the {release} release");
        }
    }
}
