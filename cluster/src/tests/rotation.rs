//! Tests of root CA rotation in a running swarm.

use std::sync::Arc;

use skep_cluster_api::ca_client::CaClient;
use skep_cluster_api::control_client::ControlClient;
use skep_cluster_api::{
    GetClusterRequest, GetRootCaRequest, ListNodesRequest, Node, NodeRole, RemoveNodeRequest, RootCa, RotateRoot,
    UpdateClusterRequest,
};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_transport::{Credentials, Peers, Tls};
use skep_common::ErrorKind;

use super::lab::{TestNode, eventually, is_ready, swarm};

async fn root(node: &TestNode) -> Option<RootCa> {
    node.client().await.get_cluster(GetClusterRequest {}).await.ok()?.cluster?.root_ca
}

async fn rotate(node: &TestNode, next: RotateRoot) -> Result<(), skep_cluster_model::error::Error> {
    let request = UpdateClusterRequest { rotate_root: Some(next), ..UpdateClusterRequest::default() };
    let changed = node.client().await.update_cluster(request).await?.cluster.unwrap().root_ca.unwrap();
    assert!(changed.signer().key_pem.is_empty(), "the next root's key must never leave the managers");
    Ok(())
}

/// Returns the new root once the old root has been dropped.
async fn replaced(node: &TestNode, previous: &RootCa) -> RootCa {
    eventually("the former root is dropped", || async {
        root(node).await.filter(|root| root.next().is_none() && root.cert_digest != previous.cert_digest)
    })
    .await
}

async fn all_follow(node: &TestNode) {
    eventually("every node trusts the new root alone", || async {
        let desired = root(node).await?.desired_node_authority();
        let nodes = node.nodes().await.ok()?;
        let follows = |node: &Node| node.authority.as_ref() == Some(&desired) && is_ready(node);
        nodes.iter().all(follows).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn root_ca_rotation_keeps_tasks_running_and_revokes_old_credentials() {
    let managers = swarm(&["m1", "m2", "m3"]).await;
    let (old_token, _) = managers[0].tokens().await;
    let worker = TestNode::start("w1");
    worker.join(&old_token, &managers[1]).await.unwrap();
    managers[0].create_service("web", 4).await.unwrap();
    eventually("the tasks run", || async { (managers[0].running_tasks().await == Some(4)).then_some(()) }).await;
    let previous = root(&managers[0]).await.unwrap();
    let certificates = worker.root().join("swarm/certificates");
    let (old_root, old_pem) = (
        std::fs::read(certificates.join("root-ca.crt")).unwrap(),
        std::fs::read(managers[2].root().join("swarm/certificates/node.pem")).unwrap(),
    );
    let clock = AgentEnv::system().clock;
    // Connect with the old certificate, once before the rotation and once after.
    let stolen = || {
        let tls = Tls::new(Credentials::from_pem(&old_root, &old_pem, &old_pem, &clock).unwrap());
        Peers::new(Arc::new(tls), Timing::default(), clock.clone()).channel(&managers[0].addr).unwrap()
    };
    let before = stolen();
    ControlClient::new(before.clone()).list_nodes(ListNodesRequest {}).await.unwrap();

    rotate(&managers[1], RotateRoot::default()).await.unwrap();
    let new = replaced(&managers[0], &previous).await;
    all_follow(&managers[0]).await;
    for node in managers.iter().chain([&worker]) {
        let trusted = std::fs::read(node.root().join("swarm/certificates/root-ca.crt")).unwrap();
        assert_eq!(trusted, new.cert_pem, "nothing is left of the former root");
    }
    assert_eq!(managers[0].running_tasks().await, Some(4));
    assert!(ControlClient::new(before).list_nodes(ListNodesRequest {}).await.is_err());
    assert!(ControlClient::new(stolen()).list_nodes(ListNodesRequest {}).await.is_err());
    assert!(CaClient::new(stolen()).get_root_ca(GetRootCaRequest {}).await.is_err());

    let newcomer = TestNode::start("w2");
    let refused = newcomer.join(&old_token, &managers[0]).await.unwrap_err();
    assert!(refused.message().starts_with("remote CA does not match fingerprint"), "{refused:?}");
    let (token, _) = managers[0].tokens().await;
    assert_eq!(newcomer.join(&token, &managers[2]).await.unwrap(), NodeRole::Worker);
    all_follow(&managers[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn root_ca_rotation_survives_leader_change_and_waits_for_offline_node() {
    let mut managers = swarm(&["m1", "m2", "m3"]).await;
    let (token, _) = managers[0].tokens().await;
    let mut workers = [TestNode::start("w1"), TestNode::start("w2")];
    for worker in &workers {
        worker.join(&token, &managers[0]).await.unwrap();
    }
    let previous = root(&managers[0]).await.unwrap();
    let lost = workers[1].id().await;
    for worker in &mut workers {
        worker.stop().await.unwrap();
    }
    rotate(&managers[0], RotateRoot::default()).await.unwrap();
    eventually("the managers have new certificates", || async {
        let desired = root(&managers[0]).await?.desired_node_authority();
        let nodes = managers[0].nodes().await.ok()?;
        (nodes.iter().filter(|node| node.authority.as_ref() == Some(&desired)).count() == 3).then_some(())
    })
    .await;
    managers[0].kill();
    let root_now = eventually("another leads", || root(&managers[1])).await;
    assert!(root_now.next().is_some(), "a node that is away has not followed: it could not come back");

    // During the rotation, nodes still join with the old tokens.
    let newcomer = TestNode::start("w3");
    newcomer.join(&token, &managers[1]).await.unwrap();
    workers[0].run();
    managers[0].run();
    let id = workers[0].id().await;
    eventually("it comes back", || async { managers[1].node(&id).await.filter(is_ready) }).await;
    let remove = RemoveNodeRequest { r#ref: lost, force: true };
    managers[1].client().await.remove_node(remove).await.unwrap();
    replaced(&managers[1], &previous).await;
    all_follow(&managers[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn root_ca_rotation_accepts_supplied_root_and_rejects_mismatched_key() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let previous = root(&manager).await.unwrap();
    let supplied = skep_cluster_transport::pki::new_root(std::time::SystemTime::now()).unwrap();
    let other = skep_cluster_transport::pki::new_root(std::time::SystemTime::now()).unwrap();
    let next = |key: &str| RotateRoot { cert_pem: supplied.cert_pem.clone().into(), key_pem: key.to_owned().into() };
    let refused = rotate(&manager, next(&other.key_pem)).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::BadArgument);
    assert!(refused.message().starts_with("the swarm cannot use this root certificate and key: "), "{refused}");
    assert_eq!(root(&manager).await.unwrap(), previous);

    // Of several rotations in a row, the last wins.
    rotate(&manager, RotateRoot::default()).await.unwrap();
    rotate(&manager, next(&supplied.key_pem)).await.unwrap();
    eventually("the given root is the swarm's", || async {
        root(&manager).await.filter(|root| root.next().is_none() && root.cert_pem == supplied.cert_pem.as_bytes())
    })
    .await;
    all_follow(&manager).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn root_ca_rotation_does_not_wait_for_node_that_left() {
    let (manager, worker) = (TestNode::start("m1"), TestNode::start("w1"));
    manager.init().await;
    worker.join(&manager.tokens().await.0, &manager).await.unwrap();
    worker.leave(false).await.unwrap();
    let previous = root(&manager).await.unwrap();
    rotate(&manager, RotateRoot::default()).await.unwrap();
    replaced(&manager, &previous).await;
}
