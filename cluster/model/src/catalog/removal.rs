//! Decides which snapshots `backup rm` removes.

use itertools::Itertools;
use skep_cluster_api::{BackupWriter, CatalogEntry, SnapshotRemoval};

use super::snapshot::{Sets, Snapshot, snapshots_of};
use crate::error::Error;

/// The length of the IDs that `backup ls` prints. A shorter prefix is probably a mistake.
const ID_CHARS_MIN: usize = 8;

/// Returns the named snapshots, and all other snapshots of the same backup sets.
///
/// # Errors
/// An ID does not name exactly one snapshot, or one of the snapshots is protected.
pub fn select_for_removal(
    entries: &[CatalogEntry],
    damaged_ids: &[String],
    writer: &BackupWriter,
    removal: &SnapshotRemoval,
) -> Result<Vec<CatalogEntry>, Error> {
    let (snapshot_sets, mut selected_snapshots) = (Sets::new(entries), Vec::new());
    for snapshot_id in &removal.ids {
        let matching_entries =
            entries.iter().filter(|entry| snapshot_id.len() >= ID_CHARS_MIN && entry.id.starts_with(snapshot_id));
        let entry = matching_entries.exactly_one().map_err(|_| {
            Error::not_found(format!("{snapshot_id:?} is not the ID of exactly one snapshot: see `skep backup ls`"))
        })?;
        selected_snapshots.extend(snapshot_sets.entries(&Snapshot::parse(entry)));
    }
    for snapshot in selected_snapshots.iter().copied().map(Snapshot::parse) {
        let snapshot_id = &snapshot.entry.id;
        if writer.is_drill && !snapshot.is_drill() {
            return Err(Error::conflict(format!(
                "this swarm is a drill: remove snapshot {snapshot_id:.8} from the original"
            )));
        }
        if !removal.force
            && let Some(reason) = foreign_reason(&snapshot, writer)
                .or_else(|| needed_reason(&snapshot, entries, &snapshot_sets, damaged_ids))
        {
            return Err(Error::conflict(format!(
                "snapshot {snapshot_id:.8} {reason}, so nothing was removed: pass --force to remove it"
            )));
        }
    }
    Ok(selected_snapshots.into_iter().unique_by(|entry| &entry.id).cloned().collect())
}

fn foreign_reason(snapshot: &Snapshot<'_>, writer: &BackupWriter) -> Option<&'static str> {
    if snapshot.is_legacy() {
        return Some("is from release 0.2.0 and may belong to another swarm or host");
    }
    writer
        .predecessors
        .iter()
        .chain([&writer.id])
        .all(|writer_id| writer_id != snapshot.writer())
        .then_some("was saved by another swarm or host")
}

fn needed_reason<'a>(
    snapshot: &Snapshot<'a>,
    entries: &'a [CatalogEntry],
    snapshot_sets: &Sets<'a>,
    damaged_ids: &[String],
) -> Option<&'static str> {
    let mut origin_snapshots = snapshots_of(entries, snapshot.volume());
    origin_snapshots.retain(|other_snapshot| {
        other_snapshot.origin() == snapshot.origin() && !damaged_ids.contains(&other_snapshot.entry.id)
    });
    let is_backup_intact = |other_snapshot: &&Snapshot<'a>| {
        snapshot_sets.missing_member(other_snapshot).is_none()
            && snapshot_sets.entries(other_snapshot).iter().all(|set_entry| !damaged_ids.contains(&set_entry.id))
    };
    let newest_snapshot = origin_snapshots.last()?;
    // If no set is complete and undamaged, this volume can still be restored alone from its newest snapshot.
    if origin_snapshots.iter().rfind(is_backup_intact).unwrap_or(newest_snapshot).entry.id == snapshot.entry.id {
        return Some("is the newest good one of its origin");
    }
    (newest_snapshot.entry.id == snapshot.entry.id && snapshot_sets.missing_member(snapshot).is_some())
        .then_some("may belong to a backup that is still running")
}
