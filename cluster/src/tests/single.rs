//! Tests of a single-node swarm.

use skep_cluster_api::{
    Annotations, BlobKind, ClusterSpec, CreateBlobRequest, CreateServiceRequest, GetBlobRequest, GetServiceRequest,
    InfoRequest, InitRequest, ListNetworksRequest, ListServicesRequest, RemoveServiceRequest, UpdateServiceRequest,
    service_spec,
};
use skep_cluster_transport::client::{Client, ClientError, socket_path};
use tokio_util::sync::CancellationToken;

use super::lab::{TestNode, eventually, files, is_ready, service};
use crate::node::{NodeConfig, NodeError, is_joined, run_until};

#[tokio::test(flavor = "multi_thread")]
async fn single_node_inits_swarm_runs_service_and_leaves() {
    let mut node = TestNode::start("one");
    let client = node.client().await;
    let refused = client.list_services(ListServicesRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("Use \"skep swarm init\" or \"skep swarm join\""), "{refused:?}");

    let spec = Some(ClusterSpec { dispatcher_heartbeat_ns: 10_000_000, ..ClusterSpec::default() });
    let hasty = InitRequest { listen_addr: node.addr.clone(), spec, ..InitRequest::default() };
    let refused = client.init(hasty).await.unwrap_err();
    assert_eq!(refused.message(), "minimum heartbeat time period must be: 500ms");

    node.init().await;
    let second_init = InitRequest { listen_addr: node.addr.clone(), ..InitRequest::default() };
    let refused = client.init(second_init).await.unwrap_err();
    assert!(refused.message().starts_with("This node is already part of a swarm."), "{refused:?}");
    let (worker, manager) = node.tokens().await;
    assert!(worker.starts_with("SWMTKN-1-") && manager.starts_with("SWMTKN-1-") && worker != manager);
    assert_eq!(worker.len(), "SWMTKN-1-".len() + 50 + 1 + 25);

    node.create_service("web", 3).await.unwrap();
    eventually("three running tasks", || async { (node.running_tasks().await == Some(3)).then_some(()) }).await;
    assert_eq!(node.host.running().len(), 3);
    let networks = client.list_networks(ListNetworksRequest {}).await.unwrap().networks;
    assert_eq!(networks.len(), 1);
    assert!(networks[0].spec.as_ref().unwrap().ingress);
    let id = node.id().await;
    eventually("the node is ready", || async { node.node(&id).await.filter(is_ready) }).await;

    let refused = node.leave(false).await.unwrap_err();
    assert!(refused.message().contains("Removing the last manager erases all current state"), "{refused:?}");
    node.leave(true).await.unwrap();
    node.ended().await.unwrap();
    assert!(node.host.running().is_empty());
    assert!(!is_joined(&node.root()));
    assert_eq!(files(&node.root()), [node.root().join("swarm.lock")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn persistent_agent_can_init_new_swarm_after_leaving() {
    let mut node = TestNode::start("one");
    node.client().await;
    node.stop().await.unwrap();
    let stop = CancellationToken::new();
    let swarms = async {
        for _ in 0..2 {
            node.init().await;
            node.create_service("web", 1).await.unwrap();
            eventually("a running task", || async { (node.running_tasks().await == Some(1)).then_some(()) }).await;
            node.leave(true).await.unwrap();
            assert!(node.host.running().is_empty() && !is_joined(&node.root()));
        }
        stop.cancel();
    };
    let config = NodeConfig { stays: true, ..node.config() };
    let ((), ended) = tokio::join!(swarms, run_until(config, stop.clone()));
    ended.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn service_create_update_and_remove_use_docker_error_messages() {
    let node = TestNode::start("one");
    node.init().await;
    let client = node.client().await;
    let created = node.create_service("web", 1).await.unwrap();
    let refused = node.create_service("web", 1).await.unwrap_err();
    assert!(
        refused.message().starts_with("name conflicts with an existing object: service web already exists: "),
        "{refused}"
    );
    let refused = node.service("nope").await.unwrap_err();
    assert_eq!(refused.message(), "service nope not found");

    let stored = eventually("an allocated service", || async {
        let stored = node.service("web").await.ok()?;
        (node.running_tasks().await == Some(1)).then_some(stored)
    })
    .await;
    assert_eq!(stored.id, created.id);
    let version = stored.meta.unwrap().version;
    let mut spec = service("web", 2);
    let request = |version, spec| UpdateServiceRequest { r#ref: "web".into(), version, spec, ..Default::default() };
    let refused = client.update_service(request(version + 1000, Some(spec.clone()))).await.unwrap_err();
    assert!(refused.message().starts_with("update out of sequence: service web was changed"), "{refused}");
    let updated = client.update_service(request(version, Some(spec.clone()))).await.unwrap();
    let updated = updated.service.unwrap();
    assert_eq!(updated.previous_spec.unwrap().mode, service("web", 1).mode);
    eventually("two running tasks", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;

    spec.mode = Some(service_spec::Mode::Global(Default::default()));
    let version = node.service("web").await.unwrap().meta.unwrap().version;
    let refused = client.update_service(request(version, Some(spec))).await.unwrap_err();
    assert!(refused.message().starts_with("service mode change is not allowed: remove service web"), "{refused}");

    client.remove_service(RemoveServiceRequest { r#ref: "web".into() }).await.unwrap();
    let refused = client.get_service(GetServiceRequest { r#ref: "web".into() }).await.unwrap_err();
    assert_eq!(refused.message(), "service web not found");
    client.create_service(CreateServiceRequest { spec: Some(service("web", 0)) }).await.unwrap();
    eventually("no running container", || async { node.host.running().is_empty().then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_agent_recovers_state_and_adopts_containers() {
    let mut node = TestNode::start("one");
    node.init().await;
    let created = node.create_service("web", 2).await.unwrap();
    eventually("two running tasks", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;
    let (id, before) = (node.id().await, node.host.running());
    node.kill();
    assert_eq!(node.host.running(), before, "containers do not need the agent");
    node.run();
    let found = eventually("the service", || async { node.service("web").await.ok() }).await;
    assert_eq!((found.id, found.spec), (created.id, created.spec));
    assert_eq!(node.id().await, id);
    eventually("two running tasks", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;
    assert_eq!(node.host.running(), before, "adopted, not made anew");
    node.stop().await.unwrap();
    assert_eq!(node.host.running(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn second_agent_is_rejected_and_client_reports_missing_agent() {
    let mut node = TestNode::start("one");
    node.client().await;
    let second = run_until(node.config(), CancellationToken::new()).await;
    assert!(matches!(second, Err(NodeError::Running { pid: Some(_), .. })), "{second:?}");
    node.stop().await.unwrap();
    let socket = socket_path(&node.config().run_root);
    assert!(matches!(Client::connect(&socket).await, Err(ClientError::NotRunning)));
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_preserves_state_larger_than_one_transaction() {
    let node = TestNode::start("one");
    node.init().await;
    let names: Vec<String> = (0..10).map(|index| format!("large{index}")).collect();
    for name in &names {
        let annotations = Some(Annotations { name: name.clone(), ..Annotations::default() });
        let data = vec![b'x'; 999 << 10].into();
        let kind = BlobKind::Config.into();
        let request = CreateBlobRequest { kind, annotations, data, ..CreateBlobRequest::default() };
        node.client().await.create_blob(request).await.unwrap();
    }
    let request = InitRequest { force_new_cluster: true, ..InitRequest::default() };
    node.client().await.init(request).await.unwrap();
    for name in &names {
        let request = || GetBlobRequest { kind: BlobKind::Config.into(), r#ref: name.clone() };
        eventually("the config", || async { node.client().await.get_blob(request()).await.ok() }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_with_unusable_state_directory_reports_error_and_retries() {
    let mut node = TestNode::start("one");
    node.init().await;
    node.stop().await.unwrap();
    let directory = node.root().join("swarm/worker");
    std::fs::rename(&directory, node.root().join("worker")).unwrap();
    std::fs::write(&directory, b"in the way").unwrap();
    node.run();
    let info = || async { node.client().await.info(InfoRequest {}).await.ok() };
    eventually("the reason", || async { info().await.filter(|i| i.error.contains("swarm/worker")) }).await;
    std::fs::remove_file(&directory).unwrap();
    std::fs::rename(node.root().join("worker"), &directory).unwrap();
    node.create_service("web", 1).await.unwrap();
    eventually("a running task", || async { (node.running_tasks().await == Some(1)).then_some(()) }).await;
    eventually("no complaint", || async { info().await.filter(|info| info.error.is_empty()) }).await;
}
