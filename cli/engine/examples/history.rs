//! A linearizability test: clients create, update, read and remove configs and services through several managers at
//! once. Usage: `history ROOT RUN_ROOT…`, with the two directories of each manager; it runs until stdin closes.
//! Whatever happens to the managers, there must be an order of all calls, each taking effect between its start and end,
//! that explains every response. It prints the manager's number, from 1, for each acknowledged change; the tests use
//! that to inject faults.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "this example is a command-line program, so it \
                         may read its arguments and print"
)]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use futures::future::{join, join_all};
use skep_engine::docker::blob::{BlobSpec, Data};
use skep_engine::docker::service::{ContainerSpec, Mode, Replicated, ServiceSpec, TaskSpec};
use skep_engine::swarm::blobs::BlobKind;
use skep_engine::swarm::services::edit::{Change, Edit};
use skep_engine::swarm::services::image::Pinning;
use skep_engine::{Engine, ErrorKind, Result};
use skep_image::PullOptions;
use skep_runtime::Roots;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;
use tokio::io::AsyncReadExt;

/// The number of clients per manager.
const CLIENTS: usize = 2;
/// Calls per object before moving to the next: a short history is quick to linearize.
const CALLS: u64 = 60;
/// The operations, used round robin.
const TURNS: [OperationKind; 7] = [
    OperationKind::Create,
    OperationKind::Read,
    OperationKind::Change,
    OperationKind::Read,
    OperationKind::Change,
    OperationKind::Remove,
    OperationKind::Create,
];
const PINNING: Pinning =
    Pinning { no_resolve: true, as_named: false, with_auth: false, with_previous_auth: false, is_strict: false };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OperationKind {
    Create,
    Change,
    Remove,
    Read,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// No response: the call may have been applied, may be applied later, or never.
    Lost,
    Done,
    /// The object already exists, or does not exist.
    Refused,
    /// The object's value, if it exists.
    Holds(Option<u64>),
}

/// An operation on an object. No two calls write the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Call {
    operation: OperationKind,
    value: u64,
    response: Outcome,
}

/// A config or a service: its value, if there is one.
struct Object;

impl Specification for Object {
    type State = Option<u64>;
    type Operation = Call;

    fn init() -> Self::State {
        None
    }

    fn apply(call: &Call, state: &Self::State) -> (bool, Self::State) {
        let (possible, next) = match call.operation {
            OperationKind::Create => (state.is_none(), state.or(Some(call.value))),
            OperationKind::Change => (state.is_some(), state.map(|_| call.value)),
            OperationKind::Remove => (state.is_some(), None),
            OperationKind::Read => (true, *state),
        };
        let right = match call.response {
            Outcome::Lost => true,
            Outcome::Done => possible,
            Outcome::Refused => !possible,
            Outcome::Holds(value) => value == *state,
        };
        (right, next)
    }
}

/// The history of one object, in order, with the process number of each action.
type Actions = Vec<(usize, Action<Call>)>;

/// The history of each object. Each call awaiting a response has a distinct process number.
#[derive(Default)]
struct Records {
    actions: RefCell<BTreeMap<u64, Actions>>,
    calls: Cell<u64>,
    lost: Cell<u64>,
}

impl Records {
    /// Records the call, runs `request`, and returns its response.
    async fn call(
        &self,
        operation: OperationKind,
        value: u64,
        object: u64,
        request: impl Future<Output = Outcome>,
    ) -> Outcome {
        let note = |process: Option<usize>, action| {
            let mut actions = self.actions.borrow_mut();
            let actions = actions.entry(object).or_default();
            let process = process.unwrap_or(actions.len());
            actions.push((process, action));
            process
        };
        let process = note(None, Action::Call(Call { operation, value, response: Outcome::Lost }));
        let response = request.await;
        match response {
            // A call without a response may take effect at any time, so it stays open until the history ends.
            Outcome::Lost => self.lost.set(self.lost.get() + 1),
            _ => _ = note(Some(process), Action::Response(Call { operation, value, response })),
        }
        response
    }

    /// The history of the first object that is not linearizable.
    fn contradiction(self) -> Option<Actions> {
        self.actions.into_inner().into_values().find_map(|mut actions| {
            let completed: Vec<usize> =
                actions.iter().filter(|(_, action)| matches!(action, Action::Response(_))).map(|(p, _)| *p).collect();
            let lost = actions.iter().filter(|(process, _)| !completed.contains(process)).map(|(process, action)| {
                let (Action::Call(call) | Action::Response(call)) = action;
                (*process, Action::Response(*call))
            });
            let lost: Vec<_> = lost.collect();
            actions.extend(lost);
            let is_right = WGLChecker::<Object>::is_linearizable(History::from_actions(actions.clone()));
            (!is_right).then_some(actions)
        })
    }
}

/// A client of one manager.
struct Client<'a> {
    /// The manager's number, from 1.
    number: usize,
    engine: Engine,
    records: &'a Records,
}

