//! Linearizability tests of the control API: with concurrent clients and delayed or lost responses, there is an order
//! of all calls, each taking effect between its start and end, in which the responses are correct.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::FutureExt;
use skep_cluster_api::{
    Annotations, BlobKind, ContainerSpec, GetServiceRequest, ReplicatedService, ServiceSpec, StoreAction,
    StoreTransaction, TaskSpec, service_spec,
};
use skep_cluster_model::env::{Random, SeededRng};
use skep_cluster_store::testing::MemoryStore;
use skep_common::ErrorKind;
use skep_test_support::slow;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::*;

const CLIENTS: usize = 5;
const CALLS: usize = 12;

/// A store that is slow, responds before it has committed, or commits and loses the response.
struct Slow {
    store: MemoryStore,
    rng: Arc<SeededRng>,
}

impl Slow {
    async fn pause(&self) {
        for _ in 0..self.rng.number() % 4 {
            tokio::task::yield_now().await;
        }
    }
}

#[async_trait]
impl Store for Slow {
    fn view(&self) -> Arc<View> {
        self.store.view()
    }

    fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.store.watch()
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.submit(StoreTransaction { actions, ..StoreTransaction::default() }).await
    }

    async fn submit(&self, transaction: StoreTransaction) -> Result<u64, ProposeError> {
        self.pause().await;
        let fault = self.rng.number() % 8;
        if fault == 0 {
            self.store.time_out_next_transaction();
        }
        let result = self.store.submit(transaction).await;
        self.pause().await;
        if fault == 1 { Err(ProposeError::NoQuorum) } else { result }
    }
}

/// An operation on the single service, with its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    /// The replica count, and whether the service was created.
    Create(u64, Option<bool>),
    /// The new replica count, and whether the service existed.
    Scale(u64, Option<bool>),
    /// Whether the service existed.
    Remove(Option<bool>),
    /// The replica count, if the service exists.
    Read(Option<Option<u64>>),
}

/// The model of a single service: its replica count, if it exists.
struct OneService;

impl Specification for OneService {
    type State = Option<u64>;
    type Operation = Call;

    fn init() -> Self::State {
        None
    }

    fn apply(call: &Call, state: &Self::State) -> (bool, Self::State) {
        match *call {
            Call::Create(replicas, created) => (created == Some(state.is_none()), state.or(Some(replicas))),
            Call::Scale(replicas, found) => (found == Some(state.is_some()), state.map(|_| replicas)),
            Call::Remove(found) => (found == Some(state.is_some()), None),
            Call::Read(read) => (read == Some(*state), *state),
        }
    }
}

fn spec(replicas: u64) -> ServiceSpec {
    named("web", replicas)
}

fn named(name: &str, replicas: u64) -> ServiceSpec {
    let container = ContainerSpec { image: "i".into(), ..ContainerSpec::default() };
    ServiceSpec {
        annotations: Some(Annotations { name: name.into(), ..Annotations::default() }),
        task: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
        mode: Some(service_spec::Mode::Replicated(ReplicatedService { replicas })),
        ..ServiceSpec::default()
    }
}

struct Client {
    control: ControlService,
    rng: Arc<SeededRng>,
}

impl Client {
    /// Retries the call with the same idempotency key until it gets a response, as a forwarding manager does.
    async fn send<Q: Clone, A>(
        &self,
        message: Q,
        call: impl AsyncFn(Request<Q>) -> Result<A, Error>,
    ) -> Result<A, Error> {
        let name = self.rng.id();
        loop {
            let mut request = Request::new(message.clone());
            request.metadata_mut().insert(REQUEST_METADATA, name.parse().unwrap());
            match idempotency::IdempotencyKey::from_request(&request).run_with_key(call(request)).await {
                Err(error) if error.kind() == ErrorKind::NoQuorum => tokio::task::yield_now().await,
                result => return result,
            }
        }
    }

