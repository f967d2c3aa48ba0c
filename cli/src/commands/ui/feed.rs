//! Fetches data for the terminal UI. State changes are always watched; costly data (usage, logs) is fetched only while
//! it is on screen.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use skep_common::names::short_id;
use skep_engine::containers::ListContainers;
use skep_engine::events::{self, ReadEvents};
use skep_engine::filters::Filters;
use skep_engine::images::ListImages;
use skep_engine::networks::ListNetworks;
use skep_engine::services::logs::{ReadServiceLogs, ServiceLog};
use skep_engine::swarm::Swarm;
use skep_engine::swarm::usage::UsageOf;
use skep_runtime::{LogOptions, StatsSample};
use tokio::sync::{mpsc, watch};

use super::change::Change;
use super::model::{News, Wanted};
use super::snapshot::{Usage, Usages};
use super::view::{Object, Place, Topic, View, plain};
use crate::commands::container::stats;
use crate::commands::{inspect, top};
use crate::context::Node;
use crate::failure;
use crate::format::output;

/// Delay before reopening a stream that has ended or failed.
const AGAIN: Duration = Duration::from_secs(1);
/// Interval between samples of container usage.
const LOOK: Duration = Duration::from_secs(2);
/// How long events are debounced before a list is reloaded.
const GATHER: Duration = Duration::from_millis(200);
/// How far back events are shown.
const PAST: SignedDuration = SignedDuration::from_hours(1);
/// How many existing log lines are shown.
const TAIL: u16 = 500;
/// Maximum batch of log lines or events.
const AT_ONCE: usize = 256;

/// Sends updates to the UI thread, and wakes it through the socket that it polls.
pub(super) struct Teller {
    pub news: mpsc::Sender<News>,
    pub bell: UnixStream,
}

impl Teller {
    async fn tell(&self, news: News) {
        // Both errors are harmless: the UI has quit, or the socket is full and a wakeup is already pending.
        self.news.send(news).await.ok();
        (&self.bell).write_all(&[0]).ok();
    }
}

/// Fetches data for as long as it is polled.
pub(super) struct Feed {
    pub node: Node,
    pub place: Place,
    pub wanted: watch::Receiver<Wanted>,
    pub teller: Teller,
}

impl Feed {
    /// Fetches what the UI subscribes to. Never returns.
    pub(super) async fn run(&self) {
        let told = Cell::new(Timestamp::now() - PAST);
        let things = async {
            match self.place {
                Place::Swarm => {
                    tokio::join!(self.ever(|| self.overview()), self.ever(|| self.events(&told)));
                }
                Place::Machine => self.ever(|| self.machine(&told)).await,
            }
        };
        let usages = self.each(|wanted| wanted.view, |view| self.usages(view));
        let texts = self.each(|wanted| (wanted.opened, wanted.text.clone()), |(opened, text)| self.text(opened, text));
        tokio::join!(things, usages, texts);
    }

