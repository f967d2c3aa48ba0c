//! Tests of Raft members over loopback TLS, with real files.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use openraft::raft::AppendEntriesRequest;
use skep_cluster_api::ca_server::CaServer;
use skep_cluster_api::raft_membership_server::{RaftMembership, RaftMembershipServer};
use skep_cluster_api::raft_server::{Raft as Rpc, RaftServer};
use skep_cluster_api::{self as api, RaftMessage};
use skep_cluster_model::env::{AgentEnv, SeededRng};
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{Cluster, ClusterSpec, NodeRole, Task};
use skep_cluster_transport::pki::{NODE_VALIDITY, NodeKey, RootKey, new_root, sign_node};
use skep_cluster_transport::testing::RespondingCa;
use skep_cluster_transport::{Caller, Credentials, Peer, Tls};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::*;
use crate::create;
use crate::raft::membership::MembershipError;
use crate::raft::types::TypeConfig;
use crate::raft::{MembershipService, SystemFiles, codec};
use crate::testing::disk::{Disk, DiskFault};

const LIMIT: Duration = Duration::from_secs(60);

struct TestMember {
    node: Arc<RaftNode>,
    served: tokio::task::JoinHandle<Result<(), tonic::transport::Error>>,
    stop: CancellationToken,
    /// While set, this member responds to heartbeats but accepts no entries.
    takes_nothing: Arc<AtomicBool>,
    /// While set, this member receives no messages from leaders or candidates.
    is_cut_off: Arc<AtomicBool>,
    /// While set, entries take longer to reach this member than a leader may go without a response.
    is_far: Arc<AtomicBool>,
}

/// A joining manager that reports an empty log, and does nothing else.
struct EmptyLog;

#[tonic::async_trait]
impl RaftMembership for EmptyLog {
    async fn position(&self, _: Request<api::PositionRequest>) -> Result<Response<api::PositionResponse>, Status> {
        Ok(Response::new(api::PositionResponse::default()))
    }

    async fn join_raft(&self, _: Request<api::JoinRaftRequest>) -> Result<Response<api::JoinRaftResponse>, Status> {
        Err(Status::unavailable("no member"))
    }

    async fn leave_raft(&self, _: Request<api::LeaveRaftRequest>) -> Result<Response<api::LeaveRaftResponse>, Status> {
        Err(Status::unavailable("no member"))
    }

    async fn take_over(&self, _: Request<api::TakeOverRequest>) -> Result<Response<api::TakeOverResponse>, Status> {
        Err(Status::unavailable("no member"))
    }

    async fn reach(&self, _: Request<api::ReachRequest>) -> Result<Response<api::ReachResponse>, Status> {
        Err(Status::unavailable("no member"))
    }
}

/// Wraps the member's service, to block entries or all messages on demand.
struct Choosy {
    inner: RaftService,
    takes_nothing: Arc<AtomicBool>,
    is_cut_off: Arc<AtomicBool>,
    is_far: Arc<AtomicBool>,
    /// The source address of the connection that slow entries congest; no message overtakes them on it.
    filled: watch::Sender<Option<std::net::SocketAddr>>,
}

impl Choosy {
    fn check_reachable(&self) -> Result<(), Status> {
        if self.is_cut_off.load(Ordering::Relaxed) { Err(Status::deadline_exceeded("cut off")) } else { Ok(()) }
    }
}

#[tonic::async_trait]
impl Rpc for Choosy {
    async fn append_entries(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.check_reachable()?;
        let message: AppendEntriesRequest<TypeConfig> = codec::decode(&request.get_ref().payload).unwrap();
        if self.takes_nothing.load(Ordering::Relaxed) && !message.entries.is_empty() {
            return Err(Status::unavailable("not now"));
        }
        let from = request.extensions().get::<Peer>().unwrap().addr;
        drop(self.filled.subscribe().wait_for(|filled| *filled != from).await);
        if self.is_far.load(Ordering::Relaxed) && !message.entries.is_empty() {
            self.filled.send_replace(from);
            tokio::time::sleep(Timing::default().quorum_loss_timeout() + Timing::default().follower_response_timeout())
                .await;
            self.filled.send_replace(None);
        }
        self.inner.append_entries(request).await
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.check_reachable()?;
        self.inner.vote(request).await
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.check_reachable()?;
        self.inner.pre_vote(request).await
    }