    async fn found(&self) -> Option<skep_cluster_api::Service> {
        let request = GetServiceRequest { r#ref: "web".into() };
        self.control.get_service(Request::new(request)).await.ok().and_then(|response| response.service)
    }

    async fn scale(&self, replicas: u64) -> bool {
        while let Some(service) = self.found().await {
            let version = service.meta.unwrap_or_default().version;
            let update =
                UpdateServiceRequest { r#ref: service.id, version, spec: Some(spec(replicas)), ..Default::default() };
            match self.send(update, async |request| self.control.update_service(request).await).await {
                Ok(_) => return true,
                Err(error) => {
                    assert!([ErrorKind::OutOfSequence, ErrorKind::NotFound].contains(&error.kind()), "{error}")
                }
            }
        }
        false
    }

    async fn perform(&self, call: Call) -> Call {
        match call {
            Call::Create(replicas, _) => {
                let create = CreateServiceRequest { spec: Some(spec(replicas)) };
                let created = self.send(create, async |request| self.control.create_service(request).await).await;
                assert!(created.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Conflict));
                Call::Create(replicas, Some(created.is_ok()))
            }
            Call::Scale(replicas, _) => Call::Scale(replicas, Some(self.scale(replicas).await)),
            Call::Remove(_) => {
                let remove = RemoveServiceRequest { r#ref: "web".into() };
                let removed = self.send(remove, async |request| self.control.remove_service(request).await).await;
                Call::Remove(Some(removed.is_ok()))
            }
            Call::Read(_) => {
                Call::Read(Some(self.found().await.map(|service| match service.spec.and_then(|spec| spec.mode) {
                    Some(service_spec::Mode::Replicated(mode)) => mode.replicas,
                    _ => 0,
                })))
            }
        }
    }

    fn next(&self) -> Call {
        let replicas = self.rng.number() % 100;
        match self.rng.number() % 8 {
            0 | 1 => Call::Create(replicas, None),
            2 | 3 => Call::Scale(replicas, None),
            4 => Call::Remove(None),
            _ => Call::Read(None),
        }
    }
}

/// Clients of one control API over [`Slow`] managers.
fn clients(seed: u64, count: usize) -> (Vec<Client>, Arc<Slow>) {
    let rng = Arc::new(SeededRng::new(seed));
    let store = Arc::new(Slow { store: MemoryStore::new(), rng: rng.clone() });
    let env = AgentEnv { random: rng.clone(), ..AgentEnv::system() };
    let stop = CancellationToken::new();
    let logs = LogBroker::new(store.clone(), env.clone(), stop.clone());
    let control = ControlService::new(store.clone(), None, logs, Timing::default(), env, stop);
    let client = || Client { control: control.clone(), rng: rng.clone() };
    (std::iter::repeat_with(client).take(count).collect(), store)
}

#[tokio::test]
async fn concurrent_control_writes_are_committed_in_batches() {
    let (clients, store) = clients(1, 100);
    let creates = clients.iter().enumerate().map(|(number, client)| {
        let create = CreateServiceRequest { spec: Some(named(&format!("web{number}"), 1)) };
        client.send(create, async |request| client.control.create_service(request).await)
    });
    assert!(futures::future::join_all(creates).await.iter().all(Result::is_ok));
    assert_eq!(store.view().services().len(), 100);
    assert!(store.view().version() <= 10, "{} transactions", store.view().version());
}

#[tokio::test]
async fn only_one_create_of_same_config_name_in_batch_succeeds() {
    let (clients, store) = clients(1, 60);
    let created = clients.iter().enumerate().map(|(number, client)| {
        let annotations = Some(Annotations { name: format!("c{}", number / 3), ..Annotations::default() });
        let (kind, data) = (BlobKind::Config.into(), "x".into());
        let create = CreateBlobRequest { kind, annotations, data, ..CreateBlobRequest::default() };
        client.send(create, async |request| client.control.create_blob(request).await)
    });
    let created = futures::future::join_all(created).await.into_iter().flatten().count();
    assert_eq!((created, store.view().blobs().len()), (20, 20));
}

#[tokio::test]
async fn cancelled_create_service_request_does_not_block_later_requests() {
    let (clients, store) = clients(2, 3);
    let create = |client: &Client, name: &str| {
        let (control, spec) = (client.control.clone(), Some(named(name, 1)));
        async move { control.create_service(Request::new(CreateServiceRequest { spec })).await }
    };
    // Cancel a call at a different point each time: before it has decided, before it is submitted, and later.
    for steps in 0..12 {
        let mut first = Box::pin(create(&clients[0], &format!("first{steps}")).fuse());
        let mut second = Box::pin(create(&clients[1], &format!("second{steps}")).fuse());
        for _ in 0..steps {
            let _ = futures::poll!(&mut first);
            let _ = futures::poll!(&mut second);
        }
        drop((first, second));
        let name = format!("third{steps}");
        while let Err(error) = create(&clients[2], &name).await {
            assert!([ErrorKind::NoQuorum, ErrorKind::Conflict].contains(&error.kind()), "{error}");
            if error.kind() == ErrorKind::Conflict {
                break;
            }
        }
        assert!(store.view().services().values().any(|service| service.name() == name));
    }
}

/// A store that accepts a transaction, but confirms it only when it is queried again.
struct Silent {
    store: MemoryStore,
    /// Hang instead of reporting a timeout.
    hangs: bool,
    calls: AtomicU64,
}

#[async_trait]
impl Store for Silent {
    fn view(&self) -> Arc<View> {
        self.store.view()
    }

    fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.store.watch()
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.submit(StoreTransaction { actions, ..StoreTransaction::default() }).await
    }

    async fn submit(&self, transaction: StoreTransaction) -> Result<u64, ProposeError> {
        let is_first = self.calls.fetch_add(1, Ordering::SeqCst) == 0;
        if is_first {
            self.store.time_out_next_transaction();
        }
        let result = self.store.submit(transaction).await;
        if is_first && self.hangs { std::future::pending().await } else { result }
    }
}

#[tokio::test]
async fn address_allocation_stays_locked_until_outcome_of_pending_raft_proposal_is_known() {
    for hangs in [false, true] {
        let store = Arc::new(Silent { store: MemoryStore::new(), hangs, calls: AtomicU64::default() });
        let (env, stop) = (AgentEnv::system(), CancellationToken::new());
        let logs = LogBroker::new(store.clone(), env.clone(), stop.clone());
        let control = ControlService::new(store.clone(), None, logs, Timing::scaled(0.01), env, stop.clone());
        let creating = tokio::spawn({
            let (control, spec) = (control.clone(), Some(named("web", 1)));
            async move { control.create_service(Request::new(CreateServiceRequest { spec })).await }
        });
        while store.calls.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        if hangs {
            // The client disconnects.
            creating.abort();
        }
        let result = creating.await;
        assert_eq!(
            result.ok().and_then(Result::err).map(|error| error.kind()),
            (!hangs).then_some(ErrorKind::NoQuorum)
        );
        let lock = control.allocation_lock();
        assert!(lock.try_lock().is_err(), "what the service was given may be given to another");
        let running = tokio::spawn(control.resolve_proposals_until_stopped());
        drop(lock.lock().await);
        assert_eq!(store.view().services().len(), 1, "it was committed before");
        stop.cancel();
        running.await.unwrap();
    }
}

/// A control service whose first submission never returns.
fn control_with_hanging_store() -> ControlService {
    let store = Arc::new(Silent { store: MemoryStore::new(), hangs: true, calls: AtomicU64::default() });
    let (env, stop) = (AgentEnv::system(), CancellationToken::new());
    let logs = LogBroker::new(store.clone(), env.clone(), stop.clone());
    ControlService::new(store, None, logs, Timing::scaled(0.01), env, stop)
}

async fn create_named(control: &ControlService, name: &str) -> Result<CreateServiceResponse, Error> {
    control.create_service(Request::new(CreateServiceRequest { spec: Some(named(name, 1)) })).await
}

#[tokio::test(start_paused = true)]
async fn waiting_for_the_allocation_lock_ends_when_leadership_is_lost() {
    let control = control_with_hanging_store();
    let [mut abandoned, mut waiting] = ["a", "b"].map(|name| Box::pin(create_named(&control, name)));
    let allocator = control.allocation_lock().lock_owned().await;
    assert!(futures::poll!(&mut abandoned).is_pending() && futures::poll!(&mut waiting).is_pending());
    drop(allocator);
    assert!(futures::poll!(&mut abandoned).is_pending());
    drop(abandoned);
    control.stop.cancel();
    let response = tokio::time::timeout(slow(std::time::Duration::from_secs(60)), waiting).await.expect("deadlock");
    assert_eq!(response.unwrap_err().kind(), ErrorKind::NoQuorum);
}

#[tokio::test(start_paused = true)]
async fn cancelled_write_batch_does_not_deadlock_on_write_and_allocation_locks() {
    let control = control_with_hanging_store();
    let [mut submitter, mut member, mut waiting, mut latecomer] =
        ["a", "b", "c", "d"].map(|name| Box::pin(create_named(&control, name)));
    let mut resolver = Box::pin(control.resolve_abandoned_proposals());
    macro_rules! step {
        ($($call:ident)+) => {$(assert!(futures::poll!(&mut $call).is_pending());)+};
    }
    let allocator = control.allocation_lock().lock_owned().await;
    step!(submitter waiting);
    let writer = control.writing.lock().await;
    drop(allocator);
    step!(submitter member);
    drop(writer);
    // The write lock's queue becomes: member (joins the batch), submitter, resolver, late, member.
    control.abandoned.notify_one();
    step!(submitter resolver latecomer member submitter);
    drop(submitter);
    // The resolver passes the allocation lock to `waiting`, and the write lock to `latecomer`.
    let calls = futures::future::try_join_all([latecomer, waiting, member]);
    tokio::select! {
        () = resolver => unreachable!("the resolver never returns"),
        responses = tokio::time::timeout(slow(std::time::Duration::from_secs(60)), calls) => {
            responses.expect("deadlock").unwrap();
        }
    }
    assert_eq!(control.store.view().services().len(), 4);
}

fn check(seed: u64) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let actions = runtime.block_on(async {
        let actions = Mutex::new(Vec::new());
        let clients = clients(seed, CLIENTS).0.into_iter().enumerate().map(|(number, client)| {
            let actions = &actions;
            async move {
                for _ in 0..CALLS {
                    let call = client.next();
                    actions.lock().unwrap().push((number, Action::Call(call)));
                    let response = client.perform(call).await;
                    actions.lock().unwrap().push((number, Action::Response(response)));
                    tokio::task::yield_now().await;
                }
            }
        });
        futures::future::join_all(clients).await;
        actions.into_inner().unwrap()
    });
    assert!(
        WGLChecker::<OneService>::is_linearizable(History::from_actions(actions.clone())),
        "no order explains these answers. Again: cargo test -p skep-cluster --lib seed_{seed}\n{actions:#?}"
    );
}

macro_rules! seeds {
    ($($name:ident $seed:literal)*) => {$(
        #[test]
        fn $name() {
            check($seed);
        }
    )*};
}

seeds! {
    seed_1 1 seed_2 2 seed_3 3 seed_4 4 seed_5 5 seed_6 6 seed_7 7 seed_8 8 seed_9 9 seed_10 10
    seed_11 11 seed_12 12 seed_13 13 seed_14 14 seed_15 15 seed_16 16 seed_17 17 seed_18 18 seed_19 19 seed_20 20
}
