//! Watches the swarm once for all open dashboard pages and broadcasts the changes. It runs only while a page is open.

use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::extract::ws::Utf8Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use serde_json::{Value, json};
use skep_engine::error::chain_of;
use skep_engine::host::properties::hostname;
use skep_engine::swarm::usage::UsageOf;
use skep_engine::{Engine, Error, ErrorKind, Result, VERSION};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, broadcast};
use tokio::time::{Instant, sleep, timeout_at};

use crate::redaction::redact;
use crate::snapshot::{Snapshot, SwarmUpdate};
use crate::volumes::poll_operations;

/// How long changes are batched before they are sent to pages.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The number of updates queued for a slow page. A page that lags further behind gets a full snapshot again.
const BROADCAST_CAPACITY: usize = 32;
/// How long the watch continues after the last page closes, because usually that page is only being reloaded.
const LINGER: Duration = Duration::from_secs(5);
/// The delay before retrying when the managers do not respond.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Hub {
    engine: Engine,
    may_change: bool,
    snapshot: Mutex<Snapshot>,
    /// Updates are sent while the snapshot's lock is held, so that a new subscriber misses none.
    updates: broadcast::Sender<Utf8Bytes>,
    arrived: Notify,
}

impl Hub {
    pub(crate) fn new(engine: Engine, may_change: bool) -> Self {
        let (updates, _) = broadcast::channel(BROADCAST_CAPACITY);
        Self { engine, may_change, snapshot: Mutex::default(), updates, arrived: Notify::new() }
    }

    /// Encodes a message of the feed. Every one passes here, so that a read-only page gets none that is not redacted.
    pub(crate) fn encode(&self, kind: &str, mut data: Value) -> Utf8Bytes {
        if kind == "all" {
            data["about"] = json!({ "manager": hostname(), "version": VERSION, "mayChange": self.may_change });
        }
        if !self.may_change {
            redact(&mut data);
        }
        json!({ "kind": kind, "data": data }).to_string().into()
    }

    /// The messages for one page. Dropping the stream unsubscribes.
    pub(crate) fn subscribe_to_updates(self: Arc<Self>) -> impl Stream<Item = Utf8Bytes> + Send + 'static {
        let subscription = self.subscribe();
        stream::unfold((self, subscription), async |(hub, (mut message, mut receiver))| {
            while message.is_none() {
                match receiver.recv().await {
                    Ok(update) => message = Some(update),
                    Err(RecvError::Closed) => return None,
                    Err(RecvError::Lagged(_)) => (message, receiver) = hub.subscribe(),
                }
            }
            Some((message?, (hub, (None, receiver))))
        })
    }

    /// All rows if they are known, and the changes that follow them.
    fn subscribe(&self) -> (Option<Utf8Bytes>, broadcast::Receiver<Utf8Bytes>) {
        let snapshot = self.lock_snapshot();
        let receiver = self.updates.subscribe();
        self.arrived.notify_one();
        (snapshot.all_rows().map(|rows| self.encode("all", rows)), receiver)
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
                () = self.wait_until_pages_closed() => *self.lock_snapshot() = Snapshot::default(),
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
                *self.lock_snapshot() = Snapshot::default();
                // There may be no subscribers.
                self.updates.send(self.encode("trouble", json!(reason))).ok();
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Forwards updates from the managers to the pages.
    async fn watch_swarm(&self) -> Result<()> {
        let mut updates = self.open_watch_streams().await?;
        while let Some(update) = updates.next().await {
            self.lock_snapshot().apply_swarm_update(update?);
            // Send the first snapshot without delay.
            let batch_deadline =
                if self.lock_snapshot().is_new { Instant::now() } else { Instant::now() + BATCH_INTERVAL };
            // Cancel safe: an update is either received whole or stays in the stream.
            while let Ok(Some(update)) = timeout_at(batch_deadline, updates.next()).await {
                self.lock_snapshot().apply_swarm_update(update?);
            }
            let mut snapshot = self.lock_snapshot();
            if let Some((kind, data)) = snapshot.pending_changes() {
                self.updates.send(self.encode(kind, data)).ok();
            }
        }
        Ok(())
    }

    /// The merged streams of objects, usage and volume operations from the managers.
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
        Ok(stream::select_all([object_updates.boxed(), services.boxed(), nodes.boxed(), operation_updates.boxed()])
            .boxed())
    }

    fn lock_snapshot(&self) -> MutexGuard<'_, Snapshot> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
