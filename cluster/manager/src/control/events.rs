//! Streams swarm events, for `events`, `service events` and `node events`.
//!
//! Uses only the replicated state: a node that is down blocks nothing, and a new leader can resume the stream, since
//! all managers have the same events at the same versions.

use std::collections::BTreeSet;

use futures::StreamExt;
use skep_cluster_api::object_facts::Object;
use skep_cluster_api::{
    EventScope, NodeState, ObjectFacts, SwarmEvent, TaskFacts, WatchEventsRequest, WatchEventsResponse,
};
use skep_cluster_model::Node;
use skep_cluster_model::error::Error;
use skep_cluster_store::{ChangeLog, ProposeError, View, reconstruct_task_events};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::converged::ConvergenceTracker;
use super::{ControlService, Stream, refs};

/// Responses buffered for a slow reader. A reader that falls behind the retained events gets a notice.
const QUEUE: usize = 4;

/// Maximum number of events per response.
const EVENTS_PER_RESPONSE_MAX: usize = 1_000;

const EVENTS_LOST_NOTICE: &str = "the managers do not remember all that has happened meanwhile";

type Sender = mpsc::Sender<Result<WatchEventsResponse, Error>>;

impl ControlService {
    pub(super) async fn watch_events(&self, request: WatchEventsRequest) -> Result<Stream<WatchEventsResponse>, Error> {
        let view = self.read_linearizable_view().await?;
        let filter = EventFilter::from_request(&view, &request)?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        self.streams.spawn(stream_events(self.clone(), filter, request, sender));
        Ok(ReceiverStream::new(receiver).boxed())
    }
}

async fn stream_events(control: ControlService, filter: EventFilter, request: WatchEventsRequest, sender: Sender) {
    let mut view_rx = control.store.watch();
    let mut view = view_rx.borrow_and_update().clone();
    let mut convergence_tracker = (filter.scope == EventScope::All).then(|| ConvergenceTracker::from_view(&view));
    let mut batch = match request.after_version {
        0 => filter.initial_batch(&view, request.since_ns),
        version => filter.event_batch_after_version(&view, version, convergence_tracker.as_mut()),
    };
    let mut sent_version = view.version();
    // The first response is always sent: it completes the requested history.
    let mut must_send = true;
    loop {
        if (must_send || !batch.is_empty()) && !batch.send_in_chunks(&sender, sent_version, &filter.ids).await {
            return;
        }
        if !filter.any_watched_object_exists(&view) {
            return;
        }
        // Cancel safe: all arms only wait.
        tokio::select! {
            () = sender.closed() => return,
            () = control.stop.cancelled() => {
                let _ = sender.send(Err(super::propose_error_to_api(&ProposeError::NoQuorum))).await;
                return;
            }
            changed = view_rx.changed() => if changed.is_err() { return },
        }
        must_send = false;
        view = view_rx.borrow_and_update().clone();
        batch = filter.event_batch_after_version(&view, sent_version, convergence_tracker.as_mut());
        sent_version = view.version();
    }
}

/// Events that are sent together.
#[derive(Debug, Default, PartialEq)]
struct EventBatch {
    events: Vec<SwarmEvent>,
    notice: String,
}

impl EventBatch {
    fn is_empty(&self) -> bool {
        self.events.is_empty() && self.notice.is_empty()
    }

    /// Sends the events in chunks. Returns false if the client has disconnected.
    async fn send_in_chunks(self, sender: &Sender, version: u64, watched_object_ids: &BTreeSet<String>) -> bool {
        let mut events = self.events;
        while events.len() > EVENTS_PER_RESPONSE_MAX {
            let remaining_events = events.split_off(EVENTS_PER_RESPONSE_MAX);
            let chunk = WatchEventsResponse { events, ..WatchEventsResponse::default() };
            if sender.send(Ok(chunk)).await.is_err() {
                return false;
            }
            events = remaining_events;
        }
        let watched_object_ids = watched_object_ids.iter().cloned().collect();
        sender
            .send(Ok(WatchEventsResponse { events, version, notice: self.notice, ids: watched_object_ids }))
            .await
            .is_ok()
    }
}

