//! Tests of managers whose keys are encrypted on disk (`--autolock`).

use futures::TryStreamExt;
use skep_cluster_api::{
    ClusterSpec, GetClusterRequest, GetUnlockKeyRequest, InitRequest, LocalState, NodeRole, QuorumRequest, RestoreFrom,
    SaveSnapshotRequest, UnlockRequest, UpdateClusterRequest,
};
use skep_cluster_model::error::Error;
use skep_cluster_store::backup;
use skep_common::ErrorKind;

use super::lab::{TestNode, eventually, files, set_role, swarm};

const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"skep swarm unlock\" \
                      to unlock it.";

async fn unlock_key(node: &TestNode) -> String {
    node.client().await.get_unlock_key(GetUnlockKeyRequest {}).await.unwrap().unlock_key
}

async fn unlock(node: &TestNode, key: &str) -> Result<(), Error> {
    node.client().await.unlock(UnlockRequest { unlock_key: key.into() }).await.map(drop)
}

/// Updates the autolock settings; returns the new unlock version.
async fn update(node: &TestNode, autolock: bool, rotate_unlock_key: bool) -> Result<u64, Error> {
    let client = node.client().await;
    let cluster = client.get_cluster(GetClusterRequest {}).await?.cluster.unwrap();
    let spec = Some(ClusterSpec { autolock, ..cluster.spec.unwrap() });
    let version = cluster.meta.unwrap().version;
    let request = UpdateClusterRequest { version, spec, rotate_unlock_key, ..UpdateClusterRequest::default() };
    let changed = client.update_cluster(request).await?.cluster.unwrap();
    assert_eq!(changed.unlock_key, "", "only who asks for the key gets it");
    Ok(changed.unlock_version)
}

async fn follows(node: &TestNode, version: u64) {
    eventually("the keys follow", || async { (node.info().await.unlock_version == version).then_some(()) }).await;
}