    async fn install_snapshot(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.inner.install_snapshot(request).await
    }
}

async fn member(directory: &TempDir, root: &RootKey, name: &str, listener: TcpListener) -> TestMember {
    let key = NodeKey::generate().unwrap();
    let caller = Caller { node_id: name.into(), role: NodeRole::Manager, cluster_id: "c".into(), addr: None };
    let chain = sign_node(root, &key.request_pem, &caller, NODE_VALIDITY, SystemTime::now()).unwrap();
    let root_pem = root.cert_pem.as_bytes();
    let credentials =
        Credentials::from_pem(root_pem, chain.as_bytes(), key.key_pem.as_bytes(), &AgentEnv::system().clock).unwrap();
    let tls = Arc::new(Tls::new(credentials));
    let node = RaftNode::start(RaftSettings {
        dir: directory.path().join(name),
        files: Arc::new(SystemFiles::default()),
        key: Arc::new(DiskKey::new(&[9; 32]).unwrap()),
        node_id: name.into(),
        addr: listener.local_addr().unwrap().to_string(),
        peers: Arc::new(Peers::new(tls.clone(), Timing::default(), AgentEnv::system().clock)),
        timing: Timing::default(),
        env: AgentEnv::system(),
        snapshot_interval: 20,
    })
    .await
    .unwrap();
    let takes_nothing = Arc::new(AtomicBool::new(false));
    let is_cut_off = Arc::new(AtomicBool::new(false));
    let is_far = Arc::new(AtomicBool::new(false));
    let service = Choosy {
        inner: node.grpc_service(),
        takes_nothing: takes_nothing.clone(),
        is_cut_off: is_cut_off.clone(),
        is_far: is_far.clone(),
        filled: watch::Sender::default(),
    };
    let routes = Routes::new(RaftServer::new(service))
        .add_service(CaServer::new(RespondingCa))
        .add_service(RaftMembershipServer::new(MembershipService::new(node.clone())))
        .prepare();
    let stop = CancellationToken::new();
    let served = tokio::spawn(skep_cluster_transport::serve_grpc_over_tls(
        listener,
        tls,
        Timing::default(),
        AgentEnv::system().clock,
        routes,
        stop.clone(),
    ));
    TestMember { node, served, stop, takes_nothing, is_cut_off, is_far }
}

impl TestMember {
    async fn wait_for_leadership(&self) {
        let mut leadership = self.node.leadership();
        tokio::time::timeout(skep_test_support::slow(LIMIT), leadership.wait_for(|now| now.leading))
            .await
            .unwrap()
            .unwrap();
    }

    async fn has_tasks(&self, count: usize) {
        let mut views = self.node.watch();
        tokio::time::timeout(skep_test_support::slow(LIMIT), views.wait_for(|view| view.tasks().len() == count))
            .await
            .unwrap()
            .unwrap();
    }

    async fn write(&self, ids: std::ops::Range<u32>) {
        for id in ids {
            let task = Task { id: format!("t{id:04}").into(), ..Task::default() };
            self.node.propose(vec![create(task)]).await.unwrap();
        }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.node.shutdown().await;
        // Once the server has exited, its address is free.
        tokio::time::timeout(skep_test_support::slow(LIMIT), self.served).await.unwrap().unwrap().unwrap();
    }
}

/// A member on `files` that no other member can reach.
async fn lonely(files: Arc<dyn FileSystem>) -> Arc<RaftNode> {
    let node = RaftNode::start(RaftSettings {
        dir: "/raft".into(),
        files,
        key: Arc::new(DiskKey::new(&[9; 32]).unwrap()),
        node_id: "a".into(),
        addr: "10.0.0.1:2377".into(),
        peers: Arc::new(Peers::with_connector(|addr| Err(skep_cluster_transport::WireError::Address(addr.into())))),
        timing: Timing::default(),
        env: AgentEnv::system(),
        snapshot_interval: 20,
    });
    let node = node.await.unwrap();
    node.initialize_single_member_cluster().await.unwrap();
    node.leadership().wait_for(|now| now.leading).await.unwrap();
    node
}

