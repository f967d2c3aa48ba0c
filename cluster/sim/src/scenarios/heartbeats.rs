//! The leader's dispatcher in virtual time, with a disk that is slow or full, nodes that fall silent or come all at once, and
//! managers of an earlier release.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use prost::Message as _;
use skep_cluster_api::dispatcher_server::Dispatcher as Service;
use skep_cluster_api::{AssignmentsRequest, HeartbeatRequest, NodeRole, SessionRequest, StoreAction};
use skep_cluster_manager::dispatcher::Dispatcher;
use skep_cluster_model::env::{AgentEnv, Clock, SystemRng};
use skep_cluster_model::testing::clock::VirtualClock;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{NetworkReport, Node, NodeState, Task, TaskState, TaskStatus};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{ProposeError, Store, View, create, update};
use skep_cluster_transport::Caller;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request};

/// A store whose commits are delayed or fail.
struct Hampered {
    store: MemoryStore,
    clock: VirtualClock,
    seconds: AtomicU64,
    is_full: AtomicBool,
    level: AtomicU32,
}

impl Hampered {
    /// Creates a store with `nodes` nodes, and no delay or failure yet.
    async fn new(clock: &VirtualClock, nodes: usize) -> Arc<Self> {
        let store = MemoryStore::new();
        let nodes = (0..nodes).map(|number| create(Node { id: name(number).into(), ..Node::default() }));
        store.propose(nodes.collect()).await.unwrap();
        let (seconds, is_full, level) = (AtomicU64::default(), AtomicBool::default(), AtomicU32::new(LEVEL));
        Arc::new(Self { store, clock: clock.clone(), seconds, is_full, level })
    }
}

#[async_trait]
impl Store for Hampered {
    fn view(&self) -> Arc<View> {
        self.store.view()
    }

    fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.store.watch()
    }

    fn level(&self) -> u32 {
        self.level.load(Ordering::Relaxed)
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(ProposeError::Full("the disk is full".into()));
        }
        self.clock.sleep(Duration::from_secs(self.seconds.load(Ordering::Relaxed))).await;
        self.store.propose(actions).await
    }
}

fn from_node<T>(number: usize, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let (role, cluster_id) = (NodeRole::Worker, "cluster".into());
    request.extensions_mut().insert(Caller { node_id: name(number).into(), role, cluster_id, addr: None });
    request
}

fn name(number: usize) -> String {
    format!("node{number}")
}

/// The dispatcher of a newly elected leader.
fn dispatcher(store: &Arc<Hampered>, stop: &CancellationToken) -> Dispatcher {
    let env = AgentEnv::simulated(Arc::new(store.clock.clone()), Arc::new(SystemRng));
    Dispatcher::new(store.clone(), Timing::default(), env, stop.clone())
}

/// Returns the session's ID and its stream. Dropping the stream ends the session.
async fn register(dispatcher: &Dispatcher, number: usize) -> (String, <Dispatcher as Service>::SessionStream) {
    let response = dispatcher.session(from_node(number, SessionRequest::default())).await.unwrap();
    let mut stream = response.into_inner();
    (stream.next().await.unwrap().unwrap().session_id, stream)
}