/// Selects the requested events. Pure.
struct EventFilter {
    scope: EventScope,
    /// Service or node IDs, depending on the scope; empty means all.
    ids: BTreeSet<String>,
}

impl EventFilter {
    /// # Errors
    /// There is no such service or node.
    fn from_request(view: &View, request: &WatchEventsRequest) -> Result<Self, Error> {
        let scope = request.scope();
        let resolve_id = |reference: &String| match scope {
            EventScope::Nodes => refs::resolve_node(view, reference).map(|node| node.id.to_string()),
            EventScope::Services => refs::resolve_service(view, reference).map(|service| service.id.to_string()),
            EventScope::Objects | EventScope::All => {
                Err(Error::bad_argument("events of all objects cannot be filtered by reference"))
            }
        };
        let resolved_ids: Result<BTreeSet<String>, Error> = request.refs.iter().map(resolve_id).collect();
        // A client that resumes from another leader may name objects that were removed meanwhile.
        match resolved_ids {
            Err(_) if request.after_version != 0 => Ok(Self { scope, ids: request.refs.iter().cloned().collect() }),
            resolved_ids => Ok(Self { scope, ids: resolved_ids? }),
        }
    }

    fn matches_event(&self, view: &View, event: &SwarmEvent) -> bool {
        let Some(changed_object) = event.now.as_ref().or(event.before.as_ref()).and_then(|facts| facts.object.as_ref())
        else {
            return false;
        };
        match (self.scope, changed_object) {
            (EventScope::Objects | EventScope::All, _) => true,
            (EventScope::Services, Object::Task(task)) => refs::matches_id_filter(&self.ids, &task.service_id),
            (EventScope::Services, Object::Service(_)) => refs::matches_id_filter(&self.ids, &event.id),
            (EventScope::Services, Object::Node(_)) => self.has_tasks_on_node(view, &event.id),
            (EventScope::Nodes, Object::Task(task)) => {
                !task.node_id.is_empty() && refs::matches_id_filter(&self.ids, &task.node_id)
            }
            (EventScope::Nodes, Object::Node(_)) => refs::matches_id_filter(&self.ids, &event.id),
            (EventScope::Services | EventScope::Nodes, _) => false,
        }
    }

    /// Whether one of the services has tasks on a node.
    fn has_tasks_on_node(&self, view: &View, node_id: &str) -> bool {
        self.ids.is_empty() || view.tasks_of_node(node_id).any(|task| self.ids.contains(&*task.service_id))
    }

    /// Builds the first batch of an event stream. It reports the nodes that are down and, if `since_ns` is set, the past events since that
    /// Unix time in nanoseconds.
    fn initial_batch(&self, view: &View, since_ns: Option<i64>) -> EventBatch {
        let events = since_ns.map(|since_ns| self.events_since(view, since_ns)).unwrap_or_default();
        let is_watched_node = |node: &Node| match self.scope {
            EventScope::Objects => false,
            EventScope::Services => self.has_tasks_on_node(view, &node.id),
            EventScope::Nodes | EventScope::All => refs::matches_id_filter(&self.ids, &node.id),
        };
        let down_nodes = view.nodes().values().filter(|node| node.is_down() && is_watched_node(node));
        EventBatch { events, notice: nodes_down_notice(down_nodes.map(|node| node.hostname())) }
    }

    /// Returns the swarm events that are newer than store version `version`. With a `tracker`, it adds a convergence event for each service
    /// whose tasks now all run as specified.
    fn event_batch_after_version(
        &self,
        view: &View,
        version: u64,
        tracker: Option<&mut ConvergenceTracker>,
    ) -> EventBatch {
        let mut events = Vec::new();
        for event_log in self.event_logs(view) {
            let Some(recent_events) = event_log.keys_changed_since(version) else {
                return EventBatch { events: Vec::new(), notice: EVENTS_LOST_NOTICE.to_owned() };
            };
            events.extend(recent_events.filter(|event| self.matches_event(view, event)).cloned());
        }
        let mut events = sort_and_name_nodes(view, events);
        if let Some(tracker) = tracker {
            tracker.append_converged_events(view, &mut events);
        }
        let down_nodes = events.iter().filter(|_| self.scope != EventScope::Objects).filter_map(name_of_node_gone_down);
        let notice = nodes_down_notice(down_nodes);
        EventBatch { events, notice }
    }

