//! Tests of the delivery of secrets and configs to tasks.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use skep_cluster_api::{
    Annotations, BlobKind, BlobReference, CreateBlobRequest, CreateServiceRequest, RemoveServiceRequest,
    ReplicatedService, ServiceSpec, UpdateBlobRequest, UpdateServiceRequest, service_spec,
};

use super::lab::{TestNode, eventually, files, service};

const VALUE: &str = "hunter2, which nobody finds on a disk";

async fn create(node: &TestNode, name: &str) {
    let annotations = Some(Annotations { name: name.into(), ..Annotations::default() });
    let kind = BlobKind::Secret.into();
    let request = CreateBlobRequest { kind, annotations, data: VALUE.into(), ..CreateBlobRequest::default() };
    node.client().await.create_blob(request).await.unwrap();
}

fn with_secret(name: &str, replicas: u64, secret: &str) -> ServiceSpec {
    let mut spec = service(name, replicas);
    let reference = BlobReference { name: secret.into(), target: secret.into(), ..BlobReference::default() };
    spec.task.as_mut().unwrap().container.as_mut().unwrap().secrets = vec![reference];
    spec
}

/// The distinct secret and config contents of the running containers.
fn handed(node: &TestNode) -> BTreeSet<Vec<u8>> {
    let running = node.host.containers().into_values().filter(|container| container.running);
    running.flat_map(|container| container.blobs).map(|secret| secret.data.to_vec()).collect()
}

