//! How moves, restores and replacements change the identity of a volume's data.

use skep_cluster_api::{BackupWriter, CatalogEntry, DataIdentity, OriginPosition, RestoreItem};

use super::snapshot::{Snapshot, heads, snapshots_of};
use crate::data_guard;
use crate::error::Error;

/// The amount added to a volume's generation counter when a new copy of the volume replaces the old one. The step is large because an
/// unreachable node may have incremented the old copy's counter without the managers knowing.
const GENERATION_STEP: u64 = 1024;
const POSITIONS_MAX: usize = 16;
const REPLACED_IDS_MAX: usize = 16;

/// Checks that a volume has the data that the store expects there.
///
/// # Errors
/// The volume holds other data than expected, or an older copy.
pub fn check_expected(
    volume: &str,
    actual_identity: &DataIdentity,
    expected_identity: Option<&DataIdentity>,
) -> Result<(), Error> {
    let mismatch = match expected_identity.filter(|expected_identity| {
        !expected_identity.id.is_empty() && !data_guard::replaces(actual_identity, expected_identity)
    }) {
        Some(expected_identity) if expected_identity.id != actual_identity.id => "other data",
        Some(expected_identity) if expected_identity.generation > actual_identity.generation => "older data",
        _ => return Ok(()),
    };
    Err(Error::conflict(format!(
        "volume {volume} has {mismatch} than the swarm has recorded: run `skep volume restore {volume}`, or \
         `skep volume use-existing {volume}` to go on with it"
    )))
}

/// The data identity that a volume has on the destination node after a move.
pub fn moved_identity(source: &DataIdentity) -> DataIdentity {
    DataIdentity { generation: source.generation.saturating_add(GENERATION_STEP), ..source.clone() }
}

/// Returns the `DataIdentity` of a volume whose contents an operator has replaced with unrelated data. The result has the ID `new_id` and
/// supersedes `previous`.
pub fn replacement_identity(new_id: &str, previous: &DataIdentity) -> DataIdentity {
    let mut identity = DataIdentity { id: new_id.to_owned(), ..DataIdentity::default() };
    succeed(&mut identity, previous);
    identity
}

/// Returns the `DataIdentity` (data ID, generation and backup ancestry) for a volume restored from a snapshot. `local_identity` is that of
/// the node's existing volume, which the restore overwrites.
pub fn restored_identity(
    item: &RestoreItem,
    entries: &[CatalogEntry],
    local_identity: Option<&DataIdentity>,
    new_id: &str,
) -> DataIdentity {
    let catalog_entry = item.snapshot.clone().unwrap_or_default();
    let snapshot = Snapshot::parse(&catalog_entry);
    let prior_identities =
        || item.replaces.iter().chain(local_identity).filter(|prior_identity| !prior_identity.id.is_empty());
    let data_id = match (item.is_fork, snapshot.is_legacy()) {
        (true, _) => new_id,
        (false, false) => snapshot.data_id(),
        (false, true) => prior_identities()
            .next()
            .filter(|replaced_identity| replaced_identity.predates_ids)
            .map_or(new_id, |replaced_identity| &replaced_identity.id),
    };
    let mut identity = DataIdentity {
        id: data_id.to_owned(),
        generation: snapshot.value("generation").parse().unwrap_or(0_u64).saturating_add(GENERATION_STEP),
        parent_snapshot: catalog_entry.id.clone(),
        predates_ids: !item.is_fork && (snapshot.is_legacy() || snapshot.has_tag("migrated")),
        ..DataIdentity::default()
    };
    inherit_ancestors(&mut identity, &snapshot);
    prior_identities().for_each(|prior_identity| succeed(&mut identity, prior_identity));
    // Unless the restore is a fork, position the restored volume at the end of the snapshot's backup chain, even if an older snapshot was
    // restored. Its next backup then extends that chain instead of starting a new one.
    let snapshots = snapshots_of(entries, snapshot.volume());
    let newest_snapshot = snapshots.iter().rfind(|other| !item.is_fork && other.origin() == snapshot.origin());
    advance(&mut identity, position_of(newest_snapshot.unwrap_or(&snapshot)));
    identity
}

