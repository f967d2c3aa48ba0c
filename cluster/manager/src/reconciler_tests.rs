//! Tests of the reconciler loop, with the system clock and with a fake one.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;
use prost::Message;
use skep_cluster_model::Node;
use skep_cluster_model::env::{ManualClock, SystemRng};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{create, update};
use skep_test_support::slow;

use super::*;

/// A store that rejects oversized transactions, as a real log does.
struct Narrow(MemoryStore);

#[async_trait]
impl Store for Narrow {
    fn view(&self) -> Arc<View> {
        self.0.view()
    }

    fn watch(&self) -> tokio::sync::watch::Receiver<Arc<View>> {
        self.0.watch()
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        let bytes: usize = actions.iter().map(Message::encoded_len).sum();
        if bytes > 300 {
            return Err(ProposeError::TooLarge { bytes });
        }
        self.0.propose(actions).await
    }
}

#[tokio::test]
async fn reconciler_splits_large_transaction_and_drops_single_change_over_size_limit() {
    let store = Arc::new(Narrow(MemoryStore::new()));
    for id in ["a".repeat(400), "b".into(), "c".repeat(100), "d".repeat(100), "e".repeat(100)] {
        let node = Node { id: id.into(), ..Node::default() };
        store.0.propose(vec![create(node)]).await.unwrap();
    }
    let pace = ReconcileTiming { debounce: Duration::from_millis(1), ..ReconcileTiming::default() };
    let cancel = CancellationToken::new();
    let running = tokio::spawn(run_reconciler(Counter, store.clone(), AgentEnv::system(), pace, cancel.clone()));
    let mut watch = store.watch();
    let others = |view: &Arc<View>| view.nodes().values().skip(1).all(|n| n.data_path_addr.len() == 3);
    tokio::time::timeout(slow(Duration::from_secs(20)), watch.wait_for(others)).await.unwrap().unwrap();
    assert!(store.view().nodes().values().next().unwrap().data_path_addr.is_empty());
    cancel.cancel();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_reconciler_that_waits_for_the_allocation_lock_can_be_cancelled() {
    struct Allocating(AllocationLock);

    impl Reconciler for Allocating {
        fn name(&self) -> &'static str {
            "allocating"
        }

        fn decide(&mut self, _: &View, _: i64, _: IdSource<'_>) -> Decision {
            panic!("decided without the lock")
        }

        fn turn(&self) -> Option<&AllocationLock> {
            Some(&self.0)
        }
    }

    let (lock, cancel) = (AllocationLock::default(), CancellationToken::new());
    let _guard = lock.clone().lock_owned().await;
    let (store, timing) = (Arc::new(MemoryStore::new()), ReconcileTiming::default());
    let mut running = Box::pin(run_reconciler(Allocating(lock), store, AgentEnv::system(), timing, cancel.clone()));
    assert!(futures::poll!(&mut running).is_pending());
    cancel.cancel();
    assert!(futures::poll!(&mut running).is_ready());
}

struct Counter;

impl Reconciler for Counter {
    fn name(&self) -> &'static str {
        "counter"
    }

    fn decide(&mut self, view: &View, _: i64, _: IdSource<'_>) -> Decision {
        let mut decision = Decision::default();
        for node in view.nodes().values().filter(|n| n.data_path_addr.len() < 3) {
            let mut node = Node::clone(node);
            node.data_path_addr.push('x');
            decision.push_action(update(node));
        }
        decision
    }
}

#[tokio::test]
async fn reconciler_loop_converges_despite_write_conflicts() {
    let store = Arc::new(MemoryStore::new());
    let pace = ReconcileTiming { debounce: Duration::from_millis(1), ..ReconcileTiming::default() };
    let cancel = CancellationToken::new();
    let loops: Vec<_> = (0..2)
        .map(|_| tokio::spawn(run_reconciler(Counter, store.clone(), AgentEnv::system(), pace, cancel.clone())))
        .collect();
    for id in ["a", "b", "c"] {
        store.propose(vec![create(Node { id: id.into(), ..Node::default() })]).await.unwrap();
    }
    let done = async {
        let mut watch = store.watch();
        while !store.view().nodes().values().all(|n| n.data_path_addr.len() == 3) {
            watch.changed().await.unwrap();
        }
    };
    tokio::time::timeout(slow(Duration::from_secs(20)), done).await.unwrap();
    cancel.cancel();
    for each in loops {
        tokio::time::timeout(slow(Duration::from_secs(20)), each).await.unwrap().unwrap();
    }
}

/// A store that counts proposals, and can simulate a lost quorum.
#[derive(Default)]
struct Watched {
    store: MemoryStore,
    proposals: AtomicUsize,
    cut_off: AtomicBool,
}