    /// The events since a time in nanoseconds since the epoch: the retained events, plus earlier ones derived from
    /// retained tasks.
    fn events_since(&self, view: &View, since_ns: i64) -> Vec<SwarmEvent> {
        let mut events: Vec<SwarmEvent> = self.event_logs(view).flat_map(ChangeLog::all).cloned().collect();
        if self.scope != EventScope::Objects {
            let task_state_key =
                |event: &SwarmEvent| task_facts_of_event(event).map(|task| (event.id.clone(), task.state));
            let logged_states: BTreeSet<_> = events.iter().filter_map(task_state_key).collect();
            let reconstructed_events = view.tasks().values().flat_map(reconstruct_task_events);
            events.extend(reconstructed_events.filter(|event| {
                task_state_key(event).is_some_and(|task_state_key| !logged_states.contains(&task_state_key))
            }));
        }
        events.retain(|event| event.time_ns >= since_ns && self.matches_event(view, event));
        sort_and_name_nodes(view, events)
    }

    /// The event logs to search.
    fn event_logs<'a>(&self, view: &'a View) -> impl Iterator<Item = &'a ChangeLog<SwarmEvent>> + use<'a> {
        let task_log = Some(view.task_events()).filter(|_| self.scope != EventScope::Objects);
        std::iter::once(view.events()).chain(task_log)
    }

    /// Whether any requested service or node can still produce events.
    fn any_watched_object_exists(&self, view: &View) -> bool {
        let object_exists = |id: &String| match self.scope {
            EventScope::Objects | EventScope::All => true,
            EventScope::Services => view.services().contains_key(&**id) || view.tasks_of_service(id).next().is_some(),
            EventScope::Nodes => view.nodes().contains_key(&**id),
        };
        self.ids.is_empty() || self.ids.iter().any(object_exists)
    }
}

fn nodes_down_notice<'a>(down_node_names: impl Iterator<Item = &'a str>) -> String {
    match down_node_names.collect::<Vec<_>>().as_slice() {
        [] => String::new(),
        [name] => format!("node {name} is down: its events are reported when it is back"),
        names => format!("nodes {} are down: their events are reported when they are back", names.join(", ")),
    }
}

/// The node's name, if this event marks a node as down.
fn name_of_node_gone_down(event: &SwarmEvent) -> Option<&str> {
    let node_state_of = |facts: &Option<ObjectFacts>| match facts.as_ref()?.object.as_ref()? {
        Object::Node(node) => Some(node.state()),
        _ => None,
    };
    let was_lost =
        node_state_of(&event.now) == Some(NodeState::Down) && node_state_of(&event.before) != Some(NodeState::Down);
    event.now.as_ref().filter(|_| was_lost).map(|node| node.name.as_str())
}

fn task_facts_of_event(event: &SwarmEvent) -> Option<&TaskFacts> {
    match event.now.as_ref()?.object.as_ref()? {
        Object::Task(task) => Some(task),
        _ => None,
    }
}

