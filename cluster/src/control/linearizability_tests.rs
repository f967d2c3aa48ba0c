//! Linearizability tests of the control API: with concurrent clients and delayed or lost responses, there is an order
//! of all calls, each taking effect between its start and end, in which the responses are correct.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::FutureExt;
use skep_common::ErrorKind;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::*;
use crate::api::{
    Annotations, BlobKind, ContainerSpec, GetServiceRequest, ReplicatedService, ServiceSpec, StoreAction,
    StoreTransaction, TaskSpec, service_spec,
};
use crate::env::{Chance, SeededRng};
use crate::store::MemoryStore;

const CLIENTS: usize = 5;
const CALLS: usize = 12;

/// Managers that take their time, answer before they have committed, or commit and do not answer.
struct Slow {
    store: MemoryStore,
    chance: Arc<SeededRng>,
}

impl Slow {
    async fn pause(&self) {
        for _ in 0..self.chance.number() % 4 {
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
        let fate = self.chance.number() % 8;
        if fate == 0 {
            self.store.time_out_next_transaction();
        }
        let answer = self.store.submit(transaction).await;
        self.pause().await;
        if fate == 1 { Err(ProposeError::NoQuorum) } else { answer }
    }
}

/// What is done to the one service, with the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    /// With so many replicas. Whether there was none.
    Create(u64, Option<bool>),
    /// To so many replicas. Whether there was one.
    Scale(u64, Option<bool>),
    /// Whether there was one.
    Remove(Option<bool>),
    /// Its replicas, if there is one.
    Read(Option<Option<u64>>),
}

/// One service: its replicas, if there is one.
struct OneService;

impl Specification for OneService {
    type State = Option<u64>;
    type Operation = Call;

    fn init() -> Self::State {
        None
    }

