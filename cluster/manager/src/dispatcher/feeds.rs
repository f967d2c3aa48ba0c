//! Feeds the session and assignment streams of the nodes. One task updates the tables to the newest view and wakes the
//! affected sessions, whose streams then read from the tables.

use std::sync::Arc;
use std::time::Duration;

use skep_cluster_api::{self as api, SessionMessage, SplicedAssignments};
use skep_cluster_model::{Assignment, AssignmentKey, Batch, Change, Node, NodeId};
use tokio::sync::mpsc;
use tonic::Status;

use super::Shared;
use super::assignments::SentAssignments;
use super::debounce::Debouncer;
use super::sessions::Session;
use super::tables::{AffectedNodes, ClusterSettings, Directory, Tables};

/// How often a node's sent assignments are compared with the current state, even if no change affects it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of complete assignment sets that are computed at once. One may be as large as a whole network's table, and other work
/// must continue meanwhile.
pub(super) const FULL_SYNCS_MAX: usize = 2;

type Sender<T> = mpsc::Sender<Result<T, Status>>;

impl Shared {
    /// Runs `work` on the blocking pool; `None` if the runtime shuts down.
    async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let work_result = self.env.run_blocking(work).await;
        let failure_message = "cannot compute the assignments for the nodes";
        work_result.inspect_err(|error| tracing::error!(%error, "{failure_message}")).ok()
    }

    /// Keeps the tables that are distributed to nodes in sync with the store, and wakes the affected sessions, for as long as it is polled.
    pub(super) async fn sync_tables_with_store(&self) {
        let mut store_watch = self.store.watch();
        let view = store_watch.borrow_and_update().clone();
        let Some(mut directory) = self.run_blocking(|| Directory::new(view)).await else { return };
        self.tables.send_replace(Arc::new(directory.tables()));
        self.sessions.notify_affected_sessions(&AffectedNodes::All);
        let (clock, mut debouncer) = (&self.env.clock, Debouncer::default());
        while store_watch.changed().await.is_ok() {
            let delay = debouncer.next_batch_delay(&store_watch.borrow(), clock.instant());
            clock.sleep(delay).await;
            let view = store_watch.borrow_and_update().clone();
            let updated_directory = self.run_blocking(move || {
                let affected_nodes = directory.advance_to_view(view);
                (directory, affected_nodes)
            });
            let Some((updated_directory, affected_nodes)) = updated_directory.await else { return };
            directory = updated_directory;
            // Publish the tables before waking their readers.
            self.tables.send_replace(Arc::new(directory.tables()));
            self.sessions.notify_affected_sessions(&affected_nodes);
        }
    }

    /// Waits until the tables reach `version`, and returns the newest. Returns `None` if the stream ends first.
    async fn wait_for_tables_version<T>(
        &self,
        version: u64,
        session: &Session,
        sender: &Sender<T>,
    ) -> Option<Arc<Tables>> {
        let mut tables = self.tables.subscribe();
        tokio::select! {
            reached = tables.wait_for(|tables| tables.view().version() >= version) => Some(reached.ok()?.clone()),
            () = wait_for_stream_end(session, sender) => None,
        }
    }
}

/// Returns when the stream has ended, after sending the reason to any remaining reader.
async fn wait_for_stream_end<T>(session: &Session, sender: &Sender<T>) {
    tokio::select! {
        () = sender.closed() => {}
        () = session.ended.cancelled() => {
            // Ignore the error: the node may have closed the stream.
            let _ = sender.try_send(Err(Status::aborted("the session has ended: register again")));
        }
    }
}

/// What was last sent to a node about itself and the swarm.
struct SessionSnapshot {
    /// The node's object in the store.
    object: Arc<Node>,
    node: api::Node,
    common: Arc<ClusterSettings>,
    /// Whether the node is on an encrypted overlay.
    encrypts: bool,
    /// A client is watching task resource usage.
    is_usage_watched: bool,
}

impl SessionSnapshot {
    fn new(assignment_tables: &Tables, stored_node: &Arc<Node>, is_usage_watched: bool) -> Self {
        let mut node = api::Node::from(Node::clone(stored_node));
        // Clear the fields of the node object that change each time the agent registers with the leader. The agent does not need them in
        // its session message.
        node.meta = None;
        node.description = None;
        node.status = None;
        node.authority = None;
        let attached_networks = stored_node
            .attachments
            .iter()
            .filter_map(|attachment| assignment_tables.view().networks().get(&attachment.network_id));
        let uses_encryption = attached_networks.into_iter().any(|network| network.is_encrypted());
        Self {
            object: stored_node.clone(),
            node,
            common: assignment_tables.cluster_settings().clone(),
            encrypts: uses_encryption,
            is_usage_watched,
        }
    }

    /// Whether this session snapshot is still current: the stored node, the cluster settings and `is_usage_watched` (whether a client is
    /// watching resource usage) are all unchanged.
    fn is_up_to_date(&self, assignment_tables: &Tables, stored_node: &Arc<Node>, is_usage_watched: bool) -> bool {
        Arc::ptr_eq(&self.object, stored_node)
            && Arc::ptr_eq(&self.common, assignment_tables.cluster_settings())
            && self.is_usage_watched == is_usage_watched
    }

    fn has_same_content(&self, other: &Self) -> bool {
        self.node == other.node
            && Arc::ptr_eq(&self.common, &other.common)
            && self.is_usage_watched == other.is_usage_watched
    }

