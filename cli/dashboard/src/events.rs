//! The swarm's events in the period that a page names.

use axum::Json;
use axum::extract::{Query, State};
use futures::TryStreamExt;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::host::events::{EventItem, ReadEvents};

use crate::AppState;
use crate::failure::Result;

const EVENTS_MAX: usize = 10_000;
/// The steps that every task takes before it starts. They are left out unless they have an error.
const ROUTINE: [&str; 7] = ["new", "pending", "assigned", "accepted", "preparing", "ready", "starting"];

#[derive(Deserialize)]
pub(crate) struct Period {
    hours: u16,
    limit: Option<usize>,
}

/// `GET /events`, newest first.
pub(crate) async fn list_events(State(state): State<AppState>, Query(period): Query<Period>) -> Result<Json<Value>> {
    let now = Timestamp::now();
    let since = now.checked_sub(SignedDuration::from_hours(period.hours.into())).ok();
    let request = ReadEvents { since, until: Some(now), ..ReadEvents::default() };
    let items: Vec<EventItem> = state.engine.swarm().await?.all_events(request).await?.try_collect().await?;
    let (mut events, mut warnings) = (Vec::new(), Vec::new());
    for item in items.into_iter().rev() {
        match item {
            EventItem::Event(it) if ROUTINE.contains(&&*it.action) && !it.actor.attributes.contains_key("error") => {}
            EventItem::Event(event) => events.push(event),
            EventItem::Notice(notice) => warnings.push(notice),
        }
    }
    if events.len() > EVENTS_MAX {
        warnings.push(format!("Only the newest {EVENTS_MAX} events are shown: choose a shorter period."));
    }
    events.truncate(period.limit.unwrap_or(EVENTS_MAX).min(EVENTS_MAX));
    Ok(Json(json!({ "events": events, "warnings": warnings })))
}
