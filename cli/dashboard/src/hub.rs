//! Watches the swarm once for all open dashboard pages and broadcasts the changes. It runs only while a page is open.

use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use skep_engine::docker::event::Message;
use skep_engine::error::chain_of;
use skep_engine::events::{EventItem as Happened, ReadEvents};
use skep_engine::host::hostname;
use skep_engine::swarm::usage::UsageOf;
use skep_engine::{Engine, Error, ErrorKind, Result, VERSION};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, broadcast};
use tokio::time::{Instant, sleep, timeout_at};

use crate::encode_sse_event;
use crate::snapshot::{DashboardInfo, Snapshot, SwarmUpdate};
use crate::volumes::poll_operations;

/// How long changes are batched before they are sent to pages.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The number of updates queued for a slow page. A page that lags further behind gets a full snapshot again.
const BROADCAST_CAPACITY: usize = 32;
/// How long the watch continues after the last page closes, because usually that page is only being reloaded.
const LINGER: Duration = Duration::from_secs(5);
/// The delay before retrying when the managers do not respond.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How far back the event history on a page goes.
const EVENT_HISTORY: SignedDuration = SignedDuration::from_hours(1);

pub(crate) struct Hub {
    engine: Engine,
    snapshot: Mutex<Snapshot>,
    /// Updates are sent while the snapshot's lock is held, so that a new subscriber misses none.
    updates: broadcast::Sender<Bytes>,
    arrived: Notify,
}

impl Hub {
    pub(crate) fn new(engine: Engine, may_change: bool) -> Self {
        let info = DashboardInfo { manager: hostname(), version: VERSION, may_change };
        let (update_sender, _) = broadcast::channel(BROADCAST_CAPACITY);
        Self { engine, snapshot: Mutex::new(Snapshot::new(info)), updates: update_sender, arrived: Notify::new() }
    }

    /// The event stream for one page. Dropping it unsubscribes.
    pub(crate) fn subscribe_to_updates(
        self: Arc<Self>,
    ) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static {
        let (initial_update, receiver) = {
            let snapshot = self.lock_snapshot();
            (snapshot.encode_full_update(), self.updates.subscribe())
        };
        self.arrived.notify_one();
        stream::unfold((self, initial_update, receiver), async |(hub, initial_update, mut receiver)| {
            let message = match initial_update {
                Some(initial_update) => initial_update,
                None => hub.receive_next_update(&mut receiver).await?,
            };
            Some((Ok(message), (hub, None, receiver)))
        })
    }

    async fn receive_next_update(&self, receiver: &mut broadcast::Receiver<Bytes>) -> Option<Bytes> {
        loop {
            match receiver.recv().await {
                Ok(message) => return Some(message),
                Err(RecvError::Closed) => return None,
                Err(RecvError::Lagged(_)) => {
                    let snapshot = self.lock_snapshot();
                    *receiver = self.updates.subscribe();
                    if let Some(full_update) = snapshot.encode_full_update() {
                        return Some(full_update);
                    }
                }
            }
        }
    }

    /// Watches the swarm while any page is open. Never returns.
    pub(crate) async fn watch_while_pages_open(&self) {
        loop {
            while self.updates.receiver_count() == 0 {
                self.arrived.notified().await;
            }
            // Cancel safe: the swarm snapshot is discarded when the watch is cancelled.
            tokio::select! {
                () = self.watch_swarm_with_retry() => {}
                () = self.wait_until_pages_closed() => self.lock_snapshot().reset(),
            }
        }
    }

    /// Returns once no browser has had the dashboard open for a while.
    async fn wait_until_pages_closed(&self) {
        while self.updates.receiver_count() > 0 {
            self.updates.closed().await;
            sleep(LINGER).await;
        }
    }

    async fn watch_swarm_with_retry(&self) {
        loop {
            if let Err(error) = self.watch_swarm().await {
                let reason = chain_of(&error);
                tracing::debug!(reason, "swarm watch failed; retrying");
                // Clear the swarm snapshot, so that a dashboard page that opens now does not get stale data.
                self.lock_snapshot().reset();
                // There may be no subscribers.
                self.updates.send(encode_sse_event("trouble", &json!({ "message": reason }))).ok();
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Forwards updates from the managers to the pages.
    async fn watch_swarm(&self) -> Result<()> {
        let mut updates = self.open_watch_streams().await?;
        // The new watch also replays past events, so start from an empty snapshot.
        self.lock_snapshot().reset();
        while let Some(update) = updates.next().await {
            self.lock_snapshot().apply_swarm_update(update?);
            // Send the first snapshot without delay.
            let batch_deadline = if self.lock_snapshot().needs_full_broadcast() {
                Instant::now()
            } else {
                Instant::now() + BATCH_INTERVAL
            };
            // Cancel safe: an update is either received whole or stays in the stream.
            while let Ok(Some(update)) = timeout_at(batch_deadline, updates.next()).await {
                self.lock_snapshot().apply_swarm_update(update?);
            }
            let mut snapshot = self.lock_snapshot();
            if let Some(update) = snapshot.pending_changes() {
                self.updates.send(update).ok();
            }
        }
        Ok(())
    }

    /// The merged streams of objects, usage, volume operations and events from the managers.
    async fn open_watch_streams(&self) -> Result<BoxStream<'static, Result<SwarmUpdate>>> {
        let swarm = self.engine.swarm().await?;
        // Append an error to the stream of swarm object updates, so that its end is noticed. Otherwise the usage and operation streams
        // could keep the merged stream open.
        let closed_error = Error::new(ErrorKind::Unavailable, "the swarm managers closed the watch connection");
        let object_updates =
            swarm.overview().await?.map_ok(SwarmUpdate::Objects).chain(stream::once(ready(Err(closed_error))));
        let services = swarm.watch_usage(UsageOf::Services, &[]).await?.map_ok(SwarmUpdate::Usage);
        let nodes = swarm.watch_usage(UsageOf::Nodes, &[]).await?.map_ok(SwarmUpdate::Usage);
        let operation_updates = poll_operations(swarm.clone()).map(SwarmUpdate::Operations).map(Ok);
        let history_start = Timestamp::now().checked_sub(EVENT_HISTORY).ok();
        let request = ReadEvents { since: history_start, ..ReadEvents::default() };
        let events = stream::once(async move { swarm.all_events(request).await }).try_flatten();
        let events = events.map_ok(|event| SwarmUpdate::Event(to_event_message(event)));
        Ok(stream::select_all([
            object_updates.boxed(),
            services.boxed(),
            nodes.boxed(),
            operation_updates.boxed(),
            events.boxed(),
        ])
        .boxed())
    }

    fn lock_snapshot(&self) -> MutexGuard<'_, Snapshot> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Converts an item of the swarm's event stream to an event message, so that notices are listed among the events.
fn to_event_message(swarm_event: Happened) -> Message {
    match swarm_event {
        Happened::Event(event) => event,
        Happened::Notice(notice_text) => {
            let now = Timestamp::now();
            let time_nano = i64::try_from(now.as_nanosecond()).unwrap_or_default();
            Message {
                kind: "notice".to_owned(),
                action: notice_text,
                time: now.as_second(),
                time_nano,
                ..Message::default()
            }
        }
    }
}
