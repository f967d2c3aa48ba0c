//! The results of build steps, by their cache key. Garbage collection spares their layers.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_common::files::{self, Durability};

use super::error::StoreError;
use super::remove::list_digest_named_entries;
use super::{ImageStore, Removed};
use crate::digest::Digest;

/// What a build step has produced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepResult {
    /// The diff ID of its layer; `None` if it changed no file.
    pub layer: Option<Digest>,
    /// When the step ran.
    pub created: Timestamp,
}

/// A result in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredStep {
    /// The cache key.
    pub key: Digest,
    /// What the step has produced.
    pub result: StepResult,
    /// When a build last used it.
    pub used: Timestamp,
    /// The bytes of its layer, both unpacked and as an archive.
    pub size: u64,
    /// Whether an image needs that layer too.
    pub is_shared: bool,
}

#[derive(Serialize, Deserialize)]
struct StepRecord {
    #[serde(flatten)]
    result: StepResult,
    used: Timestamp,
}

impl ImageStore {
    /// The result that is stored under a key. Its layer may have been lost in a power failure.
    #[must_use]
    pub fn step_result(&self, key: &Digest) -> Option<StepResult> {
        self.read_step(key).map(|record| record.result)
    }

    /// Stores a result, or renews its time of use. The caller holds its layer.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn record_step(&self, key: &Digest, result: StepResult, used: Timestamp) -> Result<(), StoreError> {
        let _lock = self.lock_exclusive()?;
        Ok(files::store(&self.steps_directory().join(key.hex()), &StepRecord { result, used }, Durability::Volatile)?)
    }

    /// All stored results.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn list_steps(&self) -> Result<Vec<StoredStep>, StoreError> {
        let _lock = self.lock_shared()?;
        let images = self.read_index()?.images;
        let image_layers = BTreeSet::from_iter(images.values().flat_map(|image| &image.layers));
        let describe = |(_, key): (PathBuf, Digest)| {
            let StepRecord { result, used } = self.read_step(&key)?;
            let size = result.layer.and_then(|layer| self.layer_disk_bytes(&layer)).unwrap_or_default();
            let is_shared = result.layer.is_some_and(|layer| image_layers.contains(&layer));
            Some(StoredStep { key, result, used, size, is_shared })
        };
        Ok(list_digest_named_entries(&self.steps_directory())?.into_iter().filter_map(describe).collect())
    }

    /// Removes results, and then the layers that nothing else needs. Returns the bytes that this has freed.
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub fn remove_steps(&self, steps: &[StoredStep]) -> Result<u64, StoreError> {
        for step in steps {
            files::remove_file(&self.steps_directory().join(step.key.hex()))?;
        }
        let removed = self.prune_matching_images(false, &|_| false, &|_| Vec::new())?;
        let size_of = |removed: &Removed| {
            let is_its_layer = |layer: Digest| *removed == Removed::Deleted(layer.to_string());
            steps.iter().find(|step| step.result.layer.is_some_and(is_its_layer)).map(|step| step.size)
        };
        Ok(removed.iter().filter_map(size_of).sum())
    }

    /// The layers of all results. Removes the files that a power failure has damaged. The caller holds the store's exclusive lock.
    pub(super) fn layers_of_steps(&self) -> Result<Vec<Digest>, StoreError> {
        let mut layers = Vec::new();
        for (path, key) in list_digest_named_entries(&self.steps_directory())? {
            match self.read_step(&key) {
                Some(record) => layers.extend(record.result.layer),
                None => files::remove_file(&path)?,
            }
        }
        Ok(layers)
    }

    fn read_step(&self, key: &Digest) -> Option<StepRecord> {
        files::load(&self.steps_directory().join(key.hex())).ok().flatten()
    }

    fn layer_disk_bytes(&self, diff_id: &Digest) -> Option<u64> {
        let record = self.read_layer_record(diff_id).ok()??;
        Some(record.size + fs::metadata(self.blob_path(&record.blob)).map_or(0, |archive| archive.len()))
    }

    fn steps_directory(&self) -> PathBuf {
        self.root.join("steps")
    }
}