impl Client<'_> {
    async fn work(&self, stopped: &Cell<bool>) {
        while !stopped.get() {
            let number = self.records.calls.replace(self.records.calls.get() + 1);
            let operation = usize::try_from(number).ok().and_then(|number| TURNS.get(number % TURNS.len()));
            let operation = operation.copied().unwrap_or(OperationKind::Read);
            match self.call(operation, number, number / CALLS).await {
                Outcome::Lost => self.wait().await,
                Outcome::Done => println!("{}", self.number),
                _ => {}
            }
        }
    }

    async fn call(&self, operation: OperationKind, value: u64, object: u64) -> Outcome {
        self.records.call(operation, value, object, self.perform(operation, value, object)).await
    }

    /// Waits until the manager responds again, since calls sent meanwhile would be lost too.
    async fn wait(&self) {
        while self.perform(OperationKind::Read, 0, u64::MAX).await == Outcome::Lost {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn perform(&self, operation: OperationKind, value: u64, object: u64) -> Outcome {
        loop {
            let name = format!("object{object}");
            let response = match object % 2 {
                0 => self.perform_on_config(operation, &name, value).await,
                _ => self.perform_on_service(operation, &name, value).await,
            };
            return match response {
                Ok(response) => response,
                Err(error) => match error.kind() {
                    // Every attempt lost the race to another client, so nothing was changed.
                    ErrorKind::OutOfSequence => continue,
                    ErrorKind::NotFound if operation == OperationKind::Read => Outcome::Holds(None),
                    ErrorKind::NotFound if operation != OperationKind::Create => Outcome::Refused,
                    ErrorKind::Conflict if operation == OperationKind::Create => Outcome::Refused,
                    _ => {
                        eprintln!("{}: {operation:?} {name}: {}", self.number, skep_engine::error::chain_of(&error));
                        Outcome::Lost
                    }
                },
            };
        }
    }

    async fn perform_on_config(&self, operation: OperationKind, name: &str, value: u64) -> Result<Outcome> {
        let (swarm, data) = (self.engine.swarm().await?, Data(value.to_string().into_bytes()));
        match operation {
            OperationKind::Create => {
                let spec = BlobSpec { name: Some(name.to_owned()), data: Some(data), ..BlobSpec::default() };
                swarm.create_blob(BlobKind::Config, &spec).await?;
            }
            OperationKind::Change => _ = swarm.update_blob(BlobKind::Config, name, &data, None).await?,
            OperationKind::Remove => swarm.remove_blob(BlobKind::Config, name).await?,
            OperationKind::Read => {
                let data = swarm.get_secret_or_config(BlobKind::Config, name).await?.spec.data.unwrap_or_default();
                return Ok(Outcome::Holds(String::from_utf8_lossy(&data.0).parse().ok()));
            }
        }
        Ok(Outcome::Done)
    }

    async fn perform_on_service(&self, operation: OperationKind, name: &str, value: u64) -> Result<Outcome> {
        let (swarm, label) = (self.engine.swarm().await?, ("value".to_owned(), value.to_string()));
        match operation {
            OperationKind::Create => {
                let container = ContainerSpec { image: Some("busybox".to_owned()), ..ContainerSpec::default() };
                let spec = ServiceSpec {
                    name: Some(name.to_owned()),
                    labels: Some([label].into()),
                    task_template: TaskSpec { container_spec: Some(container), ..TaskSpec::default() },
                    mode: Mode { replicated: Some(Replicated { replicas: Some(0) }), ..Mode::default() },
                    ..ServiceSpec::default()
                };
                swarm.create_service(&spec, &PullOptions::default(), PINNING).await?;
            }
            OperationKind::Change => {
                let labels = Change { added: vec![label], ..Change::default() };
                let edit = Edit { labels, ..Edit::default() };
                swarm.edit_service(name, &edit, || Ok(PullOptions::default()), PINNING).await?;
            }
            OperationKind::Remove => swarm.remove_service(name).await.map(drop)?,
            OperationKind::Read => {
                let labels = swarm.service(name).await?.spec.labels.unwrap_or_default();
                return Ok(Outcome::Holds(labels.get("value").and_then(|value| value.parse().ok())));
            }
        }
        Ok(Outcome::Done)
    }
}

/// Returns the numbers of calls and of calls without a response, or the history that is not linearizable.
async fn run(engines: &[Engine]) -> Result<(u64, u64), Actions> {
    let (records, stopped) = (Records::default(), Cell::new(false));
    let client = |(index, engine): (usize, &Engine)| Client {
        number: index % engines.len() + 1,
        engine: engine.clone(),
        records: &records,
    };
    let clients: Vec<Client<'_>> =
        engines.iter().cycle().take(engines.len() * CLIENTS).enumerate().map(client).collect();
    let until_the_end = async {
        // Treat a read error as the end of input.
        let _ = tokio::io::stdin().read_to_end(&mut Vec::new()).await;
        stopped.set(true);
    };
    join(join_all(clients.iter().map(|client| client.work(&stopped))), until_the_end).await;
    let calls = records.calls.get();
    for object in 0..calls.div_ceil(CALLS) {
        for client in clients.iter().take(engines.len()) {
            while client.call(OperationKind::Read, 0, object).await == Outcome::Lost {
                client.wait().await;
            }
        }
    }
    drop(clients);
    let lost = records.lost.get();
    records.contradiction().map_or(Ok((calls, lost)), Err)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let engines: Vec<Engine> = arguments
        .chunks_exact(2)
        .map(|pair| Engine::new(Roots { root: (&pair[0]).into(), run_root: (&pair[1]).into(), ..Roots::default() }))
        .collect();
    if engines.is_empty() {
        eprintln!("usage: history ROOT RUN_ROOT…");
        return ExitCode::from(2);
    }
    match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map(|runtime| runtime.block_on(run(&engines)))
    {
        Ok(Ok((calls, lost))) => {
            eprintln!("{calls} calls, {lost} of them without an answer, and an order that explains them");
            ExitCode::SUCCESS
        }
        Ok(Err(actions)) => {
            eprintln!("no order explains these answers:\n{actions:#?}");
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
