//! Durability tests of the Raft log: whatever happens to the file, acknowledged records survive or the damage is
//! reported.

use futures::FutureExt;
use openraft::storage::RaftLogStorageExt;
use openraft::{CommittedLeaderId, Entry, EntryPayload};
use skep_cluster_model::env::AgentEnv;

use super::*;
use crate::raft::SystemFiles;
use crate::raft::record::FRAME_HEADER_BYTES;
use crate::raft::types::Transaction;

fn entry(index: u64) -> LogEntry {
    let payload = EntryPayload::Normal(Transaction(format!("transaction {index}").into_bytes().into()));
    Entry { log_id: LogId::new(CommittedLeaderId::new(1, 7), index), payload }
}

fn key() -> Arc<DiskKey> {
    Arc::new(DiskKey::new(&[3; 32]).unwrap())
}

fn disk_space() -> DiskSpace {
    DiskSpace::new(Arc::new(SystemFiles::default()), AgentEnv::system().clock)
}

fn open(path: &Path) -> Result<Log, RaftError> {
    Log::open(path, key(), disk_space())
}

/// The offset at which the records end and the preallocated space starts.
fn end(path: &Path) -> usize {
    disk::parse_log_contents(&std::fs::read(path).unwrap(), &key()).length
}

/// Removes the preallocated space after the records, as if there had never been any.
fn trim(path: &Path) {
    std::fs::remove_file(disk::synced_length_path(path)).unwrap();
    std::fs::File::options().write(true).open(path).unwrap().set_len(end(path) as u64).unwrap();
}

fn indexes(log: &Log) -> Vec<u64> {
    log.memory.read().unwrap().entries.keys().copied().collect()
}

/// Writes records of one entry each. Returns the offset of the last.
async fn written(path: &Path, count: u64) -> usize {
    let log = open(path).unwrap();
    let mut last_offset = 0;
    for index in 0..count {
        last_offset = end(path);
        log.write_and_publish_record(Record::Append(vec![entry(index)])).await.unwrap();
    }
    trim(path);
    last_offset
}

#[tokio::test]
async fn uncommitted_raft_entries_are_replayed_onto_a_store_view() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(&directory.path().join("log")).unwrap();
    let task = skep_cluster_model::Task { id: "t".into(), ..Default::default() };
    let transaction = StoreTransaction { actions: vec![crate::create(task)], ..Default::default() };
    let payload = EntryPayload::Normal(Transaction(transaction.encode_to_vec().into()));
    log.write_and_publish_record(Record::Append(vec![entry(0), Entry { payload, ..entry(1) }])).await.unwrap();
    let mut view = View::default();
    log.replay_onto(&mut view);
    assert_eq!((view.tasks().len(), view.version()), (1, 1));
}

/// Writes one entry, then a record that spans many sectors. Returns that record's offset.
async fn written_long(path: &Path) -> usize {
    written(path, 1).await;
    let last_offset = end(path);
    open(path).unwrap().write_and_publish_record(Record::Append((1..20).map(entry).collect())).await.unwrap();
    trim(path);
    last_offset
}

#[tokio::test]
async fn truncated_or_missing_raft_log_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let log = open(&path).unwrap();
    for index in 0..3 {
        log.write_and_publish_record(Record::Append(vec![entry(index)])).await.unwrap();
    }
    let (intact, end) = (std::fs::read(&path).unwrap(), end(&path));
    for length in 0..end {
        std::fs::write(&path, &intact[..length]).unwrap();
        assert!(matches!(open(&path), Err(RaftError::Corrupt { .. })), "cut at {length}");
    }
    std::fs::remove_file(&path).unwrap();
    assert!(matches!(open(&path), Err(RaftError::Missing { .. })));
    std::fs::write(&path, &intact[..end + 4096]).unwrap();
    assert_eq!(indexes(&open(&path).unwrap()), [0, 1, 2], "room is all that is missing");
}

