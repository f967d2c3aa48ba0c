//! The replicated state machine: committed entries in, a new view out.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, Entry, EntryPayload, LogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StorageIOError,
    StoredMembership,
};
use prost::Message;
use skep_cluster_api::StoreTransaction;
use skep_cluster_model::env::{Random, SystemRng};
use tokio::sync::watch;

use super::disk_full::DiskSpace;
use super::snapshot::{SnapshotFile, StoredSnapshot};
use super::{Node, Outcome, RaftError, RaftId, TypeConfig, files};
use crate::{ApplyError, View};

type Failure = StorageError<RaftId>;

/// The Raft state machine, which owns the latest view.
#[derive(Debug)]
pub(super) struct StateMachine {
    views: watch::Sender<Arc<View>>,
    applied: Option<LogId<RaftId>>,
    membership: StoredMembership<RaftId, Node>,
    file: Arc<SnapshotFile>,
    disk_space: DiskSpace,
    /// The ID of the Raft member that owns this state machine.
    member: Option<RaftId>,
}

impl StateMachine {
    /// Starts from the snapshot in `file`; the log is replayed from there.
    ///
    /// # Errors
    /// If the snapshot is invalid.
    pub(super) fn new(file: SnapshotFile, path: &Path, disk_space: DiskSpace) -> Result<Self, RaftError> {
        let file = Arc::new(file);
        let mut state_machine = Self {
            views: watch::Sender::new(Arc::default()),
            applied: None,
            membership: StoredMembership::default(),
            file: file.clone(),
            disk_space,
            member: None,
        };
        if let Some(stored_snapshot) = file.current() {
            state_machine.restore_from_snapshot(&stored_snapshot.meta, view_from_snapshot(&stored_snapshot, path)?);
        }
        Ok(state_machine)
    }

    /// Sets the member's ID, so that it can recognize entries written as leader.
    pub(super) fn with_member_id(self, member: RaftId) -> Self {
        Self { member: Some(member), ..self }
    }

    /// Returns a receiver that is notified of every new view of the store.
    pub(super) fn watch_views(&self) -> watch::Receiver<Arc<View>> {
        self.views.subscribe()
    }

    /// The snapshot file.
    pub(super) fn snapshot_file(&self) -> Arc<SnapshotFile> {
        self.file.clone()
    }

    /// Decodes the leader's snapshot before saving it, because it replaces one that this release can read.
    async fn decode_and_save_snapshot(&self, stored_snapshot: StoredSnapshot) -> Result<View, Failure> {
        let (snapshot_bytes, signature) = (stored_snapshot.data.clone(), stored_snapshot.meta.signature());
        let view = files::run_blocking(self.disk_space.files().as_ref(), move || {
            decode_rejecting_unknown_fields(&snapshot_bytes).map(View::from_snapshot)
        })
        .await;
        let view = view.and_then(|view| view.map_err(std::io::Error::other));
        let view = view.map_err(|error| StorageIOError::read_snapshot(Some(signature), AnyError::new(&error)))?;
        let keep_count = snapshots_to_keep(&self.views.borrow());
        let write_snapshot = || save_snapshot(self.file.clone(), &self.disk_space, stored_snapshot.clone(), keep_count);
        self.disk_space
            .retry_write_while_disk_full(self.file.path(), write_snapshot)
            .await
            .map_err(|error| snapshot_write_error(&stored_snapshot, &error))?;
        Ok(view)
    }

    fn restore_from_snapshot(&mut self, meta: &SnapshotMeta<RaftId, Node>, view: View) {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.views.send_replace(Arc::new(view));
    }

    /// Updates the newest view in place, copying only the parts that readers still hold.
    fn apply_transaction(
        &self,
        log_index: u64,
        transaction: Option<&StoreTransaction>,
    ) -> Result<Outcome, UnknownFieldsError> {
        let mut apply_result = Err(UnknownFieldsError);
        self.views.send_if_modified(|view| {
            apply_result = apply_transaction(Arc::make_mut(view), log_index, transaction);
            apply_result.is_ok()
        });
        apply_result
    }
}

/// Data written by a newer release. A manager that skipped the unknown parts would diverge from the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the other managers' state has parts that this release of skep does not know: upgrade skep on this node, which has \
     applied nothing of them"
)]
pub struct UnknownFieldsError;

/// Decodes a message, rejecting unknown fields.
///
/// # Errors
/// If the message is malformed or has fields unknown to this release.
pub fn decode_rejecting_unknown_fields<M: Message + Default>(bytes: &[u8]) -> Result<M, UnknownFieldsError> {
    let message = M::decode(bytes).map_err(|_| UnknownFieldsError)?;
    // Re-encoding drops unknown fields, which changes the length.
    if message.encoded_len() == bytes.len() { Ok(message) } else { Err(UnknownFieldsError) }
}

