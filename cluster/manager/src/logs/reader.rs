//! One client's stream of service logs: subscribes to the nodes that have them and merges their lines by timestamp.
//!
//! Existing lines come first, in time order: a line is held until every subscribed node has sent a later one, or has
//! finished. With `follow`, new lines are then passed on as they arrive.
//!
//! A search asks every node for the existing lines, because the store does not say where removed tasks ran.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use skep_cluster_api::LogSearch;
use skep_cluster_model::error::Error;
use skep_cluster_model::{BrokerRequest, LogOptions, NodeId, Task, TaskId, TaskLine, TaskState};
use skep_cluster_store::View;
use skep_common::ErrorKind;
use tokio::sync::mpsc;

use super::broker::{Listener, Shared};
use super::target::LogTarget;

/// Capacity, in messages, of the channels to a reader and from each node. A slow reader applies backpressure to the
/// nodes.
pub(super) const DEPTH: usize = 16;
/// How often to check that subscribed nodes are still connected.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces `POLL_INTERVAL` while waiting for a node to connect.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a node to connect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// After this many polls without a sign of progress, a search continues without the node.
const SILENT_POLLS_MAX: u32 = 30;
const SILENT_POLLS_MAX_IF_DOWN: u32 = 1;
/// Maximum number of lines per batch.
const BATCH: usize = 512;

/// An item of the log stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOutput {
    /// A batch of log lines.
    Lines(Vec<TaskLine>),
    /// A message that explains why log lines are missing from this point on.
    Notice(String),
}

type Output = mpsc::Sender<Result<LogOutput, Error>>;
/// A service's log stream.
pub(crate) type Lines = BoxStream<'static, Result<LogOutput, Error>>;

/// An event from a node that is streaming task logs: a batch of log lines, or the end of the stream.
pub(super) enum SubscriptionEvent {
    Lines(Vec<TaskLine>),
    /// The node has finished sending. Carries the error if some logs could not be read.
    Done(String),
    /// The node stopped sending without giving a reason.
    Broken,
}

/// A subscription to the logs of tasks on one node.
struct Subscription {
    node: NodeId,
    listener: u64,
    task_ids: Vec<TaskId>,
    /// The tasks that were not yet running when subscribed to: the node may have had no logs to read.
    early: Vec<TaskId>,
    /// The removed tasks whose remaining lines this subscription reads.
    removed: Vec<TaskId>,
    events: mpsc::Receiver<SubscriptionEvent>,
    /// Lines buffered until older lines from other subscriptions have been sent.
    waiting: VecDeque<TaskLine>,
    /// The subscription has ended.
    has_ended: bool,
    /// The number of polls for which the reader has waited for this node.
    silent_polls: u32,
}

/// The state of one client's log stream.
pub(super) struct Reader {
    shared: Arc<Shared>,
    target: LogTarget,
    search: Option<LogSearch>,
    /// The nodes that have not been sent the log search request yet.
    unasked_nodes: BTreeSet<NodeId>,
    /// The nodes that run no task of the service, when its logs are read without a search pattern. If one of these nodes is unreachable,
    /// the client gets a warning instead of an error.
    optional_nodes: BTreeSet<NodeId>,
    /// Whether the store or a node knows the service, task or stack whose logs are requested.
    is_found: bool,
    options: LogOptions,
    /// All existing lines have been sent: new ones are passed on at once.
    live: bool,
    /// Tasks that may have logged before the reader started: `tail` applies only to these.
    earlier: BTreeSet<TaskId>,
    /// Tasks that have been subscribed to.
    subscribed: BTreeSet<TaskId>,
    /// During a log search, maps each task whose log has not yet been read to the end to the node that stores the log.
    unfinished: BTreeMap<TaskId, NodeId>,
    /// The deadline for waiting for a node that is not connected. A node reconnects shortly after it or its manager has restarted.
    patient_until: Instant,
    /// Whether the reader is waiting for a node to connect.
    awaits: bool,
    /// Tasks to subscribe to again at the next poll.
    early: Vec<TaskId>,
    /// When the next poll is due.
    next_poll_at: Instant,
    /// Open subscriptions by ID.
    open: BTreeMap<String, Subscription>,
    /// Time of the last line of each task.
    last: BTreeMap<TaskId, i64>,
    /// Why logs are missing, by node.
    missing: BTreeMap<NodeId, String>,
    /// Missing-log notices not yet sent to a following reader.
    notices: Vec<String>,
}

