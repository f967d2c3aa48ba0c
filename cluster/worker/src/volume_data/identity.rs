//! Reads and writes a volume's data identity: the ID and generation that link its contents to backup snapshots. The rules for choosing
//! these values are in [`skep_cluster_model::catalog`].

use serde::{Deserialize, Serialize};
use skep_cluster_api::{BackupWriter, DataIdentity, OriginPosition};
use skep_common::error::Result;
use skep_common::names;
use skep_common::procfs::hostname;
use skep_runtime::{StagingVolume, StoredIdentity, Volumes};

/// A [`DataIdentity`] as JSON, on disk and in a move.
#[derive(Serialize, Deserialize)]
pub(crate) struct IdentityRecord {
    id: String,
    generation: u64,
    parent_snapshot: String,
    predates_ids: bool,
    replaced_ids: Vec<String>,
    positions: Vec<PositionRecord>,
}

#[derive(Serialize, Deserialize)]
struct PositionRecord(#[serde(with = "PositionFields")] OriginPosition);

#[derive(Serialize, Deserialize)]
#[serde(remote = "OriginPosition")]
struct PositionFields {
    origin: String,
    sequence: u64,
    set: String,
    pending_set: String,
}

impl From<DataIdentity> for IdentityRecord {
    fn from(identity: DataIdentity) -> Self {
        let DataIdentity {
            id,
            generation,
            parent_snapshot,
            predates_ids,
            replaced_ids,
            positions: snapshot_chain_positions,
        } = identity;
        let snapshot_chain_positions = snapshot_chain_positions.into_iter().map(PositionRecord).collect();
        Self { id, generation, parent_snapshot, predates_ids, replaced_ids, positions: snapshot_chain_positions }
    }
}

impl From<IdentityRecord> for DataIdentity {
    fn from(record: IdentityRecord) -> Self {
        let IdentityRecord {
            id,
            generation,
            parent_snapshot,
            predates_ids,
            replaced_ids,
            positions: snapshot_chain_positions,
        } = record;
        let snapshot_chain_positions = snapshot_chain_positions.into_iter().map(|position| position.0).collect();
        Self { id, generation, parent_snapshot, predates_ids, replaced_ids, positions: snapshot_chain_positions }
    }
}

fn from_stored(stored: StoredIdentity<IdentityRecord>) -> DataIdentity {
    let initial_identity =
        DataIdentity { id: stored.first_id, predates_ids: stored.predates_ids, ..DataIdentity::default() };
    stored.value.map_or(initial_identity, DataIdentity::from)
}

fn apply(
    stored_identity: StoredIdentity<IdentityRecord>,
    modify_identity: impl FnOnce(&mut DataIdentity),
) -> IdentityRecord {
    let mut identity = from_stored(stored_identity);
    modify_identity(&mut identity);
    identity.into()
}

/// Generates a random 32-character ID, used to identify a volume's contents or a set of snapshots that were saved together.
pub(crate) fn new_id() -> String {
    format!("{:.32}", names::random_id())
}

/// Reads the identity of a volume's data. Fails if the volume does not exist.
pub(crate) fn get(volumes: &Volumes, name: &str) -> Result<DataIdentity> {
    Ok(from_stored(volumes.identity(name)?))
}

/// Reads the identity of a volume's data without writing anything. Returns `None` if the volume does not exist.
pub(crate) fn read(volumes: &Volumes, name: &str) -> Result<Option<DataIdentity>> {
    match volumes.identity(name) {
        Err(skep_runtime::Error::NoSuchVolume(_)) => Ok(None),
        stored_identity => Ok(Some(from_stored(stored_identity?))),
    }
}

/// As [`read`], for a volume that is about to be replaced: a damaged identity must not prevent that.
pub(crate) fn read_unless_damaged(volumes: &Volumes, name: &str) -> Result<Option<DataIdentity>> {
    match volumes.identity::<IdentityRecord>(name) {
        Err(skep_runtime::Error::Damaged { .. }) => Ok(None),
        _ => read(volumes, name),
    }
}

/// Durably updates a volume's data identity, while holding the lock that covers all volumes.
pub(crate) fn update(
    volumes: &Volumes,
    name: &str,
    modify_identity: impl FnOnce(&mut DataIdentity),
) -> Result<DataIdentity> {
    Ok(volumes.update_identity(name, |stored_identity| apply(stored_identity, modify_identity))?.into())
}

/// Applies `modify_identity` to the data identity that `staging_volume` will have once it becomes the real volume. A staging volume without
/// an identity first gets a new data ID.
pub(crate) fn update_staged(
    staging_volume: &StagingVolume<'_>,
    modify_identity: impl FnOnce(&mut DataIdentity),
) -> Result<()> {
    Ok(staging_volume.update_identity(|stored_identity| apply(stored_identity, modify_identity))?)
}

/// This host's identity as a writer of snapshots. The hostname is part of the ID, because a cloned host usually gets a new hostname.
pub(crate) fn host_writer(volumes: &Volumes) -> BackupWriter {
    // If the persistent host ID is unavailable, for example on a full or read-only disk, use a random one. The backup then appears to come
    // from a new host, so it removes no existing snapshots.
    let id = volumes.host_id().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot store this host's ID, so its backups start new origins");
        new_id()
    });
    BackupWriter { id: format!("{}-{id}", hostname()), ..BackupWriter::default() }
}