#[async_trait]
impl Store for Watched {
    fn view(&self) -> Arc<View> {
        self.store.view()
    }

    fn watch(&self) -> tokio::sync::watch::Receiver<Arc<View>> {
        self.store.watch()
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.proposals.fetch_add(1, Ordering::SeqCst);
        if self.cut_off.load(Ordering::SeqCst) {
            return Err(ProposeError::NoQuorum);
        }
        self.store.propose(actions).await
    }
}

/// Marks every new node at 1,010 seconds after the epoch.
struct Alarm(Arc<AtomicUsize>);

const DUE_NS: i64 = 1_010_000_000_000;

impl Reconciler for Alarm {
    fn name(&self) -> &'static str {
        "alarm"
    }

    fn decide(&mut self, view: &View, now_ns: i64, _: IdSource<'_>) -> Decision {
        self.0.fetch_add(1, Ordering::SeqCst);
        let mut decision = Decision::default();
        for node in view.nodes().values().filter(|node| node.data_path_addr.is_empty()) {
            if now_ns < DUE_NS {
                decision.schedule_wakeup(DUE_NS);
                continue;
            }
            decision.push_action(update(Node { data_path_addr: "marked".into(), ..Node::clone(node) }));
        }
        decision
    }
}

/// The reconciler loop on the test's thread, with the manual clock that drives it.
struct ByHand {
    clock: ManualClock,
    store: Arc<Watched>,
    decisions: Arc<AtomicUsize>,
    cancel: CancellationToken,
    running: tokio::task::JoinHandle<()>,
}

impl ByHand {
    async fn start() -> Self {
        Self::start_with(ReconcileTiming { at_once: 0, ..ReconcileTiming::default() }).await
    }

    async fn start_with(pace: ReconcileTiming) -> Self {
        let clock = ManualClock::starting_at(1_000_000_000_000);
        let (store, decisions) = (Arc::new(Watched::default()), Arc::new(AtomicUsize::new(0)));
        let env = AgentEnv::simulated(Arc::new(clock.clone()), Arc::new(SystemRng));
        let cancel = CancellationToken::new();
        let running = run_reconciler(Alarm(decisions.clone()), store.clone(), env, pace, cancel.clone());
        let new = Self { clock, store, decisions, cancel, running: tokio::spawn(running) };
        new.come_to_rest().await;
        new
    }

    /// Runs the loop as far as it gets without advancing the clock.
    async fn come_to_rest(&self) {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }

    async fn pass(&self, milliseconds: u64) {
        self.clock.advance(Duration::from_millis(milliseconds));
        self.come_to_rest().await;
    }

    async fn add_node(&self, id: &str) {
        self.store.store.propose(vec![create(Node { id: id.into(), ..Node::default() })]).await.unwrap();
        self.come_to_rest().await;
    }

    fn decisions(&self) -> usize {
        self.decisions.load(Ordering::SeqCst)
    }

    fn is_marked(&self, id: &str) -> bool {
        self.store.view().nodes()[id].data_path_addr == "marked"
    }

    async fn stop(self) {
        self.cancel.cancel();
        self.running.await.unwrap();
    }
}

#[tokio::test]
async fn reconciler_wakes_at_requested_time_and_not_before() {
    let world = ByHand::start().await;
    world.add_node("a").await;
    world.pass(50).await;
    assert_eq!(world.decisions(), 2, "at the start, and when the commit had settled");
    world.pass(9_949).await;
    assert_eq!((world.decisions(), world.is_marked("a")), (2, false), "a millisecond too early");
    world.pass(1).await;
    assert!(world.is_marked("a"));
    assert_eq!(world.store.proposals.load(Ordering::SeqCst), 1);
    world.stop().await;
}

#[tokio::test]
async fn reconciler_debounces_commits_for_at_most_one_second() {
    let world = ByHand::start().await;
    for index in 0..24 {
        world.add_node(&index.to_string()).await;
        world.pass(40).await;
    }
    assert_eq!(world.decisions(), 1, "the commits never paused");
    world.add_node("next").await;
    world.pass(40).await;
    assert_eq!(world.decisions(), 2, "a second after the first of them");
    world.pass(50).await;
    assert_eq!(world.decisions(), 2, "nothing came since");
    world.stop().await;
}

#[tokio::test]
async fn first_changes_after_idle_period_skip_reconciler_debounce() {
    let world = ByHand::start_with(ReconcileTiming { at_once: 2, ..ReconcileTiming::default() }).await;
    for (index, decisions) in [2, 3, 3, 3].into_iter().enumerate() {
        world.add_node(&index.to_string()).await;
        assert_eq!(world.decisions(), decisions, "after change {index}");
    }
    world.pass(50).await;
    assert_eq!(world.decisions(), 4, "the rest together");
    world.pass(500).await;
    world.add_node("after a pause").await;
    assert_eq!(world.decisions(), 5);
    world.stop().await;
}