/// Computes the `DataIdentity` used for backups of the swarm's Raft state. It is not stored, because it can be derived from the snapshots
/// saved by this swarm (`writer`) or by the swarms that it was restored from.
pub fn swarm_identity(entries: &[CatalogEntry], writer: &BackupWriter) -> DataIdentity {
    let mut identity = DataIdentity { id: "swarm".to_owned(), ..DataIdentity::default() };
    let snapshots = snapshots_of(entries, "");
    if let Some(newest_snapshot) = snapshots.iter().rfind(|it| !it.is_legacy() && it.writer() == writer.id) {
        inherit_ancestors(&mut identity, newest_snapshot);
        advance(&mut identity, position_of(newest_snapshot));
    } else {
        for newest_snapshot in
            heads(&snapshots).into_values().filter(|newest_snapshot| is_ancestor(writer, newest_snapshot))
        {
            advance(&mut identity, position_of(newest_snapshot));
        }
    }
    identity
}

/// Records as ancestors in `identity` the swarm state backups that skep 0.2.0 saved on one of `nodes` (pairs of host name and join time).
/// This affects only which backup counts as the latest. The retention policy never deletes the 0.2.0 backups.
pub fn adopt_legacy_states(identity: &mut DataIdentity, entries: &[CatalogEntry], nodes: &[(String, i64)]) {
    for newest_snapshot in
        heads(&snapshots_of(entries, "")).into_values().filter(|newest_snapshot| newest_snapshot.is_legacy())
    {
        if nodes.iter().any(|(name, joined_ns)| {
            *name == newest_snapshot.entry.hostname && *joined_ns < newest_snapshot.entry.time_ns
        }) {
            advance(identity, position_of(newest_snapshot));
        }
    }
}

/// Whether the snapshot was saved by an earlier swarm from whose backup the swarm `backup_writer` was restored.
pub(super) fn is_ancestor(backup_writer: &BackupWriter, snapshot: &Snapshot<'_>) -> bool {
    backup_writer
        .predecessors
        .iter()
        .chain(&backup_writer.ancestors)
        .any(|ancestor_id| ancestor_id == snapshot.writer())
}

/// Records in `identity` that its data replaces the volume's `previous` data. Raises the generation above the previous one, and carries
/// over the IDs of replaced data.
fn succeed(identity: &mut DataIdentity, previous: &DataIdentity) {
    identity.generation = identity.generation.max(previous.generation.saturating_add(GENERATION_STEP));
    if identity.id == previous.id {
        previous.positions.iter().for_each(|chain_position| advance(identity, chain_position.clone()));
    }
    for id in previous.replaced_ids.iter().chain([&previous.id]) {
        if !id.is_empty() && *id != identity.id && !identity.replaced_ids.contains(id) {
            identity.replaced_ids.push(id.clone());
        }
    }
    identity.replaced_ids.drain(..identity.replaced_ids.len().saturating_sub(REPLACED_IDS_MAX));
}

fn inherit_ancestors(identity: &mut DataIdentity, snapshot: &Snapshot<'_>) {
    for (origin_name, sequence) in snapshot.ancestors() {
        advance(identity, OriginPosition { origin: origin_name.to_owned(), sequence, ..OriginPosition::default() });
    }
}

pub(super) fn position_of(snapshot: &Snapshot<'_>) -> OriginPosition {
    OriginPosition {
        origin: snapshot.origin().to_owned(),
        sequence: snapshot.sequence(),
        set: snapshot.set().to_owned(),
        pending_set: String::new(),
    }
}

/// Records `position` as the identity's most recent position in a chain of snapshots (an origin). If the identity is already further along
/// in that chain, it keeps that position.
pub(super) fn advance(identity: &mut DataIdentity, position: OriginPosition) {
    let chain_positions = &mut identity.positions;
    let existing_index = chain_positions
        .iter()
        .position(|existing_position| existing_position.origin == position.origin)
        .map(|index| chain_positions.remove(index));
    if chain_positions.len() >= POSITIONS_MAX {
        // The list of backup chain positions is full. Prefer to evict a chain with no saved snapshot (sequence 0), so that repeatedly
        // failing backups to one repository do not evict the entry for another repository.
        chain_positions.remove(
            chain_positions.iter().position(|existing_position| existing_position.sequence == 0).unwrap_or_default(),
        );
    }
    chain_positions.push(
        existing_index.filter(|existing_position| existing_position.sequence > position.sequence).unwrap_or(position),
    );
}