fn is_on_disk(node: &TestNode) -> bool {
    let holds = |bytes: Vec<u8>| bytes.windows(VALUE.len()).any(|part| part == VALUE.as_bytes());
    files(&node.root()).iter().any(|file| std::fs::read(file).is_ok_and(holds))
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_reaches_its_tasks_and_is_never_on_disk_in_plaintext() {
    let (one, mut two) = (TestNode::start("one"), TestNode::start("two"));
    one.init().await;
    let (worker, _) = one.tokens().await;
    two.join(&worker, &one).await.unwrap();
    create(&one, "db").await;
    let request = CreateServiceRequest { spec: Some(with_secret("app", 4, "db")) };
    one.client().await.create_service(request).await.unwrap();
    eventually("four running tasks", || async { (one.running_tasks().await == Some(4)).then_some(()) }).await;
    let value = BTreeSet::from([VALUE.as_bytes().to_vec()]);
    assert_eq!((handed(&one), handed(&two)), (value.clone(), value.clone()));
    assert!(!is_on_disk(&one) && !is_on_disk(&two));

    // A killed agent loses the secret, and receives it again for future tasks.
    two.kill();
    two.run();
    let before = two.host.running();
    let mut spec = one.service("app").await.unwrap().spec.unwrap();
    spec.task.as_mut().unwrap().force_update += 1;
    spec.update = Some(Default::default());
    eventually("the update", || async {
        let version = one.service("app").await.ok()?.meta?.version;
        let request =
            UpdateServiceRequest { r#ref: "app".into(), version, spec: Some(spec.clone()), ..Default::default() };
        one.client().await.update_service(request).await.ok()
    })
    .await;
    eventually("new tasks on both nodes", || async {
        let now = two.host.running();
        let all_new = !now.is_empty() && now.iter().all(|task| !before.contains(task));
        (all_new && one.running_tasks().await == Some(4)).then_some(())
    })
    .await;
    assert_eq!(handed(&two), value);
    assert!(!is_on_disk(&two));
    one.client().await.remove_service(RemoveServiceRequest { r#ref: "app".into() }).await.unwrap();
    eventually("no running container", || async { two.host.running().is_empty().then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_update_signals_or_replaces_tasks() {
    let mut node = TestNode::start("one");
    node.init().await;
    create(&node, "db").await;
    for (name, on_change) in [("follows", "signal=HUP"), ("rolls", "")] {
        let mut spec = with_secret(name, 1, "db");
        spec.task.as_mut().unwrap().container.as_mut().unwrap().secrets[0].on_change = on_change.into();
        node.client().await.create_service(CreateServiceRequest { spec: Some(spec) }).await.unwrap();
    }
    eventually("two running tasks", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;
    let before = node.host.running();
    let request = |data: &str, on_change: &str| {
        let (data, on_change) = (data.as_bytes().to_vec().into(), on_change.into());
        UpdateBlobRequest { kind: BlobKind::Secret.into(), r#ref: "db".into(), data, on_change, ..Default::default() }
    };
    node.client().await.update_blob(request("new", "")).await.unwrap();
    let host = node.host.clone();
    let updated_tasks = |signal_count: usize, value: &'static str| {
        let running = host.containers().into_iter().filter(|(_, container)| container.running);
        let running: Vec<_> = running.collect();
        let all_new = running.len() == 2 && running.iter().all(|(_, container)| container.blobs[0].data == value);
        let signals: Vec<_> = running.iter().flat_map(|(_, container)| container.signals.clone()).collect();
        (all_new && signals == vec!["HUP"; signal_count])
            .then(|| running.into_iter().map(|(id, _)| id).collect::<Vec<_>>())
    };
    let after = eventually("the new version", || async { updated_tasks(1, "new") }).await;
    assert_eq!(before.iter().filter(|task| after.contains(task)).count(), 1, "one goes on, one is another");

    // An update that arrives while the agent is down is signalled once after it restarts.
    node.kill();
    node.run();
    eventually("the agent", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;
    node.client().await.update_blob(request("newer", "")).await.unwrap();
    let before = eventually("the newer version", || async { updated_tasks(2, "newer") }).await;

    // This time both tasks are signalled, and neither is replaced.
    node.client().await.update_blob(request("newest", "signal=HUP")).await.unwrap();
    assert_eq!(eventually("the newest version", || async { updated_tasks(4, "newest") }).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_password_stays_off_disk_and_its_change_replaces_no_task() {
    let mut node = TestNode::start("login");
    node.init().await;
    let header = |password: &str| URL_SAFE.encode(format!(r#"{{"username":"me","password":"{password}"}}"#));
    let with_login = |mut spec: ServiceSpec, password: &str| {
        spec.task.as_mut().unwrap().container.as_mut().unwrap().registry_auth = header(password);
        spec
    };
    let request = CreateServiceRequest { spec: Some(with_login(service("app", 2), "one")) };
    let created = node.client().await.create_service(request).await.unwrap().service.unwrap();
    eventually("two running tasks", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;
    let pulled = |node: &TestNode| -> BTreeMap<String, String> {
        let containers = node.host.containers().into_iter().filter(|(_, container)| container.running);
        containers.map(|(task, container)| (task.to_string(), container.registry_auth)).collect()
    };
    let before = pulled(&node);
    assert!(before.values().all(|auth| *auth == header("one")), "{before:?}");
    let stored = created.spec.clone().unwrap();
    assert_eq!(stored.task.as_ref().unwrap().container.as_ref().unwrap().registry_auth, "");
    let request = UpdateServiceRequest {
        r#ref: "app".into(),
        version: created.meta.unwrap().version,
        spec: Some(with_login(stored.clone(), "two")),
        ..UpdateServiceRequest::default()
    };
    let changed = node.client().await.update_service(request).await.unwrap().service.unwrap();
    assert_eq!((changed.spec.as_ref(), changed.previous_spec), (Some(&stored), None), "nothing to update");
    // The next task pulls with the new password; running tasks are not replaced.
    let mut spec = stored;
    spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService { replicas: 3 }));
    let version = changed.meta.unwrap().version;
    let request = UpdateServiceRequest { r#ref: "app".into(), version, spec: Some(spec), ..Default::default() };
    node.client().await.update_service(request).await.unwrap();
    eventually("three running tasks", || async { (node.running_tasks().await == Some(3)).then_some(()) }).await;
    let after = pulled(&node);
    assert!(before.iter().all(|task| after.get(task.0) == Some(task.1)), "{after:?}");
    assert!(after.values().any(|auth| *auth == header("two")));
    node.stop().await.unwrap();
    let is_written = |password: &str| {
        let text = header(password);
        let holds = |bytes: Vec<u8>| bytes.windows(text.len()).any(|part| part == text.as_bytes());
        files(&node.root()).iter().any(|file| std::fs::read(file).is_ok_and(holds))
    };
    assert!(!is_written("one") && !is_written("two"));
}