/// Decodes the swarm state from the Raft snapshot `stored`, which was read from `path`.
///
/// # Errors
/// If a newer release wrote the snapshot.
pub(super) fn view_from_snapshot(stored: &StoredSnapshot, path: &Path) -> Result<View, RaftError> {
    let snapshot = decode_rejecting_unknown_fields(&stored.data);
    snapshot
        .map(View::from_snapshot)
        .map_err(|error| RaftError::Newer { path: path.to_owned(), reason: error.to_string() })
}

/// Applies one entry. An entry that conflicts with the view changes nothing.
///
/// # Errors
/// If a newer release wrote the entry. The view is then unchanged.
pub(super) fn apply_entry(view: &mut View, entry: &Entry<TypeConfig>) -> Result<Outcome, UnknownFieldsError> {
    apply_transaction(view, entry.log_id.index, decode_transaction(entry)?.as_ref())
}

fn decode_transaction(entry: &Entry<TypeConfig>) -> Result<Option<StoreTransaction>, UnknownFieldsError> {
    match &entry.payload {
        EntryPayload::Normal(transaction) => decode_rejecting_unknown_fields(&transaction.0).map(Some),
        EntryPayload::Blank | EntryPayload::Membership(_) => Ok(None),
    }
}

fn apply_transaction(
    view: &mut View,
    log_index: u64,
    transaction: Option<&StoreTransaction>,
) -> Result<Outcome, UnknownFieldsError> {
    let mut rejection = None;
    if let Some(transaction) = transaction {
        view.raise_version_base(transaction.version_base);
        rejection = view.apply_transaction(transaction, view.version_at_log_index(log_index)).err();
        if rejection == Some(ApplyError::Unknown) {
            return Err(UnknownFieldsError);
        }
    }
    let version = view.version_at_log_index(log_index);
    view.advance_version(version);
    Ok(Outcome { version, refused: rejection })
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = ViewSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId<RaftId>>, StoredMembership<RaftId, Node>), Failure> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, Failure>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + Send,
        I::IntoIter: Send,
    {
        let mut entry_results = Vec::new();
        for entry in entries {
            if !entry_results.is_empty() {
                // Yield to the async runtime periodically. A Raft member that is catching up applies thousands of entries, which would
                // otherwise block heartbeat responses on the same thread.
                tokio::task::coop::consume_budget().await;
            } else if self.member != Some(entry.log_id.leader_id.node_id) {
                // On a follower, yield before applying this entry so that the response to the leader is sent first. The follower learned of
                // this commit from the request that carries the next entry, and the leader is waiting for that request to be acknowledged.
                tokio::task::yield_now().await;
            }
            let apply_result = decode_transaction(&entry)
                .and_then(|transaction| self.apply_transaction(entry.log_id.index, transaction.as_ref()));
            entry_results
                .push(apply_result.map_err(|error| StorageIOError::apply(entry.log_id, AnyError::new(&error)))?);
            self.applied = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
        }
        Ok(entry_results)
    }

    async fn get_snapshot_builder(&mut self) -> ViewSnapshotBuilder {
        ViewSnapshotBuilder {
            view: self.views.borrow().clone(),
            applied: self.applied,
            membership: self.membership.clone(),
            file: self.file.clone(),
            disk_space: self.disk_space.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, Failure> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<RaftId, Node>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), Failure> {
        let stored_snapshot = StoredSnapshot { meta: meta.clone(), data: Arc::new(snapshot.into_inner()) };
        // On failure, cancel the log's wait for this snapshot, because openraft does not see the error while the log is waiting.
        let view = self
            .decode_and_save_snapshot(stored_snapshot)
            .await
            .inspect_err(|error| self.disk_space.cancel_waits_with_error(error.to_string()))?;
        self.restore_from_snapshot(meta, view);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, Failure> {
        Ok(self.file.current().map(|stored_snapshot| stored_snapshot.to_openraft()))
    }
}

/// Writes a snapshot of the view captured when the builder was created.
#[derive(Debug)]
pub(super) struct ViewSnapshotBuilder {
    view: Arc<View>,
    applied: Option<LogId<RaftId>>,
    membership: StoredMembership<RaftId, Node>,
    file: Arc<SnapshotFile>,
    disk_space: DiskSpace,
}

impl RaftSnapshotBuilder<TypeConfig> for ViewSnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, Failure> {
        let position = self.applied.map_or_else(|| "0".to_owned(), |id| format!("{}-{}", id.leader_id.term, id.index));
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: format!("{position}-{}", SystemRng.id()),
        };
        let view = self.view.clone();
        let snapshot_bytes =
            files::run_blocking(self.disk_space.files().as_ref(), move || view.to_snapshot().encode_to_vec()).await;
        let snapshot_bytes =
            snapshot_bytes.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)))?;
        let stored_snapshot = StoredSnapshot { meta, data: Arc::new(snapshot_bytes) };
        let keep_count = snapshots_to_keep(&self.view);
        let write_snapshot = || save_snapshot(self.file.clone(), &self.disk_space, stored_snapshot.clone(), keep_count);
        self.disk_space
            .write_in_background(self.file.path(), write_snapshot)
            .await
            .map_err(|error| snapshot_write_error(&stored_snapshot, &error))?;
        Ok(stored_snapshot.to_openraft())
    }
}