#[tokio::test(start_paused = true)]
async fn slow_raft_snapshot_is_triggered_only_once() {
    let clock = AgentEnv::system().clock;
    let disk = Disk::new(Arc::new(SeededRng::new(1)), clock);
    let node = lonely(Arc::new(disk.mounted(CancellationToken::new(), TaskTracker::new()))).await;
    let mut metrics = node.raft.metrics();
    let is_due = |now: &RaftMetrics<RaftId, Node>| now.last_applied.is_some_and(|last| last.index >= 20);
    while !is_due(&metrics.borrow_and_update()) {
        node.propose(Vec::new()).await.unwrap();
    }
    // No time passes, so the snapshot is never written.
    let mut reports = 0;
    for _ in 0..1000 {
        tokio::task::yield_now().await;
        reports += u32::from(metrics.has_changed().unwrap());
        metrics.mark_unchanged();
    }
    assert!(reports < 20, "raft had {reports} things to report");
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn raft_propose_returns_stopped_on_disk_error_only_if_raft_has_failed() {
    for seed in 0..8 {
        let disk = Disk::new(Arc::new(SeededRng::new(seed)), AgentEnv::system().clock);
        let node = lonely(Arc::new(disk.mounted(CancellationToken::new(), TaskTracker::new()))).await;
        node.propose(Vec::new()).await.unwrap();
        disk.set_ill(DiskFault::Failing);
        // The preallocation for this entry takes many writes, so one of them fails.
        let result = node.propose(vec![create(Task { id: "t".repeat(1 << 20).into(), ..Task::default() })]).await;
        disk.heal();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(matches!(result, Err(ProposeError::Stopped(_))), node.failure().is_some(), "{seed}: {result:?}");
        node.shutdown().await;
    }
}

async fn listener() -> TcpListener {
    // A unique address lets a restarted member rebind its port; on 127.0.0.1, an outgoing connection may have taken the port.
    static MEMBERS: AtomicU32 = AtomicU32::new(1);
    let number = MEMBERS.fetch_add(1, Ordering::Relaxed);
    let [.., high, low] = number.to_be_bytes();
    let process = 32 + std::process::id() % 200;
    TcpListener::bind(format!("127.{process}.{high}.{low}:0")).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn late_raft_member_catches_up_by_snapshot_and_becomes_leader() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let first = member(&directory, &root, "a", listener().await).await;
    assert!(first.node.started_with_empty_log());
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    first.write(0..100).await;
    let purged = first.node.raft.wait(Some(LIMIT));
    purged.metrics(|metrics| metrics.purged.is_some(), "old entries are dropped").await.unwrap();

    let second = member(&directory, &root, "b", listener().await).await;
    let node = Node { node_id: "b".into(), addr: second.node.settings.addr.clone() };
    first.node.add_member(second.node.id(), node).await.unwrap();
    second.has_tasks(100).await;
    let snapshot = second.node.raft.metrics().borrow().snapshot;
    assert!(snapshot.is_some(), "the first entries are gone: only a snapshot can have brought them");
    assert!(first.node.members().iter().all(|member| member.voter));

    first.node.transfer_leadership().await.unwrap();
    second.wait_for_leadership().await;
    second.node.read_barrier().await.unwrap();
    second.write(100..110).await;
    first.has_tasks(110).await;
    let refused = first.node.propose(vec![]).await.unwrap_err();
    assert!(matches!(refused, ProposeError::NotLeader { leader: Some(_) }), "{refused}");

    second.node.remove_node("a").await.unwrap();
    assert_eq!(second.node.members().len(), 1);
    second.write(110..111).await;
    let last = second.node.remove_node("b").await.unwrap_err();
    assert_eq!(last.to_string(), "the last manager cannot be removed: promote another node first");
    first.stop().await;
    second.stop().await;
}

#[test]
fn raft_snapshot_chunk_fits_request_timeout_on_megabit_link() {
    let part = vec![u8::MAX; usize::try_from(SNAPSHOT_CHUNK_BYTES).unwrap()];
    let bits = 8 * codec::encode(&part).unwrap().len() as u64;
    assert!(Duration::from_micros(bits) < Timing::default().request_timeout() / 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_raft_join_does_not_add_learner_twice() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let first = member(&directory, &root, "a", listener().await).await;
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    first.write(0..1).await;
    let second = member(&directory, &root, "b", listener().await).await;
    let node = Node { node_id: "b".into(), addr: second.node.settings.addr.clone() };
    let added = first.node.raft.add_learner(second.node.id(), node.clone(), true).await.unwrap().log_id;
    first.node.add_member(second.node.id(), node).await.unwrap();
    assert_eq!(first.node.log.last_log_id().unwrap().index, added.index + 2, "the two steps to a voter");
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resubmitted_timed_out_proposal_is_appended_once() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second, third] = three(&directory).await;
    third.stop().await;
    second.takes_nothing.store(true, Ordering::Relaxed);
    let actions = vec![create(Task { id: "t".into(), ..Task::default() })];
    let transaction = StoreTransaction { actions, request_id: "r".into(), ..StoreTransaction::default() };
    assert!(matches!(first.node.submit(transaction.clone()).await, Err(ProposeError::NoQuorum)));
    let last = first.node.log.last_log_id();
    second.takes_nothing.store(false, Ordering::Relaxed);
    first.has_tasks(1).await;
    first.node.submit(transaction).await.unwrap();
    assert_eq!(first.node.log.last_log_id(), last);
    first.stop().await;
    second.stop().await;
}

async fn three(directory: &TempDir) -> [TestMember; 3] {
    three_of(directory, &new_root(SystemTime::now()).unwrap()).await
}

async fn three_of(directory: &TempDir, root: &RootKey) -> [TestMember; 3] {
    let first = member(directory, root, "a", listener().await).await;
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    let second = member(directory, root, "b", listener().await).await;
    let third = member(directory, root, "c", listener().await).await;
    for other in [&second, &third] {
        let (node_id, addr) = (other.node.settings.node_id.clone(), other.node.settings.addr.clone());
        first.node.add_member(other.node.id(), Node { node_id, addr }).await.unwrap();
    }
    [first, second, third]
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_members_on_slow_links_replicate_without_leader_change() {
    let directory = tempfile::tempdir().unwrap();
    let members = three(&directory).await;
    members[0].write(0..1).await;
    for member in &members {
        member.has_tasks(1).await;
        member.is_far.store(true, Ordering::Relaxed);
    }
    let mut leadership = members[0].node.leadership();
    leadership.mark_unchanged();
    let large = Task { id: "far".repeat(10_000).into(), ..Task::default() };
    members[0].node.propose(vec![create(large)]).await.unwrap_err();
    members[2].has_tasks(2).await;
    assert!(!leadership.has_changed().unwrap());
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_picks_member_that_catches_up_with_log() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = three(&directory).await;
    members[1..].sort_by_key(|member| member.node.id());
    let [leader, stuck, slow] = &members;
    stuck.takes_nothing.store(true, Ordering::Relaxed);
    leader.write(0..1).await;
    slow.is_far.store(true, Ordering::Relaxed);
    let large = Task { id: "far".repeat(10_000).into(), ..Task::default() };
    leader
        .node
        .with_timeout(Timing::default().follower_response_timeout(), leader.node.propose(vec![create(large)]))
        .await
        .unwrap_err();
    leader.node.transfer_leadership().await.unwrap();
    slow.wait_for_leadership().await;
    slow.has_tasks(2).await;
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_raft_leader_is_elected_after_leader_stops() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second, third] = three(&directory).await;
    first.write(0..10).await;
    first.stop().await;
    // If both members campaign at once, the first leader may not stay leader.
    let written = async {
        while second.node.view().tasks().len() <= 10 {
            let next = tokio::select! {
                () = second.wait_for_leadership() => &second,
                () = third.wait_for_leadership() => &third,
            };
            if next.node.propose(vec![create(Task { id: "later".into(), ..Task::default() })]).await.is_ok() {
                break;
            }
        }
    };
    tokio::time::timeout(skep_test_support::slow(LIMIT), written).await.unwrap();
    second.has_tasks(11).await;
    third.has_tasks(11).await;
    second.stop().await;
    third.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_raft_member_does_not_depose_leader_on_return() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second, third] = three(&directory).await;
    let term = |member: &TestMember| member.node.raft.metrics().borrow().current_term;
    let before = term(&first);
    third.is_cut_off.store(true, Ordering::Relaxed);
    // Long enough for the partitioned member to consider the leader dead.
    tokio::time::sleep(Timing::default().leader_silence_timeout() * 2).await;
    third.is_cut_off.store(false, Ordering::Relaxed);
    first.write(0..10).await;
    third.has_tasks(10).await;
    assert_eq!((term(&first), term(&third)), (before, before));
    for member in [first, second, third] {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cpu_load_does_not_trigger_raft_election() {
    let directory = tempfile::tempdir().unwrap();
    let members = three(&directory).await;
    let terms = || members.each_ref().map(|member| member.node.raft.metrics().borrow().current_term);
    let before = terms();
    let busy = AtomicBool::new(true);
    std::thread::scope(|scope| {
        for _ in 0..2 * std::thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while busy.load(Ordering::Relaxed) {
                    std::hint::spin_loop()
                }
            });
        }
        std::thread::sleep(Timing::default().leader_silence_timeout() * 2);
        busy.store(false, Ordering::Relaxed);
    });
    assert_eq!(terms(), before);
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_raft_member_restores_state_from_snapshot_and_log() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let first = member(&directory, &root, "a", listener().await).await;
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    first.write(0..55).await;
    let (id, view) = (first.node.id(), first.node.view());
    first.stop().await;

    let restarted = member(&directory, &root, "a", listener().await).await;
    assert_eq!(restarted.node.id(), id);
    assert!(!restarted.node.started_with_empty_log());
    restarted.wait_for_leadership().await;
    restarted.node.read_barrier().await.unwrap();
    assert_eq!(restarted.node.view().tasks(), view.tasks());
    restarted.stop().await;
}

