//! Simulated clients of all managers, and a linearizability check of their history: there must be an order of all
//! calls, each at one instant between its start and end, in which the responses are correct.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use skep_cluster_api::control_client::ControlClient;
use skep_cluster_api::{
    Annotations, ContainerSpec, CreateServiceRequest, GetServiceRequest, RemoveServiceRequest, ReplicatedService,
    ServiceSpec, TaskSpec, UpdateServiceRequest, service_spec,
};
use skep_cluster_model::env::{Clock, Random, SeededRng};
use skep_cluster_model::error::{UNTOUCHED_METADATA, error_kind_of_status};
use skep_cluster_transport::Caller;
use skep_common::ErrorKind;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Response, Status};
use tower::Service;

use super::network::{Network, Running};

/// The label that holds the value that a call wrote to a service. No two calls write the same value.
const VALUE: &str = "value";

/// The services that the clients use: few, so that calls conflict, and with names that are no prefix of any ID.
const SERVICES: [&str; 3] = ["the-web", "the-db", "the-mail"];
/// A logical time after all real ones.
const NEVER: usize = 1 << 40;

/// The outcome of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The service did not exist, and was created with this value.
    Created(u64),
    /// The service already existed.
    Exists,
    /// The service changed from the first value to the second.
    Changed(u64, u64),
    Removed,
    /// The service does not exist.
    Missing,
    /// The service has this value.
    Read(u64),
    /// The call got no response: it may have been applied, or may be applied later.
    MayCreate(u64),
    MayChange(u64, u64),
    MayRemove,
}

impl Outcome {
    fn is_known(self) -> bool {
        !matches!(self, Self::MayCreate(_) | Self::MayChange(..) | Self::MayRemove)
    }
}

/// The model of one service: its value, if it exists.
struct OneService;

impl Specification for OneService {
    type State = Option<u64>;
    type Operation = Outcome;

    fn init() -> Self::State {
        None
    }

    fn apply(outcome: &Outcome, state: &Self::State) -> (bool, Self::State) {
        match *outcome {
            Outcome::Created(value) => (state.is_none(), Some(value)),
            Outcome::Exists => (state.is_some(), *state),
            Outcome::Changed(from, to) => (*state == Some(from), Some(to)),
            Outcome::Removed => (state.is_some(), None),
            Outcome::Missing => (state.is_none(), None),
            Outcome::Read(value) => (*state == Some(value), *state),
            Outcome::MayCreate(value) => (true, state.or(Some(value))),
            Outcome::MayChange(from, to) => (true, if *state == Some(from) { Some(to) } else { *state }),
            Outcome::MayRemove => (true, None),
        }
    }
}

/// A call to one service.
#[derive(Debug)]
struct Done {
    client: usize,
    service: &'static str,
    /// The logical start time, among the starts and ends of all calls.
    started: usize,
    ended: usize,
    outcome: Outcome,
}

impl std::fmt::Display for Done {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { client, started, ended, outcome, .. } = self;
        match outcome.is_known() {
            true => write!(f, "{started:4} to {ended:4}, client {client}: {outcome:?}"),
            false => write!(f, "{started:4} to    ?, client {client}: {outcome:?}"),
        }
    }
}

/// All calls that observed the state or may have changed it.
#[derive(Debug, Default)]
pub(super) struct Calls {
    moments: usize,
    done: Vec<Done>,
}

impl Calls {
    fn moment(&mut self) -> usize {
        self.moments += 1;
        self.moments
    }

    pub(super) fn count(&self) -> usize {
        self.done.len()
    }

    /// The number of calls with an unknown outcome.
    pub(super) fn unknown(&self) -> usize {
        self.done.iter().filter(|done| !done.outcome.is_known()).count()
    }

    /// Checks that the calls are linearizable.
    ///
    /// # Errors
    /// The calls to a service whose history is not linearizable.
    pub(super) fn check(&self) -> Result<(), String> {
        let mut services: BTreeMap<&str, Vec<&Done>> = BTreeMap::new();
        self.done.iter().for_each(|done| services.entry(done.service).or_default().push(done));
        for (service, calls) in services {
            // Each call gets a separate process number, because a client continues after a call with an unknown outcome.
            let ends = calls.iter().enumerate().flat_map(|(number, done)| {
                let (call, response) = (Action::Call(done.outcome), Action::Response(done.outcome));
                [(done.started, (number, call)), (done.ended, (number, response))]
            });
            let actions: BTreeMap<usize, _> = ends.collect();
            if !WGLChecker::<OneService>::is_linearizable(History::from_actions(actions.into_values().collect())) {
                let lines: Vec<String> = calls.iter().map(ToString::to_string).collect();
                return Err(format!("no order explains the answers about {service}:\n{}", lines.join("\n")));
            }
        }
        Ok(())
    }
}

