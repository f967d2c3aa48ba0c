//! Fault tolerance tests: three managers survive one failure, and five survive two.

use std::time::Duration;

use skep_cluster_api::{
    ClusterSpec, GetClusterRequest, InitRequest, Node, NodeRole, NodeState, QuorumRequest, Reachability,
    RemoveNodeRequest, UpdateClusterRequest,
};

use super::lab::{TestNode, eventually, is_ready, set_role, swarm};

async fn leader(nodes: &[TestNode]) -> usize {
    eventually("a leader", || async {
        for (index, node) in nodes.iter().enumerate().filter(|(_, node)| node.is_running()) {
            if node.is_leader().await {
                return Some(index);
            }
        }
        None
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_state_survives_killing_leader_and_then_all_managers() {
    let mut nodes = swarm(&["m1", "m2", "m3"]).await;
    let listed = eventually("three reachable managers", || async {
        let listed = nodes[2].nodes().await.ok()?;
        are_reachable(&listed, 3)?;
        listed.iter().all(is_ready).then_some(listed)
    })
    .await;
    assert_eq!(listed.iter().filter(|node| node.manager_status.as_ref().unwrap().leader).count(), 1);
    nodes[1].create_service("web", 4).await.unwrap();
    eventually("four running tasks", || async { (nodes[0].running_tasks().await == Some(4)).then_some(()) }).await;

    let first = leader(&nodes).await;
    nodes[first].kill();
    let rest: Vec<&TestNode> = nodes.iter().enumerate().filter(|(i, _)| *i != first).map(|(_, node)| node).collect();
    // The request waits for the next leader instead of failing.
    rest[0].create_service("second", 1).await.unwrap();
    let web = rest[1].service("web").await.unwrap();
    nodes[first].run();
    let second_service =
        eventually("the killed one sees it", || async { nodes[first].service("second").await.ok() }).await;

    for node in &mut nodes {
        node.kill();
    }
    for node in &mut nodes {
        node.run();
    }
    let web_again = eventually("the services", || async { nodes[0].service("web").await.ok() }).await;
    assert_eq!((web_again.id, web_again.spec), (web.id, web.spec));
    assert_eq!(nodes[1].service("second").await.unwrap().spec, second_service.spec);
    let relisted = nodes[2].nodes().await.unwrap();
    let ids = |nodes: &[skep_cluster_api::Node]| nodes.iter().map(|node| node.id.clone()).collect::<Vec<_>>();
    assert_eq!(ids(&relisted), ids(&listed));
}

fn are_reachable(listed: &[skep_cluster_api::Node], count: usize) -> Option<()> {
    let reachable = |node: &&skep_cluster_api::Node| {
        node.manager_status.as_ref().is_some_and(|status| status.reachability() == Reachability::Reachable)
    };
    (listed.iter().filter(reachable).count() == count).then_some(())
}

/// A manager that wrote a snapshot when it was the only one, and two that were promoted after that.
async fn promoted_after_the_snapshot() -> Vec<TestNode> {
    let nodes: Vec<TestNode> = ["m1", "m2", "m3"].into_iter().map(TestNode::start).collect();
    let spec = ClusterSpec { snapshot_interval: 20, ..ClusterSpec::default() };
    let request = InitRequest { listen_addr: nodes[0].addr.clone(), spec: Some(spec), ..InitRequest::default() };
    nodes[0].client().await.init(request).await.unwrap();
    let (token, _) = nodes[0].tokens().await;
    for node in &nodes[1..] {
        assert_eq!(node.join(&token, &nodes[0]).await.unwrap(), NodeRole::Worker);
    }
    for number in 0..5 {
        nodes[0].create_service(&format!("early{number}"), 1).await.unwrap();
    }
    let snapshot = nodes[0].root().join("swarm/raft/snapshot");
    eventually("a snapshot", || async { snapshot.exists().then_some(()) }).await;
    eventually("the snapshot is the last", || async {
        let client = nodes[0].client().await;
        let cluster = client.get_cluster(GetClusterRequest {}).await.ok()?.cluster?;
        let spec = ClusterSpec { snapshot_interval: 10_000, ..cluster.spec? };
        let request = UpdateClusterRequest {
            version: cluster.meta?.version,
            spec: Some(spec),
            ..UpdateClusterRequest::default()
        };
        client.update_cluster(request).await.ok()
    })
    .await;
    for node in &nodes[1..] {
        set_role(&nodes[0], &node.id().await, NodeRole::Manager).await.unwrap();
    }
    eventually("three reachable managers", || async { are_reachable(&nodes[0].nodes().await.ok()?, 3) }).await;
    nodes[0].create_service("web", 3).await.unwrap();
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_restart_from_snapshot_that_predates_their_promotion() {
    let mut nodes = promoted_after_the_snapshot().await;
    eventually("running tasks", || async { (nodes[0].running_tasks().await == Some(8)).then_some(()) }).await;
    let raft_files: Vec<_> = nodes.iter().map(|node| node.root().join("swarm/raft/log")).collect();
    for node in &mut nodes {
        node.kill();
    }
    // Start the previous leader first, so that it initially reaches no other manager.
    nodes[0].run();
    tokio::time::sleep(Duration::from_secs(2)).await;
    nodes[1].run();
    nodes[2].run();
    for node in &nodes {
        eventually("the service", || async { node.service("web").await.ok() }).await;
    }
    eventually("three reachable managers", || async { are_reachable(&nodes[2].nodes().await.ok()?, 3) }).await;
    assert_eq!(nodes[1].running_tasks().await, Some(8));
    assert!(raft_files.iter().all(|path| path.exists()), "nobody gave up its part");
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_with_corrupt_raft_file_recovers_by_demote_and_promote() {
    let mut nodes = promoted_after_the_snapshot().await;
    let id = nodes[0].id().await;
    for file in ["swarm/raft/snapshot", "swarm/raft/log"] {
        // Without its Raft state, the node finds the other managers only by the list that its session has delivered.
        eventually("the stored list of managers", || async {
            let state = std::fs::read_to_string(nodes[0].root().join("swarm/state.json")).unwrap();
            let stored = nodes[1..].iter().filter(|node| state.contains(&node.addr)).count();
            eprintln!("before damaging {file}, the node has stored {stored} other managers");
            (stored == 2).then_some(())
        })
        .await;
        nodes[0].kill();
        let path = nodes[0].root().join(file);
        let mut damaged = std::fs::read(&path).unwrap();
        damaged[20] ^= 1;
        std::fs::write(&path, damaged).unwrap();
        nodes[0].run();
        let reported = eventually("the damage to be told", || async {
            Some(nodes[0].info().await.error).filter(|error| error.contains("damaged"))
        })
        .await;
        assert!(reported.contains("skep node demote"), "{reported}");
        eventually("another manager to answer in its place", || async {
            nodes[0].service("web").await.inspect_err(|error| eprintln!("{error}")).ok()
        })
        .await;
        for role in [NodeRole::Worker, NodeRole::Manager] {
            set_role(&nodes[1], &id, role).await.unwrap();
            eventually("it has the role", || async {
                nodes[1].node(&id).await.filter(|node| node.role() == role)?;
                (role == NodeRole::Manager || !nodes[0].root().join("swarm/raft").exists()).then_some(())
            })
            .await;
        }
        eventually("three reachable managers", || async { are_reachable(&nodes[0].nodes().await.ok()?, 3) }).await;
        assert!(nodes[0].service("web").await.is_ok());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_can_elect_a_leader_that_their_raft_snapshot_still_lists_as_a_worker() {
    let mut nodes = promoted_after_the_snapshot().await;
    let first = nodes[0].id().await;
    set_role(&nodes[0], &first, NodeRole::Worker).await.unwrap();
    eventually("the first manager is a worker", || async {
        nodes[1].node(&first).await.filter(|node| node.role() == NodeRole::Worker && node.manager_status.is_none())
    })
    .await;
    let leader = if nodes[1].is_leader().await { 1 } else { 2 };
    nodes[leader].kill();
    nodes[leader].run();
    eventually("a write", || async { nodes[2].create_service("after", 1).await.ok() }).await;
    nodes[1].kill();
    nodes[2].kill();
    nodes[1].run();
    nodes[2].run();
    eventually("the service", || async { nodes[1].service("after").await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_fail_without_hanging_when_quorum_is_lost() {
    let mut nodes = swarm(&["m1", "m2", "m3"]).await;
    nodes[1].kill();
    nodes[2].kill();
    let expected = "The swarm does not have a leader. It's possible that too few managers are online. \
                 Make sure more than half of the managers are online. If they are lost for good, run \
                 \"skep swarm recover\" on one that is left.";
    let refused = nodes[0].create_service("web", 1).await.unwrap_err();
    assert_eq!(refused.message(), expected);
    let refused = nodes[0].nodes().await.unwrap_err();
    assert_eq!(refused.message(), expected);
    let found = nodes[0].client().await.quorum(QuorumRequest {}).await.unwrap().managers;
    assert_eq!((found.len(), &*found[0].node_id, &*found[0].hostname), (3, &*nodes[0].id().await, "m1"));
    assert!(
        found[0].silence.is_empty() && found[0].newest.is_some_and(|newest| newest.index > 0 && newest.time_ns > 0)
    );
    assert!(found[1..].iter().all(|other| !other.silence.is_empty() && other.newest.is_none()), "{found:?}");
    nodes[1].run();
    eventually("a write with two of three", || async {
        match nodes[0].create_service("web", 1).await {
            Ok(_) => Some(()),
            // An earlier request that got no response may have reached the log, and is committed now.
            Err(refused) => refused.message().contains("name conflicts").then_some(()),
        }
    })
    .await;
    eventually("both to know as much", || async {
        let found = nodes[0].client().await.quorum(QuorumRequest {}).await.ok()?.managers;
        let responding: Vec<_> = found.iter().filter(|manager| manager.silence.is_empty()).collect();
        let is_one_ahead = responding.iter().any(|manager| manager.newest != responding[0].newest);
        (responding.len() == 2 && !is_one_ahead && responding.iter().any(|manager| manager.leads)).then_some(())
    })
    .await;

    // The quorum is lost permanently: one manager forces a new cluster from its state.
    nodes[1].kill();
    nodes[0].kill();
    nodes[0].run();
    let request = InitRequest { force_new_cluster: true, ..InitRequest::default() };
    nodes[0].client().await.init(request).await.unwrap();
    nodes[0].service("web").await.unwrap();
    nodes[0].create_service("after", 1).await.unwrap();
    let listed = nodes[0].nodes().await.unwrap();
    assert_eq!(listed.len(), 3);
    assert_eq!(listed.iter().filter(|node| node.role() == NodeRole::Manager).count(), 1);
    nodes[2].run();
    let id = nodes[2].id().await;
    eventually("a manager of old comes back as a worker", || async {
        nodes[0].node(&id).await.filter(is_ready)?;
        nodes[2].nodes().await.err().filter(|status| status.message().contains("Worker nodes"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_demoted_and_promoted_while_down_rejoins_as_new_raft_member() {
    let mut nodes = swarm(&["m1", "m2", "m3"]).await;
    let id = nodes[2].id().await;
    let raft_id = |node: skep_cluster_api::Node| node.manager_status.map(|status| status.raft_id);
    let before = eventually("it is a manager", || async { nodes[0].node(&id).await.and_then(raft_id) }).await;
    nodes[2].kill();
    for role in [NodeRole::Worker, NodeRole::Manager] {
        set_role(&nodes[0], &id, role).await.unwrap();
        eventually("it has it", || async { nodes[0].node(&id).await.filter(|n| n.role() == role) }).await;
    }
    nodes[2].run();
    eventually("it is a manager under another number", || async {
        nodes[0].node(&id).await.and_then(raft_id).filter(|raft_id| *raft_id != before)
    })
    .await;
    // The rejoined manager counts towards the quorum.
    nodes[1].kill();
    eventually("a write", || async { nodes[2].create_service("web", 1).await.ok() }).await;
    assert!(nodes[0].service("web").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_leader_removes_itself_from_raft_or_warns_without_quorum() {
    let mut nodes = swarm(&["m1", "m2", "m3"]).await;
    let first = leader(&nodes).await;
    let id = nodes[first].id().await;
    assert_eq!(nodes[first].leave(true).await.unwrap(), None);
    nodes[first].ended().await.unwrap();
    let others: Vec<usize> = (0..3).filter(|index| *index != first).collect();
    let departed = eventually("it is out", || async { nodes[others[0]].node(&id).await }).await;
    assert!(departed.manager_status.is_none(), "{departed:?}");
    // Two voters remain, so with one of them down the departure cannot be committed.
    nodes[others[1]].kill();
    let id = nodes[others[0]].id().await;
    let warning = nodes[others[0]].leave(true).await.unwrap().unwrap();
    assert!(warning.contains(&format!("skep node demote {id}")), "{warning}");
    nodes[others[0]].ended().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_join_are_promoted_demoted_and_removed() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (token, _) = manager.tokens().await;
    let mut worker = TestNode::start("w1");
    assert_eq!(worker.join(&token, &manager).await.unwrap(), NodeRole::Worker);
    let refused = worker.nodes().await.unwrap_err();
    assert!(refused.message().contains("Worker nodes can't be used to view or modify cluster state"), "{refused:?}");
    assert_eq!(worker.client().await.quorum(QuorumRequest {}).await.unwrap_err().message(), refused.message());
    let id = worker.id().await;
    eventually("the worker is ready", || async { manager.node(&id).await.filter(is_ready) }).await;

    set_role(&manager, &id, NodeRole::Manager).await.unwrap();
    eventually("the promoted one answers", || async { worker.nodes().await.ok() }).await;
    eventually("it is reachable", || async {
        let status = manager.node(&id).await?.manager_status?;
        (status.reachability() == Reachability::Reachable).then_some(())
    })
    .await;
    let remove = RemoveNodeRequest { r#ref: id.clone(), force: true };
    let refused = manager.client().await.remove_node(remove.clone()).await.unwrap_err();
    assert!(refused.message().contains("It must be demoted to worker before removal"), "{refused:?}");

    // The leader itself is demoted: the other one takes over.
    let first = manager.id().await;
    set_role(&manager, &first, NodeRole::Worker).await.unwrap();
    eventually("the first manager is a worker", || async {
        let node = worker.node(&first).await?;
        (node.role() == NodeRole::Worker && node.manager_status.is_none()).then_some(())
    })
    .await;
    eventually("it says so", || async { manager.nodes().await.err().filter(|e| e.message().contains("Worker nodes")) })
        .await;
    let refused = set_role(&worker, &id, NodeRole::Worker).await.unwrap_err();
    assert!(refused.message().starts_with("attempting to demote the last manager of the swarm: promote"), "{refused}");

    // Promote the first node again, with a new Raft ID, and demote the other.
    set_role(&worker, &first, NodeRole::Manager).await.unwrap();
    // Neither call waits for the previous change to finish: one node gaining its vote, the other losing it.
    set_role(&worker, &id, NodeRole::Worker).await.unwrap();
    let refused = manager.client().await.remove_node(RemoveNodeRequest { r#ref: id.clone(), force: false }).await;
    let expected = format!("node {id} is not down and can't be removed: ");
    assert!(refused.unwrap_err().message().starts_with(&expected));
    worker.leave(false).await.unwrap();
    worker.ended().await.unwrap();
    let departed = manager.node(&id).await.unwrap().status.unwrap();
    assert_eq!((departed.state(), departed.message.as_str()), (NodeState::Down, "the node left the swarm"));
    manager.client().await.remove_node(remove).await.unwrap();
    assert!(manager.node(&id).await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn demoted_node_can_be_removed_or_leave_immediately() {
    let mut nodes = swarm(&["m1", "m2", "m3", "m4"]).await;
    let (dead, alive) = (nodes[3].id().await, nodes[2].id().await);
    nodes[3].kill();
    set_role(&nodes[0], &dead, NodeRole::Worker).await.unwrap();
    let remove = RemoveNodeRequest { r#ref: dead.clone(), force: true };
    nodes[0].client().await.remove_node(remove).await.unwrap();
    assert!(nodes[0].node(&dead).await.is_none());

    set_role(&nodes[0], &alive, NodeRole::Worker).await.unwrap();
    assert_eq!(nodes[2].leave(false).await.unwrap(), None);
    nodes[2].ended().await.unwrap();
    let departed = nodes[0].node(&alive).await.unwrap();
    assert_eq!((departed.role(), departed.status.unwrap().state()), (NodeRole::Worker, NodeState::Down));
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_succeed_while_leader_is_demoted() {
    let nodes = swarm(&["m1", "m2", "m3"]).await;
    eventually("three reachable managers", || async { are_reachable(&nodes[2].nodes().await.ok()?, 3) }).await;
    let leader = leader(&nodes).await;
    let (writer, other) = (&nodes[(leader + 1) % 3], &nodes[(leader + 2) % 3]);
    let id = nodes[leader].id().await;
    set_role(other, &id, NodeRole::Worker).await.unwrap();
    for number in 0.. {
        writer.create_service(&format!("s{number}"), 1).await.unwrap();
        let node = writer.node(&id).await.unwrap();
        if node.role() == NodeRole::Worker && node.manager_status.is_none() {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn five_managers_tolerate_two_failures_but_not_three() {
    let mut nodes = swarm(&["m1", "m2", "m3", "m4", "m5"]).await;
    eventually("five reachable managers", || async { are_reachable(&nodes[4].nodes().await.ok()?, 5) }).await;
    nodes[0].create_service("web", 5).await.unwrap();
    eventually("five running tasks", || async { (nodes[0].running_tasks().await == Some(5)).then_some(()) }).await;

    // Kill the leader, and then its successor.
    for (iteration, name) in ["second", "third"].into_iter().enumerate() {
        let lost = leader(&nodes).await;
        nodes[lost].kill();
        let rest = (0..5).find(|index| *index != lost && nodes[*index].is_running()).unwrap();
        eventually("a write", || async { nodes[rest].create_service(name, 1).await.ok() }).await;
        assert_eq!(nodes.iter().filter(|node| node.is_running()).count(), 4 - iteration);
    }
    let running: Vec<usize> = (0..5).filter(|index| nodes[*index].is_running()).collect();
    let survivor = running[0];
    nodes[running[1]].kill();
    let refused = nodes[survivor].create_service("fourth", 1).await.unwrap_err();
    assert!(refused.message().starts_with("The swarm does not have a leader."), "{refused:?}");
    let restarted = (0..5).find(|index| !nodes[*index].is_running()).unwrap();
    nodes[restarted].run();
    eventually("a write", || async { nodes[survivor].create_service("fifth", 1).await.ok() }).await;
    for name in ["web", "second", "third", "fifth"] {
        assert!(nodes[restarted].service(name).await.is_ok(), "{name}");
    }
}

/// A manager that had lost its own network would instead list the workers as unknown for 30 seconds.
#[tokio::test(flavor = "multi_thread")]
async fn both_workers_exiting_at_once_are_marked_down() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (token, _) = manager.tokens().await;
    let mut workers = ["w1", "w2"].map(TestNode::start);
    let mut ids = Vec::new();
    for worker in &workers {
        worker.join(&token, &manager).await.unwrap();
        ids.push(worker.id().await);
    }
    for id in &ids {
        eventually("the worker is ready", || async { manager.node(id).await.filter(is_ready) }).await;
    }
    workers.iter_mut().for_each(TestNode::kill);
    for id in &ids {
        let missed = eventually("the worker is missed", || async {
            manager.node(id).await.filter(|node| !is_ready(node)).and_then(|node| node.status)
        });
        assert_eq!(missed.await.state(), NodeState::Down);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_manager_promoted_after_force_new_cluster_gets_new_raft_id() {
    let mut nodes = swarm(&["m1", "m2"]).await;
    let id = nodes[1].id().await;
    let raft_id = |node: Node| node.manager_status.map(|status| status.raft_id);
    let before = eventually("a manager", || async { nodes[0].node(&id).await.and_then(raft_id) }).await;
    nodes[1].kill();
    nodes[0].client().await.init(InitRequest { force_new_cluster: true, ..InitRequest::default() }).await.unwrap();
    set_role(&nodes[0], &id, NodeRole::Manager).await.unwrap();
    eventually("the role", || async { nodes[0].node(&id).await.filter(|node| node.role() == NodeRole::Manager) }).await;
    nodes[1].run();
    let after = eventually("its vote", || async { nodes[0].node(&id).await.and_then(raft_id) }).await;
    assert_ne!(after, before);
    eventually("a write by both", || async { nodes[1].create_service("web", 0).await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_need_not_reach_its_advertised_address() {
    let manager = TestNode::start("m1");
    let request = InitRequest {
        listen_addr: manager.addr.clone(),
        advertise_addr: "198.51.100.7:2377".into(),
        spec: Some(ClusterSpec::default()),
        ..InitRequest::default()
    };
    manager.client().await.init(request).await.unwrap();
    let id = manager.id().await;
    let node = eventually("its own session", || async { manager.node(&id).await.filter(is_ready) }).await;
    assert_eq!(node.status.unwrap().addr, "198.51.100.7");
}
