//! `GET /events`: this host's events and, on a manager, the swarm's.

mod filter;
mod following;

use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_cluster_api::{EventScope, WatchEventsRequest};
use skep_common::blocking::blocking_read;
use skep_runtime::{Event, EventReader, Follow, Read, Subject};

use self::following::SwarmEventWatch;
use crate::client::Swarm;
use crate::docker::event::{Actor, Message};
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::filters::Filters;
use crate::host::streams;
use crate::time::rfc3339;

/// How long to wait for the managers' past events before continuing without them.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects the events to read.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadEvents {
    /// The start time; defaults to now if `until` is also unset.
    pub since: Option<Timestamp>,
    /// The end time; `None` streams indefinitely.
    pub until: Option<Timestamp>,
    /// The supported filter keys are `config`, `container`, `daemon`, `event`, `image`, `label`, `network`, `node`, `plugin`, `scope`,
    /// `secret`, `service`, `type` and `volume`.
    pub filters: Filters,
}

impl ReadEvents {
    /// Validates the time range and filters.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if `until` is before `since`, or a filter is invalid.
    pub fn check(&self) -> Result<()> {
        match (self.since, self.until) {
            (Some(since), Some(until)) if until < since => Err(Error::bad_argument(format!(
                "`since` time ({}) cannot be after `until` time ({})",
                rfc3339(Some(since)),
                rfc3339(Some(until))
            ))),
            _ => filter::validate_filters(&self.filters),
        }
    }

    fn matches(&self, event: &Message) -> bool {
        filter::matches_filters(&self.filters, event)
    }
}

/// An item of the event stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventItem {
    /// An event.
    Event(Message),
    /// A message for the user that explains why events are missing from this point on.
    Notice(String),
}

/// The event stream, starting with past events in time order. Dropping it cancels the subscription.
pub type Events = BoxStream<'static, Result<EventItem>>;

impl Engine {
    /// This host's events and, on a manager, those of the swarm's objects. If the swarm's are unavailable, the stream
    /// has a notice instead of failing.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter; the journal cannot be read.
    pub async fn events(&self, request: ReadEvents) -> Result<Events> {
        let (engine, local_request) = (self.clone(), request.clone());
        let (mut past_events, reader) = blocking_read(move || {
            let mut reader = engine.open_event_reader(&local_request)?;
            let mut past_events = Vec::new();
            while let Read::Entry(event) = reader.try_next()? {
                past_events.push(EventItem::Event(to_docker_event(event)));
            }
            Ok((past_events, reader))
        })
        .await?;
        let local_events = streams::events(reader).map_ok(|event| EventItem::Event(to_docker_event(event)));
        let swarm_event_stream = match self.watch_swarm_events(&request).await {
            Ok(None) => None,
            Ok(Some(mut swarm_watch)) => {
                match tokio::time::timeout(HISTORY_TIMEOUT, swarm_watch.read_history()).await {
                    Ok(Ok(events)) => past_events.extend(events),
                    Ok(Err(error)) => past_events.push(missing_events_notice(&error)),
                    Err(_) => past_events
                        .push(EventItem::Notice("swarm events will follow once the managers respond".to_owned())),
                }
                Some(swarm_watch)
            }
            Err(error) => {
                past_events.push(missing_events_notice(&error));
                None
            }
        };
        past_events.sort_by_key(|item| match item {
            EventItem::Event(event) => event.time_nano,
            EventItem::Notice(_) => 0,
        });
        let swarm_events = stream::iter(swarm_event_stream).flat_map(stream_events_with_gap_notices);
        let live_events = stream::select(local_events, request.take_until_deadline(swarm_events));
        Ok(request.filter_events(stream::iter(past_events.into_iter().map(Ok)).chain(live_events)))
    }

    /// The blocking form of [`Self::events`], for callers without an async runtime. Yields only this host's events.
    ///
    /// # Errors
    /// Same errors as [`Self::events`].
    pub fn begin_events(&self, request: ReadEvents) -> Result<impl Iterator<Item = Result<Message>> + use<>> {
        let events = self.open_event_reader(&request)?.map(|event| Ok(to_docker_event(event?)));
        Ok(events.filter(move |event| event.as_ref().map_or(true, |event| request.matches(event))))
    }