#[tokio::test]
async fn reconciler_runs_without_debounce_after_service_create_and_the_next_commit() {
    let world = ByHand::start_with(ReconcileTiming { at_once: 2, ..ReconcileTiming::default() }).await;
    for id in ["a", "b", "c"] {
        world.add_node(id).await;
    }
    let before = world.decisions();
    let service = skep_cluster_model::Service { id: "web".into(), ..Default::default() };
    world.store.propose(vec![create(service)]).await.unwrap();
    // Less than the debounce time.
    world.pass(10).await;
    world.add_node("d").await;
    assert_eq!(world.decisions(), before + 2);
    world.stop().await;
}

#[tokio::test]
async fn reconciler_retries_commit_after_quorum_loss_without_recomputing_changes() {
    let world = ByHand::start().await;
    world.store.cut_off.store(true, Ordering::SeqCst);
    world.add_node("a").await;
    world.pass(11_000).await;
    world.pass(0).await;
    let (tried, decisions) = (world.store.proposals.load(Ordering::SeqCst), world.decisions());
    assert_eq!(tried, 1);
    world.pass(499).await;
    assert_eq!(world.store.proposals.load(Ordering::SeqCst), tried, "not at once");
    world.store.cut_off.store(false, Ordering::SeqCst);
    world.pass(1).await;
    assert!(world.is_marked("a"));
    assert_eq!(world.decisions(), decisions, "the first may have been committed all the same");
    world.stop().await;
}

#[tokio::test]
async fn reconciler_wakeup_is_not_delayed_by_backward_clock_step() {
    let world = ByHand::start().await;
    world.add_node("a").await;
    world.pass(50).await;
    world.clock.set_wall_clock(world.clock.now() - Duration::from_secs(600));
    world.pass(10_000).await;
    assert_eq!(world.decisions(), 3);
    world.stop().await;
}

/// A reconciler that counts clock jump notifications.
struct Sleeper(Arc<AtomicUsize>);

impl Reconciler for Sleeper {
    fn name(&self) -> &'static str {
        "sleeper"
    }

    fn clock_was_set(&mut self, _: i64) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    fn decide(&mut self, _: &View, now_ns: i64, _: IdSource<'_>) -> Decision {
        Decision { wake_at: Some(now_ns + 10_000_000_000), ..Decision::default() }
    }
}

#[tokio::test]
async fn reconciler_loop_reports_forward_wall_clock_jump_before_the_next_run() {
    let (clock, times) = (ManualClock::starting_at(1_000_000_000_000), Arc::new(AtomicUsize::new(0)));
    let env = AgentEnv::simulated(Arc::new(clock.clone()), Arc::new(SystemRng));
    let cancel = CancellationToken::new();
    let store = Arc::new(MemoryStore::new());
    let running =
        tokio::spawn(run_reconciler(Sleeper(times.clone()), store, env, ReconcileTiming::default(), cancel.clone()));
    let rest = async || {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    };
    rest().await;
    for (jump, passes, expected) in [(0, 10, 0), (20, 0, 1), (0, 10, 1), (3600, 5, 2)] {
        clock.set_wall_clock(clock.now() + Duration::from_secs(jump));
        clock.advance(Duration::from_secs(passes));
        rest().await;
        assert_eq!(times.load(Ordering::SeqCst), expected, "{jump} s ahead");
    }
    cancel.cancel();
    running.await.unwrap();
}

/// A reconciler that creates a node if there is none.
struct Maker;

impl Reconciler for Maker {
    fn name(&self) -> &'static str {
        "maker"
    }

    fn decide(&mut self, view: &View, _: i64, ids: IdSource<'_>) -> Decision {
        let mut decision = Decision::default();
        if view.nodes().is_empty() {
            decision.push_action(create(Node { id: ids().into(), ..Node::default() }));
        }
        decision
    }
}

#[tokio::test]
async fn reconciler_does_not_duplicate_change_committed_after_timeout() {
    let store = Arc::new(MemoryStore::new());
    store.time_out_next_transaction();
    let pause = Duration::from_millis(1);
    let pace = ReconcileTiming { debounce: pause, retry: pause, ..ReconcileTiming::default() };
    let cancel = CancellationToken::new();
    let running = tokio::spawn(run_reconciler(Maker, store.clone(), AgentEnv::system(), pace, cancel.clone()));
    store.watch().wait_for(|view| !view.nodes().is_empty()).await.unwrap();
    // Long enough for many decisions.
    tokio::time::sleep(pause * 100).await;
    assert_eq!(store.view().nodes().len(), 1);
    cancel.cancel();
    running.await.unwrap();
}
