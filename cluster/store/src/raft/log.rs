//! Storage of the Raft log and vote: in memory, and on disk as one append-only file of encrypted records. When most
//! records are of purged entries, the file is compacted into a copy.
//!
//! Each call writes one [`super::record`], which takes effect atomically. A crash can only tear the last record, which is then dropped. Any
//! other damage cannot come from a crash, so the file is rejected.
//!
//! **A leader writes a transaction in parallel with its followers** (Ongaro, Consensus: Bridging Theory and Practice,
//! 10.2.1). openraft replicates only what it believes to be on disk, so the write is reported complete early, and
//! openraft may count a majority too soon. That has no effect until the sync finishes: the entry is not applied
//! (`save_committed`), no member is told that it is committed ([`LogProgress::has_synced`]), and nothing else is written,
//! especially no vote. A leader that may have lost the entry does not restart as leader ([`Log::clear_own_leadership`]).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, EntryPayload, LogId, LogState, RaftLogReader, StorageError, StorageIOError, Vote};
use prost::Message;
use skep_cluster_api::{LogPosition, StoreTransaction};
use skep_cluster_model::env::spawn_with_result_channel;
use tokio::sync::{oneshot, watch};

use super::disk::{self, LogFile};
use super::disk_full::DiskSpace;
use super::record::{LogEntry, Record};
use super::snapshot::SnapshotFile;
use super::{DiskKey, RaftError, RaftId, TypeConfig, files};
use crate::View;

/// Maximum entry bytes per record, before encoding, when the log is rewritten.
const REWRITE_BYTES_MAX: usize = 16 << 20;
/// Maximum bytes per replication request, before encoding; a single entry may exceed it.
const READ_BYTES_MAX: usize = 256 << 10;

type Failure = StorageError<RaftId>;
type WriteAttempt = oneshot::Receiver<Result<(), std::io::Error>>;

/// The Raft log and vote, in memory and on disk. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Log {
    path: Arc<Path>,
    memory: Arc<RwLock<InMemoryLog>>,
    disk: Arc<Mutex<LogFile>>,
    copying: Arc<Mutex<()>>,
    disk_space: DiskSpace,
    /// The last entry covered by the on-disk snapshot, if any.
    snapshot: Option<watch::Receiver<Option<LogId<RaftId>>>>,
    tip: watch::Sender<LogProgress>,
    /// The ID of the member that owns the log.
    member: Option<RaftId>,
    pending_write: Arc<Mutex<Option<PendingWrite>>>,
}

/// The log's progress since it was opened.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LogProgress {
    /// The last entry that can be read.
    pub appended: Option<LogId<RaftId>>,
    /// The first index that may not be synced to disk.
    pub unsynced: Option<u64>,
    /// The ID of the last Raft log entry that enough other members have acknowledged for it to be committed. It may not be synced to the
    /// local disk yet.
    pub accepted: Option<LogId<RaftId>>,
}

impl LogProgress {
    /// Whether all entries up to this one are on the disk.
    pub(super) fn has_synced(&self, last_log_id: Option<LogId<RaftId>>) -> bool {
        self.unsynced
            .zip(last_log_id)
            .is_none_or(|(first_unsynced_index, last_log_id)| last_log_id.index < first_unsynced_index)
    }
}

/// A Raft log record whose disk write is still in progress. It can already be read from the in-memory log.
#[derive(Debug)]
struct PendingWrite {
    record: Arc<Record>,
    written: WriteAttempt,
}

/// The state that results from replaying the file's records.
#[derive(Debug, Default)]
pub(super) struct InMemoryLog {
    vote: Option<Vote<RaftId>>,
    purged: Option<LogId<RaftId>>,
    entries: BTreeMap<u64, LogEntry>,
    /// Total size of all entries, before encoding.
    bytes: usize,
}