/// A restarted leader leads with a state to which the log is not yet applied, and must catch up before it acts.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_leader_has_full_state_after_committing_new_entry() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let first = member(&directory, &root, "a", listener().await).await;
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    let second = member(&directory, &root, "b", listener().await).await;
    let addr = second.node.settings.addr.clone();
    let node = Node { node_id: "b".into(), addr: addr.clone() };
    first.node.add_member(second.node.id(), node).await.unwrap();
    first.write(0..50).await;
    second.has_tasks(50).await;
    let first_addr = first.node.settings.addr.clone();
    first.stop().await;
    second.stop().await;

    let second = member(&directory, &root, "b", TcpListener::bind(addr).await.unwrap()).await;
    second.takes_nothing.store(true, Ordering::Relaxed);
    let first = member(&directory, &root, "a", TcpListener::bind(first_addr).await.unwrap()).await;
    // Prevents the other member from being elected.
    first.is_cut_off.store(true, Ordering::Relaxed);
    first.wait_for_leadership().await;
    assert!(first.node.view().tasks().len() < 50);
    let refused = first.node.propose(Vec::new()).await.unwrap_err();
    assert!(matches!(refused, ProposeError::NoQuorum), "{refused}");

    second.takes_nothing.store(false, Ordering::Relaxed);
    let entry = async { while first.node.propose(Vec::new()).await.is_err() {} };
    tokio::time::timeout(skep_test_support::slow(LIMIT), entry).await.unwrap();
    assert_eq!(first.node.view().tasks().len(), 50);
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_spec_sets_raft_snapshot_interval() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let first = member(&directory, &root, "a", listener().await).await;
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    let spec = ClusterSpec { snapshot_interval: 5, ..ClusterSpec::default() };
    let cluster = Cluster { id: "c".into(), spec, ..Cluster::default() };
    first.node.propose(vec![create(cluster)]).await.unwrap();
    first.write(0..6).await;
    let written = first.node.raft.wait(Some(LIMIT));
    written.metrics(|metrics| metrics.snapshot.is_some(), "after 5 entries, not after 20").await.unwrap();
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn schema_level_is_raised_and_outdated_raft_member_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second, third] = three(&directory).await;
    first.node.propose(vec![create(Cluster { id: "c".into(), ..Cluster::default() })]).await.unwrap();
    assert_eq!(first.node.level(), LEVEL - 1);
    let old = Node { node_id: "d".into(), addr: first.node.settings.addr.clone() };
    let stop = CancellationToken::new();
    tokio::time::timeout(skep_test_support::slow(LIMIT), first.node.run_schema_version_upgrade(&stop)).await.unwrap();
    assert_eq!(first.node.level(), LEVEL);
    let refused = first.node.add_member_with_schema_version(5, old.clone(), LEVEL - 1).await.unwrap_err();
    assert!(matches!(refused, MembershipError::Outdated), "{refused}");
    let refused = first.node.add_member_with_schema_version(5, old, LEVEL - 2).await.unwrap_err();
    assert!(refused.to_string().contains("too old"), "{refused}");
    for member in [first, second, third] {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_raft_member_is_rejected_before_being_added() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let first = member(&directory, &root, "a", listener().await).await;
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    let closed_addr = listener().await.local_addr().unwrap().to_string();
    let node = Node { node_id: "b".into(), addr: closed_addr.clone() };
    let refused = first.node.add_member(5, node).await.unwrap_err().to_string();
    assert!(refused.starts_with("could not connect to prospective new cluster member"), "{refused}");
    assert!(refused.contains(&closed_addr), "{refused}");
    first.write(0..1).await;
    assert_eq!(first.node.members().len(), 1);
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_raft_member_does_not_vote_until_caught_up() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let first = member(&directory, &root, "a", listener().await).await;
    first.node.initialize_single_member_cluster().await.unwrap();
    first.wait_for_leadership().await;
    // The address is reachable, but Raft does not run there.
    let listener = listener().await;
    let addr = listener.local_addr().unwrap().to_string();
    let key = NodeKey::generate().unwrap();
    let caller = Caller { node_id: "b".into(), role: NodeRole::Manager, cluster_id: "c".into(), addr: None };
    let chain = sign_node(&root, &key.request_pem, &caller, NODE_VALIDITY, SystemTime::now()).unwrap();
    let root_pem = root.cert_pem.as_bytes();
    let tls = Arc::new(Tls::new(
        Credentials::from_pem(root_pem, chain.as_bytes(), key.key_pem.as_bytes(), &AgentEnv::system().clock).unwrap(),
    ));
    let routes = Routes::new(CaServer::new(RespondingCa)).add_service(RaftMembershipServer::new(EmptyLog)).prepare();
    let stop = CancellationToken::new();
    tokio::spawn(skep_cluster_transport::serve_grpc_over_tls(
        listener,
        tls,
        Timing::default(),
        AgentEnv::system().clock,
        routes,
        stop.clone(),
    ));

    let (node, target) = (first.node.clone(), Node { node_id: "b".into(), addr });
    let adding = tokio::spawn(async move { node.add_member(5, target).await });
    let mut metrics = first.node.raft.metrics();
    let is_member = |now: &RaftMetrics<RaftId, Node>| members(now).iter().any(|member| member.raft_id == 5);
    tokio::time::timeout(skep_test_support::slow(LIMIT), metrics.wait_for(is_member)).await.unwrap().unwrap();
    // The sole voter is a majority; an unresponsive second voter would block these writes.
    first.write(0..20).await;
    let votes = |id| first.node.members().iter().any(|member| member.raft_id == id && member.voter);
    assert!(votes(first.node.id()) && !votes(5), "{:?}", first.node.members());
    assert!(!adding.is_finished());
    adding.abort();
    stop.cancel();
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_log_of_another_raft_cluster_is_rejected_as_removed() {
    let directory = tempfile::tempdir().unwrap();
    let root = new_root(SystemTime::now()).unwrap();
    let new = member(&directory, &root, "a", listener().await).await;
    let old = member(&directory, &root, "b", listener().await).await;
    for single in [&new, &old] {
        single.node.initialize_single_member_cluster().await.unwrap();
        single.wait_for_leadership().await;
    }
    old.write(0..10).await;
    let node = Node { node_id: "b".into(), addr: old.node.settings.addr.clone() };
    let added =
        tokio::time::timeout(skep_test_support::slow(LIMIT), new.node.add_member(old.node.id(), node)).await.unwrap();
    assert!(matches!(added, Err(MembershipError::Removed)), "{added:?}");
    assert_eq!(new.node.members().len(), 1);
    new.write(0..1).await;
    new.stop().await;
    old.stop().await;
}

/// Copies the files of a member that is not writing at the moment.
fn copy_of(member: &TestMember) -> TempDir {
    let (copy, settings) = (tempfile::tempdir().unwrap(), &member.node.settings);
    let dir = copy.path().join(&settings.node_id);
    std::fs::create_dir(&dir).unwrap();
    for file in std::fs::read_dir(&settings.dir).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), dir.join(file.file_name())).unwrap();
    }
    copy
}