/// Prepares events for sending: sorts them by time and fills in node names.
fn sort_and_name_nodes(view: &View, mut events: Vec<SwarmEvent>) -> Vec<SwarmEvent> {
    events.sort_by_key(|event| event.time_ns);
    for object_facts in events.iter_mut().filter_map(|event| event.now.as_mut()) {
        if let Some(Object::Task(task)) = &mut object_facts.object
            && let Some(node) = view.nodes().get(&*task.node_id)
        {
            task.node_name = node.hostname().to_owned();
        }
    }
    events
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_api::ObjectKind;
    use skep_cluster_model::{Mode, Service, Task, TaskState, TaskStatus};
    use skep_cluster_store::testing::MemoryStore;
    use skep_cluster_store::{Store, create, remove, update};
    use skep_common::ErrorKind;

    use super::super::tests::control;
    use super::*;

    async fn scale(store: &MemoryStore, replicas: u64) {
        let mut service = Service::clone(&store.view().services()["svc1"]);
        service.spec.mode = Mode::Replicated(replicas);
        store.propose(vec![update(service)]).await.unwrap();
    }

    fn replicas(response: &WatchEventsResponse) -> Vec<Option<u64>> {
        let facts = response.events.iter().filter_map(|event| event.now.as_ref()?.object.as_ref());
        facts
            .filter_map(|object| if let Object::Service(service) = object { Some(service.replicas) } else { None })
            .collect()
    }

    #[tokio::test]
    async fn swarm_event_watch_resumes_from_version_after_leader_change() {
        let (control, store) = control().await;
        let request = WatchEventsRequest::default();
        let mut first = control.watch_events(request.clone()).await.unwrap();
        let initial = first.next().await.unwrap().unwrap();
        assert!(initial.events.is_empty() && initial.version == store.view().version());
        scale(&store, 5).await;
        let received = first.next().await.unwrap().unwrap();
        assert_eq!(replicas(&received), [Some(5)]);
        scale(&store, 6).await;
        control.stop.cancel();
        let (missed, end) = (first.next().await.unwrap(), first.next().await);
        // The old leader may or may not have sent the last event.
        let last = missed.as_ref().map_or(received.version, |missed| missed.version);
        assert!(end.is_none_or(|end| end.unwrap_err().kind() == ErrorKind::NoQuorum));
        scale(&store, 7).await;
        let (another, _) = super::super::tests::control().await;
        let another = ControlService { store: store.clone(), ..another };
        let mut rest = another.watch_events(WatchEventsRequest { after_version: last, ..request }).await.unwrap();
        let expected = if missed.is_ok() { vec![Some(7)] } else { vec![Some(6), Some(7)] };
        assert_eq!(replicas(&rest.next().await.unwrap().unwrap()), expected);
    }

    #[tokio::test]
    async fn service_event_watch_ends_on_removal_and_does_not_wait_for_down_node() {
        let (control, store) = control().await;
        let request = |scope: EventScope, name: &str| WatchEventsRequest {
            scope: scope.into(),
            refs: vec![name.to_owned()],
            since_ns: Some(0),
            after_version: 0,
        };
        let status = TaskStatus { state: TaskState::Running, running_at_ns: 3, ..TaskStatus::default() };
        let task = Task { id: "t".into(), service_id: "svc1".into(), node_id: "m1".into(), status, ..Task::default() };
        store.propose(vec![create(task)]).await.unwrap();
        let mut events = control.watch_events(request(EventScope::Services, "web")).await.unwrap();
        let history = events.next().await.unwrap().unwrap();
        assert_eq!(
            (history.notice.as_str(), history.ids),
            ("node host-m1 is down: its events are reported when it is back", vec!["svc1".to_owned()])
        );
        let tasks: Vec<&TaskFacts> = history.events.iter().filter_map(task_facts_of_event).collect();
        assert_eq!(tasks.iter().map(|task| task.node_name.as_str()).collect::<Vec<_>>(), ["host-m1"]);
        store.propose(vec![remove(ObjectKind::Task, "t"), remove(ObjectKind::Service, "svc1")]).await.unwrap();
        let last = events.next().await.unwrap().unwrap();
        assert_eq!(last.events.len(), 1, "{last:?}");
        assert!(events.next().await.is_none());

        let kind = |response: Result<Stream<WatchEventsResponse>, Error>| response.err().map(|error| error.kind());
        let unknown = control.watch_events(request(EventScope::Services, "web")).await;
        assert_eq!(kind(unknown), Some(ErrorKind::NotFound));
        assert_eq!(kind(control.watch_events(request(EventScope::Objects, "web")).await), Some(ErrorKind::BadArgument));
        let mut of_node = control.watch_events(request(EventScope::Nodes, "host-w1")).await.unwrap();
        assert_eq!(of_node.next().await.unwrap().unwrap().events.len(), 1, "it was made");
    }
}