impl Log {
    /// Opens or creates the log at `path`.
    ///
    /// # Errors
    /// If the file cannot be read or written, or has corruption that a crash cannot explain.
    pub(super) fn open(path: &Path, key: Arc<DiskKey>, disk_space: DiskSpace) -> Result<Self, RaftError> {
        let (log_file, memory_log) = LogFile::open(disk_space.files(), path, key)?;
        Ok(Self {
            path: path.into(),
            memory: Arc::new(RwLock::new(memory_log)),
            disk: Arc::new(Mutex::new(log_file)),
            copying: Arc::default(),
            disk_space,
            snapshot: None,
            tip: watch::Sender::default(),
            member: None,
            pending_write: Arc::default(),
        })
    }

    /// Makes the log keep its entries until `snapshot` covers them.
    pub(super) fn with_snapshot(self, snapshot: &SnapshotFile) -> Self {
        Self { snapshot: Some(snapshot.watch_last_log_id()), ..self }
    }

    /// Sets this manager's Raft member ID, which the log uses to detect whether this manager is the leader.
    pub(super) fn with_member_id(self, member: RaftId) -> Self {
        Self { member: Some(member), ..self }
    }

    /// Watches the log's progress.
    pub(super) fn watch_progress(&self) -> watch::Receiver<LogProgress> {
        self.tip.subscribe()
    }

    /// Whether nothing was ever written to the log, which means that this member has not been part of a swarm yet.
    pub(super) fn was_never_written(&self) -> bool {
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        memory_log.vote.is_none() && memory_log.purged.is_none() && memory_log.entries.is_empty()
    }

    /// If `member_id` was the leader, demotes it to a candidate that has voted for itself. Call before Raft starts.
    pub(super) fn clear_own_leadership(&self, member_id: RaftId) {
        let mut memory_log = self.memory.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(vote) = memory_log.vote.as_mut().filter(|vote| vote.leader_id.node_id == member_id) {
            vote.committed = false;
        }
    }

    /// The ID of the newest entry, even if it has been purged.
    pub(super) fn last_log_id(&self) -> Option<LogId<RaftId>> {
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        memory_log.entries.values().next_back().map(|entry| entry.log_id).or(memory_log.purged)
    }

    /// The newest entry's ID and the time of the latest state change up to it.
    pub(super) fn last_entry_position(&self) -> Option<LogPosition> {
        let last_id = self.last_log_id()?;
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        let time_ns = memory_log.entries.values().rev().find_map(proposal_time_ns).unwrap_or_default();
        Some(LogPosition {
            term: last_id.leader_id.term,
            leader: last_id.leader_id.node_id,
            index: last_id.index,
            time_ns,
        })
    }

    /// Applies the entries that `view` lacks, committed or not, up to the first that this release cannot read.
    pub(super) fn replay_onto(&self, view: &mut View) {
        let unapplied_entries: Vec<LogEntry> = {
            let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
            memory_log
                .entries()
                .filter(|entry| view.version_at_log_index(entry.log_id.index) > view.version())
                .cloned()
                .collect()
        };
        for entry in &unapplied_entries {
            if super::machine::apply_entry(view, entry).is_err() {
                break;
            }
        }
    }

    /// Rewrites the whole file, encrypted with the newest key. Blocking.
    ///
    /// # Errors
    /// If the new file cannot be written. The old file then remains.
    pub(super) fn reencrypt(&self) -> Result<(), RaftError> {
        self.compact()
    }

    /// Writes the record, then makes it visible to readers. Blocking work runs outside the async threads. Waits for
    /// space if the disk is full.
    async fn write_and_publish_record(&self, record: Record) -> Result<(), std::io::Error> {
        self.finish_pending_write().await?;
        let record = Arc::new(record);
        self.complete_write(&record, self.start_write(&record)).await
    }

    /// Appends `entries` to the in-memory Raft log and starts writing them to disk, without waiting for that write to finish.
    async fn append_unsynced(&self, entries: Vec<LogEntry>) -> Result<(), std::io::Error> {
        self.finish_pending_write().await?;
        self.tip.send_modify(|progress| progress.unsynced = entries.first().map(|entry| entry.log_id.index));
        let record = Arc::new(Record::Append(entries));
        let write_attempt = self.start_write(&record);
        self.publish_record(&record);
        *self.pending_write.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(PendingWrite { record, written: write_attempt });
        Ok(())
    }

