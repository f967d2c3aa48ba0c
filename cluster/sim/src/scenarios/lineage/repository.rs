//! The repository that all swarms of a run share.

use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard};

use itertools::Itertools;
use skep_cluster_api::{CatalogEntry, VolumeStep, VolumeStepResult};
use skep_cluster_manager::volumes::driver::StepTransport;

use super::oracle::{Files, Location};

/// A snapshot. skep sees only `entry`, and the oracle never reads its tags.
#[derive(Clone)]
pub(super) struct Saved {
    pub entry: CatalogEntry,
    pub files: Files,
    pub source: Location,
    /// Rises with each attempt to save a set.
    pub instant: u64,
    /// When its operation started, by the leader's clock.
    pub started_ns: i64,
    pub is_damaged: bool,
    /// All snapshots of its set were saved, and none has been damaged or lost.
    pub is_good: bool,
}

#[derive(Default)]
pub(super) struct Repository(Mutex<Vec<Saved>>);

impl Repository {
    /// In the order in which they were saved.
    pub(super) fn snapshots(&self) -> MutexGuard<'_, Vec<Saved>> {
        self.0.lock().unwrap()
    }

    /// By date, as a real repository lists them.
    pub(super) fn entries(&self) -> Vec<CatalogEntry> {
        self.snapshots().iter().map(|saved| saved.entry.clone()).sorted_by_key(|entry| entry.time_ns).collect()
    }

    pub(super) fn find(&self, id: &str) -> Option<Saved> {
        self.snapshots().iter().find(|saved| saved.entry.id == id).cloned()
    }

    pub(super) fn damaged_ids(&self) -> Vec<String> {
        self.snapshots().iter().filter(|saved| saved.is_damaged).map(|saved| saved.entry.id.clone()).collect()
    }

    pub(super) fn remove(&self, ids: &[String]) -> Vec<Saved> {
        let removed = ids.iter().filter_map(|id| self.find(id)).collect();
        self.snapshots().retain(|saved| !ids.contains(&saved.entry.id));
        removed
    }

    pub(super) fn damage(&self, victim: &Saved) {
        for saved in self.snapshots().iter_mut().filter(|saved| saved.instant == victim.instant) {
            saved.is_good = false;
            saved.is_damaged |= saved.entry.id == victim.entry.id;
        }
    }
}

/// The control API only lists the repository.
#[async_trait::async_trait]
impl StepTransport for Repository {
    async fn run_step(&self, _: &str, _: VolumeStep, _: &AtomicU64) -> VolumeStepResult {
        VolumeStepResult { entries: self.entries(), ..VolumeStepResult::default() }
    }
}