/// The number of snapshots to keep, from the swarm's settings.
fn snapshots_to_keep(view: &View) -> u64 {
    view.cluster().map_or(0, |cluster| cluster.spec.max_snapshots)
}

/// Makes one attempt to save a snapshot, on a blocking thread.
async fn save_snapshot(
    file: Arc<SnapshotFile>,
    disk_space: &DiskSpace,
    stored: StoredSnapshot,
    keep_count: u64,
) -> Result<(), std::io::Error> {
    files::run_blocking(disk_space.files().as_ref(), move || file.save(stored, keep_count)).await?
}

fn snapshot_write_error(stored: &StoredSnapshot, error: &std::io::Error) -> StorageIOError<RaftId> {
    StorageIOError::write_snapshot(Some(stored.meta.signature()), AnyError::new(error))
}

#[cfg(test)]
mod tests {
    use openraft::testing::{StoreBuilder, Suite};
    use skep_cluster_api::{StoreAction, store_action};
    use skep_cluster_model::env::AgentEnv;

    use super::*;
    use crate::create;
    use crate::raft::log::Log;
    use crate::raft::types::Transaction;
    use crate::raft::{DiskKey, SystemFiles};

    struct OnDisk;

    impl StoreBuilder<TypeConfig, Log, StateMachine, tempfile::TempDir> for OnDisk {
        async fn build(&self) -> Result<(tempfile::TempDir, Log, StateMachine), Failure> {
            let directory = tempfile::tempdir().unwrap();
            let key = Arc::new(DiskKey::new(&DiskKey::generate()).unwrap());
            let disk_space = DiskSpace::new(Arc::new(SystemFiles::default()), AgentEnv::system().clock);
            let log = Log::open(&directory.path().join("log"), key.clone(), disk_space.clone()).unwrap();
            let path = directory.path().join("snapshot");
            let snapshot = SnapshotFile::open(disk_space.files(), &path, key).unwrap();
            let state_machine = StateMachine::new(snapshot, &path, disk_space).unwrap();
            Ok((directory, log, state_machine))
        }
    }

    #[test]
    fn raft_entry_from_newer_release_is_rejected_atomically() {
        let entry = |bytes: Vec<u8>| Entry::<TypeConfig> {
            log_id: LogId::new(openraft::CommittedLeaderId::new(1, 1), 1),
            payload: EntryPayload::Normal(Transaction(bytes.into())),
        };
        let task = skep_cluster_model::Task { id: "t".into(), ..Default::default() };
        let supported = StoreTransaction { actions: vec![create(task)], time_ns: 5, ..Default::default() };
        assert_eq!(apply_entry(&mut View::default(), &entry(supported.encode_to_vec())).unwrap().refused, None);
        // A field number from a future release.
        let mut newer = supported.encode_to_vec();
        prost::encoding::string::encode(900, &"later".to_owned(), &mut newer);
        // The removal of an object whose kind is from a future release.
        let removal = skep_cluster_api::ObjectRef { kind: 900, id: "x".into() };
        let removal = StoreAction { action: Some(store_action::Action::Remove(removal)) };
        let of_a_later_kind = StoreTransaction { actions: vec![removal], ..Default::default() }.encode_to_vec();
        for bytes in [newer, of_a_later_kind, b"\xff".to_vec()] {
            let mut view = View::default();
            assert_eq!(apply_entry(&mut view, &entry(bytes)), Err(UnknownFieldsError));
            assert_eq!((view.tasks().len(), view.version()), (0, 0));
        }
    }

    #[tokio::test]
    async fn raft_log_purge_fails_instead_of_waiting_for_failed_snapshot() {
        for data in [View::default().to_snapshot().encode_to_vec(), vec![0xff]] {
            let (directory, log, mut state_machine) = OnDisk.build().await.unwrap();
            let mut log = log.with_snapshot(&state_machine.file);
            std::fs::create_dir(directory.path().join("snapshot")).unwrap();
            let last = LogId::new(openraft::CommittedLeaderId::new(1, 1), 9);
            let meta = SnapshotMeta {
                last_log_id: Some(last),
                last_membership: StoredMembership::default(),
                snapshot_id: "9".into(),
            };
            let cause = state_machine.install_snapshot(&meta, Box::new(Cursor::new(data))).await.unwrap_err();
            let error = openraft::storage::RaftLogStorage::purge(&mut log, last).await.unwrap_err();
            assert!(error.to_string().contains(&cause.to_string()), "{error}");
        }
    }

    #[test]
    fn raft_log_and_state_machine_pass_openraft_suite() {
        Suite::test_all(OnDisk).unwrap();
    }
}
