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
use skep_engine::blobs::BlobKind;
use skep_engine::docker::blob::{BlobSpec, Data};
use skep_engine::docker::service::{ContainerSpec, Mode, Replicated, ServiceSpec, TaskSpec};
use skep_engine::services::edit::{Change, Edit};
use skep_engine::services::image::Pinning;
use skep_engine::{Engine, ErrorKind, Result};
use skep_image::PullOptions;
use skep_runtime::Roots;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;
use tokio::io::AsyncReadExt;

/// Clients of each manager.
const CLIENTS: usize = 2;
/// So many calls concern the same object, then comes the next: an order of few is found at once.
const CALLS: u64 = 60;
/// What is done, in turn.
const TURNS: [What; 7] = [What::Create, What::Read, What::Change, What::Read, What::Change, What::Remove, What::Create];
const PINNING: Pinning = Pinning { no_resolve: true, as_named: false, with_auth: false, with_previous_auth: false };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum What {
    Create,
    Change,
    Remove,
    Read,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// None: it was carried out, or will be, or not.
    Lost,
    Done,
    /// There is one already, or none.
    Refused,
    /// What it holds, if there is one.
    Holds(Option<u64>),
}

/// Something that is done to an object; no two write the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Call {
    what: What,
    value: u64,
    answer: Answer,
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
        let (possible, next) = match call.what {
            What::Create => (state.is_none(), state.or(Some(call.value))),
            What::Change => (state.is_some(), state.map(|_| call.value)),
            What::Remove => (state.is_some(), None),
            What::Read => (true, *state),
        };
        let right = match call.answer {
            Answer::Lost => true,
            Answer::Done => possible,
            Answer::Refused => !possible,
            Answer::Holds(value) => value == *state,
        };
        (right, next)
    }
}

/// What has happened to one object, in order, each with whoever did it.
type Actions = Vec<(usize, Action<Call>)>;

/// What has happened to each object, in order. Whoever waits for an answer has a number of its own.
#[derive(Default)]
struct Records {
    actions: RefCell<BTreeMap<u64, Actions>>,
    calls: Cell<u64>,
    lost: Cell<u64>,
}

impl Records {
    /// Makes the call by `ask`, and says whether there was an answer.
    async fn call(&self, what: What, value: u64, object: u64, ask: impl Future<Output = Answer>) -> Answer {
        let note = |process: Option<usize>, action| {
            let mut actions = self.actions.borrow_mut();
            let actions = actions.entry(object).or_default();
            let process = process.unwrap_or(actions.len());
            actions.push((process, action));
            process
        };
        let process = note(None, Action::Call(Call { what, value, answer: Answer::Lost }));
        let answer = ask.await;
        match answer {
            // What nobody has answered may be carried out at any time: it ends with the history.
            Answer::Lost => self.lost.set(self.lost.get() + 1),
            _ => _ = note(Some(process), Action::Response(Call { what, value, answer })),
        }
        answer
    }

    /// The first object of which the answers contradict each other.
    fn contradiction(self) -> Option<Actions> {
        self.actions.into_inner().into_values().find_map(|mut actions| {
            let answered: Vec<usize> =
                actions.iter().filter(|(_, action)| matches!(action, Action::Response(_))).map(|(p, _)| *p).collect();
            let lost = actions.iter().filter(|(process, _)| !answered.contains(process)).map(|(process, action)| {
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

/// One who asks one manager.
struct Client<'a> {
    /// The manager's, from 1.
    number: usize,
    engine: Engine,
    records: &'a Records,
}

impl Client<'_> {
    async fn work(&self, stopped: &Cell<bool>) {
        while !stopped.get() {
            let number = self.records.calls.replace(self.records.calls.get() + 1);
            let what = usize::try_from(number).ok().and_then(|number| TURNS.get(number % TURNS.len()));
            let what = what.copied().unwrap_or(What::Read);
            match self.call(what, number, number / CALLS).await {
                Answer::Lost => self.wait().await,
                Answer::Done => println!("{}", self.number),
                _ => {}
            }
        }
    }

    async fn call(&self, what: What, value: u64, object: u64) -> Answer {
        self.records.call(what, value, object, self.ask(what, value, object)).await
    }

    /// Until the manager answers again: what is asked meanwhile would be lost, too.
    async fn wait(&self) {
        while self.ask(What::Read, 0, u64::MAX).await == Answer::Lost {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn ask(&self, what: What, value: u64, object: u64) -> Answer {
        loop {
            let name = format!("object{object}");
            let answer = match object % 2 {
                0 => self.ask_for_config(what, &name, value).await,
                _ => self.ask_for_service(what, &name, value).await,
            };
            return match answer {
                Ok(answer) => answer,
                Err(error) => match error.kind() {
                    // Others were faster every time, and nothing was changed.
                    ErrorKind::OutOfSequence => continue,
                    ErrorKind::NotFound if what == What::Read => Answer::Holds(None),
                    ErrorKind::NotFound if what != What::Create => Answer::Refused,
                    ErrorKind::Conflict if what == What::Create => Answer::Refused,
                    _ => {
                        eprintln!("{}: {what:?} {name}: {}", self.number, skep_engine::error::chain_of(&error));
                        Answer::Lost
                    }
                },
            };
        }
    }

    async fn ask_for_config(&self, what: What, name: &str, value: u64) -> Result<Answer> {
        let (swarm, data) = (self.engine.swarm().await?, Data(value.to_string().into_bytes()));
        match what {
            What::Create => {
                let spec = BlobSpec { name: Some(name.to_owned()), data: Some(data), ..BlobSpec::default() };
                swarm.create_blob(BlobKind::Config, &spec).await?;
            }
            What::Change => _ = swarm.update_blob(BlobKind::Config, name, &data, None).await?,
            What::Remove => swarm.remove_blob(BlobKind::Config, name).await?,
            What::Read => {
                let data = swarm.get_secret_or_config(BlobKind::Config, name).await?.spec.data.unwrap_or_default();
                return Ok(Answer::Holds(String::from_utf8_lossy(&data.0).parse().ok()));
            }
        }
        Ok(Answer::Done)
    }

    async fn ask_for_service(&self, what: What, name: &str, value: u64) -> Result<Answer> {
        let (swarm, label) = (self.engine.swarm().await?, ("value".to_owned(), value.to_string()));
        match what {
            What::Create => {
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
            What::Change => {
                let labels = Change { added: vec![label], ..Change::default() };
                let edit = Edit { labels, ..Edit::default() };
                swarm.edit_service(name, &edit, || Ok(PullOptions::default()), PINNING).await?;
            }
            What::Remove => swarm.remove_service(name).await?,
            What::Read => {
                let labels = swarm.service(name).await?.spec.labels.unwrap_or_default();
                return Ok(Answer::Holds(labels.get("value").and_then(|value| value.parse().ok())));
            }
        }
        Ok(Answer::Done)
    }
}

/// Returns how many calls there were, and how many of them without an answer; or the calls that contradict each other.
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
        // An input that breaks has ended, too.
        let _ = tokio::io::stdin().read_to_end(&mut Vec::new()).await;
        stopped.set(true);
    };
    join(join_all(clients.iter().map(|client| client.work(&stopped))), until_the_end).await;
    let calls = records.calls.get();
    for object in 0..calls.div_ceil(CALLS) {
        for client in clients.iter().take(engines.len()) {
            while client.call(What::Read, 0, object).await == Answer::Lost {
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