/// The next event from any subscription that has no buffered lines.
async fn next_event(open: &mut BTreeMap<String, Subscription>) -> (String, SubscriptionEvent) {
    // Cancel safe: a received event is returned immediately.
    poll_fn(|cx| {
        for (subscription_id, open) in open.iter_mut().filter(|(_, open)| !open.has_ended && open.waiting.is_empty()) {
            if let Poll::Ready(event) = open.events.poll_recv(cx) {
                return Poll::Ready((subscription_id.clone(), event.unwrap_or(SubscriptionEvent::Broken)));
            }
        }
        Poll::Pending
    })
    .await
}

fn is_assigned(task: &Task) -> bool {
    task.state() >= TaskState::Assigned && !task.node_id.is_empty()
}

impl Reader {
    pub(super) fn new(
        broker_state: Arc<Shared>,
        target: LogTarget,
        options: LogOptions,
        last_line_times: BTreeMap<TaskId, i64>,
        search: Option<LogSearch>,
    ) -> Self {
        let now = broker_state.env.clock.instant();
        let view = broker_state.store.view();
        let tasks = target.tasks(&view);
        let started_tasks =
            tasks.iter().filter(|task| task.state() >= TaskState::Starting).map(|task| task.id.clone()).collect();
        let (mut unasked_nodes, mut optional_nodes) = (BTreeSet::new(), BTreeSet::new());
        if let Some(search) = &search {
            let task_nodes: BTreeSet<NodeId> =
                tasks.iter().filter(|task| is_assigned(task)).map(|task| task.node_id.clone()).collect();
            unasked_nodes.clone_from(&task_nodes);
            if !target.is_task(&view) {
                unasked_nodes.extend(view.nodes().values().map(|node| node.id.clone()));
            }
            if matches!(target, LogTarget::Id(_)) && search.pattern.is_none() {
                optional_nodes = &unasked_nodes - &task_nodes;
            }
        }
        let followed_tasks = tasks.iter().filter(|task| search.is_some() && is_assigned(task));
        Self {
            unfinished: followed_tasks.map(|task| (task.id.clone(), task.node_id.clone())).collect(),
            search,
            unasked_nodes,
            optional_nodes,
            is_found: target.exists(&view),
            shared: broker_state,
            earlier: started_tasks,
            patient_until: now + RECONNECT_TIMEOUT,
            awaits: false,
            early: Vec::new(),
            next_poll_at: now + POLL_INTERVAL,
            target,
            options,
            live: false,
            subscribed: BTreeSet::new(),
            open: BTreeMap::new(),
            last: last_line_times,
            missing: BTreeMap::new(),
            notices: Vec::new(),
        }
    }

