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
use skep_common::blocking::run_blocking;
use skep_common::names::short_id;
use skep_engine::filters::Filters;
use skep_engine::host::containers::ListContainers;
use skep_engine::host::events::{self, ReadEvents};
use skep_engine::host::images::ListImages;
use skep_engine::host::networks::ListNetworks;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::logs::{ReadServiceLogs, ServiceLog};
use skep_engine::swarm::usage::UsageOf;
use skep_runtime::{LogOptions, StatsSample};
use tokio::sync::{mpsc, watch};

use super::change::Change;
use super::model::{FeedUpdate, Subscription};
use super::problems::Problems;
use super::snapshot::{Usage, Usages};
use super::view::{Object, Scope, TextViewKind, View, strip_control_sequences};
use crate::commands::container::stats;
use crate::commands::{inspect, top};
use crate::context::Node;
use crate::failure;
use crate::format::output;

/// Delay before reopening a stream that has ended or failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between samples of container usage.
const USAGE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between requests for the swarm's problem list.
const PROBLEMS_INTERVAL: Duration = Duration::from_secs(2);
/// How long events are debounced before a list is reloaded.
const RELOAD_DEBOUNCE: Duration = Duration::from_millis(200);
/// How far back events are shown.
const EVENT_HISTORY: SignedDuration = SignedDuration::from_hours(1);
/// How many existing log lines are shown.
const LOG_TAIL_LINES: u16 = 500;
/// Maximum batch of log lines or events.
const BATCH_MAX: usize = 256;

/// Sends updates to the UI thread, and wakes it through the socket that it polls.
pub(super) struct UpdateSender {
    pub updates: mpsc::Sender<FeedUpdate>,
    pub bell: UnixStream,
}

impl UpdateSender {
    async fn send_update(&self, update: FeedUpdate) {
        // Both errors are harmless: the UI has quit, or the socket is full and a wakeup is already pending.
        self.updates.send(update).await.ok();
        (&self.bell).write_all(&[0]).ok();
    }
}

/// Fetches the data that the terminal UI shows, for as long as it is polled.
pub(super) struct Feed {
    pub node: Node,
    pub scope: Scope,
    pub subscription: watch::Receiver<Subscription>,
    pub sender: UpdateSender,
}

impl Feed {
    /// Fetches what the UI subscribes to. Never returns.
    pub(super) async fn fetch_subscribed_data(&self) {
        let event_cursor = Cell::new(Timestamp::now() - EVENT_HISTORY);
        let objects_future = async {
            match self.scope {
                Scope::Swarm => {
                    tokio::join!(
                        self.retry_forever(|| self.stream_swarm_overview()),
                        self.retry_forever(|| self.stream_swarm_events(&event_cursor)),
                        self.poll_problems()
                    );
                }
                Scope::Machine => self.retry_forever(|| self.watch_local_objects(&event_cursor)).await,
            }
        };
        let usage_future =
            self.restart_on_change(|subscription| subscription.view, |view| self.stream_resource_usage(view));
        let text_view_future = self.restart_on_change(
            |subscription| (subscription.opened, subscription.text.clone()),
            |(view_number, text_view_request)| self.load_logs_or_inspect(view_number, text_view_request),
        );
        tokio::join!(objects_future, usage_future, text_view_future);
    }