    /// Waits until everything visible to readers is on disk. A failure is permanent.
    async fn finish_pending_write(&self) -> Result<(), std::io::Error> {
        let unfinished_write = self.pending_write.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(PendingWrite { record, written: write_attempt }) = unfinished_write {
            self.complete_write(&record, write_attempt).await?;
            self.tip.send_modify(|progress| progress.unsynced = None);
        }
        let first_unsynced_index = self.tip.borrow().unsynced;
        match first_unsynced_index {
            Some(index) => Err(std::io::Error::other(format!("entry {index} of the raft log was not written"))),
            None => Ok(()),
        }
    }

    /// Whether these are normal transactions that this member appends as leader. Membership changes are always synced
    /// first.
    fn can_append_unsynced(&self, entries: &[LogEntry]) -> bool {
        let vote = self.memory.read().unwrap_or_else(PoisonError::into_inner).vote;
        vote.is_some_and(|vote| vote.committed && Some(vote.leader_id.node_id) == self.member)
            && entries.iter().all(|entry| matches!(entry.payload, EntryPayload::Normal(_)))
    }

    /// Starts one attempt to write the record. It completes even if the caller stops waiting.
    fn start_write(&self, record: &Arc<Record>) -> WriteAttempt {
        let (log, record) = (self.clone(), record.clone());
        let write_record = move || {
            let mut log_file = log.lock_log_file();
            log_file.append(&record)?;
            log.publish_record(&record);
            // Preallocate space for the next records, which also detects a full disk early.
            let _ = log_file.reserve_space(0);
            log.disk_space.record_free_space(&log.path, !log_file.is_out_of_space());
            Ok(())
        };
        spawn_with_result_channel(write_record, |work| self.disk_space.files().begin_in_turn(work))
    }

    /// Waits for the first attempt to write the record, then retries while the disk is full.
    async fn complete_write(&self, record: &Arc<Record>, first_attempt: WriteAttempt) -> Result<(), std::io::Error> {
        let mut first_attempt = Some(first_attempt);
        let attempt_write = || {
            let write_attempt = first_attempt.take().unwrap_or_else(|| self.start_write(record));
            async { write_attempt.await.map_err(std::io::Error::other)? }
        };
        self.disk_space.retry_write_while_disk_full(&self.path, attempt_write).await
    }

    /// Makes a record visible to readers. Repeating the call has no further effect.
    fn publish_record(&self, record: &Record) {
        self.memory.write().unwrap_or_else(PoisonError::into_inner).apply_record(record.clone());
    }

    /// Whether a transaction of this many bytes fits; false if that cannot be determined immediately.
    pub(super) fn has_space_for(&self, bytes: usize) -> bool {
        self.disk.try_lock().is_ok_and(|log_file| log_file.has_space_for(bytes as u64))
    }

    /// Reserves space for a transaction of this many bytes.
    ///
    /// # Errors
    /// If the disk is full.
    pub(super) async fn reserve_space(&self, bytes: usize) -> Result<(), std::io::Error> {
        let log = self.clone();
        let try_reserve = move || {
            let mut log_file = log.lock_log_file();
            let result = log_file.reserve_space(bytes as u64);
            log.disk_space.record_free_space(&log.path, !log_file.is_out_of_space());
            result
        };
        files::run_on_log_thread(self.disk_space.files().as_ref(), try_reserve).await?
    }

    /// Rewrites the file without removed entries, concurrently with other writers. Blocking.
    fn compact(&self) -> Result<(), RaftError> {
        let _one_at_a_time = self.copying.lock().unwrap_or_else(PoisonError::into_inner);
        let (compacted_records, disk_key) = {
            let mut log_file = self.lock_log_file();
            log_file.begin_compaction()?;
            (
                self.memory.read().unwrap_or_else(PoisonError::into_inner).to_compacted_records(REWRITE_BYTES_MAX),
                log_file.key(),
            )
        };
        let compacted_file = LogFile::create(
            self.disk_space.files(),
            &disk::compaction_temp_path(&self.path),
            disk_key,
            &compacted_records,
        );
        self.lock_log_file().finish_compaction(compacted_file)
    }

