//! Tests of managers on the loopback interface, one of whose tasks fails.

use std::sync::atomic::{AtomicBool, Ordering};

use skep_cluster_api::ClusterSpec;
use skep_cluster_model::env::{Threads, Work};
use skep_cluster_model::testing::{Machine, replicated};
use skep_cluster_model::{NodeRole, Service};
use skep_cluster_store::create;
use skep_cluster_store::raft::SystemFiles;
use skep_cluster_transport::Caller;

use super::*;
use crate::node::bootstrap_managers;

/// Drops the next piece of work on request, as a panic in it would.
#[derive(Debug, Default)]
struct FaultyThreads {
    drop_next: AtomicBool,
}

impl Threads for FaultyThreads {
    fn begin(&self, work: Work) {
        if !self.drop_next.swap(false, Ordering::SeqCst) {
            work();
        }
    }
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(skep_test_support::slow(Duration::from_secs(90)), poll).await.expect(description);
}

/// Starts managers, of which the first leads.
async fn start_managers(root: &std::path::Path, count: usize, threads: Arc<FaultyThreads>) -> Vec<Arc<Manager>> {
    let (env, timing) = (AgentEnv { threads, ..AgentEnv::system() }, Timing::default());
    let (mut hosts, mut listeners, mut managers) = (Vec::new(), Vec::new(), Vec::new());
    for name in (0..count).map(|number| format!("manager{number}")) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (node_id, addr) = (name.as_str().into(), listener.local_addr().ok());
        hosts.push((root.join(name), Caller { node_id, role: NodeRole::Manager, cluster_id: "swarm".into(), addr }));
        listeners.push(listener);
    }
    bootstrap_managers(&hosts, ClusterSpec::default(), &env).unwrap();
    for ((directory, _), listener) in hosts.into_iter().zip(listeners) {
        let (files, clock) = (NodeFiles::open(directory, None).unwrap(), env.clock.clone());
        let state = files.load_state().unwrap();
        let tls = Arc::new(Tls::new(files.load_tls_credentials(&clock).unwrap()));
        let peers = Arc::new(Peers::new(tls.clone(), timing, clock.clone()));
        let first = state.manager_peers()[..1].to_vec();
        let deps = ManagerDeps {
            managers: Arc::new(Managers::new(peers.clone(), &state.node_id, first, timing, clock.clone())),
            outside: ExternalCaClient { tls: None, executor: Arc::new(Machine::new(&state.node_id)), timing, clock },
            files,
            state,
            tls,
            peers,
            timing,
            env: env.clone(),
            disk: Arc::new(SystemFiles::default()),
            snapshot_interval: 1000,
            fresh_certificate: Arc::default(),
        };
        let manager = Manager::start(deps).await.unwrap();
        manager.serve_manager_port(listener);
        let is_ready = || *manager.membership.borrow() == Membership::Member && manager.raft.view().cluster().is_some();
        wait_until("the manager votes", is_ready).await;
        managers.push(manager);
    }
    managers
}

async fn create_service(manager: &Manager, name: &str) {
    let mut spec = replicated(1, "image");
    spec.annotations.name = name.into();
    manager.raft.propose(vec![create(Service { id: name.into(), spec, ..Service::default() })]).await.unwrap();
}

/// Ends a task of the first manager's term, and expects the last manager to orchestrate afterwards.
async fn fail_leader_task(count: usize) {
    let (root, threads) = (tempfile::tempdir().unwrap(), Arc::new(FaultyThreads::default()));
    let managers = start_managers(root.path(), count, threads.clone()).await;
    let (first, last) = (&managers[0], &managers[count - 1]);
    create_service(first, "before").await;
    threads.drop_next.store(true, Ordering::SeqCst);
    // A commit wakes the reconcilers. It is rejected if the leadership transfer has started.
    first.raft.propose(vec![create(skep_cluster_model::Node { id: "worker".into(), ..Default::default() })]).await.ok();
    wait_until("the failure is reported", || first.term_error().is_some()).await;
    assert!(first.term_error().unwrap().contains("ended unexpectedly"));
    wait_until("the last manager leads", || last.raft.is_leader()).await;
    create_service(last, "after").await;
    wait_until("both services have a task", || last.raft.view().tasks().len() == 2).await;
    assert_eq!(first.failure(), None);
    futures::future::join_all(managers.iter().map(|manager| manager.stop())).await;
}

#[tokio::test]
async fn single_manager_restarts_leader_services_after_one_exits_unexpectedly() {
    fail_leader_task(1).await;
}

#[tokio::test]
async fn raft_leadership_transfers_to_other_manager_when_a_leader_background_task_exits() {
    fail_leader_task(2).await;
}

#[tokio::test]
async fn manager_reports_failure_after_unexpected_raft_shutdown() {
    let root = tempfile::tempdir().unwrap();
    let manager = start_managers(root.path(), 1, Arc::default()).await.remove(0);
    assert_eq!(manager.failure(), None);
    manager.raft.shutdown().await;
    wait_until("the failure is reported", || manager.failure().is_some()).await;
    manager.stop().await;
}

#[test]
fn member_removed_error_forces_raft_rejoin_except_on_leader() {
    let removed = tonic::Status::aborted("removed");
    assert!(!must_rejoin_raft(&removed, true));
    assert!(must_rejoin_raft(&removed, false));
    assert!(!must_rejoin_raft(&tonic::Status::unavailable("no leader"), false));
}
