//! The last snapshot that this host has saved of each volume at each URL, so that a check without a swarm notices its loss.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_cluster_api::CatalogEntry;
use skep_cluster_model::catalog::Snapshot;
use skep_common::error::Result;
use skep_common::files::{self, Durability, FileLock};
use skep_runtime::Runtime;

use super::identity;
use super::repository::{from_entry, to_entry};

/// The last saved snapshots, by repository URL and then by volume name.
type Records = BTreeMap<String, BTreeMap<String, skep_volumes::Snapshot>>;

pub(super) struct LastBackups<'a> {
    runtime: &'a Runtime,
    url: &'a str,
}

impl<'a> LastBackups<'a> {
    pub(super) fn new(runtime: &'a Runtime, url: &'a str) -> Self {
        Self { runtime, url: url.trim_end_matches('/') }
    }

    pub(super) fn record(&self, saved_snapshots: &[CatalogEntry]) -> Result<()> {
        let snapshots_by_volume = saved_snapshots.iter().map(|catalog_entry| {
            (Snapshot::parse(catalog_entry).volume().to_owned(), from_entry(catalog_entry.clone()))
        });
        self.update(|last_snapshots| last_snapshots.extend(snapshots_by_volume))
    }

    /// Whether this host has ever saved a backup at the URL.
    pub(super) fn is_used(&self) -> Result<bool> {
        Ok(self.load()?.contains_key(self.url))
    }

    pub(super) fn forget(&self, removed_snapshots: &[CatalogEntry]) -> Result<()> {
        self.update(|last_snapshots| {
            last_snapshots.retain(|_, snapshot| removed_snapshots.iter().all(|entry| entry.id != snapshot.id))
        })
    }

    /// Returns a message for each local volume whose last recorded backup is missing from the repository. `list_entries` lists the
    /// repository only after the local records are loaded, so that a concurrent backup is not reported as lost.
    pub(super) fn find_lost(&self, list_entries: impl FnOnce() -> Result<Vec<CatalogEntry>>) -> Result<Vec<String>> {
        let Some(last_snapshots) = self.load()?.remove(self.url) else { return Ok(Vec::new()) };
        let (entries, mut problems) = (list_entries()?, Vec::new());
        let repo_snapshots = Vec::from_iter(entries.iter().map(Snapshot::parse));
        for (volume, snapshot) in last_snapshots {
            let catalog_entry = to_entry(snapshot);
            let saved_snapshot = Snapshot::parse(&catalog_entry);
            let current_identity = identity::read_unless_damaged(&self.runtime.volumes(), &volume)?;
            if current_identity.is_some_and(|data_identity| data_identity.id == saved_snapshot.data_id())
                && !repo_snapshots.iter().any(|repo_snapshot| {
                    repo_snapshot.origin() == saved_snapshot.origin()
                        && repo_snapshot.sequence() >= saved_snapshot.sequence()
                })
            {
                problems
                    .push(format!("snapshot {:.8}, the last backup of volume {volume}, is missing", catalog_entry.id));
            }
        }
        Ok(problems)
    }

    fn directory(&self) -> PathBuf {
        self.runtime.roots().root.join("volumes/.backups")
    }

    fn file(&self) -> PathBuf {
        self.directory().join("last.json")
    }

    fn load(&self) -> Result<Records> {
        Ok(files::load(&self.file()).map_err(skep_runtime::Error::from)?.unwrap_or_default())
    }

    fn update(&self, modify_snapshots: impl FnOnce(&mut BTreeMap<String, skep_volumes::Snapshot>)) -> Result<()> {
        let directory = self.directory();
        files::make_directory(&directory)?;
        let _lock = FileLock::directory(&directory)?;
        let mut records = self.load()?;
        modify_snapshots(records.entry(self.url.to_owned()).or_default());
        Ok(files::store(&self.file(), &records, Durability::Durable)?)
    }
}