    /// Calls `fetch_data` again whenever it ends. A single failure is not reported, as the leader may just have changed.
    async fn retry_forever(&self, fetch_data: impl AsyncFn() -> Result<()>) {
        let mut fetch_has_failed = false;
        loop {
            let fetch_result = fetch_data().await;
            if let Some(error) = fetch_result.as_ref().err().filter(|_| fetch_has_failed) {
                self.sender.send_update(FeedUpdate::Missing(failure::format_error_chain(error))).await;
            }
            fetch_has_failed = fetch_result.is_err();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs `fetch_data` with the selected field of the UI's subscription, and restarts it when that field changes.
    async fn restart_on_change<T: Clone + PartialEq>(
        &self,
        select_field: impl Fn(&Subscription) -> T,
        fetch_data: impl AsyncFn(T),
    ) {
        let mut subscription = self.subscription.clone();
        loop {
            let current_value = select_field(&subscription.borrow_and_update());
            let read_future = async {
                fetch_data(current_value.clone()).await;
                std::future::pending::<()>().await;
            };
            // Cancel safe: the data being read is no longer needed.
            tokio::select! {
                () = read_future => {}
                other = subscription.wait_for(|subscription| select_field(subscription) != current_value) => if other.is_err() { return },
            }
        }
    }

    /// Applies the requested changes until the channel closes.
    ///
    /// # Errors
    /// A change failed after the UI had closed, so the error could not be shown there.
    pub(super) async fn apply_changes(&self, mut changes: mpsc::Receiver<Change>) -> Result<()> {
        let mut unreported_result = Ok(());
        while let Some(change) = changes.recv().await {
            let result = change.apply(&self.node).await;
            if self.sender.updates.is_closed() {
                unreported_result = unreported_result.and(result.map(drop).with_context(|| change.describe()));
                continue;
            }
            let status_update = match result {
                Ok(warnings) if warnings.is_empty() => FeedUpdate::Done(format!("{}: done", change.describe())),
                Ok(warnings) => {
                    FeedUpdate::Warned(format!("{}: done. WARNING: {}", change.describe(), warnings.join("; ")))
                }
                Err(error) => FeedUpdate::Failed(failure::format_error_chain(&error)),
            };
            self.sender.send_update(status_update).await;
        }
        unreported_result
    }

    /// Polls the swarm's problems, because they can begin and end without a change in the managers' store.
    async fn poll_problems(&self) {
        let mut previous_problems = None;
        loop {
            let status = self.node.engine().swarm_status(true).await;
            let problems = Problems::new(status.map_err(|error| error.to_string()));
            if previous_problems.replace(problems.clone()).as_ref() != Some(&problems) {
                self.sender.send_update(FeedUpdate::Problems(problems)).await;
            }
            tokio::time::sleep(PROBLEMS_INTERVAL).await;
        }
    }

    async fn stream_swarm_overview(&self) -> Result<()> {
        let mut overviews = self.node.engine().swarm().await?.overview().await?;
        while let Some(overview) = overviews.next().await {
            self.sender.send_update(FeedUpdate::Swarm(overview?)).await;
        }
        Ok(())
    }

    async fn stream_swarm_events(&self, event_cursor: &Cell<Timestamp>) -> Result<()> {
        let request = ReadEvents { since: Some(event_cursor.get()), ..ReadEvents::default() };
        let mut events = self.node.engine().swarm().await?.all_events(request).await?.ready_chunks(BATCH_MAX);
        while let Some(batch) = events.next().await {
            self.forward_events(batch, event_cursor).await?;
        }
        Ok(())
    }

    /// Forwards events to the UI, and returns their object types.
    async fn forward_events(
        &self,
        received: Vec<skep_engine::Result<events::EventItem>>,
        event_cursor: &Cell<Timestamp>,
    ) -> Result<Vec<String>> {
        let mut messages = Vec::new();
        for received in received {
            match received? {
                events::EventItem::Event(event) => messages.push(event),
                events::EventItem::Notice(notice) => self.sender.send_update(FeedUpdate::Missing(notice)).await,
            }
        }
        if let Some(last_event) = messages.last() {
            event_cursor.set(Timestamp::from_nanosecond(i128::from(last_event.time_nano) + 1)?);
        }
        let object_types = messages.iter().map(|event| event.kind.clone()).collect();
        self.sender.send_update(FeedUpdate::Events(messages)).await;
        Ok(object_types)
    }

    /// Loads the local objects that the current view lists, and reloads them on each event for that object type.
    async fn watch_local_objects(&self, event_cursor: &Cell<Timestamp>) -> Result<()> {
        let mut filters = Filters::default();
        filters.add("scope", "local");
        let request = ReadEvents { since: Some(event_cursor.get()), filters, ..ReadEvents::default() };
        let mut events = self.node.engine().events(request).await?.ready_chunks(BATCH_MAX);
        let mut subscription = self.subscription.clone();
        let mut view = subscription.borrow_and_update().view;
        loop {
            self.refresh_local_resource_list(view).await?;
            loop {
                // Cancel safe: pending events stay in the stream.
                tokio::select! {
                    other = subscription.wait_for(|subscription| subscription.view != view) => {
                        view = other?.view;
                        break;
                    }
                    batch = events.next() => {
                        let object_types = self.forward_events(batch.context("the event stream has ended")?, event_cursor).await?;
                        if object_types.iter().any(|kind| kind == view.object_type_name()) {
                            tokio::time::sleep(RELOAD_DEBOUNCE).await;
                            break;
                        }
                    }
                }
            }
        }
    }

    async fn refresh_local_resource_list(&self, view: View) -> Result<()> {
        let engine = self.node.engine().clone();
        let list_update = match view {
            View::Containers => {
                let request = ListContainers { all: true, ..ListContainers::default() };
                FeedUpdate::Containers(run_blocking(move || engine.list_containers(&request)).await??)
            }
            View::Images => {
                FeedUpdate::Images(run_blocking(move || engine.list_images(&ListImages::default())).await??)
            }
            View::Volumes => {
                FeedUpdate::Volumes(run_blocking(move || engine.list_volumes(&Filters::default())).await??.volumes)
            }
            View::Networks => FeedUpdate::Networks(engine.list_networks(&ListNetworks::default()).await?.networks),
            View::Services | View::Tasks | View::Nodes | View::Stacks | View::Events | View::Problems => return Ok(()),
        };
        self.sender.send_update(list_update).await;
        Ok(())
    }

    /// Streams resource usage for a view. Errors are ignored: the values then show as unknown.
    async fn stream_resource_usage(&self, view: View) {
        loop {
            let watch_result = match view {
                View::Services => self.watch_swarm_usage(UsageOf::Services).await,
                View::Nodes => self.watch_swarm_usage(UsageOf::Nodes).await,
                View::Containers => self.watch_local_usage().await,
                _ => return,
            };
            watch_result.ok();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn watch_swarm_usage(&self, grouping: UsageOf) -> Result<()> {
        let mut samples = self.node.engine().swarm().await?.watch_usage(grouping, &[]).await?;
        let mut previous_usages = Usages::new();
        while let Some(usage_totals) = samples.next().await {
            let current_usages = usage_totals?
                .iter()
                .map(|usage_total| (usage_total.id.clone(), Usage::from_row(&top::usage_table_row(usage_total))))
                .collect();
            self.send_usages_if_changed(&mut previous_usages, current_usages).await;
        }
        Ok(())
    }

    async fn watch_local_usage(&self) -> Result<()> {
        let runtime = self.node.runtime()?;
        let mut samples: Vec<StatsSample> = Vec::new();
        let mut previous_usages = Usages::new();
        loop {
            let runtime = runtime.clone();
            let sample_future = run_blocking(move || {
                let running_containers = runtime.list(false)?;
                anyhow::Ok(
                    running_containers
                        .iter()
                        .filter_map(|container| runtime.stats(&container.id).ok())
                        .collect::<Vec<_>>(),
                )
            });
            let previous_samples = std::mem::replace(&mut samples, sample_future.await??);
            let compute_usage = |sample: &StatsSample| {
                let previous = previous_samples.iter().find(|previous| previous.id == sample.id)?;
                Some((sample.id.clone(), Usage::from_row(&stats::stats_table_row(sample, Some(previous), false))))
            };
            self.send_usages_if_changed(&mut previous_usages, samples.iter().filter_map(compute_usage).collect()).await;
            tokio::time::sleep(USAGE_INTERVAL).await;
        }
    }

    async fn send_usages_if_changed(&self, previous_usages: &mut Usages, current_usages: Usages) {
        if *previous_usages != current_usages {
            previous_usages.clone_from(&current_usages);
            self.sender.send_update(FeedUpdate::Usages(current_usages)).await;
        }
    }

    async fn load_logs_or_inspect(&self, view_number: u64, text_view_request: Option<(TextViewKind, Object)>) {
        let Some((view_kind, object)) = text_view_request else { return };
        let load_result = match (view_kind, self.scope) {
            (TextViewKind::Inspect, _) => self.load_inspect_json(view_number, &object).await,
            (TextViewKind::Logs, Scope::Swarm) => self.stream_task_logs(view_number, &object).await,
            (TextViewKind::Logs, Scope::Machine) => self.stream_container_logs(view_number, &object).await,
        };
        let final_line = match load_result {
            Err(error) => format!("-- {}", failure::format_error_chain(&error)),
            Ok(()) if view_kind == TextViewKind::Logs => "-- there is no more to come".to_owned(),
            Ok(()) => return,
        };
        self.sender.send_update(FeedUpdate::Lines(view_number, vec![final_line])).await;
    }

    async fn load_inspect_json(&self, view_number: u64, object: &Object) -> Result<()> {
        let (node, kind, id) = (self.node.clone(), object.view.object_type_name(), object.id.clone());
        let inspect_json = run_blocking(move || inspect::find_object_of_kind(&node, &id, kind, false)).await??;
        let lines = output::to_indented_json(&inspect_json)?.lines().map(str::to_owned).collect();
        self.sender.send_update(FeedUpdate::Lines(view_number, lines)).await;
        Ok(())
    }

    async fn stream_container_logs(&self, view_number: u64, object: &Object) -> Result<()> {
        let options = LogOptions { follow: true, tail: Some(usize::from(LOG_TAIL_LINES)), ..LogOptions::default() };
        let mut entries = pin!(self.node.engine().logs(&object.id, options).await?.ready_chunks(BATCH_MAX));
        while let Some(entries) = entries.next().await {
            let log_lines =
                entries.into_iter().map(|entry| Ok(strip_control_sequences(&entry?.line))).collect::<Result<_>>()?;
            self.sender.send_update(FeedUpdate::Lines(view_number, log_lines)).await;
        }
        Ok(())
    }

    /// Streams a task's or a service's logs. A service's lines are prefixed with the task name.
    async fn stream_task_logs(&self, view_number: u64, object: &Object) -> Result<()> {
        let swarm = self.node.engine().swarm().await?;
        let request =
            ReadServiceLogs { follow: true, tail: Some(u64::from(LOG_TAIL_LINES)), ..ReadServiceLogs::default() };
        let mut log_output = swarm.service_logs(&object.id, &request).await?.ready_chunks(BATCH_MAX);
        let mut task_name_cache = BTreeMap::new();
        while let Some(batch) = log_output.next().await {
            let mut lines = Vec::new();
            for output in batch {
                lines.push(match output? {
                    ServiceLog::Line(line) if object.view == View::Services => {
                        format!(
                            "{} | {}",
                            resolve_task_name(&swarm, object, &mut task_name_cache, &line.task_id).await,
                            strip_control_sequences(&line.line)
                        )
                    }
                    ServiceLog::Line(line) => strip_control_sequences(&line.line),
                    ServiceLog::Notice(notice) => format!("-- {notice}"),
                });
            }
            self.sender.send_update(FeedUpdate::Lines(view_number, lines)).await;
        }
        Ok(())
    }
}

/// The cached name of a service's task, or its short ID if the task is gone.
async fn resolve_task_name(
    swarm: &Swarm,
    service: &Object,
    names: &mut BTreeMap<String, String>,
    task: &str,
) -> String {
    if let Some(name) = names.get(task) {
        return name.clone();
    }
    let name_result = swarm.task(task).await.map(|task| task.name_in(&service.name));
    let name = name_result.unwrap_or_else(|_| short_id(task).to_owned());
    names.insert(task.to_owned(), name.clone());
    name
}
