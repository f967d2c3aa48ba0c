//! Backward compatibility tests: the files and messages of earlier releases can still be read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_cluster_api::{ListNetworksRequest, ListServicesRequest};

use super::lab::{TestNode, eventually, files};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats").join(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_starts_from_state_files_of_first_release() {
    let mut node = TestNode::start("fixture");
    node.stop().await.unwrap();
    let (from, to) = (fixture("first"), node.root().join("swarm"));
    for file in files(&from) {
        let target = to.join(file.strip_prefix(&from).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::copy(file, target).unwrap();
    }
    // Replace the fixture's address: tests of several builds may run concurrently.
    let state = std::fs::read_to_string(to.join("state.json")).unwrap();
    std::fs::write(to.join("state.json"), state.replace("127.77.77.77:2377", &node.addr)).unwrap();
    node.run();
    let listed = eventually("the services", || async {
        node.client().await.list_services(ListServicesRequest::default()).await.ok()
    })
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

/// Every field, enum value and RPC, with the properties that matter on the wire. A name is not among them. A reserved field is `None`.
fn protocol(directory: &Path) -> BTreeMap<String, Option<String>> {
    let compiled = protox::compile(files(directory), [directory]).unwrap();
    let mut definitions = BTreeMap::new();
    for file in &compiled.file {
        for message in &file.message_type {
            for field in &message.field {
                // The type of a map's entries is named after the field, so its fields stand for it.
                let entries = message
                    .nested_type
                    .iter()
                    .find(|nested| field.type_name().ends_with(&format!(".{}", nested.name())));
                let types = entries.map_or(vec![field], |entries| entries.field.iter().collect());
                let kind = (Vec::from_iter(types.iter().map(|it| (it.r#type(), it.type_name()))), field.label());
                definitions.insert(format!("{}.{}", message.name(), field.number()), Some(format!("{kind:?}")));
            }
            for number in message.reserved_range.iter().flat_map(|range| range.start()..range.end()) {
                definitions.insert(format!("{}.{number}", message.name()), None);
            }
        }
        for (values, value) in file.enum_type.iter().flat_map(|it| it.value.iter().map(move |value| (it, value))) {
            definitions.insert(format!("{}.{}", values.name(), value.name()), Some(value.number().to_string()));
        }
        for (service, method) in file.service.iter().flat_map(|s| s.method.iter().map(move |method| (s, method))) {
            let kind =
                (method.input_type(), method.output_type(), method.client_streaming(), method.server_streaming());
            definitions.insert(format!("{}/{}", service.name(), method.name()), Some(format!("{kind:?}")));
        }
    }
    definitions
}

/// Each release has passed this test against the one before, so no number that any of them has stored gets another meaning.
#[test]
fn swarm_protocol_stays_wire_compatible_with_the_previous_release() {
    let now = protocol(&Path::new(env!("CARGO_MANIFEST_DIR")).join("proto"));
    let mut released = protocol(&fixture("previous"));
    // Only peers that are refused now have used these, or only a field that is reserved now has held them.
    let unused = ["VolumeSurvey.", "ListBackupsResponse.", "VolumeControl/ListBackups", "RouteFailure."];
    released.retain(|name, _| !unused.iter().any(|prefix| name.starts_with(prefix)));
    assert!(released.len() > 1000);
    for (name, kind) in released {
        let current = now.get(&name).unwrap_or_else(|| panic!("{name} is gone: reserve its number"));
        assert!(current.is_none() || *current == kind, "{name} means something else to the previous release");
    }
}
