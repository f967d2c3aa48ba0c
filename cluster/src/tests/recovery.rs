//! Disaster recovery tests: a lost quorum, a changed address, and a forced leave.

use futures::TryStreamExt;
use skep_cluster_api::{
    ClusterSpec, InitRequest, Node, NodeRole, Reachability, RestoreFrom, SaveSnapshotRequest, UpdateServiceRequest,
};
use skep_cluster_store::backup;

use super::lab::{TestNode, eventually, files, is_ready, service, swarm};
use crate::node::is_joined;

/// A different address for the same host.
fn elsewhere(node: &TestNode) -> String {
    let (before, last) = node.addr.trim_end_matches(":2377").rsplit_once('.').unwrap();
    format!("{before}.{}:2377", last.parse::<u8>().unwrap() ^ 0x80)
}

/// Rewrites the node's `state.json`, which holds its own and the managers' addresses.
fn change_files(node: &TestNode, change: impl Fn(String) -> String) {
    let path = node.root().join("swarm/state.json");
    std::fs::write(&path, change(std::fs::read_to_string(&path).unwrap())).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_preserves_swarm_state() {
    let mut node = TestNode::start("one");
    node.init().await;
    // Raise the objects' versions above the first indexes of a new log.
    for number in 0..5 {
        node.create_service(&format!("early{number}"), 0).await.unwrap();
    }
    node.create_service("web", 1).await.unwrap();
    node.stop().await.unwrap();
    node.run();
    node.addr = elsewhere(&node);
    let request = InitRequest {
        force_new_cluster: true,
        listen_addr: node.addr.clone(),
        advertise_addr: node.addr.clone(),
        ..InitRequest::default()
    };
    let response = node.client().await.init(request).await.unwrap();
    assert_eq!(response.manager_addr, node.addr);

    let stored = node.service("web").await.unwrap();
    let version = stored.meta.unwrap().version;
    assert!(stored.spec_version <= version);
    let request =
        UpdateServiceRequest { r#ref: "web".into(), version, spec: Some(service("web", 2)), ..Default::default() };
    node.client().await.update_service(request).await.unwrap();
    eventually("two running tasks", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;
    let id = node.id().await;
    let listed = eventually("the node is ready", || async { node.node(&id).await.filter(is_ready) }).await;
    assert_eq!(listed.manager_status.unwrap().addr, node.addr);
    assert_eq!(node.info().await.managers[0].addr, node.addr);
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_restarted_at_new_address_rejoins_raft() {
    let mut nodes = swarm(&["m1", "m2", "m3"]).await;
    let id = nodes[2].id().await;
    let reachable = |node: &Node, addr: &str| {
        let status = node.manager_status.as_ref();
        status.is_some_and(|status| status.addr == addr && status.reachability() == Reachability::Reachable)
    };
    let old = nodes[2].addr.clone();
    eventually("three managers", || async { nodes[0].node(&id).await.filter(|node| reachable(node, &old)) }).await;
    nodes[2].stop().await.unwrap();
    let new = elsewhere(&nodes[2]);
    nodes[2].addr.clone_from(&new);
    change_files(&nodes[2], |text| text.replace(&old, &new));
    nodes[2].run();
    eventually("the new address", || async { nodes[0].node(&id).await.filter(|node| reachable(node, &new)) }).await;
    // The moved manager's vote counts: without it, two of three would be down.
    nodes[1].kill();
    nodes[0].create_service("web", 0).await.unwrap();
    nodes[2].service("web").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_lost_its_data_path_address_reports_new_one() {
    let mut node = TestNode::start("one");
    node.init().await;
    let (id, local_ip) = (node.id().await, node.addr.trim_end_matches(":2377").to_owned());
    let read_state = || async { std::fs::read_to_string(node.root().join("swarm/state.json")).ok() };
    eventually("what is its own", || async { read_state().await?.contains("\"data_path\": true").then_some(()) }).await;
    node.stop().await.unwrap();
    // No host has 192.0.2.7 (RFC 5737).
    change_files(&node, |text| {
        // Make the host's real address look new to the node.
        let text = text.replace("\"beside\"", "\"forgotten\"");
        text.replace(&format!("\"data_path_addr\": \"{local_ip}\""), "\"data_path_addr\": \"192.0.2.7\"")
    });
    node.run();
    let has_new_address = |node: &Node| !["192.0.2.7", ""].contains(&&*node.data_path_addr);
    eventually("a new address", || async { node.node(&id).await.filter(is_ready).filter(has_new_address) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_leave_succeeds_with_warning_if_container_does_not_stop() {
    let mut node = TestNode::start("one");
    node.init().await;
    node.create_service("web", 1).await.unwrap();
    eventually("a running task", || async { (node.running_tasks().await == Some(1)).then_some(()) }).await;
    node.host.set_stubborn(true);
    let warning = node.leave(true).await.unwrap().unwrap();
    assert!(warning.contains("a container does not stop"), "{warning}");
    node.ended().await.unwrap();
    assert!(!is_joined(&node.root()));
    assert_eq!(node.host.running().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_snapshot_restores_services_and_tokens_on_another_host() {
    let mut one = TestNode::start("one");
    // With a short heartbeat, the old node is marked down quickly.
    one.init_with(ClusterSpec { dispatcher_heartbeat_ns: 1_000_000_000, ..ClusterSpec::default() }).await;
    let created = one.create_service("web", 2).await.unwrap();
    let (key, tokens) = (backup::new_key(), one.tokens().await);
    let parts = one.client().await.save_snapshot(SaveSnapshotRequest { key: key.clone() }).await.unwrap();
    let parts: Vec<_> = parts.map_ok(|part| part.data).try_collect().await.unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), parts.concat()).unwrap();
    one.kill();

    let two = TestNode::start("two");
    let restored = |key| InitRequest {
        listen_addr: two.addr.clone(),
        restore: Some(RestoreFrom { path: file.path().to_string_lossy().into_owned(), key }),
        ..InitRequest::default()
    };
    let refused = two.client().await.init(restored(backup::new_key())).await.unwrap_err();
    assert!(refused.message().contains("encrypted with another key"), "{refused}");
    two.client().await.init(restored(key)).await.unwrap();
    let found = two.service("web").await.unwrap();
    assert_eq!((found.id, found.spec), (created.id, created.spec));
    assert_eq!(two.tokens().await, tokens, "who was invited still is");
    two.client().await.resume_backups(skep_cluster_api::ResumeBackupsRequest::default()).await.unwrap();
    eventually("its tasks run there", || async { (two.host.running().len() == 2).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_that_cannot_start_needs_force_to_leave() {
    let mut node = TestNode::start("one");
    node.init().await;
    node.create_service("web", 0).await.unwrap();
    node.stop().await.unwrap();
    let blocker = std::net::TcpListener::bind(&node.addr).unwrap();
    node.run();
    assert!(node.leave(false).await.unwrap_err().message().contains("--force"));
    drop(blocker);
    eventually("its state", || async { node.service("web").await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_works_on_manager_whose_log_predates_its_join() {
    let [mut first, mut newcomer] = ["m1", "m2"].map(TestNode::start);
    first.init().await;
    first.create_service("web", 0).await.unwrap();
    first.kill();
    let early = ["swarm/raft/log", "swarm/raft/log.length", "swarm/raft/snapshot", "swarm/certificates/raft.key"];
    let early = early.map(|name| (newcomer.root().join(name), std::fs::read(first.root().join(name)).ok()));
    first.run();
    eventually("its state", || async { first.service("web").await.ok() }).await;
    newcomer.join(&first.tokens().await.1, &first).await.unwrap();
    let id = newcomer.id().await;
    newcomer.kill();
    first.kill();
    // Pretend that only this early part of the log had reached the second manager.
    for (path, content) in early {
        std::fs::remove_file(&path).ok();
        if let Some(content) = content {
            std::fs::write(path, content).unwrap();
        }
    }

    newcomer.run();
    newcomer.client().await.init(InitRequest { force_new_cluster: true, ..InitRequest::default() }).await.unwrap();
    let listed = eventually("the node is ready", || async { newcomer.node(&id).await.filter(is_ready) }).await;
    assert_eq!(listed.role(), NodeRole::Manager);
    newcomer.service("web").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_falls_back_to_join_address_to_reach_manager() {
    let (manager, mut worker) = (TestNode::start("manager"), TestNode::start("worker"));
    manager.init().await;
    let forwarded = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (remote_addrs, upstream) = (vec![forwarded.local_addr().unwrap().to_string()], manager.addr.clone());
    let forwarding = tokio::spawn(async move {
        while let Ok((mut client, _)) = forwarded.accept().await {
            let mut server = tokio::net::TcpStream::connect(upstream.as_str()).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let (listen_addr, token) = (worker.addr.clone(), manager.tokens().await.0);
    let request = skep_cluster_api::JoinRequest { listen_addr, token, remote_addrs, ..Default::default() };
    worker.client().await.join(request).await.unwrap();
    let read_state = || async { std::fs::read_to_string(worker.root().join("swarm/state.json")).ok() };
    eventually("the manager's own address", || async { read_state().await?.contains(&manager.addr).then_some(()) })
        .await;
    worker.stop().await.unwrap();
    // Make the manager's advertised address unreachable for the worker. Only a new session restores that address.
    change_files(&worker, |text| text.replace(&manager.addr, "127.0.0.1:1"));
    worker.run();
    let read_state = || async { std::fs::read_to_string(worker.root().join("swarm/state.json")).ok() };
    eventually("a new session", || async { read_state().await?.contains(&manager.addr).then_some(()) }).await;
    forwarding.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn cloned_manager_reports_why_it_is_rejected() {
    let (mut nodes, mut copy) = (swarm(&["one", "two"]).await, TestNode::start("copy"));
    copy.stop().await.unwrap();
    nodes[1].stop().await.unwrap();
    for file in files(&nodes[1].root().join("swarm")) {
        let target = copy.root().join(file.strip_prefix(nodes[1].root()).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::copy(file, target).unwrap();
    }
    change_files(&copy, |text| text.replace(&nodes[1].addr, &copy.addr));
    nodes[1].run();
    eventually("the original", || async { nodes[1].nodes().await.ok() }).await;
    copy.run();
    eventually("the reason", || async { copy.info().await.error.contains("is a copy").then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_retries_saving_manager_list_after_failure() {
    let log = super::spans::Log::default();
    let (first, second) = (TestNode::start("m1"), TestNode::start("m2"));
    let worker = TestNode::start_heard("w1", log.dispatch());
    first.init().await;
    let (worker_token, manager_token) = first.tokens().await;
    worker.join(&worker_token, &first).await.unwrap();
    let path = worker.root().join("swarm/state.json");
    let state_contains = |text: &str| std::fs::read_to_string(&path).ok()?.contains(text).then_some(());
    let id = first.id().await;
    eventually("the first saves", || async { state_contains(&id).and(state_contains("\"data_path\": true")) }).await;
    // No file can replace a directory.
    std::fs::remove_file(&path).unwrap();
    std::fs::create_dir(&path).unwrap();
    second.join(&manager_token, &first).await.unwrap();
    eventually("the failure", || async { log.lines(&["state.json"]).pop() }).await;
    std::fs::remove_dir(&path).unwrap();
    eventually("the saved list", || async { state_contains(&second.addr) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_that_all_changed_address_reconnect_once_one_gets_its_old_address_back() {
    let mut nodes = swarm(&["m1", "m2", "m3"]).await;
    nodes[0].create_service("before", 0).await.unwrap();
    for node in &mut nodes {
        node.stop().await.unwrap();
    }
    // A second move leads back.
    let move_and_run = |node: &mut TestNode| {
        let new = elsewhere(node);
        change_files(node, |text| text.replace(&node.addr, &new));
        node.addr = new;
        node.run();
    };
    nodes.iter_mut().for_each(move_and_run);
    let advice = "give 1 of the 3 managers the old address back";
    eventually("the advice", || async { nodes[1].nodes().await.err().filter(|it| it.message().contains(advice)) })
        .await;
    for _ in 0..2 {
        nodes[1].stop().await.unwrap();
        move_and_run(&mut nodes[1]);
        for node in &nodes {
            eventually("each manager at its address", || async {
                let mut managers = node.nodes().await.ok()?.into_iter().filter_map(|it| it.manager_status);
                managers.find(|it| it.addr == node.addr && it.reachability() == Reachability::Reachable)
            })
            .await;
        }
    }
    nodes[1].service("before").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn state_file_of_newer_release_is_not_reported_as_damaged() {
    let mut node = TestNode::start("one");
    node.init().await;
    node.stop().await.unwrap();
    change_files(&node, |text| text.replace("\"version\": ", "\"version\": 9"));
    node.run();
    let error = eventually("the error", || async { Some(node.info().await.error).filter(|it| !it.is_empty()) }).await;
    assert!(error.ends_with("install that release again") && !error.contains("--force"), "{error}");
}
