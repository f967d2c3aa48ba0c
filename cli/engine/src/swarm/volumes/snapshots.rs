//! The snapshots in a repository, as `backup ls` shows them.

use std::collections::BTreeSet;

use jiff::Timestamp;
use skep_cluster_api::{
    BackupTargetRequest, CatalogEntry, ListCatalogResponse, RemoveSnapshotsRequest, SnapshotRemoval,
};
use skep_cluster_model::catalog::Snapshot;

use crate::Result;
use crate::client::Swarm;
use crate::time::timestamp;

/// A snapshot and the source of its data. Fields that the snapshot does not record are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The snapshot's ID.
    pub id: String,
    /// When the snapshot was created, by its host's clock.
    pub time: Timestamp,
    /// The volume's name; empty for the swarm's state.
    pub volume: String,
    /// The host that created the snapshot.
    pub hostname: String,
    /// The total size of the snapshot's files.
    pub bytes: u64,
    /// The chain of snapshots that this snapshot belongs to.
    pub origin: String,
    /// The service slots that used the volume, such as `db.1`.
    pub slots: Vec<String>,
    /// The ID of the volume's data.
    pub data_id: String,
    /// The ID shared by all snapshots of the same backup.
    pub set: String,
    /// Whether a recovery drill created the snapshot.
    pub is_drill: bool,
    /// A repository check has found that this snapshot cannot be restored.
    pub is_damaged: bool,
    /// Another volume in the same backup set has no snapshot.
    pub is_incomplete: bool,
}

impl From<&CatalogEntry> for SnapshotSummary {
    fn from(entry: &CatalogEntry) -> Self {
        let snapshot = Snapshot::parse(entry);
        Self {
            origin: snapshot.origin().to_owned(),
            slots: snapshot
                .slots()
                .into_iter()
                .map(|slot| slot.strip_suffix(".0").unwrap_or(slot).to_owned())
                .collect(),
            data_id: snapshot.data_id().to_owned(),
            set: snapshot.set().to_owned(),
            is_drill: snapshot.is_drill(),
            id: entry.id.clone(),
            time: timestamp(entry.time_ns).unwrap_or_default(),
            volume: snapshot.volume().to_owned(),
            hostname: entry.hostname.clone(),
            bytes: entry.bytes,
            ..Self::default()
        }
    }
}

impl SnapshotSummary {
    /// All snapshots of a repository, with the damaged and incomplete ones marked.
    pub fn list(catalog: &ListCatalogResponse) -> Vec<Self> {
        let snapshots = Vec::from_iter(catalog.entries.iter().map(Snapshot::parse));
        let saved_volumes = BTreeSet::from_iter(snapshots.iter().map(|snapshot| (snapshot.set(), snapshot.volume())));
        let damaged_ids = BTreeSet::from_iter(&catalog.damaged_snapshots);
        let summarize = |snapshot: &Snapshot<'_>| Self {
            is_damaged: damaged_ids.contains(&snapshot.entry.id),
            is_incomplete: snapshot
                .members()
                .into_iter()
                .any(|volume| !saved_volumes.contains(&(snapshot.set(), volume))),
            ..snapshot.entry.into()
        };
        snapshots.iter().map(summarize).collect()
    }
}

impl Swarm {
    /// Removes the given snapshots and all other snapshots of their backup sets, and returns the removed ones. The target is checked
    /// afterwards.
    ///
    /// # Errors
    /// An ID is unknown, a snapshot is protected, or the leader cannot write to the repository.
    pub async fn remove_backups(&self, target: &str, removal: SnapshotRemoval) -> Result<Vec<CatalogEntry>> {
        let request = RemoveSnapshotsRequest { target: target.to_owned(), removal: Some(removal) };
        Ok(self.client().remove_snapshots(request).await?.removed)
    }

    /// Lists a target's snapshots, with the origin of each and whether it is damaged.
    ///
    /// # Errors
    /// There is no such target, or the leader cannot read the repository.
    pub async fn list_backup_snapshots(&self, target: &str) -> Result<Vec<SnapshotSummary>> {
        Ok(SnapshotSummary::list(&self.client().list_catalog(BackupTargetRequest { name: target.to_owned() }).await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_ls_flags_damaged_snapshots_and_backups_missing_a_volume() {
        let entry = |(set, volume): (&str, &str)| CatalogEntry {
            id: format!("{volume}{set}"),
            tags: format!("set={set} volume={volume} member=data member=wal").split(' ').map(Into::into).collect(),
            ..CatalogEntry::default()
        };
        let entries = [("1", "data"), ("1", "wal"), ("2", "data")].map(entry).into();
        let catalog = ListCatalogResponse { entries, damaged_snapshots: vec!["wal1".into()], ..Default::default() };
        let marks = Vec::from_iter(SnapshotSummary::list(&catalog).iter().map(|it| (it.is_damaged, it.is_incomplete)));
        assert_eq!(marks, [(false, false), (true, false), (false, true)]);
    }
}