    fn apply(call: &Call, state: &Self::State) -> (bool, Self::State) {
        match *call {
            Call::Create(replicas, made) => (made == Some(state.is_none()), state.or(Some(replicas))),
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
    chance: Arc<SeededRng>,
}

impl Client {
    /// Sends the call again under the same name until it is answered, as a manager does that passes it on.
    async fn send<Q: Clone, A>(
        &self,
        message: Q,
        call: impl AsyncFn(Request<Q>) -> Result<A, Error>,
    ) -> Result<A, Error> {
        let name = self.chance.id();
        loop {
            let mut request = Request::new(message.clone());
            request.metadata_mut().insert(REQUEST_METADATA, name.parse().unwrap());
            match idempotency::IdempotencyKey::from_request(&request).run_with_key(call(request)).await {
                Err(error) if error.kind() == ErrorKind::NoQuorum => tokio::task::yield_now().await,
                answer => return answer,
            }
        }
    }

    async fn found(&self) -> Option<crate::api::Service> {
        let request = GetServiceRequest { r#ref: "web".into() };
        self.control.get_service(Request::new(request)).await.ok().and_then(|answer| answer.service)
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

    async fn answer(&self, call: Call) -> Call {
        match call {
            Call::Create(replicas, _) => {
                let create = CreateServiceRequest { spec: Some(spec(replicas)) };
                let made = self.send(create, async |request| self.control.create_service(request).await).await;
                assert!(made.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Conflict));
                Call::Create(replicas, Some(made.is_ok()))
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
        let replicas = self.chance.number() % 100;
        match self.chance.number() % 8 {
            0 | 1 => Call::Create(replicas, None),
            2 | 3 => Call::Scale(replicas, None),
            4 => Call::Remove(None),
            _ => Call::Read(None),
        }
    }
}

/// Clients of one control API over [`Slow`] managers.
fn clients(seed: u64, count: usize) -> (Vec<Client>, Arc<Slow>) {
    let chance = Arc::new(SeededRng::new(seed));
    let store = Arc::new(Slow { store: MemoryStore::new(), chance: chance.clone() });
    let given = AgentEnv { chance: chance.clone(), ..AgentEnv::system() };
    let stop = CancellationToken::new();
    let logs = LogBroker::new(store.clone(), given.clone(), stop.clone());
    let control = ControlService::new(store.clone(), None, logs, Timing::default(), given, stop);
    let client = || Client { control: control.clone(), chance: chance.clone() };
    (std::iter::repeat_with(client).take(count).collect(), store)
}

#[tokio::test]
async fn who_writes_at_the_same_time_is_committed_together() {
    let (clients, store) = clients(1, 100);
    let made = clients.iter().enumerate().map(|(number, client)| {
        let create = CreateServiceRequest { spec: Some(named(&format!("web{number}"), 1)) };
        client.send(create, async |request| client.control.create_service(request).await)
    });
    assert!(futures::future::join_all(made).await.iter().all(Result::is_ok));
    assert_eq!(store.view().services().len(), 100);
    assert!(store.view().version() <= 10, "{} transactions", store.view().version());
}

#[tokio::test]
async fn of_those_who_want_a_name_in_one_round_one_gets_it() {
    let (clients, store) = clients(1, 60);
    let made = clients.iter().enumerate().map(|(number, client)| {
        let annotations = Some(Annotations { name: format!("c{}", number / 3), ..Annotations::default() });
        let (kind, data) = (BlobKind::Config.into(), "x".into());
        let create = CreateBlobRequest { kind, annotations, data, ..CreateBlobRequest::default() };
        client.send(create, async |request| client.control.create_blob(request).await)
    });
    let made = futures::future::join_all(made).await.into_iter().flatten().count();
    assert_eq!((made, store.view().blobs().len()), (20, 20));
}

#[tokio::test]
async fn what_nobody_waits_for_any_more_is_in_nobodys_way() {
    let (clients, store) = clients(2, 3);
    let create = |client: &Client, name: &str| {
        let (control, spec) = (client.control.clone(), Some(named(name, 1)));
        async move { control.create_service(Request::new(CreateServiceRequest { spec })).await }
    };
    // Each is left at another moment: before it has decided, before anybody has submitted it, and later.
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

/// A majority that takes what it is given, and does not say so until it is asked again.
struct Silent {
    store: MemoryStore,
    /// It does not even say that it is late.
    hangs: bool,
    asked: AtomicU64,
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
        let is_first = self.asked.fetch_add(1, Ordering::SeqCst) == 0;
        if is_first {
            self.store.time_out_next_transaction();
        }
        let answer = self.store.submit(transaction).await;
        if is_first && self.hangs { std::future::pending().await } else { answer }
    }
}

#[tokio::test]
async fn the_allocator_has_no_turn_before_it_is_known_what_was_given_out() {
    for hangs in [false, true] {
        let store = Arc::new(Silent { store: MemoryStore::new(), hangs, asked: AtomicU64::default() });
        let (given, stop) = (AgentEnv::system(), CancellationToken::new());
        let logs = LogBroker::new(store.clone(), given.clone(), stop.clone());
        let control = ControlService::new(store.clone(), None, logs, Timing::scaled(0.01), given, stop.clone());
        let creating = tokio::spawn({
            let (control, spec) = (control.clone(), Some(named("web", 1)));
            async move { control.create_service(Request::new(CreateServiceRequest { spec })).await }
        });
        while store.asked.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        if hangs {
            // The client hangs up.
            creating.abort();
        }
        let answer = creating.await;
        assert_eq!(
            answer.ok().and_then(Result::err).map(|error| error.kind()),
            (!hangs).then_some(ErrorKind::NoQuorum)
        );
        let turn = control.allocation_lock();
        assert!(turn.try_lock().is_err(), "what the service was given may be given to another");
        let running = tokio::spawn(control.resolve_proposals_until_stopped());
        drop(turn.lock().await);
        assert_eq!(store.view().services().len(), 1, "it was committed before");
        stop.cancel();
        running.await.unwrap();
    }
}

/// A control service whose first submission never returns.
fn control_with_hanging_store() -> ControlService {
    let store = Arc::new(Silent { store: MemoryStore::new(), hangs: true, asked: AtomicU64::default() });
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
    let response = tokio::time::timeout(std::time::Duration::from_secs(60), waiting).await.expect("deadlock");
    assert_eq!(response.unwrap_err().kind(), ErrorKind::NoQuorum);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_batch_does_not_invert_the_lock_order() {
    let control = control_with_hanging_store();
    let [mut submitter, mut member, mut waiting, mut late] =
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
    control.left.notify_one();
    step!(submitter resolver late member submitter);
    drop(submitter);
    // The resolver passes the allocation lock to `waiting`, and the write lock to `late`.
    let calls = futures::future::try_join_all([late, waiting, member]);
    tokio::select! {
        () = resolver => unreachable!("the resolver never returns"),
        responses = tokio::time::timeout(std::time::Duration::from_secs(60), calls) => {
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
                    let answer = client.answer(call).await;
                    actions.lock().unwrap().push((number, Action::Response(answer)));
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