    fn open_event_reader(&self, request: &ReadEvents) -> Result<EventReader> {
        request.check()?;
        Ok(self.runtime()?.journal().read(request.since, request.until)?)
    }

    /// Watches swarm events, if this node is a manager.
    async fn watch_swarm_events(&self, request: &ReadEvents) -> Result<Option<SwarmEventWatch>> {
        if !self.is_in_swarm() || !request.filters.any_value_matches("scope", |scope| scope == "swarm") {
            return Ok(None);
        }
        let swarm = self.swarm().await?;
        let is_manager = swarm.info().await?.control_available;
        Ok(is_manager
            .then(|| SwarmEventWatch::new(swarm.client().clone(), request.to_watch_request(EventScope::Objects, &[]))))
    }
}

impl Swarm {
    /// Events of services (all, if none is named), their tasks, and those tasks' nodes.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if a named service does not exist, [`crate::ErrorKind::BadArgument`] for an invalid filter. Also
    /// fails if the managers reject the request.
    pub async fn service_events(&self, services: &[String], request: ReadEvents) -> Result<Events> {
        self.events(EventScope::Services, services, request).await
    }

    /// Events of nodes (all, if none is named; `self` is this node) and their tasks.
    ///
    /// # Errors
    /// Same errors as [`Self::service_events`].
    pub async fn node_events(&self, nodes: &[String], request: ReadEvents) -> Result<Events> {
        let ids = self.resolve_self_node_names(nodes).await?;
        self.events(EventScope::Nodes, &ids, request).await
    }

    /// All swarm events in one ordered stream: object and task changes with their reasons, and services reaching their
    /// full task count.
    ///
    /// # Errors
    /// Same errors as [`Self::service_events`].
    pub async fn all_events(&self, request: ReadEvents) -> Result<Events> {
        self.events(EventScope::All, &[], request).await
    }

    async fn events(&self, scope: EventScope, names: &[String], request: ReadEvents) -> Result<Events> {
        request.check()?;
        let mut swarm_watch = SwarmEventWatch::new(self.client().clone(), request.to_watch_request(scope, names));
        swarm_watch.connect().await?;
        let past_events = swarm_watch.read_history().await?;
        let live_events = stream::try_unfold(swarm_watch, async |mut swarm_watch| {
            Ok(swarm_watch.next().await?.map(|item| (item, swarm_watch)))
        });
        let live_events = request.take_until_deadline(live_events);
        Ok(request.filter_events(stream::iter(past_events.into_iter().map(Ok)).chain(live_events)))
    }
}

impl ReadEvents {
    /// Builds the request to the managers.
    fn to_watch_request(&self, scope: EventScope, names: &[String]) -> WatchEventsRequest {
        let since = self.since.or(self.until.map(|_| Timestamp::UNIX_EPOCH));
        WatchEventsRequest {
            scope: scope.into(),
            refs: names.to_vec(),
            since_ns: since.map(|since| i64::try_from(since.as_nanosecond()).unwrap_or_default()),
            after_version: 0,
        }
    }