#[tokio::test(start_paused = true)]
async fn slow_commits_do_not_extend_the_heartbeat_deadline_of_dead_nodes() {
    let (clock, stop) = (VirtualClock::new(), CancellationToken::new());
    let store = Hampered::new(&clock, 10).await;
    let dispatcher = dispatcher(&store, &stop);
    let running = tokio::spawn({
        let dispatcher = dispatcher.clone();
        async move { dispatcher.run(async { None }).await }
    });
    let mut sessions = Vec::new();
    for number in 0..10 {
        sessions.push(register(&dispatcher, number).await);
    }
    store.seconds.store(6, Ordering::Relaxed);
    // node0 stops sending heartbeats now, and node1 three seconds later.
    for second in 0..30 {
        for (number, (session_id, _)) in sessions.iter().enumerate().skip(if second < 3 { 1 } else { 2 }) {
            let beat = HeartbeatRequest { session_id: session_id.clone(), ..HeartbeatRequest::default() };
            dispatcher.heartbeat(from_node(number, beat)).await.unwrap();
        }
        clock.sleep(Duration::from_secs(1)).await;
    }
    let view = store.view();
    let down: Vec<&str> = view.nodes().values().filter(|node| node.is_down()).map(|node| node.id.as_str()).collect();
    assert_eq!(down, ["node0", "node1"]);
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nodes_are_not_marked_down_while_the_leader_was_unreachable() {
    let store = Hampered::new(&VirtualClock::new(), 1).await;
    let was_closed = AtomicBool::new(true);
    let was_unreachable = move || std::future::ready(was_closed.swap(false, Ordering::Relaxed)).boxed();
    let dispatcher = dispatcher(&store, &CancellationToken::new()).with_unreachability_check(Box::new(was_unreachable));
    let silent = async {
        let _session = register(&dispatcher, 0).await;
        for is_down in [false, true] {
            store.clock.sleep(Duration::from_secs(30)).await;
            assert_eq!(store.view().nodes()["node0"].is_down(), is_down);
        }
    };
    tokio::select! {
        () = dispatcher.run(async { None }) => panic!("it ends when it is told to"),
        () = silent => {}
    }
}

/// Runs `scenario` with a dispatcher, its store and one node without tasks.
async fn with_one_node(scenario: impl AsyncFnOnce(&Hampered, &Dispatcher)) {
    let store = Hampered::new(&VirtualClock::new(), 1).await;
    let dispatcher = dispatcher(&store, &CancellationToken::new());
    tokio::select! {
        () = dispatcher.run(async { None }) => panic!("it ends when it is told to"),
        () = scenario(store.as_ref(), &dispatcher) => {}
    }
}

/// A heartbeat that reports a network which the node cannot set up.
fn lacking(session_id: &str) -> Request<HeartbeatRequest> {
    let failures = [("net".to_owned(), "no VXLAN".to_owned())].into();
    let network_report = Some(NetworkReport { failures, ..NetworkReport::default() });
    from_node(0, HeartbeatRequest { session_id: session_id.to_owned(), network_report, ..HeartbeatRequest::default() })
}

#[tokio::test(start_paused = true)]
async fn node_takes_no_tasks_while_it_reports_a_disk_or_network_error() {
    with_one_node(async |store, dispatcher| {
        let (session, _stream) = register(dispatcher, 0).await;
        for (reported, expected) in [
            ("read-only\n", "takes no new tasks: read-only"),
            ("full", "takes no new tasks: read-only"),
            ("cannot change its networks: a", "takes no new tasks: cannot change its networks: a"),
            ("cannot change its networks: b", "takes no new tasks: cannot change its networks: b"),
            ("", ""),
        ] {
            let condition =
                reported.contains("networks").then_some(skep_cluster_model::NodeCondition::NetworkError.into());
            let beat = HeartbeatRequest {
                session_id: session.clone(),
                condition,
                unready_reason: reported.into(),
                ..Default::default()
            };
            dispatcher.heartbeat(from_node(0, beat)).await.unwrap();
            let view = store.view();
            assert_eq!(view.nodes()["node0"].status.message, expected);
            assert_eq!(view.nodes()["node0"].may_take_tasks(), reported.is_empty());
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn full_disk_on_the_leader_does_not_end_node_sessions() {
    with_one_node(async |store, dispatcher| {
        let (session, _stream) = register(dispatcher, 0).await;
        let is_known = || store.view().nodes()["node0"].has_network_failure("net");
        store.is_full.store(true, Ordering::Relaxed);
        dispatcher.heartbeat(lacking(&session)).await.unwrap();
        assert!(!is_known());
        store.is_full.store(false, Ordering::Relaxed);
        dispatcher.heartbeat(lacking(&session)).await.unwrap();
        assert!(is_known());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn dispatcher_rejects_heartbeat_after_store_schema_upgrade_until_node_reregisters() {
    with_one_node(async |store, dispatcher| {
        store.level.store(LEVEL - 1, Ordering::Relaxed);
        let (session, _stream) = register(dispatcher, 0).await;
        dispatcher.heartbeat(lacking(&session)).await.unwrap();
        store.level.store(LEVEL, Ordering::Relaxed);
        let refused = dispatcher.heartbeat(lacking(&session)).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let (session, _stream) = register(dispatcher, 0).await;
        dispatcher.heartbeat(lacking(&session)).await.unwrap();
        assert!(store.view().nodes()["node0"].has_network_failure("net"));
    })
    .await;
}

/// The sizes of the messages that a node receives in the first seconds after it registers.
async fn run_session(dispatcher: &Dispatcher, clock: &VirtualClock, number: usize) -> Vec<usize> {
    let mut session = dispatcher.session(from_node(number, SessionRequest::default())).await.unwrap().into_inner();
    let first = session.next().await.unwrap().unwrap();
    let request = AssignmentsRequest { session_id: first.session_id.clone() };
    let assignments = dispatcher.assignments(from_node(number, request)).await.unwrap().into_inner();
    let of_session = session.map(|message| message.unwrap().encoded_len());
    let of_assignments = assignments.map(|message| message.unwrap().encoded_len());
    let later = stream::select(of_session, of_assignments).take_until(clock.sleep(Duration::from_secs(2)));
    stream::iter([first.encoded_len()]).chain(later).collect().await
}

#[tokio::test(start_paused = true)]
async fn thousand_nodes_registering_at_once_need_few_commits_and_messages() {
    const NODES: usize = 1000;
    let clock = VirtualClock::new();
    let store = Hampered::new(&clock, NODES).await;
    let task = |number: usize| Task {
        id: format!("task{number}").into(),
        node_id: name(number).into(),
        desired_state: TaskState::Running,
        status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
        ..Task::default()
    };
    store.propose((0..NODES).map(|number| create(task(number))).collect()).await.unwrap();
    // First the nodes join. Then they register with a new leader, which has only the stored state.
    for _ in 0..2 {
        let before = store.view().version();
        let dispatcher = dispatcher(&store, &CancellationToken::new());
        let all = join_all((0..NODES).map(|number| run_session(&dispatcher, &clock, number)));
        let received = tokio::select! {
            () = dispatcher.run(async { None }) => panic!("it ends when it is told to"),
            result = all => result,
        };
        let entries = store.view().version() - before;
        assert!(entries <= 20, "{entries} entries");
        let largest = received.iter().max_by_key(|messages| messages.iter().sum::<usize>()).unwrap();
        assert!(largest.len() <= 4 && largest.iter().sum::<usize>() < 1024, "{largest:?} octets");
        assert!(received.iter().all(|messages| messages.len() >= 2), "everybody has a session and a task");
    }
}

/// The state that a new leader gives the former leader, the second of three managers, shortly after finding it unreachable.
async fn state_of_the_fallen(returns: bool) -> NodeState {
    let clock = VirtualClock::new();
    let store = Hampered::new(&clock, 3).await;
    let manager = |node: &Arc<Node>| update(Node { manager_status: Some(Default::default()), ..Node::clone(node) });
    store.propose(store.view().nodes().values().map(manager).collect()).await.unwrap();
    let before = dispatcher(&store, &CancellationToken::new());
    let scenario = async {
        let (_other, (session_id, _stream)) = (register(&before, 2).await, register(&before, 1).await);
        before.heartbeat(from_node(1, HeartbeatRequest { session_id, returns, ..Default::default() })).await.unwrap();
    };
    tokio::select! {
        () = before.run(async { None }) => panic!("it ends when it is told to"),
        () = scenario => {}
    }
    let after = dispatcher(&store, &CancellationToken::new());
    tokio::select! {
        () = after.run(async { Some(name(1).into()) }) => panic!("it ends when it is told to"),
        () = clock.sleep(Duration::from_millis(100)) => {}
    }
    assert!(!store.view().nodes()["node2"].is_down(), "the others have their time");
    store.view().nodes()["node1"].status.state
}

#[tokio::test(start_paused = true)]
async fn dead_former_leader_is_marked_down_unless_it_announced_a_restart() {
    assert_eq!(state_of_the_fallen(false).await, NodeState::Down);
    assert_eq!(state_of_the_fallen(true).await, NodeState::Unknown);
}

#[tokio::test(start_paused = true)]
async fn session_of_a_cloned_node_is_rejected_but_a_moved_node_is_accepted() {
    let (clock, stop) = (VirtualClock::new(), CancellationToken::new());
    let store = Hampered::new(&clock, 1).await;
    let dispatcher = dispatcher(&store, &stop);
    let running = tokio::spawn({
        let dispatcher = dispatcher.clone();
        async move { dispatcher.run(async { None }).await }
    });
    let from = |addr: &str| {
        let mut request = from_node(0, SessionRequest::default());
        request.extensions_mut().get_mut::<Caller>().unwrap().addr = addr.parse().ok();
        request
    };
    // A node that retries a failed registration is not mistaken for a clone.
    store.is_full.store(true, Ordering::Relaxed);
    assert!(dispatcher.session(from("192.0.2.1:1")).await.is_err());
    store.is_full.store(false, Ordering::Relaxed);
    let original = dispatcher.session(from("192.0.2.1:1")).await.unwrap();
    let copy = dispatcher.session(from("192.0.2.2:1")).await;
    assert_eq!(copy.err().map(|status| status.code()), Some(Code::AlreadyExists));
    let breaking = async {
        clock.sleep(Duration::from_secs(1)).await;
        drop(original);
    };
    let (moved, ()) = tokio::join!(dispatcher.session(from("192.0.2.3:1")), breaking);
    assert!(moved.is_ok());
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dispatcher_keeps_node_health_only_in_memory_and_drops_it_when_session_expires() {
    with_one_node(async |store, dispatcher| {
        let (session, _stream) = register(dispatcher, 0).await;
        let (version, reports) = (store.view().version(), dispatcher.node_reports());
        let beat = HeartbeatRequest { session_id: session, ..Default::default() };
        for time_ns in 1..4 {
            let health = Some(skep_cluster_api::NodeHealth { time_ns, ..Default::default() });
            let request = HeartbeatRequest { health: health.clone(), ..beat.clone() };
            dispatcher.heartbeat(from_node(0, request)).await.unwrap();
            assert_eq!(reports.snapshot()["node0"].health, health);
        }
        dispatcher.heartbeat(from_node(0, HeartbeatRequest { returns: true, ..beat })).await.unwrap();
        assert!(reports.snapshot()["node0"].health.is_some(), "a restarting agent is not an old release");
        assert_eq!(store.view().version(), version);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(reports.snapshot().is_empty());
    })
    .await;
}