/// The node's files that contain `secret`.
fn places(node: &TestNode, secret: &[u8]) -> Vec<std::path::PathBuf> {
    let mut found = files(&node.root());
    found.retain(|path| {
        // The node is running, so a listed file may have been replaced since.
        let bytes = std::fs::read(path).unwrap_or_default();
        bytes.windows(secret.len()).any(|part| part == secret)
    });
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn autolocked_manager_is_inactive_until_unlocked() {
    let mut node = TestNode::start("m1");
    node.init_with(ClusterSpec { autolock: true, ..ClusterSpec::default() }).await;
    let key = unlock_key(&node).await;
    assert!(key.starts_with("SWMKEY-1-"), "{key}");
    node.create_service("web", 1).await.unwrap();
    eventually("the task runs", || async { (node.running_tasks().await == Some(1)).then_some(()) }).await;
    for secret in [b"PRIVATE KEY".as_slice(), key.as_bytes()] {
        eventually("nothing in the clear", || async { places(&node, secret).is_empty().then_some(()) }).await;
    }
    let refused = unlock(&node, &key).await.unwrap_err();
    assert_eq!(refused.message(), "swarm is not locked");

    node.kill();
    node.run();
    assert_eq!(node.info().await.state(), LocalState::Locked);
    assert_eq!(node.host.running().len(), 1, "containers do not depend on it");
    for refused in [node.nodes().await.map(drop), node.create_service("more", 1).await.map(drop)] {
        assert_eq!(refused.unwrap_err().message(), LOCKED);
    }
    let force = InitRequest { listen_addr: node.addr.clone(), force_new_cluster: true, ..InitRequest::default() };
    assert_eq!(node.client().await.init(force).await.unwrap_err().message(), LOCKED);
    assert_eq!(node.client().await.quorum(QuorumRequest {}).await.unwrap_err().message(), LOCKED);
    assert_eq!(node.leave(false).await.unwrap_err().message(), LOCKED);
    let other = key.chars().rev().collect::<String>();
    for wrong in ["", &key[..20], &format!("SWMKEY-1-{}", &other[..43])] {
        let refused = unlock(&node, wrong).await.unwrap_err();
        assert!(refused.message().starts_with("swarm could not be unlocked: invalid key provided: "), "{wrong}");
        assert!(refused.message().contains("needs the previous key"), "{wrong}");
        assert_eq!(refused.kind(), ErrorKind::BadArgument);
    }
    unlock(&node, &key).await.unwrap();
    node.create_service("more", 1).await.unwrap();
    eventually("both run", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;

    // Without the unlock key, the node can only leave.
    node.kill();
    node.run();
    let warning = node.leave(true).await.unwrap().unwrap();
    assert!(warning.contains("skep node rm"), "{warning}");
    node.ended().await.unwrap();
    assert!(node.host.running().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_offline_during_unlock_key_rotation_needs_old_key() {
    let mut managers = swarm(&["m1", "m2", "m3"]).await;
    let refused = update(&managers[0], false, true).await.unwrap_err();
    assert!(refused.message().starts_with("cannot rotate because autolock is not turned on: "), "{refused}");
    let plain = std::fs::read(managers[2].root().join("swarm/certificates/raft.key")).unwrap();
    let private = std::fs::read(managers[2].root().join("swarm/certificates/node.pem")).unwrap();
    let first = update(&managers[0], true, false).await.unwrap();
    for manager in &managers {
        follows(manager, first).await;
        eventually("nothing in the clear", || async { places(manager, b"PRIVATE KEY").is_empty().then_some(()) }).await;
    }
    eventually("the key that was in the clear is gone", || async {
        places(&managers[2], &plain).is_empty().then_some(())
    })
    .await;
    assert!(places(&managers[2], &private[40..100]).is_empty());
    let old = unlock_key(&managers[0]).await;

    managers[2].stop().await.unwrap();
    let second = update(&managers[0], true, true).await.unwrap();
    let new = unlock_key(&managers[0]).await;
    assert!(second > first && old != new);
    managers[2].run();
    assert!(unlock(&managers[2], &new).await.is_err());
    unlock(&managers[2], &old).await.unwrap();
    follows(&managers[2], second).await;
    managers[2].stop().await.unwrap();
    managers[2].run();
    assert!(unlock(&managers[2], &old).await.is_err());
    unlock(&managers[2], &new).await.unwrap();

    // A manager that joins later is locked from the start; no manager is locked once autolock is off.
    let (_, token) = managers[0].tokens().await;
    let mut newcomer = TestNode::start("m4");
    newcomer.join(&token, &managers[0]).await.unwrap();
    newcomer.kill();
    newcomer.run();
    assert_eq!(newcomer.info().await.state(), LocalState::Locked);
    unlock(&newcomer, &new).await.unwrap();
    managers.push(newcomer);
    let last = update(&managers[1], false, false).await.unwrap();
    assert_eq!(unlock_key(&managers[1]).await, "");
    for manager in &mut managers {
        follows(manager, last).await;
        manager.stop().await.unwrap();
        manager.run();
    }
    eventually("a leader", || async { managers[0].create_service("web", 1).await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn demoted_autolocked_manager_starts_without_unlock_key() {
    let mut managers = swarm(&["m1", "m2", "m3"]).await;
    let version = update(&managers[0], true, false).await.unwrap();
    follows(&managers[2], version).await;
    let id = managers[2].id().await;
    set_role(&managers[0], &id, NodeRole::Worker).await.unwrap();
    eventually("it is a worker", || async {
        let info = managers[2].info().await;
        (!info.control_available && info.unlock_version == 0).then_some(())
    })
    .await;
    managers[2].stop().await.unwrap();
    managers[2].run();
    assert_eq!(managers[2].info().await.state(), LocalState::Active);
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_can_enable_autolock() {
    let mut node = TestNode::start("m1");
    node.init().await;
    let spec = Some(ClusterSpec { autolock: true, ..ClusterSpec::default() });
    node.client().await.init(InitRequest { force_new_cluster: true, spec, ..InitRequest::default() }).await.unwrap();
    let key = unlock_key(&node).await;
    node.kill();
    node.run();
    assert_eq!(node.info().await.state(), LocalState::Locked);
    unlock(&node, &key).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_restore_resets_raft_log_and_autolock_of_a_manager_promoted_after_the_backup() {
    let [mut first, mut newcomer] = ["m1", "m2"].map(TestNode::start);
    first.init().await;
    newcomer.join(&first.tokens().await.0, &first).await.unwrap();
    let (id, key) = (newcomer.id().await, backup::new_key());
    let parts = first.client().await.save_snapshot(SaveSnapshotRequest { key: key.clone() }).await.unwrap();
    let parts: Vec<_> = parts.map_ok(|part| part.data).try_collect().await.unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), parts.concat()).unwrap();

    set_role(&first, &id, NodeRole::Manager).await.unwrap();
    let before = eventually("its vote", || async { first.node(&id).await?.manager_status }).await;
    follows(&newcomer, update(&first, true, false).await.unwrap()).await;
    let lost = unlock_key(&first).await;
    newcomer.kill();
    first.kill();

    let mut restored = TestNode::start("m1");
    restored.addr.clone_from(&first.addr);
    let restore = Some(RestoreFrom { path: file.path().to_string_lossy().into_owned(), key });
    let request = InitRequest { listen_addr: restored.addr.clone(), restore, ..InitRequest::default() };
    restored.client().await.init(request).await.unwrap();
    set_role(&restored, &id, NodeRole::Manager).await.unwrap();
    eventually("the role", || async { restored.node(&id).await.filter(|node| node.role() == NodeRole::Manager) }).await;
    newcomer.run();
    unlock(&newcomer, &lost).await.unwrap();
    let after = eventually("its new vote", || async { restored.node(&id).await?.manager_status }).await;
    assert_ne!(after.raft_id, before.raft_id);
    eventually("no lock, as saved", || async { places(&newcomer, b"PRIVATE KEY").pop() }).await;

    // This change reuses the unlock version of the change lost in the restore.
    follows(&newcomer, update(&restored, true, false).await.unwrap()).await;
    let new = unlock_key(&restored).await;
    newcomer.kill();
    newcomer.run();
    unlock(&newcomer, &new).await.unwrap();
}