    /// The total size of the stored entries, in bytes.
    pub(super) fn total_entry_bytes(&self) -> usize {
        self.memory.read().unwrap_or_else(PoisonError::into_inner).bytes
    }

    /// Total bytes of the entries after `index`.
    pub(super) fn entry_bytes_after_index(&self, index: u64) -> usize {
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        memory_log.entries.range(index + 1..).map(|(_, entry)| payload_size(entry)).sum()
    }

    /// The lowest index to purge up to so that the remaining entries total at most `max_bytes` bytes; `None` if the whole log already fits.
    pub(super) fn purge_index_for_size(&self, max_bytes: usize) -> Option<u64> {
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        if memory_log.bytes <= max_bytes {
            return None;
        }
        let mut total_bytes = 0;
        let exceeds_limit = |entry: &&LogEntry| {
            total_bytes += payload_size(entry);
            total_bytes > max_bytes
        };
        memory_log.entries.values().rev().find(exceeds_limit).map(|entry| entry.log_id.index)
    }

    /// Waits until all writes have ended, so that another instance can open the file.
    pub(super) async fn close(&self) {
        self.disk_space.cancel_space_waits();
        // Close the log file on the log thread, because locking it can block. A background write may hold the file's lock for as long as
        // the disk stalls.
        let log = self.clone();
        if let Err(error) =
            files::run_on_log_thread(self.disk_space.files().as_ref(), move || log.lock_log_file().close()).await
        {
            tracing::error!(%error, "cannot close the raft log");
        }
    }

    fn lock_log_file(&self) -> MutexGuard<'_, LogFile> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl InMemoryLog {
    /// All retained entries, in order.
    pub(super) fn entries(&self) -> impl Iterator<Item = &LogEntry> {
        self.entries.values()
    }

    /// Applies one record to the in-memory state.
    pub(super) fn apply_record(&mut self, log_record: Record) {
        match log_record {
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Append(entries) => {
                for entry in entries {
                    self.bytes += payload_size(&entry);
                    let replaced_entry = self.entries.insert(entry.log_id.index, entry);
                    self.bytes -= replaced_entry.as_ref().map_or(0, payload_size);
                }
            }
            Record::Truncate(start_index) => {
                let removed_entries = self.entries.split_off(&start_index);
                self.bytes -= removed_entries.values().map(payload_size).sum::<usize>();
            }
            Record::Purge(last_purged_id) => {
                let retained_entries = self.entries.split_off(&(last_purged_id.index + 1));
                let removed_entries = std::mem::replace(&mut self.entries, retained_entries);
                self.bytes -= removed_entries.values().map(payload_size).sum::<usize>();
                self.purged = Some(last_purged_id);
            }
        }
    }

    /// Converts the in-memory Raft log (purge position, vote and entries) to the records of a compacted log file. Each record holds at most
    /// `max_bytes` bytes of entries, unless a single entry is larger.
    fn to_compacted_records(&self, max_bytes: usize) -> Vec<Record> {
        let purge_record = self.purged.map(Record::Purge);
        let vote_record = self.vote.map(Record::Vote);
        let mut batches: Vec<Vec<LogEntry>> = Vec::new();
        let mut batch_bytes = 0;
        for entry in self.entries.values() {
            let bytes = payload_size(entry);
            match batches.last_mut() {
                Some(batch) if batch_bytes + bytes <= max_bytes => {
                    batch.push(entry.clone());
                    batch_bytes += bytes;
                }
                _ => {
                    batches.push(vec![entry.clone()]);
                    batch_bytes = bytes;
                }
            }
        }
        purge_record.into_iter().chain(vote_record).chain(batches.into_iter().map(Record::Append)).collect()
    }
}

fn payload_size(entry: &LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(transaction) => transaction.0.len(),
        _ => 0,
    }
}