#[tokio::test]
async fn torn_last_raft_record_is_dropped_at_any_offset() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let last_offset = written_long(&path).await;
    let intact = std::fs::read(&path).unwrap();
    let dropped = |torn: &[u8], case: &str| {
        std::fs::write(&path, torn).unwrap();
        assert_eq!(indexes(&open(&path).unwrap()), [0], "{case}");
        assert_eq!(end(&path), last_offset);
    };
    for length in last_offset..intact.len() {
        dropped(&intact[..length], &format!("cut at {length}"));
    }
    // Only some of the record's sectors were written; the others still hold zeros.
    let sectors: Vec<usize> = (last_offset..intact.len()).filter(|at| *at == last_offset || at % 512 == 0).collect();
    assert!(sectors.len() > 3);
    for from in &sectors {
        let upto = intact.len().min((from / 512 + 1) * 512);
        let mut torn = intact.clone();
        torn[*from..upto].fill(0);
        dropped(&torn, &format!("without {from}..{upto}"));
        torn[*from..].fill(0);
        torn.resize(intact.len() + 4096, 0);
        dropped(&torn, &format!("without all behind {from}"));
    }
    open(&path).unwrap().write_and_publish_record(Record::Append(vec![entry(1)])).await.unwrap();
    assert_eq!(indexes(&open(&path).unwrap()), [0, 1]);
}

/// A completely written record was, or may have been, acknowledged.
#[tokio::test]
async fn bit_flip_in_last_raft_record_is_corruption_not_torn_write() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let last_offset = written_long(&path).await;
    let intact = std::fs::read(&path).unwrap();
    for byte in last_offset..intact.len() {
        for bit in [0usize, 7] {
            let mut damaged = intact.clone();
            damaged[byte] ^= 1 << bit;
            damaged.resize(intact.len() + bit * 100, 0);
            std::fs::write(&path, &damaged).unwrap();
            let opened = open(&path);
            assert!(matches!(opened, Err(RaftError::Corrupt { .. })), "byte {}, bit {bit}", byte - last_offset);
            assert_eq!(std::fs::read(&path).unwrap(), damaged, "a refused file is not touched");
        }
    }
    std::fs::write(&path, b"SKEP").unwrap();
    assert!(matches!(open(&path), Err(RaftError::Corrupt { offset: 0, .. })));
}

#[tokio::test]
async fn raft_log_corruption_before_last_record_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let last_offset = written(&path, 3).await;
    let intact = std::fs::read(&path).unwrap();
    for byte in 0..last_offset {
        let mut damaged = intact.clone();
        damaged[byte] ^= 0x10;
        std::fs::write(&path, &damaged).unwrap();
        let error = open(&path).unwrap_err();
        assert!(matches!(error, RaftError::Corrupt { .. }), "byte {byte}: {error}");
        assert_eq!(std::fs::read(&path).unwrap(), damaged, "a refused file is not touched");
    }
    std::fs::write(&path, &intact).unwrap();
    let other = Arc::new(DiskKey::new(&[4; 32]).unwrap());
    assert!(matches!(Log::open(&path, other, disk_space()), Err(RaftError::Corrupt { .. })));
}

#[tokio::test]
async fn zeroed_range_in_middle_of_raft_log_is_corruption() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    written(&path, 20).await;
    let mut damaged = std::fs::read(&path).unwrap();
    let middle = damaged.len() / 2;
    damaged[middle - 512..middle + 512].fill(0);
    std::fs::write(&path, &damaged).unwrap();
    let error = open(&path).unwrap_err();
    assert!(matches!(error, RaftError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("skep node demote"), "{error}");
    assert_eq!(std::fs::read(&path).unwrap(), damaged, "a refused file is not touched");
}

