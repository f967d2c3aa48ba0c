//! Tests of certificates that expire without being renewed.

use std::time::Duration;

use skep_cluster_api::{ClusterSpec, GetStatusRequest, InitRequest, LocalState, NodeRole};

use super::lab::{TestNode, eventually, is_ready};
use super::spans::Log;

const HOUR: Duration = Duration::from_secs(3600);

/// A swarm whose certificates have the minimum validity.
async fn short_lived(name: &str) -> TestNode {
    with_short_lives(TestNode::start(name)).await
}

async fn with_short_lives(manager: TestNode) -> TestNode {
    let expiry = i64::try_from(HOUR.as_nanos()).unwrap();
    manager.init_with(ClusterSpec { node_cert_expiry_ns: expiry, ..ClusterSpec::default() }).await;
    manager
}

async fn ready(node: &TestNode, id: &str) {
    eventually("the node is ready", || async { node.node(id).await.filter(is_ready) }).await;
}

async fn runs(node: &TestNode, tasks: u64) {
    eventually("the tasks run", || async { node.running_tasks().await.filter(|running| *running == tasks) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_restarted_after_certificate_expiry_recovers() {
    let mut manager = short_lived("m1").await;
    let id = manager.id().await;
    manager.create_service("web", 1).await.unwrap();
    runs(&manager, 1).await;
    manager.stop().await.unwrap();

    manager.clock.forward(HOUR * 50);
    manager.run();
    manager.create_service("more", 1).await.unwrap();
    runs(&manager, 2).await;
    ready(&manager, &id).await;
    let info = manager.info().await;
    assert_eq!((info.error.as_str(), info.state()), ("", LocalState::Active));

    // New nodes can join, too.
    let (token, _) = manager.tokens().await;
    let worker = TestNode::start("w1");
    worker.clock.forward(HOUR * 50);
    assert_eq!(worker.join(&token, &manager).await.unwrap(), NodeRole::Worker);
    ready(&manager, &worker.id().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_renews_expired_certificate_after_host_resumes() {
    let manager = short_lived("m1").await;
    let id = manager.id().await;
    ready(&manager, &id).await;
    manager.clock.forward(HOUR * 50);
    let (token, _) = manager.tokens().await;
    let worker = TestNode::start("w1");
    worker.clock.forward(HOUR * 50);
    // The manager presents its old certificate until it notices the expiry.
    eventually("a node joins", || async { worker.join(&token, &manager).await.ok() }).await;
    ready(&manager, &worker.id().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_reconnect_after_all_certificates_expired_offline() {
    let mut managers = vec![short_lived("m1").await];
    let (_, token) = managers[0].tokens().await;
    for name in ["m2", "m3"] {
        let node = TestNode::start(name);
        node.join(&token, &managers[0]).await.unwrap();
        managers.push(node);
    }
    for manager in &mut managers {
        manager.stop().await.unwrap();
        manager.clock.forward(HOUR * 50);
    }
    managers.iter_mut().for_each(TestNode::run);
    eventually("a leader", || async { managers[1].create_service("web", 3).await.ok() }).await;
    runs(&managers[2], 3).await;

    // A sole surviving manager with an expired certificate is recovered manually.
    for manager in &mut managers {
        manager.stop().await.unwrap();
        manager.clock.forward(HOUR * 50);
    }
    managers[0].run();
    let request =
        InitRequest { listen_addr: managers[0].addr.clone(), force_new_cluster: true, ..InitRequest::default() };
    managers[0].client().await.init(request).await.unwrap();
    ready(&managers[0], &managers[0].id().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_with_expired_certificate_reports_error_and_can_rejoin() {
    let manager = short_lived("m1").await;
    let (token, _) = manager.tokens().await;
    let mut worker = TestNode::start("w1");
    worker.join(&token, &manager).await.unwrap();
    let first = worker.id().await;
    worker.stop().await.unwrap();
    manager.clock.forward(HOUR * 50);
    worker.clock.forward(HOUR * 50);
    worker.run();
    let info = worker.info().await;
    assert!(info.error.starts_with("the node's certificate expired at "), "{}", info.error);
    assert!(info.error.ends_with("leave the swarm and join it again"), "{}", info.error);
    assert_eq!(info.state(), LocalState::Error);

    // The worker can return only with a join token, as a new node.
    worker.leave(false).await.unwrap();
    worker.ended().await.unwrap();
    worker.run();
    eventually("it joins again", || async { worker.join(&token, &manager).await.ok() }).await;
    let second = worker.id().await;
    assert_ne!(first, second);
    ready(&manager, &second).await;
    assert_eq!(worker.info().await.error, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_reports_missing_manager_session_until_reconnected() {
    let mut manager = short_lived("m1").await;
    let (token, _) = manager.tokens().await;
    let worker = TestNode::start("w1");
    worker.join(&token, &manager).await.unwrap();
    assert_eq!(worker.info().await.error, "");
    manager.stop().await.unwrap();
    let cut_off = || async { Some(worker.info().await).filter(|info| !info.error.is_empty()) };
    let info = eventually("the worker says that it is cut off", cut_off).await;
    assert!(info.error.starts_with("no session with a manager: "), "{}", info.error);
    assert_eq!(info.state(), LocalState::Active, "it still is in the swarm, and its containers run");
    manager.run();
    eventually("the worker is in session again", || async {
        Some(worker.info().await).filter(|info| info.error.is_empty())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_session_survives_certificate_renewals() {
    let logs = [Log::default(), Log::default()];
    let manager = with_short_lives(TestNode::start_heard("m1", logs[0].dispatch())).await;
    let worker = TestNode::start_heard("w1", logs[1].dispatch());
    worker.join(&manager.tokens().await.0, &manager).await.unwrap();
    ready(&manager, &worker.id().await).await;
    let lost = || logs[1].lines(&["session with the leader lost"]);
    let before = lost();
    for renewal in 1..=3 {
        for (node, log) in [&manager, &worker].into_iter().zip(&logs) {
            node.clock.forward(HOUR * 5 / 6);
            let is_renewed = || async { (log.lines(&["renewed the certificate"]).len() >= renewal).then_some(()) };
            eventually("another certificate", is_renewed).await;
        }
    }
    manager.create_service("web", 2).await.unwrap();
    runs(&manager, 2).await;
    assert_eq!(lost(), before);
}

const YEAR: Duration = Duration::from_hours(365 * 24);

#[tokio::test(flavor = "multi_thread")]
async fn manager_reconnects_after_its_clock_is_corrected() {
    let mut managers = super::lab::swarm(&["m1", "m2"]).await;
    managers[1].stop().await.unwrap();
    managers[1].clock.forward(YEAR);
    managers[1].run();
    for manager in &managers {
        let names_clocks =
            || async { manager.nodes().await.err().filter(|it| it.message().contains("compare the clocks")) };
        let error = eventually("the cause", names_clocks).await;
        assert!(!error.message().contains("swarm recover"), "{error}");
    }
    managers[1].clock.correct();
    ready(&managers[0], &managers[1].id().await).await;
    eventually("a write", || async { managers[1].create_service("web", 0).await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_created_with_future_clocks_works_after_clock_correction() {
    let (manager, mut worker) = (TestNode::start("m1"), TestNode::start("w1"));
    manager.clock.forward(YEAR);
    worker.clock.forward(YEAR);
    manager.init().await;
    let (token, _) = manager.tokens().await;
    worker.join(&token, &manager).await.unwrap();
    manager.clock.correct();
    worker.clock.correct();
    for node in [&manager, &worker] {
        eventually("a valid certificate", || async { node.info().await.error.is_empty().then_some(()) }).await;
    }
    worker.stop().await.unwrap();
    worker.run();
    let newcomer = TestNode::start("w2");
    eventually("a node joins", || async { newcomer.join(&token, &manager).await.ok() }).await;
    ready(&manager, &worker.id().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn loading_renewed_node_certificate_is_retried_after_failure() {
    let log = Log::default();
    let manager = with_short_lives(TestNode::start_heard("m1", log.dispatch())).await;
    let (token, _) = manager.tokens().await;
    let root = manager.root().join("swarm/certificates/root-ca.crt");
    std::fs::rename(&root, root.with_extension("away")).unwrap();
    manager.clock.forward(HOUR * 50);
    eventually("the failure", || async { log.lines(&["cannot renew the node's certificate"]).pop() }).await;
    std::fs::rename(root.with_extension("away"), &root).unwrap();
    let worker = TestNode::start("w1");
    worker.clock.forward(HOUR * 50);
    eventually("a node joins", || async { worker.join(&token, &manager).await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_status_reports_worker_clock_skew_until_corrected() {
    let (manager, worker) = (TestNode::start("m1"), TestNode::start("w1"));
    manager.init().await;
    worker.join(&manager.tokens().await.0, &manager).await.unwrap();
    let id = worker.id().await;
    let is_listed = || async {
        let status = manager.client().await.get_status(GetStatusRequest { with_details: true }).await.ok()?;
        let is_listed = status.problems.iter().any(|problem| problem.kind == "clock" && problem.object_id == id);
        status.nodes.contains_key(&id).then_some(is_listed)
    };
    worker.clock.forward(HOUR);
    eventually("the problem", || async { is_listed().await?.then_some(()) }).await;
    worker.clock.correct();
    eventually("its end", || async { (!is_listed().await?).then_some(()) }).await;
}
