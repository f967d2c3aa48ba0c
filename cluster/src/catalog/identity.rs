//! How moves, restores and replacements change the identity of a volume's data.

use super::snapshot::{Snapshot, heads, snapshots_of};
use crate::api::{BackupWriter, CatalogEntry, DataIdentity, OriginPosition, RestoreItem};
use crate::data_guard;
use crate::error::Error;

/// How far the generation of a volume's new copy is above that of the old copy. The gap is needed because the old generation may have risen
/// on a lost node without the store's knowledge.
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
         `skep volume accept-loss {volume}` to go on with it"
    )))
}

/// The data identity that a volume has on the destination node after a move.
pub fn moved_identity(source: &DataIdentity) -> DataIdentity {
    DataIdentity { generation: source.generation.saturating_add(GENERATION_STEP), ..source.clone() }
}

/// The identity of unrelated data that an operator puts in the place of `previous`.
pub fn replacement_identity(new_id: &str, previous: &DataIdentity) -> DataIdentity {
    let mut identity = DataIdentity { id: new_id.to_owned(), ..DataIdentity::default() };
    succeed(&mut identity, previous);
    identity
}

/// The data identity of a restored volume. `local_identity` belongs to the volume that it replaces on the node.
pub fn restored_identity(
    item: &RestoreItem,
    entries: &[CatalogEntry],
    local_identity: Option<&DataIdentity>,
    new_id: &str,
) -> DataIdentity {
    let entry = item.snapshot.clone().unwrap_or_default();
    let snapshot = Snapshot::parse(&entry);
    let previous = || item.replaces.iter().chain(local_identity).filter(|previous| !previous.id.is_empty());
    let id = match (item.is_fork, snapshot.is_legacy()) {
        (true, _) => new_id,
        (false, false) => snapshot.data_id(),
        (false, true) => previous().next().filter(|it| it.predates_ids).map_or(new_id, |it| &it.id),
    };
    let mut identity = DataIdentity {
        id: id.to_owned(),
        generation: snapshot.value("generation").parse().unwrap_or(0_u64).saturating_add(GENERATION_STEP),
        parent_snapshot: entry.id.clone(),
        predates_ids: !item.is_fork && (snapshot.is_legacy() || snapshot.has_tag("migrated")),
        ..DataIdentity::default()
    };
    inherit_ancestors(&mut identity, &snapshot);
    previous().for_each(|previous| succeed(&mut identity, previous));
    // A deliberate restore continues the snapshot's origin, even if the snapshot is not the newest in it.
    let snapshots = snapshots_of(entries, snapshot.volume());
    let newest_snapshot = snapshots.iter().rfind(|other| !item.is_fork && other.origin() == snapshot.origin());
    advance(&mut identity, position_of(newest_snapshot.unwrap_or(&snapshot)));
    identity
}

/// The data identity of the swarm's state. It is not stored, because it can be derived from the snapshots of `writer` or its ancestors.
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

/// Marks the swarm's state as a descendant of the state snapshots that release 0.2.0 saved on one of `nodes`, given as host name and join
/// time. This only decides which snapshot is the latest. Retention never removes those snapshots.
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

/// Whether `writer` was restored from the swarm that saved the snapshot.
pub(super) fn is_ancestor(writer: &BackupWriter, snapshot: &Snapshot<'_>) -> bool {
    writer.predecessors.iter().chain(&writer.ancestors).any(|id| id == snapshot.writer())
}

/// Makes `identity` the successor of `previous` in the same volume.
fn succeed(identity: &mut DataIdentity, previous: &DataIdentity) {
    identity.generation = identity.generation.max(previous.generation.saturating_add(GENERATION_STEP));
    if identity.id == previous.id {
        previous.positions.iter().for_each(|position| advance(identity, position.clone()));
    }
    for id in previous.replaced_ids.iter().chain([&previous.id]) {
        if !id.is_empty() && *id != identity.id && !identity.replaced_ids.contains(id) {
            identity.replaced_ids.push(id.clone());
        }
    }
    identity.replaced_ids.drain(..identity.replaced_ids.len().saturating_sub(REPLACED_IDS_MAX));
}

fn inherit_ancestors(identity: &mut DataIdentity, snapshot: &Snapshot<'_>) {
    for (origin, sequence) in snapshot.ancestors() {
        advance(identity, OriginPosition { origin: origin.to_owned(), sequence, ..OriginPosition::default() });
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
    let positions = &mut identity.positions;
    let existing_position = positions
        .iter()
        .position(|existing_position| existing_position.origin == position.origin)
        .map(|index| positions.remove(index));
    if positions.len() >= POSITIONS_MAX {
        // Evict a position with sequence 0 first, so that backups that keep failing in one repository do not displace the position recorded
        // for another repository.
        positions
            .remove(positions.iter().position(|existing_position| existing_position.sequence == 0).unwrap_or_default());
    }
    positions.push(
        existing_position
            .filter(|existing_position| existing_position.sequence > position.sequence)
            .unwrap_or(position),
    );
}