/// A crash cannot cause damage that is followed by a complete or partial record.
#[tokio::test]
async fn corrupt_raft_record_before_torn_record_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let last_offset = written(&path, 4).await;
    let intact = std::fs::read(&path).unwrap();
    let mut damaged = intact[..last_offset + FRAME_HEADER_BYTES + 20].to_vec();
    damaged[last_offset - 5] ^= 1;
    std::fs::write(&path, &damaged).unwrap();
    assert!(matches!(open(&path), Err(RaftError::Corrupt { .. })));
    // An intact record between two damaged ones is recognizable only by its authentication tag.
    let mut damaged = intact;
    let last = damaged.len();
    damaged[disk::HEADER.len()..disk::HEADER.len() + 30].fill(0);
    damaged[last_offset..last_offset + 30].fill(0xff);
    std::fs::write(&path, &damaged[..last]).unwrap();
    assert!(matches!(open(&path), Err(RaftError::Corrupt { .. })));
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(200))]
    #[test]
    fn raft_log_damage_counts_as_torn_tail_only_if_it_reaches_last_record(
        from in 0.0..1.0f64, bytes in 1..6000usize, fill in proptest::prelude::any::<u8>(),
    ) {
        static WRITTEN: std::sync::OnceLock<(Vec<u8>, usize)> = std::sync::OnceLock::new();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let (whole, last) = WRITTEN.get_or_init(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let last = runtime.block_on(written(&path, 20));
            (std::fs::read(&path).unwrap(), last)
        });
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
        let from = (from * whole.len() as f64) as usize;
        let mut damaged = whole.clone();
        let upto = (from + bytes).min(whole.len());
        damaged[from..upto].fill(fill);
        std::fs::write(&path, &damaged).unwrap();
        match open(&path) {
            Ok(log) if damaged == *whole => proptest::prop_assert_eq!(indexes(&log).len(), 20),
            Ok(log) => {
                proptest::prop_assert!(upto > *last, "records behind {}..{} were dropped", from, upto);
                let kept = indexes(&log);
                proptest::prop_assert_eq!(kept.clone(), (0..kept.len() as u64).collect::<Vec<_>>());
            }
            Err(error) => {
                proptest::prop_assert!(matches!(error, RaftError::Corrupt { .. }), "{}", error);
                proptest::prop_assert!(damaged != *whole);
            }
        }
    }
}

#[tokio::test]
async fn raft_log_truncation_purge_and_vote_survive_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let mut log = open(&path).unwrap();
    assert!(log.was_never_written());
    let vote = Vote::new(3, 7);
    log.write_and_publish_record(Record::Append((0..10).map(entry).collect())).await.unwrap();
    log.write_and_publish_record(Record::Vote(vote)).await.unwrap();
    log.write_and_publish_record(Record::Truncate(8)).await.unwrap();
    log.purge(entry(4).log_id).await.unwrap();
    assert_eq!(indexes(&open(&path).unwrap()), [5, 6, 7]);
    log.compact().unwrap();
    log.write_and_publish_record(Record::Append(vec![entry(8)])).await.unwrap();
    let mut reopened = open(&path).unwrap();
    assert_eq!(indexes(&reopened), [5, 6, 7, 8]);
    assert_eq!(reopened.read_vote().await.unwrap(), Some(vote));
    let state = reopened.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(entry(4).log_id));
    assert!(!reopened.was_never_written());
    let content = std::fs::read(&path).unwrap();
    assert!(!content.windows(11).any(|window| window == b"transaction"));
}

#[tokio::test]
async fn compacted_raft_log_has_bounded_records_and_can_be_reopened() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    written(&path, 7).await;
    let log = open(&path).unwrap();
    let entries = |limit| {
        let records = log.memory.read().unwrap().to_compacted_records(limit);
        let entry_count = |record: &Record| match record {
            Record::Append(entries) => entries.len(),
            _ => 0,
        };
        records.iter().map(entry_count).collect::<Vec<_>>()
    };
    let one = "transaction 0".len();
    assert_eq!(entries(REWRITE_BYTES_MAX), [7]);
    assert_eq!(entries(one * 3), [3, 3, 1]);
    assert_eq!(entries(one - 1), [1; 7]);
    let records = log.memory.read().unwrap().to_compacted_records(one * 3);
    // Records appended during compaction end up in the copy too.
    log.lock_log_file().begin_compaction().unwrap();
    let copy = LogFile::create(log.disk_space.files(), &disk::compaction_temp_path(&path), key(), &records);
    log.write_and_publish_record(Record::Append(vec![entry(7)])).await.unwrap();
    log.lock_log_file().finish_compaction(copy).unwrap();
    log.write_and_publish_record(Record::Append(vec![entry(8)])).await.unwrap();
    assert_eq!(indexes(&open(&path).unwrap()), [0, 1, 2, 3, 4, 5, 6, 7, 8]);
    // Once the log is closed, its file belongs to the next instance.
    log.lock_log_file().begin_compaction().unwrap();
    log.close().await;
    log.lock_log_file()
        .finish_compaction(LogFile::create(log.disk_space.files(), &disk::compaction_temp_path(&path), key(), &[]))
        .unwrap_err();
    assert!(log.write_and_publish_record(Record::Append(vec![entry(9)])).await.is_err());
    assert_eq!(indexes(&open(&path).unwrap()).len(), 9);
}