/// The member, started again at its address with the files in `copy`.
async fn put_back(running: TestMember, copy: &TempDir, root: &RootKey) -> TestMember {
    let (name, addr) = (running.node.settings.node_id.clone(), running.node.settings.addr.clone());
    running.stop().await;
    member(copy, root, &name, TcpListener::bind(addr).await.unwrap()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_follower_restored_from_old_copy_catches_up() {
    let (directory, root) = (tempfile::tempdir().unwrap(), new_root(SystemTime::now()).unwrap());
    let [first, second, third] = three_of(&directory, &root).await;
    first.write(0..1).await;
    third.has_tasks(1).await;
    let copy = copy_of(&third);
    first.write(1..60).await;
    third.has_tasks(60).await;
    let third = put_back(third, &copy, &root).await;
    third.has_tasks(60).await;
    second.stop().await;
    first.write(60..61).await;
    first.stop().await;
    third.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_leader_restored_from_old_copy_yields_to_newer_logs() {
    let (directory, root) = (tempfile::tempdir().unwrap(), new_root(SystemTime::now()).unwrap());
    let [first, second, third] = three_of(&directory, &root).await;
    first.write(0..1).await;
    let copy = copy_of(&first);
    first.write(1..5).await;
    second.has_tasks(5).await;
    third.has_tasks(5).await;
    let first = put_back(first, &copy, &root).await;
    let refused = first.node.propose(Vec::new()).await.unwrap_err();
    assert!(matches!(refused, ProposeError::NotLeader { .. }), "{refused}");
    first.has_tasks(5).await;
    for member in [first, second, third] {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cloned_raft_member_cannot_replace_running_original() {
    let (directory, root) = (tempfile::tempdir().unwrap(), new_root(SystemTime::now()).unwrap());
    let [first, second, third] = three_of(&directory, &root).await;
    first.write(0..1).await;
    third.has_tasks(1).await;
    for original in [&first, &third] {
        let (files, node_id) = (copy_of(original), original.node.settings.node_id.clone());
        let copy = member(&files, &root, &node_id, listener().await).await;
        let moved = Node { node_id, addr: copy.node.settings.addr.clone() };
        let refused = first.node.add_member(copy.node.id(), moved).await.unwrap_err();
        assert!(matches!(refused, MembershipError::Twice(_)), "{refused}");
        copy.stop().await;
    }
    for member in [first, second, third] {
        member.stop().await;
    }
}

#[test]
fn raft_member_id_is_not_regenerated_for_existing_log() {
    let dir = TempDir::new().unwrap();
    let id = |has_log| {
        load_or_create_member_id(&SystemFiles::default(), &dir.path().join("id"), has_log, &AgentEnv::system()).ok()
    };
    assert_eq!(id(true), None);
    let first = id(false).unwrap();
    assert_eq!(id(true), Some(first));
}
