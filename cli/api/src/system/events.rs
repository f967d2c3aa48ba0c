//! Streams engine events to a client (`GET /events`).

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures::{TryStreamExt, future};
use jiff::Timestamp;
use serde::Deserialize;
use skep_engine::docker::event::Message;
use skep_engine::host::events::{EventItem, ReadEvents};
use skep_engine::time::parse_time_arg;

use crate::Node;
use crate::failure::Result;
use crate::json_stream::JsonStreamFormat;
use crate::query::{Query, parse_filters};
use crate::version::Version;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct EventsParams {
    since: String,
    until: String,
    filters: Option<String>,
}

pub(super) async fn stream_events(
    State(node): State<Node>,
    version: Version,
    Query(params): Query<EventsParams>,
    headers: HeaderMap,
) -> Result<Response> {
    let now = Timestamp::now();
    let parse_time = |text: &str| (!text.is_empty()).then(|| parse_time_arg(text, now)).transpose();
    let (since, until) = (parse_time(&params.since)?, parse_time(&params.until)?);
    let request = ReadEvents { since, until, filters: parse_filters(params.filters.as_deref())? };
    let events = node.engine.events(request).await?;
    let default_format = if version < Version(52) { JsonStreamFormat::JSON } else { JsonStreamFormat::LINES };
    let json_format = JsonStreamFormat::from_accept_header(&headers).unwrap_or(default_format);
    let messages = events.try_filter_map(|event| future::ready(Ok(to_event_message(event))));
    let messages = messages.map_ok(move |event| json_format.encode_record(&event)).inspect_err(|error| {
        tracing::warn!(%error, "a client's events end");
    });
    Ok(([(header::CONTENT_TYPE, json_format.content_type())], Body::from_stream(messages)).into_response())
}

/// Converts an event to an API message. Notices are only logged, because the protocol cannot carry them. Docker drops the legacy action and
/// ID fields from API 1.52 on, but skep keeps them because Python clients use the newest version and still read them.
fn to_event_message(item: EventItem) -> Option<Message> {
    match item {
        EventItem::Event(event) => Some(event),
        EventItem::Notice(notice) => {
            tracing::warn!(notice, "incomplete events");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_stream_keeps_legacy_fields_and_drops_notices() {
        let pull = Message { status: "pull".to_owned(), id: "app".to_owned(), ..Message::default() };
        assert_eq!(to_event_message(EventItem::Event(pull.clone())), Some(pull));
        assert_eq!(to_event_message(EventItem::Notice("why".to_owned())), None);
    }
}