#[tokio::test]
async fn raft_log_tracks_entry_bytes_and_purge_point() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(&directory.path().join("log")).unwrap();
    let one = "transaction 0".len();
    log.write_and_publish_record(Record::Append((0..10).map(entry).collect())).await.unwrap();
    assert_eq!(
        (
            log.total_entry_bytes(),
            log.purge_index_for_size(10 * one),
            log.purge_index_for_size(9 * one),
            log.purge_index_for_size(0)
        ),
        (10 * one, None, Some(0), Some(9))
    );
    log.write_and_publish_record(Record::Truncate(8)).await.unwrap();
    log.write_and_publish_record(Record::Append(vec![entry(7)])).await.unwrap();
    log.purge(entry(2).log_id).await.unwrap();
    assert_eq!(log.total_entry_bytes(), 5 * one);
}

#[test]
fn raft_log_write_succeeds_while_blocking_pool_is_exhausted() {
    let directory = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let (end, ended) = std::sync::mpsc::channel::<()>();
        // Occupy the only blocking thread, like a container that takes its whole grace period to stop.
        let stopping = tokio::task::spawn_blocking(move || ended.recv());
        let log = open(&directory.path().join("log")).unwrap();
        let clock = AgentEnv::system().clock;
        let writing = async {
            log.write_and_publish_record(Record::Append(vec![entry(0)])).await?;
            log.reserve_space(2 << 20).await
        };
        clock.timeout(skep_test_support::slow(std::time::Duration::from_secs(60)), writing).await.unwrap().unwrap();
        assert!(!stopping.is_finished());
        end.send(()).unwrap();
    });
}

#[tokio::test]
async fn only_leader_appends_before_sync_and_commit_waits_for_sync() {
    for (leader, goes_ahead) in [(7, true), (8, false)] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut log = open(&path).unwrap().with_member_id(7);
        log.save_vote(&Vote::new_committed(1, leader)).await.unwrap();
        log.write_and_publish_record(Record::Append(vec![entry(0)])).await.unwrap();
        let (hanging, released) = std::sync::mpsc::channel::<()>();
        log.disk_space.files().begin_in_turn(Box::new(move || _ = released.recv()));
        assert_eq!(log.blocking_append([entry(1)]).now_or_never().is_some(), goes_ahead);
        assert_eq!(indexes(&log).contains(&1), goes_ahead);
        if goes_ahead {
            log.save_committed(Some(entry(0).log_id)).await.unwrap();
            let mut committing = std::pin::pin!(log.save_committed(Some(entry(1).log_id)));
            assert!(committing.as_mut().now_or_never().is_none());
            drop(hanging);
            committing.await.unwrap();
            assert_eq!(indexes(&open(&path).unwrap()), [0, 1]);
        }
    }
}

#[tokio::test]
async fn failed_leader_log_write_blocks_commit_and_later_writes() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(&directory.path().join("log")).unwrap().with_member_id(7);
    log.save_vote(&Vote::new_committed(1, 7)).await.unwrap();
    log.close().await;
    log.blocking_append([entry(0)]).await.unwrap();
    for _ in 0..2 {
        log.save_committed(Some(entry(0).log_id)).await.unwrap_err();
    }
    log.blocking_append([entry(1)]).await.unwrap_err();
    assert!(!log.tip.borrow().has_synced(Some(entry(0).log_id)));
}

#[tokio::test]
async fn closing_raft_log_on_hung_disk_does_not_block_runtime() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(&directory.path().join("log")).unwrap();
    let mut closing = std::pin::pin!(log.close());
    {
        let _hanging = log.lock_log_file();
        assert!(closing.as_mut().now_or_never().is_none());
    }
    closing.await;
    log.write_and_publish_record(Record::Append(vec![entry(0)])).await.unwrap_err();
}