    pub(super) async fn stream_merged_logs(mut self, output: Output) {
        let mut store_watch = self.shared.store.watch();
        let mut end_reason = None;
        loop {
            self.poll_subscriptions();
            let view = store_watch.borrow_and_update().clone();
            if self.search.is_some() && !self.live {
                self.ask_nodes_to_search(&view);
            } else {
                self.read_removed_tasks(&view);
                self.subscribe_new_tasks(&view);
            }
            drop(view);
            if let Some(item) = self.take_output() {
                if output.send(Ok(item)).await.is_err() {
                    break;
                }
                continue;
            }
            let no_logs_pending = self.open.is_empty() && !self.awaits;
            if no_logs_pending && (!self.options.follow || !self.target.exists(&self.shared.store.view())) {
                break;
            }
            if no_logs_pending && !self.live {
                self.live = true;
                self.subscribed.clear();
                continue;
            }
            tokio::select! {
                () = self.shared.stop.cancelled() => {
                    end_reason = Some("the swarm has another leader now: ask again".to_owned());
                    break;
                }
                () = output.closed() => break,
                (id, event) = next_event(&mut self.open) => self.handle_subscription_event(&id, event),
                changed = store_watch.changed(), if self.options.follow => if changed.is_err() { break },
                () = self.shared.env.clock.sleep(if self.awaits { FAST_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
            }
        }
        self.close_subscriptions();
        // Keep only the reasons that have not already been sent as notices.
        self.missing.retain(|node, _| !self.options.follow && !self.optional_nodes.contains(node));
        let mut reasons: Vec<String> = self.missing.into_values().chain(end_reason).collect();
        if !self.is_found {
            let error = self.target.not_found_error();
            if reasons.is_empty() {
                let _ = output.send(Err(error)).await;
                return;
            }
            reasons.push(format!("on the other nodes, {error}"));
        }
        if !reasons.is_empty() {
            let reason = format!("incomplete log stream: {}", reasons.join("; "));
            // The client may have disconnected.
            let _ = output.send(Err(Error::new(ErrorKind::Unavailable, reason))).await;
        }
    }

    /// Sends the log search request to each node that has not received it yet, to fetch the log lines already stored there.
    fn ask_nodes_to_search(&mut self, view: &View) {
        if self.unasked_nodes.is_empty() {
            return;
        }
        // Older nodes do not support log searches, and need an explicit list of task IDs. Omit the tasks for which the client already has
        // some lines; those logs are resumed later, when following new lines.
        let mut tasks: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
        for task in self.target.tasks(view).into_iter().filter(|task| !self.last.contains_key(&task.id)) {
            tasks.entry(task.node_id.clone()).or_default().push(task.id.clone());
        }
        let may_wait = self.shared.env.clock.instant() < self.patient_until;
        for node in std::mem::take(&mut self.unasked_nodes) {
            let is_up = view.nodes().get(&node).is_some_and(|node| !node.is_down());
            let listener = self.shared.lock_node_listeners().get(&node).cloned();
            let task_ids = tasks.remove(&node).unwrap_or_default();
            if listener.is_some_and(|listener| self.subscribe_to_node(view, &node, &listener, None, &task_ids)) {
                continue;
            }
            if may_wait && is_up {
                self.unasked_nodes.insert(node);
            } else {
                self.record_missing_node_logs(&node, "is not available");
            }
        }
        self.awaits = !self.unasked_nodes.is_empty();
    }

    /// Searches the nodes' log archives for the remaining lines of tasks that were removed before their logs were followed to the end.
    fn read_removed_tasks(&mut self, view: &View) {
        let Some(base_search) = self.pattern_search() else { return };
        self.unfinished.retain(|_, node| view.nodes().get(&*node).is_some());
        let followed_tasks: BTreeSet<_> = self.open.values().flat_map(|subscription| &subscription.task_ids).collect();
        let mut by_node: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
        for (task_id, node) in &self.unfinished {
            // Without the time of a task's last line, its new lines cannot be distinguished from those that `--tail 0` excluded.
            let has_start_time =
                self.options.tail != Some(0) || self.last.contains_key(task_id) || !self.earlier.contains(task_id);
            if has_start_time && view.tasks().get(task_id).is_none() && !followed_tasks.contains(task_id) {
                by_node.entry(node.clone()).or_default().push(task_id.clone());
            }
        }
        // Run only one search for removed tasks at a time on each node.
        by_node.retain(|node, _| {
            self.open.values().all(|subscription| subscription.node != *node || subscription.removed.is_empty())
        });
        for (node, removed_tasks) in by_node {
            let Some(listener) = self.shared.lock_node_listeners().get(&node).cloned() else { continue };
            let search = LogSearch {
                references: removed_tasks.iter().map(ToString::to_string).collect(),
                last_ns: removed_tasks
                    .iter()
                    .filter_map(|task_id| Some((task_id.to_string(), *self.last.get(task_id)?)))
                    .collect(),
                ..base_search.clone()
            };
            let options = LogOptions { follow: false, tail: None, ..self.options.clone() };
            // Pass no task IDs, so that a node that does not support log searches sends nothing.
            if let Some(subscription) = self.open_subscription(view, &node, &listener, &[], options, Some(search)) {
                subscription.removed = removed_tasks;
            }
        }
    }

    /// Returns a copy of the log search that has only its match pattern.
    fn pattern_search(&self) -> Option<LogSearch> {
        let search = self.search.as_ref()?;
        Some(LogSearch { pattern: search.pattern.clone(), ignore_case: search.ignore_case, ..LogSearch::default() })
    }

    /// Requests the logs of each assigned task of the target whose logs are not being streamed yet.
    fn subscribe_new_tasks(&mut self, view: &View) {
        let mut task_groups: BTreeMap<_, Vec<TaskId>> = BTreeMap::new();
        for task in self.target.tasks(view) {
            if is_assigned(task) && !self.subscribed.contains(&task.id) {
                // Use a separate log subscription for a task that is not running yet. Its logs are requested again only after its
                // subscription ends, and a subscription shared with a running task would stay open.
                let needs_separate_subscription =
                    self.live && (task.state() < TaskState::Running || !self.earlier.contains(&task.id));
                let subscription_group = (
                    task.node_id.clone(),
                    self.last.get(&task.id).copied(),
                    needs_separate_subscription.then(|| task.id.clone()),
                );
                task_groups.entry(subscription_group).or_default().push(task.id.clone());
                if self.search.is_some() {
                    self.unfinished.insert(task.id.clone(), task.node_id.clone());
                }
            }
        }
        let may_wait = self.shared.env.clock.instant() < self.patient_until;
        self.awaits = false;
        for ((node, last_line_ns, _), task_ids) in task_groups {
            let listener = self.shared.lock_node_listeners().get(&node).cloned();
            if listener.is_some_and(|listener| self.subscribe_to_node(view, &node, &listener, last_line_ns, &task_ids))
            {
                self.subscribed.extend(task_ids);
                continue;
            }
            if may_wait && view.nodes().get(&node).is_some_and(|node| !node.is_down()) {
                self.awaits = true;
                continue;
            }
            self.record_missing_node_logs(&node, "is not available");
            if !self.live {
                self.subscribed.extend(task_ids);
            }
        }
    }

    /// Subscribes to one node, resuming after `last_line_ns` if set. Returns false if the node is not listening.
    fn subscribe_to_node(
        &mut self,
        view: &View,
        node: &NodeId,
        listener: &Listener,
        last_line_ns: Option<i64>,
        task_ids: &[TaskId],
    ) -> bool {
        let mut options = LogOptions { follow: self.live, ..self.options.clone() };
        if let Some(last_line_ns) = last_line_ns {
            (options.tail, options.since_ns) = (None, last_line_ns.saturating_add(1).max(options.since_ns));
        } else if self.live && !task_ids.iter().any(|id| self.earlier.contains(id)) {
            options.tail = None;
        }
        let log_search = match self.live {
            // When following new log lines, the node needs only the search pattern.
            true => self.pattern_search().filter(|log_search| log_search.pattern.is_some()),
            false => self.search.clone(),
        };
        self.open_subscription(view, node, listener, task_ids, options, log_search).is_some()
    }

    /// Opens a log subscription on a node. Returns `None` if the node is not listening.
    fn open_subscription(
        &mut self,
        view: &View,
        node: &NodeId,
        listener: &Listener,
        task_ids: &[TaskId],
        options: LogOptions,
        search: Option<LogSearch>,
    ) -> Option<&mut Subscription> {
        let id = self.shared.env.random.id();
        let request = BrokerRequest::Read { id: id.clone(), task_ids: task_ids.to_vec(), options, search };
        let (sender, events) = mpsc::channel(DEPTH);
        self.shared.lock_subscription_readers().insert(id.clone(), sender);
        if listener.sender.try_send(Ok(request.into())).is_err() {
            self.shared.lock_subscription_readers().remove(&id);
            return None;
        }
        if self.live {
            self.missing.remove(node);
        }
        let is_not_running_yet =
            |id: &&TaskId| view.tasks().get(*id).is_some_and(|task| task.state() < TaskState::Running);
        let subscription = Subscription {
            node: node.clone(),
            listener: listener.number,
            early: task_ids.iter().filter(is_not_running_yet).cloned().collect(),
            task_ids: task_ids.to_vec(),
            events,
            waiting: VecDeque::new(),
            has_ended: false,
            silent_polls: 0,
            removed: Vec::new(),
        };
        Some(self.open.entry(id).or_insert(subscription))
    }

    /// Records why a node's lines are missing; a following client is notified once.
    fn record_missing_node_logs(&mut self, node: &NodeId, reason: &str) {
        if !self.missing.contains_key(node) {
            let reason = format!("node {} {reason}", self.shared.node_display_name(node));
            if self.optional_nodes.contains(node) && !self.live {
                self.notices.push(format!("{reason}; it may have logs of removed tasks"));
            } else if self.options.follow {
                self.notices.push(reason.clone());
            }
            self.missing.insert(node.clone(), reason);
        }
    }

    /// Takes the output that is ready to send.
    fn take_output(&mut self) -> Option<LogOutput> {
        if let Some(notice) = self.notices.pop() {
            return Some(LogOutput::Notice(notice));
        }
        let mut lines = Vec::new();
        while lines.len() < BATCH {
            self.open.retain(|_, subscription| !subscription.has_ended || !subscription.waiting.is_empty());
            if !self.live && (self.awaits || self.open.values().any(|subscription| subscription.waiting.is_empty())) {
                break;
            }
            let first_timestamp =
                |subscription: &&mut Subscription| subscription.waiting.front().map(|line| line.line.timestamp_ns);
            let oldest_subscription = self
                .open
                .values_mut()
                .filter(|subscription| !subscription.waiting.is_empty())
                .min_by_key(first_timestamp);
            let Some(line) = oldest_subscription.and_then(|subscription| subscription.waiting.pop_front()) else {
                break;
            };
            lines.push(line);
        }
        (!lines.is_empty()).then_some(LogOutput::Lines(lines))
    }

    fn handle_subscription_event(&mut self, id: &str, event: SubscriptionEvent) {
        let Some(subscription) = self.open.get_mut(id) else { return };
        match event {
            SubscriptionEvent::Lines(mut lines) => {
                subscription.silent_polls = 0;
                self.is_found |= !lines.is_empty();
                let Some(search) = &self.search else {
                    lines.retain(|line| line.origin.is_none());
                    return self.queue_lines(id, lines);
                };
                lines.retain(|line| search.until_ns.is_none_or(|until| line.line.timestamp_ns <= until));
                self.queue_lines(id, lines);
            }
            SubscriptionEvent::Done(error) => {
                subscription.has_ended = true;
                let node = subscription.node.clone();
                if self.live {
                    // The node may have found no container for a task that was not yet running, or that has been removed since.
                    let view = self.shared.store.view();
                    let is_log_complete =
                        |id: &TaskId| !subscription.early.contains(id) && view.tasks().get(id).is_some();
                    for id in
                        subscription.task_ids.drain(..).filter(is_log_complete).chain(subscription.removed.drain(..))
                    {
                        self.unfinished.remove(&id);
                    }
                    self.early.append(&mut subscription.early);
                }
                self.shared.lock_subscription_readers().remove(id);
                if !error.is_empty() {
                    self.record_missing_node_logs(&node, &format!("sent incomplete logs: {error}"));
                }
            }
            SubscriptionEvent::Broken => self.end_lost_subscription(id, "broke off"),
        }
    }

    /// Buffers the lines of a subscription, and records each task's latest timestamp. A line without data is not buffered, because it only
    /// says how far a task's log has been searched.
    fn queue_lines(&mut self, id: &str, lines: Vec<TaskLine>) {
        for TaskLine { task_id, line, .. } in lines.iter().filter(|it| it.line.timestamp_ns != 0) {
            let last_line_ns = self.last.entry(task_id.clone()).or_insert(line.timestamp_ns);
            *last_line_ns = line.timestamp_ns.max(*last_line_ns);
        }
        if let Some(subscription) = self.open.get_mut(id) {
            subscription.waiting.extend(lines.into_iter().filter(|it| !it.line.data.is_empty()));
        }
    }

    /// Continues the log stream without a node's lines, and does not subscribe to them again.
    fn abandon_subscription(&mut self, id: &str, reason: &str) {
        let Some(subscription) = self.open.remove(id) else { return };
        self.close_subscription(id, &subscription.node);
        self.record_missing_node_logs(&subscription.node, reason);
    }

    /// Periodically checks that subscribed nodes are still connected, and retries tasks that were not running yet.
    fn poll_subscriptions(&mut self) {
        let now = self.shared.env.clock.instant();
        if now < self.next_poll_at {
            return;
        }
        self.next_poll_at = now + POLL_INTERVAL;
        for id in std::mem::take(&mut self.early) {
            self.subscribed.remove(&id);
        }
        if self.search.is_some() && !self.live {
            let (view, mut unresponsive_subscriptions) = (self.shared.store.view(), Vec::new());
            for (id, subscription) in self.open.iter_mut().filter(|(_, open_subscription)| {
                !open_subscription.has_ended
                    && open_subscription.waiting.is_empty()
                    && open_subscription.events.is_empty()
            }) {
                subscription.silent_polls += 1;
                let is_down = view.nodes().get(&subscription.node).is_none_or(|node| node.is_down());
                let limit = if is_down { SILENT_POLLS_MAX_IF_DOWN } else { SILENT_POLLS_MAX };
                if subscription.silent_polls > limit {
                    unresponsive_subscriptions.push(id.clone());
                }
            }
            unresponsive_subscriptions.iter().for_each(|id| self.abandon_subscription(id, "does not answer"));
        }
        let lost_subscriptions: Vec<String> = {
            let nodes = self.shared.lock_node_listeners();
            let is_listening = |subscription: &Subscription| {
                nodes.get(&subscription.node).is_some_and(|node_listener| {
                    node_listener.number == subscription.listener && !node_listener.sender.is_closed()
                })
            };
            self.open
                .iter()
                .filter(|(_, subscription)| !subscription.has_ended && !is_listening(subscription))
                .map(|(id, _)| id.clone())
                .collect()
        };
        for id in lost_subscriptions {
            self.end_lost_subscription(&id, "is not available");
        }
    }

    /// Ends a subscription whose node is no longer sending. Lines already received are still passed on. When following, the tasks are
    /// subscribed to again.
    fn end_lost_subscription(&mut self, subscription_id: &str, reason: &str) {
        self.shared.lock_subscription_readers().remove(subscription_id);
        let Some(open_subscription) = self.open.get_mut(subscription_id) else { return };
        open_subscription.has_ended = true;
        let (node, task_ids) = (open_subscription.node.clone(), std::mem::take(&mut open_subscription.task_ids));
        if self.live {
            self.subscribed.retain(|id| !task_ids.contains(id));
            self.patient_until = self.shared.env.clock.instant() + RECONNECT_TIMEOUT;
        } else {
            self.record_missing_node_logs(&node, reason);
        }
    }

    fn close_subscriptions(&self) {
        for (id, subscription) in self.open.iter().filter(|(_, subscription)| !subscription.has_ended) {
            self.close_subscription(id, &subscription.node);
        }
    }

    fn close_subscription(&self, id: &str, node: &NodeId) {
        self.shared.lock_subscription_readers().remove(id);
        let request = BrokerRequest::Close { id: id.to_owned() };
        let mut nodes = self.shared.lock_node_listeners();
        let try_send_close = |listener: &Listener| listener.sender.try_send(Ok(request.into())).is_ok();
        if !nodes.get(node).is_none_or(try_send_close)
            && let Some(listener) = nodes.remove(node)
        {
            // The request to close the log subscription could not be sent, so the node could follow an idle task's log forever. Drop the
            // node's whole stream instead; after the node reconnects, only the active subscriptions are sent again.
            listener.cut.cancel();
        }
    }
}