/// A client connection to a manager's socket.
#[derive(Clone)]
pub(super) struct Socket {
    pub(super) running: Running,
    pub(super) caller: Caller,
}

impl Service<http::Request<Body>> for Socket {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self { running, caller } = self.clone();
        Box::pin(async move {
            // Deliberately not cancel safe: a manager that has lost power sends no response.
            tokio::select! {
                biased;
                () = running.power.cancelled() => Err(Status::cancelled("the manager has no power")),
                answer = running.manager.handle_request(request, caller) => Ok(answer),
            }
        })
    }
}

/// A client that calls one manager after another.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) number: usize,
    pub(super) managers: Vec<Caller>,
    pub(super) network: Network,
    pub(super) calls: Arc<Mutex<Calls>>,
    pub(super) rng: Arc<SeededRng>,
    pub(super) clock: Arc<dyn Clock>,
}

/// Why a call failed.
enum Failure {
    /// The call cannot have had any effect.
    Nothing,
    /// The call may have taken effect, or may do so later.
    Anything,
    /// Another client has changed the service meanwhile.
    Late,
    Missing,
    Exists,
    /// An unexpected error.
    Wrong(String),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        match error_kind_of_status(&status) {
            ErrorKind::NotFound => Self::Missing,
            ErrorKind::Conflict => Self::Exists,
            ErrorKind::OutOfSequence => Self::Late,
            _ if status.metadata().contains_key(UNTOUCHED_METADATA) => Self::Nothing,
            ErrorKind::NoQuorum | ErrorKind::Unavailable | ErrorKind::Timeout => Self::Anything,
            // The manager was demoted, and does not know it yet.
            ErrorKind::NotAManager => Self::Anything,
            _ if status.code() == Code::Cancelled => Self::Anything,
            kind => Self::Wrong(format!("{kind:?}: {}", status.message())),
        }
    }
}

pub(super) fn spec(name: &str, value: u64) -> ServiceSpec {
    let container = ContainerSpec { image: "i".into(), ..ContainerSpec::default() };
    let labels = [(VALUE.to_owned(), value.to_string())].into();
    ServiceSpec {
        annotations: Some(Annotations { name: name.into(), labels }),
        task: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
        mode: Some(service_spec::Mode::Replicated(ReplicatedService { replicas: 1 })),
        ..ServiceSpec::default()
    }
}

/// The value in a service's label.
pub(super) fn value(labels: &BTreeMap<String, String>) -> u64 {
    labels.get(VALUE).and_then(|value| value.parse().ok()).unwrap_or_default()
}