    fn message(&self, session: &Session) -> SessionMessage {
        let settings = self.common.as_ref().clone();
        SessionMessage {
            session_id: session.id.clone(),
            node: Some(self.node.clone()),
            managers: settings.managers,
            root_ca_pem: settings.root_ca_pem,
            data_path_port: settings.data_path_port,
            signer: settings.signer,
            keeps_source: settings.keeps_source,
            underlay_mtu: settings.underlay_mtu,
            untranslated: settings.untranslated,
            network_keys: if self.encrypts { settings.network_keys } else { Vec::new() },
            is_usage_watched: self.is_usage_watched,
            is_alone: settings.is_alone,
            probes_esp: settings.probes_esp,
        }
    }
}

/// Streams session messages to a node. Sends the first once the dispatcher has caught up with store version `version`, and another whenever
/// the message's content changes.
pub(super) async fn stream_session_messages(
    dispatcher_state: &Shared,
    node_id: &NodeId,
    session: &Session,
    version: u64,
    sender: Sender<SessionMessage>,
) {
    let (mut updates, mut usage_watchers) =
        (session.updates.subscribe(), dispatcher_state.usage_hub.watch_subscriber_count());
    let mut last_sent: Option<SessionSnapshot> = None;
    while let Some(tables) = dispatcher_state.wait_for_tables_version(version, session, &sender).await {
        let Some(node) = tables.view().nodes().get(node_id) else {
            dispatcher_state.sessions.remove_node_session(node_id);
            // The node may have closed the stream already.
            let _ = sender.send(Err(Status::not_found(skep_cluster_model::error::node_removed_message(node_id)))).await;
            return;
        };
        let is_usage_watched = *usage_watchers.borrow_and_update() > 0;
        if !last_sent.as_ref().is_some_and(|last_sent| last_sent.is_up_to_date(&tables, node, is_usage_watched)) {
            let snapshot = SessionSnapshot::new(&tables, node, is_usage_watched);
            let has_changed = !last_sent.as_ref().is_some_and(|last_sent| last_sent.has_same_content(&snapshot));
            if has_changed && sender.send(Ok(snapshot.message(session))).await.is_err() {
                return;
            }
            last_sent = Some(snapshot);
        }
        // Cancel safe: both arms only wait.
        tokio::select! {
            goes_on = wait_for_update(&mut updates, session, &sender) => if !goes_on { return },
            // This cannot fail, because `dispatcher_state` holds the sender.
            _ = usage_watchers.changed() => {}
        }
    }
}

/// Feeds an assignments stream: the complete set, then increments.
pub(super) async fn send_assignments(
    dispatcher_state: Arc<Shared>,
    node_id: NodeId,
    session: Session,
    version: u64,
    sender: Sender<SplicedAssignments>,
) {
    let mut updates = session.updates.subscribe();
    let mut sent_assignments = SentAssignments::default();
    loop {
        let Some(tables) = dispatcher_state.wait_for_tables_version(version, &session, &sender).await else { return };
        let message = if sent_assignments.is_empty() {
            // The semaphore is never closed.
            let _permit = dispatcher_state.complete_sets.acquire().await;
            // Read the assignment tables again, because they may have changed during the wait for the `complete_sets` semaphore.
            let (tables, node_id) = (dispatcher_state.tables.borrow().clone(), node_id.clone());
            let session = session.clone();
            let full_update = dispatcher_state.run_blocking(move || {
                let message = message(&mut sent_assignments, &tables, &node_id, &session);
                (sent_assignments, message)
            });
            let Some((updated_assignments, message)) = full_update.await else { return };
            sent_assignments = updated_assignments;
            message
        } else {
            message(&mut sent_assignments, &tables, &node_id, &session)
        };
        if let Some(message) = message
            && sender.send(Ok(message)).await.is_err()
        {
            return;
        }
        if sent_assignments.has_more {
            continue;
        }
        // Cancel safe: both arms only wait.
        tokio::select! {
            goes_on = wait_for_update(&mut updates, &session, &sender) => if !goes_on { return },
            () = dispatcher_state.env.clock.sleep(REFRESH_INTERVAL) => sent_assignments.invalidate_cached_assignments(),
        }
    }
}

fn message(
    sent_assignments: &mut SentAssignments,
    assignment_tables: &Tables,
    node_id: &NodeId,
    session: &Session,
) -> Option<SplicedAssignments> {
    let update = sent_assignments.compute_next_update(assignment_tables, node_id);
    let set_number = update.as_ref().filter(|update| update.affects_networks()).map(|_| sent_assignments.sequence);
    session.progress.send_modify(|progress| progress.record_sent(assignment_tables.view().version(), set_number));
    let update = update?;
    log_sent_tasks(&update.batch);
    Some(update.into())
}

fn log_sent_tasks(batch: &Batch) {
    for change in &batch.changes {
        let (task, is_removal) = match change {
            Change::Put(Assignment::Task(task)) => (&task.id, false),
            Change::Remove(AssignmentKey::Task(id)) => (id, true),
            _ => continue,
        };
        tracing::debug_span!("task", task.id = %task)
            .in_scope(|| tracing::debug!(remove = is_removal, "sent to its node"));
    }
}

/// Waits for a change that affects the node. Returns false when the stream ends.
async fn wait_for_update<T>(
    update_notifications: &mut tokio::sync::watch::Receiver<()>,
    session: &Session,
    sender: &Sender<T>,
) -> bool {
    tokio::select! {
        changed = update_notifications.changed() => changed.is_ok(),
        () = wait_for_stream_end(session, sender) => false,
    }
}