    /// Retries `read` whenever it ends. A single failure is not reported, as the leader may just have changed.
    async fn ever(&self, read: impl AsyncFn() -> Result<()>) {
        let mut has_failed = false;
        loop {
            let outcome = read().await;
            if let Some(error) = outcome.as_ref().err().filter(|_| has_failed) {
                self.teller.tell(News::Missing(failure::chain(error))).await;
            }
            has_failed = outcome.is_err();
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Runs `read` for one part of the subscription, and restarts it when that part changes.
    async fn each<T: Clone + PartialEq>(&self, part: impl Fn(&Wanted) -> T, read: impl AsyncFn(T)) {
        let mut wanted = self.wanted.clone();
        loop {
            let now = part(&wanted.borrow_and_update());
            let reading = async {
                read(now.clone()).await;
                std::future::pending::<()>().await;
            };
            // Cancel safe: the data being read is no longer needed.
            tokio::select! {
                () = reading => {}
                other = wanted.wait_for(|wanted| part(wanted) != now) => if other.is_err() { return },
            }
        }
    }

    /// Applies the requested changes until the channel closes.
    ///
    /// # Errors
    /// A change failed after the UI had closed, so the error could not be shown there.
    pub(super) async fn make(&self, mut changes: mpsc::Receiver<Change>) -> Result<()> {
        let mut unheard = Ok(());
        while let Some(change) = changes.recv().await {
            let made = change.make(&self.node).await;
            if self.teller.news.is_closed() {
                unheard = unheard.and(made.with_context(|| change.words()));
                continue;
            }
            let news = match made {
                Ok(()) => News::Done(format!("{}: done", change.words())),
                Err(error) => News::Failed(failure::chain(&error)),
            };
            self.teller.tell(news).await;
        }
        unheard
    }

    async fn overview(&self) -> Result<()> {
        let mut overviews = self.node.engine().swarm().await?.overview().await?;
        while let Some(overview) = overviews.next().await {
            self.teller.tell(News::Swarm(overview?)).await;
        }
        Ok(())
    }

    async fn events(&self, told: &Cell<Timestamp>) -> Result<()> {
        let request = ReadEvents { since: Some(told.get()), ..ReadEvents::default() };
        let mut events = self.node.engine().swarm().await?.all_events(request).await?.ready_chunks(AT_ONCE);
        while let Some(news) = events.next().await {
            self.tell_events(news, told).await?;
        }
        Ok(())
    }

    /// Forwards events to the UI, and returns their object types.
    async fn tell_events(
        &self,
        news: Vec<skep_engine::Result<events::News>>,
        told: &Cell<Timestamp>,
    ) -> Result<Vec<String>> {
        let mut happened = Vec::new();
        for news in news {
            match news? {
                events::News::Event(event) => happened.push(event),
                events::News::Notice(notice) => self.teller.tell(News::Missing(notice)).await,
            }
        }
        if let Some(last) = happened.last() {
            told.set(Timestamp::from_nanosecond(i128::from(last.time_nano) + 1)?);
        }
        let kinds = happened.iter().map(|event| event.kind.clone()).collect();
        self.teller.tell(News::Events(happened)).await;
        Ok(kinds)
    }

    /// Loads the current local list, and reloads it on events of its object type.
    async fn machine(&self, told: &Cell<Timestamp>) -> Result<()> {
        let mut filters = Filters::default();
        filters.add("scope", "local");
        let request = ReadEvents { since: Some(told.get()), filters, ..ReadEvents::default() };
        let mut events = self.node.engine().events(request).await?.ready_chunks(AT_ONCE);
        let mut wanted = self.wanted.clone();
        let mut view = wanted.borrow_and_update().view;
        loop {
            self.list(view).await?;
            loop {
                // Cancel safe: pending events stay in the stream.
                tokio::select! {
                    other = wanted.wait_for(|wanted| wanted.view != view) => {
                        view = other?.view;
                        break;
                    }
                    news = events.next() => {
                        let kinds = self.tell_events(news.context("the event stream has ended")?, told).await?;
                        if kinds.iter().any(|kind| kind == view.kind()) {
                            tokio::time::sleep(GATHER).await;
                            break;
                        }
                    }
                }
            }
        }
    }

    async fn list(&self, view: View) -> Result<()> {
        let engine = self.node.engine().clone();
        let news = match view {
            View::Containers => {
                let request = ListContainers { all: true, ..ListContainers::default() };
                News::Containers(aside(move || Ok(engine.list_containers(&request)?)).await?)
            }
            View::Images => News::Images(aside(move || Ok(engine.list_images(&ListImages::default())?)).await?),
            View::Volumes => News::Volumes(aside(move || Ok(engine.list_volumes(&Filters::default())?)).await?.volumes),
            View::Networks => News::Networks(engine.list_networks(&ListNetworks::default()).await?.networks),
            View::Services | View::Tasks | View::Nodes | View::Stacks | View::Events => return Ok(()),
        };
        self.teller.tell(news).await;
        Ok(())
    }

    /// Streams resource usage for a view. Errors are ignored: the values then show as unknown.
    async fn usages(&self, view: View) {
        loop {
            let measured = match view {
                View::Services => self.used(UsageOf::Services).await,
                View::Nodes => self.used(UsageOf::Nodes).await,
                View::Containers => self.used_here().await,
                _ => return,
            };
            measured.ok();
            tokio::time::sleep(AGAIN).await;
        }
    }

    async fn used(&self, of: UsageOf) -> Result<()> {
        let mut looks = self.node.engine().swarm().await?.watch_usage(of, &[]).await?;
        let mut before = Usages::new();
        while let Some(sums) = looks.next().await {
            let now = sums?.iter().map(|sum| (sum.id.clone(), Usage::of(&top::row(sum)))).collect();
            self.tell_usages(&mut before, now).await;
        }
        Ok(())
    }

    async fn used_here(&self) -> Result<()> {
        let runtime = self.node.runtime()?;
        let mut samples: Vec<StatsSample> = Vec::new();
        let mut before = Usages::new();
        loop {
            let runtime = runtime.clone();
            let new = aside(move || {
                let running = runtime.list(false)?;
                Ok(running.iter().filter_map(|container| runtime.stats(&container.id).ok()).collect::<Vec<_>>())
            });
            let old = std::mem::replace(&mut samples, new.await?);
            let usage = |sample: &StatsSample| {
                let old = old.iter().find(|old| old.id == sample.id)?;
                Some((sample.id.clone(), Usage::of(&stats::row(sample, Some(old), false))))
            };
            self.tell_usages(&mut before, samples.iter().filter_map(usage).collect()).await;
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn tell_usages(&self, before: &mut Usages, now: Usages) {
        if *before != now {
            before.clone_from(&now);
            self.teller.tell(News::Usages(now)).await;
        }
    }

    async fn text(&self, opened: u64, text: Option<(Topic, Object)>) {
        let Some((topic, object)) = text else { return };
        let outcome = match (topic, self.place) {
            (Topic::Inspect, _) => self.inspect(opened, &object).await,
            (Topic::Logs, Place::Swarm) => self.task_logs(opened, &object).await,
            (Topic::Logs, Place::Machine) => self.logs(opened, &object).await,
        };
        let last = match outcome {
            Err(error) => format!("-- {}", failure::chain(&error)),
            Ok(()) if topic == Topic::Logs => "-- there is no more to come".to_owned(),
            Ok(()) => return,
        };
        self.teller.tell(News::Lines(opened, vec![last])).await;
    }

    async fn inspect(&self, opened: u64, object: &Object) -> Result<()> {
        let (node, kind, id) = (self.node.clone(), object.view.kind(), object.id.clone());
        let found = aside(move || inspect::of_kind(&node, &id, kind, false)).await?;
        let lines = output::indented(&found)?.lines().map(str::to_owned).collect();
        self.teller.tell(News::Lines(opened, lines)).await;
        Ok(())
    }

    async fn logs(&self, opened: u64, object: &Object) -> Result<()> {
        let options = LogOptions { follow: true, tail: Some(usize::from(TAIL)), ..LogOptions::default() };
        let mut entries = pin!(self.node.engine().logs(&object.id, options).await?.ready_chunks(AT_ONCE));
        while let Some(entries) = entries.next().await {
            let lines = entries.into_iter().map(|entry| Ok(plain(&entry?.line))).collect::<Result<_>>()?;
            self.teller.tell(News::Lines(opened, lines)).await;
        }
        Ok(())
    }

    /// Streams a task's or a service's logs. A service's lines are prefixed with the task name.
    async fn task_logs(&self, opened: u64, object: &Object) -> Result<()> {
        let swarm = self.node.engine().swarm().await?;
        let asked = ReadServiceLogs { follow: true, tail: Some(u64::from(TAIL)), ..ReadServiceLogs::default() };
        let mut said = swarm.service_logs(&object.id, &asked).await?.ready_chunks(AT_ONCE);
        let mut names = BTreeMap::new();
        while let Some(said) = said.next().await {
            let mut lines = Vec::new();
            for said in said {
                lines.push(match said? {
                    ServiceLog::Line(line) if object.view == View::Services => {
                        format!("{} | {}", name(&swarm, object, &mut names, &line.task_id).await, plain(&line.line))
                    }
                    ServiceLog::Line(line) => plain(&line.line),
                    ServiceLog::Notice(notice) => format!("-- {notice}"),
                });
            }
            self.teller.tell(News::Lines(opened, lines)).await;
        }
        Ok(())
    }
}

/// The cached name of a service's task, or its short ID if the task is gone.
async fn name(swarm: &Swarm, service: &Object, names: &mut BTreeMap<String, String>, task: &str) -> String {
    if let Some(name) = names.get(task) {
        return name.clone();
    }
    let found = swarm.task(task).await.map(|task| task.name_in(&service.name));
    let name = found.unwrap_or_else(|_| short_id(task).to_owned());
    names.insert(task.to_owned(), name.clone());
    name
}

/// Runs blocking work on another thread.
pub(super) async fn aside<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    skep_engine::spawn_blocking(work).await.context("a background task did not complete")?
}