    /// Ends the stream at the `until` time.
    fn take_until_deadline<T>(&self, live_events: impl Stream<Item = T> + Send + 'static) -> BoxStream<'static, T>
    where
        T: Send + 'static,
    {
        let Some(until) = self.until else { return live_events.boxed() };
        let remaining_time = Duration::try_from(until.duration_since(Timestamp::now())).unwrap_or_default();
        live_events.take_until(tokio::time::sleep(remaining_time)).boxed()
    }

    /// Keeps the events that match the request.
    fn filter_events(self, events: impl Stream<Item = Result<EventItem>> + Send + 'static) -> Events {
        let until_ns = self.until.map(|until| i64::try_from(until.as_nanosecond().max(0)).unwrap_or(i64::MAX));
        let is_match = move |item: &EventItem| match item {
            EventItem::Event(event) => {
                until_ns.is_none_or(|until_ns| event.time_nano <= until_ns) && self.matches(event)
            }
            EventItem::Notice(_) => true,
        };
        events.try_filter(move |item| std::future::ready(is_match(item))).boxed()
    }
}

fn missing_events_notice(error: &Error) -> EventItem {
    EventItem::Notice(format!("swarm events are missing: {}", chain_of(error)))
}

/// Streams the swarm's events, with a notice for each gap, and resumes when there is a leader again.
fn stream_events_with_gap_notices(swarm_watch: SwarmEventWatch) -> impl Stream<Item = Result<EventItem>> + Send {
    stream::unfold(Some((swarm_watch, false)), async |stream_state| {
        let (mut swarm_watch, mut gap_reported) = stream_state?;
        loop {
            match swarm_watch.next().await {
                Ok(item) => return Some((Ok(item?), Some((swarm_watch, false)))),
                Err(error) if !error.kind().is_retryable() => return Some((Ok(missing_events_notice(&error)), None)),
                Err(error) if !gap_reported => {
                    return Some((Ok(missing_events_notice(&error)), Some((swarm_watch, true))));
                }
                Err(_) => gap_reported = true,
            }
        }
    })
}

fn to_docker_event(event: Event) -> Message {
    let Event { time, subject, action, id, attributes } = event;
    let has_legacy_fields = matches!(subject, Subject::Container | Subject::Image);
    Message {
        status: if has_legacy_fields { action.clone() } else { String::new() },
        id: if has_legacy_fields { id.clone() } else { String::new() },
        from: match subject {
            Subject::Container => attributes.get("image").cloned().unwrap_or_default(),
            Subject::Image | Subject::Network | Subject::Volume => String::new(),
        },
        kind: subject.as_str().to_owned(),
        action,
        actor: Actor { id, attributes },
        scope: "local".to_owned(),
        time: time.as_second(),
        time_nano: i64::try_from(time.as_nanosecond()).unwrap_or_default(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[test]
    fn events_serialize_to_docker_json() {
        let event = |subject, action: &str, id: &str, name: &str| Event {
            time: Timestamp::from_nanosecond(1_700_000_000_000_000_007).unwrap(),
            subject,
            action: action.to_owned(),
            id: id.to_owned(),
            attributes: BTreeMap::from([
                ("image".to_owned(), "nginx".to_owned()),
                ("name".to_owned(), name.to_owned()),
            ]),
        };
        let attributes = json!({"image": "nginx", "name": "web"});
        let written = serde_json::to_string(&to_docker_event(event(Subject::Container, "start", "c0", "web"))).unwrap();
        let expected = concat!(
            r#"{"status":"start","id":"c0","from":"nginx","Type":"container","Action":"start","#,
            r#""Actor":{"ID":"c0","Attributes":{"image":"nginx","name":"web"}},"#,
            r#""scope":"local","time":1700000000,"timeNano":1700000000000000007}"#
        );
        assert_eq!(written, expected);
        let network = serde_json::to_value(to_docker_event(event(Subject::Network, "create", "n0", "web"))).unwrap();
        let actor = json!({"ID": "n0", "Attributes": attributes});
        assert_eq!(
            network,
            json!({"Type": "network", "Action": "create", "Actor": actor, "scope": "local", "time": 1_700_000_000,
                "timeNano": 1_700_000_000_000_000_007_i64})
        );
        assert_eq!(serde_json::from_str::<Message>(&written).unwrap().actor.id, "c0");
    }

    #[test]
    fn events_until_before_since_is_rejected() {
        let moment = |second| Some(Timestamp::from_second(second).unwrap());
        let refused = ReadEvents { since: moment(20), until: moment(10), ..ReadEvents::default() }.check().unwrap_err();
        assert!(refused.to_string().starts_with("`since` time (1970-01-01T00:00:20.000000000Z) cannot be after"));
        ReadEvents { since: moment(20), until: moment(20), ..ReadEvents::default() }.check().unwrap();
    }
}