/// When the leader proposed the entry, if it is a state change.
fn proposal_time_ns(entry: &LogEntry) -> Option<i64> {
    match &entry.payload {
        EntryPayload::Normal(transaction) => Some(StoreTransaction::decode(transaction.0.clone()).ok()?.time_ns),
        _ => None,
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        index_range: RB,
    ) -> Result<Vec<LogEntry>, Failure> {
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        Ok(memory_log.entries.range(index_range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<LogEntry>, Failure> {
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        let mut batch_bytes = 0;
        let mut batch = Vec::new();
        for (_, entry) in memory_log.entries.range(start..end) {
            batch_bytes += payload_size(entry);
            if !batch.is_empty() && batch_bytes > READ_BYTES_MAX {
                break;
            }
            batch.push(entry.clone());
        }
        Ok(batch)
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, Failure> {
        let last_log_id = self.last_log_id();
        let memory_log = self.memory.read().unwrap_or_else(PoisonError::into_inner);
        Ok(LogState { last_purged_log_id: memory_log.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<RaftId>) -> Result<(), Failure> {
        self.write_and_publish_record(Record::Vote(*vote))
            .await
            .map_err(|error| StorageIOError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<RaftId>>, Failure> {
        Ok(self.memory.read().unwrap_or_else(PoisonError::into_inner).vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), Failure>
    where
        I: IntoIterator<Item = LogEntry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let write_result = match self.can_append_unsynced(&entries) {
            true => self.append_unsynced(entries).await,
            false => self.write_and_publish_record(Record::Append(entries)).await,
        };
        match write_result {
            Ok(()) => {
                self.tip.send_modify(|progress| progress.appended = self.last_log_id());
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(error) => {
                let failure = StorageIOError::write_logs(AnyError::new(&error)).into();
                callback.log_io_completed(Err(error));
                Err(failure)
            }
        }
    }

    /// openraft applies nothing before this returns. The commit index is not persisted: the leader sends it again.
    async fn save_committed(&mut self, committed: Option<LogId<RaftId>>) -> Result<(), Failure> {
        self.tip.send_modify(|progress| progress.accepted = committed);
        if self.tip.borrow().has_synced(committed) {
            return Ok(());
        }
        self.finish_pending_write().await.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)).into())
    }

    async fn truncate(&mut self, log_id: LogId<RaftId>) -> Result<(), Failure> {
        let record = Record::Truncate(log_id.index);
        self.write_and_publish_record(record)
            .await
            .map_err(|error| StorageIOError::write_logs(AnyError::new(&error)).into())
    }

    async fn purge(&mut self, log_id: LogId<RaftId>) -> Result<(), Failure> {
        if let Some(snapshot) = &mut self.snapshot {
            // Wait until the snapshot is saved. openraft purges the log while it installs the leader's snapshot, and a crash in between
            // would leave neither. If the snapshot will never be saved, nothing may be purged, nor appended after the gap.
            let close_signal = self.disk_space.wait_until_closed();
            // Cancel safe: both arms only wait.
            tokio::select! {
                biased;
                saved = snapshot.wait_for(|snapshot_log_id| *snapshot_log_id >= Some(log_id)) => drop(saved),
                () = close_signal => {
                    let error = format!("cannot install the leader's snapshot: {}", self.disk_space.close_reason());
                    return Err(StorageIOError::write_logs(AnyError::error(error)).into());
                }
            }
        }
        let purge_result = self.write_and_publish_record(Record::Purge(log_id)).await;
        purge_result.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)))?;
        if self.lock_log_file().needs_compaction(self.total_entry_bytes() as u64) {
            // Compact in the background, so that Raft can continue.
            let log = self.clone();
            self.disk_space.files().begin(Box::new(move || {
                if let Err(error) = log.compact() {
                    tracing::warn!(
                        error = skep_cluster_model::error::format_error_chain(&error),
                        "cannot compact the raft log"
                    );
                }
            }));
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "log_tests.rs"]
mod tests;
