//! Streams engine events to a client (`GET /events`).

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures::{TryStreamExt, future};
use jiff::Timestamp;
use serde::Deserialize;
use skep_engine::docker::event::Message;
use skep_engine::events::{EventItem, ReadEvents};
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
    Query(asked): Query<EventsParams>,
    headers: HeaderMap,
) -> Result<Response> {
    let now = Timestamp::now();
    let at = |text: &str| (!text.is_empty()).then(|| parse_time_arg(text, now)).transpose();
    let (since, until) = (at(&asked.since)?, at(&asked.until)?);
    let request = ReadEvents { since, until, filters: parse_filters(asked.filters.as_deref())? };
    let news = node.engine.events(request).await?;
    let usual = if version < Version(52) { JsonStreamFormat::JSON } else { JsonStreamFormat::LINES };
    let records = JsonStreamFormat::from_accept_header(&headers).unwrap_or(usual);
    let told = news.try_filter_map(|news| future::ready(Ok(to_event_message(news))));
    let told = told.map_ok(move |event| records.encode_record(&event)).inspect_err(|error| {
        tracing::warn!(%error, "a client's events end");
    });
    Ok(([(header::CONTENT_TYPE, records.content_type())], Body::from_stream(told)).into_response())
}

/// Notices are only logged: the protocol cannot carry them. Events keep the legacy action and ID fields in every
/// version, although Docker drops them from 1.52: Python clients use the newest version and still read those fields.
fn to_event_message(news: EventItem) -> Option<Message> {
    match news {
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
    fn an_event_is_told_as_clients_of_old_read_it_and_a_notice_is_not() {
        let pull = Message { status: "pull".to_owned(), id: "app".to_owned(), ..Message::default() };
        assert_eq!(to_event_message(EventItem::Event(pull.clone())), Some(pull));
        assert_eq!(to_event_message(EventItem::Notice("why".to_owned())), None);
    }
}
