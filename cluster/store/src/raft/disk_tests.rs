//! Tests of the Raft log under I/O errors, a full disk and power loss.

use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId};
use skep_cluster_model::env::{AgentEnv, Random, SeededRng};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::*;
use crate::raft::types::Transaction;
use crate::testing::disk::{Disk as SimulatedDisk, DiskFault};

/// A simulated host's log, and the entries that it must recover.
struct Machine {
    rng: Arc<SeededRng>,
    disk: SimulatedDisk,
    power: CancellationToken,
    log: LogFile,
    /// Indexes and terms of the entries that are acknowledged.
    acknowledged: Vec<(u64, u64)>,
    /// The entries that were not acknowledged. One of them may be on disk anyway.
    refused: Vec<(u64, u64)>,
    term: u64,
}

const DISK_FAULTS: [DiskFault; 4] = [DiskFault::Nothing, DiskFault::Failing, DiskFault::Failing, DiskFault::Full];

fn open(disk: &SimulatedDisk, power: &CancellationToken) -> Result<(LogFile, InMemoryLog), RaftError> {
    let files = Arc::new(disk.mounted(power.clone(), TaskTracker::new()));
    LogFile::open(files, Path::new("/raft/log"), Arc::new(DiskKey::new(&[3; 32]).unwrap()))
}

impl Machine {
    fn new(seed: u64) -> Self {
        let rng = Arc::new(SeededRng::new(seed));
        let disk = SimulatedDisk::new(rng.clone(), AgentEnv::system().clock);
        let power = CancellationToken::new();
        let log = open(&disk, &power).unwrap().0;
        Self { rng, disk, power, log, acknowledged: Vec::new(), refused: Vec::new(), term: 0 }
    }

    fn append(&mut self) {
        self.term += 1;
        let index = self.acknowledged.len() as u64;
        let bytes = usize::try_from(self.rng.number() % 3_000).unwrap();
        let payload = EntryPayload::Normal(Transaction(vec![7; bytes].into()));
        let entry = Entry { log_id: LogId::new(CommittedLeaderId::new(self.term, 7), index), payload };
        match self.log.append(&Record::Append(vec![entry])) {
            Ok(()) => {
                self.acknowledged.push((index, self.term));
                self.refused.clear();
            }
            Err(_) => self.refused.push((index, self.term)),
        }
        let _ = self.log.reserve_space(0);
    }

    fn copy(&mut self) {
        if self.log.begin_compaction().is_ok() {
            let entries = self.acknowledged.iter().map(|(index, term)| Entry {
                log_id: LogId::new(CommittedLeaderId::new(*term, 7), *index),
                payload: EntryPayload::Blank,
            });
            let records = [Record::Append(entries.collect())];
            let (files, key) = (self.log.files.clone(), self.log.key());
            let copy = LogFile::create(files, &compaction_temp_path(&self.log.path), key, &records);
            let _ = self.log.finish_compaction(copy);
        }
    }

    /// Reopens the log after the agent was killed or the power was cut.
    fn begin_again(&mut self, seed: u64) {
        self.disk.heal();
        self.power = CancellationToken::new();
        let (log, memory) = open(&self.disk, &self.power).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let found: Vec<_> = memory.entries().map(|entry| (entry.log_id.index, entry.log_id.leader_id.term)).collect();
        let (recovered, extra) = found.split_at(self.acknowledged.len().min(found.len()));
        assert_eq!(recovered, self.acknowledged, "seed {seed}: acknowledged");
        assert!(
            extra.len() <= 1 && extra.iter().all(|one| self.refused.contains(one)),
            "seed {seed}: {extra:?} was erased"
        );
        (self.log, self.acknowledged) = (log, found);
        self.refused.clear();
    }
}

#[test]
fn acknowledged_raft_entries_survive_io_errors_full_disk_and_power_loss() {
    for seed in 0..60 {
        let mut host = Machine::new(seed);
        for _ in 0..60 {
            match host.rng.number() % 24 {
                0 => host.begin_again(seed),
                1 => {
                    host.disk.lose_power(&host.power);
                    host.begin_again(seed);
                }
                2 => host.disk.lose_power_in(host.rng.number() % 8),
                3..6 => host.disk.set_ill(DISK_FAULTS[usize::try_from(host.rng.number() % 4).unwrap()]),
                6 => host.copy(),
                _ if host.power.is_cancelled() => host.begin_again(seed),
                _ => host.append(),
            }
        }
    }
}