impl Client {
    fn calls(&self) -> std::sync::MutexGuard<'_, Calls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn below(&self, limit: usize) -> usize {
        usize::try_from(self.rng.number() % limit as u64).unwrap_or_default()
    }

    async fn pause(&self, at_most_ms: usize) {
        self.clock.sleep(Duration::from_millis(self.below(at_most_ms) as u64)).await;
    }

    /// Calls a random manager, and sometimes disconnects early.
    async fn call_manager<T>(
        &self,
        call: impl AsyncFnOnce(ControlClient<Socket>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let caller = self.managers[self.below(self.managers.len())].clone();
        let addr = caller.addr.map(|addr| addr.to_string()).unwrap_or_default();
        let Some(running) = self.network.running(&addr) else {
            self.pause(300).await;
            return Err(Failure::Nothing);
        };
        let timeout_ms = if self.below(30) == 0 { self.below(100) } else { 20_000 };
        let client = ControlClient::new(Socket { running, caller: Caller { addr: None, ..caller } });
        match self.clock.timeout(Duration::from_millis(timeout_ms as u64), call(client)).await {
            Ok(response) => Ok(response?.into_inner()),
            Err(_) => Err(Failure::Anything),
        }
    }

    /// Makes `calls` random calls.
    ///
    /// # Errors
    /// An unexpected response.
    pub(super) async fn run(self, calls: usize) -> Result<(), String> {
        for _ in 0..calls {
            // Mostly pause briefly, to hit the moments when two managers both believe that they are the leader.
            self.pause(if self.below(4) == 0 { 6000 } else { 400 }).await;
            let service = SERVICES[self.below(SERVICES.len())];
            let started = self.calls().moment();
            let value = started as u64;
            let outcome = match self.below(8) {
                0 | 1 => self.create(service, value).await?,
                2..=4 => self.change(service, value).await?,
                5 => self.remove(service).await?,
                _ => self
                    .read(service)
                    .await?
                    .map(|found| found.map_or(Outcome::Missing, |(_, _, value)| Outcome::Read(value))),
            };
            self.note(service, started, outcome);
        }
        Ok(())
    }

    /// Reads every service.
    ///
    /// # Errors
    /// If a response is unexpected, or is missing although all faults are cleared.
    pub(super) async fn read_all_services(&self) -> Result<(), String> {
        for service in SERVICES {
            let started = self.calls().moment();
            let mut attempts = 0..60;
            let found = loop {
                if let Some(found) = self.read(service).await? {
                    break found;
                }
                attempts.next().ok_or("no manager answers, though nothing is wrong any more")?;
            };
            self.note(service, started, Some(found.map_or(Outcome::Missing, |(_, _, value)| Outcome::Read(value))));
        }
        Ok(())
    }

    fn note(&self, service: &'static str, started: usize, outcome: Option<Outcome>) {
        let Some(outcome) = outcome else { return };
        tracing::info!(client = self.number, service, ?outcome, "answered");
        let mut calls = self.calls();
        let moment = calls.moment();
        // A call with an unknown outcome may take effect at any time or never. Never is modelled as after all other calls.
        let ended = if outcome.is_known() { moment } else { NEVER + moment };
        calls.done.push(Done { client: self.number, service, started, ended, outcome });
    }

    async fn create(&self, service: &str, value: u64) -> Result<Option<Outcome>, String> {
        let request = CreateServiceRequest { spec: Some(spec(service, value)) };
        match self.call_manager(async |mut client| client.create_service(request).await).await {
            Ok(_) => Ok(Some(Outcome::Created(value))),
            Err(Failure::Exists) => Ok(Some(Outcome::Exists)),
            Err(failure) => failure.may_be(Outcome::MayCreate(value)),
        }
    }

    async fn remove(&self, service: &str) -> Result<Option<Outcome>, String> {
        let request = RemoveServiceRequest { r#ref: service.into() };
        match self.call_manager(async |mut client| client.remove_service(request).await).await {
            Ok(_) => Ok(Some(Outcome::Removed)),
            Err(Failure::Missing) => Ok(Some(Outcome::Missing)),
            Err(failure) => failure.may_be(Outcome::MayRemove),
        }
    }

    /// Reads the service, and updates the version that was read to `value`.
    async fn change(&self, service: &str, value: u64) -> Result<Option<Outcome>, String> {
        loop {
            let (id, version, from) = match self.read(service).await? {
                Some(Some(found)) => found,
                Some(None) => return Ok(Some(Outcome::Missing)),
                None => return Ok(None),
            };
            let spec = Some(spec(service, value));
            let request = UpdateServiceRequest { r#ref: id, version, spec, ..UpdateServiceRequest::default() };
            match self.call_manager(async |mut client| client.update_service(request).await).await {
                Ok(_) => return Ok(Some(Outcome::Changed(from, value))),
                Err(Failure::Late | Failure::Missing) => {}
                Err(failure) => return failure.may_be(Outcome::MayChange(from, value)),
            }
        }
    }

    /// The service's ID, version and value; `None` if there was no response.
    async fn read(&self, service: &str) -> Result<Option<Option<(String, u64, u64)>>, String> {
        let request = GetServiceRequest { r#ref: service.into() };
        match self.call_manager(async |mut client| client.get_service(request).await).await {
            Ok(response) => {
                let found = response.service.unwrap_or_default();
                let labels = found.spec.and_then(|spec| spec.annotations).unwrap_or_default().labels;
                let version = found.meta.unwrap_or_default().version;
                Ok(Some(Some((found.id, version, value(&labels)))))
            }
            Err(Failure::Missing) => Ok(Some(None)),
            Err(failure) => failure.may_be(Outcome::Missing).map(|_| None),
        }
    }
}

impl Failure {
    /// The possible outcome of a failed call that would have had `outcome`.
    fn may_be(self, outcome: Outcome) -> Result<Option<Outcome>, String> {
        match self {
            Self::Anything => Ok(Some(outcome)),
            Self::Nothing | Self::Late => Ok(None),
            Self::Missing => Err("there is no such thing, says who was not asked for one".into()),
            Self::Exists => Err("there is such a thing already, says who was not asked to make one".into()),
            Self::Wrong(reason) => Err(format!("a refusal without a reason: {reason}")),
        }
    }
}
